//! etcd's v3 discovery. The initial members register in another cluster, and wait until the configured size is reached.
//! The first to register form the cluster.

use std::{sync::Arc, time::Duration};

use proto::{etcdserverpb::RangeResponse, mvccpb::KeyValue};
use tls::Tls;
use tokio::time::sleep;
use tracing::{error, info, warn};

use crate::client::Client;

/// The prefix of each token's keys.
const PREFIX: &str = "/_etcd/registry";
/// The backoff doubles with each retry, up to 2^8 seconds.
const MAX_BACKOFF_EXPONENT: u32 = 8;
/// The delay before a broken watch is retried.
const WATCH_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Why discovery failed, with etcd's texts.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The size key does not hold a number.
    #[error("discovery: size key is bad")]
    BadSize,
    /// The size key does not exist.
    #[error("discovery: size key not found")]
    NoSize,
    /// Enough other members registered first.
    #[error("discovery: cluster is full")]
    Full,
    /// The discovery cluster cannot be used.
    #[error("{0}")]
    Client(String),
}

/// The settings of v3 discovery.
#[derive(Clone, Debug)]
pub struct Options {
    /// The discovery token, which identifies this cluster's keys.
    pub token: String,
    /// Endpoints of the discovery cluster: `host:port` with an optional http:// or https://. At least one.
    pub endpoints: Vec<String>,
    /// Whether endpoints without a scheme use TLS.
    pub secure: bool,
    /// The timeout for connecting, and for authenticating.
    pub dial_timeout: Duration,
    /// The timeout for a request.
    pub request_timeout: Duration,
    /// Idle time before a keepalive ping; at least 10 s.
    pub keepalive_time: Duration,
    /// The keepalive response timeout.
    pub keepalive_timeout: Duration,
    /// The TLS configuration.
    pub tls: Arc<Tls>,
    /// The user to authenticate as; none if this or the password is empty.
    pub user: String,
    /// The user's password.
    pub password: String,
}

/// Registers `own_entry`, this member's `name=URL` part of `--initial-cluster`, under its ID. Then waits without a
/// timeout until there are enough members. Returns their entries in order of registration, as a value for
/// `--initial-cluster` that the caller must validate.
///
/// # Errors
/// The new cluster is already full or has no configured size, or the discovery cluster rejects this user.
pub async fn join(options: &Options, member_id: u64, own_entry: &str) -> Result<String, Error> {
    let mut registry = Registry {
        client: Client::new(options).await?,
        endpoints: options.endpoints.join(","),
        prefix: clean_path(&format!("{PREFIX}/{}", options.token)),
        token: options.token.clone(),
        own_key: String::new(),
        retries: 0,
    };
    registry.own_key = format!("{}/{member_id:x}", registry.members_prefix());
    let joined = registry.join(own_entry).await;
    let token = &registry.token;
    let endpoints = &registry.endpoints;
    match &joined {
        Ok(cluster) => info!(
            "discovery-token" = token,
            "discovery-endpoints" = endpoints,
            cluster,
            "discovery joined cluster successfully"
        ),
        Err(error) => error!(
            "discovery-token" = token,
            "discovery-endpoints" = endpoints,
            %error,
            "discovery failed to join cluster"
        ),
    }
    joined
}

/// This member's session with the discovery cluster.
struct Registry {
    client: Client,
    /// The discovery endpoints, joined by commas for log lines.
    endpoints: String,
    /// The prefix of all keys of this discovery token.
    prefix: String,
    token: String,
    /// The key under which this member registers.
    own_key: String,
    /// The number of consecutive failures, which determines the backoff.
    retries: u32,
}

/// A member that has registered in the discovery cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
struct DiscoveredMember {
    key: String,
    /// The member's part of `--initial-cluster`, such as `a=http://a:2380`.
    name_and_url: String,
    create_revision: i64,
}

/// The content of the registry, as last read.
#[derive(Debug)]
struct RegistryState {
    /// The configured number of initial members.
    cluster_size: usize,
    /// The registered members, in order of registration.
    members: Vec<DiscoveredMember>,
    /// The revision of the last full read. A watch for further members starts after it.
    revision: i64,
}

impl Registry {
    fn members_prefix(&self) -> String {
        format!("{}/members", self.prefix)
    }

    async fn join(&mut self, own_entry: &str) -> Result<String, Error> {
        // Read before registering, so that a member does not register in a cluster that is already full.
        self.read_state_unless_full().await?;
        self.register(own_entry).await;
        let mut state = self.read_state_unless_full().await?;
        while state.members.len() < state.cluster_size {
            self.wait_for_members(&mut state).await;
        }
        state.members.truncate(state.cluster_size);
        let entries: Vec<String> = state
            .members
            .into_iter()
            .map(|discovered| discovered.name_and_url)
            .collect();
        Ok(entries.join(","))
    }

