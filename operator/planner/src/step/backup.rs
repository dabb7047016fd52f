//! The steps of backups and restores.

use std::{fmt::Debug, time::Duration};

use crds::{
    EtcdBackup, EtcdRestore,
    requests::{BackupPhase, RestorePhase, Undo},
};
use jiff::Timestamp;
use kube::ResourceExt;

use crate::{
    archive::Origin,
    event::EventType,
    metadata::ObjectVersion,
    observed::backups::{Progress, Task},
};

/// The delay before a failed task that blocks the start of a new cluster is run again.
const RETRY_AFTER: Duration = Duration::from_secs(120);

/// The step that deletes the pod of a task, so that it runs again; `None` until [`RETRY_AFTER`] after its end.
pub(crate) fn retry_task(task: &Task, name: &str, now: Timestamp) -> Option<BackupStep> {
    // A pod becomes unready when it ends. Its creation time is the fallback if it has no such condition.
    let ended_at = task.pod.readiness_changed_at.or(task.pod.created)?;
    let is_due = !task.pod.deleting && ended_at.checked_add(RETRY_AFTER).ok()? <= now;
    is_due.then(|| BackupStep::DeleteTask(name.to_owned(), task.pod.preconditions.clone()))
}

/// A step of a backup or restore. Each has one effect.
#[derive(Clone, Debug, PartialEq)]
pub enum BackupStep {
    /// Create the PVC of the archive.
    CreateArchiveVolume,
    /// Expand the PVC of the archive.
    ExpandArchiveVolume(ObjectVersion),
    /// Delete the PVC of the archive while it is Pending, because the spec asks for another one.
    DeleteArchiveVolume(ObjectVersion),
    /// Create or update the NetworkPolicy of the archiver and the tasks.
    WritePolicy,
    /// Delete that NetworkPolicy.
    DeletePolicy(ObjectVersion),
    /// Create or update the archiver.
    WriteArchiver,
    /// Delete the archiver.
    DeleteArchiver(ObjectVersion),
    /// Add (`true`) or remove the finalizer that delays the cluster's deletion until its final backup.
    SetFinalizer(bool),
    /// Remove that finalizer without the final backup, for this cause.
    SkipFinalBase(&'static str),
    /// Create the pod with this name, which shows whether the restored member with this number finds a node.
    CheckPlacement(String, i64),
    /// Create the pod with this name, which finds out whether the archive has a backup.
    CheckArchive(String),
    /// Create the pod with this name, which takes a base backup.
    StartBackup(String),
    /// Create the pod that restores a point in time to a member's PVC.
    StartRestore {
        /// The number of the member.
        member: i64,
        /// The data.
        from: Origin,
        /// Whether to keep the newest users in the archive instead of those at that point in time.
        keep_users: bool,
        /// Whether to restore the users of that point in time although access was withdrawn since.
        restore_users: bool,
    },
    /// Create the PVC with this name, for the plan of this request.
    CreatePlanVolume(String, Box<EtcdRestore>),
    /// Create the pod with this name, which returns a prefix to an earlier moment and keeps its plan on this PVC.
    StartUndo(String, Box<Undo>, Option<String>),
    /// Delete the pod of a task.
    DeleteTask(String, ObjectVersion),
    /// Create an EtcdBackup with this name, for the given scheduled base backup. `None` requests a new backup.
    CreateRequest(String, Option<String>),
    /// Delete the EtcdBackup of a scheduled base.
    DeleteRequest(String, ObjectVersion),
    /// Annotate the EtcdBackup with this name with its own UID.
    MarkBackup(String, ObjectVersion),
    /// The same for an EtcdRestore.
    MarkRestore(String, ObjectVersion),
    /// Annotate the cluster with this list of completed restores.
    ListRestores(String),
    /// Write the status of an EtcdBackup.
    ReportBackup(Box<EtcdBackup>),
    /// Write the status of an EtcdRestore.
    ReportRestore(Box<EtcdRestore>),
    /// Create the PVC of the member with this number, into which the backup is restored.
    BeginRestore(i64, Progress),
    /// Record the next phase on that PVC. `None` turns it into an ordinary member PVC. Before the old members stop, it
    /// fails unless the API server admits the objects of the new one.
    AdvanceRestore(i64, ObjectVersion, Option<Progress>),
    /// Remove the old cluster's ID from a retired PVC.
    ForgetClusterId(i64, ObjectVersion),
}

impl BackupStep {
    /// The step's name, for logs and metrics.
    pub fn name(&self) -> &'static str {
        match self {
            Self::CreateArchiveVolume => "CreateArchiveVolume",
            Self::ExpandArchiveVolume(_) => "ExpandArchiveVolume",
            Self::DeleteArchiveVolume(_) => "DeleteArchiveVolume",
            Self::WritePolicy => "WriteBackupPolicy",
            Self::DeletePolicy(_) => "DeleteBackupPolicy",
            Self::WriteArchiver => "WriteArchiver",
            Self::DeleteArchiver(_) => "DeleteArchiver",
            Self::SetFinalizer(_) => "SetFinalizer",
            Self::SkipFinalBase(_) => "SkipFinalBase",
            Self::CheckPlacement(..) => "CheckPlacement",
            Self::CheckArchive(_) => "CheckArchive",
            Self::StartBackup(_) => "StartBackup",
            Self::StartRestore { .. } => "StartRestore",
            Self::CreatePlanVolume(..) => "CreatePlanVolume",
            Self::StartUndo(..) => "StartUndo",
            Self::DeleteTask(..) => "DeleteTask",
            Self::CreateRequest(..) => "CreateEtcdBackup",
            Self::DeleteRequest(..) => "DeleteEtcdBackup",
            Self::MarkBackup(..) => "MarkEtcdBackup",
            Self::MarkRestore(..) => "MarkEtcdRestore",
            Self::ListRestores(_) => "ListRestores",
            Self::ReportBackup(_) => "ReportBackup",
            Self::ReportRestore(_) => "ReportRestore",
            Self::BeginRestore(..) => "BeginRestore",
            Self::AdvanceRestore(..) => "AdvanceRestore",
            Self::ForgetClusterId(..) => "ForgetClusterID",
        }
    }

