//! Replacing members: which ones, when, and in which order.
//!
//! A dead voter counts towards the quorum:
//!
//! | voters | alive | quorum | quorum without the dead voter |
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
//! - If etcd accepts the addition, that member stays until the successor is a voter. etcd requires a connected quorum
//!   of the enlarged cluster: 4 of 5 members, but all of 3. So of 3 members an unreachable one is removed before its
//!   successor is added.
//! - A serving member is not removed while members are missing: of 3 with one lost, the lost one is replaced first.
//! - With required anti-affinity and as many nodes as members, the successor's pod is never scheduled. After a while
//!   the old member is stopped to free its node. It keeps its volume and its vote until the successor's pod runs, and
//!   starts again if the successor is abandoned. If the others have no quorum without it, only another node helps.
//!
//! One member is replaced at a time, only while the others have a quorum without it, and at most
//! `spec.repair.maxPerHour` in an hour. No pod is ever force-deleted: one that still runs somewhere finds that it was
//! removed.

use std::time::Duration;

use crds::{
    EtcdClusterStatus,
    cluster::RepairMode,
    duration,
    status::{Operation, OperationType},
};
use jiff::{SignedDuration, Timestamp};

use crate::{
    desired::access::ACCESS_FLAGS,
    message::ConditionReason,
    names::{FENCE, REPLACE},
    observed::pod::{DATA_DAMAGED, DATA_LOST, DISK_FAILED, FOREIGN_DATA, INVALID_FLAGS},
    time::saturating_add,
};

use super::{
    Facts, Step, Verdict,
    create::create_objects,
    grow::{add_missing_member, join_members, running_pod},
    leadership::{is_cordoned, transfer_leadership},
    leave::{remove_from_service, remove_member},
    operation::{is_backoff_over, new_operation, run_operation},
    pod_problems::is_blocked_by_anti_affinity,
    recover::{lost_quorum, missing_members},
    remount,
    roll::{hold_reason, needs_update},
    stopped::scale_set,
    storage::{sizes_too_small, volume_mismatch},
};

/// How long a successor may take to run after the old member was stopped for it. It counts from when the pod began to
/// wait for a node, or got one.
const SUCCESSOR_START_TIMEOUT: Duration = Duration::from_secs(900);
/// The period in which replacements are counted for `spec.repair.maxPerHour`.
const HOUR: SignedDuration = SignedDuration::from_hours(1);

/// Why a member is to be replaced.
struct Cause {
    /// How likely the member is to recover.
    kind: Kind,
    /// What happened.
    reason: ConditionReason,
}

/// The kinds of causes, the most urgent first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    /// Its data is corrupt, and the alarm blocks all writes.
    Corrupt,
    /// Its data is permanently lost.
    Lost,
    /// It is unreachable, and may recover.
    Unreachable,
    /// It serves, but a user requested its replacement or deleted its PVC.
    Requested,
    /// It serves, but its PVC does not match the spec.
    VolumeMismatch,
}

impl Kind {
    /// Whether the successor is created before the member is removed.
    fn needs_successor_first(self) -> bool {
        matches!(
            self,
            Self::Unreachable | Self::Requested | Self::VolumeMismatch
        )
    }
}

/// Why a member is to be replaced, if it is. A fenced member never is: a user stopped it on purpose, to inspect its
/// volume.
fn replacement_cause(facts: &Facts<'_>, number: i64) -> Option<Cause> {
    if facts.observed.fenced.contains(&number) {
        return None;
    }
    let member = facts.observed.names.member(number);
    let cause = |kind, reason, message| {
        let because = ConditionReason::new(reason, message);
        Some(Cause {
            kind,
            reason: because,
        })
    };
    let is_requested = facts.observed.replace.contains(&number);
    // During a CORRUPT alarm no member may get data from one that a user named for replacement.
    if facts.is_corrupt(number) || (is_requested && facts.has_corrupt_alarm()) {
        let message = format!("the data of member {member} differs from the other members' data");
        return cause(Kind::Corrupt, "MemberCorrupt", message);
    }

    let healthy = facts.is_healthy(number);
    if let Some(because) = data_loss(facts, number) {
        // A terminating PVC exists as long as its pod, and the member serves until then.
        let kind = if healthy { Kind::Requested } else { Kind::Lost };
        return Some(Cause {
            kind,
            reason: because,
        });
    }

    if is_requested {
        let kind = if healthy {
            Kind::Requested
        } else {
            Kind::Unreachable
        };
        let message = format!("member {member} is replaced because of an annotation");
        return cause(kind, "ReplacementAsked", message);
    }

    if let Some(error) = remount::disk_error(facts, number).filter(|_| !healthy) {
        let message = format!("the disk of member {member} fails: {error}");
        return cause(Kind::Unreachable, DISK_FAILED, message);
    }
    if let Some(message) = facts.unreachable_reason(number).filter(|_| !healthy) {
        return cause(Kind::Unreachable, "MemberAway", message);
    }
    cause(
        Kind::VolumeMismatch,
        "ReplacingDisks",
        volume_mismatch(facts, number)?,
    )
}

