//! Remembers the ranges of keys in which scans have found only deleted rows.
//!
//! RocksDB keeps a tombstone for each deleted row until a merge drops it, and a scan steps over each one. The head of a
//! queue, or the prefix of a lock, has thousands of them and may never be merged. So the first scan that crosses many
//! records them as a *gap*, and later scans jump over it.
//!
//! Each write to RocksDB begins a new *generation*, and first cuts the keys that it puts out of the gaps. So a gap that
//! has no rows in one generation has none in any later one. A snapshot of an earlier generation must not use it.

use std::{collections::BTreeMap, ops::Bound};

use parking_lot::Mutex;

/// Maximum memory of the gaps of one family: about 6,000 between keys of 50 bytes. Beyond it all are dropped, and scans
/// find them again.
const MAX_BYTES: usize = 1 << 20;
/// The memory of a gap besides its keys.
const GAP_BYTES: usize = 80;
/// Adjacent gaps are joined when the newer one is this many generations old. The joined gap is as new as that one, so
/// joining them at once would take the older gap from the readers of the previous generation.
const GENERATIONS_BEFORE_JOIN: u64 = 2;

/// The exclusive end of a range of keys.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum End {
    Before(Vec<u8>),
    Unbounded,
}

impl End {
    pub fn key(&self) -> Option<&[u8]> {
        match self {
            Self::Before(key) => Some(key),
            Self::Unbounded => None,
        }
    }

    fn is_after(&self, key: &[u8]) -> bool {
        self.key().is_none_or(|end| key < end)
    }
}

#[derive(Debug)]
struct Gap {
    end: End,
    /// The first generation in which it has no rows.
    empty_since: u64,
}

impl Gap {
    fn bytes(&self, start: &[u8]) -> usize {
        GAP_BYTES + start.len() + self.end.key().map_or(0, <[u8]>::len)
    }
}

/// The gaps of one family.
#[derive(Debug, Default)]
pub(crate) struct Gaps(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// By their first keys. They do not overlap.
    gaps: BTreeMap<Vec<u8>, Gap>,
    bytes: usize,
    /// The last generation that changed the family.
    last_write: u64,
    /// The start of the [`Search`] in progress, and the gap that it may record. Puts shorten that gap.
    candidate: Option<(Vec<u8>, Gap)>,
}

/// What is known about the keys from a position on.
pub(crate) enum Lookup<'a> {
    /// There are no rows up to this end.
    Empty(End),
    /// The keys up to `end` must be scanned. The result can be recorded if there is a `search`.
    Unknown {
        end: End,
        search: Option<Search<'a>>,
    },
}

/// The right to record a new gap. Only one scan of a family has it at a time.
pub(crate) struct Search<'a>(&'a Gaps);

impl Gaps {
    /// Must be called before `generation` is written, with all keys that it puts, if it changes the family at all.
    pub fn before_write<'a>(&self, generation: u64, puts: impl Iterator<Item = &'a [u8]>) {
        let mut state = self.0.lock();
        state.last_write = generation;
        if state.gaps.is_empty() && state.candidate.is_none() {
            return;
        }
        for key in puts {
            state.cut_out(key);
        }
    }

    /// Looks up `position` for a snapshot of `generation`.
    pub fn look_up(&self, position: &[u8], generation: u64) -> Lookup<'_> {
        let mut state = self.0.lock();
        if let Some((start, gap)) = state.gap_around(position) {
            if gap.empty_since > generation {
                let end = gap.end.clone();
                return Lookup::Unknown { end, search: None };
            }
            let start = start.to_vec();
            return Lookup::Empty(state.follow_adjacent(start, generation));
        }

        let after = (Bound::Excluded(position), Bound::Unbounded);
        let next_gap = state.gaps.range::<[u8], _>(after).next();
        let end = next_gap.map_or(End::Unbounded, |(start, _)| End::Before(start.clone()));
        // An older snapshot lacks the rows that were put since, so its findings do not hold for later generations.
        let may_record = generation >= state.last_write && state.candidate.is_none();
        if !may_record {
            return Lookup::Unknown { end, search: None };
        }
        let gap = Gap {
            end: end.clone(),
            empty_since: state.last_write,
        };
        state.candidate = Some((position.to_vec(), gap));
        Lookup::Unknown {
            end,
            search: Some(Search(self)),
        }
    }
}

