//! Connections to members, used round-robin. All calls to a member share one HTTP/2 connection, which is reopened when
//! it breaks.

use std::{
    error::Error,
    fmt,
    future::Future,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    task::{Context, Poll},
    time::{Duration, Instant},
};

use address::{Dial, Url, name_host, request_uri, server_name};
use arc_swap::ArcSwap;
use http::{
    HeaderMap, HeaderValue, Request, Response, Uri,
    uri::{self, Authority, PathAndQuery, Scheme},
};
use hyper::body::Incoming;
use hyper_rustls::{HttpsConnector, MaybeHttpsStream};
use hyper_util::{
    client::legacy::Client,
    rt::{TokioExecutor, TokioIo, TokioTimer},
};
use parking_lot::Mutex;
use tls::{ServerName, Tls};
use tokio::{sync::Semaphore, time::timeout};
use tonic::{Status, body::Body, metadata::MetadataValue};
use tower_service::Service;
use tracing::{error, warn};

use super::call::Call;

/// The timeout for connecting, including the handshake, as in etcd.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// An unreachable member is tried last for this long.
const UNREACHABLE_BACKOFF: Duration = Duration::from_secs(1);
/// The flow-control window of one call, in bytes. This is the memory that a slow client costs.
const STREAM_WINDOW: u32 = 1 << 20;
/// The flow-control window of a connection. It is the maximum, so that slow clients do not block others.
const CONNECTION_WINDOW: u32 = i32::MAX as u32;
/// gRPC servers disconnect a client that pings an idle connection more often, whatever their flags say.
const MIN_KEEPALIVE: Duration = Duration::from_secs(10);

/// Maximum number of concurrent unary calls to members; more wait. This also bounds a loop through another kind of
/// proxy that does not forward headers.
const MAX_CALLS: usize = 10_000;

const NO_MEMBERS: &str = "there are no members to ask";
/// The header that detects loops: the IDs of the proxies that forwarded the call, in order.
const PROXY_IDS_HEADER: &str = "cairn-proxies";
/// The response header that reports a loop.
const LOOP_HEADER: &str = "cairn-proxy-loop";
const LOOP_ERROR: &str =
    "the endpoints of this proxy lead back to it: give those of members in --endpoints";

/// How to connect to members.
#[derive(Clone, Debug)]
pub struct Calls {
    /// Members, as `host:port` with an optional http:// or https://. At least one.
    pub endpoints: Vec<String>,
    /// Whether endpoints without a scheme use TLS.
    pub secure: bool,
    /// The TLS configuration.
    pub tls: Arc<Tls>,
    /// Idle time before a member is pinged; `None` for never.
    pub keepalive_time: Option<Duration>,
    /// The keepalive response timeout.
    pub keepalive_timeout: Duration,
    /// Whether to ping while no call is active.
    pub keepalive_while_idle: bool,
    /// Maximum size of a request, in bytes.
    pub max_send_bytes: usize,
    /// Maximum size of a response, in bytes.
    pub max_recv_bytes: usize,
}

/// An invalid endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BadEndpoint(String);

impl Error for BadEndpoint {}

impl fmt::Display for BadEndpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the endpoint {:?} is invalid: give host:port with an optional http:// or https://, or \
             unix:///path",
            self.0
        )
    }
}

/// A member's endpoint.
#[derive(Debug)]
struct Member {
    scheme: Scheme,
    authority: Authority,
    /// When it was last unreachable.
    unreachable_at: Mutex<Option<Instant>>,
    /// Whether its last call looped back to this proxy.
    is_loop: AtomicBool,
}

impl Member {
    fn uri(&self, path: PathAndQuery) -> Uri {
        let mut parts = uri::Parts::default();
        parts.scheme = Some(self.scheme.clone());
        parts.authority = Some(self.authority.clone());
        parts.path_and_query = Some(path);
        // All three parts are set, so this cannot fail.
        Uri::from_parts(parts).unwrap_or_default()
    }

