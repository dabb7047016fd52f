//! Tells the names of commands from flags and their values. Flags may stand before a name, as they do for etcdctl.

use config::spelling::{closest, suggest};

use crate::{EarlyExit, pflags::usage_error};

/// The command that prints the help of another one.
pub const HELP: &str = "help";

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
pub fn is_help_flag(arg: &str) -> bool {
    matches!(arg, "-h" | "-help" | "--help")
}

/// The index of the first argument that is neither a flag nor the value of one. A word after an unknown flag counts as
/// its value unless it is one of `commands`, so that the error is about the flag.
pub fn find_positional(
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

/// Whether `arg`, such as `--user` or `-w`, is followed by its value. `None` if neither `command` nor one of its
/// sub-commands has this flag.
pub fn takes_value(command: &clap::Command, arg: &str) -> Option<bool> {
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
