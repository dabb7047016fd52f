//! Ranges at the current revision and at older ones.
//!
//! The current versions are one scan of family `cur`. At an older revision the scan leaves out the rows that have changed
//! since, and `past.rs` supplies the versions that those changes superseded.
//!
//! [`Reader::walk`] finds the versions and passes them to a [`Sink`]: [`Decoded`] when the caller inspects them,
//! [`Encoded`] when the stored bytes are sent as they are.

use std::cell::Cell;

use bytes::{Buf, Bytes};
use prost::Message;
use proto::{
    etcdserverpb::{
        RangeRequest, RangeResponse, ResponseHeader,
        range_request::{SortOrder, SortTarget},
    },
    framed,
    mvccpb::KeyValue,
};

use crate::{
    counts::Counts,
    engine::{Cursor, Family, Read},
    error::Error,
    newest::VersionCache,
    past::{ChangedKeys, SupersededVersions},
    recent::RecentChanges,
    revision::{Revision, RowKey},
    rows::{self, Current},
};

/// Maximum number of rows of family `key` fetched in one call.
const FETCH_ROWS: usize = 256;
/// The same for the first call of a read. Later calls fetch more rows, as long as they stay within [`FETCH_BYTES`].
const FIRST_FETCH_ROWS: usize = 16;
/// The approximate number of bytes that one call should fetch.
const FETCH_BYTES: usize = 1 << 20;
/// The size of a list is estimated from this many of its rows.
const SAMPLE_ROWS: usize = 16;
/// Maximum number of bytes reserved for a list before its rows are read.
const MAX_RESERVE_BYTES: usize = 4 << 20;

/// A range of keys as etcd's requests give it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeyRange<'a> {
    pub lower: &'a [u8],
    /// The end of the range; `None` for all keys from `lower` on.
    pub upper: Option<&'a [u8]>,
    /// Whether only `lower` itself is meant.
    pub single: bool,
}

impl<'a> KeyRange<'a> {
    /// An empty end means the key alone, one zero byte all keys from it on.
    pub fn new(key: &'a [u8], range_end: &'a [u8]) -> Self {
        Self {
            lower: key,
            upper: (range_end != [0]).then_some(range_end),
            single: range_end.is_empty(),
        }
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        if self.single {
            return key == self.lower;
        }
        key >= self.lower && self.upper.is_none_or(|upper| key < upper)
    }
}

/// What a scan returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ScanOutput {
    /// Whole KeyValues.
    Values,
    /// Key, revisions and version, and what `cur` has of the rest.
    Index,
}

/// How many bytes one read may return, and how many rows it fetches at once.
#[derive(Debug)]
pub(crate) struct ReadBudget {
    remaining: Cell<usize>,
    fetch_rows: Cell<usize>,
}

impl ReadBudget {
    /// An allowance of `bytes` bytes of rows.
    pub fn new(bytes: usize) -> Self {
        Self {
            remaining: Cell::new(bytes),
            fetch_rows: Cell::new(FIRST_FETCH_ROWS),
        }
    }

    /// The bytes that are not spent yet.
    pub fn remaining(&self) -> usize {
        self.remaining.get()
    }

    pub fn spend(&self, bytes: usize) -> Result<(), Error> {
        let remaining = self.remaining.get().checked_sub(bytes);
        self.remaining.set(remaining.ok_or(Error::TooLong)?);
        Ok(())
    }

    /// Accounts for rows that were fetched in one call.
    fn spend_on_rows(&self, rows: &[Option<Bytes>]) -> Result<(), Error> {
        let bytes = rows.iter().flatten().map(Bytes::len).sum();
        let count = self.fetch_rows.get();
        self.fetch_rows.set(if bytes < FETCH_BYTES / 2 {
            (count * 2).min(FETCH_ROWS)
        } else {
            (count / 2).max(1)
        });
        self.spend(bytes)
    }
}

impl Default for ReadBudget {
    /// No limit.
    fn default() -> Self {
        Self::new(usize::MAX)
    }
}

