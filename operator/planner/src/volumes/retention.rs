//! The PVCs of removed members: how long they are kept.

use crds::{
    cluster::{RepairMode, RetainPolicy},
    replication::SiteRole,
    status::OperationType,
};

use crate::{
    facts::{Facts, ownership::conflicting_objects, volumes::needed_deleted_volumes},
    message::{ConditionReason, Reason},
    observed::member::{RETIRED_BY_RESTORE, Volume},
    step::{Step, VolumeStep, deferred::first_not_deferred, verdict::Verdict},
    time::saturating_add,
};

/// Steps that delete the retired PVCs whose retention is over.
pub(crate) fn expired_volume_steps(facts: &Facts<'_>) -> impl Iterator<Item = Step> {
    let retired = facts.observed.retired.iter();
    // Until its other objects are gone, the PVC is what shows that its member has left.
    let due = retired.filter(|(member, volume)| {
        !volume.deleting && !facts.has_objects(**member) && is_retention_over(facts, volume)
    });
    due.map(|(member, volume)| {
        Step::Volume(VolumeStep::DeleteVolume {
            member: *member,
            volume: volume.preconditions.clone(),
        })
    })
}

/// Deletes retired PVCs.
pub(crate) fn delete_retired_volumes(facts: &Facts<'_>) -> Option<Verdict> {
    let step = first_not_deferred(facts, expired_volume_steps(facts))?;
    let message = "the PVC of a removed member is being deleted";
    Some(Verdict::working(step, Reason::Arranging, message))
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

/// Reports that a majority depends on deleted volumes, which exist only as long as their pods do.
pub(crate) fn terminating_volumes(facts: &Facts<'_>) -> Option<ConditionReason> {
    let observed = facts.observed;
    let terminating = needed_deleted_volumes(facts);
    if terminating.is_empty() {
        return None;
    }

    let rescue = if matches!(
        observed.site_role(),
        SiteRole::Fenced | SiteRole::Superseded
    ) || conflicting_objects(facts).next().is_some()
    {
        "The operator cannot move the data now: set the reclaim policy of their PersistentVolumes to Retain"
    } else if observed.spec.paused || observed.spec.repair.mode == RepairMode::Manual {
        "To move the data to new volumes, set spec.repair.mode to Auto and spec.paused to false"
    } else {
        "The operator moves the data to new volumes"
    };
    let message = format!(
        "the PVCs of {} are being deleted, and their data ends with their pods. Restart no pod or node, and stop whatever \
         deletes PVCs. {rescue}",
        facts.names_of(terminating)
    );
    Some(ConditionReason::new(Reason::VolumesTerminating, message))
}
