//! Keeps a cut-over from opening the source's keys to clients that the source refuses.

use anyhow::{bail, ensure};
use config::is_secure;

use crate::{Follower, Voter};

const REMEDY: &str = "If you want that, start the followers with --cairn-allow-weaker-tls";

impl Follower {
    /// Fails if this member would serve without the TLS or the client certificates that the source demands.
    pub(crate) async fn check_protection(&self, source: &Voter) -> anyhow::Result<()> {
        let config = &self.config;
        if config.allows_weaker_tls {
            return Ok(());
        }
        // The follower may copy from a port on localhost, while the clients use TLS.
        let is_secure_url = |url: String| url.starts_with("https://");
        if !source.member.uses_tls() && !source.advertised_urls().await?.any(is_secure_url) {
            return Ok(());
        }

        // The permissions of its file protect a unix socket.
        let listeners = config.listen_client.iter();
        let mut listeners = listeners.chain(&config.listen_client_http);
        let plain = listeners.find(|url| !is_secure(url) && url.socket_path().is_none());
        let mut advertised = config.advertise_client.iter().map(String::as_str);
        let plain = plain
            .map(|url| url.as_str())
            .or_else(|| advertised.find(|url| url.starts_with("http://")));
        if let Some(url) = plain {
            bail!(
                "etcd has TLS, and this member would serve plain HTTP at {url}. Write https:// in its \
                 --listen-client-urls and --advertise-client-urls, and give it a certificate. {REMEDY}"
            );
        }

        let tls = &config.client_tls;
        if (tls.client_cert_auth || tls.trusted_ca.is_some()) && !tls.client_cert_optional {
            return Ok(());
        }
        ensure!(
            source.member.uses_tls(),
            "etcd may demand client certificates, and this member does not. Give it --client-cert-auth and \
             --trusted-ca-file, or a URL of etcd with TLS in --cairn-follow. {REMEDY}"
        );
        // The follower may have a certificate that the source does not ask for.
        let Some(stranger) = &self.without_certificate else {
            return Ok(());
        };
        if let Err(refusal) = stranger.page(&source.member, "/version", None).await {
            // A member that has just gone down refuses every client.
            source.client.page(&source.member, "/version", None).await?;
            bail!(
                "etcd refuses TLS clients without a certificate ({refusal}), and this member would serve them. Give it \
                 --client-cert-auth and --trusted-ca-file, without --cairn-client-cert-optional. {REMEDY}"
            );
        }
        Ok(())
    }
}
