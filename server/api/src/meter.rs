//! The metrics of the API layer, under etcd's names: calls by method and code, messages, bytes and health checks. The
//! request path touches only atomics of its own method.

use std::{
    collections::HashMap,
    fmt::Write,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll},
    time::{Duration, Instant},
};

use axum::{body::Body, extract::State, middleware::Next};
use bytes::Bytes;
use http::{HeaderMap, Request, Response, Version};
use http_body::{Body as HttpBody, Frame, SizeHint};
use parking_lot::RwLock;
use spans::Tracer;
use state::Error;
use tokio::time::{self, Sleep, sleep, sleep_until, timeout_at};
use tokio_stream::StreamExt;
use tonic::Status;

use crate::{
    Remote, SlowThresholds, endpoints, gate::API_VERSION, latency::LatencyHistogram,
    linger::DrainingBody, refusals, slow::Clock, status,
};

/// gRPC's codes, by number.
const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];
const CANCELED: usize = 1;
const UNKNOWN: usize = 2;
const DEADLINE_EXCEEDED: usize = 4;
/// A client that reaches its deadline may disconnect this much earlier by the server's clock.
const DEADLINE_SLACK: Duration = Duration::from_millis(5);
/// Maximum number of client versions that get their own series. Clients choose the text.
const MAX_CLIENT_VERSIONS: usize = 32;
/// Maximum length of a client version.
const MAX_CLIENT_VERSION: usize = 32;
/// Length of a gRPC message's prefix: the compression flag and the length.
const PREFIX: usize = 5;
/// Shorter requests do not count toward the memory budget once they are received.
const LONG_REQUEST: usize = 16 << 10;
/// How long a message may take from its first byte to its last.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(60);

const UNARY: &str = "unary";
const BIDI: &str = "bidi_stream";
const SERVER: &str = "server_stream";

/// All methods that a client port of Cairn or etcd serves: service, method, kind.
const METHODS: &[(&str, &str, &str)] = &[
    ("cairnpb.Journal", "Follow", SERVER),
    ("etcdserverpb.Auth", "AuthDisable", UNARY),
    ("etcdserverpb.Auth", "AuthEnable", UNARY),
    ("etcdserverpb.Auth", "AuthStatus", UNARY),
    ("etcdserverpb.Auth", "Authenticate", UNARY),
    ("etcdserverpb.Auth", "RoleAdd", UNARY),
    ("etcdserverpb.Auth", "RoleDelete", UNARY),
    ("etcdserverpb.Auth", "RoleGet", UNARY),
    ("etcdserverpb.Auth", "RoleGrantPermission", UNARY),
    ("etcdserverpb.Auth", "RoleList", UNARY),
    ("etcdserverpb.Auth", "RoleRevokePermission", UNARY),
    ("etcdserverpb.Auth", "UserAdd", UNARY),
    ("etcdserverpb.Auth", "UserChangePassword", UNARY),
    ("etcdserverpb.Auth", "UserDelete", UNARY),
    ("etcdserverpb.Auth", "UserGet", UNARY),
    ("etcdserverpb.Auth", "UserGrantRole", UNARY),
    ("etcdserverpb.Auth", "UserList", UNARY),
    ("etcdserverpb.Auth", "UserRevokeRole", UNARY),
    ("etcdserverpb.Cluster", "MemberAdd", UNARY),
    ("etcdserverpb.Cluster", "MemberList", UNARY),
    ("etcdserverpb.Cluster", "MemberPromote", UNARY),
    ("etcdserverpb.Cluster", "MemberRemove", UNARY),
    ("etcdserverpb.Cluster", "MemberUpdate", UNARY),
    ("etcdserverpb.KV", "Compact", UNARY),
    ("etcdserverpb.KV", "DeleteRange", UNARY),
    ("etcdserverpb.KV", "Put", UNARY),
    ("etcdserverpb.KV", "Range", UNARY),
    ("etcdserverpb.KV", "RangeStream", SERVER),
    ("etcdserverpb.KV", "Txn", UNARY),
    ("etcdserverpb.Lease", "LeaseGrant", UNARY),
    ("etcdserverpb.Lease", "LeaseKeepAlive", BIDI),
    ("etcdserverpb.Lease", "LeaseLeases", UNARY),
    ("etcdserverpb.Lease", "LeaseRevoke", UNARY),
    ("etcdserverpb.Lease", "LeaseTimeToLive", UNARY),
    ("etcdserverpb.Maintenance", "Alarm", UNARY),
    ("etcdserverpb.Maintenance", "Defragment", UNARY),
    ("etcdserverpb.Maintenance", "Downgrade", UNARY),
    ("etcdserverpb.Maintenance", "Hash", UNARY),
    ("etcdserverpb.Maintenance", "HashKV", UNARY),
    ("etcdserverpb.Maintenance", "MoveLeader", UNARY),
    ("etcdserverpb.Maintenance", "Snapshot", SERVER),
    ("etcdserverpb.Maintenance", "Status", UNARY),
    ("etcdserverpb.Watch", "Watch", BIDI),
    ("grpc.health.v1.Health", "Check", UNARY),
    ("grpc.health.v1.Health", "List", UNARY),
    ("grpc.health.v1.Health", "Watch", SERVER),
    ("v3electionpb.Election", "Campaign", UNARY),
    ("v3electionpb.Election", "Leader", UNARY),
    ("v3electionpb.Election", "Observe", SERVER),
    ("v3electionpb.Election", "Proclaim", UNARY),
    ("v3electionpb.Election", "Resign", UNARY),
    ("v3lockpb.Lock", "Lock", UNARY),
    ("v3lockpb.Lock", "Unlock", UNARY),
];
/// Services that appear in metrics only after their first use. etcd either lacks them, or registers them after it
/// initializes its metrics.
const UNKNOWN_UNTIL_USED: [&str; 2] = ["cairnpb", "v3"];

