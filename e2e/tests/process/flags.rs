//! Flags for the process and its connections, compared with etcd.

use std::{
    collections::BTreeMap, fs, os::unix::net::UnixDatagram, path::Path, process::Command, sync::Arc,
};

use e2e::{
    Authority, Issue, KeyFiles, Kind, Member, Process, Server,
    client::{LIMIT, channel, eventually},
    etcd_file, free_port,
    process::page,
    program, tool,
};
use parking_lot::Mutex;
use proto::etcdserverpb::{MemberAddRequest, MemberListRequest, cluster_client::ClusterClient};
use tls::{Options, Tls, Version};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};
use tokio_rustls::{TlsConnector, rustls::pki_types::ServerName};

/// Kilobytes of a process that are locked in memory.
fn locked_kib(server: &Server) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", server.pid())).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmLck:"));
    line.unwrap()
        .trim()
        .trim_end_matches(" kB")
        .parse()
        .unwrap()
}

#[test]
fn memory_mlock_locks_memory() {
    let folder = tempfile::tempdir().unwrap();
    let start = |kind, name: &str, flags: &[&str]| {
        let folder = folder.path().join(name);
        fs::create_dir(&folder).unwrap();
        Server::start(kind, &folder, flags)
    };

    for kind in [Kind::Cairn, Kind::Etcd] {
        let name = format!("{kind:?}");
        assert_eq!(locked_kib(&start(kind, &format!("{name}-plain"), &[])), 0);
        assert!(locked_kib(&start(kind, &name, &["--memory-mlock"])) > 0);
    }

    // Without the privilege, the server does not start and says what to do.
    let data = folder.path().join("refused");
    let output = Command::new("setpriv")
        .args(["--inh-caps=-ipc_lock", "--bounding-set=-ipc_lock"])
        .args(["prlimit", "--memlock=65536:65536"])
        .arg(program(Kind::Cairn))
        .arg(format!("--data-dir={}", data.display()))
        .arg("--memory-mlock")
        .env("PATH", "/usr/bin:/bin:/usr/sbin:/sbin")
        .output()
        .unwrap();
    let printed = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(1), "{printed}");
    assert!(printed.contains("ulimit -l"), "{printed}");
    assert!(!data.exists());
}

/// The flags determine the cluster ID and the maximum number of learners, as in etcd.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_token_and_max_learners_match_etcd() {
    let folder = tempfile::tempdir().unwrap();
    let flags = ["--initial-cluster-token=another", "--max-learners=2"];
    let mut outcomes = Vec::new();
    for kind in [Kind::Cairn, Kind::Etcd] {
        let kind_folder = folder.path().join(format!("{kind:?}"));
        fs::create_dir(&kind_folder).unwrap();
        let server = Server::start(kind, &kind_folder, &flags);
        let mut cluster = ClusterClient::new(channel(server.url()));

        let mut results = Vec::new();
        for port in 11..14 {
            let add = MemberAddRequest {
                peer_ur_ls: vec![format!("http://127.0.0.1:{port}")],
                is_learner: true,
            };
            let added = cluster.member_add(add).await;
            results.push(match added {
                Ok(added) => added.into_inner().header.unwrap().cluster_id.to_string(),
                Err(status) => format!("{:?} {}", status.code(), status.message()),
            });
        }
        outcomes.push(results);
    }

    assert_eq!(outcomes[0], outcomes[1]);
    assert_eq!(outcomes[0][0], outcomes[0][1]);
    assert!(outcomes[0][2].contains("too many learner"), "{outcomes:?}");
}

