//! The peers of this member: what is sent to each, and the tasks that read from each.

use std::{
    collections::HashMap,
    io,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use http::{Method, Request, StatusCode, Uri};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use parking_lot::Mutex;
use prost::Message as _;
use proto::raftpb::{Message, MessageType};
use state::{Version, ids};
use tokio::{runtime::Handle, sync::mpsc, task::JoinSet, time::timeout};
use tracing::{debug, info, warn};

use crate::{
    CallError, Client, Config, Handler,
    client::{CLUSTER_ID_HEADER, RequestBody, build_uri, full_body, is_caused_by},
    codec::{Decoder, StreamKind},
    outbound::Outbound,
    snapshot,
};

/// The delay between two attempts to open a stream, as in etcd.
const REDIAL_DELAY: Duration = Duration::from_millis(100);
/// After a stream has closed, this many attempts follow each other quickly, to find out whether the member is down. The
/// port of a dying process may close after its connections.
const QUICK_REDIALS: u32 = 10;
const QUICK_REDIAL_DELAY: Duration = Duration::from_millis(5);
/// Maximum number of messages queued for a peer's pipeline, which sends each in an HTTP POST while no stream is open.
const PIPELINE_CAPACITY: usize = 64;
/// Maximum number of bytes read from the response that rejects a stream.
const MAX_REFUSAL_BYTES: usize = 1 << 10;
const FELL_SILENT: &str = "it fell silent";
const WAS_RESET: &str = "the connection was reset";
/// With this many peers, unknown senders are no longer added as peers.
const PEER_LIMIT_FOR_ADDING_SENDERS: usize = 64;

/// Exchanges raft messages with all other members.
pub struct Transport {
    pub(crate) config: Config,
    pub(crate) handler: Arc<dyn Handler>,
    client: Client,
    /// The runtime for handlers, POSTs and snapshots. The handle is kept because threads outside of it add peers.
    pub(crate) runtime: Handle,
    /// The runtime that reads the streams from other members. It is separate, so that slow handlers delay no heartbeat.
    stream_runtime: Handle,
    peers: Mutex<HashMap<u64, Arc<Peer>>>,
}

/// One other member.
pub(crate) struct Peer {
    pub id: u64,
    pub urls: Mutex<Vec<String>>,
    /// The number of failed calls. After each, the next URL is used.
    failed_calls: AtomicUsize,
    pub message_stream: Outbound,
    pub append_stream: Outbound,
    /// The queue of messages that are posted one by one, because no stream could take them.
    pipeline: mpsc::Sender<Message>,
    inbound: Mutex<InboundStreams>,
    received_bytes: AtomicU64,
    dropped_messages: AtomicU64,
    decode_failures: AtomicU64,
    tasks: Mutex<JoinSet<()>>,
}

/// The traffic to and from a member since it was added.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Traffic {
    /// The member's ID.
    pub id: u64,
    /// Whether a stream from the member is open.
    pub active: bool,
    /// How often the member became inactive.
    pub lost: u64,
    /// Bytes of messages sent on streams.
    pub sent_bytes: u64,
    /// Bytes received on streams.
    pub received_bytes: u64,
    /// Messages that could not be sent.
    pub unsent: u64,
    /// The number of times that input from the member could not be decoded.
    pub unreceived: u64,
}

/// The state of the streams from a peer.
#[derive(Debug, Default)]
struct InboundStreams {
    open_streams: usize,
    /// How often the peer became inactive, because its last open stream closed.
    disconnects: u64,
    active_since: Option<Instant>,
    /// Whether the last stream ended by its timeout.
    fell_silent: bool,
    /// Whether a reset ended it. A process that ends closes the streams that it writes in order.
    was_reset: bool,
}

impl Peer {
    pub fn outbound(&self, stream_kind: StreamKind) -> &Outbound {
        match stream_kind {
            StreamKind::Message => &self.message_stream,
            StreamKind::Append => &self.append_stream,
        }
    }

