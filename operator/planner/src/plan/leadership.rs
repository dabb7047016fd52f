//! Transferring leadership: before a member leaves or restarts, and away from a cordoned node.

use std::cmp::Reverse;

use crds::EtcdClusterStatus;

use crate::observed::{ObservedNode, member::ObservedMember};

use super::{EtcdStep, Facts, Step, Verdict, deferred};

/// Transfers leadership away from a member before it stops. Without that, the others would wait for an election
/// timeout.
pub(super) fn transfer_leadership(
    facts: &Facts<'_>,
    number: i64,
    member: &ObservedMember,
) -> Option<Step> {
    transfer_to_best(facts, number, member, transferees(facts, number))
}

/// Transfers leadership to the best candidate, and to the next one after each failed attempt. An attempt blocks all
/// writes for a moment, so there is a backoff between attempts.
fn transfer_to_best(
    facts: &Facts<'_>,
    member: i64,
    observed_member: &ObservedMember,
    candidates: impl Iterator<Item = (i64, u64)>,
) -> Option<Step> {
    let mut candidates: Vec<(i64, u64)> = candidates.collect();
    candidates
        .sort_by_key(|(other, _)| (is_cordoned(facts, *other), transferee_rank(facts, *other)));
    let leader = observed_member.pod.as_ref()?.ip.as_ref()?;
    let transfer = |(_, to): &(i64, u64)| {
        Step::Etcd(EtcdStep::MoveLeader {
            member,
            leader: leader.clone(),
            to: *to,
        })
    };
    // All transfers share one failure count, whatever their target.
    let failures = deferred::failure_count(facts, &transfer(candidates.first()?));
    let step = candidates.get(failures % candidates.len()).map(transfer);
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

/// The sort key of transferees. The member with the longest log comes first: it becomes leader soonest, and writes are
/// blocked until then.
fn transferee_rank(facts: &Facts<'_>, number: i64) -> Reverse<u64> {
    let response = facts.status_of(number);
    Reverse(response.map_or(0, |response| response.raft_index))
}

/// The node of a member's pod.
pub(super) fn node_of<'a>(facts: &Facts<'a>, number: i64) -> Option<&'a ObservedNode> {
    let observed = facts.observed;
    let pod = observed.members.get(&number)?.pod.as_ref()?;
    observed.nodes.get(pod.node.as_ref()?)
}

pub(super) fn is_cordoned(facts: &Facts<'_>, number: i64) -> bool {
    node_of(facts, number).is_some_and(|node| node.cordoned)
}

/// Transfers leadership from a cordoned node to one that is not, so that clients do not notice the eviction.
pub(super) fn move_leadership(
    facts: &Facts<'_>,
    status: &mut EtcdClusterStatus,
) -> Option<Verdict> {
    if !facts.observed.has_quorum() {
        return None;
    }
    let leader = facts
        .voter_numbers()
        .find(|number| facts.is_leader(*number))?;
    if !is_cordoned(facts, leader) {
        return None;
    }
    // The member of the current operation is about to stop or leave, so it must not become leader.
    let member_in_operation = status.operation.as_ref().map(|operation| operation.member);
    let is_eligible =
        |number: i64| Some(number) != member_in_operation && !is_cordoned(facts, number);
    let candidates = transferees(facts, leader).filter(|(other, _)| is_eligible(*other));
    let step = transfer_to_best(
        facts,
        leader,
        facts.observed.members.get(&leader)?,
        candidates,
    )?;
    let member = facts.observed.names.member(leader);
    let message = format!("{member}: its node is cordoned, so leadership is transferred");
    Some(Verdict::working(step, "VacatingNode", message))
}
