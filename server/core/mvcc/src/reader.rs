//! Ranges at the current revision and at older ones.
//!
//! The current versions are one scan of family `cur`. At an older revision the scan leaves out the rows that have
//! changed since, and `past.rs` supplies the versions that those changes superseded.
//!
//! [`Reader::walk`] finds the versions and passes them to a [`Sink`]: [`DecodedSink`] when the caller inspects them,
//! [`EncodedSink`] when the stored bytes are sent as they are.

use std::borrow::Cow;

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
    change_index::ChangeIndex,
    counts::Counts,
    encoded::EncodedSink,
    engine::{Cursor, Family, Read},
    error::Error,
    fetch::ReadBudget,
    key_value::leading_key,
    newest::VersionCache,
    past_counts::PastCounts,
    revision::{Revision, RowKey},
    rows::{self, Current},
    shortlist::Shortlist,
};

/// A range of keys as etcd's requests give it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeyRange<'a> {
    pub lower: &'a [u8],
    /// The end of the range; `None` for all keys from `lower` on. It is meaningless if `single` is set.
    pub upper: Option<&'a [u8]>,
    /// Whether only `lower` itself is meant.
    pub single: bool,
}

impl<'a> KeyRange<'a> {
    /// As in etcd, an empty `range_end` means `key` alone, and "\0" means all keys from `key` on.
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
        self.upper.is_none_or(|upper| key < upper) && key >= self.lower
    }

    /// Whether a range of several keys may contain one that begins with `prefix`.
    pub fn overlaps(&self, prefix: &[u8]) -> bool {
        self.upper.is_none_or(|upper| prefix < upper)
            && (prefix >= self.lower || self.lower.starts_with(prefix))
    }
}

/// What a scan returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ScanOutput {
    /// Whole KeyValues.
    Values,
    /// The key, its revisions and its version. The value may be missing if it is long.
    Metadata,
}

/// A consistent state at a revision.
pub(crate) struct Reader<'a, R> {
    pub rows: &'a R,
    pub counts: &'a Counts,
    /// The writer's cache of the newest versions. Views have none.
    pub version_cache: Option<&'a VersionCache>,
    pub change_index: &'a ChangeIndex,
    /// The counts of earlier reads. The writer has none, because its batch may still be dropped.
    pub past_counts: Option<&'a PastCounts>,
    /// The newest revision in the state.
    pub revision: i64,
    /// The compacted revision; -1 before the first compaction.
    pub compacted: i64,
    /// Limits the bytes of rows that this reader returns.
    pub budget: ReadBudget,
}

