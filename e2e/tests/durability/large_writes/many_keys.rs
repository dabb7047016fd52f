//! A delete or a revocation of very many keys goes to the engine in parts. Its memory does not follow their number, and
//! a crash leaves all of it or none.

use std::time::{Duration, Instant};

use e2e::{
    Kind, Member, Server,
    client::{channel, eventually},
    process::Memory,
};
use proto::etcdserverpb::{
    DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest,
    kv_client::KvClient, lease_client::LeaseClient, request_op::Request,
};

use super::memory::{key, txn};

const LEASE: i64 = 7;
const KEYS_PER_TXN: usize = 10_000;
const FLAGS: [&str; 3] = [
    "--unsafe-no-fsync",
    "--quota-backend-bytes=-1",
    "--max-txn-ops=10000",
];
/// The memory of a small container.
const MEMORY_CAP: usize = 512 << 20;
const LONG_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Clone, Copy, Debug)]
enum Removal {
    Delete,
    Revoke,
}

/// Starts a member with `count` keys on one lease. Returns it with its revision.
async fn start_with_keys(folder: &std::path::Path, count: usize) -> (Server, i64) {
    let member = Member::new(Kind::Cairn, "a")
        .with_flags(FLAGS.map(str::to_owned).to_vec())
        .with_failpoints("");
    let server = Server::start_cluster(folder, &[member]).remove(0);
    let grant = LeaseGrantRequest {
        id: LEASE,
        ttl: 36_000,
    };
    let mut leases = LeaseClient::new(channel(server.url()));
    leases.lease_grant(grant).await.unwrap();

    let (mut kv, mut revision) = (KvClient::new(channel(server.url())), 0);
    for first in (0..count).step_by(KEYS_PER_TXN) {
        let puts = (first..first + KEYS_PER_TXN).map(|number| {
            Request::RequestPut(PutRequest {
                key: key(number),
                lease: LEASE,
                ..PutRequest::default()
            })
        });
        let response = kv.txn(txn(puts)).await.unwrap().into_inner();
        revision = response.header.unwrap().revision;
    }
    (server, revision)
}

/// Sends the request. Its response may time out or be lost in a crash, so [`count_keys`] shows its effect.
async fn remove_all(url: &str, removal: Removal) {
    match removal {
        Removal::Delete => {
            let delete = DeleteRangeRequest {
                key: "k".into(),
                range_end: "l".into(),
                prev_kv: false,
            };
            drop(KvClient::new(channel(url)).delete_range(delete).await);
        }
        Removal::Revoke => {
            let revoke = LeaseRevokeRequest { id: LEASE };
            drop(LeaseClient::new(channel(url)).lease_revoke(revoke).await);
        }
    }
}

/// The number of keys that this member shows at a revision, and its current revision.
async fn count_keys(url: &str, revision: i64) -> (i64, i64) {
    let count = RangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        revision,
        count_only: true,
        serializable: true,
        ..RangeRequest::default()
    };
    let mut kv = KvClient::new(channel(url));
    let response = eventually("a count", async || kv.range(count.clone()).await).await;
    let response = response.into_inner();
    (response.count, response.header.unwrap().revision)
}

/// Waits until all keys are gone, in one revision. No read may see only a part of them.
async fn wait_until_removed(url: &str, keys: usize, revision_before: i64) {
    let began = Instant::now();
    loop {
        match count_keys(url, 0).await {
            seen if seen == (0, revision_before + 1) => return,
            seen => assert_eq!(seen, (keys as i64, revision_before)),
        }
        assert!(began.elapsed() < LONG_TIMEOUT, "the keys are still there");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// The second switch of the pointer follows the flush of all parts, so the crash before it loses most.
#[tokio::test(flavor = "multi_thread")]
async fn removal_in_parts_is_replayed_after_a_crash() {
    const KEYS: usize = 50_000;
    for (removal, point, action) in [
        (Removal::Delete, "engineBeforeSwitch", "1*off->panic"),
        (Removal::Revoke, "engineAfterSwitch", "panic"),
    ] {
        let folder = tempfile::tempdir().unwrap();
        let (mut server, revision) = start_with_keys(folder.path(), KEYS).await;
        assert!(server.failpoints().enable(point, action));
        remove_all(server.url(), removal).await;
        eventually("the crash", async || server.exit_status().ok_or(point)).await;

        server.restart();
        wait_until_removed(server.url(), KEYS, revision).await;
        let (before, _) = count_keys(server.url(), revision).await;
        assert_eq!(before, KEYS as i64);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "writes ten million keys twice: make full SHARD=memory"]
async fn removal_of_ten_million_keys_fits_a_small_member() {
    const KEYS: usize = 10_000_000;
    for removal in [Removal::Delete, Removal::Revoke] {
        let folder = tempfile::tempdir().unwrap();
        let (mut server, revision) = start_with_keys(folder.path(), KEYS).await;
        // The response times out long before the end, so this kills the member between two parts.
        remove_all(server.url(), removal).await;
        let first_peak = Memory::of(server.pid()).peak();
        server.kill();

        let began = Instant::now();
        server.relaunch();
        server.wait_ready_within(LONG_TIMEOUT);
        wait_until_removed(server.url(), KEYS, revision).await;
        let replay_peak = Memory::of(server.pid()).peak();
        println!(
            "{removal:?}: {} MiB until the kill; {} MiB and {:.0?} for the replay",
            first_peak >> 20,
            replay_peak >> 20,
            began.elapsed()
        );
        assert!(first_peak.max(replay_peak) <= MEMORY_CAP);
    }
}
