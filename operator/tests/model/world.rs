//! The world around the operator: the StatefulSet controller, garbage collection, kubelets with their lag, the server's
//! real bootstrap guard, and etcd's membership rules. Time advances in ticks. Every invariant violation is recorded.
//!
//! This file has the state and the Kubernetes controllers. `nodes.rs`, `kubelets.rs` and `servers.rs` model nodes,
//! `members.rs` etcd's API, and `disruptions.rs` user actions and failures. `invariants.rs` has the invariants, and
//! `certificates.rs` those of TLS trust.

pub mod backups;
mod bucket;
pub mod certificates;
pub mod databases;
mod disruptions;
mod hash;
pub mod invariants;
mod kubelets;
pub mod members;
mod neighbours;
mod nodes;
mod queries;
mod servers;
pub mod sites;
pub mod source;
pub mod truth;
pub mod version;
pub mod writes;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use contract::{Identity, Record};
use crds::EtcdCluster;
use jiff::Timestamp;
use parking_lot::Mutex;
use planner::{
    etcd::{Alarm, Hashes, Member},
    versions::Number,
};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::Notify;

use self::{
    certificates::{CaHistory, CertificateCache, MountedCertificates},
    databases::Databases,
    invariants::min_available,
    nodes::Nodes,
    version::ClusterVersion,
};
use crate::model::api::{self, Permission, Store};

pub const NAMESPACE: &str = "prod";
/// The namespace of objects that have none.
pub const CLUSTER_SCOPED: &str = "";
pub const TICK_SECONDS: i64 = 5;
/// The start time: 2026-01-01.
const START_UNIX_SECONDS: i64 = 1_767_225_600;
/// The annotation that marks the default StorageClass.
const DEFAULT_CLASS_ANNOTATION: &str = "storageclass.kubernetes.io/is-default-class";

/// Whether and how a call of the operator fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultKind {
    None,
    /// Refused with this code, without effect.
    Refuse(u16),
    /// Never answered, without effect.
    Hang,
    /// Applied, but the response is lost.
    LoseResponse,
    /// The operator is killed before the call is applied.
    KillOperatorBefore,
    /// The operator is killed after the call is applied.
    KillOperatorAfter,
}

/// One fault, at one call.
#[derive(Clone, Copy, Debug)]
pub struct Fault {
    /// Counted from 1.
    pub call_number: u64,
    pub counts_only_writes: bool,
    pub kind: FaultKind,
}

/// The content of a member's data volume.
#[derive(Clone, Debug, Default)]
struct Disk {
    /// The identity file that the bootstrap guard writes.
    identity: Option<Identity>,
    /// The cluster ID and member ID of the etcd data on the volume. `None` if it is empty.
    data: Option<(u64, u64)>,
    /// The UID of the PVC with the WAL of this data, if the WAL has a volume of its own.
    wal: Option<String>,
}

/// A pod whose container has started.
#[derive(Clone, Debug, Default)]
pub struct PodProcess {
    /// The bootstrap record as the kubelet last mounted it.
    mounted_record: Option<Record>,
    /// The mounted certificates, if it uses TLS.
    pub certificates: Option<MountedCertificates>,
    /// The schemes of the URLs that it listens on, for clients and members alike.
    pub schemes: BTreeSet<String>,
    /// The pod's annotations when the kubelet last refreshed its mounted files.
    annotations_at_refresh: Value,
    refreshed_at_tick: u64,
    /// The bootstrap records that this pod has already followed.
    used_record_ids: BTreeSet<String>,
    /// The cluster ID and member ID of the running server.
    pub cluster_and_member_id: Option<(u64, u64)>,
    /// Whether its server runs as a standby, which has neither ID.
    is_standby: bool,
    /// Set while its server copies the source of a migration.
    follower: Option<source::Follower>,
    started_at_tick: u64,
    /// Whether it is behind a network partition: it runs, but the operator's side cannot reach it.
    pub is_partitioned: bool,
    /// Whether it accepts connections from everything except the operator.
    is_ready_but_unresponsive: bool,
    /// The etcd version that its server implements.
    etcd_version: Number,
    /// Its database quota, in MiB.
    quota: u64,
    /// Whether it must audit each change, and its collector does not answer.
    is_audit_blocked: bool,
}

