//! The flags of the commands that replace etcd's tools. etcd parses them with the Go library pflag, so their rules differ
//! from the server's: flags need two dashes, the usage text is printed after each error, and the exit code is 1.

#![expect(missing_docs, reason = "the names are those of pflag")]

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use clap::{Arg, ArgAction};
use config::{
    spelling::{closest, suggest},
    split_flag, values,
};

use crate::{EarlyExit, Error, words::take_subcommand};

/// The command that starts a gateway or proxy.
pub const START: &str = "start";

/// The type of a flag's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueType {
    Text,
    /// A comma-separated list. Repeating the flag appends to it.
    List,
    Bool,
    Duration,
    Int,
    Uint,
    Uint32,
}

impl ValueType {
    /// The name of the type in the usage text, as pflag prints it.
    fn name(self) -> &'static str {
        match self {
            Self::Text => "string",
            Self::List => "strings",
            Self::Bool => "",
            Self::Duration => "duration",
            Self::Int => "int",
            Self::Uint => "uint",
            Self::Uint32 => "uint32",
        }
    }

    /// Checks the syntax of a value. The error has the text of the Go function that parses this type.
    fn check(self, value: &str) -> Result<(), String> {
        // (name of the Go function, the problem if the value is invalid)
        let (function, problem) = match self {
            Self::Text | Self::List => return Ok(()),
            Self::Duration => return parse_duration(value).map(drop),
            Self::Bool => (
                "ParseBool",
                values::parse_bool(value)
                    .is_none()
                    .then_some("invalid syntax"),
            ),
            Self::Int => ("ParseInt", values::parse_integer::<i64>(value).err()),
            Self::Uint => ("ParseUint", values::parse_integer::<u64>(value).err()),
            Self::Uint32 => ("ParseUint", values::parse_integer::<u32>(value).err()),
        };
        match problem {
            Some(problem) => Err(format!("strconv.{function}: parsing {value:?}: {problem}")),
            None => Ok(()),
        }
    }
}

/// The definition of a flag.
#[derive(Clone, Copy, Debug)]
pub struct FlagSpec {
    pub name: &'static str,
    pub value_type: ValueType,
    pub default: &'static str,
    /// The help text. It is etcd's where etcd has the flag, because users compare the two.
    pub help: &'static str,
    pub shorthand: Option<char>,
}

/// A flag whose default is the zero value of its type.
pub const fn flag(name: &'static str, value_type: ValueType, help: &'static str) -> FlagSpec {
    let default = match value_type {
        ValueType::Text | ValueType::List => "",
        ValueType::Bool => "false",
        ValueType::Duration => "0s",
        ValueType::Int | ValueType::Uint | ValueType::Uint32 => "0",
    };
    FlagSpec {
        name,
        value_type,
        default,
        help,
        shorthand: None,
    }
}

pub const fn text_flag(name: &'static str, help: &'static str) -> FlagSpec {
    flag(name, ValueType::Text, help)
}

pub const fn bool_flag(name: &'static str, help: &'static str) -> FlagSpec {
    flag(name, ValueType::Bool, help)
}

pub const fn int_flag(name: &'static str, help: &'static str) -> FlagSpec {
    flag(name, ValueType::Int, help)
}

pub const fn duration_flag(name: &'static str, help: &'static str) -> FlagSpec {
    flag(name, ValueType::Duration, help)
}

impl FlagSpec {
    pub const fn with_default(self, default: &'static str) -> Self {
        Self { default, ..self }
    }

    pub const fn with_shorthand(self, letter: char) -> Self {
        Self {
            shorthand: Some(letter),
            ..self
        }
    }

    /// The default to show in help texts; `None` for the zero value of the type, which pflag leaves out.
    fn shown_default(&self) -> Option<&'static str> {
        Some(self.default).filter(|default| !matches!(*default, "" | "false" | "0" | "0s"))
    }

    /// Converts the definition to a clap argument.
    pub fn to_clap(self) -> Arg {
        let arg = Arg::new(self.name)
            .long(self.name)
            .short(self.shorthand)
            .help(self.help)
            .default_value(self.shown_default());
        let action = match self.value_type {
            ValueType::Bool => return arg.action(ArgAction::SetTrue),
            ValueType::List => ArgAction::Append,
            _ => ArgAction::Set,
        };
        arg.action(action)
            .value_name(self.value_type.name())
            .value_parser(move |value: &str| {
                self.value_type
                    .check(&values::without_unit(self.name, value))
            })
    }

    /// The two columns of the flag's line in the usage text: the syntax, and the description.
    fn usage_columns(&self) -> (String, String) {
        let shorthand = self
            .shorthand
            .map(|letter| format!("-{letter},"))
            .unwrap_or_default();
        let syntax = format!("  {shorthand:3} --{} {}", self.name, self.value_type.name());
        let default = match (self.shown_default(), self.value_type) {
            (None, _) => String::new(),
            (Some(default), ValueType::List) => format!(" (default [{default}])"),
            (Some(default), ValueType::Text) => format!(" (default {default:?})"),
            (Some(default), _) => format!(" (default {default})"),
        };
        (
            syntax.trim_end().to_owned(),
            format!("{}{default}", self.help),
        )
    }
}

