//! Listen addresses, and the limit that keeps client connections from using up all file descriptors.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpStream},
    process::Command,
};

use e2e::{
    Kind, Process, Server,
    client::{channel, get, put},
    free_port,
    process::page,
    program, tool,
};
use proto::etcdserverpb::{PutRequest, kv_client::KvClient};

/// The server's limit of open files. Clients may use 150 of them.
const MAX_OPEN_FILES: u64 = 400;
/// The number of puts with large values. They fill about sixty log segments.
const WRITES: usize = 200;
/// The number of connections that send no request. It exceeds the clients' share of `MAX_OPEN_FILES`.
const IDLE_CONNECTIONS: usize = 250;

#[test]
fn wildcard_listener_accepts_ipv4_and_ipv6() {
    let folder = tempfile::tempdir().unwrap();
    // For each wildcard listener, records whether it is reachable by IPv4 and by IPv6.
    let [etcd, cairn] = [Kind::Etcd, Kind::Cairn].map(|kind| {
        let ports = [free_port(), free_port()];
        let listen = format!(
            "--listen-client-urls=http://0.0.0.0:{},http://[::]:{}",
            ports[0], ports[1]
        );
        let data = folder.path().join(format!("{kind:?}"));
        std::fs::create_dir(&data).unwrap();
        let _server = Server::start(kind, &data, &[&listen]);
        let loopback = [
            IpAddr::from(Ipv4Addr::LOCALHOST),
            IpAddr::from(Ipv6Addr::LOCALHOST),
        ];
        ports.map(|port| loopback.map(|address| TcpStream::connect((address, port)).is_ok()))
    });
    assert_eq!(cairn, etcd);
    let [[ipv4_reaches_ipv4_wildcard, _], _] = cairn;
    assert!(ipv4_reaches_ipv4_wildcard, "not even at 127.0.0.1");
}

/// Only Cairn is tested: etcd accepts connections until it has no file descriptors left for its log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_clients_cannot_exhaust_file_descriptors() {
    let folder = tempfile::tempdir().unwrap();
    let port = free_port();
    let metrics_port = free_port();
    let url = format!("http://127.0.0.1:{port}");
    let flags = [
        format!("--data-dir={}", folder.path().join("data").display()),
        format!("--listen-client-urls={url}"),
        format!("--advertise-client-urls={url}"),
        format!("--listen-peer-urls=http://127.0.0.1:{}", free_port()),
        format!("--listen-metrics-urls=http://127.0.0.1:{metrics_port}"),
        // With small segments, the server often needs to open a new file.
        "--cairn-wal-segment-bytes=65536".to_owned(),
        // Delete old segments early, because each one stays open until then.
        "--snapshot-catchup-entries=10".to_owned(),
    ];

    // Use prlimit, because a limit on this process would also affect the other tests.
    let mut limited = Command::new("/usr/bin/prlimit");
    limited.arg(format!("--nofile={MAX_OPEN_FILES}:{MAX_OPEN_FILES}"));
    limited.arg(program(Kind::Cairn));
    let mut server = Process::spawn(limited, &folder.path().join("log"), &flags, &[]);
    server.wait_for("ready to serve client requests");

    // One client connects before the idle ones, and must be able to keep writing.
    let mut kv = KvClient::new(channel(&url));
    kv.put(large_put()).await.unwrap();
    let idle: Vec<TcpStream> = (0..IDLE_CONNECTIONS)
        .map(|_| TcpStream::connect(("127.0.0.1", port)).unwrap())
        .collect();
    // Each new log segment flushes the engine to new files, for which the server needs spare file descriptors.
    for _ in 0..WRITES {
        kv.put(large_put()).await.unwrap();
    }

    // The probes still work, and new clients are served once the idle ones have left.
    let (ready_status, _) = page(metrics_port, "/readyz").unwrap();
    assert_eq!(ready_status, 200);
    drop(idle);
    put(&url, "later", "1").await;
    assert!(get(&url, "later", false).await.is_some());
}

