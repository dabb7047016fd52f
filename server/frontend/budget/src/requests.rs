//! Requests that are arriving, or wait to be executed.

use crate::{Budget, Client, Connection, Exhausted, Held, MIN_COUNTED_BYTES};

/// The memory of one comparison or operation of a transaction: decoded, described for limits, and in its response.
const OPERATION_BYTES: usize = 512;
/// A transaction with fewer comparisons and operations is not counted for them.
pub const MIN_COUNTED_OPERATIONS: usize = MIN_COUNTED_BYTES / OPERATION_BYTES;

/// Counts the bytes of a request that have arrived so far.
#[derive(Debug)]
pub struct ArrivingRequest {
    request: Held,
    /// The buffer of a stream grows with its longest request, and never shrinks.
    buffer: Held,
}

/// Counts the bytes of a request whose caller waits for other callers.
#[derive(Debug)]
pub struct BlockedRequest {
    _held: Option<[Held; 2]>,
}

impl Budget {
    /// Begins to count the requests that arrive on one stream.
    pub fn begin_request(&self, client: Client) -> ArrivingRequest {
        ArrivingRequest {
            request: self.pools.requests.hold(client, 0),
            buffer: self.pools.stream_buffers.hold(client, 0),
        }
    }

    /// Counts a request that waits to be executed, if it is large.
    pub fn hold_request(&self, client: Client, bytes: usize) -> Option<Held> {
        (bytes >= MIN_COUNTED_BYTES).then(|| self.pools.requests.hold(client, bytes))
    }

    /// Counts the comparisons and operations of a transaction, before it is decoded.
    ///
    /// # Errors
    /// They are many, and the client's memory for requests is used up.
    pub fn hold_operations(&self, client: Client, count: usize) -> Result<Option<Held>, Exhausted> {
        let take = || {
            self.pools
                .requests
                .try_take(client, count * OPERATION_BYTES)
        };
        let held = (count >= MIN_COUNTED_OPERATIONS).then(take);
        held.map(|held| held.ok_or(Exhausted)).transpose()
    }

    /// Like [`Budget::hold_request`], for a request that may wait forever for other callers, such as for a lock.
    ///
    /// # Errors
    /// Such requests already use half of the memory for requests.
    pub fn hold_blocked_request(
        &self,
        client: Client,
        bytes: usize,
    ) -> Result<BlockedRequest, Exhausted> {
        let Some(held) = self.hold_request(client, bytes) else {
            return Ok(BlockedRequest { _held: None });
        };
        let blocked = self.pools.blocked_requests.try_take(client, bytes);
        Ok(BlockedRequest {
            _held: Some([held, blocked.ok_or(Exhausted)?]),
        })
    }
}

impl Connection {
    /// [`Budget::begin_request`] for the client of this connection.
    pub fn begin_request(&self) -> ArrivingRequest {
        self.budget.begin_request(self.client())
    }

    /// Marks the start of a websocket's next message.
    ///
    /// # Errors
    /// See [`ArrivingRequest::finish_in_stream`].
    pub fn begin_message(&self) -> Result<(), Exhausted> {
        let mut message = self.arriving_message.lock();
        message
            .get_or_insert_with(|| self.begin_request())
            .finish_in_stream()
    }

    /// Counts bytes that were read from the socket, if it is a websocket.
    ///
    /// # Errors
    /// The client's memory for requests is used up.
    pub fn add_to_message(&self, bytes: usize) -> Result<(), Exhausted> {
        let mut message = self.arriving_message.lock();
        message.as_mut().map_or(Ok(()), |own| own.add(bytes))
    }

    /// Counts bytes that have arrived and that no handler has read yet, if they are many.
    ///
    /// # Errors
    /// The client's memory for requests is used up.
    pub fn hold_unread(&self, bytes: usize) -> Result<Option<Held>, Exhausted> {
        let take = || self.budget.pools.requests.try_take(self.client(), bytes);
        let held = (bytes >= MIN_COUNTED_BYTES).then(take);
        held.map(|held| held.ok_or(Exhausted)).transpose()
    }
}

