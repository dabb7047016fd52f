//! Parses certificates and revocation lists as Go's `crypto/x509` does.
//!
//! etcd accepts what Go can parse, so this parser accepts and rejects the same. Other parsers reject certificates that
//! are in use: version 1, long serial numbers, or a leaf that is marked as a CA.
//!
//! Owns: certificates, revocation lists, and the matching of names ([`names`]).
//!
//! Must never know: sockets, files, or which certificates are trusted. The crate `tls` decides that.
//!
//! Start reading in [`X509::read`].

pub mod names;

use std::{collections::HashSet, net::IpAddr, time::Duration};

use rustls_pki_types::CertificateDer;
use x509_cert::der::{AnyRef, DateTime, Decode, Reader, SliceReader, Tag, TagNumber, Tagged};

use crate::names::{AltNames, NameConstraints};

/// The arc of extensions that RFC 5280 defines, `2.5.29`. Their numbers follow.
const ID_CE: [u8; 2] = [0x55, 0x1d];
const SUBJECT_KEY_ID: u8 = 14;
const KEY_USAGE: u8 = 15;
const ALT_NAMES: u8 = 17;
const BASIC_CONSTRAINTS: u8 = 19;
const NAME_CONSTRAINTS: u8 = 30;
const DISTRIBUTION_POINTS: u8 = 31;
const POLICIES: u8 = 32;
const POLICY_MAPPINGS: u8 = 33;
const AUTHORITY_KEY_ID: u8 = 35;
const POLICY_CONSTRAINTS: u8 = 36;
const EXTENDED_KEY_USAGE: u8 = 37;
const INHIBIT_ANY_POLICY: u8 = 54;
/// Authority information access, `1.3.6.1.5.5.7.1.1`.
const AUTHORITY_INFORMATION: [u8; 8] = [0x2b, 0x06, 0x01, 0x05, 0x05, 0x07, 0x01, 0x01];
/// The policy that stands for all policies, `2.5.29.32.0`.
const ANY_POLICY: [u8; 4] = [0x55, 0x1d, 0x20, 0x00];

/// Common name, `2.5.4.3`.
const COMMON_NAME: [u8; 3] = [0x55, 0x04, 0x03];

/// Extended key usages: any, `2.5.29.37.0`; TLS servers and clients, `1.3.6.1.5.5.7.3.1` and `.2`.
const ANY_USAGE: [u8; 4] = [0x55, 0x1d, 0x25, 0x00];
const SERVER_AUTH: [u8; 8] = [0x2b, 0x06, 0x01, 0x05, 0x05, 0x07, 0x03, 0x01];
const CLIENT_AUTH: [u8; 8] = [0x2b, 0x06, 0x01, 0x05, 0x05, 0x07, 0x03, 0x02];

/// RSA, `1.2.840.113549.1.1.1`, with its tag and length.
const RSA_ENCRYPTION: [u8; 11] = [
    0x06, 0x09, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01, 0x01,
];
/// The shortest RSA key that the TLS library verifies signatures with.
pub const MIN_RSA_BITS: usize = 2048;

/// The index of the key usage bit that allows signing certificates.
const KEY_CERT_SIGN_BIT: usize = 5;
/// Number of defined key usage bits.
const KEY_USAGE_BITS: usize = 9;

/// Why a certificate or a revocation list cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("x509: {0}")]
pub struct Malformed(pub &'static str);

/// The purpose of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Usage {
    /// Client authentication.
    Client,
    /// Server authentication.
    Server,
}

