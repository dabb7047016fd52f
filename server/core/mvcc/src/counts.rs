//! Counts the keys in any range without reading them all.
//!
//! The live keys are divided into buckets of adjacent keys. Family `count` has a row for each bucket, with its first
//! key and its number of keys. These rows are also in memory, and are a hundred times smaller than the keys. They are
//! held in chunks that published views share with the store, so a change copies one chunk.

use std::sync::Arc;

use bytes::Bytes;

use crate::{
    bucket_keys::{BucketKeys, KeyList},
    engine::{Family, Read, is_empty_range},
    error::Error,
    overlay::{Overlaid, Overlay},
};

/// A bucket with more keys is split in two. Counting a range reads up to this many keys at either end.
const MAX_BUCKET_KEYS: u32 = 128;
/// A bucket with fewer keys is merged with a neighbour, if the result is small enough.
const MERGE_THRESHOLD: u32 = 16;
/// Two buckets may be merged if together they have at most this many keys.
const MAX_MERGED_KEYS: u32 = 64;
/// The initial number of keys in a bucket of an imported store: few buckets, each of which can still grow.
pub(crate) const KEYS_PER_IMPORTED_BUCKET: u32 = MAX_BUCKET_KEYS / 4 * 3;
/// A chunk with more buckets is split in two.
const MAX_CHUNK_BUCKETS: usize = 128;

/// A bucket's first key and its number of keys. The bucket ends where the next one begins.
type Bucket = (Bytes, u32);

/// Adjacent buckets.
#[derive(Clone, Debug, Default)]
struct Chunk {
    /// The first key of each bucket. It is shared, because most changes of a chunk only need to copy `counts`.
    first_keys: Arc<Vec<Bytes>>,
    /// The number of keys in each bucket.
    counts: Vec<u32>,
    /// The sum of `counts`.
    total: u64,
}

/// All buckets. The first one begins at the empty key, so every key has its bucket.
#[derive(Clone, Debug)]
pub(crate) struct Counts {
    chunks: Arc<Vec<Arc<Chunk>>>,
}

