//! Replacing members: which ones, when, and in which order.
//!
//! A dead voter counts towards the quorum:
//!
//! | voters | alive | quorum | quorum and voters after removing the dead one |
//! |---|---|---|---|
//! | 3 | 2 | 2 | 2 of 2 |
//! | 5 | 4 | 3 | 3 of 4 |
//! | 6 | 5 | 4 | 3 of 5 |
//!
//! With an odd number of voters, removing a dead member costs no fault tolerance, only the chance that this member
//! recovers. With an even number (a successor already votes, or one of two dead members was removed) it gains
//! tolerance. The order follows from this:
//!
//! - A member whose data is lost is removed at once. That needs no successor, and no capacity for another pod. The next
//!   member then joins as in a scale-out.
//! - A member that may recover (its node is unreachable) or still serves (a user requested its replacement) stays until
//!   its successor's pod runs. If that pod cannot be scheduled, nothing is changed.
//! - If etcd accepts an additional member, the old one stays until its successor is a voter. etcd requires a connected
//!   quorum of the enlarged cluster: 4 members to grow from 5, but all 3 to grow from 3. So in a cluster of 3 an
//!   unreachable member is removed before its successor is added.
//! - A serving member is not removed while members are missing: of 3 with one lost, the lost one is replaced first.
//! - With as many nodes as members, and no room for two on one, the successor's pod is never scheduled. After a while
//!   the old member is stopped to free its node. It keeps its volume and its vote until the successor's pod runs, and
//!   starts again if the successor is abandoned. If the others have no quorum without it, a user must add a node.
//!
//! One member is replaced at a time, only while the others have a quorum without it, and at most
//! `spec.repair.maxPerHour` in an hour. No pod needs to be force-deleted: if it still runs somewhere, its server learns
//! from the others that it was removed.

use std::time::Duration;

use crds::status::{Operation, OperationType};

use crate::{
    facts::{
        Facts,
        copies::{best_other_copy, seen_copy},
        members::{live_stateful_set, running_pod},
        pods::{FAILURE_TIMEOUT, is_cordoned, would_fit_in_place},
        updates::{outdated_members, update_hold_reason},
        volumes::sizes_too_small,
    },
    members::{
        causes::{Cause, Urgency, hold_back, record_replacement, replacement_cause},
        create::create_objects,
        grow::{add_missing_member, join_members},
        leave::remove_member,
        operation::is_backoff_over,
    },
    message::{ConditionReason, Reason, remedy::Remedy, stall::Stall},
    step::{
        Step,
        leadership::step_down,
        members::{remove_from_service, stop_member},
        operation::new_operation,
        verdict::Verdict,
        wait::Awaited,
    },
    time::saturating_add,
};

/// How long the pod of a successor (the member that replaces another) may take to start after the old member was
/// stopped for it. The time counts from the pod's last change of readiness or scheduling.
const SUCCESSOR_START_TIMEOUT: Duration = Duration::from_secs(900);

/// The voters to replace, with their causes: the most urgent first, the leader last. During a CORRUPT alarm, voters
/// whose removal is safe come before all others.
fn voters_to_replace(facts: &Facts<'_>) -> Vec<(i64, Cause)> {
    let voters = facts.voter_numbers();
    let mut voters_with_cause: Vec<(i64, Cause)> = voters
        .filter_map(|number| Some((number, replacement_cause(facts, number)?)))
        .collect();
    voters_with_cause.sort_by_key(|(number, cause)| {
        let must_stay = facts.has_corrupt_alarm() && !facts.can_remove_voter(*number);
        (
            must_stay,
            cause.urgency,
            !facts.lacks_space(*number),
            facts.is_leader(*number),
            *number,
        )
    });
    voters_with_cause
}

/// The successor of the current replacement, if it is already a voter and the old member is not removed yet. It can
/// also serve as the successor of another member that has to be replaced first.
fn promoted_successor(facts: &Facts<'_>) -> Option<i64> {
    let operation = facts.observed.status.operation.as_ref()?;
    let is_replacing_voter =
        operation.r#type == OperationType::Replace && facts.is_voter(operation.member);
    let has_one_extra_voter = facts.voter_numbers().count() == facts.desired_voters() + 1;
    let successor = operation
        .partner
        .filter(|_| is_replacing_voter && has_one_extra_voter);
    successor.filter(|successor| {
        facts.is_voter(*successor) && !is_successor_worse(facts, operation.member, *successor)
    })
}

