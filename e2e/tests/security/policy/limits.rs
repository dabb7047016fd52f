//! `--cairn-limits-file` and `cairn usage`.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use e2e::{
    Authority, CertificateSpec, Kind, Member, Server,
    client::{self, eventually},
    etcdctl::assert_success,
    process::{run_subcommand, wait_for_page},
    program, replace,
};
use futures::future::join_all;
use prost::Message;
use proto::{
    cairnpb::{Account, UsageRequest, usage_client::UsageClient},
    etcdserverpb::{
        LeaseGrantRequest, LeaseLeasesRequest, LeaseRevokeRequest, PutRequest, RangeRequest,
        WatchCancelRequest, WatchCreateRequest, WatchRequest, WatchResponse, kv_client::KvClient,
        lease_client::LeaseClient, watch_client::WatchClient, watch_request::RequestUnion,
    },
};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Code, Status, Streaming, transport::Channel};
use tonic_types::StatusExt;

use super::{AS_ANN, AS_BOB, AS_ROOT, LOW_BCRYPT_COST_FLAG, add_users, etcdctl, port, post, run};
use crate::durability::snapshots::wait_until;

const TOO_MANY_REQUESTS: &str = "etcdserver: too many requests";
const LIMITS_LOADED_MESSAGE: &str = "loaded the limits";
const OTHER_ADDRESS: &str = "127.0.0.2";

/// A member with a file of limits.
struct LimitedServer {
    server: Server,
    file: PathBuf,
    _folder: TempDir,
}

fn limits_flag(file: &Path) -> String {
    format!("--cairn-limits-file={}", file.display())
}

impl LimitedServer {
    fn start(limits: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("limits.yaml");
        replace(&file, limits.as_bytes());
        let server = Server::start(
            Kind::Cairn,
            folder.path(),
            &[&limits_flag(&file), LOW_BCRYPT_COST_FLAG],
        );
        Self {
            server,
            file,
            _folder: folder,
        }
    }

    /// Replaces the limits, and waits until they apply.
    async fn replace_limits(&self, limits: &str) {
        let load_count = || self.server.log().matches(LIMITS_LOADED_MESSAGE).count();
        eventually("the first load", async || {
            (load_count() > 0).then_some(()).ok_or(())
        })
        .await;
        let before = load_count();
        replace(&self.file, limits.as_bytes());
        eventually("the reload", async || {
            (load_count() > before).then_some(()).ok_or(())
        })
        .await;
    }
}

/// Puts a value of `bytes` bytes.
async fn put_sized(url: &str, key: &str, bytes: usize) -> Result<(), Status> {
    let request = PutRequest {
        key: key.to_owned().into(),
        value: vec![b'v'; bytes].into(),
        ..PutRequest::default()
    };
    KvClient::new(client::channel(url))
        .put(request)
        .await
        .map(drop)
}

/// A client that connects from another address, and so has its own account.
fn other_client(url: &str) -> KvClient<Channel> {
    let address = OTHER_ADDRESS.parse().unwrap();
    let endpoint = client::endpoint(url).local_address(Some(address));
    KvClient::new(endpoint.connect_lazy())
}

/// The member's usage account with this name: an address, a user or a prefix.
async fn account(url: &str, name: &str) -> Account {
    let usage = UsageClient::new(client::channel(url))
        .list(UsageRequest {})
        .await;
    usage
        .unwrap()
        .into_inner()
        .accounts
        .into_iter()
        .find(|account| account.name == name)
        .unwrap()
}

async fn wait_for_account(url: &str, name: &str, condition: impl Fn(&Account) -> bool) {
    eventually(name, async || {
        let account = account(url, name).await;
        if condition(&account) {
            Ok(())
        } else {
            Err(account)
        }
    })
    .await;
}

/// Runs `cairn usage`, and returns its exit code, standard output and standard error.
fn cairn_usage(arguments: &[&str]) -> (Option<i32>, String, String) {
    run_subcommand(&program(Kind::Cairn), &[&["usage"], arguments].concat())
}

