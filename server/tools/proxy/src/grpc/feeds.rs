//! Watch coalescing. Watchers of the same events share one watch on a member, called a feed, once they have all the
//! events that it has sent. A watcher that needs older events gets its own feed until that has caught up. A feed never
//! waits: a slow client falls behind alone.

use std::{
    collections::HashMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use http::HeaderMap;
use parking_lot::Mutex;
use prost::Message;
use proto::{
    etcdserverpb::{
        self, ResponseHeader, WatchCreateRequest, WatchProgressRequest, WatchRequest,
        watch_client::WatchClient, watch_request::RequestUnion,
    },
    framed::{Events, WatchResponse},
    mvccpb::{Event, event::EventType},
};
use tokio::{
    sync::mpsc,
    task::AbortHandle,
    time::{sleep, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, metadata::MetadataMap};
use tracing::{debug, warn};

use super::{members::Members, namespace::Namespace, outbox::Outbox, watch::NO_WATCHER};

/// The delay before a watch is retried.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The timeout for a member to confirm a watch.
const CREATE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a fragment, unless a single event is larger, as in etcd.
const MAX_FRAGMENT_BYTES: usize = 2 << 20;

// etcd's error texts.
pub(crate) const NO_LEADER: &str = "etcdserver: no leader";
const INVALID_TOKEN: &str = "etcdserver: invalid auth token";

/// What a feed watches.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct WatchSpec {
    /// The first key, without the namespace prefix.
    pub key: Bytes,
    /// The end of the range, as in requests.
    pub end: Bytes,
    pub prev_kv: bool,
    /// Whether it ends when the member has no leader.
    pub needs_leader: bool,
}

/// A client's watcher.
#[derive(Debug)]
pub(crate) struct Watcher {
    /// Its client's stream; never used twice.
    pub stream: u64,
    /// Its watch ID in that stream.
    pub id: i64,
    pub outbox: Arc<Outbox>,
    /// The client's headers that are sent to members.
    pub headers: Arc<HeaderMap>,
    pub spec: Arc<WatchSpec>,
    /// The first revision that it has not seen.
    pub next: i64,
    pub no_put: bool,
    pub no_delete: bool,
    pub progress: bool,
    pub fragment: bool,
}

type WatcherKey = (u64, i64);

/// One watch on a member.
#[derive(Debug)]
struct Feed {
    id: u64,
    /// All events before this revision were sent to the feed's watchers, and none of them needs these again. A watch on
    /// a member starts here.
    next: i64,
    watchers: HashMap<WatcherKey, Watcher>,
    /// Sends progress requests to the member. One pending request serves all watchers.
    requests: Option<mpsc::Sender<WatchRequest>>,
    task: Option<AbortHandle>,
}

impl Drop for Feed {
    fn drop(&mut self) {
        if let Some(task) = &self.task {
            task.abort();
        }
    }
}

/// The feeds of one spec. Nearly always one.
type Group = Arc<Mutex<Vec<Feed>>>;

/// Coalescing statistics, for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CoalescingStats {
    /// Watchers that need no watch of their own.
    pub watchers: usize,
    /// Events that members did not have to send.
    pub events: u64,
}

/// All feeds.
#[derive(Debug)]
pub(crate) struct Feeds {
    members: Members,
    namespace: Namespace,
    max_recv_bytes: usize,
    /// Locked before any group.
    groups: Mutex<HashMap<Arc<WatchSpec>, Group>>,
    last_id: AtomicU64,
    saved_events: AtomicU64,
}

/// Why a watch on a member ended.
enum WatchEnd {
    /// The watch can resume on another member.
    Broken(Status),
    /// No watcher can get these events; the response cancels them.
    Canceled(WatchResponse),
    /// The member rejected the watcher whose credentials were used.
    Refused(WatcherKey, String),
    /// There is no leader, and the clients require one.
    Leaderless(Status),
    /// No watcher is left.
    NoWatchers,
}

impl Feeds {
    pub fn new(members: Members, namespace: Namespace, max_recv_bytes: usize) -> Arc<Self> {
        Arc::new(Self {
            members,
            namespace,
            max_recv_bytes,
            groups: Mutex::default(),
            last_id: AtomicU64::new(0),
            saved_events: AtomicU64::new(0),
        })
    }

    /// A unique number.
    pub fn next_id(&self) -> u64 {
        self.last_id.fetch_add(1, Ordering::Relaxed)
    }

