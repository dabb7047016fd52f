//! `cairn grpc-proxy start` compared with etcd's proxy. Both proxy to servers of the same kind, get the same requests,
//! and must return the same responses.

mod leasing;

use std::{path::Path, process::Command, sync::Arc, time::Duration};

use e2e::{
    Authority, Etcdctl, Issue, Kind, Member, Process, Server,
    client::{LIMIT, channel, eventually},
    etcdctl::{Outcome, ok},
    free_port,
    load::{Load, Options, Targets},
    process::{page, run_subcommand, wait_for_page},
    program, tool,
};
use proto::{
    etcdserverpb::{
        DeleteRangeRequest, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseTimeToLiveRequest,
        PutRequest, RangeRequest, WatchCancelRequest, WatchCreateRequest, WatchProgressRequest,
        WatchRequest, WatchResponse, kv_client::KvClient, lease_client::LeaseClient,
        watch_client::WatchClient, watch_create_request::FilterType, watch_request::RequestUnion,
    },
    mvccpb::Event,
};
use tokio::{sync::mpsc, time::timeout};
use tokio_stream::{StreamExt, wrappers::ReceiverStream};
use tonic::{Streaming, transport::Channel};

#[test]
fn invalid_arguments_are_reported_like_etcd() {
    for arguments in [
        &["nonsense"][..],
        &[],
        &["--nonsense"],
        &["start", "--help"],
        &["start", "--nonsense"],
        &["--listen-addr=127.0.0", "start"],
        &["--listen-addr", "127.0.0", "start"],
        &["--debug", "start", "--listen-addr=127.0.0"],
        &["start", "--max-send-bytes=x"],
        &["start", "--max-send-bytes=99999999999999999999"],
        &["start", "--max-concurrent-streams=-1"],
        &["start", "--max-concurrent-streams=4294967296"],
        &["start", "--self-signed-cert-validity=1.5"],
        &["start", "--debug=maybe"],
        &["start", "--dial-keepalive-time=5"],
        &["start", "--resolver-ttl=3"],
        &["start", "--resolver-prefix=p"],
        &["start", "--resolver-prefix=p", "--resolver-ttl=-1"],
        &[
            "start",
            "--resolver-prefix=p",
            "--resolver-ttl=3",
            "--advertise-client-url=",
        ],
        &["start", "--auto-tls", "--self-signed-cert-validity=0"],
        &["start", "--tls-min-version=TLS1.1"],
        &["start", "--tls-max-version=x"],
        &[
            "start",
            "--tls-min-version=TLS1.3",
            "--tls-max-version=TLS1.2",
        ],
        &[
            "start",
            "--tls-min-version=TLS1.3",
            "--listen-cipher-suites=x",
        ],
        &["start", "--listen-addr=127.0.0"],
        &["start", "--listen-addr=127.0.0.1:0", "--endpoints="],
        &["start", "--listen-addr=127.0.0.1:0", "--cert=/none"],
    ] {
        let arguments = [&["grpc-proxy"][..], arguments].concat();
        let [expected, found] =
            [Kind::Etcd, Kind::Cairn].map(|kind| run_subcommand(&program(kind), &arguments));
        assert_eq!(found, expected, "{arguments:?}");
    }
}

/// etcd's proxy calls itself until it runs out of memory.
#[test]
fn own_address_as_endpoint_is_refused() {
    for (listen, endpoint) in [("0.0.0.0", "127.0.0.1"), ("127.0.0.1", "http://localhost")] {
        let port = free_port();
        let listen = format!("--listen-addr={listen}:{port}");
        let endpoint = format!("--endpoints=127.0.0.1:1,{endpoint}:{port}");
        let arguments = ["grpc-proxy", "start", &listen, &endpoint];
        let output = Command::new(program(Kind::Cairn))
            .args(arguments)
            .env_clear()
            .output()
            .unwrap();
        let printed = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(1), "{printed}");
        assert!(printed.contains("is this proxy itself"), "{printed}");
    }
}