/// A consistent state at a revision.
pub(crate) struct Reader<'a, R> {
    pub rows: &'a R,
    pub counts: &'a Counts,
    /// The writer's cache.
    pub newest: Option<&'a VersionCache>,
    /// The newest changes, unless the state has some that are not committed yet.
    pub recent: Option<&'a RecentChanges>,
    /// The newest revision in the state.
    pub revision: i64,
    /// The compacted revision; -1 before the first compaction.
    pub compacted: i64,
    /// What may be read.
    pub budget: ReadBudget,
}

impl<R: Read> Reader<'_, R> {
    /// The newest version of a key, as `cur` has it.
    pub fn current(&self, key: &[u8]) -> Result<Option<Current>, Error> {
        self.rows
            .get(Family::Cur, key)?
            .map(rows::decode_cur)
            .transpose()
    }

    /// The encoded KeyValue of a version.
    pub fn encoded_key_value(&self, current: &Current) -> Result<Bytes, Error> {
        match &current.encoded {
            Some(encoded) => Ok(encoded.clone()),
            None => self.version(current.revision),
        }
    }

    /// A row of family `key` that must be there.
    pub fn version(&self, revision: Revision) -> Result<Bytes, Error> {
        let row = self.rows.get(Family::Key, &revision.encode())?;
        row.ok_or_else(|| missing_row_error(revision))
    }

    /// Passes `visit` the newest version of each key in a range, in key order, until it returns false. It holds one row at
    /// a time, and spends no allowance.
    pub fn visit_current(
        &self,
        keys: KeyRange<'_>,
        mut visit: impl FnMut(Current) -> Result<bool, Error>,
    ) -> Result<(), Error> {
        if keys.single {
            self.current(keys.lower)?.map(visit).transpose()?;
            return Ok(());
        }
        let mut cur = self.rows.scan(Family::Cur, keys.lower, keys.upper)?;
        while cur.is_valid() && visit(rows::decode_cur(Bytes::copy_from_slice(cur.value()))?)? {
            cur.next()?;
        }
        Ok(())
    }

    /// Answers a range.
    pub fn range(&self, r: &RangeRequest) -> Result<RangeResponse, Error> {
        let revision = self.resolve_revision(r.revision)?;
        let keys = KeyRange::new(&r.key, &r.range_end);
        let mut response = RangeResponse {
            header: self.header(),
            ..RangeResponse::default()
        };
        if r.count_only {
            response.count = self.count(keys, revision)? as i64;
            return Ok(response);
        }

        let read = read_limit(r);
        let mut found = Decoded::default();
        self.walk(keys, revision, read, &mut found)?;
        let mut versions = found.versions;
        response.count = match read {
            Some(read) if versions.len() >= read => self.count(keys, revision)? as i64,
            _ => versions.len() as i64,
        };

        // Filters and most orders need no values, so long values are read only for the keys that are returned.
        let needed_to_sort = match r.sort_target() {
            SortTarget::Value => ScanOutput::Values,
            _ => ScanOutput::Index,
        };
        self.fetch(&mut versions, needed_to_sort)?;
        versions.retain(|version| passes_filters(r, &version.kv));
        sort(r, &mut versions);
        if r.limit > 0 && versions.len() as u64 > r.limit as u64 {
            versions.truncate(r.limit as usize);
            response.more = true;
        }

        if r.keys_only {
            // The lease is kept, although etcd 3.7.3 omits it: a client would otherwise conclude that the key has no
            // lease.
            for version in &mut versions {
                version.kv.value = Bytes::new();
            }
        } else {
            self.fetch(&mut versions, ScanOutput::Values)?;
        }
        response.kvs = versions.into_iter().map(|version| version.kv).collect();
        Ok(response)
    }

    /// Answers a range. Unless KeyValues must be inspected or changed, their bytes are copied from the rows into the
    /// response.
    pub fn range_framed(&self, r: &RangeRequest) -> Result<framed::RangeResponse, Error> {
        let by_key = r.sort_target() == SortTarget::Key && r.sort_order() != SortOrder::Descend;
        if r.count_only || r.keys_only || is_filtered(r) || !by_key {
            return Ok(self.range(r)?.into());
        }
        let revision = self.resolve_revision(r.revision)?;
        let keys = KeyRange::new(&r.key, &r.range_end);
        let limit = limit(r);
        let mut found = Encoded::new(self, keys, limit);
        let more = self.walk(keys, revision, limit, &mut found)?;
        let kvs = found.finish()?;
        Ok(framed::RangeResponse {
            header: self.header(),
            count: if more {
                self.count(keys, revision)? as i64
            } else {
                kvs.count() as i64
            },
            kvs,
            more,
        })
    }

    fn header(&self) -> Option<ResponseHeader> {
        Some(ResponseHeader {
            revision: self.revision,
            ..ResponseHeader::default()
        })
    }

    /// The revision that a request means.
    fn resolve_revision(&self, requested: i64) -> Result<i64, Error> {
        if requested > self.revision {
            return Err(Error::FutureRevision);
        }
        let revision = if requested <= 0 {
            self.revision
        } else {
            requested
        };
        if revision < self.compacted {
            return Err(Error::Compacted);
        }
        Ok(revision)
    }

    /// The keys of a range at a readable revision, at most `limit`, in the order of keys.
    pub fn collect(
        &self,
        keys: KeyRange<'_>,
        revision: i64,
        limit: Option<usize>,
        output: ScanOutput,
    ) -> Result<Vec<KeyValue>, Error> {
        let mut found = Decoded::default();
        self.walk(keys, revision, limit, &mut found)?;
        self.fetch(&mut found.versions, output)?;
        Ok(found
            .versions
            .into_iter()
            .map(|version| version.kv)
            .collect())
    }

    /// Passes `sink` the versions of a range at a readable revision, at most `limit`, in key order. Returns whether
    /// there are more.
    fn walk(
        &self,
        keys: KeyRange<'_>,
        revision: i64,
        limit: Option<usize>,
        sink: &mut impl Sink,
    ) -> Result<bool, Error> {
        if keys.single {
            self.walk_one(keys.lower, revision, sink)?;
            return Ok(false);
        }
        let limit = limit.unwrap_or(usize::MAX);
        if revision >= self.revision {
            self.walk_current(keys, limit, sink)
        } else {
            self.walk_old(keys, revision, limit, sink)
        }
    }

    fn walk_one(&self, key: &[u8], revision: i64, sink: &mut impl Sink) -> Result<(), Error> {
        if revision < self.revision {
            let start = rows::hist_key(key, Revision::start(revision + 1));
            let end = rows::hist_end(key);
            let hist = self.rows.scan(Family::Hist, &start, Some(&end))?;
            if hist.is_valid() {
                let superseded = rows::decode_superseded(hist.value())?.revision;
                if superseded != Revision::NONE {
                    sink.add_superseded(superseded)?;
                }
                return Ok(());
            }
        }
        if let Some(row) = self.rows.get(Family::Cur, key)? {
            sink.current(Row::Owned(row))?;
        }
        Ok(())
    }

    fn walk_current(
        &self,
        keys: KeyRange<'_>,
        limit: usize,
        sink: &mut impl Sink,
    ) -> Result<bool, Error> {
        let mut cur = self.rows.scan(Family::Cur, keys.lower, keys.upper)?;
        let mut found = 0;
        while cur.is_valid() {
            if found == limit {
                return Ok(true);
            }
            self.emit_current(&*cur, sink)?;
            found += 1;
            cur.next()?;
        }
        Ok(false)
    }

    fn walk_old(
        &self,
        keys: KeyRange<'_>,
        revision: i64,
        limit: usize,
        sink: &mut impl Sink,
    ) -> Result<bool, Error> {
        let mut cur = self.rows.scan(Family::Cur, keys.lower, keys.upper)?;
        let window = self.changes_after(keys, revision);
        let mut superseded = match &window {
            // One more than the limit shows whether there are more.
            Some(window) => {
                SupersededVersions::from_recent(window, keys, revision, limit.saturating_add(1))
            }
            None => SupersededVersions::Scanned(ChangedKeys::open(self.rows, keys, revision)?),
        };

        let mut found = 0;
        loop {
            // First the superseded versions up to the cursor's key, which include those of deleted keys.
            let current_key = cur.is_valid().then(|| cur.key());
            while let Some(version) = superseded.next_until(current_key)? {
                if found == limit {
                    return Ok(true);
                }
                found += 1;
                sink.add_superseded(version)?;
            }
            if !cur.is_valid() {
                return Ok(false);
            }

            // Then the cursor's row, if it has not changed since `revision`.
            let (written_at, _) = rows::split_cur(cur.value())?;
            if written_at.main <= revision {
                if found == limit {
                    return Ok(true);
                }
                found += 1;
                self.emit_current(&*cur, sink)?;
            }
            cur.next()?;
        }
    }

    /// Passes the cursor's current row of `cur` to a sink.
    fn emit_current(&self, cur: &dyn Cursor, sink: &mut impl Sink) -> Result<(), Error> {
        let row = cur.value();
        self.budget.spend(row.len())?;
        sink.current(Row::Borrowed(row))
    }

    /// How many keys of the range there are at a readable revision.
    pub fn count(&self, keys: KeyRange<'_>, revision: i64) -> Result<u64, Error> {
        if keys.single {
            return Ok(self.collect(keys, revision, None, ScanOutput::Index)?.len() as u64);
        }
        let current = self.counts.count(self.rows, keys.lower, keys.upper)?;
        if revision >= self.revision {
            return Ok(current);
        }
        let growth = self.growth_after(keys, revision)?;
        u64::try_from(current as i64 - growth)
            .map_err(|_| Error::Damaged("history has more creations than keys".to_owned()))
    }

    /// Reads from family `key` what the `versions` lack for `output`.
    fn fetch(&self, versions: &mut [DecodedVersion], output: ScanOutput) -> Result<(), Error> {
        let mut incomplete: Vec<(Revision, &mut DecodedVersion)> = versions
            .iter_mut()
            .filter_map(|version| match (version.unread, output) {
                (Unread::Everything(row), _) | (Unread::Value(row), ScanOutput::Values) => {
                    Some((row, version))
                }
                _ => None,
            })
            .collect();
        for batch in incomplete.chunks_mut(FETCH_ROWS) {
            let rows = self.versions(batch.iter().map(|(row, _)| *row))?;
            for ((_, version), row) in batch.iter_mut().zip(rows) {
                version.kv = decode_shared_kv(&row)?;
                version.unread = Unread::Nothing;
            }
        }
        Ok(())
    }

    /// Rows of family `key` that must be there.
    pub fn versions(&self, revisions: impl Iterator<Item = Revision>) -> Result<Vec<Bytes>, Error> {
        let revisions: Vec<Revision> = revisions.collect();
        let mut versions = Vec::with_capacity(revisions.len());
        let mut rest = &revisions[..];
        while !rest.is_empty() {
            let (chunk, later) = rest.split_at(self.budget.fetch_rows.get().min(rest.len()));
            rest = later;
            let keys: Vec<Bytes> = chunk.iter().map(|revision| revision.encode()).collect();
            let keys: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
            let rows = self.rows.multi_get(Family::Key, &keys)?;
            self.budget.spend_on_rows(&rows)?;
            for (revision, row) in chunk.iter().zip(rows) {
                versions.push(row.ok_or_else(|| missing_row_error(*revision))?);
            }
        }
        Ok(versions)
    }
}

