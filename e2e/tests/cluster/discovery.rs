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
    client: String,
    peer: u16,
    flags: Vec<String>,
    folder: PathBuf,
}

impl Member {
    fn new(name: &'static str, folder: &Path) -> Self {
        Self {
            name,
            client: format!("http://127.0.0.1:{}", free_port()),
            peer: free_port(),
            flags: Vec::new(),
            folder: folder.to_owned(),
        }
    }

    /// Sets the member's own flags.
    fn with(mut self, flags: &[String]) -> Self {
        self.flags.extend_from_slice(flags);
        self
    }

    /// Starts the member with `command`, which runs Cairn or etcd.
    fn launch(&self, command: Command, scheme: &str, env: &[(&str, &str)]) -> Process {
        let peer = format!("{scheme}://127.0.0.1:{}", self.peer);
        let mut arguments = vec![
            format!("--name={}", self.name),
            format!("--data-dir={}", self.folder.join(self.name).display()),
            format!("--listen-client-urls={}", self.client),
            format!("--advertise-client-urls={}", self.client),
            format!("--listen-peer-urls={peer}"),
            format!("--initial-advertise-peer-urls={peer}"),
        ];
        arguments.extend_from_slice(&self.flags);
        let log = self.folder.join(format!("{}.log", self.name));
        Process::of(command, &log, &arguments, env)
    }
}

