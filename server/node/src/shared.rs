//! The state that a node's threads and request tasks share.

use std::{
    collections::BTreeMap,
    error::Error as StdError,
    path::PathBuf,
    sync::{
        Arc, Mutex as StdMutex, MutexGuard as StdMutexGuard, OnceLock, PoisonError,
        atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering},
        mpsc::Sender,
    },
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use arc_swap::ArcSwap;
use budget::{Budget, Client};
use config::Config;
use consensus::{Role, SoftState};
use datadir::failure::Failure;
use engine::RocksEngine;
use mvcc::Engine;
use parking_lot::Mutex;
use peer::Transport;
use rustc_hash::FxHashMap;
use state::{Error, Lessor, Published, Reply, ids::RequestIds};
use tls::Tls;
use tokio::sync::{Semaphore, oneshot, watch};
use wal::{Metadata, OsVfs, Reader};

use super::{
    apply::ApplyInput, auth::Authenticator, health::Health, inbox::Inbox, journal::Journal, peers,
    raft::RaftQueue, revocations::Revocations, site::Site, snapshots::Snapshots,
    telemetry::Counters, watches::Watches,
};

/// The engine snapshot that readers hold.
pub(crate) type Snapshot = <RocksEngine as Engine>::Snapshot;
/// Maximum bytes of peer messages queued for raft. Beyond that, peer streams are not read.
pub(crate) const PEER_QUEUE_BYTES: usize = 64 << 20;
/// Bytes for each permit of the semaphore that enforces [`PEER_QUEUE_BYTES`].
pub(crate) const PEER_QUEUE_PERMIT_BYTES: usize = 1 << 10;
/// New requests are refused while more committed entries than this are unapplied, as in etcd.
pub(crate) const MAX_UNAPPLIED_ENTRIES: u64 = 5000;
/// The higher limit for lease revocations, which free resources. It applies if the feature gate `PriorityRequest` is
/// on.
pub(crate) const MAX_UNAPPLIED_ENTRIES_FOR_REVOKES: u64 = 2 * MAX_UNAPPLIED_ENTRIES;
/// A fragment of a watch response may exceed the maximum request size by this much, as in etcd.
const GRPC_OVERHEAD_BYTES: usize = 512 << 10;

type ReplySender = oneshot::Sender<Result<Reply, Error>>;

/// A node's settings, which stay the same while it runs.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub member_id: u64,
    pub cluster_id: u64,
    pub name: String,
    pub advertise_client: Vec<String>,
    pub advertise_peer: Vec<String>,
    pub tick: Duration,
    pub election_timeout: Duration,
    pub max_request_bytes: usize,
    pub max_txn_ops: usize,
    pub max_concurrent_streams: u32,
    pub quota_bytes: i64,
    pub strict_reconfig: bool,
    /// etcd's feature gates of the same names.
    pub fast_lease_keep_alive: bool,
    pub priority_request: bool,
    pub stop_service_on_defrag: bool,
    /// The thresholds for logging slow requests.
    pub slow: api::SlowThresholds,
    /// The feature gates, for etcd's metric: name, stage, and whether the gate is enabled.
    pub feature_gates: Vec<(&'static str, &'static str, bool)>,
    /// A peer stream is closed after this time without data.
    pub peer_read_timeout: Duration,
}

impl Settings {
    pub fn new(config: &Config, ids: &Metadata, election_timeout: Duration) -> Self {
        Self {
            member_id: ids.node_id,
            cluster_id: ids.cluster_id,
            name: config.name.clone(),
            advertise_client: config.advertise_client.clone(),
            advertise_peer: config.advertise_peer.clone(),
            tick: config.heartbeat,
            election_timeout,
            max_request_bytes: config.max_request_bytes,
            max_txn_ops: config.max_txn_ops,
            max_concurrent_streams: config.max_concurrent_streams,
            quota_bytes: config.quota_bytes,
            strict_reconfig: config.strict_reconfig,
            fast_lease_keep_alive: config.fast_lease_keep_alive,
            priority_request: config.priority_request,
            stop_service_on_defrag: config.stop_service_on_defrag,
            slow: api::SlowThresholds {
                unary: config.slow_unary_threshold,
                apply: config.slow_apply_threshold,
            },
            feature_gates: config.feature_gates.clone(),
            peer_read_timeout: config.raft_read_timeout,
        }
    }

