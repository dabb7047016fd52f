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

/// A CA.
struct Ca(CertifiedIssuer<'static, KeyPair>);

/// The parameters of a test certificate.
struct Leaf<'a> {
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

impl Default for Leaf<'_> {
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

impl Leaf<'_> {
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
        Self(CertifiedIssuer::self_signed(Self::params(name), key).unwrap())
    }

    /// Writes the CA's certificate.
    fn write(&self, path: &Path) -> PathBuf {
        fs::write(path, self.0.pem()).unwrap();
        path.to_owned()
    }

    /// Signs a certificate and writes it with its key.
    fn sign(&self, folder: &Path, file: &str, leaf: &Leaf<'_>) -> Pair {
        let key = KeyPair::generate().unwrap();
        let certificate = leaf.params().signed_by(&key, &self.0).unwrap();
        write_pair(folder, file, &certificate.pem(), &key)
    }

    fn revoke(&self, serials: &[u64]) -> rcgen::CertificateRevocationList {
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
        list.signed_by(&self.0).unwrap()
    }
}

fn write_pair(folder: &Path, file: &str, certificate: &str, key: &KeyPair) -> Pair {
    let pair = Pair {
        certificate: folder.join(format!("{file}.crt")),
        key: folder.join(format!("{file}.key")),
    };
    fs::write(&pair.certificate, certificate).unwrap();
    fs::write(&pair.key, key.serialize_pem()).unwrap();
    pair
}

/// A directory with a CA, and options for mutual TLS with it.
fn mutual_tls() -> (TempDir, Ca, Options) {
    let folder = tempfile::tempdir().unwrap();
    let ca = Ca::new("ca");
    let options = Options {
        certificate: Some(ca.sign(folder.path(), "server", &Leaf::default())),
        trusted_ca: Some(ca.write(&folder.path().join("ca.crt"))),
        ..Options::default()
    };
    (folder, ca, options)
}

fn load(options: &Options) -> Arc<Tls> {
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
    connect_to(&Acceptor::new(Arc::clone(server), false), client).await
}

async fn connect_to(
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
        let mut message = [0; 4];
        let echoed = async {
            stream.read_exact(&mut message).await?;
            stream.write_all(&message).await?;
            stream.shutdown().await
        };
        echoed.await.map_err(|error| error.to_string())
    };
    tokio::join!(serve, call(client, client_end))
}

async fn call(client: &Arc<Tls>, stream: DuplexStream) -> Result<(), String> {
    let config = client.client_config().map_err(|error| error.to_string())?;
    let name = ServerName::try_from("localhost").unwrap();
    let exchange = async {
        let connecting = TlsConnector::from(config).connect(name, stream);
        let mut stream = with_go_errors(connecting)
            .await
            .map_err(std::io::Error::other)?;
        stream.write_all(b"word").await?;
        let mut message = [0; 4];
        stream.read_exact(&mut message).await?;
        assert_eq!(&message, b"word");
        std::io::Result::Ok(())
    };
    exchange.await.map_err(|error| error.to_string())
}

/// Both ends must fail, and the server must report this reason.
async fn assert_refused(server: &Arc<Tls>, client: &Arc<Tls>, reason: &str) {
    let (rejected, client_result) = connect(server, client).await;
    let rejected = rejected.unwrap_err();
    assert!(rejected.contains(reason), "{rejected}");
    client_result.unwrap_err();
}

async fn assert_accepted(server: &Arc<Tls>, client: &Arc<Tls>) {
    let (server_result, client_result) = connect(server, client).await;
    assert_eq!((server_result, client_result), (Ok(()), Ok(())));
}

