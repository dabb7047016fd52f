//! Non-standard certificates and CAs that exist in practice, revoked members, and the log lines for rejected
//! connections, compared with real etcd.

use e2e::{CertificateVariant, Process};
use serde_json::Value;

use super::*;

/// Clients authenticate as users with non-standard certificates.
#[test]
fn nonstandard_certificates_authenticate_users() {
    let pki = Pki::new();
    let root_client = |file: &str, variant: CertificateVariant| Client {
        ca: pki.bundle.clone(),
        identity: Some(pki.issue(
            file,
            &CertificateSpec {
                name: "root",
                variant,
                ..CertificateSpec::default()
            },
        )),
    };
    let standard_client = root_client("usual", CertificateVariant::Normal);
    let nonstandard_clients = [
        ("version-1", CertificateVariant::Version1),
        ("marked-as-ca", CertificateVariant::Ca),
        ("long-serial", CertificateVariant::LongSerial),
    ]
    .map(|(file, variant)| (file, root_client(file, variant)));
    for kind in [Kind::Etcd, Kind::Cairn] {
        let name = format!("{kind:?}");
        let flags = pki.mutual_tls_flags(&pki.certificate(&name));
        let server = start_single_member(&Member::new(kind, &name).with_tls(flags), pki.path());
        for arguments in [
            &["user", "add", "root", "--no-password"][..],
            &["user", "grant-role", "root", "root"],
            &["auth", "enable"],
        ] {
            etcdctl_ok(&standard_client, server.url(), arguments);
        }
        // Only root may list the users, so a success shows that the certificate was accepted as root's.
        for (file, client) in &nonstandard_clients {
            let users = etcdctl_ok(client, server.url(), &["user", "list"]);
            assert_eq!(users.trim(), "root", "{file} at {kind:?}");
        }
    }
}

