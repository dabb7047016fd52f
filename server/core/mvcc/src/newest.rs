//! The writer's cache of the keys that it changed, or is about to change. A put needs the revisions, lease and size of
//! the version that it supersedes, and reading them from the engine costs as much as the rest of the put.
//!
//! The cache holds no values. Its records lie in one buffer, so a lookup touches only a hash table slot and a record.
//! When that buffer is full, its older half is dropped.

use std::hash::BuildHasher;

use proto::mvccpb::KeyValue;
use rustc_hash::FxBuildHasher;

use crate::{
    engine::{Family, Read},
    error::Error,
    key_value::KeyValueRef,
    reader::missing_row_error,
    revision::Revision,
    rows,
};

/// The bits of a slot that hold the position of a record. The others hold a part of the key's hash.
const POSITION_BITS: u32 = 24;
/// Maximum bytes of all records: 230,000 keys of 20 bytes, or 110,000 of 100. The slots take up to 25 % more.
const MAX_BYTES: usize = if cfg!(test) { 2000 } else { 1 << POSITION_BITS };
/// Longer keys are not cached.
const MAX_KEY_BYTES: usize = if cfg!(test) { 3 } else { 512 };
const MIN_SLOTS: usize = if cfg!(test) { 4 } else { 256 };
/// A lookup tries this many consecutive slots. Colliding keys evict each other, and cannot make lookups slow.
const MAX_PROBES: usize = if cfg!(test) { 2 } else { 16 };
/// Keys that are looked up in one read. RocksDB then overlaps their cache misses, and prepares the read only once.
const KEYS_PER_READ: usize = if cfg!(test) { 3 } else { 256 };
/// Long values that are fetched in one read. Each can have megabytes.
const VALUES_PER_READ: usize = if cfg!(test) { 2 } else { 8 };

/// A record has this many `i64` fields, then the length of its key as a `u16`, and then the key.
const INTEGER_FIELDS: usize = 6;
const LENGTH_OFFSET: usize = INTEGER_FIELDS * size_of::<i64>();
const KEY_OFFSET: usize = LENGTH_OFFSET + size_of::<u16>();
/// Marks a slot without a record. No used slot has this value, because no record begins at the buffer's last byte.
const EMPTY: u32 = u32::MAX;

/// The newest version of a key, without key and value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct VersionInfo {
    pub revision: Revision,
    pub create_revision: i64,
    pub version: i64,
    pub lease: i64,
    /// The length of its encoded KeyValue.
    pub length: usize,
}

impl VersionInfo {
    pub fn of(revision: Revision, kv: &KeyValueRef<'_>, length: usize) -> Self {
        Self {
            revision,
            create_revision: kv.create_revision,
            version: kv.version,
            lease: kv.lease,
            length,
        }
    }

    /// Reads the newest version of each key; `None` for a key that does not exist.
    pub fn read_all<R: Read>(rows: &R, keys: &[&[u8]]) -> Result<Vec<Option<Self>>, Error> {
        Self::read_all_knowing(rows, keys, |_| None)
    }

    /// Like [`VersionInfo::read_all`], without reading a long value for which `length_of` has the length.
    pub fn read_all_knowing<R: Read>(
        rows: &R,
        keys: &[&[u8]],
        length_of: impl Fn(Revision) -> Option<usize>,
    ) -> Result<Vec<Option<Self>>, Error> {
        let mut versions = Vec::with_capacity(keys.len());
        // Only family `key` has the length of a long value, so note each one's index and revision for a second read.
        let mut unread_lengths = Vec::new();
        for keys in keys.chunks(KEYS_PER_READ) {
            for row in rows.multi_get(Family::Current, keys)? {
                let current = row.map(rows::decode_current).transpose()?;
                versions.push(current.map(|current| {
                    let length = current.inline_kv.as_ref().map(|encoded| encoded.len());
                    let length = length.or_else(|| length_of(current.revision));
                    if length.is_none() {
                        unread_lengths.push((versions.len(), current.revision));
                    }
                    let length = length.unwrap_or_default();
                    Self::of(current.revision, &KeyValueRef::of(&current.kv), length)
                }));
            }
        }
        for chunk in unread_lengths.chunks(VALUES_PER_READ) {
            let keys: Vec<_> = chunk
                .iter()
                .map(|(_, revision)| revision.encode())
                .collect();
            let keys: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
            for ((index, revision), row) in chunk.iter().zip(rows.multi_get(Family::Key, &keys)?) {
                let length = row.ok_or_else(|| missing_row_error(*revision))?.len();
                versions[*index] = versions[*index].map(|newest| Self { length, ..newest });
            }
        }
        Ok(versions)
    }

