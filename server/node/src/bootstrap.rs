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

use super::takeover::UPGRADE_OR_MOVE;
use crate::discover;

/// How long a joining member retries until the cluster lists it.
const JOIN_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Timeout for asking a peer whether this member was already bootstrapped, as in etcd.
const BOOTSTRAP_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// The initial members, and the IDs derived from them.
pub(super) struct InitialCluster {
    /// The members of the new cluster, or the current members when joining.
    pub members: Vec<Member>,
    /// This member's ID.
    pub member_id: u64,
    /// The cluster ID.
    pub cluster_id: u64,
}

/// No member of the cluster to join responds.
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
            // Discovery was skipped because a WAL exists. The member crashed before its first entry.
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
                let own = Self::from_config(&config).member_id;
                discover::discover_by_registry(&mut config, &registry, own).await?;
                let cluster = Self::from_config(&config);
                ensure!(
                    cluster.member_id == own,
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
        let member = |urls: &BTreeSet<String>| {
            let peer_urls: Vec<String> = urls.iter().cloned().collect();
            Member {
                id: ids::member_id(&peer_urls, &config.cluster_token, None),
                peer_urls,
                ..Member::default()
            }
        };
        let own = config.initial_cluster.get(&config.name).map(member);
        let members: Vec<Member> = config
            .initial_cluster
            .iter()
            .map(|(name, urls)| Member {
                name: name.clone(),
                ..member(urls)
            })
            .collect();
        let ids: Vec<u64> = members.iter().map(|member| member.id).collect();
        Self {
            member_id: own.map_or(0, |own| own.id),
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
            let Ok(Ok((_, members))) = response else {
                continue;
            };
            refuse_old_peer(client, slice::from_ref(&url)).await?;
            let own = members.iter().find(|member| member.id == self.member_id);
            ensure!(
                own.is_none_or(|own| own.client_urls.is_empty()),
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

    /// Gets this member's ID from the existing members. It was added under an ID that only they know.
    pub async fn join(config: &Config, client: &peer::Client) -> anyhow::Result<Self> {
        let urls = other_peer_urls(config);
        let listed: Vec<String> = config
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
            if let Some(member_id) = find_member(&members, &listed).await {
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
                 'etcdctl member add'",
                listed.join(",")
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

/// The ID of the member with these peer URLs, or with URLs that resolve to the same addresses. It may have been added
/// by IP address and be listed by name.
async fn find_member(members: &[Member], urls: &[String]) -> Option<u64> {
    let is_listed = |member: &&Member| {
        let theirs: BTreeSet<&String> = member.peer_urls.iter().collect();
        theirs.into_iter().eq(urls)
    };
    if let Some(own) = members.iter().find(is_listed) {
        return Some(own.id);
    }
    let addresses = discovery::resolve_urls(urls.iter()).await?;
    for member in members {
        if discovery::resolve_urls(member.peer_urls.iter())
            .await
            .as_ref()
            == Some(&addresses)
        {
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
    own: u64,
) -> anyhow::Result<()> {
    let cluster = client.cluster_version(urls).await;
    // A low version is no proof: a restored cluster keeps that of its snapshot until all members have answered.
    if cluster.is_none_or(|cluster| cluster < version::MIN_CLUSTER) {
        refuse_old_peers(client, members.iter(), own).await.context(
            "could not join the cluster; remove this member from it with 'etcdctl member remove'",
        )?;
    }

    let Some(newer) = cluster.filter(|cluster| *cluster > version::SERVER.release()) else {
        return Ok(());
    };
    bail!(
        "incompatible with current running cluster: its version is {}, this server is of {}; \
         join with a newer one, or let the cluster go down first, with 'etcdctl downgrade enable'",
        newer.major_minor(),
        version::SERVER.major_minor()
    )
}

/// Like [`refuse_old_peers`], without waiting for members that are starting too. The transport refuses an old member
/// that answers later.
pub(super) async fn refuse_old_peers_at_start(
    client: &peer::Client,
    members: impl Iterator<Item = &Member>,
    own: u64,
) -> anyhow::Result<()> {
    let response = timeout(
        BOOTSTRAP_CHECK_TIMEOUT,
        refuse_old_peers(client, members, own),
    );
    response.await.unwrap_or(Ok(()))
}

/// Refuses a cluster in which another member answers as an etcd before 3.6.
async fn refuse_old_peers(
    client: &peer::Client,
    members: impl Iterator<Item = &Member>,
    own: u64,
) -> anyhow::Result<()> {
    let mut answers = FuturesUnordered::new();
    for member in members {
        if member.id != own {
            answers.push(refuse_old_peer(client, &member.peer_urls));
        }
    }
    while let Some(answer) = answers.next().await {
        answer?;
    }
    Ok(())
}

async fn refuse_old_peer(client: &peer::Client, urls: &[String]) -> anyhow::Result<()> {
    match client.version(urls).await {
        Some(old) if old < version::MIN_CLUSTER => bail!(
            "the member at {} runs etcd {old}, and Cairn forms a cluster only with etcd {} or later. {UPGRADE_OR_MOVE}",
            urls.join(","),
            version::MIN_CLUSTER.major_minor()
        ),
        _ => Ok(()),
    }
}
