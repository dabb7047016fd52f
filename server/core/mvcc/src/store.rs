//! The store and the views that readers get of it.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use proto::{
    etcdserverpb::{RangeRequest, RangeResponse, TxnRequest, TxnResponse},
    framed,
};

use crate::{
    batch::WriteBatch,
    bucket_keys::BucketKeys,
    change_index::ChangeIndex,
    compaction::{CompactionHash, Compactions},
    counts::Counts,
    engine::{Engine, Family, Read},
    error::Error,
    fetch::ReadBudget,
    hash::{KeyValueHash, MAX_KEPT_HASHES},
    newest::VersionCache,
    past_counts::PastCounts,
    reader::{KeyRange, Reader, decode_row_key, max_keys_to_read},
    rows::{self, Counters},
    txn::BranchPath,
    write::{Writer, first_lease_keys, visit_lease_keys},
};

/// Minimum number of keys for a prefetch. Fewer keys are looked up just as fast one by one.
const MIN_PREFETCHED: usize = 4;

/// Up to this many keys count as few for [`View::visits_few_rows`].
const FEW_KEYS: u64 = 512;

/// When the deletions of one request take this much memory, they go to the engine as a part of their batch. That is
/// about 30,000 short keys.
const MAX_PART_BYTES: usize = 16 << 20;

/// The revision store on an engine. One thread writes to it; readers use its views.
#[derive(Debug)]
pub struct Store<E: Engine> {
    engine: Arc<E>,
    view: View<E::Snapshot>,
    pub(crate) compactions: Compactions,
    /// The newest versions of recently written keys. A [`Writer`] takes this cache and returns it on commit, so the
    /// changes of a dropped batch never stay in it.
    pub(crate) version_cache: VersionCache,
    /// Like `version_cache`, this cache is taken by a [`Writer`] and returned on commit.
    pub(crate) bucket_keys: BucketKeys,
    /// [`MAX_PART_BYTES`], unless a test lowers it.
    pub(crate) max_part_bytes: usize,
}

/// The store as it was after a batch. It never changes; a clone is cheap and any thread may read.
#[derive(Clone, Debug)]
pub struct View<S> {
    pub(crate) snapshot: S,
    /// The number of keys in any range.
    pub(crate) counts: Counts,
    /// The revision and the size of the store.
    pub(crate) counters: Counters,
    pub(crate) compacted: i64,
    pub(crate) change_index: Arc<ChangeIndex>,
    past_counts: PastCounts,
    /// Hashes of compactions, the oldest revision first; all views share them.
    hashes: Arc<Mutex<Vec<KeyValueHash>>>,
}

impl<E: Engine> Store<E> {
    /// Opens the store in an engine. It reads the families `meta` and `count`, and only the newest changes of keys.
    ///
    /// # Errors
    /// An engine error, or damage.
    pub fn open(engine: Arc<E>) -> Result<Self, Error> {
        let snapshot = engine.snapshot()?;
        let counters = match snapshot.get(Family::Meta, rows::COUNTERS_KEY)? {
            Some(row) => Counters::decode(&row)?,
            // Every batch writes the counters: rows without them are an unfinished import.
            None => match first_nonempty_family(&snapshot)? {
                Some(family) => {
                    return Err(Error::Damaged(format!(
                        "family {} has rows, and the store's counters are missing",
                        family.name()
                    )));
                }
                None => Counters::EMPTY,
            },
        };

        let scheduled = read_compact_revision(&snapshot, rows::SCHEDULED_COMPACT)?;
        let finished = read_compact_revision(&snapshot, rows::FINISHED_COMPACT_KEY)?;
        let compacted = scheduled.max(finished);
        let view = View {
            counts: Counts::load(&snapshot)?,
            change_index: ChangeIndex::load(&snapshot, counters.revision, compacted)?.into(),
            snapshot,
            counters,
            compacted,
            past_counts: PastCounts::default(),
            hashes: Arc::default(),
        };

        Ok(Self {
            engine,
            view,
            compactions: Compactions::resume(finished, scheduled),
            version_cache: VersionCache::default(),
            bucket_keys: BucketKeys::default(),
            max_part_bytes: MAX_PART_BYTES,
        })
    }

    /// Replaces this store with a later state of the same history. Keeps the compaction hashes and the deletion metric.
    pub fn replace(&mut self, mut next: Self) {
        next.view.hashes = Arc::clone(&self.view.hashes);
        next.compactions.deleted_row_count = self.compactions.deleted_row_count;
        *self = next;
    }

    /// The state after the last batch.
    pub fn view(&self) -> View<E::Snapshot> {
        self.view.clone()
    }

    pub(crate) fn view_ref(&self) -> &View<E::Snapshot> {
        &self.view
    }

    /// The storage engine.
    pub fn engine(&self) -> &E {
        &self.engine
    }

