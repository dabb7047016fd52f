//! The world around the operator: StatefulSet controller, garbage collection, kubelets with their
//! lag, the server's bootstrap guard (the very function that `cairn` runs), and etcd's membership
//! with its rules. One tick is one small while. It notes every broken promise.
//!
//! This file is what there is, and Kubernetes' controllers. What happens on nodes is in `kubelets.rs` and
//! `servers.rs`, what etcd answers in `members.rs`, what people and mishaps do in `people.rs`, and what must always hold in
//! `promises.rs`, and in `certificates.rs` of who believes whom.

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

use crds::EtcdCluster;
use jiff::Timestamp;
use operator::{
    etcd::{Alarm, Hashes, Member},
    versions::Number,
};
use parking_lot::Mutex;
use record::{Identity, Record};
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
pub use self::promises::slip;
use self::{
    certificates::{Books, Files, Mints},
    promises::kept,
};

pub const NAMESPACE: &str = "prod";
/// How long a tick is.
const TICK_SECONDS: i64 = 5;
/// When the world begins: 2026.
const EPOCH: i64 = 1_767_225_600;
/// Says of a class whether claims without one are of it.
const DEFAULT_CLASS: &str = "storageclass.kubernetes.io/is-default-class";

/// What becomes of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    Normal,
    /// Refused with this code; nothing is done.
    Refuse(u16),
    /// Never answered; nothing is done.
    Hang,
    /// Done, and the answer is lost.
    LoseAnswer,
    /// The operator dies before it is done.
    KillBefore,
    /// The operator dies after it was done.
    KillAfter,
}

/// One fault, at the N-th call.
#[derive(Clone, Copy, Debug)]
pub struct Fault {
    /// Which call, from 1 on.
    pub at: u64,
    /// Whether only calls that change something count.
    pub changes: bool,
    pub fate: Fate,
}

/// A disk, by the UID of its claim.
#[derive(Clone, Debug, Default)]
struct Disk {
    identity: Option<Identity>,
    /// etcd's cluster and member ID.
    data: Option<(u64, u64)>,
}

#[derive(Clone, Debug, Default)]
pub struct Life {
    mounted: Option<Record>,
    /// The certificates that it has, if it speaks TLS.
    pub files: Option<Files>,
    /// The schemes of the URLs that it listens on, for clients and members alike.
    pub takes: BTreeSet<String>,
    /// The annotations and the tick of the last refresh.
    refreshed: (Value, u64),
    marks: BTreeSet<String>,
    /// The member that it runs, and since when.
    pub runs: Option<(u64, u64)>,
    since: u64,
    /// Whether it runs beyond a cut in the network: for others there, and for nobody here.
    pub cut: bool,
    /// Whether it lets in everybody but the operator.
    closed: bool,
    /// The release of etcd that its server stands for.
    release: Number,
    /// How large its database may become, in MiB.
    quota: u64,
}

/// Members that sum up their keys as these were when somebody asked first, and why.
#[derive(Clone, Debug)]
struct Summing {
    addresses: Vec<String>,
    alarms: Vec<Alarm>,
    sums: Hashes,
}

#[derive(Clone, Debug, Default)]
struct Cluster {
    members: Vec<Member>,
    /// Whoever was asked to lead, until it goes down.
    chosen: Option<u64>,
    space: Space,
    level: Level,
}

/// Everything. A clone is a moment to go back to.
#[derive(Clone, Default)]
pub struct World {
    pub store: Store,
    pub tick: u64,
    disks: BTreeMap<String, Disk>,
    pub lives: BTreeMap<String, Life>,
    /// CAs that there were.
    pub books: Books,
    /// Versions of the CAs' Secrets that are in the books.
    booked: BTreeMap<String, Value>,
    pub mints: Mints,
    clusters: BTreeMap<u64, Cluster>,
    pub nodes: Nodes,
    pub archive: backups::Archive,
    /// Members that never catch up, by name.
    pub slow: BTreeSet<String>,
    /// The member that is being defragmented, and until when.
    defragmenting: Option<(u64, u64)>,
    /// The schemes by which clients come, where a scenario has some.
    pub clients: BTreeSet<&'static str>,
    /// Whether servers need more memory than they had so far.
    pub hungry: bool,
    /// What the images begin with that no registry has any more. Who runs with one goes on.
    pub gone_image: Option<&'static str>,
    /// Disks that answer with errors, by claim: to the one pod with this UID, or to all.
    pub bad_disks: BTreeMap<String, Option<String>>,
    /// Members whose pods do not start, by name.
    pub frozen: BTreeSet<String>,
    /// Members whose disks do not reach the nodes of their next pods, by name.
    pub detached: BTreeSet<String>,
    /// What the API server refuses for good: whether it takes a resource's new contents.
    pub refuses: Option<fn(&str, &Value) -> bool>,
    /// Ticks after which the controller of StatefulSets hears that one is to have no pod.
    pub set_lag: u64,
    /// Since when StatefulSets are to have none, by UID.
    stopped: BTreeMap<String, u64>,
    /// What members sum up, and until when.
    summing: Option<(Summing, u64)>,
    /// Members without the last entries of the log, by name.
    pub behind: BTreeSet<String>,
    /// Members that have the last entries of the log and do not know yet that they are committed, by name.
    pub fuller: BTreeSet<String>,
    /// Members that do not take the lead in time, by name.
    pub unfit: BTreeSet<String>,
    /// Members that were given up when another one went on alone.
    given_up: BTreeSet<u64>,
    /// Whether members ask which user calls.
    pub authenticates: bool,
    /// Whether somebody accepts that those may run on.
    pub splits: bool,
    /// How often a cluster was founded for an object, by its UID.
    pub founded: BTreeMap<String, u32>,
    next_id: u64,
    pub calls: u64,
    pub changes: u64,
    pub fault: Option<Fault>,
    /// Rights that the operator's requests needed.
    pub used: BTreeSet<Right>,
    pub killed: Arc<Notify>,
    /// Promises that were broken.
    pub broken: Vec<String>,
    /// Every change, in order.
    pub log: Vec<String>,
}

