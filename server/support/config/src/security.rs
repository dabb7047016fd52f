//! The TLS flags for client and peer connections.

use std::path::PathBuf;

use address::Url;

use crate::{Config, Error, FlagValues, config_file::CLIENT_ALLOWED_CN};

/// URL schemes that use TLS.
const TLS_SCHEMES: &[&str] = &["https", "unixs"];

/// Whether a URL is served with TLS.
pub fn is_secure(url: &Url) -> bool {
    TLS_SCHEMES.contains(&url.scheme())
}

/// A certificate and its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyPair {
    /// The file with the certificate.
    pub certificate: PathBuf,
    /// The file with the key.
    pub key: PathBuf,
}

/// The TLS settings of either client connections or peer connections.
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
    /// Whether incoming connections without a certificate are accepted all the same. Never set for peers.
    pub client_cert_optional: bool,
    /// The revocation list (CRL).
    pub crl: Option<PathBuf>,
    /// Common names that are allowed; all when empty.
    pub allowed_cns: Vec<String>,
    /// Host names that are allowed; all when empty.
    pub allowed_hostnames: Vec<String>,
    /// Whether listeners use a self-signed certificate. Never set together with `certificate`.
    pub auto_tls: bool,
    /// Whether to skip checking a certificate's SANs against the remote address.
    pub skip_san_check: bool,
}

/// TLS settings shared by client and peer connections.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SharedTlsSettings {
    /// Whether only TLS 1.3 is enabled.
    pub min_is_tls13: bool,
    /// Whether only TLS 1.2 is enabled.
    pub max_is_tls12: bool,
    /// TLS 1.2 cipher suites by Go's names; all supported ones when empty.
    pub cipher_suites: Vec<String>,
    /// The validity of self-signed certificates, in years.
    pub self_signed_years: u32,
}

/// TLS 1.2, as flags name it.
pub const TLS12: &str = "TLS1.2";
/// TLS 1.3, as flags name it.
pub const TLS13: &str = "TLS1.3";

/// How flag names and messages refer to client connections or to peer connections.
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
    pub(crate) fn client(
        flags: &FlagValues<'_>,
        warnings: &mut Vec<String>,
    ) -> Result<Self, Error> {
        let mut client = Self::from_flags(flags, CLIENT, warnings)?;
        client.allowed_cns = flags.list(CLIENT_ALLOWED_CN);
        client.check_allowlists(
            "client-transport-security.allowed-cn and client-transport-security.allowed-hostname",
        )?;
        client.check_auto_tls(CLIENT)?;
        Ok(client)
    }

    pub(crate) fn peer(flags: &FlagValues<'_>, warnings: &mut Vec<String>) -> Result<Self, Error> {
        let mut peer = Self::from_flags(flags, PEER, warnings)?;
        peer.allowed_cns = flags.allowlist("peer-cert-allowed-cn");
        peer.skip_san_check = flags.bool("peer-skip-client-san-verification");
        peer.check_allowlists("--peer-cert-allowed-cn and --peer-cert-allowed-hostname")?;
        peer.check_auto_tls(PEER)?;
        Ok(peer)
    }

    fn from_flags(
        flags: &FlagValues<'_>,
        side: Side,
        warnings: &mut Vec<String>,
    ) -> Result<Self, Error> {
        let Side { prefix, name } = side;
        // `prefix` is "" or "peer-", and `name` is "client" or "peer".
        let flag_name = |suffix: &str| format!("{prefix}{suffix}");
        // These flags use the side's name, not its prefix.
        let hostnames_flag = format!("{name}-cert-allowed-hostname");
        let crl_flag = format!("{name}-crl-file");
        let mut security = Self {
            certificate: parse_key_pair(
                flags,
                &flag_name("cert-file"),
                &flag_name("key-file"),
                PairKind::Main,
            )?,
            client_certificate: parse_key_pair(
                flags,
                &flag_name("client-cert-file"),
                &flag_name("client-key-file"),
                PairKind::Outgoing,
            )?,
            trusted_ca: flags.path(&flag_name("trusted-ca-file")),
            client_cert_auth: flags.bool(&flag_name("client-cert-auth")),
            client_cert_optional: name == "client" && flags.bool("cairn-client-cert-optional"),
            crl: flags.path(&crl_flag),
            allowed_cns: Vec::new(),
            allowed_hostnames: flags.allowlist(&hostnames_flag),
            auto_tls: flags.bool(&flag_name("auto-tls")),
            skip_san_check: false,
        };

        if security.auto_tls && security.certificate.is_some() {
            warnings.push(format!("ignoring {name} auto TLS since certs given"));
            security.auto_tls = false;
        }
        security.check_auto_tls(side)?;
        Ok(security)
    }

    /// Refuses allowed common names together with allowed host names. The error message cites `setting_names`.
    fn check_allowlists(&self, setting_names: &str) -> Result<(), Error> {
        if self.allowed_cns.is_empty() || self.allowed_hostnames.is_empty() {
            return Ok(());
        }
        invalid(format!(
            "AllowedCNs and AllowedHostnames are mutually exclusive (cns={:?}, hostnames={:?}): \
             give one of {setting_names}",
            self.allowed_cns, self.allowed_hostnames
        ))
    }

    /// With auto TLS, etcd ignores all access restrictions and accepts every client. That is never intended, so the
    /// combination is rejected.
    fn check_auto_tls(&self, Side { prefix, name }: Side) -> Result<(), Error> {
        let is_restricted = self.client_cert_auth
            || self.trusted_ca.is_some()
            || self.crl.is_some()
            || self.client_certificate.is_some()
            || !self.allowed_cns.is_empty()
            || !self.allowed_hostnames.is_empty();
        if self.auto_tls && is_restricted {
            return invalid(format!(
                "--{prefix}auto-tls accepts any client, but other flags restrict access: give \
                 --{prefix}cert-file and --{prefix}key-file, or only --{prefix}auto-tls for {name} \
                 connections"
            ));
        }
        Ok(())
    }

    /// Whether listeners have a certificate.
    pub fn has_server_certificate(&self) -> bool {
        self.certificate.is_some() || self.auto_tls
    }

    /// Adds etcd's warnings for a listener without TLS.
    fn warn_plaintext_listener(&self, url: &Url, side: Side, warnings: &mut Vec<String>) {
        // etcd words these warnings differently for peers and for clients.
        let (scheme, auth) = match side.name {
            "peer" => ("HTTP", "--peer-client-cert-auth"),
            _ => ("http or unix", "--client-cert-auth"),
        };
        if self.has_server_certificate() {
            warnings.push(format!(
                "scheme is {scheme} while key and cert files are present; ignoring key and cert \
                 files ({url})"
            ));
        }
        if self.client_cert_auth {
            warnings.push(format!(
                "scheme is {scheme} while {auth} is enabled; ignoring client cert auth for this \
                 URL ({url})"
            ));
        }
    }
}

