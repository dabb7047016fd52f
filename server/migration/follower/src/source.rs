//! Calls to the etcd that is migrated. They work alike from 3.4 on.

use std::{pin::pin, time::Duration};

use anyhow::{Context, anyhow, bail, ensure};
use client::{MAX_MESSAGE_BYTES, Member, Members, describe_status};
use cutover::ClusterId;
use futures::{
    StreamExt, TryStreamExt,
    future::join_all,
    stream::{self, FuturesUnordered},
};
use proto::etcdserverpb::{
    AlarmRequest, AlarmType, AuthStatusRequest, AuthenticateRequest, HashKvRequest, HashKvResponse,
    LeaseLeasesRequest, LeaseTimeToLiveRequest, MemberListRequest, RangeRequest, RangeResponse,
    SnapshotResponse, StatusResponse, WatchCreateRequest, WatchRequest, alarm_request::AlarmAction,
    auth_client::AuthClient, cluster_client::ClusterClient, kv_client::KvClient,
    lease_client::LeaseClient, maintenance_client::MaintenanceClient, watch_client::WatchClient,
    watch_request::RequestUnion,
};
use state::{Leases, Version, version::SERVER};
use succession::Fence;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Status, Streaming, metadata::MetadataValue, transport::Channel};

use crate::events::Events;

/// The first etcd that reports its auth revision. Without that, a change of users would go unnoticed.
const OLDEST_SOURCE: Version = Version::new(3, 4, 8);
/// The first etcd with the call `AuthStatus`.
const AUTH_STATUS_SINCE: Version = Version::new(3, 5, 0);
const AUTH_REVISION_METRIC: &str = "etcd_debugging_auth_revision";
/// The key that is read to learn a revision, and the user that logs in to learn whether authentication is enabled.
const PROBE_NAME: &str = "cairn-migration-probe";
/// After the leader has answered, another member has this long to answer and be preferred.
const PREFERENCE_DELAY: Duration = Duration::from_millis(50);
/// A member that answers nothing for this long counts as stopped.
pub const STOPPED_AFTER: Duration = Duration::from_secs(2);
/// Timeout for a hash or a count, which read all data or all keys.
const SCAN_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum number of leases that are looked up at once.
const CONCURRENT_LEASE_CALLS: usize = 32;
/// A store counts as nearly full from this share of its quota.
const MAX_QUOTA_PERCENT: i64 = 90;

/// The members of the source.
#[derive(Clone)]
pub struct Source {
    /// The connection settings and the credentials.
    pub client: Members,
    /// The members to call.
    pub members: Vec<Member>,
}

/// A raised alarm.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Alarm {
    /// A fence, of any owner.
    Fence(Fence),
    /// Any other alarm, by the name of its type.
    Other(String),
}

/// What shows a change of users or roles.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AuthState {
    /// Whether authentication is enabled. Enabling it does not raise the revision.
    pub enabled: bool,
    /// The auth revision.
    pub revision: u64,
}

/// One voting member of the source. Each error of its calls names its endpoint.
pub struct Voter {
    /// The connection settings and the credentials.
    pub client: Members,
    /// The member.
    pub member: Member,
    /// Its status when it was chosen.
    pub status: StatusResponse,
}

impl Source {
    /// The members that `settings` names. They are connected on first use.
    ///
    /// # Errors
    /// An endpoint is invalid, or the certificates cannot be read.
    pub fn new(settings: &config::Client) -> anyhow::Result<Self> {
        Members::new(settings).map(Self::of)
    }

    pub(crate) fn of(client: Members) -> Self {
        let members = client.configured().to_vec();
        Self { client, members }
    }

    /// Adds the members at those URLs that are new.
    pub fn add_members(&mut self, urls: &[String]) {
        for url in urls {
            if !self.members.iter().any(|member| member.endpoint == *url) {
                self.members.extend(self.client.at(url));
            }
        }
    }

