//! The operator's calls to etcd members: the trait [`Etcd`] and its gRPC implementation.

use std::{
    future::Future,
    task::{self, Poll},
    time::Duration,
};

use contract::{backup::Report, clients::Client, health};
use futures::future::join_all;
use http::{HeaderValue, Request, Response};
use mtls::{
    connect::{ConnectionSettings, Dialer, Ports},
    login::RootChannel,
};
use planner::{
    etcd::{
        Alarm, AlarmKind, CallError, Entry, Hash, Hashes, LAST_ENTRY, Member, SnapshotRoom,
        StatusReport,
    },
    message::normalize_message,
    pki::PresentedCertificates,
    versions,
};
use proto::cairnpb::{
    SiteChange, SiteStatus, SiteStatusRequest, site_change::Change, site_client::SiteClient,
};
use proto::etcdserverpb::{
    AlarmRequest, AlarmType, AuthStatusRequest, CompactionRequest, Compare, DefragmentRequest,
    DowngradeRequest, HashKvRequest, MemberAddRequest, MemberListRequest, MemberPromoteRequest,
    MemberRemoveRequest, MemberUpdateRequest, MoveLeaderRequest, PutRequest, RangeRequest,
    RequestOp, StatusRequest, TxnRequest,
    alarm_request::AlarmAction,
    auth_client::AuthClient,
    cluster_client::ClusterClient,
    compare::{CompareResult, CompareTarget, TargetUnion},
    downgrade_request::DowngradeAction,
    kv_client::KvClient,
    maintenance_client::MaintenanceClient,
    request_op,
};
use spans::{Within, attribute};
use succession::Fence;
use tonic::{Code, body::Body, transport};
use tower::Service;

use crate::slow::SlowCalls;

/// Timeout of a read-only call.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout of a mutating call, such as a membership change.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(8);
/// Timeout of a defragmentation, which rewrites the whole database.
const DEFRAGMENT_TIMEOUT: Duration = Duration::from_secs(1800);
/// Timeout for hashing all keys of a member.
const HASH_TIMEOUT: Duration = Duration::from_secs(1800);
/// Metadata key in Cairn's status response: free disk space and the space that a snapshot needs, in bytes.
const SNAPSHOT_ROOM_METADATA_KEY: &str = "cairn-snapshot-room";

/// The result of a mutating call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallOutcome {
    /// The change is made.
    Done,
    /// The cluster cannot make the change yet, so the call must be retried. Nothing changed.
    NotYet,
}

