//! Slows writes down when RocksDB's merges fall behind.
//!
//! Each flush adds a file to level 0, and reads search all of them. RocksDB has its own brake for that, but each family
//! tightens it by a fifth at each flush. Within seconds it is at 16 KB per second, and clients time out until a long
//! merge ends. So RocksDB only has its limit here, and the rate of writes follows the number of files.

use std::{
    sync::atomic::{AtomicI32, Ordering::Relaxed},
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use rocksdb::{DB, properties::num_files_at_level};

use crate::{options::files_per_merge, rocks::family_properties};

/// From this backlog on, work that can wait should.
const BEHIND_FILES: i32 = 12;
/// From this backlog on, writes are slowed down, at first to this rate.
const SLOW_FILES: i32 = 20;
const FIRST_BYTES_PER_SECOND: f64 = (64 << 20) as f64;
/// The rate halves with each this many further files.
const FILES_PER_HALVING: f64 = 6.0;
/// At this backlog RocksDB stops all writes. The rate is 1 MiB per second by then.
pub(crate) const STOP_FILES: i32 = 56;
/// The longest pause for one batch. Requests time out after several seconds.
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// Counting takes RocksDB's mutex, and flushes are further apart than this.
const COUNT_INTERVAL: Duration = Duration::from_millis(100);

/// The backlog as it was last counted.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    files: AtomicI32,
    counted: Mutex<Option<Instant>>,
    #[cfg(test)]
    pauses: Mutex<Vec<Duration>>,
}

impl Backlog {
    /// Counts again, if that is due.
    pub fn update(&self, db: &DB) {
        let mut counted = self.counted.lock();
        if counted.is_none_or(|time| time.elapsed() >= COUNT_INTERVAL) {
            self.files.store(count_files(db), Relaxed);
            *counted = Some(Instant::now());
        }
    }

    pub fn is_behind(&self) -> bool {
        self.files.load(Relaxed) >= BEHIND_FILES
    }

    /// Pauses this thread before a write of `bytes`, if the backlog requires it.
    pub fn pause(&self, db: &DB, bytes: usize) {
        // After a time without writes, the count is older than the merges that have ended since.
        if self.is_behind() {
            self.update(db);
        }
        let pause = pause_at(self.files.load(Relaxed), bytes);
        if !pause.is_zero() {
            #[cfg(test)]
            self.pauses.lock().push(pause);
            std::thread::sleep(pause);
        }
    }
}

/// The most files that a family has in level 0, beyond those that start its merge.
pub(crate) fn count_files(db: &DB) -> i32 {
    let property = num_files_at_level(0);
    family_properties(db, property.as_str())
        .map(|(family, files)| i32::try_from(files).unwrap_or(i32::MAX) - files_per_merge(family))
        .fold(0, i32::max)
}

fn pause_at(files: i32, bytes: usize) -> Duration {
    if files < SLOW_FILES {
        return Duration::ZERO;
    }
    let halvings = f64::from(files.min(STOP_FILES) - SLOW_FILES) / FILES_PER_HALVING;
    let seconds = bytes as f64 / FIRST_BYTES_PER_SECOND * halvings.exp2();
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
        let millis = |files| pause_at(files, 512 << 10).as_secs_f64() * 1e3;
        assert_eq!(pause_at(SLOW_FILES - 1, 8 << 20), Duration::ZERO);
        for files in SLOW_FILES..STOP_FILES {
            let step = millis(files + 1) / millis(files);
            assert!((1.1..1.2).contains(&step), "{files}: {step}");
        }
        assert_eq!(pause_at(i32::MAX, 512 << 10), MAX_PAUSE / 2);
        assert_eq!(pause_at(STOP_FILES, 8 << 20), MAX_PAUSE);
    }

    #[test]
    fn unmerged_files_slow_writes() {
        let folder = tempfile::tempdir().unwrap();
        let engine = RocksEngine::open(folder.path(), &Options::default()).unwrap();
        let db = engine.db();
        let family = Family::Hist;
        // As if the threads were busy with long merges of other families.
        let set = |name, value| db.set_options_cf(handle(db, family).unwrap(), &[(name, value)]);
        set("disable_auto_compactions", "true").unwrap();
        let batch = |bytes: usize| {
            let mut batch = WriteBatch::default();
            batch.put(family, "key", vec![0; bytes]);
            batch
        };
        let count = || {
            std::thread::sleep(COUNT_INTERVAL);
            engine.drain().unwrap();
            (engine.unmerged_files(), engine.is_behind())
        };
        for _ in 0..files_per_merge(family) + STOP_FILES - 1 {
            engine.write(batch(1)).unwrap();
            engine.flush_all(true).unwrap();
        }
        assert_eq!(count(), (STOP_FILES - 1, true));
        let pauses_of_a_write = || {
            let pauses = &engine.backlog().pauses;
            pauses.lock().clear();
            engine.write(batch(10_000)).unwrap();
            pauses.lock().clone()
        };
        let bytes = batch(10_000).memory_bytes();
        assert_eq!(pauses_of_a_write(), [pause_at(STOP_FILES - 1, bytes)]);

        set("disable_auto_compactions", "false").unwrap();
        let delayed = db.property_int_value("rocksdb.actual-delayed-write-rate");
        assert_eq!(delayed.unwrap(), Some(0), "RocksDB's own brake is on");
        engine.defragment().unwrap();
        assert_eq!(count(), (0, false));
        assert_eq!(pauses_of_a_write(), []);
    }
}
