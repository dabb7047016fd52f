//! The members of a standby. Each follows alone, so they come and go without a membership change.

use contract::Action;
use crds::{EtcdClusterStatus, status::OperationType};
use succession::text::find_problem;

use crate::{
    message::normalize_message,
    observed::{member::ObservedMember, pod::FOREIGN_DATA},
    plan::{
        Facts, PodStep, RecordStep, SetStep, Step, Verdict, VolumeStep,
        create::{create_objects, new_record},
        deferred,
        member_objects::{label_as_serving, refresh_mounted_record},
        retention::delete_retired_volumes,
        stopped::{start_member, stop_member},
        version::refuse_version,
    },
};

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
    let mut running = observed
        .members
        .keys()
        .filter(|number| !observed.should_stop(**number));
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
pub(super) fn maintain(facts: &Facts<'_>, status: &EtcdClusterStatus) -> Option<Verdict> {
    let observed = facts.observed;
    if let Some(refusal) = refuse_version(facts) {
        return Some(refusal);
    }
    let existing = || {
        observed
            .members
            .iter()
            .filter(|(number, _)| facts.has_objects(**number))
    };
    let staying = || existing().filter(|(_, member)| !is_leaving(member));
    let missing = facts.desired_voters().saturating_sub(staying().count());

    let steps = (existing().filter(|(_, member)| is_leaving(member)))
        .filter_map(|(number, member)| delete_objects(*number, member))
        .chain(staying().filter_map(|(number, member)| retire_if_unwanted(facts, *number, member)))
        .chain(staying().filter_map(|(number, member)| complete_objects(facts, *number, member)))
        .chain(
            (missing > 0 && !observed.spec.hibernated)
                .then_some(Step::Record(RecordStep::Hold(status.next_member))),
        )
        .chain(staying().filter_map(|(number, member)| update(facts, *number, member)));
    let step = deferred::first_not_deferred(facts, steps.filter(|step| *step != Step::Wait));
    let verdict =
        step.map(|step| Verdict::working(step, "Arranging", "updating the members of the standby"));
    verdict.or_else(|| delete_retired_volumes(facts))
}

/// Whether a member's PVC is retired or lost. Its other objects go then, and a new member takes its place.
fn is_leaving(member: &ObservedMember) -> bool {
    let has_begun = member
        .bootstrap_record()
        .is_some_and(|record| record.action != Action::Hold);
    has_begun && member.volume.as_ref().is_none_or(|volume| volume.deleting)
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

/// Retires the PVC of a member that is named for replacement, cannot use its volume, or is one too many. Unless a user
/// names it, that needs another member with a copy.
fn retire_if_unwanted(facts: &Facts<'_>, number: i64, member: &ObservedMember) -> Option<Step> {
    let observed = facts.observed;
    let volume = member.volume.as_ref()?;
    member
        .bootstrap_record()
        .filter(|record| record.action != Action::Hold)?;
    let has_copy = |number: &i64| {
        observed
            .sites
            .get(number)
            .is_some_and(|site| site.index > 0)
    };
    let staying = || {
        observed
            .members
            .iter()
            .filter(|(number, member)| facts.has_objects(**number) && !is_leaving(member))
    };
    let has_other_copy = staying().any(|(other, _)| *other != number && has_copy(other));

    let refusal = member
        .pod
        .as_ref()
        .and_then(|pod| pod.start_refusal.as_ref());
    let has_bad_data = refusal.is_some_and(|refusal| refusal.reason != FOREIGN_DATA);
    let is_broken = volume.is_lost_or_deleting() || volume.lacks_wal() || has_bad_data;
    let least_useful = staying()
        .map(|(number, _)| *number)
        .max_by_key(|number| (!has_copy(number), *number));
    let by = if observed.members_to_replace.contains(&number) || (is_broken && has_other_copy) {
        OperationType::Replace
    } else if staying().count() > facts.desired_voters()
        && least_useful == Some(number)
        && has_other_copy
    {
        OperationType::Shrink
    } else {
        return None;
    };
    Some(Step::Volume(VolumeStep::RetireVolume {
        member: number,
        volume: volume.preconditions.clone(),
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

/// Gives a member the current spec. One that answers waits until all others do.
fn update(facts: &Facts<'_>, number: i64, member: &ObservedMember) -> Option<Step> {
    let observed = facts.observed;
    let set = member.stateful_set.as_ref().filter(|set| !set.deleting)?;
    let is_up = |number: &i64| observed.sites.contains_key(number) || observed.should_stop(*number);
    if observed.sites.contains_key(&number) && !observed.members.keys().all(is_up) {
        return None;
    }
    if set.template != observed.template {
        return Some(Step::Set(SetStep::ReplaceSet {
            member: number,
            set: set.preconditions.clone(),
        }));
    }
    let pod = member
        .pod
        .as_ref()
        .filter(|pod| !pod.deleting && pod.template != set.template)?;
    Some(Step::Pod(PodStep::DeletePod {
        member: number,
        pod: pod.preconditions.clone(),
    }))
}