    pub fn to_key_value(self) -> KeyValue {
        KeyValue {
            create_revision: self.create_revision,
            mod_revision: self.revision.main,
            version: self.version,
            lease: self.lease,
            ..KeyValue::default()
        }
    }
}

/// A hash table from keys to their newest versions. Every change of a key must be passed to [`VersionCache::set`].
#[derive(Debug, Default)]
pub(crate) struct VersionCache {
    /// All records, the oldest first.
    records: Vec<u8>,
    record_count: usize,
    /// Each slot has a hash tag and the position of a record. The length is a power of two, >= 2 * `record_count`.
    slots: Vec<u32>,
}

impl VersionCache {
    /// `None` if the key is not cached, and `Some(None)` if it does not exist.
    pub fn get(&self, key: &[u8]) -> Option<Option<VersionInfo>> {
        let record = &self.records[self.find(key).ok()?..];
        let (numbers, _) = record.as_chunks();
        let [main, sub, create_revision, version, lease, length] =
            std::array::from_fn(|index| i64::from_ne_bytes(numbers[index]));
        let revision = Revision { main, sub };
        // `Revision::NONE` marks a key that does not exist.
        Some((revision != Revision::NONE).then_some(VersionInfo {
            revision,
            create_revision,
            version,
            lease,
            length: length as usize,
        }))
    }

    /// Records the newest version of a key, or that it was deleted.
    pub fn set(&mut self, key: &[u8], newest: Option<VersionInfo>) {
        let position = match self.find(key) {
            Ok(position) => position,
            // A deletion adds no record, because most deleted keys are not written again.
            Err(_) if newest.is_none() || key.len() > MAX_KEY_BYTES => return,
            Err(_) => self.add(key),
        };
        self.write(position, newest);
    }

    /// Adds the `keys` that are not cached yet. `rows` must have all changes that were passed to [`VersionCache::set`].
    /// A key for which `is_known_absent` holds needs no read.
    pub fn fill<R: Read>(
        &mut self,
        rows: &R,
        mut keys: Vec<&[u8]>,
        is_known_absent: impl Fn(&[u8]) -> bool,
    ) -> Result<(), Error> {
        keys.retain(|key| key.len() <= MAX_KEY_BYTES && self.find(key).is_err());
        let absent: Vec<_> = keys.extract_if(.., |key| is_known_absent(key)).collect();
        let read = keys.iter().zip(VersionInfo::read_all(rows, &keys)?);
        for (key, newest) in read.chain(absent.iter().map(|key| (key, None))) {
            let position = self.find(key).unwrap_or_else(|_| self.add(key));
            self.write(position, newest);
        }
        Ok(())
    }

    /// Writes the integer fields of the record at `position`. All zeros mean that the key does not exist.
    fn write(&mut self, position: usize, newest: Option<VersionInfo>) {
        let numbers = newest.map_or([0; INTEGER_FIELDS], |info| {
            let Revision { main, sub } = info.revision;
            let length = info.length as i64;
            [
                main,
                sub,
                info.create_revision,
                info.version,
                info.lease,
                length,
            ]
        });
        let bytes = numbers.map(i64::to_ne_bytes);
        self.records[position..][..LENGTH_OFFSET].copy_from_slice(bytes.as_flattened());
    }

    /// Like a binary search, returns `Ok` with the position of a key's record, or `Err` with the slot to insert it in.
    /// If all probed slots are in use, that is the first one, whose key is then evicted.
    fn find(&self, key: &[u8]) -> Result<usize, usize> {
        let (hash, tag) = hash_and_tag(key);
        let slot_at = |probe: usize| hash.wrapping_add(probe) & (self.slots.len() - 1);
        if self.slots.is_empty() {
            return Err(0);
        }
        for index in (0..MAX_PROBES).map(slot_at) {
            let slot = self.slots[index];
            let position = position_of(slot);
            if slot == EMPTY {
                return Err(index);
            } else if slot >> POSITION_BITS == tag && self.key_at(position) == key {
                return Ok(position);
            }
        }
        Err(slot_at(0))
    }

