//! Discovery of the initial members, through DNS or another cluster.

use std::{fmt, path::PathBuf, time::Duration};

use crate::{Error, FlagValues, KeyPair, security};

/// How the initial members are discovered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Discovery {
    /// SRV records of a domain.
    Srv(Srv),
    /// Keys in another cluster: etcd's v3 discovery.
    Registry(Box<Registry>),
}

/// SRV records of a domain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Srv {
    /// The domain.
    pub domain: String,
    /// The suffix of the service name; none when empty.
    pub service_name: String,
}

/// The settings of etcd's v3 discovery, where the initial members register under keys in another cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Registry {
    /// The discovery token, which identifies this cluster's keys.
    pub token: String,
    /// Endpoints of the discovery cluster, in order, without duplicates.
    pub endpoints: Vec<String>,
    /// The timeout for connecting.
    pub dial_timeout: Duration,
    /// The timeout for a request.
    pub request_timeout: Duration,
    /// Idle time before a keepalive ping.
    pub keepalive_time: Duration,
    /// The keepalive response timeout.
    pub keepalive_timeout: Duration,
    /// Whether endpoints without a scheme use plaintext. Setting `certificate` or `ca` enables TLS regardless.
    pub insecure_transport: bool,
    /// Whether verification of the discovery cluster's certificates is skipped.
    pub insecure_skip_verify: bool,
    /// This member's client certificate.
    pub certificate: Option<KeyPair>,
    /// The CA bundle that verifies the discovery cluster's certificates.
    pub ca: Option<PathBuf>,
    /// The user to authenticate as; none when empty.
    pub user: String,
    /// The user's password.
    pub password: Secret,
}

/// A string that is hidden in logs.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Secret(pub String);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

impl Discovery {
    /// Reads the discovery flags; `None` without discovery, when `--initial-cluster` gives the members.
    pub(crate) fn from_flags(flags: &FlagValues<'_>) -> Result<Option<Self>, Error> {
        let invalid = |problem: &str| Err(Error::Invalid(problem.to_owned()));
        if flags.text("discovery-fallback") == "proxy" {
            return invalid(
                "v2 proxy is deprecated, and --discovery-fallback can't be configured as \"proxy\"",
            );
        }

        let domain = flags.text("discovery-srv");
        let has_member_list =
            flags.is_set("initial-cluster") && !flags.text("initial-cluster").is_empty();
        let endpoint_list = flags.text("discovery-endpoints");
        let mut endpoints: Vec<String> = if flags.is_set("discovery-endpoints") {
            endpoint_list.split(',').map(str::to_owned).collect()
        } else {
            Vec::new()
        };
        endpoints.sort();
        endpoints.dedup();

        let methods = [has_member_list, !domain.is_empty(), !endpoints.is_empty()];
        if methods.iter().filter(|&&is_used| is_used).count() > 1 {
            return invalid(
                "multiple discovery or bootstrap flags are set. Choose one of \
                 \"initial-cluster\", \"discovery-endpoints\" or \"discovery-srv\"",
            );
        }
        let token = flags.text("discovery-token");
        if token.is_empty() != endpoints.is_empty() {
            return invalid("both --discovery-token and --discovery-endpoints must be set");
        }
        if endpoints.iter().any(|endpoint| endpoint.trim().is_empty()) {
            return invalid("--discovery-endpoints must not contain empty endpoints");
        }

        if !domain.is_empty() {
            return Ok(Some(Self::Srv(Srv {
                domain,
                service_name: flags.text("discovery-srv-name"),
            })));
        }
        if endpoints.is_empty() {
            return Ok(None);
        }

        let certificate = security::parse_key_pair(
            flags,
            "discovery-cert",
            "discovery-key",
            security::PairKind::Main,
        )?;
        Ok(Some(Self::Registry(Box::new(Registry {
            token,
            endpoints,
            dial_timeout: flags.duration("discovery-dial-timeout"),
            request_timeout: flags.duration("discovery-request-timeout"),
            keepalive_time: flags.duration("discovery-keepalive-time"),
            keepalive_timeout: flags.duration("discovery-keepalive-timeout"),
            insecure_transport: flags.bool("discovery-insecure-transport"),
            insecure_skip_verify: flags.bool("discovery-insecure-skip-tls-verify"),
            certificate,
            ca: flags.path("discovery-cacert"),
            user: flags.text("discovery-user"),
            password: Secret(flags.text("discovery-password")),
        }))))
    }
}
