//! Access control for HTTP: the host and origin checks that etcd runs before its endpoints and its JSON gateway, and
//! the CORS headers. gRPC calls bypass all of it.

use std::{collections::HashSet, sync::Arc};

use axum::{
    Router,
    body::Body,
    extract::{Request, State},
    middleware::{Next, from_fn_with_state},
    response::{IntoResponse, Response},
};
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use http_body::Body as _;
use tracing::warn;

use crate::{Backend, CommonName, draining::DrainingBody, endpoints, is_grpc};

/// The wildcard for all origins, or for all hosts.
const WILDCARD: &str = "*";

/// Marks requests that arrived over TLS. The listener puts it into the request's extensions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OverTls;

/// The allowed origins of web pages, and the allowed hosts of requests without TLS. A set that is empty or holds `*`
/// allows all.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Access {
    /// Origins as browsers send them: `http://host:port`.
    pub origins: HashSet<String>,
    /// Names and addresses without ports.
    pub hosts: HashSet<String>,
}

impl Access {
    /// Wraps a router in the host and origin checks. `has_gateway` is whether it includes the JSON gateway.
    pub(crate) fn add_host_and_origin_checks<B: Backend>(
        &self,
        router: Router,
        backend: B,
        has_gateway: bool,
    ) -> Router {
        let state = MiddlewareState {
            access: Arc::new(self.clone()),
            backend,
            has_gateway,
        };
        router.layer(from_fn_with_state(state, check_access::<B>))
    }

    /// Whether an origin is allowed. Browsers omit the scheme's default port, but `--cors` requires it.
    fn allows_origin(&self, origin: &str) -> bool {
        let with_default_port = || {
            let (scheme, host) = origin.split_once("://")?;
            Some(format!(
                "{scheme}://{}",
                with_default_port_added(host, scheme)
            ))
        };
        is_allowed(&self.origins, origin)
            || with_default_port().is_some_and(|origin| is_allowed(&self.origins, &origin))
    }

    /// The request's origin, if it is not allowed. Browsers send the origin with every request that can write, and a
    /// page cannot change that. Other clients send none.
    fn find_disallowed_origin(&self, request: &Request) -> Option<String> {
        request
            .headers()
            .get_all(header::ORIGIN)
            .iter()
            .map(|origin| String::from_utf8_lossy(origin.as_bytes()))
            .find(|origin| {
                let is_permitted =
                    self.allows_origin(origin) || is_own_origin(origin, authority_of(request));
                !origin.is_empty() && !is_permitted
            })
            .map(String::from)
    }
}

/// The state of the [`check_access`] middleware.
#[derive(Clone)]
struct MiddlewareState<B> {
    access: Arc<Access>,
    backend: B,
    has_gateway: bool,
}

/// Middleware that rejects HTTP requests with a disallowed host or origin, and adds CORS headers to the rest. gRPC
/// calls pass unchecked, because a web page cannot make them.
async fn check_access<B: Backend>(
    State(state): State<MiddlewareState<B>>,
    request: Request,
    next: Next,
) -> Response {
    // A rejection is sent before the body is read. Draining the body keeps the client from losing that response.
    let request = request.map(|body| {
        if body.is_end_stream() {
            body
        } else {
            Body::new(DrainingBody::new(body))
        }
    });
    if is_grpc(&request) {
        return next.run(request).await;
    }

    // Without TLS, only the Host header can reveal a DNS rebinding attack.
    if request.extensions().get::<OverTls>().is_none() {
        let host = host_of(&request);
        if !is_allowed(&state.access.hosts, &host) {
            warn!(
                host,
                "rejecting HTTP request to prevent DNS rebinding attacks"
            );
            return endpoints::error_response(
                StatusCode::MISDIRECTED_REQUEST,
                disallowed_host_text(&host),
            );
        }
    } else if state.has_gateway
        && has_common_name(&request)
        && state.backend.needs_credentials()
        && is_for_gateway(&request)
    {
        // The JSON gateway does not authenticate users by their certificates.
        let problem = "CommonName of client sending a request against gateway will be ignored and \
                       not used as expected";
        return endpoints::error_response(StatusCode::BAD_REQUEST, problem.to_owned());
    }

    if let Some(origin) = state.access.find_disallowed_origin(&request)
        && could_modify_state(&request)
    {
        warn!(
            origin,
            "rejecting HTTP request of a web page whose origin is not in --cors"
        );
        return endpoints::error_response(StatusCode::FORBIDDEN, disallowed_origin_text(&origin));
    }

    let allow_origin_value = allow_origin_header(&state.access, request.headers());
    let mut response = if request.method() == Method::OPTIONS {
        StatusCode::OK.into_response()
    } else {
        match find_redirect_path(request.uri().path(), state.has_gateway) {
            None => next.run(request).await,
            Some(path) => redirect(&request, &path),
        }
    };

    if let Some(allow_origin_value) = allow_origin_value {
        let headers = response.headers_mut();
        let methods = HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE");
        headers.insert(header::ACCESS_CONTROL_ALLOW_METHODS, methods);
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, allow_origin_value);
        let allowed_headers = HeaderValue::from_static("accept, content-type, authorization");
        headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, allowed_headers);
    }
    response
}