    /// Reads the registry, and fails if the cluster is full without this member.
    async fn read_state_unless_full(&mut self) -> Result<RegistryState, Error> {
        loop {
            let Some(cluster_size) = self.read_size().await? else {
                self.back_off("cluster status check").await;
                continue;
            };
            let Some((members, revision)) = self.read_members().await else {
                self.back_off("cluster status check").await;
                continue;
            };
            self.retries = 0;
            // The first members to register form the cluster. If this member is not registered, it would come last.
            let own_position = members.iter().position(|member| member.key == self.own_key);
            if own_position.unwrap_or(members.len()) >= cluster_size {
                return Err(Error::Full);
            }
            return Ok(RegistryState {
                cluster_size,
                members,
                revision,
            });
        }
    }

    /// The configured cluster size; `None` if no endpoint responds.
    async fn read_size(&mut self) -> Result<Option<usize>, Error> {
        let key = format!("{}/_config/size", self.prefix);
        let no_range_end: &[u8] = &[];
        let response = match self.client.get(&key, no_range_end).await {
            Ok(response) => response,
            Err(status) => {
                warn!(
                    "discovery-token" = self.token,
                    "discovery-endpoints" = self.endpoints,
                    "clusterSizeKey" = key,
                    error = status.message(),
                    "failed to get cluster size from discovery service"
                );
                return Ok(None);
            }
        };
        let size_kv = response.kvs.first().ok_or(Error::NoSize)?;
        parse_cluster_size(&size_kv.value).map(Some)
    }

    /// The members in order of registration, and the revision of the read; `None` if no endpoint responds.
    async fn read_members(&mut self) -> Option<(Vec<DiscoveredMember>, i64)> {
        let prefix = self.members_prefix();
        match self
            .client
            .get(&prefix, &proto::keys::range_end(prefix.as_bytes()))
            .await
        {
            Ok(RangeResponse { header, kvs, .. }) => {
                let mut members = Vec::new();
                for kv in kvs {
                    self.add_member_and_log(&mut members, &kv);
                }
                Some((members, header.unwrap_or_default().revision))
            }
            Err(status) => {
                warn!(
                    "discovery-token" = self.token,
                    "discovery-endpoints" = self.endpoints,
                    "membersKeyPrefix" = prefix,
                    error = status.message(),
                    "failed to get cluster members from discovery service"
                );
                None
            }
        }
    }

    /// Adds the member that `kv` registers to `members`. An invalid or duplicate entry is only logged.
    fn add_member_and_log(&self, members: &mut Vec<DiscoveredMember>, kv: &KeyValue) {
        let trimmed_text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        let key = trimmed_text(&kv.key);
        let name_and_url = trimmed_text(&kv.value);
        let added = insert_member(members, &key, &name_and_url, kv.create_revision);
        let token = &self.token;
        let endpoints = &self.endpoints;
        match added {
            Ok(()) => info!(
                "discovery-token" = token,
                "discovery-endpoints" = endpoints,
                "memberKey" = key,
                "memberInfo" = name_and_url,
                "found peer from discovery service"
            ),
            Err(reason) => warn!(
                "discovery-token" = token,
                "discovery-endpoints" = endpoints,
                "memberKey" = key,
                "memberInfo" = name_and_url,
                "{reason}"
            ),
        }
    }

    /// Puts this member's key, and retries until that succeeds. The log messages are etcd's, word for word.
    async fn register(&mut self, own_entry: &str) {
        let key = self.own_key.clone();
        while let Err(status) = self.client.put(&key, own_entry).await {
            warn!(
                "discovery-token" = self.token,
                "discovery-endpoints" = self.endpoints,
                "memberKey" = key,
                error = status.message(),
                "failed to register members itself to the discovery service"
            );
            self.back_off("register member itself").await;
        }
        self.retries = 0;
        info!(
            "discovery-token" = self.token,
            "discovery-endpoints" = self.endpoints,
            "memberKey" = key,
            "memberInfo" = own_entry,
            "register member itself successfully"
        );
    }

