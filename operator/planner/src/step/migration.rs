//! The steps of a migration from a running etcd, the *source*.

use cutover::Request;

/// One change of a migration.
#[derive(Clone, Debug, PartialEq)]
pub enum MigrationStep {
    /// Send a request to the follower with this pod IP.
    Ask(String, Request),
    /// Delete the source's pods and scale its StatefulSet to zero, for the etcd cluster with this ID.
    StopSource(String),
    /// Scale it back to this number of pods.
    StartSource(i32),

    /// Make the Service with this name lead to the cluster.
    MoveService(String),
    /// Create the moved Service with this name again.
    RecreateService(String),
    /// Make the names of the source's pods in this headless Service lead to the cluster.
    KeepPodNames(String),
}

impl MigrationStep {
    /// The step's name, for logs and metrics.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Ask(_, Request::Prepare { .. }) => "PrepareCutover",
            Self::Ask(_, Request::Commit { .. }) => "CommitCutover",
            Self::Ask(_, Request::Abort { .. }) => "AbortCutover",
            Self::Ask(..) => "PauseSource",
            Self::StopSource(_) => "StopSource",
            Self::StartSource(_) => "StartSource",

            Self::MoveService(_) => "MoveService",
            Self::RecreateService(_) => "RecreateService",
            Self::KeepPodNames(_) => "KeepPodNames",
        }
    }

    /// The Service that the step is for. Such a step is deferred when it fails, and the others continue.
    pub fn service(&self) -> Option<&str> {
        match self {
            Self::MoveService(name) | Self::RecreateService(name) | Self::KeepPodNames(name) => {
                Some(name)
            }
            _ => None,
        }
    }
}
