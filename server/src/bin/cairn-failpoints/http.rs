//! gofail's HTTP protocol:
//! - `GET /` lists all failpoints as lines of `name=terms`.
//! - `GET /name` shows one failpoint, and `GET /name/count` how often it fired.
//! - `PUT /name` sets one failpoint, and `PUT /failpoints` several.
//! - `DELETE /name` disables one.

use std::{cell::Cell, convert::Infallible, io, net::TcpListener, rc::Rc, thread, time::Duration};

use failpoint::{CrashDelay, Error};
use http_body_util::{BodyExt, Full, Limited};
use hyper::{
    Method, Request, Response, StatusCode,
    body::{Bytes, Incoming},
    header::ALLOW,
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::TokioIo;
use tokio::{net::TcpStream, runtime, task::LocalSet};

/// Maximum size of a request body.
const MAX_BODY_BYTES: usize = 64 << 10;
/// Timeout of a connection. Each carries one request.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// Serves on its own thread, because failpoints block the threads of the server.
pub(crate) fn serve(address: &str) -> io::Result<()> {
    let listener = TcpListener::bind(address)?;
    listener.set_nonblocking(true)?;
    let runtime = runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;

    let accept_loop = async move {
        let listener = tokio::net::TcpListener::from_std(listener)?;
        loop {
            // Ignore a connection that broke before it was accepted.
            if let Ok((stream, _)) = listener.accept().await {
                tokio::task::spawn_local(tokio::time::timeout(
                    CONNECTION_TIMEOUT,
                    serve_connection(stream),
                ));
            }
        }
    };

    thread::Builder::new()
        .name("failpoints".to_owned())
        .spawn(move || {
            let result: io::Result<()> = LocalSet::new().block_on(&runtime, accept_loop);
            if let Err(error) = result {
                eprintln!("the failpoint HTTP server stopped: {error}");
            }
        })?;
    Ok(())
}

async fn serve_connection(stream: TcpStream) {
    // Holds a guard that delays a crash until the response is sent. The failpoint that the request sets may fire at
    // once.
    let crash_delay_guard = Rc::new(Cell::new(None));
    let service = service_fn(|request| {
        let crash_delay_guard = Rc::clone(&crash_delay_guard);
        async move {
            let (method, name, body) = match read_request(request).await {
                Ok(request) => request,
                Err(response) => return Ok(response),
            };
            crash_delay_guard.set(Some(CrashDelay::begin()));
            Ok::<_, Infallible>(handle(&method, &name, &body))
        }
    });

    let mut server = http1::Builder::new();
    // A client that has disconnected needs no response.
    let _ = server
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), service)
        .await;
}

type HttpResponse = Response<Full<Bytes>>;

/// Reads the method, the name of the failpoint, and the body.
async fn read_request(
    request: Request<Incoming>,
) -> Result<(Method, String, String), HttpResponse> {
    let (head, body) = request.into_parts();
    let name = head.uri.path().trim_start_matches('/').to_owned();
    let body = Limited::new(body, MAX_BODY_BYTES)
        .collect()
        .await
        .map(|body| String::from_utf8_lossy(&body.to_bytes()).into_owned());
    match body {
        Ok(body) => Ok((head.method, name, body)),
        // The text is gofail's.
        Err(_) => Err(error_response(
            StatusCode::BAD_REQUEST,
            "failed ReadAll in PUT",
        )),
    }
}

fn handle(method: &Method, name: &str, body: &str) -> HttpResponse {
    match *method {
        Method::PUT => put(name, body),
        Method::GET => get(name),
        Method::DELETE => match failpoint::clear_terms(name) {
            Ok(()) => text_response(StatusCode::NO_CONTENT, String::new()),
            Err(error) => error_response(
                StatusCode::BAD_REQUEST,
                &format!("failed to delete failpoint {error}"),
            ),
        },
        _ => {
            let mut response = error_response(StatusCode::METHOD_NOT_ALLOWED, "Method not allowed");
            let allowed = hyper::header::HeaderValue::from_static("GET, PUT, DELETE");
            response.headers_mut().insert(ALLOW, allowed);
            response
        }
    }
}

/// Sets one failpoint, or, for the name `failpoints`, all those that the body lists.
fn put(name: &str, body: &str) -> HttpResponse {
    let pairs = if name.eq_ignore_ascii_case("failpoints") {
        failpoint::split(body)
    } else {
        Ok(vec![(name, body)])
    };
    let pairs = match pairs {
        Ok(pairs) => pairs,
        Err(part) => {
            let text = format!("fail to parse failpoint: bad failpoint {part:?}");
            return error_response(StatusCode::BAD_REQUEST, &text);
        }
    };
    for (name, terms) in pairs {
        if let Err(error) = failpoint::set_terms(name, terms) {
            let text = format!("fail to set failpoint: {error}");
            return error_response(StatusCode::BAD_REQUEST, &text);
        }
    }
    text_response(StatusCode::NO_CONTENT, String::new())
}

/// Lists all failpoints for an empty name. Otherwise shows one failpoint's terms, or how often it fired.
fn get(name: &str) -> HttpResponse {
    let refuse = |code, error: Error| error_response(code, &format!("failed to GET: {error}"));
    if name.is_empty() {
        let mut names: Vec<_> = failpoint::ALL.iter().map(|point| point.name()).collect();
        names.sort_unstable();
        let line = |name: &str| {
            let terms = failpoint::status(name).map_or(String::new(), |(terms, _)| terms);
            format!("{name}={terms}\n")
        };
        return text_response(StatusCode::OK, names.into_iter().map(line).collect());
    }
    if let Some(name) = name.strip_suffix("/count") {
        return match failpoint::status(name) {
            Ok((_, count)) => text_response(StatusCode::OK, count.to_string()),
            Err(error @ Error::NotFound) => refuse(StatusCode::NOT_FOUND, error),
            Err(error) => refuse(StatusCode::INTERNAL_SERVER_ERROR, error),
        };
    }
    match failpoint::status(name) {
        Ok((terms, _)) => text_response(StatusCode::OK, format!("{terms}\n")),
        Err(error) => refuse(StatusCode::NOT_FOUND, error),
    }
}

fn text_response(code: StatusCode, text: String) -> HttpResponse {
    let mut response = Response::new(Full::from(text));
    *response.status_mut() = code;
    response
}

/// An error response in the format of Go's `http.Error`.
fn error_response(code: StatusCode, text: &str) -> HttpResponse {
    text_response(code, format!("{text}\n"))
}