/// The index of a bucket's chunk, and the bucket's index in that chunk.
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
            let first_key = Bytes::copy_from_slice(cursor.key());
            buckets.push((first_key, u32::from_be_bytes(count)));
            cursor.next()?;
        }
        // A store without keys has no row for the first bucket yet.
        if buckets.first().is_none_or(|(first, _)| !first.is_empty()) {
            buckets.insert(0, (Bytes::new(), 0));
        }
        // Chunks start half full, so that they can grow.
        let chunks = buckets
            .chunks(MAX_CHUNK_BUCKETS / 2)
            .map(|buckets| Arc::new(Chunk::of(buckets.iter().cloned())));
        Ok(Self {
            chunks: Arc::new(chunks.collect()),
        })
    }

    /// The buckets, in order: the first key of each, and how many keys it holds.
    pub fn buckets(&self) -> impl Iterator<Item = Bucket> {
        self.chunks.iter().flat_map(|chunk| {
            let first_keys = chunk.first_keys.iter().cloned();
            first_keys.zip(chunk.counts.iter().copied())
        })
    }

    /// The number of live keys.
    pub fn total(&self) -> u64 {
        self.chunks.iter().map(|chunk| chunk.total).sum()
    }

    /// The number of live keys with `lower <= key < upper`. `rows` is the state that these counts describe.
    pub fn count<R: Read>(
        &self,
        rows: &R,
        lower: &[u8],
        upper: Option<&[u8]>,
    ) -> Result<u64, Error> {
        if is_empty_range(lower, upper) {
            return Ok(0);
        }
        let first_bucket = self.find_bucket(lower);
        let Some(upper) = upper else {
            return Ok(self.total() - self.count_before_key(rows, first_bucket, lower)?);
        };
        let last_bucket = self.find_bucket(upper);
        if first_bucket == last_bucket {
            return count_by_scanning(rows, lower, upper);
        }
        Ok(self.count_before_key(rows, last_bucket, upper)?
            - self.count_before_key(rows, first_bucket, lower)?)
    }

    /// An upper bound of the number of live keys in `lower..upper`, at most two buckets too high. Reads no rows.
    pub fn count_at_most(&self, lower: &[u8], upper: Option<&[u8]>) -> u64 {
        if is_empty_range(lower, upper) {
            return 0;
        }
        let count_to_end = match upper {
            Some(upper) => {
                let last_bucket = self.find_bucket(upper);
                let (_, last_count) = self.bucket(last_bucket);
                self.count_before_bucket(last_bucket) + u64::from(last_count)
            }
            None => self.total(),
        };
        count_to_end - self.count_before_bucket(self.find_bucket(lower))
    }

    /// The number of live keys before `key`, whose bucket is at `position`.
    fn count_before_key<R: Read>(
        &self,
        rows: &R,
        position: BucketPosition,
        key: &[u8],
    ) -> Result<u64, Error> {
        let first_key = self.first_key(position);
        Ok(self.count_before_bucket(position) + count_by_scanning(rows, first_key, key)?)
    }

    /// The number of live keys before the bucket at `position`.
    fn count_before_bucket(&self, position: BucketPosition) -> u64 {
        let chunks = self.chunks[..position.chunk]
            .iter()
            .map(|chunk| chunk.total);
        let buckets = self.chunks[position.chunk].counts[..position.bucket].iter();
        chunks.sum::<u64>() + buckets.map(|keys| u64::from(*keys)).sum::<u64>()
    }

    fn find_bucket(&self, key: &[u8]) -> BucketPosition {
        let starts_at_or_before = |chunk: &Arc<Chunk>| chunk.first_keys[0] <= key;
        let chunk = self
            .chunks
            .partition_point(starts_at_or_before)
            .saturating_sub(1);
        let started_buckets = self.chunks[chunk]
            .first_keys
            .partition_point(|first| *first <= key);
        BucketPosition {
            chunk,
            bucket: started_buckets.saturating_sub(1),
        }
    }

    /// The position of the next bucket; `None` at the end.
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

    fn first_key(&self, position: BucketPosition) -> &[u8] {
        &self.chunks[position.chunk].first_keys[position.bucket]
    }

    /// The first key of a bucket, and its number of keys.
    fn bucket(&self, position: BucketPosition) -> (&[u8], u32) {
        let chunk = &self.chunks[position.chunk];
        (
            &chunk.first_keys[position.bucket],
            chunk.counts[position.bucket],
        )
    }

    /// Whether the cached `key_lists` prove that a key does not exist.
    pub fn is_known_absent(&self, key_lists: &BucketKeys, key: &[u8]) -> bool {
        let list = || key_lists.get(self.first_key(self.find_bucket(key)));
        !key_lists.is_empty() && list().is_some_and(|list| list.lacks(key))
    }

    /// Accounts for a created key. The overlay must already have its row in `cur`.
    pub fn record_creation<R: Read>(
        &mut self,
        base: &R,
        overlay: &mut Overlay,
        key_lists: &mut BucketKeys,
        key: &[u8],
    ) -> Result<(), Error> {
        let position = self.find_bucket(key);
        let (first_key, old_count) = self.bucket(position);
        key_lists.update(first_key, |list| list.add(key));
        let key_count = old_count + 1;
        if key_count <= MAX_BUCKET_KEYS {
            self.set(position, key_count, overlay);
            return Ok(());
        }

        // The bucket is too large, so split it at its middle key.
        let end = self.next(position).map(|next| self.first_key(next));
        let half = key_count / 2;
        let rows = Overlaid { base, overlay };
        // A list of the bucket's keys gives the middle key, and is cached. Without a list, scan up to the middle.
        let list = match key_lists.take(first_key) {
            None if key_lists.admits(key) => read_list(&rows, first_key, end)?,
            list => list,
        };
        let middle = match list {
            Some(list) => split_list(key_lists, first_key, &list, half)?,
            None => nth_key(&rows, first_key, end, half)?,
        };

        self.set(position, half, overlay);
        self.insert(position, (middle, key_count - half), overlay);
        Ok(())
    }

    /// Accounts for a deleted key.
    pub fn record_deletion(
        &mut self,
        overlay: &mut Overlay,
        key_lists: &mut BucketKeys,
        key: &[u8],
    ) -> Result<(), Error> {
        let position = self.find_bucket(key);
        let (first_key, old_count) = self.bucket(position);
        key_lists.update(first_key, |list| list.remove(key));
        let key_count = old_count.checked_sub(1).ok_or_else(|| {
            Error::Damaged("a bucket of family count holds fewer keys than there are".to_owned())
        })?;
        self.set(position, key_count, overlay);

        if key_count >= MERGE_THRESHOLD {
            return Ok(());
        }
        // The bucket is sparse, so merge the next one into it if the result is small enough.
        if let Some(next) = self.next(position) {
            let (next_first_key, next_count) = self.bucket(next);
            let merged_count = key_count + next_count;
            if merged_count <= MAX_MERGED_KEYS {
                // The merged bucket keeps a cached list only if both buckets had one: returning false drops the list.
                let next_list = key_lists.take(next_first_key);
                key_lists.update(self.first_key(position), |list| {
                    next_list.is_some_and(|next_list| next_list.iter().all(|key| list.add(key)))
                });
                self.remove(next, overlay);
                self.set(position, merged_count, overlay);
            }
        }
        Ok(())
    }

    fn chunk_mut(&mut self, index: usize) -> &mut Chunk {
        Arc::make_mut(&mut Arc::make_mut(&mut self.chunks)[index])
    }

    /// Sets a bucket's number of keys, in memory and in its row.
    fn set(&mut self, position: BucketPosition, key_count: u32, overlay: &mut Overlay) {
        let chunk = self.chunk_mut(position.chunk);
        let old_count = std::mem::replace(&mut chunk.counts[position.bucket], key_count);
        chunk.total = chunk.total - u64::from(old_count) + u64::from(key_count);
        let first_key = &chunk.first_keys[position.bucket];
        overlay
            .batch
            .put(Family::Count, first_key, encode(key_count));
    }

    /// Inserts a bucket after `previous`, and splits the chunk if it becomes too large.
    fn insert(
        &mut self,
        previous: BucketPosition,
        (first_key, key_count): Bucket,
        overlay: &mut Overlay,
    ) {
        overlay
            .batch
            .put(Family::Count, &first_key, encode(key_count));
        let chunk = self.chunk_mut(previous.chunk);
        chunk.total += u64::from(key_count);
        Arc::make_mut(&mut chunk.first_keys).insert(previous.bucket + 1, first_key);
        chunk.counts.insert(previous.bucket + 1, key_count);
        if chunk.counts.len() > MAX_CHUNK_BUCKETS {
            let half = MAX_CHUNK_BUCKETS / 2;
            let buckets = || {
                chunk
                    .first_keys
                    .iter()
                    .cloned()
                    .zip(chunk.counts.iter().copied())
            };
            let tail = Chunk::of(buckets().skip(half));
            *chunk = Chunk::of(buckets().take(half));
            Arc::make_mut(&mut self.chunks).insert(previous.chunk + 1, Arc::new(tail));
        }
    }

    fn remove(&mut self, position: BucketPosition, overlay: &mut Overlay) {
        let chunk = self.chunk_mut(position.chunk);
        let first_key = Arc::make_mut(&mut chunk.first_keys).remove(position.bucket);
        overlay.batch.delete(Family::Count, first_key);
        chunk.total -= u64::from(chunk.counts.remove(position.bucket));
        if chunk.counts.is_empty() {
            Arc::make_mut(&mut self.chunks).remove(position.chunk);
        }
    }
}