impl<R: Read> Reader<'_, R> {
    /// The newest version of a key, as `cur` has it.
    pub fn current(&self, key: &[u8]) -> Result<Option<Current>, Error> {
        self.rows
            .get(Family::Current, key)?
            .map(rows::decode_current)
            .transpose()
    }

    /// The encoded KeyValue of a version.
    pub fn encoded_key_value(&self, current: &Current) -> Result<Bytes, Error> {
        match &current.inline_kv {
            Some(encoded) => Ok(encoded.clone()),
            None => self.read_version_row(current.revision),
        }
    }

    /// Reads the row of family `key` at `revision`. A missing row is reported as damage.
    pub fn read_version_row(&self, revision: Revision) -> Result<Bytes, Error> {
        let row = self.rows.get(Family::Key, &revision.encode())?;
        row.ok_or_else(|| missing_row_error(revision))
    }

    /// Passes `visit` the newest version of each key in a range, in key order, until `visit` returns false. Only one
    /// row is in memory at a time, and the read budget is not spent.
    pub fn visit_current(
        &self,
        keys: KeyRange<'_>,
        mut visit: impl FnMut(Current) -> Result<bool, Error>,
    ) -> Result<(), Error> {
        if keys.single {
            self.current(keys.lower)?.map(visit).transpose()?;
            return Ok(());
        }
        let mut cursor = self.rows.scan(Family::Current, keys.lower, keys.upper)?;
        while cursor.is_valid()
            && visit(rows::decode_current(Bytes::copy_from_slice(
                cursor.value(),
            ))?)?
        {
            cursor.next()?;
        }
        Ok(())
    }

    /// Answers a range.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeResponse, Error> {
        let revision = self.resolve_revision(request.revision)?;
        let keys = KeyRange::new(&request.key, &request.range_end);
        let mut response = RangeResponse {
            header: self.header(),
            ..RangeResponse::default()
        };
        if request.count_only {
            response.count = self.count(keys, revision)? as i64;
            return Ok(response);
        }

        let max_keys = max_keys_to_read(request);
        let mut sink = DecodedSink {
            shortlist: Shortlist::of(request),
            ..DecodedSink::default()
        };
        self.walk(keys, revision, max_keys, &mut sink)?;
        let mut versions = sink.versions;
        // The count covers the whole range, so it takes extra work if the walk stopped at its limit.
        response.count = match max_keys {
            Some(max_keys) if versions.len() >= max_keys => self.count(keys, revision)? as i64,
            _ => (versions.len() + sink.ruled_out) as i64,
        };

        // Filters and most orders need no values, so long values are read only for the keys that are returned.
        let output_for_sorting = match request.sort_target() {
            SortTarget::Value => ScanOutput::Values,
            _ => ScanOutput::Metadata,
        };
        self.read_missing_parts(&mut versions, output_for_sorting)?;
        versions.retain(|DecodedVersion { kv, .. }| {
            passes_filters(request, kv.create_revision, kv.mod_revision)
        });
        sort(request, &mut versions);
        if request.limit > 0 && versions.len() as u64 > request.limit as u64 {
            versions.truncate(request.limit as usize);
            response.more = true;
        }

        if request.keys_only {
            // The lease is kept, although etcd 3.7.3 omits it: a client would otherwise conclude that the key has no
            // lease.
            for version in &mut versions {
                version.kv.value = Bytes::new();
            }
        } else {
            self.read_missing_parts(&mut versions, ScanOutput::Values)?;
        }
        response.kvs = versions.into_iter().map(|version| version.kv).collect();
        Ok(response)
    }

    /// Answers a range with its KeyValues already encoded. Unless they must be filtered or sorted, their bytes are
    /// copied from the rows into the response.
    pub fn range_framed(&self, request: &RangeRequest) -> Result<framed::RangeResponse, Error> {
        let is_ascending_by_key =
            request.sort_target() == SortTarget::Key && request.sort_order() != SortOrder::Descend;
        if request.count_only || is_filtered(request) || !is_ascending_by_key {
            return Ok(self.range(request)?.into());
        }
        let revision = self.resolve_revision(request.revision)?;
        let keys = KeyRange::new(&request.key, &request.range_end);
        let mut sink = EncodedSink::new(self, request, revision);
        let more = self.walk(keys, revision, limit(request), &mut sink)?;
        sink.finish(more)
    }

    pub fn header(&self) -> Option<ResponseHeader> {
        Some(ResponseHeader {
            revision: self.revision,
            ..ResponseHeader::default()
        })
    }

    /// The revision at which a request reads. Zero or a negative number means the current one.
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
        let mut sink = DecodedSink::default();
        self.walk(keys, revision, limit, &mut sink)?;
        self.read_missing_parts(&mut sink.versions, output)?;
        Ok(sink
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
            self.walk_past(keys, revision, limit, sink)
        }
    }

    fn walk_one(&self, key: &[u8], revision: i64, sink: &mut impl Sink) -> Result<(), Error> {
        if revision < self.revision {
            // If the key has changed since `revision`, its first later change names the version that it had then, or
            // `Revision::NONE` if it did not exist.
            let start = rows::history_key(key, Revision::start(revision + 1));
            let end = rows::history_end(key);
            let later_changes = self.rows.scan(Family::History, &start, Some(&end))?;
            if later_changes.is_valid() {
                let superseded = rows::decode_superseded(later_changes.value())?.revision;
                if superseded != Revision::NONE {
                    sink.add_superseded(superseded)?;
                }
                return Ok(());
            }
        }
        if let Some(row) = self.rows.get(Family::Current, key)? {
            sink.add_current(Row::Owned(row))?;
        }
        Ok(())
    }

    /// Walks a range at the current revision. Returns whether `limit` left keys out.
    fn walk_current(
        &self,
        keys: KeyRange<'_>,
        limit: usize,
        sink: &mut impl Sink,
    ) -> Result<bool, Error> {
        let mut cursor = self.rows.scan(Family::Current, keys.lower, keys.upper)?;
        let mut found = 0;
        while cursor.is_valid() {
            if found == limit {
                return Ok(true);
            }
            self.emit_current(&*cursor, sink)?;
            found += 1;
            cursor.next()?;
        }
        Ok(false)
    }

    /// Walks a range at a past revision. It merges the rows that have not changed since with the superseded versions.
    /// Returns whether `limit` left keys out.
    fn walk_past(
        &self,
        keys: KeyRange<'_>,
        revision: i64,
        limit: usize,
        sink: &mut impl Sink,
    ) -> Result<bool, Error> {
        let mut cursor = self.rows.scan(Family::Current, keys.lower, keys.upper)?;
        // One more than the limit shows whether there are more.
        let mut superseded = self.superseded_versions(keys, revision, limit.saturating_add(1))?;

        let mut found = 0;
        loop {
            // First the superseded versions up to the cursor's key, which include those of deleted keys.
            let current_key = cursor.is_valid().then(|| cursor.key());
            while let Some(version) = superseded.next_until(current_key)? {
                if found == limit {
                    return Ok(true);
                }
                found += 1;
                sink.add_superseded(version)?;
            }
            if !cursor.is_valid() {
                return Ok(false);
            }

            // Then the cursor's row, if it has not changed since `revision`.
            let (written_at, _) = rows::split_current(cursor.value())?;
            if written_at.main <= revision {
                if found == limit {
                    return Ok(true);
                }
                found += 1;
                self.emit_current(&*cursor, sink)?;
            }
            cursor.next()?;
        }
    }

    /// Passes the row of family `cur` that `cursor` is on to a sink.
    fn emit_current(&self, cursor: &dyn Cursor, sink: &mut impl Sink) -> Result<(), Error> {
        let row = cursor.value();
        self.budget.spend(row.len())?;
        sink.add_current(Row::Borrowed(row))
    }

    /// How many keys of the range there are at a readable revision.
    pub fn count(&self, keys: KeyRange<'_>, revision: i64) -> Result<u64, Error> {
        if keys.single {
            return Ok(self
                .collect(keys, revision, None, ScanOutput::Metadata)?
                .len() as u64);
        }
        if revision < self.revision {
            return self.count_past(keys, revision);
        }
        self.counts.count(self.rows, keys.lower, keys.upper)
    }

    /// Reads from family `key` what the `versions` lack for `output`.
    fn read_missing_parts(
        &self,
        versions: &mut [DecodedVersion],
        output: ScanOutput,
    ) -> Result<(), Error> {
        let mut incomplete: Vec<(Revision, &mut DecodedVersion)> = versions
            .iter_mut()
            .filter_map(|version| match (version.unread, output) {
                (Unread::Everything(revision), _)
                | (Unread::Value(revision), ScanOutput::Values) => Some((revision, version)),
                _ => None,
            })
            .collect();
        let mut unread = &mut incomplete[..];
        while !unread.is_empty() {
            let batch;
            (batch, unread) = unread.split_at_mut(self.budget.rows_per_fetch().min(unread.len()));
            let rows = self.versions(batch.iter().map(|(revision, _)| *revision))?;
            let row_bytes = rows.iter().map(Bytes::len).sum::<usize>() / rows.len();
            self.budget.expect(row_bytes * unread.len())?;
            for ((_, version), row) in batch.iter_mut().zip(rows) {
                version.kv = decode_shared_kv(&row)?;
                version.unread = Unread::Nothing;
            }
        }
        Ok(())
    }
}