/// A CA bundle grows with each rotation, and expired CAs are often left in it. Their certificates must be rejected.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_cas_are_not_trusted() {
    let pki = Pki::new();
    let expired_ca = Authority::expiring_in_year("old", 2021);
    replace(
        &pki.bundle,
        format!("{}{}", expired_ca.pem(), pki.ca.pem()).as_bytes(),
    );
    let client = pki.client();
    let client_of_expired_ca = Client {
        identity: Some(expired_ca.issue(pki.path(), "by-old", &CertificateSpec::default())),
        ..client.clone()
    };
    for kind in [Kind::Etcd, Kind::Cairn] {
        let name = format!("{kind:?}");
        let flags = pki.mutual_tls_flags(&pki.certificate(&name));
        let server = start_single_member(&Member::new(kind, &name).with_tls(flags), pki.path());
        etcdctl_ok(&client, server.url(), &["put", "k", "v"]);
        let refused = http_get(&client_of_expired_ca, port(server.url()), "/version").await;
        assert!(!refused.is_ok_and(|response| response.contains("etcdserver")));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_with_nonstandard_certificates_form_cluster() {
    let pki = Pki::new();
    let issue = |file: &str, variant: CertificateVariant| {
        let spec = CertificateSpec {
            variant,
            ..CertificateSpec::default()
        };
        pki.issue(file, &spec)
    };
    // Server certificates need host names, which X.509 version 1 lacks. So version 1 is used only for dialing peers.
    let dialing = issue("calls", CertificateVariant::Version1);
    let members = [
        ("a", Kind::Etcd, CertificateVariant::LongSerial),
        ("b", Kind::Cairn, CertificateVariant::Ca),
        ("c", Kind::Cairn, CertificateVariant::LongSerial),
    ]
    .map(|(name, kind, variant)| {
        let mut flags = pki.mutual_tls_flags(&issue(name, variant));
        flags.push(file_flag("peer-client-cert-file", &dialing.certificate));
        flags.push(file_flag("peer-client-key-file", &dialing.key));
        Member::new(kind, name).with_tls(flags)
    });
    let servers = Server::start_cluster(pki.path(), &members);
    let urls: Vec<&str> = servers.iter().map(Server::url).collect();
    assert_members_agree(&pki.client(), &urls).await;
    assert_no_peer_rejected(&servers);
}

/// The revocation list is also checked when a member dials a peer, and for the connections that it has dialed before.
/// Otherwise a leader would keep sending all writes to a member whose key was stolen.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revoked_member_is_not_dialed() {
    let pki = Pki::new();
    let client = pki.client();
    let crl = pki.path().join("crl");
    replace(&crl, &pki.ca.revoke(&[]));
    let members = [("a", 11), ("b", 12), ("c", 13)].map(|(name, serial)| {
        let spec = CertificateSpec {
            serial,
            ..CertificateSpec::default()
        };
        let mut flags = pki.mutual_tls_flags(&pki.issue(name, &spec));
        // Member c plays the one with the stolen key, and has no revocation list.
        if name != "c" {
            flags.push(file_flag("peer-crl-file", &crl));
        }
        Member::new(Kind::Cairn, name).with_tls(flags)
    });
    let mut servers = Server::start_cluster(pki.path(), &members);
    let urls: Vec<String> = servers
        .iter()
        .map(|server| server.url().to_owned())
        .collect();

    // Revoke the certificate of c, which has the serial number 13 (0d in the log).
    replace(&crl, &pki.ca.revoke(&[13]));
    for server in &servers[..2] {
        wait_for_log(server, "reloaded TLS files").await;
    }
    // Member c still runs, and falls behind.
    let mut revoked_kv = KvClient::new(channel(&client, &urls[2]));
    let local_read = RangeRequest {
        key: "k".into(),
        serializable: true,
        ..RangeRequest::default()
    };
    retry_until_ok("the end of replication", async || {
        let written = put(&client, &urls[0], "k").await;
        let read = revoked_kv.range(local_read.clone()).await.unwrap();
        match (written, read.into_inner().header.unwrap().revision) {
            (Ok(written), received) if written > received + 10 => Ok(()),
            revisions => Err(revisions),
        }
    })
    .await;

    servers[2].kill();
    servers[2].relaunch();
    let rejected = "rejected connection on peer endpoint";
    let revoked = "transport: certificate serial 0d revoked";
    // Members a and b reject c when it dials them, and when they dial it.
    for server in &servers[..2] {
        retry_until_ok("both ways", async || {
            let log = server.log();
            let is_of_handshake = |line: &&str| line.contains(revoked) && !line.contains("closing");
            let lines = || log.lines().filter(is_of_handshake);
            let is_inbound_rejected = lines().any(|line| line.contains(rejected));
            let is_outbound_rejected = lines().any(|line| !line.contains(rejected));
            if is_inbound_rejected && is_outbound_rejected {
                Ok(())
            } else {
                Err((is_inbound_rejected, is_outbound_rejected))
            }
        })
        .await;
    }
    for url in &urls[..2] {
        retry_until_ok("put", async || put(&client, url, "without c").await).await;
    }
    assert!(!servers[2].is_ready(), "{}", servers[2].log());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_connections_end_with_the_trust_in_their_certificate() {
    use proto::etcdserverpb::{WatchRequest, watch_client::WatchClient};

    let pki = Pki::new();
    let leaked_ca = Authority::new("leaked");
    let crl = pki.path().join("crl");
    replace(&crl, &pki.ca.revoke(&[]));
    replace(
        &pki.bundle,
        format!("{}{}", leaked_ca.pem(), pki.ca.pem()).as_bytes(),
    );
    let mut flags = pki.mutual_tls_flags(&pki.certificate("m"));
    flags.push(file_flag("client-crl-file", &crl));
    let server = start_single_member(&Member::new(Kind::Cairn, "m").with_tls(flags), pki.path());

    // A watch never ends by itself, and is not opened again, so it shows that its connection lives.
    let open_watch = async |ca: &Authority, serial: u64| {
        let spec = CertificateSpec {
            serial,
            ..CertificateSpec::default()
        };
        let client = Client {
            ca: pki.bundle.clone(),
            identity: Some(ca.issue(pki.path(), &format!("client-{serial}"), &spec)),
        };
        let create = proto::etcdserverpb::WatchCreateRequest {
            key: "k".into(),
            ..Default::default()
        };
        let request = WatchRequest {
            request_union: Some(
                proto::etcdserverpb::watch_request::RequestUnion::CreateRequest(create),
            ),
        };
        let requests =
            tokio_stream::StreamExt::chain(tokio_stream::once(request), tokio_stream::pending());
        let mut watches = WatchClient::new(channel(&client, server.url()));
        let mut watch = watches.watch(requests).await.unwrap().into_inner();
        assert!(watch.message().await.unwrap().unwrap().created);
        (client, watch)
    };
    let (trusted, mut stays) = open_watch(&pki.ca, 21).await;
    let (stolen, mut revoked) = open_watch(&pki.ca, 22).await;
    let mut websocket = connect(&stolen, port(server.url()), "http/1.1")
        .await
        .unwrap();
    let upgrade = "GET /v3/watch HTTP/1.1\r\nHost: h\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
                   Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: MDEyMzQ1Njc4OTAxMjM0NQ==\r\n\r\n";
    websocket.write_all(upgrade.as_bytes()).await.unwrap();
    let mut status = [0; 12];
    websocket.read_exact(&mut status).await.unwrap();
    assert_eq!(&status, b"HTTP/1.1 101");
    let (_, mut leaked) = open_watch(&leaked_ca, 23).await;

    replace(&crl, &pki.ca.revoke(&[22]));
    tokio::time::timeout(TIMEOUT, revoked.message())
        .await
        .unwrap()
        .unwrap_err();
    // It may end with or without an error.
    let _ = tokio::time::timeout(TIMEOUT, websocket.read_to_end(&mut Vec::new()))
        .await
        .expect("the WebSocket stays open");
    put(&trusted, server.url(), "k").await.unwrap();
    for watch in [&mut stays, &mut leaked] {
        assert_eq!(watch.message().await.unwrap().unwrap().events.len(), 1);
    }

    replace(&pki.bundle, pki.ca.pem().as_bytes());
    tokio::time::timeout(TIMEOUT, leaked.message())
        .await
        .unwrap()
        .unwrap_err();
    put(&trusted, server.url(), "k").await.unwrap();
    assert_eq!(stays.message().await.unwrap().unwrap().events.len(), 1);
}

/// A proxy has one revocation list, and checks members against it too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proxy_does_not_dial_revoked_member() {
    let pki = Pki::new();
    let spec = CertificateSpec {
        serial: 21,
        ..CertificateSpec::default()
    };
    let revoked = pki.issue("revoked", &spec);
    let key_pair_flags = |identity: &KeyFiles, prefix: &str| {
        [
            file_flag(&format!("{prefix}cert-file"), &identity.certificate),
            file_flag(&format!("{prefix}key-file"), &identity.key),
        ]
    };
    let flags = [
        key_pair_flags(&revoked, ""),
        key_pair_flags(&revoked, "peer-"),
    ]
    .concat();
    let member = Member::new(Kind::Cairn, "m").with_tls(flags);
    let server = start_single_member(&member, pki.path());

    let crl = pki.path().join("crl");
    replace(&crl, &pki.ca.revoke(&[21]));
    let port = free_port();
    let mut arguments = vec![
        "grpc-proxy".to_owned(),
        "start".to_owned(),
        format!("--listen-addr=127.0.0.1:{port}"),
        format!("--endpoints={}", server.url()),
        file_flag("cacert", &pki.bundle),
        file_flag("client-crl-file", &crl),
    ];
    arguments.extend(key_pair_flags(&pki.certificate("proxy"), ""));
    let mut proxy = Process::cairn(&pki.path().join("proxy.log"), &arguments, &[]);
    proxy.wait_for("started gRPC proxy");

    let client = Client {
        ca: pki.bundle.clone(),
        identity: None,
    };
    let url = format!("https://127.0.0.1:{port}");
    // The message has the serial number 21 in hexadecimal.
    let refused = put(&client, &url, "k").await.unwrap_err();
    assert!(refused.message().contains("serial 15 revoked"), "{refused}");
    // Once the list no longer has that serial number, the proxy dials the member.
    replace(&crl, &pki.ca.revoke(&[]));
    retry_until_ok("put", async || put(&client, &url, "k").await).await;
}

