//! Changes that an engine writes together. All their bytes are in one buffer, so a row costs no allocation.

use std::{hash::BuildHasher, ops::Range, sync::OnceLock};

use rustc_hash::FxBuildHasher;

use crate::engine::{Family, Run};

/// The key of a row, and what the row becomes: `None` when it is deleted.
pub type RowChange<'a> = (&'a [u8], Option<&'a [u8]>);

/// Changes that are applied atomically. Of two changes to one row, the later wins.
#[derive(Clone, Debug, Default)]
pub struct WriteBatch {
    bytes: Vec<u8>,
    families: [Rows; Family::ALL.len()],
}

/// The changes of one family.
#[derive(Clone, Debug, Default)]
struct Rows {
    written: Vec<Row>,
    /// The last change of each key, in key order. The first reader computes it, which keeps sorting off the write path.
    sorted: OnceLock<Vec<Row>>,
    /// A Bloom filter of the keys, with one hash. Most lookups are for keys that the batch lacks, and so need no
    /// sorting.
    filter: OnceLock<Vec<u64>>,
}

/// Rows for each 64-bit word of a filter. This gives about one false positive in thirty lookups.
const ROWS_PER_WORD: usize = 2;
/// Up to this many rows get no filter, because searching them is faster than building one.
const MAX_UNFILTERED_ROWS: usize = 3;
/// Maximum number of rows whose sorting is left to a reader; the writer sorts larger families. Sorting this many takes
/// a few milliseconds, in a thread that serves other clients too.
const MAX_READER_SORTED_ROWS: usize = 32 << 10;

/// A key with its hash, to look it up in many batches.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Lookup<'a> {
    key: &'a [u8],
    hash: usize,
}

impl<'a> Lookup<'a> {
    pub fn of(key: &'a [u8]) -> Self {
        let hash = FxBuildHasher.hash_one(key) as usize;
        Self { key, hash }
    }

    /// The index of the key's word, and the mask of its bit, in a filter of `words` words, which is a power of two.
    fn word_and_bit(self, words: usize) -> (usize, u64) {
        ((self.hash / 64) & (words - 1), 1 << (self.hash % 64))
    }
}

#[derive(Clone, Copy, Debug)]
struct Row {
    key: Span,
    value: Option<Span>,
}

/// A part of the bytes of a batch. Several rows may use the same part.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Span {
    start: usize,
    end: usize,
}

impl Span {
    pub fn len(self) -> usize {
        self.end - self.start
    }

    pub fn range(self) -> Range<usize> {
        self.start..self.end
    }

    /// This part, and all bytes up to the end of a later one.
    pub fn through(self, later: Self) -> Self {
        Self {
            end: later.end,
            ..self
        }
    }
}

impl WriteBatch {
    /// A batch with the rows of a run.
    pub fn of_run(family: Family, rows: Run) -> Self {
        let mut batch = Self::default();
        for (key, value) in rows {
            match value {
                Some(value) => batch.put(family, key, value),
                None => batch.delete(family, key),
            }
        }
        batch
    }

    /// Adds a put.
    pub fn put(&mut self, family: Family, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        let key = self.store_bytes(key.as_ref());
        let value = self.store_bytes(value.as_ref());
        self.add_change(family, key, Some(value));
    }

    /// Adds a delete. It is not an error if the row does not exist.
    pub fn delete(&mut self, family: Family, key: impl AsRef<[u8]>) {
        let key = self.store_bytes(key.as_ref());
        self.add_change(family, key, None);
    }

    /// The number of changes.
    pub fn len(&self) -> usize {
        self.families.iter().map(|rows| rows.written.len()).sum()
    }

    /// Whether it changes nothing.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The bytes of memory that its changes take. Each row counts twice: in `written` and in `sorted`.
    pub fn memory_bytes(&self) -> usize {
        self.bytes.capacity() + self.len() * 2 * size_of::<Row>()
    }

    /// Sorts each family that is too large for its first reader to sort, and builds its filter. Only the families with
    /// a row for each changed key grow that large.
    pub(crate) fn presort_large_families(&self) {
        for family in [
            Family::Current,
            Family::Key,
            Family::History,
            Family::LeaseKey,
        ] {
            if self.families[family as usize].written.len() > MAX_READER_SORTED_ROWS {
                // Both calls cache their results in the batch.
                self.sorted(family);
                self.filter(family);
            }
        }
    }

    /// The last change of a row: `None` if there is none, and `Some(None)` if the row is deleted.
    pub(crate) fn find(&self, family: Family, lookup: Lookup<'_>) -> Option<Option<&[u8]>> {
        if !self.may_contain(family, lookup) {
            return None;
        }
        let rows = self.sorted(family);
        let position = rows.binary_search_by(|row| self.bytes_at(row.key).cmp(lookup.key));
        let (_, value) = self.resolve_spans(rows[position.ok()?]);
        Some(value)
    }

    fn may_contain(&self, family: Family, lookup: Lookup<'_>) -> bool {
        if self.families[family as usize].written.len() <= MAX_UNFILTERED_ROWS {
            return true;
        }
        let filter = self.filter(family);
        let (word, bit) = lookup.word_and_bit(filter.len());
        filter[word] & bit != 0
    }

