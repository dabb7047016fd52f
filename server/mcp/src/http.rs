//! The Streamable HTTP transport, without sessions: each request stands alone, so any instance can answer it.

use std::{sync::Arc, time::Duration};

use axum::{
    Json, Router,
    body::Body,
    extract::{Request, State},
    response::{IntoResponse, Response},
    routing::any,
};
use http::{
    Extensions, HeaderValue, Method, StatusCode,
    header::{RETRY_AFTER, WWW_AUTHENTICATE},
};
use rmcp::transport::streamable_http_server::{
    StreamableHttpServerConfig, StreamableHttpService, session::never::NeverSessionManager,
};
use tokio::{sync::Semaphore, time::timeout};

use crate::{
    Required, Server,
    error::{Code, Error},
    limits::{MAX_HTTP_REQUESTS, MAX_REQUEST_BYTES, WAIT_SECONDS},
    server::{Handler, Shared},
};

/// The path of the MCP endpoint.
pub const PATH: &str = "/mcp";
/// Ends a request whose body never arrives. It is longer than the longest wait.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(WAIT_SECONDS.end().unsigned_abs() + 60);
/// Always allowed in `Host`. An empty list would switch the check off.
const LOOPBACK_HOSTS: [&str; 3] = ["localhost", "127.0.0.1", "[::1]"];

/// Which requests are served.
pub struct HttpOptions {
    /// The identity that a request needs.
    pub required: Required,
    /// Finds the common name of the verified client certificate in what the listener added to a request.
    pub certificate_name: fn(&Extensions) -> Option<String>,
    /// The values of `Host` that are allowed besides loopback: `host` or `host:port`.
    pub hosts: Vec<String>,
    /// The allowed values of `Origin`, with ports. Requests without that header are allowed.
    pub origins: Vec<String>,
}

struct Endpoint {
    shared: Arc<Shared>,
    options: HttpOptions,
    requests: Semaphore,
    service: StreamableHttpService<Handler, NeverSessionManager>,
}

impl Server {
    /// The routes of an HTTP listener.
    pub fn router(&self, options: HttpOptions) -> Router {
        let hosts = options.hosts.iter().map(String::as_str);
        let config = StreamableHttpServerConfig::default()
            .with_legacy_session_mode(false)
            .with_json_response(true)
            .with_max_request_body_bytes(MAX_REQUEST_BYTES)
            .with_allowed_hosts(hosts.chain(LOOPBACK_HOSTS))
            .with_allowed_origins(options.origins.clone())
            .enforce_origin_validation();
        let handler = Handler {
            shared: Arc::clone(&self.shared),
            identity: None,
        };
        let endpoint = Endpoint {
            shared: Arc::clone(&self.shared),
            options,
            requests: Semaphore::new(MAX_HTTP_REQUESTS),
            service: StreamableHttpService::new(
                move || Ok(handler.clone()),
                Arc::default(),
                config,
            ),
        };
        Router::new()
            .route(PATH, any(serve))
            .fallback(|| async {
                (
                    StatusCode::NOT_FOUND,
                    format!("The MCP endpoint is {PATH}.\n"),
                )
            })
            .with_state(Arc::new(endpoint))
    }
}

async fn serve(State(endpoint): State<Arc<Endpoint>>, request: Request) -> Response {
    let Ok(_slot) = endpoint.requests.try_acquire() else {
        return refuse(Error::busy("this server has too many concurrent requests"));
    };
    let served = timeout(REQUEST_TIMEOUT, endpoint.serve(request)).await;
    served.unwrap_or_else(|_| StatusCode::REQUEST_TIMEOUT.into_response())
}

impl Endpoint {
    async fn serve(&self, request: Request) -> Response {
        let (mut parts, body) = request.into_parts();
        // rmcp checks Host and Origin only in a call, and before its method. Ask it first: otherwise the status would
        // show a foreign web page whether it has guessed a password.
        let mut probe = Request::from_parts(parts.clone(), Body::empty());
        *probe.method_mut() = Method::OPTIONS;
        let checked = self.service.handle(probe).await;
        if checked.status() != StatusCode::METHOD_NOT_ALLOWED {
            return checked.into_response();
        }
        let certificate = (self.options.certificate_name)(&parts.extensions);
        let Shared {
            store, identities, ..
        } = &*self.shared;
        let required = self.options.required;
        let identity = identities.identify(store, required, &parts.headers, certificate);
        match identity.await {
            Ok(identity) => parts.extensions.insert(identity),
            Err(error) => return refuse(error),
        };
        let request = Request::from_parts(parts, body);
        self.service.handle(request).await.into_response()
    }
}

/// The response to a request that does not reach MCP.
fn refuse(error: Error) -> Response {
    if error.code == Code::Unauthenticated {
        let challenge = [(WWW_AUTHENTICATE, r#"Basic realm="cairn", charset="UTF-8""#)];
        return (StatusCode::UNAUTHORIZED, challenge, Json(error)).into_response();
    }
    let seconds = HeaderValue::from(crate::error::RETRY_AFTER.as_secs());
    let status = StatusCode::SERVICE_UNAVAILABLE;
    (status, [(RETRY_AFTER, seconds)], Json(error)).into_response()
}
