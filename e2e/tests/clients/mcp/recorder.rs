//! A proxy in front of each member that records the calls of `cairn mcp`, for the crate `checker`.

use std::{
    convert::Infallible,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use checker::{History, Operation, Outcome, Request, Response, ResponseKind, Summary, wire};
use e2e::{client::eventually, free_port, load};
use http_body_util::{BodyExt, Full};
use hyper::{body::Incoming, server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use prost::Message;
use proto::etcdserverpb::{
    LeaseGrantRequest, LeaseRevokeRequest, LeaseRevokeResponse, PutRequest, RangeRequest,
    RangeResponse, TxnRequest, TxnResponse, WatchCreateRequest, WatchRequest, kv_client::KvClient,
    watch_client::WatchClient, watch_request::RequestUnion,
};
use tokio::{net::TcpListener, runtime::Runtime};
use tokio_stream::StreamExt;
use tonic::{
    Code, Status,
    body::Body,
    transport::{Channel, Endpoint},
};
use tower::ServiceExt;

/// The bytes before a gRPC message.
const GRPC_HEADER_BYTES: usize = 5;
const RECORDED_METHODS: [&str; 4] = ["Range", "Txn", "LeaseGrant", "LeaseRevoke"];
/// The key that marks the end of a history.
const SENTINEL_KEY: &str = "end";

/// Runs the recording proxies. They stop when this is dropped.
pub struct Recorder {
    runtime: Runtime,
    recording: Arc<Recording>,
}

/// The calls that all proxies have recorded, with times counted from `began`.
struct Recording {
    began: Instant,
    operations: Mutex<Vec<Operation>>,
}

impl Recorder {
    pub fn new() -> Self {
        let recording = Recording {
            began: Instant::now(),
            operations: Mutex::default(),
        };
        Self {
            runtime: Runtime::new().unwrap(),
            recording: Arc::new(recording),
        }
    }

    /// Starts a proxy for the member at `url`, and returns the proxy's URL.
    pub fn add(&self, member: u64, url: &str) -> String {
        let port = free_port();
        let recording = Arc::clone(&self.recording);
        let listener = self
            .runtime
            .block_on(TcpListener::bind(("127.0.0.1", port)));
        let listener = listener.unwrap();
        let endpoint = Endpoint::new(url.to_owned()).unwrap();
        self.runtime.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                stream.set_nodelay(true).unwrap();
                let channel = endpoint.connect_lazy();
                let recording = Arc::clone(&recording);
                let service = service_fn(move |request| {
                    let forwarded =
                        forward(Arc::clone(&recording), member, channel.clone(), request);
                    async { Ok::<_, Infallible>(forwarded.await.unwrap_or_else(Status::into_http)) }
                });
                let server = http2::Builder::new(TokioExecutor::new());
                tokio::spawn(server.serve_connection(TokioIo::new(stream), service));
            }
        });
        format!("http://127.0.0.1:{port}")
    }

    /// Checks the recorded calls against the events of the member at `url`. All earlier writes to the store must have
    /// gone through the proxies.
    pub fn check(self, url: &str) -> Summary {
        let log = self.runtime.block_on(read_all_events(url));
        let history = History {
            operations: self.recording.operations.lock().clone(),
            log,
            ..History::default()
        };
        checker::check(&history).unwrap_or_else(|violation| panic!("{violation}"))
    }
}

/// Reads all events so far. It writes `SENTINEL_KEY`, and watches from the first revision up to that write.
async fn read_all_events(url: &str) -> Vec<checker::Event> {
    let channel = e2e::client::channel(url);
    let end = PutRequest {
        key: SENTINEL_KEY.into(),
        ..PutRequest::default()
    };
    let mut kv = KvClient::new(channel.clone());
    eventually("a put", async || kv.put(end.clone()).await).await;

    // A zero byte as both key and range end means all keys.
    let all = WatchCreateRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        start_revision: 1,
        ..WatchCreateRequest::default()
    };
    let request_union = Some(RequestUnion::CreateRequest(all));
    let requests =
        tokio_stream::once(WatchRequest { request_union }).chain(tokio_stream::pending());
    let mut watch = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
    let mut responses = watch.watch(requests).await.unwrap().into_inner();
    let mut events = Vec::new();

    loop {
        for event in responses.message().await.unwrap().unwrap().events {
            match wire::from_event(event) {
                event if event.kv.key == SENTINEL_KEY => return events,
                event => events.push(event),
            }
        }
    }
}