/// A parsed certificate.
#[derive(Clone, Debug)]
pub struct X509 {
    /// The whole certificate, in DER.
    pub raw: Vec<u8>,
    version: u8,
    serial: Vec<u8>,
    /// The signed bytes.
    pub signed: Vec<u8>,
    /// The signature algorithm.
    pub algorithm: Vec<u8>,
    /// The signature.
    pub signature: Vec<u8>,
    /// The issuer and subject names, in DER. Chain building compares them byte by byte.
    pub issuer: Vec<u8>,
    /// The subject name, in DER.
    pub subject: Vec<u8>,
    issuer_name: Option<String>,
    common_name: Option<String>,
    not_before: Duration,
    not_after: Duration,
    /// The subject's public key.
    pub key: PublicKey,
    /// Its extensions.
    pub extensions: Extensions,
}

/// A public key.
#[derive(Clone, Debug)]
pub struct PublicKey {
    /// All of it, as a `SubjectPublicKeyInfo`.
    pub info: Vec<u8>,
    /// Its algorithm with parameters, without the outer tag.
    pub algorithm: Vec<u8>,
    /// The key's own bytes.
    pub bits: Vec<u8>,
}

impl PublicKey {
    /// The size in bits of an RSA key, if it is too short for the TLS library. Go accepts 1024 and more.
    pub fn short_rsa_bits(&self) -> Option<usize> {
        if !self.algorithm.starts_with(&RSA_ENCRYPTION) {
            return None;
        }
        let mut parts = reader(&self.bits, "").ok()?;
        let mut parts = read_sequence(&mut parts, "").ok()?;
        let modulus = strip_leading_zeros(read_integer(&mut parts, "").ok()?);
        let zeros = usize::try_from(modulus.first()?.leading_zeros()).ok()?;
        Some(modulus.len() * 8 - zeros).filter(|bits| *bits < MIN_RSA_BITS)
    }
}

/// The extensions that matter for TLS.
#[derive(Clone, Debug, Default)]
pub struct Extensions {
    /// Whether there is an unknown critical extension. Such a certificate must not be trusted.
    pub has_unknown_critical: bool,
    /// Whether it is a CA, and the maximum number of CAs between it and a leaf.
    pub constraints: Option<(bool, Option<usize>)>,
    /// Whether the key usage allows signing certificates; `None` if it is unrestricted.
    may_sign_certificates: Option<bool>,
    usages: Usages,
    /// The subject alternative names.
    pub alt_names: AltNames,
    /// The names that a CA may certify.
    pub name_constraints: Option<NameConstraints>,
    /// The subject key identifier.
    pub subject_key: Vec<u8>,
    /// The authority key identifier.
    pub authority_key: Vec<u8>,
    /// Whether it requires a policy in the certificates below it.
    pub requires_policy: bool,
}

/// Extended key usages.
#[derive(Clone, Copy, Debug, Default)]
struct Usages {
    is_limited: bool,
    client: bool,
    server: bool,
}

impl X509 {
    /// Parses a certificate.
    ///
    /// # Errors
    /// The certificate is malformed by Go's rules.
    pub fn read(certificate: &CertificateDer<'_>) -> Result<Self, Malformed> {
        let (mut outer, signed) = split_signed(certificate, "malformed certificate")?;
        let error_text = "malformed tbs certificate";
        let mut tbs = reader(signed, error_text)?;
        let mut tbs = read_sequence(&mut tbs, error_text)?;

        // The fields of the signed part, TBSCertificate, in their order.
        let version = read_version(&mut tbs)?;
        let serial = read_integer(&mut tbs, "malformed serial number")?;
        if is_negative(serial) {
            return Err(Malformed("negative serial number"));
        }
        let algorithm = read_algorithm(&mut tbs, &mut outer)?;
        let (issuer, issuer_name) = read_name(&mut tbs, "malformed issuer")?;
        let mut validity = read_sequence(&mut tbs, "malformed validity")?;
        let not_before = read_time(&mut validity)?;
        let not_after = read_time(&mut validity)?;
        let (subject, common_name) = read_name(&mut tbs, "malformed subject")?;
        let key = read_public_key(&mut tbs)?;
        let extensions = match version {
            1 => Extensions::default(),
            _ => {
                for number in [1, 2] {
                    // Unique identifiers of issuer and subject: nothing uses them.
                    read_optional(&mut tbs, context_tag(number, false), "malformed uniqueID")?;
                }
                match version {
                    3 => Extensions::read(&mut tbs)?,
                    _ => Extensions::default(),
                }
            }
        };

        Ok(Self {
            raw: certificate.to_vec(),
            version,
            serial: strip_leading_zeros(serial).to_vec(),
            signed: signed.to_vec(),
            algorithm: algorithm.to_vec(),
            signature: read_bits(&mut outer, "malformed signature")?.to_vec(),
            issuer: issuer.to_vec(),
            subject: subject.to_vec(),
            issuer_name,
            common_name,
            not_before,
            not_after,
            key,
            extensions,
        })
    }

