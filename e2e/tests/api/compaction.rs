//! Compactions, automatic and long ones, compared with real etcd.

use std::time::{Duration, Instant};

use e2e::{Kind, Member, Server, client, previous};
use proto::etcdserverpb::{
    CompactionRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest,
    WatchRequest, kv_client::KvClient, request_op::Request, watch_client::WatchClient,
    watch_request::RequestUnion,
};
use tonic::Code;

/// The value of the `serializable` argument of `get` that asks for a linearizable read.
const LINEARIZABLE: bool = false;

/// The timeout of every wait, long enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);
/// How often a test is tried that needs a stable leader. On a busy machine the leader may change during an attempt.
const ATTEMPTS: usize = 5;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const RETENTION_FLAG: &str = "--auto-compaction-retention=1s";
/// The number of puts in `write_revisions`.
const WRITES: i64 = 20;
/// The revision of the last of those puts. An empty store has revision 1.
const NEWEST_REVISION: i64 = 1 + WRITES;

/// The compact revision that a watcher from the first revision receives, or 0 if nothing is compacted.
async fn compact_revision(url: &str) -> i64 {
    let request = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest {
            key: "a".into(),
            start_revision: 1,
            ..WatchCreateRequest::default()
        })),
    };
    let mut watch = WatchClient::new(client::channel(url));
    let (requests, receiver) = tokio::sync::mpsc::channel(1);
    requests.send(request).await.unwrap();
    let request_stream = tokio_stream::wrappers::ReceiverStream::new(receiver);
    let mut stream = watch.watch(request_stream).await.unwrap().into_inner();
    let created = stream.message().await.unwrap().unwrap();
    assert!(created.created && !created.canceled, "{created:?}");
    // The second response has either the events of the key, or the compact revision if they are gone.
    let next = tokio::time::timeout(TIMEOUT, stream.message()).await;
    next.unwrap().unwrap().unwrap().compact_revision
}

