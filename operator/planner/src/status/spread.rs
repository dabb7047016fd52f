//! The condition FaultTolerant: whether the loss of one node or zone would cost the quorum.

use crds::{EtcdClusterStatus, status::MemberStatus};

use crate::{
    facts::{
        Facts,
        proof::{Finding, Proof},
        quorum,
    },
    message::Reason,
};

pub(super) fn spread_condition(facts: &Facts<'_>, status: &EtcdClusterStatus) -> Finding {
    let mut numbers = facts.full_members();
    if numbers.is_empty() {
        numbers = facts.members_with_run_record();
    }
    let is_counted = |member: &&MemberStatus| {
        numbers
            .iter()
            .any(|number| facts.observed.names.member(*number) == member.name)
    };
    let mut members: Vec<&MemberStatus> = status.members.iter().filter(is_counted).collect();
    if members.len() <= quorum(members.len()) {
        let message = "with fewer than three members, the loss of any one costs the quorum";
        return Finding::refuted(Reason::SingleMember, message);
    }

    let working = numbers
        .iter()
        .filter(|number| facts.is_working(**number))
        .count();
    let tolerated = working.saturating_sub(quorum(members.len()));
    if tolerated == 0 {
        let message = "so few members are healthy that the quorum can spare none";
        return Finding::refuted(Reason::MembersNotReady, message);
    }
    members.retain(|member| {
        facts
            .observed
            .names
            .parse_member_name(&member.name)
            .is_some_and(|number| facts.is_working(number))
    });

    let find_crowded = |place_of: fn(&MemberStatus) -> Option<&str>| {
        let mut places = members
            .iter()
            .filter_map(|member| place_of(member))
            .filter(|place| !place.is_empty());
        places.find_map(|place| {
            let there = members
                .iter()
                .filter(|member| place_of(member) == Some(place));
            let names: Vec<&str> = there.map(|member| member.name.as_str()).collect();
            (names.len() > tolerated).then(|| {
                format!(
                    "{place} has {}, so its loss costs the quorum",
                    names.join(", ")
                )
            })
        })
    };
    if let Some(crowded) = find_crowded(|member| member.node.as_deref()) {
        let message = format!(
            "the node {crowded}. Provide another node, and replace one of them with 'kubectl cairn replace'"
        );
        return Finding::refuted(Reason::SharedNode, message);
    }
    if let Some(crowded) = find_crowded(|member| member.zone.as_deref()) {
        let message =
            format!("the zone {crowded}. To survive that, members need nodes in three zones");
        return Finding::refuted(Reason::SharedZone, message);
    }

    let are_zones_known = members
        .iter()
        .all(|member| member.zone.as_ref().is_some_and(|zone| !zone.is_empty()));
    let message = if are_zones_known {
        "the members are spread so that a quorum outlasts any one node or zone"
    } else {
        "the members are spread so that a quorum outlasts any one node; their zones are not known"
    };
    Finding::proved(facts, Proof::of_answers(facts), Reason::Spread, message)
}
