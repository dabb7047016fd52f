//! The quota and the alarms, compared with etcd: which requests are rejected, with which errors, and how to recover.

use std::path::Path;

use e2e::{
    Etcdctl, Kind, Member, Server,
    client::{channel, eventually, put},
    process::page,
    tool,
};
use proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmType, CompactionRequest, DefragmentRequest, DeleteRangeRequest,
    HashKvRequest, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseLeasesRequest,
    LeaseRevokeRequest, LeaseTimeToLiveRequest, MemberAddRequest, MemberListRequest,
    MoveLeaderRequest, PutRequest, RangeRequest, RequestOp, StatusRequest, TxnRequest,
    WatchCreateRequest, WatchRequest, alarm_request::AlarmAction, cluster_client::ClusterClient,
    kv_client::KvClient, lease_client::LeaseClient, maintenance_client::MaintenanceClient,
    request_op::Request, watch_client::WatchClient, watch_request::RequestUnion,
};
use tonic::transport::Channel;

/// A quota of 8 MiB: small enough to be reached soon, and large enough for the overhead of etcd's database.
const QUOTA_FLAG: &str = "--quota-backend-bytes=8388608";
const VALUE_BYTES: usize = 300 << 10;
/// The "errors" column of `endpoint status`, which lists the alarms.
const ERRORS_COLUMN: usize = 13;
/// The lease that the scenarios grant first.
const LEASE: i64 = 70;

/// Starts Cairn (index 0) and etcd (index 1) with the same extra flags.
fn start_both(folder: &Path, extra_flags: &[&str]) -> [Server; 2] {
    [(Kind::Cairn, "cairn"), (Kind::Etcd, "etcd")].map(|(kind, name)| {
        let folder = folder.join(name);
        std::fs::create_dir(&folder).unwrap();
        Server::start(kind, &folder, extra_flags)
    })
}

fn port(server: &Server) -> u16 {
    server.url().rsplit_once(':').unwrap().1.parse().unwrap()
}

/// One word for a success, or the code and message of an error.
fn summarize<T>(result: Result<T, tonic::Status>) -> String {
    match result {
        Ok(_) => "ok".to_owned(),
        Err(status) => format!("{:?}: {}", status.code(), status.message()),
    }
}

fn put_request(key: &str, value: &str) -> PutRequest {
    PutRequest {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        ..PutRequest::default()
    }
}

fn range_request(key: &str) -> RangeRequest {
    RangeRequest {
        key: key.to_owned().into(),
        ..RangeRequest::default()
    }
}

fn serializable_range_request(key: &str) -> RangeRequest {
    RangeRequest {
        serializable: true,
        ..range_request(key)
    }
}

fn txn_with(request: Request) -> TxnRequest {
    TxnRequest {
        success: vec![RequestOp {
            request: Some(request),
        }],
        ..TxnRequest::default()
    }
}

/// Sends each kind of KV request, and returns `(label, summary)` for each. `revision` is the revision to compact.
async fn collect_kv_responses(channel: &Channel, revision: i64) -> Vec<(&'static str, String)> {
    let mut kv = KvClient::new(channel.clone());
    let mut responses = Vec::new();

    let delete = DeleteRangeRequest {
        key: "nothing".into(),
        ..DeleteRangeRequest::default()
    };
    let read = Request::RequestRange(range_request("k"));
    let serializable_read = Request::RequestRange(serializable_range_request("k"));
    let write = Request::RequestPut(put_request("k", "v"));
    responses.push(("put", summarize(kv.put(put_request("k", "v")).await)));
    responses.push(("range", summarize(kv.range(range_request("k")).await)));
    responses.push((
        "serializable range",
        summarize(kv.range(serializable_range_request("k")).await),
    ));
    responses.push(("delete", summarize(kv.delete_range(delete.clone()).await)));
    responses.push(("txn put", summarize(kv.txn(txn_with(write)).await)));
    responses.push(("txn range", summarize(kv.txn(txn_with(read)).await)));
    responses.push((
        "txn serializable range",
        summarize(kv.txn(txn_with(serializable_read)).await),
    ));
    let delete = Request::RequestDeleteRange(delete);
    responses.push(("txn delete", summarize(kv.txn(txn_with(delete)).await)));
    responses.push((
        "txn of nothing",
        summarize(kv.txn(TxnRequest::default()).await),
    ));
    let compact = CompactionRequest {
        revision,
        physical: false,
    };
    responses.push(("compact", summarize(kv.compact(compact).await)));

    responses
}

