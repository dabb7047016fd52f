//! The operator's decisions: a pure function from the observed state of a cluster to its next step and its status.
//! Owns: the observed state ([`observed`]) and what follows from it ([`facts`]), the names of all objects ([`names`]),
//! their desired content ([`desired`]), the steps ([`step`]), and the subjects that choose among them.
//!
//! Must never know: an async runtime, an API client, a socket, the clock, or a random number. The time is part of the
//! observation, and private keys are generated when a step is executed.
//!
//! Each subject is a folder: `access`, `backups`, `certificates`, `maintenance`, `members`, `ownership`, `recovery`,
//! `rollout`, `sites` and `volumes`. No subject imports another. What several need is in [`facts`] or [`step`], and only
//! [`plan`] and `status` combine them.
//!
//! Start reading in [`plan::rules::RULES`].

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod access;
pub mod archive;
pub mod backups;
pub mod bucket;
mod certificates;
pub mod common;
pub mod desired;
pub mod etcd;
pub mod event;
pub mod facts;
mod maintenance;
mod members;
pub mod message;
pub mod metadata;
pub mod names;
pub mod observed;
mod ownership;
pub mod pki;
pub mod plan;
pub mod recovery;
mod rollout;
mod safety;
pub mod schedule;
pub mod sites;
pub mod status;
pub mod step;
pub mod time;
pub mod versions;
mod volumes;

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
