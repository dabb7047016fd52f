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

/// The indexes of fields in the list that `forge::parts` returns: the TBSCertificate, which is the signed part.
const VERSION_INDEX: usize = 0;
const SERIAL_INDEX: usize = 1;
const ALGORITHM_INDEX: usize = 2;
const VALIDITY_INDEX: usize = 4;
const PUBLIC_KEY_INDEX: usize = 6;
const EXTENSIONS_INDEX: usize = 7;

/// Tags in DER.
const INTEGER: u8 = 0x02;
const BIT_STRING: u8 = 0x03;
const OCTET_STRING: u8 = 0x04;
const SEQUENCE: u8 = 0x30;
const VERSION_TAG: u8 = 0xa0;
const EXTENSIONS_TAG: u8 = 0xa3;

/// A CA whose default parameters `change` adjusts. It is signed by `issuer`, or else by itself.
fn create_ca(name: &str, issuer: Option<&Ca>, change: impl FnOnce(&mut Params)) -> Ca {
    let mut params = Ca::params(name);
    change(&mut params);
    let key = KeyPair::generate().unwrap();
    let signer = match issuer {
        Some(issuer) => CertifiedIssuer::signed_by(params, key, &issuer.signer).unwrap(),
        None => CertifiedIssuer::self_signed(params, key).unwrap(),
    };
    Ca { signer }
}

fn root_ca(name: &str) -> Ca {
    root_ca_with(name, |_| {})
}

fn root_ca_with(name: &str, change: impl FnOnce(&mut Params)) -> Ca {
    create_ca(name, None, change)
}

fn intermediate_ca(name: &str, issuer: &Ca) -> Ca {
    create_ca(name, Some(issuer), |_| {})
}

fn leaf_signed_by(ca: &Ca) -> CertificateDer<'static> {
    leaf_with(ca, |_| {})
}

/// A leaf for "localhost" that `ca` has signed, with default parameters that `change` adjusts.
fn leaf_with(ca: &Ca, change: impl FnOnce(&mut Params)) -> CertificateDer<'static> {
    let mut params = LeafSpec::default().params();
    change(&mut params);
    let key = KeyPair::generate().unwrap();
    params.signed_by(&key, &ca.signer).unwrap().der().clone()
}

fn ca_der(ca: &Ca) -> CertificateDer<'static> {
    ca.signer.as_ref().der().clone()
}