impl ArrivingRequest {
    /// Counts more received bytes.
    ///
    /// # Errors
    /// The client's memory for requests was already used up before these bytes.
    pub fn add(&mut self, bytes: usize) -> Result<(), Exhausted> {
        let is_admitted = self.request.may_grow();
        self.request.resize(self.request.amount() + bytes);
        is_admitted.then_some(()).ok_or(Exhausted)
    }

    /// Stops counting the current request.
    pub fn finish(&mut self) {
        self.request.resize(0);
    }

    /// The same, but a large buffer counts until the stream ends.
    ///
    /// # Errors
    /// The buffer has grown, and the client's streams keep too much. The stream must end.
    pub fn finish_in_stream(&mut self) -> Result<(), Exhausted> {
        let bytes = self.request.amount();
        self.finish();
        if bytes >= MIN_COUNTED_BYTES && bytes > self.buffer.amount() {
            self.buffer.may_grow().then_some(()).ok_or(Exhausted)?;
            self.buffer.resize(bytes);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A budget of 32 MiB, of which 12 MiB are for requests. One client may fill 9 MiB.
    const BUDGET_BYTES: u64 = 32 << 20;

    #[test]
    fn requests_of_a_client_are_refused_when_it_fills_the_pool() {
        let budget = Budget::new(BUDGET_BYTES);
        let [ann, bob] = ["ann", "bob"].map(Client::named);
        // A small request is not counted at all.
        assert!(budget.hold_request(ann, MIN_COUNTED_BYTES - 1).is_none());
        let mut arriving = budget.begin_request(ann);
        arriving.add(8 << 20).unwrap();
        let held = budget.hold_request(ann, 1 << 20);
        assert_eq!(budget.begin_request(ann).add(1), Err(Exhausted));
        assert_eq!(budget.begin_request(bob).add(1), Ok(()));
        arriving.finish();
        assert_eq!(budget.begin_request(ann).add(1), Ok(()));
        drop((arriving, held));
        assert_eq!(budget.pools.requests.held_by(ann), 0);
    }

    #[test]
    fn buffers_of_streams_leave_the_pool_for_requests_free() {
        let (budget, ann) = (Budget::new(BUDGET_BYTES), Client::named("ann"));
        let receive = |stream: &mut ArrivingRequest, bytes| {
            stream.add(bytes).and_then(|()| stream.finish_in_stream())
        };
        let [mut first, mut second] = [(); 2].map(|()| budget.begin_request(ann));
        // One client's streams may keep 6 MiB.
        assert_eq!(receive(&mut first, 6 << 20), Ok(()));
        assert_eq!(budget.pools.requests.held_by(ann), 0);
        assert_eq!(receive(&mut first, 1 << 20), Ok(()));
        assert_eq!(receive(&mut second, MIN_COUNTED_BYTES - 1), Ok(()));
        assert_eq!(receive(&mut second, 1 << 20), Err(Exhausted));
        drop(first);
        assert_eq!(receive(&mut second, 1 << 20), Ok(()));
    }

    #[test]
    fn waiting_callers_use_only_half_the_pool() {
        let (budget, ann) = (Budget::new(BUDGET_BYTES), Client::named("ann"));
        // Beyond 4.5 MiB, blocked requests are refused unless they are small.
        let waiting = budget.hold_blocked_request(ann, 9 << 19).unwrap();
        let refused = budget.hold_blocked_request(ann, MIN_COUNTED_BYTES);
        assert_eq!(refused.unwrap_err(), Exhausted);
        budget
            .hold_blocked_request(ann, MIN_COUNTED_BYTES - 1)
            .unwrap();
        assert_eq!(budget.begin_request(ann).add(1), Ok(()));
        drop(waiting);
        budget.hold_blocked_request(ann, MIN_COUNTED_BYTES).unwrap();
        assert_eq!(budget.pools.requests.held_by(ann), 0);
    }
}
