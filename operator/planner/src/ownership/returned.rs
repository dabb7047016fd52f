//! Members that have left, and that the restore of an older backup has brought back beside their successors.

use crate::{
    facts::{Facts, members::leaving_member},
    message::{Reason, remedy::Remedy, stall::Stall},
    names::REPLACE,
    step::{Step, members::remove_from_service, verdict::Verdict},
};

/// Takes a pod with outdated data out of the client Service. Its StatefulSet is a name conflict, which stops later rules.
pub(crate) fn isolation_step(facts: &Facts<'_>) -> Option<Step> {
    let observed = facts.observed;
    let sets = observed.foreign.iter().filter(|object| {
        object.kind == "StatefulSet" && object.cluster_uid == observed.names.label_uid
    });
    sets.filter_map(|set| observed.names.member_number(&set.name))
        .filter(|number| facts.is_foreign(*number) || observed.retired.contains_key(number))
        .find_map(|number| remove_from_service(number, observed.members.get(&number)?))
}

/// Returned members can have a quorum, and do not know their successors, which would then count as removed. Members are
/// numbered in the order of their PVCs, so a newer PVC with a lower number was restored.
pub(crate) fn report_older_data(facts: &Facts<'_>) -> Option<Verdict> {
    let observed = facts.observed;
    if !observed.has_quorum() || facts.recovery_survivors().next().is_some() {
        return None;
    }
    let created_at = |number: i64| {
        let volume = observed.members.get(&number)?.volume.as_ref()?;
        volume.created_at.filter(|_| volume.cluster_id.is_some())
    };
    let mut unlisted = observed.members.keys().copied().filter(|number| {
        facts.member_list_entry(*number).is_none()
            && leaving_member(&observed.status) != Some(*number)
            && !observed.members_to_replace.contains(number)
    });
    let (successor, returned) = unlisted.find_map(|successor| {
        let created = created_at(successor)?;
        let returned = facts
            .voter_numbers()
            .filter(|number| *number < successor && created_at(*number) > Some(created));
        let returned: Vec<i64> = returned.collect();
        (!returned.is_empty()).then_some((successor, returned))
    })?;

    // Behind one Service, both would accept writes.
    let successor_pod = observed.members.get(&successor)?.pod.as_ref();
    let does_successor_serve =
        successor_pod.is_some_and(|pod| pod.serving && pod.ready) && facts.is_healthy(successor);
    let isolation = returned
        .iter()
        .filter(|_| does_successor_serve)
        .find_map(|number| remove_from_service(*number, observed.members.get(number)?));

    let successor = observed.names.member(successor);
    let returned: Vec<String> = returned
        .iter()
        .map(|number| observed.names.member(*number))
        .collect();
    let returned = returned.join(" ");
    let cause = format!(
        "the PVC {successor} has later data than the restored members, which clients may have used"
    );
    let delete = Remedy::Delete(format!("pvc,statefulset,configmap {returned}"));
    let stall = Stall::choice(
        Reason::OlderDataRestored,
        cause,
        "To continue with the later data",
        delete,
    )
    .in_case("To give it up", Remedy::Annotate(REPLACE, successor));
    Some(Verdict::without_reason(isolation.unwrap_or(Step::Rest)).stalled_by(stall))
}
