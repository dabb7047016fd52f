//! CAs, certificates and revocation lists for tests.

use std::{
    fs,
    path::{Path, PathBuf},
};

use base64::{Engine, engine::general_purpose::STANDARD};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, DnType,
    ExtendedKeyUsagePurpose, IsCa, KeyIdMethod, KeyPair, KeyUsagePurpose, RevokedCertParams,
    SerialNumber, date_time_ymd,
};

use crate::forge;

/// A self-signed certificate authority (CA).
pub struct Authority(CertifiedIssuer<'static, KeyPair>);

/// The fields of a certificate to issue.
#[derive(Clone, Debug)]
pub struct CertificateSpec {
    /// The common name of the subject.
    pub name: &'static str,
    /// The subject alternative names: host names and IP addresses.
    pub hosts: Vec<&'static str>,
    /// The serial number.
    pub serial: u64,
    /// The certificate expires on 1 January of this year.
    pub expiry_year: i32,
    /// Whether the certificate is also valid for client authentication. It is always valid for servers.
    pub for_clients: bool,
    /// How the certificate differs from a normal one.
    pub variant: CertificateVariant,
}

/// How a certificate differs from a normal one. Go accepts all of these.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CertificateVariant {
    /// A normal certificate.
    #[default]
    Normal,
    /// X.509 version 1, which has no host names or key usages. A bare `openssl x509 -req` creates these.
    Version1,
    /// Marked as a CA.
    Ca,
    /// A serial number longer than the 20 octets that RFC 5280 allows. It begins with [`CertificateSpec::serial`].
    LongSerial,
}

impl Default for CertificateSpec {
    fn default() -> Self {
        Self {
            name: "member",
            hosts: vec!["localhost", "127.0.0.1"],
            serial: 1,
            expiry_year: 2100,
            for_clients: true,
            variant: CertificateVariant::Normal,
        }
    }
}

/// A certificate and its key, in files.
#[derive(Clone, Debug)]
pub struct KeyFiles {
    /// The certificate.
    pub certificate: PathBuf,
    /// The private key.
    pub key: PathBuf,
}

impl Authority {
    /// Creates a CA with this common name that does not expire during tests.
    pub fn new(name: &str) -> Self {
        Self::expiring_in_year(name, 2100)
    }

    /// Creates a CA that expires on 1 January of `year`.
    pub fn expiring_in_year(name: &str, year: i32) -> Self {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.not_after = date_time_ymd(year, 1, 1);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = KeyPair::generate().unwrap();
        Self(CertifiedIssuer::self_signed(params, key).unwrap())
    }

    /// The CA's certificate in PEM form.
    pub fn pem(&self) -> String {
        self.0.pem()
    }

    /// Issues a certificate, and writes `<file_stem>.crt` and `<file_stem>.key` in `folder`. Each replaces an existing
    /// file atomically.
    pub fn issue(&self, folder: &Path, file_stem: &str, spec: &CertificateSpec) -> KeyFiles {
        let hosts: Vec<String> = spec.hosts.iter().map(|&host| host.to_owned()).collect();
        let mut params = CertificateParams::new(hosts).unwrap();
        params
            .distinguished_name
            .push(DnType::CommonName, spec.name);
        params.serial_number = Some(SerialNumber::from(spec.serial));
        params.not_before = date_time_ymd(2020, 1, 1);
        params.not_after = date_time_ymd(spec.expiry_year, 1, 1);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        if spec.for_clients {
            params
                .extended_key_usages
                .push(ExtendedKeyUsagePurpose::ClientAuth);
        }

        match spec.variant {
            CertificateVariant::Normal | CertificateVariant::Version1 => {}
            CertificateVariant::Ca => params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained),
            CertificateVariant::LongSerial => {
                // 24 bytes of arbitrary padding make the serial number longer than RFC 5280 allows.
                let padded_serial = [&spec.serial.to_be_bytes()[..], &[7; 24]].concat();
                params.serial_number = Some(SerialNumber::from(padded_serial));
            }
        }

        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &self.0).unwrap();
        let certificate = match spec.variant {
            CertificateVariant::Version1 => pem(&forge::version_1(certificate.der(), self.0.key())),
            _ => certificate.pem(),
        };

        let files = KeyFiles {
            certificate: folder.join(format!("{file_stem}.crt")),
            key: folder.join(format!("{file_stem}.key")),
        };
        replace(&files.certificate, certificate.as_bytes());
        replace(&files.key, key.serialize_pem().as_bytes());
        files
    }

    /// Builds a revocation list (CRL) of these serial numbers, in the format that etcd reads.
    pub fn revoke(&self, serials: &[u64]) -> Vec<u8> {
        let revoked = serials.iter().map(|&serial| RevokedCertParams {
            serial_number: SerialNumber::from(serial),
            revocation_time: date_time_ymd(2024, 1, 1),
            reason_code: None,
            invalidity_date: None,
        });

        let list = CertificateRevocationListParams {
            this_update: date_time_ymd(2024, 1, 1),
            next_update: date_time_ymd(2100, 1, 1),
            crl_number: SerialNumber::from(1),
            issuing_distribution_point: None,
            revoked_certs: revoked.collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        list.signed_by(&self.0).unwrap().der().to_vec()
    }
}

/// Converts a certificate from DER to PEM.
pub fn pem(certificate: &[u8]) -> String {
    let text = STANDARD.encode(certificate);
    format!("-----BEGIN CERTIFICATE-----\n{text}\n-----END CERTIFICATE-----\n")
}

/// Replaces a file atomically, by a rename, so that readers never see a partial file.
pub fn replace(path: &Path, content: &[u8]) {
    let temporary = path.with_extension("new");
    fs::write(&temporary, content).unwrap();
    fs::rename(&temporary, path).unwrap();
}
