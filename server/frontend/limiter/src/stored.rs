//! The bytes under each prefix that has a limit. A prefix is read once, at one revision. After that the applied changes
//! keep its count exact, whichever member they came through.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::{Reason, account::StorageLimit};

/// Changes that are counted under one lock, which the admission of writes needs too.
const CHANGES_PER_LOCK: usize = 4096;

/// Returns the bytes that a call can add to the keys under a prefix.
pub type Growth<'a> = &'a (dyn Fn(&[u8]) -> u64 + Sync);

/// A prefix that is counted while a clone of this exists.
pub(crate) type CountedPrefix = Arc<[u8]>;

/// The counts.
#[derive(Default)]
pub struct Stored {
    state: Mutex<State>,
    /// A prefix must be read.
    needs_count: Notify,
    /// A prefix was read.
    counted: Notify,
}

#[derive(Default)]
struct State {
    tallies: HashMap<CountedPrefix, Tally>,
    /// The lengths of the prefixes, to find those of a key.
    prefix_lengths: BTreeSet<usize>,
}

#[derive(Default)]
struct Tally {
    /// The revision at which the prefix is read; `None` until that begins.
    counted_at: Option<i64>,
    is_counted: bool,
    /// The changes after `counted_at`, and the bytes at `counted_at` once they are counted.
    bytes: i64,
    /// What the calls that are running can add.
    reserved: u64,
}

/// A prefix to read. Pass the result to [`Stored::finish_count`].
pub struct Count {
    prefix: CountedPrefix,
    revision: i64,
}

impl Count {
    /// The prefix.
    pub fn prefix(&self) -> &[u8] {
        &self.prefix
    }
}

impl Stored {
    pub(crate) fn track_prefix(&self, prefix: &str) -> CountedPrefix {
        let mut state = self.state.lock();
        if let Some((counted, _)) = state.tallies.get_key_value(prefix.as_bytes()) {
            return Arc::clone(counted);
        }
        let counted = CountedPrefix::from(prefix.as_bytes());
        state.prefix_lengths.insert(counted.len());
        state.tallies.insert(Arc::clone(&counted), Tally::default());
        self.needs_count.notify_one();
        counted
    }

    pub(crate) fn drop_unused(&self) {
        let state = &mut *self.state.lock();
        let is_used = |prefix: &CountedPrefix, _: &mut Tally| Arc::strong_count(prefix) > 1;
        state.tallies.retain(is_used);
        state.prefix_lengths = state.tallies.keys().map(|prefix| prefix.len()).collect();
    }

    /// Waits for a prefix that must be read, and returns it with the state to read it in.
    ///
    /// `load` returns the newest state and its revision. A state must be available to it before its changes go to
    /// [`Stored::record`]. Then each change is either in the state or recorded.
    pub async fn begin_count<S>(&self, load: impl Fn() -> (S, i64)) -> (Count, S) {
        loop {
            {
                let mut state = self.state.lock();
                let mut tallies = state.tallies.iter_mut();
                if let Some((prefix, tally)) = tallies.find(|(_, tally)| tally.counted_at.is_none())
                {
                    let (loaded, revision) = load();
                    tally.counted_at = Some(revision);
                    let prefix = Arc::clone(prefix);
                    return (Count { prefix, revision }, loaded);
                }
            }
            self.needs_count.notified().await;
        }
    }

    /// Adds the bytes that were read. Call it before the next [`Stored::begin_count`].
    pub fn finish_count(&self, count: &Count, bytes: u64) {
        let mut state = self.state.lock();
        // After a reset it is read again.
        if let Some(tally) = state.tallies.get_mut(&count.prefix)
            && tally.counted_at == Some(count.revision)
        {
            tally.bytes += bytes as i64;
            tally.is_counted = true;
        }
        self.counted.notify_waiters();
    }

    /// Adds applied changes: the revision, the key, and the bytes by which it grew.
    pub fn record<'a>(&self, changes: impl Iterator<Item = (i64, &'a [u8], i64)>) {
        let mut changes = changes.peekable();
        while changes.peek().is_some() {
            let State {
                tallies,
                prefix_lengths,
            } = &mut *self.state.lock();
            // A prefix that gets a limit from now on is read at a revision that has these changes.
            if prefix_lengths.is_empty() {
                return;
            }
            for (revision, key, growth) in changes.by_ref().take(CHANGES_PER_LOCK) {
                for length in prefix_lengths.range(..=key.len()) {
                    if let Some(tally) = tallies.get_mut(&key[..*length])
                        && tally
                            .counted_at
                            .is_some_and(|counted_at| counted_at < revision)
                    {
                        tally.bytes += growth;
                    }
                }
            }
        }
    }

    /// Reads all prefixes again, after a snapshot has replaced the keys.
    pub fn reset(&self) {
        for tally in self.state.lock().tallies.values_mut() {
            *tally = Tally {
                reserved: tally.reserved,
                ..Tally::default()
            };
        }
        self.needs_count.notify_one();
    }

    /// The bytes under a prefix; `None` until it has been read.
    pub(crate) fn bytes(&self, prefix: &CountedPrefix) -> Option<u64> {
        let state = self.state.lock();
        let tally = state.tallies.get(prefix).filter(|tally| tally.is_counted)?;
        u64::try_from(tally.bytes).ok()
    }

    pub(crate) async fn wait_counted(&self, prefix: &CountedPrefix) {
        loop {
            let counted = self.counted.notified();
            if self.bytes(prefix).is_some() {
                return;
            }
            counted.await;
        }
    }

    /// Reserves bytes until a write is applied, so that concurrent writes cannot pass the limit together.
    pub(crate) fn reserve(
        self: &Arc<Self>,
        limit: &StorageLimit,
        bytes: u64,
    ) -> Result<Reserved, Reason> {
        let mut state = self.state.lock();
        let tally = state.tallies.entry(Arc::clone(&limit.prefix)).or_default();
        let used = u64::try_from(tally.bytes).unwrap_or_default() + tally.reserved;
        if used + bytes > limit.bytes {
            return Err(Reason::Stored {
                prefix: String::from_utf8_lossy(&limit.prefix).into_owned(),
                used,
                limit: limit.bytes,
            });
        }
        tally.reserved += bytes;
        Ok(Reserved {
            stored: Arc::clone(self),
            prefix: Arc::clone(&limit.prefix),
            bytes,
        })
    }
}

/// Bytes that a running call can add.
pub(crate) struct Reserved {
    stored: Arc<Stored>,
    prefix: CountedPrefix,
    bytes: u64,
}

impl Drop for Reserved {
    fn drop(&mut self) {
        if let Some(tally) = self.stored.state.lock().tallies.get_mut(&self.prefix) {
            tally.reserved -= self.bytes;
        }
    }
}
