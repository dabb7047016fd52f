//! Tests the operator's certificates in real handshakes, between the server's TLS code and the operator's client.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    sync::Arc,
    time::Duration,
};

use jiff::{SignedDuration, Timestamp};
use mtls::{
    connect::{ConnectionSettings, Dialer, Ports},
    issue::{self, Use},
};
use planner::{
    names::{Names, Side},
    pki::{
        Authority, CaBundles, Certificate, Issuer, LEAF_LIFETIME, MemberCertificates, Pki,
        PresentedCertificates, subject_alt_names,
    },
};
use tls::{Acceptor, Options, Pair, Tls};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpListener,
};

fn cluster_names() -> Names {
    Names {
        namespace: "prod".into(),
        cluster: "db".into(),
        uid: "u".into(),
        label_uid: "u".into(),
        identity: "u".into(),
        uses_tls: true,
        accepts_tls_and_plaintext: false,
    }
}

fn new_ca(side: Side) -> Issuer {
    let issued = issue::authority(side, Timestamp::now()).unwrap();
    Issuer::read(&issued.certificate, &issued.key).unwrap()
}

/// The PKI state of a cluster, as far as one member needs it.
fn pki_with(client: Authority, peer: Authority) -> Pki {
    let bundles = CaBundles {
        client: client.bundle(),
        peer: peer.bundle(),
        ..CaBundles::default()
    };
    Pki {
        client: Some(client),
        peer: Some(peer),
        ca_bundles: Some(bundles),
        ..Pki::default()
    }
}

/// A CA that signs with `issuer` and is not being rotated.
fn authority_of(issuer: &Issuer) -> Authority {
    Authority {
        current: Some(issuer.clone()),
        ..Authority::default()
    }
}

const ADDRESS: &str = "127.0.0.1";
/// The number of the member under test, db-0.
const MEMBER: i64 = 0;
/// Timeout for a response on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(10);

/// A member's folder of certificates.
struct Member {
    folder: tempfile::TempDir,
}

impl Member {
    /// Writes the files that a member's pod would mount, with certificates issued at `now`.
    fn write_certificates(&self, pki: &mut Pki, now: Timestamp) {
        let mut leaves = MemberCertificates::default();
        for side in Side::ALL {
            let issuer = pki.authority(side).unwrap().current.clone().unwrap();
            let hosts = subject_alt_names(
                &cluster_names(),
                MEMBER,
                side,
                "cluster.local",
                &["db.example".into()],
            );
            let issued =
                issue::sign(&issuer, "db-0", &hosts, Use::Member, now, LEAF_LIFETIME).unwrap();
            assert!(Certificate::read(&issued.certificate)[0].has_key(&issued.key));
            let parsed = Certificate::read(&issued.certificate).remove(0);
            assert_eq!(parsed.hosts, hosts);
            assert_eq!(parsed.issuer, issuer.certificate.name);
            match side {
                Side::Client => leaves.client = Some(parsed),
                Side::Peer => leaves.peer = Some(parsed),
            }
            for (file, text) in [
                (format!("{}.key", side.leaf()), issued.key),
                (format!("{}.crt", side.leaf()), issued.certificate),
                (
                    side.bundle_file().to_owned(),
                    pki.ca_bundles.as_ref().unwrap().for_side(side).to_owned(),
                ),
            ] {
                fs::write(self.folder.path().join(file), text).unwrap();
            }
        }
        pki.members.insert(MEMBER, leaves);
    }

    /// Listens like a member: metrics in plain text, clients and peers with the server's own TLS.
    async fn serve(&self) -> Ports {
        let load = |side: Side| {
            let file = |name: &str| self.folder.path().join(name);
            let options = Options {
                certificate: Some(Pair {
                    certificate: file(&format!("{}.crt", side.leaf())),
                    key: file(&format!("{}.key", side.leaf())),
                }),
                trusted_ca: Some(file(side.bundle_file())),
                client_cert_auth: true,
                ..Options::default()
            };
            let tls = Tls::load(side.name(), options).unwrap();
            tokio::spawn(Arc::clone(&tls).reload_on_change());
            tls
        };
        let tls_configs = Side::ALL.map(load);

        // The client port, the peer port, and the metrics port without TLS.
        let mut ports = Vec::new();
        for tls in [Some(&tls_configs[0]), Some(&tls_configs[1]), None] {
            let listener = TcpListener::bind((ADDRESS, 0)).await.unwrap();
            ports.push(listener.local_addr().unwrap().port());
            let check_addresses = false;
            let acceptor = tls.map(|tls| Acceptor::new(Arc::clone(tls), check_addresses));
            let tls_configs = tls_configs.clone();
            tokio::spawn(async move {
                while let Ok((stream, _)) = listener.accept().await {
                    let acceptor = acceptor.clone();
                    let tls_configs = tls_configs.clone();
                    tokio::spawn(async move {
                        match acceptor {
                            Some(acceptor) => {
                                if let Ok(stream) = acceptor.accept(stream, None).await {
                                    respond(stream, "{}").await;
                                }
                            }
                            None => respond(stream, &metrics(&tls_configs)).await,
                        }
                    });
                }
            });
        }

        Ports {
            client: ports[0],
            peer: ports[1],
            metrics: ports[2],
        }
    }
}

