//! gRPC framing: the messages in a body, and the call's final status.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use axum::body::Body;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use http::{HeaderMap, Response};
use http_body::Body as HttpBody;
use tonic::{Code, Status};

/// Length of a gRPC message's prefix: the compression flag and the length.
const PREFIX_BYTES: usize = 5;

/// Frames a message for gRPC by adding its prefix.
pub(crate) fn add_grpc_prefix(message: &[u8]) -> Bytes {
    let mut frame = BytesMut::with_capacity(PREFIX_BYTES + message.len());
    frame.put_u8(0); // The message is not compressed.
    // The body limit is far below `u32::MAX`.
    frame.put_u32(message.len() as u32);
    frame.put_slice(message);
    frame.freeze()
}

/// The response messages of a call.
pub(crate) struct Messages {
    body: Body,
    buffer: BytesMut,
    has_ended: bool,
}

impl Messages {
    /// Starts reading the messages of a gRPC response.
    ///
    /// # Errors
    /// The call failed before it sent any message.
    pub fn from_response(response: Response<Body>) -> Result<Self, Status> {
        let (parts, body) = response.into_parts();
        if let Some(status) = final_status(&parts.headers) {
            status?;
            // A successful status in the headers means that the response has no messages.
            return Ok(Self {
                body: Body::empty(),
                buffer: BytesMut::new(),
                has_ended: true,
            });
        }
        Ok(Self {
            body,
            buffer: BytesMut::new(),
            has_ended: false,
        })
    }

    /// The next message or the call's error; `None` after a successful end.
    pub async fn next(&mut self) -> Option<Result<Bytes, Status>> {
        std::future::poll_fn(|cx| self.poll_next(cx)).await
    }

    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        loop {
            if let Some(message) = self.take_message() {
                return Poll::Ready(Some(Ok(message)));
            }
            if self.has_ended {
                return Poll::Ready(None);
            }
            match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) if self.buffer.is_empty() => self.buffer = data.into(),
                    Ok(data) => self.buffer.extend_from_slice(&data),
                    Err(frame) => {
                        // A frame without data holds the trailers, which end the call.
                        let trailers = frame.into_trailers().unwrap_or_default();
                        self.has_ended = true;
                        if let Some(Err(status)) = final_status(&trailers) {
                            return Poll::Ready(Some(Err(status)));
                        }
                    }
                },
                Some(Err(error)) => {
                    self.has_ended = true;
                    return Poll::Ready(Some(Err(Status::internal(error.to_string()))));
                }
                None => self.has_ended = true,
            }
        }
    }

    /// Removes the first message from the buffer, if it is complete.
    fn take_message(&mut self) -> Option<Bytes> {
        let [_compression_flag, length_bytes @ ..] = *self.buffer.first_chunk::<PREFIX_BYTES>()?;
        let length = u32::from_be_bytes(length_bytes) as usize;
        if self.buffer.len() - PREFIX_BYTES < length {
            return None;
        }
        self.buffer.advance(PREFIX_BYTES);
        Some(self.buffer.split_to(length).freeze())
    }
}

/// The call's final status, if these headers or trailers have one.
fn final_status(headers: &HeaderMap) -> Option<Result<(), Status>> {
    let status = Status::from_header_map(headers)?;
    Some(match status.code() {
        Code::Ok => Ok(()),
        _ => Err(status),
    })
}
