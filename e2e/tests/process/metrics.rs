//! `/metrics` compared with etcd: the same names, types, labels and buckets, and the same counts after the same
//! requests. `src/etcd_metrics.rs` lists the supported metrics, and the missing ones with their reasons.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::BufMut;
use e2e::{
    Kind, Member, Server,
    client::{channel, eventually, get, short_log_flags, status},
    etcd_file,
    etcd_metrics::{FAMILIES, MISSING},
    process::page,
};
use proto::{
    authpb::Permission,
    etcdserverpb::{
        AlarmRequest, AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest,
        AuthRoleDeleteRequest, AuthRoleGetRequest, AuthRoleGrantPermissionRequest,
        AuthRoleListRequest, AuthRoleRevokePermissionRequest, AuthStatusRequest,
        AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserDeleteRequest,
        AuthUserGetRequest, AuthUserGrantRoleRequest, AuthUserListRequest,
        AuthUserRevokeRoleRequest, AuthenticateRequest, CompactionRequest, DefragmentRequest,
        DeleteRangeRequest, HashKvRequest, HashRequest, LeaseGrantRequest, LeaseKeepAliveRequest,
        LeaseRevokeRequest, MemberAddRequest, MemberRemoveRequest, PutRequest, RangeRequest,
        RequestOp, StatusRequest, TxnRequest, WatchCreateRequest, WatchRequest, WatchResponse,
        auth_client::AuthClient, cluster_client::ClusterClient, kv_client::KvClient,
        lease_client::LeaseClient, maintenance_client::MaintenanceClient, request_op::Request,
        watch_client::WatchClient, watch_request::RequestUnion,
    },
};
use tonic::{
    Code, Status,
    codec::{Codec, EncodeBuf, Encoder},
};

/// Counters and gauges that must be equal after the same requests. `grpc_server_msg_*` are left out, because Go's
/// library also counts the end of a stream and error responses as messages.
const FAMILIES_WITH_EQUAL_VALUES: &[&str] = &[
    "etcd_debugging_lease_granted_total",
    "etcd_debugging_lease_renewed_total",
    "etcd_debugging_lease_revoked_total",
    "etcd_debugging_lease_ttl_total",
    "etcd_debugging_mvcc_compact_revision",
    "etcd_debugging_mvcc_current_revision",
    "etcd_debugging_mvcc_db_compaction_keys_total",
    "etcd_debugging_mvcc_keys_total",
    "etcd_debugging_mvcc_total_put_size_in_bytes",
    "etcd_debugging_mvcc_watch_stream_total",
    "etcd_debugging_mvcc_watcher_total",
    "etcd_debugging_store_expires_total",
    "etcd_debugging_store_watch_requests_total",
    "etcd_debugging_store_watchers",
    "etcd_mvcc_delete_total",
    "etcd_mvcc_put_total",
    "etcd_mvcc_txn_total",
    "etcd_server_feature_enabled",
    "etcd_server_has_leader",
    "etcd_server_health_failures",
    "etcd_server_health_success",
    "etcd_server_healthcheck",
    "etcd_server_healthchecks_total",
    "etcd_server_is_leader",
    "etcd_server_is_learner",
    "etcd_server_quota_backend_bytes",
    "grpc_server_handled_total",
    "grpc_server_started_total",
];

/// Families that etcd exports only after their first event, which may happen here by chance.
const LAZY_FAMILIES: &[&str] = &[
    "etcd_network_peer_received_failures_total",
    "etcd_network_disconnected_peers_total",
    "etcd_network_peer_sent_failures_total",
];

/// Families whose event does not happen in this test.
const UNTRIGGERED_FAMILIES: &[&str] = &[
    "etcd_debugging_server_alarms",
    "etcd_network_server_stream_failures_total",
    "etcd_network_snapshot_receive_failures",
    "etcd_network_snapshot_send_failures",
    "etcd_server_learner_promote_failures",
];

/// Families that appear only after their first event. The scenario must trigger them in both Cairn and etcd.
const TRIGGERED_FAMILIES: &[&str] = &[
    "etcd_network_peer_round_trip_time_seconds",
    "etcd_network_snapshot_receive_inflights_total",
    "etcd_network_snapshot_receive_success",
    "etcd_network_snapshot_receive_total_duration_seconds",
    "etcd_network_snapshot_send_inflights_total",
    "etcd_network_snapshot_send_success",
    "etcd_network_snapshot_send_total_duration_seconds",
    "etcd_server_apply_duration_seconds",
    "grpc_server_handling_seconds",
];

