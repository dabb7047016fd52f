//! Backups: the archiver with its objects, EtcdBackups, and the bases before an upgrade and before deletion. A *base*
//! is a full snapshot in the archive, from which the archived log is replayed.

use std::time::Duration;

use contract::backup::{BaseInfo, MAX_REPORTED_BASES};
use crds::{
    EtcdBackup, quantity,
    requests::{BackupPhase, EtcdBackupStatus},
};
use kube::ResourceExt;
use serde_json::json;

use crate::{
    backup::{NO_BACKUP_MESSAGE, Request, Step as BackupStep, scheduled_base_name},
    desired::hash,
    message::ConditionReason,
    metadata::ObjectVersion,
    names::FINAL_BACKUP_FINALIZER,
    time::saturating_add,
};

use super::{
    Facts, Step, Verdict, backup_status::time_from_millis, copies, deferred, grow::running_pod,
    origin, restore, undo, version::is_upgrade,
};

/// How long the deletion of a cluster waits for its last base backup.
const FINAL_BACKUP_TIMEOUT: Duration = Duration::from_secs(900);
/// Maximum number of scheduled base backups that are shown as EtcdBackups.
const MAX_SCHEDULED_BACKUP_OBJECTS: usize = 100;
/// How far the clocks of the operator and the archiver may differ.
const CLOCK_SKEW: Duration = Duration::from_secs(60);

/// Takes the most urgent backup step that is not deferred after a failure.
pub(super) fn maintain_backups(facts: &Facts<'_>) -> Option<Verdict> {
    deferred::first_not_deferred(facts, due_steps(facts).map(Step::from))
        .map(Verdict::without_reason)
}

