//! The engine: opening the database, writes and flushes.

use std::{
    fs::File,
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use mvcc::{Cursor, Engine, EngineError, Family, Fault, Read, Run, WriteBatch};
use parking_lot::Mutex;
use rocksdb::{
    AsRawPtr, BottommostLevelCompaction, ColumnFamily, CompactOptions, DB, ErrorKind, FlushOptions,
    ReadOptions, ReadTier,
};
use rustix::fs::{FlockOperation, fcntl_lock};

use crate::{
    backlog::{self, Backlog},
    fault::fault_of_message,
    full_disk::check_writable,
    gaps::Gaps,
    layout::{self, OpenError},
    manifest,
    options::{Options, database_options},
    parts::Parts,
    queue::Queue,
    runs::Runs,
    snapshot::{RocksSnapshot, get, multi_get, scan},
    trash,
    worker::Worker,
};

/// The file that RocksDB locks in the folder of a database.
pub(crate) const LOCK: &str = "LOCK";
/// What to do about a file that is damaged.
const DAMAGE_ADVICE: &str = "A file of this member's engine is damaged, so the member exits rather than \
                       serve wrong data. Check its disk; remove the member from the cluster, delete \
                       its data directory and add it again, or restore a snapshot if it is the \
                       only member";

/// Family `cur` is merged when the keys deleted since its last merge reach the live keys divided by this. Each deletion
/// thus pays for rewriting a bounded number of rows.
const LIVE_KEYS_PER_DELETION: u64 = 16;
/// Fewer tombstones cost a scan less than a millisecond, which is not worth a flush.
const MIN_MERGED_DELETIONS: u64 = 1000;
/// Family `cur` is also merged when scans have passed this many old rows since, which takes a fifth of a second, and one
/// more for each [`DISK_BYTES_PER_PASSED_ROW`]. So the merge costs less than the scans have already lost.
const MIN_PASSED_ROWS: u64 = if cfg!(test) { 100_000 } else { 1_000_000 };
const DISK_BYTES_PER_PASSED_ROW: u64 = 16;

/// [`mvcc::Engine`] on RocksDB.
///
/// When an engine and all its snapshots are dropped while `CURRENT` names another database, its database is removed
/// from the disk: it was replaced, or was built and never switched to.
pub struct RocksEngine {
    /// Drains the queue.
    drainer: Worker,
    /// Runs background flushes. RocksDB's own non-waiting flush is not used: it still waits for the previous flush, and
    /// fails with `TryAgain` while writes are stopped.
    flusher: Worker,
    /// Merges the tombstones and old rows of family `cur` away.
    merger: Worker,
    pub(crate) runs: Mutex<Runs>,
    pub(crate) queue: Arc<Queue>,
    pub(crate) parts: Parts,
    /// The total time spent writing batches, in nanoseconds.
    write_nanos: AtomicU64,
}

/// An open database. The order of the fields matters: `db` is closed before `location` may remove its folder.
pub(crate) struct Database {
    pub db: DB,
    gaps: [Gaps; Family::ALL.len()],
    /// An estimate of the replaced and deleted rows of family `cur` that scans have stepped over.
    pub passed_rows: AtomicU64,
    location: Location,
}

impl Database {
    pub fn gaps(&self, family: Family) -> &Gaps {
        &self.gaps[family as usize]
    }
}

/// Where a database is on disk.
enum Location {
    /// The database is open for writing. On drop, its folder is removed unless it is the one in use.
    Writable(PathBuf),
    /// The database is read-only. The file's lock keeps writers out; a checkpoint needs none.
    ReadOnly(
        PathBuf,
        #[expect(dead_code, reason = "keeping the file open holds the lock")] Option<File>,
    ),
}

impl Location {
    fn path(&self) -> &Path {
        match self {
            Self::Writable(path) | Self::ReadOnly(path, _) => path,
        }
    }
}

impl Drop for Location {
    fn drop(&mut self) {
        if let Self::Writable(path) = self {
            layout::discard(path);
        }
    }
}

impl RocksEngine {
    fn new(db: DB, location: Location, options: &Options) -> Self {
        let queue = Arc::new(Queue::new(Arc::new(Database {
            db,
            gaps: Default::default(),
            passed_rows: AtomicU64::new(0),
            location,
        })));
        let to_drain = Arc::clone(&queue);
        let to_flush = Arc::clone(&queue);
        let to_merge = Arc::clone(&queue);
        Self {
            drainer: Worker::new("engine-write", move || to_drain.try_drain().map(drop)),
            flusher: Worker::new("engine-flush", move || flush(&to_flush)),
            merger: Worker::new("engine-merge", move || {
                let merged = merge(&to_merge, &[Family::Current]);
                to_merge.patience.tolerate(merged).map(drop)
            }),
            runs: Mutex::new(Runs::new(options)),
            queue,
            parts: Parts::default(),
            write_nanos: AtomicU64::new(0),
        }
    }

    /// Opens the engine in `folder`, and creates it if it does not exist.
    ///
    /// # Errors
    /// A folder in a newer format, a damaged one, one that another process has open, and I/O errors. Nothing is changed
    /// then.
    pub fn open(folder: &Path, options: &Options) -> Result<Self, OpenError> {
        let engine = Self::open_database(layout::ensure_database(folder)?, options)?;
        // Opening took the database's lock, so no other process uses the folder, and removing is safe.
        layout::remove_unused(folder)?;
        Ok(engine)
    }

    /// Opens a new, empty database beside the one in use in `folder`, for the state at log entry `index`; see
    /// [`RocksEngine::make_current`]. Removes what an earlier attempt at this entry left. The new database is removed
    /// too if it is dropped before the switch.
    ///
    /// # Errors
    /// When the database in use is that of the same entry, and I/O errors.
    pub fn build(folder: &Path, index: u64, options: &Options) -> Result<Self, OpenError> {
        Self::open_built(layout::create_unused_database(folder, index)?, options)
    }

    /// Opens a database that is not in use yet.
    pub(crate) fn open_built(database: PathBuf, options: &Options) -> Result<Self, OpenError> {
        let engine = Self::open_database(database, options)?;
        failpoint::ENGINE_AFTER_BUILD.hit();
        Ok(engine)
    }

    /// Makes everything written durable, and makes this database the one in use. After a crash either this one or the
    /// previous one is in use. The previous one still serves its readers, and is removed with the last of them or by
    /// the next start.
    ///
    /// # Errors
    /// I/O errors. It is then unknown which of the two the next start finds.
    pub fn make_current(&self) -> Result<(), OpenError> {
        self.flush_all(true)?;
        layout::switch_to(self.path())
    }

    /// Opens the engine in `folder` read-only, and changes nothing on the disk. No process can open it for writing
    /// meanwhile.
    ///
    /// # Errors
    /// As [`RocksEngine::open`]; also when a power cut tore the manifest, which the next start repairs.
    pub fn open_to_read(folder: &Path, options: &Options) -> Result<Self, OpenError> {
        let path = layout::existing_database(folder)?;
        let lock_path = path.join(LOCK);
        let lock_file = File::open(&lock_path).and_then(|file| {
            fcntl_lock(&file, FlockOperation::NonBlockingLockShared)?;
            Ok(file)
        });
        let lock_file = lock_file.map_err(|cause| match cause.kind() {
            // `fcntl` reports a lock that another process holds as either EAGAIN or EACCES.
            io::ErrorKind::WouldBlock | io::ErrorKind::PermissionDenied => {
                OpenError::Busy { path: path.clone() }
            }
            _ => layout::io_error("lock", &lock_path)(cause),
        })?;
        if let Some(torn) = manifest::find_torn(&path).map_err(layout::io_error("read", &path))? {
            return Err(OpenError::Torn { path: torn });
        }
        Self::open_read_only(path, Some(lock_file), options)
    }

    pub(crate) fn open_read_only(
        path: PathBuf,
        lock_file: Option<File>,
        options: &Options,
    ) -> Result<Self, OpenError> {
        let (db_options, families) = database_options(options);
        let error_if_log_exists = false;
        let db =
            DB::open_cf_descriptors_read_only(&db_options, &path, families, error_if_log_exists)
                .map_err(open_error(&path))?;
        let location = Location::ReadOnly(path, lock_file);
        Ok(Self::new(db, location, options))
    }

    /// Reads every row of the database, so that RocksDB verifies the checksum of every data block. Returns the number
    /// of rows.
    ///
    /// # Errors
    /// The first damaged block, with its file.
    pub fn verify(&self) -> Result<u64, EngineError> {
        let mut rows = 0;
        for family in Family::ALL {
            let mut options = ReadOptions::default();
            options.fill_cache(false);
            let mut cursor = scan(self.drained_db(family)?, options, family, b"", None)?;
            while cursor.is_valid() {
                rows += 1;
                cursor.next()?;
            }
        }
        Ok(rows)
    }

    fn open_database(path: PathBuf, options: &Options) -> Result<Self, OpenError> {
        manifest::truncate_torn_end(&path)
            .map_err(layout::io_error("repair the manifest in", &path))?;
        let db = open(&path, options).map_err(open_error(&path))?;
        let location = Location::Writable(path);
        Ok(Self::new(db, location, options))
    }

    pub(crate) fn database(&self) -> &Database {
        self.queue.database()
    }

    pub(crate) fn db(&self) -> &DB {
        &self.database().db
    }

    /// RocksDB with all rows of a family that were written so far.
    fn drained_db(&self, family: Family) -> Result<&DB, EngineError> {
        if family == Family::Key {
            self.finish_appends()?;
        }
        self.drain().map(|()| self.db())
    }

    /// Waits until RocksDB has all batches that were written so far. Until the next write, a new snapshot then pins
    /// neither queued batches nor the stored rows that they replace.
    ///
    /// # Errors
    /// RocksDB accepts no more writes.
    pub fn drain(&self) -> Result<(), EngineError> {
        self.queue.drain()
    }

    /// Like [`RocksEngine::drain`], but returns false instead of waiting for space.
    ///
    /// # Errors
    /// RocksDB accepts no more writes.
    pub fn try_drain(&self) -> Result<bool, EngineError> {
        self.queue.try_drain()
    }

    /// Chooses whether writes and flushes wait while the disk is full. Otherwise they fail, also those that wait now.
    pub fn wait_for_space(&self, waits: bool) {
        self.queue.patience.set(waits);
    }

    /// Whether the disk is full, and writes will soon have to wait because the memory for their rows is used up too.
    pub fn is_choking(&self) -> bool {
        self.queue.is_choking()
    }

    /// Starts to merge the tombstones of deleted keys away, if there are many beside the `live_keys`. Gaps hide only
    /// long runs of tombstones from a scan, and each gap still costs a seek.
    ///
    /// # Errors
    /// RocksDB accepts no more writes.
    pub fn merge_deleted_keys_if_many(&self, live_keys: u64) -> Result<(), EngineError> {
        let threshold = MIN_MERGED_DELETIONS.max(live_keys / LIVE_KEYS_PER_DELETION);
        self.merge_current_if(self.queue.deleted_keys().load(Relaxed) >= threshold)
    }

    /// Starts a merge if scans have lost more time on old rows than it takes. A key that is often rewritten has a row in
    /// each new file, and several in the memtable.
    ///
    /// # Errors
    /// RocksDB accepts no more writes.
    pub fn merge_if_scans_are_slow(&self) -> Result<(), EngineError> {
        let threshold = MIN_PASSED_ROWS + self.disk_bytes() / DISK_BYTES_PER_PASSED_ROW;
        self.merge_current_if(self.database().passed_rows.load(Relaxed) >= threshold)
    }

    fn merge_current_if(&self, is_due: bool) -> Result<(), EngineError> {
        if !is_due {
            return Ok(());
        }
        // A merge removes both kinds of rows, so the other kind must not start a second one.
        self.queue.deleted_keys().store(0, Relaxed);
        self.database().passed_rows.store(0, Relaxed);
        self.merger.request()
    }

    /// The folder of the database.
    pub fn path(&self) -> &Path {
        self.queue.database().location.path()
    }

    /// The error of a background flush or merge that has stopped RocksDB. Unless the disk is only full, data may be
    /// missing on it: the process must exit.
    pub fn background_error(&self) -> Option<EngineError> {
        (count_background_errors(self.db()) > 0).then(|| check_writable(self.db()).err())?
    }

    /// The total time spent writing batches since the engine was opened, including the waits for RocksDB when
    /// it falls behind.
    pub fn write_time(&self) -> Duration {
        Duration::from_nanos(self.write_nanos.load(Relaxed))
    }

    /// The number of level-0 files beyond those that trigger a merge, in the family that has the most.
    pub fn unmerged_files(&self) -> i32 {
        backlog::count_files(self.db())
    }

    /// Whether RocksDB's merges were behind at a recent write or drain. Background jobs such as a compaction should
    /// then pause, before the engine has to slow down all writes.
    pub fn is_behind(&self) -> bool {
        self.backlog().is_behind()
    }

    pub(crate) fn backlog(&self) -> &Backlog {
        self.queue.backlog()
    }

    /// The number of snapshots that are still held.
    pub fn open_snapshots(&self) -> u64 {
        let count = self
            .db()
            .property_int_value(rocksdb::properties::NUM_SNAPSHOTS);
        // The count only feeds a metric, so a missing value is reported as 0.
        count.ok().flatten().unwrap_or_default()
    }

    fn push(&self, batch: Arc<WriteBatch>) -> Result<(), EngineError> {
        let began = Instant::now();
        let is_drain_due = self.queue.push(batch)?;
        let took = u64::try_from(began.elapsed().as_nanos()).unwrap_or(u64::MAX);
        self.write_nanos.fetch_add(took, Relaxed);
        if is_drain_due {
            self.drainer.request()?;
        }
        Ok(())
    }

    fn sum_property(&self, property: &str) -> u64 {
        family_properties(self.db(), property)
            .map(|(_, value)| value)
            .sum()
    }
}

/// Reads a RocksDB property of each family, and leaves a family out if that fails. The values only steer flushes and
/// pauses, and feed metrics; RocksDB's own memtable and file limits still apply without them.
pub(crate) fn family_properties(db: &DB, property: &str) -> impl Iterator<Item = (Family, u64)> {
    Family::ALL.into_iter().filter_map(move |family| {
        let value = db.property_int_value_cf(handle(db, family).ok()?, property);
        Some((family, value.ok()??))
    })
}

/// The number of flushes and merges that have failed since the database was opened.
fn count_background_errors(db: &DB) -> u64 {
    let count = db.property_int_value(rocksdb::properties::BACKGROUND_ERRORS);
    // The property always exists. If reading it fails, the next write reports the error.
    count.ok().flatten().unwrap_or_default()
}

fn open(path: &Path, options: &Options) -> Result<DB, rocksdb::Error> {
    let (mut db_options, families) = database_options(options);
    db_options.create_if_missing(true);
    db_options.create_missing_column_families(true);
    trash::limit_deletions(&mut db_options, path);
    DB::open_cf_descriptors(&db_options, path, families)
}

fn open_error(path: &Path) -> impl FnOnce(rocksdb::Error) -> EngineError {
    let action = format!("open the database {}", path.display());
    move |cause| engine_error(action, &cause)
}

pub(crate) fn handle(db: &DB, family: Family) -> Result<&ColumnFamily, EngineError> {
    let name = family.name();
    db.cf_handle(name)
        .ok_or_else(|| EngineError::new(format!("find the family {name}"), "it is not open"))
}

/// An error with RocksDB's message, which names the file. If the data is damaged, it also says what to do.
pub(crate) fn engine_error(action: impl Into<String>, cause: &rocksdb::Error) -> EngineError {
    let message = cause.to_string();
    // A missing file counts as damage too: either the file was lost, or its name is corrupt.
    let is_damage = cause.kind() == ErrorKind::Corruption || message.contains("No such file");
    let (cause, fault) = if is_damage {
        (format!("{message}. {DAMAGE_ADVICE}"), Fault::Data)
    } else {
        let fault = fault_of_message(&message);
        (message, fault)
    };
    EngineError {
        fault,
        ..EngineError::new(action, cause)
    }
}

/// Flushes all families atomically and waits for it. A crash leaves either the whole flush or none of it.
fn flush(queue: &Queue) -> Result<(), EngineError> {
    queue.patience.retry(|| flush_now(queue))
}

fn flush_now(queue: &Queue) -> Result<(), EngineError> {
    queue.drain_now()?;
    let db = &queue.database().db;
    let families: Result<Vec<_>, _> = Family::ALL
        .into_iter()
        .map(|family| handle(db, family))
        .collect();
    check_writable(db)?;
    let mut options = FlushOptions::default();
    options.set_wait(true);
    // The failpoints have etcd's names, and a flush is the counterpart of etcd's backend commit.
    failpoint::BEFORE_COMMIT.hit();
    let flushed = db.flush_cfs_opt(&families?, &options);
    failpoint::AFTER_COMMIT.hit();
    flushed.map_err(|cause| engine_error("flush all families", &cause))
}

/// Rewrites all files of these families, without their deleted rows. It does not wait for space.
fn merge(queue: &Queue, families: &[Family]) -> Result<(), EngineError> {
    queue.drain_now()?;
    let db = &queue.database().db;
    let mut options = CompactOptions::default();
    // Rewrite each file of the last level once, so that it drops deleted rows. By default RocksDB skips the files that no
    // newer file overlaps, and plain `Force` also rewrites those that this call has just written.
    options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
    // Let RocksDB's automatic compactions continue meanwhile, so that writes need not wait for this one.
    options.set_exclusive_manual_compaction(false);
    // RocksDB's C interface returns no result. A family that fails may fit once the others have freed their space.
    let merge_all = || {
        let errors_before = count_background_errors(db);
        for family in families {
            check_writable(db)?;
            db.compact_range_cf_opt(handle(db, *family)?, None::<&[u8]>, None::<&[u8]>, &options);
        }
        check_writable(db).map(|()| count_background_errors(db) == errors_before)
    };
    if merge_all()? || merge_all()? {
        return Ok(());
    }
    // Each other error stops RocksDB.
    Err(EngineError {
        fault: Fault::FullDisk,
        ..EngineError::new("merge files", "the disk has no room for the new files")
    })
}

impl Drop for RocksEngine {
    /// Aborts a running merge, for which a shutdown would otherwise wait. RocksDB then keeps the merge's input files.
    #[allow(unsafe_code)]
    fn drop(&mut self) {
        self.wait_for_space(false);
        // SAFETY: the database is open, and the call is thread-safe and does not keep the pointer.
        unsafe { librocksdb_sys::rocksdb_disable_manual_compaction(self.db().as_raw_ptr()) }
    }
}

/// Reads of the engine first drain the queue into RocksDB, which may block. Reads of a snapshot never do.
impl Read for RocksEngine {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        get(
            self.drained_db(family)?,
            family,
            key,
            &ReadOptions::default(),
        )
    }

    fn multi_get(&self, family: Family, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, EngineError> {
        multi_get(
            self.drained_db(family)?,
            family,
            keys,
            &ReadOptions::default(),
        )
    }

    fn scan<'a>(
        &'a self,
        family: Family,
        lower: &[u8],
        upper: Option<&[u8]>,
    ) -> Result<Box<dyn Cursor + 'a>, EngineError> {
        let options = ReadOptions::default();
        scan(self.drained_db(family)?, options, family, lower, upper)
    }
}