    /// The start and end of its validity period, since the Unix epoch.
    pub fn validity(&self) -> (Duration, Duration) {
        (self.not_before, self.not_after)
    }

    /// Its serial number, without leading zeros.
    pub fn serial(&self) -> &[u8] {
        &self.serial
    }

    /// Its common name; the last one if there are several, as in Go.
    pub fn common_name(&self) -> Option<String> {
        self.common_name.clone()
    }

    /// The issuer's common name.
    pub fn issuer(&self) -> Option<String> {
        self.issuer_name.clone()
    }

    /// Whether it may sign certificates. It must be a CA by its basic constraints, or predate them, and its key usage
    /// must allow signing.
    pub fn may_sign(&self) -> bool {
        let is_ca = match self.extensions.constraints {
            Some((is_ca, _)) => is_ca,
            None => self.version < 3,
        };
        is_ca && self.extensions.may_sign_certificates.unwrap_or(true)
    }

    /// Whether its extended key usage allows a purpose. A certificate without one allows all.
    pub fn is_valid_for(&self, usage: Usage) -> bool {
        let Usages {
            is_limited,
            client,
            server,
        } = self.extensions.usages;
        let is_listed = match usage {
            Usage::Client => client,
            Usage::Server => server,
        };
        !is_limited || is_listed
    }

    /// The public key's own bytes, as its algorithm writes them.
    pub fn public_key(&self) -> &[u8] {
        &self.key.bits
    }

    /// Its IP address SANs.
    pub fn addresses(&self) -> &[IpAddr] {
        &self.extensions.alt_names.addresses
    }

    /// Its DNS name SANs.
    pub fn hosts(&self) -> &[String] {
        &self.extensions.alt_names.hosts
    }
}

impl Extensions {
    fn read(tbs: &mut SliceReader<'_>) -> Result<Self, Malformed> {
        let error_text = "malformed extensions";
        let mut found = Self::default();
        let Some(list) = read_optional(tbs, context_tag(3, true), error_text)? else {
            return Ok(found);
        };
        let mut list = reader(list, error_text)?;
        let mut list = read_sequence(&mut list, error_text)?;
        let mut seen = HashSet::new();
        while !list.is_finished() {
            let mut extension = read_sequence(&mut list, "malformed extension")?;
            let id = read_identifier(&mut extension, "malformed extension OID field")?;
            let is_critical = read_boolean(&mut extension, "malformed extension critical field")?;
            let content = read_value(
                &mut extension,
                Tag::OctetString,
                "malformed extension value field",
            )?;
            if !seen.insert(id) {
                return Err(Malformed("certificate contains duplicate extension"));
            }
            let is_known = found.read_extension(id, is_critical, content)?;
            found.has_unknown_critical |= is_critical && !is_known;
        }
        Ok(found)
    }

