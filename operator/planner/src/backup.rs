//! Backups and restores: their observed state ([`Backups`]) and their steps ([`Step`]).
//!
//! The operator never opens an archive. Pods that run `cairn backup` do: the archiver, and one pod for each task. The
//! decisions are in `plan/backup.rs` and `plan/restore.rs`, the objects in `desired/backup.rs`.

mod act;
pub(crate) mod observe;
pub mod requests;

use std::{collections::BTreeMap, fmt, time::Duration};

use contract::backup::{Report, Restored};
use crds::{
    EtcdBackup, EtcdClusterSpec, EtcdRestore,
    backup::{Backup, BootstrapRestore, Bucket, Moment, SecretRef},
    requests::{BackupPhase, RestorePhase},
};
use jiff::Timestamp;
use kube::ResourceExt;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{
    events::Kind,
    names::{BASE, Names},
    observe::{PodSeen, Policy, Target, Volume},
};

/// How long the pod of a task may take to start.
pub(crate) const START_TIMEOUT: Duration = Duration::from_secs(600);
/// When a task that keeps a new cluster from starting is run again.
const RETRY_AFTER: Duration = Duration::from_secs(120);

/// The observed state of a cluster's backups.
#[derive(Clone, Debug, Default)]
pub struct Backups {
    /// The archiver's Deployment, and whether it matches the desired state.
    pub archiver: Option<(Target, bool)>,
    /// The archiver's pod with the current template.
    pub archiver_pod: Option<PodSeen>,
    /// The report of that pod.
    pub report: Option<Report>,
    /// A hash of the Secrets that `spec.backup` names.
    pub secrets: String,
    /// A message about one of these Secrets that is missing or lacks an entry.
    pub missing_secret: Option<String>,
    /// The NetworkPolicy of the archiver and the tasks.
    pub policy: Option<Policy>,
    /// The PVC of the archive, if the operator has created it.
    pub volume: Option<Volume>,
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
    pub fn is_staged(&self, number: i64) -> bool {
        self.staged
            .as_ref()
            .is_some_and(|staged| staged.member == number)
    }

    /// The ID of the restored cluster, during the cut-over.
    pub fn next_cluster_id(&self) -> Option<&String> {
        let progress = &self.staged.as_ref()?.progress;
        let restored = progress.restored.as_ref()?;
        (progress.phase == RestorePhase::CuttingOver).then_some(&restored.cluster_id)
    }
}

/// A pod that takes one base backup, runs one restore, or lists the archive.
#[derive(Clone, Debug, Default)]
pub struct Task {
    /// The pod.
    pub pod: PodSeen,
    /// The termination message of its container, after success or failure.
    pub ended: Option<Result<String, String>>,
}

impl Task {
    /// Its result; `None` while it runs or may still start.
    pub(crate) fn result<T: DeserializeOwned>(&self, now: Timestamp) -> Option<Result<T, String>> {
        Some(self.outcome(now)?.and_then(|json| {
            serde_json::from_str(&json).map_err(|_| "its pod ended without a result".to_owned())
        }))
    }

    /// Its termination message, or its error; `None` while it runs or may still start.
    pub(crate) fn outcome(&self, now: Timestamp) -> Option<Result<String, String>> {
        self.ended.clone().or_else(|| {
            let is_late = now.duration_since(self.pod.created?).unsigned_abs() > START_TIMEOUT;
            let trouble = self
                .pod
                .trouble
                .as_deref()
                .unwrap_or("check that its Secrets and PVCs exist");
            (is_late && !self.pod.running).then(|| Err(format!("its pod did not start: {trouble}")))
        })
    }

    /// The step that deletes it, so that it runs again; `None` until it ended long enough ago.
    pub(crate) fn retry(&self, name: &str, now: Timestamp) -> Option<Step> {
        let ended = self.pod.since.or(self.pod.created)?;
        let is_due = !self.pod.deleting && ended.checked_add(RETRY_AFTER).ok()? <= now;
        is_due.then(|| Step::DeleteTask(name.to_owned(), self.pod.target.clone()))
    }
}

/// The first member of a restored cluster, until the restore has ended.
#[derive(Clone, Debug)]
pub struct StagedMember {
    /// Its number.
    pub member: i64,
    /// Its PVC.
    pub volume: Volume,
    /// The annotation of that PVC.
    pub progress: Progress,
}

