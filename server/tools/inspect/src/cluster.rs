//! A running Cairn or etcd as a [`Store`]. The history comes from a watch that starts in the past.

use std::{
    ops::RangeInclusive,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use anyhow::{Result, bail};
use bytes::Bytes;
use client::{Failover, Login, MAX_MESSAGE_BYTES, Members};
use futures::{
    StreamExt, TryStreamExt,
    future::{join, join_all},
    stream::{self, BoxStream},
};
use proto::{
    cairnpb::{
        FollowRequest, SiteStatus, SiteStatusRequest, UsageRequest, UsageResponse,
        journal_client::JournalClient, site_client::SiteClient, usage_client::UsageClient,
    },
    etcdserverpb::{
        AlarmType, LeaseTimeToLiveRequest, MemberListRequest, RangeRequest, RangeResponse,
        StatusRequest, StatusResponse, TxnRequest, TxnResponse, WatchCreateRequest,
        WatchProgressRequest, WatchRequest, WatchResponse, cluster_client::ClusterClient,
        kv_client::KvClient, lease_client::LeaseClient, maintenance_client::MaintenanceClient,
        watch_client::WatchClient, watch_request::RequestUnion,
    },
    mvccpb::Event,
};
use semver::Version;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::{
    Code, Request, Response, Status, Streaming, async_trait, metadata::MetadataValue,
    transport::Channel,
};

use crate::{
    Compacted, Identity, Metrics, Room, Span, Store, Unanswered, Writable,
    store::{MAX_PAGE_BYTES, PageTooLarge},
};

/// How often a watch of the past asks whether it has caught up.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(50);
/// A watch of the past fails if the member sends nothing for this long.
const WATCH_TIMEOUT: Duration = Duration::from_secs(120);
/// For each thousand revisions that etcd sends to a watcher in the past, it reads all later revisions again, and its
/// writes wait meanwhile.
const MAX_MEASURED_REVISIONS_OF_ETCD: i64 = 50_000;
/// The shortest wait after a refusal by a rate limit. etcd and a cancelled watch name none.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(200);
/// A member that needs longer for its metrics is left out.
const METRICS_TIMEOUT: Duration = Duration::from_secs(2);

/// A cluster, and the user that calls it. Clones share the connections.
#[derive(Clone)]
pub struct Cluster {
    /// The members.
    pub members: Arc<Failover>,
    /// The user; `None` to send no token.
    pub login: Option<Arc<Login>>,
    /// The caller that Cairn's audit stream names beside the user.
    pub on_behalf_of: Option<String>,
    /// For how long a call waits while a rate limit refuses it.
    pub max_limit_wait: Duration,
    /// The same members, for their metrics.
    pub pages: Option<Members>,
}

/// The cluster refused a call, or no member answered it.
#[derive(Debug, thiserror::Error)]
#[error("{}{}", .0.message(), advice(.0))]
pub struct CallError(pub Status);

fn advice(status: &Status) -> &'static str {
    match (status.code(), status.message()) {
        (Code::PermissionDenied, _) => {
            "; choose a prefix that your roles cover, or log in as another user"
        }
        (_, "etcdserver: user name is empty") => "; log in with --user",
        (_, "etcdserver: mvcc: database space exceeded") => {
            "; compact and defragment the cluster, then disarm the alarm"
        }
        _ => "",
    }
}

/// Turns a refusal for lack of permission into `None`.
///
/// # Errors
/// Any other error of `result`.
pub fn if_permitted<T>(result: Result<T>) -> Result<Option<T>> {
    let is_denied = |CallError(status): &CallError| {
        status.code() == Code::PermissionDenied && retry_delay(status).is_none()
    };
    match result {
        Err(error) if error.downcast_ref().is_some_and(is_denied) => Ok(None),
        result => result.map(Some),
    }
}

/// How long to wait, if a rate limit has refused a call.
fn retry_delay(status: &Status) -> Option<Duration> {
    let pushback = status.metadata().get("grpc-retry-pushback-ms");
    let millis = pushback.and_then(|value| value.to_str().ok()?.parse().ok());
    status
        .message()
        .contains("too many requests")
        .then(|| MIN_RETRY_DELAY.max(Duration::from_millis(millis.unwrap_or(0))))
}

