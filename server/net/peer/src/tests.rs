//! Two members on loopback.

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

/// The message, and the state or why it broke off.
type Received = (Message, SnapshotForm, Result<Vec<u8>, String>);

struct FakeNode {
    messages: mpsc::UnboundedSender<Message>,
    unreachable: AtomicUsize,
    was_removed: AtomicUsize,
    removed: Mutex<HashSet<u64>>,
    /// The database to be sent; an error in the middle when it is cut off.
    database: Mutex<Vec<Result<Bytes, String>>>,
    /// The snapshots that came.
    received: Mutex<Vec<Received>>,
    /// How the ones that were sent ended.
    sent: Mutex<Vec<(u64, bool)>>,
}

impl Handler for FakeNode {
    fn step(&self, message: Message) -> HandlerFuture<'_, ()> {
        self.messages.send(message).unwrap();
        Box::pin(async {})
    }

    fn report_unreachable(&self, _id: u64) {
        self.unreachable.fetch_add(1, Ordering::Relaxed);
    }

    fn report_snapshot(&self, id: u64, ok: bool) {
        self.sent.lock().push((id, ok));
    }

    fn open_snapshot(
        &self,
        message: Message,
        best: SnapshotForm,
    ) -> HandlerFuture<'_, Result<OutgoingSnapshot, String>> {
        let pieces = self.database.lock().clone();
        let pieces = pieces
            .into_iter()
            .map(|piece| piece.map_err(io::Error::other));
        let snapshot = OutgoingSnapshot {
            message,
            form: best,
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
            let read = loop {
                match body.next().await {
                    None => break Ok(()),
                    Some(Ok(piece)) => database.extend_from_slice(&piece),
                    Some(Err(error)) => break Err(error.to_string()),
                }
            };
            let outcome = read.clone().map(|()| database);
            self.received.lock().push((message, form, outcome));
            read
        })
    }

    fn removed(&self) {
        self.was_removed.fetch_add(1, Ordering::Relaxed);
    }

    fn is_removed(&self, id: u64) -> bool {
        self.removed.lock().contains(&id)
    }

    fn members(&self) -> Vec<Member> {
        vec![Member {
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
                1 => Ok(self.members()),
                4 if token.as_deref() == Some("a.1") => Ok(self.members()),
                2 => Err(Error::LearnerNotReady),
                _ => Err(Error::MemberNotFound),
            }
        })
    }

    fn renew_lease(&self, id: i64) -> HandlerFuture<'_, Result<i64, Error>> {
        Box::pin(async move {
            match id {
                7 => Ok(60),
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
                7 => Ok(LeaseTimeToLiveResponse {
                    id: 7,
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
    start_with_format(member_id, cluster_id, 1).await
}

async fn start_with_format(member_id: u64, cluster_id: u64, engine_format: u32) -> TestMember {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let (sender, messages) = mpsc::unbounded_channel();
    let node = Arc::new(FakeNode {
        messages: sender,
        unreachable: AtomicUsize::new(0),
        was_removed: AtomicUsize::new(0),
        removed: Mutex::default(),
        database: Mutex::default(),
        received: Mutex::default(),
        sent: Mutex::default(),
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
    let client = Client::new(tls, Duration::from_secs(5), None);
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

async fn connected_pair() -> (TestMember, TestMember) {
    let a = start_member(1, CLUSTER_ID).await;
    let b = start_member(2, CLUSTER_ID).await;
    a.transport.add_peer(2, vec![b.url.clone()]);
    b.transport.add_peer(1, vec![a.url.clone()]);
    (a, b)
}

/// A raft message of term 3. An append has one entry.
fn message(kind: MessageType, from: u64, to: u64, index: u64) -> Message {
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
    let to_b = Arc::clone(&a.transport);
    let to_a = Arc::clone(&b.transport);
    wait_until("streams", || {
        to_b.active_since(2).is_some() && to_a.active_since(1).is_some()
    })
    .await;
    for index in 0..200 {
        a.transport
            .send(vec![message(MessageType::MsgApp, 1, 2, index)]);
        b.transport
            .send(vec![message(MessageType::MsgHeartbeatResp, 2, 1, index)]);
    }
    for index in 0..200 {
        let received = timeout(TIMEOUT, b.messages.recv()).await.unwrap().unwrap();
        assert_eq!(received, message(MessageType::MsgApp, 1, 2, index));
        let received = timeout(TIMEOUT, a.messages.recv()).await.unwrap().unwrap();
        assert_eq!(
            received,
            message(MessageType::MsgHeartbeatResp, 2, 1, index)
        );
    }
}

#[tokio::test]
async fn messages_without_stream_are_posted_or_reported() {
    let a = start_member(1, CLUSTER_ID).await;
    let mut b = start_member(2, CLUSTER_ID).await;
    // b does not know a, so it opens no stream at it.
    a.transport.add_peer(2, vec![b.url.clone()]);
    a.transport
        .send(vec![message(MessageType::MsgVote, 1, 2, 5)]);
    let received = timeout(TIMEOUT, b.messages.recv()).await.unwrap().unwrap();
    assert_eq!(received, message(MessageType::MsgVote, 1, 2, 5));
    drop(b);
    a.transport
        .send(vec![message(MessageType::MsgVote, 1, 2, 6)]);
    let node = Arc::clone(&a.node);
    wait_until("a report", || node.unreachable.load(Ordering::Relaxed) > 0).await;
}

#[tokio::test]
async fn foreign_and_removed_members_are_rejected() {
    let a = start_member(1, CLUSTER_ID).await;
    let other_cluster = start_member(2, OTHER_CLUSTER_ID).await;
    a.transport.add_peer(2, vec![other_cluster.url.clone()]);
    other_cluster.transport.add_peer(1, vec![a.url.clone()]);
    other_cluster
        .transport
        .send(vec![message(MessageType::MsgVote, 2, 1, 5)]);
    let node = Arc::clone(&other_cluster.node);
    wait_until("a refusal", || node.unreachable.load(Ordering::Relaxed) > 0).await;
    assert!(a.transport.active_since(2).is_none());

    let removed = start_member(3, CLUSTER_ID).await;
    a.node.removed.lock().insert(3);
    removed.transport.add_peer(1, vec![a.url.clone()]);
    let node = Arc::clone(&removed.node);
    wait_until("the removal is reported", || {
        node.was_removed.load(Ordering::Relaxed) > 0
    })
    .await;
}

#[tokio::test]
async fn member_lease_and_promote_calls_round_trip() {
    let a = start_member(1, CLUSTER_ID).await;
    // The first URL is unreachable.
    let urls = ["http://127.0.0.1:1".to_owned(), a.url.clone()];
    let client = a.transport.client();
    assert_eq!(
        client.members(&urls).await,
        Ok((CLUSTER_ID, a.node.members()))
    );
    assert_eq!(client.version(&urls).await, Some(Version::new(3, 7, 3)));

    // The fake node knows only lease 7.
    assert_eq!(client.renew_lease(&urls, 7).await, Ok(60));
    assert_eq!(
        client.renew_lease(&urls, 8).await,
        Err(Error::LeaseNotFound)
    );
    let request = |id| LeaseTimeToLiveRequest { id, keys: false };
    let ttl_response = client.lease_time_to_live(&urls, request(7)).await.unwrap();
    assert_eq!((ttl_response.ttl, ttl_response.granted_ttl), (30, 60));
    assert!(
        ttl_response.header.is_some(),
        "etcd ends itself without one"
    );
    let ttl_response = client.lease_time_to_live(&urls, request(8)).await;
    assert_eq!(ttl_response, Err(Error::LeaseNotFound));

    // It promotes member 1, and member 4 with a token. Member 2 is not ready, and member 3 does not exist.
    assert_eq!(client.promote(&urls, 1, None).await, Ok(a.node.members()));
    assert_eq!(
        client.promote(&urls, 4, Some("a.1")).await,
        Ok(a.node.members())
    );
    assert_eq!(
        client.promote(&urls, 2, None).await,
        Err(Error::LearnerNotReady)
    );
    assert_eq!(
        client.promote(&urls, 3, None).await,
        Err(Error::MemberNotFound)
    );
    assert!(client.members(&urls[..1]).await.is_err());
}

#[tokio::test]
async fn members_are_added_from_any_thread() {
    let a = start_member(1, CLUSTER_ID).await;
    let mut b = start_member(2, CLUSTER_ID).await;
    let transport = Arc::clone(&a.transport);
    let url = b.url.clone();
    let added = std::thread::spawn(move || transport.add_peer(2, vec![url]));
    added.join().unwrap();
    a.transport
        .send(vec![message(MessageType::MsgVote, 1, 2, 5)]);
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
        ..message(MessageType::MsgSnap, 1, 2, 0)
    }
}

#[tokio::test]
async fn snapshot_is_sent_with_its_state() {
    let (a, b) = connected_pair().await;
    let pieces: Vec<Bytes> = (0..100u8).map(|n| vec![n; 70_000].into()).collect();
    *a.node.database.lock() = pieces.iter().cloned().map(Ok).collect();
    a.transport.send(vec![snapshot_message()]);
    let sender = Arc::clone(&a.node);
    wait_until("a report", || !sender.sent.lock().is_empty()).await;
    assert_eq!(*a.node.sent.lock(), [(2, true)]);
    let received = b.node.received.lock().clone();
    let files = SnapshotForm::EngineFiles;
    assert_eq!(received, [(snapshot_message(), files, Ok(pieces.concat()))]);
}

#[tokio::test]
async fn other_engine_format_gets_database_snapshot() {
    let a = start_member(1, CLUSTER_ID).await;
    let b = start_with_format(2, CLUSTER_ID, 2).await;
    a.transport.add_peer(2, vec![b.url.clone()]);
    *a.node.database.lock() = vec![Ok("all".into())];
    a.transport.send(vec![snapshot_message()]);
    let sender = Arc::clone(&a.node);
    wait_until("a report", || !sender.sent.lock().is_empty()).await;
    assert_eq!(*a.node.sent.lock(), [(2, true)]);
    assert_eq!(b.node.received.lock()[0].1, SnapshotForm::Database);
}

#[tokio::test]
async fn failed_url_falls_back_to_next() {
    let a = start_member(1, CLUSTER_ID).await;
    let b = start_member(2, CLUSTER_ID).await;
    let reachable = format!("{}?zone=b", b.url);
    let urls = vec!["http://127.0.0.1:1".to_owned(), reachable];
    a.transport.add_peer(2, urls);
    let sender = Arc::clone(&a.node);
    for sent in 1..=2 {
        a.transport.send(vec![snapshot_message()]);
        wait_until("a report", || sender.sent.lock().len() == sent).await;
    }
    assert_eq!(*a.node.sent.lock(), [(2, false), (2, true)]);
}

#[tokio::test]
async fn unknown_sender_is_added_as_peer() {
    let mut new = start_member(1, CLUSTER_ID).await;
    let old = start_member(2, CLUSTER_ID).await;
    new.transport.add_peer(2, vec![old.url.clone()]);
    let old_transport = Arc::clone(&old.transport);
    wait_until("an introduction", || {
        old_transport.active_since(1).is_some()
    })
    .await;
    old.transport
        .send(vec![message(MessageType::MsgAppResp, 2, 1, 5)]);
    let received = timeout(TIMEOUT, new.messages.recv()).await.unwrap();
    assert_eq!(received, Some(message(MessageType::MsgAppResp, 2, 1, 5)));
}

#[tokio::test]
async fn interrupted_snapshot_fails_on_both_sides() {
    let (a, b) = connected_pair().await;
    // Enough that some of it is on its way before the end.
    let mut truncated = vec![Ok(Bytes::from(vec![1; 70_000])); 100];
    truncated.push(Err("the disk".to_owned()));
    *a.node.database.lock() = truncated;
    a.transport.send(vec![snapshot_message()]);
    let sender = Arc::clone(&a.node);
    wait_until("a report", || !sender.sent.lock().is_empty()).await;
    assert_eq!(*a.node.sent.lock(), [(2, false)]);
    let receiver = Arc::clone(&b.node);
    wait_until("the receiver's outcome", || {
        !receiver.received.lock().is_empty()
    })
    .await;
    assert!(b.node.received.lock()[0].2.is_err());
}

#[tokio::test]
async fn invalid_snapshot_request_is_refused() {
    use axum::body::Body;
    let a = start_member(1, CLUSTER_ID).await;
    let mut headers = http::HeaderMap::new();
    let post = async |headers: &http::HeaderMap, body: Vec<u8>| {
        let (status, text) =
            crate::snapshot::receive(&a.transport, headers, Body::from(body)).await;
        (status.as_u16(), text)
    };
    let framed = |message: &Message| {
        let encoded = prost::Message::encode_to_vec(message);
        [&(encoded.len() as u64).to_be_bytes()[..], &encoded].concat()
    };

    // A truncated length, a message that is too long, and one that cannot be decoded.
    assert_eq!(post(&headers, vec![0; 5]).await.0, 400);
    assert_eq!(post(&headers, vec![0xff; 64]).await.0, 400);
    assert_eq!(
        post(&headers, [&[0; 7][..], &[3, 0xff, 0xff, 0xff]].concat())
            .await
            .0,
        400
    );

    let other = message(MessageType::MsgHeartbeat, 2, 1, 0);
    assert_eq!(post(&headers, framed(&other)).await.0, 405);
    headers.insert(crate::client::ENGINE_FORMAT, 2.into());
    assert_eq!(post(&headers, framed(&snapshot_message())).await.0, 400);
    assert!(a.node.received.lock().is_empty());
}

#[tokio::test]
async fn hash_kv_answers_only_own_cluster() {
    let a = start_member(1, CLUSTER_ID).await;
    let client = a.transport.client();
    let urls = ["http://127.0.0.1:1".to_owned(), a.url.clone()];
    let hash = client.hash_kv(CLUSTER_ID, &urls, 7, TIMEOUT).await.unwrap();
    assert_eq!((hash.current, hash.hash), (9, 77));
    assert_eq!((hash.compact_revision, hash.revision), (5, 7));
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
