//! Fills an empty engine from the rows of etcd's buckets: a snapshot of another member, or the database of an etcd. The
//! rest is derived: families `cur`, `hist`, `count` and `leasekey`, and the counters.
//!
//! The rows of `key` arrive in revision order, so user keys arrive in any order. The newest version of each is looked
//! up in the engine itself, a batch at a time. Memory is bounded by one batch, and by the first keys of the buckets of
//! family `count`.
//!
//! The counters are written with the last batch, and [`crate::Store::open`] rejects rows without counters. So a partial
//! import is never mistaken for a store.

use bytes::Bytes;
use proto::mvccpb::KeyValue;
use rustc_hash::{FxHashMap, FxHashSet};

use crate::{
    batch::WriteBatch,
    counts::{self, IMPORTED_KEYS},
    engine::{Engine, Family, Read},
    error::Error,
    key_value::KeyValueRef,
    newest::VersionInfo,
    revision::{Revision, RowKey},
    rows::{self, Counters, Superseded},
    store,
};

/// Rows of one batch.
const BATCH_ROWS: usize = 8192;
/// Bytes of keys and values of one batch.
const BATCH_BYTES: usize = 8 << 20;

/// An import in progress. If it is dropped before [`Import::finish`], the engine must be discarded.
pub struct Import<'a, E: Engine> {
    engine: &'a E,
    /// The rows of family `meta`, which are written last.
    meta: Vec<(Bytes, Bytes)>,
    /// The revision of the last finished compaction, whose rows are deleted. -1 if there is none.
    finished: i64,
    /// The revision of the last scheduled compaction: nothing older can be read. -1 if there is none.
    compacted: i64,
    counters: Counters,
    /// The last row of a small bucket, whose keys must ascend.
    last: Option<(Family, Bytes)>,
    last_revision: Option<Revision>,
    small_rows: WriteBatch,
    versions: Vec<Version>,
    bytes: usize,
    /// Rows of one batch.
    pub(crate) batch_rows: usize,
}

