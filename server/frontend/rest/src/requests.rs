//! The requests of a call: decodes the JSON values of a body into messages as they arrive.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use axum::body::Body;
use budget::{ArrivingRequest, Exhausted};
use bytes::Bytes;
use http_body::{Body as HttpBody, Frame};
use prost_reflect::MessageDescriptor;
use tokio::sync::oneshot;

use crate::{Error, decode, messages::add_grpc_prefix, values::JsonSplitter};

/// The JSON values of a body.
pub(crate) struct Values {
    pub body: Body,
    splitter: JsonSplitter,
    /// Counts the value that is arriving, or was returned last.
    arriving: Option<ArrivingRequest>,
    has_ended: bool,
}

impl Values {
    pub fn new(body: Body, max_json_bytes: usize, arriving: Option<ArrivingRequest>) -> Self {
        Self {
            body,
            splitter: JsonSplitter::new(max_json_bytes),
            arriving,
            has_ended: false,
        }
    }

    /// Polls for the next complete JSON value; `None` at the end of the body.
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Error>> {
        while !self.has_ended {
            if let Some(value) = self.splitter.next()? {
                return Poll::Ready(Ok(Some(value)));
            }
            match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        if let Some(arriving) = &mut self.arriving {
                            arriving.add(data.len()).map_err(|_| Error::Refused)?;
                        }
                        self.splitter.push(data);
                    }
                }
                Some(Err(error)) if Exhausted::has_caused(&error) => {
                    return Poll::Ready(Err(Error::Refused));
                }
                // The client disconnected, or its body is truncated.
                Some(Err(_)) => {
                    return Poll::Ready(Err(Error::Syntax("unexpected EOF".to_owned())));
                }
                None => {
                    self.has_ended = true;
                    return Poll::Ready(self.splitter.finish());
                }
            }
        }
        Poll::Ready(Ok(None))
    }
}

/// A gRPC body that is converted from a JSON body.
pub(crate) struct Requests {
    values: Values,
    request_type: MessageDescriptor,
    /// Reports the first invalid JSON value to the response. Nothing after that value is read.
    error_sender: Option<oneshot::Sender<Error>>,
}

impl Requests {
    pub fn new(
        values: Values,
        request_type: MessageDescriptor,
        error_sender: oneshot::Sender<Error>,
    ) -> Self {
        Self {
            values,
            request_type,
            error_sender: Some(error_sender),
        }
    }
}

impl HttpBody for Requests {
    type Data = Bytes;
    type Error = std::convert::Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let message = match ready!(self.values.poll_next(cx)) {
            Ok(None) => return Poll::Ready(None),
            Ok(Some(value)) => decode::json_to_protobuf(&value, &self.request_type),
            Err(error) => Err(error),
        };
        let arriving = self.values.arriving.as_mut();
        let kept = arriving.map_or(Ok(()), ArrivingRequest::finish_in_stream);
        match kept.map_err(|_| Error::Refused).and(message) {
            Ok(message) => Poll::Ready(Some(Ok(Frame::data(add_grpc_prefix(&message))))),
            Err(error) => {
                // End the request stream normally, and report the error through the response.
                self.values.has_ended = true;
                if let Some(error_sender) = self.error_sender.take() {
                    // The send fails only if the call has ended.
                    let _ = error_sender.send(error);
                }
                Poll::Ready(None)
            }
        }
    }
}
