//! A deterministic simulation of a cluster, in one thread and from one seed.
//!
//! Owns: a clock that jumps from event to event; a network that drops, duplicates, delays, reorders and stalls
//! messages; disks that lose unsynced writes in a crash, fail, fill up, hang and flip bits; clock drift and jumps;
//! membership changes; clients and watchers; and the invariants of each step.
//!
//! It runs the production code: the raft driver, the write-ahead log, the state machine, the store and the watch hub,
//! on an in-memory file system and engine. Only the server's threads are replaced: each of their steps is an event, and
//! a crash may happen between any two. The crate `checker` checks what clients and watchers saw.
//!
//! No crate uses `sim`. Start reading in `world.rs`: `World::handle_event` runs one event. `world/` has the members'
//! hosts, the clients, the final recovery, and a standby at a second site. Then read `node.rs` (a member),
//! `faults.rs` (fault injection) and `checks.rs` (invariants).

// Only tests use this crate, so a panic on an unexpected error is the right way to fail.
#![allow(clippy::unwrap_used)]

mod checks;
mod clients;
mod convert;
mod disk;
mod faults;
mod network;
mod node;
mod report;
#[cfg(test)]
mod tests;
mod watchers;
mod world;

pub use report::Report;
pub use world::{SECOND, Settings, Time, World};