#[tokio::test]
async fn refusal_has_etcd_message_and_retry_delay() {
    let limited =
        LimitedServer::start("clients: [{name: '*', requestsPerSecond: 0.01}]\nmaxWaitSeconds: 0");
    let url = limited.server.url();
    // The limit allows one request in 100 seconds, so the second put is refused with a delay of at most that.
    put_sized(url, "k", 1).await.unwrap();

    let refused = put_sized(url, "k", 2).await.unwrap_err();
    assert_eq!(
        (refused.code(), refused.message()),
        (Code::ResourceExhausted, TOO_MANY_REQUESTS)
    );
    let retry_delay = refused
        .get_details_retry_info()
        .unwrap()
        .retry_delay
        .unwrap();
    assert!(
        !retry_delay.is_zero() && retry_delay <= Duration::from_secs(100),
        "{retry_delay:?}"
    );
    let pushback = refused.metadata().get("grpc-retry-pushback-ms").unwrap();
    assert_eq!(
        pushback,
        &retry_delay.as_micros().div_ceil(1000).to_string()
    );

    // The REST gateway, the router and the hot path all charge the same account.
    let (response, body) = post(&limited.server, "/v3/kv/put", r#"{"key": "aw=="}"#);
    assert!(
        response.status == 429 && response.headers.contains_key("retry-after"),
        "{response:?}"
    );
    assert_eq!(
        body["details"][0]["violations"][0]["subject"],
        "address:127.0.0.1"
    );
    assert!(
        body["details"][1]["retryDelay"]
            .as_str()
            .unwrap()
            .ends_with('s')
    );
    let etcdctl = etcdctl(&limited.server);
    for line in ["get k", "lease grant 5", "member list", "watch k"] {
        let outcome = run(&etcdctl, line);
        assert!(
            outcome.errors.contains(TOO_MANY_REQUESTS),
            "{line}: {outcome:?}"
        );
    }

    // Another address has its own account, and the health endpoint is not limited.
    let get = RangeRequest {
        key: "k".into(),
        ..RangeRequest::default()
    };
    let found = other_client(url).range(get).await.unwrap();
    assert_eq!(
        found.get_ref().kvs[0].value,
        "v",
        "a refused put has no effect"
    );
    wait_for_page(port(&limited.server), "/health", 200, "true");
}

#[tokio::test]
async fn calls_above_rate_are_delayed_not_refused() {
    let limited = LimitedServer::start(
        "clients: [{name: '*', requestsPerSecond: 10, burst: 1}]\nmaxWaitSeconds: 60",
    );
    let url = limited.server.url();
    for outcome in join_all((0..20).map(|_| put_sized(url, "k", 1))).await {
        outcome.unwrap();
    }
    let usage = account(url, "127.0.0.1").await;
    assert!(usage.delayed > 0 && usage.refused == 0, "{usage:?}");
}

#[tokio::test]
async fn limits_file_reloads_and_keeps_last_valid() {
    let mut limited = LimitedServer::start("");
    let url = limited.server.url().to_owned();
    put_sized(&url, "a/1", 100).await.unwrap();
    limited
        .replace_limits("prefixes: [{prefix: a/, storedBytes: 100}]")
        .await;
    put_sized(&url, "a/2", 1).await.unwrap_err();

    // A running member reports a misspelled field, and keeps its last valid limits.
    replace(&limited.file, b"prefixes: [{prefix: a/, storedbytes: 1MB}]");
    wait_for_page(
        port(&limited.server),
        "/metrics",
        200,
        "cairn_limits_file_unusable 1",
    );
    put_sized(&url, "a/2", 1).await.unwrap_err();
    // A member that starts with that file exits, and names the correct spelling.
    limited.server.stop();
    limited.server.relaunch();
    let exit_status = eventually("the exit", async || limited.server.exit_status().ok_or(())).await;
    let log = limited.server.log();
    assert!(
        !exit_status.success()
            && log.contains("--cairn-limits-file=")
            && log.contains("storedBytes"),
        "{log}"
    );

    // After a restart the stored bytes still count, until the limit is raised.
    replace(&limited.file, b"prefixes: [{prefix: a/, storedBytes: 100}]");
    limited.server.restart();
    put_sized(&url, "a/2", 1).await.unwrap_err();
    limited
        .replace_limits("prefixes: [{prefix: a/, storedBytes: 1MB}]")
        .await;
    put_sized(&url, "a/2", 1).await.unwrap();
}

/// Waits until the stored bytes in the account of `a/` equal the encoded size of its KeyValues. Returns that size.
async fn wait_for_exact_stored_bytes(url: &str) -> u64 {
    let all = RangeRequest {
        key: "a/".into(),
        range_end: "a0".into(),
        ..RangeRequest::default()
    };
    let mut kv = KvClient::new(client::channel(url));
    let kvs = eventually("the keys", async || kv.range(all.clone()).await)
        .await
        .into_inner()
        .kvs;
    let bytes = kvs.iter().map(Message::encoded_len).sum::<usize>() as u64;
    wait_for_account(url, "a/", |account| account.stored_bytes == Some(bytes)).await;
    bytes
}

#[tokio::test]
async fn stored_bytes_count_writes_through_all_members() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("limits.yaml");
    replace(
        &file,
        b"prefixes: [{prefix: a/, storedBytes: 20kB}]\nmaxWaitSeconds: 60",
    );
    let members = [
        Member::new(Kind::Cairn, "cairn").with_flags(vec![limits_flag(&file)]),
        Member::new(Kind::Etcd, "etcd"),
    ];
    let servers = Server::start_cluster(folder.path(), &members);
    let [cairn, etcd] = [0, 1].map(|index| servers[index].url());
    // Cairn also counts what is written through the etcd member.
    client::put(etcd, "a/large", &"v".repeat(5000)).await;
    wait_for_exact_stored_bytes(cairn).await;

    // Concurrent puts of 100 kB in total never exceed the limit of 20 kB.
    let keys: Vec<String> = (0..100).map(|n| format!("a/{n:03}")).collect();
    let outcomes = join_all(keys.iter().map(|key| put_sized(cairn, key, 1000))).await;
    let refused = outcomes.into_iter().find_map(Result::err).unwrap();
    assert!(
        refused.message().contains("the keys under \"a/\" take"),
        "{refused}"
    );
    assert!(wait_for_exact_stored_bytes(cairn).await <= 20_000);

    // etcd enforces no limit, so a write through it exceeds the limit. Then values can be replaced and keys deleted,
    // but nothing under the prefix can grow.
    client::put(etcd, "a/more", &"v".repeat(20_000)).await;
    wait_for_exact_stored_bytes(cairn).await;
    put_sized(cairn, "a/large", 5000).await.unwrap();
    put_sized(cairn, "a/large", 5001).await.unwrap_err();
    put_sized(cairn, "b/other", 50_000).await.unwrap();
    let etcdctl = etcdctl(&servers[0]);
    let txn = etcdctl.run_with_input(&["txn"], "\nput a/new value\n\n\n");
    assert!(txn.errors.contains("storedBytes"), "{txn:?}");
    assert_success(run(&etcdctl, "del a/ --prefix"));
    assert_eq!(wait_for_exact_stored_bytes(cairn).await, 0);

    // Keys that are deleted with their lease stop counting too.
    let granted = assert_success(run(&etcdctl, "lease grant 600"));
    let lease = granted.split(' ').nth(1).unwrap();
    assert_success(run(
        &etcdctl,
        &format!("put a/leased value --lease={lease}"),
    ));
    assert!(wait_for_exact_stored_bytes(cairn).await > 0);
    assert_success(run(
        &super::etcdctl(&servers[1]),
        &format!("lease revoke {lease}"),
    ));
    assert_eq!(wait_for_exact_stored_bytes(cairn).await, 0);
}

