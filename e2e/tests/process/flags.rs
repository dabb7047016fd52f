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
fn locked(server: &Server) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", server.pid())).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmLck:"));
    line.unwrap()
        .trim()
        .trim_end_matches(" kB")
        .parse()
        .unwrap()
}

#[test]
fn memory_is_locked_when_asked_for() {
    let folder = tempfile::tempdir().unwrap();
    let start = |kind, name: &str, flags: &[&str]| {
        let folder = folder.path().join(name);
        fs::create_dir(&folder).unwrap();
        Server::start(kind, &folder, flags)
    };
    for kind in [Kind::Cairn, Kind::Etcd] {
        let name = format!("{kind:?}");
        assert_eq!(locked(&start(kind, &format!("{name}-plain"), &[])), 0);
        assert!(locked(&start(kind, &name, &["--memory-mlock"])) > 0);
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
async fn a_clusters_token_and_its_learners_are_as_in_etcd() {
    let folder = tempfile::tempdir().unwrap();
    let flags = ["--initial-cluster-token=another", "--max-learners=2"];
    let mut seen = Vec::new();
    for kind in [Kind::Cairn, Kind::Etcd] {
        let of_kind = folder.path().join(format!("{kind:?}"));
        fs::create_dir(&of_kind).unwrap();
        let server = Server::start(kind, &of_kind, &flags);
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
        seen.push(results);
    }
    assert_eq!(seen[0], seen[1]);
    assert_eq!(seen[0][0], seen[0][1]);
    assert!(seen[0][2].contains("too many learner"), "{seen:?}");
}

/// Whether a server accepts a client that supports only this TLS version.
async fn speaks(port: u16, ca: &Path, version: Version) -> bool {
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
async fn versions_of_tls_are_those_that_flags_name() {
    let folder = tempfile::tempdir().unwrap();
    let ca = Authority::new("ca");
    let bundle = folder.path().join("ca.pem");
    fs::write(&bundle, ca.pem()).unwrap();
    let shown = ca.issue(folder.path(), "server", &Issue::default());
    let pair = [
        format!("--cert-file={}", shown.certificate.display()),
        format!("--key-file={}", shown.key.display()),
    ];
    for kind in [Kind::Cairn, Kind::Etcd] {
        for (at, (flag, expected)) in [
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
            let of_kind = folder.path().join(format!("{kind:?}-{at}"));
            fs::create_dir(&of_kind).unwrap();
            let _server = Server::start(kind, &of_kind, &flags);
            let spoken = [
                speaks(port, &bundle, Version::Tls12).await,
                speaks(port, &bundle, Version::Tls13).await,
            ];
            assert_eq!(spoken, expected, "{kind:?} {flag}");
        }
    }
}

/// Two processes can share a port if both set the flag, as in etcd.
#[test]
fn a_port_is_shared_when_asked_for() {
    let folder = tempfile::tempdir().unwrap();
    for kind in [Kind::Cairn, Kind::Etcd] {
        let url = format!("http://127.0.0.1:{}", free_port());
        let (listen, advertise) = (
            format!("--listen-client-urls={url}"),
            format!("--advertise-client-urls={url}"),
        );
        let launch = |name: &str, more: &[&str]| {
            let of_kind = folder.path().join(format!("{kind:?}-{name}"));
            fs::create_dir(&of_kind).unwrap();
            let flags = [&[listen.as_str(), advertise.as_str()], more].concat();
            Server::launch_single(kind, &of_kind.join("data"), of_kind.join("log"), &flags)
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
type Asked = Arc<Mutex<BTreeMap<String, usize>>>;

/// A fake member that accepts streams and sends nothing on them.
async fn silent_member() -> (String, Asked) {
    let listener = TcpListener::bind(("127.0.0.1", free_port())).await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let asked = Asked::default();
    let noted = Arc::clone(&asked);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(say_nothing(stream, Arc::clone(&noted)));
        }
    });
    (url, asked)
}

async fn say_nothing(mut stream: TcpStream, asked: Asked) {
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
        let none = b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";
        let _ = stream.write_all(none).await;
        return;
    }
    *asked.lock().entry(path).or_default() += 1;
    let opened = b"HTTP/1.1 200 OK\r\nX-Server-Version: 3.7.3\r\nX-Min-Cluster-Version: 3.0.0\r\n\
                   Transfer-Encoding: chunked\r\n\r\n";
    let _ = stream.write_all(opened).await;
    // Read until the peer closes the connection.
    while let Ok(1..) = stream.read(&mut chunk).await {}
}

/// etcd logs the same message for a timeout below 5 s, but never closes a silent stream: the timeout is set on a dialer
/// that its streams do not use.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_silent_stream_is_left_after_the_read_timeout() {
    let folder = tempfile::tempdir().unwrap();
    let start = |kind, name: &str, timeout: &str| {
        let of_kind = folder.path().join(name);
        fs::create_dir(&of_kind).unwrap();
        let flag = format!("--raft-read-timeout={timeout}");
        Server::start(kind, &of_kind, &[&flag])
    };
    let etcd = start(Kind::Etcd, "etcd", "1s");
    let mut ours = Vec::new();
    for (name, timeout, least) in [("short", "1s", 3), ("long", "1h", 1)] {
        let server = start(Kind::Cairn, name, timeout);
        let (url, asked) = silent_member().await;
        let add = MemberAddRequest {
            peer_ur_ls: vec![url],
            is_learner: true,
        };
        let mut cluster = ClusterClient::new(channel(server.url()));
        cluster.member_add(add).await.unwrap();
        ours.push((server, asked, least));
    }
    for (_, asked, least) in &ours {
        eventually("streams", async || {
            let asked = asked.lock().clone();
            let enough = asked.len() == 2 && asked.values().all(|times| times >= least);
            enough.then_some(()).ok_or(asked)
        })
        .await;
    }
    let (_, long, _) = &ours[1];
    let long = long.lock().clone();
    assert!(long.values().all(|times| *times == 1), "{long:?}");
    for server in [&etcd, &ours[0].0] {
        let warning = "raft-read-timeout increased to minimum value: 5s";
        assert!(server.log().contains(warning));
    }
}

/// Sends requests for the member list to a peer port and reads no response. Returns when the member closes the
/// connection.
async fn take_nothing(kind: Kind, folder: &Path, timeout: &str) {
    let of_kind = folder.join(format!("{kind:?}-{timeout}"));
    fs::create_dir(&of_kind).unwrap();
    let port = free_port();
    let flags = [
        format!("--listen-peer-urls=http://127.0.0.1:{port}"),
        format!("--raft-write-timeout={timeout}"),
    ];
    let _server = Server::start(kind, &of_kind, &[&flags[0], &flags[1]]);
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let requests = b"GET /version HTTP/1.1\r\nhost: x\r\n\r\n".repeat(1000);
    while stream.write_all(&requests).await.is_ok() {}
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_that_does_not_read_is_disconnected_after_the_write_timeout() {
    let folder = tempfile::tempdir().unwrap();
    for kind in [Kind::Cairn, Kind::Etcd] {
        tokio::select! {
            biased;
            () = take_nothing(kind, folder.path(), "5s") => {}
            () = take_nothing(kind, folder.path(), "1h") => panic!("{kind:?} left too soon"),
            () = tokio::time::sleep(LIMIT) => panic!("{kind:?} does not leave"),
        }
    }
}

/// Also when it was the server that closed the last connections.
#[test]
fn a_port_is_free_for_the_next_start() {
    let folder = tempfile::tempdir().unwrap();
    for kind in [Kind::Cairn, Kind::Etcd] {
        let of_kind = folder.path().join(format!("{kind:?}"));
        fs::create_dir(&of_kind).unwrap();
        let mut server = Server::start(kind, &of_kind, &["--socket-reuse-address=true"]);
        let port = server.url().rsplit_once(':').unwrap().1.parse().unwrap();
        assert_eq!(page(port, "/version").unwrap().0, 200);
        server.stop();
        server.restart();
    }
}

/// Whether `etcdctl` can write with a certificate.
fn may_put(url: &str, ca: &Path, shown: &KeyFiles) -> bool {
    let output = Command::new(tool("etcdctl"))
        .env_clear()
        .arg(format!("--endpoints={url}"))
        .arg(format!("--cacert={}", ca.display()))
        .arg(format!("--cert={}", shown.certificate.display()))
        .arg(format!("--key={}", shown.key.display()))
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
async fn a_config_file_says_which_names_clients_may_have() {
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
    let (server, good, other, bad) = (
        issue("server"),
        issue("good"),
        issue("other"),
        issue("stranger"),
    );
    for kind in [Kind::Cairn, Kind::Etcd] {
        let name = format!("{kind:?}");
        let (client, peer) = (free_port(), free_port());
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
        let mut process = Process::of(Command::new(program(kind)), &log, &[flag], &[]);
        process.wait_for("ready to serve client requests");
        for (shown, expected) in [(&good, true), (&other, true), (&bad, false)] {
            assert_eq!(may_put(&url, &bundle, shown), expected, "{kind:?}");
        }
    }
}

/// TLS also works if only the HTTP listener uses it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn http_may_be_secured_alone() {
    let folder = tempfile::tempdir().unwrap();
    let ca = Authority::new("ca");
    let bundle = folder.path().join("ca.pem");
    fs::write(&bundle, ca.pem()).unwrap();
    let shown = ca.issue(folder.path(), "server", &Issue::default());
    for kind in [Kind::Cairn, Kind::Etcd] {
        let of_kind = folder.path().join(format!("{kind:?}"));
        fs::create_dir(&of_kind).unwrap();
        let port = free_port();
        let flags = [
            format!("--cert-file={}", shown.certificate.display()),
            format!("--key-file={}", shown.key.display()),
            format!("--listen-client-http-urls=https://127.0.0.1:{port}"),
        ];
        let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
        let server = Server::start(kind, &of_kind, &flags);
        eventually("secured HTTP", async || {
            let spoken = speaks(port, &bundle, Version::Tls13).await;
            spoken.then_some(()).ok_or_else(|| server.log())
        })
        .await;
    }
}

/// Clients can connect over unix sockets, with each URL syntax.
#[test]
fn sockets_may_be_files() {
    let folder = tempfile::tempdir().unwrap();
    for kind in [Kind::Cairn, Kind::Etcd] {
        for (name, scheme) in [("short", "unix:"), ("long", "unix://")] {
            let of_kind = folder.path().join(format!("{kind:?}-{name}"));
            fs::create_dir(&of_kind).unwrap();
            let path = of_kind.join("socket");
            let listen = format!("--listen-client-urls={scheme}{}", path.display());
            let advertise = format!("--advertise-client-urls={scheme}{}", path.display());
            let _server = Server::start(kind, &of_kind, &[&listen, &advertise]);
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
async fn a_member_that_listens_everywhere_tells_an_address() {
    let folder = tempfile::tempdir().unwrap();
    let mut results = Vec::new();
    for kind in [Kind::Cairn, Kind::Etcd] {
        let (client, peer) = (free_port().to_string(), free_port().to_string());
        let data = folder.path().join(format!("{kind:?}"));
        let flags = [
            "--name=m".to_owned(),
            format!("--data-dir={}", data.display()),
            format!("--listen-client-urls=http://0.0.0.0:{client}"),
            "--advertise-client-urls=http://localhost:2379".to_owned(),
            format!("--listen-peer-urls=http://0.0.0.0:{peer}"),
        ];
        let log = folder.path().join(format!("{kind:?}.log"));
        let mut process = Process::of(Command::new(program(kind)), &log, &flags, &[]);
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
    let way = routes.lines().any(|line| {
        let mut fields = line.split_whitespace().skip(1);
        fields.next() == Some("00000000")
    });
    assert_eq!(!results[0].contains("localhost"), way, "{results:?}");
}

/// Right after a start, no member has been connected long enough, so the strict check rejects new members.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_may_be_added_at_any_time_when_rules_are_not_strict() {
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
fn etcds_sample_of_a_config_file_starts_a_server() {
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
        let mut process = Process::of(Command::new(program(kind)), &log, &[flag], &[]);
        process.wait_for("ready to serve client requests");
    }
}

/// Flags for a separate data directory and free ports.
fn own(data: &Path) -> [String; 4] {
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
fn a_config_file_may_leave_settings_empty() {
    let folder = tempfile::tempdir().unwrap();
    for kind in [Kind::Cairn, Kind::Etcd] {
        let mut lines = own(&folder.path().join(format!("{kind:?}"))).to_vec();
        for line in &mut lines {
            *line = line.trim_start_matches('-').replacen('=', ": ", 1);
        }
        let empty = "cors: ''\nhost-whitelist: ''\nlisten-metrics-urls: ''\nlog-outputs: []\n\
                     listen-client-http-urls: ''\ninitial-advertise-peer-urls: ''\n";
        let file = folder.path().join(format!("{kind:?}.yaml"));
        fs::write(&file, format!("{}\n{empty}", lines.join("\n"))).unwrap();
        let log = folder.path().join(format!("{kind:?}.log"));
        let flag = format!("--config-file={}", file.display());
        let mut process = Process::of(Command::new(program(kind)), &log, &[flag], &[]);
        process.wait_for("ready to serve client requests");
    }
}

/// Distributions run etcd as a systemd unit of type `notify`, which is stopped unless the server reports readiness.
#[test]
fn systemd_is_notified_when_a_server_serves() {
    let folder = tempfile::tempdir().unwrap();
    for kind in [Kind::Cairn, Kind::Etcd] {
        let path = folder.path().join(format!("{kind:?}.notify"));
        let socket = UnixDatagram::bind(&path).unwrap();
        socket.set_read_timeout(Some(LIMIT)).unwrap();
        let flags = own(&folder.path().join(format!("{kind:?}")));
        let env = [("NOTIFY_SOCKET", path.to_str().unwrap())];
        let log = folder.path().join(format!("{kind:?}.log"));
        let process = Process::of(Command::new(program(kind)), &log, &flags, &env);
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
        let flags = own(&folder.path().join(format!("{kind:?}")));
        let log = folder.path().join(format!("{kind:?}.log"));
        let mut process = Process::of(Command::new(program(kind)), &log, &flags, &env);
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
const TAKEN: [&str; 8] = [
    "http://x:80",
    "HTTP://X:80",
    "http://127.1:80",
    "http://[fe80::1%25lo]:2380",
    "http://b\u{fc}cher:80",
    "http://u:p@x:80",
    "http://x:80?a=b#c",
    "unix://x:1",
];
const REFUSED: [&str; 9] = [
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
fn urls_are_read_as_in_etcd() {
    let folder = tempfile::tempdir().unwrap();
    let start = |kind: Kind, url: &str| {
        let data = folder.path().join(format!("{kind:?}"));
        let _ = fs::remove_dir_all(&data);
        let mut flags = own(&data).to_vec();
        flags.push(format!("--initial-advertise-peer-urls={url}"));
        flags.push(format!("--initial-cluster=default={url}"));
        Process::of(
            Command::new(program(kind)),
            &folder.path().join("log"),
            &flags,
            &[],
        )
    };
    for url in TAKEN {
        let [ours, etcds] = [Kind::Cairn, Kind::Etcd].map(|kind| {
            let mut process = start(kind, url);
            process.wait_for("now serving peer/client/metrics");
            let log = process.log();
            let line = log
                .lines()
                .find(|line| line.contains("now serving peer/client"));
            let line: serde_json::Value = serde_json::from_str(line.unwrap()).unwrap();
            ["local-member-id", "initial-advertise-peer-urls"].map(|name| line[name].clone())
        });
        assert_eq!(ours, etcds, "{url}");
    }
    for url in REFUSED {
        let [ours, etcds] = [Kind::Cairn, Kind::Etcd].map(|kind| {
            let mut process = start(kind, url);
            let code = process.wait_end().code();
            let log = process.log();
            let line = log.lines().find(|line| line.contains("invalid value"));
            (code, line.unwrap_or(&log).to_owned())
        });
        assert_eq!(ours.0, etcds.0, "{url}");
        assert!(ours.1.contains(&etcds.1), "{ours:?} {etcds:?}");
    }
}

/// The list comes from etcd 3.6 itself.
#[test]
fn all_experimental_flags_of_etcd_3_6_are_accepted_with_a_warning() {
    let help = Command::new(program(Kind::Etcd36)).arg("--help").output();
    let help = help.unwrap();
    let help = String::from_utf8([help.stdout, help.stderr].concat()).unwrap();
    let names = help
        .lines()
        .filter_map(|line| line.split_whitespace().next());
    let names: Vec<&str> = names
        .filter(|name| name.starts_with("--experimental-"))
        .collect();
    assert!(names.len() > 20, "{names:?}");

    let value = |name: &str| match name.rsplit('-').next().unwrap() {
        "time" | "interval" | "duration" => "5s",
        "address" => "127.0.0.1:1",
        "mlock" | "tracing" => "false",
        _ => "1",
    };
    let flags = names.iter().map(|name| format!("{name}={}", value(name)));
    let flags: Vec<String> = flags.collect();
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
