//! The members of a standby. Each follows alone, so they come and go without a membership change. When one is
//! updated or replaced is decided as for a primary, in `roll.rs` and `repair.rs`.

use contract::Action;
use crds::{EtcdClusterStatus, status::OperationType};
use succession::text::find_problem;

use crate::{
    message::normalize_message,
    observed::{member::ObservedMember, pod::FOREIGN_DATA},
    plan::{
        Facts, PodStep, RecordStep, SetStep, Step, Verdict, VolumeStep, await_update,
        create::{create_objects, new_record},
        deferred,
        member_objects::{label_as_serving, refresh_mounted_record},
        operation::new_operation,
        recover::may_have_data,
        remount::remount_volumes,
        repair::{judge_standby_member, record_replacement},
        retention::delete_retired_volumes,
        roll::{
            UpdateState, needs_update, update_failed_members, update_state, update_stateful_set,
        },
        stopped::{start_member, stop_member},
        version::refuse_version,
    },
};

/// A member of any release names this command if only a person can decide about its copy.
const REJOIN_ADVICE: &str = "'cairn standby rejoin'";

/// Says whether all members follow.
pub(super) fn report(facts: &Facts<'_>) -> Verdict {
    let observed = facts.observed;
    if let Some((number, _)) = observed.sites.iter().find(|(_, site)| site.differs) {
        let message = format!(
            "the hashes of {} and the primary differ. Check the primary's members, and replace this one if they agree",
            observed.names.member(*number)
        );
        return Verdict::stalled("CopyDiffers", message);
    }
    if let Some((number, site)) = observed
        .sites
        .iter()
        .find(|(_, site)| site.problem.contains(REJOIN_ADVICE))
    {
        let message = format!(
            "{}: {}. In place of that rejoin, replace the members with 'kubectl cairn replace'",
            observed.names.member(*number),
            normalize_message(&site.problem)
        );
        return Verdict::stalled("NotFollowing", message);
    }
    let mut running = observed
        .members
        .keys()
        .filter(|number| facts.has_objects(**number) && !observed.should_stop(**number));
    let problem = running.find_map(|number| {
        let problem = observed
            .sites
            .get(number)
            .map_or(Some("it does not answer".to_owned()), find_problem)?;
        Some(format!(
            "{}: {}",
            observed.names.member(*number),
            normalize_message(&problem)
        ))
    });
    match problem {
        Some(problem) => Verdict::working(Step::Wait, "NotFollowing", problem),
        None => Verdict::without_reason(Step::Rest),
    }
}

/// Hibernation and the fence annotation. No quorum has to be kept.
pub(super) fn stop_or_start(facts: &Facts<'_>) -> Option<Verdict> {
    facts.observed.members.iter().find_map(|(number, member)| {
        if member.holds_deleted_volume() && !has_other_copy(facts, *number) {
            return None;
        }
        let (step, reason) = if facts.observed.should_stop(*number) {
            (stop_member(*number, member)?, "Stopping")
        } else {
            (start_member(*number, member)?, "Resuming")
        };
        Some(Verdict::working(
            step,
            reason,
            facts.observed.names.member(*number),
        ))
    })
}

/// The next step towards `spec.replicas` members with the current spec.
pub(super) fn maintain(facts: &Facts<'_>, status: &mut EtcdClusterStatus) -> Option<Verdict> {
    let observed = facts.observed;
    if let Some(refusal) = refuse_version(facts) {
        return Some(refusal);
    }
    let leaving = observed
        .members
        .iter()
        .filter(|(number, member)| is_leaving(facts, **number, member));
    let is_short = staying(facts).count() < facts.desired_voters();
    let steps = leaving
        .filter_map(|(number, member)| delete_objects(*number, member))
        .chain(
            staying(facts).filter_map(|(number, member)| complete_objects(facts, number, member)),
        )
        .chain(
            (is_short && !observed.should_hibernate())
                .then_some(Step::Record(RecordStep::Hold(status.next_member))),
        );
    if let Some(step) =
        deferred::first_not_deferred(facts, steps.filter(|step| *step != Step::Wait))
    {
        return Some(arranging(step));
    }
    if observed.should_hibernate() {
        return None;
    }

    update_failed_members(facts, status)
        .or_else(|| remount_volumes(facts))
        .or_else(|| delete_retired_volumes(facts))
        .or_else(|| replace(facts, status))
        .or_else(|| scale_in(facts).map(arranging))
        .or_else(|| update(facts))
}

