//! Finds the sub-command in a command line. Flags may stand before it, as they do for etcdctl and etcdutl.

use crate::{
    Command, EarlyExit, Environment, Error, ReadFile, admin,
    backup::{self, BACKUP},
    completion::{self, COMMAND_TREE, COMPLETION},
    flags::{self, Kind},
    grpc_proxy::{self, GRPC_PROXY},
    inspect::{self, DIFF, DU, HISTORY, LS, TOP, UI, UNDO},
    keys,
    mcp::{self, MCP},
    migrate::{self, MIGRATE},
    offline::{self, CHECK, EXPORT},
    pflags::usage_error,
    server,
    snapshot::{self, SNAPSHOT},
    spelling::{closest, suggest},
    standby::{self, STANDBY},
    tcp_gateway::{self, GATEWAY},
    usage::{self, USAGE},
};

/// The command that prints the help of another one.
const HELP: &str = "help";
/// The same as `--version`.
pub(crate) const VERSION: &str = "version";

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
        return keys::parse(command, &args, env);
    }
    match name {
        Some(BACKUP) => backup::parse(args, env),
        Some(CHECK) => offline::parse_check(args, env, read_file),
        Some(COMPLETION) => completion::parse(args),
        Some(EXPORT) => offline::parse_export(args, env, read_file),
        Some(GATEWAY) => tcp_gateway::parse(&args),
        Some(GRPC_PROXY) => grpc_proxy::parse(&args),
        Some(name @ (DIFF | DU | HISTORY | LS | TOP | UI | UNDO)) => {
            inspect::parse(name, args, env)
        }
        Some(MCP) => mcp::parse(args, env),
        Some(MIGRATE) => migrate::parse(args, env),
        Some(SNAPSHOT) => snapshot::parse(args, env),
        Some(STANDBY) => standby::parse(args, env),
        Some(USAGE) => usage::parse(args, env),
        Some(VERSION) => {
            args.insert(0, "--version".to_owned());
            Ok(server::parse(args, env, read_file)?)
        }
        Some(name) => admin::parse(name, args, env),
        None => Ok(server::parse(args, env, read_file)?),
    }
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

/// Removes the name of a sub-command from `args` and returns it, such as `save` for the group `snapshot`. `usage` is
/// the group's help text.
pub(crate) fn take_subcommand(
    group: &clap::Command,
    usage: &str,
    args: &mut Vec<String>,
) -> Result<String, EarlyExit> {
    // `cairn GROUP help` means `cairn GROUP --help`.
    if args.first().is_some_and(|word| word == HELP) {
        "--help".clone_into(&mut args[0]);
    }

    let command_path = format!("cairn {}", group.get_name());
    let names: Vec<&str> = group
        .get_subcommands()
        .map(clap::Command::get_name)
        .collect();
    let Some(index) = find_positional(args, &names, |arg| takes_value(group, arg)) else {
        if args.is_empty() || args.iter().any(|arg| is_help_flag(arg)) {
            return Err(EarlyExit::Help(usage.to_owned()));
        }
        return Err(usage_error(
            &format!("{command_path} needs a command"),
            usage,
        ));
    };

    let word = args.remove(index);
    if !names.contains(&word.as_str()) {
        let hint = suggest(closest(&word, names).map(|name| format!("{command_path} {name}")));
        return Err(usage_error(
            &format!("{command_path} has no command {word:?}{hint}"),
            usage,
        ));
    }
    Ok(word)
}

/// Whether an argument asks for help.
pub(crate) fn is_help_flag(arg: &str) -> bool {
    matches!(arg, "-h" | "-help" | "--help")
}

/// The index of the first argument that is neither a flag nor the value of one. A word after an unknown flag counts as
/// its value unless it is one of `commands`, so that the error is about the flag.
pub(crate) fn find_positional(
    args: &[String],
    commands: &[&str],
    takes_value: impl Fn(&str) -> Option<bool>,
) -> Option<usize> {
    let mut index = 0;
    loop {
        let arg = args.get(index).filter(|arg| *arg != "--")?;
        if !arg.starts_with('-') {
            return Some(index);
        }
        let next = args.get(index + 1)?;
        let looks_like_value = || !next.starts_with('-') && !commands.contains(&next.as_str());
        // `takes_value` returns `None` for an unknown flag.
        let has_value = !arg.contains('=') && takes_value(arg).unwrap_or_else(looks_like_value);
        index += 1 + usize::from(has_value);
    }
}

/// Like [`takes_value`], for the flags of the server and of all sub-commands.
fn any_command_takes_value(arg: &str) -> Option<bool> {
    // The server's flags may also have a single dash.
    let name = arg.trim_start_matches('-');
    match flags::find(name) {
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

/// Whether `arg`, such as `--user` or `-w`, is followed by its value. `None` if neither `command` nor one of its
/// sub-commands has this flag.
pub(crate) fn takes_value(command: &clap::Command, arg: &str) -> Option<bool> {
    let matches_arg = |flag: &&clap::Arg| match arg.strip_prefix("--") {
        Some(name) => flag.get_long() == Some(name),
        None => flag
            .get_short()
            .is_some_and(|letter| arg.chars().eq(['-', letter])),
    };
    match command.get_arguments().find(matches_arg) {
        Some(flag) => Some(flag.get_action().takes_values()),
        None => command
            .get_subcommands()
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
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Command, Error> {
        let args = line.split_whitespace().map(str::to_owned);
        crate::parse(args, std::iter::empty(), |_| unreachable!("no file"))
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