    /// The URL to use after this many failures: the URLs are used in turn. `None` if the peer has no URL.
    fn url_for_attempt(&self, failures: usize) -> Option<String> {
        let urls = self.urls.lock();
        urls.get(failures % urls.len().max(1)).cloned()
    }

    /// The URL for the next call. It changes after each failed call.
    pub fn url(&self) -> String {
        let failures = self.failed_calls.load(Relaxed);
        self.url_for_attempt(failures).unwrap_or_default()
    }

    pub fn record_failed_call(&self) {
        self.failed_calls.fetch_add(1, Relaxed);
    }

    fn traffic(&self) -> Traffic {
        let inbound = self.inbound.lock();
        Traffic {
            id: self.id,
            active: inbound.active_since.is_some(),
            lost: inbound.disconnects,
            sent_bytes: self.message_stream.sent_bytes() + self.append_stream.sent_bytes(),
            received_bytes: self.received_bytes.load(Relaxed),
            unsent: self.dropped_messages.load(Relaxed),
            unreceived: self.decode_failures.load(Relaxed),
        }
    }

    fn record_stream_opened(&self) {
        let mut inbound = self.inbound.lock();
        inbound.open_streams += 1;
        if inbound.active_since.is_none() {
            inbound.active_since = Some(Instant::now());
            info!("peer-id" = ids::to_text(self.id), "peer became active");
        }
    }

    fn record_stream_closed(&self, error: &str) {
        let mut inbound = self.inbound.lock();
        inbound.open_streams -= 1;
        inbound.fell_silent = error == FELL_SILENT;
        inbound.was_reset = error == WAS_RESET;
        if inbound.open_streams == 0 {
            inbound.active_since = None;
            inbound.disconnects += 1;
            warn!(
                "peer-id" = ids::to_text(self.id),
                error, "peer became inactive (message send to peer failed)"
            );
        }
    }
}

impl Transport {
    /// Creates a transport without peers. It reads streams on `stream_runtime`. Serve the peer port there too, so that
    /// heartbeats never wait for other work. That work may wait for a disk, and runs on the caller's runtime.
    pub fn new(
        config: Config,
        client: Client,
        handler: Arc<dyn Handler>,
        stream_runtime: Handle,
    ) -> Arc<Self> {
        Arc::new(Self {
            config,
            handler,
            client,
            runtime: Handle::current(),
            stream_runtime,
            peers: Mutex::default(),
        })
    }

    /// The client for single requests to other members, such as lease renewals.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Adds a peer, or updates the URLs of a known one.
    pub fn add_peer(self: &Arc<Self>, id: u64, urls: Vec<String>) {
        if id == self.config.member_id {
            return;
        }
        let mut peers = self.peers.lock();
        if let Some(peer) = peers.get(&id) {
            *peer.urls.lock() = urls;
            return;
        }

        info!(
            "local-member-id" = ids::to_text(self.config.member_id),
            "remote-peer-id" = ids::to_text(id),
            "remote-peer-urls" = ?urls,
            "added remote peer"
        );
        let (pipeline, pipeline_receiver) = mpsc::channel(PIPELINE_CAPACITY);
        let peer = Arc::new(Peer {
            id,
            urls: Mutex::new(urls),
            failed_calls: AtomicUsize::new(0),
            message_stream: Outbound::new(StreamKind::Message),
            append_stream: Outbound::new(StreamKind::Append),
            pipeline,
            inbound: Mutex::default(),
            received_bytes: AtomicU64::new(0),
            dropped_messages: AtomicU64::new(0),
            decode_failures: AtomicU64::new(0),
            tasks: Mutex::default(),
        });

        let mut tasks = peer.tasks.lock();
        for stream_kind in StreamKind::BOTH {
            let reader = keep_stream_open(Arc::downgrade(self), Arc::clone(&peer), stream_kind);
            tasks.spawn_on(reader, &self.stream_runtime);
        }
        let post = post_messages(
            Arc::downgrade(self),
            Arc::downgrade(&peer),
            pipeline_receiver,
        );
        tasks.spawn_on(post, &self.runtime);
        drop(tasks);
        peers.insert(id, peer);
    }

