//! Ranges at the current revision and at older ones.
//!
//! The current versions are one scan of `cur`. At an older revision the scan merges `cur` with `hist`: the first change
//! of a key after that revision names the version that it superseded.
//!
//! [`Reader::walk`] finds the versions and passes them to a [`Sink`]: [`Decoded`] when the caller inspects them,
//! [`Encoded`] when the stored bytes are sent as they are.

use std::cell::Cell;

use bytes::Bytes;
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
    engine::{Cursor, Direction, Family, Read},
    error::Error,
    newest::NewestCache,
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
/// A count at an old revision scans the changes since then if there are at most this many revisions. Otherwise it scans
/// the history of the range.
const RECENT_REVISIONS: i64 = 4096;

/// A range of keys as etcd's requests give it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Keys<'a> {
    pub lower: &'a [u8],
    /// The end of the range; `None` for all keys from `lower` on.
    pub upper: Option<&'a [u8]>,
    /// Whether only `lower` itself is meant.
    pub single: bool,
}

impl<'a> Keys<'a> {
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
pub(crate) struct Allowance {
    left: Cell<usize>,
    fetch_rows: Cell<usize>,
}

impl Allowance {
    /// An allowance of `bytes` bytes of rows.
    pub fn new(bytes: usize) -> Self {
        Self {
            left: Cell::new(bytes),
            fetch_rows: Cell::new(FIRST_FETCH_ROWS),
        }
    }

    /// The bytes that are not spent yet.
    pub fn left(&self) -> usize {
        self.left.get()
    }

