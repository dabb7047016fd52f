//! Moves leadership away from a cordoned node.

use crate::{
    facts::{Facts, pods::is_cordoned},
    message::Reason,
    step::{
        leadership::{transfer_to_best, transferees},
        verdict::Verdict,
    },
};

/// Transfers leadership from a cordoned node to one that is not, so that clients do not notice the eviction.
pub(crate) fn move_leadership(facts: &Facts<'_>) -> Option<Verdict> {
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
    let member_in_operation = facts
        .status
        .operation
        .as_ref()
        .map(|operation| operation.member);
    let is_eligible = |number: i64| {
        Some(number) != member_in_operation
            && !is_cordoned(facts, number)
            && !facts.lacks_space(number)
    };
    let candidates = transferees(facts, leader).filter(|(other, _)| is_eligible(*other));
    let step = transfer_to_best(
        facts,
        leader,
        facts.observed.members.get(&leader)?,
        candidates,
    )?;
    let member = facts.observed.names.member(leader);
    let message = format!("{member}: its node is cordoned, so leadership is transferred");
    Some(Verdict::working(step, Reason::VacatingNode, message))
}
