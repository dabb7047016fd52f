//! What `cairn backup` reports in JSON, and the operator reads. The two may have different versions, so every field is
//! optional when it is read, and none is ever renamed. Times are milliseconds since 1970.
//!
//! A *base* is a backup of the whole database. A *history* is one cluster's sequence of bases and log entries; each
//! restore begins a new one.

use serde::{Deserialize, Serialize};

/// The environment variable with the [`Writer`], as JSON.
pub const WRITER_VARIABLE: &str = "CAIRN_ARCHIVE_WRITER";
/// With this environment variable, a command exits with the code of its [`TaskFailure`]. Users' scripts expect 1.
pub const FAILURE_CODES_VARIABLE: &str = "CAIRN_FAILURE_CODES";
/// The annotation of an EtcdCluster that sets [`Writer::takes_over`].
pub const TAKE_ARCHIVE: &str = "cairn.dev/take-archive";

/// The EtcdCluster for which a pod writes to an archive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Writer {
    /// Its namespace and name, as `prod/db`.
    pub name: String,
    /// Its UID.
    pub uid: String,
    /// The token, from a refusal, with which a user takes the archive from its owner.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub takes_over: Option<String>,
}

/// The failures of a task that the operator treats in a way of their own. Each number is an exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TaskFailure {
    /// Nothing was ever written to the location of the archive. The operator starts an empty cluster only after this.
    NoArchive = 80,
    /// The plan of an undo was reverted, and cannot be resumed.
    PlanReverted = 81,
}

impl TaskFailure {
    /// The failure with this exit code.
    pub fn of(exit_code: i32) -> Option<Self> {
        [Self::NoArchive, Self::PlanReverted]
            .into_iter()
            .find(|failure| exit_code == *failure as i32)
    }
}

/// Where the archiver serves its [`Report`].
pub const REPORT_PATH: &str = "/status";
/// Maximum number of bases in a [`Report`].
pub const MAX_REPORTED_BASES: usize = 2000;
/// Maximum number of gaps in a [`Report`].
pub const MAX_REPORTED_GAPS: usize = 100;

/// The state of an archiver.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Report {
    /// The ID of the history that the archiver writes; empty until it has reached the cluster.
    pub history: String,
    /// The ID of the cluster that it follows, in hexadecimal.
    #[serde(rename = "clusterID")]
    pub cluster_id: String,
    /// The start of the recoverable time range. `None` until the archive has a base backup and the log that follows it.
    pub recoverable_from: Option<i64>,
    /// The end of that range. It does not advance while clients write nothing to the cluster.
    pub recoverable_to: Option<i64>,
    /// The archive may lack the writes of this many of the last seconds.
    pub lag_seconds: u64,
    /// The raft index of the last entry in the archive. 0 if the archiver does not report it.
    pub archived_index: u64,
    /// Whether the archiver has read entries that are not in the archive yet.
    pub has_pending_entries: bool,
    /// When the newest base of the history was taken.
    pub last_base: Option<i64>,
    /// When a test restore of the history last passed.
    pub last_verified: Option<i64>,
    /// How long a restore of the newest moment would take, at the speed of the last test restores.
    pub restore_seconds: Option<u64>,
    /// The size of the archive when it was last listed.
    pub archive_bytes: u64,
    /// What a day adds to the archive, before old backups are deleted. `None` in the first hour of a history.
    pub daily_bytes: Option<u64>,
    /// When the archiver last listed the archive to fill `bases`, in milliseconds since 1970.
    pub listed: Option<i64>,
    /// The newest full backups in the archive, also those from before a restore, the newest first.
    pub bases: Vec<BaseInfo>,
    /// Periods that cannot be restored, the newest first. They all lie outside the recoverable range.
    pub gaps: Vec<Gap>,
    /// What is wrong, the most urgent first.
    pub problems: Vec<Problem>,
}

/// A period that cannot be restored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Gap {
    /// Its start.
    pub from: i64,
    /// Its end.
    pub to: i64,
    /// Why it cannot be restored.
    pub cause: String,
}

