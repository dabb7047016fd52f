//! A batch that is written in parts, because it is too large for the memory.
//!
//! RocksDB flushes the parts like any other rows. So before the first one, the database's files are linked into a
//! second database, the *fallback*, and the pointer `CURRENT` names that until the last part is durable. After a crash
//! in between, any release of Cairn opens the state from before the batch, and the raft log replays it.

use std::{
    fs::File,
    path::{Path, PathBuf},
};

use mvcc::{Engine, EngineError, Family, Fault};
use parking_lot::Mutex;
use rustix::fs::{FlockOperation, fcntl_lock, statvfs};

use crate::{
    RocksEngine, RocksSnapshot,
    fault::fault_of_message,
    files::link_files,
    layout::{self, OpenError, io_error},
    rocks::{LOCK, handle},
};

/// Databases are named by raft index, and no log reaches this one. Fallbacks take the first free name from it on: after a
/// crash an earlier one is the database in use, and readers keep it open even when it is replaced.
const FIRST_FALLBACK_INDEX: u64 = 1 << 63 | 1;

/// With this many times the engine's size free, both the parts and a rewrite of all files fit.
const ROOM_FACTOR: u64 = 3;

/// The state of the batch that is being written in parts, if there is one.
#[derive(Default)]
pub(crate) struct Parts {
    /// The rows from before the first part, which are what a crash would leave. This lock is held only briefly.
    pub rows_before: Mutex<Option<RocksSnapshot>>,
    /// Locked while a checkpoint is made, so that none gets a part.
    pub fallback: Mutex<Option<Fallback>>,
}

/// The database that a start would open.
pub(crate) struct Fallback {
    pub path: PathBuf,
    /// Keeps other processes from opening it, as RocksDB does for an open database.
    _lock: File,
    /// Whether merges are held back until the last part.
    holds_merges: bool,
}

impl RocksEngine {
    /// Prepares for a part. Returns false if no fallback can be made, as on a file system without hard links.
    pub(crate) fn begin_part(&self) -> Result<bool, EngineError> {
        let mut fallback = self.parts.fallback.lock();
        if self.parts.rows_before.lock().is_some() {
            return Ok(true);
        }
        self.flush_all(true)?;

        // A database that is still being built needs no fallback: a crash discards it.
        if layout::is_in_use(self.path()).map_err(to_engine_error)? {
            let create = || self.create_fallback().map_err(to_engine_error);
            let created = match self.queue.patience.retry(create) {
                Ok(created) => created,
                Err(error) if error.fault == Fault::FullDisk => return Err(error),
                Err(_) => return Ok(false),
            };
            self.switch_to(&created.path)?;
            if created.holds_merges {
                self.hold_merges(true)?;
            }
            *fallback = Some(created);
        }
        *self.parts.rows_before.lock() = Some(self.snapshot()?);
        Ok(true)
    }

    fn create_fallback(&self) -> Result<Fallback, OpenError> {
        let checkpoint = self.create_checkpoint()?;
        let folder = self.path().parent().unwrap_or(self.path());
        let mut index = FIRST_FALLBACK_INDEX;
        while layout::database_path(folder, index).exists() {
            index += 1;
        }
        let path = layout::create_unused_database(folder, index)?;

        let lock_path = path.join(LOCK);
        let lock = File::create(&lock_path).and_then(|file| {
            fcntl_lock(&file, FlockOperation::NonBlockingLockExclusive)?;
            Ok(file)
        });
        let lock = lock
            .map_err(io_error("lock", &lock_path))
            .and_then(|lock| link_files(checkpoint.folder(), &path).map(|()| lock))
            .inspect_err(|_| layout::discard(&path))?;
        // The fallback keeps the files that a merge replaces, so merges would take the space that the parts need.
        let free_bytes = statvfs(&path).map_or(0, |disk| disk.f_bavail * disk.f_frsize);
        let holds_merges = free_bytes < ROOM_FACTOR * self.disk_bytes();
        Ok(Fallback {
            path,
            _lock: lock,
            holds_merges,
        })
    }

    fn switch_to(&self, database: &Path) -> Result<(), EngineError> {
        let switch = || layout::switch_to(database).map_err(to_engine_error);
        self.queue.patience.retry(switch)
    }

    fn hold_merges(&self, holds: bool) -> Result<(), EngineError> {
        let option = [("disable_auto_compactions", &*holds.to_string())];
        for family in Family::ALL {
            // The option takes effect even if RocksDB then fails to record it in a file, which no start reads.
            let _ = self
                .db()
                .set_options_cf(handle(self.db(), family)?, &option);
        }
        Ok(())
    }

    /// If the last write has completed a batch in parts, makes it durable, and this database the one in use again.
    pub(crate) fn finish_parts(&self) -> Result<(), EngineError> {
        if self.parts.rows_before.lock().is_none() {
            return Ok(());
        }
        let mut fallback = self.parts.fallback.lock();
        self.flush_all(true)?;
        if let Some(Fallback {
            path, holds_merges, ..
        }) = &*fallback
        {
            // A third database may have replaced this one meanwhile.
            if layout::is_in_use(path).map_err(to_engine_error)? {
                self.switch_to(self.path())?;
            }
            layout::discard(path);
            if *holds_merges {
                self.hold_merges(false)?;
            }
        }
        *fallback = None;
        *self.parts.rows_before.lock() = None;
        Ok(())
    }
}

fn to_engine_error(error: OpenError) -> EngineError {
    EngineError {
        fault: fault_of_message(&error.to_string()),
        ..EngineError::new("write a large batch", error)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::{fs, sync::Arc};

    use mvcc::{Family, Read, WriteBatch};

    use super::*;
    use crate::Options;

    fn put(value: &str) -> Arc<WriteBatch> {
        let mut batch = WriteBatch::default();
        batch.put(Family::Current, "key", value);
        Arc::new(batch)
    }

    #[test]
    fn checkpoint_between_parts_has_none_of_them() {
        let folder = tempfile::tempdir().unwrap();
        let engine = RocksEngine::open(folder.path(), &Options::default()).unwrap();
        let value_in_checkpoint = || {
            let checkpoint = engine.checkpoint().unwrap();
            let files = RocksEngine::open_files(checkpoint.folder(), &Options::default()).unwrap();
            files.get(Family::Current, b"key").unwrap().unwrap()
        };

        engine.write(put("before")).unwrap();
        assert!(engine.write_part(&put("part")).unwrap());
        assert_eq!(value_in_checkpoint(), "before");
        assert_eq!(
            layout::spare_bytes(folder.path(), engine.path()).unwrap(),
            0
        );
        engine.write(put("last")).unwrap();
        assert_eq!(value_in_checkpoint(), "last");
        assert!(!folder.path().join("8000000000000001").exists());
    }

    #[test]
    fn part_is_declined_without_a_fallback() {
        let folder = tempfile::tempdir().unwrap();
        let engine = RocksEngine::open(folder.path(), &Options::default()).unwrap();
        // A file is in the way of the folder of checkpoints.
        fs::write(folder.path().join("8000000000000000"), "").unwrap();
        assert!(!engine.write_part(&put("part")).unwrap());
        assert_eq!(engine.get(Family::Current, b"key").unwrap(), None);
        assert!(layout::is_in_use(engine.path()).unwrap());
    }
}