fn arranging(step: Step) -> Verdict {
    Verdict::working(step, "Arranging", "updating the members of the standby")
}

/// Whether a member's PVC is retired, or is gone together with its StatefulSet.
fn is_leaving(facts: &Facts<'_>, number: i64, member: &ObservedMember) -> bool {
    let is_gone = member.stateful_set.as_ref().is_none_or(|set| set.deleting)
        && member.volume.as_ref().is_none_or(|volume| volume.deleting);
    facts.observed.retired.contains_key(&number) || (may_have_data(member) && is_gone)
}

fn staying<'a>(facts: &Facts<'a>) -> impl Iterator<Item = (i64, &'a ObservedMember)> {
    let members = facts
        .observed
        .members
        .iter()
        .map(|(number, member)| (*number, member));
    members.filter(|(number, member)| {
        facts.has_objects(*number) && !is_leaving(facts, *number, member)
    })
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
    staying(facts)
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
fn replace(facts: &Facts<'_>, status: &mut EtcdClusterStatus) -> Option<Verdict> {
    let observed = facts.observed;
    let mut waiting = None;
    for (number, member) in staying(facts).filter(|(_, member)| may_have_data(member)) {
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
            "Replacing",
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
            FOREIGN_DATA,
            format!("member {name} does not start: {}", refusal.message),
        ));
    }

    let step = if !has_other_copy(facts, number) && staying(facts).count() <= facts.desired_voters()
    {
        Step::Record(RecordStep::Hold(status.next_member))
    } else if !has_other_copy(facts, number)
        || (has_copy(facts, number) && !staying(facts).all(|(other, _)| has_copy(facts, other)))
    {
        Step::Wait
    } else {
        return None;
    };
    Some(Verdict::working(
        step,
        "Replacing",
        format!("{name} stays until the other members have a copy"),
    ))
}

fn scale_in(facts: &Facts<'_>) -> Option<Step> {
    let (number, member) =
        staying(facts).max_by_key(|(number, _)| (!has_copy(facts, *number), *number))?;
    let is_spare = staying(facts).count() > facts.desired_voters() && has_other_copy(facts, number);
    retire(number, member, OperationType::Shrink).filter(|_| is_spare)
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

pub(super) fn record_as_standby(
    facts: &Facts<'_>,
    number: i64,
    member: &ObservedMember,
) -> Option<Step> {
    let action = member.bootstrap_record().map(|record| record.action);
    (action != Some(Action::Standby)).then(|| {
        Step::Record(RecordStep::WriteRecord {
            member: number,
            record: new_record(facts, number, Action::Standby, None),
            volume_uid: None,
            replaces: member
                .record
                .as_ref()
                .map(|record| record.preconditions.clone()),
        })
    })
}

/// Restarts the member that is next in a rolling update. It has no leadership to transfer.
fn update(facts: &Facts<'_>) -> Option<Verdict> {
    let number = match update_state(facts) {
        UpdateState::Next(number) => number,
        // A member that does not follow is the better explanation.
        UpdateState::Waits(cause) if report(facts).working.is_none() => {
            return Some(Verdict::working(Step::Wait, cause.reason, cause.message));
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
        staying(facts).all(|(_, other)| other.pod.as_ref().is_some_and(|pod| pod.ready));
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
        "Updating",
        format!(
            "{}: restarting it with the current spec",
            facts.observed.names.member(number)
        ),
    ))
}
