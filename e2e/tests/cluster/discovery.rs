//! Bootstrap by discovery, from SRV records or from keys in another cluster. Cairn is compared with real etcd, and also
//! forms clusters together with it.

use std::{
    net::Ipv4Addr,
    path::{Path, PathBuf},
    process::{Command, ExitStatus},
    time::{Duration, Instant},
};

use e2e::{
    Authority, CertificateSpec, Etcdctl, KeyFiles, Kind, NameServer, Process, Server,
    client::{self, eventually},
    etcdctl::assert_success,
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

/// The value of the `serializable` argument of `get` that asks for a linearizable read.
const LINEARIZABLE: bool = false;

/// What a member logs once it serves clients.
const READY: &str = "ready to serve client requests";
/// The discovery token under which the members register.
const TOKEN: &str = "t";
/// The priority of every SRV record.
const SRV_PRIORITY: u16 = 0;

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

    /// Adds flags to those that `launch` always passes.
    fn with_flags(mut self, flags: &[String]) -> Self {
        self.flags.extend_from_slice(flags);
        self
    }

    /// Starts the member with `command`, which runs Cairn or etcd.
    fn launch(&self, command: Command, peer_scheme: &str, env: &[(&str, &str)]) -> Process {
        let peer_url = format!("{peer_scheme}://127.0.0.1:{}", self.peer_port);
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

/// Waits until all members have published their names. Returns `(name, ID, peer URLs)` of each, as listed at `url`.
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
            let found = client::get(&other.client_url, member.name, LINEARIZABLE).await;
            assert_eq!(found, Some(index.to_string()));
        }
    }
}

