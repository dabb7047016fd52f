//! Gives the current spec to members that do not run, outside of the rolling update.

use contract::Action;

use crate::{
    desired::template::TemplateId,
    facts::{
        Facts,
        held::{PodKind, held_spec},
        members::unneeded_leaving_member,
        pods::is_ready_but_unresponsive,
        updates::{needs_update, outdated_members, update_hold_reason},
        volumes::quota_too_small,
    },
    message::Reason,
    observed::{member::ObservedMember, pod::ObservedPod},
    rollout::{
        restart::update_stateful_set,
        state::{
            canary_wait, has_volume_or_node_failure, is_evicted_by_drain, is_stuck, stored_halt,
            unready_pod,
        },
    },
    safety::allows,
    step::{PodStep, Step, deferred::is_deferred, verdict::Verdict},
};

/// Like [`needs_update`], for a failed member. It also gets the changes of a newer operator: it is down anyway, and
/// they may fix it, for example by a new image location. The exception is a member that is unreachable only for the
/// operator, because it still serves clients.
fn needs_update_if_failed(
    facts: &Facts<'_>,
    number: i64,
    member: &ObservedMember,
    template: &TemplateId,
) -> bool {
    let has_other_template = template.full_hash != facts.observed.template.full_hash;
    needs_update(facts, template)
        || (has_other_template && !is_ready_but_unresponsive(facts, number, member))
}

/// Whether a member that is unreachable only for the operator may be restarted: the others keep a quorum, and the spec
/// allows it.
fn may_restart(facts: &Facts<'_>, number: i64) -> bool {
    let keeps_quorum_without = match facts.observed.member_list {
        Some(_) => facts.keeps_quorum_without(number),
        None => facts.observed.members.len() == 1,
    };
    keeps_quorum_without && update_hold_reason(facts, &[number]).is_none()
}

/// Whether a member fails with its current pod, possibly only for now.
fn is_failing(facts: &Facts<'_>, number: i64, member: &ObservedMember) -> bool {
    // A new member that has the held settings may wait a moment for its volume.
    let is_joining_held = !facts.is_voter(number)
        && facts.observed.has_quorum()
        && held_spec(facts, PodKind::Member).is_some();
    let has_pod_problem =
        unready_pod(facts, number, member).is_some_and(|pod| pod.problem.is_some());
    (has_pod_problem && !is_joining_held) || is_stuck(facts, number, member)
}

/// Whether the spec holds back the update of a member that only waits for its drained node. Otherwise draining node
/// after node would bypass the pause or the canary.
fn is_held_while_drained(
    facts: &Facts<'_>,
    number: i64,
    member: &ObservedMember,
    outdated: &[i64],
) -> bool {
    let is_held_by_spec = || {
        update_hold_reason(facts, &[number]).is_some()
            || canary_wait(facts, &facts.members_with_run_record(), outdated).is_some()
    };
    is_evicted_by_drain(facts, number, member) && is_held_by_spec()
}

/// Updates a failed member to the current spec at once. That may fix it, and costs no availability. It needs no quorum.
pub(crate) fn update_failed_members(facts: &Facts<'_>) -> Option<Verdict> {
    let observed = facts.observed;
    if observed.spec.update.paused || quota_too_small(facts).is_some() {
        return None;
    }

    let leaving = unneeded_leaving_member(facts);
    let members = observed
        .members
        .iter()
        .filter(|(number, _)| Some(**number) != leaving && !facts.is_removed(**number));
    let is_updated = |number: i64, member: &ObservedMember| {
        let set = member.stateful_set.as_ref();
        let pod = member.pod.as_ref().filter(|pod| !pod.deleting);
        let is_current = |template| !needs_update_if_failed(facts, number, member, template);
        set.is_some_and(|set| is_current(&set.template))
            && pod.is_none_or(|pod| is_current(&pod.template))
    };
    let has_run_record = |member: &ObservedMember| {
        member
            .bootstrap_record()
            .is_some_and(|record| matches!(record.action, Action::Run | Action::Standby))
    };

    // Update one at a time, or a wrong spec would stop all members: the last updated one must respond first. Members
    // without data are not waited for.
    let awaits_last_update = members.clone().any(|(number, member)| {
        let should_run = member.stateful_set.as_ref().is_some_and(|set| !set.stopped);
        let is_awaited = should_run && !has_volume_or_node_failure(facts, *number, member);
        is_awaited
            && is_updated(*number, member)
            && has_run_record(member)
            && !facts.is_responding(*number)
    });
    let outdated = outdated_members(facts);
    // A halted update holds the others back too, because its failed member may have been removed. That member itself may
    // need the pod of another operator.
    let halt = stored_halt(facts, &outdated);
    let is_held_back = |number: i64| {
        awaits_last_update || halt.is_some_and(|halt| halt.member != observed.names.member(number))
    };

    // The members to update now: they fail with an outdated spec, and nothing forbids their restart.
    let failing = members.filter(|(number, member)| {
        facts.has_certificates(**number)
            && !is_updated(**number, member)
            && is_failing(facts, **number, member)
            && (!is_ready_but_unresponsive(facts, **number, member) || may_restart(facts, **number))
            && member
                .pod
                .as_ref()
                .is_none_or(|pod| allows(facts, &replace_pod(facts, **number, pod)))
            && !(is_held_back(**number) && has_run_record(member))
            && !is_held_while_drained(facts, **number, member, &outdated)
    });

    // The StatefulSet is updated first, and then the pod is removed.
    let mut steps = failing.filter_map(|(number, observed_member)| {
        let set = observed_member
            .stateful_set
            .as_ref()
            .filter(|set| !set.deleting)?;
        if needs_update_if_failed(facts, *number, observed_member, &set.template) {
            return Some((number, update_stateful_set(*number, set)));
        }
        Some((
            number,
            replace_pod(facts, *number, observed_member.pod.as_ref()?),
        ))
    });

    let (number, step) = steps.find(|(_, step)| !is_deferred(facts, step.name()))?;
    let member = observed.names.member(*number);
    let message = format!("{member}: it does not run; starting it with the current spec");
    Some(Verdict::working(step, Reason::Updating, message))
}

/// A pod that is ready, though silent to the operator, is evicted. The exception is a cluster without an ID yet: no
/// client uses the pod then, and the PodDisruptionBudget already counts all future members.
fn replace_pod(facts: &Facts<'_>, member: i64, pod: &ObservedPod) -> Step {
    let is_in_use = pod.ready && facts.cluster_id.is_some();
    let pod = pod.preconditions.clone();
    Step::Pod(if is_in_use {
        PodStep::EvictPod { member, pod }
    } else {
        PodStep::DeletePod { member, pod }
    })
}
