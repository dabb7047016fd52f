//! The sources of values: the command line and the environment, or else a config file.

use std::collections::BTreeMap;

use crate::{
    Error,
    experimental::KEY_IN_FILES,
    flags::{Effect, FLAGS, Flag, IGNORED, Kind, accepted_flags, find},
    spelling::{closest, suggest},
    values,
    yaml::{self, Node},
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
    fn take(&mut self, flag: &Flag, value: String) {
        let before = self.values.get(flag.name);
        let before = before.map_or(flag.default, String::as_str);
        let value = match flag.kind {
            Kind::Gates => values::more_gates(before, &value),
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
pub(crate) fn command_line(mut args: impl Iterator<Item = String>) -> Result<CommandLine, Error> {
    let mut line = CommandLine::default();
    while let Some(arg) = args.next() {
        let no_flag = |arg: &str| Err(Error::Invalid(format!("{arg:?} is not a valid flag")));
        let name = match arg.strip_prefix("--").or_else(|| arg.strip_prefix('-')) {
            Some("") if arg == "--" => match args.next() {
                Some(more) => return no_flag(&more),
                None => break,
            },
            Some("") | None => return no_flag(&arg),
            Some(name) if name.starts_with(['-', '=']) => {
                return Err(Error::Usage(format!("bad flag syntax: {arg}")));
            }
            Some(name) => name,
        };
        let (name, value) = match name.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (name, None),
        };
        let mut needed = |value: Option<String>| {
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
                line.version = values::parse_bool(&value).ok_or_else(|| no_bool(name, &value))?;
            }
            "config-file" => line.config_file = Some(needed(value)?),
            // These take an optional value.
            ignored if IGNORED.contains(&ignored) => {}
            name => {
                let flag = find(name).ok_or_else(|| {
                    let since = removal_hint(name);
                    let names = accepted_flags().map(|flag| flag.name);
                    let meant = closest(name, names).filter(|_| since.is_empty());
                    let meant = suggest(meant.map(|name| format!("--{name}")));
                    Error::Usage(format!(
                        "flag provided but not defined: -{name}{since}{meant}"
                    ))
                })?;
                let value = match (flag.kind, value) {
                    (Kind::Bool, None) => "true".to_owned(),
                    (_, value) => needed(value)?,
                };
                check(flag, &value)?;
                line.take(flag, value);
            }
        }
    }
    Ok(line)
}

/// The index of the first positional argument, by the rules of [`command_line`].
pub(crate) fn first_word(args: &[String]) -> Option<usize> {
    let mut at = 0;
    loop {
        let arg = args.get(at)?;
        let name = arg.strip_prefix("--").or_else(|| arg.strip_prefix('-'));
        let takes_next = match name {
            Some("") if arg == "--" => return None,
            None | Some("") => return Some(at),
            Some("config-file") => true,
            Some(name) => find(name).is_some_and(|flag| flag.kind != Kind::Bool),
        };
        at += 1 + usize::from(takes_next);
    }
}

fn no_bool(flag: &str, value: &str) -> Error {
    Error::Usage(format!(
        "invalid boolean value {value:?} for -{flag}: parse error"
    ))
}

/// A hint to append to the error for a flag that was removed.
fn removal_hint(name: &str) -> String {
    let mut gone = FLAGS.iter().filter(|flag| flag.effect == Effect::Refused);
    if gone.any(|flag| flag.name == name) {
        let advice = "use --discovery-token and --discovery-endpoints instead";
        return format!(": it was removed with v2 discovery; {advice}");
    }
    String::new()
}

fn check(flag: &Flag, value: &str) -> Result<(), Error> {
    match values::value_error(flag.kind, value) {
        None => Ok(()),
        Some(_) if flag.kind == Kind::Bool => Err(no_bool(flag.name, value)),
        Some(problem) => Err(Error::Usage(format!(
            "invalid value {value:?} for flag -{}: {problem}",
            flag.name
        ))),
    }
}

/// The variable of a flag.
pub(crate) fn variable_name(flag: &str) -> String {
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
    env: &BTreeMap<String, String>,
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
        let known = accepted_flags().any(|flag| variable_name(flag.name) == *name);
        if !known && !KNOWN_VARIABLES.contains(&name.as_str()) {
            let flag = name[PREFIX.len()..].to_lowercase().replace('_', "-");
            let since = removal_hint(&flag);
            warnings.push(format!("unrecognized environment variable {name}{since}"));
        }
    }
    Ok(used)
}

