//! Handles requests from peers, and sends requests to them.

use std::{
    cmp::Reverse,
    sync::Arc,
    time::{Duration, Instant},
};

use api::{AuthBackend, Caller};
use consensus::health::Answer;
use futures::future::join_all;
use peer::{
    Client, Config, Handler, HandlerFuture, MemberHash, OutgoingSnapshot, SnapshotBody,
    SnapshotForm, Transport,
};
use prost::Message as _;
use proto::{
    etcdserverpb::{LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, Member as MemberProto},
    raftpb::Message,
};
use state::{Error, Member, MemberChange, Version, validate, version};
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::{
    backend::NodeBackend,
    health, membership,
    raft::RaftInput,
    shared::{PEER_QUEUE_BYTES, PEER_QUEUE_PERMIT_BYTES, Shared, StopReason},
    snapshots,
};

/// Any connection counts as stable once it has lasted this long. It is etcd's health interval.
const STABLE_AFTER: Duration = Duration::from_secs(5);
/// Polling interval during a leadership transfer.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Creates the transport and connects to the known members.
pub(crate) fn start(
    shared: &Arc<Shared>,
    client: Client,
    members: &[Member],
    runtime: &tokio::runtime::Handle,
) -> Arc<Transport> {
    let settings = &shared.settings;
    let config = Config {
        member_id: settings.member_id,
        cluster_id: settings.cluster_id,
        peer_urls: settings.advertise_peer.clone(),
        version: version::SERVER,
        min_version: version::MIN_CLUSTER,
        read_timeout: settings.peer_read_timeout,
        engine_format: engine::FORMAT_VERSION,
    };
    let handler = Arc::new(NodeHandler {
        shared: Arc::clone(shared),
    });
    let transport = Transport::new(config, client, handler, runtime.clone());
    for member in members {
        transport.add_peer(member.id, member.peer_urls.clone());
    }
    shared.set_transport(Arc::clone(&transport));
    transport
}

/// Updates the transport after a membership change is applied.
pub(crate) fn apply_member_change(shared: &Shared, change: &MemberChange) {
    let Some(transport) = shared.transport() else {
        return;
    };
    match change {
        MemberChange::Add(member) | MemberChange::Update(member) => {
            transport.add_peer(member.id, member.peer_urls.clone());
        }
        MemberChange::Remove(id) => {
            let traffic = transport
                .traffic()
                .into_iter()
                .find(|traffic| traffic.id == *id);
            transport.remove_peer(*id);
            shared.counters.record_removed_peer(*id, traffic);
            // Removing the peer aborts a snapshot transfer to it, and `report_snapshot` is not called. Forget the
            // transfer here, or the WAL entries after the snapshot would be retained forever.
            shared.snapshots.forget_member(*id);
        }
        MemberChange::Promote(_) => {}
    }
}

/// The server versions of all members; `None` for one that does not answer.
pub(crate) async fn versions(shared: &Shared) -> Vec<Option<Version>> {
    let members: Vec<Member> = shared.published.load().members.iter().cloned().collect();
    let mut versions = Vec::with_capacity(members.len());
    for member in members {
        let version = if member.id == shared.settings.member_id {
            Some(version::SERVER)
        } else if let Some(transport) = shared.transport() {
            transport.client().version(&member.peer_urls).await
        } else {
            None
        };
        versions.push(version);
    }
    versions
}

/// Since when a peer is connected.
fn connected_since(shared: &Shared, id: u64) -> Option<Instant> {
    shared
        .transport()
        .and_then(|transport| transport.active_since(id))
}

/// Returns the number of voters whose connection satisfies `is_stable`, including this member, and the number of all
/// voters.
fn count_connected_voters(
    shared: &Shared,
    is_stable: impl Fn(&Member, Instant) -> bool,
) -> (usize, usize) {
    let published = shared.published.load();
    let own_id = shared.settings.member_id;
    let is_connected = |member: &Member| {
        let since = connected_since(shared, member.id);
        member.id == own_id || since.is_some_and(|since| is_stable(member, since))
    };
    let connected_voters = published
        .members
        .voters()
        .filter(|member| is_connected(member))
        .count();
    (connected_voters, published.members.voters().count())
}