/// A watch stream.
struct WatchStream {
    requests: mpsc::UnboundedSender<WatchRequest>,
    responses: Streaming<WatchResponse>,
}

impl WatchStream {
    async fn open(url: &str) -> Self {
        let (requests, outbound) = mpsc::unbounded_channel();
        let mut watch = WatchClient::new(client::channel(url));
        let responses = watch.watch(UnboundedReceiverStream::new(outbound)).await;
        Self {
            requests,
            responses: responses.unwrap().into_inner(),
        }
    }

    async fn next(&mut self) -> WatchResponse {
        self.responses.message().await.unwrap().unwrap()
    }

    async fn send(&mut self, request: RequestUnion) -> WatchResponse {
        let request_union = Some(request);
        self.requests.send(WatchRequest { request_union }).unwrap();
        self.next().await
    }

    /// Creates a watcher, and returns the response. The `start_revision` 0 means the current revision.
    async fn create(&mut self, key: &'static str, start_revision: i64) -> WatchResponse {
        let request = WatchCreateRequest {
            key: key.into(),
            start_revision,
            ..WatchCreateRequest::default()
        };
        self.send(RequestUnion::CreateRequest(request)).await
    }
}

#[tokio::test]
async fn watch_limit_counts_only_live_watchers() {
    let limited = LimitedServer::start(
        "clients: [{name: '*', watches: 2}]\nprefixes: [{prefix: a/, watches: 1}]",
    );
    let url = limited.server.url();
    let mut first = WatchStream::open(url).await;
    let mut second = WatchStream::open(url).await;
    // The prefix allows one watcher and the client two, counted across streams.
    let watch_id = first.create("a/1", 0).await.watch_id;
    let reason = second.create("a/2", 0).await.cancel_reason;
    assert!(
        reason.contains("prefix \"a/\" is at its limit of 1 watches"),
        "{reason}"
    );
    assert!(!second.create("b", 0).await.canceled);
    let reason = second.create("c", 0).await.cancel_reason;
    assert!(
        reason.contains("address \"127.0.0.1\" is at its limit of 2 watches"),
        "{reason}"
    );

    // A canceled watcher frees its place, and so does a watcher that ends because its revision is compacted.
    first
        .send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }))
        .await;
    for _ in 0..3 {
        put_sized(url, "k", 1).await.unwrap();
    }
    assert_success(run(&etcdctl(&limited.server), "compact 3"));
    assert!(!first.create("a/1", 1).await.canceled);
    assert_eq!(first.next().await.compact_revision, 3);
    assert!(!first.create("a/1", 0).await.canceled);
    // Closing the streams frees all places.
    drop((first, second));
    wait_for_account(url, "127.0.0.1", |account| account.watches == 0).await;
    assert_eq!(account(url, "a/").await.watches, 0);
}

