//! Reads whose responses may be large.
//!
//! The size of a response is unknown before the read, so most reads start without waiting. A read is discarded and
//! repeated later in two cases: its client's memory for responses is used up, or it turns out large while other large
//! reads run. Memory is thus bounded by the pools, a limited number of small responses in progress, and very few large
//! ones.

use crate::{Budget, Client, Exhausted, Held, LARGE_RESPONSE_BYTES};

/// The permits and the memory that one read holds. A field is `None` if the read does not hold that resource.
#[derive(Debug)]
pub struct ReadTurn {
    client: Client,
    thread: Option<Held>,
    /// Allows a response of up to `max_large_bytes`.
    large_read: Option<Held>,
    max_large_bytes: usize,
    response_memory: Option<Held>,
}

impl Budget {
    /// Waits for the permission for a read's first attempt. It includes a permit for a large read if one is free, which
    /// avoids a second attempt if the response turns out large.
    ///
    /// # Errors
    /// Too many calls of the client wait already.
    pub async fn begin_read(&self, client: Client) -> Result<ReadTurn, Exhausted> {
        let thread = self.take_read_thread(client).await?;
        let large_read = self
            .admits_response(client, LARGE_RESPONSE_BYTES)
            .then(|| self.pools.large_reads.try_take(client, 1));
        Ok(ReadTurn {
            client,
            thread: Some(thread),
            large_read: large_read.flatten(),
            max_large_bytes: self.max_response_bytes(),
            response_memory: None,
        })
    }

    /// Waits for the permission to repeat a read, with memory reserved for a response of `bytes`.
    ///
    /// # Errors
    /// Too many calls of the client wait already.
    pub async fn wait_to_repeat_read(
        &self,
        client: Client,
        bytes: usize,
    ) -> Result<ReadTurn, Exhausted> {
        let large_read = match bytes {
            ..LARGE_RESPONSE_BYTES => None,
            _ => Some(self.wait_for(&self.pools.large_reads, client, 1).await?),
        };
        let response_memory = match self.pool_for_response(bytes) {
            Some(pool) => Some(self.wait_for(pool, client, bytes).await?),
            None => None,
        };
        Ok(ReadTurn {
            client,
            thread: Some(self.take_read_thread(client).await?),
            large_read,
            max_large_bytes: self.max_response_bytes(),
            response_memory,
        })
    }

    /// Ends a read that produced a response of `bytes`. Returns a guard to keep until the response reaches its
    /// connection, or `None` if there is no memory for the response, so that it must be dropped and read again.
    pub async fn finish_read(&self, mut turn: ReadTurn, bytes: usize) -> Option<ReadTurn> {
        turn.thread = None;
        turn.large_read.take_if(|_| bytes < LARGE_RESPONSE_BYTES);
        let reserved = turn.response_memory.take();
        let Some(pool) = self.pool_for_response(bytes) else {
            return Some(turn);
        };

        turn.response_memory = Some(match reserved {
            // A large response is too costly to read again. It waits, and keeps the next large read from starting.
            reserved if turn.is_large() => {
                drop(reserved);
                pool.take(turn.client, bytes).await
            }
            Some(mut reserved) if reserved.is_of(pool) => {
                reserved.resize(bytes);
                reserved
            }
            // It only looked large, and would do so again. Its reservation bounds the number of such reads that wait.
            Some(reserved) if reserved.is_of(&self.pools.large_responses) => {
                pool.take(turn.client, bytes).await
            }
            _ => pool.try_take(turn.client, bytes)?,
        });
        Some(turn)
    }
}

impl ReadTurn {
    /// Whether this read may already return the largest possible response, so that repeating it would not help.
    pub fn is_large(&self) -> bool {
        self.large_read.is_some()
    }

    /// The size at which the read must stop.
    pub fn max_bytes(&self) -> usize {
        match self.large_read {
            Some(_) => self.max_large_bytes,
            None => LARGE_RESPONSE_BYTES,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn small_result_releases_large_read_permit() {
        let (budget, client) = (Budget::new(64 << 20), Client::SERVER);
        // Begin reads until all permits for large reads are taken.
        let mut large_turns = Vec::new();
        loop {
            let turn = budget.begin_read(client).await.unwrap();
            // A read without a permit for large reads must stop at this size.
            if turn.max_bytes() == LARGE_RESPONSE_BYTES {
                break;
            }
            large_turns.push(turn);
        }
        // Another client still gets one.
        let other = budget.begin_read(Client::named("ann")).await.unwrap();
        assert!(other.is_large());
        drop(other);

        // One read returns only 100 bytes. That frees its permit, so the next read may use the whole budget.
        let small_result = budget.finish_read(large_turns.pop().unwrap(), 100).await;
        let next = budget.begin_read(client).await.unwrap();
        assert_eq!(next.max_bytes(), 64 << 20);
        drop((small_result, large_turns));
    }

    #[tokio::test]
    async fn read_is_repeated_when_pool_is_full() {
        let (budget, client) = (Budget::new(4 << 20), Client::SERVER);
        // One unread MiB fills the pool for responses, a quarter of the budget. So the read's result is discarded.
        let unread = budget.pools.responses.hold(client, 1 << 20);
        let turn = budget.begin_read(client).await.unwrap();
        assert!(budget.finish_read(turn, 1 << 20).await.is_none());
        drop(unread);
        // The repeated read succeeds, although its own reservation fills the pool.
        let turn = budget.wait_to_repeat_read(client, 1 << 20).await.unwrap();
        assert!(!budget.admits_response(client, 1 << 20));
        assert!(budget.finish_read(turn, 1 << 20).await.is_some());
    }
}
