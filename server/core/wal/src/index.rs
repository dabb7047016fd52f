//! Locates the log's entries with little memory: it keeps the position of only every few entries (a seek point), and
//! the terms run-length encoded.

use std::sync::Arc;

use crate::segment::Segment;

/// Maximum number of entries between two seek points.
const SEEK_POINT_ENTRIES: u64 = 64;
/// A seek point is also added once an entry starts this many bytes after the previous seek point.
const SEEK_POINT_BYTES: u64 = 64 << 10;

/// The position of the entry `index` in a segment. The following entries, up to the next seek point's index, come after
/// it in the same segment and in order.
pub(crate) struct SeekPoint<F> {
    pub index: u64,
    pub segment: Arc<Segment<F>>,
    pub offset: u64,
    /// The running CRC before the frame at `offset`.
    pub running_crc: u32,
}

impl<F> Clone for SeekPoint<F> {
    fn clone(&self) -> Self {
        Self {
            index: self.index,
            segment: Arc::clone(&self.segment),
            offset: self.offset,
            running_crc: self.running_crc,
        }
    }
}

/// Locates the entries `first..=last` of the log. It may also know the term of the entry before `first`.
pub(crate) struct EntryLocator<F> {
    first: u64,
    last: u64,
    /// The index of the newest entry that is known to be durable.
    synced_index: u64,
    seek_points: Vec<SeekPoint<F>>,
    /// Runs of entries with the same term, as `(first index, term)` in ascending order. The first run includes the
    /// entry before `first` if its term is known.
    terms: Vec<(u64, u64)>,
}

impl<F> EntryLocator<F> {
    /// An empty log after the entry (`index`, `term`).
    pub(crate) fn starting_after(index: u64, term: u64) -> Self {
        Self {
            first: index + 1,
            last: index,
            synced_index: index,
            seek_points: Vec::new(),
            terms: vec![(index, term)],
        }
    }

    /// An empty log whose next entry is `index`. The term of the entry before it is unknown.
    pub(crate) fn starting_at(index: u64) -> Self {
        Self {
            first: index,
            last: index - 1,
            synced_index: index - 1,
            seek_points: Vec::new(),
            terms: Vec::new(),
        }
    }

    pub(crate) fn first(&self) -> u64 {
        self.first
    }

    pub(crate) fn last(&self) -> u64 {
        self.last
    }

    /// Notes that all entries are durable by now.
    pub(crate) fn mark_all_synced(&mut self) {
        self.synced_index = self.last;
    }

    /// Term and index of the newest entry that is known to be durable.
    pub(crate) fn last_synced(&self) -> Option<(u64, u64)> {
        Some((self.term(self.synced_index)?, self.synced_index))
    }

    /// Term of the entry at `index`, known for `first - 1 ..= last`.
    pub(crate) fn term(&self, index: u64) -> Option<u64> {
        if index + 1 < self.first || index > self.last {
            return None;
        }
        let started_runs = self.terms.partition_point(|(start, _)| *start <= index);
        self.terms
            .get(started_runs.checked_sub(1)?)
            .map(|(_, term)| *term)
    }

    /// Adds the entry stored at `position`, and replaces the entries from its index on. The caller must ensure
    /// that there is no gap.
    pub(crate) fn push(&mut self, term: u64, position: SeekPoint<F>) {
        let index = position.index;
        let replaces = index <= self.last;
        if replaces {
            self.truncate_after(index - 1);
        }
        // A replacement needs its own seek point: a read from an earlier one would find the replaced entry first.
        let needs_seek_point = replaces
            || self.seek_points.last().is_none_or(|seek_point| {
                !Arc::ptr_eq(&seek_point.segment, &position.segment)
                    || index - seek_point.index >= SEEK_POINT_ENTRIES
                    || position.offset - seek_point.offset >= SEEK_POINT_BYTES
            });
        if needs_seek_point {
            self.seek_points.push(position);
        }
        if self
            .terms
            .last()
            .is_none_or(|(_, last_term)| *last_term != term)
        {
            self.terms.push((index, term));
        }
        self.last = index;
    }

