//! The log as raft sees it: the terms of all entries, the newest entries in memory, and the others on request.
//!
//! raft expects to read entries as soon as it has requested their write, long before they are durable. So entries are
//! cached from that moment. A durable entry is evicted when the cache is full or no member needs it.

use std::{
    cell::{Cell, RefCell},
    cmp,
    collections::{BTreeSet, VecDeque},
};

use raft::{
    Error as RaftError, GetEntriesContext, RaftState, Storage, StorageError,
    eraftpb::{Entry, EntryType, HardState, Snapshot},
};

use crate::{Boot, Error, FetchRequest, TermRun, codec, fetch::Fetches, terms::Terms};

/// The memory that an entry uses besides its data, in bytes.
const ENTRY_OVERHEAD: usize = 128;
/// Bytes of entries that stay cached although no member needs them. A new leader sends from them.
const IDLE_CACHE_BYTES: usize = 1 << 20;

/// Why raft is reading entries synchronously. raft does not pass the reason, but the driver makes every call into raft
/// and so knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadPurpose {
    /// raft scans for membership changes before an election. The driver has already checked, so raft gets no entries.
    ConfChangeScan,
    /// raft collects entries for apply, but none may be handed out now.
    ApplyPaused,
    /// raft collects entries for apply, and they will be handed out.
    Apply,
}

pub(crate) struct LogStore {
    initial_raft_state: RaftState,
    /// The first and last index of the log, whether or not those entries are cached.
    first: u64,
    last: u64,
    terms: Terms,
    /// The newest entries, without a gap up to `last`.
    cache: VecDeque<Entry>,
    cached_bytes: usize,
    max_cache_bytes: usize,
    /// The index of the last durable entry. Later entries are never evicted.
    persisted_index: u64,
    /// The indices of the unapplied membership changes from `conf_changes_known_from` on. Older entries were not read
    /// at startup, so it is unknown whether they change the membership.
    conf_change_indices: VecDeque<u64>,
    conf_changes_known_from: u64,
    max_apply_bytes: u64,
    pub(crate) read_purpose: Cell<ReadPurpose>,
    pub(crate) fetches: RefCell<Fetches>,
    /// The snapshot that raft may send. It is set only during [`crate::Driver::offer_snapshot`].
    pub(crate) snapshot_to_send: Option<Snapshot>,
    peers_needing_snapshot: RefCell<BTreeSet<u64>>,
}

/// The memory that an entry uses, as counted against the byte limits.
pub(crate) fn entry_bytes(entry: &Entry) -> usize {
    // A membership change is held twice, in `data` and in `context`, but is small compared to the overhead.
    entry.data.len() + entry.context.len() + ENTRY_OVERHEAD
}

impl LogStore {
    /// Validates the state on disk, so that raft does not panic on it.
    pub(crate) fn new(
        boot: Boot,
        max_cache_bytes: usize,
        max_apply_bytes: u64,
    ) -> Result<Self, Error> {
        let refuse = |problem: String| Err(Error::Boot(problem));
        let first = boot.first_index.max(1);
        let last = boot.last_index;
        let mut hard_state = codec::hard_state_from_etcd(&boot.hard_state);
        // The commit index is written lazily, but every applied entry is committed.
        hard_state.commit = hard_state.commit.max(boot.applied);

        if last + 1 < first {
            return refuse(format!("the log ends at {last}, before its start {first}"));
        }
        if hard_state.commit > last {
            let commit = hard_state.commit;
            return refuse(format!("committed up to {commit}, the log ends at {last}"));
        }
        if boot.applied + 1 < first {
            let applied = boot.applied;
            return refuse(format!("applied {applied}, the log begins at {first}"));
        }
        let Some(conf_state) = codec::conf_state_from_etcd(&boot.conf_state) else {
            return refuse("the membership is a joint one, which is never entered".into());
        };
        let is_out_of_order =
            |pair: &[TermRun]| pair[0].first >= pair[1].first || pair[0].term >= pair[1].term;
        if boot.terms.windows(2).any(is_out_of_order) {
            return refuse("the terms do not rise".into());
        }

        let mut store = Self {
            initial_raft_state: RaftState::new(hard_state, conf_state),
            first,
            last,
            terms: Terms::new(boot.terms),
            cache: VecDeque::new(),
            cached_bytes: 0,
            max_cache_bytes,
            persisted_index: last,
            conf_change_indices: VecDeque::new(),
            conf_changes_known_from: (last + 1).saturating_sub(boot.entries.len() as u64),
            max_apply_bytes,
            read_purpose: Cell::new(ReadPurpose::ConfChangeScan),
            fetches: RefCell::default(),
            snapshot_to_send: None,
            peers_needing_snapshot: RefCell::default(),
        };
        let tail: Result<Vec<_>, _> = boot
            .entries
            .into_iter()
            .map(codec::entry_from_etcd)
            .collect();
        let tail = tail.map_err(|problem| Error::Boot(problem.into()))?;
        store.load(tail)?;

        if store.term_of(last) != Some(boot.last_term) {
            let found = store.term_of(last).unwrap_or_default();
            let expected = boot.last_term;
            return refuse(format!(
                "the last entry has term {found} and not {expected}"
            ));
        }
        // raft needs the terms from the entry before the log on. If that one is known, so are all later ones.
        let oldest = cmp::max(first - 1, 1);
        if last > 0 && store.term_of(oldest).is_none() {
            return refuse(format!("the term of entry {oldest} is missing"));
        }
        if boot.last_term > store.initial_raft_state.hard_state.term {
            return refuse("the last entry's term is above the log's state".into());
        }
        Ok(store)
    }

