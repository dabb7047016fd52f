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
    facts::{Facts, sites::is_standby},
    step::{Step, backup::BackupStep, deferred::first_not_deferred, verdict::Verdict},
};

/// Takes the most urgent backup step that is not deferred after a failure.
pub(crate) fn maintain_backups(facts: &Facts<'_>) -> Option<Verdict> {
    first_not_deferred(facts, due_steps(facts).map(Step::from)).map(Verdict::without_reason)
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

/// Creates or expands the archive's PVC, if `spec.backup.volume` has a size.
pub(crate) fn maintain_volume(facts: &Facts<'_>) -> Option<BackupStep> {
    let desired_size = facts
        .observed
        .spec
        .backup
        .as_ref()?
        .volume
        .as_ref()?
        .size
        .as_ref()?;
    let Some(volume) = &facts.observed.backups.volume else {
        return Some(BackupStep::CreateArchiveVolume);
    };
    (!volume.pending && volume.bytes() < quantity::bytes(desired_size)?)
        .then(|| BackupStep::ExpandArchiveVolume(volume.preconditions.clone()))
}

/// Whether the archive's PVC is deleted, and would go with the archiver's pod.
pub(crate) fn is_archive_terminating(facts: &Facts<'_>) -> bool {
    let volume = facts.observed.backups.volume.as_ref();
    volume.is_some_and(|volume| volume.deleting)
}

/// Whether everything exists that a pod needs to write to the archive.
pub(crate) fn can_write_archive(facts: &Facts<'_>) -> bool {
    let observed = facts.observed;
    observed.client_service.is_some()
        && observed.backups.missing_secret.is_none()
        && (observed.pki.archiver.is_some() || !observed.names.tls_mode().has_certificates())
        && maintain_volume(facts) != Some(BackupStep::CreateArchiveVolume)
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
        (_, Some(_)) if is_archive_terminating(facts) => None,
        // In hibernation the archiver stops after the members, so that it archives their last entries.
        _ if observed.spec.hibernated
            && observed.members.values().any(|member| member.pod.is_some()) =>
        {
            None
        }
        // While a prerequisite is missing, an existing archiver keeps running unchanged.
        _ => can_write_archive(facts).then_some(BackupStep::WriteArchiver),
    }
}

/// Deletes the pod of a task whose result is recorded, or whose request is gone.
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
        !task.pod.deleting && !pods_in_use.iter().flatten().any(|pod| pod == *name)
    })?;
    Some(BackupStep::DeleteTask(
        name.clone(),
        task.pod.preconditions.clone(),
    ))
}
