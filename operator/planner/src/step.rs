//! The steps that the planner can choose. Each makes at most one change.

pub mod backup;
pub mod certificates;
pub mod change;
pub(crate) mod deferred;
pub(crate) mod leadership;
pub mod members;
pub mod migration;
pub(crate) mod operation;
pub mod site;
pub mod verdict;
pub mod wait;

use std::borrow::Cow;

use contract::Record;

use crate::{
    common::Relabel,
    etcd::Alarm,
    metadata::ObjectVersion,
    step::{
        backup::BackupStep, certificates::CertificateStep, migration::MigrationStep,
        site::SiteStep, wait::Awaited,
    },
};

/// One change in Kubernetes or etcd, or none. Members are identified by their number. An `ObjectVersion` is the
/// observed UID and resourceVersion of the object to change.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// A step for an object that all members share.
    Shared(SharedStep),
    /// A step for a member's bootstrap record.
    Record(RecordStep),
    /// A step for a member's StatefulSet.
    Set(SetStep),
    /// A step for a member's pod.
    Pod(PodStep),
    /// A step for a member's data PVC.
    Volume(VolumeStep),
    /// A step for etcd itself.
    Etcd(EtcdStep),
    /// A step for the WAL PVC of this member.
    Wal(i64, WalStep),
    /// A step for certificates.
    Certificates(CertificateStep),
    /// Correct the common labels and annotations of an object.
    Relabel(Box<Relabel>),
    /// A step for backups or restores.
    Backup(Box<BackupStep>),
    /// A step of a migration.
    Migration(MigrationStep),
    /// Do nothing until this has happened.
    Wait(Awaited),
    /// Do nothing: the cluster is in the desired state, or a user has to act.
    Rest,
}

/// A step for an object that all members share.
#[derive(Clone, Debug, PartialEq)]
pub enum SharedStep {
    /// Create the headless Service.
    CreatePeerService,
    /// Update the headless Service to its desired state.
    ApplyPeerService,
    /// Create the members' NetworkPolicy.
    CreateNetworkPolicy,
    /// Update the NetworkPolicy to its desired state.
    ApplyNetworkPolicy,
    /// Delete the NetworkPolicy, because the spec disables it.
    DeleteNetworkPolicy(ObjectVersion),
    /// Create the client Service.
    CreateClientService,
    /// Update the client Service to its desired state, or replace it if it needs a new load balancer.
    ApplyClientService,
    /// Create the PodDisruptionBudget with this `minAvailable`.
    CreateBudget(i32),
    /// Update the PodDisruptionBudget to this `minAvailable`.
    ApplyBudget(i32),
    /// Delete the PodDisruptionBudget: a single member or a hibernated cluster has none.
    DeleteBudget(ObjectVersion),
}

/// A step for a member's bootstrap record.
#[derive(Clone, Debug, PartialEq)]
pub enum RecordStep {
    /// Create a member's bootstrap record with the action `hold`.
    Hold(i64),
    /// Replace a member's bootstrap record.
    WriteRecord {
        /// The member.
        member: i64,
        /// The new record.
        record: Record,
        /// UID of the PVC that the record is valid for.
        volume_uid: Option<String>,
        /// The record that is replaced; `None` when it is gone.
        replaces: Option<ObjectVersion>,
    },
    /// Delete the bootstrap record of a removed member.
    DeleteRecord {
        /// The member.
        member: i64,
        /// The record.
        record: ObjectVersion,
    },
}

