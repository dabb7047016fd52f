//! A migration from a running etcd, the *source*: what is observed of it, and the steps that change it.

pub mod policies;

use std::collections::BTreeMap;

use cutover::{Request, Status};
use k8s_openapi::api::{
    apps::v1::StatefulSet,
    core::v1::{Pod, Service},
    discovery::v1::EndpointSlice,
    networking::v1::NetworkPolicy,
};
use kube::ResourceExt;

use crate::{
    message::ConditionReason,
    names::{EARLIER_REPLICAS, Names, STOPPED_FOR},
};

/// What is observed if the spec has `bootstrap.migrate`.
#[derive(Clone, Debug, Default)]
pub struct ObservedMigration {
    /// The number and status of the member that copies the source, if it answers.
    pub follower: Option<(i64, Status)>,
    /// The source's StatefulSet.
    pub stateful_set: Option<StatefulSet>,
    /// Its pods, until the migration is completed.
    pub pods: Vec<Pod>,
    /// Those of the source's Services that exist, by name.
    pub services: BTreeMap<String, Service>,
    /// The EndpointSlices that keep the names of the source's pods, by Service. An error is a lack of permission.
    pub pod_names: BTreeMap<String, Result<Option<EndpointSlice>, String>>,
    /// The NetworkPolicies of the namespace, until writes are paused.
    pub policies: Vec<NetworkPolicy>,
    /// The cluster IPs of the client Service.
    pub client_addresses: Vec<String>,
    /// Why the source's clients would refuse the certificate of the members.
    pub certificate_problem: Option<String>,
}

impl ObservedMigration {
    /// The number of pods that the source's StatefulSet asks for.
    pub fn source_replicas(&self) -> i32 {
        let spec = self.stateful_set.as_ref().and_then(|set| set.spec.as_ref());
        spec.map_or(0, |spec| spec.replicas.unwrap_or(1))
    }

    /// The number of pods that the source had before it was stopped for the etcd cluster with this ID, if it was.
    pub fn replicas_before_stop(&self, cluster_id: &str) -> Option<i32> {
        let annotations = self.stateful_set.as_ref()?.annotations();
        annotations
            .get(STOPPED_FOR)
            .filter(|id| *id == cluster_id)?;
        annotations.get(EARLIER_REPLICAS)?.parse().ok()
    }
}

/// One change of a migration.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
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

impl Step {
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

/// The name of the EndpointSlice that keeps the names of the source's pods in a headless Service.
pub fn pod_names_slice(service: &str) -> String {
    format!("{service}-cairn")
}

/// How to keep Helm from reverting a migration.
pub fn helm_advice(names: &Names) -> String {
    let host = format!("{}:{}", names.service_host(), crate::names::CLIENT_PORT);
    let url = format!("{}://{host}", names.scheme());
    format!(
        "Switch the old etcd off in the release that installs it. A subchart has the value etcd.enabled=false. Milvus \
         then needs externalEtcd.enabled=true and externalEtcd.endpoints={{{host}}}, APISIX \
         externalEtcd.host={{{url}}} and its externalEtcd.user, and Mayastor etcd.externalUrl={host}"
    )
}

/// A reason for which no cut-over begins.
pub(crate) fn refusal(message: String) -> ConditionReason {
    ConditionReason::new(
        "MigrationRefused",
        format!("{message}. The source is unchanged"),
    )
}
