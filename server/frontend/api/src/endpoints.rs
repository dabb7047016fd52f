//! The HTTP endpoints: etcd's three health checks, the version and the metrics.

use std::collections::HashSet;

use axum::{
    Router,
    extract::{RawQuery, Request, State},
    handler::Handler,
    middleware::{Next, from_fn},
    response::{IntoResponse, Response},
    routing::{MethodRouter, any},
};
use http::{HeaderName, HeaderValue, Method, StatusCode, header};
use proto::etcdserverpb::{AlarmType, RangeRequest};
use serde_json::json;
use tracing::warn;

use crate::{Keys, caller::Caller};

/// The content type of Prometheus' text format.
const METRICS_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";
const TEXT: &str = "text/plain; charset=utf-8";
const NO_SNIFF: HeaderName = HeaderName::from_static("x-content-type-options");

/// The endpoints of a listener for metrics: health and metrics, nothing else.
pub(crate) fn metrics<B: Keys>(backend: B) -> Router {
    let mut router = Router::new()
        .route("/health", get(health::<B>))
        .route("/metrics", any(show_metrics::<B>));
    for (kind, checks) in [("livez", LIVEZ), ("readyz", READYZ)] {
        let all = move |State(backend): State<B>, query: RawQuery| async move {
            probe(&backend, kind, checks, Query::of(query)).await
        };
        router = router.route(&format!("/{kind}"), get(all));
        for check in checks {
            let one = move |State(backend): State<B>, query: RawQuery| async move {
                // `exclude` does not apply to a check that is requested by name.
                let query = Query::of(query).without("exclude");
                probe(&backend, kind, &[*check], query).await
            };
            router = router.route(&format!("/{kind}/{}", check.name()), get(one));
        }
    }
    router.with_state(backend)
}

/// The endpoints of a client port.
pub(crate) fn client<B: Keys>(backend: B) -> Router {
    let version = Router::new()
        .route("/version", get(version::<B>))
        .with_state(backend.clone());
    metrics(backend).merge(version)
}

/// A read-only route. As in etcd it accepts only GET, not even HEAD.
pub fn get<H, T, B>(handler: H) -> MethodRouter<B>
where
    H: Handler<T, B>,
    T: 'static,
    B: Clone + Send + Sync + 'static,
{
    any(handler).layer(from_fn(only_get))
}

async fn only_get(request: Request, next: Next) -> Response {
    if request.method() == Method::GET {
        return next.run(request).await;
    }
    let refused = "Method Not Allowed".to_owned();
    let mut response = error_response(StatusCode::METHOD_NOT_ALLOWED, refused);
    let allowed = HeaderValue::from_static("GET");
    response.headers_mut().insert(header::ALLOW, allowed);
    response
}

/// An error response as Go's net/http writes it, with a trailing newline.
pub fn error_response(status: StatusCode, text: String) -> Response {
    let headers = [(header::CONTENT_TYPE, TEXT), (NO_SNIFF, "nosniff")];
    (status, headers, text + "\n").into_response()
}

/// The response for an unknown path.
pub(crate) fn not_found() -> Response {
    error_response(StatusCode::NOT_FOUND, "404 page not found".to_owned())
}

async fn show_metrics<B: Keys>(State(backend): State<B>) -> Response {
    let metrics = backend.metrics();
    ([(header::CONTENT_TYPE, METRICS_TYPE)], metrics).into_response()
}

async fn version<B: Keys>(State(backend): State<B>) -> Response {
    let json = versions_json(&backend);
    ([(header::CONTENT_TYPE, "application/json")], json).into_response()
}

/// The body of `/version`, on both client and peer ports.
pub fn versions_json<B: Keys>(backend: &B) -> String {
    let versions = backend.versions();
    let cluster = versions.cluster.as_deref().unwrap_or("not_decided");
    // Keep etcd's field order: some scripts parse the body as text.
    let fields = [
        ("etcdserver", versions.server.as_str()),
        ("etcdcluster", cluster),
        ("storage", versions.storage.as_deref().unwrap_or("unknown")),
    ];
    let fields = fields.map(|(name, value)| format!("{}:{}", json!(name), json!(value)));
    format!("{{{}}}", fields.join(","))
}

/// A parsed query string. A key may occur more than once.
struct Query(Vec<(String, String)>);

impl Query {
    fn of(raw: RawQuery) -> Self {
        let raw = raw.0.unwrap_or_default();
        Self(
            url::form_urlencoded::parse(raw.as_bytes())
                .into_owned()
                .collect(),
        )
    }

    fn values_of(&self, key: &str) -> HashSet<&str> {
        let of = self.0.iter().filter(|(name, _)| name == key);
        of.map(|(_, value)| value.as_str()).collect()
    }

