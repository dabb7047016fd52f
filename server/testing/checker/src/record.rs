//! The format of a recorded run.

use bytes::Bytes;

/// A whole run.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// What the store held before.
    pub base: Base,
    /// The clients' operations, in any order.
    pub operations: Vec<Operation>,
    /// What watchers received.
    pub watches: Vec<WatchRecord>,
    /// All events since the base, in revision order: the reference for all other checks. It comes from a watcher of all
    /// keys, or from a member's history after the run. [`crate::log_of`] builds it from several watchers.
    pub log: Vec<Event>,
}

/// What a store held when the recording began.
#[derive(Clone, Debug)]
pub struct Base {
    /// Its revision; an empty store has 1.
    pub revision: i64,
    /// Its keys at that revision.
    pub kvs: Vec<KeyValue>,
}

impl Default for Base {
    fn default() -> Self {
        Self {
            revision: 1,
            kvs: Vec::new(),
        }
    }
}

/// A key with its value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct KeyValue {
    /// The key.
    pub key: Bytes,
    /// The value.
    pub value: Bytes,
    /// The revision of its creation.
    pub create_revision: i64,
    /// The revision of its last change.
    pub mod_revision: i64,
    /// Changes since its creation, the first included.
    pub version: i64,
    /// The lease that it is attached to, 0 for none.
    pub lease: i64,
}

/// Keys, as etcd's requests name them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct KeyRange {
    /// The key, or the first of several.
    pub key: Bytes,
    /// Empty for one key, one zero byte for all keys from `key` on, otherwise the exclusive end.
    pub end: Bytes,
}

impl KeyRange {
    /// One key.
    pub fn one(key: impl Into<Bytes>) -> Self {
        Self {
            key: key.into(),
            end: Bytes::new(),
        }
    }

    /// All keys.
    pub fn all() -> Self {
        Self {
            key: Bytes::from_static(&[0]),
            end: Bytes::from_static(&[0]),
        }
    }

    /// Whether it is a single key.
    pub fn is_one(&self) -> bool {
        self.end.is_empty()
    }

    /// Whether it holds a key.
    pub fn contains(&self, key: &[u8]) -> bool {
        match &self.end[..] {
            [] => key == &self.key[..],
            [0] => key >= &self.key[..],
            end => key >= &self.key[..] && key < end,
        }
    }
}

/// One request of a client, with its outcome.
#[derive(Clone, Debug)]
pub struct Operation {
    /// The client that sent the request.
    pub client: u64,
    /// The member that received it. If a restart may take serializable reads back in time, each run of a member has its
    /// own value.
    pub member: u64,
    /// The request.
    pub request: Request,
    /// When it was sent, in nanoseconds.
    pub start: u64,
    /// When the response arrived, in nanoseconds; `None` if there was none.
    pub end: Option<u64>,
    /// The outcome.
    pub outcome: Outcome,
}

/// A client request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Reads keys, at the current or an older revision.
    Range {
        /// The keys to read.
        keys: KeyRange,
        /// The maximum number of keys, 0 for all.
        limit: i64,
        /// The revision to read at, 0 for the current one.
        revision: i64,
        /// Whether the member may respond from its local state, however stale.
        serializable: bool,
        /// Whether to return only the count.
        count_only: bool,
    },
    /// Writes a key.
    Put {
        /// The key.
        key: Bytes,
        /// Its value.
        value: Bytes,
        /// Its lease, 0 for none.
        lease: i64,
        /// Whether to return the previous state of the key.
        prev_kv: bool,
    },
    /// Deletes keys.
    Delete {
        /// The keys to delete.
        keys: KeyRange,
        /// Whether to return the deleted keys.
        prev_kv: bool,
    },
    /// A transaction.
    Txn(Txn),
    /// Compacts the history before a revision.
    Compact {
        /// The oldest revision that can be read after it.
        revision: i64,
    },
    /// Grants a lease.
    LeaseGrant {
        /// Its ID.
        id: i64,
        /// Its minimum lifetime without renewals, in nanoseconds on the recorder's clock; 0 if unknown.
        ttl: u64,
    },
    /// Revokes a lease, and deletes its keys.
    LeaseRevoke {
        /// Its ID.
        id: i64,
    },
}

/// Runs one list of requests atomically if all comparisons hold, and another list otherwise.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Txn {
    /// The comparisons.
    pub compares: Vec<Compare>,
    /// The requests to run if all comparisons hold.
    pub then: Vec<TxnOp>,
    /// The requests to run otherwise.
    pub otherwise: Vec<TxnOp>,
}

/// One comparison.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Compare {
    /// The keys to compare. Each of them must pass.
    pub keys: KeyRange,
    /// The operator.
    pub comparison: Comparison,
    /// The field, and the value to compare it with.
    pub target: Target,
}

