//! Periodic tasks, and the work that the apply thread delegates.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use api::Backend as _;
use prost::Message as _;
use proto::{
    etcdserverpb::{
        AlarmRequest, AlarmType, InternalRaftRequest, LeaseCheckpoint, LeaseCheckpointRequest,
        LeaseRevokeRequest, alarm_request::AlarmAction,
    },
    membershippb::{Attributes, ClusterMemberAttrSetRequest, ClusterVersionSetRequest},
};
use state::{CHECKPOINTS_PER_ENTRY, Error, REVOKES_PER_SCAN, Reply, version};
use tokio::{
    task::JoinSet,
    time::{Instant, MissedTickBehavior, interval, timeout},
};
use tracing::{info, warn};

use super::{
    backend::{NodeBackend, POLL_INTERVAL},
    journal, peers, prefetch, probes,
    raft::{LeaseRequest, RaftInput},
    shared::{Shared, StopReason},
};

/// How often the leader scans for expired leases.
const LEASE_SCAN_INTERVAL: Duration = Duration::from_millis(500);
/// A longer gap between two scans means that the process or the machine was paused.
const MAX_SCAN_GAP: Duration = Duration::from_secs(2);
/// How often the leader compares the cluster's version with its members'.
const VERSION_CHECK_INTERVAL: Duration = Duration::from_secs(4);
/// Delay of the first check, and of retries, so that a new cluster or leader sets the version quickly.
const SHORT_VERSION_CHECK_DELAY: Duration = Duration::from_millis(100);
/// How long the clients of a new cluster wait for its version.
const FIRST_VERSION_WAIT: Duration = Duration::from_secs(1);
/// How long a removed member keeps running.
const REMOVAL_GRACE_PERIOD: Duration = Duration::from_secs(1);
/// Delay between two attempts to publish this member's attributes.
const PUBLISH_RETRY_DELAY: Duration = Duration::from_millis(100);

/// How often watch streams are checked against their memory budget.
const WATCH_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Starts the tasks that every node runs. Dropping the set stops them. Watch progress notifications need only their
/// interval and no task, because each watch stream has its own timer.
pub(crate) fn spawn(shared: &Arc<Shared>, progress_interval: Duration) -> JoinSet<()> {
    shared.watches.set_progress_interval(progress_interval);
    let mut tasks = JoinSet::new();
    tasks.spawn(catch_up_watchers(Arc::clone(shared)));
    tasks.spawn(disconnect_slow_clients(Arc::clone(shared)));
    if !shared.site.is_standby {
        tasks.spawn(expire_leases(Arc::clone(shared)));
        tasks.spawn(update_cluster_version(Arc::clone(shared)));
        tasks.spawn(probes::run(Arc::clone(shared)));
        tasks.spawn(journal::record_times(Arc::clone(shared)));
    }
    tasks
}

