//! `EtcdCluster.status`: what the operator reports. It is also the operator's only persistent state.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::{
    api::resource::Quantity,
    apis::meta::v1::{Condition, Time},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{backup::BackupStatus, migration::MigrationStatus, replication::ReplicationStatus};

/// Names of the conditions, in the order in which they are shown. The first three are what helm
/// and GitOps tools wait for.
pub mod condition {
    /// The cluster matches the spec, every member is healthy, and a write has just been committed.
    pub const READY: &str = "Ready";
    /// The operator is changing the cluster, or waits for a change to finish.
    pub const RECONCILING: &str = "Reconciling";
    /// The operator cannot continue, or a wait has passed its deadline. The message says what you can do. While this is
    /// false, its message lists the annotations and fields that have no effect.
    pub const STALLED: &str = "Stalled";
    /// A ready member behind the client Service has just committed a write.
    pub const AVAILABLE: &str = "Available";
    /// Every member of the cluster is healthy.
    pub const ALL_MEMBERS_READY: &str = "AllMembersReady";
    /// All members report the same cluster ID as at creation.
    pub const CLUSTER_ID_CONSISTENT: &str = "ClusterIDConsistent";
    /// A quorum has just answered, and no etcd alarm is active.
    pub const ALARMS_CLEAR: &str = "AlarmsClear";
    /// All members run with the current spec.
    pub const MEMBERS_UPDATED: &str = "MembersUpdated";
    /// Certificates are valid, and the members that answer use the current certificates and CAs.
    pub const TLS_READY: &str = "TLSReady";
    /// The cluster keeps its quorum if any one node or zone fails.
    pub const FAULT_TOLERANT: &str = "FaultTolerant";
    /// The archive has what the cluster held moments ago, and no test restore has failed. Only clusters with
    /// spec.backup have it.
    pub const BACKUP_HEALTHY: &str = "BackupHealthy";
    /// Authentication, issuers and limits match spec.auth and spec.clientLimits. Only clusters with one of these have it.
    /// It is written apart from the others, and is not in [`ALL`].
    pub const ACCESS_READY: &str = "AccessReady";
    /// The conditions that the reconciliation of members writes, in order.
    pub const ALL: &[&str] = &[
        READY,
        RECONCILING,
        STALLED,
        AVAILABLE,
        ALL_MEMBERS_READY,
        CLUSTER_ID_CONSISTENT,
        ALARMS_CLEAR,
        MEMBERS_UPDATED,
        TLS_READY,
        FAULT_TOLERANT,
        BACKUP_HEALTHY,
    ];
}

/// Observed state of the cluster. Only the operator writes it.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct EtcdClusterStatus {
    /// Generation of the spec that this status describes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// Phase of the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub phase: Option<Phase>,
    /// Number of voting members.
    #[serde(default)]
    pub replicas: i32,
    /// Number of healthy voting members.
    #[serde(default)]
    pub ready_replicas: i32,
    /// Healthy members and desired members, for example 3/3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ready: Option<String>,
    /// Label selector of the members' pods.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub selector: Option<String>,
    /// Version of Cairn that members run or are updated to. If spec.version is unset, it is set at creation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// Versions of Cairn that the members' pods run now, separated by commas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub running_version: Option<String>,
    /// The version, spec.image, spec.etcd and spec.pod with which all members were last ready, as JSON. New pods get them while an update is held back.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub applied_settings: Option<String>,
    /// Resource requests of the server's container if spec.pod.resources is unset. Set at creation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requests: Option<BTreeMap<String, Quantity>>,
    /// etcd's cluster ID in hexadecimal. Only a restore and the promotion of a standby change it. A member that reports another ID does not belong to this cluster.
    #[serde(default, skip_serializing_if = "Option::is_none", rename = "clusterID")]
    pub cluster_id: Option<String>,
    /// Name of the leader.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader: Option<String>,
    /// Size of the largest database of a member, rounded up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub db_size: Option<String>,
    /// Client URLs: the Service first, then each member.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub endpoints: Vec<String>,
    /// Number of the next new member. It only increases, so names are never reused.
    #[serde(default)]
    pub next_member: i64,
    /// The members, ordered by number.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub members: Vec<MemberStatus>,
    /// State of TLS.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<TlsStatus>,
    /// State of the backups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupStatus>,
    /// State of the migration from a running etcd.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub migration: Option<Box<MigrationStatus>>,
    /// The role of this site, and the lag of a standby.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replication: Option<Box<ReplicationStatus>>,
    /// When the cluster was created from a backup. EtcdUsers and EtcdRoles that are created until an hour later take over the users and roles with their names.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created_from_backup_at: Option<Time>,
    /// What is needed to apply EtcdUsers, EtcdRoles and spec.auth after a restore. Only clusters that have or had one of these have it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub access: Option<AccessStatus>,
    /// The operation in progress. It is written before the first change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operation: Option<Operation>,
    /// Learners that were discarded since the last promotion.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub abandoned: Option<Abandoned>,
    /// Defragmentations: the next one, the current one, and the last ones.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub defrag: Option<DefragStatus>,
    /// How space was last reclaimed after a NOSPACE alarm.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reclaimed: Option<Reclaimed>,
    /// Always true: the operator starts members with the feature gate LeaseCheckpoint, unless spec.etcd.extraArgs replaces its gates.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lease_checkpoints: bool,
    /// The last value of the annotation cairn.dev/completed-restores, which is lost when the object is replaced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub completed_restores: Option<String>,
    /// The history that the operator compacts if the database keeps growing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_compaction: Option<NextCompaction>,
    /// A change of the spec after which a member did not run. It is not rolled out to other members.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub halted: Option<Halted>,
    /// A lost quorum, and how the cluster continued.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery: Option<RecoveryStatus>,
    /// When the operator started replacements within the last hour.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replacements: Vec<Time>,
    /// Conditions of the cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(schema_with = "conditions_schema")]
    pub conditions: Vec<Condition>,
}