/// What can be wrong with a backup, the most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    /// Another cluster owns the archive, so nothing is written to it.
    ArchiveNotOwned,
    /// The bucket or directory that holds the archive refuses writes, or does not answer.
    StoreFailing,
    /// Objects that the archiver wrote are gone, and the archive has no backup of its history.
    ArchiveLost,
    /// No member streams its log entries to the archiver.
    ClusterUnreachable,
    /// The archive cannot be listed.
    ListingFailed,
    /// The last full backup (base) could not be taken.
    BaseFailed,
    /// The newest entries cannot be restored yet, because no base backup precedes them without a gap.
    AwaitingBase,
    /// The archive is far behind the cluster.
    ArchiveLagging,
    /// An object is lost or damaged, and a restore within the retention period would need it.
    ArchiveDamaged,
    /// The archiver's clock disagrees with that of the member whose log it reads.
    ClockSkew,
    /// A test restore failed, or could not be run.
    VerificationFailed,
    /// Old objects could not be deleted.
    RetentionFailed,
    /// The volume of the archive has little free space.
    ArchiveNearlyFull,
}

impl Reason {
    /// All reasons that this version knows.
    pub const ALL: [Self; 13] = [
        Self::ArchiveNotOwned,
        Self::StoreFailing,
        Self::ArchiveLost,
        Self::ClusterUnreachable,
        Self::ListingFailed,
        Self::BaseFailed,
        Self::AwaitingBase,
        Self::ArchiveLagging,
        Self::ArchiveDamaged,
        Self::ClockSkew,
        Self::VerificationFailed,
        Self::RetentionFailed,
        Self::ArchiveNearlyFull,
    ];

    /// Its name in reports, in metrics and in the condition `BackupHealthy`.
    pub fn name(self) -> &'static str {
        match self {
            Self::ArchiveNotOwned => "ArchiveNotOwned",
            Self::StoreFailing => "StoreFailing",
            Self::ArchiveLost => "ArchiveLost",
            Self::ClusterUnreachable => "ClusterUnreachable",
            Self::ListingFailed => "ListingFailed",
            Self::BaseFailed => "BaseFailed",
            Self::AwaitingBase => "AwaitingBase",
            Self::ArchiveLagging => "ArchiveLagging",
            Self::ArchiveDamaged => "ArchiveDamaged",
            Self::ClockSkew => "ClockSkew",
            Self::VerificationFailed => "VerificationFailed",
            Self::RetentionFailed => "RetentionFailed",
            Self::ArchiveNearlyFull => "ArchiveNearlyFull",
        }
    }
}

/// Something that endangers the backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Problem {
    /// The name of a [`Reason`]. A newer archiver may have others.
    pub reason: String,
    /// What happened, and what to do.
    pub message: String,
}

/// A base backup: a copy of the whole database. It is also the result of `cairn backup now`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BaseInfo {
    /// The ID of its history: one cluster's sequence of backups, up to the next restore.
    pub history: String,
    /// The name of its folder.
    pub name: String,
    /// The index of the last log entry that it includes.
    pub index: u64,
    /// The revision of its keys.
    pub revision: i64,
    /// When it was taken, in milliseconds since 1970.
    pub taken: i64,
    /// The size of the database.
    pub bytes: u64,
    /// Its size in the archive.
    pub compressed_bytes: u64,
    /// When it passed a test restore.
    pub verified: Option<i64>,
    /// Whether the archiver took it by its schedule.
    pub scheduled: bool,
}

/// The result of `cairn backup restore`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Restored {
    /// The ID of the history that was restored from.
    pub history: String,
    /// The index of the last log entry that was applied.
    pub index: u64,
    /// The revision of the keys at the restore point.
    pub revision: i64,
    /// By how much the new cluster must raise its revision. In a restored data directory it is already raised.
    pub bump_revision: u64,
    /// The ID of the new cluster in hexadecimal; empty if the restore wrote a snapshot file.
    #[serde(rename = "clusterID")]
    pub cluster_id: String,
    /// How the restored moment may differ from the requested one.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// The exit code of `cairn undo` when it ran to its end, but left keys that had changed since the plan.
pub const UNDO_HAD_CONFLICTS: u8 = 3;

/// The result of `cairn undo`. All fields but the revisions count keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Undone {
    /// The revision whose keys were written back.
    pub to_revision: i64,
    /// The cluster's revision that the plan was made for. An undo to it reverts this undo.
    pub planned_at: i64,
    /// Keys that had been deleted, and exist again.
    pub recreated: u64,
    /// Keys that have their earlier value again.
    pub reverted: u64,
    /// Keys that did not exist then, and were deleted.
    pub deleted: u64,
    /// Keys that were not written, because they have changed since the plan.
    pub conflicts: u64,
    /// Keys that were not written, because they had a lease or have one.
    pub skipped_leased: u64,
    /// Keys that earlier runs of the same plan have written. The other fields leave them out.
    pub written_before: u64,
}
