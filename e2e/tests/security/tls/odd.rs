//! Non-standard certificates and CAs that exist in practice, revoked members, and the log lines for rejected
//! connections, compared with real etcd.

use e2e::{Process, Variant};
use serde_json::Value;

use super::*;

/// Clients authenticate as users with non-standard certificates.
#[test]
fn nonstandard_certificates_authenticate_users() {
    let pki = Pki::new();
    let root = |file: &str, variant: Variant| Client {
        ca: pki.bundle.clone(),
        identity: Some(pki.issue(
            file,
            &Issue {
                name: "root",
                variant,
                ..Issue::default()
            },
        )),
    };
    let usual = root("usual", Variant::Normal);
    let odd = [
        ("version-1", Variant::Version1),
        ("marked-as-ca", Variant::Ca),
        ("long-serial", Variant::LongSerial),
    ]
    .map(|(file, variant)| (file, root(file, variant)));
    for kind in [Kind::Etcd, Kind::Cairn] {
        let name = format!("{kind:?}");
        let flags = pki.mutual_tls_flags(&pki.certificate(&name));
        let server = start(&Member::new(kind, &name).with_tls(flags), pki.path());
        for arguments in [
            &["user", "add", "root", "--no-password"][..],
            &["user", "grant-role", "root", "root"],
            &["auth", "enable"],
        ] {
            etcdctl_ok(&usual, server.url(), arguments);
        }
        for (file, client) in &odd {
            let users = etcdctl_ok(client, server.url(), &["user", "list"]);
            assert_eq!(users.trim(), "root", "{file} at {kind:?}");
        }
    }
}