/// Whether an allow list permits `value`. An empty list, or one with `*`, permits everything.
fn is_allowed(set: &HashSet<String>, value: &str) -> bool {
    set.is_empty() || set.contains(WILDCARD) || set.contains(value)
}

/// The value of `Access-Control-Allow-Origin` for a request.
fn allow_origin_header(access: &Access, headers: &HeaderMap) -> Option<HeaderValue> {
    if is_allowed(&access.origins, WILDCARD) {
        return Some(HeaderValue::from_static(WILDCARD));
    }
    let origin = headers.get(header::ORIGIN)?;
    let text = origin.to_str().ok()?;
    access.allows_origin(text).then(|| origin.clone())
}

/// Whether a request can write, directly or by opening a websocket. Reads need no origin check, because the browser
/// hides their responses from the page. Preflight requests (`OPTIONS`) count as reads.
fn could_modify_state(request: &Request) -> bool {
    let only_reads = matches!(
        *request.method(),
        Method::GET | Method::HEAD | Method::OPTIONS
    );
    !only_reads || request.headers().contains_key(header::UPGRADE)
}

/// Whether the origin is this server itself. The scheme only supplies the default port and is not compared, because a
/// proxy may terminate TLS.
fn is_own_origin(origin: &str, authority: &str) -> bool {
    let Some((scheme, host)) = origin.split_once("://") else {
        return false;
    };
    let page_host = with_default_port_added(host, scheme);
    let server_host = with_default_port_added(authority, scheme);
    !host.is_empty() && page_host.eq_ignore_ascii_case(&server_host)
}

/// A host with its port, or with the scheme's default port if it has none.
fn with_default_port_added(host: &str, scheme: &str) -> String {
    // The colons of an IPv6 address come before its closing bracket.
    let after_address = host
        .rsplit_once(']')
        .map_or(host, |(_, after_address)| after_address);
    match scheme {
        "http" if !after_address.contains(':') => format!("{host}:80"),
        "https" if !after_address.contains(':') => format!("{host}:443"),
        _ => host.to_owned(),
    }
}

/// The host that a request is sent to, with its port if it names one.
fn authority_of(request: &Request) -> &str {
    let host_header = request.headers().get(header::HOST);
    match request.uri().authority() {
        Some(authority) => authority.as_str(),
        None => host_header
            .and_then(|host| host.to_str().ok())
            .unwrap_or_default(),
    }
}

/// The host that a request is sent to, without its port.
fn host_of(request: &Request) -> String {
    let authority = authority_of(request);
    // Follows Go's net.SplitHostPort. Input that Go rejects is returned unchanged.
    let Some((host, _port)) = authority.rsplit_once(':') else {
        return authority.to_owned();
    };
    let ipv6_address = host
        .strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'));
    match ipv6_address {
        Some(address) => address.to_owned(),
        None if host.contains([':', '[', ']']) => authority.to_owned(),
        None => host.to_owned(),
    }
}

/// Whether the request's client certificate has a common name. Listeners pass the name only if certificates
/// authenticate users.
fn has_common_name(request: &Request) -> bool {
    let name = request.extensions().get::<CommonName>();
    name.is_some_and(|CommonName(name)| !name.is_empty())
}

