//! Raft as a plain struct: inputs go in, [`Output`]s come out, and nothing blocks.
//!
//! Owns: the raft-rs node in its asynchronous mode, the conversion between etcd's messages and those of raft-rs, the
//! entry cache, the election timer, the validation of incoming messages, the steps of sending and receiving a snapshot,
//! fast failover, the way of forwarded proposals, and the verdict on this member's health.
//!
//! Must never know: sockets, files, threads, real time, async runtimes, what an entry's or a snapshot's data mean.
//!
//! Start reading in `types.rs` (the API's types), then `driver.rs` (the inputs) and `outputs.rs` (`poll`, the central
//! function), then `store.rs` (the log as raft sees it), `snapshots.rs` and `boundary.rs` (message validation).

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod boundary;
mod clock;
mod codec;
mod driver;
mod error;
mod failover;
mod fetch;
mod forwarding;
pub mod health;
mod inflight;
mod logger;
mod membership;
mod outputs;
mod reads;
mod snapshots;
mod stalls;
mod store;
mod terms;
mod types;

#[cfg(test)]
mod tests;

pub use driver::Driver;
pub use error::Error;
pub use terms::{TermRun, term_runs};
pub use types::{
    Append, Boot, Config, FetchRequest, Output, PeerStatus, ReadReady, Role, SoftState, Status,
};