/// Counts the voters with a stable connection, and all voters.
///
/// In etcd a connection is stable once it has lasted for [`STABLE_AFTER`], and etcd's tests expect that a membership
/// change is refused right after a start. Cairn also accepts a younger connection, if this member has been up that
/// long, the connection was never lost, and the peer has published its name, which shows that it has caught up.
fn count_stable_voters(shared: &Shared) -> (usize, usize) {
    let traffic = shared
        .transport()
        .map(|transport| transport.traffic())
        .unwrap_or_default();
    let was_disconnected = |id| traffic.iter().any(|link| link.id == id && link.lost > 0);
    let has_run_long_enough = shared.now() >= STABLE_AFTER;
    count_connected_voters(shared, |member, since| {
        since.elapsed() >= STABLE_AFTER
            || (has_run_long_enough && member.is_started() && !was_disconnected(member.id))
    })
}

/// Whether this member has been connected to the leader since `began`. On the leader, whether it has been connected to
/// a quorum.
pub(crate) fn was_connected_since(shared: &Shared, began: Instant) -> bool {
    let leader = shared.leader();
    let is_early_enough = |since| since < began;
    if leader != shared.settings.member_id {
        return connected_since(shared, leader).is_some_and(is_early_enough);
    }
    let (connected, voters) = count_connected_voters(shared, |_, since| is_early_enough(since));
    connected > voters / 2
}

/// Whether the connected voters would still be a quorum after adding an unreachable one. A single member can always
/// grow.
pub(crate) fn addition_keeps_quorum(shared: &Shared) -> bool {
    let (stable_voters, voters) = count_stable_voters(shared);
    // The right side is half of `voters + 1`, rounded down.
    voters == 1 || stable_voters > voters.div_ceil(2)
}

/// Whether the connected voters are still a quorum without the member `id`.
pub(crate) fn removal_keeps_quorum(shared: &Shared, id: u64) -> bool {
    let own_id = shared.settings.member_id;
    let is_voter = {
        let published = shared.published.load();
        let member = published.members.get(id);
        member.is_some_and(|member| !member.is_learner)
    };
    // Removing a learner or an unreachable member cannot shrink the active quorum.
    if !is_voter || (id != own_id && connected_since(shared, id).is_none()) {
        return true;
    }
    let (stable_voters, voters) = count_stable_voters(shared);
    stable_voters.saturating_sub(1) > voters.saturating_sub(1) / 2
}

/// Asks the leader to promote a learner.
pub(crate) async fn forward_promotion_to_leader(
    shared: &Shared,
    id: u64,
    token: Option<&str>,
) -> Result<Vec<MemberProto>, Error> {
    let (Some(urls), Some(transport)) = (shared.leader_urls(), shared.transport()) else {
        return Err(Error::NoLeader);
    };
    let members = transport.client().promote(&urls, id, token).await?;
    Ok(members.iter().map(Member::to_proto).collect())
}

/// Transfers leadership to the best voter, or among equal ones to that with the oldest connection. The others then
/// need no election timeout to notice that this member has stopped.
pub(crate) async fn transfer_leadership(shared: &Shared) {
    if !shared.is_leader() {
        return;
    }
    let voter_ids: Vec<u64> = shared
        .published
        .load()
        .members
        .voters()
        .map(|member| member.id)
        .collect();
    let ranks = voter_ids.into_iter().map(|id| async move {
        let since = connected_since(shared, id)?;
        let answer = health::ask(shared, id, shared.settings.tick).await;
        Some((
            answer.unwrap_or(Answer::Down).rank_as_leader(),
            Reverse(since),
            id,
        ))
    });
    let Some((_, _, successor)) = join_all(ranks).await.into_iter().flatten().max() else {
        info!("skipped leadership transfer: no other voter is reachable");
        return;
    };
    if shared.to_raft.send(RaftInput::Transfer(successor)).is_err() {
        return;
    }
    let wait_for_transfer = async {
        while shared.is_leader() {
            sleep(POLL_INTERVAL).await;
        }
    };
    match timeout(shared.settings.election_timeout, wait_for_transfer).await {
        Ok(()) => info!(to = %format_args!("{successor:x}"), "leadership transferred"),
        Err(_) => warn!("leadership transfer took too long; shutting down anyway"),
    }
}

/// Handles requests from peers.
struct NodeHandler {
    shared: Arc<Shared>,
}

impl NodeHandler {
    fn backend(&self) -> NodeBackend {
        NodeBackend::new(Arc::clone(&self.shared))
    }

    /// Sends an input to the raft thread. That fails only during shutdown, when it no longer matters.
    fn send_to_raft(&self, input: RaftInput) {
        let _ = self.shared.to_raft.send(input);
    }
}

