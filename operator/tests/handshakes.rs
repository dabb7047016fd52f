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
        Authority, CaBundles, Certificate, Issuer, LEAF_LIFE, MemberCertificates, Pki,
        PresentedCertificates, subject_alt_names,
    },
};
use tls::{Acceptor, Options, Pair, Tls};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpListener,
};

fn names() -> Names {
    Names {
        namespace: "prod".into(),
        cluster: "db".into(),
        uid: "u".into(),
        identity: "u".into(),
        secure: true,
        accepts_tls_and_plaintext: false,
    }
}

fn issuer(side: Side) -> Issuer {
    let minted = issue::authority(side, Timestamp::now()).unwrap();
    Issuer::read(&minted.certificate, &minted.key).unwrap()
}

/// The PKI state of a cluster, as far as one member needs it.
fn pki(client: Authority, peer: Authority) -> Pki {
    let trust = CaBundles {
        client: client.bundle(),
        peer: peer.bundle(),
        ..CaBundles::default()
    };
    Pki {
        client: Some(client),
        peer: Some(peer),
        ca_bundles: Some(trust),
        ..Pki::default()
    }
}

fn of(issuer: &Issuer) -> Authority {
    Authority {
        current: Some(issuer.clone()),
        ..Authority::default()
    }
}

const ADDRESS: &str = "127.0.0.1";
/// Timeout for a response on a busy machine.
const LIMIT: Duration = Duration::from_secs(10);

/// A member's folder of certificates.
struct Member {
    folder: tempfile::TempDir,
}