/// The fields of the last line about a rejected connection, without those that differ from run to run.
fn last_rejection(server: &Server) -> Option<Value> {
    let log = server.log();
    let mut lines = log.lines().rev();
    let line = lines.find(|line| line.contains("rejected connection on peer endpoint"))?;
    let mut fields: Value = serde_json::from_str(line).unwrap();
    let remote = fields["remote-addr"].as_str().unwrap();
    assert!(remote.starts_with("127.0.0.1:"), "{remote}");
    let error = fields["error"].as_str().unwrap().to_owned();
    // Remove the name server's error and the current time from the message.
    let error = error.split("] (").next().unwrap();
    let error = match error.split_once("current time ") {
        Some((before, after)) => format!("{before}{}", &after[after.find(" is ").unwrap()..]),
        None => error.trim_end_matches(']').to_owned(),
    };
    fields["error"] = error.into();
    for field in ["ts", "caller", "remote-addr"] {
        fields.as_object_mut().unwrap().remove(field);
    }
    Some(fields)
}

/// Certificates that a peer listener must reject, each with a label. The listener's CRL must revoke serial number 200.
fn rejected_certificates(pki: &Pki) -> [(&'static str, Option<KeyFiles>); 8] {
    let identity = |file: &str, spec: CertificateSpec| Some(pki.issue(file, &spec));
    let same_name_ca = Authority::new("ca");
    [
        ("none", None),
        (
            "foreign",
            Some(same_name_ca.issue(pki.path(), "foreign", &CertificateSpec::default())),
        ),
        (
            "unknown",
            Some(Authority::new("unknown").issue(
                pki.path(),
                "unknown",
                &CertificateSpec::default(),
            )),
        ),
        (
            "expired",
            identity(
                "expired",
                CertificateSpec {
                    expiry_year: 2021,
                    ..CertificateSpec::default()
                },
            ),
        ),
        (
            "for servers",
            identity(
                "for-servers",
                CertificateSpec {
                    for_clients: false,
                    ..CertificateSpec::default()
                },
            ),
        ),
        (
            "revoked",
            identity(
                "revoked",
                CertificateSpec {
                    serial: 200,
                    ..CertificateSpec::default()
                },
            ),
        ),
        (
            "another address",
            identity(
                "address",
                CertificateSpec {
                    hosts: vec!["10.1.2.3"],
                    ..CertificateSpec::default()
                },
            ),
        ),
        (
            "another host",
            identity(
                "host",
                CertificateSpec {
                    hosts: vec!["a.invalid", "*.b.invalid"],
                    ..CertificateSpec::default()
                },
            ),
        ),
    ]
}

/// Cairn logs a rejected peer with the same fields and messages as etcd, because scripts and users search for them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejected_members_are_logged_as_by_etcd() {
    let pki = Pki::new();
    let crl = pki.path().join("crl");
    replace(&crl, &pki.ca.revoke(&[200]));
    let cases = rejected_certificates(&pki);

    let mut logged = Vec::new();
    for kind in [Kind::Etcd, Kind::Cairn] {
        let name = format!("{kind:?}");
        let mut flags = pki.mutual_tls_flags(&pki.certificate(&name));
        flags.push(file_flag("peer-crl-file", &crl));
        let member = Member::new(kind, &name).with_tls(flags);
        let server = start_single_member(&member, pki.path());
        let port = port(member.peer_url());

        let mut rejections = Vec::new();
        // Waits until the server logs a rejection that differs from the previous one, and records it.
        let mut record_rejection = async |label: &'static str| {
            let previous_fields = rejections
                .last()
                .map(|(_, fields): &(&str, Value)| fields.clone());
            let fields = retry_until_ok(label, async || match last_rejection(&server) {
                Some(fields) if Some(&fields) != previous_fields.as_ref() => Ok(fields),
                _ => Err("nothing new is logged"),
            });
            rejections.push((label, fields.await));
        };

        let mut plain = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
        let request = b"GET /version HTTP/1.1\r\nHost: h\r\n\r\n";
        plain.write_all(request).await.unwrap();
        record_rejection("plain HTTP").await;
        for (label, identity) in &cases {
            let client = Client {
                ca: pki.bundle.clone(),
                identity: identity.clone(),
            };
            let _ = http_get(&client, port, "/version").await;
            record_rejection(label).await;
        }
        // Here the client rejects the server.
        let ca = pki.path().join("other.crt");
        replace(&ca, Authority::new("other").pem().as_bytes());
        let client = Client { ca, identity: None };
        let _ = http_get(&client, port, "/version").await;
        record_rejection("refused by the client").await;
        logged.push(rejections);
    }

    let (by_etcd, by_cairn) = (&logged[0], &logged[1]);
    for ((etcd_label, etcd_fields), (cairn_label, cairn_fields)) in by_etcd.iter().zip(by_cairn) {
        let mut cairn_fields = cairn_fields.clone();
        // Cairn logs the certificate's names whenever there is one. etcd does so only if it rejects the certificate
        // after the handshake.
        for field in ["ip-addresses", "dns-names"] {
            if etcd_fields.get(field).is_none() {
                cairn_fields.as_object_mut().unwrap().remove(field);
            }
        }
        assert_eq!(cairn_label, etcd_label);
        assert_eq!(&cairn_fields, etcd_fields, "{etcd_label}");
    }
    let (_, plain_http_fields) = &by_cairn[0];
    assert_eq!(
        plain_http_fields["error"],
        "tls: first record does not look like a TLS handshake"
    );
}