impl EtcdClusterStatus {
    /// The condition of this type.
    pub fn condition(&self, name: &str) -> Option<&Condition> {
        self.conditions
            .iter()
            .find(|condition| condition.type_ == name)
    }
}

/// The state of users and roles across restores.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct AccessStatus {
    /// ID of the etcd cluster to which users, roles and spec.auth were last applied. After a restore it differs from clusterID until they are applied again.
    #[serde(default, skip_serializing_if = "Option::is_none", rename = "clusterID")]
    pub cluster_id: Option<String>,
    /// The last users that were deleted with their EtcdUsers, oldest first. If a restore brings one back, it is deleted again.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub deleted_users: Vec<String>,
    /// The same for roles.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub deleted_roles: Vec<String>,
    /// Users that came with the last restore and have no EtcdUser. They have the passwords and roles of the restored moment.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub undeclared_users: Vec<String>,
}

/// A lost quorum, and how the cluster continued.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct RecoveryStatus {
    /// Hash of the annotation cairn.dev/recover-quorum that existed while there was a quorum. It is ignored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<String>,
    /// While there is no quorum: the last log entry that was seen on a member before.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_seen: Option<LogEntry>,
    /// The member that last continued alone, with its last known log entry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub survivor: Option<LogEntry>,
}

/// A log entry that was seen on a member.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct LogEntry {
    /// The member.
    pub member: String,
    /// Term of the entry; 0 when the member did not answer.
    pub term: i64,
    /// Index of the entry; 0 when the member did not answer.
    pub index: i64,
    /// When.
    pub seen_at: Time,
}

/// State of TLS.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct TlsStatus {
    /// Whether members use TLS among themselves, and the client endpoints are TLS endpoints.
    pub enabled: bool,
    /// Phase of a change to or from TLS, while there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub change: Option<TlsChange>,
    /// Value of cairn.dev/clients-moved from before the change. It is ignored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clients_said: Option<String>,
    /// The Secret for clients, with ca.crt, tls.crt and tls.key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_secret: Option<String>,
    /// The CA for clients.
    #[serde(default, skip_serializing_if = "Option::is_none", rename = "clientCA")]
    pub client_ca: Option<AuthorityStatus>,
    /// The CA for members.
    #[serde(default, skip_serializing_if = "Option::is_none", rename = "peerCA")]
    pub peer_ca: Option<AuthorityStatus>,
    /// When the first of the certificates expires. They are renewed long before.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub not_after: Option<Time>,
    /// When the certificates of the members, the clients and the archiver expire, by the name of their Secret.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub certificates: BTreeMap<String, Time>,
}

/// Phase of a change to or from TLS.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum TlsChange {
    /// Members are restarted one by one to accept connections with and without TLS. Clients need no change yet.
    Preparing,
    /// All members accept both, so that clients can switch. This phase ends when you set the annotation cairn.dev/clients-moved.
    ChangingOver,
    /// Members are restarted one by one to accept only what the spec sets.
    Finishing,
}

/// A CA.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct AuthorityStatus {
    /// Common name of the CA that signs certificates. If its key is lost, that of its successor.
    pub name: String,
    /// When it expires.
    pub not_after: Time,
    /// Phase of a CA rotation, while there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rotation: Option<Rotation>,
    /// Common name of the new CA. It is already trusted, but signs nothing yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
    /// Until when members use certificates that the old ca.crt verifies: many clients read that file only once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waits_for_clients_until: Option<Time>,
    /// During a rotation of the client CA: the connected clients that its next step cuts off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outdated_clients: Option<OutdatedClients>,
}

