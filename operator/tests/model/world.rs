//! The world around the operator: the StatefulSet controller, garbage collection, kubelets with their lag, the server's
//! real bootstrap guard, and etcd's membership rules. Time advances in ticks. Every invariant violation is recorded.
//!
//! This file has the state and the Kubernetes controllers. `kubelets.rs` and `servers.rs` model nodes, `members.rs`
//! etcd's API, and `people.rs` user actions and failures. `promises.rs` has the invariants, and `certificates.rs` those
//! of TLS trust.

pub mod backups;
pub mod certificates;
mod kubelets;
mod members;
mod people;
mod promises;
mod servers;
mod state;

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

use crate::model::{
    api::{self, Right, Store},
    level::Level,
    nodes::Nodes,
    space::Space,
};

pub use self::members::Members;
pub use self::promises::find_slip;
use self::{
    certificates::{CaLedger, Files, Mints},
    promises::kept,
};

pub const NAMESPACE: &str = "prod";
const TICK_SECONDS: i64 = 5;
/// The start time: 2026-01-01.
const EPOCH: i64 = 1_767_225_600;
/// The annotation that marks the default StorageClass.
const DEFAULT_CLASS: &str = "storageclass.kubernetes.io/is-default-class";

/// The outcome of a call, as fault injection decides it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    Normal,
    /// Refused with this code, without effect.
    Refuse(u16),
    /// Never answered, without effect.
    Hang,
    /// Applied, but the response is lost.
    LoseAnswer,
    /// The operator is killed before the call is applied.
    KillBefore,
    /// The operator is killed after the call is applied.
    KillAfter,
}

/// One fault, at the N-th call.
#[derive(Clone, Copy, Debug)]
pub struct Fault {
    /// The number of the call, counted from 1.
    pub at: u64,
    /// Whether only mutating calls count.
    pub changes: bool,
    pub fate: Fate,
}

/// A volume, identified by the UID of its PVC.
#[derive(Clone, Debug, Default)]
struct Disk {
    identity: Option<Identity>,
    /// etcd's cluster and member ID.
    data: Option<(u64, u64)>,
    /// The UID of the PVC with the WAL of this data, if that is another one.
    wal: Option<String>,
}

#[derive(Clone, Debug, Default)]
pub struct PodProcess {
    mounted: Option<Record>,
    /// The mounted certificates, if it uses TLS.
    pub files: Option<Files>,
    /// The schemes of the URLs that it listens on, for clients and members alike.
    pub takes: BTreeSet<String>,
    /// The annotations and the tick of the last refresh.
    refreshed: (Value, u64),
    marks: BTreeSet<String>,
    /// The cluster ID and member ID of the running server.
    pub runs: Option<(u64, u64)>,
    since: u64,
    /// Whether it is behind a network partition: it runs, but the operator's side cannot reach it.
    pub cut: bool,
    /// Whether it accepts connections from everything except the operator.
    closed: bool,
    /// The etcd version that its server implements.
    release: Number,
    /// Its database quota, in MiB.
    quota: u64,
}

/// A running hash calculation: the members, the alarms that caused it, and the hashes at the first request.
#[derive(Clone, Debug)]
struct HashJob {
    addresses: Vec<String>,
    alarms: Vec<Alarm>,
    sums: Hashes,
}

#[derive(Clone, Debug, Default)]
struct Cluster {
    members: Vec<Member>,
    /// The target of the last leadership transfer. It leads while it runs.
    chosen: Option<u64>,
    space: Space,
    level: Level,
}

