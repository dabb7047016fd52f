//! Child spans of a call. The running task knows its current span, so functions need not pass it as an argument. Code
//! outside a sampled call only reads a thread-local variable, or one global flag if tracing is disabled.

use std::{
    borrow::Cow,
    error::Error,
    pin::Pin,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    task::{self, Poll},
};

use http::{HeaderMap, HeaderName, HeaderValue};
use opentelemetry::{
    Context, KeyValue, Value,
    propagation::{Injector, TextMapPropagator},
    trace::{SpanKind, Status, TraceContextExt, Tracer, get_active_span},
};
use opentelemetry_sdk::{propagation::TraceContextPropagator, trace::SdkTracer};
use pin_project_lite::pin_project;

/// Maximum length of a string in a span. Without a limit, long keys would make the export queue too large.
const MAX_TEXT_BYTES: usize = 4096;

/// Whether tracing is enabled in this process. Most processes never enable it, and should pay almost nothing.
static IS_ENABLED: AtomicBool = AtomicBool::new(false);

/// Enables tracing in this process.
pub(crate) fn enable() {
    IS_ENABLED.store(true, Relaxed);
}

fn is_enabled() -> bool {
    IS_ENABLED.load(Relaxed)
}

/// The tracer for child spans, stored in a call's context.
pub(crate) struct ChildTracer(pub SdkTracer);

/// A handle to a span, or a no-op if the trace is not sampled. The span ends when all its handles, and the futures that
/// run in it, are dropped.
#[derive(Clone, Debug, Default)]
#[must_use = "a span ends when it is dropped"]
pub struct Span(Option<Context>);

/// Starts a child of the current span. Without a current span, it returns a no-op and does not call `attributes`.
pub fn start_child<const N: usize>(
    name: &'static str,
    attributes: impl FnOnce() -> [KeyValue; N],
) -> Span {
    start_span(SpanKind::Internal, || (name.into(), attributes()))
}

/// Like [`start_child`], for a request to another process. `describe` returns its name and attributes.
pub fn request<const N: usize>(describe: impl FnOnce() -> (String, [KeyValue; N])) -> Span {
    start_span(SpanKind::Client, || {
        let (name, attributes) = describe();
        (name.into(), attributes)
    })
}

fn start_span<const N: usize>(
    kind: SpanKind,
    describe: impl FnOnce() -> (Cow<'static, str>, [KeyValue; N]),
) -> Span {
    if !is_enabled() {
        return Span::default();
    }
    Span(Context::map_current(|context| {
        // Only the context of a sampled trace has a tracer.
        let ChildTracer(tracer) = context.get()?;
        let (name, attributes) = describe();
        let span = tracer
            .span_builder(name)
            .with_kind(kind)
            .with_attributes(attributes);
        let span = tracer.build_with_context(span, context);
        Some(context.with_span(span))
    }))
}

/// The current span, to pass to another task.
pub fn current_span() -> Span {
    if !is_enabled() {
        return Span::default();
    }
    Span(Context::map_current(|context| {
        context.has_active_span().then(|| context.clone())
    }))
}

/// Adds an event to the current span.
#[inline]
pub fn event(name: &'static str) {
    if is_enabled() {
        get_active_span(|span| span.add_event(name, Vec::new()));
    }
}

/// Records an error in the current span.
pub fn record_error(error: &dyn Error) {
    get_active_span(|span| span.record_error(error));
}

/// An attribute of a span.
pub fn attribute(key: &'static str, value: impl Into<Value>) -> KeyValue {
    KeyValue::new(key, value)
}

/// Converts bytes to an attribute's text, truncated if it is long.
pub fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(&bytes[..bytes.len().min(MAX_TEXT_BYTES)]).into_owned()
}

impl Span {
    pub(crate) fn from_context(context: Context) -> Self {
        Self(Some(context))
    }

    /// Whether this is a real span, and not a no-op.
    pub fn is_traced(&self) -> bool {
        self.0.is_some()
    }

    /// Adds an attribute. A no-op span does not call `attribute`.
    pub fn add_attribute(&self, attribute: impl FnOnce() -> KeyValue) {
        if let Some(context) = &self.0 {
            context.span().set_attribute(attribute());
        }
    }

    /// Marks the span as failed.
    pub fn mark_failed(&self, error: &dyn Error) {
        if let Some(context) = &self.0 {
            context.span().set_status(Status::error(error.to_string()));
        }
    }

    /// Writes the trace context into the headers of an outgoing request.
    pub fn inject_context(&self, headers: &mut HeaderMap) {
        if let Some(context) = &self.0 {
            TraceContextPropagator::new().inject_context(context, &mut HeaderInjector(headers));
        }
    }

    /// Runs a future in this span.
    pub fn run<F: Future>(self, future: F) -> Within<F> {
        Within {
            future,
            context: self.0,
        }
    }
}

/// Writes the trace context into HTTP headers.
struct HeaderInjector<'a>(&'a mut HeaderMap);

impl Injector for HeaderInjector<'_> {
    fn set(&mut self, key: &str, value: String) {
        // The propagator also sets `tracestate` when it is empty. Such a header is omitted.
        if let (Ok(key), Ok(value)) = (key.parse::<HeaderName>(), HeaderValue::try_from(value))
            && !value.is_empty()
        {
            self.0.insert(key, value);
        }
    }
}

pin_project! {
    /// A future that runs in a span.
    #[must_use = "futures do nothing unless polled"]
    pub struct Within<F> {
        #[pin]
        future: F,
        context: Option<Context>,
    }
}

impl<F: Future> Future for Within<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        // The span is the thread's current span until this guard is dropped.
        let _attached = this.context.clone().map(Context::attach);
        this.future.poll(cx)
    }
}
