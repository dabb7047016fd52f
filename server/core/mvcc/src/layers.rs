//! Reads a state together with later changes. A change hides the row of its key.

use std::sync::Arc;

use bytes::Bytes;
use itertools::Itertools;

use crate::{
    batch::{Lookup, RowChange, WriteBatch, sort_keeping_last},
    engine::{Cursor, EngineError, Family, Read},
};

/// A state, and the batches that follow it. With it, an engine can show a batch before it has stored its rows.
#[derive(Clone, Debug)]
pub struct Layered<S> {
    /// The state before the batches.
    pub base: S,
    /// The batches, the oldest first.
    pub batches: Arc<[Arc<WriteBatch>]>,
}

impl<S> Layered<S> {
    /// The last change of a row in the batches: `None` if there is none, and `Some(None)` if the row is deleted.
    fn find(&self, family: Family, key: &[u8]) -> Option<Option<Bytes>> {
        let mut newest_first = self.batches.iter().rev();
        let lookup = Lookup::of(key);
        let row = newest_first.find_map(|batch| batch.find(family, lookup))?;
        Some(row.map(Bytes::copy_from_slice))
    }
}

impl<S: Read> Read for Layered<S> {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let changed = self.find(family, key);
        changed.map_or_else(|| self.base.get(family, key), Ok)
    }

    fn multi_get(&self, family: Family, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, EngineError> {
        let batch_rows: Vec<_> = keys.iter().map(|key| self.find(family, key)).collect();
        let unchanged: Vec<&[u8]> = keys
            .iter()
            .zip(&batch_rows)
            .filter(|(_, row)| row.is_none())
            .map(|(key, _)| *key)
            .collect();
        let mut stored = self.base.multi_get(family, &unchanged)?.into_iter();
        // Each key that no batch has changed takes the next stored row.
        Ok(batch_rows
            .into_iter()
            .map(|row| row.unwrap_or_else(|| stored.next().flatten()))
            .collect())
    }

    fn scan<'a>(
        &'a self,
        family: Family,
        lower: &[u8],
        upper: Option<&[u8]>,
    ) -> Result<Box<dyn Cursor + 'a>, EngineError> {
        let base = self.base.scan(family, lower, upper)?;
        let changes = changes_in_range(&self.batches, family, lower, upper);
        merge(base, changes)
    }
}

/// The last change of each row, in key order. `batches` must be ordered from oldest to newest.
pub fn last_changes(batches: &[Arc<WriteBatch>], family: Family) -> Vec<RowChange<'_>> {
    let runs = || batches.iter().map(|batch| batch.changes(family));
    let mut changes = Vec::with_capacity(runs().map(|run| run.len()).sum());
    runs().for_each(|run| changes.extend(run));
    sort_keeping_last(changes, |(key, _)| key)
}

/// The last change of each row with `lower <= key < upper`, in key order. Each batch is sorted once for all its
/// readers.
fn changes_in_range<'a>(
    batches: &'a [Arc<WriteBatch>],
    family: Family,
    lower: &[u8],
    upper: Option<&[u8]>,
) -> impl Iterator<Item = RowChange<'a>> + use<'a> {
    let runs = batches.iter().enumerate().filter_map(|(number, batch)| {
        let rows = batch.range(family, lower, upper);
        (rows.len() > 0).then_some(rows.map(move |row| (row, number)))
    });
    // Collected, because the result must not borrow the bounds.
    let runs: Vec<_> = runs.collect();
    // Of several changes of one row, that of the newest batch comes first.
    let merged = runs
        .into_iter()
        .kmerge_by(|((key_a, _), batch_a), ((key_b, _), batch_b)| {
            key_a.cmp(key_b).then(batch_b.cmp(batch_a)).is_lt()
        });
    merged
        .map(|(row, _)| row)
        .dedup_by(|(key_a, _), (key_b, _)| key_a == key_b)
}

/// The rows of `base` with `changes`. Both are in the order of keys.
pub(crate) fn merge<'a>(
    base: Box<dyn Cursor + 'a>,
    mut changes: impl Iterator<Item = RowChange<'a>> + 'a,
) -> Result<Box<dyn Cursor + 'a>, EngineError> {
    let Some(change) = changes.next() else {
        return Ok(base);
    };
    let mut merged = Merged {
        base,
        changes,
        change: Some(change),
        changed_row: None,
    };
    merged.find_next()?;
    Ok(Box::new(merged))
}

/// A cursor over the rows of `base` with `changes` applied.
struct Merged<'a, C> {
    base: Box<dyn Cursor + 'a>,
    changes: C,
    /// The next change that the cursor has not reached.
    change: Option<RowChange<'a>>,
    /// The row that the cursor is on, unless that is the row of `base`.
    changed_row: Option<(&'a [u8], &'a [u8])>,
}

impl<'a, C: Iterator<Item = RowChange<'a>>> Merged<'a, C> {
    /// Moves to the next row, from either `base` or the changes. A change hides the base row of its key.
    fn find_next(&mut self) -> Result<(), EngineError> {
        while let Some((key, value)) = self.change {
            if self.base.is_valid() {
                let order = self.base.key().cmp(key);
                if order.is_lt() {
                    break;
                } else if order.is_eq() {
                    self.base.next()?;
                }
            }
            self.change = self.changes.next();
            if let Some(value) = value {
                self.changed_row = Some((key, value));
                break;
            }
        }
        Ok(())
    }
}

impl<'a, C: Iterator<Item = RowChange<'a>>> Cursor for Merged<'a, C> {
    fn is_valid(&self) -> bool {
        self.changed_row.is_some() || self.base.is_valid()
    }

    fn key(&self) -> &[u8] {
        self.changed_row
            .map_or_else(|| self.base.key(), |(key, _)| key)
    }

    fn value(&self) -> &[u8] {
        self.changed_row
            .map_or_else(|| self.base.value(), |(_, value)| value)
    }

    fn next(&mut self) -> Result<(), EngineError> {
        if self.changed_row.take().is_none() {
            self.base.next()?;
        }
        self.find_next()
    }

    fn skip_to(&mut self, key: &[u8]) -> Result<(), EngineError> {
        if !self.is_before(key) {
            return Ok(());
        }
        self.changed_row = None;
        self.base.skip_to(key)?;
        while self.change.is_some_and(|(changed, _)| changed < key) {
            self.change = self.changes.next();
        }
        self.find_next()
    }
}
