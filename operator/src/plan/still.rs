//! Members that stand still: all of them while the cluster hibernates, and single ones that somebody
//! fenced. Their StatefulSets have no pod; disks, records and places in etcd's list stay, so they come
//! back as what they were.

use crds::EtcdClusterStatus;

use crate::observe::{Seen, Set};

use super::{
    Facts, Step, Verdict,
    facts::quorum,
    leave::{dispensable, hand_over, unserve},
};

fn standing(seen: &Seen) -> Option<&Set> {
    seen.set.as_ref().filter(|set| !set.deleting)
}

/// Stops or starts a member that is not so yet.
pub(super) fn scale(member: i64, seen: &Seen, stopped: bool) -> Option<Step> {
    let set = standing(seen).filter(|set| set.stopped != stopped)?;
    Some(Step::ScaleSet {
        member,
        set: set.target.clone(),
        stopped,
    })
}

/// Whether the cluster hibernates: nobody has a pod any more.
pub fn is_asleep(facts: &Facts<'_>) -> bool {
    let members = facts.seen.members.values();
    facts.seen.spec.hibernated && members.filter_map(standing).all(|set| set.stopped)
}

/// The next step of members that are to stand still, or no longer.
pub(super) fn stop_or_start_members(
    facts: &Facts<'_>,
    status: &mut EtcdClusterStatus,
) -> Option<Verdict> {
    wake(facts, status)
        .or_else(|| hibernate(facts, status))
        .or_else(|| fence(facts))
}

fn step(facts: &Facts<'_>, member: i64, seen: &Seen, stopped: bool) -> Option<Verdict> {
    let step = scale(member, seen, stopped)?;
    let name = facts.seen.names.member(member);
    Some(if stopped {
        Verdict::working(step, "Stopping", format!("{name}: stopping it"))
    } else {
        Verdict::working(step, "Resuming", format!("{name}: starting it"))
    })
}

/// All that may run again do at once: a quorum comes back as soon as it can. Who leaves and is not needed for that, or
/// has been removed, stays as it is: what stopped it has still to be finished. Of those that are fenced only as many
/// stand still as the others can spare.
fn wake(facts: &Facts<'_>, status: &EtcdClusterStatus) -> Option<Verdict> {
    let leaving = dispensable(facts, status);
    let needed = needed(facts);
    let may_run = |number| {
        let still = facts.seen.is_still(number) && !needed.contains(&number);
        Some(number) != leaving && !facts.removed(number) && !still
    };
    let members = facts.seen.members.iter();
    let mut members = members.filter(|(number, _)| may_run(**number));
    members.find_map(|(number, seen)| step(facts, *number, seen, false))
}

/// Members that were fenced and stand still although there is no quorum without them: the fence was refused, and
/// then all were stopped, or the StatefulSet was made anew.
fn needed(facts: &Facts<'_>) -> Vec<i64> {
    if facts.seen.list.is_some() || facts.seen.spec.hibernated {
        return Vec::new();
    }
    let settled = facts.settled();
    let spare = settled.len().saturating_sub(quorum(settled.len()));
    let stopped = |number: &i64| {
        let set = facts.seen.members.get(number).and_then(standing);
        facts.seen.fenced.contains(number) && set.is_some_and(|set| set.stopped)
    };
    settled.into_iter().filter(stopped).skip(spare).collect()
}

/// All are stopped one right after the other, once the operation in flight has ended or has had its
/// time: what is left of it is found again when they wake.
fn hibernate(facts: &Facts<'_>, status: &mut EtcdClusterStatus) -> Option<Verdict> {
    let seen = facts.seen;
    if !seen.spec.hibernated {
        return None;
    }
    let begun = seen
        .members
        .values()
        .filter_map(standing)
        .any(|set| set.stopped);
    let busy = status.operation.as_ref();
    if busy.is_some_and(|busy| !begun && seen.now < busy.deadline.0) {
        return None;
    }
    status.operation = None;
    let mut members = seen.members.iter();
    let stop = members.find_map(|(number, seen)| step(facts, *number, seen, true));
    Some(stop.unwrap_or(Verdict {
        step: Step::Rest,
        stalled: None,
        working: None,
    }))
}

/// Whether the others go on without a member that is stopped.
fn may_stop(facts: &Facts<'_>, number: i64) -> bool {
    let learner = facts.listed(number).is_some_and(|member| member.learner);
    learner || (facts.seen.list.is_some() && facts.can_pause(number))
}

/// Whether a member stands still, or is about to, because somebody fenced it.
pub(super) fn is_fenced(facts: &Facts<'_>, number: i64) -> bool {
    let set = facts.seen.members.get(&number).and_then(standing);
    let stopped = set.is_some_and(|set| set.stopped);
    facts.seen.fenced.contains(&number) && (stopped || may_stop(facts, number))
}

/// Members that somebody fenced and that still run, each with the step that stops it.
fn running<'a>(facts: &'a Facts<'_>) -> impl Iterator<Item = (i64, &'a Seen, Verdict)> {
    let fenced = facts.seen.fenced.iter();
    fenced.filter_map(|number| {
        let member = facts.seen.members.get(number)?;
        let stop = step(facts, *number, member, true)?;
        Some((*number, member, stop))
    })
}

/// Stops a member that somebody fenced, if the others go on without it.
fn fence(facts: &Facts<'_>) -> Option<Verdict> {
    let mut running = running(facts).filter(|(number, ..)| may_stop(facts, *number));
    let (number, member, stop) = running.next()?;
    let name = facts.seen.names.member(number);
    if let Some(step) = unserve(number, member) {
        let message = format!("{name}: removing it from the client Service before it is stopped");
        return Some(Verdict::working(step, "Stopping", message));
    }
    if facts.leads(number) {
        let message = format!("{name}: transferring leadership before it is stopped");
        let moved = hand_over(facts, number, member);
        return Some(Verdict::working(
            moved.unwrap_or(Step::Wait),
            "Stopping",
            message,
        ));
    }
    Some(stop)
}

/// A fenced member that goes on, since the others need it. It is told when nothing else is to be done:
/// a repair may be what lets it stop.
pub(super) fn report_refused_fence(facts: &Facts<'_>) -> Option<Verdict> {
    facts.seen.list.as_ref()?;
    let (number, ..) = running(facts).next()?;
    let name = facts.seen.names.member(number);
    let message = format!(
        "the annotation cairn.dev/fence would stop member {name}, but the others are no quorum without it, so it keeps \
         running. Remove the annotation, or wait until enough others are healthy. spec.hibernated stops all members"
    );
    Some(Verdict::stalled("FenceRefused", message))
}
