//! TLS for clients and peers: compared with real etcd, with invalid files, and with files that change.

use std::{
    fs,
    net::TcpStream as StdTcpStream,
    path::{Path, PathBuf},
    process::{Command, Output},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use e2e::{Authority, Issue, KeyFiles, Kind, Member, Server, free_port, program, replace, tool};
use hyper_util::rt::TokioIo;
use proto::etcdserverpb::{
    HashKvRequest, MoveLeaderRequest, PutRequest, RangeRequest, StatusRequest, kv_client::KvClient,
    maintenance_client::MaintenanceClient,
};
use tls::{Options, Pair, Tls};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};
use tokio_rustls::{TlsConnector, rustls::pki_types::ServerName};
use tonic::transport::{Channel, Endpoint, Uri};
use tower::service_fn;

mod chains;
mod odd;

/// How long anything may take on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);
/// How long one call may take.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// A client's certificate and CA bundle.
#[derive(Clone, Debug)]
struct Client {
    ca: PathBuf,
    identity: Option<KeyFiles>,
}

/// A TLS connection to a server, for HTTP/2 or HTTP/1.1.
async fn connect(
    client: &Client,
    port: u16,
    alpn: &'static str,
) -> std::io::Result<tokio_rustls::client::TlsStream<TcpStream>> {
    let options = Options {
        certificate: client.identity.as_ref().map(|identity| Pair {
            certificate: identity.certificate.clone(),
            key: identity.key.clone(),
        }),
        trusted_ca: Some(client.ca.clone()),
        ..Options::default()
    };
    let tls = Tls::load("test", options).unwrap();
    let mut config = (*tls.client_config().unwrap()).clone();
    config.alpn_protocols = vec![alpn.as_bytes().to_vec()];
    let stream = TcpStream::connect(("127.0.0.1", port)).await?;
    stream.set_nodelay(true)?;
    let name = ServerName::try_from("127.0.0.1").unwrap();
    TlsConnector::from(Arc::new(config))
        .connect(name, stream)
        .await
}

fn port(url: &str) -> u16 {
    url.rsplit(':').next().unwrap().parse().unwrap()
}

/// A channel that connects at its first call, and reads the files at that time.
fn channel(client: &Client, url: &str) -> Channel {
    let client = client.clone();
    let port = port(url);
    // The scheme is plain, because the connector does the TLS handshake in place of tonic.
    Endpoint::from_shared(format!("http://127.0.0.1:{port}"))
        .unwrap()
        .timeout(CALL_TIMEOUT)
        .connect_with_connector_lazy(service_fn(move |_: Uri| {
            let client = client.clone();
            async move { connect(&client, port, "h2").await.map(TokioIo::new) }
        }))
}