/// Why a member's data is permanently lost or unusable, if it is.
pub(super) fn data_loss(facts: &Facts<'_>, number: i64) -> Option<ConditionReason> {
    let member = facts.observed.names.member(number);
    let observed_member = facts.observed.members.get(&number);
    let refused = observed_member.and_then(|member| member.pod.as_ref()?.refused.as_ref());
    let known = [DATA_LOST, DATA_DAMAGED, FOREIGN_DATA].into_iter();
    let reported = refused.and_then(|refused| {
        let reason = known.into_iter().find(|known| refused.reason == *known)?;
        Some((reason, refused))
    });
    if let Some((reason, refused)) = reported {
        let message = format!("member {member} does not start: {}", refused.message);
        return Some(ConditionReason::new(reason, message));
    }
    let data = observed_member.and_then(|member| member.volume.as_ref());
    let pvc = match data.filter(|data| data.wal.is_some() && !data.deleting && !data.lost) {
        Some(_) => facts.observed.names.wal_volume(number),
        None => member.clone(),
    };
    let message = format!(
        "the PVC {pvc} or its volume is missing or being deleted, and with it the data of member {member}"
    );
    facts
        .has_lost_data(number)
        .then(|| ConditionReason::new("VolumeLost", message))
}

/// When a member may be replaced: a grace period after it was last ready. If it was already down when its node became
/// unreachable, as after a drain, the period starts again then.
fn due_at(facts: &Facts<'_>, number: i64, kind: Kind) -> Option<Timestamp> {
    let repair = &facts.observed.spec.repair;
    if facts.observed.replace.contains(&number) {
        return Some(facts.observed.now);
    }
    let grace = match kind {
        Kind::Corrupt | Kind::Requested | Kind::VolumeMismatch => return Some(facts.observed.now),
        Kind::Lost => duration::parse(&repair.disk_grace),
        Kind::Unreachable => duration::parse(&repair.unreachable_timeout),
    };
    let down = facts.last_status(number)?.down_since.as_ref()?.0;
    let unreachable_since = facts
        .unreachable_since(number)
        .filter(|_| kind == Kind::Unreachable);
    let since = unreachable_since.map_or(down, |unreachable_since| unreachable_since.max(down));
    Some(saturating_add(since, grace.unwrap_or(Duration::MAX)))
}

/// The voters to replace, with their causes: the most urgent first, the leader last. During a CORRUPT alarm those that
/// can be removed come before all others.
fn voters_to_replace(facts: &Facts<'_>) -> Vec<(i64, Cause)> {
    let voters = facts.voter_numbers();
    let mut voters_with_cause: Vec<(i64, Cause)> = voters
        .filter_map(|number| Some((number, replacement_cause(facts, number)?)))
        .collect();
    voters_with_cause.sort_by_key(|(number, cause)| {
        let stays = facts.has_corrupt_alarm() && !facts.can_spare(*number);
        (stays, cause.kind, facts.is_leader(*number), *number)
    });
    voters_with_cause
}

/// The successor, if it is already a voter while the member that it replaces still is. It then takes the place of
/// whichever member is removed next.
fn promoted_successor(facts: &Facts<'_>) -> Option<i64> {
    let operation = facts.observed.status.operation.as_ref()?;
    let replaces = operation.r#type == OperationType::Replace && facts.is_voter(operation.member);
    let one_more = facts.voter_numbers().count() == facts.desired_voters() + 1;
    let successor = operation.partner.filter(|_| replaces && one_more);
    successor.filter(|successor| facts.is_voter(*successor))
}