    /// Adds a watcher to a feed.
    pub fn join(self: &Arc<Self>, watcher: Watcher) {
        let mut groups = self.groups.lock();
        let spec = Arc::clone(&watcher.spec);
        let group = Arc::clone(groups.entry(spec).or_default());
        let mut feeds = group.lock();
        let key = (watcher.stream, watcher.id);
        let usable = feeds.iter_mut().filter(|feed| feed.next <= watcher.next);
        if let Some(feed) = usable.max_by_key(|feed| feed.next) {
            feed.watchers.insert(key, watcher);
            return;
        }

        let id = self.next_id();
        let task = FeedTask {
            feeds: Arc::downgrade(self),
            group: Arc::downgrade(&group),
            spec: Arc::clone(&watcher.spec),
            id,
            partial: PartialRevision::default(),
        };
        feeds.push(Feed {
            id,
            next: watcher.next,
            watchers: HashMap::from([(key, watcher)]),
            requests: None,
            task: Some(tokio::spawn(task.watch_members()).abort_handle()),
        });
    }

    /// Removes a watcher. A feed without watchers ends.
    pub fn remove_watcher(&self, spec: &WatchSpec, stream: u64, id: i64) {
        self.update_feeds(spec, |feeds| {
            for feed in feeds {
                feed.watchers.remove(&(stream, id));
            }
        });
    }

    /// Sends a progress request on a watcher's feed.
    pub fn request_progress(&self, spec: &WatchSpec, stream: u64, id: i64) {
        self.update_feeds(spec, |feeds| {
            let has_watcher = |feed: &&mut Feed| feed.watchers.contains_key(&(stream, id));
            if let Some(requests) = feeds
                .iter_mut()
                .find(has_watcher)
                .and_then(|feed| feed.requests.as_ref())
            {
                let request = RequestUnion::ProgressRequest(WatchProgressRequest {});
                // If the channel is full, a progress request is already pending.
                let _ = requests.try_send(WatchRequest {
                    request_union: Some(request),
                });
            }
        });
    }

    /// The current coalescing statistics.
    pub fn coalescing_stats(&self) -> CoalescingStats {
        let groups = self.groups.lock();
        let shared_watchers = |group: &Group| -> usize {
            let feeds = group.lock();
            feeds
                .iter()
                .map(|feed| feed.watchers.len().saturating_sub(1))
                .sum()
        };
        CoalescingStats {
            watchers: groups.values().map(shared_watchers).sum(),
            events: self.saved_events.load(Ordering::Relaxed),
        }
    }

    /// Whether there are no feeds.
    #[cfg(test)]
    pub fn is_empty(&self) -> bool {
        self.groups.lock().is_empty()
    }

    /// Changes the feeds of a spec, and drops those without watchers.
    fn update_feeds(&self, spec: &WatchSpec, change: impl FnOnce(&mut Vec<Feed>)) {
        let mut groups = self.groups.lock();
        let Some(group) = groups.get(spec) else {
            return;
        };
        let mut feeds = group.lock();
        change(&mut feeds);
        feeds.retain(|feed| !feed.watchers.is_empty());
        let is_empty = feeds.is_empty();
        drop(feeds);
        if is_empty {
            groups.remove(spec);
        }
    }

    /// Opens a watch on a member.
    pub async fn open(
        &self,
        spec: &WatchSpec,
        start_revision: i64,
        headers: &HeaderMap,
    ) -> Result<
        (
            mpsc::Sender<WatchRequest>,
            tonic::Streaming<etcdserverpb::WatchResponse>,
        ),
        Status,
    > {
        let key = match &spec.key[..] {
            // An empty key means the smallest key.
            [] if self.namespace.is_empty() => Bytes::from_static(&[0]),
            _ => self.namespace.key(&spec.key),
        };
        let create = WatchCreateRequest {
            key,
            range_end: self.namespace.prefix_range_end(&spec.end),
            start_revision,
            progress_notify: true,
            prev_kv: spec.prev_kv,
            fragment: true,
            ..WatchCreateRequest::default()
        };

        let (requests, receiver) = mpsc::channel(1);
        let request = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        };
        if requests.try_send(request).is_err() {
            return Err(Status::internal("there is no room for one request"));
        }
        let request = tonic::Request::from_parts(
            MetadataMap::from_headers(headers.clone()),
            http::Extensions::default(),
            ReceiverStream::new(receiver),
        );

        let mut client =
            WatchClient::new(self.members.clone()).max_decoding_message_size(self.max_recv_bytes);
        let opened = timeout(CREATE_TIMEOUT, client.watch(request))
            .await
            .unwrap_or_else(|_| Err(Status::unavailable("no answer in time")));
        Ok((requests, opened?.into_inner()))
    }
}

