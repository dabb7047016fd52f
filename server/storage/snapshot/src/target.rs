//! Creates the data directory: it is a draft until everything in it is durable, and is then renamed.

use std::{
    fs::{self, File, TryLockError},
    io::{self, BufRead, BufReader, BufWriter, ErrorKind, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use prost::Message;
use proto::{
    raftpb::{self, HardState},
    snappb,
};
use state::{BucketSink, CopyError, NewCluster};
use wal::{Metadata, OsVfs, SnapshotMark, Vfs, Wal};

use crate::{
    Error, Rows, Target,
    database::{DatabasePlanner, DatabaseWriter},
};

/// Where etcd and Cairn look for data, below the data directory.
const MEMBER: &str = "member";
/// The name of that folder until it is complete. Servers ignore it.
const DRAFT: &str = "member.restoring";
/// What a new file system has at its root.
const LOST_FOUND: &str = "lost+found";
/// The log, usually below [`MEMBER`].
const LOG: &str = "wal";
/// The suffix of a log outside the data directory, until it is complete.
const LOG_DRAFT: &str = ".restoring";
/// How the name of the only segment of a restored log begins.
const RESTORED_SEGMENT: &str = "0000000000000001-";
/// Mode of all files.
const FILE_MODE: u32 = 0o600;
/// Bytes that go to the database file together.
const BUFFER_BYTES: usize = 1 << 20;
/// Maximum size of a `.snap` file, which is read into memory. It holds the members, and the keys of the v2 API.
const MAX_SNAP_BYTES: u64 = 1 << 30;

impl Target {
    /// Refuses folders that hold anything but what an interrupted restore may have left.
    ///
    /// # Errors
    /// What is in the way, and what to do.
    pub fn check(&self) -> Result<(), Error> {
        let names = list_names(&self.data_dir)?;
        if names.iter().any(|name| name != DRAFT && name != LOST_FOUND) {
            return Err(Error::Occupied {
                what: "data-dir",
                path: self.data_dir.clone(),
                problem: "not empty or could not be read: name a directory that does not exist yet"
                    .to_owned(),
            });
        }
        let Some(log) = self.external_wal_dir() else {
            return Ok(());
        };
        match list_names(log)?.as_slice() {
            [] => Ok(()),
            // A restore may have crashed between placing the log and placing the data. `Draft::place_log` decides.
            [only] if only.to_string_lossy().starts_with(RESTORED_SEGMENT) => Ok(()),
            _ => Err(wal_dir_exists_error(log)),
        }
    }

    /// The folder of the log, unless it is the usual one.
    fn external_wal_dir(&self) -> Option<&Path> {
        let usual = self.data_dir.join(MEMBER).join(LOG);
        self.wal_dir.as_deref().filter(|log| *log != usual)
    }
}

fn wal_dir_exists_error(log: &Path) -> Error {
    Error::Occupied {
        what: "wal-dir",
        path: log.to_owned(),
        problem: "exists: name a directory that does not exist yet".to_owned(),
    }
}

/// Whether two files have the same bytes.
fn have_same_content(first: &Path, second: &Path) -> io::Result<bool> {
    let mut first = BufReader::with_capacity(BUFFER_BYTES, File::open(first)?);
    let mut second = BufReader::with_capacity(BUFFER_BYTES, File::open(second)?);
    loop {
        let first_bytes = first.fill_buf()?;
        let second_bytes = second.fill_buf()?;
        let length = first_bytes.len().min(second_bytes.len());
        if length == 0 || first_bytes[..length] != second_bytes[..length] {
            return Ok(first_bytes.is_empty() && second_bytes.is_empty());
        }
        first.consume(length);
        second.consume(length);
    }
}

/// The names in a folder; none if it does not exist.
fn list_names(folder: &Path) -> Result<Vec<std::ffi::OsString>, Error> {
    let list = || -> io::Result<Vec<_>> {
        fs::read_dir(folder)?
            .map(|entry| Ok(entry?.file_name()))
            .collect()
    };
    match list() {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        listed => listed.map_err(Error::disk("look into", folder)),
    }
}

/// A data directory under construction. If it is dropped before it is complete, it removes everything that it created.
pub(crate) struct Draft<'a> {
    target: &'a Target,
    vfs: Arc<OsVfs>,
    folder: PathBuf,
    /// Locks the folder, so that no two restores write to it.
    _lock: File,
    /// Where the log is written.
    log: PathBuf,
    /// Whether a log outside the data directory has been renamed into place.
    is_log_placed: bool,
    /// Whether the data directory was made, too.
    created_data_dir: bool,
    is_installed: bool,
}

impl<'a> Draft<'a> {
    /// Begins, and removes what an interrupted restore has left.
    pub fn begin(target: &'a Target) -> Result<Self, Error> {
        let vfs = Arc::new(OsVfs::new());
        let folder = target.data_dir.join(DRAFT);
        let created_data_dir = !target.data_dir.exists();
        let failed = |action| Error::disk(action, &*folder);
        vfs.create_dir(&folder).map_err(failed("create"))?;

        let lock = File::open(&folder).map_err(failed("open"))?;
        if let Err(TryLockError::WouldBlock) = lock.try_lock() {
            return Err(Error::Occupied {
                what: "data-dir",
                path: target.data_dir.clone(),
                problem: "is in use: another restore writes to it".to_owned(),
            });
        }

        let log = match target.external_wal_dir() {
            None => folder.join(LOG),
            Some(log) => {
                let mut draft = log.as_os_str().to_owned();
                draft.push(LOG_DRAFT);
                PathBuf::from(draft)
            }
        };

        // The folder itself stays, since it is what is locked.
        let leftovers = list_names(&folder)?
            .into_iter()
            .map(|name| folder.join(name));
        for path in leftovers.chain([log.clone()]) {
            remove(&path).map_err(Error::disk("remove", &*path))?;
        }

        Ok(Self {
            target,
            vfs,
            folder,
            _lock: lock,
            log,
            is_log_placed: false,
            created_data_dir,
            is_installed: false,
        })
    }

    /// Writes everything and puts it in place. Returns the newest revision.
    pub fn write_and_install<R: Rows>(
        mut self,
        rows: &R,
        new_cluster: &NewCluster,
        metadata: Metadata,
    ) -> Result<i64, Error> {
        let snap = self.folder.join("snap");
        let create_dir = |folder: &Path| {
            self.vfs
                .create_dir(folder)
                .map_err(Error::disk("create", folder))
        };
        create_dir(&snap)?;
        if let Some(parent) = self.log.parent() {
            create_dir(parent)?;
        }

        let revision = self.write_database(rows, new_cluster, &snap.join("db"))?;
        failpoint::RESTORE_AFTER_DATABASE.hit();

        let snapshot = state::bootstrap_snapshot(&new_cluster.members, new_cluster.applied);
        write_snap(&snapshot, &snap).map_err(Error::disk("write to", &*snap))?;
        self.sync(&snap)?;
        self.sync(&self.folder)?;

        self.write_log(new_cluster, metadata)?;
        failpoint::RESTORE_BEFORE_RENAME.hit();

        if let Some(log) = self.target.external_wal_dir() {
            // Before the data. Both etcd and Cairn refuse to start on a log without its snapshot, but etcd would treat
            // data without a log as a new cluster.
            self.place_log(log)?;
            self.sync(log.parent().unwrap_or(log))?;
            failpoint::RESTORE_AFTER_LOG_RENAME.hit();
        }

        self.rename(&self.folder, &self.target.data_dir.join(MEMBER))?;
        self.is_installed = true;
        failpoint::RESTORE_BEFORE_DIR_SYNC.hit();
        self.sync(&self.target.data_dir)?;
        Ok(revision)
    }

    fn write_database<R: Rows>(
        &self,
        rows: &R,
        new_cluster: &NewCluster,
        path: &Path,
    ) -> Result<i64, Error> {
        let failed = |source| Error::disk("write", path)(source);
        let mut planner = DatabasePlanner::begin();
        copy_rows(rows, new_cluster, &mut planner, path)?;
        let plan = planner.finish().map_err(failed)?;
        self.check_free_space(plan.file_bytes())?;
        let file = create_private_file(path).map_err(failed)?;
        let buffer = BufWriter::with_capacity(BUFFER_BYTES, &file);
        let mut writer = DatabaseWriter::begin(plan, buffer).map_err(failed)?;
        let revision = copy_rows(rows, new_cluster, &mut writer, path)?;
        writer.finish().map_err(failed)?;
        file.sync_all().map_err(failed)?;
        Ok(revision)
    }

    /// Refuses a disk that is too small before it is filled.
    fn check_free_space(&self, database_bytes: u64) -> Result<(), Error> {
        let free_in = |folder: &Path| {
            self.vfs
                .free_bytes(folder)
                .map_err(Error::disk("check the free space in", folder))
        };
        // The segment with the snapshot record is created before the first segment is deleted.
        let log_bytes = 2 * wal::SEGMENT_BYTES;
        let (needed, wal_parent) = match self.target.external_wal_dir().and(self.log.parent()) {
            None => (database_bytes + log_bytes, None),
            Some(parent) => (database_bytes, Some(parent)),
        };
        let requirements = [(&*self.folder, needed)].into_iter();
        for (folder, needed) in requirements.chain(wal_parent.map(|parent| (parent, log_bytes))) {
            let free = free_in(folder)?;
            if free < needed {
                return Err(Error::NoSpace {
                    path: folder.parent().unwrap_or(folder).to_owned(),
                    needed,
                    free,
                });
            }
        }
        Ok(())
    }

    /// Writes a log that begins with the snapshot.
    fn write_log(&self, new_cluster: &NewCluster, metadata: Metadata) -> Result<(), Error> {
        let options = wal::Options {
            prepare_ahead: false,
            ..wal::Options::default()
        };
        let mark = SnapshotMark {
            index: new_cluster.applied.index,
            term: new_cluster.applied.term,
        };
        let hard_state = HardState {
            term: Some(mark.term),
            vote: Some(0),
            commit: Some(mark.index),
        };
        let mut log = Wal::create(Arc::clone(&self.vfs), &self.log, metadata, options)?;
        log.restart_at(mark, new_cluster.members.conf_state(), &hard_state)?;
        log.release(mark.index)?;
        Ok(())
    }

    /// Renames the new log to `log`. If an interrupted restore has put the same bytes there, they stay instead. Any other
    /// log belongs to a member, and is refused.
    fn place_log(&mut self, log: &Path) -> Result<(), Error> {
        let existing = list_names(log)?;
        if existing.is_empty() {
            self.rename(&self.log, log)?;
            self.is_log_placed = true;
            return Ok(());
        }
        if existing != list_names(&self.log)? {
            return Err(wal_dir_exists_error(log));
        }
        for name in existing {
            let same = have_same_content(&self.log.join(&name), &log.join(&name));
            if !same.map_err(Error::disk("read", log))? {
                return Err(wal_dir_exists_error(log));
            }
        }
        remove(&self.log).map_err(Error::disk("remove", &*self.log))
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), Error> {
        fs::rename(from, to).map_err(Error::disk("put in place", to))
    }

    fn sync(&self, folder: &Path) -> Result<(), Error> {
        self.vfs
            .sync_dir(folder)
            .map_err(Error::disk("sync", folder))
    }
}

impl Drop for Draft<'_> {
    fn drop(&mut self) {
        if self.is_installed {
            return;
        }
        // The next restore removes what cannot be removed now.
        let _ = remove(&self.log);
        if let Some(log) = self
            .target
            .external_wal_dir()
            .filter(|_| self.is_log_placed)
        {
            let _ = remove(log);
        }
        let _ = remove(&self.folder);
        if self.created_data_dir {
            let _ = fs::remove_dir(&self.target.data_dir);
        }
    }
}

