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
    etcdctl::assert_success,
    free_port,
    process::{log_messages, run_subcommand},
    program, tool,
};
use serde_json::{Value, json};

#[test]
fn invalid_arguments_are_reported_like_etcd() {
    // Each command line makes the gateway exit at once. Cairn must exit with etcd's code and print etcd's text.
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
        // Addresses that are invalid, do not resolve, or point to the gateway itself.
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
        let [from_etcd, from_cairn] =
            [Kind::Etcd, Kind::Cairn].map(|kind| run_subcommand(&program(kind), arguments));
        assert_eq!(from_cairn, from_etcd, "{arguments:?}");
    }
}

/// Only Cairn is tested: etcd refuses only its exact listen address, and would forward these endpoints to itself.
#[test]
fn own_address_as_endpoint_is_refused() {
    let port = free_port();
    for (listen_host, endpoint_host) in [
        ("0.0.0.0", "127.0.0.1"),
        ("0.0.0.0", "localhost"),
        ("[::]", "127.0.0.2"),
        ("127.0.0.1", "0.0.0.0"),
        ("0.0.0.0", "[::1]"),
    ] {
        let listen_flag = format!("--listen-addr={listen_host}:{port}");
        let endpoints_flag = format!("--endpoints={endpoint_host}:{port}");
        let arguments = ["gateway", &listen_flag, &endpoints_flag, "start"];
        let (code, stdout, _) = run_subcommand(&program(Kind::Cairn), &arguments);
        assert_eq!(code, Some(1), "{arguments:?}");
        assert!(
            stdout.contains("should not resolve to the gateway listen addr"),
            "{stdout}"
        );
    }
}

/// Counts the connections that a local port has accepted and not closed.
fn open_connections(port: u16) -> usize {
    const TCP_LISTEN: &str = "0A";
    const TCP_TIME_WAIT: &str = "06";

    let socket_table = std::fs::read_to_string("/proc/net/tcp").unwrap();
    let port_suffix = format!(":{port:04X}");
    // The listener does not count, nor do closed connections that the kernel still lists.
    let is_open = |line: &&str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let (local_address, state) = (fields[1], fields[3]);
        local_address.ends_with(&port_suffix) && ![TCP_LISTEN, TCP_TIME_WAIT].contains(&state)
    };
    socket_table.lines().skip(1).filter(is_open).count()
}

/// Two gateways that point to each other cannot detect the loop at startup. Only Cairn is tested, because etcd's
/// gateways use up all file descriptors.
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

    // One client connection circles through both gateways. They must log a warning before the connections pile up.
    let mut client = TcpStream::connect(("127.0.0.1", ports[0])).unwrap();
    client.write_all(b"PRI * HTTP/2.0\r\n").unwrap();
    let expected_warning = "the endpoint does not answer its connections";
    let began = Instant::now();
    while !gateways
        .iter()
        .any(|gateway| gateway.log().contains(expected_warning))
    {
        let connection_counts = ports.map(open_connections);
        assert!(
            connection_counts.iter().all(|count| *count < 600),
            "{connection_counts:?}"
        );
        assert!(began.elapsed() < LIMIT, "nothing is noticed");
        std::thread::sleep(Duration::from_millis(20));
    }

    // When the client leaves, the whole chain of connections closes.
    drop(client);
    while ports.map(open_connections) != [0, 0] {
        assert!(began.elapsed() < LIMIT, "{:?}", ports.map(open_connections));
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Starts a gateway and waits until it serves. Returns its process and its listen address.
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

    // The log line must list the endpoints without their scheme.
    let output = process.log();
    let ready_line = output.lines().find(|line| line.contains("ready to proxy"));
    let ready: Value = serde_json::from_str(ready_line.unwrap()).unwrap();
    let addresses: Vec<&str> = endpoints
        .split(',')
        .map(|url| url.trim_start_matches("http://"))
        .collect();
    assert_eq!(ready["endpoints"], json!(addresses), "{kind:?}");
    (process, address)
}

