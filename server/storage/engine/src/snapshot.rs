//! Reads of RocksDB, and the immutable states that readers hold.

use std::{ptr::NonNull, sync::Arc};

use bytes::Bytes;
use mvcc::{Cursor, Direction, EngineError, Family, Layered, Read};
use rocksdb::{DB, DBRawIterator, ReadOptions, Snapshot};
use self_cell::self_cell;

use crate::rocks::{Database, engine_error, handle};

/// What a scan of all revisions reads at once, if it bypasses the cache. Each block would otherwise be a system call.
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
        direction: Direction,
    ) -> Result<Box<dyn Cursor + 'a>, EngineError> {
        self.0.scan(family, lower, upper, direction)
    }
}

// The macro writes the unsafe code that ties the snapshot to the database it borrows from, so that
// the two can move together.
#[allow(unsafe_code)]
mod held {
    use super::{Arc, Database, Snapshot, self_cell};

    self_cell! {
        pub(super) struct Held {
            owner: Arc<Database>,
            #[covariant]
            dependent: Snapshot,
        }
    }
}

/// A snapshot of RocksDB. It keeps the database open.
#[derive(Clone)]
pub(crate) struct DbSnapshot {
    held: Arc<held::Held>,
    fills_cache: bool,
}

impl DbSnapshot {
    pub fn of(database: &Arc<Database>) -> Self {
        let held = held::Held::new(Arc::clone(database), |database| database.db.snapshot());
        Self {
            held: Arc::new(held),
            fills_cache: true,
        }
    }

    fn options(&self) -> ReadOptions {
        let mut options = ReadOptions::default();
        options.fill_cache(self.fills_cache);
        options.set_snapshot(self.held.borrow_dependent());
        options
    }

    fn db(&self) -> &DB {
        &self.held.borrow_owner().db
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
        direction: Direction,
    ) -> Result<Box<dyn Cursor + 'a>, EngineError> {
        let mut options = self.options();
        // Hashes read from the first revision, and snapshots up to the last.
        let is_long = family == Family::Key && (lower.is_empty() || upper.is_none());
        if is_long && !self.fills_cache && direction == Direction::Ascending {
            options.set_readahead_size(READ_AHEAD_BYTES);
        }
        scan(self.db(), options, family, lower, upper, direction)
    }
}

fn family_error(what: &'static str, family: Family) -> impl FnOnce(rocksdb::Error) -> EngineError {
    move |cause| {
        let action = format!("{what} of family {}", family.name());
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
    let rows = db.batched_multi_get_cf_opt(handle(db, family)?, keys.iter(), false, options);
    rows.into_iter()
        .map(|row| {
            let row = row.map_err(family_error("read rows", family))?;
            Ok(row.map(|row| Bytes::copy_from_slice(&row)))
        })
        .collect()
}

pub(crate) fn scan<'a>(
    db: &'a DB,
    mut options: ReadOptions,
    family: Family,
    lower: &[u8],
    upper: Option<&[u8]>,
    direction: Direction,
) -> Result<Box<dyn Cursor + 'a>, EngineError> {
    if upper.is_some_and(|upper| upper <= lower) {
        // RocksDB's behaviour for crossed bounds is undefined.
        return Ok(Box::new(NoRows));
    }
    options.set_iterate_lower_bound(lower);
    if let Some(upper) = upper {
        options.set_iterate_upper_bound(upper);
    }
    let mut rows = db.raw_iterator_cf_opt(handle(db, family)?, options);
    match direction {
        Direction::Ascending => rows.seek_to_first(),
        Direction::Descending => rows.seek_to_last(),
    }
    let mut cursor = RocksCursor {
        rows,
        family,
        direction,
        row: None,
    };
    cursor.update_row()?;
    Ok(Box::new(cursor))
}

struct NoRows;

impl Cursor for NoRows {
    fn is_valid(&self) -> bool {
        false
    }
    fn key(&self) -> &[u8] {
        &[]
    }
    fn value(&self) -> &[u8] {
        &[]
    }
    fn next(&mut self) -> Result<(), EngineError> {
        Ok(())
    }
}

struct RocksCursor<'a> {
    rows: DBRawIterator<'a>,
    family: Family,
    direction: Direction,
    /// The key and the value that `rows` is on. Each question to RocksDB costs a noticeable part of a move.
    row: Option<[NonNull<[u8]>; 2]>,
}

impl RocksCursor<'_> {
    #[allow(unsafe_code)]
    fn row(&self) -> [&[u8]; 2] {
        // SAFETY: RocksDB keeps both slices until the iterator moves or is dropped. Either needs `self` exclusively, and
        // each move is followed by `update_row`.
        self.row
            .map_or([&[]; 2], |row| row.map(|part| unsafe { part.as_ref() }))
    }

    /// Updates `row` after a move. An iterator that hit an error looks like one at its end; only its status differs.
    fn update_row(&mut self) -> Result<(), EngineError> {
        self.row = self
            .rows
            .item()
            .map(|(key, value)| [key.into(), value.into()]);
        if self.is_valid() {
            Ok(())
        } else {
            self.rows
                .status()
                .map_err(family_error("scan rows", self.family))
        }
    }
}

impl Cursor for RocksCursor<'_> {
    fn is_valid(&self) -> bool {
        self.row.is_some()
    }

    fn key(&self) -> &[u8] {
        self.row()[0]
    }

    fn value(&self) -> &[u8] {
        self.row()[1]
    }

    fn next(&mut self) -> Result<(), EngineError> {
        if !self.is_valid() {
            return Ok(());
        }
        match self.direction {
            Direction::Ascending => self.rows.next(),
            Direction::Descending => self.rows.prev(),
        }
        self.update_row()
    }
}
