//! The members of a standby. Each follows alone, so they come and go without a membership change. When one is
//! replaced is decided as for a primary, in `causes.rs`.

use std::cmp::Reverse;

use contract::Action;
use crds::status::OperationType;

use crate::{
    facts::{
        Facts,
        copies::{DataCopy, best_other_copy, has_standby_copy, seen_copy},
        members::may_have_data,
        sites::{is_leaving, standby_members},
    },
    members::{
        causes::{judge_standby_member, record_replacement},
        create::create_objects,
        objects::{label_as_serving, refresh_mounted_record},
    },
    message::{Reason, remedy::Remedy, stall::Stall},
    names::REPLACE,
    observed::{member::ObservedMember, pod::FOREIGN_DATA},
    safety::allows,
    step::{
        RecordStep, SetStep, Step, VolumeStep,
        deferred::first_not_deferred,
        members::{record_as_standby, start_member, stop_member},
        operation::new_operation,
        verdict::Verdict,
        wait::Awaited,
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

/// Deletes the objects of members that leave, and creates those of missing ones. In hibernation that is all.
pub(crate) fn arrange_standby(facts: &Facts<'_>) -> Option<Verdict> {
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
                .then_some(Step::Record(RecordStep::Hold(facts.status.next_member))),
        );
    let step = first_not_deferred(facts, steps.filter(|step| !matches!(step, Step::Wait(_))));
    step.map(arranging).or_else(|| {
        observed
            .should_hibernate()
            .then(|| Verdict::without_reason(Step::Rest))
    })
}

fn arranging(step: Step) -> Verdict {
    Verdict::working(
        step,
        Reason::Arranging,
        "updating the members of the standby",
    )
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
pub(crate) fn replace_standby_member(facts: &Facts<'_>) -> Option<Verdict> {
    let observed = facts.observed;
    let mut waiting = None;
    for (number, member) in standby_members(facts).filter(|(_, member)| may_have_data(member)) {
        // A replacement that is in the status counts for `maxPerHour` already.
        let begun = observed.status.operation.clone().filter(|operation| {
            operation.r#type == OperationType::Replace && operation.member == number
        });
        let obstacle = match judge_standby_member(facts, number) {
            None => continue,
            Some(Err(verdict)) if begun.is_none() => Some(verdict),
            Some(_) => prepare_replacement(facts, number, member),
        };
        if obstacle.is_some() {
            waiting = waiting.or(obstacle);
            continue;
        }

        let is_new = begun.is_none();
        let operation =
            begun.unwrap_or_else(|| new_operation(observed, OperationType::Replace, number, None));
        let step = retire(number, member, OperationType::Replace)
            .or_else(|| delete_objects(number, member))?;
        let message = format!("{}: removing it", observed.names.member(number));
        let verdict = Verdict::working(step, Reason::Replacing, message);
        return Some(
            verdict
                .with(record_replacement(facts, &operation).filter(|_| is_new))
                .in_operation(operation),
        );
    }
    waiting
}

/// What comes before a member is given up: another one gets a copy, because the primary may be gone.
fn prepare_replacement(facts: &Facts<'_>, number: i64, member: &ObservedMember) -> Option<Verdict> {
    if member.volume.is_none()
        || (facts.observed.members_to_replace.contains(&number) && !has_standby_copy(facts, number))
    {
        return None;
    }
    let name = facts.observed.names.member(number);
    let refusal = member
        .pod
        .as_ref()
        .and_then(|pod| pod.start_refusal.as_ref());
    if let Some(refusal) = refusal.filter(|refusal| refusal.reason == FOREIGN_DATA) {
        let cause = format!("member {name} does not start: {}", refusal.message);
        let stall = Stall::new(Reason::ForeignData, cause, Remedy::RestoreVolumes);
        return Some(
            stall
                .in_case("To give its data up", Remedy::Annotate(REPLACE, name))
                .into(),
        );
    }

    let is_last = best_other_copy(facts, number) != Some(DataCopy::Lasting);
    let step = if is_last && standby_members(facts).count() <= facts.desired_voters() {
        Step::Record(RecordStep::Hold(facts.status.next_member))
    } else if is_last
        || (has_standby_copy(facts, number)
            && !standby_members(facts).all(|(other, _)| has_standby_copy(facts, other)))
    {
        Step::Wait(Awaited::OtherSite)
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
    let (number, member) = standby_members(facts)
        .max_by_key(|(number, _)| (Reverse(seen_copy(facts, *number)), *number))?;
    let is_spare = standby_members(facts).count() > facts.desired_voters();
    retire(number, member, OperationType::Shrink)
        .filter(|step| is_spare && allows(facts, step))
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
