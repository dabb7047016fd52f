//! How members are added: two at once, and given their votes one right after the other, so that the
//! cluster has an even number of them for a moment only.

use crds::{
    EtcdClusterStatus,
    status::{Operation, OperationType},
};
use jiff::SignedDuration;
use record::Action;

use crate::{
    desired::MAX_LEARNERS,
    observe::{PodSeen, Seen},
};

use super::{
    Facts, Step, Verdict,
    begin::{join_record, other_disk, parts},
    operation::{after, begin, may_try, next_try, operate},
};

/// How long the first of two waits for the second one's pod. A member that joins must know all
/// others, so one that is added while another joins makes that one begin again.
const TOGETHER: SignedDuration = SignedDuration::from_mins(1);

/// The next step of members that join; `None` when all of them vote.
pub(super) fn join(facts: &Facts<'_>, operation: &Operation) -> Option<Verdict> {
    let mut waiting = None;
    for number in operation.joining() {
        let Some(verdict) = join_one(facts, operation, number) else {
            continue;
        };
        // While one has to wait the other may go on.
        if verdict.step != Step::Wait {
            return Some(verdict);
        }
        waiting.get_or_insert(verdict);
    }
    waiting
}

fn join_one(facts: &Facts<'_>, operation: &Operation, number: i64) -> Option<Verdict> {
    let member = facts.seen.names.member(number);
    let replaces = operation.r#type == OperationType::Replace;
    let reason = if replaces { "Replacing" } else { "Growing" };
    let working = |step, message: &str| {
        Some(Verdict::working(
            step,
            reason,
            format!("{member}: {message}"),
        ))
    };
    // Whose place it takes may be the one that is not well.
    let well = if replaces {
        facts.others_healthy(operation.member) && facts.may_add()
    } else {
        facts.may_join()
    };
    if facts.seen.list.is_none() {
        return working(Step::Wait, "waiting for a quorum of healthy members");
    }
    if let Some(step) = parts(facts, number) {
        return working(step, "creating the member's objects");
    }
    let seen = facts.seen.members.get(&number)?;
    // Only a pod that runs is added to the list: one that never starts would count there.
    let Some(pod) = running(seen) else {
        return working(Step::Wait, "waiting for its pod");
    };
    let partner = operation.joining().find(|other| *other != number);
    let partner = partner.filter(|partner| !facts.votes(*partner));
    let Some(listed) = facts.listed(number) else {
        let alone = partner.is_some_and(|partner| is_awaited(facts, operation, partner));
        let free = facts.learners.len() < MAX_LEARNERS && well;
        return match (alone, free) {
            (true, _) => working(
                Step::Wait,
                "waiting for the pod of the member that joins with it",
            ),
            (false, true) => working(Step::AddLearner(number), "adding it as a learner"),
            (false, false) => working(Step::Wait, "waiting until every member is healthy"),
        };
    };
    let settled = seen
        .said()
        .is_some_and(|record| record.action == Action::Run);
    if !listed.name.is_empty() {
        if !listed.learner && settled {
            return None;
        }
        if !(settled && facts.healthy(number) && well) {
            return working(Step::Wait, "waiting until it is healthy");
        }
        let ready = |number: i64| facts.started(number) && facts.caught_up(number);
        if !ready(number) {
            return working(Step::Wait, "it catches up");
        }
        if partner.is_some_and(|partner| !ready(partner)) {
            return working(Step::Wait, "waiting for the member that joins with it");
        }
        if !replaces && partner.is_none() && facts.batch() > 1 {
            let message = "waiting until another member can join, since two are promoted together";
            return working(Step::Wait, message);
        }
        let step = Step::Promote {
            member: number,
            id: listed.id,
        };
        return working(step, "promoting it to a voter");
    }
    let volume = seen.volume.as_ref()?;
    if let Some(refused) = other_disk(&member, seen, &volume.target.uid) {
        return Some(refused);
    }
    let join = join_record(facts, number, &pod.target.uid);
    if seen
        .said()
        .is_some_and(|said| said.record_id == join.record_id)
    {
        return working(Step::Wait, "joining the cluster");
    }
    let comes_too = partner.is_some_and(|partner| {
        let seen = facts.seen.members.get(&partner);
        facts.listed(partner).is_none() && seen.and_then(running).is_some()
    });
    if comes_too {
        return working(
            Step::Wait,
            "waiting until the member that joins with it is added",
        );
    }
    let step = Step::WriteRecord {
        member: number,
        record: join,
        volume_uid: Some(volume.target.uid.clone()),
        replaces: seen.record.as_ref().map(|record| record.target.clone()),
    };
    working(step, "joining the cluster with its pod")
}

/// A member's pod, when it runs.
pub(super) fn running(seen: &Seen) -> Option<&PodSeen> {
    let pod = seen.pod.as_ref();
    pod.filter(|pod| !pod.deleting && pod.running)
}

/// Whether the pod of the other one is still waited for.
fn is_awaited(facts: &Facts<'_>, operation: &Operation, partner: i64) -> bool {
    let seen = facts.seen.members.get(&partner);
    let until = after(operation.started_at.0, TOGETHER.unsigned_abs());
    seen.and_then(running).is_none() && facts.seen.now < until
}

/// Begins to add the member that one who has left makes room for, while another one waits to be replaced.
pub(super) fn refill(facts: &Facts<'_>, status: &mut EtcdClusterStatus) -> Option<Verdict> {
    let free = facts.may_join() && facts.outsiders().next().is_none() && may_try(facts, status);
    free.then(|| scale_out(facts, status)).flatten()
}

/// Begins to add members, when there are too few and those that there are let them in.
pub(super) fn scale_out(facts: &Facts<'_>, status: &mut EtcdClusterStatus) -> Option<Verdict> {
    let seen = facts.seen;
    if seen.list.is_none() || facts.wanted() == 0 {
        return None;
    }
    if !facts.may_join() || !facts.learners.is_empty() {
        let message = "scale-out waits until every member is healthy";
        return Some(Verdict::working(Step::Wait, "Growing", message));
    }
    if let Some(abandoned) = &status.abandoned {
        let until = next_try(abandoned);
        if seen.now < until {
            let message = format!(
                "{} learners in a row were not promoted to voters in time; the next attempt is after {until}",
                abandoned.count
            );
            return Some(Verdict::working(Step::Wait, "LearnerAbandoned", message));
        }
    }
    let member = status.next_member;
    let partner = (facts.batch() > 1).then(|| member.saturating_add(1));
    status.operation = Some(begin(seen, OperationType::Grow, member, partner));
    operate(facts, status)
}