/// The whole model. A clone is a checkpoint.
#[derive(Clone, Default)]
pub struct World {
    pub store: Store,
    pub tick: u64,
    disks: BTreeMap<String, Disk>,
    pub lives: BTreeMap<String, PodProcess>,
    /// All CAs that ever existed.
    pub books: CaLedger,
    /// The versions of the CA Secrets that `books` has recorded.
    booked: BTreeMap<String, Value>,
    pub mints: Mints,
    clusters: BTreeMap<u64, Cluster>,
    pub nodes: Nodes,
    pub archive: backups::Archive,
    /// Members that never catch up, by name.
    pub slow: BTreeSet<String>,
    /// The member that is being defragmented, and until when.
    defragmenting: Option<(u64, u64)>,
    /// The URL schemes that clients use, if the scenario has clients.
    pub clients: BTreeSet<&'static str>,
    /// The clients that each member reports; `None` for servers that are too old for that.
    pub connected: Option<Vec<contract::clients::Client>>,
    /// Whether servers run out of memory unless their limit is 4Gi.
    pub hungry: bool,
    /// The prefix of images that can no longer be pulled. Running pods continue.
    pub gone_image: Option<&'static str>,
    /// Volumes with I/O errors, by PVC. They fail for the pod with this UID, or for all pods.
    pub bad_disks: BTreeMap<String, Option<String>>,
    /// Members whose pods do not start, by name.
    pub frozen: BTreeSet<String>,
    /// Members whose volumes cannot be attached for their next pods, by name.
    pub detached: BTreeSet<String>,
    /// A permanent refusal by the API server: whether it refuses this body for this resource.
    pub refuses: Option<fn(&str, &Value) -> bool>,
    /// The delay of the StatefulSet controller when it scales to zero, in ticks.
    pub set_lag: u64,
    /// The tick at which each StatefulSet was scaled to zero, by UID.
    stopped: BTreeMap<String, u64>,
    /// The running hash calculation, and the tick at which it ends.
    summing: Option<(HashJob, u64)>,
    /// Members without the last entries of the log, by name.
    pub behind: BTreeSet<String>,
    /// Members that have the last entries of the log and do not know yet that they are committed, by name.
    pub fuller: BTreeSet<String>,
    /// Members to which a leadership transfer times out, by name.
    pub unfit: BTreeSet<String>,
    /// Members that a quorum recovery discarded.
    given_up: BTreeSet<u64>,
    /// Whether etcd's authentication is enabled.
    pub authenticates: bool,
    /// Whether a user accepts that discarded members may still run (split brain).
    pub splits: bool,
    /// How often each EtcdCluster was bootstrapped, by UID.
    pub founded: BTreeMap<String, u32>,
    next_id: u64,
    pub calls: u64,
    pub changes: u64,
    pub fault: Option<Fault>,
    /// The RBAC permissions that the operator's requests needed.
    pub used: BTreeSet<Right>,
    pub killed: Arc<Notify>,
    /// Invariant violations.
    pub broken: Vec<String>,
    /// Every change, in order.
    pub log: Vec<String>,
}

pub fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

/// An image that cannot be pulled.
pub const NO_IMAGE: &str = "nowhere.test/none";

/// A pod label that a user's NetworkPolicy selects, which blocks the operator.
pub const CLOSED: &str = "closed";

/// A PriorityClass that does not exist. The API server refuses pods that use it.
pub const NO_CLASS: &str = "missing";

impl World {
    pub fn new() -> Arc<Mutex<Self>> {
        let mut world = Self {
            next_id: 1,
            ..Self::default()
        };
        world.store.now = world.now().to_string();
        for (class, grows) in [("standard", false), ("elastic", true)] {
            let default = json!({ DEFAULT_CLASS: (!grows).to_string() });
            let class = json!({
                "metadata": { "name": class, "annotations": default },
                "provisioner": "model", "allowVolumeExpansion": grows,
            });
            world.store.create("storageclasses", "", class);
        }
        world.make_nodes();
        Arc::new(Mutex::new(world))
    }

    /// Counts a call and decides whether it gets the fault.
    pub fn register_call(&mut self, changes: bool, what: &str) -> Fate {
        self.calls += 1;
        self.changes += u64::from(changes);
        let Some(fault) = self.fault else {
            return Fate::Normal;
        };
        if fault.changes && !changes {
            return Fate::Normal;
        }
        let count = if fault.changes {
            self.changes
        } else {
            self.calls
        };
        if count == fault.at {
            self.log
                .push(format!("tick {}: {:?} at {what}", self.tick, fault.fate));
            fault.fate
        } else {
            Fate::Normal
        }
    }

    /// The version state of each cluster.
    pub fn levels(&self) -> impl Iterator<Item = &Level> {
        self.clusters.values().map(|cluster| &cluster.level)
    }

    pub fn kill(&mut self) {
        self.killed.notify_one();
    }

    /// Logs a change and checks its messages.
    pub fn changed(&mut self, what: &str, object: &Value) {
        self.check_messages(what, object);
        if what.contains("/events") {
            return;
        }
        let record = object["data"]["record.json"].as_str().unwrap_or_default();
        self.log
            .push(format!("tick {}: {what} {record}", self.tick));
    }

    pub fn record_violation(&mut self, what: String) {
        self.log.push(format!("tick {}: BROKEN {what}", self.tick));
        self.broken.push(what);
    }

    pub fn cluster(&self, name: &str) -> Option<EtcdCluster> {
        let object = self.store.get("etcdclusters", NAMESPACE, name)?;
        EtcdCluster::deserialize(object.as_ref()).ok()
    }

