//! One apply batch: any number of requests, each atomic, and one write to the engine.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use proto::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse,
    ResponseHeader, TxnRequest, TxnResponse,
};

use crate::{
    batch::Span,
    bucket_keys::BucketKeys,
    changes::{Change, Changes, Previous},
    compaction::CompactionHash,
    counts::Counts,
    engine::{Engine, Family, Read},
    error::Error,
    event::EventKind,
    key_value::KeyValueRef,
    newest::{VersionCache, VersionInfo},
    overlay::{Overlaid, Overlay},
    reader::{KeyRange, ReadBudget, Reader, ScanOutput, decode_shared_kv},
    revision::{Revision, RowKey},
    rows::{self, Counters, Superseded},
    store::{Store, View},
    txn::{self, BranchPath},
};

/// The bytes that a put adds to a batch besides its request, if its key is short.
const PUT_BYTES: usize = 160;
/// The same for the rows that each batch has.
const BATCH_BYTES: usize = 128;
/// Maximum bytes of superseded versions that a batch keeps for watchers. Others are read again if a watcher needs them.
const MAX_PREVIOUS_BYTES: usize = if cfg!(test) { 100 } else { 4 << 20 };

/// A batch being made. Its reads see its own writes; dropped without [`Writer::commit`] it leaves
/// nothing behind.
pub struct Writer<'a, E: Engine> {
    store: &'a mut Store<E>,
    overlay: Overlay,
    counts: Counts,
    counters: Counters,
    compacted: i64,
    /// Compactions of this batch, in order.
    compactions: Vec<i64>,
    newest: VersionCache,
    bucket_keys: BucketKeys,
    changes: Vec<Change>,
    /// Where the changes of the request under way begin. They share one revision.
    request_start: usize,
    /// See [`Writer::limit_response`].
    response_limit: Option<usize>,
    /// Bytes of rows that all responses hold.
    response_bytes: usize,
    /// Bytes of superseded versions that `changes` holds.
    previous_bytes: usize,
}

/// What a batch did.
#[derive(Debug)]
pub struct Committed<S> {
    /// The state after it.
    pub view: View<S>,
    /// What it changed, for watchers.
    pub changes: Changes,
    /// The hash to be computed beside a compaction that the batch scheduled, if etcd would keep
    /// it.
    pub compaction_hash: Option<CompactionHash<S>>,
}

impl<'a, E: Engine> Writer<'a, E> {
    pub(crate) fn new(store: &'a mut Store<E>) -> Self {
        let newest = std::mem::take(&mut store.newest);
        let bucket_keys = std::mem::take(&mut store.bucket_keys);
        let view = store.view_ref();
        Self {
            counts: view.counts.clone(),
            counters: view.counters,
            compacted: view.compacted,
            overlay: Overlay::default(),
            compactions: Vec::new(),
            newest,
            bucket_keys,
            changes: Vec::new(),
            request_start: 0,
            response_limit: Some(usize::MAX),
            response_bytes: 0,
            previous_bytes: 0,
            store,
        }
    }

    /// Reserves memory for this many requests, of `bytes` together. Growing in steps would copy the batch again.
    pub fn reserve(&mut self, requests: usize, bytes: usize) {
        let bytes = bytes + requests * PUT_BYTES + BATCH_BYTES;
        self.overlay.batch.reserve(bytes, requests);
        self.changes.reserve(requests);
    }

    /// Limits the bytes of rows that the following responses may hold together. With `None` no row is read for them. The
    /// limit never affects what a request changes, or whether it fails.
    pub fn limit_response(&mut self, bytes: Option<usize>) {
        self.response_limit = bytes;
    }

    /// Whether the responses since [`Writer::limit_response`] have all their KeyValues.
    pub fn is_response_complete(&self) -> bool {
        self.response_limit.is_some()
    }