#[tokio::test]
async fn byte_rate_slows_watcher_without_losing_events() {
    let limited = LimitedServer::start("");
    let url = limited.server.url();
    // Write 3 MB of history, in the revisions 2 to 31. Then watch it with a limit of 1 MB a second.
    for _ in 0..30 {
        put_sized(url, "k", 100_000).await.unwrap();
    }
    limited
        .replace_limits("clients: [{name: '*', bytesPerSecond: 1MB}]\nmaxWaitSeconds: 60")
        .await;
    let before = account(url, "127.0.0.1").await.bytes;
    let mut stream = WatchStream::open(url).await;
    stream.create("k", 1).await;
    let mut revisions = Vec::new();
    while revisions.len() < 30 {
        let events = stream.next().await.events.into_iter();
        revisions.extend(events.map(|event| event.kv.unwrap().mod_revision));
    }
    assert!(revisions.into_iter().eq(2..=31));
    assert!(account(url, "127.0.0.1").await.bytes - before > 3_000_000);
}

#[tokio::test]
async fn lease_limit_counts_live_leases_and_spares_renewals() {
    let limited = LimitedServer::start("clients: [{name: '*', leases: 1}]");
    let url = limited.server.url();
    let lease = LeaseClient::new(client::channel(url));
    let grant = async |id, ttl| {
        lease
            .clone()
            .lease_grant(LeaseGrantRequest { id, ttl })
            .await
    };
    // The arguments are the lease ID and the TTL. A second lease is refused until the first one is revoked.
    grant(1, 600).await.unwrap();
    let refused = grant(2, 600).await.unwrap_err();
    assert!(refused.message().contains("limit of 1 leases"), "{refused}");
    lease
        .clone()
        .lease_revoke(LeaseRevokeRequest { id: 1 })
        .await
        .unwrap();
    // A grant that fails for its TTL does not count, and neither does a lease that has expired.
    grant(2, i64::MAX).await.unwrap_err();
    grant(2, 1).await.unwrap();
    eventually("the expiry", async || grant(3, 600).await).await;

    // A client that has used up its request rate can still renew lease 3.
    limited
        .replace_limits("clients: [{name: '*', requestsPerSecond: 0.01}]\nmaxWaitSeconds: 0")
        .await;
    put_sized(url, "k", 1).await.unwrap();
    put_sized(url, "k", 1).await.unwrap_err();
    assert_eq!(client::renew(client::channel(url), 3).await.unwrap(), 600);
}

