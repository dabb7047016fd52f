//! The syntax that the sub-commands of `cairn` share.
//!
//! Owns: etcdctl's global flags, and two parsers, because etcd's messages are part of compatibility: `pflags.rs` for
//! the commands that replace etcd's tools, and `clap_parser.rs` for Cairn's own.
//!
//! Must never know: a command. Each has a file `grammar.rs` beside its code, in `cli` or `archiver`.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod clap_parser;
pub mod client_flags;
pub mod pflags;
pub mod words;

/// Why a command line was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The command line of a sub-command cannot be parsed: exit code 1. The text is printed as it is.
    #[error("{0}")]
    Command(String),
    /// The server's flags are invalid.
    #[error(transparent)]
    Server(#[from] config::Error),
}

/// Why parsing ends without a command to run.
#[derive(Debug)]
pub enum EarlyExit {
    /// The arguments ask for this help text.
    Help(String),
    /// The arguments are invalid.
    Error(Error),
}

impl<E: Into<Error>> From<E> for EarlyExit {
    fn from(error: E) -> Self {
        Self::Error(error.into())
    }
}
