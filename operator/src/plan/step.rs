//! The steps: one effect each.

use std::borrow::Cow;

use record::Record;

use crate::{backup, etcd::Alarm, observe::Target, pki};

/// One effect, or none.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// Make the headless service.
    CreatePeerService,
    /// Bring it back to what it should be.
    ApplyPeerService,
    /// Make the policy of who reaches the members.
    CreateNetworkPolicy,
    /// Bring it back to what it should be.
    ApplyNetworkPolicy,
    /// The spec wants none.
    DeleteNetworkPolicy(Target),
    /// Make the clients' service.
    CreateClientService,
    /// Bring it back to what it should be.
    ApplyClientService,
    /// Make the disruption budget.
    CreateBudget(i32),
    /// Change it.
    ApplyBudget(i32),
    /// A single member has none.
    DeleteBudget(Target),
    /// Make a member's record, which tells it to wait.
    Hold(i64),
    /// Make a member's claim.
    CreateVolume(i64),
    /// Make a member's StatefulSet.
    CreateSet(i64),
    /// Replace a member's record.
    WriteRecord {
        /// The member.
        member: i64,
        /// What it is told.
        record: Record,
        /// The claim that this holds for.
        volume_uid: Option<String>,
        /// The record that is replaced; `None` when it is gone.
        replaces: Option<Target>,
    },
    /// Touch a pod, so that its kubelet shows it the record at once.
    Announce {
        /// The member.
        member: i64,
        /// The record.
        record: String,
        /// UID of the pod.
        pod: String,
    },
    /// Take over a claim of an earlier object of the cluster's name.
    AdoptVolume {
        /// The claim's name.
        name: String,
        /// The UID that the data on it know their cluster by.
        identity: String,
        /// The claim.
        volume: Target,
    },
    /// Note the cluster's ID on a member's claim, and what its ports take.
    NoteCluster {
        /// The member.
        member: i64,
        /// The ID.
        cluster_id: String,
        /// The claim.
        volume: Target,
    },
    /// Let the pods of a member be born as serving.
    ServeSet {
        /// The member.
        member: i64,
        /// The StatefulSet.
        set: Target,
    },
    /// Let clients reach a pod.
    ServePod {
        /// The member.
        member: i64,
        /// UID of the pod.
        pod: String,
    },
    /// Let the pods of a member be born as not serving.
    UnserveSet {
        /// The member.
        member: i64,
        /// The StatefulSet.
        set: Target,
    },
    /// Let clients no longer reach a pod.
    UnservePod {
        /// The member.
        member: i64,
        /// UID of the pod.
        pod: String,
    },
    /// Add a member to etcd's list, without a vote.
    AddLearner(i64),
    /// Give it its vote.
    Promote {
        /// The member.
        member: i64,
        /// etcd's ID of it.
        id: u64,
    },
    /// Let the others call a member by another URL.
    MoveMember {
        /// The member.
        member: i64,
        /// etcd's ID of it.
        id: u64,
    },
    /// Let the leader hand over before it leaves.
    MoveLeader {
        /// The leader.
        member: i64,
        /// Its address.
        leader: String,
        /// etcd's ID of the one that is to lead.
        to: u64,
    },
    /// Give up the history before this revision.
    Compact(i64),
    /// Let a member give back the space that nothing uses, and note on its claim that it has.
    Defragment {
        /// The member.
        member: i64,
        /// Its address.
        address: String,
        /// UID of the claim.
        volume: String,
    },
    /// Take an alarm back.
    Disarm(Alarm),
    /// Tell the cluster to go down to this release of etcd, or no longer to go down.
    Downgrade(Option<String>),
    /// Take a member out of etcd's list, for good.
    RemoveMember {
        /// The member.
        member: i64,
        /// etcd's ID of it.
        id: u64,
    },
    /// Delete the StatefulSet of a member that has left, and with it its pod.
    DeleteSet {
        /// The member.
        member: i64,
        /// The StatefulSet.
        set: Target,
    },
    /// Note on the claim of a member that has left that it is no member's any more.
    RetireVolume {
        /// The member.
        member: i64,
        /// The claim.
        volume: Target,
        /// The operation's type.
        by: &'static str,
    },
    /// Delete the record of a member that has left.
    DeleteRecord {
        /// The member.
        member: i64,
        /// The record.
        record: Target,
    },
    /// Delete a claim, and with it its data: a retired one, or one to which no disk has come.
    DeleteVolume {
        /// The member.
        member: i64,
        /// The claim.
        volume: Target,
    },
    /// Let the next pod of a member be made from what the spec says now.
    ReplaceSet {
        /// The member.
        member: i64,
        /// The StatefulSet.
        set: Target,
    },
    /// End a pod that serves, if the disruption budget lets it go. Its StatefulSet makes the next one.
    EvictPod {
        /// The member.
        member: i64,
        /// The pod.
        pod: Target,
    },
    /// End a pod that does not run: the budget protects nothing there, and would keep it.
    DeletePod {
        /// The member.
        member: i64,
        /// The pod.
        pod: Target,
    },
    /// Stop a member, or let it run again.
    ScaleSet {
        /// The member.
        member: i64,
        /// The StatefulSet.
        set: Target,
        /// Whether it is stopped.
        stopped: bool,
    },
    /// Let a claim grow.
    GrowVolume {
        /// The member.
        member: i64,
        /// The claim.
        volume: Target,
    },
    /// Let a claim go with the cluster, or stay.
    OwnVolume {
        /// The member.
        member: i64,
        /// Whether it goes.
        owned: bool,
        /// The claim.
        volume: Target,
    },
    /// Something about certificates.
    Certificates(pki::Step),
    /// Something about backups and restores.
    Backup(Box<backup::Step>),
    /// Nothing: something is under way.
    Wait,
    /// Nothing: all is as it should be, or somebody has to act.
    Rest,
}