/// Formats the TLS metrics as the server does.
fn metrics(listeners: &[Arc<Tls>]) -> String {
    let lines = listeners.iter().map(|tls| {
        let status = tls.status();
        format!(
            "cairn_tls_bundle_info{{listener=\"{}\",sha256=\"{}\"}} 1\n",
            status.name,
            status.bundle_sha256.as_ref().unwrap()
        )
    });
    format!("other 1\n{}", lines.collect::<String>())
}

/// Answers one HTTP request with `body`.
async fn respond(mut stream: impl AsyncRead + AsyncWrite + Unpin, body: &str) {
    let mut request = Vec::new();
    while !request.ends_with(b"\r\n\r\n") {
        match stream.read_u8().await {
            Ok(byte) => request.push(byte),
            Err(_) => return,
        }
    }
    let length = body.len();
    let text = format!("HTTP/1.1 200 OK\r\ncontent-length: {length}\r\n\r\n{body}");
    stream.write_all(text.as_bytes()).await.unwrap();
    let _ = stream.flush().await;
    // Keep the connection open until the client closes it.
    let _ = stream.read_u8().await;
}

/// The operator's client for a member that it expects to have the name `host` and certificates of the CAs in `pki`.
fn dialer(ports: Ports, host: String, pki: &Pki) -> Dialer {
    let hosts = BTreeMap::from([(ADDRESS.to_owned(), host)]);
    Dialer::with_ports(ports).for_cluster(&ConnectionSettings::new(hosts, pki))
}