/// All steps that are due, the most urgent first.
pub(super) fn due_steps(facts: &Facts<'_>) -> impl Iterator<Item = BackupStep> {
    let rules: &[fn(&Facts<'_>) -> Option<BackupStep>] = match facts.observed.backups.unreadable {
        // The backup objects could not be read, so only the finalizer of the EtcdCluster can be maintained.
        Some(_) => &[set_finalizer],
        None => &[
            set_finalizer,
            copies::mark_request,
            copies::list_completed_restores,
            maintain_network_policy,
            maintain_volume,
            maintain_archiver,
            request_pre_upgrade_backup,
            run_etcd_backup,
            undo::run_undo,
            delete_unused_task,
            sync_scheduled_backups,
            update_finished_backup,
        ],
    };
    rules.iter().filter_map(|rule| rule(facts))
}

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
fn set_finalizer(facts: &Facts<'_>) -> Option<BackupStep> {
    let is_needed = needs_final_base(facts);
    (is_needed != has_finalizer(facts)).then_some(BackupStep::SetFinalizer(is_needed))
}

/// Takes a last base backup of a cluster that is being deleted. The finalizer is removed as soon as the backup has
/// ended or cannot succeed: in a terminating namespace the members stop, and new pods are refused.
pub(super) fn back_up_before_deletion(facts: &Facts<'_>) -> Option<Verdict> {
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
    Some(Verdict::working(step, "Deleting", message))
}

/// Writes or deletes the NetworkPolicy for backups and restores.
fn maintain_network_policy(facts: &Facts<'_>) -> Option<BackupStep> {
    let spec = &facts.observed.spec;
    let is_needed =
        spec.network_policy.enabled && (spec.backup.is_some() || restore::awaits_bootstrap(facts));
    match &facts.observed.backups.policy {
        Some(policy) if !is_needed => Some(BackupStep::DeletePolicy(policy.preconditions.clone())),
        Some(policy) if policy.is_up_to_date => None,
        _ => is_needed.then_some(BackupStep::WritePolicy),
    }
}

/// Creates or expands the archive's PVC, if `spec.backup.volume` has a size.
fn maintain_volume(facts: &Facts<'_>) -> Option<BackupStep> {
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
pub(super) fn is_archive_terminating(facts: &Facts<'_>) -> bool {
    let volume = facts.observed.backups.volume.as_ref();
    volume.is_some_and(|volume| volume.deleting)
}

/// Whether everything exists that a pod needs to write to the archive.
pub(super) fn can_write_archive(facts: &Facts<'_>) -> bool {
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
    let backup = observed
        .spec
        .backup
        .as_ref()
        .filter(|_| !super::site::is_standby(facts));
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

/// The name of the EtcdBackup that an upgrade needs, and that object if it exists.
fn pre_upgrade_backup<'a>(facts: &Facts<'a>) -> Option<(String, Option<&'a EtcdBackup>)> {
    let observed = facts.observed;
    observed
        .spec
        .backup
        .as_ref()
        .filter(|backup| backup.before_upgrade && is_upgrade(facts))?;
    let name = format!(
        "{}-before-upgrade-{}",
        observed.names.cluster,
        observed.generation.unwrap_or_default()
    );
    let etcd_backup = observed
        .backups
        .requests
        .iter()
        .find(|etcd_backup| etcd_backup.name_any() == name);
    Some((name, etcd_backup))
}

fn request_pre_upgrade_backup(facts: &Facts<'_>) -> Option<BackupStep> {
    let (name, etcd_backup) = pre_upgrade_backup(facts)?;
    let Some(existing) = etcd_backup else {
        return Some(BackupStep::CreateRequest(name, None));
    };
    // The generations of a recreated cluster repeat those of the earlier one.
    let is_older = existing
        .creation_timestamp()
        .is_some_and(|time| Some(time.0) < facts.observed.backups.created);
    (is_older || copies::is_copy(existing))
        .then(|| BackupStep::DeleteRequest(name, ObjectVersion::of(&existing.metadata)))
}

/// Why an upgrade waits, while the base backup that must precede it is not complete.
pub(super) fn pending_upgrade_backup(facts: &Facts<'_>) -> Option<ConditionReason> {
    let (name, etcd_backup) = pre_upgrade_backup(facts)?;
    let advice = match etcd_backup.map(EtcdBackup::phase) {
        Some(BackupPhase::Completed | BackupPhase::Expired) => return None,
        Some(BackupPhase::Failed) => {
            ", which failed. Delete it to retry, or set spec.backup.beforeUpgrade to false"
        }
        _ => "",
    };
    Some(ConditionReason::new(
        "AwaitingBackup",
        format!("the upgrade waits for the EtcdBackup {name}{advice}"),
    ))
}

/// The EtcdBackup to carry out now, with the name of its pod. One runs at a time, and a running one comes first.
fn current_etcd_backup<'a>(facts: &Facts<'a>) -> Option<(&'a EtcdBackup, String)> {
    let open = facts
        .observed
        .backups
        .requests
        .iter()
        .filter(|etcd_backup| etcd_backup.is_open() && scheduled_base_name(etcd_backup).is_none());
    // `false` sorts first, so one that is not pending wins.
    let etcd_backup = open.min_by_key(|etcd_backup| etcd_backup.is_pending())?;
    let uid_hash = hash(&json!(etcd_backup.uid()));
    Some((
        etcd_backup,
        facts.observed.names.backup_pod(&uid_hash[..10]),
    ))
}

/// Starts the pod of the current EtcdBackup, or reports the pod's progress in the EtcdBackup's status.
fn run_etcd_backup(facts: &Facts<'_>) -> Option<BackupStep> {
    let observed = facts.observed;
    let (etcd_backup, pod_name) = current_etcd_backup(facts)?;
    if observed.spec.backup.is_none() {
        return Some(BackupStep::ReportBackup(
            etcd_backup.with_failure(NO_BACKUP_MESSAGE),
        ));
    }
    if copies::is_copy(etcd_backup) {
        let message = "this is a copy of an earlier EtcdBackup, so no base is taken under its name. To restore the earlier \
                       base, name its time";
        return Some(BackupStep::ReportBackup(etcd_backup.with_failure(message)));
    }
    let status_in_phase = |phase, message| EtcdBackupStatus {
        phase,
        message,
        ..EtcdBackupStatus::default()
    };
    let status = match observed.backups.tasks.get(&pod_name) {
        None if observed.has_quorum() && can_write_archive(facts) => {
            return Some(BackupStep::StartBackup(pod_name));
        }
        None => {
            let message = "waiting for the cluster: see its conditions Available and BackupHealthy";
            status_in_phase(BackupPhase::Pending, Some(message.to_owned()))
        }
        Some(task) => match task.result(observed.now) {
            None => status_in_phase(BackupPhase::Running, task.pod.problem.clone()),
            Some(Err(error)) => status_in_phase(BackupPhase::Failed, Some(error)),
            Some(Ok(base)) => completed_status(facts, etcd_backup, &base),
        },
    };
    status_update_step(etcd_backup, status)
}

/// The step that writes the status of an EtcdBackup, unless it already has that status.
fn status_update_step(etcd_backup: &EtcdBackup, status: EtcdBackupStatus) -> Option<BackupStep> {
    let status = Some(status);
    (etcd_backup.status != status).then(|| {
        BackupStep::ReportBackup(Box::new(EtcdBackup {
            status,
            ..etcd_backup.clone()
        }))
    })
}

fn completed_status(
    facts: &Facts<'_>,
    etcd_backup: &EtcdBackup,
    base: &BaseInfo,
) -> EtcdBackupStatus {
    let recorded_completion = etcd_backup
        .status
        .as_ref()
        .and_then(|status| status.completed_at.clone());
    EtcdBackupStatus {
        phase: BackupPhase::Completed,
        message: None,
        history: Some(base.history.clone()),
        base: Some(base.name.clone()),
        index: base.index.try_into().ok(),
        revision: Some(base.revision),
        size: Some(quantity::format_rounded(base.compressed_bytes)),
        taken_at: time_from_millis(base.taken),
        completed_at: recorded_completion
            .or_else(|| time_from_millis(facts.observed.now.as_millisecond())),
        verified_at: base.verified.and_then(time_from_millis),
    }
}

/// Deletes the pod of a task whose result is recorded, or whose request is gone.
fn delete_unused_task(facts: &Facts<'_>) -> Option<BackupStep> {
    let pods_in_use = [
        current_etcd_backup(facts).map(|(_, pod)| pod),
        undo::current_undo(facts).map(|(_, pod)| pod),
        restore::current_task_pod_name(facts),
        origin::archive_check_pod_name(facts),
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

/// Keeps one EtcdBackup for each scheduled base backup in the archive.
fn sync_scheduled_backups(facts: &Facts<'_>) -> Option<BackupStep> {
    let observed = facts.observed;
    let bases: &[BaseInfo] = match observed.spec.backup {
        Some(_) => {
            &observed
                .backups
                .report
                .as_ref()
                .filter(|report| report.listed.is_some())?
                .bases
        }
        None => &[],
    };
    let scheduled = || {
        bases
            .iter()
            .filter(|base| base.scheduled)
            .take(MAX_SCHEDULED_BACKUP_OBJECTS)
    };
    // The EtcdBackups that stand for a scheduled base, each with the name of that base.
    let represented = || {
        observed
            .backups
            .requests
            .iter()
            .filter_map(|etcd_backup| Some((etcd_backup, scheduled_base_name(etcd_backup)?)))
    };

    // Delete an EtcdBackup whose base is no longer among the scheduled ones.
    if let Some((stale, _)) = represented().find(|(etcd_backup, name)| {
        etcd_backup.metadata.deletion_timestamp.is_none()
            && scheduled().all(|base| base.name != **name)
    }) {
        return Some(BackupStep::DeleteRequest(
            stale.name_any(),
            ObjectVersion::of(&stale.metadata),
        ));
    }

    // Create an EtcdBackup for a base that has none.
    scheduled().find_map(|base| {
        let taken = time_from_millis(base.taken)?.0.strftime("%Y%m%d-%H%M%S");
        let name = format!("{}-{taken}", observed.names.cluster);
        let is_missing = observed
            .backups
            .requests
            .iter()
            .all(|etcd_backup| etcd_backup.name_any() != name);
        is_missing.then(|| BackupStep::CreateRequest(name, Some(base.name.clone())))
    })
}

/// Updates a finished EtcdBackup from the archiver's report: its base backup was verified, or has expired.
fn update_finished_backup(facts: &Facts<'_>) -> Option<BackupStep> {
    let report = facts.observed.backups.report.as_ref()?;
    let listed_at = time_from_millis(report.listed?)?.0;
    facts
        .observed
        .backups
        .requests
        .iter()
        .find_map(|etcd_backup| {
            let name = scheduled_base_name(etcd_backup)
                .or_else(|| etcd_backup.status.as_ref()?.base.as_ref())?;
            if let Some(base) = report.bases.iter().find(|base| base.name == *name) {
                return status_update_step(etcd_backup, completed_status(facts, etcd_backup, base));
            }
            let status = etcd_backup.status.clone()?;
            // A base that the report lacks has expired only if the report is complete and newer than the backup.
            let is_gone = report.bases.len() < MAX_REPORTED_BASES
                && saturating_add(status.completed_at.as_ref()?.0, CLOCK_SKEW) < listed_at;
            let expired = EtcdBackupStatus {
                phase: BackupPhase::Expired,
                ..status
            };
            status_update_step(etcd_backup, expired).filter(|_| is_gone)
        })
}
