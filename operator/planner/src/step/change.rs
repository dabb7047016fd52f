//! The changes of the status that a rule returns. Only the planner's loop applies them.

use crds::{
    EtcdClusterStatus,
    migration::MigrationStatus,
    status::{Abandoned, DefragStatus, LogEntry, NextCompaction, Operation, Reclaimed, TlsChange},
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

/// What later rules and later reconciliations need to know. Each variant is named after its field of the status.
#[derive(Clone, Debug, PartialEq)]
pub enum StatusChange {
    /// Begins, updates or ends the operation. The same write reserves its member numbers.
    Operation(Option<Operation>),
    /// Reserves all member numbers below this one.
    NextMember(i64),
    /// The learners that were abandoned in a row.
    Abandoned(Option<Abandoned>),
    /// The replacements that count towards `spec.repair.maxPerHour`.
    Replacements(Vec<Time>),
    /// The last entry of the member that continues alone.
    Survivor(LogEntry),
    /// The runs of defragmentation.
    Defrag(Option<DefragStatus>),
    /// The attempt to clear the alarm NOSPACE.
    Reclaimed(Option<Reclaimed>),
    /// The next early compaction.
    NextCompaction(Option<NextCompaction>),
    /// Whether TLS is enabled, and the stage of its change.
    Tls(bool, Option<TlsChange>),
    /// The progress of a migration.
    Migration(Option<Box<MigrationStatus>>),
    /// The site for which the operator fences this one.
    DemotedFor(String),
    /// When the cluster got its first data from a backup. The first time stays.
    CreatedFromBackupAt(Time),
}

impl StatusChange {
    pub(crate) fn apply(self, status: &mut EtcdClusterStatus) {
        match self {
            Self::Operation(operation) => {
                if let Some(highest) = operation.iter().flat_map(Operation::members).max() {
                    Self::NextMember(highest.saturating_add(1)).apply(status);
                }
                status.operation = operation;
            }
            Self::NextMember(number) => status.next_member = status.next_member.max(number),
            Self::Abandoned(abandoned) => status.abandoned = abandoned,
            Self::Replacements(times) => status.replacements = times,
            Self::Survivor(entry) => status.recovery.get_or_insert_default().survivor = Some(entry),
            Self::Defrag(defrag) => status.defrag = defrag,
            Self::Reclaimed(attempt) => status.reclaimed = attempt,
            Self::NextCompaction(next) => status.next_compaction = next,
            Self::Tls(enabled, change) => {
                let tls = status.tls.get_or_insert_default();
                (tls.enabled, tls.change) = (enabled, change);
            }
            Self::Migration(migration) => status.migration = migration,
            Self::DemotedFor(site) => {
                status.replication.get_or_insert_default().demoted_for = Some(site)
            }
            Self::CreatedFromBackupAt(time) => {
                _ = status.created_from_backup_at.get_or_insert(time)
            }
        }
    }
}
