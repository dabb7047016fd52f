//! The hub itself. Its methods are short and never block; the server holds a lock around it.

use std::{
    collections::{BTreeSet, VecDeque, hash_map::Entry},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use mvcc::{Event, RevisionEvents};
use prost::Message;
use proto::{
    etcdserverpb::{ResponseHeader, WatchCreateRequest},
    framed::{Events, WatchResponse},
};
use rustc_hash::FxHashMap;

use crate::{
    index::{Demand, Index, InterestKey},
    watcher::{Interest, Keys, Watcher, WatcherKey},
};

/// Maximum size of the events queued in a stream, in bytes. Beyond it the stream's watchers fall back to history. So a
/// slow watcher holds at most this much memory, plus one batch.
const STREAM_BYTES: usize = 4 << 20;
/// The default memory budget of all streams together, in bytes. Beyond it any stream with queued events counts as full,
/// so each slow client adds at most one batch.
const HUB_BYTES: usize = 128 << 20;
/// A watcher's keys count toward the memory budget if they have at least this many bytes.
const LONG_KEYS: usize = 1 << 10;
/// Long keys may use the memory budget divided by this number. Events need the rest.
const PART_FOR_KEYS: usize = 2;
/// Maximum number of queued responses without events in a stream. A slow client that keeps sending requests and reads
/// nothing is disconnected.
const MAX_RESPONSES: usize = 100_000;
/// The same limit while the memory budget is exceeded.
const MAX_RESPONSES_OVER_BUDGET: usize = 1000;
/// A watch ID that means no watcher, or all of the stream.
const NO_WATCHER: i64 = -1;

const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
const EMPTY_RANGE: &str = "mvcc: watcher range is empty";
const TOO_MANY: &str = "etcdserver: too many requests";
const DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";

/// Identifies a stream in the hub; never reused.
pub type StreamId = u64;

/// The history that unsynced watchers read to catch up.
pub trait History {
    /// The newest revision in it.
    fn revision(&self) -> i64;
    /// The oldest revision that can be read; -1 before the first compaction.
    fn compact_revision(&self) -> i64;
    /// Whole revisions from `from` on, at least one if there is one, about `max_bytes` of them.
    ///
    /// # Errors
    /// When `from` is compacted, or the store fails.
    fn read(&self, from: i64, max_bytes: usize) -> Result<Vec<RevisionEvents>, mvcc::Error>;
}

impl<S: mvcc::Read> History for mvcc::View<S> {
    fn revision(&self) -> i64 {
        Self::revision(self)
    }

    fn compact_revision(&self) -> i64 {
        Self::compact_revision(self)
    }

    fn read(&self, from: i64, max_bytes: usize) -> Result<Vec<RevisionEvents>, mvcc::Error> {
        self.history(from, max_bytes)
    }
}

/// The hub's metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Gauges {
    /// Open streams.
    pub streams: usize,
    /// Watchers, including compacted ones until their clients cancel them.
    pub watchers: usize,
    /// Unsynced watchers, which read history.
    pub slow_watchers: usize,
    /// Events sent since the start.
    pub events: u64,
    /// Events queued in streams.
    pub pending_events: usize,
}

/// What the caller must do after a batch was published.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PublishOutcome {
    /// The streams that have something to send.
    pub wake: Vec<StreamId>,
    /// Whether watchers must now read the batch from history, although their streams are not full.
    pub behind: bool,
}

/// The memory that all streams hold together.
#[derive(Clone, Debug)]
struct Total {
    /// Bytes in use. Bytes that streams share count once.
    held: Arc<AtomicUsize>,
    /// The memory budget, in bytes.
    limit: usize,
}

impl Total {
    fn is_full(&self) -> bool {
        self.held.load(Relaxed) >= self.limit
    }

    /// Counts bytes until the result is dropped.
    fn count(&self, bytes: usize) -> Reservation {
        let mut counted = Reservation {
            total: self.clone(),
            bytes: 0,
        };
        counted.add(bytes);
        counted
    }