    /// Waits for more members. Returns when there are enough, or after the watch broke and the registry was read again.
    async fn wait_for_members(&mut self, state: &mut RegistryState) {
        info!(
            "discovery-token" = self.token,
            "discovery-endpoints" = self.endpoints,
            "clusterSize" = state.cluster_size,
            "found-peers" = state.members.len(),
            "waiting for peers from discovery service"
        );

        let prefix = self.members_prefix();
        let watch_result = self
            .client
            .watch(
                &prefix,
                &proto::keys::range_end(prefix.as_bytes()),
                state.revision + 1,
            )
            .await;
        if let Ok(mut watch) = watch_result {
            while state.members.len() < state.cluster_size {
                let Ok(Some(response)) = watch.message().await else {
                    break;
                };
                if response.canceled {
                    break;
                }
                for event in response.events {
                    self.add_member_and_log(&mut state.members, &event.kv.unwrap_or_default());
                }
            }
        }

        if state.members.len() >= state.cluster_size {
            info!(
                "discovery-token" = self.token,
                "discovery-endpoints" = self.endpoints,
                "clusterSize" = state.cluster_size,
                "found-peers" = state.members.len(),
                "found all needed peers from discovery service"
            );
            return;
        }

        // The watch broke. Its next events may have been compacted by now, so read the whole list of members again.
        sleep(WATCH_RETRY_DELAY).await;
        if let Some((members, revision)) = self.read_members().await {
            state.members = members;
            state.revision = revision;
        }
    }

    async fn back_off(&mut self, failed_step: &str) {
        self.retries = self.retries.saturating_add(1);
        let wait = Duration::from_secs(1 << self.retries.min(MAX_BACKOFF_EXPONENT));
        warn!(
            "discovery-token" = self.token,
            "discovery-endpoints" = self.endpoints,
            reason = failed_step,
            backoff = ?wait,
            "retry connecting to discovery service"
        );
        sleep(wait).await;
    }
}

fn parse_cluster_size(text: &[u8]) -> Result<usize, Error> {
    let text = std::str::from_utf8(text).map_err(|_| Error::BadSize)?;
    let size = text.parse::<i64>().map_err(|_| Error::BadSize)?;
    usize::try_from(size)
        .ok()
        .filter(|&size| size > 0)
        .ok_or(Error::BadSize)
}

/// Inserts a member in order of create revision.
fn insert_member(
    members: &mut Vec<DiscoveredMember>,
    key: &str,
    name_and_url: &str,
    create_revision: i64,
) -> Result<(), &'static str> {
    if !name_and_url.contains('=') {
        return Err("invalid peer info returned from discovery service");
    }
    if members.iter().any(|existing| existing.key == key) {
        return Err("found duplicate peer from discovery service");
    }
    let index = members.partition_point(|existing| existing.create_revision <= create_revision);
    let key = key.to_owned();
    let name_and_url = name_and_url.to_owned();
    members.insert(
        index,
        DiscoveredMember {
            key,
            name_and_url,
            create_revision,
        },
    );
    Ok(())
}

/// Cleans a path as Go does, so that a token with slashes and dots gives the same keys as in etcd.
fn clean_path(path: &str) -> String {
    let mut parts: Vec<&str> = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => {
                parts.pop();
            }
            part => parts.push(part),
        }
    }
    format!("/{}", parts.join("/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_are_ordered_by_create_revision() {
        let mut members = Vec::new();
        // The last argument is the create revision, by which the members must be sorted.
        insert_member(&mut members, "k2", "b=http://b:1", 7).unwrap();
        insert_member(&mut members, "k1", "a=http://a:1", 9).unwrap();
        insert_member(&mut members, "k3", "c=http://c:1", 5).unwrap();
        assert_eq!(
            insert_member(&mut members, "k3", "c=http://c:1", 11),
            Err("found duplicate peer from discovery service")
        );
        assert_eq!(
            insert_member(&mut members, "k4", "", 12),
            Err("invalid peer info returned from discovery service")
        );
        let keys: Vec<&str> = members.iter().map(|member| member.key.as_str()).collect();
        assert_eq!(keys, ["k3", "k2", "k1"]);
    }

    #[test]
    fn size_must_be_positive_integer() {
        assert_eq!(parse_cluster_size(b"3"), Ok(3));
        for bad in [&b""[..], b"0", b"-1", b"x", b" 3", b"\xff"] {
            assert_eq!(parse_cluster_size(bad), Err(Error::BadSize), "{bad:?}");
        }
    }

    #[test]
    fn key_paths_are_cleaned_like_etcd() {
        assert_eq!(clean_path("/_etcd/registry/t"), "/_etcd/registry/t");
        assert_eq!(
            clean_path("/_etcd/registry//a/./b/../c"),
            "/_etcd/registry/a/c"
        );
    }
}