#[tokio::test]
async fn mutual_tls_verifies_both_ends() {
    let (folder, ca, options) = mutual_tls();
    let server = load(&options);
    let client_pair = ca.sign(folder.path(), "client", &Leaf::default());
    assert_accepted(&server, &load(&client_options(&options, Some(client_pair)))).await;

    let without_certificate = load(&client_options(&options, None));
    assert_refused(
        &server,
        &without_certificate,
        "tls: client didn't provide a certificate",
    )
    .await;
    let other = Ca::new("ca");
    let foreign = other.sign(folder.path(), "foreign", &Leaf::default());
    let foreign = load(&client_options(&options, Some(foreign)));
    assert_refused(&server, &foreign, "signed by unknown authority").await;

    // The client rejects too: another CA, another name.
    let trusts_other_ca = Options {
        trusted_ca: Some(other.write(&folder.path().join("other.crt"))),
        ..client_options(&options, None)
    };
    let (_, client_result) = connect(&server, &load(&trusts_other_ca)).await;
    assert!(
        client_result
            .unwrap_err()
            .contains("signed by unknown authority")
    );

    let wrong_host = Leaf {
        hosts: &["elsewhere"],
        ..Leaf::default()
    };
    let wrong_host = Options {
        certificate: Some(ca.sign(folder.path(), "elsewhere", &wrong_host)),
        ..options.clone()
    };
    let (_, client_result) =
        connect(&load(&wrong_host), &load(&client_options(&options, None))).await;
    assert_eq!(
        client_result.unwrap_err(),
        "tls: failed to verify certificate: x509: certificate is valid for elsewhere, not localhost"
    );
}

#[tokio::test]
async fn configured_versions_and_suites_are_enforced() {
    let (folder, ca, options) = mutual_tls();
    let client_pair = Some(ca.sign(folder.path(), "client", &Leaf::default()));
    let tls12_client = Options {
        max_version: Some(Version::Tls12),
        cipher_suites: vec!["TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384".to_owned()],
        ..client_options(&options, client_pair.clone())
    };
    assert_accepted(&load(&options), &load(&tls12_client)).await;

    let tls13_server = Options {
        min_version: Version::Tls13,
        ..options.clone()
    };
    assert_refused(
        &load(&tls13_server),
        &load(&tls12_client),
        "client offered only unsupported versions",
    )
    .await;

    let only_rsa = Options {
        max_version: Some(Version::Tls12),
        cipher_suites: vec!["TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384".to_owned()],
        ..options
    };
    assert_refused(
        &load(&only_rsa),
        &load(&tls12_client),
        "no cipher suite supported by both",
    )
    .await;
}

#[tokio::test]
async fn allowlist_matches_common_name_or_san() {
    let (folder, ca, options) = mutual_tls();
    let allow = |allowed: Allowed| {
        load(&Options {
            allowed,
            ..options.clone()
        })
    };
    let names = |names: &[&str]| names.iter().map(|&name| name.to_owned()).collect();

    let client_pair = Leaf {
        name: "root",
        hosts: &["a.example", "*.b.example", "10.0.0.1"],
        ..Leaf::default()
    };
    let client_pair = ca.sign(folder.path(), "client", &client_pair);
    let client = load(&client_options(&options, Some(client_pair)));

    let reason = "client certificate authentication failed";
    for (allowed, is_accepted) in [
        (Allowed::CommonNames(names(&["other", "root"])), true),
        (Allowed::CommonNames(names(&["other"])), false),
        (Allowed::Hostnames(names(&["x", "a.example"])), true),
        (Allowed::Hostnames(names(&["c.b.example"])), true),
        (Allowed::Hostnames(names(&["10.0.0.1"])), true),
        (Allowed::Hostnames(names(&["b.example", "10.0.0.2"])), false),
    ] {
        let server = allow(allowed);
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
            Some(ca.sign(folder.path(), "picky", &Leaf::default())),
        )
    };
    let (_, client_result) = connect(&load(&options), &load(&restrictive)).await;
    assert!(client_result.unwrap_err().contains(reason));
}

#[tokio::test]
async fn revoked_serials_are_refused_in_der_and_pem() {
    let (folder, ca, mut options) = mutual_tls();
    let list = folder.path().join("crl");
    options.revoked = Some(list.clone());
    let client = |serial: u64| {
        let leaf = Leaf {
            serial,
            ..Leaf::default()
        };
        let client_pair = ca.sign(folder.path(), "client", &leaf);
        load(&client_options(&options, Some(client_pair)))
    };
    // The high bit makes DER put a zero before the number.
    let good = client(5);
    let bad = client(200);
    let revoked = ca.revoke(&[200, 300]);
    for bytes in [revoked.der().to_vec(), revoked.pem().unwrap().into_bytes()] {
        fs::write(&list, bytes).unwrap();
        let server = load(&options);
        assert_accepted(&server, &good).await;
        assert_refused(&server, &bad, "revoked").await;
    }
    // A new list is reloaded.
    let server = load(&options);
    fs::write(&list, ca.revoke(&[5]).der()).unwrap();
    server.refresh();
    assert_accepted(&server, &bad).await;
    assert_refused(&server, &good, "revoked").await;
}