#[tokio::test]
async fn lease_limit_counts_grants_whose_caller_has_given_up() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("limits.yaml");
    replace(&file, b"clients: [{name: '*', leases: 3}]");
    let members =
        ["a", "b"].map(|name| Member::new(Kind::Cairn, name).with_flags(vec![limits_flag(&file)]));
    let servers = Server::start_cluster(folder.path(), &members);
    let ids = client::ids(&servers).await;
    let leader = usize::from(client::leader(servers[0].url()).await == ids[1]);

    // The grants are in the leader's log, and are committed when the follower goes on.
    let mut lease = LeaseClient::new(client::channel(servers[leader].url()));
    lease.lease_leases(LeaseLeasesRequest {}).await.unwrap();
    servers[1 - leader].signal("STOP");
    for _ in 0..10 {
        let grant = lease.lease_grant(LeaseGrantRequest { id: 0, ttl: 600 });
        let _ = tokio::time::timeout(Duration::from_millis(30), grant).await;
    }
    servers[1 - leader].signal("CONT");
    client::put(servers[leader].url(), "k", "v").await;
    let leases = lease.lease_leases(LeaseLeasesRequest {}).await.unwrap();
    assert!(leases.get_ref().leases.len() <= 3, "{leases:?}");
}

#[tokio::test]
async fn lease_limit_includes_locks_and_elections() {
    let limited = LimitedServer::start("clients: [{name: 127.0.0.0/8, leases: 2}]");
    let call = |path, body: Value| {
        let (_, response) = post(&limited.server, path, &body.to_string());
        response
    };
    // A call without a lease grants one. This campaign for the name `a` (in base64) takes the first of the two.
    let mut leader = call("/v3/election/campaign", json!({"name": "YQ=="}))["leader"].take();
    leader["lease"] = json!(0);
    // This proclaim takes the second lease, although it then fails.
    let not_leader = json!({"leader": {"key": "Yg==", "rev": 1}});
    let failed = call("/v3/election/proclaim", not_leader.clone());
    assert_eq!(failed["message"], "election: not leader");

    for (path, body) in [
        ("/v3/lock/lock", json!({"name": "Yg=="})),
        ("/v3/election/campaign", json!({"name": "Yg=="})),
        ("/v3/election/proclaim", not_leader),
    ] {
        let refused = call(path, body).to_string();
        assert!(refused.contains("limit of 2 leases"), "{path}: {refused}");
    }
    // Resigning still works at the limit, and grants no lease.
    call("/v3/election/resign", json!({"leader": leader}));
    let found = call("/v3/election/leader", json!({"name": "YQ=="}));
    assert_eq!(found["message"], "election: no leader");
    let leases = call("/v3/lease/leases", json!({}));
    assert_eq!(leases["leases"].as_array().unwrap().len(), 2);
}

#[tokio::test]
async fn campaign_without_a_lease_replaces_no_stored_value() {
    let limited =
        LimitedServer::start("prefixes: [{prefix: a/, storedBytes: 5kB}]\nmaxWaitSeconds: 60");
    // That is the key of a candidate with the lease 0.
    put_sized(limited.server.url(), "a/0", 3000).await.unwrap();
    let campaign = json!({"name": "YQ==", "value": "dnZ2".repeat(1000)});
    let (_, refused) = post(
        &limited.server,
        "/v3/election/campaign",
        &campaign.to_string(),
    );
    assert!(refused.to_string().contains("the keys under"), "{refused}");
}

#[tokio::test]
async fn rate_limit_spares_listing_keys_of_small_lease() {
    let limited = LimitedServer::start("");
    let call = |path, body: Value| post(&limited.server, path, &body.to_string());
    // Lease 1 has 16 keys, the most that can be listed without charge. Lease 2 has one more.
    for (id, key_count) in [(1, 16), (2, 17)] {
        call("/v3/lease/grant", json!({"ID": id, "TTL": 600}));
        let put_op = |n| json!({"request_put": {"key": format!("a{id}{n:02}"), "lease": id}});
        let puts: Vec<Value> = (0..key_count).map(put_op).collect();
        call("/v3/kv/txn", json!({"success": puts}));
    }
    limited
        .replace_limits("clients: [{name: '*', requestsPerSecond: 0.001}]\nmaxWaitSeconds: 0")
        .await;
    // Use up the request rate.
    put_sized(limited.server.url(), "k", 1).await.unwrap();
    // (lease ID, whether its keys are listed, expected HTTP status)
    for (id, lists_keys, status) in [(1, true, 200), (2, false, 200), (2, true, 429)] {
        let (response, _) = call(
            "/v3/lease/timetolive",
            json!({"ID": id, "keys": lists_keys}),
        );
        assert_eq!(response.status, status, "{id} {lists_keys}: {response:?}");
    }
}