/// A call through two proxies that point to each other fails with an error that explains the loop.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn loop_of_two_proxies_fails_calls() {
    let folder = tempfile::tempdir().unwrap();
    let ports = [free_port(), free_port()];
    let _proxies = [0, 1].map(|index| {
        let arguments = [
            "grpc-proxy".to_owned(),
            "start".to_owned(),
            format!("--listen-addr=127.0.0.1:{}", ports[index]),
            format!("--endpoints=127.0.0.1:{}", ports[1 - index]),
        ];
        let log = folder.path().join(format!("{index}.log"));
        let mut process = Process::spawn(Command::new(program(Kind::Cairn)), &log, &arguments, &[]);
        process.wait_for("started gRPC proxy");
        process
    });

    let url = format!("http://127.0.0.1:{}", ports[0]);
    let range = RangeRequest {
        key: "k".into(),
        ..RangeRequest::default()
    };
    let refused = KvClient::new(channel(&url)).range(range).await.unwrap_err();
    assert!(refused.message().contains("lead back to it"), "{refused}");
    assert_eq!(page(ports[0], "/metrics").unwrap().0, 500);
    assert_eq!(page(ports[0], "/health").unwrap().0, 503);
}

/// A running proxy.
struct Proxy {
    process: Process,
    port: u16,
    url: String,
}

impl Proxy {
    fn start(kind: Kind, folder: &Path, endpoints: &str, extra_flags: &[&str]) -> Self {
        let port = free_port();
        let address = format!("127.0.0.1:{port}");
        let mut arguments = vec![
            "grpc-proxy".to_owned(),
            "start".to_owned(),
            format!("--listen-addr={address}"),
            format!("--advertise-client-url={address}"),
            format!("--endpoints={endpoints}"),
            format!("--data-dir={}", folder.join("proxy").display()),
        ];
        arguments.extend(extra_flags.iter().map(|&argument| argument.to_owned()));

        let log = folder.join(format!("{kind:?}-proxy-{port}.log"));
        let mut process = Process::spawn(Command::new(program(kind)), &log, &arguments, &[]);
        process.wait_for("started gRPC proxy");
        Self {
            process,
            port,
            url: format!("http://{address}"),
        }
    }
}

/// A server with a proxy in front of it.
struct ProxiedServer {
    folder: tempfile::TempDir,
    server: Server,
    proxy: Proxy,
    etcdctl: Etcdctl,
}

impl ProxiedServer {
    fn start(proxy: Kind, extra_flags: &[&str]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let server = Server::start(Kind::Cairn, folder.path(), &["--bcrypt-cost=4"]);
        let proxy = Proxy::start(proxy, folder.path(), server.url(), extra_flags);
        Self {
            etcdctl: Etcdctl::new(&tool("etcdctl"), &proxy.url),
            folder,
            server,
            proxy,
        }
    }

    fn start_pair(extra_flags: &[&str]) -> [Self; 2] {
        [Kind::Cairn, Kind::Etcd].map(|kind| Self::start(kind, extra_flags))
    }

    fn run_masked(&self, arguments: &[&str]) -> Outcome {
        self.masked(&self.etcdctl.run(arguments))
    }

    fn masked(&self, outcome: &Outcome) -> Outcome {
        let masked = self.etcdctl.masked(outcome);
        let address = self.proxy.url.trim_start_matches("http://");
        let mask = |text: &str| text.replace(address, "ADDRESS");
        Outcome {
            code: masked.code,
            output: mask(&masked.output),
            errors: mask(&masked.errors),
        }
    }
}

fn compare(pair: &[ProxiedServer; 2], arguments: &[&str]) -> Outcome {
    let [cairn, etcd] = pair.each_ref().map(|proxied| proxied.run_masked(arguments));
    assert_eq!(cairn, etcd, "{arguments:?}: cairn left, etcd right");
    cairn
}