/// Outgoing connections must reject a revoked member too, or it would keep receiving the others' messages.
#[tokio::test]
async fn client_rejects_revoked_server() {
    let (folder, ca, mut options) = mutual_tls();
    let list = folder.path().join("crl");
    fs::write(&list, ca.revoke(&[8]).der()).unwrap();
    options.revoked = Some(list.clone());
    let client = load(&options);
    let other = Ca::new("other");
    let bundle = folder.path().join("both.crt");
    fs::write(&bundle, format!("{}{}", ca.0.pem(), other.0.pem())).unwrap();

    let serve = |ca: &Ca, serial: u64| {
        let leaf = Leaf {
            serial,
            ..Leaf::default()
        };
        load(&Options {
            certificate: Some(ca.sign(folder.path(), "called", &leaf)),
            trusted_ca: Some(bundle.clone()),
            ..Options::default()
        })
    };

    assert_accepted(&serve(&ca, 7), &client).await;
    let (_, client_result) = connect(&serve(&ca, 8), &client).await;
    assert_eq!(
        client_result.unwrap_err(),
        "transport: certificate serial 08 revoked"
    );

    // A new list applies to the next connection.
    fs::write(&list, ca.revoke(&[7]).der()).unwrap();
    client.refresh();
    assert_accepted(&serve(&ca, 8), &client).await;
    let (_, client_result) = connect(&serve(&ca, 7), &client).await;
    client_result.unwrap_err();

    // Another CA's certificate may have the same serial number. It is used only by a server, so etcd would accept it
    // too.
    options.trusted_ca = Some(bundle.clone());
    assert_accepted(&serve(&other, 7), &load(&options)).await;
}

#[tokio::test]
async fn trusted_leaf_is_accepted_but_cannot_sign() {
    let folder = tempfile::tempdir().unwrap();
    let params = Leaf::default().params();
    let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
    let own = write_pair(folder.path(), "own", &issuer.pem(), issuer.key());
    let options = Options {
        certificate: Some(own.clone()),
        trusted_ca: Some(own.certificate.clone()),
        ..Options::default()
    };
    let server = load(&options);
    assert_accepted(&server, &load(&options)).await;

    // A certificate that it signs is not trusted, as in Go.
    let signed = Ca(issuer).sign(folder.path(), "signed", &Leaf::default());
    let signed = load(&client_options(&options, Some(signed)));
    assert_refused(&server, &signed, "signed by unknown authority").await;

    // A leaf that is also a CA, like etcd's self-signed certificates.
    let hosts = ["localhost".to_owned(), "127.0.0.1".to_owned()];
    let generated = self_signed_pair(&folder.path().join("made"), &hosts, 1).unwrap();
    let options = Options {
        certificate: Some(generated.clone()),
        ..Options::default()
    };
    let trusting_client = Options {
        trusted_ca: Some(generated.certificate),
        ..Options::default()
    };
    assert_accepted(&load(&options), &load(&trusting_client)).await;
}

#[tokio::test]
async fn expired_or_wrong_usage_certificate_is_refused() {
    let (folder, ca, options) = mutual_tls();
    let server = load(&options);
    let expired_pair = Leaf {
        expiry_year: 2021,
        ..Leaf::default()
    };
    let expired_pair = ca.sign(folder.path(), "old", &expired_pair);
    assert_refused(
        &server,
        &load(&client_options(&options, Some(expired_pair.clone()))),
        "expired",
    )
    .await;

    let only_server = Leaf {
        usage: vec![ExtendedKeyUsagePurpose::ServerAuth],
        ..Leaf::default()
    };
    let only_server = ca.sign(folder.path(), "only", &only_server);
    let client = load(&client_options(&options, Some(only_server)));
    assert_refused(&server, &client, "incompatible key usage").await;

    // As in etcd, an expired certificate is still presented; the client decides.
    let expired = Options {
        certificate: Some(expired_pair),
        ..options.clone()
    };
    let server = load(&expired);
    assert_eq!(server.status().not_after, Some(1_609_459_200), "2021-01-01");
    let (_, client_result) = connect(&server, &load(&client_options(&options, None))).await;
    assert!(client_result.unwrap_err().contains("expired"));
}

