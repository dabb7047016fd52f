//! PVCs: their owner references, size and StorageClass.
//!
//! A PVC is expanded while its member runs, if its StorageClass allows that. For a smaller size or another StorageClass
//! the member is replaced (see `repair.rs`). A PVC that is still Pending is recreated (see `begin.rs`).

use std::time::Duration;

use crds::{cluster::RetainPolicy, quantity};

use record::room::Transfer;

use crate::observe::Volume;

use super::{Because, Facts, Step, Verdict, alarms::quota_too_small, later, operation::after};

/// How long a volume expansion may take before it is reported as stalled.
const RESIZE_TIMEOUT: Duration = Duration::from_secs(600);

fn desired_bytes(facts: &Facts<'_>) -> u64 {
    quantity::bytes(&facts.seen.spec.storage.size).unwrap_or_default()
}

/// All PVCs that are not terminating, including retired ones.
fn all_volumes<'a>(facts: &Facts<'a>) -> impl Iterator<Item = (i64, &'a Volume)> {
    let seen = facts.seen;
    let members = seen.members.iter();
    let used = members.filter_map(|(member, seen)| Some((*member, seen.volume.as_ref()?)));
    let retired = seen.retired.iter();
    let all = used.chain(retired.map(|(member, volume)| (*member, volume)));
    all.filter(|(_, volume)| !volume.deleting)
}

/// Steps that make the PVCs' owner references match `spec.storage.retain.onDelete`.
fn owner_steps(facts: &Facts<'_>) -> impl Iterator<Item = Step> {
    let owned = facts.seen.spec.storage.retain.on_delete == RetainPolicy::Delete;
    let theirs = all_volumes(facts).filter(move |(_, volume)| volume.owned != owned);
    theirs.map(move |(member, volume)| Step::OwnVolume {
        member,
        owned,
        volume: volume.target.clone(),
    })
}

/// Steps for PVCs that would be deleted with the cluster although the spec retains them.
pub(super) fn retention_steps(facts: &Facts<'_>) -> impl Iterator<Item = Step> {
    let kept = facts.seen.spec.storage.retain.on_delete == RetainPolicy::Retain;
    owner_steps(facts).filter(move |_| kept)
}

/// Steps that expand PVCs to `spec.storage.size`.
fn expansion_steps(facts: &Facts<'_>) -> impl Iterator<Item = Step> {
    let small = all_volumes(facts).filter(|(_, volume)| {
        let used = volume.retired_by.is_none() && !volume.pending;
        used && volume.bytes() < desired_bytes(facts) && can_grow(facts, volume)
    });
    small.map(|(member, volume)| Step::GrowVolume {
        member,
        volume: volume.target.clone(),
    })
}

/// Whether all PVCs that the spec retains would survive the deletion of the cluster.
pub fn are_volumes_retained(facts: &Facts<'_>) -> bool {
    retention_steps(facts).next().is_none()
}

/// All steps that are due for the PVCs' owner references and sizes.
pub(super) fn volume_steps(facts: &Facts<'_>) -> impl Iterator<Item = Step> {
    owner_steps(facts).chain(expansion_steps(facts))
}

/// Removes the owner references of PVCs that the spec retains.
pub(super) fn keep_volumes(facts: &Facts<'_>) -> Option<Verdict> {
    owner_verdict(later::first_not_deferred(facts, retention_steps(facts))?)
}

/// Adds or removes the PVCs' owner references, as the spec says.
pub(super) fn set_volume_owners(facts: &Facts<'_>) -> Option<Verdict> {
    owner_verdict(later::first_not_deferred(facts, owner_steps(facts))?)
}

fn owner_verdict(step: Step) -> Option<Verdict> {
    let message = "updating the owner references of the PVCs";
    Some(Verdict::working(step, "Arranging", message))
}

/// Expands PVCs.
pub(super) fn grow_volumes(facts: &Facts<'_>) -> Option<Verdict> {
    let step = later::first_not_deferred(facts, expansion_steps(facts))?;
    let Step::GrowVolume { member, .. } = step else {
        return None;
    };
    let pvc = facts.seen.names.member(member);
    let message = format!("expanding the PVC {pvc}");
    Some(Verdict::working(step, "GrowingStorage", message))
}

/// Reports a volume size or quota that the databases do not fit into. No member gets it, whatever a new pod or PVC is
/// needed for.
pub(super) fn sizes_too_small(facts: &Facts<'_>) -> Option<Because> {
    volume_too_small(facts).or_else(|| quota_too_small(facts))
}

/// Reports a reduced `spec.storage.size` that the data does not fit into.
fn volume_too_small(facts: &Facts<'_>) -> Option<Because> {
    let mut disks = facts
        .voter_numbers()
        .filter_map(|number| volume_of(facts, number));
    let shrinks = disks.any(|volume| is_size_reduced(facts, volume));
    (shrinks && desired_bytes(facts) < needed_bytes(facts)).then(|| {
        let message = format!(
            "spec.storage.size is {}, but the members' databases need at least {}, so no volume is made smaller. \
             Increase it, or delete keys and defragment the members first",
            facts.seen.spec.storage.size.0,
            quantity::rounded(needed_bytes(facts))
        );
        Because::new("StorageTooSmall", message)
    })
}

