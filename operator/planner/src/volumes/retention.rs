//! The PVCs of removed members: how long they are kept.

use crds::{
    cluster::{RepairMode, RetainPolicy},
    replication::SiteRole,
    status::OperationType,
};

use crate::{
    facts::{
        Facts,
        members::{is_available, is_out_of_sight},
        ownership::conflicting_objects,
        volumes::needed_deleted_volumes,
    },
    message::{Reason, remedy::Remedy, stall::Stall},
    observed::member::{RETIRED_BY_RESTORE, Volume},
    safety::allows,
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
    .filter(|step| allows(facts, step))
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
pub(crate) fn terminating_volumes(facts: &Facts<'_>) -> Option<Stall> {
    let observed = facts.observed;
    let terminating = needed_deleted_volumes(facts);
    if terminating.is_empty() {
        return None;
    }

    let cause = format!(
        "the PVCs of {} are being deleted, and their data ends with their pods",
        facts.names_of(terminating)
    );
    let caution = Remedy::elsewhere("restart no pod or node, and stop whatever deletes PVCs");
    let stall = Stall::new(Reason::VolumesTerminating, cause, caution);
    let to_move = "To move the data to new volumes";
    let is_passive = matches!(
        observed.site_role(),
        SiteRole::Fenced | SiteRole::Superseded
    );
    Some(
        if is_passive || conflicting_objects(facts).next().is_some() {
            let retain =
                Remedy::elsewhere("set the reclaim policy of their PersistentVolumes to Retain");
            stall.in_case("Because the operator cannot move the data now", retain)
        } else if observed.site_role() == SiteRole::Primary
            && !is_available(facts)
            && !is_out_of_sight(facts)
        {
            // A recovery restarts its member, which would end the volume.
            let keep = "set the reclaim policy of their PersistentVolumes to Retain, and create the PVCs again on them \
                    (documentation: 'Recover from a lost quorum', 'Keep a deleted PVC')";
            stall.in_case(
                "Because the operator cannot move the data without a quorum",
                Remedy::elsewhere(keep),
            )
        } else if observed.spec.paused {
            stall.in_case(to_move, Remedy::set("spec.paused", false))
        } else if observed.spec.repair.mode == RepairMode::Manual {
            stall.in_case(to_move, Remedy::set("spec.repair.mode", "Auto"))
        } else {
            stall.note("The operator moves the data to new volumes")
        },
    )
}
