//! The operator: creates and maintains etcd clusters from `EtcdCluster` objects.
//!
//! Owns: all I/O of the operator. It reads the state of Kubernetes and etcd ([`observe`]), lets the crate `planner`
//! choose the next step, and executes that step ([`act`]), never on objects that belong to others. It also has the loop
//! for users and roles ([`access`]), leader election ([`lease`]), and the check for an outdated CRD ([`kind`]).
//!
//! Must never know: RocksDB, raft, the server's files. It keeps no essential state in memory: if it is killed at any
//! call, the next pass observes what was done and continues.
//!
//! Start reading in [`reconcile`], then [`planner::plan`].

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod access;
pub mod act;
pub mod drain;
pub mod etcd;
pub mod events;
pub mod kind;
pub mod lease;
pub mod observe;
pub mod probe;
pub mod reconcile;
pub mod requests;
pub mod slow;
pub mod telemetry;
pub mod watched;

use mtls::issue::IssueError;
use planner::{
    desired::SpecError,
    message::{Reason, normalize_message},
    names::CRD,
};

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
    /// An object with the desired name exists, but does not belong to this cluster.
    #[error(
        "{kind} {name} exists and does not belong to this cluster. It was not changed. Delete or rename it, or give \
         the cluster another name"
    )]
    NameConflict {
        /// Kind of the object.
        kind: String,
        /// Its name.
        name: String,
    },
    /// The API server accepted a change, but the stored object lacks the desired state.
    #[error(
        "{kind} {name} was updated but does not match the desired state. Check for an admission webhook or policy \
         that changes it"
    )]
    ChangeReverted {
        /// Kind of the object.
        kind: String,
        /// Its name.
        name: String,
    },
    /// A member refused a request or did not respond.
    #[error("could not {action}: {response}")]
    Etcd {
        /// The attempted action.
        action: String,
        /// The member's error, or why it could not be reached.
        response: planner::etcd::CallError,
    },
    /// The Service with this name is to be replaced, and a finalizer keeps it.
    #[error(
        "the Service {0} is replaced once the controller of its load balancer has removed its finalizer"
    )]
    ServiceTerminating(String),
    /// No valid object can be built from the spec.
    #[error(transparent)]
    Spec(#[from] SpecError),
    /// A certificate could not be created.
    #[error(transparent)]
    Certificate(#[from] IssueError),
    /// The installed CRD is older than this operator needs.
    #[error(
        "the CustomResourceDefinition {crd} has schema {found} and this operator needs {needed}, so the \
         operator cannot run. Upgrade the CRD first (helm does, unless crds.enabled is false)",
        crd = CRD,
        needed = crds::manifests::SCHEMA
    )]
    OutdatedCrd {
        /// The schema version in the installed CRD's annotation; zero if it has none.
        found: u32,
    },
    /// The CRD is not installed.
    #[error(
        "the CustomResourceDefinition {crd} is not installed: install the chart's CRDs",
        crd = CRD
    )]
    MissingCrd,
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

    /// The reason for a condition, if retrying cannot succeed until a user acts: the request is invalid or forbidden,
    /// or the object does not belong to this cluster.
    pub fn refusal_reason(&self) -> Option<Reason> {
        match self {
            // Bad Request, Forbidden or Unprocessable Entity.
            Self::Api { .. } if matches!(self.status_code(), Some(400 | 403 | 422)) => {
                Some(Reason::RequestRefused)
            }
            Self::Spec(_) => Some(Reason::InvalidSpec),
            Self::NameConflict { .. } => Some(Reason::NameConflict),
            _ => None,
        }
    }

    /// The reason in one word, for metrics and conditions.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Api { .. } if self.is_conflict() => "Conflict",
            Self::Api { .. } => "RequestRefused",
            Self::Timeout(_) | Self::ServiceTerminating(_) => "RequestTimedOut",
            Self::NameConflict { .. } => "NameConflict",
            Self::ChangeReverted { .. } => "ChangeNotKept",
            Self::Etcd { .. } => "EtcdRefused",
            Self::Spec(_) => "InvalidSpec",
            Self::Certificate(_) => "CertificateNotMade",
            Self::OutdatedCrd { .. } => "OldKind",
            Self::MissingCrd => "NoKind",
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