/// A running calculation of key hashes for the members at `addresses`, caused by `alarms`. The result is fixed when the
/// job starts.
#[derive(Clone, Debug)]
struct HashJob {
    addresses: Vec<String>,
    alarms: Vec<Alarm>,
    hashes: Hashes,
}

/// An etcd cluster: its member list and its replicated state.
#[derive(Clone, Debug, Default)]
struct Cluster {
    members: Vec<Member>,
    /// The target of the last leadership transfer. It leads while it runs.
    transferee: Option<u64>,
    databases: Databases,
    version: ClusterVersion,
}

/// The whole model. A clone is a checkpoint.
#[derive(Clone, Default)]
pub struct World {
    /// The objects in the Kubernetes API server.
    pub store: Store,
    pub tick: u64,
    /// The volumes, by the UID of their PVC.
    disks: BTreeMap<String, Disk>,
    /// The started pods, by their UID.
    pub processes: BTreeMap<String, PodProcess>,
    /// All CAs that ever existed.
    pub ca_history: CaHistory,
    /// The resource versions of the CA Secrets that `ca_history` has recorded.
    recorded_ca_versions: BTreeMap<String, Value>,
    pub certificate_cache: CertificateCache,
    /// The etcd clusters, by cluster ID.
    clusters: BTreeMap<u64, Cluster>,
    pub nodes: Nodes,
    pub archive: backups::Archive,
    pub sites: sites::Sites,
    source: source::Source,
    /// The names of learners that never catch up.
    pub lagging_learners: BTreeSet<String>,
    /// The ID of the member that is being defragmented, and the tick at which that ends.
    defragmenting: Option<(u64, u64)>,
    /// The URL schemes that clients use, if the scenario has clients.
    pub client_schemes: BTreeSet<&'static str>,
    /// The clients that each member reports; `None` if that call fails.
    pub connected_clients: Option<Vec<contract::clients::Client>>,
    /// Whether servers run out of memory unless their limit is 4Gi.
    pub needs_4gi_memory: bool,
    /// The prefix of images that can no longer be pulled. Running pods continue.
    pub unpullable_image_prefix: Option<&'static str>,
    /// Volumes with I/O errors, by PVC. `Some` has the UID of the only affected pod; `None` affects every pod.
    pub failing_disks: BTreeMap<String, Option<String>>,
    /// Members that drain their clients because of a slow disk, by name.
    pub slow_members: BTreeSet<String>,
    /// Members whose pods do not start, by name.
    pub unstartable_members: BTreeSet<String>,
    /// Members whose volumes cannot be attached for their next pods, by name.
    pub unattachable_pvcs: BTreeSet<String>,
    /// A permanent refusal by the API server: whether it refuses this body for this resource.
    pub refusal_predicate: Option<fn(&str, &Value) -> bool>,
    /// The kinds of request that the API server refuses for good, reads included.
    pub refused_permissions: BTreeSet<Permission>,
    /// The nearly full volumes, by the UID of their PVC, with the size at which each became full.
    full_volumes: BTreeMap<String, Value>,
    /// The server image and the version of an upgraded operator.
    pub operator_upgrade: Option<(&'static str, &'static str)>,
    /// Where the acknowledged writes are. Only a world with a client has this, and the stricter rules that go with it.
    pub truth: Option<truth::Truth>,
    /// The delay of the StatefulSet controller when it scales to zero, in ticks.
    pub scale_down_lag_ticks: u64,
    /// The tick at which each StatefulSet was scaled to zero, by UID.
    scaled_down_at: BTreeMap<String, u64>,
    /// The running hash calculation, and the tick at which it ends.
    hash_job: Option<(HashJob, u64)>,
    /// Members without the last entries of the log, by name.
    pub short_log_members: BTreeSet<String>,
    /// Members whose logs have entries beyond their commit index, by name.
    pub members_with_uncommitted_entries: BTreeSet<String>,
    /// Members to which a leadership transfer times out, by name.
    pub failing_transferees: BTreeSet<String>,
    /// Members that a quorum recovery discarded.
    discarded: BTreeSet<u64>,
    /// Whether etcd's authentication is enabled.
    pub is_auth_enabled: bool,
    /// Whether a user accepts that discarded members may still run (split brain).
    pub accepts_split_brain: bool,
    /// How often each EtcdCluster was bootstrapped, by UID.
    pub bootstraps: BTreeMap<String, u32>,
    last_id: u64,
    /// The number of the operator's calls, reads included.
    pub calls: u64,
    /// The number of the operator's mutating calls.
    pub writes: u64,
    pub fault: Option<Fault>,
    /// The RBAC permissions that the operator's requests needed.
    pub used_permissions: BTreeSet<Permission>,
    /// Notified when a fault kills the operator.
    pub kill_signal: Arc<Notify>,
    pub violations: Vec<String>,
    /// Every change, in order.
    pub log: Vec<String>,
}

