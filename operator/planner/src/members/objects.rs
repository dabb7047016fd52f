//! Maintains each member's own objects outside of operations.

use contract::Action;

use crate::{
    facts::{
        Facts,
        members::{live_stateful_set, unneeded_leaving_member},
        volumes::quota_too_small,
    },
    members::stopped::is_fenced,
    message::Reason,
    observed::member::{Drift, ObservedMember},
    step::{
        EtcdStep, PodStep, RecordStep, SetStep, Step, VolumeStep, deferred::first_not_deferred,
        members::new_record, verdict::Verdict,
    },
};

/// Updates the PVC, bootstrap record, labels, peer URL or StatefulSet of the first member that needs it.
pub(crate) fn maintain_member_objects(facts: &Facts<'_>) -> Option<Verdict> {
    let message = "updating a member's objects";
    next_step(facts).map(|step| Verdict::working(step, Reason::Arranging, message))
}

/// Reverts hand edits of the members' StatefulSets.
pub(crate) fn revert_stateful_sets(facts: &Facts<'_>) -> Option<Verdict> {
    let step = first_not_deferred(facts, drift_steps(facts))?;
    Some(match step {
        Step::Set(SetStep::RevertSet { member, .. }) => {
            let member = facts.observed.names.member(member);
            let message = format!("reverting an edit of the StatefulSet {member}");
            Verdict::working(step, Reason::Arranging, message)
        }
        _ => Verdict::without_reason(step),
    })
}

/// The steps for StatefulSets that are not known to be as the operator has written them.
pub(crate) fn drift_steps(facts: &Facts<'_>) -> impl Iterator<Item = Step> {
    facts
        .observed
        .members
        .iter()
        .filter_map(|(number, member)| {
            let observed_set = live_stateful_set(member)?;
            let (member, set) = (*number, observed_set.preconditions.clone());
            let step = match observed_set.drift {
                Drift::None => return None,
                Drift::Unrecorded => SetStep::NoteSet { member, set },
                // The next pod would not start, or would block all writes.
                Drift::Edited(_)
                    if !facts.has_certificates(member) || quota_too_small(facts).is_some() =>
                {
                    return None;
                }
                Drift::Edited(_) => SetStep::RevertSet { member, set },
            };
            Some(Step::Set(step))
        })
}

fn next_step(facts: &Facts<'_>) -> Option<Step> {
    let leaving = unneeded_leaving_member(facts);
    let mut staying = facts
        .observed
        .members
        .iter()
        .filter(|(number, _)| Some(**number) != leaving && !facts.is_removed(**number));
    staying
        .find_map(|(number, member)| {
            annotate_cluster_id(facts, *number, member)
                .or_else(|| set_record_to_run(facts, *number, member))
                .or_else(|| refresh_mounted_record(*number, member))
                .or_else(|| add_to_service(facts, *number, member))
                .or_else(|| reset_peer_url(facts, *number))
        })
        .or_else(|| first_not_deferred(facts, missing_stateful_set_steps(facts, leaving)))
}

/// Steps that recreate missing StatefulSets. A leaving member must run as long as it is a voter, because its removal
/// needs a quorum, which may need its vote.
pub(crate) fn missing_stateful_set_steps(
    facts: &Facts<'_>,
    leaving: Option<i64>,
) -> impl Iterator<Item = Step> {
    let members = facts.observed.members.iter();
    let members_that_must_run = members.filter(move |(number, _)| {
        !facts.is_removed(**number) && (Some(**number) != leaving || facts.was_voter(**number))
    });
    members_that_must_run
        .filter_map(|(number, member)| recreate_stateful_set(facts, *number, member))
}

/// Annotates the PVC with the cluster ID before the member's record says `run`. If the status is lost, the annotation
/// prevents a second bootstrap.
fn annotate_cluster_id(facts: &Facts<'_>, number: i64, member: &ObservedMember) -> Option<Step> {
    let stored_id = facts.observed.status.cluster_id.as_ref()?;
    let volume = member.volume.as_ref().filter(|volume| !volume.deleting)?;
    // The TLS mode is recorded too: a cluster that adopts the PVCs has no other way to know whether peer URLs use TLS.
    // The pod of a member from another namespace has the old names until its update.
    let has_arrived = volume.moved_from.is_some()
        && member
            .pod
            .as_ref()
            .is_some_and(|pod| pod.template.full_hash == facts.observed.template.full_hash);
    let needs_annotation = has_arrived
        || volume.cluster_id.is_none()
        || volume.tls_mode != Some(facts.observed.names.tls_mode());
    (needs_annotation && facts.has_started(number)).then(|| {
        Step::Volume(VolumeStep::NoteCluster {
            member: number,
            cluster_id: stored_id.clone(),
            volume: volume.preconditions.clone(),
        })
    })
}

