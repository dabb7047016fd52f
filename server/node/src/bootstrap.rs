//! Finds the initial membership of a member without data, for a new cluster or an existing one.

use std::{
    collections::BTreeSet,
    slice,
    time::{Duration, Instant},
};

use anyhow::{Context, bail, ensure};
use config::{Config, Discovery};
use futures::{StreamExt, stream::FuturesUnordered};
use state::{Member, ids, version};
use tokio::time::{sleep, timeout};
use wal::Metadata;

use super::takeover::UPGRADE_OR_MOVE_ADVICE;
use crate::discover;

/// How long a joining member retries until the cluster lists it.
const JOIN_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Timeout for asking a peer whether this member was already bootstrapped, as in etcd.
const BOOTSTRAP_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// The initial members, and the IDs of this member and its cluster.
pub(super) struct InitialCluster {
    /// The members of the new cluster, or the current members when joining.
    pub members: Vec<Member>,
    /// This member's ID.
    pub member_id: u64,
    /// The cluster ID.
    pub cluster_id: u64,
}

/// A joining member got no response from any existing member.
#[derive(Debug, thiserror::Error)]
#[error(
    "could not ask the existing cluster for its members; does --initial-cluster name one that \
     runs?"
)]
pub(crate) struct ClusterUnreachable;

impl InitialCluster {
    /// Finds the initial membership.
    ///
    /// # Errors
    /// The member cannot bootstrap or join. Most messages are etcd's.
    pub async fn find(config: &Config, client: &peer::Client) -> anyhow::Result<Self> {
        let mut config = config.clone();
        if let Some(Discovery::Srv(srv)) = config.discovery.clone()
            && config.initial_cluster.is_empty()
        {
            // SRV discovery was skipped at startup because a WAL exists. That WAL is empty after a crash, so run it
            // now.
            discover::discover_by_srv(&mut config, &srv).await?;
        }
        discover::check_bootstrap(&config).await?;

        if !config.join {
            Self::from_config(&config)
                .refuse_if_bootstrapped(&config, client)
                .await?;
        }

        match (config.join, config.discovery.clone()) {
            (true, Some(Discovery::Registry(_))) => {
                bail!("discovery URL should not be set when joining existing initial cluster")
            }
            (true, _) => Self::join(&config, client).await,
            (false, Some(Discovery::Registry(registry))) => {
                let own_id = Self::from_config(&config).member_id;
                discover::discover_by_registry(&mut config, &registry, own_id).await?;
                let cluster = Self::from_config(&config);
                ensure!(
                    cluster.member_id == own_id,
                    "the members that discovery found have no member {} with the URLs {}: do two \
                     members have one name?",
                    config.name,
                    config.advertise_peer.join(",")
                );
                Ok(cluster)
            }
            (false, _) => Ok(Self::from_config(&config)),
        }
    }

    /// The members that the flags list.
    pub fn from_config(config: &Config) -> Self {
        let member_with_urls = |urls: &BTreeSet<String>| {
            let peer_urls: Vec<String> = urls.iter().cloned().collect();
            Member {
                // Only the ID of a member that is added later includes a time.
                id: ids::member_id(&peer_urls, &config.cluster_token, None),
                peer_urls,
                ..Member::default()
            }
        };
        let own_member = config
            .initial_cluster
            .get(&config.name)
            .map(member_with_urls);
        let members: Vec<Member> = config
            .initial_cluster
            .iter()
            .map(|(name, urls)| Member {
                name: name.clone(),
                ..member_with_urls(urls)
            })
            .collect();
        let ids: Vec<u64> = members.iter().map(|member| member.id).collect();
        Self {
            member_id: own_member.map_or(0, |own_member| own_member.id),
            cluster_id: ids::cluster_id(&ids),
            members,
        }
    }

    /// Refuses to bootstrap if the cluster already had this member. A member that lost its data would vote again
    /// without knowing what it acknowledged. As in etcd, the first peer that responds decides.
    async fn refuse_if_bootstrapped(
        &self,
        config: &Config,
        client: &peer::Client,
    ) -> anyhow::Result<()> {
        for url in other_peer_urls(config) {
            let response = timeout(
                BOOTSTRAP_CHECK_TIMEOUT,
                client.members(slice::from_ref(&url)),
            )
            .await;
            let Ok(Ok((_cluster_id, members))) = response else {
                continue;
            };
            refuse_pre_3_6_peer(client, slice::from_ref(&url)).await?;
            let own_member = members.iter().find(|member| member.id == self.member_id);
            // A member publishes its client URLs when it first starts, so they show that it has run before.
            ensure!(
                own_member.is_none_or(|own_member| own_member.client_urls.is_empty()),
                "member {:x} has already been bootstrapped, and its data are not in {}: put them \
                 back, or remove the member from the cluster, add it again, and start it with \
                 --initial-cluster-state=existing",
                self.member_id,
                config.data_dir.display()
            );
            break;
        }
        Ok(())
    }