/// The same for a transaction, which etcdctl reads from its input.
fn compare_txn(pair: &[ProxiedServer; 2]) {
    let txn = "value(\"b\") = \"1\"\n\nput b 2\n\nput b 3\nget b\n\n";
    let [cairn, etcd] = pair
        .each_ref()
        .map(|proxied| proxied.masked(&proxied.etcdctl.run_with(&["txn"], txn)));
    assert_eq!(cairn, etcd);
}

#[test]
fn etcdctl_output_matches_etcd_proxy() {
    let pair = ProxiedServer::start_pair(&[]);
    for arguments in [
        &["put", "a", "1"][..],
        &["put", "a", "2", "--prev-kv"],
        &["get", "a", "-w=json"],
        &["get", "a", "--consistency=s"],
        &["put", "a", "3"],
        &["get", "a", "--consistency=s"],
        &["get", "", "--from-key", "--keys-only"],
        &["get", "a", "--rev=99"],
        &["put", "b", "1", "--lease=1234"],
        &["put", "", "1"],
        &["del", "a", "--prev-kv"],
        &["compaction", "3"],
        &["compaction", "3"],
        &["get", "a", "--rev=2"],
        &["lease", "revoke", "1234"],
        &["lease", "timetolive", "1234"],
        &["lease", "keep-alive", "1234", "--once"],
        &["lease", "list"],
        &["member", "list"],
        &["member", "list", "-w=json"],
        &[
            "member",
            "add",
            "x",
            "--peer-urls=http://127.0.0.1:2",
            "--learner",
        ],
        &["member", "remove", "1"],
        &["alarm", "list"],
        &["defrag"],
        &["endpoint", "health"],
        &["endpoint", "hashkv"],
        &["role", "add", "r"],
        &["role", "grant-permission", "r", "readwrite", "k"],
        &["user", "add", "root:pw"],
        &["user", "add", "u:pw"],
        &["user", "grant-role", "u", "r"],
        &["user", "grant-role", "root", "root"],
        &["auth", "enable"],
        &["get", "k"],
        &["--user=u:pw", "put", "k", "v"],
        &["--user=u:pw", "get", "k"],
        &["--user=u:pw", "get", "l"],
        &["--user=u:wrong", "get", "k"],
        &["--user=root:pw", "user", "list"],
        &["--user=root:pw", "auth", "disable"],
        &["lock", "l", "echo", "held"],
    ] {
        compare(&pair, arguments);
    }
    compare_txn(&pair);

    // A denied watch gets the same error as from a member.
    let etcdctl =
        [pair[0].server.url(), &pair[0].proxy.url].map(|url| Etcdctl::new(&tool("etcdctl"), url));
    let denied = etcdctl.map(|etcdctl| {
        ok(etcdctl.run(&["--user=root:pw", "auth", "enable"]));
        let received = etcdctl.run(&["--user=u:pw", "watch", "l"]);
        ok(etcdctl.run(&["--user=root:pw", "auth", "disable"]));
        received
    });
    assert_eq!(denied[0], denied[1]);
    assert!(denied[0].errors.contains("permission denied"), "{denied:?}");

    for proxied in &pair {
        let snapshot = proxied.folder.path().join("snapshot");
        ok(proxied
            .etcdctl
            .run(&["snapshot", "save", snapshot.to_str().unwrap()]));
    }
}

#[tokio::test]
async fn compressed_requests_match_etcd_proxy() {
    let [cairn, etcd] = ProxiedServer::start_pair(&[]);
    let received = e2e::client::send_compressed_puts(&cairn.proxy.url).await;
    assert_eq!(
        received,
        e2e::client::send_compressed_puts(&etcd.proxy.url).await
    );
}

/// A watch stream.
struct Watch {
    requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
}

impl Watch {
    /// Opens a stream with its first watcher: etcd sends nothing before the first request.
    async fn open(url: &str, first: WatchCreateRequest) -> (Self, WatchResponse) {
        let (requests, receiver) = mpsc::channel(100);
        let request_union = Some(RequestUnion::CreateRequest(first));
        requests.send(WatchRequest { request_union }).await.unwrap();
        let mut client = WatchClient::new(channel(url)).max_decoding_message_size(usize::MAX);
        let responses = client.watch(ReceiverStream::new(receiver));
        let responses = timeout(LIMIT, responses).await.unwrap().unwrap();
        let mut watch = Self {
            responses: responses.into_inner(),
            requests,
        };
        let created = watch.next().await;
        (watch, created)
    }

