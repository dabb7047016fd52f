//! Corruption checks: members compare hashes of their keys, as in etcd. A starting member compares itself with its
//! peers. The leader periodically compares all keys, and the stored hashes of compactions. A mismatch raises the
//! CORRUPT alarm, which blocks writes until a user disarms it.
//!
//! `compare.rs` evaluates the hashes.

mod compare;

use std::{sync::Arc, time::Duration};

use anyhow::{bail, ensure};
use api::Backend;
use mvcc::{KeyValueHash, Read, View};
use peer::Client;
use proto::etcdserverpb::{
    AlarmRequest, AlarmType, InternalRaftRequest, alarm_request::AlarmAction,
};
use state::{Error, Member, Members};
use tokio::{
    task::JoinSet,
    time::{Instant, MissedTickBehavior, interval_at, sleep},
};
use tracing::{error, info, warn};

use self::compare::{CompactionVerdict, Finding, InitialVerdict, LeaderHash, PeerHash};
use super::{backend::NodeBackend, shared::Shared};

/// The intervals of the periodic checks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CheckIntervals {
    /// Interval of the leader's check of all keys. Zero disables it.
    pub keys: Duration,
    /// Interval of the compaction hash check. `None` disables it.
    pub compactions: Option<Duration>,
}

/// The inputs of the corruption check that a member runs before it starts to serve.
pub(crate) struct InitialCheck<'a> {
    pub member_id: u64,
    pub cluster_id: u64,
    pub members: &'a Members,
    pub client: &'a Client,
    /// Timeout for each peer.
    pub timeout: Duration,
}

impl InitialCheck<'_> {
    /// Compares this member's keys with those of its peers, before it serves requests.
    ///
    /// # Errors
    /// A peer has the same revisions as this member, but another hash. The message is etcd's.
    pub async fn run<S: Read + Send + 'static>(&self, view: View<S>) -> anyhow::Result<()> {
        let member = format!("{:x}", self.member_id);
        info!("local-member-id" = member, timeout = ?self.timeout, "starting initial corruption check");
        // Revision 0 means the current one.
        let hash = tokio::task::spawn_blocking(move || view.hash_kv(0)).await?;
        let hash = match hash {
            Ok(hash) => hash,
            Err(error) => bail!("{member} failed to fetch hash ({error})"),
        };

        let remote_members = other_members(self.members, self.member_id);
        let peers = fetch_hashes(
            self.client,
            self.cluster_id,
            remote_members,
            hash.revision,
            self.timeout,
        )
        .await;

        let mut mismatches = 0;
        for peer in &peers {
            let verdict = compare::compare_initial(&hash, peer);
            if verdict == InitialVerdict::Differs {
                mismatches += 1;
            }
            log_initial_verdict(&member, &hash, peer, verdict);
        }

        ensure!(
            mismatches == 0,
            "{member} found data inconsistency with peers: its keys differ from those of {mismatches} \
             of {} at revision {}. Find out which one is wrong ('cairn endpoint hashkv --cluster'); \
             remove it from the cluster, delete its data directory and add it again",
            peers.len(),
            hash.revision
        );
        info!(
            "local-member-id" = member,
            "initial corruption checking passed; no corruption"
        );
        Ok(())
    }
}

fn log_initial_verdict(
    member: &str,
    own_hash: &KeyValueHash,
    peer: &PeerHash,
    verdict: InitialVerdict,
) {
    let text = match verdict {
        InitialVerdict::Equal | InitialVerdict::Unreachable => return,
        InitialVerdict::Differs => "found different hash values from remote peer",
        InitialVerdict::OtherCompaction => {
            "found different compact revision values from remote peer"
        }
        InitialVerdict::PeerBehind => "cannot fetch hash from slow remote peer",
        InitialVerdict::PeerCompacted => {
            "cannot fetch hash from remote peer; local member is behind"
        }
        InitialVerdict::OtherCluster => "cluster ID mismatch",
    };
    let response = peer.response.as_ref().ok();
    warn!(
        "local-member-id" = member,
        "local-member-revision" = own_hash.revision,
        "local-member-compact-revision" = own_hash.compact_revision,
        "local-member-hash" = own_hash.hash,
        "remote-peer-id" = %format_args!("{:x}", peer.id),
        "remote-peer-endpoints" = ?peer.urls,
        "remote-peer-revision" = response.map(|response| response.current),
        "remote-peer-compact-revision" = response.map(|response| response.compact_revision),
        "remote-peer-hash" = response.map(|response| response.hash),
        text
    );
}

/// All members except this one.
fn other_members(members: &Members, own_id: u64) -> Vec<Member> {
    members
        .iter()
        .filter(|member| member.id != own_id)
        .cloned()
        .collect()
}

