//! Counts the bytes under each prefix that has a storage limit. A prefix is scanned once, at one revision. After that,
//! applied changes keep its count exact, no matter which member received the writes.
//!
//! Its history is counted in the same way. The part before the scan is read only once room is scarce. Deletions are
//! never refused, so the room for their tombstones is kept free from a key's creation on.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use mvcc::{Growth, LiveSize};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::{Reason, Room, account::StorageLimit, history::History};

/// Maximum number of changes that are counted without releasing the lock, which the admission of writes needs too.
const CHANGES_PER_LOCK: usize = 4096;

/// Returns the bytes that a call can add to the keys under a prefix.
pub type AddedBytesFn<'a> = &'a (dyn Fn(&[u8]) -> u64 + Sync);

/// A key prefix. Its stored bytes are tracked for as long as a clone of this `Arc` exists.
pub(crate) type TrackedPrefix = Arc<[u8]>;

/// The stored bytes under each prefix that has a storage limit.
#[derive(Default)]
pub struct StorageUsage {
    state: Mutex<State>,
    /// Notified when a prefix needs a scan.
    scan_needed: Notify,
    /// Notified when a scan has finished.
    scan_finished: Notify,
}

#[derive(Default)]
struct State {
    tallies: HashMap<TrackedPrefix, Tally>,
    /// The distinct lengths of the prefixes. A key's prefixes are found by cutting the key at each length.
    prefix_lengths: BTreeSet<usize>,
    /// The sum of all [`Tally::own_deletion_bytes`].
    deletion_bytes: i64,
}

/// The byte count of one prefix.
#[derive(Default)]
struct Tally {
    /// The revision at which the prefix is scanned; `None` until the scan begins.
    scan_revision: Option<i64>,
    is_scanned: bool,
    /// The growth after `scan_revision`, plus the result of the scan once `is_scanned` is set.
    bytes: i64,
    /// What the deletion of all its keys would take, counted in the same way.
    deletion_bytes: i64,
    /// The same, without the keys of longer prefixes.
    own_deletion_bytes: i64,
    /// The bytes that running writes may still add.
    reserved: u64,
    /// The last revision of the earlier history.
    history_split: Option<i64>,
    /// `None` until its scan has begun.
    earlier_history: Option<History>,
    is_in_history_scan: bool,
    later_history: History,
    /// The bytes of running writes, also of those that replace a value.
    writing: u64,
}

impl Tally {
    fn compact_history(&mut self, compacted: i64) -> u64 {
        let parts = self
            .earlier_history
            .iter_mut()
            .chain([&mut self.later_history]);
        parts.map(|history| history.compact(compacted)).sum()
    }

    fn reserved_mut(&mut self, is_history: bool) -> &mut u64 {
        if is_history {
            &mut self.writing
        } else {
            &mut self.reserved
        }
    }
}

impl State {
    /// History counts only for the longest prefix of its key. A limit around all tenants would stop them together.
    fn innermost(&mut self, key: &[u8]) -> Option<&mut Tally> {
        let mut lengths = self.prefix_lengths.range(..=key.len());
        let length = lengths.rfind(|length| self.tallies.contains_key(&key[..**length]))?;
        self.tallies.get_mut(&key[..*length])
    }

    fn kept_for_deletions(&self) -> u64 {
        u64::try_from(self.deletion_bytes).unwrap_or_default()
    }

    /// Assigns each key's deletion to its longest prefix again, after the prefixes have changed.
    fn assign_deletions(&mut self) {
        let mut totals = Vec::new();
        for (prefix, tally) in &mut self.tallies {
            tally.own_deletion_bytes = tally.deletion_bytes;
            totals.push((Arc::clone(prefix), tally.deletion_bytes));
        }
        self.deletion_bytes = 0;
        for (prefix, bytes) in totals {
            match prefix
                .split_last()
                .and_then(|(_, shorter)| self.innermost(shorter))
            {
                Some(outer) => outer.own_deletion_bytes -= bytes,
                None => self.deletion_bytes += bytes,
            }
        }
    }

