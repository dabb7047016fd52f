//! Stopped members: all members of a hibernated cluster, and those that the fence annotation names. Their StatefulSets
//! are scaled to zero. They keep their PVCs, bootstrap records and etcd membership, so they resume as the same members.

use crate::{
    facts::{
        Facts,
        members::{
            data_loss, is_hibernated, live_stateful_set, may_have_data, unneeded_leaving_member,
        },
        proof::is_storing_last_entries,
        quorum,
    },
    message::{Reason, remedy::Remedy, stall::Stall},
    names::FENCE,
    observed::member::ObservedMember,
    safety::allows,
    step::{
        Step,
        change::StatusChange,
        leadership::step_down,
        members::{remove_from_service, start_member, stop_member},
        verdict::Verdict,
        wait::Awaited,
    },
};

/// The next step for members that are to be stopped or started.
pub(crate) fn stop_or_start_members(facts: &Facts<'_>) -> Option<Verdict> {
    resume_members(facts)
        .or_else(|| hibernate(facts))
        .or_else(|| stop_fenced_member(facts))
}

fn stop_verdict(facts: &Facts<'_>, number: i64, member: &ObservedMember) -> Option<Verdict> {
    let step = stop_member(number, member)?;
    let name = facts.observed.names.member(number);
    Some(Verdict::working(
        step,
        Reason::Stopping,
        format!("{name}: stopping it"),
    ))
}

fn start_verdict(facts: &Facts<'_>, number: i64, member: &ObservedMember) -> Option<Verdict> {
    let step = start_member(number, member)?;
    let name = facts.observed.names.member(number);
    Some(Verdict::working(
        step,
        Reason::Resuming,
        format!("{name}: starting it"),
    ))
}

/// Starts the next stopped member that may run. Earlier ones are not waited for, so that a quorum returns soon.
///
/// A member that is removed, or is leaving and not needed for the quorum, stays stopped until its operation finishes.
/// Only as many fenced members stay stopped as the quorum can spare.
fn resume_members(facts: &Facts<'_>) -> Option<Verdict> {
    let leaving = unneeded_leaving_member(facts);
    let needed = fenced_but_needed(facts);
    let may_run = |number| {
        let stays_stopped = facts.observed.should_stop(number) && !needed.contains(&number);
        Some(number) != leaving && !facts.is_removed(number) && !stays_stopped
    };
    let mut members = facts
        .observed
        .members
        .iter()
        .filter(|(number, _)| may_run(**number));
    members.find_map(|(number, member)| start_verdict(facts, *number, member))
}

/// Stopped fenced members that the quorum needs. The operator never stops such a member for a fence, but it can be
/// stopped together with all others, or get a recreated StatefulSet that is scaled to zero.
fn fenced_but_needed(facts: &Facts<'_>) -> Vec<i64> {
    if facts.observed.has_quorum() || facts.observed.spec.hibernated {
        return Vec::new();
    }
    let established = facts.members_with_run_record();
    let tolerated_failures = established.len().saturating_sub(quorum(established.len()));
    let is_fenced_and_stopped = |number: &i64| {
        let set = facts
            .observed
            .members
            .get(number)
            .and_then(live_stateful_set);
        facts.observed.fenced.contains(number) && set.is_some_and(|set| set.stopped)
    };
    established
        .into_iter()
        .filter(is_fenced_and_stopped)
        .skip(tolerated_failures)
        .collect()
}

/// Stops the next member of a hibernating cluster, without waiting for earlier ones. The current operation may finish
/// first. If it is overdue it is dropped, and is planned again when the members resume.
fn hibernate(facts: &Facts<'_>) -> Option<Verdict> {
    let observed = facts.observed;
    if !observed.should_hibernate() {
        return None;
    }
    let has_hibernation_begun = observed
        .members
        .values()
        .filter_map(live_stateful_set)
        .any(|set| set.stopped);
    let operation = facts.status.operation.as_ref();
    let awaits_operation = operation.is_some_and(|operation| observed.now < operation.deadline.0);
    if awaits_operation && !has_hibernation_begun {
        return None;
    }

    let last = member_for_archiver(facts);
    let mut others = (observed.members.iter()).filter(|(number, _)| Some(**number) != last);
    let stop = others.find_map(|(number, member)| stop_verdict(facts, *number, member));
    let stop = stop.or(last.map(|_| {
        let message = "the last member runs until the archiver has stored its last writes";
        Verdict::wait(Awaited::Backup, Reason::Stopping, message)
    }));
    Some(
        stop.unwrap_or(Verdict::without_reason(Step::Rest))
            .with(StatusChange::Operation(None)),
    )
}