/// Sends each kind of request to a member in a fixed order, and returns `(label, summary)` for each. `revision` is the
/// revision to compact, and `lease` an existing lease, which is renewed and revoked.
async fn collect_responses(
    channel: &Channel,
    revision: i64,
    lease: i64,
) -> Vec<(&'static str, String)> {
    let mut leases = LeaseClient::new(channel.clone());
    let mut maintenance = MaintenanceClient::new(channel.clone());
    let mut cluster = ClusterClient::new(channel.clone());
    let mut responses = collect_kv_responses(channel, revision).await;

    let grant = LeaseGrantRequest {
        id: lease + 1,
        ttl: 100,
    };
    responses.push(("grant", summarize(leases.lease_grant(grant).await)));
    let renewal = tokio_stream::once(LeaseKeepAliveRequest { id: lease });
    let renewal = match leases.lease_keep_alive(renewal).await {
        Ok(stream) => stream.into_inner().message().await.map(|_| ()),
        Err(status) => Err(status),
    };
    responses.push(("keep alive", summarize(renewal)));
    let time_to_live = LeaseTimeToLiveRequest {
        id: lease,
        keys: true,
    };
    responses.push((
        "time to live",
        summarize(leases.lease_time_to_live(time_to_live).await),
    ));
    responses.push((
        "leases",
        summarize(leases.lease_leases(LeaseLeasesRequest {}).await),
    ));
    let revoke = LeaseRevokeRequest { id: lease };
    responses.push(("revoke", summarize(leases.lease_revoke(revoke).await)));

    let mut watch = WatchClient::new(channel.clone());
    let create = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest {
            key: "k".into(),
            ..WatchCreateRequest::default()
        })),
    };
    // Keep the request stream open after the first request.
    let requests = tokio_stream::StreamExt::chain(
        tokio_stream::once(create),
        tokio_stream::pending::<WatchRequest>(),
    );
    let created = match watch.watch(requests).await {
        Ok(stream) => stream.into_inner().message().await.map(|_| ()),
        Err(status) => Err(status),
    };
    responses.push(("watch", summarize(created)));

    for linearizable in [true, false] {
        let list = MemberListRequest { linearizable };
        responses.push(("member list", summarize(cluster.member_list(list).await)));
    }

    // The default action is GET.
    let list_alarms = AlarmRequest::default();
    responses.push(("alarms", summarize(maintenance.alarm(list_alarms).await)));
    responses.push((
        "status",
        summarize(maintenance.status(StatusRequest {}).await),
    ));
    let hash = HashKvRequest { revision: 0 };
    responses.push(("hash", summarize(maintenance.hash_kv(hash).await)));
    // No member has this ID.
    let move_leader = MoveLeaderRequest { target_id: 1 };
    let moved = maintenance.move_leader(move_leader).await;
    responses.push(("move leader", summarize(moved)));
    let defragmented = maintenance.defragment(DefragmentRequest {}).await;
    responses.push(("defragment", summarize(defragmented)));
    responses
}

fn assert_same(cairn: &[(&str, String)], etcd: &[(&str, String)]) {
    for (cairn, etcd) in cairn.iter().zip(etcd) {
        assert_eq!(cairn, etcd, "cairn left, etcd right");
    }
    assert_eq!(cairn.len(), etcd.len());
}

