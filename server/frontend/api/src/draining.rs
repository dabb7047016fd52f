//! Drains the rest of a request after its response was sent.
//!
//! HTTP/2 allows a server to respond to an unfinished request and then reset the stream. Some clients, such as curl,
//! treat that as a broken stream and lose the response. So the rest of the request is read and discarded, within the
//! limits [`MAX_DRAIN_TIME`] and [`MAX_DRAIN_BYTES`].

use std::{
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use axum::{Router, body::Body, extract::Request, middleware::map_request};
use bytes::Bytes;
use http_body::{Body as HttpBody, Frame, SizeHint};
use tokio::{runtime::Handle, sync::Semaphore, time::timeout};

/// Maximum time to drain a request.
const MAX_DRAIN_TIME: Duration = Duration::from_secs(2);
/// Maximum number of bytes to drain.
const MAX_DRAIN_BYTES: usize = 32 << 20;
/// Maximum number of requests that are drained at once. Further streams are reset.
const MAX_DRAINS: usize = 1000;

/// One permit for each request that is being drained.
static DRAINS: Semaphore = Semaphore::const_new(MAX_DRAINS);

/// Wraps a router whose handlers can respond before they have read the request.
pub fn with_draining(router: Router) -> Router {
    router.layer(map_request(async |request: Request| {
        request.map(|body| Body::new(DrainingBody::new(body)))
    }))
}

/// A request body that is drained if it is dropped before its end.
#[derive(Debug)]
pub(crate) struct DrainingBody {
    body: Body,
    has_ended: bool,
}

impl DrainingBody {
    pub fn new(body: Body) -> Self {
        Self {
            body,
            has_ended: false,
        }
    }
}

impl HttpBody for DrainingBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        // An error ends the body.
        self.has_ended |= matches!(polled, Poll::Ready(None | Some(Err(_))));
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for DrainingBody {
    fn drop(&mut self) {
        if self.has_ended || self.body.is_end_stream() {
            return;
        }
        // If too many requests are being drained, or the runtime has shut down, the stream is reset instead.
        if let (Ok(permit), Ok(runtime)) = (DRAINS.try_acquire(), Handle::try_current()) {
            let body = std::mem::take(&mut self.body);
            runtime.spawn(async move {
                let _permit = permit;
                // After the timeout the body is dropped, which resets the stream.
                let _ = timeout(MAX_DRAIN_TIME, drain(body)).await;
            });
        }
    }
}

/// Reads and discards a body until it ends, fails or exceeds [`MAX_DRAIN_BYTES`].
async fn drain(mut body: Body) {
    let mut remaining = MAX_DRAIN_BYTES;
    while let Some(Ok(frame)) = std::future::poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await
    {
        let length = frame.data_ref().map_or(0, Bytes::len);
        match remaining.checked_sub(length) {
            Some(rest) => remaining = rest,
            None => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use tokio::{sync::mpsc, time::Instant};
    use tokio_stream::wrappers::ReceiverStream;

    use super::*;

    type ChunkSender = mpsc::Sender<Result<Bytes, Infallible>>;

    /// Drops a body at once, and returns the sender of its chunks.
    fn drop_unread_body() -> ChunkSender {
        let (chunks, body) = mpsc::channel(1);
        drop(DrainingBody::new(Body::from_stream(ReceiverStream::new(
            body,
        ))));
        chunks
    }

    #[tokio::test(start_paused = true)]
    async fn dropped_body_is_drained_until_timeout() {
        let chunks = drop_unread_body();
        // The channel holds one chunk, so these sends complete only if the body is being read.
        for _ in 0..100 {
            chunks.send(Ok(Bytes::from_static(b"rest"))).await.unwrap();
        }
        // The body never ends, so the server closes it at the timeout.
        let began = Instant::now();
        chunks.closed().await;
        assert!(began.elapsed() >= MAX_DRAIN_TIME - Duration::from_millis(10));
    }

    #[tokio::test(start_paused = true)]
    async fn draining_stops_at_byte_limit() {
        let chunks = drop_unread_body();
        let began = Instant::now();
        let chunk = Bytes::from(vec![0; 1 << 20]);
        let mut sent = 0;
        while chunks.send(Ok(chunk.clone())).await.is_ok() {
            sent += chunk.len();
        }
        // The client can send up to 3 chunks beyond the limit before it notices that the body is closed.
        assert!(
            (MAX_DRAIN_BYTES..=MAX_DRAIN_BYTES + 3 * chunk.len()).contains(&sent),
            "{sent}"
        );
        assert!(began.elapsed() < MAX_DRAIN_TIME);
    }

    #[tokio::test]
    async fn finished_body_is_not_drained() {
        let mut body =
            DrainingBody::new(Body::from_stream(tokio_stream::iter([
                Ok::<_, Infallible>(Bytes::from_static(b"all")),
            ])));
        while std::future::poll_fn(|cx| Pin::new(&mut body).poll_frame(cx))
            .await
            .is_some()
        {}
        // With this flag set, dropping the body starts no draining task.
        assert!(body.has_ended);
        assert!(DrainingBody::new(Body::empty()).is_end_stream());
    }
}
