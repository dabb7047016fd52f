//! Certificates that Go accepts and other libraries reject, and the reverse.

use rcgen::{CidrSubnet, CustomExtension, GeneralSubtree, NameConstraints};
use rustls_pki_types::{CertificateDer, UnixTime};
use x509::{RevocationList, X509};

use super::{
    forge::{self, parts, version_1},
    *,
};
use crate::{
    files::Anchors,
    memory, suites,
    trust::{ClientVerifier, ServerVerifier},
};

type Params = CertificateParams;

/// Indexes in the signed parts of a certificate.
const VERSION: usize = 0;
const SERIAL: usize = 1;
const ALGORITHM: usize = 2;
const VALIDITY: usize = 4;
const PUBLIC_KEY: usize = 6;
const EXTENSIONS: usize = 7;

/// Tags in DER.
const INTEGER: u8 = 0x02;
const BIT_STRING: u8 = 0x03;
const OCTET_STRING: u8 = 0x04;
const SEQUENCE: u8 = 0x30;

/// A CA, signed by another one or by itself.
fn ca(name: &str, issuer: Option<&Ca>, change: impl FnOnce(&mut Params)) -> Ca {
    let mut params = Ca::params(name);
    change(&mut params);
    let key = KeyPair::generate().unwrap();
    Ca(match issuer {
        Some(issuer) => CertifiedIssuer::signed_by(params, key, &issuer.0).unwrap(),
        None => CertifiedIssuer::self_signed(params, key).unwrap(),
    })
}

fn leaf(ca: &Ca, change: impl FnOnce(&mut Params)) -> CertificateDer<'static> {
    let mut params = Leaf::default().params();
    change(&mut params);
    let key = KeyPair::generate().unwrap();
    params.signed_by(&key, &ca.0).unwrap().der().clone()
}

fn der(ca: &Ca) -> CertificateDer<'static> {
    ca.0.as_ref().der().clone()
}