    /// Adds an unknown sender as a peer, with its comma-separated `urls`. This member may have been down while all
    /// others were replaced. It learns about them from the raft log, which they can only send if it responds.
    pub(crate) fn add_unknown_peer(self: &Arc<Self>, id: u64, urls: &str) {
        let urls: Vec<String> = urls.split(',').map(str::to_owned).collect();
        let is_url = |url: &String| build_uri(url, "/").is_ok();
        if urls.iter().all(is_url) && self.peers.lock().len() < PEER_LIMIT_FOR_ADDING_SENDERS {
            self.add_peer(id, urls);
        }
    }

    /// Removes a peer, and closes its streams.
    pub fn remove_peer(&self, id: u64) {
        let removed = self.peers.lock().remove(&id);
        if let Some(peer) = removed {
            peer.message_stream.detach();
            peer.append_stream.detach();
            peer.tasks.lock().abort_all();
            info!(
                "local-member-id" = ids::to_text(self.config.member_id),
                "removed-remote-peer-id" = ids::to_text(id),
                "removed remote peer"
            );
        }
    }

    /// Removes all peers.
    pub fn stop(&self) {
        let ids: Vec<u64> = self.peers.lock().keys().copied().collect();
        for id in ids {
            self.remove_peer(id);
        }
    }

    /// Since when a stream from the member has been open; `None` if no stream is open.
    pub fn active_since(&self, id: u64) -> Option<Instant> {
        let peers = self.peers.lock();
        peers
            .get(&id)
            .and_then(|peer| peer.inbound.lock().active_since)
    }

    /// Whether the member has closed its streams, as a process does that ends. A firewall may refuse connections too, but
    /// behind it the streams fall silent.
    pub fn has_hung_up(&self, id: u64) -> bool {
        self.peer(id).is_some_and(|peer| {
            let inbound = peer.inbound.lock();
            inbound.open_streams == 0 && !inbound.fell_silent
        })
    }

    /// Whether the member's last stream was reset, which a firewall may do to a member that runs.
    pub fn was_reset(&self, id: u64) -> bool {
        self.peer(id)
            .is_some_and(|peer| peer.inbound.lock().was_reset)
    }

    /// Sends messages without blocking. If a peer's queues are full, the message is dropped and raft gets a report.
    /// Messages for an unknown peer are dropped too, but only snapshots are reported.
    pub fn send(self: &Arc<Self>, messages: Vec<Message>) {
        for message in messages {
            let to = message.to.unwrap_or_default();
            let is_snapshot = message.r#type == Some(MessageType::MsgSnap as i32);
            let Some(peer) = self.peer(to) else {
                if is_snapshot {
                    // Report the failure: raft sends nothing else to that member until it gets a snapshot report.
                    let was_received = false;
                    self.handler.report_snapshot(to, was_received);
                }
                continue;
            };
            if is_snapshot {
                let sending = snapshot::send(Arc::clone(self), Arc::downgrade(&peer), message);
                peer.tasks.lock().spawn_on(sending, &self.runtime);
                continue;
            }
            // Prefer the stream. If it is not connected or is full, fall back to the pipeline of single POST requests.
            if !peer
                .outbound(StreamKind::for_message(&message))
                .send(&message)
                && let Err(full) = peer.pipeline.try_send(message)
            {
                self.report_failure(&peer, Some(full.into_inner()));
            }
        }
    }

    /// Reports a message that did not arrive. `unsent` is the message, if it provably never left.
    fn report_failure(&self, peer: &Peer, unsent: Option<Message>) {
        peer.dropped_messages.fetch_add(1, Relaxed);
        self.handler.report_unreachable(peer.id);
        if let Some(proposal) = unsent.filter(|message| message.r#type() == MessageType::MsgProp) {
            self.handler.report_unsent(proposal);
        }
    }

    /// The traffic to and from each member, by its ID.
    pub fn traffic(&self) -> Vec<Traffic> {
        let peers = self.peers.lock();
        let mut traffic: Vec<Traffic> = peers.values().map(|peer| peer.traffic()).collect();
        traffic.sort_by_key(|traffic| traffic.id);
        traffic
    }

