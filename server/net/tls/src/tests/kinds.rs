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
    trust::{Clients, Servers},
};

type Params = CertificateParams;

/// A CA, signed by another one or by itself.
fn ca(name: &str, above: Option<&Ca>, change: impl FnOnce(&mut Params)) -> Ca {
    let mut params = Ca::params(name);
    change(&mut params);
    let key = KeyPair::generate().unwrap();
    Ca(match above {
        Some(above) => CertifiedIssuer::signed_by(params, key, &above.0).unwrap(),
        None => CertifiedIssuer::self_signed(params, key).unwrap(),
    })
}

fn leaf(ca: &Ca, change: impl FnOnce(&mut Params)) -> CertificateDer<'static> {
    let mut params = Leaf::default().params();
    change(&mut params);
    let key = KeyPair::generate().unwrap();
    params.signed_by(&key, &ca.0).unwrap().der().clone()
}

fn of(ca: &Ca) -> CertificateDer<'static> {
    ca.0.as_ref().der().clone()
}

/// The verdicts of both ends on a chain that begins with the leaf.
fn verdicts(
    trusted: &[CertificateDer<'static>],
    sent: &[CertificateDer<'static>],
) -> [Result<(), String>; 2] {
    let trusted = trusted.iter().map(|one| X509::read(one).unwrap());
    let anchors = Arc::new(Anchors::new(trusted, [0; 32]));
    let algorithms = suites::provider(&Options::default()).unwrap();
    let algorithms = algorithms.signature_verification_algorithms;
    let clients = Clients {
        anchors: Arc::clone(&anchors),
        revoked: None,
        allowed: Allowed::All,
        algorithms,
    };
    let servers = Servers {
        anchors: Some(anchors),
        called: ExpectedName::Host,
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
fn taken(what: &str, trusted: &[CertificateDer<'static>], sent: &[CertificateDer<'static>]) {
    assert_eq!(verdicts(trusted, sent), [Ok(()), Ok(())], "{what}");
}

/// Both ends must reject it with this reason.
fn not_taken(why: &str, trusted: &[CertificateDer<'static>], sent: &[CertificateDer<'static>]) {
    for verdict in verdicts(trusted, sent) {
        let refused = verdict.expect_err(why);
        assert!(refused.contains(why), "{why}: {refused}");
    }
}

fn unknown_extension(is_critical: bool) -> CustomExtension {
    let mut extension = CustomExtension::from_oid_content(&[1, 3, 6, 1, 4, 1, 99], vec![5, 0]);
    extension.set_criticality(is_critical);
    extension
}

#[test]
fn cas_of_a_bundle_count_while_they_are_valid() {
    let past = |params: &mut Params| params.not_after = date_time_ymd(2021, 1, 1);
    let future = |params: &mut Params| params.not_before = date_time_ymd(2100, 1, 1);
    let good = ca("new", None, |_| {});
    let (expired, early) = (ca("old", None, past), ca("next", None, future));
    let bundle = [&expired, &good, &early].map(of);
    taken("the CA of today", &bundle, &[leaf(&good, |_| {})]);
    not_taken(
        "has expired or is not yet valid: current time",
        &bundle,
        &[leaf(&expired, |_| {})],
    );
    not_taken(
        "is before 2100-01-01T00:00:00Z",
        &bundle,
        &[leaf(&early, |_| {})],
    );
    // A CA that was renewed with its name and key: one of the two is enough.
    let mut params = Ca::params("old");
    params.not_after = date_time_ymd(2100, 1, 1);
    let renewed = params.self_signed(expired.0.key()).unwrap().der().clone();
    taken(
        "a renewed CA",
        &[of(&expired), renewed],
        &[leaf(&expired, |_| {})],
    );
    // An expired intermediate is rejected too, and so is an expired leaf that is itself in the bundle.
    let between = ca("between", Some(&good), past);
    let sent = [leaf(&between, |_| {}), of(&between)];
    not_taken("has expired", &[of(&good)], &sent);
    let own = leaf(&good, past);
    not_taken(
        "has expired",
        std::slice::from_ref(&own),
        std::slice::from_ref(&own),
    );
}

#[test]
fn old_and_odd_certificates_are_read() {
    let root = ca("root", None, |_| {});
    let odd = leaf(&root, |params| {
        // A serial number of 24 octets, a leaf that is a CA, any key usage, and an unknown extension that is not
        // critical.
        params.serial_number = Some(SerialNumber::from_slice(&[0x7f; 24]));
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::Any];
        params.custom_extensions = vec![unknown_extension(false)];
    });
    let read = X509::read(&odd).unwrap();
    assert_eq!(read.serial(), [0x7f; 24]);
    assert_eq!(read.common_name().as_deref(), Some("member"));
    taken("an odd one", &[of(&root)], &[odd]);
    // Version 1 has no SANs, so it works only for clients.
    let old = version_1(&leaf(&root, |_| {}), root.0.key());
    let [client, server] = verdicts(&[of(&root)], &[old.into()]);
    assert_eq!(client, Ok(()));
    assert!(server.unwrap_err().contains("not valid for any names"));
    // A trusted root may be of version 1, but an intermediate from the peer may not.
    let own = version_1(&of(&root), root.0.key());
    taken("a CA of version 1", &[own.into()], &[leaf(&root, |_| {})]);
    let between = ca("between", Some(&root), |_| {});
    let old = version_1(&of(&between), root.0.key());
    let why = "is not authorized to sign other certificates";
    not_taken(why, &[of(&root)], &[leaf(&between, |_| {}), old.into()]);
}

#[test]
fn what_go_cannot_read_is_refused() {
    let root = ca("root", None, |_| {});
    let good = leaf(&root, |_| {});
    let parts = parts(&good);
    let change = |at: usize, new: &[u8]| {
        let mut changed = parts.clone();
        changed[at] = new.to_vec();
        let changed = CertificateDer::from(forge::sign(&changed, &parts[2], root.0.key()));
        X509::read(&changed)
            .map(|_| ())
            .map_err(|error| error.to_string())
    };
    assert_eq!(change(1, &[2, 1, 7]), Ok(()));
    for (at, new, why) in [
        (0, &[0xa0, 3, 2, 1, 3][..], "x509: invalid version"),
        (1, &[2, 1, 0x87], "x509: negative serial number"),
        (1, &[2, 2, 0, 7], "x509: malformed serial number"),
        (
            2,
            &[0x30, 0],
            "x509: inner and outer signature algorithm identifiers don't match",
        ),
        (4, &[0x30, 0], "x509: unsupported time format"),
        (7, &[0xa3, 2, 4, 0], "x509: malformed extensions"),
    ] {
        assert_eq!(change(at, new).unwrap_err(), why);
    }
    let trailing = CertificateDer::from([good.as_ref(), &[0]].concat());
    assert_eq!(
        X509::read(&trailing).unwrap_err().to_string(),
        "x509: trailing data"
    );
}

#[test]
fn revocation_lists_have_long_numbers() {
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
    assert_eq!(read.issuer, X509::read(&of(&root)).unwrap().subject);
    assert!(read.serials.contains(&vec![0x7f; 24]));
    assert_eq!(read.serials.len(), 1);
}

/// Go accepts them, and the TLS library does not: the log must say what is wrong.
#[test]
fn short_rsa_keys_are_known() {
    let root = ca("root", None, |_| {});
    let parts = parts(&leaf(&root, |_| {}));
    for (bytes, expected) in [(128, Some(1024)), (255, Some(2040)), (256, None)] {
        let modulus = [&[0][..], &vec![0xff; bytes]].concat();
        let key = [forge::value(2, &modulus), forge::value(2, &[3])].concat();
        let key = [&[0][..], &forge::value(0x30, &key)].concat();
        let algorithm = [&[6, 9, 42, 134, 72, 134, 247, 13, 1, 1, 1][..], &[5, 0]].concat();
        let info = [forge::value(0x30, &algorithm), forge::value(3, &key)].concat();
        let mut changed = parts.clone();
        changed[6] = forge::value(0x30, &info);
        let changed = CertificateDer::from(forge::sign(&changed, &parts[2], root.0.key()));
        let read = X509::read(&changed).unwrap();
        assert_eq!(read.key.short_rsa(), expected);
    }
}

#[test]
fn times_are_read_in_all_forms() {
    let root = ca("root", None, |_| {});
    let parts = parts(&leaf(&root, |_| {}));
    let read = |tag: u8, time: &str| {
        let mut parts = parts.clone();
        let time = forge::value(tag, time.as_bytes());
        parts[4] = forge::value(0x30, &[time.clone(), time].concat());
        let changed = CertificateDer::from(forge::sign(&parts, &parts[2], root.0.key()));
        let (from, until) = X509::read(&changed).ok()?.validity();
        assert_eq!(from, until);
        Some(from.as_secs())
    };
    let (utc, general) = (0x17, 0x18);
    for (tag, time, expected) in [
        (utc, "240101000000Z", Some(1_704_067_200)),
        (utc, "2401010000Z", Some(1_704_067_200)),
        (utc, "240101010000+0100", Some(1_704_067_200)),
        (utc, "231231233000-0030", Some(1_704_067_200)),
        (utc, "491231235959Z", Some(2_524_607_999)),
        (utc, "500101000000Z", Some(0)),
        (general, "20240101000000Z", Some(1_704_067_200)),
        (general, "00010101000000Z", Some(0)),
        (general, "99991231235959Z", Some(253_402_300_799)),
        (utc, "240101000000+0000", None),
        (utc, "240101000000", None),
        (utc, "241301000000Z", None),
        (utc, "2401010000000Z", None),
        (general, "240101000000Z", None),
        (general, "20240101000000.5Z", None),
    ] {
        assert_eq!(read(tag, time), expected, "{time}");
    }
}

#[test]
fn cas_sign_what_they_may() {
    let why = "parent certificate cannot sign this kind of certificate";
    let no_ca = ca("root", None, |params| params.is_ca = IsCa::ExplicitNoCa);
    not_taken(why, &[of(&no_ca)], &[leaf(&no_ca, |_| {})]);
    // As etcd creates them with --auto-tls: a CA whose key usage does not allow signing certificates.
    let only_lists = ca("root", None, |params| {
        params.key_usages = vec![KeyUsagePurpose::CrlSign]
    });
    not_taken(why, &[of(&only_lists)], &[leaf(&only_lists, |_| {})]);
    let any_usage = ca("root", None, |params| params.key_usages.clear());
    taken(
        "a CA whose key is for all",
        &[of(&any_usage)],
        &[leaf(&any_usage, |_| {})],
    );

    let short = ca("root", None, |params| {
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    });
    taken(
        "a leaf below a short path",
        &[of(&short)],
        &[leaf(&short, |_| {})],
    );
    let between = ca("between", Some(&short), |_| {});
    let sent = [leaf(&between, |_| {}), of(&between)];
    not_taken("too many intermediates", &[of(&short)], &sent);

    let for_servers = ca("root", None, |params| {
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    });
    let [client, server] = verdicts(&[of(&for_servers)], &[leaf(&for_servers, |_| {})]);
    assert!(client.unwrap_err().contains("incompatible key usage"));
    assert_eq!(server, Ok(()));
    // Some clients send their CA too. It must not hide the reason.
    let sent = [leaf(&for_servers, |_| {}), of(&for_servers)];
    let [client, _] = verdicts(&[of(&for_servers)], &sent);
    assert!(client.unwrap_err().contains("incompatible key usage"));

    let critical = |params: &mut Params| params.custom_extensions = vec![unknown_extension(true)];
    let strange = ca("root", None, critical);
    let why = "unhandled critical extension";
    not_taken(why, &[of(&strange)], &[leaf(&strange, |_| {})]);
    let root = ca("root", None, |_| {});
    not_taken(why, &[of(&root)], &[leaf(&root, critical)]);
}

#[test]
fn chains_go_through_those_that_were_sent() {
    let root = ca("root", None, |_| {});
    let upper = ca("upper", Some(&root), |_| {});
    let lower = ca("lower", Some(&upper), |_| {});
    let own = leaf(&lower, |_| {});
    let [upper_one, lower_one] = [of(&upper), of(&lower)];
    let whole = [own.clone(), upper_one.clone(), lower_one.clone()];
    taken("in any order", &[of(&root)], &whole);
    taken(
        "to one in between that is trusted",
        std::slice::from_ref(&lower_one),
        std::slice::from_ref(&own),
    );
    let why = "certificate signed by unknown authority";
    not_taken(why, &[of(&root)], &[own.clone(), lower_one]);
    // One with the name of a CA and another key.
    let false_root = ca("root", None, |_| {});
    not_taken(
        "x509: ECDSA verification failure",
        &[of(&false_root)],
        &whole,
    );
    // CAs that signed each other form a cycle, which is detected quickly.
    let circle = Ca::params("upper")
        .signed_by(upper.0.key(), &lower.0)
        .unwrap();
    let sent = [own, circle.der().clone(), of(&lower), upper_one];
    taken("in a circle", &[of(&root)], &sent);
    not_taken(why, &[of(&ca("other", None, |_| {}))], &sent);
    // Too many CAs with one name exceed the limit on candidates.
    let same: Vec<_> = (0..101).map(|_| of(&ca("root", None, |_| {}))).collect();
    let why = "signature check attempts limit reached";
    not_taken(why, &same, &[leaf(&root, |_| {})]);
}

#[test]
fn cas_sign_for_the_names_they_may() {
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
    let trusted = [of(&root)];
    for good in [&["localhost"][..], &["localhost", "x.A.test", "10.1.2.3"]] {
        taken(&good.join(" "), &trusted, &[named(good)]);
    }
    for (bad, why) in [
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
        not_taken(why, &trusted, &[named(&["localhost", bad])]);
    }
}

/// The TLS library also checks the keys of such certificates, in both TLS versions.
#[tokio::test]
async fn handshakes_are_made_with_old_and_odd_certificates() {
    let (folder, root, mut options) = mutual();
    let sign = |file: &str, change: &dyn Fn(&mut Params), is_old: bool| {
        let mut params = Leaf::default().params();
        change(&mut params);
        let key = KeyPair::generate().unwrap();
        let mut made = params.signed_by(&key, &root.0).unwrap().der().to_vec();
        if is_old {
            made = version_1(&made, root.0.key());
        }
        let made = pem::encode(&pem::Pem::new("CERTIFICATE", made));
        write_pair(folder.path(), file, &made, &key)
    };
    let is_ca = |params: &mut Params| params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let long = |params: &mut Params| {
        params.serial_number = Some(SerialNumber::from_slice(&[0x55; 32]));
    };
    options.certificate = Some(sign("server", &is_ca, false));
    let acceptor = Acceptor::new(load(&options), false).naming_users(true);
    for (what, shown) in [
        ("version 1", sign("v1", &|_| {}, true)),
        ("a CA", sign("marked", &is_ca, false)),
        ("a long serial number", sign("long", &long, false)),
    ] {
        for version in [Version::Tls12, Version::Tls13] {
            let client = load(&Options {
                max_version: Some(version),
                min_version: version,
                ..caller(&options, Some(shown.clone()))
            });
            let met = meet_at(&acceptor, &client).await;
            assert_eq!(met, (Ok(()), Ok(())), "{what} by {version:?}");
            let (near, far) = duplex(1 << 16);
            let serve = async {
                let stream = acceptor.accept(far, None).await.unwrap();
                acceptor.user_of(&stream)
            };
            let (user, _) = tokio::join!(serve, call(&client, near));
            assert_eq!(user.as_deref(), Some("member"), "{what}");
        }
    }
    // The in-memory checks that the operator uses accept it too.
    let own = fs::read_to_string(&options.certificate.as_ref().unwrap().certificate).unwrap();
    let key = fs::read_to_string(&options.certificate.unwrap().key).unwrap();
    assert_eq!(
        memory::check(&root.0.pem(), &own, &key, "localhost"),
        Ok(())
    );
}
