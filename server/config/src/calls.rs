//! The connection flags of sub-commands: those of etcdctl, with its environment variables.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use crate::{
    Error, KeyPair,
    pflags::{PCommand, PFlag, PValues, ValueType},
};

/// The prefix of the environment variables.
const VARIABLE: &str = "ETCDCTL_";

/// How a command connects to the members of a cluster.
#[derive(Clone, PartialEq, Eq)]
pub struct Client {
    /// Members, as `host:port`, with a scheme or without.
    pub endpoints: Vec<String>,
    /// The client certificate.
    pub certificate: Option<KeyPair>,
    /// The CA bundle that verifies the members' certificates.
    pub ca: Option<PathBuf>,
    /// Whether any certificate is trusted.
    pub insecure_skip_verify: bool,
    /// Name and password of the user.
    pub user: Option<(String, String)>,
    /// The timeout for connecting.
    pub dial_timeout: Duration,
    /// The timeout for a short call.
    pub command_timeout: Duration,
}

/// Keeps the password out of logs.
impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client")
            .field("endpoints", &self.endpoints)
            .field("user", &self.user.as_ref().map(|(name, _)| name))
            .finish_non_exhaustive()
    }
}

pub(crate) const CACERT: PFlag = PFlag::new(
    "cacert",
    ValueType::Text,
    "",
    "verify certificates of TLS-enabled secure servers using this CA bundle",
);
pub(crate) const CERT: PFlag = PFlag::new(
    "cert",
    ValueType::Text,
    "",
    "identify secure client using this TLS certificate file",
);
pub(crate) const COMMAND_TIMEOUT: PFlag = PFlag::new(
    "command-timeout",
    ValueType::Duration,
    "5s",
    "timeout for short running command (excluding dial timeout)",
);
pub(crate) const DIAL_TIMEOUT: PFlag = PFlag::new(
    "dial-timeout",
    ValueType::Duration,
    "2s",
    "dial timeout for client connections",
);
pub(crate) const ENDPOINTS: PFlag = PFlag::new(
    "endpoints",
    ValueType::Texts,
    "127.0.0.1:2379",
    "gRPC endpoints",
);
pub(crate) const INSECURE_SKIP_TLS_VERIFY: PFlag = PFlag::new(
    "insecure-skip-tls-verify",
    ValueType::Bool,
    "false",
    "skip server certificate verification (CAUTION: this option should be enabled only for testing purposes)",
);
pub(crate) const KEY: PFlag = PFlag::new(
    "key",
    ValueType::Text,
    "",
    "identify secure client using this TLS key file",
);
pub(crate) const PASSWORD: PFlag = PFlag::new(
    "password",
    ValueType::Text,
    "",
    "password for authentication (if this option is used, --user option shouldn't include password)",
);
pub(crate) const USER: PFlag = PFlag::new(
    "user",
    ValueType::Text,
    "",
    "username[:password] for authentication",
);

impl Client {
    /// Reads the connection flags of `command`, with environment variables as the fallback.
    ///
    /// # Errors
    /// Settings that are invalid or conflict.
    pub(crate) fn of(
        command: &PCommand,
        values: &PValues,
        env: &BTreeMap<String, String>,
    ) -> Result<Self, Error> {
        let invalid = |text: String| Err(Error::Command(format!("Error: {text}")));
        let text = |name: &str| {
            let variable = format!("{VARIABLE}{}", name.to_uppercase().replace('-', "_"));
            match env.get(&variable).filter(|_| !values.is_set(name)) {
                Some(value) => value.clone(),
                None => command.text(values, name),
            }
        };
        let path = |name| {
            let text = text(name);
            (!text.is_empty()).then(|| PathBuf::from(text))
        };
        let certificate = match (path("cert"), path("key")) {
            (Some(certificate), Some(key)) => Some(KeyPair { certificate, key }),
            (None, None) => None,
            _ => return invalid("--cert and --key belong together: give both".to_owned()),
        };
        let duration = |name: &str| {
            crate::values::duration(&text(name))
                .filter(|time| !time.is_zero())
                .ok_or_else(|| {
                    Error::Command(format!("Error: --{name} must be a duration such as 5s"))
                })
        };
        let (user, password) = (text("user"), text("password"));
        let user = match (user.split_once(':'), password.is_empty()) {
            _ if user.is_empty() && password.is_empty() => None,
            _ if user.is_empty() => return invalid("--password needs --user".to_owned()),
            (Some((name, password)), true) => Some((name.to_owned(), password.to_owned())),
            (None, false) => Some((user, password)),
            (Some(_), false) => {
                return invalid(
                    "both --user and --password have a password: remove one".to_owned(),
                );
            }
            (None, true) => {
                return invalid(
                    "--user needs a password: give --user NAME:PASSWORD, or set ETCDCTL_PASSWORD"
                        .to_owned(),
                );
            }
        };
        let endpoints = match env.get("ETCDCTL_ENDPOINTS") {
            Some(endpoints) if !values.is_set("endpoints") => {
                endpoints.split(',').map(str::to_owned).collect()
            }
            _ => command.get_list(values, "endpoints"),
        };
        let endpoints: Vec<String> = endpoints
            .iter()
            .map(|endpoint| endpoint.trim().to_owned())
            .filter(|endpoint| !endpoint.is_empty())
            .collect();
        if endpoints.is_empty() {
            return invalid("--endpoints is empty: give at least one member".to_owned());
        }
        Ok(Self {
            endpoints,
            certificate,
            ca: path("cacert"),
            insecure_skip_verify: crate::values::parse_bool(&text("insecure-skip-tls-verify"))
                .unwrap_or_default(),
            user,
            dial_timeout: duration("dial-timeout")?,
            command_timeout: duration("command-timeout")?,
        })
    }
}