    /// Caches the keys that the next batch will probably write. Reading them together costs less than a read for each
    /// put.
    ///
    /// # Errors
    /// An engine error.
    pub fn prefetch(&mut self, keys: Vec<&[u8]>) -> Result<(), Error> {
        if keys.len() < MIN_PREFETCHED {
            return Ok(());
        }
        let is_known_absent = |key: &[u8]| self.view.counts.is_known_absent(&self.bucket_keys, key);
        self.version_cache
            .fill(self.view.snapshot(), keys, is_known_absent)
    }

    /// Begins a batch.
    pub fn begin(&mut self) -> Writer<'_, E> {
        Writer::new(self)
    }

    /// The number of rows of family `key` that compactions have deleted since the store was opened.
    pub fn compacted_rows(&self) -> u64 {
        self.compactions.deleted_row_count
    }

    /// Whether [`Store::compaction_step`] has anything to do.
    pub fn compaction_pending(&self) -> bool {
        self.compactions.has_work()
    }

    /// Accounts for a defragmentation of the engine: the freed bytes are reclaimed.
    ///
    /// # Errors
    /// An engine error.
    pub fn record_defragmentation(&mut self) -> Result<(), Error> {
        let mut counters = self.view.counters;
        counters.size = counters.used_bytes;
        let mut batch = WriteBatch::default();
        batch.put(Family::Meta, rows::COUNTERS_KEY, counters.encode());
        self.engine.write(batch)?;
        self.refresh_view(counters)
    }

    /// Takes a new snapshot of the same state, so that the engine can release what only the old one holds.
    ///
    /// # Errors
    /// An engine error.
    pub fn renew_snapshot(&mut self) -> Result<(), Error> {
        self.refresh_view(self.view.counters)
    }

    /// Updates the view after a [`Writer`] has committed, and schedules the batch's compactions. Returns the hash to
    /// compute for them, if any.
    pub(crate) fn publish(
        &mut self,
        counts: Counts,
        change_index: Arc<ChangeIndex>,
        counters: Counters,
        compacted: i64,
        compact_revisions: &[i64],
    ) -> Result<Option<CompactionHash<E::Snapshot>>, Error> {
        self.view.counts = counts;
        self.view.change_index = change_index;
        self.view.compacted = compacted;
        self.refresh_view(counters)?;
        let mut hash_job = None;
        for &revision in compact_revisions {
            // Only a compaction whose predecessor is finished gets a hash, so at most the batch's first one does.
            if let Some(previous) = self.compactions.schedule(revision) {
                hash_job = Some(CompactionHash {
                    view: self.view(),
                    previous_compaction: previous,
                    revision,
                });
            }
        }
        Ok(hash_job)
    }

    /// Updates the view with `counters` and a new snapshot of the engine.
    pub(crate) fn refresh_view(&mut self, counters: Counters) -> Result<(), Error> {
        self.view.counters = counters;
        self.view.snapshot = self.engine.snapshot()?;
        Ok(())
    }
}

impl<S: Read> View<S> {
    /// The revision of the last change; an empty store has 1.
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

    /// The bytes that the rows would take in etcd's database file.
    pub fn size_in_use(&self) -> i64 {
        self.counters.used_bytes
    }

    /// The rows themselves.
    pub fn snapshot(&self) -> &S {
        &self.snapshot
    }

    /// The same view on a snapshot with other read options, such as bypassing a cache. `map` must keep the rows the
    /// same.
    pub fn map_snapshot(&self, map: impl FnOnce(&S) -> S) -> Self
    where
        S: Clone,
    {
        Self {
            snapshot: map(&self.snapshot),
            ..self.clone()
        }
    }

    /// How many keys there are.
    pub fn key_count(&self) -> u64 {
        self.counts.total()
    }

    /// An upper bound of the number of keys in a range, given as in etcd's requests. It may be a few hundred too high,
    /// and reads no rows.
    pub fn key_count_at_most(&self, key: &[u8], range_end: &[u8]) -> u64 {
        let keys = KeyRange::new(key, range_end);
        if keys.single {
            1
        } else {
            self.counts.count_at_most(keys.lower, keys.upper)
        }
    }

    /// Whether a range visits few rows besides those that it returns. A filter or a sort visits all keys of the range.
    /// A past revision needs the changes since then, or the history of the range.
    pub fn visits_few_rows(&self, request: &RangeRequest) -> bool {
        let visits_all_keys = !request.count_only && max_keys_to_read(request).is_none();
        let is_current = request.revision <= 0 || request.revision >= self.revision();
        let has_few_changes = || self.change_index.has_few_after(request.revision);
        let is_single_key = request.range_end.is_empty();
        is_single_key
            || (!visits_all_keys && (is_current || has_few_changes()))
            || self.key_count_at_most(&request.key, &request.range_end) <= FEW_KEYS
    }

