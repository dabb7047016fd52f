//! The connection flags of sub-commands: those of etcdctl, with its environment variables.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use crate::{
    Error, KeyPair,
    pflags::{PCommand, PFlag, PValues, ValueType},
    values,
};

/// The prefix of the environment variables.
const VARIABLE: &str = "ETCDCTL_";

/// How a command connects to the members of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Client {
    /// Members, as `host:port`, with a scheme or without.
    pub endpoints: Vec<String>,
    /// Whether endpoints without a scheme use TLS.
    pub secure: bool,
    /// The client certificate.
    pub certificate: Option<KeyPair>,
    /// The CA bundle that verifies the members' certificates.
    pub ca: Option<PathBuf>,
    /// Whether any certificate is trusted.
    pub insecure_skip_verify: bool,
    /// How the client authenticates, apart from its certificate.
    pub credentials: Option<Credentials>,
    /// The timeout for connecting.
    pub dial_timeout: Duration,
    /// The timeout for a short call.
    pub command_timeout: Duration,
    /// The interval between pings.
    pub keepalive_time: Duration,
    /// How long a member may take to answer a ping; 0 for the default.
    pub keepalive_timeout: Duration,
}

/// How a client authenticates.
#[derive(Clone, PartialEq, Eq)]
pub enum Credentials {
    /// It logs in, and again when its token has expired.
    Password {
        /// The user.
        name: String,
        /// The user's password.
        password: String,
    },
    /// It sends this token, which is printable ASCII.
    Token(String),
}

/// Keeps passwords and tokens out of logs.
impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Password { name, .. } => write!(f, "Password of {name:?}"),
            Self::Token(_) => f.write_str("Token"),
        }
    }
}

/// etcdctl's global flags, for every command that connects to members. Each command has its own `--write-out`.
pub(crate) const CLIENT_FLAGS: &[PFlag] = &[
    PFlag::new(
        "auth-jwt-token",
        ValueType::Text,
        "",
        "token used for authentication instead of --user and --password",
    ),
    PFlag::new(
        "cacert",
        ValueType::Text,
        "",
        "verify certificates of TLS-enabled secure servers using this CA bundle",
    ),
    PFlag::new(
        "cert",
        ValueType::Text,
        "",
        "identify secure client using this TLS certificate file",
    ),
    PFlag::new(
        "command-timeout",
        ValueType::Duration,
        "5s",
        "timeout for short running command (excluding dial timeout)",
    ),
    PFlag::new("debug", ValueType::Bool, "false", NO_EFFECT),
    PFlag::new(
        "dial-timeout",
        ValueType::Duration,
        "2s",
        "dial timeout for client connections",
    ),
    PFlag::new(
        "discovery-srv",
        ValueType::Text,
        "",
        "SRV records are not looked up: give --endpoints",
    )
    .with_shorthand('d'),
    PFlag::new("discovery-srv-name", ValueType::Text, "", NO_EFFECT),
    PFlag::new(
        "endpoints",
        ValueType::Texts,
        "127.0.0.1:2379",
        "gRPC endpoints",
    ),
    PFlag::new(
        "hex",
        ValueType::Bool,
        "false",
        "get, put, del and watch print keys and values in hexadecimal",
    ),
    PFlag::new("insecure-discovery", ValueType::Bool, "true", NO_EFFECT),
    PFlag::new(
        "insecure-skip-tls-verify",
        ValueType::Bool,
        "false",
        "skip server certificate verification (CAUTION: this option should be enabled only for testing purposes)",
    ),
    PFlag::new(
        "insecure-transport",
        ValueType::Bool,
        "true",
        "if false, use TLS for endpoints without a scheme, also without --cacert or --cert",
    ),
    PFlag::new(
        "keepalive-time",
        ValueType::Duration,
        "10s",
        "keepalive time for client connections; at least 10s",
    ),
    PFlag::new(
        "keepalive-timeout",
        ValueType::Duration,
        "10s",
        "keepalive timeout for client connections",
    ),
    PFlag::new(
        "key",
        ValueType::Text,
        "",
        "identify secure client using this TLS key file",
    ),
    PFlag::new("max-recv-bytes", ValueType::Int, "0", NO_EFFECT),
    PFlag::new("max-request-bytes", ValueType::Int, "0", NO_EFFECT),
    PFlag::new(
        "password",
        ValueType::Text,
        "",
        "password for authentication; with it, all of --user is the name",
    ),
    PFlag::new(
        "user",
        ValueType::Text,
        "",
        "username[:password] for authentication",
    ),
];