pub fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

/// No registry has it.
pub const NO_IMAGE: &str = "nowhere.test/none";

/// A label by which somebody's NetworkPolicy selects pods, and keeps the operator out of them.
pub const CLOSED: &str = "closed";

/// A priority class that is not there: the API server takes no pod of it.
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

    /// A call arrives.
    pub fn meet(&mut self, changes: bool, what: &str) -> Fate {
        self.calls += 1;
        self.changes += u64::from(changes);
        let Some(fault) = self.fault else {
            return Fate::Normal;
        };
        let count = match fault.changes {
            true if !changes => return Fate::Normal,
            true => self.changes,
            false => self.calls,
        };
        if count == fault.at {
            self.log
                .push(format!("tick {}: {:?} at {what}", self.tick, fault.fate));
            fault.fate
        } else {
            Fate::Normal
        }
    }

    /// Where each cluster stands.
    pub fn levels(&self) -> impl Iterator<Item = &Level> {
        self.clusters.values().map(|cluster| &cluster.level)
    }

    pub fn kill(&mut self) {
        self.killed.notify_one();
    }

    /// A change was made.
    pub fn changed(&mut self, what: &str, object: &Value) {
        self.check_words(what, object);
        if what.contains("/events") {
            return;
        }
        let record = object["data"]["record.json"].as_str().unwrap_or_default();
        self.log
            .push(format!("tick {}: {what} {record}", self.tick));
    }

    pub fn break_promise(&mut self, what: String) {
        self.log.push(format!("tick {}: BROKEN {what}", self.tick));
        self.broken.push(what);
    }

    pub fn cluster(&self, name: &str) -> Option<EtcdCluster> {
        let object = self.store.get("etcdclusters", NAMESPACE, name)?;
        EtcdCluster::deserialize(object.as_ref()).ok()
    }

    /// Time passes.
    pub fn tick(&mut self) {
        self.tick += 1;
        self.store.now = self.now().to_string();
        self.end_pods();
        self.tend_nodes();
        self.collect();
        self.run_sets();
        self.end_the_removed();
        self.run_pods();
        self.show_pods();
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

    /// Children go with their owners, claims once no pod uses them.
    fn collect(&mut self) {
        let objects = self.store.objects.values();
        let uids = objects.filter_map(|object| object["metadata"]["uid"].as_str());
        let uids: BTreeSet<&str> = uids.collect();
        let pods = self.store.all("pods");
        let used: BTreeSet<String> = pods.iter().map(|pod| claim_of(pod)).collect();
        let mut gone = Vec::new();
        for (key, object) in &self.store.objects {
            let owners = object["metadata"]["ownerReferences"].as_array();
            let lives = |owner: &Value| owner["uid"].as_str().is_some_and(|uid| uids.contains(uid));
            let orphan =
                owners.is_some_and(|owners| !owners.is_empty() && !owners.iter().any(lives));
            let ending = object["metadata"]["deletionTimestamp"].is_string();
            let free = match key.0.as_str() {
                "persistentvolumeclaims" => !used.contains(&key.2),
                "etcdclusters" => object["metadata"]["finalizers"][0].is_null(),
                plural => plural != "pods",
            };
            if orphan || (ending && free) {
                gone.push(key.clone());
            }
        }
        for key in gone {
            // Nobody ends a pod whose node has no power.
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
            let told = json!({
                "observedGeneration": set["metadata"]["generation"],
                "replicas": u8::from(there),
            });
            let own = text(&set["metadata"]["name"]);
            self.store.tell("statefulsets", &own, told);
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
                    self.break_promise(format!("StatefulSet of {name} has {other:?} replicas"));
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
            pod["spec"]["nodeName"] = json!(self.place(&pod));
            self.store.create("pods", NAMESPACE, pod);
        }
    }

    /// Members of whose removal they have heard end, and do not come back.
    fn end_the_removed(&mut self) {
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

    fn fresh(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    /// Members of a cluster that run, on this side of a cut.
    fn running(&self, cluster: u64) -> BTreeSet<u64> {
        self.quotas(cluster).into_keys().collect()
    }

    /// The same with their quotas.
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

    /// The operator restarts a member.
    pub fn restart(&mut self, name: &str, body: &Value) -> api::Answer {
        let pod = self.store.get("pods", NAMESPACE, name).cloned();
        let ended = self.evict(name, body);
        if let Some(pod) = pod.filter(|_| ended.0 < 300) {
            self.check_restart(&pod);
        }
        ended
    }

    /// Somebody asks for a pod's end: the budget decides, as Kubernetes' would.
    pub fn evict(&mut self, name: &str, body: &Value) -> api::Answer {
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

    /// What time it is.
    pub fn now(&self) -> Timestamp {
        let seconds = i64::try_from(self.tick).unwrap_or_default() * TICK_SECONDS;
        Timestamp::from_second(EPOCH + seconds).unwrap_or_default()
    }
}

impl Cluster {
    /// Whether a database is not well below the quota.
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

/// Whether a budget counts a pod.
fn is_ready(pod: &Value) -> bool {
    let told = &pod["status"]["conditions"][0];
    told["type"] == "Ready"
        && told["status"] == "True"
        && pod["metadata"]["deletionTimestamp"].is_null()
}

pub fn claim_of(pod: &Value) -> String {
    text(&pod["spec"]["volumes"][0]["persistentVolumeClaim"]["claimName"])
}
