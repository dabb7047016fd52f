//! The observed state of a cluster's backups and restores.

use std::{collections::BTreeMap, time::Duration};

use contract::backup::{Report, Restored, TaskFailure};
use crds::{EtcdBackup, EtcdRestore, requests::RestorePhase};
use jiff::Timestamp;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{Policy, member::Volume, pod::ObservedPod};
use crate::metadata::ObjectVersion;

/// How long the pod of a task may take to start.
pub(crate) const START_TIMEOUT: Duration = Duration::from_secs(600);

/// The observed state of a cluster's backups.
#[derive(Clone, Debug, Default)]
pub struct Backups {
    /// The archiver's Deployment, and whether it matches the desired state.
    pub archiver: Option<(ObjectVersion, bool)>,
    /// The archiver's pod with the current template.
    pub archiver_pod: Option<ObservedPod>,
    /// The repository of the image in the archiver's Deployment.
    pub archiver_repository: Option<String>,
    /// Whether a pod of the archiver cannot pull its image.
    pub lacks_image: bool,
    /// Whether a pod of the archiver runs with another template than the current one.
    pub runs_outdated_archiver: bool,
    /// The report that the archiver's pod serves about its backups.
    pub report: Option<Report>,
    /// A hash of the Secrets that `spec.backup` names, and of the CAs that the archiver must have loaded.
    pub secrets: String,
    /// A message about one of these Secrets that is missing or lacks an entry.
    pub missing_secret: Option<String>,
    /// The NetworkPolicy of the archiver and the tasks.
    pub policy: Option<Policy>,
    /// The PVC of the archive, if the operator has created it.
    pub volume: Option<Volume>,
    /// Whether the spec names a PVC for the archive that does not exist, or is being deleted.
    pub is_archive_missing: bool,
    /// The archive that pods mount, if its PVC is deleted. The spec may name another one by now.
    pub held_archive: Option<HeldArchive>,
    /// The PVCs with the plans of undos, by name. They are read only while an undo is open.
    pub plan_volumes: BTreeMap<String, PlanVolume>,
    /// The pods of tasks, by name.
    pub tasks: BTreeMap<String, Task>,
    /// The cluster's EtcdBackups, oldest first.
    pub requests: Vec<EtcdBackup>,
    /// The cluster's EtcdRestores, oldest first.
    pub restores: Vec<EtcdRestore>,
    /// Why EtcdBackups and EtcdRestores cannot be listed: a CRD or a permission is missing.
    pub unreadable: Option<String>,
    /// The member that is being restored.
    pub staged: Option<StagedMember>,
    /// The cluster's finalizers.
    pub finalizers: Vec<String>,
    /// When the cluster was created.
    pub created: Option<Timestamp>,
    /// When it was deleted.
    pub deleted: Option<Timestamp>,
}

impl Backups {
    /// Whether this member is the target of a restore that has not ended.
    pub fn is_being_restored(&self, number: i64) -> bool {
        self.staged
            .as_ref()
            .is_some_and(|staged| staged.member == number)
    }

    /// The phase of the restore that has not ended.
    pub(crate) fn restore_phase(&self) -> Option<RestorePhase> {
        Some(self.staged.as_ref()?.progress.phase)
    }

    /// Whether a restore is between stopping the old members and its end.
    pub(crate) fn is_switching(&self) -> bool {
        matches!(
            self.restore_phase(),
            Some(RestorePhase::Stopping | RestorePhase::Starting | RestorePhase::CuttingOver)
        )
    }

    /// The ID of the restored cluster, during the cut-over.
    pub fn restored_cluster_id(&self) -> Option<&String> {
        let progress = &self.staged.as_ref()?.progress;
        let restored = progress.restored.as_ref()?;
        (progress.phase == RestorePhase::CuttingOver).then_some(&restored.cluster_id)
    }
}

