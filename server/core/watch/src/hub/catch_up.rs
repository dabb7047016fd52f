//! Unsynced watchers read history, one piece at a time. A piece is small also if its revisions are not, so the hub is
//! never locked for long, and holds little more than the events that a watcher wants.

use std::{collections::BTreeSet, sync::Arc};

use mvcc::{Event, HistoryPiece, Revision, Selection};
use proto::framed::{Events, WatchResponse};
use rustc_hash::FxHashMap;

use super::{Hub, StreamId, header};
use crate::{
    index::Index,
    memory::MemoryBudget,
    watcher::{Interest, WatcherKey},
};

/// The watchers of a stream collect this many bytes of unfinished revisions side by side. Then one goes on alone.
const MAX_SHARED_COLLECTED_BYTES: usize = 256 << 10;
/// Maximum bytes of one revision that a watcher gets in one response. See [`Hub::max_revision_bytes`].
const MAX_REVISION_BYTES: usize = 64 << 20;

/// The history that unsynced watchers read to catch up.
pub trait History {
    /// The newest revision in it.
    fn revision(&self) -> i64;
    /// The oldest revision that can be read; -1 before the first compaction.
    fn compact_revision(&self) -> i64;
    /// See [`mvcc::View::history`].
    ///
    /// # Errors
    /// When `from` is compacted, or the store fails.
    fn read(
        &self,
        from: Revision,
        max_bytes: usize,
        select: &mut dyn FnMut(Revision, &[u8]) -> Selection,
    ) -> Result<HistoryPiece, mvcc::Error>;
}

impl<S: mvcc::Read> History for mvcc::View<S> {
    fn revision(&self) -> i64 {
        Self::revision(self)
    }

    fn compact_revision(&self) -> i64 {
        Self::compact_revision(self)
    }

    fn read(
        &self,
        from: Revision,
        max_bytes: usize,
        select: &mut dyn FnMut(Revision, &[u8]) -> Selection,
    ) -> Result<HistoryPiece, mvcc::Error> {
        self.history(from, max_bytes, select)
    }
}

/// A piece of history, and what is encoded of it. Watchers at the same place with the same interest share that.
struct Encoder<'a> {
    next: Revision,
    by_key: Vec<&'a (Revision, Event)>,
    encoded: FxHashMap<(Revision, Arc<Interest>), Wanted>,
    /// By the bytes that were collected before. These are the last wanted events, so their length identifies them.
    joined: FxHashMap<(Revision, Arc<Interest>, usize), Events>,
}

/// The events of a piece that a watcher wants.
#[derive(Clone)]
struct Wanted {
    /// Those of revisions that end in the piece.
    finished: Events,
    /// Those of the revision within which the piece ends.
    unfinished: Events,
}

impl<'a> Encoder<'a> {
    fn new(piece: &'a HistoryPiece) -> Self {
        let mut by_key: Vec<_> = piece.events.iter().collect();
        by_key.sort_unstable_by_key(|(_, event)| &event.key);
        Self {
            next: piece.next,
            by_key,
            encoded: FxHashMap::default(),
            joined: FxHashMap::default(),
        }
    }

    /// The events of an interest from a place on; `None` if there are none.
    fn encode(
        &mut self,
        from: Revision,
        interest: &Arc<Interest>,
        budget: &MemoryBudget,
    ) -> Option<Wanted> {
        let keys = &interest.keys;
        let first = self
            .by_key
            .partition_point(|(_, event)| event.key < keys.lower());
        let from_lower = self.by_key[first..].iter().copied();
        let mut wanted = from_lower
            .take_while(|(_, event)| keys.contains(&event.key))
            .filter(|(revision, event)| *revision >= from && interest.wants_kind(event))
            .peekable();
        wanted.peek()?;

        let encode_wanted = || {
            let mut wanted: Vec<_> = wanted.collect();
            wanted.sort_unstable_by_key(|(revision, _)| *revision);
            let finished = wanted.partition_point(|(revision, _)| revision.main < self.next.main);
            let events: Vec<&Event> = wanted.iter().map(|(_, event)| event).collect();
            let encode = |events| budget.count_events(interest.encode(events));
            Wanted {
                finished: encode(&events[..finished]),
                unfinished: encode(&events[finished..]),
            }
        };
        let encoded = self.encoded.entry((from, Arc::clone(interest)));
        Some(encoded.or_insert_with(encode_wanted).clone())
    }

