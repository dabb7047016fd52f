//! The node as the client API sees it. This file has proposals and linearizable reads, and each submodule has one group
//! of services. The permission checks are in the crate's `auth.rs`.

mod keys;
mod leases;
mod maintenance;
mod members;

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use api::{
    Backend, Caller,
    backend::{Identity, Limits, MemberState, Versions},
    eviction::Eviction,
};
use budget::{Budget, Client, Exhausted, Held};
use prost::Message;
use proto::etcdserverpb::{AlarmMember, AlarmType, InternalRaftRequest, RequestHeader};
use state::{AuthInfo, Error, Published, Reply, validate, version};
use tokio::{
    sync::oneshot,
    time::{sleep, timeout, timeout_at},
};
use tracing::warn;

use super::{
    health,
    raft::{Proposal, ProposalHandle},
    shared::{MAX_UNAPPLIED_ENTRIES, MAX_UNAPPLIED_ENTRIES_FOR_REVOKES, Shared, Snapshot},
    tasks, telemetry,
};

/// Polling interval while waiting for a lease revocation, a new leader, or the raft entry that creates an auth token.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The backend of the client API.
#[derive(Clone)]
pub(crate) struct NodeBackend {
    shared: Arc<Shared>,
}

/// Unwraps the reply that a request of this kind gets.
macro_rules! expect_reply {
    ($reply:expr, $kind:ident) => {
        match $reply {
            Reply::$kind(response) => Ok(response),
            // Cannot happen while request IDs are unique. `Stopped` reports to the client that the outcome is unknown.
            _ => Err(Error::Stopped),
        }
    };
}
use expect_reply;