/// The replacement that begins now, or the reason why none does. A member that waits for its grace period or for a user
/// does not block the replacement of another.
fn next_replacement(
    facts: &Facts<'_>,
    status: &EtcdClusterStatus,
) -> Option<Result<Operation, Verdict>> {
    facts.observed.member_list.as_ref()?;
    let voters_with_cause = voters_to_replace(facts).into_iter();
    let mut all =
        voters_with_cause.map(|(number, cause)| plan_replacement(facts, status, number, cause));
    let begins = |one: &Option<Result<Operation, Verdict>>| matches!(one, Some(Ok(_)));
    let first = all.next()?;
    if begins(&first) {
        first
    } else {
        all.find(begins).unwrap_or(first)
    }
}

/// The replacement of one member if it begins now, or the reason why it waits.
fn plan_replacement(
    facts: &Facts<'_>,
    status: &EtcdClusterStatus,
    number: i64,
    cause: Cause,
) -> Option<Result<Operation, Verdict>> {
    let observed = facts.observed;
    let promoted = promoted_successor(facts);
    // With too many voters, a scale-in removes this member first. A corrupt member does not wait for that, because it
    // blocks all writes.
    let surplus = facts.has_too_many_voters() && promoted.is_none();
    let newest = promoted == Some(number) && facts.is_healthy(number);
    if cause.kind != Kind::Corrupt && (surplus || newest) {
        return None;
    }

    let ConditionReason { reason, message } = cause.reason;
    let member = observed.names.member(number);
    let wait = |explanation: String| {
        let message = format!("{message}; {explanation}");
        Some(Err(Verdict::working(Step::Wait, reason, message)))
    };

    let is_planned = cause.kind == Kind::VolumeMismatch;
    if is_planned && hold_reason(facts, &[number]).is_some() {
        return None;
    }
    // Missing members are added first.
    if matches!(cause.kind, Kind::Requested | Kind::VolumeMismatch) && facts.missing_voters() > 0 {
        return None;
    }

    let is_requested = is_planned || observed.replace.contains(&number);
    let is_only_member = facts.voters.len() == 1;
    if is_only_member && matches!(cause.kind, Kind::Lost | Kind::Corrupt) {
        let remedy = "It is the only member, so it cannot be replaced: restore the volume, or restore the cluster from a \
                    snapshot (documentation: 'Recover from a lost quorum')";
        return Some(Err(Verdict::stalled(
            reason,
            format!("{message}. {remedy}"),
        )));
    }
    if observed.spec.repair.mode == RepairMode::Manual && !is_requested {
        let remedy = format!(
            "spec.repair.mode is Manual: fix the cause, or replace the member with 'kubectl -n {} annotate etcd {} \
             --overwrite cairn.dev/replace={member}'",
            observed.names.namespace, observed.names.cluster
        );
        return Some(Err(Verdict::stalled(
            reason,
            format!("{message}. {remedy}"),
        )));
    }

    match due_at(facts, number, cause.kind) {
        Some(due) if due <= observed.now => {}
        Some(due) => return wait(format!("it is replaced after {due} unless it recovers")),
        None => return wait("it will be replaced unless it recovers".to_owned()),
    }
    if !is_requested && let Some(until) = rate_limited_until(facts, status) {
        let limit = observed.spec.repair.max_per_hour;
        return wait(format!(
            "{limit} members were replaced within an hour; the next replacement is after {until}. Find the cause of the \
             failures"
        ));
    }

    // No member joins during a CORRUPT alarm.
    let needs_successor = cause.kind.needs_successor_first() && !facts.has_corrupt_alarm();
    let are_all_healthy = needs_successor && facts.all_voters_healthy();
    if !are_all_healthy && (is_planned || !facts.can_spare(number)) {
        return wait("it is replaced when enough other members are healthy".to_owned());
    }
    if needs_successor && promoted.is_none() && !is_backoff_over(facts, status) {
        return wait("the last replacement did not join in time".to_owned());
    }

    // Reuse the successor of another member, or a member that is already joining.
    let joining = promoted.or_else(|| facts.pending_members().first().copied());
    // No new member is created while the sizes are too small. With no operation in progress, `RefuseSmallSizes` reports
    // that and reclaims space.
    if needs_successor && joining.is_none() && sizes_too_small(facts).is_some() {
        return None;
    }
    let successor = needs_successor
        .then(|| joining.unwrap_or(status.next_member))
        .filter(|successor| *successor != number);
    let operation = new_operation(observed, OperationType::Replace, number, successor);
    Some(Ok(operation))
}

