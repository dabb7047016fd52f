//! Counts the keys in any range without reading them all.
//!
//! The live keys are divided into buckets of adjacent keys. Family `count` has a row for each bucket, with its first
//! key and its number of keys. These rows are also in memory, and are a hundred times smaller than the keys. They are
//! held in chunks that published views share with the store, so a change copies one chunk.

use std::sync::Arc;

use bytes::Bytes;

use crate::{
    bucket_keys::{BucketKeys, KeyList},
    engine::{Family, Read},
    error::Error,
    first_keys::FirstKeys,
    overlay::{Overlaid, Overlay},
};

/// A bucket with more keys is split in two. Counting a range reads up to this many keys at either end.
const BUCKET_KEYS: u32 = 128;
/// A bucket with fewer keys is merged with a neighbour, if the result is small enough.
const SPARSE_KEYS: u32 = 16;
/// Two buckets may be merged if together they have at most this many keys.
const JOINED_KEYS: u32 = 64;
/// The initial number of keys in a bucket of an imported store: few buckets, each of which can still grow.
pub(crate) const IMPORTED_KEYS: u32 = BUCKET_KEYS / 4 * 3;
/// A chunk with more buckets is split in two.
const CHUNK_BUCKETS: usize = 128;

/// The first key of a bucket, up to the next bucket's, and how many keys it holds.
type Bucket = (Bytes, u32);

#[derive(Clone, Debug, Default)]
struct Chunk {
    /// The first key of each bucket. Most changes copy only the numbers.
    first_keys: Arc<FirstKeys>,
    counts: Vec<u32>,
    keys: u64,
}

/// All buckets. The first one begins at the empty key, so every key has its bucket.
#[derive(Clone, Debug)]
pub(crate) struct Counts {
    chunks: Arc<Vec<Arc<Chunk>>>,
}

/// The place of a bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct BucketPosition {
    chunk: usize,
    bucket: usize,
}

impl Counts {
    /// Reads the rows of family `count`.
    pub fn load<R: Read>(rows: &R) -> Result<Self, Error> {
        let mut buckets = Vec::new();
        let mut cursor = rows.scan(Family::Count, b"", None)?;
        while cursor.is_valid() {
            let count: [u8; 4] = cursor.value().try_into().map_err(|_| {
                Error::Damaged(format!("a row of family count: {:02x?}", cursor.value()))
            })?;
            let first = Bytes::copy_from_slice(cursor.key());
            buckets.push((first, u32::from_be_bytes(count)));
            cursor.next()?;
        }
        if buckets.first().is_none_or(|(first, _)| !first.is_empty()) {
            buckets.insert(0, (Bytes::new(), 0));
        }
        let chunks = buckets
            .chunks(CHUNK_BUCKETS / 2)
            .map(|buckets| Arc::new(Chunk::of(buckets.iter().cloned())));
        Ok(Self {
            chunks: Arc::new(chunks.collect()),
        })
    }

    /// The buckets, in order: the first key of each, and how many keys it holds.
    pub fn buckets(&self) -> impl Iterator<Item = Bucket> {
        self.chunks.iter().flat_map(|chunk| {
            let first_keys = chunk.first_keys.iter().map(Bytes::copy_from_slice);
            first_keys.zip(chunk.counts.iter().copied())
        })
    }

    /// All live keys.
    pub fn total(&self) -> u64 {
        self.chunks.iter().map(|chunk| chunk.keys).sum()
    }

    /// The live keys with `lower <= key < upper`. `rows` is the state that these counts are of.
    pub fn count<R: Read>(
        &self,
        rows: &R,
        lower: &[u8],
        upper: Option<&[u8]>,
    ) -> Result<u64, Error> {
        if upper.is_some_and(|upper| upper <= lower) {
            return Ok(0);
        }
        let first = self.find_bucket(lower);
        let Some(upper) = upper else {
            return Ok(self.total() - self.rank(rows, first, lower)?);
        };
        let last = self.find_bucket(upper);
        if first == last {
            return scan_count(rows, lower, upper);
        }
        Ok(self.rank(rows, last, upper)? - self.rank(rows, first, lower)?)
    }

    /// An upper bound of the live keys with `lower <= key < upper`, at most two buckets too high. Reads no rows.
    pub fn at_most(&self, lower: &[u8], upper: Option<&[u8]>) -> u64 {
        let end = match upper {
            Some(upper) if upper <= lower => return 0,
            Some(upper) => {
                let last = self.find_bucket(upper);
                self.count_before(last) + u64::from(self.bucket(last).1)
            }
            None => self.total(),
        };
        end - self.count_before(self.find_bucket(lower))
    }