    /// Joins what a watcher at `from` has collected with the end of that revision.
    fn join(
        &mut self,
        (from, interest): (Revision, &Arc<Interest>),
        mut collected: Vec<Events>,
        end: Events,
        budget: &MemoryBudget,
    ) -> Events {
        if collected.is_empty() {
            return end;
        }
        let bytes = collected.iter().map(Events::byte_len).sum();
        collected.push(end);
        let joined = self.joined.entry((from, Arc::clone(interest), bytes));
        let join = || budget.count_events(Events::concat(&collected));
        joined.or_insert_with(join).clone()
    }
}

impl Hub {
    /// Whether any watcher could read history now.
    pub fn is_behind(&self) -> bool {
        self.next_to_catch_up().is_some()
    }

    /// Reads one piece of history for the watchers that are furthest behind and whose streams are not full. Returns the
    /// streams that have something to send.
    ///
    /// # Errors
    /// The store's errors.
    pub fn catch_up(
        &mut self,
        history: &dyn History,
        max_bytes: usize,
    ) -> Result<Vec<StreamId>, mvcc::Error> {
        let mut wake = BTreeSet::new();
        let Some((from, _)) = self.next_to_catch_up() else {
            return Ok(Vec::new());
        };
        let compacted = history.compact_revision();
        if from.main < compacted {
            self.cancel_compacted(compacted, &mut wake);
            return Ok(wake.into_iter().collect());
        }
        if from.main > history.revision() {
            // The view is older than this watcher's revision. A later view will do.
            return Ok(Vec::new());
        }

        let (piece, readers) = self.read_piece(history, from, max_bytes)?;
        let mut encoder = Encoder::new(&piece);
        for key in readers {
            wake.extend(self.pass_piece(key, &mut encoder));
        }
        Ok(wake.into_iter().collect())
    }

    /// Reads a piece of history, and returns it with its readers: the unsynced watchers that are within it and may be sent
    /// more. The piece has only the events and previous values that these want, so no other watcher may get it.
    fn read_piece(
        &self,
        history: &dyn History,
        from: Revision,
        max_bytes: usize,
    ) -> Result<(HistoryPiece, Vec<WatcherKey>), mvcc::Error> {
        let mut waiting = self.unsynced.range((from, 0)..).peekable();
        let mut readers = Vec::new();
        let mut interests = Index::default();
        let piece = history.read(from, max_bytes, &mut |change, changed_key| {
            // A watcher joins the readers when the piece reaches its position.
            while let Some((_, key)) = waiting.next_if(|(position, _)| *position <= change) {
                if let Some(watcher) = self.watchers.get(key)
                    && self.has_capacity(watcher.stream, *key)
                {
                    readers.push(*key);
                    interests.insert(*key, &watcher.interest);
                }
            }
            interests.selection(changed_key)
        })?;

        // These watchers are behind the last change of the piece. They get no events, and only move on.
        let passed = waiting.take_while(|(position, _)| *position < piece.next);
        readers.extend(
            passed
                .map(|(_, key)| *key)
                .filter(|key| self.can_receive_more(*key)),
        );
        Ok((piece, readers))
    }

