//! Tests of the transport between members on loopback, each with a fake node instead of raft.

use std::{
    collections::HashSet,
    io,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use proto::{
    etcdserverpb::{LeaseTimeToLiveRequest, LeaseTimeToLiveResponse},
    raftpb::{Entry, Message, MessageType, Snapshot, SnapshotMetadata},
};
use state::{Error, Member, Version};
use tls::Tls;
use tokio::{net::TcpListener, sync::mpsc, task::JoinHandle, time::timeout};
use tokio_stream::StreamExt as _;

use crate::{
    Client, Config, Handler, HandlerFuture, HashError, MemberHash, OutgoingSnapshot, SnapshotBody,
    SnapshotForm, Transport, router,
};

const TIMEOUT: Duration = Duration::from_secs(10);
const CLUSTER_ID: u64 = 9;
const OTHER_CLUSTER_ID: u64 = 8;
/// The IDs of the members `a` and `b` in the tests.
const ID_A: u64 = 1;
const ID_B: u64 = 2;
/// The log index of messages whose content does not matter.
const ANY_INDEX: u64 = 5;
/// A URL on which nothing listens.
const UNREACHABLE_URL: &str = "http://127.0.0.1:1";
/// The engine format of test members, and one that differs from it.
const ENGINE_FORMAT: u32 = 1;
const OTHER_ENGINE_FORMAT: u32 = 2;
/// The only lease that the fake node knows.
const KNOWN_LEASE: i64 = 7;
const UNKNOWN_LEASE: i64 = 8;
/// Member IDs that select how the fake node answers a request for promotion.
const READY_LEARNER: u64 = 1;
const LAGGING_LEARNER: u64 = 2;
const UNKNOWN_MEMBER: u64 = 3;
const LEARNER_NEEDING_TOKEN: u64 = 4;
/// The results in a snapshot report.
const SUCCEEDED: bool = true;
const FAILED: bool = false;

/// A received snapshot: its raft message, whether it is a database or engine files, and its data or the read error.
type Received = (Message, SnapshotForm, Result<Vec<u8>, String>);

/// A node that records what the transport reports, and gives fixed answers.
struct FakeNode {
    messages: mpsc::UnboundedSender<Message>,
    unreachable_reports: AtomicUsize,
    removal_reports: AtomicUsize,
    removed_members: Mutex<HashSet<u64>>,
    /// The chunks that this node sends as a snapshot's data. An error among them interrupts the transfer.
    snapshot_chunks: Mutex<Vec<Result<Bytes, String>>>,
    received_snapshots: Mutex<Vec<Received>>,
    /// For each snapshot that was sent: the receiver's ID, and whether the transfer succeeded.
    snapshot_reports: Mutex<Vec<(u64, bool)>>,
}

impl Handler for FakeNode {
    fn step(&self, message: Message) -> HandlerFuture<'_, ()> {
        self.messages.send(message).unwrap();
        Box::pin(async {})
    }

    fn report_unreachable(&self, _id: u64) {
        self.unreachable_reports.fetch_add(1, Ordering::Relaxed);
    }

    fn report_snapshot(&self, id: u64, was_received: bool) {
        self.snapshot_reports.lock().push((id, was_received));
    }

    fn open_snapshot(
        &self,
        message: Message,
        preferred_form: SnapshotForm,
    ) -> HandlerFuture<'_, Result<OutgoingSnapshot, String>> {
        let pieces = self.snapshot_chunks.lock().clone();
        let pieces = pieces
            .into_iter()
            .map(|piece| piece.map_err(io::Error::other));
        let snapshot = OutgoingSnapshot {
            message,
            form: preferred_form,
            body: Box::pin(tokio_stream::iter(pieces)),
        };
        Box::pin(async move { Ok(snapshot) })
    }

    fn receive_snapshot(
        &self,
        message: Message,
        form: SnapshotForm,
        mut body: SnapshotBody,
    ) -> HandlerFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let mut database = Vec::new();
            let read_result = loop {
                match body.next().await {
                    None => break Ok(()),
                    Some(Ok(piece)) => database.extend_from_slice(&piece),
                    Some(Err(error)) => break Err(error.to_string()),
                }
            };
            let outcome = read_result.clone().map(|()| database);
            self.received_snapshots
                .lock()
                .push((message, form, outcome));
            read_result
        })
    }

    fn report_self_removed(&self) {
        self.removal_reports.fetch_add(1, Ordering::Relaxed);
    }

    fn is_removed(&self, id: u64) -> bool {
        self.removed_members.lock().contains(&id)
    }

    fn members(&self) -> Vec<Member> {
        vec![Member {
            // The largest ID shows that all 64 bits survive the JSON encoding.
            id: u64::MAX,
            peer_urls: vec!["http://a:1".to_owned()],
            ..Member::default()
        }]
    }

    fn promote(
        &self,
        id: u64,
        token: Option<String>,
    ) -> HandlerFuture<'_, Result<Vec<Member>, Error>> {
        Box::pin(async move {
            match id {
                READY_LEARNER => Ok(self.members()),
                LEARNER_NEEDING_TOKEN if token.as_deref() == Some("a.1") => Ok(self.members()),
                LAGGING_LEARNER => Err(Error::LearnerNotReady),
                _ => Err(Error::MemberNotFound),
            }
        })
    }

    fn renew_lease(&self, id: i64) -> HandlerFuture<'_, Result<i64, Error>> {
        Box::pin(async move {
            match id {
                KNOWN_LEASE => Ok(60),
                _ => Err(Error::LeaseNotFound),
            }
        })
    }

    fn lease_time_to_live(
        &self,
        request: LeaseTimeToLiveRequest,
    ) -> HandlerFuture<'_, Result<LeaseTimeToLiveResponse, Error>> {
        Box::pin(async move {
            match request.id {
                KNOWN_LEASE => Ok(LeaseTimeToLiveResponse {
                    id: KNOWN_LEASE,
                    ttl: 30,
                    granted_ttl: 60,
                    ..LeaseTimeToLiveResponse::default()
                }),
                _ => Err(Error::LeaseNotFound),
            }
        })
    }

    fn hash_kv(&self, revision: i64) -> HandlerFuture<'_, Result<MemberHash, Error>> {
        Box::pin(async move {
            // The fake store is compacted at revision 5, and its current revision is 9.
            match revision {
                ..5 => Err(Error::Compacted),
                10.. => Err(Error::FutureRev),
                revision => Ok(MemberHash {
                    current: 9,
                    hash: 77,
                    compact_revision: 5,
                    revision,
                }),
            }
        })
    }

    fn versions(&self) -> String {
        "{\"etcdserver\":\"3.7.3\"}".to_owned()
    }

    fn downgrading(&self) -> bool {
        false
    }

    fn wall_clock(&self) -> String {
        "2026-01-01T00:00:00Z".to_owned()
    }
}

