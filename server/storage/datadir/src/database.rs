//! Converts between a member's state and etcd's database file.

use std::{
    fs::File,
    io::{self, Write},
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context, ensure};
use bolt::{Database, Plan};
use engine::RocksEngine;
use mvcc::{Read, Store};
use process::files;
use snapshot::{State, has_intact_sum};
use state::{Applied, BucketRow, BucketSource, Members, Version};

use crate::{engine_files, failure::Damaged};

/// The buffers of a restore's engine are those of a member with this limit of its memory.
const RESTORE_MEMORY_LIMIT: u64 = 512 << 20;
/// Its block cache is small, because a restore reads most rows only once.
const RESTORE_CACHE_BYTES: usize = 16 << 20;

/// Computes the page layout of a state from the lengths of its rows.
///
/// # Errors
/// The engine fails.
pub fn plan<S: Read>(rows: &S) -> io::Result<Plan> {
    snapshot::plan(&State(rows))
}

/// Writes the state in the planned layout.
///
/// # Errors
/// The engine or the sink fails.
pub fn write<S: Read>(rows: &S, plan: Plan, sink: impl Write) -> io::Result<()> {
    snapshot::write(&State(rows), plan, sink)
}

/// The folder and the options of a member's engines: the current one, and any that is being built or was replaced.
#[derive(Clone, Debug)]
pub struct Engines {
    folder: PathBuf,
    options: engine::Options,
}

impl Engines {
    /// The engines in `folder`.
    pub fn new(folder: PathBuf) -> Self {
        Self {
            folder,
            options: engine::Options {
                max_open_files: files::descriptors_for_engine(),
                ..engine::Options::default()
            },
        }
    }

    /// The engines of the member whose data is in the folder `member`.
    pub fn of_member(member: &Path) -> Self {
        Self::new(member.join(crate::paths::ENGINE_FOLDER))
    }

    /// Sets the size of the block cache.
    pub fn with_cache(mut self, bytes: usize) -> Self {
        self.options.cache_bytes = bytes;
        self
    }

    /// Fits flushes and merges to the folder's volume, and to a limit of the memory.
    pub fn fit(mut self, memory_limit: Option<u64>) -> Self {
        self.options
            .fit(crate::folders::volume_bytes(&self.folder), memory_limit);
        self
    }

    /// [`Engines::fit`] for a command that restores a state.
    pub fn fit_to_restore(self) -> Self {
        (self.fit(Some(RESTORE_MEMORY_LIMIT))).with_cache(RESTORE_CACHE_BYTES)
    }

    /// The limits of the engines.
    pub fn options(&self) -> &engine::Options {
        &self.options
    }

    /// Whether an engine exists.
    pub fn exists(&self) -> bool {
        engine::exists(&self.folder)
    }

    /// Opens the current engine, or creates an empty one.
    ///
    /// # Errors
    /// The engine cannot be opened.
    pub fn open(&self) -> anyhow::Result<RocksEngine> {
        RocksEngine::open(&self.folder, &self.options).context("could not open the engine")
    }

    /// Builds an engine from an external state and makes it current. A crash before the end leaves the previous engine
    /// current. Open readers keep using the previous one.
    ///
    /// # Errors
    /// The database is not etcd's, or the disk fails.
    pub fn import(&self, source: &Source) -> anyhow::Result<RocksEngine> {
        let engine = self.build_from(source.applied.index, source)?;
        engine.make_current()?;
        Ok(engine)
    }

    /// Like [`Engines::import`], from rows whose last entry is `index`. It closes the engine.
    pub(crate) fn import_rows(
        &self,
        index: u64,
        rows: &impl BucketSource<Error = bolt::Error>,
    ) -> anyhow::Result<()> {
        let engine = RocksEngine::build(&self.folder, index, &self.options)?;
        state::import(&engine, rows)?;
        Ok(engine.make_current()?)
    }

