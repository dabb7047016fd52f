//! The writer's cache of the keys that it changed, or is about to change. A put needs a few numbers of the version that
//! it supersedes, and reading them from the engine costs as much as the rest of the put.
//!
//! The cache holds no values. Its records lie in one buffer, so a lookup touches two places in memory. When that buffer
//! is full, its older half is dropped.

use std::{hash::BuildHasher, hint::black_box, ops::BitOr};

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
/// Maximum bytes of all records: 230,000 keys of 20 bytes, or 110,000 of 100 bytes. The table adds up to a quarter.
const MAX_BYTES: usize = if cfg!(test) { 2000 } else { 1 << POSITION_BITS };
/// Longer keys are not cached.
const MAX_KEY_BYTES: usize = if cfg!(test) { 3 } else { 512 };
const MIN_SLOTS: usize = if cfg!(test) { 4 } else { 256 };
/// A key is in one of this many slots in a row. So keys that are chosen to collide only evict each other.
const PROBES: usize = if cfg!(test) { 2 } else { 16 };
/// Keys that are looked up in one read. RocksDB then overlaps their cache misses, and prepares the read only once.
const KEYS_PER_READ: usize = if cfg!(test) { 3 } else { 256 };
/// The same for long values, of which each can have megabytes.
const VALUES_PER_READ: usize = if cfg!(test) { 2 } else { 8 };

/// A record has these numbers, two bytes with the length of its key, and the key.
const NUMBER_FIELDS: usize = 6;
const KEY_OFFSET: usize = NUMBER_FIELDS * 8 + 2;
/// A slot without a record. No record begins at the last byte.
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
        let mut versions = Vec::with_capacity(keys.len());
        // Only family `key` has the length of a long value.
        let mut long_values = Vec::new();
        for keys in keys.chunks(KEYS_PER_READ) {
            for row in rows.multi_get(Family::Cur, keys)? {
                let current = row.map(rows::decode_cur).transpose()?;
                versions.push(current.map(|current| {
                    if current.encoded.is_none() {
                        long_values.push((versions.len(), current.revision));
                    }
                    let length = current.encoded.map_or(0, |encoded| encoded.len());
                    Self::of(current.revision, &KeyValueRef::of(&current.kv), length)
                }));
            }
        }
        for chunk in long_values.chunks(VALUES_PER_READ) {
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

/// Every change of a key must be passed to [`VersionCache::set`].
#[derive(Debug, Default)]
pub(crate) struct VersionCache {
    records: Vec<u8>,
    count: usize,
    /// Its length is a power of two, and at least twice `count`.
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
            // Most deleted keys do not come back.
            Err(_) if newest.is_none() || key.len() > MAX_KEY_BYTES => return,
            Err(_) => self.add(key),
        };
        self.write(position, newest);
    }

    /// Caches those of `keys` that it lacks. `rows` must have all changes that were passed to [`VersionCache::set`].
    /// They are not read for the keys that `take_absent` takes.
    pub fn fill<'a, R: Read>(
        &mut self,
        rows: &R,
        mut keys: Vec<&'a [u8]>,
        take_absent: impl FnOnce(&mut Vec<&'a [u8]>) -> Vec<&'a [u8]>,
    ) -> Result<(), Error> {
        self.warm_cpu_cache(&keys);
        keys.retain(|key| key.len() <= MAX_KEY_BYTES && self.find(key).is_err());
        let absent = take_absent(&mut keys);
        let read = keys.iter().zip(VersionInfo::read_all(rows, &keys)?);
        for (key, newest) in read.chain(absent.iter().map(|key| (key, None))) {
            let position = self.find(key).unwrap_or_else(|_| self.add(key));
            self.write(position, newest);
        }
        Ok(())
    }

    /// Brings the slots of `keys` into the processor's caches, and then their records. The loads of each pass do not depend
    /// on each other, so the processor waits for all of them at once.
    fn warm_cpu_cache(&self, keys: &[&[u8]]) {
        let mask = self.slots.len().saturating_sub(1);
        let hashes: Vec<_> = keys.iter().map(|key| hash_and_tag(key).0 & mask).collect();
        let slots = || {
            hashes
                .iter()
                .filter_map(|index| self.slots.get(*index).copied())
        };
        black_box(slots().fold(0, BitOr::bitor));
        let ends = slots().flat_map(|slot| [0, KEY_OFFSET].map(|index| position_of(slot) + index));
        black_box(
            ends.filter_map(|index| self.records.get(index))
                .fold(0, u8::bitor),
        );
    }

    fn write(&mut self, position: usize, newest: Option<VersionInfo>) {
        let numbers = newest.map_or([0; NUMBER_FIELDS], |info| {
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
        self.records[position..][..NUMBER_FIELDS * 8].copy_from_slice(bytes.as_flattened());
    }

    /// The position of a key's record, or else the slot for it.
    fn find(&self, key: &[u8]) -> Result<usize, usize> {
        let (hash, tag) = hash_and_tag(key);
        let slot_at = |probe: usize| hash.wrapping_add(probe) & (self.slots.len() - 1);
        if self.slots.is_empty() {
            return Err(0);
        }
        for index in (0..PROBES).map(slot_at) {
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
        let length = u16::from_ne_bytes([record[KEY_OFFSET - 2], record[KEY_OFFSET - 1]]);
        &record[KEY_OFFSET..][..usize::from(length)]
    }

    /// Adds a record, and returns its position.
    fn add(&mut self, key: &[u8]) -> usize {
        if self.records.len() + KEY_OFFSET + key.len() > MAX_BYTES {
            self.rebuild(self.slots.len(), MAX_BYTES / 2);
        }
        if self.count * 2 >= self.slots.len() {
            self.rebuild((self.slots.len() * 2).max(MIN_SLOTS), 0);
        }
        let position = self.records.len();
        self.records.extend_from_slice(&[0; NUMBER_FIELDS * 8]);
        let length = key.len() as u16;
        self.records.extend_from_slice(&length.to_ne_bytes());
        self.records.extend_from_slice(key);
        self.link(position);
        position
    }

    /// Drops the first `dropped` bytes of the records, and builds a table of `slots` for the rest. Only linked records
    /// move: the record of an evicted key misses its later changes.
    fn rebuild(&mut self, slots: usize, dropped: usize) {
        let before = std::mem::replace(&mut self.slots, vec![EMPTY; slots]);
        self.records.drain(..dropped);
        self.count = 0;
        let linked = before.into_iter().filter(|slot| *slot != EMPTY);
        let mut kept: Vec<_> = linked
            .filter_map(|slot| position_of(slot).checked_sub(dropped))
            .collect();
        // Otherwise each record would miss the processor's caches.
        kept.sort_unstable();
        for position in kept {
            self.link(position);
        }
    }

    /// Gives a slot to a record whose key has none.
    fn link(&mut self, position: usize) {
        self.count += 1;
        let key = self.key_at(position);
        if let Err(index) = self.find(key) {
            self.slots[index] = hash_and_tag(key).1 << POSITION_BITS | position as u32;
        }
    }
}

fn position_of(slot: u32) -> usize {
    slot as usize & ((1 << POSITION_BITS) - 1)
}

fn hash_and_tag(key: &[u8]) -> (usize, u32) {
    let hash = FxBuildHasher.hash_one(key);
    (hash as usize, (hash >> (32 + POSITION_BITS)) as u32)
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
            // Some are evicted by collisions.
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