/// A row of family `cur`.
enum Row<'a> {
    Owned(Bytes),
    Borrowed(&'a [u8]),
}

/// Takes the versions that [`Reader::walk`] finds.
trait Sink {
    /// The newest version of a key.
    fn current(&mut self, row: Row<'_>) -> Result<(), Error>;
    /// An older one, by its place in family `key`.
    fn add_superseded(&mut self, revision: Revision) -> Result<(), Error>;
}

/// Collects decoded versions.
#[derive(Default)]
struct Decoded {
    versions: Vec<DecodedVersion>,
}

/// A KeyValue, as far as it is read.
struct DecodedVersion {
    kv: KeyValue,
    unread: Unread,
}

/// The part of a KeyValue that is still to be read, and the row of family `key` that has it.
#[derive(Clone, Copy)]
enum Unread {
    Nothing,
    Value(Revision),
    Everything(Revision),
}

impl Sink for Decoded {
    fn current(&mut self, row: Row<'_>) -> Result<(), Error> {
        let current = rows::decode_cur(match row {
            Row::Owned(row) => row,
            Row::Borrowed(row) => Bytes::copy_from_slice(row),
        })?;
        let unread = match current.encoded {
            Some(_) => Unread::Nothing,
            None => Unread::Value(current.revision),
        };
        self.versions.push(DecodedVersion {
            kv: current.kv,
            unread,
        });
        Ok(())
    }

