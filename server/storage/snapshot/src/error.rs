//! Errors, with messages that say what to do. Where etcdutl has the same error, its message is used.

use std::{io, path::PathBuf};

use state::CopyError;

/// Why a snapshot cannot be read or restored. A failed restore leaves its target unchanged.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The member list of the new cluster is inconsistent.
    #[error("{0}")]
    InitialCluster(String),
    /// The target already holds data.
    #[error("{what} {path:?} {problem}")]
    Occupied {
        /// `data-dir` or `wal-dir`.
        what: &'static str,
        /// The folder.
        path: PathBuf,
        /// What is in the way, and what to do.
        problem: String,
    },
    /// The disk of the target is too small.
    #[error(
        "the restored data need {needed} bytes, and {} has {free} free: free space there or choose \
         another disk", path.display()
    )]
    NoSpace {
        /// The folder.
        path: PathBuf,
        /// The bytes that the restored data needs.
        needed: u64,
        /// Bytes that are free.
        free: u64,
    },
    /// The file is not a snapshot, or is damaged.
    #[error("{} {problem}", path.display())]
    Snapshot {
        /// The file.
        path: PathBuf,
        /// What is wrong, and what to do.
        problem: String,
    },
    /// The rows of the snapshot could not be copied.
    #[error("could not restore the rows: {0}")]
    Rows(String),
    /// An operating system call failed.
    #[error("could not {action} {}: {source}", path.display())]
    Disk {
        /// The operation that failed, as a verb.
        action: &'static str,
        /// The file or folder of that operation.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// The log could not be written.
    #[error(transparent)]
    Log(#[from] wal::Error),
}

impl Error {
    /// Returns a function for `map_err` that adds the action and the path to an I/O error.
    pub(crate) fn disk(
        action: &'static str,
        path: impl Into<PathBuf>,
    ) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::Disk {
            action,
            path,
            source,
        }
    }
}

impl From<CopyError<bolt::Error>> for Error {
    fn from(error: CopyError<bolt::Error>) -> Self {
        Self::Rows(error.to_string())
    }
}
