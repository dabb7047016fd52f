//! Founding members that the flags do not list: from SRV records, or from keys in another cluster.

use address::resolve;
use anyhow::{Context, ensure};
use config::{Config, Discovery, Registry, Srv};
use discovery::Resolver;
use std::time::Duration;
use tls::{Called, Pair, ServerName, Tls};
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use crate::node::has_data;

/// How long names of members may be unknown, as when those are started together with their records.
const NAMES: Duration = Duration::from_secs(30);
const LOOK_AGAIN: Duration = Duration::from_secs(1);

/// Finds out who founds the cluster, when records say it and this member has no data yet. Returns
/// which name the certificates of other members must be good for.
pub(crate) async fn begin(config: &mut Config) -> anyhow::Result<Called> {
    let Some(Discovery::Srv(srv)) = config.discovery.clone() else {
        return Ok(Called::Host);
    };
    let domain = || {
        let domain = srv.domain.trim_end_matches('.').to_owned();
        let name = ServerName::try_from(domain.clone());
        name.with_context(|| format!("--discovery-srv={domain} is no domain"))
    };
    let trusts_system = config.peer_tls.trusted_ca.is_none();
    if has_data(config)? {
        // Who is in the cluster is known by now. etcd takes the names by which members are called
        // then, which leaves out those whose certificates were made for the first start.
        return Ok(if trusts_system {
            Called::Either(domain()?)
        } else {
            Called::Host
        });
    }
    let secure = records(config, &srv).await?;
    Ok(if secure && trusts_system {
        Called::Only(domain()?)
    } else {
        Called::Host
    })
}

/// Takes the founding members from records; returns whether some of them speak TLS.
pub(crate) async fn records(config: &mut Config, srv: &Srv) -> anyhow::Result<bool> {
    let resolver = Resolver::system()?;
    let found = resolver.servers(
        &srv.domain,
        &srv.service_name,
        &config.name,
        &config.advertise_peer,
    );
    let found = found.await.context("error setting up initial cluster")?;
    if let Some(error) = &found.missing {
        warn!(%error, "failed to resolve during SRV discovery");
    }
    for node in found.cluster.split(',') {
        info!(node, "got bootstrap from DNS for etcd-server");
    }
    config.discovered(&found.cluster)?;
    ensure!(
        config.initial_cluster.contains_key(&config.name),
        "error setting up initial cluster: cannot find local etcd member {:?} in SRV records: none \
         leads to an address of {}",
        config.name,
        config.advertise_peer.join(",")
    );
    Ok(found.secure)
}

/// Takes the founding members from keys in another cluster, after this one, under its ID, was added
/// there and enough others are.
pub(crate) async fn registry(
    config: &mut Config,
    registry: &Registry,
    member_id: u64,
) -> anyhow::Result<()> {
    info!("Bootstrapping cluster using v3 discovery.");
    let pairs: Vec<String> = config
        .advertise_peer
        .iter()
        .map(|url| format!("{}={url}", config.name))
        .collect();
    let options = options(registry).map_err(|error| failed(&error))?;
    let joined = discovery::join(&options, member_id, &pairs.join(",")).await;
    if joined == Err(discovery::Error::Full) {
        warn!(
            "discovery-token" = registry.token,
            "discovery-endpoints" = ?registry.endpoints,
            "failed to bootstrap; discovery token was already used"
        );
        warn!("do not reuse discovery token; generate a new one to bootstrap a cluster");
    }
    let cluster = joined.map_err(|error| failed(&error))?;
    config
        .discovered(&cluster)
        .map_err(|_| failed(&"discovery: invalid peer URL"))?;
    ensure!(
        !config.has_duplicate_url(),
        "discovery cluster {cluster} has duplicate url"
    );
    Ok(())
}

fn failed(why: &dyn std::fmt::Display) -> anyhow::Error {
    anyhow::anyhow!("failed to join discovery cluster ({why})")
}

fn options(registry: &Registry) -> Result<discovery::Options, tls::Error> {
    let certificate = registry.certificate.as_ref().map(|pair| Pair {
        certificate: pair.certificate.clone(),
        key: pair.key.clone(),
    });
    let secure = certificate.is_some()
        || registry.ca.is_some()
        || registry.insecure_skip_verify
        || !registry.insecure_transport;
    let tls = Tls::load(
        "discovery",
        tls::Options {
            client_certificate: certificate,
            trusted_ca: registry.ca.clone(),
            self_made: registry.insecure_skip_verify,
            ..tls::Options::default()
        },
    )?;
    Ok(discovery::Options {
        token: registry.token.clone(),
        endpoints: registry.endpoints.clone(),
        secure,
        dial_timeout: registry.dial_timeout,
        request_timeout: registry.request_timeout,
        keepalive_time: registry.keepalive_time,
        keepalive_timeout: registry.keepalive_timeout,
        tls,
        user: registry.user.clone(),
        password: registry.password.0.clone(),
    })
}

/// Checks that this member is one of those that `--initial-cluster` lists; when they found the cluster
/// also that it tells others the URLs that stand there. As in etcd URLs that lead to one place count as
/// one.
pub(crate) async fn check_founding(config: &Config) -> anyhow::Result<()> {
    let own = config.listed()?;
    if !config.join
        && let Err(error) = config.check_founding()
    {
        let until = Instant::now() + NAMES;
        loop {
            let listed = places(own.iter()).await;
            let advertised = places(config.advertise_peer.iter()).await;
            match (listed, advertised) {
                (Some(listed), Some(advertised)) if listed == advertised => break,
                (Some(_), Some(_)) => return Err(error.into()),
                _ if Instant::now() >= until => return Err(error.into()),
                _ => warn!(
                    listed = ?own,
                    advertised = ?config.advertise_peer,
                    "failed to resolve URL Host; trying again"
                ),
            }
            sleep(LOOK_AGAIN).await;
        }
    }
    ensure!(
        !config.has_duplicate_url(),
        "initial cluster {:?} has duplicate url",
        config.initial_cluster
    );
    Ok(())
}

/// Scheme and place of each URL, in order; `None` when a name is not known. A place is an address with its port, or
/// the path of a unix socket.
pub(crate) async fn places(urls: impl Iterator<Item = &String>) -> Option<Vec<(String, String)>> {
    let mut found = Vec::new();
    for url in urls {
        let url = config::Url::parse(url).ok()?;
        let place = match url.socket_path() {
            Some(path) => path,
            None => {
                let all = resolve(url.host_str()?, url.port_or_known_default()?)
                    .await
                    .ok()?;
                let v4 = all.iter().find(|address| address.is_ipv4());
                v4.or(all.first())?.to_string()
            }
        };
        found.push((url.scheme().to_owned(), place));
    }
    found.sort();
    Some(found)
}
