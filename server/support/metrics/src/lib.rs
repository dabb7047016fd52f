//! Metrics in Prometheus' text format, as Go's library writes them: dashboards and alerts of etcd match bucket bounds by
//! their text, such as `le="1.048576e+06"`. There is no registry: the code that writes the metrics page reads each value
//! from its owner.
//!
//! Owns: the format, histograms, and the standard metrics of a process.
//!
//! Must never know: any metric of Cairn's.
//!
//! Start reading in `text.rs`.

mod process;
mod text;

pub use process::{cpu_seconds, process_metrics, write_process_metrics};
pub use text::{Histogram, Text};

/// The content type of a page of metrics.
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4";