    /// Forgets the entries above `index`.
    pub(crate) fn truncate_after(&mut self, index: u64) {
        if index >= self.last {
            return;
        }
        self.last = index;
        self.synced_index = self.synced_index.min(index);
        let keep = self
            .seek_points
            .partition_point(|seek_point| seek_point.index <= index);
        self.seek_points.truncate(keep);
        let keep = self.terms.partition_point(|(start, _)| *start <= index);
        self.terms.truncate(keep);
        if self.first > index + 1 {
            self.first = index + 1;
        }
    }

    /// Records the term of the entry before the first one, unless it is already known.
    pub(crate) fn set_term_before_first(&mut self, term: u64) {
        if self.term(self.first - 1).is_none() {
            self.terms.insert(0, (self.first - 1, term));
        }
    }

    /// Forgets the entries below `index`, which is at most one past the last. The term of entry `index - 1` is kept.
    pub(crate) fn drop_before(&mut self, index: u64) {
        if index <= self.first {
            return;
        }
        self.first = index;
        // Keep the last seek point at or below `index`, from which that entry is read, unless no entry remains.
        let started_seek_points = self
            .seek_points
            .partition_point(|seek_point| seek_point.index <= index);
        let keep_from = if index > self.last {
            started_seek_points
        } else {
            started_seek_points.saturating_sub(1)
        };
        self.seek_points.drain(..keep_from);
        // Keep the run that holds the entry `index - 1`, and make it start there.
        let earlier_runs = self.terms.partition_point(|(start, _)| *start < index);
        if let Some(first_kept_run) = earlier_runs.checked_sub(1) {
            self.terms.drain(..first_kept_run);
            let (run_start, _) = &mut self.terms[0];
            *run_start = index - 1;
        }
    }

    /// Drops the entries up to `index`, and records `term` for that index. Later entries keep their terms.
    pub(crate) fn rebase_on_snapshot(&mut self, index: u64, term: u64) {
        self.drop_before(index + 1);
        let next_term = self.term(index + 1);
        self.terms.retain(|(start, _)| *start > index + 1);
        let next_run = next_term.map(|next_term| (index + 1, next_term));
        self.terms
            .splice(0..0, [(index, term)].into_iter().chain(next_run));
    }

    /// Returns the lowest seek point's index that lies within the last `bytes` of the log. `end` is the log's end
    /// offset.
    pub(crate) fn first_within_bytes(&self, end: u64, bytes: u64) -> u64 {
        let fits = |seek_point: &SeekPoint<F>| {
            end - (seek_point.segment.start_offset + seek_point.offset) <= bytes
        };
        let position = self
            .seek_points
            .partition_point(|seek_point| !fits(seek_point));
        self.seek_points
            .get(position)
            .map_or(self.last + 1, |seek_point| seek_point.index.max(self.first))
    }