    pub(crate) fn peer(&self, id: u64) -> Option<Arc<Peer>> {
        self.peers.lock().get(&id).cloned()
    }

    /// A request with the headers by which members identify each other.
    pub(crate) fn build_request(
        &self,
        method: Method,
        uri: Uri,
        to: u64,
        body: RequestBody,
    ) -> Result<Request<RequestBody>, String> {
        let config = &self.config;
        Request::builder()
            .method(method)
            .uri(uri)
            .header("x-server-from", ids::to_text(config.member_id))
            .header("x-server-version", config.version.to_string())
            .header("x-min-cluster-version", config.min_version.to_string())
            .header(CLUSTER_ID_HEADER, ids::to_text(config.cluster_id))
            .header("x-raft-to", ids::to_text(to))
            .header("x-peerurls", config.peer_urls.join(","))
            .header(http::header::CONTENT_TYPE, "application/protobuf")
            .body(body)
            .map_err(|error| error.to_string())
    }
}

/// Keeps a stream from a member open, reconnecting as needed, and passes its messages to raft.
async fn keep_stream_open(transport: Weak<Transport>, peer: Arc<Peer>, stream_kind: StreamKind) {
    let mut attempt = 0;
    let mut quick_redials: u32 = 0;
    let mut last_logged_error = String::new();
    let remote_id = ids::to_text(peer.id);
    let stream_name = stream_kind.name();
    loop {
        let Some(transport) = transport.upgrade() else {
            return;
        };
        let local_id = ids::to_text(transport.config.member_id);
        let opened = match peer.url_for_attempt(attempt) {
            Some(url) => open_stream(&transport, &peer, &url, stream_kind).await,
            None => Err("it has no URL".to_owned().into()),
        };
        // Only once for each closed stream: a leader that cannot be dialed may still post its messages.
        if quick_redials > 0
            && opened.as_ref().is_err_and(|error| error.is_refused)
            && transport.has_hung_up(peer.id)
        {
            quick_redials = 0;
            transport.handler.report_down(peer.id);
        }
        quick_redials = quick_redials.saturating_sub(1);

        match opened.map_err(String::from) {
            Ok(body) => {
                let opened_at = Instant::now();
                info!(
                    "stream-reader-type" = stream_name,
                    "local-member-id" = local_id,
                    "remote-peer-id" = remote_id,
                    "established TCP streaming connection with remote peer"
                );
                last_logged_error.clear();
                peer.record_stream_opened();
                let error = read_stream(&transport, &peer, stream_kind, body).await;
                warn!(
                    "stream-reader-type" = stream_name,
                    "local-member-id" = local_id,
                    "remote-peer-id" = remote_id,
                    error,
                    "lost TCP streaming connection with remote peer"
                );
                peer.record_stream_closed(&error);
                // A peer that ends each stream at once must not cause a busy loop.
                if opened_at.elapsed() > REDIAL_DELAY {
                    quick_redials = QUICK_REDIALS;
                }
            }
            // Log each distinct error only once, because an unreachable member is dialed ten times a second.
            Err(error) if error != last_logged_error => {
                warn!(
                    "stream-reader-type" = stream_name,
                    "local-member-id" = local_id,
                    "remote-peer-id" = remote_id,
                    error,
                    "failed to dial remote peer"
                );
                last_logged_error = error;
            }
            Err(_) => {}
        }

        attempt += 1;
        // Do not keep the transport alive during the sleep.
        drop(transport);
        tokio::time::sleep(if quick_redials > 0 {
            QUICK_REDIAL_DELAY
        } else {
            REDIAL_DELAY
        })
        .await;
    }
}

