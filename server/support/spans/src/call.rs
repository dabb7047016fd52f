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
    Part,
    part::{self, ChildTracer},
};

/// The scopes are etcd's, because users search for spans by them.
const CALL_SCOPE: &str =
    "go.opentelemetry.io/contrib/instrumentation/google.golang.org/grpc/otelgrpc";
const CHILD_SCOPE: &str = "go.etcd.io/etcd";

/// The names of gRPC codes in spans, by number, and whether each is a server error.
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
    ("UNIMPLEMENTED", true),
    ("INTERNAL", true),
    ("UNAVAILABLE", true),
    ("DATA_LOSS", true),
    ("UNAUTHENTICATED", false),
];

/// The address that a client connected to. The listener puts it into the request's extensions, if tracing is enabled.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Local {
    host: Arc<str>,
    port: Option<u16>,
}

impl From<SocketAddr> for Local {
    fn from(address: SocketAddr) -> Self {
        Self {
            host: address.ip().to_string().into(),
            port: Some(address.port()),
        }
    }
}

/// A unix socket. As in etcd, whose sockets are named like addresses, a suffix that looks like a port is reported as
/// one.
impl From<&Path> for Local {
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
    calls: SdkTracer,
    children: SdkTracer,
}

impl Tracer {
    pub(crate) fn new(provider: &SdkTracerProvider) -> Self {
        part::enable();
        Self {
            calls: provider.tracer(CALL_SCOPE),
            children: provider.tracer(CHILD_SCOPE),
        }
    }

    /// Starts the span of a gRPC call; `None` if it is not sampled.
    pub fn call<B>(&self, request: &Request<B>) -> Option<Call> {
        let parent = TraceContextPropagator::new()
            .extract_with_context(&Context::new(), &Headers(request.headers()));
        let method = request.uri().path().trim_start_matches('/').to_owned();
        let mut attributes = vec![
            KeyValue::new("rpc.method", method.clone()),
            KeyValue::new("rpc.system.name", "grpc"),
        ];
        if let Some(local) = request.extensions().get::<Local>() {
            attributes.push(KeyValue::new("server.address", Arc::clone(&local.host)));
            let port = local.port.map(i64::from);
            attributes.extend(port.map(|port| KeyValue::new("server.port", port)));
        }
        let span = self
            .calls
            .span_builder(method)
            .with_kind(SpanKind::Server)
            .with_attributes(attributes);
        let span = self.calls.build_with_context(span, &parent);
        let context = Context::new().with_span(span);
        // Child spans of an unsampled call are not sampled either, so it needs no context.
        let is_sampled = context.span().span_context().is_sampled();
        is_sampled.then(|| Call(context.with_value(ChildTracer(self.children.clone()))))
    }
}

/// A sampled call in progress.
#[derive(Debug)]
pub struct Call(Context);

impl Call {
    /// The call's own span, as the parent for work done in it.
    pub fn own_span(&self) -> Part {
        Part::from_context(self.0.clone())
    }

    /// Records the gRPC code and error message of the response.
    pub fn record_status(&self, code: usize, message: &str) {
        let (_, is_server_error) = describe_code(code);
        if is_server_error {
            self.0.span().set_status(Status::error(message.to_owned()));
        }
    }

    /// Ends the span with this code.
    pub fn end(&self, code: usize) {
        let span = self.0.span();
        let (name, _) = describe_code(code);
        span.set_attribute(KeyValue::new("rpc.response.status_code", name));
        span.end();
    }
}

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
