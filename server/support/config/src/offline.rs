//! The command lines of `cairn export` and `cairn check`. They read the data of a stopped server, and locate it by the
//! server's flags.

use crate::{
    Command, EarlyExit, Environment, Error, ReadFile,
    commands::{dispatch, is_help_flag},
    help::{CHECK_SUMMARY, CHECK_USAGE, EXPORT_SUMMARY, EXPORT_USAGE, offline_help},
    sources,
};

pub(crate) const EXPORT: &str = "export";
pub(crate) const CHECK: &str = "check";

/// Parses the arguments after `export`.
pub(crate) fn parse_export(
    mut args: Vec<String>,
    env: &Environment,
    read_file: impl ReadFile,
) -> Result<Command, EarlyExit> {
    if args.iter().any(|arg| is_help_flag(arg)) {
        return Err(EarlyExit::Help(offline_help(EXPORT_USAGE, EXPORT_SUMMARY)));
    }
    let index = sources::first_positional(&args).ok_or_else(|| usage_error(EXPORT_USAGE))?;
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
        match sources::split_flag(&arg) {
            ("-w" | "--write-out", value) => {
                format = Some(value.or_else(|| args.next()).unwrap_or_default())
            }
            _ => others.push(arg),
        }
    }
    (format, others)
}

fn usage_error(usage: &str) -> EarlyExit {
    Error::Usage(format!("usage: cairn {usage}")).into()
}
