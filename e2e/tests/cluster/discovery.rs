//! Bootstrap by discovery: from SRV records and from keys in another cluster, compared and mixed with real etcd.

use std::{
    net::Ipv4Addr,
    path::{Path, PathBuf},
    process::{Command, ExitStatus},
    time::{Duration, Instant},
};

use e2e::{
    Authority, Etcdctl, Issue, KeyFiles, Kind, NameServer, Process, Server,
    client::{self, eventually},
    etcdctl::ok,
    free_port, program, replace, tool,
};
use proto::etcdserverpb::{MemberListRequest, cluster_client::ClusterClient};
use serde_json::Value;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    time::timeout,
};

use Kind::{Cairn, Etcd};

const READY: &str = "ready to serve client requests";

/// A member that discovers its peers.
struct Member {
    name: &'static str,
    client_url: String,
    peer_port: u16,
    flags: Vec<String>,
    folder: PathBuf,
}

impl Member {
    fn new(name: &'static str, folder: &Path) -> Self {
        Self {
            name,
            client_url: format!("http://127.0.0.1:{}", free_port()),
            peer_port: free_port(),
            flags: Vec::new(),
            folder: folder.to_owned(),
        }
    }

    /// Sets the member's own flags.
    fn with_flags(mut self, flags: &[String]) -> Self {
        self.flags.extend_from_slice(flags);
        self
    }

    /// Starts the member with `command`, which runs Cairn or etcd.
    fn launch(&self, command: Command, scheme: &str, env: &[(&str, &str)]) -> Process {
        let peer_url = format!("{scheme}://127.0.0.1:{}", self.peer_port);
        let mut arguments = vec![
            format!("--name={}", self.name),
            format!("--data-dir={}", self.folder.join(self.name).display()),
            format!("--listen-client-urls={}", self.client_url),
            format!("--advertise-client-urls={}", self.client_url),
            format!("--listen-peer-urls={peer_url}"),
            format!("--initial-advertise-peer-urls={peer_url}"),
        ];
        arguments.extend_from_slice(&self.flags);
        let log = self.folder.join(format!("{}.log", self.name));
        Process::spawn(command, &log, &arguments, env)
    }
}

/// Name, ID and peer URLs of each member, as the one at `url` knows them.
async fn list_members(url: &str) -> Vec<(String, u64, Vec<String>)> {
    let mut cluster = ClusterClient::new(client::channel(url));
    client::eventually("members with names", async || {
        let request = MemberListRequest { linearizable: true };
        let list = cluster
            .member_list(request)
            .await
            .map_err(|status| status.to_string())?
            .into_inner();
        let mut members: Vec<_> = list
            .members
            .into_iter()
            .map(|member| (member.name, member.id, member.peer_ur_ls))
            .collect();
        members.sort();
        // Each member publishes its own name once it serves.
        if members
            .iter()
            .all(|(name, ..)| ["a", "b", "c"].contains(&name.as_str()))
        {
            Ok(members)
        } else {
            Err(format!("{members:?}"))
        }
    })
    .await
}

/// Checks that all members serve, list the same members, and replicate each other's writes.
async fn assert_one_cluster(members: &[Member], processes: &mut [Process]) {
    for process in processes.iter_mut() {
        process.wait_for(READY);
    }
    let expected = list_members(&members[0].client_url).await;
    assert_eq!(expected.len(), members.len());
    for (index, member) in members.iter().enumerate() {
        assert_eq!(list_members(&member.client_url).await, expected);
        client::put(&member.client_url, member.name, &index.to_string()).await;
        for other in members {
            let found = client::get(&other.client_url, member.name, false).await;
            assert_eq!(found, Some(index.to_string()));
        }
    }
}

/// The error that a server exited with.
fn last_error(process: &Process) -> String {
    let log = process.log();
    log.lines()
        .filter_map(|line| {
            let line: Value = serde_json::from_str(line).ok()?;
            let level = line["level"].as_str()?.to_owned();
            let is_fatal = ["fatal", "error"].contains(&level.as_str())
                || line["msg"].as_str()?.starts_with("failed to bootstrap");
            is_fatal.then(|| line["error"].as_str().map(str::to_owned))?
        })
        .next_back()
        .unwrap_or_else(|| panic!("no error:\n{log}"))
}

