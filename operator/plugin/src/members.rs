//! Calls etcd's API on members, through tunnels.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use anyhow::{Context as _, Result, anyhow};
use crds::{
    EtcdCluster,
    status::{MemberPhase, MemberStatus},
};
use futures::future::join_all;
use kube::ResourceExt;
use mtls::{
    connect::connect_tls,
    login::{Login, RootChannel, Tokens},
};
use planner::{etcd::LAST_ENTRY, names::Names, observed::access::Password};
use proto::etcdserverpb::{
    MoveLeaderRequest, StatusRequest, maintenance_client::MaintenanceClient,
};
use rustls_pki_types::ServerName;
use tokio::time::timeout;
use tonic::transport::Endpoint;

use crate::{
    cluster::ClusterExt,
    credentials::{Credentials, User, find_root_password},
    session::Session,
    tunnel::{LOOPBACK_IP, Tunnel},
};

/// Timeout for connecting to a member, including the start of kubectl. A pod on an unreachable node uses all of it.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
const CALL_TIMEOUT: Duration = Duration::from_secs(15);

/// What a member reports about itself.
#[derive(Clone, Debug, Default)]
pub struct LiveStatus {
    pub id: u64,
    /// ID of the leader, or 0 if the member knows none.
    pub leader: u64,
    pub is_learner: bool,
    pub revision: i64,
    /// Index of the last committed log entry.
    pub committed: u64,
    /// Index of the last applied log entry.
    pub applied: u64,
    /// Term and index of the last log entry.
    pub last_entry: (u64, u64),
    /// Size of the database, in bytes.
    pub db_size: u64,
    /// The part of `db_size` that is in use.
    pub db_in_use: u64,
    /// The storage quota, in bytes.
    pub quota: u64,
    /// Alarms and other problems.
    pub errors: Vec<String>,
}

/// The status of each member by name, or the error that prevented fetching it.
pub type LiveStatuses = BTreeMap<String, Result<LiveStatus, String>>;

/// The name and status of the leader, if it responds. A deposed leader may still claim leadership, so the highest term
/// wins.
pub fn find_leader(live_statuses: &LiveStatuses) -> Option<(&str, &LiveStatus)> {
    live_statuses
        .iter()
        .filter_map(|(name, status)| Some((name.as_str(), status.as_ref().ok()?)))
        .filter(|(_, status)| status.leader == status.id)
        .max_by_key(|(_, status)| status.last_entry)
}

/// A DNS name for which the member's certificate is valid: the one in `status.endpoints`, or else the pod's name in the
/// peer Service.
pub fn host_name(cluster: &EtcdCluster, member: &MemberStatus) -> String {
    let prefix = format!("{}.", member.pod_name);
    let endpoints = cluster.status.iter().flat_map(|status| &status.endpoints);
    let listed_host = endpoints
        .filter_map(|url| url.split_once("://")?.1.rsplit_once(':'))
        .map(|(host, _port)| host)
        .find(|host| host.starts_with(&prefix));
    if let Some(host) = listed_host {
        return host.to_owned();
    }
    let service = Names::of(cluster).peer_service();
    let namespace = cluster.namespace().unwrap_or_default();
    format!("{prefix}{service}.{namespace}.svc")
}

/// A connection to one member.
pub struct Connection {
    pub tunnel: Tunnel,
    channel: RootChannel,
}

impl Connection {
    pub async fn open(
        session: &Session,
        cluster: &EtcdCluster,
        member: &MemberStatus,
        credentials: Option<&Credentials>,
    ) -> Result<Self> {
        let connect = async {
            let tunnel = Tunnel::open(session, &member.pod_name).await?;
            // The URL is http:// even with TLS, because `connect_tls` does the handshake itself.
            let endpoint = Endpoint::from_shared(format!("http://{LOOPBACK_IP}:{}", tunnel.port))?
                .timeout(CALL_TIMEOUT);
            let channel = match credentials {
                None => endpoint.connect().await?,
                Some(credentials) => {
                    let config = tls::client_config(
                        &credentials.ca_bundle,
                        &credentials.certificate,
                        &credentials.key,
                    )?;
                    let name = ServerName::try_from(host_name(cluster, member))?;
                    connect_tls(
                        endpoint,
                        (LOOPBACK_IP.to_owned(), tunnel.port),
                        name,
                        config,
                    )
                    .await
                    .map_err(anyhow::Error::msg)?
                }
            };
            let login = find_root_password(session, cluster).await?.map(|password| {
                Arc::new(Login {
                    cluster_uid: cluster.uid().unwrap_or_default(),
                    password: Password(password),
                    members: vec![channel.clone()],
                    tokens: Tokens::default(),
                })
            });
            let channel = RootChannel { channel, login };
            Ok(Self { tunnel, channel })
        };
        timeout(CONNECT_TIMEOUT, connect)
            .await
            .map_err(|_| anyhow!("the connection to the pod {} timed out", member.pod_name))?
    }

