//! Flags of sub-commands. etcd parses them with a different library than the server's flags, so the rules, messages and
//! exit code differ. Flags need two dashes, and the usage follows each error.

use std::{collections::BTreeMap, time::Duration};

use crate::{
    Command, Error,
    spelling::{closest, suggest},
    values,
};

/// The command that starts a gateway or proxy.
pub(crate) const START: &str = "start";
/// The command that prints the help of another one.
pub(crate) const HELP: &str = "help";

/// The value type of a sub-command's flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ValueType {
    Text,
    /// A comma-separated list. Repeating the flag appends to it.
    Texts,
    /// One text each time that the flag is given. It may have commas.
    Repeated,
    Bool,
    Duration,
    Int,
    Uint,
    Uint32,
}

/// A flag of a sub-command.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PFlag {
    pub name: &'static str,
    pub takes: ValueType,
    pub default: &'static str,
    /// The help text. It is etcd's where etcd has the flag, because users compare the two.
    pub usage: &'static str,
    /// The single-letter shorthand.
    pub letter: Option<char>,
}

impl PFlag {
    pub const fn new(
        name: &'static str,
        takes: ValueType,
        default: &'static str,
        usage: &'static str,
    ) -> Self {
        Self {
            name,
            takes,
            default,
            usage,
            letter: None,
        }
    }

    /// Adds a single-letter shorthand.
    pub const fn with_shorthand(self, letter: char) -> Self {
        Self {
            letter: Some(letter),
            ..self
        }
    }
}

/// A group of related sub-commands.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PGroup {
    /// The group's name, such as `backup`.
    pub name: &'static str,
    pub short: &'static str,
    pub commands: &'static [PCommand],
}

/// A sub-command: the group's name, then its own.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PCommand {
    /// The group's name, such as `gateway`; empty for a command without a group.
    pub group: &'static str,
    /// The command's name, such as `start`.
    pub name: &'static str,
    /// Its positional arguments, as the usage shows them; none when empty.
    pub words: &'static str,
    /// Flags that it has in common with other commands. The usage lists them after its own.
    pub shared: &'static [PFlag],
    pub short: &'static str,
    /// In alphabetical order.
    pub flags: &'static [PFlag],
}

/// The result of parsing a command line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Parsed {
    Values(PValues),
    /// The command's help.
    Help,
}

/// Values that were given, by flag.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PValues {
    flags: BTreeMap<&'static str, Vec<String>>,
    /// The positional arguments.
    pub words: Vec<String>,
}

impl PGroup {
    /// Parses the arguments after the group's name. Returns a command with its values, or the help to print.
    ///
    /// # Errors
    /// An unknown command or an invalid flag, with the usage.
    pub fn parse(
        &self,
        args: &[String],
    ) -> Result<Result<(&'static PCommand, PValues), Command>, Error> {
        let mut args = args.to_vec();
        if args.first().is_some_and(|word| word == HELP) {
            "--help".clone_into(&mut args[0]);
        }
        let group = self.name;
        let names: Vec<&str> = self.commands.iter().map(|command| command.name).collect();
        let flags = || self.commands.iter().flat_map(PCommand::all_flags);
        let Some(at) = find_word(&args, &names, |arg| takes_value(flags(), arg)) else {
            if args.is_empty() || args.iter().any(|arg| is_help_flag(arg)) {
                return Ok(Err(Command::Say(self.usage())));
            }
            return Err(refusal(
                &format!("cairn {group} needs a command"),
                &self.usage(),
            ));
        };

        let word = args.remove(at);
        let Some(command) = self.commands.iter().find(|command| command.name == word) else {
            let meant = closest(&word, names).map(|name| format!("cairn {group} {name}"));
            let problem = format!("cairn {group} has no command {word:?}{}", suggest(meant));
            return Err(refusal(&problem, &self.usage()));
        };
        Ok(command.parse(&args)?.map(|values| (command, values)))
    }

    fn usage(&self) -> String {
        let width = self.commands.iter().map(|command| command.name.len()).max();
        let width = width.unwrap_or_default();
        let mut text = format!(
            "{}\n\nUsage:\n  cairn {} [command]\n\nAvailable Commands:\n",
            self.short, self.name
        );
        for PCommand { name, short, .. } in self.commands {
            text += &format!("  {name:width$}   {short}\n");
        }
        text + &format!(
            "\nUse \"cairn {} [command] --help\" for more information about a command.\n",
            self.name
        )
    }
}

