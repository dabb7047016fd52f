//! The server as a process: flags, sockets, its data directory, logs, metrics and traces.

pub(crate) mod bad_input;
pub(crate) mod directory;
pub(crate) mod flags;
pub(crate) mod guard;
pub(crate) mod http_proxy;
pub(crate) mod listen;
pub(crate) mod log_outputs;
pub(crate) mod logs;
pub(crate) mod metrics;
pub(crate) mod metrics_page;
pub(crate) mod mixin;
pub(crate) mod tracing;
