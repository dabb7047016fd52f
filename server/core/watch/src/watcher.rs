//! One watcher: what it watches, and its progress.

use std::sync::Arc;

use bytes::Bytes;
use mvcc::{Changes, EventKind, Revision};
use proto::{
    etcdserverpb::{WatchCreateRequest, watch_create_request::FilterType},
    framed::{self, Events, EventsBuilder},
    mvccpb::event::EventType,
};

use crate::hub::StreamId;

/// Identifies a watcher in the hub; never reused.
pub(crate) type WatcherHandle = u64;

/// The keys that a watcher watches.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Keys {
    One(Bytes),
    /// A range up to `upper`, or without an end.
    Range {
        lower: Bytes,
        upper: Option<Bytes>,
    },
}

/// What a watcher is sent. Watchers of equal interest are sent the same bytes.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Interest {
    pub keys: Keys,
    pub prev_kv: bool,
    no_put: bool,
    no_delete: bool,
}

#[derive(Debug)]
pub(crate) struct Watcher {
    pub stream: StreamId,
    pub id: i64,
    pub interest: Arc<Interest>,
    pub progress_notify: bool,
    pub fragment: bool,
    /// The requested start revision; 0 means the revision after the watcher's creation.
    pub start: i64,
    /// The position of the next change to send. Only an unsynced watcher can be in the middle of a revision.
    pub next: Revision,
    /// Whether it gets events as they are published. Otherwise it reads history.
    pub is_synced: bool,
    /// Whether it got no event since the last progress tick.
    pub is_idle: bool,
}

impl Keys {
    /// The keys of a request; `None` for an empty range.
    pub fn of(request: &WatchCreateRequest) -> Option<Self> {
        // An empty key means the smallest key.
        let lower = if request.key.is_empty() {
            Bytes::from_static(&[0])
        } else {
            request.key.clone()
        };
        // As in etcd, an empty end means a single key, and a zero byte means all keys from `lower` on.
        match &request.range_end[..] {
            [] => Some(Self::One(lower)),
            [0] => Some(Self::Range { lower, upper: None }),
            upper if lower[..] >= *upper => None,
            _ => Some(Self::Range {
                lower,
                upper: Some(request.range_end.clone()),
            }),
        }
    }

    /// Whether a batch changed any of these keys.
    pub fn are_changed_by(&self, changes: &Changes) -> bool {
        match self {
            // The range from a key up to that key with a zero byte contains only the key itself.
            Self::One(key) => changes.touches(key, Some(&[key, &[0][..]].concat())),
            Self::Range { lower, upper } => changes.touches(lower, upper.as_deref()),
        }
    }

    /// The lowest watched key.
    pub fn lower(&self) -> &Bytes {
        let (Self::One(lower) | Self::Range { lower, .. }) = self;
        lower
    }

    /// A prefix that all of the keys have: the bytes that the bounds of a range have in common.
    pub fn common_prefix(&self) -> Bytes {
        match self {
            Self::One(key) => key.clone(),
            Self::Range { lower, upper } => {
                // A range without an end gets the empty prefix.
                let upper = upper.as_deref().unwrap_or_default();
                let length = lower.iter().zip(upper).take_while(|(a, b)| a == b).count();
                lower.slice(..length)
            }
        }
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        match self {
            Self::One(watched) => watched == key,
            Self::Range { lower, upper } => {
                key >= &lower[..] && upper.as_deref().is_none_or(|upper| key < upper)
            }
        }
    }
}

impl Interest {
    pub fn new(keys: Keys, request: &WatchCreateRequest) -> Self {
        let has_filter = |kind: FilterType| request.filters.contains(&(kind as i32));
        Self {
            keys,
            prev_kv: request.prev_kv,
            no_put: has_filter(FilterType::Noput),
            no_delete: has_filter(FilterType::Nodelete),
        }
    }

    /// Whether the event passes the request's filters.
    pub fn wants_kind(&self, event: &mvcc::Event) -> bool {
        match event.kind {
            EventKind::Put { .. } => !self.no_put,
            EventKind::Delete => !self.no_delete,
        }
    }

    /// Encodes events for sending.
    pub fn encode(&self, events: &[&mvcc::Event]) -> Events {
        let mut builder = EventsBuilder::default();
        builder.reserve(events.iter().map(|event| self.event_bytes(event)).sum());
        for event in events {
            builder.push_event(event_type(event), &event.kv, self.previous_kv(event));
        }
        builder.finish()
    }

    /// The encoded size of an event.
    fn event_bytes(&self, event: &mvcc::Event) -> usize {
        framed::event_bytes(event_type(event), &event.kv, self.previous_kv(event))
    }

    fn previous_kv<'a>(&self, event: &'a mvcc::Event) -> Option<&'a [u8]> {
        event.prev.as_deref().filter(|_| self.prev_kv)
    }
}

fn event_type(event: &mvcc::Event) -> EventType {
    match event.kind {
        EventKind::Put { .. } => EventType::Put,
        EventKind::Delete => EventType::Delete,
    }
}

impl Watcher {
    pub fn new(stream: StreamId, id: i64, keys: Keys, request: &WatchCreateRequest) -> Self {
        Self {
            stream,
            id,
            interest: Arc::new(Interest::new(keys, request)),
            progress_notify: request.progress_notify,
            fragment: request.fragment,
            start: request.start_revision,
            next: Revision::NONE,
            is_synced: true,
            is_idle: true,
        }
    }
}
