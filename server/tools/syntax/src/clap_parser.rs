//! Parses Cairn's own sub-commands with clap. They accept the same syntax as the commands that replace etcd's tools,
//! so that one set of client flags works for all.

use clap::{
    Arg, ArgAction, ArgMatches, Parser,
    error::{ContextKind, ErrorKind},
    parser::ValueSource,
};
use config::{spelling::suggest, values};

use crate::{EarlyExit, Error, words::take_subcommand};

const HELP_TEMPLATE: &str = "{about}\n\nUsage:\n  {usage}\n\n{all-args}{after-help}";
/// The ID of a hidden clap argument that collects the positional arguments of a command that takes none.
const STRAY_ARGUMENTS: &str = "stray";

/// Parses the arguments after the name of the command `T`. `convert` validates the parsed value and makes a command
/// of it. It also gets clap's matches of the innermost sub-command, such as `now` in `backup now`.
pub fn parse<T: Parser, C>(
    mut args: Vec<String>,
    convert: impl FnOnce(T, &ArgMatches) -> Result<C, String>,
) -> Result<C, EarlyExit> {
    let definition = T::command();
    let mut parser = with_go_syntax(definition.clone())
        .bin_name(format!("cairn {}", definition.get_name()))
        .no_binary_name(true);
    parser.build();

    // Flags may stand before the name of a nested command, but clap needs the name first.
    let mut leaf_command = parser.clone();
    if parser.has_subcommands() {
        let name = take_subcommand(&definition, &parser.render_help().to_string(), &mut args)?;
        leaf_command = parser
            .find_subcommand(&name)
            .cloned()
            .unwrap_or(leaf_command);
        args.insert(0, name);
    }
    let command_path = leaf_command.get_bin_name().unwrap_or_default().to_owned();
    let command_error =
        |problem: String| Error::Command(format!("Error: {problem}\nSee '{command_path} --help'."));

    let matches = parser
        .try_get_matches_from(args)
        .map_err(|error| command_error(describe_error(&error)))?;
    let leaf_matches = matches.subcommand().map_or(&matches, |(_, nested)| nested);
    if leaf_matches.get_flag("help") {
        return Err(EarlyExit::Help(leaf_command.render_help().to_string()));
    }
    if let Ok(Some(stray)) = leaf_matches.try_get_one::<String>(STRAY_ARGUMENTS) {
        return Err(command_error(format!("unexpected argument {stray:?}")).into());
    }

    let parsed =
        T::from_arg_matches(&matches).map_err(|error| command_error(describe_error(&error)))?;
    Ok(convert(parsed, leaf_matches).map_err(command_error)?)
}

/// Whether the command line has this flag.
pub fn is_set(matches: &ArgMatches, id: &str) -> bool {
    matches.value_source(id) == Some(ValueSource::CommandLine)
}

/// Applies the rules of Go's pflag: a repeated flag overrides itself, and `--help` is a boolean like any other.
fn with_go_syntax(command: clap::Command) -> clap::Command {
    let help = Arg::new("help")
        .long("help")
        .short('h')
        .action(ArgAction::SetTrue)
        .help("Print this help");
    // Stray arguments are refused after parsing, so that `--help` wins over them.
    let takes_only_flags = !command.has_subcommands() && command.get_positionals().next().is_none();
    let stray = takes_only_flags.then(|| {
        Arg::new(STRAY_ARGUMENTS)
            .action(ArgAction::Append)
            .hide(true)
    });

    command
        .args_override_self(true)
        .disable_help_flag(true)
        .disable_help_subcommand(true)
        .help_template(HELP_TEMPLATE)
        .arg(help)
        .args(stray)
        .mut_args(with_go_values)
        .mut_subcommands(with_go_syntax)
}

/// Lets a value begin with a dash, and lets a boolean be written as `--flag=false`.
fn with_go_values(arg: Arg) -> Arg {
    if arg.get_action().takes_values() {
        let is_flag = !arg.is_positional();
        return arg.allow_hyphen_values(is_flag);
    }

    // The argument is a boolean flag: give it an optional value, which must follow an equals sign.
    let is_on_by_default = arg.get_default_values() == ["true"];
    arg.action(ArgAction::Set)
        .value_parser(|text: &str| values::parse_bool(text).ok_or("give true or false"))
        .value_name("BOOL")
        .num_args(0..=1)
        .require_equals(true)
        .default_missing_value("true")
        .default_value(if is_on_by_default { "true" } else { "false" })
        .hide_default_value(!is_on_by_default)
}

/// Reduces a clap error to one line.
fn describe_error(error: &clap::Error) -> String {
    let context = |kind| error.get(kind).map(ToString::to_string);
    match (error.kind(), context(ContextKind::InvalidArg)) {
        // The same words as in `pflags.rs`.
        (ErrorKind::UnknownArgument, Some(arg)) if arg.starts_with('-') => {
            format!(
                "unknown flag: {arg}{}",
                suggest(context(ContextKind::SuggestedArg))
            )
        }
        _ => {
            let message = error.to_string();
            let first_line = message.lines().next().unwrap_or_default();
            first_line.trim_start_matches("error: ").to_owned()
        }
    }
}
