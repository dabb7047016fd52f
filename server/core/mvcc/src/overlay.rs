//! The changes of an uncommitted batch, laid over the stored rows, so that the batch reads its own writes.

use std::{
    cell::{RefCell, RefMut},
    collections::BTreeMap,
    ops::Bound,
};

use bytes::Bytes;

use crate::{
    batch::WriteBatch,
    engine::{Cursor, EngineError, Family, Read, is_empty_range},
    layers::merge,
};

/// A batch that can be read while it grows. Changes must only be added to it.
#[derive(Debug, Default)]
pub(crate) struct Overlay {
    pub batch: WriteBatch,
    indexes: [RefCell<Index>; Family::ALL.len()],
}

/// Finds the changes of a family. It is updated only when it is read, and most batches read few families.
#[derive(Debug, Default)]
struct Index {
    /// The position of the last change of each key.
    positions: BTreeMap<Box<[u8]>, usize>,
    /// How many of the family's changes are in `positions`.
    indexed_changes: usize,
}

impl Overlay {
    /// The index of a family, updated with the changes that were added since the last read.
    fn index(&self, family: Family) -> RefMut<'_, Index> {
        let mut index = self.indexes[family as usize].borrow_mut();
        while let Some((key, _)) = self.batch.nth(family, index.indexed_changes) {
            let position = index.indexed_changes;
            index.positions.insert(key.into(), position);
            index.indexed_changes += 1;
        }
        index
    }
}

/// A state with the changes of a batch.
pub(crate) struct Overlaid<'a, R> {
    pub base: &'a R,
    pub overlay: &'a Overlay,
}

impl<R: Read> Read for Overlaid<'_, R> {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let position = self.overlay.index(family).positions.get(key).copied();
        match position.and_then(|position| self.overlay.batch.nth(family, position)) {
            Some((_, value)) => Ok(value.map(Bytes::copy_from_slice)),
            None => self.base.get(family, key),
        }
    }

    fn scan<'a>(
        &'a self,
        family: Family,
        lower: &[u8],
        upper: Option<&[u8]>,
    ) -> Result<Box<dyn Cursor + 'a>, EngineError> {
        let base = self.base.scan(family, lower, upper)?;
        // BTreeMap panics on bounds that cross; they are an empty range.
        if is_empty_range(lower, upper) {
            return Ok(base);
        }

        let lower = lower.to_vec();
        let upper = upper.map(<[u8]>::to_vec);
        let mut last_key = None;
        // Each step searches again, so that the index is not borrowed while the caller reads other rows.
        let changes = std::iter::from_fn(move || {
            let lower = Bound::Included(&lower[..]);
            let upper = upper.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
            let index = self.overlay.index(family);
            let rest = (last_key.map_or(lower, Bound::Excluded), upper);
            let (_, position) = index.positions.range::<[u8], _>(rest).next()?;
            let (key, value) = self.overlay.batch.nth(family, *position)?;
            last_key = Some(key);
            Some((key, value))
        });
        merge(base, changes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{engine::Engine, mem::MemEngine};

    #[test]
    fn reads_see_the_batch_over_the_state() {
        let engine = MemEngine::default();
        let mut batch = WriteBatch::default();
        for key in ["b", "d", "f"] {
            batch.put(Family::Current, key, "old");
        }
        engine.write(batch).unwrap();

        let mut overlay = Overlay::default();
        overlay.batch.put(Family::Current, "a", "new");
        overlay.batch.put(Family::Current, "d", "new");
        overlay.batch.delete(Family::Current, "f");
        overlay.batch.delete(Family::Current, "g");
        overlay.batch.put(Family::Current, "h", "new");

        let read = Overlaid {
            base: &engine,
            overlay: &overlay,
        };

        let check = |lower: &str, upper: Option<&str>, expected: &str| {
            let upper = upper.map(str::as_bytes);

            let mut found = Vec::new();
            let mut cursor = read.scan(Family::Current, lower.as_bytes(), upper).unwrap();
            while cursor.is_valid() {
                found.push(format!(
                    "{}={}",
                    String::from_utf8_lossy(cursor.key()),
                    String::from_utf8_lossy(cursor.value())
                ));
                cursor.next().unwrap();
            }
            assert_eq!(found.join(" "), expected, "{lower} {upper:?}");
        };

        // (lower bound, upper bound, expected rows)
        check("", None, "a=new b=old d=new h=new");
        check("b", Some("d"), "b=old");
        check("c", Some("h"), "d=new");
        check("e", Some("h"), "");
        check("h", Some("b"), "");
        assert_eq!(read.get(Family::Current, b"f").unwrap(), None);
        assert_eq!(read.get(Family::Current, b"b").unwrap().unwrap(), "old");
        assert_eq!(read.get(Family::Current, b"d").unwrap().unwrap(), "new");
    }
}