fn refusal(problem: &str, usage: &str) -> Error {
    Error::Command(format!("Error: {problem}\n\n{usage}"))
}

/// Whether an argument asks for help.
pub(crate) fn is_help_flag(arg: &str) -> bool {
    matches!(arg, "-h" | "-help" | "--help")
}

/// Whether `arg`, such as `--user` or `-w`, is followed by its value. `None` if it is none of `flags`.
pub(crate) fn takes_value<'a>(
    mut flags: impl Iterator<Item = &'a PFlag>,
    arg: &str,
) -> Option<bool> {
    let is_named = |flag: &&PFlag| match arg.strip_prefix("--") {
        Some(name) => name == flag.name,
        None => flag
            .letter
            .is_some_and(|letter| arg.chars().eq(['-', letter])),
    };
    flags
        .find(is_named)
        .map(|flag| flag.takes != ValueType::Bool)
}

/// The index of the first argument that is neither a flag nor the value of one. A word after an unknown flag counts as
/// its value unless it is one of `commands`, so that the error is about the flag.
pub(crate) fn find_word(
    args: &[String],
    commands: &[&str],
    takes_value: impl Fn(&str) -> Option<bool>,
) -> Option<usize> {
    let mut at = 0;
    loop {
        let arg = args.get(at).filter(|arg| *arg != "--")?;
        if !arg.starts_with('-') {
            return Some(at);
        }
        let next = args.get(at + 1)?;
        let is_value = || !next.starts_with('-') && !commands.contains(&next.as_str());
        let has_value = !arg.contains('=') && takes_value(arg).unwrap_or_else(is_value);
        at += 1 + usize::from(has_value);
    }
}

impl PCommand {
    /// Its own flags, then the shared ones.
    pub fn all_flags(&self) -> impl Iterator<Item = &PFlag> {
        self.flags.iter().chain(self.shared)
    }

    /// Parses the arguments after the command's name. Returns its values, or the help to print.
    ///
    /// # Errors
    /// An invalid flag, with the usage.
    pub fn parse(&self, args: &[String]) -> Result<Result<PValues, Command>, Error> {
        match parse(args, &[self.flags, self.shared].concat()) {
            Ok(Parsed::Help) => Ok(Err(Command::Say(self.help()))),
            Ok(Parsed::Values(values)) if self.words.is_empty() && !values.words.is_empty() => {
                let problem = format!("unexpected argument {:?}", values.words[0]);
                Err(refusal(&problem, &self.usage()))
            }
            Ok(Parsed::Values(values)) => Ok(Ok(values)),
            Err(problem) => Err(refusal(&problem, &self.usage())),
        }
    }

    /// Parses the arguments after the group's name. Returns this command's values, or the help to print.
    ///
    /// # Errors
    /// An invalid flag, with the usage.
    pub fn of_group(&self, args: &[String]) -> Result<Result<PValues, Command>, Error> {
        let refused = |problem: String, usage: String| Err(self.usage_error(&problem, &usage));
        let Some(at) = start_of(args) else {
            // The group itself accepts only the help flag.
            return match parse(args, &[]) {
                Err(problem) => refused(problem, self.group_usage()),
                Ok(_) => {
                    let usage = self.group_usage();
                    let text = format!("{} related command\n\n{usage}", self.group);
                    Ok(Err(Command::Say(text)))
                }
            };
        };
        let args = [&args[..at], &args[at + 1..]].concat();
        match parse(&args, self.flags) {
            Ok(Parsed::Values(values)) => Ok(Ok(values)),
            Ok(Parsed::Help) => Ok(Err(Command::Say(self.help()))),
            Err(problem) => refused(problem, self.usage()),
        }
    }

    fn usage_error(&self, problem: &str, usage: &str) -> Error {
        Error::Command(format!("Error: {problem}\n{usage}\n{problem}"))
    }

    /// The usage of the group.
    fn group_usage(&self) -> String {
        let group = self.group;
        format!(
            "Usage:\n  cairn {group} [command]\n\nAvailable Commands:\n  {START}       {}\n\nFlags:\n  \
             -h, --help   help for {group}\n\nUse \"cairn {group} [command] --help\" for more \
             information about a command.\n",
            self.short
        )
    }

