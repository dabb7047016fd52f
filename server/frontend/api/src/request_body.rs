//! Bodies of requests, counted against the memory budget while their messages arrive.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use budget::{ArrivingRequest, Exhausted, MIN_COUNTED_BYTES};
use bytes::Bytes;
use http_body::{Body as HttpBody, Frame, SizeHint};
use state::Error;
use tokio::time::{Sleep, sleep};
use tonic::Status;

use crate::{
    Meter,
    draining::DrainingBody,
    messages::MessageScanner,
    methods::{BIDI_STREAM, METHODS},
    status,
};

/// How long a message may take from its first byte to its last.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn too_many_requests(_: Exhausted) -> Status {
    status::from_error(Error::TooManyRequests)
}

/// The body of a gRPC call.
pub(crate) struct RequestBody {
    body: DrainingBody,
    meter: Arc<Meter>,
    method_index: usize,
    message_scanner: MessageScanner,
    budget_charge: ArrivingRequest,
    /// The timeout of the current message.
    message_timeout: Option<Pin<Box<Sleep>>>,
}

impl RequestBody {
    pub fn new(
        body: DrainingBody,
        meter: Arc<Meter>,
        method_index: usize,
        budget_charge: ArrivingRequest,
    ) -> Self {
        Self {
            body,
            meter,
            method_index,
            message_scanner: MessageScanner::default(),
            budget_charge,
            message_timeout: None,
        }
    }

    /// Counts a chunk's messages for the metrics, and charges their buffer to the memory budget.
    fn count_chunk(&mut self, chunk: &[u8]) -> Result<(), Status> {
        let (started_messages, bytes) = self.message_scanner.feed(chunk);
        self.meter
            .count_received(self.method_index, started_messages, bytes);
        if !self.message_scanner.is_within_message() {
            // Even a large message can arrive in one chunk.
            if self.message_scanner.take_may_be_large() || chunk.len() >= MIN_COUNTED_BYTES {
                self.budget_charge
                    .add(chunk.len())
                    .map_err(too_many_requests)?;
            }
            return self.finish_message();
        }
        if started_messages > 0 {
            self.finish_message()?;
        }
        self.message_timeout
            .get_or_insert_with(|| Box::pin(sleep(MESSAGE_TIMEOUT)));
        self.budget_charge
            .add(chunk.len())
            .map_err(too_many_requests)
    }

    /// Stops counting the current message.
    fn finish_message(&mut self) -> Result<(), Status> {
        self.message_timeout = None;
        if METHODS[self.method_index].kind == BIDI_STREAM {
            return self
                .budget_charge
                .finish_in_stream()
                .map_err(too_many_requests);
        }
        self.budget_charge.finish();
        Ok(())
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
        let limit_check = match &polled {
            Poll::Ready(Some(Ok(frame))) => frame
                .data_ref()
                .map_or(Ok(()), |data| self.count_chunk(data)),
            Poll::Ready(Some(Err(error))) if Exhausted::has_caused(error) => {
                Err(too_many_requests(Exhausted))
            }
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
        match limit_check {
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
    use axum::body::Body;
    use budget::{Budget, Client};
    use tokio_stream::StreamExt;

    use super::*;

    /// A budget of 32 MiB. The requests of one client may use 14 MiB of it.
    const BUDGET_BYTES: u64 = 32 << 20;

    /// A request that sends chunks of these lengths and then stalls.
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
        RequestBody::new(
            body,
            Arc::default(),
            0,
            budget.begin_request(Client::SERVER),
        )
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
        // Other requests leave 1000 bytes of the 14 MiB, and the stalled request takes those.
        let _others = budget.hold_request(Client::SERVER, (14 << 20) - 1000);
        let mut body = stalled_body(&budget, &[1000]);
        assert_eq!(next_frame_length(&mut body).await.unwrap(), 1000);
        assert_eq!(budget.begin_request(Client::SERVER).add(1), Err(Exhausted));
        let status = next_frame_length(&mut body).await.unwrap_err();
        assert_eq!(status.code(), tonic::Code::DeadlineExceeded);
        assert!(status.message().contains("within 60 s"), "{status}");
        drop(body);
        assert_eq!(budget.begin_request(Client::SERVER).add(1), Ok(()));
        // The timeout starts only with a message's first byte.
        let mut body = stalled_body(&budget, &[]);
        let waited = tokio::time::timeout(2 * MESSAGE_TIMEOUT, next_frame_length(&mut body)).await;
        assert!(waited.is_err());
    }

    #[tokio::test]
    async fn requests_are_refused_when_budget_is_exhausted() {
        let budget = Budget::new(BUDGET_BYTES);
        let other_requests = budget.hold_request(Client::SERVER, 14 << 20);
        let status = next_frame_length(&mut stalled_body(&budget, &[1000]))
            .await
            .unwrap_err();
        assert_eq!(status.message(), "etcdserver: too many requests");
        // A small request that arrives in one chunk is accepted. Its bytes: compression flag, length, content.
        let mut body = stalled_body(&budget, &[]);
        body.count_chunk(&[0, 0, 0, 0, 1, 7]).unwrap();
        // The same request is refused if it is compressed, because it may expand.
        let status = body.count_chunk(&[1, 0, 0, 0, 1, 7]).unwrap_err();
        assert_eq!(status.message(), "etcdserver: too many requests");
        // A message of 64 KiB is refused too, even if an empty message (5 bytes) follows it in the chunk.
        let mut large = vec![0, 0, 1, 0, 0];
        large.resize(large.len() + (1 << 16) + 5, 0);
        let status = stalled_body(&budget, &[]).count_chunk(&large).unwrap_err();
        assert_eq!(status.message(), "etcdserver: too many requests");
        drop(other_requests);
        assert_eq!(
            next_frame_length(&mut stalled_body(&budget, &[1000]))
                .await
                .unwrap(),
            1000
        );
    }
}