    fn key_at(&self, position: usize) -> &[u8] {
        let record = &self.records[position..];
        let length = u16::from_ne_bytes([record[LENGTH_OFFSET], record[LENGTH_OFFSET + 1]]);
        &record[KEY_OFFSET..][..usize::from(length)]
    }

    /// Adds a record, and returns its position. First drops the older half of a full buffer, and doubles a half-full
    /// table.
    fn add(&mut self, key: &[u8]) -> usize {
        if self.records.len() + KEY_OFFSET + key.len() > MAX_BYTES {
            self.rebuild(self.slots.len(), MAX_BYTES / 2);
        }
        if self.record_count * 2 >= self.slots.len() {
            self.rebuild((self.slots.len() * 2).max(MIN_SLOTS), 0);
        }
        let position = self.records.len();
        self.records.extend_from_slice(&[0; LENGTH_OFFSET]);
        let length = key.len() as u16;
        self.records.extend_from_slice(&length.to_ne_bytes());
        self.records.extend_from_slice(key);
        self.assign_slot(position);
        position
    }

    /// Drops the first `dropped_bytes` of the records, and builds a table of `slot_count` slots for the rest. Only
    /// records that have a slot are kept, because the record of an evicted key may be stale.
    fn rebuild(&mut self, slot_count: usize, dropped_bytes: usize) {
        let old_slots = std::mem::replace(&mut self.slots, vec![EMPTY; slot_count]);
        self.records.drain(..dropped_bytes);
        self.record_count = 0;
        let used_slots = old_slots.into_iter().filter(|slot| *slot != EMPTY);
        let mut kept: Vec<_> = used_slots
            .filter_map(|slot| position_of(slot).checked_sub(dropped_bytes))
            .collect();
        // Visit the records in memory order, or each one would miss the processor's caches.
        kept.sort_unstable();
        for position in kept {
            self.assign_slot(position);
        }
    }

    /// Gives a slot to a record whose key has none.
    fn assign_slot(&mut self, position: usize) {
        self.record_count += 1;
        let key = self.key_at(position);
        if let Err(free_slot) = self.find(key) {
            let (_, tag) = hash_and_tag(key);
            self.slots[free_slot] = tag << POSITION_BITS | position as u32;
        }
    }
}

fn position_of(slot: u32) -> usize {
    slot as usize & ((1 << POSITION_BITS) - 1)
}

/// The hash that selects a key's slot, and its top bits, which are stored in the slot.
fn hash_and_tag(key: &[u8]) -> (usize, u32) {
    let hash = FxBuildHasher.hash_one(key);
    let tag_bits = u32::BITS - POSITION_BITS;
    (hash as usize, (hash >> (u64::BITS - tag_bits)) as u32)
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use rand::{Rng, SeedableRng, rngs::StdRng};

    use super::*;

    #[test]
    fn full_cache_keeps_newer_records() {
        let mut cache = VersionCache::default();
        let newest = VersionInfo::of(Revision::start(2), &KeyValueRef::default(), 0);
        for last in 0..=u8::MAX {
            cache.set(&[last], Some(newest));
            // Collisions evict some keys. But once 20 keys were added, at least ten must always be cached.
            let cached = (0..=last).filter(|key| cache.get(&[*key]).is_some());
            assert!(last < 20 || cached.count() >= 10, "{last}");
        }
        assert_eq!(cache.get(&[0]), None);
    }

    #[test]
    fn cached_versions_are_never_stale() {
        let mut rng = StdRng::seed_from_u64(1);
        let mut hits = 0;
        let mut misses = 0;
        for _ in 0..200 {
            let mut cache = VersionCache::default();
            let mut model = HashMap::new();
            for main in 1..300 {
                let key = vec![rng.random_range(0..15); rng.random_range(0..5)];
                match cache.get(&key) {
                    Some(known) => {
                        assert_eq!(known, model[&key]);
                        hits += 1;
                    }
                    None => misses += 1,
                }
                let newest = rng.random_bool(0.8).then(|| VersionInfo {
                    revision: Revision { main, sub: 3 },
                    create_revision: rng.random(),
                    version: rng.random(),
                    lease: rng.random(),
                    length: rng.random_range(0..1 << 30),
                });
                cache.set(&key, newest);
                model.insert(key, newest);
                assert!(cache.records.len() <= MAX_BYTES);
            }
        }
        assert!(hits > 10_000 && misses > 10_000, "{hits}, {misses}");
    }
}