/// Whether a member has refused a call because its site is not the primary.
fn is_not_primary(status: &Status) -> bool {
    let texts = ["cairn: this is a standby,", "cairn: this cluster is fenced"];
    texts.iter().any(|text| status.message().starts_with(text))
}

impl Cluster {
    /// Sends a request that is safe to repeat to any member.
    ///
    /// # Errors
    /// [`Compacted`] or [`CallError`].
    pub async fn call<Q: Clone, T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        request: Q,
        rpc: impl Fn(Channel, Request<Q>) -> F,
    ) -> Result<T> {
        let rpc_with_caller = |channel, mut request: Request<Q>| {
            if let Some(name) = &self.on_behalf_of {
                let name = MetadataValue::from_bytes(name.as_bytes());
                request.metadata_mut().insert_bin(proto::ON_BEHALF_OF, name);
            }
            rpc(channel, request)
        };
        let began = Instant::now();
        loop {
            let reply = self
                .members
                .send(self.login.as_deref(), request.clone(), &rpc_with_caller);
            let status = match reply.await {
                Ok(reply) => return Ok(reply.response.into_inner()),
                Err(status) => status,
            };
            match retry_delay(&status) {
                Some(delay) if began.elapsed() + delay <= self.max_limit_wait => sleep(delay).await,
                _ if status.message().ends_with("has been compacted") => {
                    return Err(Compacted.into());
                }
                _ => return Err(CallError(status).into()),
            }
        }
    }

    async fn status(&self) -> Result<StatusResponse> {
        self.call(StatusRequest {}, |channel, request| async {
            MaintenanceClient::new(channel).status(request).await
        })
        .await
    }

    /// Whether the alarm NOSPACE is raised. False if the status cannot be read.
    pub async fn is_full(&self) -> bool {
        self.status().await.as_ref().is_ok_and(has_nospace_alarm)
    }

    /// The metrics of each endpoint and member that serves them.
    async fn fetch_metrics(&self) -> Vec<Metrics> {
        let Some(members) = &self.pages else {
            return Vec::new();
        };
        let members = members.with_call_timeout(METRICS_TIMEOUT);
        let list = self.list_members().await.unwrap_or_default();
        let configured = members
            .configured()
            .iter()
            .map(|member| Metrics::fetch(&members, member));
        let listed = list
            .iter()
            .map(|member| Metrics::fetch_listed(&members, member));
        let (configured, listed) = join(join_all(configured), join_all(listed)).await;
        configured.into_iter().chain(listed).flatten().collect()
    }

    async fn usage(&self) -> Result<UsageResponse> {
        self.call(UsageRequest {}, |channel, request| async {
            UsageClient::new(channel).list(request).await
        })
        .await
    }

    /// The cluster's members, as the one that answers knows them.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn list_members(&self) -> Result<Vec<proto::etcdserverpb::Member>> {
        let list = self.call(MemberListRequest::default(), |channel, request| async {
            ClusterClient::new(channel).member_list(request).await
        });
        Ok(list.await?.members)
    }

    /// The events of `span` after a revision or else from now on, without the versions that they replace. The stream ends with an error.
    ///
    /// # Errors
    /// No member answers.
    pub async fn follow(
        &self,
        span: &Span,
        after: Option<i64>,
    ) -> Result<BoxStream<'static, Result<Vec<Event>>>> {
        let create = WatchCreateRequest {
            start_revision: after.map_or(0, |revision| revision.saturating_add(1)),
            ..watch_request(span)
        };
        let responses = self.watch(create, None).await?;
        let batches = stream::try_unfold(responses, async |mut responses| {
            let response = check_watch(responses.message().await)?;
            Ok(Some((response.events, responses)))
        });
        Ok(batches.boxed())
    }

    /// Opens a watch. With an interval, it keeps asking for progress notifications.
    async fn watch(
        &self,
        create: WatchCreateRequest,
        progress_interval: Option<Duration>,
    ) -> Result<OpenWatch> {
        let ended = &CancellationToken::new();
        let guard = ended.clone().drop_guard();
        let to_stream = move |create| {
            let later = stream::repeat(()).then(move |()| async move {
                sleep(progress_interval.unwrap_or(Duration::MAX)).await;
                RequestUnion::ProgressRequest(WatchProgressRequest {})
            });
            let requests = stream::iter([RequestUnion::CreateRequest(create)]).chain(later);
            requests
                .take_until(ended.clone().cancelled_owned())
                .map(|request| WatchRequest {
                    request_union: Some(request),
                })
        };
        self.call(create, move |channel, request| async move {
            let mut client = WatchClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
            let mut responses = client.watch(request.map(to_stream)).await?;
            // The first response confirms the watch or refuses it. A refusal as an error here renews an expired token.
            match responses.get_mut().message().await? {
                Some(first) if first.canceled && first.compact_revision == 0 => {
                    Err(Status::permission_denied(first.cancel_reason))
                }
                _ => Ok(responses),
            }
        })
        .await
        .map(|responses| OpenWatch {
            responses,
            _end_on_drop: guard,
        })
    }

    /// Whether the members answer a progress request only after they have sent all earlier events.
    async fn has_reliable_progress(&self) -> bool {
        let version = self
            .status()
            .await
            .map(|status| Version::parse(&status.version));
        let Ok(Ok(version)) = version else {
            // Only newer versions restrict the status.
            return true;
        };
        version >= Version::new(3, 5, 13)
            || (Version::new(3, 4, 31)..Version::new(3, 5, 0)).contains(&version)
    }
}