/// Whether a service's series is exported.
fn is_shown(service: &str, value: u64) -> bool {
    value > 0 || !UNKNOWN_UNTIL_USED.iter().any(|of| service.starts_with(of))
}

const KV: &str = "etcdserverpb.KV";
/// The KV methods that log slow requests themselves.
const SELF_LOGGING: [&str; 4] = ["Range", "Put", "DeleteRange", "Txn"];

/// The counters of one method.
#[derive(Debug, Default)]
struct Method {
    started: AtomicU64,
    received: AtomicU64,
    sent: AtomicU64,
    handled: [AtomicU64; CODES.len()],
}

/// What a client port has counted since the process began.
#[derive(Debug)]
pub struct Meter {
    methods: Vec<Method>,
    /// Latency by method, with `--metrics=extensive`.
    handling: Option<Vec<LatencyHistogram>>,
    paths: HashMap<String, usize>,
    received_bytes: AtomicU64,
    sent_bytes: AtomicU64,
    /// Bytes of requests that are being received or wait to be executed.
    request_bytes: AtomicUsize,
    /// The part of `request_bytes` held by callers that wait for other callers.
    waiting_bytes: AtomicUsize,
    /// The memory budget for `request_bytes`. Requests beyond it are rejected. Making them wait would block their
    /// connection, including the calls that must finish to free memory.
    max_request_bytes: usize,
    /// Calls by the client's version and by whether they are streams.
    clients: RwLock<Vec<Client>>,
    healthy: AtomicU64,
    unhealthy: AtomicU64,
    /// The checks of `/livez` and `/readyz`: counts of successes and failures, and the last result.
    checks: RwLock<HashMap<(&'static str, &'static str), HealthCheckCounts>>,
    /// Requests of streams that could not be received.
    watch_failures: AtomicU64,
    keep_alive_failures: AtomicU64,
}

/// Counts a request's bytes toward the memory budget until it is dropped.
#[derive(Debug)]
pub struct RequestReservation {
    meter: Arc<Meter>,
    bytes: usize,
    /// Whether its caller waits for other callers.
    waits: bool,
}

impl Drop for RequestReservation {
    fn drop(&mut self) {
        self.meter.request_bytes.fetch_sub(self.bytes, Relaxed);
        if self.waits {
            self.meter.waiting_bytes.fetch_sub(self.bytes, Relaxed);
        }
    }
}

#[derive(Debug)]
struct Client {
    version: String,
    stream: bool,
    calls: AtomicU64,
}

#[derive(Debug, Default)]
struct HealthCheckCounts {
    is_healthy: AtomicU64,
    ill: AtomicU64,
    last: AtomicU64,
}

impl Default for Meter {
    fn default() -> Self {
        let paths = METHODS.iter().enumerate();
        let paths = paths.map(|(at, (service, method, _))| (format!("/{service}/{method}"), at));
        Self {
            methods: METHODS.iter().map(|_| Method::default()).collect(),
            paths: paths.collect(),
            received_bytes: AtomicU64::new(0),
            sent_bytes: AtomicU64::new(0),
            request_bytes: AtomicUsize::new(0),
            waiting_bytes: AtomicUsize::new(0),
            max_request_bytes: usize::MAX,
            clients: RwLock::default(),
            healthy: AtomicU64::new(0),
            unhealthy: AtomicU64::new(0),
            checks: RwLock::default(),
            watch_failures: AtomicU64::new(0),
            keep_alive_failures: AtomicU64::new(0),
            handling: None,
        }
    }
}

