//! `cairn gateway start`, compared with etcd's gateway: the same messages, and transparent for clients.

use std::{
    io::Write,
    net::{Ipv4Addr, TcpStream},
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use e2e::{
    Etcdctl, Kind, NameServer, Process, Server,
    client::LIMIT,
    etcdctl::ok,
    free_port,
    process::{log_messages, run_subcommand},
    program, tool,
};
use serde_json::{Value, json};

#[test]
fn invalid_arguments_are_reported_like_etcd() {
    for arguments in [
        &["gateway"][..],
        &["gateway", "nonsense"],
        &["gateway", "nonsense", "start"],
        &["gateway", "-h"],
        &["gateway", "--nonsense"],
        &["gateway", "-x"],
        &["gateway", "word", "--nonsense"],
        &["gateway", "--endpoints=a", "start"],
        &["gateway", "--endpoints", "a", "start"],
        &["gateway", "--endpoints", "start"],
        &["gateway", "--insecure-discovery", "start", "--endpoints=a"],
        &[
            "gateway",
            "--insecure-discovery=true",
            "start",
            "--endpoints=a",
        ],
        &["gateway", "--help", "start"],
        &["gateway", "--help", "start", "--endpoints=a"],
        &["gateway", "--", "start"],
        &["gateway", "start", "--help"],
        &["gateway", "start", "-h"],
        &["gateway", "start", "--nonsense"],
        &["gateway", "start", "-listen-addr=127.0.0.1:1"],
        &["gateway", "start", "--listen-addr"],
        &["gateway", "start", "--=x"],
        &["gateway", "start", "--retry-delay=5"],
        &["gateway", "start", "--retry-delay=5x"],
        &["gateway", "start", "--retry-delay=x"],
        &["gateway", "start", "--insecure-discovery=maybe"],
        &["gateway", "start", "--endpoints="],
        &["gateway", "start", "--endpoints=a"],
        &["gateway", "start", "--endpoints=http://a"],
        &["gateway", "start", "--endpoints=nothing.invalid:1"],
        &[
            "gateway",
            "start",
            "--endpoints=127.0.0.1:5",
            "--listen-addr=127.0.0.1:5",
        ],
        &[
            "gateway",
            "start",
            "--endpoints=http://127.0.0.1:5",
            "--listen-addr=localhost:5",
        ],
        &["gateway", "start", "--endpoints=127.1:1"],
        &["gateway", "start", "--endpoints=http://[fe80::1%25lo]"],
        &["gateway", "start", "--listen-addr=nonsense"],
        &["gateway", "start", "--listen-addr=:5"],
        &["gateway", "start", "--listen-addr=nothing.invalid:5"],
    ] {
        let [expected, found] =
            [Kind::Etcd, Kind::Cairn].map(|kind| run_subcommand(&program(kind), arguments));
        assert_eq!(found, expected, "{arguments:?}");
    }
}

/// etcd checks only its exact listen address, and otherwise forwards to itself.
#[test]
fn own_address_as_endpoint_is_refused() {
    let port = free_port();
    for (listen, endpoint) in [
        ("0.0.0.0", "127.0.0.1"),
        ("0.0.0.0", "localhost"),
        ("[::]", "127.0.0.2"),
        ("127.0.0.1", "0.0.0.0"),
        ("0.0.0.0", "[::1]"),
    ] {
        let listen = format!("--listen-addr={listen}:{port}");
        let endpoint = format!("--endpoints={endpoint}:{port}");
        let arguments = ["gateway", &listen, &endpoint, "start"];
        let (code, output, _) = run_subcommand(&program(Kind::Cairn), &arguments);
        assert_eq!(code, Some(1), "{arguments:?}");
        assert!(
            output.contains("should not resolve to the gateway listen addr"),
            "{output}"
        );
    }
}

/// Connections that a port has accepted and not closed.
fn open_connections(port: u16) -> usize {
    const TCP_LISTEN: &str = "0A";
    const TCP_TIME_WAIT: &str = "06";

    let all = std::fs::read_to_string("/proc/net/tcp").unwrap();
    let port_suffix = format!(":{port:04X}");
    // Neither the listener nor closed connections that the kernel still lists.
    let is_open = |line: &&str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        fields[1].ends_with(&port_suffix) && ![TCP_LISTEN, TCP_TIME_WAIT].contains(&fields[3])
    };
    all.lines().skip(1).filter(is_open).count()
}

