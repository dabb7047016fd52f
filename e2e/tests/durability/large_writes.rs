//! Requests that are short, and touch much data. `memory.rs` checks what they take. The tests here check that others do
//! not wait for them.

mod memory;

use std::time::{Duration, Instant};

use e2e::{
    Etcdctl, Kind, Member, Server,
    client::{LIMIT, channel, eventually, put, status},
    etcdctl::ok,
    process::Memory,
    tool,
};
use proto::etcdserverpb::{
    AuthenticateRequest, CompactionRequest, DeleteRangeRequest, LeaseGrantRequest,
    LeaseKeepAliveRequest, PutRequest, RangeRequest, auth_client::AuthClient, kv_client::KvClient,
    lease_client::LeaseClient, request_op::Request as Op,
};
use tonic::{Request, service::interceptor::InterceptedService};

fn with_failpoints(folder: &std::path::Path) -> Server {
    let member = Member::new(Kind::Cairn, "a").with_failpoints("");
    Server::found(folder, &[member]).remove(0)
}

/// A failpoint stands for the large delete. It takes twice as long as the lease lives.
#[tokio::test(flavor = "multi_thread")]
async fn slow_apply_blocks_no_renewal_or_read() {
    const LEASE: i64 = 7;
    let folder = tempfile::tempdir().unwrap();
    let mut server = with_failpoints(folder.path());
    // With users, a renewal also checks the permissions for the keys of its lease.
    let etcdctl = Etcdctl::new(&tool("etcdctl"), server.url());
    ok(etcdctl.run(&["user", "add", "root:secret"]));
    ok(etcdctl.run(&["auth", "enable"]));
    let login = AuthenticateRequest {
        name: "root".into(),
        password: "secret".into(),
    };
    let login = AuthClient::new(channel(server.url()))
        .authenticate(login)
        .await;
    let token = login.unwrap().into_inner().token;
    let connect = || {
        let token = token.clone();
        InterceptedService::new(channel(server.url()), move |mut request: Request<()>| {
            request
                .metadata_mut()
                .insert("token", token.parse().unwrap());
            Ok(request)
        })
    };
    let (mut deleter, mut reader) = (KvClient::new(connect()), KvClient::new(connect()));
    let mut leases = LeaseClient::new(connect());

    let grant = LeaseGrantRequest { id: LEASE, ttl: 3 };
    leases.lease_grant(grant).await.unwrap();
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

    let mut is_applied = false;
    while !is_applied {
        is_applied = delete.is_finished();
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
    // A scan for expired leases that waited for the entry would have taken the wait for a pause of the process.
    assert!(!server.log().contains("extending all leases"));
}

#[tokio::test(flavor = "multi_thread")]
async fn hashes_of_compactions_do_not_pile_up() {
    const COMPACTIONS: usize = 12;
    let folder = tempfile::tempdir().unwrap();
    let mut server = with_failpoints(folder.path());
    assert!(
        server
            .failpoints()
            .enable("compactBeforeHash", "1*sleep(6000)")
    );
    let mut kv = KvClient::new(channel(server.url()));
    let count = |text: &str| server.log().matches(text).count();

    for done in 1..=COMPACTIONS {
        put(server.url(), "key", "value").await;
        let revision = status(server.url()).await.header.unwrap().revision;
        let physical = done == COMPACTIONS;
        kv.compact(CompactionRequest { revision, physical })
            .await
            .unwrap();
        // A compaction that overlaps the one before has no hash at all.
        let finished = async || {
            let finished = count("finished scheduled compaction");
            (finished == done).then_some(()).ok_or(finished)
        };
        eventually("the end of the compaction", finished).await;
    }

    // The physical compaction has waited for its own hash.
    let log = server.log();
    let newest = log.lines().rfind(|line| line.contains("storing new hash"));
    let newest: serde_json::Value = serde_json::from_str(newest.unwrap()).unwrap();
    assert_eq!(newest["revision"], COMPACTIONS + 1);
    let skipped = count("skipping the hash");
    assert!(skipped > 0);
    assert_eq!(count("storing new hash") + skipped, COMPACTIONS);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "writes 600,000 keys: make full SHARD=memory"]
async fn short_lease_outlives_large_delete() {
    const KEYS: usize = 600_000;
    const KEYS_PER_TXN: usize = 100;
    /// As `docs/server/limits.md` states it.
    const MAX_BYTES_PER_KEY: usize = 1 << 10;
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
    let memory = Memory::of(server.pid());
    memory.reset_peak();
    let (before, began) = (memory.now(), Instant::now());
    let delete = DeleteRangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        prev_kv: false,
    };
    // Its answer may time out on a busy machine. The reads show when it is applied.
    tokio::spawn(async move { writer.delete_range(delete).await });

    let (mut is_applied, mut slowest) = (false, Duration::ZERO);
    while !is_applied {
        assert!(began.elapsed() < LIMIT, "the keys are still there");
        tokio::time::sleep(Duration::from_millis(100)).await;
        let asked = Instant::now();
        let get = RangeRequest {
            key: memory::key(0),
            serializable: true,
            ..RangeRequest::default()
        };
        is_applied = reader.range(get).await.unwrap().into_inner().count == 0;
        let renewal = tokio_stream::once(LeaseKeepAliveRequest { id: LEASE });
        let mut renewed = leases.lease_keep_alive(renewal).await.unwrap().into_inner();
        assert_eq!(renewed.message().await.unwrap().unwrap().ttl, 2);
        slowest = slowest.max(asked.elapsed());
    }

    let bytes_per_key = memory.peak().saturating_sub(before) / KEYS;
    println!(
        "the delete took {:?} and {bytes_per_key} bytes for each key; a get and a renewal together at most {slowest:?}",
        began.elapsed()
    );
    assert!(bytes_per_key <= MAX_BYTES_PER_KEY);
}