    /// Reads one extension; returns whether it is known.
    fn read_extension(
        &mut self,
        id: &[u8],
        is_critical: bool,
        content: &[u8],
    ) -> Result<bool, Malformed> {
        // RFC 5280 forbids marking these as critical, and Go enforces that.
        let never_critical = |error_text| {
            if is_critical {
                Err(Malformed(error_text))
            } else {
                Ok(())
            }
        };
        let number = match id.strip_prefix(&ID_CE) {
            Some(&[number]) => number,
            _ if id == AUTHORITY_INFORMATION => {
                never_critical("authority info access incorrectly marked critical")?;
                return Ok(true);
            }
            _ => return Ok(false),
        };

        let content = &mut reader(content, "malformed extension value field")?;
        match number {
            SUBJECT_KEY_ID => {
                never_critical("subject key identifier incorrectly marked critical")?;
                let error_text = "invalid subject key identifier";
                self.subject_key = read_value(content, Tag::OctetString, error_text)?.to_vec();
            }
            AUTHORITY_KEY_ID => {
                never_critical("authority key identifier incorrectly marked critical")?;
                let error_text = "invalid authority key identifier";
                let mut parts = read_sequence(content, error_text)?;
                let key = read_optional(&mut parts, context_tag(0, false), error_text)?;
                self.authority_key = key.unwrap_or_default().to_vec();
            }
            KEY_USAGE => self.may_sign_certificates = read_key_usage(content)?,
            BASIC_CONSTRAINTS => self.constraints = Some(read_basic_constraints(content)?),
            EXTENDED_KEY_USAGE => self.usages.read(content)?,
            ALT_NAMES => {
                self.alt_names = AltNames::read(content)?;
                return Ok(!self.alt_names.is_empty());
            }
            NAME_CONSTRAINTS => {
                let (constraints, is_known) = NameConstraints::read(content)?;
                self.name_constraints = Some(constraints);
                return Ok(is_known);
            }
            POLICY_CONSTRAINTS => {
                let error_text = "invalid policy constraints extension";
                let mut parts = read_sequence(content, error_text)?;
                let required = read_optional(&mut parts, context_tag(0, false), error_text)?;
                self.requires_policy |= required.is_some();
            }
            POLICY_MAPPINGS => self.requires_policy |= maps_any_policy(content)?,
            // These have no effect unless a policy is required.
            POLICIES => check_policies(content)?,
            INHIBIT_ANY_POLICY => {
                read_integer(content, "invalid inhibit any policy extension")?;
            }
            DISTRIBUTION_POINTS => {
                let error_text = "invalid CRL distribution points";
                let mut points = read_sequence(content, error_text)?;
                while !points.is_finished() {
                    read_sequence(&mut points, error_text)?;
                }
            }
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Usages {
    fn read(&mut self, extension: &mut SliceReader<'_>) -> Result<(), Malformed> {
        let error_text = "invalid extended key usages";
        let mut usages = read_sequence(extension, error_text)?;
        while !usages.is_finished() {
            let usage = read_identifier(&mut usages, error_text)?;
            let is_any = usage == ANY_USAGE;
            self.is_limited = true;
            self.client |= is_any || usage == CLIENT_AUTH;
            self.server |= is_any || usage == SERVER_AUTH;
        }
        Ok(())
    }
}

/// Whether the key may sign certificates. `None` if no bit is set: the extension then counts as missing.
fn read_key_usage(extension: &mut SliceReader<'_>) -> Result<Option<bool>, Malformed> {
    let flags = read_value(extension, Tag::BitString, "invalid key usage")?
        .get(1..)
        .ok_or(Malformed("invalid key usage"))?;
    let is_set = |bit: usize| {
        let byte = flags.get(bit / 8).copied().unwrap_or_default();
        byte & (0x80 >> (bit % 8)) != 0
    };
    let is_limited = (0..KEY_USAGE_BITS).any(is_set);
    Ok(is_limited.then(|| is_set(KEY_CERT_SIGN_BIT)))
}

/// Whether the certificate is a CA, and its maximum path length.
fn read_basic_constraints(
    extension: &mut SliceReader<'_>,
) -> Result<(bool, Option<usize>), Malformed> {
    let error_text = "invalid basic constraints";
    let mut parts = read_sequence(extension, error_text)?;
    let is_ca = read_boolean(&mut parts, error_text)?;
    let max_path_length = if is_next(&parts, Tag::Integer) {
        Some(to_count(read_integer(&mut parts, error_text)?).ok_or(Malformed(error_text))?)
    } else {
        None
    };
    Ok((is_ca, max_path_length))
}

/// Whether a policy is mapped to or from anyPolicy, which is not allowed.
fn maps_any_policy(extension: &mut SliceReader<'_>) -> Result<bool, Malformed> {
    let error_text = "invalid policy mappings extension";
    let mut mappings = read_sequence(extension, error_text)?;
    let mut has_any_policy = false;
    while !mappings.is_finished() {
        let mut pair = read_sequence(&mut mappings, error_text)?;
        for _ in 0..2 {
            has_any_policy |=
                read_value(&mut pair, Tag::ObjectIdentifier, error_text)? == ANY_POLICY;
        }
    }
    Ok(has_any_policy)
}

/// Checks that no policy is listed twice.
fn check_policies(extension: &mut SliceReader<'_>) -> Result<(), Malformed> {
    let error_text = "invalid certificate policies";
    let mut policies = read_sequence(extension, error_text)?;
    let mut seen = HashSet::new();
    while !policies.is_finished() {
        let mut policy = read_sequence(&mut policies, error_text)?;
        if !seen.insert(read_value(&mut policy, Tag::ObjectIdentifier, error_text)?) {
            return Err(Malformed(error_text));
        }
    }
    Ok(())
}

/// A parsed revocation list (CRL).
#[derive(Debug)]
pub struct RevocationList {
    /// The issuer's name, in DER.
    pub issuer: Vec<u8>,
    /// Serial numbers without leading zeros.
    pub serials: HashSet<Vec<u8>>,
}

impl RevocationList {
    /// Parses a list in DER. As in etcd, its signature and dates are not checked: only the file's permissions protect
    /// it.
    pub fn read(list: &[u8]) -> Result<Self, Malformed> {
        let error_text = "malformed crl";
        let (mut outer, signed) = split_signed(list, error_text)?;
        let mut tbs = reader(signed, error_text)?;
        let mut tbs = read_sequence(&mut tbs, error_text)?;
        if !is_next(&tbs, Tag::Integer) || read_integer(&mut tbs, error_text)? != [1] {
            return Err(Malformed("unsupported crl version"));
        }
        read_algorithm(&mut tbs, &mut outer)?;
        let (issuer, _) = read_name(&mut tbs, "malformed issuer")?;
        read_time(&mut tbs)?;
        if is_next(&tbs, Tag::UtcTime) || is_next(&tbs, Tag::GeneralizedTime) {
            read_time(&mut tbs)?;
        }
        let mut serials = HashSet::new();
        if is_next(&tbs, Tag::Sequence) {
            let mut rows = read_sequence(&mut tbs, error_text)?;
            while !rows.is_finished() {
                let mut row = read_sequence(&mut rows, error_text)?;
                let serial = read_integer(&mut row, "malformed serial number")?;
                serials.insert(strip_leading_zeros(serial).to_vec());
            }
        }
        Ok(Self {
            issuer: issuer.to_vec(),
            serials,
        })
    }
}

/// Splits a signed structure. Returns a reader for what follows the signed part, and that part with its header.
fn split_signed<'a>(
    der: &'a [u8],
    error_text: &'static str,
) -> Result<(SliceReader<'a>, &'a [u8]), Malformed> {
    let mut input = reader(der, error_text)?;
    let mut outer = read_sequence(&mut input, error_text)?;
    if !input.is_finished() {
        return Err(Malformed("trailing data"));
    }
    let signed = outer.tlv_bytes().map_err(|_| Malformed(error_text))?;
    Ok((outer, signed))
}

/// The signature algorithm, which must be the same inside and outside the signed part.
fn read_algorithm<'a>(
    inside: &mut SliceReader<'a>,
    outside: &mut SliceReader<'a>,
) -> Result<&'a [u8], Malformed> {
    let inside = read_value(
        inside,
        Tag::Sequence,
        "malformed signature algorithm identifier",
    )?;
    let outside = read_value(outside, Tag::Sequence, "malformed algorithm identifier")?;
    if inside == outside {
        Ok(inside)
    } else {
        Err(Malformed(
            "inner and outer signature algorithm identifiers don't match",
        ))
    }
}

