//! The memory of a response, from before it is built until its client has read it.
//!
//! The size of a response is unknown before the read. So a read reserves memory as it goes. If there is none, the read
//! is discarded, waits for what it has learned that it needs, and is repeated.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{runtime::Handle, time::sleep};

use crate::{Budget, Client, Exhausted, Held, LARGE_RESPONSE_BYTES, MIN_COUNTED_BYTES, pool::Use};

/// A part of a stream that has one value of the largest default size.
const PART_BYTES: usize = 2 << 20;
/// The size of a write's response is a guess, so it reserves at most the largest response divided by this.
const EXPECTED_DIVISOR: usize = 3;
/// The memory of a large response stays reserved for this long after its guard, unless its next holder takes it over.
const HANDOVER_TIME: Duration = Duration::from_secs(1);

/// The memory that one read has reserved for its response.
#[derive(Debug)]
pub struct ReadMemory {
    held: Mutex<Held>,
    /// It may take this much without asking.
    allowance: usize,
    /// The last size that it could not reserve, or 0.
    lacking: AtomicUsize,
}

/// Counts a response that is built, and has not reached its connection yet.
#[derive(Debug)]
pub struct BuiltResponse {
    budget: Budget,
    held: Held,
}

/// The memory that is reserved for the response to a write, until that is applied.
#[derive(Debug)]
pub struct ExpectedResponse {
    budget: Budget,
    held: Held,
}

impl Drop for ExpectedResponse {
    fn drop(&mut self) {
        (self.budget.pools.expected_bytes).fetch_sub(self.held.amount(), Relaxed);
    }
}

impl ReadMemory {
    /// Reserves this many bytes in all, unless that needs a wait.
    pub fn try_reserve(&self, bytes: usize) -> bool {
        let is_reserved = bytes <= self.allowance || self.held.lock().try_grow_to(bytes);
        if !is_reserved {
            self.lacking.store(bytes, Relaxed);
        }
        is_reserved
    }

    /// Frees the memory of a discarded read. If it failed for lack of memory, returns how much to wait for. That is at
    /// least twice what it had, so a read is repeated only a few times.
    pub fn discard(&self) -> Option<usize> {
        let had = self.held.lock().split_off().amount();
        let lacking = self.lacking.load(Relaxed);
        (lacking > 0).then_some(lacking.max(2 * had))
    }
}

impl Budget {
    /// The memory for the first attempt of a read.
    ///
    /// The next part of a stream `is_part`. It does not wait while its connection has other responses, because the
    /// client may read those only after this stream.
    pub fn begin_read(&self, client: Client, is_part: bool) -> ReadMemory {
        let memory = &self.pools.memory;
        let may_wait_for_itself = is_part && memory.work_of(client) > 0;
        ReadMemory {
            held: Mutex::new(memory.hold(client, Use::Work, 0)),
            allowance: if may_wait_for_itself {
                PART_BYTES
            } else {
                MIN_COUNTED_BYTES
            },
            lacking: AtomicUsize::new(0),
        }
    }

    /// Waits for the memory of a response of `bytes`, or of the largest possible one.
    ///
    /// # Errors
    /// Too many calls wait already.
    pub async fn wait_to_read(
        &self,
        client: Client,
        bytes: usize,
    ) -> Result<ReadMemory, Exhausted> {
        let bytes = bytes.min(self.max_response_bytes());
        Ok(ReadMemory {
            held: Mutex::new(self.wait_for(&self.pools.memory, client, bytes).await?),
            allowance: MIN_COUNTED_BYTES,
            lacking: AtomicUsize::new(0),
        })
    }

    /// Ends a read with a response of `bytes`.
    pub fn finish_read(&self, memory: &ReadMemory, bytes: usize) -> BuiltResponse {
        let mut held = memory.held.lock().split_off();
        held.resize(if bytes < MIN_COUNTED_BYTES { 0 } else { bytes });
        self.built(held)
    }

    fn built(&self, held: Held) -> BuiltResponse {
        let budget = self.clone();
        BuiltResponse { budget, held }
    }

    /// Whether a response of this size may be made for a client without waiting.
    pub fn admits_response(&self, client: Client, bytes: usize) -> bool {
        bytes < MIN_COUNTED_BYTES || self.pools.memory.has_room(client, bytes)
    }

    /// Waits until the events of a watch stream may be encoded, and reserves their bytes. `None` if they are too few to
    /// count.
    pub async fn wait_for_events(&self, client: Client, bytes: usize) -> Option<BuiltResponse> {
        if bytes < MIN_COUNTED_BYTES {
            return None;
        }
        Some(self.built(self.pools.memory.take(client, bytes).await))
    }

