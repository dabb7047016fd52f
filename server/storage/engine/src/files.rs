//! Checkpoints: the files of a database, for another member to use as they are.
//!
//! RocksDB never changes a table file, so a checkpoint is a folder of hard links to these files. It copies nothing, and
//! takes no space until the engine has replaced the files.

use std::{
    fs::{self, File},
    io::{self, ErrorKind, Write},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use mvcc::Engine;
use rocksdb::checkpoint;

use crate::{
    Options, RocksEngine,
    layout::{self, OpenError, io_error},
    rocks::engine_error,
    trash,
};

/// The folder of checkpoints, beside the databases. Those are named by a raft index in hex, and a start removes the
/// unused ones. This name looks like an index that no log reaches, so a start after a crash removes it
/// too.
const CHECKPOINTS: &str = "8000000000000000";
const CURRENT: &str = "CURRENT";
const MANIFEST_PREFIX: &str = "MANIFEST-";
const TABLE_SUFFIX: &str = ".sst";

/// A state of the engine as files. Dropping it removes them.
#[derive(Debug)]
pub struct Checkpoint {
    folder: PathBuf,
}

impl Checkpoint {
    /// Where the files are.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Names and lengths of the files that make up the state, sorted by name.
    ///
    /// # Errors
    /// I/O errors.
    pub fn files(&self) -> io::Result<Vec<(String, u64)>> {
        let mut files = Vec::new();
        for entry in fs::read_dir(&self.folder)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            // Skips RocksDB's write-ahead log, which is empty: the engine writes none.
            if is_checkpoint_file(&name) {
                files.push((name, entry.metadata()?.len()));
            }
        }
        files.sort();
        Ok(files)
    }

    /// Removes the files, and pauses after each one whose last hard link this was, because only that frees space. After
    /// a long transfer those are gigabytes, and freeing them at once could block the disk.
    pub fn remove_slowly(self) {
        // Errors are ignored, because dropping `self` removes the remaining files.
        for (name, bytes) in self.files().unwrap_or_default() {
            let path = self.folder.join(name);
            let is_last_link = path.metadata().is_ok_and(|file| file.nlink() == 1);
            if fs::remove_file(path).is_ok() && is_last_link {
                std::thread::sleep(trash::pause_after(bytes));
            }
        }
    }
}

impl Drop for Checkpoint {
    fn drop(&mut self) {
        // What cannot be removed now is removed by the next start.
        let _ = fs::remove_dir_all(&self.folder);
    }
}

/// Whether a file of this name can be part of a checkpoint.
pub fn is_checkpoint_file(name: &str) -> bool {
    let number = name
        .strip_prefix(MANIFEST_PREFIX)
        .or_else(|| name.strip_suffix(TABLE_SUFFIX));
    number.is_some_and(|number| {
        !number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit())
    })
}

/// Durably adds RocksDB's file `CURRENT` to the files of a checkpoint, so that [`RocksEngine::open_files`] can open
/// them.
///
/// # Errors
/// `InvalidData` when the files are not those of one checkpoint, and I/O errors.
pub fn complete_checkpoint(folder: &Path) -> io::Result<()> {
    let mut manifests = Vec::new();
    for entry in fs::read_dir(folder)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if name.starts_with(MANIFEST_PREFIX) {
            manifests.push(name);
        }
    }
    let [manifest] = &manifests[..] else {
        let problem = format!("{} manifests instead of one", manifests.len());
        return Err(io::Error::new(ErrorKind::InvalidData, problem));
    };
    let mut current = File::create(folder.join(CURRENT))?;
    current.write_all(format!("{manifest}\n").as_bytes())?;
    current.sync_all()?;
    File::open(folder)?.sync_all()
}