    async fn status(&self) -> Result<LiveStatus> {
        let response = MaintenanceClient::new(self.channel.clone())
            .status(StatusRequest::default())
            .await
            .map_err(|error| anyhow!("{}", error.message()))?;
        // Cairn reports its last log entry as `term/index` in the response's metadata.
        let last_entry = response.metadata().get(LAST_ENTRY).and_then(|value| {
            let (term, index) = value.to_str().ok()?.split_once('/')?;
            term.parse().ok().zip(index.parse().ok())
        });
        let status = response.into_inner();
        let header = status.header.context("the response has no header")?;
        let bytes = |size: i64| u64::try_from(size).unwrap_or_default();
        Ok(LiveStatus {
            id: header.member_id,
            leader: status.leader,
            is_learner: status.is_learner,
            revision: header.revision,
            committed: status.raft_index,
            applied: status.raft_applied_index,
            // A member that has synced no entry reports none.
            last_entry: last_entry.unwrap_or((status.raft_term, status.raft_index)),
            db_size: bytes(status.db_size),
            db_in_use: bytes(status.db_size_in_use),
            quota: bytes(status.db_size_quota),
            errors: status.errors,
        })
    }

    /// Transfers leadership to a member, and returns when that is complete. This must be the connection to the leader.
    pub async fn move_leader(&self, target_id: u64) -> Result<()> {
        MaintenanceClient::new(self.channel.clone())
            .move_leader(MoveLeaderRequest { target_id })
            .await
            .map_err(|status| anyhow!("could not transfer leadership: {}", status.message()))?;
        Ok(())
    }
}

/// Connections to all members that are not stopped.
pub struct Connections(BTreeMap<String, Result<Connection>>);

impl Connections {
    /// Connects to the members. This fails only if there is no client certificate; a member that cannot be reached gets
    /// an error in [`Self::fetch_statuses`].
    pub async fn open(session: &Session, cluster: &EtcdCluster, user: User) -> Result<Self> {
        let credentials = Credentials::find(session, cluster, user).await?;
        let credentials = credentials.as_ref();
        let connections = cluster
            .members()
            .iter()
            .filter(|member| member.phase != MemberPhase::Stopped)
            .map(|member| async move {
                let connection = Connection::open(session, cluster, member, credentials).await;
                (member.name.clone(), connection)
            });
        Ok(Self(join_all(connections).await.into_iter().collect()))
    }

    pub fn get(&self, member: &str) -> Option<&Connection> {
        self.0.get(member)?.as_ref().ok()
    }

    /// Queries all members at the same time, so that their log indexes can be compared.
    pub async fn fetch_statuses(&self) -> LiveStatuses {
        let statuses = self.0.iter().map(|(name, connection)| async move {
            let status = match connection {
                Ok(connection) => {
                    let status = connection.status().await;
                    status.map_err(|error| crate::text::error_chain(&error))
                }
                Err(error) => Err(crate::text::error_chain(error)),
            };
            (name.clone(), status)
        });
        join_all(statuses).await.into_iter().collect()
    }
}

/// Fetches the status of all members. If no client certificate is found, each member gets that error.
pub async fn query(session: &Session, cluster: &EtcdCluster) -> LiveStatuses {
    match Connections::open(session, cluster, User::Client).await {
        Ok(connections) => connections.fetch_statuses().await,
        Err(error) => cluster
            .members()
            .iter()
            .map(|member| (member.name.clone(), Err(crate::text::error_chain(&error))))
            .collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{cluster, status_mut, strings};

    #[test]
    fn host_name_comes_from_status_endpoints() {
        let mut cluster = cluster();
        let listed_host = "db-1-0.db-peer.prod.svc.cluster.local";
        status_mut(&mut cluster).endpoints = strings(&[&format!("https://{listed_host}:2379")]);
        let name = |number: usize| host_name(&cluster, &cluster.members()[number]);
        // db-0 has no endpoint in the status, so its name is derived from the peer Service.
        assert_eq!(name(0), "db-0-0.db-peer.prod.svc");
        assert_eq!(name(1), listed_host);
    }
}
