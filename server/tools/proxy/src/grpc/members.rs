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
const PASSED_BY: &str = "cairn-proxies";
/// The response header that reports a loop.
const LOOP: &str = "cairn-proxy-loop";
const LEADS_BACK: &str =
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
    missed: Mutex<Option<Instant>>,
    /// Whether its last call looped back to this proxy.
    leads_back: AtomicBool,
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
}

impl Member {
    /// Whether a response reports that the call looped back to a proxy.
    fn led_back<B>(&self, response: &Response<B>) -> bool {
        let leads_back = response.headers().contains_key(LOOP);
        let is_known = self.leads_back.swap(leads_back, Ordering::Relaxed);
        if leads_back && !is_known {
            error!(
                address = %self.authority,
                "the endpoint leads back to this proxy: give those of members in --endpoints"
            );
        }
        leads_back
    }
}

/// Why a call to a member failed.
struct CallFailure {
    status: Status,
    /// Whether the member never received the call, so that it is safe to try another.
    is_unseen: bool,
}

/// The status for a call that this proxy has already forwarded.
pub(crate) fn came_back() -> Status {
    let mut status = Status::failed_precondition(LEADS_BACK);
    let mark = MetadataValue::from_static("true");
    status.metadata_mut().insert(LOOP, mark);
    status
}

/// All members. Clones are cheap and share connections.
#[derive(Clone)]
pub(crate) struct Members(Arc<Inner>);

struct Inner {
    /// This proxy's ID in [`PASSED_BY`].
    id: HeaderValue,
    calls: Semaphore,
    client: Client<Connector, Body>,
    /// The client for members' HTTP endpoints.
    pages: Client<Connector, Body>,
    secure: bool,
    known: ArcSwap<Vec<Arc<Member>>>,
    turn: AtomicUsize,
}

impl fmt::Debug for Members {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Members").field(&self.0.known).finish()
    }
}

impl Members {
    /// # Errors
    /// An endpoint is invalid.
    pub fn new(calls: &Calls) -> Result<Self, BadEndpoint> {
        let known = parse(&calls.endpoints, calls.secure)?;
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
        let pages = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .build(Connector::new(Arc::clone(&calls.tls), b"http/1.1"));
        // Letters and digits are always a valid header value.
        let id = HeaderValue::from_str(&format!("{:x}", rand::random::<u64>()));
        Ok(Self(Arc::new(Inner {
            id: id.unwrap_or_else(|_| HeaderValue::from_static("proxy")),
            calls: Semaphore::new(MAX_CALLS),
            client,
            pages,
            secure: calls.secure,
            known: ArcSwap::from_pointee(known),
            turn: AtomicUsize::new(0),
        })))
    }

    /// Replaces the endpoints. Invalid ones are logged and skipped. If none is valid, nothing changes.
    pub fn replace(&self, endpoints: &[String]) {
        let parsed = |endpoint: &String| match parse(std::slice::from_ref(endpoint), self.0.secure)
        {
            Ok(members) => members,
            Err(error) => {
                warn!(%error, "a member's client URL is left out");
                Vec::new()
            }
        };
        let members: Vec<Arc<Member>> = endpoints.iter().flat_map(parsed).collect();
        if !members.is_empty() {
            self.0.known.store(Arc::new(members));
        }
    }

    /// Whether this proxy has already forwarded a request, which means that its endpoints form a loop.
    pub fn has_passed(&self, headers: &HeaderMap) -> bool {
        headers.get_all(PASSED_BY).iter().any(|id| *id == self.0.id)
    }

    /// A member's response to a GET of `path`, for a client that sent the headers `asked`.
    ///
    /// # Errors
    /// No member is reachable.
    pub async fn page(
        &self,
        path: &'static str,
        asked: &HeaderMap,
    ) -> Result<Response<Incoming>, Status> {
        let mut missed = Status::unavailable(NO_MEMBERS);
        for member in self.in_turn() {
            let mut request = Request::new(Body::empty());
            *request.uri_mut() = member.uri(PathAndQuery::from_static(path));
            let uri = request.uri().clone();
            let headers = request.headers_mut();
            name_host(&uri, headers);
            for id in asked.get_all(PASSED_BY).iter().chain([&self.0.id]) {
                headers.append(PASSED_BY, id.clone());
            }
            match self.0.pages.request(request).await {
                Ok(response) if member.led_back(&response) => missed = came_back(),
                Ok(response) if response.status().is_success() => return Ok(response),
                Ok(response) => {
                    let status = response.status();
                    missed = Status::unavailable(format!("a member answers {path} with {status}"));
                }
                Err(error) => missed = unreachable_status(&error),
            }
        }
        Err(missed)
    }

