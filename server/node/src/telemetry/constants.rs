//! The series that etcd 3.7 exports with a constant value. Monitoring templates read them, and fail without them.

use metrics::Text;

/// Always 0 in a member: its v2 store has no clients, and it is no gRPC proxy. Each is (name, type).
const ZEROS: [(&str, &str); 8] = [
    ("etcd_debugging_store_expires_total", "counter"),
    ("etcd_debugging_store_watch_requests_total", "counter"),
    ("etcd_debugging_store_watchers", "gauge"),
    ("etcd_grpc_proxy_cache_hits_total", "gauge"),
    ("etcd_grpc_proxy_cache_keys_total", "gauge"),
    ("etcd_grpc_proxy_cache_misses_total", "gauge"),
    ("etcd_grpc_proxy_events_coalescing_total", "counter"),
    ("etcd_grpc_proxy_watchers_coalescing_total", "gauge"),
];

pub(super) fn write(text: &mut Text) {
    for (name, kind) in ZEROS {
        text.family(name, kind, "Always 0, as in etcd.");
        text.value(name, "", 0.0);
    }
    // `--version` prints the same word.
    for (name, labels) in [
        ("etcd_server_go_version", "server_go_version=\"none\""),
        ("go_info", "version=\"none\""),
    ] {
        text.family(
            name,
            "gauge",
            "The version of Go, which Cairn does not use.",
        );
        text.value(name, labels, 1.0);
    }
}
