//! Reads etcd's config file into the values of flags.

use std::collections::BTreeMap;

use crate::{
    Error,
    experimental::IRREGULAR_FILE_KEY,
    flags::{Kind, find},
    sources::removal_hint,
    values,
    yaml::{self, Node},
};

/// Sections of the file whose keys are flags under other names.
const CLIENT_TLS_SECTION: &str = "client-transport-security";
const PEER_TLS_SECTION: &str = "peer-transport-security";
const SOCKET_SECTION: &str = "socket-options";
/// etcd ignores this key in the file, so Cairn does too: etcd's sample file sets it to a value that the flag refuses.
const IGNORED_KEY: &str = "discovery-fallback";
/// Flags that keep their default when the file sets them to an empty value, as URL flags do.
const DEFAULT_IF_EMPTY: [&str; 7] = [
    "client-cert-allowed-hostname",
    "discovery-endpoints",
    "host-whitelist",
    "initial-cluster-state",
    "log-outputs",
    "peer-cert-allowed-cn",
    "peer-cert-allowed-hostname",
];
/// The file's discovery section. It has the format of etcd's client configuration.
const DISCOVERY_SECTION: &str = "discovery-config";

/// The allowed common names of clients. Only the file can set them; there is no flag.
pub(crate) const CLIENT_ALLOWED_CN: &str = "client-transport-security.allowed-cn";

/// Reads a config file in YAML or JSON, and returns the values by flag name. Keys are the names of flags. Their case is
/// ignored, as Go's JSON decoder does.
pub(crate) fn parse(
    path: &str,
    bytes: &[u8],
    warnings: &mut Vec<String>,
) -> Result<BTreeMap<&'static str, String>, Error> {
    let space_hint = units::no_break_space_hint(&units::decode_text(bytes).unwrap_or_default());
    let invalid =
        |problem: String| Error::Invalid(format!("the config file {path}: {problem}{space_hint}"));
    let entries = match yaml::parse(bytes).map_err(invalid)? {
        None => Vec::new(),
        Some(Node::Mapping(entries)) => entries,
        Some(other) => return Err(invalid(format!("{other} is no setting: write name: value"))),
    };

    // Such a space stays in a value, as in etcd. After `data-dir` it names another directory.
    if !space_hint.is_empty() {
        warnings.push(format!(
            "the config file may not mean what it shows{space_hint}"
        ));
    }

    let mut settings = FileSettings {
        path,
        space_hint: &space_hint,
        values: BTreeMap::new(),
        misspelled: Vec::new(),
        last_flag_prefix: "",
        warnings,
    };
    for (key, value) in entries {
        let key = key.to_ascii_lowercase();
        // The keys of a section are flags with a prefix. A key outside of these sections is a flag by itself.
        let flag_prefix = match key.as_str() {
            DISCOVERY_SECTION => {
                for (key, value) in discovery_flags(&value) {
                    settings.set("", &key, value)?;
                }
                continue;
            }
            CLIENT_TLS_SECTION => "",
            PEER_TLS_SECTION => "peer-",
            SOCKET_SECTION => "socket-",
            _ => {
                settings.set("", &key, &value)?;
                continue;
            }
        };

        settings.last_flag_prefix = flag_prefix;
        let entries = match value {
            Node::Mapping(entries) => entries,
            // A section whose settings are all commented out.
            null if null.is_null() => continue,
            other => return Err(invalid(format!("invalid {key}: {other} is not a section"))),
        };
        for (key, value) in entries {
            let key = key.to_ascii_lowercase();
            // The allowlists have irregular flag names. The empty prefix is that of the client section.
            let key = match (flag_prefix, key.as_str()) {
                ("", "allowed-cn") => CLIENT_ALLOWED_CN.to_owned(),
                ("peer-", "allowed-cn") => "peer-cert-allowed-cn".to_owned(),
                ("peer-", "allowed-hostname") => "peer-cert-allowed-hostname".to_owned(),
                ("", "allowed-hostname") => "client-cert-allowed-hostname".to_owned(),
                (flag_prefix, key) => format!("{flag_prefix}{key}"),
            };
            settings.set(flag_prefix, &key, &value)?;
        }
    }
    settings.warn_of_open_ports();
    Ok(settings.values)
}

/// The flag values and the warnings that a config file has produced so far.
struct FileSettings<'a> {
    path: &'a str,
    /// Ends each complaint, because such a space may be its cause.
    space_hint: &'a str,
    values: BTreeMap<&'static str, String>,
    /// The flags and sections that ignored keys seem to mean, without their hyphens.
    misspelled: Vec<String>,
    /// That of the last section. A key that is indented with no-break spaces is outside of it, but was meant for it.
    last_flag_prefix: &'static str,
    warnings: &'a mut Vec<String>,
}