/// Whether a server accepts a client that supports only this TLS version.
async fn accepts_tls_version(port: u16, ca: &Path, version: Version) -> bool {
    let options = Options {
        trusted_ca: Some(ca.to_owned()),
        min_version: version,
        max_version: Some(version),
        ..Options::default()
    };
    let config = Tls::load("test", options).unwrap().client_config().unwrap();
    let stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let name = ServerName::try_from("127.0.0.1").unwrap();
    TlsConnector::from(config)
        .connect(name, stream)
        .await
        .is_ok()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tls_version_flags_limit_handshakes() {
    let folder = tempfile::tempdir().unwrap();
    let ca = Authority::new("ca");
    let bundle = folder.path().join("ca.pem");
    fs::write(&bundle, ca.pem()).unwrap();
    let key_files = ca.issue(folder.path(), "server", &Issue::default());
    let pair = [
        format!("--cert-file={}", key_files.certificate.display()),
        format!("--key-file={}", key_files.key.display()),
    ];

    for kind in [Kind::Cairn, Kind::Etcd] {
        // Each flag with whether TLS 1.2 and TLS 1.3 are accepted.
        for (index, (flag, expected)) in [
            ("--tls-min-version=TLS1.2", [true, true]),
            ("--tls-min-version=TLS1.3", [false, true]),
            ("--tls-max-version=TLS1.2", [true, false]),
        ]
        .into_iter()
        .enumerate()
        {
            let flags = [&pair[..], &[flag.to_owned()]].concat();
            let port = free_port();
            let url = format!("https://127.0.0.1:{port}");
            let flags = [
                flags,
                vec![
                    format!("--listen-client-urls={url}"),
                    format!("--advertise-client-urls={url}"),
                ],
            ]
            .concat();
            let flags: Vec<&str> = flags.iter().map(String::as_str).collect();

            let kind_folder = folder.path().join(format!("{kind:?}-{index}"));
            fs::create_dir(&kind_folder).unwrap();
            let _server = Server::start(kind, &kind_folder, &flags);
            let accepted = [
                accepts_tls_version(port, &bundle, Version::Tls12).await,
                accepts_tls_version(port, &bundle, Version::Tls13).await,
            ];
            assert_eq!(accepted, expected, "{kind:?} {flag}");
        }
    }
}

/// Two processes can share a port if both set the flag, as in etcd.
#[test]
fn reuse_port_lets_servers_share_port() {
    let folder = tempfile::tempdir().unwrap();
    for kind in [Kind::Cairn, Kind::Etcd] {
        let url = format!("http://127.0.0.1:{}", free_port());
        let listen = format!("--listen-client-urls={url}");
        let advertise = format!("--advertise-client-urls={url}");
        let launch = |name: &str, extra_flags: &[&str]| {
            let kind_folder = folder.path().join(format!("{kind:?}-{name}"));
            fs::create_dir(&kind_folder).unwrap();
            let flags = [&[listen.as_str(), advertise.as_str()], extra_flags].concat();
            Server::launch_single(
                kind,
                &kind_folder.join("data"),
                kind_folder.join("log"),
                &flags,
            )
        };

        let shared = ["--socket-reuse-port=true"];
        let mut first = launch("first", &shared);
        first.wait_ready();
        launch("second", &shared).wait_ready();

        let mut third = launch("third", &[]);
        let began = std::time::Instant::now();
        let status = loop {
            match third.ended() {
                Some(status) => break status,
                None if began.elapsed() > LIMIT => panic!("{kind:?}: {}", third.log()),
                None => std::thread::sleep(std::time::Duration::from_millis(20)),
            }
        };
        assert_eq!(status.code(), Some(1), "{kind:?}: {}", third.log());
    }
}

/// The number of requests that a fake member received, by path.
type RequestCounts = Arc<Mutex<BTreeMap<String, usize>>>;

/// A fake member that accepts streams and sends nothing on them.
async fn silent_member() -> (String, RequestCounts) {
    let listener = TcpListener::bind(("127.0.0.1", free_port())).await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let counts = RequestCounts::default();
    let shared_counts = Arc::clone(&counts);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve_silent_stream(stream, Arc::clone(&shared_counts)));
        }
    });
    (url, counts)
}