impl Chunk {
    fn of(buckets: impl Iterator<Item = Bucket>) -> Self {
        let (first_keys, counts): (Vec<Bytes>, Vec<u32>) = buckets.unzip();
        Self {
            total: counts.iter().map(|count| u64::from(*count)).sum(),
            first_keys: Arc::new(first_keys),
            counts,
        }
    }
}

/// The value of a row of family `count`.
pub(crate) fn encode(key_count: u32) -> [u8; 4] {
    key_count.to_be_bytes()
}

fn count_by_scanning<R: Read>(rows: &R, lower: &[u8], upper: &[u8]) -> Result<u64, Error> {
    if lower == upper {
        return Ok(0);
    }
    let mut key_count = 0;
    let mut cursor = rows.scan(Family::Current, lower, Some(upper))?;
    while cursor.is_valid() {
        key_count += 1;
        cursor.next()?;
    }
    Ok(key_count)
}

/// The keys of a bucket that splits, which has exactly one key more than the maximum. Returns `None` if the scan finds
/// fewer or more, or if a key is too long for a list.
fn read_list<R: Read>(
    rows: &R,
    first_key: &[u8],
    end: Option<&[u8]>,
) -> Result<Option<KeyList>, Error> {
    let mut list = KeyList::default();
    let mut cursor = rows.scan(Family::Current, first_key, end)?;
    for _ in 0..=MAX_BUCKET_KEYS {
        if !cursor.is_valid() || !list.add(cursor.key()) {
            return Ok(None);
        }
        cursor.next()?;
    }
    Ok((!cursor.is_valid()).then_some(list))
}

