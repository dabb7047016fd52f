//! Remembers the ranges of keys in which scans have found only deleted rows.
//!
//! RocksDB keeps a tombstone for each deleted row until a merge drops it, and a scan steps over each one. The head of a
//! queue, or the prefix of a lock, has thousands of them and may never be merged. So the first scan that crosses many
//! records them as a *gap*, and later scans jump over it.
//!
//! Each write to RocksDB begins a new *generation*. Before the write, the keys that it puts are cut out of the gaps. So
//! a gap that has no rows in one generation has none in any later one. A snapshot from before the gap was empty must
//! not use it.

use std::{collections::BTreeMap, ops::Bound};

use parking_lot::Mutex;

/// Maximum memory of the gaps of one family: about 6,000 gaps between keys of 50 bytes. Beyond this limit all gaps are
/// dropped, and later scans record them again.
const MAX_BYTES: usize = 1 << 20;
/// The memory of a gap besides its keys.
const GAP_BYTES: usize = 80;
/// Adjacent gaps are joined only when the newer one is this many generations old. The joined gap is valid only from the
/// newer gap's generation on, so joining at once would make the older gap unusable for readers of earlier snapshots.
const GENERATIONS_BEFORE_JOIN: u64 = 2;

/// The exclusive end of a range of keys. `Unbounded` compares greater than any other end.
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

/// A range of keys without rows. Its first key is stored beside it, in [`State`].
#[derive(Debug)]
struct Gap {
    end: End,
    /// The gap has no rows in this generation and in all later ones.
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
    /// The gaps by their first keys. They do not overlap.
    gaps: BTreeMap<Vec<u8>, Gap>,
    /// The memory of `gaps`, which is limited by [`MAX_BYTES`].
    bytes: usize,
    /// The last generation that changed the family.
    last_write: u64,
    /// The gap that the holder of the [`RecordPermit`] may record, with its first key. Concurrent puts shorten it.
    pending_gap: Option<(Vec<u8>, Gap)>,
}

/// What is known about the keys from a position on.
pub(crate) enum Lookup<'a> {
    /// There are no rows up to this end.
    Empty(End),
    /// The keys up to `end` must be scanned. The result can be recorded if there is a `permit`.
    Unknown {
        end: End,
        permit: Option<RecordPermit<'a>>,
    },
}

/// The permission to record a new gap. Only one scan of a family holds it at a time.
pub(crate) struct RecordPermit<'a>(&'a Gaps);

impl Gaps {
    /// Removes the keys of `puts` from the gaps. Call it before every write to RocksDB that changes the family. Even a
    /// write that only deletes must be noted as the last write, because new gaps are valid only from that generation
    /// on.
    pub fn before_write<'a>(&self, generation: u64, puts: impl Iterator<Item = &'a [u8]>) {
        let mut state = self.0.lock();
        state.last_write = generation;
        if state.gaps.is_empty() && state.pending_gap.is_none() {
            return;
        }
        for key in puts {
            state.cut_out(key);
        }
    }

    /// Whether `position` is in a gap that a snapshot of `generation` may jump over.
    pub fn covers(&self, position: &[u8], generation: u64) -> bool {
        let state = self.0.lock();
        let gap = state.gap_around(position);
        gap.is_some_and(|(_, gap)| gap.empty_since <= generation)
    }

    /// Returns what a snapshot of `generation` may assume about the keys from `position` on.
    pub fn look_up(&self, position: &[u8], generation: u64) -> Lookup<'_> {
        let mut state = self.0.lock();
        if let Some((start, gap)) = state.gap_around(position) {
            if gap.empty_since > generation {
                // The snapshot is older than the gap, and may still have rows in it.
                let end = gap.end.clone();
                return Lookup::Unknown { end, permit: None };
            }
            let start = start.to_vec();
            return Lookup::Empty(state.join_adjacent_and_find_end(start, generation));
        }

        // No gap contains `position`, so the caller must scan up to the next one.
        let after_position = (Bound::Excluded(position), Bound::Unbounded);
        let next_gap = state.gaps.range::<[u8], _>(after_position).next();
        let end = next_gap.map_or(End::Unbounded, |(start, _)| End::Before(start.clone()));
        // An older snapshot lacks the rows that were put since, so its findings do not hold for later generations.
        // Also, only one scan at a time may record a gap.
        let may_record = generation >= state.last_write && state.pending_gap.is_none();
        if !may_record {
            return Lookup::Unknown { end, permit: None };
        }
        let gap = Gap {
            end: end.clone(),
            empty_since: state.last_write,
        };
        state.pending_gap = Some((position.to_vec(), gap));
        Lookup::Unknown {
            end,
            permit: Some(RecordPermit(self)),
        }
    }
}