/// A client for etcd members. Addresses are pod IPs. A call that takes several tries them in turn, except `hashes`.
pub trait Etcd: Send + Sync + Sized + 'static {
    /// Returns a client with the connection settings of one cluster.
    fn for_cluster(&self, settings: &ConnectionSettings) -> Self;
    /// Fetches hashes of the certificates that a member presents and of its CA bundles. `timeout` applies to each port.
    fn fetch_certificates(
        &self,
        address: &str,
        timeout: Duration,
    ) -> impl Future<Output = Result<PresentedCertificates, CallError>> + Send;
    /// Asks a member, within `timeout`, which of its clients use a client certificate. The operator is left out.
    fn fetch_clients(
        &self,
        address: &str,
        timeout: Duration,
    ) -> impl Future<Output = Result<Vec<Client>, CallError>> + Send;
    /// Fetches the report of the archiver at this address, within `timeout`.
    fn backup_report(
        &self,
        address: &str,
        timeout: Duration,
    ) -> impl Future<Output = Result<Report, CallError>> + Send;
    /// Sends a request, if any, to a member that follows an etcd, and returns its status.
    fn ask_follower(
        &self,
        address: &str,
        request: Option<cutover::Request>,
    ) -> impl Future<Output = Result<cutover::Status, CallError>> + Send;
    /// Fetches the role of a member's site, within `timeout`.
    fn site_status(
        &self,
        address: &str,
        timeout: Duration,
    ) -> impl Future<Output = Result<SiteStatus, CallError>> + Send;
    /// Asks a member for a change of that role. `NotYet` means that the member is still at it.
    fn change_site(
        &self,
        address: &str,
        change: Change,
    ) -> impl Future<Output = Result<CallOutcome, CallError>> + Send;
    /// Fetches one member's status, within `timeout`.
    fn status(
        &self,
        address: &str,
        timeout: Duration,
    ) -> impl Future<Output = Result<StatusReport, CallError>> + Send;
    /// Has one member commit a write that changes no key, within `timeout`. It takes the way of a client's write.
    fn try_write(
        &self,
        address: &str,
        timeout: Duration,
    ) -> impl Future<Output = Result<(), CallError>> + Send;

    /// Fetches the member list with a linearizable read, which needs a quorum.
    fn members(
        &self,
        addresses: &[String],
    ) -> impl Future<Output = Result<Vec<Member>, CallError>> + Send;
    /// Whether authentication is enabled.
    fn is_auth_enabled(
        &self,
        addresses: &[String],
    ) -> impl Future<Output = Result<bool, CallError>> + Send;
    /// Adds a learner. If it already exists, that counts as done.
    fn add_learner(
        &self,
        addresses: &[String],
        peer_url: &str,
    ) -> impl Future<Output = Result<CallOutcome, CallError>> + Send;
    /// Promotes a learner to a voter.
    fn promote(
        &self,
        addresses: &[String],
        id: u64,
    ) -> impl Future<Output = Result<CallOutcome, CallError>> + Send;
    /// Updates a member's peer URL.
    fn update_peer_url(
        &self,
        addresses: &[String],
        id: u64,
        peer_url: &str,
    ) -> impl Future<Output = Result<CallOutcome, CallError>> + Send;
    /// Removes a member. If it is not in the list, that counts as done.
    fn remove(
        &self,
        addresses: &[String],
        id: u64,
    ) -> impl Future<Output = Result<CallOutcome, CallError>> + Send;
    /// Transfers leadership from the leader at this address to a voter.
    fn move_leader(
        &self,
        leader: &str,
        to: u64,
    ) -> impl Future<Output = Result<CallOutcome, CallError>> + Send;
    /// Lists the active alarms.
    fn alarms(
        &self,
        addresses: &[String],
    ) -> impl Future<Output = Result<Vec<Alarm>, CallError>> + Send;
    /// Disarms an alarm. If it is not active, that counts as done.
    fn disarm(
        &self,
        addresses: &[String],
        alarm: Alarm,
    ) -> impl Future<Output = Result<CallOutcome, CallError>> + Send;
    /// Enables a downgrade to a version, or cancels it with `None`. Enabling one that is in progress counts as done.
    fn downgrade(
        &self,
        addresses: &[String],
        to: Option<&str>,
    ) -> impl Future<Output = Result<CallOutcome, CallError>> + Send;
    /// Compacts the history before this revision. If it is already compacted, that counts as done.
    fn compact(
        &self,
        addresses: &[String],
        revision: i64,
    ) -> impl Future<Output = Result<CallOutcome, CallError>> + Send;
    /// Whether the history before this revision is compacted.
    fn is_compacted(
        &self,
        addresses: &[String],
        revision: i64,
    ) -> impl Future<Output = Result<bool, CallError>> + Send;
    /// Defragments one member, which may take minutes. `NotYet` means that it is still running; a repeated call waits
    /// for the same defragmentation.
    fn defragment(
        &self,
        address: &str,
    ) -> impl Future<Output = Result<CallOutcome, CallError>> + Send;
    /// Hashes the keys of the members at these addresses. Members that fail are omitted from the result.
    ///
    /// This reads all keys, which may take minutes. `None` means that hashing is still running. A repeated call waits
    /// for the same hashes only if `alarms` is unchanged, because hashes begun before an alarm may miss its corruption.
    fn hashes(
        &self,
        addresses: &[String],
        alarms: &[Alarm],
    ) -> impl Future<Output = Result<Option<Hashes>, CallError>> + Send;
}