#[tokio::test]
async fn server_is_verified_against_expected_name() {
    let folder = tempfile::tempdir().unwrap();
    let ca = Ca::new("ca");
    let trusted = folder.path().join("ca.crt");
    fs::write(&trusted, ca.0.pem()).unwrap();

    let server_for = |hosts: &'static [&'static str]| {
        let leaf = Leaf {
            hosts,
            ..Leaf::default()
        };
        load(&Options {
            certificate: Some(ca.sign(folder.path(), hosts[0], &leaf)),
            ..Options::default()
        })
    };
    let client_expecting = |expected_name: ExpectedName| {
        load(&Options {
            trusted_ca: Some(trusted.clone()),
            expected_name,
            ..Options::default()
        })
    };

    let domain = ServerName::try_from("example.com").unwrap();
    let host_server = server_for(&["localhost"]);
    let domain_server = server_for(&["example.com"]);
    let other = server_for(&["other.example"]);
    for (expected_name, server, is_accepted) in [
        (ExpectedName::Host, &host_server, true),
        (ExpectedName::Host, &domain_server, false),
        (ExpectedName::Only(domain.clone()), &host_server, false),
        (ExpectedName::Only(domain.clone()), &domain_server, true),
        (ExpectedName::Either(domain.clone()), &host_server, true),
        (ExpectedName::Either(domain.clone()), &domain_server, true),
        (ExpectedName::Either(domain), &other, false),
    ] {
        let client = client_expecting(expected_name.clone());
        let (_, result) = connect(server, &client).await;
        assert_eq!(result.is_ok(), is_accepted, "{expected_name:?}: {result:?}");
    }
}

#[tokio::test]
async fn remote_address_is_checked_only_when_enabled() {
    let (folder, ca, options) = mutual_tls();
    let wrong_address = Leaf {
        hosts: &["10.0.0.1"],
        ..Leaf::default()
    };
    let wrong_address = ca.sign(folder.path(), "elsewhere", &wrong_address);
    let client = load(&client_options(&options, Some(wrong_address)));
    let server = load(&options);
    let (rejected, _) = connect_to(&Acceptor::new(Arc::clone(&server), true), &client).await;
    let rejected = rejected.unwrap_err();
    assert_eq!(
        rejected,
        "x509: certificate is valid for 10.0.0.1, not 127.0.0.1"
    );
    assert_accepted(&server, &client).await;
}

#[tokio::test]
async fn silent_client_times_out_without_blocking_others() {
    let (folder, ca, options) = mutual_tls();
    let server = load(&options);
    let client = load(&client_options(
        &options,
        Some(ca.sign(folder.path(), "client", &Leaf::default())),
    ));
    let acceptor = Acceptor::new(Arc::clone(&server), false).with_timeout(Duration::from_secs(2));
    let (_silent, server_end) = duplex(64);
    let (silent, ()) = tokio::join!(acceptor.accept(server_end, None), async {
        for _ in 0..20 {
            let (server_result, client_result) = connect_to(&acceptor, &client).await;
            assert_eq!((server_result, client_result), (Ok(()), Ok(())));
        }
    });
    assert_eq!(silent.unwrap_err().reason, Reason::TimedOut);

    // An immediate disconnect has a different reason than a failure.
    let (closed, server_end) = duplex(64);
    drop(closed);
    let rejected = acceptor.accept(server_end, None).await.unwrap_err();
    assert_eq!(rejected.reason, Reason::Disconnected);

    let (mut plain, server_end) = duplex(64);
    plain.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    let rejected = acceptor.accept(server_end, None).await.unwrap_err();
    assert_eq!(
        rejected.to_string(),
        "tls: first record does not look like a TLS handshake"
    );
}