impl Engine for RocksEngine {
    type Snapshot = RocksSnapshot;

    fn snapshot(&self) -> Result<RocksSnapshot, EngineError> {
        Ok(RocksSnapshot(self.queue.snapshot()))
    }

    fn write(&self, batch: impl Into<Arc<WriteBatch>>) -> Result<(), EngineError> {
        self.push(batch.into())?;
        self.finish_parts()
    }

    fn write_part(&self, part: &Arc<WriteBatch>) -> Result<bool, EngineError> {
        let is_possible = self.begin_part()?;
        if is_possible {
            self.push(Arc::clone(part))?;
        }
        Ok(is_possible)
    }

    fn append_versions(&self, rows: Vec<(Bytes, Bytes)>) -> Result<(), EngineError> {
        self.runs.lock().append(self.db(), rows)
    }

    fn finish_appends(&self) -> Result<(), EngineError> {
        self.runs.lock().finish(self.db())
    }

    fn write_run(&self, family: Family, rows: Run) -> Result<(), EngineError> {
        if !self.runs.lock().is_worth_a_file(&rows) {
            return self.write(WriteBatch::of_run(family, rows));
        }
        // An earlier run in the queue would later overwrite this one.
        self.drain()?;
        self.runs.lock().write(self.db(), family, rows)
    }

