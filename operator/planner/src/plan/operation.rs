//! Operations: which one is in progress, and which begins next.
//!
//! The observed state determines both. So an operation is rediscovered after the status was lost, and is superseded
//! when the spec changes.

use std::time::Duration;

use contract::Action;
use crds::{
    EtcdClusterStatus, duration,
    status::{Abandoned, Operation, OperationType},
};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::{
    backoff,
    observe::{MemberSeen, Observed},
};

use super::{
    Facts, Verdict,
    begin::bootstrap,
    defrag,
    grow::join_members,
    leave::{remove_member, scale_in_candidate},
    repair, roll,
};

/// After this time an operation is overdue. It continues, and a condition reports it.
const OVERDUE_AFTER: SignedDuration = SignedDuration::from_mins(10);
/// The backoff after an abandoned learner. It doubles with each one.
const ABANDONED_BACKOFF: Duration = Duration::from_secs(60);
/// The maximum backoff after an abandoned learner.
const MAX_ABANDONED_BACKOFF: Duration = Duration::from_secs(3600);

/// Sets `status.operation` to the operation that is in progress, if any.
pub(super) fn select_operation(facts: &Facts<'_>, status: &mut EtcdClusterStatus) {
    let seen = facts.seen;
    let current = status.operation.take();
    if let Some(late) = current
        .as_ref()
        .and_then(|current| member_to_abandon(facts, current))
    {
        let before = status.abandoned.as_ref().map_or(0, |before| before.count);
        status.abandoned = Some(Abandoned {
            count: before.saturating_add(1),
            last: Time(seen.now),
        });
        status.operation = Some(new_operation(seen, OperationType::Abandon, late, None));
        return;
    }
    let joined = current.as_ref().is_some_and(|current| {
        let mut joining = current.joining_members().peekable();
        joining.peek().is_some() && joining.all(|number| facts.is_voter(number))
    });
    if joined {
        status.abandoned = None;
    }
    let current = current.filter(|current| is_needed(facts, status, current));
    let current = current.filter(|current| !repair::is_preempted(facts, status, current));
    status.operation = current.or_else(|| {
        let begun = next_operation(facts, status)?;
        repair::record_replacement(facts, status, &begun);
        Some(begun)
    });
    if let Some(operation) = &mut status.operation
        && operation.r#type != OperationType::Bootstrap
        && seen.list.is_some()
    {
        let since = operation.learner_since.take();
        let behind = lagging_learner(facts, operation).is_some();
        operation.learner_since = behind.then(|| since.unwrap_or(Time(seen.now)));
    }
}

/// The joining members of an operation, except fenced ones. A user stopped those on purpose, to inspect their volumes.
fn awaited_members(facts: &Facts<'_>, operation: &Operation) -> impl Iterator<Item = i64> {
    let joining = operation.joining_members();
    joining.filter(|number| !facts.seen.fenced.contains(number))
}

/// A learner of the operation that has not caught up. A learner that has caught up costs nothing while it waits for
/// promotion. Neither does a member that waits for a node and is not in etcd's member list.
fn lagging_learner(facts: &Facts<'_>, operation: &Operation) -> Option<i64> {
    let mut learners = awaited_members(facts, operation).filter(|number| {
        let listed = facts.list_entry(*number);
        listed.is_some_and(|member| member.learner)
    });
    learners.find(|number| !facts.is_caught_up(*number))
}

