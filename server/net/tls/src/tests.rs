//! Files, trust and reload, with handshakes over streams in memory.

use std::{
    fs,
    net::IpAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, DnType,
    ExtendedKeyUsagePurpose, IsCa, KeyIdMethod, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P521_SHA512,
    RevokedCertParams, SerialNumber, date_time_ymd,
};
use rustls_pki_types::ServerName;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio_rustls::TlsConnector;

use crate::{
    Acceptor, Allowed, Error, ExpectedName, Options, Pair, Reason, Tls, Version,
    handshake::MAX_HANDSHAKES, self_signed_pair, with_go_errors,
};

mod forge;
mod go_rules;

/// Values for the second argument of `Acceptor::new`: whether a client's SANs must match its address.
const CHECK_ADDRESSES: bool = true;
const SKIP_ADDRESS_CHECK: bool = false;

/// A test CA.
struct Ca {
    /// The CA's certificate and key.
    signer: CertifiedIssuer<'static, KeyPair>,
}

/// The parameters of a test certificate.
struct LeafSpec<'a> {
    name: &'a str,
    hosts: &'a [&'a str],
    serial: u64,
    expiry_year: i32,
    usage: Vec<ExtendedKeyUsagePurpose>,
}

const SERVER_AND_CLIENT_AUTH: [ExtendedKeyUsagePurpose; 2] = [
    ExtendedKeyUsagePurpose::ServerAuth,
    ExtendedKeyUsagePurpose::ClientAuth,
];

impl Default for LeafSpec<'_> {
    fn default() -> Self {
        Self {
            name: "member",
            hosts: &["localhost", "127.0.0.1"],
            serial: 7,
            expiry_year: 2100,
            usage: SERVER_AND_CLIENT_AUTH.to_vec(),
        }
    }
}

impl LeafSpec<'_> {
    fn params(&self) -> CertificateParams {
        let hosts: Vec<String> = self.hosts.iter().map(|&host| host.to_owned()).collect();
        let mut params = CertificateParams::new(hosts).unwrap();
        params
            .distinguished_name
            .push(DnType::CommonName, self.name);
        params.serial_number = Some(SerialNumber::from(self.serial));
        params.not_before = date_time_ymd(2020, 1, 1);
        params.not_after = date_time_ymd(self.expiry_year, 1, 1);
        params.extended_key_usages = self.usage.clone();
        params
    }
}

impl Ca {
    fn params(name: &str) -> CertificateParams {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params
    }

    fn new(name: &str) -> Self {
        let key = KeyPair::generate().unwrap();
        let signer = CertifiedIssuer::self_signed(Self::params(name), key).unwrap();
        Self { signer }
    }

    /// Writes the CA's certificate to `path`, and returns that path for use in options.
    fn write(&self, path: &Path) -> PathBuf {
        fs::write(path, self.signer.pem()).unwrap();
        path.to_owned()
    }

    /// Signs a certificate, writes it and its key to `<stem>.crt` and `<stem>.key` in `folder`, and returns the paths.
    fn sign(&self, folder: &Path, stem: &str, leaf: &LeafSpec<'_>) -> Pair {
        let key = KeyPair::generate().unwrap();
        let certificate = leaf.params().signed_by(&key, &self.signer).unwrap();
        write_pair(folder, stem, &certificate.pem(), &key)
    }

