//! Which requests are served. The console has the user's rights, and every program and web page on the machine can reach
//! its port. So a request needs a loopback `Host` (against DNS rebinding) and the secret; a write also needs the
//! console's own `Origin`.
//!
//! The console sets no cookie, because browsers send cookies to all ports of an address. `assets/session.js` keeps the
//! secret where only this port's pages can read it, and adds it to each request. So the address of a page has no secret,
//! and can be shared.

use std::{net::IpAddr, sync::Arc};

use axum::{
    extract::{Request, State},
    http::{
        HeaderName, HeaderValue, Method, StatusCode,
        header::{self, HOST, ORIGIN},
        uri::Authority,
    },
    middleware::Next,
    response::{IntoResponse, Response},
};

use crate::{App, frame};

/// Added to every response.
const HEADERS: [(HeaderName, &str); 4] = [
    (
        header::CONTENT_SECURITY_POLICY,
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
         form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    ),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    // No other port learns an address. With `no-referrer`, some browsers would write with `Origin: null`.
    (header::REFERRER_POLICY, "same-origin"),
    // Values must not stay in the browser's cache on disk.
    (header::CACHE_CONTROL, "no-store"),
];

pub(crate) async fn guard(State(app): State<Arc<App>>, request: Request, next: Next) -> Response {
    let mut response = match intercept(&app, &request) {
        Some(response) => response,
        None => next.run(request).await,
    };
    response
        .headers_mut()
        .extend(HEADERS.map(|(name, value)| (name, HeaderValue::from_static(value))));
    response
}

/// The response to a refused request; `None` if the request may pass.
fn intercept(app: &App, request: &Request) -> Option<Response> {
    let headers = request.headers();
    let text_of = |name| {
        headers
            .get(name)
            .map(|value| value.to_str().unwrap_or_default())
    };
    let refuse =
        |status, title, advice| Some((status, frame::refusal(title, advice)).into_response());

    // Any port is accepted, because a port-forward changes it.
    let Some(host) = text_of(HOST)
        .and_then(|host| host.parse().ok())
        .filter(is_loopback)
    else {
        return refuse(
            StatusCode::FORBIDDEN,
            "Wrong address",
            "Open the console at 127.0.0.1 or localhost.",
        );
    };
    let is_write = !matches!(*request.method(), Method::GET | Method::HEAD);
    let origin = text_of(ORIGIN);
    if origin.map_or(is_write, |origin| origin != format!("http://{host}")) {
        return refuse(
            StatusCode::FORBIDDEN,
            "Request refused",
            "It came from another site, not from the console.",
        );
    }
    // The page that asks for the secret needs its style and its scripts.
    if request.uri().path().starts_with("/assets/") {
        return None;
    }

    if !(app.options.has_secret)(headers, request.uri()) {
        return Some((StatusCode::UNAUTHORIZED, frame::login()).into_response());
    }
    if is_write && !app.options.allows_writes {
        return refuse(
            StatusCode::FORBIDDEN,
            "This console only reads",
            "Start it with --write to change keys.",
        );
    }
    None
}

fn is_loopback(authority: &Authority) -> bool {
    let host = authority.host().trim_matches(['[', ']']);
    host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}
