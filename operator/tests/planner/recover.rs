//! Quorum recovery: the member that forces a new cluster must be the only one that can run.

use std::collections::BTreeMap;

use contract::Action;
use crds::status::OperationType;
use planner::{
    names::RECOVER,
    observed::{Observed, member::ObservedMember},
    plan::Facts,
};

use crate::planner::picture::{Dice, made, names, record};

/// Removes the quorum and sets a recovery annotation, which is mostly valid.
pub fn make_scenario(dice: &mut Dice, seen: &mut Observed) {
    seen.member_list = None;
    seen.alarms.clear();
    seen.foreign.clear();
    (seen.deleting, seen.spec.paused, seen.spec.hibernated) = (false, false, false);
    (seen.peer_service, seen.client_service) = (Some(true), Some(true));
    seen.status.cluster_id = Some("a".into());
    seen.status.recovery = None;
    seen.replace.clear();
    let count = i64::from(dice.roll(3)) + 1;
    let mut members = BTreeMap::new();
    for number in 0..=count {
        let mut member = seen.members.remove(&number).unwrap_or_default();
        let mut said = record(dice, number);
        said.member_pod_uid = None;
        said.action = match dice.roll(16) {
            15 => Action::ForceNew,
            14 => Action::Hold,
            _ => Action::Run,
        };
        let id = said.record_id.clone();
        member.record.get_or_insert_default().record = Some(said);
        let volume = member.volume.get_or_insert_default();
        volume.cluster_id = Some("a".into());
        volume.deleting = dice.rarely();
        let set = member.set.get_or_insert_default();
        (set.deleting, set.template) = (false, made("same"));
        set.serving = dice.rarely();
        set.stopped = !dice.rarely();
        set.idle = set.stopped && !dice.rarely();
        member.response = None;
        member.pod = member.pod.filter(|_| dice.roll(4) == 3);
        if let Some(pod) = &mut member.pod {
            (pod.record, pod.serving) = (Some(id), dice.rarely());
            (pod.refused, pod.template) = (None, made("same"));
            pod.deletion_deadline = dice.maybe(|_| seen.now - jiff::SignedDuration::from_mins(5));
        }
        members.insert(number, member);
    }
    seen.members = members;
    let others = (1..=count).map(|number| format!("{:?}", names().member(number)));
    let others: Vec<String> = others.collect();
    let risk = match dice.roll(3) {
        0 => r#","acceptSplitRisk":"db""#,
        1 if dice.rarely() => r#","acceptSplitRisk":"other""#,
        _ => "",
    };
    let text = format!(
        r#"{{"from":"db-0","discard":[{}]{risk}}}"#,
        others.join(",")
    );
    if !dice.rarely() {
        seen.annotations.insert(RECOVER.to_owned(), text);
    }
}

/// Whether a quorum recovery is in progress.
pub fn is_under_way(seen: &Observed) -> bool {
    let operation = seen.status.operation.as_ref();
    seen.member_list.is_none()
        && operation.is_some_and(|operation| operation.r#type == OperationType::Recover)
}

/// Checks that no other member could form the cluster when this one gets `force-new`.
pub fn check(seen: &Observed, facts: &Facts<'_>, number: i64) {
    assert!(is_under_way(seen) && facts.cluster_id.is_some());
    let text = &seen.annotations[RECOVER];
    assert!(text.contains(&format!(r#""from":"{}""#, names().member(number))));
    let accepted = text.contains(r#""acceptSplitRisk":"db""#);
    let stands = |member: &ObservedMember| {
        let set = member.set.as_ref();
        set.is_none_or(|set| set.stopped || set.deleting)
    };
    let gets_none = |member: &ObservedMember| member.set.as_ref().is_none_or(|set| set.idle);
    for (other, member) in &seen.members {
        let waits = member.bootstrap_record().map(|said| said.action) == Some(Action::Hold);
        if waits && *other != number {
            continue;
        }
        assert!(stands(member), "db-{other} is not stopped");
        let pod = member.pod.as_ref();
        let unreachable =
            facts.unreachable_reason(*other).is_some() && accepted && *other != number;
        let ended = pod.is_none() && gets_none(member);
        assert!(ended || unreachable, "db-{other} may still run");
        assert!(
            pod.is_none_or(|pod| !pod.serving),
            "clients reach db-{other}"
        );
    }
}