    /// A revocation list of this CA with these serial numbers.
    fn revocation_list(&self, serials: &[u64]) -> rcgen::CertificateRevocationList {
        let revoked = serials.iter().map(|&serial| RevokedCertParams {
            serial_number: SerialNumber::from(serial),
            revocation_time: date_time_ymd(2024, 1, 1),
            reason_code: None,
            invalidity_date: None,
        });
        let list = CertificateRevocationListParams {
            this_update: date_time_ymd(2024, 1, 1),
            next_update: date_time_ymd(2024, 2, 1),
            crl_number: SerialNumber::from(1),
            issuing_distribution_point: None,
            revoked_certs: revoked.collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        list.signed_by(&self.signer).unwrap()
    }
}

fn write_pair(folder: &Path, stem: &str, certificate: &str, key: &KeyPair) -> Pair {
    let pair = Pair {
        certificate: folder.join(format!("{stem}.crt")),
        key: folder.join(format!("{stem}.key")),
    };
    fs::write(&pair.certificate, certificate).unwrap();
    fs::write(&pair.key, key.serialize_pem()).unwrap();
    pair
}

/// A directory with a CA, and options for mutual TLS with it.
fn set_up_mutual_tls() -> (TempDir, Ca, Options) {
    let folder = tempfile::tempdir().unwrap();
    let ca = Ca::new("ca");
    let options = Options {
        certificate: Some(ca.sign(folder.path(), "server", &LeafSpec::default())),
        trusted_ca: Some(ca.write(&folder.path().join("ca.crt"))),
        ..Options::default()
    };
    (folder, ca, options)
}

fn load_tls(options: &Options) -> Arc<Tls> {
    Tls::load("test", options.clone()).unwrap()
}

/// Options of a client that presents `certificate` and trusts the same CAs as `server`.
fn client_options(server: &Options, certificate: Option<Pair>) -> Options {
    Options {
        certificate,
        trusted_ca: server.trusted_ca.clone(),
        ..Options::default()
    }
}

/// Connects and exchanges one message. Returns the results of the server and of the client.
async fn connect(server: &Arc<Tls>, client: &Arc<Tls>) -> (Result<(), String>, Result<(), String>) {
    connect_to_acceptor(
        &Acceptor::new(Arc::clone(server), SKIP_ADDRESS_CHECK),
        client,
    )
    .await
}

/// Like `connect`, with a given acceptor. The client appears to come from 127.0.0.1.
async fn connect_to_acceptor(
    acceptor: &Acceptor,
    client: &Arc<Tls>,
) -> (Result<(), String>, Result<(), String>) {
    let (client_end, server_end) = duplex(1 << 16);
    let loopback = Some(IpAddr::from([127, 0, 0, 1]));
    let serve = async {
        let mut stream = acceptor
            .accept(server_end, loopback)
            .await
            .map_err(|rejected| rejected.to_string())?;
        let mut message = [0; b"word".len()];
        let echoed = async {
            stream.read_exact(&mut message).await?;
            stream.write_all(&message).await?;
            stream.shutdown().await
        };
        echoed.await.map_err(|error| error.to_string())
    };
    tokio::join!(serve, run_client(client, client_end))
}

/// The client's side: a handshake with "localhost", and one message that must be echoed.
async fn run_client(client: &Arc<Tls>, stream: DuplexStream) -> Result<(), String> {
    let config = client.client_config().map_err(|error| error.to_string())?;
    let name = ServerName::try_from("localhost").unwrap();
    let exchange = async {
        let connecting = TlsConnector::from(config).connect(name, stream);
        let mut stream = with_go_errors(connecting)
            .await
            .map_err(std::io::Error::other)?;
        stream.write_all(b"word").await?;
        let mut message = [0; b"word".len()];
        stream.read_exact(&mut message).await?;
        assert_eq!(&message, b"word");
        std::io::Result::Ok(())
    };
    exchange.await.map_err(|error| error.to_string())
}

/// Both ends must fail, and the server must report this reason.
async fn assert_refused(server: &Arc<Tls>, client: &Arc<Tls>, reason: &str) {
    let (server_result, client_result) = connect(server, client).await;
    let server_error = server_result.unwrap_err();
    assert!(server_error.contains(reason), "{server_error}");
    client_result.unwrap_err();
}

async fn assert_accepted(server: &Arc<Tls>, client: &Arc<Tls>) {
    let (server_result, client_result) = connect(server, client).await;
    assert_eq!((server_result, client_result), (Ok(()), Ok(())));
}

#[tokio::test]
async fn mutual_tls_verifies_both_ends() {
    let (folder, ca, options) = set_up_mutual_tls();
    let server = load_tls(&options);
    let client_pair = ca.sign(folder.path(), "client", &LeafSpec::default());
    assert_accepted(
        &server,
        &load_tls(&client_options(&options, Some(client_pair))),
    )
    .await;

    // The server refuses a client without a certificate, and one whose CA has the same name but another key.
    let without_certificate = load_tls(&client_options(&options, None));
    assert_refused(
        &server,
        &without_certificate,
        "tls: client didn't provide a certificate",
    )
    .await;
    let other_ca = Ca::new("ca");
    let foreign_pair = other_ca.sign(folder.path(), "foreign", &LeafSpec::default());
    let foreign_client = load_tls(&client_options(&options, Some(foreign_pair)));
    assert_refused(&server, &foreign_client, "signed by unknown authority").await;

    // With optional certificates, only the foreign one is still refused.
    let lenient = load_tls(&Options {
        client_cert_optional: true,
        ..options.clone()
    });
    assert_accepted(&lenient, &without_certificate).await;
    assert_refused(&lenient, &foreign_client, "signed by unknown authority").await;

    // The client refuses a server whose CA it does not trust.
    let trusts_other_ca = Options {
        trusted_ca: Some(other_ca.write(&folder.path().join("other.crt"))),
        ..client_options(&options, None)
    };
    let (_, client_result) = connect(&server, &load_tls(&trusts_other_ca)).await;
    assert!(
        client_result
            .unwrap_err()
            .contains("signed by unknown authority")
    );

    // The client refuses a server whose certificate is for another host.
    let wrong_host = LeafSpec {
        hosts: &["elsewhere"],
        ..LeafSpec::default()
    };
    let server_options = Options {
        certificate: Some(ca.sign(folder.path(), "elsewhere", &wrong_host)),
        ..options.clone()
    };
    let (_, client_result) = connect(
        &load_tls(&server_options),
        &load_tls(&client_options(&options, None)),
    )
    .await;
    assert_eq!(
        client_result.unwrap_err(),
        "tls: failed to verify certificate: x509: certificate is valid for elsewhere, not localhost"
    );
}

#[tokio::test]
async fn configured_versions_and_suites_are_enforced() {
    let (folder, ca, options) = set_up_mutual_tls();
    let client_pair = Some(ca.sign(folder.path(), "client", &LeafSpec::default()));
    let tls12_client = Options {
        max_version: Some(Version::Tls12),
        cipher_suites: vec!["TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384".to_owned()],
        ..client_options(&options, client_pair.clone())
    };
    assert_accepted(&load_tls(&options), &load_tls(&tls12_client)).await;

    // A server that requires TLS 1.3 refuses that client.
    let tls13_server = Options {
        min_version: Version::Tls13,
        ..options.clone()
    };
    assert_refused(
        &load_tls(&tls13_server),
        &load_tls(&tls12_client),
        "client offered only unsupported versions",
    )
    .await;

    // So does a server that has only an RSA suite, because the client offers only ECDSA.
    let only_rsa = Options {
        max_version: Some(Version::Tls12),
        cipher_suites: vec!["TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384".to_owned()],
        ..options
    };
    assert_refused(
        &load_tls(&only_rsa),
        &load_tls(&tls12_client),
        "no cipher suite supported by both",
    )
    .await;
}

#[tokio::test]
async fn allowlist_matches_common_name_or_san() {
    let (folder, ca, options) = set_up_mutual_tls();
    let server_allowing = |allowed: Allowed| {
        load_tls(&Options {
            allowed,
            ..options.clone()
        })
    };
    let names = |names: &[&str]| names.iter().map(|&name| name.to_owned()).collect();

    let client_leaf = LeafSpec {
        name: "root",
        hosts: &["a.example", "*.b.example", "10.0.0.1"],
        ..LeafSpec::default()
    };
    let client_pair = ca.sign(folder.path(), "client", &client_leaf);
    let client = load_tls(&client_options(&options, Some(client_pair)));

    let reason = "client certificate authentication failed";
    // (the server's allowlist, whether it accepts the client)
    for (allowed, is_accepted) in [
        (Allowed::CommonNames(names(&["other", "root"])), true),
        (Allowed::CommonNames(names(&["other"])), false),
        (Allowed::Hostnames(names(&["x", "a.example"])), true),
        (Allowed::Hostnames(names(&["c.b.example"])), true),
        (Allowed::Hostnames(names(&["10.0.0.1"])), true),
        (Allowed::Hostnames(names(&["b.example", "10.0.0.2"])), false),
    ] {
        let server = server_allowing(allowed);
        if is_accepted {
            assert_accepted(&server, &client).await
        } else {
            assert_refused(&server, &client, reason).await
        }
    }

    // Outgoing connections check the allowlist too, as in etcd.
    let restrictive = Options {
        allowed: Allowed::CommonNames(names(&["unlisted"])),
        ..client_options(
            &options,
            Some(ca.sign(folder.path(), "picky", &LeafSpec::default())),
        )
    };
    let (_, client_result) = connect(&load_tls(&options), &load_tls(&restrictive)).await;
    assert!(client_result.unwrap_err().contains(reason));
}

#[tokio::test]
async fn revoked_serials_are_refused_in_der_and_pem() {
    let (folder, ca, mut options) = set_up_mutual_tls();
    let crl_path = folder.path().join("crl");
    options.revoked = Some(crl_path.clone());
    let client_with_serial = |serial: u64| {
        let leaf = LeafSpec {
            serial,
            ..LeafSpec::default()
        };
        let client_pair = ca.sign(folder.path(), "client", &leaf);
        load_tls(&client_options(&options, Some(client_pair)))
    };
    // The serial number 200 has its high bit set, so DER puts a zero byte before it.
    let client_5 = client_with_serial(5);
    let client_200 = client_with_serial(200);
    let revoked = ca.revocation_list(&[200, 300]);
    for bytes in [revoked.der().to_vec(), revoked.pem().unwrap().into_bytes()] {
        fs::write(&crl_path, bytes).unwrap();
        let server = load_tls(&options);
        assert_accepted(&server, &client_5).await;
        assert_refused(&server, &client_200, "revoked").await;
    }
    // After the list is replaced and reloaded, serial number 5 is revoked instead.
    let server = load_tls(&options);
    fs::write(&crl_path, ca.revocation_list(&[5]).der()).unwrap();
    server.refresh();
    assert_accepted(&server, &client_200).await;
    assert_refused(&server, &client_5, "revoked").await;
}

/// Outgoing connections must reject a revoked member too, or it would keep receiving the others' messages.
#[tokio::test]
async fn client_rejects_revoked_server() {
    let (folder, ca, mut options) = set_up_mutual_tls();
    let crl_path = folder.path().join("crl");
    fs::write(&crl_path, ca.revocation_list(&[8]).der()).unwrap();
    options.revoked = Some(crl_path.clone());
    let client = load_tls(&options);
    let other_ca = Ca::new("other");
    let bundle = folder.path().join("both.crt");
    fs::write(
        &bundle,
        format!("{}{}", ca.signer.pem(), other_ca.signer.pem()),
    )
    .unwrap();

    let server_with_serial = |ca: &Ca, serial: u64| {
        let leaf = LeafSpec {
            serial,
            ..LeafSpec::default()
        };
        load_tls(&Options {
            certificate: Some(ca.sign(folder.path(), "dialed-server", &leaf)),
            trusted_ca: Some(bundle.clone()),
            ..Options::default()
        })
    };

    // The client's list revokes the serial number 8, and not 7.
    assert_accepted(&server_with_serial(&ca, 7), &client).await;
    let (_, client_result) = connect(&server_with_serial(&ca, 8), &client).await;
    assert_eq!(
        client_result.unwrap_err(),
        "transport: certificate serial 08 revoked"
    );

    // A new list applies to the next connection.
    fs::write(&crl_path, ca.revocation_list(&[7]).der()).unwrap();
    client.refresh();
    assert_accepted(&server_with_serial(&ca, 8), &client).await;
    let (_, client_result) = connect(&server_with_serial(&ca, 7), &client).await;
    client_result.unwrap_err();

    // Another CA has also issued the serial number 7. The list does not apply to that certificate, which etcd would
    // accept too.
    options.trusted_ca = Some(bundle.clone());
    assert_accepted(&server_with_serial(&other_ca, 7), &load_tls(&options)).await;
}

#[tokio::test]
async fn trusted_leaf_is_accepted_but_cannot_sign() {
    let folder = tempfile::tempdir().unwrap();
    // A self-signed leaf that is listed as a trusted CA is accepted.
    let params = LeafSpec::default().params();
    let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
    let self_signed = write_pair(folder.path(), "own", &issuer.pem(), issuer.key());
    let options = Options {
        certificate: Some(self_signed.clone()),
        trusted_ca: Some(self_signed.certificate.clone()),
        ..Options::default()
    };
    let server = load_tls(&options);
    assert_accepted(&server, &load_tls(&options)).await;

    // As in Go, a certificate that this leaf signs is not trusted.
    let leaf_as_ca = Ca { signer: issuer };
    let signed_by_leaf = leaf_as_ca.sign(folder.path(), "signed", &LeafSpec::default());
    let client = load_tls(&client_options(&options, Some(signed_by_leaf)));
    assert_refused(&server, &client, "signed by unknown authority").await;

    // A trusted leaf that is marked as a CA, like etcd's self-signed certificates, is accepted too.
    let hosts = ["localhost".to_owned(), "127.0.0.1".to_owned()];
    let years = 1;
    let generated = self_signed_pair(&folder.path().join("made"), &hosts, years).unwrap();
    let options = Options {
        certificate: Some(generated.clone()),
        ..Options::default()
    };
    let trusting_client = Options {
        trusted_ca: Some(generated.certificate),
        ..Options::default()
    };
    assert_accepted(&load_tls(&options), &load_tls(&trusting_client)).await;
}

#[tokio::test]
async fn expired_or_wrong_usage_certificate_is_refused() {
    let (folder, ca, options) = set_up_mutual_tls();
    let server = load_tls(&options);
    let expired_leaf = LeafSpec {
        expiry_year: 2021,
        ..LeafSpec::default()
    };
    let expired_pair = ca.sign(folder.path(), "old", &expired_leaf);
    assert_refused(
        &server,
        &load_tls(&client_options(&options, Some(expired_pair.clone()))),
        "expired",
    )
    .await;

    // A certificate that is only for servers cannot authenticate a client.
    let server_only_leaf = LeafSpec {
        usage: vec![ExtendedKeyUsagePurpose::ServerAuth],
        ..LeafSpec::default()
    };
    let server_only_pair = ca.sign(folder.path(), "only", &server_only_leaf);
    let client = load_tls(&client_options(&options, Some(server_only_pair)));
    assert_refused(&server, &client, "incompatible key usage").await;

    // As in etcd, an expired certificate is still presented; the client decides.
    let expired = Options {
        certificate: Some(expired_pair),
        ..options.clone()
    };
    let server = load_tls(&expired);
    assert_eq!(server.status().not_after, Some(1_609_459_200), "2021-01-01");
    let (_, client_result) = connect(&server, &load_tls(&client_options(&options, None))).await;
    assert!(client_result.unwrap_err().contains("expired"));
}

#[tokio::test]
async fn server_is_verified_against_expected_name() {
    let folder = tempfile::tempdir().unwrap();
    let ca = Ca::new("ca");
    let trusted = folder.path().join("ca.crt");
    fs::write(&trusted, ca.signer.pem()).unwrap();

    let server_for = |hosts: &'static [&'static str]| {
        let leaf = LeafSpec {
            hosts,
            ..LeafSpec::default()
        };
        load_tls(&Options {
            certificate: Some(ca.sign(folder.path(), hosts[0], &leaf)),
            ..Options::default()
        })
    };
    let client_expecting = |expected_name: ExpectedName| {
        load_tls(&Options {
            trusted_ca: Some(trusted.clone()),
            expected_name,
            ..Options::default()
        })
    };

