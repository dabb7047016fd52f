//! PVCs: their owner references, size and StorageClass.
//!
//! A PVC is expanded while its member runs, if its StorageClass allows that. For a smaller size or another StorageClass
//! the member is replaced (see `repair.rs`). A PVC that is still Pending is recreated (see `create.rs`).

use std::time::Duration;

use contract::room::Transfer;
use crds::{
    cluster::{RepairMode, RetainPolicy},
    quantity,
    replication::SiteRole,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use crate::{
    message::ConditionReason,
    observed::member::{ObservedMember, Volume},
    time::saturating_add,
};

use super::{
    Facts, Step, Verdict, VolumeStep, WalStep, alarms::quota_too_small,
    conflicts::resolve_conflicts, deferred, quorum, wal,
};

/// How long a volume expansion may take before it is reported as stalled.
const EXPANSION_TIMEOUT: Duration = Duration::from_secs(600);

/// A member's data PVC or WAL PVC, with the size and StorageClass that the spec sets for it.
pub(super) struct MemberPvc<'a> {
    member: i64,
    is_wal: bool,
    pub volume: &'a Volume,
    name: String,
    size: Quantity,
    class: Option<String>,
}

impl<'a> MemberPvc<'a> {
    /// A member's data PVC, then its WAL PVC if that exists.
    pub fn of_member(
        facts: &Facts<'_>,
        member: i64,
        data_volume: &'a Volume,
    ) -> impl Iterator<Item = Self> + use<'a> {
        let names = &facts.observed.names;
        let storage = &facts.observed.spec.storage;
        let wal = data_volume.wal_volume().map(|volume| {
            let spec = storage.wal.clone().unwrap_or_default();
            Self {
                member,
                is_wal: true,
                volume,
                name: names.wal_volume(member),
                size: spec.size,
                class: spec.storage_class_name,
            }
        });
        let data_pvc = Self {
            member,
            is_wal: false,
            volume: data_volume,
            name: names.member(member),
            size: storage.size.clone(),
            class: storage.storage_class_name.clone(),
        };
        std::iter::once(data_pvc).chain(wal)
    }

    fn desired_bytes(&self) -> u64 {
        quantity::bytes(&self.size).unwrap_or_default()
    }

    /// Whether the PVC is Pending and differs from the spec. It may have a StorageClass that does not exist, or a size
    /// that cannot be provisioned.
    pub fn needs_recreation(&self) -> bool {
        let volume = self.volume;
        volume.pending
            && (volume.spec_class != self.class || volume.requested_bytes != self.desired_bytes())
    }

    /// The step that deletes the PVC.
    pub fn delete_step(&self) -> Step {
        let member = self.member;
        let volume = self.volume.preconditions.clone();
        if self.is_wal {
            Step::Wal(member, WalStep::Delete(volume))
        } else {
            Step::Volume(VolumeStep::DeleteVolume { member, volume })
        }
    }

    /// The step that expands the PVC to its size in the spec, if that is due and possible.
    fn expand_step(&self, facts: &Facts<'_>) -> Option<Step> {
        let is_in_spec = !self.is_wal || facts.observed.spec.storage.wal.is_some();
        let is_bound_and_wanted = is_in_spec && !self.volume.pending && !self.volume.deleting;
        let is_too_small = self.volume.bytes() < self.desired_bytes();
        (is_bound_and_wanted && is_too_small && can_expand(facts, self.volume)).then(|| {
            let member = self.member;
            let volume = self.volume.preconditions.clone();
            if self.is_wal {
                Step::Wal(member, WalStep::Grow(volume))
            } else {
                Step::Volume(VolumeStep::GrowVolume { member, volume })
            }
        })
    }

    /// Why the PVC must be replaced to match the spec, if it must.
    fn replacement_reason(&self, facts: &Facts<'_>) -> Option<String> {
        let pvc = &self.name;
        let size = &self.size.0;
        let class = self.volume.class.as_deref().unwrap_or_default();
        if let Some(desired) = self.class.as_ref().filter(|desired| *desired != class) {
            return Some(format!(
                "the PVC {pvc} has the StorageClass '{class}', but the spec sets '{desired}'"
            ));
        }
        // A data PVC is replaced by a smaller one only if the database fits into that.
        let is_reduced = is_size_reduced(self.volume, self.desired_bytes());
        if is_reduced && (self.is_wal || self.desired_bytes() >= min_volume_bytes(facts)) {
            let field = if self.is_wal { "wal.size" } else { "size" };
            return Some(format!(
                "the PVC {pvc} is larger than spec.storage.{field} ({size})"
            ));
        }
        let cannot_expand =
            self.volume.bytes() < self.desired_bytes() && !can_expand(facts, self.volume);
        cannot_expand.then(|| {
            format!(
                "the PVC {pvc} is smaller than {size}, and its StorageClass '{class}' does not allow volume expansion"
            )
        })
    }
}