impl Recording {
    /// Nanoseconds since the recording began.
    fn now(&self) -> u64 {
        self.began.elapsed().as_nanos() as u64
    }
}

/// Forwards a gRPC call to a member. If its method is in `RECORDED_METHODS`, it also records the request and outcome.
async fn forward(
    recording: Arc<Recording>,
    member: u64,
    channel: Channel,
    request: http::Request<Incoming>,
) -> Result<http::Response<Body>, Status> {
    fn unavailable(error: impl ToString) -> Status {
        Status::unavailable(error.to_string())
    }

    let method = request.uri().path().rsplit('/').next().unwrap().to_owned();
    if !RECORDED_METHODS.contains(&&*method) {
        return channel
            .oneshot(request.map(Body::new))
            .await
            .map_err(unavailable);
    }
    let (head, body) = request.into_parts();
    let body = body.collect().await.map_err(unavailable)?.to_bytes();

    // Record the call before forwarding it, with an unknown outcome: this future is dropped if the caller gives up.
    let index = {
        let mut operations = recording.operations.lock();
        let index = operations.len();
        operations.push(Operation {
            // Calls may overlap, so each counts as a client of its own.
            client: index as u64,
            member,
            request: to_request(&method, body.slice(GRPC_HEADER_BYTES..)),
            start: recording.now(),
            end: None,
            outcome: Outcome::Unknown,
        });
        index
    };

    let request = http::Request::from_parts(head, Body::new(Full::new(body)));
    let (head, body) = channel
        .oneshot(request)
        .await
        .map_err(unavailable)?
        .into_parts();
    let body = body.collect().await.map_err(unavailable)?;
    let trailers = body.trailers().cloned();
    // The gRPC status is in the trailers, or in the headers if the response has no body.
    let status = Status::from_header_map(trailers.as_ref().unwrap_or(&head.headers));
    let status = status.ok_or_else(|| unavailable("no status"))?;
    let body = body.to_bytes();

    let outcome = match status.code() {
        Code::Ok => Outcome::Done(to_response(&method, body.slice(GRPC_HEADER_BYTES..))),
        _ => load::outcome_of_error(&status),
    };
    let operation = &mut recording.operations.lock()[index];
    // A call with an unknown outcome has no end, because it may still take effect later.
    operation.end = (outcome != Outcome::Unknown).then(|| recording.now());
    operation.outcome = outcome;

    if status.code() != Code::Ok {
        return Err(status);
    }
    let body = Full::new(body).with_trailers(std::future::ready(trailers.map(Ok)));
    Ok(http::Response::from_parts(head, Body::new(body)))
}

/// Decodes a request of one of `RECORDED_METHODS` into the checker's form.
fn to_request(method: &str, message: Bytes) -> Request {
    match method {
        "Range" => wire::from_range_request(&RangeRequest::decode(message).unwrap()),
        "Txn" => Request::Txn(wire::from_txn_request(
            &TxnRequest::decode(message).unwrap(),
        )),
        "LeaseGrant" => {
            let LeaseGrantRequest { id, ttl } = LeaseGrantRequest::decode(message).unwrap();
            let ttl = Duration::from_secs(ttl as u64).as_nanos() as u64;
            Request::LeaseGrant { id, ttl }
        }
        _ => Request::LeaseRevoke {
            id: LeaseRevokeRequest::decode(message).unwrap().id,
        },
    }
}

fn to_response(method: &str, message: Bytes) -> Response {
    // The header is field 1 of every response, so any response can be decoded as one that has only a header.
    let header = LeaseRevokeResponse::decode(message.clone()).unwrap().header;
    Response {
        revision: header.unwrap().revision,
        kind: match method {
            "Range" => wire::from_range(RangeResponse::decode(message).unwrap()),
            "Txn" => wire::from_txn(TxnResponse::decode(message).unwrap()),
            _ => ResponseKind::Nothing,
        },
    }
}
