//! What there is: everything that a plan rests on, read anew in each pass.
//!
//! Nothing comes from a watch's cache. A list that lags behind a write of our own would make a
//! member twice.
//!
//! This file reads the cluster's objects and puts the picture together. `member.rs` and `pod.rs` are what each member
//! has of them, `node.rs` where it stands, `answers.rs` what it says itself.

mod answers;
mod member;
mod node;
mod pod;

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    future::Future,
    time::Duration,
};

use crds::{
    EtcdCluster, EtcdClusterSpec, EtcdClusterStatus, quantity,
    status::{LogEntry, TlsStatus},
};
use futures::future::join3;
use jiff::Timestamp;
use k8s_openapi::{
    api::{
        apps::v1::StatefulSet,
        core::v1::{ConfigMap, PersistentVolumeClaim, Pod, Secret, Service},
        networking::v1::NetworkPolicy,
        policy::v1::PodDisruptionBudget,
        storage::v1::StorageClass,
    },
    apimachinery::pkg::{
        apis::meta::v1::{ObjectMeta, OwnerReference},
        util::intstr::IntOrString,
    },
};
use kube::{Api, Client, Resource, ResourceExt, api::ListParams};
use serde::de::DeserializeOwned;

use crate::{
    Error, Settings,
    backup::{self, Backups},
    desired::{self, Made, Wanted, covers},
    etcd::{Alarm, Etcd, Hash, Member},
    names::{self, Names},
    pki::{Cover, Pki, given, look},
    schedule::Maintenance,
    versions,
};

use self::{
    answers::{answers, members},
    member::{record_seen, set_seen},
    node::nodes,
};
pub(crate) use self::{
    member::volume_seen,
    pod::{pod_seen, task_end, trouble_of_backup},
};
pub use self::{
    member::{Seen, Set, Volume, Written},
    node::NodeSeen,
    pod::{
        DATA_DAMAGED, DATA_LOST, DISK_FAILED, FOREIGN_DATA, INVALID_FLAGS, OUT_OF_MEMORY, PodSeen,
        SERVER,
    },
};

/// How long the API server has to answer a question.
const READ: Duration = Duration::from_secs(15);
/// How much of the annotation that asks for a restart counts: pods bear it, too.
const RESTART_CHARS: usize = 64;

/// What a plan is made from.
#[derive(Clone, Debug)]
pub struct Observed {
    /// The cluster's names.
    pub names: Names,
    /// What the user wants.
    pub spec: EtcdClusterSpec,
    /// What was told last; also the operator's memory.
    pub status: EtcdClusterStatus,
    /// Generation of the spec.
    pub generation: Option<i64>,
    /// Version of the object that spec and status were read from.
    pub resource_version: String,
    /// Whether the object is being deleted.
    pub deleting: bool,
    /// The object's annotations: some ask for something to be done once.
    pub annotations: BTreeMap<String, String>,
    /// When this was seen.
    pub now: Timestamp,
    /// Whether the spec lets the cluster be disturbed now.
    pub maintenance: Maintenance,
    /// The operator's settings.
    pub settings: Settings,
    /// What pods are made from now.
    pub template: Made,
    /// Members that somebody asked to stop.
    pub fenced: BTreeSet<i64>,
    /// Hash of the whole spec.
    pub spec_hash: String,
    /// What exists of each member, by its number.
    pub members: BTreeMap<i64, Seen>,
    /// Claims whose members have left, by their number. They are no member's any more.
    pub retired: BTreeMap<i64, Volume>,
    /// Objects that bear the cluster's name and are not its own.
    pub foreign: Vec<Foreign>,
    /// The headless service: whether it is as it should be.
    pub peer_service: Option<bool>,
    /// The clients' service: whether it is as it should be.
    pub client_service: Option<bool>,
    /// The disruption budget.
    pub budget: Option<Budget>,
    /// Who reaches the members.
    pub network_policy: Option<Policy>,
    /// etcd's member list, if a quorum gave it.
    pub list: Option<Vec<Member>>,
    /// Whether a storage class lets claims grow, for classes that matter now.
    pub classes: BTreeMap<String, bool>,
    /// The nodes of members that lead, are not ready, or may have to leave.
    pub nodes: BTreeMap<String, NodeSeen>,
    /// Members that somebody wants to have replaced.
    pub replace: BTreeSet<i64>,
    /// Whether authentication is on. It is asked when the cluster is to leave TLS.
    pub authenticates: Option<bool>,
    /// The alarms that stand.
    pub alarms: Vec<Alarm>,
    /// Sums of members' keys, when an alarm says that they differ.
    pub hashes: BTreeMap<i64, Hash>,
    /// Whether members are still at that.
    pub hashing: bool,
    /// Whether the history is given up that an alarm was about.
    pub compacted: Option<bool>,
    /// The cluster's certificates.
    pub pki: Pki,
    /// Its backups and restores.
    pub backups: Backups,
    /// What went wrong in this operator's last try.
    pub failure: Option<Failure>,
    /// Steps that failed and that nothing else rests on, by their names.
    pub put_off: BTreeMap<Cow<'static, str>, PutOff>,
    /// The last entry of the log that this operator saw a member have while there was a quorum. It is
    /// only told.
    pub last_seen: Option<LogEntry>,
}