/// The connected clients that present a certificate of a CA that is being replaced.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct OutdatedClients {
    /// Their number. Each member reports at most 200 for each CA.
    pub count: i64,
    /// The first 20 of them, each as its common name and its address.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub names: Vec<String>,
    /// Running members whose clients are not known: they do not respond.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unchecked_members: Vec<String>,
    /// When one of these values last changed.
    pub updated_at: Time,
}

/// Phase of a CA rotation.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rotation {
    /// The new CA is added to the CA bundles. It signs nothing yet.
    Announcing,
    /// Members get certificates of the new CA. The old CA is still trusted.
    Reissuing,
    /// All certificates are of the new CA. The old CA is trusted for some time, for clients that keep old certificates.
    Retiring,
}

/// Phase of the cluster.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The first member is being created.
    Creating,
    /// The cluster is being restored from a backup, and does not serve yet.
    Restoring,
    /// The first member copies a running etcd, and does not serve yet.
    Migrating,
    /// The cluster copies the primary at another site, or hands over to it. It accepts no writes.
    Standby,
    /// Members are being added.
    Growing,
    /// Members are being removed.
    Shrinking,
    /// A member is being replaced.
    Repairing,
    /// A change is rolled out, member by member.
    Updating,
    /// The cluster matches the spec.
    Running,
    /// The cluster serves, but a member is missing or unhealthy.
    Degraded,
    /// There is no quorum of healthy members.
    Unavailable,
    /// So many members are lost or unreachable that there is no quorum. Bring them back, or decide how to continue.
    QuorumLost,
    /// The operator cannot continue until you decide or correct something.
    Stalled,
    /// Reconciliation is suspended by spec.paused.
    Paused,
    /// All members are stopped by spec.hibernated.
    Hibernated,
    /// The cluster is being deleted.
    Deleting,
}

impl Phase {
    /// All of them.
    pub const ALL: [Self; 15] = [
        Self::Creating,
        Self::Restoring,
        Self::Migrating,
        Self::Growing,
        Self::Shrinking,
        Self::Repairing,
        Self::Updating,
        Self::Running,
        Self::Degraded,
        Self::Unavailable,
        Self::QuorumLost,
        Self::Stalled,
        Self::Paused,
        Self::Hibernated,
        Self::Deleting,
    ];
}

/// One member.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct MemberStatus {
    /// Name of the member and of its StatefulSet.
    pub name: String,
    /// etcd's member ID in hexadecimal.
    #[serde(default, skip_serializing_if = "Option::is_none", rename = "memberID")]
    pub member_id: Option<String>,
    /// Name of its pod.
    pub pod_name: String,
    /// Role of the member.
    pub role: Role,
    /// State of the member.
    pub phase: MemberPhase,
    /// Version of Cairn that it runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// Size of its database, rounded up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub db_size: Option<String>,
    /// Node of its pod, or of its last pod.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Zone of that node; empty if it has none. Absent if the operator may not read nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// Since when it is not ready. Absent while it is ready, or a learner.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub down_since: Option<Time>,
    /// Why it drained its clients, such as SlowDisk. Kept while it does not answer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drain_reason: Option<String>,
    /// Whether its server was killed for exceeding its memory limit, and has not been ready since.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub out_of_memory: bool,
    /// Why it is not ready.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
}

/// Role of a member.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The leader.
    Leader,
    /// A voting member that is not the leader.
    Voter,
    /// A learner: it receives the log and does not vote.
    Learner,
    /// Not in etcd's member list.
    None,
}

/// State of a member.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberPhase {
    /// Its objects are being created, or its pod starts for the first time.
    Provisioning,
    /// It catches up with the leader.
    Learner,
    /// It is healthy.
    Ready,
    /// It does not answer, or reports a problem.
    Unhealthy,
    /// It is being removed, or its pod is terminating after the removal.
    Leaving,
    /// It is stopped by request: it has no pod, and keeps its volume and its membership.
    Stopped,
}

/// The operation in progress. There is at most one.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct Operation {
    /// ID of the operation, unique in this cluster.
    pub id: String,
    /// Type of the operation.
    pub r#type: OperationType,
    /// Number of the member that it changes.
    pub member: i64,
    /// Name of that member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member_name: Option<String>,
    /// Number of a second member: one that joins together with the first, or replaces it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partner: Option<i64>,
    /// The next step.
    pub step: String,
    /// Hash of the spec at the start.
    pub spec_hash: String,
    /// Start time.
    pub started_at: Time,
    /// Number of attempts of this step.
    pub attempt: i64,
    /// When the operation is overdue. It then continues, and a condition reports it.
    pub deadline: Time,
    /// Since when its learner is in etcd's member list without having caught up. The learner timeout starts here.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub learner_since: Option<Time>,
}