fn read_version(tbs: &mut SliceReader<'_>) -> Result<u8, Malformed> {
    let error_text = "malformed version";
    let Some(version) = read_optional(tbs, context_tag(0, true), error_text)? else {
        return Ok(1);
    };
    match read_integer(&mut reader(version, error_text)?, error_text)? {
        [version @ 0..=2] => Ok(version + 1),
        _ => Err(Malformed("invalid version")),
    }
}

fn read_public_key(tbs: &mut SliceReader<'_>) -> Result<PublicKey, Malformed> {
    let error_text = "malformed spki";
    let info = tbs.tlv_bytes().map_err(|_| Malformed(error_text))?;
    let mut parts = reader(info, error_text)?;
    let mut parts = read_sequence(&mut parts, error_text)?;
    let algorithm = read_value(
        &mut parts,
        Tag::Sequence,
        "malformed public key algorithm identifier",
    )?;
    Ok(PublicKey {
        info: info.to_vec(),
        algorithm: algorithm.to_vec(),
        bits: read_bits(&mut parts, "malformed subjectPublicKey")?.to_vec(),
    })
}

/// A distinguished name in DER, and the last common name in it.
fn read_name<'a>(
    tbs: &mut SliceReader<'a>,
    error_text: &'static str,
) -> Result<(&'a [u8], Option<String>), Malformed> {
    let der = tbs.tlv_bytes().map_err(|_| Malformed(error_text))?;
    let invalid = "invalid RDNSequence";
    let mut common_name = None;
    let mut parts = reader(der, invalid)?;
    let mut parts = read_sequence(&mut parts, invalid)?;
    while !parts.is_finished() {
        let mut set = reader(read_value(&mut parts, Tag::Set, invalid)?, invalid)?;
        while !set.is_finished() {
            let mut attribute = read_sequence(&mut set, "invalid RDNSequence: invalid attribute")?;
            let error_text = "invalid RDNSequence: invalid attribute type";
            let kind = read_identifier(&mut attribute, error_text)?;
            let text = AnyRef::decode(&mut attribute)
                .ok()
                .and_then(decode_string)
                .ok_or(Malformed("invalid RDNSequence: invalid attribute value"))?;
            if kind == COMMON_NAME {
                common_name = Some(text);
            }
        }
    }
    Ok((der, common_name))
}

