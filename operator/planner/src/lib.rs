//! The operator's decisions: a pure function from the observed state of a cluster to its next step and its status.
//!
//! Owns: the observed state ([`observed`]), the names of all objects ([`names`]), their desired content ([`desired`]),
//! the rules that choose a step and write the status ([`plan`]), and the plans for users and roles ([`access`]).
//!
//! Must never know: an async runtime, an API client, a socket, the clock, or a random number. The time is part of the
//! observation, and private keys are generated when a step is executed.
//!
//! Each module in this list depends only on later ones: [`plan`], [`access`], [`observed`], [`desired`], [`names`].
//!
//! Start reading in [`plan::RULES`].

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod access;
pub mod archive;
pub mod backup;
pub mod bucket;
pub mod common;
pub mod desired;
pub mod etcd;
pub mod event;
pub mod message;
pub mod metadata;
pub mod migration;
pub mod names;
pub mod observed;
pub mod pki;
pub mod plan;
pub mod schedule;
pub mod site;
pub mod time;
pub mod versions;

/// Settings that apply to all clusters of one operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Repository of the server's image, without tag.
    pub server_image: String,
    /// The operator's own version, which is the default for `spec.version`.
    pub version: String,
    /// The supported server releases, oldest first.
    pub releases: &'static [versions::Release],
    /// The DNS domain of the Kubernetes cluster.
    pub cluster_domain: String,
    /// The operator's own namespace.
    pub namespace: String,
    /// Whether the operator watches all namespaces. Otherwise it has no permissions for cluster-scoped objects, and
    /// does not read Nodes or StorageClasses.
    pub watches_all_namespaces: bool,
}
