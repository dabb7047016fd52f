//! The responses that wait in one stream.
//!
//! A watcher that reads a large revision from history collects its events here, because a client expects a revision in
//! one response. Beyond a size limit, the watcher becomes the *owner* of the stream until that revision ends, and all
//! other responses wait. So only one watcher collects much. If the revision must be fragmented after all, no other
//! response comes between the fragments, where Go's client would drop that response.

use std::collections::VecDeque;

use proto::framed::{Events, WatchResponse};
use rustc_hash::{FxHashMap, FxHashSet};

use crate::{
    memory::{MemoryBudget, Reservation},
    watcher::WatcherHandle,
};

/// Maximum number of queued responses without events in a stream, beyond one for each watcher. A slow client that keeps
/// sending requests and reads nothing is disconnected.
const MAX_CONTROL_RESPONSES: usize = 100_000;
/// Maximum number of queued responses without events while the memory budget is exceeded.
const MAX_CONTROL_RESPONSES_OVER_BUDGET: usize = 1000;

#[derive(Debug)]
pub(crate) struct Stream {
    /// Watchers by watch ID. A compacted watcher is removed from the hub, but stays here until its client cancels it
    /// too.
    pub watchers: FxHashMap<i64, WatcherHandle>,
    /// The next watch ID to try when a client lets the server choose one.
    pub next_id: i64,
    pub is_disconnected: bool,
    /// Unsynced watchers for which the stream has no room. The hub does not look at them until its client reads.
    pub parked: FxHashSet<WatcherHandle>,
    /// How many bytes of events the client must still read before they go on.
    bytes_until_resumed: usize,
    queue: VecDeque<WatchResponse>,
    /// Bytes of the events in the queue.
    bytes: usize,
    /// The number of queued responses that have no events.
    control_responses: usize,
    /// The queue's memory besides the events.
    overhead_reservation: Reservation,
    /// Each watcher's buffered events of a revision that it has read only in part.
    collected: FxHashMap<WatcherHandle, Vec<Events>>,
    collected_bytes: usize,
    /// The watcher that has the stream to itself until its large revision ends.
    owner: Option<WatcherHandle>,
    /// Whether the owner has sent a fragment of its revision. It then sends the rest in fragments too.
    is_sending_fragments: bool,
    /// The number of responses at the end of the queue that wait until the owner's revision ends. They have no events.
    deferred_count: usize,
}

impl Stream {
    pub fn new(budget: &MemoryBudget) -> Self {
        Self {
            watchers: FxHashMap::default(),
            next_id: 0,
            is_disconnected: false,
            parked: FxHashSet::default(),
            bytes_until_resumed: 0,
            queue: VecDeque::new(),
            bytes: 0,
            control_responses: 0,
            overhead_reservation: budget.reserve(0),
            collected: FxHashMap::default(),
            collected_bytes: 0,
            owner: None,
            is_sending_fragments: false,
            deferred_count: 0,
        }
    }

    /// Bytes of the events in the queue.
    pub fn event_bytes(&self) -> usize {
        self.bytes
    }

    pub fn queued(&self) -> impl Iterator<Item = &WatchResponse> {
        self.queue.iter()
    }

    /// Whether another watcher has the stream to itself, to send a large revision without interruption.
    pub fn is_blocked_for(&self, watcher: WatcherHandle) -> bool {
        self.owner.is_some_and(|owner| owner != watcher)
    }

    /// Sets a watcher aside until half of the queue is read, so that not each read of the client visits all of them.
    pub fn park(&mut self, watcher: WatcherHandle) {
        self.parked.insert(watcher);
        self.bytes_until_resumed = self.bytes.div_ceil(2);
    }

    /// Removes the parked watchers that may go on.
    pub fn take_resumed(&mut self) -> Vec<WatcherHandle> {
        if self.parked.is_empty() || self.bytes_until_resumed.min(self.bytes) > 0 {
            return Vec::new();
        }
        match self.owner {
            Some(owner) => Vec::from_iter(self.parked.take(&owner)),
            None => Vec::from_iter(std::mem::take(&mut self.parked)),
        }
    }

    /// Queues a response without events. While a watcher has the stream to itself, the response is deferred.
    pub fn push(&mut self, response: WatchResponse) {
        self.insert(self.queue.len(), response);
        self.deferred_count += usize::from(self.owner.is_some());
    }