    /// Whether a response reports that the call looped back to a proxy.
    fn check_for_loop<B>(&self, response: &Response<B>) -> bool {
        let is_loop = response.headers().contains_key(LOOP_HEADER);
        let was_loop = self.is_loop.swap(is_loop, Ordering::Relaxed);
        if is_loop && !was_loop {
            error!(
                address = %self.authority,
                "the endpoint leads back to this proxy: give those of members in --endpoints"
            );
        }
        is_loop
    }
}

/// Why a call to a member failed.
struct CallFailure {
    status: Status,
    /// Whether the member never received the call, so that it is safe to try another.
    is_undelivered: bool,
}

/// The status for a call that this proxy has already forwarded.
pub(crate) fn loop_detected() -> Status {
    let mut status = Status::failed_precondition(LOOP_ERROR);
    let mark = MetadataValue::from_static("true");
    status.metadata_mut().insert(LOOP_HEADER, mark);
    status
}

/// All members. Clones are cheap and share connections.
#[derive(Clone)]
pub(crate) struct Members(Arc<Inner>);

struct Inner {
    /// This proxy's ID in [`PROXY_IDS_HEADER`].
    id: HeaderValue,
    calls: Semaphore,
    client: Client<Connector, Body>,
    /// The client for members' HTTP endpoints.
    http_client: Client<Connector, Body>,
    secure: bool,
    endpoints: ArcSwap<Vec<Arc<Member>>>,
    next_turn: AtomicUsize,
}

impl fmt::Debug for Members {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Members").field(&self.0.endpoints).finish()
    }
}

impl Members {
    /// # Errors
    /// An endpoint is invalid.
    pub fn new(calls: &Calls) -> Result<Self, BadEndpoint> {
        let endpoints = parse_endpoints(&calls.endpoints, calls.secure)?;
        let keepalive = calls.keepalive_time;
        let client = Client::builder(TokioExecutor::new())
            .timer(TokioTimer::new())
            .pool_timer(TokioTimer::new())
            .http2_only(true)
            .http2_initial_stream_window_size(STREAM_WINDOW)
            .http2_initial_connection_window_size(CONNECTION_WINDOW)
            .http2_keep_alive_interval(keepalive.map(|time| time.max(MIN_KEEPALIVE)))
            .http2_keep_alive_timeout(calls.keepalive_timeout)
            .http2_keep_alive_while_idle(calls.keepalive_while_idle)
            .build(Connector::new(Arc::clone(&calls.tls), b"h2"));
        let http_client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .build(Connector::new(Arc::clone(&calls.tls), b"http/1.1"));
        // Letters and digits are always a valid header value.
        let id = HeaderValue::from_str(&format!("{:x}", rand::random::<u64>()));
        Ok(Self(Arc::new(Inner {
            id: id.unwrap_or_else(|_| HeaderValue::from_static("proxy")),
            calls: Semaphore::new(MAX_CALLS),
            client,
            http_client,
            secure: calls.secure,
            endpoints: ArcSwap::from_pointee(endpoints),
            next_turn: AtomicUsize::new(0),
        })))
    }

    /// Replaces the endpoints. Invalid ones are logged and skipped. If none is valid, nothing changes.
    pub fn replace(&self, endpoints: &[String]) {
        let parsed = |endpoint: &String| match parse_endpoints(
            std::slice::from_ref(endpoint),
            self.0.secure,
        ) {
            Ok(members) => members,
            Err(error) => {
                warn!(%error, "a member's client URL is left out");
                Vec::new()
            }
        };
        let members: Vec<Arc<Member>> = endpoints.iter().flat_map(parsed).collect();
        if !members.is_empty() {
            self.0.endpoints.store(Arc::new(members));
        }
    }

    /// Whether this proxy has already forwarded a request, which means that its endpoints form a loop.
    pub fn has_forwarded(&self, headers: &HeaderMap) -> bool {
        headers
            .get_all(PROXY_IDS_HEADER)
            .iter()
            .any(|id| *id == self.0.id)
    }

