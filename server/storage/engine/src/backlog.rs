//! Slows writes down when RocksDB's merges fall behind.
//!
//! Each flush adds a file to level 0, and reads search all of them until a merge (RocksDB's compaction). RocksDB has
//! its own write throttle for that, but each family tightens it by a fifth at each flush. Within seconds it is at 16 KB
//! per second, and clients time out until a long merge ends. So only RocksDB's hard stop is used, and this module sets
//! the write rate by the *backlog*: the number of level-0 files beyond those that trigger a merge.

use std::{
    sync::atomic::{AtomicI32, Ordering::Relaxed},
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use rocksdb::{DB, properties::num_files_at_level};

use crate::{options::files_per_merge, rocks::family_properties};

/// From this backlog on, Cairn's background writes, such as a compaction's deletions, should pause.
const BEHIND_BACKLOG: i32 = 12;
/// From this backlog on, writes are slowed down, starting at `INITIAL_BYTES_PER_SECOND`.
const SLOWDOWN_BACKLOG: i32 = 20;
const INITIAL_BYTES_PER_SECOND: f64 = (64 << 20) as f64;
/// The write rate halves whenever the backlog grows by this many files.
const FILES_PER_HALVING: f64 = 6.0;
/// At this backlog RocksDB stops all writes. The rate is 1 MiB per second by then.
pub(crate) const STOP_BACKLOG: i32 = 56;
/// The longest pause for one batch. Requests time out after several seconds.
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// Minimum time between two counts of the files. Counting takes RocksDB's mutex, and flushes are further apart than
/// this.
const COUNT_INTERVAL: Duration = Duration::from_millis(100);

/// The backlog as it was last counted.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    files: AtomicI32,
    counted_at: Mutex<Option<Instant>>,
    #[cfg(test)]
    pauses: Mutex<Vec<Duration>>,
}

impl Backlog {
    /// Counts the files again, unless the last count is recent.
    pub fn update(&self, db: &DB) {
        let mut counted_at = self.counted_at.lock();
        if counted_at.is_none_or(|time| time.elapsed() >= COUNT_INTERVAL) {
            self.files.store(count_files(db), Relaxed);
            *counted_at = Some(Instant::now());
        }
    }

    pub fn is_behind(&self) -> bool {
        self.files.load(Relaxed) >= BEHIND_BACKLOG
    }

    /// Pauses this thread before a write of `bytes`, if the backlog requires it.
    pub fn pause(&self, db: &DB, bytes: usize) {
        // After a time without writes the count may be stale, because merges have finished since.
        if self.is_behind() {
            self.update(db);
        }
        let pause = pause_length(self.files.load(Relaxed), bytes);
        if !pause.is_zero() {
            #[cfg(test)]
            self.pauses.lock().push(pause);
            std::thread::sleep(pause);
        }
    }
}

/// The backlog: the largest number of files that a family has in level 0 beyond those that trigger its merge.
pub(crate) fn count_files(db: &DB) -> i32 {
    let property = num_files_at_level(0);
    family_properties(db, property.as_str())
        .map(|(family, files)| i32::try_from(files).unwrap_or(i32::MAX) - files_per_merge(family))
        .fold(0, i32::max)
}

/// The pause before a write of `bytes`, at a backlog of `files`.
fn pause_length(files: i32, bytes: usize) -> Duration {
    if files < SLOWDOWN_BACKLOG {
        return Duration::ZERO;
    }
    let rate_halvings = f64::from(files.min(STOP_BACKLOG) - SLOWDOWN_BACKLOG) / FILES_PER_HALVING;
    let seconds = bytes as f64 / INITIAL_BYTES_PER_SECOND * rate_halvings.exp2();
    Duration::from_secs_f64(seconds).min(MAX_PAUSE)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use mvcc::{Engine, Family, WriteBatch};

    use super::*;
    use crate::{Options, RocksEngine, rocks::handle};

    #[test]
    fn write_rate_falls_gradually() {
        let millis = |files| pause_length(files, 512 << 10).as_secs_f64() * 1e3;
        assert_eq!(pause_length(SLOWDOWN_BACKLOG - 1, 8 << 20), Duration::ZERO);
        // Each further file lengthens the pause by the sixth root of two.
        for files in SLOWDOWN_BACKLOG..STOP_BACKLOG {
            let step = millis(files + 1) / millis(files);
            assert!((1.1..1.2).contains(&step), "{files}: {step}");
        }
        // At the lowest rate, 512 KiB take half a second. No pause exceeds the maximum of one second.
        assert_eq!(pause_length(i32::MAX, 512 << 10), MAX_PAUSE / 2);
        assert_eq!(pause_length(STOP_BACKLOG, 8 << 20), MAX_PAUSE);
    }

    #[test]
    fn unmerged_files_slow_writes() {
        let folder = tempfile::tempdir().unwrap();
        let engine = RocksEngine::open(folder.path(), &Options::default()).unwrap();
        let db = engine.db();
        let family = Family::History;
        // Merges are disabled, as if RocksDB's threads were busy with other families.
        let set = |name, value| db.set_options_cf(handle(db, family).unwrap(), &[(name, value)]);
        set("disable_auto_compactions", "true").unwrap();
        let batch = |bytes: usize| {
            let mut batch = WriteBatch::default();
            batch.put(family, "key", vec![0; bytes]);
            batch
        };
        let files_and_is_behind = || {
            // A drain counts the files again once the last count is old enough.
            std::thread::sleep(COUNT_INTERVAL);
            engine.drain().unwrap();
            (engine.unmerged_files(), engine.is_behind())
        };
        // Each flush adds a file. Stop one file before RocksDB would stop all writes.
        for _ in 0..files_per_merge(family) + STOP_BACKLOG - 1 {
            engine.write(batch(1)).unwrap();
            engine.flush_all(true).unwrap();
        }
        assert_eq!(files_and_is_behind(), (STOP_BACKLOG - 1, true));
        let pauses_of_a_write = || {
            let pauses = &engine.backlog().pauses;
            pauses.lock().clear();
            engine.write(batch(10_000)).unwrap();
            pauses.lock().clone()
        };
        let bytes = batch(10_000).memory_bytes();
        assert_eq!(pauses_of_a_write(), [pause_length(STOP_BACKLOG - 1, bytes)]);

        // Once the files are merged, writes no longer pause.
        set("disable_auto_compactions", "false").unwrap();
        let delayed = db.property_int_value("rocksdb.actual-delayed-write-rate");
        assert_eq!(
            delayed.unwrap(),
            Some(0),
            "RocksDB must not throttle writes itself"
        );
        engine.defragment().unwrap();
        assert_eq!(files_and_is_behind(), (0, false));
        assert_eq!(pauses_of_a_write(), []);
    }
}
