//! What goes into the driver and what comes out.

use proto::raftpb::{ConfState, Entry, HardState, Message, SnapshotMetadata};

use crate::TermRun;

/// The settings of a raft node. The caller decides how long a tick is; in etcd it is 100 ms.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// The ID of this member. It must not be 0.
    pub id: u64,
    /// Ticks without a leader before an election. The real timeout is random, in `election_ticks..2 * election_ticks`.
    pub election_ticks: usize,
    /// Ticks between two heartbeats of a leader; below `election_ticks`.
    pub heartbeat_ticks: usize,
    /// Enables pre-vote: an election starts only when a majority would vote.
    pub pre_vote: bool,
    /// Seeds the random election timeouts. Members may share a seed: it is combined with their ID.
    pub seed: u64,
    /// Maximum bytes of entries in one message to another member. A single larger entry is still sent.
    pub max_size_per_msg: u64,
    /// Maximum number of unacknowledged append messages to one follower.
    pub max_inflight: usize,
    /// Maximum bytes of uncommitted proposals. Beyond it, a leader's own proposals fail with
    /// [`crate::Error::Overloaded`]. Forwarded proposals are still accepted: their sender could not be notified.
    pub max_uncommitted_bytes: u64,
    /// Maximum bytes of entries in one [`Output::apply`]. A single larger entry is still handed out.
    pub max_committed_bytes_per_output: u64,
    /// Maximum bytes handed out for apply and not yet reported as applied. Further committed entries wait.
    pub max_unapplied_bytes: usize,
    /// Maximum bytes of entries that are not yet durable. Beyond it, this member rejects appends from the leader.
    pub max_unpersisted_bytes: usize,
    /// Bytes of entries cached in memory for followers and apply. Entries that are not yet on disk stay cached,
    /// whatever their size.
    pub cache_bytes: usize,
}

impl Config {
    /// The default settings for the member `id`. Timeouts and message limits are those of etcd.
    pub fn new(id: u64) -> Self {
        Self {
            id,
            election_ticks: 10,
            heartbeat_ticks: 1,
            pre_vote: true,
            seed: 0,
            max_size_per_msg: 1 << 20,
            max_inflight: 512,
            max_uncommitted_bytes: 64 << 20,
            max_committed_bytes_per_output: 8 << 20,
            max_unapplied_bytes: 32 << 20,
            // This equals `max_uncommitted_bytes`, so a follower that the quorum needs is never refused.
            max_unpersisted_bytes: 64 << 20,
            cache_bytes: 32 << 20,
        }
    }
}

/// The state on disk at startup.
///
/// A new cluster of n members starts from a log that already holds one `ConfChangeAddNode` of term 1 for each, with
/// `HardState{term 1, commit n}`, nothing applied and an empty `conf_state`. These entries are applied like all others.
/// A joining member starts from `Boot::default()`. After a snapshot, the log starts with the entry that follows it, and
/// may be empty.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Boot {
    /// The hard state that was written last. Its commit index may be below `applied`.
    pub hard_state: HardState,
    /// The membership as of `applied`.
    pub conf_state: ConfState,
    /// The last entry in the state machine.
    pub applied: u64,
    /// The newest entries, without a gap up to `last_index`. May be empty.
    pub entries: Vec<Entry>,
    /// First entry that the log can still read; 0 and 1 both mean that nothing was dropped.
    pub first_index: u64,
    /// Last entry of the log; `first_index - 1` when it is empty.
    pub last_index: u64,
    /// The term of the entry at `last_index`.
    pub last_term: u64,
    /// The terms of the entries from `first_index - 1` (or from entry 1, if nothing was dropped) at least up to where
    /// `entries` begin. See [`crate::term_runs`].
    pub terms: Vec<TermRun>,
}

