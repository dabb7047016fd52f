//! The batches that are written and not yet in RocksDB.
//!
//! Inserting into RocksDB's skip lists costs more than all the rest of applying a put. So a write only queues its batch,
//! and readers see the queue over a snapshot of RocksDB. Another thread inserts all queued batches with one sorted write.
//! It is atomic, so RocksDB still holds a prefix of whole batches at any time.

use std::sync::Arc;

use mvcc::{EngineError, Family, Layered, WriteBatch, last_changes};
use parking_lot::{Mutex, MutexGuard};
use rocksdb::WriteOptions;

use crate::{
    backlog::Backlog,
    deletions,
    rocks::{Database, engine_error, handle},
    snapshot::DbSnapshot,
};

/// From here on the queue is worth a wake-up. In a larger write, each row lies closer to the one before, and costs less.
/// But each read searches each queued batch.
const DUE: Size = Size {
    batches: 32,
    bytes: 2 << 20,
};
/// From here on a write waits for RocksDB.
const FULL: Size = Size {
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
}

struct State {
    rows: Layered<DbSnapshot>,
    bytes: usize,
    /// The part of the queue that is not being inserted.
    waiting: Size,
}

impl Queue {
    pub fn new(database: Arc<Database>) -> Self {
        let rows = Layered {
            base: DbSnapshot::of(&database, 0),
            batches: Arc::default(),
        };
        Self {
            database,
            state: Mutex::new(State {
                rows,
                bytes: 0,
                waiting: Size::default(),
            }),
            draining: Mutex::new(()),
            backlog: Backlog::default(),
        }
    }

    pub fn database(&self) -> &Database {
        &self.database
    }

    pub fn backlog(&self) -> &Backlog {
        &self.backlog
    }

    /// The state after the last batch.
    pub fn rows(&self) -> Layered<DbSnapshot> {
        self.state.lock().rows.clone()
    }

    /// The memory of the queued batches.
    pub fn bytes(&self) -> usize {
        self.state.lock().bytes
    }

    /// Queues a batch, and returns whether [`Queue::drain`] is due. Waits while the queue is full, and pauses while
    /// RocksDB is far behind.
    pub fn push(&self, batch: Arc<WriteBatch>) -> Result<bool, EngineError> {
        if self.is_full() {
            let draining = self.draining.lock();
            if self.is_full() {
                self.insert_all(&draining)?;
            }
        }
        let bytes = batch.memory_bytes();
        self.backlog.pause(&self.database.db, bytes);
        let mut state = self.state.lock();
        state.bytes += bytes;
        state.waiting.bytes += bytes;
        state.waiting.batches += 1;
        let earlier = state.rows.batches.iter().cloned();
        state.rows.batches = earlier.chain([batch]).collect();
        Ok(state.waiting.reaches(DUE))
    }

    fn is_full(&self) -> bool {
        let state = self.state.lock();
        let batches = state.rows.batches.len();
        let bytes = state.bytes;
        Size { batches, bytes }.reaches(FULL)
    }

    /// Inserts all batches into RocksDB that were queued before the call. After an error they stay queued.
    pub fn drain(&self) -> Result<(), EngineError> {
        self.insert_all(&self.draining.lock())
    }

    fn insert_all(&self, _draining: &MutexGuard<'_, ()>) -> Result<(), EngineError> {
        let db = &self.database.db;
        self.backlog.update(db);
        let (batches, bytes, generation) = {
            let mut state = self.state.lock();
            state.waiting = Size::default();
            let generation = state.rows.base.generation + 1;
            (Arc::clone(&state.rows.batches), state.bytes, generation)
        };
        if batches.is_empty() {
            return Ok(());
        }

        let mut rows = rocksdb::WriteBatch::with_capacity_bytes(bytes);
        for family in Family::ALL {
            let handle = handle(db, family)?;
            let mut changes = last_changes(&batches, family);
            if !changes.is_empty() {
                let puts = changes
                    .iter()
                    .filter_map(|(key, value)| value.map(|_| *key));
                self.database.gaps(family).before_write(generation, puts);
            }
            // Range tombstones would slow the lookups in the other families.
            if family == Family::Hist {
                let deleted: Vec<_> = changes
                    .extract_if(.., |(_, value)| value.is_none())
                    .map(|(key, _)| key)
                    .collect();
                deletions::add(db, handle, &deleted, &mut rows);
            }
            for (key, value) in changes {
                match value {
                    Some(value) => rows.put_cf(handle, key, value),
                    None => rows.delete_cf(handle, key),
                }
            }
        }

        let mut options = WriteOptions::default();
        // The raft log is the log.
        options.disable_wal(true);
        db.write_opt(rows, &options)
            .map_err(|cause| engine_error("write a batch", &cause))?;

        let base = DbSnapshot::of(&self.database, generation);
        let mut state = self.state.lock();
        let batches = state.rows.batches[batches.len()..].into();
        let before = std::mem::replace(&mut state.rows, Layered { base, batches });
        state.bytes -= bytes;
        // Releasing a snapshot takes RocksDB's mutex, which a write must not wait for.
        drop(state);
        drop(before);
        Ok(())
    }
}

impl Drop for Queue {
    /// RocksDB flushes when it is closed. What fails here is replayed from the raft log.
    fn drop(&mut self) {
        let _ = self.drain();
    }
}
