//! Tasks that both servers run every five minutes. No flag shortens the interval.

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
const PERIOD: Duration = Duration::from_secs(300);
/// How late a task may run.
const GRACE_PERIOD: Duration = Duration::from_secs(10);
const FLAGS: [&str; 3] = [
    "--feature-gates=LeaseCheckpoint=true,LeaseCheckpointPersist=true",
    "--auto-compaction-mode=revision",
    "--auto-compaction-retention=5",
];
/// The lease's TTL in seconds.
const TTL: i64 = 1000;
const LEASE: i64 = 7;
/// One revision each; an empty store has revision 1.
const WRITES: i64 = 20;

/// A new leader knows a lease's remaining TTL, and only the configured number of revisions is retained.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes more than five minutes: make full SHARD=slow"]
async fn lease_checkpoint_and_revision_compaction_match_etcd() {
    let (cairn, etcd) = tokio::join!(run_one_period(Kind::Cairn), run_one_period(Kind::Etcd));
    assert_eq!(cairn, etcd);
}

/// Returns the compact revision.
async fn run_one_period(kind: Kind) -> i64 {
    let folder = tempfile::tempdir().unwrap();
    let flags = FLAGS.map(str::to_owned).to_vec();
    let members = ["a", "b", "c"].map(|name| Member::new(kind, name).with_flags(flags.clone()));
    let servers = Server::found(folder.path(), &members);

    let url = servers[0].url();
    for n in 0..WRITES {
        put(url, "a", &n.to_string()).await;
    }
    let mut leases = LeaseClient::new(channel(url));
    let grant = LeaseGrantRequest {
        ttl: TTL,
        id: LEASE,
    };
    eventually("grant", async || leases.lease_grant(grant).await).await;

    let granted = Instant::now();
    tokio::time::sleep(PERIOD + GRACE_PERIOD).await;
    let compacted = compact_revision(url).await;

    let before = leader(url).await;
    let ids = ids(&servers).await;
    let old = ids.iter().position(|id| *id == before).unwrap();
    let next = ids[(old + 1) % ids.len()];
    transfer_leadership(servers[old].url(), next).await;

    let request = LeaseTimeToLiveRequest {
        id: LEASE,
        keys: false,
    };
    let remaining = eventually("left", async || leases.lease_time_to_live(request).await)
        .await
        .into_inner()
        .ttl;
    // At most the TTL of the checkpoint at the end of the period, and at least the true remainder.
    let min = TTL - granted.elapsed().as_secs() as i64 - 1;
    let max = TTL - PERIOD.as_secs() as i64;
    assert!((min..=max).contains(&remaining), "{kind:?}: {remaining}");
    compacted
}

/// The oldest revision that can be read, once it is not the first.
async fn compact_revision(url: &str) -> i64 {
    let began = Instant::now();
    let mut kv = KvClient::new(channel(url));
    loop {
        for revision in 2..=1 + WRITES {
            let range = RangeRequest {
                key: "a".into(),
                revision,
                ..RangeRequest::default()
            };
            match kv.range(range).await {
                Ok(_) if revision == 2 => break,
                Ok(_) => return revision,
                Err(_) => {}
            }
        }
        assert!(began.elapsed() < LIMIT, "{url}: nothing is compacted");
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}