/// Name, ID and peer URLs of each member, as the one at `url` knows them.
async fn members(url: &str) -> Vec<(String, u64, Vec<String>)> {
    let mut cluster = ClusterClient::new(client::channel(url));
    client::eventually("members with names", async || {
        let request = MemberListRequest { linearizable: true };
        let list = cluster.member_list(request).await;
        let list = list.map_err(|status| status.to_string())?.into_inner();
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
async fn are_one_cluster(members_: &[Member], processes: &mut [Process]) {
    for process in processes.iter_mut() {
        process.wait_for(READY);
    }
    let expected = members(&members_[0].client).await;
    assert_eq!(expected.len(), members_.len());
    for (at, member) in members_.iter().enumerate() {
        assert_eq!(members(&member.client).await, expected);
        client::put(&member.client, member.name, &at.to_string()).await;
        for other in members_ {
            let found = client::get(&other.client, member.name, false).await;
            assert_eq!(found, Some(at.to_string()));
        }
    }
}

/// The error that a server exited with.
fn last_error(process: &Process) -> String {
    let log = process.log();
    let mut errors = log.lines().filter_map(|line| {
        let line: Value = serde_json::from_str(line).ok()?;
        let level = line["level"].as_str()?.to_owned();
        let ends = ["fatal", "error"].contains(&level.as_str())
            || line["msg"].as_str()?.starts_with("failed to bootstrap");
        ends.then(|| line["error"].as_str().map(str::to_owned))?
    });
    errors
        .next_back()
        .unwrap_or_else(|| panic!("no error:\n{log}"))
}

/// A name server with one host name for each member, which resolves to this machine.
fn hosts_of(members: &[Member]) -> NameServer {
    let names = NameServer::new();
    for member in members {
        names.host(&host_of(member), Ipv4Addr::LOCALHOST);
    }
    names
}

fn host_of(member: &Member) -> String {
    format!("{}.example.test", member.name)
}

/// The same with SRV records.
fn names_of(members: &[Member], service: &str) -> NameServer {
    let names = hosts_of(members);
    for member in members {
        names.service(
            &format!("{service}._tcp.example.test"),
            &host_of(member),
            member.peer,
            0,
        );
    }
    names
}

fn three(folder: &Path, flags: &[&str]) -> Vec<Member> {
    let flags: Vec<String> = flags.iter().map(|&flag| flag.to_owned()).collect();
    let member = |name| Member::new(name, folder).with(&flags);
    ["a", "b", "c"].map(member).into()
}

#[tokio::test]
async fn members_are_found_by_records() {
    for (kinds, service, more) in [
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
        flags.extend(more);
        let members = three(folder.path(), &flags);
        let names = names_of(&members, service);
        let launch =
            |member: &Member, kind: Kind| member.launch(names.command(&program(kind)), "http", &[]);
        let mut processes: Vec<Process> = members
            .iter()
            .zip(kinds)
            .map(|(member, kind)| launch(member, kind))
            .collect();
        are_one_cluster(&members, &mut processes).await;
        // A member with data needs no SRV records, only the host names.
        drop(names);
        let names = hosts_of(&members);
        for (at, kind) in kinds.into_iter().enumerate() {
            processes[at].kill();
            processes[at] = members[at].launch(names.command(&program(kind)), "http", &[]);
        }
        are_one_cluster(&members, &mut processes).await;
    }
}

/// Without a configured CA, a dialed member must present a certificate for the discovery domain, whichever host the
/// records name.
#[tokio::test]
async fn discovered_members_need_certificates_for_the_domain() {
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
    let of_domain = flags(&issue("domain", "example.test"));
    let members: Vec<Member> = three(folder.path(), &[])
        .into_iter()
        .map(|member| member.with(&of_domain))
        .collect();
    let names = names_of(&members, "_etcd-server-ssl");
    let kinds = [Cairn, Etcd, Cairn];
    let mut processes: Vec<Process> = members
        .iter()
        .zip(kinds)
        .map(|(member, kind)| member.launch(names.command(&program(kind)), "https", &env))
        .collect();
    are_one_cluster(&members, &mut processes).await;
    // After a restart, etcd would no longer know which name to verify.
    processes[0].kill();
    processes[0] = members[0].launch(names.command(&program(Cairn)), "https", &env);
    are_one_cluster(&members, &mut processes).await;
    drop(processes);
    // Certificates for only the hosts are rejected: neither kind forms a cluster.
    for kind in [Cairn, Etcd] {
        let folder = tempfile::tempdir().unwrap();
        let members: Vec<Member> = ["a", "b"]
            .map(|name| {
                let host = format!("{name}.example.test");
                let files = issue(name, Box::leak(host.into_boxed_str()));
                Member::new(name, folder.path()).with(&flags(&files))
            })
            .into();
        let names = names_of(&members, "_etcd-server-ssl");
        let launch = |member: &Member| member.launch(names.command(&program(kind)), "https", &env);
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
type Prepare<'a> = &'a dyn Fn(&NameServer, &Member);

#[test]
fn unusable_records_fail_with_etcds_errors() {
    let end = |kind: Kind, prepare: Prepare<'_>| {
        let folder = tempfile::tempdir().unwrap();
        let flags = ["--discovery-srv=example.test".to_owned()];
        let member = Member::new("a", folder.path()).with(&flags);
        let names = NameServer::new();
        prepare(&names, &member);
        let mut process = member.launch(names.command(&program(kind)), "http", &[]);
        let status = process.wait_end();
        let error = last_error(&process)
            .replace(&names.address(), "SERVER")
            .replace(&member.peer.to_string(), "PORT");
        (status.code(), error)
    };
    let host = "a.example.test";
    let nothing = |_: &NameServer, _: &Member| {};
    let another = |names: &NameServer, member: &Member| {
        names.host(host, Ipv4Addr::new(127, 0, 0, 9));
        names.service("_etcd-server._tcp.example.test", host, member.peer, 0);
    };
    let secure = |names: &NameServer, member: &Member| {
        names.host(host, Ipv4Addr::LOCALHOST);
        names.service("_etcd-server-ssl._tcp.example.test", host, member.peer, 0);
    };
    let cases: [(&str, Prepare<'_>); 3] = [
        ("nothing", &nothing),
        ("another", &another),
        ("secure", &secure),
    ];
    for (what, prepare) in cases {
        let ((code, found), (expected_code, expected)) = (end(Cairn, prepare), end(Etcd, prepare));
        assert_eq!(code, expected_code, "{what}");
        assert!(found.starts_with(&expected), "{what}: {found} / {expected}");
    }
}

/// The cluster that holds the registry.
struct Registry {
    server: Server,
    ctl: Etcdctl,
    _folder: tempfile::TempDir,
}

impl Registry {
    fn new(kind: Kind) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let server = Server::start(kind, folder.path(), &[]);
        let ctl = Etcdctl::new(&tool("etcdctl"), server.url());
        Self {
            server,
            ctl,
            _folder: folder,
        }
    }

    fn size(&self, token: &str, size: &str) {
        let key = format!("/_etcd/registry/{token}/_config/size");
        ok(self.ctl.run(&["put", &key, size]));
    }

    fn flags(&self, token: &str) -> Vec<String> {
        vec![
            format!("--discovery-token={token}"),
            format!("--discovery-endpoints={}", self.server.url()),
        ]
    }
}

fn launch_all(members: &[Member], kinds: &[Kind]) -> Vec<Process> {
    let both = members.iter().zip(kinds);
    both.map(|(member, kind)| member.launch(Command::new(program(*kind)), "http", &[]))
        .collect()
}

#[tokio::test]
async fn members_are_found_by_keys_in_another_cluster() {
    for (holder, kinds) in [
        (Etcd, [Cairn, Cairn, Cairn]),
        (Cairn, [Cairn, Cairn, Cairn]),
        (Etcd, [Cairn, Etcd, Cairn]),
        (Cairn, [Etcd, Cairn, Etcd]),
    ] {
        let registry = Registry::new(holder);
        registry.size("t", "3");
        let folder = tempfile::tempdir().unwrap();
        let members: Vec<Member> = three(folder.path(), &[])
            .into_iter()
            .map(|member| member.with(&registry.flags("t")))
            .collect();
        let mut processes = launch_all(&members, &kinds);
        are_one_cluster(&members, &mut processes).await;
        // The cluster is full for a further member of either kind.
        for kind in [Etcd, Cairn] {
            let folder = tempfile::tempdir().unwrap();
            let late = Member::new("late", folder.path()).with(&registry.flags("t"));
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
        are_one_cluster(&members, &mut processes).await;
    }
}

#[tokio::test]
async fn a_registry_that_goes_away_is_waited_for() {
    for holder in [Etcd, Cairn] {
        let mut registry = Registry::new(holder);
        registry.size("t", "3");
        let folder = tempfile::tempdir().unwrap();
        let members: Vec<Member> = three(folder.path(), &[])
            .into_iter()
            .map(|member| member.with(&registry.flags("t")))
            .collect();
        let mut processes = launch_all(&members[..2], &[Cairn, Cairn]);
        for process in &mut processes {
            process.wait_for("waiting for peers from discovery service");
        }
        registry.server.kill();
        processes.extend(launch_all(&members[2..], &[Cairn]));
        processes[2].wait_for("retry connecting to discovery service");
        registry.server.restart();
        are_one_cluster(&members, &mut processes).await;
    }
}

#[test]
fn a_registry_without_a_size_fails_with_etcds_error() {
    let registry = Registry::new(Etcd);
    registry.size("bad", "three");
    registry.size("none", "0");
    let end = |kind: Kind, token: &str| {
        let folder = tempfile::tempdir().unwrap();
        let member = Member::new("a", folder.path()).with(&registry.flags(token));
        let mut process = member.launch(Command::new(program(kind)), "http", &[]);
        (process.wait_end().code(), last_error(&process))
    };
    for token in ["missing", "bad", "none"] {
        assert_eq!(end(Cairn, token), end(Etcd, token), "{token}");
    }
}

/// The registry requires authentication and mutual TLS.
#[tokio::test]
async fn a_registry_may_ask_for_users_and_certificates() {
    let folder = tempfile::tempdir().unwrap();
    let ca = Authority::new("ca");
    let bundle = folder.path().join("ca.crt");
    replace(&bundle, ca.pem().as_bytes());
    let files = ca.issue(folder.path(), "server", &Issue::default());
    // Otherwise the certificate's common name would select a user.
    let shown = ca.issue(folder.path(), "shown", &Issue::default());
    let path = |file: &Path| file.display().to_string();
    let port = free_port();
    let url = format!("https://127.0.0.1:{port}");
    for holder in [Etcd, Cairn] {
        let data = tempfile::tempdir().unwrap();
        let arguments = [
            format!("--data-dir={}", path(&data.path().join("data"))),
            format!("--listen-client-urls={url}"),
            format!("--advertise-client-urls={url}"),
            format!("--listen-peer-urls=http://127.0.0.1:{}", free_port()),
            format!("--cert-file={}", path(&files.certificate)),
            format!("--key-file={}", path(&files.key)),
            format!("--trusted-ca-file={}", path(&bundle)),
        ];
        let command = Command::new(program(holder));
        let mut server = Process::of(command, &data.path().join("log"), &arguments, &[]);
        server.wait_for(READY);
        let ctl = |more: &[&str]| {
            let mut command = Command::new(tool("etcdctl"));
            command.args(["--endpoints", &url, "--cacert", &path(&bundle)]);
            command.args([
                "--cert",
                &path(&shown.certificate),
                "--key",
                &path(&shown.key),
            ]);
            let output = command.args(more).env_clear().output().unwrap();
            assert!(output.status.success(), "{more:?}: {output:?}");
        };
        ctl(&["put", "/_etcd/registry/t/_config/size", "3"]);
        ctl(&["user", "add", "root:pass"]);
        ctl(&["user", "grant-role", "root", "root"]);
        ctl(&["user", "add", "finder:word"]);
        ctl(&["role", "add", "finder"]);
        ctl(&[
            "role",
            "grant-permission",
            "--prefix",
            "finder",
            "readwrite",
            "/_etcd/registry/",
        ]);
        ctl(&["user", "grant-role", "finder", "finder"]);
        ctl(&["auth", "enable"]);
        let trusts = format!("--discovery-cacert={}", path(&bundle));
        let trusts_all = "--discovery-insecure-skip-tls-verify".to_owned();
        let flags = |password: &str, trust: &String| {
            vec![
                "--discovery-token=t".to_owned(),
                format!("--discovery-endpoints=127.0.0.1:{port}"),
                trust.clone(),
                format!("--discovery-cert={}", path(&shown.certificate)),
                format!("--discovery-key={}", path(&shown.key)),
                "--discovery-user=finder".to_owned(),
                format!("--discovery-password={password}"),
            ]
        };
        let wrong = |kind: Kind| {
            let member = Member::new("a", data.path()).with(&flags("wrong", &trusts));
            let mut process = member.launch(Command::new(program(kind)), "http", &[]);
            let status = process.wait_end();
            let error = last_error(&process);
            // etcd's log begins with the whole command line.
            assert!(kind == Etcd || !process.log().contains("wrong"));
            (status.code(), error)
        };
        let found = wrong(Cairn);
        std::fs::remove_dir_all(data.path().join("a")).ok();
        assert_eq!(found, wrong(Etcd));
        std::fs::remove_dir_all(data.path().join("a")).ok();
        let members: Vec<Member> = three(data.path(), &[])
            .into_iter()
            .zip([&trusts, &trusts_all, &trusts_all])
            .map(|(member, trust)| member.with(&flags("word", trust)))
            .collect();
        let mut processes = launch_all(&members, &[Cairn, Etcd, Cairn]);
        are_one_cluster(&members, &mut processes).await;
    }
}

/// A member whose registry accepts the connection and never responds.
struct Asking {
    process: Process,
    connection: TcpStream,
    began: Instant,
    _registry: TcpListener,
    _folder: tempfile::TempDir,
}

impl Asking {
    async fn new(kind: Kind, flags: &[&str]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let registry = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = registry.local_addr().unwrap();
        let mut all = vec![
            "--discovery-token=t".to_owned(),
            format!("--discovery-endpoints={endpoint}"),
        ];
        all.extend(flags.iter().map(|&flag| flag.to_owned()));
        let member = Member::new("a", folder.path()).with(&all);
        let began = Instant::now();
        let process = member.launch(Command::new(program(kind)), "http", &[]);
        let asked = timeout(client::LIMIT, registry.accept()).await;
        Self {
            process,
            connection: asked.expect("a connection").unwrap().0,
            began,
            _registry: registry,
            _folder: folder,
        }
    }

    /// The times of the keepalive ping and of the disconnect, both since the member's start. A slow machine makes them
    /// longer, never shorter.
    async fn patience(&mut self) -> (Duration, Duration) {
        /// The initial SETTINGS frame of HTTP/2, and the acknowledgement of the peer's settings.
        const SETTINGS: [u8; 18] = [0, 0, 0, 4, 0, 0, 0, 0, 0, 0, 0, 0, 4, 1, 0, 0, 0, 0];
        const PREFACE: usize = 24;
        const PING: u8 = 6;
        self.connection.write_all(&SETTINGS).await.unwrap();
        let mut preface = [0; PREFACE];
        self.connection.read_exact(&mut preface).await.unwrap();
        let mut asked = None;
        let mut head = [0; 9];
        while self.connection.read_exact(&mut head).await.is_ok() {
            let [a, b, c, kind, ..] = head;
            let mut payload = vec![0; u32::from_be_bytes([0, a, b, c]) as usize];
            self.connection.read_exact(&mut payload).await.unwrap();
            if kind == PING {
                asked.get_or_insert_with(|| self.began.elapsed());
            }
        }
        let asked = asked.expect("it is asked before it is left");
        (asked, self.began.elapsed())
    }
}

/// Each configured timeout is longer than its default.
#[tokio::test]
async fn a_registry_that_does_not_answer_is_waited_for_as_flags_say() {
    let speaks = async |kind, flag| {
        let mut asking = Asking::new(kind, &[flag]).await;
        timeout(client::LIMIT, asking.connection.read_u8())
            .await
            .unwrap()
            .unwrap()
    };
    let dial = async |kind| {
        let flags = [
            "--discovery-user=u",
            "--discovery-password=p",
            "--discovery-dial-timeout=5s",
        ];
        let mut asking = Asking::new(kind, &flags).await;
        eventually("an end", async || {
            if asking.process.is_running() {
                Err(asking.process.log())
            } else {
                Ok(())
            }
        })
        .await;
        assert!(asking.began.elapsed() > Duration::from_secs(5), "{kind:?}");
        last_error(&asking.process)
    };
    let request = async |kind| {
        let asking = Asking::new(kind, &["--discovery-request-timeout=8s"]).await;
        eventually("a failure", async || {
            let log = asking.process.log();
            let is_logged = log.contains("failed to get cluster size from discovery service");
            is_logged.then_some(()).ok_or(log)
        })
        .await;
        assert!(asking.began.elapsed() > Duration::from_secs(8), "{kind:?}");
    };
    let keepalive = async |kind| {
        let flags = [
            "--discovery-request-timeout=1m",
            "--discovery-keepalive-time=13s",
            "--discovery-keepalive-timeout=9s",
        ];
        let mut asking = Asking::new(kind, &flags).await;
        let (asked, left) = timeout(client::LIMIT, asking.patience()).await.unwrap();
        assert!(asked >= Duration::from_secs(13), "{kind:?}: {asked:?}");
        assert!(left >= Duration::from_secs(13 + 9), "{kind:?}: {left:?}");
    };
    let both = [Cairn, Etcd].map(async |kind| {
        let (plain, secured, error, (), ()) = tokio::join!(
            speaks(kind, "--discovery-insecure-transport=true"),
            speaks(kind, "--discovery-insecure-transport=false"),
            dial(kind),
            request(kind),
            keepalive(kind),
        );
        (plain, secured, error)
    });
    let results = futures::future::join_all(both).await;
    assert_eq!(results[0], results[1]);
    // The first bytes of HTTP/2 and of TLS.
    assert_eq!((results[0].0, results[0].1), (b'P', 0x16));
}
