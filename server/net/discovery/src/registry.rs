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

/// Registers `own_entry`, this member's part of `--initial-cluster`, under its ID. Then waits without a timeout until
/// there are enough members. Returns them unvalidated, in the notation of `--initial-cluster` and in order of
/// registration.
///
/// # Errors
/// The cluster is full or not configured, or the discovery cluster rejects this user.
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

struct Registry {
    client: Client,
    endpoints: String,
    prefix: String,
    token: String,
    own_key: String,
    retries: u32,
}

/// A member that was found.
#[derive(Clone, Debug, PartialEq, Eq)]
struct DiscoveredMember {
    key: String,
    /// Its part of `--initial-cluster`.
    member: String,
    create_revision: i64,
}

/// What is in the registry.
#[derive(Debug)]
struct RegistryState {
    size: usize,
    found: Vec<DiscoveredMember>,
    revision: i64,
}

impl Registry {
    fn members_prefix(&self) -> String {
        format!("{}/members", self.prefix)
    }

    async fn join(&mut self, own_entry: &str) -> Result<String, Error> {
        self.check().await?;
        self.register(own_entry).await;
        let mut state = self.check().await?;
        while state.found.len() < state.size {
            self.wait_for_members(&mut state).await;
        }
        state.found.truncate(state.size);
        let members: Vec<String> = state.found.into_iter().map(|found| found.member).collect();
        Ok(members.join(","))
    }

    /// Reads the registry, and fails if the cluster is full without this member.
    async fn check(&mut self) -> Result<RegistryState, Error> {
        loop {
            let Some(size) = self.read_size().await? else {
                self.back_off("cluster status check").await;
                continue;
            };
            let Some((found, revision)) = self.read_members().await else {
                self.back_off("cluster status check").await;
                continue;
            };
            self.retries = 0;
            let position = found.iter().position(|found| found.key == self.own_key);
            if position.unwrap_or(found.len()) >= size {
                return Err(Error::Full);
            }
            return Ok(RegistryState {
                size,
                found,
                revision,
            });
        }
    }

    /// The configured cluster size; `None` if no endpoint responds.
    async fn read_size(&mut self) -> Result<Option<usize>, Error> {
        let key = format!("{}/_config/size", self.prefix);
        let response = match self.client.get(&key, &[]).await {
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
        let size = response.kvs.first().ok_or(Error::NoSize)?;
        parse_size(&size.value).map(Some)
    }

    /// The registered members in order, and the revision of the read; `None` if no endpoint responds.
    async fn read_members(&mut self) -> Option<(Vec<DiscoveredMember>, i64)> {
        let prefix = self.members_prefix();
        match self
            .client
            .get(&prefix, &proto::keys::range_end(prefix.as_bytes()))
            .await
        {
            Ok(RangeResponse { header, kvs, .. }) => {
                let mut found = Vec::new();
                for kv in kvs {
                    self.add(&mut found, &kv);
                }
                Some((found, header.unwrap_or_default().revision))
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

    fn add(&self, found: &mut Vec<DiscoveredMember>, kv: &KeyValue) {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        let key = text(&kv.key);
        let member = text(&kv.value);
        let added = add(found, &key, &member, kv.create_revision);
        let token = &self.token;
        let endpoints = &self.endpoints;
        match added {
            Ok(()) => info!(
                "discovery-token" = token,
                "discovery-endpoints" = endpoints,
                "memberKey" = key,
                "memberInfo" = member,
                "found peer from discovery service"
            ),
            Err(reason) => warn!(
                "discovery-token" = token,
                "discovery-endpoints" = endpoints,
                "memberKey" = key,
                "memberInfo" = member,
                "{reason}"
            ),
        }
    }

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
            "clusterSize" = state.size,
            "found-peers" = state.found.len(),
            "waiting for peers from discovery service"
        );

        let prefix = self.members_prefix();
        let watched = self
            .client
            .watch(
                &prefix,
                &proto::keys::range_end(prefix.as_bytes()),
                state.revision + 1,
            )
            .await;
        if let Ok(mut watch) = watched {
            while state.found.len() < state.size {
                let Ok(Some(response)) = watch.events.message().await else {
                    break;
                };
                if response.canceled {
                    break;
                }
                for event in response.events {
                    self.add(&mut state.found, &event.kv.unwrap_or_default());
                }
            }
        }

        if state.found.len() >= state.size {
            info!(
                "discovery-token" = self.token,
                "discovery-endpoints" = self.endpoints,
                "clusterSize" = state.size,
                "found-peers" = state.found.len(),
                "found all needed peers from discovery service"
            );
            return;
        }

        // The watch's next events may be compacted by now, so read everything again.
        sleep(WATCH_RETRY_DELAY).await;
        if let Some((found, revision)) = self.read_members().await {
            state.found = found;
            state.revision = revision;
        }
    }

    async fn back_off(&mut self, step: &str) {
        self.retries = self.retries.saturating_add(1);
        let wait = Duration::from_secs(1 << self.retries.min(MAX_BACKOFF_EXPONENT));
        warn!(
            "discovery-token" = self.token,
            "discovery-endpoints" = self.endpoints,
            reason = step,
            backoff = ?wait,
            "retry connecting to discovery service"
        );
        sleep(wait).await;
    }
}

fn parse_size(text: &[u8]) -> Result<usize, Error> {
    let text = std::str::from_utf8(text).map_err(|_| Error::BadSize)?;
    let size = text.parse::<i64>().map_err(|_| Error::BadSize)?;
    usize::try_from(size)
        .ok()
        .filter(|&size| size > 0)
        .ok_or(Error::BadSize)
}

/// Inserts a member in order of create revision.
fn add(
    found: &mut Vec<DiscoveredMember>,
    key: &str,
    member: &str,
    create_revision: i64,
) -> Result<(), &'static str> {
    if !member.contains('=') {
        return Err("invalid peer info returned from discovery service");
    }
    if found.iter().any(|found| found.key == key) {
        return Err("found duplicate peer from discovery service");
    }
    let index = found.partition_point(|found| found.create_revision <= create_revision);
    let key = key.to_owned();
    let member = member.to_owned();
    found.insert(
        index,
        DiscoveredMember {
            key,
            member,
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
        let mut found = Vec::new();
        add(&mut found, "k2", "b=http://b:1", 7).unwrap();
        add(&mut found, "k1", "a=http://a:1", 9).unwrap();
        add(&mut found, "k3", "c=http://c:1", 5).unwrap();
        assert_eq!(
            add(&mut found, "k3", "c=http://c:1", 11),
            Err("found duplicate peer from discovery service")
        );
        assert_eq!(
            add(&mut found, "k4", "", 12),
            Err("invalid peer info returned from discovery service")
        );
        let keys: Vec<&str> = found.iter().map(|found| found.key.as_str()).collect();
        assert_eq!(keys, ["k3", "k2", "k1"]);
    }

    #[test]
    fn size_must_be_positive_integer() {
        assert_eq!(parse_size(b"3"), Ok(3));
        for bad in [&b""[..], b"0", b"-1", b"x", b" 3", b"\xff"] {
            assert_eq!(parse_size(bad), Err(Error::BadSize), "{bad:?}");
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
