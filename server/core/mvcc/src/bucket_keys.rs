//! The writer's cache of all keys in the buckets that it has split.
//!
//! A created key costs two reads of the engine: a lookup that finds nothing, and its share of the scan that splits its
//! bucket. Both may wait for the disk. But keys are mostly created where others were created before, and the first split
//! there has seen them all. So the later ones need neither read.

use std::{collections::HashMap, hash::BuildHasher, hint::black_box};

use bytes::Bytes;
use rustc_hash::FxBuildHasher;

/// Maximum bytes of all lists: about 130,000 keys of 20 bytes, or 30,000 of 100 bytes.
const MAX_BYTES: usize = if cfg!(test) { 100_000 } else { 4 << 20 };
/// A bucket with a longer key is not cached.
pub(crate) const MAX_KEY_BYTES: usize = 512;
/// Once the cache is half full, it admits a bucket at one of this many splits. A list doubles the scan of its split, which
/// is wasted when keys are created all over a large store. A busy place splits again soon.
const SPLITS_PER_ADMISSION: u16 = 4;
/// The memory of a list besides its keys.
const LIST_BYTES: usize = 200;

/// The keys of one bucket, in any order.
#[derive(Debug, Default)]
pub(crate) struct KeyList {
    /// A short hash of each key. A lookup reads only these.
    tags: Vec<u16>,
    /// The keys in the same order, each behind two bytes with its length.
    bytes: Vec<u8>,
}

impl KeyList {
    /// `None` if a key is too long.
    pub fn of(keys: &[&[u8]]) -> Option<Self> {
        let mut list = Self {
            tags: Vec::with_capacity(keys.len()),
            bytes: Vec::with_capacity(keys.iter().map(|key| 2 + key.len()).sum()),
        };
        keys.iter().all(|key| list.add(key)).then_some(list)
    }

    pub fn iter(&self) -> impl Iterator<Item = &[u8]> {
        let mut rest = &self.bytes[..];
        std::iter::from_fn(move || {
            let length = rest.split_off(..2)?.try_into().ok()?;
            rest.split_off(..usize::from(u16::from_ne_bytes(length)))
        })
    }

    /// Adds a key unless it is too long, and returns whether it did.
    pub fn add(&mut self, key: &[u8]) -> bool {
        if key.len() > MAX_KEY_BYTES {
            return false;
        }
        self.tags.push(tag_of(key));
        self.bytes.extend((key.len() as u16).to_ne_bytes());
        self.bytes.extend_from_slice(key);
        true
    }

    /// Removes a key, and returns whether it was there.
    pub fn remove(&mut self, key: &[u8]) -> bool {
        let tag = tag_of(key);
        let mut end = 0;
        let found = self.iter().zip(&self.tags).position(|(other, other_tag)| {
            end += 2 + other.len();
            *other_tag == tag && other == key
        });
        if let Some(position) = found {
            self.tags.remove(position);
            self.bytes.drain(end - key.len() - 2..end);
        }
        found.is_some()
    }

    /// Whether a key is certainly not in the list.
    pub fn lacks(&self, key: &[u8]) -> bool {
        !self.tags.contains(&tag_of(key))
    }

    /// Brings into the processor's caches what a lookup reads, and where the next key is added.
    pub fn warm_cpu_cache(&self) {
        let tags = [0, self.tags.len() / 2, self.tags.len().saturating_sub(1)];
        black_box(tags.map(|position| self.tags.get(position).copied()));
        black_box(self.bytes.last().copied());
    }

    fn memory_bytes(&self) -> usize {
        LIST_BYTES + 2 * self.tags.capacity() + self.bytes.capacity()
    }
}

fn tag_of(key: &[u8]) -> u16 {
    FxBuildHasher.hash_one(key) as u16
}

/// Lists by the first key of their bucket. Each change of a bucket must update its list, or take it.
#[derive(Debug, Default)]
pub(crate) struct BucketKeys {
    /// Each with the value of `changes` at its last change.
    lists: HashMap<Bytes, (KeyList, u64)>,
    changes: u64,
    bytes: usize,
}

impl BucketKeys {
    pub fn is_empty(&self) -> bool {
        self.lists.is_empty()
    }

    pub fn get(&self, first: &[u8]) -> Option<&KeyList> {
        self.lists.get(first).map(|(list, _)| list)
    }

    /// Whether a bucket without a list gets one when `key` splits it.
    pub fn admits(&self, key: &[u8]) -> bool {
        self.bytes < MAX_BYTES / 2 || tag_of(key).is_multiple_of(SPLITS_PER_ADMISSION)
    }

    /// Adds the list of a bucket that has none.
    pub fn insert(&mut self, first: &[u8], list: KeyList) {
        self.changes += 1;
        self.bytes += first.len() + list.memory_bytes();
        let first = Bytes::copy_from_slice(first);
        self.lists.insert(first, (list, self.changes));
        self.evict();
    }

    pub fn take(&mut self, first: &[u8]) -> Option<KeyList> {
        let (list, _) = self.lists.remove(first)?;
        self.bytes -= first.len() + list.memory_bytes();
        Some(list)
    }

    /// Changes the list of a bucket, if it has one. The list is dropped if `change` returns false.
    pub fn update(&mut self, first: &[u8], change: impl FnOnce(&mut KeyList) -> bool) {
        let Some((list, changed)) = self.lists.get_mut(first) else {
            return;
        };
        self.changes += 1;
        *changed = self.changes;
        self.bytes -= list.memory_bytes();
        let is_complete = change(list);
        self.bytes += list.memory_bytes();
        if !is_complete {
            self.take(first);
        }
        self.evict();
    }

    /// When the cache is full, drops the quarter of the lists that are unchanged for the longest time.
    fn evict(&mut self) {
        while self.bytes > MAX_BYTES {
            let mut ages: Vec<u64> = self.lists.values().map(|(_, changed)| *changed).collect();
            let last = *ages.select_nth_unstable(self.lists.len() / 4).1;
            for (first, (list, _)) in self.lists.extract_if(|_, (_, changed)| *changed <= last) {
                self.bytes -= first.len() + list.memory_bytes();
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
            let first = n.to_be_bytes();
            cache.insert(&first, KeyList::of(&[&[7; 500]]).unwrap());
            cache.update(b"busy", |list| list.add(&first));
            let bytes = cache
                .lists
                .iter()
                .map(|(first, (list, _))| first.len() + list.memory_bytes());
            assert_eq!(cache.bytes, bytes.sum::<usize>());
            assert!(cache.bytes <= MAX_BYTES);
        }
        assert_eq!(cache.get(b"busy").unwrap().iter().count(), 1000);
        assert!(cache.get(&[0; 4]).is_none());
    }
}
