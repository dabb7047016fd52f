//! The state of the rolling update: which member is next, or why none is.

use crds::{EtcdClusterStatus, status::Halted};
use succession::text::find_problem;

use crate::{
    facts::{
        Facts,
        pods::{FAILURE_TIMEOUT, READY_TIMEOUT, is_ready_but_unresponsive, pod_creation_failure},
        quorum,
        sites::is_standby,
        updates::{is_update_awaited, needs_update, outdated_members, update_hold_reason},
        volumes::{depends_on_deleted_volumes, quota_too_small, volume_mismatch},
    },
    message::{ConditionReason, Reason, remedy::Remedy, stall::Stall},
    names::RESTART,
    observed::{
        member::ObservedMember,
        pod::{INVALID_FLAGS, ObservedPod},
    },
    rollout::{
        restart::update_stateful_set,
        version::{target_version, version_wait},
    },
    step::{deferred::report_deferred, wait::Awaited},
    time::saturating_add,
};

/// The state of the rolling update.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum UpdateState {
    /// All members are up to date.
    Current,
    /// All members have the current spec, but this operator version would create other pods from it. They are restarted
    /// for that only in a maintenance window.
    Pending,
    /// The spec pauses the update, or restricts it to a maintenance window.
    Held(ConditionReason),
    /// The update needs a user, usually because an updated member does not run. The others are not updated.
    Halted(Stall),
    /// The update continues by itself when this has happened.
    Waits(Awaited, ConditionReason),
    /// This member is updated next.
    Next(i64),
}

/// Computes the state of the rolling update.
pub(crate) fn update_state(facts: &Facts<'_>) -> UpdateState {
    let observed = facts.observed;
    if let Some(state) = version_wait(facts) {
        return state;
    }
    if !observed.members.is_empty() && target_version(facts) != observed.version() {
        return waiting_state(
            Awaited::Members,
            Reason::Updating,
            "updating the members to another version".to_owned(),
        );
    }
    let outdated = outdated_members(facts);

    if outdated.is_empty() {
        return state_without_outdated_members(facts);
    }

    if let Some(reason) = halt_reason(facts, &outdated) {
        return UpdateState::Halted(reason);
    }
    if let Some(reason) = quota_too_small(facts) {
        return UpdateState::Halted(reason);
    }
    if let Some(state) = deferred_update(facts, &outdated) {
        return state;
    }
    if let Some(reason) = update_hold_reason(facts, &outdated) {
        return UpdateState::Held(reason);
    }

    let names = facts.names_of(outdated.iter().copied());
    let voters = facts.full_members();
    if let Some(obstacle) = restart_obstacle(facts, &voters, &outdated) {
        return waiting_state(
            Awaited::Members,
            Reason::Updating,
            format!("the update of {names} waits{obstacle}"),
        );
    }
    if let Some(state) = canary_wait(facts, &voters, &outdated) {
        return state;
    }

    let reverted = reverted_members(facts, &voters, &outdated);
    // Members that run a spec which the user has since reverted come first, and the leader last.
    let mut candidates = voters
        .into_iter()
        .filter(|number| outdated.contains(number))
        .collect::<Vec<_>>();
    candidates.sort_by_key(|number| {
        (
            !reverted.contains(number),
            facts.is_leader(*number),
            *number,
        )
    });
    match candidates.first() {
        Some(next) => UpdateState::Next(*next),
        None => waiting_state(
            Awaited::Members,
            Reason::Updating,
            format!("the update of {names} waits until they are voters"),
        ),
    }
}

/// The state while all pods have the current spec.
fn state_without_outdated_members(facts: &Facts<'_>) -> UpdateState {
    // Replacing volumes is an update too.
    let members_with_outdated_volume: Vec<i64> = facts
        .voter_numbers()
        .filter(|number| volume_mismatch(facts, *number).is_some())
        .collect();
    if let Some(reason) = update_hold_reason(facts, &members_with_outdated_volume) {
        return UpdateState::Held(reason);
    }
    let mut pods = facts
        .observed
        .members
        .values()
        .filter_map(|member| member.pod.as_ref());
    if pods.any(|pod| pod.template.full_hash != facts.observed.template.full_hash) {
        UpdateState::Pending
    } else {
        UpdateState::Current
    }
}

