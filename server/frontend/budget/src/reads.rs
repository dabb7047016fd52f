//! Reads whose responses may be large.
//!
//! The size of a response is unknown before the read, so most reads start without waiting. A read is discarded and
//! repeated later in two cases: the memory for responses is used up, or it turns out large while other large reads run.
//! Memory is thus bounded by the shares, a limited number of small responses in progress, and very few large ones.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::{Budget, LARGE_RESPONSE_BYTES, Reservation};

/// Concurrent reads for each core. There are several, because a read may wait for the disk.
const READS_PER_CORE: usize = 8;
/// Concurrent large reads: one for each core, and at least this many.
const MIN_LARGE_READS: usize = 2;

/// The permits for all running reads, and for the large ones among them.
#[derive(Debug)]
pub(crate) struct ReadPermits {
    read_permits: Arc<Semaphore>,
    large_read_permits: Arc<Semaphore>,
}

impl ReadPermits {
    pub fn new() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            read_permits: Arc::new(Semaphore::new(READS_PER_CORE * cores)),
            large_read_permits: Arc::new(Semaphore::new(cores.max(MIN_LARGE_READS))),
        }
    }
}

/// The permits and the memory that one read holds. A field is `None` if the read does not hold that resource.
#[derive(Debug)]
pub struct ReadTurn {
    read_permit: Option<OwnedSemaphorePermit>,
    /// Allows a response of up to `max_large_bytes`.
    large_read_permit: Option<OwnedSemaphorePermit>,
    max_large_bytes: usize,
    response_memory: Option<Reservation>,
}

impl Budget {
    /// Waits for the permission for a read's first attempt. It includes a permit for a large read if one is free, which
    /// avoids a second attempt if the response turns out large.
    pub async fn begin_read(&self) -> ReadTurn {
        let reads = &self.shares.reads;
        let read_permit = Arc::clone(&reads.read_permits).acquire_owned().await.ok();
        let large_read_permit = Arc::clone(&reads.large_read_permits)
            .try_acquire_owned()
            .ok();
        ReadTurn {
            read_permit,
            large_read_permit: large_read_permit
                .filter(|_| self.admits_response(LARGE_RESPONSE_BYTES)),
            max_large_bytes: self.max_response_bytes(),
            response_memory: None,
        }
    }

    /// Waits for the permission to repeat a read, with memory reserved for a response of `bytes`.
    pub async fn wait_to_repeat_read(&self, bytes: usize) -> ReadTurn {
        let reads = &self.shares.reads;
        let large_read_permit = match bytes {
            ..LARGE_RESPONSE_BYTES => None,
            _ => Arc::clone(&reads.large_read_permits)
                .acquire_owned()
                .await
                .ok(),
        };
        let response_memory = match self.share_for(bytes) {
            Some(share) => Some(share.reserve(bytes, &self.shares.clients).await),
            None => None,
        };
        ReadTurn {
            read_permit: Arc::clone(&reads.read_permits).acquire_owned().await.ok(),
            large_read_permit,
            max_large_bytes: self.max_response_bytes(),
            response_memory,
        }
    }

    /// Ends a read that produced a response of `bytes`. Returns a guard to keep until the response reaches its
    /// connection, or `None` if there is no memory for the response, so that it must be dropped and read again.
    pub fn finish_read(&self, mut turn: ReadTurn, bytes: usize) -> Option<ReadTurn> {
        turn.read_permit = None;
        // Only a large response keeps its permit for a large read.
        turn.large_read_permit = turn
            .large_read_permit
            .filter(|_| bytes >= LARGE_RESPONSE_BYTES);
        let has_memory = turn.response_memory.is_some() || self.admits_response(bytes);
        has_memory.then_some(turn)
    }
}

impl ReadTurn {
    /// Whether this read may already return the largest possible response, so that repeating it would not help.
    pub fn is_large(&self) -> bool {
        self.large_read_permit.is_some()
    }

    /// The size at which the read must stop.
    pub fn max_bytes(&self) -> usize {
        match self.large_read_permit {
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
        let budget = Budget::new(64 << 20);
        // Begin reads until all permits for large reads are taken.
        let mut large_turns = Vec::new();
        loop {
            let turn = budget.begin_read().await;
            // A read without a permit for large reads must stop at this size.
            if turn.max_bytes() == LARGE_RESPONSE_BYTES {
                break;
            }
            large_turns.push(turn);
        }
        // One of them returns only 100 bytes. That frees its permit, so the next read may use the whole budget.
        let small_result = budget.finish_read(large_turns.pop().unwrap(), 100).unwrap();
        assert_eq!(budget.begin_read().await.max_bytes(), 64 << 20);
        drop((small_result, large_turns));
    }

    #[tokio::test]
    async fn read_is_repeated_when_share_is_full() {
        let budget = Budget::new(4 << 20);
        // One unread MiB fills the share for responses, a quarter of the budget. So the read's result is discarded.
        let unread = budget.shares.responses.hold(1 << 20);
        let turn = budget.begin_read().await;
        assert!(budget.finish_read(turn, 1 << 20).is_none());
        drop(unread);
        // The repeated read succeeds, although its own reservation fills the share.
        let turn = budget.wait_to_repeat_read(1 << 20).await;
        assert!(!budget.admits_response(1 << 20));
        assert!(budget.finish_read(turn, 1 << 20).is_some());
    }
}