/// Sections of the file whose keys are flags under other names.
const CLIENT_TLS: &str = "client-transport-security";
const PEER_TLS: &str = "peer-transport-security";
const SOCKETS: &str = "socket-options";
/// etcd ignores this key in the file, and its sample file sets it to an obsolete value.
const NOT_IN_FILES: &str = "discovery-fallback";
/// Flags that keep their default when the file sets them to an empty value, as URL flags do.
const EMPTY_IN_FILES: [&str; 7] = [
    "client-cert-allowed-hostname",
    "discovery-endpoints",
    "host-whitelist",
    "initial-cluster-state",
    "log-outputs",
    "peer-cert-allowed-cn",
    "peer-cert-allowed-hostname",
];
/// The file's discovery section. It has the format of etcd's client configuration.
const DISCOVERY: &str = "discovery-config";

/// The allowed common names of clients. Only the file can set them; there is no flag.
pub(crate) const CLIENT_ALLOWED_CN: &str = "client-transport-security.allowed-cn";

/// Reads a config file: YAML, or JSON, which is YAML too. Keys are the names of flags, in any case, as in Go's
/// JSON.
pub(crate) fn file(
    path: &str,
    bytes: &[u8],
    warnings: &mut Vec<String>,
) -> Result<BTreeMap<&'static str, String>, Error> {
    let bad = |problem: String| Error::Invalid(format!("the config file {path}: {problem}"));
    let entries = match yaml::parse(bytes).map_err(bad)? {
        None => Vec::new(),
        Some(Node::Section(entries)) => entries,
        Some(other) => return Err(bad(format!("{other} is no setting: write name: value"))),
    };
    let mut settings = Settings {
        path,
        found: BTreeMap::new(),
        warnings,
    };
    for (key, value) in entries {
        let key = key.to_ascii_lowercase();
        let prefix = match key.as_str() {
            DISCOVERY => {
                for (key, value) in discovery_flags(&value) {
                    settings.put(&key, value)?;
                }
                continue;
            }
            CLIENT_TLS => "",
            PEER_TLS => "peer-",
            SOCKETS => "socket-",
            _ => {
                settings.put(&key, &value)?;
                continue;
            }
        };
        let entries = match value {
            Node::Section(entries) => entries,
            // A section whose settings are all commented out.
            null if null.is_null() => continue,
            other => return Err(bad(format!("invalid {key}: {other} is not a section"))),
        };
        for (key, value) in entries {
            let key = key.to_ascii_lowercase();
            let key = match (prefix, key.as_str()) {
                ("", "allowed-cn") => CLIENT_ALLOWED_CN.to_owned(),
                ("peer-", "allowed-cn") => "peer-cert-allowed-cn".to_owned(),
                ("peer-", "allowed-hostname") => "peer-cert-allowed-hostname".to_owned(),
                ("", "allowed-hostname") => "client-cert-allowed-hostname".to_owned(),
                (prefix, key) => format!("{prefix}{key}"),
            };
            settings.put(&key, &value)?;
        }
    }
    Ok(settings.found)
}

/// What a file has set so far.
struct Settings<'a> {
    path: &'a str,
    found: BTreeMap<&'static str, String>,
    warnings: &'a mut Vec<String>,
}

