//! Discovery of the initial members, through DNS or another cluster.

use std::{fmt, path::PathBuf, time::Duration};

use crate::{Error, KeyPair, Values, security};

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

/// Keys in another cluster.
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
    /// Whether an endpoint without a scheme uses no TLS, unless a TLS file below is set.
    pub insecure_transport: bool,
    /// Whether any certificate is trusted.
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
    /// Reads the discovery flags; `None` when the flags list the members.
    pub(crate) fn of(v: &Values<'_>) -> Result<Option<Self>, Error> {
        let invalid = |problem: &str| Err(Error::Invalid(problem.to_owned()));
        if v.text("discovery-fallback") == "proxy" {
            return invalid(
                "v2 proxy is deprecated, and --discovery-fallback can't be configured as \"proxy\"",
            );
        }
        let domain = v.text("discovery-srv");
        let listed = v.set("initial-cluster") && !v.text("initial-cluster").is_empty();
        let endpoints = v.text("discovery-endpoints");
        let mut endpoints: Vec<String> = if v.set("discovery-endpoints") {
            endpoints.split(',').map(str::to_owned).collect()
        } else {
            Vec::new()
        };
        endpoints.sort();
        endpoints.dedup();
        let ways = [listed, !domain.is_empty(), !endpoints.is_empty()];
        if ways.iter().filter(|&&given| given).count() > 1 {
            return invalid(
                "multiple discovery or bootstrap flags are set. Choose one of \
                 \"initial-cluster\", \"discovery-endpoints\" or \"discovery-srv\"",
            );
        }
        let token = v.text("discovery-token");
        if token.is_empty() != endpoints.is_empty() {
            return invalid("both --discovery-token and --discovery-endpoints must be set");
        }
        if endpoints.iter().any(|endpoint| endpoint.trim().is_empty()) {
            return invalid("--discovery-endpoints must not contain empty endpoints");
        }
        if !domain.is_empty() {
            return Ok(Some(Self::Srv(Srv {
                domain,
                service_name: v.text("discovery-srv-name"),
            })));
        }
        if endpoints.is_empty() {
            return Ok(None);
        }
        let certificate = security::parse_key_pair(
            v,
            "discovery-cert",
            "discovery-key",
            security::OptionalFiles::Neither,
        )?;
        Ok(Some(Self::Registry(Box::new(Registry {
            token,
            endpoints,
            dial_timeout: v.duration("discovery-dial-timeout"),
            request_timeout: v.duration("discovery-request-timeout"),
            keepalive_time: v.duration("discovery-keepalive-time"),
            keepalive_timeout: v.duration("discovery-keepalive-timeout"),
            insecure_transport: v.bool("discovery-insecure-transport"),
            insecure_skip_verify: v.bool("discovery-insecure-skip-tls-verify"),
            certificate,
            ca: v.path("discovery-cacert"),
            user: v.text("discovery-user"),
            password: Secret(v.text("discovery-password")),
        }))))
    }
}
