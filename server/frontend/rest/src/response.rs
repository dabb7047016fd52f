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
/// grpc-gateway exposes the headers of its gRPC call; this is the only one.
const METADATA: HeaderName = HeaderName::from_static("grpc-metadata-content-type");
const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");
/// The status code of nginx and grpc-gateway for a client that has disconnected.
const CLIENT_CLOSED_REQUEST: u16 = 499;

/// The response of a successful call.
pub(crate) fn message(descriptor: &MessageDescriptor, message: Bytes) -> Response {
    let mut encoder = Encoder::new(false);
    match DynamicMessage::decode(descriptor.clone(), message) {
        Ok(message) => encoder.message(&message),
        Err(error) => return error_response(&Status::internal(error.to_string())),
    }
    let mut response = json(StatusCode::OK, encoder.out);
    response.headers_mut().insert(METADATA, GRPC);
    response
}

/// The response of a failed call.
pub(crate) fn error_response(status: &Status) -> Response {
    let mut encoder = Encoder::new(false);
    write_status(&mut encoder, status);
    let mut response = json(http_code(status.code()), encoder.out);
    add_retry_after(&mut response, status);
    if status.code() == Code::Unauthenticated
        && let Ok(message) = HeaderValue::from_str(status.message())
    {
        let headers = response.headers_mut();
        headers.insert(header::WWW_AUTHENTICATE, message);
    }
    response
}

/// Adds the time to wait, if the status has one. The header has whole seconds.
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

fn json(code: StatusCode, text: String) -> Response {
    let mut response = Response::new(Body::from(text));
    *response.status_mut() = code;
    response.headers_mut().insert(header::CONTENT_TYPE, JSON);
    response
}

/// Writes google.rpc.Status as JSON. Only the errors of Cairn's limits have details.
fn write_status(encoder: &mut Encoder, status: &Status) {
    encoder.out.push('{');
    encoder.name("code");
    encoder.out += &(status.code() as i32).to_string();
    if !status.message().is_empty() {
        encoder.out.push(',');
        encoder.name("message");
        encoder.text(status.message());
    }
    let failure = status.get_details_quota_failure();
    if let Some(violation) = failure
        .as_ref()
        .and_then(|failure| failure.violations.first())
    {
        encoder.out +=
            r#","details":[{"@type":"type.googleapis.com/google.rpc.QuotaFailure","violations":[{"#;
        encoder.name("subject");
        encoder.text(&violation.subject);
        encoder.out.push(',');
        encoder.name("description");
        encoder.text(&violation.description);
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
    let mut encoder = Encoder::new(true);
    encoder.out.push('{');
    encoder.name("error");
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
    /// Receives the error of an invalid request.
    request_error: Option<oneshot::Receiver<Error>>,
    deadline: Option<Pin<Box<Sleep>>>,
    /// The first line, which was read before the response began.
    first_line: Option<Bytes>,
    has_ended: bool,
}

impl StreamedResponse {
    pub fn new(
        messages: Messages,
        descriptor: MessageDescriptor,
        request_error: Option<oneshot::Receiver<Error>>,
        deadline: Option<Duration>,
    ) -> Self {
        Self {
            messages,
            descriptor,
            request_error,
            deadline: deadline.map(|deadline| Box::pin(sleep(deadline))),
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
                let mut response = json(StatusCode::OK, String::new());
                response.headers_mut().insert(METADATA, GRPC);
                response
            }
            Some(Err(status)) => {
                let mut response = json(http_code(status.code()), String::new());
                *response.body_mut() = Body::from(error_line(&status));
                add_retry_after(&mut response, &status);
                return response;
            }
            None => Response::default(),
        };
        *response.body_mut() = Body::new(self);
        response
    }

    fn poll_line(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        if let Poll::Ready(line) = self.messages.poll_next(cx) {
            // If an invalid request ended the stream, report that error.
            let request_error = self
                .request_error
                .as_mut()
                .and_then(|request_error| request_error.try_recv().ok());
            return Poll::Ready(match (line, request_error) {
                (Some(message), _) => Some(message.and_then(|message| self.encode_line(message))),
                (None, Some(error)) => Some(Err(decode_error_status(&error))),
                (None, None) => None,
            });
        }
        if let Some(request_error) = &mut self.request_error
            && let Poll::Ready(request_error) = Pin::new(request_error).poll(cx)
        {
            self.request_error = None;
            if let Ok(error) = request_error {
                return Poll::Ready(Some(Err(decode_error_status(&error))));
            }
        }
        if let Some(deadline) = &mut self.deadline
            && deadline.as_mut().poll(cx).is_ready()
        {
            return Poll::Ready(Some(Err(deadline_exceeded())));
        }
        Poll::Pending
    }

    fn encode_line(&self, message: Bytes) -> Result<Bytes, Status> {
        let message = DynamicMessage::decode(self.descriptor.clone(), message)
            .map_err(|error| Status::internal(error.to_string()))?;
        let mut encoder = Encoder::new(true);
        encoder.out.push('{');
        encoder.name("result");
        encoder.message(&message);
        encoder.out += "}\n";
        Ok(Bytes::from(encoder.out))
    }
}

fn decode_error_status(error: &Error) -> Status {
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