/// What failed last. It is only told, never decided upon.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The step's name.
    pub step: String,
    /// One word.
    pub reason: String,
    /// What happened.
    pub message: String,
    /// How often in a row.
    pub attempts: i64,
}

/// A step that failed and that others do not wait for. Should this be forgotten it is tried at once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PutOff {
    /// How often it has failed in a row.
    pub attempts: u32,
    /// When it is tried again.
    pub until: Timestamp,
    /// What happened.
    pub message: String,
    /// When it fails until somebody acts: why, in a word.
    pub refused: Option<&'static str>,
}

/// An object with the cluster's name on it that belongs to somebody else.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Foreign {
    /// Kind of the object.
    pub kind: &'static str,
    /// Its name.
    pub name: String,
    /// UID of the cluster that it says it is of.
    pub cluster_uid: String,
    /// Of a claim: the UID that the data on it know their cluster by.
    pub identity: String,
    /// Of a claim: etcd's ID of the cluster whose data it holds.
    pub cluster_id: Option<String>,
    /// Whether Kubernetes takes it away by itself: it is being deleted, or was an earlier cluster's of this name.
    pub goes: bool,
    /// This version of it.
    pub target: Target,
}

/// The disruption budget as it is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Budget {
    /// Pods that stay.
    pub min_available: i32,
    /// Whether the rest of it is as it should be.
    pub intact: bool,
    /// For deleting exactly this one.
    pub target: Target,
}

/// The network policy as it is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Policy {
    /// Whether it is as it should be.
    pub intact: bool,
    /// For deleting exactly this one.
    pub target: Target,
}

/// One version of one object.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Target {
    /// Its UID.
    pub uid: String,
    /// Its version.
    pub resource_version: String,
}

impl Target {
    /// This version of an object.
    pub fn of(metadata: &ObjectMeta) -> Self {
        Self {
            uid: metadata.uid.clone().unwrap_or_default(),
            resource_version: metadata.resource_version.clone().unwrap_or_default(),
        }
    }
}

