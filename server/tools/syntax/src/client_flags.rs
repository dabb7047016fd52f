//! The connection flags of sub-commands: those of etcdctl, with its environment variables.

use std::{path::PathBuf, time::Duration};

use config::{Client, Credentials, Environment, KeyPair, values};

use crate::{
    Error, clap_parser,
    pflags::{
        FlagSpec, Matches, ValueType, bool_flag, duration_flag, flag, int_flag, text_flag,
        to_global_args,
    },
};

/// The prefix of the environment variables.
const VARIABLE_PREFIX: &str = "ETCDCTL_";

/// etcdctl's global flags, for every command that connects to members. Each command has its own `--write-out`.
pub const CLIENT_FLAGS: &[FlagSpec] = &[
    text_flag(
        "auth-jwt-token",
        "token used for authentication instead of --user and --password",
    ),
    text_flag(
        "cacert",
        "verify certificates of TLS-enabled secure servers using this CA bundle",
    ),
    text_flag(
        "cert",
        "identify secure client using this TLS certificate file",
    ),
    duration_flag(
        "command-timeout",
        "timeout for short running command (excluding dial timeout)",
    )
    .with_default("5s"),
    bool_flag("debug", NO_EFFECT),
    duration_flag("dial-timeout", "dial timeout for client connections").with_default("2s"),
    text_flag(
        "discovery-srv",
        "SRV records are not looked up: give --endpoints",
    )
    .with_shorthand('d'),
    text_flag("discovery-srv-name", NO_EFFECT),
    flag("endpoints", ValueType::List, "gRPC endpoints").with_default("127.0.0.1:2379"),
    bool_flag(
        "hex",
        "etcdctl's commands print keys, values and IDs in hexadecimal",
    ),
    bool_flag("insecure-discovery", NO_EFFECT).with_default("true"),
    bool_flag(
        "insecure-skip-tls-verify",
        "skip server certificate verification (CAUTION: this option should be enabled only for testing purposes)",
    ),
    bool_flag(
        "insecure-transport",
        "if false, use TLS for endpoints without a scheme, also without --cacert or --cert",
    )
    .with_default("true"),
    duration_flag(
        "keepalive-time",
        "keepalive time for client connections; at least 10s",
    )
    .with_default("10s"),
    duration_flag(
        "keepalive-timeout",
        "keepalive timeout for client connections",
    )
    .with_default("10s"),
    text_flag("key", "identify secure client using this TLS key file"),
    int_flag("max-recv-bytes", NO_EFFECT),
    int_flag("max-request-bytes", NO_EFFECT),
    text_flag(
        "password",
        "password for authentication; with it, all of --user is the name",
    ),
    text_flag("user", "username[:password] for authentication"),
];

/// The help text of a flag that only etcd's tools need.
pub const NO_EFFECT: &str = "accepted for compatibility; no effect in Cairn";

/// The [`CLIENT_FLAGS`], for a command that clap parses.
pub fn clap_args() -> impl Iterator<Item = clap::Arg> {
    to_global_args(CLIENT_FLAGS)
}

/// The flags of a command, with etcdctl's environment variables as the fallback.
pub struct ClientFlagReader<'a> {
    /// The command line.
    pub matches: &'a Matches,
    /// The variables.
    pub env: &'a Environment,
}