#[async_trait]
impl Store for Cluster {
    async fn revisions(&self, span: &Span) -> Result<RangeInclusive<i64>> {
        // No call returns the compacted revision, but a watch from before it is cancelled with it.
        let oldest = match self.range(probe(span, 1)).await {
            Ok(_) => 1,
            Err(error) if error.is::<Compacted>() => {
                let from_start = WatchCreateRequest {
                    start_revision: 1,
                    ..watch_request(&Span::Key(span.bounds().0))
                };
                let mut responses = self.watch(from_start, None).await?;
                match timeout(WATCH_TIMEOUT, responses.message()).await {
                    Ok(Ok(Some(response))) if response.canceled => response.compact_revision,
                    Ok(Err(status)) => return Err(CallError(status).into()),
                    _ => bail!("the member did not report its compacted revision"),
                }
            }
            Err(error) => return Err(error),
        };
        Ok(oldest..=self.newest_revision(span).await?)
    }

    async fn newest_revision(&self, span: &Span) -> Result<i64> {
        Ok(self
            .range(probe(span, 0))
            .await?
            .header
            .unwrap_or_default()
            .revision)
    }

    async fn range(&self, request: RangeRequest) -> Result<RangeResponse> {
        let max_bytes = if request.limit == 1 || request.range_end.is_empty() {
            MAX_MESSAGE_BYTES
        } else {
            MAX_PAGE_BYTES
        };
        let response = self.call(request, move |channel, request| async move {
            let mut client = KvClient::new(channel).max_decoding_message_size(max_bytes);
            let (metadata, extensions, range) = request.into_parts();
            let request = |serializable| {
                let range = RangeRequest {
                    serializable,
                    ..range.clone()
                };
                Request::from_parts(metadata.clone(), extensions.clone(), range)
            };
            match client.range(request(range.serializable)).await {
                // People look into a standby for an earlier state, and into a replaced primary for its lost writes.
                Err(status) if is_not_primary(&status) => client.range(request(true)).await,
                result => result,
            }
        });
        response.await.map_err(|error| {
            // The first text is that of this client's limit, the second that of the server's.
            let text = error.to_string();
            if text.contains("message length too large") || text.contains("larger than max") {
                PageTooLarge.into()
            } else {
                error
            }
        })
    }

