//! Parses the command line, the environment variables and the config file into the command to run.
//!
//! Owns: every flag of etcd 3.7 with its default, Go's syntax for flags and values, the precedence of sources, and the
//! checks that need only the values. There are three parsers, because etcd's messages are part of compatibility:
//! `sources.rs` for the server, `pflags.rs` for the commands that replace etcd's tools, and clap for Cairn's own.
//!
//! Must never know: files (the caller reads them), sockets, or what a value is used for.
//!
//! Start reading at the table of flags in `flags.rs`. Then read `dispatch` in `commands.rs`.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod admin;
mod audit;
mod backup;
mod clap_parser;
mod client;
mod commands;
mod compaction;
mod completion;
mod config_file;
mod discovery;
mod experimental;
mod flag_values;
mod flags;
mod follow;
mod gates;
mod grpc_proxy;
mod guard;
mod help;
mod inspect;
mod keys;
mod logging;
mod mcp;
mod migrate;
mod offline;
mod pflags;
#[cfg(test)]
mod reference;
mod security;
mod server;
mod site;
mod snapshot;
mod sources;
mod spelling;
mod standby;
mod tcp_gateway;
#[cfg(test)]
mod tests;
mod token;
mod tracing;
mod usage;
mod values;
mod yaml;

use std::{collections::BTreeMap, path::PathBuf};

pub use address::Url;
pub use admin::Admin;
pub use audit::{Audit, AuditLog};
pub use backup::{Backup, BackupRestore, BackupRun, BackupTask, RestoreOutput};
pub use client::{Client, Credentials};
pub use compaction::AutoCompaction;
pub use discovery::{Discovery, Registry, Secret, Srv};
use flag_values::FlagValues;
pub use flags::{Effect, FLAGS, Flag, Kind, OWN};
pub use follow::Follow;
pub use grpc_proxy::{GrpcProxy, ListenTls, MemberConnections};
pub use guard::Guard;
pub use help::help;
pub use inspect::{
    DiffFlags, DuFlags, HistoryFlags, Inspect, InspectTask, KeyOrPrefix, LeasedKeys, LsFlags,
    SourceFlags, TopFlags, UiFlags, UndoFlags,
};
pub use keys::{DelFlags, GetFlags, KeyCommand, KeyTask, PutFlags, WatchFlags};
pub use logging::{JOURNAL, Log, LogRotation};
pub use mcp::{Mcp, McpHttp, McpOAuth};
pub use migrate::{Cutover, Migrate};
pub use security::{KeyPair, Security, SharedTlsSettings, is_secure};
pub use server::Config;
pub use site::{Site, check_site_name};
pub use snapshot::{Snapshot, SnapshotRestore, SnapshotTask};
pub use standby::{PromotionWay, Standby, StandbyTask};
pub use tcp_gateway::TcpGateway;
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
    /// The command line of a sub-command cannot be parsed: exit code 1. The text is printed as it is.
    #[error("{0}")]
    Command(String),
}

/// The command to run.
#[derive(Clone, Debug, PartialEq)]
pub enum Command {
    /// Run a server.
    Run(Box<Config>),
    /// Convert the data of a stopped server into a data directory for etcd.
    Export {
        /// Locates the data.
        config: Box<Config>,
        /// The data directory to create.
        output: PathBuf,
    },
    /// Read all data of a stopped server and report any corruption.
    Check {
        /// Locates the data.
        config: Box<Config>,
        /// Whether the output is JSON.
        json: bool,
    },
    /// Forward client connections to members.
    TcpGateway(TcpGateway),
    /// Run the gRPC proxy.
    GrpcProxy(Box<GrpcProxy>),
    /// Write or read a cluster's backup archive.
    Backup(Box<Backup>),
    /// Save a member's snapshot, or use a snapshot file.
    Snapshot(Box<Snapshot>),
    /// Move from a running etcd, or back to one.
    Migrate(Box<Migrate>),
    /// Watch a standby, or change the roles of two sites.
    Standby(Box<Standby>),
    /// Serve the Model Context Protocol.
    Mcp(Box<Mcp>),
    /// Get, put, delete or watch keys.
    Keys(Box<KeyCommand>),
    /// Manage members, alarms, users and leases, hold a lock, or run a transaction.
    Admin(Box<Admin>),
    /// Look into a store, or undo changes in it.
    Inspect(Box<Inspect>),
    /// Show the resource usage of each client and key prefix, as running members report it.
    Usage {
        /// How to connect to the members.
        client: Box<Client>,
        /// Whether the output is JSON.
        json: bool,
    },
    /// Print this text: a sub-command's help, or a completion script.
    Print(String),
    /// Print the version.
    Version,
    /// Print the help.
    Help,
}

/// Why parsing ends without a command to run.
#[derive(Debug)]
enum EarlyExit {
    /// The arguments ask for this help text.
    Help(String),
    Error(Error),
}

impl From<Error> for EarlyExit {
    fn from(error: Error) -> Self {
        Self::Error(error)
    }
}

/// Environment variables, by name.
type Environment = BTreeMap<String, String>;

/// A function that reads the config file at a path.
trait ReadFile: FnOnce(&str) -> std::io::Result<Vec<u8>> {}

impl<F: FnOnce(&str) -> std::io::Result<Vec<u8>>> ReadFile for F {}

/// Parses the command line (without the program name), the environment and the config file, which `read_file` reads.
/// With a config file, flags and variables are ignored.
///
/// # Errors
/// The problem, and how to fix it.
pub fn parse(
    args: impl Iterator<Item = String>,
    env: impl Iterator<Item = (String, String)>,
    read_file: impl FnOnce(&str) -> std::io::Result<Vec<u8>>,
) -> Result<Command, Error> {
    match commands::dispatch(args.collect(), &env.collect(), read_file) {
        Ok(command) => Ok(command),
        Err(EarlyExit::Help(text)) => Ok(Command::Print(text)),
        Err(EarlyExit::Error(error)) => Err(error),
    }
}
