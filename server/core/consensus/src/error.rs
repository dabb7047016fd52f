//! The driver's errors.

/// Why an input was rejected.
///
/// Unless [`Error::is_fatal`], the node is unchanged. A rejected message counts as lost in transit, which raft
/// tolerates.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// There is no leader to propose to.
    #[error("raft: no leader")]
    NoLeader,
    /// Leadership is being transferred; proposals must wait for the next leader.
    #[error("raft: leadership is being transferred")]
    Transferring,
    /// Too many bytes are proposed and not committed yet.
    #[error("raft: too many uncommitted bytes")]
    Overloaded,
    /// An earlier membership change is not applied yet. Raft allows only one pending change.
    #[error("raft: another membership change is not applied yet")]
    ConfChangePending,
    /// This member was removed from the cluster.
    #[error("raft: this member was removed")]
    Removed,
    /// A message or a proposal that raft or etcd could not process.
    #[error("raft: refused from member {from:x}: {problem}")]
    Malformed {
        /// The sender; this member for its own proposals.
        from: u64,
        /// What is wrong.
        problem: &'static str,
    },
    /// The sender is not a known member, and only members may send this message.
    #[error("raft: {0:x} is not a member")]
    UnknownPeer(u64),
    /// The sender was removed from the cluster.
    #[error("raft: member {0:x} was removed")]
    RemovedPeer(u64),
    /// A snapshot arrived while too many earlier ones are not yet applied.
    #[error("raft: earlier snapshots are still being installed")]
    Installing,
    /// A snapshot for a member was not sent.
    #[error("raft: a snapshot for member {to:x} was not sent: {problem}")]
    SnapshotNotSent {
        /// The recipient.
        to: u64,
        /// Why the snapshot was not sent.
        problem: &'static str,
    },
    /// Too many received entries are not yet on disk.
    #[error("raft: too many entries wait for the disk")]
    DiskBehind,
    /// This member has lost entries that it acknowledged to the leader.
    #[error(
        "raft: the log of this member ends at index {last_index}, but the leader {from:x} knows it \
         to hold index {commit}: acknowledged entries were lost. Remove the member from the \
         cluster, delete its data directory and add it again"
    )]
    LogLost {
        /// The leader.
        from: u64,
        /// The commit index in the leader's heartbeat. This member had acknowledged all entries up to it.
        commit: u64,
        /// The last index in this member's log.
        last_index: u64,
    },
    /// The leader's log differs from this member's in a committed entry.
    #[error(
        "raft: the leader {from:x} has another entry at index {index}, which is committed here: \
         this member does not belong to that cluster, or lost data"
    )]
    Diverged {
        /// The leader.
        from: u64,
        /// The first index that differs.
        index: u64,
    },
    /// The state on disk is not a valid raft state.
    #[error("raft: cannot start: {0}")]
    Boot(String),
    /// The log returned different entries than were written to it.
    #[error("raft: the log's entries at index {0} are not those that were written")]
    LogChanged(u64),
    /// A committed membership change that raft cannot apply.
    #[error("raft: cannot change the membership: {0}")]
    ConfChange(String),
}

impl Error {
    /// Whether the process must exit: continuing would lose or fork data.
    pub fn is_fatal(&self) -> bool {
        matches!(
            self,
            Error::LogLost { .. }
                | Error::Diverged { .. }
                | Error::Boot(_)
                | Error::LogChanged(_)
                | Error::ConfChange(_)
        )
    }
}