    /// The request timeout: time for the disk and for two elections, as in etcd.
    pub fn request_timeout(&self) -> Duration {
        Duration::from_secs(5) + 2 * self.election_timeout
    }
}

/// The minimum lease TTL, as in etcd: 1.5 election timeouts, rounded up to whole seconds.
pub(crate) fn min_lease_ttl(election_timeout: Duration) -> i64 {
    let millis = i64::try_from((election_timeout * 3 / 2).as_millis()).unwrap_or(i64::MAX);
    millis / 1000 + i64::from(millis % 1000 != 0)
}

/// The last known raft state. The fields are independent, and readers need no consistent set.
#[derive(Debug)]
pub(crate) struct RaftState {
    pub leader: AtomicU64,
    pub term: AtomicU64,
    role: AtomicU8,
    /// The commit index. It is stored before peers learn of it.
    pub committed: AtomicU64,
    /// Whether linearizable reads skip ReadIndex and only wait for `committed`. See [`consensus::Driver::reads_alone`].
    /// It is cleared before this member sends anything that could let another member become leader.
    pub skips_read_index: AtomicBool,
    /// When the leader was lost, in milliseconds since the node started; 0 while there is a leader.
    leader_lost_at_ms: AtomicU64,
    /// When the last leader was elected, in milliseconds since the node started.
    leader_elected_at_ms: AtomicU64,
    pub leader_changes: AtomicU64,
    /// Until when a leader may serve leases without asking a quorum, in milliseconds since the node started.
    trusted_until_ms: AtomicU64,
    /// When the election timeout would have ended that this member skipped last, on the same clock.
    skipped_timeout_end_ms: AtomicU64,
}

/// The shared state of one node.
pub(crate) struct Shared {
    pub settings: Settings,
    /// The current engine. Installing a snapshot replaces it.
    pub engine: ArcSwap<RocksEngine>,
    /// Snapshots in transfer to and from peers.
    pub snapshots: Snapshots,
    /// The newest applied state, which reads use.
    pub published: ArcSwap<Published<Snapshot>>,
    /// Reads the WAL concurrently with its writers.
    pub log: Reader<OsVfs>,
    /// The times at which entries were applied, for the clients that follow the WAL.
    pub journal: Journal,
    pub raft: RaftState,
    pub health: Health,
    pub space: crate::space::Space,
    pub revocations: Revocations,
    pub site: Site,
    /// Held for reading by work that a restart for a new role must wait for.
    pub restart_lock: tokio::sync::RwLock<()>,
    /// The index of the last entry that is applied and published.
    pub applied: AtomicU64,
    /// After `--force-new-cluster`, peers are ignored until this entry, which removes them, is applied.
    pub ignore_peers_until_index: u64,
    pub lessor: Arc<StdMutex<Lessor>>,
    /// Whether authentication is enabled in the published state.
    pub auth_enabled: AtomicBool,
    pub authenticator: Authenticator,
    pub interceptor: Option<api::Interceptor>,
    /// The client and peer TLS settings, for the certificate metrics.
    pub tls: Vec<Arc<Tls>>,
    pub watches: Watches,
    pub counters: Counters,
    pub meter: Arc<api::Meter>,
    pub to_raft: RaftQueue,
    pub to_apply: Sender<ApplyInput>,
    pub inbox: Inbox,
    /// The memory budget for clients.
    pub budget: Budget,
    pub peer_queue_budget: Arc<Semaphore>,
    transport: OnceLock<Arc<Transport>>,
    /// The revision up to which compacted rows are deleted and their hash is stored.
    pub compacted: watch::Sender<i64>,
    /// The reason, once the node must stop.
    pub stop_reason: watch::Sender<Option<StopReason>>,
    request_ids: Mutex<RequestIds>,
    /// The callers that wait for a reply, by request ID.
    reply_waiters: Mutex<FxHashMap<u64, (ReplySender, Client)>>,
    /// The tasks that wait until an entry is applied, by its index.
    applied_waiters: Mutex<BTreeMap<u64, Vec<oneshot::Sender<()>>>>,
    started_at: Instant,
}

