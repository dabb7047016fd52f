//! The database: options, reads, snapshots, batches, flushes.

use std::{
    fs::File,
    io,
    path::{Path, PathBuf},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use mvcc::{Cursor, Direction, Engine, EngineError, Family, Fault, Op, Read, WriteBatch};
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, BottommostLevelCompaction, Cache, ColumnFamily,
    ColumnFamilyDescriptor, CompactOptions, DB, DBCompressionType, DBRawIterator, ErrorKind,
    FlushOptions, ReadOptions, ReadTier, Snapshot, WriteOptions,
};
use rustix::fs::{FlockOperation, fcntl_lock};
use self_cell::self_cell;

use crate::{
    fault::fault_of_message,
    flusher::Flusher,
    layout::{self, OpenError},
    manifest,
};

/// The default size of the block cache.
const DEFAULT_CACHE_BYTES: usize = 64 << 20;
/// Bytes of the memtables of all families together; past it RocksDB flushes all families.
pub const MEMTABLE_BYTES: usize = 64 << 20;
/// Writes slow down when all but one of this many memtables of a family wait for their flush, and stop at the last. With
/// RocksDB's two, any flush that begins during another one stops all writes until that has ended.
const MAX_MEMTABLES: i32 = 4;
/// More bits would cost more than the reads that they save.
const BLOOM_BITS_PER_KEY: f64 = 10.0;
/// The size of a memtable's filter, as a part of [`MEMTABLE_BYTES`]: ten bits for each of its keys, if they are small.
const MEMTABLE_FILTER_RATIO: f64 = 0.005;
/// Removes a file's blocks from the cache with the file, unless few of them are found there.
const UNCACHE_DELETED_FILES: &str = "uncache_aggressiveness=300";
/// The block size of the families that are read in long scans. A list of 1000 keys crosses a quarter as many blocks as
/// with RocksDB's 4 KiB, and each block costs a search and a cache lookup.
const SCANNED_BLOCK_BYTES: usize = 16 << 10;
/// Flush and compaction jobs together: a flush must never wait for a compaction.
const BACKGROUND_JOBS: i32 = 2;
/// The ceiling of background writes; RocksDB tunes itself below it by what is queued.
const BACKGROUND_BYTES_PER_SECOND: i64 = 256 << 20;
const REFILL_PERIOD_MICROS: i64 = 100_000;
const FAIRNESS: i32 = 10;
/// How many of RocksDB's own text logs are kept. They are rarely needed.
const INFO_LOGS: usize = 2;
const INFO_LOG_BYTES: usize = 4 << 20;

/// What RocksDB locks in the folder of a database.
const LOCK: &str = "LOCK";
/// What to do about a file that is damaged.
const REPLACE: &str = "A file of this member's engine is damaged, so the member exits rather than \
                       serve wrong data. Check its disk; remove the member from the cluster, delete \
                       its data directory and add it again, or restore a snapshot if it is the \
                       only member";

/// Resource limits that the caller sets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// Bytes of the cache of uncompressed blocks.
    pub cache_bytes: usize,
    /// Maximum number of open table files. Without a limit all of them stay open, which is faster.
    pub max_open_files: Option<i32>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            cache_bytes: DEFAULT_CACHE_BYTES,
            max_open_files: None,
        }
    }
}

/// [`mvcc::Engine`] on RocksDB.
///
/// When an engine and all its snapshots are dropped while another database is in use, its database is removed from the
/// disk: it was replaced, or was built and never switched to.
pub struct RocksEngine {
    database: Arc<Database>,
}

/// An open database. The fields are dropped in this order: the thread ends, the database is closed, its folder may go.
struct Database {
    /// Started with the first background flush.
    flusher: OnceLock<Flusher>,
    db: Arc<DB>,
    place: Location,
    /// Nanoseconds that batches took to write, together.
    write_nanos: AtomicU64,
}

impl Database {
    fn flusher(&self) -> Result<&Flusher, EngineError> {
        if self.flusher.get().is_none() {
            let started = Flusher::start(&self.db);
            let started = started.map_err(|cause| EngineError::new("start a thread", cause))?;
            // If two callers started one, the second is dropped here.
            let _ = self.flusher.set(started);
        }
        let missing = || EngineError::new("start a thread", "it is gone");
        self.flusher.get().ok_or_else(missing)
    }

