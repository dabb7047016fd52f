//! The responses that wait in one stream.
//!
//! A watcher that reads a large revision from history collects its events here, because a client gets a revision in one
//! response. If they grow, the watcher becomes the *owner* of the stream until that revision ends, and all other
//! responses wait. So only one watcher collects much, and nothing comes between its fragments: Go's client would drop it.

use std::collections::VecDeque;

use proto::framed::{Events, WatchResponse};
use rustc_hash::FxHashMap;

use crate::{
    memory::{MemoryBudget, Reservation},
    watcher::WatcherKey,
};

/// Maximum number of queued responses without events in a stream. A slow client that keeps sending requests and reads
/// nothing is disconnected.
const MAX_RESPONSES: usize = 100_000;
/// The same limit while the memory budget is exceeded.
const MAX_RESPONSES_OVER_BUDGET: usize = 1000;

#[derive(Debug)]
pub(crate) struct Stream {
    /// Watchers by watch ID. A compacted watcher is removed from the hub, but stays here until its client cancels it
    /// too. It takes less memory than an active one.
    pub watchers: FxHashMap<i64, WatcherKey>,
    pub next_id: i64,
    pub is_disconnected: bool,
    queue: VecDeque<WatchResponse>,
    /// Bytes of the events in the queue.
    bytes: usize,
    /// Responses without events in the queue.
    control_responses: usize,
    /// The queue's memory besides the events.
    overhead: Reservation,
    /// The events that watchers have read of revisions that they have not finished.
    collected: FxHashMap<WatcherKey, Vec<Events>>,
    collected_bytes: usize,
    owner: Option<WatcherKey>,
    /// Whether the owner has sent a part of its revision.
    is_owner_sending: bool,
    /// So many responses at the end of the queue wait for the owner. They have no events.
    deferred: usize,
}

impl Stream {
    pub fn new(budget: &MemoryBudget) -> Self {
        Self {
            watchers: FxHashMap::default(),
            next_id: 0,
            is_disconnected: false,
            queue: VecDeque::new(),
            bytes: 0,
            control_responses: 0,
            overhead: budget.count(0),
            collected: FxHashMap::default(),
            collected_bytes: 0,
            owner: None,
            is_owner_sending: false,
            deferred: 0,
        }
    }

    /// Bytes of the events in the queue.
    pub fn event_bytes(&self) -> usize {
        self.bytes
    }

    pub fn queued(&self) -> impl Iterator<Item = &WatchResponse> {
        self.queue.iter()
    }

    /// Whether no other watcher owns the stream.
    pub fn is_open_to(&self, watcher: WatcherKey) -> bool {
        self.owner.is_none_or(|owner| owner == watcher)
    }

    /// Queues a response without events.
    pub fn push(&mut self, response: WatchResponse) {
        self.insert(self.queue.len(), response);
        self.deferred += usize::from(self.owner.is_some());
    }

    /// Queues a response for a watcher to which the stream is open.
    pub fn push_ahead(&mut self, response: WatchResponse) {
        self.insert(self.queue.len() - self.deferred, response);
    }

    /// Queues the response that cancels a watcher. It also ends the fragments of an owner.
    pub fn push_last(&mut self, watcher: WatcherKey, response: WatchResponse) {
        if self.is_open_to(watcher) {
            self.push_ahead(response);
        } else {
            self.push(response);
        }
        self.take_collected(watcher);
        self.release(watcher);
    }

    fn insert(&mut self, position: usize, response: WatchResponse) {
        self.bytes += event_bytes(&response);
        self.control_responses += usize::from(response.events.is_empty());
        self.overhead.add(overhead_bytes(&response));
        self.queue.insert(position, response);
        let limit = if self.overhead.budget.is_full() {
            MAX_RESPONSES_OVER_BUDGET
        } else {
            MAX_RESPONSES
        };
        self.is_disconnected |= self.control_responses > limit;
    }

    /// Drops a watcher's queued events.
    pub fn drop_events(&mut self, watch_id: i64) {
        self.queue.retain(|response| {
            let is_dropped = response.watch_id == watch_id && !response.events.is_empty();
            if is_dropped {
                self.bytes -= event_bytes(response);
                self.overhead.remove(overhead_bytes(response));
            }
            !is_dropped
        });
    }

    /// The next response that may be sent.
    pub fn pop(&mut self) -> Option<WatchResponse> {
        if self.queue.len() == self.deferred {
            return None;
        }
        let response = self.queue.pop_front()?;
        self.bytes -= event_bytes(&response);
        self.control_responses -= usize::from(response.events.is_empty());
        self.overhead.remove(overhead_bytes(&response));
        Some(response)
    }

    /// Keeps events of an unfinished revision. The watcher becomes the owner if all watchers have collected `max_bytes`.
    pub fn collect(&mut self, watcher: WatcherKey, events: Events, max_bytes: usize) {
        self.collected_bytes += events.byte_len();
        self.collected.entry(watcher).or_default().push(events);
        if self.collected_bytes >= max_bytes {
            self.owner = Some(watcher);
        }
    }

    /// Removes the events that a watcher has collected.
    pub fn take_collected(&mut self, watcher: WatcherKey) -> Vec<Events> {
        let collected = self.collected.remove(&watcher).unwrap_or_default();
        self.collected_bytes -= collected.iter().map(Events::byte_len).sum::<usize>();
        collected
    }

    /// Removes the events that must be sent as fragments: those of the owner, once it has collected `max_bytes`.
    pub fn take_overflow(&mut self, watcher: WatcherKey, max_bytes: usize) -> Vec<Events> {
        if self.owner != Some(watcher) {
            return Vec::new();
        }
        let collected = self.collected.get(&watcher).into_iter().flatten();
        self.is_owner_sending |= collected.map(Events::byte_len).sum::<usize>() >= max_bytes;
        if self.is_owner_sending {
            self.take_collected(watcher)
        } else {
            Vec::new()
        }
    }

    /// Ends the ownership of a watcher, if it has it.
    pub fn release(&mut self, watcher: WatcherKey) {
        if self.owner == Some(watcher) {
            (self.owner, self.is_owner_sending, self.deferred) = (None, false, 0);
        }
    }
}

/// The size of a response's events. Watchers may share the bytes, but each counts them.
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
