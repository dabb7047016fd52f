//! Observes everything that a plan depends on. Each pass reads it again.
//!
//! Nothing comes from a watch cache: a list that lags behind our own write would cause a member to be created twice.
//!
//! This file reads the cluster's objects and assembles [`Observed`]. `member.rs` and `pod.rs` cover a member's objects,
//! `node.rs` its node, and `statuses.rs` its responses.

mod member;
mod node;
mod pod;
mod statuses;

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
use futures::future::join4;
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
    common::{Kind, Relabel, is_affected},
    desired::{self, Desired, TemplateId, has_desired_fields},
    etcd::{Alarm, Etcd, Hash, Member},
    names::{self, Names},
    pki::{Pki, TlsMode, external, read},
    schedule::Maintenance,
    versions,
};

pub(crate) use self::{
    member::volume_seen,
    pod::{pod_seen, task_end, trouble_of_backup},
};
pub use self::{
    member::{MemberSeen, RecordSeen, Set, Volume, Wal},
    node::NodeSeen,
    pod::{
        DATA_DAMAGED, DATA_LOST, DISK_FAILED, FOREIGN_DATA, INVALID_FLAGS, OUT_OF_MEMORY, PodSeen,
        SERVER,
    },
};
use self::{
    member::{record_seen, set_seen, wal_seen},
    node::read_relevant_nodes,
    statuses::{fetch_statuses, members},
};

/// Timeout of a read.
const READ_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum number of characters that are used of the restart annotation, which is copied to pods.
const MAX_RESTART_CHARS: usize = 64;

/// The observed state of a cluster: the input of the planner.
#[derive(Clone, Debug)]
pub struct Observed {
    /// The cluster's names.
    pub names: Names,
    /// The cluster's spec.
    pub spec: EtcdClusterSpec,
    /// The stored status, which is also the operator's persistent state.
    pub status: EtcdClusterStatus,
    /// Generation of the spec.
    pub generation: Option<i64>,
    /// Version of the object that spec and status were read from.
    pub resource_version: String,
    /// Whether the object is being deleted.
    pub deleting: bool,
    /// The object's annotations. Some request one-time actions.
    pub annotations: BTreeMap<String, String>,
    /// The time of the observation.
    pub now: Timestamp,
    /// The state of the maintenance windows.
    pub maintenance: Maintenance,
    /// The operator's settings.
    pub settings: Settings,
    /// Identifies the desired pod template.
    pub template: TemplateId,
    /// Members that a user has fenced.
    pub fenced: BTreeSet<i64>,
    /// Hash of the whole spec.
    pub spec_hash: String,
    /// The observed state of each member, by its number.
    pub members: BTreeMap<i64, MemberSeen>,
    /// PVCs of members that have left, by member number.
    pub retired: BTreeMap<i64, Volume>,
    /// Objects that have the cluster's label but do not belong to it.
    pub foreign: Vec<Foreign>,
    /// The first object whose common labels or annotations differ from the spec.
    pub relabel: Option<Relabel>,
    /// Whether the headless Service matches the desired state; `None` if it is missing.
    pub peer_service: Option<bool>,
    /// Whether the client Service matches the desired state; `None` if it is missing.
    pub client_service: Option<bool>,
    /// The PodDisruptionBudget.
    pub budget: Option<Budget>,
    /// The members' NetworkPolicy.
    pub network_policy: Option<Policy>,
    /// etcd's member list, if a quorum returned it.
    pub list: Option<Vec<Member>>,
    /// Whether a StorageClass allows volume expansion, for the classes of PVCs that are too small.
    pub classes: BTreeMap<String, bool>,
    /// The nodes of the leader, of members that are not ready, and of members that may have to leave.
    pub nodes: BTreeMap<String, NodeSeen>,
    /// Members whose replacement a user has requested.
    pub replace: BTreeSet<i64>,
    /// Whether authentication is enabled. It is queried only when the spec switches TLS off.
    pub authenticates: Option<bool>,
    /// The active alarms.
    pub alarms: Vec<Alarm>,
    /// Hashes of members' keys, while a CORRUPT alarm is active.
    pub hashes: BTreeMap<i64, Hash>,
    /// Whether members are still computing those hashes.
    pub hashing: bool,
    /// Whether the history has been compacted to the revision in `status.reclaimed`.
    pub compacted: Option<bool>,
    /// The cluster's certificates.
    pub pki: Pki,
    /// Its backups and restores.
    pub backups: Backups,
    /// The last failure of this operator process.
    pub failure: Option<Failure>,
    /// Failed steps that no other step depends on, by step name. They are retried with a backoff.
    pub deferred: BTreeMap<Cow<'static, str>, DeferredStep>,
    /// The last log entry that this process saw on a member while there was a quorum. It is only reported.
    pub last_seen: Option<LogEntry>,
}