    /// The usage of the command, with all flags.
    fn usage(&self) -> String {
        let left = |flag: &PFlag| {
            let letter = match flag.letter {
                Some(letter) => format!("-{letter}, "),
                None => "    ".to_owned(),
            };
            let kind = match flag.takes {
                ValueType::Bool => "",
                ValueType::Text => " string",
                ValueType::Texts => " strings",
                ValueType::Repeated => " stringArray",
                ValueType::Duration => " duration",
                ValueType::Int => " int",
                ValueType::Uint => " uint",
                ValueType::Uint32 => " uint32",
            };
            format!("  {letter}--{}{kind}", flag.name)
        };
        let help = ("  -h, --help".to_owned(), format!("help for {}", self.name));
        let lines = self.all_flags().map(|flag| {
            let default = match (flag.takes, flag.default) {
                (_, "" | "false" | "0" | "0s") => String::new(),
                (ValueType::Texts, default) => format!(" (default [{default}])"),
                (ValueType::Text, default) => format!(" (default {default:?})"),
                (_, default) => format!(" (default {default})"),
            };
            (left(flag), format!("{}{default}", flag.usage))
        });
        // `--help` is listed in alphabetical order too.
        let before = |flag: &&PFlag| flag.name < "help";
        let at = self.flags.iter().filter(before).count();
        let mut lines: Vec<(String, String)> = lines.collect();
        lines.insert(at, help);
        let width = lines.iter().map(|(left, _)| left.len()).max();
        let width = width.unwrap_or_default();
        let words = match self.words {
            "" => String::new(),
            words => format!(" {words}"),
        };
        let path = format!("{} {}", self.group, self.name);
        let path = path.trim_start();
        let mut text = format!("Usage:\n  cairn {path}{words} [flags]\n\nFlags:\n");
        for (number, (left, right)) in lines.into_iter().enumerate() {
            if number == self.flags.len() + 1 {
                text += "\nGlobal Flags:\n";
            }
            text += &format!("{left:width$}   {right}\n");
        }
        text
    }

    /// What `--help` prints.
    fn help(&self) -> String {
        format!("{}\n\n{}", self.short, self.usage())
    }

    /// The value of a flag, or its default.
    pub fn text(&self, values: &PValues, name: &str) -> String {
        let given = values.flags.get(name);
        let given = given.and_then(|given| given.first().cloned());
        given.unwrap_or_else(|| self.default(name).to_owned())
    }

    /// All values of a flag that takes several, or its defaults.
    pub fn get_list(&self, values: &PValues, name: &str) -> Vec<String> {
        let given = values.flags.get(name).cloned();
        given.unwrap_or_else(|| split_list(self.default(name)))
    }

    /// The value of a boolean flag.
    pub fn get_bool(&self, values: &PValues, name: &str) -> bool {
        values::parse_bool(&self.text(values, name)).unwrap_or_default()
    }

    /// The value of a duration flag.
    pub fn duration(&self, values: &PValues, name: &str) -> Duration {
        values::duration(&self.text(values, name)).unwrap_or_default()
    }

    /// The value of an integer flag, capped at `i64::MAX`.
    pub fn get_integer(&self, values: &PValues, name: &str) -> i64 {
        let number: i128 = values::parse_integer(&self.text(values, name)).unwrap_or_default();
        number.try_into().unwrap_or(i64::MAX)
    }

    fn default(&self, name: &str) -> &'static str {
        let flag = self.all_flags().find(|flag| flag.name == name);
        flag.map_or("", |flag| flag.default)
    }
}

/// The index of `start`, if it is the first positional argument. Flags may come before it. Like etcd's library, this
/// assumes that each flag without `=` is followed by a value, which is wrong for boolean flags. `start` must follow
/// that value.
fn start_of(args: &[String]) -> Option<usize> {
    let mut at = 0;
    loop {
        let arg = args.get(at)?;
        let is_flag = arg.starts_with("--") || arg.starts_with('-') && arg.len() == 2;
        match arg.as_str() {
            "--" => return None,
            _ if is_flag && !arg.contains('=') => {
                if args.len() - at <= 2 {
                    return None;
                }
                at += 2;
            }
            word if !word.is_empty() && !word.starts_with('-') => {
                return (word == START).then_some(at);
            }
            _ => at += 1,
        }
    }
}

impl PValues {
    /// Whether a flag was given.
    pub fn is_set(&self, name: &str) -> bool {
        self.flags.contains_key(name)
    }
}

