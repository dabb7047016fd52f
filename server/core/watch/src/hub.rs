//! The hub, which routes events to watchers. Its methods are short and never block; the server holds a lock around it.

mod catch_up;

use std::{collections::BTreeSet, sync::Arc};

use mvcc::{Changes, Event, Revision, RevisionEvents};
use prost::Message;
use proto::{
    etcdserverpb::{ResponseHeader, WatchCreateRequest},
    framed::{Events, WatchResponse},
};
use rustc_hash::FxHashMap;

pub use self::catch_up::History;
use crate::{
    index::{Demand, Index, InterestId},
    memory::MemoryBudget,
    stream::{Stream, event_bytes},
    watcher::{Interest, Keys, Watcher, WatcherHandle},
};

/// Maximum size of the events queued in a stream, in bytes. Beyond it the stream's watchers fall back to history. So a
/// slow watcher holds at most this much memory, plus one batch.
const MAX_STREAM_BYTES: usize = 4 << 20;
/// The default memory budget of all streams together, in bytes. Beyond it any stream with queued events counts as full,
/// so each slow client adds at most one batch.
const DEFAULT_BUDGET_BYTES: usize = 128 << 20;
/// Maximum number of changes, and bytes of their events, that pass through the hub at once. All streams wait for the
/// hub's lock meanwhile, so watchers read a larger batch from history instead.
const MAX_BATCH_CHANGES: usize = 32 << 10;
const MAX_BATCH_BYTES: usize = 32 << 20;
/// The same for the pairs of an event and an interest that may contain it. Many ranges that overlap multiply them.
const MAX_BATCH_PAIRS: usize = 1 << 19;
/// The watch ID of a rejected create request, and of a progress response for all watchers of a stream.
const NO_WATCHER: i64 = -1;

const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
const EMPTY_RANGE: &str = "mvcc: watcher range is empty";
const DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";

/// Identifies a stream in the hub; never reused.
pub type StreamId = u64;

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
    /// Whether the caller must start a catch-up: watchers became unsynced although their streams are not full.
    pub behind: bool,
}

/// Events for the watchers of one interest, encoded on first use.
struct FilteredEvents<'a> {
    interest: Arc<Interest>,
    events: Vec<&'a Event>,
    encoded: Option<Events>,
}

impl<'a> FilteredEvents<'a> {
    fn new(interest: Arc<Interest>, events: Vec<&'a Event>) -> Self {
        Self {
            interest,
            events,
            encoded: None,
        }
    }

    fn encoded(&mut self, budget: &MemoryBudget) -> Events {
        let encoded = &mut self.encoded;
        let encode = || budget.reserve_events(self.interest.encode(&self.events));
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
    max_stream_bytes: usize,
    /// Watchers read a batch with more changes than this from history.
    max_batch_changes: usize,
    budget: MemoryBudget,
    streams: FxHashMap<StreamId, Stream>,
    watchers: FxHashMap<WatcherHandle, Watcher>,
    /// Synced watchers.
    index: Index,
    /// Unsynced watchers that are not parked in their stream, by the revision that they read next.
    unsynced: BTreeSet<(Revision, WatcherHandle)>,
    turn: catch_up::Turn,
    /// The last ID that was given to a stream or a watcher.
    last_id: u64,
    /// The number of events sent since the start.
    sent_event_count: u64,
    /// Whether a compacted watcher's ID stays in use until its client cancels it.
    holds_compacted_ids: bool,
}

impl Hub {
    /// A hub at a revision. Watchers that ask for fragments get responses of about `fragment_bytes` at most.
    pub fn new(revision: i64, fragment_bytes: usize) -> Self {
        Self {
            revision,
            fragment_bytes,
            max_stream_bytes: MAX_STREAM_BYTES,
            max_batch_changes: MAX_BATCH_CHANGES,
            budget: MemoryBudget::new(DEFAULT_BUDGET_BYTES),
            streams: FxHashMap::default(),
            watchers: FxHashMap::default(),
            index: Index::default(),
            unsynced: BTreeSet::new(),
            turn: catch_up::Turn::default(),
            last_id: 0,
            sent_event_count: 0,
            holds_compacted_ids: false,
        }
    }

    /// Sets the bytes of events that a stream queues before its watchers become unsynced. The simulator lowers it,
    /// because it has few events.
    pub fn set_max_stream_bytes(&mut self, bytes: usize) {
        self.max_stream_bytes = bytes;
    }