#[tokio::test]
async fn wildcard_prefix_fails_start_unless_literal() {
    let mut limited =
        LimitedServer::start("prefixes: [{prefix: 'a/*', storedBytes: 1, literal: true}]");
    put_sized(limited.server.url(), "a/*", 1).await.unwrap_err();
    limited.server.stop();
    replace(
        &limited.file,
        b"prefixes: [{prefix: 'a/*', storedBytes: 1}]",
    );
    limited.server.relaunch();
    let exit_status = eventually("the exit", async || limited.server.exit_status().ok_or(())).await;
    let log = limited.server.log();
    assert!(
        !exit_status.success() && log.contains("add literal: true"),
        "{log}"
    );
}

#[test]
fn users_have_separate_accounts_and_prefixes() {
    let limited = LimitedServer::start(
        "clients: [{name: '*', storedBytes: 100, keyPrefix: '{user}/'}]\n\
         prefixes: [{prefix: ann/once/, requestsPerSecond: 0.01}]",
    );
    let etcdctl = etcdctl(&limited.server);
    add_users(&etcdctl);
    // The prefix `ann/once/` allows one request. bob's denied put does not use it up, but ann's put does.
    let denied = run(&etcdctl, &format!("{AS_BOB} put ann/once/k v"));
    assert!(denied.errors.contains("permission denied"), "{denied:?}");
    assert_success(run(&etcdctl, &format!("{AS_ANN} put ann/once/k v")));
    assert!(
        run(&etcdctl, &format!("{AS_ANN} get ann/ --prefix"))
            .errors
            .contains(TOO_MANY_REQUESTS)
    );
    // ann and bob each have their own 100 stored bytes. root is not limited.
    let large = "v".repeat(40);
    let refused = run(&etcdctl, &format!("{AS_ANN} put ann/k {large}"));
    assert!(
        refused.errors.contains("user \"ann\" would exceed"),
        "{refused:?}"
    );
    assert_success(run(&etcdctl, &format!("{AS_BOB} put bob/k {large}")));
    assert_success(run(
        &etcdctl,
        &format!("{AS_ROOT} put root/k {large}{large}{large}"),
    ));

    // Only root may read the usage of all accounts.
    let endpoints = format!("--endpoints={}", limited.server.url());
    let (code, _, errors) = cairn_usage(&[&endpoints, AS_ANN]);
    assert!(
        code == Some(1) && errors.contains("permission denied"),
        "{errors}"
    );
    let (code, table, errors) = cairn_usage(&[&endpoints, AS_ROOT]);
    assert_eq!(code, Some(0), "{errors}");
    let row = table.lines().find(|row| row.contains(" bob ")).unwrap();
    assert!(
        row.starts_with("user ") && row.contains(" B of 100 B "),
        "{table}"
    );
    let series = r#"cairn_usage_refused_total{kind="user",name="ann"} 1"#;
    wait_for_page(port(&limited.server), "/metrics", 200, series);
}

