//! The operator: turns `EtcdCluster` objects into clusters that look after themselves.
//!
//! Owns: what of Kubernetes and etcd is looked at ([`observe`]), what is done next ([`plan`], pure
//! and total), how it is done without taking over what is not ours ([`act`], [`desired`]), what is
//! told about it ([`report`]), its certificates ([`pki`]), its backups ([`backup`]), that only one operator does it
//! ([`lease`]), and none under an older CRD ([`kind`]).
//!
//! Must never know: RocksDB, raft, the server's files. It keeps no truth in memory: killed at any
//! call, the next pass sees what was done and goes on.
//!
//! Start reading in [`reconcile`], then [`plan`].

#![cfg_attr(test, allow(clippy::unwrap_used))]

use std::time::Duration;

pub mod act;
pub mod backup;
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

/// What is the same for all clusters of one operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Repository of the server's image, without tag.
    pub server_image: String,
    /// Version that a cluster gets whose spec names none: the operator's own.
    pub version: String,
    /// The releases whose servers can be run, oldest first.
    pub releases: &'static [versions::Release],
    /// The Kubernetes cluster's domain in DNS.
    pub cluster_domain: String,
    /// The operator's own namespace.
    pub namespace: String,
    /// Whether it works in all namespaces. Otherwise it has no rights to what is of none: nodes and
    /// storage classes are not looked at.
    pub everywhere: bool,
}

/// What may go wrong in a pass.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The API server refused or did not answer.
    #[error("could not {action}: {}", answer(.source))]
    Api {
        /// What was tried.
        action: String,
        /// What it answered.
        source: Box<kube::Error>,
    },
    /// The API server or a member took too long.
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
    /// The API server took a change and the object is not as it was asked for.
    #[error(
        "{kind} {name} was changed and is not as it is to be: the API server, or what it asks before it \
         writes, keeps something else"
    )]
    NotKept {
        /// Kind of the object.
        kind: &'static str,
        /// Its name.
        name: String,
    },
    /// A member refused or did not answer.
    #[error("could not {action}: {answer}")]
    Etcd {
        /// What was tried.
        action: String,
        /// What they answered.
        answer: String,
    },
    /// The spec holds what no object can be made of.
    #[error("could not make {object} from the spec: {source}")]
    Spec {
        /// What was to be made.
        object: &'static str,
        /// Why not.
        source: serde_json::Error,
    },
    /// A certificate could not be made.
    #[error("could not make a certificate: {0}")]
    Certificate(String),
    /// The API server serves an older kind than this operator needs.
    #[error(
        "the CustomResourceDefinition {crd} has schema {found} and this operator needs {needed}; it \
         does nothing. Upgrade the CRD first (helm does, unless crds.enabled is false)",
        crd = kind::CRD,
        needed = crds::manifests::SCHEMA
    )]
    OldKind {
        /// Its schema's generation; zero when it names none.
        found: u32,
    },
    /// The API server does not serve the kind.
    #[error(
        "the CustomResourceDefinition {crd} is not there: install the chart's CRDs",
        crd = kind::CRD
    )]
    NoKind,
    /// Another operator may be at work by now.
    #[error("the lease is lost: another operator may be at work")]
    LeaseLost,
}

impl Error {
    /// Whether the object changed between the look and the write: the next pass looks again.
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

    /// In one word why trying again is of no use until somebody acts, when it is so: what was asked for
    /// is not valid or not allowed, or another one's.
    pub fn refusal(&self) -> Option<&'static str> {
        let refused = match self {
            Self::Api { .. } => matches!(self.status_code(), Some(400 | 403 | 422)),
            Self::Spec { .. } | Self::NameConflict { .. } => true,
            _ => false,
        };
        refused.then(|| self.reason())
    }

    /// One word for metrics and conditions.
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

/// What the API server said, without the client library's dump of the whole answer.
fn answer(error: &kube::Error) -> String {
    match error {
        kube::Error::Api(status) if !status.message.is_empty() => clause(&status.message),
        kube::Error::Api(status) => format!("code {} {}", status.code, status.reason),
        other => clause(&other.to_string()),
    }
}

/// What others said as a part of a sentence of ours: one line, and no full stop at its end.
pub(crate) fn clause(text: &str) -> String {
    let words: Vec<&str> = text.split_whitespace().collect();
    let text = words.join(" ");
    text.trim_end_matches(['.', ' ']).to_owned()
}

/// How long to wait after so many failures `before` the last one: twice as long with each, up to `most`.
fn doubled(first: Duration, before: u32, most: Duration) -> Duration {
    // Far beyond any longest time.
    first.saturating_mul(1 << before.min(16)).min(most)
}
