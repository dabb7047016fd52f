//! Finds members by DNS SRV records, for the gateway and the gRPC proxy.

use std::{path::Path, time::Duration};

use address::resolve;
use discovery::{Clients, Resolver};
use tls::Tls;
use tokio::{net::TcpStream, time::timeout};
use tracing::{info, warn};

/// Connect timeout for validating a discovered endpoint, as in etcd.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The SRV records to look up, and how to validate them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SrvQuery<'a> {
    /// The domain.
    pub domain: &'a str,
    /// The suffix of the service name.
    pub service_name: &'a str,
    /// Whether to accept members without TLS, and to skip the connection test.
    pub insecure: bool,
    /// The CAs of members.
    pub trusted_ca: Option<&'a Path>,
}

impl SrvQuery<'_> {
    /// Looks up the members. Unless `insecure` is set, keeps only those that use TLS and are reachable.
    pub async fn lookup_members(&self) -> anyhow::Result<Clients> {
        let domain = self.domain;
        let resolver = Resolver::from_system()?;
        let discovered = resolver.lookup_endpoints(domain, self.service_name).await?;
        let endpoints = discovered.urls();
        info!(
            "srv-server" = domain,
            ?endpoints,
            "discovered cluster from SRV"
        );
        if self.insecure {
            return Ok(discovered);
        }

        info!(
            "srv-server" = domain,
            ?endpoints,
            "validating discovered SRV endpoints"
        );
        let (valid, problems) = validate(discovered, self.trusted_ca).await;
        let endpoints = valid.urls();
        if problems.is_empty() {
            info!(
                "srv-server" = domain,
                ?endpoints,
                "using validated discovered SRV endpoints"
            )
        } else {
            warn!(
                "srv-server" = domain,
                ?endpoints,
                error = problems.join(","),
                "failed to validate discovered endpoints"
            )
        }
        Ok(valid)
    }
}

/// Returns the reachable `https` endpoints, and a message for every rejected endpoint. As in etcd, only the TCP
/// connection is tested. Clients verify the certificate themselves, because their connections are passed through.
async fn validate(discovered: Clients, trusted_ca: Option<&Path>) -> (Clients, Vec<String>) {
    // The connection test below uses no TLS, so the CA file is loaded only to report an unusable one.
    if let Some(ca) = trusted_ca {
        let options = tls::Options {
            trusted_ca: Some(ca.to_owned()),
            ..tls::Options::default()
        };
        if let Err(error) = Tls::load("gateway", options) {
            return (Clients::default(), vec![error.to_string()]);
        }
    }

    let mut valid = Clients::default();
    let mut problems = Vec::new();
    for (url, (record, scheme)) in discovered.urls().into_iter().zip(discovered.0) {
        if scheme != "https" {
            problems.push(format!("{url:?} is insecure"));
            continue;
        }
        let dial = async {
            let addresses = resolve(&record.target, record.port).await?;
            TcpStream::connect(addresses.as_slice()).await
        };
        match timeout(CONNECT_TIMEOUT, dial).await {
            Ok(Ok(_)) => valid.0.push((record, scheme)),
            Ok(Err(error)) => problems.push(format!("{url:?} failed to dial ({error})")),
            Err(_) => problems.push(format!("{url:?} failed to dial (i/o timeout)")),
        }
    }
    (valid, problems)
}
