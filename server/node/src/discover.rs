//! Discovers the initial cluster from SRV records, or from keys in another cluster (v3 discovery).

use std::time::Duration;

use anyhow::{Context, ensure};
use config::{Config, Discovery, Registry, Srv};
use datadir::has_data;
use discovery::{Resolver, resolve_urls};
use tls::{ExpectedName, Pair, ServerName, Tls};
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

/// How long to retry member names that do not resolve. DNS records may be created together with the members.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Runs SRV discovery if it is configured and this member has no data yet. Returns the name that peer certificates must
/// be valid for.
pub(crate) async fn discover_srv_and_peer_name(
    config: &mut Config,
) -> anyhow::Result<ExpectedName> {
    let Some(Discovery::Srv(srv)) = config.discovery.clone() else {
        return Ok(ExpectedName::Host);
    };
    let domain = || {
        let domain = srv.domain.trim_end_matches('.').to_owned();
        let name = ServerName::try_from(domain.clone());
        name.with_context(|| format!("--discovery-srv={domain} is no domain"))
    };
    // As in etcd, the SRV domain is expected in peer certificates only if no CA bundle is configured.
    let uses_system_roots = config.peer_tls.trusted_ca.is_none();
    if has_data(config)? {
        // The membership is already known, so no discovery runs. On a restart etcd accepts only certificates for the
        // hosts of the peer URLs, and rejects those for the SRV domain that the first start needed. Cairn accepts both.
        return Ok(if uses_system_roots {
            ExpectedName::Either(domain()?)
        } else {
            ExpectedName::Host
        });
    }
    let any_member_uses_tls = discover_by_srv(config, &srv).await?;
    Ok(if any_member_uses_tls && uses_system_roots {
        ExpectedName::Only(domain()?)
    } else {
        ExpectedName::Host
    })
}

/// Reads the initial cluster from SRV records. Returns whether any member uses TLS.
pub(crate) async fn discover_by_srv(config: &mut Config, srv: &Srv) -> anyhow::Result<bool> {
    let resolver = Resolver::from_system()?;
    let records = resolver
        .lookup_members(
            &srv.domain,
            &srv.service_name,
            &config.name,
            &config.advertise_peer,
        )
        .await
        .context("error setting up initial cluster")?;
    if let Some(error) = &records.missing {
        warn!(%error, "failed to resolve during SRV discovery");
    }
    for node in records.cluster.split(',') {
        info!(node, "got bootstrap from DNS for etcd-server");
    }
    config.discovered(&records.cluster)?;
    ensure!(
        config.initial_cluster.contains_key(&config.name),
        "error setting up initial cluster: cannot find local etcd member {:?} in SRV records: none \
         leads to an address of {}",
        config.name,
        config.advertise_peer.join(",")
    );
    Ok(records.secure)
}

/// Registers this member's ID in the discovery cluster, waits until enough members have registered, and reads the
/// initial cluster from there.
pub(crate) async fn discover_by_registry(
    config: &mut Config,
    registry: &Registry,
    member_id: u64,
) -> anyhow::Result<()> {
    info!("Bootstrapping cluster using v3 discovery.");
    let named_peer_urls: Vec<String> = config
        .advertise_peer
        .iter()
        .map(|url| format!("{}={url}", config.name))
        .collect();
    let options = discovery_options(registry).map_err(|error| discovery_error(&error))?;

    let join_result = discovery::join(&options, member_id, &named_peer_urls.join(",")).await;
    if join_result == Err(discovery::Error::Full) {
        warn!(
            "discovery-token" = registry.token,
            "discovery-endpoints" = ?registry.endpoints,
            "failed to bootstrap; discovery token was already used"
        );
        warn!("do not reuse discovery token; generate a new one to bootstrap a cluster");
    }

    let cluster = join_result.map_err(|error| discovery_error(&error))?;
    config
        .discovered(&cluster)
        .map_err(|_| discovery_error(&"discovery: invalid peer URL"))?;
    ensure!(
        !config.has_duplicate_url(),
        "discovery cluster {cluster} has duplicate url"
    );
    Ok(())
}

fn discovery_error(reason: &dyn std::fmt::Display) -> anyhow::Error {
    anyhow::anyhow!("failed to join discovery cluster ({reason})")
}

fn discovery_options(registry: &Registry) -> Result<discovery::Options, tls::Error> {
    let certificate = registry.certificate.as_ref().map(|pair| Pair {
        certificate: pair.certificate.clone(),
        key: pair.key.clone(),
    });
    let uses_tls = certificate.is_some()
        || registry.ca.is_some()
        || registry.insecure_skip_verify
        || !registry.insecure_transport;

    let tls = Tls::load(
        "discovery",
        tls::Options {
            client_certificate: certificate,
            trusted_ca: registry.ca.clone(),
            insecure_skip_verify: registry.insecure_skip_verify,
            ..tls::Options::default()
        },
    )?;

    Ok(discovery::Options {
        token: registry.token.clone(),
        endpoints: registry.endpoints.clone(),
        secure: uses_tls,
        dial_timeout: registry.dial_timeout,
        request_timeout: registry.request_timeout,
        keepalive_time: registry.keepalive_time,
        keepalive_timeout: registry.keepalive_timeout,
        tls,
        user: registry.user.clone(),
        password: registry.password.0.clone(),
    })
}

/// Checks that `--initial-cluster` lists this member. For a new cluster, also checks that the member advertises the
/// listed URLs. As in etcd, URLs that resolve to the same address are equal. No URL may be listed twice.
pub(crate) async fn check_bootstrap(config: &Config) -> anyhow::Result<()> {
    let listed_urls = config.listed()?;
    if !config.join
        && let Err(error) = config.check_bootstrap()
    {
        // The URLs differ as text. Compare their addresses, and retry while a name does not resolve.
        let deadline = Instant::now() + RESOLVE_TIMEOUT;
        loop {
            let listed = resolve_urls(listed_urls.iter()).await;
            let advertised = resolve_urls(config.advertise_peer.iter()).await;
            match (listed, advertised) {
                (Some(listed), Some(advertised)) if listed == advertised => break,
                (Some(_), Some(_)) => return Err(error.into()),
                _ if Instant::now() >= deadline => return Err(error.into()),
                _ => warn!(
                    listed = ?listed_urls,
                    advertised = ?config.advertise_peer,
                    "failed to resolve URL Host; trying again"
                ),
            }
            sleep(RETRY_DELAY).await;
        }
    }
    ensure!(
        !config.has_duplicate_url(),
        "initial cluster {:?} has duplicate url",
        config.initial_cluster
    );
    Ok(())
}