/// An address may have several names, and the wildcard may match only the last one. In Kubernetes, a pod has a name for
/// each Service that selects it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peer_certificate_may_match_any_reverse_dns_name() {
    let pki = Pki::new();
    // (file name, host names in the peer's certificate, whether the peer is accepted)
    let cases = [
        ("fits", vec!["*.members.test"], true),
        ("too", vec!["third.test"], true),
        ("not", vec!["*.others.test"], false),
    ];
    let expected = cases.each_ref().map(|(_, _, expected)| *expected);
    let cases = cases.map(|(file, hosts, _)| {
        let spec = CertificateSpec {
            hosts,
            ..CertificateSpec::default()
        };
        Client {
            ca: pki.bundle.clone(),
            identity: Some(pki.issue(file, &spec)),
        }
    });

    let probe = Client {
        ca: pki.bundle.clone(),
        identity: Some(pki.certificate("own")),
    };
    let hosts = pki.path().join("hosts");
    let names = "127.0.0.1 localhost first.test\n127.0.0.1 a.members.test third.test\n";
    fs::write(&hosts, names).unwrap();
    for kind in [Kind::Etcd, Kind::Cairn] {
        let peer_port = free_port();
        let client_port = free_port();
        let data = tempfile::tempdir().unwrap();
        let mut flags = pki.mutual_tls_flags(&pki.certificate("server"));
        flags.extend([
            file_flag("data-dir", data.path()),
            format!("--listen-peer-urls=https://127.0.0.1:{peer_port}"),
            format!("--initial-advertise-peer-urls=https://127.0.0.1:{peer_port}"),
            format!("--initial-cluster=default=https://127.0.0.1:{peer_port}"),
            format!("--listen-client-urls=https://127.0.0.1:{client_port}"),
            format!("--advertise-client-urls=https://127.0.0.1:{client_port}"),
        ]);

        // Give the server its own /etc/hosts, by a mount that only it sees. This needs root.
        let mut server = Command::new("/usr/bin/unshare")
            .args(["-m", "/bin/sh", "-c"])
            .arg("mount --bind \"$0\" /etc/hosts && exec \"$@\"")
            .arg(&hosts)
            .arg(program(kind))
            .args(flags)
            .env_clear()
            // Otherwise Go might use the C library's resolver, which returns one name.
            .env("GODEBUG", "netdns=go")
            .stderr(fs::File::create(pki.path().join("hosts.log")).unwrap())
            .spawn()
            .unwrap();

        retry_until_ok("ready", async || {
            http_get(&probe, peer_port, "/version").await
        })
        .await;
        let mut accepted = [false; 3];
        for (client, is_accepted) in cases.iter().zip(&mut accepted) {
            let response = http_get(client, peer_port, "/version").await;
            *is_accepted = response.is_ok_and(|response| response.contains("etcdserver"));
        }
        server.kill().unwrap();
        server.wait().unwrap();
        assert_eq!(accepted, expected, "{kind:?}");
    }
}