/// A name server with one host name for each member, which resolves to this machine.
fn dns_with_hosts(members: &[Member]) -> NameServer {
    let dns = NameServer::new();
    for member in members {
        dns.host(&host_of(member), Ipv4Addr::LOCALHOST);
    }
    dns
}

fn host_of(member: &Member) -> String {
    format!("{}.example.test", member.name)
}

/// Like `dns_with_hosts`, with an SRV record for each member.
fn dns_with_srv_records(members: &[Member], service: &str) -> NameServer {
    let dns = dns_with_hosts(members);
    for member in members {
        dns.service(
            &format!("{service}._tcp.example.test"),
            &host_of(member),
            member.peer_port,
            0,
        );
    }
    dns
}

fn three_members(folder: &Path, flags: &[&str]) -> Vec<Member> {
    let flags: Vec<String> = flags.iter().map(|&flag| flag.to_owned()).collect();
    let member = |name| Member::new(name, folder).with_flags(&flags);
    ["a", "b", "c"].map(member).into()
}

#[tokio::test]
async fn members_are_discovered_by_srv_records() {
    for (kinds, service, extra_flag) in [
        ([Cairn, Cairn, Cairn], "_etcd-server", None),
        (
            [Cairn, Etcd, Etcd],
            "_etcd-server-x",
            Some("--discovery-srv-name=x"),
        ),
        ([Etcd, Cairn, Cairn], "_etcd-server", None),
    ] {
        let folder = tempfile::tempdir().unwrap();
        let mut flags = vec!["--discovery-srv=example.test"];
        flags.extend(extra_flag);
        let members = three_members(folder.path(), &flags);
        let dns = dns_with_srv_records(&members, service);
        let launch =
            |member: &Member, kind: Kind| member.launch(dns.command(&program(kind)), "http", &[]);
        let mut processes: Vec<Process> = members
            .iter()
            .zip(kinds)
            .map(|(member, kind)| launch(member, kind))
            .collect();
        assert_one_cluster(&members, &mut processes).await;

        // A member with data needs no SRV records, only the host names.
        drop(dns);
        let dns = dns_with_hosts(&members);
        for (index, kind) in kinds.into_iter().enumerate() {
            processes[index].kill();
            processes[index] = members[index].launch(dns.command(&program(kind)), "http", &[]);
        }
        assert_one_cluster(&members, &mut processes).await;
    }
}

/// Without a configured CA, a dialed member must present a certificate for the discovery domain, whichever host the
/// records name.
#[tokio::test]
async fn discovered_members_need_certificate_for_domain() {
    let folder = tempfile::tempdir().unwrap();
    let ca = Authority::new("ca");
    let bundle = folder.path().join("ca.crt");
    replace(&bundle, ca.pem().as_bytes());
    // In place of the system's CAs.
    let env = [("SSL_CERT_FILE", bundle.to_str().unwrap())];
    let issue = |file: &str, host: &'static str| {
        let issue = Issue {
            hosts: vec![host],
            ..Issue::default()
        };
        ca.issue(folder.path(), file, &issue)
    };
    let flags = |files: &KeyFiles| {
        [
            "--discovery-srv=example.test".to_owned(),
            format!("--peer-cert-file={}", files.certificate.display()),
            format!("--peer-key-file={}", files.key.display()),
        ]
    };

    let domain_flags = flags(&issue("domain", "example.test"));
    let members: Vec<Member> = three_members(folder.path(), &[])
        .into_iter()
        .map(|member| member.with_flags(&domain_flags))
        .collect();
    let dns = dns_with_srv_records(&members, "_etcd-server-ssl");
    let kinds = [Cairn, Etcd, Cairn];
    let mut processes: Vec<Process> = members
        .iter()
        .zip(kinds)
        .map(|(member, kind)| member.launch(dns.command(&program(kind)), "https", &env))
        .collect();
    assert_one_cluster(&members, &mut processes).await;

    // After a restart, etcd would no longer know which name to verify.
    processes[0].kill();
    processes[0] = members[0].launch(dns.command(&program(Cairn)), "https", &env);
    assert_one_cluster(&members, &mut processes).await;
    drop(processes);

    // Certificates for only the hosts are rejected: neither kind forms a cluster.
    for kind in [Cairn, Etcd] {
        let folder = tempfile::tempdir().unwrap();
        let members: Vec<Member> = ["a", "b"]
            .map(|name| {
                let host = format!("{name}.example.test");
                let files = issue(name, Box::leak(host.into_boxed_str()));
                Member::new(name, folder.path()).with_flags(&flags(&files))
            })
            .into();
        let dns = dns_with_srv_records(&members, "_etcd-server-ssl");
        let launch = |member: &Member| member.launch(dns.command(&program(kind)), "https", &env);
        let mut processes: Vec<Process> = members.iter().map(launch).collect();
        let expected_text = match kind {
            Etcd => "tls: bad certificate",
            _ => "x509: certificate is valid for",
        };
        processes[0].wait_for(expected_text);
        assert!(!processes[0].log().contains(READY));
    }
}