/// A step for a member's StatefulSet.
#[derive(Clone, Debug, PartialEq)]
pub enum SetStep {
    /// Create a member's StatefulSet.
    CreateSet(i64),
    /// Update a member's StatefulSet, so that its next pod has the current spec.
    ReplaceSet {
        /// The member.
        member: i64,
        /// The StatefulSet.
        set: ObjectVersion,
    },
    /// Revert a hand edit of a member's StatefulSet. An update that is held back stays so.
    RevertSet {
        /// The member.
        member: i64,
        /// The StatefulSet.
        set: ObjectVersion,
    },
    /// Annotate a member's StatefulSet with its generation, so that a later hand edit shows.
    NoteSet {
        /// The member.
        member: i64,
        /// The StatefulSet.
        set: ObjectVersion,
    },
    /// Label a member's pod template, so that the client Service selects its future pods.
    ServeSet {
        /// The member.
        member: i64,
        /// The StatefulSet.
        set: ObjectVersion,
    },
    /// Remove that label from a member's pod template, so that the client Service does not select its future pods.
    UnserveSet {
        /// The member.
        member: i64,
        /// The StatefulSet.
        set: ObjectVersion,
    },
    /// Scale a member's StatefulSet to zero or back to one.
    ScaleSet {
        /// The member.
        member: i64,
        /// The StatefulSet.
        set: ObjectVersion,
        /// Whether to scale to zero.
        stopped: bool,
    },
    /// Delete the StatefulSet of a removed member, and with it the pod.
    DeleteSet {
        /// The member.
        member: i64,
        /// The StatefulSet.
        set: ObjectVersion,
    },
}

/// A step for a member's pod.
#[derive(Clone, Debug, PartialEq)]
pub enum PodStep {
    /// Annotate a pod, so that its kubelet refreshes the mounted bootstrap record at once.
    Announce {
        /// The member.
        member: i64,
        /// The ID of the bootstrap record.
        record: String,
        /// UID of the pod.
        pod: String,
    },
    /// Add a pod to the client Service.
    ServePod {
        /// The member.
        member: i64,
        /// UID of the pod.
        pod: String,
    },
    /// Remove a pod from the client Service.
    UnservePod {
        /// The member.
        member: i64,
        /// UID of the pod.
        pod: String,
    },
    /// Evict a serving pod, if the PodDisruptionBudget allows it. Its StatefulSet creates the next one.
    EvictPod {
        /// The member.
        member: i64,
        /// The pod.
        pod: ObjectVersion,
    },
    /// Delete a pod that does not serve. The PodDisruptionBudget would block an eviction without protecting anything.
    DeletePod {
        /// The member.
        member: i64,
        /// The pod.
        pod: ObjectVersion,
    },
}

/// A step for a member's data PVC.
#[derive(Clone, Debug, PartialEq)]
pub enum VolumeStep {
    /// Create a member's PVC.
    CreateVolume(i64),
    /// Annotate a member's PVC with the cluster ID and the TLS mode of its ports.
    NoteCluster {
        /// The member.
        member: i64,
        /// The etcd cluster ID.
        cluster_id: String,
        /// The PVC.
        volume: ObjectVersion,
    },
    /// Adopt a PVC of an earlier EtcdCluster with the same name.
    AdoptVolume {
        /// The PVC's name.
        name: String,
        /// The cluster UID that is stored in the data on the volume.
        identity: String,
        /// The PVC.
        volume: ObjectVersion,
    },
    /// Expand a PVC.
    GrowVolume {
        /// The member.
        member: i64,
        /// The PVC.
        volume: ObjectVersion,
    },
    /// Add or remove the owner reference of a PVC.
    OwnVolume {
        /// The member.
        member: i64,
        /// Whether the PVC is deleted with the cluster.
        owned: bool,
        /// The PVC.
        volume: ObjectVersion,
    },
    /// Mark the PVC of a removed member as retired.
    RetireVolume {
        /// The member.
        member: i64,
        /// The PVC.
        volume: ObjectVersion,
        /// Why it is retired, usually the operation's type. This determines how long it is kept.
        by: &'static str,
    },
    /// Make a retired PVC that of its member again, for a recovery.
    ReinstateVolume {
        /// The member.
        member: i64,
        /// The PVC.
        volume: ObjectVersion,
    },
    /// Delete a PVC and its data. The PVC is retired, still Pending, or that of a failed restore.
    DeleteVolume {
        /// The member.
        member: i64,
        /// The PVC.
        volume: ObjectVersion,
    },
}

