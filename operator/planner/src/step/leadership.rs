//! The step that transfers leadership, and the choice of its target.

use std::cmp::Reverse;

use crate::{
    facts::{Facts, pods::is_cordoned},
    observed::member::ObservedMember,
    step::{
        EtcdStep, Step,
        deferred::{failure_count, is_deferred},
        wait::Awaited,
    },
};

/// Transfers leadership away from a member before it stops. Without that, the others would wait for an election
/// timeout.
fn transfer_leadership(facts: &Facts<'_>, number: i64, member: &ObservedMember) -> Option<Step> {
    transfer_to_best(facts, number, member, transferees(facts, number))
}

/// The transfer, or the wait for it, if the member leads others. A leader that refuses writes refuses a transfer too. It
/// hands over by itself when it stops.
pub(crate) fn step_down(facts: &Facts<'_>, number: i64, member: &ObservedMember) -> Option<Step> {
    (facts.is_leader(number) && facts.voters.len() > 1 && member.write_refusal().is_none())
        .then(|| transfer_leadership(facts, number, member).unwrap_or(Step::Wait(Awaited::Leader)))
}

/// Transfers leadership to the best candidate, and to the next one after each failed attempt. An attempt blocks all
/// writes for a moment, so there is a backoff between attempts.
pub(crate) fn transfer_to_best(
    facts: &Facts<'_>,
    member: i64,
    observed_member: &ObservedMember,
    candidates: impl Iterator<Item = (i64, u64)>,
) -> Option<Step> {
    let mut candidates: Vec<(i64, u64)> = candidates.collect();
    candidates.sort_by_key(|(other, _)| {
        (
            facts.lacks_space(*other),
            is_cordoned(facts, *other),
            transferee_rank(facts, *other),
        )
    });
    let leader = observed_member.pod.as_ref()?.ip.as_ref()?;
    let transfer = |(_, to): &(i64, u64)| {
        Step::Etcd(EtcdStep::MoveLeader {
            member,
            leader: leader.clone(),
            to: *to,
        })
    };
    // All transfers share one failure count, whatever their target.
    let failures = failure_count(facts, &transfer(candidates.first()?));
    let step = candidates.get(failures % candidates.len()).map(transfer);
    step.filter(|step| !is_deferred(facts, &step.key()))
}

/// The other healthy voters, which can become leader, with their etcd member IDs.
pub(crate) fn transferees(facts: &Facts<'_>, number: i64) -> impl Iterator<Item = (i64, u64)> {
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