impl Meter {
    /// Creates a meter. With `extensive` it also records the latency of each call. Pending requests may use about
    /// `max_request_bytes` of memory in total.
    pub fn new(extensive: bool, max_request_bytes: usize) -> Self {
        let handling = || {
            METHODS
                .iter()
                .map(|_| LatencyHistogram::default())
                .collect()
        };
        Self {
            handling: extensive.then(handling),
            max_request_bytes,
            ..Self::default()
        }
    }

    /// Counts a watch stream that ended because a request could not be received.
    pub(crate) fn watch_failed(&self) {
        self.watch_failures.fetch_add(1, Relaxed);
    }

    /// Counts a lease keepalive stream that ended because a request could not be received.
    pub(crate) fn keep_alive_failed(&self) {
        self.keep_alive_failures.fetch_add(1, Relaxed);
    }

    /// Counts a pending request toward the memory budget, if it is large.
    pub fn count_request(self: &Arc<Self>, bytes: usize) -> Option<RequestReservation> {
        (bytes >= LONG_REQUEST).then(|| {
            self.request_bytes.fetch_add(bytes, Relaxed);
            RequestReservation {
                meter: Arc::clone(self),
                bytes,
                waits: false,
            }
        })
    }

    /// Like [`Meter::count_request`], for a request that waits for other callers, possibly forever.
    ///
    /// # Errors
    /// `TooManyRequests` when such requests use half of the memory budget.
    pub(crate) fn hold_waiting(
        self: &Arc<Self>,
        bytes: usize,
    ) -> Result<Option<RequestReservation>, Error> {
        let Some(mut counted) = self.count_request(bytes) else {
            return Ok(None);
        };
        if self.waiting_bytes.load(Relaxed) >= self.max_request_bytes / 2 {
            return Err(Error::TooManyRequests);
        }
        self.waiting_bytes.fetch_add(bytes, Relaxed);
        counted.waits = true;
        Ok(Some(counted))
    }

    /// Counts a response of `/health`.
    pub(crate) fn health(&self, is_healthy: bool) {
        let of = if is_healthy {
            &self.healthy
        } else {
            &self.unhealthy
        };
        of.fetch_add(1, Relaxed);
    }

    /// Counts a check of `/livez` or `/readyz`.
    pub(crate) fn check(&self, probe: &'static str, check: &'static str, is_healthy: bool) {
        let count = |checked: &HealthCheckCounts| {
            let of = if is_healthy {
                &checked.is_healthy
            } else {
                &checked.ill
            };
            of.fetch_add(1, Relaxed);
            checked.last.store(u64::from(is_healthy), Relaxed);
        };
        if let Some(checked) = self.checks.read().get(&(probe, check)) {
            return count(checked);
        }
        count(self.checks.write().entry((probe, check)).or_default());
    }

    fn client(&self, headers: &HeaderMap, stream: bool) {
        let version = headers.get(API_VERSION).map(|of| of.to_str().unwrap_or(""));
        let version = version.unwrap_or("unknown");
        // An invalid version is rejected later. One that is too long is counted as unknown.
        let version = match version.len() {
            1..=MAX_CLIENT_VERSION => version,
            _ => "unknown",
        };
        if let Some(client) = find(&self.clients.read(), version, stream) {
            client.calls.fetch_add(1, Relaxed);
            return;
        }
        let mut clients = self.clients.write();
        let version = if clients.len() < MAX_CLIENT_VERSIONS {
            version
        } else {
            "unknown"
        };
        if let Some(client) = find(&clients, version, stream) {
            client.calls.fetch_add(1, Relaxed);
            return;
        }
        clients.push(Client {
            version: version.to_owned(),
            stream,
            calls: AtomicU64::new(1),
        });
    }

    /// Writes all metrics in Prometheus' text format.
    pub fn write(&self, text: &mut String) {
        self.write_methods(text);
        if let Some(handling) = &self.handling {
            self.write_handling(handling, text);
        }
        let mut metric = |name: &str, help: &str, value: &AtomicU64| {
            let value = value.load(Relaxed);
            let _ = writeln!(
                text,
                "# HELP {name} {help}\n# TYPE {name} counter\n{name} {value}"
            );
        };
        metric(
            "etcd_network_client_grpc_received_bytes_total",
            "The total number of bytes received from grpc clients.",
            &self.received_bytes,
        );
        metric(
            "etcd_network_client_grpc_sent_bytes_total",
            "The total number of bytes sent to grpc clients.",
            &self.sent_bytes,
        );
        metric(
            "etcd_server_health_success",
            "The total number of successful health checks",
            &self.healthy,
        );
        metric(
            "etcd_server_health_failures",
            "The total number of failed health checks",
            &self.unhealthy,
        );
        self.write_clients(text);
        self.write_checks(text);
        self.write_stream_failures(text);
    }

