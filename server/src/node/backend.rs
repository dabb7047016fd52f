//! Implements the client API's `Backend` for a node.

use std::{
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use api::{
    Backend, Caller, SnapshotFile,
    backend::{
        AuthRequest, Identity, JournalError, Limits, LogEntry, MemberState, ReadPermit,
        SnapshotRoom, Versions, WatchPermit,
    },
};
use budget::Budget;
use mvcc::Engine;
use peer::MemberHash;
use prost::Message;
use proto::{
    cairnpb::{FollowResponse, Position},
    etcdserverpb::{
        AlarmMember, AlarmRequest, AlarmResponse, AlarmType, CompactionRequest, CompactionResponse,
        DeleteRangeRequest, DeleteRangeResponse, DowngradeInfo, DowngradeRequest, HashKvRequest,
        HashKvResponse, HashResponse, InternalRaftRequest, LeaseGrantRequest, LeaseGrantResponse,
        LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus,
        LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, Member, MemberAddRequest,
        MemberUpdateRequest, PutRequest, PutResponse, RangeRequest, RangeResponse, RequestHeader,
        ResponseHeader, StatusResponse, TxnRequest, TxnResponse,
    },
    framed,
};
use state::{Auth, AuthInfo, AuthReply, Error, Published, Reply, validate, version};
use tokio::{
    sync::{mpsc, oneshot},
    time::{sleep, timeout, timeout_at},
};
use tracing::{info, warn};

use super::{
    apply::ApplyInput,
    journal, membership, parts,
    raft::{Proposal, RaftInput, Ticket},
    shared::{MAX_APPLY_GAP, MAX_PRIORITY_GAP, Shared, Snapshot},
    snapshots, tasks, telemetry, watches,
};

/// Polling interval for a lease revocation, a new leader, or the entry of a token.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The backend of the client API.
#[derive(Clone)]
pub(crate) struct NodeBackend {
    shared: Arc<Shared>,
}

/// Unwraps the reply that a request of this kind gets.
macro_rules! expect {
    ($reply:expr, $kind:ident) => {
        match $reply {
            Reply::$kind(response) => Ok(response),
            // Request IDs are unique, so a reply of another kind belongs to another request. The outcome is unknown.
            _ => Err(Error::Stopped),
        }
    };
}

impl NodeBackend {
    pub fn new(shared: Arc<Shared>) -> Self {
        Self { shared }
    }

    pub(super) fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    fn published(&self) -> Arc<Published<Snapshot>> {
        self.shared.published.load_full()
    }

    /// Proposes a request without a user. See [`Self::propose_by`].
    pub fn propose(
        &self,
        request: InternalRaftRequest,
    ) -> impl Future<Output = Result<Reply, Error>> + Send {
        self.propose_by(AuthInfo::default(), Box::new(request))
    }

    /// Proposes a user's request and waits until it is applied.
    ///
    /// The request has a field for each kind, and is well over a kilobyte. The box avoids copying it from future to
    /// future.
    pub async fn propose_by(
        &self,
        by: AuthInfo,
        mut request: Box<InternalRaftRequest>,
    ) -> Result<Reply, Error> {
        let shared = &self.shared;
        let id = self.set_header(by, &mut request).map_err(trace_failure)?;
        validate::check_request(&request)?;
        let asked = state::request_type(&request);
        let length = request.encoded_len();
        if length > shared.settings.max_request_bytes {
            return Err(trace_failure(Error::RequestTooLarge));
        }
        let answered = self.answer_bytes(&request);
        let _counted = shared.budget.hold_request(length);
        let began = shared.now();
        let deadline = shared.instant_of(began + shared.settings.request_timeout());
        let mut ticket = None;
        let outcome = timeout_at(deadline.into(), async {
            let waiting = shared.wait_for(id).count_failure_on_drop();
            // The expected size of the response counts too, so requests with large responses wait for each other.
            let reservation = shared.budget.reserve_write(length.saturating_add(answered));
            let ticket = ticket.insert(Ticket::new(reservation.await));
            let mut data = Vec::with_capacity(length);
            request.encode_raw(&mut data);
            drop(request);
            spans::event("Send raft proposal");
            shared.inbox.push_proposal(Proposal {
                data: data.into(),
                deadline,
                ticket: Arc::clone(ticket),
            });
            shared.inbox.announce(&shared.to_raft).await?;
            let reply = waiting.wait_for_reply().await;
            spans::event("Receive raft result");
            reply
        });
        let outcome = outcome.await;
        let took = shared.now().saturating_sub(began);
        let through = !matches!(outcome, Err(_) | Ok(Err(Error::Stopped)));
        shared.counters.record_request(asked, took, through);
        match outcome {
            Ok(outcome) => outcome,
            Err(_) if ticket.is_some_and(|ticket| ticket.is_taken()) => {
                Err(trace_failure(shared.timeout_since(began)))
            }
            Err(_) => Err(trace_failure(Error::NotProposed)),
        }
    }

    /// Refuses a request while too many entries are unapplied. As in etcd, this comes before authentication.
    pub(super) fn admit_more(&self, request: &InternalRaftRequest) -> Result<(), Error> {
        let shared = &self.shared;
        let committed = shared.raft.committed.load(Ordering::Acquire);
        let applied = shared.applied.load(Ordering::Acquire);
        let gap = if shared.settings.priority_request && request.lease_revoke.is_some() {
            MAX_PRIORITY_GAP
        } else {
            MAX_APPLY_GAP
        };
        if committed > applied + gap {
            Err(Error::TooManyRequests)
        } else {
            Ok(())
        }
    }

    /// Sets the ID and the user of a request, unless too many entries are unapplied.
    pub fn set_header(
        &self,
        by: AuthInfo,
        request: &mut InternalRaftRequest,
    ) -> Result<u64, Error> {
        self.admit_more(request)?;
        let id = self.shared.next_id();
        request.header = Some(RequestHeader {
            id,
            username: by.username,
            auth_revision: by.revision,
        });
        Ok(id)
    }

    /// Refuses a request that would exceed the quota, and raises the NOSPACE alarm, as in etcd.
    async fn admit_size(&self, cost: i64) -> Result<(), Error> {
        let Some(quota) = state::cost::quota(self.shared.settings.quota_bytes) else {
            return Ok(());
        };
        let raised = {
            let published = self.shared.published.load();
            if cost == 0 || published.view.size().saturating_add(cost) < quota {
                return Ok(());
            }
            let own = self.shared.settings.member_id;
            published.alarms.is_raised_by(own, AlarmType::Nospace)
        };
        if !raised {
            warn!("a request would go beyond the quota; raising the NOSPACE alarm");
            // Boxed: few calls get here, but the future would enlarge all of them.
            Box::pin(tasks::raise_no_space(&self.shared, Vec::new())).await;
        }
        Err(Error::NoSpace)
    }

    /// Waits until all entries are applied that were committed when the call began.
    pub(super) async fn wait_linearizable(&self) -> Result<(), Error> {
        let shared = &self.shared;
        let committed = || shared.raft.committed.load(Ordering::Acquire);
        if shared.raft.reads_alone.load(Ordering::Acquire)
            && shared.applied.load(Ordering::Acquire) >= committed()
        {
            return Ok(());
        }
        let read = async {
            let (reader, index) = oneshot::channel();
            shared.inbox.push_reader(reader);
            shared.inbox.announce(&shared.to_raft).await?;
            let index = index.await.map_err(|_| Error::Stopped)?;
            shared.wait_applied(index).await;
            Ok(())
        };
        match timeout(shared.settings.request_timeout(), read).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) => {
                shared.counters.failed_reads.fetch_add(1, Ordering::Relaxed);
                Err(error)
            }
            Err(_) => {
                shared.counters.slow_reads.fetch_add(1, Ordering::Relaxed);
                Err(Error::Timeout)
            }
        }
    }

    /// Reads a state on a blocking thread.
    async fn read_blocking<T: Send + 'static>(
        &self,
        published: Arc<Published<Snapshot>>,
        read: impl FnOnce(&Published<Snapshot>) -> Result<T, mvcc::Error> + Send + 'static,
    ) -> Result<T, Error> {
        let read = tokio::task::spawn_blocking(move || read(&published)).await;
        self.map_store_error(read.map_err(|_| Error::Stopped)?)
    }

    /// The hash of this member's keys at a revision; 0 is the current one.
    pub async fn hash_at(&self, revision: i64) -> Result<MemberHash, Error> {
        let began = Instant::now();
        let hash = move |published: &Published<Snapshot>| {
            let view = &published.view;
            view.hash_kv(revision).map(|hash| (hash, view.revision()))
        };
        let (hash, current) = self.read_blocking(self.published(), hash).await?;
        self.shared.counters.record_hash(began.elapsed());
        Ok(MemberHash {
            current,
            hash: hash.hash,
            compact_revision: hash.compact_revision,
            revision: hash.revision,
        })
    }

    /// Converts a store error to a client error. Any other store error is fatal for the node.
    pub(super) fn map_store_error<T>(&self, result: Result<T, mvcc::Error>) -> Result<T, Error> {
        result.map_err(|error| {
            Error::of_store(&error).unwrap_or_else(|| {
                self.shared.fail_node(error);
                Error::Stopped
            })
        })
    }

    /// Waits until an expired lease is revoked, or this member loses leadership.
    async fn wait_revoked(&self, id: i64) -> Error {
        let limit = self.shared.settings.request_timeout();
        let revoked = async {
            loop {
                {
                    let lessor = super::lock_lessor(&self.shared);
                    if !lessor.contains(id) {
                        return Error::LeaseNotFound;
                    }
                    if !lessor.is_primary() {
                        return Error::NoLeader;
                    }
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        timeout(limit, revoked).await.unwrap_or(Error::Timeout)
    }

    /// On the primary lessor, waits until all committed entries are applied. A follower may apply a grant before this
    /// member does, and its client may already use the lease.
    pub async fn wait_granted(&self) -> Result<(), Error> {
        if !super::lock_lessor(&self.shared).is_primary() {
            return Err(Error::NotLeader);
        }
        let committed = self.shared.raft.committed.load(Ordering::Acquire);
        if self.shared.applied.load(Ordering::Acquire) >= committed {
            return Ok(());
        }
        let applied = self.shared.wait_applied(committed);
        let waited = timeout(self.shared.settings.request_timeout(), applied).await;
        waited.map_err(|_| Error::Timeout)
    }

    /// Checks that this member is still the leader. While its process or disk was stalled, another member may have been
    /// elected. Leases then expire by that member's clock.
    ///
    /// # Errors
    /// `NotLeader` if this member is not the leader. `NotPrimary` if no quorum confirms it in time.
    pub async fn check_still_leader(&self) -> Result<(), Error> {
        if !self.shared.is_leader() {
            Err(Error::NotLeader)
        } else if self.shared.is_active() {
            Ok(())
        } else {
            self.confirm_leadership().await
        }
    }

    /// Confirms leadership with a quorum, and waits until all entries committed so far, by any leader, are applied.
    async fn confirm_leadership(&self) -> Result<(), Error> {
        let shared = &self.shared;
        let asked = timeout(shared.settings.election, self.wait_linearizable()).await;
        match asked {
            _ if !shared.is_leader() => Err(Error::NotLeader),
            Ok(Ok(())) => Ok(()),
            _ => Err(Error::NotPrimary),
        }
    }

    /// Confirms leadership before an unknown lease is reported as not found. A new leader may have granted the lease
    /// while this member still considers itself the leader.
    async fn confirm_unknown_lease(&self, id: i64) -> Result<(), Error> {
        if super::lock_lessor(&self.shared).contains(id) {
            return Ok(());
        }
        self.confirm_leadership().await
    }

    /// Renews a lease locally, if this member is the primary lessor.
    pub async fn renew_here(&self, id: i64) -> Result<i64, Error> {
        self.check_still_leader().await?;
        let known = super::lock_lessor(&self.shared).contains(id);
        // A known lease is renewed without waiting for the apply backlog.
        if !(known && self.shared.settings.fast_lease_keep_alive) {
            self.wait_granted().await?;
            self.confirm_unknown_lease(id).await?;
        }
        // Clear the checkpoint, or the next leader would expire the lease too early.
        let must_clear = super::lock_lessor(&self.shared).must_forget_checkpoint(id);
        if must_clear {
            Box::pin(tasks::checkpoint(&self.shared, vec![(id, 0)])).await?;
        }
        let renewed = {
            let mut lessor = super::lock_lessor(&self.shared);
            if !lessor.is_primary() {
                return Err(Error::NotLeader);
            }
            lessor.renew(id, self.shared.now())?
        };
        match renewed {
            Some(ttl) => {
                let renewed = &self.shared.counters.leases_renewed;
                renewed.fetch_add(1, Ordering::Relaxed);
                Ok(ttl)
            }
            None => Err(self.wait_revoked(id).await),
        }
    }

    async fn may_renew(&self, caller: &Caller, id: i64) -> Result<(), Error> {
        let permit = self.permit_lease(caller, &[id], may_write).await?;
        self.recheck_permit(permit)
    }

    /// Renews a lease locally, if the caller may write its keys.
    async fn renew_for(&self, caller: &Caller, id: i64) -> Result<i64, Error> {
        // Check first: the wait below can only succeed on the leader.
        self.check_still_leader().await?;
        if self.is_auth_enabled() {
            // The keys of the lease are known once all committed entries are applied.
            self.wait_granted().await?;
        }
        self.may_renew(caller, id).await?;
        self.renew_here(id).await
    }

    /// The remaining TTL of a lease, if this member is the primary lessor.
    pub async fn time_to_live_here(
        &self,
        r: LeaseTimeToLiveRequest,
    ) -> Result<LeaseTimeToLiveResponse, Error> {
        self.check_still_leader().await?;
        self.wait_granted().await?;
        self.confirm_unknown_lease(r.id).await?;
        let left = {
            let lessor = super::lock_lessor(&self.shared);
            if !lessor.is_primary() {
                return Err(Error::NotLeader);
            }
            lessor.time_to_live(r.id, self.shared.now())
        };
        let left = left.ok_or(Error::LeaseNotFound)?;
        let keys = if r.keys {
            self.map_store_error(self.published().view.lease_keys(r.id))?
        } else {
            Vec::new()
        };
        Ok(LeaseTimeToLiveResponse {
            header: None,
            id: r.id,
            ttl: left.remaining,
            granted_ttl: left.granted,
            keys,
        })
    }

    /// The client and the peer URLs for the leader, if it is another member. The leader manages leases.
    fn remote_leader(&self) -> Option<(peer::Client, Vec<String>)> {
        let transport = self.shared.transport()?;
        let urls = self.shared.leader_urls()?;
        Some((transport.client().clone(), urls))
    }

    /// Runs a request that only the leader can answer. Retries while there is no leader, up to the request timeout.
    async fn ask_leader<T, F>(&self, ask: impl Fn() -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let limit = self.shared.settings.request_timeout();
        let asked = timeout(limit, async {
            loop {
                let answer = ask().await;
                if !is_leaderless(&answer) {
                    return answer;
                }
                sleep(POLL_INTERVAL).await;
            }
        });
        let asked = asked.await;
        asked.map_err(|_| match self.shared.leader() {
            0 => Error::NoLeader,
            _ => Error::Timeout,
        })?
    }
}

/// Records in the span why a proposal was not applied.
pub(super) fn trace_failure(error: Error) -> Error {
    spans::record_error(&error);
    error
}

fn may_read(auth: &Auth, by: &AuthInfo, key: &[u8]) -> Result<(), Error> {
    auth.check_read(by, key, b"")
}

fn may_write(auth: &Auth, by: &AuthInfo, key: &[u8]) -> Result<(), Error> {
    auth.check_write(by, key, b"")
}

/// Whether another attempt may find the leader.
fn is_leaderless<T>(answer: &Result<T, Error>) -> bool {
    matches!(
        answer,
        Err(Error::NotLeader | Error::NoLeader | Error::Unhealthy)
    )
}

/// Rewrites the engine's files, and subtracts the reclaimed space from the database size.
async fn defragment(shared: Arc<Shared>) -> Result<(), Error> {
    let engine = shared.engine.load_full();
    let counters = &shared.counters;
    let began = Instant::now();
    info!("starting defragment");
    counters.defragmenting.fetch_add(1, Ordering::Relaxed);
    let done = tokio::task::spawn_blocking(move || engine.defragment()).await;
    counters.defragmenting.fetch_sub(1, Ordering::Relaxed);
    counters.record_defragmentation(began.elapsed());
    if let Err(error) = done.map_err(|_| Error::Stopped)? {
        shared.fail_node(error);
        return Err(Error::Stopped);
    }
    let (done, accounted) = oneshot::channel();
    let input = ApplyInput::Defragmented(done);
    shared.to_apply.send(input).map_err(|_| Error::Stopped)?;
    accounted.await.map_err(|_| Error::Stopped)?;
    info!(took = ?began.elapsed(), "finished defragment");
    Ok(())
}

impl Backend for NodeBackend {
    type Watch = watches::Handle;

    fn identity(&self) -> Identity {
        Identity {
            cluster_id: self.shared.settings.cluster_id,
            member_id: self.shared.settings.member_id,
        }
    }

    fn member_state(&self) -> MemberState {
        let shared = &self.shared;
        let published = shared.published.load();
        let own = published.members.get(shared.settings.member_id);
        MemberState {
            revision: published.view.revision(),
            term: shared.raft.term.load(Ordering::Acquire),
            leader: shared.leader(),
            is_learner: own.is_some_and(|member| member.is_learner),
            leaderless_for: shared.leaderless_for(),
        }
    }

    fn limits(&self) -> Limits {
        let settings = &self.shared.settings;
        Limits {
            max_request_bytes: settings.max_request_bytes,
            max_txn_ops: settings.max_txn_ops,
            max_concurrent_streams: settings.max_concurrent_streams,
            leaderless_grace: 3 * settings.election,
            slow: settings.slow,
        }
    }

    fn versions(&self) -> Versions {
        let published = self.shared.published.load();
        Versions {
            server: version::SERVER.to_string(),
            cluster: published.cluster_version.map(|version| version.to_string()),
            storage: published.storage_version.map(|version| version.to_string()),
        }
    }

    fn alarms(&self) -> Vec<AlarmMember> {
        self.shared.published.load().alarms.of(AlarmType::None)
    }

    fn meter(&self) -> &Arc<api::Meter> {
        &self.shared.meter
    }

    fn budget(&self) -> &Budget {
        &self.shared.budget
    }

    fn metrics(&self) -> String {
        telemetry::metrics(&self.shared)
    }

    async fn wait_linearizable(&self) -> Result<(), Error> {
        self.wait_linearizable().await
    }

    fn is_serving(&self) -> bool {
        let shared = &self.shared;
        let stops = shared.settings.stop_service_on_defrag;
        !stops || shared.counters.defragmenting.load(Ordering::Relaxed) == 0
    }

    fn needs_credentials(&self) -> bool {
        self.is_auth_enabled()
    }

    fn count_slow_read(&self) {
        self.shared.counters.applied_slowly();
    }

    async fn permit_read(
        &self,
        caller: &Caller,
        key: &[u8],
        range_end: &[u8],
    ) -> Result<ReadPermit, Error> {
        self.permit_range(caller, key, range_end).await
    }

    async fn permit_watch(
        &self,
        caller: &Caller,
        key: &[u8],
        range_end: &[u8],
    ) -> Result<WatchPermit, Error> {
        self.permit_watcher(caller, key, range_end).await
    }

    fn recheck_permit(&self, permit: ReadPermit) -> Result<(), Error> {
        self.recheck_permit(permit)
    }

    async fn require_user(&self, caller: &Caller) -> Result<(), Error> {
        self.require_known_user(caller).await
    }

    async fn require_root(&self, caller: &Caller) -> Result<(), Error> {
        self.root(caller).await
    }

    async fn auth(&self, caller: &Caller, r: AuthRequest) -> Result<AuthReply, Error> {
        self.change_auth(caller, r).await
    }

    async fn range(
        &self,
        caller: &Caller,
        r: RangeRequest,
    ) -> Result<framed::RangeResponse, Error> {
        let _part = parts::range(&r);
        let began = self.shared.now();
        if !r.serializable {
            let _counted = self
                .shared
                .budget
                .hold_request(r.key.len() + r.range_end.len());
            self.wait_linearizable().await?;
        }
        let waited = self.shared.now();
        let answer = self.read_for(caller, r).await;
        let ended = self.shared.now();
        let counters = &self.shared.counters;
        counters.record_range(ended.saturating_sub(waited), answer.is_ok());
        let took = ended.saturating_sub(began);
        counters.record_request(state::RANGE, took, answer.is_ok());
        answer
    }

    async fn read(&self, r: RangeRequest) -> Result<RangeResponse, Error> {
        // The response is counted only when it is sent. If the budget is full, reserve an estimate until then, so that
        // others wait.
        let estimate = self.shared.settings.max_request_bytes;
        let _held = self.shared.budget.wait_for_responses(estimate).await;
        let began = self.shared.now();
        let read = self.read_blocking(self.published(), move |published| published.view.range(&r));
        let answer = read.await;
        let took = self.shared.now().saturating_sub(began);
        self.shared.counters.record_range(took, answer.is_ok());
        answer
    }

    async fn put(&self, caller: &Caller, r: PutRequest) -> Result<PutResponse, Error> {
        self.admit_size(state::cost::put(&r)).await?;
        let part = parts::put(&r);
        let request = InternalRaftRequest {
            put: Some(r),
            ..InternalRaftRequest::default()
        };
        let proposed = part.run(self.propose_for(caller, request));
        expect!(proposed.await?, Put)
    }

    async fn delete_range(
        &self,
        caller: &Caller,
        r: DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse, Error> {
        let part = parts::delete_range(&r);
        let request = InternalRaftRequest {
            delete_range: Some(r),
            ..InternalRaftRequest::default()
        };
        let proposed = part.run(self.propose_for(caller, request));
        expect!(proposed.await?, DeleteRange)
    }

    async fn txn(&self, caller: &Caller, r: TxnRequest) -> Result<TxnResponse, Error> {
        if mvcc::is_read_only(&r) {
            let _part = parts::txn(&r);
            if !mvcc::is_serializable(&r) {
                let _counted = self.shared.budget.hold_request(r.encoded_len());
                self.wait_linearizable().await?;
            }
            let began = self.shared.now();
            let answer = self.read_for(caller, r).await;
            let counters = &self.shared.counters;
            let took = self.shared.now().saturating_sub(began);
            counters.record_request(telemetry::READONLY_TXN, took, answer.is_ok());
            return answer.map(|(response, ranges)| {
                counters.read_txn(ranges);
                response
            });
        }
        self.admit_size(state::cost::txn(&r)).await?;
        let part = parts::txn(&r);
        let request = InternalRaftRequest {
            txn: Some(r),
            ..InternalRaftRequest::default()
        };
        let proposed = part.run(self.propose_for(caller, request));
        expect!(proposed.await?, Txn)
    }

    async fn compact(
        &self,
        caller: &Caller,
        r: CompactionRequest,
    ) -> Result<CompactionResponse, Error> {
        let part = parts::compact(&r);
        let mut compacted = self.shared.compacted.subscribe();
        let request = InternalRaftRequest {
            compaction: Some(r),
            ..InternalRaftRequest::default()
        };
        let proposed = part.clone().run(self.propose_for(caller, request));
        let response = expect!(proposed.await?, Compaction)?;
        if r.physical {
            let done = compacted.wait_for(|done| *done >= r.revision).await;
            done.map_err(|_| Error::Stopped)?;
        }
        Ok(response)
    }

    async fn lease_grant(
        &self,
        caller: &Caller,
        mut r: LeaseGrantRequest,
    ) -> Result<LeaseGrantResponse, Error> {
        self.admit_size(state::cost::LEASE).await?;
        while r.id == 0 {
            // As in etcd, use a request ID without its sign bit. It is unique.
            r.id = (self.shared.next_id() & i64::MAX as u64) as i64;
        }
        let part = parts::lease_grant(&r);
        self.require_known_user(caller).await?;
        let request = InternalRaftRequest {
            lease_grant: Some(r),
            ..InternalRaftRequest::default()
        };
        let proposed = part.run(self.propose_for(caller, request));
        expect!(proposed.await?, LeaseGrant)
    }

    async fn lease_revoke(
        &self,
        caller: &Caller,
        r: LeaseRevokeRequest,
    ) -> Result<LeaseRevokeResponse, Error> {
        let part = parts::lease_revoke(&r);
        self.require_known_user(caller).await?;
        let request = InternalRaftRequest {
            lease_revoke: Some(r),
            ..InternalRaftRequest::default()
        };
        let proposed = part.run(self.propose_for(caller, request));
        expect!(proposed.await?, LeaseRevoke)
    }

    async fn lease_keep_alive(&self, caller: &Caller, id: i64) -> Result<i64, Error> {
        let _part = parts::lease_renew(id);
        self.ask_leader(|| async move {
            match self.remote_leader() {
                Some((client, urls)) => {
                    self.may_renew(caller, id).await?;
                    Box::pin(client.renew_lease(&urls, id)).await
                }
                None => self.renew_for(caller, id).await,
            }
        })
        .await
    }

    async fn lease_time_to_live(
        &self,
        caller: &Caller,
        r: LeaseTimeToLiveRequest,
    ) -> Result<LeaseTimeToLiveResponse, Error> {
        self.require_known_user(caller).await?;
        let permit = if r.keys {
            self.permit_lease(caller, &[r.id], may_read).await?
        } else {
            ReadPermit(None)
        };
        let asked = self.ask_leader(|| async move {
            match self.remote_leader() {
                Some((client, urls)) => client.lease_time_to_live(&urls, r).await,
                None => self.time_to_live_here(r).await,
            }
        });
        let mut response = asked.await?;
        self.recheck_permit(permit)?;
        // Drop the leader's header, so that the response gets this member's.
        response.header = None;
        Ok(response)
    }

    async fn lease_leases(&self, caller: &Caller) -> Result<LeaseLeasesResponse, Error> {
        let ids = super::lock_lessor(&self.shared).ids();
        let permit = self.permit_lease(caller, &ids, may_read).await?;
        self.recheck_permit(permit)?;
        Ok(LeaseLeasesResponse {
            header: None,
            leases: ids.into_iter().map(|id| LeaseStatus { id }).collect(),
        })
    }

    async fn member_add(&self, r: MemberAddRequest) -> Result<(Member, Vec<Member>), Error> {
        membership::add(&self.shared, r).await
    }

    async fn member_remove(&self, id: u64) -> Result<Vec<Member>, Error> {
        membership::remove(&self.shared, id).await
    }

    async fn member_update(&self, r: MemberUpdateRequest) -> Result<Vec<Member>, Error> {
        membership::update(&self.shared, r).await
    }

    async fn member_promote(&self, caller: &Caller, id: u64) -> Result<Vec<Member>, Error> {
        let promote = || membership::promote(&self.shared, id, caller.token());
        self.ask_leader(promote).await
    }

    async fn member_list(&self, caller: &Caller, linearizable: bool) -> Result<Vec<Member>, Error> {
        if linearizable {
            self.wait_linearizable().await?;
        }
        self.require_known_user(caller).await?;
        Ok(self.published().members.to_proto())
    }

    async fn alarm(&self, caller: &Caller, r: AlarmRequest) -> Result<AlarmResponse, Error> {
        let request = InternalRaftRequest {
            alarm: Some(r),
            ..InternalRaftRequest::default()
        };
        expect!(self.propose_for(caller, request).await?, Alarm)
    }

    async fn status(&self) -> Result<StatusResponse, Error> {
        let shared = &self.shared;
        let published = self.published();
        let standing = self.member_state();
        let mut errors = Vec::new();
        if standing.leader == 0 {
            errors.push(Error::NoLeader.text().to_owned());
        }
        for alarm in published.alarms.of(AlarmType::None) {
            let name = state::alarm_name(alarm.alarm);
            errors.push(format!("memberID:{}  alarm:{name}", alarm.member_id));
        }
        Ok(StatusResponse {
            header: Some(ResponseHeader {
                revision: standing.revision,
                ..ResponseHeader::default()
            }),
            version: version::SERVER.to_string(),
            db_size: published.view.size(),
            leader: standing.leader,
            raft_index: shared.raft.committed.load(Ordering::Acquire),
            raft_term: standing.term,
            raft_applied_index: published.applied.index,
            errors,
            db_size_in_use: published.view.size_in_use(),
            is_learner: standing.is_learner,
            storage_version: published
                .storage_version
                .map(|version| version.to_string())
                .unwrap_or_default(),
            db_size_quota: state::cost::quota(shared.settings.quota_bytes)
                .unwrap_or(shared.settings.quota_bytes),
            downgrade_info: Some(DowngradeInfo {
                enabled: published.downgrade.enabled,
                target_version: published.downgrade.target_version.clone(),
            }),
        })
    }

    fn last_entry(&self) -> Option<LogEntry> {
        let (term, index) = self.shared.log.last_synced()?;
        Some(LogEntry { term, index })
    }

    fn snapshot_room(&self) -> Option<SnapshotRoom> {
        self.shared.snapshots.recorded_space()
    }

    async fn hash(&self) -> Result<HashResponse, Error> {
        let began = Instant::now();
        let read = move |published: &Published<Snapshot>| {
            let header = ResponseHeader {
                revision: published.view.revision(),
                ..ResponseHeader::default()
            };
            state::hash(&published.view.snapshot().without_cache_fill()).map(|hash| HashResponse {
                header: Some(header),
                hash,
            })
        };
        let response = self.read_blocking(self.published(), read).await?;
        self.shared.counters.hashed_all(began.elapsed());
        Ok(response)
    }

    async fn hash_kv(&self, r: HashKvRequest) -> Result<HashKvResponse, Error> {
        let hash = self.hash_at(r.revision).await?;
        Ok(HashKvResponse {
            header: None,
            hash: hash.hash,
            compact_revision: hash.compact_revision,
            hash_revision: hash.revision,
        })
    }

    async fn snapshot(&self) -> Result<SnapshotFile, Error> {
        let turn = self.shared.snapshots.turn_of_client().await;
        let published = self.published();
        let version = published.storage_version;
        let made = snapshots::stream_database(&self.shared, published, turn)
            .await
            .map_err(|error| {
                self.shared.fail_node(error);
                Error::Stopped
            })?;
        Ok(SnapshotFile {
            bytes: made.bytes,
            version: version
                .map(|version| version.to_string())
                .unwrap_or_default(),
            pieces: made.pieces,
        })
    }

    async fn journal(
        &self,
        after: Option<Position>,
    ) -> Result<mpsc::Receiver<Result<FollowResponse, JournalError>>, JournalError> {
        journal::stream_entries(&self.shared, after).await
    }

    async fn defragment(&self) -> Result<(), Error> {
        // The client may disconnect early. As in etcd the defragmentation continues, and the reclaimed space must still
        // be accounted for.
        let done = tokio::spawn(defragment(self.shared.clone())).await;
        done.map_err(|_| Error::Stopped)?
    }

    async fn downgrade(&self, r: DowngradeRequest) -> Result<String, Error> {
        Ok(self.change_downgrade(&r).await?.major_minor())
    }

    async fn move_leader(&self, target: u64) -> Result<(), Error> {
        let shared = &self.shared;
        if !shared.is_leader() {
            return Err(Error::NotLeader);
        }
        let voter = {
            let published = shared.published.load();
            let target = published.members.get(target);
            target.is_some_and(|member| !member.is_learner)
        };
        if !voter {
            return Err(Error::BadLeaderTransferee);
        }
        if target == shared.settings.member_id {
            return Ok(());
        }
        let input = RaftInput::Transfer(target);
        shared.to_raft.send(input).map_err(|_| Error::Stopped)?;
        let moved = async {
            while shared.leader() != target {
                sleep(POLL_INTERVAL).await;
            }
        };
        let limit = shared.settings.request_timeout();
        timeout(limit, moved).await.map_err(|_| Error::Timeout)
    }

    fn watch(&self) -> watches::Handle {
        watches::Handle::open(&self.shared)
    }
}