    fn record(&mut self, change: Growth<'_>) {
        let mut is_innermost = true;
        for length in self.prefix_lengths.range(..=change.key.len()).rev() {
            let Some(tally) = self.tallies.get_mut(&change.key[..*length]) else {
                continue;
            };
            // A scan includes the changes up to its revision.
            let is_after = |scan: Option<i64>| scan.is_some_and(|scan| scan < change.revision);
            if is_after(tally.scan_revision) {
                tally.bytes += change.stored_bytes;
                tally.deletion_bytes += change.deletion_bytes;
            }
            if std::mem::take(&mut is_innermost) && is_after(tally.history_split) {
                tally
                    .later_history
                    .add(change.revision, change.history_bytes);
                tally.own_deletion_bytes += change.deletion_bytes;
                self.deletion_bytes += change.deletion_bytes;
            }
        }
    }

    /// Begins the history of a new prefix. Those around it begin again, because they may have counted its keys.
    fn restart_histories(&mut self, prefix: &[u8], revision: i64) {
        for length in self.prefix_lengths.range(..=prefix.len()) {
            if let Some(tally) = self.tallies.get_mut(&prefix[..*length]) {
                tally.history_split = Some(revision);
                tally.earlier_history = None;
                tally.later_history = History::default();
            }
        }
    }

    fn scanned_history(&mut self, revision: i64, key: &[u8]) -> Option<&mut History> {
        let tally = self.innermost(key)?;
        let is_wanted = tally.is_in_history_scan && revision <= tally.history_split?;
        tally.earlier_history.as_mut().filter(|_| is_wanted)
    }
}

/// A pending scan of a prefix. Pass it to [`StorageUsage::finish_scan`] with the bytes found.
pub struct PendingScan {
    prefix: TrackedPrefix,
    revision: i64,
}

impl PendingScan {
    /// The prefix.
    pub fn prefix(&self) -> &[u8] {
        &self.prefix
    }
}

impl StorageUsage {
    /// Starts counting a prefix, unless it is counted already. Counting continues while the result is held.
    pub(crate) fn track_prefix(&self, prefix: &str) -> TrackedPrefix {
        let mut state = self.state.lock();
        if let Some((tracked, _)) = state.tallies.get_key_value(prefix.as_bytes()) {
            return Arc::clone(tracked);
        }
        let tracked = TrackedPrefix::from(prefix.as_bytes());
        state.prefix_lengths.insert(tracked.len());
        state.tallies.insert(Arc::clone(&tracked), Tally::default());
        self.scan_needed.notify_one();
        tracked
    }

    /// Stops counting the prefixes that no account refers to anymore.
    pub(crate) fn drop_unused(&self) {
        let state = &mut *self.state.lock();
        let is_used = |prefix: &TrackedPrefix, _: &mut Tally| Arc::strong_count(prefix) > 1;
        let count = state.tallies.len();
        state.tallies.retain(is_used);
        if state.tallies.len() < count {
            state.prefix_lengths = state.tallies.keys().map(|prefix| prefix.len()).collect();
            state.assign_deletions();
        }
    }

    /// Waits until a prefix needs a scan. Returns the pending scan, and the state of the store to scan.
    ///
    /// `load` returns the store's newest state and its revision. A state must be visible to `load` before its changes
    /// are passed to [`StorageUsage::record`]. Then each change is either in the scanned state or recorded.
    pub async fn begin_scan<S>(&self, load: impl Fn() -> (S, i64)) -> (PendingScan, S) {
        loop {
            {
                let mut state = self.state.lock();
                let unscanned = state
                    .tallies
                    .iter_mut()
                    .filter(|(_, tally)| tally.scan_revision.is_none());
                // Accounts and waiting writes hold references, so their prefixes come first.
                if let Some((prefix, tally)) =
                    unscanned.max_by_key(|(prefix, _)| Arc::strong_count(prefix))
                {
                    let (loaded, revision) = load();
                    tally.scan_revision = Some(revision);
                    let prefix = Arc::clone(prefix);
                    state.restart_histories(&prefix, revision);
                    return (PendingScan { prefix, revision }, loaded);
                }
            }
            self.scan_needed.notified().await;
        }
    }