/// Retries a call until it succeeds.
async fn eventually<T, E: std::fmt::Debug>(
    what: &str,
    mut call: impl AsyncFnMut() -> Result<T, E>,
) -> T {
    let began = Instant::now();
    loop {
        match call().await {
            Ok(response) => return response,
            Err(error) => assert!(began.elapsed() < TIMEOUT, "{what}: {error:?}"),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn put(client: &Client, url: &str, key: &str) -> Result<i64, tonic::Status> {
    let request = PutRequest {
        key: key.to_owned().into(),
        value: "v".into(),
        ..PutRequest::default()
    };
    let response = KvClient::new(channel(client, url)).put(request).await?;
    Ok(response.into_inner().header.unwrap().revision)
}

async fn count(client: &Client, url: &str) -> Result<i64, tonic::Status> {
    let request = RangeRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        count_only: true,
        ..RangeRequest::default()
    };
    let response = KvClient::new(channel(client, url)).range(request).await?;
    Ok(response.into_inner().count)
}

/// Runs etcdctl.
fn etcdctl(client: &Client, url: &str, arguments: &[&str]) -> Output {
    let mut command = Command::new(tool("etcdctl"));
    command.env_clear();
    command.args([
        "--endpoints",
        url,
        "--dial-timeout=5s",
        "--command-timeout=10s",
    ]);
    command.arg("--cacert").arg(&client.ca);
    if let Some(identity) = &client.identity {
        command.arg("--cert").arg(&identity.certificate);
        command.arg("--key").arg(&identity.key);
    }
    command.args(arguments).output().unwrap()
}

/// The output of an etcdctl command that must succeed.
fn etcdctl_ok(client: &Client, url: &str, arguments: &[&str]) -> String {
    let output = etcdctl(client, url, arguments);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{arguments:?}: {errors}");
    String::from_utf8(output.stdout).unwrap()
}

/// The response body of a GET over HTTP/1.1.
async fn get(client: &Client, port: u16, path: &str) -> std::io::Result<String> {
    let mut stream = connect(client, port, "http/1.1").await?;
    let request = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut response = Vec::new();
    // Servers may omit the TLS close_notify.
    let _ = stream.read_to_end(&mut response).await;
    let response = String::from_utf8_lossy(&response).into_owned();
    match response.split_once("\r\n\r\n") {
        Some((_, body)) => Ok(body.to_owned()),
        None => Err(std::io::Error::other(format!("no answer: {response:?}"))),
    }
}

/// A flag that names a file.
fn flag(name: &str, path: &Path) -> String {
    format!("--{name}={}", path.display())
}

/// Files of a cluster: one CA for clients and members, as etcd's guides have it.
struct Pki {
    folder: tempfile::TempDir,
    ca: Authority,
    bundle: PathBuf,
}

impl Pki {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let ca = Authority::new("ca");
        let bundle = folder.path().join("ca.crt");
        replace(&bundle, ca.pem().as_bytes());
        Self { folder, ca, bundle }
    }

    fn path(&self) -> &Path {
        self.folder.path()
    }

    fn issue(&self, file: &str, issue: &Issue) -> KeyFiles {
        self.ca.issue(self.path(), file, issue)
    }

    /// A client that the cluster accepts.
    fn client(&self) -> Client {
        let root = Issue {
            name: "root",
            hosts: vec!["client.example"],
            ..Issue::default()
        };
        Client {
            ca: self.bundle.clone(),
            identity: Some(self.issue("client", &root)),
        }
    }

    fn certificate(&self, name: &str) -> KeyFiles {
        self.issue(name, &Issue::default())
    }

    /// All flags for mutual TLS with clients and peers.
    fn mutual_tls_flags(&self, identity: &KeyFiles) -> Vec<String> {
        vec![
            flag("cert-file", &identity.certificate),
            flag("key-file", &identity.key),
            flag("trusted-ca-file", &self.bundle),
            "--client-cert-auth".to_owned(),
            flag("peer-cert-file", &identity.certificate),
            flag("peer-key-file", &identity.key),
            flag("peer-trusted-ca-file", &self.bundle),
            "--peer-client-cert-auth".to_owned(),
            // A busy machine must not change leaders while requests are counted.
            "--heartbeat-interval=500".to_owned(),
            "--election-timeout=5000".to_owned(),
        ]
    }
}

fn start(member: &Member, folder: &Path) -> Server {
    let mut server = member.launch(folder, &[member], "new");
    server.wait_ready();
    server
}

/// Waits until all members are at one revision with one hash.
async fn agree(client: &Client, urls: &[&str]) {
    let revision = eventually("barrier", async || put(client, urls[0], "barrier").await).await;
    let mut hashes = Vec::new();
    for url in urls {
        let mut maintenance = MaintenanceClient::new(channel(client, url));
        let request = HashKvRequest { revision };
        let hash = eventually("hash", async || maintenance.hash_kv(request).await).await;
        hashes.push(hash.into_inner().hash);
    }
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:x?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mutual_tls_rejects_untrusted_clients_and_peers() {
    let pki = Pki::new();
    let client = pki.client();
    let members = ["a", "b", "c"].map(|name| {
        let mut flags = pki.mutual_tls_flags(&pki.certificate(name));
        flags.push("--peer-cert-allowed-cn=member".to_owned());
        Member::new(Kind::Cairn, name).with_tls(flags)
    });
    let servers = Server::found(pki.path(), &members);
    let urls: Vec<&str> = servers.iter().map(Server::url).collect();
    for url in &urls {
        put(&client, url, url).await.unwrap();
    }
    assert_eq!(count(&client, urls[2]).await.unwrap(), 3);
    let list = urls.join(",");
    etcdctl_ok(&client, &list, &["endpoint", "health"]);
    etcdctl_ok(&client, &list, &["put", "by", "etcdctl"]);
    agree(&client, &urls).await;
    for server in &servers {
        let log = server.log();
        assert!(log.contains("serving client traffic securely"));
        for line in log
            .lines()
            .filter(|line| line.contains("rejected connection"))
        {
            // etcdctl exits after the response of one endpoint, also during its handshakes with the others.
            let has_disconnected =
                line.contains("Connection reset") || line.contains("Broken pipe");
            assert!(
                has_disconnected && line.contains("on client endpoint"),
                "{log}"
            );
        }
    }

    // Clients without a certificate, with a certificate of another CA, or without TLS are rejected.
    let anonymous = Client {
        identity: None,
        ..client.clone()
    };
    let other = Authority::new("ca");
    let foreign = Client {
        identity: Some(other.issue(pki.path(), "foreign", &Issue::default())),
        ..client.clone()
    };
    for refused in [&anonymous, &foreign] {
        put(refused, urls[0], "k").await.unwrap_err();
        assert!(
            !etcdctl(refused, urls[0], &["put", "k", "v"])
                .status
                .success()
        );
    }
    let plain = Endpoint::from_shared(urls[0].replacen("https", "http", 1)).unwrap();
    let mut plain = KvClient::new(plain.timeout(CALL_TIMEOUT).connect_lazy());
    plain.put(PutRequest::default()).await.unwrap_err();
    assert!(
        servers[0]
            .log()
            .contains("rejected connection on client endpoint")
    );

    // A member whose common name is not allowed is rejected, and logs why it does not start.
    let stranger = Issue {
        name: "stranger",
        ..Issue::default()
    };
    let identity = pki.issue("d", &stranger);
    let stranger = Member::new(Kind::Cairn, "d").with_tls(pki.mutual_tls_flags(&identity));
    let with_stranger: Vec<&Member> = members.iter().chain([&stranger]).collect();
    let stranger = stranger.launch(pki.path(), &with_stranger, "existing");
    wait_for_log(
        &stranger,
        "could not ask the existing cluster for its members",
    )
    .await;
    let rejected = servers.iter().any(|server| {
        let log = server.log();
        log.contains("rejected connection on peer endpoint")
            && log.contains("client certificate authentication failed")
    });
    assert!(rejected, "{}", servers[0].log());
}

/// The operator's steps to enable TLS: each member accepts both schemes, all learn the new URLs, and each member
/// accepts only TLS. Both schemes work until the last step.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_switch_to_tls_one_by_one() {
    let pki = Pki::new();
    let client = pki.client();
    let plain = async |port: u16| {
        let endpoint = Endpoint::from_shared(format!("http://127.0.0.1:{port}")).unwrap();
        let request = PutRequest {
            key: "plain".into(),
            ..PutRequest::default()
        };
        KvClient::new(endpoint.timeout(CALL_TIMEOUT).connect_lazy())
            .put(request)
            .await
    };

    let names = ["a", "b", "c"];
    let members = names.map(|name| (Member::new(Kind::Cairn, name), free_port()));
    let all: Vec<&Member> = members.iter().map(|(member, _)| member).collect();
    // If a flag is given twice, the last value wins.
    let launch = |index: usize, schemes: &[&str]| {
        let (member, client_port) = &members[index];
        let listen = |port: u16| {
            let urls: Vec<String> = schemes
                .iter()
                .map(|scheme| format!("{scheme}://127.0.0.1:{port}"))
                .collect();
            urls.join(",")
        };
        let mut flags = vec![
            format!("--listen-client-urls={}", listen(*client_port)),
            format!(
                "--advertise-client-urls={}://127.0.0.1:{client_port}",
                schemes[0]
            ),
            format!("--listen-peer-urls={}", listen(port(member.peer_url()))),
        ];
        if schemes != ["http"] {
            flags.extend(pki.mutual_tls_flags(&pki.certificate(names[index])));
        }
        member
            .clone()
            .with_flags(flags)
            .launch(pki.path(), &all, "new")
    };

    let mut servers: Vec<Server> = (0..3).map(|index| launch(index, &["http"])).collect();
    servers.iter_mut().for_each(Server::wait_ready);
    let urls = members
        .each_ref()
        .map(|(_, port)| format!("https://127.0.0.1:{port}"));

    for index in 0..3 {
        servers[index].stop();
        servers[index] = launch(index, &["http", "https"]);
        servers[index].wait_ready();
        for (_, port) in &members {
            eventually("plain", async || plain(*port).await).await;
        }
        put(&client, &urls[index], "secured").await.unwrap();
    }

    let list = etcdctl_ok(&client, &urls[0], &["member", "list"]);
    for line in list.lines() {
        let fields: Vec<&str> = line.split(", ").collect();
        let secured = format!("--peer-urls={}", fields[3].replacen("http", "https", 1));
        etcdctl_ok(
            &client,
            &urls[0],
            &["member", "update", fields[0], &secured],
        );
        for ((_, port), url) in members.iter().zip(&urls) {
            plain(*port).await.unwrap();
            put(&client, url, "secured").await.unwrap();
        }
    }

    for index in 0..3 {
        servers[index].stop();
        servers[index] = launch(index, &["https"]);
        servers[index].wait_ready();
        for url in &urls {
            eventually("secured", async || put(&client, url, "secured").await).await;
        }
        plain(members[index].1).await.unwrap_err();
    }
    agree(&client, &urls.each_ref().map(String::as_str)).await;
    for server in &servers {
        let log = server.log();
        assert!(!log.contains("rejected connection on peer"), "{log}");
    }
}

async fn wait_for_log(server: &Server, expected: &str) {
    let began = Instant::now();
    while !server.log().contains(expected) {
        assert!(
            began.elapsed() < TIMEOUT,
            "no {expected:?} in:\n{}",
            server.log()
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cairn_and_etcd_form_mutual_tls_cluster() {
    let pki = Pki::new();
    let client = pki.client();
    let kinds = [("a", Kind::Etcd), ("b", Kind::Etcd), ("c", Kind::Cairn)];
    let members = kinds.map(|(name, kind)| {
        let mut flags = pki.mutual_tls_flags(&pki.certificate(name));
        flags.push("--peer-cert-allowed-hostname=localhost".to_owned());
        Member::new(kind, name).with_tls(flags)
    });
    let servers = Server::found(pki.path(), &members);
    let urls: Vec<&str> = servers.iter().map(Server::url).collect();
    for url in &urls {
        put(&client, url, url).await.unwrap();
    }
    assert_eq!(count(&client, urls[2]).await.unwrap(), 3);
    agree(&client, &urls).await;

    // Cairn becomes leader: it dials the etcds, and they dial it.
    let mut maintenance = MaintenanceClient::new(channel(&client, urls[2]));
    let status = maintenance
        .status(StatusRequest {})
        .await
        .unwrap()
        .into_inner();
    let cairn_id = status.header.unwrap().member_id;
    if status.leader != cairn_id {
        let member_id_of = async |url: &str| -> u64 {
            let mut maintenance = MaintenanceClient::new(channel(&client, url));
            maintenance
                .status(StatusRequest {})
                .await
                .unwrap()
                .into_inner()
                .header
                .unwrap()
                .member_id
        };
        let mut leader = urls[0];
        if member_id_of(urls[1]).await == status.leader {
            leader = urls[1];
        }
        let mut maintenance = MaintenanceClient::new(channel(&client, leader));
        let to = MoveLeaderRequest {
            target_id: cairn_id,
        };
        eventually("move", async || maintenance.move_leader(to).await).await;
    }
    for url in &urls {
        eventually("put", async || put(&client, url, "after").await).await;
    }
    let table = etcdctl_ok(&client, &urls.join(","), &["endpoint", "status"]);
    assert_eq!(table.lines().count(), 3, "{table}");
    agree(&client, &urls).await;
    for server in &servers {
        let log = server.log();
        assert!(
            !log.contains("rejected connection on peer endpoint"),
            "{log}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn auto_tls_works_in_mixed_cluster() {
    let pki = Pki::new();
    let flags = ["--auto-tls", "--peer-auto-tls"]
        .map(str::to_owned)
        .to_vec();
    let members = [("a", Kind::Etcd), ("b", Kind::Cairn)]
        .map(|(name, kind)| Member::new(kind, name).with_tls(flags.clone()));
    let mut servers = Server::found(pki.path(), &members);

    // Clients find the certificate where etcd's charts look for it.
    for (server, name) in servers.iter().zip(["a", "b"]) {
        let client = Client {
            ca: pki.path().join(name).join("fixtures/client/cert.pem"),
            identity: None,
        };
        etcdctl_ok(&client, server.url(), &["put", name, "v"]);
        let table = etcdctl_ok(
            &client,
            server.url(),
            &["get", "", "--prefix", "--keys-only"],
        );
        assert!(table.contains(name), "{table}");
        let folder = pki.path().join(name).join("fixtures/peer");
        for file in ["cert.pem", "key.pem"] {
            assert!(folder.join(file).exists(), "{file} of {name}");
        }
    }

    // The same certificate after a restart.
    let path = pki.path().join("b/fixtures/client/cert.pem");
    let before = fs::read(&path).unwrap();
    servers[1].stop();
    servers[1].restart();
    assert_eq!(fs::read(&path).unwrap(), before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_certificates_are_accepted_as_by_etcd() {
    let pki = Pki::new();
    let good = Issue {
        name: "root",
        hosts: vec!["allowed.example", "b.example"],
        serial: 5,
        ..Issue::default()
    };
    let cases = [
        ("good", good.clone(), true),
        (
            "revoked",
            Issue {
                serial: 200,
                ..good.clone()
            },
            false,
        ),
        (
            "expired",
            Issue {
                until: 2021,
                ..good.clone()
            },
            false,
        ),
        (
            "servers-only",
            Issue {
                for_clients: false,
                ..good.clone()
            },
            false,
        ),
        (
            "other-name",
            Issue {
                hosts: vec!["c.example"],
                ..good.clone()
            },
            false,
        ),
        (
            "no-name",
            Issue {
                hosts: vec![],
                ..good.clone()
            },
            false,
        ),
    ];

    let crl = pki.path().join("crl");
    replace(&crl, &pki.ca.revoke(&[200, 201]));
    for kind in [Kind::Etcd, Kind::Cairn] {
        let name = format!("{kind:?}");
        let mut flags = pki.mutual_tls_flags(&pki.certificate(&name));
        flags.push(flag("client-crl-file", &crl));
        flags.push("--client-cert-allowed-hostname=x.example,allowed.example".to_owned());
        let server = start(&Member::new(kind, &name).with_tls(flags), pki.path());
        for (file, issue, expected) in &cases {
            let client = Client {
                ca: pki.bundle.clone(),
                identity: Some(pki.issue(file, issue)),
            };
            let response = get(&client, port(server.url()), "/version").await;
            let is_accepted = response.is_ok_and(|response| response.contains("etcdserver"));
            assert_eq!(is_accepted, *expected, "{file} at {kind:?}");
        }
    }
}

/// A member may use different certificates as a peer client and as a peer server.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn separate_peer_client_certificate_works() {
    let pki = Pki::new();
    let serving = Issue {
        for_clients: false,
        ..Issue::default()
    };
    let serving = pki.issue("answers", &serving);
    let dialing = pki.certificate("calls");
    let flags = vec![
        flag("cert-file", &serving.certificate),
        flag("key-file", &serving.key),
        flag("peer-cert-file", &serving.certificate),
        flag("peer-key-file", &serving.key),
        flag("peer-client-cert-file", &dialing.certificate),
        flag("peer-client-key-file", &dialing.key),
        flag("peer-trusted-ca-file", &pki.bundle),
        "--peer-client-cert-auth".to_owned(),
    ];
    let members = [("a", Kind::Etcd), ("b", Kind::Cairn), ("c", Kind::Cairn)]
        .map(|(name, kind)| Member::new(kind, name).with_tls(flags.clone()));
    let servers = Server::found(pki.path(), &members);
    let client = Client {
        ca: pki.bundle.clone(),
        identity: None,
    };
    let urls: Vec<&str> = servers.iter().map(Server::url).collect();
    agree(&client, &urls).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peer_certificates_are_accepted_as_by_etcd() {
    let pki = Pki::new();
    let issue = |file, serial, hosts| {
        let issue = Issue {
            serial,
            hosts,
            ..Issue::default()
        };
        pki.issue(file, &issue)
    };
    let identity = [
        issue("good", 5, vec!["127.0.0.1"]),
        issue("revoked", 200, vec!["127.0.0.1"]),
        issue("from-elsewhere", 6, vec!["10.1.2.3"]),
    ];

    let crl = pki.path().join("crl");
    replace(&crl, &pki.ca.revoke(&[200]));
    for (skips_san_check, expected) in [(false, [true, false, false]), (true, [true, false, true])]
    {
        for kind in [Kind::Etcd, Kind::Cairn] {
            let name = format!("{kind:?}-{skips_san_check}");
            let mut flags = pki.mutual_tls_flags(&pki.certificate(&name));
            flags.push(flag("peer-crl-file", &crl));
            flags.push(format!(
                "--peer-skip-client-san-verification={skips_san_check}"
            ));
            let member = Member::new(kind, &name).with_tls(flags);
            let _server = start(&member, pki.path());
            let mut accepted = Vec::new();
            for identity in &identity {
                let client = Client {
                    ca: pki.bundle.clone(),
                    identity: Some(identity.clone()),
                };
                let response = get(&client, port(member.peer_url()), "/version").await;
                accepted.push(response.is_ok_and(|response| response.contains("etcdserver")));
            }
            assert_eq!(accepted, expected, "{name}");
        }
    }
}

/// Starts a server that should not start, and returns what it wrote.
fn failed_start_log(kind: Kind, folder: &Path, flags: &[String]) -> String {
    let data = folder.join("refused");
    let _ = fs::remove_dir_all(&data);
    let log = folder.join("refused.log");
    let file = fs::File::create(&log).unwrap();
    let mut child = Command::new(program(kind))
        .env_clear()
        .arg(flag("data-dir", &data))
        .args(flags)
        .stdout(file.try_clone().unwrap())
        .stderr(file)
        .spawn()
        .unwrap();

    let began = Instant::now();
    let status = loop {
        if let Some(status) = child.try_wait().unwrap() {
            break status;
        }
        if began.elapsed() > TIMEOUT {
            let _ = child.kill();
            let _ = child.wait();
            panic!(
                "{kind:?} goes on with {flags:?}: {}",
                fs::read_to_string(&log).unwrap()
            );
        }
        std::thread::sleep(Duration::from_millis(20));
    };
    let log = fs::read_to_string(&log).unwrap();
    assert_eq!(status.code(), Some(1), "{kind:?} with {flags:?}: {log}");
    log
}

/// The flags of a single member on free ports, with these schemes for clients and peers.
fn listen_flags(clients: &str, peers: &str) -> Vec<String> {
    let client = free_port();
    let peer = free_port();
    vec![
        "--name=m".to_owned(),
        format!("--listen-client-urls={clients}://127.0.0.1:{client}"),
        format!("--advertise-client-urls={clients}://127.0.0.1:{client}"),
        format!("--listen-peer-urls={peers}://127.0.0.1:{peer}"),
        format!("--initial-advertise-peer-urls={peers}://127.0.0.1:{peer}"),
        format!("--initial-cluster=m={peers}://127.0.0.1:{peer}"),
    ]
}

#[test]
fn invalid_tls_flags_fail_with_etcd_messages() {
    let pki = Pki::new();
    let identity = pki.certificate("server");
    let cert = flag("cert-file", &identity.certificate);
    let key = flag("key-file", &identity.key);
    let owned = str::to_owned;

    // The schemes for clients and for peers, the flags, and etcd's message.
    for (clients, peers, flags, expected) in [
        (
            "https",
            "http",
            vec![],
            "TLS key/cert (--cert-file, --key-file) must be provided",
        ),
        (
            "http",
            "https",
            vec![],
            "KeyFile and CertFile are not presented",
        ),
        (
            "https",
            "http",
            vec![cert.clone()],
            "KeyFile and CertFile must both be present[key: ",
        ),
        (
            "https",
            "http",
            vec![
                cert.clone(),
                key.clone(),
                flag("client-cert-file", &identity.certificate),
            ],
            "ClientKeyFile and ClientCertFile must both be present or both absent",
        ),
        (
            "http",
            "https",
            vec![
                flag("peer-cert-file", &identity.certificate),
                flag("peer-key-file", &identity.key),
                owned("--peer-cert-allowed-cn=a"),
                owned("--peer-cert-allowed-hostname=b"),
            ],
            "AllowedCNs and AllowedHostnames are mutually exclusive",
        ),
        (
            "https",
            "http",
            vec![cert.clone(), key.clone(), owned("--cipher-suites=NOPE")],
            "unexpected TLS cipher suite",
        ),
        (
            "https",
            "http",
            vec![owned("--auto-tls"), owned("--self-signed-cert-validity=0")],
            "selfSignedCertValidity is invalid,it should be greater than 0",
        ),
        (
            "http",
            "http",
            vec![format!(
                "--listen-metrics-urls=https://127.0.0.1:{}",
                free_port()
            )],
            "must be provided for metrics secure url",
        ),
    ] {
        for kind in [Kind::Etcd, Kind::Cairn] {
            let flags = [listen_flags(clients, peers), flags.clone()].concat();
            let log = failed_start_log(kind, pki.path(), &flags);
            assert!(log.contains(expected), "{kind:?} with {flags:?}: {log}");
        }
    }
}

/// Cairn fails before it serves, names the file and says what to do. etcd finds some of these errors only after it
/// is ready.
#[test]
fn unusable_tls_files_fail_start_with_advice() {
    let pki = Pki::new();
    let identity = pki.certificate("server");
    let other = pki.certificate("other");
    let text = pki.path().join("text");
    replace(&text, b"no certificate");
    let missing = pki.path().join("missing");

    let pair = |certificate: &Path, key: &Path| {
        vec![flag("cert-file", certificate), flag("key-file", key)]
    };
    let with = |more: String| [pair(&identity.certificate, &identity.key), vec![more]].concat();
    for (flags, path, expected) in [
        (
            pair(&missing, &identity.key),
            &missing,
            "could not read the certificate",
        ),
        (
            pair(&text, &identity.key),
            &text,
            "it holds no certificate in PEM form",
        ),
        (
            pair(&identity.certificate, &missing),
            &missing,
            "could not read the key",
        ),
        (
            pair(&identity.certificate, &other.key),
            &other.key,
            "give the key that the certificate was made for",
        ),
        (
            with(flag("trusted-ca-file", &text)),
            &text,
            "it holds no certificate in PEM form",
        ),
        (
            with(flag("trusted-ca-file", &missing)),
            &missing,
            "is the path right, and may this user read it?",
        ),
        (
            with(flag("client-crl-file", &text)),
            &text,
            "it holds no revocation list",
        ),
    ] {
        let log = failed_start_log(
            Kind::Cairn,
            pki.path(),
            &[listen_flags("https", "http"), flags].concat(),
        );
        assert!(log.contains(expected), "{log}");
        assert!(log.contains(&path.display().to_string()), "{log}");
        assert!(!pki.path().join("refused").exists(), "data were made");
    }

    let flags = [
        listen_flags("https", "http"),
        vec!["--auto-tls".to_owned(), "--client-cert-auth".to_owned()],
    ];
    let log = failed_start_log(Kind::Cairn, pki.path(), &flags.concat());
    assert!(log.contains("--auto-tls accepts any client"), "{log}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_port_serves_all_protocols_despite_silent_clients() {
    let pki = Pki::new();
    let identity = pki.certificate("m");
    let port = free_port();
    let metrics = free_port();
    let plain_metrics = free_port();
    let clients = format!("http://127.0.0.1:{port},https://127.0.0.1:{port}");
    let flags: [&str; 5] = [
        &format!("--listen-client-urls={clients}"),
        &format!("--advertise-client-urls={clients}"),
        &format!(
            "--listen-metrics-urls=https://127.0.0.1:{metrics},http://127.0.0.1:{plain_metrics}"
        ),
        &flag("cert-file", &identity.certificate),
        &flag("key-file", &identity.key),
    ];
    let server = Server::start(Kind::Cairn, pki.path(), &flags);

    let client = Client {
        ca: pki.bundle.clone(),
        identity: None,
    };
    let plain = format!("http://127.0.0.1:{port}");
    let secured = format!("https://127.0.0.1:{port}");

    // These clients connect and send nothing, or stop after the header of a TLS record.
    let silent: Vec<StdTcpStream> = (0..200)
        .map(|n| {
            let mut stream = StdTcpStream::connect(("127.0.0.1", port)).unwrap();
            if n % 2 == 0 {
                use std::io::Write;
                stream.write_all(&[0x16, 3, 1, 2, 0]).unwrap();
            }
            stream
        })
        .collect();

    put(&client, &secured, "by h2 and TLS").await.unwrap();
    etcdctl_ok(&client, &secured, &["put", "by", "etcdctl"]);
    etcdctl_ok(&client, &plain, &["put", "by", "plain etcdctl"]);
    let health = get(&client, port, "/health").await.unwrap();
    assert_eq!(health, "{\"health\":\"true\",\"reason\":\"\"}");
    drop(silent);
    for expected in [
        "serving client traffic securely",
        "serving client traffic insecurely; this is strongly discouraged!",
    ] {
        assert!(server.log().contains(expected), "{}", server.log());
    }

    let text = get(&client, metrics, "/metrics").await.unwrap();
    assert!(
        text.contains("cairn_tls_certificate_not_after_seconds{listener=\"client\"} 4102444800")
    );
    let mut stream = TcpStream::connect(("127.0.0.1", plain_metrics))
        .await
        .unwrap();
    let request = b"GET /livez HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n";
    stream.write_all(request).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
}

/// Waits until a member's metrics hold a row.
async fn wait_metric(client: &Client, url: &str, row: &str) {
    eventually(row, async || {
        let text = get(client, port(url), "/metrics")
            .await
            .map_err(|error| error.to_string())?;
        if text.contains(row) {
            Ok(())
        } else {
            let tls = text.lines().filter(|line| line.starts_with("cairn_tls"));
            Err(tls.collect::<Vec<_>>().join("\n"))
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[expect(
    clippy::too_many_lines,
    reason = "one story: each rotation builds on the one before, under one load"
)]
async fn certificate_and_ca_rotation_fails_no_request() {
    let pki = Pki::new();
    let client = pki.client();
    let names = ["a", "b", "c"];
    let members = names.map(|name| {
        let flags = pki.mutual_tls_flags(&pki.certificate(name));
        Member::new(Kind::Cairn, name).with_tls(flags)
    });
    let mut servers = Server::found(pki.path(), &members);
    let urls: Vec<String> = servers
        .iter()
        .map(|server| server.url().to_owned())
        .collect();

    // Clients trust the members' CA bundle, and present their current certificate.
    let stop = Arc::new(AtomicBool::new(false));
    let puts = Arc::new(AtomicUsize::new(0));
    let writers: Vec<_> = (0..3)
        .map(|n| {
            let client = client.clone();
            let urls = urls.clone();
            let stop = Arc::clone(&stop);
            let puts = Arc::clone(&puts);
            tokio::spawn(async move {
                let mut index = n;
                while !stop.load(Ordering::Relaxed) {
                    // A new connection for each: every put is a handshake.
                    put(&client, &urls[index % 3], &format!("w{n}"))
                        .await
                        .unwrap();
                    puts.fetch_add(1, Ordering::Relaxed);
                    index += 1;
                }
            })
        })
        .collect();
    let etcdctl_writer = {
        let client = client.clone();
        let urls = urls.clone();
        let stop = Arc::clone(&stop);
        tokio::task::spawn_blocking(move || {
            let mut calls = 0;
            while !stop.load(Ordering::Relaxed) {
                etcdctl_ok(&client, &urls[calls % 3], &["put", "ctl", "v"]);
                calls += 1;
            }
            calls
        })
    };

    // Each member's certificate is renewed by the same CA. The metric is the expiry in seconds since 1970.
    let renewed = Issue {
        until: 2101,
        ..Issue::default()
    };
    for name in names {
        pki.issue(name, &renewed);
    }
    for url in &urls {
        for listener in ["client", "peer"] {
            let name = "cairn_tls_certificate_not_after_seconds";
            let row = format!("{name}{{listener=\"{listener}\"}} 4133980800");
            wait_metric(&client, url, &row).await;
        }
    }

    // CA rotation: first both CAs are trusted, then all present certificates of the new one, then the old one is
    // removed.
    let new = Authority::new("new");
    let install_bundle = async |text: &str| {
        replace(&pki.bundle, text.as_bytes());
        let hash = sha256(&pki.bundle);
        for url in &urls {
            for listener in ["client", "peer"] {
                let row =
                    format!("cairn_tls_bundle_info{{listener=\"{listener}\",sha256=\"{hash}\"}} 1");
                wait_metric(&client, url, &row).await;
            }
        }
    };
    install_bundle(&format!("{}{}", pki.ca.pem(), new.pem())).await;

    let reissued = Issue {
        until: 2102,
        ..Issue::default()
    };
    let old_client = Client {
        ca: pki.bundle.clone(),
        identity: Some(pki.issue("old-client", &Issue::default())),
    };
    for name in names {
        new.issue(pki.path(), name, &reissued);
    }
    // A reader may see an old certificate with a new key. Servers wait for a matching pair, but these clients would
    // fail, so they stop before their files change.
    for url in &urls {
        let row = "cairn_tls_certificate_not_after_seconds{listener=\"peer\"} 4165516800";
        wait_metric(&client, url, row).await;
    }

    stop.store(true, Ordering::Relaxed);
    for writer in writers {
        writer.await.unwrap();
    }
    let calls = etcdctl_writer.await.unwrap();

    new.issue(pki.path(), "client", &reissued);
    install_bundle(&new.pem()).await;
    for url in &urls {
        put(&client, url, "by the new CA").await.unwrap();
        put(&old_client, url, "by the old CA").await.unwrap_err();
    }
    let puts = puts.load(Ordering::Relaxed);
    println!("{puts} puts and {calls} calls of etcdctl, none failed");
    assert!(puts > 20 && calls > 3, "{puts} puts, {calls} calls");

    // Members reconnect with only the new certificates.
    servers[1].kill();
    servers[1].restart();
    let urls: Vec<&str> = urls.iter().map(String::as_str).collect();
    agree(&client, &urls).await;

    // A broken file is reported and not used.
    replace(&pki.path().join("a.key"), b"broken");
    let row = "cairn_tls_reload_failing{listener=\"client\"} 1";
    wait_metric(&client, urls[0], row).await;
    wait_for_log(&servers[0], "new TLS files cannot be used").await;
    put(&client, urls[0], "still").await.unwrap();
}

#[tokio::test]
async fn connected_clients_are_listed_with_their_ca() {
    let pki = Pki::new();
    let member =
        Member::new(Kind::Cairn, "m").with_tls(pki.mutual_tls_flags(&pki.certificate("m")));
    let server = Server::found(pki.path(), &[member]).remove(0);
    let admin = pki.client();
    let wait_for_list = async |names: &[&str]| {
        let entry = |name| serde_json::json!({ "ca": "ca", "name": name, "address": "127.0.0.1" });
        let expected: serde_json::Value = names.iter().map(entry).collect();
        eventually("the list of clients", async || {
            let page = get(&admin, port(server.url()), "/debug/clients")
                .await
                .map_err(|error| error.to_string())?;
            serde_json::from_str(&page)
                .is_ok_and(|list: serde_json::Value| list == expected)
                .then_some(())
                .ok_or(page)
        })
        .await;
    };
    wait_for_list(&["root"]).await;

    let shop = Issue {
        name: "shop",
        ..Issue::default()
    };
    let shop = Client {
        ca: pki.bundle.clone(),
        identity: Some(pki.issue("shop", &shop)),
    };
    let mut connections = Vec::new();
    for _ in 0..2 {
        let mut client = MaintenanceClient::new(channel(&shop, server.url()));
        client.status(StatusRequest::default()).await.unwrap();
        connections.push(client);
    }
    while !connections.is_empty() {
        wait_for_list(&["root", "shop"]).await;
        connections.pop();
    }
    wait_for_list(&["root"]).await;
}

fn sha256(path: &Path) -> String {
    let output = Command::new("sha256sum").arg(path).output().unwrap();
    String::from_utf8(output.stdout)
        .unwrap()
        .split(' ')
        .next()
        .unwrap()
        .to_owned()
}
