//! Flags for the process and its connections, compared with etcd.

use std::{
    collections::BTreeMap, fs, os::unix::net::UnixDatagram, path::Path, process::Command, sync::Arc,
};

use e2e::{
    Authority, CertificateSpec, KeyFiles, Kind, Member, Process, Server,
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
        let server_folder = folder.path().join(format!("{kind:?}"));
        fs::create_dir(&server_folder).unwrap();
        let server = Server::start(kind, &server_folder, &flags);
        let mut cluster = ClusterClient::new(channel(server.url()));

        // Try to add three learners. Each result is the cluster ID, or the error.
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

    let (cairn, etcd) = (&outcomes[0], &outcomes[1]);
    assert_eq!(cairn, etcd);
    // The first two learners are accepted, so both results are the cluster ID. The third is refused.
    assert_eq!(cairn[0], cairn[1]);
    assert!(cairn[2].contains("too many learner"), "{outcomes:?}");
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
    let ca_bundle = folder.path().join("ca.pem");
    fs::write(&ca_bundle, ca.pem()).unwrap();
    let key_files = ca.issue(folder.path(), "server", &CertificateSpec::default());
    let certificate_flags = [
        format!("--cert-file={}", key_files.certificate.display()),
        format!("--key-file={}", key_files.key.display()),
    ];

    for kind in [Kind::Cairn, Kind::Etcd] {
        // (flag, [accepts TLS 1.2, accepts TLS 1.3])
        for (index, (flag, expected)) in [
            ("--tls-min-version=TLS1.2", [true, true]),
            ("--tls-min-version=TLS1.3", [false, true]),
            ("--tls-max-version=TLS1.2", [true, false]),
        ]
        .into_iter()
        .enumerate()
        {
            let port = free_port();
            let url = format!("https://127.0.0.1:{port}");
            let mut flags = certificate_flags.to_vec();
            flags.extend([
                flag.to_owned(),
                format!("--listen-client-urls={url}"),
                format!("--advertise-client-urls={url}"),
            ]);
            let flags: Vec<&str> = flags.iter().map(String::as_str).collect();

            let server_folder = folder.path().join(format!("{kind:?}-{index}"));
            fs::create_dir(&server_folder).unwrap();
            let _server = Server::start(kind, &server_folder, &flags);
            let accepted = [
                accepts_tls_version(port, &ca_bundle, Version::Tls12).await,
                accepts_tls_version(port, &ca_bundle, Version::Tls13).await,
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
            let server_folder = folder.path().join(format!("{kind:?}-{name}"));
            fs::create_dir(&server_folder).unwrap();
            let flags = [&[listen.as_str(), advertise.as_str()], extra_flags].concat();
            Server::launch_single(
                kind,
                &server_folder.join("data"),
                server_folder.join("log"),
                &flags,
            )
        };

        let reuse_port = ["--socket-reuse-port=true"];
        let mut first = launch("first", &reuse_port);
        first.wait_ready();
        launch("second", &reuse_port).wait_ready();

        // A server without the flag cannot bind the port.
        let mut third = launch("third", &[]);
        let began = std::time::Instant::now();
        let status = loop {
            match third.exit_status() {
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

/// Starts a fake member that accepts Raft streams and sends nothing on them. Returns its URL and its request counts.
async fn start_silent_peer() -> (String, RequestCounts) {
    let listener = TcpListener::bind(("127.0.0.1", free_port())).await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let stream_opens = RequestCounts::default();
    let shared_counts = Arc::clone(&stream_opens);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve_silent_stream(stream, Arc::clone(&shared_counts)));
        }
    });
    (url, stream_opens)
}

/// Answers one request. A Raft stream is counted, opened and left silent. Any other path gets a 404.
async fn serve_silent_stream(mut stream: TcpStream, stream_opens: RequestCounts) {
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

    *stream_opens.lock().entry(path).or_default() += 1;
    let stream_response =
        b"HTTP/1.1 200 OK\r\nX-Server-Version: 3.7.3\r\nX-Min-Cluster-Version: 3.0.0\r\n\
                   Transfer-Encoding: chunked\r\n\r\n";
    let _ = stream.write_all(stream_response).await;
    // Read until the peer closes the connection.
    while let Ok(1..) = stream.read(&mut chunk).await {}
}

/// Cairn and etcd both increase a shorter read timeout to 5 s, and log that. Only Cairn closes a silent stream: etcd
/// sets the timeout on a dialer that its streams do not use.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn silent_peer_stream_is_reopened_after_read_timeout() {
    let folder = tempfile::tempdir().unwrap();
    let start = |kind, name: &str, timeout: &str| {
        let server_folder = folder.path().join(name);
        fs::create_dir(&server_folder).unwrap();
        let flag = format!("--raft-read-timeout={timeout}");
        Server::start(kind, &server_folder, &[&flag])
    };
    let etcd = start(Kind::Etcd, "etcd", "1s");

    // Each Cairn server gets a silent peer. With the short timeout it must open its streams again and again.
    let mut members = Vec::new();
    for (name, timeout, min_opens) in [("short", "1s", 3), ("long", "1h", 1)] {
        let server = start(Kind::Cairn, name, timeout);
        let (url, stream_opens) = start_silent_peer().await;
        let add = MemberAddRequest {
            peer_ur_ls: vec![url],
            is_learner: true,
        };
        let mut cluster = ClusterClient::new(channel(server.url()));
        cluster.member_add(add).await.unwrap();
        members.push((server, stream_opens, min_opens));
    }

    for (_, stream_opens, min_opens) in &members {
        eventually("streams", async || {
            let stream_opens = stream_opens.lock().clone();
            // A member opens two streams to each peer.
            let is_enough =
                stream_opens.len() == 2 && stream_opens.values().all(|times| times >= min_opens);
            if is_enough { Ok(()) } else { Err(stream_opens) }
        })
        .await;
    }

    // In the same time, the server with the long timeout has opened each stream only once.
    let (short_timeout_server, _, _) = &members[0];
    let (_, long_timeout_counts, _) = &members[1];
    let stream_opens = long_timeout_counts.lock().clone();
    assert!(
        stream_opens.values().all(|times| *times == 1),
        "{stream_opens:?}"
    );
    for server in [&etcd, short_timeout_server] {
        let warning = "raft-read-timeout increased to minimum value: 5s";
        assert!(server.log().contains(warning));
    }
}