    /// Counts events until the last stream drops them.
    fn count_events(&self, events: Events) -> Events {
        let counted = self.count(events.byte_len());
        events.with_guard(counted)
    }
}

#[derive(Debug)]
pub(crate) struct Reservation {
    total: Total,
    bytes: usize,
}

impl Reservation {
    fn add(&mut self, bytes: usize) {
        self.total.held.fetch_add(bytes, Relaxed);
        self.bytes += bytes;
    }

    fn remove(&mut self, bytes: usize) {
        self.total.held.fetch_sub(bytes, Relaxed);
        self.bytes -= bytes;
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.total.held.fetch_sub(self.bytes, Relaxed);
    }
}

/// Counts a watcher's long keys until it is dropped, toward both the total budget and the budget for long keys.
pub(crate) type HeldKeys = [Reservation; 2];

#[derive(Debug)]
struct Stream {
    /// Watchers by watch ID. A compacted watcher is removed from the hub, but stays here until its client cancels it
    /// too. It takes less memory than an active one.
    watchers: FxHashMap<i64, WatcherKey>,
    next_id: i64,
    queue: VecDeque<WatchResponse>,
    /// Bytes of the events in the queue.
    bytes: usize,
    /// Responses without events in the queue.
    answers: usize,
    /// The queue's memory besides the events.
    own: Reservation,
    ended: bool,
}

impl Stream {
    fn new(total: &Total) -> Self {
        Self {
            watchers: FxHashMap::default(),
            next_id: 0,
            queue: VecDeque::new(),
            bytes: 0,
            answers: 0,
            own: total.count(0),
            ended: false,
        }
    }

    fn push(&mut self, response: WatchResponse) {
        self.bytes += event_bytes(&response);
        self.answers += usize::from(response.events.is_empty());
        self.own.add(own_bytes(&response));
        self.queue.push_back(response);
        let most = if self.own.total.is_full() {
            MAX_RESPONSES_OVER_BUDGET
        } else {
            MAX_RESPONSES
        };
        self.ended |= self.answers > most;
    }

    /// Drops a watcher's queued events.
    fn drop_events(&mut self, watch_id: i64) {
        for _ in 0..self.queue.len() {
            match self.pop() {
                Some(response) if response.watch_id == watch_id && !response.events.is_empty() => {}
                Some(response) => self.push(response),
                None => break,
            }
        }
    }

    fn pop(&mut self) -> Option<WatchResponse> {
        let response = self.queue.pop_front()?;
        self.bytes -= event_bytes(&response);
        self.answers -= usize::from(response.events.is_empty());
        self.own.remove(own_bytes(&response));
        Some(response)
    }
}

/// Events for the watchers of one interest, encoded on first use.
struct Batch<'a> {
    interest: Arc<Interest>,
    events: Vec<&'a Event>,
    encoded: Option<Events>,
}

impl<'a> Batch<'a> {
    fn new(interest: Arc<Interest>, events: Vec<&'a Event>) -> Self {
        Self {
            interest,
            events,
            encoded: None,
        }
    }

    fn encoded(&mut self, total: &Total) -> Events {
        let encoded = &mut self.encoded;
        let encode = || total.count_events(self.interest.encode(&self.events));
        encoded.get_or_insert_with(encode).clone()
    }
}

/// All streams and watchers of a member.
#[derive(Debug)]
pub struct Hub {
    /// The last revision that was published.
    revision: i64,
    /// The approximate fragment size in bytes, for watchers that requested fragments.
    fragment_bytes: usize,
    /// Maximum size of the events queued in a stream, in bytes.
    stream_bytes: usize,
    total: Total,
    /// The memory that watchers' long keys hold.
    long_keys: Total,
    streams: FxHashMap<StreamId, Stream>,
    watchers: FxHashMap<WatcherKey, Watcher>,
    /// Synced watchers.
    index: Index,
    /// Unsynced watchers, by the revision that they read next.
    unsynced: BTreeSet<(i64, WatcherKey)>,
    next_key: u64,
    events: u64,
    /// Whether a compacted watcher's ID stays in use until its client cancels it.
    holds_ids: bool,
}

