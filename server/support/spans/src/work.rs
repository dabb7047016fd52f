//! Traces of background work.

use opentelemetry::{
    Context, KeyValue,
    trace::{TraceContextExt, Tracer, TracerProvider},
};
use opentelemetry_sdk::trace::{SdkTracer, SdkTracerProvider};

use crate::{
    Part,
    part::{self, ChildTracer},
};

/// Starts traces of background work. Clones are cheap.
#[derive(Clone, Debug)]
pub struct Work(SdkTracer);

impl Work {
    pub(crate) fn new(provider: &SdkTracerProvider, scope: &'static str) -> Self {
        part::enable();
        Self(provider.tracer(scope))
    }

    /// Starts a trace, and returns its root span. It is a no-op if the trace is not sampled.
    pub fn begin<const N: usize>(&self, name: &'static str, attributes: [KeyValue; N]) -> Part {
        let span = self.0.span_builder(name).with_attributes(attributes);
        let span = self.0.build_with_context(span, &Context::new());
        let context = Context::new().with_span(span);
        if context.span().span_context().is_sampled() {
            Part::from_context(context.with_value(ChildTracer(self.0.clone())))
        } else {
            Part::default()
        }
    }
}