impl RecordPermit<'_> {
    /// Records that the scan found no row before `end`.
    pub fn record(self, end: End) {
        let Self(gaps) = &self;
        let mut state = gaps.0.lock();
        // Only `drop` clears the pending gap. If it were cleared here, another search could begin before that drop,
        // which would then clear the other search's gap.
        if let Some((start, pending_gap)) = &state.pending_gap {
            let start = start.clone();
            let gap = Gap {
                end: end.min(pending_gap.end.clone()),
                empty_since: pending_gap.empty_since,
            };
            state.insert(start, gap);
        }
    }
}

impl Drop for RecordPermit<'_> {
    fn drop(&mut self) {
        let Self(gaps) = self;
        gaps.0.lock().pending_gap = None;
    }
}

impl State {
    /// The gap that contains `key`, with its start.
    fn gap_around(&self, key: &[u8]) -> Option<(&[u8], &Gap)> {
        let until_key = (Bound::Unbounded, Bound::Included(key));
        let (start, gap) = self.gaps.range::<[u8], _>(until_key).next_back()?;
        gap.end.is_after(key).then_some((&start[..], gap))
    }

    /// Makes sure that neither a gap nor the pending gap contains `key`, which is about to be put.
    fn cut_out(&mut self, key: &[u8]) {
        // The search in progress reads an older snapshot and will not see the key, so its gap must end before the key.
        if let Some((start, pending_gap)) = &mut self.pending_gap
            && key >= &start[..]
            && pending_gap.end.is_after(key)
        {
            pending_gap.end = End::Before(key.to_vec());
        }

        // A gap that contains the key is split into the parts before and after it.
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

    /// Returns the end of the run of adjacent gaps that begins at `start`. The run stops before a gap that is too new
    /// for a snapshot of `generation`. Gaps of the run are joined, so that later lookups take fewer steps.
    fn join_adjacent_and_find_end(&mut self, mut start: Vec<u8>, generation: u64) -> End {
        while let Some(gap) = self.gaps.get(&start) {
            let next = gap.end.key().and_then(|end| self.gaps.get_key_value(end));
            let Some((next_start, next)) = next.filter(|(_, next)| next.empty_since <= generation)
            else {
                return gap.end.clone();
            };

            let next_start = next_start.clone();
            let empty_since = gap.empty_since.max(next.empty_since);
            // A joined gap is valid only from the newer generation on, so wait while older snapshots may be in use.
            let is_too_new_to_join = gap.empty_since != next.empty_since
                && empty_since + GENERATIONS_BEFORE_JOIN > generation;
            if is_too_new_to_join {
                start = next_start;
            } else if let Some(Gap { end, .. }) = self.remove(&next_start) {
                self.remove(&start);
                self.insert(start.clone(), Gap { end, empty_since });
            }
        }
        // Not reached, because a gap always begins at `start`. This result would be safe: it skips only verified gaps.
        End::Before(start)
    }

    /// Adds a gap, unless its range is empty. Drops all other gaps first if they exceed the memory limit.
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

    fn end_before(key: &str) -> End {
        End::Before(key.into())
    }

    /// Returns the permission to record a gap at `position`, if a snapshot of `generation` gets it.
    fn begin_search<'a>(
        gaps: &'a Gaps,
        position: &str,
        generation: u64,
    ) -> Option<RecordPermit<'a>> {
        match gaps.look_up(position.as_bytes(), generation) {
            Lookup::Unknown { permit, .. } => permit,
            Lookup::Empty(_) => None,
        }
    }

    /// Returns the end of the gap at `position`, if a snapshot of `generation` may use one.
    fn empty_until(gaps: &Gaps, position: &str, generation: u64) -> Option<End> {
        match gaps.look_up(position.as_bytes(), generation) {
            Lookup::Empty(end) => Some(end),
            Lookup::Unknown { .. } => None,
        }
    }

    #[test]
    fn put_during_search_shortens_the_gap() {
        let (old_generation, new_generation) = (0, 1);
        let gaps = Gaps::default();
        let search = begin_search(&gaps, "a", old_generation).unwrap();
        assert!(
            begin_search(&gaps, "x", old_generation).is_none(),
            "a second search"
        );
        // The search does not see the put of "m", and reports no rows up to "z".
        gaps.before_write(new_generation, [&b"m"[..]].into_iter());
        search.record(end_before("z"));
        assert_eq!(
            empty_until(&gaps, "a", new_generation),
            Some(end_before("m"))
        );
        assert_eq!(empty_until(&gaps, "m", new_generation), None);
    }

    #[test]
    fn older_snapshot_neither_records_nor_uses_a_gap() {
        let (old_generation, new_generation) = (0, 1);
        let gaps = Gaps::default();
        // The write puts no keys, so it only deletes rows that the old snapshot still has.
        gaps.before_write(new_generation, std::iter::empty());
        assert!(begin_search(&gaps, "a", old_generation).is_none());
        begin_search(&gaps, "a", new_generation)
            .unwrap()
            .record(end_before("z"));
        assert_eq!(empty_until(&gaps, "b", old_generation), None);
        assert_eq!(
            empty_until(&gaps, "b", new_generation),
            Some(end_before("z"))
        );
    }

    #[test]
    fn memory_of_gaps_is_bounded() {
        let gaps = Gaps::default();
        // One gap of generation 0 covers all keys, and each put splits it. The limit is checked before each insert, so
        // it may be exceeded a little.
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
            // Put or delete a run of keys. A long run is usually a deletion, so that gaps form.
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
                    batch.put(Family::Current, key.to_be_bytes(), "");
                    live_keys.insert(key);
                } else {
                    batch.delete(Family::Current, key.to_be_bytes());
                    live_keys.remove(&key);
                }
            }
            engine.write(batch).unwrap();
            // The batch is flushed to disk, inserted into the memtable, or left in the queue.
            if round % 400 == 399 {
                engine.flush_all(true).unwrap();
            } else if rng.random_bool(0.7) {
                engine.drain().unwrap();
            }
            snapshots.push_front((engine.snapshot().unwrap(), live_keys.clone()));
            snapshots.truncate(HELD_SNAPSHOTS);

            // Each snapshot must still return exactly the keys that were live when it was taken.
            for (snapshot, expected) in &snapshots {
                let lower = rng.random_range(0..KEYS);
                let upper = rng
                    .random_bool(0.8)
                    .then(|| lower + rng.random_range(0..1000));
                let upper_key = upper.map(u16::to_be_bytes);
                let upper_key = upper_key.as_ref().map(|key| &key[..]);
                let mut cursor = snapshot
                    .scan(Family::Current, &lower.to_be_bytes(), upper_key)
                    .unwrap();
                for key in expected.range(lower..upper.unwrap_or(u16::MAX)) {
                    assert_eq!(cursor.key(), key.to_be_bytes(), "round {round}");
                    cursor.next().unwrap();
                }
                assert!(!cursor.is_valid(), "round {round}");
            }
            let Gaps(state) = engine.database().gaps(Family::Current);
            most_gaps = most_gaps.max(state.lock().gaps.len());
        }
        assert!(
            most_gaps >= 10,
            "too few gaps formed to test them: {most_gaps}"
        );
    }
}