impl FileSettings<'_> {
    /// Sets a flag, unless the value is null. As in etcd, the last value of a duplicate key wins. `key` begins with the
    /// `flag_prefix` of its section.
    fn set(&mut self, flag_prefix: &str, key: &str, value: &Node) -> Result<(), Error> {
        let (path, space_hint) = (self.path, self.space_hint);
        // `problem` continues the sentence, so it begins with a colon or a comma.
        let invalid = |problem| {
            Error::Invalid(format!(
                "the config file {path}: the value of {key:?}{problem}{space_hint}"
            ))
        };
        if value.is_null() {
            return Ok(());
        }

        // One key is spelled differently from its flag.
        let (irregular_key, its_flag_name) = IRREGULAR_FILE_KEY;
        let key = if key == irregular_key {
            its_flag_name
        } else {
            key
        };
        let flag = find(key).filter(|flag| flag.name != IGNORED_KEY);
        let (flag_name, kind) = match flag {
            Some(flag) => (flag.name, flag.kind),
            None if key == CLIENT_ALLOWED_CN => (CLIENT_ALLOWED_CN, Kind::Text),
            None => {
                self.ignore(flag_prefix, key);
                return Ok(());
            }
        };

        let text = to_flag_value(kind, value).ok_or_else(|| invalid(format!(": {value}")))?;
        let is_url_list = matches!(kind, Kind::Urls | Kind::Origins);
        if text.is_empty() && (is_url_list || DEFAULT_IF_EMPTY.contains(&flag_name)) {
            return Ok(());
        }
        if let Some(problem) = values::value_error(kind, &values::without_unit(flag_name, &text)) {
            let hint = match kind {
                _ if flag_name.ends_with("-bytes") => {
                    ": give a whole number, or a size such as 2GiB"
                }
                Kind::Int | Kind::Uint | Kind::Uint32 => ": give a whole number, without a unit",
                Kind::Bool => ": give true or false",
                Kind::Duration => ": give a time as 5s or 1m30s, or nanoseconds",
                _ => "",
            };
            return Err(invalid(format!(", {text:?}: {problem}{hint}")));
        }

        if self.values.insert(flag_name, text).is_some() {
            let warning =
                format!("{key:?} occurs twice in the config file; the last value is used");
            self.warnings.push(warning);
        }
        Ok(())
    }

    /// As in etcd, an unknown key has no effect.
    fn ignore(&mut self, flag_prefix: &str, key: &str) {
        let written = key.strip_prefix(flag_prefix).unwrap_or(key);
        let spelling = written.trim().replace('_', "-");
        let meant = format!("{flag_prefix}{spelling}");
        let is_known =
            find(&meant).is_some() || [CLIENT_TLS_SECTION, PEER_TLS_SECTION].contains(&&*meant);
        let hint = if is_known && spelling != written {
            format!("; it has no effect unless you write {spelling:?}")
        } else {
            removal_hint(key)
        };
        self.warnings
            .push(format!("unrecognized key {key:?} in the config file{hint}"));

        let is_indented = key.starts_with(char::is_whitespace);
        let section = if is_indented {
            self.last_flag_prefix
        } else {
            ""
        };
        self.misspelled
            .push(format!("{section}{meant}").replace('-', ""));
    }

    /// Says so if an ignored key was the only one to demand certificates at a port.
    fn warn_of_open_ports(&mut self) {
        for (port, prefix, section) in [
            ("client", "", CLIENT_TLS_SECTION),
            ("peer", "peer-", PEER_TLS_SECTION),
        ] {
            let flags =
                ["trusted-ca-file", "client-cert-auth"].map(|name| format!("{prefix}{name}"));
            let names = [section, &flags[0], &flags[1]].map(|name| name.replace('-', ""));
            let is_meant = |key: &String| names.contains(key);
            let is_set = |flag: &String| {
                let value = self.values.get(flag.as_str());
                value.is_some_and(|value| !["", "false"].contains(&value.as_str()))
            };
            if self.misspelled.iter().any(is_meant) && !flags.iter().any(is_set) {
                self.warnings.push(format!(
                    "the {port} port is open to anyone: the key that would make it demand a certificate is misspelled"
                ));
            }
        }
    }
}

/// The flags that the discovery section sets. Its client settings are nested one or two levels deep.
fn discovery_flags(section: &Node) -> Vec<(String, &Node)> {
    let look_up = |path: &[&str]| path.iter().try_fold(section, |node, key| node.get(key));

    // (path of keys in the section, name of the flag without `discovery-`)
    let paths_and_flags: [(&[&str], &str); 13] = [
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
    paths_and_flags
        .into_iter()
        .filter_map(|(path, name)| Some((format!("discovery-{name}"), look_up(path)?)))
        .collect()
}

/// Converts a value of the file to command-line notation; `None` for a mapping or a nested list. In the file, an
/// unquoted number for a duration counts nanoseconds.
fn to_flag_value(kind: Kind, value: &Node) -> Option<String> {
    let scalar = match value {
        Node::Scalar(scalar) => scalar,
        Node::List(list) => {
            let items = list.iter().map(|item| match item {
                Node::Scalar(item) => Some(item.text.as_str()),
                _ => None,
            });
            return Some(items.collect::<Option<Vec<&str>>>()?.join(","));
        }
        Node::Mapping(_) => return None,
    };
    let converted = match kind {
        Kind::Bool => scalar.as_boolean().map(str::to_owned),
        Kind::Int | Kind::Uint | Kind::Uint32 => scalar.as_number(),
        Kind::Duration if scalar.is_unquoted => {
            scalar.as_number().map(|nanos| format!("{nanos}ns"))
        }
        _ => None,
    };
    Some(converted.unwrap_or_else(|| scalar.text.clone()))
}
