//! Parses certificates and revocation lists as Go's `crypto/x509` does.
//!
//! etcd accepts what Go can parse, so this parser accepts and rejects the same. Other parsers reject certificates that
//! real clusters have: version 1, long serial numbers, or a leaf that is marked as a CA.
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

/// Each standard extension has the OID `2.5.29.N`. This is the prefix, and the constants below are the values of `N`.
const EXTENSION_OID_PREFIX: [u8; 2] = [0x55, 0x1d];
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
const COMMON_NAME_OID: [u8; 3] = [0x55, 0x04, 0x03];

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
const KEY_USAGE_BIT_COUNT: usize = 9;

/// The DER helpers require an error text. Callers that discard the error pass this one.
const IGNORED_ERROR: &str = "";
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
    /// The signature algorithm: the content of its DER `AlgorithmIdentifier`.
    pub algorithm: Vec<u8>,
    /// The signature.
    pub signature: Vec<u8>,
    /// The issuer name, in DER. Chain building compares it with subject names byte by byte.
    pub issuer: Vec<u8>,
    /// The subject name, in DER.
    pub subject: Vec<u8>,
    issuer_common_name: Option<String>,
    common_name: Option<String>,
    /// The validity period, as times since the Unix epoch.
    not_before: Duration,
    not_after: Duration,
    /// The subject's public key.
    pub key: PublicKey,
    /// The certificate's extensions.
    pub extensions: Extensions,
}

/// A public key.
#[derive(Clone, Debug)]
pub struct PublicKey {
    /// The whole key, as a `SubjectPublicKeyInfo` in DER.
    pub info: Vec<u8>,
    /// The key's algorithm with its parameters, without the outer tag.
    pub algorithm: Vec<u8>,
    /// The key's own bytes.
    pub bits: Vec<u8>,
}

impl PublicKey {
    /// The size in bits of an RSA key, if it is too short for the TLS library. etcd would accept it from 1024 bits.
    pub fn short_rsa_bits(&self) -> Option<usize> {
        if !self.algorithm.starts_with(&RSA_ENCRYPTION) {
            return None;
        }
        // An RSA key is a sequence that begins with the modulus.
        let mut key = der_reader(&self.bits, IGNORED_ERROR).ok()?;
        let mut fields = read_sequence(&mut key, IGNORED_ERROR).ok()?;
        let modulus = strip_leading_zeros(read_integer(&mut fields, IGNORED_ERROR).ok()?);
        let leading_zero_bits = usize::try_from(modulus.first()?.leading_zeros()).ok()?;
        let key_bits = modulus.len() * 8 - leading_zero_bits;
        (key_bits < MIN_RSA_BITS).then_some(key_bits)
    }
}

/// The extensions that matter for TLS.
#[derive(Clone, Debug, Default)]
pub struct Extensions {
    /// Whether there is an unknown critical extension. Such a certificate must not be trusted.
    pub has_unknown_critical: bool,
    /// The basic constraints: whether the certificate is a CA, and the maximum number of CAs between it and a leaf.
    pub basic_constraints: Option<(bool, Option<usize>)>,
    /// Whether the key usage allows signing certificates; `None` if it is unrestricted.
    may_sign_certificates: Option<bool>,
    extended_usages: Usages,
    /// The subject alternative names.
    pub alt_names: AltNames,
    /// The names that a CA may certify.
    pub name_constraints: Option<NameConstraints>,
    /// The subject key identifier.
    pub subject_key_id: Vec<u8>,
    /// The authority key identifier.
    pub authority_key_id: Vec<u8>,
    /// Whether the certificate requires a policy in the certificates below it.
    pub requires_policy: bool,
}

/// Extended key usages.
#[derive(Clone, Copy, Debug, Default)]
struct Usages {
    /// A certificate that lists no extended key usage is valid for all.
    has_listed_usages: bool,
    client: bool,
    server: bool,
}

