//! Writes the counters in Prometheus' text format.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use metrics::Text;

use super::{LatencyHistogram, Meter, MethodCounters};
use crate::methods::{CODES, METHODS, Method};

/// Name prefixes of the services that appear in the metrics only after their first use. etcd either lacks these
/// services, or registers them after it initializes its metrics.
const HIDDEN_UNTIL_USED: [&str; 2] = ["cairnpb", "v3"]; // "v3" covers the lock and election services.

/// Whether a service's series is exported.
fn is_exported(service: &str, value: f64) -> bool {
    value > 0.0
        || !HIDDEN_UNTIL_USED
            .iter()
            .any(|prefix| service.starts_with(prefix))
}

fn load(counter: &AtomicU64) -> f64 {
    counter.load(Relaxed) as f64
}

/// The service and the labels of each method, in the order of [`METHODS`].
fn method_labels() -> impl Iterator<Item = (&'static str, String)> {
    METHODS.iter().map(
        |Method {
             service,
             name,
             kind,
             ..
         }| {
            let labels =
                format!(r#"grpc_method="{name}",grpc_service="{service}",grpc_type="{kind}""#);
            (*service, labels)
        },
    )
}

impl Meter {
    /// Writes all metrics in Prometheus' text format.
    pub fn write(&self, text: &mut Text) {
        self.write_methods(text);
        self.write_handled_by_code(text);
        if let Some(latencies) = &self.latencies {
            write_latencies(latencies, text);
        }

        text.counter(
            "etcd_network_client_grpc_received_bytes_total",
            "The total number of bytes received from grpc clients.",
            load(&self.received_bytes),
        );
        text.counter(
            "etcd_network_client_grpc_sent_bytes_total",
            "The total number of bytes sent to grpc clients.",
            load(&self.sent_bytes),
        );
        text.counter(
            "etcd_server_health_success",
            "The total number of successful health checks",
            load(&self.health_successes),
        );
        text.counter(
            "etcd_server_health_failures",
            "The total number of failed health checks",
            load(&self.health_failures),
        );

        self.write_calls_by_version(text);
        self.write_probe_checks(text);
        self.write_stream_failures(text);
    }

    fn write_stream_failures(&self, text: &mut Text) {
        let failures = [
            ("lease-keepalive", load(&self.keep_alive_failures)),
            ("watch", load(&self.watch_failures)),
        ];
        if failures.iter().all(|(_, count)| *count == 0.0) {
            return;
        }

        let name = "etcd_network_server_stream_failures_total";
        let help = "The total number of stream failures from the local server.";
        text.family(name, "counter", help);
        for (stream, count) in failures.into_iter().filter(|(_, count)| *count > 0.0) {
            text.value(name, &format!(r#"API="{stream}",Type="receive""#), count);
        }
    }

    fn write_methods(&self, text: &mut Text) {
        let mut write_family =
            |name: &str, help: &str, counter: fn(&MethodCounters) -> &AtomicU64| {
                text.family(name, "counter", help);
                for ((service, labels), method) in method_labels().zip(&self.method_counters) {
                    let value = load(counter(method));
                    if is_exported(service, value) {
                        text.value(name, &labels, value);
                    }
                }
            };

        write_family(
            "grpc_server_started_total",
            "Total number of RPCs started on the server.",
            |method| &method.started,
        );
        write_family(
            "grpc_server_msg_received_total",
            "Total number of RPC stream messages received on the server.",
            |method| &method.received_messages,
        );
        write_family(
            "grpc_server_msg_sent_total",
            "Total number of gRPC stream messages sent by the server.",
            |method| &method.sent_messages,
        );
    }

    fn write_handled_by_code(&self, text: &mut Text) {
        let name = "grpc_server_handled_total";
        let help =
            "Total number of RPCs completed on the server, regardless of success or failure.";
        text.family(name, "counter", help);
        for ((service, labels), method) in method_labels().zip(&self.method_counters) {
            for (code, handled) in CODES.iter().zip(&method.handled) {
                let value = load(handled);
                if is_exported(service, value) {
                    text.value(name, &format!(r#"grpc_code="{code}",{labels}"#), value);
                }
            }
        }
    }

    fn write_calls_by_version(&self, text: &mut Text) {
        let version_counters = self.version_counters.read();
        if version_counters.is_empty() {
            return;
        }

        let name = "etcd_server_client_requests_total";
        let help = "The total number of client requests per client version.";
        text.family(name, "counter", help);
        for counter in version_counters.iter() {
            let kind = if counter.is_stream { "stream" } else { "unary" };
            // Quotes and backslashes would break the label's syntax.
            let version = counter.version.replace(['"', '\\'], "_");
            let labels = format!(r#"client_api_version="{version}",type="{kind}""#);
            text.value(name, &labels, load(&counter.calls));
        }
    }

    fn write_probe_checks(&self, text: &mut Text) {
        let probe_checks = self.probe_checks.read();
        if probe_checks.is_empty() {
            return;
        }

        let name = "etcd_server_healthcheck";
        text.family(name, "gauge", "The result of each kind of healthcheck.");
        for ((probe, check), results) in probe_checks.iter() {
            let labels = format!(r#"name="{check}",type="{probe}""#);
            text.value(name, &labels, load(&results.last_result));
        }

        let name = "etcd_server_healthchecks_total";
        text.family(
            name,
            "counter",
            "The total number of each kind of healthcheck.",
        );
        for ((probe, check), results) in probe_checks.iter() {
            let counts = [
                ("success", load(&results.successes)),
                ("error", load(&results.failures)),
            ];
            for (status, count) in counts.into_iter().filter(|(_, count)| *count > 0.0) {
                let labels = format!(r#"name="{check}",status="{status}",type="{probe}""#);
                text.value(name, &labels, count);
            }
        }
    }
}

fn write_latencies(histograms: &[LatencyHistogram], text: &mut Text) {
    let name = "grpc_server_handling_seconds";
    let help = "Histogram of response latency (seconds) of gRPC that had been \
                application-level handled by the server.";
    text.family(name, "histogram", help);
    for ((service, labels), histogram) in method_labels().zip(histograms) {
        if is_exported(service, histogram.count() as f64) {
            text.histogram_values(name, &labels, histogram);
        }
    }
}