/// The definition of a group of commands, such as `snapshot`.
#[derive(Clone, Copy, Debug)]
pub struct GroupSpec {
    pub name: &'static str,
    pub summary: &'static str,
    pub commands: &'static [CommandSpec],
}

impl GroupSpec {
    /// Parses the arguments after the group's name. Returns the name of the command, and its flags.
    pub fn parse(&self, mut args: Vec<String>) -> Result<(&'static str, Matches), EarlyExit> {
        let name = take_subcommand(&self.to_clap(), &self.usage(), &mut args)?;
        let command = self
            .commands
            .iter()
            .find(|command| command.name == name)
            .expect("the name is one of the group's");
        Ok((command.name, command.parse(&args)?))
    }

    /// Converts the definitions to a clap command with sub-commands.
    pub fn to_clap(self) -> clap::Command {
        clap::Command::new(self.name)
            .about(self.summary)
            .subcommands(self.commands.iter().map(|command| command.to_clap()))
    }

    fn usage(&self) -> String {
        let group = self.name;
        let width = self
            .commands
            .iter()
            .map(|command| command.name.len())
            .fold(0, usize::max);
        let mut text = format!(
            "{}\n\nUsage:\n  cairn {group} [command]\n\nAvailable Commands:\n",
            self.summary
        );
        for CommandSpec { name, summary, .. } in self.commands {
            text += &format!("  {name:width$}   {summary}\n");
        }
        text + &format!(
            "\nUse \"cairn {group} [command] --help\" for more information about a command.\n"
        )
    }
}

/// The definition of a command.
#[derive(Clone, Copy, Debug)]
pub struct CommandSpec {
    /// The group's name, such as `gateway`; empty for a command without a group.
    pub group: &'static str,
    /// The command's name, such as `start`.
    pub name: &'static str,
    /// The command's positional arguments, as the usage text shows them; empty if it takes none.
    pub positionals: &'static str,
    /// Flags that it has in common with other commands. The usage lists them after its own.
    pub global_flags: &'static [FlagSpec],
    pub summary: &'static str,
    /// The command's own flags, in alphabetical order.
    pub flags: &'static [FlagSpec],
}

impl CommandSpec {
    /// Parses the arguments after the command's name.
    pub fn parse(&self, args: &[String]) -> Result<Matches, EarlyExit> {
        Matches::parse(args, &[self.flags, self.global_flags].concat())
            .map_err(|problem| usage_error(&problem, &self.usage()))?
            .exit_if_help_requested(|| self.help())
    }

    /// Parses the arguments after `gateway` or `grpc-proxy`, whose only sub-command is `start`.
    pub fn parse_start(&self, args: &[String]) -> Result<Matches, EarlyExit> {
        // etcd prints the problem before and after the usage.
        let refuse = |problem: String, usage: String| {
            Error::Command(format!("Error: {problem}\n{usage}\n{problem}"))
        };

        let Some(index) = find_start(args) else {
            // Without `start`, print the group's help. Any flag except `--help` is an error.
            Matches::parse(args, &[]).map_err(|problem| refuse(problem, self.group_usage()))?;
            let help = format!("{} related command\n\n{}", self.group, self.group_usage());
            return Err(EarlyExit::Help(help));
        };

        let args = [&args[..index], &args[index + 1..]].concat();
        Matches::parse(&args, self.flags)
            .map_err(|problem| refuse(problem, self.usage()))?
            .exit_if_help_requested(|| self.help())
    }

    /// Converts the definition to a clap command.
    pub fn to_clap(self) -> clap::Command {
        let positionals = (!self.positionals.is_empty()).then(|| {
            Arg::new("arguments")
                .value_name(self.positionals)
                .num_args(0..)
        });
        clap::Command::new(self.name)
            .about(self.summary)
            .args(self.flags.iter().map(|flag| flag.to_clap()))
            .args(to_global_args(self.global_flags))
            .args(positionals)
    }

    /// The usage of the group.
    fn group_usage(&self) -> String {
        let group = self.group;
        format!(
            "Usage:\n  cairn {group} [command]\n\nAvailable Commands:\n  {START}       {}\n\nFlags:\n  \
             -h, --help   help for {group}\n\nUse \"cairn {group} [command] --help\" for more \
             information about a command.\n",
            self.summary
        )
    }

