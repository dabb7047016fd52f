//! The log's errors. Their messages say what an administrator can do.

use std::{io, path::PathBuf};

/// Why the log cannot be created, opened, written or read.
///
/// An error from appending or syncing is fatal: the content of the disk is then unknown, so the process must exit and
/// recover from the disk.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An operating system call failed.
    #[error("wal: cannot {action} {}: {source}", path.display())]
    Io {
        /// The operation that failed, as a verb.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// `create` found a log that is already there.
    #[error("wal: {} already holds a log", .0.display())]
    Exists(PathBuf),
    /// The directory holds no segment.
    #[error("wal: file not found: {} holds no segment", .0.display())]
    NotFound(PathBuf),
    /// Invalid bytes that are not a torn tail.
    #[error(
        "wal: {} is damaged at byte {offset}: {problem}. This is not a write that a power cut \
         tore: acknowledged data may be lost, so the member does not start. Restore the file from \
         a copy of this member's disk, or remove the member from the cluster, delete its data \
         directory and add it again (or restore a snapshot if it is the only member)", path.display()
    )]
    Corrupt {
        /// The segment.
        path: PathBuf,
        /// Where the bad record begins.
        offset: u64,
        /// What is invalid.
        problem: String,
    },
    /// Segments are missing or do not follow each other.
    #[error(
        "wal: the log in {} has a hole: {problem}. Put the missing segment back, or remove the \
         member from the cluster, delete its data directory and add it again", path.display()
    )]
    Gap {
        /// The directory.
        path: PathBuf,
        /// What is missing.
        problem: String,
    },
    /// The log begins after the last entry of the caller's state, so the entries in between are missing.
    #[error(
        "wal: snapshot not found: the state on this disk reaches to entry {state_index}, and the log in \
         {} cannot be read from there on: it begins with entry {first}. Put the state or the \
         snapshot file back that belongs to this log, or remove the member from the cluster, \
         delete its data directory and add it again", path.display()
    )]
    SnapshotNotFound {
        /// The directory.
        path: PathBuf,
        /// The last index of the state that the log was opened for.
        state_index: u64,
        /// The first entry after the log's last gap.
        first: u64,
    },
    /// The caller requested a write that would make the log invalid. The log is unchanged.
    #[error("wal: refused: {0}")]
    Refused(String),
    /// The requested entries are beyond the end of the log.
    #[error("wal: entries above {last_index} are not in the log")]
    Unavailable {
        /// The last index in the log.
        last_index: u64,
    },
    /// An earlier write failed.
    #[error("wal: an earlier write failed, the process must restart")]
    Poisoned,
}

impl Error {
    /// Whether the log has lost what was written to it.
    pub fn is_damage(&self) -> bool {
        matches!(
            self,
            Self::Corrupt { .. } | Self::Gap { .. } | Self::SnapshotNotFound { .. }
        )
    }

    /// Whether the disk was full.
    pub(crate) fn is_full_disk(&self) -> bool {
        let full = [io::ErrorKind::StorageFull, io::ErrorKind::QuotaExceeded];
        matches!(self, Self::Io { source, .. } if full.contains(&source.kind()))
    }

    /// For `map_err`: an I/O error with its action and path.
    pub(crate) fn io(
        action: &'static str,
        path: impl Into<PathBuf>,
    ) -> impl FnOnce(io::Error) -> Error {
        let path = path.into();
        move |source| Error::Io {
            action,
            path,
            source,
        }
    }
}