/// A connection that records its calls in the current trace, and propagates the trace to the server.
#[derive(Clone)]
pub(crate) struct Traced {
    channel: RootChannel,
    address: String,
}

impl Service<Request<Body>> for Traced {
    type Response = Response<Body>;
    type Error = transport::Error;
    type Future = Within<<RootChannel as Service<Request<Body>>>::Future>;

    fn poll_ready(&mut self, context: &mut task::Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.channel.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let span = spans::request(|| {
            let method = request.uri().path().trim_start_matches('/').to_owned();
            let system = attribute("rpc.system.name", "grpc");
            let server_address = attribute("server.address", self.address.clone());
            (method, [system, server_address])
        });
        span.inject_context(request.headers_mut());
        request
            .headers_mut()
            .insert(cutover::OPERATOR_HEADER, HeaderValue::from_static("true"));
        span.run(self.channel.call(request))
    }
}

/// The gRPC implementation of [`Etcd`].
#[derive(Clone, Default)]
pub struct Grpc {
    dialer: Dialer,
    defragmentations: SlowCalls<()>,
    hash_calls: SlowCalls<Hashes>,
}

impl Grpc {
    /// A client for members that listen on other ports than the default ones.
    pub fn with_ports(ports: Ports) -> Self {
        Self {
            dialer: Dialer::with_ports(ports),
            ..Self::default()
        }
    }

    /// Opens a connection to one member of the cluster with these settings. `timeout` applies to each call on it.
    pub(crate) async fn open(
        &self,
        settings: &ConnectionSettings,
        address: &str,
        timeout: Duration,
    ) -> Result<Traced, CallError> {
        let dialer = self.dialer.for_cluster(settings);
        Ok(Traced {
            channel: dialer.root_channel(address, timeout).await?,
            address: address.to_owned(),
        })
    }

    /// Tries `call` on each address in turn, with `timeout` for each. Returns the first success or the last error.
    async fn try_members<T, F, Fut>(
        &self,
        addresses: &[String],
        timeout: Duration,
        call: F,
    ) -> Result<T, CallError>
    where
        F: Fn(Traced) -> Fut,
        Fut: Future<Output = Result<T, tonic::Status>>,
    {
        let mut last_error = CallError::connection("no member is reachable");
        for address in addresses {
            let attempt = async {
                let channel = self.dialer.root_channel(address, timeout).await?;
                let response = call(Traced {
                    channel,
                    address: address.clone(),
                })
                .await;
                response.map_err(|status| refusal(&status).at(address))
            };
            match tokio::time::timeout(timeout, attempt).await {
                Ok(Ok(response)) => return Ok(response),
                Ok(Err(error)) => last_error = error,
                Err(_) => last_error = CallError::Timeout.at(address),
            }
        }
        Err(last_error)
    }

    /// Returns the address of a member with the hash of its keys, or `None` if the call fails.
    async fn hash(&self, address: String) -> Option<(String, Hash)> {
        let addresses = [address];
        let response = self
            .try_members(&addresses, HASH_TIMEOUT, |channel| async {
                MaintenanceClient::new(channel)
                    .hash_kv(HashKvRequest::default())
                    .await
            })
            .await
            .ok()?
            .into_inner();
        let [address] = addresses;
        let hash = Hash {
            revision: response.hash_revision,
            compacted: response.compact_revision,
            hash: response.hash,
        };
        Some((address, hash))
    }
}

impl Etcd for Grpc {
    fn for_cluster(&self, settings: &ConnectionSettings) -> Self {
        Self {
            dialer: self.dialer.for_cluster(settings),
            defragmentations: self.defragmentations.clone(),
            hash_calls: self.hash_calls.clone(),
        }
    }

    async fn fetch_certificates(
        &self,
        address: &str,
        timeout: Duration,
    ) -> Result<PresentedCertificates, CallError> {
        self.dialer.fetch_certificates(address, timeout).await
    }

    async fn fetch_clients(
        &self,
        address: &str,
        timeout: Duration,
    ) -> Result<Vec<Client>, CallError> {
        self.dialer.fetch_clients(address, timeout).await
    }