/// Requests a stream from the member at `url`, and returns the body that carries its frames.
async fn open_stream(
    transport: &Transport,
    peer: &Peer,
    url: &str,
    stream_kind: StreamKind,
) -> Result<Incoming, CallError> {
    let local_id = ids::to_text(transport.config.member_id);
    let uri = build_uri(
        url,
        &format!("/raft/stream/{}/{local_id}", stream_kind.path_segment()),
    )?;
    let request = transport.build_request(Method::GET, uri, peer.id, full_body(Bytes::new()))?;
    let response = transport.client.send(request).await?;

    let version = response
        .headers()
        .get("x-server-version")
        .and_then(|version| version.to_str().ok()?.parse::<Version>().ok());
    let min_version = transport.config.min_version;
    if let Some(version) = version.filter(|version| *version < min_version) {
        return Err(format!(
            "it runs etcd {version}, and no messages are exchanged with it: upgrade it to etcd {} or later",
            min_version.major_minor()
        ).into());
    }

    match response.status() {
        StatusCode::OK => Ok(response.into_body()),
        StatusCode::GONE => {
            // The peer reports that this member was removed.
            transport.handler.report_self_removed();
            Err("the member has been permanently removed from the cluster"
                .to_owned()
                .into())
        }
        StatusCode::NOT_FOUND => {
            let remote_id = ids::to_text(peer.id);
            Err(format!("peer {remote_id} failed to find local node {local_id}").into())
        }
        status => {
            // The body has a short reason, such as a cluster ID mismatch. Wait only briefly for it.
            let body = Limited::new(response.into_body(), MAX_REFUSAL_BYTES).collect();
            let reason = timeout(REDIAL_DELAY, body)
                .await
                .ok()
                .and_then(Result::ok)
                .map(|reason| reason.to_bytes())
                .unwrap_or_default();
            let reason = String::from_utf8_lossy(&reason);
            Err(format!("{}: {}", status, reason.trim()).into())
        }
    }
}

/// Reads a stream to its end, and returns the reason why it ended.
async fn read_stream(
    transport: &Transport,
    peer: &Peer,
    stream_kind: StreamKind,
    mut body: Incoming,
) -> String {
    let mut decoder = Decoder::new(stream_kind, transport.config.member_id, peer.id);
    loop {
        let frame = match timeout(transport.config.read_timeout, body.frame()).await {
            Err(_) => return FELL_SILENT.to_owned(),
            Ok(None) => return "it ended the stream".to_owned(),
            Ok(Some(Err(error))) if is_caused_by(&error, io::ErrorKind::ConnectionReset) => {
                return WAS_RESET.to_owned();
            }
            Ok(Some(Err(error))) => return error.to_string(),
            Ok(Some(Ok(frame))) => frame,
        };
        let Ok(bytes) = frame.into_data() else {
            continue;
        };
        peer.received_bytes.fetch_add(bytes.len() as u64, Relaxed);
        match decoder.feed(&bytes) {
            Ok(messages) => {
                for message in messages {
                    // Despite its name, this failpoint drops messages of every type.
                    if !failpoint::RAFT_DROP_HEARTBEAT.should_skip() {
                        transport.handler.step(message).await;
                    }
                }
            }
            Err(error) => {
                peer.decode_failures.fetch_add(1, Relaxed);
                return error;
            }
        }
    }
}

/// Runs a peer's pipeline: sends each queued message in a POST request of its own.
async fn post_messages(
    transport: Weak<Transport>,
    peer: Weak<Peer>,
    mut pipeline_receiver: mpsc::Receiver<Message>,
) {
    while let Some(message) = pipeline_receiver.recv().await {
        let (Some(transport), Some(peer)) = (transport.upgrade(), peer.upgrade()) else {
            return;
        };
        let body = full_body(message.encode_to_vec());
        let request = build_uri(&peer.url(), "/raft")
            .and_then(|uri| transport.build_request(Method::POST, uri, peer.id, body));
        let posted = match request {
            Ok(request) => transport.client.send(request).await,
            Err(error) => Err(error.into()),
        };
        match posted {
            Ok(response) if response.status() == StatusCode::NO_CONTENT => {}
            Ok(response) => {
                debug!(status = %response.status(), "a posted message was refused");
                peer.record_failed_call();
                transport.report_failure(&peer, None);
            }
            Err(error) => {
                debug!(error = error.text, "could not post a message");
                peer.record_failed_call();
                transport.report_failure(&peer, error.is_unsent.then_some(message));
            }
        }
    }
}
