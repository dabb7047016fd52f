//! Parses the server's settings from the command line, the environment variables and the config file.
//!
//! Owns: every flag of etcd 3.7 with its default, Go's syntax for flags and values, the precedence of sources, and the
//! checks that need only the values.
//!
//! Must never know: a sub-command, files (the caller reads them), sockets, or what a value is used for.
//!
//! Start reading at the table of flags in `flags.rs`. Then read [`parse`].

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod audit;
mod client;
mod compaction;
mod config_file;
mod discovery;
mod experimental;
mod flag_values;
mod flags;
mod follow;
mod gates;
mod guard;
mod logging;
mod security;
mod server;
mod site;
mod sources;
pub mod spelling;
#[cfg(test)]
mod tests;
mod token;
mod tracing;
pub mod values;
mod yaml;

use std::collections::BTreeMap;

pub use address::Url;
pub use audit::{Audit, AuditLog};
pub use client::{Client, Credentials};
pub use compaction::AutoCompaction;
pub use discovery::{Discovery, Registry, Secret, Srv};
use flag_values::FlagValues;
pub use flags::{Effect, FLAGS, Flag, Kind, OWN, all_flags, find as find_flag};
pub use follow::{Follow, split_endpoints};
pub use guard::Guard;
pub use logging::{JOURNAL, Log, LogRotation};
pub use security::{KeyPair, Security, SharedTlsSettings, TLS12, TLS13, is_secure};
pub use server::{Config, parse, parse_members};
pub use site::{Site, check_site_name};
pub use sources::{first_positional, split_flag};
pub use token::{AuthToken, Jwt};
pub use tracing::Tracing;

/// Why the configuration was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The server's command line cannot be parsed: exit code 2.
    #[error("{0}")]
    Usage(String),
    /// The values are invalid: exit code 1.
    #[error("{0}")]
    Invalid(String),
    /// The values are invalid, but the log settings are valid, so the error goes to that log.
    #[error("{0}")]
    Logged(String, Box<Log>),
}

/// What the server's flags ask for.
#[derive(Clone, Debug, PartialEq)]
pub enum Command {
    /// Run a server.
    Run(Box<Config>),
    /// Print the version.
    Version,
    /// Print the help.
    Help,
}

/// Environment variables, by name.
pub type Environment = BTreeMap<String, String>;