/// The last failed step. It is only reported; no decision depends on it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The step's name.
    pub step: String,
    /// The reason, in one word.
    pub reason: String,
    /// The error message.
    pub message: String,
    /// The number of consecutive failures.
    pub attempts: i64,
}

/// A failed step that is retried later, while other steps continue. A new operator process retries it at once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeferredStep {
    /// The number of consecutive failures.
    pub attempts: u32,
    /// When it is retried.
    pub until: Timestamp,
    /// The error message.
    pub message: String,
    /// The reason in one word, if it will fail until a user acts.
    pub refused: Option<&'static str>,
}

/// An object that has the cluster's label but does not belong to it.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Foreign {
    /// Kind of the object.
    pub kind: &'static str,
    /// Its name.
    pub name: String,
    /// The cluster UID in its label.
    pub cluster_uid: String,
    /// For a PVC: the cluster UID that is recorded in its data.
    pub identity: String,
    /// For a PVC: etcd's ID of the cluster whose data it holds.
    pub cluster_id: Option<String>,
    /// Whether Kubernetes will delete it: it is terminating, or an earlier cluster with this name owned it.
    pub goes: bool,
    /// This version of it.
    pub target: Target,
}

/// The observed PodDisruptionBudget.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Budget {
    /// Its `minAvailable`.
    pub min_available: i32,
    /// Whether its other fields match the desired state.
    pub intact: bool,
    /// This version of it.
    pub target: Target,
}

/// An observed NetworkPolicy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Policy {
    /// Whether it matches the desired state.
    pub intact: bool,
    /// This version of it.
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

/// Observes one cluster. Returns `None` if the EtcdCluster does not exist.
///
/// # Errors
/// A request to the API server failed. Members that do not respond are recorded in the result instead.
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
    let restart: Option<String> =
        restart.map(|text| text.chars().take(MAX_RESTART_CHARS).collect());
    let mut desired = Desired {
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
        template: TemplateId::default(),
        fenced: annotated_members(&cluster.metadata, names::FENCE, &names),
        spec_hash: desired.spec_hash(),
        members: BTreeMap::new(),
        foreign: Vec::new(),
        relabel: None,
        peer_service: None,
        client_service: None,
        budget: None,
        network_policy: None,
        list: None,
        retired: BTreeMap::new(),
        classes: BTreeMap::new(),
        nodes: BTreeMap::new(),
        replace: annotated_members(&cluster.metadata, names::REPLACE, &names),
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
        deferred: BTreeMap::new(),
        last_seen: None,
        spec: cluster.spec.clone(),
        names: names.clone(),
    };
    observed.pki.take_cluster(&cluster.metadata);
    let pods = read_objects(client, &desired, &mut observed).await?;
    // The TLS mode and the version are known only after the objects were read.
    let (own, version) = (observed.names.clone(), observed.version());
    let requests = observed.status.requests.clone();
    (desired.names, desired.version) = (&own, &version);
    desired.requests = requests.as_ref();
    observed.template = desired.template_id();
    external::take(client, &mut observed).await?;
    Box::pin(backup::observe::take(
        client,
        &desired,
        &pods,
        &mut observed,
    ))
    .await?;
    read_storage_classes(client, &mut observed).await?;
    read_relevant_nodes(client, &mut observed).await?;
    let etcd = etcd.for_cluster(&observed.connection_settings());
    let questions = join4(
        fetch_statuses(&etcd, &observed),
        read::fetch_presented(&etcd, &observed),
        Box::pin(read::fetch_connected(&etcd, &observed)),
        backup::observe::ask_archiver(&etcd, &observed),
    );
    let (answers, shown, connected, report) = questions.await;
    observed.pki.connected = connected;
    observed.backups.report = report;
    observed.pki.take_shown(shown);
    members(&etcd, &mut observed, answers).await;
    Ok(Some(observed))
}