    fn filter(&self, family: Family) -> &[u64] {
        let rows = &self.families[family as usize];
        rows.filter.get_or_init(|| {
            let mut filter = vec![0; (rows.written.len() / ROWS_PER_WORD).next_power_of_two()];
            for row in &rows.written {
                let (word, bit) = Lookup::of(self.bytes_at(row.key)).word_and_bit(filter.len());
                filter[word] |= bit;
            }
            filter
        })
    }

    /// The last change of each row with `lower <= key < upper`, in the order of keys.
    pub(crate) fn range<'a>(
        &'a self,
        family: Family,
        lower: &[u8],
        upper: Option<&[u8]>,
    ) -> impl ExactSizeIterator<Item = RowChange<'a>> + use<'a> {
        let rows = self.sorted(family);
        let rows = &rows[rows.partition_point(|row| self.bytes_at(row.key) < lower)..];
        let is_before = |row: &Row| upper.is_none_or(|upper| self.bytes_at(row.key) < upper);
        let rows = &rows[..rows.partition_point(is_before)];
        rows.iter().map(|row| self.resolve_spans(*row))
    }

    /// All changes of a family, in the order in which they were added.
    pub(crate) fn changes(&self, family: Family) -> impl ExactSizeIterator<Item = RowChange<'_>> {
        let rows = &self.families[family as usize].written;
        rows.iter().map(|row| self.resolve_spans(*row))
    }

    /// The change of a family that was added as number `position`, counted from 0.
    pub(crate) fn nth(&self, family: Family, position: usize) -> Option<RowChange<'_>> {
        let row = self.families[family as usize].written.get(position)?;
        Some(self.resolve_spans(*row))
    }

    /// Reserves memory for `bytes`, and for this many puts in each family that a put writes.
    pub(crate) fn reserve(&mut self, bytes: usize, puts: usize) {
        self.bytes.reserve(bytes);
        for family in [Family::Current, Family::Key, Family::History, Family::Count] {
            self.families[family as usize].written.reserve(puts);
        }
    }

    /// Stores the bytes that `write` appends.
    pub(crate) fn store_with(&mut self, write: impl FnOnce(&mut Vec<u8>)) -> Span {
        let start = self.bytes.len();
        write(&mut self.bytes);
        let end = self.bytes.len();
        Span { start, end }
    }

    /// Stores bytes for [`WriteBatch::add_change`] to refer to.
    pub(crate) fn store_bytes(&mut self, bytes: &[u8]) -> Span {
        self.store_with(|out| out.extend_from_slice(bytes))
    }

    /// Adds a change whose bytes are stored already.
    pub(crate) fn add_change(&mut self, family: Family, key: Span, value: Option<Span>) {
        let rows = &mut self.families[family as usize];
        rows.written.push(Row { key, value });
        // The sorted rows and the filter are out of date. The next reader builds them again.
        rows.sorted.take();
        rows.filter.take();
    }

    /// The bytes that spans refer to.
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub(crate) fn bytes_at(&self, span: Span) -> &[u8] {
        &self.bytes[span.range()]
    }

    fn resolve_spans(&self, row: Row) -> RowChange<'_> {
        (
            self.bytes_at(row.key),
            row.value.map(|value| self.bytes_at(value)),
        )
    }

    /// The last change of each key of a family, in key order.
    fn sorted(&self, family: Family) -> &[Row] {
        let rows = &self.families[family as usize];
        if rows.written.len() <= 1 {
            return &rows.written;
        }
        let sort = || sort_keeping_last(rows.written.clone(), |row| self.bytes_at(row.key));
        rows.sorted.get_or_init(sort)
    }
}

/// The last row of each key, in the order of keys.
pub(crate) fn sort_keeping_last<'a, T>(
    mut rows: Vec<T>,
    key_of: impl Fn(&T) -> &'a [u8],
) -> Vec<T> {
    // The sort is stable, and takes one pass over the rows of family `key`, which are written in order.
    rows.sort_by(|a, b| key_of(a).cmp(key_of(b)));
    rows.dedup_by(|later, earlier| {
        let is_same_key = key_of(later) == key_of(earlier);
        if is_same_key {
            std::mem::swap(later, earlier);
        }
        is_same_key
    });
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_change_wins_after_a_read() {
        let mut batch = WriteBatch::default();
        batch.put(Family::Current, "b", "1");
        batch.put(Family::Current, "a", "1");
        batch.put(Family::Current, "a", "1");
        batch.put(Family::Current, "b", "2");
        assert_eq!(
            batch.find(Family::Current, Lookup::of(b"b")),
            Some(Some(&b"2"[..]))
        );
        assert_eq!(batch.find(Family::Key, Lookup::of(b"b")), None);
        batch.delete(Family::Current, "b");
        let rows: Vec<_> = batch.range(Family::Current, b"", None).collect();
        assert_eq!(rows, [(&b"a"[..], Some(&b"1"[..])), (b"b", None)]);
        assert_eq!(batch.range(Family::Current, b"b", Some(b"a")).len(), 0);
        batch.delete(Family::Current, "c");
        assert_eq!(batch.find(Family::Current, Lookup::of(b"c")), Some(None));
    }
}
