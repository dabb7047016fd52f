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

use super::{Advertised, Calls, Grpc, GrpcOptions, call, watch::NO_WATCHER};

/// How long anything may take on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A fake member. Each revision has one event, with a value of a given length.
struct FakeMember {
    value_bytes: usize,
    /// Its revision. Watches break when `breaks` changes.
    revision: watch::Sender<i64>,
    breaks: watch::Sender<()>,
    /// The compact revision.
    compacted: AtomicI64,
    /// Number of watches requested.
    watches: AtomicUsize,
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
            breaks: watch::channel(()).0,
            compacted: AtomicI64::new(0),
            watches: AtomicUsize::new(0),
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

    fn watch(
        self: Arc<Self>,
        mut requests: Streaming<WatchRequest>,
    ) -> ReceiverStream<Result<WatchResponse, Status>> {
        self.watches.fetch_add(1, Ordering::Relaxed);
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

            let mut breaks = self.breaks.subscribe();
            let mut revisions = WatchStream::new(self.revision.subscribe());
            let mut next = create.start_revision;
            let sending = async {
                while let Some(revision) = revisions.next().await {
                    while next <= revision {
                        let response = WatchResponse {
                            header: header(revision),
                            events: vec![self.event(next)],
                            ..WatchResponse::default()
                        };
                        if responses.send(Ok(response)).await.is_err() {
                            return;
                        }
                        next += 1;
                    }
                }
            };

            tokio::select! {
                () = sending => {}
                _ = breaks.changed() => {
                    let _ = responses.send(Err(Status::unavailable("the member ends"))).await;
                }
                // Keep reading requests, so that the stream stays open.
                _ = requests.message() => {}
            }
        });
        ReceiverStream::new(receiver)
    }
}

async fn listen(router: Router, tasks: &mut JoinSet<()>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tasks.spawn(async move { axum::serve(listener, router).await.unwrap() });
    address
}

/// Starts a proxy in front of a member, and returns its endpoint too.
async fn start(member: &Arc<FakeMember>) -> (Grpc, Endpoint, JoinSet<()>) {
    let mut tasks = JoinSet::new();
    let served = Arc::clone(member);
    let serve = move |request| Arc::clone(&served).serve(request);
    let address = listen(Router::new().fallback(serve), &mut tasks).await;
    let grpc = proxy(vec![address.to_string()]);
    let address = listen(grpc.router(|calls| calls, Router::new()), &mut tasks).await;
    let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
    (grpc, endpoint, tasks)
}