    async fn send(&self, request: RequestUnion) {
        let request_union = Some(request);
        let sent = self.requests.send(WatchRequest { request_union });
        sent.await.unwrap();
    }

    async fn next(&mut self) -> WatchResponse {
        let next = timeout(LIMIT, self.responses.message()).await;
        next.unwrap().unwrap().unwrap()
    }

    /// The next `count` events.
    async fn events(&mut self, count: usize) -> Vec<(i64, Event)> {
        let mut events = Vec::new();
        while events.len() < count {
            let response = self.next().await;
            let id = response.watch_id;
            assert!(!response.canceled, "{response:?}");
            events.extend(response.events.into_iter().map(|event| (id, event)));
        }
        events
    }
}

/// A watcher of all keys that begin with these ASCII letters.
fn watch(prefix: &str) -> WatchCreateRequest {
    let mut end = prefix.as_bytes().to_vec();
    *end.last_mut().unwrap() += 1;
    WatchCreateRequest {
        key: prefix.to_owned().into(),
        range_end: end.into(),
        ..WatchCreateRequest::default()
    }
}

async fn put(kv: &mut KvClient<Channel>, key: &str, value: &str) -> i64 {
    let request = PutRequest {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        ..PutRequest::default()
    };
    let put = eventually("put", async || kv.put(request.clone()).await).await;
    put.into_inner().header.unwrap().revision
}

async fn delete(kv: &mut KvClient<Channel>, key: &str) {
    let request = DeleteRangeRequest {
        key: key.to_owned().into(),
        ..DeleteRangeRequest::default()
    };
    eventually("delete", async || kv.delete_range(request.clone()).await).await;
}

/// The events that each kind of watcher receives through a proxy with this namespace.
async fn collect_events(proxied: &ProxiedServer, namespace: &str) -> Vec<(i64, Vec<Event>)> {
    let mut kv = KvClient::new(channel(proxied.server.url()));
    let put = async |kv: &mut KvClient<Channel>, key: &str, value: &str| {
        put(kv, &format!("{namespace}{key}"), value).await
    };
    let first = put(&mut kv, "w/a", "1").await;
    put(&mut kv, "w/b", "1").await;
    put(&mut kv, "x", "1").await;

    let (mut stream, created) = Watch::open(&proxied.proxy.url, watch("w/")).await;
    assert!(
        created.created && !created.canceled && created.watch_id == 0,
        "{created:?}"
    );

    let from_first = WatchCreateRequest {
        start_revision: first,
        ..watch("w/")
    };
    let other_watchers = [
        from_first.clone(),
        WatchCreateRequest {
            prev_kv: true,
            ..from_first.clone()
        },
        WatchCreateRequest {
            filters: vec![FilterType::Noput as i32],
            ..from_first.clone()
        },
        WatchCreateRequest {
            filters: vec![FilterType::Nodelete as i32],
            prev_kv: true,
            ..from_first
        },
        WatchCreateRequest {
            key: "w/b".into(),
            ..WatchCreateRequest::default()
        },
    ];

    // Events of one watcher may arrive before the creation response of the next.
    let mut received = Vec::new();
    for (index, create) in other_watchers.into_iter().enumerate() {
        stream.send(RequestUnion::CreateRequest(create)).await;
        loop {
            let response = stream.next().await;
            if response.created {
                assert_eq!(response.watch_id, index as i64 + 1);
                break;
            }
            received.push(response);
        }
    }

    put(&mut kv, "w/a", "2").await;
    delete(&mut kv, &format!("{namespace}w/b")).await;
    put(&mut kv, "w/b", "3").await;

    // The number of events for each watcher, by its ID.
    let counts = [3, 5, 5, 1, 4, 2];
    let count = |received: &[WatchResponse]| -> usize {
        received.iter().map(|response| response.events.len()).sum()
    };
    while count(&received) < counts.iter().sum() {
        received.push(stream.next().await);
    }

    let mut by_watcher: Vec<(i64, Vec<Event>)> = (0..6).map(|id| (id, Vec::new())).collect();
    for response in received {
        let id = usize::try_from(response.watch_id).unwrap();
        by_watcher[id].1.extend(response.events);
    }
    let found: Vec<usize> = by_watcher.iter().map(|(_, events)| events.len()).collect();
    assert_eq!(found, counts);

    stream
        .send(RequestUnion::CancelRequest(WatchCancelRequest {
            watch_id: 3,
        }))
        .await;
    let canceled = stream.next().await;
    assert!(canceled.canceled && canceled.watch_id == 3, "{canceled:?}");
    by_watcher
}

