//! Lease checkpoints and compaction by revision. Cairn and etcd run both every five minutes, and no flag shortens that.

use std::time::{Duration, Instant};

use e2e::{
    Kind, Member, Server,
    client::{LIMIT, channel, eventually, ids, leader, put, transfer_leadership},
};
use proto::etcdserverpb::{
    LeaseGrantRequest, LeaseTimeToLiveRequest, RangeRequest, kv_client::KvClient,
    lease_client::LeaseClient,
};

/// The interval of these tasks.
const TASK_INTERVAL: Duration = Duration::from_secs(300);
/// How late a task may run.
const GRACE_PERIOD: Duration = Duration::from_secs(10);
const CHECKPOINT_AND_COMPACTION_FLAGS: [&str; 3] = [
    "--feature-gates=LeaseCheckpoint=true,LeaseCheckpointPersist=true",
    "--auto-compaction-mode=revision",
    "--auto-compaction-retention=5",
];
/// The lease's TTL in seconds.
const TTL: i64 = 1000;
const LEASE_ID: i64 = 7;
/// The number of puts. An empty store has revision 1, so the last put has revision `1 + WRITES`.
const WRITES: i64 = 20;

/// A new leader knows a lease's remaining TTL, and only the configured number of revisions is retained.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes more than five minutes: make full SHARD=slow"]
async fn lease_checkpoint_and_revision_compaction_match_etcd() {
    let (cairn, etcd) = tokio::join!(run_one_period(Kind::Cairn), run_one_period(Kind::Etcd));
    assert_eq!(cairn, etcd);
}

/// Waits for one lease checkpoint and one compaction, and checks the checkpoint. Returns the compact revision.
async fn run_one_period(kind: Kind) -> i64 {
    let folder = tempfile::tempdir().unwrap();
    let flags = CHECKPOINT_AND_COMPACTION_FLAGS.map(str::to_owned).to_vec();
    let members = ["a", "b", "c"].map(|name| Member::new(kind, name).with_flags(flags.clone()));
    let servers = Server::start_cluster(folder.path(), &members);

    let url = servers[0].url();
    for n in 0..WRITES {
        put(url, "a", &n.to_string()).await;
    }
    let mut leases = LeaseClient::new(channel(url));
    let grant = LeaseGrantRequest {
        ttl: TTL,
        id: LEASE_ID,
    };
    eventually("grant", async || leases.lease_grant(grant).await).await;

    let granted_at = Instant::now();
    tokio::time::sleep(TASK_INTERVAL + GRACE_PERIOD).await;
    let oldest_revision = wait_for_compact_revision(url).await;

    // Transfer leadership. Without the checkpoint, the new leader would reset the lease to its full TTL.
    let leader_id = leader(url).await;
    let ids = ids(&servers).await;
    let leader_index = ids.iter().position(|id| *id == leader_id).unwrap();
    let transferee = ids[(leader_index + 1) % ids.len()];
    transfer_leadership(servers[leader_index].url(), transferee).await;

    let request = LeaseTimeToLiveRequest {
        id: LEASE_ID,
        keys: false,
    };
    let remaining = eventually("the remaining TTL", async || {
        leases.lease_time_to_live(request).await
    })
    .await
    .into_inner()
    .ttl;
    // The reported TTL is at least what is really left (less a second for rounding), and at most what was left at the
    // checkpoint.
    let min = TTL - granted_at.elapsed().as_secs() as i64 - 1;
    let max = TTL - TASK_INTERVAL.as_secs() as i64;
    assert!((min..=max).contains(&remaining), "{kind:?}: {remaining}");
    oldest_revision
}

/// Waits until the history is compacted, and returns the oldest revision that can still be read.
async fn wait_for_compact_revision(url: &str) -> i64 {
    let began = Instant::now();
    let mut kv = KvClient::new(channel(url));
    loop {
        // The puts have the revisions from 2 on.
        for revision in 2..=1 + WRITES {
            let range = RangeRequest {
                key: "a".into(),
                revision,
                ..RangeRequest::default()
            };
            match kv.range(range).await {
                // The first put is still readable, so nothing is compacted yet.
                Ok(_) if revision == 2 => break,
                Ok(_) => return revision,
                Err(_) => {}
            }
        }
        assert!(began.elapsed() < LIMIT, "{url}: nothing is compacted");
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}