/// Starts a member with this write timeout, sends requests to its peer port, and reads no response. Returns when the
/// member closes the connection.
async fn request_without_reading(kind: Kind, folder: &Path, timeout: &str) {
    let server_folder = folder.join(format!("{kind:?}-{timeout}"));
    fs::create_dir(&server_folder).unwrap();
    let port = free_port();
    let flags = [
        format!("--listen-peer-urls=http://127.0.0.1:{port}"),
        format!("--raft-write-timeout={timeout}"),
    ];
    let _server = Server::start(kind, &server_folder, &[&flags[0], &flags[1]]);
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    // The unread responses fill the socket's buffers, until the member's write blocks.
    let requests = b"GET /version HTTP/1.1\r\nhost: x\r\n\r\n".repeat(1000);
    while stream.write_all(&requests).await.is_ok() {}
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_peer_is_disconnected_after_write_timeout() {
    let folder = tempfile::tempdir().unwrap();
    for kind in [Kind::Cairn, Kind::Etcd] {
        // The member with the short timeout must be the first to close its connection.
        tokio::select! {
            biased;
            () = request_without_reading(kind, folder.path(), "5s") => {}
            () = request_without_reading(kind, folder.path(), "1h") => panic!("{kind:?} left too soon"),
            () = tokio::time::sleep(LIMIT) => panic!("{kind:?} does not leave"),
        }
    }
}

/// A server can restart on its port, although a connection that it closed itself is still in TIME_WAIT.
#[test]
fn port_can_be_rebound_after_stop() {
    let folder = tempfile::tempdir().unwrap();
    for kind in [Kind::Cairn, Kind::Etcd] {
        let server_folder = folder.path().join(format!("{kind:?}"));
        fs::create_dir(&server_folder).unwrap();
        let mut server = Server::start(kind, &server_folder, &["--socket-reuse-address=true"]);
        let port = server.url().rsplit_once(':').unwrap().1.parse().unwrap();
        // The server closes this connection, which leaves it in TIME_WAIT. `restart` panics if the port is blocked.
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
    let ca_bundle = folder.path().join("ca.pem");
    fs::write(&ca_bundle, ca.pem()).unwrap();
    let issue = |name: &'static str| {
        let spec = CertificateSpec {
            name,
            ..CertificateSpec::default()
        };
        ca.issue(folder.path(), name, &spec)
    };
    let server = issue("server");
    let first_allowed = issue("good");
    let second_allowed = issue("other");
    let not_allowed = issue("stranger");

    for kind in [Kind::Cairn, Kind::Etcd] {
        let name = format!("{kind:?}");
        let url = format!("https://127.0.0.1:{}", free_port());
        let peer = format!("http://127.0.0.1:{}", free_port());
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
                "trusted-ca-file": ca_bundle,
                // "server" is needed because etcd's REST gateway calls the server with the server's own certificate.
                "allowed-cn": ["server", "good", "other"],
            },
        });

        let file = folder.path().join(format!("{name}.yaml"));
        fs::write(&file, config.to_string()).unwrap();
        let log = folder.path().join(format!("{name}.log"));
        let flag = format!("--config-file={}", file.display());
        let mut process = Process::spawn(Command::new(program(kind)), &log, &[flag], &[]);
        process.wait_for("ready to serve client requests");
        for (key_files, is_accepted) in [
            (&first_allowed, true),
            (&second_allowed, true),
            (&not_allowed, false),
        ] {
            assert_eq!(
                can_put(&url, &ca_bundle, key_files),
                is_accepted,
                "{kind:?}"
            );
        }
    }
}

