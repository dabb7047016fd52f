//! Fills an empty engine from the rows of etcd's buckets: a snapshot of another member, or the database of an etcd. The
//! rest is derived: families `cur`, `hist`, `count` and `leasekey`, the index of changes, and the counters.
//!
//! The rows of `key` arrive in revision order, so user keys arrive in any order. Their derived rows are collected in
//! memory, and written as a few sorted runs. The newest version of a key of an earlier run is looked up in the engine
//! itself, a batch at a time. Memory is bounded by one batch, one run, the lengths of recent values, and the row keys of
//! family `count`.
//!
//! The counters are written with the last batch, and [`crate::Store::open`] rejects rows without counters. So a partial
//! import is never mistaken for a store.

use std::collections::VecDeque;

use bytes::Bytes;
use proto::mvccpb::KeyValue;
use rustc_hash::{FxHashMap, FxHashSet};

use crate::{
    batch::WriteBatch,
    change_index::{ChangeIndex, IndexedChange},
    counts::{self, KEYS_PER_IMPORTED_BUCKET},
    engine::{Engine, Family, Read, Run},
    error::Error,
    key_value::KeyValueRef,
    newest::VersionInfo,
    revision::{Revision, RowKey},
    rows::{self, Counters, Superseded},
    store,
};

/// Maximum number of rows in one batch.
const BATCH_ROWS: usize = 8192;
/// Maximum bytes of keys and values in one batch.
const BATCH_BYTES: usize = 8 << 20;
/// The memory of a derived row beside its bytes: its place in a map, and its allocations.
const DERIVED_ROW_BYTES: usize = 160;
/// The lengths of this many long values are kept, in 12 MiB. Reading one from family `key` waits for all appended rows.
const KEPT_LENGTHS: usize = if cfg!(test) { 4 } else { 1 << 19 };

/// An import in progress. If it is dropped before [`Import::finish`], the engine must be discarded.
pub struct Import<'a, E: Engine> {
    engine: &'a E,
    /// The rows of family `meta`, which are written last.
    meta: Vec<(Bytes, Bytes)>,
    /// The revision of the last finished compaction, whose rows are deleted. -1 if there is none.
    finished_compaction: i64,
    /// The revision of the last scheduled compaction: nothing older can be read. -1 if there is none.
    scheduled_compaction: i64,
    counters: Counters,
    change_index: ChangeIndex,
    /// The last row key added to a family other than `key`. Keys must ascend within a family.
    last_row_key: Option<(Family, Bytes)>,
    last_revision: Option<Revision>,
    /// The pending rows of all buckets but `key` and `meta`.
    other_rows: WriteBatch,
    versions: Vec<Version>,
    /// The revision and length of the last values that family `cur` does not hold.
    long_values: VecDeque<(Revision, usize)>,
    /// The bytes of all pending rows.
    pending_bytes: usize,
    derived: DerivedRows,
    /// Whether the engine has any derived rows yet.
    has_runs: bool,
    /// Maximum number of rows in one batch, and memory of `derived`. Tests lower both.
    pub(crate) batch_rows: usize,
    pub(crate) run_bytes: usize,
}

/// A row of family `key` that waits for its batch.
struct Version {
    row_key: RowKey,
    encoded_key: Bytes,
    value: Bytes,
    kv: KeyValue,
}

impl<'a, E: Engine> Import<'a, E> {
    /// Begins with all rows of etcd's bucket `meta`: how the other rows are read depends on what
    /// is compacted.
    ///
    /// # Errors
    /// An engine that is not empty, a row that etcd does not write, or an engine error.
    pub fn begin(engine: &'a E, meta: Vec<(Bytes, Bytes)>) -> Result<Self, Error> {
        if let Some(family) = store::first_nonempty_family(engine)? {
            return Err(Error::Damaged(format!(
                "family {} has rows: an import needs an empty engine",
                family.name()
            )));
        }

        let mut import = Self {
            engine,
            meta: Vec::new(),
            finished_compaction: -1,
            scheduled_compaction: -1,
            counters: Counters::EMPTY,
            change_index: ChangeIndex::default(),
            last_row_key: None,
            last_revision: None,
            other_rows: WriteBatch::default(),
            versions: Vec::new(),
            long_values: VecDeque::new(),
            pending_bytes: 0,
            derived: DerivedRows::default(),
            has_runs: false,
            batch_rows: BATCH_ROWS,
            run_bytes: engine.run_bytes(),
        };
        for (key, value) in meta {
            import.add_meta_row(key, value)?;
        }
        // A compaction may have deleted the newest rows, but the store's revision must not fall below it.
        import.counters.revision = import.counters.revision.max(import.scheduled_compaction);
        Ok(import)
    }