    fn new(db: DB, place: Location) -> Arc<Self> {
        Arc::new(Self {
            flusher: OnceLock::new(),
            db: Arc::new(db),
            place,
            write_nanos: AtomicU64::new(0),
        })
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
        layout::switch_to(self.database.place.path())
    }

    /// Opens the engine in `folder` read-only, and changes nothing on the disk. No process can open it for writing
    /// meanwhile.
    ///
    /// # Errors
    /// As [`RocksEngine::open`]; also when a power cut tore the manifest, which the next start repairs.
    pub fn open_to_read(folder: &Path, options: &Options) -> Result<Self, OpenError> {
        let path = layout::existing_folder(folder)?;
        let lock = path.join(LOCK);
        let held = File::open(&lock).and_then(|file| {
            fcntl_lock(&file, FlockOperation::NonBlockingLockShared)?;
            Ok(file)
        });
        let held = held.map_err(|cause| match cause.kind() {
            io::ErrorKind::WouldBlock | io::ErrorKind::PermissionDenied => {
                OpenError::Busy { path: path.clone() }
            }
            _ => layout::io_error("lock", &lock)(cause),
        })?;
        if let Some(torn) = manifest::find_torn(&path).map_err(layout::io_error("read", &path))? {
            return Err(OpenError::Torn { path: torn });
        }
        Self::open_read_only(path, Some(held), options)
    }

    pub(crate) fn open_read_only(
        path: PathBuf,
        held: Option<File>,
        options: &Options,
    ) -> Result<Self, OpenError> {
        let (db, families) = database_options(options, false);
        let db = DB::open_cf_descriptors_read_only(&db, &path, families, false);
        let db = db.map_err(open_error(&path))?;
        let place = Location::Read(path, held);
        Ok(Self {
            database: Database::new(db, place),
        })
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
            let all = scan(self.db(), options, family, b"", None, Direction::Ascending);
            let mut cursor = all?;
            while cursor.is_valid() {
                rows += 1;
                cursor.next()?;
            }
        }
        Ok(rows)
    }

    fn open_database(path: PathBuf, options: &Options) -> Result<Self, OpenError> {
        let repaired = manifest::truncate_torn_end(&path);
        repaired.map_err(layout::io_error("repair the manifest in", &path))?;
        // Not every file system takes direct I/O; where it does, flushes and compactions stay out
        // of the page cache and out of the way of the log's fsyncs.
        let db = match open(&path, options, true) {
            Err(cause) if cause.to_string().contains("irect I/O") => open(&path, options, false),
            opened => opened,
        };
        let db = db.map_err(open_error(&path))?;
        let place = Location::Served(path);
        Ok(Self {
            database: Database::new(db, place),
        })
    }

    pub(crate) fn db(&self) -> &DB {
        &self.database.db
    }

    pub(crate) fn path(&self) -> &Path {
        self.database.place.path()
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

    /// The total time spent writing batches since the engine was opened, including RocksDB's write stalls when its
    /// flushes fall behind.
    pub fn write_time(&self) -> Duration {
        Duration::from_nanos(self.database.write_nanos.load(Relaxed))
    }

    /// The number of snapshots that are still held.
    pub fn open_snapshots(&self) -> u64 {
        let count = self
            .db()
            .property_int_value(rocksdb::properties::NUM_SNAPSHOTS);
        // A figure for metrics: a missing one is 0.
        count.ok().flatten().unwrap_or_default()
    }

    fn sum_of(&self, property: &str) -> u64 {
        let of = |family| {
            let handle = handle(self.db(), family)?;
            let value = self.db().property_int_value_cf(handle, property);
            value.map_err(|cause| EngineError::new(format!("read the property {property}"), cause))
        };
        // Both are figures for decisions about when to flush and for metrics: a missing one is 0.
        Family::ALL
            .into_iter()
            .filter_map(|family| of(family).ok().flatten())
            .sum()
    }
}

