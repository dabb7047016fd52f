//! The metrics of the API layer, under etcd's names: calls by method and code, messages, bytes and health checks.
//! Counting a call needs only atomics and a read lock.

mod call;
mod text;

use std::{
    collections::HashMap,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use parking_lot::RwLock;

pub(crate) use self::call::MeteredCall;
use crate::{
    methods::{CODES, METHODS},
    traffic::Traffic,
};

/// Bucket bounds in seconds: the defaults of Prometheus' Go library.
const LATENCY_BOUNDS: [f64; 11] = [
    0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
];
type LatencyHistogram = metrics::Histogram<{ LATENCY_BOUNDS.len() }>;

/// Maximum number of client versions that get their own series. Clients can send any text as their version.
const MAX_CLIENT_VERSIONS: usize = 32;
/// Maximum length of a client version.
const MAX_CLIENT_VERSION_BYTES: usize = 32;

/// The counters of one method.
#[derive(Debug, Default)]
struct MethodCounters {
    started: AtomicU64,
    received_messages: AtomicU64,
    sent_messages: AtomicU64,
    /// Finished calls, indexed by gRPC status code.
    handled: [AtomicU64; CODES.len()],
}

/// What a client port has counted since the process began.
#[derive(Debug)]
pub struct Meter {
    method_counters: Vec<MethodCounters>,
    /// Latency by method, with `--metrics=extensive`.
    latencies: Option<Vec<LatencyHistogram>>,
    /// The index in [`METHODS`] of each gRPC path.
    index_by_path: HashMap<String, usize>,
    received_bytes: AtomicU64,
    sent_bytes: AtomicU64,
    /// Calls by the client's version and by whether they are streams.
    version_counters: RwLock<Vec<ClientVersionCounter>>,
    /// Responses of `/health`, by result.
    health_successes: AtomicU64,
    health_failures: AtomicU64,
    /// The results of `/livez` and `/readyz`, by (probe name, check name).
    probe_checks: RwLock<HashMap<(&'static str, &'static str), HealthCheckCounts>>,
    /// Streams that ended because a request could not be received.
    watch_failures: AtomicU64,
    keep_alive_failures: AtomicU64,
    pub(crate) traffic: Traffic,
}

#[derive(Debug)]
struct ClientVersionCounter {
    version: String,
    is_stream: bool,
    calls: AtomicU64,
}

#[derive(Debug, Default)]
struct HealthCheckCounts {
    successes: AtomicU64,
    failures: AtomicU64,
    /// 1 if the last check succeeded, otherwise 0.
    last_result: AtomicU64,
}

impl Default for Meter {
    fn default() -> Self {
        let index_by_path = METHODS.iter().enumerate();
        let index_by_path = index_by_path
            .map(|(index, method)| (format!("/{}/{}", method.service, method.name), index));
        Self {
            method_counters: METHODS.iter().map(|_| MethodCounters::default()).collect(),
            index_by_path: index_by_path.collect(),
            received_bytes: AtomicU64::new(0),
            sent_bytes: AtomicU64::new(0),
            version_counters: RwLock::default(),
            health_successes: AtomicU64::new(0),
            health_failures: AtomicU64::new(0),
            probe_checks: RwLock::default(),
            watch_failures: AtomicU64::new(0),
            keep_alive_failures: AtomicU64::new(0),
            latencies: None,
            traffic: Traffic::default(),
        }
    }
}

impl Meter {
    /// Creates a meter. With `extensive` it also records the latency of each call.
    pub fn new(extensive: bool) -> Self {
        let latencies = || {
            METHODS
                .iter()
                .map(|_| LatencyHistogram::with_bounds(LATENCY_BOUNDS))
                .collect()
        };
        Self {
            latencies: extensive.then(latencies),
            ..Self::default()
        }
    }

    /// Counts a watch stream that ended because a request could not be received.
    pub(crate) fn watch_failed(&self) {
        self.watch_failures.fetch_add(1, Relaxed);
    }

    /// Counts a lease keepalive stream that ended because a request could not be received.
    pub(crate) fn keep_alive_failed(&self) {
        self.keep_alive_failures.fetch_add(1, Relaxed);
    }

    /// Counts a response of `/health`.
    pub(crate) fn count_health(&self, is_healthy: bool) {
        let counter = if is_healthy {
            &self.health_successes
        } else {
            &self.health_failures
        };
        counter.fetch_add(1, Relaxed);
    }

    /// Counts a check of `/livez` or `/readyz`.
    pub(crate) fn count_probe_check(
        &self,
        probe: &'static str,
        check: &'static str,
        is_healthy: bool,
    ) {
        let record_result = |counts: &HealthCheckCounts| {
            let counter = if is_healthy {
                &counts.successes
            } else {
                &counts.failures
            };
            counter.fetch_add(1, Relaxed);
            counts.last_result.store(u64::from(is_healthy), Relaxed);
        };
        // Only the first result of each check needs the write lock.
        if let Some(counts) = self.probe_checks.read().get(&(probe, check)) {
            return record_result(counts);
        }
        record_result(self.probe_checks.write().entry((probe, check)).or_default());
    }

    /// The index in [`METHODS`] of the method with this gRPC path.
    pub(crate) fn find_method_index(&self, path: &str) -> Option<usize> {
        self.index_by_path.get(path).copied()
    }

    /// Counts messages of a method's requests.
    pub(crate) fn count_received(&self, method_index: usize, messages: u64, bytes: u64) {
        self.method_counters[method_index]
            .received_messages
            .fetch_add(messages, Relaxed);
        self.received_bytes.fetch_add(bytes, Relaxed);
    }

    /// Counts a call under its client's API version.
    fn count_call_by_version(&self, version: Option<&[u8]>, is_stream: bool) {
        let version = version.filter(|version| version.is_ascii());
        let version = version.and_then(|version| str::from_utf8(version).ok());
        let version = version.unwrap_or_default();
        // `gate::admit` rejects an invalid version later. An empty or overlong one is counted as unknown.
        let version = match version.len() {
            1..=MAX_CLIENT_VERSION_BYTES => version,
            _ => "unknown",
        };
        if let Some(counter) = find_counter(&self.version_counters.read(), version, is_stream) {
            counter.calls.fetch_add(1, Relaxed);
            return;
        }
        // This version has no series yet. Once the number of series is at its maximum, new versions count as unknown.
        let mut version_counters = self.version_counters.write();
        let version = if version_counters.len() < MAX_CLIENT_VERSIONS {
            version
        } else {
            "unknown"
        };
        if let Some(counter) = find_counter(&version_counters, version, is_stream) {
            counter.calls.fetch_add(1, Relaxed);
            return;
        }
        version_counters.push(ClientVersionCounter {
            version: version.to_owned(),
            is_stream,
            calls: AtomicU64::new(1),
        });
    }
}

fn find_counter<'a>(
    version_counters: &'a [ClientVersionCounter],
    version: &str,
    is_stream: bool,
) -> Option<&'a ClientVersionCounter> {
    let mut version_counters = version_counters.iter();
    version_counters.find(|counter| counter.version == version && counter.is_stream == is_stream)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_cannot_make_endless_series() {
        let meter = Meter::default();
        for n in 0..1000 {
            meter.count_call_by_version(Some(n.to_string().as_bytes()), false);
        }
        // The one additional series is "unknown".
        assert_eq!(meter.version_counters.read().len(), MAX_CLIENT_VERSIONS + 1);
    }
}