    let domain = ServerName::try_from("example.com").unwrap();
    let host_server = server_for(&["localhost"]);
    let domain_server = server_for(&["example.com"]);
    let unrelated_server = server_for(&["other.example"]);
    // The client always dials "localhost". (expected name, server, whether the client accepts the server)
    for (expected_name, server, is_accepted) in [
        (ExpectedName::Host, &host_server, true),
        (ExpectedName::Host, &domain_server, false),
        (ExpectedName::Only(domain.clone()), &host_server, false),
        (ExpectedName::Only(domain.clone()), &domain_server, true),
        (ExpectedName::Either(domain.clone()), &host_server, true),
        (ExpectedName::Either(domain.clone()), &domain_server, true),
        (ExpectedName::Either(domain), &unrelated_server, false),
    ] {
        let client = client_expecting(expected_name.clone());
        let (_, client_result) = connect(server, &client).await;
        assert_eq!(
            client_result.is_ok(),
            is_accepted,
            "{expected_name:?}: {client_result:?}"
        );
    }
}

#[tokio::test]
async fn remote_address_is_checked_only_when_enabled() {
    let (folder, ca, options) = set_up_mutual_tls();
    let leaf_for_other_address = LeafSpec {
        hosts: &["10.0.0.1"],
        ..LeafSpec::default()
    };
    let client_pair = ca.sign(folder.path(), "elsewhere", &leaf_for_other_address);
    let client = load_tls(&client_options(&options, Some(client_pair)));
    let server = load_tls(&options);
    let (server_result, _) = connect_to_acceptor(
        &Acceptor::new(Arc::clone(&server), CHECK_ADDRESSES),
        &client,
    )
    .await;
    let rejected = server_result.unwrap_err();
    assert_eq!(
        rejected,
        "x509: certificate is valid for 10.0.0.1, not 127.0.0.1"
    );
    // Without the address check, the same client is accepted.
    assert_accepted(&server, &client).await;
}

