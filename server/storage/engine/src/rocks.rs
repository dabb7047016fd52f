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
use mvcc::{Cursor, Engine, EngineError, Family, Fault, Read, WriteBatch};
use rocksdb::{
    BottommostLevelCompaction, ColumnFamily, CompactOptions, DB, ErrorKind, FlushOptions,
    ReadOptions, ReadTier,
};
use rustix::fs::{FlockOperation, fcntl_lock};

use crate::{
    backlog::{self, Backlog},
    fault::fault_of_message,
    gaps::Gaps,
    layout::{self, OpenError},
    manifest,
    options::{Options, database_options},
    queue::Queue,
    snapshot::{RocksSnapshot, get, multi_get, scan},
    trash,
    worker::Worker,
};

/// What RocksDB locks in the folder of a database.
const LOCK: &str = "LOCK";
/// What to do about a file that is damaged.
const DAMAGE_ADVICE: &str = "A file of this member's engine is damaged, so the member exits rather than \
                       serve wrong data. Check its disk; remove the member from the cluster, delete \
                       its data directory and add it again, or restore a snapshot if it is the \
                       only member";

/// [`mvcc::Engine`] on RocksDB.
///
/// When an engine and all its snapshots are dropped while another database is in use, its database is removed from the
/// disk: it was replaced, or was built and never switched to.
pub struct RocksEngine {
    /// Drains the queue.
    writer: Worker,
    /// RocksDB's own background flush does not fit: the call waits for the previous flush, and fails with `TryAgain`
    /// while writes are stopped.
    flusher: Worker,
    queue: Arc<Queue>,
    /// Nanoseconds that batches took to write, together.
    write_nanos: AtomicU64,
}

/// An open database. The fields are dropped in this order: the database is closed, then its folder may go.
pub(crate) struct Database {
    pub db: DB,
    gaps: [Gaps; Family::ALL.len()],
    location: Location,
}

impl Database {
    pub fn gaps(&self, family: Family) -> &Gaps {
        &self.gaps[family as usize]
    }
}

/// Where a database is on disk.
enum Location {
    Served(PathBuf),
    /// It is read-only. The lock keeps writers out, if there can be any.
    Read(
        PathBuf,
        #[expect(dead_code, reason = "the lock is held by being there")] Option<File>,
    ),
}

impl Location {
    fn path(&self) -> &Path {
        match self {
            Self::Served(path) | Self::Read(path, _) => path,
        }
    }
}

impl Drop for Location {
    fn drop(&mut self) {
        if let Self::Served(path) = self {
            layout::discard(path);
        }
    }
}

impl RocksEngine {
    fn new(db: DB, location: Location) -> Self {
        let queue = Arc::new(Queue::new(Arc::new(Database {
            db,
            gaps: Default::default(),
            location,
        })));
        let to_drain = Arc::clone(&queue);
        let to_flush = Arc::clone(&queue);
        Self {
            writer: Worker::new("engine-write", move || to_drain.drain()),
            flusher: Worker::new("engine-flush", move || flush(&to_flush)),
            queue,
            write_nanos: AtomicU64::new(0),
        }
    }

    /// Opens the engine in `folder`, and creates it if it does not exist.
    ///
    /// # Errors
    /// A folder in a newer format, a damaged one, one that another process has open, and I/O errors. Nothing is changed
    /// then.
    pub fn open(folder: &Path, options: &Options) -> Result<Self, OpenError> {
        let engine = Self::open_database(layout::database(folder)?, options)?;
        // No other process uses the folder now: it would hold the lock of the database in use.
        layout::remove_unused(folder)?;
        Ok(engine)
    }

