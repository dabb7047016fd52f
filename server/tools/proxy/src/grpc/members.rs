//! Connections to members, used round-robin. All calls to a member share one HTTP/2 connection, which is reopened when
//! it breaks.

use std::{
    collections::VecDeque,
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

use address::{DialOptions, Url, request_uri, set_host_header};
use arc_swap::ArcSwap;
use connector::Connector;
use http::{
    HeaderMap, HeaderValue, Request, Response, Uri,
    uri::{self, Authority, PathAndQuery, Scheme},
};
use hyper::body::Incoming;
use hyper_util::{
    client::legacy::Client,
    rt::{TokioExecutor, TokioTimer},
};
use parking_lot::Mutex;
use tls::Tls;
use tokio::sync::Semaphore;
use tonic::{Status, body::Body, metadata::MetadataValue};
use tower_service::Service;
use tracing::{error, warn};

use super::call::Call;

/// The timeout for connecting, including the handshake, as in etcd.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// An unreachable member is tried last for this long.
const UNREACHABLE_BACKOFF: Duration = Duration::from_secs(1);
/// The flow-control window of one call, in bytes. It bounds the memory that a slow client costs.
const STREAM_WINDOW: u32 = 1 << 20;
/// The flow-control window of a connection. It is the maximum, so that slow clients do not block others.
const CONNECTION_WINDOW: u32 = i32::MAX as u32;
/// The minimum keepalive interval. gRPC servers disconnect a client that pings more often, whatever their flags say.
const MIN_KEEPALIVE: Duration = Duration::from_secs(10);

/// Maximum number of concurrent unary calls to members; more wait. This also limits the damage if calls loop back here
/// through a foreign proxy that drops `PROXY_IDS_HEADER`.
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
pub struct MemberOptions {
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
    /// When the member was found unreachable. `None` if it received the last call.
    unreachable_at: Mutex<Option<Instant>>,
    /// Whether the last call to this endpoint looped back to a proxy.
    is_loop: AtomicBool,
}

impl Member {
    fn was_just_unreachable(&self) -> bool {
        self.unreachable_at
            .lock()
            .is_some_and(|time| time.elapsed() < UNREACHABLE_BACKOFF)
    }

    fn uri(&self, path: PathAndQuery) -> Uri {
        let mut parts = uri::Parts::default();
        parts.scheme = Some(self.scheme.clone());
        parts.authority = Some(self.authority.clone());
        parts.path_and_query = Some(path);
        // All three parts are set, so this cannot fail.
        Uri::from_parts(parts).unwrap_or_default()
    }

    /// Returns whether a response reports that the call looped back to a proxy. Logs only the first of consecutive
    /// loops.
    fn detect_proxy_loop<B>(&self, response: &Response<B>) -> bool {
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
    /// Whether the member drains its clients, and has refused the call for that reason.
    is_redirected: bool,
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
    /// Limits the number of concurrent calls to [`MAX_CALLS`].
    call_permits: Semaphore,
    client: Client<Connector, Body>,
    /// The client for members' HTTP endpoints.
    http_client: Client<Connector, Body>,
    /// Whether endpoints without a scheme use TLS.
    secure: bool,
    endpoints: ArcSwap<Vec<Arc<Member>>>,
    /// Counts the calls, for round-robin.
    round_robin_counter: AtomicUsize,
}

impl fmt::Debug for Members {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Members").field(&self.0.endpoints).finish()
    }
}

impl Members {
    /// # Errors
    /// An endpoint is invalid.
    pub fn new(options: &MemberOptions) -> Result<Self, BadEndpoint> {
        let endpoints = parse_endpoints(&options.endpoints, options.secure)?;
        let keepalive = options.keepalive_time;
        let client = Client::builder(TokioExecutor::new())
            .timer(TokioTimer::new())
            .pool_timer(TokioTimer::new())
            .http2_only(true)
            .http2_initial_stream_window_size(STREAM_WINDOW)
            .http2_initial_connection_window_size(CONNECTION_WINDOW)
            .http2_keep_alive_interval(keepalive.map(|time| time.max(MIN_KEEPALIVE)))
            .http2_keep_alive_timeout(options.keepalive_timeout)
            .http2_keep_alive_while_idle(options.keepalive_while_idle)
            .build(connector_for(b"h2", &options.tls));
        let http_client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .build(connector_for(b"http/1.1", &options.tls));
        // Letters and digits are always a valid header value.
        let id = HeaderValue::from_str(&format!("{:x}", rand::random::<u64>()));
        Ok(Self(Arc::new(Inner {
            id: id.unwrap_or_else(|_| HeaderValue::from_static("proxy")),
            call_permits: Semaphore::new(MAX_CALLS),
            client,
            http_client,
            secure: options.secure,
            endpoints: ArcSwap::from_pointee(endpoints),
            round_robin_counter: AtomicUsize::new(0),
        })))
    }

    /// Replaces the endpoints. Invalid ones are logged and skipped. If none is valid, nothing changes.
    pub fn replace(&self, endpoints: &[String]) {
        let parse_or_skip = |endpoint: &String| {
            let parsed = parse_endpoints(std::slice::from_ref(endpoint), self.0.secure);
            parsed.unwrap_or_else(|error| {
                warn!(%error, "a member's client URL is left out");
                Vec::new()
            })
        };
        let members: Vec<Arc<Member>> = endpoints.iter().flat_map(parse_or_skip).collect();
        if !members.is_empty() {
            self.0.endpoints.store(Arc::new(members));
        }
    }

    /// Whether the request with these headers has passed through this proxy before, so the endpoints form a loop.
    pub fn has_forwarded(&self, headers: &HeaderMap) -> bool {
        headers
            .get_all(PROXY_IDS_HEADER)
            .iter()
            .any(|id| *id == self.0.id)
    }

    /// Gets the HTTP page at `path` from the first member that serves it. `client_headers` are those of the client's
    /// request.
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
            set_host_header(&uri, headers);
            // Pass on the IDs of the proxies so far, and add this one, so that a loop is detected.
            for id in client_headers
                .get_all(PROXY_IDS_HEADER)
                .iter()
                .chain([&self.0.id])
            {
                headers.append(PROXY_IDS_HEADER, id.clone());
            }
            match self.0.http_client.request(request).await {
                Ok(response) if member.detect_proxy_loop(&response) => last_error = loop_detected(),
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

    /// Sends a call to the next member. If the member is unreachable, it has not received the call, so the next one is
    /// tried. A read is also retried after a broken connection, because it is safe to execute twice.
    ///
    /// # Errors
    /// No member is reachable, or the connection broke. In the second case the member may have executed the call.
    pub async fn send_call(&self, call: &Call) -> Result<Response<Incoming>, Status> {
        let _permit = self.0.call_permits.acquire().await;
        let mut last_error = Status::unavailable(NO_MEMBERS);
        let mut attempts: VecDeque<_> = self
            .round_robin()
            .into_iter()
            .map(|member| (member, true))
            .collect();
        while let Some((member, may_redirect)) = attempts.pop_front() {
            match self.send(&member, call.request(), may_redirect).await {
                Ok(response) => return Ok(response),
                // An unhealthy member is better than none.
                Err(failure) if may_redirect && failure.is_redirected => {
                    attempts.push_back((member, false))
                }
                Err(failure) if failure.is_undelivered || call.is_read() => {
                    last_error = failure.status
                }
                Err(CallFailure { status, .. }) => return Err(status),
            }
        }
        Err(last_error)
    }

    /// Sends a request to one member, and records whether that member was reachable.
    async fn send(
        &self,
        member: &Member,
        mut request: Request<Body>,
        may_redirect: bool,
    ) -> Result<Response<Incoming>, CallFailure> {
        let path = request.uri().path_and_query().cloned();
        *request.uri_mut() = member.uri(path.unwrap_or_else(|| PathAndQuery::from_static("/")));
        // Add this proxy's ID, so that it recognizes the request if it loops back.
        request
            .headers_mut()
            .append(PROXY_IDS_HEADER, self.0.id.clone());
        if may_redirect {
            request
                .headers_mut()
                .insert(proto::REDIRECT, HeaderValue::from_static("true"));
        }
        let sent = match self.0.client.request(request).await {
            Ok(response) if response.headers().contains_key(proto::REDIRECT) => Err(CallFailure {
                status: Status::unavailable("the member is unhealthy"),
                is_undelivered: true,
                is_redirected: true,
            }),
            Ok(response) if member.detect_proxy_loop(&response) => Err(CallFailure {
                status: loop_detected(),
                is_undelivered: true,
                is_redirected: false,
            }),
            Ok(response) => Ok(response),
            Err(error) if error.is_connect() => Err(CallFailure {
                status: unreachable_status(&error),
                is_undelivered: true,
                is_redirected: false,
            }),
            Err(error) => Err(CallFailure {
                status: broken_connection_status(&error),
                is_undelivered: false,
                is_redirected: false,
            }),
        };
        let is_unreachable = sent.as_ref().is_err_and(|failure| failure.is_undelivered);
        *member.unreachable_at.lock() = is_unreachable.then(Instant::now);
        sent
    }

    /// All members in round-robin order. Those that were unreachable come last.
    fn round_robin(&self) -> Vec<Arc<Member>> {
        let endpoints = self.0.endpoints.load();
        let first_index =
            self.0.round_robin_counter.fetch_add(1, Ordering::Relaxed) % endpoints.len().max(1);
        let (before, from_first) = endpoints.split_at(first_index);
        let mut members: Vec<Arc<Member>> = from_first.iter().chain(before).cloned().collect();
        // The sort is stable, so it only moves recently unreachable members to the end.
        members.sort_by_cached_key(|member| member.was_just_unreachable());
        members
    }
}

/// Lets tonic's generated clients use `Members` as their channel. Each call goes to one member, without failover.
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
            let mut candidates = members.round_robin().into_iter();
            let Some(member) = candidates.next() else {
                return Err(Status::unavailable(NO_MEMBERS));
            };
            let may_redirect = candidates.any(|other| !other.was_just_unreachable());
            members
                .send(&member, request, may_redirect)
                .await
                .map_err(|failure| failure.status)
        })
    }
}

fn parse_endpoints(endpoints: &[String], secure: bool) -> Result<Vec<Arc<Member>>, BadEndpoint> {
    let parse_endpoint = |text: &String| {
        let bad_endpoint = || BadEndpoint(text.clone());
        let has_scheme = text.contains("://") || text.starts_with("unix");
        let url = if has_scheme {
            Url::parse(text)
        } else if secure {
            Url::parse(&format!("https://{text}"))
        } else {
            Url::parse(&format!("http://{text}"))
        };
        let url = url.map_err(|_| bad_endpoint())?;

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
            _ => Err(bad_endpoint()),
        }
    };
    endpoints.iter().map(parse_endpoint).collect()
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

/// A connector that asks for `protocol` with ALPN, which servers require.
fn connector_for(protocol: &'static [u8], tls: &Arc<Tls>) -> Connector {
    Connector {
        plain: address::Connector::new(DialOptions {
            timeout: CONNECT_TIMEOUT,
            source_address: None,
            write_timeout: None,
        }),
        tls: Arc::clone(tls),
        protocol: Some(protocol),
        handshake_timeout: CONNECT_TIMEOUT,
    }
}