    /// Answers a range.
    ///
    /// # Errors
    /// [`Error::Compacted`] and [`Error::FutureRevision`], or an engine error.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeResponse, Error> {
        self.reader().range(request)
    }

    /// Answers a range within a budget.
    ///
    /// # Errors
    /// As [`View::range`], and [`Error::TooLong`].
    pub fn range_within(
        &self,
        request: &RangeRequest,
        budget: ReadBudget,
    ) -> Result<RangeResponse, Error> {
        self.bounded_reader(budget).range(request)
    }

    /// Answers a range with its KeyValues in their wire format, for a server to send.
    ///
    /// # Errors
    /// As [`View::range`], and [`Error::TooLong`].
    pub fn range_framed(
        &self,
        request: &RangeRequest,
        budget: ReadBudget,
    ) -> Result<framed::RangeResponse, Error> {
        self.bounded_reader(budget).range_framed(request)
    }

    /// Answers a transaction that only reads ([`crate::is_read_only`]).
    ///
    /// # Errors
    /// The error of a range in the chosen branch, [`Error::TooLong`], or an engine error.
    pub fn txn(&self, request: &TxnRequest, budget: ReadBudget) -> Result<TxnResponse, Error> {
        let reader = self.bounded_reader(budget);
        let path = BranchPath::evaluate(&reader, request)?;
        path.check(&reader, request)?;
        path.read(&reader, request)
    }

    /// The keys attached to a lease, in order.
    ///
    /// # Errors
    /// An engine error.
    pub fn lease_keys(&self, lease: i64) -> Result<Vec<Bytes>, Error> {
        self.lease_keys_within(lease, ReadBudget::default())
    }

    /// Like [`View::lease_keys`], within a budget.
    ///
    /// # Errors
    /// [`Error::TooLong`], or an engine error.
    pub fn lease_keys_within(&self, lease: i64, budget: ReadBudget) -> Result<Vec<Bytes>, Error> {
        let mut keys = Vec::new();
        visit_lease_keys(&self.snapshot, lease, b"", |key| {
            budget.spend(key.len() + size_of::<Bytes>())?;
            keys.push(Bytes::copy_from_slice(key));
            Ok(true)
        })?;
        Ok(keys)
    }

    /// The first key from `from` on that is attached to a lease.
    ///
    /// # Errors
    /// An engine error.
    pub fn next_lease_key(&self, lease: i64, from: &[u8]) -> Result<Option<Bytes>, Error> {
        Ok(first_lease_keys(&self.snapshot, lease, from, 1)?.pop())
    }

    /// Up to `limit` of the keys attached to a lease, in order.
    ///
    /// # Errors
    /// An engine error.
    pub fn first_lease_keys(&self, lease: i64, limit: usize) -> Result<Vec<Bytes>, Error> {
        first_lease_keys(&self.snapshot, lease, b"", limit)
    }

    pub(crate) fn reader(&self) -> Reader<'_, S> {
        self.bounded_reader(ReadBudget::default())
    }

    fn bounded_reader(&self, budget: ReadBudget) -> Reader<'_, S> {
        Reader {
            rows: &self.snapshot,
            counts: &self.counts,
            version_cache: None,
            change_index: &self.change_index,
            past_counts: Some(&self.past_counts),
            revision: self.counters.revision,
            compacted: self.compacted,
            budget,
        }
    }

    pub(crate) fn kept_hash(&self, revision: i64) -> Option<KeyValueHash> {
        let hashes = self.hashes.lock();
        hashes
            .iter()
            .find(|hash| hash.revision == revision)
            .copied()
    }

    /// Keeps the hash of a compaction. Drops the oldest hash when there are too many.
    pub(crate) fn keep_hash(&self, hash: KeyValueHash) {
        let mut hashes = self.hashes.lock();
        hashes.push(hash);
        hashes.sort_by_key(|hash| hash.revision);
        let surplus = hashes.len().saturating_sub(MAX_KEPT_HASHES);
        hashes.drain(..surplus);
    }

    /// The hashes of the last compactions, the oldest first.
    pub fn compaction_hashes(&self) -> Vec<KeyValueHash> {
        self.hashes.lock().clone()
    }
}

/// The first family that has a row.
pub(crate) fn first_nonempty_family<R: Read>(rows: &R) -> Result<Option<Family>, Error> {
    for family in Family::ALL {
        let cursor = rows.scan(family, b"", None)?;
        if cursor.is_valid() {
            return Ok(Some(family));
        }
    }
    Ok(None)
}

/// A compaction's revision in family `meta`; -1 if there is none.
fn read_compact_revision<R: Read>(rows: &R, key: &[u8]) -> Result<i64, Error> {
    match rows.get(Family::Meta, key)? {
        Some(row) => Ok(decode_row_key(&row)?.revision.main),
        None => Ok(-1),
    }
}
