//! Errors that end the process: continuing would make this member diverge from the others.

use std::fmt;

/// Why no further entry can be applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fatal {
    /// A committed entry cannot be decoded, or holds something that no leader proposes.
    Entry {
        /// The raft index of the entry.
        index: u64,
        /// What is wrong with it.
        reason: String,
    },
    /// A committed entry asks for something that this version cannot do yet.
    Unsupported {
        /// The raft index of the entry.
        index: u64,
        /// The unsupported request, for the error message.
        request: &'static str,
    },
    /// The engine failed.
    Engine(mvcc::EngineError),
    /// Rows of the store are damaged.
    Store(String),
}

impl fmt::Display for Fatal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Entry { index, reason } => {
                write!(f, "could not apply committed entry {index}: {reason}")
            }
            Self::Unsupported { index, request } => write!(
                f,
                "could not apply committed entry {index}: this version of cairn does not support \
                 {request}; run a version that does"
            ),
            Self::Engine(cause) => write!(f, "the store failed: {cause}"),
            Self::Store(cause) => write!(f, "the store failed: {cause}"),
        }
    }
}

impl std::error::Error for Fatal {}

impl From<mvcc::Error> for Fatal {
    fn from(error: mvcc::Error) -> Self {
        match error {
            mvcc::Error::Engine(error) => error.into(),
            error => Self::Store(error.to_string()),
        }
    }
}

impl From<mvcc::EngineError> for Fatal {
    fn from(error: mvcc::EngineError) -> Self {
        Self::Engine(error)
    }
}
