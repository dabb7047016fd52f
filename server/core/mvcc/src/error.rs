//! Why the store rejects a request, or cannot continue.

use std::fmt;

use bytes::Bytes;

use crate::engine::EngineError;

/// An error of the store. The variants before `Engine` are responses to the client. The others are fatal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Error {
    /// The revision is older than the compacted revision.
    Compacted,
    /// The revision has not happened yet.
    FutureRevision,
    /// A put names a lease that does not exist.
    LeaseNotFound,
    /// A put has `ignore_value` or `ignore_lease`, but its key does not exist.
    KeyNotFound,
    /// More would be read than the caller allows.
    TooLong,
    /// The engine failed.
    Engine(EngineError),
    /// A row does not hold what the store writes there.
    Damaged(String),
    /// A row to import is not one that etcd writes.
    Foreign {
        /// The bucket.
        bucket: &'static str,
        /// The key of the row.
        key: Bytes,
        /// What is wrong with it.
        reason: String,
    },
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Compacted => f.write_str("mvcc: required revision has been compacted"),
            Self::FutureRevision => f.write_str("mvcc: required revision is a future revision"),
            Self::LeaseNotFound => f.write_str("requested lease not found"),
            Self::KeyNotFound => f.write_str("key not found"),
            Self::TooLong => f.write_str("mvcc: the result exceeds the size limit of one read"),
            Self::Engine(error) => error.fmt(f),
            Self::Damaged(what) => write!(f, "mvcc: damaged data: {what}"),
            Self::Foreign {
                bucket,
                key,
                reason,
            } => write!(
                f,
                "the row \"{}\" of bucket {bucket} is not one that etcd writes: {reason}; take a new \
                 snapshot from a healthy member, or compact the store there first",
                key.escape_ascii()
            ),
        }
    }
}

impl std::error::Error for Error {}

impl From<EngineError> for Error {
    fn from(error: EngineError) -> Self {
        Self::Engine(error)
    }
}
