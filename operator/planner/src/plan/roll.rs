//! Rolling updates. Members are restarted one at a time, the leader last, and only while all are healthy.
//!
//! Each pod records the template that it was created from, and this determines the next member. So a lost status loses
//! nothing, and a spec change during an update leads to the newest spec. If an updated member fails, the update halts.
//! Only that is stored in the status, because the failed member may be removed, and the evidence with it.

use std::time::Duration;

use contract::Action;
use crds::{
    EtcdClusterStatus,
    status::{Halted, Operation, OperationType},
};
use succession::text::find_problem;

use crate::{
    desired::TemplateId,
    message::ConditionReason,
    names::RESTART,
    observed::{
        member::{ObservedMember, ObservedStatefulSet},
        pod::{INVALID_FLAGS, ObservedPod},
    },
    time::saturating_add,
};

use super::{
    Facts, PodStep, SetStep, Step, Verdict,
    alarms::quota_too_small,
    deferred,
    leadership::{node_of, transfer_leadership},
    leave::unneeded_leaving_member,
    moved::moved_from,
    operation::{new_operation, run_operation},
    pod_problems::is_blocked_by_anti_affinity,
    quorum,
    site::is_standby,
    storage::{terminating_volumes, volume_mismatch},
    version,
};

/// A pod that is not ready for this long is stuck, not starting.
const READY_TIMEOUT: Duration = Duration::from_secs(300);
/// The shorter timeout for a pod with a reported problem, such as a failed image pull or a crash loop, and for a pod
/// that Kubernetes does not create. It outlasts a short outage of a registry or of another member.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(60);

/// The state of the rolling update.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UpdateState {
    /// All members are up to date.
    Current,
    /// All members have the current spec, but this operator version would create other pods from it. They are restarted
    /// for that only in a maintenance window.
    Pending,
    /// The spec pauses the update, or restricts it to a maintenance window.
    Held(ConditionReason),
    /// The update needs a user, usually because an updated member does not run. The others are not updated.
    Halted(ConditionReason),
    /// The update continues by itself when the reason is gone.
    Waits(ConditionReason),
    /// This member is updated next.
    Next(i64),
}

/// Whether a pod or pod template was created from an older spec, and so needs a rolling update.
pub(super) fn needs_update(facts: &Facts<'_>, template: &TemplateId) -> bool {
    let desired = &facts.observed.template;
    // Removing the restart annotation causes no restart.
    let is_restart_due = desired.restart.is_some() && template.restart != desired.restart;
    let names = &facts.observed.names;
    // Changes that come only from a newer operator wait for the next restart or a maintenance window.
    let has_moved = || {
        facts
            .observed
            .members
            .values()
            .any(|member| moved_from(member).is_some())
    };
    let applies_operator_changes_now = template.full_hash != desired.full_hash
        && (facts.observed.maintenance.open == Some(true) || has_moved());
    template.spec_hash != desired.spec_hash
        || is_restart_due
        || applies_operator_changes_now
        || template.effective_tls_mode(names) != names.tls_mode()
}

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

/// Members whose pod or pod template needs an update.
fn outdated_members(facts: &Facts<'_>) -> Vec<i64> {
    let members = facts.observed.members.iter().filter(|(number, member)| {
        let set = member.stateful_set.as_ref().filter(|set| !set.deleting);
        let pod = member.pod.as_ref().filter(|pod| !pod.deleting);
        let mut templates = set
            .map(|set| &set.template)
            .into_iter()
            .chain(pod.map(|pod| &pod.template));
        !facts.is_removed(**number) && templates.any(|template| needs_update(facts, template))
    });
    members.map(|(number, _)| *number).collect()
}

