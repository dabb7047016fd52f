//! etcd's database file, made of a state and made into one.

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
use restore::{State, has_intact_sum};
use state::{Applied, BucketRow, BucketSource};

use crate::{engine_files, failure::Damaged, files};

/// Lays a state out, by the lengths of its rows.
///
/// # Errors
/// The engine's.
pub(crate) fn plan<S: Read>(rows: &S) -> io::Result<Plan> {
    restore::plan(&State(rows))
}

/// Writes the state as it was laid out.
///
/// # Errors
/// The engine's, and the sink's.
pub(crate) fn write<S: Read>(rows: &S, plan: Plan, sink: impl Write) -> io::Result<()> {
    restore::write(&State(rows), plan, sink)
}

/// Where a member's engines are, and how they are opened.
#[derive(Clone, Debug)]
pub(crate) struct Engines {
    folder: PathBuf,
    options: engine::Options,
}

impl Engines {
    pub fn new(folder: PathBuf) -> Self {
        Self {
            folder,
            options: engine::Options {
                max_open_files: files::for_engine(),
                ..engine::Options::default()
            },
        }
    }

    /// The same with a block cache of this size.
    pub fn with_cache(mut self, bytes: usize) -> Self {
        self.options.cache_bytes = bytes;
        self
    }

    /// Whether there is one.
    pub fn exists(&self) -> bool {
        engine::exists(&self.folder)
    }

    /// Opens the one in use; makes an empty one when there is none.
    ///
    /// # Errors
    /// Why it cannot be opened.
    pub fn open(&self) -> anyhow::Result<RocksEngine> {
        RocksEngine::open(&self.folder, &self.options).context("could not open the engine")
    }

    /// Makes an engine of a state from elsewhere and puts it in use. A crash before the end leaves the one that
    /// was in use, which serves its readers on.
    ///
    /// # Errors
    /// A database that is not etcd's, and what the disk refuses.
    pub fn import(&self, source: &Source) -> anyhow::Result<RocksEngine> {
        let (index, options) = (source.applied.index, &self.options);
        let engine = match &source.content {
            Content::Database(database) => {
                let engine = RocksEngine::build(&self.folder, index, options)?;
                state::import(&engine, &Tables(database))
                    .with_context(|| format!("could not take over {}", source.path.display()))?;
                engine
            }
            Content::Files => {
                let engine = RocksEngine::adopt(&self.folder, index, &source.path, options)?;
                without_free_space(engine)?
            }
        };
        engine.switch()?;
        Ok(engine)
    }

    /// Does the same where no start goes on from the one in use any more, which must be closed: it goes
    /// first, so that its room is there.
    ///
    /// # Errors
    /// As [`Engines::import`]'s.
    pub fn import_alone(&self, source: &Source) -> anyhow::Result<RocksEngine> {
        engine::clear(&self.folder).context("could not make room for another engine")?;
        self.import(source)
    }

    /// Bytes that engines take which are not in use: one that is being made, or was replaced and is still
    /// read.
    ///
    /// # Errors
    /// The disk's.
    pub fn spare_bytes(&self) -> io::Result<u64> {
        engine::spare_bytes(&self.folder).map_err(io::Error::other)
    }
}

/// Resets the free space in `dbSize`, which is the only thing in an engine that depends on the member, as an import does.
fn without_free_space(engine: RocksEngine) -> anyhow::Result<RocksEngine> {
    let engine = Arc::new(engine);
    Store::open(Arc::clone(&engine))?.defragmented()?;
    Arc::into_inner(engine).context("the new engine is in use already")
}

/// A state from elsewhere that an engine can be made of.
pub(crate) struct Source {
    content: Content,
    path: PathBuf,
    applied: Applied,
}

enum Content {
    /// A database of etcd's form.
    Database(Database<File>),
    /// A folder with the files of another engine.
    Files,
}

impl Source {
    /// Reads all of a database, as [`verify`] does, or of a folder with engine files.
    ///
    /// # Errors
    /// What is damaged, and a file that is not etcd's.
    pub fn open(path: &Path) -> anyhow::Result<Self> {
        let (content, applied) = if path.is_dir() {
            let applied = engine_files::verify(path).with_context(|| damaged(path))?;
            (Content::Files, applied)
        } else {
            let database = open(path)?;
            verify(&database, path)?;
            let applied = applied_in(&database)?;
            (Content::Database(database), applied)
        };
        Ok(Self {
            content,
            path: path.to_owned(),
            applied,
        })
    }

    /// Refuses a state that does not stand for entry `index`, as somebody else says that it does.
    ///
    /// # Errors
    /// What it stands for.
    pub fn stands_for(&self, index: u64) -> anyhow::Result<()> {
        ends_at(self.applied, index).with_context(|| self.path.display().to_string())
    }
}

/// Looks whether the database that another member has sent, as `file`, can take the place of the state: its
/// pages fit each other, and it ends with entry `index`. Memory is bounded by two bits for each page, and
/// the longest one. A checksum that was made here says nothing of what was sent.
///
/// # Errors
/// Why it cannot.
pub(crate) fn check_sent(file: &Path, index: u64) -> anyhow::Result<()> {
    let database = open(file)?;
    database.check()?;
    ends_at(applied_in(&database)?, index)
}