/// The PVC of an archive that is deleted, and exists only as long as the pods that mount it.
#[derive(Clone, Debug, Default)]
pub struct HeldArchive {
    /// The name of the PVC.
    pub name: String,
    /// The names of those pods.
    pub pods: Vec<String>,
    /// Whether the archiver's pod is among them.
    pub is_held_by_archiver: bool,
}

/// The PVC with the plan of an undo.
#[derive(Clone, Copy, Debug, Default)]
pub struct PlanVolume {
    /// When it was created, if it is not bound yet.
    pub pending_since: Option<Timestamp>,
    /// Whether it is being deleted. No new pod can mount it then.
    pub deleting: bool,
}

/// Why a task has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct TaskError {
    /// What the planner may branch on.
    pub failure: Option<TaskFailure>,
    /// The error for users.
    pub message: String,
}

impl TaskError {
    fn of_pod(message: String) -> Self {
        Self {
            failure: None,
            message,
        }
    }
}

/// A pod that takes one base backup, runs one restore, or lists the archive.
#[derive(Clone, Debug, Default)]
pub struct Task {
    /// The pod.
    pub pod: ObservedPod,
    /// The termination message of its container, after success or failure.
    pub ended: Option<Result<String, TaskError>>,
    /// The PVC on which it keeps the plan of an undo.
    pub plan_volume: Option<String>,
    /// Whether it cannot pull its image, and the spec or the operator now names another repository.
    pub lacks_former_image: bool,
}

impl Task {
    /// The task's result, parsed from the JSON in its termination message; `None` while it runs or may still start.
    pub(crate) fn result<T: DeserializeOwned>(
        &self,
        now: Timestamp,
    ) -> Option<Result<T, TaskError>> {
        Some(self.outcome(now)?.and_then(|json| {
            serde_json::from_str(&json)
                .map_err(|_| TaskError::of_pod("its pod ended without a result".to_owned()))
        }))
    }

    /// The task's termination message, or its error; `None` while it runs or may still start. A pod that has not
    /// started within [`START_TIMEOUT`] counts as failed.
    pub(crate) fn outcome(&self, now: Timestamp) -> Option<Result<String, TaskError>> {
        self.ended.clone().or_else(|| {
            let has_timed_out =
                now.duration_since(self.pod.created?).unsigned_abs() > START_TIMEOUT;
            let problem = self
                .pod
                .problem
                .as_deref()
                .unwrap_or("check that its Secrets and PVCs exist");
            (has_timed_out && !self.pod.running).then(|| {
                Err(TaskError::of_pod(format!(
                    "its pod did not start: {problem}"
                )))
            })
        })
    }
}

/// The first member of a restored cluster. It is called staged until the restore has ended.
#[derive(Clone, Debug)]
pub struct StagedMember {
    /// Its number.
    pub member: i64,
    /// Its PVC.
    pub volume: Volume,
    /// The progress of the restore, from the annotation of that PVC.
    pub progress: Progress,
}

/// The progress of a restore. It is stored on the new member's PVC, where a single write changes it atomically, and
/// where it survives the loss of any status and the deletion of the EtcdRestore.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Progress {
    /// The UID of the EtcdRestore, or for a new cluster a hash of its spec.
    pub request: String,
    /// Whether it creates a new cluster, by `spec.bootstrap`.
    pub is_bootstrap: bool,
    /// The phase.
    pub phase: RestorePhase,
    /// When the phase began. Starting keeps the time of Stopping, because both count towards `maxDowntime`.
    pub since: Timestamp,
    /// The peer URL in the restored data.
    #[serde(rename = "peerURL")]
    pub peer_url: String,
    /// The history in the archive that has the safety backup of the old data, if one was taken before the restore.
    pub saved_in: Option<String>,
    /// What was restored.
    pub restored: Option<Restored>,
    /// Why it failed.
    pub failure: String,
}

impl Progress {
    /// How the restored moment may differ from the requested one.
    pub(crate) fn warnings(&self) -> Option<String> {
        let warnings = &self.restored.as_ref()?.warnings;
        (!warnings.is_empty()).then(|| warnings.join("; "))
    }
}