/// Computes the state of the rolling update.
pub fn update_state(facts: &Facts<'_>) -> UpdateState {
    let observed = facts.observed;
    if let Some(state) = version::version_wait(facts) {
        return state;
    }
    if !observed.members.is_empty() && version::target_version(facts) != observed.version() {
        return waiting_state(
            "Updating",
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
        return waiting_state("Updating", format!("the update of {names} waits{obstacle}"));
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
            "Updating",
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
    if terminating_volumes(facts).is_some() {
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

    // A single member is exempt, because it could never be updated otherwise.
    let quorum_size = quorum(voters.len().max(facts.desired_voters()));
    let has_no_spare = voters.len() > 1 && voters.len() <= quorum_size;
    (has_no_spare || voters.len() < facts.desired_voters())
        .then(|| " until the cluster keeps its quorum with one member down".to_owned())
}

/// Whether the restart annotation requests a restart of one of these members.
fn is_restart_requested(facts: &Facts<'_>, outdated: &[i64]) -> bool {
    let restart_annotation = facts.observed.template.restart.as_ref();
    let mut restart_values_of_pods = outdated
        .iter()
        .filter_map(|number| facts.observed.members.get(number)?.pod.as_ref())
        .map(|pod| pod.template.restart.as_ref());
    restart_annotation.is_some()
        && restart_values_of_pods.any(|applied| applied != restart_annotation)
}

/// Why `spec.update` holds back the update of these members, if it does.
pub(super) fn update_hold_reason(facts: &Facts<'_>, members: &[i64]) -> Option<ConditionReason> {
    if members.is_empty() {
        return None;
    }
    let update = &facts.observed.spec.update;
    let maintenance = &facts.observed.maintenance;
    let names = facts.names_of(members.iter().copied());
    if update.paused {
        let message = format!("spec.update.paused is true: {names} are not updated");
        return Some(ConditionReason::new("UpdatePaused", message));
    }
    let waits_for_window = update.only_in_windows
        && !maintenance.is_allowed()
        && !is_restart_requested(facts, members);
    waits_for_window.then(|| {
        let window = maintenance.describe_next();
        let message = format!("the update of {names} waits for {window}");
        ConditionReason::new("AwaitingWindow", message)
    })
}

fn waiting_state(reason: &'static str, message: String) -> UpdateState {
    UpdateState::Waits(ConditionReason::new(reason, message))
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

/// Makes the other members wait after the first updated one, as `spec.update.canary` says. A member that joins
/// meanwhile has the new spec too, but does not shorten the wait.
fn canary_wait(facts: &Facts<'_>, voters: &[i64], outdated: &[i64]) -> Option<UpdateState> {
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
            "CanaryPaused",
            message,
        )));
    }
    let until = saturating_add(ready_since, canary.soak_time());
    (facts.observed.now < until).then(|| {
        waiting_state(
            "CanarySoaking",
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
fn stored_halt<'a>(facts: &Facts<'a>, outdated: &[i64]) -> Option<&'a Halted> {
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
pub(super) fn record_halt(facts: &Facts<'_>, status: &mut EtcdClusterStatus) {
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
fn halt_reason(facts: &Facts<'_>, outdated: &[i64]) -> Option<ConditionReason> {
    let Some((number, failed)) = failed_after_update(facts, outdated) else {
        let member = &stored_halt(facts, outdated)?.member;
        let message = format!(
            "member {member} did not run after its update, so the others are not updated. Correct the spec, revert the \
             change, or retry with the annotation {RESTART}"
        );
        return Some(ConditionReason::new("UpdateHalted", message));
    };
    let problem = failed
        .pod
        .as_ref()
        .and_then(|pod| pod.problem.clone())
        .or_else(|| pod_creation_failure(facts, number, failed))
        .unwrap_or_else(|| "its pod is not ready".to_owned());
    let symptom = if is_ready_but_unresponsive(facts, number, failed) {
        "does not answer the operator although its pod is ready".to_owned()
    } else {
        format!("does not run: {problem}")
    };
    let member = facts.observed.names.member(number);
    Some(ConditionReason::new(
        "UpdateHalted",
        format!(
            "member {member} is updated, but {symptom}, so the others are not updated. Correct the spec or revert the \
             change: {member} is then updated at once"
        ),
    ))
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
    let verdict = deferred::report_deferred(facts, &update_stateful_set(number, set))?;
    let halted = verdict.stalled.map(UpdateState::Halted);
    halted.or_else(|| verdict.working.map(UpdateState::Waits))
}

/// The step that updates a member's StatefulSet to the current spec.
pub(super) fn update_stateful_set(member: i64, set: &ObservedStatefulSet) -> Step {
    Step::Set(SetStep::ReplaceSet {
        member,
        set: set.preconditions.clone(),
    })
}

/// Whether a member is ready, healthy and caught up.
fn is_ready_and_caught_up(facts: &Facts<'_>, number: i64) -> bool {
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
    is_ready && facts.is_healthy(number) && facts.has_recent_log(number)
}

/// A member's pod, if it is not ready and the member is unhealthy.
fn unready_pod<'a>(
    facts: &Facts<'_>,
    number: i64,
    member: &'a ObservedMember,
) -> Option<&'a ObservedPod> {
    let pod = member
        .pod
        .as_ref()
        .filter(|pod| !pod.deleting && !pod.ready);
    pod.filter(|_| !facts.is_working(number))
}

/// A message if Kubernetes creates no pod for a member: the API server accepted its StatefulSet, but refuses the pod.
pub fn pod_creation_failure(
    facts: &Facts<'_>,
    number: i64,
    member: &ObservedMember,
) -> Option<String> {
    let is_overdue =
        saturating_add(member.pod_missing_since?, FAILURE_TIMEOUT) < facts.observed.now;
    let names = &facts.observed.names;
    is_overdue.then(|| {
        format!(
            "Kubernetes creates no pod for it. A ResourceQuota or an admission rule may forbid it, or its \
             PriorityClass or service account may be missing. See 'kubectl -n {} describe statefulset {}'",
            names.namespace,
            names.member(number)
        )
    })
}

/// Whether a member's pod is ready but has long not responded to the operator. A flag or a NetworkPolicy can block the
/// operator while clients are still served.
pub fn is_ready_but_unresponsive(facts: &Facts<'_>, number: i64, member: &ObservedMember) -> bool {
    let pod = member.pod.as_ref().filter(|pod| pod.ready && !pod.deleting);
    let ready_since = pod.and_then(|pod| pod.readiness_changed_at);
    let last_status = facts.last_status(number);
    let down_since = last_status.and_then(|status| status.down_since.as_ref());
    let (Some(ready_since), Some(down_since)) = (ready_since, down_since) else {
        return false;
    };
    let silent_since = ready_since.max(down_since.0);
    // A follower is ready before it serves clients.
    saturating_add(silent_since, READY_TIMEOUT) < facts.observed.now
        && !facts.is_responding(number)
        && facts.observed.migration.follower.is_none()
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

/// Whether a member will not recover by itself: it refuses to start, has long been unready, gets no pod, or is
/// unreachable for the operator.
fn is_stuck(facts: &Facts<'_>, number: i64, member: &ObservedMember) -> bool {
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
        || pod_creation_failure(facts, number, member).is_some()
}

/// Whether a member fails with its current pod, possibly only for now.
fn is_failing(facts: &Facts<'_>, number: i64, member: &ObservedMember) -> bool {
    let has_pod_problem =
        unready_pod(facts, number, member).is_some_and(|pod| pod.problem.is_some());
    has_pod_problem || is_stuck(facts, number, member)
}

/// Whether a member's volume or node keeps it from running, whatever its pod template is.
fn has_volume_or_node_failure(facts: &Facts<'_>, number: i64, member: &ObservedMember) -> bool {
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
fn is_evicted_by_drain(facts: &Facts<'_>, number: i64, member: &ObservedMember) -> bool {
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

/// Whether Kubernetes cannot reach a member's node. The member may still serve there. The pod's status also shows a
/// lost node, which helps if the operator may not read nodes.
pub(super) fn is_node_unreachable(facts: &Facts<'_>, number: i64, member: &ObservedMember) -> bool {
    let was_ready_before_node_loss = member
        .pod
        .as_ref()
        .is_some_and(|pod| pod.was_ready_before_node_loss);
    was_ready_before_node_loss || node_of(facts, number).is_some_and(|node| !node.ready)
}

/// Updates a failed member to the current spec at once. That may fix it, and costs no availability. It needs no quorum.
pub(super) fn update_failed_members(
    facts: &Facts<'_>,
    status: &mut EtcdClusterStatus,
) -> Option<Verdict> {
    let observed = facts.observed;
    if observed.spec.update.paused || quota_too_small(facts).is_some() {
        return None;
    }

    let leaving = unneeded_leaving_member(facts, status);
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
    // A halted update counts too, because its failed member may have been removed.
    let awaits_last_update = awaits_last_update || stored_halt(facts, &outdated).is_some();

    // The members to update now: they fail with an outdated spec, and nothing forbids their restart.
    let failing = members.filter(|(number, member)| {
        facts.has_certificates(**number)
            && !member.holds_deleted_volume()
            && !is_node_unreachable(facts, **number, member)
            && !is_updated(**number, member)
            && is_failing(facts, **number, member)
            && (!is_ready_but_unresponsive(facts, **number, member) || may_restart(facts, **number))
            && !(awaits_last_update && has_run_record(member))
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
        let member = *number;
        let pod = observed_member.pod.as_ref()?;
        let target = pod.preconditions.clone();
        // A pod that is ready, though silent to the operator, is evicted. The exception is a cluster without an ID yet:
        // no client uses the pod then, and the PodDisruptionBudget already counts all future members.
        let step = if pod.ready && facts.cluster_id.is_some() {
            Step::Pod(PodStep::EvictPod {
                member,
                pod: target,
            })
        } else {
            Step::Pod(PodStep::DeletePod {
                member,
                pod: target,
            })
        };
        Some((number, step))
    });

    let (number, step) = steps.find(|(_, step)| !deferred::is_deferred(facts, step.name()))?;
    let member = observed.names.member(*number);
    let message = format!("{member}: it does not run; starting it with the current spec");
    Some(Verdict::working(step, "Updating", message))
}

/// Begins to restart the next outdated member.
pub(super) fn update_member(facts: &Facts<'_>, status: &mut EtcdClusterStatus) -> Option<Verdict> {
    let UpdateState::Next(number) = update_state(facts) else {
        return None;
    };
    status.operation = Some(new_operation(
        facts.observed,
        OperationType::Roll,
        number,
        None,
    ));
    let verdict = run_operation(facts, status);
    if verdict.is_none() {
        status.operation = None;
    }
    verdict
}

/// Updates members early if their pods have a required anti-affinity that the spec no longer has, and it blocks another
/// pod. This avoids a deadlock: an operation waits for that pod, and an ordinary update waits for the operation.
pub(super) fn update_to_lift_anti_affinity(
    facts: &Facts<'_>,
    status: &mut EtcdClusterStatus,
) -> Option<Verdict> {
    let operation = status.operation.as_ref();
    let is_rolling = operation.is_some_and(|operation| operation.r#type == OperationType::Roll);
    let is_anti_affinity_required = facts.observed.spec.pod.has_required_anti_affinity();
    let mut members = facts.observed.members.keys();
    if is_rolling
        || is_anti_affinity_required
        || !members.any(|number| is_blocked_by_anti_affinity(facts, *number))
    {
        return None;
    }
    update_member(facts, status)
}

/// Whether a restart is still needed. It is cancelled when this member or another one needs a repair.
pub(super) fn is_needed(facts: &Facts<'_>, number: i64) -> bool {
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
pub(super) fn restart_member(facts: &Facts<'_>, operation: &Operation) -> Option<Verdict> {
    let number = operation.member;
    let observed_member = facts.observed.members.get(&number)?;
    let member = facts.observed.names.member(number);
    let working = |step, message: &str| {
        Some(Verdict::working(
            step,
            "Updating",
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
        return working(Step::Wait, "waiting for its new pod");
    };
    if !needs_update(facts, &pod.template) {
        return if is_ready_and_caught_up(facts, number) {
            None
        } else {
            working(Step::Wait, "waiting until it runs again and has caught up")
        };
    }

    if facts.is_leader(number) && facts.voters.len() > 1 {
        return match transfer_leadership(facts, number, observed_member) {
            Some(step) => working(step, "transferring leadership"),
            None => working(Step::Wait, "waiting for a member that can become leader"),
        };
    }
    let step = Step::Pod(PodStep::EvictPod {
        member: number,
        pod: pod.preconditions.clone(),
    });
    working(step, "evicting its pod to restart it")
}