/// Adds the records of a test case to a name server.
type AddRecords<'a> = &'a dyn Fn(&NameServer, &Member);

#[test]
fn unusable_records_fail_with_etcds_errors() {
    let exit_of = |kind: Kind, add_records: AddRecords<'_>| {
        let folder = tempfile::tempdir().unwrap();
        let flags = ["--discovery-srv=example.test".to_owned()];
        let member = Member::new("a", folder.path()).with_flags(&flags);
        let dns = NameServer::new();
        add_records(&dns, &member);
        let mut process = member.launch(dns.command(&program(kind)), "http", &[]);
        let status = process.wait_end();
        let error = last_error(&process)
            .replace(&dns.address(), "SERVER")
            .replace(&member.peer_port.to_string(), "PORT");
        (status.code(), error)
    };

    let host = "a.example.test";
    let no_records = |_: &NameServer, _: &Member| {};
    let other_address = |dns: &NameServer, member: &Member| {
        dns.host(host, Ipv4Addr::new(127, 0, 0, 9));
        dns.service("_etcd-server._tcp.example.test", host, member.peer_port, 0);
    };
    let tls_only = |dns: &NameServer, member: &Member| {
        dns.host(host, Ipv4Addr::LOCALHOST);
        dns.service(
            "_etcd-server-ssl._tcp.example.test",
            host,
            member.peer_port,
            0,
        );
    };
    let cases: [(&str, AddRecords<'_>); 3] = [
        ("nothing", &no_records),
        ("another", &other_address),
        ("secure", &tls_only),
    ];

    for (case, add_records) in cases {
        let ((code, found), (expected_code, expected)) =
            (exit_of(Cairn, add_records), exit_of(Etcd, add_records));
        assert_eq!(code, expected_code, "{case}");
        assert!(found.starts_with(&expected), "{case}: {found} / {expected}");
    }
}

/// The cluster that holds the registry.
struct Registry {
    server: Server,
    etcdctl: Etcdctl,
    _folder: tempfile::TempDir,
}

impl Registry {
    fn new(kind: Kind) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let server = Server::start(kind, folder.path(), &[]);
        let etcdctl = Etcdctl::new(&tool("etcdctl"), server.url());
        Self {
            server,
            etcdctl,
            _folder: folder,
        }
    }

    fn set_size(&self, token: &str, set_size: &str) {
        let key = format!("/_etcd/registry/{token}/_config/size");
        ok(self.etcdctl.run(&["put", &key, set_size]));
    }

    fn flags(&self, token: &str) -> Vec<String> {
        vec![
            format!("--discovery-token={token}"),
            format!("--discovery-endpoints={}", self.server.url()),
        ]
    }
}

fn launch_all(members: &[Member], kinds: &[Kind]) -> Vec<Process> {
    members
        .iter()
        .zip(kinds)
        .map(|(member, kind)| member.launch(Command::new(program(*kind)), "http", &[]))
        .collect()
}