fn open(path: &Path, options: &Options, direct: bool) -> Result<DB, rocksdb::Error> {
    let (mut db, families) = database_options(options, direct);
    db.create_if_missing(true);
    db.create_missing_column_families(true);
    DB::open_cf_descriptors(&db, path, families)
}

fn open_error(path: &Path) -> impl FnOnce(rocksdb::Error) -> EngineError {
    let action = format!("open the database {}", path.display());
    move |cause| engine_error(action, &cause)
}

fn database_options(
    options: &Options,
    direct: bool,
) -> (rocksdb::Options, Vec<ColumnFamilyDescriptor>) {
    let mut db = rocksdb::Options::default();
    db.set_atomic_flush(true);
    db.set_max_open_files(options.max_open_files.unwrap_or(-1));
    db.set_db_write_buffer_size(MEMTABLE_BYTES);
    db.set_max_background_jobs(BACKGROUND_JOBS);
    db.set_use_direct_io_for_flush_and_compaction(direct);
    db.set_bytes_per_sync(1 << 20);
    db.set_auto_tuned_ratelimiter(BACKGROUND_BYTES_PER_SECOND, REFILL_PERIOD_MICROS, FAIRNESS);
    db.set_keep_log_file_num(INFO_LOGS);
    db.set_max_log_file_size(INFO_LOG_BYTES);
    let cache = Cache::new_lru_cache(options.cache_bytes);
    let mut families: Vec<_> = Family::ALL
        .into_iter()
        .map(|family| ColumnFamilyDescriptor::new(family.name(), family_options(family, &cache)))
        .collect();
    // RocksDB insists on a family of this name; it stays empty.
    families.push(ColumnFamilyDescriptor::new(
        rocksdb::DEFAULT_COLUMN_FAMILY_NAME,
        rocksdb::Options::default(),
    ));
    (db, families)
}

fn family_options(family: Family, cache: &Cache) -> rocksdb::Options {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(cache);
    // Indexes and filters grow with the keys, so they are kept in the cache and count against its limit. They are
    // partitioned: the whole filter of a large file exceeds a cache shard, and would be read again for each lookup.
    table.set_cache_index_and_filter_blocks(true);
    table.set_pin_l0_filter_and_index_blocks_in_cache(true);
    table.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    table.set_partition_filters(true);
    table.set_pin_top_level_index_and_filter(true);
    table.set_format_version(6);
    if matches!(family, Family::Cur | Family::Key) {
        table.set_block_size(SCANNED_BLOCK_BYTES);
    }
    if family == Family::Cur {
        // Every put asks whether its key is there.
        table.set_bloom_filter(BLOOM_BITS_PER_KEY, false);
    }
    // Blocks of deleted files would otherwise fill the cache, however small the store is. The crate has no setter for
    // this option, and a test shows that the text is understood.
    let options = rocksdb::Options::default().get_options_from_string(UNCACHE_DELETED_FILES);
    let mut options = options.unwrap_or_default();
    if family == Family::Cur {
        // Most keys are not in the memtable, and a search of it misses the processor's caches at every step.
        options.set_memtable_whole_key_filtering(true);
        options.set_memtable_prefix_bloom_ratio(MEMTABLE_FILTER_RATIO);
    }
    options.set_block_based_table_factory(&table);
    options.set_compression_type(DBCompressionType::Lz4);
    options.set_write_buffer_size(MEMTABLE_BYTES);
    options.set_max_write_buffer_number(MAX_MEMTABLES);
    options
}

fn handle(db: &DB, family: Family) -> Result<&ColumnFamily, EngineError> {
    let name = family.name();
    db.cf_handle(name)
        .ok_or_else(|| EngineError::new(format!("find the family {name}"), "it is not open"))
}

fn family_error(what: &'static str, family: Family) -> impl FnOnce(rocksdb::Error) -> EngineError {
    move |cause| {
        let action = format!("{what} of family {}", family.name());
        engine_error(action, &cause)
    }
}