async fn serve_silent_stream(mut stream: TcpStream, counts: RequestCounts) {
    let mut head = Vec::new();
    let mut chunk = [0; 4096];
    while !head.windows(4).any(|end| end == b"\r\n\r\n") {
        match stream.read(&mut chunk).await {
            Ok(n) if n > 0 => head.extend(&chunk[..n]),
            _ => return,
        }
    }

    let head = String::from_utf8_lossy(&head).into_owned();
    let path = head.split(' ').nth(1).unwrap_or_default().to_owned();
    if !path.starts_with("/raft/stream/") {
        let not_found = b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";
        let _ = stream.write_all(not_found).await;
        return;
    }

    *counts.lock().entry(path).or_default() += 1;
    let opened = b"HTTP/1.1 200 OK\r\nX-Server-Version: 3.7.3\r\nX-Min-Cluster-Version: 3.0.0\r\n\
                   Transfer-Encoding: chunked\r\n\r\n";
    let _ = stream.write_all(opened).await;
    // Read until the peer closes the connection.
    while let Ok(1..) = stream.read(&mut chunk).await {}
}

/// etcd logs the same message for a timeout below 5 s, but never closes a silent stream: the timeout is set on a dialer
/// that its streams do not use.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn silent_peer_stream_is_reopened_after_read_timeout() {
    let folder = tempfile::tempdir().unwrap();
    let start = |kind, name: &str, timeout: &str| {
        let kind_folder = folder.path().join(name);
        fs::create_dir(&kind_folder).unwrap();
        let flag = format!("--raft-read-timeout={timeout}");
        Server::start(kind, &kind_folder, &[&flag])
    };
    let etcd = start(Kind::Etcd, "etcd", "1s");

    let mut members = Vec::new();
    for (name, timeout, min_opens) in [("short", "1s", 3), ("long", "1h", 1)] {
        let server = start(Kind::Cairn, name, timeout);
        let (url, counts) = silent_member().await;
        let add = MemberAddRequest {
            peer_ur_ls: vec![url],
            is_learner: true,
        };
        let mut cluster = ClusterClient::new(channel(server.url()));
        cluster.member_add(add).await.unwrap();
        members.push((server, counts, min_opens));
    }

    for (_, counts, min_opens) in &members {
        eventually("streams", async || {
            let counts = counts.lock().clone();
            let is_enough = counts.len() == 2 && counts.values().all(|times| times >= min_opens);
            is_enough.then_some(()).ok_or(counts)
        })
        .await;
    }

    let (_, long, _) = &members[1];
    let long = long.lock().clone();
    assert!(long.values().all(|times| *times == 1), "{long:?}");
    for server in [&etcd, &members[0].0] {
        let warning = "raft-read-timeout increased to minimum value: 5s";
        assert!(server.log().contains(warning));
    }
}

