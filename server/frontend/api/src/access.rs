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
const ALL: &str = "*";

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
    /// Wraps a router in the checks. `gateway` is whether the router includes the JSON gateway.
    pub(crate) fn guard<B: Backend>(&self, router: Router, backend: B, gateway: bool) -> Router {
        let guard = Guard {
            access: Arc::new(self.clone()),
            backend,
            gateway,
        };
        router.layer(from_fn_with_state(guard, check::<B>))
    }

    /// Whether an origin is allowed. Browsers omit the scheme's default port, but `--cors` requires it.
    fn allows_origin(&self, origin: &str) -> bool {
        let with_default_port = || {
            let (scheme, host) = origin.split_once("://")?;
            Some(format!("{scheme}://{}", with_port(host, scheme)))
        };
        is_allowed(&self.origins, origin)
            || with_default_port().is_some_and(|origin| is_allowed(&self.origins, &origin))
    }

    /// The request's origin, if it is not allowed. Browsers send the origin with every request that can write, and a
    /// page cannot change that. Other clients send none.
    fn foreign_origin(&self, request: &Request) -> Option<String> {
        request
            .headers()
            .get_all(header::ORIGIN)
            .iter()
            .map(|origin| String::from_utf8_lossy(origin.as_bytes()))
            .find(|origin| {
                let is_known =
                    self.allows_origin(origin) || is_own_origin(origin, authority_of(request));
                !origin.is_empty() && !is_known
            })
            .map(String::from)
    }
}

#[derive(Clone)]
struct Guard<B> {
    access: Arc<Access>,
    backend: B,
    gateway: bool,
}

async fn check<B: Backend>(
    State(guard): State<Guard<B>>,
    request: Request,
    next: Next,
) -> Response {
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

    if request.extensions().get::<OverTls>().is_none() {
        let host = host_of(&request);
        if !is_allowed(&guard.access.hosts, &host) {
            warn!(
                host,
                "rejecting HTTP request to prevent DNS rebinding attacks"
            );
            return endpoints::error_response(
                StatusCode::MISDIRECTED_REQUEST,
                unknown_host_text(&host),
            );
        }
    } else if guard.gateway
        && has_common_name(&request)
        && guard.backend.needs_credentials()
        && is_for_gateway(&request)
    {
        let problem = "CommonName of client sending a request against gateway will be ignored and \
                       not used as expected";
        return endpoints::error_response(StatusCode::BAD_REQUEST, problem.to_owned());
    }

    if let Some(origin) = guard.access.foreign_origin(&request)
        && may_write(&request)
    {
        warn!(
            origin,
            "rejecting HTTP request of a web page whose origin is not in --cors"
        );
        return endpoints::error_response(StatusCode::FORBIDDEN, unknown_origin_text(&origin));
    }

    let origin = allowed_origin(&guard.access, request.headers());
    let mut response = if request.method() == Method::OPTIONS {
        StatusCode::OK.into_response()
    } else {
        match clean_path(request.uri().path(), guard.gateway) {
            None => next.run(request).await,
            Some(path) => redirect(&request, &path),
        }
    };

    if let Some(origin) = origin {
        let headers = response.headers_mut();
        let methods = HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE");
        headers.insert(header::ACCESS_CONTROL_ALLOW_METHODS, methods);
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        let names = HeaderValue::from_static("accept, content-type, authorization");
        headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, names);
    }
    response
}

fn is_allowed(set: &HashSet<String>, value: &str) -> bool {
    set.is_empty() || set.contains(ALL) || set.contains(value)
}

/// The value of `Access-Control-Allow-Origin` for a request.
fn allowed_origin(access: &Access, headers: &HeaderMap) -> Option<HeaderValue> {
    if is_allowed(&access.origins, ALL) {
        return Some(HeaderValue::from_static(ALL));
    }
    let origin = headers.get(header::ORIGIN)?;
    let text = origin.to_str().ok()?;
    access.allows_origin(text).then(|| origin.clone())
}

/// Whether a request can write, or opens a websocket, which can. For reads the browser itself hides the response from
/// the page. Preflight requests (`OPTIONS`) are answered as in etcd.
fn may_write(request: &Request) -> bool {
    let only_reads = matches!(
        *request.method(),
        Method::GET | Method::HEAD | Method::OPTIONS
    );
    !only_reads || request.headers().contains_key(header::UPGRADE)
}

/// Whether the origin is this server itself. The scheme is ignored, because a proxy may terminate TLS.
fn is_own_origin(origin: &str, authority: &str) -> bool {
    let Some((scheme, host)) = origin.split_once("://") else {
        return false;
    };
    let [page, server] = [host, authority].map(|host| with_port(host, scheme));
    !host.is_empty() && page.eq_ignore_ascii_case(&server)
}

/// A host with its port, or with the scheme's default port if it has none.
fn with_port(host: &str, scheme: &str) -> String {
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
    let header = request.headers().get(header::HOST);
    match request.uri().authority() {
        Some(authority) => authority.as_str(),
        None => header
            .and_then(|host| host.to_str().ok())
            .unwrap_or_default(),
    }
}

