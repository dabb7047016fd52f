//! The rules by which followers replace a running etcd, the *source*.
//!
//! Owns: each follower's durable [`Vote`], what follows from all votes ([`decide`], [`next_step`], [`plan`]), and the
//! messages between a coordinator and the followers ([`Request`], [`Status`]). The fence and the count of votes are in
//! the crate `succession`.
//!
//! Must never know: sockets, clocks, files, or how the data is copied.
//!
//! A cut-over is a series of numbered *attempts*. In each, the coordinator does these steps:
//!
//! 1. **Prepare.** Each follower compares the hash of its copy with the source's.
//! 2. **Fence** the source.
//! 3. **Verify.** Each follower catches up, and compares what has changed since the hash.
//! 4. **Hold.** Each follower durably records the final state.
//! 5. **Stop** the source.
//! 6. **Commit.** Each follower that no longer reaches the source votes to serve.
//!
//! A follower votes to abort if the fenced source runs for too long. Both votes are final. Followers serve after a
//! majority has voted to commit, and lift the fence after at least half have voted to abort, so never both.
//!
//! Start reading in `vote.rs`. `tests.rs` tries every order of steps and crashes.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod messages;
mod steps;
#[cfg(test)]
mod tests;
mod vote;

pub use messages::{Activity, ClusterId, Clusters, OPERATOR_HEADER, PATH, Request, Status};
pub use steps::{Observation, Plan, SourceState, Step, next_step, plan};
pub use succession::agreement::Outcome;
pub use vote::{Attempt, Contents, Handover, Peer, Phase, Refusal, Vote, decide};

/// The source is fenced only when the followers reach its revision within this time.
pub const MAX_LAG: std::time::Duration = std::time::Duration::from_millis(500);