/// Sends requests for the member list to a peer port and reads no response. Returns when the member closes the
/// connection.
async fn request_without_reading(kind: Kind, folder: &Path, timeout: &str) {
    let kind_folder = folder.join(format!("{kind:?}-{timeout}"));
    fs::create_dir(&kind_folder).unwrap();
    let port = free_port();
    let flags = [
        format!("--listen-peer-urls=http://127.0.0.1:{port}"),
        format!("--raft-write-timeout={timeout}"),
    ];
    let _server = Server::start(kind, &kind_folder, &[&flags[0], &flags[1]]);
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let requests = b"GET /version HTTP/1.1\r\nhost: x\r\n\r\n".repeat(1000);
    while stream.write_all(&requests).await.is_ok() {}
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_peer_is_disconnected_after_write_timeout() {
    let folder = tempfile::tempdir().unwrap();
    for kind in [Kind::Cairn, Kind::Etcd] {
        tokio::select! {
            biased;
            () = request_without_reading(kind, folder.path(), "5s") => {}
            () = request_without_reading(kind, folder.path(), "1h") => panic!("{kind:?} left too soon"),
            () = tokio::time::sleep(LIMIT) => panic!("{kind:?} does not leave"),
        }
    }
}

/// Also when it was the server that closed the last connections.
#[test]
fn port_can_be_rebound_after_stop() {
    let folder = tempfile::tempdir().unwrap();
    for kind in [Kind::Cairn, Kind::Etcd] {
        let kind_folder = folder.path().join(format!("{kind:?}"));
        fs::create_dir(&kind_folder).unwrap();
        let mut server = Server::start(kind, &kind_folder, &["--socket-reuse-address=true"]);
        let port = server.url().rsplit_once(':').unwrap().1.parse().unwrap();
        assert_eq!(page(port, "/version").unwrap().0, 200);
        server.stop();
        server.restart();
    }
}

/// Whether `etcdctl` can write with a certificate.
fn can_put(url: &str, ca: &Path, key_files: &KeyFiles) -> bool {
    let output = Command::new(tool("etcdctl"))
        .env_clear()
        .arg(format!("--endpoints={url}"))
        .arg(format!("--cacert={}", ca.display()))
        .arg(format!("--cert={}", key_files.certificate.display()))
        .arg(format!("--key={}", key_files.key.display()))
        .args([
            "--command-timeout=10s",
            "--dial-timeout=5s",
            "put",
            "k",
            "v",
        ])
        .output()
        .unwrap();
    output.status.success()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn allowed_cn_in_config_file_limits_clients() {
    let folder = tempfile::tempdir().unwrap();
    let ca = Authority::new("ca");
    let bundle = folder.path().join("ca.pem");
    fs::write(&bundle, ca.pem()).unwrap();
    let issue = |name: &'static str| {
        let issue = Issue {
            name,
            ..Issue::default()
        };
        ca.issue(folder.path(), name, &issue)
    };
    let server = issue("server");
    let good = issue("good");
    let other = issue("other");
    let bad = issue("stranger");

    for kind in [Kind::Cairn, Kind::Etcd] {
        let name = format!("{kind:?}");
        let client = free_port();
        let peer = free_port();
        let url = format!("https://127.0.0.1:{client}");
        let peer = format!("http://127.0.0.1:{peer}");
        let config = serde_json::json!({
            "name": name,
            "data-dir": folder.path().join(&name),
            "listen-client-urls": url,
            "advertise-client-urls": url,
            "listen-peer-urls": peer,
            "initial-advertise-peer-urls": peer,
            "initial-cluster": format!("{name}={peer}"),
            "client-transport-security": {
                "cert-file": server.certificate,
                "key-file": server.key,
                "client-cert-auth": true,
                "trusted-ca-file": bundle,
                // The server's own, by which etcd's gateway calls it.
                "allowed-cn": ["server", "good", "other"],
            },
        });

        let file = folder.path().join(format!("{name}.yaml"));
        fs::write(&file, config.to_string()).unwrap();
        let log = folder.path().join(format!("{name}.log"));
        let flag = format!("--config-file={}", file.display());
        let mut process = Process::spawn(Command::new(program(kind)), &log, &[flag], &[]);
        process.wait_for("ready to serve client requests");
        for (key_files, expected) in [(&good, true), (&other, true), (&bad, false)] {
            assert_eq!(can_put(&url, &bundle, key_files), expected, "{kind:?}");
        }
    }
}

/// TLS also works if only the HTTP listener uses it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn http_listener_can_use_tls_alone() {
    let folder = tempfile::tempdir().unwrap();
    let ca = Authority::new("ca");
    let bundle = folder.path().join("ca.pem");
    fs::write(&bundle, ca.pem()).unwrap();
    let key_files = ca.issue(folder.path(), "server", &Issue::default());
    for kind in [Kind::Cairn, Kind::Etcd] {
        let kind_folder = folder.path().join(format!("{kind:?}"));
        fs::create_dir(&kind_folder).unwrap();
        let port = free_port();
        let flags = [
            format!("--cert-file={}", key_files.certificate.display()),
            format!("--key-file={}", key_files.key.display()),
            format!("--listen-client-http-urls=https://127.0.0.1:{port}"),
        ];
        let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
        let server = Server::start(kind, &kind_folder, &flags);
        eventually("secured HTTP", async || {
            let accepted = accepts_tls_version(port, &bundle, Version::Tls13).await;
            accepted.then_some(()).ok_or_else(|| server.log())
        })
        .await;
    }
}

