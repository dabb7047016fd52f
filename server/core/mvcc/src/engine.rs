//! What the store needs from a storage engine: ordered families of rows, atomic batches across all of them, snapshots
//! that readers can share, and a way to read what a crash would leave. RocksDB implements it in crate `engine`, and
//! [`crate::MemEngine`] here, for tests and the simulator.

use std::{fmt, sync::Arc};

use bytes::Bytes;

use crate::batch::WriteBatch;

/// A family of rows, ordered by key. The layout of each is described where it is written; the
/// table of `server/core/README.md` has them side by side.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Family {
    /// Revision → the encoded KeyValue, as in etcd's `key` bucket.
    Key,
    /// User key → its newest version. Named `cur` on disk and in messages.
    Current,
    /// User key + revision of a change → the revision that it superseded. Named `hist` on disk and in messages.
    History,
    /// Revision → the keys that changed up to it, without values. See `change_index.rs`. Named `default` on disk: every
    /// RocksDB has a family of that name, so files that were stored without the index open too.
    ChangeIndex,
    /// First key of a group of adjacent keys → how many keys the group has. See `counts.rs`.
    Count,
    /// Lease ID + user key → nothing: the keys attached to a lease.
    LeaseKey,
    /// Counters, the applied index, and etcd's `meta` bucket.
    Meta,
    /// etcd's `lease` bucket.
    Lease,
    /// etcd's `alarm` bucket.
    Alarm,
    /// etcd's `members` bucket.
    Members,
    /// etcd's `members_removed` bucket.
    MembersRemoved,
    /// etcd's `cluster` bucket.
    Cluster,
    /// etcd's `auth` bucket.
    Auth,
    /// etcd's `authUsers` bucket.
    AuthUsers,
    /// etcd's `authRoles` bucket.
    AuthRoles,
}

impl Family {
    /// The families that are derived from others and that etcd does not have.
    pub(crate) const DERIVED: [Self; 5] = [
        Self::Current,
        Self::History,
        Self::ChangeIndex,
        Self::Count,
        Self::LeaseKey,
    ];

    /// Every family, in the order of declaration, so that `family as usize` is its index.
    pub const ALL: [Self; 15] = [
        Self::Key,
        Self::Current,
        Self::History,
        Self::ChangeIndex,
        Self::Count,
        Self::LeaseKey,
        Self::Meta,
        Self::Lease,
        Self::Alarm,
        Self::Members,
        Self::MembersRemoved,
        Self::Cluster,
        Self::Auth,
        Self::AuthUsers,
        Self::AuthRoles,
    ];

    /// The name on disk. It must never change, because existing data directories store the family under it.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Key => "key",
            Self::Current => "cur",
            Self::History => "hist",
            Self::ChangeIndex => "default",
            Self::Count => "count",
            Self::LeaseKey => "leasekey",
            Self::Meta => "meta",
            Self::Lease => "lease",
            Self::Alarm => "alarm",
            Self::Members => "members",
            Self::MembersRemoved => "members_removed",
            Self::Cluster => "cluster",
            Self::Auth => "auth",
            Self::AuthUsers => "authUsers",
            Self::AuthRoles => "authRoles",
        }
    }
}

/// The rows of [`Engine::write_run`].
pub type Run = Vec<(Bytes, Option<Bytes>)>;

/// An engine operation failed. The process exits, unless a merge has only found the disk full: a store that cannot read
/// or write its rows cannot give correct responses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EngineError {
    /// The action that failed, for example "read a row of family cur".
    pub action: String,
    /// The message of the engine or the operating system.
    pub cause: String,
    /// The kind of failure, which decides what can be done about it.
    pub fault: Fault,
}

/// The kind of a fatal error, classified by what can be done about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The disk has lost data, or returns different data than was written.
    Data,
    /// The disk is full.
    FullDisk,
    /// The disk returns errors, or no longer accepts writes. Mounting it again may help.
    FailedDisk,
    /// Anything else.
    Other,
}

impl EngineError {
    /// An error of `action` because of `cause`.
    pub fn new(action: impl Into<String>, cause: impl fmt::Display) -> Self {
        Self {
            action: action.into(),
            cause: cause.to_string(),
            fault: Fault::Other,
        }
    }
}

impl fmt::Display for EngineError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "engine: could not {}: {}", self.action, self.cause)
    }
}

impl std::error::Error for EngineError {}

/// One consistent state of all families.
pub trait Read {
    /// The row of `key`, if there is one.
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, EngineError>;

