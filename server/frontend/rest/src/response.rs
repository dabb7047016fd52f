//! JSON responses: one message, a stream of lines, or an error. The JSON gateway maps gRPC errors to HTTP status codes
//! here.

use std::{
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use axum::{body::Body, response::Response};
use bytes::Bytes;
use http::{HeaderName, HeaderValue, StatusCode, header};
use http_body::{Body as HttpBody, Frame};
use prost_reflect::{DynamicMessage, MessageDescriptor};
use tokio::{
    sync::oneshot,
    time::{Sleep, sleep},
};
use tonic::{Code, Status};
use tonic_types::StatusExt;

use crate::{Error, deadline_exceeded, encode::Encoder, messages::Messages};

const JSON: HeaderValue = HeaderValue::from_static("application/json");
/// grpc-gateway copies the gRPC response's content type into this header, so Cairn does too.
const CONTENT_TYPE_METADATA: HeaderName = HeaderName::from_static("grpc-metadata-content-type");
const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");
/// The status code of nginx and grpc-gateway for a client that has disconnected.
const CLIENT_CLOSED_REQUEST: u16 = 499;

/// The response of a successful call.
pub(crate) fn success_response(descriptor: &MessageDescriptor, message: Bytes) -> Response {
    let escapes_html = false;
    let mut encoder = Encoder::new(escapes_html);
    match DynamicMessage::decode(descriptor.clone(), message) {
        Ok(message) => encoder.write_message(&message),
        Err(error) => return error_response(&Status::internal(error.to_string())),
    }
    let mut response = json_response(StatusCode::OK, encoder.out);
    response.headers_mut().insert(CONTENT_TYPE_METADATA, GRPC);
    response
}

/// The response of a failed call.
pub(crate) fn error_response(status: &Status) -> Response {
    let escapes_html = false;
    let mut encoder = Encoder::new(escapes_html);
    write_status(&mut encoder, status);
    let mut response = json_response(http_code(status.code()), encoder.out);
    add_retry_after(&mut response, status);
    if status.code() == Code::Unauthenticated
        && let Ok(message) = HeaderValue::from_str(status.message())
    {
        let headers = response.headers_mut();
        headers.insert(header::WWW_AUTHENTICATE, message);
    }
    response
}

/// Adds `Retry-After` if the status has a retry delay, rounded up to whole seconds.
fn add_retry_after(response: &mut Response, status: &Status) {
    if let Some(wait) = retry_delay(status) {
        let seconds = (wait.as_secs_f64().ceil() as u64).max(1);
        response
            .headers_mut()
            .insert(header::RETRY_AFTER, seconds.into());
    }
}

fn retry_delay(status: &Status) -> Option<Duration> {
    status.get_details_retry_info()?.retry_delay
}

fn json_response(code: StatusCode, text: String) -> Response {
    let mut response = Response::new(Body::from(text));
    *response.status_mut() = code;
    response.headers_mut().insert(header::CONTENT_TYPE, JSON);
    response
}

/// Writes google.rpc.Status as JSON. Only the errors of Cairn's limits have details.
fn write_status(encoder: &mut Encoder, status: &Status) {
    encoder.out.push('{');
    encoder.write_name("code");
    encoder.out += &(status.code() as i32).to_string();
    if !status.message().is_empty() {
        encoder.out.push(',');
        encoder.write_name("message");
        encoder.write_string(status.message());
    }
    let failure = status.get_details_quota_failure();
    if let Some(violation) = failure
        .as_ref()
        .and_then(|failure| failure.violations.first())
    {
        encoder.out +=
            r#","details":[{"@type":"type.googleapis.com/google.rpc.QuotaFailure","violations":[{"#;
        encoder.write_name("subject");
        encoder.write_string(&violation.subject);
        encoder.out.push(',');
        encoder.write_name("description");
        encoder.write_string(&violation.description);
        encoder.out += "}]}";
        if let Some(wait) = retry_delay(status) {
            encoder.out += r#",{"@type":"type.googleapis.com/google.rpc.RetryInfo","retryDelay":"#;
            encoder.out += &format!("\"{:.3}s\"}}", wait.as_secs_f64());
        }
        encoder.out.push(']');
    }
    encoder.out.push('}');
}

/// The error line that ends a stream.
fn error_line(status: &Status) -> Bytes {
    let escapes_html = true;
    let mut encoder = Encoder::new(escapes_html);
    encoder.out.push('{');
    encoder.write_name("error");
    write_status(&mut encoder, status);
    encoder.out += "}\n";
    Bytes::from(encoder.out)
}

/// Maps a gRPC code to an HTTP status code, as grpc-gateway does.
fn http_code(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::Cancelled => {
            StatusCode::from_u16(CLIENT_CLOSED_REQUEST).unwrap_or(StatusCode::REQUEST_TIMEOUT)
        }
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => {
            StatusCode::BAD_REQUEST
        }
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

/// A streaming response: one line of JSON for each message, sent as it arrives. Dropping it ends the call.
pub(crate) struct StreamedResponse {
    messages: Messages,
    descriptor: MessageDescriptor,
    /// Receives the error if one of the stream's requests cannot be decoded.
    request_error_receiver: Option<oneshot::Receiver<Error>>,
    deadline: Option<Pin<Box<Sleep>>>,
    /// The first line, which was read before the response began.
    first_line: Option<Bytes>,
    has_ended: bool,
}

impl StreamedResponse {
    pub fn new(
        messages: Messages,
        descriptor: MessageDescriptor,
        request_error_receiver: Option<oneshot::Receiver<Error>>,
        call_timeout: Option<Duration>,
    ) -> Self {
        Self {
            messages,
            descriptor,
            request_error_receiver,
            deadline: call_timeout.map(|duration| Box::pin(sleep(duration))),
            first_line: None,
            has_ended: false,
        }
    }

    /// Waits for the first line, which determines the HTTP status code.
    pub async fn into_response(mut self) -> Response {
        let first_line = std::future::poll_fn(|cx| self.poll_line(cx)).await;
        let mut response = match first_line {
            Some(Ok(line)) => {
                self.first_line = Some(line);
                let mut response = json_response(StatusCode::OK, String::new());
                response.headers_mut().insert(CONTENT_TYPE_METADATA, GRPC);
                response
            }
            Some(Err(status)) => {
                let mut response = json_response(http_code(status.code()), String::new());
                *response.body_mut() = Body::from(error_line(&status));
                add_retry_after(&mut response, &status);
                return response;
            }
            None => Response::default(),
        };
        *response.body_mut() = Body::new(self);
        response
    }

    /// Polls for the next line. Fails if the call fails, a request cannot be decoded, or the deadline passes.
    fn poll_line(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        if let Poll::Ready(message) = self.messages.poll_next(cx) {
            // If an invalid request ended the stream, report that error.
            let request_error = self
                .request_error_receiver
                .as_mut()
                .and_then(|receiver| receiver.try_recv().ok());
            return Poll::Ready(match (message, request_error) {
                (Some(message), _) => Some(message.and_then(|message| self.encode_line(message))),
                (None, Some(error)) => Some(Err(status_for_invalid_request(&error))),
                (None, None) => None,
            });
        }
        // No response is ready, so check whether a decoding error or the deadline ends the stream.
        if let Some(receiver) = &mut self.request_error_receiver
            && let Poll::Ready(received) = Pin::new(receiver).poll(cx)
        {
            self.request_error_receiver = None;
            if let Ok(error) = received {
                return Poll::Ready(Some(Err(status_for_invalid_request(&error))));
            }
        }
        if let Some(deadline) = &mut self.deadline
            && deadline.as_mut().poll(cx).is_ready()
        {
            return Poll::Ready(Some(Err(deadline_exceeded())));
        }
        Poll::Pending
    }

    /// Encodes a response message as the line `{"result":...}`.
    fn encode_line(&self, message: Bytes) -> Result<Bytes, Status> {
        let message = DynamicMessage::decode(self.descriptor.clone(), message)
            .map_err(|error| Status::internal(error.to_string()))?;
        // Like etcd, escape HTML characters only in streams.
        let escapes_html = true;
        let mut encoder = Encoder::new(escapes_html);
        encoder.out.push('{');
        encoder.write_name("result");
        encoder.write_message(&message);
        encoder.out += "}\n";
        Ok(Bytes::from(encoder.out))
    }
}

fn status_for_invalid_request(error: &Error) -> Status {
    let status = error.status();
    let message = format!("Failed to decode request: {}", status.message());
    Status::new(status.code(), message)
}

impl HttpBody for StreamedResponse {
    type Data = Bytes;
    type Error = std::convert::Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        if let Some(first_line) = self.first_line.take() {
            return Poll::Ready(Some(Ok(Frame::data(first_line))));
        }
        if self.has_ended {
            return Poll::Ready(None);
        }
        self.poll_line(cx).map(|line| {
            let line = match line? {
                Ok(line) => line,
                Err(status) => {
                    self.has_ended = true;
                    error_line(&status)
                }
            };
            Some(Ok(Frame::data(line)))
        })
    }
}