/// Parses flags, and collects positional arguments separately.
///
/// # Errors
/// The first invalid flag.
fn parse(args: &[String], flags: &[PFlag]) -> Result<Parsed, String> {
    let mut values = PValues::default();
    // Parsing continues after `--help`, so later errors are still reported.
    let mut help = false;
    let mut args = args.iter();
    while let Some(arg) = args.next() {
        let Some(name) = arg.strip_prefix("--") else {
            let letters = arg.strip_prefix('-').unwrap_or_default();
            if letters.is_empty() {
                values.words.push(arg.clone());
                continue;
            }
            let flag = flags.iter().find(|flag| {
                let letter = flag.letter;
                letter.is_some_and(|letter| letters.starts_with(letter))
            });
            if let Some(flag) = flag {
                let value = letters[1..].trim_start_matches('=');
                let value = match value {
                    "" if flag.takes == ValueType::Bool => Some("true".to_owned()),
                    "" => args.next().cloned(),
                    value => Some(value.to_owned()),
                };
                let missing = || {
                    let letter = flag.letter.unwrap_or_default();
                    format!("flag needs an argument: {letter:?} in {arg}")
                };
                let value = value.ok_or_else(missing)?;
                values.flags.insert(flag.name, vec![value]);
                continue;
            }
            if let Some(letter) = letters.chars().find(|letter| *letter != 'h') {
                return Err(format!("unknown shorthand flag: {letter:?} in {arg}"));
            }
            help = true;
            continue;
        };
        if name.is_empty() {
            values.words.extend(args.cloned());
            break;
        }
        let (name, value) = match name.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (name, None),
        };
        if name.is_empty() || name.starts_with('-') {
            return Err(format!("bad flag syntax: {arg}"));
        }
        if name == "help" {
            help = value.is_none_or(|value| values::parse_bool(&value) == Some(true));
            continue;
        }
        let flag = flags.iter().find(|flag| flag.name == name);
        let flag = flag.ok_or_else(|| {
            let meant = closest(name, flags.iter().map(|flag| flag.name));
            format!(
                "unknown flag: --{name}{}",
                suggest(meant.map(|name| format!("--{name}")))
            )
        })?;
        let value = match (value, flag.takes) {
            (Some(value), _) => value,
            (None, ValueType::Bool) => "true".to_owned(),
            (None, _) => args
                .next()
                .cloned()
                .ok_or_else(|| format!("flag needs an argument: --{name}"))?,
        };
        if let Some(problem) = value_error(flag.takes, &value) {
            return Err(format!(
                "invalid argument {value:?} for \"--{name}\" flag: {problem}"
            ));
        }
        let known = values.flags.entry(flag.name).or_default();
        match flag.takes {
            ValueType::Texts => known.extend(split_list(&value)),
            ValueType::Repeated => known.push(value),
            _ => *known = vec![value],
        }
    }
    Ok(if help {
        Parsed::Help
    } else {
        Parsed::Values(values)
    })
}

fn split_list(value: &str) -> Vec<String> {
    match value {
        "" => Vec::new(),
        value => value.split(',').map(str::to_owned).collect(),
    }
}

/// The error for an invalid number, with the text of the Go function that parses it.
fn no_number<N: TryFrom<i128>>(function: &str, value: &str) -> Option<String> {
    let problem = values::parse_integer::<N>(value).err()?;
    Some(format!("strconv.{function}: parsing {value:?}: {problem}"))
}

/// The error for an invalid value, with Go's text.
fn value_error(takes: ValueType, value: &str) -> Option<String> {
    match takes {
        ValueType::Int => no_number::<i64>("ParseInt", value),
        ValueType::Uint => no_number::<u64>("ParseUint", value),
        ValueType::Uint32 => no_number::<u32>("ParseUint", value),
        ValueType::Text | ValueType::Texts | ValueType::Repeated => None,
        ValueType::Bool => values::parse_bool(value)
            .is_none()
            .then(|| format!("strconv.ParseBool: parsing {value:?}: invalid syntax")),
        ValueType::Duration => values::duration(value).is_none().then(|| {
            // Go has different messages for these cases.
            let number = value.starts_with(|c: char| c.is_ascii_digit());
            let unit = value.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.');
            match (number, unit) {
                (true, "") => format!("time: missing unit in duration {value:?}"),
                (true, unit) if !unit.contains(|c: char| c.is_ascii_digit()) => {
                    format!("time: unknown unit {unit:?} in duration {value:?}")
                }
                _ => format!("time: invalid duration {value:?}"),
            }
        }),
    }
}