    fn add_meta_row(&mut self, key: Bytes, value: Bytes) -> Result<(), Error> {
        self.check_ascending(Family::Meta, &key)?;
        let is_compaction_row =
            [rows::SCHEDULED_COMPACT, rows::FINISHED_COMPACT_KEY].contains(&&key[..]);
        if is_compaction_row {
            let revision = RowKey::decode(&value)
                .filter(|row| row.revision.main >= 0)
                .ok_or_else(|| foreign_row_error(Family::Meta, &key, "its value is no revision"))?
                .revision;
            self.scheduled_compaction = self.scheduled_compaction.max(revision.main);
            if key == rows::FINISHED_COMPACT_KEY {
                self.finished_compaction = revision.main;
            }
        }
        if is_internal_row(Family::Meta, &key) {
            let reason = "etcd has no such row; export writes none of Cairn's own";
            return Err(foreign_row_error(Family::Meta, &key, reason));
        }
        self.add_to_size(&key, &value);
        self.meta.push((key, value));
        Ok(())
    }

    /// Adds a row of a bucket other than `key` and `meta`, in the order of keys. Those of family `lease` must come
    /// before the first row of family `key`.
    ///
    /// # Errors
    /// A row out of order, or an engine error.
    pub fn add_row(&mut self, family: Family, key: Bytes, value: Bytes) -> Result<(), Error> {
        self.check_ascending(family, &key)?;
        let has_versions = self.last_revision.is_some();
        if family == Family::Lease && has_versions {
            return Err(foreign_row_error(
                family,
                &key,
                "leases must come before keys",
            ));
        }
        self.add_to_size(&key, &value);
        self.pending_bytes += key.len() + value.len();
        self.other_rows.put(family, key, value);
        if self.other_rows.len() >= self.batch_rows || self.pending_bytes >= BATCH_BYTES {
            self.write_pending()?;
        }
        Ok(())
    }

    fn check_ascending(&mut self, family: Family, key: &Bytes) -> Result<(), Error> {
        if let Some((last_family, last)) = &self.last_row_key
            && *last_family == family
            && last >= key
        {
            return Err(foreign_row_error(family, key, "it is out of order"));
        }
        self.last_row_key = Some((family, key.clone()));
        Ok(())
    }

    fn add_to_size(&mut self, key: &Bytes, value: &Bytes) {
        self.counters
            .add_to_size(rows::row_bytes(key.len(), value.len()));
    }

    /// Takes a row of family `key`, in the order of revisions.
    ///
    /// # Errors
    /// A row that etcd does not write, or an engine error.
    pub fn add_version(&mut self, encoded_key: Bytes, value: Bytes) -> Result<(), Error> {
        let (row_key, kv) = read_version(&encoded_key, &value, self.last_revision)?;
        if self.last_revision.replace(row_key.revision).is_none() {
            // Before the first version, write the pending leases: attaching a key looks its lease up in the engine.
            self.write_pending()?;
        }
        self.add_to_size(&encoded_key, &value);
        self.counters.revision = self.counters.revision.max(row_key.revision.main);
        self.pending_bytes += encoded_key.len() + value.len();
        self.versions.push(Version {
            row_key,
            encoded_key,
            value,
            kv,
        });
        if self.versions.len() >= self.batch_rows || self.pending_bytes >= BATCH_BYTES {
            self.write_pending()?;
        }
        Ok(())
    }