/// Whether a promoted successor leaves again, as one voter too many: the old member has the only lasting copy, or the
/// successor refuses writes with settings that the spec no longer has.
fn is_successor_worse(facts: &Facts<'_>, number: i64, successor: i64) -> bool {
    seen_copy(facts, number) > best_other_copy(facts, number)
        || (writes_worse(facts, number, successor) && outdated_members(facts).contains(&successor))
}

/// Whether the successor has refused the write of this pass, while the old member has accepted it.
fn writes_worse(facts: &Facts<'_>, number: i64, successor: i64) -> bool {
    let old = facts.observed.members.get(&number);
    old.is_some_and(|old| matches!(old.write, Some(Ok(())))) && facts.refuses_writes(successor)
}

/// The replacement that begins now, or the reason why none does. A member that waits for its grace period or for a user
/// does not block the replacement of another.
fn next_replacement(facts: &Facts<'_>) -> Option<Result<Operation, Verdict>> {
    if !facts.observed.has_quorum() {
        return None;
    }
    let voters_with_cause = voters_to_replace(facts).into_iter();
    let mut plans = voters_with_cause.map(|(number, cause)| plan_replacement(facts, number, cause));
    let can_begin = |plan: &Option<Result<Operation, Verdict>>| matches!(plan, Some(Ok(_)));
    let most_urgent = plans.next()?;
    if can_begin(&most_urgent) {
        most_urgent
    } else {
        plans.find(can_begin).unwrap_or(most_urgent)
    }
}

/// The replacement of one member if it begins now (`Ok`), or the verdict that says why it waits (`Err`). `None` leaves
/// the decision to other rules.
fn plan_replacement(
    facts: &Facts<'_>,

    number: i64,
    cause: Cause,
) -> Option<Result<Operation, Verdict>> {
    let observed = facts.observed;
    let promoted_number = promoted_successor(facts);
    // With too many voters, a scale-in removes this member first. A corrupt member does not wait for that, because it
    // blocks all writes.
    let awaits_scale_in = facts.has_too_many_voters() && promoted_number.is_none();
    let is_healthy_successor = promoted_number == Some(number) && facts.is_healthy(number);
    if cause.urgency != Urgency::Corrupt && (awaits_scale_in || is_healthy_successor) {
        return None;
    }

    let ConditionReason { reason, message } = cause.reason.clone();
    let wait = |awaited, explanation: &str| {
        Some(Err(Verdict::wait(
            awaited,
            reason,
            format!("{message}; {explanation}"),
        )))
    };

    // A replacement because of changed storage settings counts as an update, so `spec.update` can hold it back.
    let is_volume_update = cause.urgency == Urgency::VolumeMismatch;
    if is_volume_update && update_hold_reason(facts, &[number]).is_some() {
        return None;
    }
    // Missing members are added first.
    if cause.urgency.is_planned() && facts.missing_voter_count() > 0 {
        return None;
    }

    let is_only_member = facts.voters.len() == 1;
    if is_only_member && matches!(cause.urgency, Urgency::Lost | Urgency::Corrupt) {
        let cause = format!("{message}. It is the only member, so it cannot be replaced");
        return Some(Err(Stall::new(reason, cause, Remedy::RestoreVolumes)
            .or(Remedy::Restore)
            .into()));
    }
    if let Some(verdict) = hold_back(facts, number, &cause) {
        return Some(Err(verdict));
    }

    // No member joins during a CORRUPT alarm.
    let needs_successor = cause.urgency.needs_successor_first() && !facts.has_corrupt_alarm();
    let can_add_successor_first = needs_successor && facts.all_voters_healthy();
    if !can_add_successor_first && (is_volume_update || !facts.can_remove_voter(number)) {
        return wait(
            Awaited::Members,
            "it is replaced when enough other members are healthy",
        );
    }
    if needs_successor && promoted_number.is_none() && !is_backoff_over(facts) {
        return wait(
            Awaited::Attempt(None),
            "the last replacement did not join in time",
        );
    }

    // Reuse the successor of another member, or a member that is already joining.
    let joining = promoted_number.or_else(|| facts.pending_members().first().copied());
    // No new member is created while the spec's volume size or quota is too small for the data. A later rule reports
    // that and reclaims space.
    if needs_successor && joining.is_none() && sizes_too_small(facts).is_some() {
        return None;
    }
    let successor = needs_successor
        .then(|| joining.unwrap_or(facts.status.next_member))
        .filter(|successor| *successor != number);
    let operation = new_operation(observed, OperationType::Replace, number, successor);
    Some(Ok(operation))
}

/// The replacement that may begin now.
pub(crate) fn due_replacement(facts: &Facts<'_>) -> Option<Operation> {
    next_replacement(facts)?.ok()
}

