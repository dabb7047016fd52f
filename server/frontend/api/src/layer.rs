//! The layer in front of all gRPC services. It follows a call from its first byte to its last: metrics, the span, the
//! deadline, and the log of slow calls. `hot.rs` does the same for the calls that bypass it.

use std::{
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll},
};

use axum::{body::Body, extract::State, middleware::Next};
use budget::Budget;
use bytes::Bytes;
use http::{
    HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Version, header::CONTENT_TYPE,
};
use http_body::{Body as HttpBody, Frame, SizeHint};
use spans::Tracer;
use tokio::time::{Sleep, sleep_until};
use tonic::Status;

use crate::{
    Meter, Remote, SlowThresholds, deadline,
    draining::DrainingBody,
    endpoints,
    gate::API_VERSION,
    go_errors, kv,
    messages::Messages,
    meter::MeteredCall,
    methods::{METHODS, UNARY},
    request_body::RequestBody,
    slow::CallTimer,
};

/// The state of the layer.
#[derive(Clone)]
pub(crate) struct Layer {
    pub meter: Arc<Meter>,
    pub budget: Budget,
    pub slow: SlowThresholds,
    /// `None` when tracing is disabled.
    pub tracer: Option<Tracer>,
}

/// Whether a content type is gRPC's, with or without a codec or parameters.
pub(crate) fn is_grpc_type(content_type: &[u8]) -> bool {
    let rest = content_type.strip_prefix(b"application/grpc");
    matches!(rest, Some([] | [b'+' | b';', ..]))
}

/// etcd's response to a request that is no gRPC call. A web page can make a browser send one with `text/plain`, and it
/// has not passed the checks of hosts and origins.
fn refuse_other_protocol<B>(request: &Request<B>) -> Option<Response<Body>> {
    let content_type = request
        .headers()
        .get(CONTENT_TYPE)
        .map(HeaderValue::as_bytes)
        .unwrap_or_default();
    let (code, status) = if !is_grpc_type(content_type) {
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
    *response.status_mut() = code;
    Some(response)
}

/// Runs a call within the layer.
pub(crate) async fn run(
    State(layer): State<Layer>,
    request: Request<Body>,
    next: Next,
) -> Response<Body> {
    let request = request.map(DrainingBody::new);
    if request.version() != Version::HTTP_2 {
        // The request has not passed the host check.
        return endpoints::not_found();
    }
    if let Some(refusal) = refuse_other_protocol(&request) {
        return refusal;
    }

    let path = request.uri().path();
    let Some(method) = layer.meter.method_of(path) else {
        // The service exists: calls to unknown services do not get here.
        let name = path.trim_start_matches('/').split_once('/');
        let (service, method) = name.unwrap_or_default();
        let message = format!("unknown method {method} for service {service}");
        return Status::unimplemented(message).into_http();
    };

    let [timeout, version] = [deadline::TIMEOUT, API_VERSION]
        .map(|name| request.headers().get(name).map(HeaderValue::as_bytes));
    let deadline = timeout.and_then(deadline::parse);
    let is_unary = METHODS[method].2 == UNARY;
    let should_log_slow = is_unary && !kv::SELF_LOGGING.contains(&method);
    let remote = request.extensions().get::<Remote>().copied();
    let meter = Arc::clone(&layer.meter);

    // Created before the call, so that it is dropped and counted if the client disconnects.
    let mut call = Call {
        metered: MeteredCall::begin(meter, method, version, deadline),
        timer: should_log_slow.then(|| CallTimer::start(layer.slow, remote)),
        traced: layer.tracer.and_then(|tracer| tracer.call(&request)),
    };

    let span = call.traced.as_ref().map(spans::Call::own_span);
    let request =
        request.map(|body| Body::new(RequestBody::new(body, layer.meter, method, &layer.budget)));
    let handled = span.unwrap_or_default().run(next.run(request));
    let response = deadline::run_until(deadline, pin!(handled))
        .await
        .unwrap_or_else(Status::into_http);
    let response = go_errors::use_go_error_text(response);

    call.record_outcome(response.headers());
    response.map(|body| {
        Body::new(ResponseBody {
            body,
            deadline_timer: deadline
                .filter(|_| !is_unary)
                .map(|deadline| Box::pin(sleep_until(deadline))),
            call,
            messages: Messages::default(),
        })
    })
}

/// A call in progress.
struct Call {
    metered: MeteredCall,
    /// Set if this layer logs the call when it is slow.
    timer: Option<CallTimer>,
    /// Its span, if it is sampled.
    traced: Option<spans::Call>,
}

impl Call {
    /// Records the outcome from headers or trailers, if they have one.
    fn record_outcome(&mut self, headers: &HeaderMap) {
        let code = headers.get("grpc-status");
        let Some(code) = code.and_then(|code| code.to_str().ok()?.parse().ok()) else {
            return;
        };
        self.metered.set_code(code);
        if let Some(traced) = &self.traced
            && let Some(status) = Status::from_header_map(headers)
        {
            traced.record_status(self.metered.code(), status.message());
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        if let Some(timer) = &self.timer {
            let (service, method, _) = METHODS[self.metered.method()];
            timer.log_method_if_slow(format_args!("/{service}/{method}"));
        }
        if let Some(traced) = &self.traced {
            traced.end(self.metered.code());
        }
    }
}

/// A response's body.
struct ResponseBody {
    body: Body,
    /// Ends the body at the client's deadline.
    deadline_timer: Option<Pin<Box<Sleep>>>,
    call: Call,
    messages: Messages,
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
                let (count, bytes) = self.messages.feed(data);
                self.call.metered.count_sent(count, bytes);
            } else if let Some(trailers) = frame.trailers_ref() {
                self.call.record_outcome(trailers);
            }
        }
        let deadline_timer = self.deadline_timer.as_mut().filter(|_| polled.is_pending());
        if deadline_timer.is_some_and(|deadline_timer| deadline_timer.as_mut().poll(cx).is_ready())
        {
            self.deadline_timer = None;
            // Drop the inner body, which ends the handler.
            self.body = Body::empty();
            let mut trailers = HeaderMap::new();
            let added = deadline::exceeded().add_header(&mut trailers);
            self.call.record_outcome(&trailers);
            return Poll::Ready(added.is_ok().then(|| Ok(Frame::trailers(trailers))));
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