    /// Opens a new, empty database beside the one in use in `folder`, for the state at log entry `index`; see
    /// [`RocksEngine::make_current`]. Removes what an earlier attempt at this entry left. The new database is removed too if
    /// it is dropped before the switch.
    ///
    /// # Errors
    /// When the database in use is that of the same entry, and I/O errors.
    pub fn build(folder: &Path, index: u64, options: &Options) -> Result<Self, OpenError> {
        Self::open_built(layout::create_spare_folder(folder, index)?, options)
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
        let path = layout::existing_folder(folder)?;
        let lock = path.join(LOCK);
        let lock_file = File::open(&lock).and_then(|file| {
            fcntl_lock(&file, FlockOperation::NonBlockingLockShared)?;
            Ok(file)
        });
        let lock_file = lock_file.map_err(|cause| match cause.kind() {
            io::ErrorKind::WouldBlock | io::ErrorKind::PermissionDenied => {
                OpenError::Busy { path: path.clone() }
            }
            _ => layout::io_error("lock", &lock)(cause),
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
        let (db, families) = database_options(options, false);
        let db = DB::open_cf_descriptors_read_only(&db, &path, families, false)
            .map_err(open_error(&path))?;
        let location = Location::Read(path, lock_file);
        Ok(Self::new(db, location))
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
            let mut cursor = scan(self.drained_db()?, options, family, b"", None)?;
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
        // Not every file system takes direct I/O; where it does, flushes and compactions stay out
        // of the page cache and out of the way of the log's fsyncs.
        let db = match open(&path, options, true) {
            Err(cause) if cause.to_string().contains("irect I/O") => open(&path, options, false),
            opened => opened,
        };
        let db = db.map_err(open_error(&path))?;
        let location = Location::Served(path);
        Ok(Self::new(db, location))
    }

    pub(crate) fn database(&self) -> &Database {
        self.queue.database()
    }

    pub(crate) fn db(&self) -> &DB {
        &self.database().db
    }

    /// RocksDB with all batches that were written so far.
    fn drained_db(&self) -> Result<&DB, EngineError> {
        self.drain().map(|()| self.db())
    }

    /// Waits until RocksDB has all batches that were written so far. Until the next write, a new snapshot then holds
    /// no batches in memory, and no rows that they replace on the disk.
    ///
    /// # Errors
    /// RocksDB accepts no more writes.
    pub fn drain(&self) -> Result<(), EngineError> {
        self.queue.drain()
    }

    pub(crate) fn path(&self) -> &Path {
        self.queue.database().location.path()
    }

    /// The number of background flushes and compactions that failed since the engine was opened. After one, data is
    /// missing on disk and RocksDB accepts no more writes: the process must exit.
    pub fn background_errors(&self) -> u64 {
        let errors = self
            .db()
            .property_int_value(rocksdb::properties::BACKGROUND_ERRORS);
        // The property always exists. If reading it fails, the next write reports the error.
        errors.ok().flatten().unwrap_or_default()
    }

    /// The total time spent writing batches since the engine was opened, including the waits for RocksDB when
    /// it falls behind.
    pub fn write_time(&self) -> Duration {
        Duration::from_nanos(self.write_nanos.load(Relaxed))
    }

    /// The number of files that wait for a merge beyond the usual ones, in the family that has the most.
    pub fn unmerged_files(&self) -> i32 {
        backlog::count_files(self.db())
    }

    /// Whether merges were behind at a recent write or drain. Writes that can wait should then, before all are slowed
    /// down.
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
        // A figure for metrics: a missing one is 0.
        count.ok().flatten().unwrap_or_default()
    }

    fn sum_property(&self, property: &str) -> u64 {
        family_properties(self.db(), property)
            .map(|(_, value)| value)
            .sum()
    }
}

/// A property of each family. Such figures steer flushes and pauses, and feed metrics. RocksDB's own limits hold without
/// them, so a family whose figure is missing is left out.
pub(crate) fn family_properties(db: &DB, property: &str) -> impl Iterator<Item = (Family, u64)> {
    Family::ALL.into_iter().filter_map(move |family| {
        let value = db.property_int_value_cf(handle(db, family).ok()?, property);
        Some((family, value.ok()??))
    })
}

fn open(path: &Path, options: &Options, direct: bool) -> Result<DB, rocksdb::Error> {
    let (mut db, families) = database_options(options, direct);
    db.create_if_missing(true);
    db.create_missing_column_families(true);
    trash::limit_deletions(&mut db, path);
    DB::open_cf_descriptors(&db, path, families)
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
    // A missing file was lost, or the reference to it is damaged.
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
    queue.drain()?;
    let db = &queue.database().db;
    let families: Result<Vec<_>, _> = Family::ALL
        .into_iter()
        .map(|family| handle(db, family))
        .collect();
    let mut options = FlushOptions::default();
    options.set_wait(true);
    failpoint::BEFORE_COMMIT.hit();
    let flushed = db.flush_cfs_opt(&families?, &options);
    failpoint::AFTER_COMMIT.hit();
    flushed.map_err(|cause| engine_error("flush all families", &cause))
}

/// These reads wait for RocksDB. Those of a snapshot do not.
impl Read for RocksEngine {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        get(self.drained_db()?, family, key, &ReadOptions::default())
    }