/// How long the leader is paused: longer than two heartbeats, and shorter than the election timeout.
const LEADER_PAUSE: Duration = Duration::from_millis(500);

/// A metric family: its type, such as `counter`, and the value of each series, keyed by its sorted labels.
#[derive(Debug, Default)]
struct Family {
    kind: String,
    values: BTreeMap<String, f64>,
}

impl Family {
    /// Whether the family only names a version, or has stayed at 0. A histogram may wait for a rare event, and the
    /// figures of Go's runtime depend on its garbage collector.
    fn is_constant(&self, name: &str) -> bool {
        let names_version = self.values.keys().any(|labels| labels.contains("version="));
        let is_zero = self.values.values().all(|value| *value == 0.0);
        names_version || (is_zero && self.kind != "histogram" && !name.starts_with("go_"))
    }

    /// The family's label names, and the bound of each histogram bucket as `le="…"`.
    fn labels_and_buckets(&self) -> BTreeSet<String> {
        let mut labels_and_buckets = BTreeSet::new();
        for labels in self.values.keys() {
            for pair in labels.split(',').filter(|pair| !pair.is_empty()) {
                let (name, _) = pair.split_once('=').unwrap();
                labels_and_buckets.insert(match name {
                    "le" => pair.to_owned(),
                    name => name.to_owned(),
                });
            }
        }
        labels_and_buckets
    }
}

/// Parses Prometheus text into families by name.
fn parse_families(text: &str) -> BTreeMap<String, Family> {
    let mut families: BTreeMap<String, Family> = BTreeMap::new();
    let mut family_name = String::new();
    for line in text.lines() {
        if let Some(declared) = line.strip_prefix("# TYPE ") {
            let (name, kind) = declared.split_once(' ').unwrap();
            family_name = name.to_owned();
            let family = families.entry(family_name.clone()).or_default();
            assert_eq!(family.kind, "", "{name} is declared twice");
            family.kind = kind.to_owned();
            continue;
        }
        if line.starts_with('#') || line.is_empty() {
            continue;
        }

        let (series, value) = line.rsplit_once(' ').unwrap();
        let value: f64 = value.parse().unwrap_or_else(|_| panic!("{line}"));
        let (name, labels) = match series.split_once('{') {
            Some((name, labels)) => (name, labels.trim_end_matches('}')),
            None => (series, ""),
        };
        assert!(
            name.starts_with(&family_name),
            "{line} is not of {family_name}"
        );

        let mut labels: Vec<&str> = labels
            .split(',')
            .filter(|label| !label.is_empty())
            .collect();
        labels.sort_unstable();
        // A histogram's `_sum` and `_count` series get their suffix as a label `part`, to keep them apart.
        let suffix = &name[family_name.len()..];
        let labels = match suffix {
            "" | "_bucket" => labels.join(","),
            suffix => format!("part={suffix},{}", labels.join(",")),
        };
        let family = families.get_mut(&family_name).unwrap();
        assert_eq!(family.values.insert(labels, value), None, "{line} twice");
    }
    families
}

fn client_port(server: &Server) -> u16 {
    server.url().rsplit_once(':').unwrap().1.parse().unwrap()
}

fn put_request(key: &str) -> PutRequest {
    PutRequest {
        key: key.to_owned().into(),
        value: "value".into(),
        ..PutRequest::default()
    }
}