    fn write_stream_failures(&self, text: &mut String) {
        let failures = [
            ("lease-keepalive", &self.keep_alive_failures),
            ("watch", &self.watch_failures),
        ];
        let failures = failures.map(|(stream, count)| (stream, count.load(Relaxed)));
        if failures.iter().all(|(_, count)| *count == 0) {
            return;
        }
        let name = "etcd_network_server_stream_failures_total";
        let help = "The total number of stream failures from the local server.";
        let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} counter");
        for (stream, count) in failures.iter().filter(|(_, count)| *count > 0) {
            let _ = writeln!(text, "{name}{{API=\"{stream}\",Type=\"receive\"}} {count}");
        }
    }

    fn write_handling(&self, handling: &[LatencyHistogram], text: &mut String) {
        let name = "grpc_server_handling_seconds";
        let help = "Histogram of response latency (seconds) of gRPC that had been \
                    application-level handled by the server.";
        let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} histogram");
        for ((service, method, kind), times) in METHODS.iter().zip(handling) {
            if is_shown(service, times.count()) {
                let labels = format!(
                    "grpc_method=\"{method}\",grpc_service=\"{service}\",grpc_type=\"{kind}\""
                );
                times.write(name, &labels, text);
            }
        }
    }

    fn write_methods(&self, text: &mut String) {
        let mut family = |name: &str, help: &str, of: &dyn Fn(&Method) -> &AtomicU64| {
            let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} counter");
            for ((service, method, kind), counters) in METHODS.iter().zip(&self.methods) {
                let value = of(counters).load(Relaxed);
                if !is_shown(service, value) {
                    continue;
                }
                let _ = writeln!(
                    text,
                    "{name}{{grpc_method=\"{method}\",grpc_service=\"{service}\",grpc_type=\"{kind}\"}} \
                     {value}"
                );
            }
        };
        family(
            "grpc_server_started_total",
            "Total number of RPCs started on the server.",
            &|method| &method.started,
        );
        family(
            "grpc_server_msg_received_total",
            "Total number of RPC stream messages received on the server.",
            &|method| &method.received,
        );
        family(
            "grpc_server_msg_sent_total",
            "Total number of gRPC stream messages sent by the server.",
            &|method| &method.sent,
        );
        let name = "grpc_server_handled_total";
        let help =
            "Total number of RPCs completed on the server, regardless of success or failure.";
        let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} counter");
        for ((service, method, kind), counters) in METHODS.iter().zip(&self.methods) {
            for (code, handled) in CODES.iter().zip(&counters.handled) {
                let value = handled.load(Relaxed);
                if !is_shown(service, value) {
                    continue;
                }
                let _ = writeln!(
                    text,
                    "{name}{{grpc_code=\"{code}\",grpc_method=\"{method}\",grpc_service=\"{service}\",\
                     grpc_type=\"{kind}\"}} {value}"
                );
            }
        }
    }

    fn write_clients(&self, text: &mut String) {
        let clients = self.clients.read();
        if clients.is_empty() {
            return;
        }
        let name = "etcd_server_client_requests_total";
        let help = "The total number of client requests per client version.";
        let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} counter");
        for client in clients.iter() {
            let kind = if client.stream { "stream" } else { "unary" };
            let version = client.version.replace(['"', '\\'], "_");
            let value = client.calls.load(Relaxed);
            let _ = writeln!(
                text,
                "{name}{{client_api_version=\"{version}\",type=\"{kind}\"}} {value}"
            );
        }
    }

    fn write_checks(&self, text: &mut String) {
        let checks = self.checks.read();
        if checks.is_empty() {
            return;
        }
        let name = "etcd_server_healthcheck";
        let help = "The result of each kind of healthcheck.";
        let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} gauge");
        for ((probe, check), checked) in checks.iter() {
            let value = checked.last.load(Relaxed);
            let _ = writeln!(text, "{name}{{name=\"{check}\",type=\"{probe}\"}} {value}");
        }
        let name = "etcd_server_healthchecks_total";
        let help = "The total number of each kind of healthcheck.";
        let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} counter");
        for ((probe, check), checked) in checks.iter() {
            for (status, count) in [("success", &checked.is_healthy), ("error", &checked.ill)] {
                let value = count.load(Relaxed);
                if value > 0 {
                    let _ = writeln!(
                        text,
                        "{name}{{name=\"{check}\",status=\"{status}\",type=\"{probe}\"}} {value}"
                    );
                }
            }
        }
    }
}

