//! Finds the sub-command in a command line. Flags may stand before it, as they do for etcdctl and etcdutl.

mod completion;
mod help;
#[cfg(test)]
mod reference;

use std::path::PathBuf;

use archiver::grammar::{self as backup, BACKUP};
use config::{
    Client, Config, Environment, Kind, find_flag,
    spelling::{closest, suggest},
};
use syntax::{
    EarlyExit, Error,
    words::{HELP, find_positional, takes_value},
};

use self::completion::{COMMAND_TREE, COMPLETION};
pub use self::help::help;
use crate::{
    admin::grammar as admin,
    grpc_proxy::grammar::{self as grpc_proxy, GRPC_PROXY},
    inspect::grammar::{self as inspect, DIFF, DU, HISTORY, LS, TOP, UI, UNDO},
    keys::grammar as keys,
    mcp_server::grammar::{self as mcp, MCP},
    migrate::grammar::{self as migrate, MIGRATE},
    offline::{self, CHECK, EXPORT},
    snapshot::grammar::{self as snapshot, SNAPSHOT},
    standby::grammar::{self as standby, STANDBY},
    tcp_gateway::grammar::{self as tcp_gateway, GATEWAY},
    usage::grammar::{self as usage, USAGE},
};

/// The same as `--version`.
const VERSION: &str = "version";

const COMMAND_NAMES: [&str; 24] = [
    BACKUP,
    CHECK,
    COMPLETION,
    keys::DEL,
    keys::GET,
    keys::PUT,
    keys::WATCH,
    DIFF,
    DU,
    HISTORY,
    LS,
    TOP,
    UI,
    UNDO,
    EXPORT,
    GATEWAY,
    GRPC_PROXY,
    HELP,
    MCP,
    MIGRATE,
    SNAPSHOT,
    STANDBY,
    USAGE,
    VERSION,
];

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
    TcpGateway(tcp_gateway::TcpGateway),
    /// Run the gRPC proxy.
    GrpcProxy(Box<grpc_proxy::GrpcProxy>),
    /// Write or read a cluster's backup archive.
    Backup(Box<backup::Backup>),
    /// Save a member's snapshot, or use a snapshot file.
    Snapshot(Box<snapshot::Snapshot>),
    /// Move from a running etcd, or back to one.
    Migrate(Box<migrate::Migrate>),
    /// Watch a standby, or change the roles of two sites.
    Standby(Box<standby::Standby>),
    /// Serve the Model Context Protocol.
    Mcp(Box<mcp::Mcp>),
    /// Get, put, delete or watch keys.
    Keys(Box<keys::KeyCommand>),
    /// Manage members, alarms, users and leases, hold a lock, or run a transaction.
    Admin(Box<admin::Admin>),
    /// Look into a store, or undo changes in it.
    Inspect(Box<inspect::Inspect>),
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

/// A function that reads the config file at a path.
pub(crate) trait ReadFile: FnOnce(&str) -> std::io::Result<Vec<u8>> {}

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
    match dispatch(args.collect(), &env.collect(), read_file) {
        Ok(command) => Ok(command),
        Err(EarlyExit::Help(text)) => Ok(Command::Print(text)),
        Err(EarlyExit::Error(error)) => Err(error),
    }
}

fn command_names() -> Vec<&'static str> {
    COMMAND_NAMES.into_iter().chain(admin::names()).collect()
}

