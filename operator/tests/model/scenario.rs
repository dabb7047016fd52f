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

/// An action, and the state that must follow it. The operator reconciles after the action until that state is reached.
pub type ScenarioStep = (Action, Expect);
pub type Scenario = Vec<ScenarioStep>;
/// A change that a user makes to the spec of the EtcdCluster.
pub type SpecEdit = fn(&mut EtcdClusterSpec);

// Arguments for `Action::ReconcileTimes`. A pass is one reconciliation, and advances the model's clock by 5 seconds.

/// Enough passes that the next check does not see the status from before the previous action.
pub const PASSES_TO_SYNC_STATUS: usize = 10;
/// Enough passes for the operator to notice a change and to begin its response.
pub const PASSES_TO_REACT: usize = 20;
/// Enough passes to show that a state lasts.
pub const PASSES_TO_STAY_STABLE: usize = 40;
/// Enough passes to replace a member that has lost its data.
pub const PASSES_TO_REPLACE_MEMBER: usize = 100;
/// Enough passes to renew all certificates, and for the kubelets to mount the new ones.
pub const PASSES_TO_RENEW_CERTIFICATES: usize = 100;
/// Enough passes for all stages of a CA rotation that do not wait for the clients' grace period.
pub const PASSES_TO_ROTATE_CA: usize = 140;
/// Enough passes to replace both CAs and all certificates, for example when external ones are no longer used.
pub const PASSES_TO_REPLACE_EACH_CA: usize = 200;
/// Enough passes for a longer operation, such as a rolling update, to finish or to get stuck.
pub const PASSES_TO_FINISH_OPERATION: usize = 100;
/// Enough passes for the operator to take the next few steps of an operation, if it can.
pub const PASSES_TO_MAKE_PROGRESS: usize = 30;
/// Enough passes to compact and defragment the databases, and to disarm the NOSPACE alarm.
pub const PASSES_TO_CLEAR_ALARM: usize = 90;
/// Longer than the default timeouts for unreachable members (10 minutes) and for learners (15 minutes).
pub const PASSES_BEYOND_TIMEOUTS: usize = 200;
pub const PASSES_IN_5_MINUTES: usize = 60;
pub const PASSES_IN_10_MINUTES: usize = 120;
pub const PASSES_IN_25_MINUTES: usize = 300;
pub const PASSES_IN_50_MINUTES: usize = 600;

