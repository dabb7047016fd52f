//! The `minAvailable` of the PodDisruptionBudget.

use crds::status::Operation;

use super::{
    Facts, Step,
    grow::running_pod,
    leave::{is_removed_next, leaving_member},
    quorum,
    stopped::is_hibernated,
};

/// Members with a ready pod that are removed from etcd, or will be by the next step. The PodDisruptionBudget counts
/// their pods, but they add nothing to the quorum.
fn ready_leaving_members(facts: &Facts<'_>) -> Vec<i64> {
    let leaving = leaving_member(&facts.observed.status);
    let members = facts.observed.members.iter();
    let leaving_pods = members.filter(|(number, member)| {
        let pod = member.pod.as_ref();
        let is_ready = pod.is_some_and(|pod| pod.ready && !pod.deleting);
        let is_removed_soon = Some(**number) == leaving && is_removed_next(facts, **number, member);
        is_ready && (is_removed_soon || facts.is_removed(**number))
    });
    leaving_pods.map(|(number, _)| *number).collect()
}

/// Keeps `minAvailable` at a quorum of the current and imminent voters. So it rises before a promotion and falls after
/// a removal.
///
/// Joining members count once all their pods run, since none is promoted earlier. Before that, one of two pods may stay
/// unschedulable, and a higher budget would block the eviction that frees a node. A leaving member raises the budget
/// until its pod terminates: otherwise a voter could be evicted in its place.
pub(super) fn budget_step(facts: &Facts<'_>) -> Option<Step> {
    let observed = facts.observed;
    if is_hibernated(facts) {
        let budget = observed.budget.as_ref();
        return budget.map(|budget| Step::DeleteBudget(budget.preconditions.clone()));
    }

    // Without the member list, use the last status, but at least the members with a `run` record and `spec.replicas`. A
    // wiped status must not allow a drain that breaks the quorum.
    let voters = if observed.member_list.is_some() {
        facts.voters.len()
    } else {
        let reported = usize::try_from(observed.status.replicas).unwrap_or_default();
        reported
            .max(facts.established_members().len())
            .max(facts.desired_voters())
    };

    let operation = observed.status.operation.iter();
    let members = operation.flat_map(Operation::joining_members);
    let joining: Vec<i64> = members.filter(|number| !facts.is_voter(*number)).collect();
    let runs = |number: &i64| observed.members.get(number).and_then(running_pod).is_some();
    let expected_voters = if joining.iter().all(runs) {
        voters + joining.len()
    } else {
        voters
    };

    let leaving_pods = ready_leaving_members(facts);
    let leaving = leaving_pods
        .iter()
        .filter(|number| facts.is_voter(**number));
    let needed = quorum(expected_voters - leaving.count()) + leaving_pods.len();
    let min_available = i32::try_from(needed).unwrap_or(i32::MAX);

    match &observed.budget {
        Some(budget) if expected_voters <= 1 => {
            Some(Step::DeleteBudget(budget.preconditions.clone()))
        }
        None if expected_voters > 1 => Some(Step::CreateBudget(min_available)),
        Some(budget) if budget.min_available != min_available || !budget.is_up_to_date => {
            Some(Step::ApplyBudget(min_available))
        }
        _ => None,
    }
}