    fn multi_get(&self, family: Family, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, EngineError> {
        multi_get(self.drained_db()?, family, keys, &ReadOptions::default())
    }

    fn scan<'a>(
        &'a self,
        family: Family,
        lower: &[u8],
        upper: Option<&[u8]>,
    ) -> Result<Box<dyn Cursor + 'a>, EngineError> {
        let options = ReadOptions::default();
        scan(self.drained_db()?, options, family, lower, upper)
    }
}

impl Engine for RocksEngine {
    type Snapshot = RocksSnapshot;

    fn snapshot(&self) -> Result<RocksSnapshot, EngineError> {
        Ok(RocksSnapshot(self.queue.rows()))
    }

    fn write(&self, batch: impl Into<Arc<WriteBatch>>) -> Result<(), EngineError> {
        let began = Instant::now();
        let is_due = self.queue.push(batch.into())?;
        let took = u64::try_from(began.elapsed().as_nanos()).unwrap_or(u64::MAX);
        self.write_nanos.fetch_add(took, Relaxed);
        if is_due {
            self.writer.request()?;
        }
        Ok(())
    }

    fn flush_all(&self, wait: bool) -> Result<(), EngineError> {
        if wait {
            flush(&self.queue)
        } else {
            self.flusher.request()
        }
    }

    fn persisted(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let mut options = ReadOptions::default();
        options.set_read_tier(ReadTier::Persisted);
        get(self.db(), family, key, &options)
    }

    fn unflushed_bytes(&self) -> u64 {
        self.sum_property("rocksdb.cur-size-all-mem-tables") + self.queue.bytes() as u64
    }

    fn disk_bytes(&self) -> u64 {
        self.sum_property("rocksdb.total-sst-files-size")
    }

