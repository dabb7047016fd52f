//! Watch coalescing. Client watchers of the same events use one shared watch on a member. A watcher that needs older
//! events gets a separate watch until it has caught up. A shared watch never waits: a slow client falls behind alone.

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

/// What a shared watch watches.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct WatchSpec {
    /// The first key, without the namespace prefix.
    pub key: Bytes,
    /// The end of the range, as in requests.
    pub end: Bytes,
    pub prev_kv: bool,
    /// Whether the watch ends when the member has no leader.
    pub needs_leader: bool,
}

/// A client's watcher.
#[derive(Debug)]
pub(crate) struct Watcher {
    /// The ID of the client's stream. IDs are never reused.
    pub stream_id: u64,
    /// The watch ID within that stream.
    pub id: i64,
    pub outbox: Arc<Outbox>,
    /// The client's headers that are sent to members.
    pub headers: Arc<HeaderMap>,
    pub spec: Arc<WatchSpec>,
    /// The first revision that the watcher has not seen.
    pub next_revision: i64,
    // The remaining fields are the options of the client's create request.
    pub no_put: bool,
    pub no_delete: bool,
    pub progress_notify: bool,
    pub fragment: bool,
}

/// Identifies a watcher: its stream ID and its watch ID.
type WatcherId = (u64, i64);

/// A single watch on a member that serves several client watchers.
#[derive(Debug)]
struct SharedWatch {
    id: u64,
    /// The first revision that a watcher of this shared watch may still need. A new watch on a member starts here.
    next_revision: i64,
    watchers: HashMap<WatcherId, Watcher>,
    /// Sends progress requests to the member. One pending request serves all watchers.
    requests: Option<mpsc::Sender<WatchRequest>>,
    task: Option<AbortHandle>,
}

impl Drop for SharedWatch {
    fn drop(&mut self) {
        if let Some(task) = &self.task {
            task.abort();
        }
    }
}

/// The shared watches of one key range. There is more than one only while some watchers catch up.
type Group = Arc<Mutex<Vec<SharedWatch>>>;

/// Coalescing statistics, for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CoalescingStats {
    /// Watchers that need no watch of their own.
    pub watchers: usize,
    /// Events that members did not have to send.
    pub events: u64,
}

/// All shared watches.
#[derive(Debug)]
pub(crate) struct SharedWatches {
    members: Members,
    namespace: Namespace,
    max_recv_bytes: usize,
    /// Lock order: lock this map before any group in it.
    groups: Mutex<HashMap<Arc<WatchSpec>, Group>>,
    id_counter: AtomicU64,
    coalesced_events: AtomicU64,
}

/// Why a watch on a member ended.
enum WatchEnd {
    /// The watch can resume on another member.
    Broken(Status),
    /// No watcher can get these events; the response cancels them.
    Canceled(WatchResponse),
    /// The member rejected the watcher whose credentials were used.
    Refused(WatcherId, String),
    /// There is no leader, and the clients require one.
    Leaderless(Status),
    /// No watcher is left.
    NoWatchers,
}

impl SharedWatches {
    pub fn new(members: Members, namespace: Namespace, max_recv_bytes: usize) -> Arc<Self> {
        Arc::new(Self {
            members,
            namespace,
            max_recv_bytes,
            groups: Mutex::default(),
            id_counter: AtomicU64::new(0),
            coalesced_events: AtomicU64::new(0),
        })
    }

    /// Returns a new unique ID for a client's stream or a shared watch.
    pub fn next_id(&self) -> u64 {
        self.id_counter.fetch_add(1, Ordering::Relaxed)
    }