    fn add_superseded(&mut self, revision: Revision) -> Result<(), Error> {
        self.versions.push(DecodedVersion {
            kv: KeyValue::default(),
            unread: Unread::Everything(revision),
        });
        Ok(())
    }
}

/// Collects versions in their wire format.
struct Encoded<'a, R> {
    reader: &'a Reader<'a, R>,
    keys: KeyRange<'a>,
    limit: Option<usize>,
    gather: framed::GatherKeyValues,
    /// Versions that wait for a read from family `key`: the first needs one, and the others keep their order after it.
    pending: Vec<PendingVersion>,
}

/// A version that cannot be added to the response yet.
enum PendingVersion {
    /// Its KeyValue.
    Loaded(Bytes),
    /// Its place in family `key`.
    Unread(Revision),
}

impl<'a, R: Read> Encoded<'a, R> {
    fn new(reader: &'a Reader<'a, R>, keys: KeyRange<'a>, limit: Option<usize>) -> Self {
        Self {
            reader,
            keys,
            limit,
            gather: framed::GatherKeyValues::default(),
            pending: Vec::new(),
        }
    }

    fn defer(&mut self, version: PendingVersion) -> Result<(), Error> {
        self.pending.push(version);
        if self.pending.len() >= FETCH_ROWS {
            self.fetch()?;
        }
        Ok(())
    }