    async fn backup_report(&self, address: &str, timeout: Duration) -> Result<Report, CallError> {
        let page = self
            .dialer
            .metrics_page(address, contract::backup::REPORT_PATH, timeout)
            .await?;
        serde_json::from_str(&page).map_err(CallError::response)
    }

    async fn ask_follower(
        &self,
        address: &str,
        request: Option<cutover::Request>,
    ) -> Result<cutover::Status, CallError> {
        self.dialer
            .ask_follower(address, request, CALL_TIMEOUT)
            .await
    }

    async fn site_status(&self, address: &str, timeout: Duration) -> Result<SiteStatus, CallError> {
        let addresses = [address.to_owned()];
        let response = self.try_members(&addresses, timeout, |channel| async {
            SiteClient::new(channel)
                .status(SiteStatusRequest::default())
                .await
        });
        Ok(response.await?.into_inner())
    }

    async fn change_site(&self, address: &str, change: Change) -> Result<CallOutcome, CallError> {
        let channel = self.dialer.root_channel(address, CHANGE_TIMEOUT).await?;
        let mut client = SiteClient::new(Traced {
            channel,
            address: address.to_owned(),
        });
        let change = Some(change);
        // After a timeout the member goes on without the caller, and its status gets the outcome.
        match tokio::time::timeout(CHANGE_TIMEOUT, client.change(SiteChange { change })).await {
            Ok(Ok(_)) => Ok(CallOutcome::Done),
            Ok(Err(status))
                if !matches!(status.code(), Code::Cancelled | Code::DeadlineExceeded) =>
            {
                Err(refusal(&status).at(address))
            }
            _ => Ok(CallOutcome::NotYet),
        }
    }

    async fn status(&self, address: &str, timeout: Duration) -> Result<StatusReport, CallError> {
        let addresses = [address.to_owned()];
        let response = self
            .try_members(&addresses, timeout, |channel| async {
                MaintenanceClient::new(channel)
                    .status(StatusRequest::default())
                    .await
            })
            .await?;
        let metadata = |key: &str| response.metadata().get(key)?.to_str().ok();
        let last_entry = metadata(LAST_ENTRY).and_then(Entry::read);
        let snapshot_room = metadata(SNAPSHOT_ROOM_METADATA_KEY).and_then(SnapshotRoom::read);
        let health = metadata(health::METADATA_KEY).and_then(health::Problem::read);
        let response = response.into_inner();
        let header = response.header.unwrap_or_default();

        Ok(StatusReport {
            cluster_id: header.cluster_id,
            member_id: header.member_id,
            leader: response.leader,
            version: response.version,
            db_size: u64::try_from(response.db_size).unwrap_or_default(),
            db_in_use: u64::try_from(response.db_size_in_use).unwrap_or_default(),
            db_quota: u64::try_from(response.db_size_quota).unwrap_or_default(),
            revision: header.revision,
            learner: response.is_learner,
            raft_index: response.raft_index,
            raft_term: response.raft_term,
            last_entry,
            snapshot_room,
            health,
            errors: response.errors,
            storage: versions::parse_version(&response.storage_version),
            downgrade_target: response
                .downgrade_info
                .filter(|info| info.enabled)
                .and_then(|info| versions::parse_version(&info.target_version)),
        })
    }

    async fn try_write(&self, address: &str, timeout: Duration) -> Result<(), CallError> {
        let write = async {
            let channel = self.dialer.root_channel(address, timeout).await?;
            let mut client = KvClient::new(Traced {
                channel,
                address: address.to_owned(),
            });
            match client.txn(write_without_effect()).await {
                Ok(_) => Ok(()),
                // Permissions are checked when the committed entry is applied.
                Err(status) if status.code() == Code::PermissionDenied => Ok(()),
                Err(status)
                    if matches!(status.code(), Code::Cancelled | Code::DeadlineExceeded) =>
                {
                    Err(CallError::Timeout)
                }
                Err(status) => Err(CallError::Refused(normalize_message(status.message()))),
            }
        };
        tokio::time::timeout(timeout, write)
            .await
            .unwrap_or(Err(CallError::Timeout))
    }

