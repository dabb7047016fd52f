//! EtcdBackups: those that request a base, and those that stand for a scheduled one.

use std::time::Duration;

use contract::backup::{BaseInfo, MAX_REPORTED_BASES};
use crds::{
    EtcdBackup, quantity,
    requests::{BackupPhase, EtcdBackupStatus},
};
use kube::ResourceExt;
use serde_json::json;

use crate::{
    backups::{archiver::can_write_archive, copies::is_copy, status::time_from_millis},
    desired::hash,
    facts::{Facts, updates::pre_upgrade_backup},
    metadata::ObjectVersion,
    observed::requests::{NO_BACKUP_MESSAGE, Request, scheduled_base_name},
    step::backup::BackupStep,
    time::saturating_add,
};

/// Maximum number of scheduled base backups that are shown as EtcdBackups.
const MAX_SCHEDULED_BACKUP_OBJECTS: usize = 100;

/// How far the clocks of the operator and the archiver may differ.
const CLOCK_SKEW: Duration = Duration::from_secs(60);

pub(crate) fn request_pre_upgrade_backup(facts: &Facts<'_>) -> Option<BackupStep> {
    let (name, etcd_backup) = pre_upgrade_backup(facts)?;
    let Some(existing) = etcd_backup else {
        return Some(BackupStep::CreateRequest(name, None));
    };
    // The generations of a recreated cluster repeat those of the earlier one.
    let is_older = existing
        .creation_timestamp()
        .is_some_and(|time| Some(time.0) < facts.observed.backups.created);
    (is_older || is_copy(existing))
        .then(|| BackupStep::DeleteRequest(name, ObjectVersion::of(&existing.metadata)))
}

/// The EtcdBackup to carry out now, with the name of its pod. One runs at a time, and a running one comes first.
pub(crate) fn current_etcd_backup<'a>(facts: &Facts<'a>) -> Option<(&'a EtcdBackup, String)> {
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
pub(crate) fn run_etcd_backup(facts: &Facts<'_>) -> Option<BackupStep> {
    let observed = facts.observed;
    let (etcd_backup, pod_name) = current_etcd_backup(facts)?;
    if observed.spec.backup.is_none() {
        return Some(BackupStep::ReportBackup(
            etcd_backup.with_failure(NO_BACKUP_MESSAGE),
        ));
    }
    if is_copy(etcd_backup) {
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
            Some(Err(error)) => status_in_phase(BackupPhase::Failed, Some(error.message)),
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

/// Keeps one EtcdBackup for each scheduled base backup in the archive.
pub(crate) fn sync_scheduled_backups(facts: &Facts<'_>) -> Option<BackupStep> {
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
pub(crate) fn update_finished_backup(facts: &Facts<'_>) -> Option<BackupStep> {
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