/// Sends requests of each kind that the metrics count. Some are repeated, so that they fail or change nothing.
async fn send_each_request(url: &str) {
    let channel = channel(url);
    let mut kv = KvClient::new(channel.clone());
    for n in 0..20 {
        kv.put(put_request(&format!("k{}", n % 7))).await.unwrap();
    }

    let op = |request| RequestOp {
        request: Some(request),
    };
    let range = RangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        ..RangeRequest::default()
    };
    let delete = DeleteRangeRequest {
        key: "k1".into(),
        ..DeleteRangeRequest::default()
    };
    let txn = TxnRequest {
        success: vec![
            op(Request::RequestPut(put_request("t1"))),
            op(Request::RequestPut(put_request("t2"))),
            op(Request::RequestRange(range.clone())),
        ],
        ..TxnRequest::default()
    };
    kv.txn(txn).await.unwrap();
    let single_put_txn = TxnRequest {
        success: vec![op(Request::RequestPut(put_request("t3")))],
        ..TxnRequest::default()
    };
    kv.txn(single_put_txn).await.unwrap();

    // The second delete changes nothing, and the second range and compaction fail. Those must be counted alike too.
    kv.delete_range(delete.clone()).await.unwrap();
    kv.delete_range(delete).await.unwrap();
    kv.range(range).await.unwrap();
    kv.range(RangeRequest::default()).await.unwrap_err();

    let compact = CompactionRequest {
        revision: 15,
        physical: true,
    };
    kv.compact(compact).await.unwrap();
    kv.compact(compact).await.unwrap_err();

    // Lease 71 gets a key and is revoked. Lease 72 is renewed.
    let mut leases = LeaseClient::new(channel.clone());
    for (id, ttl) in [(71, 60), (72, 5000)] {
        let grant = LeaseGrantRequest { id, ttl };
        leases.lease_grant(grant).await.unwrap();
    }
    let mut leased = put_request("leased");
    leased.lease = 71;
    kv.put(leased).await.unwrap();
    let renewal = tokio_stream::once(LeaseKeepAliveRequest { id: 72 });
    let mut responses = leases.lease_keep_alive(renewal).await.unwrap().into_inner();
    while responses.message().await.unwrap().is_some() {}
    let revoke = LeaseRevokeRequest { id: 71 };
    leases.lease_revoke(revoke).await.unwrap();
    leases.lease_revoke(revoke).await.unwrap_err();

    let mut maintenance = MaintenanceClient::new(channel.clone());
    maintenance.status(StatusRequest {}).await.unwrap();
    let hash = HashKvRequest { revision: 0 };
    maintenance.hash_kv(hash).await.unwrap();
    maintenance.hash(HashRequest {}).await.unwrap();
    maintenance.defragment(DefragmentRequest {}).await.unwrap();
}

/// Opens a watch, then drops the client's connection and all its tasks.
fn watch_and_disconnect(url: &str) {
    let url = url.to_owned();
    let client_thread = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(create_watcher(&url));
    });
    client_thread.join().unwrap();
}

/// Creates a watcher just after the revision that `send_each_request` compacts, and waits for the confirmation.
async fn create_watcher(url: &str) {
    let mut watch = WatchClient::new(channel(url));
    let create = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest {
            key: "k2".into(),
            start_revision: 16,
            ..WatchCreateRequest::default()
        })),
    };
    let requests = tokio_stream::StreamExt::chain(
        tokio_stream::once(create),
        tokio_stream::pending::<WatchRequest>(),
    );
    let mut responses = watch.watch(requests).await.unwrap().into_inner();
    assert!(responses.message().await.unwrap().unwrap().created);
}

/// A gRPC codec that sends bytes without encoding them, so that a test can send a malformed message.
#[derive(Default)]
struct RawCodec;

impl Encoder for RawCodec {
    type Item = &'static [u8];
    type Error = Status;

    fn encode(&mut self, bytes: &'static [u8], to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        to.put_slice(bytes);
        Ok(())
    }
}

impl Codec for RawCodec {
    type Encode = &'static [u8];
    type Decode = WatchResponse;
    type Encoder = Self;
    type Decoder = <WatchCodec as Codec>::Decoder;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self::Decoder {
        WatchCodec::default().decoder()
    }
}

type WatchCodec = tonic_prost::ProstCodec<WatchRequest, WatchResponse>;

/// Opens streams whose first message is malformed: the length of its first field is wrong.
async fn send_malformed_stream_messages(url: &str) {
    for method in [
        "/etcdserverpb.Watch/Watch",
        "/etcdserverpb.Lease/LeaseKeepAlive",
    ] {
        let mut client = tonic::client::Grpc::new(channel(url));
        client.ready().await.unwrap();
        let requests = tokio_stream::StreamExt::chain(
            tokio_stream::once(&b"\x0a\xff"[..]),
            tokio_stream::pending(),
        );
        let path = http::uri::PathAndQuery::from_static(method);
        let request = tonic::Request::new(requests);
        let first_response = match client.streaming(request, path, RawCodec).await {
            Ok(mut responses) => responses.get_mut().message().await,
            Err(status) => Err(status),
        };
        let outcome = first_response.map_err(|status| status.code()).map(|_| ());
        assert_eq!(outcome, Err(Code::Internal), "{method}");
    }
}