impl Settings<'_> {
    /// Sets a flag, unless the value is null. As in etcd, the last value of a duplicate key wins.
    fn put(&mut self, key: &str, value: &Node) -> Result<(), Error> {
        let path = self.path;
        let bad = |problem| {
            Error::Invalid(format!(
                "the config file {path}: the value of {key:?}{problem}"
            ))
        };
        if value.is_null() {
            return Ok(());
        }
        let key = if key == KEY_IN_FILES.0 {
            KEY_IN_FILES.1
        } else {
            key
        };
        let flag = find(key).filter(|flag| flag.name != NOT_IN_FILES);
        let (name, kind) = match flag {
            Some(flag) => (flag.name, flag.kind),
            None if key == CLIENT_ALLOWED_CN => (CLIENT_ALLOWED_CN, Kind::Text),
            None => {
                let since = removal_hint(key);
                self.warnings.push(format!(
                    "unrecognized key {key:?} in the config file{since}"
                ));
                return Ok(());
            }
        };
        let text = to_flag_value(kind, value).ok_or_else(|| bad(format!(": {value}")))?;
        let of_urls = matches!(kind, Kind::Urls | Kind::Origins);
        if text.is_empty() && (of_urls || EMPTY_IN_FILES.contains(&name)) {
            return Ok(());
        }
        if let Some(problem) = values::value_error(kind, &text) {
            let hint = match kind {
                Kind::Int | Kind::Uint | Kind::Uint32 => ": give a whole number, without a unit",
                Kind::Bool => ": give true or false",
                Kind::Duration => ": give a time as 5s or 1m30s, or nanoseconds",
                _ => "",
            };
            return Err(bad(format!(", {text:?}: {problem}{hint}")));
        }
        if self.found.insert(name, text).is_some() {
            let twice = format!("{key:?} occurs twice in the config file; the last value is used");
            self.warnings.push(twice);
        }
        Ok(())
    }
}

/// The flags that the discovery section sets. Its client settings are nested one or two levels deep.
fn discovery_flags(section: &Node) -> Vec<(String, &Node)> {
    let within = |path: &[&str]| {
        let mut keys = path.iter();
        keys.try_fold(section, |node, key| node.get(key))
    };
    let settings: [(&[&str], &str); 13] = [
        (&["token"], "token"),
        (&["client", "endpoints"], "endpoints"),
        (&["client", "dial-timeout"], "dial-timeout"),
        (&["client", "request-timeout"], "request-timeout"),
        (&["client", "keepalive-time"], "keepalive-time"),
        (&["client", "keepalive-timeout"], "keepalive-timeout"),
        (
            &["client", "secure", "insecure-transport"],
            "insecure-transport",
        ),
        (
            &["client", "secure", "insecure-skip-tls-verify"],
            "insecure-skip-tls-verify",
        ),
        (&["client", "secure", "cert"], "cert"),
        (&["client", "secure", "key"], "key"),
        (&["client", "secure", "cacert"], "cacert"),
        (&["client", "auth", "username"], "user"),
        (&["client", "auth", "password"], "password"),
    ];
    let given = settings
        .into_iter()
        .filter_map(|(path, name)| Some((format!("discovery-{name}"), within(path)?)));
    given.collect()
}

/// Converts a value of the file to command-line notation. In the file, a numeric duration counts nanoseconds.
fn to_flag_value(kind: Kind, value: &Node) -> Option<String> {
    let scalar = match value {
        Node::Scalar(scalar) => scalar,
        Node::List(list) => {
            let words = list.iter().map(|word| match word {
                Node::Scalar(word) => Some(word.text.as_str()),
                _ => None,
            });
            return Some(words.collect::<Option<Vec<&str>>>()?.join(","));
        }
        Node::Section(_) => return None,
    };
    let other = match kind {
        Kind::Bool => scalar.as_boolean().map(str::to_owned),
        Kind::Int | Kind::Uint | Kind::Uint32 => scalar.as_number(),
        Kind::Duration if scalar.is_plain => scalar.as_number().map(|nanos| format!("{nanos}ns")),
        _ => None,
    };
    Some(other.unwrap_or_else(|| scalar.text.clone()))
}
