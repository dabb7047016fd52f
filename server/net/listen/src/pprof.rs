//! CPU and heap profiles for Go's `pprof` tools, below `/debug/pprof` as in etcd. Profiles specific to the Go runtime
//! are not available.

use api::error_response;
use axum::{
    Router,
    extract::RawQuery,
    http::{HeaderName, StatusCode, header},
    response::{Html, IntoResponse, Response},
    routing::any,
};
use process::{
    format_error,
    profile::{cpu, heap},
};

const CONTENT_TYPE_OPTIONS: HeaderName = HeaderName::from_static("x-content-type-options");

/// The routes below `/debug/pprof`.
pub fn router() -> Router {
    let heap_route = |kind| any(move |query: RawQuery| heap_profile(kind, query));
    Router::new()
        .route("/debug/pprof/", any(index))
        .route("/debug/pprof/cmdline", any(cmdline))
        .route("/debug/pprof/profile", any(cpu_profile))
        .route("/debug/pprof/heap", heap_route(heap::Kind::InUse))
        .route("/debug/pprof/allocs", heap_route(heap::Kind::Allocated))
        .route("/debug/pprof/{name}", any(unknown_profile))
}

async fn index() -> Html<&'static str> {
    Html(
        "<html>\n<head>\n<title>/debug/pprof/</title>\n</head>\n<body>\n/debug/pprof/\n<br>\n\
         <table>\n\
         <tr><td><a href='allocs'>allocs</a></td><td>What was allocated since the start, for \
         `go tool pprof`.</td></tr>\n\
         <tr><td><a href='cmdline'>cmdline</a></td><td>The command line.</td></tr>\n\
         <tr><td><a href='heap'>heap</a></td><td>What is allocated and in use, for \
         `go tool pprof`.</td></tr>\n\
         <tr><td><a href='profile'>profile</a></td><td>A CPU profile, for `go tool pprof`. \
         ?seconds= says how long it takes.</td></tr>\n</table>\n</body>\n</html>\n",
    )
}

async fn cmdline() -> Response {
    let arguments: Vec<String> = std::env::args_os()
        .map(|argument| argument.to_string_lossy().into_owned())
        .collect();
    let content_type = "text/plain; charset=utf-8";
    let headers = [
        (header::CONTENT_TYPE, content_type),
        (CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    (headers, arguments.join("\0")).into_response()
}

async fn unknown_profile() -> Response {
    error_for_pprof_tool(StatusCode::NOT_FOUND, "Unknown profile".to_owned())
}

async fn cpu_profile(RawQuery(query): RawQuery) -> Response {
    let query = query.unwrap_or_default();
    match cpu::take(query_parameter(&query, "seconds")).await {
        Ok(profile) => attachment("profile", profile),
        Err(error) => {
            let text = format!("Could not enable CPU profiling: {}", format_error(&error));
            error_response(StatusCode::INTERNAL_SERVER_ERROR, text)
        }
    }
}

async fn heap_profile(kind: heap::Kind, RawQuery(query): RawQuery) -> Response {
    let query = query.unwrap_or_default();
    let is_set = |name| query_parameter(&query, name).is_some_and(|value| value != "0");
    // Go serves a delta profile for `seconds` and a text profile for `debug`. Cairn supports neither.
    if is_set("seconds") || is_set("debug") {
        let text = "this server has no profile of a time span and none as text: leave out \
                    ?seconds= and ?debug=, and let `go tool pprof -base` compare two profiles";
        return error_for_pprof_tool(StatusCode::BAD_REQUEST, text.to_owned());
    }
    match heap::take(kind).await {
        Ok(profile) => attachment(kind.name(), profile),
        Err(error) => {
            let text = format!("Could not take a heap profile: {}", format_error(&error));
            error_response(StatusCode::INTERNAL_SERVER_ERROR, text)
        }
    }
}

/// The first value of a parameter.
fn query_parameter<'a>(query: &'a str, name: &str) -> Option<&'a str> {
    let mut pairs = query.split('&').filter_map(|pair| pair.split_once('='));
    pairs.find(|(key, _)| *key == name).map(|(_, value)| value)
}

/// An error response with the header `x-go-pprof`, which makes `go tool pprof` show the text.
fn error_for_pprof_tool(status: StatusCode, text: String) -> Response {
    let mut response = error_response(status, text);
    let name = HeaderName::from_static("x-go-pprof");
    response.headers_mut().insert(name, 1.into());
    response
}

/// A response that offers `profile` as a file download.
fn attachment(name: &str, profile: Vec<u8>) -> Response {
    let headers = [
        (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
        (
            header::CONTENT_DISPOSITION,
            format!("attachment; filename=\"{name}\""),
        ),
        (CONTENT_TYPE_OPTIONS, "nosniff".to_owned()),
    ];
    (headers, profile).into_response()
}