    async fn members(&self, addresses: &[String]) -> Result<Vec<Member>, CallError> {
        let response = self.try_members(addresses, CALL_TIMEOUT, |channel| async {
            let request = MemberListRequest { linearizable: true };
            ClusterClient::new(channel).member_list(request).await
        });
        let members = response
            .await?
            .into_inner()
            .members
            .into_iter()
            .map(|member| Member {
                id: member.id,
                name: member.name,
                peer_urls: member.peer_ur_ls,
                learner: member.is_learner,
            });
        Ok(members.collect())
    }

    async fn is_auth_enabled(&self, addresses: &[String]) -> Result<bool, CallError> {
        let response = self.try_members(addresses, CALL_TIMEOUT, |channel| async {
            AuthClient::new(channel)
                .auth_status(AuthStatusRequest::default())
                .await
        });
        match response.await {
            Ok(response) => Ok(response.into_inner().enabled),
            // These errors occur only when authentication is enabled.
            Err(error)
                if [proto::errors::USER_EMPTY, PERMISSION_DENIED_ERROR]
                    .iter()
                    .any(|text| error.is_refusal(text)) =>
            {
                Ok(true)
            }
            Err(error) => Err(error),
        }
    }

    async fn add_learner(
        &self,
        addresses: &[String],
        peer_url: &str,
    ) -> Result<CallOutcome, CallError> {
        let added = self
            .try_members(addresses, CHANGE_TIMEOUT, |channel| async move {
                let request = MemberAddRequest {
                    peer_ur_ls: vec![peer_url.to_owned()],
                    is_learner: true,
                };
                ClusterClient::new(channel).member_add(request).await
            })
            .await
            .map(|_| ());
        let already_done_errors = ["Peer URLs already exist"];
        classify_result(added, &already_done_errors)
    }

    async fn promote(&self, addresses: &[String], id: u64) -> Result<CallOutcome, CallError> {
        let promoted = self
            .try_members(addresses, CHANGE_TIMEOUT, |channel| async move {
                ClusterClient::new(channel)
                    .member_promote(MemberPromoteRequest { id })
                    .await
            })
            .await
            .map(|_| ());
        // The error for a lagging learner begins with the same words, but `classify_result` recognizes that one first.
        let already_done_errors = ["can only promote a learner member"];
        classify_result(promoted, &already_done_errors)
    }

    async fn update_peer_url(
        &self,
        addresses: &[String],
        id: u64,
        peer_url: &str,
    ) -> Result<CallOutcome, CallError> {
        let updated = self.try_members(addresses, CHANGE_TIMEOUT, |channel| async move {
            let request = MemberUpdateRequest {
                id,
                peer_ur_ls: vec![peer_url.to_owned()],
            };
            ClusterClient::new(channel).member_update(request).await
        });
        classify_result(updated.await.map(|_| ()), &[])
    }

    async fn remove(&self, addresses: &[String], id: u64) -> Result<CallOutcome, CallError> {
        let removed = self
            .try_members(addresses, CHANGE_TIMEOUT, |channel| async move {
                ClusterClient::new(channel)
                    .member_remove(MemberRemoveRequest { id })
                    .await
            })
            .await
            .map(|_| ());
        let already_done_errors = ["member not found"];
        classify_result(removed, &already_done_errors)
    }

    async fn move_leader(&self, leader: &str, to: u64) -> Result<CallOutcome, CallError> {
        let addresses = [leader.to_owned()];
        let moved = self.try_members(&addresses, CHANGE_TIMEOUT, |channel| async move {
            MaintenanceClient::new(channel)
                .move_leader(MoveLeaderRequest { target_id: to })
                .await
        });
        match moved.await {
            // After a transfer that timed out, the next pass observes which member is the leader.
            Err(error) if error.is_refusal(TIMED_OUT_ERROR) => Ok(CallOutcome::NotYet),
            moved => classify_result(moved.map(|_| ()), &[]),
        }
    }

