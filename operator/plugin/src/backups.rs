//! Builds `EtcdBackup` and `EtcdRestore` objects, and describes what a restore loses.

use anyhow::{Result, bail, ensure};
use crds::{
    EtcdBackup, EtcdCluster, EtcdRestore,
    backup::Moment,
    requests::{BackupPhase, EtcdBackupSpec, EtcdBackupStatus, EtcdRestoreSpec, RestorePhase},
};
use jiff::Timestamp;
use kube::ResourceExt;

use crate::{cli::RestoreArgs, cluster::join_or_none, goal::Progress, status::format_time};

/// A restore that the user has yet to confirm.
#[derive(Debug)]
pub struct RestorePlan {
    pub request: EtcdRestore,
    /// What the restore does and loses.
    pub warning: String,
}

/// Fails unless the cluster has `spec.backup` and is not hibernated.
fn check_archive_is_usable(cluster: &EtcdCluster) -> Result<()> {
    let name = cluster.name_any();
    ensure!(
        cluster.spec.backup.is_some(),
        "the cluster {name} has no archive: set spec.backup"
    );
    ensure!(
        !cluster.spec.hibernated,
        "the cluster {name} is hibernated: resume it first"
    );
    Ok(())
}

fn default_name(cluster: &EtcdCluster, purpose: &str, now: Timestamp) -> String {
    let time = now.strftime("%Y%m%d-%H%M%S");
    format!("{}-{purpose}-{time}", cluster.name_any())
}

pub fn plan_backup(
    cluster: &EtcdCluster,
    name: Option<String>,
    now: Timestamp,
) -> Result<EtcdBackup> {
    check_archive_is_usable(cluster)?;
    let name = name.unwrap_or_else(|| default_name(cluster, "manual", now));
    let spec = EtcdBackupSpec {
        cluster: cluster.name_any(),
    };
    let mut backup = EtcdBackup::new(&name, spec);
    backup.metadata.namespace = cluster.namespace();
    Ok(backup)
}

/// The backups of a cluster that can be restored, newest first.
pub fn completed_backups<'a>(cluster: &str, all_backups: &'a [EtcdBackup]) -> Vec<&'a EtcdBackup> {
    let mut completed: Vec<&EtcdBackup> = all_backups
        .iter()
        .filter(|backup| backup.spec.cluster == cluster && backup.phase() == BackupPhase::Completed)
        .collect();
    completed.sort_by_key(|backup| Some(backup.status.as_ref()?.taken_at.as_ref()?.0));
    completed.reverse();
    completed
}

/// The status of a completed backup. If there is none with this name, the error lists the newest ones.
fn find_backup(cluster: &str, name: &str, all_backups: &[EtcdBackup]) -> Result<EtcdBackupStatus> {
    const MAX_NAMES: usize = 10;
    let completed = completed_backups(cluster, all_backups);
    let Some(backup) = completed.iter().find(|backup| backup.name_any() == name) else {
        let newest = completed.iter().take(MAX_NAMES);
        bail!(
            "the cluster {cluster} has no completed EtcdBackup {name:?}. Its newest ones: {}",
            join_or_none(newest.map(|backup| backup.name_any()))
        );
    };
    Ok(backup.status.clone().unwrap_or_default())
}

