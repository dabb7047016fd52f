//! The command lines of `cairn export` and `cairn check`. They read the data of a stopped server, and locate it by the
//! server's flags.

use config::{Environment, first_positional, split_flag};
use syntax::{EarlyExit, words::is_help_flag};

use crate::command_line::{Command, ReadFile, dispatch};

pub(crate) const EXPORT: &str = "export";
pub(crate) const CHECK: &str = "check";
pub(crate) const EXPORT_USAGE: &str =
    "export --data-dir DIRECTORY [--wal-dir DIRECTORY] NEW-DIRECTORY";
pub(crate) const EXPORT_SUMMARY: &str =
    "Convert the data of a stopped server into a data directory for etcd.";
pub(crate) const CHECK_USAGE: &str =
    "check --data-dir DIRECTORY [--wal-dir DIRECTORY] [-w simple|json]";
pub(crate) const CHECK_SUMMARY: &str =
    "Read all data of a stopped server, and report any corruption.";

/// Parses the arguments after `export`.
pub(crate) fn parse_export(
    mut args: Vec<String>,
    env: &Environment,
    read_file: impl ReadFile,
) -> Result<Command, EarlyExit> {
    if args.iter().any(|arg| is_help_flag(arg)) {
        return Err(EarlyExit::Help(offline_help(EXPORT_USAGE, EXPORT_SUMMARY)));
    }
    let index = first_positional(&args).ok_or_else(|| usage_error(EXPORT_USAGE))?;
    let output = args.remove(index).into();
    // The remaining arguments are server flags, which locate the data.
    match dispatch(args, env, read_file)? {
        Command::Run(config) => Ok(Command::Export { config, output }),
        // A flag such as `--version` replaces the command.
        other => Ok(other),
    }
}

/// Parses the arguments after `check`.
pub(crate) fn parse_check(
    args: Vec<String>,
    env: &Environment,
    read_file: impl ReadFile,
) -> Result<Command, EarlyExit> {
    if args.iter().any(|arg| is_help_flag(arg)) {
        return Err(EarlyExit::Help(offline_help(CHECK_USAGE, CHECK_SUMMARY)));
    }
    let (format, server_args) = split_off_format(args);
    let json = match format.as_deref() {
        None | Some("simple") => false,
        Some("json") => true,
        Some(_) => return Err(usage_error(CHECK_USAGE)),
    };

    // Require --data-dir or its variable: a server's default directory is unlikely to be the intended one. `--version`
    // reads no data, so it needs neither.
    let has_data_dir = env.contains_key("ETCD_DATA_DIR")
        || server_args
            .iter()
            .any(|arg| arg.trim_start_matches('-').starts_with("data-dir"));
    if !has_data_dir && !server_args.iter().any(|arg| arg == "--version") {
        return Err(usage_error(CHECK_USAGE));
    }

    match dispatch(server_args, env, read_file)? {
        Command::Run(config) => Ok(Command::Check { config, json }),
        other => Ok(other),
    }
}

/// Separates the value of `--write-out`, which the server does not know, from the other arguments.
fn split_off_format(args: Vec<String>) -> (Option<String>, Vec<String>) {
    let mut format = None;
    let mut others = Vec::new();
    let mut args = args.into_iter();
    while let Some(arg) = args.next() {
        match split_flag(&arg) {
            ("-w" | "--write-out", value) => {
                format = Some(value.or_else(|| args.next()).unwrap_or_default())
            }
            _ => others.push(arg),
        }
    }
    (format, others)
}

fn usage_error(usage: &str) -> EarlyExit {
    config::Error::Usage(format!("usage: cairn {usage}")).into()
}

/// The help of `export` or `check`.
fn offline_help(usage: &str, summary: &str) -> String {
    format!(
        "Usage:\n\n  cairn {usage}\n    {summary}\n\nThe data is located as for a server: by flags, environment \
         variables or --config-file. See 'cairn help'.\n"
    )
}

#[cfg(test)]
mod tests {
    use syntax::Error;

    use crate::{Command, command_line::tests::parse_args};

    #[test]
    fn check_requires_data_dir_and_valid_format() {
        for args in [
            &["check", "--data-dir=d", "-w", "json"][..],
            &["check", "-w=json", "--data-dir", "d"],
            &["check", "--data-dir", "d", "--write-out=json"],
            &["--data-dir", "d", "check", "-w=json"],
        ] {
            match parse_args(args) {
                Ok(Command::Check { config, json: true }) => {
                    assert_eq!(config.data_dir.to_str(), Some("d"));
                }
                other => panic!("{args:?}: {other:?}"),
            }
        }
        let simple = parse_args(&["check", "--data-dir=d"]);
        assert!(matches!(simple, Ok(Command::Check { json: false, .. })));

        // A missing data directory, a missing or unknown format, and an unknown flag are usage errors.
        for args in [
            &["check"][..],
            &["check", "--data-dir=d", "-w"],
            &["check", "--data-dir=d", "-w", "table"],
            &["check", "--data-dir=d", "--nonsense"],
        ] {
            let refused = parse_args(args);
            assert!(
                matches!(refused, Err(Error::Server(config::Error::Usage(_)))),
                "{args:?}: {refused:?}"
            );
        }
    }

    #[test]
    fn export_takes_source_and_destination() {
        match parse_args(&["export", "--data-dir=/from", "/to"]) {
            Ok(Command::Export { config, output }) => {
                assert_eq!(config.data_dir.to_str(), Some("/from"));
                assert_eq!(output.to_str(), Some("/to"));
            }
            other => panic!("{other:?}"),
        }

        // `--data-dir` may stand anywhere, and its value is not mistaken for the command, even if it is `export`.
        for args in [
            &["export", "/to", "--data-dir=/from"][..],
            &["--data-dir", "/from", "export", "/to"],
            &["export", "--data-dir", "/from", "/to"],
            &["--data-dir=export", "--data-dir=/from", "export", "/to"],
        ] {
            let parsed = parse_args(args);
            let Ok(Command::Export { config, output }) = parsed else {
                panic!("{args:?}: {parsed:?}")
            };
            assert_eq!(config.data_dir.to_str(), Some("/from"), "{args:?}");
            assert_eq!(output.to_str(), Some("/to"), "{args:?}");
        }

        // Without a destination, the error shows the usage.
        for args in [&["export"][..], &["export", "--data-dir=/from"]] {
            let error = parse_args(args).unwrap_err();
            assert!(
                error.to_string().contains("cairn export --data-dir"),
                "{error}"
            );
        }
        assert!(parse_args(&["export", "--nonsense", "/to"]).is_err());
    }
}