pub(crate) async fn read<T>(
    action: &str,
    question: impl Future<Output = kube::Result<T>>,
) -> Result<T, Error> {
    match tokio::time::timeout(READ_TIMEOUT, question).await {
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

/// Lists the Secrets of a cluster that uses TLS, or may use it.
async fn list_secrets(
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

/// Reads the objects with the cluster's label. Returns the pods that are not members.
async fn read_objects(
    client: &Client,
    desired: &Desired<'_>,
    to: &mut Observed,
) -> Result<Vec<Pod>, Error> {
    let names = desired.names;
    let (sets, secrets, volumes, maps, pods, services, budgets, policies) = tokio::try_join!(
        list::<StatefulSet>(client, names, "StatefulSets"),
        list_secrets(client, names, to.status.tls.as_ref()),
        list::<PersistentVolumeClaim>(client, names, "PVCs"),
        list::<ConfigMap>(client, names, "ConfigMaps"),
        list::<Pod>(client, names, "pods"),
        list::<Service>(client, names, "Services"),
        list::<PodDisruptionBudget>(client, names, "PodDisruptionBudgets"),
        list::<NetworkPolicy>(client, names, "NetworkPolicies"),
    )?;
    let number_of = |pod: &Pod| names.member_number(pod.name_any().strip_suffix("-0")?);
    let (pods, other_pods): (Vec<Pod>, Vec<Pod>) =
        pods.into_iter().partition(|pod| number_of(pod).is_some());
    // Ignore objects of an earlier cluster with the same name.
    let own = |metadata: &ObjectMeta| is_labelled(metadata, names);
    let labelled = of_kind(Kind::StatefulSet, &sets)
        .chain(of_kind(Kind::Secret, &secrets))
        .chain(of_kind(Kind::PersistentVolumeClaim, &volumes))
        .chain(of_kind(Kind::ConfigMap, &maps))
        .chain(of_kind(Kind::Service, &services))
        .chain(of_kind(Kind::PodDisruptionBudget, &budgets))
        .chain(of_kind(Kind::NetworkPolicy, &policies));
    let is_own_name = |name: &str| {
        names.is_reserved(name)
            || names.number_of_wal_volume(name).is_some()
            || name == names.archiver()
            || name == names.archiver_secret()
            || name == names.access_config_map()
    };
    for (kind, metadata) in labelled {
        // A user's copy of one of these objects has the same labels.
        if is_affected(&to.spec, metadata)
            && own(metadata)
            && metadata.name.as_deref().is_some_and(is_own_name)
        {
            to.check_common_metadata(kind, metadata);
        }
    }
    let own_sets: Vec<&StatefulSet> = sets.iter().filter(|set| own(&set.metadata)).collect();
    to.status.requests = desired::resource_requests(&to.status, &own_sets);
    let templates = own_sets
        .iter()
        .filter_map(|set| Some(&set.spec.as_ref()?.template))
        .map(|pod| read::pod_tls_mode(pod.metadata.as_ref(), pod.spec.as_ref()));
    let own_pods = pods.iter().filter(|pod| own(&pod.metadata));
    let running = own_pods.map(|pod| read::pod_tls_mode(Some(&pod.metadata), pod.spec.as_ref()));
    let mut made: Vec<TlsMode> = templates.chain(running).collect();
    let own_volumes = || volumes.iter().filter(|volume| own(&volume.metadata));
    if made.is_empty() {
        // An adopted cluster has only its PVCs.
        let noted = own_volumes().filter_map(|volume| TlsMode::read(volume.annotations()));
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
        if let Some(seen) = to.member_if_owned("StatefulSet", &set.metadata) {
            seen.set = Some(set_seen(&set));
        }
    }
    for volume in &volumes {
        // A PVC that outlives the cluster has no owner reference, so its label identifies its cluster.
        let mut seen = volume_seen(volume, &names.uid);
        seen.wal = wal_seen(volume, &volumes, names);
        if backup::observe::record_staged(to, volume, &seen) {
            continue;
        }
        if seen.retired_by.is_some() && is_labelled(&volume.metadata, names) {
            let number = names.member_number(&volume.name_any());
            to.retired.extend(number.map(|number| (number, seen)));
        } else if let Some(member) =
            to.member_if_labelled("PersistentVolumeClaim", &volume.metadata)
        {
            member.volume = Some(seen);
        }
    }
    for map in maps {
        if let Some(seen) = to.member_if_owned("ConfigMap", &map.metadata) {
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
        service_seen(&service, desired, to)?;
    }
    for budget in budgets {
        budget_seen(&budget, desired, to)?;
    }
    for policy in policies {
        if to.is_owned("NetworkPolicy", &policy.metadata)
            && policy.name_any() == names.network_policy()
        {
            to.network_policy = Some(Policy {
                intact: has_desired_fields(&policy, &desired.network_policy()?),
                target: Target::of(&policy.metadata),
            });
        } else if own(&policy.metadata) && policy.name_any() == names.archiver() {
            to.backups.policy = Some(Policy {
                intact: has_desired_fields(&policy, &desired.backup_policy()?),
                target: Target::of(&policy.metadata),
            });
        }
    }
    to.foreign.sort();
    Ok(other_pods)
}

fn service_seen(service: &Service, desired: &Desired<'_>, to: &mut Observed) -> Result<(), Error> {
    if !to.is_owned("Service", &service.metadata) {
        return Ok(());
    }
    let name = service.name_any();
    if name == desired.names.peer_service() {
        to.peer_service = Some(has_desired_fields(service, &desired.peer_service()?));
    } else if name == desired.names.client_service() {
        to.client_service = Some(has_desired_fields(service, &desired.client_service()?));
    }
    Ok(())
}

fn budget_seen(
    budget: &PodDisruptionBudget,
    desired: &Desired<'_>,
    to: &mut Observed,
) -> Result<(), Error> {
    if !to.is_owned("PodDisruptionBudget", &budget.metadata)
        || budget.name_any() != desired.names.disruption_budget()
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
        intact: has_desired_fields(budget, &desired.disruption_budget(min_available)?),
        target: Target::of(&budget.metadata),
    });
    Ok(())
}

fn of_kind<K: Resource>(kind: Kind, objects: &[K]) -> impl Iterator<Item = (Kind, &ObjectMeta)> {
    objects.iter().map(move |object| (kind, object.meta()))
}

pub(crate) fn is_labelled(metadata: &ObjectMeta, names: &Names) -> bool {
    let labels = metadata.labels.as_ref();
    labels.and_then(|labels| labels.get(names::CLUSTER_UID)) == Some(&names.uid)
}

impl Observed {
    /// Whether a member should be stopped: it is fenced, or the cluster is hibernated.
    pub fn should_stop(&self, number: i64) -> bool {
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

    /// Whether a member, or one that a restore prepares, has a PVC for its WAL.
    pub fn has_wal_volume(&self, number: i64) -> bool {
        let staged = self.backups.staged.as_ref();
        let staged = staged.filter(|staged| staged.member == number);
        let own = self.members.get(&number);
        let own = own.and_then(|member| member.volume.as_ref());
        let volume = own.or(staged.map(|staged| &staged.volume));
        volume.is_some_and(|volume| volume.wal.is_some())
    }

    /// The desired server version: that in the status; if the status was lost, the highest that members run; for a new
    /// cluster, the operator's own.
    pub fn version(&self) -> String {
        let latched = self.status.version.as_deref();
        let known = latched.or_else(|| versions::highest_version(self.versions()));
        known.unwrap_or(&self.settings.version).to_owned()
    }

    /// Whether this cluster owns an object. If not, records the object as foreign.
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
        // Labelled objects with other names do not conflict.
        if !self.names.is_reserved(&name) {
            return;
        }
        let labels = metadata.labels.as_ref();
        let uid = labels.and_then(|labels| labels.get(names::CLUSTER_UID));
        let cluster_uid = uid.cloned().unwrap_or_default();
        let identity = annotation(metadata, names::IDENTITY);
        // Only one cluster with this name exists at a time, so such an owner was deleted.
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

    fn member_if_owned(
        &mut self,
        kind: &'static str,
        metadata: &ObjectMeta,
    ) -> Option<&mut MemberSeen> {
        if self.is_owned(kind, metadata) {
            self.member(metadata)
        } else {
            None
        }
    }

    fn member_if_labelled(
        &mut self,
        kind: &'static str,
        metadata: &ObjectMeta,
    ) -> Option<&mut MemberSeen> {
        if is_labelled(metadata, &self.names) {
            return self.member(metadata);
        }
        self.note_foreign(kind, metadata);
        None
    }

    fn member(&mut self, metadata: &ObjectMeta) -> Option<&mut MemberSeen> {
        let number = self.names.member_number(metadata.name.as_deref()?)?;
        Some(self.members.entry(number).or_default())
    }
}

pub(crate) fn annotation(metadata: &ObjectMeta, key: &str) -> Option<String> {
    metadata.annotations.as_ref()?.get(key).cloned()
}

/// The members that an annotation names.
fn annotated_members(metadata: &ObjectMeta, key: &str, names: &Names) -> BTreeSet<i64> {
    let annotated = annotation(metadata, key).unwrap_or_default();
    let members = annotated.split(',').map(str::trim);
    members
        .filter_map(|member| names.parse_member_name(member))
        .collect()
}

/// Reads the StorageClasses of PVCs that need expansion.
async fn read_storage_classes(client: &Client, to: &mut Observed) -> Result<(), Error> {
    let desired = quantity::bytes(&to.spec.storage.size).unwrap_or_default();
    if !to.settings.everywhere {
        return Ok(());
    }
    let volumes = to.members.values().filter_map(|seen| seen.volume.as_ref());
    let wal = to.spec.storage.wal.as_ref();
    let desired_wal = wal.and_then(|wal| quantity::bytes(&wal.size));
    let small_wals = volumes.clone().filter_map(Volume::wal_volume);
    let small_wals = small_wals.filter(|wal| wal.bytes() < desired_wal.unwrap_or_default());
    let small = volumes.filter(|volume| volume.bytes() < desired);
    let small = small.chain(small_wals);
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

/// Adds a timeout, so that an unresponsive member does not block the reconciliation of its cluster.
pub(crate) async fn with_timeout<T>(
    question: impl Future<Output = Result<T, String>>,
) -> Result<T, String> {
    let answer = tokio::time::timeout(READ_TIMEOUT, question).await;
    answer.unwrap_or_else(|_| Err("no answer in time".to_owned()))
}
