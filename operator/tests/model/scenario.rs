//! The language of the model's tests. A scenario is a list of steps: an action, and the state that must follow it.

use crds::{
    EtcdCluster, EtcdClusterSpec,
    status::{Phase, condition},
};
use operator::reconcile::PassOutcome;
use planner::names;
use serde_json::json;

use crate::model::{
    CLUSTER_NAME,
    world::{NAMESPACE, World},
};

/// The operator reconciles after the action until the expectation holds.
pub type ScenarioStep = (Action, Expect);
pub type Scenario = Vec<ScenarioStep>;
pub type SpecEdit = fn(&mut EtcdClusterSpec);

/// An action of a user, or a failure.
#[derive(Clone, Debug)]
pub enum Action {
    CreateCluster(Box<EtcdClusterSpec>),
    EditSpec(SpecEdit),
    /// Sets `spec.replicas`.
    ScaleTo(i32),
    DeleteCluster,
    /// Deletes and recreates the EtcdCluster, before the garbage collector has removed anything.
    RecreateCluster(Box<EtcdClusterSpec>),
    WipeStatus,
    DeletePod(&'static str),
    DeleteAllPods,
    DeleteStatefulSet(&'static str),
    DeleteBootstrapRecord(&'static str),
    DeletePvc(&'static str),
    DeleteSecret(&'static str),
    /// Erases the data on a member's volume.
    WipeDisk(&'static str),
    /// Removes a member from etcd manually, bypassing the operator.
    RemoveFromEtcd(&'static str),
    /// Keeps a learner behind the leader's log.
    NeverCatchUp(&'static str),
    /// Cordons the node of a pod.
    CordonNodeOf(&'static str),
    /// Deletes data, so that this many MiB of the member's database are free.
    FragmentMib(&'static str, u64),
    /// From now on servers run out of memory unless their limit is 4Gi.
    OomKillServers,
    /// Sets an annotation of the EtcdCluster. `None` removes it.
    Annotate(&'static str, Option<&'static str>),
    /// Requests a CA rotation, with this value of the annotation.
    RotateCa(&'static str),
    /// Any other change of the world.
    Mutate(fn(&mut World)),
    /// Changes nothing, and reconciles at least this many times.
    Reconcile(usize),
}

impl Action {
    /// The number of passes before the step's expectation is first checked.
    pub fn min_passes(&self) -> usize {
        match self {
            Self::Reconcile(passes) => *passes,
            _ => 2,
        }
    }

    pub fn apply_to(&self, world: &mut World) {
        match self {
            Self::CreateCluster(spec) | Self::RecreateCluster(spec) => {
                world.store.remove("etcdclusters", CLUSTER_NAME);
                let cluster = EtcdCluster::new(CLUSTER_NAME, spec.as_ref().clone());
                let object = serde_json::to_value(cluster).unwrap();
                world.store.create("etcdclusters", NAMESPACE, object);
            }
            Self::EditSpec(edit) => edit_spec(world, edit),
            Self::ScaleTo(replicas) => edit_spec(world, |spec| spec.replicas = *replicas),
            Self::DeleteCluster => world.store.remove("etcdclusters", CLUSTER_NAME),
            Self::WipeStatus => world.wipe_status(),
            Self::DeletePod(name) => world.delete_pod(name),
            Self::DeleteAllPods => world.delete_all_pods(),
            Self::DeleteStatefulSet(name) => world.store.remove("statefulsets", name),
            Self::DeleteBootstrapRecord(name) => world.store.remove("configmaps", name),
            Self::DeletePvc(name) => world.delete_pvc(name),
            Self::DeleteSecret(name) => {
                world.store.remove("secrets", name);
                world.ca_ledger.extra_cas_allowed += usize::from(name.ends_with("-ca"));
            }
            Self::WipeDisk(name) => world.wipe_disk(name),
            Self::RemoveFromEtcd(name) => world.remove_member(name),
            Self::NeverCatchUp(name) => {
                world.lagging_learners.insert((*name).to_owned());
            }
            Self::CordonNodeOf(pod) => world.cordon_node_of(pod),
            Self::FragmentMib(name, mebibytes) => {
                let (databases, member) = world.databases_and_member_id(name);
                databases.set_free(member, *mebibytes);
            }
            Self::OomKillServers => world.needs_4gi_memory = true,
            Self::Annotate(key, value) => world.edit_cluster(|cluster| {
                let annotations = &mut cluster["metadata"]["annotations"];
                match value {
                    Some(value) => annotations[*key] = json!(value),
                    None => _ = annotations.as_object_mut().unwrap().remove(*key),
                }
            }),
            Self::RotateCa(request) => {
                world.ca_ledger.extra_cas_allowed += 1;
                world.edit_cluster(|cluster| {
                    cluster["metadata"]["annotations"]["cairn.dev/rotate-ca"] = json!(request);
                });
            }
            Self::Mutate(mutate) => mutate(world),
            Self::Reconcile(_) => {}
        }
    }
}

fn edit_spec(world: &mut World, edit: impl FnOnce(&mut EtcdClusterSpec)) {
    let mut spec = world.cluster(CLUSTER_NAME).unwrap().spec;
    edit(&mut spec);
    world.edit_cluster(|cluster| cluster["spec"] = serde_json::to_value(&spec).unwrap());
}

/// The state that a step of a scenario must reach.
#[derive(Clone, Copy, Debug)]
pub enum Expect {
    /// The cluster matches its spec, and the operator is idle.
    Ready,
    /// The condition Stalled is true, with this reason.
    Stalled(&'static str),
    /// The cluster is hibernated, and no pod runs.
    Hibernated,
    /// The operator is idle, and the condition MembersUpdated has this reason.
    UpdateReason(&'static str),
    /// There is no EtcdCluster, and no pod.
    NoCluster,
    /// Ready, after this many defragmentation runs, and no database has free space.
    DefragRuns(usize),
    /// The predicate holds.
    Until(fn(&World) -> bool),
    Anything,
}

impl Expect {
    /// Whether the expectation holds after a pass with this outcome.
    pub fn is_met(self, world: &World, outcome: Option<PassOutcome>) -> bool {
        let Some(cluster) = world.cluster(CLUSTER_NAME) else {
            return matches!(self, Self::NoCluster)
                && outcome == Some(PassOutcome::Gone)
                && world.store.all("pods").is_empty();
        };

        let status = cluster.status.clone().unwrap_or_default();
        let is_current = status.observed_generation == cluster.metadata.generation;
        let is_idle = is_current && outcome == Some(PassOutcome::Resting);
        let is_true = |name| {
            status
                .condition(name)
                .is_some_and(|found| found.status == "True")
        };
        let is_false = |name| {
            status
                .condition(name)
                .is_some_and(|found| found.status == "False")
        };
        let has_reason = |name, reason: &str| {
            status
                .condition(name)
                .is_some_and(|found| found.reason == reason)
        };

        match self {
            Self::Ready => {
                let members = usize::try_from(cluster.spec.replicas).unwrap();
                is_idle
                    && world.has_only_objects_of(members)
                    && status.phase == Some(Phase::Running)
                    && status.replicas == cluster.spec.replicas
                    && status.operation.is_none()
                    && is_true(condition::READY)
                    && is_true(condition::MEMBERS_UPDATED)
                    && is_false(condition::RECONCILING)
                    && is_false(condition::STALLED)
            }
            Self::Hibernated => {
                is_idle
                    && status.phase == Some(Phase::Hibernated)
                    && is_true(condition::READY)
                    && is_false(condition::AVAILABLE)
                    && is_false(condition::RECONCILING)
                    && is_false(condition::STALLED)
                    && world.store.all("pods").is_empty()
                    && world.store.all("poddisruptionbudgets").is_empty()
            }
            Self::UpdateReason(reason) => is_idle && has_reason(condition::MEMBERS_UPDATED, reason),
            Self::Stalled(reason) => {
                is_current && is_true(condition::STALLED) && has_reason(condition::STALLED, reason)
            }
            Self::DefragRuns(count) => {
                Self::Ready.is_met(world, outcome)
                    && world.defrag_history().len() == count
                    && world.is_defragmented()
            }
            Self::NoCluster => false,
            Self::Until(holds) => holds(world),
            Self::Anything => true,
        }
    }
}

pub const HIBERNATE: SpecEdit = |spec| spec.hibernated = true;
pub const WAKE_UP: SpecEdit = |spec| spec.hibernated = false;

/// A spec without TLS. TLS takes many more calls and changes little else, so only its own scenarios use it.
pub fn cluster_spec(replicas: i32) -> Box<EtcdClusterSpec> {
    let mut spec = EtcdClusterSpec {
        replicas,
        ..EtcdClusterSpec::default()
    };
    spec.tls.enabled = Some(false);
    Box::new(spec)
}

/// The step that creates a cluster without TLS, and waits until it is ready.
pub fn create_cluster(replicas: i32) -> ScenarioStep {
    (Action::CreateCluster(cluster_spec(replicas)), Expect::Ready)
}

/// Sets the adoption annotation to the UID of the EtcdCluster that owned the PVCs.
pub fn adopt_old_pvcs(world: &mut World) {
    let cluster = world
        .store
        .get("etcdclusters", NAMESPACE, CLUSTER_NAME)
        .unwrap();
    let new_uid = cluster["metadata"]["uid"].clone();
    let old_uid = world
        .store
        .all("persistentvolumeclaims")
        .into_iter()
        .map(|pvc| pvc["metadata"]["labels"][names::CLUSTER_UID].clone())
        .find(|uid| *uid != new_uid)
        .unwrap();

    // A cluster with TLS gets new CAs.
    world.ca_ledger.extra_cas_allowed += 1;
    world.edit_cluster(|cluster| cluster["metadata"]["annotations"][names::ADOPT] = old_uid);
}
