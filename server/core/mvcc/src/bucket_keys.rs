//! The writer's cache of all keys in the count buckets (see `counts.rs`) that it has split.
//!
//! A created key costs two reads of the engine: a lookup that finds nothing, and its share of the scan that splits its
//! bucket. Both may wait for the disk. But keys are mostly created near earlier ones, and the first split of a bucket
//! has read all its keys. With those cached, later creations in that bucket need neither read.

use std::{collections::HashMap, hash::BuildHasher};

use bytes::Bytes;
use rustc_hash::FxBuildHasher;

/// Maximum bytes of all lists: about 130,000 keys of 20 bytes, or 30,000 of 100 bytes.
const MAX_BYTES: usize = if cfg!(test) { 100_000 } else { 4 << 20 };
/// A bucket with a longer key is not cached.
pub(crate) const MAX_KEY_BYTES: usize = 512;
/// Once the cache is half full, only one in this many splits caches its bucket. Building a list doubles the cost of a
/// split, which is wasted when keys are created all over a large store. A busy bucket splits often, so it is still
/// cached soon.
const SPLITS_PER_ADMISSION: u16 = 4;
/// The memory of a list besides its keys.
const LIST_OVERHEAD_BYTES: usize = 200;
const LENGTH_PREFIX_BYTES: usize = 2;

/// The keys of one bucket, in any order.
#[derive(Debug, Default)]
pub(crate) struct KeyList {
    /// A short hash of each key. Lookups read only these, because they only need to prove that a key is absent.
    hashes: Vec<u16>,
    /// The keys in the same order, each behind two bytes with its length.
    bytes: Vec<u8>,
}

impl KeyList {
    /// `None` if a key is too long.
    pub fn of(keys: &[&[u8]]) -> Option<Self> {
        let mut list = Self {
            hashes: Vec::with_capacity(keys.len()),
            bytes: Vec::with_capacity(keys.iter().map(|key| LENGTH_PREFIX_BYTES + key.len()).sum()),
        };
        keys.iter().all(|key| list.add(key)).then_some(list)
    }

    pub fn iter(&self) -> impl Iterator<Item = &[u8]> {
        let mut rest = &self.bytes[..];
        std::iter::from_fn(move || {
            let length = rest.split_off(..LENGTH_PREFIX_BYTES)?.try_into().ok()?;
            rest.split_off(..usize::from(u16::from_ne_bytes(length)))
        })
    }

    /// Adds a key unless it is too long, and returns whether it did.
    pub fn add(&mut self, key: &[u8]) -> bool {
        if key.len() > MAX_KEY_BYTES {
            return false;
        }
        self.hashes.push(short_hash(key));
        self.bytes.extend((key.len() as u16).to_ne_bytes());
        self.bytes.extend_from_slice(key);
        true
    }

    /// Removes a key, and returns whether it was there.
    pub fn remove(&mut self, key: &[u8]) -> bool {
        let hash = short_hash(key);
        // The search advances `end` to the offset after each key that it visits.
        let mut end = 0;
        let found = self
            .iter()
            .zip(&self.hashes)
            .position(|(other, other_hash)| {
                end += LENGTH_PREFIX_BYTES + other.len();
                *other_hash == hash && other == key
            });
        if let Some(position) = found {
            self.hashes.remove(position);
            self.bytes.drain(end - key.len() - LENGTH_PREFIX_BYTES..end);
        }
        found.is_some()
    }

    /// Whether a key is certainly not in the list.
    pub fn lacks(&self, key: &[u8]) -> bool {
        !self.hashes.contains(&short_hash(key))
    }

    fn memory_bytes(&self) -> usize {
        LIST_OVERHEAD_BYTES + size_of::<u16>() * self.hashes.capacity() + self.bytes.capacity()
    }
}

fn short_hash(key: &[u8]) -> u16 {
    FxBuildHasher.hash_one(key) as u16
}

/// The key lists, by the first key of their bucket. Each change of a bucket must update its list, or remove it.
#[derive(Debug, Default)]
pub(crate) struct BucketKeys {
    /// Each list with the value of `clock` at its last change.
    lists: HashMap<Bytes, (KeyList, u64)>,
    /// Advances with every change, so that the least recently changed lists can be evicted.
    clock: u64,
    bytes: usize,
}

impl BucketKeys {
    pub fn is_empty(&self) -> bool {
        self.lists.is_empty()
    }

    pub fn get(&self, first_key: &[u8]) -> Option<&KeyList> {
        self.lists.get(first_key).map(|(list, _)| list)
    }

    /// Whether a bucket without a list gets one when `key` splits it. The key's hash serves as a random sample.
    pub fn admits(&self, key: &[u8]) -> bool {
        self.bytes < MAX_BYTES / 2 || short_hash(key).is_multiple_of(SPLITS_PER_ADMISSION)
    }

    /// Adds the list of a bucket that has none.
    pub fn insert(&mut self, first_key: &[u8], list: KeyList) {
        self.clock += 1;
        self.bytes += first_key.len() + list.memory_bytes();
        let first_key = Bytes::copy_from_slice(first_key);
        self.lists.insert(first_key, (list, self.clock));
        self.evict();
    }

    pub fn take(&mut self, first_key: &[u8]) -> Option<KeyList> {
        let (list, _) = self.lists.remove(first_key)?;
        self.bytes -= first_key.len() + list.memory_bytes();
        Some(list)
    }

    /// Changes the list of a bucket, if it has one. The list is dropped if `change` returns false.
    pub fn update(&mut self, first_key: &[u8], change: impl FnOnce(&mut KeyList) -> bool) {
        let Some((list, changed_at)) = self.lists.get_mut(first_key) else {
            return;
        };
        self.clock += 1;
        *changed_at = self.clock;
        self.bytes -= list.memory_bytes();
        let keeps_list = change(list);
        self.bytes += list.memory_bytes();
        if !keeps_list {
            self.take(first_key);
        }
        self.evict();
    }

    /// When the cache is full, drops the quarter of the lists that are unchanged for the longest time.
    fn evict(&mut self) {
        while self.bytes > MAX_BYTES {
            let mut change_times: Vec<u64> = self
                .lists
                .values()
                .map(|(_, changed_at)| *changed_at)
                .collect();
            let (_, &mut last_evicted, _) = change_times.select_nth_unstable(self.lists.len() / 4);
            for (first_key, (list, _)) in self
                .lists
                .extract_if(|_, (_, changed_at)| *changed_at <= last_evicted)
            {
                self.bytes -= first_key.len() + list.memory_bytes();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_cache_keeps_recently_changed_lists() {
        let mut cache = BucketKeys::default();
        cache.insert(b"busy", KeyList::default());
        for n in 0..1000_u32 {
            let first_key = n.to_be_bytes();
            cache.insert(&first_key, KeyList::of(&[&[7; 500]]).unwrap());
            cache.update(b"busy", |list| list.add(&first_key));
            let bytes = cache
                .lists
                .iter()
                .map(|(first_key, (list, _))| first_key.len() + list.memory_bytes());
            assert_eq!(cache.bytes, bytes.sum::<usize>());
            assert!(cache.bytes <= MAX_BYTES);
        }
        // The list that changed in every round is complete, and the first of the others was evicted.
        assert_eq!(cache.get(b"busy").unwrap().iter().count(), 1000);
        assert!(cache.get(&[0; 4]).is_none());
    }
}