    /// Sends a call. If a member is unreachable, it has not received the call, so the next one is tried. A read may
    /// reach two members.
    ///
    /// # Errors
    /// No member is reachable, or the connection broke. In the second case the member may have executed the call.
    pub async fn send_call(&self, call: &Call) -> Result<Response<Incoming>, Status> {
        let _turn = self.0.calls.acquire().await;
        let mut missed = Status::unavailable(NO_MEMBERS);
        for member in self.in_turn() {
            match self.send(&member, call.request()).await {
                Ok(response) => return Ok(response),
                Err(CallFailure { status, is_unseen }) if is_unseen || call.is_read() => {
                    missed = status
                }
                Err(CallFailure { status, .. }) => return Err(status),
            }
        }
        Err(missed)
    }

    async fn send(
        &self,
        member: &Member,
        mut request: Request<Body>,
    ) -> Result<Response<Incoming>, CallFailure> {
        let path = request.uri().path_and_query().cloned();
        *request.uri_mut() = member.uri(path.unwrap_or_else(|| PathAndQuery::from_static("/")));
        request.headers_mut().append(PASSED_BY, self.0.id.clone());
        let sent = match self.0.client.request(request).await {
            Ok(response) if member.led_back(&response) => Err(CallFailure {
                status: came_back(),
                is_unseen: true,
            }),
            Ok(response) => Ok(response),
            Err(error) if error.is_connect() => Err(CallFailure {
                status: unreachable_status(&error),
                is_unseen: true,
            }),
            Err(error) => Err(CallFailure {
                status: broken_connection_status(&error),
                is_unseen: false,
            }),
        };
        let missed = sent.as_ref().is_err_and(|missed| missed.is_unseen);
        *member.missed.lock() = missed.then(Instant::now);
        sent
    }

    /// All members in round-robin order. Those that were unreachable come last.
    fn in_turn(&self) -> Vec<Arc<Member>> {
        let known = self.0.known.load();
        let first = self.0.turn.fetch_add(1, Ordering::Relaxed) % known.len().max(1);
        let (behind, ahead) = known.split_at(first);
        let mut members: Vec<Arc<Member>> = ahead.iter().chain(behind).cloned().collect();
        members.sort_by_key(|member| {
            let missed = *member.missed.lock();
            missed.is_some_and(|at| at.elapsed() < UNREACHABLE_BACKOFF)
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
            let Some(member) = members.in_turn().into_iter().next() else {
                return Err(Status::unavailable(NO_MEMBERS));
            };
            let sent = members.send(&member, request).await;
            sent.map_err(|missed| missed.status)
        })
    }
}

fn parse(endpoints: &[String], secure: bool) -> Result<Vec<Arc<Member>>, BadEndpoint> {
    let member = |text: &String| {
        let bad = || BadEndpoint(text.clone());
        let has_scheme = text.contains("://") || text.starts_with("unix");
        let url = match (has_scheme, secure) {
            (true, _) => Url::parse(text),
            (false, true) => Url::parse(&format!("https://{text}")),
            (false, false) => Url::parse(&format!("http://{text}")),
        };
        let url = url.map_err(|_| bad())?;
        let names_one = match url.scheme() {
            "http" | "https" => url.port().is_some() && url.host_str().is_some(),
            "unix" | "unixs" => url.socket_path().is_some_and(|path| !path.is_empty()),
            _ => false,
        };
        let uri = request_uri(&url, "/").ok().filter(|_| names_one);
        match uri.map(Uri::into_parts) {
            Some(uri::Parts {
                scheme: Some(scheme),
                authority: Some(authority),
                ..
            }) => Ok(Arc::new(Member {
                scheme,
                authority,
                missed: Mutex::new(None),
                leads_back: AtomicBool::new(false),
            })),
            _ => Err(bad()),
        }
    };
    endpoints.iter().map(member).collect()
}

/// The root cause of an error, which has the system's message.
fn reason(error: &dyn Error) -> String {
    let mut reason = error;
    while let Some(source) = reason.source() {
        reason = source;
    }
    reason.to_string()
}

/// The status of a call that no member received, with grpc-go's text.
fn unreachable_status(error: &dyn Error) -> Status {
    let reason = reason(error);
    Status::unavailable(format!(
        "connection error: desc = \"transport: Error while dialing: {reason}\""
    ))
}

/// The status of a call whose connection broke.
fn broken_connection_status(error: &dyn Error) -> Status {
    Status::unavailable(format!("error reading from server: {}", reason(error)))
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
        let (config, protocol) = (self.tls.client_config(), self.protocol);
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