/// The help text of a flag that only etcd's tools need.
pub(crate) const NO_EFFECT: &str = "accepted for compatibility; no effect in Cairn";

/// The flags of a command, with etcdctl's environment variables as the fallback.
pub(crate) struct ClientSettings<'a> {
    pub command: &'a PCommand,
    pub values: &'a PValues,
    pub env: &'a BTreeMap<String, String>,
}

impl ClientSettings<'_> {
    fn variable(&self, name: &str) -> Option<&String> {
        let variable = format!("{VARIABLE}{}", name.to_uppercase().replace('-', "_"));
        self.env
            .get(&variable)
            .filter(|_| !self.values.is_set(name))
    }

    /// Whether the flag or its variable is set. As in etcdctl, an empty variable is not.
    pub fn is_set(&self, name: &str) -> bool {
        self.values.is_set(name) || self.variable(name).is_some_and(|value| !value.is_empty())
    }

    pub fn text(&self, name: &str) -> String {
        let variable = self.variable(name).filter(|value| !value.is_empty());
        variable.map_or_else(|| self.command.text(self.values, name), String::clone)
    }

    fn path(&self, name: &str) -> Option<PathBuf> {
        let text = self.text(name);
        (!text.is_empty()).then(|| PathBuf::from(text))
    }

    pub fn boolean(&self, name: &str) -> Result<bool, String> {
        values::parse_bool(&self.text(name))
            .ok_or_else(|| format!("--{name} must be true or false"))
    }

    fn duration(&self, name: &str) -> Result<Duration, String> {
        values::duration(&self.text(name))
            .ok_or_else(|| format!("--{name} must be a duration such as 5s"))
    }

    fn timeout(&self, name: &str) -> Result<Duration, String> {
        match self.duration(name)? {
            Duration::ZERO => Err(format!("--{name} must be a duration such as 5s")),
            timeout => Ok(timeout),
        }
    }

    fn endpoints(&self) -> Result<Vec<String>, String> {
        // The default endpoint could be a member of another cluster.
        if !self.text("discovery-srv").is_empty() && !self.is_set("endpoints") {
            return Err(
                "--discovery-srv is not supported: give the members in --endpoints".to_owned(),
            );
        }
        let given = match self.variable("endpoints") {
            Some(endpoints) => endpoints.split(',').map(str::to_owned).collect(),
            None => self.command.get_list(self.values, "endpoints"),
        };
        let endpoints = given.iter().map(|endpoint| endpoint.trim().to_owned());
        let endpoints: Vec<String> = endpoints.filter(|endpoint| !endpoint.is_empty()).collect();
        if endpoints.is_empty() {
            return Err("--endpoints is empty: give at least one member".to_owned());
        }
        Ok(endpoints)
    }

    fn credentials(&self) -> Result<Option<Credentials>, String> {
        let token = self.text("auth-jwt-token").trim().to_owned();
        // As in etcdctl a token wins over a user, but a variable does not win over a flag.
        let is_overridden = self.values.is_set("user") && !self.values.is_set("auth-jwt-token");
        if !token.is_empty() && !is_overridden {
            if !token.chars().all(|c| c.is_ascii_graphic()) {
                return Err(
                    "--auth-jwt-token must be one token, without spaces or line breaks".to_owned(),
                );
            }
            return Ok(Some(Credentials::Token(token)));
        }

        let (user, password) = (self.text("user"), self.text("password"));
        let (name, password) = match (user.as_str(), password.as_str()) {
            ("", "") => return Ok(None),
            ("", _) => return Err("--password needs --user".to_owned()),
            (user, "") => user.split_once(':').ok_or(
                "--user needs a password: give --user NAME:PASSWORD, or set ETCDCTL_PASSWORD",
            )?,
            // The name may have colons.
            both => both,
        };
        Ok(Some(Credentials::Password {
            name: name.to_owned(),
            password: password.to_owned(),
        }))
    }

    fn client(&self) -> Result<Client, String> {
        let certificate = match (self.path("cert"), self.path("key")) {
            (Some(certificate), Some(key)) => Some(KeyPair { certificate, key }),
            (None, None) => None,
            _ => return Err("--cert and --key belong together: give both".to_owned()),
        };
        let ca = self.path("cacert");
        let insecure_skip_verify = self.boolean("insecure-skip-tls-verify")?;
        let has_tls_flags = certificate.is_some() || ca.is_some() || insecure_skip_verify;
        Ok(Client {
            endpoints: self.endpoints()?,
            secure: !self.boolean("insecure-transport")? || has_tls_flags,
            certificate,
            ca,
            insecure_skip_verify,
            credentials: self.credentials()?,
            dial_timeout: self.timeout("dial-timeout")?,
            command_timeout: self.timeout("command-timeout")?,
            keepalive_time: self.duration("keepalive-time")?,
            keepalive_timeout: self.duration("keepalive-timeout")?,
        })
    }
}

