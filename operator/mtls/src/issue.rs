//! Generates CAs and certificates. Keys are random, and the caller supplies the time.

use std::{collections::BTreeSet, time::SystemTime};

use jiff::{SignedDuration, Timestamp};
use planner::{
    names::Side,
    pki::{Issuer, LEAF_LIFETIME},
};
use rand::random;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
};

/// The lifetime of a CA.
pub const CA_LIFETIME: SignedDuration = SignedDuration::from_hours(10 * 365 * 24);
/// The lifetime of the operator's own certificates, which never leave its memory.
pub const OPERATOR_CERTIFICATE_LIFETIME: SignedDuration = SignedDuration::from_hours(1);
/// Certificates are backdated by this much, for clocks that are behind.
const BACKDATE: SignedDuration = SignedDuration::from_mins(10);

/// A certificate could not be created.
#[derive(Debug, thiserror::Error)]
#[error("could not create a certificate: {0}")]
pub struct IssueError(pub String);

/// The extended key usage of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Use {
    /// Server and client authentication: members need both.
    Member,
    /// Client authentication.
    Client,
}

/// A request for a certificate.
#[derive(Clone, Copy, Debug)]
pub enum CertificateRequest<'a> {
    /// A CA.
    Authority(Side),
    /// A certificate for a member or a client.
    Leaf {
        /// The signing CA.
        issuer: &'a Issuer,
        /// The common name of the new certificate.
        name: &'a str,
        /// The host names and IP addresses that it is valid for.
        hosts: &'a BTreeSet<String>,
        /// The extended key usage of the new certificate.
        r#use: Use,
    },
}

/// A function that generates a certificate at a given time, like [`issue_certificate`].
pub type IssueFn = Box<
    dyn Fn(CertificateRequest<'_>, Timestamp) -> Result<IssuedCertificate, IssueError>
        + Send
        + Sync,
>;

/// Generates a CA, or a certificate that is valid for [`LEAF_LIFETIME`].
///
/// # Errors
/// A host is neither a DNS name nor an IP address, or the cryptographic library fails.
pub fn issue_certificate(
    request: CertificateRequest<'_>,
    now: Timestamp,
) -> Result<IssuedCertificate, IssueError> {
    match request {
        CertificateRequest::Authority(side) => authority(side, now),
        CertificateRequest::Leaf {
            issuer,
            name,
            hosts,
            r#use,
        } => sign(issuer, name, hosts, r#use, now, LEAF_LIFETIME),
    }
}

/// A certificate in PEM form and its key.
#[derive(Clone, Debug)]
pub struct IssuedCertificate {
    /// The certificate.
    pub certificate: String,
    /// Its key.
    pub key: String,
}

fn certificate_error(error: rcgen::Error) -> IssueError {
    IssueError(error.to_string())
}

fn distinguished_name(name: &str) -> DistinguishedName {
    let mut names = DistinguishedName::new();
    names.push(DnType::CommonName, name);
    names
}

fn set_validity(params: &mut CertificateParams, now: Timestamp, not_after: Timestamp) {
    let from = now.checked_sub(BACKDATE).unwrap_or(now);
    params.not_before = SystemTime::from(from).into();
    params.not_after = SystemTime::from(not_after).into();
}

fn saturating_add(now: Timestamp, lifetime: SignedDuration) -> Timestamp {
    now.checked_add(lifetime).unwrap_or(Timestamp::MAX)
}

/// Generates the CA for the client or the peer port, with a unique name.
///
/// # Errors
/// The cryptographic library fails.
pub fn authority(side: Side, now: Timestamp) -> Result<IssuedCertificate, IssueError> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(certificate_error)?;
    let mut params = CertificateParams::default();
    params.distinguished_name =
        distinguished_name(&format!("{} CA {:016x}", side.name(), random::<u64>()));
    set_validity(&mut params, now, saturating_add(now, CA_LIFETIME));
    // A path length of 0: the CA signs only leaf certificates, no other CAs.
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let certificate = params.self_signed(&key).map_err(certificate_error)?;
    Ok(IssuedCertificate {
        certificate: certificate.pem(),
        key: key.serialize_pem(),
    })
}

/// Signs a certificate. It does not outlive the CA.
///
/// # Errors
/// A host is neither a DNS name nor an IP address, or the cryptographic library fails.
pub fn sign(
    issuer: &Issuer,
    name: &str,
    hosts: &BTreeSet<String>,
    r#use: Use,
    now: Timestamp,
    lifetime: SignedDuration,
) -> Result<IssuedCertificate, IssueError> {
    let hosts: Vec<String> = hosts.iter().cloned().collect();
    let mut params = CertificateParams::new(hosts).map_err(certificate_error)?;
    params.distinguished_name = distinguished_name(name);
    let not_after = saturating_add(now, lifetime).min(issuer.certificate.until);
    set_validity(&mut params, now, not_after);
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    if r#use == Use::Member {
        params
            .extended_key_usages
            .push(ExtendedKeyUsagePurpose::ServerAuth);
    }

    // To sign, rcgen needs only the CA's name and key, so the issuer is rebuilt from these.
    let ca_key = KeyPair::from_pem(&issuer.key.0).map_err(certificate_error)?;
    let mut ca_params = CertificateParams::default();
    ca_params.distinguished_name = distinguished_name(&issuer.certificate.name);
    let ca = rcgen::Issuer::new(ca_params, ca_key);

    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(certificate_error)?;
    let certificate = params.signed_by(&key, &ca).map_err(certificate_error)?;
    Ok(IssuedCertificate {
        certificate: certificate.pem(),
        key: key.serialize_pem(),
    })
}
