//! etcd's `/debug` endpoints on the client port.

use std::sync::Arc;

use axum::{
    Router,
    http::header,
    response::{IntoResponse, Response},
};
use serde_json::{Value, json};

use crate::node::Node;

/// The routes below `/debug`.
pub(crate) fn router(node: &Node) -> Router {
    let get_raft_status: Arc<dyn Fn() -> Value + Send + Sync> = Arc::new(node.raft_status());
    let vars = move || {
        let get_raft_status = Arc::clone(&get_raft_status);
        async move { render_vars(&get_raft_status()) }
    };
    Router::new().route("/debug/vars", api::get(vars))
}

/// The variables of Go's expvar, in its format: one on each line, sorted by name. Variables specific to the Go runtime
/// are omitted.
fn render_vars(raft: &Value) -> Response {
    let arguments: Vec<String> = std::env::args_os()
        .map(|argument| argument.to_string_lossy().into_owned())
        .collect();
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile);
    let variables = [
        ("cmdline", json!(arguments)),
        (
            "file_descriptor_limit",
            json!(limit.current.unwrap_or(u64::MAX)),
        ),
        ("memstats", memory_stats()),
        ("raft.status", raft.clone()),
    ];
    let lines = variables.map(|(name, value)| format!("{}: {value}", json!(name)));
    let text = format!("{{\n{}\n}}\n", lines.join(",\n"));
    let content_type = "application/json; charset=utf-8";
    ([(header::CONTENT_TYPE, content_type)], text).into_response()
}

/// The resident memory of the process. It is reported as `Sys`, the closest field in Go's memory statistics.
fn memory_stats() -> Value {
    let statm = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    // The second field is the number of resident pages.
    let resident_pages: u64 = statm
        .split(' ')
        .nth(1)
        .and_then(|pages| pages.parse().ok())
        .unwrap_or_default();
    json!({ "Sys": resident_pages * rustix::param::page_size() as u64 })
}