/// Compares the responses of both servers' HTTP endpoints, ignoring the order of lines.
fn assert_same_http_responses(servers: &[Server; 2], paths: &[&str]) {
    for path in paths {
        // etcd lists its checks in random order.
        let [cairn, etcd] = [0, 1].map(|index| {
            let (status, text) = page(port(&servers[index]), path).unwrap();
            let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
            lines.sort();
            (status, lines)
        });
        assert_eq!(cairn, etcd, "{path}");
    }
}

/// The HTTP health endpoints that an alarm may affect.
const HEALTH_PATHS: &[&str] = &[
    "/health",
    "/health?exclude=NOSPACE",
    "/health?exclude=NOSPACE&exclude=CORRUPT",
    "/health?serializable=true",
    "/readyz",
    "/readyz?verbose",
    "/readyz?exclude=data_corruption",
    "/livez?verbose",
];

/// Puts keys until the quota refuses one, and returns the store's revision. It first grants [`LEASE`], because a full
/// store refuses grants.
async fn fill_until_refused(server: &Server, value: &str) -> i64 {
    let mut kv = KvClient::new(channel(server.url()));
    let lease = LeaseGrantRequest {
        id: LEASE,
        ttl: 3600,
    };
    let mut leases = LeaseClient::new(channel(server.url()));
    leases.lease_grant(lease).await.unwrap();
    let mut written = 0;
    let refusal = loop {
        match kv.put(put_request(&format!("k{written}"), value)).await {
            Ok(_) => written += 1,
            Err(refusal) => break refusal,
        }
        assert!(written < 100, "the quota is not enforced");
    };

    assert_eq!(
        summarize::<()>(Err(refusal)),
        "ResourceExhausted: etcdserver: mvcc: database space exceeded"
    );
    assert!(written > 8, "full after {written}");
    // Cairn never stores the rejected write. But etcd may, if it reaches its quota between its check and the write.
    let read_back = kv.range(range_request(&format!("k{written}"))).await;
    let stored = read_back.unwrap().into_inner().count;
    assert!(stored == 0 || server.kind() == Kind::Etcd);
    // An empty store has revision 1, and each stored put adds one.
    1 + written + stored
}

