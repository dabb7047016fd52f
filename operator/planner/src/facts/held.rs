//! Which settings a new pod gets while an update is held back. Otherwise a replacement, a restore or the archiver would
//! go around the pause, the maintenance window, the canary and a halt.

use crds::{
    EtcdClusterSpec, EtcdClusterStatus,
    cluster::{EtcdSettings, Image, PodSettings},
};
use serde::{Deserialize, Serialize};

use super::{
    Facts,
    members::{are_all_ready, leaving_member, live_stateful_set},
    updates::{outdated_members, update_hold_reason},
};

/// What a pod is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PodKind {
    /// A new member, or a pod that prepares its volume. It has the new settings unless the spec holds them back.
    Member,
    /// The archiver, or a task. It gets the new settings after all members.
    Backup,
}

/// The content of `status.appliedSettings`.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Applied {
    version: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    image: Option<Image>,
    etcd: EtcdSettings,
    pod: PodSettings,
}

/// Records the settings while all members are ready with them.
pub(crate) fn record_applied_settings(facts: &Facts<'_>, status: &mut EtcdClusterStatus) {
    let spec = &facts.observed.spec;
    if are_all_ready(facts) && outdated_members(facts).is_empty() {
        let applied = Applied {
            version: facts.observed.version(),
            image: spec.image.clone(),
            etcd: spec.etcd.clone(),
            pod: spec.pod.clone(),
        };
        status.applied_settings = serde_json::to_string(&applied).ok();
    }
}

/// The spec for a new pod, with its version, if that is not the cluster's spec.
pub fn held_spec(facts: &Facts<'_>, kind: PodKind) -> Option<EtcdClusterSpec> {
    let observed = facts.observed;
    let held = held_settings(facts, kind);
    let Some(repository) = held_repository(facts).filter(|_| kind == PodKind::Backup) else {
        return held;
    };
    let mut spec = held.unwrap_or_else(|| EtcdClusterSpec {
        version: Some(observed.version()),
        ..observed.spec.clone()
    });
    let image = spec.image.get_or_insert_default();
    image.repository.get_or_insert_with(|| repository.clone());
    Some(spec)
}

/// The repository that pods for backups keep, until all members have the pods of this operator. Its default image may
/// not exist. An archiver that cannot pull its own image has nothing to lose.
fn held_repository<'a>(facts: &Facts<'a>) -> Option<&'a String> {
    let observed = facts.observed;
    let sets = observed.members.values().filter_map(live_stateful_set);
    let older = sets
        .filter(|set| set.template.full_hash != observed.template.full_hash)
        .min_by_key(|set| {
            (
                set.is_edited(),
                set.template.spec_hash == observed.template.spec_hash,
            )
        })?;
    let backups = &observed.backups;
    let of_members = older.repository.as_ref().filter(|_| !older.is_edited());
    backups
        .archiver_repository
        .as_ref()
        .or(of_members)
        .filter(|_| !backups.lacks_image)
}

fn held_settings(facts: &Facts<'_>, kind: PodKind) -> Option<EtcdClusterSpec> {
    let observed = facts.observed;
    // Only StatefulSets and the status count here, because the archiver is compared before members are queried.
    let sets = || {
        let members = observed.members.iter();
        members.filter_map(|(number, member)| Some((*number, &live_stateful_set(member)?.template)))
    };
    let mut spec_hashes = sets().map(|(_, template)| &template.spec_hash).peekable();
    let is_applied = spec_hashes.peek().is_some()
        && spec_hashes.all(|hash| *hash == observed.template.spec_hash);
    if is_applied || (kind == PodKind::Member && !is_update_held(facts)) {
        return None;
    }

    // Once all that stay have the new version, the cluster may no longer admit the old one.
    let applied: Applied = serde_json::from_str(observed.status.applied_settings.as_ref()?).ok()?;
    let mut staying = sets()
        .filter(|(number, _)| Some(*number) != leaving_member(&observed.status))
        .peekable();
    let is_admitted = staying.peek().is_none()
        || staying.any(|(_, template)| template.version == applied.version);
    is_admitted.then(|| EtcdClusterSpec {
        version: Some(applied.version),
        image: applied.image,
        etcd: applied.etcd,
        pod: applied.pod,
        ..observed.spec.clone()
    })
}

/// The rolling update chooses the canary, so no new member may become one.
fn is_update_held(facts: &Facts<'_>) -> bool {
    let observed = facts.observed;
    let canary = &observed.spec.update.canary;
    observed.spec.update.paused
        || canary.pause_after_canary
        || !canary.soak_time().is_zero()
        || observed.status.halted.is_some()
        || update_hold_reason(facts, &outdated_members(facts)).is_some()
}
