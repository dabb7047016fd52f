//! Builds the TLS settings for clients, peers and calls to peers from the flags.

use std::{path::Path, sync::Arc};

use anyhow::Context;
use config::{Config, Security, Url, is_secure};
use tls::{Acceptor, Allowed, ExpectedName, Options, Pair, Tls, Version};
use tokio::task::JoinSet;
use tracing::info;

use crate::listen::TlsMode;

/// The folder for self-signed certificates below the data directory, as in etcd.
pub(crate) const SELF_MADE: &str = "fixtures";

/// Client and peer TLS, and the tasks that reload their files.
pub(crate) struct MemberTls {
    /// `None` if no client or metrics listener uses TLS.
    client: Option<Arc<Tls>>,
    peer: Arc<Tls>,
    skip_peer_san_check: bool,
    /// Whether a client certificate authenticates a user.
    names_users: bool,
    _following: JoinSet<()>,
}

impl MemberTls {
    /// Reads all TLS files, and creates self-signed certificates if the flags ask for them. `called` is the name that
    /// peer certificates must be valid for.
    ///
    /// # Errors
    /// A file or a setting is unusable. The error says what to do.
    pub fn load(config: &Config, called: ExpectedName) -> anyhow::Result<Self> {
        let clients = config.listen_client.iter();
        let clients: Vec<Url> = clients.chain(&config.listen_client_http).cloned().collect();
        let mut all = clients.iter().chain(&config.listen_metrics);
        let client = if all.any(is_secure) {
            Some(load_tls(
                config,
                "client",
                &config.client_tls,
                &clients,
                ExpectedName::Host,
            )?)
        } else {
            None
        };
        let peer = load_tls(
            config,
            "peer",
            &config.peer_tls,
            &config.listen_peer,
            called,
        )?;
        let mut following = JoinSet::new();
        for tls in client.iter().chain([&peer]) {
            following.spawn(Arc::clone(tls).reload_on_change());
        }
        Ok(Self {
            client,
            peer,
            skip_peer_san_check: config.peer_tls.skip_san_check,
            names_users: config.client_tls.client_cert_auth,
            _following: following,
        })
    }

    /// For calls to other members.
    pub fn peer(&self) -> Arc<Tls> {
        Arc::clone(&self.peer)
    }

    /// Client and peer TLS, for metrics.
    pub fn all(&self) -> Vec<Arc<Tls>> {
        self.client.iter().chain([&self.peer]).cloned().collect()
    }

    /// The mode of a client listener: plain, TLS, or both.
    pub fn client_tls_mode(&self, plain: bool, secure: bool) -> TlsMode {
        let acceptor =
            |tls: &Arc<Tls>| Acceptor::new(Arc::clone(tls), false).naming_users(self.names_users);
        match (&self.client, plain, secure) {
            (Some(tls), false, true) => TlsMode::Tls(acceptor(tls)),
            (Some(tls), true, true) => TlsMode::Both(acceptor(tls)),
            _ => TlsMode::Plain,
        }
    }

    /// The mode of a metrics listener. As in etcd, it uses the client listener's certificate, but also checks the
    /// client's address against the client's certificate.
    pub fn metrics_tls_mode(&self, url: &Url) -> TlsMode {
        match (&self.client, is_secure(url)) {
            (Some(tls), true) => TlsMode::Tls(Acceptor::new(Arc::clone(tls), true)),
            _ => TlsMode::Plain,
        }
    }

    /// The mode of a peer listener: plain, TLS, or both.
    pub fn peer_tls_mode(&self, plain: bool, secure: bool) -> TlsMode {
        let acceptor = || Acceptor::new(Arc::clone(&self.peer), !self.skip_peer_san_check);
        match (plain, secure) {
            (false, true) => TlsMode::Tls(acceptor()),
            (true, true) => TlsMode::Both(acceptor()),
            _ => TlsMode::Plain,
        }
    }
}

fn load_tls(
    config: &Config,
    name: &'static str,
    security: &Security,
    listeners: &[Url],
    called: ExpectedName,
) -> anyhow::Result<Arc<Tls>> {
    let pair = |pair: &config::KeyPair| Pair {
        certificate: pair.certificate.clone(),
        key: pair.key.clone(),
    };
    let limits = &config.tls;
    let version = |is: bool, version: Version| is.then_some(version);
    let options = Options {
        certificate: if security.self_signed_pair {
            let folder = config.data_dir.join(SELF_MADE).join(name);
            Some(self_signed_pair(
                &folder,
                listeners,
                limits.self_made_years,
            )?)
        } else {
            security.certificate.as_ref().map(pair)
        },
        client_certificate: security.client_certificate.as_ref().map(pair),
        forbids_common_name: false,
        trusted_ca: security.trusted_ca.clone(),
        client_cert_auth: security.client_cert_auth,
        revoked: security.crl.clone(),
        allowed: match (&security.allowed_cns, &security.allowed_hostnames) {
            (names, _) if !names.is_empty() => Allowed::CommonNames(names.clone()),
            (_, names) if !names.is_empty() => Allowed::Hostnames(names.clone()),
            _ => Allowed::All,
        },
        insecure_skip_verify: security.self_signed_pair,
        expected_name: called,
        min_version: version(limits.min_is_13, Version::Tls13).unwrap_or_default(),
        max_version: version(limits.max_is_12, Version::Tls12),
        cipher_suites: limits.cipher_suites.clone(),
    };
    if options.certificate.is_some() {
        info!(
            "tls-info" = describe_options(&options),
            "cipher-suites" = ?options.cipher_suites,
            "starting with {name} TLS"
        );
    }
    Tls::load(name, options).with_context(|| format!("{name} TLS"))
}

/// Self-signed certificates for these listeners. They are created if they are missing or no longer valid.
pub(crate) fn self_signed_pair(
    folder: &Path,
    listeners: &[Url],
    years: u32,
) -> anyhow::Result<Pair> {
    let hosts = listeners.iter().filter_map(Url::host_str);
    let hosts = hosts.map(|host| host.trim_matches(['[', ']']).to_owned());
    let hosts: Vec<String> = hosts.collect();
    tls::self_signed_pair(folder, &hosts, years).context("could not make certificates")
}

/// Formats the settings as in etcd's log.
pub(crate) fn describe_options(options: &Options) -> String {
    let text = |path: Option<&Path>| path.unwrap_or(Path::new("")).display().to_string();
    let pair = |pair: &Option<Pair>| {
        let pair = pair.as_ref();
        let certificate = text(pair.map(|pair| pair.certificate.as_path()));
        (certificate, text(pair.map(|pair| pair.key.as_path())))
    };
    let ((cert, key), (client_cert, client_key)) = (
        pair(&options.certificate),
        pair(&options.client_certificate),
    );
    format!(
        "cert = {cert}, key = {key}, client-cert={client_cert}, client-key={client_key}, \
         trusted-ca = {}, client-cert-auth = {}, crl-file = {}",
        text(options.trusted_ca.as_deref()),
        options.client_cert_auth,
        text(options.revoked.as_deref()),
    )
}