/// Whether the spec and the members' state still require an operation.
fn is_needed(facts: &Facts<'_>, status: &EtcdClusterStatus, operation: &Operation) -> bool {
    let number = operation.member;
    if operation.r#type == OperationType::Defragment {
        return defrag::is_needed(facts, status, operation);
    }
    if operation.r#type == OperationType::Roll {
        return roll::is_needed(facts, number);
    }
    // An earlier rule runs a recovery; see `recover.rs`.
    if operation.r#type == OperationType::Recover {
        return false;
    }
    if operation.r#type == OperationType::Bootstrap || facts.seen.list.is_none() {
        return true;
    }
    let learner = facts
        .list_entry(number)
        .is_some_and(|member| member.learner);
    match operation.r#type {
        OperationType::Bootstrap
        | OperationType::Defragment
        | OperationType::Roll
        | OperationType::Recover => true,
        OperationType::Grow => {
            let coming = operation
                .members()
                .filter(|number| !facts.is_voter(*number))
                .count();
            let alone = coming < facts.join_batch_size() && is_backoff_over(facts, status);
            coming > 0
                && coming <= facts.join_batch_size()
                && !alone
                && !operation.members().any(|number| facts.is_removed(number))
        }
        OperationType::Shrink if learner => {
            surplus_members(facts, &facts.pending_members()).contains(&number)
        }
        OperationType::Shrink if facts.is_voter(number) => {
            // If this member waits for an unhealthy one to recover, the unhealthy one is removed instead.
            let best = facts.can_spare(number) || scale_in_candidate(facts) == Some(number);
            let fenced = facts.seen.fenced.contains(&number);
            facts.has_too_many_voters() && best && !fenced
        }
        OperationType::Abandon if facts.is_voter(number) => false,
        OperationType::Replace if facts.is_voter(number) => repair::is_needed(facts, operation),
        OperationType::Shrink | OperationType::Replace | OperationType::Abandon => {
            learner || facts.has_objects(number)
        }
    }
}

/// A joining member to abandon: it did not catch up in time, lost its volume, or its node is gone. As a learner it
/// would make the leader send a snapshot again and again.
fn member_to_abandon(facts: &Facts<'_>, operation: &Operation) -> Option<i64> {
    let joins = matches!(
        operation.r#type,
        OperationType::Grow | OperationType::Replace
    );
    if !joins || facts.seen.list.is_none() {
        return None;
    }
    let mut coming = awaited_members(facts, operation).filter(|number| !facts.is_voter(*number));
    let is_hopeless = |number: &i64| {
        let wasted = repair::is_node_freed_in_vain(facts, *number);
        facts.has_lost_data(*number) || is_stranded(facts, *number) || wasted
    };
    if let Some(hopeless) = coming.find(is_hopeless) {
        return Some(hopeless);
    }
    let since = operation.learner_since.as_ref()?;
    let limit = duration::of(&facts.seen.spec.repair.learner_timeout)?;
    let overdue = saturating_add(since.0, limit) < facts.seen.now;
    lagging_learner(facts, operation).filter(|_| overdue)
}

/// Whether a new member has been unreachable for `unreachableTimeout`, as for a voter. Waiting to be scheduled does not
/// count.
fn is_stranded(facts: &Facts<'_>, number: i64) -> bool {
    let pod = facts
        .seen
        .members
        .get(&number)
        .and_then(|seen| seen.pod.as_ref());
    // A deleted node has no timestamp.
    let since = facts.unreachable_since(number).or_else(|| pod?.since);
    let patience = duration::of(&facts.seen.spec.repair.unreachable_timeout);
    let due = since
        .zip(patience)
        .map(|(since, patience)| saturating_add(since, patience));
    facts.unreachable_reason(number).is_some() && due.is_some_and(|due| due <= facts.seen.now)
}

/// Adds a duration to a time, saturating.
pub(super) fn saturating_add(time: Timestamp, length: Duration) -> Timestamp {
    time.checked_add(length).unwrap_or(Timestamp::MAX)
}

/// When the backoff after an abandoned learner ends.
pub(super) fn backoff_end(abandoned: &Abandoned) -> Timestamp {
    let before = abandoned.count.saturating_sub(1);
    let pause = backoff(ABANDONED_BACKOFF, before, MAX_ABANDONED_BACKOFF);
    saturating_add(abandoned.last.0, pause)
}

/// Whether the backoff after an abandoned learner is over.
pub(super) fn is_backoff_over(facts: &Facts<'_>, status: &EtcdClusterStatus) -> bool {
    let abandoned = status.abandoned.as_ref();
    abandoned.is_none_or(|abandoned| backoff_end(abandoned) <= facts.seen.now)
}

/// The pending members beyond `spec.replicas`.
fn surplus_members<'a>(facts: &Facts<'_>, pending: &'a [i64]) -> &'a [i64] {
    pending.get(facts.missing_voters()..).unwrap_or_default()
}

