//! Writes the counters in Prometheus' text format.

use std::{
    fmt::Write,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use super::{LatencyHistogram, Meter, Method};
use crate::methods::{CODES, METHODS};

/// Services that appear in metrics only after their first use. etcd either lacks them, or registers them after it
/// initializes its metrics.
const UNKNOWN_UNTIL_USED: [&str; 2] = ["cairnpb", "v3"];

/// Whether a service's series is exported.
fn is_shown(service: &str, value: u64) -> bool {
    value > 0 || !UNKNOWN_UNTIL_USED.iter().any(|of| service.starts_with(of))
}

impl Meter {
    /// Writes all metrics in Prometheus' text format.
    pub fn write(&self, text: &mut String) {
        self.write_methods(text);
        if let Some(handling) = &self.handling {
            self.write_handling(handling, text);
        }
        let mut metric = |name: &str, help: &str, value: &AtomicU64| {
            let value = value.load(Relaxed);
            let _ = writeln!(
                text,
                "# HELP {name} {help}\n# TYPE {name} counter\n{name} {value}"
            );
        };
        metric(
            "etcd_network_client_grpc_received_bytes_total",
            "The total number of bytes received from grpc clients.",
            &self.received_bytes,
        );
        metric(
            "etcd_network_client_grpc_sent_bytes_total",
            "The total number of bytes sent to grpc clients.",
            &self.sent_bytes,
        );
        metric(
            "etcd_server_health_success",
            "The total number of successful health checks",
            &self.healthy,
        );
        metric(
            "etcd_server_health_failures",
            "The total number of failed health checks",
            &self.unhealthy,
        );
        self.write_clients(text);
        self.write_checks(text);
        self.write_stream_failures(text);
    }

    fn write_stream_failures(&self, text: &mut String) {
        let failures = [
            ("lease-keepalive", &self.keep_alive_failures),
            ("watch", &self.watch_failures),
        ];
        let failures = failures.map(|(stream, count)| (stream, count.load(Relaxed)));
        if failures.iter().all(|(_, count)| *count == 0) {
            return;
        }
        let name = "etcd_network_server_stream_failures_total";
        let help = "The total number of stream failures from the local server.";
        let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} counter");
        for (stream, count) in failures.iter().filter(|(_, count)| *count > 0) {
            let _ = writeln!(text, "{name}{{API=\"{stream}\",Type=\"receive\"}} {count}");
        }
    }

    fn write_handling(&self, handling: &[LatencyHistogram], text: &mut String) {
        let name = "grpc_server_handling_seconds";
        let help = "Histogram of response latency (seconds) of gRPC that had been \
                    application-level handled by the server.";
        let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} histogram");
        for ((service, method, kind), times) in METHODS.iter().zip(handling) {
            if is_shown(service, times.count()) {
                let labels = format!(
                    "grpc_method=\"{method}\",grpc_service=\"{service}\",grpc_type=\"{kind}\""
                );
                times.write(name, &labels, text);
            }
        }
    }

    fn write_methods(&self, text: &mut String) {
        let mut family = |name: &str, help: &str, of: &dyn Fn(&Method) -> &AtomicU64| {
            let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} counter");
            for ((service, method, kind), counters) in METHODS.iter().zip(&self.methods) {
                let value = of(counters).load(Relaxed);
                if !is_shown(service, value) {
                    continue;
                }
                let _ = writeln!(
                    text,
                    "{name}{{grpc_method=\"{method}\",grpc_service=\"{service}\",grpc_type=\"{kind}\"}} \
                     {value}"
                );
            }
        };
        family(
            "grpc_server_started_total",
            "Total number of RPCs started on the server.",
            &|method| &method.started,
        );
        family(
            "grpc_server_msg_received_total",
            "Total number of RPC stream messages received on the server.",
            &|method| &method.received,
        );
        family(
            "grpc_server_msg_sent_total",
            "Total number of gRPC stream messages sent by the server.",
            &|method| &method.sent,
        );
        let name = "grpc_server_handled_total";
        let help =
            "Total number of RPCs completed on the server, regardless of success or failure.";
        let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} counter");
        for ((service, method, kind), counters) in METHODS.iter().zip(&self.methods) {
            for (code, handled) in CODES.iter().zip(&counters.handled) {
                let value = handled.load(Relaxed);
                if !is_shown(service, value) {
                    continue;
                }
                let _ = writeln!(
                    text,
                    "{name}{{grpc_code=\"{code}\",grpc_method=\"{method}\",grpc_service=\"{service}\",\
                     grpc_type=\"{kind}\"}} {value}"
                );
            }
        }
    }

    fn write_clients(&self, text: &mut String) {
        let clients = self.clients.read();
        if clients.is_empty() {
            return;
        }
        let name = "etcd_server_client_requests_total";
        let help = "The total number of client requests per client version.";
        let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} counter");
        for client in clients.iter() {
            let kind = if client.stream { "stream" } else { "unary" };
            let version = client.version.replace(['"', '\\'], "_");
            let value = client.calls.load(Relaxed);
            let _ = writeln!(
                text,
                "{name}{{client_api_version=\"{version}\",type=\"{kind}\"}} {value}"
            );
        }
    }

    fn write_checks(&self, text: &mut String) {
        let checks = self.checks.read();
        if checks.is_empty() {
            return;
        }
        let name = "etcd_server_healthcheck";
        let help = "The result of each kind of healthcheck.";
        let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} gauge");
        for ((probe, check), checked) in checks.iter() {
            let value = checked.last.load(Relaxed);
            let _ = writeln!(text, "{name}{{name=\"{check}\",type=\"{probe}\"}} {value}");
        }
        let name = "etcd_server_healthchecks_total";
        let help = "The total number of each kind of healthcheck.";
        let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} counter");
        for ((probe, check), checked) in checks.iter() {
            for (status, count) in [
                ("success", &checked.successes),
                ("error", &checked.failures),
            ] {
                let value = count.load(Relaxed);
                if value > 0 {
                    let _ = writeln!(
                        text,
                        "{name}{{name=\"{check}\",status=\"{status}\",type=\"{probe}\"}} {value}"
                    );
                }
            }
        }
    }
}
