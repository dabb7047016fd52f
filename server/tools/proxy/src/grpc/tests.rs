//! The proxy between real clients and a fake member.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicI64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use axum::{Router, extract::Request, response::Response};
use futures::StreamExt;
use http::HeaderMap;
use prost::Message;
use proto::{
    etcdserverpb::{
        RangeRequest, RangeResponse, ResponseHeader, WatchCreateRequest, WatchRequest,
        WatchResponse, kv_client::KvClient, watch_client::WatchClient, watch_request::RequestUnion,
    },
    mvccpb::{Event, KeyValue},
};
use tls::Tls;
use tokio::{
    net::TcpListener,
    sync::{mpsc, watch},
    task::JoinSet,
    time::{sleep, timeout},
};
use tokio_stream::wrappers::{ReceiverStream, WatchStream};
use tonic::{Status, Streaming, server::Grpc as Server, transport::Endpoint};
use tonic_prost::ProstCodec;
use tower::{ServiceExt, service_fn};

use super::{AdvertiseOptions, GrpcOptions, GrpcProxy, MemberOptions, call, watch::NO_WATCHER};

/// How long anything may take on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The start revision of a watcher that wants only future events.
const FROM_NOW: i64 = 0;
/// The size of event values where it does not matter.
const SMALL_VALUE_BYTES: usize = 1;

/// A fake member that starts at revision 1. Each revision has one event on the key "k", with a value of `value_bytes`.
struct FakeMember {
    value_bytes: usize,
    /// The current revision. Raising it sends the events up to that revision to all watches.
    revision: watch::Sender<i64>,
    /// Sending on this channel breaks all open watches.
    break_watches: watch::Sender<()>,
    /// The compact revision.
    compacted: AtomicI64,
    /// Number of watches requested.
    watches_created: AtomicUsize,
}

fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader {
        revision,
        ..ResponseHeader::default()
    })
}

impl FakeMember {
    fn new(value_bytes: usize) -> Arc<Self> {
        Arc::new(Self {
            value_bytes,
            revision: watch::channel(1).0,
            break_watches: watch::channel(()).0,
            compacted: AtomicI64::new(0),
            watches_created: AtomicUsize::new(0),
        })
    }

    fn event(&self, revision: i64) -> Event {
        let kv = KeyValue {
            key: "k".into(),
            mod_revision: revision,
            value: vec![0; self.value_bytes].into(),
            ..KeyValue::default()
        };
        Event {
            kv: Some(kv),
            ..Event::default()
        }
    }

    /// Serves watches. Any other call gets an empty range response with the current revision.
    async fn serve(self: Arc<Self>, request: Request) -> Response {
        if request.uri().path() != "/etcdserverpb.Watch/Watch" {
            return call::reply(&RangeResponse {
                header: header(*self.revision.borrow()),
                ..RangeResponse::default()
            });
        }
        let service = service_fn(move |requests: tonic::Request<Streaming<WatchRequest>>| {
            let responses = Arc::clone(&self).watch(requests.into_inner());
            std::future::ready(Ok::<_, Status>(tonic::Response::new(responses)))
        });
        let mut server = Server::new(ProstCodec::<WatchResponse, WatchRequest>::default());
        server
            .streaming(service, request)
            .await
            .map(axum::body::Body::new)
    }

    /// Serves a stream with one watch: confirms it, then sends events until it is broken or the client leaves.
    fn watch(
        self: Arc<Self>,
        mut requests: Streaming<WatchRequest>,
    ) -> ReceiverStream<Result<WatchResponse, Status>> {
        self.watches_created.fetch_add(1, Ordering::Relaxed);
        let (responses, receiver) = mpsc::channel(1);
        tokio::spawn(async move {
            let create = requests.message().await.ok().flatten().unwrap();
            let Some(RequestUnion::CreateRequest(create)) = create.request_union else {
                panic!("no watch is asked for")
            };

            let created = WatchResponse {
                header: header(*self.revision.borrow()),
                created: true,
                ..WatchResponse::default()
            };
            responses.send(Ok(created)).await.unwrap();

            let compact_revision = self.compacted.load(Ordering::Relaxed);
            if create.start_revision < compact_revision {
                let compacted = WatchResponse {
                    canceled: true,
                    compact_revision,
                    ..WatchResponse::default()
                };
                responses.send(Ok(compacted)).await.unwrap();
                return;
            }

            let mut break_watches = self.break_watches.subscribe();
            let mut revisions = WatchStream::new(self.revision.subscribe());
            let mut next_revision = create.start_revision;
            let sending = async {
                while let Some(revision) = revisions.next().await {
                    while next_revision <= revision {
                        let response = WatchResponse {
                            header: header(revision),
                            events: vec![self.event(next_revision)],
                            ..WatchResponse::default()
                        };
                        if responses.send(Ok(response)).await.is_err() {
                            return;
                        }
                        next_revision += 1;
                    }
                }
            };

            tokio::select! {
                () = sending => {}
                _ = break_watches.changed() => {
                    let _ = responses.send(Err(Status::unavailable("the member ends"))).await;
                }
                // The watch also ends when the proxy sends another request or closes the stream.
                _ = requests.message() => {}
            }
        });
        ReceiverStream::new(receiver)
    }
}