impl Handler for NodeHandler {
    fn step(&self, message: Message) -> HandlerFuture<'_, ()> {
        Box::pin(async move {
            if self.is_removed(message.from.unwrap_or_default()) {
                return;
            }
            if let Err(problem) = validate::admit_message(&message) {
                warn!(from = %format_args!("{:x}", message.from.unwrap_or_default()), problem,
                    "dropped a proposal of another member");
                return;
            }
            // Reserve the message's size in the queue budget. A message larger than the budget takes all of it.
            let length = message.encoded_len();
            let permit_count = (length / PEER_QUEUE_PERMIT_BYTES + 1)
                .min(PEER_QUEUE_BYTES / PEER_QUEUE_PERMIT_BYTES);
            let queue_budget = Arc::clone(&self.shared.peer_queue_budget);
            if let Ok(permit) = queue_budget.acquire_many_owned(permit_count as u32).await {
                let step = RaftInput::Step(Box::new(message), permit);
                // Fails only during shutdown.
                let _ = self.shared.to_raft.handle_inline_or_send(step);
            }
        })
    }

    fn report_unreachable(&self, id: u64) {
        self.send_to_raft(RaftInput::Unreachable(id));
    }

    fn report_down(&self, id: u64) {
        self.send_to_raft(RaftInput::Down(id));
    }

    fn report_unsent(&self, proposal: Message) {
        self.send_to_raft(RaftInput::Unsent(proposal.entries));
    }

    fn health(&self) -> String {
        health::format_report(&self.shared)
    }

    fn report_snapshot(&self, id: u64, succeeded: bool) {
        self.shared.snapshots.record_result(id, succeeded);
        self.shared
            .counters
            .snapshots
            .record_send_end(id, succeeded);
        self.send_to_raft(RaftInput::SnapshotSent(id, succeeded));
    }

    fn open_snapshot(
        &self,
        message: Message,
        best_form: SnapshotForm,
    ) -> HandlerFuture<'_, Result<OutgoingSnapshot, String>> {
        Box::pin(snapshots::open(&self.shared, message, best_form))
    }

    fn receive_snapshot(
        &self,
        message: Message,
        form: SnapshotForm,
        body: SnapshotBody,
    ) -> HandlerFuture<'_, Result<(), String>> {
        Box::pin(snapshots::receive(&self.shared, message, form, body))
    }

    fn report_self_removed(&self) {
        self.shared.stop_node(StopReason::Removed);
    }

    fn is_removed(&self, id: u64) -> bool {
        let published = self.shared.published.load();
        // After `--force-new-cluster`, the former members may still run and even have a leader. Their log has diverged,
        // so all peers count as removed until their removal is applied.
        published.applied.index < self.shared.ignore_peers_until_index
            || published.members.is_removed(id)
    }

    fn members(&self) -> Vec<Member> {
        let published = self.shared.published.load();
        published.members.iter().cloned().collect()
    }

    fn promote(
        &self,
        id: u64,
        token: Option<String>,
    ) -> HandlerFuture<'_, Result<Vec<Member>, Error>> {
        Box::pin(async move {
            let caller = token.map_or_else(Caller::default, |token| Caller::with_token(&token));
            self.backend().require_root(&caller).await?;
            if !self.shared.is_leader() {
                return Err(Error::NotLeader);
            }
            membership::promote(&self.shared, id, None).await?;
            Ok(self.members())
        })
    }

    fn renew_lease(&self, id: i64) -> HandlerFuture<'_, Result<i64, Error>> {
        Box::pin(async move { self.backend().renew_locally(id).await })
    }

    fn lease_time_to_live(
        &self,
        request: LeaseTimeToLiveRequest,
    ) -> HandlerFuture<'_, Result<LeaseTimeToLiveResponse, Error>> {
        Box::pin(async move {
            self.backend()
                .time_to_live_locally(budget::Client::SERVER, request)
                .await
        })
    }

    fn hash_kv(&self, revision: i64) -> HandlerFuture<'_, Result<MemberHash, Error>> {
        Box::pin(async move {
            self.backend().hash_at(revision).await.inspect_err(|error| {
                warn!("requested-revision" = revision, %error, "failed to get hashKV");
            })
        })
    }

    fn versions(&self) -> String {
        api::versions_json(&self.backend())
    }

    fn downgrading(&self) -> bool {
        self.shared.published.load().downgrade.enabled
    }

    fn wall_clock(&self) -> String {
        jiff::Timestamp::now().to_string()
    }
}