    /// Chooses a member that knows a leader. It avoids the leader, because a hash or a snapshot slows a member down.
    ///
    /// # Errors
    /// No such member of the cluster `expected` answers.
    pub async fn choose_voter(&self, expected: Option<ClusterId>) -> anyhow::Result<Voter> {
        let voters = self.members.iter();
        let mut answers: FuturesUnordered<_> =
            voters.map(|member| self.voter(member, expected)).collect();
        let mut errors = Vec::new();
        let leader = loop {
            match answers.next().await {
                Some(Ok(voter)) if voter.is_leader() => break voter,
                Some(Ok(voter)) => return Ok(voter),
                Some(Err(error)) => errors.push(error.to_string()),
                None => bail!("no member of the source can be used: {}", errors.join("; ")),
            }
        };

        let answers = answers.take_until(sleep(PREFERENCE_DELAY));
        let mut others = pin!(answers.filter_map(|answer| std::future::ready(answer.ok())));
        Ok(others.next().await.unwrap_or(leader))
    }

    async fn voter(&self, member: &Member, expected: Option<ClusterId>) -> anyhow::Result<Voter> {
        let status = self.client.status(member).await;
        let voter = Voter {
            status: status.map_err(|error| anyhow!(describe_status(member, &error)))?,
            client: self.client.clone(),
            member: member.clone(),
        };
        let endpoint = &member.endpoint;
        if let Some(expected) = expected {
            let found = voter.cluster_id();
            ensure!(
                found == expected,
                "{endpoint} is a member of the cluster {found}, and this is a migration of {expected}. To migrate \
                 another cluster, delete the data of the followers"
            );
        }
        ensure!(!voter.status.is_learner, "{endpoint} is a learner");
        ensure!(voter.status.leader != 0, "{endpoint} has no leader");
        Ok(voter)
    }

    /// The endpoints at which a server answers within `timeout`.
    pub async fn running_endpoints(&self, timeout: Duration) -> Vec<&str> {
        let members = self.members.iter();
        let answers = join_all(members.clone().map(|member| member.is_running(timeout))).await;
        let running = members.zip(answers).filter(|(_, is_running)| *is_running);
        running.map(|(member, _)| &member.endpoint[..]).collect()
    }
}

impl Voter {
    /// The ID of its cluster.
    pub fn cluster_id(&self) -> ClusterId {
        ClusterId(self.status.header.unwrap_or_default().cluster_id)
    }

    /// Whether it was the leader when it was chosen.
    pub fn is_leader(&self) -> bool {
        self.status.header.unwrap_or_default().member_id == self.status.leader
    }

    /// Sends a request with the credentials.
    pub async fn send<R: Clone, T, F: Future<Output = Result<tonic::Response<T>, Status>>>(
        &self,
        request: R,
        call: impl Fn(Channel, Request<R>) -> F,
    ) -> anyhow::Result<T> {
        let response = self.client.send(&self.member, &request, call).await;
        Ok(response.map_err(|error| self.error(&error))?.into_inner())
    }

    fn error(&self, error: &Status) -> anyhow::Error {
        anyhow!(describe_status(&self.member, error))
    }

    async fn range(
        &self,
        client: &Members,
        request: RangeRequest,
    ) -> Result<RangeResponse, Status> {
        let response = client.send(&self.member, &request, async |channel, request| {
            KvClient::new(channel)
                .max_decoding_message_size(MAX_MESSAGE_BYTES)
                .range(request)
                .await
        });
        Ok(response.await?.into_inner())
    }

    /// Reads a range; `None` if its revision is compacted.
    pub(crate) async fn read(
        &self,
        request: RangeRequest,
    ) -> anyhow::Result<Option<RangeResponse>> {
        let client = if request.range_end.is_empty() {
            &self.client
        } else {
            &self.client.with_call_timeout(SCAN_TIMEOUT)
        };
        match self.range(client, request).await {
            Ok(response) => Ok(Some(response)),
            Err(error) if error.message().contains("has been compacted") => Ok(None),
            Err(error) => Err(self.error(&error)),
        }
    }

