//! Reads the server's flags from the command line and the environment.

use std::collections::BTreeMap;

use crate::{
    Environment, Error,
    flags::{Effect, FLAGS, Flag, IGNORED, Kind, accepted_flags, find},
    gates,
    spelling::{closest, suggest},
    values,
};

/// The prefix of the variables of etcd's flags.
const PREFIX: &str = "ETCD_";
/// Known variables that have no flag.
const KNOWN_VARIABLES: &[&str] = &["ETCD_CONFIG_FILE", "ETCD_UNSUPPORTED_ARCH", "ETCD_VERIFY"];

/// What was given on the command line.
#[derive(Debug, Default)]
pub(crate) struct CommandLine {
    pub values: BTreeMap<&'static str, String>,
    pub config_file: Option<String>,
    pub version: bool,
    pub help: bool,
}

impl CommandLine {
    /// Records a value of a flag that may have been given before.
    fn set(&mut self, flag: &Flag, value: String) {
        let before = self
            .values
            .get(flag.name)
            .map_or(flag.default, String::as_str);
        let value = match flag.kind {
            Kind::Gates => gates::append_list(before, &value),
            // As in etcd, a duplicate URL changes nothing. Nor does an empty one, which launchers pass for an empty
            // variable.
            Kind::Urls if value.is_empty() || before.split(',').any(|url| url == value) => {
                before.to_owned()
            }
            _ => value,
        };
        self.values.insert(flag.name, value);
    }
}

/// Parses the command line as Go's flag package does: one dash or two, `-x=v` or `-x v`, and `--` after the last flag.
pub(crate) fn parse_command_line(
    mut args: impl Iterator<Item = String>,
) -> Result<CommandLine, Error> {
    let mut line = CommandLine::default();
    while let Some(arg) = args.next() {
        let refuse_positional =
            |arg: &str| Err(Error::Invalid(format!("{arg:?} is not a valid flag")));
        let name = match arg.strip_prefix("--").or_else(|| arg.strip_prefix('-')) {
            Some("") if arg == "--" => match args.next() {
                Some(positional) => return refuse_positional(&positional),
                None => break,
            },
            Some("") | None => return refuse_positional(&arg),
            Some(name) if name.starts_with(['-', '=']) => {
                return Err(Error::Usage(format!("bad flag syntax: {arg}")));
            }
            Some(name) => name,
        };

        let (name, value) = split_flag(name);
        let mut require_value = |value: Option<String>| {
            let missing = || Error::Usage(format!("flag needs an argument: -{name}"));
            value.or_else(|| args.next()).ok_or_else(missing)
        };
        match name {
            "h" | "help" => {
                line.help = true;
                break;
            }
            "version" => {
                let value = value.unwrap_or_else(|| "true".to_owned());
                line.version =
                    values::parse_bool(&value).ok_or_else(|| bool_error(name, &value))?;
            }
            "config-file" => line.config_file = Some(require_value(value)?),
            // These take an optional value.
            ignored if IGNORED.contains(&ignored) => {}
            name => {
                let flag = find(name).ok_or_else(|| unknown_flag_error(name))?;
                let value = match (flag.kind, value) {
                    (Kind::Bool, None) => "true".to_owned(),
                    (_, value) => require_value(value)?,
                };
                check_value(flag, &value)?;
                line.set(flag, value);
            }
        }
    }
    Ok(line)
}

/// Splits `name=value` index the first equals sign, if it has one.
pub(crate) fn split_flag(arg: &str) -> (&str, Option<String>) {
    match arg.split_once('=') {
        Some((name, value)) => (name, Some(value.to_owned())),
        None => (arg, None),
    }
}

fn unknown_flag_error(name: &str) -> Error {
    let mut hint = removal_hint(name);
    if hint.is_empty() {
        let similar = closest(name, accepted_flags().map(|flag| flag.name));
        hint = suggest(similar.map(|name| format!("--{name}")));
    }
    Error::Usage(format!("flag provided but not defined: -{name}{hint}"))
}

/// The index of the first positional argument, by the rules of [`parse_command_line`].
pub(crate) fn first_positional(args: &[String]) -> Option<usize> {
    let mut index = 0;
    loop {
        let arg = args.get(index)?;
        let name = arg.strip_prefix("--").or_else(|| arg.strip_prefix('-'));
        let takes_next = match name {
            Some("") if arg == "--" => return None,
            None | Some("") => return Some(index),
            Some("config-file") => true,
            Some(name) => find(name).is_some_and(|flag| flag.kind != Kind::Bool),
        };
        index += 1 + usize::from(takes_next);
    }
}

fn bool_error(flag: &str, value: &str) -> Error {
    Error::Usage(format!(
        "invalid boolean value {value:?} for -{flag}: parse error"
    ))
}

/// A hint to append to the error for a flag that was removed.
pub(crate) fn removal_hint(name: &str) -> String {
    if FLAGS
        .iter()
        .any(|flag| flag.name == name && flag.effect == Effect::Refused)
    {
        let advice = "use --discovery-token and --discovery-endpoints instead";
        return format!(": it was removed with v2 discovery; {advice}");
    }
    String::new()
}

fn check_value(flag: &Flag, value: &str) -> Result<(), Error> {
    match values::value_error(flag.kind, value) {
        None => Ok(()),
        Some(_) if flag.kind == Kind::Bool => Err(bool_error(flag.name, value)),
        Some(problem) => Err(Error::Usage(format!(
            "invalid value {value:?} for flag -{}: {problem}",
            flag.name
        ))),
    }
}

/// The variable of a flag.
fn variable_name(flag: &str) -> String {
    let name = flag.to_uppercase().replace('-', "_");
    if flag.starts_with("cairn-") {
        name
    } else {
        format!("{PREFIX}{name}")
    }
}

/// Flags whose values are never logged. The user name may include the password.
const SECRETS: [&str; 2] = ["discovery-password", "discovery-user"];

/// Adds values from the environment. Returns the variables that were used, with their values as they may be logged.
/// Setting both a flag and its variable is an error: one of them is probably a leftover.
pub(crate) fn read_environment(
    line: &mut CommandLine,
    env: &Environment,
    warnings: &mut Vec<String>,
) -> Result<Vec<(String, String)>, Error> {
    let mut used = Vec::new();
    for flag in accepted_flags() {
        let name = variable_name(flag.name);
        let Some(value) = env.get(&name).filter(|value| !value.is_empty()) else {
            continue;
        };
        if line.values.contains_key(flag.name) {
            return Err(Error::Invalid(format!(
                "conflicting environment variable {name:?} is shadowed by corresponding \
                 command-line flag (either unset environment variable or disable flag)"
            )));
        }
        if let Some(problem) = values::value_error(flag.kind, value) {
            return Err(Error::Invalid(format!(
                "invalid value {value:?} for {name}: {problem}"
            )));
        }

        line.values.insert(flag.name, value.clone());
        let shown = if SECRETS.contains(&flag.name) {
            "***"
        } else {
            value
        };
        used.push((name, shown.to_owned()));
    }

    for name in env.keys().filter(|name| name.starts_with(PREFIX)) {
        let is_known = accepted_flags().any(|flag| variable_name(flag.name) == *name);
        if !is_known && !KNOWN_VARIABLES.contains(&name.as_str()) {
            let flag = name[PREFIX.len()..].to_lowercase().replace('_', "-");
            let hint = removal_hint(&flag);
            warnings.push(format!("unrecognized environment variable {name}{hint}"));
        }
    }
    Ok(used)
}
