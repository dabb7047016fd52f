//! Child spans of a call, called parts. The current span follows from the running task, so code in between need not
//! pass it on. Code outside a sampled call only reads a thread-local variable, or one global flag if tracing is
//! disabled.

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

/// Maximum length of a string in a span, in bytes. Keys may be too long for the span queue.
const MAX_TEXT: usize = 4096;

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

/// A child span, or a no-op if the call is not sampled. The span ends when this and the work that runs in it are
/// dropped.
#[derive(Clone, Debug, Default)]
#[must_use = "a part ends when it is dropped"]
pub struct Part(Option<Context>);

/// Starts a child of the current span. `attributes` is called only if there is one.
pub fn start_child<const N: usize>(
    name: &'static str,
    attributes: impl FnOnce() -> [KeyValue; N],
) -> Part {
    start_span(SpanKind::Internal, || (name.into(), attributes()))
}

/// Like [`start_child`], for a request to another process. `describe` returns its name and attributes.
pub fn request<const N: usize>(describe: impl FnOnce() -> (String, [KeyValue; N])) -> Part {
    start_span(SpanKind::Client, || {
        let (name, attributes) = describe();
        (name.into(), attributes)
    })
}

fn start_span<const N: usize>(
    kind: SpanKind,
    describe: impl FnOnce() -> (Cow<'static, str>, [KeyValue; N]),
) -> Part {
    if !is_enabled() {
        return Part::default();
    }
    Part(Context::map_current(|context| {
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
pub fn this_call() -> Part {
    if !is_enabled() {
        return Part::default();
    }
    Part(Context::map_current(|context| {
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
    String::from_utf8_lossy(&bytes[..bytes.len().min(MAX_TEXT)]).into_owned()
}

impl Part {
    pub(crate) fn from_context(context: Context) -> Self {
        Self(Some(context))
    }

    /// Whether there is a span.
    pub fn is_traced(&self) -> bool {
        self.0.is_some()
    }

    /// Adds an attribute. `attribute` is called only if there is a span.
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

struct HeaderInjector<'a>(&'a mut HeaderMap);

impl Injector for HeaderInjector<'_> {
    fn set(&mut self, key: &str, value: String) {
        // Omit an empty trace state.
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
        let _attached = this.context.clone().map(Context::attach);
        this.future.poll(cx)
    }
}