    /// All client URLs in the member list.
    pub(crate) async fn advertised_urls(&self) -> anyhow::Result<impl Iterator<Item = String>> {
        let list = self.send(MemberListRequest::default(), async |channel, request| {
            ClusterClient::new(channel).member_list(request).await
        });
        let members = list.await?.members.into_iter();
        Ok(members.flat_map(|member| member.client_ur_ls))
    }

    /// Those at which this cluster answers. Others, such as `localhost`, may lead anywhere.
    pub(crate) async fn member_urls(&self) -> anyhow::Result<Vec<String>> {
        let urls = self.advertised_urls().await?;
        let confirm = async |url: String| {
            let status = self.client.status(&self.client.at(&url).ok()?).await.ok()?;
            (status.header?.cluster_id == self.cluster_id().0).then_some(url)
        };
        Ok(join_all(urls.map(confirm))
            .await
            .into_iter()
            .flatten()
            .collect())
    }

    /// The cluster's revision, by a linearizable read. Afterwards this member has applied all earlier requests.
    pub async fn revision(&self) -> anyhow::Result<i64> {
        let response = self.range(&self.client, probe_request()).await;
        let header = response.map_err(|error| self.error(&error))?.header;
        let header = header.unwrap_or_default();
        ensure!(
            ClusterId(header.cluster_id) == self.cluster_id(),
            "another cluster now answers at {}",
            self.member.endpoint
        );
        Ok(header.revision)
    }

    /// The member's status, with all alarms that were raised before this call.
    pub async fn current_status(&self) -> anyhow::Result<StatusResponse> {
        self.revision().await?;
        let status = self.client.status(&self.member).await;
        status.map_err(|error| self.error(&error))
    }

    /// The compacted revision if it is above `known`, and at most `newest`. No call returns it without reading all
    /// data, so this searches for the oldest revision that can be read. It cannot find a compaction at revision 1.
    pub async fn compaction_after(&self, known: i64, newest: i64) -> anyhow::Result<Option<i64>> {
        let is_compacted = async |revision| {
            let request = RangeRequest {
                revision,
                serializable: true,
                ..probe_request()
            };
            anyhow::Ok(self.read(request).await?.is_none())
        };

        let (mut compacted, mut readable) = (known.max(1), newest);
        if compacted >= readable || !is_compacted(compacted).await? {
            return Ok(None);
        }
        // If the source compacts beyond `newest` meanwhile, the result is too low, and the next search corrects it.
        while readable - compacted > 1 {
            let middle = compacted.midpoint(readable);
            if is_compacted(middle).await? {
                compacted = middle;
            } else {
                readable = middle;
            }
        }
        Ok(Some(readable))
    }

    /// The number of keys. etcd walks its index for that, and reads no values.
    pub async fn key_count(&self) -> anyhow::Result<u64> {
        let request = RangeRequest {
            key: vec![0].into(),
            range_end: vec![0].into(),
            count_only: true,
            ..RangeRequest::default()
        };
        let client = self.client.with_call_timeout(SCAN_TIMEOUT);
        let response = self.range(&client, request).await;
        Ok(response
            .map_err(|error| self.error(&error))?
            .count
            .unsigned_abs())
    }

    /// Whether a value below a prefix, which ends with a slash, contains `text`.
    pub(crate) async fn has_value_with(&self, prefix: &str, text: &str) -> anyhow::Result<bool> {
        let request = RangeRequest {
            key: prefix.to_owned().into(),
            // The character 0 follows the slash.
            range_end: format!("{}0", prefix.trim_end_matches('/')).into(),
            ..RangeRequest::default()
        };
        let response = self.send(request, async |channel, request| {
            let mut client = KvClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
            client.range(request).await
        });
        let pairs = response.await?.kvs;
        Ok(pairs
            .iter()
            .any(|pair| String::from_utf8_lossy(&pair.value).contains(text)))
    }

    /// The hash of all keys with their history up to a revision; 0 is the newest. etcd applies no write meanwhile.
    pub async fn hash(&self, revision: i64) -> anyhow::Result<HashKvResponse> {
        let client = self.client.with_call_timeout(SCAN_TIMEOUT);
        let request = HashKvRequest { revision };
        let response = client.send(&self.member, &request, async |channel, request| {
            MaintenanceClient::new(channel).hash_kv(request).await
        });
        Ok(response
            .await
            .map_err(|error| self.error(&error))?
            .into_inner())
    }