/// Why a node stops.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum StopReason {
    /// SIGINT or SIGTERM requested a shutdown.
    Signal,
    /// It was removed from the cluster.
    Removed,
    /// Its record names another role, which it gets by a restart.
    NewRole,
    /// A fatal error occurred.
    Fatal(Failure),
}

/// The arguments of [`Shared::new`].
pub(crate) struct SharedParts {
    pub settings: Settings,
    pub site: Site,
    pub engine: Arc<RocksEngine>,
    /// The folder for received snapshots.
    pub snapshot_folder: PathBuf,
    pub published: Arc<Published<Snapshot>>,
    pub log: Reader<OsVfs>,
    /// The log index until which peers are ignored, after `--force-new-cluster`.
    pub ignore_peers_until_index: u64,
    pub lessor: Arc<StdMutex<Lessor>>,
    pub authenticator: Authenticator,
    pub interceptor: Option<api::Interceptor>,
    pub tls: Vec<Arc<Tls>>,
    /// Whether the duration of each call is measured.
    pub extensive_metrics: bool,
    /// The memory budget for clients.
    pub budget: Budget,
    pub to_raft: RaftQueue,
    pub to_apply: Sender<ApplyInput>,
}

impl Shared {
    pub fn new(parts: SharedParts) -> Self {
        let started_at = Instant::now();
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
        let now_ms = since_epoch.unwrap_or_default().as_millis() as u64;
        let view = &parts.published.view;
        let watch_fragment_bytes = parts.settings.max_request_bytes + GRPC_OVERHEAD_BYTES;

        let is_fenced = parts.published.alarms.fence().is_some();
        parts.site.is_fenced.store(is_fenced, Ordering::Release);

        Self {
            site: parts.site,
            restart_lock: tokio::sync::RwLock::default(),
            request_ids: Mutex::new(RequestIds::new(parts.settings.member_id, now_ms)),
            applied: AtomicU64::new(parts.published.applied.index),
            watches: Watches::new(
                view.revision(),
                watch_fragment_bytes,
                parts.budget.event_bytes(),
            ),
            compacted: watch::Sender::new(view.compact_revision()),
            auth_enabled: AtomicBool::new(parts.published.auth.is_enabled()),
            authenticator: parts.authenticator,
            interceptor: parts.interceptor,
            ignore_peers_until_index: parts.ignore_peers_until_index,
            published: ArcSwap::new(parts.published),
            log: parts.log,
            journal: Journal::default(),
            health: Health::default(),
            space: Default::default(),
            revocations: Revocations::default(),
            settings: parts.settings,
            engine: ArcSwap::new(parts.engine),
            snapshots: Snapshots::new(parts.snapshot_folder),
            lessor: parts.lessor,
            tls: parts.tls,
            to_raft: parts.to_raft,
            to_apply: parts.to_apply,
            raft: RaftState {
                leader: AtomicU64::new(0),
                term: AtomicU64::new(0),
                role: AtomicU8::new(0),
                committed: AtomicU64::new(0),
                skips_read_index: AtomicBool::new(false),
                // A node starts without a leader, and 0 would mean that it has one.
                leader_lost_at_ms: AtomicU64::new(1),
                leader_elected_at_ms: AtomicU64::new(0),
                leader_changes: AtomicU64::new(0),
                trusted_until_ms: AtomicU64::new(0),
                skipped_timeout_end_ms: AtomicU64::new(0),
            },
            counters: Counters::default(),
            meter: Arc::new(api::Meter::new(parts.extensive_metrics)),
            inbox: Inbox::default(),
            budget: parts.budget,
            peer_queue_budget: Arc::new(Semaphore::new(PEER_QUEUE_BYTES / PEER_QUEUE_PERMIT_BYTES)),
            transport: OnceLock::new(),
            stop_reason: watch::Sender::new(None),
            reply_waiters: Mutex::default(),
            applied_waiters: Mutex::default(),
            started_at,
        }
    }

