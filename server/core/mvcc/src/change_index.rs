//! The uncompacted changes in revision order, without their values.
//!
//! A read of the past needs the changes since its revision. Family `key` has them, but a scan of it reads every value
//! that was written since, under any prefix. Family `hist` has them by key, at two seeks for each key.
//!
//! The newest changes are in memory, as the *tail*. A full tail becomes a *chunk*: three rows of
//! [`Family::ChangeIndex`], one of each [`RowKind`]. Opening a store reads the tail again from `key` and `hist`.
//!
//! A stored index may be missing, or end more than a tail before the store's revision. The index then begins again at
//! the current revision, and readers use `key` and `hist` for earlier ones.

use std::ops::ControlFlow;

use bytes::{Buf, BufMut};

use crate::{
    batch::WriteBatch,
    engine::{Cursor, Family, Read},
    error::Error,
    reader::{KeyRange, decode_key, decode_row_key},
    revision::Revision,
    rows,
    summaries::{Summaries, Summary, covering_prefixes, shared_prefix},
};

/// A tail of this size is full: 280 changes of keys of 20 bytes. Each batch copies the tail, because views share it.
const CHUNK_BYTES: usize = if cfg!(test) { 200 } else { 16 << 10 };
/// A tail is also full when its changes have this many bytes in family `key`, which a start would read.
const CHUNK_VALUE_BYTES: usize = if cfg!(test) { 3000 } else { 4 << 20 };
/// Looking through this many chunks takes about as long as a small read of the engine.
const FEW_CHUNKS: usize = if cfg!(test) { 4 } else { 32 };
/// Looking at a prefix of a summary costs as much as looking through this many bytes of changes.
const PREFIX_COST_BYTES: usize = CHUNK_BYTES.div_ceil(512);
/// The same for moving a cursor to a chunk.
const CHUNK_COST_BYTES: usize = CHUNK_BYTES / 32;
/// The row with [`ChangeIndex::first_revision`] and [`ChangeIndex::saved_until`]. It sorts after those of the chunks.
const EXTENT_KEY: &[u8] = b"extent";

/// The rows of a chunk. A row's key is its kind, and the revision of the chunk's last change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RowKind {
    /// All changes.
    Changes = 0,
    /// Only those that affect a count. The row is left out if there are none.
    CreationsAndDeletions = 1,
    /// A [`Summary`].
    Summary = 2,
}

impl RowKind {
    pub const ALL: [Self; 3] = [Self::Changes, Self::CreationsAndDeletions, Self::Summary];

    pub fn row_key(self, last: Revision) -> Vec<u8> {
        [&[self as u8][..], &last.to_packed_bytes()].concat()
    }

    /// Scans the rows of the chunks that have a change at or after `from`.
    fn scan(self, rows: &impl Read, from: Revision) -> Result<Box<dyn Cursor + '_>, Error> {
        let end = [self as u8 + 1];
        Ok(rows.scan(Family::ChangeIndex, &self.row_key(from), Some(&end))?)
    }
}

/// One put or delete of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct IndexedChange<'a> {
    pub revision: Revision,
    /// The version that the change replaced or deleted; [`Revision::NONE`] if it created the key.
    pub superseded: Revision,
    pub is_deletion: bool,
    pub key: &'a [u8],
}

impl<'a> IndexedChange<'a> {
    /// Both revisions, the flag of a deletion, and the length of the key, which follows.
    const HEAD_BYTES: usize = 16 + 16 + 1 + 4;

    /// What the change adds to the number of keys.
    pub fn growth(&self) -> i64 {
        i64::from(self.superseded == Revision::NONE) - i64::from(self.is_deletion)
    }

    fn write(&self, out: &mut Vec<u8>) {
        out.put_slice(&self.revision.to_packed_bytes());
        out.put_slice(&self.superseded.to_packed_bytes());
        out.put_u8(self.is_deletion.into());
        // A key is part of a log entry, which is shorter than 4 GiB.
        out.put_u32(self.key.len() as u32);
        out.put_slice(self.key);
    }

    /// Reads the first change of `bytes`, and returns it with the rest.
    fn read(bytes: &'a [u8]) -> Option<(Self, &'a [u8])> {
        let (head, rest) = bytes.split_at_checked(Self::HEAD_BYTES)?;
        let key_length = u32::from_be_bytes(*head.last_chunk()?);
        let (key, rest) = rest.split_at_checked(key_length as usize)?;
        let change = Self {
            revision: Revision::from_packed_bytes(head)?,
            superseded: Revision::from_packed_bytes(&head[16..])?,
            is_deletion: head[32] != 0,
            key,
        };
        Some((change, rest))
    }
}