/// Sets the record of a member that has started to `run`. From then on it refuses to start without its data.
fn set_record_to_run(facts: &Facts<'_>, number: i64, member: &ObservedMember) -> Option<Step> {
    let write_run_record = || {
        Some(Step::Record(RecordStep::WriteRecord {
            member: number,
            record: new_record(facts, number, Action::Run, None),
            volume_uid: None,
            replaces: member
                .record
                .as_ref()
                .map(|record| record.preconditions.clone()),
        }))
    };
    match member.bootstrap_record() {
        Some(record) if record.action == Action::Run => None,
        // Keep `force-new` until the members that the recovery discarded are gone, because it keeps them from starting.
        Some(record) if record.action == Action::ForceNew && has_removed_members(facts) => None,
        // The member has started in a cluster whose ID is in the status. `run` makes it refuse an empty volume.
        Some(_) if facts.has_started(number) && facts.observed.status.cluster_id.is_some() => {
            write_run_record()
        }
        Some(_) => None,
        // The record was deleted, so the member's history is unknown. With `run`, a member with data starts, and one
        // with an empty volume stops and is reported.
        None if member.stateful_set.is_some() || has_cluster_id(member) => write_run_record(),
        None => None,
    }
}

/// Whether any object of a removed member is left.
fn has_removed_members(facts: &Facts<'_>) -> bool {
    facts
        .observed
        .members
        .keys()
        .any(|number| facts.is_removed(*number))
}

/// Whether a member's PVC is annotated with a cluster ID.
fn has_cluster_id(member: &ObservedMember) -> bool {
    member
        .volume
        .as_ref()
        .is_some_and(|volume| volume.cluster_id.is_some())
}

/// Annotates a pod with the ID of its bootstrap record, so that the kubelet refreshes the mounted record at once.
pub(crate) fn refresh_mounted_record(number: i64, member: &ObservedMember) -> Option<Step> {
    let record = member.bootstrap_record()?;
    let pod = member.pod.as_ref().filter(|pod| !pod.deleting)?;
    let is_for_pod = record
        .member_pod_uid
        .as_ref()
        .is_none_or(|uid| *uid == pod.preconditions.uid);
    let is_announced = pod.record.as_ref() == Some(&record.record_id);
    (is_for_pod && !is_announced && record.action != Action::Hold).then(|| {
        Step::Pod(PodStep::Announce {
            member: number,
            record: record.record_id.clone(),
            pod: pod.preconditions.uid.clone(),
        })
    })
}

/// Adds a voter whose record says `run` to the client Service. The template is labelled first, so that a recreated pod
/// serves even while no operator runs.
fn add_to_service(
    facts: &Facts<'_>,
    number: i64,
    observed_member: &ObservedMember,
) -> Option<Step> {
    facts.observed.status.cluster_id.as_ref()?;
    let is_voter = facts
        .member_list_entry(number)
        .is_some_and(|member| !member.learner);
    if is_fenced(facts, number) {
        return None;
    }
    let has_run_record = observed_member
        .bootstrap_record()
        .is_some_and(|record| record.action == Action::Run);
    label_as_serving(number, observed_member).filter(|_| is_voter && has_run_record)
}

/// The next step that lets the client Service select a member.
pub(crate) fn label_as_serving(number: i64, observed_member: &ObservedMember) -> Option<Step> {
    let set = observed_member
        .stateful_set
        .as_ref()
        .filter(|set| !set.deleting)?;
    if !set.serving {
        return Some(Step::Set(SetStep::ServeSet {
            member: number,
            set: set.preconditions.clone(),
        }));
    }
    let pod = observed_member
        .pod
        .as_ref()
        .filter(|pod| !pod.deleting && !pod.serving)?;
    Some(Step::Pod(PodStep::ServePod {
        member: number,
        pod: pod.preconditions.uid.clone(),
    }))
}

/// Restores a member's peer URL if a user changed it in etcd. It must be the DNS name, since a pod's IP address
/// changes.
fn reset_peer_url(facts: &Facts<'_>, member: i64) -> Option<Step> {
    let listed = facts.member_list_entry(member)?;
    let number_in_urls = facts
        .observed
        .names
        .member_number_from_urls(&listed.peer_urls);
    number_in_urls
        .is_none()
        .then_some(Step::Etcd(EtcdStep::MoveMember {
            member,
            id: listed.id,
        }))
}

/// Recreates a member's deleted StatefulSet on its existing PVC.
fn recreate_stateful_set(facts: &Facts<'_>, number: i64, member: &ObservedMember) -> Option<Step> {
    let has_usable_volume = member
        .volume
        .as_ref()
        .is_some_and(|volume| !volume.deleting && !volume.lacks_wal());
    let action = member.bootstrap_record().map(|record| record.action);
    // The record of the first member says `new` for a moment after it has reported the cluster's ID.
    let has_data =
        action == Some(Action::Run) || (action == Some(Action::New) && facts.cluster_id.is_some());
    let needs_stateful_set = member.stateful_set.is_none()
        && has_usable_volume
        && has_data
        && facts.has_certificates(number);
    // During a quorum recovery, wait for the member list, because this member may have been discarded.
    if !facts.observed.has_quorum() && facts.recovery_survivors().next().is_some() {
        return None;
    }
    // A member that starts with too small a quota blocks all writes. Without a quorum there are no writes anyway.
    let would_block_writes = facts.observed.has_quorum() && quota_too_small(facts).is_some();
    (needs_stateful_set && !would_block_writes).then_some(Step::Set(SetStep::CreateSet(number)))
}
