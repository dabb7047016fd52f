//! Files of certificates, keys, CAs and revocation lists.

use std::{fs, sync::LazyLock};

use ::tls::{Options, Pair, Tls};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, IsCa,
    KeyIdMethod, KeyPair, RevokedCertParams, SerialNumber,
};

/// A valid file of each kind, used for the files that an input does not replace.
struct Good {
    certificate: String,
    key: String,
    ca: String,
    crl_pem: String,
    crl_der: Vec<u8>,
}

static GOOD: LazyLock<Good> = LazyLock::new(|| {
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
    let key = KeyPair::generate().unwrap();
    let names = vec!["localhost".to_owned(), "127.0.0.1".to_owned()];
    let leaf = CertificateParams::new(names).unwrap();
    let leaf = leaf.signed_by(&key, &ca).unwrap();
    let day = |day| rcgen::date_time_ymd(2024, 1, day);
    let revoked = RevokedCertParams {
        serial_number: SerialNumber::from(7u64),
        revocation_time: day(1),
        reason_code: None,
        invalidity_date: None,
    };
    let list = CertificateRevocationListParams {
        this_update: day(1),
        next_update: day(2),
        crl_number: SerialNumber::from(1u64),
        issuing_distribution_point: None,
        revoked_certs: vec![revoked],
        key_identifier_method: KeyIdMethod::Sha256,
    };
    let list = list.signed_by(&ca).unwrap();
    Good {
        certificate: leaf.pem(),
        key: key.serialize_pem(),
        ca: ca.pem(),
        crl_pem: list.pem().unwrap(),
        crl_der: list.der().to_vec(),
    }
});

/// The first byte selects the kind of file, and the rest is its content.
pub(super) fn load(input: &[u8]) {
    let (kind, content) = input.split_first().unwrap_or((&0, &[]));
    let good = &*GOOD;
    let folder = tempfile::tempdir().unwrap();
    let file = |name: &str, which: u8, good: &[u8]| {
        let path = folder.path().join(name);
        let content = if kind % 4 == which { content } else { good };
        fs::write(&path, content).unwrap();
        path
    };
    let options = Options {
        certificate: Some(Pair {
            certificate: file("certificate", 0, good.certificate.as_bytes()),
            key: file("key", 1, good.key.as_bytes()),
        }),
        trusted_ca: Some(file("ca", 2, good.ca.as_bytes())),
        revoked: Some(file("revoked", 3, &good.crl_der)),
        client_cert_auth: true,
        ..Options::default()
    };
    match Tls::load("fuzz", options) {
        Ok(tls) => {
            let _ = tls.status();
            let _ = tls.client_config();
        }
        Err(error) => assert!(error.to_string().contains(folder.path().to_str().unwrap())),
    }
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let good = &*GOOD;
    let of = |kind: u8, content: &[u8]| [&[kind], content].concat();
    let chain = format!("{}{}", good.certificate, good.ca);
    vec![
        of(0, good.certificate.as_bytes()),
        of(0, chain.as_bytes()),
        of(1, good.key.as_bytes()),
        of(2, good.ca.as_bytes()),
        of(2, chain.as_bytes()),
        of(3, good.crl_pem.as_bytes()),
        of(3, &good.crl_der),
    ]
}
