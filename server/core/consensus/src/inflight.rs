//! Writes of the log that are not durable yet.

use std::collections::VecDeque;

#[derive(Debug)]
pub(crate) struct Write {
    pub(crate) number: u64,
    /// The first and last index that the write covers, if any. A snapshot replaces the whole log, so it starts at 0.
    pub(crate) range: Option<(u64, u64)>,
    /// The term of the write's hard state, if it has one.
    pub(crate) term: Option<u64>,
    pub(crate) bytes: usize,
}

/// The result of [`Inflight::finish`].
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct FinishedWrites {
    /// The highest write number that may be reported to raft, if any.
    pub(crate) number: Option<u64>,
    /// The newest durable term, if one became durable.
    pub(crate) term: Option<u64>,
}

#[derive(Debug, Default)]
pub(crate) struct Inflight {
    writes: VecDeque<Write>,
    /// How many of the first writes are durable but not yet reported to raft.
    durable_count: usize,
    bytes: usize,
}

impl Inflight {
    pub(crate) fn push(&mut self, write: Write) {
        self.bytes += write.bytes;
        self.writes.push_back(write);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.writes.len()
    }

    /// The number of the oldest write that is not durable.
    pub(crate) fn oldest_unfinished(&self) -> Option<u64> {
        self.writes
            .get(self.durable_count)
            .map(|write| write.number)
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Records that all writes up to `number` are durable.
    ///
    /// If a later write replaces a write's entries, raft learns of neither until both are durable. raft-rs compares
    /// only index and term: after the writes A, B and A again, it would take the first A for the last.
    pub(crate) fn finish(&mut self, number: u64) -> FinishedWrites {
        let mut finished = FinishedWrites::default();
        while let Some(write) = self.writes.get(self.durable_count) {
            if write.number > number {
                break;
            }
            finished.term = write.term.or(finished.term);
            self.durable_count += 1;
        }
        // The lowest index that an unfinished write will overwrite.
        let unfinished_writes = self.writes.range(self.durable_count..);
        let replaced_from = unfinished_writes
            .filter_map(|write| write.range)
            .map(|(first, _)| first)
            .min();
        let replaced_from = replaced_from.unwrap_or(u64::MAX);
        for write in self.writes.drain(..self.count_releasable(replaced_from)) {
            finished.number = Some(write.number);
            self.bytes -= write.bytes;
            self.durable_count -= 1;
        }
        finished
    }

    /// Counts the durable writes that may be reported to raft. Pending writes will overwrite the entries from
    /// `replaced_from` on. A write with such entries is held back with all later writes, unless a durable snapshot (a
    /// range from index 0) has replaced it.
    fn count_releasable(&self, replaced_from: u64) -> usize {
        let mut count = 0;
        let mut is_held = false;
        for (write, position) in self.writes.range(..self.durable_count).zip(1..) {
            let survives = write.range.is_none_or(|(_, last)| last < replaced_from);
            let is_snapshot = write.range.is_some_and(|(first, _)| first == 0);
            is_held = !survives || (is_held && !is_snapshot);
            if !is_held {
                count = position;
            }
        }
        count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds pending writes from `(write number, (first index, last index))`. Each has one byte, and its term is ten
    /// times its number.
    fn inflight(writes: &[(u64, Option<(u64, u64)>)]) -> Inflight {
        let mut pending = Inflight::default();
        for &(number, range) in writes {
            pending.push(Write {
                number,
                range,
                term: Some(number * 10),
                bytes: 1,
            });
        }
        pending
    }

    /// The expected result: the write number to report to raft, and the newest durable term.
    fn number_and_term(number: Option<u64>, term: Option<u64>) -> FinishedWrites {
        FinishedWrites { number, term }
    }

    #[test]
    fn finishing_a_write_finishes_earlier_ones() {
        // Each write is (number, first and last index). Its term is ten times its number, and it has one byte.
        let mut pending = inflight(&[(1, Some((1, 3))), (2, None), (5, Some((4, 4)))]);
        assert_eq!(pending.finish(0), number_and_term(None, None));
        assert_eq!(pending.finish(3), number_and_term(Some(2), Some(20)));
        assert_eq!(pending.bytes(), 1);
        assert_eq!(pending.finish(9), number_and_term(Some(5), Some(50)));
        assert!(pending.is_empty());
        assert_eq!(pending.finish(9), number_and_term(None, None));
    }

    #[test]
    fn writes_replaced_by_snapshot_wait_for_it() {
        // Write 2 is a snapshot (its range starts at 0), which replaces the entries of write 1.
        let mut pending = inflight(&[(1, Some((8, 15))), (2, Some((0, 10))), (3, Some((11, 15)))]);
        assert_eq!(pending.finish(1), number_and_term(None, Some(10)));
        assert_eq!(pending.finish(2), number_and_term(Some(2), Some(20)));
        assert_eq!(pending.finish(3), number_and_term(Some(3), Some(30)));
        // A snapshot that a second snapshot replaces is held back in the same way.
        let mut pending = inflight(&[(1, Some((0, 10))), (2, Some((0, 20)))]);
        assert_eq!(pending.finish(1), number_and_term(None, Some(10)));
        assert_eq!(pending.finish(2), number_and_term(Some(2), Some(20)));
    }

    #[test]
    fn replaced_write_waits_for_its_replacement() {
        // All three writes overwrite index 5, so none is reported to raft until the last one is durable.
        let mut pending = inflight(&[(1, Some((5, 6))), (2, Some((5, 5))), (3, Some((5, 6)))]);
        assert_eq!(pending.finish(1), number_and_term(None, Some(10)));
        assert_eq!(pending.finish(2), number_and_term(None, Some(20)));
        assert_eq!(pending.finish(3), number_and_term(Some(3), Some(30)));
        assert!(pending.is_empty());
    }
}