    pub fn spend(&self, bytes: usize) -> Result<(), Error> {
        let left = self.left.get().checked_sub(bytes);
        self.left.set(left.ok_or(Error::TooLong)?);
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

impl Default for Allowance {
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
    pub newest: Option<&'a NewestCache>,
    /// The newest revision in the state.
    pub revision: i64,
    /// The compacted revision; -1 before the first compaction.
    pub compacted: i64,
    /// What may be read.
    pub allowance: Allowance,
}

impl<R: Read> Reader<'_, R> {
    /// The newest version of a key, as `cur` has it.
    pub fn current(&self, key: &[u8]) -> Result<Option<Current>, Error> {
        let row = self.rows.get(Family::Cur, key)?;
        row.map(rows::decode_cur).transpose()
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
        keys: Keys<'_>,
        mut visit: impl FnMut(Current) -> Result<bool, Error>,
    ) -> Result<(), Error> {
        if keys.single {
            self.current(keys.lower)?.map(visit).transpose()?;
            return Ok(());
        }
        let mut cur = self
            .rows
            .scan(Family::Cur, keys.lower, keys.upper, Direction::Ascending)?;
        while cur.is_valid() && visit(rows::decode_cur(Bytes::copy_from_slice(cur.value()))?)? {
            cur.next()?;
        }
        Ok(())
    }

    /// Answers a range.
    pub fn range(&self, r: &RangeRequest) -> Result<RangeResponse, Error> {
        let at = self.resolve_revision(r.revision)?;
        let keys = Keys::new(&r.key, &r.range_end);
        let mut response = RangeResponse {
            header: self.header(),
            ..RangeResponse::default()
        };
        if r.count_only {
            response.count = self.count(keys, at)? as i64;
            return Ok(response);
        }
        let want = if r.keys_only && r.sort_target() != SortTarget::Value {
            ScanOutput::Index
        } else {
            ScanOutput::Values
        };
        let read = read_limit(r);
        let mut kvs = self.collect(keys, at, read, want)?;
        response.count = match read {
            Some(read) if kvs.len() >= read => self.count(keys, at)? as i64,
            _ => kvs.len() as i64,
        };
        filter(r, &mut kvs);
        sort(r, &mut kvs);
        if r.limit > 0 && kvs.len() as u64 > r.limit as u64 {
            kvs.truncate(r.limit as usize);
            response.more = true;
        }
        if r.keys_only {
            // The lease is kept, although etcd 3.7.3 omits it: a client would otherwise conclude that the key has no
            // lease.
            for kv in &mut kvs {
                kv.value = Bytes::new();
            }
        }
        response.kvs = kvs;
        Ok(response)
    }

    /// Answers a range. Unless KeyValues must be inspected or changed, their bytes are copied from the rows into the
    /// response.
    pub fn range_framed(&self, r: &RangeRequest) -> Result<framed::RangeResponse, Error> {
        let by_key = r.sort_target() == SortTarget::Key && r.sort_order() != SortOrder::Descend;
        if r.count_only || r.keys_only || is_filtered(r) || !by_key {
            return Ok(self.range(r)?.into());
        }
        let at = self.resolve_revision(r.revision)?;
        let keys = Keys::new(&r.key, &r.range_end);
        let limit = limit(r);
        let mut found = Encoded::new(self, keys, limit);
        let more = self.walk(keys, at, limit, &mut found)?;
        let kvs = found.finish()?;
        Ok(framed::RangeResponse {
            header: self.header(),
            count: if more {
                self.count(keys, at)? as i64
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
    fn resolve_revision(&self, revision: i64) -> Result<i64, Error> {
        if revision > self.revision {
            return Err(Error::FutureRevision);
        }
        let at = if revision <= 0 {
            self.revision
        } else {
            revision
        };
        if at < self.compacted {
            return Err(Error::Compacted);
        }
        Ok(at)
    }

    /// The keys of a range at a readable revision, at most `limit`, in the order of keys.
    pub fn collect(
        &self,
        keys: Keys<'_>,
        at: i64,
        limit: Option<usize>,
        want: ScanOutput,
    ) -> Result<Vec<KeyValue>, Error> {
        let mut found = Decoded::new(want);
        self.walk(keys, at, limit, &mut found)?;
        self.fetch(found)
    }

    /// Passes `sink` the versions of a range at a readable revision, at most `limit`, in key order. Returns whether
    /// there are more.
    fn walk(
        &self,
        keys: Keys<'_>,
        at: i64,
        limit: Option<usize>,
        sink: &mut impl Sink,
    ) -> Result<bool, Error> {
        if keys.single {
            self.walk_one(keys.lower, at, sink)?;
            return Ok(false);
        }
        let limit = limit.unwrap_or(usize::MAX);
        if at >= self.revision {
            self.walk_current(keys, limit, sink)
        } else {
            self.walk_old(keys, at, limit, sink)
        }
    }

    fn walk_one(&self, key: &[u8], at: i64, sink: &mut impl Sink) -> Result<(), Error> {
        if at < self.revision {
            let behind = rows::hist_key(key, Revision::start(at + 1));
            let end = rows::hist_end(key);
            let hist = self
                .rows
                .scan(Family::Hist, &behind, Some(&end), Direction::Ascending)?;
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
        keys: Keys<'_>,
        limit: usize,
        sink: &mut impl Sink,
    ) -> Result<bool, Error> {
        let mut cur = self
            .rows
            .scan(Family::Cur, keys.lower, keys.upper, Direction::Ascending)?;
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
        keys: Keys<'_>,
        at: i64,
        limit: usize,
        sink: &mut impl Sink,
    ) -> Result<bool, Error> {
        let mut cur = self
            .rows
            .scan(Family::Cur, keys.lower, keys.upper, Direction::Ascending)?;
        let mut hist = Changes::open(self.rows, keys, at)?;
        let mut found = 0;
        loop {
            let superseded = match (hist.change(), cur.is_valid()) {
                (None, false) => return Ok(false),
                (Some((key, superseded)), valid) if !valid || &key[..] <= cur.key() => {
                    if valid && key[..] == *cur.key() {
                        cur.next()?;
                    }
                    hist.advance()?;
                    // The key did not exist at that revision.
                    if superseded == Revision::NONE {
                        continue;
                    }
                    Some(superseded)
                }
                _ => None,
            };
            if found == limit {
                return Ok(true);
            }
            found += 1;
            match superseded {
                Some(revision) => sink.add_superseded(revision)?,
                None => {
                    self.emit_current(&*cur, sink)?;
                    cur.next()?;
                }
            }
        }
    }

    /// Passes the cursor's current row of `cur` to a sink.
    fn emit_current(&self, cur: &dyn Cursor, sink: &mut impl Sink) -> Result<(), Error> {
        let row = cur.value();
        self.allowance.spend(row.len())?;
        sink.current(Row::Lent(row))
    }

    /// How many keys of the range there are at a readable revision.
    pub fn count(&self, keys: Keys<'_>, at: i64) -> Result<u64, Error> {
        if keys.single {
            return Ok(self.collect(keys, at, None, ScanOutput::Index)?.len() as u64);
        }
        let now = self.counts.count(self.rows, keys.lower, keys.upper)?;
        if at >= self.revision {
            return Ok(now);
        }
        let growth = if self.revision - at <= RECENT_REVISIONS {
            self.recent_growth(keys, at)?
        } else {
            self.growth_from_history(keys, at)?
        };
        u64::try_from(now as i64 - growth)
            .map_err(|_| Error::Damaged("history has more creations than keys".to_owned()))
    }

    /// Keys of the range created minus keys deleted after a revision, computed from the changes since.
    fn recent_growth(&self, keys: Keys<'_>, at: i64) -> Result<i64, Error> {
        let mut growth = 0;
        let behind = Revision::start(at + 1).encode();
        let mut rows = self
            .rows
            .scan(Family::Key, &behind, None, Direction::Ascending)?;
        while rows.is_valid() {
            let row = decode_row_key(rows.key())?;
            let kv = decode_kv(rows.value())?;
            if keys.contains(&kv.key) {
                growth += match (row.tombstone, kv.version) {
                    (true, _) => -1,
                    (false, 1) => 1,
                    (false, _) => 0,
                };
            }
            rows.next()?;
        }
        Ok(growth)
    }

    /// The same from the history of the range.
    fn growth_from_history(&self, keys: Keys<'_>, at: i64) -> Result<i64, Error> {
        let mut growth = 0;
        let mut hist = Changes::open(self.rows, keys, at)?;
        while let Some((key, superseded)) = hist.change() {
            let was = i64::from(superseded != Revision::NONE);
            let is = i64::from(self.rows.get(Family::Cur, key)?.is_some());
            growth += is - was;
            hist.advance()?;
        }
        Ok(growth)
    }

    /// Fetches the values that the walk left out.
    fn fetch(&self, found: Decoded) -> Result<Vec<KeyValue>, Error> {
        let Decoded {
            mut kvs, absent, ..
        } = found;
        for batch in absent.chunks(FETCH_ROWS) {
            let rows = self.versions(batch.iter().map(|(_, revision)| *revision))?;
            for ((index, _), row) in batch.iter().zip(rows) {
                kvs[*index] = decode_kv(&row)?;
            }
        }
        Ok(kvs)
    }

    /// Rows of family `key` that must be there.
    pub fn versions(&self, of: impl Iterator<Item = Revision>) -> Result<Vec<Bytes>, Error> {
        let of: Vec<Revision> = of.collect();
        let mut versions = Vec::with_capacity(of.len());
        let mut rest = &of[..];
        while !rest.is_empty() {
            let (now, later) = rest.split_at(self.allowance.fetch_rows.get().min(rest.len()));
            rest = later;
            let keys: Vec<Bytes> = now.iter().map(|revision| revision.encode()).collect();
            let keys: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
            let rows = self.rows.multi_get(Family::Key, &keys)?;
            self.allowance.spend_on_rows(&rows)?;
            for (revision, row) in now.iter().zip(rows) {
                versions.push(row.ok_or_else(|| missing_row_error(*revision))?);
            }
        }
        Ok(versions)
    }
}

/// A row of family `cur`.
enum Row<'a> {
    Owned(Bytes),
    Lent(&'a [u8]),
}

/// Takes the versions that [`Reader::walk`] finds.
trait Sink {
    /// The newest version of a key.
    fn current(&mut self, row: Row<'_>) -> Result<(), Error>;
    /// An older one, by its place in family `key`.
    fn add_superseded(&mut self, revision: Revision) -> Result<(), Error>;
}

/// Collects decoded versions.
struct Decoded {
    want: ScanOutput,
    kvs: Vec<KeyValue>,
    /// Places in `kvs` whose version is still to be read from family `key`.
    absent: Vec<(usize, Revision)>,
}

impl Decoded {
    fn new(want: ScanOutput) -> Self {
        Self {
            want,
            kvs: Vec::new(),
            absent: Vec::new(),
        }
    }
}

impl Sink for Decoded {
    fn current(&mut self, row: Row<'_>) -> Result<(), Error> {
        let current = rows::decode_cur(match row {
            Row::Owned(row) => row,
            Row::Lent(row) => Bytes::copy_from_slice(row),
        })?;
        if current.encoded.is_none() && self.want == ScanOutput::Values {
            self.absent.push((self.kvs.len(), current.revision));
        }
        self.kvs.push(current.kv);
        Ok(())
    }

    fn add_superseded(&mut self, revision: Revision) -> Result<(), Error> {
        self.absent.push((self.kvs.len(), revision));
        self.kvs.push(KeyValue::default());
        Ok(())
    }
}

/// Collects versions in their wire format.
struct Encoded<'a, R> {
    reader: &'a Reader<'a, R>,
    keys: Keys<'a>,
    limit: Option<usize>,
    gather: framed::GatherKeyValues,
    /// Versions that wait for a read from family `key`: the first needs one, and the others keep their order after it.
    waiting: Vec<PendingVersion>,
}

/// A version that cannot be added to the response yet.
enum PendingVersion {
    /// Its KeyValue.
    Here(Bytes),
    /// Its place in family `key`.
    Absent(Revision),
}

impl<'a, R: Read> Encoded<'a, R> {
    fn new(reader: &'a Reader<'a, R>, keys: Keys<'a>, limit: Option<usize>) -> Self {
        Self {
            reader,
            keys,
            limit,
            gather: framed::GatherKeyValues::default(),
            waiting: Vec::new(),
        }
    }

    fn wait(&mut self, version: PendingVersion) -> Result<(), Error> {
        self.waiting.push(version);
        if self.waiting.len() >= FETCH_ROWS {
            self.fetch()?;
        }
        Ok(())
    }

    /// Reads the absent versions, and adds all waiting ones to the response.
    fn fetch(&mut self) -> Result<(), Error> {
        let absent = self.waiting.iter().filter_map(|version| match version {
            PendingVersion::Here(_) => None,
            PendingVersion::Absent(revision) => Some(*revision),
        });
        let mut fetched = self.reader.versions(absent)?.into_iter();
        for version in std::mem::take(&mut self.waiting) {
            let encoded = match version {
                PendingVersion::Here(encoded) => Some(encoded),
                PendingVersion::Absent(_) => fetched.next(),
            };
            if let Some(encoded) = encoded {
                self.take(&encoded);
            }
        }
        Ok(())
    }

    fn take(&mut self, encoded: &[u8]) {
        self.gather.push(encoded);
        // Estimates the size of a list from its first rows. Growing in steps would copy it again.
        if self.gather.count() == SAMPLE_ROWS {
            let keys = self.reader.counts.at_most(self.keys.lower, self.keys.upper);
            let keys = usize::try_from(keys).unwrap_or(usize::MAX);
            let keys = keys.min(self.limit.unwrap_or(usize::MAX));
            // Later rows may be a little longer.
            let row = self.gather.byte_len().div_ceil(SAMPLE_ROWS - 1);
            let whole = row.saturating_mul(keys);
            let more = whole.saturating_sub(self.gather.byte_len());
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
            Row::Lent(row) => row,
        };
        match rows::split_cur(row)? {
            (_, Some(encoded)) if self.waiting.is_empty() => {
                self.take(encoded);
                Ok(())
            }
            (_, Some(encoded)) => self.wait(PendingVersion::Here(Bytes::copy_from_slice(encoded))),
            (revision, None) => self.wait(PendingVersion::Absent(revision)),
        }
    }

    fn add_superseded(&mut self, revision: Revision) -> Result<(), Error> {
        self.wait(PendingVersion::Absent(revision))
    }
}

/// The keys of a range that changed after a revision, each with the version that its first such change superseded.
struct Changes<'a> {
    cursor: Box<dyn Cursor + 'a>,
    at: i64,
    change: Option<(Vec<u8>, Revision)>,
}

impl<'a> Changes<'a> {
    fn open<R: Read>(rows: &'a R, keys: Keys<'_>, at: i64) -> Result<Self, Error> {
        let lower = rows::hist_prefix(keys.lower);
        let upper = keys.upper.map(rows::hist_prefix);
        let mut changes = Self {
            cursor: rows.scan(Family::Hist, &lower, upper.as_deref(), Direction::Ascending)?,
            at,
            change: None,
        };
        changes.advance()?;
        Ok(changes)
    }

    fn change(&self) -> Option<(&Vec<u8>, Revision)> {
        self.change.as_ref().map(|(key, at)| (key, *at))
    }

    /// To the next changed key.
    fn advance(&mut self) -> Result<(), Error> {
        let passed = self.change.take();
        while self.cursor.is_valid() {
            let (key, superseding) = rows::decode_hist_key(self.cursor.key())?;
            let same = passed.as_ref().is_some_and(|(passed, _)| *passed == key);
            if !same && superseding.main > self.at {
                let superseded = rows::decode_superseded(self.cursor.value())?;
                self.change = Some((key, superseded.revision));
                return Ok(());
            }
            self.cursor.next()?;
        }
        Ok(())
    }
}

/// The limit of a request, if it has one.
fn limit(r: &RangeRequest) -> Option<usize> {
    usize::try_from(r.limit).ok().filter(|limit| *limit > 0)
}

/// How many keys must be read before filtering and sorting. One more than the limit shows whether there are more, and
/// takes part in the sort, as in etcd. With a filter, or an explicit order other than ascending keys, all keys must be
/// read.
fn read_limit(r: &RangeRequest) -> Option<usize> {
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

fn filter(r: &RangeRequest, kvs: &mut Vec<KeyValue>) {
    let within =
        |value: i64, min: i64, max: i64| (max == 0 || value <= max) && (min == 0 || value >= min);
    kvs.retain(|kv| {
        within(kv.mod_revision, r.min_mod_revision, r.max_mod_revision)
            && within(
                kv.create_revision,
                r.min_create_revision,
                r.max_create_revision,
            )
    });
}

/// Sorts as requested. A target without an order means ascending, as in etcd. Equal items stay in key order, also in a
/// descending sort, as Go's sort leaves short lists.
fn sort(r: &RangeRequest, kvs: &mut [KeyValue]) {
    let compare = |a: &KeyValue, b: &KeyValue| match r.sort_target() {
        SortTarget::Key => a.key.cmp(&b.key),
        SortTarget::Version => a.version.cmp(&b.version),
        SortTarget::Create => a.create_revision.cmp(&b.create_revision),
        SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
        SortTarget::Value => a.value.cmp(&b.value),
    };
    match (r.sort_target(), r.sort_order()) {
        (_, SortOrder::Descend) => kvs.sort_by(|a, b| compare(b, a)),
        // They come in the order of keys.
        (SortTarget::Key, _) => {}
        _ => kvs.sort_by(compare),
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
    KeyValue::decode(row)
        .map_err(|error| Error::Damaged(format!("a row of family key is no KeyValue: {error}")))
}