/// A row of family `key` that waits for its batch.
struct Version {
    row_key: RowKey,
    row: Bytes,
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
            finished: -1,
            compacted: -1,
            counters: Counters::EMPTY,
            last: None,
            last_revision: None,
            small_rows: WriteBatch::default(),
            versions: Vec::new(),
            bytes: 0,
            batch_rows: BATCH_ROWS,
        };
        for (key, value) in meta {
            import.meta_row(key, value)?;
        }
        import.counters.revision = import.counters.revision.max(import.compacted);
        Ok(import)
    }

    fn meta_row(&mut self, key: Bytes, value: Bytes) -> Result<(), Error> {
        self.check_ascending(Family::Meta, &key)?;
        let compaction = [rows::SCHEDULED_COMPACT, rows::FINISHED_COMPACT].contains(&&key[..]);
        if compaction {
            let revision = RowKey::decode(&value)
                .filter(|row| row.revision.main >= 0)
                .ok_or_else(|| foreign_row_error(Family::Meta, &key, "its value is no revision"))?
                .revision;
            self.compacted = self.compacted.max(revision.main);
            if key == rows::FINISHED_COMPACT {
                self.finished = revision.main;
            }
        }
        if is_internal_row(Family::Meta, &key) {
            let reason = "etcd has no such row; export writes none of Cairn's own";
            return Err(foreign_row_error(Family::Meta, &key, reason));
        }
        self.count_row(&key, &value);
        self.meta.push((key, value));
        Ok(())
    }

    /// Takes a row of one of the other small buckets, in the order of keys. Those of family
    /// `lease` must come before the first row of family `key`.
    ///
    /// # Errors
    /// A row out of order, or an engine error.
    pub fn row(&mut self, family: Family, key: Bytes, value: Bytes) -> Result<(), Error> {
        self.check_ascending(family, &key)?;
        if family == Family::Lease && self.last_revision.is_some() {
            return Err(foreign_row_error(
                family,
                &key,
                "leases must come before keys",
            ));
        }
        self.count_row(&key, &value);
        self.bytes += key.len() + value.len();
        self.small_rows.put(family, key, value);
        if self.small_rows.len() >= self.batch_rows || self.bytes >= BATCH_BYTES {
            self.write()?;
        }
        Ok(())
    }

    fn check_ascending(&mut self, family: Family, key: &Bytes) -> Result<(), Error> {
        if let Some((last_family, last)) = &self.last
            && *last_family == family
            && last >= key
        {
            return Err(foreign_row_error(family, key, "it is out of order"));
        }
        self.last = Some((family, key.clone()));
        Ok(())
    }

    fn count_row(&mut self, key: &Bytes, value: &Bytes) {
        self.counters
            .count_row(rows::row_bytes(key.len(), value.len()));
    }

    /// Takes a row of family `key`, in the order of revisions.
    ///
    /// # Errors
    /// A row that etcd does not write, or an engine error.
    pub fn version(&mut self, row: Bytes, value: Bytes) -> Result<(), Error> {
        let (row_key, kv) = read_version(&row, &value, self.last_revision)?;
        if self.last_revision.replace(row_key.revision).is_none() {
            // Keys look for their leases in the engine.
            self.write()?;
        }
        self.count_row(&row, &value);
        self.counters.revision = self.counters.revision.max(row_key.revision.main);
        self.bytes += row.len() + value.len();
        self.versions.push(Version {
            row_key,
            row,
            value,
            kv,
        });
        if self.versions.len() >= self.batch_rows || self.bytes >= BATCH_BYTES {
            self.write()?;
        }
        Ok(())
    }

    /// Derives what is not in the buckets, writes `meta` and the counters, and makes all of it
    /// durable. Until this returns the engine holds no store.
    ///
    /// # Errors
    /// An engine error.
    pub fn finish(mut self) -> Result<(), Error> {
        self.write()?;
        self.write_counts()?;
        let mut batch = WriteBatch::default();
        for (key, value) in self.meta {
            batch.put(Family::Meta, key, value);
        }
        // Freed space is not imported: the size is as after a defragmentation.
        self.counters.size = self.counters.in_use;
        batch.put(Family::Meta, rows::COUNTERS_KEY, self.counters.encode());
        self.engine.write(batch)?;
        failpoint::IMPORT_BEFORE_FLUSH.hit();
        self.engine.flush_all(true)?;
        Ok(())
    }

    /// Writes the pending rows.
    fn write(&mut self) -> Result<(), Error> {
        let small_rows = std::mem::take(&mut self.small_rows);
        if !small_rows.is_empty() {
            self.engine.write(small_rows)?;
        }
        let versions = std::mem::take(&mut self.versions);
        self.bytes = 0;
        if versions.is_empty() {
            return Ok(());
        }

        let mut derived = DerivedRows {
            newest: newest(self.engine, &versions)?,
            leases: existing_leases(self.engine, &versions)?,
            ..DerivedRows::default()
        };
        for version in &versions {
            self.derive(&mut derived, version)?;
        }

        let mut batch = WriteBatch::default();
        for version in versions {
            batch.put(Family::Key, version.row, version.value);
        }
        derived.write(&mut batch);
        self.engine.write(batch)?;
        failpoint::IMPORT_AFTER_BATCH.hit();
        Ok(())
    }

    fn derive(&self, derived: &mut DerivedRows, version: &Version) -> Result<(), Error> {
        let Version {
            row_key,
            row,
            value,
            kv,
        } = version;
        let previous = derived.newest.get(&kv.key).copied().flatten();
        self.check(version, previous.as_ref())?;

        // A tombstone without a predecessor is what an interrupted compaction has left of a key.
        if row_key.revision.main > self.finished && (!row_key.tombstone || previous.is_some()) {
            let superseded = match &previous {
                Some(previous) => Superseded {
                    revision: previous.revision,
                    row_bytes: u32::try_from(rows::row_bytes(row.len(), previous.length)).map_err(
                        |_| foreign_row_error(Family::Key, row, "its predecessor is beyond 4 GiB"),
                    )? - u32::from(row_key.tombstone),
                },
                None => Superseded {
                    revision: Revision::NONE,
                    row_bytes: 0,
                },
            };
            derived.hist.push((
                rows::hist_key(&kv.key, row_key.revision),
                rows::encode_superseded(superseded),
            ));
        }

        if let Some(previous) = &previous {
            derived.attach(previous.lease, &kv.key, false);
        }
        if !row_key.tombstone {
            derived.attach(kv.lease, &kv.key, true);
        }

        let newest = (!row_key.tombstone)
            .then(|| VersionInfo::of(row_key.revision, &KeyValueRef::of(kv), value.len()));
        derived.newest.insert(kv.key.clone(), newest);
        let cur = (!row_key.tombstone).then(|| rows::encode_cur(row_key.revision, kv, value));
        derived.cur.insert(kv.key.clone(), cur);
        Ok(())
    }

    /// Checks a row against the previous version of its key.
    fn check(&self, version: &Version, previous: Option<&VersionInfo>) -> Result<(), Error> {
        let Version {
            row_key, row, kv, ..
        } = version;
        let main = row_key.revision.main;
        let refuse = |reason: &str| Err(foreign_row_error(Family::Key, row, reason));

        if main <= self.finished {
            return match (row_key.tombstone, previous) {
                (true, _) if main < self.finished => {
                    refuse("a compaction that is finished takes such a tombstone")
                }
                (_, Some(_)) => refuse("a compaction that is finished takes its predecessor"),
                _ => Ok(()),
            };
        }

        if main <= self.compacted {
            // It is unknown which rows an interrupted compaction has deleted.
            return Ok(());
        }

        match (row_key.tombstone, previous) {
            (true, None) => refuse("it deletes a key that is not there"),
            (true, Some(_)) => Ok(()),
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
        let mut cur = self.engine.scan(Family::Cur, b"", None)?;
        // The first bucket begins at the empty key.
        let mut first = Bytes::new();
        let mut keys = 0;
        while cur.is_valid() {
            if keys == IMPORTED_KEYS {
                batch.put(Family::Count, first, counts::encode(keys));
                first = Bytes::copy_from_slice(cur.key());
                keys = 0;
            }
            keys += 1;
            cur.next()?;
            if batch.len() >= BATCH_ROWS {
                self.engine.write(std::mem::take(&mut batch))?;
            }
        }
        batch.put(Family::Count, first, counts::encode(keys));
        Ok(self.engine.write(batch)?)
    }
}

