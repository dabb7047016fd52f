//! The members of a standby. Each follows alone, so they come and go without a membership change. When one is
//! replaced is decided as for a primary, in `causes.rs`.

use contract::Action;
use crds::{EtcdClusterStatus, status::OperationType};

use crate::{
    facts::{
        Facts,
        members::may_have_data,
        sites::{is_leaving, standby_members},
    },
    members::{
        causes::{judge_standby_member, record_replacement},
        create::create_objects,
        objects::{label_as_serving, refresh_mounted_record},
    },
    message::Reason,
    observed::{member::ObservedMember, pod::FOREIGN_DATA},
    safety::allows,
    step::{
        RecordStep, SetStep, Step, VolumeStep,
        deferred::first_not_deferred,
        members::{record_as_standby, start_member, stop_member},
        operation::new_operation,
        verdict::Verdict,
    },
};

/// Hibernation and the fence annotation. No quorum has to be kept.
pub(crate) fn stop_or_start_standby(facts: &Facts<'_>) -> Option<Verdict> {
    facts.observed.members.iter().find_map(|(number, member)| {
        let (step, reason) = if facts.observed.should_stop(*number) {
            (stop_member(*number, member)?, Reason::Stopping)
        } else {
            (start_member(*number, member)?, Reason::Resuming)
        };
        allows(facts, &step)
            .then(|| Verdict::working(step, reason, facts.observed.names.member(*number)))
    })
}

/// Deletes the objects of members that leave, and creates those of missing ones.
pub(crate) fn arrange_standby(facts: &Facts<'_>, status: &EtcdClusterStatus) -> Option<Verdict> {
    let observed = facts.observed;
    let leaving = observed
        .members
        .iter()
        .filter(|(number, member)| is_leaving(facts, **number, member));
    let is_short = standby_members(facts).count() < facts.desired_voters();
    let steps = leaving
        .filter_map(|(number, member)| delete_objects(*number, member))
        .chain(
            standby_members(facts)
                .filter_map(|(number, member)| complete_objects(facts, number, member)),
        )
        .chain(
            (is_short && !observed.should_hibernate())
                .then_some(Step::Record(RecordStep::Hold(status.next_member))),
        );
    first_not_deferred(facts, steps.filter(|step| *step != Step::Wait)).map(arranging)
}

fn arranging(step: Step) -> Verdict {
    Verdict::working(
        step,
        Reason::Arranging,
        "updating the members of the standby",
    )
}

fn has_copy(facts: &Facts<'_>, number: i64) -> bool {
    facts
        .observed
        .sites
        .get(&number)
        .is_some_and(|site| site.index > 0)
}

/// Whether another member has a copy that would outlast its pod.
fn has_other_copy(facts: &Facts<'_>, number: i64) -> bool {
    standby_members(facts)
        .any(|(other, _)| other != number && has_copy(facts, other) && !facts.has_lost_data(other))
}

fn delete_objects(number: i64, member: &ObservedMember) -> Option<Step> {
    match (&member.stateful_set, &member.volume, &member.record) {
        (Some(set), ..) => (!set.deleting).then(|| {
            Step::Set(SetStep::DeleteSet {
                member: number,
                set: set.preconditions.clone(),
            })
        }),
        (None, None, Some(record)) => Some(Step::Record(RecordStep::DeleteRecord {
            member: number,
            record: record.preconditions.clone(),
        })),
        _ => None,
    }
}

/// Removes the next member whose replacement is due, or says why the first one waits.
pub(crate) fn replace_standby_member(
    facts: &Facts<'_>,
    status: &mut EtcdClusterStatus,
) -> Option<Verdict> {
    let observed = facts.observed;
    let mut waiting = None;
    for (number, member) in standby_members(facts).filter(|(_, member)| may_have_data(member)) {
        // A replacement that is in the status counts for `maxPerHour` already.
        let begun = observed.status.operation.clone().filter(|operation| {
            operation.r#type == OperationType::Replace && operation.member == number
        });
        let obstacle = match judge_standby_member(facts, status, number) {
            None => continue,
            Some(Err(verdict)) if begun.is_none() => Some(verdict),
            Some(_) => keep_last_copy(facts, status, number, member),
        };
        if obstacle.is_some() {
            waiting = waiting.or(obstacle);
            continue;
        }

        let operation = begun.unwrap_or_else(|| {
            let operation = new_operation(observed, OperationType::Replace, number, None);
            record_replacement(facts, status, &operation);
            operation
        });
        status.operation = Some(operation);
        let step = retire(number, member, OperationType::Replace)
            .or_else(|| delete_objects(number, member))?;
        return Some(Verdict::working(
            step,
            Reason::Replacing,
            format!("{}: removing it", observed.names.member(number)),
        ));
    }
    waiting
}

/// What must happen before a volume is given up. The primary may be gone.
fn keep_last_copy(
    facts: &Facts<'_>,
    status: &EtcdClusterStatus,
    number: i64,
    member: &ObservedMember,
) -> Option<Verdict> {
    if member.volume.is_none()
        || (facts.observed.members_to_replace.contains(&number) && !has_copy(facts, number))
    {
        return None;
    }
    let name = facts.observed.names.member(number);
    let refusal = member
        .pod
        .as_ref()
        .and_then(|pod| pod.start_refusal.as_ref());
    if let Some(refusal) = refusal.filter(|refusal| refusal.reason == FOREIGN_DATA) {
        return Some(Verdict::stalled(
            Reason::ForeignData,
            format!("member {name} does not start: {}", refusal.message),
        ));
    }

    let step = if !has_other_copy(facts, number)
        && standby_members(facts).count() <= facts.desired_voters()
    {
        Step::Record(RecordStep::Hold(status.next_member))
    } else if !has_other_copy(facts, number)
        || (has_copy(facts, number)
            && !standby_members(facts).all(|(other, _)| has_copy(facts, other)))
    {
        Step::Wait
    } else {
        return None;
    };
    Some(Verdict::working(
        step,
        Reason::Replacing,
        format!("{name} stays until the other members have a copy"),
    ))
}

pub(crate) fn scale_in_standby(facts: &Facts<'_>) -> Option<Verdict> {
    let (number, member) =
        standby_members(facts).max_by_key(|(number, _)| (!has_copy(facts, *number), *number))?;
    let is_spare =
        standby_members(facts).count() > facts.desired_voters() && has_other_copy(facts, number);
    retire(number, member, OperationType::Shrink)
        .filter(|_| is_spare)
        .map(arranging)
}

fn retire(number: i64, member: &ObservedMember, by: OperationType) -> Option<Step> {
    Some(Step::Volume(VolumeStep::RetireVolume {
        member: number,
        volume: member.volume.as_ref()?.preconditions.clone(),
        by: by.name(),
    }))
}

/// Creates a member's objects, lets it begin, and adds it to the client Service.
fn complete_objects(facts: &Facts<'_>, number: i64, member: &ObservedMember) -> Option<Step> {
    // A member of the old primary keeps `run` until it has changed its role, so that it never passes for an empty standby.
    let action = member.bootstrap_record().map(|record| record.action);
    let may_begin =
        matches!(action, None | Some(Action::Hold)) || facts.observed.is_standby_member(number);
    create_objects(facts, number)
        .or_else(|| record_as_standby(facts, number, member).filter(|_| may_begin))
        .or_else(|| refresh_mounted_record(number, member))
        .or_else(|| label_as_serving(number, member))
}
