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
const VARIABLE_PREFIX: &str = "ETCD_";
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
        let previous_value = self
            .values
            .get(flag.name)
            .map_or(flag.default, String::as_str);
        let value = match flag.kind {
            Kind::Gates => gates::append_list(previous_value, &value),
            // As in etcd, a URL that the flag already has changes nothing. Neither does an empty value, which launchers
            // pass for an unset variable.
            Kind::Urls if value.is_empty() || previous_value.split(',').any(|url| url == value) => {
                previous_value.to_owned()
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
    let mut command_line = CommandLine::default();
    while let Some(arg) = args.next() {
        let refuse_positional =
            |arg: &str| Err(Error::Invalid(format!("{arg:?} is not a valid flag")));
        let name = match arg.strip_prefix("--").or_else(|| arg.strip_prefix('-')) {
            // `--` ends the flags. The server takes no positional arguments, so nothing may follow.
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
                command_line.help = true;
                break;
            }
            "version" => {
                let value = value.unwrap_or_else(|| "true".to_owned());
                command_line.version =
                    values::parse_bool(&value).ok_or_else(|| bool_error(name, &value))?;
            }
            "config-file" => command_line.config_file = Some(require_value(value)?),
            // Obsolete flags are skipped. They never take the next argument as their value.
            ignored if IGNORED.contains(&ignored) => {}
            name => {
                let flag = find(name).ok_or_else(|| unknown_flag_error(name))?;
                let value = match (flag.kind, value) {
                    (Kind::Bool, None) => "true".to_owned(),
                    (_, value) => require_value(value)?,
                };
                check_value(flag, &value)?;
                command_line.set(flag, value);
            }
        }
    }
    Ok(command_line)
}

/// Splits `name=value` at the first equals sign, if it has one.
pub fn split_flag(arg: &str) -> (&str, Option<String>) {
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

/// The index of the first positional argument, by the rules of the server's parser.
pub fn first_positional(args: &[String]) -> Option<usize> {
    let mut index = 0;
    loop {
        let arg = args.get(index)?;
        let name = arg.strip_prefix("--").or_else(|| arg.strip_prefix('-'));
        let has_separate_value = match name {
            Some("") if arg == "--" => return None,
            // An argument without a dash is positional, and so is a lone "-".
            None | Some("") => return Some(index),
            // `--config-file` is not in the table of flags.
            Some("config-file") => true,
            Some(name) => find(name).is_some_and(|flag| flag.kind != Kind::Bool),
        };
        index += 1 + usize::from(has_separate_value);
    }
}

fn bool_error(flag: &str, value: &str) -> Error {
    Error::Usage(format!(
        "invalid boolean value {value:?} for -{flag}: parse error"
    ))
}

/// A hint to append to the error for a flag that was removed; empty for any other flag.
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
    match values::value_error(flag.kind, &values::without_unit(flag.name, value)) {
        None => Ok(()),
        Some(_) if flag.kind == Kind::Bool => Err(bool_error(flag.name, value)),
        Some(problem) => Err(Error::Usage(format!(
            "invalid value {value:?} for flag -{}: {problem}",
            flag.name
        ))),
    }
}

/// The environment variable of a flag: `ETCD_DATA_DIR` for `data-dir`, and `CAIRN_POD_UID` for `cairn-pod-uid`.
fn variable_name(flag: &str) -> String {
    let name = flag.to_uppercase().replace('-', "_");
    if flag.starts_with("cairn-") {
        name
    } else {
        format!("{VARIABLE_PREFIX}{name}")
    }
}

/// Flags whose values are never logged. The user name may include the password.
const SECRET_FLAGS: [&str; 2] = ["discovery-password", "discovery-user"];

/// Adds values from the environment. Returns the variables that were used, with their values as they may be logged.
/// Setting both a flag and its variable is an error: one of them is probably a leftover.
pub(crate) fn read_environment(
    command_line: &mut CommandLine,
    env: &Environment,
    warnings: &mut Vec<String>,
) -> Result<Vec<(String, String)>, Error> {
    let mut used_variables = Vec::new();
    for flag in accepted_flags() {
        let name = variable_name(flag.name);
        let Some(value) = env.get(&name).filter(|value| !value.is_empty()) else {
            continue;
        };
        if command_line.values.contains_key(flag.name) {
            return Err(Error::Invalid(format!(
                "conflicting environment variable {name:?} is shadowed by corresponding \
                 command-line flag (either unset environment variable or disable flag)"
            )));
        }
        if let Some(problem) =
            values::value_error(flag.kind, &values::without_unit(flag.name, value))
        {
            return Err(Error::Invalid(format!(
                "invalid value {value:?} for {name}: {problem}"
            )));
        }

        command_line.values.insert(flag.name, value.clone());
        let logged_value = if SECRET_FLAGS.contains(&flag.name) {
            "***"
        } else {
            value
        };
        used_variables.push((name, logged_value.to_owned()));
    }

    // Warn about `ETCD_` variables that belong to no flag.
    for name in env.keys().filter(|name| name.starts_with(VARIABLE_PREFIX)) {
        let is_known = accepted_flags().any(|flag| variable_name(flag.name) == *name);
        if !is_known && !KNOWN_VARIABLES.contains(&name.as_str()) {
            let flag = name[VARIABLE_PREFIX.len()..]
                .to_lowercase()
                .replace('_', "-");
            let hint = removal_hint(&flag);
            warnings.push(format!("unrecognized environment variable {name}{hint}"));
        }
    }
    Ok(used_variables)
}