impl X509 {
    /// Parses a certificate.
    ///
    /// # Errors
    /// The certificate is malformed by Go's rules.
    pub fn read(certificate: &CertificateDer<'_>) -> Result<Self, Malformed> {
        let (mut after_tbs, signed) = split_signed(certificate, "malformed certificate")?;
        let error_text = "malformed tbs certificate";
        let mut tbs = der_reader(signed, error_text)?;
        let mut tbs = read_sequence(&mut tbs, error_text)?;

        // The fields of the signed part, TBSCertificate, in their order.
        let version = read_version(&mut tbs)?;
        let serial = read_integer(&mut tbs, "malformed serial number")?;
        if is_negative(serial) {
            return Err(Malformed("negative serial number"));
        }
        let algorithm = read_algorithm(&mut tbs, &mut after_tbs)?;
        let (issuer, issuer_common_name) = read_name(&mut tbs, "malformed issuer")?;
        let mut validity = read_sequence(&mut tbs, "malformed validity")?;
        let not_before = read_time(&mut validity)?;
        let not_after = read_time(&mut validity)?;
        let (subject, common_name) = read_name(&mut tbs, "malformed subject")?;
        let key = read_public_key(&mut tbs)?;
        if version >= 2 {
            // Skip the unique identifiers of the issuer (tag 1) and the subject (tag 2), which nothing uses.
            for number in [1, 2] {
                read_optional(&mut tbs, primitive_tag(number), "malformed uniqueID")?;
            }
        }
        let extensions = if version == 3 {
            Extensions::read(&mut tbs)?
        } else {
            Extensions::default()
        };

        Ok(Self {
            raw: certificate.to_vec(),
            version,
            serial: strip_leading_zeros(serial).to_vec(),
            signed: signed.to_vec(),
            algorithm: algorithm.to_vec(),
            signature: read_bit_string(&mut after_tbs, "malformed signature")?.to_vec(),
            issuer: issuer.to_vec(),
            subject: subject.to_vec(),
            issuer_common_name,
            common_name,
            not_before,
            not_after,
            key,
            extensions,
        })
    }

    /// The start and end of the certificate's validity period, since the Unix epoch.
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
        self.issuer_common_name.clone()
    }

    /// Whether this certificate may sign others. It must be a CA by its basic constraints, or predate them (version 1
    /// or 2), and its key usage must allow signing.
    pub fn may_sign(&self) -> bool {
        let is_ca = match self.extensions.basic_constraints {
            Some((is_ca, _)) => is_ca,
            None => self.version < 3,
        };
        is_ca && self.extensions.may_sign_certificates.unwrap_or(true)
    }

    /// Whether its extended key usage allows a purpose. A certificate without one allows all.
    pub fn is_valid_for(&self, usage: Usage) -> bool {
        let Usages {
            has_listed_usages,
            client,
            server,
        } = self.extensions.extended_usages;
        let is_listed = match usage {
            Usage::Client => client,
            Usage::Server => server,
        };
        !has_listed_usages || is_listed
    }

    /// The public key without its `SubjectPublicKeyInfo` wrapper.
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
    /// Reads the optional list of extensions, which has the tag 3 within the signed part of a certificate.
    fn read(tbs: &mut SliceReader<'_>) -> Result<Self, Malformed> {
        let error_text = "malformed extensions";
        let mut extensions = Self::default();
        let Some(list) = read_optional(tbs, constructed_tag(3), error_text)? else {
            return Ok(extensions);
        };
        let mut list = der_reader(list, error_text)?;
        let mut list = read_sequence(&mut list, error_text)?;
        let mut seen_ids = HashSet::new();
        while !list.is_finished() {
            let mut extension = read_sequence(&mut list, "malformed extension")?;
            let id = read_oid(&mut extension, "malformed extension OID field")?;
            let is_critical =
                read_optional_boolean(&mut extension, "malformed extension critical field")?;
            let content = read_value(
                &mut extension,
                Tag::OctetString,
                "malformed extension value field",
            )?;
            if !seen_ids.insert(id) {
                return Err(Malformed("certificate contains duplicate extension"));
            }
            let is_known = extensions.read_extension(id, is_critical, content)?;
            extensions.has_unknown_critical |= is_critical && !is_known;
        }
        Ok(extensions)
    }

    /// Reads one extension; returns whether it is known.
    fn read_extension(
        &mut self,
        id: &[u8],
        is_critical: bool,
        content: &[u8],
    ) -> Result<bool, Malformed> {
        // RFC 5280 forbids marking some extensions as critical, and Go enforces that.
        let reject_if_critical = |error_text| {
            if is_critical {
                Err(Malformed(error_text))
            } else {
                Ok(())
            }
        };
        let extension_number = match id.strip_prefix(&EXTENSION_OID_PREFIX) {
            Some(&[extension_number]) => extension_number,
            _ if id == AUTHORITY_INFORMATION => {
                reject_if_critical("authority info access incorrectly marked critical")?;
                return Ok(true);
            }
            _ => return Ok(false),
        };

        let content = &mut der_reader(content, "malformed extension value field")?;
        match extension_number {
            SUBJECT_KEY_ID => {
                reject_if_critical("subject key identifier incorrectly marked critical")?;
                let error_text = "invalid subject key identifier";
                self.subject_key_id = read_value(content, Tag::OctetString, error_text)?.to_vec();
            }
            AUTHORITY_KEY_ID => {
                reject_if_critical("authority key identifier incorrectly marked critical")?;
                let error_text = "invalid authority key identifier";
                let mut parts = read_sequence(content, error_text)?;
                let key_id = read_optional(&mut parts, primitive_tag(0), error_text)?;
                self.authority_key_id = key_id.unwrap_or_default().to_vec();
            }
            KEY_USAGE => self.may_sign_certificates = read_key_usage(content)?,
            BASIC_CONSTRAINTS => self.basic_constraints = Some(read_basic_constraints(content)?),
            EXTENDED_KEY_USAGE => self.extended_usages.read(content)?,
            ALT_NAMES => {
                self.alt_names = AltNames::read(content)?;
                // As in Go, the extension counts as unknown if it has no name of a known kind.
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
                let require_explicit_policy =
                    read_optional(&mut parts, primitive_tag(0), error_text)?;
                self.requires_policy |= require_explicit_policy.is_some();
            }
            // A mapping of anyPolicy is invalid. Setting `requires_policy` makes chain verification reject it.
            POLICY_MAPPINGS => self.requires_policy |= maps_any_policy(content)?,
            // Policies and their inhibition have no effect unless a policy is required, so only check their syntax.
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
        let mut extended_usages = read_sequence(extension, error_text)?;
        while !extended_usages.is_finished() {
            let usage = read_oid(&mut extended_usages, error_text)?;
            let is_any = usage == ANY_USAGE;
            self.has_listed_usages = true;
            self.client |= is_any || usage == CLIENT_AUTH;
            self.server |= is_any || usage == SERVER_AUTH;
        }
        Ok(())
    }
}

