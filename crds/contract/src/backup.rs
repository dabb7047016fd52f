//! What `cairn backup` reports in JSON, and the operator reads. The two may have different versions, so every field is
//! optional when it is read, and none is ever renamed. Times are milliseconds since 1970.

use serde::{Deserialize, Serialize};

/// How the error of `cairn backup list` begins if nothing was ever written to the place, and only then. The operator
/// starts an empty cluster after this answer. Released servers give it too, so it never changes.
pub const NO_ARCHIVE: &str = "Error: there is no archive in ";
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
    /// The history that it writes; empty until it has reached the cluster.
    pub history: String,
    /// The ID of the cluster that it follows, in hexadecimal.
    #[serde(rename = "clusterID")]
    pub cluster_id: String,
    /// The start of the recoverable time range. `None` until there is a base that the log continues.
    pub recoverable_from: Option<i64>,
    /// The end of that range. It does not advance while nothing is written.
    pub recoverable_to: Option<i64>,
    /// For how long writes may be missing in the archive.
    pub lag_seconds: u64,
    /// When the newest base of the history was taken.
    pub last_base: Option<i64>,
    /// When a test restore of the history last passed.
    pub last_verified: Option<i64>,
    /// When `bases` were listed.
    pub listed: Option<i64>,
    /// The newest bases of all histories, the newest first.
    pub bases: Vec<BaseInfo>,
    /// Periods of the history that cannot be restored, the newest first. The recoverable range includes none.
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
    /// The store refuses writes, or does not answer.
    StoreFailing,
    /// Objects that the archiver wrote are gone, and the archive has no backup of its history.
    ArchiveLost,
    /// No member sends its journal.
    ClusterUnreachable,
    /// The archive cannot be listed.
    ListingFailed,
    /// The last base could not be taken.
    BaseFailed,
    /// No base leads to the newest entries yet.
    AwaitingBase,
    /// The archive is far behind the cluster.
    ArchiveLagging,
    /// An object that a restore in the retained range needs is lost or damaged.
    ArchiveDamaged,
    /// The clocks of the archiver and of the followed member disagree.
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
    pub const ALL: [Self; 12] = [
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

/// A base. Also the result of `cairn backup now`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BaseInfo {
    /// Its history.
    pub history: String,
    /// The name of its folder.
    pub name: String,
    /// Its last entry.
    pub index: u64,
    /// The revision of its keys.
    pub revision: i64,
    /// When it was taken.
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
    /// The history that has the moment.
    pub history: String,
    /// The last entry that was applied.
    pub index: u64,
    /// The revision of the keys at the moment.
    pub revision: i64,
    /// By how much the revision of the new cluster must be higher. A data directory has this already.
    pub bump_revision: u64,
    /// The ID of the new cluster in hexadecimal; empty for a snapshot.
    #[serde(rename = "clusterID")]
    pub cluster_id: String,
    /// How the restored moment may differ from the requested one.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}