    /// Derives family `count`, writes `meta` and the counters, and makes everything durable. Until this returns the
    /// engine holds no store.
    ///
    /// # Errors
    /// An engine error.
    pub fn finish(mut self) -> Result<(), Error> {
        self.write_pending()?;
        self.write_runs()?;
        self.write_counts()?;
        self.engine.finish_appends()?;
        let mut batch = WriteBatch::default();
        self.change_index.save_tail(&mut batch);
        for (key, value) in self.meta {
            batch.put(Family::Meta, key, value);
        }
        // Freed space is not imported: the size is as after a defragmentation.
        self.counters.size = self.counters.used_bytes;
        batch.put(Family::Meta, rows::COUNTERS_KEY, self.counters.encode());
        self.engine.write(batch)?;
        failpoint::IMPORT_BEFORE_FLUSH.hit();
        self.engine.flush_all(true)?;
        Ok(())
    }

    /// Writes the pending rows.
    fn write_pending(&mut self) -> Result<(), Error> {
        let other_rows = std::mem::take(&mut self.other_rows);
        if !other_rows.is_empty() {
            self.engine.write(other_rows)?;
        }
        let versions = std::mem::take(&mut self.versions);
        self.pending_bytes = 0;
        if versions.is_empty() {
            return Ok(());
        }

        let stored = StoredRows {
            newest: self.read_newest_versions(&versions)?,
            leases: existing_leases(self.engine, &versions)?,
        };
        let mut batch = WriteBatch::default();
        for version in &versions {
            self.derive(&stored, &mut batch, version)?;
        }
        self.engine.write(batch)?;

        let mut key_rows = Vec::with_capacity(versions.len());
        for version in versions {
            if version.value.len() > rows::MAX_INLINE_BYTES {
                if self.long_values.len() == KEPT_LENGTHS {
                    self.long_values.pop_front();
                }
                (self.long_values).push_back((version.row_key.revision, version.value.len()));
            }
            key_rows.push((version.encoded_key, version.value));
        }
        self.engine.append_versions(key_rows)?;
        if self.derived.bytes >= self.run_bytes {
            self.write_runs()?;
        }
        failpoint::IMPORT_AFTER_BATCH.hit();
        Ok(())
    }

    fn write_runs(&mut self) -> Result<(), Error> {
        for (family, mut rows) in std::mem::take(&mut self.derived).into_runs() {
            // The first run has nothing to delete.
            rows.retain(|(_, value)| self.has_runs || value.is_some());
            rows.sort_unstable_by(|(key, _), (other, _)| key.cmp(other));
            self.engine.write_run(family, rows)?;
        }
        self.has_runs = true;
        Ok(())
    }

    /// The newest versions of the keys of a batch that only the engine has.
    fn read_newest_versions(
        &self,
        versions: &[Version],
    ) -> Result<FxHashMap<Bytes, VersionInfo>, Error> {
        if !self.has_runs {
            return Ok(FxHashMap::default());
        }
        let mut keys: Vec<&Bytes> = versions.iter().map(|version| &version.kv.key).collect();
        keys.retain(|key| !self.derived.current.contains_key(*key));
        keys.sort_unstable();
        keys.dedup();
        let sought: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
        let length_of = |revision| {
            let position = (self.long_values).binary_search_by_key(&revision, |(at, _)| *at);
            Some(self.long_values[position.ok()?].1)
        };
        let found = VersionInfo::read_all_knowing(self.engine, &sought, length_of)?;
        let found = keys.into_iter().zip(found);
        Ok(found
            .filter_map(|(key, newest)| Some((key.clone(), newest?)))
            .collect())
    }