    /// Reads the absent versions, and adds all waiting ones to the response.
    fn fetch(&mut self) -> Result<(), Error> {
        let unread = self.pending.iter().filter_map(|version| match version {
            PendingVersion::Loaded(_) => None,
            PendingVersion::Unread(revision) => Some(*revision),
        });
        let mut fetched = self.reader.versions(unread)?.into_iter();
        for version in std::mem::take(&mut self.pending) {
            let encoded = match version {
                PendingVersion::Loaded(encoded) => Some(encoded),
                PendingVersion::Unread(_) => fetched.next(),
            };
            if let Some(encoded) = encoded {
                self.push(&encoded);
            }
        }
        Ok(())
    }

    fn push(&mut self, encoded: &[u8]) {
        self.gather.push(encoded);
        // Estimates the size of a list from its first rows. Growing in steps would copy it again.
        if self.gather.count() == SAMPLE_ROWS {
            let keys = self.reader.counts.at_most(self.keys.lower, self.keys.upper);
            let keys = usize::try_from(keys)
                .unwrap_or(usize::MAX)
                .min(self.limit.unwrap_or(usize::MAX));
            // Later rows may be a little longer.
            let row = self.gather.byte_len().div_ceil(SAMPLE_ROWS - 1);
            let estimate = row.saturating_mul(keys);
            let more = estimate.saturating_sub(self.gather.byte_len());
            self.gather.reserve(more.min(MAX_RESERVE_BYTES));
        }
    }

    fn finish(mut self) -> Result<framed::KeyValues, Error> {
        self.fetch()?;
        Ok(self.gather.finish())
    }
}