    /// Caches the newest entries, which were read at boot, after checking that they continue the log.
    fn load(&mut self, tail: Vec<Entry>) -> Result<(), Error> {
        let tail_start = self.conf_changes_known_from;
        if tail_start < self.first {
            return Err(Error::Boot("more entries than the log holds".into()));
        }
        self.terms.truncate(tail_start);
        for (expected_index, entry) in (tail_start..).zip(&tail) {
            let previous_term = self.term_of(expected_index - 1);
            if entry.index != expected_index || previous_term.is_none_or(|term| term > entry.term) {
                let index = entry.index;
                return Err(Error::Boot(format!("entry {index} does not follow")));
            }
            self.record_term_and_conf_change(entry);
        }
        for entry in tail {
            self.cache_entry(entry);
        }
        self.evict_over_limit();
        Ok(())
    }

    /// Records the entry's term, and its index if it is a membership change.
    fn record_term_and_conf_change(&mut self, entry: &Entry) {
        self.terms.push(entry.index, entry.term);
        if entry.entry_type != EntryType::EntryNormal {
            self.conf_change_indices.push_back(entry.index);
        }
    }

    fn cache_entry(&mut self, entry: Entry) {
        self.cached_bytes += entry_bytes(&entry);
        self.cache.push_back(entry);
    }

    /// Caches entries that are about to be written, and returns their size in bytes.
    pub(crate) fn append(&mut self, entries: &[Entry]) -> usize {
        let Some(first) = entries.first() else {
            return 0;
        };
        self.truncate(first.index);
        let before = self.cached_bytes;
        for entry in entries {
            self.record_term_and_conf_change(entry);
            self.cache_entry(entry.clone());
            self.last = entry.index;
        }
        self.cached_bytes - before
    }

    /// Drops the entries from `index` on.
    fn truncate(&mut self, index: u64) {
        self.terms.truncate(index);
        while self
            .conf_change_indices
            .back()
            .is_some_and(|change| *change >= index)
        {
            self.conf_change_indices.pop_back();
        }
        while self.cache.back().is_some_and(|entry| entry.index >= index) {
            if let Some(entry) = self.cache.pop_back() {
                self.cached_bytes -= entry_bytes(&entry);
            }
        }
        self.last = index - 1;
    }

    /// Records that raft considers the entries up to `index` durable, so that they may be evicted.
    pub(crate) fn record_persisted(&mut self, index: u64) {
        self.persisted_index = index;
        self.evict_over_limit();
    }

    /// Evicts durable entries up to `index`, which no member needs any more, but keeps [`IDLE_CACHE_BYTES`] cached.
    pub(crate) fn evict_unneeded(&mut self, index: u64) {
        self.evict_until(index.min(self.persisted_index), IDLE_CACHE_BYTES);
        // Free the capacity left from a burst, but keep room for the cache to grow fourfold.
        self.cache.shrink_to(4 * self.cache.len());
    }

    fn evict_over_limit(&mut self) {
        self.evict_until(self.persisted_index, self.max_cache_bytes);
    }

    /// Evicts the oldest entries, none beyond `index`, until at most `kept_bytes` are cached.
    fn evict_until(&mut self, index: u64, kept_bytes: usize) {
        while self.cached_bytes > kept_bytes
            && let Some(oldest) = self.cache.front()
            && oldest.index <= index
        {
            self.cached_bytes -= entry_bytes(oldest);
            self.cache.pop_front();
        }
    }

    /// Whether an entry in `applied+1..=commit` may change the membership. True also if that is unknown: at boot only
    /// the newest entries were read.
    pub(crate) fn may_change_membership(&self, applied: u64, commit: u64) -> bool {
        let mut conf_change_indices = self.conf_change_indices.iter();
        (commit > applied && applied + 1 < self.conf_changes_known_from)
            || conf_change_indices.any(|change| *change > applied && *change <= commit)
    }

    /// Records that the entries up to `index` are applied, so that their membership changes are no longer pending.
    pub(crate) fn record_applied(&mut self, index: u64) {
        while self
            .conf_change_indices
            .front()
            .is_some_and(|change| *change <= index)
        {
            self.conf_change_indices.pop_front();
        }
    }

    /// Makes `first` the first index of the log. The term of the entry before it is kept, because raft asks for it.
    pub(crate) fn compact(&mut self, first: u64) {
        if first > self.first {
            self.first = first;
            self.terms.compact(first - 1);
        }
    }