/// Runs a fixed scenario on a leader and a learner of this kind, and returns their metrics.
async fn run_scenario_and_scrape(kind: Kind, names: [&str; 2]) -> BTreeMap<String, Family> {
    let folder = tempfile::tempdir().unwrap();
    let members = names.map(|name| {
        let extensive = vec!["--metrics=extensive".to_owned()];
        Member::new(kind, name).with_flags([short_log_flags(kind), extensive].concat())
    });
    let mut leader = members[0].launch(folder.path(), &[&members[0]], "new");
    leader.wait_ready();
    send_each_request(leader.url()).await;

    // Write enough that the log is truncated, so that the learner will need a snapshot.
    let mut kv = KvClient::new(channel(leader.url()));
    for n in 0..80 {
        let mut put = put_request(&format!("long{n}"));
        put.value = vec![b'v'; 3000].into();
        kv.put(put).await.unwrap();
    }
    eventually("a shorter log", async || {
        let log = leader.log();
        let is_truncated = log.contains("compacted Raft logs") || log.contains("saved snapshot");
        if is_truncated { Ok(()) } else { Err(log) }
    })
    .await;

    // Trigger the metrics for canceled watches and for health checks.
    watch_and_disconnect(leader.url());
    for path in ["/health", "/readyz", "/readyz/non_learner", "/livez"] {
        let (http_status, _) = page(client_port(&leader), path).unwrap();
        assert_eq!(http_status, 200, "{path}");
    }

    let mut cluster = ClusterClient::new(channel(leader.url()));
    let add = MemberAddRequest {
        peer_ur_ls: vec![members[1].peer_url().to_owned()],
        is_learner: true,
    };
    cluster.member_add(add).await.unwrap();
    let mut learner = members[1].launch(folder.path(), &[&members[0], &members[1]], "existing");
    learner.wait_ready();
    assert!(get(learner.url(), "k2", true).await.is_some());

    // Wait until the end of the watch is counted, and the peer streams are established.
    let canceled_watch_line = "grpc_server_handled_total{grpc_code=\"Canceled\",grpc_method=\"Watch\",\
                    grpc_service=\"etcdserverpb.Watch\",grpc_type=\"bidi_stream\"} 1";
    eventually("canceled", async || {
        let (_, text) = page(client_port(&leader), "/metrics").unwrap();
        let has_active_peer = text
            .lines()
            .any(|line| line.starts_with("etcd_network_active_peers{") && line.ends_with(" 1"));
        let has_received_bytes = text.contains("etcd_network_peer_received_bytes_total{");
        let has_round_trip_time = text.contains("etcd_network_peer_round_trip_time_seconds_count{");
        if has_active_peer
            && has_received_bytes
            && has_round_trip_time
            && text.contains(canceled_watch_line)
        {
            Ok(())
        } else {
            Err(text)
        }
    })
    .await;

    // Pause the leader, so that it counts late heartbeats.
    leader.signal("STOP");
    tokio::time::sleep(LEADER_PAUSE).await;
    leader.signal("CONT");
    let counter = "\netcd_server_heartbeat_send_failures_total ";
    eventually("late heartbeats", async || {
        let (_, text) = page(client_port(&leader), "/metrics").unwrap();
        let text_after_name = text.split_once(counter).map(|(_, rest)| rest.to_owned());
        if text_after_name.is_some_and(|value| !value.starts_with('0')) {
            Ok(())
        } else {
            Err(text)
        }
    })
    .await;

    let (status, text) = page(client_port(&leader), "/metrics").unwrap();
    assert_eq!(status, 200);
    let mut families = parse_families(&text);
    // Add the families that only the learner has, as the receiver of the snapshot.
    let (_, text) = page(client_port(&learner), "/metrics").unwrap();
    for (name, family) in parse_families(&text) {
        families.entry(name).or_insert(family);
    }
    families
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn families_and_counts_match_etcd() {
    let cairn_families = run_scenario_and_scrape(Kind::Cairn, ["a", "b"]).await;
    let mut etcd_families = run_scenario_and_scrape(Kind::Etcd, ["c", "d"]).await;
    // etcd counts the dropped watch as a failure if it uses the stream before it notices that the client has gone.
    // Cairn must never do so, which the check for invented families proves.
    etcd_families.remove("etcd_network_server_stream_failures_total");

    let mut mismatches = Vec::new();
    let mut compared = 0;
    let is_listed_as_missing = |name: &str| {
        MISSING.iter().any(|(prefix, _)| name.starts_with(prefix))
            && !FAMILIES.iter().any(|(known, _)| *known == name)
    };
    // Each of etcd's families must exist in Cairn with the same type and labels, unless it is listed as missing.
    // No reason excuses a constant.
    for (name, etcd_family) in &etcd_families {
        let Some(cairn_family) = cairn_families.get(name) else {
            if !is_listed_as_missing(name) || etcd_family.is_constant(name) {
                mismatches.push(format!("{name} is missing"));
            }
            continue;
        };
        compared += 1;

        if !FAMILIES.iter().any(|(known, _)| known == name) {
            mismatches.push(format!("{name} is not in the table of what there is"));
        }
        if cairn_family.kind != etcd_family.kind {
            mismatches.push(format!(
                "{name} is a {}, not a {}",
                cairn_family.kind, etcd_family.kind
            ));
        }
        let labels_and_buckets = cairn_family.labels_and_buckets();
        let expected_shape = etcd_family.labels_and_buckets();
        if labels_and_buckets != expected_shape {
            mismatches.push(format!(
                "{name} has {labels_and_buckets:?}, not {expected_shape:?}"
            ));
        }

        if FAMILIES_WITH_EQUAL_VALUES.contains(&name.as_str()) {
            let cairn_counts = non_zero_values(&cairn_family.values);
            let etcd_counts = non_zero_values(&etcd_family.values);
            if cairn_counts != etcd_counts {
                let all_labels: BTreeSet<&String> =
                    cairn_counts.keys().chain(etcd_counts.keys()).collect();
                let differences: Vec<_> = all_labels
                    .into_iter()
                    .map(|labels| (labels, cairn_counts.get(labels), etcd_counts.get(labels)))
                    .filter(|(_, in_cairn, in_etcd)| in_cairn != in_etcd)
                    .collect();
                mismatches.push(format!("{name}: {differences:?} (cairn, etcd)"));
            }
        }
    }

    // The scenario must have triggered these families in both servers.
    for name in TRIGGERED_FAMILIES {
        if !etcd_families.contains_key(*name) || !cairn_families.contains_key(*name) {
            mismatches.push(format!("{name} was not compared"));
        }
    }

    // Cairn must not invent families under etcd's prefixes.
    for name in cairn_families.keys() {
        let etcd_prefixes = ["etcd_", "grpc_", "os_", "go_", "process_"];
        let is_etcd_name = etcd_prefixes.iter().any(|prefix| name.starts_with(prefix));
        if is_etcd_name
            && !etcd_families.contains_key(name)
            && !LAZY_FAMILIES.contains(&name.as_str())
        {
            mismatches.push(format!("{name} is none of etcd's"));
        }
    }

    // Each supported family must have been exported by both, unless the scenario does not trigger it.
    for (name, _) in FAMILIES {
        let is_optional = LAZY_FAMILIES.contains(name) || UNTRIGGERED_FAMILIES.contains(name);
        let is_exported = cairn_families.contains_key(*name) && etcd_families.contains_key(*name);
        if !is_optional && !is_exported {
            mismatches.push(format!("{name} is in the table and was not met"));
        }
        if UNTRIGGERED_FAMILIES.contains(name) && etcd_families.contains_key(*name) {
            mismatches.push(format!(
                "etcd shows {name} now: its row of UNTRIGGERED_FAMILIES can go"
            ));
        }
    }

    // Each family that is listed as missing must exist in etcd.
    for (prefix, _) in MISSING {
        let etcd_exports_it = etcd_families.keys().any(|name| name.starts_with(prefix));
        if !etcd_exports_it {
            mismatches.push(format!("etcd has no {prefix} either: its row can go"));
        }
    }

    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
    assert!(compared > 70, "only {compared} families were compared");
    println!("{compared} families of metrics are etcd's");
}

/// The series whose value is not zero. Which zero values a server exports varies from run to run.
fn non_zero_values(values: &BTreeMap<String, f64>) -> BTreeMap<String, f64> {
    let non_zero = values.iter().filter(|(_, value)| **value != 0.0);
    non_zero.map(|(key, value)| (key.clone(), *value)).collect()
}

/// Both servers return the same error for a malformed stream message, but only Cairn counts a stream failure. etcd's
/// gRPC library cancels the stream before etcd sees the message, and counts it as canceled by the client.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_stream_messages_are_counted() {
    let folder = tempfile::tempdir().unwrap();
    let [cairn, etcd] = [(Kind::Cairn, "cairn"), (Kind::Etcd, "etcd")].map(|(kind, name)| {
        let folder = folder.path().join(name);
        std::fs::create_dir(&folder).unwrap();
        Server::start(kind, &folder, &[])
    });
    send_malformed_stream_messages(etcd.url()).await;
    send_malformed_stream_messages(cairn.url()).await;
    // A client that simply disconnects must not count as a failure.
    watch_and_disconnect(cairn.url());

    let name = "etcd_network_server_stream_failures_total";
    let expected = BTreeMap::from(
        ["lease-keepalive", "watch"]
            .map(|stream| (format!("API=\"{stream}\",Type=\"receive\""), 1.0)),
    );
    eventually("counted", async || {
        let (_, text) = page(client_port(&cairn), "/metrics").unwrap();
        let families = parse_families(&text);
        let found = families.get(name).map(|family| family.values.clone());
        if found.as_ref() == Some(&expected) {
            Ok(())
        } else {
            Err(found)
        }
    })
    .await;
}

