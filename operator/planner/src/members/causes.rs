//! Why a member is to be replaced, and when `spec.repair` allows that.

use std::time::Duration;

use crds::{
    cluster::RepairMode,
    duration,
    status::{Operation, OperationType},
};
use jiff::{SignedDuration, Timestamp};

use crate::{
    facts::{
        Facts,
        members::{data_loss, drain_reason},
        volumes::{depends_on_deleted_volumes, volume_mismatch},
    },
    message::{ConditionReason, Reason, remedy::Remedy, stall::Stall},
    names::REPLACE,
    observed::pod::DISK_FAILED,
    step::{change::StatusChange, verdict::Verdict, wait::Awaited},
    time::saturating_add,
};

/// The period in which replacements are counted for `spec.repair.maxPerHour`.
const RATE_LIMIT_PERIOD: SignedDuration = SignedDuration::from_hours(1);

/// The termination message of a member that exited because of an I/O error.
pub(crate) fn disk_error<'a>(facts: &'a Facts<'_>, number: i64) -> Option<&'a str> {
    let pod = facts.observed.members.get(&number)?.pod.as_ref()?;
    let refused = pod
        .start_refusal
        .as_ref()
        .filter(|_| !pod.ready)
        .filter(|refused| refused.reason == DISK_FAILED);
    refused.map(|refused| refused.message.as_str())
}

/// Why a member is to be replaced.
pub(crate) struct Cause {
    /// How likely the member is to recover.
    pub urgency: Urgency,
    /// What happened.
    pub reason: ConditionReason,
}

/// How urgent a replacement is, the most urgent first. Each level is named after its typical cause.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Urgency {
    /// The member's data is corrupt, and the alarm blocks all writes.
    Corrupt,
    /// The member's data is permanently lost.
    Lost,
    /// The member is unreachable, and may recover.
    Unreachable,
    /// The member serves, but a user requested its replacement or deleted its PVC.
    Requested,
    /// The member serves, but its PVC does not match the spec.
    VolumeMismatch,
}

impl Urgency {
    /// Whether the successor is created before the member is removed, because that member may still be of use.
    pub fn needs_successor_first(self) -> bool {
        self == Self::Unreachable || self.is_planned()
    }

    /// Whether the member is replaced although it has not failed.
    pub fn is_planned(self) -> bool {
        matches!(self, Self::Requested | Self::VolumeMismatch)
    }
}

/// Why a member is to be replaced, if it is. A fenced member never is: a user stopped it on purpose, to inspect its
/// volume.
pub(crate) fn replacement_cause(facts: &Facts<'_>, number: i64) -> Option<Cause> {
    if facts.observed.fenced.contains(&number) {
        return None;
    }
    let member = facts.observed.names.member(number);
    let cause = |urgency, reason, message| {
        Some(Cause {
            urgency,
            reason: ConditionReason::new(reason, message),
        })
    };
    let is_requested = facts.observed.members_to_replace.contains(&number);
    // During a CORRUPT alarm, the replace annotation is how a user says which member is corrupt.
    if facts.is_corrupt(number) || (is_requested && facts.has_corrupt_alarm()) {
        let message = format!("the data of member {member} differs from the other members' data");
        return cause(Urgency::Corrupt, Reason::MemberCorrupt, message);
    }

    let is_healthy = facts.is_working(number);
    if let Some(loss) = data_loss(facts, number) {
        // A terminating PVC exists as long as its pod, and the member serves until then.
        let urgency = if is_healthy {
            Urgency::Requested
        } else {
            Urgency::Lost
        };
        return Some(Cause {
            urgency,
            reason: loss,
        });
    }

    if is_requested {
        let urgency = if is_healthy {
            Urgency::Requested
        } else {
            Urgency::Unreachable
        };
        let message = format!("member {member} is replaced because of an annotation");
        return cause(urgency, Reason::ReplacementAsked, message);
    }

    if let Some(error) = disk_error(facts, number).filter(|_| !is_healthy) {
        let message = format!("the disk of member {member} fails: {error}");
        return cause(Urgency::Unreachable, Reason::DiskFailed, message);
    }
    if let Some(message) = facts.unreachable_reason(number).filter(|_| !is_healthy) {
        return cause(Urgency::Unreachable, Reason::MemberAway, message);
    }
    if let Some(reason) = drain_reason(facts, number) {
        let message = format!("member {member} is unhealthy ({})", reason.name());
        return cause(Urgency::Unreachable, Reason::MemberUnhealthy, message);
    }
    cause(
        Urgency::VolumeMismatch,
        Reason::ReplacingDisks,
        volume_mismatch(facts, number)?,
    )
}

/// When a member may be replaced: a grace period after it was last ready. If it was already down when its node became
/// unreachable, as after a drain, the period counts from the later event. `None` if the status has no such time yet.
fn due_at(facts: &Facts<'_>, number: i64, urgency: Urgency) -> Option<Timestamp> {
    let repair = &facts.observed.spec.repair;
    if facts.observed.members_to_replace.contains(&number) {
        return Some(facts.observed.now);
    }
    let grace = match urgency {
        Urgency::Corrupt | Urgency::Requested | Urgency::VolumeMismatch => {
            return Some(facts.observed.now);
        }
        Urgency::Lost => duration::parse(&repair.disk_grace),
        Urgency::Unreachable => duration::parse(&repair.unreachable_timeout),
    };
    let down_since = facts.last_status(number)?.down_since.as_ref()?.0;
    let unreachable_since = facts
        .unreachable_since(number)
        .filter(|_| urgency == Urgency::Unreachable);
    let since = unreachable_since.map_or(down_since, |unreachable_since| {
        unreachable_since.max(down_since)
    });
    Some(saturating_add(since, grace.unwrap_or(Duration::MAX)))
}