    /// Replaces the log with a snapshot. The log now starts after it.
    pub(crate) fn reset_to_snapshot(&mut self, index: u64, term: u64) {
        self.first = index + 1;
        self.last = index;
        self.terms = Terms::new(vec![TermRun { first: index, term }]);
        self.cache.clear();
        self.cached_bytes = 0;
        // Entries after the snapshot belonged to the replaced log, so they no longer count as durable.
        self.persisted_index = cmp::min(self.persisted_index, index);
        self.conf_change_indices.clear();
        self.conf_changes_known_from = index + 1;
        self.fetches.get_mut().clear();
    }

    /// The peers that raft wanted to send a snapshot to.
    pub(crate) fn take_peers_needing_snapshot(&self) -> Vec<u64> {
        self.peers_needing_snapshot.take().into_iter().collect()
    }

    /// Whether this entry is the one written at its index. Index and term determine the content.
    pub(crate) fn has_entry(&self, entry: &Entry) -> bool {
        self.term_of(entry.index) == Some(entry.term)
    }

    fn term_of(&self, index: u64) -> Option<u64> {
        if index == 0 {
            return Some(0);
        }
        if index + 1 < self.first || index > self.last {
            // The oldest known term is that of the entry just before the log.
            return None;
        }
        self.terms.get(index)
    }

    /// The state that raft starts with.
    pub(crate) fn boot_state(&self) -> &HardState {
        &self.initial_raft_state.hard_state
    }

    fn first_cached_index(&self) -> u64 {
        self.last + 1 - self.cache.len() as u64
    }

    #[cfg(test)]
    pub(crate) fn cached_bytes(&self) -> usize {
        self.cached_bytes
    }
}

/// As many entries as fit into `max_bytes`, but at least one.
fn take_fitting<'a>(
    entries: impl Iterator<Item = &'a Entry> + Clone,
    max_bytes: Option<u64>,
) -> Vec<Entry> {
    let max_bytes = max_bytes.unwrap_or(u64::MAX);
    let mut bytes = 0;
    // Counted first, so that the result is allocated once.
    let fitting = entries.clone().take_while(|entry| {
        bytes += entry_bytes(entry) as u64;
        bytes <= max_bytes
    });
    entries.take(fitting.count().max(1)).cloned().collect()
}

/// Returns the entries with indices in `low..high`, or `None` if the entry `low` is missing. `entries` has no gaps.
fn slice_entries(entries: &[Entry], low: u64, high: u64) -> Option<&[Entry]> {
    let first = entries.first()?.index;
    let skip = usize::try_from(low.checked_sub(first)?).ok()?;
    let end = cmp::min(usize::try_from(high - first).ok()?, entries.len());
    entries.get(skip..end).filter(|found| !found.is_empty())
}

impl Storage for LogStore {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(self.initial_raft_state.clone())
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        let max_size = max_size.into();
        if low < self.first {
            return Err(RaftError::Store(StorageError::Compacted));
        }
        if high > self.last + 1 {
            return Err(RaftError::Store(StorageError::Unavailable));
        }

        // raft reads asynchronously only for followers. Of the synchronous reads, only an unpaused apply needs entries:
        // see `ReadPurpose`.
        if !context.can_async() && self.read_purpose.get() != ReadPurpose::Apply {
            return Ok(Vec::new());
        }

        // Serve the read from the cache, if that reaches back to `low`.
        if let Some(skip) = low.checked_sub(self.first_cached_index()) {
            let skip = usize::try_from(skip).unwrap_or(usize::MAX);
            let entries = self.cache.range(skip..).take((high - low) as usize);
            return Ok(take_fitting(entries, max_size));
        }

        // Otherwise use entries that were already fetched from disk, or request them.
        let mut fetches = self.fetches.borrow_mut();
        let request = |max_bytes| FetchRequest {
            // `Fetches` assigns the ID.
            id: 0,
            lo: low,
            hi: cmp::min(high, self.first_cached_index()),
            max_bytes,
        };
        if context.can_async() {
            if let Some(entries) = slice_entries(&fetches.arrived, low, high) {
                return Ok(take_fitting(entries.iter(), max_size));
            }
            fetches
                .request_for_follower(request(max_size.unwrap_or(self.max_apply_bytes)), context);
            return Err(RaftError::Store(StorageError::LogTemporarilyUnavailable));
        }
        if let Some(entries) = slice_entries(&fetches.to_apply, low, high) {
            return Ok(take_fitting(entries.iter(), max_size));
        }
        fetches.request_for_apply(request(self.max_apply_bytes));
        // The entries are applied in a later poll, once they have been fetched.
        Ok(Vec::new())
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        match self.term_of(index) {
            Some(term) => Ok(term),
            None if index < self.first => Err(RaftError::Store(StorageError::Compacted)),
            None => Err(RaftError::Store(StorageError::Unavailable)),
        }
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.first)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last)
    }

    fn snapshot(&self, _request_index: u64, to: u64) -> raft::Result<Snapshot> {
        if let Some(snapshot_to_send) = &self.snapshot_to_send {
            return Ok(snapshot_to_send.clone());
        }
        self.peers_needing_snapshot.borrow_mut().insert(to);
        Err(RaftError::Store(
            StorageError::SnapshotTemporarilyUnavailable,
        ))
    }
}