    fn defragment(&self) -> Result<(), EngineError> {
        failpoint::DEFRAG_BEFORE_COPY.hit();
        self.drain()?;
        let mut options = CompactOptions::default();
        // A file that holds no deleted row at the last level would be skipped otherwise. Plain `Force` would rewrite
        // the files that this call has just written.
        options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
        // RocksDB's own compactions go on beside it: writes must not wait for this one.
        options.set_exclusive_manual_compaction(false);
        for family in Family::ALL {
            let handle = handle(self.db(), family)?;
            self.db()
                .compact_range_cf_opt(handle, None::<&[u8]>, None::<&[u8]>, &options);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::{collections::BTreeMap, fs, path::PathBuf};

    use mvcc::conformance::{self, Bench};
    use tempfile::TempDir;

    use super::*;

    /// Folders of one run, and how many there are yet.
    struct OnDisk {
        root: TempDir,
        folders: usize,
    }

    impl OnDisk {
        fn folder(&mut self) -> PathBuf {
            self.folders += 1;
            self.root.path().join(self.folders.to_string())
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

    /// Copies the files of one moment. RocksDB may merge files meanwhile, so it reads until two readings are equal.
    fn copy(from: &Path, to: &Path) {
        let steady = || {
            let first = read_all(from).ok()?;
            read_all(from).ok().filter(|second| *second == first)
        };
        for (path, content) in (0..1000).find_map(|_| steady()).unwrap() {
            let target = to.join(path.strip_prefix(from).unwrap());
            fs::create_dir_all(target.parent().unwrap()).unwrap();
            fs::write(target, content).unwrap();
        }
    }

    impl Bench for OnDisk {
        type Engine = RocksEngine;

        fn open(&mut self) -> RocksEngine {
            RocksEngine::open(&self.folder(), &Options::default()).unwrap()
        }

        /// Copies the files while the engine still runs, which is what a killed process leaves. Closing the engine
        /// first would let it flush.
        fn crash(&mut self, engine: RocksEngine) -> RocksEngine {
            let old = engine.db().path().parent().unwrap().to_owned();
            let new = self.folder();
            copy(&old, &new);
            drop(engine);
            RocksEngine::open(&new, &Options::default()).unwrap()
        }
    }

    fn on_disk() -> OnDisk {
        OnDisk {
            root: tempfile::tempdir().unwrap(),
            folders: 0,
        }
    }

    #[test]
    fn rocksdb_conforms() {
        conformance::check(&mut on_disk());
    }

    #[test]
    fn a_second_process_is_refused() {
        let mut bench = on_disk();
        let folder = bench.folder();
        let _first = RocksEngine::open(&folder, &Options::default()).unwrap();
        let second = RocksEngine::open(&folder, &Options::default());
        let error = second.err().unwrap().to_string();
        assert!(error.contains("open the database"), "{error}");
        assert!(error.to_lowercase().contains("lock"), "{error}");
    }

    #[test]
    fn a_snapshot_keeps_its_database_open() {
        let mut bench = on_disk();
        let engine = bench.open();
        assert_eq!(engine.write_time(), Duration::ZERO);
        let mut batch = WriteBatch::default();
        batch.put(Family::Cur, "a", "1");
        engine.write(batch).unwrap();
        assert!(engine.write_time() > Duration::ZERO);
        let snapshot = engine.snapshot().unwrap();
        assert_eq!(engine.open_snapshots(), 1);
        engine.drain().unwrap();
        assert_eq!(engine.open_snapshots(), 2);
        drop(engine);
        let row = snapshot.get(Family::Cur, b"a").unwrap();
        assert_eq!(row.as_deref(), Some(&b"1"[..]));
    }

    /// Each batch moves a row and counts. A reader that saw a batch twice, or in part, would find another row.
    #[test]
    fn snapshots_stay_consistent_while_queue_drains() {
        const BATCHES: u32 = 5000;
        let mut bench = on_disk();
        let engine = bench.open();
        let check = || {
            let rows = engine.snapshot().unwrap();
            assert!(rows.0.batches.len() <= 256);
            let count = rows.get(Family::Meta, b"count").unwrap();
            let mut cursor = rows.scan(Family::Cur, b"", None).unwrap();
            assert_eq!(cursor.key(), count.unwrap_or_default());
            cursor.next().unwrap();
            assert!(!cursor.is_valid(), "a deleted row is visible");
        };
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                for number in (0..BATCHES).rev() {
                    let mut batch = WriteBatch::default();
                    batch.delete(Family::Cur, (number + 1).to_be_bytes());
                    batch.put(Family::Cur, number.to_be_bytes(), "");
                    batch.put(Family::Meta, "count", number.to_be_bytes());
                    engine.write(batch).unwrap();
                }
            });
            while !writer.is_finished() {
                check();
            }
        });
        check();
        engine.drain().unwrap();
        assert_eq!(engine.queue.bytes(), 0);
    }

    /// Incompressible bytes.
    fn noise(bytes: usize) -> Vec<u8> {
        let numbers = (0..bytes as u32).map(|n| n.wrapping_mul(2_654_435_761).rotate_left(n % 31));
        numbers.map(|n| (n >> 24) as u8).collect()
    }