/// Serves `router` on a free local port, and returns the address.
async fn listen(router: Router, tasks: &mut JoinSet<()>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tasks.spawn(async move { axum::serve(listener, router).await.unwrap() });
    address
}

/// Starts a proxy in front of `member`. Returns the proxy, its endpoint, and the tasks that serve both.
async fn start_proxy(member: &Arc<FakeMember>) -> (GrpcProxy, Endpoint, JoinSet<()>) {
    let mut tasks = JoinSet::new();
    let served = Arc::clone(member);
    let serve = move |request| Arc::clone(&served).serve(request);
    let address = listen(Router::new().fallback(serve), &mut tasks).await;
    let proxy = new_proxy(vec![address.to_string()]);
    let address = listen(
        proxy.router(|unwrapped| unwrapped, Router::new()),
        &mut tasks,
    )
    .await;
    let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
    (proxy, endpoint, tasks)
}

/// A proxy without namespace, leasing or ordering. It sends requests of up to 1 MiB.
fn new_proxy(endpoints: Vec<String>) -> GrpcProxy {
    let proxy = GrpcProxy::new(&GrpcOptions {
        members: MemberOptions {
            endpoints,
            secure: false,
            tls: Tls::load("test", tls::Options::default()).unwrap(),
            keepalive_time: None,
            keepalive_timeout: TIMEOUT,
            keepalive_while_idle: false,
            max_send_bytes: 1 << 20,
            max_recv_bytes: 1 << 30,
        },
        namespace: String::new(),
        leasing_prefix: String::new(),
        monotonic_reads: false,
        advertised: AdvertiseOptions::default(),
    });
    proxy.unwrap()
}

/// A client's watcher of the fake member's key "k".
struct Watcher {
    _requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
}

impl Watcher {
    /// Creates a watcher on its own connection, because a client that does not read blocks a whole connection.
    async fn new(proxy_endpoint: &Endpoint, start_revision: i64) -> Self {
        let (requests, receiver) = mpsc::channel(1);
        let create = WatchCreateRequest {
            key: "k".into(),
            start_revision,
            ..WatchCreateRequest::default()
        };
        let request = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        };
        requests.send(request).await.unwrap();
        let mut client = WatchClient::new(proxy_endpoint.connect().await.unwrap())
            .max_decoding_message_size(1 << 30);
        let responses = client.watch(ReceiverStream::new(receiver)).await.unwrap();
        let mut watcher = Self {
            _requests: requests,
            responses: responses.into_inner(),
        };
        let created = watcher.next().await;
        assert!(
            created.created && created.watch_id != NO_WATCHER,
            "{created:?}"
        );
        watcher
    }

    async fn next(&mut self) -> WatchResponse {
        timeout(TIMEOUT, self.responses.message())
            .await
            .unwrap()
            .unwrap()
            .unwrap()
    }

    /// Expects the events of all revisions from `from` to `until`, in order.
    async fn expect_revisions(&mut self, from: i64, until: i64) {
        let mut expected_revision = from;
        while expected_revision <= until {
            for event in self.next().await.events {
                assert_eq!(event.kv.unwrap().mod_revision, expected_revision);
                expected_revision += 1;
            }
        }
    }
}