    /// The IDs of the leases that this member knows.
    pub async fn lease_ids(&self) -> anyhow::Result<Vec<i64>> {
        let response = self.send(LeaseLeasesRequest {}, async |channel, request| {
            let mut client = LeaseClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
            client.lease_leases(request).await
        });
        Ok(response
            .await?
            .leases
            .iter()
            .map(|lease| lease.id)
            .collect())
    }

    /// The granted TTLs of these leases, without those that are revoked. A lease that has expired behind the fence
    /// still has its keys, so it is included.
    pub async fn leases(&self, ids: Vec<i64>) -> anyhow::Result<Leases> {
        let look_up = async |id| {
            let request = LeaseTimeToLiveRequest { id, keys: false };
            let response = self.send(request, async |channel, request| {
                LeaseClient::new(channel).lease_time_to_live(request).await
            });
            anyhow::Ok((id, response.await?.granted_ttl))
        };
        let lookups = stream::iter(ids).map(look_up);
        let mut leases: Leases = lookups
            .buffer_unordered(CONCURRENT_LEASE_CALLS)
            .try_collect()
            .await?;
        leases.retain(|_, ttl| *ttl > 0);
        Ok(leases)
    }

    /// Whether authentication is enabled, and the revision of users and roles.
    pub async fn auth(&self) -> anyhow::Result<AuthState> {
        if check_version(&self.status.version)? >= AUTH_STATUS_SINCE {
            let status = self.send(AuthStatusRequest {}, async |channel, request| {
                AuthClient::new(channel).auth_status(request).await
            });
            let status = status.await?;
            return Ok(AuthState {
                enabled: status.enabled,
                revision: status.auth_revision,
            });
        }

        // etcd 3.4 shows whether authentication is enabled only by the error of a login.
        let login = AuthenticateRequest {
            name: PROBE_NAME.to_owned(),
            password: String::new(),
        };
        let enabled = self.send(login, async |channel, request| {
            match AuthClient::new(channel).authenticate(request).await {
                Err(error) if error.message().contains(proto::errors::AUTH_NOT_ENABLED) => {
                    Ok(false.into())
                }
                Err(error) if error.code() != Code::InvalidArgument => Err(error),
                _ => Ok(true.into()),
            }
        });
        let enabled = enabled.await?;
        self.revision().await?;
        let revision = self.metric(AUTH_REVISION_METRIC).await?;
        Ok(AuthState {
            enabled,
            revision: revision as u64,
        })
    }

    /// The value of a metric without labels.
    pub async fn metric(&self, name: &str) -> anyhow::Result<f64> {
        let page = self.client.page(&self.member, "/metrics", None).await?;
        let text = String::from_utf8_lossy(&page.body);
        let value = |line: &str| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok();
        text.lines().find_map(value).with_context(|| {
            format!(
                "{}/metrics has no {name}: give a client URL that serves HTTP too",
                self.member.endpoint
            )
        })
    }

    /// Raises a fence.
    pub async fn raise(&self, fence: Fence) -> anyhow::Result<()> {
        self.change_alarm(AlarmAction::Activate, fence).await
    }

    /// Lifts a fence, if it is raised.
    pub async fn lift(&self, fence: Fence) -> anyhow::Result<()> {
        self.change_alarm(AlarmAction::Deactivate, fence).await
    }

    async fn change_alarm(&self, action: AlarmAction, fence: Fence) -> anyhow::Result<()> {
        let request = AlarmRequest {
            action: action.into(),
            member_id: fence.alarm().member_id,
            alarm: AlarmType::Corrupt.into(),
        };
        let response = self.send(request, async |channel, request| {
            MaintenanceClient::new(channel).alarm(request).await
        });
        response.await.map(drop)
    }