#[tokio::test]
async fn silent_client_times_out_without_blocking_others() {
    let (folder, ca, options) = set_up_mutual_tls();
    let server = load_tls(&options);
    let client = load_tls(&client_options(
        &options,
        Some(ca.sign(folder.path(), "client", &LeafSpec::default())),
    ));
    let acceptor =
        Acceptor::new(Arc::clone(&server), SKIP_ADDRESS_CHECK).with_timeout(Duration::from_secs(2));
    // While one connection stays silent until its timeout, other clients complete their handshakes.
    let (_silent_end, server_end) = duplex(64);
    let no_address = None;
    let (silent_result, ()) = tokio::join!(acceptor.accept(server_end, no_address), async {
        for _ in 0..20 {
            let (server_result, client_result) = connect_to_acceptor(&acceptor, &client).await;
            assert_eq!((server_result, client_result), (Ok(()), Ok(())));
        }
    });
    assert_eq!(silent_result.unwrap_err().reason, Reason::TimedOut);

    // An immediate disconnect has a different reason than a failure.
    let (closed, server_end) = duplex(64);
    drop(closed);
    let rejected = acceptor.accept(server_end, no_address).await.unwrap_err();
    assert_eq!(rejected.reason, Reason::Disconnected);

    // A client that speaks plain HTTP is rejected with Go's text.
    let (mut plain, server_end) = duplex(64);
    plain.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    let rejected = acceptor.accept(server_end, no_address).await.unwrap_err();
    assert_eq!(
        rejected.to_string(),
        "tls: first record does not look like a TLS handshake"
    );
}

