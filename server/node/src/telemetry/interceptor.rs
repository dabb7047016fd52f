//! Metrics of the limits and of the audit stream.

use std::sync::atomic::Ordering::Relaxed;

use limiter::Usage;
use metrics::Text;

use crate::shared::Shared;

/// Maximum number of key prefixes and clients with series of their own: prefixes first, then the busiest clients.
const MAX_ACCOUNTS: usize = 200;

/// The name of a metric, its help text, and how to read its value.
type Family<T> = (&'static str, &'static str, fn(&T) -> Option<u64>);

const ACCOUNT_METRICS: [Family<Usage>; 8] = [
    (
        "cairn_usage_requests_total",
        "Requests that were admitted.",
        |account| Some(account.requests),
    ),
    (
        "cairn_usage_delayed_total",
        "Admitted requests that had to wait for a limit.",
        |account| Some(account.delayed),
    ),
    (
        "cairn_usage_refused_total",
        "Requests that a limit refused.",
        |account| Some(account.refused),
    ),
    (
        "cairn_usage_bytes_total",
        "Bytes of requests, responses and watch events.",
        |account| Some(account.bytes),
    ),
    (
        "cairn_usage_running_requests",
        "Short requests that run now.",
        |account| Some(account.running),
    ),
    (
        "cairn_usage_watches",
        "Watchers that exist now.",
        |account| Some(account.watches),
    ),
    (
        "cairn_usage_leases",
        "Leases that exist now, of those that were granted through this member.",
        |account| Some(account.leases),
    ),
    (
        "cairn_usage_stored_bytes",
        "Bytes of the keys that storedBytes limits.",
        |account| account.stored_bytes,
    ),
];

const AUDIT_METRICS: [Family<audit::Counts>; 3] = [
    (
        "cairn_audit_records_total",
        "Audit records that were queued.",
        |counts| Some(counts.records),
    ),
    (
        "cairn_audit_dropped_total",
        "Audit records that are lost.",
        |counts| Some(counts.dropped),
    ),
    (
        "cairn_audit_queued_bytes",
        "Bytes of audit records that the output does not have yet.",
        |counts| Some(counts.queued_bytes as u64),
    ),
];

/// Writes the metrics of the limiter and the audit stream, if they are configured.
pub(super) fn write(shared: &Shared, text: &mut Text) {
    if let Some(limiter) = shared.limiter() {
        let usage: Vec<_> = limiter
            .usage()
            .into_iter()
            .take(MAX_ACCOUNTS)
            .map(|account| (account_labels(&account), account))
            .collect();
        write_families(&ACCOUNT_METRICS, &usage, text);

        let name = "cairn_usage_limit";
        text.family(
            name,
            "gauge",
            "The limits of an account, by their names in the file.",
        );
        for (labels, account) in &usage {
            for (limit, value) in account.rule.limits() {
                text.value(name, &format!("{labels},limit=\"{limit}\""), value);
            }
        }

        text.gauge(
            "cairn_limits_file_unusable",
            "Whether the file of limits cannot be used, so that earlier limits apply.",
            f64::from(u8::from(shared.counters.limits_file_unusable.load(Relaxed))),
        );
    }

    if let Some(audit) = shared
        .interceptor
        .as_ref()
        .and_then(|interceptor| interceptor.audit.as_ref())
    {
        let counts: Vec<_> = audit
            .counts()
            .into_iter()
            .map(|counts| (format!("output=\"{}\"", counts.output), counts))
            .collect();
        write_families(&AUDIT_METRICS, &counts, text);
    }
}

/// Writes each metric for each series. A series is given as its labels and the record that holds its values.
fn write_families<T>(families: &[Family<T>], series: &[(String, T)], text: &mut Text) {
    for (name, help, read_value) in families {
        let kind = if name.ends_with("_total") {
            "counter"
        } else {
            "gauge"
        };
        text.family(name, kind, help);
        for (labels, source) in series {
            if let Some(value) = read_value(source) {
                text.value(name, labels, value as f64);
            }
        }
    }
}

/// The labels of an account's series. Its name is escaped as the Prometheus text format requires.
fn account_labels(account: &Usage) -> String {
    let name = account
        .subject
        .name()
        .replace('\\', r"\\")
        .replace('"', "\\\"")
        .replace('\n', r"\n");
    format!("kind=\"{}\",name=\"{name}\"", account.subject.kind())
}
