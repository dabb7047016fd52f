//! The changes of a revision, as watchers receive them.

use bytes::Bytes;

/// All that one revision changed, in the order of the changes within it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RevisionEvents {
    /// The revision, at least 2: an empty store is at revision 1.
    pub revision: i64,
    /// The changes; never empty.
    pub events: Vec<Event>,
}

/// One change of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// The key.
    pub key: Bytes,
    /// What was done.
    pub kind: EventKind,
    /// The encoded `mvccpb.KeyValue` after the change. A delete has key and mod revision only.
    pub kv: Bytes,
    /// The encoded `mvccpb.KeyValue` before the change; `None` when there was no such key, or when
    /// it has been compacted away.
    pub prev: Option<Bytes>,
}

/// What a change does to its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// The key has a new value.
    Put {
        /// Whether the key did not exist before.
        create: bool,
    },
    /// The key is gone.
    Delete,
}

/// The length of a revision as a row's key. A tombstone's has one more byte.
const KEY_BYTES: usize = 17;

/// The bytes of the quota that the deletion of a key takes. Its tombstone is a KeyValue with only the key.
pub(crate) fn tombstone_bytes(key: &[u8]) -> i64 {
    let field_bytes = 1 + prost::length_delimiter_len(key.len()) + key.len();
    crate::rows::row_bytes(KEY_BYTES + 1, field_bytes)
}

impl EventKind {
    /// The bytes that a compaction frees of such a change, apart from KeyValues.
    pub(crate) fn history_overhead(self) -> u64 {
        let row = crate::rows::row_bytes(KEY_BYTES, 0).unsigned_abs();
        match self {
            Self::Put { create: true } => 0,
            Self::Put { create: false } => row,
            Self::Delete => 2 * row + 1,
        }
    }
}

impl Event {
    /// The bytes of the quota that a later compaction frees: the previous version, and a tombstone.
    pub fn history_bytes(&self) -> u64 {
        let tombstone = (self.kind == EventKind::Delete).then_some(&self.kv);
        let bytes: usize = self.prev.iter().chain(tombstone).map(Bytes::len).sum();
        bytes as u64 + self.kind.history_overhead()
    }

    /// The size that counts against queue limits: the bytes of the key and values.
    pub fn bytes(&self) -> usize {
        self.key.len() + self.kv.len() + self.prev.as_ref().map_or(0, Bytes::len)
    }
}
