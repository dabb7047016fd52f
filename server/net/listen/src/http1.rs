//! Serves an HTTP/1.1 connection with hyper. It counts responses against the memory budget, and closes a connection that
//! stalls within the headers of a request.

use std::{
    convert::Infallible,
    io::{self, IoSlice},
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicU8, AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
};

use axum::body::Body;
use budget::{Client, UnreadResponse};
use bytes::{Buf, Bytes};
use http::Request;
use hyper::{
    body::{Body as HttpBody, Frame, Incoming, SizeHint},
    server::conn::http1::Builder,
    service::service_fn,
};
use hyper_util::rt::TokioIo;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::sleep,
};

use super::{HEADER_TIMEOUT, Service, Stream};

/// Serves a connection of which `opening` was read. After `stop` it ends with its current request.
pub(super) async fn serve(
    stream: Stream,
    opening: Bytes,
    service: Service,
    stop: impl Future<Output = ()>,
) -> io::Result<()> {
    let activity = Arc::new(Activity::default());
    let stream = WatchedStream {
        stream,
        opening,
        activity: Arc::clone(&activity),
    };
    let service = service_fn(|request: Request<Incoming>| {
        let call = activity.begin_call();
        let client = service.client.clone();
        let response = service.route(request.map(Body::new));
        async move {
            let response = response.await.map(|body| CountedBody {
                body,
                client,
                _call: call,
            });
            Ok::<_, Infallible>(response)
        }
    });

    let connection = Builder::new()
        // This timeout would also close idle connections. `Activity::wait_stalled` does not.
        .header_read_timeout(None)
        .serve_connection(TokioIo::new(stream), service);
    let mut connection = pin!(connection.with_upgrades());
    tokio::select! {
        biased;
        ended = connection.as_mut() => return ended.map_err(io::Error::other),
        () = activity.wait_stalled() => return Err(io::Error::other("an incomplete request")),
        () = stop => connection.as_mut().graceful_shutdown(),
    }
    connection.await.map_err(io::Error::other)
}

/// The calls and the input of a connection.
#[derive(Debug, Default)]
struct Activity {
    calls: AtomicUsize,
    /// The input since the last call began: one of the three constants below.
    input: AtomicU8,
}

const NO_INPUT: u8 = 0;
const PARTIAL_REQUEST: u8 = 1;
/// The beginning of a request that was already there at the previous check.
const STALE_PARTIAL_REQUEST: u8 = 2;

/// An active call.
#[derive(Debug)]
struct Call(Arc<Activity>);

impl Activity {
    fn begin_call(self: &Arc<Self>) -> Call {
        self.calls.fetch_add(1, Relaxed);
        self.input.store(NO_INPUT, Relaxed);
        Call(Arc::clone(self))
    }

    fn record_input(&self) {
        if self.calls.load(Relaxed) == 0 && self.input.load(Relaxed) == NO_INPUT {
            self.input.store(PARTIAL_REQUEST, Relaxed);
        }
    }

    /// Returns when a partial request has not become a call within one to two times [`HEADER_TIMEOUT`].
    async fn wait_stalled(&self) {
        loop {
            sleep(HEADER_TIMEOUT).await;
            match self.input.load(Relaxed) {
                STALE_PARTIAL_REQUEST => return,
                PARTIAL_REQUEST => self.input.store(STALE_PARTIAL_REQUEST, Relaxed),
                _ => {}
            }
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.0.calls.fetch_sub(1, Relaxed);
    }
}

/// A stream that yields its opening again, and records its input.
struct WatchedStream {
    stream: Stream,
    opening: Bytes,
    activity: Arc<Activity>,
}

impl AsyncRead for WatchedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let filled_before = buf.filled().len();
        if self.opening.is_empty() {
            ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
        } else {
            let length = self.opening.len().min(buf.remaining());
            buf.put_slice(&self.opening.split_to(length));
        }
        if buf.filled().len() > filled_before {
            self.activity.record_input();
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for WatchedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

/// A response body. Dropping it ends the call.
struct CountedBody {
    body: Body,
    client: Option<Arc<Client>>,
    _call: Call,
}

impl HttpBody for CountedBody {
    type Data = Chunk;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Chunk>, axum::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        let count = |bytes: Bytes| {
            let client = self.client.as_ref();
            let unread = client.and_then(|client| client.count_response(bytes.len()));
            Chunk { bytes, unread }
        };
        Poll::Ready(frame.map(|frame| frame.map(|frame| frame.map_data(count))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A chunk of a body. The connection consumes it as fast as the client reads.
struct Chunk {
    bytes: Bytes,
    unread: Option<UnreadResponse>,
}

impl Buf for Chunk {
    fn remaining(&self) -> usize {
        self.bytes.remaining()
    }

    fn chunk(&self) -> &[u8] {
        self.bytes.chunk()
    }

    fn advance(&mut self, count: usize) {
        self.bytes.advance(count);
        if let Some(unread) = &self.unread {
            unread.record_read(count);
        }
    }
}
