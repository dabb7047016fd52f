//! The signals that shut a process down: SIGINT and SIGTERM.
//!
//! A server blocks them until a task listens for them. A signal that arrived after the handler is installed but before the
//! listener exists would be lost, and it is sent only once.

use anyhow::Context;
use nix::sys::signal::{SigSet, Signal};
use tokio::signal::unix::{self, SignalKind, signal};

/// Listens for the shutdown signals.
pub struct ShutdownSignals {
    interrupt: unix::Signal,
    terminate: unix::Signal,
}

impl ShutdownSignals {
    /// Blocks the signals. Call it before any other thread exists, so that all threads inherit the mask.
    pub fn block() -> anyhow::Result<()> {
        signal_set()
            .thread_block()
            .context("could not block signals")
    }

    /// Starts to listen, and unblocks the signals. After [`ShutdownSignals::block`], call it on the main thread. All others keep
    /// them blocked.
    pub fn listen() -> anyhow::Result<Self> {
        let signals = Self {
            interrupt: signal(SignalKind::interrupt()).context("could not watch for signals")?,
            terminate: signal(SignalKind::terminate()).context("could not watch for signals")?,
        };
        signal_set()
            .thread_unblock()
            .context("could not unblock signals")?;
        Ok(signals)
    }

    /// Waits for a signal. Cancelling the wait loses none.
    pub async fn recv(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }
}

fn signal_set() -> SigSet {
    SigSet::from_iter([Signal::SIGINT, Signal::SIGTERM])
}
