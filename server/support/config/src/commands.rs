//! Finds the sub-command in a command line. Flags may stand before it, as they do for etcdctl and etcdutl.

use crate::{
    CHECK, Command, EXPORT, Error, backup,
    flags::{self, Kind},
    grpc_proxy::GRPC_PROXY,
    keys, mcp,
    pflags::{HELP, PCommand, PGroup, find_word, is_help_flag, takes_value},
    snapshot,
    spelling::{closest, suggest},
    tcp_gateway::GATEWAY,
    usage,
};

/// The same as `--version`.
pub(crate) const VERSION: &str = "version";

const NAMES: [&str; 14] = [
    backup::BACKUP,
    CHECK,
    keys::DEL,
    keys::GET,
    keys::PUT,
    keys::WATCH,
    EXPORT,
    GATEWAY,
    GRPC_PROXY,
    HELP,
    mcp::MCP,
    snapshot::SNAPSHOT,
    usage::USAGE,
    VERSION,
];
const GROUPS: [PGroup; 2] = [snapshot::COMMANDS, backup::COMMANDS];

/// Removes the name of the sub-command from the arguments. `help COMMAND` becomes `COMMAND --help`. `None` means a
/// server.
///
/// # Errors
/// A word that is meant as a command and is none.
pub(crate) fn take_name(args: &mut Vec<String>) -> Result<Option<&'static str>, Error> {
    let mut wants_help = false;
    let mut found = None;
    while let Some(at) = find_word(args, &NAMES, flag_takes_value) {
        match NAMES.into_iter().find(|name| *name == args[at]) {
            Some(HELP) => {
                wants_help = true;
                args.remove(at);
            }
            Some(name) => {
                found = Some(name);
                args.remove(at);
                break;
            }
            None => {
                refuse_typo(&args[at], at == 0)?;
                break;
            }
        }
    }
    if wants_help {
        // A flag could take the next one as its value, and the command would run.
        args.retain(|arg| !arg.starts_with('-'));
        args.push("--help".to_owned());
    }
    Ok(found)
}

/// Whether a flag of the server or of any sub-command is followed by its value. `None` for an unknown flag.
fn flag_takes_value(arg: &str) -> Option<bool> {
    let name = arg.trim_start_matches('-');
    let of_server = flags::find(name).map(|flag| flag.kind != Kind::Bool);
    let commands = GROUPS.iter().flat_map(|group| group.commands);
    let commands = commands
        .chain([&mcp::COMMAND, &usage::COMMAND])
        .chain(&keys::COMMANDS);
    of_server
        .or((name == "config-file").then_some(true))
        .or_else(|| takes_value(commands.flat_map(PCommand::all_flags), arg))
}

/// Refuses a word that is not a command. Among flags it may be a stray value instead, which the server reports as etcd
/// does.
fn refuse_typo(word: &str, is_first: bool) -> Result<(), Error> {
    let groups = GROUPS.iter();
    let groups = groups.filter(|group| group.commands.iter().any(|command| command.name == word));
    let mut meant: Vec<String> = groups
        .map(|group| format!("cairn {} {word}", group.name))
        .collect();
    if meant.is_empty() {
        meant.extend(closest(word, NAMES).map(|name| format!("cairn {name}")));
    }
    if meant.is_empty() && !is_first {
        return Ok(());
    }
    Err(Error::Command(format!(
        "Error: {word:?} is not a valid flag or command{}\nSee 'cairn help'.",
        suggest(meant)
    )))
}

/// The help of `export` or `check`, if the arguments ask for it. These two take the flags of the server.
pub(crate) fn help_of(name: &str, args: &[String]) -> Option<Command> {
    if !args.iter().any(|arg| is_help_flag(arg)) {
        return None;
    }
    let general = crate::help();
    let start = format!("  cairn {name} ");
    let section = general
        .split("\n\n")
        .find(|part| part.starts_with(&start))?;
    Some(Command::Say(format!(
        "Usage:\n\n{section}\n\nThe data is located as for a server: by flags, environment variables or --config-file. \
         See 'cairn help'.\n"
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
            ("--endpoints a:1", "usage"),
            ("--lease get --hex -w json", "put k v"),
            ("--prefix p/ --allow-delete", "mcp"),
            ("-w json --data-dir d", "check"),
        ] {
            let behind = parse(&format!("{command} {flags}")).unwrap();
            let (first, rest) = command.split_once(' ').unwrap_or((command, ""));
            for line in [
                format!("{flags} {command}"),
                format!("{first} {flags} {rest}"),
            ] {
                assert_eq!(parse(&line).as_ref(), Ok(&behind), "{line}");
            }
        }
    }

    #[test]
    fn the_value_of_a_flag_is_no_command() {
        for name in NAMES {
            let parsed = parse(&format!("--name {name} -data-dir {name}"));
            assert!(matches!(parsed, Ok(Command::Run(_))), "{parsed:?}");
        }
    }

    #[test]
    fn every_command_has_its_own_help() {
        let commands = GROUPS.iter().flat_map(|group| group.commands);
        let commands = commands.map(|command| format!("{} {}", command.group, command.name));
        let names = NAMES
            .into_iter()
            .filter(|name| ![HELP, VERSION].contains(name));
        for command in names.map(str::to_owned).chain(commands) {
            let help = parse(&format!("{command} --help"));
            let usage = format!("  cairn {command} ");
            assert!(
                matches!(&help, Ok(Command::Say(text)) if text.contains(&usage)),
                "{help:?}"
            );
            assert_eq!(parse(&format!("{command} -h")), help);
            assert_eq!(parse(&format!("help {command}")), help);
        }
        assert_eq!(parse("backup help now"), parse("backup now -h"));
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
    fn a_typo_gets_a_suggestion() {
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