    /// Checks a version, and adds its rows of the families `hist`, `leasekey` and `cur` to the next runs. Those of
    /// the index of changes go to `batch`.
    fn derive(
        &mut self,
        stored: &StoredRows,
        batch: &mut WriteBatch,
        version: &Version,
    ) -> Result<(), Error> {
        let Version {
            row_key,
            encoded_key,
            value,
            kv,
        } = version;
        let previous = match self.derived.current.get(&kv.key) {
            Some(current) => current.as_ref().map(|(newest, _)| *newest),
            None => stored.newest.get(&kv.key).copied(),
        };
        self.check(version, previous.as_ref())?;

        // Compacted changes get no history row. Neither does a tombstone without a previous version, which an
        // interrupted compaction has left behind.
        if row_key.revision.main > self.finished_compaction
            && (!row_key.tombstone || previous.is_some())
        {
            let superseded = match &previous {
                Some(previous) => Superseded {
                    revision: previous.revision,
                    // The previous version's row key is as long as this one, minus the one byte that marks a tombstone.
                    row_bytes: u32::try_from(rows::row_bytes(encoded_key.len(), previous.length))
                        .map_err(|_| {
                        foreign_row_error(
                            Family::Key,
                            encoded_key,
                            "its predecessor is beyond 4 GiB",
                        )
                    })? - u32::from(row_key.tombstone),
                },
                None => Superseded {
                    revision: Revision::NONE,
                    row_bytes: 0,
                },
            };
            self.derived
                .add_change(&kv.key, row_key.revision, superseded);
            let change = IndexedChange {
                revision: row_key.revision,
                superseded: superseded.revision,
                is_deletion: row_key.tombstone,
                key: &kv.key,
            };
            self.change_index.add(change, value.len(), batch);
        }

        if let Some(previous) = previous.filter(|previous| previous.lease != 0) {
            self.derived.set_attached(previous.lease, &kv.key, false);
        }
        // As in etcd, a key is not attached to a lease that does not exist.
        if !row_key.tombstone && stored.leases.contains(&kv.lease) {
            self.derived.set_attached(kv.lease, &kv.key, true);
        }

        let current = (!row_key.tombstone).then(|| {
            let newest = VersionInfo::of(row_key.revision, &KeyValueRef::of(kv), value.len());
            (newest, rows::encode_current(row_key.revision, kv, value))
        });
        self.derived.set_current(&kv.key, current);
        Ok(())
    }

    /// Checks a row against the previous version of its key.
    fn check(&self, version: &Version, previous: Option<&VersionInfo>) -> Result<(), Error> {
        let Version {
            row_key,
            encoded_key,
            kv,
            ..
        } = version;
        let revision = row_key.revision.main;
        let refuse = |reason: &str| Err(foreign_row_error(Family::Key, encoded_key, reason));

        if revision <= self.finished_compaction {
            return match (row_key.tombstone, previous) {
                (true, _) if revision < self.finished_compaction => {
                    refuse("a compaction that is finished takes such a tombstone")
                }
                (_, Some(_)) => refuse("a compaction that is finished takes its predecessor"),
                _ => Ok(()),
            };
        }

        if revision <= self.scheduled_compaction {
            // It is unknown which rows an interrupted compaction has deleted.
            return Ok(());
        }

        match (row_key.tombstone, previous) {
            (true, None) => refuse("it deletes a key that is not there"),
            (true, Some(_)) => Ok(()),
            // An empty row is what `etcdutl snapshot restore --bump-revision` leaves.
            (false, _) if version.value.is_empty() => Ok(()),
            (false, previous)
                if kv.version == previous.map_or(0, |previous| previous.version) + 1 =>
            {
                Ok(())
            }
            _ => refuse(&format!(
                "it is version {} of its key, and the one before is {}",
                kv.version,
                previous.map_or(0, |previous| previous.version)
            )),
        }
    }

    /// Cuts the live keys into the buckets of family `count`.
    fn write_counts(&self) -> Result<(), Error> {
        let mut batch = WriteBatch::default();
        let mut cursor = self.engine.scan(Family::Current, b"", None)?;
        // The first bucket begins at the empty key.
        let mut first_key = Bytes::new();
        let mut key_count = 0;
        while cursor.is_valid() {
            if key_count == KEYS_PER_IMPORTED_BUCKET {
                batch.put(Family::Count, first_key, counts::encode(key_count));
                first_key = Bytes::copy_from_slice(cursor.key());
                key_count = 0;
            }
            key_count += 1;
            cursor.next()?;
            if batch.len() >= BATCH_ROWS {
                self.engine.write(std::mem::take(&mut batch))?;
            }
        }
        batch.put(Family::Count, first_key, counts::encode(key_count));
        Ok(self.engine.write(batch)?)
    }
}

