//! `EtcdBackup` and `EtcdRestore`: each is carried out once, for one cluster.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::backup::{DURATION_PATTERN, Moment, OBJECT_NAME_PATTERN, one_choice_of_users_rule};

/// Adds the conditions to the status of a request. Flux and Helm would take one without them for complete. They only
/// repeat the phase, so they are no field of the types.
pub fn add_conditions(status: &mut Value) {
    let phase = status["phase"].as_str().unwrap_or_default();
    let message = status["message"].as_str().unwrap_or_default();
    let states = [
        ("Ready", matches!(phase, "Completed" | "Expired")),
        ("Stalled", phase == "Failed"),
    ];
    let conditions = states.map(|(name, is_true)| {
        let state = if is_true { "True" } else { "False" };
        json!({ "type": name, "status": state, "reason": phase, "message": message })
    });
    status["conditions"] = json!(conditions);
}

pub(crate) fn conditions_schema() -> Value {
    let text = |description| json!({ "type": "string", "description": description });
    json!({
        "description": "Ready once it has completed, Stalled if it has failed.",
        "type": "array",
        "items": {
            "type": "object",
            "properties": {
                "message": text("The message of the status."),
                "reason": text("The phase."),
                "status": text("True or False."),
                "type": text("Ready or Stalled."),
            },
        },
    })
}

/// A base: a copy of the whole database in the archive of a cluster. Create one to take a base now.
#[derive(CustomResource, KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[kube(
    group = "cairn.dev",
    version = "v1alpha1",
    kind = "EtcdBackup",
    namespaced,
    status = "EtcdBackupStatus",
    derive = "PartialEq",
    doc = "A base: a copy of the whole database in the archive of a cluster. Create one to take a base now.",
    selectable = ".spec.cluster",
    validation = Rule::new("self.spec == oldSelf.spec").message("the spec of an EtcdBackup cannot be changed: create another one"),
    printcolumn(name = "Cluster", type_ = "string", json_path = ".spec.cluster"),
    printcolumn(name = "Status", type_ = "string", json_path = ".status.phase"),
    printcolumn(name = "Revision", type_ = "integer", json_path = ".status.revision"),
    printcolumn(name = "Size", type_ = "string", json_path = ".status.size"),
    printcolumn(name = "Taken", type_ = "date", json_path = ".status.takenAt"),
    printcolumn(name = "Verified", type_ = "date", json_path = ".status.verifiedAt"),
    printcolumn(name = "Message", type_ = "string", json_path = ".status.message", priority = 1)
)]
#[serde(rename_all = "camelCase")]
pub struct EtcdBackupSpec {
    /// Name of an EtcdCluster in this namespace. It must have spec.backup.
    #[schemars(length(max = 253), regex(pattern = OBJECT_NAME_PATTERN))]
    pub cluster: String,
}

/// State of a base.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct EtcdBackupStatus {
    /// Phase of the backup.
    #[serde(default)]
    pub phase: BackupPhase,
    /// What it waits for, or why it failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
    /// ID of its history in the archive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history: Option<String>,
    /// Name of its folder in the archive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub base: Option<String>,
    /// Index of its last log entry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub index: Option<i64>,
    /// Revision of its keys.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<i64>,
    /// Its size in the archive, rounded up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<String>,
    /// When it was taken.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub taken_at: Option<Time>,
    /// When the operator saw that it is in the archive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub completed_at: Option<Time>,
    /// When it passed a test restore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verified_at: Option<Time>,
}

/// Phase of a backup.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BackupPhase {
    /// It waits for the cluster, or for another backup.
    #[default]
    Pending,
    /// The base is being taken.
    Running,
    /// The base is in the archive.
    Completed,
    /// There is no base. It is not retried.
    Failed,
    /// The base is no longer in the archive.
    Expired,
}

impl EtcdBackup {
    /// The phase of the backup; `Pending` if it has no status yet.
    pub fn phase(&self) -> BackupPhase {
        self.status
            .as_ref()
            .map(|status| status.phase)
            .unwrap_or_default()
    }

    /// Whether the backup is still pending or running.
    pub fn is_open(&self) -> bool {
        matches!(self.phase(), BackupPhase::Pending | BackupPhase::Running)
    }
}

