//! Calls etcd's API on members, through tunnels.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context as _, Result, anyhow};
use crds::{
    EtcdCluster,
    status::{MemberPhase, MemberStatus},
};
use futures::future::join_all;
use kube::ResourceExt;
use mtls::connect::connect_tls;
use planner::{etcd::LAST_ENTRY, names::Names};
use proto::etcdserverpb::{
    MoveLeaderRequest, StatusRequest, maintenance_client::MaintenanceClient,
};
use rustls_pki_types::ServerName;
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint};

use crate::{
    cluster::ClusterExt,
    credentials::{Credentials, User},
    session::Session,
    tunnel::{HOST, Tunnel},
};

/// It includes the start of kubectl. A pod on an unreachable node takes all of it.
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
    /// Term and index of the last log entry. Older versions report only committed entries.
    pub last_entry: (u64, u64),
    /// This and the next two are bytes.
    pub db_size: u64,
    pub db_in_use: u64,
    pub quota: u64,
    /// Alarms and other problems.
    pub errors: Vec<String>,
}

/// The status of members by name, or why there is none.
pub type LiveMembers = BTreeMap<String, Result<LiveStatus, String>>;

/// The leader, if it responds. A deposed leader may not know it yet, so the highest term counts.
pub fn find_leader(live: &LiveMembers) -> Option<(&str, &LiveStatus)> {
    live.iter()
        .filter_map(|(name, status)| Some((name.as_str(), status.as_ref().ok()?)))
        .filter(|(_, status)| status.leader == status.id)
        .max_by_key(|(_, status)| status.last_entry)
}

/// A DNS name that the member's certificate has.
pub fn host_name(cluster: &EtcdCluster, member: &MemberStatus) -> String {
    let prefix = format!("{}.", member.pod_name);
    let endpoints = cluster.status.iter().flat_map(|status| &status.endpoints);
    let listed = endpoints
        .filter_map(|url| url.split_once("://")?.1.rsplit_once(':'))
        .find(|(host, _)| host.starts_with(&prefix));
    listed.map_or_else(
        || {
            let service = Names::of(cluster).peer_service();
            let namespace = cluster.namespace().unwrap_or_default();
            format!("{prefix}{service}.{namespace}.svc")
        },
        |(host, _)| host.to_owned(),
    )
}

/// A connection to one member.
pub struct Connection {
    pub tunnel: Tunnel,
    channel: Channel,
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
            let endpoint = Endpoint::from_shared(format!("http://{HOST}:{}", tunnel.port))?
                .timeout(CALL_TIMEOUT);
            let channel = match credentials {
                None => endpoint.connect().await?,
                Some(pem) => {
                    let config = tls::client_config(&pem.ca_bundle, &pem.certificate, &pem.key)?;
                    let name = ServerName::try_from(host_name(cluster, member))?;
                    connect_tls(endpoint, (HOST.to_owned(), tunnel.port), name, config)
                        .await
                        .map_err(anyhow::Error::msg)?
                }
            };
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
            .map_err(|status| anyhow!("{}", status.message()))?;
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
            last_entry: last_entry.unwrap_or((status.raft_term, status.raft_index)),
            db_size: bytes(status.db_size),
            db_in_use: bytes(status.db_size_in_use),
            quota: bytes(status.db_size_quota),
            errors: status.errors,
        })
    }

    /// Only the leader accepts this. It returns when the transfer is complete.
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
    /// Fails only without a client certificate. Members that cannot be reached have an error in [`Self::fetch_statuses`].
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

    /// All members are asked at the same time, so that their log indexes can be compared.
    pub async fn fetch_statuses(&self) -> LiveMembers {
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

/// The status of all members. Without a client certificate each of them has that error.
pub async fn query(session: &Session, cluster: &EtcdCluster) -> LiveMembers {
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
        let long = "db-1-0.db-peer.prod.svc.cluster.local";
        status_mut(&mut cluster).endpoints = strings(&[&format!("https://{long}:2379")]);
        let name = |number: usize| host_name(&cluster, &cluster.members()[number]);
        assert_eq!(name(0), "db-0-0.db-peer.prod.svc");
        assert_eq!(name(1), long);
    }
}