    /// Passes a watcher its events of a piece. Returns its stream if that has something new to send.
    fn pass_piece(&mut self, key: WatcherKey, piece: &mut Encoder<'_>) -> Option<StreamId> {
        let max_revision_bytes = self.max_revision_bytes();
        let watcher = self.watchers.get(&key)?;
        let from = watcher.next;
        let interest = &watcher.interest;
        let stream_id = watcher.stream;
        // An earlier reader of this piece may have become the owner.
        let stream = self
            .streams
            .get_mut(&stream_id)
            .filter(|stream| stream.is_open_to(key))?;
        let wanted = piece.encode(from, interest, &self.budget);
        let (finished, unfinished) = wanted
            .map(|wanted| (wanted.finished, wanted.unfinished))
            .unwrap_or_default();

        let ends_revision = from.main < piece.next.main;
        let sent = if ends_revision {
            let collected = stream.take_collected(key);
            vec![piece.join((from, interest), collected, finished, &self.budget)]
        } else if unfinished.is_empty() {
            // The collected events stay, so that the last fragment of a revision is never empty.
            Vec::new()
        } else {
            stream.take_overflow(key, max_revision_bytes)
        };

        let mut wake = None;
        let revision = self
            .revision
            .max(piece.next.main - i64::from(piece.next.sub == 0));
        for events in sent.into_iter().filter(|events| !events.is_empty()) {
            self.deliver(key, events, revision, !ends_revision);
            wake = Some(stream_id);
        }

        let stream = self.streams.get_mut(&stream_id)?;
        if ends_revision {
            stream.release(key);
        }
        if !unfinished.is_empty() {
            let shared = MAX_SHARED_COLLECTED_BYTES.min(self.stream_bytes);
            stream.collect(key, unfinished, shared);
        }
        self.advance_watcher(key, piece.next);
        wake
    }

    /// The size beyond which the events of one revision are sent in fragments, also to a watcher that did not ask for them.
    /// It is half of the free budget, but at least what a stream may queue, which is also gRPC's default for a message.
    fn max_revision_bytes(&self) -> usize {
        let free = self.budget.limit.saturating_sub(self.budget.held_bytes());
        (free / 2).min(MAX_REVISION_BYTES).max(self.stream_bytes)
    }

    /// Whether a watcher may be sent more.
    fn can_receive_more(&self, key: WatcherKey) -> bool {
        let watcher = self.watchers.get(&key);
        watcher.is_some_and(|watcher| self.has_capacity(watcher.stream, key))
    }

    /// The watcher that is furthest behind and whose stream is not full.
    fn next_to_catch_up(&self) -> Option<(Revision, WatcherKey)> {
        let mut unsynced = self.unsynced.iter().copied();
        unsynced.find(|(_, key)| self.can_receive_more(*key))
    }

    /// Notes that an unsynced watcher has everything before `next`.
    fn advance_watcher(&mut self, key: WatcherKey, next: Revision) {
        if let Some(watcher) = self.watchers.get_mut(&key) {
            self.unsynced.remove(&(watcher.next, key));
            watcher.next = watcher.next.max(next);
            // History may be ahead of the hub. A revision that was begun there is finished there.
            if watcher.next.main > self.revision && watcher.next.sub == 0 {
                watcher.is_synced = true;
                self.index.insert(key, &watcher.interest);
            } else {
                self.unsynced.insert((watcher.next, key));
            }
        }
    }

    fn cancel_compacted(&mut self, compacted: i64, wake: &mut BTreeSet<StreamId>) {
        let compacted_watchers: Vec<WatcherKey> = self
            .unsynced
            .range(..(Revision::start(compacted), 0))
            .map(|(_, key)| *key)
            .collect();
        for key in compacted_watchers {
            if let Some(watcher) = self.watchers.get(&key)
                && let Some(stream) = self.streams.get_mut(&watcher.stream)
            {
                let canceled = WatchResponse {
                    // As in etcd the revision is 0: the response promises nothing about earlier events.
                    header: header(0),
                    watch_id: watcher.id,
                    canceled: true,
                    compact_revision: compacted,
                    ..WatchResponse::default()
                };
                stream.push_last(key, canceled);
                wake.insert(watcher.stream);
            }
            self.remove_watcher(key);
        }
    }
}