/// Requests the hash from all members concurrently. The results are sorted by member ID.
async fn fetch_hashes(
    client: &Client,
    cluster_id: u64,
    members: Vec<Member>,
    revision: i64,
    timeout: Duration,
) -> Vec<PeerHash> {
    let mut requests = JoinSet::new();
    for member in members
        .into_iter()
        .filter(|member| !member.peer_urls.is_empty())
    {
        let client = client.clone();
        requests.spawn(async move {
            let urls = member.peer_urls;
            let response = client.hash_kv(cluster_id, &urls, revision, timeout).await;
            PeerHash {
                id: member.id,
                urls,
                response,
            }
        });
    }
    let mut peers = requests.join_all().await;
    peers.sort_by_key(|peer| peer.id);
    peers
}

/// Starts the leader's periodic checks.
pub(crate) fn spawn(tasks: &mut JoinSet<()>, shared: &Arc<Shared>, checks: CheckIntervals) {
    if !checks.keys.is_zero() {
        tasks.spawn(check_keys_periodically(Arc::clone(shared), checks.keys));
    }
    if let Some(period) = checks.compactions {
        tasks.spawn(check_compactions_periodically(Arc::clone(shared), period));
    }
}

async fn check_keys_periodically(shared: Arc<Shared>, period: Duration) {
    info!(
        "local-member-id" = %format_args!("{:x}", shared.settings.member_id),
        interval = ?period,
        "enabled corruption checking"
    );
    let mut ticks = interval_at(Instant::now() + period, period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        if !shared.is_leader() {
            continue;
        }
        if let Err(error) = check_keys(&shared).await {
            warn!(%error, "failed to check hash KV");
        }
    }
}

/// Compares the hash of all keys at the current revision with the peers' hashes, and raises the alarm on a mismatch.
async fn check_keys(shared: &Arc<Shared>) -> Result<(), Error> {
    let backend = NodeBackend::new(Arc::clone(shared));
    let current_revision = 0;
    let before = LeaderHash::new(backend.hash_at(current_revision).await?);
    let peers = fetch_peer_hashes(shared, before.hash.revision).await;
    // A peer may be ahead because of requests in flight. Catch up first, so that only real differences remain.
    backend.wait_linearizable().await?;
    let after = LeaderHash::new(backend.hash_at(current_revision).await?);

    let findings = compare::compare_keys(shared.settings.member_id, &before, &after, &peers);
    for finding in &findings {
        log_finding(finding);
    }
    // As in etcd, only the first finding raises an alarm. The others may be its consequence.
    if let Some(finding) = findings.first() {
        raise_corrupt_alarm(shared, finding.member());
    }

    let checked_peers = peers.iter().filter(|peer| peer.response.is_ok()).count();
    info!(
        "number-of-peers-checked" = checked_peers,
        "finished peer corruption check"
    );
    Ok(())
}

/// Logs a finding with etcd's message and field names.
fn log_finding(finding: &Finding) {
    match *finding {
        Finding::LeaderHashChanged { before, after, .. } => warn!(
            "revision-1" = before.revision,
            "compact-revision-1" = before.compact_revision,
            "hash-1" = before.hash,
            "revision-2" = after.revision,
            "compact-revision-2" = after.compact_revision,
            "hash-2" = after.hash,
            "found hash mismatch"
        ),
        Finding::RevisionAhead { member, own, other } => warn!(
            "leader-revision" = own,
            "follower-revision" = other,
            "follower-peer-id" = %format_args!("{member:x}"),
            "revision from follower must be less than or equal to leader's"
        ),
        Finding::CompactedAhead { member, own, other } => warn!(
            "leader-compact-revision" = own,
            "follower-compact-revision" = other,
            "follower-peer-id" = %format_args!("{member:x}"),
            "compact revision from follower must be less than or equal to leader's"
        ),
        Finding::Differs { member, own, other } => warn!(
            "leader-compact-revision" = own.compact_revision,
            "leader-hash" = own.hash,
            "follower-compact-revision" = other.compact_revision,
            "follower-hash" = other.hash,
            "follower-peer-id" = %format_args!("{member:x}"),
            "same compact revision then hashes must match"
        ),
    }
}

async fn check_compactions_periodically(shared: Arc<Shared>, period: Duration) {
    // The last revision that all members agreed on.
    let mut last_agreed_revision = i64::MIN;
    loop {
        sleep(period).await;
        if shared.is_leader() {
            last_agreed_revision = last_agreed_revision
                .max(check_newest_compaction(&shared, last_agreed_revision).await);
        }
    }
}