#[tokio::test]
async fn watchers_of_one_key_share_one_watch() {
    let member = FakeMember::new(SMALL_VALUE_BYTES);
    let (proxy, proxy_endpoint, _tasks) = start_proxy(&member).await;
    // Twenty watchers cause only one watch on the member.
    let mut watchers = Vec::new();
    for _ in 0..20 {
        watchers.push(Watcher::new(&proxy_endpoint, FROM_NOW).await);
    }
    assert_eq!(member.watches_created.load(Ordering::Relaxed), 1);

    // The member started at revision 1, so each watcher gets the events from revision 2 on.
    member.revision.send_replace(100);
    for watcher in &mut watchers {
        watcher.expect_revisions(2, 100).await;
    }

    // A watcher that starts in the past has its own watch until it has caught up.
    let mut late = Watcher::new(&proxy_endpoint, 50).await;
    late.expect_revisions(50, 100).await;
    assert_eq!(member.watches_created.load(Ordering::Relaxed), 2);
    member.revision.send_replace(101);
    for watcher in watchers.iter_mut().chain([&mut late]) {
        watcher.expect_revisions(101, 101).await;
    }
    let coalesced_count = proxy.0.shared_watches.coalescing_stats().watchers;
    assert_eq!(
        coalesced_count,
        watchers.len(),
        "all but one need no watch of their own"
    );
    drop((watchers, late));

    let all_watches_end = async {
        while !proxy.0.shared_watches.is_empty() {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TIMEOUT, all_watches_end)
        .await
        .expect("feeds end when their clients disconnect");
}

#[tokio::test]
async fn slow_watcher_falls_behind_without_losing_events() {
    // About 400 events of 100 KiB are far more than the proxy buffers for a client that does not read.
    let member = FakeMember::new(100 << 10);
    let (_proxy, proxy_endpoint, _tasks) = start_proxy(&member).await;
    let mut fast = Watcher::new(&proxy_endpoint, FROM_NOW).await;
    let mut slow = Watcher::new(&proxy_endpoint, FROM_NOW).await;
    for revision in 2..=400 {
        member.revision.send_replace(revision);
        fast.expect_revisions(revision, revision).await;
    }
    // The slow watcher reads for the first time, and still gets every event.
    slow.expect_revisions(2, 400).await;
}

#[tokio::test]
async fn broken_watch_resumes_at_next_revision() {
    let member = FakeMember::new(SMALL_VALUE_BYTES);
    let (_proxy, proxy_endpoint, _tasks) = start_proxy(&member).await;
    let mut watcher = Watcher::new(&proxy_endpoint, FROM_NOW).await;
    // Each round has ten revisions, and the member's watch breaks after five. The first event has revision 2.
    for round in 0..5 {
        let first = round * 10 + 2;
        member.revision.send_replace(first + 4);
        watcher.expect_revisions(first, first + 4).await;
        member.break_watches.send_replace(());
        member.revision.send_replace(first + 9);
        watcher.expect_revisions(first + 5, first + 9).await;
    }
    assert!(member.watches_created.load(Ordering::Relaxed) > 1);
}

/// A restarted watch begins at the oldest revision that its watchers still need.
#[tokio::test]
async fn watchers_past_the_compact_revision_continue() {
    let member = FakeMember::new(SMALL_VALUE_BYTES);
    let (_proxy, proxy_endpoint, _tasks) = start_proxy(&member).await;
    // Two watchers that start at the future revisions 10 and 50 share one watch.
    let mut early = Watcher::new(&proxy_endpoint, 10).await;
    let mut late = Watcher::new(&proxy_endpoint, 50).await;
    assert_eq!(member.watches_created.load(Ordering::Relaxed), 1);
    // The watch restarts after a compaction at 20. That cancels only the watcher that needs revision 10.
    member.compacted.store(20, Ordering::Relaxed);
    member.break_watches.send_replace(());
    let compacted = early.next().await;
    assert!(
        compacted.canceled && compacted.compact_revision == 20,
        "{compacted:?}"
    );
    // The shared watch has moved on to revision 50, so a new watcher from 30 needs its own.
    let mut middle = Watcher::new(&proxy_endpoint, 30).await;
    member.revision.send_replace(60);
    middle.expect_revisions(30, 60).await;
    late.expect_revisions(50, 60).await;
}

#[tokio::test]
async fn invalid_calls_fail_with_grpc_go_messages() {
    let member = FakeMember::new(SMALL_VALUE_BYTES);
    let (proxy, _proxy_endpoint, _tasks) = start_proxy(&member).await;
    let send = async |path: &str, framed: Vec<u8>| {
        let request = Request::builder()
            .uri(path)
            .header("content-type", "application/grpc")
            .body(axum::body::Body::from(framed))
            .unwrap();
        let router = proxy.router(|unwrapped| unwrapped, Router::new());
        let response = router.oneshot(request).await.unwrap();
        Status::from_header_map(response.headers()).unwrap()
    };

    // Five zero bytes are an empty gRPC message.
    let unknown = send("/grpc.health.v1.Health/Check", vec![0; 5]).await;
    assert_eq!(unknown.message(), "unknown service grpc.health.v1.Health");

    let range = "/etcdserverpb.KV/Range";
    // A prefix is the compression flag and a 4-byte length. This one announces 2 MiB.
    let mut over_send_limit = vec![0, 0, 0x20, 0, 0];
    over_send_limit.resize(5 + (2 << 20), 0);
    let over_send_limit = send(range, over_send_limit).await;
    assert_eq!(
        over_send_limit.message(),
        "trying to send message larger than max (2097152 vs. 1048576)"
    );
    // This prefix announces almost 4 GiB, and is refused before any data arrives.
    let over_receive_limit = send(range, vec![0, 0xff, 0, 0, 0]).await;
    assert!(
        over_receive_limit
            .message()
            .starts_with("grpc: received message larger than max")
    );

    for malformed in [
        // No message.
        &[][..],
        // Nine bytes are announced, but only one follows.
        &[0, 0, 0, 0, 9, 1],
        // Marked as compressed, but not gzip.
        &[1, 0, 0, 0, 0],
        // One byte that is not a protobuf message.
        &[0, 0, 0, 0, 1, 0xff],
    ] {
        let status = send(range, malformed.to_vec()).await;
        assert_ne!(status.code(), tonic::Code::Ok, "{malformed:?}");
    }
}

#[test]
fn message_round_trips_with_grpc_prefix() {
    let framed = call::encode_framed(&RangeResponse::default());
    // An empty message is only its prefix: the compression flag and a 4-byte length, all zero.
    assert_eq!(framed[..], [0; 5]);
    let call = call::Call::new("/x", &HeaderMap::new(), &RangeResponse::default());
    assert_eq!(call.decode::<RangeResponse>().unwrap().encode_to_vec(), b"");
}

/// Two proxies that have each other as an endpoint, with or without a member.
#[tokio::test]
async fn looping_calls_fail_or_reach_a_member() {
    let mut tasks = JoinSet::new();
    let member = FakeMember::new(SMALL_VALUE_BYTES);
    let serve = move |request| Arc::clone(&member).serve(request);
    let member = listen(Router::new().fallback(serve), &mut tasks).await;
    for member_endpoints in [vec![], vec![member.to_string()]] {
        let listeners = [(); 2].map(|()| std::net::TcpListener::bind("127.0.0.1:0").unwrap());
        let addresses = listeners
            .each_ref()
            .map(|listener| listener.local_addr().unwrap());
        for (index, listener) in listeners.into_iter().enumerate() {
            listener.set_nonblocking(true).unwrap();
            let listener = TcpListener::from_std(listener).unwrap();
            let mut endpoints = member_endpoints.clone();
            let other_proxy = addresses[1 - index];
            endpoints.push(other_proxy.to_string());
            let proxy = new_proxy(endpoints);
            let metrics_proxy = proxy.clone();
            let metrics = async move |headers: HeaderMap| match metrics_proxy
                .member_metrics(&headers)
                .await
            {
                Ok(_) => http::StatusCode::OK,
                Err(_) => http::StatusCode::BAD_GATEWAY,
            };
            let pages = Router::new().route("/metrics", axum::routing::get(metrics));
            let router = proxy.router(|unwrapped| unwrapped, pages);
            tasks.spawn(async move { axum::serve(listener, router).await.unwrap() });
        }

        // Without a member, calls fail with the loop error. With one, they succeed whichever endpoint is tried first.
        let endpoint = Endpoint::from_shared(format!("http://{}", addresses[0])).unwrap();
        let mut kv = KvClient::new(endpoint.connect().await.unwrap());
        // Several calls make the round-robin start at each endpoint.
        for _ in 0..4 {
            let range = kv.range(RangeRequest::default());
            let result = timeout(TIMEOUT, range).await.unwrap();
            if member_endpoints.is_empty() {
                let status = result.unwrap_err();
                assert_eq!(status.code(), tonic::Code::FailedPrecondition, "{status}");
                assert!(status.message().contains("--endpoints"), "{status}");
            } else {
                assert!(result.is_ok(), "{result:?}")
            }
        }

        // The same holds for the metrics page, fetched through a third proxy.
        let outer_proxy = new_proxy(vec![addresses[0].to_string()]);
        let page = timeout(TIMEOUT, outer_proxy.member_metrics(&HeaderMap::new()))
            .await
            .unwrap();
        assert_eq!(page.is_ok(), !member_endpoints.is_empty());
    }
}