impl Client {
    /// Reads the [`CLIENT_FLAGS`] of `command`, with environment variables as the fallback.
    ///
    /// # Errors
    /// Settings that are invalid or conflict.
    pub(crate) fn of(
        command: &PCommand,
        values: &PValues,
        env: &BTreeMap<String, String>,
    ) -> Result<Self, Error> {
        let client = ClientSettings {
            command,
            values,
            env,
        }
        .client();
        client.map_err(|problem| Error::Command(format!("Error: {problem}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(line: &str, env: &[(&str, &str)]) -> Result<Client, Error> {
        let command = &crate::usage::COMMAND;
        let args: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        let env = env.iter();
        let env = env.map(|(name, value)| (format!("{VARIABLE}{name}"), (*value).to_owned()));
        Client::of(command, &command.parse(&args)?.unwrap(), &env.collect())
    }

    #[test]
    fn credentials_are_read_as_by_etcdctl() {
        let user = |name: &str, password: &str| Credentials::Password {
            name: name.to_owned(),
            password: password.to_owned(),
        };
        let token = Credentials::Token("secret".to_owned());
        let of_token = [("AUTH_JWT_TOKEN", "secret\n")];
        for (line, env, expected) in [
            ("--user=a:b:secret", &[][..], user("a", "b:secret")),
            ("--user=a:b --password=secret", &[], user("a:b", "secret")),
            (
                "",
                &[("USER", "a:b"), ("PASSWORD", "secret")],
                user("a:b", "secret"),
            ),
            (
                "--user=a:b:c --password=",
                &[("PASSWORD", "x")],
                user("a", "b:c"),
            ),
            ("--auth-jwt-token=secret --user=a", &[], token.clone()),
            ("", &of_token, token.clone()),
            ("--user=a:secret", &of_token, user("a", "secret")),
        ] {
            let client = client(line, env).unwrap();
            assert!(!format!("{client:?}").contains("secret"));
            assert_eq!(client.credentials, Some(expected), "{line} {env:?}");
        }
    }

    #[test]
    fn tls_is_used_where_it_is_asked_for() {
        for (line, secure) in [
            ("", false),
            ("--cacert=c", true),
            ("--insecure-transport=false", true),
        ] {
            assert_eq!(client(line, &[]).unwrap().secure, secure, "{line}");
        }
    }

    #[test]
    fn settings_that_cannot_be_followed_are_refused() {
        for (name, value, expected) in [
            ("DISCOVERY_SRV", "example.test", "--endpoints"),
            ("ENDPOINTS", "", "--endpoints is empty"),
            ("INSECURE_TRANSPORT", "no", "true or false"),
            ("AUTH_JWT_TOKEN", "Bearer a", "one token"),
        ] {
            let error = client("", &[(name, value)]).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
        assert!(client("", &[("DIAL_TIMEOUT", "")]).is_ok());
    }
}
