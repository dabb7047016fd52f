//! Metrics of the limits and of the audit stream.

use std::sync::atomic::Ordering::Relaxed;

use limiter::Usage;
use metrics::Text;

use crate::shared::Shared;

/// Maximum number of accounts with series of their own: prefixes first, then the busiest clients.
const MAX_ACCOUNTS: usize = 200;

type Family<T> = (&'static str, &'static str, fn(&T) -> Option<u64>);

const OF_ACCOUNTS: [Family<Usage>; 8] = [
    (
        "cairn_usage_requests_total",
        "Requests that were admitted.",
        |of| Some(of.requests),
    ),
    (
        "cairn_usage_delayed_total",
        "Admitted requests that had to wait for a limit.",
        |of| Some(of.delayed),
    ),
    (
        "cairn_usage_refused_total",
        "Requests that a limit refused.",
        |of| Some(of.refused),
    ),
    (
        "cairn_usage_bytes_total",
        "Bytes of requests, responses and watch events.",
        |of| Some(of.bytes),
    ),
    (
        "cairn_usage_running_requests",
        "Short requests that run now.",
        |of| Some(of.running),
    ),
    ("cairn_usage_watches", "Watchers that exist now.", |of| {
        Some(of.watches)
    }),
    (
        "cairn_usage_leases",
        "Leases that exist now, of those that were granted through this member.",
        |of| Some(of.leases),
    ),
    (
        "cairn_usage_stored_bytes",
        "Bytes of the keys that storedBytes limits.",
        |of| of.stored_bytes,
    ),
];

const OF_OUTPUTS: [Family<audit::Counts>; 3] = [
    (
        "cairn_audit_records_total",
        "Audit records that were queued.",
        |of| Some(of.records),
    ),
    (
        "cairn_audit_dropped_total",
        "Audit records that are lost.",
        |of| Some(of.dropped),
    ),
    (
        "cairn_audit_queued_bytes",
        "Bytes of audit records that the output does not have yet.",
        |of| Some(of.queued_bytes as u64),
    ),
];

pub(super) fn write(shared: &Shared, text: &mut Text) {
    if let Some(limiter) = shared.limiter() {
        let usage = limiter.usage().into_iter().take(MAX_ACCOUNTS);
        let usage: Vec<_> = usage.map(|of| (labels(&of), of)).collect();
        write_families(&OF_ACCOUNTS, &usage, text);
        let name = "cairn_usage_limit";
        text.family(
            name,
            "gauge",
            "The limits of an account, by their names in the file.",
        );
        for (labels, of) in &usage {
            for (limit, value) in of.rule.limits() {
                text.value(name, &format!("{labels},limit=\"{limit}\""), value);
            }
        }
        text.gauge(
            "cairn_limits_file_unusable",
            "Whether the file of limits cannot be used, so that earlier limits apply.",
            f64::from(u8::from(shared.counters.limits_file_unusable.load(Relaxed))),
        );
    }
    if let Some(audit) = shared.interceptor.as_ref().and_then(|of| of.audit.as_ref()) {
        let counts = audit.counts().into_iter();
        let counts: Vec<_> = counts
            .map(|of| (format!("output=\"{}\"", of.output), of))
            .collect();
        write_families(&OF_OUTPUTS, &counts, text);
    }
}

fn write_families<T>(families: &[Family<T>], series: &[(String, T)], text: &mut Text) {
    for (name, help, value) in families {
        let kind = if name.ends_with("_total") {
            "counter"
        } else {
            "gauge"
        };
        text.family(name, kind, help);
        for (labels, of) in series {
            if let Some(value) = value(of) {
                text.value(name, labels, value as f64);
            }
        }
    }
}

fn labels(of: &Usage) -> String {
    let name = of.subject.name().replace('\\', r"\\");
    let name = name.replace('"', "\\\"").replace('\n', r"\n");
    format!("kind=\"{}\",name=\"{name}\"", of.subject.kind())
}