/// Proposes the revocation of leases that have expired by this leader's clock.
async fn expire_leases(shared: Arc<Shared>) {
    let mut ticks = interval(LEASE_SCAN_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut last_scan = Instant::now();
    loop {
        ticks.tick().await;
        let pause = last_scan.elapsed();
        last_scan = Instant::now();

        let (term, expired) = {
            let mut lessor = shared.lock_lessor();
            if !lessor.is_primary() {
                continue;
            }
            if shared.site.check_primary().is_err()
                || shared.site.is_unchecked.load(Ordering::Acquire)
            {
                // Renewals are refused behind a fence, and the fence may be lifted again.
                lessor.extend_by_pause(pause);
                continue;
            }
            if pause > MAX_SCAN_GAP {
                // No client could renew a lease while this process was paused.
                warn!(
                    ?pause,
                    "the process was paused; extending all leases by the pause"
                );
                // One scan interval of the gap is the normal wait, and the rest is the pause.
                lessor.extend_by_pause(pause - LEASE_SCAN_INTERVAL);
            }
            (
                current_raft_term(&shared),
                lessor.take_expired(shared.now(), REVOKES_PER_SCAN),
            )
        };

        if !expired.is_empty() {
            tokio::spawn(prefetch_and_revoke(Arc::clone(&shared), term, expired));
        }
    }
}

/// The raft term for a lease expiry or checkpoint. Call it with the lessor locked, together with reading the leases.
///
/// If this member is just stepping down, it may already have stored the new term, before it demotes the lessor. That is
/// safe: it is no longer the leader in either term, so raft drops the request.
fn current_raft_term(shared: &Shared) -> u64 {
    shared.raft.term.load(Ordering::Acquire)
}

/// Revokes the small ones of these expired leases at once, and the large ones when their keys are prefetched.
async fn prefetch_and_revoke(shared: Arc<Shared>, term: u64, mut expired: Vec<i64>) {
    let large = prefetch::find_large(&shared, expired.clone()).await;
    expired.retain(|id| !large.contains(id));
    if !expired.is_empty() {
        tokio::spawn(revoke_expired(Arc::clone(&shared), term, expired));
    }
    let large = those_that_fit(&shared, large).await;
    if large.is_empty() {
        return;
    }

    let announcement = checkpoint_request(large.iter().map(|id| (*id, 0)).collect());
    // Without the announcement, the other members only revoke more slowly.
    let _ = tokio::join!(
        propose_as_leader(&shared, term, announcement),
        prefetch::run(Arc::clone(&shared), large.clone())
    );
    revoke_expired(shared, term, large).await;
}

/// The leases whose revocation the disk has room for. The others stay expired, and are tried again.
async fn those_that_fit(shared: &Arc<Shared>, leases: Vec<i64>) -> Vec<i64> {
    let backend = NodeBackend::new(Arc::clone(shared));
    let mut fitting = Vec::new();
    for id in leases {
        let request = InternalRaftRequest {
            lease_revoke: Some(LeaseRevokeRequest { id }),
            ..InternalRaftRequest::default()
        };
        match backend.check_space(budget::Client::SERVER, &request).await {
            Ok(_) => fitting.push(id),
            Err(error) => {
                warn!("lease-id" = format!("{id:016x}"), %error, "failed to revoke lease")
            }
        }
    }
    fitting
}

/// Revokes leases that expired by the clock of the leader of `term`, if this member still is that leader.
async fn revoke_expired(shared: Arc<Shared>, term: u64, mut expired: Vec<i64>) {
    let backend = NodeBackend::new(Arc::clone(&shared));
    let confirm_leadership = async {
        match backend.check_still_leader().await {
            // Unlike a renewal, an expiry has no other leader to try, so it waits for a distant quorum.
            Err(Error::NotPrimary) => backend.wait_linearizable().await?,
            result => result?,
        }
        // Catch up before checking the leases again below. A client may have revoked one meanwhile, and granted
        // another with the same ID.
        backend.wait_until_committed_is_applied().await
    };
    if let Err(error) = confirm_leadership.await {
        warn!(%error, "expired leases are not revoked: another member may be the leader");
        return;
    }

    // Skip leases that were revoked meanwhile, or granted again with the same ID.
    {
        let lessor = shared.lock_lessor();
        expired.retain(|id| lessor.has_ended(*id));
    }

    for id in expired {
        let shared = Arc::clone(&shared);
        tokio::spawn(async move {
            let request = InternalRaftRequest {
                lease_revoke: Some(LeaseRevokeRequest { id }),
                ..InternalRaftRequest::default()
            };
            match propose_as_leader(&shared, term, request).await {
                Ok(_) => {
                    let expired_counter = &shared.counters.leases_expired;
                    expired_counter.fetch_add(1, Ordering::Relaxed);
                }
                // The lease was revoked meanwhile.
                Err(Error::LeaseNotFound) => {}
                Err(error) => {
                    let id = format!("{id:016x}");
                    warn!("lease-id" = id, %error, "failed to revoke lease");
                }
            }
        });
    }
}

/// Proposes a lease expiry or checkpoint if this member still is the leader of `term`, and waits until it is applied.
/// It is never forwarded, because it is based on this member's clock, and the next leader uses its own.
///
/// # Errors
/// The request failed. `NotLeader` if raft did not accept it in that term.
async fn propose_as_leader(
    shared: &Arc<Shared>,
    term: u64,
    mut request: InternalRaftRequest,
) -> Result<Reply, Error> {
    // Act as root: a lease expires regardless of the permissions on its keys.
    let backend = NodeBackend::new(Arc::clone(shared));
    let user = backend.identify(&api::Caller::server()).await?;
    let id = backend.assign_id_and_user(user.unwrap_or_default(), &mut request)?;

    let request_type = state::request_type(&request);
    let began = shared.now();
    let waiter = shared.register_waiter(id, budget::Client::SERVER);
    let data = request.encode_to_vec().into();
    let input = RaftInput::LeaseRequest(LeaseRequest { id, term, data });
    shared.to_raft.send(input)?;
    let reply = timeout(shared.settings.request_timeout(), waiter.wait_for_reply()).await;

    let took = shared.now().saturating_sub(began);
    let was_executed = !matches!(reply, Err(_) | Ok(Err(Error::Stopped | Error::NotLeader)));
    shared
        .counters
        .record_request(request_type, took, was_executed);
    reply.unwrap_or(Err(Error::Timeout))
}

/// Replicates the remaining TTL of leases through the log, periodically.
pub(crate) async fn checkpoint_leases(shared: Arc<Shared>) {
    let mut ticks = interval(LEASE_SCAN_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let (term, due) = {
            let mut lessor = shared.lock_lessor();
            let due = lessor.take_due_checkpoints(shared.now(), CHECKPOINTS_PER_ENTRY);
            (current_raft_term(&shared), due)
        };
        if due.is_empty() || !shared.is_leader() || shared.site.check_primary().is_err() {
            continue;
        }
        if let Err(error) = propose_as_leader(&shared, term, checkpoint_request(due)).await {
            warn!(%error, "could not checkpoint leases");
        }
    }
}

/// Replicates the remaining TTL of leases, given as (lease ID, seconds). A TTL of 0 clears the checkpoint.
pub(crate) async fn checkpoint(
    shared: &Arc<Shared>,
    remaining_ttls: Vec<(i64, i64)>,
) -> Result<(), Error> {
    let backend = NodeBackend::new(Arc::clone(shared));
    backend
        .propose(checkpoint_request(remaining_ttls))
        .await
        .map(|_| ())
}

fn checkpoint_request(remaining_ttls: Vec<(i64, i64)>) -> InternalRaftRequest {
    let checkpoints = remaining_ttls
        .into_iter()
        .map(|(id, remaining_ttl)| LeaseCheckpoint { id, remaining_ttl });
    InternalRaftRequest {
        lease_checkpoint: Some(LeaseCheckpointRequest {
            checkpoints: checkpoints.collect(),
        }),
        ..InternalRaftRequest::default()
    }
}

/// Raises the cluster version to the highest that all members support, or lowers it during a downgrade.
async fn update_cluster_version(shared: Arc<Shared>) {
    let mut delay = SHORT_VERSION_CHECK_DELAY;
    loop {
        tokio::time::sleep(delay).await;
        delay = VERSION_CHECK_INTERVAL;
        if !shared.is_leader() {
            // The clients of a new cluster wait for this.
            let is_new = shared.published.load().cluster_version.is_none();
            delay = if is_new {
                POLL_INTERVAL
            } else {
                SHORT_VERSION_CHECK_DELAY
            };
            continue;
        }

        let member_versions = peers::versions(&shared).await;
        let (current, decided) = {
            let published = shared.published.load();
            let current = published.cluster_version;
            (
                current,
                version::next_cluster_version(current, member_versions, &published.downgrade),
            )
        };
        let Some(decided) = decided else {
            // A member may not have responded. Retry soon, so that a new cluster gets its version quickly.
            if current.is_none() {
                delay = SHORT_VERSION_CHECK_DELAY;
            }
            continue;
        };

        let request = InternalRaftRequest {
            cluster_version_set: Some(ClusterVersionSetRequest {
                ver: decided.to_string(),
            }),
            ..InternalRaftRequest::default()
        };
        let backend = NodeBackend::new(Arc::clone(&shared));
        match backend.propose(request).await {
            Ok(_) => {
                info!("cluster-version" = %decided.major_minor(), "cluster version is updated")
            }
            Err(error) => warn!(%error, "could not update the cluster version"),
        }
    }
}

/// Waits briefly until a new cluster has its version, so that the first status is whole. That needs all members, and a
/// cluster also serves without some.
pub(crate) async fn wait_for_cluster_version(shared: &Shared) {
    let is_decided = async {
        loop {
            let published = shared.published.load_full();
            if published.cluster_version.is_some() {
                return;
            }
            shared.wait_applied(published.applied.index + 1).await;
        }
    };
    let _ = timeout(FIRST_VERSION_WAIT, is_decided).await;
}

/// Stops the node, because its member was removed.
pub(crate) async fn stop_removed(shared: Arc<Shared>) {
    // Give the peers time to learn that the removal is committed.
    tokio::time::sleep(REMOVAL_GRACE_PERIOD).await;
    shared.stop_node(StopReason::Removed);
}

/// Raises the NOSPACE alarm through the log, then fails the requests that exceeded the quota, given by their IDs.
pub(crate) async fn raise_no_space(shared: Arc<Shared>, request_ids: Vec<u64>) {
    let request = InternalRaftRequest {
        alarm: Some(AlarmRequest {
            action: AlarmAction::Activate as i32,
            member_id: shared.settings.member_id,
            alarm: AlarmType::Nospace as i32,
        }),
        ..InternalRaftRequest::default()
    };
    let backend = NodeBackend::new(Arc::clone(&shared));
    if let Err(error) = backend.propose(request).await {
        warn!(%error, "could not raise the NOSPACE alarm");
    }
    let replies = request_ids.into_iter().map(|id| (id, Err(Error::NoSpace)));
    shared.send_replies(replies.collect());
}

/// Reads history for watchers that are behind.
async fn catch_up_watchers(shared: Arc<Shared>) {
    loop {
        shared.watches.wait_for_lagging_watcher().await;
        let task_shared = Arc::clone(&shared);
        let read = tokio::task::spawn_blocking(move || {
            let view = || -> Box<dyn watch::History> {
                Box::new(task_shared.published.load().view.clone())
            };
            if let Err(error) = task_shared.watches.catch_up(view) {
                task_shared.fail_node(error);
            }
        });
        let _ = read.await;
    }
}

/// Disconnects slow clients while responses wait for memory, or watch events exceed their share.
async fn disconnect_slow_clients(shared: Arc<Shared>) {
    loop {
        tokio::time::sleep(WATCH_CHECK_INTERVAL).await;
        let budget = &shared.budget;
        let is_short = || budget.has_waiting_responses() || shared.watches.is_full();
        budget.disconnect_slow_clients(is_short).await;
    }
}

/// Publishes this member's name and client URLs to the cluster. Retries until it succeeds.
pub(crate) async fn publish_attributes(shared: &Arc<Shared>) {
    let settings = &shared.settings;
    if let Some(pause) = failpoint::BEFORE_PUBLISHING.pause() {
        tokio::time::sleep(pause).await;
    }

    let mut last_error = None;
    loop {
        let request = InternalRaftRequest {
            cluster_member_attr_set: Some(ClusterMemberAttrSetRequest {
                member_id: settings.member_id,
                member_attributes: Some(Attributes {
                    name: settings.name.clone(),
                    client_urls: settings.advertise_client.clone(),
                }),
            }),
            ..InternalRaftRequest::default()
        };
        let backend = NodeBackend::new(Arc::clone(shared));
        match backend.propose(request).await {
            Ok(_) => break,
            // Log it once: a member that receives a large snapshot gets the same error for minutes.
            Err(error) if last_error == Some(error) => {}
            Err(error) => {
                warn!(%error, "could not publish this member; retrying");
                last_error = Some(error);
            }
        }
        tokio::time::sleep(PUBLISH_RETRY_DELAY).await;
    }

    info!(
        "local-member-id" = %format_args!("{:x}", settings.member_id),
        "published local member to cluster through raft"
    );
}