/// A string of any of the types that names have.
fn decode_string(any: AnyRef<'_>) -> Option<String> {
    let bytes = any.value();
    let ascii = |is_allowed: fn(&u8) -> bool| {
        let is_valid = bytes.iter().all(is_allowed);
        is_valid.then(|| bytes.iter().copied().map(char::from).collect())
    };
    match any.tag() {
        Tag::Utf8String => String::from_utf8(bytes.to_vec()).ok(),
        // Treated as Latin-1, as is common practice.
        Tag::TeletexString => ascii(|_| true),
        Tag::PrintableString => ascii(|byte| {
            // The standard does not allow the last two, but real certificates have them.
            byte.is_ascii_alphanumeric() || b" '()+,-./:=?*&".contains(byte)
        }),
        Tag::Ia5String => ascii(u8::is_ascii),
        Tag::NumericString => ascii(|byte| byte.is_ascii_digit() || *byte == b' '),
        Tag::BmpString => {
            let (pairs, []) = bytes.as_chunks::<2>() else {
                return None;
            };
            let pairs = pairs.strip_suffix(&[[0, 0]]).unwrap_or(pairs);
            let units: Vec<u16> = pairs.iter().copied().map(u16::from_be_bytes).collect();
            let is_reserved =
                |unit: &u16| matches!(unit, 0xd800..=0xdfff | 0xfdd0..=0xfdef | 0xfffe..);
            let is_valid = !units.iter().any(is_reserved);
            is_valid.then(|| String::from_utf16(&units).ok()).flatten()
        }
        _ => None,
    }
}