/// Clients can connect over unix sockets, with each URL syntax.
#[test]
fn clients_connect_over_unix_sockets() {
    let folder = tempfile::tempdir().unwrap();
    for kind in [Kind::Cairn, Kind::Etcd] {
        for (name, scheme) in [("short", "unix:"), ("long", "unix://")] {
            let kind_folder = folder.path().join(format!("{kind:?}-{name}"));
            fs::create_dir(&kind_folder).unwrap();
            let path = kind_folder.join("socket");
            let listen = format!("--listen-client-urls={scheme}{}", path.display());
            let advertise = format!("--advertise-client-urls={scheme}{}", path.display());
            let _server = Server::start(kind, &kind_folder, &[&listen, &advertise]);
            let output = Command::new(tool("etcdctl"))
                .env_clear()
                .arg(format!("--endpoints=unix://{}", path.display()))
                .args(["put", "k", "v"])
                .output()
                .unwrap();
            let printed = String::from_utf8_lossy(&output.stderr);
            assert!(output.status.success(), "{kind:?} {scheme}: {printed}");
        }
    }
}

/// A member that listens on all addresses and has `localhost` in its URLs advertises the machine's address instead.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wildcard_listener_advertises_machine_address() {
    let folder = tempfile::tempdir().unwrap();
    let mut results = Vec::new();
    for kind in [Kind::Cairn, Kind::Etcd] {
        let client = free_port().to_string();
        let peer = free_port().to_string();
        let data = folder.path().join(format!("{kind:?}"));
        let flags = [
            "--name=m".to_owned(),
            format!("--data-dir={}", data.display()),
            format!("--listen-client-urls=http://0.0.0.0:{client}"),
            "--advertise-client-urls=http://localhost:2379".to_owned(),
            format!("--listen-peer-urls=http://0.0.0.0:{peer}"),
        ];
        let log = folder.path().join(format!("{kind:?}.log"));
        let mut process = Process::spawn(Command::new(program(kind)), &log, &flags, &[]);
        process.wait_for("ready to serve client requests");

        let url = format!("http://127.0.0.1:{client}");
        let mut cluster = ClusterClient::new(channel(&url));
        let members = eventually("members", async || {
            cluster.member_list(MemberListRequest::default()).await
        });
        let member = members.await.into_inner().members.remove(0);
        let urls = [member.client_ur_ls, member.peer_ur_ls].concat().join(" ");
        results.push(urls.replace(&client, "CLIENT").replace(&peer, "PEER"));
    }

    assert_eq!(results[0], results[1]);
    // The machine has such an address only if it has a default route.
    let routes = fs::read_to_string("/proc/net/route").unwrap();
    let has_default_route = routes.lines().any(|line| {
        let mut fields = line.split_whitespace().skip(1);
        fields.next() == Some("00000000")
    });
    assert_eq!(
        !results[0].contains("localhost"),
        has_default_route,
        "{results:?}"
    );
}

/// Right after a start, no member has been connected long enough, so the strict check rejects new members.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_add_succeeds_without_strict_reconfig_check() {
    let folder = tempfile::tempdir().unwrap();
    for kind in [Kind::Cairn, Kind::Etcd] {
        let flags = vec!["--strict-reconfig-check=false".to_owned()];
        let member = |name: &str| Member::new(kind, name).with_flags(flags.clone());
        let members = ["a", "b", "c"].map(|name| member(&format!("{kind:?}-{name}")));
        let servers = Server::found(folder.path(), &members);
        let add = MemberAddRequest {
            peer_ur_ls: vec!["http://127.0.0.1:9".to_owned()],
            is_learner: true,
        };
        let mut cluster = ClusterClient::new(channel(servers[0].url()));
        let added = cluster.member_add(add).await;
        assert!(added.is_ok(), "{kind:?}: {added:?}");
    }
}

/// Many config files start as a copy of this sample.
#[test]
fn etcd_sample_config_file_starts_server() {
    let folder = tempfile::tempdir().unwrap();
    let sample = fs::read_to_string(etcd_file("etcd.conf.yml.sample")).unwrap();
    for kind in [Kind::Cairn, Kind::Etcd] {
        let data = folder.path().join(format!("{kind:?}"));
        let peer = format!("localhost:{}", free_port());
        let text = sample
            .replace(
                "\ndata-dir:\n",
                &format!("\ndata-dir: {}\n", data.display()),
            )
            // The default value has the standard port.
            .replace(
                "\ninitial-cluster:\n",
                &format!("\ninitial-cluster: default=http://{peer}\n"),
            )
            .replace("localhost:2379", &format!("localhost:{}", free_port()))
            .replace("localhost:2380", &peer);

        let file = folder.path().join(format!("{kind:?}.yaml"));
        fs::write(&file, text).unwrap();
        let log = folder.path().join(format!("{kind:?}.log"));
        let flag = format!("--config-file={}", file.display());
        let mut process = Process::spawn(Command::new(program(kind)), &log, &[flag], &[]);
        process.wait_for("ready to serve client requests");
    }
}