#[tokio::test]
async fn members_are_discovered_through_registry() {
    for (registry_kind, kinds) in [
        (Etcd, [Cairn, Cairn, Cairn]),
        (Cairn, [Cairn, Cairn, Cairn]),
        (Etcd, [Cairn, Etcd, Cairn]),
        (Cairn, [Etcd, Cairn, Etcd]),
    ] {
        let registry = Registry::new(registry_kind);
        registry.set_size("t", "3");
        let folder = tempfile::tempdir().unwrap();
        let members: Vec<Member> = three_members(folder.path(), &[])
            .into_iter()
            .map(|member| member.with_flags(&registry.flags("t")))
            .collect();
        let mut processes = launch_all(&members, &kinds);
        assert_one_cluster(&members, &mut processes).await;

        // The cluster is full for a further member of either kind.
        for kind in [Etcd, Cairn] {
            let folder = tempfile::tempdir().unwrap();
            let late = Member::new("late", folder.path()).with_flags(&registry.flags("t"));
            let mut process = late.launch(Command::new(program(kind)), "http", &[]);
            let status: ExitStatus = process.wait_end();
            assert_eq!(status.code(), Some(1));
            let log = process.log();
            for line in [
                "failed to join discovery cluster (discovery: cluster is full)",
                "do not reuse discovery token; generate a new one to bootstrap a cluster",
            ] {
                assert!(log.contains(line), "{kind:?}: {log}");
            }
        }

        // An existing member restarts without the registry.
        drop(registry);
        processes[0].kill();
        processes[0] = members[0].launch(Command::new(program(kinds[0])), "http", &[]);
        assert_one_cluster(&members, &mut processes).await;
    }
}

#[tokio::test]
async fn discovery_waits_for_restarted_registry() {
    for registry_kind in [Etcd, Cairn] {
        let mut registry = Registry::new(registry_kind);
        registry.set_size("t", "3");
        let folder = tempfile::tempdir().unwrap();
        let members: Vec<Member> = three_members(folder.path(), &[])
            .into_iter()
            .map(|member| member.with_flags(&registry.flags("t")))
            .collect();
        let mut processes = launch_all(&members[..2], &[Cairn, Cairn]);
        for process in &mut processes {
            process.wait_for("waiting for peers from discovery service");
        }
        registry.server.kill();
        processes.extend(launch_all(&members[2..], &[Cairn]));
        processes[2].wait_for("retry connecting to discovery service");
        registry.server.restart();
        assert_one_cluster(&members, &mut processes).await;
    }
}

#[test]
fn registry_without_size_fails_like_etcd() {
    let registry = Registry::new(Etcd);
    registry.set_size("bad", "three");
    registry.set_size("none", "0");
    let exit_of = |kind: Kind, token: &str| {
        let folder = tempfile::tempdir().unwrap();
        let member = Member::new("a", folder.path()).with_flags(&registry.flags(token));
        let mut process = member.launch(Command::new(program(kind)), "http", &[]);
        (process.wait_end().code(), last_error(&process))
    };
    for token in ["missing", "bad", "none"] {
        assert_eq!(exit_of(Cairn, token), exit_of(Etcd, token), "{token}");
    }
}

