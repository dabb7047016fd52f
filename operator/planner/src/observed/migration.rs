//! What is observed of the *source*: the running etcd that a migration replaces.

use std::collections::BTreeMap;

use cutover::Status;
use k8s_openapi::api::{
    apps::v1::StatefulSet,
    core::v1::{Pod, Service},
    discovery::v1::EndpointSlice,
    networking::v1::NetworkPolicy,
};
use kube::ResourceExt;

use crate::names::{EARLIER_REPLICAS, STOPPED_FOR};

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
    /// The EndpointSlices that keep the names of the source's pods, by Service. An error is a refused read, or a refused
    /// dry run of the write.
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