/// Silent connections never lock the next client out.
#[tokio::test]
async fn oldest_silent_handshake_is_evicted() {
    let (folder, ca, options) = mutual_tls();
    let server = load(&options);
    let client_pair = ca.sign(folder.path(), "client", &Leaf::default());
    let client = load(&client_options(&options, Some(client_pair)));
    let acceptor = Acceptor::new(Arc::clone(&server), false);
    let (_ends, silent): (Vec<_>, Vec<_>) = (0..MAX_HANDSHAKES).map(|_| duplex(64)).unzip();
    let mut silent: Vec<_> = silent
        .into_iter()
        .map(|server_end| {
            let acceptor = acceptor.clone();
            tokio::spawn(async move { acceptor.accept(server_end, None).await.map(|_| ()) })
        })
        .collect();
    // The tasks start in order of creation, a few at each yield.
    for _ in 0..MAX_HANDSHAKES {
        tokio::task::yield_now().await;
    }
    let (server_result, client_result) = connect_to(&acceptor, &client).await;
    assert_eq!((server_result, client_result), (Ok(()), Ok(())));
    let first = silent.swap_remove(0).await.unwrap();
    assert_eq!(first.unwrap_err().reason, Reason::Evicted);
    assert!(silent.iter().all(|task| !task.is_finished()));
}

#[tokio::test]
async fn auto_tls_members_trust_each_other() {
    let folder = tempfile::tempdir().unwrap();
    let hosts = ["::1".to_owned(), "elsewhere".to_owned()];
    let pair = self_signed_pair(&folder.path().join("fixtures/peer"), &hosts, 1).unwrap();
    let again = self_signed_pair(&folder.path().join("fixtures/peer"), &hosts, 1).unwrap();
    assert_eq!(pair, again);
    let options = Options {
        certificate: Some(pair),
        insecure_skip_verify: true,
        ..Options::default()
    };
    let member = load(&options);
    let year = SystemTime::now() + Duration::from_secs(365 * 24 * 3600);
    let year = year.duration_since(SystemTime::UNIX_EPOCH).unwrap();
    let not_after = member.status().not_after.unwrap();
    assert!(
        (not_after - year.as_secs() as i64).abs() < 3600,
        "{not_after}"
    );
    assert_accepted(&member, &member).await;
}

#[test]
fn unusable_file_error_names_its_path() {
    let folder = tempfile::tempdir().unwrap();
    let path_of = |name: &str| folder.path().join(name);
    let ca = Ca::new("ca");
    let good = ca.sign(folder.path(), "good", &Leaf::default());
    let other = ca.sign(folder.path(), "other", &Leaf::default());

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
    huge.set_len(17 << 20).unwrap();

    let check = |options: Options, path: &Path, expected: &str| {
        let error = Tls::load("test", options).unwrap_err().to_string();
        assert!(error.contains(&path.display().to_string()), "{error}");
        assert!(error.contains(expected), "{error}");
    };
    let certificate = |path: PathBuf| Options {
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
    let trusted = |path: PathBuf| Options {
        trusted_ca: Some(path),
        ..Options::default()
    };
    let revoked = |path: PathBuf| Options {
        revoked: Some(path),
        ..Options::default()
    };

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
        check(certificate(path_of(name)), &path_of(name), expected);
    }

    for (name, expected) in [
        ("missing", "could not read the key"),
        ("text", "it holds no private key in PEM form"),
        ("good.crt", "it holds no private key in PEM form"),
        ("bad-key", "its key is neither RSA of 2048 bits or more"),
        ("encrypted", "it is encrypted; decrypt it"),
        ("other.key", "does not belong to the certificate"),
    ] {
        check(with_key(path_of(name)), &path_of(name), expected);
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
        check(trusted(path_of(name)), &path_of(name), expected);
    }

    for (name, expected) in [
        ("missing", "could not read the revocation list"),
        ("text", "it holds no revocation list"),
        ("good.crt", "it holds no revocation list"),
    ] {
        check(revoked(path_of(name)), &path_of(name), expected);
    }

    let clients = Options {
        client_certificate: Some(Pair {
            certificate: good.certificate.clone(),
            key: other.key,
        }),
        ..Options::default()
    };
    let error = Tls::load("test", clients).unwrap_err();
    assert!(matches!(error, Error::KeyMismatch { .. }), "{error}");
}