/// Parses a UTCTime or GeneralizedTime as time since the Unix epoch. Earlier times count as 1970.
fn read_time(input: &mut SliceReader<'_>) -> Result<Duration, Malformed> {
    let any = AnyRef::decode(input).map_err(|_| Malformed("unsupported time format"))?;
    let text = std::str::from_utf8(any.value()).unwrap_or_default();
    match any.tag() {
        Tag::UtcTime => {
            // With seconds, or without.
            parse_time(text, 2, 10)
                .or_else(|| parse_time(text, 2, 8))
                .ok_or(Malformed("malformed UTCTime"))
        }
        Tag::GeneralizedTime => {
            parse_time(text, 4, 10).ok_or(Malformed("malformed GeneralizedTime"))
        }
        _ => Err(Malformed("unsupported time format")),
    }
}

/// Parses a year of `year_digits`, the other fields in `other_digits`, and a zone. Month to minute are required.
fn parse_time(text: &str, year_digits: usize, other_digits: usize) -> Option<Duration> {
    let (digits, zone) = text.split_at_checked(year_digits + other_digits)?;
    let number = |digits: &str| {
        if digits.bytes().all(|byte| byte.is_ascii_digit()) {
            digits.parse::<u16>().ok()
        } else {
            None
        }
    };

    let (years, others) = digits.split_at_checked(year_digits)?;
    let full_year = match (year_digits, number(years)?) {
        // Two digits mean 1950 to 2049.
        (2, years @ ..50) => 2000 + years,
        (2, years) => 1900 + years,
        (_, years) => years,
    };

    let mut parts = [0; 5];
    for (part, digits) in parts.iter_mut().zip(others.as_bytes().chunks(2)) {
        *part = u8::try_from(number(std::str::from_utf8(digits).ok()?)?).ok()?;
    }
    let [month, day, hour, minute, second] = parts;
    // The type cannot represent times before 1970. They only ever mean "long ago".
    let is_before_epoch = full_year < 1970;
    let representable_year = if is_before_epoch { 1970 } else { full_year };
    let time = DateTime::new(representable_year, month, day, hour, minute, second)
        .ok()?
        .unix_duration();

    let time = match zone.as_bytes() {
        b"Z" => time,
        [sign @ (b'+' | b'-'), offset @ ..] if offset.len() == 4 && offset != b"0000" => {
            let offset = u64::from(number(std::str::from_utf8(offset).ok()?)?);
            let offset = Duration::from_secs((offset / 100 * 60 + offset % 100) * 60);
            match sign {
                b'+' => time.saturating_sub(offset),
                _ => time + offset,
            }
        }
        _ => return None,
    };
    Some(if is_before_epoch {
        Duration::ZERO
    } else {
        time
    })
}

/// A context-specific tag.
pub(crate) fn context_tag(number: u32, constructed: bool) -> Tag {
    Tag::ContextSpecific {
        constructed,
        number: TagNumber(number),
    }
}

pub(crate) fn reader<'a>(
    bytes: &'a [u8],
    error_text: &'static str,
) -> Result<SliceReader<'a>, Malformed> {
    SliceReader::new(bytes).map_err(|_| Malformed(error_text))
}

