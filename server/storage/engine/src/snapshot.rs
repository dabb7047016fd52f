//! Reads of RocksDB, and the immutable states that readers hold.

use std::sync::Arc;

use bytes::Bytes;
use mvcc::{Cursor, EngineError, Family, Layered, Read, is_empty_range};
use rocksdb::{DB, ReadOptions, Snapshot};
use self_cell::self_cell;

use crate::{
    cursor::{GapCursor, NoRows, RocksCursor},
    rocks::{Database, engine_error, handle},
};

/// The read-ahead of a long scan of family `key` that bypasses the cache. Each block would otherwise be a system call.
const READ_AHEAD_BYTES: usize = 256 << 10;

/// An immutable state of the engine. Clones share it; the last one releases it.
#[derive(Clone)]
pub struct RocksSnapshot(pub(crate) Layered<DbSnapshot>);

impl RocksSnapshot {
    /// The same snapshot, but its reads do not fill the block cache. Use it to read everything once.
    #[must_use]
    pub fn without_cache_fill(&self) -> Self {
        let mut rows = self.0.clone();
        rows.base.fills_cache = false;
        Self(rows)
    }
}

impl Read for RocksSnapshot {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.0.get(family, key)
    }

    fn multi_get(&self, family: Family, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, EngineError> {
        self.0.multi_get(family, keys)
    }

    fn scan<'a>(
        &'a self,
        family: Family,
        lower: &[u8],
        upper: Option<&[u8]>,
    ) -> Result<Box<dyn Cursor + 'a>, EngineError> {
        self.0.scan(family, lower, upper)
    }
}

// The macro writes the unsafe code that ties the snapshot to the database it borrows from, so that
// the two can move together.
#[allow(unsafe_code)]
mod cell {
    use super::{Arc, Database, Snapshot, self_cell};

    self_cell! {
        pub(super) struct SnapshotWithDatabase {
            owner: Arc<Database>,
            #[covariant]
            dependent: Snapshot,
        }
    }
}

/// A snapshot of RocksDB. It keeps the database open.
#[derive(Clone)]
pub(crate) struct DbSnapshot {
    cell: Arc<cell::SnapshotWithDatabase>,
    /// The number of writes to RocksDB that it includes; see `gaps.rs`.
    pub generation: u64,
    fills_cache: bool,
}

impl DbSnapshot {
    pub fn of(database: &Arc<Database>, generation: u64) -> Self {
        let cell = cell::SnapshotWithDatabase::new(Arc::clone(database), |database| {
            database.db.snapshot()
        });
        Self {
            cell: Arc::new(cell),
            generation,
            fills_cache: true,
        }
    }

    pub fn options(&self) -> ReadOptions {
        let mut options = ReadOptions::default();
        options.fill_cache(self.fills_cache);
        options.set_snapshot(self.cell.borrow_dependent());
        options
    }

    pub fn database(&self) -> &Database {
        self.cell.borrow_owner()
    }

    fn db(&self) -> &DB {
        &self.database().db
    }
}

impl Read for DbSnapshot {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        get(self.db(), family, key, &self.options())
    }

    fn multi_get(&self, family: Family, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, EngineError> {
        multi_get(self.db(), family, keys, &self.options())
    }

    fn scan<'a>(
        &'a self,
        family: Family,
        lower: &[u8],
        upper: Option<&[u8]>,
    ) -> Result<Box<dyn Cursor + 'a>, EngineError> {
        // Remembering runs of deleted rows (`gaps.rs`) helps only repeated scans, and a snapshot that does not fill the
        // cache is read once. RocksDB must not get an empty range at all.
        if self.fills_cache && !is_empty_range(lower, upper) {
            return Ok(Box::new(GapCursor::open(self, family, lower, upper)?));
        }

        let mut options = self.options();
        // A scan with an open end is long: HashKV reads from the first revision, and an export reads up to the last.
        let is_long_scan = family == Family::Key && (lower.is_empty() || upper.is_none());
        if is_long_scan {
            options.set_readahead_size(READ_AHEAD_BYTES);
        }
        scan(self.db(), options, family, lower, upper)
    }
}

/// Returns a function that converts a RocksDB error, and names the failed action and its family.
pub(crate) fn family_error(
    operation: &'static str,
    family: Family,
) -> impl FnOnce(rocksdb::Error) -> EngineError {
    move |cause| {
        let action = format!("{operation} of family {}", family.name());
        engine_error(action, &cause)
    }
}

pub(crate) fn get(
    db: &DB,
    family: Family,
    key: &[u8],
    options: &ReadOptions,
) -> Result<Option<Bytes>, EngineError> {
    let row = db
        .get_pinned_cf_opt(handle(db, family)?, key, options)
        .map_err(family_error("read a row", family))?;
    Ok(row.map(|row| Bytes::copy_from_slice(&row)))
}

pub(crate) fn multi_get(
    db: &DB,
    family: Family,
    keys: &[&[u8]],
    options: &ReadOptions,
) -> Result<Vec<Option<Bytes>>, EngineError> {
    let is_sorted = false;
    let rows = db.batched_multi_get_cf_opt(handle(db, family)?, keys.iter(), is_sorted, options);
    rows.into_iter()
        .map(|row| {
            let row = row.map_err(family_error("read rows", family))?;
            Ok(row.map(|row| Bytes::copy_from_slice(&row)))
        })
        .collect()
}

pub(crate) fn scan<'a>(
    db: &'a DB,
    options: ReadOptions,
    family: Family,
    lower: &[u8],
    upper: Option<&[u8]>,
) -> Result<Box<dyn Cursor + 'a>, EngineError> {
    // RocksDB's behaviour for crossed bounds is undefined.
    if is_empty_range(lower, upper) {
        return Ok(Box::new(NoRows));
    }
    Ok(Box::new(RocksCursor::open(
        db, options, family, lower, upper,
    )?))
}
