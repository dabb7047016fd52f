//! The rows of family `key` that an import appends. They arrive sorted, so they need no memtable and no merge: several
//! threads write them as table files, which RocksDB puts into its last level as they are.

use std::{
    collections::VecDeque,
    fs::{self, File},
    path::{Path, PathBuf},
    thread::{self, JoinHandle},
};

use bytes::Bytes;
use mvcc::{EngineError, Family};
use rocksdb::{DB, IngestExternalFileOptions, SstFileWriter};
use rustix::fs::{Advice, fadvise};

use crate::{
    options::{Options, table_file_options},
    rocks::{engine_error, handle},
};

/// Maximum number of runs that are written at once. One thread reads the rows, and cannot feed more.
const MAX_WRITERS: usize = 4;

type Rows = Vec<(Bytes, Bytes)>;

/// The appended rows that RocksDB does not have yet.
pub(crate) struct Runs {
    limits: Options,
    pending: Rows,
    pending_bytes: u64,
    /// Each returns the path of its file. The oldest is first.
    writers: VecDeque<JoinHandle<Result<PathBuf, EngineError>>>,
    file_count: u64,
}

impl Runs {
    pub fn new(limits: &Options) -> Self {
        Self {
            limits: limits.clone(),
            pending: Vec::new(),
            pending_bytes: 0,
            writers: VecDeque::new(),
            file_count: 0,
        }
    }

    /// All runs together take less memory than the memtables could.
    pub fn append(&mut self, db: &DB, rows: Rows) -> Result<(), EngineError> {
        let bytes = rows.iter().map(|(key, value)| key.len() + value.len());
        self.pending_bytes += bytes.sum::<usize>() as u64;
        self.pending.extend(rows);
        if self.pending_bytes >= self.limits.memtable_bytes / 2 {
            self.begin_file(db)?;
        }
        Ok(())
    }

    /// Waits until RocksDB durably has all rows.
    pub fn finish(&mut self, db: &DB) -> Result<(), EngineError> {
        if !self.pending.is_empty() {
            self.begin_file(db)?;
        }
        self.ingest_all_but(db, 0)
    }

    fn begin_file(&mut self, db: &DB) -> Result<(), EngineError> {
        // With one core, a second writer works while the first waits for the disk.
        let cores = thread::available_parallelism().map_or(1, usize::from);
        self.ingest_all_but(db, cores.clamp(2, MAX_WRITERS) - 1)?;

        self.file_count += 1;
        self.pending_bytes = 0;
        let path = db.path().join(format!("{}.run", self.file_count));
        let rows = std::mem::take(&mut self.pending);
        let options = table_file_options(Family::Key, &self.limits);
        let writer = thread::Builder::new().name("engine-import".to_owned());
        let writer = writer.spawn(move || match write_file(&path, &options, rows) {
            Ok(()) => Ok(path),
            Err(cause) => Err(engine_error("write imported rows", &cause)),
        });
        let writer = writer.map_err(|cause| EngineError::new("start a thread", cause))?;
        self.writers.push_back(writer);
        Ok(())
    }

    fn ingest_all_but(&mut self, db: &DB, remaining: usize) -> Result<(), EngineError> {
        while self.writers.len() > remaining
            && let Some(writer) = self.writers.pop_front()
        {
            let panicked = |_| EngineError::new("write imported rows", "a thread has panicked");
            ingest(db, &writer.join().map_err(panicked)??)?;
        }
        Ok(())
    }
}

/// The folder of an abandoned import is removed next, so no thread may write there any more.
impl Drop for Runs {
    fn drop(&mut self) {
        for writer in self.writers.drain(..) {
            let _ = writer.join();
        }
    }
}

fn write_file(path: &Path, options: &rocksdb::Options, rows: Rows) -> Result<(), rocksdb::Error> {
    let mut writer = SstFileWriter::create(options);
    writer.open(path)?;
    for (key, value) in rows {
        writer.put(key, value)?;
    }
    writer.finish()?;
    // RocksDB has dropped the file from the kernel's cache, but the rows are about to be read. This is only a hint.
    if let Ok(file) = File::open(path) {
        let _ = fadvise(file, 0, None, Advice::WillNeed);
    }
    Ok(())
}

fn ingest(db: &DB, path: &Path) -> Result<(), EngineError> {
    let family = handle(db, Family::Key)?;
    let ingest = |by_link| {
        let mut options = IngestExternalFileOptions::default();
        options.set_move_files(by_link);
        // Otherwise the file gets a sequence number, for which RocksDB would later rewrite it.
        options.set_snapshot_consistency(false);
        db.ingest_external_file_cf_opts(family, &options, vec![path])
    };
    // Some file systems have no hard links.
    let ingested = ingest(true).or_else(|_| ingest(false));
    let _ = fs::remove_file(path);
    ingested.map_err(|cause| engine_error("add imported rows", &cause))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use mvcc::{Engine, Read};

    use super::*;
    use crate::RocksEngine;

    #[test]
    fn appended_rows_are_read_at_once_and_written_once() {
        let folder = tempfile::tempdir().unwrap();
        let options = Options {
            memtable_bytes: 64 << 10,
            ..Options::default()
        };
        let engine = RocksEngine::open(folder.path(), &options).unwrap();
        let row = |number: u32| (number.to_be_bytes().to_vec().into(), vec![7; 1000].into());
        for first in (0..1000).step_by(10) {
            let rows = (first..first + 10).map(row).collect();
            engine.append_versions(rows).unwrap();
        }
        let (last_key, last_value): (Bytes, Bytes) = row(999);
        assert_eq!(engine.get(Family::Key, &last_key), Ok(Some(last_value)));
        assert_eq!(engine.verify(), Ok(1000));

        let files = engine.db().live_files().unwrap();
        assert_eq!(files.len(), 25);
        assert!(files.iter().all(|file| file.level > 0));
        let mut names = fs::read_dir(engine.path()).unwrap().flatten();
        assert!(names.all(|entry| entry.path().extension() != Some("run".as_ref())));
    }
}