/// The verdicts of both ends on a chain that begins with the leaf.
fn verdicts(
    trusted: &[CertificateDer<'static>],
    sent: &[CertificateDer<'static>],
) -> [Result<(), String>; 2] {
    let trusted = trusted
        .iter()
        .map(|certificate| X509::read(certificate).unwrap());
    let anchors = Arc::new(Anchors::new(trusted, [0; 32]));
    let algorithms = suites::provider(&Options::default())
        .unwrap()
        .signature_verification_algorithms;
    let clients = ClientVerifier {
        anchors: Arc::clone(&anchors),
        revoked: None,
        allowed: Allowed::All,
        algorithms,
    };
    let servers = ServerVerifier {
        anchors: Some(anchors),
        expected_name: ExpectedName::Host,
        revoked: None,
        allowed: Allowed::All,
        algorithms,
    };
    let host = ServerName::try_from("localhost").unwrap();
    let now = UnixTime::now();
    [
        clients.verify(&sent[0], &sent[1..], now),
        servers.verify(&sent[0], &sent[1..], &host, now),
    ]
    .map(|verdict| verdict.map_err(|refused| refused.to_string()))
}

/// Both ends must trust what is sent.
fn assert_trusted(
    case: &str,
    trusted: &[CertificateDer<'static>],
    sent: &[CertificateDer<'static>],
) {
    assert_eq!(verdicts(trusted, sent), [Ok(()), Ok(())], "{case}");
}

/// Both ends must reject it with this reason.
fn assert_untrusted(
    reason: &str,
    trusted: &[CertificateDer<'static>],
    sent: &[CertificateDer<'static>],
) {
    for verdict in verdicts(trusted, sent) {
        let refused = verdict.expect_err(reason);
        assert!(refused.contains(reason), "{reason}: {refused}");
    }
}

fn unknown_extension(is_critical: bool) -> CustomExtension {
    let mut extension = CustomExtension::from_oid_content(&[1, 3, 6, 1, 4, 1, 99], vec![5, 0]);
    extension.set_criticality(is_critical);
    extension
}

#[test]
fn bundle_cas_are_trusted_only_while_valid() {
    let expired_in_2021 = |params: &mut Params| params.not_after = date_time_ymd(2021, 1, 1);
    let valid_from_2100 = |params: &mut Params| params.not_before = date_time_ymd(2100, 1, 1);
    let good = ca("new", None, |_| {});
    let expired = ca("old", None, expired_in_2021);
    let early = ca("next", None, valid_from_2100);
    let bundle = [&expired, &good, &early].map(der);
    assert_trusted("the CA of today", &bundle, &[leaf(&good, |_| {})]);
    assert_untrusted(
        "has expired or is not yet valid: current time",
        &bundle,
        &[leaf(&expired, |_| {})],
    );
    assert_untrusted(
        "is before 2100-01-01T00:00:00Z",
        &bundle,
        &[leaf(&early, |_| {})],
    );

    // A CA that was renewed with its name and key: one of the two is enough.
    let mut params = Ca::params("old");
    params.not_after = date_time_ymd(2100, 1, 1);
    let renewed = params.self_signed(expired.0.key()).unwrap().der().clone();
    assert_trusted(
        "a renewed CA",
        &[der(&expired), renewed],
        &[leaf(&expired, |_| {})],
    );

    // An expired intermediate is rejected too, and so is an expired leaf that is itself in the bundle.
    let intermediate = ca("between", Some(&good), expired_in_2021);
    let sent = [leaf(&intermediate, |_| {}), der(&intermediate)];
    assert_untrusted("has expired", &[der(&good)], &sent);
    let expired_leaf = leaf(&good, expired_in_2021);
    assert_untrusted(
        "has expired",
        std::slice::from_ref(&expired_leaf),
        std::slice::from_ref(&expired_leaf),
    );
}

#[test]
fn version_1_and_unusual_certificates_are_parsed() {
    let root = ca("root", None, |_| {});
    let odd = leaf(&root, |params| {
        // A serial number of 24 octets, a leaf that is a CA, any key usage, and an unknown extension that is not
        // critical.
        params.serial_number = Some(SerialNumber::from_slice(&[0x7f; 24]));
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::Any];
        params.custom_extensions = vec![unknown_extension(false)];
    });
    let parsed = X509::read(&odd).unwrap();
    assert_eq!(parsed.serial(), [0x7f; 24]);
    assert_eq!(parsed.common_name().as_deref(), Some("member"));
    assert_trusted("an odd one", &[der(&root)], &[odd]);

    // Version 1 has no SANs, so it works only for clients.
    let old = version_1(&leaf(&root, |_| {}), root.0.key());
    let [client, server] = verdicts(&[der(&root)], &[old.into()]);
    assert_eq!(client, Ok(()));
    assert!(server.unwrap_err().contains("not valid for any names"));

    // A trusted root may be of version 1, but an intermediate from the peer may not.
    let v1_root = version_1(&der(&root), root.0.key());
    assert_trusted(
        "a CA of version 1",
        &[v1_root.into()],
        &[leaf(&root, |_| {})],
    );
    let intermediate = ca("between", Some(&root), |_| {});
    let old = version_1(&der(&intermediate), root.0.key());
    let reason = "is not authorized to sign other certificates";
    assert_untrusted(
        reason,
        &[der(&root)],
        &[leaf(&intermediate, |_| {}), old.into()],
    );
}

#[test]
fn malformed_certificates_get_go_errors() {
    let root = ca("root", None, |_| {});
    let good = leaf(&root, |_| {});
    let parts = parts(&good);
    let replace_part = |index: usize, new: &[u8]| {
        let mut changed = parts.clone();
        changed[index] = new.to_vec();
        let changed = CertificateDer::from(forge::sign(&changed, &parts[ALGORITHM], root.0.key()));
        X509::read(&changed)
            .map(|_| ())
            .map_err(|error| error.to_string())
    };
    assert_eq!(replace_part(SERIAL, &[INTEGER, 1, 7]), Ok(()));

    // Each new part is a tag, a length and the content.
    for (index, new, reason) in [
        (
            VERSION,
            &[0xa0, 3, INTEGER, 1, 3][..],
            "x509: invalid version",
        ),
        (SERIAL, &[INTEGER, 1, 0x87], "x509: negative serial number"),
        (SERIAL, &[INTEGER, 2, 0, 7], "x509: malformed serial number"),
        (
            ALGORITHM,
            &[SEQUENCE, 0],
            "x509: inner and outer signature algorithm identifiers don't match",
        ),
        (VALIDITY, &[SEQUENCE, 0], "x509: unsupported time format"),
        (
            EXTENSIONS,
            &[0xa3, 2, OCTET_STRING, 0],
            "x509: malformed extensions",
        ),
    ] {
        assert_eq!(replace_part(index, new).unwrap_err(), reason);
    }

    let trailing = CertificateDer::from([good.as_ref(), &[0]].concat());
    assert_eq!(
        X509::read(&trailing).unwrap_err().to_string(),
        "x509: trailing data"
    );
}

#[test]
fn crl_accepts_long_serial_numbers() {
    let root = ca("root", None, |_| {});
    let list = CertificateRevocationListParams {
        this_update: date_time_ymd(2024, 1, 1),
        next_update: date_time_ymd(2024, 2, 1),
        crl_number: SerialNumber::from(1),
        issuing_distribution_point: None,
        revoked_certs: vec![RevokedCertParams {
            serial_number: SerialNumber::from(vec![0x7f; 24]),
            revocation_time: date_time_ymd(2024, 1, 1),
            reason_code: None,
            invalidity_date: None,
        }],
        key_identifier_method: KeyIdMethod::Sha256,
    };
    let read = RevocationList::read(list.signed_by(&root.0).unwrap().der()).unwrap();
    assert_eq!(read.issuer, X509::read(&der(&root)).unwrap().subject);
    assert!(read.serials.contains(&vec![0x7f; 24]));
    assert_eq!(read.serials.len(), 1);
}

/// Go accepts them, and the TLS library does not: the log must say what is wrong.
#[test]
fn short_rsa_keys_are_detected() {
    let root = ca("root", None, |_| {});
    let parts = parts(&leaf(&root, |_| {}));
    for (bytes, expected) in [(128, Some(1024)), (255, Some(2040)), (256, None)] {
        let modulus = [&[0][..], &vec![0xff; bytes]].concat();
        let key = [forge::value(INTEGER, &modulus), forge::value(INTEGER, &[3])].concat();
        let key = [&[0][..], &forge::value(SEQUENCE, &key)].concat();
        // The OID of RSA, and NULL as its parameters.
        let algorithm = [&[6, 9, 42, 134, 72, 134, 247, 13, 1, 1, 1][..], &[5, 0]].concat();
        let info = [
            forge::value(SEQUENCE, &algorithm),
            forge::value(BIT_STRING, &key),
        ]
        .concat();
        let mut changed = parts.clone();
        changed[PUBLIC_KEY] = forge::value(SEQUENCE, &info);
        let changed = CertificateDer::from(forge::sign(&changed, &parts[ALGORITHM], root.0.key()));
        let read = X509::read(&changed).unwrap();
        assert_eq!(read.key.short_rsa_bits(), expected);
    }
}

#[test]
fn validity_times_parse_like_go() {
    let root = ca("root", None, |_| {});
    let parts = parts(&leaf(&root, |_| {}));
    let read = |tag: u8, time: &str| {
        let mut parts = parts.clone();
        let time = forge::value(tag, time.as_bytes());
        parts[VALIDITY] = forge::value(SEQUENCE, &[time.clone(), time].concat());
        let changed = CertificateDer::from(forge::sign(&parts, &parts[ALGORITHM], root.0.key()));
        let (from, until) = X509::read(&changed).ok()?.validity();
        assert_eq!(from, until);
        Some(from.as_secs())
    };

    let utc = 0x17;
    let generalized = 0x18;
    for (tag, time, expected) in [
        (utc, "240101000000Z", Some(1_704_067_200)),
        (utc, "2401010000Z", Some(1_704_067_200)),
        (utc, "240101010000+0100", Some(1_704_067_200)),
        (utc, "231231233000-0030", Some(1_704_067_200)),
        (utc, "491231235959Z", Some(2_524_607_999)),
        (utc, "500101000000Z", Some(0)),
        (generalized, "20240101000000Z", Some(1_704_067_200)),
        (generalized, "00010101000000Z", Some(0)),
        (generalized, "99991231235959Z", Some(253_402_300_799)),
        (utc, "240101000000+0000", None),
        (utc, "240101000000", None),
        (utc, "241301000000Z", None),
        (utc, "2401010000000Z", None),
        (generalized, "240101000000Z", None),
        (generalized, "20240101000000.5Z", None),
    ] {
        assert_eq!(read(tag, time), expected, "{time}");
    }
}

#[test]
fn ca_constraints_and_usages_are_enforced() {
    let reason = "parent certificate cannot sign this kind of certificate";
    let no_ca = ca("root", None, |params| params.is_ca = IsCa::ExplicitNoCa);
    assert_untrusted(reason, &[der(&no_ca)], &[leaf(&no_ca, |_| {})]);
    // As etcd creates them with --auto-tls: a CA whose key usage does not allow signing certificates.
    let crl_signer = ca("root", None, |params| {
        params.key_usages = vec![KeyUsagePurpose::CrlSign]
    });
    assert_untrusted(reason, &[der(&crl_signer)], &[leaf(&crl_signer, |_| {})]);
    let any_usage = ca("root", None, |params| params.key_usages.clear());
    assert_trusted(
        "a CA whose key is for all",
        &[der(&any_usage)],
        &[leaf(&any_usage, |_| {})],
    );

    let short = ca("root", None, |params| {
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    });
    assert_trusted(
        "a leaf below a short path",
        &[der(&short)],
        &[leaf(&short, |_| {})],
    );
    let intermediate = ca("between", Some(&short), |_| {});
    let sent = [leaf(&intermediate, |_| {}), der(&intermediate)];
    assert_untrusted("too many intermediates", &[der(&short)], &sent);

    let for_servers = ca("root", None, |params| {
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    });
    let [client, server] = verdicts(&[der(&for_servers)], &[leaf(&for_servers, |_| {})]);
    assert!(client.unwrap_err().contains("incompatible key usage"));
    assert_eq!(server, Ok(()));
    // Some clients send their CA too. It must not hide the reason.
    let sent = [leaf(&for_servers, |_| {}), der(&for_servers)];
    let [client, _] = verdicts(&[der(&for_servers)], &sent);
    assert!(client.unwrap_err().contains("incompatible key usage"));

    let critical = |params: &mut Params| params.custom_extensions = vec![unknown_extension(true)];
    let with_critical = ca("root", None, critical);
    let reason = "unhandled critical extension";
    assert_untrusted(
        reason,
        &[der(&with_critical)],
        &[leaf(&with_critical, |_| {})],
    );
    let root = ca("root", None, |_| {});
    assert_untrusted(reason, &[der(&root)], &[leaf(&root, critical)]);
}

#[test]
fn chains_are_built_from_sent_intermediates() {
    let root = ca("root", None, |_| {});
    let upper = ca("upper", Some(&root), |_| {});
    let lower = ca("lower", Some(&upper), |_| {});
    let certificate = leaf(&lower, |_| {});
    let [upper_der, lower_der] = [der(&upper), der(&lower)];
    let full_chain = [certificate.clone(), upper_der.clone(), lower_der.clone()];
    assert_trusted("in any order", &[der(&root)], &full_chain);
    assert_trusted(
        "to one in between that is trusted",
        std::slice::from_ref(&lower_der),
        std::slice::from_ref(&certificate),
    );
    let reason = "certificate signed by unknown authority";
    assert_untrusted(reason, &[der(&root)], &[certificate.clone(), lower_der]);

    // One with the name of a CA and another key.
    let impostor = ca("root", None, |_| {});
    assert_untrusted(
        "x509: ECDSA verification failure",
        &[der(&impostor)],
        &full_chain,
    );

    // CAs that signed each other form a cycle, which is detected quickly.
    let cross_signed = Ca::params("upper")
        .signed_by(upper.0.key(), &lower.0)
        .unwrap();
    let sent = [
        certificate,
        cross_signed.der().clone(),
        der(&lower),
        upper_der,
    ];
    assert_trusted("in a circle", &[der(&root)], &sent);
    assert_untrusted(reason, &[der(&ca("other", None, |_| {}))], &sent);

    // Too many CAs with one name exceed the limit on candidates.
    let same_name: Vec<_> = (0..101).map(|_| der(&ca("root", None, |_| {}))).collect();
    let reason = "signature check attempts limit reached";
    assert_untrusted(reason, &same_name, &[leaf(&root, |_| {})]);
}

#[test]
fn name_constraints_are_enforced() {
    let subtree = |name: &str| GeneralSubtree::DnsName(name.to_owned());
    let network = || GeneralSubtree::IpAddress(CidrSubnet::V4([10, 0, 0, 0], [255, 0, 0, 0]));
    let root = ca("root", None, |params| {
        params.name_constraints = Some(NameConstraints {
            permitted_subtrees: vec![subtree("localhost"), subtree("a.test"), network()],
            excluded_subtrees: vec![subtree("no.a.test")],
        });
    });

    let named = |names: &[&str]| {
        let names: Vec<String> = names.iter().map(|&name| name.to_owned()).collect();
        let names = CertificateParams::new(names).unwrap().subject_alt_names;
        leaf(&root, |params| params.subject_alt_names = names)
    };
    let trusted = [der(&root)];
    for good in [&["localhost"][..], &["localhost", "x.A.test", "10.1.2.3"]] {
        assert_trusted(&good.join(" "), &trusted, &[named(good)]);
    }

    for (bad, reason) in [
        (
            "b.test",
            "DNS name \"b.test\" is not permitted by any constraint",
        ),
        ("xa.test", "is not permitted"),
        ("no.a.test", "is excluded"),
        ("x.no.a.test", "is excluded"),
        ("*.a.test", "is excluded"),
        ("11.1.2.3", "IP address \"11.1.2.3\" is not permitted"),
        ("fd00::1", "is not permitted"),
    ] {
        assert_untrusted(reason, &trusted, &[named(&["localhost", bad])]);
    }
}

/// The TLS library also checks the keys of such certificates, in both TLS versions.
#[tokio::test]
async fn handshake_accepts_version_1_and_unusual_certificates() {
    let (folder, root, mut options) = mutual_tls();
    let sign = |file: &str, change: &dyn Fn(&mut Params), is_old: bool| {
        let mut params = Leaf::default().params();
        change(&mut params);
        let key = KeyPair::generate().unwrap();
        let mut encoded = params.signed_by(&key, &root.0).unwrap().der().to_vec();
        if is_old {
            encoded = version_1(&encoded, root.0.key());
        }
        let encoded = pem::encode(&pem::Pem::new("CERTIFICATE", encoded));
        write_pair(folder.path(), file, &encoded, &key)
    };
    let is_ca = |params: &mut Params| params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let long = |params: &mut Params| {
        params.serial_number = Some(SerialNumber::from_slice(&[0x55; 32]));
    };

    options.certificate = Some(sign("server", &is_ca, false));
    let acceptor = Acceptor::new(load(&options), false).naming_users(true);
    for (case, client_pair) in [
        ("version 1", sign("v1", &|_| {}, true)),
        ("a CA", sign("marked", &is_ca, false)),
        ("a long serial number", sign("long", &long, false)),
    ] {
        for version in [Version::Tls12, Version::Tls13] {
            let client = load(&Options {
                max_version: Some(version),
                min_version: version,
                ..client_options(&options, Some(client_pair.clone()))
            });
            let results = connect_to(&acceptor, &client).await;
            assert_eq!(results, (Ok(()), Ok(())), "{case} by {version:?}");
            let (client_end, server_end) = duplex(1 << 16);
            let serve = async {
                let stream = acceptor.accept(server_end, None).await.unwrap();
                acceptor.user_of(&stream)
            };
            let (user, _) = tokio::join!(serve, call(&client, client_end));
            assert_eq!(user.as_deref(), Some("member"), "{case}");
        }
    }

    // The in-memory checks that the operator uses accept it too.
    let certificate =
        fs::read_to_string(&options.certificate.as_ref().unwrap().certificate).unwrap();
    let key = fs::read_to_string(&options.certificate.unwrap().key).unwrap();
    assert_eq!(
        memory::check(&root.0.pem(), &certificate, &key, "localhost"),
        Ok(())
    );
}
