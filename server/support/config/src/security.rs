//! The TLS flags for client and peer connections.

use std::path::PathBuf;

use address::Url;

use crate::{Config, Error, Values, sources::CLIENT_ALLOWED_CN};

/// URL schemes that use TLS.
const SECURE: &[&str] = &["https", "unixs"];

/// Whether a URL is served with TLS.
pub fn is_secure(url: &Url) -> bool {
    SECURE.contains(&url.scheme())
}

/// A certificate and its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyPair {
    /// The file with the certificate.
    pub certificate: PathBuf,
    /// The file with the key.
    pub key: PathBuf,
}

/// The TLS settings of one side: clients or peers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Security {
    /// The certificate of listeners.
    pub certificate: Option<KeyPair>,
    /// A separate certificate for outgoing connections.
    pub client_certificate: Option<KeyPair>,
    /// The trusted CA bundle.
    pub trusted_ca: Option<PathBuf>,
    /// Whether incoming connections must present a certificate.
    pub client_cert_auth: bool,
    /// The revocation list (CRL).
    pub crl: Option<PathBuf>,
    /// Common names that are allowed; all when empty.
    pub allowed_cns: Vec<String>,
    /// Host names that are allowed; all when empty.
    pub allowed_hostnames: Vec<String>,
    /// Whether listeners use a self-signed certificate. Never set together with `certificate`.
    pub self_signed_pair: bool,
    /// Whether to skip checking a certificate's SANs against the remote address.
    pub skip_san_check: bool,
}

/// TLS settings shared by client and peer connections.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsLimits {
    /// Whether only TLS 1.3 is enabled.
    pub min_is_13: bool,
    /// Whether only TLS 1.2 is enabled.
    pub max_is_12: bool,
    /// TLS 1.2 cipher suites by Go's names; all supported ones when empty.
    pub cipher_suites: Vec<String>,
    /// The validity of self-signed certificates, in years.
    pub self_made_years: u32,
}

/// Versions of TLS, by etcd's names.
pub(crate) const TLS12: &str = "TLS1.2";
pub(crate) const TLS13: &str = "TLS1.3";

/// How flags and messages name one side.
#[derive(Clone, Copy)]
struct Side {
    /// The prefix of flag names.
    prefix: &'static str,
    name: &'static str,
}

const CLIENT: Side = Side {
    prefix: "",
    name: "client",
};
const PEER: Side = Side {
    prefix: "peer-",
    name: "peer",
};

fn invalid<T>(problem: String) -> Result<T, Error> {
    Err(Error::Invalid(problem))
}

impl Security {
    pub(crate) fn client(v: &Values<'_>, warnings: &mut Vec<String>) -> Result<Self, Error> {
        let mut client = Self::of(v, CLIENT, warnings)?;
        client.allowed_cns = v.list(CLIENT_ALLOWED_CN);
        client.check_allowed(
            "client-transport-security.allowed-cn and client-transport-security.allowed-hostname",
        )?;
        client.check_self_made(CLIENT)?;
        Ok(client)
    }

    pub(crate) fn peer(v: &Values<'_>, warnings: &mut Vec<String>) -> Result<Self, Error> {
        let mut peer = Self::of(v, PEER, warnings)?;
        peer.allowed_cns = v.allowed("peer-cert-allowed-cn");
        peer.skip_san_check = v.bool("peer-skip-client-san-verification");
        peer.check_allowed("--peer-cert-allowed-cn and --peer-cert-allowed-hostname")?;
        peer.check_self_made(PEER)?;
        Ok(peer)
    }

    fn of(v: &Values<'_>, side: Side, warnings: &mut Vec<String>) -> Result<Self, Error> {
        let Side { prefix, name } = side;
        let flag = |name: &str| format!("{prefix}{name}");
        // These flags use the side's name, not its prefix.
        let hostnames = format!("{name}-cert-allowed-hostname");
        let crl = format!("{name}-crl-file");
        let mut security = Self {
            certificate: parse_key_pair(
                v,
                &flag("cert-file"),
                &flag("key-file"),
                OptionalFiles::Neither,
            )?,
            client_certificate: parse_key_pair(
                v,
                &flag("client-cert-file"),
                &flag("client-key-file"),
                OptionalFiles::Both,
            )?,
            trusted_ca: v.path(&flag("trusted-ca-file")),
            client_cert_auth: v.bool(&flag("client-cert-auth")),
            crl: v.path(&crl),
            allowed_cns: Vec::new(),
            allowed_hostnames: v.allowed(&hostnames),
            self_signed_pair: v.bool(&flag("auto-tls")),
            skip_san_check: false,
        };
        if security.self_signed_pair && security.certificate.is_some() {
            warnings.push(format!("ignoring {name} auto TLS since certs given"));
            security.self_signed_pair = false;
        }
        security.check_self_made(side)?;
        Ok(security)
    }

    fn check_allowed(&self, names: &str) -> Result<(), Error> {
        if self.allowed_cns.is_empty() || self.allowed_hostnames.is_empty() {
            return Ok(());
        }
        invalid(format!(
            "AllowedCNs and AllowedHostnames are mutually exclusive (cns={:?}, hostnames={:?}): \
             give one of {names}",
            self.allowed_cns, self.allowed_hostnames
        ))
    }

