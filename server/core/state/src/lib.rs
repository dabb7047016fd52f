//! The replicated state machine: what committed entries do.
//!
//! Owns: applying entries to the store ([`Machine`]), leases ([`Lessor`]), users and roles with their tokens ([`Auth`],
//! [`Tokens`]), members, alarms, versions, the quota, and validating proposals ([`validate`]). It also has etcd's
//! errors ([`Error`]) and identifiers ([`ids`]), and converts the state to and from etcd's buckets ([`export`],
//! [`import`]). A [`Replica`] is the state of a migration's follower, which has no log. [`site`] has what a standby
//! and its primary need.
//!
//! Must never know: tokio, tonic, RocksDB, sockets, a clock or a source of randomness. Time is passed as an argument,
//! and affects only deadlines in memory, never the data.
//!
//! Start reading in `machine.rs`, then `apply.rs`.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod alarms;
mod apply;
pub mod auth;
mod buckets;
pub mod cost;
mod counts;
mod error;
mod fatal;
pub mod ids;
pub mod journal;
mod lessor;
mod machine;
pub mod members;
mod new_cluster;
mod older_release;
mod persisted;
mod recovery;
mod replica;
mod request;
mod revoked;
mod short;
pub mod site;
pub mod takeover;
#[cfg(test)]
mod tests;
mod v2request;
mod v2store;
pub mod validate;
pub mod version;

pub use alarms::{Alarms, alarm_name};
pub use apply::find_blocking_alarm;
pub use auth::{Access, Auth, AuthInfo, AuthReply, Tokens};
pub use buckets::{
    BucketRow, BucketSink, BucketSource, CopyError, check_rows, export, hash, import,
};
pub use counts::{Counts, RANGE, RequestCount, ranges_of, request_type};
pub use error::{Code, Error};
pub use fatal::Fatal;
pub use lessor::{CHECKPOINTS_PER_ENTRY, Lessor, MAX_TTL, REVOKES_PER_SCAN, TimeToLive};
pub use machine::{
    Applied, ConfChangeOutcome, Machine, Options, Outcome, Published, Replaced, Reply,
};
pub use members::{Member, MemberChange, Members};
pub use mvcc::is_read_only;
pub use new_cluster::{NewCluster, Rewritten};
pub use older_release::ForRelease;
pub use persisted::{Persisted, applied_of, cluster_version_of, persisted};
pub use recovery::{begin_cluster, continue_alone};
pub use replica::{Leases, Replica};
pub use request::count_operations;
pub use revoked::Revoked;
pub use short::{is_short, is_short_txn};
pub use v2store::{bootstrap_snapshot, raft_snapshot, v2_store};
pub use version::Version;
