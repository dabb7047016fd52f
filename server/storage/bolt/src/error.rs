//! The crate's errors. Their messages say what an administrator can do.

use std::io;

/// How much of a key a message shows.
const SHOWN_KEY_BYTES: usize = 40;

/// Why a file cannot be written or read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An operating system call failed.
    #[error("bolt: cannot {action}: {source}")]
    Io {
        /// The operation that failed.
        action: &'static str,
        /// The operating system's error.
        source: io::Error,
    },
    /// Neither meta page is valid.
    #[error(
        "bolt: this is no bbolt file, or both of its meta pages are damaged ({0}). Check that the \
         file is etcd's member/snap/db or a snapshot, or use another copy of it"
    )]
    NoMeta(String),
    /// The file ends before its last page.
    #[error(
        "bolt: the file is cut off: its meta page counts {needed} bytes, it has {found}. Copy it \
         again, or take a new snapshot"
    )]
    Truncated {
        /// The length that the meta page requires.
        needed: u64,
        /// The actual length of the file.
        found: u64,
    },
    /// A page that no bbolt writer produces.
    #[error(
        "bolt: page {page} is damaged: {problem}. Use another copy of the file, or take a new \
         snapshot from a healthy member"
    )]
    Damaged {
        /// Number of the page.
        page: u64,
        /// What is wrong with it.
        problem: String,
    },
    /// The file is intact, but holds something that this crate does not support.
    #[error("bolt: {0}. etcd writes no such file: check where it is from")]
    Unsupported(String),
    /// A bucket or row is out of order, or exceeds a limit of the format. It was not written.
    #[error("bolt: refused: {0}")]
    Refused(String),
    /// The rows given to the `Writer` differ from those given to the `Planner`. The partly written file is unusable.
    #[error("bolt: the rows are not those that were planned: {0}. Restart with the first pass")]
    PlanDiffers(String),
    /// An earlier call failed. The partly written file is unusable.
    #[error("bolt: an earlier write failed. Restart with the first pass")]
    Failed,
}

impl Error {
    /// For `map_err`: an I/O error with its action.
    pub(crate) fn io(action: &'static str) -> impl FnOnce(io::Error) -> Error {
        move |source| Error::Io { action, source }
    }

    pub(crate) fn damaged(page: u64, problem: impl Into<String>) -> Error {
        Error::Damaged {
            page,
            problem: problem.into(),
        }
    }
}

/// Formats a key for an error message: escaped, quoted, and shortened if it is long.
pub(crate) fn format_key(key: &[u8]) -> String {
    match key.get(..SHOWN_KEY_BYTES) {
        Some(prefix) if key.len() > SHOWN_KEY_BYTES => {
            format!(
                "{:?}.. ({} bytes)",
                prefix.escape_ascii().to_string(),
                key.len()
            )
        }
        _ => format!("{:?}", key.escape_ascii().to_string()),
    }
}
