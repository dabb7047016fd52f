//! Deletes table files one after the other. A merge makes hundreds of megabytes obsolete at once. A file system that is
//! mounted with `discard` tells the disk about each freed range, and the syncs of the log wait behind that.
//!
//! RocksDB does the work: it renames each file to `*.trash`, and one thread deletes those. While they exceed a quarter
//! of all files, further ones are deleted at once. What a stop or a crash leaves is deleted by the next start, also of
//! an earlier version.

use librocksdb_sys as ffi;
use rocksdb::{AsRawPtr, Env, Options};

/// This takes a sixth of the time of a disk that discards 64 MiB in 40 ms.
const BYTES_PER_SECOND: i64 = 256 << 20;

/// Makes the database that is opened with `options` delete its files at a limited rate.
// The crate has no wrapper for `SstFileManager`.
#[allow(unsafe_code)]
pub(crate) fn limit_deletions(options: &mut Options) -> Result<(), rocksdb::Error> {
    let env = Env::new()?;
    // SAFETY: `env` and `options` live until after the calls, and `options` is borrowed exclusively. The manager keeps
    // only the default environment behind `env`, which lives as long as the process. The options take their own
    // reference to the manager, so destroying this handle does not end it.
    unsafe {
        let manager = ffi::rocksdb_sst_file_manager_create(env.as_raw_ptr());
        ffi::rocksdb_sst_file_manager_set_delete_rate_bytes_per_second(manager, BYTES_PER_SECOND);
        ffi::rocksdb_options_set_sst_file_manager(options.as_raw_ptr(), manager);
        ffi::rocksdb_sst_file_manager_destroy(manager);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::{
        fs,
        path::{Path, PathBuf},
        thread::sleep,
        time::Duration,
    };

    use mvcc::{Engine, Family, Read, WriteBatch};
    use rustix::fs::inotify::{self, CreateFlags, WatchFlags};

    use crate::{Options, RocksEngine};

    fn files(database: &Path, extension: &str) -> Vec<PathBuf> {
        let all = fs::read_dir(database).unwrap();
        all.map(|entry| entry.unwrap().path())
            .filter(|path| path.extension().is_some_and(|end| end == extension))
            .collect()
    }

    fn wait_for_empty_trash(database: &Path) {
        let is_empty = (0..6000).any(|_| {
            sleep(Duration::from_millis(10));
            files(database, "trash").is_empty()
        });
        assert!(is_empty, "{:?}", files(database, "trash"));
    }

    fn engine_with_a_table(folder: &Path) -> RocksEngine {
        let engine = RocksEngine::open(folder, &Options::default()).unwrap();
        let mut batch = WriteBatch::default();
        batch.put(Family::Key, "a", "b");
        engine.write(batch).unwrap();
        engine.flush_all(true).unwrap();
        engine
    }

    #[test]
    fn a_replaced_table_goes_through_the_trash_and_stays_in_a_checkpoint() {
        let folder = tempfile::tempdir().unwrap();
        let engine = engine_with_a_table(folder.path());
        let checkpoint = engine.checkpoint().unwrap();
        let [table] = files(engine.path(), "sst").try_into().unwrap();
        let renames = inotify::init(CreateFlags::NONBLOCK).unwrap();
        inotify::add_watch(&renames, &table, WatchFlags::MOVE_SELF).unwrap();

        engine.defragment().unwrap();
        // RocksDB may report the end of a merge before it has removed the inputs.
        let was_renamed = (0..6000).any(|_| {
            sleep(Duration::from_millis(10));
            rustix::io::read(&renames, &mut [0; 1024]).is_ok()
        });
        assert!(was_renamed);
        wait_for_empty_trash(engine.path());
        assert!(!table.exists());
        let copy = RocksEngine::open_files(checkpoint.folder(), &Options::default()).unwrap();
        assert_eq!(copy.get(Family::Key, b"a").unwrap().unwrap(), "b");
    }

    #[test]
    fn a_start_deletes_the_trash_of_a_crash_and_a_reader_does_not() {
        let folder = tempfile::tempdir().unwrap();
        let database = engine_with_a_table(folder.path()).path().to_owned();
        let left = database.join("000003.sst.trash");
        fs::write(&left, "rows").unwrap();

        drop(RocksEngine::open_to_read(folder.path(), &Options::default()).unwrap());
        assert!(left.exists());
        let engine = RocksEngine::open(folder.path(), &Options::default()).unwrap();
        wait_for_empty_trash(&database);
        assert_eq!(engine.get(Family::Key, b"a").unwrap().unwrap(), "b");
    }
}
