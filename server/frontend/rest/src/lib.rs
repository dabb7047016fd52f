//! etcd's JSON gateway: REST paths over the gRPC services of the same process.
//!
//! Owns: the paths, etcd's JSON format of messages, the error texts of Go's JSON libraries, the mapping of gRPC codes
//! to HTTP status codes, streams as lines of JSON, and websockets.
//!
//! Must never know: what a message means, what a caller is permitted to do, or how the services produce responses. It
//! calls them through their whole stack like any client, so all checks and metrics apply.
//!
//! The JSON codec (`scan.rs`, `decode.rs`, `encode.rs`) is our own, because the proto3 JSON of prost-reflect 0.16
//! differs from etcd in these ways:
//!
//! - Requests that etcd accepts would fail: base64 with line breaks, as `base64` prints for long values; integers such
//!   as `"2.0"` and `"1e2"` in strings; enum numbers such as `1.0`.
//! - Requests that etcd rejects would be executed: a duplicate field, such as two `key`s, would be accepted.
//! - Integers above 2^53 that are written with a fraction or an exponent would be rounded silently.
//! - Errors would have serde's texts instead of etcd's, which name the field and the value.
//! - Streams would not escape `<`, `>` and `&` as etcd does, unless serde_json got a custom formatter.
//!
//! prost-reflect also cannot find where a value ends in a body that arrives in chunks, which streams need.
//!
//! Start reading in `paths.rs`, then [`Gateway::call`].

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod decode;
mod encode;
mod error;
mod messages;
mod metadata;
mod paths;
mod requests;
mod response;
mod scan;
mod values;
mod websocket;

use std::{collections::HashMap, sync::Arc, time::Duration};

use axum::{
    Router,
    body::Body,
    extract::{Request, State},
    response::Response,
};
use http::{Method as HttpMethod, StatusCode};
use http_body_util::{BodyExt, Full};
use prost_reflect::{DescriptorPool, MessageDescriptor};
use tokio::{sync::oneshot, time::timeout};
use tonic::Status;
use tower::ServiceExt;

use messages::{Messages, add_grpc_prefix};
use metadata::Metadata;
use requests::{Requests, Values};
use response::StreamedResponse;

pub use error::Error;
pub use metadata::{Forwarded, TIMEOUT_HEADER, parse_timeout};
pub use paths::PATHS;

/// The timeout for receiving the whole body of a request that is not a stream.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);
/// How many times larger the JSON may be than its message, because of field names and base64.
const JSON_SIZE_FACTOR: usize = 2;

/// The gateway. Clones share their state.
#[derive(Clone)]
pub struct Gateway {
    inner: Arc<Inner>,
}

struct Inner {
    services: Router,
    methods: HashMap<&'static str, Method>,
    max_json_bytes: usize,
    body_timeout: Duration,
}

/// The gRPC method of a path.
struct Method {
    /// The gRPC path.
    path: String,
    kind: Kind,
    input: MessageDescriptor,
    output: MessageDescriptor,
}

/// Which sides of a call stream their messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Unary,
    ServerStream,
    Bidi,
}

impl Gateway {
    /// Creates a gateway to services that accept requests of up to `max_message_bytes`.
    ///
    /// # Errors
    /// The .proto files lack the method of a path, which is a bug.
    pub fn new(services: Router, max_message_bytes: usize) -> Result<Self, Error> {
        let pool = DescriptorPool::decode(proto::DESCRIPTORS).map_err(Error::Descriptors)?;
        let inner = Arc::new(Inner {
            services,
            methods: paths::methods(&pool)?,
            max_json_bytes: max_message_bytes.saturating_mul(JSON_SIZE_FACTOR),
            body_timeout: BODY_TIMEOUT,
        });
        Ok(Self { inner })
    }

    /// Serves paths under `/v3/`, and under the older `/v3beta/`.
    pub fn router(self) -> Router {
        let handler = || axum::routing::any(serve);
        Router::new()
            .route("/v3/", handler())
            .route("/v3/{*rest}", handler())
            .route("/v3beta/", handler())
            .route("/v3beta/{*rest}", handler())
            .with_state(self)
    }

