//! How a member leaves: its clients, its lead, its place in etcd's list, its objects, its disk.

use std::cmp::Reverse;

use crds::{
    EtcdClusterStatus,
    cluster::RetainPolicy,
    duration,
    status::{Operation, OperationType},
};

use crate::observe::{FOREIGN_DATA, NodeSeen, Seen, Volume};

use super::{
    Facts, Step, Verdict, hex, later,
    operation::{after, begin, operate},
    restore::RETIRED_BY_RESTORE,
};

/// The next step of a member that leaves; `None` when nothing is left of it but its pod's end and
/// its disk, which is kept or deleted by the rules of retired ones.
pub(super) fn leave(facts: &Facts<'_>, operation: &Operation) -> Option<Verdict> {
    let number = operation.member;
    let member = facts.seen.names.member(number);
    let reason = match operation.r#type {
        OperationType::Shrink => "Shrinking",
        OperationType::Abandon => "AbandoningLearner",
        _ => "Replacing",
    };
    let working = |step, message: &str| {
        Some(Verdict::working(
            step,
            reason,
            format!("{member}: {message}"),
        ))
    };
    if facts.seen.list.is_none() {
        return working(Step::Wait, "waiting for a quorum of healthy members");
    }
    let nothing = Seen::default();
    let seen = facts.seen.members.get(&number).unwrap_or(&nothing);
    if let Some(listed) = facts.listed(number) {
        if facts.votes(number) && !facts.can_spare(number) {
            let message = "waiting until enough other members are healthy to remove it";
            return working(Step::Wait, message);
        }
        if let Some(step) = unserve(number, seen) {
            return working(step, "removing it from the client Service");
        }
        if facts.votes(number) && facts.leads(number) {
            return match hand_over(facts, number, seen) {
                Some(step) => working(step, "transferring leadership"),
                None => working(Step::Wait, "waiting for a member that can become leader"),
            };
        }
        let step = Step::RemoveMember {
            member: number,
            id: listed.id,
        };
        return working(step, "removing it from etcd's member list");
    }
    if let Some(volume) = seen.volume.as_ref().filter(|_| is_foreign(seen)) {
        // As long as its pod says so: the disk is never deleted for us.
        let step = Step::RetireVolume {
            member: number,
            volume: volume.target.clone(),
            by: FOREIGN_DATA,
        };
        return working(step, "its volume belongs to another member and is kept");
    }
    if let Some(set) = &seen.set {
        let step = if set.deleting {
            Step::Wait
        } else {
            Step::DeleteSet {
                member: number,
                set: set.target.clone(),
            }
        };
        return working(step, "deleting its pod");
    }
    if let Some(volume) = &seen.volume {
        // What was given up with a quorum may know what nobody else does: such disks are kept.
        let by = match facts.forced().next() {
            Some(_) => OperationType::Recover,
            None => operation.r#type,
        };
        let step = Step::RetireVolume {
            member: number,
            volume: volume.target.clone(),
            by: by.name(),
        };
        return working(step, "deleting its PVC, which is no longer used");
    }
    let record = seen.record.as_ref()?;
    let step = Step::DeleteRecord {
        member: number,
        record: record.target.clone(),
    };
    working(step, "deleting its bootstrap record")
}

/// The member that the operation in flight lets go.
pub fn leaving(status: &EtcdClusterStatus) -> Option<i64> {
    let operation = status.operation.as_ref()?;
    operation.r#type.removes().then_some(operation.member)
}

/// Members whose pods are about to end for good: new ones may take their places.
pub fn departing(facts: &Facts<'_>) -> Vec<i64> {
    let leaving = leaving(&facts.seen.status);
    let members = facts.seen.members.keys().copied();
    members
        .filter(|number| {
            Some(*number) == leaving || facts.removed(*number) || !facts.traces(*number)
        })
        .collect()
}

/// The same, once nobody needs it. As long as it votes there may be no quorum without it, which would have to let it
/// go: until there is one it is looked after like all others.
pub(super) fn dispensable(facts: &Facts<'_>, status: &EtcdClusterStatus) -> Option<i64> {
    leaving(status).filter(|number| facts.seen.list.is_some() || !facts.voted(*number))
}

