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
use budget::{Connection, UnreadResponse};
use bytes::{Buf, Bytes};
use http::{HeaderValue, Request, header::CONNECTION};
use hyper::{
    body::{Body as HttpBody, Frame, Incoming, SizeHint},
    server::conn::http1::Builder,
    service::service_fn,
};
use hyper_util::rt::TokioIo;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::OwnedSemaphorePermit,
    time::sleep,
};
use tokio_util::sync::WaitForCancellationFutureOwned;

use super::{HEADER_TIMEOUT, Service, Stream};

/// Serves a connection whose `first_bytes` were already read to detect the HTTP version. After `stop` completes, the
/// connection ends with its current request.
pub(super) async fn serve(
    stream: Stream,
    first_bytes: Bytes,
    service: Service,
    permit: OwnedSemaphorePermit,
    stop: impl Future<Output = ()>,
) -> io::Result<()> {
    let activity = Arc::new(Activity::default());
    let stream = ActivityTrackingStream {
        stream,
        first_bytes,
        activity: Arc::clone(&activity),
        must_close: service
            .budget_account
            .as_ref()
            .map(|account| Box::pin(account.must_close().clone().cancelled_owned())),
        budget_account: service.budget_account.clone(),
        _permit: permit,
    };
    let hyper_service = service_fn(|request: Request<Incoming>| {
        let call = activity.begin_call();
        let budget_account = service.budget_account.clone();
        let response = service.route(request.map(Body::new));
        let must_reconnect = service
            .visit
            .as_ref()
            .is_some_and(|visit| visit.has_met_round());
        async move {
            let mut response = response.await.map(|body| BudgetedBody {
                body,
                budget_account,
                _call: call,
            });
            // A load balancer sends the next connection to another member.
            if must_reconnect {
                response
                    .headers_mut()
                    .entry(CONNECTION)
                    .or_insert(HeaderValue::from_static("close"));
            }
            Ok::<_, Infallible>(response)
        }
    });

    let connection = Builder::new()
        // hyper's timeout would also close idle connections, so `Activity::wait_stalled` replaces it.
        .header_read_timeout(None)
        .serve_connection(TokioIo::new(stream), hyper_service);
    let mut connection = pin!(connection.with_upgrades());
    tokio::select! {
        biased;
        result = connection.as_mut() => return result.map_err(io::Error::other),
        () = activity.wait_stalled() => return Err(io::Error::other("an incomplete request")),
        () = stop => connection.as_mut().graceful_shutdown(),
    }
    connection.await.map_err(io::Error::other)
}

/// Tracks the calls and the input of a connection, to detect a client that stalls within the headers of a request.
#[derive(Debug, Default)]
struct Activity {
    active_calls: AtomicUsize,
    /// The input since the last call began: `NO_INPUT`, `PARTIAL_REQUEST` or `STALLED_REQUEST`.
    input_state: AtomicU8,
}

const NO_INPUT: u8 = 0;
const PARTIAL_REQUEST: u8 = 1;
/// The beginning of a request that was already there at the previous check.
const STALLED_REQUEST: u8 = 2;

/// Counts a call as active until it is dropped.
#[derive(Debug)]
struct CallGuard(Arc<Activity>);

impl Activity {
    fn begin_call(self: &Arc<Self>) -> CallGuard {
        self.active_calls.fetch_add(1, Relaxed);
        self.input_state.store(NO_INPUT, Relaxed);
        CallGuard(Arc::clone(self))
    }

    /// Records that bytes have arrived. While no call is active, they are the beginning of the next request.
    fn record_input(&self) {
        if self.active_calls.load(Relaxed) == 0 && self.input_state.load(Relaxed) == NO_INPUT {
            self.input_state.store(PARTIAL_REQUEST, Relaxed);
        }
    }

    /// Returns when a partial request has not become a call within one to two times [`HEADER_TIMEOUT`].
    async fn wait_stalled(&self) {
        loop {
            sleep(HEADER_TIMEOUT).await;
            match self.input_state.load(Relaxed) {
                STALLED_REQUEST => return,
                PARTIAL_REQUEST => self.input_state.store(STALLED_REQUEST, Relaxed),
                _ => {}
            }
        }
    }
}

impl Drop for CallGuard {
    fn drop(&mut self) {
        self.0.active_calls.fetch_sub(1, Relaxed);
    }
}

/// A stream that first replays the bytes that were read to detect the HTTP version. It reports all input to `activity`.
struct ActivityTrackingStream {
    stream: Stream,
    first_bytes: Bytes,
    activity: Arc<Activity>,
    /// A websocket outlives the connection's task. So the stream itself ends when it must, and holds its place.
    must_close: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
    budget_account: Option<Arc<Connection>>,
    _permit: OwnedSemaphorePermit,
}

impl AsyncRead for ActivityTrackingStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some(must_close) = &mut self.must_close
            && must_close.as_mut().poll(cx).is_ready()
        {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        let filled_before = buf.filled().len();
        if self.first_bytes.is_empty() {
            ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
        } else {
            let length = self.first_bytes.len().min(buf.remaining());
            buf.put_slice(&self.first_bytes.split_to(length));
        }
        let bytes = buf.filled().len() - filled_before;
        if bytes > 0 {
            self.activity.record_input();
            if let Some(account) = &self.budget_account {
                account.add_to_message(bytes).map_err(io::Error::other)?;
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ActivityTrackingStream {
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

/// A response body whose chunks count against the client's memory budget. Dropping it ends the call.
struct BudgetedBody {
    body: Body,
    /// `None` if the listener has no memory budget.
    budget_account: Option<Arc<Connection>>,
    _call: CallGuard,
}

impl HttpBody for BudgetedBody {
    type Data = Chunk;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Chunk>, axum::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        let count_chunk = |bytes: Bytes| {
            let budget_account = self.budget_account.as_ref();
            let reservation = budget_account
                .and_then(|budget_account| budget_account.count_response(bytes.len()));
            Chunk { bytes, reservation }
        };
        match frame {
            Some(Ok(frame)) => Poll::Ready(Some(Ok(frame.map_data(count_chunk)))),
            Some(Err(error)) => Poll::Ready(Some(Err(error))),
            None => Poll::Ready(None),
        }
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
    /// Holds the chunk's share of the memory budget, if it is counted.
    reservation: Option<UnreadResponse>,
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
        if let Some(reservation) = &self.reservation {
            reservation.record_read(count);
        }
    }
}
