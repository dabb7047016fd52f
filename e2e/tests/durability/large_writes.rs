//! Small requests that touch much data. `memory.rs` checks how much memory they take. The tests here check that
//! other requests do not wait for them.

mod many_keys;
mod memory;

use std::time::{Duration, Instant};

use e2e::{
    Etcdctl, Kind, Member, Server,
    client::{
        LIMIT, channel, eventually, get, ids, leader, put, renew, status, transfer_leadership,
        wait_for_equal_hashes,
    },
    etcdctl::assert_success,
    tool,
};
use proto::etcdserverpb::{
    AuthenticateRequest, CompactionRequest, DefragmentRequest, DeleteRangeRequest,
    LeaseGrantRequest, LeaseKeepAliveRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
    auth_client::AuthClient, kv_client::KvClient, lease_client::LeaseClient,
    maintenance_client::MaintenanceClient, request_op::Request as Op,
};
use tonic::{Request, service::interceptor::InterceptedService};

fn start_with_failpoints(folder: &std::path::Path) -> Server {
    let member = Member::new(Kind::Cairn, "a").with_failpoints("");
    Server::start_cluster(folder, &[member]).remove(0)
}

/// A failpoint simulates a large delete: it delays the apply thread for 6 seconds, twice the TTL of the lease.
#[tokio::test(flavor = "multi_thread")]
async fn slow_apply_blocks_no_renewal_or_read() {
    const LEASE: i64 = 7;
    let folder = tempfile::tempdir().unwrap();
    let mut server = start_with_failpoints(folder.path());
    // With users, a renewal also checks the permissions for the keys of its lease.
    let etcdctl = Etcdctl::new(&tool("etcdctl"), server.url());
    assert_success(etcdctl.run(&["user", "add", "root:secret"]));
    assert_success(etcdctl.run(&["auth", "enable"]));
    let login = AuthenticateRequest {
        name: "root".into(),
        password: "secret".into(),
    };
    let login = AuthClient::new(channel(server.url()))
        .authenticate(login)
        .await;
    let token = login.unwrap().into_inner().token;
    let connect_as_root = || {
        let token = token.clone();
        InterceptedService::new(channel(server.url()), move |mut request: Request<()>| {
            request
                .metadata_mut()
                .insert("token", token.parse().unwrap());
            Ok(request)
        })
    };
    let (mut deleter, mut reader) = (
        KvClient::new(connect_as_root()),
        KvClient::new(connect_as_root()),
    );
    let mut leases = LeaseClient::new(connect_as_root());

    let grant = LeaseGrantRequest { id: LEASE, ttl: 3 };
    leases.lease_grant(grant).await.unwrap();
    // Stall one apply for 6 seconds, twice the lease's TTL.
    assert!(
        server
            .failpoints()
            .enable("beforeApplyOneEntryNormal", "1*sleep(6000)")
    );
    let delete = DeleteRangeRequest {
        key: "a".into(),
        range_end: "b".into(),
        prev_kv: false,
    };
    let delete = tokio::spawn(async move { deleter.delete_range(delete).await });

    // Renewals and serializable reads must succeed for as long as the delete is being applied.
    let mut is_delete_applied = false;
    while !is_delete_applied {
        is_delete_applied = delete.is_finished();
        let renewal = tokio_stream::once(LeaseKeepAliveRequest { id: LEASE });
        let mut renewed = leases.lease_keep_alive(renewal).await.unwrap().into_inner();
        assert_eq!(renewed.message().await.unwrap().unwrap().ttl, 3);
        let get = RangeRequest {
            key: "a".into(),
            serializable: true,
            ..RangeRequest::default()
        };
        reader.range(get).await.unwrap();
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    // The scan for expired leases must not have waited for the delete. It would have mistaken the wait for a pause of
    // the process, and extended all leases.
    assert!(!server.log().contains("extending all leases"));
}

/// The leader announces the expiry in the log, which an etcd member must apply too.
#[tokio::test(flavor = "multi_thread")]
async fn each_member_prefetches_a_large_lease_before_it_expires() {
    const LEASE: i64 = 7;
    const KEYS: usize = 500;
    let folder = tempfile::tempdir().unwrap();
    let cairn = |name| Member::new(Kind::Cairn, name).with_flags(vec!["--log-level=debug".into()]);
    let members = [cairn("a"), cairn("b"), Member::new(Kind::Etcd, "c")];
    let servers = Server::start_cluster(folder.path(), &members);
    let urls: Vec<_> = servers.iter().map(Server::url).collect();
    let (ids, first_leader) = (ids(&servers).await, leader(urls[0]).await);
    let first_leader = ids.iter().position(|id| *id == first_leader).unwrap();
    transfer_leadership(urls[first_leader], ids[0]).await;

    let mut leases = LeaseClient::new(channel(urls[0]));
    let grant = LeaseGrantRequest { ttl: 4, id: LEASE };
    leases.lease_grant(grant).await.unwrap();
    let mut kv = KvClient::new(channel(urls[0]));
    let key = |number: usize| format!("/registry/events/default/{number:040}");
    for first in (0..KEYS).step_by(100) {
        let puts = (first..first + 100).map(|number| RequestOp {
            request: Some(Op::RequestPut(PutRequest {
                key: key(number).into(),
                lease: LEASE,
                ..PutRequest::default()
            })),
        });
        let txn = TxnRequest {
            success: puts.collect(),
            ..TxnRequest::default()
        };
        kv.txn(txn).await.unwrap();
        renew(channel(urls[0]), LEASE).await.unwrap();
    }

    let is_deleted = async || get(urls[2], &key(0), false).await.map_or(Ok(()), Err);
    eventually("the expiry", is_deleted).await;
    wait_for_equal_hashes(&urls).await;
    for server in &servers[..2] {
        let has_prefetched = async || server.log().find("prefetched the keys").ok_or(());
        eventually("the prefetch", has_prefetched).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn engine_gets_the_cache_of_the_flag() {
    let folder = tempfile::tempdir().unwrap();
    let member =
        Member::new(Kind::Cairn, "a").with_flags(vec!["--cairn-cache-bytes=9999999".into()]);
    let servers = Server::start_cluster(folder.path(), &[member]);
    put(servers[0].url(), "key", "value").await;

    // RocksDB logs its options.
    let files = e2e::process::contents(folder.path()).into_keys();
    let mut logs = files.filter(|path| path.ends_with("LOG"));
    assert!(logs.any(|log| {
        std::fs::read_to_string(log)
            .unwrap()
            .contains("capacity : 9999999")
    }));
}

/// The first compaction's hash is delayed. The later ones must not queue up behind it, and a defragmentation must still
/// free what all of them have compacted.
#[tokio::test(flavor = "multi_thread")]
async fn defragmentation_waits_for_compactions_behind_a_slow_hash() {
    const COMPACTIONS: usize = 8;
    const VALUE_BYTES: usize = 100_000;
    let folder = tempfile::tempdir().unwrap();
    let mut server = start_with_failpoints(folder.path());
    let failpoints = server.failpoints();
    assert!(failpoints.enable("compactBeforeHash", "1*sleep(4000)"));
    let mut kv = KvClient::new(channel(server.url()));

    for _ in 0..COMPACTIONS {
        put(server.url(), "key", &"v".repeat(VALUE_BYTES)).await;
        let revision = status(server.url()).await.header.unwrap().revision;
        let physical = false;
        kv.compact(CompactionRequest { revision, physical })
            .await
            .unwrap();
    }
    let mut maintenance = MaintenanceClient::new(channel(server.url()));
    maintenance.defragment(DefragmentRequest {}).await.unwrap();

    assert!(status(server.url()).await.db_size < 2 * VALUE_BYTES as i64);
    let hashes = server.log().matches("storing new hash").count();
    assert!((1..COMPACTIONS).contains(&hashes), "{hashes}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "writes 600,000 keys: make full SHARD=memory"]
async fn short_lease_outlives_large_delete() {
    const KEYS: usize = 600_000;
    const KEYS_PER_TXN: usize = 100;
    const LEASE: i64 = 7;
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start(Kind::Cairn, folder.path(), &["--unsafe-no-fsync"]);
    let mut writer = KvClient::new(channel(server.url()));
    let mut reader = KvClient::new(channel(server.url()));
    for first in (0..KEYS).step_by(KEYS_PER_TXN) {
        let puts = (first..first + KEYS_PER_TXN).map(|number| {
            Op::RequestPut(PutRequest {
                key: memory::key(number),
                ..PutRequest::default()
            })
        });
        writer.txn(memory::txn(puts)).await.unwrap();
    }

    let mut leases = LeaseClient::new(channel(server.url()));
    let grant = LeaseGrantRequest { id: LEASE, ttl: 2 };
    leases.lease_grant(grant).await.unwrap();
    let began = Instant::now();
    let delete = DeleteRangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        prev_kv: false,
    };
    // The delete's response may time out on a busy machine, so the reads below detect when it is applied.
    tokio::spawn(async move { writer.delete_range(delete).await });

    // The lease has a TTL of 2 seconds, and must stay renewable during the whole delete.
    let mut is_delete_applied = false;
    let mut slowest = Duration::ZERO;
    while !is_delete_applied {
        assert!(began.elapsed() < LIMIT, "the keys are still there");
        tokio::time::sleep(Duration::from_millis(100)).await;
        let round_began = Instant::now();
        let get = RangeRequest {
            key: memory::key(0),
            serializable: true,
            ..RangeRequest::default()
        };
        is_delete_applied = reader.range(get).await.unwrap().into_inner().count == 0;
        let renewal = tokio_stream::once(LeaseKeepAliveRequest { id: LEASE });
        let mut renewed = leases.lease_keep_alive(renewal).await.unwrap().into_inner();
        assert_eq!(renewed.message().await.unwrap().unwrap().ttl, 2);
        slowest = slowest.max(round_began.elapsed());
    }

    println!(
        "the delete took {:?}; a get and a renewal together at most {slowest:?}",
        began.elapsed()
    );
}
