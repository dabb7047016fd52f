//! The pools for responses that clients have not read yet.

use std::sync::Arc;

use crate::{Budget, Client, Held, LARGE_RESPONSE_BYTES, MIN_COUNTED_BYTES, pool::Pool};

impl Budget {
    /// Whether a response of this size may be made for a client without waiting.
    pub fn admits_response(&self, client: Client, bytes: usize) -> bool {
        self.pool_for_response(bytes)
            .is_none_or(|pool| pool.admits(client))
    }

    /// Waits until the events of a watch stream may be encoded, and reserves their bytes. `None` if they are too few to
    /// count.
    pub async fn wait_for_events(&self, client: Client, bytes: usize) -> Option<Held> {
        self.pool_for_response(bytes)?;
        Some(self.pools.responses.take(client, bytes).await)
    }

    /// Counts events that did not have to wait, so that the next streams see them before they are encoded.
    pub fn hold_events(&self, client: Client, bytes: usize) -> Option<Held> {
        (bytes >= MIN_COUNTED_BYTES).then(|| self.pools.responses.hold(client, bytes))
    }

    /// The limit for the response to a write, which cannot wait. What its client has left unread counts against it.
    pub fn max_write_response_bytes(&self, client: Client) -> usize {
        let (pool, limit) = (&self.pools.large_responses, self.max_response_bytes());
        if pool.admits(client) {
            return limit;
        }
        limit
            .saturating_sub(pool.held_by(client))
            .max(LARGE_RESPONSE_BYTES)
    }

    /// Counts a response or a part of a stream that is made already, so that the client's next reads and events wait for it.
    pub fn hold_response(&self, client: Client, bytes: usize) -> Option<Held> {
        Some(self.pool_for_response(bytes)?.hold(client, bytes))
    }

    /// Whether a response waits until others have been read.
    pub fn has_waiting_responses(&self) -> bool {
        self.pools.responses.has_waiters() || self.pools.large_responses.has_waiters()
    }

    /// The pool for a response of this size, if it is counted.
    pub(crate) fn pool_for_response(&self, bytes: usize) -> Option<&Arc<Pool>> {
        match bytes {
            ..MIN_COUNTED_BYTES => None,
            MIN_COUNTED_BYTES..LARGE_RESPONSE_BYTES => Some(&self.pools.responses),
            _ => Some(&self.pools.large_responses),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_pool_stops_only_its_sizes_and_its_client() {
        let budget = Budget::new(4 << 20);
        let [ann, bob] = ["ann", "bob"].map(Client::named);
        let _unread = budget.hold_events(ann, 1 << 20);
        assert!(!budget.admits_response(ann, MIN_COUNTED_BYTES));
        assert!(budget.admits_response(ann, MIN_COUNTED_BYTES - 1));
        assert!(budget.admits_response(ann, LARGE_RESPONSE_BYTES));
        assert!(budget.admits_response(bob, MIN_COUNTED_BYTES));
    }
}
