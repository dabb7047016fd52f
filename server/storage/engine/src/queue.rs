//! The batches that are written and not yet in RocksDB.
//!
//! Inserting into RocksDB's skip lists costs more than all the rest of applying a put. So a write only queues its
//! batch, and readers see the queue over a snapshot of RocksDB. A background thread drains the queue with one sorted
//! write. That write is atomic, so RocksDB still holds a prefix of whole batches at any time.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
};

use mvcc::{EngineError, Family, Layered, WriteBatch, last_changes};
use parking_lot::{Mutex, MutexGuard};
use rocksdb::WriteOptions;

use crate::{
    backlog::Backlog,
    deletions,
    full_disk::{Patience, check_writable},
    rocks::{Database, engine_error, handle},
    snapshot::DbSnapshot,
};

/// At this size the background thread is woken to drain the queue. A larger write to RocksDB costs less for each row,
/// because its sorted rows lie closer together. But a longer queue slows reads, which search every queued batch.
const DRAIN_THRESHOLD: Size = Size {
    batches: 32,
    bytes: 2 << 20,
};
/// At this size a write blocks until the queue is drained into RocksDB. While the disk is full, only the bytes count.
const MAX_SIZE: Size = Size {
    batches: 256,
    bytes: 8 << 20,
};

#[derive(Clone, Copy, Debug, Default)]
struct Size {
    batches: usize,
    bytes: usize,
}

impl Size {
    fn reaches(self, limit: Self) -> bool {
        self.batches >= limit.batches || self.bytes >= limit.bytes
    }
}

pub(crate) struct Queue {
    database: Arc<Database>,
    state: Mutex<State>,
    /// Held while batches are inserted, so that they reach RocksDB in their order.
    draining: Mutex<()>,
    backlog: Backlog,
    deleted_keys: AtomicU64,
    pub patience: Patience,
    /// Whether RocksDB refused the last drain.
    is_refused: AtomicBool,
}

struct State {
    /// The last snapshot of RocksDB, with the queued batches on top.
    rows: Layered<DbSnapshot>,
    /// The memory of the queued batches.
    bytes: usize,
    /// The size of the batches that were queued since the last drain began.
    since_last_drain: Size,
}

impl Queue {
    pub fn new(database: Arc<Database>) -> Self {
        let first_generation = 0;
        let rows = Layered {
            base: DbSnapshot::of(&database, first_generation),
            batches: Arc::default(),
        };
        Self {
            database,
            state: Mutex::new(State {
                rows,
                bytes: 0,
                since_last_drain: Size::default(),
            }),
            draining: Mutex::new(()),
            backlog: Backlog::default(),
            deleted_keys: AtomicU64::new(0),
            patience: Patience::default(),
            is_refused: AtomicBool::new(false),
        }
    }

    pub fn database(&self) -> &Database {
        &self.database
    }

    pub fn backlog(&self) -> &Backlog {
        &self.backlog
    }

    /// Counts the tombstones that drains write to family `cur`.
    pub fn deleted_keys(&self) -> &AtomicU64 {
        &self.deleted_keys
    }

    /// The state after the last batch.
    pub fn snapshot(&self) -> Layered<DbSnapshot> {
        self.state.lock().rows.clone()
    }

    /// The memory of the queued batches.
    pub fn bytes(&self) -> usize {
        self.state.lock().bytes
    }

    /// Queues a batch, and returns whether [`Queue::drain`] is due. First drains a full queue on this thread, and
    /// sleeps if RocksDB's merges are far behind.
    pub fn push(&self, batch: Arc<WriteBatch>) -> Result<bool, EngineError> {
        if self.is_full() && self.patience.tolerate(self.drain_if_full())?.is_none() {
            let has_room = || self.bytes() < MAX_SIZE.bytes;
            let make_room = || {
                if has_room() {
                    Ok(())
                } else {
                    self.drain_if_full()
                }
            };
            self.patience.retry(make_room)?;
        }
        let bytes = batch.memory_bytes();
        self.backlog.pause(&self.database.db, bytes);
        let mut state = self.state.lock();
        state.bytes += bytes;
        state.since_last_drain.bytes += bytes;
        state.since_last_drain.batches += 1;
        let earlier = state.rows.batches.iter().cloned();
        state.rows.batches = earlier.chain([batch]).collect();
        Ok(state.since_last_drain.reaches(DRAIN_THRESHOLD))
    }

