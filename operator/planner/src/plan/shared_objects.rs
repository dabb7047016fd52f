//! The objects that all members share (Services, NetworkPolicy, PodDisruptionBudget), name conflicts, adoption of PVCs,
//! and cluster ID mismatches.

use crds::status::Operation;

use crate::{
    names::{ADOPT, CLUSTER_UID},
    observe::{Foreign, MemberSeen},
    report,
};

use super::{
    ConditionReason, Facts, Step, Verdict, deferred,
    grow::running_pod,
    leave::{is_removed_next, leaving_member, remove_from_service},
    quorum,
    recover::may_have_data,
    stopped::is_hibernated,
};

/// The kinds of all objects of a cluster except its PVCs, for `kubectl delete`.
const KINDS: &str = "statefulset,service,configmap,secret,poddisruptionbudget,networkpolicy";

/// Whether a member has a pod, or may have had one.
fn is_deployed(seen: &MemberSeen) -> bool {
    seen.set.is_some() || seen.pod.is_some() || may_have_data(seen)
}

/// Whether the cluster has an ID and deployed members, rather than only PVCs that it may adopt.
fn has_deployed_members(facts: &Facts<'_>) -> bool {
    facts.cluster_id.is_some() && facts.seen.members.values().any(is_deployed)
}

/// Whether it is known if the cluster uses TLS. For an adopted cluster that is known once its PVCs are adopted.
pub(super) fn is_tls_mode_known(facts: &Facts<'_>) -> bool {
    facts.seen.foreign.is_empty() || has_deployed_members(facts)
}

/// Foreign objects whose names the cluster needs. A deployed cluster needs only the names of its members and shared
/// objects. If a user restores another PVC beside them, the step that needs its name reports the conflict, if there
/// ever is one.
fn conflicting_objects<'a>(facts: &Facts<'a>) -> impl Iterator<Item = &'a Foreign> {
    let (names, members) = (&facts.seen.names, &facts.seen.members);
    let is_free = |other: &Foreign| {
        let number = names
            .member_number(&other.name)
            .or_else(|| names.number_of_certificates(&other.name));
        number.is_some_and(|number| !members.get(&number).is_some_and(is_deployed))
    };
    let runs = has_deployed_members(facts);
    let foreign = facts.seen.foreign.iter();
    foreign.filter(move |other| !(runs && is_free(other)))
}

/// Whether it is a PVC of an earlier cluster with this name.
fn is_earlier_volume(other: &Foreign) -> bool {
    other.kind == "PersistentVolumeClaim" && !other.cluster_uid.is_empty()
}

/// Handles objects that have the cluster's names but do not belong to it. Only PVCs are ever adopted, and only when an
/// annotation requests it.
pub(super) fn resolve_conflicts(facts: &Facts<'_>) -> Option<Verdict> {
    if let Some(terminating) = conflicting_objects(facts).find(|other| other.goes) {
        let message = format!(
            "waiting until {} {} of an earlier cluster with this name is deleted",
            terminating.kind, terminating.name
        );
        return Some(Verdict::working(Step::Wait, "AwaitingRemoval", message));
    }
    if let Some(other) = conflicting_objects(facts).find(|other| !is_earlier_volume(other)) {
        return Some(report_conflict(facts, other));
    }
    if let Some(adopted) = adopt_volume(facts) {
        return Some(adopted);
    }
    let volumes: Vec<&Foreign> = conflicting_objects(facts).collect();
    let uid = &volumes.first()?.cluster_uid;
    let names: Vec<&str> = volumes.iter().map(|volume| volume.name.as_str()).collect();
    Some(Verdict::stalled(
        "AdoptionRequired",
        format!(
            "the PVCs {} hold the data of an earlier cluster with this name (UID {uid}). They were not changed. To use \
             their data, annotate this cluster with {ADOPT}={uid}. Otherwise delete them, or give this cluster another \
             name",
            names.join(", "),
        ),
    ))
}