/// A CA bundle grows with each rotation, and expired CAs are often left in it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_cas_are_not_trusted() {
    let pki = Pki::new();
    let old = Authority::until("old", 2021);
    replace(
        &pki.bundle,
        format!("{}{}", old.pem(), pki.ca.pem()).as_bytes(),
    );
    let client = pki.client();
    let by_old = Client {
        identity: Some(old.issue(pki.path(), "by-old", &Issue::default())),
        ..client.clone()
    };
    for kind in [Kind::Etcd, Kind::Cairn] {
        let name = format!("{kind:?}");
        let flags = pki.mutual_tls_flags(&pki.certificate(&name));
        let server = start(&Member::new(kind, &name).with_tls(flags), pki.path());
        etcdctl_ok(&client, server.url(), &["put", "k", "v"]);
        let refused = get(&by_old, port(server.url()), "/version").await;
        assert!(!refused.is_ok_and(|response| response.contains("etcdserver")));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_with_nonstandard_certificates_form_cluster() {
    let pki = Pki::new();
    let issue = |file: &str, variant: Variant| {
        let issue = Issue {
            variant,
            ..Issue::default()
        };
        pki.issue(file, &issue)
    };
    // Server certificates need host names, which version 1 lacks. So version 1 is used for the client side.
    let calls = issue("calls", Variant::Version1);
    let members = [
        ("a", Kind::Etcd, Variant::LongSerial),
        ("b", Kind::Cairn, Variant::Ca),
        ("c", Kind::Cairn, Variant::LongSerial),
    ]
    .map(|(name, kind, variant)| {
        let mut flags = pki.mutual_tls_flags(&issue(name, variant));
        flags.push(flag("peer-client-cert-file", &calls.certificate));
        flags.push(flag("peer-client-key-file", &calls.key));
        Member::new(kind, name).with_tls(flags)
    });
    let servers = Server::found(pki.path(), &members);
    let urls: Vec<&str> = servers.iter().map(Server::url).collect();
    agree(&pki.client(), &urls).await;
    for server in &servers {
        let log = server.log();
        assert!(!log.contains("rejected connection on peer"), "{log}");
    }
}

/// The revocation list is also checked when a member dials a peer. Otherwise a leader would keep sending all writes to
/// a member whose key was stolen.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revoked_member_is_not_dialed() {
    let pki = Pki::new();
    let client = pki.client();
    let crl = pki.path().join("crl");
    replace(&crl, &pki.ca.revoke(&[]));
    let members = [("a", 11), ("b", 12), ("c", 13)].map(|(name, serial)| {
        let issue = Issue {
            serial,
            ..Issue::default()
        };
        let mut flags = pki.mutual_tls_flags(&pki.issue(name, &issue));
        // The member with the stolen key has no revocation list.
        if name != "c" {
            flags.push(flag("peer-crl-file", &crl));
        }
        Member::new(Kind::Cairn, name).with_tls(flags)
    });
    let mut servers = Server::found(pki.path(), &members);
    let urls: Vec<String> = servers
        .iter()
        .map(|server| server.url().to_owned())
        .collect();

    replace(&crl, &pki.ca.revoke(&[13]));
    for server in &servers[..2] {
        wait_for_log(server, "reloaded TLS files").await;
    }
    // Existing connections stay open, so force new ones.
    servers[2].kill();
    servers[2].relaunch();
    let rejected = "rejected connection on peer endpoint";
    let revoked = "transport: certificate serial 0d revoked";
    for server in &servers[..2] {
        eventually("both ways", async || {
            let log = server.log();
            let lines = || log.lines().filter(|line| line.contains(revoked));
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
        eventually("put", async || put(&client, url, "without c").await).await;
    }
    assert!(!servers[2].is_ready(), "{}", servers[2].log());
}

/// A proxy has one revocation list, and checks members against it too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proxy_does_not_dial_revoked_member() {
    let pki = Pki::new();
    let issue = Issue {
        serial: 21,
        ..Issue::default()
    };
    let revoked = pki.issue("revoked", &issue);
    let pair = |identity: &KeyFiles, prefix: &str| {
        [
            flag(&format!("{prefix}cert-file"), &identity.certificate),
            flag(&format!("{prefix}key-file"), &identity.key),
        ]
    };
    let flags = [pair(&revoked, ""), pair(&revoked, "peer-")].concat();
    let member = Member::new(Kind::Cairn, "m").with_tls(flags);
    let server = start(&member, pki.path());

    let crl = pki.path().join("crl");
    replace(&crl, &pki.ca.revoke(&[21]));
    let port = free_port();
    let mut arguments = vec![
        "grpc-proxy".to_owned(),
        "start".to_owned(),
        format!("--listen-addr=127.0.0.1:{port}"),
        format!("--endpoints={}", server.url()),
        flag("cacert", &pki.bundle),
        flag("client-crl-file", &crl),
    ];
    arguments.extend(pair(&pki.certificate("proxy"), ""));
    let mut proxy = Process::cairn(&pki.path().join("proxy.log"), &arguments, &[]);
    proxy.wait_for("started gRPC proxy");

    let client = Client {
        ca: pki.bundle.clone(),
        identity: None,
    };
    let url = format!("https://127.0.0.1:{port}");
    let refused = put(&client, &url, "k").await.unwrap_err();
    assert!(refused.message().contains("serial 15 revoked"), "{refused}");
    replace(&crl, &pki.ca.revoke(&[]));
    eventually("put", async || put(&client, &url, "k").await).await;
}

/// The fields of the last line about a rejected connection, without those that differ from run to run.
fn rejection(server: &Server) -> Option<Value> {
    let log = server.log();
    let mut lines = log.lines().rev();
    let line = lines.find(|line| line.contains("rejected connection on peer endpoint"))?;
    let mut fields: Value = serde_json::from_str(line).unwrap();
    let remote = fields["remote-addr"].as_str().unwrap();
    assert!(remote.starts_with("127.0.0.1:"), "{remote}");
    let error = fields["error"].as_str().unwrap().to_owned();
    // Remove the name server's error and the time.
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

/// Certificates that a peer listener must reject, each with a label. The CRL must have serial 200.
fn rejected_certificates(pki: &Pki) -> [(&'static str, Option<KeyFiles>); 8] {
    let identity = |file: &str, issue: Issue| Some(pki.issue(file, &issue));
    let other = Authority::new("ca");
    [
        ("none", None),
        (
            "foreign",
            Some(other.issue(pki.path(), "foreign", &Issue::default())),
        ),
        (
            "unknown",
            Some(Authority::new("unknown").issue(pki.path(), "unknown", &Issue::default())),
        ),
        (
            "expired",
            identity(
                "expired",
                Issue {
                    until: 2021,
                    ..Issue::default()
                },
            ),
        ),
        (
            "for servers",
            identity(
                "for-servers",
                Issue {
                    for_clients: false,
                    ..Issue::default()
                },
            ),
        ),
        (
            "revoked",
            identity(
                "revoked",
                Issue {
                    serial: 200,
                    ..Issue::default()
                },
            ),
        ),
        (
            "another address",
            identity(
                "address",
                Issue {
                    hosts: vec!["10.1.2.3"],
                    ..Issue::default()
                },
            ),
        ),
        (
            "another host",
            identity(
                "host",
                Issue {
                    hosts: vec!["a.invalid", "*.b.invalid"],
                    ..Issue::default()
                },
            ),
        ),
    ]
}

/// Scripts and users search for etcd's messages.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejected_members_are_logged_as_by_etcd() {
    let pki = Pki::new();
    let list = pki.path().join("crl");
    replace(&list, &pki.ca.revoke(&[200]));
    let cases = rejected_certificates(&pki);

    let mut logged = Vec::new();
    for kind in [Kind::Etcd, Kind::Cairn] {
        let name = format!("{kind:?}");
        let mut flags = pki.mutual_tls_flags(&pki.certificate(&name));
        flags.push(flag("peer-crl-file", &list));
        let member = Member::new(kind, &name).with_tls(flags);
        let server = start(&member, pki.path());
        let port = port(member.peer_url());

        let mut rejections = Vec::new();
        let mut record_rejection = async |what: &'static str| {
            let before = rejections
                .last()
                .map(|(_, fields): &(&str, Value)| fields.clone());
            let fields = eventually(what, async || match rejection(&server) {
                Some(fields) if Some(&fields) != before.as_ref() => Ok(fields),
                _ => Err("nothing new is logged"),
            });
            rejections.push((what, fields.await));
        };

        let mut plain = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
        let request = b"GET /version HTTP/1.1\r\nHost: h\r\n\r\n";
        plain.write_all(request).await.unwrap();
        record_rejection("plain HTTP").await;
        for (what, identity) in &cases {
            let client = Client {
                ca: pki.bundle.clone(),
                identity: identity.clone(),
            };
            let _ = get(&client, port, "/version").await;
            record_rejection(what).await;
        }
        // Here the client rejects the server.
        let ca = pki.path().join("other.crt");
        replace(&ca, Authority::new("other").pem().as_bytes());
        let client = Client { ca, identity: None };
        let _ = get(&client, port, "/version").await;
        record_rejection("refused by the client").await;
        logged.push(rejections);
    }

    for (etcd, cairn) in logged[0].iter().zip(&logged[1]) {
        let mut cairn = cairn.clone();
        // Cairn logs the certificate's names whenever there is one. etcd does so only if it rejects the certificate
        // after the handshake.
        for field in ["ip-addresses", "dns-names"] {
            if etcd.1.get(field).is_none() {
                cairn.1.as_object_mut().unwrap().remove(field);
            }
        }
        assert_eq!(cairn, *etcd);
    }
    assert_eq!(
        logged[1][0].1["error"],
        "tls: first record does not look like a TLS handshake"
    );
}

/// An address may have several names, and the wildcard may match only the last one. In Kubernetes, a pod has a name for
/// each Service that selects it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peer_certificate_may_match_any_reverse_dns_name() {
    let pki = Pki::new();
    let cases = [
        ("fits", vec!["*.members.test"], true),
        ("too", vec!["third.test"], true),
        ("not", vec!["*.others.test"], false),
    ];
    let expected = cases.each_ref().map(|(_, _, expected)| *expected);
    let cases = cases.map(|(file, hosts, _)| {
        let issue = Issue {
            hosts,
            ..Issue::default()
        };
        Client {
            ca: pki.bundle.clone(),
            identity: Some(pki.issue(file, &issue)),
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
        let peer = free_port();
        let client = free_port();
        let data = tempfile::tempdir().unwrap();
        let mut flags = pki.mutual_tls_flags(&pki.certificate("server"));
        flags.extend([
            flag("data-dir", data.path()),
            format!("--listen-peer-urls=https://127.0.0.1:{peer}"),
            format!("--initial-advertise-peer-urls=https://127.0.0.1:{peer}"),
            format!("--initial-cluster=default=https://127.0.0.1:{peer}"),
            format!("--listen-client-urls=https://127.0.0.1:{client}"),
            format!("--advertise-client-urls=https://127.0.0.1:{client}"),
        ]);

        // Needs root, for a mount that only the server sees.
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

        eventually("ready", async || get(&probe, peer, "/version").await).await;
        let mut accepted = [false; 3];
        for (client, is_accepted) in cases.iter().zip(&mut accepted) {
            let response = get(client, peer, "/version").await;
            *is_accepted = response.is_ok_and(|response| response.contains("etcdserver"));
        }
        server.kill().unwrap();
        server.wait().unwrap();
        assert_eq!(accepted, expected, "{kind:?}");
    }
}