    /// One thread requests flushes while another writes faster than RocksDB flushes. RocksDB's own background flush
    /// would wait for the previous one, and fail while writes are stopped.
    #[test]
    fn background_flush_never_blocks_caller() {
        const ROW_BYTES: usize = 1 << 20;
        const ROWS: u32 = 300;
        let mut bench = on_disk();
        let engine = bench.open();
        let value = noise(ROW_BYTES);

        std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                for row in 0..ROWS {
                    let mut batch = WriteBatch::default();
                    batch.put(Family::Key, row.to_be_bytes(), value.clone());
                    engine.write(batch).unwrap();
                }
            });
            let mut longest = Duration::ZERO;
            while !writer.is_finished() {
                let began = Instant::now();
                engine.flush_all(false).unwrap();
                longest = longest.max(began.elapsed());
                std::thread::sleep(Duration::from_millis(1));
            }
            // A flush of full memtables takes longer than this.
            assert!(longest < Duration::from_millis(200), "{longest:?}");
        });

        let last = (ROWS - 1).to_be_bytes();
        engine.flush_all(false).unwrap();
        let began = Instant::now();
        while engine.persisted(Family::Key, &last).unwrap().is_none() {
            assert!(
                began.elapsed() < Duration::from_secs(60),
                "it was not flushed"
            );
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    #[test]
    fn closed_engine_reopens_immediately() {
        let mut bench = on_disk();
        let folder = bench.folder();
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

    fn row(engine: &impl Read) -> Option<Bytes> {
        engine.get(Family::Cur, b"a").unwrap()
    }

    fn with_row(engine: RocksEngine, value: &'static str) -> RocksEngine {
        let mut batch = WriteBatch::default();
        batch.put(Family::Cur, "a", value);
        engine.write(batch).unwrap();
        engine
    }

    #[test]
    fn built_engine_replaces_the_current_one() {
        let mut bench = on_disk();
        let folder = bench.folder();
        layout::record_owner(&folder, "member 1").unwrap();
        let options = Options::default();
        let old = with_row(RocksEngine::open(&folder, &options).unwrap(), "old");
        old.flush_all(true).unwrap();
        let old_path = old.db().path().to_owned();

        let new = with_row(RocksEngine::build(&folder, 12, &options).unwrap(), "new");
        assert_eq!(row(&old).unwrap(), "old");
        let crashed = bench.folder();
        copy(&folder, &crashed);

        new.make_current().unwrap();
        let snapshot = old.snapshot().unwrap();
        drop(old);
        assert_eq!(row(&snapshot).unwrap(), "old", "a reader lost its engine");
        assert!(old_path.exists());

        // What a process leaves that died now, with both open.
        let switched = bench.folder();
        copy(&folder, &switched);
        drop(snapshot);
        assert!(
            !old_path.exists(),
            "the old database has no readers and is still there"
        );
        drop(new);

        for (folder, expected) in [(folder, "new"), (switched, "new"), (crashed, "old")] {
            let engine = RocksEngine::open(&folder, &options).unwrap();
            assert_eq!(row(&engine).unwrap(), expected);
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
        let mut bench = on_disk();
        let folder = bench.folder();
        let options = Options::default();
        let old = with_row(RocksEngine::open(&folder, &options).unwrap(), "old");
        for _ in 0..2 {
            let built = RocksEngine::build(&folder, 12, &options).unwrap();
            assert_eq!(row(&built), None, "it is not empty");
            let built = with_row(built, "new");
            let path = built.db().path().to_owned();
            built.flush_all(true).unwrap();
            drop(built);
            assert!(!path.exists());
        }
        let snapshot = old.snapshot().unwrap();
        drop(old);
        drop(snapshot);
        let old = RocksEngine::open(&folder, &options).unwrap();
        assert!(old.db().path().exists());
        // The first database is that of entry 0.
        assert!(matches!(
            RocksEngine::build(&folder, 0, &options),
            Err(OpenError::InUse { .. })
        ));
    }

    #[test]
    fn damaged_row_is_an_error() {
        let mut bench = on_disk();
        let folder = bench.folder();
        let engine = RocksEngine::open(&folder, &Options::default()).unwrap();
        let mut batch = WriteBatch::default();
        // Bytes that do not compress, so that the damage lands in them.
        let value: Vec<u8> = (0..20_000_u32)
            .map(|n| (n.wrapping_mul(2_654_435_761) >> 24) as u8)
            .collect();
        batch.put(Family::Key, "a", value);
        engine.write(batch).unwrap();
        engine.flush_all(true).unwrap();
        let path = engine.db().path().to_owned();
        drop(engine);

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