fn find<'a>(clients: &'a [Client], version: &str, stream: bool) -> Option<&'a Client> {
    let mut clients = clients.iter();
    clients.find(|client| client.version == version && client.stream == stream)
}

/// The state of the layer that counts, times and traces all calls.
#[derive(Clone)]
pub(crate) struct MeterLayer {
    pub meter: Arc<Meter>,
    pub slow: SlowThresholds,
    /// `None` when tracing is disabled.
    pub tracer: Option<Tracer>,
}

/// The layer in front of all services. It counts a call from its first byte to its last, and creates its span.
pub(crate) async fn count(
    State(MeterLayer {
        meter,
        slow,
        tracer,
    }): State<MeterLayer>,
    request: Request<Body>,
    next: Next,
) -> Response<Body> {
    let request = request.map(DrainingBody::new);
    if request.version() != Version::HTTP_2 {
        // The request has not passed the host check.
        return endpoints::not_found();
    }
    let path = request.uri().path();
    let Some(&at) = meter.paths.get(path) else {
        // The service exists: calls to unknown services do not get here.
        let name = path.trim_start_matches('/').split_once('/');
        let (service, method) = name.unwrap_or_default();
        let message = format!("unknown method {method} for service {service}");
        return Status::unimplemented(message).into_http();
    };
    meter.methods[at].started.fetch_add(1, Relaxed);
    let (service, method, kind) = METHODS[at];
    meter.client(request.headers(), kind != UNARY);
    let logs_slow = kind == UNARY && !(service == KV && SELF_LOGGING.contains(&method));
    let clock = logs_slow.then(|| Clock::of(slow, request.extensions().get::<Remote>().copied()));
    let traced = tracer.and_then(|tracer| tracer.call(&request));
    let whole = traced
        .as_ref()
        .map(spans::Call::own_span)
        .unwrap_or_default();
    // Created before the call, so that it is dropped and counted if the client disconnects.
    let mut call = Call {
        deadline: deadline_of(request.headers()),
        began: meter.handling.is_some().then(Instant::now),
        meter: Arc::clone(&meter),
        at,
        code: None,
        clock,
        traced,
    };
    let request = request.map(|body| {
        Body::new(RequestBody {
            body,
            at,
            messages: Messages::default(),
            begun: PartialRequest::new(meter),
            late: None,
        })
    });
    let answered = whole.run(next.run(request));
    let response = match call.deadline {
        None => answered.await,
        // On a timeout, a request that is already in the log is still applied, but gets no response.
        Some(deadline) => match timeout_at(deadline, answered).await {
            Ok(response) => response,
            Err(_) => deadline_exceeded().into_http(),
        },
    };
    let response = refusals::use_go_error_text(response);
    call.record_outcome(response.headers());
    response.map(|body| {
        Body::new(ResponseBody {
            body,
            late: call
                .deadline
                .filter(|_| kind != UNARY)
                .map(|deadline| Box::pin(sleep_until(deadline))),
            call,
            messages: Messages::default(),
        })
    })
}

/// The client's deadline, from its timeout header: digits and a unit.
fn deadline_of(headers: &HeaderMap) -> Option<time::Instant> {
    let text = headers.get("grpc-timeout")?.to_str().ok()?;
    let (number, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let number: u64 = number.parse().ok()?;
    let limit = match unit {
        "H" => Duration::from_secs(number.saturating_mul(3600)),
        "M" => Duration::from_secs(number.saturating_mul(60)),
        "S" => Duration::from_secs(number),
        "m" => Duration::from_millis(number),
        "u" => Duration::from_micros(number),
        "n" => Duration::from_nanos(number),
        _ => return None,
    };
    time::Instant::now().checked_add(limit)
}

/// The status of a call whose deadline has passed.
fn deadline_exceeded() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}

/// The code in headers or trailers.
fn code_of(headers: &HeaderMap) -> Option<usize> {
    let code = headers.get("grpc-status")?.to_str().ok()?.parse().ok()?;
    Some(if code < CODES.len() { code } else { UNKNOWN })
}