    /// Serves one request. With `discard_trailing_bytes`, the body is read to its end after the first JSON value, as in
    /// etcd. Pass `false` for a body that never ends.
    pub(crate) async fn call(&self, request: Request, discard_trailing_bytes: bool) -> Response {
        let path = request.uri().path();
        let method = match path.strip_prefix("/v3beta/") {
            Some(rest) => self.inner.methods.get(format!("/v3/{rest}").as_str()),
            None => self.inner.methods.get(path),
        };
        let Some(method) = method else {
            return response::error_response(&Status::not_found("Not Found"));
        };
        if request.method() != HttpMethod::POST {
            return response::error_response(&Status::unimplemented("Method Not Allowed"));
        }

        let (parts, body) = request.into_parts();
        let mut metadata = match Metadata::from_headers(&parts.headers) {
            Ok(metadata) => metadata,
            Err(status) => return response::error_response(&status),
        };
        metadata.forwarded = Forwarded(parts.extensions);

        let connection = metadata.forwarded.0.get::<Arc<budget::Connection>>();
        let arriving = connection.map(|connection| connection.begin_request());
        let values = Values::new(body, self.inner.max_json_bytes, arriving);
        match method.kind {
            Kind::Unary | Kind::ServerStream => {
                let message = match self
                    .read_message(method, values, discard_trailing_bytes)
                    .await
                {
                    Ok(message) => message,
                    Err(error_response) => return error_response,
                };
                let request = metadata.request(&method.path, Full::new(add_grpc_prefix(&message)));
                match method.kind {
                    Kind::Unary => {
                        self.call_unary(method, request, metadata.call_timeout)
                            .await
                    }
                    _ => {
                        // The only request is already decoded, so no later decoding error can occur.
                        self.call_stream(method, request, metadata.call_timeout, None)
                            .await
                    }
                }
            }
            Kind::Bidi => {
                // Requests are decoded while the call runs. This channel carries a decoding error to the response.
                let (error_sender, request_error_receiver) = oneshot::channel();
                let requests = Requests::new(values, method.input.clone(), error_sender);
                let request = metadata.request(&method.path, requests);
                self.call_stream(
                    method,
                    request,
                    metadata.call_timeout,
                    Some(request_error_receiver),
                )
                .await
            }
        }
    }

    /// Decodes the first value of a body. An empty body is an empty message.
    async fn read_message(
        &self,
        method: &Method,
        mut values: Values,
        discard_trailing_bytes: bool,
    ) -> Result<Vec<u8>, Response> {
        let read_and_decode = async {
            let value = std::future::poll_fn(|cx| values.poll_next(cx)).await?;

            // Discard the rest of the body, up to the size limit.
            let mut remaining = self.inner.max_json_bytes;
            while discard_trailing_bytes && let Some(Ok(frame)) = values.body.frame().await {
                let length = frame.data_ref().map_or(0, |data| data.len());
                remaining = match remaining.checked_sub(length) {
                    Some(remaining) => remaining,
                    None => break,
                };
            }

            match value {
                Some(value) => decode::json_to_protobuf(&value, &method.input),
                None => Ok(Vec::new()),
            }
        };

        match timeout(self.inner.body_timeout, read_and_decode).await {
            Ok(result) => result.map_err(|error| response::error_response(&error.status())),
            Err(_) => {
                let status = Status::deadline_exceeded(format!(
                    "the request's body was not received within {} s; send it without pauses",
                    BODY_TIMEOUT.as_secs()
                ));
                let mut response = response::error_response(&status);
                *response.status_mut() = StatusCode::REQUEST_TIMEOUT;
                Err(response)
            }
        }
    }

    async fn call_unary(
        &self,
        method: &Method,
        request: http::Request<Body>,
        call_timeout: Option<Duration>,
    ) -> Response {
        let call = async {
            let mut messages = self.call_services(request).await?;
            let message = messages
                .next()
                .await
                .unwrap_or_else(|| Err(no_response_status()))?;
            // The status after the message decides whether the call succeeded.
            match messages.next().await {
                None => Ok(message),
                Some(Err(status)) => Err(status),
                Some(Ok(_)) => Err(Status::internal("more than one answer")),
            }
        };
        match with_timeout(call_timeout, call).await {
            Ok(message) => response::success_response(&method.output, message),
            Err(status) => response::error_response(&status),
        }
    }

    /// Runs a streaming call. The response starts with the first message, so an earlier failure sets the HTTP status.
    async fn call_stream(
        &self,
        method: &Method,
        request: http::Request<Body>,
        call_timeout: Option<Duration>,
        request_error_receiver: Option<oneshot::Receiver<Error>>,
    ) -> Response {
        match with_timeout(call_timeout, self.call_services(request)).await {
            Ok(messages) => {
                let stream = StreamedResponse::new(
                    messages,
                    method.output.clone(),
                    request_error_receiver,
                    call_timeout,
                );
                stream.into_response().await
            }
            Err(status) => response::error_response(&status),
        }
    }