/// A step for etcd itself.
#[derive(Clone, Debug, PartialEq)]
pub enum EtcdStep {
    /// Add a member to etcd as a learner.
    AddLearner(i64),
    /// Promote a learner to a voter.
    Promote {
        /// The member.
        member: i64,
        /// Its etcd member ID.
        id: u64,
    },
    /// Update a member's peer URL in etcd's member list.
    MoveMember {
        /// The member.
        member: i64,
        /// Its etcd member ID.
        id: u64,
    },
    /// Remove a member from etcd's member list. This cannot be undone.
    RemoveMember {
        /// The member.
        member: i64,
        /// Its etcd member ID.
        id: u64,
    },
    /// Transfer leadership to another member.
    MoveLeader {
        /// The leader.
        member: i64,
        /// The IP address of the leader's pod.
        leader: String,
        /// The etcd member ID of the transferee.
        to: u64,
    },
    /// Compact the history before this revision.
    Compact(i64),
    /// The same while there is no alarm.
    CompactEarly(i64),
    /// Defragment a member, and record that on its PVC.
    Defragment {
        /// The member.
        member: i64,
        /// The IP address of the member's pod.
        address: String,
        /// UID of the PVC.
        volume: String,
    },
    /// Disarm an alarm.
    Disarm(Alarm),
    /// Enable a downgrade to this etcd version, or cancel the downgrade (`None`).
    Downgrade(Option<String>),
    /// A request about the role of the site.
    Site(Box<SiteStep>),
}

/// A step for a member's WAL PVC.
#[derive(Clone, Debug, PartialEq)]
pub enum WalStep {
    /// Create the WAL PVC, owned by the data PVC with this UID.
    Create(String),
    /// Give the WAL PVC the cluster's labels, and make the data PVC with this UID its owner.
    Adopt(String, ObjectVersion),
    /// Expand the WAL PVC.
    Grow(ObjectVersion),
    /// Delete the WAL PVC while it is Pending.
    Delete(ObjectVersion),
}

impl From<BackupStep> for Step {
    fn from(step: BackupStep) -> Self {
        Self::Backup(Box::new(step))
    }
}

impl From<MigrationStep> for Step {
    fn from(step: MigrationStep) -> Self {
        Self::Migration(step)
    }
}

impl Step {
    /// Whether the step is deferred when it fails: it is retried after a backoff, and other steps continue meanwhile.
    /// That is safe for these steps, because work on other members does not depend on them.
    pub fn can_wait(&self) -> bool {
        if let Self::Migration(step) = self {
            return step.service().is_some();
        }
        matches!(
            self,
            Self::Shared(SharedStep::ApplyPeerService)
                | Self::Shared(SharedStep::CreateBudget(_))
                | Self::Shared(SharedStep::ApplyBudget(_))
                | Self::Shared(SharedStep::CreateNetworkPolicy)
                | Self::Shared(SharedStep::ApplyNetworkPolicy)
                | Self::Shared(SharedStep::DeleteNetworkPolicy(_))
                | Self::Shared(SharedStep::CreateClientService)
                | Self::Shared(SharedStep::ApplyClientService)
                | Self::Volume(VolumeStep::GrowVolume { .. })
                | Self::Volume(VolumeStep::OwnVolume { .. })
                | Self::Wal(_, WalStep::Adopt(..) | WalStep::Grow(_))
                | Self::Volume(VolumeStep::DeleteVolume { .. })
                | Self::Set(SetStep::CreateSet(_))
                | Self::Set(
                    SetStep::ReplaceSet { .. }
                        | SetStep::RevertSet { .. }
                        | SetStep::NoteSet { .. }
                )
                | Self::Etcd(EtcdStep::MoveLeader { .. })
                | Self::Etcd(EtcdStep::Downgrade(_))
                | Self::Etcd(
                    EtcdStep::Compact(_) | EtcdStep::CompactEarly(_) | EtcdStep::Disarm(_)
                )
                | Self::Certificates(_)
                | Self::Relabel(_)
                | Self::Backup(_)
                | Self::Etcd(EtcdStep::Site(_))
        )
    }