/// Passes `visit` the changes of a row or a tail from revision `from` on, until it breaks.
fn visit_encoded<B>(
    mut bytes: &[u8],
    from: Revision,
    visit: &mut impl FnMut(IndexedChange<'_>) -> Result<ControlFlow<B>, Error>,
) -> Result<Option<B>, Error> {
    while !bytes.is_empty() {
        let (change, rest) = IndexedChange::read(bytes).ok_or_else(|| damaged("a change"))?;
        bytes = rest;
        if change.revision >= from
            && let ControlFlow::Break(result) = visit(change)?
        {
            return Ok(Some(result));
        }
    }
    Ok(None)
}

/// What follows from a chunk's `changes`: the row of its creations and deletions, and its summary.
fn derive_rows(mut changes: &[u8], last: Revision) -> (Vec<u8>, Summary) {
    let all_bytes = changes.len();
    let mut creations_and_deletions = Vec::new();
    let mut counted_keys = Vec::new();
    let mut oldest_superseded = i64::MAX;
    let mut prefix: Option<&[u8]> = None;
    while let Some((change, rest)) = IndexedChange::read(changes) {
        changes = rest;
        if change.growth() != 0 {
            change.write(&mut creations_and_deletions);
            counted_keys.push(change.key);
        }
        if change.superseded != Revision::NONE {
            oldest_superseded = oldest_superseded.min(change.superseded.main);
        }
        prefix = Some(shared_prefix(prefix.unwrap_or(change.key), change.key));
    }

    let summary = Summary {
        last,
        oldest_superseded,
        // A chunk exceeds `CHUNK_BYTES` by at most one key.
        row_bytes: [all_bytes as u32, creations_and_deletions.len() as u32],
        prefix: prefix.unwrap_or_default().to_vec(),
        counted_prefixes: covering_prefixes(counted_keys),
    };
    (creations_and_deletions, summary)
}

/// The index of one state of the store. Its chunks are in the rows of the same state.
#[derive(Clone, Debug, Default)]
pub(crate) struct ChangeIndex {
    /// No uncompacted change of this revision or a later one is missing.
    first_revision: i64,
    /// The last change of the last chunk.
    saved_until: Revision,
    /// The encoded changes after `saved_until`.
    tail: Vec<u8>,
    /// The last change of the tail, and the bytes that its changes have in family `key`.
    tail_until: Revision,
    tail_value_bytes: usize,
    summaries: Summaries,
}

impl ChangeIndex {
    /// Reads the tail and the summaries of a store that is at `revision`.
    pub fn load(rows: &impl Read, revision: i64, compacted: i64) -> Result<Self, Error> {
        let mut index = match rows.get(Family::ChangeIndex, EXTENT_KEY)? {
            Some(row) => Self::decode_extent(&row).ok_or_else(|| damaged("the extent"))?,
            None => Self::default(),
        };

        let from = index.saved_until.max(Revision::start(compacted + 1));
        let mut cursor = rows.scan(Family::Key, &from.to_bytes(), None)?;
        while cursor.is_valid() {
            with_stored_change(rows, &*cursor, |change| {
                if change.revision > index.saved_until {
                    index.push(change, cursor.value().len());
                }
            })?;
            // This release would have saved a full tail.
            if index.is_tail_full() {
                return Ok(Self::without_tail(revision + 1, Revision::start(revision)));
            }
            cursor.next()?;
        }

        let mut cursor = RowKind::Summary.scan(rows, index.start(compacted))?;
        while cursor.is_valid() {
            let summary = Summary::decode(last_of_chunk(cursor.key())?, cursor.value());
            index
                .summaries
                .push(summary.ok_or_else(|| damaged("a summary"))?);
            cursor.next()?;
        }
        Ok(index)
    }

    fn without_tail(first_revision: i64, saved_until: Revision) -> Self {
        Self {
            first_revision,
            saved_until,
            ..Self::default()
        }
    }

    fn decode_extent(mut row: &[u8]) -> Option<Self> {
        let first_revision = row.try_get_i64().ok()?;
        let saved_until = Revision::from_packed_bytes(row)?;
        Some(Self::without_tail(first_revision, saved_until))
    }

    /// The first change that the index serves. It may still list the compacted revision, but a compaction may have
    /// deleted some rows of that.
    pub fn start(&self, compacted: i64) -> Revision {
        Revision::start(self.first_revision.max(compacted + 1))
    }

    /// Whether the changes after `revision` are known to fit into [`FEW_CHUNKS`]. It reads no rows.
    pub fn has_few_after(&self, revision: i64) -> bool {
        self.summaries_after(revision)
            .is_some_and(|mut summaries| summaries.nth(FEW_CHUNKS).is_none())
    }

    /// The summaries of the chunks with changes after a readable revision, unless some are missing.
    fn summaries_after(&self, revision: i64) -> Option<impl Iterator<Item = &Summary>> {
        let from = Revision::start(revision + 1);
        (from.main >= self.first_revision).then(|| self.summaries.since(from))?
    }

    /// Prepares for a compaction at `revision`.
    pub fn compact(&mut self, revision: i64, batch: &mut WriteBatch) {
        // A start could not read a tail again whose rows the compaction has deleted.
        self.save_tail(batch);
        self.summaries.drop_before(Revision::start(revision + 1));
    }

    /// Adds the next change, whose row of family `key` has `value_bytes`. A full tail is saved in `batch`.
    pub fn add(&mut self, change: IndexedChange<'_>, value_bytes: usize, batch: &mut WriteBatch) {
        self.push(change, value_bytes);
        if self.is_tail_full() {
            self.save_tail(batch);
        }
    }

    fn push(&mut self, change: IndexedChange<'_>, value_bytes: usize) {
        change.write(&mut self.tail);
        self.tail_until = change.revision;
        self.tail_value_bytes += value_bytes;
    }

    fn is_tail_full(&self) -> bool {
        self.tail.len() >= CHUNK_BYTES || self.tail_value_bytes >= CHUNK_VALUE_BYTES
    }

    /// Makes a chunk of the tail, unless that is empty.
    pub fn save_tail(&mut self, batch: &mut WriteBatch) {
        if self.tail.is_empty() {
            return;
        }
        let last = self.tail_until;
        let (creations_and_deletions, summary) = derive_rows(&self.tail, last);
        let values = [&self.tail, &creations_and_deletions, &summary.encode()];
        for (kind, value) in RowKind::ALL.into_iter().zip(values) {
            if !value.is_empty() {
                batch.put(Family::ChangeIndex, kind.row_key(last), value);
            }
        }
        let first_revision = self.first_revision.to_be_bytes();
        let extent = [&first_revision[..], &last.to_packed_bytes()].concat();
        batch.put(Family::ChangeIndex, EXTENT_KEY, extent);

        self.saved_until = last;
        self.tail.clear();
        self.tail_value_bytes = 0;
        self.summaries.push(summary);
    }

    /// Passes `visit` all changes from `from` on, until it breaks. The index must have them, and they must not be
    /// compacted.
    pub fn visit_from<B>(
        &self,
        rows: &impl Read,
        from: Revision,
        mut visit: impl FnMut(IndexedChange<'_>) -> Result<ControlFlow<B>, Error>,
    ) -> Result<Option<B>, Error> {
        if from <= self.saved_until {
            let mut cursor = RowKind::Changes.scan(rows, from)?;
            while cursor.is_valid() {
                if let Some(result) = visit_encoded(cursor.value(), from, &mut visit)? {
                    return Ok(Some(result));
                }
                cursor.next()?;
            }
        }
        visit_encoded(&self.tail, from, &mut visit)
    }

    /// Passes `visit` the changes after a readable revision that `search` needs, and some others. Returns false if
    /// `visit` breaks, and without a visit if the index lacks some, or if they cost more than the search allows.
    pub fn search(
        &self,
        rows: &impl Read,
        search: &Search<'_>,
        mut visit: impl FnMut(IndexedChange<'_>) -> ControlFlow<()>,
    ) -> Result<bool, Error> {
        let summaries = self.summaries_after(search.revision);
        let Some(chunks) = summaries.and_then(|summaries| search.find_chunks(summaries)) else {
            return Ok(false);
        };

        let from = Revision::start(search.revision + 1);
        let mut visit = |change: IndexedChange<'_>| Ok(visit(change));
        if let Some(first) = chunks.first() {
            let mut cursor = search.kind.scan(rows, *first)?;
            for last in &chunks {
                // Most chunks follow the one before, and a step costs less than a seek.
                let row_key = search.kind.row_key(*last);
                cursor.step_or_skip_to(&row_key, 1)?;
                if cursor.key() != row_key {
                    return Err(damaged("a chunk"));
                }
                if visit_encoded(cursor.value(), from, &mut visit)?.is_some() {
                    return Ok(false);
                }
            }
        }
        Ok(visit_encoded(&self.tail, from, &mut visit)?.is_none())
    }

    /// Checks the uncompacted changes against families `key` and `hist`, and the rows of each chunk against each other.
    pub fn check(&self, rows: &impl Read, compacted: i64) -> Result<(), Error> {
        let from = self.start(compacted);
        let mut stored = rows.scan(Family::Key, &from.to_bytes(), None)?;
        let differs = self.visit_from(rows, from, |change| {
            if !stored.is_valid() || with_stored_change(rows, &*stored, |other| other != change)? {
                return Ok(ControlFlow::Break(()));
            }
            stored.next()?;
            Ok(ControlFlow::Continue(()))
        })?;
        if differs.is_some() || stored.is_valid() {
            return Err(damaged("a change"));
        }

        let mut chunks = RowKind::Changes.scan(rows, from)?;
        while chunks.is_valid() {
            let last = last_of_chunk(chunks.key())?;
            let (creations_and_deletions, summary) = derive_rows(chunks.value(), last);
            let row = |kind: RowKind| rows.get(Family::ChangeIndex, &kind.row_key(last));
            if row(RowKind::CreationsAndDeletions)?.unwrap_or_default() != creations_and_deletions
                || row(RowKind::Summary)?.unwrap_or_default() != summary.encode()
            {
                return Err(damaged("a chunk"));
            }
            chunks.next()?;
        }
        Ok(())
    }
}

/// The changes that a range at a past revision needs.
#[derive(Clone, Copy)]
pub(crate) struct Search<'a> {
    /// [`RowKind::Changes`] for those that superseded its versions, [`RowKind::CreationsAndDeletions`] for its count.
    pub kind: RowKind,
    pub keys: KeyRange<'a>,
    pub revision: i64,
    /// The search is given up if it would look through more than this.
    pub max_bytes: usize,
}

impl Search<'_> {
    /// The last revisions of the chunks that it must read, unless they cost too much.
    fn find_chunks<'a>(
        &self,
        summaries: impl Iterator<Item = &'a Summary>,
    ) -> Option<Vec<Revision>> {
        let mut chunks = Vec::new();
        let mut bytes = 0;
        for summary in summaries {
            let [all_bytes, counted_bytes] = summary.row_bytes;
            let (row_bytes, prefixes) = match self.kind {
                // Such a chunk only changes again what has already changed since.
                RowKind::Changes if summary.oldest_superseded > self.revision => (0, &[][..]),
                RowKind::Changes => (all_bytes, std::slice::from_ref(&summary.prefix)),
                _ => (counted_bytes, &summary.counted_prefixes[..]),
            };
            if row_bytes > 0 && prefixes.iter().any(|prefix| self.keys.overlaps(prefix)) {
                chunks.push(summary.last);
                bytes += CHUNK_COST_BYTES + row_bytes as usize;
            }
            bytes += PREFIX_COST_BYTES * prefixes.len().max(1);
            if bytes > self.max_bytes {
                return None;
            }
        }
        Some(chunks)
    }
}

