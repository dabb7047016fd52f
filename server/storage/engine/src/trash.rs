//! Frees table files in pieces. A merge makes hundreds of megabytes obsolete at once. A file system that is mounted
//! with `discard` tells the disk about each freed range, and the syncs of the log wait behind that.
//!
//! RocksDB does the work: it renames each file to `*.trash`, and one thread shortens and deletes those. A file that a
//! checkpoint links to stays whole. The next start deletes the trash that a stop or a crash leaves.

use std::{path::Path, time::Duration};

use librocksdb_sys::rocksdb_options_t;
use rocksdb::{AsRawPtr, Options};

/// The rate at which files are freed. A disk that discards 64 MiB in 40 ms is then busy for a sixth of the time.
const BYTES_PER_SECOND: i64 = 256 << 20;
/// Bytes that are freed at once. A table has up to 64 MiB.
const PIECE_BYTES: u64 = 4 << 20;
/// While the trash exceeds this share of all files, further files are deleted whole and without delay. A
/// defragmentation replaces a whole family in one step, so half of all files is normal.
const MAX_TRASH_SHARE: f64 = 0.75;
/// The magic numbers of ext4, XFS, Btrfs, F2FS and OverlayFS.
const LOCAL_FILE_SYSTEMS: [u32; 5] = [0xef53, 0x5846_5342, 0x9123_683e, 0xf2f5_2010, 0x794c_7630];

/// The pause that keeps to the same rate after freeing `bytes` outside of RocksDB.
pub(crate) fn pause_after(bytes: u64) -> Duration {
    Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND as f64)
}

/// Whether a file's number of hard links can be trusted. Some FUSE and network file systems always report a single
/// link, and RocksDB would then shorten a file that a checkpoint still uses.
fn has_reliable_link_counts(folder: &Path) -> bool {
    rustix::fs::statfs(folder).is_ok_and(|disk| LOCAL_FILE_SYSTEMS.contains(&(disk.f_type as u32)))
}

/// Makes the database in `folder` free its files at a limited rate, when it is opened with `options`.
#[allow(unsafe_code)]
pub(crate) fn limit_deletions(options: &mut Options, folder: &Path) {
    unsafe extern "C" {
        /// In `trash.cc`. With `piece_bytes` of 0, files are deleted whole.
        fn cairn_limit_deletions(
            options: *mut rocksdb_options_t,
            bytes_per_second: i64,
            piece_bytes: u64,
            max_share: f64,
        );
    }
    // Shortening a file is safe only if RocksDB can tell that no checkpoint links to it.
    let piece_bytes = if has_reliable_link_counts(folder) {
        PIECE_BYTES
    } else {
        0
    };
    // SAFETY: `options` is borrowed exclusively, and the function does not keep the pointer.
    unsafe {
        cairn_limit_deletions(
            options.as_raw_ptr(),
            BYTES_PER_SECOND,
            piece_bytes,
            MAX_TRASH_SHARE,
        )
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::{
        fs::{self, File},
        hash::{BuildHasher, RandomState},
        path::{Path, PathBuf},
        thread::sleep,
        time::Duration,
    };

    use mvcc::{Engine, Family, Read, WriteBatch};
    use rustix::fs::inotify::{self, CreateFlags, WatchFlags};

    use super::{PIECE_BYTES, has_reliable_link_counts};
    use crate::{Options, RocksEngine};

    fn files(database: &Path, extension: &str) -> Vec<PathBuf> {
        fs::read_dir(database)
            .unwrap()
            .map(|entry| entry.unwrap().path())
            .filter(|path| path.extension().is_some_and(|end| end == extension))
            .collect()
    }

    /// Polls a condition for up to a minute, and returns whether it became true.
    fn eventually(mut holds: impl FnMut() -> bool) -> bool {
        (0..6000).any(|_| {
            sleep(Duration::from_millis(10));
            holds()
        })
    }

    fn wait_for_empty_trash(database: &Path) {
        let is_empty = eventually(|| files(database, "trash").is_empty());
        assert!(is_empty, "{:?}", files(database, "trash"));
    }

    fn engine_with_a_table(folder: &Path) -> RocksEngine {
        let engine = RocksEngine::open(folder, &Options::default()).unwrap();
        let mut batch = WriteBatch::default();
        batch.put(Family::Key, "a", "b");
        // A value of three times `PIECE_BYTES` that does not compress.
        let random = RandomState::new();
        let random_bytes = (0..3 * PIECE_BYTES / 8).flat_map(|n| random.hash_one(n).to_le_bytes());
        batch.put(Family::Key, "long", random_bytes.collect::<Vec<u8>>());
        engine.write(batch).unwrap();
        engine.flush_all(true).unwrap();
        engine
    }

    #[test]
    fn replaced_table_survives_in_checkpoint() {
        let folder = tempfile::tempdir().unwrap();
        let engine = engine_with_a_table(folder.path());
        let checkpoint = engine.checkpoint().unwrap();
        let [table] = files(engine.path(), "sst").try_into().unwrap();
        let renames = inotify::init(CreateFlags::NONBLOCK).unwrap();
        inotify::add_watch(&renames, &table, WatchFlags::MOVE_SELF).unwrap();

        engine.defragment().unwrap();
        // RocksDB may report the end of a merge before it has renamed the inputs to `*.trash`, so poll for that.
        let was_renamed = eventually(|| rustix::io::read(&renames, &mut [0; 1024]).is_ok());
        assert!(was_renamed);
        wait_for_empty_trash(engine.path());
        assert!(!table.exists());
        let copy = RocksEngine::open_files(checkpoint.folder(), &Options::default()).unwrap();
        assert_eq!(copy.get(Family::Key, b"a").unwrap().unwrap(), "b");
    }

    #[test]
    fn table_is_freed_in_pieces() {
        let folder = tempfile::tempdir().unwrap();
        let engine = engine_with_a_table(folder.path());
        let [table] = files(engine.path(), "sst").try_into().unwrap();
        // An open handle shows the file's last length, even after it is deleted.
        let open_table = File::open(&table).unwrap();
        let is_short = || open_table.metadata().unwrap().len() <= PIECE_BYTES;
        assert!(!is_short());

        engine.defragment().unwrap();
        assert!(eventually(|| !table.exists()));
        wait_for_empty_trash(engine.path());
        assert_eq!(is_short(), has_reliable_link_counts(folder.path()));
    }

    #[test]
    fn slow_checkpoint_removal_spares_live_tables() {
        let folder = tempfile::tempdir().unwrap();
        let engine = engine_with_a_table(folder.path());
        let checkpoint = engine.checkpoint().unwrap();
        let checkpoint_folder = checkpoint.folder().to_owned();
        checkpoint.remove_slowly();
        assert!(!checkpoint_folder.exists());
        assert_eq!(engine.verify().unwrap(), 2, "both rows must be readable");
    }

    #[test]
    fn only_writable_open_empties_the_trash() {
        let folder = tempfile::tempdir().unwrap();
        let database = engine_with_a_table(folder.path()).path().to_owned();
        let leftover = database.join("000003.sst.trash");
        fs::write(&leftover, "rows").unwrap();

        drop(RocksEngine::open_to_read(folder.path(), &Options::default()).unwrap());
        assert!(leftover.exists());
        let engine = RocksEngine::open(folder.path(), &Options::default()).unwrap();
        wait_for_empty_trash(&database);
        assert_eq!(engine.get(Family::Key, b"a").unwrap().unwrap(), "b");
    }
}