impl RocksEngine {
    /// Makes everything written so far durable, and creates a checkpoint of that state or a later one. Reads and writes
    /// continue.
    ///
    /// # Errors
    /// I/O errors; some file systems have no hard links.
    pub fn checkpoint(&self) -> Result<Checkpoint, OpenError> {
        let fallback = self.parts.fallback.lock();
        let Some(fallback) = &*fallback else {
            return self.create_checkpoint();
        };
        // The database has parts of an unfinished batch.
        let checkpoint = Checkpoint {
            folder: self.name_checkpoint()?,
        };
        layout::create_private_folder(&checkpoint.folder)?;
        link_files(&fallback.path, &checkpoint.folder)?;
        Ok(checkpoint)
    }

    /// The path for a new checkpoint. Its parent exists.
    fn name_checkpoint(&self) -> Result<PathBuf, OpenError> {
        static NEXT_CHECKPOINT_NUMBER: AtomicU64 = AtomicU64::new(0);
        let database = self.path();
        let checkpoints = database.parent().unwrap_or(database).join(CHECKPOINTS);
        layout::create_private_folder(&checkpoints)?;
        Ok(checkpoints.join(NEXT_CHECKPOINT_NUMBER.fetch_add(1, Relaxed).to_string()))
    }

    pub(crate) fn create_checkpoint(&self) -> Result<Checkpoint, OpenError> {
        let folder = self.name_checkpoint()?;
        self.flush_all(true)?;
        let created = checkpoint::Checkpoint::new(self.db()).and_then(|checkpoint| {
            // The log size `u64::MAX` keeps RocksDB from flushing by itself: only `flush` covers all families.
            checkpoint.create_checkpoint_with_log_size(&folder, u64::MAX)
        });
        let created = created.map_err(|cause| engine_error("make a checkpoint", &cause));
        // Create the guard before checking for an error, so that its drop removes a partial checkpoint.
        let checkpoint = Checkpoint { folder };
        created.map(|()| checkpoint).map_err(OpenError::from)
    }

    /// Opens a folder with the files of a checkpoint to read them. Nothing is changed on the disk.
    ///
    /// # Errors
    /// Files that are damaged or missing.
    pub fn open_files(folder: &Path, options: &Options) -> Result<Self, OpenError> {
        let lock_file = None;
        Self::open_read_only(folder.to_owned(), lock_file, options)
    }

    /// Opens a database made of the files of a checkpoint, beside the one in use in `folder`, for the state at log
    /// entry `index`; see [`RocksEngine::make_current`]. The files stay where they are, and share their disk space with
    /// the new database.
    ///
    /// # Errors
    /// As [`RocksEngine::build`].
    pub fn adopt(
        folder: &Path,
        index: u64,
        checkpoint_folder: &Path,
        options: &Options,
    ) -> Result<Self, OpenError> {
        let database = layout::create_unused_database(folder, index)?;
        link_files(checkpoint_folder, &database)?;
        Self::open_built(database, options)
    }
}

/// Durably gives the folder `to` the files of a checkpoint.
pub(crate) fn link_files(checkpoint_folder: &Path, to: &Path) -> Result<(), OpenError> {
    for entry in fs::read_dir(checkpoint_folder).map_err(io_error("list", checkpoint_folder))? {
        let path = entry.map_err(io_error("list", checkpoint_folder))?.path();
        let name = path.file_name().and_then(|name| name.to_str());
        if let Some(name) = name.filter(|name| *name == CURRENT || is_checkpoint_file(name)) {
            link_or_copy(&path, &to.join(name)).map_err(io_error("link or copy", &path))?;
        }
    }
    layout::sync_folder(to)
}

