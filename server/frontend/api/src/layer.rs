//! The layer in front of all gRPC services. It follows a call from its first byte to its last: metrics, the span, the
//! deadline, and the log of slow calls. `hot.rs` does the same for the calls that bypass it.

use std::{
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll},
};

use axum::{body::Body, extract::State, middleware::Next};
use budget::{Budget, OpenCall};
use bytes::Bytes;
use futures::future::OptionFuture;
use http::{
    HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Version, header::CONTENT_TYPE,
};
use http_body::{Body as HttpBody, Frame, SizeHint};
use spans::Tracer;
use tokio::time::{Sleep, sleep_until};
use tonic::Status;

use crate::{
    Meter, Remote, SlowThresholds,
    caller::{client_of, connection_of},
    deadline,
    draining::DrainingBody,
    endpoints,
    gate::API_VERSION_KEY,
    go_errors, kv,
    messages::MessageScanner,
    meter::MeteredCall,
    methods::{METHODS, UNARY},
    request_body::{RequestBody, too_many_requests},
    slow::CallTimer,
};

/// What the gRPC middleware needs to count, limit, log and trace calls.
#[derive(Clone)]
pub(crate) struct LayerState {
    pub meter: Arc<Meter>,
    pub budget: Budget,
    pub slow: SlowThresholds,
    /// `None` when tracing is disabled.
    pub tracer: Option<Tracer>,
}

/// Whether a content type is gRPC's, with or without a codec or parameters.
pub(crate) fn is_grpc_type(content_type: &[u8]) -> bool {
    let suffix = content_type.strip_prefix(b"application/grpc");
    matches!(suffix, Some([] | [b'+' | b';', ..]))
}

/// Returns etcd's error response if the request is not a gRPC call. gRPC paths skip the host and origin checks, so they
/// must refuse the `text/plain` requests that a web page can send.
fn refuse_if_not_grpc<B>(request: &Request<B>) -> Option<Response<Body>> {
    let content_type = request
        .headers()
        .get(CONTENT_TYPE)
        .map(HeaderValue::as_bytes)
        .unwrap_or_default();
    let (http_status, status) = if !is_grpc_type(content_type) {
        let found = String::from_utf8_lossy(content_type);
        let message = format!("invalid gRPC request content-type {found:?}");
        (
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            Status::invalid_argument(message),
        )
    } else if request.method() != Method::POST {
        let found = request.method().as_str();
        let message =
            format!("Received a HEADERS frame with :method {found:?} which should be POST");
        (StatusCode::METHOD_NOT_ALLOWED, Status::internal(message))
    } else {
        return None;
    };
    let mut response = status.into_http();
    *response.status_mut() = http_status;
    Some(response)
}

