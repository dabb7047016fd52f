//! Builds the TLS settings for clients, peers and calls to peers from the flags.

use std::sync::Arc;

use anyhow::Context;
use config::{Config, Security, Url, is_secure};
use listen::{
    TlsMode,
    certificates::{SELF_MADE, describe_options, self_signed_pair},
};
use tls::{Acceptor, Allowed, ExpectedName, Options, Pair, Tls, Version};
use tokio::task::JoinSet;
use tracing::info;

/// Client and peer TLS, and the tasks that reload their files.
pub(crate) struct MemberTls {
    /// `None` if no client or metrics listener uses TLS.
    client: Option<Arc<Tls>>,
    peer: Arc<Tls>,
    skip_peer_san_check: bool,
    /// Whether a client certificate authenticates a user.
    names_users: bool,
    _reloaders: JoinSet<()>,
}

impl MemberTls {
    /// Reads all TLS files, and creates self-signed certificates if the flags ask for them. `peer_name` is the name that
    /// peer certificates must be valid for.
    ///
    /// # Errors
    /// A file or a setting is unusable. The error says what to do.
    pub fn load(config: &Config, peer_name: ExpectedName) -> anyhow::Result<Self> {
        let clients: Vec<Url> = config
            .listen_client
            .iter()
            .chain(&config.listen_client_http)
            .cloned()
            .collect();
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
            peer_name,
        )?;

        let mut reloaders = JoinSet::new();
        for tls in client.iter().chain([&peer]) {
            reloaders.spawn(Arc::clone(tls).reload_on_change());
        }
        Ok(Self {
            client,
            peer,
            skip_peer_san_check: config.peer_tls.skip_san_check,
            names_users: config.client_tls.client_cert_auth,
            _reloaders: reloaders,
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
    pub fn client_tls_mode(&self, accepts_plain: bool, accepts_tls: bool) -> TlsMode {
        let acceptor =
            |tls: &Arc<Tls>| Acceptor::new(Arc::clone(tls), false).naming_users(self.names_users);
        match (&self.client, accepts_plain, accepts_tls) {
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
    pub fn peer_tls_mode(&self, accepts_plain: bool, accepts_tls: bool) -> TlsMode {
        let acceptor = || Acceptor::new(Arc::clone(&self.peer), !self.skip_peer_san_check);
        match (accepts_plain, accepts_tls) {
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
    peer_name: ExpectedName,
) -> anyhow::Result<Arc<Tls>> {
    let pair = |pair: &config::KeyPair| Pair {
        certificate: pair.certificate.clone(),
        key: pair.key.clone(),
    };
    let limits = &config.tls;
    let version = |is_set: bool, version: Version| is_set.then_some(version);

    let options = Options {
        certificate: if security.self_signed_pair {
            let folder = config.data_dir.join(SELF_MADE).join(name);
            Some(self_signed_pair(
                &folder,
                listeners,
                limits.self_signed_years,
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
        expected_name: peer_name,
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