    /// Returns the seek point from which to read the entry `index`, and the first index that it no longer covers.
    pub(crate) fn locate(&self, index: u64) -> Option<(SeekPoint<F>, u64)> {
        if index < self.first || index > self.last {
            return None;
        }
        let next = self
            .seek_points
            .partition_point(|seek_point| seek_point.index <= index);
        let start = self.seek_points.get(next.checked_sub(1)?)?.clone();
        let end = self
            .seek_points
            .get(next)
            .map_or(self.last + 1, |seek_point| seek_point.index);
        Some((start, end))
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;
    use crate::segment::SegmentName;

    fn segment(seq: u64) -> Arc<Segment<()>> {
        Arc::new(Segment {
            name: SegmentName { seq, index: 0 },
            path: PathBuf::new(),
            file: (),
            start_offset: seq * 1_000_000,
        })
    }

    fn seek_point(index: u64, segment: &Arc<Segment<()>>, offset: u64) -> SeekPoint<()> {
        SeekPoint {
            index,
            segment: Arc::clone(segment),
            offset,
            running_crc: 0,
        }
    }

    #[test]
    fn replacement_updates_terms_and_seek_points() {
        let first_segment = segment(0);
        let second_segment = segment(1);
        let mut locator = EntryLocator::starting_after(10, 3);
        assert_eq!((locator.first(), locator.last()), (11, 10));
        assert_eq!(locator.term(10), Some(3));
        assert_eq!(locator.term(9), None);
        for i in 11..=300 {
            locator.push(
                if i < 200 { 3 } else { 4 },
                seek_point(i, &first_segment, i * 8),
            );
        }
        assert_eq!(
            (locator.term(199), locator.term(200), locator.term(301)),
            (Some(3), Some(4), None)
        );
        // There is a seek point every 64 entries: at 11, 75, 139 and so on. Entry 75 is at offset 75 * 8.
        let (from, end) = locator.locate(100).unwrap();
        assert_eq!((from.index, from.offset, end), (75, 600, 139));
        // Replace the entries from 150 on, in the next segment.
        for i in 150..=160 {
            locator.push(5, seek_point(i, &second_segment, i));
        }
        assert_eq!(
            (locator.last(), locator.term(149), locator.term(150)),
            (160, Some(3), Some(5))
        );
        let (_, end_of_old_entries) = locator.locate(149).unwrap();
        assert_eq!(end_of_old_entries, 150);
        let (replacement, _) = locator.locate(150).unwrap();
        assert_eq!(replacement.offset, 150);
        assert!(locator.locate(161).is_none());
    }

    #[test]
    fn drop_before_forgets_oldest_entries() {
        let first_segment = segment(0);
        let second_segment = segment(1);
        let mut locator = EntryLocator::starting_after(10, 3);
        // Each entry takes one byte. The second segment starts at entry 200, and the term rises from 3 to 4 at 250.
        for i in 11..=300 {
            let (segment, offset) = if i < 200 {
                (&first_segment, i)
            } else {
                (&second_segment, i - 200)
            };
            locator.push(3 + i / 250, seek_point(i, segment, offset));
        }
        locator.drop_before(5);
        assert_eq!((locator.first(), locator.term(10)), (11, Some(3)));
        locator.drop_before(210);
        assert_eq!((locator.first(), locator.last()), (210, 300));
        assert_eq!((locator.term(208), locator.term(209)), (None, Some(3)));
        assert_eq!((locator.term(249), locator.term(250)), (Some(3), Some(4)));
        assert!(locator.locate(209).is_none());
        // The second segment has seek points at 200 and 264. Entry 210 is still read from the first of them.
        assert_eq!(locator.locate(210).unwrap().0.index, 200);
        // Those seek points are 101 and 37 bytes before the end of the log.
        let log_end = 1_000_101;
        assert_eq!(locator.first_within_bytes(log_end, u64::MAX), 210);
        assert_eq!(locator.first_within_bytes(log_end, 101), 210);
        assert_eq!(locator.first_within_bytes(log_end, 100), 264);
        assert_eq!(locator.first_within_bytes(log_end, 36), 301);
        // Dropping all entries keeps only the last term, and the log can be continued.
        locator.drop_before(301);
        assert_eq!(
            (locator.first(), locator.last(), locator.term(300)),
            (301, 300, Some(4))
        );
        assert!(locator.seek_points.is_empty());
        locator.push(4, seek_point(301, &second_segment, 101));
        assert_eq!(locator.locate(301).unwrap().0.index, 301);
        assert_eq!(locator.term(300), Some(4));

        locator.rebase_on_snapshot(300, 2);
        assert_eq!((locator.term(300), locator.term(301)), (Some(2), Some(4)));

        // A locator that starts at 7 does not know the term of entry 6.
        let mut locator = EntryLocator::starting_at(7);
        assert_eq!(
            (locator.first(), locator.last(), locator.term(6)),
            (7, 6, None)
        );
        locator.push(2, seek_point(7, &first_segment, 0));
        locator.push(3, seek_point(8, &first_segment, 1));
        assert_eq!((locator.term(6), locator.term(7)), (None, Some(2)));
        locator.drop_before(8);
        assert_eq!((locator.term(7), locator.term(8)), (Some(2), Some(3)));
    }

    #[test]
    fn many_small_entries_take_few_seek_points() {
        let first_segment = segment(0);
        let mut locator = EntryLocator::starting_after(0, 0);
        for i in 1..=64_000 {
            locator.push(1, seek_point(i, &first_segment, i * 8));
        }
        // One seek point for every 64 entries, and one run each for the terms 0 and 1.
        assert_eq!(locator.seek_points.len(), 1000);
        assert_eq!(locator.terms.len(), 2);
    }
}