    /// Adds a watcher to the most advanced shared watch that has not passed its next revision, or starts a new one.
    pub fn join(self: &Arc<Self>, watcher: Watcher) {
        let mut groups = self.groups.lock();
        let spec = Arc::clone(&watcher.spec);
        let group = Arc::clone(groups.entry(spec).or_default());
        let mut shared_watches = group.lock();
        let watcher_id = (watcher.stream_id, watcher.id);
        let usable = shared_watches
            .iter_mut()
            .filter(|shared_watch| shared_watch.next_revision <= watcher.next_revision);
        if let Some(shared_watch) = usable.max_by_key(|shared_watch| shared_watch.next_revision) {
            shared_watch.watchers.insert(watcher_id, watcher);
            return;
        }

        let id = self.next_id();
        let task = SharedWatchTask {
            shared_watches: Arc::downgrade(self),
            group: Arc::downgrade(&group),
            spec: Arc::clone(&watcher.spec),
            id,
            partial_revision: PartialRevision::default(),
        };
        shared_watches.push(SharedWatch {
            id,
            next_revision: watcher.next_revision,
            watchers: HashMap::from([(watcher_id, watcher)]),
            requests: None,
            task: Some(tokio::spawn(task.watch_members()).abort_handle()),
        });
    }

    /// Removes a watcher. A shared watch without watchers ends.
    pub fn remove_watcher(&self, spec: &WatchSpec, stream_id: u64, id: i64) {
        self.update_group(spec, |shared_watches| {
            for shared_watch in shared_watches {
                shared_watch.watchers.remove(&(stream_id, id));
            }
        });
    }

    /// Sends a progress request on a watcher's shared watch.
    pub fn request_progress(&self, spec: &WatchSpec, stream_id: u64, id: i64) {
        self.update_group(spec, |shared_watches| {
            let has_watcher = |shared_watch: &&mut SharedWatch| {
                shared_watch.watchers.contains_key(&(stream_id, id))
            };
            if let Some(requests) = shared_watches
                .iter_mut()
                .find(has_watcher)
                .and_then(|shared_watch| shared_watch.requests.as_ref())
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
            let shared_watches = group.lock();
            shared_watches
                .iter()
                // Without coalescing, each watcher but the first would need its own watch.
                .map(|shared_watch| shared_watch.watchers.len().saturating_sub(1))
                .sum()
        };
        CoalescingStats {
            watchers: groups.values().map(shared_watchers).sum(),
            events: self.coalesced_events.load(Ordering::Relaxed),
        }
    }

    /// Whether there are no shared watches.
    #[cfg(test)]
    pub fn is_empty(&self) -> bool {
        self.groups.lock().is_empty()
    }

    /// Changes the shared watches of a spec, and drops those without watchers.
    fn update_group(&self, spec: &WatchSpec, change: impl FnOnce(&mut Vec<SharedWatch>)) {
        let mut groups = self.groups.lock();
        let Some(group) = groups.get(spec) else {
            return;
        };
        let mut shared_watches = group.lock();
        change(&mut shared_watches);
        shared_watches.retain(|shared_watch| !shared_watch.watchers.is_empty());
        let is_empty = shared_watches.is_empty();
        drop(shared_watches);
        if is_empty {
            groups.remove(spec);
        }
    }

    /// Opens a watch on a member. Returns the sender for further requests, and the stream of responses.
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
            // An empty key means the smallest key, which is one zero byte.
            [] if self.namespace.is_empty() => Bytes::from_static(&[0]),
            _ => self.namespace.add_prefix(&spec.key),
        };
        let create = WatchCreateRequest {
            key,
            range_end: self.namespace.add_prefix_to_end(&spec.end),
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
        // The last fragment of a response completes all its revisions.
        if !is_fragment {
            self.bytes = 0;
            return std::mem::take(&mut self.events);
        }
        // The newest revision may continue in the next fragment, so hold its events back.
        let last_revision = self.events.last().map_or(0, revision);
        let complete_count = self
            .events
            .partition_point(|event| revision(event) < last_revision);
        let held_back = self.events.split_off(complete_count);
        if complete_count > 0 {
            self.bytes = held_back.iter().map(Message::encoded_len).sum();
        }
        std::mem::replace(&mut self.events, held_back)
    }
}

/// The task that runs a shared watch's watch on a member, and passes the events to the shared watch's watchers.
struct SharedWatchTask {
    shared_watches: Weak<SharedWatches>,
    group: Weak<Mutex<Vec<SharedWatch>>>,
    spec: Arc<WatchSpec>,
    id: u64,
    partial_revision: PartialRevision,
}