    async fn alarms(&self, addresses: &[String]) -> Result<Vec<Alarm>, CallError> {
        let response = self.try_members(addresses, CALL_TIMEOUT, |channel| async {
            MaintenanceClient::new(channel)
                .alarm(AlarmRequest::default())
                .await
        });
        let active = response.await?.into_inner().alarms.into_iter();
        // The fence between two sites is no corruption.
        let active =
            active.filter(|alarm| Fence::of_site_alarm(alarm.alarm, alarm.member_id).is_none());
        let alarms = active.filter_map(|alarm| {
            let kind = match AlarmType::try_from(alarm.alarm) {
                Ok(AlarmType::Nospace) => AlarmKind::NoSpace,
                Ok(AlarmType::Corrupt) => AlarmKind::Corrupt,
                _ => return None,
            };
            let member = alarm.member_id;
            Some(Alarm { kind, member })
        });
        Ok(alarms.collect())
    }

    async fn disarm(&self, addresses: &[String], alarm: Alarm) -> Result<CallOutcome, CallError> {
        let kind = match alarm.kind {
            AlarmKind::NoSpace => AlarmType::Nospace,
            AlarmKind::Corrupt => AlarmType::Corrupt,
        };
        let disarmed = self.try_members(addresses, CHANGE_TIMEOUT, |channel| async move {
            let request = AlarmRequest {
                action: AlarmAction::Deactivate.into(),
                member_id: alarm.member,
                alarm: kind.into(),
            };
            MaintenanceClient::new(channel).alarm(request).await
        });
        classify_result(disarmed.await.map(|_| ()), &[])
    }

    async fn downgrade(
        &self,
        addresses: &[String],
        to: Option<&str>,
    ) -> Result<CallOutcome, CallError> {
        let result = self.try_members(addresses, CHANGE_TIMEOUT, |channel| async move {
            let action = match to {
                Some(_) => DowngradeAction::Enable,
                None => DowngradeAction::Cancel,
            };
            let request = DowngradeRequest {
                action: action.into(),
                version: to.unwrap_or_default().to_owned(),
            };
            MaintenanceClient::new(channel).downgrade(request).await
        });
        let already_done_errors = ["a downgrade job in progress"];
        classify_result(result.await.map(|_| ()), &already_done_errors)
    }

    async fn compact(&self, addresses: &[String], revision: i64) -> Result<CallOutcome, CallError> {
        let compacted = self.try_members(addresses, CHANGE_TIMEOUT, |channel| async move {
            let request = CompactionRequest {
                revision,
                physical: false,
            };
            KvClient::new(channel).compact(request).await
        });
        let already_done_errors = [COMPACTED_ERROR];
        classify_result(compacted.await.map(|_| ()), &already_done_errors)
    }

    async fn is_compacted(&self, addresses: &[String], revision: i64) -> Result<bool, CallError> {
        // etcd still serves the compaction revision itself, so try to read the one before it.
        let previous_revision = revision.saturating_sub(1);
        if previous_revision < 1 {
            // There is no history before revision 1, so nothing is left to compact.
            return Ok(true);
        }
        let read = self.try_members(addresses, CALL_TIMEOUT, |channel| async move {
            let request = RangeRequest {
                // Any key will do: only the error matters.
                key: vec![0].into(),
                revision: previous_revision,
                count_only: true,
                ..RangeRequest::default()
            };
            KvClient::new(channel).range(request).await
        });
        match read.await {
            Ok(_) => Ok(false),
            Err(error) if error.is_refusal(COMPACTED_ERROR) => Ok(true),
            Err(error) => Err(error),
        }
    }

    async fn defragment(&self, address: &str) -> Result<CallOutcome, CallError> {
        let client = self.clone();
        let addresses = [address.to_owned()];
        let call = || async move {
            let done = client.try_members(&addresses, DEFRAGMENT_TIMEOUT, |channel| async {
                MaintenanceClient::new(channel)
                    .defragment(DefragmentRequest {})
                    .await
            });
            done.await.map(|_| ())
        };
        // `None` means that the defragmentation is still running.
        let finished = self.defragmentations.start_or_join(address, call).await?;
        Ok(finished.map_or(CallOutcome::NotYet, |()| CallOutcome::Done))
    }