/// The rows of other families that are derived from a batch of family `key`.
#[derive(Default)]
struct DerivedRows {
    /// The newest version of each key of the batch; `None` of one that is not there.
    newest: FxHashMap<Bytes, Option<VersionInfo>>,
    /// Those of the batch's leases that exist.
    leases: FxHashSet<i64>,
    cur: FxHashMap<Bytes, Option<Vec<u8>>>,
    hist: Vec<(Vec<u8>, [u8; 20])>,
    attached: FxHashMap<Bytes, bool>,
}

impl DerivedRows {
    /// As in etcd, a key is not attached to a lease that does not exist.
    fn attach(&mut self, lease: i64, key: &[u8], attached: bool) {
        if lease != 0 && (!attached || self.leases.contains(&lease)) {
            self.attached
                .insert(rows::lease_attachment_key(lease, key), attached);
        }
    }

    fn write(self, batch: &mut WriteBatch) {
        for (key, row) in self.cur {
            match row {
                Some(row) => batch.put(Family::Cur, key, row),
                None => batch.delete(Family::Cur, key),
            }
        }
        for (key, row) in self.hist {
            batch.put(Family::Hist, key, row);
        }
        for (key, attached) in self.attached {
            if attached {
                batch.put(Family::LeaseKey, key, Bytes::new())
            } else {
                batch.delete(Family::LeaseKey, key)
            }
        }
    }
}

/// For each key of a batch, its newest version before the batch.
fn newest<R: Read>(
    rows: &R,
    versions: &[Version],
) -> Result<FxHashMap<Bytes, Option<VersionInfo>>, Error> {
    let keys: FxHashSet<&Bytes> = versions.iter().map(|version| &version.kv.key).collect();
    let mut keys: Vec<&Bytes> = keys.into_iter().collect();
    keys.sort_unstable();
    let sought: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
    let found = VersionInfo::read_all(rows, &sought)?;
    Ok(keys.into_iter().cloned().zip(found).collect())
}

/// Those leases of a batch that exist.
fn existing_leases<R: Read>(rows: &R, versions: &[Version]) -> Result<FxHashSet<i64>, Error> {
    let leases: FxHashSet<i64> = versions.iter().map(|version| version.kv.lease).collect();
    let leases: Vec<i64> = leases.into_iter().filter(|lease| *lease != 0).collect();
    let keys: Vec<Bytes> = leases.iter().map(|lease| rows::lease_key(*lease)).collect();
    let keys: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
    let found = rows.multi_get(Family::Lease, &keys)?;
    let exist = leases.into_iter().zip(found);
    Ok(exist
        .filter_map(|(lease, row)| row.map(|_| lease))
        .collect())
}

/// Whether a row of one of etcd's families is Cairn's own, which no etcd may see.
pub fn is_internal_row(family: Family, key: &[u8]) -> bool {
    family == Family::Meta && key == rows::COUNTERS_KEY
}

/// Validates a single row of family `key` that follows a row of revision `last`.
///
/// # Errors
/// Why etcd would not write this row.
pub fn read_version(
    row: &Bytes,
    value: &Bytes,
    last: Option<Revision>,
) -> Result<(RowKey, KeyValue), Error> {
    let refuse = |reason: &str| Err(foreign_row_error(Family::Key, row, reason));
    let Some(row_key) = RowKey::decode(row) else {
        return refuse("it is no revision");
    };
    if row_key.revision.main < 1 || row_key.revision.sub < 0 {
        return refuse("no change has such a revision");
    }
    if last.is_some_and(|last| last >= row_key.revision) {
        return refuse("it is out of order");
    }
    let Ok(kv) = decode(value) else {
        return refuse("its value is no KeyValue");
    };
    // An empty row is what `etcdutl snapshot restore --bump-revision` leaves.
    if !row_key.tombstone && !value.is_empty() && kv.mod_revision != row_key.revision.main {
        return refuse(&format!("its KeyValue is of revision {}", kv.mod_revision));
    }
    Ok((row_key, kv))
}

