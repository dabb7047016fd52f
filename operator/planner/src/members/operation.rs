//! Operations: which one is in progress, and which begins next.
//!
//! The observed state determines both. So an operation is rediscovered after the status was lost, and is superseded
//! when the spec changes.

use std::time::Duration;

use contract::Action;
use crds::{
    duration,
    status::{Abandoned, Operation, OperationType},
};
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::{
    facts::{
        Facts,
        copies::{best_other_copy, seen_copy},
        volumes::depends_on_deleted_volumes,
    },
    members::{
        bootstrap::bootstrap,
        causes::record_replacement,
        grow::join_members,
        leave::remove_member,
        repair::{
            continue_replacement, due_replacement, has_successor_timed_out, is_replacement_needed,
        },
        scale_in::scale_in_candidate,
    },
    observed::member::ObservedMember,
    step::{change::StatusChange, operation::new_operation, verdict::Verdict},
    time::{backoff, saturating_add},
};

/// How long no member is added after a learner was abandoned. The time doubles with each abandoned learner.
const ABANDONED_BACKOFF: Duration = Duration::from_secs(60);

/// The maximum backoff after an abandoned learner.
const MAX_ABANDONED_BACKOFF: Duration = Duration::from_secs(3600);

/// Gives up a joining member that will not make it. A successful join resets the backoff for that.
pub(crate) fn abandon_learner(facts: &Facts<'_>) -> Option<Verdict> {
    let (observed, abandoned) = (facts.observed, facts.status.abandoned.as_ref());
    let current = facts.status.operation.as_ref()?;
    let Some(hopeless_member) = member_to_abandon(facts, current) else {
        let mut joining = current.joining_members().peekable();
        let have_all_joined =
            joining.peek().is_some() && joining.all(|number| facts.is_voter(number));
        return have_all_joined.then(|| Verdict::pass().with(StatusChange::Abandoned(None)));
    };
    let abandoned = Abandoned {
        count: abandoned.map_or(1, |abandoned| abandoned.count.saturating_add(1)),
        last: Time(observed.now),
    };
    let operation = new_operation(observed, OperationType::Abandon, hopeless_member, None);
    Some(
        Verdict::pass()
            .with(StatusChange::Abandoned(Some(abandoned)))
            .in_operation(operation),
    )
}

/// Begins the operation that the observed state requires, if none is in progress.
pub(crate) fn begin_operation(facts: &Facts<'_>) -> Option<Verdict> {
    if facts.status.operation.is_some() {
        return None;
    }
    let operation = next_operation(facts)?;
    Some(
        Verdict::pass()
            .with(record_replacement(facts, &operation))
            .in_operation(operation),
    )
}

/// The operation with the time since which a learner lags behind, for `spec.repair.learnerTimeout`.
pub(crate) fn with_learner_time(facts: &Facts<'_>, operation: &Operation) -> Operation {
    let mut operation = operation.clone();
    if operation.r#type != OperationType::Bootstrap && facts.observed.has_quorum() {
        let since = operation
            .learner_since
            .take()
            .unwrap_or(Time(facts.observed.now));
        operation.learner_since = lagging_learner(facts, &operation).map(|_| since);
    }
    operation
}

/// The joining members of an operation, except fenced ones. A user stopped those on purpose, to inspect their volumes.
fn awaited_members(facts: &Facts<'_>, operation: &Operation) -> impl Iterator<Item = i64> {
    let joining = operation.joining_members();
    joining.filter(|number| !facts.observed.fenced.contains(number))
}

/// A learner of the operation that has not caught up, and so is subject to `learnerTimeout`. A learner that waits for
/// its promotion is not, and neither is a member that is not in etcd's member list yet.
fn lagging_learner(facts: &Facts<'_>, operation: &Operation) -> Option<i64> {
    let mut learners = awaited_members(facts, operation).filter(|number| {
        let listed = facts.member_list_entry(*number);
        listed.is_some_and(|member| member.learner)
    });
    learners.find(|number| !facts.is_caught_up(*number))
}

