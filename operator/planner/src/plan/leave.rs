//! Removing a member: from the client Service, from leadership and from etcd's member list, then its objects and its
//! PVC.

use std::cmp::Reverse;

use crds::{
    EtcdClusterStatus,
    cluster::RetainPolicy,
    status::{Operation, OperationType},
};

use crate::observe::{FOREIGN_DATA, MemberSeen, NodeSeen, Volume};

use super::{
    Facts, Step, Verdict, deferred, hex,
    operation::{new_operation, run_operation, saturating_add},
    restore::RETIRED_BY_RESTORE,
};

/// The next step in removing a member. `None` when only its terminating pod and its retired PVC are left; the retention
/// policy decides about the PVC.
pub(super) fn remove_member(facts: &Facts<'_>, operation: &Operation) -> Option<Verdict> {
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
    let nothing = MemberSeen::default();
    let seen = facts.seen.members.get(&number).unwrap_or(&nothing);
    if let Some(listed) = facts.list_entry(number) {
        if facts.is_voter(number) && !facts.can_spare(number) {
            let message = "waiting until enough other members are healthy to remove it";
            return working(Step::Wait, message);
        }
        if let Some(step) = remove_from_service(number, seen) {
            return working(step, "removing it from the client Service");
        }
        if facts.is_voter(number) && facts.is_leader(number) {
            return match transfer_leadership(facts, number, seen) {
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
    if let Some(volume) = seen.volume.as_ref().filter(|_| has_foreign_data(seen)) {
        // Record this while the pod still reports it: the operator never deletes such a PVC.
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
        // Members discarded in a quorum recovery may have writes that no other member has, so their PVCs are kept.
        let by = match facts.forced_members().next() {
            Some(_) => OperationType::Recover,
            None => operation.r#type,
        };
        let step = Step::RetireVolume {
            member: number,
            volume: volume.target.clone(),
            by: by.name(),
        };
        return working(step, "marking its PVC as retired");
    }
    let record = seen.record.as_ref()?;
    let step = Step::DeleteRecord {
        member: number,
        record: record.target.clone(),
    };
    working(step, "deleting its bootstrap record")
}

/// The member that the operation in progress removes.
pub fn leaving_member(status: &EtcdClusterStatus) -> Option<i64> {
    let operation = status.operation.as_ref()?;
    operation
        .r#type
        .removes_member()
        .then_some(operation.member)
}

/// Members whose pods are about to terminate permanently. New pods may be scheduled on their nodes.
pub fn departing_members(facts: &Facts<'_>) -> Vec<i64> {
    let leaving = leaving_member(&facts.seen.status);
    let members = facts.seen.members.keys().copied();
    members
        .filter(|number| {
            Some(*number) == leaving || facts.is_removed(*number) || !facts.has_objects(*number)
        })
        .collect()
}

/// The leaving member, unless it may be needed. Its removal needs a quorum, which may need its vote. So while there is
/// no quorum, a leaving voter is maintained like any other member.
pub(super) fn dispensable_member(facts: &Facts<'_>, status: &EtcdClusterStatus) -> Option<i64> {
    leaving_member(status).filter(|number| facts.seen.list.is_some() || !facts.was_voter(*number))
}

/// Whether the next step for a leaving voter is its removal from etcd's member list.
pub(super) fn is_removed_next(facts: &Facts<'_>, number: i64, seen: &MemberSeen) -> bool {
    let free = facts.is_voter(number) && facts.can_spare(number);
    free && remove_from_service(number, seen).is_none() && !facts.is_leader(number)
}

/// Whether the server reported that the volume holds another member's data.
fn has_foreign_data(seen: &MemberSeen) -> bool {
    let refused = seen.pod.as_ref().and_then(|pod| pod.refused.as_ref());
    refused.is_some_and(|refused| refused.reason == FOREIGN_DATA)
}

/// Removes a member from the client Service, because requests would fail while it leaves. The template is changed
/// before the pod, so that a pod that is recreated meanwhile does not get the label.
pub(super) fn remove_from_service(number: i64, seen: &MemberSeen) -> Option<Step> {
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

/// Transfers leadership away from a member. Otherwise the others would have no leader until their election timeout.
pub(super) fn transfer_leadership(
    facts: &Facts<'_>,
    number: i64,
    seen: &MemberSeen,
) -> Option<Step> {
    transfer_to_best(facts, number, seen, transferees(facts, number))
}

/// Transfers leadership to the best candidate, and to the next one after each failed attempt. An attempt blocks all
/// writes for a moment, so there is a backoff between attempts.
fn transfer_to_best(
    facts: &Facts<'_>,
    member: i64,
    seen: &MemberSeen,
    candidates: impl Iterator<Item = (i64, u64)>,
) -> Option<Step> {
    let mut candidates: Vec<(i64, u64)> = candidates.collect();
    candidates
        .sort_by_key(|(other, _)| (is_cordoned(facts, *other), transferee_rank(facts, *other)));
    let leader = seen.pod.as_ref()?.ip.as_ref()?;
    let transfer = |(_, to): &(i64, u64)| Step::MoveLeader {
        member,
        leader: leader.clone(),
        to: *to,
    };
    let failed = deferred::failure_count(facts, &transfer(candidates.first()?)) % candidates.len();
    let step = candidates.get(failed).map(transfer);
    step.filter(|step| !deferred::is_deferred(facts, &step.key()))
}

/// The other healthy voters, which can become leader, with their etcd member IDs.
fn transferees(facts: &Facts<'_>, number: i64) -> impl Iterator<Item = (i64, u64)> {
    let voters = facts
        .voters
        .iter()
        .filter_map(|voter| Some((facts.member_number(voter)?, voter.id)));
    voters.filter(move |(other, _)| *other != number && facts.is_healthy(*other))
}

/// The sort key of transferees. The one with the longest log becomes leader soonest, and writes are blocked until then.
fn transferee_rank(facts: &Facts<'_>, number: i64) -> Reverse<u64> {
    let answer = facts.status_of(number);
    Reverse(answer.map_or(0, |answer| answer.raft_index))
}

/// The node of a member's pod.
pub(super) fn node_of<'a>(facts: &Facts<'a>, number: i64) -> Option<&'a NodeSeen> {
    let seen = facts.seen;
    let pod = seen.members.get(&number)?.pod.as_ref()?;
    seen.nodes.get(pod.node.as_ref()?)
}

pub(super) fn is_cordoned(facts: &Facts<'_>, number: i64) -> bool {
    node_of(facts, number).is_some_and(|node| node.cordoned)
}

/// Transfers leadership from a cordoned node to one that is not, so that clients do not notice the eviction.
pub(super) fn move_leadership(
    facts: &Facts<'_>,
    status: &mut EtcdClusterStatus,
) -> Option<Verdict> {
    facts.seen.list.as_ref()?;
    let leader = facts
        .voter_numbers()
        .find(|number| facts.is_leader(*number))?;
    if !is_cordoned(facts, leader) {
        return None;
    }
    // The member of the current operation must not get leadership back from this rule.
    let busy = status.operation.as_ref().map(|operation| operation.member);
    let stays = |number: i64| Some(number) != busy && !is_cordoned(facts, number);
    let candidates = transferees(facts, leader).filter(|(other, _)| stays(*other));
    let step = transfer_to_best(facts, leader, facts.seen.members.get(&leader)?, candidates)?;
    let member = facts.seen.names.member(leader);
    let message = format!("{member}: its node is cordoned, so leadership is transferred");
    Some(Verdict::working(step, "VacatingNode", message))
}

/// Reports members in etcd's member list that the operator did not add. They count towards the quorum, so scaling waits
/// until a user removes them.
pub(super) fn report_unknown_members(facts: &Facts<'_>) -> Option<Verdict> {
    let entries: Vec<String> = facts
        .unknown_members()
        .map(|entry| format!("{} at {}", hex(entry.id), entry.peer_urls.join(", ")))
        .collect();
    (!entries.is_empty()).then(|| {
        let message = format!(
            "etcd's member list has members that the operator did not add: {}. No member is added or removed until you \
             remove them ('etcdctl member remove <id>')",
            entries.join("; ")
        );
        Verdict::stalled("UnknownMember", message)
    })
}

/// Begins to remove a member if there are more than `spec.replicas`.
pub(super) fn scale_in(facts: &Facts<'_>, status: &mut EtcdClusterStatus) -> Option<Verdict> {
    let seen = facts.seen;
    if seen.list.is_none() || !facts.has_too_many_voters() {
        return None;
    }
    let candidate = scale_in_candidate(facts)?;
    if seen.fenced.contains(&candidate) {
        let name = seen.names.member(candidate);
        let message = format!(
            "scale-in waits until {name} is no longer fenced, since its volume may be deleted with it"
        );
        return Some(Verdict::working(Step::Wait, "Shrinking", message));
    }
    if !facts.can_spare(candidate) {
        let message = "scale-in waits until enough other members are healthy";
        return Some(Verdict::working(Step::Wait, "Shrinking", message));
    }
    status.operation = Some(new_operation(seen, OperationType::Shrink, candidate, None));
    run_operation(facts, status)
}

/// The voter to remove first. In order of precedence it is: corrupt, unhealthy, not the leader, named in the replace
/// annotation, on a cordoned node, in the zone with the most voters, the newest.
pub(super) fn scale_in_candidate(facts: &Facts<'_>) -> Option<i64> {
    let seen = facts.seen;
    let voters: Vec<i64> = facts.voter_numbers().collect();
    let neighbours = |number: i64| {
        let zone = |number| node_of(facts, number).and_then(|node| node.zone.as_ref());
        let own = zone(number);
        let same = voters
            .iter()
            .filter(|other| own.is_some() && zone(**other) == own);
        same.count()
    };
    voters.iter().copied().min_by_key(|number| {
        (
            !facts.is_corrupt(*number),
            facts.is_healthy(*number),
            facts.is_leader(*number),
            !seen.replace.contains(number),
            !is_cordoned(facts, *number),
            Reverse(neighbours(*number)),
            Reverse(*number),
        )
    })
}

/// Steps that delete the retired PVCs whose retention is over.
pub(super) fn expired_volume_steps(facts: &Facts<'_>) -> impl Iterator<Item = Step> {
    let retired = facts.seen.retired.iter();
    let due = retired.filter(|(_, volume)| !volume.deleting && is_retention_over(facts, volume));
    due.map(|(member, volume)| Step::DeleteVolume {
        member: *member,
        volume: volume.target.clone(),
    })
}

/// Deletes retired PVCs.
pub(super) fn delete_retired_volumes(facts: &Facts<'_>) -> Option<Verdict> {
    let step = deferred::first_not_deferred(facts, expired_volume_steps(facts))?;
    let message = "the PVC of a removed member is being deleted";
    Some(Verdict::working(step, "Arranging", message))
}

fn is_retention_over(facts: &Facts<'_>, volume: &Volume) -> bool {
    let retain = &facts.seen.spec.storage.retain;
    let by = |r#type: OperationType| volume.retired_by.as_deref() == Some(r#type.name());
    if by(OperationType::Shrink) {
        return retain.on_scale_down == RetainPolicy::Delete;
    }
    // It was never a voter, so it has no data that the others lack.
    if by(OperationType::Abandon) {
        return true;
    }
    // A PVC with an unknown reason or retention is kept.
    let kept = retain.time_after_replace();
    let until = volume
        .retired_at
        .zip(kept)
        .map(|(at, kept)| saturating_add(at, kept));
    let is_replaced =
        by(OperationType::Replace) || volume.retired_by.as_deref() == Some(RETIRED_BY_RESTORE);
    is_replaced && until.is_some_and(|until| until <= facts.seen.now)
}
