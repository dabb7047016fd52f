//! The thread for the connections between members.
//!
//! On the runtime that serves clients, heartbeats would wait behind client requests. Each raft message would also cost
//! two thread wake-ups there instead of one, because a tokio worker that finds a task wakes another worker.

use std::io;

use tokio::runtime::{Builder, Handle};

/// Starts a runtime with one worker. Its tasks must not wait for a disk.
///
/// The runtime is leaked, and lasts until the process exits. It and the clients' runtime use each other's connections,
/// so neither could safely be shut down first.
pub(super) fn start() -> io::Result<Handle> {
    let mut builder = Builder::new_multi_thread();
    builder.worker_threads(1).thread_name("peer").enable_all();
    Ok(Box::leak(Box::new(builder.build()?)).handle().clone())
}
