//! The rows of an import. They arrive sorted, so they need no memtable: they are written as table files, which RocksDB
//! takes as they are. Several threads write those of family `key`, which then need no merge either.

use std::{
    collections::VecDeque,
    fs::{self, File},
    path::{Path, PathBuf},
    thread::{self, JoinHandle},
};

use bytes::Bytes;
use mvcc::{EngineError, Family, Run};
use rocksdb::{DB, IngestExternalFileOptions, SstFileWriter};
use rustix::fs::{Advice, fadvise};

use crate::{
    options::{Options, table_file_options},
    rocks::{engine_error, handle},
};

/// Maximum number of files that are written at once. One thread reads the rows, and cannot feed more. Fewer cores can use
/// them too, because a writer also waits for the disk.
const MAX_WRITERS: usize = 4;
/// RocksDB takes this many files at once, because each call waits for several syncs. Without hard links it copies them.
const FILES_PER_INGESTION: usize = 16;

/// A run goes through a memtable if it is smaller than the memtables divided by this. A file costs several syncs.
const MEMTABLE_BYTES_PER_FILE_BYTE: u64 = 32;

type Rows = Vec<(Bytes, Bytes)>;

/// The appended rows that RocksDB does not have yet.
pub(crate) struct Runs {
    limits: Options,
    pending: Rows,
    pending_bytes: u64,
    /// Each returns the path of its file. The oldest is first.
    writers: VecDeque<JoinHandle<Result<PathBuf, EngineError>>>,
    written: Vec<PathBuf>,
    file_count: u64,
}

impl Runs {
    pub fn new(limits: &Options) -> Self {
        Self {
            limits: limits.clone(),
            pending: Vec::new(),
            pending_bytes: 0,
            writers: VecDeque::new(),
            written: Vec::new(),
            file_count: 0,
        }
    }

    /// See [`mvcc::Engine::run_bytes`]. An import hardly uses the memtables, so it can have their memory.
    pub fn run_bytes(&self) -> usize {
        2 * self.limits.memtable_bytes as usize
    }

    pub fn is_worth_a_file(&self, rows: &Run) -> bool {
        let bytes = rows
            .iter()
            .map(|(key, value)| key.len() + value.as_ref().map_or(0, Bytes::len));
        bytes.sum::<usize>() as u64 > self.limits.memtable_bytes / MEMTABLE_BYTES_PER_FILE_BYTE
    }

    /// Writes one file, however large: RocksDB merges a family when it has a few overlapping files.
    pub fn write(&mut self, db: &DB, family: Family, rows: Run) -> Result<(), EngineError> {
        let path = self.next_path(db);
        write_file(&path, &table_file_options(family, &self.limits), rows)?;
        ingest(db, family, &[path])
    }

    fn next_path(&mut self, db: &DB) -> PathBuf {
        self.file_count += 1;
        db.path().join(format!("{}.run", self.file_count))
    }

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
        self.join_all_but(0)?;
        self.ingest_written(db)
    }

    fn begin_file(&mut self, db: &DB) -> Result<(), EngineError> {
        self.join_all_but(MAX_WRITERS - 1)?;

        self.pending_bytes = 0;
        let path = self.next_path(db);
        let rows = std::mem::take(&mut self.pending).into_iter();
        let rows = rows.map(|(key, value)| (key, Some(value)));
        let options = table_file_options(Family::Key, &self.limits);
        let writer = thread::Builder::new().name("engine-import".to_owned());
        let writer = writer.spawn(move || write_file(&path, &options, rows).map(|()| path));
        let writer = writer.map_err(|cause| EngineError::new("start a thread", cause))?;
        self.writers.push_back(writer);
        if self.written.len() >= FILES_PER_INGESTION {
            self.ingest_written(db)?;
        }
        Ok(())
    }

    fn join_all_but(&mut self, remaining: usize) -> Result<(), EngineError> {
        while self.writers.len() > remaining
            && let Some(writer) = self.writers.pop_front()
        {
            let panicked = |_| EngineError::new("write imported rows", "a thread has panicked");
            self.written.push(writer.join().map_err(panicked)??);
        }
        Ok(())
    }

    fn ingest_written(&mut self, db: &DB) -> Result<(), EngineError> {
        if self.written.is_empty() {
            return Ok(());
        }
        ingest(db, Family::Key, &std::mem::take(&mut self.written))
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

fn write_file(
    path: &Path,
    options: &rocksdb::Options,
    rows: impl IntoIterator<Item = (Bytes, Option<Bytes>)>,
) -> Result<(), EngineError> {
    let write = || {
        let mut writer = SstFileWriter::create(options);
        writer.open(path)?;
        for (key, value) in rows {
            match value {
                Some(value) => writer.put(key, value)?,
                None => writer.delete(key)?,
            }
        }
        writer.finish()
    };
    write().map_err(|cause| engine_error("write imported rows", &cause))?;
    // RocksDB has dropped the file from the kernel's cache, but the rows are about to be read. This is only a hint.
    if let Ok(file) = File::open(path) {
        let _ = fadvise(file, 0, None, Advice::WillNeed);
    }
    Ok(())
}

fn ingest(db: &DB, family: Family, paths: &[PathBuf]) -> Result<(), EngineError> {
    let family = handle(db, family)?;
    let ingest = |by_link| {
        let mut options = IngestExternalFileOptions::default();
        options.set_move_files(by_link);
        // Otherwise the file gets a sequence number, for which RocksDB would later rewrite it.
        options.set_snapshot_consistency(false);
        db.ingest_external_file_cf_opts(family, &options, paths.to_vec())
    };
    // Some file systems have no hard links.
    let ingested = ingest(true).or_else(|_| ingest(false));
    for path in paths {
        let _ = fs::remove_file(path);
    }
    ingested.map_err(|cause| engine_error("add imported rows", &cause))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::collections::BTreeMap;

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

    #[test]
    fn later_runs_replace_and_delete_the_rows_of_earlier_ones() {
        let folder = tempfile::tempdir().unwrap();
        let options = Options {
            memtable_bytes: 64 << 10,
            ..Options::default()
        };
        let engine = RocksEngine::open(folder.path(), &options).unwrap();
        let key = |number: u32| Bytes::from(number.to_be_bytes().to_vec());
        let mut expected = BTreeMap::new();
        // The short runs go through a memtable.
        for (round, length) in [(0, 3), (1, 300), (2, 5), (3, 200), (4, 100), (5, 1)] {
            let value =
                |number: u32| (number % 3 != round % 3).then(|| vec![round as u8; 100].into());
            let rows: Run = (0..length)
                .map(|number| (key(number), value(number)))
                .collect();
            expected.extend(rows.clone());
            engine.write_run(Family::Current, rows).unwrap();
            for (key, value) in &expected {
                assert_eq!(engine.get(Family::Current, key).unwrap(), *value);
            }
        }
        assert_eq!(engine.runs.lock().file_count, 3);

        engine.flush_all(true).unwrap();
        let snapshot = engine.snapshot().unwrap();
        for (key, value) in expected {
            assert_eq!(snapshot.get(Family::Current, &key).unwrap(), value);
        }
    }
}