/// When the next replacement is allowed, if `spec.repair.maxPerHour` is reached.
fn rate_limited_until(facts: &Facts<'_>, status: &EtcdClusterStatus) -> Option<Timestamp> {
    let ends = status
        .replacements
        .iter()
        .map(|begun| saturating_add(begun.0, HOUR.unsigned_abs()));
    let mut expiries: Vec<Timestamp> = ends.filter(|end| *end > facts.observed.now).collect();
    expiries.sort_unstable();
    let limit = usize::try_from(facts.observed.spec.repair.max_per_hour).unwrap_or(usize::MAX);
    // The time when enough replacements are older than an hour to allow another.
    let too_many = (expiries.len() + 1).checked_sub(limit.max(1))?;
    expiries.get(too_many.checked_sub(1)?).copied()
}

/// Records a replacement for the rate limit, if the operator decided on it itself.
pub(super) fn record_replacement(
    facts: &Facts<'_>,
    status: &mut EtcdClusterStatus,
    operation: &Operation,
) {
    let number = operation.member;
    let is_planned =
        replacement_cause(facts, number).is_some_and(|cause| cause.kind == Kind::VolumeMismatch);
    let is_automatic =
        facts.is_voter(number) && !is_planned && !facts.observed.replace.contains(&number);
    if operation.r#type == OperationType::Replace && is_automatic {
        let now = facts.observed.now;
        let recent = |begun: &Timestamp| saturating_add(*begun, HOUR.unsigned_abs()) > now;
        status.replacements.retain(|begun| recent(&begun.0));
        status.replacements.push(operation.started_at.clone());
    }
}

/// The replacement that may begin now.
pub(super) fn due_replacement(facts: &Facts<'_>, status: &EtcdClusterStatus) -> Option<Operation> {
    next_replacement(facts, status)?.ok()
}

/// Whether the replacement of a voter is still needed.
pub(super) fn is_needed(facts: &Facts<'_>, operation: &Operation) -> bool {
    let successor = operation.partner.filter(|partner| facts.is_voter(*partner));
    let max_voters = facts.desired_voters() + usize::from(successor.is_some());
    // A member without a successor is removed first, whatever `spec.replicas` is.
    let surplus = operation.partner.is_some() && facts.voter_numbers().count() > max_voters;
    // A member that has recovered is removed only for a successor. That successor may be needed instead for another
    // member that was removed meanwhile.
    let serves = facts.is_healthy(operation.member) && !facts.has_corrupt_alarm();
    let lacks_successor = serves && operation.partner.is_none();
    let is_premature = serves && facts.voters.len() < max_voters;
    // A successor that a user removed from etcd never joins.
    let removed = operation
        .partner
        .is_some_and(|partner| facts.is_removed(partner));
    !lacks_successor
        && !is_premature
        && !surplus
        && !removed
        && replacement_cause(facts, operation.member).is_some()
}

/// Begins a replacement, or reports why it cannot begin yet.
pub(super) fn replace_member(facts: &Facts<'_>, status: &mut EtcdClusterStatus) -> Option<Verdict> {
    match next_replacement(facts, status)? {
        Err(verdict) => Some(add_missing_member(facts, status).unwrap_or(verdict)),
        Ok(begun) => {
            record_replacement(facts, status, &begun);
            status.operation = Some(begun);
            run_operation(facts, status)
        }
    }
}

/// Whether the replacement of another member preempts this operation, which could wait for long.
pub(super) fn is_preempted(
    facts: &Facts<'_>,
    status: &EtcdClusterStatus,
    operation: &Operation,
) -> bool {
    let votes = facts.is_voter(operation.member);
    match operation.r#type {
        // It waits for all members to be healthy.
        OperationType::Grow => due_replacement(facts, status).is_some(),
        // The successor may be unschedulable, while a member whose data is lost needs none. Also, a serving member is
        // not removed until all others are healthy again.
        OperationType::Replace if votes && operation.partner.is_some() => {
            let serves = facts.is_healthy(operation.member);
            let other =
                due_replacement(facts, status).filter(|other| other.member != operation.member);
            other.is_some_and(|other| {
                other.partner.is_none() || (serves && !facts.is_healthy(other.member))
            })
        }
        _ => false,
    }
}