    /// Advances the world by one tick.
    pub fn tick(&mut self) {
        self.tick += 1;
        self.store.now = self.now().to_string();
        self.end_pods();
        self.update_nodes();
        self.collect();
        self.run_sets();
        self.stop_removed_members();
        self.run_pods();
        self.update_pod_statuses();
        self.run_backups();
        for id in self.clusters.keys().copied().collect::<Vec<_>>() {
            let quotas = self.quotas(id);
            let cluster = self.clusters.get_mut(&id).unwrap();
            let voters = cluster.voters();
            let voters = voters.filter_map(|voter| Some((voter, *quotas.get(&voter)?)));
            let voters = voters.collect();
            cluster.space.tick(voters);
            let lives = self.lives.values();
            let own = lives.filter(|life| life.runs.is_some_and(|(of, _)| of == id));
            let releases: Vec<Number> = own.map(|life| life.release).collect();
            if releases.len() == cluster.members.len() {
                cluster.level.tick(&releases);
            }
        }
        self.check();
    }

    /// Removes objects whose owners are gone, and deleted PVCs that no pod uses.
    fn collect(&mut self) {
        let objects = self.store.objects.values();
        let uids = objects.filter_map(|object| object["metadata"]["uid"].as_str());
        let uids: BTreeSet<&str> = uids.collect();
        let pods = self.store.all("pods");
        let used: BTreeSet<String> = pods.iter().flat_map(|pod| claims_of(pod)).collect();
        let mut gone = Vec::new();
        for (key, object) in &self.store.objects {
            let owners = object["metadata"]["ownerReferences"].as_array();
            let lives = |owner: &Value| owner["uid"].as_str().is_some_and(|uid| uids.contains(uid));
            let orphan =
                owners.is_some_and(|owners| !owners.is_empty() && !owners.iter().any(lives));
            let ending = object["metadata"]["deletionTimestamp"].is_string();
            let free = match key.0.as_str() {
                "persistentvolumeclaims" => !used.contains(&key.2),
                "etcdclusters" | "etcdusers" | "etcdroles" => {
                    object["metadata"]["finalizers"][0].is_null()
                }
                plural => plural != "pods",
            };
            if orphan || (ending && free) {
                gone.push(key.clone());
            }
        }
        for key in gone {
            // A pod on a failed node stays Terminating.
            if key.0 == "pods" && self.is_stuck(&self.store.objects[&key]) {
                self.delete_pod(&key.2);
                continue;
            }
            let object = self.store.objects.remove(&key).unwrap_or_default();
            let uid = text(&object["metadata"]["uid"]);
            self.lives.remove(&uid);
            if key.0 == "persistentvolumeclaims" {
                self.disks.remove(&uid);
            }
        }
    }

    fn run_sets(&mut self) {
        for set in self.store.all("statefulsets") {
            let name = format!("{}-0", text(&set["metadata"]["name"]));
            let there = self.store.get("pods", NAMESPACE, &name).is_some();
            let status = json!({
                "observedGeneration": set["metadata"]["generation"],
                "replicas": u8::from(there),
            });
            let own = text(&set["metadata"]["name"]);
            self.store.set_status("statefulsets", &own, status);
            let uid = text(&set["metadata"]["uid"]);
            let stops = set["spec"]["replicas"] == 0;
            if !stops {
                self.stopped.remove(&uid);
            }
            match set["spec"]["replicas"].as_i64() {
                Some(1) if !there => {}
                Some(1) => continue,
                Some(0) => {
                    let since = *self.stopped.entry(uid).or_insert(self.tick);
                    if self.tick >= since + self.set_lag {
                        self.store.end(&name, &Value::Null);
                    }
                    continue;
                }
                other => {
                    self.record_violation(format!("StatefulSet of {name} has {other:?} replicas"));
                    continue;
                }
            }
            let template = &set["spec"]["template"];
            if template["spec"]["priorityClassName"] == NO_CLASS {
                continue;
            }
            let mut metadata = template["metadata"].clone();
            metadata["name"] = json!(name);
            metadata["ownerReferences"] = json!([{
                "apiVersion": "apps/v1", "kind": "StatefulSet", "controller": true,
                "name": set["metadata"]["name"], "uid": set["metadata"]["uid"],
            }]);
            let mut pod = json!({ "metadata": metadata, "spec": template["spec"] });
            pod["spec"]["nodeName"] = json!(self.schedule(&pod));
            self.store.create("pods", NAMESPACE, pod);
        }
    }

