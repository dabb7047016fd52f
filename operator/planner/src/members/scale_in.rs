//! Scaling in: when a member is removed, and which one.

use std::cmp::Reverse;

use crds::status::OperationType;

use crate::{
    facts::{
        Facts, hex,
        pods::{is_cordoned, node_of},
    },
    members::leave::remove_member,
    message::{Reason, remedy::Remedy, stall::Stall},
    step::{operation::new_operation, verdict::Verdict, wait::Awaited},
};

/// Reports members in etcd's member list that the operator did not add. They count towards the quorum, so scaling waits
/// until a user removes them.
pub(crate) fn report_unknown_members(facts: &Facts<'_>) -> Option<Verdict> {
    let entries: Vec<String> = facts
        .unknown_members()
        .map(|entry| format!("{} at {}", hex(entry.id), entry.peer_urls.join(", ")))
        .collect();
    (!entries.is_empty()).then(|| {
        let message = format!(
            "etcd's member list has members that the operator did not add: {}. No member is added or removed meanwhile",
            entries.join("; ")
        );
        Stall::new(Reason::UnknownMember, message, Remedy::elsewhere("remove them ('etcdctl member remove <id>')")).into()
    })
}

/// Begins to remove a member if there are more than `spec.replicas`.
pub(crate) fn scale_in(facts: &Facts<'_>) -> Option<Verdict> {
    let observed = facts.observed;
    if !observed.has_quorum() || !facts.has_too_many_voters() {
        return None;
    }
    let candidate = scale_in_candidate(facts)?;
    if observed.fenced.contains(&candidate) {
        let name = observed.names.member(candidate);
        let message = format!(
            "scale-in waits until {name} is no longer fenced, since its volume may be deleted with it"
        );
        return Some(Verdict::wait(Awaited::Unfenced, Reason::Shrinking, message));
    }
    if !facts.can_remove_voter(candidate) {
        let message = "scale-in waits until enough other members are healthy";
        return Some(Verdict::wait(Awaited::Members, Reason::Shrinking, message));
    }
    let operation = new_operation(observed, OperationType::Shrink, candidate, None);
    Some(remove_member(facts, &operation)?.in_operation(operation))
}

/// The voter to remove first. In order of precedence it is: corrupt, unhealthy, on a deleted or a full volume, refusing
/// writes, not the leader, named in the replace annotation, on a cordoned node, on the node and then in the zone with
/// the most voters, the newest.
pub(crate) fn scale_in_candidate(facts: &Facts<'_>) -> Option<i64> {
    let observed = facts.observed;
    let voters: Vec<i64> = facts.voter_numbers().collect();
    let voters_in_zone = |number: i64| {
        let zone = |number| node_of(facts, number).and_then(|node| node.zone.as_ref());
        let own_zone = zone(number);
        let same = voters
            .iter()
            .filter(|other| own_zone.is_some() && zone(**other) == own_zone);
        same.count()
    };
    let voters_on_node = |number: i64| {
        let node = |number| observed.members.get(&number)?.pod.as_ref()?.node.as_ref();
        voters
            .iter()
            .filter(|other| node(**other) == node(number))
            .count()
    };

    voters.iter().copied().min_by_key(|number| {
        // `false` sorts before `true`, so members that match the earliest of these criteria are removed first.
        let is_first_if = |criterion: bool| !criterion;
        (
            is_first_if(facts.is_corrupt(*number)),
            is_first_if(!facts.is_healthy(*number)),
            is_first_if(facts.has_lost_data(*number)),
            is_first_if(facts.lacks_space(*number)),
            is_first_if(facts.refuses_writes(*number)),
            is_first_if(!facts.is_leader(*number)),
            is_first_if(observed.members_to_replace.contains(number)),
            is_first_if(is_cordoned(facts, *number)),
            Reverse(voters_on_node(*number)),
            Reverse(voters_in_zone(*number)),
            Reverse(*number),
        )
    })
}