/// The series that etcd's monitoring mixin uses in its alerts and dashboard: all words in its files that look like
/// server metrics.
fn mixin_series() -> BTreeSet<String> {
    let mixin = etcd_file("contrib/mixin");
    let mut names = BTreeSet::new();
    for folder in ["alerts", "dashboards"] {
        for entry in std::fs::read_dir(mixin.join(folder)).unwrap() {
            let text = std::fs::read_to_string(entry.unwrap().path()).unwrap();
            let words = text.split(|c: char| !(c.is_ascii_lowercase() || c == '_'));
            let series = words.filter(|word| {
                let server_prefixes = ["etcd_", "grpc_server_", "process_"];
                server_prefixes
                    .iter()
                    .any(|prefix| word.starts_with(prefix))
            });
            // These words are the mixin's own settings, not metrics.
            let series =
                series.filter(|word| !["etcd_selector", "etcd_instance_labels"].contains(word));
            names.extend(series.map(str::to_owned));
        }
    }
    names
}

/// Cairn exports every series that etcd's monitoring mixin uses.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mixin_series_all_exist() {
    let names = mixin_series();
    assert!(names.len() > 15, "{names:?}");
    let folder = tempfile::tempdir().unwrap();
    let members = ["a", "b", "c"].map(|name| {
        Member::new(Kind::Cairn, name).with_flags(vec!["--metrics=extensive".to_owned()])
    });
    let servers = Server::start_cluster(folder.path(), &members);

    let mut kv = KvClient::new(channel(servers[0].url()));
    for n in 0..20 {
        kv.put(put_request(&format!("k{n}"))).await.unwrap();
    }
    eventually("all series", async || {
        let (_, text) = page(client_port(&servers[0]), "/metrics").unwrap();
        let missing: Vec<&String> = names
            .iter()
            .filter(|name| {
                let is_series = |line: &str| {
                    let rest = line.strip_prefix(name.as_str());
                    rest.is_some_and(|rest| rest.starts_with([' ', '{']))
                };
                !text.lines().any(is_series)
            })
            .collect();
        if missing.is_empty() {
            Ok(())
        } else {
            Err(format!("{missing:?}"))
        }
    })
    .await;

    // The histograms that the latency alerts use must also have samples.
    let (_, text) = page(client_port(&servers[0]), "/metrics").unwrap();
    let families = parse_families(&text);
    for name in [
        "etcd_disk_backend_commit_duration_seconds",
        "etcd_disk_wal_fsync_duration_seconds",
        "grpc_server_handling_seconds",
    ] {
        // `parse_families` gives a histogram's `_count` series the label `part=_count`.
        let sample_counts = families[name]
            .values
            .iter()
            .filter(|(labels, _)| labels.starts_with("part=_count"));
        assert!(
            sample_counts.map(|(_, count)| count).sum::<f64>() > 0.0,
            "{name}"
        );
    }
}