impl Hub {
    /// A hub at a revision.
    pub fn new(revision: i64, fragment_bytes: usize) -> Self {
        Self {
            revision,
            fragment_bytes,
            stream_bytes: STREAM_BYTES,
            total: Total {
                held: Arc::default(),
                limit: HUB_BYTES,
            },
            long_keys: Total {
                held: Arc::default(),
                limit: HUB_BYTES / PART_FOR_KEYS,
            },
            streams: FxHashMap::default(),
            watchers: FxHashMap::default(),
            index: Index::default(),
            unsynced: BTreeSet::new(),
            next_key: 0,
            events: 0,
            holds_ids: false,
        }
    }

    /// Sets the bytes of events that a stream queues before its watchers read history. For the simulator, which has few
    /// events.
    pub fn limit_streams(&mut self, bytes: usize) {
        self.stream_bytes = bytes;
    }

    /// Keeps a compacted watcher's ID in use until its client cancels it, as in etcd. The simulator's clients reuse it
    /// at once.
    pub fn hold_ids(&mut self) {
        self.holds_ids = true;
    }

    /// Sets the memory budget of all streams, in bytes. Beyond it only streams without queued events get more.
    pub fn limit_total(&mut self, bytes: usize) {
        self.total.limit = bytes;
        self.long_keys.limit = bytes / PART_FOR_KEYS;
    }

    /// Opens a stream.
    pub fn open_stream(&mut self) -> StreamId {
        self.next_key += 1;
        let stream = Stream::new(&self.total);
        self.streams.insert(self.next_key, stream);
        self.next_key
    }

    /// Closes a stream with all its watchers.
    pub fn close_stream(&mut self, id: StreamId) {
        let Some(stream) = self.streams.remove(&id) else {
            return;
        };
        for key in stream.watchers.into_values() {
            self.remove_watcher(key);
        }
    }

    /// Rejects a create request with a reason.
    pub fn reject_create(&mut self, stream_id: StreamId, reason: &str) {
        let header = header(self.revision);
        if let Some(stream) = self.streams.get_mut(&stream_id) {
            stream.push(WatchResponse {
                header,
                watch_id: NO_WATCHER,
                created: true,
                canceled: true,
                cancel_reason: reason.to_owned(),
                ..WatchResponse::default()
            });
        }
    }

    /// Creates a watcher and returns its ID, or `None` if it is rejected. Either way the response is queued in the
    /// stream.
    pub fn create(&mut self, stream_id: StreamId, r: &WatchCreateRequest) -> Option<i64> {
        let header = header(self.revision);
        let stream = self.streams.get_mut(&stream_id)?;
        let same_id = stream.watchers.get(&r.watch_id);
        let is_taken = same_id.is_some_and(|key| self.holds_ids || self.watchers.contains_key(key));
        let allowed = validate_create(r, is_taken)
            .and_then(|keys| Ok((reserve_keys(&keys, &self.total, &self.long_keys)?, keys)));
        let (held, keys) = match allowed {
            Ok(allowed) => allowed,
            Err(reason) => {
                self.reject_create(stream_id, reason);
                return None;
            }
        };
        let id = match r.watch_id {
            0 => {
                while stream.watchers.contains_key(&stream.next_id) {
                    stream.next_id += 1;
                }
                stream.next_id += 1;
                stream.next_id - 1
            }
            id => id,
        };
        let mut watcher = Watcher::new(stream_id, id, keys, r);
        watcher.held = held;
        watcher.synced = r.start_revision == 0 || r.start_revision > self.revision;
        watcher.next = match r.start_revision {
            0 => self.revision + 1,
            start => start,
        };
        stream.push(WatchResponse {
            header,
            watch_id: id,
            created: true,
            ..WatchResponse::default()
        });
        self.next_key += 1;
        let key = self.next_key;
        stream.watchers.insert(id, key);
        if watcher.synced {
            self.index.insert(key, &watcher.interest)
        } else {
            self.unsynced.insert((watcher.next, key));
        }
        self.watchers.insert(key, watcher);
        Some(id)
    }