    /// With auto TLS, etcd ignores all access restrictions and accepts every client. That is never intended, so the
    /// combination is rejected.
    fn check_self_made(&self, Side { prefix, name }: Side) -> Result<(), Error> {
        let restricted = self.client_cert_auth
            || self.trusted_ca.is_some()
            || self.crl.is_some()
            || self.client_certificate.is_some()
            || !self.allowed_cns.is_empty()
            || !self.allowed_hostnames.is_empty();
        if self.self_signed_pair && restricted {
            return invalid(format!(
                "--{prefix}auto-tls accepts any client, but other flags restrict access: give \
                 --{prefix}cert-file and --{prefix}key-file, or only --{prefix}auto-tls for {name} \
                 connections"
            ));
        }
        Ok(())
    }

    /// Whether listeners have a certificate.
    pub fn can_listen(&self) -> bool {
        self.certificate.is_some() || self.self_signed_pair
    }

    /// Adds etcd's warnings for a listener without TLS.
    fn warn_plain(&self, url: &Url, side: Side, warnings: &mut Vec<String>) {
        let (scheme, auth) = match side.name {
            "peer" => ("HTTP", "--peer-client-cert-auth"),
            _ => ("http or unix", "--client-cert-auth"),
        };
        if self.can_listen() {
            warnings.push(format!(
                "scheme is {scheme} while key and cert files are present; ignoring key and cert \
                 files ({})",
                url
            ));
        }
        if self.client_cert_auth {
            warnings.push(format!(
                "scheme is {scheme} while {auth} is enabled; ignoring client cert auth for this \
                 URL ({})",
                url
            ));
        }
    }
}

/// Which files of a pair may be absent. This selects etcd's error text.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OptionalFiles {
    Neither,
    Both,
}

pub(crate) fn parse_key_pair(
    v: &Values<'_>,
    cert: &str,
    key: &str,
    absent: OptionalFiles,
) -> Result<Option<KeyPair>, Error> {
    let given = (v.path(cert), v.path(key));
    let (certificate, key_file) = match given {
        (None, None) => return Ok(None),
        (Some(certificate), Some(key)) => return Ok(Some(KeyPair { certificate, key })),
        (certificate, key) => (certificate.unwrap_or_default(), key.unwrap_or_default()),
    };
    let (certificate, key_file) = (certificate.display(), key_file.display());
    let words = match absent {
        OptionalFiles::Neither => "KeyFile and CertFile must both be present",
        OptionalFiles::Both => {
            "ClientKeyFile and ClientCertFile must both be present or both absent"
        }
    };
    invalid(format!(
        "{words}[key: {key_file}, cert: {certificate}]: give --{cert} and --{key} together"
    ))
}

impl TlsLimits {
    pub(crate) fn of(v: &Values<'_>) -> Result<Self, Error> {
        let (min, max) = (v.text("tls-min-version"), v.text("tls-max-version"));
        let mut versions = [&min, &max].into_iter();
        if let Some(unknown) = versions.find(|of| !matches!(of.as_str(), "" | TLS12 | TLS13)) {
            return invalid(format!(
                "unexpected TLS version {unknown:?} (must be one of: {TLS12}, {TLS13})"
            ));
        }
        if !max.is_empty() && min > max {
            return invalid(format!(
                "min version ({min}) is greater than max version ({max}): change \
                 --tls-min-version or --tls-max-version"
            ));
        }
        let cipher_suites = v.list("cipher-suites");
        if min == TLS13 && !cipher_suites.is_empty() {
            return invalid(
                "cipher suites cannot be configured when only TLS1.3 is enabled: leave out \
                 --cipher-suites"
                    .to_owned(),
            );
        }
        let self_made_years = v.number("self-signed-cert-validity")?;
        let self_signed_pair = v.bool("auto-tls") || v.bool("peer-auto-tls");
        if self_signed_pair && self_made_years == 0 {
            return invalid(
                "selfSignedCertValidity is invalid,it should be greater than 0: give \
                 --self-signed-cert-validity in years"
                    .to_owned(),
            );
        }
        Ok(Self {
            min_is_13: min == TLS13,
            max_is_12: max == TLS12,
            cipher_suites,
            self_made_years,
        })
    }
}

/// Checks that each TLS listener has a certificate.
pub(crate) fn check(config: &mut Config) -> Result<(), Error> {
    let mut warnings = Vec::new();
    for url in config
        .listen_client
        .iter()
        .chain(&config.listen_client_http)
    {
        if !is_secure(url) {
            config.client_tls.warn_plain(url, CLIENT, &mut warnings);
        } else if !config.client_tls.can_listen() {
            return invalid(format!(
                "TLS key/cert (--cert-file, --key-file) must be provided for client url {} with \
                 HTTPS scheme",
                url
            ));
        }
    }
    for url in &config.listen_peer {
        if !is_secure(url) {
            config.peer_tls.warn_plain(url, PEER, &mut warnings);
        } else if !config.peer_tls.can_listen() {
            return invalid(format!(
                "cannot listen on TLS for {}: KeyFile and CertFile are not presented: give \
                 --peer-cert-file and --peer-key-file",
                url.authority()
            ));
        }
    }
    for url in &config.listen_metrics {
        if is_secure(url) && !config.client_tls.can_listen() {
            return invalid(format!(
                "client TLS key/cert (--cert-file, --key-file) must be provided for metrics \
                 secure url {}",
                url
            ));
        }
    }
    for (security, flag) in [
        (&config.client_tls, "--trusted-ca-file"),
        (&config.peer_tls, "--peer-trusted-ca-file"),
    ] {
        if security.client_cert_auth && security.trusted_ca.is_none() {
            warnings.push(format!(
                "client certificates are required without {flag}: any certificate signed by one \
                 of the system's CAs is accepted"
            ));
        }
    }
    config.warnings.append(&mut warnings);
    Ok(())
}
