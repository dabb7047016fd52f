//! Creates the data directory. It is staged under a temporary name, and renamed once it is durable.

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
use state::{Applied, BucketSink, CopyError, Members, NewCluster};
use wal::{Metadata, OsVfs, SnapshotMark, Vfs, Wal};

use crate::{
    Error, Rows, Snapshot, Target,
    database::{DatabasePlanner, DatabaseWriter},
};

/// Where etcd and Cairn look for data, below the data directory.
const MEMBER_DIR: &str = "member";
/// The name of that folder until it is complete.
pub const STAGING_DIR: &str = "member.restoring";
/// A new file system has this folder at its root, and still counts as empty.
const LOST_FOUND: &str = "lost+found";
/// The folder of the write-ahead log, usually below [`MEMBER_DIR`].
const WAL_DIR: &str = "wal";
/// The folder of the database and of the `.snap` file, below [`MEMBER_DIR`].
const SNAP_DIR: &str = "snap";
/// The suffix of a log outside the data directory, until it is complete.
const WAL_STAGING_SUFFIX: &str = ".restoring";
/// A restored log has a single segment, whose file name begins with this sequence number.
const RESTORED_SEGMENT_PREFIX: &str = "0000000000000001-";
/// Mode of all files.
const FILE_MODE: u32 = 0o600;
/// The size of the buffers for writing the database and for comparing files.
const BUFFER_BYTES: usize = 1 << 20;
/// Maximum size of a `.snap` file, which is read into memory. It holds the members, and the keys of the v2 API.
const MAX_SNAP_BYTES: u64 = 1 << 30;

impl Target {
    /// Checks that the target folders are empty, apart from the leftovers of an interrupted restore.
    ///
    /// # Errors
    /// What is in the way, and what to do.
    pub fn check(&self) -> Result<(), Error> {
        let names = list_names(&self.data_dir)?;
        if names
            .iter()
            .any(|name| name != STAGING_DIR && name != LOST_FOUND)
        {
            return Err(Error::Occupied {
                what: "data-dir",
                path: self.data_dir.clone(),
                // This begins with etcdutl's wording.
                problem: "not empty or could not be read: name a directory that does not exist yet"
                    .to_owned(),
            });
        }
        let Some(wal_dir) = self.external_wal_dir() else {
            return Ok(());
        };
        match list_names(wal_dir)?.as_slice() {
            [] => Ok(()),
            // A restore may have crashed between installing the WAL and the data. `StagingDir::install_wal` checks
            // whether this segment is such a leftover.
            [only] if only.to_string_lossy().starts_with(RESTORED_SEGMENT_PREFIX) => Ok(()),
            _ => Err(wal_dir_exists_error(wal_dir)),
        }
    }

    /// The configured WAL directory; `None` if there is none, or if it is the default one in the data directory.
    fn external_wal_dir(&self) -> Option<&Path> {
        let default_wal_dir = self.data_dir.join(MEMBER_DIR).join(WAL_DIR);
        self.wal_dir
            .as_deref()
            .filter(|wal_dir| *wal_dir != default_wal_dir)
    }
}

/// Creates the log of a new cluster's member in `folder`. It begins after a state that ends with `applied`. A crash
/// may leave it incomplete, so give `folder` its final name afterwards.
///
/// # Errors
/// The disk fails.
pub fn write_log(
    folder: &Path,
    members: &Members,
    applied: Applied,
    metadata: Metadata,
) -> Result<(), Error> {
    let options = wal::Options {
        // Nothing more is appended here, so no next segment is prepared.
        prepare_ahead: false,
        ..wal::Options::default()
    };
    let Applied { index, term } = applied;
    let hard_state = HardState {
        term: Some(term),
        vote: Some(0),
        commit: Some(index),
    };
    let mut log = Wal::create(Arc::new(OsVfs::new()), folder, metadata, options)?;
    log.restart_at(
        SnapshotMark { index, term },
        members.conf_state(),
        &hard_state,
    )?;
    // `restart_at` has begun a second segment. This deletes the first one.
    log.release(index)?;
    Ok(())
}