    /// Sets the number of changes beyond which watchers read a batch from history. For the simulator, whose batches are
    /// small.
    pub fn set_max_batch_changes(&mut self, changes: usize) {
        self.max_batch_changes = changes;
    }

    /// Keeps a compacted watcher's ID in use until its client cancels it, as in etcd. This is not the default, because
    /// the simulator's clients reuse the ID at once.
    pub fn hold_compacted_ids(&mut self) {
        self.holds_compacted_ids = true;
    }

    /// Sets the memory budget of all streams, in bytes. Beyond it, only streams without queued events get new events.
    pub fn set_memory_budget(&mut self, bytes: usize) {
        self.budget.limit = bytes;
    }

    /// Opens a stream.
    pub fn open_stream(&mut self) -> StreamId {
        self.last_id += 1;
        let stream = Stream::new(&self.budget);
        self.streams.insert(self.last_id, stream);
        self.last_id
    }

    /// Closes a stream with all its watchers.
    pub fn close_stream(&mut self, id: StreamId) {
        let Some(stream) = self.streams.remove(&id) else {
            return;
        };
        for handle in stream.watchers.into_values() {
            self.remove_watcher(handle);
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
    pub fn create(&mut self, stream_id: StreamId, request: &WatchCreateRequest) -> Option<i64> {
        let header = header(self.revision);
        let stream = self.streams.get_mut(&stream_id)?;
        // A compacted watcher is still listed in its stream, but no longer in the hub. Its ID is free by default.
        let existing_watcher = stream.watchers.get(&request.watch_id);
        let is_taken = existing_watcher
            .is_some_and(|handle| self.holds_compacted_ids || self.watchers.contains_key(handle));
        let keys = match validate_create(request, is_taken) {
            Ok(keys) => keys,
            Err(reason) => {
                self.reject_create(stream_id, reason);
                return None;
            }
        };

        // The ID 0 asks the server to choose one: the next that is free in the stream.
        let id = match request.watch_id {
            0 => {
                while stream.watchers.contains_key(&stream.next_id) {
                    stream.next_id += 1;
                }
                stream.next_id += 1;
                stream.next_id - 1
            }
            id => id,
        };

        let mut watcher = Watcher::new(stream_id, id, keys, request);
        watcher.is_synced = request.start_revision == 0 || request.start_revision > self.revision;
        watcher.next = Revision::start(match request.start_revision {
            0 => self.revision + 1,
            start => start,
        });
        stream.push(WatchResponse {
            header,
            watch_id: id,
            created: true,
            ..WatchResponse::default()
        });

        self.last_id += 1;
        let handle = self.last_id;
        stream.watchers.insert(id, handle);
        if watcher.is_synced {
            self.index.insert(handle, &watcher.interest)
        } else {
            self.unsynced.insert((watcher.next, handle));
        }
        self.watchers.insert(handle, watcher);
        Some(id)
    }

    /// Cancels a watcher for its client, so without a reason. An unknown one is ignored, as in etcd.
    pub fn cancel(&mut self, stream: StreamId, watch_id: i64) {
        self.end_watcher(stream, watch_id, "");
    }

    /// Cancels a watcher on the server's behalf, and drops its queued events. Its ID is freed at once, so that the
    /// client's own cancel request is ignored: Go's client fails on a second cancel response.
    pub fn revoke(&mut self, stream_id: StreamId, watch_id: i64, reason: &str) {
        if let Some(stream) = self.streams.get_mut(&stream_id) {
            stream.drop_events(watch_id);
        }
        self.end_watcher(stream_id, watch_id, reason);
    }

    fn end_watcher(&mut self, stream_id: StreamId, watch_id: i64, reason: &str) {
        let revision = self.revision;
        let Some(stream) = self.streams.get_mut(&stream_id) else {
            return;
        };
        if let Some(handle) = stream.watchers.remove(&watch_id) {
            let canceled = WatchResponse {
                header: header(revision),
                watch_id,
                canceled: true,
                cancel_reason: reason.to_owned(),
                ..WatchResponse::default()
            };
            stream.push_cancellation(handle, canceled);
            stream.parked.remove(&handle);
            self.remove_watcher(handle);
        }
        self.resume_parked(stream_id);
    }

    /// Whether a stream has an active watcher with this ID.
    pub fn has_watcher(&self, stream: StreamId, watch_id: i64) -> bool {
        let stream = self.streams.get(&stream);
        let handle = stream.and_then(|stream| stream.watchers.get(&watch_id));
        handle.is_some_and(|handle| self.watchers.contains_key(handle))
    }

    /// Queues one progress response for the whole stream, if all its watchers have every event so far. A compacted
    /// watcher prevents the response until its client cancels it.
    pub fn request_progress(&mut self, stream: StreamId) {
        let revision = self.revision;
        let Some(stream) = self.streams.get_mut(&stream) else {
            return;
        };
        let mut keys = stream.watchers.values();
        let watchers = &self.watchers;
        let is_up_to_date = |handle| {
            watchers
                .get(handle)
                .is_some_and(|watcher| watcher.is_up_to_date(revision))
        };
        if !stream.watchers.is_empty() && keys.all(is_up_to_date) {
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
        for handle in stream.watchers.values() {
            let Some(watcher) = self.watchers.get_mut(handle) else {
                continue;
            };
            // The watcher counts as idle again until its next event.
            let was_idle = std::mem::replace(&mut watcher.is_idle, true);
            if watcher.progress_notify && was_idle && watcher.is_up_to_date(self.revision) {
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

    /// Queues progress notifications for all streams. The simulator uses this in place of the server's timer per
    /// stream.
    pub fn progress_tick(&mut self) {
        let streams: Vec<StreamId> = self.streams.keys().copied().collect();
        for stream in streams {
            self.notify_progress(stream);
        }
    }

    /// Which events of a batch the next [`Hub::publish`] needs. The result holds only until the hub changes. For
    /// [`Demand::History`], call [`Hub::publish_in_history`] instead.
    pub fn demand(&self, changes: &Changes) -> Demand {
        let demand = self.index.demand();
        let is_large = || {
            changes.len() > self.max_batch_changes
                || changes.event_bytes(demand == Demand::EventsWithPrevious) > MAX_BATCH_BYTES
        };
        if demand != Demand::Nothing && is_large() {
            Demand::History
        } else {
            demand
        }
    }

    /// Publishes a batch without its events. The watchers of keys that it changed read them from history, and all
    /// others stay synced. `revision` is the revision after the batch.
    pub fn publish_in_history(&mut self, changes: &Changes, revision: i64) {
        let affected = self
            .index
            .groups()
            .filter(|group| group.interest.keys.are_changed_by(changes))
            .flat_map(|group| &group.watchers)
            .copied();
        self.advance_and_unsync(revision, affected.collect());
    }

    /// Publishes the events of an applied batch, which must directly follow the last one. `revision` is the revision
    /// after the batch.
    pub fn publish(&mut self, events: &[RevisionEvents], revision: i64) -> PublishOutcome {
        // Each watcher gets one response, however many events the batch has for it.
        let mut matched: FxHashMap<InterestId, Vec<(i64, &Event)>> = FxHashMap::default();
        let mut pair_count = 0;
        for revision_events in events {
            for event in &revision_events.events {
                if pair_count > MAX_BATCH_PAIRS {
                    return self.leave_to_history(events, revision);
                }
                pair_count += self.index.find(&event.key, |interest| {
                    let matching_events = matched.entry(interest).or_default();
                    matching_events.push((revision_events.revision, event));
                });
            }
        }

        let first_revision = events.first().map_or(revision, |events| events.revision);
        self.revision = self.revision.max(revision);
        let mut outcome = PublishOutcome::default();
        for (interest, matching_events) in matched {
            self.publish_to(interest, &matching_events, first_revision, &mut outcome);
        }
        outcome.wake.sort_unstable();
        outcome.wake.dedup();
        outcome
    }

    /// Like [`Hub::publish_in_history`], for a batch whose events are made already.
    fn leave_to_history(&mut self, events: &[RevisionEvents], revision: i64) -> PublishOutcome {
        let events = events.iter().flat_map(|revision| &revision.events);
        let mut changed: Vec<_> = events.map(|event| &event.key).collect();
        changed.sort_unstable();
        let is_changed = |keys: &Keys| {
            let first = changed.partition_point(|key| *key < keys.lower());
            changed.get(first).is_some_and(|key| keys.contains(key))
        };
        let groups = self
            .index
            .groups()
            .filter(|group| is_changed(&group.interest.keys));
        let affected = groups.flat_map(|group| &group.watchers).copied().collect();
        self.advance_and_unsync(revision, affected);
        PublishOutcome {
            wake: Vec::new(),
            behind: true,
        }
    }

    /// Call this after the store was replaced by a later state of the same history, at `revision`. Synced watchers read
    /// the missed events from history, or learn that these are compacted.
    pub fn resync_after_snapshot(&mut self, revision: i64) {
        let synced = self.index.groups().flat_map(|group| &group.watchers);
        self.advance_and_unsync(revision, synced.copied().collect());
    }

    /// Moves on to a revision without sending events. The `affected` watchers become unsynced, to read them from
    /// history.
    fn advance_and_unsync(&mut self, revision: i64, affected: Vec<WatcherHandle>) {
        let last_published_revision = self.revision;
        if revision <= last_published_revision {
            return;
        }
        self.revision = revision;
        for handle in affected {
            // A watcher that waits for a later revision has missed nothing.
            if self
                .watchers
                .get(&handle)
                .is_some_and(|watcher| watcher.next.main <= revision)
            {
                self.fall_behind(handle, last_published_revision + 1);
            }
        }
    }

    /// Sends the watchers of an interest their events from a batch that began at `first_revision`. Each of the
    /// `matching_events` comes with its revision.
    fn publish_to(
        &mut self,
        interest_id: InterestId,
        matching_events: &[(i64, &Event)],
        first_revision: i64,
        outcome: &mut PublishOutcome,
    ) {
        let Some(group) = self.index.group(interest_id) else {
            return;
        };
        let interest = Arc::clone(&group.interest);
        let watchers: Vec<WatcherHandle> = group.watchers.iter().copied().collect();

        let events_since = |next: i64| {
            let wanted = matching_events.iter().filter(|(revision, event)| {
                // A watcher that starts in the future counts as synced, but must not get events before its start.
                *revision >= next && interest.wants_kind(event)
            });
            let wanted = wanted.map(|(_, event)| *event).collect();
            FilteredEvents::new(Arc::clone(&interest), wanted)
        };

        // Watchers share one encoding of the batch. Only a watcher that starts within the batch needs its own.
        let mut shared = events_since(first_revision);
        for handle in watchers {
            let Some(watcher) = self.watchers.get(&handle) else {
                continue;
            };
            let mut own;
            let filtered = if watcher.next.main <= first_revision {
                &mut shared
            } else {
                own = events_since(watcher.next.main);
                &mut own
            };
            if filtered.events.is_empty() {
                continue;
            }

            let stream = watcher.stream;
            // While the memory budget is exceeded, several events together may be far too large for a stream. The
            // watcher then falls behind, and reads them from history in smaller pieces.
            let is_small_enough = filtered.events.len() == 1 || !self.budget.is_full();
            let has_capacity = self.has_capacity(stream, handle);
            if is_small_enough && has_capacity {
                let is_fragment = false;
                self.deliver(
                    handle,
                    filtered.encoded(&self.budget),
                    self.revision,
                    is_fragment,
                );
                outcome.wake.push(stream);
            } else {
                self.fall_behind(handle, first_revision);
                // A full stream resumes its catch-up when it is read. For any other, the caller must start it.
                outcome.behind |= has_capacity;
            }
        }
    }

    /// Takes about `max_bytes` of queued responses, and at least one if there is any. `None` if the stream is closed or
    /// was disconnected.
    pub fn take(&mut self, stream_id: StreamId, max_bytes: usize) -> Option<Vec<WatchResponse>> {
        let stream = self.streams.get_mut(&stream_id)?;
        if stream.is_disconnected {
            return None;
        }
        let mut taken = Vec::new();
        let mut bytes = 0;
        while let Some(response) = stream.pop() {
            bytes += event_bytes(&response);
            self.sent_event_count += response.events.count() as u64;
            taken.push(response);
            if bytes >= max_bytes {
                break;
            }
        }
        self.resume_parked(stream_id);
        Some(taken)
    }

    /// Bytes of the events that [`Hub::take`] would take now.
    pub fn next_bytes(&self, stream: StreamId, max_bytes: usize) -> usize {
        let queue = self.streams.get(&stream).map(Stream::queued);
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
        self.budget.is_full()
    }

    /// The bytes of all responses that are not yet encoded for their connections.
    pub fn held_bytes(&self) -> usize {
        self.budget.held_bytes()
    }

    /// The number of unsynced watchers that a search for the next one may visit.
    #[cfg(test)]
    pub(crate) fn count_unparked(&self) -> usize {
        self.unsynced.len()
    }

    /// The hub's metrics.
    pub fn gauges(&self) -> Gauges {
        let queued = self.streams.values().flat_map(Stream::queued);
        let parked = self.streams.values().map(|stream| stream.parked.len());
        Gauges {
            streams: self.streams.len(),
            watchers: self
                .streams
                .values()
                .map(|stream| stream.watchers.len())
                .sum(),
            slow_watchers: self.unsynced.len() + parked.sum::<usize>(),
            events: self.sent_event_count,
            pending_events: queued.map(|response| response.events.count()).sum(),
        }
    }

    /// Whether a stream can queue more events for one of its watchers.
    fn has_capacity(&self, stream: StreamId, handle: WatcherHandle) -> bool {
        let Some(stream) = self.streams.get(&stream) else {
            return false;
        };
        let has_room = if self.budget.is_full() {
            stream.event_bytes() == 0
        } else {
            stream.event_bytes() < self.max_stream_bytes
        };
        has_room && !stream.is_blocked_for(handle)
    }

    /// Queues events for a watcher. With `is_fragment`, more events of their last revision follow.
    fn deliver(&mut self, handle: WatcherHandle, events: Events, revision: i64, is_fragment: bool) {
        let Some(watcher) = self.watchers.get_mut(&handle) else {
            return;
        };
        watcher.is_idle = false;
        let Some(stream) = self.streams.get_mut(&watcher.stream) else {
            return;
        };
        let mut response = WatchResponse {
            header: header(revision),
            watch_id: watcher.id,
            fragment: is_fragment,
            events,
            ..WatchResponse::default()
        };
        while watcher.fragment
            && let Some(fragment) = split_fragment(&mut response, self.fragment_bytes)
        {
            stream.push_before_deferred(fragment);
        }
        stream.push_before_deferred(response);
    }

    /// Marks a watcher as unsynced, so that it reads history from a revision on.
    fn fall_behind(&mut self, handle: WatcherHandle, from: i64) {
        if let Some(watcher) = self.watchers.get_mut(&handle) {
            watcher.is_synced = false;
            watcher.next = watcher.next.max(Revision::start(from));
            self.index.remove(handle, &watcher.interest);
            self.unsynced.insert((watcher.next, handle));
        }
    }

    /// Drops a watcher.
    fn remove_watcher(&mut self, handle: WatcherHandle) {
        if let Some(watcher) = self.watchers.remove(&handle) {
            if watcher.is_synced {
                self.index.remove(handle, &watcher.interest)
            } else {
                self.unsynced.remove(&(watcher.next, handle));
            }
        }
    }
}

impl Watcher {
    /// Whether it has every event up to `revision`, and does not wait for a future start revision.
    fn is_up_to_date(&self, revision: i64) -> bool {
        self.is_synced && self.start <= revision && self.next.main <= revision + 1
    }
}

/// The keys that a request watches, or why it is rejected. `is_taken` is whether its watch ID is in use.
fn validate_create(request: &WatchCreateRequest, is_taken: bool) -> Result<Keys, &'static str> {
    // etcd reports a negative start revision as compacted, so Cairn does too.
    if request.start_revision < 0 {
        return Err(COMPACTED);
    }
    let keys = Keys::of(request).ok_or(EMPTY_RANGE)?;
    if request.watch_id != 0 && is_taken {
        return Err(DUPLICATE_ID);
    }
    Ok(keys)
}

fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader {
        revision,
        ..ResponseHeader::default()
    })
}

/// Splits the first events off a response of `max_bytes` or more, as a fragment below that size. A single event may be
/// larger.
fn split_fragment(response: &mut WatchResponse, max_bytes: usize) -> Option<WatchResponse> {
    if response.events.count() < 2 || response.encoded_len() < max_bytes {
        return None;
    }
    let mut fragment = WatchResponse {
        header: response.header,
        watch_id: response.watch_id,
        fragment: true,
        ..WatchResponse::default()
    };
    let room_for_events = max_bytes.saturating_sub(fragment.encoded_len());
    fragment.events = response.events.split_first(room_for_events);
    Some(fragment)
}
