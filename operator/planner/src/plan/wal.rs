//! The second PVC of a member, for its write-ahead log: `spec.storage.wal`.
//!
//! An annotation of the data PVC records whether the member has one. That never changes: to add or remove it, the
//! member is replaced. The data PVC owns the WAL PVC, so Kubernetes keeps and deletes the two together, and the rules
//! for retention know only the data PVC. A member that loses either has lost its data.

use crate::observed::member::{Volume, Wal};

use super::{Facts, Step, WalStep};

/// The step that is due before a pod can first mount a new member's volumes, if any.
pub(super) fn create_volume(member: i64, data: &Volume) -> Option<Step> {
    match data.wal.as_ref()? {
        Wal::Missing if !data.deleting => Some(Step::Wal(
            member,
            WalStep::Create(data.preconditions.uid.clone()),
        )),
        Wal::Present(wal) if !wal.deleting => None,
        // An old PVC must be gone first, because the new one needs the same name.
        Wal::Missing | Wal::Stale | Wal::Present(_) => Some(Step::Wait),
    }
}

/// Steps for WAL PVCs that have the labels of an earlier cluster, or no owner. Backup tools drop owner references.
pub(super) fn adoption_steps<'a>(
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

/// Why a member must be replaced to get or lose a WAL PVC, if it must.
pub(super) fn layout_mismatch(facts: &Facts<'_>, number: i64, data: &Volume) -> Option<String> {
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
