//! Tests `serve` with hyper as the client. Paths below `/hot` are served as small unary ("hot") calls.

use std::{convert::Infallible, sync::Arc};

use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt, Full, StreamBody, combinators::UnsyncBoxBody};
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::{
    io::{DuplexStream, duplex},
    sync::{mpsc, oneshot},
    task::{JoinHandle, JoinSet},
};
use tokio_stream::wrappers::ReceiverStream;

use super::*;
use crate::{CountedRequest, Head, HotCall, MAX_HOT_BYTES, PREFACE, Reservation};

type BoxedBody = UnsyncBoxBody<Bytes, Aborted>;

/// The capacity of a pipe between client and server that does not slow down small calls.
const LARGE_PIPE_BYTES: usize = 1 << 20;

/// The service refuses a request with exactly so many bytes that its handler has not read.
const REFUSED_BYTES: usize = 1_500_001;

/// Echoes bodies. A hot call puts its response between `<` and `>`, so that tests can see how it was served. Each
/// running call holds a clone of the `Arc`, so its reference count shows how many are running.
struct Echo(Arc<()>);

impl Service for Echo {
    type Body = BoxedBody;

    fn is_hot(&self, head: &Head) -> bool {
        head.path().starts_with(b"/hot")
    }

    fn call_hot(&self, head: &Head, body: &Bytes) -> Option<HotCall> {
        let body = body.clone();
        let call_counter = Arc::clone(&self.0);
        match head.path() {
            b"/hot/declined" => None,
            b"/hot/failed" => {
                let mut status = HeaderMap::new();
                let not_found = 5;
                status.insert("grpc-status", not_found.into());
                Some(Box::pin(std::future::ready(Err(Box::new(status)))))
            }
            b"/hot/slow" => Some(Box::pin(async move {
                let _counted_until_dropped = call_counter;
                sleep(Duration::from_secs(3600)).await;
                Ok(Default::default())
            })),
            _ => Some(Box::pin(async move {
                tokio::task::yield_now().await;
                Ok(["<".into(), body, ">".into()])
            })),
        }
    }

    fn call(
        &self,
        request: Request<RequestBody>,
    ) -> impl Future<Output = Response<BoxedBody>> + Send + 'static {
        let call_counter = Arc::clone(&self.0);
        async move {
            let _counted_until_dropped = call_counter;
            match request.uri().path() {
                "/slow" => sleep(Duration::from_secs(3600)).await,
                "/late" => sleep(Duration::from_secs(1)).await,
                "/panic" => panic!("as the test expects"),
                _ => {}
            }
            Response::new(request.into_body().boxed_unsync())
        }
    }

    fn count_request(&self, bytes: usize) -> Result<Option<CountedRequest>, Aborted> {
        (bytes != REFUSED_BYTES)
            .then_some(None)
            .ok_or(Aborted::Refused)
    }

    fn count_response(&self, _: usize) -> Option<Arc<dyn Reservation>> {
        None
    }
}

struct Server {
    /// Each running call holds a clone, so the reference count shows whether a call was dropped.
    call_counter: Arc<()>,
    stop: oneshot::Sender<()>,
    task: JoinHandle<io::Result<()>>,
}

/// Starts a server behind a pipe that holds `pipe_bytes` bytes.
fn start_server(pipe_bytes: usize) -> (Server, DuplexStream) {
    let settings = Settings {
        max_concurrent_streams: u32::MAX,
        keepalive_interval: Duration::MAX,
        keepalive_timeout: Duration::MAX,
        min_ping_interval: None,
    };
    let (mut server_end, client_end) = duplex(pipe_bytes);
    let call_counter = Arc::new(());
    let (stop, stopped) = oneshot::channel();
    let service = Echo(Arc::clone(&call_counter));
    let task = tokio::spawn(async move {
        // `serve` expects that the listener has already read the preface.
        server_end.read_exact(&mut [0; PREFACE.len()]).await?;
        serve(server_end, service, settings, async { _ = stopped.await }).await
    });
    let server = Server {
        call_counter,
        stop,
        task,
    };
    (server, client_end)
}