/// The registry requires authentication and mutual TLS.
#[tokio::test]
async fn registry_with_auth_and_mutual_tls_works() {
    let folder = tempfile::tempdir().unwrap();
    let ca = Authority::new("ca");
    let bundle = folder.path().join("ca.crt");
    replace(&bundle, ca.pem().as_bytes());
    let server_files = ca.issue(folder.path(), "server", &Issue::default());
    // Otherwise the certificate's common name would select a user.
    let client_files = ca.issue(folder.path(), "shown", &Issue::default());
    let path = |file: &Path| file.display().to_string();
    let port = free_port();
    let url = format!("https://127.0.0.1:{port}");

    for registry_kind in [Etcd, Cairn] {
        let data = tempfile::tempdir().unwrap();
        let arguments = [
            format!("--data-dir={}", path(&data.path().join("data"))),
            format!("--listen-client-urls={url}"),
            format!("--advertise-client-urls={url}"),
            format!("--listen-peer-urls=http://127.0.0.1:{}", free_port()),
            format!("--cert-file={}", path(&server_files.certificate)),
            format!("--key-file={}", path(&server_files.key)),
            format!("--trusted-ca-file={}", path(&bundle)),
        ];
        let command = Command::new(program(registry_kind));
        let mut server = Process::spawn(command, &data.path().join("log"), &arguments, &[]);
        server.wait_for(READY);

        let etcdctl = |more: &[&str]| {
            let mut command = Command::new(tool("etcdctl"));
            command.args(["--endpoints", &url, "--cacert", &path(&bundle)]);
            command.args([
                "--cert",
                &path(&client_files.certificate),
                "--key",
                &path(&client_files.key),
            ]);
            let output = command.args(more).env_clear().output().unwrap();
            assert!(output.status.success(), "{more:?}: {output:?}");
        };
        etcdctl(&["put", "/_etcd/registry/t/_config/size", "3"]);
        etcdctl(&["user", "add", "root:pass"]);
        etcdctl(&["user", "grant-role", "root", "root"]);
        etcdctl(&["user", "add", "finder:word"]);
        etcdctl(&["role", "add", "finder"]);
        etcdctl(&[
            "role",
            "grant-permission",
            "--prefix",
            "finder",
            "readwrite",
            "/_etcd/registry/",
        ]);
        etcdctl(&["user", "grant-role", "finder", "finder"]);
        etcdctl(&["auth", "enable"]);

        let trust_ca = format!("--discovery-cacert={}", path(&bundle));
        let skip_verify = "--discovery-insecure-skip-tls-verify".to_owned();
        let flags = |password: &str, trust: &String| {
            vec![
                "--discovery-token=t".to_owned(),
                format!("--discovery-endpoints=127.0.0.1:{port}"),
                trust.clone(),
                format!("--discovery-cert={}", path(&client_files.certificate)),
                format!("--discovery-key={}", path(&client_files.key)),
                "--discovery-user=finder".to_owned(),
                format!("--discovery-password={password}"),
            ]
        };

        let exit_with_wrong_password = |kind: Kind| {
            let member = Member::new("a", data.path()).with_flags(&flags("wrong", &trust_ca));
            let mut process = member.launch(Command::new(program(kind)), "http", &[]);
            let status = process.wait_end();
            let error = last_error(&process);
            // etcd's log begins with the whole command line.
            assert!(kind == Etcd || !process.log().contains("wrong"));
            (status.code(), error)
        };
        let found = exit_with_wrong_password(Cairn);
        std::fs::remove_dir_all(data.path().join("a")).ok();
        assert_eq!(found, exit_with_wrong_password(Etcd));
        std::fs::remove_dir_all(data.path().join("a")).ok();

        let members: Vec<Member> = three_members(data.path(), &[])
            .into_iter()
            .zip([&trust_ca, &skip_verify, &skip_verify])
            .map(|(member, trust)| member.with_flags(&flags("word", trust)))
            .collect();
        let mut processes = launch_all(&members, &[Cairn, Etcd, Cairn]);
        assert_one_cluster(&members, &mut processes).await;
    }
}

/// A member whose registry accepts the connection and never responds.
struct StalledDiscovery {
    process: Process,
    connection: TcpStream,
    began: Instant,
    _registry: TcpListener,
    _folder: tempfile::TempDir,
}

impl StalledDiscovery {
    async fn new(kind: Kind, flags: &[&str]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let registry = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = registry.local_addr().unwrap();
        let mut all_flags = vec![
            "--discovery-token=t".to_owned(),
            format!("--discovery-endpoints={endpoint}"),
        ];
        all_flags.extend(flags.iter().map(|&flag| flag.to_owned()));
        let member = Member::new("a", folder.path()).with_flags(&all_flags);
        let began = Instant::now();
        let process = member.launch(Command::new(program(kind)), "http", &[]);
        let accepted = timeout(client::LIMIT, registry.accept()).await;
        Self {
            process,
            connection: accepted.expect("a connection").unwrap().0,
            began,
            _registry: registry,
            _folder: folder,
        }
    }