/// TLS also works if only the HTTP listener uses it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn http_listener_can_use_tls_alone() {
    let folder = tempfile::tempdir().unwrap();
    let ca = Authority::new("ca");
    let ca_bundle = folder.path().join("ca.pem");
    fs::write(&ca_bundle, ca.pem()).unwrap();
    let key_files = ca.issue(folder.path(), "server", &CertificateSpec::default());
    for kind in [Kind::Cairn, Kind::Etcd] {
        let server_folder = folder.path().join(format!("{kind:?}"));
        fs::create_dir(&server_folder).unwrap();
        let port = free_port();
        let flags = [
            format!("--cert-file={}", key_files.certificate.display()),
            format!("--key-file={}", key_files.key.display()),
            format!("--listen-client-http-urls=https://127.0.0.1:{port}"),
        ];
        let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
        let server = Server::start(kind, &server_folder, &flags);
        eventually("secured HTTP", async || {
            let accepted = accepts_tls_version(port, &ca_bundle, Version::Tls13).await;
            if accepted { Ok(()) } else { Err(server.log()) }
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
            let server_folder = folder.path().join(format!("{kind:?}-{name}"));
            fs::create_dir(&server_folder).unwrap();
            let path = server_folder.join("socket");
            let listen = format!("--listen-client-urls={scheme}{}", path.display());
            let advertise = format!("--advertise-client-urls={scheme}{}", path.display());
            let _server = Server::start(kind, &server_folder, &[&listen, &advertise]);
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
    let mut advertised_urls = Vec::new();
    for kind in [Kind::Cairn, Kind::Etcd] {
        let client_port = free_port().to_string();
        let peer_port = free_port().to_string();
        let data = folder.path().join(format!("{kind:?}"));
        let flags = [
            "--name=m".to_owned(),
            format!("--data-dir={}", data.display()),
            format!("--listen-client-urls=http://0.0.0.0:{client_port}"),
            "--advertise-client-urls=http://localhost:2379".to_owned(),
            format!("--listen-peer-urls=http://0.0.0.0:{peer_port}"),
        ];
        let log = folder.path().join(format!("{kind:?}.log"));
        let mut process = Process::spawn(Command::new(program(kind)), &log, &flags, &[]);
        process.wait_for("ready to serve client requests");

        let url = format!("http://127.0.0.1:{client_port}");
        let mut cluster = ClusterClient::new(channel(&url));
        let members = eventually("members", async || {
            cluster.member_list(MemberListRequest::default()).await
        });
        let member = members.await.into_inner().members.remove(0);
        let urls = [member.client_ur_ls, member.peer_ur_ls].concat().join(" ");
        advertised_urls.push(
            urls.replace(&client_port, "CLIENT")
                .replace(&peer_port, "PEER"),
        );
    }

    // Cairn advertises the same URLs as etcd.
    assert_eq!(advertised_urls[0], advertised_urls[1]);
    // The machine has such an address only if it has a default route, whose destination is 0.0.0.0 in hex.
    let routes = fs::read_to_string("/proc/net/route").unwrap();
    let has_default_route = routes.lines().any(|line| {
        let destination = line.split_whitespace().nth(1);
        destination == Some("00000000")
    });
    let advertises_machine_address = !advertised_urls[0].contains("localhost");
    assert_eq!(
        advertises_machine_address, has_default_route,
        "{advertised_urls:?}"
    );
}

/// Right after a start, no member has been connected for long enough, so the strict check would reject this new member.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_add_succeeds_without_strict_reconfig_check() {
    let folder = tempfile::tempdir().unwrap();
    for kind in [Kind::Cairn, Kind::Etcd] {
        let flags = vec!["--strict-reconfig-check=false".to_owned()];
        let member = |name: &str| Member::new(kind, name).with_flags(flags.clone());
        let members = ["a", "b", "c"].map(|name| member(&format!("{kind:?}-{name}")));
        let servers = Server::start_cluster(folder.path(), &members);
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
            // The default of this setting has the standard peer port, which the test must not use.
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

/// Flags for the data directory `data` and for free ports.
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
        // Turn the flags into YAML lines of the form `name: value`.
        let mut lines = base_flags(&folder.path().join(format!("{kind:?}"))).to_vec();
        for line in &mut lines {
            *line = line.trim_start_matches('-').replacen('=', ": ", 1);
        }
        let empty_settings = "cors: ''\nhost-whitelist: ''\nlisten-metrics-urls: ''\nlog-outputs: []\n\
                     listen-client-http-urls: ''\ninitial-advertise-peer-urls: ''\n";
        let file = folder.path().join(format!("{kind:?}.yaml"));
        fs::write(&file, format!("{}\n{empty_settings}", lines.join("\n"))).unwrap();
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
        let length = socket.recv(&mut datagram).unwrap();
        assert_eq!(&datagram[..length], b"READY=1", "{kind:?}");
        // Cairn logs that it is ready before it notifies. etcd does both in either order.
        assert!(kind == Kind::Etcd || process.log().contains("ready to serve client requests"));
    }
}

/// Container platforms set `ETCD_*` variables that are not flags, and others are obsolete. Neither prevents a start.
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
            // Only `ETCD_NAME` stands for a flag. The others must be logged as unrecognized.
            let is_logged = |line: &str| match name {
                "ETCD_NAME" => {
                    let fields =
                        format!("\"variable-name\":\"{name}\",\"variable-value\":\"{value}\"");
                    line.contains("recognized and used environment variable")
                        && line.contains(&fields)
                }
                _ => line.contains("unrecognized environment variable") && line.contains(name),
            };
            assert!(log.lines().any(is_logged), "{kind:?}: {name}: {log}");
        }
    }
}