    /// The rows of `keys`, in their order.
    fn multi_get(&self, family: Family, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, EngineError> {
        keys.iter().map(|key| self.get(family, key)).collect()
    }

    /// Scans the rows with `lower <= key < upper` (`None`: to the end of the family). The cursor starts on the first
    /// row. Crossed bounds yield no rows.
    fn scan<'a>(
        &'a self,
        family: Family,
        lower: &[u8],
        upper: Option<&[u8]>,
    ) -> Result<Box<dyn Cursor + 'a>, EngineError>;
}

/// Whether the bounds of a scan meet or cross, so that no key is between them.
pub fn is_empty_range(lower: &[u8], upper: Option<&[u8]>) -> bool {
    upper.is_some_and(|upper| upper <= lower)
}

/// A position in a scan.
pub trait Cursor {
    /// Whether the cursor is on a row. If not, the scan is over.
    fn is_valid(&self) -> bool;
    /// The key of the current row. Empty if there is none.
    fn key(&self) -> &[u8];
    /// The value of the current row. Empty if there is none.
    fn value(&self) -> &[u8];
    /// Moves to the next row.
    fn next(&mut self) -> Result<(), EngineError>;
    /// Moves to the first row at or after `key`, and never back. An engine on a disk seeks instead of stepping.
    fn skip_to(&mut self, key: &[u8]) -> Result<(), EngineError> {
        while self.is_before(key) {
            self.next()?;
        }
        Ok(())
    }
    /// Like [`Cursor::skip_to`], for a row that is probably near: it first tries some steps, which cost less.
    fn step_or_skip_to(&mut self, key: &[u8], max_steps: usize) -> Result<(), EngineError> {
        for _ in 0..max_steps {
            if !self.is_before(key) {
                return Ok(());
            }
            self.next()?;
        }
        self.skip_to(key)
    }
    /// Whether the cursor is on a row below `key`.
    fn is_before(&self, key: &[u8]) -> bool {
        self.is_valid() && self.key() < key
    }
}

/// A storage engine. It has no log of its own: a written batch is visible at once and durable
/// after the next flush, and after a crash the raft log replays what was not flushed. So a crash
/// leaves a prefix of the written batches, never a part of one and never a later one without an
/// earlier.
pub trait Engine: Read + Send + Sync + 'static {
    /// An immutable state, unaffected by later writes. Cheap to clone and to share.
    type Snapshot: Read + Clone + Send + Sync + 'static;

    /// The state after the last written batch.
    fn snapshot(&self) -> Result<Self::Snapshot, EngineError>;

    /// Applies the batch, atomically over all families.
    fn write(&self, batch: impl Into<Arc<WriteBatch>>) -> Result<(), EngineError>;

    /// Applies a part of a batch that is too large for the memory. Further parts may follow, and the next
    /// [`Engine::write`] is the last one. Snapshots see each part at once, but a crash leaves all parts or none.
    ///
    /// Returns false, and changes nothing, if the engine cannot promise that.
    fn write_part(&self, part: &Arc<WriteBatch>) -> Result<bool, EngineError>;

    /// For an import: adds rows to family `key` that ascend, and follow all of its rows. They are in no batch, so a crash
    /// may leave any of them. Reads of the engine see them at once. Snapshots see them after [`Engine::finish_appends`]
    /// and the next flush.
    fn append_versions(&self, rows: Vec<(Bytes, Bytes)>) -> Result<(), EngineError> {
        let mut batch = WriteBatch::default();
        for (key, value) in rows {
            batch.put(Family::Key, key, value);
        }
        self.write(batch)
    }

    /// Ensures that a crash that leaves a later batch also leaves all appended rows.
    fn finish_appends(&self) -> Result<(), EngineError> {
        Ok(())
    }

    /// For an import: writes a *run*, which is many rows of one family whose keys ascend. A row without a value deletes
    /// its key. Reads of the engine see them at once, and snapshots after the next write. A crash that leaves a later
    /// batch leaves them too.
    fn write_run(&self, family: Family, rows: Run) -> Result<(), EngineError> {
        self.write(WriteBatch::of_run(family, rows))
    }

    /// How much memory an import may take for the runs that it has not written yet.
    fn run_bytes(&self) -> usize {
        8 << 20
    }

    /// Makes what was written so far durable, all families together. With `wait` it returns when
    /// that is done, without it at once.
    fn flush_all(&self, wait: bool) -> Result<(), EngineError>;

    /// The row of `key` that a crash at this moment would leave.
    fn persisted(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, EngineError>;

    /// The approximate number of bytes in memory that no flush has made durable.
    fn unflushed_bytes(&self) -> u64;

    /// Bytes on disk.
    fn disk_bytes(&self) -> u64;

    /// Reclaims the space of deleted rows. It may take long; reads and writes continue.
    fn defragment(&self) -> Result<(), EngineError>;
}
