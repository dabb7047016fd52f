//! Bodies of requests, counted against the memory budget while their messages arrive.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use axum::body::Body;
use budget::{ArrivingRequest, Budget, Exhausted};
use bytes::Bytes;
use http_body::{Body as HttpBody, Frame, SizeHint};
use state::Error;
use tokio::time::{Sleep, sleep};
use tokio_stream::StreamExt;
use tonic::Status;

use crate::{Meter, draining::DrainingBody, messages::Messages, status};

/// How long a message may take from its first byte to its last.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(60);

/// Counts a body's bytes as an incomplete request, until the body is dropped.
pub(crate) fn count_body(budget: &Budget, body: Body) -> Body {
    let mut arriving = budget.begin_request();
    let pieces = body.into_data_stream().map(move |piece| {
        let piece = piece.map_err(axum::Error::into_inner)?;
        arriving.add(piece.len()).map_err(refuse)?;
        Ok::<_, axum::BoxError>(piece)
    });
    Body::from_stream(pieces)
}

fn refuse(_: Exhausted) -> Status {
    status::of(Error::TooManyRequests)
}

/// The body of a gRPC call.
pub(crate) struct RequestBody {
    body: DrainingBody,
    meter: Arc<Meter>,
    method: usize,
    messages: Messages,
    arriving: ArrivingRequest,
    /// The timeout of the current message.
    late: Option<Pin<Box<Sleep>>>,
}

impl RequestBody {
    pub fn new(body: DrainingBody, meter: Arc<Meter>, method: usize, budget: &Budget) -> Self {
        Self {
            body,
            meter,
            method,
            messages: Messages::default(),
            arriving: budget.begin_request(),
            late: None,
        }
    }

    /// Counts a chunk, and the incomplete message that it leaves.
    fn take(&mut self, piece: &[u8]) -> Result<(), Status> {
        let (count, bytes) = self.messages.feed(piece);
        self.meter.count_received(self.method, count, bytes);
        if !self.messages.is_begun() {
            self.finish_message();
            // A connection joins the frames that wait, so a chunk may hold whole messages of any size.
            return if self.messages.take_may_be_large() {
                self.arriving.add(0).map_err(refuse)
            } else {
                Ok(())
            };
        }
        if count > 0 {
            self.finish_message();
        }
        self.late
            .get_or_insert_with(|| Box::pin(sleep(MESSAGE_TIMEOUT)));
        self.arriving.add(piece.len()).map_err(refuse)
    }

    /// Stops counting the current message.
    fn finish_message(&mut self) {
        self.arriving.finish();
        self.late = None;
    }
}

impl HttpBody for RequestBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        let taken = match &polled {
            Poll::Ready(Some(Ok(frame))) => frame.data_ref().map_or(Ok(()), |data| self.take(data)),
            Poll::Pending => match self.late.as_mut().map(|late| late.as_mut().poll(cx)) {
                Some(Poll::Ready(())) => Err(late_message()),
                _ => Ok(()),
            },
            _ => Ok(()),
        };
        match taken {
            Ok(()) => polled,
            Err(refused) => Poll::Ready(Some(Err(axum::Error::new(refused)))),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

fn late_message() -> Status {
    let seconds = MESSAGE_TIMEOUT.as_secs();
    Status::deadline_exceeded(format!(
        "the request was not received within {seconds} s; send it without pauses"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Three MiB of it are for requests.
    const BUDGET_BYTES: u64 = 8 << 20;

    /// A request that sends these chunks and then stalls.
    fn received(budget: &Budget, pieces: &[usize]) -> RequestBody {
        let pieces = pieces.iter().map(|length| {
            // A message of 1 MiB.
            let mut piece = vec![0, 0, 16, 0, 0];
            piece.resize(*length, 0);
            Ok::<_, std::convert::Infallible>(piece)
        });
        let pieces: Vec<_> = pieces.collect();
        let body = tokio_stream::iter(pieces).chain(tokio_stream::pending());
        let body = DrainingBody::new(Body::from_stream(body));
        RequestBody::new(body, Arc::default(), 0, budget)
    }

    async fn frame(of: &mut RequestBody) -> Result<usize, Status> {
        let frame = std::future::poll_fn(|cx| Pin::new(&mut *of).poll_frame(cx)).await;
        let frame = frame.unwrap();
        let length = frame.map(|frame| frame.into_data().unwrap().len());
        length.map_err(|error| Status::from_error(error.into()))
    }

    #[tokio::test(start_paused = true)]
    async fn a_message_that_does_not_end_is_given_up() {
        let budget = Budget::new(BUDGET_BYTES);
        let _others = budget.hold_request((3 << 20) - 1000);
        let mut body = received(&budget, &[1000]);
        assert_eq!(frame(&mut body).await.unwrap(), 1000);
        assert_eq!(budget.begin_request().add(1), Err(Exhausted));
        let status = frame(&mut body).await.unwrap_err();
        assert_eq!(status.code(), tonic::Code::DeadlineExceeded);
        assert!(status.message().contains("within 60 s"), "{status}");
        drop(body);
        assert_eq!(budget.begin_request().add(1), Ok(()));
        // The timeout starts only with a message's first byte.
        let mut body = received(&budget, &[]);
        let waited = tokio::time::timeout(2 * MESSAGE_TIMEOUT, frame(&mut body)).await;
        assert!(waited.is_err());
    }

    #[tokio::test]
    async fn requests_are_refused_when_others_take_all_memory() {
        let budget = Budget::new(BUDGET_BYTES);
        let others = budget.hold_request(3 << 20);
        let status = frame(&mut received(&budget, &[1000])).await.unwrap_err();
        assert_eq!(status.message(), "etcdserver: too many requests");
        // A small request that arrives in one chunk is accepted.
        let mut whole = received(&budget, &[]);
        whole.take(&[0, 0, 0, 0, 1, 7]).unwrap();
        // Unless it is compressed and may expand.
        let status = whole.take(&[1, 0, 0, 0, 1, 7]).unwrap_err();
        assert_eq!(status.message(), "etcdserver: too many requests");
        // Or it is large, whatever follows it in the chunk.
        let mut large = vec![0, 0, 1, 0, 0];
        large.resize(large.len() + (1 << 16) + 5, 0);
        let status = received(&budget, &[]).take(&large).unwrap_err();
        assert_eq!(status.message(), "etcdserver: too many requests");
        drop(others);
        assert_eq!(frame(&mut received(&budget, &[1000])).await.unwrap(), 1000);
    }
}
