//! Expands PVCs, and reports volumes that stay too small.

use std::time::Duration;

use crds::quantity;

use crate::{
    facts::{
        Facts,
        volumes::{MemberPvc, is_larger_volume_due, min_volume_bytes},
    },
    message::{Reason, remedy::Remedy, stall::Stall},
    observed::member::Volume,
    step::{Step, VolumeStep, WalStep, deferred::first_not_deferred, verdict::Verdict},
    time::saturating_add,
    volumes::owners::{all_owner_steps, all_volumes},
};

/// How long a volume expansion may take before it is reported as stalled.
const EXPANSION_TIMEOUT: Duration = Duration::from_secs(600);

/// Steps that expand PVCs to their sizes in the spec.
fn expansion_steps(facts: &Facts<'_>) -> impl Iterator<Item = Step> {
    let used = all_volumes(facts).filter(|(_, volume)| volume.retired_by.is_none());
    let pvcs = used.flat_map(|(member, volume)| MemberPvc::of_member(facts, member, volume));
    pvcs.filter(|pvc| pvc.needs_expansion(facts)).map(|pvc| {
        let (member, volume) = (pvc.member, pvc.volume.preconditions.clone());
        if pvc.is_wal {
            Step::Wal(member, WalStep::Grow(volume))
        } else {
            Step::Volume(VolumeStep::GrowVolume { member, volume })
        }
    })
}

/// All steps that are due for the PVCs' owner references and sizes.
pub(crate) fn volume_steps(facts: &Facts<'_>) -> impl Iterator<Item = Step> {
    all_owner_steps(facts).chain(expansion_steps(facts))
}

/// Expands PVCs.
pub(crate) fn grow_volumes(facts: &Facts<'_>) -> Option<Verdict> {
    let step = first_not_deferred(facts, expansion_steps(facts))?;
    let pvc = match step {
        Step::Volume(VolumeStep::GrowVolume { member, .. }) => facts.observed.names.member(member),
        Step::Wal(member, _) => facts.observed.names.wal_volume(member),
        _ => return None,
    };
    let message = format!("expanding the PVC {pvc}");
    Some(Verdict::working(step, Reason::GrowingStorage, message))
}

/// Reports a volume that is still smaller than its PVC requests. The API server accepts an expansion even if no driver
/// performs it.
pub(crate) fn stalled_resize(facts: &Facts<'_>) -> Option<Stall> {
    let members = facts.observed.members.iter();
    let volumes = members.filter_map(|(number, member)| Some((*number, member.volume.as_ref()?)));
    let mut pvcs = volumes.flat_map(|(number, volume)| MemberPvc::of_member(facts, number, volume));
    let is_stalled = |volume: &Volume| {
        let is_too_small = volume
            .capacity
            .is_some_and(|capacity| capacity < volume.requested_bytes);
        let deadline = volume
            .expanded_at
            .map(|expanded_at| saturating_add(expanded_at, EXPANSION_TIMEOUT));
        is_too_small && deadline.is_some_and(|deadline| deadline <= facts.observed.now)
    };
    let MemberPvc {
        name: pvc, volume, ..
    } = pvcs.find(|pvc| is_stalled(pvc.volume))?;
    let cause = volume.resizing.as_deref();
    let message = format!(
        "the resize of PVC {pvc} to {} stalled; its volume still has {}: {}",
        quantity::format_rounded(volume.requested_bytes),
        quantity::format_rounded(volume.capacity?),
        cause.unwrap_or("no reason is reported"),
    );
    Some(Stall::new(
        Reason::DiskNotGrown,
        message,
        Remedy::Inspect("pvc", pvc),
    ))
}

/// Reports a member whose volume is nearly full, or has too little free space for the snapshot that it would need after
/// falling behind. Nothing is left to do for a user whose spec already has a larger size.
pub(crate) fn lack_of_space(facts: &Facts<'_>) -> Option<Stall> {
    let mut voters = facts
        .voter_numbers()
        .filter(|voter| !is_larger_volume_due(facts, *voter));
    voters.find_map(|voter| {
        let member = facts.observed.names.member(voter);
        let larger_size = Remedy::Increase("spec.storage.size");
        if facts.lacks_space(voter) {
            return Some(Stall::new(Reason::NoSpace, format!("the volume of {member} is nearly full"), larger_size));
        }
        let room = facts.status_of(voter)?.snapshot_room.filter(|room| room.free < room.needed)?;
        let cause = format!(
            "the volume of {member} has less free space than the {} that a snapshot of another member needs, so the \
             member could not catch up after an outage. A volume needs at least {}",
            quantity::format_rounded(room.needed),
            quantity::format_rounded(min_volume_bytes(facts)),
        );
        Some(Stall::new(Reason::SnapshotDoesNotFit, cause, larger_size))
    })
}