/// Whether the spec and the members' state still require an operation.
pub(crate) fn is_change_needed(facts: &Facts<'_>, operation: &Operation) -> bool {
    let number = operation.member;
    // An earlier rule runs a recovery; see `recovery/steps.rs`.
    if operation.r#type == OperationType::Recover {
        return false;
    }
    if operation.r#type == OperationType::Bootstrap || !facts.observed.has_quorum() {
        return true;
    }

    let is_learner = facts
        .member_list_entry(number)
        .is_some_and(|member| member.learner);
    match operation.r#type {
        // These were handled above, or by their subjects.
        OperationType::Bootstrap
        | OperationType::Defragment
        | OperationType::Roll
        | OperationType::Recover => true,
        OperationType::Grow => {
            // A scale-out continues only while it adds as many members as should join together: one or two. Otherwise
            // it is planned again. No second member is added during the backoff after an abandoned learner.
            let joining = operation
                .members()
                .filter(|number| !facts.is_voter(*number))
                .count();
            let should_add_second_member =
                joining < facts.join_batch_size() && is_backoff_over(facts);
            joining > 0
                && joining <= facts.join_batch_size()
                && !should_add_second_member
                && !operation.members().any(|number| facts.is_removed(number))
        }
        OperationType::Shrink if is_learner => {
            surplus_members(facts, &facts.pending_members()).contains(&number)
        }
        OperationType::Shrink if facts.is_voter(number) => {
            // If this member cannot be spared and is no longer the best candidate, another one is removed instead.
            let is_spare = facts.can_remove_voter(number)
                && seen_copy(facts, number) <= best_other_copy(facts, number);
            let is_still_candidate = is_spare || scale_in_candidate(facts) == Some(number);
            let is_fenced = facts.observed.fenced.contains(&number);
            facts.has_too_many_voters() && is_still_candidate && !is_fenced
        }
        // The learner was promoted after all.
        OperationType::Abandon if facts.is_voter(number) => false,
        OperationType::Replace if facts.is_voter(number) => is_replacement_needed(facts, operation),
        OperationType::Shrink | OperationType::Replace | OperationType::Abandon => {
            is_learner || facts.has_objects(number)
        }
    }
}

/// A joining member to abandon: it did not catch up in time, lost its volume, or its node is gone. As a learner it
/// would make the leader send a snapshot again and again.
fn member_to_abandon(facts: &Facts<'_>, operation: &Operation) -> Option<i64> {
    let adds_members = matches!(
        operation.r#type,
        OperationType::Grow | OperationType::Replace
    );
    if !adds_members || !facts.observed.has_quorum() {
        return None;
    }
    let mut joining = awaited_members(facts, operation).filter(|number| !facts.is_voter(*number));
    let is_hopeless = |number: &i64| {
        let has_timed_out = has_successor_timed_out(facts, *number);
        facts.has_lost_data(*number) || is_unreachable_too_long(facts, *number) || has_timed_out
    };
    if let Some(hopeless) = joining.find(is_hopeless) {
        return Some(hopeless);
    }
    let since = operation.learner_since.as_ref()?;
    let limit = duration::parse(&facts.observed.spec.repair.learner_timeout)?;
    let is_overdue = saturating_add(since.0, limit) < facts.observed.now;
    lagging_learner(facts, operation).filter(|_| is_overdue)
}

/// Whether a new member has been unreachable for `unreachableTimeout`, the limit that also applies to voters. Waiting
/// to be scheduled does not count.
fn is_unreachable_too_long(facts: &Facts<'_>, number: i64) -> bool {
    let pod = facts
        .observed
        .members
        .get(&number)
        .and_then(|member| member.pod.as_ref());
    // A deleted node has no transition time, so the time at which the pod became unready is used.
    let since = facts
        .unreachable_since(number)
        .or_else(|| pod?.readiness_changed_at);
    let timeout = duration::parse(&facts.observed.spec.repair.unreachable_timeout);
    let has_timed_out = match (since, timeout) {
        (Some(since), Some(timeout)) => saturating_add(since, timeout) <= facts.observed.now,
        _ => false,
    };
    facts.unreachable_reason(number).is_some() && has_timed_out
}

