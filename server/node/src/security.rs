//! Builds the TLS settings from the flags: for the client ports, the peer ports, and outgoing calls to peers.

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
    is_common_name_the_user: bool,
    _reloaders: JoinSet<()>,
}

impl MemberTls {
    /// Reads all TLS files, and creates self-signed certificates if the flags ask for them. `peer_name` is the name
    /// that peer certificates must be valid for.
    ///
    /// # Errors
    /// A file or a setting is unusable. The error says what to do.
    pub fn load(config: &Config, peer_name: ExpectedName) -> anyhow::Result<Self> {
        let client_urls: Vec<Url> = config
            .listen_client
            .iter()
            .chain(&config.listen_client_http)
            .cloned()
            .collect();
        let mut client_and_metrics_urls = client_urls.iter().chain(&config.listen_metrics);
        let client = if client_and_metrics_urls.any(is_secure) {
            Some(load_tls(
                config,
                "client",
                &config.client_tls,
                &client_urls,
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
            is_common_name_the_user: config.client_tls.client_cert_auth,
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
        let checks_address = false;
        let acceptor = |tls: &Arc<Tls>| {
            Acceptor::new(Arc::clone(tls), checks_address)
                .with_common_name_auth(self.is_common_name_the_user)
        };
        match (&self.client, accepts_plain, accepts_tls) {
            (Some(tls), false, true) => TlsMode::Tls(acceptor(tls)),
            (Some(tls), true, true) => TlsMode::Both(acceptor(tls)),
            _ => TlsMode::Plain,
        }
    }

    /// The mode of a metrics listener. As in etcd, it uses the client listener's certificate, but also checks the
    /// client's address against the client's certificate.
    pub fn metrics_tls_mode(&self, url: &Url) -> TlsMode {
        let checks_address = true;
        match (&self.client, is_secure(url)) {
            (Some(tls), true) => TlsMode::Tls(Acceptor::new(Arc::clone(tls), checks_address)),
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

/// Loads the TLS settings of one side, which `name` gives as "client" or "peer".
fn load_tls(
    config: &Config,
    name: &'static str,
    security: &Security,
    listeners: &[Url],
    peer_name: ExpectedName,
) -> anyhow::Result<Arc<Tls>> {
    let to_tls_pair = |pair: &config::KeyPair| Pair {
        certificate: pair.certificate.clone(),
        key: pair.key.clone(),
    };
    let tls_flags = &config.tls;

    let options = Options {
        certificate: if security.auto_tls {
            let folder = config.data_dir.join(SELF_MADE).join(name);
            Some(self_signed_pair(
                &folder,
                listeners,
                tls_flags.self_signed_years,
            )?)
        } else {
            security.certificate.as_ref().map(to_tls_pair)
        },
        client_certificate: security.client_certificate.as_ref().map(to_tls_pair),
        forbids_common_name: false,
        trusted_ca: security.trusted_ca.clone(),
        client_cert_auth: security.client_cert_auth,
        client_cert_optional: security.client_cert_optional,
        revoked: security.crl.clone(),
        allowed: match (&security.allowed_cns, &security.allowed_hostnames) {
            (names, _) if !names.is_empty() => Allowed::CommonNames(names.clone()),
            (_, names) if !names.is_empty() => Allowed::Hostnames(names.clone()),
            _ => Allowed::All,
        },
        // Each member makes its own self-signed certificate, so no CA could verify it.
        insecure_skip_verify: security.auto_tls,
        expected_name: peer_name,
        min_version: if tls_flags.min_is_tls13 {
            Version::Tls13
        } else {
            Version::default()
        },
        max_version: tls_flags.max_is_tls12.then_some(Version::Tls12),
        cipher_suites: tls_flags.cipher_suites.clone(),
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