fn large_put() -> PutRequest {
    PutRequest {
        key: "long".into(),
        value: vec![b'v'; 20_000].into(),
        ..PutRequest::default()
    }
}

/// Members on one machine can connect over unix sockets. etcd's sockets have names of the form `host:port` in the
/// working directory. Between Cairn members, a socket may have any path.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peers_connect_over_unix_sockets() {
    let folder = tempfile::tempdir().unwrap();
    let absolute_paths =
        ["a", "b"].map(|name| format!("unix://{}/{name}.sock", folder.path().display()));
    let host_port_names = ["unix://a:2380", "unix://b:2380"].map(str::to_owned);
    for (kinds, sockets) in [
        ([Kind::Etcd, Kind::Etcd], &host_port_names),
        ([Kind::Cairn, Kind::Etcd], &host_port_names),
        ([Kind::Cairn, Kind::Cairn], &absolute_paths),
    ] {
        let working_folder = folder.path().join(format!("{kinds:?}"));
        std::fs::create_dir(&working_folder).unwrap();
        let cluster = format!("--initial-cluster=a={},b={}", sockets[0], sockets[1]);
        let client_urls = [free_port(), free_port()].map(|port| format!("http://127.0.0.1:{port}"));

        let mut members = [0, 1].map(|index| {
            let name = ["a", "b"][index];
            let socket = &sockets[index];
            let client = &client_urls[index];
            let flags = [
                format!("--name={name}"),
                format!("--data-dir={name}"),
                format!("--listen-client-urls={client}"),
                format!("--advertise-client-urls={client}"),
                format!("--listen-peer-urls={socket}"),
                format!("--initial-advertise-peer-urls={socket}"),
                cluster.clone(),
            ];
            let mut command = Command::new(program(kinds[index]));
            command.current_dir(&working_folder);
            Process::spawn(
                command,
                &working_folder.join(format!("{name}.log")),
                &flags,
                &[],
            )
        });

        for member in &mut members {
            member.wait_for("ready to serve client requests");
        }
        put(&client_urls[0], "k", "v").await;
        assert!(
            get(&client_urls[1], "k", false).await.is_some(),
            "{kinds:?}"
        );
    }
}

/// Starts two members with link-local addresses, which need an interface name, and writes a key. The script runs in its
/// own network and PID namespaces, so the members exit with it. `member` takes the program, the name, the client port,
/// the peer listen URL and the advertised peer port.
const LINK_LOCAL_SCRIPT: &str = r#"
ip link set lo up && ip -6 addr add fe80::1/64 dev lo || exit 3
host='[fe80::1%25lo]'
member() {
  "$1" --name="$2" --data-dir="$2" --listen-client-urls="http://127.0.0.1:$3" \
    --advertise-client-urls="http://$host:$3" --listen-peer-urls="$4" --initial-advertise-peer-urls="http://$host:$5" \
    --initial-cluster="a=http://$host:2380,b=http://$host:2390" >"$2.log" 2>&1 &
}
member "$CAIRN" a 2379 "http://$host:2380" 2380
member "$OTHER" b 2389 'http://[::]:2390' 2390
for _ in $(seq 300); do
  "$ETCDCTL" --endpoints=http://127.0.0.1:2389 --command-timeout=1s put k v && exit 0
  sleep 0.1
done
cat a.log b.log
exit 1
"#;

#[test]
fn peers_connect_over_ipv6_link_local() {
    for second_kind in [Kind::Cairn, Kind::Etcd] {
        let folder = tempfile::tempdir().unwrap();
        let output = Command::new("unshare")
            .args([
                "--net",
                "--pid",
                "--fork",
                "--kill-child",
                "sh",
                "-c",
                LINK_LOCAL_SCRIPT,
            ])
            .current_dir(folder.path())
            .env("CAIRN", program(Kind::Cairn))
            .env("OTHER", program(second_kind))
            .env("ETCDCTL", tool("etcdctl"))
            .output()
            .unwrap();
        let printed = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success(), "{second_kind:?}: {printed}");
    }
}
