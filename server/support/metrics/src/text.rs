//! The Prometheus text format.

use std::{
    fmt::Write,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

/// A page of metrics in Prometheus' text format, which the methods append to.
#[derive(Default)]
pub struct Text(pub String);

impl Text {
    /// Writes the header of a metric family.
    pub fn family(&mut self, name: &str, kind: &str, help: &str) {
        let _ = writeln!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}");
    }

    /// Writes one sample. `labels` is the text between the braces, and may be empty.
    pub fn value(&mut self, name: &str, labels: &str, value: f64) {
        let _ = match labels {
            "" => writeln!(self.0, "{name} {value}"),
            labels => writeln!(self.0, "{name}{{{labels}}} {value}"),
        };
    }

    /// Writes a gauge without labels.
    pub fn gauge(&mut self, name: &str, help: &str, value: f64) {
        self.family(name, "gauge", help);
        self.value(name, "", value);
    }

    /// Writes a counter without labels.
    pub fn counter(&mut self, name: &str, help: &str, value: f64) {
        self.family(name, "counter", help);
        self.value(name, "", value);
    }

    /// Writes a histogram without labels.
    pub fn histogram<const N: usize>(&mut self, name: &str, help: &str, histogram: &Histogram<N>) {
        self.family(name, "histogram", help);
        self.histogram_values(name, "", histogram);
    }

    /// Writes the buckets, sum and count of a histogram. Call [`Self::family`] first, to write the header.
    pub fn histogram_values<const N: usize>(
        &mut self,
        name: &str,
        labels: &str,
        histogram: &Histogram<N>,
    ) {
        let comma = if labels.is_empty() { "" } else { "," };
        let mut cumulative_count = 0;
        for (bound, bucket) in histogram.bounds.into_iter().zip(&histogram.buckets) {
            cumulative_count += bucket.load(Relaxed);
            let labels = format!("{labels}{comma}le=\"{}\"", format_go_float(bound));
            self.value(&format!("{name}_bucket"), &labels, cumulative_count as f64);
        }
        let count = histogram.count() as f64;
        let labels_inf = format!("{labels}{comma}le=\"+Inf\"");
        self.value(&format!("{name}_bucket"), &labels_inf, count);
        let sum = histogram.sum();
        self.value(&format!("{name}_sum"), labels, sum);
        self.value(&format!("{name}_count"), labels, count);
    }
}

/// A histogram with `N` buckets.
#[derive(Debug)]
pub struct Histogram<const N: usize> {
    bounds: [f64; N],
    buckets: [AtomicU64; N],
    /// The number of values above the last bound.
    overflow: AtomicU64,
    /// The sum of all values, as the bits of an `f64`.
    sum: AtomicU64,
}

impl<const N: usize> Histogram<N> {
    /// Exponential buckets: each bound is `factor` times the previous one.
    pub fn new(first: f64, factor: f64) -> Self {
        // Multiply step by step, to get the same rounding as Go: the bounds appear in the `le` labels.
        let mut bounds = [first; N];
        for index in 1..N {
            bounds[index] = bounds[index - 1] * factor;
        }
        Self::with_bounds(bounds)
    }

    /// Buckets with these upper bounds, in ascending order.
    pub fn with_bounds(bounds: [f64; N]) -> Self {
        Self {
            bounds,
            buckets: std::array::from_fn(|_| AtomicU64::new(0)),
            overflow: AtomicU64::new(0),
            sum: AtomicU64::new(0),
        }
    }

    /// etcd's usual buckets for durations in seconds: the first bound is 1 ms, and each further one is twice as large.
    pub fn seconds() -> Self {
        Self::new(0.001, 2.0)
    }

    /// Records a value.
    pub fn observe(&self, value: f64) {
        self.observe_repeatedly(value, 1);
    }

    /// Records the same value several times.
    pub fn observe_repeatedly(&self, value: f64, times: u64) {
        let index = self.bounds.iter().position(|bound| value <= *bound);
        let bucket = index.map_or(&self.overflow, |index| &self.buckets[index]);
        bucket.fetch_add(times, Relaxed);
        let add_to_sum = |sum| Some((f64::from_bits(sum) + value * times as f64).to_bits());
        // The update cannot fail, because the closure never returns `None`.
        let _ = self.sum.fetch_update(Relaxed, Relaxed, add_to_sum);
    }

    /// Records a duration in seconds.
    pub fn observe_seconds(&self, time: Duration) {
        self.observe(time.as_secs_f64());
    }

    /// Records a duration in milliseconds.
    pub fn observe_millis(&self, time: Duration) {
        self.observe(time.as_secs_f64() * 1000.0);
    }

    /// The sum of all values.
    pub fn sum(&self) -> f64 {
        f64::from_bits(self.sum.load(Relaxed))
    }

    /// The number of values.
    pub fn count(&self) -> u64 {
        let in_buckets: u64 = self.buckets.iter().map(|bucket| bucket.load(Relaxed)).sum();
        in_buckets + self.overflow.load(Relaxed)
    }
}

/// Formats a bucket bound as Go does: with an exponent below 1e-04 and from 1e+06 on.
fn format_go_float(value: f64) -> String {
    if value < 1e6 && (value >= 1e-4 || value == 0.0) {
        return format!("{value}");
    }
    let text = format!("{value:e}");
    match text.split_once('e') {
        Some((digits, exponent)) => {
            let exponent: i32 = exponent.parse().unwrap_or_default();
            format!("{digits}e{exponent:+03}")
        }
        None => text,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn bounds_are_formatted_as_in_go() {
        for (value, expected) in [
            (0.0001, "0.0001"),
            (0.001, "0.001"),
            (8.192, "8.192"),
            (524_288.0, "524288"),
            (1_048_576.0, "1.048576e+06"),
            (8_388_608.0, "8.388608e+06"),
            (1e-5, "1e-05"),
        ] {
            assert_eq!(format_go_float(value), expected);
        }
    }

    #[test]
    fn histogram_buckets_are_cumulative() {
        // Three buckets, starting at 1 and growing by a factor of 2: the bounds are 1, 2 and 4.
        let histogram = Histogram::<3>::new(1.0, 2.0);
        for value in [0.5, 1.0, 3.0, 100.0] {
            histogram.observe(value);
        }
        let mut text = Text::default();
        text.histogram("h", "help", &histogram);
        // Skip the HELP and TYPE lines.
        let lines: Vec<&str> = text.0.lines().skip(2).collect();
        assert_eq!(
            lines,
            [
                "h_bucket{le=\"1\"} 2",
                "h_bucket{le=\"2\"} 2",
                "h_bucket{le=\"4\"} 3",
                "h_bucket{le=\"+Inf\"} 4",
                "h_sum 104.5",
                "h_count 4"
            ]
        );
    }
}
