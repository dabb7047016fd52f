//! The Streamable HTTP transport, without sessions: each request stands alone, so any instance can answer it.

use std::{sync::Arc, time::Duration};

use axum::{
    Json, Router,
    body::{Body, to_bytes},
    extract::{Request, State},
    response::{IntoResponse, Response},
    routing::{any, get},
};
use http::{
    Extensions, HeaderMap, HeaderValue, Method, StatusCode, Uri,
    header::{ACCEPT, AUTHORIZATION, RETRY_AFTER, WWW_AUTHENTICATE},
    request::Parts,
};
use rmcp::transport::streamable_http_server::{
    StreamableHttpServerConfig, StreamableHttpService, session::never::NeverSessionManager,
};
use tokio::{sync::Semaphore, time::timeout};

use crate::{
    OAuth, Required, Server,
    cancellation::parse_cancellation,
    error::{Code, Error},
    identity::parse_bearer,
    limits::{MAX_HTTP_REQUESTS, MAX_REQUEST_BYTES, WAIT_RANGE},
    monitoring,
    oauth::METADATA_PATH,
    server::{Handler, Shared},
};

/// The path of the MCP endpoint.
pub const PATH: &str = "/mcp";
/// Ends a request whose body never arrives. It exceeds the longest `wait_seconds` that a tool accepts.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(WAIT_RANGE.end().unsigned_abs() + 60);
/// The hosts that are always allowed in the `Host` header. With an empty list, rmcp would not check the header at all.
const LOOPBACK_HOSTS: [&str; 3] = ["localhost", "127.0.0.1", "[::1]"];
/// The `WWW-Authenticate` challenge that asks for the name and password of an etcd user.
const BASIC_CHALLENGE: &str = r#"Basic realm="cairn", charset="UTF-8""#;
/// The challenge that asks for the secret.
const SECRET_CHALLENGE: &str = r#"Bearer realm="cairn""#;

type SecretCheck = dyn Fn(&HeaderMap, &Uri) -> bool + Send + Sync;

/// Which requests are served.
pub struct HttpOptions {
    /// The identity that a request needs.
    pub required: Required,
    /// With [`Required::Secret`], whether a request has the secret.
    pub has_secret: Option<Box<SecretCheck>>,
    /// Which bearer tokens are accepted. `None` accepts no token.
    pub oauth: Option<OAuth>,
    /// Extracts the common name of the verified client certificate from the extensions that the listener put on a
    /// request.
    pub certificate_name: fn(&Extensions) -> Option<String>,
    /// The values of `Host` that are allowed besides loopback: `host` or `host:port`.
    pub hosts: Vec<String>,
    /// The allowed values of `Origin`, with ports. Requests without that header are allowed.
    pub origins: Vec<String>,
}

struct HttpEndpoint {
    shared: Arc<Shared>,
    options: HttpOptions,
    /// Limits the number of concurrent requests.
    request_permits: Semaphore,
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
            // `HttpEndpoint::serve` attaches an identity to each request instead.
            identity: None,
        };
        let endpoint = HttpEndpoint {
            shared: Arc::clone(&self.shared),
            options,
            request_permits: Semaphore::new(MAX_HTTP_REQUESTS),
            service: StreamableHttpService::new(
                move || Ok(handler.clone()),
                Arc::default(),
                config,
            ),
        };

        Router::new()
            .route(PATH, any(serve))
            .route(&format!("{PATH}/"), any(serve))
            .route(METADATA_PATH, get(serve_metadata))
            .route(&format!("{METADATA_PATH}/{{*path}}"), get(serve_metadata))
            .fallback(|| async { not_found() })
            .with_state(Arc::new(endpoint))
            .merge(monitoring::router(Arc::clone(&self.shared)))
    }
}

fn not_found() -> Response {
    let text = format!("The MCP endpoint is {PATH}.\n");
    (StatusCode::NOT_FOUND, text).into_response()
}

/// Whether the `Accept` header allows a JSON response. A request without the header accepts any type.
fn accepts_json(headers: &HeaderMap) -> bool {
    let mut media_ranges = headers
        .get_all(ACCEPT)
        .iter()
        .flat_map(|value| value.to_str().unwrap_or_default().split(','));
    let includes_json = |range: &str| {
        let name = range.split(';').next().unwrap_or_default().trim();
        let names = ["application/json", "application/*", "*/*"];
        names.iter().any(|json| json.eq_ignore_ascii_case(name))
    };
    !headers.contains_key(ACCEPT) || media_ranges.any(includes_json)
}