/// Passes the arguments to the parser of their sub-command, or to the server's.
pub(crate) fn dispatch(
    mut args: Vec<String>,
    env: &Environment,
    read_file: impl ReadFile,
) -> Result<Command, EarlyExit> {
    let name = take_command_name(&mut args)?;
    if let Some(command) = keys::COMMANDS
        .iter()
        .find(|command| Some(command.name) == name)
    {
        return Ok(Command::Keys(keys::parse(command, &args, env)?.into()));
    }
    Ok(match name {
        Some(BACKUP) => Command::Backup(backup::parse(args, env)?.into()),
        Some(CHECK) => offline::parse_check(args, env, read_file)?,
        Some(COMPLETION) => Command::Print(completion::parse(args)?),
        Some(EXPORT) => offline::parse_export(args, env, read_file)?,
        Some(GATEWAY) => Command::TcpGateway(tcp_gateway::parse(&args)?),
        Some(GRPC_PROXY) => Command::GrpcProxy(grpc_proxy::parse(&args)?.into()),
        Some(name @ (DIFF | DU | HISTORY | LS | TOP | UI | UNDO)) => {
            Command::Inspect(inspect::parse(name, args, env)?.into())
        }
        Some(MCP) => Command::Mcp(mcp::parse(args, env)?.into()),
        Some(MIGRATE) => Command::Migrate(migrate::parse(args, env)?.into()),
        Some(SNAPSHOT) => Command::Snapshot(snapshot::parse(args, env)?.into()),
        Some(STANDBY) => Command::Standby(standby::parse(args, env)?.into()),
        Some(USAGE) => {
            let (client, json) = usage::parse(args, env)?;
            Command::Usage { client, json }
        }
        Some(VERSION) | None => {
            let version = name.map(|_| "--version".to_owned());
            let args = version.into_iter().chain(args);
            match config::parse(args, env.clone().into_iter(), read_file)? {
                config::Command::Run(config) => Command::Run(config),
                config::Command::Version => Command::Version,
                config::Command::Help => Command::Help,
            }
        }
        Some(name) => Command::Admin(admin::parse(name, args, env)?.into()),
    })
}

/// Removes the name of the sub-command from the arguments, and returns it; `None` if the arguments start a server.
/// `help COMMAND` becomes `COMMAND --help`.
///
/// # Errors
/// An argument looks like a command, but no such command exists.
fn take_command_name(args: &mut Vec<String>) -> Result<Option<&'static str>, Error> {
    let mut wants_help = false;
    let mut command_name = None;
    while let Some(index) = find_positional(args, &command_names(), any_command_takes_value) {
        // etcdctl takes any abbreviation, and its manual uses this one.
        if args[index] == "compact" {
            args[index].push_str("ion");
        }
        match command_names()
            .into_iter()
            .find(|name| *name == args[index])
        {
            Some(HELP) => {
                wants_help = true;
                args.remove(index);
            }
            Some(name) => {
                command_name = Some(name);
                args.remove(index);
                break;
            }
            None => {
                let is_first_argument = index == 0;
                check_for_typo(&args[index], is_first_argument)?;
                break;
            }
        }
    }

    if wants_help {
        // Drop all flags: the last one could take `--help` as its value, and the command would run.
        args.retain(|arg| !arg.starts_with('-'));
        args.push("--help".to_owned());
    }
    Ok(command_name)
}

/// Like [`takes_value`], for the flags of the server and of all sub-commands.
fn any_command_takes_value(arg: &str) -> Option<bool> {
    // The server's flags may also have a single dash.
    let name = arg.trim_start_matches('-');
    match find_flag(name) {
        Some(flag) => Some(flag.kind != Kind::Bool),
        // `--config-file` is not in the table of flags.
        None if name == "config-file" => Some(true),
        None => COMMAND_TREE
            .get_subcommands()
            // Skip `gateway` and `grpc-proxy`: they find their sub-command `start` by themselves, by etcd's rules.
            .filter(|command| ![GATEWAY, GRPC_PROXY].contains(&command.get_name()))
            .find_map(|command| takes_value(command, arg)),
    }
}