/// The operation that the observed state requires: one that was lost with the status, a membership change, or the
/// bootstrap.
fn next_operation(facts: &Facts<'_>, status: &EtcdClusterStatus) -> Option<Operation> {
    let seen = facts.seen;
    if facts.cluster_id.is_none() {
        return bootstrap_operation(facts, status);
    }
    if seen.list.is_none() {
        let waiting = |seen: &MemberSeen| {
            let said = seen.bootstrap_record().map(|record| record.action);
            said.is_some_and(|action| action != Action::Run)
        };
        let mut waiting = seen.members.iter().filter(|(_, seen)| waiting(seen));
        let (number, _) = waiting.next()?;
        return Some(new_operation(seen, OperationType::Grow, *number, None));
    }
    let known = || seen.members.keys().copied();
    if let Some(number) = known().find(|number| facts.is_removed(*number)) {
        return Some(new_operation(seen, OperationType::Replace, number, None));
    }
    if let Some(operation) = repair::due_replacement(facts, status) {
        return Some(operation);
    }
    let pending = facts.pending_members();
    if let Some(surplus) = surplus_members(facts, &pending).last() {
        return Some(new_operation(seen, OperationType::Shrink, *surplus, None));
    }
    let member = *pending.first()?;
    let two = facts.join_batch_size() > 1;
    let known = pending.get(1).copied().filter(|_| two);
    let new = || (two && is_backoff_over(facts, status)).then_some(status.next_member);
    let partner = known.or_else(new);
    Some(new_operation(seen, OperationType::Grow, member, partner))
}

fn bootstrap_operation(facts: &Facts<'_>, status: &EtcdClusterStatus) -> Option<Operation> {
    let seen = facts.seen;
    match seen.members.len() {
        0 if seen.retired.is_empty() => {
            let number = status.next_member;
            Some(new_operation(seen, OperationType::Bootstrap, number, None))
        }
        // The first member, whose cluster ID has not been observed yet.
        1 => {
            let (number, member) = seen.members.iter().next()?;
            let seed = member.bootstrap_record().map(|record| record.action);
            matches!(seed, Some(Action::Hold | Action::New))
                .then(|| new_operation(seen, OperationType::Bootstrap, *number, None))
        }
        _ => None,
    }
}

pub(super) fn new_operation(
    seen: &Observed,
    r#type: OperationType,
    member: i64,
    partner: Option<i64>,
) -> Operation {
    let word = r#type.name().to_lowercase();
    let second = partner.map(|partner| format!("-{partner}"));
    // Member numbers are never reused, so the ID is unique within the cluster. Only restarts repeat, so their ID
    // includes the time.
    let again = (r#type == OperationType::Roll).then(|| format!("-{}", seen.now.as_second()));
    let suffix = second.or(again);
    Operation {
        id: format!("{word}-{member}{}", suffix.unwrap_or_default()),
        r#type,
        member,
        member_name: Some(seen.names.member(member)),
        partner,
        step: String::new(),
        spec_hash: seen.spec_hash.clone(),
        started_at: Time(seen.now),
        attempt: 1,
        deadline: Time(saturating_add(seen.now, OVERDUE_AFTER.unsigned_abs())),
        learner_since: None,
    }
}

/// The next step of the operation in progress; `None` when it is done.
pub(super) fn run_operation(facts: &Facts<'_>, status: &mut EtcdClusterStatus) -> Option<Verdict> {
    let operation = status.operation.clone()?;
    // The status write that begins the operation also reserves its member numbers.
    let highest = operation.members().max().unwrap_or_default();
    status.next_member = status.next_member.max(highest.saturating_add(1));
    match operation.r#type {
        OperationType::Bootstrap => bootstrap(facts, operation.member),
        OperationType::Grow => join_members(facts, &operation),
        OperationType::Replace => repair::continue_replacement(facts, &operation),
        OperationType::Shrink | OperationType::Abandon => remove_member(facts, &operation),
        OperationType::Defragment => defrag::defragment_member(facts, &operation),
        OperationType::Roll => roll::restart_member(facts, &operation),
        OperationType::Recover => None,
    }
}
