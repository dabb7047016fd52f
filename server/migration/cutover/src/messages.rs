//! What followers and their coordinator send each other, as JSON on the peer port.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    num::ParseIntError,
};

use serde::{Deserialize, Serialize};

use crate::{Attempt, Contents, Handover, Peer, Vote};

/// A GET of this path returns the [`Status`]. A POST takes a [`Request`], and returns the status after it, or 409 with
/// the reason for a refusal.
pub const PATH: &str = "/cairn/migration";

/// The header of the operator's calls. Members that have replaced an etcd change their membership only with it.
pub const OPERATOR_HEADER: &str = "cairn-operator";

/// The ID of a cluster. In JSON it is hexadecimal, as etcd's tools print it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct ClusterId(pub u64);

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

impl From<ClusterId> for String {
    fn from(id: ClusterId) -> Self {
        id.to_string()
    }
}

impl TryFrom<String> for ClusterId {
    type Error = ParseIntError;

    fn try_from(text: String) -> Result<Self, ParseIntError> {
        u64::from_str_radix(&text, 16).map(Self)
    }
}

/// The two clusters of a migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Clusters {
    /// The cluster that is copied.
    pub source: ClusterId,
    /// The cluster that the followers will form.
    pub target: ClusterId,
}

/// A coordinator's request. A follower only begins the work, and its [`Status`] shows the result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(
    tag = "step",
    rename_all = "camelCase",
    rename_all_fields = "camelCase"
)]
pub enum Request {
    /// Begin an attempt, and compare hashes. [`Status::is_prepared`] shows the result.
    Prepare {
        /// The attempt.
        attempt: Attempt,
        /// How long the source may stay fenced while it runs.
        max_pause_millis: u64,
    },
    /// Fence the source, verify and hold. It is for a coordinator that does not reach the source, and only a sole
    /// follower accepts it.
    Pause {
        /// The attempt.
        attempt: Attempt,
    },
    /// The source is fenced: catch up, and compare the rest. [`Status::verified`] shows the result.
    Verify {
        /// The attempt.
        attempt: Attempt,
    },
    /// Record the final state.
    Hold {
        /// The attempt.
        attempt: Attempt,
        /// The state, whose contents the follower must have verified.
        handover: Handover,
    },
    /// The source is stopped: vote to serve.
    Commit {
        /// The attempt.
        attempt: Attempt,
    },
    /// Vote to lift the fence.
    Abort {
        /// The attempt.
        attempt: Attempt,
    },
}

/// What a follower is doing with its copy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "name", rename_all_fields = "camelCase")]
pub enum Activity {
    /// It has no copy, and is not loading one yet.
    #[default]
    Waiting,
    /// It downloads a snapshot.
    Downloading {
        /// The bytes so far.
        bytes: u64,
        /// The size of the snapshot.
        total_bytes: u64,
    },
    /// It builds its engine from the snapshot.
    Importing,
    /// It applies the source's changes.
    Following,
    /// It is a member of the new cluster.
    Promoted,
}

/// The state of one follower. Unknown fields are ignored, so that a later version can add some.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Status {
    /// The member's name.
    pub name: String,
    /// The peer URLs of all members of the new cluster, by name.
    pub members: BTreeMap<String, Vec<String>>,
    /// `None` until the follower has reached the source.
    pub clusters: Option<Clusters>,
    /// Client URLs of the source's members, as of the last attempt. Flags may name only some, and all must stop.
    pub source_urls: Vec<String>,
    /// What the follower is doing.
    pub activity: Activity,
    /// The revision of its copy; 0 without one.
    pub revision: i64,
    /// The newest revision that it knows the source to have.
    pub source_revision: i64,
    /// The revision at which the hashes of copy and source were last equal, since the follower's start.
    pub compared_revision: Option<i64>,
    /// Its part in the newest attempt.
    pub vote: Vote,
    /// Whether it has compared hashes for that attempt.
    pub is_prepared: bool,
    /// Whether it was asked to pause the source in that attempt.
    pub is_pausing: bool,
    /// The names in the certificates of the source. Only a follower under the operator reads them.
    pub certificate_names: BTreeSet<String>,
    /// Whether the source has authentication. Only a follower under the operator reads that.
    pub has_auth: Option<bool>,
    /// Whether the source had a fence of this migration when it last answered.
    pub is_fenced: bool,
    /// The final state of the source in that attempt, once the copy equals it.
    pub verified: Option<Contents>,
    /// Why it cannot go on now, and what to do.
    pub problem: Option<String>,
    /// Why it aborted that attempt by itself.
    pub abort_reason: Option<String>,
}

impl Status {
    /// The number of revisions that the copy lacks.
    pub fn lag(&self) -> i64 {
        (self.source_revision - self.revision).max(0)
    }

    /// The follower's vote, for [`crate::decide`].
    pub fn to_peer(&self) -> Peer {
        match self.activity {
            Activity::Promoted => Peer::Promoted(self.vote.attempt),
            _ => Peer::Follower(self.vote),
        }
    }
}