    /// The bytes of the rows that the batch and its responses have so far.
    pub fn row_bytes(&self) -> usize {
        self.overlay.batch.bytes().len() + self.response_bytes
    }

    /// The revision of the last change.
    pub fn revision(&self) -> i64 {
        self.counters.revision
    }

    /// The compacted revision; -1 before the first compaction.
    pub fn compact_revision(&self) -> i64 {
        self.compacted
    }

    /// The size that etcd's database file would have: the rows, and freed space that was not reused.
    pub fn size(&self) -> i64 {
        self.counters.size
    }

    fn rows(&self) -> Overlaid<'_, E::Snapshot> {
        Overlaid {
            base: self.store.view_ref().snapshot(),
            overlay: &self.overlay,
        }
    }

    /// The revision that the current request sees: its own once it has changed something.
    fn visible_revision(&self) -> i64 {
        self.counters.revision + i64::from(!self.request_changes().is_empty())
    }

    fn request_changes(&self) -> &[Change] {
        &self.changes[self.request_start..]
    }

    fn reader<'r, R>(&'r self, rows: &'r R) -> Reader<'r, R> {
        Reader {
            rows,
            counts: &self.counts,
            newest: Some(&self.newest),
            recent: None,
            revision: self.visible_revision(),
            compacted: self.compacted,
            budget: ReadBudget::default(),
        }
    }

    /// Reads a part of a response within its limit. Beyond that limit, the part is empty.
    fn read_response<T: Default>(
        &mut self,
        read: impl FnOnce(&Reader<'_, Overlaid<'_, E::Snapshot>>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let Some(limit) = self.response_limit else {
            return Ok(T::default());
        };
        let rows = self.rows();
        let reader = Reader {
            budget: ReadBudget::new(limit),
            ..self.reader(&rows)
        };
        let part = read(&reader);
        let remaining = reader.budget.remaining();
        if matches!(part, Err(Error::TooLong)) {
            self.response_limit = None;
            return Ok(T::default());
        }
        self.response_limit = Some(remaining);
        self.response_bytes += limit - remaining;
        part
    }

    /// Answers a range.
    ///
    /// # Errors
    /// [`Error::Compacted`] and [`Error::FutureRevision`], or an engine error.
    pub fn range(&mut self, r: &RangeRequest) -> Result<RangeResponse, Error> {
        self.read_response(|reader| reader.range(r))
    }

    /// Writes a key.
    ///
    /// # Errors
    /// [`Error::LeaseNotFound`] and [`Error::KeyNotFound`], or an engine error.
    pub fn put(&mut self, r: &PutRequest) -> Result<PutResponse, Error> {
        if r.lease != 0 && !txn::lease_exists(&self.rows(), r.lease)? {
            return Err(Error::LeaseNotFound);
        }
        let response = self.put_one(r)?;
        self.finish_request();
        Ok(response)
    }

    /// Deletes a range of keys.
    ///
    /// # Errors
    /// An engine error.
    pub fn delete_range(&mut self, r: &DeleteRangeRequest) -> Result<DeleteRangeResponse, Error> {
        let response = self.delete_keys(r)?;
        self.finish_request();
        Ok(response)
    }

    /// Runs a transaction.
    ///
    /// # Errors
    /// The error of a range or a put in the chosen branch, before anything is written; or an engine error.
    pub fn txn(&mut self, r: &TxnRequest) -> Result<TxnResponse, Error> {
        let path = {
            let rows = self.rows();
            let reader = self.reader(&rows);
            let path = BranchPath::evaluate(&reader, r)?;
            path.check(&reader, r)?;
            path
        };
        let mut response = path.run(self, r)?;
        txn::set_revision(&mut response, self.visible_revision());
        self.finish_request();
        Ok(response)
    }

    /// Compacts up to a revision: from now on nothing older can be read. [`Store::compaction_step`] deletes the rows
    /// later.
    ///
    /// # Errors
    /// [`Error::Compacted`] and [`Error::FutureRevision`], or an engine error.
    pub fn compact(&mut self, revision: i64) -> Result<(), Error> {
        if revision <= self.compacted {
            return Err(Error::Compacted);
        }
        if revision > self.counters.revision {
            return Err(Error::FutureRevision);
        }
        self.compacted = revision;
        self.compactions.push(revision);
        let scheduled = Revision::start(revision).to_bytes();
        self.put_row(Family::Meta, rows::SCHEDULED_COMPACT, &scheduled)
    }

    /// Deletes all keys attached to a lease, in key order and in one revision, and returns their number. The caller
    /// gets each key in `deleted`, and deletes the lease's own row.
    ///
    /// # Errors
    /// An engine error.
    pub fn delete_lease_keys(
        &mut self,
        lease: i64,
        mut deleted: impl FnMut(&[u8]),
    ) -> Result<usize, Error> {
        let keys = lease_keys(&self.rows(), lease)?;
        for key in &keys {
            self.delete_one(key)?;
            deleted(key);
        }
        self.finish_request();
        Ok(keys.len())
    }

    /// The keys attached to a lease, in order.
    ///
    /// # Errors
    /// An engine error.
    pub fn lease_keys(&self, lease: i64) -> Result<Vec<Bytes>, Error> {
        lease_keys(&self.rows(), lease)
    }

    /// A row of one of etcd's small buckets.
    ///
    /// # Errors
    /// An engine error.
    pub fn row(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, Error> {
        Ok(self.rows().get(family, key)?)
    }

    /// Writes a row of one of etcd's small buckets.
    ///
    /// # Errors
    /// An engine error.
    pub fn put_row(&mut self, family: Family, key: &[u8], value: &[u8]) -> Result<(), Error> {
        self.uncount_row(family, key)?;
        self.counters
            .count_row(rows::row_bytes(key.len(), value.len()));
        self.overlay.batch.put(family, key, value);
        Ok(())
    }

    /// Deletes a row of one of etcd's small buckets; one that is not there is no error.
    ///
    /// # Errors
    /// An engine error.
    pub fn delete_row(&mut self, family: Family, key: &[u8]) -> Result<(), Error> {
        if self.uncount_row(family, key)? {
            self.overlay.batch.delete(family, key);
        }
        Ok(())
    }

    /// Subtracts a row from the size of the store. Returns whether the row exists.
    fn uncount_row(&mut self, family: Family, key: &[u8]) -> Result<bool, Error> {
        let Some(old) = self.row(family, key)? else {
            return Ok(false);
        };
        self.counters
            .count_row(-rows::row_bytes(key.len(), old.len()));
        Ok(true)
    }

    /// Writes the batch to the engine atomically.
    ///
    /// # Errors
    /// An engine error. The store must not be used after it.
    pub fn commit(self) -> Result<Committed<E::Snapshot>, Error> {
        let mut batch = self.overlay.batch;
        batch.put(Family::Meta, rows::COUNTERS_KEY, self.counters.encode());
        batch.prepare_large_families();
        let batch = Arc::new(batch);

        let compacts = !self.compactions.is_empty();
        if compacts {
            failpoint::COMPACT_BEFORE_COMMIT_SCHEDULED.hit();
        }
        self.store.engine().write(Arc::clone(&batch))?;
        self.store.newest = self.newest;
        self.store.bucket_keys = self.bucket_keys;
        if compacts {
            failpoint::COMPACT_AFTER_COMMIT_SCHEDULED.hit();
        }

        let changes = Changes::new(batch, self.changes);
        self.store
            .view_ref()
            .recent
            .append(changes.without_values(), self.compacted);
        let compaction_hash = self.store.publish(
            self.counts,
            self.counters,
            self.compacted,
            &self.compactions,
        )?;
        Ok(Committed {
            view: self.store.view(),
            changes,
            compaction_hash,
        })
    }

    /// Ends a request: its changes become a revision.
    fn finish_request(&mut self) {
        self.counters.revision = self.visible_revision();
        self.request_start = self.changes.len();
    }

    /// A put that is part of a larger request.
    pub(crate) fn put_one(&mut self, r: &PutRequest) -> Result<PutResponse, Error> {
        let returns_previous = r.prev_kv && self.is_response_complete();
        let (old, prev) = if r.ignore_value || r.ignore_lease || returns_previous {
            let old = self.read_old_version(&r.key)?;
            let prev = old
                .as_ref()
                .and_then(|old| old.encoded.as_ref())
                .map(decode_shared_kv)
                .transpose()?;
            (old, prev)
        } else {
            let is_absent = || self.counts.lacks(&self.bucket_keys, &r.key);
            (self.old_version(&r.key, is_absent)?, None)
        };

        let existing = || prev.as_ref().ok_or(Error::KeyNotFound);
        let value = if r.ignore_value {
            &existing()?.value
        } else {
            &r.value
        };
        let lease = if r.ignore_lease {
            existing()?.lease
        } else {
            r.lease
        };

        self.write_version(&r.key, value, lease, old)?;
        let prev_kv = match prev.filter(|_| returns_previous) {
            Some(kv) => self.read_response(|reader| {
                reader.budget.spend(kv.encoded_len())?;
                Ok(Some(kv))
            })?,
            None => None,
        };
        Ok(PutResponse {
            header: Some(header(self.visible_revision())),
            prev_kv,
        })
    }

    /// A delete that is part of a larger request.
    pub(crate) fn delete_keys(
        &mut self,
        r: &DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse, Error> {
        let keys = KeyRange::new(&r.key, &r.range_end);
        let prev_kvs = if r.prev_kv {
            self.read_response(|reader| {
                reader.collect(keys, reader.revision, None, ScanOutput::Values)
            })?
        } else {
            Vec::new()
        };

        let before = self.changes.len();
        if keys.single {
            self.delete_one(&r.key)?;
        } else {
            for (key, newest) in self.newest_versions(keys)? {
                let encoded = None;
                self.write_tombstone(&key, OldVersion { newest, encoded })?;
            }
        }
        Ok(DeleteRangeResponse {
            header: Some(header(self.visible_revision())),
            deleted: (self.changes.len() - before) as i64,
            prev_kvs,
        })
    }

    /// The keys of a range with their newest versions. It keeps no value: a range may be larger than the memory.
    fn newest_versions(&self, keys: KeyRange<'_>) -> Result<Vec<(Vec<u8>, VersionInfo)>, Error> {
        let rows = self.rows();
        let reader = self.reader(&rows);
        let mut found = Vec::new();
        reader.visit_current(keys, |current| {
            let key = &current.kv.key[..];
            let length = match self.newest.get(key).flatten() {
                Some(cached) => cached.length,
                None => reader.encoded_key_value(&current)?.len(),
            };
            let newest = VersionInfo::of(current.revision, &KeyValueRef::of(&current.kv), length);
            found.push((key.into(), newest));
            Ok(true)
        })?;
        Ok(found)
    }

    /// The version that a change of `key` supersedes. It is not read if it is cached, or if the key `is_absent`.
    fn old_version(
        &self,
        key: &[u8],
        is_absent: impl FnOnce() -> bool,
    ) -> Result<Option<OldVersion>, Error> {
        match self.newest.get(key) {
            Some(known) => Ok(known.map(|newest| OldVersion {
                newest,
                encoded: None,
            })),
            None if is_absent() => Ok(None),
            None => self.read_old_version(key),
        }
    }

    /// The same from the rows, with its KeyValue.
    fn read_old_version(&self, key: &[u8]) -> Result<Option<OldVersion>, Error> {
        let rows = self.rows();
        let reader = self.reader(&rows);
        let Some(current) = reader.current(key)? else {
            return Ok(None);
        };
        let encoded = reader.encoded_key_value(&current)?;
        let kv = KeyValueRef::of(&current.kv);
        Ok(Some(OldVersion {
            newest: VersionInfo::of(current.revision, &kv, encoded.len()),
            encoded: Some(encoded),
        }))
    }

    fn next_revision(&self) -> Revision {
        Revision {
            main: self.counters.revision + 1,
            sub: self.request_changes().len() as i64,
        }
    }

    fn write_version(
        &mut self,
        key: &[u8],
        value: &[u8],
        lease: i64,
        old: Option<OldVersion>,
    ) -> Result<(), Error> {
        let revision = self.next_revision();
        let before = old.as_ref().map(|old| old.newest);
        let kv = KeyValueRef {
            key,
            create_revision: before.map_or(revision.main, |old| old.create_revision),
            mod_revision: revision.main,
            version: before.map_or(1, |old| old.version + 1),
            value,
            lease,
        };
        let length = kv.encoded_len();

        // The row of family `cur`.
        let batch = &mut self.overlay.batch;
        let stored_key = batch.copy(key);
        // A short KeyValue is stored once, for the rows of both `cur` and `key`.
        let head = batch.append(|out| {
            rows::write_cur_head(out, revision, length);
            if length > rows::MAX_INLINE_BYTES {
                kv.without_value().write(out);
            }
        });
        let encoded = batch.append(|out| kv.write(out));
        let is_inline = length <= rows::MAX_INLINE_BYTES;
        let row = if is_inline {
            head.through(encoded)
        } else {
            head
        };
        batch.push(Family::Cur, stored_key, Some(row));
        self.newest
            .set(key, Some(VersionInfo::of(revision, &kv, length)));

        // The rows of families `key` and `hist`, the count of keys, and the lease.
        self.write_change(revision, false, key, encoded, before)?;
        let create = before.is_none();
        if create {
            let base = self.store.view_ref().snapshot();
            self.counts
                .count_created(base, &mut self.overlay, &mut self.bucket_keys, key)?;
        }
        self.move_lease(key, before.map_or(0, |old| old.lease), lease);
        self.record_change(EventKind::Put { create }, stored_key, encoded, old);
        Ok(())
    }

    fn delete_one(&mut self, key: &[u8]) -> Result<(), Error> {
        let old = self.old_version(key, || false)?;
        old.map_or(Ok(()), |old| self.write_tombstone(key, old))
    }

    fn write_tombstone(&mut self, key: &[u8], old: OldVersion) -> Result<(), Error> {
        let revision = self.next_revision();
        let mut tombstone = KeyValueRef {
            key,
            ..KeyValueRef::default()
        };
        let batch = &mut self.overlay.batch;
        let stored_key = batch.copy(key);
        let encoded = batch.append(|out| tombstone.write(out));
        // The event needs the revision. The stored tombstone has it only in its row key.
        tombstone.mod_revision = revision.main;
        let for_event = batch.append(|out| tombstone.write(out));
        batch.push(Family::Cur, stored_key, None);
        self.newest.set(key, None);
        self.write_change(revision, true, key, encoded, Some(old.newest))?;
        self.counts
            .count_deleted(&mut self.overlay, &mut self.bucket_keys, key)?;
        self.move_lease(key, old.newest.lease, 0);
        self.record_change(EventKind::Delete, stored_key, for_event, Some(old));
        Ok(())
    }

    /// Writes the row of a change, and what it superseded.
    fn write_change(
        &mut self,
        revision: Revision,
        tombstone: bool,
        key: &[u8],
        encoded: Span,
        old: Option<VersionInfo>,
    ) -> Result<(), Error> {
        let superseded = match old {
            Some(old) => {
                // The superseded row is never a tombstone.
                let bytes = rows::row_bytes(old.revision.to_bytes().len(), old.length);
                Superseded {
                    revision: old.revision,
                    row_bytes: u32::try_from(bytes)
                        .map_err(|_| Error::Damaged("a row longer than 4 GiB".to_owned()))?,
                }
            }
            None => Superseded {
                revision: Revision::NONE,
                row_bytes: 0,
            },
        };

        let row = RowKey {
            revision,
            tombstone,
        };
        let batch = &mut self.overlay.batch;
        let row = batch.append(|out| row.write(out));
        batch.push(Family::Key, row, Some(encoded));
        let hist_key = batch.append(|out| rows::write_hist_key(out, key, revision));
        let superseded = batch.copy(&rows::encode_superseded(superseded));
        batch.push(Family::Hist, hist_key, Some(superseded));
        self.counters
            .count_row(rows::row_bytes(row.len(), encoded.len()));
        Ok(())
    }

    fn move_lease(&mut self, key: &[u8], from: i64, to: i64) {
        if from == to {
            return;
        }
        let batch = &mut self.overlay.batch;
        if from != 0 {
            batch.delete(Family::LeaseKey, rows::lease_attachment_key(from, key));
        }
        if to != 0 {
            batch.put(Family::LeaseKey, rows::lease_attachment_key(to, key), []);
        }
    }

    /// Records a change for watchers. Its event shows the version before the whole request.
    fn record_change(&mut self, kind: EventKind, key: Span, kv: Span, old: Option<OldVersion>) {
        let length = match kind {
            EventKind::Put { .. } => kv.range().len(),
            EventKind::Delete => 0,
        };
        let growth = length as i64 - old.as_ref().map_or(0, |old| old.newest.length as i64);

        let superseded = old
            .as_ref()
            .map_or(Revision::NONE, |old| old.newest.revision);
        let previous = old.and_then(|OldVersion { newest, encoded }| {
            if newest.revision.main <= self.counters.revision {
                let kept = encoded.filter(|encoded| {
                    self.previous_bytes += encoded.len();
                    self.previous_bytes <= MAX_PREVIOUS_BYTES
                });
                return Some(kept.map_or(Previous::Unread(newest.revision), Previous::Read));
            }
            let batch = &self.overlay.batch;
            let earlier = self
                .request_changes()
                .iter()
                .find(|change| batch.read(change.key) == batch.read(key));
            earlier?.previous.clone()
        });

        self.changes.push(Change {
            revision: self.next_revision(),
            superseded,
            kind,
            key,
            kv,
            previous,
            growth,
        });
    }
}

/// The version that a change supersedes.
struct OldVersion {
    newest: VersionInfo,
    /// Its KeyValue, if that was read.
    encoded: Option<Bytes>,
}

/// The keys attached to a lease, in order.
pub(crate) fn lease_keys<R: Read>(rows: &R, lease: i64) -> Result<Vec<Bytes>, Error> {
    first_lease_keys(rows, lease, usize::MAX)
}

/// Up to `limit` of the keys attached to a lease, in order.
pub(crate) fn first_lease_keys<R: Read>(
    rows: &R,
    lease: i64,
    limit: usize,
) -> Result<Vec<Bytes>, Error> {
    let lower = rows::lease_key(lease);
    // The rows of the next lease begin with its ID. The highest ID has no next one.
    let next_lease = u64::from_be_bytes(lease.to_be_bytes())
        .checked_add(1)
        .map(u64::to_be_bytes);
    let upper = next_lease.as_ref().map(|id| &id[..]);
    let mut cursor = rows.scan(Family::LeaseKey, &lower, upper)?;
    let mut keys = Vec::new();
    while cursor.is_valid() && keys.len() < limit {
        keys.push(Bytes::copy_from_slice(&cursor.key()[lower.len()..]));
        cursor.next()?;
    }
    Ok(keys)
}

fn header(revision: i64) -> ResponseHeader {
    ResponseHeader {
        revision,
        ..ResponseHeader::default()
    }
}
