//! The format of a recorded run.

use bytes::Bytes;

/// A whole run.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// The contents of the store when the recording began.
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
    /// The revision of the store. An empty store is at revision 1.
    pub revision: i64,
    /// All keys of the store at that revision.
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
    /// The number of puts since the key was created. A new key has version 1.
    pub version: i64,
    /// The lease that it is attached to, 0 for none.
    pub lease: i64,
}

/// One key or a range of keys, encoded like `key` and `range_end` in etcd's requests.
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

    /// Whether the range names a single key.
    pub fn is_single_key(&self) -> bool {
        self.end.is_empty()
    }

    /// Whether `key` is within the range.
    pub fn contains(&self, key: &[u8]) -> bool {
        match &self.end[..] {
            // An empty end names a single key.
            [] => key == &self.key[..],
            // An end of one zero byte means that there is no upper bound.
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
    /// Identifies the member that received the request. Reads with the same identifier must never go back in time, so a
    /// member gets a new identifier after each restart that may lose applied state.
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
        /// The oldest revision that stays readable after the compaction.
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
    /// The key's value. A comparison of the value always fails if the key does not exist.
    Value(Bytes),
    /// The key's version, 0 if the key does not exist.
    Version(i64),
    /// The key's create revision, 0 if the key does not exist.
    CreateRevision(i64),
    /// The key's mod revision, 0 if the key does not exist.
    ModRevision(i64),
    /// The key's lease ID, 0 if the key has no lease or does not exist.
    Lease(i64),
}

/// One request within a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TxnOp {
    /// Reads keys, like [`Request::Range`].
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
    /// Writes a key, like [`Request::Put`].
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
    /// Deletes keys, like [`Request::Delete`].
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
    /// The request names a revision that is compacted.
    Compacted,
    /// The request names a revision that does not exist yet.
    FutureRevision,
    /// Any other reason. The checker does not verify it.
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
        /// Whether the range has more keys than the limit allowed.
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
        prev_kvs: Vec<KeyValue>,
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
    /// The revision up to which the watcher must have received all events, because the test waited for them before it
    /// ended the run. 0 if the test did not wait.
    pub reached: i64,
}

/// One response to a watcher.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchResponse {
    /// When the response arrived, in nanoseconds.
    pub at: u64,
    /// The revision in the header.
    pub revision: i64,
    /// The body.
    pub report: WatchReport,
}

/// The body of a watch response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchReport {
    /// The watcher is created. A client that resumes a watcher must not skip revisions: it may start at most one
    /// revision after the newest event or progress notification that it has received.
    Created {
        /// The requested start revision. 0 means that the watcher starts after the revision in the header.
        from: i64,
    },
    /// New events.
    Events(Vec<Event>),
    /// The watcher has received all events up to the header's revision.
    Progress,
    /// The watcher is canceled, because its next revision is compacted.
    Compacted {
        /// The oldest revision at which a new watcher can start.
        compact_revision: i64,
    },
    /// The watcher is canceled for another reason, or its stream was lost.
    Ended,
}