fn ends_at(applied: Applied, index: u64) -> anyhow::Result<()> {
    let found = applied.index;
    ensure!(
        found == index,
        "the database ends with entry {found}, and is said to end with {index}"
    );
    Ok(())
}

/// etcd's database as a source of rows.
struct Tables<'a>(&'a Database<File>);

impl BucketSource for Tables<'_> {
    type Error = bolt::Error;

    fn buckets(&self) -> Result<Vec<Vec<u8>>, bolt::Error> {
        self.0.buckets()
    }

    fn rows(
        &self,
        bucket: &[u8],
    ) -> Result<impl Iterator<Item = BucketRow<bolt::Error>>, bolt::Error> {
        self.0.rows(bucket)
    }
}

/// What an etcd's `member/snap/db` holds.
pub(crate) enum Left {
    /// A state.
    State(Applied),
    /// No state: the etcd ended before it applied an entry. The text says how this was recognized.
    Nothing(&'static str),
    /// The file is damaged, with the reason.
    Damaged(anyhow::Error),
}

/// Reads the applied index of etcd's database `file`, and no other rows.
///
/// # Errors
/// When another process has it open, or the disk refuses.
pub(crate) fn left(file: &Path) -> anyhow::Result<Left> {
    let opened = lock(file)?;
    if opened.metadata()?.len() == 0 {
        return Ok(Left::Nothing("it is empty"));
    }
    let look = || -> anyhow::Result<Left> {
        let database = Database::open(opened)?;
        let applied = meta_of(&database)?;
        if let Some(applied) = applied.filter(|applied| applied.index > 0) {
            return Ok(Left::State(applied));
        }
        match database.rows(b"key")?.next().transpose()? {
            None => Ok(Left::Nothing("no entry was applied to it")),
            Some(_) => applied_in(&database).map(Left::State),
        }
    };
    look().or_else(|error| {
        let cause = error
            .chain()
            .find_map(|cause| cause.downcast_ref::<io::Error>());
        // A truncated file is damaged. Any other I/O error is the disk's.
        if cause.is_none_or(|cause| cause.kind() == io::ErrorKind::UnexpectedEof) {
            Ok(Left::Damaged(error))
        } else {
            Err(error).with_context(|| unread(file))
        }
    })
}

/// What is in a database that is whole.
pub(crate) struct Checked {
    /// The last entry.
    pub applied: u64,
    pub buckets: usize,
    pub rows: u64,
    /// Whether it has a checksum, or only pages that fit each other.
    pub summed: bool,
}

/// Reads all of etcd's database `file`, and changes nothing.
///
/// # Errors
/// What is damaged, or that it cannot be read.
pub(crate) fn check(file: &Path) -> anyhow::Result<Checked> {
    let database = open(file)?;
    let summed = verify(&database, file)?;
    let buckets = database.buckets()?;
    let mut rows = 0;
    for bucket in &buckets {
        for row in database.rows(bucket)? {
            row?;
            rows += 1;
        }
    }
    Ok(Checked {
        applied: applied_in(&database)?.index,
        buckets: buckets.len(),
        rows,
        summed,
    })
}

/// Reads all of the database that `file` holds and compares it with its checksum, when it has one
/// as etcd's snapshots have: a SHA-256 behind the last page. Without one the pages are checked, and
/// a value that has changed is not seen. Says whether there is one.
///
/// # Errors
/// What does not fit, and what to do.
pub(crate) fn verify(database: &Database<File>, path: &Path) -> anyhow::Result<bool> {
    let summed = File::open(path).and_then(|file| has_intact_sum(&file));
    let summed = summed.with_context(|| damaged(path))?;
    if !summed {
        database.check().with_context(|| damaged(path))?;
    }
    Ok(summed)
}

fn damaged(path: &Path) -> Damaged {
    Damaged(format!(
        "{} is damaged. Check the disk; put the file back from a copy, or remove this member \
         from the cluster, delete its data directory and add it again",
        path.display()
    ))
}

fn applied_in(database: &Database<File>) -> anyhow::Result<Applied> {
    meta_of(database)?.context("it says nothing of the entries in it; is it etcd's?")
}

fn meta_of(database: &Database<File>) -> anyhow::Result<Option<Applied>> {
    let meta: Result<Vec<_>, _> = database.rows(b"meta")?.collect();
    Ok(state::applied_of(&meta?))
}

fn open(path: &Path) -> anyhow::Result<Database<File>> {
    Database::open(lock(path)?).with_context(|| unread(path))
}

/// Opens a database for reading and locks it. A running etcd holds an exclusive lock, so a shared one detects it. NFS
/// refuses an exclusive lock on a file that is open for reading (EBADF).
fn lock(path: &Path) -> anyhow::Result<File> {
    let open = || -> anyhow::Result<File> {
        let file = File::open(path)?;
        file.try_lock_shared()
            .context("another process has it open; end that etcd first")?;
        Ok(file)
    };
    open().with_context(|| unread(path))
}

fn unread(path: &Path) -> String {
    format!("could not read etcd's database {}", path.display())
}
