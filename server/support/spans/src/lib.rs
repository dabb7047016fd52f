//! OpenTelemetry traces, and their export to a collector.
//!
//! Owns: sampling, the span of a gRPC call, its child spans (called parts), the spans of background work, and the
//! export queue, which never blocks a caller.
//!
//! Must never know: what the calls are about.
//!
//! Start reading in [`Collector::start`], then [`Tracer::call`], [`Work::begin`] and [`start_child()`].

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod call;
mod collector;
mod part;
#[cfg(test)]
mod tests;
mod work;

pub use call::{Call, Local, Tracer};
pub use collector::{Collector, Error, Settings};
pub use part::{
    Part, Within, attribute, event, record_error, request, start_child, text, this_call,
};
pub use work::Work;