fn wal_dir_exists_error(wal_dir: &Path) -> Error {
    Error::Occupied {
        what: "wal-dir",
        path: wal_dir.to_owned(),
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
        // Stop at the end of either file or at a difference. The files are equal only if both have ended.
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
pub struct StagingDir<'a> {
    target: &'a Target,
    vfs: Arc<OsVfs>,
    /// The temporary name of `member/`, which is renamed when it is complete.
    staged_member_dir: PathBuf,
    /// Locks the folder, so that no two restores write to it.
    _lock: File,
    /// The temporary WAL directory: inside `staged_member_dir`, or next to an external WAL directory.
    staged_wal_dir: PathBuf,
    /// Whether a log outside the data directory has been renamed into place.
    is_wal_installed: bool,
    /// Whether this restore created the data directory, and so must remove it after a failure.
    created_data_dir: bool,
    is_member_dir_installed: bool,
}

impl<'a> StagingDir<'a> {
    /// Creates and locks the staging folder, and removes the leftovers of an interrupted restore.
    pub(crate) fn begin(target: &'a Target) -> Result<Self, Error> {
        let vfs = Arc::new(OsVfs::new());
        let staged_member_dir = target.data_dir.join(STAGING_DIR);
        let created_data_dir = !target.data_dir.exists();
        let failed = |action| Error::disk(action, &*staged_member_dir);
        vfs.create_dir(&staged_member_dir)
            .map_err(failed("create"))?;

        let lock = File::open(&staged_member_dir).map_err(failed("open"))?;
        // Other errors are ignored, because some file systems do not support locks.
        if let Err(TryLockError::WouldBlock) = lock.try_lock() {
            return Err(Error::Occupied {
                what: "data-dir",
                path: target.data_dir.clone(),
                problem: "is in use: another restore writes to it".to_owned(),
            });
        }

        let staged_wal_dir = match target.external_wal_dir() {
            None => staged_member_dir.join(WAL_DIR),
            Some(wal_dir) => {
                let mut path = wal_dir.as_os_str().to_owned();
                path.push(WAL_STAGING_SUFFIX);
                PathBuf::from(path)
            }
        };

        // Only the content of the folder is removed, because the lock is on the folder itself.
        let leftovers = list_names(&staged_member_dir)?
            .into_iter()
            .map(|name| staged_member_dir.join(name));
        for path in leftovers.chain([staged_wal_dir.clone()]) {
            remove(&path).map_err(Error::disk("remove", &*path))?;
        }

        Ok(Self {
            target,
            vfs,
            staged_member_dir,
            _lock: lock,
            staged_wal_dir,
            is_wal_installed: false,
            created_data_dir,
            is_member_dir_installed: false,
        })
    }

    /// The temporary name of the member's folder.
    pub fn member_dir(&self) -> &Path {
        &self.staged_member_dir
    }

    /// Writes the state, the `.snap` file and the WAL, then renames them into place. Returns the newest revision.
    pub(crate) fn write_and_install(
        mut self,
        write_state: impl FnOnce(&Self, &NewCluster) -> Result<i64, Error>,
        new_cluster: &NewCluster,
        metadata: Metadata,
    ) -> Result<i64, Error> {
        let snap_dir = self.staged_member_dir.join(SNAP_DIR);
        let create_dir = |folder: &Path| {
            self.vfs
                .create_dir(folder)
                .map_err(Error::disk("create", folder))
        };
        create_dir(&snap_dir)?;
        if let Some(parent) = self.staged_wal_dir.parent() {
            create_dir(parent)?;
        }

        let revision = write_state(&self, new_cluster)?;
        failpoint::RESTORE_AFTER_DATABASE.hit();

        let snapshot = state::bootstrap_snapshot(&new_cluster.members, new_cluster.applied);
        write_snap(&snapshot, &snap_dir).map_err(Error::disk("write to", &*snap_dir))?;
        self.sync(&snap_dir)?;
        self.sync(&self.staged_member_dir)?;

        write_log(
            &self.staged_wal_dir,
            &new_cluster.members,
            new_cluster.applied,
            metadata,
        )?;
        failpoint::RESTORE_BEFORE_RENAME.hit();

        if let Some(wal_dir) = self.target.external_wal_dir() {
            // The log is installed before the data. After a crash in between, etcd and Cairn refuse to start on a log
            // without its snapshot, whereas etcd would treat data without a log as a new cluster.
            self.install_wal(wal_dir)?;
            self.sync(wal_dir.parent().unwrap_or(wal_dir))?;
            failpoint::RESTORE_AFTER_LOG_RENAME.hit();
        }

        self.rename(
            &self.staged_member_dir,
            &self.target.data_dir.join(MEMBER_DIR),
        )?;
        self.is_member_dir_installed = true;
        failpoint::RESTORE_BEFORE_DIR_SYNC.hit();
        self.sync(&self.target.data_dir)?;
        Ok(revision)
    }

    /// Writes the database in two passes, one to plan its layout and one to fill it. Returns the newest revision.
    pub(crate) fn write_database(
        &self,
        snapshot: &Snapshot,
        new_cluster: &NewCluster,
    ) -> Result<i64, Error> {
        let rows = new_cluster.rewrite(snapshot)?;
        let path = &self.staged_member_dir.join(SNAP_DIR).join("db");
        let failed = |source| Error::disk("write", path)(source);
        let mut planner = DatabasePlanner::begin();
        copy_rows(&rows, &mut planner, path)?;
        let plan = planner.finish().map_err(failed)?;
        self.check_free_space(plan.file_bytes())?;
        let file = create_private_file(path).map_err(failed)?;
        let buffer = BufWriter::with_capacity(BUFFER_BYTES, &file);
        let mut writer = DatabaseWriter::begin(plan, buffer).map_err(failed)?;
        copy_rows(&rows, &mut writer, path)?;
        writer.finish().map_err(failed)?;
        file.sync_all().map_err(failed)?;
        Ok(rows.revision)
    }

    /// Checks that the database and the log will fit, before anything fills the disk.
    ///
    /// # Errors
    /// They will not.
    pub fn check_free_space(&self, database_bytes: u64) -> Result<(), Error> {
        let free_in = |folder: &Path| {
            self.vfs
                .free_bytes(folder)
                .map_err(Error::disk("check the free space in", folder))
        };
        // The segment with the snapshot record is created before the first segment is deleted.
        let log_bytes = 2 * wal::SEGMENT_BYTES;
        let mut requirements = Vec::new();
        match self
            .target
            .external_wal_dir()
            .and(self.staged_wal_dir.parent())
        {
            None => requirements.push((&*self.staged_member_dir, database_bytes + log_bytes)),
            // An external log may be on another disk.
            Some(wal_parent) => requirements.extend([
                (&*self.staged_member_dir, database_bytes),
                (wal_parent, log_bytes),
            ]),
        }
        for (folder, needed) in requirements {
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

    /// Renames the staged WAL to `wal_dir`. If an interrupted restore has already put an identical log there,
    /// that one is kept. Any other log there belongs to a member, and is an error.
    fn install_wal(&mut self, wal_dir: &Path) -> Result<(), Error> {
        let existing = list_names(wal_dir)?;
        if existing.is_empty() {
            self.rename(&self.staged_wal_dir, wal_dir)?;
            self.is_wal_installed = true;
            return Ok(());
        }
        if existing != list_names(&self.staged_wal_dir)? {
            return Err(wal_dir_exists_error(wal_dir));
        }
        for name in existing {
            let is_same = have_same_content(&self.staged_wal_dir.join(&name), &wal_dir.join(&name));
            if !is_same.map_err(Error::disk("read", wal_dir))? {
                return Err(wal_dir_exists_error(wal_dir));
            }
        }
        remove(&self.staged_wal_dir).map_err(Error::disk("remove", &*self.staged_wal_dir))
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

impl Drop for StagingDir<'_> {
    fn drop(&mut self) {
        if self.is_member_dir_installed {
            return;
        }
        // Errors are ignored, because the next restore removes the leftovers.
        let _ = remove(&self.staged_wal_dir);
        if self.is_wal_installed
            && let Some(wal_dir) = self.target.external_wal_dir()
        {
            let _ = remove(wal_dir);
        }
        let _ = remove(&self.staged_member_dir);
        if self.created_data_dir {
            let _ = fs::remove_dir(&self.target.data_dir);
        }
    }
}

/// Copies the rows to `sink`. `path` is only for errors.
fn copy_rows<K: BucketSink<Error = bolt::Error>>(
    rows: &impl Rows,
    sink: &mut K,
    path: &Path,
) -> Result<(), Error> {
    rows.copy_to(sink).map_err(|error| match error {
        CopyError::SinkOrSource(bolt::Error::Io { source, .. }) => {
            Error::disk("write", path)(source)
        }
        error => error.into(),
    })
}

/// Removes a file or a whole folder. It is no error if the path does not exist.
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

/// Writes etcd's `.snap` file into `folder`. etcd expects such a file for each snapshot record in its log.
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
        Ok(metadata) if metadata.len() > MAX_SNAP_BYTES => {
            return Err(ErrorKind::FileTooLarge.into());
        }
        _ => fs::read(&path)?,
    };
    // A file that does not decode is treated like one with a wrong CRC.
    let framed = snappb::Snapshot::decode(&bytes[..]).unwrap_or_default();
    let data = framed
        .data
        .filter(|data| framed.crc == Some(crc32c::crc32c(data)));
    Ok(data.and_then(|data| raftpb::Snapshot::decode(data).ok()))
}

fn snap_path(SnapshotMark { index, term }: SnapshotMark, folder: &Path) -> PathBuf {
    folder.join(format!("{term:016x}-{index:016x}.snap"))
}