    /// Deletes the current engine and builds a new one from `source`, or an empty one without a source. The caller
    /// applies entries to it up to `index`, and then makes it current.
    ///
    /// # Errors
    /// See [`Engines::import`].
    pub fn clear_and_build(
        &self,
        index: u64,
        source: Option<&Source>,
    ) -> anyhow::Result<RocksEngine> {
        engine::clear(&self.folder).context("could not delete the old engine")?;
        match source {
            Some(source) => self.build_from(index, source),
            None => Ok(RocksEngine::build(&self.folder, index, &self.options)?),
        }
    }

    /// Builds an engine from `source`, without making it current. `index` is the last entry that it will hold.
    fn build_from(&self, index: u64, source: &Source) -> anyhow::Result<RocksEngine> {
        let options = &self.options;
        Ok(match &source.content {
            Content::Database(buckets) => {
                let engine = RocksEngine::build(&self.folder, index, options)?;
                state::import(&engine, buckets)
                    .with_context(|| format!("could not take over {}", source.path.display()))?;
                engine
            }
            Content::Files => {
                let engine = RocksEngine::adopt(&self.folder, index, &source.path, options)?;
                reset_free_space(engine)?
            }
        })
    }

    /// Makes the files of an engine in another folder the current engine, for the state at entry `index`. On one file
    /// system nothing is copied.
    ///
    /// # Errors
    /// The disk fails.
    pub fn adopt(&self, other: &RocksEngine, index: u64) -> anyhow::Result<()> {
        let checkpoint = other.checkpoint()?;
        let engine = RocksEngine::adopt(&self.folder, index, checkpoint.folder(), &self.options)?;
        Ok(engine.make_current()?)
    }

    /// Deletes the current engine to free its space, and then imports. The current engine must be closed, and no later
    /// start may need it: a crash in between leaves no engine.
    ///
    /// # Errors
    /// See [`Engines::import`].
    pub fn clear_and_import(&self, source: &Source) -> anyhow::Result<RocksEngine> {
        engine::clear(&self.folder).context("could not delete the old engine")?;
        self.import(source)
    }

    /// Disk usage of engines that are not current: one being built, or a replaced one that is still read.
    ///
    /// # Errors
    /// The disk fails.
    pub fn spare_bytes(&self, open: &RocksEngine) -> io::Result<u64> {
        engine::spare_bytes(&self.folder, open.path()).map_err(io::Error::other)
    }
}

/// Resets the free space that `dbSize` reports, as a defragmentation does. The sender's value does not apply here.
fn reset_free_space(engine: RocksEngine) -> anyhow::Result<RocksEngine> {
    let engine = Arc::new(engine);
    Store::open(Arc::clone(&engine))?.record_defragmentation()?;
    Arc::into_inner(engine).context("the new engine is in use already")
}

/// An external state from which an engine can be built.
pub struct Source {
    content: Content,
    path: PathBuf,
    applied: Applied,
}

enum Content {
    /// A database in etcd's format.
    Database(Buckets),
    /// A folder with the files of another engine.
    Files,
}

impl Source {
    /// Opens and verifies a database (its checksum, or else its pages) or a folder with engine files.
    ///
    /// # Errors
    /// The data is damaged, or the file is not etcd's.
    pub fn open(path: &Path) -> anyhow::Result<Self> {
        if !path.is_dir() {
            let database = open_database(path)?;
            verify_checksum_or_pages(&database, path)?;
            return Self::of_database(database, path, true);
        }
        Ok(Self {
            content: Content::Files,
            path: path.to_owned(),
            applied: engine_files::verify(path).with_context(|| damage_error(path))?,
        })
    }

    /// Opens a database whose checksum the caller has verified. Without `has_keys`, its keys and leases are left out.
    ///
    /// # Errors
    /// The file is not etcd's.
    pub fn open_verified(path: &Path, has_keys: bool) -> anyhow::Result<Self> {
        Self::of_database(open_database(path)?, path, has_keys)
    }

    fn of_database(database: Database<File>, path: &Path, has_keys: bool) -> anyhow::Result<Self> {
        Ok(Self {
            applied: require_applied(&database)?,
            content: Content::Database(Buckets { database, has_keys }),
            path: path.to_owned(),
        })
    }

