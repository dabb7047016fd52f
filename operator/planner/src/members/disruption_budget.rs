//! The `minAvailable` of the PodDisruptionBudget.

use crds::status::Operation;

use crate::{
    facts::{
        Facts,
        members::{is_hibernated, leaving_member, running_pod},
        quorum,
        sites::is_migrating,
        volumes::depends_on_deleted_volumes,
    },
    members::leave::is_removed_next,
    step::{SharedStep, Step},
};

/// Members with a ready pod that are removed from etcd, or will be by the next step. The PodDisruptionBudget counts
/// their pods, but they add nothing to the quorum.
fn ready_leaving_members(facts: &Facts<'_>) -> Vec<i64> {
    let leaving = leaving_member(&facts.observed.status);
    let members = facts.observed.members.iter();
    let leaving_members = members.filter(|(number, member)| {
        let pod = member.pod.as_ref();
        let is_ready = pod.is_some_and(|pod| pod.ready && !pod.deleting);
        let is_removed_soon = Some(**number) == leaving && is_removed_next(facts, **number, member);
        is_ready && (is_removed_soon || facts.is_removed(**number))
    });
    leaving_members.map(|(number, _)| *number).collect()
}

/// Keeps `minAvailable` at a quorum of the current and imminent voters. So it rises before a promotion and falls after
/// a removal.
///
/// Joining members count once all their pods run, since none is promoted earlier. Counting them sooner could block the
/// eviction that frees a node for one of them. A leaving member raises `minAvailable` until its pod terminates:
/// otherwise a voter could be evicted in its place.
pub(crate) fn budget_step(facts: &Facts<'_>) -> Option<Step> {
    let observed = facts.observed;
    // A member that follows an etcd serves no client, and must not block drains for days.
    if is_hibernated(facts) || is_migrating(&observed.status) {
        let budget = observed.budget.as_ref();
        return budget
            .map(|budget| Step::Shared(SharedStep::DeleteBudget(budget.preconditions.clone())));
    }

    // Without a quorum, assume the largest of three estimates of the number of voters. A wiped status must not allow a
    // drain that breaks the quorum.
    let voters = if observed.has_quorum() {
        facts.voters.len()
    } else {
        let reported = usize::try_from(observed.status.replicas).unwrap_or_default();
        reported
            .max(facts.members_with_run_record().len())
            .max(facts.desired_voters())
    };

    let operation = observed.status.operation.iter();
    let members = operation.flat_map(Operation::joining_members);
    let joining: Vec<i64> = members.filter(|number| !facts.is_voter(*number)).collect();
    let has_running_pod =
        |number: &i64| observed.members.get(number).and_then(running_pod).is_some();
    let expected_voters = if joining.iter().all(has_running_pod) {
        voters + joining.len()
    } else {
        voters
    };

    // Kubernetes counts the ready pods of leaving members as available, so `minAvailable` must rise by their number.
    let leaving_members = ready_leaving_members(facts);
    let leaving_voters = leaving_members
        .iter()
        .filter(|number| facts.is_voter(**number));
    let needed = quorum(expected_voters - leaving_voters.count()) + leaving_members.len();
    // An autoscaler reads no warning, and each eviction would then delete a copy.
    let keeps_all = depends_on_deleted_volumes(facts);
    let needed = if keeps_all {
        needed.max(observed.members.len())
    } else {
        needed
    };
    let needs_budget = expected_voters > 1 || keeps_all;
    let min_available = i32::try_from(needed).unwrap_or(i32::MAX);

    match &observed.budget {
        // A single member has no budget: it would block every eviction of its pod.
        Some(budget) if !needs_budget => Some(Step::Shared(SharedStep::DeleteBudget(
            budget.preconditions.clone(),
        ))),
        None if needs_budget => Some(Step::Shared(SharedStep::CreateBudget(min_available))),
        Some(budget) if budget.min_available != min_available || !budget.is_up_to_date => {
            Some(Step::Shared(SharedStep::ApplyBudget(min_available)))
        }
        _ => None,
    }
}
