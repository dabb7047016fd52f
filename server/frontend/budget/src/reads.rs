//! Reads whose responses may be large.
//!
//! The size of a response is unknown before the read. So most reads run at once. A read is repeated in its turn if the
//! share of its response is full, or if it turns out large while other large reads run. Memory is thus bounded by the
//! shares, a limited number of small responses in progress, and very few large ones.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::{Budget, LARGE_RESPONSE_BYTES, Reservation};

/// Concurrent reads for each core. They may wait for the disk.
const READS_PER_CORE: usize = 8;
/// Concurrent large reads: one for each core, and at least this many.
const MIN_LARGE_READS: usize = 2;

#[derive(Debug)]
pub(crate) struct Reads {
    running: Arc<Semaphore>,
    large: Arc<Semaphore>,
}

impl Reads {
    pub fn new() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            running: Arc::new(Semaphore::new(READS_PER_CORE * cores)),
            large: Arc::new(Semaphore::new(cores.max(MIN_LARGE_READS))),
        }
    }
}

/// The permission for one read. No semaphore is ever closed, so a permit is missing only if it was not needed.
#[derive(Debug)]
pub struct ReadTurn {
    running: Option<OwnedSemaphorePermit>,
    /// Allows a response of up to `max_large_bytes`.
    large: Option<OwnedSemaphorePermit>,
    max_large_bytes: usize,
    reserved: Option<Reservation>,
}

impl Budget {
    /// The first turn of a read. It includes a permit for a large read if one is free, which avoids a second read if
    /// the response turns out large.
    pub async fn begin_read(&self) -> ReadTurn {
        let reads = &self.0.reads;
        let running = Arc::clone(&reads.running).acquire_owned().await.ok();
        let large = Arc::clone(&reads.large).try_acquire_owned().ok();
        ReadTurn {
            running,
            large: large.filter(|_| self.admits_response(LARGE_RESPONSE_BYTES)),
            max_large_bytes: self.max_response_bytes(),
            reserved: None,
        }
    }

    /// Waits for a turn with memory for a response of `bytes`.
    pub async fn wait_to_read(&self, bytes: usize) -> ReadTurn {
        let reads = &self.0.reads;
        let large = match bytes {
            ..LARGE_RESPONSE_BYTES => None,
            _ => Arc::clone(&reads.large).acquire_owned().await.ok(),
        };
        let reserved = match self.share_for(bytes) {
            Some(share) => Some(share.reserve(bytes, &self.0.clients).await),
            None => None,
        };
        ReadTurn {
            running: Arc::clone(&reads.running).acquire_owned().await.ok(),
            large,
            max_large_bytes: self.max_response_bytes(),
            reserved,
        }
    }

    /// Ends a turn that produced a response of `bytes`. Returns what must be kept until the response reaches its
    /// connection, or `None` if the response must be dropped and read again.
    pub fn finish_read(&self, mut turn: ReadTurn, bytes: usize) -> Option<ReadTurn> {
        turn.running = None;
        turn.large = turn.large.filter(|_| bytes >= LARGE_RESPONSE_BYTES);
        (turn.reserved.is_some() || self.admits_response(bytes)).then_some(turn)
    }
}

impl ReadTurn {
    /// Whether no later turn allows more.
    pub fn is_large(&self) -> bool {
        self.large.is_some()
    }

    /// The size at which the read must stop.
    pub fn max_bytes(&self) -> usize {
        match self.large {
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
        let mut large = Vec::new();
        loop {
            let turn = budget.begin_read().await;
            if turn.max_bytes() == LARGE_RESPONSE_BYTES {
                break;
            }
            large.push(turn);
        }
        let small = budget.finish_read(large.pop().unwrap(), 100).unwrap();
        assert_eq!(budget.begin_read().await.max_bytes(), 64 << 20);
        drop((small, large));
    }

    #[tokio::test]
    async fn read_is_repeated_when_share_is_full() {
        let budget = Budget::new(4 << 20);
        let unread = budget.0.responses.hold(1 << 20);
        let turn = budget.begin_read().await;
        assert!(budget.finish_read(turn, 1 << 20).is_none());
        drop(unread);
        // The turn's own reservation fills the share.
        let turn = budget.wait_to_read(1 << 20).await;
        assert!(!budget.admits_response(1 << 20));
        assert!(budget.finish_read(turn, 1 << 20).is_some());
    }
}