/// A row of family `cur`: owned if it comes from a lookup, and borrowed if from a cursor.
pub(crate) enum Row<'a> {
    Owned(Bytes),
    Borrowed(&'a [u8]),
}

/// Takes the versions that [`Reader::walk`] finds.
pub(crate) trait Sink {
    /// Adds the newest version of a key.
    fn add_current(&mut self, row: Row<'_>) -> Result<(), Error>;
    /// Adds a superseded version, given by its revision in family `key`.
    fn add_superseded(&mut self, revision: Revision) -> Result<(), Error>;
}

/// Collects decoded versions.
#[derive(Default)]
struct DecodedSink<'a> {
    versions: Vec<DecodedVersion>,
    /// If there is one, only the current versions that it admits are collected.
    shortlist: Option<Shortlist<'a>>,
    /// The number of versions that `shortlist` did not admit.
    ruled_out: usize,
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

impl Sink for DecodedSink<'_> {
    fn add_current(&mut self, row: Row<'_>) -> Result<(), Error> {
        if let (Some(shortlist), Row::Borrowed(row)) = (&mut self.shortlist, &row)
            && !shortlist.admits(rows::key_value_of_current(row))?
        {
            self.ruled_out += 1;
            return Ok(());
        }
        let current = rows::decode_current(match row {
            Row::Owned(row) => row,
            Row::Borrowed(row) => Bytes::copy_from_slice(row),
        })?;
        let unread = match current.inline_kv {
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

/// The limit of a request, if it has one.
pub(crate) fn limit(request: &RangeRequest) -> Option<usize> {
    usize::try_from(request.limit)
        .ok()
        .filter(|limit| *limit > 0)
}

/// How many keys must be read before filtering and sorting. As in etcd, that is one more than the limit, to learn
/// whether there are more, and a sort target without an order sorts only these keys. With a filter, or an explicit
/// order other than ascending keys, all keys must be read.
pub(crate) fn max_keys_to_read(request: &RangeRequest) -> Option<usize> {
    let in_key_order = request.sort_order() == SortOrder::None
        || (request.sort_target() == SortTarget::Key && request.sort_order() == SortOrder::Ascend);
    let key_count = limit(request)?.saturating_add(1);
    (in_key_order && !is_filtered(request)).then_some(key_count)
}

fn is_filtered(request: &RangeRequest) -> bool {
    request.min_mod_revision != 0
        || request.max_mod_revision != 0
        || request.min_create_revision != 0
        || request.max_create_revision != 0
}

/// Whether a version is within the request's bounds of revisions. A bound of 0 is not set.
pub(crate) fn passes_filters(
    request: &RangeRequest,
    create_revision: i64,
    mod_revision: i64,
) -> bool {
    let within =
        |value: i64, min: i64, max: i64| (max == 0 || value <= max) && (min == 0 || value >= min);

    within(
        mod_revision,
        request.min_mod_revision,
        request.max_mod_revision,
    ) && within(
        create_revision,
        request.min_create_revision,
        request.max_create_revision,
    )
}

/// Sorts as requested. A target without an order means ascending, as in etcd. Equal items stay in key order, also in a
/// descending sort, because etcd's sort in Go is stable on short lists.
fn sort(request: &RangeRequest, versions: &mut [DecodedVersion]) {
    let compare = |a: &KeyValue, b: &KeyValue| match request.sort_target() {
        SortTarget::Key => a.key.cmp(&b.key),
        SortTarget::Version => a.version.cmp(&b.version),
        SortTarget::Create => a.create_revision.cmp(&b.create_revision),
        SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
        SortTarget::Value => a.value.cmp(&b.value),
    };
    match (request.sort_target(), request.sort_order()) {
        (_, SortOrder::Descend) => versions.sort_by(|a, b| compare(&b.kv, &a.kv)),
        // The versions are already in ascending key order.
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
pub(crate) fn decode_row_key(encoded_key: &[u8]) -> Result<RowKey, Error> {
    let damaged = || Error::Damaged(format!("a row key of family key: {encoded_key:02x?}"));
    RowKey::decode(encoded_key).ok_or_else(damaged)
}

/// Reads the value of a row of family `key`.
pub(crate) fn decode_kv(row: &[u8]) -> Result<KeyValue, Error> {
    decode_kv_from(row)
}

/// Like [`decode_kv`], but reads only the key. The value is copied only if the key is not the first field.
pub(crate) fn decode_key(row: &[u8]) -> Result<Cow<'_, [u8]>, Error> {
    match leading_key(row) {
        Some(key) => Ok(key.into()),
        None => Ok(Vec::from(decode_kv(row)?.key).into()),
    }
}

/// Like [`decode_kv`], but key and value share the memory of the row.
pub(crate) fn decode_shared_kv(row: &Bytes) -> Result<KeyValue, Error> {
    decode_kv_from(row.clone())
}

fn decode_kv_from(row: impl Buf) -> Result<KeyValue, Error> {
    KeyValue::decode(row)
        .map_err(|error| Error::Damaged(format!("a row of family key is no KeyValue: {error}")))
}
