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

/// A CA.
pub struct Authority(CertifiedIssuer<'static, KeyPair>);

/// The fields of a certificate to issue.
#[derive(Clone, Debug)]
pub struct Issue {
    /// Its common name.
    pub name: &'static str,
    /// Its host names and addresses.
    pub hosts: Vec<&'static str>,
    /// Its serial number.
    pub serial: u64,
    /// It expires on the first day of this year.
    pub until: i32,
    /// Whether it is valid for client authentication.
    pub for_clients: bool,
    /// How it differs from a normal certificate.
    pub variant: Variant,
}

/// How a certificate differs from a normal one. Go accepts all of these.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Variant {
    /// A normal certificate.
    #[default]
    Normal,
    /// Version 1, without host names and usages: what a bare `openssl x509 -req` makes.
    Version1,
    /// Marked as a CA.
    Ca,
    /// A serial number of more than 20 octets, which begins with the given one.
    LongSerial,
}

impl Default for Issue {
    fn default() -> Self {
        Self {
            name: "member",
            hosts: vec!["localhost", "127.0.0.1"],
            serial: 1,
            until: 2100,
            for_clients: true,
            variant: Variant::Normal,
        }
    }
}

/// A certificate and its key, in files.
#[derive(Clone, Debug)]
pub struct KeyFiles {
    /// The certificate.
    pub certificate: PathBuf,
    /// Its key.
    pub key: PathBuf,
}

impl Authority {
    /// Makes a CA.
    pub fn new(name: &str) -> Self {
        Self::until(name, 2100)
    }

    /// Makes a CA that is valid until the first day of a year.
    pub fn until(name: &str, year: i32) -> Self {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.not_after = date_time_ymd(year, 1, 1);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = KeyPair::generate().unwrap();
        Self(CertifiedIssuer::self_signed(params, key).unwrap())
    }

    /// Its certificate.
    pub fn pem(&self) -> String {
        self.0.pem()
    }

    /// Issues a certificate. Writes it and its key over any existing files, each atomically.
    pub fn issue(&self, folder: &Path, file: &str, issue: &Issue) -> KeyFiles {
        let hosts: Vec<String> = issue.hosts.iter().map(|&host| host.to_owned()).collect();
        let mut params = CertificateParams::new(hosts).unwrap();
        params
            .distinguished_name
            .push(DnType::CommonName, issue.name);
        params.serial_number = Some(SerialNumber::from(issue.serial));
        params.not_before = date_time_ymd(2020, 1, 1);
        params.not_after = date_time_ymd(issue.until, 1, 1);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        if issue.for_clients {
            params
                .extended_key_usages
                .push(ExtendedKeyUsagePurpose::ClientAuth);
        }

        match issue.variant {
            Variant::Normal | Variant::Version1 => {}
            Variant::Ca => params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained),
            Variant::LongSerial => {
                let long = [&issue.serial.to_be_bytes()[..], &[7; 24]].concat();
                params.serial_number = Some(SerialNumber::from(long));
            }
        }

        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &self.0).unwrap();
        let certificate = match issue.variant {
            Variant::Version1 => pem(&forge::version_1(certificate.der(), self.0.key())),
            _ => certificate.pem(),
        };

        let files = KeyFiles {
            certificate: folder.join(format!("{file}.crt")),
            key: folder.join(format!("{file}.key")),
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

/// A certificate in PEM form.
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
