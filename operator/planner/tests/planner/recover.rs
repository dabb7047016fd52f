//! Quorum recovery: the member that forces a new cluster must be the only one that can run.

use std::collections::BTreeMap;

use contract::Action;
use crds::status::OperationType;
use planner::{
    facts::Facts,
    names::RECOVER,
    observed::{Observed, member::ObservedMember},
};

use crate::generate::{
    CURRENT_SPEC, OWN_CLUSTER_ID_HEX, RandomBytes, cluster_names, make_services_up_to_date,
    random_record, template_of,
};

/// Removes the quorum and sets a recovery annotation, which is mostly valid.
pub fn apply_scenario(random: &mut RandomBytes, observed: &mut Observed) {
    observed.member_list = None;
    observed.alarms.clear();
    observed.foreign.clear();
    observed.deleting = false;
    observed.spec.paused = false;
    observed.spec.hibernated = false;
    make_services_up_to_date(observed);
    observed.status.cluster_id = Some(OWN_CLUSTER_ID_HEX.into());
    observed.status.recovery = None;
    observed.members_to_replace.clear();

    // Most members are stopped, and have no pod.
    let highest_number = i64::from(random.below(3)) + 1;
    let mut members = BTreeMap::new();
    for number in 0..=highest_number {
        let mut member = observed.members.remove(&number).unwrap_or_default();
        let mut record = random_record(random, number);
        record.member_pod_uid = None;
        // Most records say `run`.
        record.action = match random.below(16) {
            15 => Action::ForceNew,
            14 => Action::Hold,
            _ => Action::Run,
        };
        let record_id = record.record_id.clone();
        member.record.get_or_insert_default().record = Some(record);

        let volume = member.volume.get_or_insert_default();
        volume.cluster_id = Some(OWN_CLUSTER_ID_HEX.into());
        volume.deleting = random.rarely();
        let set = member.stateful_set.get_or_insert_default();
        set.deleting = false;
        set.template = template_of(CURRENT_SPEC);
        set.serving = random.rarely();
        set.stopped = random.usually();
        set.fully_stopped = set.stopped && random.usually();

        member.response = None;
        member.pod = member.pod.filter(|_| random.one_in(4));
        if let Some(pod) = &mut member.pod {
            pod.record = Some(record_id);
            pod.serving = random.rarely();
            pod.start_refusal = None;
            pod.template = template_of(CURRENT_SPEC);
            pod.deletion_deadline =
                random.maybe(|_| observed.now - jiff::SignedDuration::from_mins(5));
        }
        members.insert(number, member);
    }
    observed.members = members;

    // The annotation names db-0 as the survivor, and discards all others.
    let others: Vec<String> = (1..=highest_number)
        .map(|number| format!("{:?}", cluster_names().member(number)))
        .collect();
    // The risk is accepted with the cluster's name, rarely with a wrong name, or not at all.
    let accept_split_risk = match random.below(3) {
        0 => r#","acceptSplitRisk":"db""#,
        1 if random.rarely() => r#","acceptSplitRisk":"other""#,
        _ => "",
    };
    let annotation = format!(
        r#"{{"from":"db-0","discard":[{}]{accept_split_risk}}}"#,
        others.join(",")
    );
    if random.usually() {
        observed.annotations.insert(RECOVER.to_owned(), annotation);
    }
}

/// Whether a quorum recovery is in progress.
pub fn is_in_progress(observed: &Observed) -> bool {
    let operation = observed.status.operation.as_ref();
    observed.member_list.is_none()
        && operation.is_some_and(|operation| operation.r#type == OperationType::Recover)
}

/// Checks that no other member could form the cluster when the record of the member `survivor` is set to `force-new`.
pub fn check_step(observed: &Observed, facts: &Facts<'_>, survivor: i64) {
    assert!(is_in_progress(observed) && facts.cluster_id.is_some());
    let annotation = &observed.annotations[RECOVER];
    assert!(annotation.contains(&format!(r#""from":"{}""#, cluster_names().member(survivor))));
    let accepts_split_risk = annotation.contains(r#""acceptSplitRisk":"db""#);

    let is_stopped = |member: &ObservedMember| {
        let set = member.stateful_set.as_ref();
        set.is_none_or(|set| set.stopped || set.deleting)
    };
    let gets_no_pod = |member: &ObservedMember| {
        member
            .stateful_set
            .as_ref()
            .is_none_or(|set| set.fully_stopped)
    };
    for (other, member) in &observed.members {
        let is_on_hold =
            member.bootstrap_record().map(|record| record.action) == Some(Action::Hold);
        // A member on hold has no data, and is not discarded.
        if is_on_hold && *other != survivor {
            continue;
        }
        assert!(is_stopped(member), "db-{other} is not stopped");
        let pod = member.pod.as_ref();
        let is_unreachable =
            facts.unreachable_reason(*other).is_some() && accepts_split_risk && *other != survivor;
        let has_ended = pod.is_none() && gets_no_pod(member);
        assert!(has_ended || is_unreachable, "db-{other} may still run");
        assert!(
            pod.is_none_or(|pod| !pod.serving),
            "clients reach db-{other}"
        );
    }
}