/// A loop of two gateways cannot be detected at the start. Only Cairn: etcd's gateways use up all file descriptors.
#[test]
fn loop_of_two_gateways_opens_few_connections() {
    let folder = tempfile::tempdir().unwrap();
    let ports = [free_port(), free_port()];
    let mut gateways = [0, 1].map(|index| {
        let arguments = [
            "gateway".to_owned(),
            "start".to_owned(),
            format!("--listen-addr=127.0.0.1:{}", ports[index]),
            format!("--endpoints=127.0.0.1:{}", ports[1 - index]),
        ];
        let log = folder.path().join(format!("{index}.log"));
        Process::spawn(Command::new(program(Kind::Cairn)), &log, &arguments, &[])
    });
    for gateway in &mut gateways {
        gateway.wait_for("ready to proxy client requests");
    }

    let mut client = TcpStream::connect(("127.0.0.1", ports[0])).unwrap();
    client.write_all(b"PRI * HTTP/2.0\r\n").unwrap();
    let expected = "the endpoint does not answer its connections";
    let began = Instant::now();
    while !gateways
        .iter()
        .any(|gateway| gateway.log().contains(expected))
    {
        let open = ports.map(open_connections);
        assert!(open.iter().all(|open| *open < 600), "{open:?}");
        assert!(began.elapsed() < LIMIT, "nothing is noticed");
        std::thread::sleep(Duration::from_millis(20));
    }

    drop(client);
    while ports.map(open_connections) != [0, 0] {
        assert!(began.elapsed() < LIMIT, "{:?}", ports.map(open_connections));
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Starts a gateway and waits until it serves.
fn start_gateway(
    kind: Kind,
    log: &Path,
    endpoints: &str,
    extra_flags: &[&str],
) -> (Process, String) {
    let address = format!("127.0.0.1:{}", free_port());
    let mut arguments = vec![
        "gateway".to_owned(),
        "start".to_owned(),
        format!("--listen-addr={address}"),
        format!("--endpoints={endpoints}"),
    ];
    arguments.extend(extra_flags.iter().map(|&argument| argument.to_owned()));
    let command = Command::new(program(kind));
    let mut process = Process::spawn(command, log, &arguments, &[]);
    process.wait_for("ready to proxy client requests");

    let log = process.log();
    let ready = log.lines().find(|line| line.contains("ready to proxy"));
    let ready: Value = serde_json::from_str(ready.unwrap()).unwrap();
    let named: Vec<&str> = endpoints
        .split(',')
        .map(|url| url.trim_start_matches("http://"))
        .collect();
    assert_eq!(ready["endpoints"], json!(named), "{kind:?}");
    (process, address)
}

/// A gateway forwards clients to the first member, to the other one when the first dies, and to the first again when it
/// returns.
fn run_failover(gateway_kind: Kind, member_kind: Kind) -> Vec<String> {
    let folders = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let mut servers = [0, 1].map(|index| Server::start(member_kind, folders[index].path(), &[]));
    for (index, server) in servers.iter().enumerate() {
        let direct = Etcdctl::new(&tool("etcdctl"), server.url());
        ok(direct.run(&["put", "name", &index.to_string()]));
    }

    let log = folders[0].path().join("gateway.log");
    let endpoints = format!("{},{}", servers[0].url(), servers[1].url());
    let (mut gateway, address) =
        start_gateway(gateway_kind, &log, &endpoints, &["--retry-delay=200ms"]);
    let via_gateway = Etcdctl::new(&tool("etcdctl"), &format!("http://{address}"));
    let names = || -> Vec<String> {
        let name = |_| ok(via_gateway.run(&["get", "name", "--print-value-only"]));
        (0..4)
            .map(name)
            .map(|name| name.trim().to_owned())
            .collect()
    };

    let found = names();
    assert!(
        found.contains(&"0".to_owned()) && found.contains(&"1".to_owned()),
        "{found:?}"
    );
    // A watch is one long connection, to whichever member the gateway chose.
    let watched = via_gateway.run_until(&["watch", "name", "--rev=1"], 3);
    assert!(watched.starts_with("PUT\nname\n"), "{watched}");

    servers[0].kill();
    assert_eq!(names(), ["1"; 4]);
    gateway.wait_for("deactivated endpoint");
    gateway.wait_for("failed to activate endpoint");

    servers[0].restart();
    gateway.wait_for("\"activated\"");
    let found = names();
    assert!(found.contains(&"0".to_owned()), "{found:?}");
    assert!(gateway.is_running());
    log_messages(&gateway.log())
}

#[test]
fn clients_avoid_dead_member_until_it_returns() {
    let expected = run_failover(Kind::Etcd, Kind::Cairn);
    assert_eq!(run_failover(Kind::Cairn, Kind::Etcd), expected);
    assert_eq!(run_failover(Kind::Cairn, Kind::Cairn), expected);
}

#[test]
fn systemd_is_notified() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("notify");
    let socket = std::os::unix::net::UnixDatagram::bind(&path).unwrap();
    let command = Command::new(program(Kind::Cairn));
    let address = format!("--listen-addr=127.0.0.1:{}", free_port());
    let arguments = ["gateway", "start", &address];
    let env = [("NOTIFY_SOCKET", path.to_str().unwrap())];
    let _gateway = Process::spawn(command, &folder.path().join("log"), &arguments, &env);
    let mut datagram = [0; 64];
    let n = socket.recv(&mut datagram).unwrap();
    assert_eq!(&datagram[..n], b"READY=1");
}

/// SRV records name the members. Members without TLS and unreachable members are skipped.
#[test]
fn endpoints_are_discovered_from_srv_records() {
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start(Kind::Cairn, folder.path(), &[]);
    let port = server.url().rsplit(':').next().unwrap().parse().unwrap();
    let names = NameServer::new();
    names.host("a.example.test", Ipv4Addr::LOCALHOST);
    for (service, port) in [
        ("_etcd-client-ssl._tcp.example.test", port),
        ("_etcd-client-ssl._tcp.example.test", free_port()),
        ("_etcd-client-x._tcp.example.test", port),
    ] {
        names.service(service, "a.example.test", port, 0);
    }

    let run = |kind: Kind, arguments: &[&str]| {
        let address = format!("127.0.0.1:{}", free_port());
        let listen = format!("--listen-addr={address}");
        let mut all = vec!["gateway", "start", &listen, "--discovery-srv=example.test"];
        all.extend(arguments);
        let log = folder.path().join("gateway.log");
        let mut process = Process::spawn(names.command(&program(kind)), &log, &all, &[]);
        process.wait_for("ready to proxy client requests");
        let via_gateway = Etcdctl::new(&tool("etcdctl"), &format!("http://{address}"));
        let log = process.log();
        if !log.contains("127.0.0.1:2379") {
            ok(via_gateway.run(&["put", "k", "v"]));
        }
        let last = log.lines().last().unwrap().to_owned();
        (
            log_messages(&log),
            last.contains(&format!("a.example.test.:{port}")),
        )
    };

    for arguments in [
        &[][..],
        &["--insecure-discovery", "--discovery-srv-name=x"],
        // None of these supports TLS, so only the default endpoint remains.
        &["--discovery-srv-name=x"],
    ] {
        let expected = run(Kind::Etcd, arguments);
        assert_eq!(run(Kind::Cairn, arguments), expected, "{arguments:?}");
    }

    let without_records = |kind: Kind| {
        let mut command = names.command(&program(kind));
        command.args(["gateway", "start", "--discovery-srv=nosuch.test"]);
        let output = command.env_clear().output().unwrap();
        let text = String::from_utf8_lossy(&output.stderr).into_owned();
        let last = text.lines().last().unwrap().to_owned();
        (output.status.code(), last)
    };
    let ((expected_code, expected), (code, found)) =
        (without_records(Kind::Etcd), without_records(Kind::Cairn));
    assert_eq!(code, expected_code);
    assert!(found.ends_with(&expected), "{found} / {expected}");
}