/// Checks that a gateway spreads clients over two servers, avoids one while it is down, and uses it again when it
/// returns. Returns the gateway's log messages.
fn run_failover(gateway_kind: Kind, member_kind: Kind) -> Vec<String> {
    let folders = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let mut servers = [0, 1].map(|index| Server::start(member_kind, folders[index].path(), &[]));
    // The servers are independent. Each stores its index under the key "name", so a read shows which one answered.
    for (index, server) in servers.iter().enumerate() {
        let direct = Etcdctl::new(&tool("etcdctl"), server.url());
        assert_success(direct.run(&["put", "name", &index.to_string()]));
    }

    let log = folders[0].path().join("gateway.log");
    let endpoints = format!("{},{}", servers[0].url(), servers[1].url());
    let (mut gateway, address) =
        start_gateway(gateway_kind, &log, &endpoints, &["--retry-delay=200ms"]);
    let via_gateway = Etcdctl::new(&tool("etcdctl"), &format!("http://{address}"));
    let answering_servers = || -> Vec<String> {
        let name = |_| assert_success(via_gateway.run(&["get", "name", "--print-value-only"]));
        (0..4)
            .map(name)
            .map(|name| name.trim().to_owned())
            .collect()
    };

    let server_indexes = answering_servers();
    assert!(
        server_indexes.contains(&"0".to_owned()) && server_indexes.contains(&"1".to_owned()),
        "{server_indexes:?}"
    );
    // A watch is one long connection, to whichever member the gateway chose. Its first event takes three lines.
    let watched = via_gateway.run_until(&["watch", "name", "--rev=1"], 3);
    assert!(watched.starts_with("PUT\nname\n"), "{watched}");

    // While server 0 is down, server 1 answers all four reads.
    servers[0].kill();
    assert_eq!(answering_servers(), ["1"; 4]);
    gateway.wait_for("deactivated endpoint");
    gateway.wait_for("failed to activate endpoint");

    servers[0].restart();
    gateway.wait_for("\"activated\"");
    let server_indexes = answering_servers();
    assert!(
        server_indexes.contains(&"0".to_owned()),
        "{server_indexes:?}"
    );
    assert!(gateway.is_running());
    log_messages(&gateway.log())
}

#[test]
fn clients_avoid_dead_member_until_it_returns() {
    // The first argument is the kind of the gateway, the second that of the members.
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
    let length = socket.recv(&mut datagram).unwrap();
    assert_eq!(&datagram[..length], b"READY=1");
}

/// SRV records name the members. Unreachable members are skipped. The suffix "-x" is a custom service name.
#[test]
fn endpoints_are_discovered_from_srv_records() {
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start(Kind::Cairn, folder.path(), &[]);
    let port = server.url().rsplit(':').next().unwrap().parse().unwrap();
    let name_server = NameServer::new();
    name_server.host("a.example.test", Ipv4Addr::LOCALHOST);
    for (service, port) in [
        ("_etcd-client-ssl._tcp.example.test", port),
        ("_etcd-client-ssl._tcp.example.test", free_port()),
        ("_etcd-client-x._tcp.example.test", port),
    ] {
        name_server.service(service, "a.example.test", port, 0);
    }

    // Starts a gateway. Returns its log messages, and whether its last log line names the discovered member.
    let run = |kind: Kind, arguments: &[&str]| {
        let address = format!("127.0.0.1:{}", free_port());
        let listen = format!("--listen-addr={address}");
        let mut all_arguments = vec!["gateway", "start", &listen, "--discovery-srv=example.test"];
        all_arguments.extend(arguments);
        let log = folder.path().join("gateway.log");
        let mut process = Process::spawn(
            name_server.command(&program(kind)),
            &log,
            &all_arguments,
            &[],
        );
        process.wait_for("ready to proxy client requests");
        let via_gateway = Etcdctl::new(&tool("etcdctl"), &format!("http://{address}"));
        let log = process.log();
        // A gateway that fell back to the default endpoint has no server behind it.
        if !log.contains("127.0.0.1:2379") {
            assert_success(via_gateway.run(&["put", "k", "v"]));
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
        // The only member of this service has no TLS, so the gateway falls back to the default endpoint.
        &["--discovery-srv-name=x"],
    ] {
        let expected = run(Kind::Etcd, arguments);
        assert_eq!(run(Kind::Cairn, arguments), expected, "{arguments:?}");
    }

    // For a domain without SRV records, both gateways exit with the same code and message.
    let without_records = |kind: Kind| {
        let mut command = name_server.command(&program(kind));
        command.args(["gateway", "start", "--discovery-srv=nosuch.test"]);
        let output = command.env_clear().output().unwrap();
        let text = String::from_utf8_lossy(&output.stderr).into_owned();
        let last_line = text.lines().last().unwrap().to_owned();
        (output.status.code(), last_line)
    };
    let (expected_code, expected) = without_records(Kind::Etcd);
    let (code, found) = without_records(Kind::Cairn);
    assert_eq!(code, expected_code);
    assert!(found.ends_with(&expected), "{found} / {expected}");
}

#[test]
fn gateway_serves_while_nothing_reads_its_log() {
    let folder = tempfile::tempdir().unwrap();
    let member = Server::start(Kind::Cairn, folder.path(), &[]);
    let (_unread, mut log) = std::os::unix::net::UnixStream::pair().unwrap();
    log.set_nonblocking(true).unwrap();
    while log.write(b"full").is_ok() {}
    log.set_nonblocking(false).unwrap();

    let address = format!("127.0.0.1:{}", free_port());
    let gateway = Command::new(program(Kind::Cairn))
        .args([
            "gateway",
            "start",
            "--listen-addr",
            &address,
            "--endpoints",
            member.url(),
        ])
        .stderr(std::os::fd::OwnedFd::from(log))
        .spawn();
    let mut gateway = gateway.unwrap();
    let put =
        crate::commands::inspect::cairn(&address, "put k v --dial-timeout=1m --command-timeout=1m")
            .output();
    gateway.kill().unwrap();
    gateway.wait().unwrap();
    assert_eq!(put.unwrap().stdout, b"OK\n");
}
