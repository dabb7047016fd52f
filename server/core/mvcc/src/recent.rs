//! The newest changes in revision order, without their values, in memory.
//!
//! Clients mostly read the recent past: the next page of a list, or a watch that resumes. Family `key` has the same
//! changes, but a scan of it reads every value that was written since, under any prefix. Readers fall back to the
//! engine for older changes, and for those from before the store was opened.

use std::{collections::VecDeque, sync::Arc};

use parking_lot::Mutex;

use crate::revision::Revision;

/// Maximum memory of one list: 70,000 changes of keys of 20 bytes, or 30,000 of 100 bytes.
const MAX_BYTES: usize = if cfg!(test) { 2000 } else { 4 << 20 };
/// A chunk of this size takes no more changes. Chunks are small, because the writer copies the last one if a reader
/// holds it.
const CHUNK_BYTES: usize = if cfg!(test) { 200 } else { 32 << 10 };

/// Looking through this many changes takes some tens of microseconds, as a small read of the engine does.
pub(crate) const FEW_CHANGES: usize = 8192;

/// One put or delete of a key.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RecentChange {
    pub revision: Revision,
    /// The version that the change replaced or deleted; [`Revision::NONE`] if it created the key.
    pub superseded: Revision,
    pub is_deletion: bool,
    /// The length of the key. Its bytes are in [`Chunk::keys`], after the keys of the earlier changes.
    pub key_length: u32,
}

/// Consecutive changes.
#[derive(Clone, Debug, Default)]
struct Chunk {
    changes: Vec<RecentChange>,
    /// The keys of `changes`, concatenated in the same order.
    keys: Vec<u8>,
}

impl Chunk {
    fn bytes(&self) -> usize {
        size_of_val(&self.changes[..]) + self.keys.len()
    }

    fn last_revision(&self) -> i64 {
        self.changes.last().map_or(0, |change| change.revision.main)
    }

    /// Each change with its key.
    fn iter(&self) -> impl Iterator<Item = (&RecentChange, &[u8])> {
        let mut remaining_keys = &self.keys[..];
        self.changes.iter().map(move |change| {
            let (key, later_keys) = remaining_keys.split_at(change.key_length as usize);
            remaining_keys = later_keys;
            (change, key)
        })
    }
}

/// The changes of a store, or those of one kind. All views share the list, and ignore what follows their own revision.
#[derive(Clone, Debug)]
pub(crate) struct RecentChanges(Arc<Mutex<Chunks>>);

#[derive(Debug)]
struct Chunks {
    /// No change of this revision or a later one is missing.
    first_revision: i64,
    /// The oldest first.
    chunks: VecDeque<Arc<Chunk>>,
    bytes: usize,
}

impl RecentChanges {
    /// An empty list for a store that is opened at `revision`. It will have the changes of all later revisions.
    pub fn after(revision: i64) -> Self {
        Self(Arc::new(Mutex::new(Chunks {
            first_revision: revision + 1,
            chunks: VecDeque::new(),
            bytes: 0,
        })))
    }

    /// Adds the changes of a batch, with their keys. Drops the oldest ones if they are compacted or do not fit.
    pub fn append<'a>(
        &self,
        changes: impl Iterator<Item = (RecentChange, &'a [u8])>,
        compacted: i64,
    ) {
        let mut changes = changes.peekable();
        loop {
            // One chunk at a time, so that readers do not wait for the whole of a large batch.
            let mut locked = self.0.lock();
            locked.drop_oldest(compacted);
            if changes.peek().is_none() {
                return;
            }
            locked.fill_last_chunk(&mut changes);
        }
    }

    /// All changes after `revision`, up to and including revision `until`. `None` if some are not in memory.
    pub fn all_after(&self, revision: i64, until: i64) -> Option<ChangeWindow> {
        let start = Revision::start(revision + 1);
        let window = self.between(start, until);
        (window.start == start).then_some(window)
    }

    /// The known changes from `from` up to and including revision `until`.
    pub fn between(&self, from: Revision, until: i64) -> ChangeWindow {
        let locked = self.0.lock();
        let start = from.max(Revision::start(locked.first_revision));
        let older_chunks = locked
            .chunks
            .partition_point(|chunk| chunk.last_revision() < start.main);
        ChangeWindow {
            start,
            until,
            chunks: locked.chunks.range(older_chunks..).cloned().collect(),
        }
    }
}

