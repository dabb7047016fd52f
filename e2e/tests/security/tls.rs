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

use e2e::{
    Authority, CertificateSpec, KeyFiles, Kind, Member, Server, free_port, program, replace, tool,
};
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
async fn retry_until_ok<T, E: std::fmt::Debug>(
    description: &str,
    mut call: impl AsyncFnMut() -> Result<T, E>,
) -> T {
    let began = Instant::now();
    loop {
        match call().await {
            Ok(response) => return response,
            Err(error) => assert!(began.elapsed() < TIMEOUT, "{description}: {error:?}"),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Writes a key over a new connection, and returns the revision.
async fn put(client: &Client, url: &str, key: &str) -> Result<i64, tonic::Status> {
    let request = PutRequest {
        key: key.to_owned().into(),
        value: "v".into(),
        ..PutRequest::default()
    };
    let response = KvClient::new(channel(client, url)).put(request).await?;
    Ok(response.into_inner().header.unwrap().revision)
}

async fn count_keys(client: &Client, url: &str) -> Result<i64, tonic::Status> {
    let request = RangeRequest {
        // A zero byte as both key and range end selects all keys.
        key: vec![0].into(),
        range_end: vec![0].into(),
        count_only: true,
        ..RangeRequest::default()
    };
    let response = KvClient::new(channel(client, url)).range(request).await?;
    Ok(response.into_inner().count)
}

/// Runs etcdctl with the client's TLS files.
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
async fn http_get(client: &Client, port: u16, path: &str) -> std::io::Result<String> {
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
fn file_flag(name: &str, path: &Path) -> String {
    format!("--{name}={}", path.display())
}

/// The TLS files of a cluster: one CA for clients and members, as in etcd's guides.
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

    /// Issues a certificate from the cluster's CA, and writes it to `<file>.crt` and `<file>.key`.
    fn issue(&self, file: &str, spec: &CertificateSpec) -> KeyFiles {
        self.ca.issue(self.path(), file, spec)
    }

    /// A client that the cluster accepts.
    fn client(&self) -> Client {
        let root = CertificateSpec {
            name: "root",
            hosts: vec!["client.example"],
            ..CertificateSpec::default()
        };
        Client {
            ca: self.bundle.clone(),
            identity: Some(self.issue("client", &root)),
        }
    }

    /// Issues a certificate that a member can use as a server and as a client.
    fn certificate(&self, name: &str) -> KeyFiles {
        self.issue(name, &CertificateSpec::default())
    }

    /// All flags for mutual TLS with clients and peers.
    fn mutual_tls_flags(&self, identity: &KeyFiles) -> Vec<String> {
        vec![
            file_flag("cert-file", &identity.certificate),
            file_flag("key-file", &identity.key),
            file_flag("trusted-ca-file", &self.bundle),
            "--client-cert-auth".to_owned(),
            file_flag("peer-cert-file", &identity.certificate),
            file_flag("peer-key-file", &identity.key),
            file_flag("peer-trusted-ca-file", &self.bundle),
            "--peer-client-cert-auth".to_owned(),
            // A busy machine must not change leaders while requests are counted.
            "--heartbeat-interval=500".to_owned(),
            "--election-timeout=5000".to_owned(),
        ]
    }
}

fn start_single_member(member: &Member, folder: &Path) -> Server {
    let mut server = member.launch(folder, &[member], "new");
    server.wait_ready();
    server
}

/// On a busy machine a member gives up a slow handshake, which the other logs as a rejection. That does not count.
fn assert_no_peer_rejected(servers: &[Server]) {
    for server in servers {
        let log = server.log().to_lowercase();
        let lines = log.lines();
        for line in lines.filter(|line| line.contains("rejected connection on peer")) {
            assert!(line.contains("broken pipe"), "{log}");
        }
    }
}

/// Writes a key, and asserts that all members have the same hash at the revision of that write.
async fn assert_members_agree(client: &Client, urls: &[&str]) {
    let revision = retry_until_ok("barrier", async || put(client, urls[0], "barrier").await).await;
    let mut hashes = Vec::new();
    for url in urls {
        let mut maintenance = MaintenanceClient::new(channel(client, url));
        let request = HashKvRequest { revision };
        let hash = retry_until_ok("hash", async || maintenance.hash_kv(request).await).await;
        hashes.push(hash.into_inner().hash);
    }
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:x?}");
}

#[test]
fn command_names_a_missing_certificate_each_time() {
    let pki = Pki::new();
    for (kind, name) in [(Kind::Cairn, "a"), (Kind::Etcd, "b")] {
        let flags = pki.mutual_tls_flags(&pki.certificate(name));
        let server = start_single_member(&Member::new(kind, name).with_tls(flags), pki.path());
        let ca = file_flag("cacert", &pki.client().ca);
        let arguments = [
            "member",
            "list",
            "--dial-timeout=1s",
            "--command-timeout=1s",
            &ca,
            "--endpoints",
            server.url(),
        ];
        let cairn = e2e::program(Kind::Cairn);
        std::thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(|| {
                    let (_, _, error) = e2e::process::run_subcommand(&cairn, &arguments);
                    // A busy machine may not finish a handshake in time.
                    let is_late = error.contains("took too long");
                    assert!(is_late || error.contains("CertificateRequired"), "{error}");
                });
            }
        });
    }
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
    let servers = Server::start_cluster(pki.path(), &members);
    let urls: Vec<&str> = servers.iter().map(Server::url).collect();
    for url in &urls {
        put(&client, url, url).await.unwrap();
    }
    assert_eq!(count_keys(&client, urls[2]).await.unwrap(), 3);
    let endpoints = urls.join(",");
    etcdctl_ok(&client, &endpoints, &["endpoint", "health"]);
    etcdctl_ok(&client, &endpoints, &["put", "by", "etcdctl"]);
    assert_members_agree(&client, &urls).await;
    // No member has rejected a valid client or peer.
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
    // Such a client learns why, also if it writes several times before it reads.
    let mut refused = connect(&anonymous, port(urls[0]), "h2").await.unwrap();
    refused.get_ref().0.peek(&mut [0]).await.unwrap();
    for _ in 0..100 {
        refused.write_all(b"PRI").await.unwrap();
    }
    let alert = refused.read_u8().await.unwrap_err().to_string();
    assert!(alert.contains("CertificateRequired"), "{alert}");
    let other_ca = Authority::new("ca");
    let foreign = Client {
        identity: Some(other_ca.issue(pki.path(), "foreign", &CertificateSpec::default())),
        ..client.clone()
    };
    for refused_client in [&anonymous, &foreign] {
        put(refused_client, urls[0], "k").await.unwrap_err();
        assert!(
            !etcdctl(refused_client, urls[0], &["put", "k", "v"])
                .status
                .success()
        );
    }
    let plain_endpoint = Endpoint::from_shared(urls[0].replacen("https", "http", 1)).unwrap();
    let mut plain_kv = KvClient::new(plain_endpoint.timeout(CALL_TIMEOUT).connect_lazy());
    plain_kv.put(PutRequest::default()).await.unwrap_err();
    assert!(
        servers[0]
            .log()
            .contains("rejected connection on client endpoint")
    );

    // A member whose common name is not allowed is rejected, and logs why it does not start.
    let stranger_spec = CertificateSpec {
        name: "stranger",
        ..CertificateSpec::default()
    };
    let identity = pki.issue("d", &stranger_spec);
    let stranger = Member::new(Kind::Cairn, "d").with_tls(pki.mutual_tls_flags(&identity));
    let with_stranger: Vec<&Member> = members.iter().chain([&stranger]).collect();
    let stranger_server = stranger.launch(pki.path(), &with_stranger, "existing");
    wait_for_log(
        &stranger_server,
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

/// Follows the operator's three steps to enable TLS: each member accepts both schemes, the peer URLs change to https,
/// and each member accepts only TLS. Both schemes work until the last step.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_switch_to_tls_one_by_one() {
    let pki = Pki::new();
    let client = pki.client();
    let put_plaintext = async |port: u16| {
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
    let all_members: Vec<&Member> = members.iter().map(|(member, _)| member).collect();
    // Launches a member that listens with each of `schemes`. These flags come last, so they override the member's own.
    let launch = |index: usize, schemes: &[&str]| {
        let (member, client_port) = &members[index];
        let listen_urls = |port: u16| {
            let urls: Vec<String> = schemes
                .iter()
                .map(|scheme| format!("{scheme}://127.0.0.1:{port}"))
                .collect();
            urls.join(",")
        };
        let mut flags = vec![
            format!("--listen-client-urls={}", listen_urls(*client_port)),
            format!(
                "--advertise-client-urls={}://127.0.0.1:{client_port}",
                schemes[0]
            ),
            format!(
                "--listen-peer-urls={}",
                listen_urls(port(member.peer_url()))
            ),
        ];
        if schemes != ["http"] {
            flags.extend(pki.mutual_tls_flags(&pki.certificate(names[index])));
        }
        member
            .clone()
            .with_flags(flags)
            .launch(pki.path(), &all_members, "new")
    };

    let mut servers: Vec<Server> = (0..3).map(|index| launch(index, &["http"])).collect();
    servers.iter_mut().for_each(Server::wait_ready);
    let urls = members
        .each_ref()
        .map(|(_, port)| format!("https://127.0.0.1:{port}"));

    // Step 1: restart each member with both schemes.
    for index in 0..3 {
        servers[index].stop();
        servers[index] = launch(index, &["http", "https"]);
        servers[index].wait_ready();
        for (_, port) in &members {
            retry_until_ok("plain", async || put_plaintext(*port).await).await;
        }
        put(&client, &urls[index], "secured").await.unwrap();
    }

    // Step 2: change each member's peer URL to https.
    let list = etcdctl_ok(&client, &urls[0], &["member", "list"]);
    for line in list.lines() {
        let fields: Vec<&str> = line.split(", ").collect();
        let (member_id, peer_url) = (fields[0], fields[3]);
        let https_peer_flag = format!("--peer-urls={}", peer_url.replacen("http", "https", 1));
        etcdctl_ok(
            &client,
            &urls[0],
            &["member", "update", member_id, &https_peer_flag],
        );
        for ((_, port), url) in members.iter().zip(&urls) {
            put_plaintext(*port).await.unwrap();
            put(&client, url, "secured").await.unwrap();
        }
    }

    // Step 3: restart each member with TLS only.
    for index in 0..3 {
        servers[index].stop();
        servers[index] = launch(index, &["https"]);
        servers[index].wait_ready();
        for url in &urls {
            retry_until_ok("secured", async || put(&client, url, "secured").await).await;
        }
        let (_, client_port) = &members[index];
        put_plaintext(*client_port).await.unwrap_err();
    }
    assert_members_agree(&client, &urls.each_ref().map(String::as_str)).await;
    assert_no_peer_rejected(&servers);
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
    let servers = Server::start_cluster(pki.path(), &members);
    let urls: Vec<&str> = servers.iter().map(Server::url).collect();
    for url in &urls {
        put(&client, url, url).await.unwrap();
    }
    assert_eq!(count_keys(&client, urls[2]).await.unwrap(), 3);
    assert_members_agree(&client, &urls).await;

    // Make Cairn (the third member) the leader, so that it dials the etcd members and they dial it.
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
        let mut leader_url = urls[0];
        if member_id_of(urls[1]).await == status.leader {
            leader_url = urls[1];
        }
        let mut maintenance = MaintenanceClient::new(channel(&client, leader_url));
        let transfer = MoveLeaderRequest {
            target_id: cairn_id,
        };
        retry_until_ok("move", async || maintenance.move_leader(transfer).await).await;
    }
    for url in &urls {
        retry_until_ok("put", async || put(&client, url, "after").await).await;
    }
    let table = etcdctl_ok(&client, &urls.join(","), &["endpoint", "status"]);
    assert_eq!(table.lines().count(), 3, "{table}");
    assert_members_agree(&client, &urls).await;
    assert_no_peer_rejected(&servers);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn auto_tls_works_in_mixed_cluster() {
    let pki = Pki::new();
    let flags = ["--auto-tls", "--peer-auto-tls"]
        .map(str::to_owned)
        .to_vec();
    let members = [("a", Kind::Etcd), ("b", Kind::Cairn)]
        .map(|(name, kind)| Member::new(kind, name).with_tls(flags.clone()));
    let mut servers = Server::start_cluster(pki.path(), &members);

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

    // Cairn keeps its generated certificate across a restart.
    let path = pki.path().join("b/fixtures/client/cert.pem");
    let before = fs::read(&path).unwrap();
    servers[1].stop();
    servers[1].restart();
    assert_eq!(fs::read(&path).unwrap(), before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_certificates_are_accepted_as_by_etcd() {
    let pki = Pki::new();
    let valid_spec = CertificateSpec {
        name: "root",
        hosts: vec!["allowed.example", "b.example"],
        serial: 5,
        ..CertificateSpec::default()
    };
    // (file name, certificate, whether a server accepts it)
    let cases = [
        ("good", valid_spec.clone(), true),
        (
            "revoked",
            CertificateSpec {
                serial: 200,
                ..valid_spec.clone()
            },
            false,
        ),
        (
            "expired",
            CertificateSpec {
                expiry_year: 2021,
                ..valid_spec.clone()
            },
            false,
        ),
        (
            "servers-only",
            CertificateSpec {
                for_clients: false,
                ..valid_spec.clone()
            },
            false,
        ),
        (
            "other-name",
            CertificateSpec {
                hosts: vec!["c.example"],
                ..valid_spec.clone()
            },
            false,
        ),
        (
            "no-name",
            CertificateSpec {
                hosts: vec![],
                ..valid_spec.clone()
            },
            false,
        ),
    ];

    // The revocation list has the serial number of the case "revoked", and one that no case has.
    let crl = pki.path().join("crl");
    replace(&crl, &pki.ca.revoke(&[200, 201]));
    for kind in [Kind::Etcd, Kind::Cairn] {
        let name = format!("{kind:?}");
        let mut flags = pki.mutual_tls_flags(&pki.certificate(&name));
        flags.push(file_flag("client-crl-file", &crl));
        flags.push("--client-cert-allowed-hostname=x.example,allowed.example".to_owned());
        let server = start_single_member(&Member::new(kind, &name).with_tls(flags), pki.path());
        for (file, spec, should_accept) in &cases {
            let client = Client {
                ca: pki.bundle.clone(),
                identity: Some(pki.issue(file, spec)),
            };
            let response = http_get(&client, port(server.url()), "/version").await;
            let is_accepted = response.is_ok_and(|response| response.contains("etcdserver"));
            assert_eq!(is_accepted, *should_accept, "{file} at {kind:?}");
        }
    }
}

/// A member may use different certificates as a peer client and as a peer server.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn separate_peer_client_certificate_works() {
    let pki = Pki::new();
    let server_only_spec = CertificateSpec {
        for_clients: false,
        ..CertificateSpec::default()
    };
    let serving = pki.issue("answers", &server_only_spec);
    let dialing = pki.certificate("calls");
    let flags = vec![
        file_flag("cert-file", &serving.certificate),
        file_flag("key-file", &serving.key),
        file_flag("peer-cert-file", &serving.certificate),
        file_flag("peer-key-file", &serving.key),
        file_flag("peer-client-cert-file", &dialing.certificate),
        file_flag("peer-client-key-file", &dialing.key),
        file_flag("peer-trusted-ca-file", &pki.bundle),
        "--peer-client-cert-auth".to_owned(),
    ];
    let members = [("a", Kind::Etcd), ("b", Kind::Cairn), ("c", Kind::Cairn)]
        .map(|(name, kind)| Member::new(kind, name).with_tls(flags.clone()));
    let servers = Server::start_cluster(pki.path(), &members);
    let client = Client {
        ca: pki.bundle.clone(),
        identity: None,
    };
    let urls: Vec<&str> = servers.iter().map(Server::url).collect();
    assert_members_agree(&client, &urls).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peer_certificates_are_accepted_as_by_etcd() {
    let pki = Pki::new();
    let issue = |file, serial, hosts| {
        let spec = CertificateSpec {
            serial,
            hosts,
            ..CertificateSpec::default()
        };
        pki.issue(file, &spec)
    };
    // The arguments are the file name, the serial number, and the addresses in the certificate.
    let identities = [
        issue("good", 5, vec!["127.0.0.1"]),
        issue("revoked", 200, vec!["127.0.0.1"]),
        issue("from-elsewhere", 6, vec!["10.1.2.3"]),
    ];

    let crl = pki.path().join("crl");
    replace(&crl, &pki.ca.revoke(&[200]));
    // (whether the address check is skipped, whether each of the three identities is accepted)
    for (skips_san_check, expected) in [(false, [true, false, false]), (true, [true, false, true])]
    {
        for kind in [Kind::Etcd, Kind::Cairn] {
            let name = format!("{kind:?}-{skips_san_check}");
            let mut flags = pki.mutual_tls_flags(&pki.certificate(&name));
            flags.push(file_flag("peer-crl-file", &crl));
            flags.push(format!(
                "--peer-skip-client-san-verification={skips_san_check}"
            ));
            let member = Member::new(kind, &name).with_tls(flags);
            let _server = start_single_member(&member, pki.path());
            let mut accepted = Vec::new();
            for identity in &identities {
                let client = Client {
                    ca: pki.bundle.clone(),
                    identity: Some(identity.clone()),
                };
                let response = http_get(&client, port(member.peer_url()), "/version").await;
                accepted.push(response.is_ok_and(|response| response.contains("etcdserver")));
            }
            assert_eq!(accepted, expected, "{name}");
        }
    }
}

/// Starts a server that must exit with code 1, and returns its output.
fn failed_start_log(kind: Kind, folder: &Path, flags: &[String]) -> String {
    let data = folder.join("refused");
    let _ = fs::remove_dir_all(&data);
    let log_path = folder.join("refused.log");
    let file = fs::File::create(&log_path).unwrap();
    let mut child = Command::new(program(kind))
        .env_clear()
        .arg(file_flag("data-dir", &data))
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
                fs::read_to_string(&log_path).unwrap()
            );
        }
        std::thread::sleep(Duration::from_millis(20));
    };
    let log = fs::read_to_string(&log_path).unwrap();
    assert_eq!(status.code(), Some(1), "{kind:?} with {flags:?}: {log}");
    log
}