    /// Adds the bytes that a scan found. Call it before the next [`StorageUsage::begin_scan`].
    pub fn finish_scan(&self, scan: &PendingScan, found: LiveSize) {
        let mut state = self.state.lock();
        let overlaps = state.tallies.iter().any(|(other, tally)| {
            tally.is_scanned && (other.starts_with(&scan.prefix) || scan.prefix.starts_with(other))
        });
        // Ignore a scan that began before a reset. The prefix is scanned again.
        if let Some(tally) = state.tallies.get_mut(&scan.prefix)
            && tally.scan_revision == Some(scan.revision)
        {
            tally.bytes += found.stored_bytes;
            tally.deletion_bytes += found.deletion_bytes;
            tally.is_scanned = true;
            // Writes do not wait for the other scans.
            state.deletion_bytes += if overlaps { 0 } else { found.deletion_bytes };
        }
        // Before that, a prefix around others would be charged for their keys.
        if state.tallies.values().all(|tally| tally.is_scanned) {
            state.assign_deletions();
        }
        self.scan_finished.notify_waiters();
    }

    /// Adds applied changes to the counts.
    pub fn record<'a>(&self, changes: impl Iterator<Item = Growth<'a>>) {
        let mut changes = changes.peekable();
        while changes.peek().is_some() {
            let mut state = self.state.lock();
            // No prefix is counted. One that is added later is scanned at a revision that includes these changes.
            if state.prefix_lengths.is_empty() {
                return;
            }
            for change in changes.by_ref().take(CHANGES_PER_LOCK) {
                state.record(change);
            }
        }
    }

    /// Forgets compacted history. If the store's history is to be scanned now, returns up to which revision.
    pub fn begin_history_scan(&self, room: Room) -> Option<i64> {
        let mut until = None;
        let mut state = self.state.lock();
        let room = room.after_deletions(state.kept_for_deletions());
        for tally in state.tallies.values_mut() {
            tally.compact_history(room.compacted);
            tally.is_in_history_scan = room.is_scarce()
                && tally.history_split.is_some()
                && tally.earlier_history.is_none();
            if tally.is_in_history_scan {
                tally.earlier_history = Some(History::default());
                until = until.max(tally.history_split);
            }
        }
        until
    }

    /// Whether that scan needs this change.
    pub fn is_in_history_scan(&self, revision: i64, key: &[u8]) -> bool {
        self.state.lock().scanned_history(revision, key).is_some()
    }

    /// Adds a change that it has found.
    pub fn record_scanned_history(&self, revision: i64, key: &[u8], bytes: u64) {
        if let Some(history) = self.state.lock().scanned_history(revision, key) {
            history.add(revision, bytes);
        }
    }

    /// Discards all counts, so that the prefixes are scanned again. Call it after a snapshot has replaced the keys.
    pub fn reset(&self) {
        self.reset_if(|_| true);
    }

    /// Discards the counts of some prefixes. They must include all prefixes around them.
    pub fn reset_if(&self, is_unknown: impl Fn(&[u8]) -> bool) {
        let mut state = self.state.lock();
        for (_, tally) in state
            .tallies
            .iter_mut()
            .filter(|(prefix, _)| is_unknown(prefix))
        {
            *tally = Tally {
                // Running writes still hold their reservations, and release them later.
                reserved: tally.reserved,
                writing: tally.writing,
                ..Tally::default()
            };
        }
        state.deletion_bytes = state
            .tallies
            .values()
            .map(|tally| tally.own_deletion_bytes)
            .sum();
        self.scan_needed.notify_one();
    }

    /// The bytes under a prefix; `None` until it has been scanned.
    pub(crate) fn bytes(&self, prefix: &TrackedPrefix) -> Option<u64> {
        let state = self.state.lock();
        let tally = state.tallies.get(prefix).filter(|tally| tally.is_scanned)?;
        u64::try_from(tally.bytes).ok()
    }

    /// Waits until a prefix has been scanned.
    pub(crate) async fn wait_scanned(&self, prefix: &TrackedPrefix) {
        loop {
            let scan_finished = self.scan_finished.notified();
            if self.bytes(prefix).is_some() {
                return;
            }
            scan_finished.await;
        }
    }

    /// Reserves bytes until a write is applied, so that concurrent writes cannot exceed the limit together.
    pub(crate) fn reserve(
        self: &Arc<Self>,
        limit: &StorageLimit,
        bytes: u64,
    ) -> Result<StorageReservation, Reason> {
        let mut state = self.state.lock();
        let tally = state.tallies.entry(Arc::clone(&limit.prefix)).or_default();
        // Until the scan has finished, recorded deletions can make the count negative.
        let used = u64::try_from(tally.bytes).unwrap_or_default() + tally.reserved;
        if used + bytes > limit.bytes {
            return Err(Reason::StoredBytes {
                prefix: String::from_utf8_lossy(&limit.prefix).into_owned(),
                used,
                limit: limit.bytes,
            });
        }
        tally.reserved += bytes;
        Ok(StorageReservation {
            storage_usage: Arc::clone(self),
            prefix: Arc::clone(&limit.prefix),
            bytes,
            is_history: false,
        })
    }

    /// Like [`StorageUsage::reserve`], for the bytes that a write takes of the store's quota. `held` has what the write
    /// has reserved there.
    pub(crate) fn reserve_room(
        self: &Arc<Self>,
        limit: StorageLimit,
        bytes: u64,
        room: Room,
        held: &[StorageReservation],
    ) -> Result<StorageReservation, Reason> {
        let prefix = limit.prefix;
        let name = || String::from_utf8_lossy(&prefix).into_owned();
        let mut state = self.state.lock();
        let all_deletions = state.kept_for_deletions();
        let tally = state.tallies.entry(Arc::clone(&prefix)).or_default();

        let grows = held
            .iter()
            .any(|held| !held.is_history && held.prefix == prefix);
        let own_deletions = u64::try_from(tally.own_deletion_bytes).unwrap_or_default();
        if grows && !room.admits_keys(limit.bytes, own_deletions, all_deletions) {
            return Err(Reason::SmallKeys { prefix: name() });
        }

        let history = tally.compact_history(room.compacted);
        if !room
            .after_deletions(all_deletions)
            .admits(history + tally.writing, tally.writing + bytes)
        {
            return Err(Reason::History {
                prefix: name(),
                bytes: history,
            });
        }
        tally.writing += bytes;
        Ok(StorageReservation {
            storage_usage: Arc::clone(self),
            prefix,
            bytes,
            is_history: true,
        })
    }
}

/// Bytes that a running write may add under a prefix. Dropping this releases the reservation.
pub(crate) struct StorageReservation {
    storage_usage: Arc<StorageUsage>,
    prefix: TrackedPrefix,
    bytes: u64,
    is_history: bool,
}

impl Drop for StorageReservation {
    fn drop(&mut self) {
        if let Some(tally) = self
            .storage_usage
            .state
            .lock()
            .tallies
            .get_mut(&self.prefix)
        {
            *tally.reserved_mut(self.is_history) -= self.bytes;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn room_for_deletions_is_kept_from_the_first_scan_on() {
        let usage = StorageUsage::default();
        let _tracked = ["a/", "b/", "c/"].map(|prefix| usage.track_prefix(prefix));
        for _ in 0..2 {
            for kept in [10, 20, 30] {
                let (scan, ()) = usage.begin_scan(|| ((), 1)).await;
                usage.finish_scan(
                    &scan,
                    LiveSize {
                        stored_bytes: 1,
                        deletion_bytes: 10,
                    },
                );
                assert_eq!(usage.state.lock().kept_for_deletions(), kept);
            }
            usage.reset();
        }
    }
}