    /// The live keys before `key`, whose bucket is at `position`.
    fn rank<R: Read>(&self, rows: &R, position: BucketPosition, key: &[u8]) -> Result<u64, Error> {
        let first = self.bucket(position).0;
        Ok(self.count_before(position) + scan_count(rows, first, key)?)
    }

    /// The live keys before the bucket at `position`.
    fn count_before(&self, position: BucketPosition) -> u64 {
        let chunks = self.chunks[..position.chunk].iter().map(|chunk| chunk.keys);
        let buckets = self.chunks[position.chunk].counts[..position.bucket].iter();
        chunks.sum::<u64>() + buckets.map(|keys| u64::from(*keys)).sum::<u64>()
    }

    fn find_bucket(&self, key: &[u8]) -> BucketPosition {
        let starts_at_or_before = |chunk: &Arc<Chunk>| chunk.first_keys.get(0) <= key;
        let chunk = self
            .chunks
            .partition_point(starts_at_or_before)
            .saturating_sub(1);
        let bucket = self.chunks[chunk].first_keys.count_until(key);
        BucketPosition {
            chunk,
            bucket: bucket.saturating_sub(1),
        }
    }

    /// The place of the next bucket; `None` at the end.
    fn next(&self, position: BucketPosition) -> Option<BucketPosition> {
        if position.bucket + 1 < self.chunks[position.chunk].counts.len() {
            return Some(BucketPosition {
                bucket: position.bucket + 1,
                ..position
            });
        }
        (position.chunk + 1 < self.chunks.len()).then_some(BucketPosition {
            chunk: position.chunk + 1,
            bucket: 0,
        })
    }

    fn bucket(&self, position: BucketPosition) -> (&[u8], u32) {
        let chunk = &self.chunks[position.chunk];
        (
            chunk.first_keys.get(position.bucket),
            chunk.counts[position.bucket],
        )
    }

    /// Whether `cached` shows that a key does not exist.
    pub fn lacks(&self, cached: &BucketKeys, key: &[u8]) -> bool {
        let list = || cached.get(self.bucket(self.find_bucket(key)).0);
        !cached.is_empty() && list().is_some_and(|list| list.lacks(key))
    }