/// Why `spec.repair` does not allow a replacement now.
pub(crate) fn hold_back(facts: &Facts<'_>, number: i64, cause: &Cause) -> Option<Verdict> {
    let observed = facts.observed;
    let ConditionReason { reason, message } = cause.reason.clone();
    let member = observed.names.member(number);
    let wait = |awaited, explanation: String| {
        Some(Verdict::wait(
            awaited,
            reason,
            format!("{message}; {explanation}"),
        ))
    };
    let is_requested =
        cause.urgency == Urgency::VolumeMismatch || observed.members_to_replace.contains(&number);
    if observed.spec.repair.mode == RepairMode::Manual && !is_requested {
        let cause = format!("{message}. spec.repair.mode is Manual");
        let stall = Stall::choice(
            reason,
            cause,
            "To replace the member",
            Remedy::Annotate(REPLACE, member),
        );
        return Some(stall.or(Remedy::BringBack(vec![number])).into());
    }

    match due_at(facts, number, cause.urgency) {
        Some(due) if due <= observed.now => {}
        Some(due) => {
            return wait(
                Awaited::Time(due),
                format!("it is replaced after {due} unless it recovers"),
            );
        }
        None => {
            return wait(
                Awaited::Members,
                "it will be replaced unless it recovers".to_owned(),
            );
        }
    }
    if !is_requested
        && !depends_on_deleted_volumes(facts)
        && let Some(until) = rate_limited_until(facts)
    {
        let limit = observed.spec.repair.max_per_hour;
        let explanation = format!(
            "{limit} members were replaced within an hour; the next replacement is after {until}"
        );
        return wait(Awaited::Attempt(Some(number)), explanation);
    }
    None
}

/// Whether a member of a standby is replaced now (`Ok`), or why that waits. `None` if it stays.
pub(crate) fn judge_standby_member(facts: &Facts<'_>, number: i64) -> Option<Result<(), Verdict>> {
    // Its successor comes after it, so a wrong size or StorageClass would cost a member.
    let cause = replacement_cause(facts, number)
        .filter(|cause| cause.urgency != Urgency::VolumeMismatch)?;
    Some(hold_back(facts, number, &cause).map_or(Ok(()), Err))
}

/// When the next replacement is allowed, if `spec.repair.maxPerHour` is reached.
fn rate_limited_until(facts: &Facts<'_>) -> Option<Timestamp> {
    let expiry_times = facts
        .status
        .replacements
        .iter()
        .map(|started_at| saturating_add(started_at.0, RATE_LIMIT_PERIOD.unsigned_abs()));
    let mut expiries: Vec<Timestamp> = expiry_times
        .filter(|end| *end > facts.observed.now)
        .collect();
    expiries.sort_unstable();
    let limit = usize::try_from(facts.observed.spec.repair.max_per_hour).unwrap_or(usize::MAX);
    // One more replacement would exceed the limit by this many. It is allowed when that many entries have expired.
    let above_limit = (expiries.len() + 1).checked_sub(limit.max(1))?;
    expiries.get(above_limit.checked_sub(1)?).copied()
}

/// Records a replacement for the rate limit, if the operator decided on it itself.
pub(crate) fn record_replacement(facts: &Facts<'_>, operation: &Operation) -> Option<StatusChange> {
    let number = operation.member;
    let is_volume_update = replacement_cause(facts, number)
        .is_some_and(|cause| cause.urgency == Urgency::VolumeMismatch);
    let is_automatic = facts.full_members().contains(&number)
        && !is_volume_update
        && !facts.observed.members_to_replace.contains(&number);
    (operation.r#type == OperationType::Replace && is_automatic).then(|| {
        let mut times = facts.status.replacements.clone();
        times.retain(|begun| {
            saturating_add(begun.0, RATE_LIMIT_PERIOD.unsigned_abs()) > facts.observed.now
        });
        times.push(operation.started_at.clone());
        StatusChange::Replacements(times)
    })
}

/// How a user can cancel the replacement that needs this successor. The old member then stays.
pub(crate) fn cancellation(facts: &Facts<'_>, successor: i64) -> Option<Remedy> {
    let operation = facts.observed.status.operation.as_ref()?;
    let number = operation.member;
    let is_replacing_voter = operation.r#type == OperationType::Replace && facts.is_voter(number);
    let cause = replacement_cause(facts, number)
        .filter(|_| is_replacing_voter && operation.partner == Some(successor))?;
    Some(match cause.urgency {
        Urgency::VolumeMismatch => Remedy::correct("spec.storage"),
        _ if facts.observed.members_to_replace.contains(&number) => {
            Remedy::RemoveAnnotation(REPLACE)
        }
        _ => Remedy::BringBack(vec![number]),
    })
}