/// Without a quorum, a failed put counts as a failed proposal. A failed membership change does not.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "it waits for timeouts: make full SHARD=slow"]
async fn failed_proposals_count_only_client_requests() {
    let folder = tempfile::tempdir().unwrap();
    let mut outcomes = Vec::new();
    for (kind, names) in [(Kind::Etcd, ["a", "b"]), (Kind::Cairn, ["c", "d"])] {
        let members = names.map(|name| {
            let not_strict = "--strict-reconfig-check=false";
            Member::new(kind, name).with_flags(vec![not_strict.to_owned()])
        });
        let mut servers = Server::start_cluster(folder.path(), &members);

        // Wait until the cluster and storage versions are set. Otherwise those proposals could fail and be counted.
        eventually("the versions are noted", async || {
            let (_, versions) = page(client_port(&servers[0]), "/version").unwrap();
            let is_stored = versions.contains(r#""storage":"3.7.0""#);
            if is_stored { Ok(()) } else { Err(versions) }
        })
        .await;

        servers[1].kill();
        let url = servers[0].url();
        // Wait until the remaining member has no leader, so that raft accepts no proposal.
        eventually("no leader", async || match status(url).await.leader {
            0 => Ok(()),
            leader => Err(leader),
        })
        .await;

        let put_error = KvClient::new(channel(url))
            .put(put_request("a"))
            .await
            .unwrap_err();
        let add = MemberAddRequest {
            peer_ur_ls: vec!["http://127.0.0.1:1".to_owned()],
            is_learner: true,
        };
        let add = ClusterClient::new(channel(url)).member_add(add).await;
        assert!(add.is_err());

        let (_, text) = page(client_port(&servers[0]), "/metrics").unwrap();
        let metrics = parse_families(&text);
        let counted = metrics["etcd_server_proposals_failed_total"].values.clone();
        outcomes.push((put_error.code(), put_error.message().to_owned(), counted));
    }
    // Cairn's error and count equal etcd's, and only the put is counted.
    assert_eq!(outcomes[1], outcomes[0]);
    let (_, _, etcd_counts) = &outcomes[0];
    assert_eq!(etcd_counts.values().sum::<f64>(), 1.0);
}

/// Sends each kind of request about users, roles and authentication, so that each gets its series in the metrics.
async fn send_auth_requests(url: &str) {
    let mut auth = AuthClient::new(channel(url));
    let role = || "r".to_owned();
    let user = || "root".to_owned();
    let add = AuthUserAddRequest {
        name: user(),
        password: user(),
        ..AuthUserAddRequest::default()
    };
    auth.user_add(add.clone()).await.unwrap();
    auth.user_add(add).await.unwrap_err();
    let change = AuthUserChangePasswordRequest {
        name: user(),
        password: user(),
        ..AuthUserChangePasswordRequest::default()
    };
    auth.user_change_password(change).await.unwrap();

    let add = AuthRoleAddRequest { name: role() };
    auth.role_add(add).await.unwrap();
    let grant = AuthRoleGrantPermissionRequest {
        name: role(),
        perm: Some(Permission {
            key: "a".into(),
            ..Permission::default()
        }),
    };
    auth.role_grant_permission(grant).await.unwrap();
    let get = AuthRoleGetRequest { role: role() };
    auth.role_get(get).await.unwrap();
    auth.role_list(AuthRoleListRequest {}).await.unwrap();
    let revoke = AuthRoleRevokePermissionRequest {
        role: role(),
        key: "a".into(),
        ..AuthRoleRevokePermissionRequest::default()
    };
    auth.role_revoke_permission(revoke).await.unwrap();

    // Authentication can be enabled only if the user "root" has the role "root".
    for role in ["r", "root"] {
        let grant = AuthUserGrantRoleRequest {
            user: user(),
            role: role.to_owned(),
        };
        auth.user_grant_role(grant).await.unwrap();
    }
    let get = AuthUserGetRequest { name: user() };
    auth.user_get(get).await.unwrap();
    auth.user_list(AuthUserListRequest {}).await.unwrap();
    let revoke = AuthUserRevokeRoleRequest {
        name: user(),
        role: role(),
    };
    auth.user_revoke_role(revoke).await.unwrap();
    let delete = AuthRoleDeleteRequest { role: role() };
    auth.role_delete(delete).await.unwrap();

    auth.auth_status(AuthStatusRequest {}).await.unwrap();
    auth.auth_enable(AuthEnableRequest {}).await.unwrap();
    let login = AuthenticateRequest {
        name: user(),
        password: user(),
    };
    let token = auth.authenticate(login).await.unwrap().into_inner().token;
    let mut disable = tonic::Request::new(AuthDisableRequest {});
    disable
        .metadata_mut()
        .insert("token", token.parse().unwrap());
    auth.auth_disable(disable).await.unwrap();

    let delete = AuthUserDeleteRequest { name: user() };
    auth.user_delete(delete).await.unwrap();
    let alarm = AlarmRequest::default();
    MaintenanceClient::new(channel(url))
        .alarm(alarm)
        .await
        .unwrap();
}

/// The series of a member after the authentication requests, and after a learner was added and removed. Each is a
/// family name with labels, in which "own" and "other" replace the member IDs.
async fn run_scenario_and_list_series(kind: Kind, names: [&str; 2]) -> BTreeSet<String> {
    let folder = tempfile::tempdir().unwrap();
    let members = names.map(|name| Member::new(kind, name));
    let leader_cluster = Server::start_cluster(folder.path(), &members[..1]);
    let url = leader_cluster[0].url();
    send_auth_requests(url).await;

    let mut cluster = ClusterClient::new(channel(url));
    let add = MemberAddRequest {
        peer_ur_ls: vec![members[1].peer_url().to_owned()],
        is_learner: true,
    };
    let added = cluster.member_add(add).await.unwrap().into_inner();
    let learner_id = added.member.unwrap().id;
    let mut learner = members[1].launch(folder.path(), &[&members[0], &members[1]], "existing");
    learner.wait_ready();

    let leader_id = status(url).await.header.unwrap().member_id;
    eventually("both ways are measured", async || {
        let (_, text) = page(client_port(&leader_cluster[0]), "/metrics").unwrap();
        let has_peer_metrics = text.contains("etcd_network_peer_received_bytes_total{")
            && text.contains("etcd_network_peer_round_trip_time_seconds_count{");
        if has_peer_metrics { Ok(()) } else { Err(text) }
    })
    .await;

    // After the removal, the gauges of known and active peers must fall to 0 for the learner.
    cluster
        .member_remove(MemberRemoveRequest { id: learner_id })
        .await
        .unwrap();
    let removed_peer_lines = ["known", "active"].map(|which| {
        format!("etcd_network_{which}_peers{{Local=\"{leader_id:x}\",Remote=\"{learner_id:x}\"}} 0")
    });
    let text = eventually("the member is gone", async || {
        let (_, text) = page(client_port(&leader_cluster[0]), "/metrics").unwrap();
        if removed_peer_lines.iter().all(|line| text.contains(line)) {
            Ok(text)
        } else {
            Err(text)
        }
    })
    .await;

    let mut series = BTreeSet::new();
    for (name, family) in parse_families(&text) {
        for labels in family.values.keys() {
            let labels: Vec<&str> = labels
                .split(',')
                .filter(|label| !label.starts_with("le=") && !label.starts_with("part="))
                .filter(|label| !label.is_empty())
                .collect();
            let labels = labels.join(",").replace(&format!("{leader_id:x}"), "own");
            series.insert(format!(
                "{name}{{{}}}",
                labels.replace(&format!("{learner_id:x}"), "other")
            ));
        }
    }
    series
}

/// Dashboards sum over series, so Cairn must have every series that etcd has.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn same_requests_export_same_series() {
    let cairn = run_scenario_and_list_series(Kind::Cairn, ["a", "b"]).await;
    let etcd = run_scenario_and_list_series(Kind::Etcd, ["c", "d"]).await;
    let is_compared = |series: &String| {
        let (name, _) = series.split_once('{').unwrap();
        let is_known_omission = MISSING.iter().any(|(prefix, _)| name.starts_with(prefix));
        // Skip the series that differ for known reasons. etcd attributes stream heartbeats to member 0, has a gRPC
        // series for each status code, has some series only after their first event, and has a version of Go.
        !is_known_omission
            && !series.contains("From=\"0\"")
            && !name.starts_with("grpc_server_")
            && name != "etcd_server_go_version"
            && !LAZY_FAMILIES.contains(&name)
    };

    let only_in_first = |first: &BTreeSet<String>, second: &BTreeSet<String>| -> Vec<String> {
        first
            .difference(second)
            .filter(|series| is_compared(series))
            .cloned()
            .collect()
    };

    let missing = only_in_first(&etcd, &cairn);
    assert!(missing.is_empty(), "missing here: {missing:#?}");
    let extra: Vec<String> = only_in_first(&cairn, &etcd)
        .into_iter()
        .filter(|series| series.starts_with("etcd_"))
        .collect();
    assert!(extra.is_empty(), "not in etcd: {extra:#?}");
    // Guard against an empty comparison: the kinds of authentication requests must have their series.
    let requests = cairn.iter().filter(|series| series.contains("type=\"Auth"));
    assert!(requests.count() >= 17, "{cairn:#?}");
}
