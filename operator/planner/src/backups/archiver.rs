//! The archiver with its objects, and the order of all steps for backups.

use crds::quantity;

use crate::{
    backups::{
        copies::{list_completed_restores, mark_request},
        deletion::set_finalizer,
        origin::archive_check_pod_name,
        requests::{
            current_etcd_backup, request_pre_upgrade_backup, run_etcd_backup,
            sync_scheduled_backups, update_finished_backup,
        },
        restore::{awaits_bootstrap, current_task_pod_name, placement_pod_name},
        undo::{current_undo, run_undo},
    },
    facts::{Facts, proof::is_storing_last_entries, sites::is_standby},
    safety::allows,
    step::{Step, backup::BackupStep, deferred::first_not_deferred, verdict::Verdict},
};

/// Takes the most urgent backup step that is not deferred after a failure.
pub(crate) fn maintain_backups(facts: &Facts<'_>) -> Option<Verdict> {
    let steps = due_steps(facts)
        .map(Step::from)
        .filter(|step| allows(facts, step));
    first_not_deferred(facts, steps).map(Verdict::without_reason)
}

/// All steps that are due, the most urgent first.
pub(crate) fn due_steps(facts: &Facts<'_>) -> impl Iterator<Item = BackupStep> {
    let rules: &[fn(&Facts<'_>) -> Option<BackupStep>] = match facts.observed.backups.unreadable {
        // The backup objects could not be read, so only the finalizer of the EtcdCluster can be maintained.
        Some(_) => &[set_finalizer],
        None => &[
            set_finalizer,
            mark_request,
            list_completed_restores,
            maintain_network_policy,
            maintain_volume,
            maintain_archiver,
            request_pre_upgrade_backup,
            run_etcd_backup,
            run_undo,
            delete_unused_task,
            sync_scheduled_backups,
            update_finished_backup,
        ],
    };
    rules.iter().filter_map(|rule| rule(facts))
}

/// Writes or deletes the NetworkPolicy for backups and restores.
pub(crate) fn maintain_network_policy(facts: &Facts<'_>) -> Option<BackupStep> {
    let spec = &facts.observed.spec;
    let is_needed =
        spec.network_policy.enabled && (spec.backup.is_some() || awaits_bootstrap(facts));
    match &facts.observed.backups.policy {
        Some(policy) if !is_needed => Some(BackupStep::DeletePolicy(policy.preconditions.clone())),
        Some(policy) if policy.is_up_to_date => None,
        _ => is_needed.then_some(BackupStep::WritePolicy),
    }
}

/// Creates, recreates or expands the archive's PVC, if `spec.backup.volume` has a size.
pub(crate) fn maintain_volume(facts: &Facts<'_>) -> Option<BackupStep> {
    let spec = facts.observed.spec.backup.as_ref()?.volume.as_ref()?;
    let desired_size = spec.size.as_ref()?;
    let Some(volume) = &facts.observed.backups.volume else {
        return Some(BackupStep::CreateArchiveVolume);
    };
    let desired_bytes = quantity::bytes(desired_size)?;
    if volume.pending {
        // It may have a StorageClass that does not exist, or a size that cannot be provisioned.
        let has_other_class =
            volume.spec_class != spec.storage_class_name && volume.class != spec.storage_class_name;
        let has_other_size = volume.size.unwrap_or(volume.requested_bytes) != desired_bytes;
        return (!volume.deleting && (has_other_class || has_other_size))
            .then(|| BackupStep::DeleteArchiveVolume(volume.preconditions.clone()));
    }
    (volume.bytes() < desired_bytes)
        .then(|| BackupStep::ExpandArchiveVolume(volume.preconditions.clone()))
}

/// Whether everything exists that a pod needs to write to the archive.
pub(crate) fn can_write_archive(facts: &Facts<'_>) -> bool {
    let observed = facts.observed;
    observed.client_service.is_some()
        && observed.backups.missing_secret.is_none()
        && ((observed.pki.archiver.is_some() && observed.pki.ca_bundles.is_some())
            || !observed.names.tls_mode().has_certificates())
        && maintain_volume(facts) != Some(BackupStep::CreateArchiveVolume)
}

/// Whether the archiver keeps running in hibernation: members still stop, or it may have entries that the archive lacks.
pub(crate) fn awaits_last_entries(facts: &Facts<'_>) -> bool {
    let observed = facts.observed;
    let has_pods = observed.members.values().any(|member| member.pod.is_some());
    observed.spec.hibernated && (has_pods || is_storing_last_entries(facts))
}

/// Creates, updates or deletes the archiver's Deployment.
fn maintain_archiver(facts: &Facts<'_>) -> Option<BackupStep> {
    let observed = facts.observed;
    // A standby has no journal.
    let backup = observed.spec.backup.as_ref().filter(|_| !is_standby(facts));
    match (backup, &observed.backups.archiver) {
        (None, archiver) => {
            let (deployment, _) = archiver.clone()?;
            Some(BackupStep::DeleteArchiver(deployment))
        }
        (_, Some((_, is_up_to_date))) if *is_up_to_date => None,

        _ if awaits_last_entries(facts) => None,
        // While a prerequisite is missing, an existing archiver keeps running unchanged.
        _ => can_write_archive(facts).then_some(BackupStep::WriteArchiver),
    }
}

/// Deletes the pod of a task whose result is recorded, or whose request is gone. A new cluster waits for its tasks, so one
/// of those also starts again when it can get another image. Beside members, a task may keep their image on purpose.
fn delete_unused_task(facts: &Facts<'_>) -> Option<BackupStep> {
    let pods_in_use = [
        current_etcd_backup(facts).map(|(_, pod)| pod),
        current_undo(facts).map(|(_, pod)| pod),
        current_task_pod_name(facts),
        placement_pod_name(facts),
        archive_check_pod_name(facts),
    ];
    let mut tasks = facts.observed.backups.tasks.iter();
    let (name, task) = tasks.find(|(name, task)| {
        let is_in_use = pods_in_use.iter().flatten().any(|pod| pod == *name);
        let is_hopeless = task.lacks_former_image && facts.observed.members.is_empty();
        !task.pod.deleting && (!is_in_use || is_hopeless)
    })?;
    Some(BackupStep::DeleteTask(
        name.clone(),
        task.pod.preconditions.clone(),
    ))
}