#[test]
fn certificate_identifies_client_without_authentication() {
    let folder = tempfile::tempdir().unwrap();
    let path_of = |name: &str| folder.path().join(name).display().to_string();
    let authority = Authority::new("ca");
    replace(path_of("ca.crt").as_ref(), authority.pem().as_bytes());
    replace(
        path_of("limits").as_ref(),
        b"clients: [{name: batch-*, leases: 0}]",
    );
    for name in ["member", "batch-1"] {
        authority.issue(
            folder.path(),
            name,
            &CertificateSpec {
                name,
                ..CertificateSpec::default()
            },
        );
    }

    let mut flags = vec![
        "--client-cert-auth".to_owned(),
        limits_flag(path_of("limits").as_ref()),
    ];
    for prefix in ["--", "--peer-"] {
        let files = [
            ("cert", "member.crt"),
            ("key", "member.key"),
            ("trusted-ca", "ca.crt"),
        ];
        flags.extend(files.map(|(flag, file)| format!("{prefix}{flag}-file={}", path_of(file))));
    }
    let servers = Server::start_cluster(
        folder.path(),
        &[Member::new(Kind::Cairn, "m").with_tls(flags)],
    );

    let tls_flags = |name| {
        format!(
            "--cacert={} --cert={1}.crt --key={1}.key",
            path_of("ca.crt"),
            path_of(name)
        )
    };
    let grant = |name| {
        run(
            &etcdctl(&servers[0]),
            &format!("{} lease grant 600", tls_flags(name)),
        )
    };
    // The limit of 0 leases applies only to the certificate whose common name matches `batch-*`.
    assert_success(grant("member"));
    assert!(
        grant("batch-1")
            .errors
            .contains("user \"batch-1\" is at its limit")
    );

    let line = format!(
        "{} --endpoints={} -w json",
        tls_flags("member"),
        servers[0].url()
    );
    let (_, printed, errors) = cairn_usage(&line.split(' ').collect::<Vec<_>>());
    let printed: Value = serde_json::from_str(&printed).expect(&errors);
    let accounts = printed[0]["accounts"].as_array().unwrap();
    let account_of = |name: &str| {
        accounts
            .iter()
            .find(|account| account["name"] == name)
            .unwrap()
    };
    assert_eq!(account_of("member")["leases"], json!(1));
    assert_eq!(account_of("batch-1")["refused"], json!(1));
}

#[test]
fn usage_explains_member_without_limits() {
    for (kind, expected) in [
        (Kind::Cairn, "--cairn-limits-file"),
        (Kind::Etcd, "it is an etcd"),
    ] {
        let folder = tempfile::tempdir().unwrap();
        let server = Server::start(kind, folder.path(), &[]);
        let (code, _, errors) = cairn_usage(&["--endpoints", server.url()]);
        assert!(code == Some(1) && errors.contains(expected), "{errors}");
    }
}

#[tokio::test]
async fn fair_share_delays_only_flooding_client() {
    let limited = LimitedServer::start("fairShare: {}\nmaxWaitSeconds: 60");
    let url = limited.server.url();
    let flooding_kv = other_client(url);
    let request = PutRequest {
        key: "flood".into(),
        ..PutRequest::default()
    };
    // Flood from one address while the other writes a little, until the server has delayed a call of the flood.
    eventually("a call that waits", async || {
        put_sized(url, "quiet", 1).await.unwrap();
        let flood =
            (0..500).map(|_| async { flooding_kv.clone().put(request.clone()).await.unwrap() });
        let quiet = async {
            for _ in 0..20 {
                put_sized(url, "quiet", 1).await.unwrap();
            }
        };
        tokio::join!(join_all(flood), quiet);
        let delayed = account(url, OTHER_ADDRESS).await.delayed;
        (delayed > 0).then_some(()).ok_or(())
    })
    .await;
    assert_eq!(account(url, "127.0.0.1").await.delayed, 0);
}

#[tokio::test]
async fn history_of_one_prefix_leaves_room_for_the_others() {
    const VALUE_BYTES: usize = 100_000;
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("limits.yaml");
    replace(&file, b"prefixes: [{prefix: '', storedBytes: 9MB}, {prefix: a/, storedBytes: 1MB}, {prefix: b/, storedBytes: 1MB}]");
    let mut server = Server::start(
        Kind::Cairn,
        folder.path(),
        &[&limits_flag(&file), "--quota-backend-bytes=10000000"],
    );
    let url = &server.url().to_owned();
    put_sized(url, "a/k", VALUE_BYTES).await.unwrap();

    // Each of these small requests writes the large value again.
    let channel = client::channel(url);
    let copy = PutRequest {
        key: "a/k".into(),
        ignore_value: true,
        ..PutRequest::default()
    };
    join_all((0..200).map(async |_| KvClient::new(channel.clone()).put(copy.clone()).await)).await;
    while put_sized(url, "a/k", VALUE_BYTES).await.is_ok() {}
    let used = client::status(url).await.db_size_in_use;
    assert!((7_300_000..7_900_000).contains(&used), "{used}");

    for _ in 0..2 {
        put_sized(url, "b/k", 3 * VALUE_BYTES).await.unwrap();
        let refused = eventually("the count of the history", async || {
            put_sized(url, "a/small", 1).await.err().ok_or(())
        })
        .await;
        assert!(
            refused.message().contains("the history under \"a/\""),
            "{refused}"
        );
        server.stop();
        server.restart();
    }

    let etcdctl = etcdctl(&server);
    assert_success(run(&etcdctl, "del a/k"));
    let revision = client::status(url).await.header.unwrap().revision;
    assert_success(run(&etcdctl, &format!("compaction {revision} --physical")));
    for _ in 0..60 {
        put_sized(url, "a/k", VALUE_BYTES).await.unwrap();
    }
    assert_eq!(assert_success(run(&etcdctl, "alarm list")), "");
}