    /// Sends a request to the services and returns the response messages.
    async fn call_services(&self, request: http::Request<Body>) -> Result<Messages, Status> {
        let services = self.inner.services.clone();
        let response = services
            .oneshot(request)
            .await
            .unwrap_or_else(|never| match never {});
        Messages::from_response(response)
    }
}

async fn serve(State(gateway): State<Gateway>, request: Request) -> Response {
    if websocket::is_requested(&request) {
        websocket::serve(gateway, request).await
    } else {
        let discard_trailing_bytes = true;
        gateway.call(request, discard_trailing_bytes).await
    }
}

async fn with_timeout<T>(
    call_timeout: Option<Duration>,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    match call_timeout {
        None => call.await,
        Some(call_timeout) => match timeout(call_timeout, call).await {
            Ok(result) => result,
            Err(_) => Err(deadline_exceeded()),
        },
    }
}

/// The status of a call that exceeded its deadline.
fn deadline_exceeded() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}

fn no_response_status() -> Status {
    Status::internal("the call ended without an answer")
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    const MAX_MESSAGE_BYTES: usize = 1000;
    const DISCARD_TRAILING_BYTES: bool = true;

    /// The status code and the whole body of a response.
    async fn status_and_body(response: Response) -> (u16, String) {
        let status = response.status().as_u16();
        let body = response.into_body().collect().await.unwrap().to_bytes();
        (status, String::from_utf8(body.to_vec()).unwrap())
    }

    #[tokio::test]
    async fn slow_body_times_out() {
        let mut gateway = Gateway::new(Router::new(), MAX_MESSAGE_BYTES).unwrap();
        let inner = Arc::get_mut(&mut gateway.inner).unwrap();
        inner.body_timeout = Duration::from_millis(20);
        // The body begins a JSON object and never continues.
        let first_chunk =
            futures::stream::iter([Ok::<_, std::io::Error>(Bytes::from_static(b"{"))]);
        let endless = futures::StreamExt::chain(first_chunk, futures::stream::pending());
        let request = Request::post("/v3/kv/range").body(Body::from_stream(endless));
        let (status, body) =
            status_and_body(gateway.call(request.unwrap(), DISCARD_TRAILING_BYTES).await).await;
        assert_eq!(status, 408, "{body}");
        // The message always names the production timeout.
        assert!(body.contains("was not received within 60 s"), "{body}");
    }

    #[tokio::test]
    async fn error_trailer_after_message_fails_call() {
        let respond = async || {
            // A `WatchResponse` with the ID 1, in chunks of two bytes. The status Unavailable (14) follows.
            let message = add_grpc_prefix(b"\x10\x01");
            let pieces: Vec<_> = message
                .chunks(2)
                .map(Bytes::copy_from_slice)
                .map(|piece| Ok(http_body::Frame::data(piece)))
                .collect();
            let mut trailers = http::HeaderMap::new();
            trailers.insert("grpc-status", 14.into());
            trailers.insert("grpc-message", "no%20leader".parse().unwrap());
            let last = [Ok::<_, std::io::Error>(http_body::Frame::trailers(
                trailers,
            ))];
            let frames = futures::stream::iter(pieces.into_iter().chain(last));
            Response::new(Body::new(http_body_util::StreamBody::new(frames)))
        };

        let services = Router::new()
            .route("/etcdserverpb.KV/Txn", axum::routing::post(respond))
            .route("/etcdserverpb.Watch/Watch", axum::routing::post(respond));
        let gateway = Gateway::new(services, MAX_MESSAGE_BYTES).unwrap();

        // A unary call discards the message and fails as a whole.
        let request = Request::post("/v3/kv/txn").body(Body::empty()).unwrap();
        let (status, body) =
            status_and_body(gateway.call(request, DISCARD_TRAILING_BYTES).await).await;
        assert_eq!(
            (status, body.as_str()),
            (503, r#"{"code":14,"message":"no leader"}"#)
        );

        // A stream has already sent 200 with the message, so the error becomes its last line.
        let request = Request::post("/v3/watch").body(Body::empty()).unwrap();
        let (status, body) =
            status_and_body(gateway.call(request, DISCARD_TRAILING_BYTES).await).await;
        let lines = "{\"result\":{\"watch_id\":\"1\"}}\n\
                     {\"error\":{\"code\":14,\"message\":\"no leader\"}}\n";
        assert_eq!((status, body.as_str()), (200, lines));
    }
}