    /// Cancels a watcher; an unknown one is ignored, as in etcd.
    pub fn cancel(&mut self, stream: StreamId, watch_id: i64) {
        self.end_watcher(stream, watch_id, "");
    }

    /// Cancels a watcher with a reason, and drops its queued events. Its ID is freed at once: a second cancel response
    /// would end Go's client.
    pub fn revoke(&mut self, stream_id: StreamId, watch_id: i64, reason: &str) {
        if let Some(stream) = self.streams.get_mut(&stream_id) {
            stream.drop_events(watch_id);
        }
        self.end_watcher(stream_id, watch_id, reason);
    }

    fn end_watcher(&mut self, stream: StreamId, watch_id: i64, reason: &str) {
        let revision = self.revision;
        let Some(stream) = self.streams.get_mut(&stream) else {
            return;
        };
        let Some(key) = stream.watchers.remove(&watch_id) else {
            return;
        };
        stream.push(WatchResponse {
            header: header(revision),
            watch_id,
            canceled: true,
            cancel_reason: reason.to_owned(),
            ..WatchResponse::default()
        });
        self.remove_watcher(key);
    }

    /// Whether a stream has an active watcher with this ID.
    pub fn has_watcher(&self, stream: StreamId, watch_id: i64) -> bool {
        let stream = self.streams.get(&stream);
        let key = stream.and_then(|stream| stream.watchers.get(&watch_id));
        key.is_some_and(|key| self.watchers.contains_key(key))
    }

    /// Queues one progress response for the whole stream, if all its watchers have every event so far. A compacted
    /// watcher never has.
    pub fn request_progress(&mut self, stream: StreamId) {
        let revision = self.revision;
        let Some(stream) = self.streams.get_mut(&stream) else {
            return;
        };
        let mut keys = stream.watchers.values();
        let watchers = &self.watchers;
        let has_all = |key| watchers.get(key).is_some_and(|w| w.has_all(revision));
        if !stream.watchers.is_empty() && keys.all(has_all) {
            stream.push(WatchResponse {
                header: header(revision),
                watch_id: NO_WATCHER,
                ..WatchResponse::default()
            });
        }
    }

    /// Queues a progress notification for each watcher of a stream that requested them, is up to date, and got no event
    /// since the last call.
    pub fn notify_progress(&mut self, stream: StreamId) {
        let Some(stream) = self.streams.get_mut(&stream) else {
            return;
        };
        let mut idle = Vec::new();
        for key in stream.watchers.values() {
            let Some(watcher) = self.watchers.get_mut(key) else {
                continue;
            };
            let was_quiet = std::mem::replace(&mut watcher.quiet, true);
            if watcher.progress_notify && was_quiet && watcher.has_all(self.revision) {
                idle.push(watcher.id);
            }
        }
        for watch_id in idle {
            stream.push(WatchResponse {
                header: header(self.revision),
                watch_id,
                ..WatchResponse::default()
            });
        }
    }

    /// Queues progress notifications for all streams. For the simulator, where they share one clock.
    pub fn progress_tick(&mut self) {
        let streams: Vec<StreamId> = self.streams.keys().copied().collect();
        for stream in streams {
            self.notify_progress(stream);
        }
    }

    /// What the next call of [`Hub::publish`] needs, unless the hub changes before it.
    pub fn demand(&self) -> Demand {
        self.index.demand()
    }

    /// Publishes the events of an applied batch, which must directly follow the last one. `revision` is the revision
    /// after the batch.
    pub fn publish(&mut self, events: &[RevisionEvents], revision: i64) -> PublishOutcome {
        // Each watcher gets one response, however many events the batch has for it.
        let mut matched: FxHashMap<InterestKey, Vec<(i64, &Event)>> = FxHashMap::default();
        for of in events {
            for event in &of.events {
                self.index.find(&event.key, |interest| {
                    let found = matched.entry(interest).or_default();
                    found.push((of.revision, event));
                });
            }
        }
        let first = events.first().map_or(revision, |events| events.revision);
        self.revision = self.revision.max(revision);
        let mut outcome = PublishOutcome::default();
        for (interest, found) in matched {
            self.publish_to(interest, &found, first, &mut outcome);
        }
        outcome.wake.sort_unstable();
        outcome.wake.dedup();
        outcome
    }

