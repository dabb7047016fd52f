//! A follower's part in an attempt, and the outcome that follows from the parts of all.

use serde::{Deserialize, Serialize};
use succession::agreement::{self, Ballot, Outcome};

/// The new log begins this far above the source's. A simple token names the index of its login, and a member waits for
/// that index before it refuses the token. Logins continue behind the fence.
const INDEX_MARGIN: u64 = 1_000_000;

/// The number of an attempt to cut over. The first is 1.
pub type Attempt = u16;

/// What a copy holds. Two copies that had the source's hash at any revision are equal if this is equal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Contents {
    /// The newest revision.
    pub revision: i64,
    /// The compacted revision; -1 before the first compaction.
    pub compact_revision: i64,
    /// The number of keys.
    pub keys: u64,
    /// The number of leases.
    pub leases: u64,
    /// The CRC-32C of the IDs and TTLs of all leases.
    pub lease_checksum: u32,
    /// The revision of users and roles.
    pub auth_revision: u64,
    /// Whether authentication is enabled.
    pub auth_enabled: bool,
}

/// The state with which the new cluster begins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Handover {
    /// The data of the fenced source.
    pub contents: Contents,
    /// The raft index after which the new log begins.
    pub index: u64,
    /// The raft term of that index.
    pub term: u64,
}

impl Handover {
    /// The handover from a source that had this raft index and term before the fence.
    pub fn new(contents: Contents, source_index: u64, source_term: u64) -> Self {
        Self {
            contents,
            index: source_index + INDEX_MARGIN,
            term: source_term + 1,
        }
    }
}

/// How far a follower is in its newest attempt.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Phase {
    /// There was no attempt yet.
    #[default]
    Following,
    /// The source may be fenced.
    Prepared,
    /// The follower has the final state, and the source may be stopped.
    Holding,
    /// The follower has voted to serve.
    Committed,
    /// The follower has voted to lift the fence.
    Aborted,
}

/// A follower's part in its newest attempt. It must be durable before another process learns of it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Vote {
    /// The attempt; 0 before the first.
    pub attempt: Attempt,
    /// The phase.
    pub phase: Phase,
    /// Set from [`Phase::Holding`] on. A follower keeps it when it aborts, because the majority may still commit.
    pub handover: Option<Handover>,
}

/// A request does not fit a follower's vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the follower is {:?} in attempt {}", .0.phase, .0.attempt)]
pub struct Refusal(pub Vote);

impl Vote {
    /// Begins a later attempt, which aborts the earlier ones. No number is accepted twice, so an attempt has one
    /// coordinator.
    pub fn prepare(self, attempt: Attempt) -> Result<Self, Refusal> {
        if attempt <= self.attempt || self.is_holding() {
            return Err(Refusal(self));
        }
        Ok(Self {
            attempt,
            phase: Phase::Prepared,
            handover: None,
        })
    }

    /// Records the final state.
    pub fn hold(self, attempt: Attempt, handover: Handover) -> Result<Self, Refusal> {
        if (self.attempt, self.phase) != (attempt, Phase::Prepared) {
            return Err(Refusal(self));
        }
        Ok(Self {
            attempt,
            phase: Phase::Holding,
            handover: Some(handover),
        })
    }

    /// Votes to serve.
    pub fn commit(self, attempt: Attempt) -> Result<Self, Refusal> {
        if self.attempt != attempt || !self.is_holding() {
            return Err(Refusal(self));
        }
        let phase = Phase::Committed;
        Ok(Self { phase, ..self })
    }

    /// Votes to lift the fence. A follower refuses an attempt that it does not know: it may have voted to commit
    /// before it lost its disk.
    pub fn abort(self, attempt: Attempt) -> Result<Self, Refusal> {
        match self.phase {
            _ if attempt < self.attempt => Ok(self),
            Phase::Prepared | Phase::Holding | Phase::Aborted if attempt == self.attempt => {
                let phase = Phase::Aborted;
                Ok(Self { phase, ..self })
            }
            _ => Err(Refusal(self)),
        }
    }

    /// Whether the follower waits to serve, so that its copy must not change.
    pub fn is_holding(self) -> bool {
        matches!(self.phase, Phase::Holding | Phase::Committed)
    }

    fn ballot_in(self, attempt: Attempt) -> Ballot {
        match self.phase {
            _ if attempt < self.attempt => Ballot::Against,
            Phase::Aborted if attempt == self.attempt => Ballot::Against,
            Phase::Committed if attempt == self.attempt => Ballot::For,
            _ => Ballot::Open,
        }
    }
}

/// What is known of one member of the new cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Peer {
    /// It does not answer.
    Unreachable,
    /// It is a follower with this vote.
    Follower(Vote),
    /// It was promoted after this attempt.
    Promoted(Attempt),
}

/// The outcome of an attempt, if the votes of all members of the new cluster decide it.
pub fn decide(attempt: Attempt, members: &[Peer]) -> Option<Outcome> {
    agreement::decide(members.iter().map(|member| match member {
        Peer::Follower(vote) => vote.ballot_in(attempt),
        Peer::Promoted(promoted) if *promoted == attempt => Ballot::Serves,
        Peer::Unreachable | Peer::Promoted(_) => Ballot::Open,
    }))
}