impl Member {
    /// Writes the files that a member's pod would mount, with certificates issued at `now`.
    fn write(&self, pki: &mut Pki, now: Timestamp) {
        let mut leaves = MemberCertificates::default();
        for side in Side::ALL {
            let issuer = pki.authority(side).unwrap().current.clone().unwrap();
            let hosts =
                subject_alt_names(&names(), 0, side, "cluster.local", &["db.example".into()]);
            let minted = issue::sign(&issuer, "db-0", &hosts, Use::Member, now, LEAF_LIFE).unwrap();
            assert!(Certificate::read(&minted.certificate)[0].has_key(&minted.key));
            let read = Certificate::read(&minted.certificate).remove(0);
            assert_eq!(read.hosts, hosts);
            assert_eq!(read.issuer, issuer.certificate.name);
            match side {
                Side::Client => leaves.client = Some(read),
                Side::Peer => leaves.peer = Some(read),
            }
            for (file, text) in [
                (format!("{}.key", side.leaf()), minted.key),
                (format!("{}.crt", side.leaf()), minted.certificate),
                (
                    side.bundle_file().to_owned(),
                    pki.ca_bundles.as_ref().unwrap().for_side(side).to_owned(),
                ),
            ] {
                fs::write(self.folder.path().join(file), text).unwrap();
            }
        }
        pki.members.insert(0, leaves);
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
        let all = Side::ALL.map(load);
        let mut ports = Vec::new();
        for tls in [Some(&all[0]), Some(&all[1]), None] {
            let listener = TcpListener::bind((ADDRESS, 0)).await.unwrap();
            ports.push(listener.local_addr().unwrap().port());
            let acceptor = tls.map(|tls| Acceptor::new(Arc::clone(tls), false));
            let all = all.clone();
            tokio::spawn(async move {
                while let Ok((stream, _)) = listener.accept().await {
                    let (acceptor, all) = (acceptor.clone(), all.clone());
                    tokio::spawn(async move {
                        match acceptor {
                            Some(acceptor) => {
                                if let Ok(stream) = acceptor.accept(stream, None).await {
                                    answer(stream, "{}").await;
                                }
                            }
                            None => answer(stream, &metrics(&all)).await,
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
fn metrics(all: &[Arc<Tls>]) -> String {
    let lines = all.iter().map(|tls| {
        let standing = tls.status();
        format!(
            "cairn_tls_bundle_info{{listener=\"{}\",sha256=\"{}\"}} 1\n",
            standing.name,
            standing.bundle_sha256.as_ref().unwrap()
        )
    });
    format!("other 1\n{}", lines.collect::<String>())
}

async fn answer(mut stream: impl AsyncRead + AsyncWrite + Unpin, body: &str) {
    let mut asked = Vec::new();
    while !asked.ends_with(b"\r\n\r\n") {
        match stream.read_u8().await {
            Ok(byte) => asked.push(byte),
            Err(_) => return,
        }
    }
    let length = body.len();
    let text = format!("HTTP/1.1 200 OK\r\ncontent-length: {length}\r\n\r\n{body}");
    stream.write_all(text.as_bytes()).await.unwrap();
    let _ = stream.flush().await;
    let _ = stream.read_u8().await;
}

fn dialer(ports: Ports, host: String, pki: &Pki) -> Dialer {
    let hosts = BTreeMap::from([(ADDRESS.to_owned(), host)]);
    Dialer::with_ports(ports).for_cluster(&ConnectionSettings::new(hosts, pki))
}

/// Waits until a member presents these certificates. It reloads changed files within seconds.
async fn wait(dialer: &Dialer, wanted: &PresentedCertificates) {
    let look = async {
        while dialer.fetch_certificates(ADDRESS, LIMIT).await.as_ref() != Ok(wanted) {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    let waited = tokio::time::timeout(Duration::from_secs(120), look).await;
    let shows = dialer.fetch_certificates(ADDRESS, LIMIT).await;
    waited.unwrap_or_else(|_| panic!("{shows:?}, not {wanted:?}"));
}

fn rotated(side: Side, old: &Issuer) -> (Authority, Authority) {
    let next = issuer(side);
    let announced = Authority {
        next: Some(next.clone()),
        ..of(old)
    };
    let switched = Authority {
        old: vec![old.certificate.clone()],
        ..of(&next)
    };
    assert_eq!(announced.bundle(), switched.bundle());
    (announced, switched)
}

#[tokio::test]
async fn a_member_takes_what_the_operator_makes_and_shows_it_without_a_restart() {
    let member = Member {
        folder: tempfile::tempdir().unwrap(),
    };
    let issuers = Side::ALL.map(issuer);
    let mut first = pki(of(&issuers[0]), of(&issuers[1]));
    member.write(&mut first, Timestamp::now());
    let ports = member.serve().await;
    let own = dialer(ports, names().host(0), &first);
    wait(&own, &first.expected_certificates(0).unwrap()).await;

    // With the wrong host name or unrelated CAs, the handshake fails on both ports.
    let strangers = pki(of(&issuer(Side::Client)), of(&issuer(Side::Peer)));
    for other in [
        dialer(ports, names().host(1), &first),
        dialer(ports, names().host(0), &strangers),
    ] {
        let shown = other.fetch_certificates(ADDRESS, LIMIT).await.unwrap();
        let certificates = [&shown.client.certificate, &shown.peer.certificate];
        assert_eq!(certificates, ["", ""]);
        assert_eq!(
            shown.client.bundle,
            first.expected_certificates(0).unwrap().client.bundle
        );
    }

    // The member rejects new CAs until they are in its bundle. The old ones keep working.
    let (client, next_client) = rotated(Side::Client, &issuers[0]);
    let (peer, next_peer) = rotated(Side::Peer, &issuers[1]);
    let mut announced = pki(client, peer);
    let early = dialer(ports, names().host(0), &announced);
    assert_eq!(
        early
            .fetch_certificates(ADDRESS, LIMIT)
            .await
            .unwrap()
            .peer
            .certificate,
        ""
    );
    member.write(&mut announced, Timestamp::now());
    wait(&early, &announced.expected_certificates(0).unwrap()).await;
    let mut switched = pki(next_client, next_peer);
    member.write(&mut switched, Timestamp::now());
    let late = dialer(ports, names().host(0), &switched);
    wait(&late, &switched.expected_certificates(0).unwrap()).await;
    // The earlier client still trusts the member, because its bundle has the new CAs.
    let shown = early.fetch_certificates(ADDRESS, LIMIT).await.unwrap();
    assert_eq!(Some(&shown), switched.expected_certificates(0).as_ref());
}

#[tokio::test]
async fn an_expired_certificate_is_noticed_and_a_new_one_heals_it() {
    let member = Member {
        folder: tempfile::tempdir().unwrap(),
    };
    let mut pki = pki(of(&issuer(Side::Client)), of(&issuer(Side::Peer)));
    let long_ago = Timestamp::now() - SignedDuration::from_hours(100 * 24);
    member.write(&mut pki, long_ago);
    let ports = member.serve().await;
    let dialer = dialer(ports, names().host(0), &pki);
    let shown = dialer.fetch_certificates(ADDRESS, LIMIT).await.unwrap();
    assert_eq!(shown.client.certificate, "");
    assert!(!shown.client.bundle.is_empty());
    member.write(&mut pki, Timestamp::now());
    wait(&dialer, &pki.expected_certificates(0).unwrap()).await;
}

#[test]
fn keys_and_certificates_that_do_not_belong_together_are_no_ca() {
    let [one, other] = [(), ()].map(|()| issue::authority(Side::Peer, Timestamp::now()).unwrap());
    assert!(Issuer::read(&one.certificate, &one.key).is_some());
    assert!(Issuer::read(&one.certificate, &other.key).is_none());
    assert!(Issuer::read(&one.certificate, "").is_none());
    assert!(Issuer::read("", &one.key).is_none());
    let own = Issuer::read(&one.certificate, &one.key).unwrap();
    assert_eq!(format!("{:?}", own.key), "Key");
    let strange = BTreeSet::from(["no host\u{e4}".to_owned()]);
    let refused = issue::sign(
        &own,
        "db-0",
        &strange,
        Use::Member,
        Timestamp::now(),
        LEAF_LIFE,
    );
    assert!(refused.is_err());
}

/// RFC 5280 uses 99991231235959Z for "no expiry". That is beyond the range of the operator's timestamps.
#[test]
fn a_ca_without_an_end_date_is_one() {
    let key = rcgen::KeyPair::generate().unwrap();
    let mut params = rcgen::CertificateParams::default();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    params.not_before = rcgen::date_time_ymd(2020, 1, 1);
    params.not_after = rcgen::date_time_ymd(9999, 12, 31);
    let endless = params.self_signed(&key).unwrap().pem();
    let read = Certificate::read(&endless);
    assert_eq!(read.len(), 1, "it counts as none");
    let now = Timestamp::now();
    assert!(read[0].until > now && read[0].renewal_time() > now && !read[0].is_not_yet_valid(now));
    assert_eq!(read[0].pem().lines().count(), endless.lines().count());
    // It can sign, and its certificates expire normally.
    let issuer = Issuer::read(&endless, &key.serialize_pem()).unwrap();
    let hosts = BTreeSet::from(["db.example".to_owned()]);
    let minted = issue::sign(&issuer, "db", &hosts, Use::Member, now, LEAF_LIFE);
    let leaf = Certificate::read(&minted.unwrap().certificate).remove(0);
    assert!(leaf.until < now + LEAF_LIFE + SignedDuration::from_secs(1));
    // The status shows it.
    let shown = k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(read[0].until);
    let shown = serde_json::to_value(shown).unwrap();
    assert!(shown.as_str().unwrap().starts_with("9999-12-"), "{shown}");
}
