//! When the primary had which entry. These times give the lag, and say when a delayed entry is due.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

/// Maximum number of marks. All fit into the small file that keeps them over a restart.
const MAX_MARKS: usize = 1024;

/// Pairs of an index and a time at which that entry was the primary's last, in milliseconds since 1970. Both ascend. A
/// missing mark can only delay an entry longer, and show a larger lag.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Times(VecDeque<(u64, i64)>);

impl Times {
    /// Adds a mark. Marks are kept just dense enough that all of those in `delay` fit.
    pub fn add(&mut self, index: u64, time: i64, delay: i64) {
        let marks = &mut self.0;
        if marks.back().is_some_and(|last| index < last.0) {
            return;
        }
        // The primary's clock was set back, or another member with another clock sends the journal.
        while marks.pop_back_if(|last| last.1 > time).is_some() {}

        let spacing = delay / (MAX_MARKS / 2) as i64;
        let is_dense = |length| length >= 2 && marks[length - 1].1 - marks[length - 2].1 <= spacing;
        if marks.len() >= MAX_MARKS || is_dense(marks.len()) {
            marks.pop_back();
        }
        marks.push_back((index, time));
    }

    /// Forgets the marks before the last one that a state with this entry has reached.
    pub fn forget_before(&mut self, applied: u64) {
        let reached = self.0.partition_point(|mark| mark.0 <= applied);
        self.0.drain(..reached.saturating_sub(1));
    }

    /// The last time up to which a state with this entry has all writes.
    pub fn current_at(&self, applied: u64) -> Option<i64> {
        let mark = self.0.iter().rfind(|mark| mark.0 <= applied)?;
        Some(mark.1)
    }

    /// The last entry that the primary is known to have had by `time`.
    pub fn index_at(&self, time: i64) -> u64 {
        let mark = self.0.iter().rfind(|mark| mark.1 <= time);
        mark.map_or(0, |mark| mark.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_entry_is_due_early_or_much_later() {
        const DELAY: i64 = 3_600_000;
        let mut times = Times::default();
        // One entry in each 100 ms, for three hours.
        for index in 0..108_000 {
            let now = index * 100;
            times.add(index as u64, now, DELAY);
            let due = times.index_at(now - DELAY);
            times.forget_before(due);
            let waited = now - due as i64 * 100;
            assert!(
                due == 0 || (DELAY..DELAY + DELAY / 100).contains(&waited),
                "{index}"
            );
        }
        assert!(times.0.len() < MAX_MARKS);
    }

    #[test]
    fn idle_primary_keeps_the_copy_current() {
        let mut times = Times::default();
        for (index, time) in [(5, 10), (5, 20), (4, 25), (9, 30)] {
            times.add(index, time, 0);
        }
        assert_eq!(
            [4, 5, 8, 9].map(|applied| times.current_at(applied)),
            [None, Some(20), Some(20), Some(30)]
        );
        // After a step of the clock back, no time lies in the future.
        times.add(9, 15, 0);
        assert_eq!(times.current_at(9), Some(15));
    }
}