    /// The times of the keepalive ping and of the disconnect, both since the member's start. A slow machine makes them
    /// longer, never shorter.
    async fn measure_keepalive(&mut self) -> (Duration, Duration) {
        /// The initial SETTINGS frame of HTTP/2, and the acknowledgement of the peer's settings.
        const SETTINGS: [u8; 18] = [0, 0, 0, 4, 0, 0, 0, 0, 0, 0, 0, 0, 4, 1, 0, 0, 0, 0];
        const PREFACE_BYTES: usize = 24;
        const PING_FRAME: u8 = 6;

        self.connection.write_all(&SETTINGS).await.unwrap();
        let mut preface = [0; PREFACE_BYTES];
        self.connection.read_exact(&mut preface).await.unwrap();

        let mut pinged_after = None;
        let mut head = [0; 9];
        while self.connection.read_exact(&mut head).await.is_ok() {
            let [a, b, c, kind, ..] = head;
            let mut payload = vec![0; u32::from_be_bytes([0, a, b, c]) as usize];
            self.connection.read_exact(&mut payload).await.unwrap();
            if kind == PING_FRAME {
                pinged_after.get_or_insert_with(|| self.began.elapsed());
            }
        }
        let pinged_after = pinged_after.expect("a ping before the disconnect");
        (pinged_after, self.began.elapsed())
    }
}

/// Each configured timeout is longer than its default.
#[tokio::test]
async fn discovery_timeout_flags_take_effect() {
    let first_byte = async |kind, flag| {
        let mut stalled = StalledDiscovery::new(kind, &[flag]).await;
        timeout(client::LIMIT, stalled.connection.read_u8())
            .await
            .unwrap()
            .unwrap()
    };

    let dial_timeout = async |kind| {
        let flags = [
            "--discovery-user=u",
            "--discovery-password=p",
            "--discovery-dial-timeout=5s",
        ];
        let mut stalled = StalledDiscovery::new(kind, &flags).await;
        eventually("an end", async || {
            if stalled.process.is_running() {
                Err(stalled.process.log())
            } else {
                Ok(())
            }
        })
        .await;
        assert!(stalled.began.elapsed() > Duration::from_secs(5), "{kind:?}");
        last_error(&stalled.process)
    };

    let request_timeout = async |kind| {
        let stalled = StalledDiscovery::new(kind, &["--discovery-request-timeout=8s"]).await;
        eventually("a failure", async || {
            let log = stalled.process.log();
            log.contains("failed to get cluster size from discovery service")
                .then_some(())
                .ok_or(log)
        })
        .await;
        assert!(stalled.began.elapsed() > Duration::from_secs(8), "{kind:?}");
    };

    let keepalive = async |kind| {
        let flags = [
            "--discovery-request-timeout=1m",
            "--discovery-keepalive-time=13s",
            "--discovery-keepalive-timeout=9s",
        ];
        let mut stalled = StalledDiscovery::new(kind, &flags).await;
        let (pinged_after, disconnected_after) =
            timeout(client::LIMIT, stalled.measure_keepalive())
                .await
                .unwrap();
        assert!(
            pinged_after >= Duration::from_secs(13),
            "{kind:?}: {pinged_after:?}"
        );
        assert!(
            disconnected_after >= Duration::from_secs(13 + 9),
            "{kind:?}: {disconnected_after:?}"
        );
    };

    let both = [Cairn, Etcd].map(async |kind| {
        let (plain, secured, error, (), ()) = tokio::join!(
            first_byte(kind, "--discovery-insecure-transport=true"),
            first_byte(kind, "--discovery-insecure-transport=false"),
            dial_timeout(kind),
            request_timeout(kind),
            keepalive(kind),
        );
        (plain, secured, error)
    });
    let results = futures::future::join_all(both).await;
    assert_eq!(results[0], results[1]);
    // The first bytes of HTTP/2 and of TLS.
    assert_eq!((results[0].0, results[0].1), (b'P', 0x16));
}