/// The progress of a restore. It is stored on the new member's PVC, so one write advances it, and it survives the loss
/// of any status and the deletion of the EtcdRestore.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Progress {
    /// The UID of the EtcdRestore, or for a new cluster a hash of its spec.
    pub request: String,
    /// Whether it creates a new cluster, by `spec.bootstrap`.
    pub is_bootstrap: bool,
    /// The phase.
    pub phase: RestorePhase,
    /// When it entered that phase. Stopping and starting count as one phase.
    pub since: Timestamp,
    /// The peer URL in the restored data.
    #[serde(rename = "peerURL")]
    pub peer_url: String,
    /// The history that has the safety base, if one was taken.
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

/// The location of an archive.
#[derive(Clone, Debug, PartialEq)]
pub struct Location {
    /// The bucket or volume.
    pub store: Store,
    /// The prefix or folder in it.
    pub path: String,
    /// The Secret with the encryption key.
    pub key_secret: Option<String>,
    /// The Secrets with keys that only decrypt.
    pub former_key_secrets: Vec<String>,
}

/// The storage of an archive.
#[derive(Clone, Debug, PartialEq)]
pub enum Store {
    /// A bucket.
    Bucket(Box<Bucket>),
    /// A PVC, by its name.
    Volume(String),
}

impl Location {
    /// The archive that a cluster writes to.
    pub fn of_backup(names: &Names, backup: &Backup) -> Self {
        let claim = backup
            .volume
            .as_ref()
            .and_then(|volume| volume.claim_name.as_ref());
        Self::new(
            names,
            &names.cluster,
            backup.s3.as_ref(),
            claim,
            backup.encryption_key_secret_ref.as_ref(),
            &backup.former_encryption_key_secret_refs,
        )
    }

    /// The archive that a new cluster starts from.
    pub fn of_source(names: &Names, source: &BootstrapRestore) -> Self {
        let cluster = source.cluster.as_ref().unwrap_or(&names.cluster);
        let claim = source.volume.as_ref().map(|volume| &volume.claim_name);
        Self::new(
            names,
            cluster,
            source.s3.as_ref(),
            claim,
            source.encryption_key_secret_ref.as_ref(),
            &source.former_encryption_key_secret_refs,
        )
    }

    fn new(
        names: &Names,
        cluster: &str,
        bucket: Option<&Bucket>,
        claim: Option<&String>,
        key: Option<&SecretRef>,
        former_keys: &[SecretRef],
    ) -> Self {
        let (store, path) = match bucket {
            Some(bucket) => {
                let default = || format!("{}/{cluster}", names.namespace);
                (
                    Store::Bucket(Box::new(bucket.clone())),
                    bucket.prefix.clone().unwrap_or_else(default),
                )
            }
            None => (
                Store::Volume(claim.cloned().unwrap_or_else(|| names.archiver())),
                cluster.to_owned(),
            ),
        };
        Self {
            store,
            path,
            key_secret: key.map(|key| key.name.clone()),
            former_key_secrets: former_keys.iter().map(|key| key.name.clone()).collect(),
        }
    }

    /// Whether both name the same archive, whatever their credentials and keys.
    pub fn is_same_archive(&self, other: &Self) -> bool {
        let is_same_store = match (&self.store, &other.store) {
            (Store::Bucket(own), Store::Bucket(other)) => {
                own.bucket == other.bucket && own.endpoint == other.endpoint
            }
            (own, other) => own == other,
        };
        is_same_store && self.path.trim_matches('/') == other.path.trim_matches('/')
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.store {
            Store::Bucket(bucket) => write!(f, "s3://{}/{}", bucket.bucket, self.path),
            Store::Volume(claim) => write!(f, "PVC {claim}, folder {}", self.path),
        }
    }
}

/// `spec.bootstrap.restore`.
pub(crate) fn bootstrap_source(spec: &EtcdClusterSpec) -> Option<&BootstrapRestore> {
    spec.bootstrap.as_ref()?.restore.as_ref()
}

/// The scheduled base that an EtcdBackup represents; `None` for an on-demand backup.
pub(crate) fn shown_base(backup: &EtcdBackup) -> Option<&String> {
    backup.annotations().get(BASE)
}