    /// Reports that the store was replaced by a later state of the same history, at `revision`. Synced watchers read
    /// the missed events from history, or learn that these are compacted.
    pub fn resync_after_snapshot(&mut self, revision: i64) {
        let published = self.revision;
        if revision <= published {
            return;
        }
        self.revision = revision;
        // A watcher that waits for a later revision has missed nothing.
        let missed = |watcher: &Watcher| watcher.synced && watcher.next <= revision;
        let behind = self.watchers.iter().filter(|(_, watcher)| missed(watcher));
        let behind: Vec<WatcherKey> = behind.map(|(key, _)| *key).collect();
        for key in behind {
            self.fall_behind(key, published + 1);
        }
    }

    /// Sends the watchers of an interest their events from a batch that began at revision `first`.
    fn publish_to(
        &mut self,
        interest: InterestKey,
        found: &[(i64, &Event)],
        first: i64,
        outcome: &mut PublishOutcome,
    ) {
        let Some(group) = self.index.group(interest) else {
            return;
        };
        let interest = Arc::clone(&group.interest);
        let watchers: Vec<WatcherKey> = group.watchers.iter().copied().collect();
        let since = |next: i64| {
            let wanted = found.iter().filter(|(at, event)| {
                // A watcher of a future revision is already synced, so skip earlier events.
                *at >= next && interest.wants_kind(event)
            });
            let wanted = wanted.map(|(_, event)| *event).collect();
            Batch::new(Arc::clone(&interest), wanted)
        };
        let mut whole = since(first);
        for key in watchers {
            let Some(watcher) = self.watchers.get(&key) else {
                continue;
            };
            let mut own;
            let batch = if watcher.next <= first {
                &mut whole
            } else {
                own = since(watcher.next);
                &mut own
            };
            if batch.events.is_empty() {
                continue;
            }
            let stream = watcher.stream;
            // While the memory budget is exceeded, a whole batch may be far too large for a stream. History is read in
            // smaller pieces.
            let fits = batch.events.len() == 1 || !self.total.is_full();
            let has_room = self.has_room(stream);
            if fits && has_room {
                self.deliver(key, batch, self.revision);
                outcome.wake.push(stream);
            } else {
                self.fall_behind(key, first);
                outcome.behind |= has_room;
            }
        }
    }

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
        if from < compacted {
            self.cancel_compacted(compacted, &mut wake);
            return Ok(wake.into_iter().collect());
        }
        if from > history.revision() {
            // The view is older than this watcher's revision. A later view will do.
            return Ok(Vec::new());
        }
        let events = history.read(from, max_bytes)?;
        let until = match events.last() {
            Some(last) if last.revision < history.revision() => last.revision,
            // There are no more rows, so history is read to its end.
            _ => history.revision(),
        };
        let readers: Vec<(i64, WatcherKey)> = self
            .unsynced
            .range(..(until + 1, 0))
            .copied()
            .filter(|at| self.may_have_more(at.1))
            .collect();
        let mut batches: FxHashMap<(i64, Arc<Interest>), Batch<'_>> = FxHashMap::default();
        for (next, key) in readers {
            let Some(watcher) = self.watchers.get(&key) else {
                continue;
            };
            let interest = &watcher.interest;
            let batch = match batches.entry((next, Arc::clone(interest))) {
                Entry::Occupied(batch) => batch.into_mut(),
                Entry::Vacant(place) => {
                    let since = events.iter().filter(|of| of.revision >= next);
                    let wanted = since.flat_map(|of| &of.events).filter(|event| {
                        interest.keys.contains(&event.key) && interest.wants_kind(event)
                    });
                    place.insert(Batch::new(Arc::clone(interest), wanted.collect()))
                }
            };
            if !batch.events.is_empty() {
                wake.insert(watcher.stream);
                self.deliver(key, batch, self.revision.max(until));
            }
            self.caught_up(key, until + 1);
        }
        Ok(wake.into_iter().collect())
    }

    /// Takes about `max_bytes` of queued responses, and at least one if there is any. `None` if the stream is closed or
    /// was disconnected.
    pub fn take(&mut self, stream: StreamId, max_bytes: usize) -> Option<Vec<WatchResponse>> {
        let stream = self.streams.get_mut(&stream)?;
        if stream.ended {
            return None;
        }
        let mut taken = Vec::new();
        let mut bytes = 0;
        while let Some(response) = stream.pop() {
            bytes += event_bytes(&response);
            self.events += response.events.count() as u64;
            taken.push(response);
            if bytes >= max_bytes {
                break;
            }
        }
        Some(taken)
    }

    /// Bytes of the events that [`Hub::take`] would take now.
    pub fn next_bytes(&self, stream: StreamId, max_bytes: usize) -> usize {
        let queue = self.streams.get(&stream).map(|stream| &stream.queue);
        let mut bytes = 0;
        for response in queue.into_iter().flatten() {
            bytes += event_bytes(response);
            if bytes >= max_bytes {
                break;
            }
        }
        bytes
    }

    /// Whether the memory budget is exceeded, so that streams with queued events get no more.
    pub fn is_full(&self) -> bool {
        self.total.is_full()
    }

    /// Bytes that all streams hold together, until they are encoded for their connections.
    pub fn held_bytes(&self) -> usize {
        self.total.held.load(Relaxed)
    }

    /// The hub's metrics.
    pub fn gauges(&self) -> Gauges {
        let queued = self.streams.values().flat_map(|stream| &stream.queue);
        Gauges {
            streams: self.streams.len(),
            watchers: self
                .streams
                .values()
                .map(|stream| stream.watchers.len())
                .sum(),
            slow_watchers: self.unsynced.len(),
            events: self.events,
            pending_events: queued.map(|response| response.events.count()).sum(),
        }
    }

    /// Whether a stream can queue more events.
    fn has_room(&self, stream: StreamId) -> bool {
        let limit = if self.total.is_full() {
            1
        } else {
            self.stream_bytes
        };
        let stream = self.streams.get(&stream);
        stream.is_some_and(|stream| stream.bytes < limit)
    }

    /// Whether a watcher may be sent more.
    fn may_have_more(&self, key: WatcherKey) -> bool {
        let watcher = self.watchers.get(&key);
        watcher.is_some_and(|watcher| self.has_room(watcher.stream))
    }

    /// The watcher that is furthest behind and whose stream is not full.
    fn next_to_catch_up(&self) -> Option<(i64, WatcherKey)> {
        let mut unsynced = self.unsynced.iter().copied();
        unsynced.find(|(_, key)| self.may_have_more(*key))
    }

    fn deliver(&mut self, key: WatcherKey, batch: &mut Batch<'_>, revision: i64) {
        let Some(watcher) = self.watchers.get_mut(&key) else {
            return;
        };
        watcher.quiet = false;
        let Some(stream) = self.streams.get_mut(&watcher.stream) else {
            return;
        };
        let response = WatchResponse {
            header: header(revision),
            watch_id: watcher.id,
            events: batch.encoded(&self.total),
            ..WatchResponse::default()
        };
        if watcher.fragment && batch.events.len() > 1 {
            for part in split_fragments(response, batch, self.fragment_bytes, &self.total) {
                stream.push(part);
            }
        } else {
            stream.push(response);
        }
    }

    /// Marks a watcher as unsynced, so that it reads history from a revision on.
    fn fall_behind(&mut self, key: WatcherKey, from: i64) {
        if let Some(watcher) = self.watchers.get_mut(&key) {
            watcher.synced = false;
            watcher.next = watcher.next.max(from);
            self.index.remove(key, &watcher.interest);
            self.unsynced.insert((watcher.next, key));
        }
    }

    /// Notes that an unsynced watcher has everything before `next`.
    fn caught_up(&mut self, key: WatcherKey, next: i64) {
        if let Some(watcher) = self.watchers.get_mut(&key) {
            self.unsynced.remove(&(watcher.next, key));
            watcher.next = watcher.next.max(next);
            if watcher.next > self.revision {
                watcher.synced = true;
                self.index.insert(key, &watcher.interest);
            } else {
                self.unsynced.insert((watcher.next, key));
            }
        }
    }

    fn cancel_compacted(&mut self, compacted: i64, wake: &mut BTreeSet<StreamId>) {
        let gone: Vec<(i64, WatcherKey)> = self.unsynced.range(..(compacted, 0)).copied().collect();
        for (_, key) in gone {
            if let Some(watcher) = self.watchers.get(&key)
                && let Some(stream) = self.streams.get_mut(&watcher.stream)
            {
                stream.push(WatchResponse {
                    // As in etcd the revision is 0: the response promises nothing about earlier events.
                    header: header(0),
                    watch_id: watcher.id,
                    canceled: true,
                    compact_revision: compacted,
                    ..WatchResponse::default()
                });
                wake.insert(watcher.stream);
            }
            self.remove_watcher(key);
        }
    }

    /// Drops a watcher.
    fn remove_watcher(&mut self, key: WatcherKey) {
        if let Some(watcher) = self.watchers.remove(&key) {
            if watcher.synced {
                self.index.remove(key, &watcher.interest)
            } else {
                self.unsynced.remove(&(watcher.next, key));
            }
        }
    }
}