/// Whether the replacement of a voter is still needed.
pub(crate) fn is_replacement_needed(facts: &Facts<'_>, operation: &Operation) -> bool {
    // The partner of a replacement is the successor. It raises the allowed number of voters once it is promoted.
    let successor = operation.partner.filter(|partner| facts.is_voter(*partner));
    let max_voters = facts.desired_voters() + usize::from(successor.is_some());
    // A member without a successor is removed first, whatever `spec.replicas` is.
    let has_too_many_voters =
        operation.partner.is_some() && facts.voter_numbers().count() > max_voters;
    // A member that has recovered is removed only for a successor. That successor may be needed instead for another
    // member that was removed meanwhile.
    let is_old_member_serving = facts.is_healthy(operation.member) && !facts.has_corrupt_alarm();
    let lacks_successor = is_old_member_serving && operation.partner.is_none();
    let would_leave_too_few_voters = is_old_member_serving && facts.voters.len() < max_voters;
    // A successor that a user removed from etcd never joins.
    let is_successor_removed = operation
        .partner
        .is_some_and(|partner| facts.is_removed(partner));
    !lacks_successor
        && !successor.is_some_and(|new| is_successor_worse(facts, operation.member, new))
        && !would_leave_too_few_voters
        && !has_too_many_voters
        && !is_successor_removed
        && replacement_cause(facts, operation.member).is_some()
}

/// Begins a replacement. If it has to wait, adds a missing member meanwhile, or reports why it waits.
pub(crate) fn replace_member(facts: &Facts<'_>) -> Option<Verdict> {
    match next_replacement(facts)? {
        Err(verdict) => Some(add_missing_member(facts).unwrap_or(verdict)),
        Ok(operation) => {
            let verdict = continue_replacement(facts, &operation)?;
            Some(
                verdict
                    .with(record_replacement(facts, &operation))
                    .in_operation(operation),
            )
        }
    }
}

/// Whether this operation must yield to the replacement of another member, which it could delay for a long time.
pub(crate) fn is_preempted(facts: &Facts<'_>, operation: &Operation) -> bool {
    let is_voter = facts.is_voter(operation.member);
    match operation.r#type {
        // These wait for all members to be healthy, which may need the replacement.
        OperationType::Grow | OperationType::Roll | OperationType::Defragment => {
            due_replacement(facts).is_some()
        }
        // This replacement may wait forever for its successor's pod. So it yields to one that needs no successor, and,
        // if its own member still serves, to that of an unhealthy member.
        OperationType::Replace if is_voter && operation.partner.is_some() => {
            let is_old_member_serving = facts.is_healthy(operation.member);
            let other_replacement = due_replacement(facts)
                .filter(|other_replacement| other_replacement.member != operation.member);
            other_replacement.is_some_and(|other_replacement| {
                other_replacement.partner.is_none()
                    || (is_old_member_serving && !facts.is_healthy(other_replacement.member))
            })
        }
        _ => false,
    }
}

/// The next step of a replacement; `None` when nothing is left of the old member.
pub(crate) fn continue_replacement(facts: &Facts<'_>, operation: &Operation) -> Option<Verdict> {
    let number = operation.member;
    let refuses_writes = |new: &i64| {
        facts.is_voter(number) && facts.is_voter(*new) && writes_worse(facts, number, *new)
    };
    if let Some(successor) = operation.partner.filter(refuses_writes) {
        let names = &facts.observed.names;
        let message = format!(
            "{} stays until its successor {} accepts writes",
            names.member(number),
            names.member(successor)
        );
        return Some(Verdict::wait(Awaited::Members, Reason::Replacing, message));
    }
    let awaited_successor = operation
        .partner
        .filter(|partner| facts.is_voter(number) && !facts.is_voter(*partner));
    let Some(successor) = awaited_successor else {
        return remove_member(facts, operation);
    };
    let member = facts.observed.names.member(successor);
    let working = |step, message: &str| {
        let message = format!("{member}: {message}");
        Some(Verdict::working(step, Reason::Replacing, message))
    };

    // The old member is removed first if its data is corrupt or lost, or if it is an unhealthy one of an even number of
    // voters: its removal then gains fault tolerance.
    let is_voter_count_odd = facts.voters.len() % 2 == 1;
    let is_data_lost = replacement_cause(facts, number)
        .is_some_and(|cause| matches!(cause.urgency, Urgency::Corrupt | Urgency::Lost));
    if is_data_lost || (!is_voter_count_odd && !facts.is_healthy(number)) {
        return remove_member(facts, operation);
    }
    if let Some(verdict) = stop_to_free_node(facts, number, successor) {
        return Some(verdict);
    }

    // Prefer to let the successor join while the old member stays, because that costs no fault tolerance.
    if facts.can_add_member() && facts.others_healthy(number) {
        let join_verdict = join_members(facts, operation);
        return join_verdict.or_else(|| {
            working(
                Step::Wait(Awaited::Pod(successor)),
                "waiting for its objects",
            )
        });
    }
    // etcd would refuse another member, so the old one is removed first, as soon as the successor's pod runs.
    if let Some(step) = create_objects(facts, successor) {
        return working(step, "creating the member's objects");
    }
    match facts.observed.members.get(&successor).and_then(running_pod) {
        Some(_) if may_be_restarting(facts, number) => working(
            Step::Wait(Awaited::Members),
            "waiting until the old member runs again",
        ),
        Some(_) => remove_member(facts, operation),
        None => working(
            Step::Wait(Awaited::Pod(successor)),
            "waiting for its pod before the old member is removed",
        ),
    }
}