/// A comparison operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Comparison {
    /// The stored value equals the target.
    Equal,
    /// The stored value differs from the target.
    NotEqual,
    /// The stored value is greater than the target.
    Greater,
    /// The stored value is less than the target.
    Less,
}

/// The field of a comparison, and the value to compare it with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    /// The value; a missing key has none.
    Value(Bytes),
    /// The version, 0 without the key.
    Version(i64),
    /// The revision of the creation, 0 without the key.
    CreateRevision(i64),
    /// The revision of the last change, 0 without the key.
    ModRevision(i64),
    /// The lease, 0 without.
    Lease(i64),
}

/// One request within a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TxnOp {
    /// As [`Request::Range`].
    Range {
        /// The keys to read.
        keys: KeyRange,
        /// The maximum number of keys, 0 for all.
        limit: i64,
        /// The revision to read at, 0 for the current one.
        revision: i64,
        /// Whether to return only the count.
        count_only: bool,
    },
    /// As [`Request::Put`].
    Put {
        /// The key.
        key: Bytes,
        /// Its value.
        value: Bytes,
        /// Its lease, 0 for none.
        lease: i64,
        /// Whether to return the previous state of the key.
        prev_kv: bool,
    },
    /// As [`Request::Delete`].
    Delete {
        /// The keys to delete.
        keys: KeyRange,
        /// Whether to return the deleted keys.
        prev_kv: bool,
    },
}

/// The outcome of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It succeeded, with this response.
    Done(Response),
    /// It was definitely not applied.
    Refused(Refusal),
    /// It may have been applied, or may be applied later: there was no response, or an inconclusive error.
    Unknown,
}

/// Why a request was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// A revision that it names is compacted.
    Compacted,
    /// A revision that it names is in the future.
    FutureRevision,
    /// For another reason, which is not checked.
    Other,
}

/// A successful response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Response {
    /// The revision in the header.
    pub revision: i64,
    /// The body.
    pub kind: ResponseKind,
}

/// The body of a response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ResponseKind {
    /// The response to a range.
    Range {
        /// The keys in order; empty for a count-only request.
        kvs: Vec<KeyValue>,
        /// Whether there are more than the limit allowed.
        more: bool,
        /// The total number of keys in the range.
        count: i64,
    },
    /// The response to a put.
    Put {
        /// The previous state of the key, if it was requested and existed.
        prev: Option<KeyValue>,
    },
    /// The response to a delete.
    Delete {
        /// The number of deleted keys.
        deleted: i64,
        /// The deleted keys, if requested.
        prevs: Vec<KeyValue>,
    },
    /// The response to a transaction.
    Txn(TxnResult),
    /// A response with only a header.
    Nothing,
}

/// What a transaction did.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TxnResult {
    /// Whether all comparisons held.
    pub succeeded: bool,
    /// The responses of the executed branch.
    pub responses: Vec<ResponseKind>,
}

/// One change of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// The type of the change.
    pub kind: EventKind,
    /// The key after the change. For a delete, only the key and the mod revision are set.
    pub kv: KeyValue,
    /// The previous state of the key, if it was requested and existed. A [`History::log`] may omit it.
    pub prev: Option<KeyValue>,
}

/// What an event does to its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// The key has a new value.
    Put,
    /// The key is gone.
    Delete,
}

/// One watcher as its client sees it. Whenever its stream ends, the client recreates it and resumes.
#[derive(Clone, Debug, Default)]
pub struct WatchRecord {
    /// What it watches.
    pub keys: KeyRange,
    /// Whether it requests previous values.
    pub prev_kv: bool,
    /// Its responses, in order. The recorder joins the fragments of a response.
    pub responses: Vec<WatchResponse>,
    /// The revision that the recorder waited for before it ended the run; 0 if it did not wait.
    pub reached: i64,
}

/// One response to a watcher.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchResponse {
    /// When it came, in nanoseconds.
    pub at: u64,
    /// The revision in the header.
    pub revision: i64,
    /// The body.
    pub report: WatchReport,
}

/// The body of a watch response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchReport {
    /// The watcher is created. A resumed watcher starts no later than one revision after its newest event or progress
    /// notification.
    Created {
        /// The requested start revision; 0 for the revision after the header's.
        from: i64,
    },
    /// New events.
    Events(Vec<Event>),
    /// The watcher has received all events up to the header's revision.
    Progress,
    /// The watcher is canceled, because its next revision is compacted.
    Compacted {
        /// The oldest revision that it could start at.
        compact_revision: i64,
    },
    /// The watcher is canceled for another reason, or its stream was lost.
    Ended,
}