/// A step of a backup or restore. Each has one effect.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// Create the PVC of the archive.
    CreateArchiveVolume,
    /// Expand the PVC of the archive.
    ExpandArchiveVolume(Target),
    /// Create or update the NetworkPolicy of the archiver and the tasks.
    WritePolicy,
    /// Delete that NetworkPolicy.
    DeletePolicy(Target),
    /// Create or update the archiver.
    WriteArchiver,
    /// Delete the archiver.
    DeleteArchiver(Target),
    /// Add or remove the finalizer for the final backup.
    SetFinalizer(bool),
    /// Create the pod with this name, which finds out whether the archive has a backup.
    CheckArchive(String),
    /// Create the pod with this name, which takes a base.
    StartBackup(String),
    /// Create the pod that restores a moment to a member's PVC.
    StartRestore {
        /// The member.
        member: i64,
        /// The archive.
        from: Location,
        /// The moment.
        to: Moment,
        /// Whether to keep the users of the newest moment in the archive.
        keep_users: bool,
    },
    /// Delete the pod of a task.
    DeleteTask(String, Target),
    /// Create an EtcdBackup with this name, for this scheduled base or as a request.
    CreateRequest(String, Option<String>),
    /// Delete the EtcdBackup of a scheduled base.
    DeleteRequest(String, Target),
    /// Write the status of an EtcdBackup.
    ReportBackup(Box<EtcdBackup>),
    /// Write the status of an EtcdRestore.
    ReportRestore(Box<EtcdRestore>),
    /// Create the PVC of the member that is restored.
    BeginRestore(i64, Progress),
    /// Record the next phase on that PVC. `None` turns it into an ordinary member PVC.
    AdvanceRestore(i64, Target, Option<Progress>),
    /// Remove the old cluster's ID from a retired PVC.
    ForgetClusterId(i64, Target),
}

impl Step {
    /// The step's name, for logs and metrics.
    pub fn name(&self) -> &'static str {
        match self {
            Self::CreateArchiveVolume => "CreateArchiveVolume",
            Self::ExpandArchiveVolume(_) => "ExpandArchiveVolume",
            Self::WritePolicy => "WriteBackupPolicy",
            Self::DeletePolicy(_) => "DeleteBackupPolicy",
            Self::WriteArchiver => "WriteArchiver",
            Self::DeleteArchiver(_) => "DeleteArchiver",
            Self::SetFinalizer(_) => "SetFinalizer",
            Self::CheckArchive(_) => "CheckArchive",
            Self::StartBackup(_) => "StartBackup",
            Self::StartRestore { .. } => "StartRestore",
            Self::DeleteTask(..) => "DeleteTask",
            Self::CreateRequest(..) => "CreateEtcdBackup",
            Self::DeleteRequest(..) => "DeleteEtcdBackup",
            Self::ReportBackup(_) => "ReportBackup",
            Self::ReportRestore(_) => "ReportRestore",
            Self::BeginRestore(..) => "BeginRestore",
            Self::AdvanceRestore(..) => "AdvanceRestore",
            Self::ForgetClusterId(..) => "ForgetClusterID",
        }
    }

    /// The event after this step, if there is one: its kind, reason and note.
    pub(crate) fn event(&self) -> Option<(Kind, &'static str, String)> {
        match self {
            Self::ReportBackup(backup) if backup.phase() == BackupPhase::Failed => {
                let message = backup.status.as_ref()?.message.as_ref()?;
                Some((
                    Kind::Warning,
                    "BackupFailed",
                    format!("EtcdBackup {}: {message}", backup.name_any()),
                ))
            }
            Self::ReportRestore(restore) => {
                let (kind, reason) = match restore.phase() {
                    RestorePhase::Failed => (Kind::Warning, "RestoreFailed"),
                    RestorePhase::Completed => (Kind::Normal, "Restored"),
                    _ => (Kind::Normal, "Restoring"),
                };
                let message = &restore.status.as_ref()?.message;
                Some((
                    kind,
                    reason,
                    format!("EtcdRestore {}: {message}", restore.name_any()),
                ))
            }
            // Before any old member stops, and also for a new cluster, which has no EtcdRestore.
            Self::AdvanceRestore(_, _, Some(progress))
                if progress.phase == RestorePhase::Stopping =>
            {
                Some((Kind::Warning, "RestoreInexact", progress.warnings()?))
            }
            _ => None,
        }
    }
}