    /// A member's response to a GET of `path`, for a client that sent the headers `client_headers`.
    ///
    /// # Errors
    /// No member is reachable.
    pub async fn get_page(
        &self,
        path: &'static str,
        client_headers: &HeaderMap,
    ) -> Result<Response<Incoming>, Status> {
        let mut last_error = Status::unavailable(NO_MEMBERS);
        for member in self.round_robin() {
            let mut request = Request::new(Body::empty());
            *request.uri_mut() = member.uri(PathAndQuery::from_static(path));
            let uri = request.uri().clone();
            let headers = request.headers_mut();
            name_host(&uri, headers);
            for id in client_headers
                .get_all(PROXY_IDS_HEADER)
                .iter()
                .chain([&self.0.id])
            {
                headers.append(PROXY_IDS_HEADER, id.clone());
            }
            match self.0.http_client.request(request).await {
                Ok(response) if member.check_for_loop(&response) => last_error = loop_detected(),
                Ok(response) if response.status().is_success() => return Ok(response),
                Ok(response) => {
                    let status = response.status();
                    last_error =
                        Status::unavailable(format!("a member answers {path} with {status}"));
                }
                Err(error) => last_error = unreachable_status(&error),
            }
        }
        Err(last_error)
    }

    /// Sends a call. If a member is unreachable, it has not received the call, so the next one is tried. A read may
    /// reach two members.
    ///
    /// # Errors
    /// No member is reachable, or the connection broke. In the second case the member may have executed the call.
    pub async fn send_call(&self, call: &Call) -> Result<Response<Incoming>, Status> {
        let _permit = self.0.calls.acquire().await;
        let mut last_error = Status::unavailable(NO_MEMBERS);
        for member in self.round_robin() {
            match self.send(&member, call.request()).await {
                Ok(response) => return Ok(response),
                Err(CallFailure {
                    status,
                    is_undelivered,
                }) if is_undelivered || call.is_read() => last_error = status,
                Err(CallFailure { status, .. }) => return Err(status),
            }
        }
        Err(last_error)
    }

    async fn send(
        &self,
        member: &Member,
        mut request: Request<Body>,
    ) -> Result<Response<Incoming>, CallFailure> {
        let path = request.uri().path_and_query().cloned();
        *request.uri_mut() = member.uri(path.unwrap_or_else(|| PathAndQuery::from_static("/")));
        request
            .headers_mut()
            .append(PROXY_IDS_HEADER, self.0.id.clone());
        let sent = match self.0.client.request(request).await {
            Ok(response) if member.check_for_loop(&response) => Err(CallFailure {
                status: loop_detected(),
                is_undelivered: true,
            }),
            Ok(response) => Ok(response),
            Err(error) if error.is_connect() => Err(CallFailure {
                status: unreachable_status(&error),
                is_undelivered: true,
            }),
            Err(error) => Err(CallFailure {
                status: broken_connection_status(&error),
                is_undelivered: false,
            }),
        };
        let is_unreachable = sent.as_ref().is_err_and(|failure| failure.is_undelivered);
        *member.unreachable_at.lock() = is_unreachable.then(Instant::now);
        sent
    }

    /// All members in round-robin order. Those that were unreachable come last.
    fn round_robin(&self) -> Vec<Arc<Member>> {
        let endpoints = self.0.endpoints.load();
        let first = self.0.next_turn.fetch_add(1, Ordering::Relaxed) % endpoints.len().max(1);
        let (before, from_first) = endpoints.split_at(first);
        let mut members: Vec<Arc<Member>> = from_first.iter().chain(before).cloned().collect();
        members.sort_by_key(|member| {
            let unreachable_at = *member.unreachable_at.lock();
            unreachable_at.is_some_and(|time| time.elapsed() < UNREACHABLE_BACKOFF)
        });
        members
    }
}

