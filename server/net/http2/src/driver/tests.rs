//! The driver, with hyper as its client.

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
use crate::{Head, HotCall, MAX_HOT_BYTES, PREFACE, Receipt};

type BoxedBody = UnsyncBoxBody<Bytes, Aborted>;

/// Echoes bodies. A hot call marks its response with `<` and `>`. Each running call holds a clone of the `Arc`.
struct Echo(Arc<()>);

impl Service for Echo {
    type Body = BoxedBody;

    fn is_hot(&self, head: &Head) -> bool {
        head.path().starts_with(b"/hot")
    }

    fn call_hot(&self, head: &Head, body: &Bytes) -> Option<HotCall> {
        let body = body.clone();
        let running = Arc::clone(&self.0);
        match head.path() {
            b"/hot/declined" => None,
            b"/hot/failed" => {
                let mut status = HeaderMap::new();
                status.insert("grpc-status", 5.into());
                Some(Box::pin(std::future::ready(Err(Box::new(status)))))
            }
            b"/hot/slow" => Some(Box::pin(async move {
                let _running = running;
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
        let running = Arc::clone(&self.0);
        async move {
            let _running = running;
            match request.uri().path() {
                "/slow" => sleep(Duration::from_secs(3600)).await,
                "/panic" => panic!("as the test expects"),
                _ => {}
            }
            Response::new(request.into_body().boxed_unsync())
        }
    }

    fn count_response(&self, _: usize) -> Option<Arc<dyn Receipt>> {
        None
    }
}

struct Server {
    running: Arc<()>,
    stop: oneshot::Sender<()>,
    task: JoinHandle<io::Result<()>>,
}

/// Starts a server behind a pipe of `capacity` bytes.
fn start(capacity: usize) -> (Server, DuplexStream) {
    let settings = Settings {
        max_concurrent_streams: u32::MAX,
        keepalive_interval: Duration::MAX,
        keepalive_timeout: Duration::MAX,
        min_ping_interval: None,
    };
    let (mut server_end, client_end) = duplex(capacity);
    let running = Arc::new(());
    let (stop, stopped) = oneshot::channel();
    let service = Echo(Arc::clone(&running));
    let task = tokio::spawn(async move {
        server_end.read_exact(&mut [0; PREFACE.len()]).await?;
        serve(server_end, service, settings, async { _ = stopped.await }).await
    });
    let server = Server {
        running,
        stop,
        task,
    };
    (server, client_end)
}

async fn connect(capacity: usize) -> (Server, SendRequest<BoxedBody>) {
    let (server, stream) = start(capacity);
    let mut builder = Builder::new(TokioExecutor::new());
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

fn streamed_body() -> (mpsc::Sender<Result<Frame<Bytes>, Aborted>>, BoxedBody) {
    let (frames, body) = mpsc::channel(1);
    (
        frames,
        StreamBody::new(ReceiverStream::new(body)).boxed_unsync(),
    )
}

async fn call(
    mut client: SendRequest<BoxedBody>,
    path: &str,
    body: BoxedBody,
) -> hyper::Result<Bytes> {
    let response = client.send_request(post(path, body)).await?;
    Ok(response.into_body().collect().await?.to_bytes())
}

#[tokio::test(start_paused = true)]
async fn calls_of_all_sizes_share_a_connection() {
    for capacity in [1000, 1 << 20] {
        let (_server, client) = connect(capacity).await;
        let mut calls = JoinSet::new();
        let lengths = [0, 1, 5000, MAX_HOT_BYTES, MAX_HOT_BYTES + 1, 3 << 20];
        for (n, length) in lengths.into_iter().cycle().take(48).enumerate() {
            let client = client.clone();
            let body = vec![n as u8; length];
            calls.spawn(async move {
                // The first half of the calls may be hot.
                let path = if n < 24 { "/hot" } else { "/other" };
                let echoed = call(client, path, full_body(body.clone())).await.unwrap();
                if n < 24 && length <= MAX_HOT_BYTES {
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
    let (_server, mut client) = connect(1 << 20).await;
    let response = client
        .send_request(post("/hot", full_body("x")))
        .await
        .unwrap();
    assert_eq!(response.headers()["content-type"], "application/grpc");
    let body = response.into_body().collect().await.unwrap();
    assert_eq!(body.trailers().unwrap()["grpc-status"], "0");
    let failed = client
        .send_request(post("/hot/failed", full_body("x")))
        .await;
    assert_eq!(failed.unwrap().headers()["grpc-status"], "5");
    let declined = call(client.clone(), "/hot/declined", full_body("x")).await;
    assert_eq!(declined.unwrap(), "x");
    let other = client.send_request(post("/other", full_body(""))).await;
    assert!(other.unwrap().headers().contains_key("date"));
}

#[tokio::test(start_paused = true)]
async fn hot_call_waits_briefly_for_body() {
    let (_server, client) = connect(1 << 20).await;
    for (millis, expected) in [(2, "<ab>"), (100, "ab")] {
        let (frames, body) = streamed_body();
        let echoed = tokio::spawn(call(client.clone(), "/hot", body));
        for piece in ["a", "b"] {
            frames.send(Ok(Frame::data(piece.into()))).await.unwrap();
            sleep(Duration::from_millis(millis)).await;
        }
        drop(frames);
        assert_eq!(echoed.await.unwrap().unwrap(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn canceled_or_panicked_call_ends_only_its_stream() {
    let (server, client) = connect(1 << 20).await;
    for path in ["/hot/slow", "/slow"] {
        let slow = tokio::spawn(call(client.clone(), path, full_body("")));
        sleep(Duration::from_secs(1)).await;
        // The test, the service and the running call each hold a clone.
        assert_eq!(Arc::strong_count(&server.running), 3, "{path}");
        slow.abort();
        sleep(Duration::from_secs(1)).await;
        assert_eq!(Arc::strong_count(&server.running), 2, "{path}");
    }
    assert!(call(client.clone(), "/panic", full_body("")).await.is_err());
    assert_eq!(call(client, "/other", full_body("x")).await.unwrap(), "x");
}

#[tokio::test(start_paused = true)]
async fn shutdown_waits_for_open_calls() {
    let (server, client) = connect(1 << 20).await;
    let slow = tokio::spawn(call(client.clone(), "/slow", full_body("x")));
    sleep(Duration::from_secs(1)).await;
    server.stop.send(()).unwrap();
    sleep(Duration::from_secs(1)).await;
    assert!(call(client, "/other", full_body("x")).await.is_err());
    assert_eq!(slow.await.unwrap().unwrap(), "x");
    server.task.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn unread_acknowledgements_stop_reading_from_client() {
    let (_server, stream) = start(1 << 16);
    let (mut reader, mut writer) = tokio::io::split(stream);
    // Empty SETTINGS frames of nine bytes. Each needs an acknowledgement of the same size.
    let settings = [0, 0, 0, 4, 0, 0, 0, 0, 0].repeat(200_000);
    let mut flood = tokio::spawn(async move {
        writer.write_all(PREFACE).await.unwrap();
        writer.write_all(&settings).await.unwrap();
    });
    assert!(timeout(Duration::from_secs(60), &mut flood).await.is_err());
    reader.read_exact(&mut vec![0; 9 * 200_000]).await.unwrap();
    flood.await.unwrap();
}