/// Reads all that matters to one cluster. `None` when its object is gone.
///
/// # Errors
/// The API server did not answer. That members do not answer is part of the picture.
pub async fn observe<E: Etcd>(
    client: &Client,
    etcd: &E,
    settings: &Settings,
    now: Timestamp,
    (namespace, name): (&str, &str),
    failure: Option<Failure>,
) -> Result<Option<Observed>, Error> {
    let api: Api<EtcdCluster> = Api::namespaced(client.clone(), namespace);
    let Some(cluster) = read("read the EtcdCluster", api.get_opt(name)).await? else {
        return Ok(None);
    };
    let names = Names::of(&cluster);
    let restart = annotation(&cluster.metadata, names::RESTART);
    let restart: Option<String> = restart.map(|text| text.chars().take(RESTART_CHARS).collect());
    let mut wanted = Wanted {
        names: &names,
        spec: &cluster.spec,
        version: "",
        restart: restart.as_deref(),
        requests: None,
        settings,
    };
    let mut observed = Observed {
        status: cluster.status.clone().unwrap_or_default(),
        generation: cluster.metadata.generation,
        resource_version: cluster.resource_version().unwrap_or_default(),
        deleting: cluster.metadata.deletion_timestamp.is_some(),
        annotations: cluster.annotations().clone(),
        now,
        maintenance: Maintenance::of(&cluster.spec.maintenance_windows, now),
        settings: settings.clone(),
        template: Made::default(),
        fenced: named(&cluster.metadata, names::FENCE, &names),
        spec_hash: wanted.spec_hash(),
        members: BTreeMap::new(),
        foreign: Vec::new(),
        peer_service: None,
        client_service: None,
        budget: None,
        network_policy: None,
        list: None,
        retired: BTreeMap::new(),
        classes: BTreeMap::new(),
        nodes: BTreeMap::new(),
        replace: named(&cluster.metadata, names::REPLACE, &names),
        authenticates: None,
        alarms: Vec::new(),
        hashes: BTreeMap::new(),
        hashing: false,
        compacted: None,
        pki: Pki::default(),
        backups: Backups {
            finalizers: cluster.finalizers().to_vec(),
            created: cluster.creation_timestamp().map(|time| time.0),
            deleted: cluster
                .metadata
                .deletion_timestamp
                .as_ref()
                .map(|time| time.0),
            ..Backups::default()
        },
        failure,
        put_off: BTreeMap::new(),
        last_seen: None,
        spec: cluster.spec.clone(),
        names: names.clone(),
    };
    observed.pki.take_cluster(&cluster.metadata);
    let pods = objects(client, &wanted, &mut observed).await?;
    // Now it is known whether its members speak TLS, and what they run.
    let (own, version) = (observed.names.clone(), observed.version());
    let requests = observed.status.requests.clone();
    (wanted.names, wanted.version) = (&own, &version);
    wanted.requests = requests.as_ref();
    observed.template = wanted.made();
    given::take(client, &mut observed).await?;
    Box::pin(backup::observe::take(client, &wanted, &pods, &mut observed)).await?;
    classes(client, &mut observed).await?;
    nodes(client, &mut observed).await?;
    let etcd = etcd.reaching(&observed.reach());
    let questions = join3(
        answers(&etcd, &observed),
        look::shown(&etcd, &observed),
        backup::observe::ask_archiver(&etcd, &observed),
    );
    let (answers, shown, report) = questions.await;
    observed.backups.report = report;
    observed.pki.take_shown(shown);
    members(&etcd, &mut observed, answers).await;
    Ok(Some(observed))
}

pub(crate) async fn read<T>(
    action: &str,
    question: impl Future<Output = kube::Result<T>>,
) -> Result<T, Error> {
    match tokio::time::timeout(READ, question).await {
        Ok(answer) => answer.map_err(|source| Error::Api {
            action: action.to_owned(),
            source: Box::new(source),
        }),
        Err(_) => Err(Error::Timeout(action.to_owned())),
    }
}

pub(crate) async fn list<K>(client: &Client, names: &Names, what: &str) -> Result<Vec<K>, Error>
where
    K: kube::Resource<DynamicType = (), Scope = kube::core::NamespaceResourceScope>
        + Clone
        + DeserializeOwned
        + std::fmt::Debug,
{
    let api: Api<K> = Api::namespaced(client.clone(), &names.namespace);
    let selector = ListParams::default().labels(&names.selector());
    Ok(read(&format!("list {what}"), api.list(&selector))
        .await?
        .items)
}