/// Validates the arguments of `restore`, and builds the request and its warning. `backups` and `restores` are all those
/// of the namespace. `current_revision` is the cluster's revision, if it is known.
pub fn plan_restore(
    cluster: &EtcdCluster,
    args: &RestoreArgs,
    backups: &[EtcdBackup],
    restores: &[EtcdRestore],
    current_revision: Option<i64>,
    now: Timestamp,
) -> Result<RestorePlan> {
    check_archive_is_usable(cluster)?;
    let name = cluster.name_any();
    let mut others = restores.iter().filter(|other| other.spec.cluster == name);
    if let Some(other) = others.find(|other| other.is_open()) {
        bail!("the EtcdRestore {} is in progress", other.name_any());
    }

    if let Some(time) = args.time {
        ensure!(time <= now, "--time {time} is in the future");
    }
    let backup_status = cluster
        .status
        .as_ref()
        .and_then(|status| status.backup.as_ref());
    let current_history = backup_status.and_then(|backup| backup.history.as_ref());
    // Each restore or quorum recovery begins a new history (timeline) of revisions. Only a revision of the current one
    // is checked, because a history that ended with a quorum recovery can have higher revisions than the cluster.
    if let (Some(wanted), Some(current)) = (args.revision, current_revision)
        && (args.history.is_none() || args.history.as_ref() == current_history)
    {
        ensure!(
            wanted <= current,
            "--revision {wanted} is in the future: the cluster is at revision {current}. For a revision of an earlier history, give --history"
        );
    }

    let backup = args
        .backup
        .as_ref()
        .map(|backup_name| find_backup(&name, backup_name, backups))
        .transpose()?;
    let moment = Moment {
        time: args.time.map(|time| time.to_string()),
        revision: args.revision,
        index: args.index,
        history: args.history.clone(),
    };
    let spec = EtcdRestoreSpec {
        cluster: name,
        // A restore names either a point in time or an EtcdBackup.
        to: backup.is_none().then_some(moment),
        backup: args.backup.clone(),
        undo: None,
        keep_users: args.keep_users,
        restore_users: args.restore_users,
        skip_safety_backup: args.skip_safety_backup,
        max_downtime: args.max_downtime.map(|time| format!("{}s", time.as_secs())),
    };

    let request_name = args
        .name
        .clone()
        .unwrap_or_else(|| default_name(cluster, "restore", now));
    let mut request = EtcdRestore::new(&request_name, spec);
    request.metadata.namespace = cluster.namespace();
    let warning = describe_restore(
        cluster,
        args,
        &backup.unwrap_or_default(),
        current_revision,
        now,
    );
    Ok(RestorePlan { request, warning })
}

/// The warning that the user must confirm. `backup` is the status of the EtcdBackup to restore, or empty without one.
fn describe_restore(
    cluster: &EtcdCluster,
    args: &RestoreArgs,
    backup: &EtcdBackupStatus,
    current_revision: Option<i64>,
    now: Timestamp,
) -> String {
    let archive = cluster
        .status
        .as_ref()
        .and_then(|status| status.backup.clone())
        .unwrap_or_default();
    let time = args.time.or(backup.taken_at.as_ref().map(|time| time.0));
    let revision = args.revision.or(backup.revision);
    let moment = match (time, revision, args.index) {
        (Some(time), ..) => format_time(time, now),
        (_, Some(revision), _) => format!("revision {revision}"),
        (.., Some(index)) => format!("log entry {index}"),
        _ => "the newest moment in the archive".to_owned(),
    };

    let mut lines = vec![format!("ALL WRITES AFTER {moment} ARE UNDONE.")];
    // Revisions from before and after an earlier restore or quorum recovery (a new history) cannot be compared.
    let history = args.history.as_ref().or(backup.history.as_ref());
    let is_current_history = history.is_none() || history == archive.history.as_ref();
    if is_current_history && let (Some(current), Some(restored)) = (current_revision, revision) {
        lines.push(format!(
            "The keys go back from revision {current} to revision {restored}."
        ));
    }
    if args.latest
        && let Some(end) = archive.recoverable_to
    {
        lines.push(format!("The archive ends at {}.", format_time(end.0, now)));
    }
    if let Some(start) = archive.recoverable_from
        && args.time.is_some_and(|time| time < start.0)
    {
        lines.push(format!(
            "The archive is continuous only from {}. If it lacks this time, the restore fails and changes nothing.",
            start.0
        ));
    }

    if !args.keep_users {
        lines.push("Users, roles and passwords go back too, unless EtcdUsers and EtcdRoles manage them. --keep-users keeps all.".to_owned());
    }
    if !args.keep_users && !args.restore_users {
        lines.push("If access was withdrawn since the moment, the restore fails and changes nothing, unless you give --keep-users or --restore-users.".to_owned());
    }
    let safety_note = if args.skip_safety_backup {
        "No backup of the current data is taken first."
    } else {
        "The current data is backed up first, if the cluster has a quorum."
    };
    lines.push(safety_note.to_owned());
    lines.push(
        "All members are replaced. Clients wait during the switch, and their watches end."
            .to_owned(),
    );

    format!(
        "This restores the cluster {} in the namespace {}.\n  {}",
        cluster.name_any(),
        cluster.namespace().unwrap_or_default(),
        lines.join("\n  ")
    )
}