    /// Waits until there is memory for the response to a write. Call it before [`Budget::reserve_write`], so that no other
    /// write waits for a client that does not read.
    ///
    /// # Errors
    /// Too many calls wait already.
    pub async fn expect_response(
        &self,
        client: Client,
        bytes: usize,
    ) -> Result<Option<ExpectedResponse>, Exhausted> {
        if bytes < MIN_COUNTED_BYTES {
            return Ok(None);
        }
        let bytes = bytes.min(self.max_response_bytes() / EXPECTED_DIVISOR);
        let held = self.wait_for(&self.pools.memory, client, bytes).await?;
        self.pools.expected_bytes.fetch_add(held.amount(), Relaxed);
        let budget = self.clone();
        Ok(Some(ExpectedResponse { budget, held }))
    }

    /// The limit for the response to a write, which cannot wait. Writes are applied in turn, so each may use what all
    /// have reserved.
    pub fn max_write_response_bytes(&self) -> usize {
        let memory = &self.pools.memory;
        let unused = memory.unused() + self.pools.expected_bytes.load(Relaxed);
        unused.min(memory.largest()).max(LARGE_RESPONSE_BYTES)
    }

    /// Counts a response, events or a part of a stream that is made already, unless it is small.
    pub fn hold_response(&self, client: Client, bytes: usize) -> Option<BuiltResponse> {
        Some(self.built(self.count_built(client, bytes)?))
    }

    /// Counts bytes that exist already. They take over the memory of the response that they were made from.
    pub(crate) fn count_built(&self, client: Client, bytes: usize) -> Option<Held> {
        if bytes < MIN_COUNTED_BYTES {
            return None;
        }
        let mut held = self.pools.memory.hold(client, Use::Work, 0);
        if 2 * bytes >= LARGE_RESPONSE_BYTES {
            let mut handovers = self.pools.handovers.lock();
            let is_source = |other: &Held| other.client == client && other.amount() <= 2 * bytes;
            if let Some(position) = handovers.iter().position(|other| is_source(&other.lock())) {
                held = handovers.swap_remove(position).lock().split_off();
            }
        }
        held.resize(bytes);
        Some(held)
    }

    /// Whether a response waits until others have been read.
    pub fn has_waiting_responses(&self) -> bool {
        self.pools.memory.has_waiters()
    }
}

/// A response is encoded between its guard and its connection. A waiting read must not get its memory in that gap.
impl Drop for BuiltResponse {
    fn drop(&mut self) {
        if self.held.amount() >= LARGE_RESPONSE_BYTES
            && let Ok(runtime) = Handle::try_current()
        {
            let held = Arc::new(Mutex::new(self.held.split_off()));
            let pools = Arc::clone(&self.budget.pools);
            pools.handovers.lock().push(Arc::clone(&held));
            runtime.spawn(async move {
                sleep(HANDOVER_TIME).await;
                (pools.handovers.lock()).retain(|other| !Arc::ptr_eq(other, &held));
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    #[tokio::test(start_paused = true)]
    async fn large_response_keeps_its_memory_until_it_is_read() {
        let budget = Budget::new(64 << 20);
        let connection = budget.add_connection(None);
        let client = connection.client();
        let build = || {
            let memory = budget.begin_read(client, false);
            assert!(memory.try_reserve(30 * MIB));
            budget.finish_read(&memory, 30 * MIB)
        };

        drop(build());
        let second = budget.begin_read(client, false);
        assert!(second.try_reserve(MIB) && !second.try_reserve(30 * MIB));
        assert_eq!(second.discard(), Some(30 * MIB));
        let unread = connection.count_response(30 * MIB);
        assert_eq!(budget.pools.memory.work_of(client), 30 * MIB);
        drop(unread);

        // The response of a canceled call reaches no connection.
        drop(build());
        budget.wait_to_read(client, 30 * MIB).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn writes_with_large_responses_wait_for_each_other() {
        let budget = Budget::new(64 << 20);
        let client = budget.add_connection(None).client();
        let limit = budget.max_write_response_bytes();
        let expect =
            || tokio::time::timeout(HANDOVER_TIME, budget.expect_response(client, 50 * MIB));
        let admitted = [expect().await, expect().await, expect().await];
        assert!(admitted.iter().all(Result::is_ok) && expect().await.is_err());
        assert_eq!(budget.max_write_response_bytes(), limit);
        drop(admitted);
        assert!(expect().await.is_ok());
    }

    #[test]
    fn stream_does_not_wait_for_its_own_connection() {
        let budget = Budget::new(64 << 20);
        let [own, sibling] = [(); 2].map(|()| budget.add_connection(None));
        let _unread = own.count_response(50 * MIB);
        let may_read = |client, is_part| budget.begin_read(client, is_part).try_reserve(MIB);
        assert!(may_read(own.client(), true));
        assert!(!may_read(own.client(), false) && !may_read(sibling.client(), true));
    }
}