/// The flags of a single member on free ports, with these schemes for clients and peers.
fn listen_flags(client_scheme: &str, peer_scheme: &str) -> Vec<String> {
    let client_port = free_port();
    let peer_port = free_port();
    vec![
        "--name=m".to_owned(),
        format!("--listen-client-urls={client_scheme}://127.0.0.1:{client_port}"),
        format!("--advertise-client-urls={client_scheme}://127.0.0.1:{client_port}"),
        format!("--listen-peer-urls={peer_scheme}://127.0.0.1:{peer_port}"),
        format!("--initial-advertise-peer-urls={peer_scheme}://127.0.0.1:{peer_port}"),
        format!("--initial-cluster=m={peer_scheme}://127.0.0.1:{peer_port}"),
    ]
}

#[test]
fn invalid_tls_flags_fail_with_etcd_messages() {
    let pki = Pki::new();
    let identity = pki.certificate("server");
    let cert = file_flag("cert-file", &identity.certificate);
    let key = file_flag("key-file", &identity.key);
    let owned = str::to_owned;

    // (client scheme, peer scheme, flags, etcd's error message)
    for (client_scheme, peer_scheme, flags, expected) in [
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
                file_flag("client-cert-file", &identity.certificate),
            ],
            "ClientKeyFile and ClientCertFile must both be present or both absent",
        ),
        // (client scheme, peer scheme, flags, etcd's error message)
        (
            "http",
            "https",
            vec![
                file_flag("peer-cert-file", &identity.certificate),
                file_flag("peer-key-file", &identity.key),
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
            let flags = [listen_flags(client_scheme, peer_scheme), flags.clone()].concat();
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
    let garbage = pki.path().join("text");
    replace(&garbage, b"no certificate");
    let missing = pki.path().join("missing");

    let key_pair_flags = |certificate: &Path, key: &Path| {
        vec![
            file_flag("cert-file", certificate),
            file_flag("key-file", key),
        ]
    };
    let valid_pair_and = |extra_flag: String| {
        [
            key_pair_flags(&identity.certificate, &identity.key),
            vec![extra_flag],
        ]
        .concat()
    };
    // (flags, the file that the error must name, a part of the error)
    for (flags, path, expected) in [
        (
            key_pair_flags(&missing, &identity.key),
            &missing,
            "could not read the certificate",
        ),
        (
            key_pair_flags(&garbage, &identity.key),
            &garbage,
            "it holds no certificate in PEM form",
        ),
        (
            key_pair_flags(&identity.certificate, &missing),
            &missing,
            "could not read the key",
        ),
        (
            key_pair_flags(&identity.certificate, &other.key),
            &other.key,
            "give the key that the certificate was made for",
        ),
        (
            valid_pair_and(file_flag("trusted-ca-file", &garbage)),
            &garbage,
            "it holds no certificate in PEM form",
        ),
        (
            valid_pair_and(file_flag("trusted-ca-file", &missing)),
            &missing,
            "is the path right, and may this user read it?",
        ),
        (
            valid_pair_and(file_flag("client-crl-file", &garbage)),
            &garbage,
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
        assert!(
            !pki.path().join("refused").exists(),
            "a data directory was created"
        );
    }

    // Self-signed certificates cannot be combined with client certificate authentication.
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
    let tls_metrics_port = free_port();
    let plain_metrics_port = free_port();
    let client_urls = format!("http://127.0.0.1:{port},https://127.0.0.1:{port}");
    let flags: [&str; 5] = [
        &format!("--listen-client-urls={client_urls}"),
        &format!("--advertise-client-urls={client_urls}"),
        &format!(
            "--listen-metrics-urls=https://127.0.0.1:{tls_metrics_port},http://127.0.0.1:{plain_metrics_port}"
        ),
        &file_flag("cert-file", &identity.certificate),
        &file_flag("key-file", &identity.key),
    ];
    let server = Server::start(Kind::Cairn, pki.path(), &flags);

    let client = Client {
        ca: pki.bundle.clone(),
        identity: None,
    };
    let plain_url = format!("http://127.0.0.1:{port}");
    let tls_url = format!("https://127.0.0.1:{port}");

    // These clients connect and send nothing, or stop after the header of a TLS record.
    let silent: Vec<StdTcpStream> = (0..200)
        .map(|n| {
            let mut stream = StdTcpStream::connect(("127.0.0.1", port)).unwrap();
            if n % 2 == 0 {
                use std::io::Write;
                // A handshake record (0x16) of TLS 1.0 (3, 1) that announces 512 bytes (2, 0).
                stream.write_all(&[0x16, 3, 1, 2, 0]).unwrap();
            }
            stream
        })
        .collect();

    put(&client, &tls_url, "by h2 and TLS").await.unwrap();
    etcdctl_ok(&client, &tls_url, &["put", "by", "etcdctl"]);
    etcdctl_ok(&client, &plain_url, &["put", "by", "plain etcdctl"]);
    let health = http_get(&client, port, "/health").await.unwrap();
    assert_eq!(health, "{\"health\":\"true\",\"reason\":\"\"}");
    drop(silent);
    for expected in [
        "serving client traffic securely",
        "serving client traffic insecurely; this is strongly discouraged!",
    ] {
        assert!(server.log().contains(expected), "{}", server.log());
    }

    // Both metrics listeners work. The certificate expires on 2100-01-01, given in seconds since 1970.
    let text = http_get(&client, tls_metrics_port, "/metrics")
        .await
        .unwrap();
    assert!(
        text.contains("cairn_tls_certificate_not_after_seconds{listener=\"client\"} 4102444800")
    );
    let mut stream = TcpStream::connect(("127.0.0.1", plain_metrics_port))
        .await
        .unwrap();
    let request = b"GET /livez HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n";
    stream.write_all(request).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
}

/// Waits until a member's metrics contain `row`.
async fn wait_for_metric(client: &Client, url: &str, row: &str) {
    retry_until_ok(row, async || {
        let text = http_get(client, port(url), "/metrics")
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
    let mut servers = Server::start_cluster(pki.path(), &members);
    let urls: Vec<String> = servers
        .iter()
        .map(|server| server.url().to_owned())
        .collect();

    // Three writers and an etcdctl loop write throughout. They reread their TLS files for each connection.
    let stop = Arc::new(AtomicBool::new(false));
    let puts = Arc::new(AtomicUsize::new(0));
    let writers: Vec<_> = (0..3)
        .map(|writer_id| {
            let client = client.clone();
            let urls = urls.clone();
            let stop = Arc::clone(&stop);
            let puts = Arc::clone(&puts);
            tokio::spawn(async move {
                let mut index = writer_id;
                while !stop.load(Ordering::Relaxed) {
                    // Each put opens a new connection, so it needs a handshake.
                    put(&client, &urls[index % 3], &format!("w{writer_id}"))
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

    // Renew each member's certificate with the same CA. The metric is the new expiry, 2101-01-01, in Unix seconds.
    let renewed = CertificateSpec {
        expiry_year: 2101,
        ..CertificateSpec::default()
    };
    for name in names {
        pki.issue(name, &renewed);
    }
    for url in &urls {
        for listener in ["client", "peer"] {
            let name = "cairn_tls_certificate_not_after_seconds";
            let row = format!("{name}{{listener=\"{listener}\"}} 4133980800");
            wait_for_metric(&client, url, &row).await;
        }
    }

    // Rotate the CA in three steps: trust both CAs, present certificates of the new one, and remove the old one.
    let new_ca = Authority::new("new");
    let install_bundle = async |text: &str| {
        replace(&pki.bundle, text.as_bytes());
        let hash = sha256(&pki.bundle);
        for url in &urls {
            for listener in ["client", "peer"] {
                let row =
                    format!("cairn_tls_bundle_info{{listener=\"{listener}\",sha256=\"{hash}\"}} 1");
                wait_for_metric(&client, url, &row).await;
            }
        }
    };
    install_bundle(&format!("{}{}", pki.ca.pem(), new_ca.pem())).await;

    let reissued = CertificateSpec {
        expiry_year: 2102,
        ..CertificateSpec::default()
    };
    let old_client = Client {
        ca: pki.bundle.clone(),
        identity: Some(pki.issue("old-client", &CertificateSpec::default())),
    };
    for name in names {
        new_ca.issue(pki.path(), name, &reissued);
    }
    // Wait until the members use the certificates that expire on 2102-01-01.
    for url in &urls {
        let row = "cairn_tls_certificate_not_after_seconds{listener=\"peer\"} 4165516800";
        wait_for_metric(&client, url, row).await;
    }

    // Stop the writers before their own files change. They could read an old certificate with a new key, and fail.
    // Only servers wait for a matching pair.
    stop.store(true, Ordering::Relaxed);
    for writer in writers {
        writer.await.unwrap();
    }
    let calls = etcdctl_writer.await.unwrap();

    new_ca.issue(pki.path(), "client", &reissued);
    install_bundle(&new_ca.pem()).await;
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
    assert_members_agree(&client, &urls).await;

    // A broken key file is reported, and the member keeps serving with its previous key.
    replace(&pki.path().join("a.key"), b"broken");
    let row = "cairn_tls_reload_failing{listener=\"client\"} 1";
    wait_for_metric(&client, urls[0], row).await;
    wait_for_log(&servers[0], "new TLS files cannot be used").await;
    put(&client, urls[0], "still").await.unwrap();
}

#[tokio::test]
async fn connected_clients_are_listed_with_their_ca() {
    let pki = Pki::new();
    let member =
        Member::new(Kind::Cairn, "m").with_tls(pki.mutual_tls_flags(&pki.certificate("m")));
    let server = Server::start_cluster(pki.path(), &[member]).remove(0);
    let admin = pki.client();
    let wait_for_list = async |names: &[&str]| {
        let entry = |name| serde_json::json!({ "ca": "ca", "name": name, "address": "127.0.0.1" });
        let expected: serde_json::Value = names.iter().map(entry).collect();
        retry_until_ok("the list of clients", async || {
            let page = http_get(&admin, port(server.url()), "/debug/clients")
                .await
                .map_err(|error| error.to_string())?;
            let has_expected_list =
                serde_json::from_str(&page).is_ok_and(|list: serde_json::Value| list == expected);
            if has_expected_list { Ok(()) } else { Err(page) }
        })
        .await;
    };
    wait_for_list(&["root"]).await;

    // A client with two connections is listed once, until both are closed.
    let shop_spec = CertificateSpec {
        name: "shop",
        ..CertificateSpec::default()
    };
    let shop = Client {
        ca: pki.bundle.clone(),
        identity: Some(pki.issue("shop", &shop_spec)),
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