impl Watcher {
    /// Whether it has every event up to `revision`, and does not start after it.
    fn has_all(&self, revision: i64) -> bool {
        self.synced && self.start <= revision && self.next <= revision + 1
    }
}

/// The keys that a request watches, or why it is rejected. `is_taken` is whether its watch ID is in use.
fn validate_create(r: &WatchCreateRequest, is_taken: bool) -> Result<Keys, &'static str> {
    if r.start_revision < 0 {
        return Err(COMPACTED);
    }
    let keys = Keys::of(r).ok_or(EMPTY_RANGE)?;
    if r.watch_id != 0 && is_taken {
        return Err(DUPLICATE_ID);
    }
    Ok(keys)
}

/// Counts a watcher's keys if they are long, or fails if they exceed the memory budget.
fn reserve_keys(
    keys: &Keys,
    total: &Total,
    long_keys: &Total,
) -> Result<Option<HeldKeys>, &'static str> {
    match keys.byte_len() {
        ..LONG_KEYS => Ok(None),
        _ if long_keys.is_full() => Err(TOO_MANY),
        bytes => Ok(Some([total, long_keys].map(|of| of.count(bytes)))),
    }
}

fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader {
        revision,
        ..ResponseHeader::default()
    })
}

/// The size of a response's events. Watchers may share the bytes, but each counts them.
fn event_bytes(response: &WatchResponse) -> usize {
    if response.events.is_empty() {
        0
    } else {
        response.events.byte_len() + size_of::<WatchResponse>()
    }
}

/// The size of a response without its events.
fn own_bytes(response: &WatchResponse) -> usize {
    size_of::<WatchResponse>() + response.cancel_reason.len()
}

/// Splits a response into fragments below `max_bytes`, except for larger single events. All but the last are marked as
/// fragments.
fn split_fragments(
    response: WatchResponse,
    batch: &Batch<'_>,
    max_bytes: usize,
    total: &Total,
) -> Vec<WatchResponse> {
    if response.encoded_len() < max_bytes {
        return vec![response];
    }
    let head = WatchResponse {
        events: Events::default(),
        fragment: true,
        ..response
    };
    let head_bytes = head.encoded_len();
    let mut parts = Vec::new();
    let mut rest = &batch.events[..];
    while !rest.is_empty() {
        let mut bytes = head_bytes;
        let fits = rest.iter().take_while(|event| {
            bytes += batch.interest.event_bytes(event);
            bytes < max_bytes
        });
        let (part, behind) = rest.split_at(fits.count().max(1));
        rest = behind;
        parts.push(WatchResponse {
            events: total.count_events(batch.interest.encode(part)),
            fragment: !rest.is_empty(),
            ..head.clone()
        });
    }
    parts
}