/// When the backoff after an abandoned learner ends.
pub(crate) fn backoff_end(abandoned: &Abandoned) -> Timestamp {
    let doublings = abandoned.count.saturating_sub(1);
    let pause = backoff(ABANDONED_BACKOFF, doublings, MAX_ABANDONED_BACKOFF);
    saturating_add(abandoned.last.0, pause)
}

/// Whether the backoff after an abandoned learner is over.
pub(crate) fn is_backoff_over(facts: &Facts<'_>) -> bool {
    // Data that ends with its pods cannot wait.
    depends_on_deleted_volumes(facts)
        || facts
            .status
            .abandoned
            .as_ref()
            .is_none_or(|abandoned| backoff_end(abandoned) <= facts.observed.now)
}

/// The pending members beyond `spec.replicas`.
fn surplus_members<'a>(facts: &Facts<'_>, pending: &'a [i64]) -> &'a [i64] {
    pending
        .get(facts.missing_voter_count()..)
        .unwrap_or_default()
}

/// The operation that the observed state requires: the bootstrap or a membership change. This also finds an operation
/// again after the status was lost.
fn next_operation(facts: &Facts<'_>) -> Option<Operation> {
    let observed = facts.observed;
    if facts.cluster_id.is_none() {
        return bootstrap_operation(facts);
    }
    if !observed.has_quorum() {
        // Without a member list, a member whose record does not say `run` yet is taken to be joining.
        let is_joining = |member: &ObservedMember| {
            let action = member.bootstrap_record().map(|record| record.action);
            action.is_some_and(|action| action != Action::Run)
        };
        let (number, _) = observed
            .members
            .iter()
            .find(|(_, member)| is_joining(member))?;
        return Some(new_operation(observed, OperationType::Grow, *number, None));
    }

    // A member that etcd no longer lists still has objects. A replacement cleans them up.
    let mut numbers = observed.members.keys().copied();
    if let Some(number) = numbers.find(|number| facts.is_removed(*number)) {
        return Some(new_operation(
            observed,
            OperationType::Replace,
            number,
            None,
        ));
    }
    if let Some(operation) = due_replacement(facts) {
        return Some(operation);
    }

    // Members that are not voters yet are removed if `spec.replicas` has no place for them, and otherwise join.
    let pending = facts.pending_members();
    if let Some(surplus) = surplus_members(facts, &pending).last() {
        return Some(new_operation(
            observed,
            OperationType::Shrink,
            *surplus,
            None,
        ));
    }
    let member = *pending.first()?;
    // The partner is a second member that joins at the same time, so that the number of voters stays odd.
    let needs_partner = facts.join_batch_size() > 1;
    let pending_partner = pending.get(1).copied().filter(|_| needs_partner);
    let new_partner =
        || (needs_partner && is_backoff_over(facts)).then_some(facts.status.next_member);
    let partner = pending_partner.or_else(new_partner);
    Some(new_operation(
        observed,
        OperationType::Grow,
        member,
        partner,
    ))
}

/// The operation that creates the etcd cluster, unless members or PVCs suggest that it already exists.
fn bootstrap_operation(facts: &Facts<'_>) -> Option<Operation> {
    let observed = facts.observed;
    match observed.members.len() {
        0 if observed.retired.is_empty() => {
            let number = facts.status.next_member;
            Some(new_operation(
                observed,
                OperationType::Bootstrap,
                number,
                None,
            ))
        }
        // The first member, whose cluster ID has not been observed yet.
        1 => {
            let (number, member) = observed.members.iter().next()?;
            let action = member.bootstrap_record().map(|record| record.action);
            matches!(action, Some(Action::Hold | Action::New))
                .then(|| new_operation(observed, OperationType::Bootstrap, *number, None))
        }
        _ => None,
    }
}

/// The next step of a membership change; `None` when it is done.
pub(crate) fn change_membership(facts: &Facts<'_>, operation: &Operation) -> Option<Verdict> {
    match operation.r#type {
        OperationType::Bootstrap => bootstrap(facts, operation.member),
        OperationType::Grow => join_members(facts, operation),
        OperationType::Replace => continue_replacement(facts, operation),
        OperationType::Shrink | OperationType::Abandon => remove_member(facts, operation),
        OperationType::Defragment | OperationType::Roll | OperationType::Recover => None,
    }
}