#[tokio::test]
async fn file_groups_reload_independently() {
    let (folder, ca, options) = mutual_tls();
    let pair = options.certificate.clone().unwrap();
    let bundle = options.trusted_ca.clone().unwrap();
    let server = load(&options);
    let first = server.status();
    assert_eq!(
        (first.reloads, first.failures, first.failing),
        (0, 0, false)
    );
    let client_pair = ca.sign(folder.path(), "client", &Leaf::default());
    let old_client = load(&client_options(&options, Some(client_pair)));
    assert_accepted(&server, &old_client).await;

    // A certificate without its key is not loaded. If it stays so, that is reported once.
    let later = Leaf {
        expiry_year: 2101,
        ..Leaf::default()
    };
    let next = ca.sign(folder.path(), "next", &later);
    fs::copy(&next.certificate, &pair.certificate).unwrap();
    for (polls, failures) in [(1, 0), (2, 1), (3, 1)] {
        server.refresh();
        let status = server.status();
        assert_eq!(status.failures, failures, "look {polls}");
        assert_eq!(status.failing, failures > 0);
        assert_eq!(status.not_after, first.not_after);
    }
    assert_accepted(&server, &old_client).await;

    // Meanwhile the CA bundle gets the new CA too, and is reloaded regardless.
    let new_ca = Ca::new("new");
    let both = format!("{}{}", ca.0.pem(), new_ca.0.pem());
    fs::write(&bundle, both).unwrap();
    server.refresh();
    let status = server.status();
    assert_ne!(status.bundle_sha256, first.bundle_sha256);
    assert_eq!((status.reloads, status.failing), (1, true));
    let client_pair = new_ca.sign(folder.path(), "new-client", &Leaf::default());
    let new_client = load(&Options {
        trusted_ca: Some(ca.write(&folder.path().join("old.crt"))),
        ..client_options(&options, Some(client_pair))
    });
    assert_accepted(&server, &new_client).await;
    assert_accepted(&server, &old_client).await;

    // The key follows.
    fs::copy(&next.key, &pair.key).unwrap();
    server.refresh();
    let status = server.status();
    assert_eq!((status.reloads, status.failing), (2, false));
    assert_eq!(status.not_after, Some(4_133_980_800), "2101-01-01");

    // Removing the old CA rejects the certificates that it signed.
    new_ca.write(&bundle);
    server.refresh();
    assert_accepted(&server, &new_client).await;
    assert_refused(&server, &old_client, "signed by unknown authority").await;

    // Files that are gone or empty change nothing.
    let before = server.status();
    fs::remove_file(&bundle).unwrap();
    fs::write(&pair.key, "").unwrap();
    server.refresh();
    server.refresh();
    let status = server.status();
    assert_eq!(status.bundle_sha256, before.bundle_sha256);
    assert_eq!((status.failures, status.failing), (3, true));
    assert_accepted(&server, &new_client).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changed_files_are_reloaded_in_background() {
    let (folder, ca, options) = mutual_tls();
    let server = load(&options);
    let reloader = tokio::spawn(Arc::clone(&server).reload_on_change());
    let later = Leaf {
        expiry_year: 2102,
        ..Leaf::default()
    };
    ca.sign(folder.path(), "server", &later);
    let reloaded = async {
        // 2102-01-01.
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
    let (folder, ca, options) = mutual_tls();
    let client = load(&client_options(
        &options,
        Some(ca.sign(folder.path(), "client", &Leaf::default())),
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
        let certificate = Leaf::default().params().signed_by(&key, &ca.0).unwrap();
        let pair = write_pair(folder.path(), name, &certificate.pem(), &key);
        let server = load(&Options {
            certificate: Some(pair),
            ..options.clone()
        });
        assert_accepted(&server, &client).await;
    }
}