fn desired_bytes(facts: &Facts<'_>) -> u64 {
    quantity::bytes(&facts.observed.spec.storage.size).unwrap_or_default()
}

/// All PVCs that are not terminating, including retired ones.
fn all_volumes<'a>(facts: &Facts<'a>) -> impl Iterator<Item = (i64, &'a Volume)> {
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
    let owned = facts.observed.spec.storage.retain.on_delete == RetainPolicy::Delete;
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
pub(super) fn retention_steps(facts: &Facts<'_>) -> impl Iterator<Item = Step> {
    let should_retain = facts.observed.spec.storage.retain.on_delete == RetainPolicy::Retain;
    owner_steps(facts).filter(move |_| should_retain)
}

/// Steps that expand PVCs to their sizes in the spec.
fn expansion_steps(facts: &Facts<'_>) -> impl Iterator<Item = Step> {
    let used = all_volumes(facts).filter(|(_, volume)| volume.retired_by.is_none());
    let pvcs = used.flat_map(|(member, volume)| MemberPvc::of_member(facts, member, volume));
    pvcs.filter_map(|pvc| pvc.expand_step(facts))
}

/// Steps for the owner references of data PVCs and WAL PVCs.
fn all_owner_steps(facts: &Facts<'_>) -> impl Iterator<Item = Step> {
    owner_steps(facts).chain(wal::adoption_steps(all_volumes(facts)))
}

/// Whether all PVCs that the spec retains would survive the deletion of the cluster.
pub fn are_volumes_retained(facts: &Facts<'_>) -> bool {
    retention_steps(facts).next().is_none()
}

/// All steps that are due for the PVCs' owner references and sizes.
pub(super) fn volume_steps(facts: &Facts<'_>) -> impl Iterator<Item = Step> {
    all_owner_steps(facts).chain(expansion_steps(facts))
}

/// Removes the owner references of PVCs that the spec retains.
pub(super) fn keep_volumes(facts: &Facts<'_>) -> Option<Verdict> {
    owner_verdict(deferred::first_not_deferred(facts, retention_steps(facts))?)
}

/// Adds or removes the PVCs' owner references, as the spec says.
pub(super) fn set_volume_owners(facts: &Facts<'_>) -> Option<Verdict> {
    owner_verdict(deferred::first_not_deferred(facts, all_owner_steps(facts))?)
}

fn owner_verdict(step: Step) -> Option<Verdict> {
    let message = "updating the owner references of the PVCs";
    Some(Verdict::working(step, "Arranging", message))
}

/// Expands PVCs.
pub(super) fn grow_volumes(facts: &Facts<'_>) -> Option<Verdict> {
    let step = deferred::first_not_deferred(facts, expansion_steps(facts))?;
    let pvc = match step {
        Step::Volume(VolumeStep::GrowVolume { member, .. }) => facts.observed.names.member(member),
        Step::Wal(member, _) => facts.observed.names.wal_volume(member),
        _ => return None,
    };
    let message = format!("expanding the PVC {pvc}");
    Some(Verdict::working(step, "GrowingStorage", message))
}

/// Reports a volume size or quota in the spec that the databases do not fit into. No pod or PVC is created meanwhile.
pub(super) fn sizes_too_small(facts: &Facts<'_>) -> Option<ConditionReason> {
    volume_too_small(facts).or_else(|| quota_too_small(facts))
}

/// Reports a reduced `spec.storage.size` that the data does not fit into.
fn volume_too_small(facts: &Facts<'_>) -> Option<ConditionReason> {
    let mut volumes = facts
        .voter_numbers()
        .filter_map(|number| volume_of(facts, number));
    let is_reduced = volumes.any(|volume| is_size_reduced(volume, desired_bytes(facts)));
    (is_reduced && desired_bytes(facts) < min_volume_bytes(facts)).then(|| {
        let message = format!(
            "spec.storage.size is {}, but the members' databases need at least {}, so no volume is made smaller. \
             Increase it, or delete keys and defragment the members first",
            facts.observed.spec.storage.size.0,
            quantity::format_rounded(min_volume_bytes(facts))
        );
        ConditionReason::new("StorageTooSmall", message)
    })
}

fn volume_of<'a>(facts: &Facts<'a>, number: i64) -> Option<&'a Volume> {
    facts.observed.members.get(&number)?.volume.as_ref()
}