/// An error with RocksDB's message, which names the file. If the data is damaged, it also says what to do.
pub(crate) fn engine_error(action: impl Into<String>, cause: &rocksdb::Error) -> EngineError {
    let message = cause.to_string();
    // A missing file was lost, or the reference to it is damaged.
    let is_damage = cause.kind() == ErrorKind::Corruption || message.contains("No such file");
    let (cause, fault) = if is_damage {
        (format!("{message}. {REPLACE}"), Fault::Data)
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
pub(crate) fn flush(db: &DB) -> Result<(), EngineError> {
    let families = Family::ALL.into_iter().map(|family| handle(db, family));
    let families: Result<Vec<_>, _> = families.collect();
    let mut options = FlushOptions::default();
    options.set_wait(true);
    failpoint::BEFORE_COMMIT.hit();
    let flushed = db.flush_cfs_opt(&families?, &options);
    failpoint::AFTER_COMMIT.hit();
    flushed.map_err(|cause| engine_error("flush all families", &cause))
}

fn get(
    db: &DB,
    family: Family,
    key: &[u8],
    options: &ReadOptions,
) -> Result<Option<Bytes>, EngineError> {
    let row = db.get_pinned_cf_opt(handle(db, family)?, key, options);
    let row = row.map_err(family_error("read a row", family))?;
    Ok(row.map(|row| Bytes::copy_from_slice(&row)))
}

fn multi_get(
    db: &DB,
    family: Family,
    keys: &[&[u8]],
    options: &ReadOptions,
) -> Result<Vec<Option<Bytes>>, EngineError> {
    let rows = db.batched_multi_get_cf_opt(handle(db, family)?, keys.iter(), false, options);
    rows.into_iter()
        .map(|row| {
            let row = row.map_err(family_error("read rows", family))?;
            Ok(row.map(|row| Bytes::copy_from_slice(&row)))
        })
        .collect()
}

fn scan<'a>(
    db: &'a DB,
    mut options: ReadOptions,
    family: Family,
    lower: &[u8],
    upper: Option<&[u8]>,
    direction: Direction,
) -> Result<Box<dyn Cursor + 'a>, EngineError> {
    if upper.is_some_and(|upper| upper <= lower) {
        // RocksDB's behaviour for crossed bounds is undefined.
        return Ok(Box::new(NoRows));
    }
    options.set_iterate_lower_bound(lower);
    if let Some(upper) = upper {
        options.set_iterate_upper_bound(upper);
    }
    let mut rows = db.raw_iterator_cf_opt(handle(db, family)?, options);
    match direction {
        Direction::Ascending => rows.seek_to_first(),
        Direction::Descending => rows.seek_to_last(),
    }
    let mut cursor = RocksCursor {
        rows,
        family,
        direction,
        valid: false,
    };
    cursor.update_valid()?;
    Ok(Box::new(cursor))
}

struct NoRows;

impl Cursor for NoRows {
    fn is_valid(&self) -> bool {
        false
    }
    fn key(&self) -> &[u8] {
        &[]
    }
    fn value(&self) -> &[u8] {
        &[]
    }
    fn next(&mut self) -> Result<(), EngineError> {
        Ok(())
    }
}

struct RocksCursor<'a> {
    rows: DBRawIterator<'a>,
    family: Family,
    direction: Direction,
    /// Cached after each move: asking RocksDB costs a noticeable part of a move.
    valid: bool,
}

impl RocksCursor<'_> {
    /// Updates `valid` after a move. An iterator that hit an error looks like one at its end; only its status differs.
    fn update_valid(&mut self) -> Result<(), EngineError> {
        self.valid = self.rows.valid();
        if self.valid {
            Ok(())
        } else {
            self.rows
                .status()
                .map_err(family_error("scan rows", self.family))
        }
    }
}

impl Cursor for RocksCursor<'_> {
    fn is_valid(&self) -> bool {
        self.valid
    }

    fn key(&self) -> &[u8] {
        self.rows.key().unwrap_or_default()
    }

    fn value(&self) -> &[u8] {
        self.rows.value().unwrap_or_default()
    }

    fn next(&mut self) -> Result<(), EngineError> {
        if !self.valid {
            return Ok(());
        }
        match self.direction {
            Direction::Ascending => self.rows.next(),
            Direction::Descending => self.rows.prev(),
        }
        self.update_valid()
    }
}

