//! Applies a batch of requests, each atomically, with one write to the engine.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use proto::{
    etcdserverpb::{
        DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest,
        RangeResponse, ResponseHeader, TxnRequest, TxnResponse,
    },
    mvccpb::{Event, event::EventType},
};

use crate::{
    batch::{Span, WriteBatch},
    bucket_keys::BucketKeys,
    change_index::{ChangeIndex, IndexedChange},
    changes::{Change, Changes, Previous, Unlisted},
    compaction::CompactionHash,
    counts::Counts,
    engine::{Engine, Family, Read},
    error::Error,
    event::EventKind,
    fetch::ReadBudget,
    key_value::KeyValueRef,
    newest::{VersionCache, VersionInfo},
    overlay::{Overlaid, Overlay},
    reader::{KeyRange, Reader, ScanOutput, decode_shared_kv},
    revision::{Revision, RowKey},
    rows::{self, Counters, Superseded},
    store::{Store, View},
    txn::{self, BranchPath},
};

/// The bytes that a put adds to a batch besides its request, if its key is short.
const PUT_OVERHEAD_BYTES: usize = 160;
/// The bytes of the rows that every batch has, such as the counters.
const BATCH_OVERHEAD_BYTES: usize = 128;
/// Maximum bytes of superseded versions that a batch keeps for watchers. Others are read again if a watcher needs them.
const MAX_PREVIOUS_BYTES: usize = if cfg!(test) { 100 } else { 4 << 20 };

/// A batch being made. Its reads see its own writes; dropped without [`Writer::commit`] it leaves
/// nothing behind. Only if it [is in parts](Writer::is_in_parts), the engine must then be opened again.
pub struct Writer<'a, E: Engine> {
    store: &'a mut Store<E>,
    overlay: Overlay,
    counts: Counts,
    change_index: Arc<ChangeIndex>,
    counters: Counters,
    compacted: i64,
    /// Compactions of this batch, in order.
    compact_revisions: Vec<i64>,
    version_cache: VersionCache,
    bucket_keys: BucketKeys,
    changes: Vec<Change>,
    /// The index in `changes` of the current request's first change. The changes of a request share one main revision.
    request_start: usize,
    /// The number of changes that the current request has made.
    request_change_count: usize,
    /// The memory of the batch when the current request or the current part began.
    part_start_bytes: usize,
    max_part_bytes: usize,
    /// Set once a part of the batch is in the engine.
    parts: Option<Parts<E::Snapshot>>,
    /// The bytes that responses may still hold. `None` means that the budget is used up, and nothing is read for them.
    response_budget: Option<usize>,
    /// Bytes of rows that all responses hold.
    response_bytes: usize,
    /// Bytes of superseded versions that `changes` holds.
    previous_bytes: usize,
}

/// The parts of a large batch that are in the engine already.
struct Parts<S> {
    /// The rows with those parts. No reader sees them before the commit.
    rows: S,
    /// The first part, with the bytes of the changes of earlier requests.
    first: Arc<WriteBatch>,
    /// The changes from the request that began the parts on. Listing them would take memory for each.
    unlisted: Unlisted,
}

/// What a batch did.
#[derive(Debug)]
pub struct Committed<S> {
    /// The state after it.
    pub view: View<S>,
    /// What it changed, for watchers.
    pub changes: Changes,
    /// The job that hashes the compaction that the batch scheduled, if etcd would keep such a hash.
    pub compaction_hash: Option<CompactionHash<S>>,
}

impl<'a, E: Engine> Writer<'a, E> {
    pub(crate) fn new(store: &'a mut Store<E>) -> Self {
        // The caches return to the store on commit, so a dropped batch leaves nothing in them.
        let version_cache = std::mem::take(&mut store.version_cache);
        let bucket_keys = std::mem::take(&mut store.bucket_keys);
        let view = store.view_ref();
        Self {
            counts: view.counts.clone(),
            change_index: Arc::clone(&view.change_index),
            counters: view.counters,
            compacted: view.compacted,
            overlay: Overlay::default(),
            compact_revisions: Vec::new(),
            version_cache,
            bucket_keys,
            changes: Vec::new(),
            request_start: 0,
            request_change_count: 0,
            part_start_bytes: 0,
            max_part_bytes: store.max_part_bytes,
            parts: None,
            response_budget: Some(usize::MAX),
            response_bytes: 0,
            previous_bytes: 0,
            store,
        }
    }