/// Why no member can be restarted now. The text continues the message "the update of … waits".
fn restart_obstacle(facts: &Facts<'_>, voters: &[i64], outdated: &[i64]) -> Option<String> {
    if outdated
        .iter()
        .any(|number| !facts.has_certificates(*number))
    {
        return Some(" until all of them have certificates".to_owned());
    }
    if depends_on_deleted_volumes(facts) {
        return Some(" until the data is on new volumes".to_owned());
    }
    if facts.has_corrupt_alarm() {
        return Some(" until all members have the same data".to_owned());
    }
    if facts.unknown_members().next().is_some() {
        let message = " until etcd's member list has only members that the operator added";
        return Some(message.to_owned());
    }
    if let Some(unhealthy) = voters
        .iter()
        .find(|number| !is_ready_and_caught_up(facts, **number))
    {
        let unhealthy = facts.observed.names.member(*unhealthy);
        return Some(format!(": {unhealthy} is not healthy"));
    }

    let expected_voters = if is_update_awaited(facts) {
        voters.len()
    } else {
        voters.len().max(facts.desired_voters())
    };
    // A single member is exempt, because it could never be updated otherwise.
    let has_no_spare = voters.len() > 1 && voters.len() <= quorum(expected_voters);
    (has_no_spare || voters.len() < expected_voters)
        .then(|| " until the cluster keeps its quorum with one member down".to_owned())
}

fn waiting_state(awaited: Awaited, reason: Reason, message: String) -> UpdateState {
    UpdateState::Waits(awaited, ConditionReason::new(reason, message))
}

/// Outdated members that were updated later than some up-to-date voter. That happens only if the user reverted a change
/// that had reached them. The current spec has run all along, so it needs no canary.
fn reverted_members(facts: &Facts<'_>, voters: &[i64], outdated: &[i64]) -> Vec<i64> {
    let template_updated_at = |number: &i64| {
        let pod = facts.observed.members.get(number)?.pod.as_ref()?;
        Some(pod.template_updated_at)
    };
    let up_to_date = voters.iter().filter(|number| !outdated.contains(number));
    let Some(earliest_update) = up_to_date.filter_map(template_updated_at).min() else {
        return Vec::new();
    };
    outdated
        .iter()
        .copied()
        .filter(|number| template_updated_at(number) > Some(earliest_update))
        .collect()
}

/// Makes the other members wait after the first updated one, as `spec.update.canary` says.
pub(crate) fn canary_wait(
    facts: &Facts<'_>,
    voters: &[i64],
    outdated: &[i64],
) -> Option<UpdateState> {
    if !reverted_members(facts, voters, outdated).is_empty() {
        return None;
    }
    let canary = &facts.observed.spec.update.canary;
    let updated = voters.iter().filter(|number| !outdated.contains(number));
    let ready_times = updated.filter_map(|number| {
        let pod = facts.observed.members.get(number)?.pod.as_ref()?;
        Some((pod.readiness_changed_at?, *number))
    });
    let (ready_since, canary_number) = ready_times.min()?;
    let member = facts.observed.names.member(canary_number);
    if canary.pause_after_canary {
        let message = format!(
            "{member} is updated; the others follow when you set spec.update.canary.pauseAfterCanary to false"
        );
        return Some(UpdateState::Held(ConditionReason::new(
            Reason::CanaryPaused,
            message,
        )));
    }
    let until = saturating_add(ready_since, canary.soak_time());
    (facts.observed.now < until).then(|| {
        waiting_state(
            Awaited::Time(until),
            Reason::CanarySoaking,
            format!("{member} is updated; the next member follows after {until}"),
        )
    })
}

/// An updated voter that does not run, while other members are not updated yet. Failures of its volume or node do not
/// count against the update.
fn failed_after_update<'a>(
    facts: &Facts<'a>,
    outdated: &[i64],
) -> Option<(i64, &'a ObservedMember)> {
    let members = facts
        .observed
        .members
        .iter()
        .map(|(number, member)| (*number, member));
    let mut failed = members.filter(|(number, member)| {
        let has_failed =
            is_stuck(facts, *number, member) && !has_volume_or_node_failure(facts, *number, member);
        has_failed && !outdated.contains(number) && facts.full_members().contains(number)
    });
    failed.next().filter(|_| !outdated.is_empty())
}