impl ClientFlagReader<'_> {
    /// The value of a flag's environment variable; `None` if the command line sets the flag, because the flag wins.
    fn variable(&self, name: &str) -> Option<&String> {
        let variable_name = format!("{VARIABLE_PREFIX}{}", name.to_uppercase().replace('-', "_"));
        self.env
            .get(&variable_name)
            .filter(|_| !self.matches.is_set(name))
    }

    /// Whether the flag or its variable is set. An empty variable counts as unset, as it does for etcdctl.
    pub fn is_set(&self, name: &str) -> bool {
        self.matches.is_set(name) || self.variable(name).is_some_and(|value| !value.is_empty())
    }

    /// The value of the flag or its variable, or the default.
    pub fn text(&self, name: &str) -> String {
        let variable_value = self.variable(name).filter(|value| !value.is_empty());
        variable_value.map_or_else(|| self.matches.text(name), String::clone)
    }

    fn path(&self, name: &str) -> Option<PathBuf> {
        values::non_empty_path(self.text(name))
    }

    /// Like [`Self::text`], for a boolean.
    pub fn boolean(&self, name: &str) -> Result<bool, String> {
        values::parse_bool(&self.text(name))
            .ok_or_else(|| format!("--{name} must be true or false"))
    }

    fn duration(&self, name: &str) -> Result<Duration, String> {
        values::parse_duration(&self.text(name))
            .ok_or_else(|| format!("--{name} must be a duration such as 5s"))
    }

    /// Reads a duration that must not be zero.
    fn timeout(&self, name: &str) -> Result<Duration, String> {
        match self.duration(name)? {
            Duration::ZERO => Err(format!("--{name} must be a duration such as 5s")),
            timeout => Ok(timeout),
        }
    }

    fn endpoints(&self) -> Result<Vec<String>, String> {
        // Do not silently fall back to the default endpoint, which could be a member of another cluster.
        if !self.text("discovery-srv").is_empty() && !self.is_set("endpoints") {
            return Err(
                "--discovery-srv is not supported: give the members in --endpoints".to_owned(),
            );
        }
        let untrimmed = match self.variable("endpoints") {
            Some(endpoints) => endpoints.split(',').map(str::to_owned).collect(),
            None => self.matches.list("endpoints"),
        };
        let endpoints: Vec<String> = untrimmed
            .iter()
            .map(|endpoint| endpoint.trim().to_owned())
            .filter(|endpoint| !endpoint.is_empty())
            .collect();
        if endpoints.is_empty() {
            return Err("--endpoints is empty: give at least one member".to_owned());
        }
        Ok(endpoints)
    }

    fn credentials(&self) -> Result<Option<Credentials>, String> {
        let token = self.text("auth-jwt-token").trim().to_owned();
        // A token wins over a user, as in etcdctl. But a token from a variable does not win over the `--user` flag.
        let user_flag_wins = self.matches.is_set("user") && !self.matches.is_set("auth-jwt-token");
        if !token.is_empty() && !user_flag_wins {
            if !token.chars().all(|c| c.is_ascii_graphic()) {
                return Err(
                    "--auth-jwt-token must be one token, without spaces or line breaks".to_owned(),
                );
            }
            return Ok(Some(Credentials::Token(token)));
        }

        let user = self.text("user");
        let password = self.text("password");
        let (name, password) = match (user.as_str(), password.as_str()) {
            ("", "") => return Ok(None),
            ("", _) => return Err("--password needs --user".to_owned()),
            (user, "") => user.split_once(':').ok_or(
                "--user needs a password: give --user NAME:PASSWORD, or set ETCDCTL_PASSWORD",
            )?,
            // With a separate password, all of `--user` is the name, even if it has colons.
            (user, password) => (user, password),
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

/// Reads the [`CLIENT_FLAGS`], with environment variables as the fallback.
pub fn from_pflags(matches: &Matches, env: &Environment) -> Result<Client, Error> {
    ClientFlagReader { matches, env }
        .client()
        .map_err(|problem| Error::Command(format!("Error: {problem}")))
}

/// Like [`from_pflags`], for a command with [`clap_args`].
pub fn from_clap(parsed: &clap::ArgMatches, env: &Environment) -> Result<Client, String> {
    let mut matches = Matches::new(CLIENT_FLAGS);
    for flag in CLIENT_FLAGS
        .iter()
        .filter(|flag| clap_parser::is_set(parsed, flag.name))
    {
        for value in parsed.get_raw(flag.name).into_iter().flatten() {
            matches.set(flag, value.to_string_lossy().into_owned());
        }
    }
    ClientFlagReader {
        matches: &matches,
        env,
    }
    .client()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pflags::CommandSpec;

    #[derive(clap::Parser)]
    #[command(args = clap_args())]
    struct Args {}

    /// Parses client flags with both parsers, which must agree. The names in `env` are written without `ETCDCTL_`.
    fn parse_client(line: &str, env: &[(&str, &str)]) -> Result<Client, Error> {
        let args: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        let env = env
            .iter()
            .map(|(name, value)| (format!("{VARIABLE_PREFIX}{name}"), (*value).to_owned()))
            .collect();
        let command = CommandSpec {
            group: "",
            name: "get",
            positionals: "",
            global_flags: CLIENT_FLAGS,
            summary: "",
            flags: &[],
        };
        let client = from_pflags(&command.parse(&args).unwrap(), &env);
        let by_clap = clap_parser::parse(args, |_: Args, matches| from_clap(matches, &env));
        assert_eq!(client.clone().ok(), by_clap.ok(), "{line}");
        client
    }

    #[test]
    fn credentials_are_read_as_by_etcdctl() {
        let user = |name: &str, password: &str| Credentials::Password {
            name: name.to_owned(),
            password: password.to_owned(),
        };
        let token = Credentials::Token("secret".to_owned());
        let token_variable = [("AUTH_JWT_TOKEN", "secret\n")];
        // (flags, variables without `ETCDCTL_`, expected credentials). A user is split at its first colon, unless the
        // password is given separately. Flags win over variables.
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
            ("", &token_variable, token.clone()),
            ("--user=a:secret", &token_variable, user("a", "secret")),
        ] {
            let client = parse_client(line, env).unwrap();
            // Debug output hides passwords and tokens.
            assert!(!format!("{client:?}").contains("secret"));
            assert_eq!(client.credentials, Some(expected), "{line} {env:?}");
        }
    }

    #[test]
    fn tls_flags_enable_tls() {
        for (line, secure) in [
            ("", false),
            ("--cacert=c", true),
            ("--insecure-transport=false", true),
        ] {
            assert_eq!(parse_client(line, &[]).unwrap().secure, secure, "{line}");
        }
    }

    #[test]
    fn invalid_variables_are_refused() {
        // (variable without `ETCDCTL_`, its value, part of the expected error)
        for (name, value, expected) in [
            ("DISCOVERY_SRV", "example.test", "--endpoints"),
            ("ENDPOINTS", "", "--endpoints is empty"),
            ("INSECURE_TRANSPORT", "no", "true or false"),
            ("AUTH_JWT_TOKEN", "Bearer a", "one token"),
        ] {
            let error = parse_client("", &[(name, value)]).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }

        // Apart from `ETCDCTL_ENDPOINTS`, an empty variable counts as unset.
        assert!(parse_client("", &[("DIAL_TIMEOUT", "")]).is_ok());
    }
}