/// The revision in the key of a chunk's row.
fn last_of_chunk(row_key: &[u8]) -> Result<Revision, Error> {
    let last = row_key.get(1..).and_then(Revision::from_packed_bytes);
    last.ok_or_else(|| damaged("the key of a chunk"))
}

/// Calls `use_change` with the uncompacted change on whose row of family `key` the cursor is.
fn with_stored_change<T>(
    rows: &impl Read,
    cursor: &dyn Cursor,
    use_change: impl FnOnce(IndexedChange<'_>) -> T,
) -> Result<T, Error> {
    let row_key = decode_row_key(cursor.key())?;
    let key = decode_key(cursor.value())?;
    let revision = row_key.revision;
    let history_row = rows.get(Family::History, &rows::history_key(&key, revision))?;
    let history_row = history_row.ok_or_else(|| {
        let Revision { main, sub } = revision;
        Error::Damaged(format!("family hist has no row for revision {main}/{sub}"))
    })?;
    Ok(use_change(IndexedChange {
        revision,
        superseded: rows::decode_superseded(&history_row)?.revision,
        is_deletion: row_key.tombstone,
        key: &key,
    }))
}

fn damaged(what: &str) -> Error {
    Error::Damaged(format!(
        "{what} in the index of changes is wrong or missing"
    ))
}
