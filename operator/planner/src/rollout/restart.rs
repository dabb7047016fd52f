//! Restarts the next outdated member with the current spec.

use crds::status::{Operation, OperationType};

use crate::{
    facts::{
        Facts,
        flags::invalid_flags,
        members::are_all_ready,
        sites::standby_members,
        updates::{is_update_awaited, needs_update, outdated_members},
    },
    message::{Reason, stall::Stall},
    observed::member::ObservedStatefulSet,
    rollout::state::{UpdateState, halt_reason, is_ready_and_caught_up, is_stuck, update_state},
    step::{
        PodStep, SetStep, Step, leadership::step_down, operation::new_operation, verdict::Verdict,
        wait::Awaited,
    },
};

/// Waits for a rolling update that is halted, or that cannot go on although all members are ready.
pub(crate) fn await_update(facts: &Facts<'_>) -> Option<Verdict> {
    match update_state(facts) {
        // Refused flags are the more specific explanation.
        UpdateState::Halted(stall) => Some(invalid_flags(facts).unwrap_or(stall).into()),
        UpdateState::Waits(awaited, cause) if are_all_ready(facts) => {
            Some(Verdict::wait(awaited, cause.reason, cause.message))
        }
        _ => None,
    }
}

/// Reports a halted update while another rule waits, perhaps for the very member that has halted it.
pub(crate) fn halted_update(facts: &Facts<'_>) -> Option<Stall> {
    facts
        .status
        .halted
        .as_ref()
        .filter(|_| facts.observed.has_quorum())?;
    halt_reason(facts, &outdated_members(facts))
}

/// The step that updates a member's StatefulSet to the current spec.
pub(crate) fn update_stateful_set(member: i64, set: &ObservedStatefulSet) -> Step {
    Step::Set(SetStep::ReplaceSet {
        member,
        set: set.preconditions.clone(),
    })
}

/// Begins to restart the next outdated member.
pub(crate) fn update_member(facts: &Facts<'_>) -> Option<Verdict> {
    let UpdateState::Next(number) = update_state(facts) else {
        return None;
    };
    let operation = new_operation(facts.observed, OperationType::Roll, number, None);
    Some(restart_member(facts, &operation)?.in_operation(operation))
}

/// Updates members early if an operation waits for that. An ordinary update would wait for the operation.
pub(crate) fn update_blocking_member(facts: &Facts<'_>) -> Option<Verdict> {
    let operation = facts.status.operation.as_ref();
    let is_rolling = operation.is_some_and(|operation| operation.r#type == OperationType::Roll);
    if is_rolling || !is_update_awaited(facts) {
        return None;
    }
    update_member(facts)
}

/// Whether a restart is still needed. It is cancelled when this member or another one needs a repair.
pub(crate) fn is_restart_needed(facts: &Facts<'_>, number: i64) -> bool {
    let is_no_longer_voter = facts.observed.has_quorum() && !facts.is_voter(number);
    if is_no_longer_voter || facts.has_corrupt_alarm() {
        return false;
    }
    let Some(member) = facts.observed.members.get(&number) else {
        return false;
    };
    if member.stateful_set.as_ref().is_some_and(|set| set.stopped) {
        return false;
    }
    // The StatefulSet can be outdated while the pod is not, if a spec change was reverted.
    let set_template = member.stateful_set.as_ref().map(|set| &set.template);
    let pod = member.pod.as_ref().filter(|pod| !pod.deleting);
    let mut templates = set_template.into_iter().chain(pod.map(|pod| &pod.template));
    if templates.any(|template| needs_update(facts, template)) {
        matches!(update_state(facts), UpdateState::Next(_))
    } else {
        // The member has restarted. The operation waits for it to become healthy, unless it is stuck.
        !is_stuck(facts, number, member)
    }
}

/// The next step of a member's restart; `None` when it is healthy again.
pub(crate) fn restart_member(facts: &Facts<'_>, operation: &Operation) -> Option<Verdict> {
    let number = operation.member;
    let observed_member = facts.observed.members.get(&number)?;
    let member = facts.observed.names.member(number);
    let working = |step, message: &str| {
        Some(Verdict::working(
            step,
            Reason::Updating,
            format!("{member}: {message}"),
        ))
    };

    // Update the StatefulSet first, so that the next pod has the current spec however this one ends. Skip that if the
    // templates differ only by changes of a newer operator.
    let set = observed_member.stateful_set.as_ref()?;
    let pod = observed_member.pod.as_ref().filter(|pod| !pod.deleting);
    let mut templates = pod
        .map(|pod| &pod.template)
        .into_iter()
        .chain([&set.template]);
    if set.template != facts.observed.template
        && templates.any(|template| needs_update(facts, template))
    {
        return working(update_stateful_set(number, set), "updating its StatefulSet");
    }

    let Some(pod) = pod else {
        return working(Step::Wait(Awaited::Pod(number)), "waiting for its new pod");
    };
    if !needs_update(facts, &pod.template) {
        return if is_ready_and_caught_up(facts, number) {
            None
        } else {
            working(
                Step::Wait(Awaited::Data(number)),
                "waiting until it runs again and has caught up",
            )
        };
    }

    if let Some(step) = step_down(facts, number, observed_member) {
        return working(step, "transferring leadership");
    }
    let step = Step::Pod(PodStep::EvictPod {
        member: number,
        pod: pod.preconditions.clone(),
    });
    working(step, "evicting its pod to restart it")
}

/// Restarts the member that is next in a rolling update. It has no leadership to transfer.
pub(crate) fn update_standby(facts: &Facts<'_>, do_all_follow: bool) -> Option<Verdict> {
    let number = match update_state(facts) {
        UpdateState::Next(number) => number,

        UpdateState::Waits(awaited, cause) if do_all_follow => {
            return Some(Verdict::wait(awaited, cause.reason, cause.message));
        }
        _ => return await_update(facts),
    };
    let member = facts.observed.members.get(&number)?;
    let (set, pod) = (
        member.stateful_set.as_ref()?,
        member.pod.as_ref()?.preconditions.clone(),
    );
    // Members without a copy are not ready, so the budget could refuse the update that lets them find the primary.
    let are_all_ready =
        standby_members(facts).all(|(_, other)| other.pod.as_ref().is_some_and(|pod| pod.ready));
    let step = if needs_update(facts, &set.template) {
        update_stateful_set(number, set)
    } else if are_all_ready {
        Step::Pod(PodStep::EvictPod {
            member: number,
            pod,
        })
    } else {
        Step::Pod(PodStep::DeletePod {
            member: number,
            pod,
        })
    };
    Some(Verdict::working(
        step,
        Reason::Updating,
        format!(
            "{}: restarting it with the current spec",
            facts.observed.names.member(number)
        ),
    ))
}