/// Whether a voter that leaves is taken out of etcd's list next.
pub(super) fn is_going(facts: &Facts<'_>, number: i64, seen: &Seen) -> bool {
    let free = facts.votes(number) && facts.can_spare(number);
    free && unserve(number, seen).is_none() && !facts.leads(number)
}

/// Whether the server said that the disk holds another member's data.
fn is_foreign(seen: &Seen) -> bool {
    let refused = seen.pod.as_ref().and_then(|pod| pod.refused.as_ref());
    refused.is_some_and(|refused| refused.reason == FOREIGN_DATA)
}

/// Clients first: what they ask while it leaves would fail. The template before the pod, so that
/// one that comes back meanwhile is not born with the label.
pub(super) fn unserve(number: i64, seen: &Seen) -> Option<Step> {
    if let Some(set) = seen.set.as_ref().filter(|set| set.serving && !set.deleting) {
        return Some(Step::UnserveSet {
            member: number,
            set: set.target.clone(),
        });
    }
    let pod = seen.pod.as_ref();
    let pod = pod.filter(|pod| pod.serving && !pod.deleting)?;
    Some(Step::UnservePod {
        member: number,
        pod: pod.target.uid.clone(),
    })
}

/// A leader that is just removed leaves the others without one until they notice.
pub(super) fn hand_over(facts: &Facts<'_>, number: i64, seen: &Seen) -> Option<Step> {
    offer(facts, number, seen, heirs(facts, number))
}

/// Has a member give the lead to the best of these heirs, and after each try that failed to the next one. Such a
/// try stops all writes for a moment, so there is a while between two.
fn offer(
    facts: &Facts<'_>,
    member: i64,
    seen: &Seen,
    heirs: impl Iterator<Item = (i64, u64)>,
) -> Option<Step> {
    let mut heirs: Vec<(i64, u64)> = heirs.collect();
    heirs.sort_by_key(|(other, _)| (is_cordoned(facts, *other), lag(facts, *other)));
    let leader = seen.pod.as_ref()?.ip.as_ref()?;
    let offer = |(_, to): &(i64, u64)| Step::MoveLeader {
        member,
        leader: leader.clone(),
        to: *to,
    };
    let failed = later::failures(facts, &offer(heirs.first()?)) % heirs.len();
    let step = heirs.get(failed).map(offer);
    step.filter(|step| !later::is_put_off(facts, &step.key()))
}

/// Voters that can lead in place of another, with etcd's IDs of them.
fn heirs(facts: &Facts<'_>, number: i64) -> impl Iterator<Item = (i64, u64)> {
    let voters = facts.voters.iter();
    let voters = voters.filter_map(|voter| Some((facts.number(voter)?, voter.id)));
    voters.filter(move |(other, _)| *other != number && facts.healthy(*other))
}

/// Orders heirs: who has most of the log takes the lead soonest, and nobody can write until then.
fn lag(facts: &Facts<'_>, number: i64) -> Reverse<u64> {
    let answer = facts.answer(number);
    Reverse(answer.map_or(0, |answer| answer.raft_index))
}

/// The node that a member's pod stands on.
pub(super) fn node<'a>(facts: &Facts<'a>, number: i64) -> Option<&'a NodeSeen> {
    let seen = facts.seen;
    let pod = seen.members.get(&number)?.pod.as_ref()?;
    seen.nodes.get(pod.node.as_ref()?)
}

pub(super) fn is_cordoned(facts: &Facts<'_>, number: i64) -> bool {
    node(facts, number).is_some_and(|node| node.cordoned)
}

/// Leads the lead away from a node that is about to be emptied, to one that is not: clients then
/// do not notice the eviction.
pub(super) fn move_leadership(
    facts: &Facts<'_>,
    status: &mut EtcdClusterStatus,
) -> Option<Verdict> {
    facts.seen.list.as_ref()?;
    let leader = facts.voting().find(|number| facts.leads(*number))?;
    if !is_cordoned(facts, leader) {
        return None;
    }
    // Who hands the lead over in an operation is not to get it back from here.
    let busy = status.operation.as_ref().map(|operation| operation.member);
    let stays = |number: i64| Some(number) != busy && !is_cordoned(facts, number);
    let heirs = heirs(facts, leader).filter(|(other, _)| stays(*other));
    let step = offer(facts, leader, facts.seen.members.get(&leader)?, heirs)?;
    let member = facts.seen.names.member(leader);
    let message = format!("{member}: its node is cordoned, so leadership is transferred");
    Some(Verdict::working(step, "VacatingNode", message))
}