    /// Takes the `keys` for which [`Counts::lacks`] holds. Each step is done for all keys, so that their cache misses overlap.
    pub fn take_absent<'a>(&self, cached: &BucketKeys, keys: &mut Vec<&'a [u8]>) -> Vec<&'a [u8]> {
        if cached.is_empty() {
            return Vec::new();
        }
        let places: Vec<_> = keys.iter().map(|key| self.find_bucket(key)).collect();
        let buckets: Vec<_> = places
            .into_iter()
            .map(|position| self.bucket(position))
            .collect();
        let lists: Vec<_> = buckets.iter().map(|(first, _)| cached.get(first)).collect();
        lists
            .iter()
            .flatten()
            .for_each(|list| list.warm_cpu_cache());
        let mut lists = lists.into_iter();
        let mut is_absent = |key| lists.next().flatten().is_some_and(|list| list.lacks(key));
        keys.extract_if(.., |key| is_absent(key)).collect()
    }

    /// Accounts for a created key. The overlay must already have its row in `cur`.
    pub fn count_created<R: Read>(
        &mut self,
        base: &R,
        overlay: &mut Overlay,
        cached: &mut BucketKeys,
        key: &[u8],
    ) -> Result<(), Error> {
        let position = self.find_bucket(key);
        let (first, before) = self.bucket(position);
        cached.update(first, |list| list.add(key));
        let keys = before + 1;
        if keys <= BUCKET_KEYS {
            self.set(position, keys, overlay);
            return Ok(());
        }

        let end = self.next(position).map(|next| self.bucket(next).0);
        let half = keys / 2;
        let rows = Overlaid { base, overlay };
        let list = match cached.take(first) {
            None if cached.admits(key) => read_list(&rows, first, end)?,
            list => list,
        };
        let middle = match list {
            Some(list) => split_list(cached, first, &list, half)?,
            None => nth_key(&rows, first, end, half)?,
        };

        self.set(position, half, overlay);
        self.insert(position, (middle, keys - half), overlay);
        Ok(())
    }

    /// Accounts for a deleted key.
    pub fn count_deleted(
        &mut self,
        overlay: &mut Overlay,
        cached: &mut BucketKeys,
        key: &[u8],
    ) -> Result<(), Error> {
        let position = self.find_bucket(key);
        cached.update(self.bucket(position).0, |list| list.remove(key));
        let keys = self.bucket(position).1.checked_sub(1).ok_or_else(|| {
            Error::Damaged("a bucket of family count holds fewer keys than there are".to_owned())
        })?;
        self.set(position, keys, overlay);

        if keys >= SPARSE_KEYS {
            return Ok(());
        }
        if let Some(next) = self.next(position) {
            let joined = keys + self.bucket(next).1;
            if joined <= JOINED_KEYS {
                let added = cached.take(self.bucket(next).0);
                cached.update(self.bucket(position).0, |list| {
                    added.is_some_and(|added| added.iter().all(|key| list.add(key)))
                });
                self.remove(next, overlay);
                self.set(position, joined, overlay);
            }
        }
        Ok(())
    }

    fn chunk_mut(&mut self, index: usize) -> &mut Chunk {
        Arc::make_mut(&mut Arc::make_mut(&mut self.chunks)[index])
    }

    fn set(&mut self, position: BucketPosition, keys: u32, overlay: &mut Overlay) {
        let chunk = self.chunk_mut(position.chunk);
        let before = std::mem::replace(&mut chunk.counts[position.bucket], keys);
        chunk.keys = chunk.keys - u64::from(before) + u64::from(keys);
        let first = chunk.first_keys.get(position.bucket);
        overlay.batch.put(Family::Count, first, encode(keys));
    }

    fn insert(&mut self, previous: BucketPosition, (first, keys): Bucket, overlay: &mut Overlay) {
        overlay.batch.put(Family::Count, &first, encode(keys));
        let chunk = self.chunk_mut(previous.chunk);
        chunk.keys += u64::from(keys);
        chunk.first_keys = Arc::new(chunk.first_keys.with(previous.bucket + 1, &first));
        chunk.counts.insert(previous.bucket + 1, keys);
        if chunk.counts.len() > CHUNK_BUCKETS {
            let half = CHUNK_BUCKETS / 2;
            let buckets = || chunk.first_keys.iter().zip(chunk.counts.iter().copied());
            let tail = Chunk::of(buckets().skip(half));
            *chunk = Chunk::of(buckets().take(half));
            Arc::make_mut(&mut self.chunks).insert(previous.chunk + 1, Arc::new(tail));
        }
    }

    fn remove(&mut self, position: BucketPosition, overlay: &mut Overlay) {
        let chunk = self.chunk_mut(position.chunk);
        let first = chunk.first_keys.get(position.bucket);
        overlay.batch.delete(Family::Count, first);
        chunk.first_keys = Arc::new(chunk.first_keys.without(position.bucket));
        chunk.keys -= u64::from(chunk.counts.remove(position.bucket));
        if chunk.counts.is_empty() {
            Arc::make_mut(&mut self.chunks).remove(position.chunk);
        }
    }
}

impl Chunk {
    fn of<K: AsRef<[u8]>>(buckets: impl Iterator<Item = (K, u32)>) -> Self {
        let (first_keys, counts): (Vec<K>, Vec<u32>) = buckets.unzip();
        Self {
            keys: counts.iter().map(|keys| u64::from(*keys)).sum(),
            first_keys: Arc::new(first_keys.into_iter().collect()),
            counts,
        }
    }
}

/// The value of a row.
pub(crate) fn encode(keys: u32) -> [u8; 4] {
    keys.to_be_bytes()
}

fn scan_count<R: Read>(rows: &R, lower: &[u8], upper: &[u8]) -> Result<u64, Error> {
    if lower == upper {
        return Ok(0);
    }
    let mut keys = 0;
    let mut cursor = rows.scan(Family::Cur, lower, Some(upper))?;
    while cursor.is_valid() {
        keys += 1;
        cursor.next()?;
    }
    Ok(keys)
}

/// The keys of a bucket that splits; `None` if one is too long for a list, or if their number is not the counted one.
fn read_list<R: Read>(
    rows: &R,
    first: &[u8],
    end: Option<&[u8]>,
) -> Result<Option<KeyList>, Error> {
    let mut list = KeyList::default();
    let mut cursor = rows.scan(Family::Cur, first, end)?;
    for _ in 0..=BUCKET_KEYS {
        if !cursor.is_valid() || !list.add(cursor.key()) {
            return Ok(None);
        }
        cursor.next()?;
    }
    Ok((!cursor.is_valid()).then_some(list))
}