impl Read for RocksEngine {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        get(self.db(), family, key, &ReadOptions::default())
    }

    fn multi_get(&self, family: Family, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, EngineError> {
        multi_get(self.db(), family, keys, &ReadOptions::default())
    }

    fn scan<'a>(
        &'a self,
        family: Family,
        lower: &[u8],
        upper: Option<&[u8]>,
        direction: Direction,
    ) -> Result<Box<dyn Cursor + 'a>, EngineError> {
        let options = ReadOptions::default();
        scan(self.db(), options, family, lower, upper, direction)
    }
}

// The macro writes the unsafe code that ties the snapshot to the database it borrows from, so that
// the two can move together.
#[allow(unsafe_code)]
mod held {
    use super::{Arc, Database, Snapshot, self_cell};

    self_cell! {
        pub(super) struct Held {
            owner: Arc<Database>,
            #[covariant]
            dependent: Snapshot,
        }
    }
}

/// An immutable state of the database. Clones share it; the last one releases it.
#[derive(Clone)]
pub struct RocksSnapshot {
    held: Arc<held::Held>,
    fills_cache: bool,
}

impl RocksSnapshot {
    /// The same snapshot, but its reads do not fill the block cache. Use it to read everything once.
    #[must_use]
    pub fn without_cache_fill(&self) -> Self {
        Self {
            held: Arc::clone(&self.held),
            fills_cache: false,
        }
    }

    fn options(&self) -> ReadOptions {
        let mut options = ReadOptions::default();
        options.fill_cache(self.fills_cache);
        options.set_snapshot(self.held.borrow_dependent());
        options
    }

    fn db(&self) -> &DB {
        &self.held.borrow_owner().db
    }
}

impl Read for RocksSnapshot {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        get(self.db(), family, key, &self.options())
    }

    fn multi_get(&self, family: Family, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, EngineError> {
        multi_get(self.db(), family, keys, &self.options())
    }

    fn scan<'a>(
        &'a self,
        family: Family,
        lower: &[u8],
        upper: Option<&[u8]>,
        direction: Direction,
    ) -> Result<Box<dyn Cursor + 'a>, EngineError> {
        scan(self.db(), self.options(), family, lower, upper, direction)
    }
}

impl Engine for RocksEngine {
    type Snapshot = RocksSnapshot;

    fn snapshot(&self) -> Result<RocksSnapshot, EngineError> {
        let database = Arc::clone(&self.database);
        let held = held::Held::new(database, |database| database.db.snapshot());
        Ok(RocksSnapshot {
            held: Arc::new(held),
            fills_cache: true,
        })
    }

    fn write(&self, batch: &WriteBatch) -> Result<(), EngineError> {
        let mut rows = rocksdb::WriteBatch::default();
        for op in &batch.ops {
            match op {
                Op::Put { family, key, value } => {
                    rows.put_cf(handle(self.db(), *family)?, key, value);
                }
                Op::Delete { family, key } => rows.delete_cf(handle(self.db(), *family)?, key),
            }
        }
        let mut options = WriteOptions::default();
        // The raft log is the log.
        options.disable_wal(true);
        let began = Instant::now();
        let written = self.db().write_opt(rows, &options);
        let took = u64::try_from(began.elapsed().as_nanos()).unwrap_or(u64::MAX);
        self.database.write_nanos.fetch_add(took, Relaxed);
        written.map_err(|cause| engine_error("write a batch", &cause))
    }

    fn flush_all(&self, wait: bool) -> Result<(), EngineError> {
        if wait {
            flush(self.db())
        } else {
            self.database.flusher()?.request_flush()
        }
    }

    fn persisted(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let mut options = ReadOptions::default();
        options.set_read_tier(ReadTier::Persisted);
        get(self.db(), family, key, &options)
    }

    fn unflushed_bytes(&self) -> u64 {
        self.sum_of("rocksdb.cur-size-all-mem-tables")
    }

    fn disk_bytes(&self) -> u64 {
        self.sum_of("rocksdb.total-sst-files-size")
    }