    /// Makes a new state visible to reads. `auth_enabled` is set before a state with authentication becomes visible,
    /// and cleared only after that state is replaced. So no request skips a check that its state requires.
    pub fn publish(&self, published: Arc<Published<Snapshot>>) {
        let is_auth_enabled = published.auth.is_enabled();
        let auth_revision = published.auth.revision();
        if is_auth_enabled {
            self.auth_enabled.store(true, Ordering::Release);
        }
        let is_fenced = published.alarms.fence().is_some();
        self.site.is_fenced.store(is_fenced, Ordering::Release);
        let previous = self.published.swap(published);
        if !is_auth_enabled {
            self.auth_enabled.store(false, Ordering::Release);
        }
        // Watchers must check their permissions again when authentication is turned on, or users or roles change.
        if is_auth_enabled
            && (!previous.auth.is_enabled() || previous.auth.revision() != auth_revision)
        {
            self.watches.notify_auth_change();
        }
    }

    pub fn lock_lessor(&self) -> StdMutexGuard<'_, Lessor> {
        self.lessor.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The limiter, if `--cairn-limits-file` is set.
    pub fn limiter(&self) -> Option<&Arc<limiter::Limiter>> {
        self.interceptor.as_ref()?.limiter.as_ref()
    }

    /// Sets the transport, once, before any thread runs.
    pub fn set_transport(&self, transport: Arc<Transport>) {
        // Cannot fail: there is only one caller.
        let _ = self.transport.set(transport);
    }

    /// The peer transport. `None` only while the node starts.
    pub fn transport(&self) -> Option<&Arc<Transport>> {
        self.transport.get()
    }

    /// The leader's peer URLs. `None` if there is no leader, or this member is the leader.
    pub fn leader_urls(&self) -> Option<Vec<String>> {
        let leader = self.leader();
        if leader == self.settings.member_id {
            return None;
        }
        let published = self.published.load();
        published
            .members
            .get(leader)
            .map(|member| member.peer_urls.clone())
    }

    /// Time since the node started. Leases use this clock.
    pub fn now(&self) -> Duration {
        self.started_at.elapsed()
    }

    /// The instant of a time on the clock of [`Shared::now`].
    pub fn instant_of(&self, time: Duration) -> Instant {
        self.started_at + time
    }

    fn now_ms(&self) -> u64 {
        // At least 1, because 0 means "never" in the timestamps of `RaftState`.
        (self.now().as_millis() as u64).max(1)
    }

    /// A request ID that is unique in the cluster.
    pub fn next_id(&self) -> u64 {
        self.request_ids.lock().next_id()
    }

    /// Stops the node after an error that makes its responses unreliable.
    pub fn fail_node(&self, reason: impl Into<Box<dyn StdError + Send + Sync>>) {
        let reason: Box<dyn StdError + Send + Sync> = reason.into();
        self.stop_node(StopReason::Fatal(Failure::of(&*reason)));
    }

    /// Stops the node. The first reason wins.
    pub fn stop_node(&self, reason: StopReason) {
        self.stop_reason.send_if_modified(|stop_reason| {
            let is_first = stop_reason.is_none();
            if is_first {
                *stop_reason = Some(reason);
            }
            is_first
        });
    }

    pub fn is_stopping(&self) -> bool {
        self.stop_reason.borrow().is_some()
    }