/// The Secrets of a cluster that speaks TLS, or may do so.
async fn secrets(
    client: &Client,
    names: &Names,
    latched: Option<&TlsStatus>,
) -> Result<Vec<Secret>, Error> {
    if latched.is_some_and(|latched| !latched.enabled && latched.change.is_none()) {
        Ok(Vec::new())
    } else {
        list(client, names, "Secrets").await
    }
}

/// Takes in the objects with the cluster's label. Returns the pods that are no members.
async fn objects(
    client: &Client,
    wanted: &Wanted<'_>,
    to: &mut Observed,
) -> Result<Vec<Pod>, Error> {
    let names = wanted.names;
    let (sets, secrets, volumes, maps, pods, services, budgets, policies) = tokio::try_join!(
        list::<StatefulSet>(client, names, "StatefulSets"),
        secrets(client, names, to.status.tls.as_ref()),
        list::<PersistentVolumeClaim>(client, names, "claims"),
        list::<ConfigMap>(client, names, "ConfigMaps"),
        list::<Pod>(client, names, "pods"),
        list::<Service>(client, names, "Services"),
        list::<PodDisruptionBudget>(client, names, "PodDisruptionBudgets"),
        list::<NetworkPolicy>(client, names, "NetworkPolicies"),
    )?;
    let number_of = |pod: &Pod| names.number(pod.name_any().strip_suffix("-0")?);
    let (pods, other_pods): (Vec<Pod>, Vec<Pod>) =
        pods.into_iter().partition(|pod| number_of(pod).is_some());
    // Those of an earlier cluster of the name say nothing of this one.
    let own = |metadata: &ObjectMeta| is_labelled(metadata, names);
    let own_sets: Vec<&StatefulSet> = sets.iter().filter(|set| own(&set.metadata)).collect();
    to.status.requests = desired::requests(&to.status, &own_sets);
    let templates = own_sets.iter();
    let templates = templates.filter_map(|set| Some(&set.spec.as_ref()?.template));
    let templates = templates.map(|pod| look::cover(pod.metadata.as_ref(), pod.spec.as_ref()));
    let own_pods = pods.iter().filter(|pod| own(&pod.metadata));
    let running = own_pods.map(|pod| look::cover(Some(&pod.metadata), pod.spec.as_ref()));
    let mut made: Vec<Cover> = templates.chain(running).collect();
    let own_volumes = || volumes.iter().filter(|volume| own(&volume.metadata));
    if made.is_empty() {
        // Of clusters that were taken over nothing else is left.
        let noted = own_volumes().filter_map(|volume| Cover::read(volume.annotations()));
        made.extend(noted);
    }
    let mut identities =
        own_volumes().filter_map(|volume| annotation(&volume.metadata, names::IDENTITY));
    if let Some(identity) = identities.next() {
        to.names.identity = identity;
    }
    to.names.take_cover(
        (&to.spec, &to.status),
        &made,
        secrets.iter().any(|secret| own(&secret.metadata)),
        !(own_volumes().next().is_some() || maps.iter().any(|map| own(&map.metadata))),
    );
    for secret in secrets {
        if to.is_owned("Secret", &secret.metadata) {
            to.pki.take_secret(names, &secret);
        }
    }
    for set in sets {
        if let Some(seen) = to.owned("StatefulSet", &set.metadata) {
            seen.set = Some(set_seen(&set));
        }
    }
    for volume in volumes {
        // A claim has no owner while it is to outlive the cluster: its label says whose it is.
        let seen = volume_seen(&volume, &names.uid);
        if backup::observe::take_staged(to, &volume, &seen) {
            continue;
        }
        if seen.retired_by.is_some() && is_labelled(&volume.metadata, names) {
            let number = names.number(&volume.name_any());
            to.retired.extend(number.map(|number| (number, seen)));
        } else if let Some(member) = to.labelled("PersistentVolumeClaim", &volume.metadata) {
            member.volume = Some(seen);
        }
    }
    for map in maps {
        if let Some(seen) = to.owned("ConfigMap", &map.metadata) {
            seen.record = Some(record_seen(&map));
        } else if is_labelled(&map.metadata, names) {
            to.pki.take_trust(names, &map);
        }
    }
    for pod in pods {
        if let Some(number) = number_of(&pod).filter(|_| is_labelled(&pod.metadata, names)) {
            let member = to.members.entry(number).or_default();
            let mut seen = pod_seen(&pod);
            seen.take_hash(member.set.as_ref());
            member.pod = Some(seen);
            to.pki.take_pod(number, &pod.metadata);
        }
    }
    for service in services {
        service_seen(&service, wanted, to)?;
    }
    for budget in budgets {
        budget_seen(&budget, wanted, to)?;
    }
    for policy in policies {
        if to.is_owned("NetworkPolicy", &policy.metadata)
            && policy.name_any() == names.network_policy()
        {
            to.network_policy = Some(Policy {
                intact: covers(&policy, &wanted.network_policy()?),
                target: Target::of(&policy.metadata),
            });
        } else if own(&policy.metadata) && policy.name_any() == names.archiver() {
            to.backups.policy = Some(Policy {
                intact: covers(&policy, &wanted.backup_policy()?),
                target: Target::of(&policy.metadata),
            });
        }
    }
    to.foreign.sort();
    Ok(other_pods)
}