fn is_for_gateway(request: &Request) -> bool {
    let path = request.uri().path();
    path.starts_with("/v3/") || path.starts_with("/v3beta/")
}

/// The canonical path by the rules of Go's ServeMux, which also redirects `/v3` to `/v3/`. `None` if `path` is already
/// canonical.
fn find_redirect_path(path: &str, has_gateway: bool) -> Option<String> {
    if has_gateway && path == "/v3" {
        return Some("/v3/".to_owned());
    }
    let mut segments: Vec<&str> = Vec::new();
    for segment in path.split('/') {
        match segment {
            "" | "." => {}
            ".." => {
                segments.pop();
            }
            segment => segments.push(segment),
        }
    }
    let mut clean = format!("/{}", segments.join("/"));
    if path.ends_with('/') && clean != "/" {
        clean.push('/');
    }
    let needs_redirect = clean != path && path.starts_with('/');
    needs_redirect.then_some(clean)
}

/// Redirects to the canonical `path` with the same query. Like Go's `http.Redirect`, it adds an HTML link for GET.
fn redirect(request: &Request, path: &str) -> Response {
    let location = match request.uri().query() {
        Some(query) => format!("{path}?{query}"),
        None => path.to_owned(),
    };
    let Ok(location_header) = HeaderValue::from_str(&location) else {
        return endpoints::not_found();
    };
    let status = StatusCode::TEMPORARY_REDIRECT;
    let location_header = [(header::LOCATION, location_header)];
    match *request.method() {
        Method::GET | Method::HEAD => {
            let content_type = [(header::CONTENT_TYPE, "text/html; charset=utf-8")];
            let escaped = location
                .replace('&', "&amp;")
                .replace('<', "&lt;")
                .replace('>', "&gt;")
                .replace('"', "&#34;");
            let body = format!("<a href=\"{escaped}\">Temporary Redirect</a>.\n\n");
            (status, location_header, content_type, body).into_response()
        }
        _ => (status, location_header).into_response(),
    }
}

/// The response to a disallowed host. It has etcd's wording, so that users can search for it.
fn disallowed_host_text(host: &str) -> String {
    format!(
        "\netcd received your request, but the Host header was unrecognized.\n\n\
         To fix this, choose one of the following options:\n\
         - Enable TLS, then any HTTPS request will be allowed.\n\
         - Add the hostname you want to use to the whitelist in settings.\n  \
         - e.g. etcd --host-whitelist {host:?}\n\n\
         This requirement has been added to help prevent \"DNS Rebinding\" attacks \
         (CVE-2018-5702).\n"
    )
}