/// The error for a client that holds too much.
pub(super) fn too_many_requests(_: Exhausted) -> Error {
    Error::TooManyRequests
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

    /// Proposes a request without a user. See [`Self::propose_as_user`].
    pub fn propose(
        &self,
        request: InternalRaftRequest,
    ) -> impl Future<Output = Result<Reply, Error>> + Send {
        self.propose_as_user(Client::SERVER, AuthInfo::default(), Box::new(request))
    }

    /// Proposes a user's request and waits until it is applied.
    ///
    /// `InternalRaftRequest` has a field for each request type, and is well over a kilobyte. The box avoids copying it
    /// from future to future.
    pub async fn propose_as_user(
        &self,
        client: Client,
        user: AuthInfo,
        mut request: Box<InternalRaftRequest>,
    ) -> Result<Reply, Error> {
        let shared = &self.shared;
        if let Err(refusal) = shared.site.check_primary()
            && let Some(answer) = self.answer_without_log(&user, &request, refusal)
        {
            return answer;
        }
        let id = self
            .assign_id_and_user(user, &mut request)
            .map_err(trace_failure)?;
        validate::check_request(&request)?;
        let request_type = state::request_type(&request);
        let request_bytes = request.encoded_len();
        if request_bytes > shared.settings.max_request_bytes {
            return Err(trace_failure(Error::RequestTooLarge));
        }

        let is_own = client == Client::SERVER;
        let _space = if is_own {
            None
        } else {
            self.check_space(client, &request).await?
        };
        let (response_bytes, response_memory) = self.estimate_response(&request);
        let write_bytes = request_bytes.saturating_add(self.estimate_work_bytes(&request));
        let _budget_hold = shared.budget.hold_request(client, request_bytes);
        let began = shared.now();
        let deadline = shared.instant_of(began + shared.settings.request_timeout());

        // Declared outside of the timeout, to find out afterwards whether raft has taken the proposal.
        let mut handle = None;
        let propose_and_wait = timeout_at(deadline.into(), async {
            let waiter = shared.register_waiter(id, client).count_failure_on_drop();
            if !is_own {
                shared.space.take_credit(request_bytes).await;
            }
            let expected = shared.budget.expect_response(client, response_memory);
            let _response = expected.await.map_err(too_many_requests)?;
            // The expected size of the response counts too, so requests with large responses wait for each other.
            let reservation = shared
                .budget
                .reserve_write(client, write_bytes, response_bytes);
            let handle = handle.insert(ProposalHandle::new(
                id,
                reservation.await.map_err(too_many_requests)?,
            ));
            let mut data = Vec::with_capacity(request_bytes);
            request.encode_raw(&mut data);
            drop(request);
            spans::event("Send raft proposal");
            shared.inbox.push_proposal(Proposal {
                data: data.into(),
                deadline,
                handle: Arc::clone(handle),
            });
            shared.inbox.wake_raft(&shared.to_raft).await?;
            let reply = waiter.wait_for_reply().await;
            spans::event("Receive raft result");
            reply
        });

        let outcome = propose_and_wait.await;
        let took = shared.now().saturating_sub(began);
        // The outer error is the timeout.
        let was_executed = !matches!(
            outcome,
            Err(_) | Ok(Err(Error::Stopped | Error::TimeoutDueToLeaderFail))
        );
        shared
            .counters
            .record_request(request_type, took, was_executed);
        match outcome {
            Ok(outcome) => outcome,
            // After a timeout, a proposal that raft has taken may still be applied. Any other never will be.
            Err(_) if handle.is_some_and(|handle| handle.is_taken_by_raft()) => {
                Err(trace_failure(shared.timeout_error(began)))
            }
            Err(_) => Err(trace_failure(Error::NotProposed)),
        }
    }

    /// The answer of a site that is not the primary; `None` if the request may go into its raft log. A superseded
    /// cluster may never get a quorum again, and users must still log in to save its writes.
    #[cold]
    fn answer_without_log(
        &self,
        user: &AuthInfo,
        request: &InternalRaftRequest,
        refusal: Error,
    ) -> Option<Result<Reply, Error>> {
        let (shared, site) = (&self.shared, &self.shared.site);
        let tokens = (shared.authenticator.simple_tokens(), shared.now());
        let answer = site
            .is_alone()
            .then(|| state::site::answer_locally(&shared.published.load(), user, request, tokens));
        let is_refused = site.is_standby || state::site::uses_data(request);
        answer.flatten().or(is_refused.then_some(Err(refusal)))
    }

    /// Refuses a request while too many entries are unapplied. As in etcd, call it before authenticating the caller.
    pub(super) fn check_apply_backlog(&self, request: &InternalRaftRequest) -> Result<(), Error> {
        let shared = &self.shared;
        let committed = shared.raft.committed.load(Ordering::Acquire);
        let applied = shared.applied.load(Ordering::Acquire);
        let max_unapplied = if shared.settings.priority_request && request.lease_revoke.is_some() {
            MAX_UNAPPLIED_ENTRIES_FOR_REVOKES
        } else {
            MAX_UNAPPLIED_ENTRIES
        };
        if committed > applied + max_unapplied {
            Err(Error::TooManyRequests)
        } else {
            Ok(())
        }
    }

    /// Gives a request a new ID and its user, and returns the ID. Fails while too many entries are unapplied.
    pub fn assign_id_and_user(
        &self,
        user: AuthInfo,
        request: &mut InternalRaftRequest,
    ) -> Result<u64, Error> {
        self.check_apply_backlog(request)?;
        let id = self.shared.next_id();
        request.header = Some(RequestHeader {
            id,
            username: user.username,
            auth_revision: user.revision,
        });
        Ok(id)
    }

    /// Refuses a request that would exceed the quota, and raises the NOSPACE alarm, as in etcd.
    async fn check_quota(&self, added_bytes: i64) -> Result<(), Error> {
        let Some(quota) = state::cost::quota(self.shared.settings.quota_bytes) else {
            return Ok(());
        };
        self.shared.site.check_primary()?;
        let is_alarm_raised = {
            let published = self.shared.published.load();
            if added_bytes == 0 || published.view.size().saturating_add(added_bytes) < quota {
                return Ok(());
            }
            let own_id = self.shared.settings.member_id;
            published.alarms.is_raised_by(own_id, AlarmType::Nospace)
        };
        if !is_alarm_raised {
            warn!("a request would go beyond the quota; raising the NOSPACE alarm");
            // Boxed, because this rarely used future would otherwise enlarge the future of every call.
            let requests_to_fail = Vec::new();
            Box::pin(tasks::raise_no_space(
                Arc::clone(&self.shared),
                requests_to_fail,
            ))
            .await;
        }
        Err(Error::NoSpace)
    }

    /// Waits until a client may use a blocking thread.
    pub(super) async fn take_read_thread(&self, client: Client) -> Result<Held, Error> {
        let thread = self.shared.budget.take_read_thread(client).await;
        thread.map_err(too_many_requests)
    }

    /// Runs `read` on the given state, in a blocking thread.
    pub(super) async fn read_blocking<T: Send + 'static>(
        &self,
        thread: Held,
        published: Arc<Published<Snapshot>>,
        read: impl FnOnce(&Published<Snapshot>) -> Result<T, mvcc::Error> + Send + 'static,
    ) -> Result<T, Error> {
        let result = thread.spawn_blocking(move || read(&published)).await;
        self.map_store_error(result.map_err(|_| Error::Stopped)?)
    }

    /// Converts a store error to a client error. One that has no client error, such as an I/O error, stops the node.
    pub(super) fn map_store_error<T>(&self, result: Result<T, mvcc::Error>) -> Result<T, Error> {
        result.map_err(|error| {
            Error::of_store(&error).unwrap_or_else(|| {
                self.shared.fail_node(error);
                Error::Stopped
            })
        })
    }

    /// Runs a request that only the leader can answer. Retries while there is no leader, up to the request timeout.
    async fn retry_while_leaderless<T, F>(&self, attempt: impl Fn() -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let limit = self.shared.settings.request_timeout();
        timeout(limit, async {
            loop {
                let result = attempt().await;
                if !is_leaderless(&result) {
                    return result;
                }
                sleep(POLL_INTERVAL).await;
            }
        })
        .await
        .map_err(|_| match self.shared.leader() {
            // The ID 0 means that no leader is known.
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

/// Whether another attempt may find the leader.
fn is_leaderless<T>(result: &Result<T, Error>) -> bool {
    matches!(
        result,
        Err(Error::NotLeader | Error::NoLeader | Error::Unhealthy)
    )
}

impl Backend for NodeBackend {
    fn identity(&self) -> Identity {
        Identity {
            cluster_id: self.shared.settings.cluster_id,
            member_id: self.shared.settings.member_id,
        }
    }

    fn member_state(&self) -> MemberState {
        let shared = &self.shared;
        let published = shared.published.load();
        let own_member = published.members.get(shared.settings.member_id);
        MemberState {
            revision: published.view.revision(),
            term: shared.raft.term.load(Ordering::Acquire),
            leader: shared.leader(),
            is_learner: own_member.is_some_and(|member| member.is_learner),
            lacks_copy: shared.site.is_standby && published.applied.index == 0,
            leaderless_for: shared.leaderless_for(),
        }
    }

    fn limits(&self) -> Limits {
        let settings = &self.shared.settings;
        Limits {
            max_request_bytes: settings.max_request_bytes,
            max_txn_ops: settings.max_txn_ops,
            max_concurrent_streams: settings.max_concurrent_streams,
            // As in etcd, streams that require a leader are closed after three election timeouts without one.
            leaderless_grace: 3 * settings.election_timeout,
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
        // The type `None` selects all alarms.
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
        let shared = &self.shared;
        self.refuse_on_standby()?;
        let committed = || shared.raft.committed.load(Ordering::Acquire);
        // The only voter of a cluster needs no ReadIndex round.
        if shared.raft.skips_read_index.load(Ordering::Acquire)
            && shared.applied.load(Ordering::Acquire) >= committed()
        {
            return Ok(());
        }

        let read = async {
            let (index_sender, read_index) = oneshot::channel();
            shared.inbox.push_reader(index_sender);
            shared.inbox.wake_raft(&shared.to_raft).await?;
            let read_index = read_index.await.map_err(|_| Error::Stopped)?;
            shared.wait_applied(read_index).await;
            Ok(())
        };

        match timeout(shared.settings.request_timeout(), read).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) => {
                shared
                    .counters
                    .failed_read_indexes
                    .fetch_add(1, Ordering::Relaxed);
                Err(error)
            }
            Err(_) => {
                shared
                    .counters
                    .timed_out_read_indexes
                    .fetch_add(1, Ordering::Relaxed);
                Err(Error::Timeout)
            }
        }
    }

    async fn wait_readable(&self, caller: &Caller) -> Result<(), Error> {
        let site = &self.shared.site;
        if site.is_standby && self.member_state().lacks_copy {
            return Err(Error::NoCopy);
        }
        // Health checks must still tell a standby from the primary.
        if site.allows_stale_reads() && !caller.is_server() {
            return Ok(());
        }
        if !site.is_superseded() {
            self.wait_linearizable().await?;
        }
        // After the wait, this member has the fence if the successor can have a write.
        site.check_primary()
    }

    fn other_site(&self) -> Option<String> {
        self.shared.site.describe_other()
    }

    fn is_superseded(&self) -> bool {
        self.shared.site.is_superseded()
    }

    async fn is_serving(&self) -> bool {
        let shared = &self.shared;
        let stops_on_defrag = shared.settings.stop_service_on_defrag;
        let is_defragmenting = shared.counters.defragmenting.load(Ordering::Relaxed) > 0;
        // An election is no reason to send clients away.
        let lacks_leader = shared.leaderless_for() > Some(shared.settings.election_timeout);
        shared.site.check_primary().is_ok()
            && !lacks_leader
            && !(stops_on_defrag && is_defragmenting)
            && (health::probe_problem(shared).is_none() || health::has_leader_again(self).await)
    }

    fn eviction(&self) -> &Arc<Eviction> {
        &self.shared.health.eviction
    }

    fn health_problem(&self) -> Option<contract::health::Problem> {
        health::problem(&self.shared)
    }

    async fn probe_problem(&self) -> Option<String> {
        let problem = health::settled_probe_problem(&self.shared).await?;
        (!health::has_leader_again(self).await).then_some(problem)
    }

    fn needs_credentials(&self) -> bool {
        self.is_auth_enabled()
    }
}