/// The record in the status that a failed member halted this update, if it still applies. It keeps the update halted
/// after that member was removed, and while it restarts.
pub(crate) fn stored_halt<'a>(facts: &Facts<'a>, outdated: &[i64]) -> Option<&'a Halted> {
    let halted = facts.observed.status.halted.as_ref()?;
    let desired = &facts.observed.template;
    let restart_requested = desired.restart.is_some() && desired.restart != halted.restart;
    let mut updated = facts
        .full_members()
        .into_iter()
        .filter(|number| !outdated.contains(number));
    let is_halt_over =
        outdated.is_empty() || updated.any(|number| is_ready_and_caught_up(facts, number));
    (halted.spec_hash == desired.spec_hash && !restart_requested && !is_halt_over).then_some(halted)
}

/// Stores in the status which update a member failed with. Without this record, a scale-in would remove the failed
/// member, and the next member would get the same update.
pub(crate) fn record_halt(facts: &Facts<'_>, status: &mut EtcdClusterStatus) {
    let outdated = outdated_members(facts);
    let desired = &facts.observed.template;
    let halted = failed_after_update(facts, &outdated).map(|(number, _)| Halted {
        member: facts.observed.names.member(number),
        spec_hash: desired.spec_hash.clone(),
        restart: desired.restart.clone(),
    });
    status.halted = halted.or_else(|| stored_halt(facts, &outdated).cloned());
}

/// Why the update is halted, if it is.
pub(crate) fn halt_reason(facts: &Facts<'_>, outdated: &[i64]) -> Option<Stall> {
    let Some((number, failed)) = failed_after_update(facts, outdated) else {
        let member = &stored_halt(facts, outdated)?.member;
        let message =
            format!("member {member} did not run after its update, so the others are not updated");
        let stall = Stall::new(Reason::UpdateHalted, message, Remedy::correct("the spec"));
        return Some(stall.note(format!(
            "A new value of the annotation {RESTART} retries the update"
        )));
    };
    let problem = failed
        .pod
        .as_ref()
        .and_then(|pod| pod.problem.clone())
        .or_else(|| pod_creation_failure(facts, failed))
        .unwrap_or_else(|| "its pod is not ready".to_owned());
    let symptom = if is_ready_but_unresponsive(facts, number, failed) {
        "does not answer the operator although its pod is ready".to_owned()
    } else {
        format!("does not run: {problem}")
    };
    let member = facts.observed.names.member(number);
    let cause = format!("member {member} is updated, but {symptom}, so the others are not updated");
    let mut stall = Stall::new(Reason::UpdateHalted, cause, Remedy::correct("the spec"));
    if has_new_default_image(facts, failed) {
        let case = "If a new operator has brought that image";
        stall = stall.in_case(case, Remedy::elsewhere("roll the operator back"));
    }
    Some(stall.note(format!(
        "After a correction or a revert, {member} is updated at once"
    )))
}

/// Whether a member has another image repository than the others, and the spec names none.
fn has_new_default_image(facts: &Facts<'_>, member: &ObservedMember) -> bool {
    let repository = |member: &ObservedMember| member.stateful_set.as_ref()?.repository.clone();
    let image = facts.observed.spec.image.as_ref();
    let mut members = facts.observed.members.values();
    image.is_none_or(|image| image.repository.is_none())
        && members.any(|other| repository(other) != repository(member))
}

/// The state of the update while a failed write to a StatefulSet waits for its retry.
fn deferred_update(facts: &Facts<'_>, outdated: &[i64]) -> Option<UpdateState> {
    let set_of = |number: &i64| {
        Some((
            *number,
            facts.observed.members.get(number)?.stateful_set.as_ref()?,
        ))
    };
    let (number, set) = outdated.iter().find_map(set_of)?;
    let verdict = report_deferred(facts, &update_stateful_set(number, set))?;
    let halted = verdict.stalled.map(UpdateState::Halted);
    halted.or_else(|| {
        Some(UpdateState::Waits(
            Awaited::of(&verdict.step)?,
            verdict.working?,
        ))
    })
}