impl From<backup::Step> for Step {
    fn from(step: backup::Step) -> Self {
        Self::Backup(Box::new(step))
    }
}

impl Step {
    /// Whether nothing else rests on it but its own member, so that others go on when it fails.
    pub fn can_wait(&self) -> bool {
        matches!(
            self,
            Self::ApplyPeerService
                | Self::CreateBudget(_)
                | Self::ApplyBudget(_)
                | Self::CreateNetworkPolicy
                | Self::ApplyNetworkPolicy
                | Self::DeleteNetworkPolicy(_)
                | Self::CreateClientService
                | Self::ApplyClientService
                | Self::GrowVolume { .. }
                | Self::OwnVolume { .. }
                | Self::DeleteVolume { .. }
                | Self::CreateSet(_)
                | Self::ReplaceSet { .. }
                | Self::MoveLeader { .. }
                | Self::Downgrade(_)
                | Self::Certificates(_)
                | Self::Backup(_)
        )
    }

    /// By what it is put off when it fails; see [`pki::Step::key`].
    pub fn key(&self) -> Cow<'static, str> {
        match self {
            Self::Certificates(step) => step.key(),
            _ => self.name().into(),
        }
    }

    /// The step's name, for logs, metrics and the operation's record.
    pub fn name(&self) -> &'static str {
        match self {
            Self::CreatePeerService => "CreatePeerService",
            Self::ApplyPeerService => "ApplyPeerService",
            Self::CreateNetworkPolicy => "CreateNetworkPolicy",
            Self::ApplyNetworkPolicy => "ApplyNetworkPolicy",
            Self::DeleteNetworkPolicy(_) => "DeleteNetworkPolicy",
            Self::CreateClientService => "CreateClientService",
            Self::ApplyClientService => "ApplyClientService",
            Self::CreateBudget(_) => "CreateBudget",
            Self::ApplyBudget(_) => "ApplyBudget",
            Self::DeleteBudget(_) => "DeleteBudget",
            Self::Hold(_) => "Hold",
            Self::CreateVolume(_) => "CreateVolume",
            Self::CreateSet(_) => "CreateSet",
            Self::WriteRecord { .. } => "WriteRecord",
            Self::Announce { .. } => "Announce",
            Self::AdoptVolume { .. } => "AdoptVolume",
            Self::NoteCluster { .. } => "NoteCluster",
            Self::ServeSet { .. } => "ServeSet",
            Self::ServePod { .. } => "ServePod",
            Self::AddLearner(_) => "AddLearner",
            Self::Promote { .. } => "Promote",
            Self::MoveMember { .. } => "MoveMember",
            Self::UnserveSet { .. } => "UnserveSet",
            Self::UnservePod { .. } => "UnservePod",
            Self::MoveLeader { .. } => "MoveLeader",
            Self::Compact(_) => "Compact",
            Self::Defragment { .. } => "Defragment",
            Self::Disarm(_) => "Disarm",
            Self::Downgrade(_) => "Downgrade",
            Self::RemoveMember { .. } => "RemoveMember",
            Self::DeleteSet { .. } => "DeleteSet",
            Self::RetireVolume { .. } => "RetireVolume",
            Self::DeleteRecord { .. } => "DeleteRecord",
            Self::DeleteVolume { .. } => "DeleteVolume",
            Self::ReplaceSet { .. } => "ReplaceSet",
            Self::EvictPod { .. } => "EvictPod",
            Self::DeletePod { .. } => "DeletePod",
            Self::ScaleSet { .. } => "ScaleSet",
            Self::GrowVolume { .. } => "GrowVolume",
            Self::OwnVolume { .. } => "OwnVolume",
            Self::Certificates(step) => step.name(),
            Self::Backup(step) => step.name(),
            Self::Wait => "Wait",
            Self::Rest => "Rest",
        }
    }
}