/// Events of a revision that may be incomplete. Clients get only whole revisions.
#[derive(Debug, Default)]
struct PartialRevision {
    events: Vec<Event>,
    bytes: usize,
}

impl PartialRevision {
    /// Adds events, and returns those of complete revisions.
    fn take_complete_revisions(&mut self, events: Vec<Event>, is_fragment: bool) -> Vec<Event> {
        self.bytes += events.iter().map(Message::encoded_len).sum::<usize>();
        self.events.extend(events);
        if !is_fragment {
            self.bytes = 0;
            return std::mem::take(&mut self.events);
        }
        let last = self.events.last().map_or(0, revision);
        let complete_count = self.events.partition_point(|event| revision(event) < last);
        let rest = self.events.split_off(complete_count);
        if complete_count > 0 {
            self.bytes = rest.iter().map(Message::encoded_len).sum();
        }
        std::mem::replace(&mut self.events, rest)
    }
}

/// The task of a feed.
struct FeedTask {
    feeds: Weak<Feeds>,
    group: Weak<Mutex<Vec<Feed>>>,
    spec: Arc<WatchSpec>,
    id: u64,
    partial: PartialRevision,
}

impl FeedTask {
    /// Watches until no watcher is left, and fails over between members.
    async fn watch_members(mut self) {
        // A watcher may have joined while the last ones left; then the feed continues.
        while self.with_feed(|_| ()).is_some() {
            let ended = self.watch().await;
            self.partial = PartialRevision::default();
            match ended {
                WatchEnd::NoWatchers => {}
                WatchEnd::Broken(status) => {
                    debug!(error = status.message(), "a watch ended; retrying");
                    sleep(RETRY_DELAY).await;
                }
                WatchEnd::Refused(key, reason) => {
                    let watcher = self.with_feed(|feed| feed.watchers.remove(&key)).flatten();
                    if let Some(watcher) = watcher {
                        notify_rejected(&watcher, reason);
                    }
                }
                WatchEnd::Canceled(response) => {
                    // Watchers that do not need the compacted revisions continue.
                    let should_remove = |watcher: &Watcher| match response.compact_revision {
                        0 => true,
                        compacted => watcher.next < compacted,
                    };
                    self.remove_watchers(should_remove, |watcher| {
                        watcher.outbox.push_canceled(watcher, response.clone());
                    });
                }
                WatchEnd::Leaderless(status) => {
                    self.remove_watchers(
                        |_| true,
                        |watcher| watcher.outbox.close_with(status.clone()),
                    );
                }
            }

            let Some(feeds) = self.feeds.upgrade() else {
                return;
            };
            feeds.update_feeds(&self.spec, |_| {});
        }
    }

    /// Removes watchers and notifies each of them.
    fn remove_watchers(&self, should_remove: impl Fn(&Watcher) -> bool, notify: impl Fn(&Watcher)) {
        self.with_feed(|feed| {
            let removed = feed
                .watchers
                .extract_if(|_, watcher| should_remove(watcher));
            removed.for_each(|(_, watcher)| notify(&watcher));
        });
    }

    /// Runs `action` on the feed, if it still exists.
    fn with_feed<T>(&self, action: impl FnOnce(&mut Feed) -> T) -> Option<T> {
        let group = self.group.upgrade()?;
        let mut feeds = group.lock();
        feeds.iter_mut().find(|feed| feed.id == self.id).map(action)
    }

    async fn watch(&mut self) -> WatchEnd {
        let Some(feeds) = self.feeds.upgrade() else {
            return WatchEnd::NoWatchers;
        };
        let start = self.with_feed(|feed| {
            let (key, watcher) = feed.watchers.iter().next()?;
            // Skip revisions that no watcher needs: they may be compacted. A later watcher that needs them gets another
            // feed.
            let first = feed.watchers.values().map(|watcher| watcher.next).min()?;
            feed.next = feed.next.max(first);
            Some((*key, Arc::clone(&watcher.headers), feed.next))
        });
        let Some((key, headers, start_revision)) = start.flatten() else {
            return WatchEnd::NoWatchers;
        };

        let opened = feeds.open(&self.spec, start_revision, &headers).await;
        let (requests, mut responses) = match opened {
            Ok(opened) => opened,
            Err(status) => return self.classify_status(key, status, feeds.max_recv_bytes),
        };
        self.with_feed(|feed| feed.requests = Some(requests));
        let max_bytes = feeds.max_recv_bytes;
        drop(feeds);

        loop {
            let response = match responses.message().await {
                Ok(Some(response)) => response,
                Ok(None) => {
                    return WatchEnd::Broken(Status::unavailable("the member ended the watch"));
                }
                Err(status) => return self.classify_status(key, status, max_bytes),
            };
            if response.canceled {
                return classify_cancel(key, response);
            }
            if response.created {
                continue;
            }

            let header = response.header.unwrap_or_default();
            let is_wanted = if response.events.is_empty() {
                self.handle_progress(response.watch_id == NO_WATCHER, header)
            } else {
                let events = self
                    .partial
                    .take_complete_revisions(response.events, response.fragment);
                if self.partial.bytes > max_bytes {
                    return WatchEnd::Canceled(too_large(header, max_bytes));
                }
                events.is_empty() || self.deliver(header, events)
            };
            if !is_wanted {
                return WatchEnd::NoWatchers;
            }
        }
    }

