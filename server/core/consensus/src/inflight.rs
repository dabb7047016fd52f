//! Writes of the log that are not durable yet.

use std::collections::VecDeque;

#[derive(Debug)]
pub(crate) struct Write {
    pub(crate) number: u64,
    /// First and last index, when it holds entries. A snapshot's first is 0: it replaces all.
    pub(crate) range: Option<(u64, u64)>,
    /// The term of the state that it holds, if it does.
    pub(crate) term: Option<u64>,
    pub(crate) bytes: usize,
}

/// What [`Inflight::finish`] learned.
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
    durable: usize,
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

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Records that all writes up to `number` are durable.
    ///
    /// A write whose entries a later write replaces is not reported to raft until the later one is durable too. raft-rs
    /// compares only index and term. If the entries were replaced twice, the second time by the original ones, it would
    /// mistake the first write for the third.
    pub(crate) fn finish(&mut self, number: u64) -> FinishedWrites {
        let mut finished = FinishedWrites::default();
        while let Some(write) = self.writes.get(self.durable) {
            if write.number > number {
                break;
            }
            finished.term = write.term.or(finished.term);
            self.durable += 1;
        }
        let undurable = self.writes.range(self.durable..);
        let replaced_from = undurable
            .filter_map(|write| write.range)
            .map(|(first, _)| first)
            .min();
        let replaced_from = replaced_from.unwrap_or(u64::MAX);
        for write in self.writes.drain(..self.count_releasable(replaced_from)) {
            finished.number = Some(write.number);
            self.bytes -= write.bytes;
            self.durable -= 1;
        }
        finished
    }

    /// How many of the durable writes may be reported to raft. A durable snapshot releases the writes before it.
    fn count_releasable(&self, replaced_from: u64) -> usize {
        let mut count = 0;
        let mut is_held = false;
        for (write, position) in self.writes.range(..self.durable).zip(1..) {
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

    /// Each write is its number, and the first and last index of its entries.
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

    fn finished(number: Option<u64>, term: Option<u64>) -> FinishedWrites {
        FinishedWrites { number, term }
    }

    #[test]
    fn finishing_a_write_finishes_earlier_ones() {
        let mut pending = inflight(&[(1, Some((1, 3))), (2, None), (5, Some((4, 4)))]);
        assert_eq!(pending.finish(0), finished(None, None));
        assert_eq!(pending.finish(3), finished(Some(2), Some(20)));
        assert_eq!(pending.bytes(), 1);
        assert_eq!(pending.finish(9), finished(Some(5), Some(50)));
        assert!(pending.is_empty());
        assert_eq!(pending.finish(9), finished(None, None));
    }

    #[test]
    fn writes_replaced_by_snapshot_wait_for_it() {
        let mut pending = inflight(&[(1, Some((8, 15))), (2, Some((0, 10))), (3, Some((11, 15)))]);
        assert_eq!(pending.finish(1), finished(None, Some(10)));
        assert_eq!(pending.finish(2), finished(Some(2), Some(20)));
        assert_eq!(pending.finish(3), finished(Some(3), Some(30)));
        let mut pending = inflight(&[(1, Some((0, 10))), (2, Some((0, 20)))]);
        assert_eq!(pending.finish(1), finished(None, Some(10)));
        assert_eq!(pending.finish(2), finished(Some(2), Some(20)));
    }

    #[test]
    fn replaced_write_waits_for_its_replacement() {
        let mut pending = inflight(&[(1, Some((5, 6))), (2, Some((5, 5))), (3, Some((5, 6)))]);
        assert_eq!(pending.finish(1), finished(None, Some(10)));
        assert_eq!(pending.finish(2), finished(None, Some(20)));
        assert_eq!(pending.finish(3), finished(Some(3), Some(30)));
        assert!(pending.is_empty());
    }
}