/// The next step of a replacement; `None` when nothing is left of the old member.
pub(super) fn continue_replacement(facts: &Facts<'_>, operation: &Operation) -> Option<Verdict> {
    let number = operation.member;
    let awaited = operation
        .partner
        .filter(|partner| facts.is_voter(number) && !facts.is_voter(*partner));
    let Some(successor) = awaited else {
        return remove_member(facts, operation);
    };
    let member = facts.observed.names.member(successor);
    let working = |step, message: &str| {
        let message = format!("{member}: {message}");
        Some(Verdict::working(step, "Replacing", message))
    };

    let odd = facts.voters.len() % 2 == 1;
    let lost = replacement_cause(facts, number).is_some_and(|cause| cause.kind <= Kind::Lost);
    if lost || (!odd && !facts.is_healthy(number)) {
        return remove_member(facts, operation);
    }
    if let Some(verdict) = free_node(facts, number, successor) {
        return Some(verdict);
    }

    // With an even number of voters only a serving member gets here, and another voter then costs no fault tolerance.
    if facts.can_add_member() && facts.others_healthy(number) {
        let joins = join_members(facts, operation);
        return joins.or_else(|| working(Step::Wait, "waiting for its objects"));
    }
    if let Some(step) = create_objects(facts, successor) {
        return working(step, "creating the member's objects");
    }
    match facts.observed.members.get(&successor).and_then(running_pod) {
        Some(_) => remove_member(facts, operation),
        None => working(
            Step::Wait,
            "waiting for its pod before the old member is removed",
        ),
    }
}

/// Whether a member can be stopped to free its node for its successor: the others keep a quorum, and it could start
/// there again.
fn can_free_node(facts: &Facts<'_>, number: i64) -> bool {
    facts.all_voters_healthy() && facts.can_pause(number) && !is_cordoned(facts, number)
}

/// Stops a member whose successor is unschedulable because of anti-affinity.
fn free_node(facts: &Facts<'_>, number: i64, successor: i64) -> Option<Verdict> {
    if !is_blocked_by_anti_affinity(facts, successor) || !can_free_node(facts, number) {
        return None;
    }
    let member = facts.observed.members.get(&number)?;
    let step = match remove_from_service(number, member) {
        Some(step) => step,
        None if facts.is_leader(number) => {
            transfer_leadership(facts, number, member).unwrap_or(Step::Wait)
        }
        None => scale_set(number, member, true)?,
    };
    let names = &facts.observed.names;
    let message = format!(
        "{}: stopping it, since its node is the only one for {}",
        names.member(number),
        names.member(successor)
    );
    Some(Verdict::working(step, "Replacing", message))
}

/// The member that was stopped, or is about to be, to free a node for this successor.
fn member_freeing_node(facts: &Facts<'_>, successor: i64) -> Option<i64> {
    let operation = facts.observed.status.operation.as_ref()?;
    let replaces = operation.r#type == OperationType::Replace;
    let number = operation.member;
    let is_replaced = replaces && operation.partner == Some(successor) && facts.is_voter(number);
    let set = facts.observed.members.get(&number)?.set.as_ref();
    let stopped = set.is_some_and(|set| set.stopped) && !facts.observed.should_stop(number);
    (is_replaced && (stopped || can_free_node(facts, number))).then_some(number)
}

/// Whether a successor that anti-affinity blocks gets the node of the member that it replaces. No user has to act then.
pub(super) fn gets_freed_node(facts: &Facts<'_>, successor: i64) -> bool {
    is_blocked_by_anti_affinity(facts, successor) && member_freeing_node(facts, successor).is_some()
}

/// Whether a successor does not run although a member was stopped for it. The successor is then abandoned, and the
/// member starts again.
pub(super) fn has_successor_timed_out(facts: &Facts<'_>, successor: i64) -> bool {
    let is_stopped = |number: i64| {
        let set = facts
            .observed
            .members
            .get(&number)
            .and_then(|member| member.set.as_ref());
        set.is_some_and(|set| set.stopped)
    };
    let member = facts.observed.members.get(&successor);
    let pod = member.and_then(|member| member.pod.as_ref());
    let since = pod.filter(|pod| !pod.running).and_then(|pod| pod.since);
    let late = since
        .is_some_and(|since| saturating_add(since, SUCCESSOR_START_TIMEOUT) <= facts.observed.now);
    late && member_freeing_node(facts, successor).is_some_and(is_stopped)
}

/// How a user can cancel the replacement that needs this successor, for messages. The old member then stays.
pub(super) fn describe_cancellation(facts: &Facts<'_>, successor: i64) -> Option<String> {
    let operation = facts.observed.status.operation.as_ref()?;
    let number = operation.member;
    let replaces = operation.r#type == OperationType::Replace && facts.is_voter(number);
    let cause = replacement_cause(facts, number)
        .filter(|_| replaces && operation.partner == Some(successor))?;
    let member = facts.observed.names.member(number);
    Some(match cause.kind {
        Kind::VolumeMismatch => "revert spec.storage".to_owned(),
        _ if facts.observed.replace.contains(&number) => {
            format!("remove {member} from the annotation {REPLACE}")
        }
        _ => format!("bring member {member} back"),
    })
}