    /// The index of the state's last entry.
    pub fn last_index(&self) -> u64 {
        self.applied.index
    }

    /// Checks that the state ends with entry `index`, as its sender or manifest claims.
    ///
    /// # Errors
    /// It ends with another entry.
    pub fn check_index(&self, index: u64) -> anyhow::Result<()> {
        check_last_index(self.applied, index).with_context(|| self.path.display().to_string())
    }
}

/// Checks that the database received in `file` can replace the state: its pages are consistent, and it ends with entry
/// `index`. The checksum is ignored, because this member computed it and it cannot reveal damage at the sender. Memory
/// use is two bits for each page, plus the largest page.
///
/// # Errors
/// The database fails either check.
pub fn check_received(file: &Path, index: u64) -> anyhow::Result<()> {
    let database = open_database(file)?;
    database.check()?;
    check_last_index(require_applied(&database)?, index)
}

fn check_last_index(applied: Applied, index: u64) -> anyhow::Result<()> {
    let last = applied.index;
    ensure!(
        last == index,
        "the database ends with entry {last}, but should end with {index}"
    );
    Ok(())
}

/// etcd's database as a source of rows.
struct Buckets {
    database: Database<File>,
    has_keys: bool,
}

impl BucketSource for Buckets {
    type Error = bolt::Error;

    fn buckets(&self) -> Result<Vec<Vec<u8>>, bolt::Error> {
        self.database.buckets()
    }

    fn rows(
        &self,
        bucket: &[u8],
    ) -> Result<impl Iterator<Item = BucketRow<bolt::Error>>, bolt::Error> {
        let is_left_out = !self.has_keys && matches!(bucket, b"key" | b"lease");
        let count = if is_left_out { 0 } else { usize::MAX };
        Ok(self.database.rows(bucket)?.take(count))
    }
}

