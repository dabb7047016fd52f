//! Response bodies that count against the memory budget until the client has read them.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use axum::body::Body;
use bytes::{Buf, Bytes};
use hyper::body::{Body as HttpBody, Frame, SizeHint};

use crate::room::{Call, UnreadResponse, budget_for};

/// A response body. Dropping it ends the call.
#[derive(Debug)]
pub(crate) struct CountedBody {
    pub body: Body,
    pub call: Call,
    /// Whether the body counts against the memory budget.
    pub counted: bool,
}

impl HttpBody for CountedBody {
    type Data = Chunk;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Chunk>, axum::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        let piece = |bytes: Bytes| {
            let budget = budget_for(bytes.len()).filter(|_| self.counted);
            let answer =
                budget.map(|budget| Box::new(self.call.count_response(budget, bytes.len())));
            Chunk { bytes, answer }
        };
        Poll::Ready(frame.map(|frame| frame.map(|frame| frame.map_data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A chunk of a body. The connection consumes it as fast as the client reads.
#[derive(Debug)]
pub(crate) struct Chunk {
    bytes: Bytes,
    /// Boxed because few chunks are counted, and all are moved from queue to queue.
    answer: Option<Box<UnreadResponse>>,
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
        if let Some(answer) = &self.answer {
            answer.take(count);
        }
    }
}