/// The member that stops last, so that the archiver can read all entries from it, and the operator their last index. Only
/// the leader is sure to know which entries are committed.
fn member_for_archiver(facts: &Facts<'_>) -> Option<i64> {
    let members = &facts.observed.members;
    let running = members.values().filter(|member| member.pod.is_some());
    let commits_alone = running.count() == 1 && facts.observed.has_quorum();
    if members.len() == 1 || commits_alone || !is_storing_last_entries(facts) {
        return None;
    }
    let progress = |(number, member): (&i64, &ObservedMember)| {
        live_stateful_set(member).filter(|set| !set.stopped)?;
        // A member that has just lost its quorum may miss one request for its status.
        member.pod.as_ref()?;
        let status = facts.status_of(*number);
        let progress = status.map(|status| (status.leader == status.member_id, status.raft_index));
        Some((progress, *number))
    };
    let (_, number) = members.iter().filter_map(progress).max()?;
    Some(number)
}

/// Whether this member can be stopped while the others go on serving.
fn may_stop(facts: &Facts<'_>, number: i64) -> bool {
    let is_learner = facts
        .member_list_entry(number)
        .is_some_and(|member| member.learner);
    let stop = facts
        .observed
        .members
        .get(&number)
        .and_then(|member| stop_member(number, member));
    let keeps_quorum =
        is_learner || (facts.observed.has_quorum() && facts.keeps_quorum_without(number));
    keeps_quorum && stop.is_none_or(|step| allows(facts, &step))
}

/// Whether a member is stopped, or about to be, because it is fenced.
pub(crate) fn is_fenced(facts: &Facts<'_>, number: i64) -> bool {
    let set = facts
        .observed
        .members
        .get(&number)
        .and_then(live_stateful_set);
    let stopped = set.is_some_and(|set| set.stopped);
    facts.observed.fenced.contains(&number) && (stopped || may_stop(facts, number))
}

/// Fenced members that are not stopped yet, each with the verdict that stops it.
fn unstopped_fenced_members<'a>(
    facts: &'a Facts<'_>,
) -> impl Iterator<Item = (i64, &'a ObservedMember, Verdict)> {
    facts.observed.fenced.iter().filter_map(|number| {
        let member = facts.observed.members.get(number)?;
        let stop = stop_verdict(facts, *number, member)?;
        Some((*number, member, stop))
    })
}

/// Stops a fenced member, if the others keep a quorum without it.
fn stop_fenced_member(facts: &Facts<'_>) -> Option<Verdict> {
    let mut stoppable =
        unstopped_fenced_members(facts).filter(|(number, ..)| may_stop(facts, *number));
    let (number, member, stop) = stoppable.next()?;
    let name = facts.observed.names.member(number);
    if let Some(step) = remove_from_service(number, member) {
        let message = format!("{name}: removing it from the client Service before it is stopped");
        return Some(Verdict::working(step, Reason::Stopping, message));
    }
    if let Some(step) = step_down(facts, number, member) {
        let message = format!("{name}: transferring leadership before it is stopped");
        return Some(Verdict::working(step, Reason::Stopping, message));
    }
    Some(stop)
}

/// Reports a fenced member that keeps running because the quorum needs it. An operation may yet change that.
pub(crate) fn refused_fence(facts: &Facts<'_>) -> Option<Stall> {
    if !facts.observed.has_quorum() || facts.observed.status.operation.is_some() {
        return None;
    }
    let (number, ..) =
        unstopped_fenced_members(facts).find(|(number, ..)| !may_stop(facts, *number))?;
    let name = facts.observed.names.member(number);
    let message = format!(
        "the annotation cairn.dev/fence would stop member {name}, but the others have no quorum without it, so it \
         keeps running until enough others are healthy"
    );
    let stall = Stall::new(
        Reason::FenceRefused,
        message,
        Remedy::RemoveAnnotation(FENCE),
    );
    Some(stall.in_case("To stop all members", Remedy::set("spec.hibernated", true)))
}

/// Reports volumes that were lost in hibernation. No pod uses them, so they look unused and nothing else notices.
pub(crate) fn loss_in_hibernation(facts: &Facts<'_>) -> Option<Stall> {
    let members = facts
        .observed
        .members
        .iter()
        .filter(|_| is_hibernated(facts));
    let mut with_data = members.filter(|(_, member)| may_have_data(member));
    let loss = with_data.find_map(|(number, _)| data_loss(facts, *number))?;
    let stall = Stall::new(loss.reason, loss.message, Remedy::RestoreVolumes);
    Some(stall.in_case(
        "To repair the cluster with what is left",
        Remedy::set("spec.hibernated", false),
    ))
}
