//! Latency histograms by method, which `--metrics=extensive` adds.

use std::{
    fmt::Write,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

/// Bucket bounds in seconds: the defaults of Prometheus' Go library.
const BOUNDS: [f64; 11] = [
    0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
];
/// Nanoseconds per second.
const NANOS: f64 = 1e9;

/// The latency histogram of one method.
#[derive(Debug, Default)]
pub(crate) struct LatencyHistogram {
    buckets: [AtomicU64; BOUNDS.len()],
    /// Calls slower than the last bucket.
    beyond: AtomicU64,
    nanos: AtomicU64,
}

impl LatencyHistogram {
    /// Records a finished call.
    pub fn observe(&self, took: Duration) {
        let seconds = took.as_secs_f64();
        let at = BOUNDS.iter().position(|bound| seconds <= *bound);
        let bucket = at.map_or(&self.beyond, |at| &self.buckets[at]);
        bucket.fetch_add(1, Relaxed);
        let nanos = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        self.nanos.fetch_add(nanos, Relaxed);
    }

    /// The number of finished calls.
    pub fn count(&self) -> u64 {
        let within: u64 = self.buckets.iter().map(|bucket| bucket.load(Relaxed)).sum();
        within + self.beyond.load(Relaxed)
    }

    /// Writes the series with these labels.
    pub fn write(&self, name: &str, labels: &str, text: &mut String) {
        let mut total = 0;
        for (bound, bucket) in BOUNDS.iter().zip(&self.buckets) {
            total += bucket.load(Relaxed);
            let _ = writeln!(text, "{name}_bucket{{{labels},le=\"{bound}\"}} {total}");
        }
        total += self.beyond.load(Relaxed);
        let sum = self.nanos.load(Relaxed) as f64 / NANOS;
        let _ = writeln!(text, "{name}_bucket{{{labels},le=\"+Inf\"}} {total}");
        let _ = writeln!(text, "{name}_sum{{{labels}}} {sum}");
        let _ = writeln!(text, "{name}_count{{{labels}}} {total}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_fall_into_buckets() {
        let handling = LatencyHistogram::default();
        for millis in [1, 5, 6, 60_000] {
            handling.observe(Duration::from_millis(millis));
        }
        let mut text = String::new();
        handling.write("h", "m=\"x\"", &mut text);
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines.len(), BOUNDS.len() + 3);
        assert_eq!(lines[0], "h_bucket{m=\"x\",le=\"0.005\"} 2");
        assert_eq!(lines[1], "h_bucket{m=\"x\",le=\"0.01\"} 3");
        assert_eq!(lines[7], "h_bucket{m=\"x\",le=\"1\"} 3");
        assert_eq!(
            lines[11..],
            [
                "h_bucket{m=\"x\",le=\"+Inf\"} 4",
                "h_sum{m=\"x\"} 60.012",
                "h_count{m=\"x\"} 4"
            ]
        );
    }
}
