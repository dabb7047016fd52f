//! The span of a gRPC call, as OpenTelemetry's Go library for gRPC servers creates it: name, attributes, parent and
//! outcome.

use std::{net::SocketAddr, path::Path, sync::Arc};

use http::{HeaderMap, Request};
use opentelemetry::{
    Context, KeyValue,
    propagation::{Extractor, TextMapPropagator},
    trace::{SpanKind, Status, TraceContextExt, Tracer as _, TracerProvider},
};
use opentelemetry_sdk::{
    propagation::TraceContextPropagator,
    trace::{SdkTracer, SdkTracerProvider},
};

use crate::{
    Span,
    span::{self, ChildTracer},
};

/// The instrumentation scopes of spans have etcd's names, because users search for spans by them.
const CALL_SCOPE: &str =
    "go.opentelemetry.io/contrib/instrumentation/google.golang.org/grpc/otelgrpc";
const CHILD_SCOPE: &str = "go.etcd.io/etcd";

/// (name in spans, whether it is a server error) for each gRPC code. The index is the number of the code.
const CODES: [(&str, bool); 17] = [
    ("OK", false),
    ("CANCELLED", false),
    ("UNKNOWN", true),
    ("INVALID_ARGUMENT", false),
    ("DEADLINE_EXCEEDED", true),
    ("NOT_FOUND", false),
    ("ALREADY_EXISTS", false),
    ("PERMISSION_DENIED", false),
    ("RESOURCE_EXHAUSTED", false),
    ("FAILED_PRECONDITION", false),
    ("ABORTED", false),
    ("OUT_OF_RANGE", false),
    // (name in spans, whether it is a server error)
    ("UNIMPLEMENTED", true),
    ("INTERNAL", true),
    ("UNAVAILABLE", true),
    ("DATA_LOSS", true),
    ("UNAUTHENTICATED", false),
];

/// The address that a client connected to. The listener puts it into the request's extensions, if tracing is enabled.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalAddress {
    host: Arc<str>,
    port: Option<u16>,
}

impl From<SocketAddr> for LocalAddress {
    fn from(address: SocketAddr) -> Self {
        Self {
            host: address.ip().to_string().into(),
            port: Some(address.port()),
        }
    }
}

/// The address of a unix socket. etcd names its sockets like `host:port` and reports that suffix as a port, so Cairn
/// does too.
impl From<&Path> for LocalAddress {
    fn from(path: &Path) -> Self {
        let text = path.to_string_lossy();
        let host_and_port = text
            .rsplit_once(':')
            .and_then(|(host, port)| Some((host, port.parse().ok()?)));
        let (host, port) = match host_and_port {
            Some((host, port)) => (host, Some(port)),
            None => (&*text, None),
        };
        Self {
            host: host.into(),
            port,
        }
    }
}

/// Creates spans for calls. Clones are cheap.
#[derive(Clone, Debug)]
pub struct Tracer {
    /// Creates the span of the call itself.
    call_tracer: SdkTracer,
    /// Creates the child spans within a call.
    child_tracer: SdkTracer,
}

impl Tracer {
    pub(crate) fn new(provider: &SdkTracerProvider) -> Self {
        // Child spans are skipped by a global flag until the first tracer exists.
        span::enable();
        Self {
            call_tracer: provider.tracer(CALL_SCOPE),
            child_tracer: provider.tracer(CHILD_SCOPE),
        }
    }

    /// Starts the span of a gRPC call; `None` if it is not sampled.
    pub fn call<B>(&self, request: &Request<B>) -> Option<Call> {
        // The client's span, if the request has a `traceparent` header.
        let parent = TraceContextPropagator::new()
            .extract_with_context(&Context::new(), &Headers(request.headers()));
        let method = request.uri().path().trim_start_matches('/').to_owned();
        let mut attributes = vec![
            KeyValue::new("rpc.method", method.clone()),
            KeyValue::new("rpc.system.name", "grpc"),
        ];
        if let Some(local) = request.extensions().get::<LocalAddress>() {
            attributes.push(KeyValue::new("server.address", Arc::clone(&local.host)));
            if let Some(port) = local.port {
                attributes.push(KeyValue::new("server.port", i64::from(port)));
            }
        }
        let span = self
            .call_tracer
            .span_builder(method)
            .with_kind(SpanKind::Server)
            .with_attributes(attributes);
        let span = self.call_tracer.build_with_context(span, &parent);
        let context = Context::new().with_span(span);
        // Child spans of an unsampled call are not sampled either, so it needs no context.
        let is_sampled = context.span().span_context().is_sampled();
        is_sampled.then(|| Call(context.with_value(ChildTracer(self.child_tracer.clone()))))
    }
}

/// A sampled call in progress.
#[derive(Debug)]
pub struct Call(Context);

impl Call {
    /// The call's own span, as the parent for work done in it.
    pub fn own_span(&self) -> Span {
        Span::from_context(self.0.clone())
    }

    /// Marks the span as failed if the gRPC code is a server error. A client's mistake is no failure of the span.
    pub fn record_status(&self, code: usize, message: &str) {
        let (_, is_server_error) = describe_code(code);
        if is_server_error {
            self.0.span().set_status(Status::error(message.to_owned()));
        }
    }

    /// Ends the span, and records the gRPC code of the response.
    pub fn end(&self, code: usize) {
        let span = self.0.span();
        let (name, _) = describe_code(code);
        span.set_attribute(KeyValue::new("rpc.response.status_code", name));
        span.end();
    }
}

/// Returns the name of a gRPC code, and whether it is a server error.
fn describe_code(code: usize) -> (&'static str, bool) {
    const UNKNOWN: usize = 2;
    CODES.get(code).copied().unwrap_or(CODES[UNKNOWN])
}

/// Reads the trace context from a call's headers.
struct Headers<'a>(&'a HeaderMap);

impl Extractor for Headers<'_> {
    fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key)?.to_str().ok()
    }

    fn keys(&self) -> Vec<&str> {
        self.0.keys().map(http::HeaderName::as_str).collect()
    }
}