/// Whether the key may sign certificates. `None` if no bit is set: the extension then counts as missing.
fn read_key_usage(extension: &mut SliceReader<'_>) -> Result<Option<bool>, Malformed> {
    // The first byte of a bit string counts its unused bits. The flags follow, most significant bit first.
    let flags = read_value(extension, Tag::BitString, "invalid key usage")?
        .get(1..)
        .ok_or(Malformed("invalid key usage"))?;
    let is_set = |bit: usize| {
        let byte = flags.get(bit / 8).copied().unwrap_or_default();
        byte & (0x80 >> (bit % 8)) != 0
    };
    let has_listed_usages = (0..KEY_USAGE_BIT_COUNT).any(is_set);
    Ok(has_listed_usages.then(|| is_set(KEY_CERT_SIGN_BIT)))
}

/// Whether the certificate is a CA, and its maximum path length.
fn read_basic_constraints(
    extension: &mut SliceReader<'_>,
) -> Result<(bool, Option<usize>), Malformed> {
    let error_text = "invalid basic constraints";
    let mut parts = read_sequence(extension, error_text)?;
    let is_ca = read_optional_boolean(&mut parts, error_text)?;
    let max_path_length = if is_next(&parts, Tag::Integer) {
        Some(to_usize(read_integer(&mut parts, error_text)?).ok_or(Malformed(error_text))?)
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
        // A mapping has two policies: that of the issuer and that of the subject.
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
    let mut seen_policies = HashSet::new();
    while !policies.is_finished() {
        let mut policy = read_sequence(&mut policies, error_text)?;
        if !seen_policies.insert(read_value(&mut policy, Tag::ObjectIdentifier, error_text)?) {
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
        let (mut after_tbs, signed) = split_signed(list, error_text)?;
        let mut tbs = der_reader(signed, error_text)?;
        let mut tbs = read_sequence(&mut tbs, error_text)?;
        // Only version 2 is supported, which is encoded as 1.
        if !is_next(&tbs, Tag::Integer) || read_integer(&mut tbs, error_text)? != [1] {
            return Err(Malformed("unsupported crl version"));
        }
        read_algorithm(&mut tbs, &mut after_tbs)?;
        let (issuer, _) = read_name(&mut tbs, "malformed issuer")?;
        // Skip the time of this update, and the optional time of the next one.
        read_time(&mut tbs)?;
        if is_next(&tbs, Tag::UtcTime) || is_next(&tbs, Tag::GeneralizedTime) {
            read_time(&mut tbs)?;
        }
        let mut serials = HashSet::new();
        if is_next(&tbs, Tag::Sequence) {
            let mut revoked_entries = read_sequence(&mut tbs, error_text)?;
            while !revoked_entries.is_finished() {
                let mut entry = read_sequence(&mut revoked_entries, error_text)?;
                let serial = read_integer(&mut entry, "malformed serial number")?;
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
    let mut input = der_reader(der, error_text)?;
    let mut after_tbs = read_sequence(&mut input, error_text)?;
    if !input.is_finished() {
        return Err(Malformed("trailing data"));
    }
    let signed = after_tbs.tlv_bytes().map_err(|_| Malformed(error_text))?;
    Ok((after_tbs, signed))
}

/// The signature algorithm, which must be the same inside and outside the signed part.
fn read_algorithm<'a>(
    tbs: &mut SliceReader<'a>,
    after_tbs: &mut SliceReader<'a>,
) -> Result<&'a [u8], Malformed> {
    let inner_algorithm = read_value(
        tbs,
        Tag::Sequence,
        "malformed signature algorithm identifier",
    )?;
    let outer_algorithm = read_value(after_tbs, Tag::Sequence, "malformed algorithm identifier")?;
    if inner_algorithm == outer_algorithm {
        Ok(inner_algorithm)
    } else {
        Err(Malformed(
            "inner and outer signature algorithm identifiers don't match",
        ))
    }
}

/// The certificate's version, 1 to 3. It is encoded as 0 to 2, and is 1 if the field is missing.
fn read_version(tbs: &mut SliceReader<'_>) -> Result<u8, Malformed> {
    let error_text = "malformed version";
    let Some(version) = read_optional(tbs, constructed_tag(0), error_text)? else {
        return Ok(1);
    };
    match read_integer(&mut der_reader(version, error_text)?, error_text)? {
        [version @ 0..=2] => Ok(version + 1),
        _ => Err(Malformed("invalid version")),
    }
}

fn read_public_key(tbs: &mut SliceReader<'_>) -> Result<PublicKey, Malformed> {
    let error_text = "malformed spki";
    let info = tbs.tlv_bytes().map_err(|_| Malformed(error_text))?;
    let mut parts = der_reader(info, error_text)?;
    let mut parts = read_sequence(&mut parts, error_text)?;
    let algorithm = read_value(
        &mut parts,
        Tag::Sequence,
        "malformed public key algorithm identifier",
    )?;
    Ok(PublicKey {
        info: info.to_vec(),
        algorithm: algorithm.to_vec(),
        bits: read_bit_string(&mut parts, "malformed subjectPublicKey")?.to_vec(),
    })
}

/// A distinguished name in DER, and the last common name in it.
fn read_name<'a>(
    tbs: &mut SliceReader<'a>,
    error_text: &'static str,
) -> Result<(&'a [u8], Option<String>), Malformed> {
    let der = tbs.tlv_bytes().map_err(|_| Malformed(error_text))?;
    let invalid_name_error = "invalid RDNSequence";
    // A name is a sequence of sets, and each set holds attributes with a type and a text.
    let mut common_name = None;
    let mut parts = der_reader(der, invalid_name_error)?;
    let mut parts = read_sequence(&mut parts, invalid_name_error)?;
    while !parts.is_finished() {
        let mut set = der_reader(
            read_value(&mut parts, Tag::Set, invalid_name_error)?,
            invalid_name_error,
        )?;
        while !set.is_finished() {
            let mut attribute = read_sequence(&mut set, "invalid RDNSequence: invalid attribute")?;
            let error_text = "invalid RDNSequence: invalid attribute type";
            let kind = read_oid(&mut attribute, error_text)?;
            let text = AnyRef::decode(&mut attribute)
                .ok()
                .and_then(decode_string)
                .ok_or(Malformed("invalid RDNSequence: invalid attribute value"))?;
            if kind == COMMON_NAME_OID {
                common_name = Some(text);
            }
        }
    }
    Ok((der, common_name))
}

/// Decodes the text of a name's attribute, in any of the string types that Go accepts.
fn decode_string(any: AnyRef<'_>) -> Option<String> {
    let bytes = any.value();
    let decode_latin1_if = |is_allowed: fn(&u8) -> bool| {
        let is_valid = bytes.iter().all(is_allowed);
        is_valid.then(|| bytes.iter().copied().map(char::from).collect())
    };
    match any.tag() {
        Tag::Utf8String => String::from_utf8(bytes.to_vec()).ok(),
        // Treated as Latin-1, as is common practice.
        Tag::TeletexString => decode_latin1_if(|_| true),
        Tag::PrintableString => decode_latin1_if(|byte| {
            // The standard does not allow `*` and `&`, but real certificates have them.
            byte.is_ascii_alphanumeric() || b" '()+,-./:=?*&".contains(byte)
        }),
        Tag::Ia5String => decode_latin1_if(u8::is_ascii),
        Tag::NumericString => decode_latin1_if(|byte| byte.is_ascii_digit() || *byte == b' '),
        // UCS-2 in big-endian order, with an optional terminator. Surrogates and noncharacters are invalid.
        Tag::BmpString => {
            let (pairs, []) = bytes.as_chunks::<2>() else {
                return None;
            };
            // Drop the optional NUL terminator.
            let pairs = pairs.strip_suffix(&[[0, 0]]).unwrap_or(pairs);
            let units: Vec<u16> = pairs.iter().copied().map(u16::from_be_bytes).collect();
            let is_surrogate_or_noncharacter =
                |unit: &u16| matches!(unit, 0xd800..=0xdfff | 0xfdd0..=0xfdef | 0xfffe..);
            let is_valid = !units.iter().any(is_surrogate_or_noncharacter);
            is_valid.then(|| String::from_utf16(&units).ok()).flatten()
        }
        _ => None,
    }
}

/// The number of digits after the year of a time: `MMDDhhmmss` or `MMDDhhmm`.
const DIGITS_WITH_SECONDS: usize = 10;
const DIGITS_WITHOUT_SECONDS: usize = 8;
/// Parses a UTCTime or GeneralizedTime as time since the Unix epoch. Earlier times count as 1970.
fn read_time(input: &mut SliceReader<'_>) -> Result<Duration, Malformed> {
    let any = AnyRef::decode(input).map_err(|_| Malformed("unsupported time format"))?;
    let text = std::str::from_utf8(any.value()).unwrap_or_default();
    match any.tag() {
        Tag::UtcTime => {
            // YYMMDDhhmmss, or the same without seconds.
            let year_digits = 2;
            parse_time(text, year_digits, DIGITS_WITH_SECONDS)
                .or_else(|| parse_time(text, year_digits, DIGITS_WITHOUT_SECONDS))
                .ok_or(Malformed("malformed UTCTime"))
        }
        Tag::GeneralizedTime => {
            let year_digits = 4;
            parse_time(text, year_digits, DIGITS_WITH_SECONDS)
                .ok_or(Malformed("malformed GeneralizedTime"))
        }
        _ => Err(Malformed("unsupported time format")),
    }
}

/// Parses a time: a year of `year_digits` digits, `other_digits` digits from the month on, and a time zone.
fn parse_time(text: &str, year_digits: usize, other_digits: usize) -> Option<Duration> {
    let (digits, zone) = text.split_at_checked(year_digits + other_digits)?;
    let parse_number = |digits: &str| {
        if digits.bytes().all(|byte| byte.is_ascii_digit()) {
            digits.parse::<u16>().ok()
        } else {
            None
        }
    };

    let (year, month_onward) = digits.split_at_checked(year_digits)?;
    let full_year = match (year_digits, parse_number(year)?) {
        // Two digits mean 1950 to 2049.
        (2, year @ ..50) => 2000 + year,
        (2, year) => 1900 + year,
        (_, year) => year,
    };

    // Each field has two digits. Missing seconds stay 0.
    let mut parts = [0; 5];
    for (part, digits) in parts.iter_mut().zip(month_onward.as_bytes().chunks(2)) {
        *part = u8::try_from(parse_number(std::str::from_utf8(digits).ok()?)?).ok()?;
    }
    let [month, day, hour, minute, second] = parts;
    // `DateTime` cannot represent times before 1970. In certificates they only mean "long ago".
    let is_before_epoch = full_year < 1970;
    let representable_year = if is_before_epoch { 1970 } else { full_year };
    let time = DateTime::new(representable_year, month, day, hour, minute, second)
        .ok()?
        .unix_duration();

    // The zone is `Z`, or an offset such as `+0100`. Go rejects `+0000`, because a zero offset must be written as `Z`.
    let time = match zone.as_bytes() {
        b"Z" => time,
        [sign @ (b'+' | b'-'), offset_digits @ ..]
            if offset_digits.len() == 4 && offset_digits != b"0000" =>
        {
            let hhmm = u64::from(parse_number(std::str::from_utf8(offset_digits).ok()?)?);
            let (hours, minutes) = (hhmm / 100, hhmm % 100);
            let offset = Duration::from_secs((hours * 60 + minutes) * 60);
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

/// The context-specific tag `[number]` of a value that holds other DER values.
pub(crate) fn constructed_tag(number: u32) -> Tag {
    Tag::ContextSpecific {
        constructed: true,
        number: TagNumber(number),
    }
}

/// The context-specific tag `[number]` of a value that holds plain bytes.
fn primitive_tag(number: u32) -> Tag {
    Tag::ContextSpecific {
        constructed: false,
        number: TagNumber(number),
    }
}

pub(crate) fn der_reader<'a>(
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

/// Reads the next value, which must be a sequence, and returns a reader for its elements.
pub(crate) fn read_sequence<'a>(
    input: &mut SliceReader<'a>,
    error_text: &'static str,
) -> Result<SliceReader<'a>, Malformed> {
    der_reader(read_value(input, Tag::Sequence, error_text)?, error_text)
}

fn is_next(input: &SliceReader<'_>, tag: Tag) -> bool {
    !input.is_finished() && Tag::peek(input).is_ok_and(|next| next == tag)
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

/// An absent boolean is false.
fn read_optional_boolean(
    input: &mut SliceReader<'_>,
    error_text: &'static str,
) -> Result<bool, Malformed> {
    match read_optional(input, Tag::Boolean, error_text)? {
        None | Some([0]) => Ok(false),
        Some([0xff]) => Ok(true),
        Some(_) => Err(Malformed(error_text)),
    }
}

/// An object identifier. Each arc must be minimally encoded and have at most 31 bits.
fn read_oid<'a>(
    input: &mut SliceReader<'a>,
    error_text: &'static str,
) -> Result<&'a [u8], Malformed> {
    let id = read_value(input, Tag::ObjectIdentifier, error_text)?;
    // Each arc has seven bits per byte, and ends with a byte below 0x80. A leading 0x80 would be a redundant zero.
    let is_valid_arc = |arc: &[u8]| {
        let append_seven_bits = |sum: u64, byte: &u8| (sum << 7) | u64::from(byte & 0x7f);
        // 31 bits need at most five bytes.
        let is_short_and_minimal = arc.len() <= 5 && arc[0] != 0x80;
        is_short_and_minimal && arc.iter().fold(0, append_seven_bits) <= i32::MAX as u64
    };
    let mut arcs = id.split_inclusive(|byte| *byte < 0x80);
    match id.last() {
        Some(..0x80) if arcs.all(is_valid_arc) => Ok(id),
        _ => Err(Malformed(error_text)),
    }
}

/// The bytes of an integer, which must be minimally encoded.
fn read_integer<'a>(
    input: &mut SliceReader<'a>,
    error_text: &'static str,
) -> Result<&'a [u8], Malformed> {
    match read_value(input, Tag::Integer, error_text)? {
        // The integer is empty, or begins with a byte that only repeats the sign of the next one.
        [] | [0, ..0x80, ..] | [0xff, 0x80..=0xff, ..] => Err(Malformed(error_text)),
        number => Ok(number),
    }
}

fn is_negative(number: &[u8]) -> bool {
    number.first().is_some_and(|first| *first >= 0x80)
}

/// Converts a big-endian integer; `None` if it is negative or has as many bytes as a `usize`, or more.
fn to_usize(number: &[u8]) -> Option<usize> {
    if is_negative(number) || strip_leading_zeros(number).len() >= size_of::<usize>() {
        return None;
    }
    let append_byte = |sum: usize, byte: &u8| (sum << 8) | usize::from(*byte);
    Some(number.iter().fold(0, append_byte))
}

/// The bytes of a bit string. Its first byte, the number of unused bits, must be 0.
fn read_bit_string<'a>(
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
