//! The owner references of PVCs, which decide whether they are deleted with the cluster.
//!
//! The data PVC owns the WAL PVC, so Kubernetes keeps and deletes the two together.

use crate::{
    facts::{Facts, volumes::are_volumes_expendable},
    message::Reason,
    observed::member::Volume,
    step::{Step, VolumeStep, WalStep, deferred::first_not_deferred, verdict::Verdict},
};

/// All PVCs that are not terminating, including retired ones.
pub(crate) fn all_volumes<'a>(facts: &Facts<'a>) -> impl Iterator<Item = (i64, &'a Volume)> {
    let observed = facts.observed;
    let members = observed.members.iter();
    let used = members
        .filter_map(|(member, observed_member)| Some((*member, observed_member.volume.as_ref()?)));
    let retired = observed.retired.iter();
    let all = used.chain(retired.map(|(member, volume)| (*member, volume)));
    all.filter(|(_, volume)| !volume.deleting)
}

/// Steps that make the PVCs' owner references match `spec.storage.retain.onDelete`.
fn owner_steps(facts: &Facts<'_>) -> impl Iterator<Item = Step> {
    let owned = are_volumes_expendable(facts);
    let mismatched = all_volumes(facts).filter(move |(_, volume)| volume.owned != owned);
    mismatched.map(move |(member, volume)| {
        Step::Volume(VolumeStep::OwnVolume {
            member,
            owned,
            volume: volume.preconditions.clone(),
        })
    })
}

/// Steps for PVCs that would be deleted with the cluster although the spec retains them.
pub(crate) fn retention_steps(facts: &Facts<'_>) -> impl Iterator<Item = Step> {
    let should_retain = !are_volumes_expendable(facts);
    owner_steps(facts).filter(move |_| should_retain)
}

/// Steps for the owner references of data PVCs and WAL PVCs.
pub(crate) fn all_owner_steps(facts: &Facts<'_>) -> impl Iterator<Item = Step> {
    owner_steps(facts).chain(adoption_steps(all_volumes(facts)))
}

/// Whether all PVCs that the spec retains would survive the deletion of the cluster.
pub(crate) fn are_volumes_retained(facts: &Facts<'_>) -> bool {
    retention_steps(facts).next().is_none()
}

/// Removes the owner references of PVCs that must stay. In a deletion it also adds those of PVCs that may go.
pub(crate) fn keep_volumes(facts: &Facts<'_>) -> Option<Verdict> {
    let steps =
        owner_steps(facts).filter(|_| facts.observed.deleting || !are_volumes_expendable(facts));
    owner_verdict(first_not_deferred(facts, steps)?)
}

/// Adds or removes the PVCs' owner references, as the spec says.
pub(crate) fn set_volume_owners(facts: &Facts<'_>) -> Option<Verdict> {
    owner_verdict(first_not_deferred(facts, all_owner_steps(facts))?)
}

fn owner_verdict(step: Step) -> Option<Verdict> {
    let message = "updating the owner references of the PVCs";
    Some(Verdict::working(step, Reason::Arranging, message))
}

/// Steps for WAL PVCs that have the labels of an earlier cluster, or no owner. Backup tools drop owner references.
fn adoption_steps<'a>(
    volumes: impl Iterator<Item = (i64, &'a Volume)>,
) -> impl Iterator<Item = Step> {
    volumes.filter_map(|(member, data)| {
        let wal = data
            .wal_volume()
            .filter(|wal| !wal.owned && !wal.deleting)?;
        let step = WalStep::Adopt(data.preconditions.uid.clone(), wal.preconditions.clone());
        Some(Step::Wal(member, step))
    })
}
