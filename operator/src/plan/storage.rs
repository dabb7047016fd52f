//! Claims: who they go with, their size and class.
//!
//! A claim grows while its member runs, where its class allows that. For a smaller disk, or one of another
//! class, its member is replaced (see `repair.rs`). One to which no disk has come yet is made anew (see
//! `begin.rs`).

use std::time::Duration;

use crds::{cluster::RetainPolicy, quantity};

use record::room::Transfer;

use crate::observe::Volume;

use super::{Because, Facts, Step, Verdict, alarms::tight, later, operation::after};

/// How long a disk may take to grow before somebody is told.
const GROWTH: Duration = Duration::from_secs(600);

fn wanted(facts: &Facts<'_>) -> u64 {
    quantity::bytes(&facts.seen.spec.storage.size).unwrap_or_default()
}

/// All claims that are not being deleted, also those whose members have left.
fn all<'a>(facts: &Facts<'a>) -> impl Iterator<Item = (i64, &'a Volume)> {
    let seen = facts.seen;
    let members = seen.members.iter();
    let used = members.filter_map(|(member, seen)| Some((*member, seen.volume.as_ref()?)));
    let retired = seen.retired.iter();
    let all = used.chain(retired.map(|(member, volume)| (*member, volume)));
    all.filter(|(_, volume)| !volume.deleting)
}

/// Claims that go with the cluster and are to outlive it, or the other way round, as steps that change that.
fn misowned(facts: &Facts<'_>) -> impl Iterator<Item = Step> {
    let owned = facts.seen.spec.storage.retain.on_delete == RetainPolicy::Delete;
    let theirs = all(facts).filter(move |(_, volume)| volume.owned != owned);
    theirs.map(move |(member, volume)| Step::OwnVolume {
        member,
        owned,
        volume: volume.target.clone(),
    })
}

/// Claims that would be deleted with the cluster although the spec keeps them.
pub(super) fn endangered(facts: &Facts<'_>) -> impl Iterator<Item = Step> {
    let kept = facts.seen.spec.storage.retain.on_delete == RetainPolicy::Retain;
    misowned(facts).filter(move |_| kept)
}

/// Claims that are to grow, as steps that let them.
fn small(facts: &Facts<'_>) -> impl Iterator<Item = Step> {
    let small = all(facts).filter(|(_, volume)| {
        let used = volume.retired_by.is_none() && !volume.pending;
        used && volume.bytes() < wanted(facts) && can_grow(facts, volume)
    });
    small.map(|(member, volume)| Step::GrowVolume {
        member,
        volume: volume.target.clone(),
    })
}

/// Whether no claim would be deleted with the cluster that the spec keeps.
pub fn keeps(facts: &Facts<'_>) -> bool {
    endangered(facts).next().is_none()
}

/// What is to change of claims: who they go with, and their size.
pub(super) fn claims(facts: &Facts<'_>) -> impl Iterator<Item = Step> {
    misowned(facts).chain(small(facts))
}

/// Keeps claims that the spec keeps.
pub(super) fn keep_volumes(facts: &Facts<'_>) -> Option<Verdict> {
    arrange(later::first(facts, endangered(facts))?)
}

/// Lets claims go with the cluster, or stay, as the spec says.
pub(super) fn set_volume_owners(facts: &Facts<'_>) -> Option<Verdict> {
    arrange(later::first(facts, misowned(facts))?)
}

fn arrange(step: Step) -> Option<Verdict> {
    let message = "updating the owner references of the PVCs";
    Some(Verdict::working(step, "Arranging", message))
}

/// Lets claims grow.
pub(super) fn grow_volumes(facts: &Facts<'_>) -> Option<Verdict> {
    let step = later::first(facts, small(facts))?;
    let Step::GrowVolume { member, .. } = step else {
        return None;
    };
    let claim = facts.seen.names.member(member);
    let message = format!("expanding the PVC {claim}");
    Some(Verdict::working(step, "GrowingStorage", message))
}

/// A disk or a quota that the databases do not fit into: nobody gets it, whatever a new pod or disk would be for.
pub(super) fn cramped(facts: &Facts<'_>) -> Option<Because> {
    too_small(facts).or_else(|| tight(facts))
}

/// Refuses a size that the data do not fit into.
fn too_small(facts: &Facts<'_>) -> Option<Because> {
    let mut disks = facts.voting().filter_map(|number| volume_of(facts, number));
    let shrinks = disks.any(|volume| shrinks(facts, volume));
    (shrinks && wanted(facts) < needed(facts)).then(|| {
        let message = format!(
            "spec.storage.size is {}, but the members' databases need at least {}, so no volume is made smaller. \
             Increase it, or delete keys and defragment the members first",
            facts.seen.spec.storage.size.0,
            quantity::rounded(needed(facts))
        );
        Because::new("StorageTooSmall", message)
    })
}