/// Reports a conflict that only a user can resolve.
fn report_conflict(facts: &Facts<'_>, other: &Foreign) -> Verdict {
    let (kind, name, uid) = (other.kind, &other.name, &other.cluster_uid);
    let own = &facts.seen.names;
    // If the object has this cluster's UID label, a deletion by label would delete the cluster itself.
    let message = if uid.is_empty() || *uid == own.uid {
        format!(
            "{kind} {name} has a name that this cluster needs, but does not belong to it. It was not changed. Delete \
             or rename it, or give this cluster another name"
        )
    } else {
        format!(
            "{kind} {name} belongs to an earlier cluster with this name (UID {uid}), whose members may still run. \
             'kubectl -n {} delete {KINDS} -l {CLUSTER_UID}={uid}' stops them and deletes everything except their \
             volumes. Or give this cluster another name",
            own.namespace
        )
    };
    Verdict::stalled("NameConflict", message)
}

/// Adopts the next PVC, if an annotation requests it. Members are created only when all PVCs are adopted, because each
/// finds the others by the member list on its volume.
fn adopt_volume(facts: &Facts<'_>) -> Option<Verdict> {
    let seen = facts.seen;
    let asked = seen.annotations.get(ADOPT).filter(|uid| !uid.is_empty())?;
    let mut foreign = seen.foreign.iter();
    let claim = foreign
        .find(|other| is_earlier_volume(other) && !other.goes && other.cluster_uid == *asked)?;
    let same = |id: &String| facts.cluster_id.as_ref().is_none_or(|own| own == id);
    if !claim.cluster_id.iter().all(same) {
        return None;
    }
    let step = Step::AdoptVolume {
        name: claim.name.clone(),
        identity: claim.identity.clone(),
        volume: claim.target.clone(),
    };
    let message = format!("adopting the PVC {}", claim.name);
    Some(Verdict::working(step, "Adopting", message))
}

/// Reports members whose cluster ID differs from the one in the status.
pub(super) fn cluster_id_mismatch(facts: &Facts<'_>) -> Option<ConditionReason> {
    let odd = report::cluster_id_mismatches(facts);
    let message = format!(
        "{}; the cluster's ID is {}. Nothing is changed until all members report the same ID: restore the right \
         volumes",
        odd.join(", "),
        facts
            .cluster_id
            .as_deref()
            .unwrap_or("unknown, since they differ")
    );
    (!odd.is_empty()).then(|| ConditionReason::new("ClusterIDMismatch", message))
}

/// Removes members with another cluster ID from the client Service, and blocks all other changes.
pub(super) fn isolate_foreign_members(facts: &Facts<'_>) -> Option<Verdict> {
    let ConditionReason { reason, message } = cluster_id_mismatch(facts)?;
    for (number, seen) in &facts.seen.members {
        if let Some(step) = remove_from_service(*number, seen).filter(|_| facts.is_foreign(*number))
        {
            let member = facts.seen.names.member(*number);
            let message =
                format!("{member} belongs to another cluster: removing it from the client Service");
            return Some(Verdict::working(step, reason, message));
        }
    }
    Some(Verdict::stalled(reason, message))
}

/// Creates or updates the shared objects, the headless Service and the PodDisruptionBudget first.
pub(super) fn maintain_shared_objects(facts: &Facts<'_>) -> Option<Verdict> {
    let step = shared_object_steps(facts).find(|step| !is_skipped(facts, step))?;
    let message = "updating Services and PodDisruptionBudget";
    Some(Verdict::working(step, "Arranging", message))
}

/// Whether a failed step is skipped for now. A step for the PodDisruptionBudget is skipped only if the current budget
/// keeps enough pods, or if the request is permanently refused. Otherwise membership changes wait for it.
fn is_skipped(facts: &Facts<'_>, step: &Step) -> bool {
    let enough = |least: i32| {
        let budget = facts.seen.budget.as_ref();
        budget.is_some_and(|budget| budget.min_available >= least)
    };
    let deferred = deferred::is_deferred(facts, step.name());
    deferred
        && match step {
            Step::CreateBudget(least) | Step::ApplyBudget(least) => {
                enough(*least) || deferred::report_refusal(facts, step).is_some()
            }
            _ => true,
        }
}