impl Search<'_> {
    /// Records that the scan found no row before `end`.
    pub fn record(self, end: End) {
        let mut state = self.0.0.lock();
        // The candidate stays until this search is dropped, or that drop could remove the candidate of the next search.
        if let Some((start, candidate)) = &state.candidate {
            let start = start.clone();
            let gap = Gap {
                end: end.min(candidate.end.clone()),
                empty_since: candidate.empty_since,
            };
            state.insert(start, gap);
        }
    }
}

impl Drop for Search<'_> {
    fn drop(&mut self) {
        self.0.0.lock().candidate = None;
    }
}

impl State {
    /// The gap that contains `key`, with its start.
    fn gap_around(&self, key: &[u8]) -> Option<(&[u8], &Gap)> {
        let until_key = (Bound::Unbounded, Bound::Included(key));
        let (start, gap) = self.gaps.range::<[u8], _>(until_key).next_back()?;
        gap.end.is_after(key).then_some((&start[..], gap))
    }

    /// Removes a key that is about to be put from the gaps, and from the candidate.
    fn cut_out(&mut self, key: &[u8]) {
        if let Some((start, candidate)) = &mut self.candidate
            && key >= &start[..]
            && candidate.end.is_after(key)
        {
            candidate.end = End::Before(key.to_vec());
        }

        let Some(start) = self.gap_around(key).map(|(start, _)| start.to_vec()) else {
            return;
        };
        if let Some(gap) = self.remove(&start) {
            let before_key = Gap {
                end: End::Before(key.to_vec()),
                empty_since: gap.empty_since,
            };
            self.insert(start, before_key);
            self.insert(successor(key), gap);
        }
    }

    /// The end of the gap at `start` and of the gaps that follow it directly, as far as a snapshot of `generation` may
    /// use them. Joins them on the way.
    fn follow_adjacent(&mut self, mut start: Vec<u8>, generation: u64) -> End {
        while let Some(gap) = self.gaps.get(&start) {
            let next = gap.end.key().and_then(|end| self.gaps.get_key_value(end));
            let Some((next_start, next)) = next.filter(|(_, next)| next.empty_since <= generation)
            else {
                return gap.end.clone();
            };

            let next_start = next_start.clone();
            let empty_since = gap.empty_since.max(next.empty_since);
            if gap.empty_since != next.empty_since
                && empty_since + GENERATIONS_BEFORE_JOIN > generation
            {
                start = next_start;
            } else if let Some(Gap { end, .. }) = self.remove(&next_start) {
                self.remove(&start);
                self.insert(start.clone(), Gap { end, empty_since });
            }
        }
        // Not reached: `start` is always that of a gap. Nothing is skipped by this answer.
        End::Before(start)
    }

    /// Adds a gap, unless it has no keys.
    fn insert(&mut self, start: Vec<u8>, gap: Gap) {
        if !gap.end.is_after(&start) {
            return;
        }
        if self.bytes > MAX_BYTES {
            self.gaps.clear();
            self.bytes = 0;
        }
        self.bytes += gap.bytes(&start);
        self.gaps.insert(start, gap);
    }

    fn remove(&mut self, start: &[u8]) -> Option<Gap> {
        let gap = self.gaps.remove(start)?;
        self.bytes -= gap.bytes(start);
        Some(gap)
    }
}