/// What the engine has for a batch of family `key`.
struct StoredRows {
    /// See [`Import::read_newest_versions`].
    newest: FxHashMap<Bytes, VersionInfo>,
    /// The leases that the batch refers to and that exist.
    leases: FxHashSet<i64>,
}

/// The rows of other families that were derived since the last runs. They are copies: a key that shared the memory of its
/// source would keep a whole page.
#[derive(Default)]
struct DerivedRows {
    /// The newest version of each key with its row of [`Family::Current`]; `None` if the key is deleted.
    current: FxHashMap<Bytes, Option<(VersionInfo, Vec<u8>)>>,
    /// The rows of [`Family::History`].
    history: Run,
    /// The row keys of [`Family::LeaseKey`]: `true` puts the row, and `false` deletes it.
    attachments: FxHashMap<Bytes, bool>,
    /// The memory of all of them.
    bytes: usize,
}

impl DerivedRows {
    fn set_current(&mut self, key: &[u8], current: Option<(VersionInfo, Vec<u8>)>) {
        let bytes = |current: Option<&(VersionInfo, Vec<u8>)>| {
            DERIVED_ROW_BYTES + key.len() + current.map_or(0, |(_, row)| row.capacity())
        };
        self.bytes += bytes(current.as_ref());
        if let Some(replaced) = self.current.insert(Bytes::copy_from_slice(key), current) {
            self.bytes -= bytes(replaced.as_ref());
        }
    }

    fn add_change(&mut self, key: &[u8], revision: Revision, superseded: Superseded) {
        let row = Bytes::copy_from_slice(&rows::encode_superseded(superseded));
        self.bytes += DERIVED_ROW_BYTES + key.len();
        self.history
            .push((rows::history_key(key, revision).into(), Some(row)));
    }

    fn set_attached(&mut self, lease: i64, key: &[u8], is_attached: bool) {
        let row_key = rows::lease_attachment_key(lease, key);
        if self.attachments.insert(row_key, is_attached).is_none() {
            self.bytes += DERIVED_ROW_BYTES + key.len();
        }
    }

    /// The rows of each family, in any order.
    fn into_runs(self) -> [(Family, Run); 3] {
        let current = (self.current.into_iter())
            .map(|(key, current)| (key, current.map(|(_, row)| row.into())));
        let attachments = (self.attachments.into_iter())
            .map(|(key, is_attached)| (key, is_attached.then(Bytes::new)));
        [
            (Family::Current, current.collect()),
            (Family::History, self.history),
            (Family::LeaseKey, attachments.collect()),
        ]
    }
}

/// The leases that a batch refers to and that exist.
fn existing_leases<R: Read>(rows: &R, versions: &[Version]) -> Result<FxHashSet<i64>, Error> {
    let leases: FxHashSet<i64> = versions.iter().map(|version| version.kv.lease).collect();
    let leases: Vec<i64> = leases.into_iter().filter(|lease| *lease != 0).collect();
    let keys: Vec<Bytes> = leases.iter().map(|lease| rows::lease_key(*lease)).collect();
    let keys: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
    let found = rows.multi_get(Family::Lease, &keys)?;
    let leases_with_rows = leases.into_iter().zip(found);
    Ok(leases_with_rows
        .filter_map(|(lease, row)| row.map(|_| lease))
        .collect())
}

/// Whether a row is Cairn's own although its family is one of etcd's buckets. Exports must leave it out.
pub fn is_internal_row(family: Family, key: &[u8]) -> bool {
    family == Family::Meta && key == rows::COUNTERS_KEY
}

