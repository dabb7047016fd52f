//! What is around the members: services and the budget, and what stands in their way.

use crds::status::Operation;

use crate::{
    names::{ADOPT, CLUSTER_UID},
    observe::{Foreign, Seen},
    report,
};

use super::{
    Because, Facts, Step, Verdict,
    grow::running,
    later,
    leave::{is_going, leaving, unserve},
    quorum,
    recover::has_begun,
    still::is_asleep,
};

/// Kinds of all that a cluster has beside its disks.
const KINDS: &str = "statefulset,service,configmap,secret,poddisruptionbudget,networkpolicy";

/// Whether a member has a pod, or may have had one.
fn is_here(seen: &Seen) -> bool {
    seen.set.is_some() || seen.pod.is_some() || has_begun(seen)
}

/// Whether the cluster runs, and is not only a name with disks that may be its own.
fn runs(facts: &Facts<'_>) -> bool {
    facts.cluster_id.is_some() && facts.seen.members.values().any(is_here)
}

/// Whether it is known how the cluster speaks: of one that is taken over it is when its disks are ours.
pub(super) fn is_known(facts: &Facts<'_>) -> bool {
    facts.seen.foreign.is_empty() || runs(facts)
}

/// Objects of others whose names the cluster needs. One that runs needs those of its members and of what is around
/// them: a disk that somebody brought back beside them is told by the step that wants its name, should one come.
fn obstacles<'a>(facts: &Facts<'a>) -> impl Iterator<Item = &'a Foreign> {
    let (names, members) = (&facts.seen.names, &facts.seen.members);
    let is_free = |other: &Foreign| {
        let number = names.number(&other.name);
        let number = number.or_else(|| names.number_of_certificates(&other.name));
        number.is_some_and(|number| !members.get(&number).is_some_and(is_here))
    };
    let runs = runs(facts);
    let foreign = facts.seen.foreign.iter();
    foreign.filter(move |other| !(runs && is_free(other)))
}

/// Whether it is a disk of an earlier cluster of this name.
fn is_disk(other: &Foreign) -> bool {
    other.kind == "PersistentVolumeClaim" && !other.cluster_uid.is_empty()
}