#[tokio::test]
async fn watch_events_match_etcd_proxy() {
    for namespace in ["", "n/"] {
        let flag = format!("--namespace={namespace}");
        let pair = ProxiedServer::start_pair(&[&flag]);
        let cairn = collect_events(&pair[0], namespace).await;
        let etcd = collect_events(&pair[1], namespace).await;
        assert_eq!(cairn, etcd, "{namespace:?}");

        if !namespace.is_empty() {
            for arguments in [
                &["put", "k", "1"][..],
                &["get", "", "--from-key"],
                &["get", "k"],
                &["get", ""],
                &["put", "leased", "1", "--lease=1"],
                &["del", "k", "--prev-kv"],
            ] {
                compare(&pair, arguments);
            }
        }

        // A watch of a compacted revision is canceled.
        let [cairn, etcd] = {
            let mut received = Vec::new();
            for proxied in &pair {
                ok(proxied.etcdctl.run(&["compaction", "4"]));
                let old = WatchCreateRequest {
                    start_revision: 2,
                    ..watch("w/")
                };
                let (mut stream, created) = Watch::open(&proxied.proxy.url, old).await;
                assert!(created.created && !created.canceled, "{created:?}");
                let canceled = stream.next().await;
                received.push((
                    canceled.canceled,
                    canceled.compact_revision,
                    canceled.watch_id,
                ));
            }
            [received[0], received[1]]
        };
        assert_eq!(cairn, etcd);
        assert_eq!(cairn, (true, 4, 0));
    }
}

/// The value of one metric.
fn metric(port: u16, path: &str, name: &str) -> f64 {
    let (_, text) = page(port, path).unwrap();
    let line = text.lines().find_map(|line| line.strip_prefix(name));
    line.unwrap_or_else(|| panic!("{name} is missing"))
        .trim()
        .parse()
        .unwrap()
}