/// Deletes the keys of [`fill_until_refused`], compacts and defragments. Asserts that the database shrinks.
async fn reclaim_space(server: &Server, etcdctl: &Etcdctl, key_count: i64) {
    for n in 0..key_count {
        let delete = DeleteRangeRequest {
            key: format!("k{n}").into(),
            ..DeleteRangeRequest::default()
        };
        let mut kv = KvClient::new(channel(server.url()));
        kv.delete_range(delete).await.unwrap();
    }

    let mut maintenance = MaintenanceClient::new(channel(server.url()));
    let status = maintenance
        .status(StatusRequest {})
        .await
        .unwrap()
        .into_inner();
    let revision = status.header.unwrap().revision;
    let size_before = status.db_size;
    let compacted = etcdctl.run(&["compaction", "--physical", &revision.to_string()]);
    assert_eq!(compacted.code, 0, "{}", compacted.errors);
    maintenance.defragment(DefragmentRequest {}).await.unwrap();
    let status = maintenance.status(StatusRequest {}).await.unwrap();
    let size_after = status.into_inner().db_size;
    assert!(
        size_after < size_before / 4,
        "{size_after} of {size_before} bytes are left"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_store_refuses_and_recovers_like_etcd() {
    let folder = tempfile::tempdir().unwrap();
    let servers = start_both(folder.path(), &[QUOTA_FLAG]);
    let binary = tool("etcdctl");
    let etcdctl = [0, 1].map(|index| Etcdctl::new(&binary, servers[index].url()));
    // Runs etcdctl against one server, with placeholders such as `ID` for what differs between the servers.
    let run =
        |index: usize, arguments: &[&str]| etcdctl[index].masked(&etcdctl[index].run(arguments));
    let compare = |arguments: &[&str]| {
        let [cairn, etcd] = [0, 1].map(|index| run(index, arguments));
        assert_eq!(cairn, etcd, "etcdctl {arguments:?}");
        cairn
    };

    // Fill both stores. They hold different numbers of keys, so each has its own revision.
    let value = "v".repeat(VALUE_BYTES);
    let revisions = [
        fill_until_refused(&servers[0], &value).await,
        fill_until_refused(&servers[1], &value).await,
    ];

    // With the NOSPACE alarm raised, both must refuse and allow the same requests.
    assert_eq!(
        compare(&["alarm", "list"]).output.trim(),
        "memberID:ID alarm:NOSPACE"
    );
    compare(&["put", "x", "y"]);
    compare(&["get", "k1", "--keys-only"]);
    compare(&["endpoint", "health"]);
    compare(&["lease", "grant", "100"]);

    let errors = [0, 1].map(|index| {
        let status = run(index, &["endpoint", "status"]).output;
        let errors_column = status.split(", ").nth(ERRORS_COLUMN).map(str::to_owned);
        errors_column.unwrap_or_default()
    });
    assert_eq!(errors[0], errors[1]);
    assert!(errors[0].contains("alarm:NOSPACE"), "{errors:?}");

    let mut responses = Vec::new();
    for (index, server) in servers.iter().enumerate() {
        let revision_to_compact = revisions[index] - 2; // Any revision in the history.
        responses.push(collect_responses(&channel(server.url()), revision_to_compact, LEASE).await);
    }
    assert_same(&responses[0], &responses[1]);
    assert_same_http_responses(&servers, HEALTH_PATHS);

    // Recover: delete, compact, defragment, disarm.
    for (index, server) in servers.iter().enumerate() {
        // An empty store has revision 1, and each key added one.
        let key_count = revisions[index] - 1;
        reclaim_space(server, &etcdctl[index], key_count).await;
    }

    // The alarm stays until it is disarmed. A second disarm finds nothing.
    compare(&["put", "x", "y"]);
    compare(&["alarm", "disarm"]);
    compare(&["alarm", "disarm"]);
    compare(&["alarm", "list"]);
    compare(&["put", "x", "y"]);
    compare(&["endpoint", "health"]);
    for server in &servers {
        put(server.url(), "large", &value).await;
    }
    assert_same_http_responses(&servers, HEALTH_PATHS);
}

/// Sends one alarm request, and returns the alarms of the response in sorted order.
async fn send_alarm(
    server: &Server,
    action: AlarmAction,
    member_id: u64,
    alarm: AlarmType,
) -> Vec<AlarmMember> {
    let mut client = MaintenanceClient::new(channel(server.url()));
    let request = AlarmRequest {
        action: action as i32,
        member_id,
        alarm: alarm as i32,
    };
    let mut alarms = client.alarm(request).await.unwrap().into_inner().alarms;
    alarms.sort_by_key(|alarm| (alarm.member_id, alarm.alarm));
    alarms
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manual_alarms_match_etcd() {
    use AlarmAction::{Activate, Deactivate, Get};
    use AlarmType::{Corrupt, None, Nospace};
    let folder = tempfile::tempdir().unwrap();
    let servers = start_both(folder.path(), &[]);
    for server in &servers {
        let lease = LeaseGrantRequest {
            id: LEASE,
            ttl: 3600,
        };
        let mut leases = LeaseClient::new(channel(server.url()));
        leases.lease_grant(lease).await.unwrap();
        put(server.url(), "k", "v").await;
        put(server.url(), "k", "w").await;
    }

    let steps = [
        // (action, member ID, alarm type). The servers accept any member ID. `None` is `AlarmType::None`.
        (Get, 0, None),
        (Activate, 7, Nospace),
        (Activate, 7, Nospace),
        (Activate, 8, Nospace),
        (Get, 0, None),
        (Get, 7, None),
        (Get, 0, Nospace),
        (Get, 0, Corrupt),
        (Deactivate, 7, Corrupt),
        (Deactivate, 9, Nospace),
        (Deactivate, 7, Nospace),
        (Get, 0, None),
        (Deactivate, 8, Nospace),
        (Deactivate, 8, Nospace),
        (Activate, 7, None),
        (Get, 0, None),
        (Deactivate, 7, None),
    ];

    for (action, member, kind) in steps {
        let cairn = send_alarm(&servers[0], action, member, kind).await;
        let etcd = send_alarm(&servers[1], action, member, kind).await;
        assert_eq!(cairn, etcd, "{action:?} {member} {kind:?}");
    }
    assert_same_http_responses(&servers, HEALTH_PATHS);

    // A raised alarm survives a restart, and rejects the same requests as in etcd.
    let mut servers = servers;
    let (member_id, revision_to_compact) = (5, 2);
    for kind in [Nospace, Corrupt] {
        for server in &mut servers {
            send_alarm(server, Activate, member_id, kind).await;
            server.kill();
            server.restart();
        }

        let mut responses = Vec::new();
        for server in &servers {
            responses
                .push(collect_responses(&channel(server.url()), revision_to_compact, LEASE).await);
        }
        assert_same(&responses[0], &responses[1]);
        // The first of the collected requests is a put.
        let cairn_responses = &responses[0];
        let (_, put_summary) = &cairn_responses[0];
        match kind {
            Corrupt => assert_eq!(put_summary, "DataLoss: etcdserver: corrupt cluster"),
            _ => assert_eq!(
                put_summary,
                "ResourceExhausted: etcdserver: mvcc: database space exceeded"
            ),
        }
        assert_same_http_responses(&servers, HEALTH_PATHS);

        for server in &servers {
            send_alarm(server, Deactivate, member_id, kind).await;
            // Grant the lease again for the next round, in case `collect_responses` succeeded in revoking it.
            let lease = LeaseGrantRequest {
                id: LEASE,
                ttl: 3600,
            };
            let mut leases = LeaseClient::new(channel(server.url()));
            let _ = leases.lease_grant(lease).await;
        }
    }
    for server in &servers {
        put(server.url(), "k", "free again").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn learner_responses_match_etcd() {
    let folder = tempfile::tempdir().unwrap();
    let mut responses = Vec::new();
    let mut health_responses = Vec::new();
    for (kind, voter_name, learner_name) in [(Kind::Cairn, "a", "b"), (Kind::Etcd, "c", "d")] {
        // Start one voter with a key and a lease.
        let voter_member = Member::new(kind, voter_name);
        let learner_member = Member::new(kind, learner_name);
        let mut voter = voter_member.launch(folder.path(), &[&voter_member], "new");
        voter.wait_ready();
        put(voter.url(), "k", "v").await;
        let lease = LeaseGrantRequest {
            id: LEASE,
            ttl: 3600,
        };
        let mut leases = LeaseClient::new(channel(voter.url()));
        leases.lease_grant(lease).await.unwrap();

        // Add a learner and start it.
        let mut cluster = ClusterClient::new(channel(voter.url()));
        let add = MemberAddRequest {
            peer_ur_ls: vec![learner_member.peer_url().to_owned()],
            is_learner: true,
        };
        eventually("add", async || cluster.member_add(add.clone()).await).await;
        let mut learner =
            learner_member.launch(folder.path(), &[&voter_member, &learner_member], "existing");
        learner.wait_ready();

        let mut maintenance = MaintenanceClient::new(channel(learner.url()));
        let status = maintenance.status(StatusRequest {}).await.unwrap();
        assert!(status.into_inner().is_learner);
        // Record which requests the learner serves, and what its health endpoints report.
        let revision_to_compact = 2;
        responses
            .push(collect_responses(&channel(learner.url()), revision_to_compact, LEASE).await);
        health_responses.push(
            ["/health", "/health?serializable=true", "/readyz", "/livez"]
                .map(|path| sort_lines(page(port(&learner), path).unwrap())),
        );
    }

    assert_same(&responses[0], &responses[1]);
    assert_eq!(
        health_responses[0], health_responses[1],
        "cairn left, etcd right"
    );
}

/// Sorts the lines of an HTTP response, because etcd lists its health checks in random order.
fn sort_lines((status, body): (u16, String)) -> (u16, Vec<String>) {
    let mut lines: Vec<String> = body.lines().map(str::to_owned).collect();
    lines.sort();
    (status, lines)
}

/// Users compact a store that is nearly full, and hashing a large store for the compaction takes minutes. The NOSPACE
/// alarm must be raised during that time too.
#[tokio::test]
async fn nospace_alarm_does_not_wait_for_compaction_hash() {
    let folder = tempfile::tempdir().unwrap();
    // The puts go to the member without the small quota, so "small" finds that it is full only when it applies them.
    let small = Member::new(Kind::Cairn, "small")
        .with_flags(vec![QUOTA_FLAG.to_owned()])
        .with_failpoints("compactBeforeHash=sleep(\"1000s\")");
    let members = [Member::new(Kind::Cairn, "large"), small];
    let servers = Server::start_cluster(folder.path(), &members);

    // Start a compaction, whose hash never finishes on "small".
    let url = servers[0].url();
    put(url, "k", "v").await;
    let mut kv = KvClient::new(channel(url));
    let compact = CompactionRequest {
        revision: 2,
        physical: false,
    };
    kv.compact(compact).await.unwrap();

    // 30 values of 300 KiB exceed the quota of 8 MiB.
    let value = "v".repeat(VALUE_BYTES);
    for _ in 0..30 {
        // Once the alarm is raised, puts are refused.
        let _ = kv.put(put_request("k", &value)).await;
    }
    eventually("the alarm", async || {
        let result = summarize(kv.put(put_request("k", "v")).await);
        if result.contains("database space exceeded") {
            Ok(())
        } else {
            Err(result)
        }
    })
    .await;
}

/// As in etcd, the space is reclaimed even if the client has disconnected.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn defragmentation_continues_after_client_disconnects() {
    let folder = tempfile::tempdir().unwrap();
    let member = Member::new(Kind::Cairn, "m").with_failpoints("defragBeforeCopy=1*sleep(1500)");
    let mut server = member.launch(folder.path(), &[&member], "new");
    server.wait_ready();

    let channel = channel(server.url());
    let mut kv = KvClient::new(channel.clone());
    let mut maintenance = MaintenanceClient::new(channel);
    // Overwrite a large value and compact, which leaves free space in the database.
    kv.put(put_request("k", &"v".repeat(VALUE_BYTES)))
        .await
        .unwrap();
    let overwritten = kv.put(put_request("k", "")).await.unwrap().into_inner();
    let compaction = CompactionRequest {
        revision: overwritten.header.unwrap().revision,
        physical: true,
    };
    kv.compact(compaction).await.unwrap();

    let mut reclaimable_bytes = async || {
        let status = maintenance
            .status(StatusRequest {})
            .await
            .unwrap()
            .into_inner();
        status.db_size - status.db_size_in_use
    };
    assert!(reclaimable_bytes().await > 100_000);

    // The failpoint delays the defragmentation by 1.5 s, and the client disconnects after 0.5 s.
    let mut impatient_client = MaintenanceClient::new(self::channel(server.url()));
    let defragmentation = impatient_client.defragment(DefragmentRequest {});
    let timeout_result =
        tokio::time::timeout(std::time::Duration::from_millis(500), defragmentation).await;
    assert!(
        timeout_result.is_err(),
        "the defragmentation ended too soon: {timeout_result:?}"
    );
    eventually(
        "the space to be reclaimed",
        async || match reclaimable_bytes().await {
            0 => Ok(()),
            free => Err(format!("{free} bytes are free")),
        },
    )
    .await;
}