/// Copies the rows with the changes that make them those of a new cluster.
fn copy_rows<R: Rows, K: BucketSink<Error = bolt::Error>>(
    rows: &R,
    new_cluster: &NewCluster,
    sink: &mut K,
    path: &Path,
) -> Result<i64, Error> {
    let failed = |error: CopyError<bolt::Error>| match error {
        CopyError::Outside(bolt::Error::Io { source, .. }) => Error::disk("write", path)(source),
        error => Error::Rows(error.to_string()),
    };
    let mut rewriting_sink = new_cluster.into_sink(sink);
    rows.copy_to(&mut rewriting_sink)
        .map_err(|error| failed(error.flatten()))?;
    rewriting_sink.finish().map_err(failed)
}

fn remove(path: &Path) -> io::Result<()> {
    let removed = if path.is_dir() {
        fs::remove_dir_all(path)
    } else {
        fs::remove_file(path)
    };
    match removed {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Creates a file that only its owner can read, as etcd does: it holds password hashes.
fn create_private_file(path: &Path) -> io::Result<File> {
    File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(FILE_MODE)
        .open(path)
}

/// Writes etcd's `.snap` file into `folder`: an etcd looks for one for each snapshot that its log names.
///
/// # Errors
/// I/O errors.
pub fn write_snap(snapshot: &raftpb::Snapshot, folder: &Path) -> io::Result<()> {
    let metadata = snapshot.metadata.clone().unwrap_or_default();
    let term = metadata.term();
    let index = metadata.index();
    let data = snapshot.encode_to_vec();
    let framed = snappb::Snapshot {
        crc: Some(crc32c::crc32c(&data)),
        data: Some(data.into()),
    };
    let mut file = create_private_file(&snap_path(SnapshotMark { index, term }, folder))?;
    file.write_all(&framed.encode_to_vec())?;
    file.sync_all()
}

/// Reads etcd's `.snap` file for a snapshot record of its log. `None` if it is missing or damaged: etcd skips such a
/// file too.
///
/// # Errors
/// I/O errors, and a file of more than 1 GiB.
pub fn read_snap(mark: SnapshotMark, folder: &Path) -> io::Result<Option<raftpb::Snapshot>> {
    let path = snap_path(mark, folder);
    let bytes = match fs::metadata(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Ok(file) if file.len() > MAX_SNAP_BYTES => return Err(ErrorKind::FileTooLarge.into()),
        _ => fs::read(&path)?,
    };
    let framed = snappb::Snapshot::decode(&bytes[..]).unwrap_or_default();
    let data = framed
        .data
        .filter(|data| framed.crc == Some(crc32c::crc32c(data)));
    Ok(data.and_then(|data| raftpb::Snapshot::decode(data).ok()))
}

fn snap_path(SnapshotMark { index, term }: SnapshotMark, folder: &Path) -> PathBuf {
    folder.join(format!("{term:016x}-{index:016x}.snap"))
}