/// Decodes and validates a single row of family `key` that follows a row of `last_revision`.
///
/// # Errors
/// Why etcd would not write this row.
pub fn read_version(
    encoded_key: &Bytes,
    value: &Bytes,
    last_revision: Option<Revision>,
) -> Result<(RowKey, KeyValue), Error> {
    let refuse = |reason: &str| Err(foreign_row_error(Family::Key, encoded_key, reason));
    let Some(row_key) = RowKey::decode(encoded_key) else {
        return refuse("it is no revision");
    };
    if row_key.revision.main < 1 || row_key.revision.sub < 0 {
        return refuse("no change has such a revision");
    }
    if last_revision.is_some_and(|last_revision| last_revision >= row_key.revision) {
        return refuse("it is out of order");
    }
    let Ok(kv) = decode(value) else {
        return refuse("its value is no KeyValue");
    };
    // `etcdutl snapshot restore --bump-revision` leaves an empty row, so such a row is exempt from this check.
    if !row_key.tombstone && !value.is_empty() && kv.mod_revision != row_key.revision.main {
        return refuse(&format!("its KeyValue is of revision {}", kv.mod_revision));
    }
    Ok((row_key, kv))
}

fn decode(value: &Bytes) -> Result<KeyValue, prost::DecodeError> {
    // Decoding from `Bytes` lets the key share the memory of the row.
    prost::Message::decode(value.clone())
}