    async fn hashes(
        &self,
        addresses: &[String],
        alarms: &[Alarm],
    ) -> Result<Option<Hashes>, CallError> {
        let client = self.clone();
        let members = addresses.to_vec();
        // One call for all members, because hashes can be compared only when all are available together.
        let call = || async move {
            let hashes = members.into_iter().map(|address| client.hash(address));
            Ok(join_all(hashes).await.into_iter().flatten().collect())
        };
        // A call joins a running one of the same name. The alarms are in the name, so a new alarm starts new hashes.
        let call_name = format!("{addresses:?} {alarms:?}");
        self.hash_calls.start_or_join(&call_name, call).await
    }
}

/// A transaction with a put whose comparison is never true. It passes every gate of a write and goes through the log,
/// but changes no revision.
fn write_without_effect() -> TxnRequest {
    let key = vec![0];
    let put = PutRequest {
        key: key.clone().into(),
        ..PutRequest::default()
    };
    TxnRequest {
        compare: vec![Compare {
            key: key.into(),
            result: CompareResult::Less.into(),
            target: CompareTarget::Version.into(),
            target_union: Some(TargetUnion::Version(0)),
            ..Compare::default()
        }],
        success: vec![RequestOp {
            request: Some(request_op::Request::RequestPut(put)),
        }],
        failure: Vec::new(),
    }
}

pub(crate) fn refusal(status: &tonic::Status) -> CallError {
    CallError::Refused(status.message().to_owned())
}

/// etcd's error for a compacted revision.
const COMPACTED_ERROR: &str = "required revision has been compacted";

/// etcd's error for a user that lacks a permission.
const PERMISSION_DENIED_ERROR: &str = "permission denied";

/// Cairn's error for a leadership transfer that timed out.
const TIMED_OUT_ERROR: &str = "request timed out";

/// etcd's errors for a change that must be retried later. In order: a learner lags, a connection is too recent, a
/// member is down, another learner is joining, the leader has changed, and a leadership transfer timed out.
const RETRYABLE_ERRORS: [&str; 6] = [
    "in sync with leader",
    "unhealthy cluster",
    "not enough started members",
    "too many learner members",
    "not leader",
    "leader transfer took too long",
];

/// Maps retryable errors to `NotYet`. One of `already_done_errors` means that an earlier attempt succeeded, and maps to
/// `Done`. etcd distinguishes its errors only by their text.
fn classify_result(
    result: Result<(), CallError>,
    already_done_errors: &[&str],
) -> Result<CallOutcome, CallError> {
    match result {
        Ok(()) => Ok(CallOutcome::Done),
        Err(error) if RETRYABLE_ERRORS.iter().any(|text| error.is_refusal(text)) => {
            Ok(CallOutcome::NotYet)
        }
        Err(error)
            if already_done_errors
                .iter()
                .any(|text| error.is_refusal(text)) =>
        {
            Ok(CallOutcome::Done)
        }
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expected_errors_map_to_outcomes() {
        let classify = |text: &str| {
            classify_result(
                Err(CallError::Refused(text.into())),
                &["Peer URLs already exist"],
            )
        };
        assert_eq!(
            classify("etcdserver: Peer URLs already exists"),
            Ok(CallOutcome::Done)
        );
        let lagging = "etcdserver: can only promote a learner member which is in sync with leader";
        assert_eq!(classify(lagging), Ok(CallOutcome::NotYet));
        assert_eq!(
            classify("etcdserver: unhealthy cluster"),
            Ok(CallOutcome::NotYet)
        );
        assert!(classify("etcdserver: permission denied").is_err());
        let broken = Err(CallError::connection("unhealthy cluster"));
        assert!(classify_result(broken, &[]).is_err());
    }
}