/// Hard-links a file that is already durable. Copies it if RocksDB may change it, or if hard links are unsupported.
fn link_or_copy(from: &Path, to: &Path) -> io::Result<()> {
    let is_table = from.extension().is_some_and(|extension| extension == "sst");
    if is_table && fs::hard_link(from, to).is_ok() {
        return Ok(());
    }
    fs::copy(from, to)?;
    File::open(to)?.sync_all()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use mvcc::{Family, Read, WriteBatch};

    use super::*;

    fn put(engine: &RocksEngine, key: &'static str, value: &'static str) {
        let mut batch = WriteBatch::default();
        batch.put(Family::Current, key, value);
        engine.write(batch).unwrap();
    }

    fn row(engine: &impl Read, key: &str) -> Option<bytes::Bytes> {
        engine.get(Family::Current, key.as_bytes()).unwrap()
    }

    #[test]
    fn checkpoint_is_adopted_by_another_engine() {
        let root = tempfile::tempdir().unwrap();
        let (sender_folder, received, receiver_folder) = (
            root.path().join("one"),
            root.path().join("received"),
            root.path().join("two"),
        );
        let options = Options::default();
        let sender = RocksEngine::open(&sender_folder, &options).unwrap();
        put(&sender, "a", "1");
        let checkpoint = sender.checkpoint().unwrap();
        put(&sender, "a", "2");
        // The engine replaces all files of the checkpoint.
        sender.flush_all(true).unwrap();
        sender.defragment().unwrap();

        // Copy the files, as a transfer to another member would. They open only after `complete_checkpoint`.
        fs::create_dir(&received).unwrap();
        for (name, bytes) in checkpoint.files().unwrap() {
            let copied = fs::copy(checkpoint.folder().join(&name), received.join(&name));
            assert_eq!(copied.unwrap(), bytes);
        }
        let folder = checkpoint.folder().to_owned();
        drop(checkpoint);
        assert!(!folder.exists());
        assert!(RocksEngine::open_files(&received, &options).is_err());
        complete_checkpoint(&received).unwrap();
        let read_only = RocksEngine::open_files(&received, &options).unwrap();
        assert_eq!(row(&read_only, "a").unwrap(), "1");
        assert_eq!(read_only.verify().unwrap(), 1);
        drop(read_only);

        let old = RocksEngine::open(&receiver_folder, &options).unwrap();
        put(&old, "a", "old");
        // Adopt the files as the state at log entry 9. Without `make_current`, as after a crash, each attempt starts
        // afresh.
        for _ in 0..2 {
            let built = RocksEngine::adopt(&receiver_folder, 9, &received, &options).unwrap();
            assert_eq!(row(&built, "a").unwrap(), "1");
            put(&built, "b", "lost");
            assert_eq!(row(&old, "a").unwrap(), "old");
        }
        // After the switch, the database no longer depends on the received files.
        let new = RocksEngine::adopt(&receiver_folder, 9, &received, &options).unwrap();
        new.make_current().unwrap();
        put(&new, "b", "2");
        new.flush_all(true).unwrap();
        drop((old, new));
        fs::remove_dir_all(&received).unwrap();
        let new = RocksEngine::open(&receiver_folder, &options).unwrap();
        assert_eq!(
            (row(&new, "a"), row(&new, "b")),
            (Some("1".into()), Some("2".into()))
        );
    }

    #[test]
    fn open_removes_leftover_checkpoints() {
        let root = tempfile::tempdir().unwrap();
        let options = Options::default();
        let engine = RocksEngine::open(root.path(), &options).unwrap();
        std::mem::forget(engine.checkpoint().unwrap());
        assert!(root.path().join(CHECKPOINTS).exists());
        drop(engine);
        RocksEngine::open(root.path(), &options).unwrap();
        assert!(!root.path().join(CHECKPOINTS).exists());
    }

    #[test]
    fn only_checkpoint_file_names_are_accepted() {
        for name in ["MANIFEST-000005", "000012.sst", "1234567.sst"] {
            assert!(is_checkpoint_file(name), "{name}");
        }
        for name in [
            "CURRENT",
            "MANIFEST-",
            ".sst",
            "1.log",
            "LOCK",
            "../1.sst",
            "CAIRN_FORMAT",
        ] {
            assert!(!is_checkpoint_file(name), "{name}");
        }
        // A folder without a manifest is not a checkpoint.
        let folder = tempfile::tempdir().unwrap();
        assert_eq!(
            complete_checkpoint(folder.path()).unwrap_err().kind(),
            ErrorKind::InvalidData
        );
    }
}