#[tokio::test]
async fn tiny_keys_and_their_deletion_leave_room_for_the_others() {
    use proto::etcdserverpb::{RequestOp, TxnRequest, request_op::Request};

    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("limits.yaml");
    replace(&file, b"prefixes: [{prefix: '', storedBytes: 2MB}, {prefix: a/, storedBytes: 900kB}, {prefix: b/, storedBytes: 50kB}, {prefix: c/, storedBytes: 50kB}]");
    let flags = [&limits_flag(&file), "--quota-backend-bytes=2000000"];
    let mut server = Server::start(Kind::Cairn, folder.path(), &flags);
    let url = &server.url().to_owned();
    let mut puts = (0..).map(|number| RequestOp {
        request: Some(Request::RequestPut(PutRequest {
            key: format!("a/{number}").into(),
            ..PutRequest::default()
        })),
    });

    // The first pass counts the keys as they are written, and the second one by a scan.
    for _ in 0..2 {
        let mut kv = KvClient::new(client::channel(url));
        let refusal = loop {
            let success = puts.by_ref().take(100).collect();
            if let Err(refusal) = kv
                .txn(TxnRequest {
                    success,
                    ..TxnRequest::default()
                })
                .await
            {
                break refusal;
            }
        };
        assert!(
            refusal.message().contains("too many small keys"),
            "{refusal}"
        );
        put_sized(url, "b/k", 20_000).await.unwrap();
        server.stop();
        server.restart();
    }

    // A value that does not grow still passes. A flood leaves the room for the deletion.
    put_sized(url, "a/0", 0).await.unwrap();
    while put_sized(url, "c/k", 20_000).await.is_ok() {}
    assert_success(run(&etcdctl(&server), "del --prefix a/"));
    put_sized(url, "b/k", 1).await.unwrap();
    assert_eq!(assert_success(run(&etcdctl(&server), "alarm list")), "");
}

#[tokio::test]
async fn history_counts_for_its_user_before_that_calls_the_member() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("limits.yaml");
    replace(&file, b"{clients: [{name: '*', keyPrefix: '{user}/', storedBytes: 50kB}], prefixes: [{prefix: '', storedBytes: 90kB}]}");
    let flags = [
        &limits_flag(&file),
        "--quota-backend-bytes=400000",
        LOW_BCRYPT_COST_FLAG,
    ];
    let mut server = Server::start(Kind::Cairn, folder.path(), &flags);
    let etcdctl = etcdctl(&server);
    add_users(&etcdctl);
    let put = |user: &str, key: &str, bytes: usize| {
        run(&etcdctl, &format!("{user} put {key} {}", "v".repeat(bytes))).errors
    };
    let refusal = (0..50)
        .map(|_| put(AS_ANN, "ann/k", 10_000))
        .find(|errors| !errors.is_empty());
    assert!(refusal.unwrap().contains("the history under"));

    server.stop();
    server.restart();
    // Give the member time to count, rightly or wrongly.
    tokio::time::sleep(Duration::from_secs(2)).await;
    wait_until("the other user's put", || {
        put(AS_BOB, "bob/k", 20_000).is_empty()
    });
    wait_until("the refusal", || {
        put(AS_ANN, "ann/k", 1).contains("the history under")
    });
    assert!(put(AS_ANN, "bob/k", 120_000).contains("permission denied"));
    assert!(put("--debug=false", "bob/k", 120_000).contains("user name is empty"));
    assert_eq!(
        assert_success(run(&etcdctl, &format!("{AS_ROOT} alarm list"))),
        ""
    );
}