    fn events(
        &self,
        span: &Span,
        revisions: RangeInclusive<i64>,
    ) -> BoxStream<'_, Result<Vec<Event>>> {
        if revisions.is_empty() {
            return stream::empty().boxed();
        }
        let span = span.clone();
        let open = async move {
            // Without reliable progress, only an event of the last revision shows the end. So all keys are watched.
            let (watched, progress_interval) = if self.has_reliable_progress().await {
                (span.clone(), Some(PROGRESS_INTERVAL))
            } else {
                (Span::Prefix("".into()), None)
            };
            let create = WatchCreateRequest {
                start_revision: *revisions.start(),
                prev_kv: true,
                ..watch_request(&watched)
            };
            let watch = PastWatch {
                responses: self.watch(create, progress_interval).await?,
                span,
                last_revision: *revisions.end(),
            };
            anyhow::Ok(stream::try_unfold(Some(watch), PastWatch::next))
        };
        stream::once(open).try_flatten().boxed()
    }

    async fn max_measured_revisions(&self) -> i64 {
        // Cairn answers this call or refuses it. etcd does not know it.
        match self.usage().await.map_err(anyhow::Error::downcast) {
            Err(Ok(CallError(status))) if status.code() == Code::Unimplemented => {
                MAX_MEASURED_REVISIONS_OF_ETCD
            }
            _ => i64::MAX,
        }
    }
}

#[async_trait]
impl Writable for Cluster {
    async fn txn(&self, request: TxnRequest) -> Result<TxnResponse> {
        let may_be_applied = AtomicBool::new(false);
        let response = self.call(request, |channel, request| async {
            if may_be_applied.swap(true, Relaxed) {
                return Ok(Response::new(None));
            }
            let mut client = KvClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
            let response = client.txn(request).await;
            if let Err(status) = &response
                && (proto::errors::needs_login(status.message())
                    || retry_delay(status).is_some()
                    || is_not_primary(status))
            {
                may_be_applied.store(false, Relaxed);
            }
            Ok(response?.map(Some))
        });
        match response.await {
            Err(error)
                if may_be_applied.load(Relaxed)
                    && error
                        .downcast_ref()
                        .is_some_and(|CallError(status)| status.code() == Code::Unavailable) =>
            {
                Err(error.context(Unanswered))
            }
            response => Ok(response?.ok_or(Unanswered)?),
        }
    }

    async fn room(&self) -> Option<Room> {
        // The status has the quota only from etcd 3.6 on, and only of one member. Any member can raise the alarm.
        let (status, pages) = join(self.status(), self.fetch_metrics()).await;
        if status.as_ref().is_ok_and(has_nospace_alarm) {
            return Some(Room {
                free: 0,
                has_etcd: false,
            });
        }
        let sizes = pages.iter().filter_map(|metrics| {
            let gauge = |name| Some(metrics.sum(name, "")? as i64);
            gauge("etcd_server_quota_backend_bytes").zip(gauge("etcd_mvcc_db_total_size_in_bytes"))
        });
        let sizes = sizes.chain(status.map(|status| (status.db_size_quota, status.db_size)));
        let free = |(quota, size): (i64, i64)| match quota {
            0 => None,
            ..0 => Some(u64::MAX),
            _ => Some(quota.saturating_sub(size).max(0).unsigned_abs()),
        };
        Some(Room {
            free: sizes.filter_map(free).min()?,
            has_etcd: pages.is_empty()
                || pages
                    .iter()
                    .any(|metrics| metrics.sum("cairn_build_info", "").is_none()),
        })
    }

    async fn free_bytes_by_prefix(&self) -> Vec<(Bytes, u64)> {
        let accounts = self.usage().await.unwrap_or_default().accounts.into_iter();
        let limited = accounts
            .filter(|account| account.kind == "prefix")
            .filter_map(|account| {
                let limit = *account.limits.get("storedBytes")? as u64;
                Some((
                    account.name.into(),
                    limit.saturating_sub(account.stored_bytes?),
                ))
            });
        limited.collect()
    }

    async fn time_to_live(&self, lease: i64) -> Result<Option<i64>> {
        let request = LeaseTimeToLiveRequest {
            id: lease,
            keys: false,
        };
        let response = self.call(request, |channel, request| async {
            LeaseClient::new(channel).lease_time_to_live(request).await
        });
        Ok(Some(response.await?.ttl).filter(|seconds| *seconds >= 0))
    }