/// The result of inspecting etcd's `member/snap/db`.
pub enum EtcdDatabase {
    /// The database holds a state, which ends with this applied entry.
    State(Applied),
    /// The database holds no state: etcd stopped before it applied an entry. The text says how this was recognized.
    Nothing(&'static str),
    /// The file is damaged, with the reason.
    Damaged(anyhow::Error),
}

/// Finds out whether etcd's database `file` holds a state, without reading all its rows.
///
/// # Errors
/// Another process has the file open, or the disk fails.
pub fn inspect_etcd(file: &Path) -> anyhow::Result<EtcdDatabase> {
    let locked_file = open_and_lock(file)?;

    let inspect = || -> anyhow::Result<EtcdDatabase> {
        let database = Database::open(locked_file)?;
        let applied = read_applied(&database)?;
        if let Some(applied) = applied.filter(|applied| applied.index > 0) {
            return Ok(EtcdDatabase::State(applied));
        }
        // Without an applied index, the database counts as empty only if it also has no keys.
        match database.rows(b"key")?.next().transpose()? {
            None => Ok(EtcdDatabase::Nothing("no entry was applied to it")),
            Some(_) => require_applied(&database).map(EtcdDatabase::State),
        }
    };

    inspect().or_else(|error| {
        let io_error = error
            .chain()
            .find_map(|cause| cause.downcast_ref::<io::Error>());
        // A format error or a truncated file means damage. Any other I/O error is a failure of the disk.
        if io_error.is_none_or(|io_error| io_error.kind() == io::ErrorKind::UnexpectedEof) {
            Ok(EtcdDatabase::Damaged(error))
        } else {
            Err(error).with_context(|| read_error_text(file))
        }
    })
}

/// The members and the cluster version in etcd's database `file`.
///
/// # Errors
/// The file is damaged or unreadable.
pub fn cluster_of(file: &Path) -> anyhow::Result<(Members, Option<Version>)> {
    let database = open_database(file)?;
    let rows = |bucket: &[u8]| -> Result<Vec<_>, bolt::Error> { database.rows(bucket)?.collect() };
    let read = || -> anyhow::Result<_> {
        // Only the current members are needed, so the list of removed ones is left empty.
        let members = Members::load(rows(b"members")?.into_iter(), std::iter::empty());
        let version = state::cluster_version_of(&rows(b"cluster")?);
        Ok((members.map_err(anyhow::Error::msg)?, version))
    };
    read().with_context(|| damage_error(file))
}

/// Statistics about an intact database.
pub struct DatabaseSummary {
    /// The applied index.
    pub applied: u64,
    /// The number of buckets.
    pub buckets: usize,
    /// The number of rows in all buckets.
    pub rows: u64,
    /// Whether the file has a checksum. A file without one had only the consistency of its pages checked.
    pub has_checksum: bool,
}

/// Reads all of etcd's database `file`, and changes nothing.
///
/// # Errors
/// The file is damaged or unreadable.
pub fn check(file: &Path) -> anyhow::Result<DatabaseSummary> {
    let database = open_database(file)?;
    let has_checksum = verify_checksum_or_pages(&database, file)?;
    let buckets = database.buckets()?;
    let mut rows = 0;
    for bucket in &buckets {
        for row in database.rows(bucket)? {
            row?;
            rows += 1;
        }
    }
    Ok(DatabaseSummary {
        applied: require_applied(&database)?.index,
        buckets: buckets.len(),
        rows,
        has_checksum,
    })
}

/// Verifies a database, and returns whether it has a checksum. etcd's snapshots have a SHA-256 after the last page.
/// Without one only the pages are checked, so a changed value is not detected.
///
/// # Errors
/// The file is damaged. The error says what to do.
fn verify_checksum_or_pages(database: &Database<File>, path: &Path) -> anyhow::Result<bool> {
    let has_checksum = File::open(path)
        .and_then(|file| has_intact_sum(&file))
        .with_context(|| damage_error(path))?;
    if !has_checksum {
        database.check().with_context(|| damage_error(path))?;
    }
    Ok(has_checksum)
}

fn damage_error(path: &Path) -> Damaged {
    Damaged(format!(
        "{} is damaged. Check the disk; put the file back from a copy, or remove this member \
         from the cluster, delete its data directory and add it again",
        path.display()
    ))
}

fn require_applied(database: &Database<File>) -> anyhow::Result<Applied> {
    read_applied(database)?.context("it has no applied index; is it an etcd database?")
}

/// The last applied entry according to the `meta` bucket, if it records one.
fn read_applied(database: &Database<File>) -> anyhow::Result<Option<Applied>> {
    let meta: Result<Vec<_>, _> = database.rows(b"meta")?.collect();
    Ok(state::applied_of(&meta?))
}

fn open_database(path: &Path) -> anyhow::Result<Database<File>> {
    Database::open(open_and_lock(path)?).with_context(|| read_error_text(path))
}

/// Opens a database for reading and locks it. A running etcd holds an exclusive lock, so a shared one detects it. NFS
/// refuses an exclusive lock on a file that is open for reading (EBADF).
fn open_and_lock(path: &Path) -> anyhow::Result<File> {
    let open = || -> anyhow::Result<File> {
        let file = File::open(path)?;
        file.try_lock_shared()
            .context("another process has it open; end that etcd first")?;
        Ok(file)
    };
    open().with_context(|| read_error_text(path))
}

/// Creates an empty file in the place of etcd's database, and locks it until the result is dropped. An etcd that is
/// started on this data directory waits for that lock, even if it does not know the member's `--wal-dir`.
///
/// # Errors
/// An etcd has the file open, or the disk fails.
pub fn lock_out_etcd(path: &Path) -> anyhow::Result<File> {
    crate::create_private_folder(crate::folder_of(path))?;
    let created = File::options().append(true).create(true).open(path);
    created.with_context(|| format!("could not create {}", path.display()))?;
    open_and_lock(path)
}

fn read_error_text(path: &Path) -> String {
    format!("could not read etcd's database {}", path.display())
}