    /// The key under which the step is deferred when it fails; see [`pki::step::Step::key`].
    pub fn key(&self) -> Cow<'static, str> {
        match self {
            Self::Certificates(step) => step.key(),
            Self::Migration(step) => {
                format!("{} {}", step.name(), step.service().unwrap_or_default()).into()
            }
            _ => self.name().into(),
        }
    }

    /// The step's name, for logs, metrics and `status.operation`.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Shared(SharedStep::CreatePeerService) => "CreatePeerService",
            Self::Shared(SharedStep::ApplyPeerService) => "ApplyPeerService",
            Self::Shared(SharedStep::CreateNetworkPolicy) => "CreateNetworkPolicy",
            Self::Shared(SharedStep::ApplyNetworkPolicy) => "ApplyNetworkPolicy",
            Self::Shared(SharedStep::DeleteNetworkPolicy(_)) => "DeleteNetworkPolicy",
            Self::Shared(SharedStep::CreateClientService) => "CreateClientService",
            Self::Shared(SharedStep::ApplyClientService) => "ApplyClientService",
            Self::Shared(SharedStep::CreateBudget(_)) => "CreateBudget",
            Self::Shared(SharedStep::ApplyBudget(_)) => "ApplyBudget",
            Self::Shared(SharedStep::DeleteBudget(_)) => "DeleteBudget",
            Self::Record(RecordStep::Hold(_)) => "Hold",
            Self::Volume(VolumeStep::CreateVolume(_)) => "CreateVolume",
            Self::Set(SetStep::CreateSet(_)) => "CreateSet",
            Self::Record(RecordStep::WriteRecord { .. }) => "WriteRecord",
            Self::Pod(PodStep::Announce { .. }) => "Announce",
            Self::Volume(VolumeStep::AdoptVolume { .. }) => "AdoptVolume",
            Self::Volume(VolumeStep::NoteCluster { .. }) => "NoteCluster",
            Self::Set(SetStep::ServeSet { .. }) => "ServeSet",
            Self::Pod(PodStep::ServePod { .. }) => "ServePod",
            Self::Etcd(EtcdStep::AddLearner(_)) => "AddLearner",
            Self::Etcd(EtcdStep::Promote { .. }) => "Promote",
            Self::Etcd(EtcdStep::MoveMember { .. }) => "MoveMember",
            Self::Set(SetStep::UnserveSet { .. }) => "UnserveSet",
            Self::Pod(PodStep::UnservePod { .. }) => "UnservePod",
            Self::Etcd(EtcdStep::MoveLeader { .. }) => "MoveLeader",
            Self::Etcd(EtcdStep::Compact(_)) => "Compact",
            Self::Etcd(EtcdStep::CompactEarly(_)) => "CompactEarly",
            Self::Etcd(EtcdStep::Defragment { .. }) => "Defragment",
            Self::Etcd(EtcdStep::Disarm(_)) => "Disarm",
            Self::Etcd(EtcdStep::Downgrade(_)) => "Downgrade",
            Self::Etcd(EtcdStep::RemoveMember { .. }) => "RemoveMember",
            Self::Set(SetStep::DeleteSet { .. }) => "DeleteSet",
            Self::Volume(VolumeStep::RetireVolume { .. }) => "RetireVolume",
            Self::Volume(VolumeStep::ReinstateVolume { .. }) => "ReinstateVolume",
            Self::Record(RecordStep::DeleteRecord { .. }) => "DeleteRecord",
            Self::Volume(VolumeStep::DeleteVolume { .. }) => "DeleteVolume",
            Self::Set(SetStep::ReplaceSet { .. }) => "ReplaceSet",
            Self::Set(SetStep::RevertSet { .. }) => "RevertSet",
            Self::Set(SetStep::NoteSet { .. }) => "NoteSet",
            Self::Pod(PodStep::EvictPod { .. }) => "EvictPod",
            Self::Pod(PodStep::DeletePod { .. }) => "DeletePod",
            Self::Set(SetStep::ScaleSet { .. }) => "ScaleSet",
            Self::Volume(VolumeStep::GrowVolume { .. }) => "GrowVolume",
            Self::Volume(VolumeStep::OwnVolume { .. }) => "OwnVolume",
            Self::Wal(_, WalStep::Create(_)) => "CreateWalVolume",
            Self::Wal(_, WalStep::Adopt(..)) => "AdoptWalVolume",
            Self::Wal(_, WalStep::Grow(_)) => "GrowWalVolume",
            Self::Wal(_, WalStep::Delete(_)) => "DeleteWalVolume",
            Self::Certificates(step) => step.name(),
            Self::Relabel(_) => "Relabel",
            Self::Backup(step) => step.name(),
            Self::Migration(step) => step.name(),
            Self::Etcd(EtcdStep::Site(step)) => step.name(),
            Self::Wait(_) => "Wait",
            Self::Rest => "Rest",
        }
    }
}