/// Serves the OAuth metadata. It needs no credentials, because clients read it to learn where to get a token.
async fn serve_metadata(State(endpoint): State<Arc<HttpEndpoint>>, parts: Parts) -> Response {
    let oauth = endpoint.options.oauth.as_ref();
    let Some(metadata) = oauth.and_then(|oauth| oauth.metadata(parts.uri.path())) else {
        return not_found();
    };
    endpoint
        .check_host_and_origin(&parts)
        .await
        .unwrap_or_else(|| Json(metadata).into_response())
}

async fn serve(State(endpoint): State<Arc<HttpEndpoint>>, request: Request) -> Response {
    let Ok(_slot) = endpoint.request_permits.try_acquire() else {
        let error = Error::busy("this server has too many concurrent requests");
        return endpoint.refuse(error, request.headers());
    };
    timeout(REQUEST_TIMEOUT, endpoint.serve(request))
        .await
        .unwrap_or_else(|_| StatusCode::REQUEST_TIMEOUT.into_response())
}

impl HttpEndpoint {
    /// Returns a refusal if the request's Host or Origin is not allowed. rmcp does not expose that check, but runs it
    /// before it looks at the method. So send it a copy as OPTIONS: "method not allowed" means that both headers
    /// passed.
    async fn check_host_and_origin(&self, parts: &Parts) -> Option<Response> {
        let mut probe = Request::from_parts(parts.clone(), Body::empty());
        *probe.method_mut() = Method::OPTIONS;
        let response = self.service.handle(probe).await;
        (response.status() != StatusCode::METHOD_NOT_ALLOWED).then(|| response.into_response())
    }

    async fn serve(&self, request: Request) -> Response {
        let (mut parts, body) = request.into_parts();
        // Check the origin first. Otherwise a foreign web page could guess passwords, and see from the status which is
        // right.
        if let Some(refusal) = self.check_host_and_origin(&parts).await {
            return refusal;
        }

        let common_name = (self.options.certificate_name)(&parts.extensions);
        let Shared {
            store,
            authenticator,
            ..
        } = &*self.shared;
        let required = self.options.required;
        let oauth = self.options.oauth.as_ref();
        let has_secret = self.options.has_secret.as_ref();
        let has_secret = has_secret.is_some_and(|check| check(&parts.headers, &parts.uri));
        let identity = authenticator.identify(
            store,
            required,
            oauth,
            &parts.headers,
            common_name,
            has_secret,
        );
        let identity = match identity.await {
            Ok(identity) => identity,
            Err(error) => return self.refuse(error, &parts.headers),
        };

        // Reading fails if the body is too large or the connection broke. In the second case no response arrives
        // anyway.
        let Ok(body) = to_bytes(body, MAX_REQUEST_BYTES).await else {
            let text = format!("A request can have at most {MAX_REQUEST_BYTES} bytes.\n");
            return (StatusCode::PAYLOAD_TOO_LARGE, text).into_response();
        };
        if let Some(id) = parse_cancellation(&body) {
            self.shared.cancellations.cancel(&identity.principal, &id);
        }

        // rmcp refuses clients that do not accept both JSON and event streams, although this server only sends JSON.
        if accepts_json(&parts.headers) {
            let both_types = HeaderValue::from_static("application/json, text/event-stream");
            parts.headers.insert(ACCEPT, both_types);
        }
        parts.extensions.insert(identity);
        let request = Request::from_parts(parts, Body::from(body));
        self.service.handle(request).await.into_response()
    }

    /// Builds the response to a request that is refused before it reaches the MCP service.
    fn refuse(&self, error: Error, request_headers: &HeaderMap) -> Response {
        let mut headers = HeaderMap::new();
        let status = match error.code {
            Code::Unauthenticated => {
                if let Some(oauth) = &self.options.oauth {
                    let had_token = request_headers
                        .get(AUTHORIZATION)
                        .map(HeaderValue::as_bytes)
                        .and_then(parse_bearer)
                        .is_some();
                    headers.append(WWW_AUTHENTICATE, oauth.challenge(had_token));
                }
                let challenge = match self.options.required {
                    Required::Secret => Some(SECRET_CHALLENGE),
                    Required::Certificate | Required::User => Some(BASIC_CHALLENGE),
                    Required::Token => None,
                };
                if let Some(challenge) = challenge {
                    headers.append(WWW_AUTHENTICATE, HeaderValue::from_static(challenge));
                }
                StatusCode::UNAUTHORIZED
            }
            // Send no challenge, because another token of the same user would not help.
            Code::PermissionDenied => StatusCode::FORBIDDEN,
            _ => {
                headers.insert(RETRY_AFTER, crate::error::RETRY_AFTER.as_secs().into());
                StatusCode::SERVICE_UNAVAILABLE
            }
        };
        (status, headers, Json(error)).into_response()
    }
}