/// A call in progress. Its outcome is counted when it is dropped.
struct Call {
    meter: Arc<Meter>,
    /// The client's deadline, if it sent one.
    deadline: Option<time::Instant>,
    at: usize,
    /// `None` until the call ends. A call dropped without a code was abandoned by its client.
    code: Option<usize>,
    /// Set if this layer logs the call when it is slow.
    clock: Option<Clock>,
    /// The start time, if latency is recorded.
    began: Option<Instant>,
    /// Its span, if it is sampled.
    traced: Option<spans::Call>,
}

impl Call {
    /// Records the outcome from headers or trailers, if they have one.
    fn record_outcome(&mut self, headers: &HeaderMap) {
        self.code = code_of(headers);
        if let (Some(traced), Some(code)) = (&self.traced, self.code)
            && let Some(status) = Status::from_header_map(headers)
        {
            traced.record_status(code, status.message());
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        // A client that reaches its deadline disconnects at about the time that the server would report it.
        let is_late = |deadline| deadline <= time::Instant::now() + DEADLINE_SLACK;
        let code = self.code.unwrap_or(if self.deadline.is_some_and(is_late) {
            DEADLINE_EXCEEDED
        } else {
            CANCELED
        });
        self.meter.methods[self.at].handled[code].fetch_add(1, Relaxed);
        if let (Some(began), Some(handling)) = (self.began, &self.meter.handling) {
            handling[self.at].observe(began.elapsed());
        }
        if let Some(clock) = &self.clock {
            let (service, method, _) = METHODS[self.at];
            clock.end_of(format_args!("/{service}/{method}"));
        }
        if let Some(traced) = &self.traced {
            traced.end(code);
        }
    }
}

/// Finds message boundaries in a body that arrives in arbitrary chunks.
#[derive(Debug, Default)]
struct Messages {
    prefix: [u8; PREFIX],
    filled: usize,
    /// Remaining bytes of the current message.
    left: usize,
    /// Whether the current message is compressed.
    compressed: bool,
}

impl Messages {
    /// Whether a message has begun and not ended.
    fn is_begun(&self) -> bool {
        self.left > 0 || self.filled > 0
    }

    /// Returns the number and total length of the messages that begin in a chunk.
    fn feed(&mut self, mut piece: &[u8]) -> (u64, u64) {
        let (mut count, mut bytes) = (0, 0);
        while !piece.is_empty() {
            if self.left > 0 {
                let taken = self.left.min(piece.len());
                self.left -= taken;
                piece = &piece[taken..];
                continue;
            }
            let taken = (PREFIX - self.filled).min(piece.len());
            self.prefix[self.filled..self.filled + taken].copy_from_slice(&piece[..taken]);
            self.filled += taken;
            piece = &piece[taken..];
            if self.filled == PREFIX {
                let [flag, a, b, c, d] = self.prefix;
                self.compressed = flag != 0;
                let length = u32::from_be_bytes([a, b, c, d]);
                self.left = length as usize;
                self.filled = 0;
                count += 1;
                bytes += u64::from(length);
            }
        }
        (count, bytes)
    }
}

/// The bytes received so far of an incomplete request.
struct PartialRequest {
    meter: Arc<Meter>,
    bytes: usize,
}

impl PartialRequest {
    fn new(meter: Arc<Meter>) -> Self {
        Self { meter, bytes: 0 }
    }

    /// Counts more received bytes.
    fn add(&mut self, bytes: usize) -> Result<(), Status> {
        self.bytes += bytes;
        let before = self.meter.request_bytes.fetch_add(bytes, Relaxed);
        if before < self.meter.max_request_bytes {
            Ok(())
        } else {
            Err(status::of(Error::TooManyRequests))
        }
    }

    fn release_bytes(&mut self) {
        if self.bytes > 0 {
            let bytes = std::mem::take(&mut self.bytes);
            self.meter.request_bytes.fetch_sub(bytes, Relaxed);
        }
    }
}

impl Drop for PartialRequest {
    fn drop(&mut self) {
        self.release_bytes();
    }
}

/// Counts a body's bytes as an incomplete request, until the body is dropped.
pub(crate) fn count_body(meter: &Arc<Meter>, body: Body) -> Body {
    let mut begun = PartialRequest::new(Arc::clone(meter));
    let pieces = body.into_data_stream().map(move |piece| {
        let piece = piece.map_err(axum::Error::into_inner)?;
        begun.add(piece.len())?;
        Ok::<_, axum::BoxError>(piece)
    });
    Body::from_stream(pieces)
}

/// A request's body.
struct RequestBody {
    body: DrainingBody,
    at: usize,
    messages: Messages,
    begun: PartialRequest,
    /// The timeout of the current message.
    late: Option<Pin<Box<Sleep>>>,
}

impl RequestBody {
    /// Counts a chunk, and the incomplete message that it leaves.
    fn take(&mut self, piece: &[u8]) -> Result<(), Status> {
        let (count, bytes) = self.messages.feed(piece);
        let meter = &self.begun.meter;
        meter.methods[self.at].received.fetch_add(count, Relaxed);
        meter.received_bytes.fetch_add(bytes, Relaxed);
        if !self.messages.is_begun() {
            self.finish_message();
            // A compressed message may expand to many times its size.
            return if self.messages.compressed {
                self.begun.add(0)
            } else {
                Ok(())
            };
        }
        if count > 0 {
            self.finish_message();
        }
        self.late
            .get_or_insert_with(|| Box::pin(sleep(MESSAGE_TIMEOUT)));
        self.begun.add(piece.len())
    }