fn disallowed_origin_text(origin: &str) -> String {
    format!(
        "this server rejects requests from web pages of {origin}. To allow them, add that origin to --cors"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request_with_host(host: &str) -> Request {
        let mut request = Request::default();
        let host = HeaderValue::from_str(host).unwrap();
        request.headers_mut().insert(header::HOST, host);
        request
    }

    #[test]
    fn host_excludes_port() {
        for (host_header, expected_host) in [
            ("localhost:2379", "localhost"),
            ("localhost", "localhost"),
            ("[::1]:2379", "::1"),
            // Go's net.SplitHostPort rejects the following inputs, so they stay unchanged.
            ("[::1]", "[::1]"),
            ("a:b:c", "a:b:c"),
            ("", ""),
        ] {
            assert_eq!(
                host_of(&request_with_host(host_header)),
                expected_host,
                "{host_header}"
            );
        }
    }

    #[test]
    fn paths_are_cleaned_like_go_mux() {
        let has_gateway = true;
        // (path, redirect target; `None` if the path is already canonical)
        for (path, expected) in [
            ("/", None),
            ("/health", None),
            ("/v3/kv/range", None),
            ("/v3", Some("/v3/")),
            ("//v3/kv/range", Some("/v3/kv/range")),
            ("/v3//kv/./range/../put", Some("/v3/kv/put")),
            ("/..", Some("/")),
            ("/livez/", None),
            ("//livez//", Some("/livez/")),
            ("*", None),
        ] {
            assert_eq!(
                find_redirect_path(path, has_gateway).as_deref(),
                expected,
                "{path}"
            );
        }
        // Without the gateway, `/v3` is not redirected.
        assert_eq!(find_redirect_path("/v3", false), None);
    }

    #[test]
    fn unlisted_origins_are_foreign() {
        let access_with_list = Access {
            origins: ["http://a:1", "https://b:443", "http://[::1]:80"]
                .map(str::to_owned)
                .into(),
            ..Access::default()
        };
        let request_from = |host: &str, origins: &[&'static str]| {
            let mut request = request_with_host(host);
            for origin in origins {
                let origin = HeaderValue::from_static(origin);
                request.headers_mut().append(header::ORIGIN, origin);
            }
            request
        };

        let host = "etcd.example:2379";
        // Allowed: no origin, a listed origin (its default port may be omitted), and the server's own origin.
        for allowed_origins in [
            &[][..],
            &[""],
            &["http://a:1"],
            &["https://b"],
            &["http://[::1]"],
            &["http://etcd.example:2379"],
            &["https://ETCD.example:2379"],
        ] {
            assert_eq!(
                access_with_list.find_disallowed_origin(&request_from(host, allowed_origins)),
                None,
                "{allowed_origins:?}"
            );
        }

        // Any other scheme, host or port is disallowed, unless no origins are configured.
        for disallowed in [
            "http://b:1",
            "https://a:1",
            "http://a",
            "http://b",
            "null",
            "http://",
            "http://etcd.example",
            "http://etcd.example:2379.b",
        ] {
            let page_request = request_from(host, &[disallowed]);
            assert_eq!(
                access_with_list
                    .find_disallowed_origin(&page_request)
                    .as_deref(),
                Some(disallowed)
            );
            assert_eq!(
                Access::default().find_disallowed_origin(&page_request),
                None
            );
        }

        // With several Origin headers, each of them must be allowed.
        let several = request_from(host, &["http://a:1", "http://b"]);
        assert_eq!(
            access_with_list.find_disallowed_origin(&several).as_deref(),
            Some("http://b")
        );
        // The origin `https://e` is the server itself if the Host header has no port, or the default port of HTTPS.
        for (host, is_own_host) in [("e", true), ("e:443", true), ("e:80", false), ("", false)] {
            let page_request = request_from(host, &["https://e"]);
            assert_eq!(
                access_with_list
                    .find_disallowed_origin(&page_request)
                    .is_none(),
                is_own_host,
                "{host}"
            );
        }
    }

    #[test]
    fn only_writes_and_websockets_need_origin_check() {
        for (method, is_websocket, expect_may_write) in [
            (Method::POST, false, true),
            (Method::PUT, false, true),
            (Method::DELETE, false, true),
            (Method::GET, true, true),
            (Method::GET, false, false),
            (Method::HEAD, false, false),
            (Method::OPTIONS, false, false),
        ] {
            let mut request = request_with_host("x");
            *request.method_mut() = method;
            if is_websocket {
                let websocket = HeaderValue::from_static("websocket");
                request.headers_mut().insert(header::UPGRADE, websocket);
            }
            assert_eq!(
                could_modify_state(&request),
                expect_may_write,
                "{request:?}"
            );
        }
    }

    #[test]
    fn allow_origin_header_is_wildcard_or_listed_origin() {
        let mut headers = HeaderMap::new();
        let access_with_origin = |origin: &str| Access {
            origins: HashSet::from([origin.to_owned()]),
            ..Access::default()
        };
        let access_with_list = access_with_origin("http://a:1");
        let access_with_wildcard = access_with_origin(WILDCARD);
        // If all origins are allowed, the header is `*`. Otherwise it repeats the request's origin, if that is listed.
        assert_eq!(
            allow_origin_header(&Access::default(), &headers).unwrap(),
            WILDCARD
        );
        assert_eq!(
            allow_origin_header(&access_with_wildcard, &headers).unwrap(),
            WILDCARD
        );
        assert_eq!(allow_origin_header(&access_with_list, &headers), None);
        headers.insert(header::ORIGIN, HeaderValue::from_static("http://b:1"));
        assert_eq!(allow_origin_header(&access_with_list, &headers), None);
        headers.insert(header::ORIGIN, HeaderValue::from_static("http://a:1"));
        assert_eq!(
            allow_origin_header(&access_with_list, &headers).unwrap(),
            "http://a:1"
        );
    }
}