/// All steps that are due for the shared objects.
pub(super) fn shared_object_steps(facts: &Facts<'_>) -> impl Iterator<Item = Step> {
    let steps = [
        peer_service_step(facts),
        budget_step(facts),
        network_policy_step(facts),
        client_service_step(facts),
        facts
            .seen
            .relabel
            .clone()
            .map(|object| Step::Relabel(Box::new(object))),
    ];
    steps.into_iter().flatten()
}

fn peer_service_step(facts: &Facts<'_>) -> Option<Step> {
    match facts.seen.peer_service {
        None => Some(Step::CreatePeerService),
        Some(false) => Some(Step::ApplyPeerService),
        Some(true) => None,
    }
}

fn network_policy_step(facts: &Facts<'_>) -> Option<Step> {
    let guarded = facts.seen.spec.network_policy.enabled;
    match &facts.seen.network_policy {
        None if guarded => Some(Step::CreateNetworkPolicy),
        Some(policy) if !guarded => Some(Step::DeleteNetworkPolicy(policy.target.clone())),
        Some(policy) if !policy.intact => Some(Step::ApplyNetworkPolicy),
        _ => None,
    }
}

fn client_service_step(facts: &Facts<'_>) -> Option<Step> {
    let mut sets = facts.seen.members.values();
    let serving = sets.any(|seen| seen.set.as_ref().is_some_and(|set| set.serving));
    match facts.seen.client_service {
        None if serving && facts.cluster_id.is_some() => Some(Step::CreateClientService),
        Some(false) => Some(Step::ApplyClientService),
        _ => None,
    }
}

/// Members with a ready pod that are removed from etcd, or will be by the next step. The PodDisruptionBudget counts
/// their pods, but they add nothing to the quorum.
fn ready_leaving_members(facts: &Facts<'_>) -> Vec<i64> {
    let leaving = leaving_member(&facts.seen.status);
    let members = facts.seen.members.iter();
    let leaving_pods = members.filter(|(number, seen)| {
        let pod = seen.pod.as_ref();
        let counts = pod.is_some_and(|pod| pod.ready && !pod.deleting);
        let goes = Some(**number) == leaving && is_removed_next(facts, **number, seen);
        counts && (goes || facts.is_removed(**number))
    });
    leaving_pods.map(|(number, _)| *number).collect()
}

/// Keeps `minAvailable` at a quorum of the current and imminent voters. So it rises before a promotion and falls after
/// a removal.
///
/// Joining members count once all their pods run, since none is promoted earlier. Before that, one of two pods may stay
/// unschedulable, and a higher budget would block the eviction that frees a node. A leaving member raises the budget
/// until its pod terminates: otherwise a voter could be evicted in its place.
fn budget_step(facts: &Facts<'_>) -> Option<Step> {
    let seen = facts.seen;
    if is_hibernated(facts) {
        let budget = seen.budget.as_ref();
        return budget.map(|budget| Step::DeleteBudget(budget.target.clone()));
    }
    // Without the member list, use the last status, but at least the members with a `run` record and `spec.replicas`. A
    // wiped status must not allow a drain that breaks the quorum.
    let live = if seen.list.is_some() {
        facts.voters.len()
    } else {
        let reported = usize::try_from(seen.status.replicas).unwrap_or_default();
        reported
            .max(facts.established_members().len())
            .max(facts.desired_voters())
    };
    let operation = seen.status.operation.iter();
    let members = operation.flat_map(Operation::joining_members);
    let coming: Vec<i64> = members.filter(|number| !facts.is_voter(*number)).collect();
    let runs = |number: &i64| seen.members.get(number).and_then(running_pod).is_some();
    let most = if coming.iter().all(runs) {
        live + coming.len()
    } else {
        live
    };
    let leaving_pods = ready_leaving_members(facts);
    let leaving = leaving_pods
        .iter()
        .filter(|number| facts.is_voter(**number));
    let least = quorum(most - leaving.count()) + leaving_pods.len();
    let wanted = i32::try_from(least).unwrap_or(i32::MAX);
    match &seen.budget {
        Some(budget) if most <= 1 => Some(Step::DeleteBudget(budget.target.clone())),
        None if most > 1 => Some(Step::CreateBudget(wanted)),
        Some(budget) if budget.min_available != wanted || !budget.intact => {
            Some(Step::ApplyBudget(wanted))
        }
        _ => None,
    }
}