fn volume_of<'a>(facts: &Facts<'a>, number: i64) -> Option<&'a Volume> {
    facts.seen.members.get(&number)?.volume.as_ref()
}

fn can_grow(facts: &Facts<'_>, volume: &Volume) -> bool {
    let class = volume.class.as_deref().unwrap_or_default();
    // Who may not look at classes asks the API server, which knows.
    let grows = facts.seen.classes.get(class).copied();
    grows.unwrap_or(!facts.seen.settings.everywhere)
}

/// A disk that has not become as large as its claim says: the API server takes a request that nobody may
/// carry out.
pub(super) fn ungrown(facts: &Facts<'_>) -> Option<Because> {
    let members = facts.seen.members.iter();
    let mut volumes = members.filter_map(|(number, seen)| Some((*number, seen.volume.as_ref()?)));
    let (number, volume) = volumes.find(|(_, volume)| {
        let small = volume
            .capacity
            .is_some_and(|capacity| capacity < volume.asked);
        let asked = volume.grown.map(|grown| after(grown, GROWTH));
        small && asked.is_some_and(|until| until <= facts.seen.now)
    })?;
    let claim = facts.seen.names.member(number);
    let why = volume.resizing.as_deref();
    let message = format!(
        "the resize of PVC {claim} to {} stalled; its volume still has {}: {}. See 'kubectl -n {} describe pvc \
         {claim}'",
        quantity::rounded(volume.asked),
        quantity::rounded(volume.capacity?),
        why.unwrap_or("no reason is reported"),
        facts.seen.names.namespace,
    );
    Some(Because::new("DiskNotGrown", message))
}

/// Whether the spec asks for less than it did. What somebody else let grow stays as it is.
fn shrinks(facts: &Facts<'_>, volume: &Volume) -> bool {
    volume.size.is_some_and(|size| size > wanted(facts))
}

/// What a disk must hold.
fn needed(facts: &Facts<'_>) -> u64 {
    let sizes = facts
        .voting()
        .filter_map(|voter| Some(facts.answer(voter)?.db_size));
    record::room::of_disk(sizes.max().unwrap_or_default(), transfer(facts))
}

/// How a member of this cluster receives a snapshot. All members have to send and take engine files.
fn transfer(facts: &Facts<'_>) -> Transfer {
    let mut answers = facts.voting().filter_map(|voter| facts.answer(voter));
    if answers.all(|answer| answer.snapshot_room.is_some()) {
        Transfer::EngineFiles
    } else {
        Transfer::Database
    }
}

/// A member whose volume has too little free space for a snapshot. It needs one when it falls behind.
pub(super) fn snapshot_does_not_fit(facts: &Facts<'_>) -> Option<Because> {
    let (number, room) = facts.voting().find_map(|voter| {
        let room = facts.answer(voter)?.snapshot_room?;
        (room.free < room.needed).then_some((voter, room))
    })?;
    let message = format!(
        "the volume of {} has less free space than the {} that a snapshot of another member needs, so the member could \
         not catch up after an outage. Set spec.storage.size to at least {}",
        facts.seen.names.member(number),
        quantity::rounded(room.needed),
        quantity::rounded(needed(facts)),
    );
    Some(Because::new("SnapshotDoesNotFit", message))
}

/// Whether the spec asks for another disk than a claim does to which none has come. It may name a class that
/// there is not, or a size that nobody has.
pub(super) fn is_outdated(facts: &Facts<'_>, volume: &Volume) -> bool {
    let class = &facts.seen.spec.storage.storage_class_name;
    volume.pending && (volume.named != *class || volume.asked != wanted(facts))
}

/// Why a member needs another disk than it has.
pub(super) fn misfit(facts: &Facts<'_>, number: i64) -> Option<String> {
    let volume = volume_of(facts, number).filter(|volume| !volume.deleting)?;
    let storage = &facts.seen.spec.storage;
    let claim = facts.seen.names.member(number);
    let class = volume.class.as_deref().unwrap_or_default();
    if let Some(wanted) = &storage.storage_class_name
        && wanted != class
    {
        return Some(format!(
            "the PVC {claim} has the StorageClass '{class}', but the spec sets '{wanted}'"
        ));
    }
    let size = &storage.size.0;
    if shrinks(facts, volume) && wanted(facts) >= needed(facts) {
        return Some(format!(
            "the PVC {claim} is larger than spec.storage.size ({size})"
        ));
    }
    let stuck = volume.bytes() < wanted(facts) && !can_grow(facts, volume);
    stuck.then(|| {
        format!(
            "the PVC {claim} is smaller than {size}, and its StorageClass '{class}' does not allow volume expansion"
        )
    })
}