/// Returns an error, with suggestions, for a word that is not a command. Returns `Ok` if the word follows flags and
/// resembles no command: it may be a stray value, and the server's parser reports those in etcd's words.
fn check_for_typo(word: &str, is_first_argument: bool) -> Result<(), Error> {
    // The word may be a nested command without its group, such as `restore`.
    let mut suggestions: Vec<String> = [SNAPSHOT, BACKUP, MIGRATE, STANDBY]
        .into_iter()
        .filter_map(|name| COMMAND_TREE.find_subcommand(name))
        .filter(|group| group.find_subcommand(word).is_some())
        .map(|group| format!("cairn {} {word}", group.get_name()))
        .collect();
    if suggestions.is_empty() {
        suggestions.extend(closest(word, command_names()).map(|name| format!("cairn {name}")));
    }
    if suggestions.is_empty() && !is_first_argument {
        return Ok(());
    }
    Err(Error::Command(format!(
        "Error: {word:?} is not a valid flag or command{}\nSee 'cairn help'.",
        suggest(suggestions)
    )))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn parse_args(args: &[&str]) -> Result<Command, Error> {
        let args = args.iter().map(|&arg| arg.into());
        super::parse(args, std::iter::empty(), |_| unreachable!("no file"))
    }

    fn parse(line: &str) -> Result<Command, Error> {
        parse_args(&line.split_whitespace().collect::<Vec<_>>())
    }

    #[test]
    fn flags_may_stand_anywhere() {
        // Some flag values are also names of commands (`save`, `list`, `get`), and must not be taken for them.
        for (flags, command) in [
            ("--endpoints a:1 --debug --user=a:b", "snapshot save f"),
            (
                "--cacert save --insecure-transport=false",
                "snapshot save f",
            ),
            ("-w table", "snapshot status f"),
            ("-wjson", "snapshot status f"),
            ("--data-dir backup --endpoints a:1", "snapshot restore f"),
            ("--skip-hash-check", "snapshot restore f"),
            ("--archive list --cluster", "backup now"),
            ("--key now -ojson --archive a", "backup log"),
            ("--endpoints a:1", "usage"),
            ("--lease get --hex -w json", "put k v"),
            ("--prefix p/ --allow-delete", "mcp"),
            ("-w json --data-dir d", "check"),
        ] {
            // The flags may stand after the command, before it, or after its first word.
            let expected = parse(&format!("{command} {flags}")).unwrap();
            let (first, rest) = command.split_once(' ').unwrap_or((command, ""));
            for line in [
                format!("{flags} {command}"),
                format!("{first} {flags} {rest}"),
            ] {
                assert_eq!(parse(&line).as_ref(), Ok(&expected), "{line}");
            }
        }
    }

    #[test]
    fn flag_value_is_not_a_command() {
        for name in command_names() {
            let parsed = parse(&format!("--name {name} -data-dir {name}"));
            assert!(matches!(parsed, Ok(Command::Run(_))), "{parsed:?}");
        }
    }

    #[test]
    fn every_command_has_its_own_help() {
        let nested = [SNAPSHOT, BACKUP, MIGRATE, STANDBY]
            .into_iter()
            .chain(admin::GROUPS.map(|group| group.name))
            .flat_map(|group| {
                let commands = COMMAND_TREE
                    .find_subcommand(group)
                    .unwrap()
                    .get_subcommands();
                commands.map(move |command| format!("{group} {}", command.get_name()))
            });
        let top_level = command_names()
            .into_iter()
            .filter(|name| ![HELP, VERSION].contains(name))
            .map(str::to_owned);
        for command in top_level.chain(nested) {
            let help = parse(&format!("{command} --help"));
            let usage = format!("  cairn {command} ");
            assert!(
                matches!(&help, Ok(Command::Print(text)) if text.contains(&usage)),
                "{help:?}"
            );
            assert_eq!(parse(&format!("{command} -h")), help);
            assert_eq!(parse(&format!("help {command}")), help);
        }

        assert_eq!(parse("backup help now"), parse("backup now -h"));
        assert_eq!(parse("help mcp --endpoints a:1"), parse("mcp -h"));
        // These print the help of the whole program.
        for line in [
            "help",
            "help help",
            "help version",
            "help --name",
            "-h nonsense",
        ] {
            assert_eq!(parse(line), Ok(Command::Help), "{line}");
        }
        assert_eq!(parse("version"), Ok(Command::Version));
    }

    #[test]
    fn typo_gets_a_suggestion() {
        // (command line, part of the expected error)
        for (line, expected) in [
            ("snapshto save f", "mean 'cairn snapshot'?"),
            ("--endpoints a:1 snap save f", "mean 'cairn snapshot'?"),
            ("help bakup", "mean 'cairn backup'?"),
            (
                "restore f",
                "mean 'cairn snapshot restore' or 'cairn backup restore'?",
            ),
            ("backup lsit", "mean 'cairn backup list'?"),
            (
                "snapshot --debug sav restore",
                "mean 'cairn snapshot save'?",
            ),
            ("--endpoint a:1 snapshot save f", "mean '--endpoints'?"),
            ("usage --ca-cert=c", "mean '--cacert'?"),
            ("nonsense", "or command\nSee 'cairn help'."),
            ("snapshot --debug", "needs a command"),
        ] {
            match parse(line) {
                Err(Error::Command(text)) => assert!(text.contains(expected), "{line}: {text}"),
                other => panic!("{line}: {other:?}"),
            }
        }
        let error = parse("--data-dri=d").unwrap_err().to_string();
        assert!(error.ends_with("mean '--data-dir'?"), "{error}");
    }
}