/// Silent connections never lock the next client out.
#[tokio::test]
async fn oldest_silent_handshake_is_evicted() {
    let (folder, ca, options) = set_up_mutual_tls();
    let server = load_tls(&options);
    let client_pair = ca.sign(folder.path(), "client", &LeafSpec::default());
    let client = load_tls(&client_options(&options, Some(client_pair)));
    let acceptor = Acceptor::new(Arc::clone(&server), SKIP_ADDRESS_CHECK);
    // Fill all handshake slots with connections that send nothing.
    let flooder = Some([10, 9, 9, 9].into());
    // The last one waits, because a fleet behind one address must not evict itself.
    let (_client_ends, server_ends): (Vec<_>, Vec<_>) =
        (0..=MAX_HANDSHAKES).map(|_| duplex(64)).unzip();
    let mut silent_handshakes: Vec<_> = server_ends
        .into_iter()
        .map(|server_end| {
            let acceptor = acceptor.clone();
            tokio::spawn(async move { acceptor.accept(server_end, flooder).await.map(|_| ()) })
        })
        .collect();
    // The tasks start in order of creation, a few at each yield.
    for _ in 0..MAX_HANDSHAKES {
        tokio::task::yield_now().await;
    }
    // A real client still gets through, and only the oldest silent handshake is evicted for it.
    let (server_result, client_result) = connect_to_acceptor(&acceptor, &client).await;
    assert_eq!((server_result, client_result), (Ok(()), Ok(())));
    let oldest = silent_handshakes.swap_remove(0).await.unwrap();
    assert_eq!(oldest.unwrap_err().reason, Reason::Evicted);
    assert!(silent_handshakes.iter().all(|task| !task.is_finished()));
}

