//! A node: the raft, log and apply threads, their background tasks, the peers, and the backend of the client API.
//!
//! Owns: the process of a member, from its flags to its exit code.
//!
//! Must never know: any other command of `cairn`.
//!
//! Start reading in `run.rs`, then at `Node::start` in `node.rs`.
//!
//! - `open.rs` opens a data directory, `bootstrap.rs` finds the initial cluster, and `takeover.rs` checks the data that
//!   an etcd left. `guard.rs` decides whether a member may start under the operator, and `follow.rs` waits for a
//!   migration.
//! - `raft.rs`, `log.rs` and `apply.rs` are the threads. `shared.rs` is their shared state, and `inbox.rs` batches
//!   what goes to the raft thread.
//! - `site.rs` is the member's role in a pair of sites. A standby has the apply thread, and no raft.
//! - `tasks.rs` has the periodic tasks, and `health.rs` acts on the verdict on this member's health.
//! - `backend.rs` serves clients, and `peers.rs` serves other members.
//! - `snapshots.rs` sends and receives snapshots, and `truncate.rs` truncates the WAL.
//! - `corruption.rs` compares hashes between members, and `disk.rs` handles low disk space.
//! - `sweeper.rs` computes each compaction's hash, and finds the rows that the compaction deletes.
//! - `prefetch.rs` reads the keys of an expired lease before apply needs them.
//! - `pace.rs` slows background work, and `reclaim.rs` frees memory and old rows.
//! - `compactor.rs` is auto-compaction, and `downgrade.rs` is the cluster downgrade.

mod addresses;
mod apply;
mod auth;
mod backend;
mod bootstrap;
mod child_spans;
mod compactor;
mod corruption;
mod debug;
mod discover;
mod disk;
mod downgrade;
mod follow;
mod force_new_cluster;
mod guard;
mod health;
mod inbox;
mod interceptor;
mod journal;
mod log;
mod membership;
mod node;
mod oidc;
mod open;
mod pace;
mod peer_runtime;
mod peers;
mod prefetch;
mod probes;
mod raft;
mod reads;
mod reclaim;
mod recovery;
mod replies;
mod revocations;
mod run;
mod security;
mod settings;
mod shared;
mod signer;
mod site;
mod snapshots;
mod space;
mod startup_router;
mod sweeper;
mod takeover;
mod tasks;
mod telemetry;
mod truncate;
mod watches;
mod write_cost;

pub use self::run::{command_line, report_invalid_flags, start};