    fn drain_if_full(&self) -> Result<(), EngineError> {
        let draining = self.draining.lock();
        // Another thread may have drained the queue while this one waited for the lock.
        if self.is_full() {
            self.drain_locked(&draining)?;
        }
        Ok(())
    }

    /// Whether RocksDB refuses batches, and half of the room for them is used.
    pub fn is_choking(&self) -> bool {
        self.is_refused.load(Relaxed) && self.bytes() >= MAX_SIZE.bytes / 2
    }

    fn is_full(&self) -> bool {
        let state = self.state.lock();
        let batches = state.rows.batches.len();
        let bytes = state.bytes;
        Size { batches, bytes }.reaches(MAX_SIZE)
    }

    /// Inserts all batches into RocksDB that were queued before the call. After an error they stay queued.
    pub fn drain(&self) -> Result<(), EngineError> {
        self.patience.retry(|| self.drain_now())
    }

    /// Like [`Queue::drain`], but fails instead of waiting for space.
    pub fn drain_now(&self) -> Result<(), EngineError> {
        self.drain_locked(&self.draining.lock())
    }

    /// Like [`Queue::drain`], but returns false instead of waiting for space.
    pub fn try_drain(&self) -> Result<bool, EngineError> {
        Ok(self.patience.tolerate(self.drain_now())?.is_some())
    }

    /// Writes all queued batches to RocksDB atomically. The guard proves that the caller holds the `draining` lock.
    fn drain_locked(&self, _draining: &MutexGuard<'_, ()>) -> Result<(), EngineError> {
        let db = &self.database.db;
        self.backlog.update(db);
        let (batches, bytes, generation) = {
            let mut state = self.state.lock();
            state.since_last_drain = Size::default();
            let generation = state.rows.base.generation + 1;
            (Arc::clone(&state.rows.batches), state.bytes, generation)
        };
        if batches.is_empty() {
            return Ok(());
        }

        // Asking is cheaper than sorting the same rows for each attempt.
        if self.is_refused.load(Relaxed) {
            check_writable(db)?;
        }

        let mut db_batch = rocksdb::WriteBatch::with_capacity_bytes(bytes);
        for family in Family::ALL {
            let handle = handle(db, family)?;
            let mut changes = last_changes(&batches, family);
            if !changes.is_empty() {
                // This must precede the write, or a scan of the new snapshot could skip a new row in a stale gap.
                let puts = changes
                    .iter()
                    .filter_map(|(key, value)| value.map(|_| *key));
                self.database.gaps(family).before_write(generation, puts);
            }
            if family == Family::Current {
                let deleted = changes.iter().filter(|(_, value)| value.is_none());
                self.deleted_keys.fetch_add(deleted.count() as u64, Relaxed);
            }
            // Only family `hist` gets range tombstones. In other families they would slow down lookups.
            if family == Family::History {
                let deleted: Vec<_> = changes
                    .extract_if(.., |(_, value)| value.is_none())
                    .map(|(key, _)| key)
                    .collect();
                deletions::add(db, handle, &deleted, &mut db_batch);
            }
            for (key, value) in changes {
                match value {
                    Some(value) => db_batch.put_cf(handle, key, value),
                    None => db_batch.delete_cf(handle, key),
                }
            }
        }

        let mut options = WriteOptions::default();
        // After a crash the raft log replays the batches, so RocksDB needs no log of its own.
        options.disable_wal(true);
        let written = db.write_opt(db_batch, &options);
        self.is_refused.store(written.is_err(), Relaxed);
        written.map_err(|cause| engine_error("write a batch", &cause))?;

        // Readers switch to a snapshot with the inserted batches. Batches that were queued meanwhile stay on top of it.
        let base = DbSnapshot::of(&self.database, generation);
        let mut state = self.state.lock();
        let remaining = state.rows.batches[batches.len()..].into();
        let old_rows = std::mem::replace(
            &mut state.rows,
            Layered {
                base,
                batches: remaining,
            },
        );
        state.bytes -= bytes;
        // Releasing a snapshot takes RocksDB's mutex, which a write must not wait for.
        drop(state);
        drop(old_rows);
        Ok(())
    }
}

impl Drop for Queue {
    /// Drains the queue, so that RocksDB flushes its batches on close. If that fails, the raft log replays them.
    fn drop(&mut self) {
        let _ = self.drain_now();
    }
}