    /// Queues a response ahead of the deferred ones. The stream must not be blocked for its watcher.
    pub fn push_before_deferred(&mut self, response: WatchResponse) {
        self.insert(self.queue.len() - self.deferred_count, response);
    }

    /// Queues the response that cancels a watcher, drops its buffered events, and unblocks the stream if it owned that.
    pub fn push_cancellation(&mut self, watcher: WatcherHandle, response: WatchResponse) {
        if self.is_blocked_for(watcher) {
            self.push(response);
        } else {
            self.push_before_deferred(response);
        }
        self.take_collected(watcher);
        self.release(watcher);
    }

    fn insert(&mut self, position: usize, response: WatchResponse) {
        self.bytes += event_bytes(&response);
        self.control_responses += usize::from(response.events.is_empty());
        self.overhead_reservation.add(overhead_bytes(&response));
        self.queue.insert(position, response);
        let limit = if self.overhead_reservation.budget.is_full() {
            MAX_CONTROL_RESPONSES_OVER_BUDGET
        } else {
            MAX_CONTROL_RESPONSES
        };
        // All watchers may get a progress notification at once, and another client may have filled the budget.
        self.is_disconnected |= self.control_responses > limit + self.watchers.len();
    }

    /// Drops a watcher's queued events.
    pub fn drop_events(&mut self, watch_id: i64) {
        self.queue.retain(|response| {
            let is_dropped = response.watch_id == watch_id && !response.events.is_empty();
            if is_dropped {
                self.bytes -= event_bytes(response);
                self.overhead_reservation.remove(overhead_bytes(response));
            }
            !is_dropped
        });
    }

    /// The next response that may be sent; `None` if only deferred ones are queued.
    pub fn pop(&mut self) -> Option<WatchResponse> {
        if self.queue.len() == self.deferred_count {
            return None;
        }
        let response = self.queue.pop_front()?;
        if self.queue.is_empty() {
            // The budget counts only what is queued.
            self.queue = VecDeque::new();
        }
        self.bytes_until_resumed =
            (self.bytes_until_resumed).saturating_sub(event_bytes(&response));
        self.bytes -= event_bytes(&response);
        self.control_responses -= usize::from(response.events.is_empty());
        self.overhead_reservation.remove(overhead_bytes(&response));
        Some(response)
    }

    /// Buffers events of an unfinished revision. Once the stream's watchers together have buffered `max_bytes`, this
    /// watcher becomes the owner, and blocks the stream for the others.
    pub fn collect(&mut self, watcher: WatcherHandle, events: Events, max_bytes: usize) {
        self.collected_bytes += events.byte_len();
        self.collected.entry(watcher).or_default().push(events);
        if self.collected_bytes >= max_bytes {
            self.owner = Some(watcher);
        }
    }

    /// Removes the events that a watcher has collected.
    pub fn take_collected(&mut self, watcher: WatcherHandle) -> Vec<Events> {
        let collected = self.collected.remove(&watcher).unwrap_or_default();
        self.collected_bytes -= collected.iter().map(Events::byte_len).sum::<usize>();
        collected
    }

    /// Removes the owner's buffered events, to send them as fragments. This begins once they reach `max_bytes`, and
    /// goes on until the revision ends.
    pub fn take_fragments(&mut self, watcher: WatcherHandle, max_bytes: usize) -> Vec<Events> {
        if self.owner != Some(watcher) {
            return Vec::new();
        }
        let collected = self.collected.get(&watcher).into_iter().flatten();
        self.is_sending_fragments |= collected.map(Events::byte_len).sum::<usize>() >= max_bytes;
        if self.is_sending_fragments {
            self.take_collected(watcher)
        } else {
            Vec::new()
        }
    }

    /// If `watcher` owns the stream, unblocks it for the other watchers and releases the deferred responses.
    pub fn release(&mut self, watcher: WatcherHandle) {
        if self.owner == Some(watcher) {
            self.owner = None;
            self.is_sending_fragments = false;
            self.deferred_count = 0;
        }
    }
}

/// The size of a response with events, for its stream's queue limit. Shared bytes count in full in each stream.
pub(crate) fn event_bytes(response: &WatchResponse) -> usize {
    if response.events.is_empty() {
        0
    } else {
        response.events.byte_len() + size_of::<WatchResponse>()
    }
}

/// The size of a response without its events.
fn overhead_bytes(response: &WatchResponse) -> usize {
    size_of::<WatchResponse>() + response.cancel_reason.len()
}