/// The host that a request is sent to, without its port.
fn host_of(request: &Request) -> String {
    let authority = authority_of(request);
    // Follows Go's net.SplitHostPort. Input that Go rejects is returned unchanged.
    let host = authority.rsplit_once(':').and_then(|(host, _)| {
        match host
            .strip_prefix('[')
            .and_then(|host| host.strip_suffix(']'))
        {
            Some(address) => Some(address),
            None => (!host.contains([':', '[', ']'])).then_some(host),
        }
    });
    host.unwrap_or(authority).to_owned()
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

/// The canonical path by the rules of Go's ServeMux, if it differs from `path`.
fn clean_path(path: &str, gateway: bool) -> Option<String> {
    if gateway && path == "/v3" {
        return Some("/v3/".to_owned());
    }
    let mut parts: Vec<&str> = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => {
                parts.pop();
            }
            part => parts.push(part),
        }
    }
    let mut clean = format!("/{}", parts.join("/"));
    if path.ends_with('/') && clean != "/" {
        clean.push('/');
    }
    (clean != path && path.starts_with('/')).then_some(clean)
}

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

/// The text is etcd's, so that users can search for it.
fn unknown_host_text(host: &str) -> String {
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

fn unknown_origin_text(origin: &str) -> String {
    format!(
        "this server rejects requests from web pages of {origin}. To allow them, add that origin to --cors"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(host: &str) -> Request {
        let mut request = Request::default();
        let host = HeaderValue::from_str(host).unwrap();
        request.headers_mut().insert(header::HOST, host);
        request
    }

    #[test]
    fn host_excludes_port() {
        for (text, host) in [
            ("localhost:2379", "localhost"),
            ("localhost", "localhost"),
            ("[::1]:2379", "::1"),
            ("[::1]", "[::1]"),
            ("a:b:c", "a:b:c"),
            ("", ""),
        ] {
            assert_eq!(host_of(&request(text)), host, "{text}");
        }
    }

    #[test]
    fn paths_are_cleaned_like_go_mux() {
        for (path, clean) in [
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
            assert_eq!(clean_path(path, true).as_deref(), clean, "{path}");
        }
        assert_eq!(clean_path("/v3", false), None);
    }

    #[test]
    fn unlisted_origins_are_foreign() {
        let listed = Access {
            origins: ["http://a:1", "https://b:443", "http://[::1]:80"]
                .map(str::to_owned)
                .into(),
            ..Access::default()
        };
        let request_from = |host: &str, origins: &[&'static str]| {
            let mut request = request(host);
            for origin in origins {
                let origin = HeaderValue::from_static(origin);
                request.headers_mut().append(header::ORIGIN, origin);
            }
            request
        };

        let host = "etcd.example:2379";
        for known in [
            &[][..],
            &[""],
            &["http://a:1"],
            &["https://b"],
            &["http://[::1]"],
            &["http://etcd.example:2379"],
            &["https://ETCD.example:2379"],
        ] {
            assert_eq!(
                listed.foreign_origin(&request_from(host, known)),
                None,
                "{known:?}"
            );
        }

        for foreign in [
            "http://b:1",
            "https://a:1",
            "http://a",
            "http://b",
            "null",
            "http://",
            "http://etcd.example",
            "http://etcd.example:2379.b",
        ] {
            let page_request = request_from(host, &[foreign]);
            assert_eq!(
                listed.foreign_origin(&page_request).as_deref(),
                Some(foreign)
            );
            assert_eq!(Access::default().foreign_origin(&page_request), None);
        }

        let several = request_from(host, &["http://a:1", "http://b"]);
        assert_eq!(listed.foreign_origin(&several).as_deref(), Some("http://b"));
        // A proxy may terminate TLS on the scheme's default port.
        for (host, is_own) in [("e", true), ("e:443", true), ("e:80", false), ("", false)] {
            let page_request = request_from(host, &["https://e"]);
            assert_eq!(
                listed.foreign_origin(&page_request).is_none(),
                is_own,
                "{host}"
            );
        }
    }

    #[test]
    fn only_writes_and_websockets_need_origin_check() {
        for (method, upgrade, writes) in [
            (Method::POST, false, true),
            (Method::PUT, false, true),
            (Method::DELETE, false, true),
            (Method::GET, true, true),
            (Method::GET, false, false),
            (Method::HEAD, false, false),
            (Method::OPTIONS, false, false),
        ] {
            let mut request = request("x");
            *request.method_mut() = method;
            if upgrade {
                let websocket = HeaderValue::from_static("websocket");
                request.headers_mut().insert(header::UPGRADE, websocket);
            }
            assert_eq!(may_write(&request), writes, "{request:?}");
        }
    }

    #[test]
    fn allow_origin_header_is_wildcard_or_listed_origin() {
        let mut headers = HeaderMap::new();
        let access = |origin: &str| Access {
            origins: HashSet::from([origin.to_owned()]),
            ..Access::default()
        };
        let listed = access("http://a:1");
        let all = access(ALL);
        assert_eq!(allowed_origin(&Access::default(), &headers).unwrap(), ALL);
        assert_eq!(allowed_origin(&all, &headers).unwrap(), ALL);
        assert_eq!(allowed_origin(&listed, &headers), None);
        headers.insert(header::ORIGIN, HeaderValue::from_static("http://b:1"));
        assert_eq!(allowed_origin(&listed, &headers), None);
        headers.insert(header::ORIGIN, HeaderValue::from_static("http://a:1"));
        assert_eq!(allowed_origin(&listed, &headers).unwrap(), "http://a:1");
    }
}
