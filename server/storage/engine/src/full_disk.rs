//! Waits for space on a full disk.
//!
//! RocksDB refuses all writes after a flush has found the disk full. It looks at the disk every 5 s, and resumes by
//! itself when a memtable fits. A merge that does not fit only leaves its input files in place.

use std::{
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread::sleep,
    time::Duration,
};

use mvcc::{EngineError, Fault};
use rocksdb::{DB, ErrorKind, WriteOptions};

use crate::rocks::engine_error;

const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Whether work waits for space, or fails without it.
#[derive(Debug, Default)]
pub(crate) struct Patience(AtomicBool);

impl Patience {
    pub fn set(&self, waits: bool) {
        self.0.store(waits, Relaxed);
    }

    /// Returns `None` in place of an error that a later attempt may get past.
    pub fn tolerate<T>(&self, result: Result<T, EngineError>) -> Result<Option<T>, EngineError> {
        match result {
            Err(error) if error.fault == Fault::FullDisk && self.0.load(Relaxed) => Ok(None),
            result => result.map(Some),
        }
    }

    /// Repeats `attempt` while the disk is full.
    pub fn retry<T>(
        &self,
        mut attempt: impl FnMut() -> Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        loop {
            match self.tolerate(attempt())? {
                Some(value) => return Ok(value),
                None => sleep(RETRY_INTERVAL),
            }
        }
    }
}

/// Fails with the error that has stopped RocksDB, which tells it only to a write. This one is empty, and never waits.
///
/// Call it before each flush and merge. A stopped RocksDB queues their requests, and fails one each second before it resumes.
pub(crate) fn check_writable(db: &DB) -> Result<(), EngineError> {
    let mut options = WriteOptions::default();
    options.disable_wal(true);
    options.set_no_slowdown(true);
    match db.write_opt(rocksdb::WriteBatch::default(), &options) {
        Err(cause) if cause.kind() != ErrorKind::Incomplete => {
            Err(engine_error("flush or merge files", &cause))
        }
        _ => Ok(()),
    }
}