/// Whether a member has only just failed, and not for the cause of its replacement.
fn may_be_restarting(facts: &Facts<'_>, number: i64) -> bool {
    let is_planned =
        replacement_cause(facts, number).is_some_and(|cause| cause.urgency.is_planned());
    let member = facts.observed.members.get(&number);
    let should_run = member
        .and_then(live_stateful_set)
        .is_some_and(|set| !set.stopped);
    let last = facts.last_status(number);
    let down_since = last.and_then(|last| last.down_since.as_ref());
    let is_recent = down_since
        .is_none_or(|since| facts.observed.now < saturating_add(since.0, FAILURE_TIMEOUT));
    is_planned && should_run && is_recent && !facts.is_healthy(number)
}

/// Whether a member can be stopped to free its node for its successor: the others keep a quorum, and the node is not
/// cordoned, so the member could return to it.
fn can_free_node(facts: &Facts<'_>, number: i64, successor: i64) -> bool {
    would_fit_in_place(facts, number, successor)
        && facts.all_voters_healthy()
        && facts.keeps_quorum_without(number)
        && !is_cordoned(facts, number)
}

/// Stops a member to free its node, if its successor finds no other.
fn stop_to_free_node(facts: &Facts<'_>, number: i64, successor: i64) -> Option<Verdict> {
    if !can_free_node(facts, number, successor) {
        return None;
    }
    let member = facts.observed.members.get(&number)?;
    let step = remove_from_service(number, member)
        .or_else(|| step_down(facts, number, member))
        .or_else(|| stop_member(number, member))?;
    let names = &facts.observed.names;
    let message = format!(
        "{}: stopping it, since its node is the only one for {}",
        names.member(number),
        names.member(successor)
    );
    Some(Verdict::working(step, Reason::Replacing, message))
}

/// The member that was stopped, or is about to be, to free a node for this successor.
fn member_freeing_node(facts: &Facts<'_>, successor: i64) -> Option<i64> {
    let operation = facts.observed.status.operation.as_ref()?;
    let is_replacement = operation.r#type == OperationType::Replace;
    let number = operation.member;
    let is_replaced_by_successor =
        is_replacement && operation.partner == Some(successor) && facts.is_voter(number);
    let set = facts.observed.members.get(&number)?.stateful_set.as_ref();
    let is_stopped_for_successor =
        set.is_some_and(|set| set.stopped) && !facts.observed.should_stop(number);
    (is_replaced_by_successor
        && (is_stopped_for_successor || can_free_node(facts, number, successor)))
    .then_some(number)
}

/// Whether a successor that finds no node gets the node of the member that it replaces. No user has to act then.
pub(crate) fn will_get_predecessors_node(facts: &Facts<'_>, successor: i64) -> bool {
    member_freeing_node(facts, successor).is_some()
}

/// Whether a successor does not run although a member was stopped for it. The successor is then abandoned, and the
/// member starts again.
pub(crate) fn has_successor_timed_out(facts: &Facts<'_>, successor: i64) -> bool {
    let is_stopped = |number: i64| {
        let set = facts
            .observed
            .members
            .get(&number)
            .and_then(|member| member.stateful_set.as_ref());
        set.is_some_and(|set| set.stopped)
    };
    let member = facts.observed.members.get(&successor);
    let pod = member.and_then(|member| member.pod.as_ref());
    let since = pod
        .filter(|pod| !pod.running)
        .and_then(|pod| pod.readiness_changed_at);
    let is_overdue = since
        .is_some_and(|since| saturating_add(since, SUCCESSOR_START_TIMEOUT) <= facts.observed.now);
    is_overdue && member_freeing_node(facts, successor).is_some_and(is_stopped)
}