/// Middleware that runs a gRPC call with metrics, tracing, the client's deadline and the slow-request log.
pub(crate) async fn track_call(
    State(layer): State<LayerState>,
    request: Request<Body>,
    next: Next,
) -> Response<Body> {
    let request = request.map(DrainingBody::new);
    if request.version() != Version::HTTP_2 {
        // gRPC paths bypass the host check, so they must not serve HTTP/1 requests, which a web page can send.
        return endpoints::not_found();
    }
    if let Some(refusal) = refuse_if_not_grpc(&request) {
        return refusal;
    }

    let path = request.uri().path();
    let Some(method_index) = layer.meter.find_method_index(path) else {
        // Calls to unknown services do not reach this layer, so only the method is unknown.
        let name = path.trim_start_matches('/').split_once('/');
        let (service, method) = name.unwrap_or_default();
        let message = format!("unknown method {method} for service {service}");
        return Status::unimplemented(message).into_http();
    };

    let [timeout, api_version] = [deadline::TIMEOUT_HEADER, API_VERSION_KEY]
        .map(|name| request.headers().get(name).map(HeaderValue::as_bytes));
    let deadline = timeout.and_then(deadline::from_timeout_header);
    let is_unary = METHODS[method_index].kind == UNARY;
    let should_log_slow = is_unary && !kv::METHODS_WITH_OWN_SLOW_LOG.contains(&method_index);
    let remote = request.extensions().get::<Remote>().copied();
    let meter = Arc::clone(&layer.meter);

    // Created before the call, so that it is dropped and counted if the client disconnects.
    let mut call = TrackedCall {
        metered_call: MeteredCall::begin(meter, method_index, api_version, deadline),
        timer: should_log_slow.then(|| CallTimer::start(layer.slow, remote)),
        trace_span: layer.tracer.and_then(|tracer| tracer.call(&request)),
        open_call: None,
    };
    let connection = connection_of(request.extensions()).cloned();
    let connection = connection.as_ref();
    let opened =
        connection.map(|connection| connection.begin_call(METHODS[method_index].is_lasting()));
    match OptionFuture::from(opened).await.transpose() {
        Ok(open_call) => call.open_call = open_call,
        Err(exhausted) => {
            let refusal: Response<Body> = too_many_requests(exhausted).into_http();
            call.record_outcome(refusal.headers());
            return refusal;
        }
    }
    let arriving = layer.budget.begin_request(client_of(connection));

    let span = call.trace_span.as_ref().map(spans::Call::own_span);
    let request =
        request.map(|body| Body::new(RequestBody::new(body, layer.meter, method_index, arriving)));
    let response_future = span.unwrap_or_default().run(next.run(request));
    let response = deadline::run_until(deadline, pin!(response_future))
        .await
        .unwrap_or_else(Status::into_http);
    let response = go_errors::use_go_error_text(response);

    call.record_outcome(response.headers());
    response.map(|body| {
        Body::new(ResponseBody {
            body,
            // A unary call is complete at this point. Only a stream can still reach its deadline.
            deadline_timer: deadline
                .filter(|_| !is_unary)
                .map(|deadline| Box::pin(sleep_until(deadline))),
            call,
            message_scanner: MessageScanner::default(),
        })
    })
}

/// A call in progress.
struct TrackedCall {
    metered_call: MeteredCall,
    /// Set if this layer logs the call when it is slow.
    timer: Option<CallTimer>,
    /// The call's trace span, if the call is sampled.
    trace_span: Option<spans::Call>,
    /// Counts the call for its client, if the listener has a budget.
    open_call: Option<OpenCall>,
}

impl TrackedCall {
    /// Records the call's gRPC status, if these headers or trailers contain one.
    fn record_outcome(&mut self, headers: &HeaderMap) {
        let code = headers.get("grpc-status");
        let Some(code) = code.and_then(|code| code.to_str().ok()?.parse().ok()) else {
            return;
        };
        self.metered_call.set_code(code);
        if let Some(trace_span) = &self.trace_span
            && let Some(status) = Status::from_header_map(headers)
        {
            trace_span.record_status(self.metered_call.code(), status.message());
        }
    }
}

impl Drop for TrackedCall {
    fn drop(&mut self) {
        if let Some(timer) = &self.timer {
            let row = METHODS[self.metered_call.method_index()];
            let (service, method) = (row.service, row.name);
            timer.log_method_if_slow(format_args!("/{service}/{method}"));
        }
        if let Some(trace_span) = &self.trace_span {
            trace_span.end(self.metered_call.code());
        }
    }
}

/// A response body that counts the messages sent, records the final status, and enforces the client's deadline.
struct ResponseBody {
    body: Body,
    /// Ends the body at the client's deadline.
    deadline_timer: Option<Pin<Box<Sleep>>>,
    call: TrackedCall,
    message_scanner: MessageScanner,
}

impl HttpBody for ResponseBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        if let Poll::Ready(Some(Ok(frame))) = &polled {
            if let Some(data) = frame.data_ref() {
                let (count, bytes) = self.message_scanner.feed(data);
                self.call.metered_call.count_sent(count, bytes);
            } else if let Some(trailers) = frame.trailers_ref() {
                self.call.record_outcome(trailers);
            }
        }
        let is_past_deadline = polled.is_pending()
            && self
                .deadline_timer
                .as_mut()
                .is_some_and(|timer| timer.as_mut().poll(cx).is_ready());
        if is_past_deadline {
            self.deadline_timer = None;
            // Drop the inner body, which ends the handler.
            self.body = Body::empty();
            let mut trailers = HeaderMap::new();
            let encode_result = deadline::exceeded_status().add_header(&mut trailers);
            self.call.record_outcome(&trailers);
            return Poll::Ready(encode_result.is_ok().then(|| Ok(Frame::trailers(trailers))));
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
