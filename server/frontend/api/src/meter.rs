//! The metrics of the API layer, under etcd's names: calls by method and code, messages, bytes and health checks. The
//! request path touches only atomics.

mod call;
mod text;

use std::{
    collections::HashMap,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use parking_lot::RwLock;

pub(crate) use self::call::MeteredCall;
use crate::methods::{CODES, METHODS};

/// Bucket bounds in seconds: the defaults of Prometheus' Go library.
const LATENCY_BOUNDS: [f64; 11] = [
    0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
];
type LatencyHistogram = metrics::Histogram<{ LATENCY_BOUNDS.len() }>;

/// Maximum number of client versions that get their own series. Clients choose the text.
const MAX_CLIENT_VERSIONS: usize = 32;
/// Maximum length of a client version.
const MAX_CLIENT_VERSION: usize = 32;

/// The counters of one method.
#[derive(Debug, Default)]
struct Method {
    started: AtomicU64,
    received: AtomicU64,
    sent: AtomicU64,
    handled: [AtomicU64; CODES.len()],
}

/// What a client port has counted since the process began.
#[derive(Debug)]
pub struct Meter {
    methods: Vec<Method>,
    /// Latency by method, with `--metrics=extensive`.
    handling: Option<Vec<LatencyHistogram>>,
    paths: HashMap<String, usize>,
    received_bytes: AtomicU64,
    sent_bytes: AtomicU64,
    /// Calls by the client's version and by whether they are streams.
    clients: RwLock<Vec<Client>>,
    healthy: AtomicU64,
    unhealthy: AtomicU64,
    /// The checks of `/livez` and `/readyz`: counts of successes and failures, and the last result.
    checks: RwLock<HashMap<(&'static str, &'static str), HealthCheckCounts>>,
    /// Requests of streams that could not be received.
    watch_failures: AtomicU64,
    keep_alive_failures: AtomicU64,
}

#[derive(Debug)]
struct Client {
    version: String,
    stream: bool,
    calls: AtomicU64,
}

#[derive(Debug, Default)]
struct HealthCheckCounts {
    successes: AtomicU64,
    failures: AtomicU64,
    last: AtomicU64,
}

impl Default for Meter {
    fn default() -> Self {
        let paths = METHODS.iter().enumerate();
        let paths = paths.map(|(at, (service, method, _))| (format!("/{service}/{method}"), at));
        Self {
            methods: METHODS.iter().map(|_| Method::default()).collect(),
            paths: paths.collect(),
            received_bytes: AtomicU64::new(0),
            sent_bytes: AtomicU64::new(0),
            clients: RwLock::default(),
            healthy: AtomicU64::new(0),
            unhealthy: AtomicU64::new(0),
            checks: RwLock::default(),
            watch_failures: AtomicU64::new(0),
            keep_alive_failures: AtomicU64::new(0),
            handling: None,
        }
    }
}

impl Meter {
    /// Creates a meter. With `extensive` it also records the latency of each call.
    pub fn new(extensive: bool) -> Self {
        let handling = || {
            METHODS
                .iter()
                .map(|_| LatencyHistogram::with_bounds(LATENCY_BOUNDS))
                .collect()
        };
        Self {
            handling: extensive.then(handling),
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
    pub(crate) fn health(&self, is_healthy: bool) {
        let of = if is_healthy {
            &self.healthy
        } else {
            &self.unhealthy
        };
        of.fetch_add(1, Relaxed);
    }

    /// Counts a check of `/livez` or `/readyz`.
    pub(crate) fn check(&self, probe: &'static str, check: &'static str, is_healthy: bool) {
        let count = |checked: &HealthCheckCounts| {
            let of = if is_healthy {
                &checked.successes
            } else {
                &checked.failures
            };
            of.fetch_add(1, Relaxed);
            checked.last.store(u64::from(is_healthy), Relaxed);
        };
        if let Some(checked) = self.checks.read().get(&(probe, check)) {
            return count(checked);
        }
        count(self.checks.write().entry((probe, check)).or_default());
    }

    /// The position of the method that a path names.
    pub(crate) fn method_of(&self, path: &str) -> Option<usize> {
        self.paths.get(path).copied()
    }

    /// Counts messages of a method's requests.
    pub(crate) fn count_received(&self, method: usize, messages: u64, bytes: u64) {
        self.methods[method].received.fetch_add(messages, Relaxed);
        self.received_bytes.fetch_add(bytes, Relaxed);
    }

    fn count_client(&self, version: Option<&[u8]>, stream: bool) {
        let version = version.filter(|version| version.is_ascii());
        let version = version.and_then(|version| str::from_utf8(version).ok());
        let version = version.unwrap_or_default();
        // An invalid version is rejected later. One that is too long is counted as unknown.
        let version = match version.len() {
            1..=MAX_CLIENT_VERSION => version,
            _ => "unknown",
        };
        if let Some(client) = find(&self.clients.read(), version, stream) {
            client.calls.fetch_add(1, Relaxed);
            return;
        }
        let mut clients = self.clients.write();
        let version = if clients.len() < MAX_CLIENT_VERSIONS {
            version
        } else {
            "unknown"
        };
        if let Some(client) = find(&clients, version, stream) {
            client.calls.fetch_add(1, Relaxed);
            return;
        }
        clients.push(Client {
            version: version.to_owned(),
            stream,
            calls: AtomicU64::new(1),
        });
    }
}

fn find<'a>(clients: &'a [Client], version: &str, stream: bool) -> Option<&'a Client> {
    let mut clients = clients.iter();
    clients.find(|client| client.version == version && client.stream == stream)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_cannot_make_endless_series() {
        let meter = Meter::default();
        for n in 0..1000 {
            meter.count_client(Some(n.to_string().as_bytes()), false);
        }
        assert_eq!(meter.clients.read().len(), MAX_CLIENT_VERSIONS + 1);
    }
}