fn service_seen(service: &Service, wanted: &Wanted<'_>, to: &mut Observed) -> Result<(), Error> {
    if !to.is_owned("Service", &service.metadata) {
        return Ok(());
    }
    let name = service.name_any();
    if name == wanted.names.peer_service() {
        to.peer_service = Some(covers(service, &wanted.peer_service()?));
    } else if name == wanted.names.client_service() {
        to.client_service = Some(covers(service, &wanted.client_service()?));
    }
    Ok(())
}

fn budget_seen(
    budget: &PodDisruptionBudget,
    wanted: &Wanted<'_>,
    to: &mut Observed,
) -> Result<(), Error> {
    if !to.is_owned("PodDisruptionBudget", &budget.metadata)
        || budget.name_any() != wanted.names.budget()
    {
        return Ok(());
    }
    let available = budget
        .spec
        .as_ref()
        .and_then(|spec| spec.min_available.clone());
    let min_available = match available {
        Some(IntOrString::Int(number)) => number,
        _ => 0,
    };
    to.budget = Some(Budget {
        min_available,
        intact: covers(budget, &wanted.budget(min_available)?),
        target: Target::of(&budget.metadata),
    });
    Ok(())
}

pub(crate) fn is_labelled(metadata: &ObjectMeta, names: &Names) -> bool {
    let labels = metadata.labels.as_ref();
    labels.and_then(|labels| labels.get(names::CLUSTER_UID)) == Some(&names.uid)
}

impl Observed {
    /// Whether a member is to stand still.
    pub fn is_still(&self, number: i64) -> bool {
        self.spec.hibernated || self.fenced.contains(&number)
    }

    /// Versions of the server that members run or are about to.
    pub fn versions(&self) -> impl Iterator<Item = &str> {
        let members = self.members.values();
        let made = members.flat_map(|seen| {
            let set = seen.set.as_ref().map(|set| &set.made);
            set.into_iter()
                .chain(seen.pod.as_ref().map(|pod| &pod.made))
        });
        made.map(|made| made.version.as_str())
            .filter(|version| !version.is_empty())
    }

    /// The version that members are brought to: what was latched; when that was lost, what they
    /// run; at first our own.
    pub fn version(&self) -> String {
        let latched = self.status.version.as_deref();
        let known = latched.or_else(|| versions::highest(self.versions()));
        known.unwrap_or(&self.settings.version).to_owned()
    }