impl<R: Read> Sink for Encoded<'_, R> {
    fn current(&mut self, row: Row<'_>) -> Result<(), Error> {
        let row = match &row {
            Row::Owned(row) => &row[..],
            Row::Borrowed(row) => row,
        };
        match rows::split_cur(row)? {
            (_, Some(encoded)) if self.pending.is_empty() => {
                self.push(encoded);
                Ok(())
            }
            (_, Some(encoded)) => {
                self.defer(PendingVersion::Loaded(Bytes::copy_from_slice(encoded)))
            }
            (revision, None) => self.defer(PendingVersion::Unread(revision)),
        }
    }

    fn add_superseded(&mut self, revision: Revision) -> Result<(), Error> {
        self.defer(PendingVersion::Unread(revision))
    }
}

/// The limit of a request, if it has one.
fn limit(r: &RangeRequest) -> Option<usize> {
    usize::try_from(r.limit).ok().filter(|limit| *limit > 0)
}

/// How many keys must be read before filtering and sorting. One more than the limit shows whether there are more, and
/// takes part in the sort, as in etcd. With a filter, or an explicit order other than ascending keys, all keys must be
/// read.
pub(crate) fn read_limit(r: &RangeRequest) -> Option<usize> {
    let in_key_order = r.sort_order() == SortOrder::None
        || (r.sort_target() == SortTarget::Key && r.sort_order() == SortOrder::Ascend);
    let read = limit(r)?.saturating_add(1);
    (in_key_order && !is_filtered(r)).then_some(read)
}

fn is_filtered(r: &RangeRequest) -> bool {
    r.min_mod_revision != 0
        || r.max_mod_revision != 0
        || r.min_create_revision != 0
        || r.max_create_revision != 0
}

/// Whether a version is within the request's bounds of revisions. A bound of 0 is not set.
fn passes_filters(r: &RangeRequest, kv: &KeyValue) -> bool {
    let within =
        |value: i64, min: i64, max: i64| (max == 0 || value <= max) && (min == 0 || value >= min);

    within(kv.mod_revision, r.min_mod_revision, r.max_mod_revision)
        && within(
            kv.create_revision,
            r.min_create_revision,
            r.max_create_revision,
        )
}

/// Sorts as requested. A target without an order means ascending, as in etcd. Equal items stay in key order, also in a
/// descending sort, as Go's sort leaves short lists.
fn sort(r: &RangeRequest, versions: &mut [DecodedVersion]) {
    let compare = |a: &KeyValue, b: &KeyValue| match r.sort_target() {
        SortTarget::Key => a.key.cmp(&b.key),
        SortTarget::Version => a.version.cmp(&b.version),
        SortTarget::Create => a.create_revision.cmp(&b.create_revision),
        SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
        SortTarget::Value => a.value.cmp(&b.value),
    };
    match (r.sort_target(), r.sort_order()) {
        (_, SortOrder::Descend) => versions.sort_by(|a, b| compare(&b.kv, &a.kv)),
        // They come in the order of keys.
        (SortTarget::Key, _) => {}
        _ => versions.sort_by(|a, b| compare(&a.kv, &b.kv)),
    }
}

pub(crate) fn missing_row_error(revision: Revision) -> Error {
    Error::Damaged(format!(
        "family key has no row for revision {}/{}",
        revision.main, revision.sub
    ))
}

/// Reads the key of a row of family `key`.
pub(crate) fn decode_row_key(row: &[u8]) -> Result<RowKey, Error> {
    let damaged = || Error::Damaged(format!("a row key of family key: {row:02x?}"));
    RowKey::decode(row).ok_or_else(damaged)
}

/// Reads the value of a row of family `key`.
pub(crate) fn decode_kv(row: &[u8]) -> Result<KeyValue, Error> {
    decode_kv_from(row)
}

/// Like [`decode_kv`], but key and value share the memory of the row.
pub(crate) fn decode_shared_kv(row: &Bytes) -> Result<KeyValue, Error> {
    decode_kv_from(row.clone())
}

fn decode_kv_from(row: impl Buf) -> Result<KeyValue, Error> {
    KeyValue::decode(row)
        .map_err(|error| Error::Damaged(format!("a row of family key is no KeyValue: {error}")))
}
