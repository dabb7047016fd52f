//! The operator: creates and maintains etcd clusters from `EtcdCluster` objects.
//!
//! Owns: reading the state of Kubernetes and etcd ([`observe`]), choosing the next step ([`plan`], pure and total),
//! executing it without adopting foreign objects ([`act`], [`desired`]), the status ([`report`]), certificates
//! ([`pki`]), backups ([`backup`]), users and roles ([`access`]), leader election ([`lease`]), and the check for an
//! outdated CRD ([`kind`]).
//!
//! Must never know: RocksDB, raft, the server's files. It keeps no essential state in memory: if it is killed at any
//! call, the next pass observes what was done and continues.
//!
//! Start reading in [`reconcile`], then [`plan`].

#![cfg_attr(test, allow(clippy::unwrap_used))]

use std::time::Duration;

pub mod access;
pub mod act;
pub mod backup;
pub mod common;
pub mod desired;
pub mod drain;
pub mod etcd;
pub mod events;
pub mod kind;
pub mod lease;
pub mod names;
pub mod observe;
pub mod pki;
pub mod plan;
pub mod probe;
pub mod reconcile;
pub mod report;
pub mod schedule;
pub mod slow;
pub mod telemetry;
pub mod versions;

/// Settings that apply to all clusters of one operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Repository of the server's image, without tag.
    pub server_image: String,
    /// The default server version, for a spec without one: the operator's own.
    pub version: String,
    /// The supported server releases, oldest first.
    pub releases: &'static [versions::Release],
    /// The DNS domain of the Kubernetes cluster.
    pub cluster_domain: String,
    /// The operator's own namespace.
    pub namespace: String,
    /// Whether it watches all namespaces. Otherwise it has no permissions for cluster-scoped objects, and does not read
    /// Nodes or StorageClasses.
    pub everywhere: bool,
}

/// An error of a reconciliation pass.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The API server refused a request or did not respond.
    #[error("could not {action}: {}", api_message(.source))]
    Api {
        /// The attempted action.
        action: String,
        /// The API server's error.
        source: Box<kube::Error>,
    },
    /// A request to the API server or a member timed out.
    #[error("could not {0}: no answer in time")]
    Timeout(String),
    /// An object of this name exists and is not ours.
    #[error(
        "{kind} {name} exists and does not belong to this cluster. It was not changed. Delete or rename it, or give \
         the cluster another name"
    )]
    NameConflict {
        /// Kind of the object.
        kind: &'static str,
        /// Its name.
        name: String,
    },
    /// The API server accepted a change, but the stored object lacks the desired state.
    #[error(
        "{kind} {name} was updated but does not match the desired state. Check for an admission webhook or policy \
         that changes it"
    )]
    NotKept {
        /// Kind of the object.
        kind: &'static str,
        /// Its name.
        name: String,
    },
    /// A member refused a request or did not respond.
    #[error("could not {action}: {answer}")]
    Etcd {
        /// The attempted action.
        action: String,
        /// The member's error.
        answer: String,
    },
    /// No valid object can be built from the spec.
    #[error("could not build {object} from the spec: {source}")]
    Spec {
        /// The object that was being built.
        object: &'static str,
        /// The cause.
        source: serde_json::Error,
    },
    /// A certificate could not be created.
    #[error("could not create a certificate: {0}")]
    Certificate(String),
    /// The installed CRD is older than this operator needs.
    #[error(
        "the CustomResourceDefinition {crd} has schema {found} and this operator needs {needed}, so the \
         operator cannot run. Upgrade the CRD first (helm does, unless crds.enabled is false)",
        crd = kind::CRD,
        needed = crds::manifests::SCHEMA
    )]
    OldKind {
        /// The generation of its schema; zero if it has none.
        found: u32,
    },
    /// The CRD is not installed.
    #[error(
        "the CustomResourceDefinition {crd} is not installed: install the chart's CRDs",
        crd = kind::CRD
    )]
    NoKind,
    /// The Lease is lost, so another operator may be active.
    #[error("the lease is lost: another operator may be active")]
    LeaseLost,
}

impl Error {
    /// Whether the object changed between the observation and the write. The next pass observes it again.
    pub fn is_conflict(&self) -> bool {
        self.status_code() == Some(409)
    }

    /// The HTTP status code with which the API server refused a request.
    pub fn status_code(&self) -> Option<u16> {
        match self {
            Self::Api { source, .. } if let kube::Error::Api(status) = source.as_ref() => {
                Some(status.code)
            }
            _ => None,
        }
    }

    /// The reason, if retrying cannot succeed until a user acts: the request is invalid or forbidden, or the object is
    /// foreign.
    pub fn refusal_reason(&self) -> Option<&'static str> {
        let refused = match self {
            Self::Api { .. } => matches!(self.status_code(), Some(400 | 403 | 422)),
            Self::Spec { .. } | Self::NameConflict { .. } => true,
            _ => false,
        };
        refused.then(|| self.reason())
    }

    /// The reason in one word, for metrics and conditions.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Api { .. } if self.is_conflict() => "Conflict",
            Self::Api { .. } => "RequestRefused",
            Self::Timeout(_) => "RequestTimedOut",
            Self::NameConflict { .. } => "NameConflict",
            Self::NotKept { .. } => "ChangeNotKept",
            Self::Etcd { .. } => "EtcdRefused",
            Self::Spec { .. } => "InvalidSpec",
            Self::Certificate(_) => "CertificateNotMade",
            Self::OldKind { .. } => "OldKind",
            Self::NoKind => "NoKind",
            Self::LeaseLost => "LeaseLost",
        }
    }
}

/// The API server's message, without the client library's dump of the whole response.
fn api_message(error: &kube::Error) -> String {
    match error {
        kube::Error::Api(status) if !status.message.is_empty() => {
            normalize_message(&status.message)
        }
        kube::Error::Api(status) => format!("code {} {}", status.code, status.reason),
        other => normalize_message(&other.to_string()),
    }
}

/// Normalizes an external message for use inside one of ours: one line, no trailing full stop.
pub(crate) fn normalize_message(text: &str) -> String {
    let words: Vec<&str> = text.split_whitespace().collect();
    let text = words.join(" ");
    text.trim_end_matches(['.', ' ']).to_owned()
}

/// Exponential backoff: `first`, doubled for each of the failures `before` the last one, up to `max`.
fn backoff(first: Duration, before: u32, max: Duration) -> Duration {
    // 16 doublings exceed every maximum.
    first.saturating_mul(1 << before.min(16)).min(max)
}