fn foreign_row_error(family: Family, key: &[u8], reason: &str) -> Error {
    Error::Foreign {
        bucket: family.name(),
        key: Bytes::copy_from_slice(key),
        reason: reason.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use prost::Message;
    use proto::etcdserverpb::RangeRequest;

    use super::*;
    use crate::{MemEngine, Store};

    const COMPACTED: i64 = 5;

    fn revision(main: i64) -> Bytes {
        Revision::start(main).encode()
    }

    /// The rows of bucket `meta` for a finished and a scheduled compaction. A revision below 1 means there is none.
    fn meta(finished: i64, scheduled: i64) -> Vec<(Bytes, Bytes)> {
        let rows = [
            (rows::FINISHED_COMPACT_KEY, finished),
            (rows::SCHEDULED_COMPACT, scheduled),
        ];
        rows.into_iter()
            .filter(|(_, main)| *main > 0)
            .map(|(key, main)| (key.into(), revision(main)))
            .collect()
    }

    /// The row of a put of key "k" at revision `main`, which gives the key this `version`.
    fn put(main: i64, version: i64) -> (Bytes, Bytes) {
        let kv = KeyValue {
            key: "k".into(),
            create_revision: 1,
            mod_revision: main,
            version,
            ..KeyValue::default()
        };
        (revision(main), kv.encode_to_vec().into())
    }

    /// The row of a deletion of key "k" at revision `main`. Its value is a KeyValue with only field 1, the key.
    fn tombstone(main: i64) -> (Bytes, Bytes) {
        let key = [&revision(main)[..], b"t"].concat();
        (key.into(), Bytes::from_static(b"\n\x01k"))
    }

    fn imported(
        meta: Vec<(Bytes, Bytes)>,
        rows: Vec<(Bytes, Bytes)>,
    ) -> Result<Arc<MemEngine>, Error> {
        let engine = Arc::new(MemEngine::default());
        let mut import = Import::begin(&*engine, meta)?;
        for (key, value) in rows {
            import.add_version(key, value)?;
        }
        import.finish()?;
        Ok(engine)
    }

    #[test]
    fn invalid_key_rows_are_refused_with_reason() {
        let raw = |key: &'static [u8], value: &'static [u8]| (key.into(), value.into());

        // Takes the finished and the scheduled compaction, the rows, and the expected error, which is empty for
        // success.
        let check = |(finished, scheduled): (i64, i64),
                     rows: Vec<(Bytes, Bytes)>,
                     expected: &str| {
            match (imported(meta(finished, scheduled), rows), expected) {
                (Ok(_), "") => {}
                (Ok(_), expected) => panic!("imported in spite of {expected:?}"),
                (Err(error), expected) => {
                    let text = error.to_string();
                    assert!(!expected.is_empty() && text.contains(expected), "{text}");
                    assert!(text.contains("bucket key"), "{text}");
                }
            }
        };

        // The rows are put(revision, version) and tombstone(revision). An empty expected error means success.
        let uncompacted = (0, 0);
        check(
            uncompacted,
            vec![put(2, 1), put(3, 2), tombstone(4), put(5, 1)],
            "",
        );
        check(uncompacted, vec![raw(b"k", b"")], "\"k\" of bucket key");
        check(
            uncompacted,
            vec![put(0, 1)],
            "no change has such a revision",
        );
        check(uncompacted, vec![put(3, 1), put(2, 1)], "out of order");
        check(uncompacted, vec![put(3, 1), tombstone(3)], "out of order");
        check(uncompacted, vec![(revision(2), "k".into())], "no KeyValue");
        let (_, value_of_revision_2) = put(2, 1);
        let mismatched = vec![(revision(3), value_of_revision_2)];
        check(uncompacted, mismatched, "its KeyValue is of revision 2");
        check(uncompacted, vec![put(2, 3)], "version 3 of its key");
        check(
            uncompacted,
            vec![put(2, 1), put(3, 1)],
            "the one before is 1",
        );
        check(uncompacted, vec![tombstone(2)], "not there");

        // After a finished compaction, a key may begin at any version, but no row that the compaction deletes may
        // remain. The pair is (finished compaction, scheduled compaction).
        let finished = (COMPACTED, COMPACTED);
        check(finished, vec![put(3, 7), put(7, 8)], "");
        check(finished, vec![tombstone(COMPACTED), put(7, 1)], "");
        check(
            finished,
            vec![tombstone(COMPACTED - 1)],
            "takes such a tombstone",
        );
        check(
            finished,
            vec![put(3, 7), put(4, 8)],
            "takes its predecessor",
        );
        check(
            finished,
            vec![put(3, 7), tombstone(COMPACTED)],
            "takes its predecessor",
        );

        // The compaction at `COMPACTED` is scheduled, and only the one at 1 is finished. So any row up to `COMPACTED`
        // may lack its previous version. Later rows may not.
        let interrupted = (1, COMPACTED);
        check(interrupted, vec![put(3, 7), put(4, 8), put(7, 9)], "");
        check(interrupted, vec![tombstone(3), put(4, 1), put(7, 2)], "");
        check(
            interrupted,
            vec![tombstone(COMPACTED), put(7, 2)],
            "the one before is 0",
        );
    }

    #[test]
    fn invalid_small_bucket_rows_are_refused() {
        let engine = MemEngine::default();
        let row = |key: &'static str| (Bytes::from(key), Bytes::new());
        for (meta, expected) in [
            (vec![row("b"), row("a")], "\"a\" of bucket meta"),
            (vec![row("scheduledCompactRev")], "its value is no revision"),
            (vec![row("cairn_store")], "export writes none"),
        ] {
            let error = Import::begin(&engine, meta).err().unwrap().to_string();
            assert!(error.contains(expected), "{error}");
        }
        // A repeated key is refused, and so is a lease after the first version.
        let mut import = Import::begin(&engine, vec![]).unwrap();
        let (key, value) = row("a");
        import
            .add_row(Family::Auth, key.clone(), value.clone())
            .unwrap();
        assert!(import.add_row(Family::Auth, key, value).is_err());
        let (key, value) = put(2, 1);
        import.add_version(key, value).unwrap();
        let (key, value) = row("lease");
        assert!(import.add_row(Family::Lease, key, value).is_err());
        import.finish().unwrap();
        // The engine now has rows, so a second import is refused.
        let error = Import::begin(&engine, vec![]).err().unwrap().to_string();
        assert!(error.contains("an import needs an empty engine"), "{error}");
    }

    #[test]
    fn revision_follows_last_row_or_compaction() {
        // (finished compaction, scheduled compaction, rows, expected revision); -1 means no compaction.
        let check = |finished, scheduled, rows, revision| {
            let engine = imported(meta(finished, scheduled), rows).unwrap();
            let view = Store::open(engine).unwrap().view();
            assert_eq!(view.revision(), revision);
            assert_eq!(view.compact_revision(), finished.max(scheduled).max(-1));
        };
        check(-1, -1, vec![], 1);
        check(-1, -1, vec![put(2, 1)], 2);
        check(9, 9, vec![put(2, 1)], 9);
        check(3, 9, vec![put(2, 1)], 9);
        check(9, 9, vec![put(2, 1), put(12, 2)], 12);
    }

    /// `etcdutl snapshot restore --bump-revision` leaves an empty row at the new revision.
    #[test]
    fn bumped_revision_is_imported() {
        let bumped = (revision(1000), Bytes::new());
        let rows = vec![put(2, 1), bumped, put(1001, 2)];
        let engine = imported(meta(-1, 1000), rows).unwrap();
        let mut store = Store::open(engine).unwrap();
        // The empty row decodes as the empty key, so there are two keys. The range below starts above the empty key.
        assert_eq!(store.view().check().unwrap().keys, 2);
        while store.compaction_pending() {
            store.compaction_step().unwrap();
        }
        let view = store.view();
        assert_eq!(view.check().unwrap().keys, 2);
        let all = RangeRequest {
            key: Bytes::from_static(&[0]),
            range_end: Bytes::from_static(&[0]),
            ..RangeRequest::default()
        };
        // (revision to read, where 0 is the current one; expected version of "k")
        for (revision, version) in [(0, 2), (1000, 1)] {
            let request = RangeRequest {
                revision,
                ..all.clone()
            };
            let found = view.range(&request).unwrap();
            assert_eq!((found.count, found.kvs[0].version), (1, version));
        }
    }

    #[test]
    fn keys_attach_only_to_existing_leases() {
        let engine = MemEngine::default();
        let mut import = Import::begin(&engine, vec![]).unwrap();
        let lease = rows::lease_key(7);
        import.add_row(Family::Lease, lease, Bytes::new()).unwrap();
        import.batch_rows = 2;

        let put = |main: i64, key: &str, version, lease| {
            let kv = KeyValue {
                key: Bytes::copy_from_slice(key.as_bytes()),
                mod_revision: main,
                version,
                lease,
                ..KeyValue::default()
            };
            (revision(main), Bytes::from(kv.encode_to_vec()))
        };

        // put(revision, key, version, lease). Only lease 7 exists. The tombstone deletes "k" at revision 7.
        for (key, value) in [
            put(2, "a", 1, 7),
            put(3, "b", 1, 7),
            put(4, "c", 1, 8),
            put(5, "b", 2, 0),
            put(6, "k", 1, 7),
            tombstone(7),
            put(8, "d", 1, 0),
            put(9, "d", 2, 7),
        ] {
            import.add_version(key, value).unwrap();
        }
        import.finish().unwrap();

        let view = Store::open(Arc::new(engine)).unwrap().view();
        assert_eq!(view.lease_keys(7).unwrap(), ["a", "d"]);
        assert!(view.lease_keys(8).unwrap().is_empty());
    }

    #[test]
    fn import_counts_many_keys() {
        let engine = Arc::new(MemEngine::default());
        let mut import = Import::begin(&*engine, vec![]).unwrap();
        let key_count = 3000;
        for n in 0..key_count {
            let main = n + 2;
            let kv = KeyValue {
                // The prime factor shuffles the keys.
                key: format!("{:05}", n * 7919 % key_count).into(),
                mod_revision: main,
                version: 1,
                ..KeyValue::default()
            };
            let value = kv.encode_to_vec().into();
            import.add_version(revision(main), value).unwrap();
        }
        import.finish().unwrap();
        let view = Store::open(engine).unwrap().view();
        assert_eq!(view.key_count(), key_count as u64);
        // 384 and 768 are multiples of the keys per bucket, so those ranges lie on bucket boundaries.
        for (from, to) in [(0, 3000), (17, 1000), (383, 385), (768, 768), (2999, 3000)] {
            let request = RangeRequest {
                key: format!("{from:05}").into(),
                range_end: format!("{to:05}").into(),
                count_only: true,
                ..RangeRequest::default()
            };
            assert_eq!(view.range(&request).unwrap().count, to - from);
        }
    }
}