    fn classify_status(&self, key: WatcherKey, status: Status, max_bytes: usize) -> WatchEnd {
        match status.code() {
            Code::Unavailable if status.message() == NO_LEADER && self.spec.needs_leader => {
                WatchEnd::Leaderless(status)
            }
            Code::Unauthenticated | Code::PermissionDenied => {
                WatchEnd::Refused(key, go_error_text(&status))
            }
            // The code for a message that is too large. Another member would send the same message.
            Code::OutOfRange => WatchEnd::Canceled(too_large(ResponseHeader::default(), max_bytes)),
            _ => WatchEnd::Broken(status),
        }
    }

    /// Handles a progress notification. Returns false if no watcher is left.
    fn handle_progress(&self, was_requested: bool, header: ResponseHeader) -> bool {
        let next = header.revision + 1;
        self.advance(next, |feed| {
            for watcher in feed.watchers.values_mut() {
                // As in etcd, a watcher that waits for a later revision gets no notification yet.
                if watcher.next > next {
                    continue;
                }
                watcher.next = next;
                if was_requested {
                    watcher.outbox.record_progress(watcher.id, header);
                } else if watcher.progress && watcher.outbox.has_capacity() {
                    watcher.outbox.push_response(WatchResponse {
                        header: Some(header),
                        watch_id: watcher.id,
                        ..WatchResponse::default()
                    });
                }
            }
        })
    }

    /// Sends events to the watchers that need them. Returns false if no watcher is left.
    fn deliver(&self, header: ResponseHeader, events: Vec<Event>) -> bool {
        let Some(feeds) = self.feeds.upgrade() else {
            return false;
        };
        let batch = Batch::new(header, events, &feeds.namespace);
        self.advance(batch.next, |feed| {
            let saved_events = feed.send(&batch).saturating_sub(1);
            feeds
                .saved_events
                .fetch_add(saved_events, Ordering::Relaxed);
        })
    }

    /// Advances the feed to a revision, and calls `notify` to notify its watchers. If another feed has reached the same
    /// revision, the watchers move to it. They never move to a feed that is behind, which might be stuck on a
    /// partitioned member. Returns whether this feed is still needed.
    fn advance(&self, next: i64, notify: impl FnOnce(&mut Feed)) -> bool {
        let Some(group) = self.group.upgrade() else {
            return false;
        };
        let mut feeds = group.lock();
        let Some(index) = feeds.iter().position(|feed| feed.id == self.id) else {
            return false;
        };
        notify(&mut feeds[index]);
        feeds[index].next = feeds[index].next.max(next);
        let next = feeds[index].next;
        let is_at_same_revision = |other: &Feed| other.id != self.id && other.next == next;
        if let Some(other) = feeds.iter().position(is_at_same_revision) {
            let watchers = std::mem::take(&mut feeds[index].watchers);
            feeds[other].watchers.extend(watchers);
        }
        !feeds[index].watchers.is_empty()
    }
}

impl Feed {
    /// Sends a batch to the watchers that have not seen it, and returns their number.
    fn send(&mut self, batch: &Batch) -> u64 {
        let mut sent = 0;
        let mut behind = Vec::new();
        for (key, watcher) in &mut self.watchers {
            let responses = batch.for_watcher(watcher);
            if !responses.is_empty() {
                if !watcher.outbox.push_events(responses) {
                    behind.push(*key);
                    continue;
                }
                sent += 1;
            }
            watcher.next = watcher.next.max(batch.next);
        }
        for key in behind {
            if let Some(watcher) = self.watchers.remove(&key) {
                let outbox = Arc::clone(&watcher.outbox);
                outbox.park_watcher(watcher);
            }
        }
        sent
    }
}