/// The `error` field of the last error line in a server's JSON log, which is the reason for its exit.
fn last_error(process: &Process) -> String {
    let log = process.log();
    log.lines()
        .filter_map(|line| {
            let line: Value = serde_json::from_str(line).ok()?;
            let level = line["level"].as_str()?.to_owned();
            let is_fatal = ["fatal", "error"].contains(&level.as_str())
                || line["msg"].as_str()?.starts_with("failed to bootstrap");
            if !is_fatal {
                return None;
            }
            line["error"].as_str().map(str::to_owned)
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
            SRV_PRIORITY,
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
    // (kinds of the three members, SRV service name, flag that selects that name)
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

/// Without a configured CA, a peer must present a certificate for the discovery domain. A certificate for the host that
/// the SRV record names is not enough.
#[tokio::test]
async fn discovered_members_need_certificate_for_domain() {
    let folder = tempfile::tempdir().unwrap();
    let ca = Authority::new("ca");
    let bundle = folder.path().join("ca.crt");
    replace(&bundle, ca.pem().as_bytes());
    // Make the test's CA the only one that the system trusts.
    let env = [("SSL_CERT_FILE", bundle.to_str().unwrap())];
    let issue = |file: &str, host: &'static str| {
        let spec = CertificateSpec {
            hosts: vec![host],
            ..CertificateSpec::default()
        };
        ca.issue(folder.path(), file, &spec)
    };
    let flags = |files: &KeyFiles| {
        [
            "--discovery-srv=example.test".to_owned(),
            format!("--peer-cert-file={}", files.certificate.display()),
            format!("--peer-key-file={}", files.key.display()),
        ]
    };

    // With certificates for the domain, a mixed cluster forms.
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

    // Cairn still verifies the domain after a restart. etcd is not restarted, because it would forget the domain.
    processes[0].kill();
    processes[0] = members[0].launch(dns.command(&program(Cairn)), "https", &env);
    assert_one_cluster(&members, &mut processes).await;
    drop(processes);

    // Certificates that name a member's host but not the domain are rejected, by both Cairn and etcd.
    for kind in [Cairn, Etcd] {
        let folder = tempfile::tempdir().unwrap();
        let members: Vec<Member> = ["a", "b"]
            .map(|name| {
                let host = format!("{name}.example.test");
                // A certificate spec needs a `'static` host name.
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
    // Starts a member with the given DNS records. Returns its exit code and error, without the varying addresses.
    let run_until_exit = |kind: Kind, add_records: AddRecords<'_>| {
        let folder = tempfile::tempdir().unwrap();
        let flags = ["--discovery-srv=example.test".to_owned()];
        let member = Member::new("a", folder.path()).with_flags(&flags);
        let dns = NameServer::new();
        add_records(&dns, &member);
        let mut process = member.launch(dns.command(&program(kind)), "http", &[]);
        let status = process.wait_for_exit();
        let error = last_error(&process)
            .replace(&dns.address(), "SERVER")
            .replace(&member.peer_port.to_string(), "PORT");
        (status.code(), error)
    };

    // No case has a usable record for the member: there is none, or one for another address, or one only for TLS.
    let host = "a.example.test";
    let no_records = |_: &NameServer, _: &Member| {};
    let other_address = |dns: &NameServer, member: &Member| {
        dns.host(host, Ipv4Addr::new(127, 0, 0, 9));
        dns.service(
            "_etcd-server._tcp.example.test",
            host,
            member.peer_port,
            SRV_PRIORITY,
        );
    };
    let tls_only = |dns: &NameServer, member: &Member| {
        dns.host(host, Ipv4Addr::LOCALHOST);
        dns.service(
            "_etcd-server-ssl._tcp.example.test",
            host,
            member.peer_port,
            SRV_PRIORITY,
        );
    };
    let cases: [(&str, AddRecords<'_>); 3] = [
        ("no records", &no_records),
        ("other address", &other_address),
        ("TLS only", &tls_only),
    ];

    for (case, add_records) in cases {
        let (cairn_code, cairn_error) = run_until_exit(Cairn, add_records);
        let (etcd_code, etcd_error) = run_until_exit(Etcd, add_records);
        assert_eq!(cairn_code, etcd_code, "{case}");
        assert!(
            cairn_error.starts_with(&etcd_error),
            "{case}: {cairn_error} / {etcd_error}"
        );
    }
}

/// The discovery service: a separate cluster in which new members register under a token and find each other.
struct DiscoveryCluster {
    server: Server,
    etcdctl: Etcdctl,
    _folder: tempfile::TempDir,
}

impl DiscoveryCluster {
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

    /// Sets the number of members that the cluster with this discovery token will have.
    fn set_size(&self, token: &str, size: &str) {
        let key = format!("/_etcd/registry/{token}/_config/size");
        assert_success(self.etcdctl.run(&["put", &key, size]));
    }

    /// The flags with which a member uses this discovery cluster.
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
    for (discovery_kind, kinds) in [
        (Etcd, [Cairn, Cairn, Cairn]),
        (Cairn, [Cairn, Cairn, Cairn]),
        (Etcd, [Cairn, Etcd, Cairn]),
        (Cairn, [Etcd, Cairn, Etcd]),
    ] {
        let discovery = DiscoveryCluster::new(discovery_kind);
        discovery.set_size(TOKEN, "3");
        let folder = tempfile::tempdir().unwrap();
        let members: Vec<Member> = three_members(folder.path(), &[])
            .into_iter()
            .map(|member| member.with_flags(&discovery.flags(TOKEN)))
            .collect();
        let mut processes = launch_all(&members, &kinds);
        assert_one_cluster(&members, &mut processes).await;

        // A fourth member is refused, whether it is etcd or Cairn, because the cluster is full.
        for kind in [Etcd, Cairn] {
            let folder = tempfile::tempdir().unwrap();
            let late = Member::new("late", folder.path()).with_flags(&discovery.flags(TOKEN));
            let mut process = late.launch(Command::new(program(kind)), "http", &[]);
            let status: ExitStatus = process.wait_for_exit();
            assert_eq!(status.code(), Some(1));
            let log = process.log();
            for line in [
                "failed to join discovery cluster (discovery: cluster is full)",
                "do not reuse discovery token; generate a new one to bootstrap a cluster",
            ] {
                assert!(log.contains(line), "{kind:?}: {log}");
            }
        }

        // An existing member restarts without the discovery cluster.
        drop(discovery);
        processes[0].kill();
        processes[0] = members[0].launch(Command::new(program(kinds[0])), "http", &[]);
        assert_one_cluster(&members, &mut processes).await;
    }
}

#[tokio::test]
async fn discovery_waits_for_restarted_registry() {
    for discovery_kind in [Etcd, Cairn] {
        let mut discovery = DiscoveryCluster::new(discovery_kind);
        discovery.set_size(TOKEN, "3");
        let folder = tempfile::tempdir().unwrap();
        let members: Vec<Member> = three_members(folder.path(), &[])
            .into_iter()
            .map(|member| member.with_flags(&discovery.flags(TOKEN)))
            .collect();
        // Two members register and wait. The discovery cluster then goes down before the third member starts.
        let mut processes = launch_all(&members[..2], &[Cairn, Cairn]);
        for process in &mut processes {
            process.wait_for("waiting for peers from discovery service");
        }
        discovery.server.kill();
        processes.extend(launch_all(&members[2..], &[Cairn]));
        processes[2].wait_for("retry connecting to discovery service");
        discovery.server.restart();
        assert_one_cluster(&members, &mut processes).await;
    }
}

#[test]
fn registry_without_size_fails_like_etcd() {
    let discovery = DiscoveryCluster::new(Etcd);
    discovery.set_size("size-not-a-number", "three");
    discovery.set_size("size-zero", "0");
    let run_until_exit = |kind: Kind, token: &str| {
        let folder = tempfile::tempdir().unwrap();
        let member = Member::new("a", folder.path()).with_flags(&discovery.flags(token));
        let mut process = member.launch(Command::new(program(kind)), "http", &[]);
        (process.wait_for_exit().code(), last_error(&process))
    };
    for token in ["size-missing", "size-not-a-number", "size-zero"] {
        assert_eq!(
            run_until_exit(Cairn, token),
            run_until_exit(Etcd, token),
            "{token}"
        );
    }
}

/// The discovery cluster requires authentication and mutual TLS.
#[tokio::test]
async fn registry_with_auth_and_mutual_tls_works() {
    let folder = tempfile::tempdir().unwrap();
    let ca = Authority::new("ca");
    let bundle = folder.path().join("ca.crt");
    replace(&bundle, ca.pem().as_bytes());
    let server_files = ca.issue(folder.path(), "server", &CertificateSpec::default());
    // Members present this certificate for TLS, but log in with a password.
    let client_files = ca.issue(folder.path(), "client", &CertificateSpec::default());
    let path = |file: &Path| file.display().to_string();
    let port = free_port();
    let url = format!("https://127.0.0.1:{port}");

    for discovery_kind in [Etcd, Cairn] {
        // Start the discovery cluster with TLS.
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
        let command = Command::new(program(discovery_kind));
        let mut server = Process::spawn(command, &data.path().join("log"), &arguments, &[]);
        server.wait_for(READY);

        let etcdctl = |arguments: &[&str]| {
            let mut command = Command::new(tool("etcdctl"));
            command.args(["--endpoints", &url, "--cacert", &path(&bundle)]);
            command.args([
                "--cert",
                &path(&client_files.certificate),
                "--key",
                &path(&client_files.key),
            ]);
            let output = command.args(arguments).env_clear().output().unwrap();
            assert!(output.status.success(), "{arguments:?}: {output:?}");
        };
        // Set the cluster size, and create the user `finder` (password `word`) with access to the registry's keys.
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
        let flags = |password: &str, trust_flag: &String| {
            vec![
                "--discovery-token=t".to_owned(),
                format!("--discovery-endpoints=127.0.0.1:{port}"),
                trust_flag.clone(),
                format!("--discovery-cert={}", path(&client_files.certificate)),
                format!("--discovery-key={}", path(&client_files.key)),
                "--discovery-user=finder".to_owned(),
                format!("--discovery-password={password}"),
            ]
        };

        // With a wrong password, both kinds must exit with the same code and error.
        let exit_with_wrong_password = |kind: Kind| {
            let member = Member::new("a", data.path()).with_flags(&flags("wrong", &trust_ca));
            let mut process = member.launch(Command::new(program(kind)), "http", &[]);
            let status = process.wait_for_exit();
            let error = last_error(&process);
            // Cairn must not log the password. etcd does, because it logs its whole command line.
            assert!(kind == Etcd || !process.log().contains("wrong"));
            (status.code(), error)
        };
        let cairn_exit = exit_with_wrong_password(Cairn);
        // Each run must start without a data directory.
        std::fs::remove_dir_all(data.path().join("a")).ok();
        assert_eq!(cairn_exit, exit_with_wrong_password(Etcd));
        std::fs::remove_dir_all(data.path().join("a")).ok();

        // With the right password (`word`) the cluster forms, whether or not a member verifies the server certificate.
        let members: Vec<Member> = three_members(data.path(), &[])
            .into_iter()
            .zip([&trust_ca, &skip_verify, &skip_verify])
            .map(|(member, trust_flag)| member.with_flags(&flags("word", trust_flag)))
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

    /// Completes the HTTP/2 handshake and never answers a ping. Returns the times of the member's first keepalive ping
    /// and of its disconnect, both since its start. A slow machine makes them longer, never shorter.
    async fn measure_keepalive(&mut self) -> (Duration, Duration) {
        /// An empty SETTINGS frame (type 4), and one that acknowledges the peer's settings (flag 1).
        const SETTINGS: [[u8; 9]; 2] = [[0, 0, 0, 4, 0, 0, 0, 0, 0], [0, 0, 0, 4, 1, 0, 0, 0, 0]];
        const PREFACE_BYTES: usize = 24;
        const PING_FRAME: u8 = 6;

        self.connection
            .write_all(SETTINGS.as_flattened())
            .await
            .unwrap();
        let mut preface = [0; PREFACE_BYTES];
        self.connection.read_exact(&mut preface).await.unwrap();

        let mut pinged_after = None;
        // A frame header has nine bytes. The first three are the payload's length, and the fourth is the frame type.
        let mut header = [0; 9];
        while self.connection.read_exact(&mut header).await.is_ok() {
            let [high, middle, low, frame_type, ..] = header;
            let mut payload = vec![0; u32::from_be_bytes([0, high, middle, low]) as usize];
            self.connection.read_exact(&mut payload).await.unwrap();
            if frame_type == PING_FRAME {
                pinged_after.get_or_insert_with(|| self.began.elapsed());
            }
        }
        let pinged_after = pinged_after.expect("a ping before the disconnect");
        (pinged_after, self.began.elapsed())
    }
}

/// Each configured timeout is longer than its default, so a member that waits that long has used the configured value.
#[tokio::test]
async fn discovery_timeout_flags_take_effect() {
    // The first byte that a member sends shows whether it uses TLS.
    let read_first_byte = async |kind, flag| {
        let mut stalled = StalledDiscovery::new(kind, &[flag]).await;
        timeout(client::LIMIT, stalled.connection.read_u8())
            .await
            .unwrap()
            .unwrap()
    };

    // A member that cannot authenticate within the dial timeout exits.
    let check_dial_timeout = async |kind| {
        let flags = [
            "--discovery-user=u",
            "--discovery-password=p",
            "--discovery-dial-timeout=5s",
        ];
        let mut stalled = StalledDiscovery::new(kind, &flags).await;
        eventually("the member's exit", async || {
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

    // A request that gets no response fails after the request timeout.
    let check_request_timeout = async |kind| {
        let stalled = StalledDiscovery::new(kind, &["--discovery-request-timeout=8s"]).await;
        eventually("a failure", async || {
            let log = stalled.process.log();
            let has_failed = log.contains("failed to get cluster size from discovery service");
            if has_failed { Ok(()) } else { Err(log) }
        })
        .await;
        assert!(stalled.began.elapsed() > Duration::from_secs(8), "{kind:?}");
    };

    // A member pings after the keepalive time, and disconnects when the keepalive timeout has passed too.
    let check_keepalive = async |kind| {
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

    // Run all cases at once, for both kinds, because they mostly wait.
    let runs = [Cairn, Etcd].map(async |kind| {
        let (plain_byte, tls_byte, dial_error, (), ()) = tokio::join!(
            read_first_byte(kind, "--discovery-insecure-transport=true"),
            read_first_byte(kind, "--discovery-insecure-transport=false"),
            check_dial_timeout(kind),
            check_request_timeout(kind),
            check_keepalive(kind),
        );
        (plain_byte, tls_byte, dial_error)
    });
    let results = futures::future::join_all(runs).await;
    assert_eq!(results[0], results[1]);
    // HTTP/2 begins with "PRI", and TLS with the record type of a handshake, 0x16.
    let (plain_byte, tls_byte, _) = &results[0];
    assert_eq!((*plain_byte, *tls_byte), (b'P', 0x16));
}