#[tokio::test]
async fn auto_tls_members_trust_each_other() {
    let folder = tempfile::tempdir().unwrap();
    let hosts = ["::1".to_owned(), "elsewhere".to_owned()];
    // The second call must find the files of the first.
    let years = 1;
    let pair = self_signed_pair(&folder.path().join("fixtures/peer"), &hosts, years).unwrap();
    let again = self_signed_pair(&folder.path().join("fixtures/peer"), &hosts, years).unwrap();
    assert_eq!(pair, again);
    let options = Options {
        certificate: Some(pair),
        insecure_skip_verify: true,
        ..Options::default()
    };
    let member = load_tls(&options);
    let in_one_year = SystemTime::now() + Duration::from_secs(365 * 24 * 3600);
    let in_one_year = in_one_year.duration_since(SystemTime::UNIX_EPOCH).unwrap();
    let not_after = member.status().not_after.unwrap();
    // The certificate expires in one year, give or take an hour.
    assert!(
        (not_after - in_one_year.as_secs() as i64).abs() < 3600,
        "{not_after}"
    );
    assert_accepted(&member, &member).await;
}

#[test]
fn unusable_file_error_names_its_path() {
    let folder = tempfile::tempdir().unwrap();
    let path_of = |name: &str| folder.path().join(name);
    let ca = Ca::new("ca");
    let good = ca.sign(folder.path(), "good", &LeafSpec::default());
    let other = ca.sign(folder.path(), "other", &LeafSpec::default());

    fs::write(path_of("text"), "no certificate").unwrap();
    fs::write(path_of("empty"), "").unwrap();
    let torn = "-----BEGIN CERTIFICATE-----\nMIIB\n";
    fs::write(path_of("torn"), torn).unwrap();
    let garbage = "-----BEGIN CERTIFICATE-----\nQUJD\n-----END CERTIFICATE-----\n";
    fs::write(path_of("garbage"), garbage).unwrap();
    let key = "-----BEGIN PRIVATE KEY-----\nQUJD\n-----END PRIVATE KEY-----\n";
    fs::write(path_of("bad-key"), key).unwrap();
    let encrypted = "-----BEGIN ENCRYPTED PRIVATE KEY-----\nQUJD\n\
                     -----END ENCRYPTED PRIVATE KEY-----\n";
    fs::write(path_of("encrypted"), encrypted).unwrap();
    let huge = fs::File::create(path_of("huge")).unwrap();
    // The size limit is 16 MiB.
    huge.set_len(17 << 20).unwrap();

    let assert_load_fails = |options: Options, path: &Path, expected: &str| {
        let error = Tls::load("test", options).unwrap_err().to_string();
        assert!(error.contains(&path.display().to_string()), "{error}");
        assert!(error.contains(expected), "{error}");
    };
    let with_certificate = |path: PathBuf| Options {
        certificate: Some(Pair {
            certificate: path,
            key: good.key.clone(),
        }),
        ..Options::default()
    };
    let with_key = |key: PathBuf| Options {
        certificate: Some(Pair {
            certificate: good.certificate.clone(),
            key,
        }),
        ..Options::default()
    };
    let with_ca_bundle = |path: PathBuf| Options {
        trusted_ca: Some(path),
        ..Options::default()
    };
    let with_crl = |path: PathBuf| Options {
        revoked: Some(path),
        ..Options::default()
    };

    // Each table lists (file name, expected error) for one kind of file. "text" has no PEM block, "torn" one without
    // an end, and "garbage" has one with invalid DER.
    for (name, expected) in [
        ("missing", "could not read the certificate"),
        (".", "Is a directory"),
        ("text", "it holds no certificate in PEM form"),
        ("empty", "it holds no certificate in PEM form"),
        ("torn", "it is not a PEM file"),
        (
            "garbage",
            "a certificate in it cannot be read: x509: malformed certificate",
        ),
        ("huge", "is longer than 16777216 bytes"),
        ("good.key", "it holds no certificate in PEM form"),
    ] {
        assert_load_fails(with_certificate(path_of(name)), &path_of(name), expected);
    }

    for (name, expected) in [
        ("missing", "could not read the key"),
        ("text", "it holds no private key in PEM form"),
        ("good.crt", "it holds no private key in PEM form"),
        ("bad-key", "its key is neither RSA of 2048 bits or more"),
        ("encrypted", "it is encrypted; decrypt it"),
        ("other.key", "does not belong to the certificate"),
    ] {
        assert_load_fails(with_key(path_of(name)), &path_of(name), expected);
    }

    for (name, expected) in [
        ("missing", "could not read the trusted CA file"),
        ("text", "it holds no certificate in PEM form"),
        ("good.key", "it holds no certificate in PEM form"),
        (
            "garbage",
            "a certificate in it cannot be read: x509: malformed certificate",
        ),
    ] {
        assert_load_fails(with_ca_bundle(path_of(name)), &path_of(name), expected);
    }

    for (name, expected) in [
        ("missing", "could not read the revocation list"),
        ("text", "it holds no revocation list"),
        ("good.crt", "it holds no revocation list"),
    ] {
        assert_load_fails(with_crl(path_of(name)), &path_of(name), expected);
    }

    let mismatched_client_pair = Options {
        client_certificate: Some(Pair {
            certificate: good.certificate.clone(),
            key: other.key,
        }),
        ..Options::default()
    };
    let error = Tls::load("test", mismatched_client_pair).unwrap_err();
    assert!(matches!(error, Error::KeyMismatch { .. }), "{error}");
}