/// Reports a member whose server refuses its flags. This blocks no other member.
pub(super) fn invalid_flags(facts: &Facts<'_>) -> Option<ConditionReason> {
    let mut members = facts.observed.members.iter();
    let (number, refused) = members.find_map(|(number, member)| {
        // A pod from an older spec is about to be updated anyway.
        let pod = member
            .pod
            .as_ref()
            .filter(|pod| !needs_update(facts, &pod.template))?;
        let refused = pod
            .refused
            .as_ref()
            .filter(|refused| refused.reason == INVALID_FLAGS)?;
        Some((*number, refused))
    })?;
    let member = facts.observed.names.member(number);

    let mut fields = ACCESS_FLAGS.iter();
    if let Some((_, field)) = fields.find(|(flag, _)| refused.message.contains(flag)) {
        let message = format!(
            "member {member} refuses {field}: {}. If it does not know the flag, its image is an older Cairn or \
             another server: set a newer spec.version or spec.image. Otherwise correct {field}. The other members \
             keep running",
            refused.message
        );
        return Some(ConditionReason::new("FieldRefused", message));
    }
    let message = format!(
        "member {member} refuses its flags: {}. Correct {}: it then starts again. The other members keep running",
        refused.message,
        flags_location(facts)
    );
    Some(ConditionReason::new("InvalidExtraArgs", message))
}

/// Names the part of the spec that has the members' flags, with all extra flags: a server does not always name the one
/// that it refuses.
pub(super) fn flags_location(facts: &Facts<'_>) -> String {
    let names: Vec<String> = facts
        .observed
        .spec
        .etcd
        .extra_args
        .iter()
        .map(|flag| format!("--{}", flag.name))
        .collect();
    if names.is_empty() {
        "spec.etcd".to_owned()
    } else {
        format!("{} in spec.etcd.extraArgs", names.join(", "))
    }
}

/// Reports a name in the fence or replace annotation that is not a member, and so has no effect. The replace annotation
/// may keep the names of former members.
pub(super) fn unknown_name_in_annotation(facts: &Facts<'_>) -> Option<ConditionReason> {
    let observed = facts.observed;
    observed.member_list.as_ref()?;
    let is_wrong = |key: &str, name: &str| {
        let number = observed.names.parse_member_name(name);
        number.is_none_or(|number| {
            let is_former_member = key == REPLACE && number < observed.status.next_member;
            !is_former_member
                && !observed.members.contains_key(&number)
                && facts.list_entry(number).is_none()
        })
    };
    let (key, name) = [FENCE, REPLACE].into_iter().find_map(|key| {
        let mut names = observed.annotations.get(key)?.split(',').map(str::trim);
        let unknown = names.find(|name| !name.is_empty() && is_wrong(key, name))?;
        Some((key, unknown))
    })?;
    let message = format!(
        "the annotation {key} names {name:?}, which is not a member. Members are {}. Correct or remove the annotation",
        facts.names_of(observed.members.keys().copied())
    );
    Some(ConditionReason::new("NoSuchMember", message))
}

/// Reports a loss that no replacement can repair. No new operation begins meanwhile.
pub(super) fn report_lost_quorum(facts: &Facts<'_>) -> Option<Verdict> {
    // A replacement needs a quorum.
    if facts.observed.member_list.is_some() && facts.cluster_id.is_some() {
        return None;
    }
    let established = facts.established_members();
    if established.len() > 1 && facts.cluster_id.is_some() {
        return lost_quorum(facts).or_else(|| missing_members(facts));
    }

    let concerns = |number: &i64| established.is_empty() || established.contains(number);
    let known = facts
        .observed
        .members
        .keys()
        .filter(|number| concerns(number));
    let losses: Vec<ConditionReason> = known
        .filter_map(|number| data_loss(facts, *number))
        .collect();
    let Some(first) = losses.first() else {
        return missing_members(facts);
    };
    let causes: Vec<&str> = losses
        .iter()
        .map(|reason| reason.message.as_str())
        .collect();
    let message = format!(
        "{}. No other member has this data: restore the volume. If you do not need the data, delete the cluster with \
         its PVCs and create it again",
        causes.join("; ")
    );
    Some(Verdict::stalled(first.reason, message))
}
