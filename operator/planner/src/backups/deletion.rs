//! The last base before a cluster is deleted: `spec.backup.beforeDeletion`.

use crate::message::Reason;
use std::time::Duration;

use contract::backup::BaseInfo;

use crate::{
    facts::{Facts, members::running_pod},
    names::FINAL_BACKUP_FINALIZER,
    step::{Step, backup::BackupStep, verdict::Verdict},
    time::saturating_add,
};

/// How long the deletion of a cluster waits for its last base backup.
const FINAL_BACKUP_TIMEOUT: Duration = Duration::from_secs(900);

fn needs_final_base(facts: &Facts<'_>) -> bool {
    facts
        .observed
        .spec
        .backup
        .as_ref()
        .is_some_and(|backup| backup.before_deletion)
}

fn has_finalizer(facts: &Facts<'_>) -> bool {
    facts
        .observed
        .backups
        .finalizers
        .iter()
        .any(|name| name == FINAL_BACKUP_FINALIZER)
}

/// Adds or removes the finalizer that delays the cluster's deletion until its last base backup is taken.
pub(crate) fn set_finalizer(facts: &Facts<'_>) -> Option<BackupStep> {
    let is_needed = needs_final_base(facts);
    (is_needed != has_finalizer(facts)).then_some(BackupStep::SetFinalizer(is_needed))
}

/// Takes a last base backup of a cluster that is being deleted. The finalizer is removed as soon as the backup has
/// ended or cannot succeed: in a terminating namespace the members stop, and new pods are refused.
pub(crate) fn back_up_before_deletion(facts: &Facts<'_>) -> Option<Verdict> {
    let observed = facts.observed;
    let deleted_at = observed.backups.deleted.filter(|_| has_finalizer(facts))?;
    let pod_name = observed.names.backup_pod("final");
    let task = observed.backups.tasks.get(&pod_name);
    let start = BackupStep::StartBackup(pod_name);
    let has_timed_out = saturating_add(deleted_at, FINAL_BACKUP_TIMEOUT) < observed.now;
    let are_members_stopped = observed
        .members
        .values()
        .all(|member| running_pod(member).is_none());
    let is_pod_refused = observed
        .deferred
        .get(start.name())
        .is_some_and(|failed| failed.refused.is_some());
    let has_result = task.is_some_and(|task| task.result::<BaseInfo>(observed.now).is_some());
    let can_remove_finalizer = !needs_final_base(facts)
        || has_timed_out
        || are_members_stopped
        || is_pod_refused
        || has_result;
    let step = match task {
        _ if can_remove_finalizer => BackupStep::SetFinalizer(false).into(),
        Some(_) => Step::Wait,
        None => start.into(),
    };
    let message = "taking a last base; set spec.backup.beforeDeletion to false to skip it";
    Some(Verdict::working(step, Reason::Deleting, message))
}
