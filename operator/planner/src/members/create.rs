//! Creating a member: its objects and its bootstrap record.

use contract::{Action, Record};
use sha2::{Digest, Sha256};

use crate::{
    facts::{
        Facts, hex,
        volumes::{MemberPvc, sizes_too_small},
    },
    message::{Reason, remedy::Remedy, stall::Stall},
    observed::member::ObservedMember,
    step::{
        RecordStep, SetStep, Step, VolumeStep, WalStep,
        members::{create_wal_volume, new_record},
        verdict::Verdict,
        wait::Awaited,
    },
};

/// Creates the bootstrap record, the PVCs and the StatefulSet, in this order: no pod may ever see a volume without a
/// record.
pub(crate) fn create_objects(facts: &Facts<'_>, number: i64) -> Option<Step> {
    let absent = ObservedMember::default();
    let member = facts.observed.members.get(&number).unwrap_or(&absent);
    if let Some(step) = recreate_pending_volume(facts, number, member) {
        return Some(step);
    }
    if member.stateful_set.is_some() {
        return None;
    }
    // No member is created while the spec's quota would block all writes, or its volume size would not hold the data.
    if sizes_too_small(facts).is_some() {
        return Some(Step::Wait(Awaited::Sizes));
    }

    let Some(record) = member.bootstrap_record() else {
        return Some(match &member.record {
            // A record with the action `hold` keeps the server from starting until the operator allows it.
            None => Step::Record(RecordStep::Hold(number)),
            Some(unreadable) => Step::Record(RecordStep::WriteRecord {
                member: number,
                record: new_record(facts, number, Action::Hold, None),
                volume_uid: None,
                replaces: Some(unreadable.preconditions.clone()),
            }),
        });
    };
    Some(match &member.volume {
        None if record.action == Action::Hold => Step::Volume(VolumeStep::CreateVolume(number)),
        // The member's volume is lost, and must not be replaced by an empty one.
        None => Step::Wait(Awaited::Volume(number)),
        // A Pending PVC is being recreated. The new one needs the same name, so the old one must be gone first.
        Some(volume) if volume.deleting && volume.pending => {
            Step::Wait(Awaited::Removal("pvc", facts.observed.names.member(number)))
        }
        // The member's WAL is lost, and must not be replaced by an empty one.
        Some(volume) if volume.lacks_wal() && record.action != Action::Hold => {
            Step::Wait(Awaited::Volume(number))
        }
        Some(volume) => match create_wal_volume(facts, number, volume) {
            Some(step) => step,
            // The rule MaintainCertificates issues the member's certificates as soon as a CA can sign them.
            None if !facts.has_certificates(number) => Step::Wait(Awaited::Certificates),
            None => Step::Set(SetStep::CreateSet(number)),
        },
    })
}

/// Deletes the Pending PVC of a member that never started, if the spec now has another size or StorageClass.
///
/// The StatefulSet is deleted first, because a PVC is not deleted while a pod uses it, and new pods would wait for the
/// next PVC. If a volume is bound meanwhile, the PVC's resource version changes, and the API server refuses the
/// deletion.
fn recreate_pending_volume(
    facts: &Facts<'_>,
    member: i64,
    observed_member: &ObservedMember,
) -> Option<Step> {
    let volume = observed_member.volume.as_ref()?;
    let has_never_started = observed_member.bootstrap_record()?.action == Action::Hold
        && facts.member_list_entry(member).is_none();
    let is_outdated = |pvc: &MemberPvc<'_>| has_never_started && pvc.needs_recreation();
    let pvc = MemberPvc::of_member(facts, member, volume).find(is_outdated)?;
    Some(match &observed_member.stateful_set {
        Some(set) if set.deleting => Step::Wait(Awaited::Removal(
            "statefulset",
            facts.observed.names.member(member),
        )),
        Some(set) => Step::Set(SetStep::DeleteSet {
            member,
            set: set.preconditions.clone(),
        }),
        None if pvc.volume.deleting => Step::Wait(Awaited::Removal("pvc", pvc.name)),
        None if pvc.is_wal => Step::Wal(member, WalStep::Delete(pvc.volume.preconditions.clone())),
        None => Step::Volume(VolumeStep::DeleteVolume {
            member,
            volume: pvc.volume.preconditions.clone(),
        }),
    })
}

/// Stalls if a member's bootstrap record was written for another PVC than its current one. The record must not be
/// rewritten then, because the first PVC may hold data that the second lacks.
pub(crate) fn refuse_replaced_volume(
    member: &str,
    observed_member: &ObservedMember,
    volume_uid: &str,
) -> Option<Verdict> {
    let recorded_uid = observed_member.record.as_ref()?.volume_uid.as_ref()?;
    (recorded_uid != volume_uid).then(|| {
        let cause = format!(
            "the PVC {member} was replaced while member {member} started for the first time. The first PVC may hold \
             its data"
        );
        Stall::new(Reason::VolumeReplaced, cause, Remedy::RestoreVolumes).or(Remedy::StartOver).into()
    })
}

/// All members with their peer URLs, in the format of `--initial-cluster`.
fn initial_cluster(facts: &Facts<'_>) -> String {
    let mut members: Vec<String> = Vec::new();
    for member in facts.voters.iter().chain(&facts.learners) {
        let managed_name = facts
            .member_number(member)
            .map(|number| facts.observed.names.member(number));
        let name = if member.name.is_empty() {
            managed_name.unwrap_or_else(|| hex(member.id))
        } else {
            member.name.clone()
        };
        members.extend(member.peer_urls.iter().map(|url| format!("{name}={url}")));
    }
    members.sort();
    members.join(",")
}

/// The record with which a member joins. It is valid for one pod and the current member list; another list gives
/// another record ID.
pub(crate) fn join_record(facts: &Facts<'_>, number: i64, pod_uid: &str) -> Record {
    let mut record = new_record(facts, number, Action::Join, Some(pod_uid));
    record.initial_cluster = initial_cluster(facts);
    record.token = facts.observed.names.token();
    let member_list_hash = Sha256::digest(record.initial_cluster.as_bytes());
    record.record_id.push('-');
    record
        .record_id
        .push_str(&::hex::encode(&member_list_hash[..4]));
    record
}