/// What a key pair is for. This selects etcd's error text.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum PairKind {
    /// A listener's key pair, or that of the discovery client.
    Main,
    /// The separate pair of a member for its outgoing connections.
    Outgoing,
}

/// Reads the two flags of a certificate and its key. Both or neither must be set.
pub(crate) fn parse_key_pair(
    flags: &FlagValues<'_>,
    cert_flag: &str,
    key_flag: &str,
    kind: PairKind,
) -> Result<Option<KeyPair>, Error> {
    let (certificate, key_file) = match (flags.path(cert_flag), flags.path(key_flag)) {
        (None, None) => return Ok(None),
        (Some(certificate), Some(key)) => return Ok(Some(KeyPair { certificate, key })),
        // Only one of the two is set. Keep the paths for the error message.
        (certificate, key) => (certificate.unwrap_or_default(), key.unwrap_or_default()),
    };
    let problem = match kind {
        PairKind::Main => "KeyFile and CertFile must both be present",
        PairKind::Outgoing => {
            "ClientKeyFile and ClientCertFile must both be present or both absent"
        }
    };
    invalid(format!(
        "{problem}[key: {}, cert: {}]: give --{cert_flag} and --{key_flag} together",
        key_file.display(),
        certificate.display()
    ))
}

impl SharedTlsSettings {
    pub(crate) fn from_flags(flags: &FlagValues<'_>) -> Result<Self, Error> {
        let min = flags.text("tls-min-version");
        let max = flags.text("tls-max-version");
        let is_known = |version: &str| matches!(version, "" | TLS12 | TLS13);
        if let Some(unknown) = [&min, &max].into_iter().find(|version| !is_known(version)) {
            return invalid(format!(
                "unexpected TLS version {unknown:?} (must be one of: {TLS12}, {TLS13})"
            ));
        }
        // The version names sort correctly as text: "TLS1.2" < "TLS1.3".
        if !max.is_empty() && min > max {
            return invalid(format!(
                "min version ({min}) is greater than max version ({max}): change \
                 --tls-min-version or --tls-max-version"
            ));
        }

        let cipher_suites = flags.list("cipher-suites");
        if min == TLS13 && !cipher_suites.is_empty() {
            return invalid(
                "cipher suites cannot be configured when only TLS1.3 is enabled: leave out \
                 --cipher-suites"
                    .to_owned(),
            );
        }

        let self_signed_years = flags.number("self-signed-cert-validity")?;
        let auto_tls = flags.bool("auto-tls") || flags.bool("peer-auto-tls");
        if auto_tls && self_signed_years == 0 {
            return invalid(
                "selfSignedCertValidity is invalid,it should be greater than 0: give \
                 --self-signed-cert-validity in years"
                    .to_owned(),
            );
        }

        Ok(Self {
            min_is_tls13: min == TLS13,
            max_is_tls12: max == TLS12,
            cipher_suites,
            self_signed_years,
        })
    }
}

/// Checks that each TLS listener has a certificate, and adds warnings about TLS flags that do not work as they seem to.
pub(crate) fn check(config: &mut Config) -> Result<(), Error> {
    let mut warnings = Vec::new();
    for url in config
        .listen_client
        .iter()
        .chain(&config.listen_client_http)
    {
        if !is_secure(url) {
            config
                .client_tls
                .warn_plaintext_listener(url, CLIENT, &mut warnings);
        } else if !config.client_tls.has_server_certificate() {
            return invalid(format!(
                "TLS key/cert (--cert-file, --key-file) must be provided for client url {url} with \
                 HTTPS scheme"
            ));
        }
    }

    for url in &config.listen_peer {
        if !is_secure(url) {
            config
                .peer_tls
                .warn_plaintext_listener(url, PEER, &mut warnings);
        } else if !config.peer_tls.has_server_certificate() {
            return invalid(format!(
                "cannot listen on TLS for {}: KeyFile and CertFile are not presented: give \
                 --peer-cert-file and --peer-key-file",
                url.authority()
            ));
        }
    }

    for url in &config.listen_metrics {
        if is_secure(url) && !config.client_tls.has_server_certificate() {
            return invalid(format!(
                "client TLS key/cert (--cert-file, --key-file) must be provided for metrics \
                 secure url {url}"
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