/// Says which members etcd's list has that nobody here has added. They count in every quorum, so nobody
/// leaves or joins before somebody has said what they are for.
pub(super) fn report_unknown_members(facts: &Facts<'_>) -> Option<Verdict> {
    let lines = facts.outsiders();
    let lines = lines.map(|line| format!("{} at {}", hex(line.id), line.peer_urls.join(", ")));
    let lines: Vec<String> = lines.collect();
    (!lines.is_empty()).then(|| {
        let message = format!(
            "etcd's member list has members that the operator did not add: {}. No member is added or removed until you \
             remove them ('etcdctl member remove <id>')",
            lines.join("; ")
        );
        Verdict::stalled("UnknownMember", message)
    })
}

/// Begins to remove a member, when there are too many.
pub(super) fn scale_in(facts: &Facts<'_>, status: &mut EtcdClusterStatus) -> Option<Verdict> {
    let seen = facts.seen;
    if seen.list.is_none() || !facts.too_many() {
        return None;
    }
    let victim = victim(facts)?;
    if seen.fenced.contains(&victim) {
        let name = seen.names.member(victim);
        let message = format!(
            "scale-in waits until {name} is no longer fenced, since its volume may be deleted with it"
        );
        return Some(Verdict::working(Step::Wait, "Shrinking", message));
    }
    if !facts.can_spare(victim) {
        let message = "scale-in waits until enough other members are healthy";
        return Some(Verdict::working(Step::Wait, "Shrinking", message));
    }
    status.operation = Some(begin(seen, OperationType::Shrink, victim, None));
    operate(facts, status)
}

/// Who leaves first: who is corrupt, who is unhealthy, whom somebody wants to go, who stands on a node that is being
/// emptied, who stands where most do, the youngest; the leader last.
pub(super) fn victim(facts: &Facts<'_>) -> Option<i64> {
    let seen = facts.seen;
    let voters: Vec<i64> = facts.voting().collect();
    let neighbours = |number: i64| {
        let zone = |number| node(facts, number).and_then(|node| node.zone.as_ref());
        let own = zone(number);
        let same = voters
            .iter()
            .filter(|other| own.is_some() && zone(**other) == own);
        same.count()
    };
    voters.iter().copied().min_by_key(|number| {
        (
            !facts.corrupt(*number),
            facts.healthy(*number),
            facts.leads(*number),
            !seen.replace.contains(number),
            !is_cordoned(facts, *number),
            Reverse(neighbours(*number)),
            Reverse(*number),
        )
    })
}

/// Retired disks whose time has come, as steps that delete them.
pub(super) fn disused(facts: &Facts<'_>) -> impl Iterator<Item = Step> {
    let retired = facts.seen.retired.iter();
    let due = retired.filter(|(_, volume)| !volume.deleting && is_due(facts, volume));
    due.map(|(member, volume)| Step::DeleteVolume {
        member: *member,
        volume: volume.target.clone(),
    })
}

/// Deletes retired disks.
pub(super) fn delete_retired_volumes(facts: &Facts<'_>) -> Option<Verdict> {
    let step = later::first(facts, disused(facts))?;
    let message = "the PVC of a removed member is being deleted";
    Some(Verdict::working(step, "Arranging", message))
}

fn is_due(facts: &Facts<'_>, volume: &Volume) -> bool {
    let retain = &facts.seen.spec.storage.retain;
    let by = |r#type: OperationType| volume.retired_by.as_deref() == Some(r#type.name());
    if by(OperationType::Shrink) {
        return retain.on_scale_down == RetainPolicy::Delete;
    }
    // It never voted: nothing on it that the others do not have.
    if by(OperationType::Abandon) {
        return true;
    }
    // What we do not know how to judge stays.
    let kept = duration::of(&retain.on_replace);
    let until = volume
        .retired_at
        .zip(kept)
        .map(|(at, kept)| after(at, kept));
    let is_replaced =
        by(OperationType::Replace) || volume.retired_by.as_deref() == Some(RETIRED_BY_RESTORE);
    is_replaced && until.is_some_and(|until| until <= facts.seen.now)
}
