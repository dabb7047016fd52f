//! Stopped members: all members of a hibernated cluster, and fenced ones. Their StatefulSets are scaled to zero. They
//! keep their PVCs, bootstrap records and etcd membership, so they resume as the same members.

use crds::EtcdClusterStatus;

use crate::observed::member::{ObservedMember, ObservedStatefulSet};

use super::{
    Facts, Step, Verdict,
    leadership::transfer_leadership,
    leave::{dispensable_member, remove_from_service},
    quorum,
};

fn live_set(member: &ObservedMember) -> Option<&ObservedStatefulSet> {
    member.set.as_ref().filter(|set| !set.deleting)
}

/// The step that stops or starts a member; `None` if it is already in that state.
pub(super) fn scale_set(
    member: i64,
    observed_member: &ObservedMember,
    stopped: bool,
) -> Option<Step> {
    let set = live_set(observed_member).filter(|set| set.stopped != stopped)?;
    Some(Step::ScaleSet {
        member,
        set: set.preconditions.clone(),
        stopped,
    })
}

/// Whether the cluster is hibernated: the spec says so, and all StatefulSets are scaled to zero.
pub fn is_hibernated(facts: &Facts<'_>) -> bool {
    let members = facts.observed.members.values();
    facts.observed.spec.hibernated && members.filter_map(live_set).all(|set| set.stopped)
}

/// The next step for members that are to be stopped or started.
pub(super) fn stop_or_start_members(
    facts: &Facts<'_>,
    status: &mut EtcdClusterStatus,
) -> Option<Verdict> {
    resume_members(facts, status)
        .or_else(|| hibernate(facts, status))
        .or_else(|| stop_fenced_member(facts))
}

fn scale_verdict(
    facts: &Facts<'_>,
    member: i64,
    observed_member: &ObservedMember,
    stopped: bool,
) -> Option<Verdict> {
    let step = scale_set(member, observed_member, stopped)?;
    let name = facts.observed.names.member(member);
    Some(if stopped {
        Verdict::working(step, "Stopping", format!("{name}: stopping it"))
    } else {
        Verdict::working(step, "Resuming", format!("{name}: starting it"))
    })
}

/// Starts all members that may run without waiting in between, so that a quorum returns as soon as possible.
///
/// A member that is removed, or is leaving and not needed for the quorum, stays stopped until its operation finishes.
/// Only as many fenced members stay stopped as the quorum can spare.
fn resume_members(facts: &Facts<'_>, status: &EtcdClusterStatus) -> Option<Verdict> {
    let leaving = dispensable_member(facts, status);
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
    members.find_map(|(number, member)| scale_verdict(facts, *number, member, false))
}

/// Stopped fenced members that the quorum needs. This happens if the fence was refused and then all members were
/// stopped, or if the StatefulSet was recreated.
fn fenced_but_needed(facts: &Facts<'_>) -> Vec<i64> {
    if facts.observed.member_list.is_some() || facts.observed.spec.hibernated {
        return Vec::new();
    }
    let established = facts.established_members();
    let spare = established.len().saturating_sub(quorum(established.len()));
    let stopped = |number: &i64| {
        let set = facts.observed.members.get(number).and_then(live_set);
        facts.observed.fenced.contains(number) && set.is_some_and(|set| set.stopped)
    };
    established
        .into_iter()
        .filter(stopped)
        .skip(spare)
        .collect()
}

/// Stops all members without waiting in between, once the current operation is finished or overdue. An unfinished
/// operation is rediscovered when they resume.
fn hibernate(facts: &Facts<'_>, status: &mut EtcdClusterStatus) -> Option<Verdict> {
    let observed = facts.observed;
    if !observed.spec.hibernated {
        return None;
    }
    let has_begun = observed
        .members
        .values()
        .filter_map(live_set)
        .any(|set| set.stopped);
    let busy = status.operation.as_ref();
    if busy.is_some_and(|busy| !has_begun && observed.now < busy.deadline.0) {
        return None;
    }
    status.operation = None;
    let mut members = observed.members.iter();
    let stop = members.find_map(|(number, member)| scale_verdict(facts, *number, member, true));
    Some(stop.unwrap_or(Verdict::without_reason(Step::Rest)))
}

/// Whether the others keep a quorum if this member is stopped.
fn may_stop(facts: &Facts<'_>, number: i64) -> bool {
    let learner = facts
        .list_entry(number)
        .is_some_and(|member| member.learner);
    learner || (facts.observed.member_list.is_some() && facts.can_pause(number))
}

/// Whether a member is stopped, or about to be, because it is fenced.
pub(super) fn is_fenced(facts: &Facts<'_>, number: i64) -> bool {
    let set = facts.observed.members.get(&number).and_then(live_set);
    let stopped = set.is_some_and(|set| set.stopped);
    facts.observed.fenced.contains(&number) && (stopped || may_stop(facts, number))
}

/// Fenced members that are not stopped yet, each with the verdict that stops it.
fn unstopped_fenced_members<'a>(
    facts: &'a Facts<'_>,
) -> impl Iterator<Item = (i64, &'a ObservedMember, Verdict)> {
    facts.observed.fenced.iter().filter_map(|number| {
        let member = facts.observed.members.get(number)?;
        let stop = scale_verdict(facts, *number, member, true)?;
        Some((*number, member, stop))
    })
}

/// Stops a fenced member, if the others keep a quorum without it.
fn stop_fenced_member(facts: &Facts<'_>) -> Option<Verdict> {
    let mut running =
        unstopped_fenced_members(facts).filter(|(number, ..)| may_stop(facts, *number));
    let (number, member, stop) = running.next()?;
    let name = facts.observed.names.member(number);
    if let Some(step) = remove_from_service(number, member) {
        let message = format!("{name}: removing it from the client Service before it is stopped");
        return Some(Verdict::working(step, "Stopping", message));
    }
    if facts.is_leader(number) {
        let message = format!("{name}: transferring leadership before it is stopped");
        let moved = transfer_leadership(facts, number, member);
        return Some(Verdict::working(
            moved.unwrap_or(Step::Wait),
            "Stopping",
            message,
        ));
    }
    Some(stop)
}

/// Reports a fenced member that keeps running because the quorum needs it. This rule comes late, because a repair may
/// make it possible to stop the member.
pub(super) fn report_refused_fence(facts: &Facts<'_>) -> Option<Verdict> {
    facts.observed.member_list.as_ref()?;
    let (number, ..) = unstopped_fenced_members(facts).next()?;
    let name = facts.observed.names.member(number);
    let message = format!(
        "the annotation cairn.dev/fence would stop member {name}, but the others have no quorum without it, so it \
         keeps running. Remove the annotation, or wait until enough others are healthy. spec.hibernated stops all \
         members"
    );
    Some(Verdict::stalled("FenceRefused", message))
}
