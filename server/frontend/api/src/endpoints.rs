//! The HTTP endpoints: `/version` and `/metrics`. The health checks are in `http_health.rs`.

use axum::{
    Router,
    extract::{Request, State},
    handler::Handler,
    middleware::{Next, from_fn},
    response::{IntoResponse, Response},
    routing::{MethodRouter, any},
};
use http::{HeaderName, HeaderValue, Method, StatusCode, header};
use serde_json::json;

use crate::{KvBackend, http_health};

/// The content type of Prometheus' text format.
const METRICS_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";
pub(crate) const PLAIN_TEXT_TYPE: &str = "text/plain; charset=utf-8";
pub(crate) const CONTENT_TYPE_OPTIONS: HeaderName =
    HeaderName::from_static("x-content-type-options");

/// The endpoints of a listener for metrics: health and metrics, nothing else.
pub(crate) fn metrics_port_routes<B: KvBackend>(backend: B) -> Router {
    let metrics = Router::new()
        .route("/metrics", any(serve_metrics::<B>))
        .with_state(backend.clone());
    http_health::router(backend).merge(metrics)
}

/// The endpoints of a client port.
pub(crate) fn client_port_routes<B: KvBackend>(backend: B) -> Router {
    let version = Router::new()
        .route("/version", get(serve_version::<B>))
        .with_state(backend.clone());
    metrics_port_routes(backend).merge(version)
}

/// A read-only route. As in etcd it accepts only GET, not even HEAD.
pub fn get<H, T, B>(handler: H) -> MethodRouter<B>
where
    H: Handler<T, B>,
    T: 'static,
    B: Clone + Send + Sync + 'static,
{
    any(handler).layer(from_fn(reject_unless_get))
}

async fn reject_unless_get(request: Request, next: Next) -> Response {
    if request.method() == Method::GET {
        return next.run(request).await;
    }
    let message = "Method Not Allowed".to_owned();
    let mut response = error_response(StatusCode::METHOD_NOT_ALLOWED, message);
    let allowed = HeaderValue::from_static("GET");
    response.headers_mut().insert(header::ALLOW, allowed);
    response
}

/// An error response as Go's net/http writes it, with a trailing newline.
pub fn error_response(status: StatusCode, text: String) -> Response {
    let headers = [
        (header::CONTENT_TYPE, PLAIN_TEXT_TYPE),
        (CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    (status, headers, text + "\n").into_response()
}

/// The response for an unknown path.
pub(crate) fn not_found() -> Response {
    error_response(StatusCode::NOT_FOUND, "404 page not found".to_owned())
}

async fn serve_metrics<B: KvBackend>(State(backend): State<B>) -> Response {
    let metrics = backend.metrics();
    ([(header::CONTENT_TYPE, METRICS_TYPE)], metrics).into_response()
}

async fn serve_version<B: KvBackend>(State(backend): State<B>) -> Response {
    let json = versions_json(&backend);
    ([(header::CONTENT_TYPE, "application/json")], json).into_response()
}

/// The body of `/version`, on both client and peer ports.
pub fn versions_json<B: KvBackend>(backend: &B) -> String {
    let versions = backend.versions();
    let cluster = versions.cluster.as_deref().unwrap_or("not_decided");
    // Keep etcd's field order: some scripts parse the body as text.
    let fields = [
        ("etcdserver", versions.server.as_str()),
        ("etcdcluster", cluster),
        ("storage", versions.storage.as_deref().unwrap_or("unknown")),
    ];
    let encoded_fields = fields.map(|(name, value)| format!("{}:{}", json!(name), json!(value)));
    format!("{{{}}}", encoded_fields.join(","))
}