/// Work for the caller. The parts of one output are independent and may run concurrently, in any order. The outputs
/// themselves must be processed in order.
#[derive(Debug, Default, PartialEq)]
pub struct Output {
    /// Messages to send at once.
    pub send: Vec<Message>,
    /// A write to the log. Writes must be done in the order of their numbers.
    pub append: Option<Append>,
    /// A durable snapshot that replaces the content of the state machine. It is applied like an entry: after everything
    /// handed out earlier, and before `apply`. Respond with [`crate::Driver::report_applied`] once it can be read. The
    /// new content must be durable before the log drops any later entry. If a crash loses the new content, the caller
    /// must install the snapshot again before it starts a driver.
    pub install: Option<SnapshotMetadata>,
    /// Committed entries that are durable on this member. Each is handed out once. Respond with
    /// [`crate::Driver::report_applied`].
    pub apply: Vec<Entry>,
    /// Reads that may be served once their index is applied.
    pub reads: Vec<ReadReady>,
    /// Entries of [`crate::Driver::propose`] that another member has returned. They are in no log, and may be proposed
    /// again.
    pub returned: Vec<Entry>,
    /// Set when leader, role or term changed, and in the first output.
    pub soft: Option<SoftState>,
    /// Entries to be read from the log. Answer with [`crate::Driver::report_fetched`].
    pub fetch: Option<FetchRequest>,
    /// Peers whose next entry is no longer in the log. Respond with [`crate::Driver::offer_snapshot`], or with
    /// [`crate::Driver::report_snapshot`] if no snapshot can be created. Without a response, a peer is listed again
    /// after an election timeout.
    pub needs_snapshot: Vec<u64>,
}

/// One write of the log.
#[derive(Debug, Default, PartialEq)]
pub struct Append {
    /// Identifies the write in [`crate::Driver::report_persisted`]. Numbers increase, but may have gaps.
    pub number: u64,
    /// Entries that replace the log from the index of the first one on. May be empty.
    pub entries: Vec<Entry>,
    /// The new term, vote and commit index, if any of them changed.
    pub hard_state: Option<HardState>,
    /// A snapshot that replaces the whole log, before `entries` are written. The log's next entry is the one after the
    /// snapshot. Comes with a `hard_state`.
    pub snapshot: Option<SnapshotMetadata>,
    /// Whether this write must be synced before the caller sends `then_send` and reports it as persisted. If false, the
    /// caller still waits for all earlier writes.
    pub must_sync: bool,
    /// Messages to send when this write and all earlier ones are durable. Call [`crate::Driver::report_persisted`]
    /// before stepping a response to any of them.
    pub then_send: Vec<Message>,
}

/// A read whose index a majority confirmed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadReady {
    /// The ID that the caller passed to [`crate::Driver::read_index`].
    pub ctx: u64,
    /// The read is linearizable once the entry at this index is applied.
    pub index: u64,
}

/// The node's raft role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Follows a leader, or waits for one. A learner always has this role.
    Follower,
    /// Asks whether an election would succeed.
    PreCandidate,
    /// Stands for election.
    Candidate,
    /// Is the leader of the current term.
    Leader,
}

/// The leader, role and term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SoftState {
    /// The leader, 0 when none is known.
    pub leader: u64,
    /// The role of this member.
    pub role: Role,
    /// The current term.
    pub term: u64,
}

/// A request to read the entries `lo..hi` from the log, because they are no longer cached. The response holds as many
/// as fit into `max_bytes`, but at least one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FetchRequest {
    /// Matches the response to this request.
    pub id: u64,
    /// First index.
    pub lo: u64,
    /// One after the last index.
    pub hi: u64,
    /// Maximum size of the response.
    pub max_bytes: u64,
}

/// A summary of the node's state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// The ID of this member.
    pub id: u64,
    /// The leader, 0 when none is known.
    pub leader: u64,
    /// The current term.
    pub term: u64,
    /// The role of this member.
    pub role: Role,
    /// Last entry known to be committed.
    pub commit: u64,
    /// Last entry reported as applied.
    pub applied: u64,
    /// Last entry of the log, durable or not.
    pub last_index: u64,
    /// Last entry that is durable here.
    pub persisted: u64,
    /// The leadership transferee, or 0 if there is no transfer.
    pub transferee: u64,
    /// Whether this member was removed: see [`crate::Driver::apply_conf_change`].
    pub removed: bool,
    /// All members, this one included, sorted by ID. Only a leader knows the progress of the others.
    pub peers: Vec<PeerStatus>,
}

/// A member as the leader sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerStatus {
    /// The ID of the peer.
    pub id: u64,
    /// The last entry that the peer is known to have, or 0 when this member is not the leader.
    pub matched: u64,
    /// Whether the peer is a learner, which has no vote.
    pub is_learner: bool,
    /// Whether the peer sent a message within the last election timeout.
    pub recent_active: bool,
}
