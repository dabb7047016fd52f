//! Metrics of the certificates and CA bundles in use. They show whether new files were loaded.

use std::sync::Arc;

use metrics::Text;
use tls::{Tls, TlsState};

/// Writes the TLS metrics of all listeners, and the number of client connections. Without TLS, only that number
/// remains.
pub(crate) fn write(listeners: &[Arc<Tls>], text: &mut Text) {
    let states: Vec<Arc<TlsState>> = listeners.iter().map(|tls| tls.status()).collect();
    // A listener without a certificate or a CA bundle gets no series.
    let is_used = |state: &&TlsState| state.not_after.is_some() || state.bundle_sha256.is_some();
    let states: Vec<&TlsState> = states.iter().map(Arc::as_ref).filter(is_used).collect();
    let label = |state: &TlsState| format!("listener=\"{}\"", state.name);
    let rows_by_listener = |value: &dyn Fn(&TlsState) -> f64| -> Vec<(String, f64)> {
        states
            .iter()
            .map(|&state| (label(state), value(state)))
            .collect()
    };

    let bundles = states.iter().filter_map(|&state| {
        let sha256 = state.bundle_sha256.as_ref()?;
        Some((format!("{},sha256=\"{sha256}\"", label(state)), 1.0))
    });
    write_family(
        text,
        "cairn_tls_bundle_info",
        "gauge",
        "SHA-256 of the file of trusted CAs that is in use.",
        bundles.collect(),
    );

    let mut not_after = Vec::new();
    for &state in &states {
        let server = state.not_after.map(|time| (label(state), time as f64));
        // A separate client certificate, for calls to peers, gets a series of its own.
        let client = state.client_not_after.map(|time| {
            let name = state.name;
            (format!("listener=\"{name}-calls\""), time as f64)
        });
        not_after.extend(server.into_iter().chain(client));
    }
    write_family(
        text,
        "cairn_tls_certificate_not_after_seconds",
        "gauge",
        "Expiry time of the certificate in use, in seconds since 1970.",
        not_after,
    );

    write_family(
        text,
        "cairn_tls_reloads_total",
        "counter",
        "How often new TLS files came into use.",
        rows_by_listener(&|state| state.reloads as f64),
    );
    write_family(
        text,
        "cairn_tls_reload_failures_total",
        "counter",
        "How often new TLS files could not be used.",
        rows_by_listener(&|state| state.failures as f64),
    );
    write_family(
        text,
        "cairn_tls_reload_failing",
        "gauge",
        "Whether the TLS files that are there now cannot be used. 1 if so, 0 otherwise.",
        rows_by_listener(&|state| f64::from(u8::from(state.failing))),
    );

    let clients = [false, true].map(|is_tls| {
        let count = listen::count_clients(is_tls) as f64;
        (format!("tls=\"{is_tls}\""), count)
    });
    write_family(
        text,
        "cairn_client_connections",
        "gauge",
        "Connections that clients have open, with TLS and without.",
        clients.into(),
    );
}

/// Writes a metric with one series for each row of labels and value. Without rows, the metric is omitted.
fn write_family(text: &mut Text, name: &str, kind: &str, help: &str, rows: Vec<(String, f64)>) {
    if !rows.is_empty() {
        text.family(name, kind, help);
    }
    for (labels, value) in rows {
        text.value(name, &labels, value);
    }
}