/// Whether the PVC's StorageClass allows volume expansion.
fn can_expand(facts: &Facts<'_>, volume: &Volume) -> bool {
    let class = volume.class.as_deref().unwrap_or_default();
    // An operator that watches single namespaces may not read StorageClasses. It tries, and the API server decides.
    facts
        .observed
        .expandable_classes
        .get(class)
        .copied()
        .unwrap_or(!facts.observed.settings.watches_all_namespaces)
}

/// Reports a volume that is still smaller than its PVC requests. The API server accepts an expansion even if no driver
/// performs it.
pub(super) fn stalled_resize(facts: &Facts<'_>) -> Option<ConditionReason> {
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
        "the resize of PVC {pvc} to {} stalled; its volume still has {}: {}. See 'kubectl -n {} describe pvc \
         {pvc}'",
        quantity::format_rounded(volume.requested_bytes),
        quantity::format_rounded(volume.capacity?),
        cause.unwrap_or("no reason is reported"),
        facts.observed.names.namespace,
    );
    Some(ConditionReason::new("DiskNotGrown", message))
}

/// Whether the spec's size is below the one that it had when the PVC was created or expanded. The PVC's actual size is
/// not compared, so that one which a user expanded directly is left as it is.
fn is_size_reduced(volume: &Volume, desired_bytes: u64) -> bool {
    volume.size.is_some_and(|size| size > desired_bytes)
}

/// The minimum size of a volume for the largest database of the cluster, in bytes.
fn min_volume_bytes(facts: &Facts<'_>) -> u64 {
    let sizes = facts
        .voter_numbers()
        .filter_map(|voter| Some(facts.status_of(voter)?.db_size));
    contract::room::min_disk_bytes(sizes.max().unwrap_or_default(), snapshot_transfer(facts))
}

/// The form in which members of this cluster receive a snapshot. Engine files are used only if all voters support them,
/// which they show by reporting `snapshot_room`.
fn snapshot_transfer(facts: &Facts<'_>) -> Transfer {
    let mut responses = facts
        .voter_numbers()
        .filter_map(|voter| facts.status_of(voter));
    if responses.all(|response| response.snapshot_room.is_some()) {
        Transfer::EngineFiles
    } else {
        Transfer::Database
    }
}

/// Reports a member whose volume has too little free space for the snapshot that it would need after falling behind.
pub(super) fn snapshot_does_not_fit(facts: &Facts<'_>) -> Option<ConditionReason> {
    let (number, room) = facts.voter_numbers().find_map(|voter| {
        let room = facts.status_of(voter)?.snapshot_room?;
        (room.free < room.needed).then_some((voter, room))
    })?;
    let message = format!(
        "the volume of {} has less free space than the {} that a snapshot of another member needs, so the member could \
         not catch up after an outage. Set spec.storage.size to at least {}",
        facts.observed.names.member(number),
        quantity::format_rounded(room.needed),
        quantity::format_rounded(min_volume_bytes(facts)),
    );
    Some(ConditionReason::new("SnapshotDoesNotFit", message))
}

/// Why a member needs new PVCs to match the spec, if it does.
pub(super) fn volume_mismatch(facts: &Facts<'_>, number: i64) -> Option<String> {
    let volume = volume_of(facts, number).filter(|volume| !volume.deleting)?;
    wal::layout_mismatch(facts, number, volume).or_else(|| {
        MemberPvc::of_member(facts, number, volume).find_map(|pvc| pvc.replacement_reason(facts))
    })
}

/// Reports that a majority depends on deleted volumes, which exist only as long as their pods do.
pub(super) fn terminating_volumes(facts: &Facts<'_>) -> Option<ConditionReason> {
    let observed = facts.observed;
    let mut members = facts.full_members();
    if members.is_empty() {
        members = facts.members_with_run_record();
    }
    let is_terminating = |number: &i64| {
        observed
            .members
            .get(number)
            .is_some_and(ObservedMember::holds_deleted_volume)
    };
    let terminating: Vec<i64> = members.iter().copied().filter(is_terminating).collect();
    let intact = members
        .iter()
        .filter(|number| !facts.has_lost_data(**number));
    if observed.deleting || terminating.is_empty() || intact.count() >= quorum(members.len()) {
        return None;
    }
    let rescue = if matches!(
        observed.site_role(),
        SiteRole::Fenced | SiteRole::Superseded
    ) || resolve_conflicts(facts).is_some()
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
    Some(ConditionReason::new("VolumesTerminating", message))
}