    /// The usage of the command, with all flags.
    fn usage(&self) -> String {
        let mut own_rows: Vec<_> = self.flags.iter().map(FlagSpec::usage_columns).collect();
        let global_rows: Vec<_> = self
            .global_flags
            .iter()
            .map(FlagSpec::usage_columns)
            .collect();
        // `--help` is listed in alphabetical order too.
        let help_index = self.flags.iter().filter(|flag| flag.name < "help").count();
        own_rows.insert(
            help_index,
            ("  -h, --help".to_owned(), format!("help for {}", self.name)),
        );
        let width = own_rows
            .iter()
            .chain(&global_rows)
            .map(|(syntax, _)| syntax.len())
            .fold(0, usize::max);

        let path = format!("{} {} {}", self.group, self.name, self.positionals);
        let mut text = format!("Usage:\n  cairn {} [flags]\n", path.trim());
        for (heading, lines) in [("Flags", own_rows), (GLOBAL_FLAGS, global_rows)] {
            if !lines.is_empty() {
                text += &format!("\n{heading}:\n");
            }
            for (syntax, description) in lines {
                text += &format!("{syntax:width$}   {description}\n");
            }
        }
        text
    }

    fn help(&self) -> String {
        format!("{}\n\n{}", self.summary, self.usage())
    }
}

/// The heading in help texts for the flags that commands have in common.
pub const GLOBAL_FLAGS: &str = "Global Flags";

/// Converts flags to clap arguments, which the help lists under the heading [`GLOBAL_FLAGS`].
pub(crate) fn to_global_args(flags: &[FlagSpec]) -> impl Iterator<Item = Arg> {
    flags
        .iter()
        .map(|flag| flag.to_clap().help_heading(GLOBAL_FLAGS))
}

pub(crate) fn usage_error(problem: &str, usage: &str) -> EarlyExit {
    Error::Command(format!("Error: {problem}\n\n{usage}")).into()
}

/// The index of `start`, if it is the first positional argument. Flags may come before it. etcd's parser assumes here
/// that each flag without `=` is followed by a value, even a boolean flag, so Cairn does too.
fn find_start(args: &[String]) -> Option<usize> {
    let mut index = 0;
    loop {
        let arg = args.get(index)?;
        let is_flag = arg.starts_with("--") || arg.starts_with('-') && arg.len() == 2;
        match arg.as_str() {
            "--" => return None,
            _ if is_flag && !arg.contains('=') => {
                // The flag and its value leave no argument that could be `start`.
                if args.len() - index <= 2 {
                    return None;
                }
                index += 2;
            }
            word if !word.is_empty() && !word.starts_with('-') => {
                return (word == START).then_some(index);
            }
            _ => index += 1,
        }
    }
}

/// The flags and positional arguments of a command line.
#[derive(Debug, Default)]
pub struct Matches {
    specs: Vec<FlagSpec>,
    /// The values of the flags that are set.
    values: BTreeMap<&'static str, Vec<String>>,
    wants_help: bool,
    pub positionals: Vec<String>,
}

impl Matches {
    /// An empty command line: each of these flags has its default.
    pub fn new(specs: &[FlagSpec]) -> Self {
        Self {
            specs: specs.to_vec(),
            ..Self::default()
        }
    }

    /// Parses a command line. It continues after `--help`, so that later errors are still reported.
    fn parse(args: &[String], specs: &[FlagSpec]) -> Result<Self, String> {
        let mut matches = Self::new(specs);
        let mut args = args.iter().cloned();
        while let Some(arg) = args.next() {
            if arg == "--" {
                matches.positionals.extend(args.by_ref());
            } else if arg.starts_with("--") {
                matches.parse_long_flag(&arg, &mut args)?;
            } else if arg.starts_with('-') && arg != "-" {
                matches.parse_shorthand(&arg, &mut args)?;
            } else {
                matches.positionals.push(arg);
            }
        }
        Ok(matches)
    }

    /// Parses `--name=value` or `--name`. The second form takes its value from `rest`, unless the flag is boolean.
    fn parse_long_flag(
        &mut self,
        arg: &str,
        rest: &mut impl Iterator<Item = String>,
    ) -> Result<(), String> {
        let (name, value) = split_flag(&arg["--".len()..]);
        if name.is_empty() || name.starts_with('-') {
            return Err(format!("bad flag syntax: {arg}"));
        }
        if name == "help" {
            self.wants_help = value.is_none_or(|value| values::parse_bool(&value) == Some(true));
            return Ok(());
        }

        let flag = self.spec(name).ok_or_else(|| {
            let similar = closest(name, self.specs.iter().map(|flag| flag.name));
            let hint = suggest(similar.map(|name| format!("--{name}")));
            format!("unknown flag: --{name}{hint}")
        })?;
        let value = match (value, flag.value_type) {
            (Some(value), _) => value,
            (None, ValueType::Bool) => "true".to_owned(),
            (None, _) => rest
                .next()
                .ok_or_else(|| format!("flag needs an argument: --{name}"))?,
        };

        let value = values::without_unit(name, &value);
        flag.value_type.check(&value).map_err(|problem| {
            format!("invalid argument {value:?} for \"--{name}\" flag: {problem}")
        })?;
        self.set(&flag, value);
        Ok(())
    }

