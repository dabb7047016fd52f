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
    let chunks = body.into_data_stream().map(move |chunk| {
        let chunk = chunk.map_err(axum::Error::into_inner)?;
        arriving.add(chunk.len()).map_err(too_many_requests)?;
        Ok::<_, axum::BoxError>(chunk)
    });
    Body::from_stream(chunks)
}

fn too_many_requests(_: Exhausted) -> Status {
    status::from(Error::TooManyRequests)
}

/// The body of a gRPC call.
pub(crate) struct RequestBody {
    body: DrainingBody,
    meter: Arc<Meter>,
    method: usize,
    messages: Messages,
    arriving: ArrivingRequest,
    /// The timeout of the current message.
    message_timeout: Option<Pin<Box<Sleep>>>,
}

impl RequestBody {
    pub fn new(body: DrainingBody, meter: Arc<Meter>, method: usize, budget: &Budget) -> Self {
        Self {
            body,
            meter,
            method,
            messages: Messages::default(),
            arriving: budget.begin_request(),
            message_timeout: None,
        }
    }

    /// Counts a chunk, and the incomplete message that it leaves.
    fn count_chunk(&mut self, chunk: &[u8]) -> Result<(), Status> {
        let (count, bytes) = self.messages.feed(chunk);
        self.meter.count_received(self.method, count, bytes);
        if !self.messages.is_within_message() {
            self.finish_message();
            // A connection joins the frames that wait, so a chunk may hold whole messages of any size.
            return if self.messages.take_may_be_large() {
                self.arriving.add(0).map_err(too_many_requests)
            } else {
                Ok(())
            };
        }
        if count > 0 {
            self.finish_message();
        }
        self.message_timeout
            .get_or_insert_with(|| Box::pin(sleep(MESSAGE_TIMEOUT)));
        self.arriving.add(chunk.len()).map_err(too_many_requests)
    }

    /// Stops counting the current message.
    fn finish_message(&mut self) {
        self.arriving.finish();
        self.message_timeout = None;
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
        let counted = match &polled {
            Poll::Ready(Some(Ok(frame))) => frame
                .data_ref()
                .map_or(Ok(()), |data| self.count_chunk(data)),
            Poll::Pending => match self
                .message_timeout
                .as_mut()
                .map(|message_timeout| message_timeout.as_mut().poll(cx))
            {
                Some(Poll::Ready(())) => Err(timeout_status()),
                _ => Ok(()),
            },
            _ => Ok(()),
        };
        match counted {
            Ok(()) => polled,
            Err(status) => Poll::Ready(Some(Err(axum::Error::new(status)))),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

fn timeout_status() -> Status {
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
    fn stalled_body(budget: &Budget, chunks: &[usize]) -> RequestBody {
        let chunks = chunks.iter().map(|length| {
            // The gRPC prefix of an uncompressed message of 1 MiB.
            let mut chunk = vec![0, 0, 16, 0, 0];
            chunk.resize(*length, 0);
            Ok::<_, std::convert::Infallible>(chunk)
        });
        let chunks: Vec<_> = chunks.collect();
        let body = tokio_stream::iter(chunks).chain(tokio_stream::pending());
        let body = DrainingBody::new(Body::from_stream(body));
        RequestBody::new(body, Arc::default(), 0, budget)
    }

    async fn next_frame_length(body: &mut RequestBody) -> Result<usize, Status> {
        std::future::poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx))
            .await
            .unwrap()
            .map(|frame| frame.into_data().unwrap().len())
            .map_err(|error| Status::from_error(error.into()))
    }

    #[tokio::test(start_paused = true)]
    async fn incomplete_message_times_out() {
        let budget = Budget::new(BUDGET_BYTES);
        let _others = budget.hold_request((3 << 20) - 1000);
        let mut body = stalled_body(&budget, &[1000]);
        assert_eq!(next_frame_length(&mut body).await.unwrap(), 1000);
        assert_eq!(budget.begin_request().add(1), Err(Exhausted));
        let status = next_frame_length(&mut body).await.unwrap_err();
        assert_eq!(status.code(), tonic::Code::DeadlineExceeded);
        assert!(status.message().contains("within 60 s"), "{status}");
        drop(body);
        assert_eq!(budget.begin_request().add(1), Ok(()));
        // The timeout starts only with a message's first byte.
        let mut body = stalled_body(&budget, &[]);
        let waited = tokio::time::timeout(2 * MESSAGE_TIMEOUT, next_frame_length(&mut body)).await;
        assert!(waited.is_err());
    }

    #[tokio::test]
    async fn requests_are_refused_when_budget_is_exhausted() {
        let budget = Budget::new(BUDGET_BYTES);
        let others = budget.hold_request(3 << 20);
        let status = next_frame_length(&mut stalled_body(&budget, &[1000]))
            .await
            .unwrap_err();
        assert_eq!(status.message(), "etcdserver: too many requests");
        // A small request that arrives in one chunk is accepted. Its bytes: compression flag, length, content.
        let mut complete = stalled_body(&budget, &[]);
        complete.count_chunk(&[0, 0, 0, 0, 1, 7]).unwrap();
        // Unless it is compressed and may expand.
        let status = complete.count_chunk(&[1, 0, 0, 0, 1, 7]).unwrap_err();
        assert_eq!(status.message(), "etcdserver: too many requests");
        // Or it is large, whatever follows it in the chunk.
        let mut large = vec![0, 0, 1, 0, 0];
        large.resize(large.len() + (1 << 16) + 5, 0);
        let status = stalled_body(&budget, &[]).count_chunk(&large).unwrap_err();
        assert_eq!(status.message(), "etcdserver: too many requests");
        drop(others);
        assert_eq!(
            next_frame_length(&mut stalled_body(&budget, &[1000]))
                .await
                .unwrap(),
            1000
        );
    }
}