#[tokio::test]
async fn file_groups_reload_independently() {
    let (folder, ca, options) = set_up_mutual_tls();
    let pair = options.certificate.clone().unwrap();
    let bundle = options.trusted_ca.clone().unwrap();
    let server = load_tls(&options);
    let initial_status = server.status();
    assert_eq!(initial_status.reloads, 0);
    assert_eq!(initial_status.failures, 0);
    assert!(!initial_status.failing);
    let client_pair = ca.sign(folder.path(), "client", &LeafSpec::default());
    let old_client = load_tls(&client_options(&options, Some(client_pair)));
    assert_accepted(&server, &old_client).await;

    // A new certificate without its key is not loaded. Each `refresh` is one poll. The first tolerates the mismatch,
    // because files are written one after the other, and the second reports one failure.
    let renewed_leaf = LeafSpec {
        expiry_year: 2101,
        ..LeafSpec::default()
    };
    let renewed_pair = ca.sign(folder.path(), "next", &renewed_leaf);
    fs::copy(&renewed_pair.certificate, &pair.certificate).unwrap();
    for (polls, failures) in [(1, 0), (2, 1), (3, 1)] {
        server.refresh();
        let status = server.status();
        assert_eq!(status.failures, failures, "poll {polls}");
        assert_eq!(status.failing, failures > 0);
        assert_eq!(status.not_after, initial_status.not_after);
    }
    assert_accepted(&server, &old_client).await;

    // While the certificate is still unusable, a CA bundle with an additional CA is reloaded.
    let new_ca = Ca::new("new");
    let both = format!("{}{}", ca.signer.pem(), new_ca.signer.pem());
    fs::write(&bundle, both).unwrap();
    server.refresh();
    let status = server.status();
    assert_ne!(status.bundle_sha256, initial_status.bundle_sha256);
    assert_eq!(status.reloads, 1);
    assert!(status.failing);
    let client_pair = new_ca.sign(folder.path(), "new-client", &LeafSpec::default());
    let new_client = load_tls(&Options {
        trusted_ca: Some(ca.write(&folder.path().join("old.crt"))),
        ..client_options(&options, Some(client_pair))
    });
    assert_accepted(&server, &new_client).await;
    assert_accepted(&server, &old_client).await;

    // When the matching key arrives, the renewed certificate is loaded.
    fs::copy(&renewed_pair.key, &pair.key).unwrap();
    server.refresh();
    let status = server.status();
    assert_eq!(status.reloads, 2);
    assert!(!status.failing);
    assert_eq!(status.not_after, Some(4_133_980_800), "2101-01-01");

    // Removing the old CA rejects the certificates that it signed.
    new_ca.write(&bundle);
    server.refresh();
    assert_accepted(&server, &new_client).await;
    assert_refused(&server, &old_client, "signed by unknown authority").await;

    // A missing bundle and an empty key leave the previous ones in use. Errors are reported when a second `refresh`
    // confirms them, which adds two failures to the earlier one.
    let before = server.status();
    fs::remove_file(&bundle).unwrap();
    fs::write(&pair.key, "").unwrap();
    server.refresh();
    server.refresh();
    let status = server.status();
    assert_eq!(status.bundle_sha256, before.bundle_sha256);
    assert_eq!(status.failures, 3);
    assert!(status.failing);
    assert_accepted(&server, &new_client).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changed_files_are_reloaded_in_background() {
    let (folder, ca, options) = set_up_mutual_tls();
    let server = load_tls(&options);
    let reloader = tokio::spawn(Arc::clone(&server).reload_on_change());
    let renewed_leaf = LeafSpec {
        expiry_year: 2102,
        ..LeafSpec::default()
    };
    // This overwrites the server's certificate and key.
    ca.sign(folder.path(), "server", &renewed_leaf);
    let reloaded = async {
        // The renewed certificate expires on 2102-01-01.
        while server.status().not_after != Some(4_165_516_800) {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let reloaded = tokio::time::timeout(Duration::from_secs(60), reloaded).await;
    reloader.abort();
    reloaded.unwrap();
}

#[tokio::test]
async fn common_key_types_are_accepted() {
    let (folder, ca, options) = set_up_mutual_tls();
    let client = load_tls(&client_options(
        &options,
        Some(ca.sign(folder.path(), "client", &LeafSpec::default())),
    ));
    for (name, key) in [
        (
            "p521",
            KeyPair::generate_for(&PKCS_ECDSA_P521_SHA512).unwrap(),
        ),
        (
            "ed25519",
            KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap(),
        ),
        (
            "rsa",
            KeyPair::generate_for(&rcgen::PKCS_RSA_SHA256).unwrap(),
        ),
    ] {
        let certificate = LeafSpec::default()
            .params()
            .signed_by(&key, &ca.signer)
            .unwrap();
        let pair = write_pair(folder.path(), name, &certificate.pem(), &key);
        let server = load_tls(&Options {
            certificate: Some(pair),
            ..options.clone()
        });
        assert_accepted(&server, &client).await;
    }
}
