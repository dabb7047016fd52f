//! The Kubernetes kinds of `cairn.dev/v1alpha1`: the specs that users write, and the status that the operator reports.
//!
//! Owns: the schema with its CEL rules and defaults, the status and the names of its conditions, the parsing of
//! quantities and durations, and the CRD files that the charts ship ([`manifests`]).
//!
//! Must never know: how a cluster is reconciled, etcd's API, or a Kubernetes client. A field is added only once it is
//! implemented. A released field never changes its name, its type or its default.
//!
//! Start reading in `cluster.rs`, then `status.rs`.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod auth;
pub mod backup;
pub mod cluster;
pub mod duration;
pub mod extras;
pub mod limits;
pub mod manifests;
pub mod migration;
pub mod quantity;
pub mod reference;
pub mod replication;
pub mod requests;
pub mod status;
pub mod users;
pub mod values;

pub use cluster::{EtcdCluster, EtcdClusterSpec};
pub use requests::{EtcdBackup, EtcdRestore};
pub use status::EtcdClusterStatus;
pub use users::{EtcdRole, EtcdUser};

/// The API group of all kinds; also the prefix of the operator's labels and annotations.
pub const GROUP: &str = "cairn.dev";
/// The one served version.
pub const VERSION: &str = "v1alpha1";