    fn defragment(&self) -> Result<(), EngineError> {
        failpoint::DEFRAG_BEFORE_COPY.hit();
        let mut options = CompactOptions::default();
        // A file that holds no deleted row at the last level would be skipped otherwise.
        options.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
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

    use std::{fs, path::PathBuf};

    use mvcc::conformance::{self, Bench};
    use tempfile::TempDir;

    use super::*;

    #[test]
    fn the_option_that_is_set_as_text_exists() {
        let options = rocksdb::Options::default().get_options_from_string(UNCACHE_DELETED_FILES);
        assert!(options.is_ok());
    }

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

    fn copy(from: &Path, to: &Path) {
        fs::create_dir_all(to).unwrap();
        for entry in fs::read_dir(from).unwrap() {
            let entry = entry.unwrap();
            let target = to.join(entry.file_name());
            if entry.file_type().unwrap().is_dir() {
                copy(&entry.path(), &target);
            } else {
                fs::copy(entry.path(), target).unwrap();
            }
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
        engine.write(&batch).unwrap();
        assert!(engine.write_time() > Duration::ZERO);
        assert_eq!(engine.open_snapshots(), 0);
        let snapshot = engine.snapshot().unwrap();
        assert_eq!(engine.open_snapshots(), 1);
        drop(engine);
        let row = snapshot.get(Family::Cur, b"a").unwrap();
        assert_eq!(row.as_deref(), Some(&b"1"[..]));
    }

    /// Incompressible bytes.
    fn noise(bytes: usize) -> Vec<u8> {
        let numbers = (0..bytes as u32).map(|n| n.wrapping_mul(2_654_435_761).rotate_left(n % 31));
        numbers.map(|n| (n >> 24) as u8).collect()
    }

    /// One thread requests flushes while another writes faster than RocksDB flushes. RocksDB's own background flush
    /// would wait for the previous one, and fail while writes are stopped.
    #[test]
    fn a_background_flush_never_blocks_its_caller() {
        const ROW_BYTES: usize = 1 << 20;
        const ROWS: u32 = 300;
        let mut bench = on_disk();
        let engine = bench.open();
        let value = noise(ROW_BYTES);
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                for row in 0..ROWS {
                    let mut batch = WriteBatch::default();
                    batch.put(Family::Key, row.to_be_bytes().to_vec(), value.clone());
                    engine.write(&batch).unwrap();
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
    fn a_closed_engine_is_opened_again_at_once() {
        let mut bench = on_disk();
        let folder = bench.folder();
        for round in 0..5 {
            let engine = RocksEngine::open(&folder, &Options::default()).unwrap();
            let mut batch = WriteBatch::default();
            batch.put(Family::Key, vec![round], noise(1 << 20));
            engine.write(&batch).unwrap();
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
        engine.write(&batch).unwrap();
        engine
    }

    #[test]
    fn an_engine_that_was_built_takes_the_place_of_the_one_that_serves() {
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
            let left = fs::read_dir(&folder).unwrap();
            let left = left.filter(|entry| entry.as_ref().unwrap().path().is_dir());
            assert_eq!(left.count(), 1, "a database that is not in use was left");
            layout::record_owner(&folder, "member 1").unwrap();
            assert!(layout::record_owner(&folder, "member 2").is_err());
        }
    }

    #[test]
    fn an_engine_that_is_not_taken_leaves_nothing() {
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
    fn a_damaged_row_is_an_error_and_not_a_missing_one() {
        let mut bench = on_disk();
        let folder = bench.folder();
        let engine = RocksEngine::open(&folder, &Options::default()).unwrap();
        let mut batch = WriteBatch::default();
        // Bytes that do not compress, so that the damage lands in them.
        let value: Vec<u8> = (0..20_000_u32)
            .map(|n| (n.wrapping_mul(2_654_435_761) >> 24) as u8)
            .collect();
        batch.put(Family::Key, "a", value);
        engine.write(&batch).unwrap();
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
        assert!(
            engine
                .scan(Family::Key, b"", None, Direction::Ascending)
                .is_err()
        );
    }
}
