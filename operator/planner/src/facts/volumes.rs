//! How the members' PVCs compare with the spec, and whether the data fits into them.
//!
//! A PVC is expanded while its member runs, if its StorageClass allows that. For a smaller size or another StorageClass
//! the member is replaced. A PVC that is still Pending is recreated.
//!
//! Annotations record the size and StorageClass that the spec asked for. What an admission policy made of them counts as
//! applied: a new PVC would be changed in the same way.
//!
//! An annotation of the data PVC records whether the member has a second PVC for its write-ahead log. That never
//! changes: to add or remove it, the member is replaced. A member that loses either PVC has lost its data.

use contract::backup::BaseInfo;
use crds::{cluster::RetainPolicy, quantity};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use crate::{
    facts::{
        Facts,
        members::{live_stateful_set, may_have_data},
        quorum,
        sites::is_standby,
    },
    message::{Reason, remedy::Remedy, stall::Stall},
    observed::member::{ObservedMember, Volume},
};

/// etcd's default quota, in bytes.
pub(crate) const DEFAULT_QUOTA: u64 = 2 << 30;

/// A member's data PVC or WAL PVC, with the size and StorageClass that the spec sets for it.
pub(crate) struct MemberPvc<'a> {
    pub member: i64,
    pub is_wal: bool,
    pub volume: &'a Volume,
    pub name: String,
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
            && (volume.spec_class != self.class
                || volume.size.unwrap_or(volume.requested_bytes) != self.desired_bytes())
    }

    fn is_too_small(&self) -> bool {
        self.volume.bytes() < self.desired_bytes() && self.volume.size != Some(self.desired_bytes())
    }

    /// Whether the PVC is to be expanded to its size in the spec, and can be.
    pub fn needs_expansion(&self, facts: &Facts<'_>) -> bool {
        let is_in_spec = !self.is_wal || facts.observed.spec.storage.wal.is_some();
        let is_bound_and_wanted = is_in_spec && !self.volume.pending && !self.volume.deleting;
        is_bound_and_wanted && self.is_too_small() && can_expand(facts, self.volume)
    }

    /// Why the PVC must be replaced to match the spec, if it must.
    fn replacement_reason(&self, facts: &Facts<'_>) -> Option<String> {
        let pvc = &self.name;
        let size = &self.size.0;
        let class = self.volume.class.as_deref().unwrap_or_default();
        if let Some(desired) = self.class.as_ref().filter(|desired| *desired != class)
            && self.volume.spec_class != self.class
        {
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
        let cannot_expand = self.is_too_small() && !can_expand(facts, self.volume);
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

/// Reports a volume size or quota in the spec that the databases do not fit into. No pod or PVC is created meanwhile.
pub(crate) fn sizes_too_small(facts: &Facts<'_>) -> Option<Stall> {
    volume_too_small(facts).or_else(|| quota_too_small(facts))
}

/// Reports a reduced `spec.storage.size` that the data does not fit into.
fn volume_too_small(facts: &Facts<'_>) -> Option<Stall> {
    let mut volumes = facts
        .voter_numbers()
        .filter_map(|number| volume_of(facts, number));
    let is_reduced = volumes.any(|volume| is_size_reduced(volume, desired_bytes(facts)));
    (is_reduced && desired_bytes(facts) < min_volume_bytes(facts)).then(|| {
        let message = format!(
            "spec.storage.size is {}, but the members' databases need at least {}, so no volume is made smaller",
            facts.observed.spec.storage.size.0,
            quantity::format_rounded(min_volume_bytes(facts))
        );
        too_small(Reason::StorageTooSmall, message, "spec.storage.size")
    })
}

fn too_small(reason: Reason, cause: String, field: &'static str) -> Stall {
    Stall::new(reason, cause, Remedy::Increase(field))
        .or(Remedy::DeleteKeys)
        .note("After deleting keys, defragment the members")
}

/// Whether the spec asks for a larger volume than this member has.
pub(crate) fn is_larger_volume_due(facts: &Facts<'_>, number: i64) -> bool {
    volume_of(facts, number).is_some_and(|volume| {
        volume.capacity.unwrap_or(volume.requested_bytes) < desired_bytes(facts)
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

/// Whether the spec's size is below the one that it had when the PVC was created or expanded. The PVC's actual size is
/// not compared, so that one which a user expanded directly is left as it is.
fn is_size_reduced(volume: &Volume, desired_bytes: u64) -> bool {
    volume.size.is_some_and(|size| size > desired_bytes)
}

/// The minimum size of a volume for the largest database of the cluster, in bytes.
pub(crate) fn min_volume_bytes(facts: &Facts<'_>) -> u64 {
    let sizes = facts
        .voter_numbers()
        .filter_map(|voter| Some(facts.status_of(voter)?.db_size));
    contract::room::min_disk_bytes(sizes.max().unwrap_or_default())
}

/// Why a member needs new PVCs to match the spec, if it does.
pub(crate) fn volume_mismatch(facts: &Facts<'_>, number: i64) -> Option<String> {
    let volume = volume_of(facts, number).filter(|volume| !volume.deleting)?;
    layout_mismatch(facts, number, volume).or_else(|| {
        MemberPvc::of_member(facts, number, volume).find_map(|pvc| pvc.replacement_reason(facts))
    })
}

/// The members whose PVCs are deleted, and exist only as long as their pods do. Empty unless a majority depends on them.
pub(crate) fn needed_deleted_volumes(facts: &Facts<'_>) -> Vec<i64> {
    let observed = facts.observed;
    let mut members = facts.full_members();
    if members.is_empty() {
        members = facts.members_with_run_record();
    }
    let intact = members
        .iter()
        .filter(|number| !facts.has_lost_data(**number));
    if observed.deleting || intact.count() >= quorum(members.len()) {
        return Vec::new();
    }
    members.retain(|number| {
        observed
            .members
            .get(number)
            .is_some_and(ObservedMember::holds_deleted_volume)
    });
    members
}

pub(crate) fn depends_on_deleted_volumes(facts: &Facts<'_>) -> bool {
    !needed_deleted_volumes(facts).is_empty()
}

/// Why a member must be replaced to get or lose a WAL PVC, if it must.
fn layout_mismatch(facts: &Facts<'_>, number: i64, data: &Volume) -> Option<String> {
    let member = facts.observed.names.member(number);
    match (&data.wal, &facts.observed.spec.storage.wal) {
        (None, Some(_)) => Some(format!(
            "{member} has no PVC for its WAL, but spec.storage.wal is set"
        )),
        (Some(_), None) => Some(format!(
            "{member} has a PVC for its WAL, but spec.storage.wal is not set"
        )),
        _ => None,
    }
}

/// Reports a reduced quota that the databases already exceed. No pod is created with it, because the first such member
/// would block all writes.
pub(crate) fn quota_too_small(facts: &Facts<'_>) -> Option<Stall> {
    let observed = facts.observed;
    let quota = observed
        .spec
        .etcd
        .quota_backend_bytes
        .as_ref()
        .and_then(quantity::bytes)
        .unwrap_or(DEFAULT_QUOTA);

    // Only a reduced quota is refused here. A database that has outgrown an unchanged quota raises the NOSPACE alarm.
    let mut sets = observed
        .members
        .values()
        .filter_map(|member| member.stateful_set.as_ref());
    if !sets.any(|set| set.quota.unwrap_or(DEFAULT_QUOTA) > quota) {
        return None;
    }
    let members = observed.members.keys();
    let sizes = members.filter_map(|number| Some(facts.status_of(*number)?.db_size));
    // A member that ran out of memory reports no size, but must not restart with that quota either.
    let size_in_status = || quantity::bytes(&Quantity(observed.status.db_size.clone()?));
    let largest = sizes.max().or_else(size_in_status)?;
    (largest >= quota).then(|| {
        let message = format!(
            "spec.etcd.quotaBackendBytes is {}, but the members' databases have {}: writes would be refused, so the \
             change is not rolled out",
            quantity::format_rounded(quota),
            quantity::format_rounded(largest),
        );
        too_small(Reason::QuotaTooSmall, message, "spec.etcd.quotaBackendBytes")
    })
}

/// Whether the PVCs are deleted with the cluster. With `spec.backup.beforeDeletion` they are only once that base is
/// taken, because a deletion in the foreground removes what the cluster owns without waiting for its finalizers.
pub(crate) fn are_volumes_expendable(facts: &Facts<'_>) -> bool {
    let observed = facts.observed;
    let mut sets = observed.members.values().filter_map(live_stateful_set);
    let is_orphaning = observed
        .backups
        .finalizers
        .iter()
        .any(|name| name == "orphan")
        || !observed.foreign.is_empty()
        || sets.any(|set| set.is_orphaned);
    // The deletion of the CRD passes no admission policy.
    let is_retained = observed.spec.storage.retain.on_delete != RetainPolicy::Delete
        || observed.spec.deletion_protection;
    !(is_retained || (observed.deleting && is_orphaning) || lacks_final_base(facts))
}

/// Whether `spec.backup.beforeDeletion` asks for a base that is not in the archive yet.
pub(crate) fn lacks_final_base(facts: &Facts<'_>) -> bool {
    let observed = facts.observed;
    let task = observed
        .backups
        .tasks
        .get(&observed.names.final_backup_pod());
    let is_taken =
        task.is_some_and(|task| matches!(task.result::<BaseInfo>(observed.now), Some(Ok(_))));
    // A standby has only a copy, and a cluster that was never founded has nothing.
    let has_nothing_to_save = is_standby(facts)
        || (facts.cluster_id.is_none() && !observed.members.values().any(may_have_data));
    observed.spec.needs_final_base() && !(observed.deleting && (is_taken || has_nothing_to_save))
}