/// Many clients watch the same keys, and one does not read. The others receive all events, and the proxy opens only one
/// or two watches on the server. After the member restarts, all watchers resume.
#[tokio::test]
async fn coalesced_watchers_survive_member_restart() {
    const WATCHERS: usize = 300;
    const VALUE_BYTES: usize = 100_000;
    const PUTS: usize = 300;
    let mut proxied = ProxiedServer::start(Kind::Cairn, &[]);
    let server_port: u16 = proxied
        .server
        .url()
        .rsplit(':')
        .next()
        .unwrap()
        .parse()
        .unwrap();

    let mut streams = Vec::new();
    for _ in 0..WATCHERS {
        streams.push(Watch::open(&proxied.proxy.url, watch("w/")).await.0);
    }
    let (mut slow, _) = Watch::open(&proxied.proxy.url, watch("w/")).await;
    let coalesced = "etcd_grpc_proxy_watchers_coalescing_total";
    assert_eq!(
        metric(proxied.proxy.port, "/proxy/metrics", coalesced),
        WATCHERS as f64
    );
    assert_eq!(
        metric(server_port, "/metrics", "etcd_debugging_mvcc_watcher_total"),
        1.0
    );

    streams.truncate(3);
    let mut kv = KvClient::new(channel(proxied.server.url()));
    let value = "v".repeat(VALUE_BYTES);
    for n in 0..PUTS {
        put(&mut kv, &format!("w/{n}"), &value).await;
        for stream in &mut streams {
            assert_eq!(
                stream.events(1).await[0].1.kv.as_ref().unwrap().key,
                format!("w/{n}")
            );
        }
    }

    // Events that did not fit in the buffers are fetched again when the client resumes reading.
    let all = slow.events(PUTS).await;
    let keys = all
        .iter()
        .map(|(_, event)| event.kv.as_ref().unwrap().key.clone());
    assert!(keys.eq((0..PUTS).map(|n| format!("w/{n}"))));

    proxied.server.kill();
    proxied.server.restart();
    put(&mut kv, "w/back", "1").await;
    for stream in streams.iter_mut().chain([&mut slow]) {
        assert_eq!(
            stream.events(1).await[0].1.kv.as_ref().unwrap().key,
            "w/back"
        );
    }

    // A progress request, as Kubernetes sends it. A watcher that is behind gets no response, and retries.
    let revision = put(&mut kv, "elsewhere", "1").await;
    eventually("progress", async || {
        let progress = RequestUnion::ProgressRequest(WatchProgressRequest {});
        slow.send(progress).await;
        let received = timeout(Duration::from_secs(1), slow.next())
            .await
            .map_err(|_| "no answer".to_owned())?;
        let seen = received.header.unwrap().revision;
        if received.watch_id == -1 && received.events.is_empty() && seen >= revision {
            Ok(())
        } else {
            Err(format!("{received:?}"))
        }
    })
    .await;
}

/// The history that clients and watchers see through a proxy is valid for etcd, also while the member behind it is
/// killed and restarted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn histories_through_a_proxy_are_valid() {
    /// Operations between two kills, and after the last.
    const OPERATIONS: usize = 800;
    let mut proxied = ProxiedServer::start(Kind::Cairn, &["--experimental-serializable-ordering"]);
    let targets = Arc::new(Targets::default());
    targets.set_proxy("proxy", &proxied.proxy.url);
    let options = Options {
        watchers: 12,
        ..Options::default()
    };
    let load = Load::start(targets, options).await;

    for round in 1..=3 {
        while load.operations() < round * OPERATIONS {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        if round < 3 {
            proxied.server.kill();
            proxied.server.restart();
        }
    }
    println!("{:?}", load.finish().await);
}

/// Sends one renewal on a stream that stays open until its response, as clients do. Returns the TTL in the response.
async fn renew(url: &str, id: i64) -> i64 {
    let requests = tokio_stream::once(LeaseKeepAliveRequest { id }).chain(tokio_stream::pending());
    let mut responses = LeaseClient::new(channel(url))
        .lease_keep_alive(requests)
        .await
        .unwrap()
        .into_inner();
    let response = timeout(LIMIT, responses.message()).await.unwrap();
    response.unwrap().unwrap().ttl
}

/// Only a renewal that reaches the member raises the remaining TTL there.
#[tokio::test]
async fn leases_live_as_long_as_clients_renew_them() {
    const LEASE: i64 = 1;
    const TTL: i64 = 600;
    /// The member reports whole seconds, so the TTL must fall by more than one for a renewal to show.
    const FALLEN_TTL: i64 = TTL - 3;

    // A proxy that forwards only a lease's first renewal fails in the second round. etcd's proxy is not asked twice: it
    // does not answer a second stream within the timeout of a call.
    for (kind, rounds) in [(Kind::Cairn, 2), (Kind::Etcd, 1)] {
        let proxied = ProxiedServer::start(kind, &[]);
        let member = LeaseClient::new(channel(proxied.server.url()));
        let grant = LeaseGrantRequest {
            id: LEASE,
            ttl: TTL,
        };
        member.clone().lease_grant(grant).await.unwrap();
        let ttl_at_member = async || {
            let request = LeaseTimeToLiveRequest {
                id: LEASE,
                keys: false,
            };
            let response = member.clone().lease_time_to_live(request).await;
            response.unwrap().into_inner().ttl
        };

        for round in 1..=rounds {
            // On a busy machine the TTL may fall again before it is read, so the attempt is repeated.
            eventually(&format!("{kind:?}, round {round}"), async || {
                let before = ttl_at_member().await;
                if before > FALLEN_TTL {
                    return Err(format!("the TTL has not fallen: {before}"));
                }
                assert_eq!(renew(&proxied.proxy.url, LEASE).await, TTL, "{kind:?}");
                let after = ttl_at_member().await;
                (after > before)
                    .then_some(())
                    .ok_or_else(|| format!("the TTL did not rise: {before}, then {after}"))
            })
            .await;
        }
    }
}