async fn connect(pipe_bytes: usize) -> (Server, SendRequest<BoxedBody>) {
    let (server, stream) = start_server(pipe_bytes);
    let mut builder = Builder::new(TokioExecutor::new());
    // A small window makes large responses wait for flow control.
    builder.initial_stream_window_size(40_000);
    let (client, connection) = builder.handshake(TokioIo::new(stream)).await.unwrap();
    tokio::spawn(connection);
    (server, client)
}

fn post(path: &str, body: BoxedBody) -> Request<BoxedBody> {
    Request::post(format!("http://localhost{path}"))
        .body(body)
        .unwrap()
}

fn full_body(body: impl Into<Bytes>) -> BoxedBody {
    Full::new(body.into())
        .map_err(|never: Infallible| match never {})
        .boxed_unsync()
}

/// A request body, and the sender through which the test supplies its frames.
fn streamed_body() -> (mpsc::Sender<Result<Frame<Bytes>, Aborted>>, BoxedBody) {
    let (frame_sender, frame_receiver) = mpsc::channel(1);
    (
        frame_sender,
        StreamBody::new(ReceiverStream::new(frame_receiver)).boxed_unsync(),
    )
}

async fn fetch_echo(
    mut client: SendRequest<BoxedBody>,
    path: &str,
    body: BoxedBody,
) -> hyper::Result<Bytes> {
    let response = client.send_request(post(path, body)).await?;
    Ok(response.into_body().collect().await?.to_bytes())
}

#[tokio::test(start_paused = true)]
async fn calls_of_all_sizes_share_a_connection() {
    for pipe_bytes in [1000, LARGE_PIPE_BYTES] {
        let (_server, client) = connect(pipe_bytes).await;
        let mut calls = JoinSet::new();
        let lengths = [0, 1, 5000, MAX_HOT_BYTES, MAX_HOT_BYTES + 1, 3 << 20];
        for (n, length) in lengths.into_iter().cycle().take(48).enumerate() {
            let client = client.clone();
            let body = vec![n as u8; length];
            calls.spawn(async move {
                // The first half of the calls go to `/hot`. Those small enough for a hot call are marked `<>`.
                let is_sent_to_hot = n < 24;
                let path = if is_sent_to_hot { "/hot" } else { "/other" };
                let echoed = fetch_echo(client, path, full_body(body.clone()))
                    .await
                    .unwrap();
                if is_sent_to_hot && length <= MAX_HOT_BYTES {
                    assert!(echoed == [b"<", &body[..], b">"].concat(), "{n}");
                } else {
                    assert!(echoed == body, "{n}");
                }
            });
        }
        calls.join_all().await;
    }
}

#[tokio::test(start_paused = true)]
async fn hot_call_returns_status_or_falls_back() {
    let (_server, mut client) = connect(LARGE_PIPE_BYTES).await;
    // A successful hot call gets gRPC's content type and the status 0 (OK) in its trailers.
    let response = client
        .send_request(post("/hot", full_body("x")))
        .await
        .unwrap();
    assert_eq!(response.headers()["content-type"], "application/grpc");
    let body = response.into_body().collect().await.unwrap();
    assert_eq!(body.trailers().unwrap()["grpc-status"], "0");

    // A failed hot call has its status, 5 (NOT_FOUND), in the headers.
    let failed = client
        .send_request(post("/hot/failed", full_body("x")))
        .await;
    assert_eq!(failed.unwrap().headers()["grpc-status"], "5");

    // A declined hot call goes to the regular handler, which echoes without `<` and `>`.
    let declined = fetch_echo(client.clone(), "/hot/declined", full_body("x")).await;
    assert_eq!(declined.unwrap(), "x");

    // A response that is not gRPC has a date.
    let other = client.send_request(post("/other", full_body(""))).await;
    assert!(other.unwrap().headers().contains_key("date"));
}

