//! HashKV: a CRC over the rows of family `key`, equal to etcd's on the same history.

use crate::{
    compaction::find_superseded,
    engine::{Family, Read},
    error::Error,
    reader::{KeyRange, decode_row_key},
    revision::{Revision, RowKey},
    store::View,
};

/// Maximum number of compaction hashes that are kept, as in etcd.
pub(crate) const MAX_KEPT_HASHES: usize = 10;

/// A hash, with the revisions that it covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyValueHash {
    /// CRC-32C.
    pub hash: u32,
    /// The compacted revision when the hash was taken; -1 before the first compaction.
    pub compact_revision: i64,
    /// The last revision whose rows are included.
    pub revision: i64,
}

/// Computes the CRC.
pub(crate) struct Hasher {
    crc: u32,
    compact_revision: i64,
    revision: i64,
}

impl Hasher {
    /// Begins, as etcd does, with the name of the bucket.
    pub fn new(compact_revision: i64, revision: i64) -> Self {
        Self {
            crc: crc32c::crc32c(b"key"),
            compact_revision,
            revision,
        }
    }

    /// Adds a row. A tombstone at the compacted revision does not count: versions of etcd differ
    /// in whether they still have it.
    pub fn add(&mut self, row_key: RowKey, encoded_key: &[u8], value: &[u8]) {
        if row_key.tombstone && row_key.revision.main == self.compact_revision {
            return;
        }
        self.crc = crc32c::crc32c_append(self.crc, encoded_key);
        self.crc = crc32c::crc32c_append(self.crc, value);
    }

    pub fn finish(self) -> KeyValueHash {
        KeyValueHash {
            hash: self.crc,
            compact_revision: self.compact_revision,
            revision: self.revision,
        }
    }
}

impl<S: Read> View<S> {
    /// The hash over the keys at a revision (0: the current one), equal to etcd's. It reads all
    /// rows up to the revision.
    ///
    /// # Errors
    /// [`Error::Compacted`] and [`Error::FutureRevision`], or an engine error.
    pub fn hash_kv(&self, revision: i64) -> Result<KeyValueHash, Error> {
        if let Some(kept) = self.kept_hash(revision) {
            return Ok(kept);
        }
        if revision > 0 && revision < self.compacted {
            return Err(Error::Compacted);
        }
        if revision > self.revision() {
            return Err(Error::FutureRevision);
        }
        match revision {
            0 => self.hash_at(self.revision()),
            // As in etcd, a negative revision gives the hash of no rows.
            ..0 => Ok(Hasher::new(self.compacted, revision).finish()),
            _ => self.hash_at(revision),
        }
    }

    fn hash_at(&self, revision: i64) -> Result<KeyValueHash, Error> {
        let compacted = self.compacted;
        // Of the rows up to the compacted revision, the hash includes only those alive at `revision`. If no key is
        // alive, etcd filters nothing, so the hash includes every row that a finished compaction would keep.
        let all_keys = KeyRange::new(b"", &[0]);
        let any_alive = self.reader().count(all_keys, revision)? > 0;
        let superseded_by = if any_alive { revision } else { compacted };
        let on_row = |_row_size| Ok::<_, Error>(());
        let superseded = find_superseded(&self.snapshot, superseded_by, compacted, on_row)?;

        let mut hasher = Hasher::new(compacted, revision);
        let upper = Revision::start(revision + 1).encode();
        let mut cursor = self.snapshot.scan(Family::Key, b"", Some(&upper))?;
        while cursor.is_valid() {
            let row = decode_row_key(cursor.key())?;
            let is_compacted = row.revision.main <= compacted;
            let is_dead = || row.tombstone || superseded.contains(&row.revision);
            if !(is_compacted && is_dead()) {
                hasher.add(row, cursor.key(), cursor.value());
            }
            cursor.next()?;
        }
        Ok(hasher.finish())
    }
}