/// Verifies the chain `presented`, which begins with its leaf: first as a client's certificate, and then as a server's.
fn verify_as_client_and_server(
    trusted: &[CertificateDer<'static>],
    presented: &[CertificateDer<'static>],
) -> [Result<(), String>; 2] {
    let trusted = trusted
        .iter()
        .map(|certificate| X509::read(certificate).unwrap());
    let unused_digest = [0; 32];
    let anchors = Arc::new(Anchors::new(trusted, unused_digest));
    let algorithms = suites::provider(&Options::default())
        .unwrap()
        .signature_verification_algorithms;
    let client_verifier = ClientVerifier {
        is_optional: false,
        anchors: Arc::clone(&anchors),
        revoked: None,
        allowed: Allowed::All,
        algorithms,
    };
    let server_verifier = ServerVerifier {
        anchors: Some(anchors),
        expected_name: ExpectedName::Host,
        revoked: None,
        allowed: Allowed::All,
        algorithms,
    };
    let host = ServerName::try_from("localhost").unwrap();
    let now = UnixTime::now();
    [
        client_verifier.verify(&presented[0], &presented[1..], now),
        server_verifier.verify(&presented[0], &presented[1..], &host, now),
    ]
    .map(|verdict| verdict.map_err(|refused| refused.to_string()))
}

/// The chain `presented` must be trusted, both as a client's and as a server's.
fn assert_trusted(
    case: &str,
    trusted: &[CertificateDer<'static>],
    presented: &[CertificateDer<'static>],
) {
    assert_eq!(
        verify_as_client_and_server(trusted, presented),
        [Ok(()), Ok(())],
        "{case}"
    );
}

/// The chain `presented` must be rejected with this reason, both as a client's and as a server's.
fn assert_rejected_with_error(
    reason: &str,
    trusted: &[CertificateDer<'static>],
    presented: &[CertificateDer<'static>],
) {
    for verdict in verify_as_client_and_server(trusted, presented) {
        let refused = verdict.expect_err(reason);
        assert!(refused.contains(reason), "{reason}: {refused}");
    }
}

/// An extension with a private OID that no verifier knows. Its content is a DER NULL.
fn unknown_extension(is_critical: bool) -> CustomExtension {
    let mut extension = CustomExtension::from_oid_content(&[1, 3, 6, 1, 4, 1, 99], vec![5, 0]);
    extension.set_criticality(is_critical);
    extension
}

#[test]
fn bundle_cas_are_trusted_only_while_valid() {
    let expire_in_2021 = |params: &mut Params| params.not_after = date_time_ymd(2021, 1, 1);
    let valid_from_2100 = |params: &mut Params| params.not_before = date_time_ymd(2100, 1, 1);
    let valid_ca = root_ca("new");
    let expired = root_ca_with("old", expire_in_2021);
    let not_yet_valid = root_ca_with("next", valid_from_2100);
    let bundle = [&expired, &valid_ca, &not_yet_valid].map(ca_der);
    assert_trusted("the CA of today", &bundle, &[leaf_signed_by(&valid_ca)]);
    assert_rejected_with_error(
        "has expired or is not yet valid: current time",
        &bundle,
        &[leaf_signed_by(&expired)],
    );
    assert_rejected_with_error(
        "is before 2100-01-01T00:00:00Z",
        &bundle,
        &[leaf_signed_by(&not_yet_valid)],
    );

    // If the bundle has both the expired CA and its renewal with the same name and key, the renewal is enough.
    let mut params = Ca::params("old");
    params.not_after = date_time_ymd(2100, 1, 1);
    let renewed = params
        .self_signed(expired.signer.key())
        .unwrap()
        .der()
        .clone();
    assert_trusted(
        "a renewed CA",
        &[ca_der(&expired), renewed],
        &[leaf_signed_by(&expired)],
    );

    // An expired intermediate is rejected too, and so is an expired leaf that is itself in the bundle.
    let intermediate = create_ca("between", Some(&valid_ca), expire_in_2021);
    let presented = [leaf_signed_by(&intermediate), ca_der(&intermediate)];
    assert_rejected_with_error("has expired", &[ca_der(&valid_ca)], &presented);
    let expired_leaf = leaf_with(&valid_ca, expire_in_2021);
    assert_rejected_with_error(
        "has expired",
        std::slice::from_ref(&expired_leaf),
        std::slice::from_ref(&expired_leaf),
    );
}

#[test]
fn version_1_and_unusual_certificates_are_parsed() {
    let root = root_ca("root");
    let unusual_leaf = leaf_with(&root, |params| {
        // A serial number beyond the RFC's 20 octets, a leaf that is a CA, anyExtendedKeyUsage, and an unknown
        // extension that is not critical.
        params.serial_number = Some(SerialNumber::from_slice(&[0x7f; 24]));
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::Any];
        let is_critical = false;
        params.custom_extensions = vec![unknown_extension(is_critical)];
    });
    let parsed = X509::read(&unusual_leaf).unwrap();
    assert_eq!(parsed.serial(), [0x7f; 24]);
    assert_eq!(parsed.common_name().as_deref(), Some("member"));
    assert_trusted("an unusual leaf", &[ca_der(&root)], &[unusual_leaf]);

    // Version 1 has no SANs, so it works only for clients.
    let v1_leaf = version_1(&leaf_signed_by(&root), root.signer.key());
    let [as_client, as_server] = verify_as_client_and_server(&[ca_der(&root)], &[v1_leaf.into()]);
    assert_eq!(as_client, Ok(()));
    assert!(as_server.unwrap_err().contains("not valid for any names"));

    // A trusted root may be of version 1, but an intermediate from the peer may not.
    let v1_root = version_1(&ca_der(&root), root.signer.key());
    assert_trusted(
        "a CA of version 1",
        &[v1_root.into()],
        &[leaf_signed_by(&root)],
    );
    let intermediate = intermediate_ca("between", &root);
    let v1_intermediate = version_1(&ca_der(&intermediate), root.signer.key());
    let reason = "is not authorized to sign other certificates";
    assert_rejected_with_error(
        reason,
        &[ca_der(&root)],
        &[leaf_signed_by(&intermediate), v1_intermediate.into()],
    );
}

#[test]
fn malformed_certificates_get_go_errors() {
    let root = root_ca("root");
    let good = leaf_signed_by(&root);
    let parts = parts(&good);
    // Replaces one signed part of the certificate, signs it again, and parses the result.
    let replace_part = |index: usize, new_der: &[u8]| {
        let mut changed = parts.clone();
        changed[index] = new_der.to_vec();
        let changed = CertificateDer::from(forge::sign(
            &changed,
            &parts[ALGORITHM_INDEX],
            root.signer.key(),
        ));
        X509::read(&changed)
            .map(|_| ())
            .map_err(|error| error.to_string())
    };
    assert_eq!(replace_part(SERIAL_INDEX, &[INTEGER, 1, 7]), Ok(()));

    // (part to replace, its new DER as tag, length and content, expected error)
    for (index, new_der, reason) in [
        (
            VERSION_INDEX,
            // The encoded 3 means version 4, which does not exist.
            &[VERSION_TAG, 3, INTEGER, 1, 3][..],
            "x509: invalid version",
        ),
        // An integer with its high bit set is negative, and a leading zero before 7 is redundant.
        (
            SERIAL_INDEX,
            &[INTEGER, 1, 0x87],
            "x509: negative serial number",
        ),
        (
            SERIAL_INDEX,
            &[INTEGER, 2, 0, 7],
            "x509: malformed serial number",
        ),
        (
            ALGORITHM_INDEX,
            &[SEQUENCE, 0],
            "x509: inner and outer signature algorithm identifiers don't match",
        ),
        (
            VALIDITY_INDEX,
            &[SEQUENCE, 0],
            "x509: unsupported time format",
        ),
        (
            EXTENSIONS_INDEX,
            &[EXTENSIONS_TAG, 2, OCTET_STRING, 0],
            "x509: malformed extensions",
        ),
    ] {
        assert_eq!(replace_part(index, new_der).unwrap_err(), reason);
    }

    let trailing = CertificateDer::from([good.as_ref(), &[0]].concat());
    assert_eq!(
        X509::read(&trailing).unwrap_err().to_string(),
        "x509: trailing data"
    );
}

#[test]
fn crl_accepts_long_serial_numbers() {
    let root = root_ca("root");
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
    let parsed_list = RevocationList::read(list.signed_by(&root.signer).unwrap().der()).unwrap();
    assert_eq!(
        parsed_list.issuer,
        X509::read(&ca_der(&root)).unwrap().subject
    );
    assert!(parsed_list.serials.contains(&vec![0x7f; 24]));
    assert_eq!(parsed_list.serials.len(), 1);
}

/// Go accepts RSA keys below 2048 bits and the TLS library does not, so they must be detected for a clear log message.
#[test]
fn short_rsa_keys_are_detected() {
    let root = root_ca("root");
    let parts = parts(&leaf_signed_by(&root));
    // (length of the modulus in bytes, the key size that is reported as too short)
    for (modulus_bytes, expected) in [(128, Some(1024)), (255, Some(2040)), (256, None)] {
        // The leading zero keeps the modulus positive. The exponent is 3.
        let modulus = [&[0][..], &vec![0xff; modulus_bytes]].concat();
        let integers = [forge::value(INTEGER, &modulus), forge::value(INTEGER, &[3])].concat();
        // A bit string begins with its number of unused bits.
        let key = [&[0][..], &forge::value(SEQUENCE, &integers)].concat();
        // The OID of RSA, and NULL as its parameters.
        let algorithm = [&[6, 9, 42, 134, 72, 134, 247, 13, 1, 1, 1][..], &[5, 0]].concat();
        let public_key_info = [
            forge::value(SEQUENCE, &algorithm),
            forge::value(BIT_STRING, &key),
        ]
        .concat();
        let mut changed = parts.clone();
        changed[PUBLIC_KEY_INDEX] = forge::value(SEQUENCE, &public_key_info);
        let changed = CertificateDer::from(forge::sign(
            &changed,
            &parts[ALGORITHM_INDEX],
            root.signer.key(),
        ));
        let parsed = X509::read(&changed).unwrap();
        assert_eq!(parsed.key.short_rsa_bits(), expected);
    }
}

#[test]
fn validity_times_parse_like_go() {
    let root = root_ca("root");
    let parts = parts(&leaf_signed_by(&root));
    let parse_unix_time = |tag: u8, time: &str| {
        let mut parts = parts.clone();
        let time = forge::value(tag, time.as_bytes());
        parts[VALIDITY_INDEX] = forge::value(SEQUENCE, &[time.clone(), time].concat());
        let changed = CertificateDer::from(forge::sign(
            &parts,
            &parts[ALGORITHM_INDEX],
            root.signer.key(),
        ));
        let (from, until) = X509::read(&changed).ok()?.validity();
        assert_eq!(from, until);
        Some(from.as_secs())
    };

    // The DER tags of UTCTime and GeneralizedTime.
    let utc = 0x17;
    let generalized = 0x18;
    // (tag, text, expected Unix time or `None` if invalid). 1_704_067_200 is 2024-01-01, and times before 1970 give 0.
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
        // Go requires `Z` for a zero offset.
        (utc, "240101000000+0000", None),
        (utc, "240101000000", None),
        (utc, "241301000000Z", None),
        (utc, "2401010000000Z", None),
        (generalized, "240101000000Z", None),
        (generalized, "20240101000000.5Z", None),
    ] {
        assert_eq!(parse_unix_time(tag, time), expected, "{time}");
    }
}

#[test]
fn ca_constraints_and_usages_are_enforced() {
    let reason = "parent certificate cannot sign this kind of certificate";
    let non_ca_root = root_ca_with("root", |params| params.is_ca = IsCa::ExplicitNoCa);
    assert_rejected_with_error(
        reason,
        &[ca_der(&non_ca_root)],
        &[leaf_signed_by(&non_ca_root)],
    );
    // As etcd creates them with --auto-tls: a CA whose key usage does not allow signing certificates.
    let crl_signer = root_ca_with("root", |params| {
        params.key_usages = vec![KeyUsagePurpose::CrlSign]
    });
    assert_rejected_with_error(
        reason,
        &[ca_der(&crl_signer)],
        &[leaf_signed_by(&crl_signer)],
    );
    let any_usage = root_ca_with("root", |params| params.key_usages.clear());
    assert_trusted(
        "a CA without key usage restrictions",
        &[ca_der(&any_usage)],
        &[leaf_signed_by(&any_usage)],
    );

    // A root with the path length 0 may sign leaves, but no intermediate CA.
    let no_intermediates_ca = root_ca_with("root", |params| {
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    });
    assert_trusted(
        "a leaf signed directly by a root with path length 0",
        &[ca_der(&no_intermediates_ca)],
        &[leaf_signed_by(&no_intermediates_ca)],
    );
    let intermediate = intermediate_ca("between", &no_intermediates_ca);
    let presented = [leaf_signed_by(&intermediate), ca_der(&intermediate)];
    assert_rejected_with_error(
        "too many intermediates",
        &[ca_der(&no_intermediates_ca)],
        &presented,
    );

    // A CA whose extended key usage is only for servers cannot vouch for clients.
    let for_servers = root_ca_with("root", |params| {
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    });
    let [as_client, as_server] =
        verify_as_client_and_server(&[ca_der(&for_servers)], &[leaf_signed_by(&for_servers)]);
    assert!(as_client.unwrap_err().contains("incompatible key usage"));
    assert_eq!(as_server, Ok(()));
    // Some clients send their CA too. The error must still name the key usage.
    let presented = [leaf_signed_by(&for_servers), ca_der(&for_servers)];
    let [as_client, _] = verify_as_client_and_server(&[ca_der(&for_servers)], &presented);
    assert!(as_client.unwrap_err().contains("incompatible key usage"));

    // An unknown critical extension is rejected, both in a CA and in a leaf.
    let is_critical = true;
    let add_critical =
        |params: &mut Params| params.custom_extensions = vec![unknown_extension(is_critical)];
    let with_critical = root_ca_with("root", add_critical);
    let reason = "unhandled critical extension";
    assert_rejected_with_error(
        reason,
        &[ca_der(&with_critical)],
        &[leaf_signed_by(&with_critical)],
    );
    let root = root_ca("root");
    assert_rejected_with_error(reason, &[ca_der(&root)], &[leaf_with(&root, add_critical)]);
}

#[test]
fn chains_are_built_from_sent_intermediates() {
    let root = root_ca("root");
    let upper = intermediate_ca("upper", &root);
    let lower = intermediate_ca("lower", &upper);
    let certificate = leaf_signed_by(&lower);
    let [upper_der, lower_der] = [ca_der(&upper), ca_der(&lower)];
    let full_chain = [certificate.clone(), upper_der.clone(), lower_der.clone()];
    assert_trusted("intermediates in any order", &[ca_der(&root)], &full_chain);
    assert_trusted(
        "a leaf whose issuer is a trusted intermediate",
        std::slice::from_ref(&lower_der),
        std::slice::from_ref(&certificate),
    );

    // Without the upper intermediate, the chain does not reach the root.
    let reason = "certificate signed by unknown authority";
    assert_rejected_with_error(reason, &[ca_der(&root)], &[certificate.clone(), lower_der]);

    // A trusted CA with the root's name but another key fails the signature check.
    let impostor = root_ca("root");
    assert_rejected_with_error(
        "x509: ECDSA verification failure",
        &[ca_der(&impostor)],
        &full_chain,
    );

    // CAs that signed each other form a cycle, which is detected quickly.
    let cross_signed = Ca::params("upper")
        .signed_by(upper.signer.key(), &lower.signer)
        .unwrap();
    let presented = [
        certificate,
        cross_signed.der().clone(),
        ca_der(&lower),
        upper_der,
    ];
    assert_trusted("cross-signed intermediates", &[ca_der(&root)], &presented);
    assert_rejected_with_error(reason, &[ca_der(&root_ca("other"))], &presented);

    // 101 CAs with the issuer's name exceed the limit of 100 candidates.
    let same_name: Vec<_> = (0..101).map(|_| ca_der(&root_ca("root"))).collect();
    let reason = "signature check attempts limit reached";
    assert_rejected_with_error(reason, &same_name, &[leaf_signed_by(&root)]);
}

#[test]
fn name_constraints_are_enforced() {
    let subtree = |name: &str| GeneralSubtree::DnsName(name.to_owned());
    let network = || GeneralSubtree::IpAddress(CidrSubnet::V4([10, 0, 0, 0], [255, 0, 0, 0]));
    let root = root_ca_with("root", |params| {
        params.name_constraints = Some(NameConstraints {
            permitted_subtrees: vec![subtree("localhost"), subtree("a.test"), network()],
            excluded_subtrees: vec![subtree("no.a.test")],
        });
    });

    let leaf_with_sans = |names: &[&str]| {
        let names: Vec<String> = names.iter().map(|&name| name.to_owned()).collect();
        let names = CertificateParams::new(names).unwrap().subject_alt_names;
        leaf_with(&root, |params| params.subject_alt_names = names)
    };
    let trusted = [ca_der(&root)];
    for permitted_names in [&["localhost"][..], &["localhost", "x.A.test", "10.1.2.3"]] {
        assert_trusted(
            &permitted_names.join(" "),
            &trusted,
            &[leaf_with_sans(permitted_names)],
        );
    }

    // (a SAN that the constraints forbid, expected error)
    for (forbidden_name, reason) in [
        (
            "b.test",
            "DNS name \"b.test\" is not permitted by any constraint",
        ),
        ("xa.test", "is not permitted"),
        ("no.a.test", "is excluded"),
        ("x.no.a.test", "is excluded"),
        // The wildcard would also match the excluded `no.a.test`.
        ("*.a.test", "is excluded"),
        ("11.1.2.3", "IP address \"11.1.2.3\" is not permitted"),
        ("fd00::1", "is not permitted"),
    ] {
        assert_rejected_with_error(
            reason,
            &trusted,
            &[leaf_with_sans(&["localhost", forbidden_name])],
        );
    }
}

/// Besides the chain, a handshake verifies a signature with the leaf's key. That must also work for version 1 leaves,
/// leaves marked as CAs and long serial numbers, in both TLS versions.
#[tokio::test]
async fn handshake_accepts_version_1_and_unusual_certificates() {
    let (folder, root, mut options) = set_up_mutual_tls();
    let sign = |file: &str, change: &dyn Fn(&mut Params), is_version_1: bool| {
        let mut params = LeafSpec::default().params();
        change(&mut params);
        let key = KeyPair::generate().unwrap();
        let mut encoded = params.signed_by(&key, &root.signer).unwrap().der().to_vec();
        if is_version_1 {
            encoded = version_1(&encoded, root.signer.key());
        }
        let encoded = pem::encode(&pem::Pem::new("CERTIFICATE", encoded));
        write_pair(folder.path(), file, &encoded, &key)
    };
    let mark_as_ca = |params: &mut Params| params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let set_long_serial = |params: &mut Params| {
        params.serial_number = Some(SerialNumber::from_slice(&[0x55; 32]));
    };

    let (as_version_1, as_version_3) = (true, false);
    options.certificate = Some(sign("server", &mark_as_ca, as_version_3));
    let acceptor =
        Acceptor::new(load_tls(&options), SKIP_ADDRESS_CHECK).with_common_name_auth(true);
    for (case, client_pair) in [
        ("version 1", sign("v1", &|_| {}, as_version_1)),
        ("a CA", sign("marked", &mark_as_ca, as_version_3)),
        (
            "a long serial number",
            sign("long", &set_long_serial, as_version_3),
        ),
    ] {
        for version in [Version::Tls12, Version::Tls13] {
            let client = load_tls(&Options {
                max_version: Some(version),
                min_version: version,
                ..client_options(&options, Some(client_pair.clone()))
            });
            let results = connect_to_acceptor(&acceptor, &client).await;
            assert_eq!(results, (Ok(()), Ok(())), "{case} by {version:?}");

            // The common name, "member" in every test leaf, must be available as the user.
            let (client_end, server_end) = duplex(1 << 16);
            let serve = async {
                let stream = acceptor.accept(server_end, None).await.unwrap();
                acceptor.user_of(&stream)
            };
            let (user, _) = tokio::join!(serve, run_client(&client, client_end));
            assert_eq!(user.as_deref(), Some("member"), "{case}");
        }
    }

    // The in-memory check that the operator uses also accepts the server's certificate, which is marked as a CA.
    let certificate =
        fs::read_to_string(&options.certificate.as_ref().unwrap().certificate).unwrap();
    let key = fs::read_to_string(&options.certificate.unwrap().key).unwrap();
    assert_eq!(
        memory::check(&root.signer.pem(), &certificate, &key, "localhost"),
        Ok(())
    );
}