/// Checks the newest compaction after `last_agreed_revision` for which all members have a hash. Returns its revision
/// if they agree, and otherwise `last_agreed_revision`.
async fn check_newest_compaction(shared: &Arc<Shared>, last_agreed_revision: i64) -> i64 {
    let leader_id = shared.settings.member_id;
    let mut hashes = shared.published.load().view.compaction_hashes();
    hashes.retain(|hash| hash.revision > last_agreed_revision);
    let hash_count = hashes.len();

    info!(
        "local-member-id" = %format_args!("{leader_id:x}"),
        timeout = ?shared.settings.request_timeout(),
        "starting compact hash check"
    );

    let mut agreed_revision = last_agreed_revision;
    let mut examined_count = 0;
    for own_hash in hashes.into_iter().rev() {
        examined_count += 1;
        let peers = fetch_peer_hashes(shared, own_hash.revision).await;
        if peers.is_empty() {
            continue;
        }
        log_skipped_peers(leader_id, &own_hash, &peers);
        match compare::compare_compaction(leader_id, &own_hash, &peers) {
            CompactionVerdict::Agreed => {
                info!(
                    "number-of-peers-checked" = peers.len(),
                    revision = own_hash.revision,
                    compactRevision = own_hash.compact_revision,
                    "successfully checked hash on whole cluster"
                );
                agreed_revision = own_hash.revision;
                break;
            }
            CompactionVerdict::Incomplete { compared } => warn!(
                "number-of-peers-checked" = compared,
                "number-of-peers" = peers.len(),
                revision = own_hash.revision,
                compactRevision = own_hash.compact_revision,
                "skipped revision in compaction hash check; was not able to check all peers"
            ),
            CompactionVerdict::Differ { alarms, groups } => {
                for id in &alarms {
                    raise_corrupt_alarm(shared, *id);
                }
                log_hash_mismatch(leader_id, &own_hash, &alarms, &groups);
                break;
            }
        }
    }

    info!(
        "number-of-hashes-checked" = examined_count.min(hash_count),
        "finished compaction hash check"
    );
    agreed_revision
}

fn log_skipped_peers(leader_id: u64, own_hash: &KeyValueHash, peers: &[PeerHash]) {
    for peer in peers {
        let reason = match &peer.response {
            Err(_) => "no response".to_owned(),
            Ok(response) if response.compact_revision != own_hash.compact_revision => format!(
                "the peer's CompactRevision {} doesn't match leader's CompactRevision {}",
                response.compact_revision, own_hash.compact_revision
            ),
            Ok(_) => continue,
        };
        warn!(
            "number-of-peers" = peers.len(),
            "leader-id" = %format_args!("{leader_id:x}"),
            "peer-id" = %format_args!("{:x}", peer.id),
            reason,
            "Skipped peer's hash"
        );
    }
}

/// Logs each group of members whose hash differs from the majority's. A group is a hash and its members' IDs.
fn log_hash_mismatch(
    leader_id: u64,
    own_hash: &KeyValueHash,
    flagged_member_ids: &[u64],
    groups: &[(u32, Vec<u64>)],
) {
    let has_no_majority = flagged_member_ids == [compare::WHOLE_CLUSTER];
    if has_no_majority {
        error!(
            "leader-id" = %format_args!("{leader_id:x}"),
            "leader-revision" = own_hash.revision,
            "leader-compact-revision" = own_hash.compact_revision,
            "leader-hash" = own_hash.hash,
            "Detected compaction hash mismatch but cannot identify the corrupted members, so \
             intentionally set the memberID as 0"
        );
    }
    for (hash, ids) in groups {
        let ids: Vec<String> = ids.iter().map(|id| format!("{id:x}")).collect();
        error!(
            "leader-id" = %format_args!("{leader_id:x}"),
            "leader-revision" = own_hash.revision,
            "leader-compact-revision" = own_hash.compact_revision,
            "leader-hash" = own_hash.hash,
            "peer-hash" = hash,
            "peer-ids" = ids.join(","),
            "quorum-exist" = !has_no_majority,
            "Detected compaction hash mismatch"
        );
    }
}

async fn fetch_peer_hashes(shared: &Shared, revision: i64) -> Vec<PeerHash> {
    let settings = &shared.settings;
    let Some(transport) = shared.transport() else {
        return Vec::new();
    };
    let others = other_members(&shared.published.load().members, settings.member_id);
    fetch_hashes(
        transport.client(),
        settings.cluster_id,
        others,
        revision,
        settings.request_timeout(),
    )
    .await
}

/// Proposes a member's CORRUPT alarm without waiting. If that fails, the next check finds the mismatch again.
fn raise_corrupt_alarm(shared: &Arc<Shared>, member_id: u64) {
    let shared = Arc::clone(shared);
    tokio::spawn(async move {
        let request = InternalRaftRequest {
            alarm: Some(AlarmRequest {
                action: AlarmAction::Activate as i32,
                member_id,
                alarm: AlarmType::Corrupt as i32,
            }),
            ..InternalRaftRequest::default()
        };
        let member = format!("{member_id:x}");
        match NodeBackend::new(shared).propose(request).await {
            Ok(_) => warn!(alarm = "CORRUPT", member, "alarm raised"),
            Err(error) => warn!(%error, member, "could not raise the CORRUPT alarm"),
        }
    });
}