/// Flags for a separate data directory and free ports.
fn base_flags(data: &Path) -> [String; 4] {
    let url = format!("http://127.0.0.1:{}", free_port());
    [
        format!("--data-dir={}", data.display()),
        format!("--listen-client-urls={url}"),
        format!("--advertise-client-urls={url}"),
        format!("--listen-peer-urls=http://127.0.0.1:{}", free_port()),
    ]
}

/// An empty setting in a config file has its default value.
#[test]
fn empty_settings_in_config_file_use_defaults() {
    let folder = tempfile::tempdir().unwrap();
    for kind in [Kind::Cairn, Kind::Etcd] {
        let mut lines = base_flags(&folder.path().join(format!("{kind:?}"))).to_vec();
        for line in &mut lines {
            *line = line.trim_start_matches('-').replacen('=', ": ", 1);
        }
        let empty = "cors: ''\nhost-whitelist: ''\nlisten-metrics-urls: ''\nlog-outputs: []\n\
                     listen-client-http-urls: ''\ninitial-advertise-peer-urls: ''\n";
        let file = folder.path().join(format!("{kind:?}.yaml"));
        fs::write(&file, format!("{}\n{empty}", lines.join("\n"))).unwrap();
        let log = folder.path().join(format!("{kind:?}.log"));
        let flag = format!("--config-file={}", file.display());
        let mut process = Process::spawn(Command::new(program(kind)), &log, &[flag], &[]);
        process.wait_for("ready to serve client requests");
    }
}

/// Distributions run etcd as a systemd unit of type `notify`, which is stopped unless the server reports readiness.
#[test]
fn systemd_is_notified_when_ready() {
    let folder = tempfile::tempdir().unwrap();
    for kind in [Kind::Cairn, Kind::Etcd] {
        let path = folder.path().join(format!("{kind:?}.notify"));
        let socket = UnixDatagram::bind(&path).unwrap();
        socket.set_read_timeout(Some(LIMIT)).unwrap();
        let flags = base_flags(&folder.path().join(format!("{kind:?}")));
        let env = [("NOTIFY_SOCKET", path.to_str().unwrap())];
        let log = folder.path().join(format!("{kind:?}.log"));
        let process = Process::spawn(Command::new(program(kind)), &log, &flags, &env);
        let mut datagram = [0; 64];
        let n = socket.recv(&mut datagram).unwrap();
        assert_eq!(&datagram[..n], b"READY=1", "{kind:?}");
        // etcd notifies and logs in either order.
        assert!(kind == Kind::Etcd || process.log().contains("ready to serve client requests"));
    }
}

/// Platforms set variables that look like flags, and some are left from older versions. These do not prevent a start.
#[test]
fn recognized_and_unknown_variables_are_logged() {
    let folder = tempfile::tempdir().unwrap();
    let env = [
        ("ETCD_NAME", "m"),
        ("ETCD_DISCOVERY", "http://127.0.0.1:1/x"),
        ("ETCD_DISCOVERY_PROXY", "http://127.0.0.1:1"),
        ("ETCD_PORT_2379_TCP", "tcp://10.0.0.1:2379"),
    ];
    for kind in [Kind::Cairn, Kind::Etcd] {
        let flags = base_flags(&folder.path().join(format!("{kind:?}")));
        let log = folder.path().join(format!("{kind:?}.log"));
        let mut process = Process::spawn(Command::new(program(kind)), &log, &flags, &env);
        process.wait_for("ready to serve client requests");

        let log = process.log();
        for (name, value) in env {
            let is_logged = |line: &str| match name {
                "ETCD_NAME" => {
                    let value =
                        format!("\"variable-name\":\"{name}\",\"variable-value\":\"{value}\"");
                    line.contains("recognized and used environment variable")
                        && line.contains(&value)
                }
                _ => line.contains("unrecognized environment variable") && line.contains(name),
            };
            assert!(log.lines().any(is_logged), "{kind:?}: {name}: {log}");
        }
    }
}