    /// Asks the existing members for this member's ID. They assigned it when the member was added.
    pub async fn join(config: &Config, client: &peer::Client) -> anyhow::Result<Self> {
        let urls = other_peer_urls(config);
        let own_peer_urls: Vec<String> = config
            .initial_cluster
            .get(&config.name)
            .into_iter()
            .flatten()
            .cloned()
            .collect();

        let began = Instant::now();
        loop {
            let (cluster_id, members) = client
                .members(&urls)
                .await
                .map_err(anyhow::Error::msg)
                .context(ClusterUnreachable)?;
            if let Some(member_id) = find_member(&members, &own_peer_urls).await {
                check_cluster_version(client, &urls, &members, member_id).await?;
                return Ok(Self {
                    member_id,
                    cluster_id,
                    members,
                });
            }
            // The responding member may not have applied the addition yet.
            ensure!(
                began.elapsed() < JOIN_TIMEOUT,
                "the existing cluster has no member with the peer URLs {}; add it first, with \
                 'cairn member add'",
                own_peer_urls.join(",")
            );
            sleep(RETRY_DELAY).await;
        }
    }

    /// The WAL metadata: member ID and cluster ID.
    pub fn metadata(&self) -> Metadata {
        Metadata {
            node_id: self.member_id,
            cluster_id: self.cluster_id,
        }
    }
}

/// The peer URLs of the others in `--initial-cluster`.
fn other_peer_urls(config: &Config) -> Vec<String> {
    config
        .initial_cluster
        .iter()
        .filter(|(name, _)| **name != config.name)
        .flat_map(|(_, urls)| urls.iter().cloned())
        .collect()
}

/// The ID of the member with these peer URLs, which must be sorted, or with URLs that resolve to the same addresses.
/// It may have been added by IP address and be listed by name.
async fn find_member(members: &[Member], urls: &[String]) -> Option<u64> {
    let has_same_urls = |member: &&Member| {
        let sorted_urls: BTreeSet<&String> = member.peer_urls.iter().collect();
        sorted_urls.into_iter().eq(urls)
    };
    if let Some(member) = members.iter().find(has_same_urls) {
        return Some(member.id);
    }
    let addresses = discovery::resolve_urls(urls.iter()).await?;
    for member in members {
        let member_addresses = discovery::resolve_urls(member.peer_urls.iter()).await;
        if member_addresses.as_ref() == Some(&addresses) {
            return Some(member.id);
        }
    }
    None
}

/// Refuses a cluster of a newer release. This server could fail on one of its entries, and again at every restart. As
/// in etcd, a cluster without a version yet is accepted. Also refuses a cluster with a member that is too old.
async fn check_cluster_version(
    client: &peer::Client,
    urls: &[String],
    members: &[Member],
    own_id: u64,
) -> anyhow::Result<()> {
    let cluster_version = client.cluster_version(urls).await;
    // A low cluster version does not prove that a member is old: a restored cluster keeps the version of its snapshot
    // until all members have reported theirs. So ask each member.
    if cluster_version.is_none_or(|cluster_version| cluster_version < version::MIN_CLUSTER) {
        refuse_pre_3_6_peers(client, members.iter(), own_id)
            .await
            .context(
                "could not join the cluster; remove this member from it with 'cairn member remove'",
            )?;
    }

    let Some(newer) =
        cluster_version.filter(|cluster_version| *cluster_version > version::SERVER.release())
    else {
        return Ok(());
    };
    bail!(
        "incompatible with current running cluster: its version is {}, this server is of {}; \
         join with a newer one, or let the cluster go down first, with 'etcdctl downgrade enable'",
        newer.major_minor(),
        version::SERVER.major_minor()
    )
}

/// Like [`refuse_pre_3_6_peers`], but accepts members that do not answer within a short timeout, since they may still
/// be starting. If one of them turns out to be too old, the transport refuses it.
pub(super) async fn refuse_pre_3_6_peers_at_start(
    client: &peer::Client,
    members: impl Iterator<Item = &Member>,
    own_id: u64,
) -> anyhow::Result<()> {
    let response = timeout(
        BOOTSTRAP_CHECK_TIMEOUT,
        refuse_pre_3_6_peers(client, members, own_id),
    );
    response.await.unwrap_or(Ok(()))
}

/// Refuses a cluster in which another member answers as an etcd before 3.6.
async fn refuse_pre_3_6_peers(
    client: &peer::Client,
    members: impl Iterator<Item = &Member>,
    own_id: u64,
) -> anyhow::Result<()> {
    let mut checks = FuturesUnordered::new();
    for member in members {
        if member.id != own_id {
            checks.push(refuse_pre_3_6_peer(client, &member.peer_urls));
        }
    }
    while let Some(check) = checks.next().await {
        check?;
    }
    Ok(())
}

/// Fails if the member at `urls` runs an etcd that is too old. A member that does not respond is accepted.
async fn refuse_pre_3_6_peer(client: &peer::Client, urls: &[String]) -> anyhow::Result<()> {
    match client.version(urls).await {
        Some(old) if old < version::MIN_CLUSTER => bail!(
            "the member at {} runs etcd {old}, and Cairn forms a cluster only with etcd {} or later. {UPGRADE_OR_MOVE_ADVICE}",
            urls.join(","),
            version::MIN_CLUSTER.major_minor()
        ),
        _ => Ok(()),
    }
}