/// For tonic's generated clients. Each call goes to one member.
impl Service<Request<Body>> for Members {
    type Response = Response<Incoming>;
    type Error = Status;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Status>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let members = self.clone();
        Box::pin(async move {
            let Some(member) = members.round_robin().into_iter().next() else {
                return Err(Status::unavailable(NO_MEMBERS));
            };
            members
                .send(&member, request)
                .await
                .map_err(|failure| failure.status)
        })
    }
}

fn parse_endpoints(endpoints: &[String], secure: bool) -> Result<Vec<Arc<Member>>, BadEndpoint> {
    let member = |text: &String| {
        let bad = || BadEndpoint(text.clone());
        let has_scheme = text.contains("://") || text.starts_with("unix");
        let url = match (has_scheme, secure) {
            (true, _) => Url::parse(text),
            (false, true) => Url::parse(&format!("https://{text}")),
            (false, false) => Url::parse(&format!("http://{text}")),
        };
        let url = url.map_err(|_| bad())?;

        let is_complete = match url.scheme() {
            "http" | "https" => url.port().is_some() && url.host_str().is_some(),
            "unix" | "unixs" => url.socket_path().is_some_and(|path| !path.is_empty()),
            _ => false,
        };

        let uri = request_uri(&url, "/").ok().filter(|_| is_complete);
        match uri.map(Uri::into_parts) {
            Some(uri::Parts {
                scheme: Some(scheme),
                authority: Some(authority),
                ..
            }) => Ok(Arc::new(Member {
                scheme,
                authority,
                unreachable_at: Mutex::new(None),
                is_loop: AtomicBool::new(false),
            })),
            _ => Err(bad()),
        }
    };
    endpoints.iter().map(member).collect()
}

/// The root cause of an error, which has the system's message.
fn root_cause(error: &dyn Error) -> String {
    let mut root_cause = error;
    while let Some(source) = root_cause.source() {
        root_cause = source;
    }
    root_cause.to_string()
}

/// The status of a call that no member received, with grpc-go's text.
fn unreachable_status(error: &dyn Error) -> Status {
    let root_cause = root_cause(error);
    Status::unavailable(format!(
        "connection error: desc = \"transport: Error while dialing: {root_cause}\""
    ))
}

/// The status of a call whose connection broke.
fn broken_connection_status(error: &dyn Error) -> Status {
    Status::unavailable(format!("error reading from server: {}", root_cause(error)))
}

/// Connects with the current certificates.
#[derive(Clone)]
struct Connector {
    plain: address::Connector,
    tls: Arc<Tls>,
    /// The ALPN protocol, which servers require.
    protocol: &'static [u8],
}

impl Connector {
    fn new(tls: Arc<Tls>, protocol: &'static [u8]) -> Self {
        let plain = address::Connector::new(Dial {
            timeout: CONNECT_TIMEOUT,
            local: None,
            write_timeout: None,
        });
        Self {
            plain,
            tls,
            protocol,
        }
    }
}

impl Service<Uri> for Connector {
    type Response = MaybeHttpsStream<TokioIo<address::Stream>>;
    type Error = Box<dyn Error + Send + Sync>;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.plain.poll_ready(context)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let mut plain = self.plain.clone();
        if uri.scheme() != Some(&Scheme::HTTPS) {
            return Box::pin(async move { Ok(MaybeHttpsStream::Http(plain.call(uri).await?)) });
        }
        let config = self.tls.client_config();
        let protocol = self.protocol;
        Box::pin(async move {
            let mut config = (*config?).clone();
            config.alpn_protocols = vec![protocol.to_vec()];
            let name = |uri: &Uri| ServerName::try_from(server_name(uri));
            let connecting = HttpsConnector::new(plain, config, true, Arc::new(name)).call(uri);
            match timeout(CONNECT_TIMEOUT, tls::with_go_errors(connecting)).await {
                Ok(connected) => connected,
                Err(_) => Err("the TLS handshake took too long".into()),
            }
        })
    }
}