/// Whole revisions, encoded once for all watchers that need the whole batch.
struct Batch {
    header: ResponseHeader,
    events: Vec<Event>,
    first: i64,
    /// The revision after the last one.
    next: i64,
    encoded: Events,
}

impl Batch {
    fn new(header: ResponseHeader, mut events: Vec<Event>, namespace: &Namespace) -> Self {
        for event in &mut events {
            namespace.strip_all(event.kv.iter_mut().chain(&mut event.prev_kv));
        }
        Self {
            header,
            first: events.first().map_or(0, revision),
            next: events.last().map_or(0, revision) + 1,
            encoded: events.iter().collect(),
            events,
        }
    }

    fn for_watcher(&self, watcher: &Watcher) -> Vec<WatchResponse> {
        let response = |events, fragment| WatchResponse {
            header: Some(self.header),
            watch_id: watcher.id,
            events,
            fragment,
            ..WatchResponse::default()
        };

        let needs_all = !watcher.no_put && !watcher.no_delete && watcher.next <= self.first;
        let fits_one_response = !watcher.fragment || self.encoded.byte_len() <= MAX_FRAGMENT_BYTES;
        if needs_all && fits_one_response {
            return vec![response(self.encoded.clone(), false)];
        }

        let wanted: Vec<&Event> = self
            .events
            .iter()
            .filter(|event| {
                let is_filtered = if event.r#type == EventType::Delete as i32 {
                    watcher.no_delete
                } else {
                    watcher.no_put
                };
                revision(event) >= watcher.next && !is_filtered
            })
            .collect();
        if wanted.is_empty() {
            return Vec::new();
        }

        let parts = if fits_one_response {
            vec![&wanted[..]]
        } else {
            split_fragments(&wanted)
        };
        let last = parts.len() - 1;
        parts
            .into_iter()
            .enumerate()
            .map(|(index, part)| response(part.iter().copied().collect(), index < last))
            .collect()
    }
}

/// Splits events into fragments. Only a single event may exceed the fragment size.
fn split_fragments<'a, 'b>(mut events: &'a [&'b Event]) -> Vec<&'a [&'b Event]> {
    let mut parts = Vec::new();
    while !events.is_empty() {
        let mut bytes = 0;
        let fits = events.iter().take_while(|event| {
            bytes += event.encoded_len();
            bytes < MAX_FRAGMENT_BYTES
        });
        let (part, rest) = events.split_at(fits.count().max(1));
        parts.push(part);
        events = rest;
    }
    parts
}

fn revision(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

/// Formats a status as a Go gRPC error, which clients parse.
pub(crate) fn go_error_text(status: &Status) -> String {
    let code = format!("{:?}", status.code());
    format!("rpc error: code = {code} desc = {}", status.message())
}

/// Notifies a watcher that a member rejected it.
fn notify_rejected(watcher: &Watcher, reason: String) {
    if reason.ends_with(INVALID_TOKEN) {
        // The token was valid when the watcher was created. After a connection error clients reconnect with a new
        // token, and miss no event.
        watcher
            .outbox
            .close_with(Status::unavailable(INVALID_TOKEN));
        return;
    }
    let refused = WatchResponse {
        header: Some(ResponseHeader::default()),
        cancel_reason: reason,
        ..WatchResponse::default()
    };
    watcher.outbox.push_canceled(watcher, refused);
}

/// Classifies a member's cancellation of a watch.
fn classify_cancel(key: WatcherKey, response: etcdserverpb::WatchResponse) -> WatchEnd {
    // This includes a watcher whose user lost the permission. The other watchers of the feed continue.
    let is_refused = response.created || response.cancel_reason.contains("PermissionDenied");
    if response.compact_revision == 0 && is_refused {
        return WatchEnd::Refused(key, response.cancel_reason);
    }
    if response.compact_revision == 0 && response.cancel_reason.is_empty() {
        return WatchEnd::Broken(Status::unavailable("the member ended the watch"));
    }
    WatchEnd::Canceled(WatchResponse {
        header: response.header,
        canceled: true,
        compact_revision: response.compact_revision,
        cancel_reason: response.cancel_reason,
        ..WatchResponse::default()
    })
}

fn too_large(header: ResponseHeader, max_bytes: usize) -> WatchResponse {
    warn!(
        longest = max_bytes,
        "a revision is larger than --max-recv-bytes: its watchers are canceled"
    );
    WatchResponse {
        header: Some(header),
        canceled: true,
        cancel_reason: format!("grpc: received message larger than max ({max_bytes} bytes)"),
        ..WatchResponse::default()
    }
}