/// Waits until a member presents these certificates. It reloads changed files within seconds.
async fn wait_for_certificates(dialer: &Dialer, expected: &PresentedCertificates) {
    let poll = async {
        while dialer.fetch_certificates(ADDRESS, TIMEOUT).await.as_ref() != Ok(expected) {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    let waited = tokio::time::timeout(Duration::from_secs(120), poll).await;
    let presented = dialer.fetch_certificates(ADDRESS, TIMEOUT).await;
    waited.unwrap_or_else(|_| panic!("{presented:?}, not {expected:?}"));
}

/// The two stages of a rotation from `old` to a new CA: the new CA is first only trusted, and then signs.
fn rotation_stages(side: Side, old: &Issuer) -> (Authority, Authority) {
    let next = new_ca(side);
    let next_trusted = Authority {
        next: Some(next.clone()),
        ..authority_of(old)
    };
    let next_signing = Authority {
        old: vec![old.certificate.clone()],
        ..authority_of(&next)
    };
    assert_eq!(next_trusted.bundle(), next_signing.bundle());
    (next_trusted, next_signing)
}

#[tokio::test]
async fn member_reloads_issued_certificates_without_restart() {
    let member = Member {
        folder: tempfile::tempdir().unwrap(),
    };
    let [client_ca, peer_ca] = Side::ALL.map(new_ca);
    let mut initial_pki = pki_with(authority_of(&client_ca), authority_of(&peer_ca));
    member.write_certificates(&mut initial_pki, Timestamp::now());
    let ports = member.serve().await;
    let initial_dialer = dialer(ports, cluster_names().host(MEMBER), &initial_pki);
    wait_for_certificates(
        &initial_dialer,
        &initial_pki.expected_certificates(MEMBER).unwrap(),
    )
    .await;

    // With the wrong host name or unrelated CAs, the handshake fails on both ports, so no certificate is reported. The
    // hash of the CA bundle is still known, because it comes from the metrics.
    let unrelated = pki_with(
        authority_of(&new_ca(Side::Client)),
        authority_of(&new_ca(Side::Peer)),
    );
    for failing_dialer in [
        dialer(ports, cluster_names().host(MEMBER + 1), &initial_pki),
        dialer(ports, cluster_names().host(MEMBER), &unrelated),
    ] {
        let presented = failing_dialer
            .fetch_certificates(ADDRESS, TIMEOUT)
            .await
            .unwrap();
        let certificates = [&presented.client.certificate, &presented.peer.certificate];
        assert_eq!(certificates, ["", ""]);
        assert_eq!(
            presented.client.bundle,
            initial_pki
                .expected_certificates(MEMBER)
                .unwrap()
                .client
                .bundle
        );
    }

    // A rotation begins. The member rejects the new CAs until they are in its bundle.
    let (trusting_client, signing_client) = rotation_stages(Side::Client, &client_ca);
    let (trusting_peer, signing_peer) = rotation_stages(Side::Peer, &peer_ca);
    let mut trusting_pki = pki_with(trusting_client, trusting_peer);
    let trusting_dialer = dialer(ports, cluster_names().host(MEMBER), &trusting_pki);
    let presented = trusting_dialer
        .fetch_certificates(ADDRESS, TIMEOUT)
        .await
        .unwrap();
    assert_eq!(presented.peer.certificate, "", "the handshake must fail");

    // The member reloads the bundle with the new CAs, and its certificates of the old ones keep working.
    member.write_certificates(&mut trusting_pki, Timestamp::now());
    wait_for_certificates(
        &trusting_dialer,
        &trusting_pki.expected_certificates(MEMBER).unwrap(),
    )
    .await;

    // The new CAs begin to sign, and the member reloads its certificates.
    let mut signing_pki = pki_with(signing_client, signing_peer);
    member.write_certificates(&mut signing_pki, Timestamp::now());
    let signing_dialer = dialer(ports, cluster_names().host(MEMBER), &signing_pki);
    wait_for_certificates(
        &signing_dialer,
        &signing_pki.expected_certificates(MEMBER).unwrap(),
    )
    .await;
    // A client from before the new CAs began to sign still trusts the member, because its bundle has them.
    let presented = trusting_dialer
        .fetch_certificates(ADDRESS, TIMEOUT)
        .await
        .unwrap();
    assert_eq!(
        Some(&presented),
        signing_pki.expected_certificates(MEMBER).as_ref()
    );
}

#[tokio::test]
async fn expired_certificate_is_detected_and_replaced() {
    let member = Member {
        folder: tempfile::tempdir().unwrap(),
    };
    let mut pki = pki_with(
        authority_of(&new_ca(Side::Client)),
        authority_of(&new_ca(Side::Peer)),
    );
    // Certificates are valid for 90 days, so these have expired, and the handshake fails.
    let long_ago = Timestamp::now() - SignedDuration::from_hours(100 * 24);
    member.write_certificates(&mut pki, long_ago);
    let ports = member.serve().await;
    let dialer = dialer(ports, cluster_names().host(MEMBER), &pki);
    let presented = dialer.fetch_certificates(ADDRESS, TIMEOUT).await.unwrap();
    assert_eq!(presented.client.certificate, "", "the handshake must fail");
    // The hash of the CA bundle is still known, because it comes from the metrics.
    assert!(!presented.client.bundle.is_empty());

    // The member loads renewed certificates without a restart.
    member.write_certificates(&mut pki, Timestamp::now());
    wait_for_certificates(&dialer, &pki.expected_certificates(MEMBER).unwrap()).await;
}

#[test]
fn mismatched_key_and_certificate_are_refused() {
    let ca = issue::authority(Side::Peer, Timestamp::now()).unwrap();
    let other_ca = issue::authority(Side::Peer, Timestamp::now()).unwrap();
    assert!(Issuer::read(&ca.certificate, &ca.key).is_some());
    assert!(Issuer::read(&ca.certificate, &other_ca.key).is_none());
    assert!(Issuer::read(&ca.certificate, "").is_none());
    assert!(Issuer::read("", &ca.key).is_none());

    let issuer = Issuer::read(&ca.certificate, &ca.key).unwrap();
    // The private key does not appear in debug output.
    assert_eq!(format!("{:?}", issuer.key), "Key");

    // A host name that is not ASCII cannot be signed.
    let invalid_hosts = BTreeSet::from(["no host\u{e4}".to_owned()]);
    let result = issue::sign(
        &issuer,
        "db-0",
        &invalid_hosts,
        Use::Member,
        Timestamp::now(),
        LEAF_LIFETIME,
    );
    assert!(result.is_err());
}

/// RFC 5280 uses 99991231235959Z for "no expiry". That is beyond the range of the operator's timestamps.
#[test]
fn ca_without_expiry_is_usable() {
    let key = rcgen::KeyPair::generate().unwrap();
    let mut params = rcgen::CertificateParams::default();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    params.not_before = rcgen::date_time_ymd(2020, 1, 1);
    params.not_after = rcgen::date_time_ymd(9999, 12, 31);
    let ca_without_expiry = params.self_signed(&key).unwrap().pem();

    let parsed = Certificate::read(&ca_without_expiry);
    assert_eq!(parsed.len(), 1, "the certificate was not parsed");
    let now = Timestamp::now();
    assert!(
        parsed[0].until > now && parsed[0].renewal_time() > now && !parsed[0].is_not_yet_valid(now)
    );
    assert_eq!(
        parsed[0].pem().lines().count(),
        ca_without_expiry.lines().count()
    );

    // The CA can sign, and its certificates expire normally.
    let issuer = Issuer::read(&ca_without_expiry, &key.serialize_pem()).unwrap();
    let hosts = BTreeSet::from(["db.example".to_owned()]);
    let issued = issue::sign(&issuer, "db", &hosts, Use::Member, now, LEAF_LIFETIME);
    let leaf = Certificate::read(&issued.unwrap().certificate).remove(0);
    assert!(leaf.until < now + LEAF_LIFETIME + SignedDuration::from_secs(1));

    // The expiry time can be written to the status.
    let in_status = k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(parsed[0].until);
    let in_status = serde_json::to_value(in_status).unwrap();
    assert!(
        in_status.as_str().unwrap().starts_with("9999-12-"),
        "{in_status}"
    );
}