/// Peer URLs that etcd accepts. Member IDs are derived from them, so Cairn must normalize them in the same way.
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
/// Peer URLs that etcd refuses.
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

    // Both servers exit with the same code, and Cairn's error contains etcd's.
    for url in INVALID_URLS {
        let [cairn, etcd] = [Kind::Cairn, Kind::Etcd].map(|kind| {
            let mut process = start(kind, url);
            let code = process.wait_for_exit().code();
            let log = process.log();
            let line = log.lines().find(|line| line.contains("invalid value"));
            (code, line.unwrap_or(&log).to_owned())
        });
        let (cairn_code, cairn_error) = &cairn;
        let (etcd_code, etcd_error) = &etcd;
        assert_eq!(cairn_code, etcd_code, "{url}");
        assert!(
            cairn_error.contains(etcd_error.as_str()),
            "{cairn:?} {etcd:?}"
        );
    }
}

/// Cairn starts with every experimental flag that etcd 3.6 lists in its help, and warns that each is deprecated.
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

    // The last word of a flag's name tells which kind of value it takes.
    let valid_value = |name: &str| match name.rsplit('-').next().unwrap() {
        "time" | "interval" | "duration" => "5s",
        "address" => "127.0.0.1:1",
        // These two stay off: they need a privilege or a collector.
        "mlock" | "tracing" => "false",
        _ => "1",
    };
    let flags: Vec<String> = names
        .iter()
        .map(|name| format!("{name}={}", valid_value(name)))
        .collect();
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();

    let folder = tempfile::tempdir().unwrap();
    // etcd 3.6 starts first, which shows that the values are valid.
    Server::start(Kind::Etcd36, folder.path(), &flags).stop();
    let log = Server::start(Kind::Cairn, folder.path(), &flags).log();
    for name in names {
        assert!(
            log.contains(&format!("{name} is deprecated; use --")),
            "{name}: {log}"
        );
    }
}