    fn run_bytes(&self) -> usize {
        self.runs.lock().run_bytes()
    }

    fn flush_all(&self, wait: bool) -> Result<(), EngineError> {
        if wait {
            flush(&self.queue)
        } else {
            self.flusher.request()
        }
    }

    fn persisted(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let rows_before_parts = || self.parts.rows_before.lock().clone();
        let was_in_parts = rows_before_parts();
        let mut options = ReadOptions::default();
        options.set_read_tier(ReadTier::Persisted);
        let row = get(self.db(), family, key, &options)?;
        // The read may wait for the disk, so it holds no lock that writes need. Parts may have begun meanwhile.
        match was_in_parts.or_else(rows_before_parts) {
            Some(rows) => rows.get(family, key),
            None => Ok(row),
        }
    }

    fn unflushed_bytes(&self) -> u64 {
        self.sum_property("rocksdb.cur-size-all-mem-tables") + self.queue.bytes() as u64
    }

    fn disk_bytes(&self) -> u64 {
        self.sum_property("rocksdb.total-sst-files-size")
    }

    fn defragment(&self) -> Result<(), EngineError> {
        failpoint::DEFRAG_BEFORE_COPY.hit();
        merge(&self.queue, &Family::ALL)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::{collections::BTreeMap, fs, path::PathBuf};

    use mvcc::conformance::{self, EngineFactory};
    use tempfile::TempDir;

    use super::*;
    use crate::options::files_per_merge;

    /// Creates the engines of one test, each in a new numbered folder below `root`.
    struct OnDisk {
        root: TempDir,
        folder_count: usize,
    }

    impl OnDisk {
        fn new_folder(&mut self) -> PathBuf {
            self.folder_count += 1;
            self.root.path().join(self.folder_count.to_string())
        }
    }

    /// All files below a folder, with their contents.
    fn read_all(folder: &Path) -> io::Result<BTreeMap<PathBuf, Vec<u8>>> {
        let mut files = BTreeMap::new();
        for entry in fs::read_dir(folder)? {
            let path = entry?.path();
            if path.is_dir() {
                files.append(&mut read_all(&path)?);
            } else {
                files.insert(path.clone(), fs::read(path)?);
            }
        }
        Ok(files)
    }

    /// Copies a consistent state of a folder. RocksDB may merge files meanwhile, so the folder is read until two
    /// readings are equal.
    fn copy(from: &Path, to: &Path) {
        let read_if_unchanged = || {
            let first = read_all(from).ok()?;
            read_all(from).ok().filter(|second| *second == first)
        };
        for (path, content) in (0..1000).find_map(|_| read_if_unchanged()).unwrap() {
            let target = to.join(path.strip_prefix(from).unwrap());
            fs::create_dir_all(target.parent().unwrap()).unwrap();
            fs::write(target, content).unwrap();
        }
    }

    impl EngineFactory for OnDisk {
        type Engine = RocksEngine;

        fn open(&mut self) -> RocksEngine {
            RocksEngine::open(&self.new_folder(), &Options::default()).unwrap()
        }

        /// Copies the files while the engine still runs, which is what a killed process leaves. Closing the engine
        /// first would let it flush.
        fn crash(&mut self, engine: RocksEngine) -> RocksEngine {
            let old = engine.db().path().parent().unwrap().to_owned();
            let new = self.new_folder();
            copy(&old, &new);
            drop(engine);
            RocksEngine::open(&new, &Options::default()).unwrap()
        }
    }

    fn on_disk() -> OnDisk {
        OnDisk {
            root: tempfile::tempdir().unwrap(),
            folder_count: 0,
        }
    }

    #[test]
    fn rocksdb_conforms() {
        conformance::check(&mut on_disk());
    }

    #[test]
    fn damage_that_a_merge_finds_is_reported_with_its_file() {
        let mut factory = on_disk();
        let engine = factory.open();
        let mut batch = WriteBatch::default();
        batch.put(Family::Key, "a", "value".repeat(100));
        engine.write(batch).unwrap();
        engine.flush_all(true).unwrap();
        assert_eq!(engine.background_error(), None);

        let name = engine.db().live_files().unwrap().remove(0).name;
        let table = engine.path().join(name.trim_start_matches('/'));
        let mut content = fs::read(&table).unwrap();
        content[10] ^= 1;
        fs::write(&table, content).unwrap();
        let damage = engine.defragment().unwrap_err();
        assert_eq!(engine.background_error().as_ref(), Some(&damage));
        assert_eq!(damage.fault, Fault::Data);
        assert!(damage.cause.contains(&name), "{damage}");
    }

    #[test]
    fn a_second_process_is_refused() {
        let mut factory = on_disk();
        let folder = factory.new_folder();
        let _first = RocksEngine::open(&folder, &Options::default()).unwrap();
        let second = RocksEngine::open(&folder, &Options::default());
        let error = second.err().unwrap().to_string();
        assert!(error.contains("open the database"), "{error}");
        assert!(error.to_lowercase().contains("lock"), "{error}");
    }

    #[test]
    fn a_snapshot_keeps_its_database_open() {
        let mut factory = on_disk();
        let engine = factory.open();
        assert_eq!(engine.write_time(), Duration::ZERO);
        let mut batch = WriteBatch::default();
        batch.put(Family::Current, "a", "1");
        engine.write(batch).unwrap();
        assert!(engine.write_time() > Duration::ZERO);
        let snapshot = engine.snapshot().unwrap();
        assert_eq!(engine.open_snapshots(), 1);
        // The drain gives the queue a new RocksDB snapshot, while `snapshot` still holds the old one.
        engine.drain().unwrap();
        assert_eq!(engine.open_snapshots(), 2);
        drop(engine);
        let row = snapshot.get(Family::Current, b"a").unwrap();
        assert_eq!(row.as_deref(), Some(&b"1"[..]));
    }

    /// Each batch replaces the only row with a new one, and writes its key to the row "only_key". A reader that saw a
    /// batch twice, or in part, would find a row that does not match "only_key".
    #[test]
    fn snapshots_stay_consistent_while_queue_drains() {
        const BATCHES: u32 = 5000;
        let mut factory = on_disk();
        let engine = factory.open();
        let check_snapshot = || {
            let rows = engine.snapshot().unwrap();
            // The queue is full at 256 batches.
            assert!(rows.0.batches.len() <= 256);
            let only_key = rows.get(Family::Meta, b"only_key").unwrap();
            let mut cursor = rows.scan(Family::Current, b"", None).unwrap();
            assert_eq!(cursor.key(), only_key.unwrap_or_default());
            cursor.next().unwrap();
            assert!(!cursor.is_valid(), "a deleted row is visible");
        };
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                for number in (0..BATCHES).rev() {
                    let mut batch = WriteBatch::default();
                    batch.delete(Family::Current, (number + 1).to_be_bytes());
                    batch.put(Family::Current, number.to_be_bytes(), "");
                    batch.put(Family::Meta, "only_key", number.to_be_bytes());
                    engine.write(batch).unwrap();
                }
            });
            while !writer.is_finished() {
                check_snapshot();
            }
        });
        check_snapshot();
        engine.drain().unwrap();
        assert_eq!(engine.queue.bytes(), 0);
    }

    /// Incompressible bytes, from a multiplicative hash of their position.
    fn noise(length: usize) -> Vec<u8> {
        let numbers = (0..length as u32).map(|n| n.wrapping_mul(2_654_435_761).rotate_left(n % 31));
        numbers.map(|n| (n >> 24) as u8).collect()
    }

    /// One thread requests flushes while another writes faster than RocksDB flushes. Each request must return at once,
    /// unlike RocksDB's own background flush, which waits for the previous one and fails while writes are stopped.
    #[test]
    fn background_flush_never_blocks_caller() {
        const ROW_BYTES: usize = 1 << 20;
        const ROWS: u32 = 300;
        let mut factory = on_disk();
        let engine = factory.open();
        let value = noise(ROW_BYTES);

        std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                for row in 0..ROWS {
                    let mut batch = WriteBatch::default();
                    batch.put(Family::Key, row.to_be_bytes(), value.clone());
                    engine.write(batch).unwrap();
                }
            });
            let mut longest_call = Duration::ZERO;
            while !writer.is_finished() {
                let began = Instant::now();
                engine.flush_all(false).unwrap();
                longest_call = longest_call.max(began.elapsed());
                std::thread::sleep(Duration::from_millis(1));
            }
            // A flush of full memtables takes longer than this, so no call has waited for one.
            assert!(
                longest_call < Duration::from_millis(200),
                "{longest_call:?}"
            );
        });

        // One more background flush must make the last row durable.
        let last = (ROWS - 1).to_be_bytes();
        engine.flush_all(false).unwrap();
        let began = Instant::now();
        while engine.persisted(Family::Key, &last).unwrap().is_none() {
            assert!(
                began.elapsed() < Duration::from_secs(60),
                "the last row was not flushed"
            );
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Each flush has new rows of two kinds, so its file spans the old rows of the second kind.
    #[test]
    fn merges_do_not_rewrite_old_chunks_of_the_index() {
        let mut factory = on_disk();
        let engine = factory.open();
        let mut first_files = Vec::new();
        for merge in 0..3_u8 {
            for flush in 0..files_per_merge(Family::ChangeIndex) as u8 {
                let mut batch = WriteBatch::default();
                for kind in [0, 2] {
                    batch.put(Family::ChangeIndex, [kind, merge, flush], "row");
                }
                engine.write(batch).unwrap();
                engine.flush_all(true).unwrap();
            }
            engine.db().wait_for_compact(&Default::default()).unwrap();
            let mut files = engine.db().live_files().unwrap();
            files.retain(|file| file.start_key.as_deref() == Some(&[0, 0, 0]));
            assert!(files[0].level > 0, "{files:?}");
            first_files.push(files.remove(0).name);
        }
        assert!(
            first_files.iter().all(|name| *name == first_files[0]),
            "{first_files:?}"
        );
    }

    #[test]
    fn closed_engine_reopens_immediately() {
        let mut factory = on_disk();
        let folder = factory.new_folder();
        // Each engine is dropped while its background flush may still run.
        for round in 0..5 {
            let engine = RocksEngine::open(&folder, &Options::default()).unwrap();
            let mut batch = WriteBatch::default();
            batch.put(Family::Key, vec![round], noise(1 << 20));
            engine.write(batch).unwrap();
            engine.flush_all(false).unwrap();
        }
        let engine = RocksEngine::open(&folder, &Options::default()).unwrap();
        for round in 0..5 {
            assert!(engine.get(Family::Key, &[round]).unwrap().is_some());
        }
    }

    fn read_row(engine: &impl Read) -> Option<Bytes> {
        engine.get(Family::Current, b"a").unwrap()
    }

    fn with_row(engine: RocksEngine, value: &'static str) -> RocksEngine {
        let mut batch = WriteBatch::default();
        batch.put(Family::Current, "a", value);
        engine.write(batch).unwrap();
        engine
    }

    #[test]
    fn built_engine_replaces_the_current_one() {
        let mut factory = on_disk();
        let folder = factory.new_folder();
        layout::record_owner(&folder, "member 1").unwrap();
        let options = Options::default();
        let old = with_row(RocksEngine::open(&folder, &options).unwrap(), "old");
        old.flush_all(true).unwrap();
        let old_path = old.db().path().to_owned();

        // Build a new database for log entry 12. A crash before the switch must leave the old one in use.
        let new = with_row(RocksEngine::build(&folder, 12, &options).unwrap(), "new");
        assert_eq!(read_row(&old).unwrap(), "old");
        let copy_before_switch = factory.new_folder();
        copy(&folder, &copy_before_switch);

        // After the switch, the old database stays on disk for as long as a snapshot reads it.
        new.make_current().unwrap();
        let snapshot = old.snapshot().unwrap();
        drop(old);
        assert_eq!(
            read_row(&snapshot).unwrap(),
            "old",
            "a snapshot must outlive its engine"
        );
        assert!(old_path.exists());

        // This copy is what a crash leaves after the switch, with both databases open.
        let copy_after_switch = factory.new_folder();
        copy(&folder, &copy_after_switch);
        drop(snapshot);
        assert!(
            !old_path.exists(),
            "the old database has no readers and is still there"
        );
        drop(new);

        // Each folder opens with the expected database, removes the other one, and keeps its owner.
        for (folder, expected) in [
            (folder, "new"),
            (copy_after_switch, "new"),
            (copy_before_switch, "old"),
        ] {
            let engine = RocksEngine::open(&folder, &options).unwrap();
            assert_eq!(read_row(&engine).unwrap(), expected);
            let databases = fs::read_dir(&folder)
                .unwrap()
                .filter(|entry| entry.as_ref().unwrap().path().is_dir());
            assert_eq!(
                databases.count(),
                1,
                "a database that is not in use was left"
            );
            layout::record_owner(&folder, "member 1").unwrap();
            assert!(layout::record_owner(&folder, "member 2").is_err());
        }
    }

    #[test]
    fn dropped_built_engine_leaves_no_files() {
        let mut factory = on_disk();
        let folder = factory.new_folder();
        let options = Options::default();
        let old = with_row(RocksEngine::open(&folder, &options).unwrap(), "old");
        // Build a database for log entry 12 twice. The second must not find the row of the first.
        for _ in 0..2 {
            let built = RocksEngine::build(&folder, 12, &options).unwrap();
            assert_eq!(read_row(&built), None, "a new database must be empty");
            let built = with_row(built, "new");
            let path = built.db().path().to_owned();
            built.flush_all(true).unwrap();
            drop(built);
            assert!(!path.exists());
        }
        // The database in use stays on disk, also when a snapshot is the last to release it.
        let snapshot = old.snapshot().unwrap();
        drop(old);
        drop(snapshot);
        let old = RocksEngine::open(&folder, &options).unwrap();
        assert!(old.db().path().exists());
        // The database in use is that of entry 0, so no other can be built for that entry.
        assert!(matches!(
            RocksEngine::build(&folder, 0, &options),
            Err(OpenError::InUse { .. })
        ));
    }

    #[test]
    fn damaged_row_is_an_error() {
        let mut factory = on_disk();
        let folder = factory.new_folder();
        let engine = RocksEngine::open(&folder, &Options::default()).unwrap();
        let mut batch = WriteBatch::default();
        // Bytes from a multiplicative hash, which do not compress, so that the damage lands in them.
        let value: Vec<u8> = (0..20_000_u32)
            .map(|n| (n.wrapping_mul(2_654_435_761) >> 24) as u8)
            .collect();
        batch.put(Family::Key, "a", value);
        engine.write(batch).unwrap();
        engine.flush_all(true).unwrap();
        let path = engine.db().path().to_owned();
        drop(engine);

        // Flip one bit in the middle of the table file that holds the row.
        let tables = fs::read_dir(&path)
            .unwrap()
            .map(|entry| entry.unwrap().path());
        let largest = tables
            .filter(|path| path.extension().is_some_and(|ext| ext == "sst"))
            .max_by_key(|path| fs::metadata(path).unwrap().len())
            .unwrap();
        let mut bytes = fs::read(&largest).unwrap();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        fs::write(&largest, bytes).unwrap();

        let engine = RocksEngine::open(&folder, &Options::default()).unwrap();
        let error = engine.get(Family::Key, b"a").unwrap_err().to_string();
        assert!(error.contains("read a row of family key"), "{error}");
        assert!(engine.scan(Family::Key, b"", None).is_err());
    }
}