    /// Stops counting the current message.
    fn finish_message(&mut self) {
        self.begun.release_bytes();
        self.late = None;
    }
}

impl HttpBody for RequestBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        let taken = match &polled {
            Poll::Ready(Some(Ok(frame))) => frame.data_ref().map_or(Ok(()), |data| self.take(data)),
            Poll::Pending => match self.late.as_mut().map(|late| late.as_mut().poll(cx)) {
                Some(Poll::Ready(())) => Err(late_message()),
                _ => Ok(()),
            },
            _ => Ok(()),
        };
        match taken {
            Ok(()) => polled,
            Err(refused) => Poll::Ready(Some(Err(axum::Error::new(refused)))),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

fn late_message() -> Status {
    let seconds = MESSAGE_TIMEOUT.as_secs();
    Status::deadline_exceeded(format!(
        "the request was not received within {seconds} s; send it without pauses"
    ))
}

/// A response's body.
struct ResponseBody {
    body: Body,
    /// Ends the body at the client's deadline.
    late: Option<Pin<Box<Sleep>>>,
    call: Call,
    messages: Messages,
}

impl HttpBody for ResponseBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        if let Poll::Ready(Some(Ok(frame))) = &polled {
            if let Some(data) = frame.data_ref() {
                let (count, bytes) = self.messages.feed(data);
                let meter = Arc::clone(&self.call.meter);
                meter.methods[self.call.at].sent.fetch_add(count, Relaxed);
                meter.sent_bytes.fetch_add(bytes, Relaxed);
            } else if let Some(trailers) = frame.trailers_ref() {
                self.call.record_outcome(trailers);
            }
        }
        let late = self.late.as_mut().filter(|_| polled.is_pending());
        if late.is_some_and(|late| late.as_mut().poll(cx).is_ready()) {
            self.late = None;
            // Drop the inner body, which ends the handler.
            self.body = Body::empty();
            let mut trailers = HeaderMap::new();
            let added = deadline_exceeded().add_header(&mut trailers);
            self.call.record_outcome(&trailers);
            return Poll::Ready(added.is_ok().then(|| Ok(Frame::trailers(trailers))));
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_found_in_any_pieces() {
        let mut body = Vec::new();
        for length in [0_usize, 3, 300, 1] {
            body.push(0);
            body.extend((length as u32).to_be_bytes());
            body.extend(vec![7; length]);
        }
        for step in 1..body.len() {
            let mut messages = Messages::default();
            let fed = body.chunks(step).map(|piece| messages.feed(piece));
            let sum = fed.fold((0, 0), |sum, (n, bytes)| (sum.0 + n, sum.1 + bytes));
            assert_eq!(sum, (4, 304), "{step}");
        }
    }

    /// A request that sends these chunks and then stalls.
    fn received(meter: &Arc<Meter>, pieces: &[usize]) -> RequestBody {
        let pieces = pieces.iter().map(|length| {
            // A message of 1 MiB.
            let mut piece = vec![0, 0, 16, 0, 0];
            piece.resize(*length, 0);
            Ok::<_, std::convert::Infallible>(piece)
        });
        let pieces: Vec<_> = pieces.collect();
        let body = tokio_stream::iter(pieces).chain(tokio_stream::pending());
        RequestBody {
            body: DrainingBody::new(Body::from_stream(body)),
            at: 0,
            messages: Messages::default(),
            begun: PartialRequest::new(Arc::clone(meter)),
            late: None,
        }
    }

    async fn frame(of: &mut RequestBody) -> Result<usize, Status> {
        let frame = std::future::poll_fn(|cx| Pin::new(&mut *of).poll_frame(cx)).await;
        let frame = frame.unwrap();
        let length = frame.map(|frame| frame.into_data().unwrap().len());
        length.map_err(|error| Status::from_error(error.into()))
    }

    #[tokio::test(start_paused = true)]
    async fn a_message_that_does_not_end_is_given_up() {
        let meter = Arc::new(Meter::default());
        let mut body = received(&meter, &[1000]);
        assert_eq!(frame(&mut body).await.unwrap(), 1000);
        assert_eq!(meter.request_bytes.load(Relaxed), 1000);
        let status = frame(&mut body).await.unwrap_err();
        assert_eq!(status.code(), tonic::Code::DeadlineExceeded);
        assert!(status.message().contains("within 60 s"), "{status}");
        drop(body);
        assert_eq!(meter.request_bytes.load(Relaxed), 0);
        // The timeout starts only with a message's first byte.
        let mut body = received(&meter, &[]);
        let waited = tokio::time::timeout(2 * MESSAGE_TIMEOUT, frame(&mut body)).await;
        assert!(waited.is_err());
    }

    #[tokio::test]
    async fn requests_are_refused_when_others_take_all_room() {
        let meter = Arc::new(Meter::new(false, 1 << 20));
        assert!(meter.count_request(LONG_REQUEST - 1).is_none());
        let others = meter.count_request(1 << 20);
        let status = frame(&mut received(&meter, &[1000])).await.unwrap_err();
        assert_eq!(status.message(), "etcdserver: too many requests");
        // A request that arrives in one chunk is accepted.
        let mut whole = received(&meter, &[]);
        whole.take(&[0, 0, 0, 0, 1, 7]).unwrap();
        // Unless it is compressed and may expand.
        let status = whole.take(&[1, 0, 0, 0, 1, 7]).unwrap_err();
        assert_eq!(status.message(), "etcdserver: too many requests");
        drop(others);
        assert_eq!(meter.request_bytes.load(Relaxed), 0);
        assert_eq!(frame(&mut received(&meter, &[1000])).await.unwrap(), 1000);
    }

    #[test]
    fn waiting_callers_leave_memory_for_others() {
        let meter = Arc::new(Meter::new(false, 2 << 20));
        let waits = meter.hold_waiting(1 << 20).unwrap();
        let refused = meter.hold_waiting(LONG_REQUEST).unwrap_err();
        assert_eq!(refused, Error::TooManyRequests);
        assert!(meter.hold_waiting(LONG_REQUEST - 1).unwrap().is_none());
        assert_eq!(meter.request_bytes.load(Relaxed), 1 << 20);
        drop(waits);
        drop(meter.hold_waiting(LONG_REQUEST).unwrap());
        assert_eq!(meter.request_bytes.load(Relaxed), 0);
    }

    #[test]
    fn a_client_says_how_long_it_waits() {
        let left = |text: &str| {
            let mut headers = HeaderMap::new();
            headers.insert("grpc-timeout", text.parse().unwrap());
            let deadline = deadline_of(&headers)?;
            Some(deadline.duration_since(time::Instant::now()).as_secs())
        };
        for (text, seconds) in [("2H", 7199), ("3M", 179), ("9S", 8), ("4500m", 4)] {
            assert_eq!(left(text), Some(seconds), "{text}");
        }
        assert_eq!(left("10000000u"), Some(9));
        for bad in ["", "S", "5", "5s", "-1S", "1.5S"] {
            assert_eq!(left(bad), None, "{bad}");
        }
    }

    #[test]
    fn a_call_without_an_end_was_given_up() {
        let meter = Arc::new(Meter::default());
        let at = meter.paths["/etcdserverpb.Watch/Watch"];
        let now = time::Instant::now();
        for (code, deadline) in [(None, None), (None, Some(now)), (Some(0), Some(now))] {
            drop(Call {
                deadline,
                meter: Arc::clone(&meter),
                at,
                code,
                clock: None,
                began: None,
                traced: None,
            });
        }
        let mut text = String::new();
        meter.write(&mut text);
        for code in ["OK", "Canceled", "DeadlineExceeded"] {
            let line = format!(
                "grpc_server_handled_total{{grpc_code=\"{code}\",grpc_method=\"Watch\",\
                 grpc_service=\"etcdserverpb.Watch\",grpc_type=\"bidi_stream\"}} 1"
            );
            assert!(text.contains(&line), "{code}");
        }
    }

    #[test]
    fn a_client_cannot_make_endless_series() {
        let meter = Meter::default();
        for n in 0..1000 {
            let mut headers = HeaderMap::new();
            headers.insert(API_VERSION, format!("{n}").parse().unwrap());
            meter.client(&headers, false);
        }
        assert_eq!(meter.clients.read().len(), MAX_CLIENT_VERSIONS + 1);
    }
}