    /// Stops the members that have learned of their removal. They do not restart.
    fn stop_removed_members(&mut self) {
        let clusters = &self.clusters;
        let removed = |(cluster, member): (u64, u64)| {
            let members = clusters.get(&cluster).map(|cluster| &cluster.members);
            members.is_some_and(|members| members.iter().all(|line| line.id != member))
        };
        for life in self.lives.values_mut() {
            if life.runs.is_some_and(removed) && !life.cut {
                life.runs = None;
            }
        }
    }

    fn allocate_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    /// The running members of a cluster on the operator's side of a partition.
    fn running(&self, cluster: u64) -> BTreeSet<u64> {
        self.quotas(cluster).into_keys().collect()
    }

    /// The quota of each running member on the operator's side of a partition.
    fn quotas(&self, cluster: u64) -> BTreeMap<u64, u64> {
        let here = self.lives.values().filter(|life| !life.cut);
        let runs = here.filter_map(|life| Some((life.runs?, life.quota)));
        runs.filter(|((of, _), _)| *of == cluster)
            .map(|((_, member), quota)| (member, quota))
            .collect()
    }

    fn leader(&self, cluster: u64) -> Option<u64> {
        let running = self.running(cluster);
        let voters: Vec<u64> = self.clusters.get(&cluster)?.voters().collect();
        let up: Vec<u64> = voters
            .iter()
            .copied()
            .filter(|id| running.contains(id))
            .collect();
        let chosen = self.clusters.get(&cluster)?.chosen;
        let chosen = chosen.filter(|chosen| up.contains(chosen));
        (up.len() > voters.len() / 2).then(|| chosen.or_else(|| up.first().copied()))?
    }

    /// Handles an eviction by the operator, and checks that it was safe.
    pub fn restart(&mut self, name: &str, body: &Value) -> api::ApiResponse {
        let pod = self.store.get("pods", NAMESPACE, name).cloned();
        let ended = self.evict(name, body);
        if let Some(pod) = pod.filter(|_| ended.0 < 300) {
            self.check_restart(&pod);
        }
        ended
    }

    /// Evicts a pod if the PodDisruptionBudget allows it, as Kubernetes does.
    pub fn evict(&mut self, name: &str, body: &Value) -> api::ApiResponse {
        let Some(pod) = self.store.get("pods", NAMESPACE, name).cloned() else {
            return api::failure(404, "NotFound", "not found");
        };
        for budget in self.store.all("poddisruptionbudgets") {
            let labels = budget["spec"]["selector"]["matchLabels"]
                .as_object()
                .cloned();
            let labels = labels.unwrap_or_default();
            let selects = |pod: &Value| {
                let mut labels = labels.iter();
                labels.all(|(key, value)| pod["metadata"]["labels"][key] == *value)
            };
            let pods = self.store.all("pods");
            let healthy = pods
                .iter()
                .filter(|pod| selects(pod) && is_ready(pod))
                .count() as u64;
            let all = pods.iter().filter(|pod| selects(pod)).count();
            let least = kept(&budget, all).unwrap_or_default();
            let left = healthy - u64::from(is_ready(&pod));
            if selects(&pod) && pod["status"]["phase"] == "Running" && left < least {
                return api::failure(429, "TooManyRequests", "it would violate the budget");
            }
        }
        self.store.end(name, &body["deleteOptions"])
    }

    /// The current time.
    pub fn now(&self) -> Timestamp {
        let seconds = i64::try_from(self.tick).unwrap_or_default() * TICK_SECONDS;
        Timestamp::from_second(EPOCH + seconds).unwrap_or_default()
    }
}

impl Cluster {
    /// Whether a voter's database uses at least 90% of its quota.
    fn is_full(&self, quotas: &BTreeMap<u64, u64>) -> bool {
        let mut voters = self.voters();
        voters.any(|voter| {
            let quota = quotas.get(&voter);
            quota.is_some_and(|quota| self.space.size(voter) * 10 >= quota * 9)
        })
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

pub fn claim_of(pod: &Value) -> String {
    text(&pod["spec"]["volumes"][0]["persistentVolumeClaim"]["claimName"])
}

/// The PVC for the WAL of a pod's member, if it has one.
pub fn wal_claim_of(pod: &Value) -> Option<String> {
    let mut volumes = pod["spec"]["volumes"].as_array()?.iter();
    let wal = volumes.find(|volume| volume["name"] == "wal")?;
    Some(text(&wal["persistentVolumeClaim"]["claimName"]))
}

/// The PVCs of a pod's member.
pub fn claims_of(pod: &Value) -> impl Iterator<Item = String> + use<> {
    std::iter::once(claim_of(pod)).chain(wal_claim_of(pod))
}
