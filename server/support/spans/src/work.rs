//! Traces of background work.

use opentelemetry::{
    Context, KeyValue,
    trace::{TraceContextExt, Tracer, TracerProvider},
};
use opentelemetry_sdk::trace::{SdkTracer, SdkTracerProvider};

use crate::{
    Span,
    span::{self, ChildTracer},
};

/// Starts traces of background work. Clones are cheap.
#[derive(Clone, Debug)]
pub struct WorkTracer(SdkTracer);

impl WorkTracer {
    pub(crate) fn new(provider: &SdkTracerProvider, scope: &'static str) -> Self {
        // Child spans are skipped by a global flag until the first tracer exists.
        span::enable();
        Self(provider.tracer(scope))
    }

    /// Starts a trace, and returns its root span. If the trace is not sampled, that span records nothing.
    pub fn begin<const N: usize>(&self, name: &'static str, attributes: [KeyValue; N]) -> Span {
        let span = self.0.span_builder(name).with_attributes(attributes);
        let span = self.0.build_with_context(span, &Context::new());
        let context = Context::new().with_span(span);
        if context.span().span_context().is_sampled() {
            Span::from_context(context.with_value(ChildTracer(self.0.clone())))
        } else {
            Span::default()
        }
    }
}
