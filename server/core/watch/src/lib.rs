//! The watch hub: delivers events to watchers, and tracks each watcher's progress.
//!
//! Owns: watchers and their streams, matching of events, the bounded queue of each stream, catch-up from history,
//! progress notifications, fragments. It does no I/O and has no clock. The server calls [`Hub::publish`] after each
//! applied batch, [`Hub::catch_up`] while [`Hub::can_catch_up`], and [`Hub::notify_progress`] periodically for each
//! stream.
//!
//! Must never know: tokio, tonic, sockets, RocksDB, threads or clocks.
//!
//! Start reading in `hub.rs`. `hub/catch_up.rs` reads history, `stream.rs` is the queue of a stream, and `index.rs`
//! finds the watchers of a key.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod hub;
mod index;
mod memory;
mod stream;
#[cfg(test)]
mod tests;
mod watcher;

pub use hub::{Gauges, History, Hub, PublishOutcome, StreamId};
pub use index::Demand;
