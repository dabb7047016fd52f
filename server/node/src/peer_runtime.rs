//! The thread for the connections between members.
//!
//! On the runtime of the clients, heartbeats would wait behind their requests. And each message from the raft thread
//! would wake two workers there: a worker that finds a task wakes the next one.

use std::io;

use tokio::runtime::{Builder, Handle};

/// Starts a runtime with one worker. Its tasks must not wait for a disk.
///
/// It lasts until the process exits. The other runtime uses its connections to the end, and no order of shutting
/// them down would be safe in both directions.
pub(super) fn start() -> io::Result<Handle> {
    let mut builder = Builder::new_multi_thread();
    builder.worker_threads(1).thread_name("peer").enable_all();
    Ok(Box::leak(Box::new(builder.build()?)).handle().clone())
}
