//! Unsynced watchers read history, one piece at a time. A piece is small even if a revision is large, so the hub is
//! never locked for long, and holds little more than the events that a watcher wants.

use std::{collections::BTreeSet, sync::Arc};

use mvcc::{Event, HistoryPiece, Revision, Selection};
use proto::framed::{Events, WatchResponse};
use rustc_hash::FxHashMap;

use super::{Hub, StreamId, header};
use crate::{
    index::Index,
    memory::MemoryBudget,
    stream::Stream,
    watcher::{Interest, WatcherHandle},
};

/// A client gets each revision in one response, so a watcher buffers the events of a revision that spans several
/// pieces. Once a stream's watchers buffer this many bytes together, one of them gets the stream to itself until its
/// revision ends.
const MAX_SHARED_COLLECTED_BYTES: usize = 256 << 10;
/// Maximum bytes of one revision in one response; more is sent in fragments. See [`Hub::max_revision_bytes`].
const MAX_REVISION_BYTES: usize = 64 << 20;

/// Whose piece is read next. Pieces alternate between the watcher that is least behind, and a sweep through history
/// that takes all others along. So a watcher that begins just after a list never waits for those that begin at old
/// revisions, and none waits for more than one sweep.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Turn {
    is_of_least_behind: bool,
    /// Where the sweep goes on. `None` begins a new one.
    sweep_from: Option<Revision>,
}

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

/// Encodes the events of a piece of history. Watchers with the same position and interest share one encoding.
struct Encoder<'a> {
    /// The first change after the piece.
    next: Revision,
    /// The events of the piece, sorted by key.
    by_key: Vec<&'a (Revision, Event)>,
    /// The results of [`Encoder::encode`], by position and interest.
    encoded: FxHashMap<(Revision, Arc<Interest>), Wanted>,
    /// The results of [`Encoder::join`], by the watcher's position, its interest, and the bytes that it has buffered.
    /// Watchers that agree in all three have buffered the same events: the last wanted ones before that position.
    joined: FxHashMap<(Revision, Arc<Interest>, usize), Events>,
}

/// The events of a piece that a watcher wants.
#[derive(Clone)]
struct Wanted {
    /// The events of the revisions that end in the piece.
    finished: Events,
    /// The events of the last revision, if the piece ends in the middle of it.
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

    /// Encodes the events that an interest wants from revision `from` on. Returns `None` if there are none.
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
        // Return `None` if no event is wanted.
        wanted.peek()?;

        let encode_wanted = || {
            let mut wanted: Vec<_> = wanted.collect();
            wanted.sort_unstable_by_key(|(revision, _)| *revision);
            let finished_count =
                wanted.partition_point(|(revision, _)| revision.main < self.next.main);
            let events: Vec<&Event> = wanted.iter().map(|(_, event)| event).collect();
            let encode = |events| budget.reserve_events(interest.encode(events));
            Wanted {
                finished: encode(&events[..finished_count]),
                unfinished: encode(&events[finished_count..]),
            }
        };
        let encoded = self.encoded.entry((from, Arc::clone(interest)));
        Some(encoded.or_insert_with(encode_wanted).clone())
    }

    /// Joins the events that a watcher at `from` has `collected` from earlier pieces with the `last_part` of their
    /// revision. A client must get a revision in one response.
    fn join(
        &mut self,
        (from, interest): (Revision, &Arc<Interest>),
        mut collected: Vec<Events>,
        last_part: Events,
        budget: &MemoryBudget,
    ) -> Events {
        if collected.is_empty() {
            return last_part;
        }
        let bytes = collected.iter().map(Events::byte_len).sum();
        collected.push(last_part);
        // Watchers with equal position, interest and buffered size have buffered the same events.
        let joined = self.joined.entry((from, Arc::clone(interest), bytes));
        let join = || budget.reserve_events(Events::concat(&collected));
        joined.or_insert_with(join).clone()
    }
}

impl Hub {
    /// Whether any watcher could read history now.
    pub fn can_catch_up(&mut self) -> bool {
        self.next_to_catch_up().is_some()
    }