impl Chunks {
    /// Moves changes into the last chunk until it is full. Begins a new chunk if the last one is already full.
    fn fill_last_chunk<'a>(
        &mut self,
        changes: &mut impl Iterator<Item = (RecentChange, &'a [u8])>,
    ) {
        let mut last_chunk = match self.chunks.back() {
            Some(last) if last.bytes() < CHUNK_BYTES => self.chunks.pop_back().unwrap_or_default(),
            _ => Arc::default(),
        };
        // This copies the chunk if a reader holds it.
        let chunk = Arc::make_mut(&mut last_chunk);
        self.bytes -= chunk.bytes();
        for (change, key) in changes {
            chunk.changes.push(change);
            chunk.keys.extend_from_slice(key);
            if chunk.bytes() >= CHUNK_BYTES {
                chunk.changes.shrink_to_fit();
                chunk.keys.shrink_to_fit();
                break;
            }
        }
        self.bytes += chunk.bytes();
        self.chunks.push_back(last_chunk);
    }

    /// Drops the oldest chunks while the memory limit is exceeded, or while all their changes are compacted.
    fn drop_oldest(&mut self, compacted: i64) {
        while let Some(oldest) = self.chunks.front()
            && (self.bytes > MAX_BYTES || oldest.last_revision() <= compacted)
        {
            // The next chunk may begin with the rest of this chunk's last revision. Readers must not use that partial
            // revision.
            self.first_revision = oldest.last_revision() + 1;
            self.bytes -= oldest.bytes();
            self.chunks.pop_front();
        }
    }
}

/// All changes of a span of revisions. The window shares their chunks, so it is read without a lock.
#[derive(Debug)]
pub(crate) struct ChangeWindow {
    /// Where the window begins. That is later than requested if earlier changes are not in memory.
    pub start: Revision,
    /// The last revision of the window. The chunks may also have changes before `start` and after `until`.
    until: i64,
    chunks: Vec<Arc<Chunk>>,
}

impl ChangeWindow {
    /// An upper bound of the number of changes.
    pub fn max_len(&self) -> usize {
        self.chunks.iter().map(|chunk| chunk.changes.len()).sum()
    }

    /// The changes with their keys, the oldest first.
    pub fn iter(&self) -> impl Iterator<Item = (&RecentChange, &[u8])> {
        self.chunks
            .iter()
            .flat_map(|chunk| chunk.iter())
            .skip_while(|(change, _)| change.revision < self.start)
            .take_while(|(change, _)| change.revision.main <= self.until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHANGES_PER_REVISION: i64 = 3;
    const NOT_COMPACTED: i64 = -1;

    /// Appends one revision that has `CHANGES_PER_REVISION` changes.
    fn append_revision(recent: &RecentChanges, main: i64, compacted: i64) {
        let changes = (0..CHANGES_PER_REVISION).map(|sub| {
            let change = RecentChange {
                revision: Revision { main, sub },
                superseded: Revision::NONE,
                is_deletion: false,
                key_length: 3,
            };
            (change, &b"key"[..])
        });
        recent.append(changes, compacted);
    }

    #[test]
    fn window_has_only_complete_revisions() {
        let recent = RecentChanges::after(1);
        for newest in 2..100 {
            append_revision(&recent, newest, NOT_COMPACTED);
            let window = recent.between(Revision::NONE, newest);
            let revisions = newest - window.start.main + 1;
            assert_eq!(
                window.iter().count() as i64,
                revisions * CHANGES_PER_REVISION
            );
            // The memory limit of tests has room for at least ten revisions.
            assert!(revisions >= (newest - 1).min(10), "dropped too much");
            assert!(recent.0.lock().bytes <= MAX_BYTES);
        }
    }

    #[test]
    fn compaction_frees_changes() {
        let recent = RecentChanges::after(1);
        append_revision(&recent, 2, NOT_COMPACTED);
        let compacted = 2;
        recent.append(std::iter::empty(), compacted);
        assert_eq!(recent.0.lock().bytes, 0);
        assert_eq!(recent.between(Revision::NONE, 2).start, Revision::start(3));
    }
}