async fn wait_compacted(url: &str, revision: i64) {
    let began = Instant::now();
    loop {
        let current = compact_revision(url).await;
        if current == revision {
            return;
        }
        assert!(
            began.elapsed() < TIMEOUT,
            "compacted at {current}, not {revision}"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn write_revisions(url: &str) {
    for n in 0..WRITES {
        client::put(url, "a", &n.to_string()).await;
    }
}

/// History older than the retention is compacted, current keys stay, and no further compaction follows.
#[tokio::test(flavor = "multi_thread")]
async fn periodic_compaction_drops_history_past_retention() {
    for kind in [Kind::Etcd, Kind::Cairn] {
        let folder = tempfile::tempdir().unwrap();
        let server = Server::start(kind, folder.path(), &[RETENTION_FLAG]);
        write_revisions(server.url()).await;
        wait_compacted(server.url(), NEWEST_REVISION).await;

        let last_value = (WRITES - 1).to_string();
        let found = client::get(server.url(), "a", LINEARIZABLE).await;
        assert_eq!(found, Some(last_value), "{kind:?}");

        // The revision before the newest one is no longer readable.
        let compacted_range = RangeRequest {
            key: "a".into(),
            revision: NEWEST_REVISION - 1,
            ..RangeRequest::default()
        };
        let mut kv = KvClient::new(client::channel(server.url()));
        let refused = kv.range(compacted_range).await.unwrap_err();
        assert_eq!(refused.code(), Code::OutOfRange, "{kind:?}: {refused}");

        let log = server.log();
        for line in [
            "starting auto periodic compaction",
            "completed auto periodic compaction",
        ] {
            assert!(log.contains(line), "{kind:?}: {line:?} is missing:\n{log}");
        }
    }
}

/// Only the leader starts an automatic compaction. The followers apply it from the raft log.
#[tokio::test(flavor = "multi_thread")]
async fn only_the_leader_compacts() {
    for _ in 0..ATTEMPTS {
        if try_check_with_stable_leader().await {
            return;
        }
    }
    panic!("the leader changed in every attempt");
}

/// Returns false if the leader changed meanwhile, which makes the attempt inconclusive.
async fn try_check_with_stable_leader() -> bool {
    let folder = tempfile::tempdir().unwrap();
    let flags = vec![RETENTION_FLAG.to_owned()];
    let members = ["a", "b", "c"]
        .map(|name| Member::new(Kind::Cairn, name))
        .map(|member| member.with_flags(flags.clone()));
    let servers = Server::start_cluster(folder.path(), &members);

    let url = servers[0].url().to_owned();
    let initial_status = client::status(&url).await;
    write_revisions(&url).await;
    for server in &servers {
        wait_compacted(server.url(), NEWEST_REVISION).await;
    }

    let mut compacting_members = Vec::new();
    for server in &servers {
        let status = client::status(server.url()).await;
        let has_same_leader =
            status.leader == initial_status.leader && status.raft_term == initial_status.raft_term;
        if !has_same_leader {
            // The attempt is inconclusive, and the caller repeats it.
            return false;
        }
        if server.log().contains("auto periodic compaction") {
            compacting_members.push(status.header.unwrap().member_id);
        }
    }
    assert_eq!(compacting_members, [initial_status.leader]);
    true
}

/// Puts the keys with these numbers in one transaction.
async fn put_all(url: &str, keys: impl Iterator<Item = usize>) {
    let put = |key| RequestOp {
        request: Some(Request::RequestPut(PutRequest {
            key: format!("k{key:05}").into(),
            ..PutRequest::default()
        })),
    };
    let txn = TxnRequest {
        success: keys.map(put).collect(),
        ..TxnRequest::default()
    };
    KvClient::new(client::channel(url)).txn(txn).await.unwrap();
}

/// Asserts that both servers have the same keys and count at each of the revisions, and the same hash.
async fn assert_same_history(servers: [&Server; 2], revisions: [i64; 3]) {
    for revision in revisions {
        let read = async |server: &Server| {
            let all = RangeRequest {
                key: "k".into(),
                range_end: "l".into(),
                revision,
                ..RangeRequest::default()
            };
            let only_count = RangeRequest {
                count_only: true,
                ..all.clone()
            };
            let mut kv = KvClient::new(client::channel(server.url()));
            let count = kv.range(only_count).await.unwrap().into_inner().count;
            (count, kv.range(all).await.unwrap().into_inner().kvs)
        };
        assert!(
            read(servers[0]).await == read(servers[1]).await,
            "at {revision}"
        );
    }
    client::wait_for_equal_hashes(&servers.map(Server::url)).await;
}

/// Cairn compacts a long history with RocksDB range deletions, which must spare keys that are written meanwhile.
#[tokio::test(flavor = "multi_thread")]
async fn long_compaction_keeps_concurrent_writes() {
    compact_amid_writes(Kind::Cairn).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs an earlier release: make full SHARD=releases"]
async fn long_compaction_survives_a_rollback() {
    compact_amid_writes(Kind::CairnRelease(previous::newest())).await;
}

/// In the end, a server of the kind `reader` opens the compacted data.
async fn compact_amid_writes(reader: Kind) {
    const KEY_COUNT: usize = 20_000;
    const TXN_KEYS: usize = 100;
    // The newest revision after every key has been written twice.
    const COMPACTED: i64 = 1 + (2 * KEY_COUNT / TXN_KEYS) as i64;
    let [etcd_folder, cairn_folder] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let etcd = Server::start(Kind::Etcd, etcd_folder.path(), &[]);
    let mut cairn = Server::start(Kind::Cairn, cairn_folder.path(), &[]);

    for url in [etcd.url(), cairn.url()] {
        // Write every key twice, then compact while 20 keys, spread over the whole range, are written again.
        for first in (0..2 * KEY_COUNT).step_by(TXN_KEYS) {
            put_all(url, (first % KEY_COUNT..).take(TXN_KEYS)).await;
        }
        let mut kv = KvClient::new(client::channel(url));
        let compaction = kv.compact(CompactionRequest {
            revision: COMPACTED,
            physical: true,
        });
        let changes = async {
            for key in (0..KEY_COUNT).step_by(KEY_COUNT / 20).rev() {
                put_all(url, key..=key).await;
            }
        };
        let (compacted, ()) = tokio::join!(compaction, changes);
        compacted.unwrap();
    }

    // Compare before, amid and after the 20 concurrent writes, and again after a crash.
    let revisions = [0, 10, 20].map(|changes| COMPACTED + changes);
    assert_same_history([&etcd, &cairn], revisions).await;
    cairn.kill();
    cairn.restart();
    assert_same_history([&etcd, &cairn], revisions).await;
    assert!(cairn.stop().success());

    let reopened = Server::start(reader, cairn_folder.path(), &[]);
    assert_same_history([&etcd, &reopened], revisions).await;
}