struct TestMember {
    transport: Arc<Transport>,
    node: Arc<FakeNode>,
    messages: mpsc::UnboundedReceiver<Message>,
    url: String,
    server: JoinHandle<()>,
}

impl Drop for TestMember {
    fn drop(&mut self) {
        self.transport.stop();
        self.server.abort();
    }
}

async fn start_member(member_id: u64, cluster_id: u64) -> TestMember {
    start_with_engine_format(member_id, cluster_id, ENGINE_FORMAT).await
}

async fn start_with_engine_format(
    member_id: u64,
    cluster_id: u64,
    engine_format: u32,
) -> TestMember {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let (sender, messages) = mpsc::unbounded_channel();
    let node = Arc::new(FakeNode {
        messages: sender,
        unreachable_reports: AtomicUsize::new(0),
        removal_reports: AtomicUsize::new(0),
        removed_members: Mutex::default(),
        snapshot_chunks: Mutex::default(),
        received_snapshots: Mutex::default(),
        snapshot_reports: Mutex::default(),
    });

    let config = Config {
        member_id,
        cluster_id,
        peer_urls: vec![url.clone()],
        version: Version::new(3, 7, 3),
        min_version: Version::new(3, 0, 0),
        read_timeout: Duration::from_secs(5),
        engine_format,
    };
    let tls = Tls::load("peer", tls::Options::default()).unwrap();
    let (write_timeout, source_address) = (Duration::from_secs(5), None);
    let client = Client::new(tls, write_timeout, source_address);
    let handler = Arc::clone(&node) as Arc<dyn Handler>;
    let transport = Transport::new(config, client, handler, tokio::runtime::Handle::current());

    let app = router(Arc::clone(&transport));
    let server = tokio::spawn(async move { axum::serve(listener, app).await.unwrap() });
    TestMember {
        transport,
        node,
        messages,
        url,
        server,
    }
}

