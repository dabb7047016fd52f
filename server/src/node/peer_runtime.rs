//! The thread for the connections between members.
//!
//! On the runtime of the clients, heartbeats would wait behind their requests. And each message from the raft thread
//! would wake two workers there: a worker that finds a task wakes the next one.

use std::io;

use tokio::runtime::{Builder, Handle, Runtime};

/// A runtime with one worker. Its tasks must not wait for a disk.
pub(super) struct PeerRuntime {
    handle: Handle,
    /// `None` only during the drop.
    runtime: Option<Runtime>,
}

impl PeerRuntime {
    pub fn start() -> io::Result<Self> {
        let mut builder = Builder::new_multi_thread();
        let runtime = builder
            .worker_threads(1)
            .thread_name("peer")
            .enable_all()
            .build()?;
        Ok(Self {
            handle: runtime.handle().clone(),
            runtime: Some(runtime),
        })
    }

    pub fn handle(&self) -> &Handle {
        &self.handle
    }
}

impl Drop for PeerRuntime {
    /// A plain drop would block, which is not allowed in a task.
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