/// Objects of this name that are another cluster's. Nothing is ever taken over, but for disks when somebody asks
/// for it.
pub(super) fn resolve_conflicts(facts: &Facts<'_>) -> Option<Verdict> {
    if let Some(going) = obstacles(facts).find(|other| other.goes) {
        let message = format!(
            "waiting until {} {} of an earlier cluster with this name is deleted",
            going.kind, going.name
        );
        return Some(Verdict::working(Step::Wait, "AwaitingRemoval", message));
    }
    if let Some(other) = obstacles(facts).find(|other| !is_disk(other)) {
        return Some(conflict(facts, other));
    }
    if let Some(adopted) = adopt(facts) {
        return Some(adopted);
    }
    let disks: Vec<&Foreign> = obstacles(facts).collect();
    let uid = &disks.first()?.cluster_uid;
    let names: Vec<&str> = disks.iter().map(|disk| disk.name.as_str()).collect();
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

/// What nobody takes away unless somebody is told to.
fn conflict(facts: &Facts<'_>, other: &Foreign) -> Verdict {
    let (kind, name, uid) = (other.kind, &other.name, &other.cluster_uid);
    let own = &facts.seen.names;
    // Of what is labelled as our own a command for all would delete the cluster.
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

/// The next claim that is taken over, when somebody asks for it. Members are made for them when all are:
/// each finds the others by the list on its disk.
fn adopt(facts: &Facts<'_>) -> Option<Verdict> {
    let seen = facts.seen;
    let asked = seen.annotations.get(ADOPT).filter(|uid| !uid.is_empty())?;
    let mut foreign = seen.foreign.iter();
    let claim =
        foreign.find(|other| is_disk(other) && !other.goes && other.cluster_uid == *asked)?;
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

/// That members name another cluster than the latched one.
pub(super) fn mismatch(facts: &Facts<'_>) -> Option<Because> {
    let odd = report::odd_members(facts);
    let message = format!(
        "{}; the cluster's ID is {}. Nothing is changed until all members report the same ID: restore the right \
         volumes",
        odd.join(", "),
        facts
            .cluster_id
            .as_deref()
            .unwrap_or("unknown, since they differ")
    );
    (!odd.is_empty()).then(|| Because::new("ClusterIDMismatch", message))
}

/// Clients are led away from such members, and nothing else may be changed.
pub(super) fn isolate_foreign_members(facts: &Facts<'_>) -> Option<Verdict> {
    let Because { reason, message } = mismatch(facts)?;
    for (number, seen) in &facts.seen.members {
        if let Some(step) = unserve(*number, seen).filter(|_| facts.foreign(*number)) {
            let member = facts.seen.names.member(*number);
            let message =
                format!("{member} belongs to another cluster: removing it from the client Service");
            return Some(Verdict::working(step, reason, message));
        }
    }
    Some(Verdict::stalled(reason, message))
}

/// What is around the members: first how they find each other, and the budget.
pub(super) fn maintain_shared_objects(facts: &Facts<'_>) -> Option<Verdict> {
    let step = around(facts).find(|step| !may_wait(facts, step))?;
    let message = "updating Services and PodDisruptionBudget";
    Some(Verdict::working(step, "Arranging", message))
}

/// Whether a step that failed is put off. The budget's is only when as many pods stay as are needed, or when
/// it is refused for good: otherwise another member waits for it.
fn may_wait(facts: &Facts<'_>, step: &Step) -> bool {
    let enough = |least: i32| {
        let budget = facts.seen.budget.as_ref();
        budget.is_some_and(|budget| budget.min_available >= least)
    };
    let put_off = later::is_put_off(facts, step.name());
    put_off
        && match step {
            Step::CreateBudget(least) | Step::ApplyBudget(least) => {
                enough(*least) || later::refusal(facts, step).is_some()
            }
            _ => true,
        }
}

/// All that is to change around the members.
pub(super) fn around(facts: &Facts<'_>) -> impl Iterator<Item = Step> {
    let steps = [
        peer_service(facts),
        budget(facts),
        network_policy(facts),
        client_service(facts),
    ];
    steps.into_iter().flatten()
}

fn peer_service(facts: &Facts<'_>) -> Option<Step> {
    match facts.seen.peer_service {
        None => Some(Step::CreatePeerService),
        Some(false) => Some(Step::ApplyPeerService),
        Some(true) => None,
    }
}

fn network_policy(facts: &Facts<'_>) -> Option<Step> {
    let guarded = facts.seen.spec.network_policy.enabled;
    match &facts.seen.network_policy {
        None if guarded => Some(Step::CreateNetworkPolicy),
        Some(policy) if !guarded => Some(Step::DeleteNetworkPolicy(policy.target.clone())),
        Some(policy) if !policy.intact => Some(Step::ApplyNetworkPolicy),
        _ => None,
    }
}

fn client_service(facts: &Facts<'_>) -> Option<Step> {
    let mut sets = facts.seen.members.values();
    let serving = sets.any(|seen| seen.set.as_ref().is_some_and(|set| set.serving));
    match facts.seen.client_service {
        None if serving && facts.cluster_id.is_some() => Some(Step::CreateClientService),
        Some(false) => Some(Step::ApplyClientService),
        _ => None,
    }
}

/// Members that have left etcd's list, or do so next, and whose pods are ready: these are among those that the budget
/// counts, and none of a quorum.
fn parting(facts: &Facts<'_>) -> Vec<i64> {
    let leaving = leaving(&facts.seen.status);
    let members = facts.seen.members.iter();
    let parting = members.filter(|(number, seen)| {
        let pod = seen.pod.as_ref();
        let counts = pod.is_some_and(|pod| pod.ready && !pod.deleting);
        let goes = Some(**number) == leaving && is_going(facts, **number, seen);
        counts && (goes || facts.removed(**number))
    });
    parting.map(|(number, _)| *number).collect()
}

/// Enough pods stay for a quorum of those that vote, and of those that may soon: so it rises before a member
/// is given its vote and falls after one has gone. Votes are given when all that join run. Until then one of two
/// may wait for room for ever, and no other pod could be evicted to make it. Who leaves counts for the budget until its
/// pod ends: an eviction would take one that votes in its place.
fn budget(facts: &Facts<'_>) -> Option<Step> {
    let seen = facts.seen;
    if is_asleep(facts) {
        let budget = seen.budget.as_ref();
        return budget.map(|budget| Step::DeleteBudget(budget.target.clone()));
    }
    // Without the list, what was true last time, and at least those who were told to run, and are asked for:
    // whoever wipes the status lets nobody drain what may be a quorum.
    let live = if seen.list.is_some() {
        facts.voters.len()
    } else {
        let told = usize::try_from(seen.status.replicas).unwrap_or_default();
        told.max(facts.settled().len()).max(facts.target())
    };
    let operation = seen.status.operation.iter();
    let members = operation.flat_map(Operation::joining);
    let coming: Vec<i64> = members.filter(|number| !facts.votes(*number)).collect();
    let runs = |number: &i64| seen.members.get(number).and_then(running).is_some();
    let most = if coming.iter().all(runs) {
        live + coming.len()
    } else {
        live
    };
    let parting = parting(facts);
    let leaving = parting.iter().filter(|number| facts.votes(**number));
    let least = quorum(most - leaving.count()) + parting.len();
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