    /// Parses `-wjson`, `-w=json` or `-w`. The last form takes its value from `rest`, unless the flag is boolean.
    fn parse_shorthand(
        &mut self,
        arg: &str,
        rest: &mut impl Iterator<Item = String>,
    ) -> Result<(), String> {
        let letters = &arg["-".len()..];
        let matching_flag = self.specs.iter().find_map(|flag| {
            let letter = flag.shorthand?;
            Some((*flag, letter, letters.strip_prefix(letter)?))
        });
        let Some((flag, letter, attached_value)) = matching_flag else {
            // No flag has this letter. Only `-h` is accepted without a definition.
            if let Some(letter) = letters.chars().find(|letter| *letter != 'h') {
                return Err(format!("unknown shorthand flag: {letter:?} in {arg}"));
            }
            self.wants_help = true;
            return Ok(());
        };

        let value = match attached_value.trim_start_matches('=') {
            "" if flag.value_type == ValueType::Bool => "true".to_owned(),
            "" => rest
                .next()
                .ok_or_else(|| format!("flag needs an argument: {letter:?} in {arg}"))?,
            value => value.to_owned(),
        };
        self.set(&flag, value);
        Ok(())
    }

    /// Ends parsing with `help` if the command line asks for it.
    fn exit_if_help_requested(self, help: impl FnOnce() -> String) -> Result<Self, EarlyExit> {
        if self.wants_help {
            return Err(EarlyExit::Help(help()));
        }
        Ok(self)
    }

    /// Records one occurrence of a flag. Lists grow; for other types the last value wins.
    pub fn set(&mut self, flag: &FlagSpec, value: String) {
        let recorded = self.values.entry(flag.name).or_default();
        match flag.value_type {
            ValueType::List => recorded.extend(split_list(&value)),
            _ => *recorded = vec![value],
        }
    }

    pub fn is_set(&self, name: &str) -> bool {
        self.values.contains_key(name)
    }

    /// The value of a flag, or its default.
    pub fn text(&self, name: &str) -> String {
        self.values
            .get(name)
            .and_then(|values| values.first().cloned())
            .unwrap_or_else(|| self.default_of(name).to_owned())
    }

    pub fn list(&self, name: &str) -> Vec<String> {
        self.values
            .get(name)
            .cloned()
            .unwrap_or_else(|| split_list(self.default_of(name)))
    }

    pub fn path(&self, name: &str) -> Option<PathBuf> {
        values::non_empty_path(self.text(name))
    }

    pub fn bool(&self, name: &str) -> bool {
        values::parse_bool(&self.text(name)).unwrap_or_default()
    }

    pub fn duration(&self, name: &str) -> Duration {
        values::parse_duration(&self.text(name)).unwrap_or_default()
    }

    /// The value of an integer flag, capped at `i64::MAX`.
    pub fn integer(&self, name: &str) -> i64 {
        let number: i128 = values::parse_integer(&self.text(name)).unwrap_or_default();
        number.try_into().unwrap_or(i64::MAX)
    }

    fn spec(&self, name: &str) -> Option<FlagSpec> {
        self.specs.iter().find(|flag| flag.name == name).copied()
    }

    fn default_of(&self, name: &str) -> &'static str {
        self.spec(name).map_or("", |flag| flag.default)
    }
}

/// Splits a comma-separated list. An empty text has no items.
pub fn split_list(value: &str) -> Vec<String> {
    match value {
        "" => Vec::new(),
        value => value.split(',').map(str::to_owned).collect(),
    }
}

/// Parses a duration, with the error texts of Go's `time.ParseDuration`.
pub fn parse_duration(value: &str) -> Result<Duration, String> {
    values::parse_duration(value).ok_or_else(|| {
        let starts_with_digit = value.starts_with(|c: char| c.is_ascii_digit());
        let unit = value.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.');
        if !starts_with_digit || unit.contains(|c: char| c.is_ascii_digit()) {
            format!("time: invalid duration {value:?}")
        } else if unit.is_empty() {
            format!("time: missing unit in duration {value:?}")
        } else {
            format!("time: unknown unit {unit:?} in duration {value:?}")
        }
    })
}