impl Operation {
    /// The numbers of the members that the operation affects.
    pub fn members(&self) -> impl Iterator<Item = i64> {
        std::iter::once(self.member).chain(self.partner)
    }

    /// The member that is being replaced because it cannot or must not come back. Such a replacement has no partner,
    /// because the member is removed before its successor joins.
    pub fn lost_member(&self) -> Option<i64> {
        let is_lost = self.r#type == OperationType::Replace && self.partner.is_none();
        is_lost.then_some(self.member)
    }

    /// The members that the operation adds to the cluster: the partner, and for `Bootstrap` and `Grow` also `member`.
    pub fn joining_members(&self) -> impl Iterator<Item = i64> {
        let is_member_joining =
            matches!(self.r#type, OperationType::Bootstrap | OperationType::Grow);
        let member = is_member_joining.then_some(self.member);
        member.into_iter().chain(self.partner)
    }
}

/// What an operation does.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum OperationType {
    /// Creates the first member, and with it the cluster.
    Bootstrap,
    /// Adds one or two members as learners and promotes them.
    Grow,
    /// Removes a member for a scale-in.
    Shrink,
    /// Replaces a member that is lost, or that a user has named. A member that may come back, or still serves, stays until its successor runs.
    Replace,
    /// Discards a learner that did not catch up in time. The operator tries another one later.
    Abandon,
    /// Defragments a member.
    Defragment,
    /// Restarts a member with the current spec.
    Roll,
    /// Continues with one member after the quorum was lost for good, as an annotation requests.
    Recover,
}

impl OperationType {
    /// Whether its member leaves the cluster.
    pub fn removes_member(self) -> bool {
        matches!(self, Self::Shrink | Self::Replace | Self::Abandon)
    }

    /// Its name, as the status has it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Bootstrap => "Bootstrap",
            Self::Grow => "Grow",
            Self::Shrink => "Shrink",
            Self::Replace => "Replace",
            Self::Abandon => "Abandon",
            Self::Defragment => "Defragment",
            Self::Roll => "Roll",
            Self::Recover => "Recover",
        }
    }
}

/// Learners that were discarded since the last promotion.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct Abandoned {
    /// Number of them.
    pub count: u32,
    /// Time of the last one. The next attempt follows after a delay that grows with each failure.
    pub last: Time,
}

/// Defragmentations of the cluster.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct DefragStatus {
    /// Schedule and time zone that nextRunTime was computed from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<String>,
    /// Next time by the schedule.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_run_time: Option<Time>,
    /// Last value of the annotation that was handled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<String>,
    /// The current one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run: Option<DefragRun>,
    /// The last ones, newest first; at most ten.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 10))]
    pub history: Vec<DefragRun>,
}

/// A defragmentation of the cluster.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct DefragRun {
    /// Trigger of the defragmentation.
    pub cause: DefragCause,
    /// Start time. For a scheduled one that was skipped, the time of the schedule.
    pub started_at: Time,
    /// End time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_at: Option<Time>,
    /// Size of the largest database before, rounded up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_before: Option<String>,
    /// Size of the largest database after, rounded up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_after: Option<String>,
    /// Why some members were not defragmented.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
}

/// Trigger of a defragmentation.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum DefragCause {
    /// The schedule.
    Schedule,
    /// A member matched the rule.
    Rule,
    /// The annotation.
    Annotation,
}

/// A compaction that keeps the history from filling the quota.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct NextCompaction {
    /// It deletes the history before this revision.
    pub revision: i64,
    /// It is due when the database uses this many bytes. 0 means that it is due.
    pub at_bytes: i64,
    /// In a nearly full database with storedBytes limits, it happens at this time at the latest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at_time: Option<Time>,
}

/// How space was reclaimed in full databases.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct Reclaimed {
    /// History before this revision was compacted.
    pub revision: i64,
    /// Start time of the compaction. It is retried after some time.
    pub since: Time,
    /// When the alarm was first disarmed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disarmed_at: Option<Time>,
}

/// A change of the spec after which a member did not run.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct Halted {
    /// The member. It may have been removed since.
    pub member: String,
    /// Hash of the spec's pod settings.
    pub spec_hash: String,
    /// Value of the annotation cairn.dev/restart. Another value retries the change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restart: Option<String>,
}

/// The schema of conditions. The list is a map by type, so that other controllers may add their own.
pub(crate) fn conditions_schema(generator: &mut schemars::SchemaGenerator) -> schemars::Schema {
    let item = <Condition as JsonSchema>::json_schema(generator);
    schemars::json_schema!({
        "type": "array",
        "items": item,
        "x-kubernetes-list-type": "map",
        "x-kubernetes-list-map-keys": ["type"],
    })
}