/// The content of the next value, which must have this tag.
pub(crate) fn read_value<'a>(
    input: &mut SliceReader<'a>,
    tag: Tag,
    error_text: &'static str,
) -> Result<&'a [u8], Malformed> {
    match AnyRef::decode(input) {
        Ok(any) if any.tag() == tag => Ok(any.value()),
        _ => Err(Malformed(error_text)),
    }
}

pub(crate) fn read_sequence<'a>(
    input: &mut SliceReader<'a>,
    error_text: &'static str,
) -> Result<SliceReader<'a>, Malformed> {
    reader(read_value(input, Tag::Sequence, error_text)?, error_text)
}

fn is_next(reader: &SliceReader<'_>, tag: Tag) -> bool {
    !reader.is_finished() && Tag::peek(reader).is_ok_and(|next| next == tag)
}

/// The content of the next value if it has this tag.
pub(crate) fn read_optional<'a>(
    input: &mut SliceReader<'a>,
    tag: Tag,
    error_text: &'static str,
) -> Result<Option<&'a [u8]>, Malformed> {
    if is_next(input, tag) {
        read_value(input, tag, error_text).map(Some)
    } else {
        Ok(None)
    }
}

/// An optional boolean; false if it is absent.
fn read_boolean(input: &mut SliceReader<'_>, error_text: &'static str) -> Result<bool, Malformed> {
    match read_optional(input, Tag::Boolean, error_text)? {
        None | Some([0]) => Ok(false),
        Some([0xff]) => Ok(true),
        Some(_) => Err(Malformed(error_text)),
    }
}

/// An object identifier. Each arc must be minimally encoded and have at most 31 bits.
fn read_identifier<'a>(
    input: &mut SliceReader<'a>,
    error_text: &'static str,
) -> Result<&'a [u8], Malformed> {
    let id = read_value(input, Tag::ObjectIdentifier, error_text)?;
    let is_valid = |number: &[u8]| {
        let add = |sum: u64, byte: &u8| (sum << 7) | u64::from(byte & 0x7f);
        let is_short = number.len() <= 5 && number[0] != 0x80;
        is_short && number.iter().fold(0, add) <= i32::MAX as u64
    };
    let mut numbers = id.split_inclusive(|byte| *byte < 0x80);
    match id.last() {
        Some(..0x80) if numbers.all(is_valid) => Ok(id),
        _ => Err(Malformed(error_text)),
    }
}

/// The bytes of an integer, which must be minimally encoded.
fn read_integer<'a>(
    input: &mut SliceReader<'a>,
    error_text: &'static str,
) -> Result<&'a [u8], Malformed> {
    match read_value(input, Tag::Integer, error_text)? {
        [] | [0, ..0x80, ..] | [0xff, 0x80..=0xff, ..] => Err(Malformed(error_text)),
        number => Ok(number),
    }
}

fn is_negative(number: &[u8]) -> bool {
    number.first().is_some_and(|first| *first >= 0x80)
}

/// Converts an integer to a count.
fn to_count(number: &[u8]) -> Option<usize> {
    if is_negative(number) || strip_leading_zeros(number).len() >= size_of::<usize>() {
        return None;
    }
    let add = |sum: usize, byte: &u8| (sum << 8) | usize::from(*byte);
    Some(number.iter().fold(0, add))
}

/// The bytes of a bit string of whole bytes.
fn read_bits<'a>(
    input: &mut SliceReader<'a>,
    error_text: &'static str,
) -> Result<&'a [u8], Malformed> {
    match read_value(input, Tag::BitString, error_text)? {
        [0, bytes @ ..] => Ok(bytes),
        _ => Err(Malformed(error_text)),
    }
}

/// An integer without the leading zeros that DER may add.
fn strip_leading_zeros(number: &[u8]) -> &[u8] {
    let zeros = number.iter().take_while(|byte| **byte == 0).count();
    &number[zeros..]
}