    /// Whether an object's owner is this very cluster; if not, it is noted as foreign.
    fn is_owned(&mut self, kind: &'static str, metadata: &ObjectMeta) -> bool {
        let owners = metadata.owner_references.as_deref().unwrap_or_default();
        let own = owners.iter().any(|owner| owner.uid == self.names.uid);
        if !own {
            self.note_foreign(kind, metadata);
        }
        own
    }

    fn note_foreign(&mut self, kind: &'static str, metadata: &ObjectMeta) {
        let name = metadata.name.clone().unwrap_or_default();
        // What else bears the label is no concern of ours.
        if !self.names.claims(&name) {
            return;
        }
        let labels = metadata.labels.as_ref();
        let uid = labels.and_then(|labels| labels.get(names::CLUSTER_UID));
        let cluster_uid = uid.cloned().unwrap_or_default();
        let identity = annotation(metadata, names::IDENTITY);
        // Of a name there is one cluster at a time, and it is not this one.
        let gone = |owner: &OwnerReference| {
            owner.kind == EtcdCluster::kind(&()) && owner.name == self.names.cluster
        };
        let owners = metadata.owner_references.as_deref().unwrap_or_default();
        let orphaned = !owners.is_empty() && owners.iter().all(gone);
        self.foreign.push(Foreign {
            kind,
            name,
            identity: identity.unwrap_or_else(|| cluster_uid.clone()),
            cluster_uid,
            cluster_id: annotation(metadata, names::CLUSTER_ID),
            goes: orphaned || metadata.deletion_timestamp.is_some(),
            target: Target::of(metadata),
        });
    }

    fn owned(&mut self, kind: &'static str, metadata: &ObjectMeta) -> Option<&mut Seen> {
        if self.is_owned(kind, metadata) {
            self.member(metadata)
        } else {
            None
        }
    }

    fn labelled(&mut self, kind: &'static str, metadata: &ObjectMeta) -> Option<&mut Seen> {
        if is_labelled(metadata, &self.names) {
            return self.member(metadata);
        }
        self.note_foreign(kind, metadata);
        None
    }

    fn member(&mut self, metadata: &ObjectMeta) -> Option<&mut Seen> {
        let number = self.names.number(metadata.name.as_deref()?)?;
        Some(self.members.entry(number).or_default())
    }
}

pub(crate) fn annotation(metadata: &ObjectMeta, key: &str) -> Option<String> {
    metadata.annotations.as_ref()?.get(key).cloned()
}

/// The members that an annotation names.
fn named(metadata: &ObjectMeta, key: &str, names: &Names) -> BTreeSet<i64> {
    let said = annotation(metadata, key).unwrap_or_default();
    let members = said.split(',').map(str::trim);
    members.filter_map(|member| names.meant(member)).collect()
}

/// Looks at the classes of claims that are to grow.
async fn classes(client: &Client, to: &mut Observed) -> Result<(), Error> {
    let wanted = quantity::bytes(&to.spec.storage.size).unwrap_or_default();
    if !to.settings.everywhere {
        return Ok(());
    }
    let volumes = to.members.values().filter_map(|seen| seen.volume.as_ref());
    let small = volumes.filter(|volume| volume.bytes() < wanted);
    let classes: Vec<String> = small.filter_map(|volume| volume.class.clone()).collect();
    for class in classes {
        if to.classes.contains_key(&class) {
            continue;
        }
        let api: Api<StorageClass> = Api::all(client.clone());
        let found = read("read the StorageClass", api.get_opt(&class)).await?;
        let grows = found
            .and_then(|found| found.allow_volume_expansion)
            .unwrap_or_default();
        to.classes.insert(class, grows);
    }
    Ok(())
}

/// A member that does not answer must not hold up all others' cluster.
pub(crate) async fn bounded<T>(
    question: impl Future<Output = Result<T, String>>,
) -> Result<T, String> {
    let answer = tokio::time::timeout(READ, question).await;
    answer.unwrap_or_else(|_| Err("no answer in time".to_owned()))
}