/// The lowest key above `key`.
fn successor(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::collections::{BTreeSet, VecDeque};

    use mvcc::{Engine, Family, Read, WriteBatch};
    use rand::{Rng, SeedableRng, rngs::StdRng};

    use super::*;
    use crate::{Options, RocksEngine};

    fn before(key: &str) -> End {
        End::Before(key.into())
    }

    fn begin_search<'a>(gaps: &'a Gaps, position: &str, generation: u64) -> Option<Search<'a>> {
        match gaps.look_up(position.as_bytes(), generation) {
            Lookup::Unknown { search, .. } => search,
            Lookup::Empty(_) => None,
        }
    }

    fn empty_until(gaps: &Gaps, position: &str, generation: u64) -> Option<End> {
        match gaps.look_up(position.as_bytes(), generation) {
            Lookup::Empty(end) => Some(end),
            Lookup::Unknown { .. } => None,
        }
    }

    #[test]
    fn put_during_search_shortens_the_gap() {
        let gaps = Gaps::default();
        let search = begin_search(&gaps, "a", 0).unwrap();
        assert!(begin_search(&gaps, "x", 0).is_none(), "a second search");
        gaps.before_write(1, [&b"m"[..]].into_iter());
        search.record(before("z"));
        assert_eq!(empty_until(&gaps, "a", 1), Some(before("m")));
        assert_eq!(empty_until(&gaps, "m", 1), None);
    }

    #[test]
    fn older_snapshot_neither_records_nor_uses_a_gap() {
        let gaps = Gaps::default();
        gaps.before_write(1, std::iter::empty());
        assert!(begin_search(&gaps, "a", 0).is_none());
        begin_search(&gaps, "a", 1).unwrap().record(before("z"));
        assert_eq!(empty_until(&gaps, "b", 0), None);
        assert_eq!(empty_until(&gaps, "b", 1), Some(before("z")));
    }

    #[test]
    fn memory_of_gaps_is_bounded() {
        let gaps = Gaps::default();
        begin_search(&gaps, "", 0).unwrap().record(End::Unbounded);
        let keys: Vec<_> = (0..50_000_u32).rev().map(u32::to_be_bytes).collect();
        for key in &keys {
            gaps.before_write(1, [&key[..]].into_iter());
            assert!(gaps.0.lock().bytes <= MAX_BYTES + 2 * GAP_BYTES);
        }
    }

    /// Writes fill and empty runs of keys, while snapshots of several generations scan from random positions.
    #[test]
    fn scans_across_gaps_match_a_set() {
        const KEYS: u16 = 3000;
        const HELD_SNAPSHOTS: usize = 5;
        let folder = tempfile::tempdir().unwrap();
        let engine = RocksEngine::open(folder.path(), &Options::default()).unwrap();
        let mut rng = StdRng::seed_from_u64(1);
        let mut live_keys = BTreeSet::new();
        let mut snapshots = VecDeque::new();
        let mut most_gaps = 0;

        for round in 0..1500 {
            let first = rng.random_range(0..KEYS);
            let length = if rng.random() {
                1
            } else {
                rng.random_range(1..600)
            };
            let is_put = rng.random_bool(if length == 1 { 0.7 } else { 0.2 });
            let mut batch = WriteBatch::default();
            for key in first..first + length {
                if is_put {
                    batch.put(Family::Cur, key.to_be_bytes(), "");
                    live_keys.insert(key);
                } else {
                    batch.delete(Family::Cur, key.to_be_bytes());
                    live_keys.remove(&key);
                }
            }
            engine.write(batch).unwrap();
            if round % 400 == 399 {
                engine.flush_all(true).unwrap();
            } else if rng.random_bool(0.7) {
                engine.drain().unwrap();
            }
            snapshots.push_front((engine.snapshot().unwrap(), live_keys.clone()));
            snapshots.truncate(HELD_SNAPSHOTS);

            for (snapshot, expected) in &snapshots {
                let lower = rng.random_range(0..KEYS);
                let upper = rng
                    .random_bool(0.8)
                    .then(|| lower + rng.random_range(0..1000));
                let upper_key = upper.map(u16::to_be_bytes);
                let upper_key = upper_key.as_ref().map(|key| &key[..]);
                let mut cursor = snapshot
                    .scan(Family::Cur, &lower.to_be_bytes(), upper_key)
                    .unwrap();
                for key in expected.range(lower..upper.unwrap_or(u16::MAX)) {
                    assert_eq!(cursor.key(), key.to_be_bytes(), "round {round}");
                    cursor.next().unwrap();
                }
                assert!(!cursor.is_valid(), "round {round}");
            }
            most_gaps = most_gaps.max(engine.database().gaps(Family::Cur).0.lock().gaps.len());
        }
        assert!(most_gaps >= 10, "the test has hardly met gaps: {most_gaps}");
    }
}
