//! `cairn grpc-proxy start` compared with etcd's proxy. Both proxy to servers of the same kind, get the same requests,
//! and must return the same responses.

mod leasing;

use std::{path::Path, process::Command, sync::Arc, time::Duration};

use e2e::{
    Authority, CertificateSpec, Etcdctl, Kind, Member, Process, Server,
    client::{LIMIT, channel, eventually},
    etcdctl::{Outcome, assert_success},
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
    // Each command line ends the program. Cairn must exit with etcd's code and print etcd's text.
    for arguments in [
        &["nonsense"][..],
        &[],
        &["--nonsense"],
        &["start", "--help"],
        &["start", "--nonsense"],
        // The truncated address is invalid on purpose.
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
        // The resolver needs a prefix, a positive TTL and an advertised URL together.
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

/// Only Cairn is tested: with such an endpoint, etcd's proxy calls itself until it runs out of memory.
#[test]
fn own_address_as_endpoint_is_refused() {
    for (listen_host, endpoint_host) in
        [("0.0.0.0", "127.0.0.1"), ("127.0.0.1", "http://localhost")]
    {
        let port = free_port();
        let listen_flag = format!("--listen-addr={listen_host}:{port}");
        let endpoints_flag = format!("--endpoints=127.0.0.1:1,{endpoint_host}:{port}");
        let arguments = ["grpc-proxy", "start", &listen_flag, &endpoints_flag];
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
    // Both pages are fetched from the endpoint, so they run into the loop too.
    let http_status = |path: &str| page(ports[0], path).map(|(status, _)| status).unwrap();
    assert_eq!(http_status("/metrics"), 500);
    assert_eq!(http_status("/health"), 503);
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
    /// Starts a Cairn server, and a proxy of the given kind with `extra_flags`.
    fn start(proxy_kind: Kind, extra_flags: &[&str]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let server = Server::start(Kind::Cairn, folder.path(), &["--bcrypt-cost=4"]);
        let proxy = Proxy::start(proxy_kind, folder.path(), server.url(), extra_flags);
        Self {
            etcdctl: Etcdctl::new(&tool("etcdctl"), &proxy.url),
            folder,
            server,
            proxy,
        }
    }

    /// Starts two servers: the first behind Cairn's proxy, the second behind etcd's.
    fn start_pair(extra_flags: &[&str]) -> [Self; 2] {
        [Kind::Cairn, Kind::Etcd].map(|kind| Self::start(kind, extra_flags))
    }

    fn run_masked(&self, arguments: &[&str]) -> Outcome {
        self.masked(&self.etcdctl.run(arguments))
    }

    /// Replaces the parts of the output that vary from run to run, such as the proxy's address, with placeholders.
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

/// Runs an etcdctl command through both proxies, checks that the outcomes are equal, and returns the outcome.
fn compare(cairn_and_etcd: &[ProxiedServer; 2], arguments: &[&str]) -> Outcome {
    let [cairn, etcd] = cairn_and_etcd
        .each_ref()
        .map(|proxied| proxied.run_masked(arguments));
    assert_eq!(cairn, etcd, "{arguments:?}: cairn left, etcd right");
    cairn
}

/// Runs a transaction through both proxies, and checks that the outcomes are equal. etcdctl reads it from its input.
fn compare_txn(cairn_and_etcd: &[ProxiedServer; 2]) {
    // Empty lines separate the comparisons, the requests for success, and the requests for failure.
    let txn = "value(\"b\") = \"1\"\n\nput b 2\n\nput b 3\nget b\n\n";
    let [cairn, etcd] = cairn_and_etcd
        .each_ref()
        .map(|proxied| proxied.masked(&proxied.etcdctl.run_with_input(&["txn"], txn)));
    assert_eq!(cairn, etcd);
}

#[test]
fn etcdctl_output_matches_etcd_proxy() {
    let cairn_and_etcd = ProxiedServer::start_pair(&[]);
    // The commands run in order through both proxies. Some fail on purpose, and the errors must match too.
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
        // Lease 1234 does not exist.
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
        // Authentication: user "u" may access only the key "k".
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
        compare(&cairn_and_etcd, arguments);
    }
    compare_txn(&cairn_and_etcd);

    // A denied watch gets the same error as from a member.
    let direct_and_proxied = [cairn_and_etcd[0].server.url(), &cairn_and_etcd[0].proxy.url]
        .map(|url| Etcdctl::new(&tool("etcdctl"), url));
    let [from_member, from_proxy] = direct_and_proxied.map(|etcdctl| {
        assert_success(etcdctl.run(&["--user=root:pw", "auth", "enable"]));
        let denied = etcdctl.run(&["--user=u:pw", "watch", "l"]);
        assert_success(etcdctl.run(&["--user=root:pw", "auth", "disable"]));
        denied
    });
    assert_eq!(from_member, from_proxy);
    assert!(
        from_member.errors.contains("permission denied"),
        "{from_member:?}"
    );

    // A snapshot can be streamed through either proxy.
    for proxied in &cairn_and_etcd {
        let snapshot = proxied.folder.path().join("snapshot");
        assert_success(
            proxied
                .etcdctl
                .run(&["snapshot", "save", snapshot.to_str().unwrap()]),
        );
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
    /// Opens a stream and creates its first watcher at once, because etcd's headers arrive only after a first request.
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

    /// Receives at least `count` events, and returns each with its watch ID.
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

/// A request to watch all keys with this prefix, which must be ASCII.
fn watch_prefix(prefix: &str) -> WatchCreateRequest {
    let mut end = prefix.as_bytes().to_vec();
    *end.last_mut().unwrap() += 1;
    WatchCreateRequest {
        key: prefix.to_owned().into(),
        range_end: end.into(),
        ..WatchCreateRequest::default()
    }
}

/// Writes a key, with retries, and returns the revision.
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

/// Creates six kinds of watchers through a proxy with this namespace. Returns each watch ID with the events it
/// received.
async fn collect_events(proxied: &ProxiedServer, namespace: &str) -> Vec<(i64, Vec<Event>)> {
    let mut kv = KvClient::new(channel(proxied.server.url()));
    let put_in_namespace = async |kv: &mut KvClient<Channel>, key: &str, value: &str| {
        put(kv, &format!("{namespace}{key}"), value).await
    };
    // These writes precede all watchers. They go directly to the server, so their keys include the namespace.
    let first_revision = put_in_namespace(&mut kv, "w/a", "1").await;
    put_in_namespace(&mut kv, "w/b", "1").await;
    put_in_namespace(&mut kv, "x", "1").await;

    // Watcher 0 starts at the current revision. Watchers 1 to 4 start in the past, and watcher 5 watches one key.
    let (mut stream, created) = Watch::open(&proxied.proxy.url, watch_prefix("w/")).await;
    assert!(
        created.created && !created.canceled && created.watch_id == 0,
        "{created:?}"
    );

    let from_first_revision = WatchCreateRequest {
        start_revision: first_revision,
        ..watch_prefix("w/")
    };
    let other_watchers = [
        from_first_revision.clone(),
        WatchCreateRequest {
            prev_kv: true,
            ..from_first_revision.clone()
        },
        WatchCreateRequest {
            filters: vec![FilterType::Noput as i32],
            ..from_first_revision.clone()
        },
        WatchCreateRequest {
            filters: vec![FilterType::Nodelete as i32],
            prev_kv: true,
            ..from_first_revision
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

    put_in_namespace(&mut kv, "w/a", "2").await;
    // Unlike the closure `put_in_namespace`, `delete` does not add the namespace.
    delete(&mut kv, &format!("{namespace}w/b")).await;
    put_in_namespace(&mut kv, "w/b", "3").await;

    // Under "w/" there were two puts before the watchers were created, then two puts and a delete. By watch ID, the
    // watchers see: only new events, all, all with prev_kv, only deletes, only puts, and only new ones of "w/b".
    let expected_counts = [3, 5, 5, 1, 4, 2];
    let count_events = |received: &[WatchResponse]| -> usize {
        received.iter().map(|response| response.events.len()).sum()
    };
    while count_events(&received) < expected_counts.iter().sum() {
        received.push(stream.next().await);
    }

    let mut by_watcher: Vec<(i64, Vec<Event>)> = (0..6).map(|id| (id, Vec::new())).collect();
    for response in received {
        let id = usize::try_from(response.watch_id).unwrap();
        by_watcher[id].1.extend(response.events);
    }
    let counts: Vec<usize> = by_watcher.iter().map(|(_, events)| events.len()).collect();
    assert_eq!(counts, expected_counts);

    // A cancellation is confirmed with the same watch ID.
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
        let cairn_and_etcd = ProxiedServer::start_pair(&[&flag]);
        let cairn = collect_events(&cairn_and_etcd[0], namespace).await;
        let etcd = collect_events(&cairn_and_etcd[1], namespace).await;
        assert_eq!(cairn, etcd, "{namespace:?}");

        // The namespace applies to reads, writes and deletes too.
        if !namespace.is_empty() {
            for arguments in [
                &["put", "k", "1"][..],
                &["get", "", "--from-key"],
                &["get", "k"],
                &["get", ""],
                &["put", "leased", "1", "--lease=1"],
                &["del", "k", "--prev-kv"],
            ] {
                compare(&cairn_and_etcd, arguments);
            }
        }

        // A watch of a compacted revision is canceled.
        let [cairn, etcd] = {
            let mut received = Vec::new();
            for proxied in &cairn_and_etcd {
                assert_success(proxied.etcdctl.run(&["compaction", "4"]));
                let from_compacted = WatchCreateRequest {
                    start_revision: 2,
                    ..watch_prefix("w/")
                };
                let (mut stream, created) = Watch::open(&proxied.proxy.url, from_compacted).await;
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
        // (canceled, compact revision, watch ID)
        assert_eq!(cairn, (true, 4, 0));
    }
}

/// Reads one metric from the page at `path`, and panics if it is missing.
fn metric(port: u16, path: &str, name: &str) -> f64 {
    let (_, text) = page(port, path).unwrap();
    let line = text.lines().find_map(|line| line.strip_prefix(name));
    line.unwrap_or_else(|| panic!("{name} is missing"))
        .trim()
        .parse()
        .unwrap()
}

/// Many clients watch the same keys through a shared watch on the server, and one client does not read. The others
/// must receive all events. After the member restarts, all watchers resume.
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

    // All watchers share one watch on the server. `slow_stream` will not read until all puts are done.
    let mut streams = Vec::new();
    for _ in 0..WATCHERS {
        streams.push(Watch::open(&proxied.proxy.url, watch_prefix("w/")).await.0);
    }
    let (mut slow_stream, _) = Watch::open(&proxied.proxy.url, watch_prefix("w/")).await;
    let coalesced_metric = "etcd_grpc_proxy_watchers_coalescing_total";
    assert_eq!(
        metric(proxied.proxy.port, "/proxy/metrics", coalesced_metric),
        WATCHERS as f64
    );
    assert_eq!(
        metric(server_port, "/metrics", "etcd_debugging_mvcc_watcher_total"),
        1.0
    );

    // Keep three of the reading clients. They must get each event promptly, although `slow_stream` does not read.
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
    let slow_events = slow_stream.events(PUTS).await;
    let keys = slow_events
        .iter()
        .map(|(_, event)| event.kv.as_ref().unwrap().key.clone());
    assert!(keys.eq((0..PUTS).map(|n| format!("w/{n}"))));

    // Every watcher resumes after the member restarts.
    proxied.server.kill();
    proxied.server.restart();
    put(&mut kv, "w/back", "1").await;
    for stream in streams.iter_mut().chain([&mut slow_stream]) {
        assert_eq!(
            stream.events(1).await[0].1.kv.as_ref().unwrap().key,
            "w/back"
        );
    }

    // Request progress, as Kubernetes does. A watcher that is behind gets no response, so the request is repeated.
    let revision = put(&mut kv, "elsewhere", "1").await;
    eventually("progress", async || {
        let progress = RequestUnion::ProgressRequest(WatchProgressRequest {});
        slow_stream.send(progress).await;
        let received = timeout(Duration::from_secs(1), slow_stream.next())
            .await
            .map_err(|_| "no answer".to_owned())?;
        let progress_revision = received.header.unwrap().revision;
        // The watch ID -1 marks a response for the whole stream.
        if received.watch_id == -1 && received.events.is_empty() && progress_revision >= revision {
            Ok(())
        } else {
            Err(format!("{received:?}"))
        }
    })
    .await;
}

/// The history that clients and watchers see through a proxy meets etcd's guarantees, also while the member behind
/// the proxy is killed and restarted.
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

/// Checks that renewals reach the member: the lease's remaining TTL must rise there, not only in the proxy's response.
#[tokio::test]
async fn leases_live_as_long_as_clients_renew_them() {
    const LEASE: i64 = 1;
    const TTL: i64 = 600;
    /// The member reports whole seconds, so the TTL must fall by more than one for a renewal to show.
    const RENEWAL_THRESHOLD_TTL: i64 = TTL - 3;

    // The second round would catch a proxy that forwards only a lease's first renewal. etcd's proxy gets one round,
    // because it does not answer a second stream in time.
    for (kind, rounds) in [(Kind::Cairn, 2), (Kind::Etcd, 1)] {
        let proxied = ProxiedServer::start(kind, &[]);
        let member_leases = LeaseClient::new(channel(proxied.server.url()));
        let grant = LeaseGrantRequest {
            id: LEASE,
            ttl: TTL,
        };
        member_leases.clone().lease_grant(grant).await.unwrap();
        let ttl_at_member = async || {
            let request = LeaseTimeToLiveRequest {
                id: LEASE,
                keys: false,
            };
            let response = member_leases.clone().lease_time_to_live(request).await;
            response.unwrap().into_inner().ttl
        };

        for round in 1..=rounds {
            // On a busy machine the TTL may fall again before it is read, so the attempt is repeated.
            eventually(&format!("{kind:?}, round {round}"), async || {
                let before = ttl_at_member().await;
                if before > RENEWAL_THRESHOLD_TTL {
                    return Err(format!("the TTL has not fallen: {before}"));
                }
                assert_eq!(renew(&proxied.proxy.url, LEASE).await, TTL, "{kind:?}");
                let after = ttl_at_member().await;
                if after > before {
                    Ok(())
                } else {
                    Err(format!("the TTL did not rise: {before}, then {after}"))
                }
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

    // Ten clients each send 50 renewals on one stream. They cycle through leases 1 to 4, each from another start.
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

    for (client, task) in clients.into_iter().enumerate() {
        let received = timeout(LIMIT, task).await.unwrap().unwrap();
        // Lease 4 was never granted, so its renewals return a TTL of 0.
        let ttl = |id| if id == 4 { 0 } else { 600 };
        let requested = (0..50).map(|n| (client as i64 + n) % 4 + 1);
        assert_eq!(
            received,
            requested.map(|id| (id, ttl(id))).collect::<Vec<_>>()
        );
    }
}

/// Serializable reads are cached, but a client always reads its own writes.
#[tokio::test]
async fn cached_reads_see_own_writes() {
    let proxied = ProxiedServer::start(Kind::Cairn, &[]);
    let mut kv = KvClient::new(channel(&proxied.proxy.url));
    let read = RangeRequest {
        key: "k".into(),
        serializable: true,
        ..RangeRequest::default()
    };

    // Each put through the proxy must invalidate the cache. The repeated reads then hit it.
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

    // A write that bypasses the proxy cannot invalidate the cache, but must become visible eventually.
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
    let mut cairn_and_etcd = ProxiedServer::start_pair(&[]);
    for path in ["/health", "/proxy/health", "/none", "/"] {
        let [cairn, etcd] = cairn_and_etcd
            .each_ref()
            .map(|proxied| page(proxied.proxy.port, path));
        assert_eq!(cairn, etcd, "{path}");
    }

    // Both proxies export these metrics: `metric` panics if one is missing.
    for proxied in &cairn_and_etcd {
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

    // Without its member, a proxy reports that it is unhealthy, but keeps running.
    for proxied in &mut cairn_and_etcd {
        proxied.server.kill();
        wait_for_page(proxied.proxy.port, "/health", 503, "\"health\":\"false\"");
        assert!(proxied.proxy.process.is_running());
    }
}

/// Cairn's and etcd's proxies register under one prefix. The member list of each must then contain both.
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
            let list = assert_success(etcdctl.run(&["member", "list"]));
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
    let folder_path = folder.path();
    let ca = Authority::new("ca");
    let bundle = folder_path.join("ca.crt");
    std::fs::write(&bundle, ca.pem()).unwrap();
    let member_certificate = ca.issue(folder_path, "member", &CertificateSpec::default());
    let nameless_spec = CertificateSpec {
        name: "",
        ..CertificateSpec::default()
    };
    let nameless_certificate = ca.issue(folder_path, "nameless", &nameless_spec);

    let flag = |name: &str, path: &Path| format!("--{name}={}", path.display());
    let member = Member::new(Kind::Cairn, "m").with_tls(vec![
        flag("cert-file", &member_certificate.certificate),
        flag("key-file", &member_certificate.key),
        flag("trusted-ca-file", &bundle),
        "--client-cert-auth".to_owned(),
        flag("peer-cert-file", &member_certificate.certificate),
        flag("peer-key-file", &member_certificate.key),
        flag("peer-trusted-ca-file", &bundle),
    ]);
    let mut server = member.launch(folder_path, &[&member], "new");
    server.wait_ready();

    // The proxy serves TLS with the member's certificate, and calls the member with one that has no common name.
    let serving_flags = [
        flag("cert-file", &member_certificate.certificate),
        flag("key-file", &member_certificate.key),
        flag("cacert", &bundle),
    ];
    let client_flags = [
        flag("cert", &nameless_certificate.certificate),
        flag("key", &nameless_certificate.key),
    ];
    let proxy_flags: Vec<&str> = serving_flags
        .iter()
        .chain(&client_flags)
        .map(String::as_str)
        .collect();

    for kind in [Kind::Cairn, Kind::Etcd] {
        let proxy = Proxy::start(kind, folder_path, server.url(), &proxy_flags);
        let url = proxy.url.replace("http", "https");
        let etcdctl = Etcdctl::new(&tool("etcdctl"), &url).with_ca(&bundle);
        assert_success(etcdctl.run(&["put", "k", "v"]));
        assert_eq!(assert_success(etcdctl.run(&["get", "k"])), "k\nv\n");
    }

    // The proxy refuses a client certificate with a common name, which would give all its clients that user's rights.
    let port = free_port();
    let listen = format!("--listen-addr=127.0.0.1:{port}");
    let common_name_flags = [
        flag("cert", &member_certificate.certificate),
        flag("key", &member_certificate.key),
    ];
    let arguments = [
        "grpc-proxy",
        "start",
        &listen,
        &common_name_flags[0],
        &common_name_flags[1],
    ];
    let [cairn, etcd] =
        [Kind::Cairn, Kind::Etcd].map(|kind| run_subcommand(&program(kind), &arguments));
    assert_eq!(cairn, etcd);
    let (_, _, stderr) = &cairn;
    assert!(
        stderr.contains("cert has non empty Common Name"),
        "{cairn:?}"
    );
}