    /// Opens a snapshot with all that this member has applied.
    pub async fn snapshot(&self) -> anyhow::Result<Streaming<SnapshotResponse>> {
        let snapshot = self.client.snapshot_of(&self.member).await;
        snapshot.map_err(|error| self.error(&error))
    }

    /// Watches all keys from a revision. Old releases omit the deletes of the compacted revision without an error. So
    /// give a revision that the copy already has: if the next one is compacted, the watch then fails.
    pub(crate) async fn watch(&self, start_revision: i64) -> anyhow::Result<Events> {
        let create = WatchCreateRequest {
            key: vec![0].into(),
            range_end: vec![0].into(),
            start_revision,
            fragment: true,
            ..WatchCreateRequest::default()
        };
        let request = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        };
        let ended = CancellationToken::new();
        let guard = ended.clone().drop_guard();
        let responses = self.send(request, async |channel, request| {
            let mut request = request.map(|first| {
                stream::iter([first])
                    .chain(stream::pending())
                    .take_until(ended.clone().cancelled_owned())
            });
            // A member that loses its leader then ends the stream, and does not just fall silent.
            let metadata = request.metadata_mut();
            metadata.insert("hasleader", MetadataValue::from_static("true"));
            let mut client = WatchClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
            client.watch(request).await
        });
        Ok(Events::new(
            responses.await?,
            guard,
            self.member.clone(),
            self.cluster_id(),
        ))
    }
}

fn probe_request() -> RangeRequest {
    RangeRequest {
        key: PROBE_NAME.into(),
        count_only: true,
        ..RangeRequest::default()
    }
}

/// Parses the version of a member.
///
/// # Errors
/// That version cannot be migrated.
pub fn check_version(text: &str) -> anyhow::Result<Version> {
    let version: Version = text.parse().map_err(anyhow::Error::msg)?;
    ensure!(
        version >= OLDEST_SOURCE,
        "etcd {version} is too old to be followed. Upgrade it to {OLDEST_SOURCE} or later"
    );
    ensure!(
        version.release() <= SERVER,
        "etcd {version} is newer than this Cairn, which implements {}. Use a newer Cairn",
        SERVER.major_minor()
    );
    Ok(version)
}

/// Whether a store of `bytes` could reach its quota during a migration, or soon after it.
pub fn is_nearly_full(bytes: i64, quota_bytes: i64) -> bool {
    bytes > quota_bytes / 100 * MAX_QUOTA_PERCENT
}

/// The alarms in a status, which lists them as text. The call `Alarm` would add an entry to the source's log.
pub fn alarms_of(status: &StatusResponse) -> Vec<Alarm> {
    let parse = |error: &String| {
        let field = |name| {
            error
                .split_whitespace()
                .find_map(|field| field.strip_prefix(name))
        };
        let kind = field("alarm:")?;
        let fence = field("memberID:").and_then(|id| {
            Fence::of_alarm(AlarmType::from_str_name(kind)?.into(), id.parse().ok()?)
        });
        Some(fence.map_or_else(|| Alarm::Other(kind.to_owned()), Alarm::Fence))
    };
    status.errors.iter().filter_map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fences_are_distinguished_from_other_alarms() {
        let fence = Fence::for_cutover(7, 1);
        let status = StatusResponse {
            errors: vec![
                "etcdserver: no leader".to_owned(),
                format!("memberID:{}  alarm:CORRUPT", fence.alarm().member_id),
                "memberID:10276657743932975437 alarm:CORRUPT ".to_owned(),
                "alarm:NOSPACE ".to_owned(),
            ],
            ..StatusResponse::default()
        };
        let other = |kind: &str| Alarm::Other(kind.to_owned());
        assert_eq!(
            alarms_of(&status),
            [Alarm::Fence(fence), other("CORRUPT"), other("NOSPACE")]
        );
    }

    #[test]
    fn unknown_versions_are_refused() {
        for version in ["3.4.8", "3.5.0-beta.1", "3.7.99"] {
            assert!(check_version(version).is_ok(), "{version}");
        }
        for version in ["3.3.27", "3.4.7", "3.8.0", ""] {
            assert!(check_version(version).is_err(), "{version}");
        }
    }
}