/// An action of a user, or a failure. A string names the pod, object or member that the variant's name mentions.
#[derive(Clone, Debug)]
pub enum Action {
    CreateCluster(Box<EtcdClusterSpec>),
    EditSpec(SpecEdit),
    /// Sets `spec.replicas`.
    ScaleTo(i32),
    DeleteCluster,
    /// Deletes and recreates the EtcdCluster, before the garbage collector has removed anything.
    RecreateCluster(Box<EtcdClusterSpec>),
    /// Empties the status of the EtcdCluster.
    WipeStatus,
    DeletePod(&'static str),
    DeleteAllPods,
    DeleteStatefulSet(&'static str),
    /// Deletes the ConfigMap that says whether this member bootstraps, joins or restarts.
    DeleteBootstrapRecord(&'static str),
    DeletePvc(&'static str),
    DeleteSecret(&'static str),
    /// Erases the data on a member's volume.
    WipeDisk(&'static str),
    /// Removes a member from etcd manually, bypassing the operator.
    RemoveFromEtcd(&'static str),
    /// Keeps a learner behind the leader's log.
    KeepLearnerLagging(&'static str),
    /// Cordons the node of a pod.
    CordonNodeOf(&'static str),
    /// Gives the member's database this many MiB of free space, which a defragmentation reclaims.
    SetReclaimableMib(&'static str, u64),
    /// From now on servers run out of memory unless their limit is 4Gi.
    RaiseMemoryNeedTo4Gi,
    /// Sets the annotation of the EtcdCluster with this key to this value.
    SetAnnotation(&'static str, &'static str),
    RemoveAnnotation(&'static str),
    /// Requests a CA rotation by setting `cairn.dev/rotate-ca` to this arbitrary token.
    AnnotateRotateCa(&'static str),
    /// Any other change of the simulated Kubernetes cluster or of its etcd members.
    ChangeWorld(fn(&mut World)),
    /// Changes nothing, and reconciles at least this many times.
    ReconcileTimes(usize),
}

impl Action {
    /// The step that performs this action, and then reconciles until the `expected` state is reached.
    pub const fn then_wait_for(self, expected: Expect) -> ScenarioStep {
        (self, expected)
    }

    /// The step that performs this action, and continues after [`Self::min_passes`] in whatever state that leaves.
    pub const fn then_continue(self) -> ScenarioStep {
        self.then_wait_for(Expect::AnyState)
    }

    /// The number of passes before the step's expectation is first checked.
    pub fn min_passes(&self) -> usize {
        match self {
            Self::ReconcileTimes(passes) => *passes,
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
                // The operator must replace a deleted CA, so one more CA violates no invariant.
                world.ca_history.extra_cas_allowed += usize::from(name.ends_with("-ca"));
            }
            Self::WipeDisk(name) => world.wipe_disk(name),
            Self::RemoveFromEtcd(name) => world.remove_member(name),
            Self::KeepLearnerLagging(name) => {
                world.lagging_learners.insert((*name).to_owned());
            }
            Self::CordonNodeOf(pod) => world.cordon_node_of(pod),
            Self::SetReclaimableMib(name, mebibytes) => {
                let (databases, member) = world.databases_and_member_id(name);
                databases.set_free(member, *mebibytes);
            }
            Self::RaiseMemoryNeedTo4Gi => world.needs_4gi_memory = true,
            Self::SetAnnotation(key, value) => world.edit_cluster(|cluster| {
                cluster["metadata"]["annotations"][*key] = json!(value);
            }),
            Self::RemoveAnnotation(key) => world.edit_cluster(|cluster| {
                let annotations = &mut cluster["metadata"]["annotations"];
                annotations.as_object_mut().unwrap().remove(*key);
            }),
            Self::AnnotateRotateCa(request) => {
                // The invariant on the number of CAs must allow the requested one.
                world.ca_history.extra_cas_allowed += 1;
                world.edit_cluster(|cluster| {
                    cluster["metadata"]["annotations"]["cairn.dev/rotate-ca"] = json!(request);
                });
            }
            Self::ChangeWorld(mutate) => mutate(world),
            // The simulation runs these passes; see `min_passes`.
            Self::ReconcileTimes(_) => {}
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
    MembersUpdatedReason(&'static str),
    /// There is no EtcdCluster, and no pod.
    NoCluster,
    /// Ready, after this many defragmentation runs, and no database has space left to reclaim.
    CompletedDefragRuns(usize),
    /// The predicate holds.
    Predicate(fn(&World) -> bool),
    /// Every state of an existing EtcdCluster meets this expectation.
    AnyState,
}

impl Expect {
    /// Whether the expectation holds after a pass with this outcome.
    pub fn is_met(self, world: &World, outcome: Option<PassOutcome>) -> bool {
        let Some(cluster) = world.cluster(CLUSTER_NAME) else {
            return matches!(self, Self::NoCluster)
                && outcome == Some(PassOutcome::Gone)
                && world.store.list_objects("pods").is_empty();
        };

        let status = cluster.status.clone().unwrap_or_default();
        let has_observed_spec = status.observed_generation == cluster.metadata.generation;
        let is_idle = has_observed_spec && outcome == Some(PassOutcome::Idle);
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
                    && world.store.list_objects("pods").is_empty()
                    && world.store.list_objects("poddisruptionbudgets").is_empty()
            }
            Self::MembersUpdatedReason(reason) => {
                is_idle && has_reason(condition::MEMBERS_UPDATED, reason)
            }
            Self::Stalled(reason) => {
                has_observed_spec
                    && is_true(condition::STALLED)
                    && has_reason(condition::STALLED, reason)
            }
            Self::CompletedDefragRuns(count) => {
                Self::Ready.is_met(world, outcome)
                    && world.defrag_history().len() == count
                    && world.is_defragmented()
            }
            Self::NoCluster => false,
            Self::Predicate(holds) => holds(world),
            Self::AnyState => true,
        }
    }
}

pub const HIBERNATE: SpecEdit = |spec| spec.hibernated = true;
pub const WAKE_UP: SpecEdit = |spec| spec.hibernated = false;

/// A spec without TLS. TLS takes many more calls and changes little else, so only its own scenarios use it.
pub fn spec_with_replicas(replicas: i32) -> Box<EtcdClusterSpec> {
    let mut spec = EtcdClusterSpec {
        replicas,
        ..EtcdClusterSpec::default()
    };
    spec.tls.enabled = Some(false);
    spec.storage.size.0 = "8Gi".into();
    Box::new(spec)
}

/// The step that creates a cluster without TLS, and waits until it is ready.
pub fn create_cluster_with_replicas(replicas: i32) -> ScenarioStep {
    Action::CreateCluster(spec_with_replicas(replicas)).then_wait_for(Expect::Ready)
}

/// Sets the adoption annotation to the UID of the EtcdCluster that owned the PVCs.
pub fn annotate_to_adopt_pvcs(world: &mut World) {
    let cluster = world
        .store
        .get("etcdclusters", NAMESPACE, CLUSTER_NAME)
        .unwrap();
    let new_uid = cluster["metadata"]["uid"].clone();
    let old_uid = world
        .store
        .list_objects("persistentvolumeclaims")
        .into_iter()
        .map(|pvc| pvc["metadata"]["labels"][names::CLUSTER_UID].clone())
        .find(|uid| *uid != new_uid)
        .unwrap();

    world.edit_cluster(|cluster| cluster["metadata"]["annotations"][names::ADOPT] = old_uid);
}
