//! The part of the quota that the history of one prefix takes, and may take.
//!
//! The limit follows the room that is left, as for the queues in the shared buffer of a switch. So it needs no setting, the
//! largest history meets it first, and room remains for the others.

use std::collections::VecDeque;

/// A history may take this many times the room that it leaves: four fifths of it.
const HISTORY_PER_FREE_BYTE: u64 = 4;
/// Prefixes with a limit leave this part of the quota: for other keys, and for writes on their way through other members.
const RESERVE_DIVISOR: u64 = 20;
/// A prefix has no small keys if their tombstones would take at most this part of its limit.
const SMALL_KEYS_DIVISOR: u64 = 4;
/// This part of the free room is never kept for deletions. Keys from before their limit may need more than there is.
/// With a sixteenth, one flood could take more than a prefix of small keys leaves.
const UNKEPT_DIVISOR: u64 = 32;
/// A run is closed at this part of the total, which is the error after a compaction within it.
const RUN_DIVISOR: u64 = 64;
const MIN_RUN_BYTES: u64 = 64 << 10;

/// How full the store is.
#[derive(Clone, Copy, Debug)]
pub struct Room {
    /// Its quota.
    pub quota: u64,
    /// The bytes in use.
    pub used: u64,
    /// The revision of the last compaction that has freed its space.
    pub compacted: i64,
}

impl Room {
    /// Whether it is time to know each history.
    pub fn is_scarce(self) -> bool {
        self.used > self.quota / 2
    }

    fn free_after(self, bytes: u64) -> Option<u64> {
        (self.quota - self.quota / RESERVE_DIVISOR).checked_sub(self.used + bytes)
    }

    /// Counts the room that is kept for deletions as used.
    pub(crate) fn after_deletions(self, bytes: u64) -> Self {
        let free = self.free_after(0).unwrap_or(0);
        let kept = bytes.min(free - free / UNKEPT_DIVISOR);
        Self {
            used: self.used + kept,
            ..self
        }
    }

    pub(crate) fn admits(self, history: u64, written: u64) -> bool {
        self.free_after(written)
            .is_some_and(|free| history <= free.saturating_mul(HISTORY_PER_FREE_BYTE))
    }

    /// Whether a prefix with this `storedBytes` may grow, if deleting its keys takes `own` of `all` such bytes.
    pub(crate) fn admits_keys(self, limit: u64, own: u64, all: u64) -> bool {
        own <= limit / SMALL_KEYS_DIVISOR || self.admits(own, all)
    }
}

/// The bytes that a compaction would free.
#[derive(Default)]
pub(crate) struct History {
    /// Runs of changes, each with its last revision and its bytes.
    runs: VecDeque<(i64, u64)>,
    bytes: u64,
}

impl History {
    pub fn add(&mut self, revision: i64, bytes: u64) {
        self.bytes += bytes;
        match self.runs.back_mut() {
            Some(run) if run.1 < MIN_RUN_BYTES.max(self.bytes / RUN_DIVISOR) => {
                *run = (revision, run.1 + bytes)
            }
            _ => self.runs.push_back((revision, bytes)),
        }
    }

    /// Forgets what a compaction has freed, and returns the rest.
    pub fn compact(&mut self, compacted: i64) -> u64 {
        while let Some((_, bytes)) = self.runs.pop_front_if(|(last, _)| *last <= compacted) {
            self.bytes -= bytes;
        }
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_from_before_their_limit_stop_only_their_own_prefix() {
        let room = Room {
            quota: 1000,
            used: 700,
            compacted: 0,
        };
        assert!(!room.admits_keys(270, 600, 610));
        assert!(room.admits_keys(100, 10, 610));
        assert!(room.after_deletions(610).admits(10, 2));
    }

    #[test]
    fn fuller_store_never_admits_more() {
        for (deletions, history) in [(0, 500), (300, 100), (300, 10), (900, 50)] {
            let admits = |used| {
                Room {
                    quota: 1000,
                    used,
                    compacted: 0,
                }
                .after_deletions(deletions)
                .admits(history, 1)
            };
            assert!(admits(0) && (0..1100).rev().map(admits).is_sorted());
        }
    }

    #[test]
    fn long_history_is_counted_closely_in_few_runs() {
        let mut history = History::default();
        for revision in 1..=1_000_000 {
            history.add(revision, 8000);
        }
        assert!(history.runs.len() < 1000);
        assert!((4_000_000_000..4_100_000_000).contains(&history.compact(500_000)));
        assert_eq!(history.compact(1_000_000), 0);
    }
}