/// Peer URLs as users write them. The first list is accepted, and member IDs are derived from its URLs.
const VALID_URLS: [&str; 8] = [
    "http://x:80",
    "HTTP://X:80",
    "http://127.1:80",
    "http://[fe80::1%25lo]:2380",
    "http://b\u{fc}cher:80",
    "http://u:p@x:80",
    "http://x:80?a=b#c",
    "unix://x:1",
];
const INVALID_URLS: [&str; 9] = [
    "http://x",
    "http://x:80/",
    "http://[fe80::1%lo]:2380",
    "http://x y:80",
    "http://x%20:80",
    "x:80",
    "127.0.0.1:80",
    "http://::1:80",
    "tcp://x:80",
];

#[test]
fn url_parsing_matches_etcd() {
    let folder = tempfile::tempdir().unwrap();
    let start = |kind: Kind, url: &str| {
        let data = folder.path().join(format!("{kind:?}"));
        let _ = fs::remove_dir_all(&data);
        let mut flags = base_flags(&data).to_vec();
        flags.push(format!("--initial-advertise-peer-urls={url}"));
        flags.push(format!("--initial-cluster=default={url}"));
        Process::spawn(
            Command::new(program(kind)),
            &folder.path().join("log"),
            &flags,
            &[],
        )
    };

    for url in VALID_URLS {
        let [cairn, etcd] = [Kind::Cairn, Kind::Etcd].map(|kind| {
            let mut process = start(kind, url);
            process.wait_for("now serving peer/client/metrics");
            let log = process.log();
            let line = log
                .lines()
                .find(|line| line.contains("now serving peer/client"));
            let line: serde_json::Value = serde_json::from_str(line.unwrap()).unwrap();
            ["local-member-id", "initial-advertise-peer-urls"].map(|name| line[name].clone())
        });
        assert_eq!(cairn, etcd, "{url}");
    }

    for url in INVALID_URLS {
        let [cairn, etcd] = [Kind::Cairn, Kind::Etcd].map(|kind| {
            let mut process = start(kind, url);
            let code = process.wait_end().code();
            let log = process.log();
            let line = log.lines().find(|line| line.contains("invalid value"));
            (code, line.unwrap_or(&log).to_owned())
        });
        assert_eq!(cairn.0, etcd.0, "{url}");
        assert!(cairn.1.contains(&etcd.1), "{cairn:?} {etcd:?}");
    }
}

/// The list comes from etcd 3.6 itself.
#[test]
fn experimental_flags_of_etcd_3_6_only_warn() {
    let help = Command::new(program(Kind::Etcd36))
        .arg("--help")
        .output()
        .unwrap();
    let help = String::from_utf8([help.stdout, help.stderr].concat()).unwrap();
    let names: Vec<&str> = help
        .lines()
        .filter_map(|line| line.split_whitespace().next())
        .filter(|name| name.starts_with("--experimental-"))
        .collect();
    assert!(names.len() > 20, "{names:?}");

    let value = |name: &str| match name.rsplit('-').next().unwrap() {
        "time" | "interval" | "duration" => "5s",
        "address" => "127.0.0.1:1",
        "mlock" | "tracing" => "false",
        _ => "1",
    };
    let flags: Vec<String> = names
        .iter()
        .map(|name| format!("{name}={}", value(name)))
        .collect();
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();

    let folder = tempfile::tempdir().unwrap();
    Server::start(Kind::Etcd36, folder.path(), &flags).stop();
    let log = Server::start(Kind::Cairn, folder.path(), &flags).log();
    for name in names {
        assert!(
            log.contains(&format!("{name} is deprecated; use --")),
            "{name}: {log}"
        );
    }
}