    fn without(mut self, key: &str) -> Self {
        self.0.retain(|(name, _)| name != key);
        self
    }

    fn has(&self, key: &str) -> bool {
        self.0.iter().any(|(name, _)| name == key)
    }
}

async fn health<B: Keys>(State(backend): State<B>, query: RawQuery) -> Response {
    let query = Query::of(query);
    let serializable = query.0.iter().find(|(name, _)| name == "serializable");
    let serializable = serializable.is_some_and(|(_, value)| value == "true");
    let reason = find_health_problem(&backend, &query.values_of("exclude"), serializable).await;
    backend.meter().health(reason.is_none());
    let (is_healthy, reason) = (reason.is_none(), json!(reason.unwrap_or_default()));
    // Keep etcd's field order: some probes compare the body as text.
    let body = format!("{{\"health\":\"{is_healthy}\",\"reason\":{reason}}}");
    if is_healthy {
        ([(header::CONTENT_TYPE, TEXT)], body).into_response()
    } else {
        let status = StatusCode::SERVICE_UNAVAILABLE;
        warn!(
            output = body,
            "status-code" = status.as_u16(),
            "/health error"
        );
        error_response(status, body)
    }
}

async fn find_health_problem<B: Keys>(
    backend: &B,
    excluded: &HashSet<&str>,
    serializable: bool,
) -> Option<String> {
    for alarm in backend.alarms() {
        let name = AlarmType::try_from(alarm.alarm).map_or("UNKNOWN", |of| of.as_str_name());
        if !excluded.contains(name) {
            return Some(format!("ALARM {name}"));
        }
    }
    if !serializable && backend.member_state().leader == 0 {
        return Some("RAFT NO LEADER".to_owned());
    }
    let read = read(backend, serializable).await;
    read.err().map(|error| format!("RANGE ERROR:{error}"))
}

/// The cheapest possible read.
async fn read<B: Keys>(backend: &B, serializable: bool) -> Result<(), state::Error> {
    let request = RangeRequest {
        keys_only: true,
        limit: 1,
        serializable,
        ..RangeRequest::default()
    };
    backend.range(&Caller::server(), request).await.map(|_| ())
}

/// One check of `/livez` or `/readyz`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Check {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
}

const LIVEZ: &[Check] = &[Check::SerializableRead];
const READYZ: &[Check] = &[
    Check::DataCorruption,
    Check::SerializableRead,
    Check::LinearizableRead,
    Check::NonLearner,
];

impl Check {
    fn name(self) -> &'static str {
        match self {
            Self::DataCorruption => "data_corruption",
            Self::SerializableRead => "serializable_read",
            Self::LinearizableRead => "linearizable_read",
            Self::NonLearner => "non_learner",
        }
    }

    async fn run<B: Keys>(self, backend: &B) -> Result<(), String> {
        match self {
            Self::DataCorruption => {
                let corrupt = AlarmType::Corrupt as i32;
                if backend.alarms().iter().any(|alarm| alarm.alarm == corrupt) {
                    Err("alarm activated: CORRUPT".to_owned())
                } else {
                    Ok(())
                }
            }
            Self::SerializableRead => read(backend, true).await.map_err(|e| e.to_string()),
            Self::LinearizableRead => read(backend, false).await.map_err(|e| e.to_string()),
            Self::NonLearner => {
                if backend.member_state().is_learner {
                    Err("not supported for learner".to_owned())
                } else {
                    Ok(())
                }
            }
        }
    }
}

async fn probe<B: Keys>(
    backend: &B,
    kind: &'static str,
    checks: &[Check],
    query: Query,
) -> Response {
    let excluded = query.values_of("exclude");
    let mut lines = String::new();
    let mut ill = false;
    for check in checks {
        let name = check.name();
        if excluded.contains(name) {
            continue;
        }
        let checked = check.run(backend).await;
        backend.meter().check(kind, name, checked.is_ok());
        match checked {
            Ok(()) => lines += &format!("[+]{name} ok\n"),
            Err(error) => {
                ill = true;
                lines += &format!("[-]{name} failed: {error}\n");
            }
        }
    }
    if ill {
        let status = StatusCode::SERVICE_UNAVAILABLE;
        // etcd logs this as an error, but it is normal while a member starts or waits for a leader.
        warn!(
            path = format!("/{kind}"),
            reason = lines,
            "status-code" = status.as_u16(),
            "Health check error"
        );
        return error_response(status, lines);
    }
    let headers = [(header::CONTENT_TYPE, TEXT), (NO_SNIFF, "nosniff")];
    if !query.has("verbose") {
        lines.clear();
    }
    (StatusCode::OK, headers, lines + "ok\n").into_response()
}
