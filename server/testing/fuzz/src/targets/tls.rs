//! Files of certificates, keys, CAs and revocation lists.

use std::{fs, sync::LazyLock};

use ::tls::{Options, Pair, Tls};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, IsCa,
    KeyIdMethod, KeyPair, RevokedCertParams, SerialNumber,
};

/// A valid file of each kind, used for the files that an input does not replace.
struct ValidFiles {
    certificate: String,
    key: String,
    ca: String,
    crl_pem: String,
    crl_der: Vec<u8>,
}

static VALID_FILES: LazyLock<ValidFiles> = LazyLock::new(|| {
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
    let key = KeyPair::generate().unwrap();
    let names = vec!["localhost".to_owned(), "127.0.0.1".to_owned()];
    let leaf = CertificateParams::new(names)
        .unwrap()
        .signed_by(&key, &ca)
        .unwrap();

    let day = |day| rcgen::date_time_ymd(2024, 1, day);
    let revoked = RevokedCertParams {
        serial_number: SerialNumber::from(7u64),
        revocation_time: day(1),
        reason_code: None,
        invalidity_date: None,
    };
    let crl = CertificateRevocationListParams {
        this_update: day(1),
        next_update: day(2),
        crl_number: SerialNumber::from(1u64),
        issuing_distribution_point: None,
        revoked_certs: vec![revoked],
        key_identifier_method: KeyIdMethod::Sha256,
    };
    let crl = crl.signed_by(&ca).unwrap();

    ValidFiles {
        certificate: leaf.pem(),
        key: key.serialize_pem(),
        ca: ca.pem(),
        crl_pem: crl.pem().unwrap(),
        crl_der: crl.der().to_vec(),
    }
});

// The values of an input's first byte, modulo 4: which file the input replaces.
const FUZZ_CERTIFICATE: u8 = 0;
const FUZZ_KEY: u8 = 1;
const FUZZ_CA: u8 = 2;
const FUZZ_CRL: u8 = 3;

/// Loads TLS files, of which one is fuzzed. The input's first byte selects that file, and the rest is its content.
pub(super) fn load(input: &[u8]) {
    let (fuzzed_kind, fuzzed_content) = input.split_first().unwrap_or((&0, &[]));
    let valid_files = &*VALID_FILES;
    let folder = tempfile::tempdir().unwrap();
    let write_file = |name: &str, file_kind: u8, valid_content: &[u8]| {
        let path = folder.path().join(name);
        let content = if fuzzed_kind % 4 == file_kind {
            fuzzed_content
        } else {
            valid_content
        };
        fs::write(&path, content).unwrap();
        path
    };

    let options = Options {
        certificate: Some(Pair {
            certificate: write_file(
                "certificate",
                FUZZ_CERTIFICATE,
                valid_files.certificate.as_bytes(),
            ),
            key: write_file("key", FUZZ_KEY, valid_files.key.as_bytes()),
        }),
        trusted_ca: Some(write_file("ca", FUZZ_CA, valid_files.ca.as_bytes())),
        revoked: Some(write_file("revoked", FUZZ_CRL, &valid_files.crl_der)),
        client_cert_auth: true,
        ..Options::default()
    };
    match Tls::load("fuzz", options) {
        Ok(tls) => {
            let _ = tls.status();
            let _ = tls.client_config();
        }
        // An error must name the file.
        Err(error) => assert!(error.to_string().contains(folder.path().to_str().unwrap())),
    }
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let valid = &*VALID_FILES;
    let seed = |kind: u8, content: &[u8]| [&[kind], content].concat();
    let chain = format!("{}{}", valid.certificate, valid.ca);
    vec![
        seed(FUZZ_CERTIFICATE, valid.certificate.as_bytes()),
        seed(FUZZ_CERTIFICATE, chain.as_bytes()),
        seed(FUZZ_KEY, valid.key.as_bytes()),
        seed(FUZZ_CA, valid.ca.as_bytes()),
        seed(FUZZ_CA, chain.as_bytes()),
        seed(FUZZ_CRL, valid.crl_pem.as_bytes()),
        seed(FUZZ_CRL, &valid.crl_der),
    ]
}
