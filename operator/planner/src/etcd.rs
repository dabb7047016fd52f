//! What members report about themselves and their cluster: status, member list, alarms and hashes.

use std::collections::BTreeMap;

use crate::versions;

/// Metadata key in Cairn's status response: the last log entry (`server/frontend/api/src/maintenance.rs`).
pub const LAST_ENTRY: &str = "cairn-last-entry";

/// Why a call to a member or to the archiver has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The call could not be made, or its connection broke.
    #[error("{0}")]
    Connection(String),
    /// The call has timed out.
    #[error("no answer in time")]
    Timeout,
    /// The error in a response.
    #[error("{0}")]
    Refused(String),
    /// The response makes no sense.
    #[error("{0}")]
    Response(String),
    /// The error of the member with this address.
    #[error("{0}: {1}")]
    At(String, Box<Self>),
}

impl CallError {
    /// Wraps the error of a socket, or of TLS.
    pub fn connection(error: impl ToString) -> Self {
        Self::Connection(error.to_string())
    }

    /// Wraps the error of a parser.
    pub fn response(error: impl ToString) -> Self {
        Self::Response(error.to_string())
    }

    /// Names the member.
    #[must_use]
    pub fn at(self, address: &str) -> Self {
        Self::At(address.to_owned(), Box::new(self))
    }

    /// Whether the member has answered with these words. etcd's protocol tells its errors apart by nothing else.
    pub fn is_refusal(&self, words: &str) -> bool {
        match self {
            Self::Refused(message) => message.contains(words),
            Self::At(_, error) => error.is_refusal(words),
            Self::Connection(_) | Self::Timeout | Self::Response(_) => false,
        }
    }
}

/// A member's response to a status request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StatusReport {
    /// The ID of its cluster.
    pub cluster_id: u64,
    /// Its own ID.
    pub member_id: u64,
    /// The leader's ID; 0 when it knows none.
    pub leader: u64,
    /// The etcd version that it reports.
    pub version: String,
    /// The size of its database, in bytes.
    pub db_size: u64,
    /// The bytes in use. Defragmentation reclaims the rest.
    pub db_in_use: u64,
    /// The database size at which it refuses writes, in bytes; 0 if it does not report one.
    pub db_quota: u64,
    /// The store's revision.
    pub revision: i64,
    /// Whether it is a learner.
    pub learner: bool,
    /// Index of the last entry in its log that it knows to be committed.
    pub raft_index: u64,
    /// Its term.
    pub raft_term: u64,
    /// The last entry of its log, committed or not. `None` until it has synced one.
    pub last_entry: Option<Entry>,
    /// Disk space for a snapshot. `None` until the member has measured it.
    pub snapshot_room: Option<SnapshotRoom>,
    /// Why it is unhealthy, if it says so. Without this, a member with an error counts as down for an unknown cause.
    pub health: Option<contract::health::Problem>,
    /// The errors that it reports.
    pub errors: Vec<String>,
    /// The storage version of its database, if it reports one.
    pub storage: Option<versions::Number>,
    /// The target version of an enabled downgrade.
    pub downgrade_target: Option<versions::Number>,
}

/// An entry of a member's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Its term.
    pub term: u64,
    /// Its index.
    pub index: u64,
}

impl Entry {
    /// Parses the form `term/index`.
    pub fn read(text: &str) -> Option<Self> {
        let (term, index) = text.split_once('/')?;
        Some(Self {
            term: term.parse().ok()?,
            index: index.parse().ok()?,
        })
    }
}

/// Space on a member's disk for a snapshot of another member, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotRoom {
    /// Free space.
    pub free: u64,
    /// Free space that the member needs.
    pub needed: u64,
}

impl SnapshotRoom {
    /// Parses the form `free/needed`, such as `12884901888/9663676416`.
    pub fn read(text: &str) -> Option<Self> {
        let (free, needed) = text.split_once('/')?;
        Some(Self {
            free: free.parse().ok()?,
            needed: needed.parse().ok()?,
        })
    }
}

/// An entry of etcd's member list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// etcd's ID.
    pub id: u64,
    /// The member's name. It is empty until the member has started for the first time.
    pub name: String,
    /// Where other members reach it.
    pub peer_urls: Vec<String>,
    /// Whether it is a learner.
    pub learner: bool,
}

/// Part of the error in a member's status while an alarm is active.
pub const ALARM_ERROR_MARKER: &str = "alarm:";

/// An active alarm. While one is active, all members of the cluster refuse writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Alarm {
    /// Its type.
    pub kind: AlarmKind,
    /// etcd's ID of the affected member; 0 if that could not be determined.
    pub member: u64,
}

/// The type of an alarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AlarmKind {
    /// A database has reached its quota, or a disk is nearly full.
    NoSpace,
    /// A member's keys differ from those of the others.
    Corrupt,
}

/// The hash of a member's keys. Members of one cluster have equal hashes for equal revisions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Hash {
    /// The revision that was hashed.
    pub revision: i64,
    /// The compaction revision.
    pub compacted: i64,
    /// The hash.
    pub hash: u32,
}

/// Hashes of members' keys, by member address.
pub type Hashes = BTreeMap<String, Hash>;
