//! Requests that are arriving, or wait to be executed.

use crate::{Budget, Client, Connection, Exhausted, Held, MIN_COUNTED_BYTES, pool::Use};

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

impl Budget {
    /// Begins to count the requests that arrive on one stream.
    pub fn begin_request(&self, client: Client) -> ArrivingRequest {
        ArrivingRequest {
            request: self.pools.memory.hold(client, Use::Request, 0),
            buffer: self.pools.memory.hold(client, Use::Standing, 0),
        }
    }

    /// Counts a request that waits to be executed, if it is large.
    pub fn hold_request(&self, client: Client, bytes: usize) -> Option<Held> {
        (bytes >= MIN_COUNTED_BYTES).then(|| self.pools.memory.hold(client, Use::Request, bytes))
    }

    /// Counts the comparisons and operations of a transaction, before it is decoded.
    ///
    /// # Errors
    /// They are many, and the memory is used up.
    pub fn hold_operations(&self, client: Client, count: usize) -> Result<Option<Held>, Exhausted> {
        self.take_if_large(client, Use::Request, count * OPERATION_BYTES)
    }

    /// Like [`Budget::hold_request`], for a request that may wait forever for other callers, such as for a lock.
    ///
    /// # Errors
    /// It is large, and the memory is used up.
    pub fn hold_blocked_request(
        &self,
        client: Client,
        bytes: usize,
    ) -> Result<Option<Held>, Exhausted> {
        self.take_if_large(client, Use::Standing, bytes)
    }

    fn take_if_large(
        &self,
        client: Client,
        purpose: Use,
        bytes: usize,
    ) -> Result<Option<Held>, Exhausted> {
        let held = (bytes >= MIN_COUNTED_BYTES).then(|| self.take_memory(client, purpose, bytes));
        held.transpose()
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
    /// The memory is used up.
    pub fn add_to_message(&self, bytes: usize) -> Result<(), Exhausted> {
        let mut message = self.arriving_message.lock();
        message.as_mut().map_or(Ok(()), |own| own.add(bytes))
    }

    /// Counts bytes that have arrived and that no handler has read yet, if they are many.
    ///
    /// # Errors
    /// The memory is used up.
    pub fn hold_unread(&self, bytes: usize) -> Result<Option<Held>, Exhausted> {
        (self.budget).take_if_large(self.client(), Use::Request, bytes)
    }
}

impl ArrivingRequest {
    /// Counts more received bytes.
    ///
    /// # Errors
    /// The memory is used up.
    pub fn add(&mut self, bytes: usize) -> Result<(), Exhausted> {
        let is_admitted = self.request.try_grow_to(self.request.amount() + bytes);
        is_admitted.then_some(()).ok_or(Exhausted)
    }

    /// Stops counting the current request.
    pub fn finish(&mut self) {
        self.request.resize(0);
    }

    /// The same, but a large buffer counts until the stream ends.
    ///
    /// # Errors
    /// The buffer has grown, and the memory is used up. The stream must end.
    pub fn finish_in_stream(&mut self) -> Result<(), Exhausted> {
        let bytes = self.request.amount();
        self.finish();
        let is_admitted = bytes < MIN_COUNTED_BYTES || self.buffer.try_grow_to(bytes);
        is_admitted.then_some(()).ok_or(Exhausted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The watch hub has 4 MiB of it. The requests of one identity may fill half of the rest.
    const BUDGET_BYTES: u64 = 32 << 20;

    #[test]
    fn requests_of_an_identity_are_refused_when_they_fill_half_of_the_memory() {
        let budget = Budget::new(BUDGET_BYTES);
        let [ann, bob] = ["ann", "bob"].map(Client::named);
        // A small request is not counted at all.
        assert!(budget.hold_request(ann, MIN_COUNTED_BYTES - 1).is_none());
        let mut arriving = budget.begin_request(ann);
        arriving.add(13 << 20).unwrap();
        let _held = budget.hold_request(ann, 1 << 20);
        assert_eq!(budget.begin_request(ann).add(1), Err(Exhausted));
        assert_eq!(budget.begin_request(bob).add(1), Ok(()));
        arriving.finish();
        assert_eq!(budget.begin_request(ann).add(1), Ok(()));
    }

    #[test]
    fn buffers_of_streams_and_waiting_callers_leave_room_for_requests() {
        let (budget, ann) = (Budget::new(BUDGET_BYTES), Client::named("ann"));
        let receive = |stream: &mut ArrivingRequest, bytes| {
            stream.add(bytes).and_then(|()| stream.finish_in_stream())
        };
        let [mut first, mut second] = [(); 2].map(|()| budget.begin_request(ann));
        // One identity may keep 21 MiB.
        assert_eq!(receive(&mut first, 6 << 20), Ok(()));
        let waiting = budget.hold_blocked_request(ann, 15 << 20).unwrap();
        assert_eq!(receive(&mut first, 1 << 20), Ok(()));
        assert_eq!(receive(&mut second, MIN_COUNTED_BYTES - 1), Ok(()));
        assert_eq!(receive(&mut second, 1 << 20), Err(Exhausted));
        let refused = budget.hold_blocked_request(ann, MIN_COUNTED_BYTES);
        assert_eq!(refused.unwrap_err(), Exhausted);
        drop(waiting);
        assert_eq!(receive(&mut second, 1 << 20), Ok(()));
    }
}