impl SharedWatchTask {
    /// Watches until no watcher is left, and fails over between members.
    async fn watch_members(mut self) {
        // Continue while the shared watch exists. It survives `NoWatchers` if a new watcher has joined meanwhile.
        while self.with_shared_watch(|_| ()).is_some() {
            let ended = self.watch().await;
            self.partial_revision = PartialRevision::default();
            match ended {
                WatchEnd::NoWatchers => {}
                WatchEnd::Broken(status) => {
                    debug!(error = status.message(), "a watch ended; retrying");
                    sleep(RETRY_DELAY).await;
                }
                WatchEnd::Refused(watcher_id, reason) => {
                    let watcher = self
                        .with_shared_watch(|shared_watch| shared_watch.watchers.remove(&watcher_id))
                        .flatten();
                    if let Some(watcher) = watcher {
                        notify_rejected(&watcher, reason);
                    }
                }
                WatchEnd::Canceled(response) => {
                    // After a compaction, watchers that do not need the compacted revisions continue. Any other
                    // cancellation (compact revision 0) removes all watchers.
                    let should_remove = |watcher: &Watcher| match response.compact_revision {
                        0 => true,
                        compacted => watcher.next_revision < compacted,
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

            let Some(shared_watches) = self.shared_watches.upgrade() else {
                return;
            };
            // An empty update drops the shared watch if it has no watchers left.
            shared_watches.update_group(&self.spec, |_| {});
        }
    }

    /// Removes watchers and notifies each of them.
    fn remove_watchers(&self, should_remove: impl Fn(&Watcher) -> bool, notify: impl Fn(&Watcher)) {
        self.with_shared_watch(|shared_watch| {
            let removed = shared_watch
                .watchers
                .extract_if(|_, watcher| should_remove(watcher));
            removed.for_each(|(_, watcher)| notify(&watcher));
        });
    }

    /// Runs `action` on the shared watch, if it still exists.
    fn with_shared_watch<T>(&self, action: impl FnOnce(&mut SharedWatch) -> T) -> Option<T> {
        let group = self.group.upgrade()?;
        let mut shared_watches = group.lock();
        shared_watches
            .iter_mut()
            .find(|shared_watch| shared_watch.id == self.id)
            .map(action)
    }

    /// Runs one watch on a member, with the credentials of any one of the shared watch's watchers, until that watch
    /// ends.
    async fn watch(&mut self) -> WatchEnd {
        let Some(shared_watches) = self.shared_watches.upgrade() else {
            return WatchEnd::NoWatchers;
        };
        let start = self.with_shared_watch(|shared_watch| {
            let (watcher_id, watcher) = shared_watch.watchers.iter().next()?;
            // Skip revisions that no watcher needs: they may be compacted. A later watcher that needs them gets another
            // shared watch.
            let first_needed = shared_watch
                .watchers
                .values()
                .map(|watcher| watcher.next_revision)
                .min()?;
            shared_watch.next_revision = shared_watch.next_revision.max(first_needed);
            Some((
                *watcher_id,
                Arc::clone(&watcher.headers),
                shared_watch.next_revision,
            ))
        });
        let Some((watcher_id, headers, start_revision)) = start.flatten() else {
            return WatchEnd::NoWatchers;
        };

        let opened = shared_watches
            .open(&self.spec, start_revision, &headers)
            .await;
        let (requests, mut responses) = match opened {
            Ok(opened) => opened,
            Err(status) => {
                return self.classify_status(watcher_id, status, shared_watches.max_recv_bytes);
            }
        };
        self.with_shared_watch(|shared_watch| shared_watch.requests = Some(requests));
        let max_bytes = shared_watches.max_recv_bytes;
        drop(shared_watches);

        loop {
            let response = match responses.message().await {
                Ok(Some(response)) => response,
                Ok(None) => {
                    return WatchEnd::Broken(Status::unavailable("the member ended the watch"));
                }
                Err(status) => return self.classify_status(watcher_id, status, max_bytes),
            };
            if response.canceled {
                return classify_cancel(watcher_id, response);
            }
            if response.created {
                continue;
            }

            let header = response.header.unwrap_or_default();
            let has_watchers = if response.events.is_empty() {
                // A member answers a progress request without a watch ID. Periodic notifications have one.
                let was_requested = response.watch_id == NO_WATCHER;
                self.handle_progress(was_requested, header)
            } else {
                let events = self
                    .partial_revision
                    .take_complete_revisions(response.events, response.fragment);
                if self.partial_revision.bytes > max_bytes {
                    return WatchEnd::Canceled(too_large_response(header, max_bytes));
                }
                events.is_empty() || self.deliver(header, events)
            };
            if !has_watchers {
                return WatchEnd::NoWatchers;
            }
        }
    }

    /// Decides what an error of the watch means. `watcher_id` is the watcher whose credentials were used.
    fn classify_status(&self, watcher_id: WatcherId, status: Status, max_bytes: usize) -> WatchEnd {
        match status.code() {
            Code::Unavailable if status.message() == NO_LEADER && self.spec.needs_leader => {
                WatchEnd::Leaderless(status)
            }
            Code::Unauthenticated | Code::PermissionDenied => {
                WatchEnd::Refused(watcher_id, go_error_text(&status))
            }
            // tonic uses this code for a message that is too large. Another member would send the same message.
            Code::OutOfRange => {
                WatchEnd::Canceled(too_large_response(ResponseHeader::default(), max_bytes))
            }
            _ => WatchEnd::Broken(status),
        }
    }

    /// Handles a progress notification. Returns false if no watcher is left.
    fn handle_progress(&self, was_requested: bool, header: ResponseHeader) -> bool {
        let next_revision = header.revision + 1;
        self.advance(next_revision, |shared_watch| {
            for watcher in shared_watch.watchers.values_mut() {
                // As in etcd, a watcher that waits for a later revision gets no notification yet.
                if watcher.next_revision > next_revision {
                    continue;
                }
                watcher.next_revision = next_revision;
                if was_requested {
                    watcher.outbox.record_progress(watcher.id, header);
                } else if watcher.progress_notify && watcher.outbox.has_capacity() {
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
        let Some(shared_watches) = self.shared_watches.upgrade() else {
            return false;
        };
        let batch = Batch::new(header, events, &shared_watches.namespace);
        self.advance(batch.next_revision, |shared_watch| {
            // The member sent the batch once, so each further recipient saved it one send.
            let coalesced_events = shared_watch.send(&batch).saturating_sub(1);
            shared_watches
                .coalesced_events
                .fetch_add(coalesced_events, Ordering::Relaxed);
        })
    }

    /// Calls `notify` for the watchers, and advances this watch to `next_revision`. If another shared watch has
    /// reached the same revision, the watchers move to it. They never move to a shared watch that is behind, which
    /// might be stuck on a partitioned member. Returns whether this shared watch still has watchers.
    fn advance(&self, next_revision: i64, notify: impl FnOnce(&mut SharedWatch)) -> bool {
        let Some(group) = self.group.upgrade() else {
            return false;
        };
        let mut shared_watches = group.lock();
        let Some(index) = shared_watches
            .iter()
            .position(|shared_watch| shared_watch.id == self.id)
        else {
            return false;
        };
        notify(&mut shared_watches[index]);
        shared_watches[index].next_revision =
            shared_watches[index].next_revision.max(next_revision);
        let next_revision = shared_watches[index].next_revision;
        let is_at_same_revision =
            |other: &SharedWatch| other.id != self.id && other.next_revision == next_revision;
        if let Some(other) = shared_watches.iter().position(is_at_same_revision) {
            let watchers = std::mem::take(&mut shared_watches[index].watchers);
            shared_watches[other].watchers.extend(watchers);
        }
        !shared_watches[index].watchers.is_empty()
    }
}

impl SharedWatch {
    /// Sends a batch to the watchers that have not seen it, and returns their number. A watcher whose outbox is full
    /// leaves the shared watch, and is parked until its client has read the outbox.
    fn send(&mut self, batch: &Batch) -> u64 {
        let mut sent_count = 0;
        let mut slow_watchers = Vec::new();
        for (watcher_id, watcher) in &mut self.watchers {
            let responses = batch.for_watcher(watcher);
            if !responses.is_empty() {
                if !watcher.outbox.push_events(responses) {
                    slow_watchers.push(*watcher_id);
                    continue;
                }
                sent_count += 1;
            }
            watcher.next_revision = watcher.next_revision.max(batch.next_revision);
        }
        for watcher_id in slow_watchers {
            if let Some(watcher) = self.watchers.remove(&watcher_id) {
                let outbox = Arc::clone(&watcher.outbox);
                outbox.park_watcher(watcher);
            }
        }
        sent_count
    }
}

/// Whole revisions, encoded once for all watchers that need the whole batch.
struct Batch {
    header: ResponseHeader,
    events: Vec<Event>,
    first_revision: i64,
    /// The revision after the last one.
    next_revision: i64,
    encoded: Events,
}

impl Batch {
    fn new(header: ResponseHeader, mut events: Vec<Event>, namespace: &Namespace) -> Self {
        for event in &mut events {
            namespace.strip_all(event.kv.iter_mut().chain(&mut event.prev_kv));
        }
        Self {
            header,
            first_revision: events.first().map_or(0, revision),
            next_revision: events.last().map_or(0, revision) + 1,
            encoded: events.iter().collect(),
            events,
        }
    }

    /// The responses for one watcher: without the events that it has seen or filters out, and in fragments if it asked
    /// for them. Empty if no event remains.
    fn for_watcher(&self, watcher: &Watcher) -> Vec<WatchResponse> {
        let response = |events, fragment| WatchResponse {
            header: Some(self.header),
            watch_id: watcher.id,
            events,
            fragment,
            ..WatchResponse::default()
        };

        let needs_whole_batch =
            !watcher.no_put && !watcher.no_delete && watcher.next_revision <= self.first_revision;
        let fits_one_response = !watcher.fragment || self.encoded.byte_len() <= MAX_FRAGMENT_BYTES;
        if needs_whole_batch && fits_one_response {
            let is_fragment = false;
            return vec![response(self.encoded.clone(), is_fragment)];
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
                revision(event) >= watcher.next_revision && !is_filtered
            })
            .collect();
        if wanted.is_empty() {
            return Vec::new();
        }

        let fragments = if fits_one_response {
            vec![&wanted[..]]
        } else {
            split_fragments(&wanted)
        };
        // All responses but the last are marked as fragments.
        let last_index = fragments.len() - 1;
        fragments
            .into_iter()
            .enumerate()
            .map(|(index, part)| response(part.iter().copied().collect(), index < last_index))
            .collect()
    }
}

/// Splits events into fragments. An event that exceeds the fragment size gets a fragment of its own.
fn split_fragments<'a, 'b>(mut events: &'a [&'b Event]) -> Vec<&'a [&'b Event]> {
    let mut fragments = Vec::new();
    while !events.is_empty() {
        let mut bytes = 0;
        let fitting = events.iter().take_while(|event| {
            bytes += event.encoded_len();
            bytes < MAX_FRAGMENT_BYTES
        });
        let (part, rest) = events.split_at(fitting.count().max(1));
        fragments.push(part);
        events = rest;
    }
    fragments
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
        // The token was valid when the watcher was created, and has expired since. Report a connection error, so that
        // the client reconnects with a new token and misses no event.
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
fn classify_cancel(watcher_id: WatcherId, response: etcdserverpb::WatchResponse) -> WatchEnd {
    // A compact revision of 0 means that compaction is not the cause. A refusal at creation or a lost permission
    // affects only the watcher whose credentials were used.
    let is_refused = response.created || response.cancel_reason.contains("PermissionDenied");
    if response.compact_revision == 0 && is_refused {
        return WatchEnd::Refused(watcher_id, response.cancel_reason);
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

/// Logs that a revision exceeds the size limit, and returns the response that cancels its watchers.
fn too_large_response(header: ResponseHeader, max_bytes: usize) -> WatchResponse {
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