#[tokio::test(start_paused = true)]
async fn hot_call_waits_briefly_for_body() {
    let (_server, client) = connect(LARGE_PIPE_BYTES).await;
    // A body that is complete within 10 ms makes a hot call, marked by `<` and `>`. A slower one goes to the handler.
    for (pause_millis, expected) in [(2, "<ab>"), (100, "ab")] {
        let (frame_sender, body) = streamed_body();
        let echoed = tokio::spawn(fetch_echo(client.clone(), "/hot", body));
        for piece in ["a", "b"] {
            frame_sender
                .send(Ok(Frame::data(piece.into())))
                .await
                .unwrap();
            sleep(Duration::from_millis(pause_millis)).await;
        }
        drop(frame_sender);
        assert_eq!(echoed.await.unwrap().unwrap(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn canceled_or_panicked_call_ends_only_its_stream() {
    let (server, client) = connect(LARGE_PIPE_BYTES).await;
    for path in ["/hot/slow", "/slow"] {
        let slow = tokio::spawn(fetch_echo(client.clone(), path, full_body("")));
        sleep(Duration::from_secs(1)).await;
        // The test, the service and the running call each hold a clone of the `Arc`.
        assert_eq!(Arc::strong_count(&server.call_counter), 3, "{path}");
        // When the client cancels, the server must drop the call and its clone.
        slow.abort();
        sleep(Duration::from_secs(1)).await;
        assert_eq!(Arc::strong_count(&server.call_counter), 2, "{path}");
    }
    // A handler that panics fails its own call, and the connection serves the next one.
    assert!(
        fetch_echo(client.clone(), "/panic", full_body(""))
            .await
            .is_err()
    );
    assert_eq!(
        fetch_echo(client, "/other", full_body("x")).await.unwrap(),
        "x"
    );
}

#[tokio::test(start_paused = true)]
async fn refused_request_fails_alone_and_frees_its_window() {
    let (_server, client) = connect(LARGE_PIPE_BYTES).await;
    // Together they exceed the window of the connection.
    for _ in 0..12 {
        let large = full_body(vec![0; REFUSED_BYTES]);
        assert!(fetch_echo(client.clone(), "/late", large).await.is_err());
    }
    let smaller = full_body(vec![0; REFUSED_BYTES - 1]);
    let echo = fetch_echo(client, "/late", smaller).await.unwrap();
    assert_eq!(echo.len(), REFUSED_BYTES - 1);
}

#[tokio::test(start_paused = true)]
async fn shutdown_waits_for_open_calls() {
    let (server, client) = connect(LARGE_PIPE_BYTES).await;
    let slow = tokio::spawn(fetch_echo(client.clone(), "/slow", full_body("x")));
    sleep(Duration::from_secs(1)).await;
    server.stop.send(()).unwrap();
    sleep(Duration::from_secs(1)).await;
    // After the stop, a new call fails. The open call still gets its response, and only then does the server end.
    assert!(fetch_echo(client, "/other", full_body("x")).await.is_err());
    assert_eq!(slow.await.unwrap().unwrap(), "x");
    server.task.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn unread_acknowledgements_stop_reading_from_client() {
    let (_server, stream) = start_server(1 << 16);
    let (mut reader, mut writer) = tokio::io::split(stream);
    // Empty SETTINGS frames of nine bytes. Each needs an acknowledgement of the same size.
    let settings = [0, 0, 0, 4, 0, 0, 0, 0, 0].repeat(200_000);
    let mut flood = tokio::spawn(async move {
        writer.write_all(PREFACE).await.unwrap();
        writer.write_all(&settings).await.unwrap();
    });
    // The server stops reading while the acknowledgements are unread, so the flood blocks until the client reads them.
    assert!(timeout(Duration::from_secs(60), &mut flood).await.is_err());
    reader.read_exact(&mut vec![0; 9 * 200_000]).await.unwrap();
    flood.await.unwrap();
}