fn volume_of<'a>(facts: &Facts<'a>, number: i64) -> Option<&'a Volume> {
    facts.seen.members.get(&number)?.volume.as_ref()
}

fn can_grow(facts: &Facts<'_>, volume: &Volume) -> bool {
    let class = volume.class.as_deref().unwrap_or_default();
    // Without permission to read StorageClasses, try the expansion and let the API server decide.
    let grows = facts.seen.classes.get(class).copied();
    grows.unwrap_or(!facts.seen.settings.everywhere)
}

/// Reports a volume that is still smaller than its PVC requests. The API server accepts an expansion even if no driver
/// performs it.
pub(super) fn stalled_resize(facts: &Facts<'_>) -> Option<Because> {
    let members = facts.seen.members.iter();
    let mut volumes = members.filter_map(|(number, seen)| Some((*number, seen.volume.as_ref()?)));
    let (number, volume) = volumes.find(|(_, volume)| {
        let small = volume
            .capacity
            .is_some_and(|capacity| capacity < volume.asked);
        let asked = volume.grown.map(|grown| after(grown, RESIZE_TIMEOUT));
        small && asked.is_some_and(|until| until <= facts.seen.now)
    })?;
    let pvc = facts.seen.names.member(number);
    let why = volume.resizing.as_deref();
    let message = format!(
        "the resize of PVC {pvc} to {} stalled; its volume still has {}: {}. See 'kubectl -n {} describe pvc \
         {pvc}'",
        quantity::rounded(volume.asked),
        quantity::rounded(volume.capacity?),
        why.unwrap_or("no reason is reported"),
        facts.seen.names.namespace,
    );
    Some(Because::new("DiskNotGrown", message))
}

/// Whether `spec.storage.size` was reduced. A PVC that a user expanded directly is left as it is.
fn is_size_reduced(facts: &Facts<'_>, volume: &Volume) -> bool {
    volume.size.is_some_and(|size| size > desired_bytes(facts))
}

/// The minimum size of a volume, in bytes.
fn needed_bytes(facts: &Facts<'_>) -> u64 {
    let sizes = facts
        .voter_numbers()
        .filter_map(|voter| Some(facts.answer(voter)?.db_size));
    record::room::of_disk(sizes.max().unwrap_or_default(), snapshot_transfer(facts))
}

/// How a member of this cluster receives a snapshot. All members have to send and take engine files.
fn snapshot_transfer(facts: &Facts<'_>) -> Transfer {
    let mut answers = facts
        .voter_numbers()
        .filter_map(|voter| facts.answer(voter));
    if answers.all(|answer| answer.snapshot_room.is_some()) {
        Transfer::EngineFiles
    } else {
        Transfer::Database
    }
}

/// Reports a member whose volume has too little free space for a snapshot. It needs one when it falls behind.
pub(super) fn snapshot_does_not_fit(facts: &Facts<'_>) -> Option<Because> {
    let (number, room) = facts.voter_numbers().find_map(|voter| {
        let room = facts.answer(voter)?.snapshot_room?;
        (room.free < room.needed).then_some((voter, room))
    })?;
    let message = format!(
        "the volume of {} has less free space than the {} that a snapshot of another member needs, so the member could \
         not catch up after an outage. Set spec.storage.size to at least {}",
        facts.seen.names.member(number),
        quantity::rounded(room.needed),
        quantity::rounded(needed_bytes(facts)),
    );
    Some(Because::new("SnapshotDoesNotFit", message))
}

/// Whether a Pending PVC differs from the spec. It may have a StorageClass that does not exist, or a size that cannot
/// be provisioned.
pub(super) fn needs_recreation(facts: &Facts<'_>, volume: &Volume) -> bool {
    let class = &facts.seen.spec.storage.storage_class_name;
    volume.pending && (volume.named != *class || volume.asked != desired_bytes(facts))
}

/// Why a member needs a new PVC to match the spec, if it does.
pub(super) fn volume_mismatch(facts: &Facts<'_>, number: i64) -> Option<String> {
    let volume = volume_of(facts, number).filter(|volume| !volume.deleting)?;
    let storage = &facts.seen.spec.storage;
    let pvc = facts.seen.names.member(number);
    let class = volume.class.as_deref().unwrap_or_default();
    if let Some(wanted) = &storage.storage_class_name
        && wanted != class
    {
        return Some(format!(
            "the PVC {pvc} has the StorageClass '{class}', but the spec sets '{wanted}'"
        ));
    }
    let size = &storage.size.0;
    if is_size_reduced(facts, volume) && desired_bytes(facts) >= needed_bytes(facts) {
        return Some(format!(
            "the PVC {pvc} is larger than spec.storage.size ({size})"
        ));
    }
    let stuck = volume.bytes() < desired_bytes(facts) && !can_grow(facts, volume);
    stuck.then(|| {
        format!(
            "the PVC {pvc} is smaller than {size}, and its StorageClass '{class}' does not allow volume expansion"
        )
    })
}