/// Returns a cluster, or one prefix of its keys, to an earlier moment. All later writes there are undone.
#[derive(CustomResource, KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[kube(
    group = "cairn.dev",
    version = "v1alpha1",
    kind = "EtcdRestore",
    namespaced,
    status = "EtcdRestoreStatus",
    derive = "PartialEq",
    doc = "Returns a cluster, or one prefix of its keys, to an earlier moment. All later writes there are undone.",
    selectable = ".spec.cluster",
    validation = Rule::new("self.spec == oldSelf.spec").message("the spec of an EtcdRestore cannot be changed: create another one"),
    printcolumn(name = "Cluster", type_ = "string", json_path = ".spec.cluster"),
    printcolumn(name = "Status", type_ = "string", json_path = ".status.phase"),
    printcolumn(name = "Revision", type_ = "integer", json_path = ".status.revision"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
    printcolumn(name = "Message", type_ = "string", json_path = ".status.message")
)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("has(self.undo) || has(self.to) != has(self.backup)").message("set either to or backup. For the newest moment write to: {}"))]
#[x_kube(validation = Rule::new("!has(self.undo) || !(has(self.to) || has(self.backup))").message("with undo, write the moment in undo.to"))]
#[x_kube(validation = one_choice_of_users_rule())]
pub struct EtcdRestoreSpec {
    /// Name of an EtcdCluster in this namespace. It is restored from the archive in its spec.backup.
    #[schemars(length(max = 253), regex(pattern = OBJECT_NAME_PATTERN))]
    pub cluster: String,
    /// The moment to restore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<Moment>,
    /// Name of an EtcdBackup to restore, in place of a moment.
    #[schemars(length(max = 253), regex(pattern = OBJECT_NAME_PATTERN))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<String>,
    /// Returns only one prefix to an earlier moment, in place of to or backup. The cluster keeps serving, and the other fields have no effect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub undo: Option<Undo>,
    /// Keeps the current users, roles and passwords. Otherwise they are those of the moment, except for those that EtcdUsers and EtcdRoles manage or have deleted.
    #[serde(default)]
    pub keep_users: bool,
    /// Returns to the users, roles and passwords of the moment, although access was withdrawn since. Without this field or keepUsers, such a restore fails and changes nothing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restore_users: bool,
    /// Takes no base of the current data first. Use it when that fails, for example because the archive is full.
    #[serde(default)]
    pub skip_safety_backup: bool,
    /// Maximum time for which the cluster is stopped. After it the restore fails, and the old members start again. 15m if unset.
    #[schemars(regex(pattern = DURATION_PATTERN), length(min = 2, max = 21))]
    #[x_kube(validation = Rule::new("duration(self) >= duration('1m')").message("maxDowntime is at least 1m"))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_downtime: Option<String>,
}

// The moment is in here, not in `spec.to`. A CRD that lacks `undo` drops the field, and must then refuse the object
// instead of restoring the whole cluster.
/// Writes the earlier state of a prefix as ordinary transactions. It is not atomic beyond 128 keys.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("has(self.resume) || has(self.revert) || has(self.to.time) || has(self.to.revision)").message("set to.time or to.revision"))]
#[x_kube(validation = Rule::new("!(has(self.resume) && has(self.revert))").message("set either resume or revert"))]
#[x_kube(validation = Rule::new("!(has(self.resume) || has(self.revert)) || !(has(self.to.time) || has(self.to.revision) || has(self.to.index) || has(self.to.history) || self.onlyMissing || self.leases != 'Skip')").message("a saved plan cannot be changed: beside resume or revert, set only prefix"))]
pub struct Undo {
    /// The prefix of the keys.
    #[schemars(length(min = 1, max = 4096))]
    pub prefix: String,
    /// The moment to return to: a time or a revision.
    #[serde(default)]
    pub to: Moment,
    /// Name of an EtcdRestore whose undo of this prefix has stopped, in place of to. The rest of its plan is carried out.
    #[schemars(length(max = 253), regex(pattern = OBJECT_NAME_PATTERN))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resume: Option<String>,
    /// Name of an EtcdRestore with an undo of this prefix, in place of to. Exactly the writes of its plan are reverted.
    #[schemars(length(max = 253), regex(pattern = OBJECT_NAME_PATTERN))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revert: Option<String>,
    /// Only recreates deleted keys, and changes no key that exists.
    #[serde(default)]
    pub only_missing: bool,
    /// What happens to keys that had a lease, or have one now.
    #[serde(default)]
    pub leases: UndoLeases,
}

impl Undo {
    /// The name of the EtcdRestore whose plan it resumes or reverts.
    pub fn original(&self) -> Option<&String> {
        self.resume.as_ref().or(self.revert.as_ref())
    }
}

/// What an undo does with keys that had a lease, or have one now.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum UndoLeases {
    /// They stay as they are.
    #[default]
    Skip,
    /// They are written with their earlier lease, if it still exists.
    Attach,
    /// They are written without a lease, and never expire.
    Detach,
}

/// State of a restore.
#[derive(JsonSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct EtcdRestoreStatus {
    /// Phase of the restore.
    #[serde(default)]
    pub phase: RestorePhase,
    /// What is in progress, or why it failed.
    #[serde(default)]
    pub message: String,
    /// The first member of the restored cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member: Option<String>,
    /// Revision of the keys at the restored moment. The restored cluster continues with a much higher one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<i64>,
    /// ID of the history before the restore. Restore that history to undo this restore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous_history: Option<String>,
    /// After an undo, the revision before it. An undo to that revision reverts this one, and all later changes of the prefix.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous_revision: Option<i64>,
    /// The PVC with the plan of an undo. It is deleted with the EtcdRestore that made the plan.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub plan_volume: Option<String>,
}

/// Phase of a restore.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RestorePhase {
    /// It has not begun.
    #[default]
    Pending,
    /// A base of the current data is being taken. The cluster serves.
    BackingUp,
    /// The moment is being restored to a new volume, or an undo writes its keys. The cluster serves.
    Restoring,
    /// The old members are being stopped.
    Stopping,
    /// The new member starts.
    Starting,
    /// Clients are routed to the new member. The restore can no longer be cancelled.
    CuttingOver,
    /// The cluster serves the restored data, and grows to its size again.
    Completed,
    /// The cluster continues with its old members and their data; an undo may have written some keys. It is not retried.
    Failed,
}

impl EtcdRestore {
    /// The phase of the restore; `Pending` if it has no status yet.
    pub fn phase(&self) -> RestorePhase {
        self.status
            .as_ref()
            .map(|status| status.phase)
            .unwrap_or_default()
    }

    /// Whether it has neither completed nor failed.
    pub fn is_open(&self) -> bool {
        !matches!(self.phase(), RestorePhase::Completed | RestorePhase::Failed)
    }
}