fn decode(value: &Bytes) -> Result<KeyValue, prost::DecodeError> {
    // From Bytes, so that the key shares the row.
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

    fn meta(finished: i64, scheduled: i64) -> Vec<(Bytes, Bytes)> {
        let rows = [
            (rows::FINISHED_COMPACT, finished),
            (rows::SCHEDULED_COMPACT, scheduled),
        ];
        rows.into_iter()
            .filter(|(_, main)| *main > 0)
            .map(|(key, main)| (key.into(), revision(main)))
            .collect()
    }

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
            import.version(key, value)?;
        }
        import.finish()?;
        Ok(engine)
    }

    #[test]
    fn invalid_key_rows_are_refused_with_reason() {
        let raw = |key: &'static [u8], value: &'static [u8]| (key.into(), value.into());

        // `compactions` are the finished and the scheduled revision. An empty `expected` means success.
        let check = |compactions: (i64, i64), rows: Vec<(Bytes, Bytes)>, expected: &str| {
            let imported = imported(meta(compactions.0, compactions.1), rows);
            match (imported, expected) {
                (Ok(_), "") => {}
                (Ok(_), expected) => panic!("imported in spite of {expected:?}"),
                (Err(error), expected) => {
                    let text = error.to_string();
                    assert!(!expected.is_empty() && text.contains(expected), "{text}");
                    assert!(text.contains("bucket key"), "{text}");
                }
            }
        };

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
        let mismatched = vec![(revision(3), put(2, 1).1)];
        check(uncompacted, mismatched, "its KeyValue is of revision 2");
        check(uncompacted, vec![put(2, 3)], "version 3 of its key");
        check(
            uncompacted,
            vec![put(2, 1), put(3, 1)],
            "the one before is 1",
        );
        check(uncompacted, vec![tombstone(2)], "not there");

        // What is compacted away need not be there; what is compacted must not.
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

        // What an interrupted compaction leaves may lack what was before.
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
        let mut import = Import::begin(&engine, vec![]).unwrap();
        let (key, value) = row("a");
        import
            .row(Family::Auth, key.clone(), value.clone())
            .unwrap();
        assert!(import.row(Family::Auth, key, value).is_err());
        let (key, value) = put(2, 1);
        import.version(key, value).unwrap();
        let (key, value) = row("lease");
        assert!(import.row(Family::Lease, key, value).is_err());
        import.finish().unwrap();
        let error = Import::begin(&engine, vec![]).err().unwrap().to_string();
        assert!(error.contains("an import needs an empty engine"), "{error}");
    }

    #[test]
    fn revision_follows_last_row_or_compaction() {
        // The finished and the scheduled compaction, the rows, and the expected revision.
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
        for (revision, version) in [(0, 2), (1000, 1)] {
            let r = RangeRequest {
                revision,
                ..all.clone()
            };
            let found = view.range(&r).unwrap();
            assert_eq!((found.count, found.kvs[0].version), (1, version));
        }
    }

    #[test]
    fn keys_attach_only_to_existing_leases() {
        let engine = MemEngine::default();
        let mut import = Import::begin(&engine, vec![]).unwrap();
        let lease = rows::lease_key(7);
        import.row(Family::Lease, lease, Bytes::new()).unwrap();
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

        // Revision, key, version and lease. Only lease 7 exists.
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
            import.version(key, value).unwrap();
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
        let keys = 3000;
        for n in 0..keys {
            let main = n + 2;
            let kv = KeyValue {
                key: format!("{:05}", n * 7919 % keys).into(),
                mod_revision: main,
                version: 1,
                ..KeyValue::default()
            };
            let value = kv.encode_to_vec().into();
            import.version(revision(main), value).unwrap();
        }
        import.finish().unwrap();
        let view = Store::open(engine).unwrap().view();
        assert_eq!(view.key_count(), keys as u64);
        for (from, to) in [(0, 3000), (17, 1000), (383, 385), (768, 768), (2999, 3000)] {
            let r = RangeRequest {
                key: format!("{from:05}").into(),
                range_end: format!("{to:05}").into(),
                count_only: true,
                ..RangeRequest::default()
            };
            assert_eq!(view.range(&r).unwrap().count, to - from);
        }
    }
}