#[tokio::test]
async fn renewals_are_answered_in_request_order() {
    let proxied = ProxiedServer::start(Kind::Cairn, &[]);
    let mut lease = LeaseClient::new(channel(&proxied.proxy.url));
    for id in 1..=3 {
        lease
            .lease_grant(LeaseGrantRequest { id, ttl: 600 })
            .await
            .unwrap();
    }

    let renewals = |client: i64| {
        let ids = (0..50).map(move |n| (client + n) % 4 + 1);
        tokio_stream::iter(ids.map(|id| LeaseKeepAliveRequest { id }))
    };
    let mut clients = Vec::new();
    for client in 0..10 {
        let mut lease = lease.clone();
        clients.push(tokio::spawn(async move {
            let mut responses = lease
                .lease_keep_alive(renewals(client))
                .await
                .unwrap()
                .into_inner();
            let mut received = Vec::new();
            while let Some(response) = responses.message().await.unwrap() {
                received.push((response.id, response.ttl));
            }
            received
        }));
    }

    for (client, received) in clients.into_iter().enumerate() {
        let received = timeout(LIMIT, received).await.unwrap().unwrap();
        // The fourth lease does not exist.
        let ttl = |id| if id == 4 { 0 } else { 600 };
        let requested = (0..50).map(|n| (client as i64 + n) % 4 + 1);
        assert_eq!(
            received,
            requested.map(|id| (id, ttl(id))).collect::<Vec<_>>()
        );
    }
}

/// Serializable reads are cached, but never shared with a user that lacks permission. A client always reads its own
/// writes.
#[tokio::test]
async fn cached_reads_see_own_writes() {
    let proxied = ProxiedServer::start(Kind::Cairn, &[]);
    let mut kv = KvClient::new(channel(&proxied.proxy.url));
    let read = RangeRequest {
        key: "k".into(),
        serializable: true,
        ..RangeRequest::default()
    };

    for n in 0..20 {
        put(&mut kv, "k", &n.to_string()).await;
        for _ in 0..5 {
            let found = kv.range(read.clone()).await.unwrap().into_inner();
            assert_eq!(found.kvs[0].value, n.to_string());
        }
    }

    assert!(
        metric(
            proxied.proxy.port,
            "/proxy/metrics",
            "etcd_grpc_proxy_cache_hits_total"
        ) > 0.0
    );

    // Writes that bypass the proxy become visible soon.
    let mut direct = KvClient::new(channel(proxied.server.url()));
    put(&mut direct, "k", "direct").await;
    eventually("the new value", async || {
        let found = kv.range(read.clone()).await.unwrap().into_inner();
        if found.kvs[0].value == "direct" {
            Ok(())
        } else {
            Err("an old value")
        }
    })
    .await;
}

