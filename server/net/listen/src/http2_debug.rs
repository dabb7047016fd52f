//! Supports `GODEBUG=http2debug=2`: prints each received header in the format of Go's HTTP/2 library, as etcd does. It
//! shows what a client sends, for example the `:authority`.

use std::io::Write;

use axum::{
    Router,
    extract::Request,
    http::{Version, header::HOST},
    middleware::Next,
    response::Response,
};

/// The Go runtime's environment variable, and the one setting that Cairn supports.
const VARIABLE: &str = "GODEBUG";
const SETTING: &str = "http2debug=2";
/// Headers with credentials. Their values are not printed.
const SECRET_HEADERS: [&str; 2] = ["token", "authorization"];

/// Whether `GODEBUG` contains `http2debug=2`.
pub fn is_enabled() -> bool {
    let settings = std::env::var(VARIABLE).unwrap_or_default();
    settings.split(',').any(|setting| setting == SETTING)
}

/// Makes a router print request headers, if that is enabled.
pub fn wrap(router: Router) -> Router {
    if is_enabled() {
        router.layer(axum::middleware::from_fn(print_headers))
    } else {
        router
    }
}

async fn print_headers(request: Request, next: Next) -> Response {
    if request.version() == Version::HTTP_2 {
        let now = jiff::Zoned::now();
        let text = format_headers(&request, &now.strftime("%Y/%m/%d %H:%M:%S").to_string());
        // A failed debug write is harmless.
        let _ = std::io::stderr().write_all(text.as_bytes());
    }
    next.run(request).await
}

fn format_headers<B>(request: &axum::http::Request<B>, time: &str) -> String {
    let uri = request.uri();
    // The HTTP/2 server moves an `:authority` that is not a valid host name into the `host` header.
    let host = request
        .headers()
        .get(HOST)
        .and_then(|host| host.to_str().ok());
    let authority = uri.authority().map(|authority| authority.as_str()).or(host);
    let pseudo_headers = [
        (":method", request.method().as_str()),
        (":scheme", uri.scheme_str().unwrap_or_default()),
        (":path", uri.path()),
        (":authority", authority.unwrap_or_default()),
    ];

    let headers = request.headers().iter().map(|(name, value)| {
        let shown = if SECRET_HEADERS.contains(&name.as_str()) {
            "..."
        } else {
            value.to_str().unwrap_or("...")
        };
        (name.as_str(), shown)
    });
    // The repeated word "field" is in Go's format too.
    let format_line = |(name, value): (&str, &str)| {
        format!("{time} http2: decoded hpack field header field {name:?} = {value:?}\n")
    };
    pseudo_headers
        .into_iter()
        .chain(headers)
        .map(format_line)
        .collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn headers_use_go_format_without_secrets() {
        let request = Request::post("http://localhost:20000/etcdserverpb.KV/Put")
            .header("te", "trailers")
            .header("token", "secret");
        let text = format_headers(&request.body(()).unwrap(), "2026/11/25 12:00:00");
        let prefix = "2026/11/25 12:00:00 http2: decoded hpack field header field ";
        let expected: String = [
            r#"":method" = "POST""#,
            r#"":scheme" = "http""#,
            r#"":path" = "/etcdserverpb.KV/Put""#,
            r#"":authority" = "localhost:20000""#,
            r#""te" = "trailers""#,
            r#""token" = "...""#,
        ]
        .map(|line| format!("{prefix}{line}\n"))
        .concat();
        assert_eq!(text, expected);
    }
}