    /// The event after this step, if there is one: its kind, reason and note.
    pub fn event(&self) -> Option<(EventType, &'static str, String)> {
        match self {
            Self::ReportBackup(backup) if backup.phase() == BackupPhase::Failed => {
                let message = backup.status.as_ref()?.message.as_ref()?;
                Some((
                    EventType::Warning,
                    "BackupFailed",
                    format!("EtcdBackup {}: {message}", backup.name_any()),
                ))
            }
            Self::SkipFinalBase(cause) => {
                let note = format!(
                    "the cluster is deleted without a last base, because {cause}. Its PVCs stay"
                );
                Some((EventType::Warning, "FinalBaseSkipped", note))
            }
            Self::ReportRestore(restore) => {
                let (kind, reason) = match restore.phase() {
                    RestorePhase::Failed => (EventType::Warning, "RestoreFailed"),
                    RestorePhase::Completed => (EventType::Normal, "Restored"),
                    _ => (EventType::Normal, "Restoring"),
                };
                let message = &restore.status.as_ref()?.message;
                Some((
                    kind,
                    reason,
                    format!("EtcdRestore {}: {message}", restore.name_any()),
                ))
            }
            // Warn of an inexact restore before any old member stops. A new cluster has no EtcdRestore to show it on.
            Self::AdvanceRestore(_, _, Some(progress))
                if progress.phase == RestorePhase::Stopping =>
            {
                Some((EventType::Warning, "RestoreInexact", progress.warnings()?))
            }
            _ => None,
        }
    }
}