    /// Registers a waiter for the reply of a request.
    pub fn register_waiter(&self, id: u64, client: Client) -> ReplyWaiter<'_> {
        let (reply_sender, reply) = oneshot::channel();
        self.reply_waiters.lock().insert(id, (reply_sender, client));
        ReplyWaiter {
            shared: self,
            id,
            reply: Some(reply),
            counts_drop_as_failed_proposal: false,
        }
    }

    /// Whether a request still has a waiter.
    pub fn is_awaited(&self, id: u64) -> bool {
        self.reply_waiters.lock().contains_key(&id)
    }

    /// The most bytes of the response to a request; `None` if it has no waiter.
    pub fn response_limit(&self, id: u64) -> Option<usize> {
        self.is_awaited(id)
            .then(|| self.budget.max_write_response_bytes())
    }

    /// How many requests wait for their reply.
    pub fn pending_count(&self) -> usize {
        self.reply_waiters.lock().len()
    }

    /// Sends replies to their waiters.
    pub fn send_replies(&self, replies: Vec<(u64, Result<Reply, Error>)>) {
        let mut deliveries = Vec::with_capacity(replies.len());
        {
            let mut reply_waiters = self.reply_waiters.lock();
            for (id, reply) in replies {
                if let Some(waiter) = reply_waiters.remove(&id) {
                    deliveries.push((waiter, reply));
                }
            }
        }

        for ((waiter, client), mut reply) in deliveries {
            if let Ok(reply) = &mut reply {
                crate::replies::count_until_dropped(&self.budget, client, reply);
            }
            // A caller that has given up needs no answer.
            let _ = waiter.send(reply);
        }
    }

    /// Records that all entries up to `index` are applied and published, and wakes their waiters.
    pub fn set_applied(&self, index: u64) {
        self.applied.store(index, Ordering::Release);
        let due_waiters = {
            let mut reply_waiters = self.applied_waiters.lock();
            if reply_waiters
                .first_key_value()
                .is_none_or(|(lowest_index, _)| *lowest_index > index)
            {
                return;
            }
            let later_waiters = reply_waiters.split_off(&(index + 1));
            std::mem::replace(&mut *reply_waiters, later_waiters)
        };
        for waiter in due_waiters.into_values().flatten() {
            let _ = waiter.send(());
        }
    }

    /// Waits until an entry is applied.
    pub async fn wait_applied(&self, index: u64) {
        if self.applied.load(Ordering::Acquire) >= index {
            return;
        }
        let reached = {
            let mut reply_waiters = self.applied_waiters.lock();
            // Check again under the lock: set_applied stores the index before it locks.
            if self.applied.load(Ordering::Acquire) >= index {
                return;
            }
            let (waiter, reached) = oneshot::channel();
            let index_waiters = reply_waiters.entry(index).or_default();
            index_waiters.retain(|waiter| !waiter.is_closed());
            index_waiters.push(waiter);
            reached
        };
        let _ = reached.await;
    }

    /// Stores raft's soft state.
    pub fn store_soft_state(&self, soft: SoftState) {
        let raft = &self.raft;
        raft.term.store(soft.term, Ordering::Release);
        raft.role.store(soft.role as u8, Ordering::Release);
        let previous_leader = raft.leader.swap(soft.leader, Ordering::AcqRel);
        if previous_leader == soft.leader {
            return;
        }
        if soft.leader == 0 {
            raft.leader_lost_at_ms
                .store(self.now_ms(), Ordering::Release);
        } else {
            raft.leader_lost_at_ms.store(0, Ordering::Release);
            raft.leader_elected_at_ms
                .store(self.now_ms(), Ordering::Release);
            raft.leader_changes.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// The leader's ID, or 0 if there is none.
    pub fn leader(&self) -> u64 {
        self.raft.leader.load(Ordering::Acquire)
    }

    /// Whether this member is the leader.
    pub fn is_leader(&self) -> bool {
        self.raft.role.load(Ordering::Acquire) == Role::Leader as u8
    }

    /// Records that a quorum has answered a ReadIndex request that was made at `asked_at`.
    pub fn record_confirmed_leader(&self, asked_at: Duration) {
        let until = asked_at + self.settings.election_timeout;
        self.raft
            .trusted_until_ms
            .fetch_max(until.as_millis() as u64, Ordering::AcqRel);
    }

    /// Whether a leader may renew leases without asking a quorum. A successor was elected after the last confirmation,
    /// however fast, and has extended all leases by an election timeout. So it keeps what this leader promises.
    pub fn is_leader_recently_confirmed(&self) -> bool {
        self.raft.skips_read_index.load(Ordering::Acquire)
            || self.now_ms() < self.raft.trusted_until_ms.load(Ordering::Acquire)
    }

    /// Records that an election begins without the election timeout.
    pub fn record_early_election(&self) {
        let end = self.now() + self.settings.election_timeout;
        self.raft
            .skipped_timeout_end_ms
            .store(end.as_millis() as u64, Ordering::Release);
    }

    /// By how much a new leader extends all leases. If the previous one is etcd and only cut off, it renews leases as if
    /// no timeout had been skipped.
    pub fn lease_extension(&self) -> Duration {
        let end = Duration::from_millis(self.raft.skipped_timeout_end_ms.load(Ordering::Acquire));
        self.settings.election_timeout + end.saturating_sub(self.now())
    }

    /// How long there has been no leader.
    pub fn leaderless_for(&self) -> Option<Duration> {
        let lost_ms = self.raft.leader_lost_at_ms.load(Ordering::Acquire);
        if lost_ms == 0 {
            return None;
        }
        Some(Duration::from_millis(self.now_ms().saturating_sub(lost_ms)))
    }

    /// The error for a request that started at `began` and timed out.
    pub fn timeout_error(&self, began: Duration) -> Error {
        let elected_at =
            Duration::from_millis(self.raft.leader_elected_at_ms.load(Ordering::Acquire));
        // As in etcd, assume that the previous leader failed two election timeouts before the last election.
        let presumed_lost_at = elected_at.saturating_sub(2 * self.settings.election_timeout);
        if began > presumed_lost_at && began < elected_at {
            return Error::TimeoutDueToLeaderFail;
        }
        if self.leader() != 0 && !peers::was_connected_since(self, self.instant_of(began)) {
            Error::TimeoutDueToConnectionLost
        } else {
            Error::Timeout
        }
    }
}

/// A waiter for the reply of a request. Dropping it, after a timeout or a disconnect, unregisters it.
pub(crate) struct ReplyWaiter<'a> {
    shared: &'a Shared,
    id: u64,
    /// `None` once the reply has arrived.
    reply: Option<oneshot::Receiver<Result<Reply, Error>>>,
    /// Whether dropping it early counts as a failed proposal.
    counts_drop_as_failed_proposal: bool,
}

impl ReplyWaiter<'_> {
    /// Counts a failed proposal if the waiter is dropped early. etcd does that for requests, but not for membership
    /// changes.
    pub fn count_failure_on_drop(mut self) -> Self {
        self.counts_drop_as_failed_proposal = true;
        self
    }

    /// Waits for the reply.
    ///
    /// # Errors
    /// The request failed. [`Error::Stopped`] if this member stops.
    pub async fn wait_for_reply(mut self) -> Result<Reply, Error> {
        let Some(reply) = &mut self.reply else {
            return Err(Error::Stopped);
        };
        let reply = reply.await;
        self.reply = None;
        reply.map_err(|_| Error::Stopped)?
    }
}

impl Drop for ReplyWaiter<'_> {
    fn drop(&mut self) {
        if self.reply.is_some() {
            self.shared.reply_waiters.lock().remove(&self.id);
            let failed_proposals = &self.shared.counters.failed_proposals;
            failed_proposals.fetch_add(
                u64::from(self.counts_drop_as_failed_proposal),
                Ordering::Relaxed,
            );
        }
    }
}