pub fn backup_progress(backup: &EtcdBackup) -> Progress {
    let message = backup
        .status
        .as_ref()
        .and_then(|status| status.message.clone());
    match backup.phase() {
        // An expired backup was completed before retention removed it.
        BackupPhase::Completed | BackupPhase::Expired => Progress::Done,
        BackupPhase::Failed => Progress::Failed(message.unwrap_or_default()),
        phase => Progress::Running(with_message(format!("{phase:?}"), message)),
    }
}

pub fn restore_progress(restore: &EtcdRestore) -> Progress {
    let message = restore.status.as_ref().map(|status| status.message.clone());
    match restore.phase() {
        RestorePhase::Completed => Progress::Done,
        RestorePhase::Failed => Progress::Failed(message.unwrap_or_default()),
        phase => Progress::Running(with_message(format!("{phase:?}"), message)),
    }
}

fn with_message(phase: String, message: Option<String>) -> String {
    match message.filter(|message| !message.is_empty()) {
        Some(message) => format!("{phase}: {message}"),
        None => phase,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{
        cli::Command,
        fixtures::{cluster, now, parse},
    };

    /// An EtcdBackup of the cluster db at revision 40.
    fn backup(name: &str, phase: BackupPhase) -> EtcdBackup {
        let mut backup = plan_backup(&cluster(), Some(name.to_owned()), now()).unwrap();
        backup.status = Some(EtcdBackupStatus {
            phase,
            revision: Some(40),
            ..EtcdBackupStatus::default()
        });
        backup
    }

    /// Plans `restore db FLAGS` for a cluster at revision 50, with the completed backup "good" and the failed one
    /// "bad".
    fn plan(flags: &str, restores: &[EtcdRestore]) -> Result<RestorePlan> {
        let Command::Restore(args) = parse(&format!("restore db {flags}")).unwrap().command else {
            panic!("another command");
        };
        let backups = [
            backup("good", BackupPhase::Completed),
            backup("bad", BackupPhase::Failed),
        ];
        plan_restore(&cluster(), &args, &backups, restores, Some(50), now())
    }

    #[test]
    fn backup_without_archive_is_refused() {
        let mut cluster = cluster();
        let backup = plan_backup(&cluster, None, now()).unwrap();
        assert_eq!(backup.name_any(), "db-manual-20261224-180000");

        cluster.spec.backup = None;
        let error = plan_backup(&cluster, None, now()).unwrap_err();
        assert_eq!(
            error.to_string(),
            "the cluster db has no archive: set spec.backup"
        );
    }

    #[test]
    fn restore_warns_of_lost_writes() {
        // The time is converted to UTC. It is 30 minutes before the fixture's `now()`.
        let by_time = plan("--time 2026-12-24T18:30:00+01:00 --max-downtime 2m", &[]).unwrap();
        let spec = json!(by_time.request.spec);
        assert_eq!(spec["to"], json!({ "time": "2026-12-24T17:30:00Z" }));
        assert_eq!(spec["maxDowntime"], "120s");
        assert!(by_time.warning.contains("17:30:00Z (30m ago) ARE UNDONE"));
        let by_name = plan("--backup good", &[]).unwrap();
        assert_eq!(by_name.request.spec.to, None);
        // The cluster is at revision 50, and the backup "good" at revision 40.
        assert!(by_name.warning.contains("from revision 50 to revision 40"));
        // An empty `to` means the newest point in the archive.
        let latest = plan("--latest", &[]).unwrap();
        assert_eq!(json!(latest.request.spec)["to"], json!({}));
    }

    #[test]
    fn a_restore_that_cannot_work_is_refused() {
        let error_of = |flags, restores| plan(flags, restores).unwrap_err().to_string();
        assert!(error_of("--backup bad", &[]).ends_with("newest ones: good"));
        assert!(error_of("--time 2027-01-01T00:00:00Z", &[]).contains("future"));
        assert!(error_of("--revision 99999999 --dry-run", &[]).contains("at revision 50"));
        // The current revision is allowed, and so is a higher one of another history.
        assert!(plan("--revision 50", &[]).is_ok());
        assert!(plan("--revision 51 --history 00000000000000ff", &[]).is_ok());
        // Only one restore can be in progress.
        let open_restores = [plan("--latest", &[]).unwrap().request];
        assert!(plan("--latest", &open_restores).is_err());
    }
}