fn proxy(endpoints: Vec<String>) -> Grpc {
    let grpc = Grpc::new(&GrpcOptions {
        calls: Calls {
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
        ordering: false,
        advertised: Advertised::default(),
    });
    grpc.unwrap()
}

/// A client's watcher of the one key.
struct Watcher {
    _requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
}

impl Watcher {
    /// Uses its own connection, because a client that does not read blocks a whole connection.
    async fn new(proxy: &Endpoint, start_revision: i64) -> Self {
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
        let mut client =
            WatchClient::new(proxy.connect().await.unwrap()).max_decoding_message_size(1 << 30);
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
        let mut next = from;
        while next <= until {
            for event in self.next().await.events {
                assert_eq!(event.kv.unwrap().mod_revision, next);
                next += 1;
            }
        }
    }
}

#[tokio::test]
async fn watchers_of_one_key_share_one_watch() {
    let member = FakeMember::new(1);
    let (grpc, proxy, _tasks) = start(&member).await;
    let mut watchers = Vec::new();
    for _ in 0..20 {
        watchers.push(Watcher::new(&proxy, 0).await);
    }
    assert_eq!(member.watches.load(Ordering::Relaxed), 1);

    member.revision.send_replace(100);
    for watcher in &mut watchers {
        watcher.expect_revisions(2, 100).await;
    }

    // A watcher that starts in the past has its own watch until it has caught up.
    let mut late = Watcher::new(&proxy, 50).await;
    late.expect_revisions(50, 100).await;
    assert_eq!(member.watches.load(Ordering::Relaxed), 2);
    member.revision.send_replace(101);
    for watcher in watchers.iter_mut().chain([&mut late]) {
        watcher.expect_revisions(101, 101).await;
    }
    let shared = grpc.0.feeds.coalescing_stats().watchers;
    assert_eq!(
        shared,
        watchers.len(),
        "all but one need no watch of their own"
    );
    drop((watchers, late));

    let all_feeds_end = async {
        while !grpc.0.feeds.is_empty() {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TIMEOUT, all_feeds_end)
        .await
        .expect("feeds end when their clients disconnect");
}

#[tokio::test]
async fn slow_watcher_falls_behind_without_losing_events() {
    let member = FakeMember::new(100 << 10);
    let (_grpc, proxy, _tasks) = start(&member).await;
    let mut fast = Watcher::new(&proxy, 0).await;
    let mut slow = Watcher::new(&proxy, 0).await;
    for revision in 2..=400 {
        member.revision.send_replace(revision);
        fast.expect_revisions(revision, revision).await;
    }
    slow.expect_revisions(2, 400).await;
}

#[tokio::test]
async fn broken_watch_resumes_at_next_revision() {
    let member = FakeMember::new(1);
    let (_grpc, proxy, _tasks) = start(&member).await;
    let mut watcher = Watcher::new(&proxy, 0).await;
    for round in 0..5 {
        let first = round * 10 + 2;
        member.revision.send_replace(first + 4);
        watcher.expect_revisions(first, first + 4).await;
        member.breaks.send_replace(());
        member.revision.send_replace(first + 9);
        watcher.expect_revisions(first + 5, first + 9).await;
    }
    assert!(member.watches.load(Ordering::Relaxed) > 1);
}

/// A restarted watch begins at the oldest revision that its watchers still need.
#[tokio::test]
async fn watchers_past_the_compact_revision_continue() {
    let member = FakeMember::new(1);
    let (_grpc, proxy, _tasks) = start(&member).await;
    let mut early = Watcher::new(&proxy, 10).await;
    let mut late = Watcher::new(&proxy, 50).await;
    assert_eq!(member.watches.load(Ordering::Relaxed), 1);
    member.compacted.store(20, Ordering::Relaxed);
    member.breaks.send_replace(());
    let compacted = early.next().await;
    assert!(
        compacted.canceled && compacted.compact_revision == 20,
        "{compacted:?}"
    );
    // The watch is at 50 now.
    let mut middle = Watcher::new(&proxy, 30).await;
    member.revision.send_replace(60);
    middle.expect_revisions(30, 60).await;
    late.expect_revisions(50, 60).await;
}

#[tokio::test]
async fn invalid_calls_fail_with_grpc_go_messages() {
    let member = FakeMember::new(1);
    let (grpc, _proxy, _tasks) = start(&member).await;
    let send = async |path: &str, framed: Vec<u8>| {
        let request = Request::builder()
            .uri(path)
            .header("content-type", "application/grpc")
            .body(axum::body::Body::from(framed))
            .unwrap();
        let router = grpc.router(|calls| calls, Router::new());
        let response = router.oneshot(request).await.unwrap();
        Status::from_header_map(response.headers()).unwrap()
    };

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
    let over_receive_limit = send(range, vec![0, 0xff, 0, 0, 0]).await;
    assert!(
        over_receive_limit
            .message()
            .starts_with("grpc: received message larger than max")
    );

    // Empty; truncated; compressed but not gzip; not a protobuf message.
    for malformed in [
        &[][..],
        &[0, 0, 0, 0, 9, 1],
        &[1, 0, 0, 0, 0],
        &[0, 0, 0, 0, 1, 0xff],
    ] {
        let status = send(range, malformed.to_vec()).await;
        assert_ne!(status.code(), tonic::Code::Ok, "{malformed:?}");
    }
}

#[test]
fn message_round_trips_with_grpc_prefix() {
    let framed = call::encode_with_prefix(&RangeResponse::default());
    assert_eq!(framed[..], [0; 5]);
    let call = call::Call::new("/x", &HeaderMap::new(), &RangeResponse::default());
    assert_eq!(call.decode::<RangeResponse>().unwrap().encode_to_vec(), b"");
}

/// Two proxies that have each other as an endpoint, with or without a member.
#[tokio::test]
async fn looping_calls_fail_or_reach_a_member() {
    let mut tasks = JoinSet::new();
    let member = FakeMember::new(1);
    let serve = move |request| Arc::clone(&member).serve(request);
    let member = listen(Router::new().fallback(serve), &mut tasks).await;
    for endpoints in [vec![], vec![member.to_string()]] {
        let listeners = [(); 2].map(|()| std::net::TcpListener::bind("127.0.0.1:0").unwrap());
        let addresses = listeners
            .each_ref()
            .map(|listener| listener.local_addr().unwrap());
        for (index, listener) in listeners.into_iter().enumerate() {
            listener.set_nonblocking(true).unwrap();
            let listener = TcpListener::from_std(listener).unwrap();
            let mut endpoints = endpoints.clone();
            endpoints.push(addresses[1 - index].to_string());
            let grpc = proxy(endpoints);
            let metrics_proxy = grpc.clone();
            let metrics = async move |headers: HeaderMap| match metrics_proxy
                .member_metrics(&headers)
                .await
            {
                Ok(_) => http::StatusCode::OK,
                Err(_) => http::StatusCode::BAD_GATEWAY,
            };
            let pages = Router::new().route("/metrics", axum::routing::get(metrics));
            let router = grpc.router(|calls| calls, pages);
            tasks.spawn(async move { axum::serve(listener, router).await.unwrap() });
        }

        let endpoint = Endpoint::from_shared(format!("http://{}", addresses[0])).unwrap();
        let mut kv = KvClient::new(endpoint.connect().await.unwrap());
        for _ in 0..4 {
            let range = kv.range(RangeRequest::default());
            let result = timeout(TIMEOUT, range).await.unwrap();
            if endpoints.is_empty() {
                let status = result.unwrap_err();
                assert_eq!(status.code(), tonic::Code::FailedPrecondition, "{status}");
                assert!(status.message().contains("--endpoints"), "{status}");
            } else {
                assert!(result.is_ok(), "{result:?}")
            }
        }

        let page = proxy(vec![addresses[0].to_string()]);
        let page = timeout(TIMEOUT, page.member_metrics(&HeaderMap::new()))
            .await
            .unwrap();
        assert_eq!(page.is_ok(), !endpoints.is_empty());
    }
}