/// Splits a bucket's list after its lowest `n` keys, and caches both parts. Returns the first key of the second part.
fn split_list(
    key_lists: &mut BucketKeys,
    first_key: &[u8],
    list: &KeyList,
    n: u32,
) -> Result<Bytes, Error> {
    let mut keys = list.iter().collect::<Vec<_>>();
    let n = n as usize;
    if keys.len() <= n {
        return Err(missing_keys_error());
    }
    let (_, &mut middle, _) = keys.select_nth_unstable(n);
    for (first_key, keys) in [(first_key, &keys[..n]), (middle, &keys[n..])] {
        if let Some(list) = KeyList::of(keys) {
            key_lists.insert(first_key, list);
        }
    }
    Ok(Bytes::copy_from_slice(middle))
}

fn missing_keys_error() -> Error {
    Error::Damaged("a bucket of family count says more keys than there are".to_owned())
}

/// The key that has `n` keys before it in the range.
fn nth_key<R: Read>(rows: &R, lower: &[u8], upper: Option<&[u8]>, n: u32) -> Result<Bytes, Error> {
    let mut cursor = rows.scan(Family::Current, lower, upper)?;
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

    /// The key with number `n`. Every 997th is too long for a cached list.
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
        let mut key_lists = BucketKeys::default();
        let mut known_absent = 0;
        let mut set = BTreeSet::new();
        let mut rng = StdRng::seed_from_u64(7);
        // Grows to where buckets and chunks have split, then shrinks to where they have joined.
        for round in 0..180 {
            let put_probability = if round < 60 { 0.9 } else { 0.02 };
            let mut overlay = Overlay::default();
            for _ in 0..4000 {
                let key = key(rng.random_range(0..80_000));
                if counts.is_known_absent(&key_lists, &key) {
                    assert!(!set.contains(&key));
                    known_absent += 1;
                }
                if rng.random_bool(put_probability) {
                    if set.insert(key.clone()) {
                        overlay.batch.put(Family::Current, &key, "");
                        counts
                            .record_creation(&engine, &mut overlay, &mut key_lists, &key)
                            .unwrap();
                    }
                } else if set.remove(&key) {
                    overlay.batch.delete(Family::Current, &key);
                    counts
                        .record_deletion(&mut overlay, &mut key_lists, &key)
                        .unwrap();
                }
            }
            engine.write(overlay.batch).unwrap();

            // As after a restart, read the counts from their rows.
            if round % 7 == 0 {
                counts = Counts::load(&engine).unwrap();
            }
            assert_eq!(counts.total(), set.len() as u64);

            // Each cached list has exactly the keys of its bucket.
            let mut live = set.iter().map(Vec::as_slice);
            for (first_key, key_count) in counts.buckets() {
                let keys: Vec<_> = live.by_ref().take(key_count as usize).collect();
                if let Some(list) = key_lists.get(&first_key) {
                    itertools::assert_equal(itertools::sorted(list.iter()), keys);
                }
            }

            // Random ranges are counted exactly, and the estimate is at most two buckets too high.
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
                let estimate = counts.count_at_most(&lower, Some(&upper));
                let surplus = 2 * u64::from(MAX_BUCKET_KEYS);
                assert!(
                    (counted..=counted + surplus).contains(&estimate),
                    "{estimate}"
                );
                let counted = counts.count(&engine, &lower, None).unwrap();
                assert_eq!(counted, set.range(lower..).count() as u64);
            }
        }

        // The cache was in use, most keys were deleted again, and their buckets were merged.
        assert!(known_absent > 10_000, "{known_absent}");
        assert!(set.len() < 8000);
        let buckets = counts.buckets().count();
        assert!(buckets < 200, "{buckets} buckets for {} keys", set.len());
    }
}