/// Caches the lowest `n` keys of a bucket and its others as two buckets. Returns the first key of the second.
fn split_list(
    cached: &mut BucketKeys,
    first: &[u8],
    list: &KeyList,
    n: u32,
) -> Result<Bytes, Error> {
    let mut keys = list.iter().collect::<Vec<_>>();
    let n = n as usize;
    if keys.len() <= n {
        return Err(missing_keys_error());
    }
    let middle = *keys.select_nth_unstable(n).1;
    for (first, keys) in [(first, &keys[..n]), (middle, &keys[n..])] {
        if let Some(list) = KeyList::of(keys) {
            cached.insert(first, list);
        }
    }
    Ok(Bytes::copy_from_slice(middle))
}

fn missing_keys_error() -> Error {
    Error::Damaged("a bucket of family count says more keys than there are".to_owned())
}

/// The key that has `n` keys before it in the range.
fn nth_key<R: Read>(rows: &R, lower: &[u8], upper: Option<&[u8]>, n: u32) -> Result<Bytes, Error> {
    let mut cursor = rows.scan(Family::Cur, lower, upper)?;
    for _ in 0..n {
        cursor.next()?;
    }
    if !cursor.is_valid() {
        return Err(missing_keys_error());
    }
    Ok(Bytes::copy_from_slice(cursor.key()))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::{Rng, SeedableRng, rngs::StdRng};

    use super::*;
    use crate::{bucket_keys::MAX_KEY_BYTES, engine::Engine, mem::MemEngine};

    fn key(n: u32) -> Vec<u8> {
        let padding = if n.is_multiple_of(997) {
            MAX_KEY_BYTES
        } else {
            0
        };
        format!("k{n:05}{}", "-".repeat(padding)).into_bytes()
    }

    #[test]
    fn counts_match_a_set_across_restarts() {
        let engine = MemEngine::default();
        let mut counts = Counts::load(&engine).unwrap();
        let mut cached = BucketKeys::default();
        let mut known_absent = 0;
        let mut set = BTreeSet::new();
        let mut rng = StdRng::seed_from_u64(7);
        // Grows to where buckets and chunks have split, then shrinks to where they have joined.
        for round in 0..180 {
            let grow = if round < 60 { 0.9 } else { 0.02 };
            let mut overlay = Overlay::default();
            for _ in 0..4000 {
                let key = key(rng.random_range(0..80_000));
                if counts.lacks(&cached, &key) {
                    assert!(!set.contains(&key));
                    known_absent += 1;
                }
                if rng.random_bool(grow) {
                    if set.insert(key.clone()) {
                        overlay.batch.put(Family::Cur, &key, "");
                        counts
                            .count_created(&engine, &mut overlay, &mut cached, &key)
                            .unwrap();
                    }
                } else if set.remove(&key) {
                    overlay.batch.delete(Family::Cur, &key);
                    counts
                        .count_deleted(&mut overlay, &mut cached, &key)
                        .unwrap();
                }
            }
            engine.write(overlay.batch).unwrap();

            if round % 7 == 0 {
                counts = Counts::load(&engine).unwrap();
            }
            assert_eq!(counts.total(), set.len() as u64);

            let mut live = set.iter().map(Vec::as_slice);
            for (first, keys) in counts.buckets() {
                let keys: Vec<_> = live.by_ref().take(keys as usize).collect();
                if let Some(list) = cached.get(&first) {
                    itertools::assert_equal(itertools::sorted(list.iter()), keys);
                }
            }

            let sought: Vec<_> = (0..100).map(|_| key(rng.random_range(0..80_000))).collect();
            let mut sought: Vec<_> = sought.iter().map(Vec::as_slice).collect();
            let expected = sought.iter().partition(|key| counts.lacks(&cached, key));
            assert_eq!((counts.take_absent(&cached, &mut sought), sought), expected);

            for _ in 0..5 {
                let a = rng.random_range(0..80_000);
                let b = rng.random_range(0..80_000);
                let lower = key(a);
                let upper = key(b);
                let expected = if a < b {
                    set.range(lower.clone()..upper.clone()).count()
                } else {
                    0
                };
                let counted = counts.count(&engine, &lower, Some(&upper)).unwrap();
                assert_eq!(counted, expected as u64);
                let upper_bound = counts.at_most(&lower, Some(&upper));
                let surplus = 2 * u64::from(BUCKET_KEYS);
                assert!(
                    (counted..=counted + surplus).contains(&upper_bound),
                    "{upper_bound}"
                );
                let counted = counts.count(&engine, &lower, None).unwrap();
                assert_eq!(counted, set.range(lower..).count() as u64);
            }
        }

        assert!(known_absent > 10_000, "{known_absent}");
        assert!(set.len() < 8000);
        let buckets = counts.buckets().count();
        assert!(buckets < 200, "{buckets} buckets for {} keys", set.len());
    }
}