    async fn identity(&self, span: &Span) -> Result<Identity> {
        let probe = RangeRequest {
            key: span.bounds().0,
            count_only: true,
            ..RangeRequest::default()
        };
        let mut header = self.range(probe.clone()).await?.header.unwrap_or_default();
        // A standby has the ID 0. If the endpoints have its primary too, the writes would go there.
        for member in 0..self
            .pages
            .as_ref()
            .map_or(0, |members| members.configured().len())
        {
            if header.cluster_id == 0 {
                self.members.prefer_next_member(member);
                header = self.range(probe.clone()).await?.header.unwrap_or_default();
            }
        }

        let read_status = || {
            self.call(SiteStatusRequest::default(), |channel, request| async {
                SiteClient::new(channel).status(request).await
            })
        };
        let is_hidden = |CallError(status): &CallError| {
            matches!(status.code(), Code::Unimplemented | Code::PermissionDenied)
        };
        let status = match read_status().await {
            // A history gets its ID when its journal is first opened.
            Ok(status) if succession::history::ids(&status.histories).is_empty() => {
                let _ = self
                    .call(FollowRequest::default(), |channel, request| async {
                        JournalClient::new(channel).follow(request).await
                    })
                    .await;
                read_status().await?
            }
            Err(error) if error.downcast_ref().is_some_and(is_hidden) => SiteStatus::default(),
            status => status?,
        };
        // The history of a promoted cluster has that cluster's ID.
        let mut continued = Vec::new();
        let mut current = succession::history::ids(&status.histories);
        for fork in status.forks.iter().rev() {
            if fork.is_forced || !current.contains(&fork.cluster_id) {
                break;
            }
            current = &fork.source_history;
            continued.extend_from_slice(current);
        }
        let replaced = status
            .forks
            .into_iter()
            .flat_map(|fork| fork.source_history.into_iter().chain([fork.source]));
        let own = status.histories.into_iter().flat_map(|history| history.ids);
        Ok(Identity {
            cluster_id: header.cluster_id,
            revision: header.revision,
            continued,
            lineage: replaced.chain(own).collect(),
        })
    }
}

fn has_nospace_alarm(status: &StatusResponse) -> bool {
    let name = AlarmType::Nospace.as_str_name();
    status.errors.iter().any(|error| error.contains(name))
}

/// A watch that ends at a revision.
struct PastWatch {
    responses: OpenWatch,
    span: Span,
    last_revision: i64,
}

impl PastWatch {
    /// The next events, and the watch if more may follow.
    async fn next(watch: Option<Self>) -> Result<Option<(Vec<Event>, Option<Self>)>> {
        let Some(mut watch) = watch else {
            return Ok(None);
        };
        let Ok(received) = timeout(WATCH_TIMEOUT, watch.responses.message()).await else {
            bail!("the member has stopped sending its history");
        };
        let mut response = check_watch(received)?;

        let revision_of = |event: &Event| event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
        // A response without events is a progress notification. A fragment may end inside a revision.
        let complete_revision = match response.events.last() {
            None => response.header.unwrap_or_default().revision,
            Some(last) => revision_of(last) - i64::from(response.fragment),
        };
        response.events.retain(|event| {
            let is_in_span = event
                .kv
                .as_ref()
                .is_some_and(|kv| watch.span.contains(&kv.key));
            is_in_span && revision_of(event) <= watch.last_revision
        });
        let has_more = complete_revision < watch.last_revision;
        Ok(Some((response.events, has_more.then_some(watch))))
    }
}

/// A member keeps a watch until its stream of requests has ended too.
struct OpenWatch {
    responses: Streaming<WatchResponse>,
    _end_on_drop: DropGuard,
}

impl OpenWatch {
    async fn message(&mut self) -> Result<Option<WatchResponse>, Status> {
        self.responses.message().await
    }
}

/// The cheapest read that needs only the permission for `span`.
fn probe(span: &Span, revision: i64) -> RangeRequest {
    RangeRequest {
        key: span.bounds().0,
        revision,
        count_only: true,
        ..RangeRequest::default()
    }
}

fn watch_request(span: &Span) -> WatchCreateRequest {
    let (key, range_end) = span.bounds();
    WatchCreateRequest {
        key,
        range_end,
        fragment: true,
        ..WatchCreateRequest::default()
    }
}

/// The response of a watch, unless it has ended.
fn check_watch(received: Result<Option<WatchResponse>, Status>) -> Result<WatchResponse> {
    match received.map_err(CallError)? {
        Some(response) if response.compact_revision > 0 => Err(Compacted.into()),
        Some(response) if !response.canceled => Ok(response),
        Some(response) => bail!("the member ended the watch: {}", response.cancel_reason),
        None => bail!("the member ended the watch"),
    }
}