/// Starts the members `a` and `b`, each with the other as its peer.
async fn connected_pair() -> (TestMember, TestMember) {
    let a = start_member(ID_A, CLUSTER_ID).await;
    let b = start_member(ID_B, CLUSTER_ID).await;
    a.transport.add_peer(ID_B, vec![b.url.clone()]);
    b.transport.add_peer(ID_A, vec![a.url.clone()]);
    (a, b)
}

/// A raft message of term 3. An append has one entry.
fn raft_message(kind: MessageType, from: u64, to: u64, index: u64) -> Message {
    Message {
        r#type: Some(kind as i32),
        from: Some(from),
        to: Some(to),
        term: Some(3),
        log_term: Some(3),
        index: Some(index),
        commit: Some(0),
        entries: match kind {
            MessageType::MsgApp => vec![Entry {
                r#type: Some(0),
                term: Some(3),
                index: Some(index + 1),
                data: Some("x".into()),
            }],
            _ => vec![],
        },
        ..Message::default()
    }
}

fn vote_request(from: u64, to: u64, index: u64) -> Message {
    raft_message(MessageType::MsgVote, from, to, index)
}

async fn wait_until(condition: &str, mut is_met: impl FnMut() -> bool) {
    let waited = timeout(TIMEOUT, async {
        while !is_met() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
    assert!(waited.await.is_ok(), "{condition} in time");
}

#[tokio::test]
async fn streams_deliver_messages_in_order() {
    let (mut a, mut b) = connected_pair().await;
    let transport_a = Arc::clone(&a.transport);
    let transport_b = Arc::clone(&b.transport);
    wait_until("streams", || {
        transport_a.active_since(ID_B).is_some() && transport_b.active_since(ID_A).is_some()
    })
    .await;
    // Appends use the append stream and heartbeat responses the message stream. Each must keep its order.
    for index in 0..200 {
        a.transport
            .send(vec![raft_message(MessageType::MsgApp, ID_A, ID_B, index)]);
        b.transport.send(vec![raft_message(
            MessageType::MsgHeartbeatResp,
            ID_B,
            ID_A,
            index,
        )]);
    }
    for index in 0..200 {
        let received = timeout(TIMEOUT, b.messages.recv()).await.unwrap().unwrap();
        assert_eq!(
            received,
            raft_message(MessageType::MsgApp, ID_A, ID_B, index)
        );
        let received = timeout(TIMEOUT, a.messages.recv()).await.unwrap().unwrap();
        assert_eq!(
            received,
            raft_message(MessageType::MsgHeartbeatResp, ID_B, ID_A, index)
        );
    }
}

#[tokio::test]
async fn messages_without_stream_are_posted_or_reported() {
    let a = start_member(ID_A, CLUSTER_ID).await;
    let mut b = start_member(ID_B, CLUSTER_ID).await;
    // b does not know a, so it opens no stream to a. The message must arrive as a POST instead.
    a.transport.add_peer(ID_B, vec![b.url.clone()]);
    a.transport.send(vec![vote_request(ID_A, ID_B, ANY_INDEX)]);
    let received = timeout(TIMEOUT, b.messages.recv()).await.unwrap().unwrap();
    assert_eq!(received, vote_request(ID_A, ID_B, ANY_INDEX));

    // Once b has stopped, the POST fails and raft gets a report.
    drop(b);
    a.transport
        .send(vec![vote_request(ID_A, ID_B, ANY_INDEX + 1)]);
    let node = Arc::clone(&a.node);
    wait_until("a report", || {
        node.unreachable_reports.load(Ordering::Relaxed) > 0
    })
    .await;
}

#[tokio::test]
async fn foreign_and_removed_members_are_rejected() {
    // A member of another cluster is refused, and never becomes active.
    let a = start_member(ID_A, CLUSTER_ID).await;
    let other_cluster = start_member(ID_B, OTHER_CLUSTER_ID).await;
    a.transport.add_peer(ID_B, vec![other_cluster.url.clone()]);
    other_cluster.transport.add_peer(ID_A, vec![a.url.clone()]);
    other_cluster
        .transport
        .send(vec![vote_request(ID_B, ID_A, ANY_INDEX)]);
    let node = Arc::clone(&other_cluster.node);
    wait_until("a refusal", || {
        node.unreachable_reports.load(Ordering::Relaxed) > 0
    })
    .await;
    assert!(a.transport.active_since(ID_B).is_none());

    // A removed member learns of its removal when it asks for a stream.
    let removed_id = 3;
    let removed = start_member(removed_id, CLUSTER_ID).await;
    a.node.removed_members.lock().insert(removed_id);
    removed.transport.add_peer(ID_A, vec![a.url.clone()]);
    let node = Arc::clone(&removed.node);
    wait_until("the removal is reported", || {
        node.removal_reports.load(Ordering::Relaxed) > 0
    })
    .await;
}

#[tokio::test]
async fn member_lease_and_promote_calls_round_trip() {
    let a = start_member(ID_A, CLUSTER_ID).await;
    // Each call must fall back from the first URL to the second.
    let urls = [UNREACHABLE_URL.to_owned(), a.url.clone()];
    let client = a.transport.client();
    assert_eq!(
        client.members(&urls).await,
        Ok((CLUSTER_ID, a.node.members()))
    );
    assert_eq!(client.version(&urls).await, Some(Version::new(3, 7, 3)));

    // The fake node renews its lease to 60 s, and reports a remaining TTL of 30 s.
    assert_eq!(client.renew_lease(&urls, KNOWN_LEASE).await, Ok(60));
    assert_eq!(
        client.renew_lease(&urls, UNKNOWN_LEASE).await,
        Err(Error::LeaseNotFound)
    );
    let request = |id| LeaseTimeToLiveRequest { id, keys: false };
    let ttl_response = client
        .lease_time_to_live(&urls, request(KNOWN_LEASE))
        .await
        .unwrap();
    assert_eq!((ttl_response.ttl, ttl_response.granted_ttl), (30, 60));
    assert!(
        ttl_response.header.is_some(),
        "an etcd member crashes if the header is missing"
    );
    let ttl_response = client
        .lease_time_to_live(&urls, request(UNKNOWN_LEASE))
        .await;
    assert_eq!(ttl_response, Err(Error::LeaseNotFound));

    // The fake leader promotes one learner only with the token "a.1". Its errors must arrive unchanged.
    let no_token = None;
    assert_eq!(
        client.promote(&urls, READY_LEARNER, no_token).await,
        Ok(a.node.members())
    );
    assert_eq!(
        client
            .promote(&urls, LEARNER_NEEDING_TOKEN, Some("a.1"))
            .await,
        Ok(a.node.members())
    );
    assert_eq!(
        client.promote(&urls, LAGGING_LEARNER, no_token).await,
        Err(Error::LearnerNotReady)
    );
    assert_eq!(
        client.promote(&urls, UNKNOWN_MEMBER, no_token).await,
        Err(Error::MemberNotFound)
    );
    let only_unreachable = &urls[..1];
    assert!(client.members(only_unreachable).await.is_err());
}

#[tokio::test]
async fn members_are_added_from_any_thread() {
    let a = start_member(ID_A, CLUSTER_ID).await;
    let mut b = start_member(ID_B, CLUSTER_ID).await;
    let transport = Arc::clone(&a.transport);
    let url = b.url.clone();
    // This thread has no tokio runtime, like the node's own threads.
    let added = std::thread::spawn(move || transport.add_peer(ID_B, vec![url]));
    added.join().unwrap();
    a.transport.send(vec![vote_request(ID_A, ID_B, ANY_INDEX)]);
    assert!(timeout(TIMEOUT, b.messages.recv()).await.unwrap().is_some());
}

fn snapshot_message() -> Message {
    let metadata = SnapshotMetadata {
        index: Some(40),
        term: Some(3),
        ..SnapshotMetadata::default()
    };
    Message {
        snapshot: Some(Snapshot {
            data: Some("{}".into()),
            metadata: Some(metadata),
        }),
        ..raft_message(MessageType::MsgSnap, ID_A, ID_B, 0)
    }
}

#[tokio::test]
async fn snapshot_is_sent_with_its_state() {
    let (a, b) = connected_pair().await;
    let pieces: Vec<Bytes> = (0..100u8).map(|n| vec![n; 70_000].into()).collect();
    *a.node.snapshot_chunks.lock() = pieces.iter().cloned().map(Ok).collect();
    a.transport.send(vec![snapshot_message()]);
    let sender = Arc::clone(&a.node);
    wait_until("a report", || !sender.snapshot_reports.lock().is_empty()).await;
    assert_eq!(*a.node.snapshot_reports.lock(), [(ID_B, SUCCEEDED)]);
    // Both members have the same engine format, so the state arrives as engine files.
    let received = b.node.received_snapshots.lock().clone();
    assert_eq!(
        received,
        [(
            snapshot_message(),
            SnapshotForm::EngineFiles,
            Ok(pieces.concat())
        )]
    );
}

#[tokio::test]
async fn other_engine_format_gets_database_snapshot() {
    let a = start_member(ID_A, CLUSTER_ID).await;
    let b = start_with_engine_format(ID_B, CLUSTER_ID, OTHER_ENGINE_FORMAT).await;
    a.transport.add_peer(ID_B, vec![b.url.clone()]);
    *a.node.snapshot_chunks.lock() = vec![Ok("any data".into())];
    a.transport.send(vec![snapshot_message()]);
    let sender = Arc::clone(&a.node);
    wait_until("a report", || !sender.snapshot_reports.lock().is_empty()).await;
    assert_eq!(*a.node.snapshot_reports.lock(), [(ID_B, SUCCEEDED)]);
    let (_, form, _) = b.node.received_snapshots.lock()[0].clone();
    assert_eq!(form, SnapshotForm::Database);
}

#[tokio::test]
async fn failed_url_falls_back_to_next() {
    let a = start_member(ID_A, CLUSTER_ID).await;
    let b = start_member(ID_B, CLUSTER_ID).await;
    // A peer URL may have a query, which must not break the request's path.
    let reachable = format!("{}?zone=b", b.url);
    let urls = vec![UNREACHABLE_URL.to_owned(), reachable];
    a.transport.add_peer(ID_B, urls);
    let sender = Arc::clone(&a.node);
    // The first snapshot goes to the unreachable URL and fails. The second uses the next URL and succeeds.
    for attempts in 1..=2 {
        a.transport.send(vec![snapshot_message()]);
        wait_until("a report", || {
            sender.snapshot_reports.lock().len() == attempts
        })
        .await;
    }
    assert_eq!(
        *a.node.snapshot_reports.lock(),
        [(ID_B, FAILED), (ID_B, SUCCEEDED)]
    );
}

#[tokio::test]
async fn unknown_sender_is_added_as_peer() {
    let mut new_member = start_member(ID_A, CLUSTER_ID).await;
    let old_member = start_member(ID_B, CLUSTER_ID).await;
    // Only the new member knows the other. Its request for a stream must make the old member add it as a peer.
    new_member
        .transport
        .add_peer(ID_B, vec![old_member.url.clone()]);
    let old_transport = Arc::clone(&old_member.transport);
    wait_until("a stream from the new member", || {
        old_transport.active_since(ID_A).is_some()
    })
    .await;
    old_member.transport.send(vec![raft_message(
        MessageType::MsgAppResp,
        ID_B,
        ID_A,
        ANY_INDEX,
    )]);
    let received = timeout(TIMEOUT, new_member.messages.recv()).await.unwrap();
    assert_eq!(
        received,
        Some(raft_message(MessageType::MsgAppResp, ID_B, ID_A, ANY_INDEX))
    );
}

#[tokio::test]
async fn interrupted_snapshot_fails_on_both_sides() {
    let (a, b) = connected_pair().await;
    // Reading the snapshot fails after 7 MB, which is enough for the receiver to have begun reading it.
    let mut truncated = vec![Ok(Bytes::from(vec![1; 70_000])); 100];
    truncated.push(Err("a disk error".to_owned()));
    *a.node.snapshot_chunks.lock() = truncated;
    a.transport.send(vec![snapshot_message()]);
    let sender = Arc::clone(&a.node);
    wait_until("a report", || !sender.snapshot_reports.lock().is_empty()).await;
    assert_eq!(*a.node.snapshot_reports.lock(), [(ID_B, FAILED)]);
    let receiver = Arc::clone(&b.node);
    wait_until("the receiver's outcome", || {
        !receiver.received_snapshots.lock().is_empty()
    })
    .await;
    let (_, _, state) = b.node.received_snapshots.lock()[0].clone();
    assert!(state.is_err());
}

#[tokio::test]
async fn invalid_snapshot_request_is_refused() {
    use axum::body::Body;
    let a = start_member(ID_A, CLUSTER_ID).await;
    let mut headers = http::HeaderMap::new();
    let post_for_status = async |headers: &http::HeaderMap, body: Vec<u8>| {
        let (status, _) = crate::snapshot::receive(&a.transport, headers, Body::from(body)).await;
        status.as_u16()
    };
    let with_length_prefix = |message: &Message| {
        let encoded = prost::Message::encode_to_vec(message);
        [&(encoded.len() as u64).to_be_bytes()[..], &encoded].concat()
    };

    // A truncated length, a message that is too long, and one that cannot be decoded.
    assert_eq!(post_for_status(&headers, vec![0; 5]).await, 400);
    assert_eq!(post_for_status(&headers, vec![0xff; 64]).await, 400);
    let undecodable = [&3u64.to_be_bytes()[..], &[0xff; 3]].concat();
    assert_eq!(post_for_status(&headers, undecodable).await, 400);

    // A message that is not a snapshot gets 405 (Method Not Allowed). A snapshot in another engine format gets 400.
    let heartbeat = raft_message(MessageType::MsgHeartbeat, ID_B, ID_A, 0);
    assert_eq!(
        post_for_status(&headers, with_length_prefix(&heartbeat)).await,
        405
    );
    headers.insert(
        crate::client::ENGINE_FORMAT_HEADER,
        OTHER_ENGINE_FORMAT.into(),
    );
    assert_eq!(
        post_for_status(&headers, with_length_prefix(&snapshot_message())).await,
        400
    );
    assert!(a.node.received_snapshots.lock().is_empty());
}

#[tokio::test]
async fn hash_kv_answers_only_own_cluster() {
    let a = start_member(ID_A, CLUSTER_ID).await;
    let client = a.transport.client();
    let urls = [UNREACHABLE_URL.to_owned(), a.url.clone()];
    // The fake store is compacted at revision 5 and is at revision 9, so revision 7 has a hash (always 77).
    let hash = client.hash_kv(CLUSTER_ID, &urls, 7, TIMEOUT).await.unwrap();
    assert_eq!((hash.current, hash.hash), (9, 77));
    assert_eq!((hash.compact_revision, hash.revision), (5, 7));

    // The member refuses a compacted revision, a future one and another cluster, each with its own error.
    let hash_error = async |cluster, revision| {
        client
            .hash_kv(cluster, &urls[1..], revision, TIMEOUT)
            .await
            .unwrap_err()
    };
    assert_eq!(hash_error(CLUSTER_ID, 4).await, HashError::Compacted);
    assert_eq!(hash_error(CLUSTER_ID, 10).await, HashError::FutureRevision);
    assert_eq!(
        hash_error(OTHER_CLUSTER_ID, 7).await,
        HashError::ClusterMismatch
    );
    let unreachable = client
        .hash_kv(CLUSTER_ID, &urls[..1], 7, TIMEOUT)
        .await
        .unwrap_err();
    assert!(
        matches!(unreachable, HashError::NoAnswer(_)),
        "{unreachable}"
    );
}