#[test]
fn probes_and_metrics_match_etcd_proxy() {
    let mut pair = ProxiedServer::start_pair(&[]);
    for path in ["/health", "/proxy/health", "/none", "/"] {
        let [cairn, etcd] = pair
            .each_ref()
            .map(|proxied| page(proxied.proxy.port, path));
        assert_eq!(cairn, etcd, "{path}");
    }

    for proxied in &pair {
        metric(proxied.proxy.port, "/metrics", "etcd_server_has_leader");
        for name in [
            "cache_hits",
            "cache_keys",
            "cache_misses",
            "events_coalescing",
        ] {
            let name = format!("etcd_grpc_proxy_{name}_total");
            metric(proxied.proxy.port, "/proxy/metrics", &name);
        }
    }

    for proxied in &mut pair {
        proxied.server.kill();
        wait_for_page(proxied.proxy.port, "/health", 503, "\"health\":\"false\"");
        assert!(proxied.proxy.process.is_running());
    }
}

/// A proxy that registers itself is known to one of the other kind.
#[test]
fn registered_proxies_list_each_other() {
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start(Kind::Cairn, folder.path(), &[]);
    let flags = ["--resolver-prefix=proxies", "--resolver-ttl=5"];
    let start = |kind| Proxy::start(kind, folder.path(), server.url(), &flags);
    let proxies = [Kind::Cairn, Kind::Etcd].map(start);
    let addresses = proxies
        .each_ref()
        .map(|proxy| proxy.url.trim_start_matches("http://"));

    for proxy in &proxies {
        let etcdctl = Etcdctl::new(&tool("etcdctl"), &proxy.url);
        let began = std::time::Instant::now();
        loop {
            let list = ok(etcdctl.run(&["member", "list"]));
            if addresses.iter().all(|address| list.contains(address)) {
                break;
            }
            assert!(began.elapsed() < LIMIT, "{list}");
            std::thread::sleep(Duration::from_millis(100));
        }
    }
}

#[test]
fn tls_works_toward_clients_and_members() {
    let folder = tempfile::tempdir().unwrap();
    let files = folder.path();
    let ca = Authority::new("ca");
    let bundle = files.join("ca.crt");
    std::fs::write(&bundle, ca.pem()).unwrap();
    let key_files = ca.issue(files, "member", &Issue::default());
    let nameless = Issue {
        name: "",
        ..Issue::default()
    };
    let nameless = ca.issue(files, "nameless", &nameless);

    let flag = |name: &str, path: &Path| format!("--{name}={}", path.display());
    let member = Member::new(Kind::Cairn, "m").with_tls(vec![
        flag("cert-file", &key_files.certificate),
        flag("key-file", &key_files.key),
        flag("trusted-ca-file", &bundle),
        "--client-cert-auth".to_owned(),
        flag("peer-cert-file", &key_files.certificate),
        flag("peer-key-file", &key_files.key),
        flag("peer-trusted-ca-file", &bundle),
    ]);
    let mut server = member.launch(files, &[&member], "new");
    server.wait_ready();

    let serving = [
        flag("cert-file", &key_files.certificate),
        flag("key-file", &key_files.key),
        flag("cacert", &bundle),
    ];
    let calling = [
        flag("cert", &nameless.certificate),
        flag("key", &nameless.key),
    ];
    let all: Vec<&str> = serving.iter().chain(&calling).map(String::as_str).collect();

    for kind in [Kind::Cairn, Kind::Etcd] {
        let proxy = Proxy::start(kind, files, server.url(), &all);
        let url = proxy.url.replace("http", "https");
        let etcdctl = Etcdctl::new(&tool("etcdctl"), &url).with_ca(&bundle);
        ok(etcdctl.run(&["put", "k", "v"]));
        assert_eq!(ok(etcdctl.run(&["get", "k"])), "k\nv\n");
    }

    // A certificate with a common name would make all clients that user.
    let port = free_port();
    let listen = format!("--listen-addr=127.0.0.1:{port}");
    let named = [
        flag("cert", &key_files.certificate),
        flag("key", &key_files.key),
    ];
    let arguments = ["grpc-proxy", "start", &listen, &named[0], &named[1]];
    let [cairn, etcd] =
        [Kind::Cairn, Kind::Etcd].map(|kind| run_subcommand(&program(kind), &arguments));
    assert_eq!(cairn, etcd);
    assert!(
        cairn.2.contains("cert has non empty Common Name"),
        "{cairn:?}"
    );
}
