//! OpenTelemetry traces, and their export to a collector.
//!
//! Owns: sampling, the span of a gRPC call, its child spans, the spans of background work, and the export queue, which
//! never blocks a caller.
//!
//! Must never know: what the calls are about.
//!
//! Start reading in [`Collector::start`], then [`Tracer::call`], [`WorkTracer::begin`] and [`start_child()`].

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod call;
mod collector;
mod span;
#[cfg(test)]
mod tests;
mod work;

pub use call::{Call, LocalAddress, Tracer};
pub use collector::{Collector, Error, Settings};
pub use span::{
    Span, Within, attribute, current_span, event, record_error, request, start_child, text,
};
pub use work::WorkTracer;