    /// Reserves memory for this many requests with a total size of `bytes`. Growing in steps would copy the batch
    /// again.
    pub fn reserve(&mut self, requests: usize, bytes: usize) {
        let bytes = bytes + requests * PUT_OVERHEAD_BYTES + BATCH_OVERHEAD_BYTES;
        self.overlay.batch.reserve(bytes, requests);
        self.changes.reserve(requests);
        self.part_start_bytes = self.overlay.batch.memory_bytes();
    }

    /// Limits the bytes of rows that the following responses may hold together. With `None` no row is read for them.
    /// The limit never affects what a request changes, or whether it fails.
    pub fn limit_response(&mut self, bytes: Option<usize>) {
        self.response_budget = bytes;
    }

    /// Whether the responses since [`Writer::limit_response`] have all their KeyValues, because the budget has lasted.
    pub fn is_response_complete(&self) -> bool {
        self.response_budget.is_some()
    }

    /// The bytes of the rows that the batch and its responses have so far.
    pub fn row_bytes(&self) -> usize {
        self.overlay.batch.bytes().len() + self.response_bytes
    }

    /// Whether a request has deleted so many keys that the batch goes to the engine in parts.
    pub fn is_in_parts(&self) -> bool {
        self.parts.is_some()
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
            base: stored_rows(self.store, &self.parts),
            overlay: &self.overlay,
        }
    }

    /// The revision that the current request sees. After its first change, that is the revision that it creates.
    fn visible_revision(&self) -> i64 {
        self.counters.revision + i64::from(self.request_change_count > 0)
    }

    fn request_changes(&self) -> &[Change] {
        &self.changes[self.request_start..]
    }

    fn reader<'r, R>(&'r self, rows: &'r R) -> Reader<'r, R> {
        Reader {
            rows,
            counts: &self.counts,
            version_cache: Some(&self.version_cache),
            change_index: &self.change_index,
            past_counts: None,
            revision: self.visible_revision(),
            compacted: self.compacted,
            budget: ReadBudget::default(),
        }
    }

    /// Runs `read`, and charges its rows to the response budget. If that is used up, returns an empty result instead.
    fn within_response_budget<T: Default>(
        &mut self,
        read: impl FnOnce(&Reader<'_, Overlaid<'_, E::Snapshot>>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let Some(limit) = self.response_budget else {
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
            self.response_budget = None;
            return Ok(T::default());
        }
        self.response_budget = Some(remaining);
        self.response_bytes += limit - remaining;
        part
    }

    /// Answers a range.
    ///
    /// # Errors
    /// [`Error::Compacted`] and [`Error::FutureRevision`], or an engine error.
    pub fn range(&mut self, request: &RangeRequest) -> Result<RangeResponse, Error> {
        self.within_response_budget(|reader| reader.range(request))
    }

    /// Writes a key.
    ///
    /// # Errors
    /// [`Error::LeaseNotFound`] and [`Error::KeyNotFound`], or an engine error.
    pub fn put(&mut self, request: &PutRequest) -> Result<PutResponse, Error> {
        if request.lease != 0 && !txn::lease_exists(&self.rows(), request.lease)? {
            return Err(Error::LeaseNotFound);
        }
        let response = self.put_within_request(request)?;
        self.finish_request();
        Ok(response)
    }

    /// Deletes a range of keys.
    ///
    /// # Errors
    /// An engine error.
    pub fn delete_range(
        &mut self,
        request: &DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse, Error> {
        let response = self.delete_within_request(request)?;
        self.finish_request();
        Ok(response)
    }

    /// Runs a transaction.
    ///
    /// # Errors
    /// The error of a range or a put in the chosen branch, before anything is written; or an engine error.
    pub fn txn(&mut self, request: &TxnRequest) -> Result<TxnResponse, Error> {
        let path = {
            let rows = self.rows();
            let reader = self.reader(&rows);
            let path = BranchPath::evaluate(&reader, request)?;
            path.check(&reader, request)?;
            path
        };
        let mut response = path.run(self, request)?;
        txn::set_revision(&mut response, self.visible_revision());
        self.finish_request();
        Ok(response)
    }

    /// Writes the next revision from the events that a watcher of all keys received from another store. Their leases
    /// need not exist. Returns false if the events cannot follow this store's state: the batch must then be dropped.
    ///
    /// # Errors
    /// An engine error.
    pub fn replay(&mut self, events: &[Event]) -> Result<bool, Error> {
        let revision = self.counters.revision + 1;
        for event in events {
            let Some(kv) = event.kv.as_ref().filter(|kv| kv.mod_revision == revision) else {
                return Ok(false);
            };
            let is_known_absent = || self.counts.is_known_absent(&self.bucket_keys, &kv.key);
            let old = self.cached_or_read_old_version(&kv.key, is_known_absent)?;
            let expected = old.as_ref().map_or((revision, 1), |old| {
                (old.info.create_revision, old.info.version + 1)
            });
            match (EventType::try_from(event.r#type), old) {
                (Ok(EventType::Put), old) if (kv.create_revision, kv.version) == expected => {
                    self.write_version(&kv.key, &kv.value, kv.lease, old)?;
                }
                (Ok(EventType::Delete), Some(old)) => self.write_tombstone(&kv.key, old)?,
                _ => return Ok(false),
            }
        }
        self.finish_request();
        Ok(true)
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
        self.compact_revisions.push(revision);
        Arc::make_mut(&mut self.change_index).compact(revision, &mut self.overlay.batch);
        let scheduled = Revision::start(revision).to_bytes();
        self.put_row(Family::Meta, rows::SCHEDULED_COMPACT, &scheduled)
    }

    /// Jumps to a much later revision, and compacts all history before it. The store must be opened again afterwards.
    ///
    /// A snapshot has its revision only in its last row. So `unused_key` is put and deleted, which leaves a tombstone.
    ///
    /// # Errors
    /// An engine error.
    pub fn skip_to(&mut self, revision: i64, unused_key: Bytes) -> Result<(), Error> {
        self.counters.revision = self.counters.revision.max(revision - 2);
        self.put(&PutRequest {
            key: unused_key.clone(),
            ..PutRequest::default()
        })?;
        self.delete_single_key(&unused_key)?;
        self.finish_request();
        self.compact(self.counters.revision)
    }

    /// Deletes all keys attached to a lease, in key order and in one revision, and returns their number. Calls
    /// `on_deleted` with each key. The caller must delete the lease's own row.
    ///
    /// # Errors
    /// An engine error.
    pub fn delete_lease_keys(
        &mut self,
        lease: i64,
        mut on_deleted: impl FnMut(&[u8]),
    ) -> Result<usize, Error> {
        let mut next_page = Some(Vec::new());
        while let Some(from) = next_page {
            let mut page = Page::new(self.max_part_bytes);
            visit_lease_keys(&self.rows(), lease, &from, |key| Ok(page.add(key, ())))?;
            for (key, ()) in &page.keys {
                self.delete_single_key(key)?;
                self.write_part_if_full()?;
                on_deleted(key);
            }
            next_page = page.next;
        }
        let count = self.request_change_count;
        self.finish_request();
        Ok(count)
    }

    /// The first key from `from` on that is attached to a lease.
    ///
    /// # Errors
    /// An engine error.
    pub fn next_lease_key(&self, lease: i64, from: &[u8]) -> Result<Option<Bytes>, Error> {
        Ok(first_lease_keys(&self.rows(), lease, from, 1)?.pop())
    }

    /// Reads a row of an etcd bucket other than `key`, such as `lease` or `meta`.
    ///
    /// # Errors
    /// An engine error.
    pub fn row(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, Error> {
        Ok(self.rows().get(family, key)?)
    }

    /// Writes a row of an etcd bucket other than `key`.
    ///
    /// # Errors
    /// An engine error.
    pub fn put_row(&mut self, family: Family, key: &[u8], value: &[u8]) -> Result<(), Error> {
        self.subtract_size_if_exists(family, key)?;
        self.counters
            .add_to_size(rows::row_bytes(key.len(), value.len()));
        self.overlay.batch.put(family, key, value);
        Ok(())
    }

    /// Deletes a row of an etcd bucket other than `key`. A missing row is not an error.
    ///
    /// # Errors
    /// An engine error.
    pub fn delete_row(&mut self, family: Family, key: &[u8]) -> Result<(), Error> {
        if self.subtract_size_if_exists(family, key)? {
            self.overlay.batch.delete(family, key);
        }
        Ok(())
    }

    /// Subtracts a row from the size of the store. Returns whether the row exists.
    fn subtract_size_if_exists(&mut self, family: Family, key: &[u8]) -> Result<bool, Error> {
        let Some(old) = self.row(family, key)? else {
            return Ok(false);
        };
        self.counters
            .add_to_size(-rows::row_bytes(key.len(), old.len()));
        Ok(true)
    }

    /// Writes the batch to the engine atomically.
    ///
    /// # Errors
    /// An engine error. The store must not be used after it.
    pub fn commit(self) -> Result<Committed<E::Snapshot>, Error> {
        let mut batch = self.overlay.batch;
        batch.put(Family::Meta, rows::COUNTERS_KEY, self.counters.encode());
        batch.presort_large_families();
        let batch = Arc::new(batch);

        let has_compaction = !self.compact_revisions.is_empty();
        if has_compaction {
            failpoint::COMPACT_BEFORE_COMMIT_SCHEDULED.hit();
        }
        self.store.engine().write(Arc::clone(&batch))?;
        self.store.version_cache = self.version_cache;
        self.store.bucket_keys = self.bucket_keys;
        if has_compaction {
            failpoint::COMPACT_AFTER_COMMIT_SCHEDULED.hit();
        }

        let changes = match self.parts {
            Some(parts) => Changes::new(parts.first, self.changes, Some(parts.unlisted)),
            None => Changes::new(batch, self.changes, None),
        };
        let compaction_hash = self.store.publish(
            self.counts,
            self.change_index,
            self.counters,
            self.compacted,
            &self.compact_revisions,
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
        self.request_change_count = 0;
        self.part_start_bytes = self.overlay.batch.memory_bytes();
    }

    /// Passes the rows so far to the engine, if the current request has added too many to keep them in memory.
    fn write_part_if_full(&mut self) -> Result<(), Error> {
        let bytes = self.overlay.batch.memory_bytes();
        if bytes - self.part_start_bytes < self.max_part_bytes {
            return Ok(());
        }
        let part = Arc::new(std::mem::take(&mut self.overlay).batch);
        if !self.store.engine().write_part(&part)? {
            // The entry is committed, so it is applied with the memory that it takes.
            self.overlay.batch = Arc::unwrap_or_clone(part);
            self.part_start_bytes = 0;
            self.max_part_bytes = usize::MAX;
            return Ok(());
        }

        self.part_start_bytes = 0;
        let rows = self.store.engine().snapshot()?;
        if let Some(parts) = &mut self.parts {
            parts.rows = rows;
            return Ok(());
        }
        let mut unlisted = Unlisted::from_revision(self.counters.revision + 1);
        for change in self.changes.split_off(self.request_start) {
            unlisted.add(part.bytes_at(change.key));
        }
        self.changes.shrink_to_fit();
        self.parts = Some(Parts {
            rows,
            first: part,
            unlisted,
        });
        Ok(())
    }

    /// Applies a put without finishing the request, so that a transaction can go on in the same revision.
    pub(crate) fn put_within_request(
        &mut self,
        request: &PutRequest,
    ) -> Result<PutResponse, Error> {
        let returns_previous = request.prev_kv && self.is_response_complete();
        // The old KeyValue is read only if the request or the response needs its contents.
        let (old, prev) = if request.ignore_value || request.ignore_lease || returns_previous {
            let old = self.read_old_version(&request.key)?;
            let prev = old
                .as_ref()
                .and_then(|old| old.encoded.as_ref())
                .map(decode_shared_kv)
                .transpose()?;
            (old, prev)
        } else {
            let is_known_absent = || self.counts.is_known_absent(&self.bucket_keys, &request.key);
            (
                self.cached_or_read_old_version(&request.key, is_known_absent)?,
                None,
            )
        };

        let existing = || prev.as_ref().ok_or(Error::KeyNotFound);
        let value = if request.ignore_value {
            &existing()?.value
        } else {
            &request.value
        };
        let lease = if request.ignore_lease {
            existing()?.lease
        } else {
            request.lease
        };

        self.write_version(&request.key, value, lease, old)?;
        let prev_kv = match prev.filter(|_| returns_previous) {
            Some(kv) => self.within_response_budget(|reader| {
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

    /// Applies a delete without finishing the request, so that a transaction can go on in the same revision.
    pub(crate) fn delete_within_request(
        &mut self,
        request: &DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse, Error> {
        let keys = KeyRange::new(&request.key, &request.range_end);
        let prev_kvs = if request.prev_kv {
            self.within_response_budget(|reader| {
                reader.collect(keys, reader.revision, None, ScanOutput::Values)
            })?
        } else {
            Vec::new()
        };

        let changes_before = self.request_change_count;
        if keys.single {
            self.delete_single_key(&request.key)?;
        } else {
            let mut next_page = Some(keys.lower.to_vec());
            while let Some(lower) = &next_page {
                let page = self.newest_versions(KeyRange { lower, ..keys })?;
                for (key, info) in page.keys {
                    let encoded = None;
                    self.write_tombstone(&key, OldVersion { info, encoded })?;
                    self.write_part_if_full()?;
                }
                next_page = page.next;
            }
        }
        Ok(DeleteRangeResponse {
            header: Some(header(self.visible_revision())),
            deleted: (self.request_change_count - changes_before) as i64,
            prev_kvs,
        })
    }

    /// The first keys of a range with their newest versions. It keeps no value.
    fn newest_versions(&self, keys: KeyRange<'_>) -> Result<Page<VersionInfo>, Error> {
        let rows = self.rows();
        let reader = self.reader(&rows);
        let mut found = Page::new(self.max_part_bytes);
        reader.visit_current(keys, |current| {
            let key = &current.kv.key[..];
            let length = match self.version_cache.get(key).flatten() {
                Some(cached) => cached.length,
                None => reader.encoded_key_value(&current)?.len(),
            };
            let newest = VersionInfo::of(current.revision, &KeyValueRef::of(&current.kv), length);
            Ok(found.add(key, newest))
        })?;
        Ok(found)
    }

    /// The version that a change of `key` supersedes. The rows are read only if the cache lacks the key, and the cheap
    /// hint `is_known_absent` returns false.
    fn cached_or_read_old_version(
        &self,
        key: &[u8],
        is_known_absent: impl FnOnce() -> bool,
    ) -> Result<Option<OldVersion>, Error> {
        match self.version_cache.get(key) {
            Some(known) => Ok(known.map(|info| OldVersion {
                info,
                encoded: None,
            })),
            None if is_known_absent() => Ok(None),
            None => self.read_old_version(key),
        }
    }

    /// Reads the current version of `key` from the rows, with its KeyValue.
    fn read_old_version(&self, key: &[u8]) -> Result<Option<OldVersion>, Error> {
        let rows = self.rows();
        let reader = self.reader(&rows);
        let Some(current) = reader.current(key)? else {
            return Ok(None);
        };
        let encoded = reader.encoded_key_value(&current)?;
        let kv = KeyValueRef::of(&current.kv);
        Ok(Some(OldVersion {
            info: VersionInfo::of(current.revision, &kv, encoded.len()),
            encoded: Some(encoded),
        }))
    }

    /// The revision of the next change of the current request.
    fn next_revision(&self) -> Revision {
        Revision {
            main: self.counters.revision + 1,
            sub: self.request_change_count as i64,
        }
    }

    /// Writes all rows of a put. `old` is the version that the key has so far.
    fn write_version(
        &mut self,
        key: &[u8],
        value: &[u8],
        lease: i64,
        old: Option<OldVersion>,
    ) -> Result<(), Error> {
        let revision = self.next_revision();
        let old_info = old.as_ref().map(|old| old.info);
        let kv = KeyValueRef {
            key,
            create_revision: old_info.map_or(revision.main, |old| old.create_revision),
            mod_revision: revision.main,
            version: old_info.map_or(1, |old| old.version + 1),
            value,
            lease,
        };
        let length = kv.encoded_len();

        // The row of family `cur`.
        let batch = &mut self.overlay.batch;
        let key_span = batch.store_bytes(key);
        // A short KeyValue is in the batch's buffer only once: the row of `cur` extends from its head through the bytes
        // of the row of `key`. For a long one, `head` is the whole row of `cur`.
        let head = batch.store_with(|out| {
            rows::write_current_head(out, revision, length);
            if length > rows::MAX_INLINE_BYTES {
                kv.without_value().write(out);
            }
        });
        let encoded = batch.store_with(|out| kv.write(out));
        let is_inline = length <= rows::MAX_INLINE_BYTES;
        let row = if is_inline {
            head.through(encoded)
        } else {
            head
        };
        batch.add_change(Family::Current, key_span, Some(row));
        self.version_cache
            .set(key, Some(VersionInfo::of(revision, &kv, length)));

        // The rows of families `key` and `hist`, the count of keys, and the lease.
        let is_tombstone = false;
        self.write_change(revision, is_tombstone, key, encoded, old_info)?;
        let create = old_info.is_none();
        if create {
            let base = stored_rows(self.store, &self.parts);
            self.counts
                .record_creation(base, &mut self.overlay, &mut self.bucket_keys, key)?;
        }
        self.move_lease(key, old_info.map_or(0, |old| old.lease), lease);
        self.record_change(EventKind::Put { create }, key_span, encoded, old);
        Ok(())
    }

    fn delete_single_key(&mut self, key: &[u8]) -> Result<(), Error> {
        let is_known_absent = || false;
        let old = self.cached_or_read_old_version(key, is_known_absent)?;
        old.map_or(Ok(()), |old| self.write_tombstone(key, old))
    }

    /// Writes all rows of the deletion of a key, whose last version is `old`.
    fn write_tombstone(&mut self, key: &[u8], old: OldVersion) -> Result<(), Error> {
        let revision = self.next_revision();
        let mut tombstone = KeyValueRef {
            key,
            ..KeyValueRef::default()
        };
        let batch = &mut self.overlay.batch;
        let key_span = batch.store_bytes(key);
        let encoded = batch.store_with(|out| tombstone.write(out));
        // The event needs the revision. The stored tombstone has it only in its row key.
        tombstone.mod_revision = revision.main;
        let event_kv = batch.store_with(|out| tombstone.write(out));
        batch.add_change(Family::Current, key_span, None);
        self.version_cache.set(key, None);
        let is_tombstone = true;
        self.write_change(revision, is_tombstone, key, encoded, Some(old.info))?;
        self.counts
            .record_deletion(&mut self.overlay, &mut self.bucket_keys, key)?;
        self.move_lease(key, old.info.lease, 0);
        self.record_change(EventKind::Delete, key_span, event_kv, Some(old));
        Ok(())
    }

    /// Writes the row of a change to family `key`, and the revision that it superseded to `hist` and the index.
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
                // The superseded row is never a tombstone, so its row key is only the revision.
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

        let row_key = RowKey {
            revision,
            tombstone,
        };
        let batch = &mut self.overlay.batch;
        let row_key = batch.store_with(|out| row_key.write(out));
        batch.add_change(Family::Key, row_key, Some(encoded));
        let history_key = batch.store_with(|out| rows::write_history_key(out, key, revision));
        let history_row = batch.store_bytes(&rows::encode_superseded(superseded));
        batch.add_change(Family::History, history_key, Some(history_row));
        let change = IndexedChange {
            revision,
            superseded: superseded.revision,
            is_deletion: tombstone,
            key,
        };
        Arc::make_mut(&mut self.change_index).add(change, encoded.len(), batch);
        self.counters
            .add_to_size(rows::row_bytes(row_key.len(), encoded.len()));
        Ok(())
    }

    /// Detaches a key from lease `from`, and attaches it to lease `to`. The ID 0 means no lease.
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

    /// Records a change for watchers. The event's `prev_kv` is the version from before the whole request.
    fn record_change(&mut self, kind: EventKind, key: Span, kv: Span, old: Option<OldVersion>) {
        let revision = self.next_revision();
        self.request_change_count += 1;
        if let Some(parts) = &mut self.parts {
            return parts.unlisted.add(self.overlay.batch.bytes_at(key));
        }

        let length = match kind {
            EventKind::Put { .. } => kv.range().len(),
            EventKind::Delete => 0,
        };
        let growth = length as i64 - old.as_ref().map_or(0, |old| old.info.length as i64);

        let previous = old.and_then(|OldVersion { info, encoded }| {
            if info.revision.main <= self.counters.revision {
                // The old version is from an earlier request. Keep its KeyValue until `MAX_PREVIOUS_BYTES` is reached.
                let kept = encoded.filter(|encoded| {
                    self.previous_bytes += encoded.len();
                    self.previous_bytes <= MAX_PREVIOUS_BYTES
                });
                return Some(kept.map_or(Previous::Unread(info.revision), Previous::Read));
            }
            // This request has changed the key before, so reuse the previous version of its first change.
            let batch = &self.overlay.batch;
            let earlier = self
                .request_changes()
                .iter()
                .find(|change| batch.bytes_at(change.key) == batch.bytes_at(key));
            earlier?.previous.clone()
        });

        self.changes.push(Change {
            revision,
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
    info: VersionInfo,
    /// Its KeyValue, if that was read.
    encoded: Option<Bytes>,
}

/// The rows below the changes that a batch has in memory.
fn stored_rows<'a, E: Engine>(
    store: &'a Store<E>,
    parts: &'a Option<Parts<E::Snapshot>>,
) -> &'a E::Snapshot {
    parts
        .as_ref()
        .map_or(store.view_ref().snapshot(), |parts| &parts.rows)
}

/// The next keys to delete, each with a `T`. All keys of a range or a lease may be more than the memory holds.
struct Page<T> {
    keys: Vec<(Vec<u8>, T)>,
    free_bytes: usize,
    /// The first key of the next page, if there is one.
    next: Option<Vec<u8>>,
}

impl<T> Page<T> {
    fn new(bytes: usize) -> Self {
        Self {
            keys: Vec::new(),
            free_bytes: bytes,
            next: None,
        }
    }

    /// Adds a key. Returns false if it begins the next page instead.
    fn add(&mut self, key: &[u8], details: T) -> bool {
        if self.free_bytes == 0 {
            self.next = Some(key.to_vec());
            return false;
        }
        // The vector may have twice the capacity that it uses.
        let bytes = key.len() + 2 * size_of::<(Vec<u8>, T)>();
        self.free_bytes = self.free_bytes.saturating_sub(bytes);
        self.keys.push((key.to_vec(), details));
        true
    }
}

/// Up to `limit` of the keys attached to a lease, in order, from the key `from` on. `limit` is at least 1.
pub(crate) fn first_lease_keys<R: Read>(
    rows: &R,
    lease: i64,
    from: &[u8],
    limit: usize,
) -> Result<Vec<Bytes>, Error> {
    let mut keys = Vec::new();
    visit_lease_keys(rows, lease, from, |key| {
        keys.push(Bytes::copy_from_slice(key));
        Ok(keys.len() < limit)
    })?;
    Ok(keys)
}

/// Passes `visit` the keys attached to a lease, in order, from the key `from` on, until it returns false.
pub(crate) fn visit_lease_keys<R: Read>(
    rows: &R,
    lease: i64,
    from: &[u8],
    mut visit: impl FnMut(&[u8]) -> Result<bool, Error>,
) -> Result<(), Error> {
    let lower = rows::lease_key(lease);
    // The scan ends at the next lease ID. Row keys sort as unsigned numbers, so the ID -1 has no next one.
    let next_lease = u64::from_be_bytes(lease.to_be_bytes())
        .checked_add(1)
        .map(u64::to_be_bytes);
    let upper = next_lease.as_ref().map(|id| &id[..]);
    let mut cursor = rows.scan(
        Family::LeaseKey,
        &rows::lease_attachment_key(lease, from),
        upper,
    )?;
    while cursor.is_valid() && visit(&cursor.key()[lower.len()..])? {
        cursor.next()?;
    }
    Ok(())
}

fn header(revision: i64) -> ResponseHeader {
    ResponseHeader {
        revision,
        ..ResponseHeader::default()
    }
}