    /// Reads one piece of history for watchers whose streams are not full. Returns the streams that have something to
    /// send.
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
        let is_sweeping = !self.turn.is_of_least_behind;
        self.turn.is_of_least_behind = is_sweeping;
        if is_sweeping {
            self.turn.sweep_from = None;
        }
        let compacted = history.compact_revision();
        if from.main < compacted {
            self.cancel_compacted(compacted, &mut wake);
            return Ok(wake.into_iter().collect());
        }
        if from.main > history.revision() {
            // The history does not have this watcher's next revision yet. A later call with a newer one will serve it.
            return Ok(Vec::new());
        }

        let (piece, readers) = self.read_piece(history, from, max_bytes)?;
        if is_sweeping && piece.next.main <= self.revision {
            self.turn.sweep_from = Some(piece.next);
        }
        let mut encoder = Encoder::new(&piece);
        for handle in readers {
            // Readers of different ranges each get a copy. Those for which no memory is left read the piece again later.
            if !self.budget.is_full() || self.can_receive_more(handle) {
                wake.extend(self.deliver_piece(handle, &mut encoder));
            }
        }
        Ok(wake.into_iter().collect())
    }

    /// Reads a piece of history, and returns it with its readers: the unsynced watchers whose position is in the piece
    /// and whose streams are not full. The piece has only what these readers want, so it must not go to any other
    /// watcher.
    fn read_piece(
        &self,
        history: &dyn History,
        from: Revision,
        max_bytes: usize,
    ) -> Result<(HistoryPiece, Vec<WatcherHandle>), mvcc::Error> {
        let mut waiting = self.unsynced.range((from, WatcherHandle::MIN)..).peekable();
        let mut readers = Vec::new();
        let mut interests = Index::default();
        let piece = history.read(from, max_bytes, &mut |change, changed_key| {
            // A watcher joins the readers when the piece reaches its position.
            while let Some((_, handle)) = waiting.next_if(|(position, _)| *position <= change) {
                if let Some(watcher) = self.watchers.get(handle)
                    && self.has_capacity(watcher.stream, *handle)
                {
                    readers.push(*handle);
                    interests.insert(*handle, &watcher.interest);
                }
            }
            interests.selection(changed_key)
        })?;

        // These watchers are positioned after the last change of the piece, but before its end. They get no events, and
        // only advance.
        let overtaken = waiting.take_while(|(position, _)| *position < piece.next);
        readers.extend(
            overtaken
                .map(|(_, handle)| *handle)
                .filter(|handle| self.can_receive_more(*handle)),
        );
        Ok((piece, readers))
    }

    /// Passes a watcher its events of a piece. Returns its stream if that has something new to send.
    fn deliver_piece(
        &mut self,
        handle: WatcherHandle,
        encoder: &mut Encoder<'_>,
    ) -> Option<StreamId> {
        let max_revision_bytes = self.max_revision_bytes();
        let watcher = self.watchers.get(&handle)?;
        let from = watcher.next;
        let interest = &watcher.interest;
        let stream_id = watcher.stream;
        // An earlier reader of this piece may have taken the stream for itself. This watcher then reads the piece again
        // later.
        let stream = self
            .streams
            .get_mut(&stream_id)
            .filter(|stream| !stream.is_blocked_for(handle))?;
        let wanted = encoder.encode(from, interest, &self.budget);
        let (finished, unfinished) = wanted
            .map(|wanted| (wanted.finished, wanted.unfinished))
            .unwrap_or_default();

        // If the revision at `from` ends in this piece, its events are sent. Otherwise they are buffered further down,
        // and sent early as fragments only if the buffer is too large.
        let ends_revision = from.main < encoder.next.main;
        let to_send = if ends_revision {
            let collected = stream.take_collected(handle);
            vec![encoder.join((from, interest), collected, finished, &self.budget)]
        } else if unfinished.is_empty() {
            // The revision may have no more wanted events. Keep the buffer, so that the last fragment is not empty.
            Vec::new()
        } else {
            stream.take_fragments(handle, max_revision_bytes)
        };

        let mut wake = None;
        // The header has the last revision that the piece reaches into, or the hub's revision if that is later.
        let ends_between_revisions = encoder.next.sub == 0;
        let last_revision_read = encoder.next.main - i64::from(ends_between_revisions);
        let revision = self.revision.max(last_revision_read);
        let is_fragment = !ends_revision;
        for events in to_send.into_iter().filter(|events| !events.is_empty()) {
            self.deliver(handle, events, revision, is_fragment);
            wake = Some(stream_id);
        }

        let stream = self.streams.get_mut(&stream_id)?;
        if ends_revision {
            stream.release(handle);
        }
        if !unfinished.is_empty() {
            let max_collected_bytes = MAX_SHARED_COLLECTED_BYTES.min(self.max_stream_bytes);
            stream.collect(handle, unfinished, max_collected_bytes);
        }
        self.advance_watcher(handle, encoder.next);
        self.resume_parked(stream_id);
        wake
    }

    /// The size beyond which the events of one revision are sent in fragments, also to a watcher that did not ask for
    /// them. It is half of the free budget, up to `MAX_REVISION_BYTES`. It is never below a stream's queue limit, which
    /// equals gRPC's default maximum message size.
    fn max_revision_bytes(&self) -> usize {
        let free = self.budget.limit.saturating_sub(self.budget.held_bytes());
        (free / 2)
            .min(MAX_REVISION_BYTES)
            .max(self.max_stream_bytes)
    }

    /// Whether a watcher may be sent more.
    fn can_receive_more(&self, handle: WatcherHandle) -> bool {
        let watcher = self.watchers.get(&handle);
        watcher.is_some_and(|watcher| self.has_capacity(watcher.stream, handle))
    }

    /// The watcher whose [`Turn`] it is, of those whose streams are not full. The others that it meets are parked, so a
    /// client that does not read costs nothing from then on.
    fn next_to_catch_up(&mut self) -> Option<(Revision, WatcherHandle)> {
        loop {
            let next = if self.turn.is_of_least_behind {
                self.unsynced.last()
            } else {
                let ahead = |from| self.unsynced.range((from, WatcherHandle::MIN)..).next();
                (self.turn.sweep_from.and_then(ahead)).or(self.unsynced.first())
            };
            let (position, handle) = *next?;
            if self.can_receive_more(handle) {
                return Some((position, handle));
            }
            self.unsynced.remove(&(position, handle));
            if let Some(watcher) = self.watchers.get(&handle)
                && let Some(stream) = self.streams.get_mut(&watcher.stream)
            {
                stream.park(handle);
            }
        }
    }

    /// Lets the parked watchers of a stream read history again, if the stream has room.
    pub(super) fn resume_parked(&mut self, stream: StreamId) {
        let resumed = self.streams.get_mut(&stream).map(Stream::take_resumed);
        for handle in resumed.into_iter().flatten() {
            if let Some(watcher) = self.watchers.get(&handle) {
                self.unsynced.insert((watcher.next, handle));
            }
        }
    }

    /// Records that an unsynced watcher has every event before `next`. It becomes synced if it has caught up with the
    /// hub.
    fn advance_watcher(&mut self, handle: WatcherHandle, next: Revision) {
        if let Some(watcher) = self.watchers.get_mut(&handle) {
            self.unsynced.remove(&(watcher.next, handle));
            watcher.next = watcher.next.max(next);
            // The history may be ahead of the hub, so a watcher can be past the hub's revision and still in the middle
            // of a revision. It then stays unsynced, to read the rest from history.
            if watcher.next.main > self.revision && watcher.next.sub == 0 {
                watcher.is_synced = true;
                self.index.insert(handle, &watcher.interest);
            } else {
                self.unsynced.insert((watcher.next, handle));
            }
        }
    }

    /// Cancels the unsynced watchers whose next revision is compacted, and adds their streams to `wake`.
    fn cancel_compacted(&mut self, compacted: i64, wake: &mut BTreeSet<StreamId>) {
        let compacted_watchers: Vec<WatcherHandle> = self
            .unsynced
            .range(..(Revision::start(compacted), WatcherHandle::MIN))
            .map(|(_, handle)| *handle)
            .collect();
        for handle in compacted_watchers {
            if let Some(watcher) = self.watchers.get(&handle)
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
                stream.push_cancellation(handle, canceled);
                wake.insert(watcher.stream);
            }
            self.remove_watcher(handle);
        }
        for stream in wake.iter() {
            self.resume_parked(*stream);
        }
    }
}