/// A JSON string, or "" for any other value.
pub fn string_of(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

/// An image that cannot be pulled.
pub const MISSING_IMAGE: &str = "nowhere.test/none";

/// A user's NetworkPolicy selects pods with this label, and refuses the operator's connections to them.
pub const BLOCK_OPERATOR_LABEL: &str = "closed";

/// A PriorityClass that does not exist. The API server refuses pods that use it.
pub const MISSING_PRIORITY_CLASS: &str = "missing";

impl World {
    pub fn new() -> Arc<Mutex<Self>> {
        let mut world = Self {
            last_id: 1,
            ..Self::default()
        };
        world.store.now = world.now().to_string();
        // The default StorageClass is the one that does not allow expansion.
        for (class, is_expandable) in [("standard", false), ("expandable", true)] {
            let annotations = json!({ DEFAULT_CLASS_ANNOTATION: (!is_expandable).to_string() });
            let class = json!({
                "metadata": { "name": class, "annotations": annotations },
                "provisioner": "model", "allowVolumeExpansion": is_expandable,
            });
            world.store.create("storageclasses", CLUSTER_SCOPED, class);
        }
        world.create_nodes();
        Arc::new(Mutex::new(world))
    }

    /// Counts a call of the operator. Returns how it must fail, if the run's fault is set for this call.
    pub fn count_call_and_get_fault(&mut self, is_write: bool, description: &str) -> FaultKind {
        self.calls += 1;
        self.writes += u64::from(is_write);

        let Some(fault) = self.fault else {
            return FaultKind::None;
        };
        if fault.counts_only_writes && !is_write {
            return FaultKind::None;
        }

        let count = if fault.counts_only_writes {
            self.writes
        } else {
            self.calls
        };
        if count == fault.call_number {
            self.log.push(format!(
                "tick {}: {:?} at {description}",
                self.tick, fault.kind
            ));
            fault.kind
        } else {
            FaultKind::None
        }
    }

    /// The version state of each cluster.
    pub fn cluster_versions(&self) -> impl Iterator<Item = &ClusterVersion> {
        self.clusters.values().map(|cluster| &cluster.version)
    }

    pub fn kill_operator(&mut self) {
        self.kill_signal.notify_one();
    }

    /// Logs a change, and checks that the messages for users in `object` are well formatted.
    pub fn log_write(&mut self, description: &str, object: &Value) {
        self.check_messages(description, object);
        if description.contains("/events") {
            return;
        }
        // Bootstrap records decide how members start, so a failure report shows their content.
        let record = object["data"]["record.json"].as_str().unwrap_or_default();
        self.log
            .push(format!("tick {}: {description} {record}", self.tick));
    }

    pub fn record_violation(&mut self, violation: String) {
        self.log
            .push(format!("tick {}: BROKEN {violation}", self.tick));
        self.violations.push(violation);
    }

    pub fn cluster(&self, name: &str) -> Option<EtcdCluster> {
        let object = self.store.get("etcdclusters", NAMESPACE, name)?;
        EtcdCluster::deserialize(object.as_ref()).ok()
    }

    /// Advances the world by one tick.
    pub fn tick(&mut self) {
        self.tick += 1;
        self.store.now = self.now().to_string();

        self.terminate_pods();
        self.schedule_and_expel_pods();
        self.collect_garbage();
        self.run_statefulsets();
        self.stop_removed_members();
        self.run_pods();
        self.tick_sites();
        self.tick_source();
        self.update_pod_statuses();
        self.run_backups();

        for id in self.clusters.keys().copied().collect::<Vec<_>>() {
            self.tick_cluster(id);
        }
        self.check_invariants();
        self.tick_truth();
    }

    /// Raises the alarms of an etcd cluster, and advances its version once all members run.
    fn tick_cluster(&mut self, id: u64) {
        self.keep_low_space_alarm(id);
        let quotas = self.quotas(id);
        // Only a write raises the alarm of the quota.
        let has_writes = self
            .truth
            .as_ref()
            .is_none_or(|truth| !truth.is_client_idle);
        let cluster = self.clusters.get_mut(&id).unwrap();
        let voter_quotas = cluster
            .voters()
            .filter(|_| has_writes)
            .filter_map(|voter| Some((voter, *quotas.get(&voter)?)))
            .collect();
        cluster.databases.tick(voter_quotas);

        // The cluster version changes only while all members run.
        let versions: Vec<Number> = self
            .processes
            .values()
            .filter(|process| process.is_member_of(id))
            .map(|process| process.etcd_version)
            .collect();
        if versions.len() == cluster.members.len() {
            cluster.version.tick(&versions);
        }
    }

    /// Removes objects whose owners are gone, and deleted PVCs that no pod uses.
    fn collect_garbage(&mut self) {
        let uids: BTreeSet<&str> = self
            .store
            .objects
            .values()
            .filter_map(|object| object["metadata"]["uid"].as_str())
            .collect();
        let pods = self.store.list_objects("pods");
        // Only a pod that is on a node protects its PVCs.
        let holders = pods
            .iter()
            .filter(|pod| self.truth.is_none() || pod["spec"]["nodeName"].is_string());
        let mounted_pvcs: BTreeSet<String> = holders.flat_map(|pod| pvcs_of(pod)).collect();

        let mut garbage = Vec::new();
        for (key, object) in &self.store.objects {
            let owners = object["metadata"]["ownerReferences"].as_array();
            let exists =
                |owner: &Value| owner["uid"].as_str().is_some_and(|uid| uids.contains(uid));
            let has_lost_owners =
                owners.is_some_and(|owners| !owners.is_empty() && !owners.iter().any(exists));
            let is_terminating = object["metadata"]["deletionTimestamp"].is_string();
            let (plural, _, name) = key;
            let can_be_removed = match plural.as_str() {
                "persistentvolumeclaims" => !mounted_pvcs.contains(name),
                "etcdclusters" | "etcdusers" | "etcdroles" | "services" => {
                    let has_finalizer = !object["metadata"]["finalizers"][0].is_null();
                    !has_finalizer
                }
                // `terminate_pods` removes pods after their grace period.
                other => other != "pods",
            };
            if has_lost_owners || (is_terminating && can_be_removed) {
                garbage.push(key.clone());
            }
        }

        for key in garbage {
            let (plural, _, name) = &key;
            // On a failed node, `delete_pod` only marks the pod as Terminating.
            if plural == "pods" && self.is_on_failed_node(&self.store.objects[&key]) {
                self.delete_pod(name);
                continue;
            }
            let object = self.store.objects.remove(&key).unwrap_or_default();
            let uid = string_of(&object["metadata"]["uid"]);
            self.processes.remove(&uid);
            if plural == "persistentvolumeclaims" {
                self.disks.remove(&uid);
            }
        }
    }

    /// Acts as the StatefulSet controller. Each member has a StatefulSet of its own, with one pod or none.
    fn run_statefulsets(&mut self) {
        for statefulset in self.store.list_objects("statefulsets") {
            let pod_name = format!("{}-0", string_of(&statefulset["metadata"]["name"]));
            let has_pod = self.store.pod(&pod_name).is_some();
            let mut status = json!({ "observedGeneration": statefulset["metadata"]["generation"],
                "replicas": u8::from(has_pod),
            });
            let statefulset_name = string_of(&statefulset["metadata"]["name"]);
            let revision = self.revision_of(&statefulset);
            if let Some(revision) = &revision {
                status["updateRevision"] = json!(revision);
            }
            self.store
                .set_status("statefulsets", &statefulset_name, status);

            let uid = string_of(&statefulset["metadata"]["uid"]);
            let is_scaled_down = statefulset["spec"]["replicas"] == 0;
            if !is_scaled_down {
                self.scaled_down_at.remove(&uid);
            }
            match statefulset["spec"]["replicas"].as_i64() {
                // Only this case goes on to create the pod. The further pods of a set that a user has scaled up could
                // not lock the volume, and are left out.
                Some(1..) if !has_pod => {}
                Some(1..) => continue,
                Some(0) => {
                    self.note_stop(&pod_name);
                    let since = *self.scaled_down_at.entry(uid).or_insert(self.tick);
                    if self.tick >= since + self.scale_down_lag_ticks {
                        let no_delete_options = Value::Null;
                        self.store.delete_pod(&pod_name, &no_delete_options);
                    }
                    continue;
                }
                other => {
                    self.record_violation(format!(
                        "StatefulSet of {pod_name} has {other:?} replicas"
                    ));
                    continue;
                }
            }

            let template = &statefulset["spec"]["template"];
            // The API server refuses to create a pod whose PriorityClass does not exist.
            if template["spec"]["priorityClassName"] == MISSING_PRIORITY_CLASS {
                continue;
            }
            let mut metadata = template["metadata"].clone();
            metadata["name"] = json!(pod_name);
            if let Some(revision) = revision {
                metadata["labels"]["controller-revision-hash"] = json!(revision);
            }
            metadata["ownerReferences"] = json!([{
                "apiVersion": "apps/v1", "kind": "StatefulSet", "controller": true,
                "name": statefulset["metadata"]["name"], "uid": statefulset["metadata"]["uid"],
            }]);
            let mut pod = json!({ "metadata": metadata, "spec": template["spec"] });
            pod["spec"]["nodeName"] = json!(self.schedule(&pod));
            self.store.create("pods", NAMESPACE, pod);
        }
    }

    /// The name of a StatefulSet's template. Only the enumeration pays for it.
    fn revision_of(&self, statefulset: &Value) -> Option<String> {
        self.truth.as_ref()?;
        let mut hasher = std::hash::DefaultHasher::new();
        std::hash::Hash::hash(&statefulset["spec"]["template"], &mut hasher);
        Some(std::hash::Hasher::finish(&hasher).to_string())
    }

    /// Stops the members that have learned of their removal. They do not restart.
    fn stop_removed_members(&mut self) {
        let clusters = &self.clusters;
        let is_removed = |(cluster, member): (u64, u64)| {
            let members = clusters.get(&cluster).map(|cluster| &cluster.members);
            members.is_some_and(|members| members.iter().all(|entry| entry.id != member))
        };
        for process in self.processes.values_mut() {
            if process.cluster_and_member_id.is_some_and(is_removed) && !process.is_partitioned {
                process.cluster_and_member_id = None;
            }
        }
    }

    fn allocate_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// The running members of a cluster on the operator's side of a partition.
    fn running_members(&self, cluster: u64) -> BTreeSet<u64> {
        self.quotas(cluster).into_keys().collect()
    }

    /// The quota of each running member on the operator's side of a partition.
    fn quotas(&self, cluster: u64) -> BTreeMap<u64, u64> {
        self.processes
            .values()
            .filter(|process| !process.is_partitioned)
            .filter_map(|process| Some((process.cluster_and_member_id?, process.quota)))
            .filter(|((cluster_id, _), _)| *cluster_id == cluster)
            .map(|((_, member), quota)| (member, quota))
            .collect()
    }

    /// The leader's member ID: the last transferee if it runs, or else the first running voter. `None` without a
    /// quorum.
    fn leader(&self, cluster: u64) -> Option<u64> {
        let running = self.running_members(cluster);
        let voters: Vec<u64> = self.clusters.get(&cluster)?.voters().collect();
        let running_voters: Vec<u64> = voters
            .iter()
            .copied()
            .filter(|id| running.contains(id))
            .collect();
        let transferee = self
            .clusters
            .get(&cluster)?
            .transferee
            .filter(|transferee| running_voters.contains(transferee));
        let has_quorum = running_voters.len() > voters.len() / 2;
        if !has_quorum {
            return None;
        }
        transferee.or_else(|| running_voters.first().copied())
    }

    /// Handles an eviction by the operator, and checks that it was safe.
    pub fn evict_for_operator(&mut self, name: &str, body: &Value) -> api::ApiResponse {
        let pod = self.store.pod(name).cloned();
        let (status_code, response) = self.evict(name, body);
        if status_code < 300
            && let Some(pod) = pod
        {
            self.check_restart(&pod);
        }
        (status_code, response)
    }

    /// Evicts a pod if the PodDisruptionBudget allows it, as Kubernetes does.
    pub fn evict(&mut self, name: &str, body: &Value) -> api::ApiResponse {
        let Some(pod) = self.store.pod(name).cloned() else {
            return api::failure(404, "NotFound", "not found");
        };
        for budget in self.store.list_objects("poddisruptionbudgets") {
            let labels = budget["spec"]["selector"]["matchLabels"]
                .as_object()
                .cloned()
                .unwrap_or_default();
            let selects = |pod: &Value| {
                labels
                    .iter()
                    .all(|(key, value)| pod["metadata"]["labels"][key] == *value)
            };
            let pods = self.store.list_objects("pods");
            let healthy = pods
                .iter()
                .filter(|pod| selects(pod) && is_ready(pod))
                .count() as u64;
            let selected = pods.iter().filter(|pod| selects(pod)).count();
            let required = min_available(&budget, selected).unwrap_or_default();
            let healthy_after = healthy - u64::from(is_ready(&pod));
            if selects(&pod) && pod["status"]["phase"] == "Running" && healthy_after < required {
                return api::failure(429, "TooManyRequests", "it would violate the budget");
            }
        }
        self.store.delete_pod(name, &body["deleteOptions"])
    }

    /// The current time.
    pub fn now(&self) -> Timestamp {
        let seconds = i64::try_from(self.tick).unwrap_or_default() * TICK_SECONDS;
        Timestamp::from_second(START_UNIX_SECONDS + seconds).unwrap_or_default()
    }
}

impl PodProcess {
    fn has_server(&self) -> bool {
        self.is_standby || self.cluster_and_member_id.is_some()
    }

    fn stop_server(&mut self) {
        (self.is_standby, self.cluster_and_member_id) = (false, None);
    }

    /// Whether its server runs as a member of this etcd cluster.
    fn is_member_of(&self, cluster: u64) -> bool {
        self.cluster_and_member_id
            .is_some_and(|(cluster_id, _)| cluster_id == cluster)
    }
}

impl Cluster {
    /// Whether a voter's database uses at least 90% of its quota.
    fn is_full(&self, quotas: &BTreeMap<u64, u64>) -> bool {
        let mut voters = self.voters();
        voters.any(|voter| {
            let quota = quotas.get(&voter);
            quota.is_some_and(|quota| self.databases.size(voter) * 10 >= quota * 9)
        })
    }

    fn is_voter(&self, member: u64) -> bool {
        self.voters().any(|voter| voter == member)
    }

    fn voters(&self) -> impl Iterator<Item = u64> {
        self.members
            .iter()
            .filter(|member| !member.learner)
            .map(|member| member.id)
    }
}

/// Whether a PodDisruptionBudget counts a pod as healthy.
fn is_ready(pod: &Value) -> bool {
    let condition = &pod["status"]["conditions"][0];
    condition["type"] == "Ready"
        && condition["status"] == "True"
        && pod["metadata"]["deletionTimestamp"].is_null()
}

pub fn data_pvc_of(pod: &Value) -> String {
    string_of(&pod["spec"]["volumes"][0]["persistentVolumeClaim"]["claimName"])
}

/// The PVC for the WAL of a pod's member, if it has one.
pub fn wal_pvc_of(pod: &Value) -> Option<String> {
    let wal = pod["spec"]["volumes"]
        .as_array()?
        .iter()
        .find(|volume| volume["name"] == "wal")?;
    Some(string_of(&wal["persistentVolumeClaim"]["claimName"]))
}

/// The PVCs that a pod mounts.
pub fn pvcs_of(pod: &Value) -> impl Iterator<Item = String> {
    let volumes = pod["spec"]["volumes"].as_array().into_iter().flatten();
    volumes
        .filter_map(|volume| volume["persistentVolumeClaim"]["claimName"].as_str())
        .map(str::to_owned)
}
