//! The PVCs of removed members: how long they are kept.

use crds::{cluster::RetainPolicy, status::OperationType};

use crate::{observed::member::Volume, time::saturating_add};

use super::{Facts, Step, Verdict, VolumeStep, deferred, restore::RETIRED_BY_RESTORE};

/// Steps that delete the retired PVCs whose retention is over.
pub(super) fn expired_volume_steps(facts: &Facts<'_>) -> impl Iterator<Item = Step> {
    let retired = facts.observed.retired.iter();
    let due = retired.filter(|(_, volume)| !volume.deleting && is_retention_over(facts, volume));
    due.map(|(member, volume)| {
        Step::Volume(VolumeStep::DeleteVolume {
            member: *member,
            volume: volume.preconditions.clone(),
        })
    })
}

/// Deletes retired PVCs.
pub(super) fn delete_retired_volumes(facts: &Facts<'_>) -> Option<Verdict> {
    let step = deferred::first_not_deferred(facts, expired_volume_steps(facts))?;
    let message = "the PVC of a removed member is being deleted";
    Some(Verdict::working(step, "Arranging", message))
}

fn is_retention_over(facts: &Facts<'_>, volume: &Volume) -> bool {
    let retain = &facts.observed.spec.storage.retain;
    let is_retired_by = |r#type: OperationType| volume.retired_by.as_deref() == Some(r#type.name());
    if is_retired_by(OperationType::Shrink) {
        return retain.on_scale_down == RetainPolicy::Delete;
    }
    // An abandoned learner was never a voter, so it has no data that the others lack.
    if is_retired_by(OperationType::Abandon) {
        return true;
    }
    // A PVC with an unknown reason or retention is kept.
    let retention = retain.time_after_replace();
    let retained_until = volume
        .retired_at
        .zip(retention)
        .map(|(retired_at, retention)| saturating_add(retired_at, retention));
    let is_replaced = is_retired_by(OperationType::Replace)
        || volume.retired_by.as_deref() == Some(RETIRED_BY_RESTORE);
    is_replaced && retained_until.is_some_and(|retained_until| retained_until <= facts.observed.now)
}