/// Whether a member is ready, healthy and caught up.
pub(crate) fn is_ready_and_caught_up(facts: &Facts<'_>, number: i64) -> bool {
    let member = facts.observed.members.get(&number);
    let pod = member.and_then(|member| member.pod.as_ref());
    if is_standby(facts) {
        // If no member follows, the update may be the remedy. If only the outdated ones do, it is the cause.
        let follows = |number: &i64| {
            facts
                .observed
                .sites
                .get(number)
                .is_some_and(|site| find_problem(site).is_none())
        };
        let outdated = outdated_members(facts);
        let is_worse =
            !outdated.contains(&number) && !follows(&number) && outdated.iter().any(follows);
        return pod.is_some_and(|pod| !pod.deleting) && facts.is_working(number) && !is_worse;
    }
    let is_ready = pod.is_some_and(|pod| pod.ready && !pod.deleting);
    // An update may be what ends a refusal of writes, so only an updated member must commit them.
    let refuses_writes =
        facts.refuses_writes(number) && pod.is_some_and(|pod| !needs_update(facts, &pod.template));
    is_ready && !refuses_writes && facts.is_healthy(number) && facts.has_recent_log(number)
}

/// A member's pod, if it is not ready because the member is unhealthy, or because of another part of the pod.
pub(crate) fn unready_pod<'a>(
    facts: &Facts<'_>,
    number: i64,
    member: &'a ObservedMember,
) -> Option<&'a ObservedPod> {
    let pod = member
        .pod
        .as_ref()
        .filter(|pod| !pod.deleting && !pod.ready);
    pod.filter(|pod| pod.problem.is_some() || !facts.is_working(number))
}

/// Whether a member will not recover by itself: it refuses to start, has long been unready, gets no pod, or is
/// unreachable for the operator.
pub(crate) fn is_stuck(facts: &Facts<'_>, number: i64, member: &ObservedMember) -> bool {
    let is_unready_too_long = unready_pod(facts, number, member).is_some_and(|pod| {
        // The short timeout is only for a scheduled pod. An unscheduled one may be waiting for a new node.
        let timeout = if pod.problem.is_some() && pod.node.is_some() {
            FAILURE_TIMEOUT
        } else {
            READY_TIMEOUT
        };
        let until = pod
            .readiness_changed_at
            .map(|since| saturating_add(since, timeout));
        pod.start_refusal.is_some() || until.is_some_and(|until| until < facts.observed.now)
    });
    is_unready_too_long
        || is_ready_but_unresponsive(facts, number, member)
        || pod_creation_failure(facts, member).is_some()
}

/// Whether a member's volume or node keeps it from running, whatever its pod template is.
pub(crate) fn has_volume_or_node_failure(
    facts: &Facts<'_>,
    number: i64,
    member: &ObservedMember,
) -> bool {
    let refused = member
        .pod
        .as_ref()
        .and_then(|pod| pod.start_refusal.as_ref());
    // Every refusal except that of flags is about the volume or its data.
    let has_data_problem = refused.is_some_and(|refused| refused.reason != INVALID_FLAGS);
    let is_unreachable =
        facts.unreachable_reason(number).is_some() || is_evicted_by_drain(facts, number, member);
    has_data_problem || facts.has_lost_data(number) || is_unreachable
}

/// Whether a pod is unscheduled while its last node is cordoned. The drain is then the likely cause: the volume may be
/// bound to that node, or every other node may have a member.
pub(crate) fn is_evicted_by_drain(facts: &Facts<'_>, number: i64, member: &ObservedMember) -> bool {
    let last_node = facts
        .last_status(number)
        .and_then(|status| status.node.as_ref());
    let node = last_node.and_then(|node| facts.observed.nodes.get(node));
    let unscheduled_pod = member
        .pod
        .as_ref()
        .filter(|unscheduled_pod| unscheduled_pod.node.is_none());
    unscheduled_pod.is_some() && node.is_some_and(|node| node.cordoned)
}
