//! Builds certificates that libraries no longer create, by editing valid ones. The end-to-end tests use this file too.

use rcgen::{KeyPair, SigningKey};

/// Tags in DER.
const BIT_STRING: u8 = 0x03;
const SEQUENCE: u8 = 0x30;
const VERSION: u8 = 0xa0;
const EXTENSIONS: u8 = 0xa3;

/// Encodes a value in DER. A length from 0x80 on is preceded by 0x81 or 0x82, for one or two bytes of length.
pub fn value(tag: u8, content: &[u8]) -> Vec<u8> {
    let length = u16::try_from(content.len()).unwrap().to_be_bytes();
    let header = match length {
        [0, short @ ..0x80] => vec![tag, short],
        [0, long] => vec![tag, 0x81, long],
        [high, low] => vec![tag, 0x82, high, low],
    };
    [&header, content].concat()
}

/// The content of the first DER value in `bytes`, and the offset at which that value ends.
fn read_first_value(bytes: &[u8]) -> (&[u8], usize) {
    let (header_bytes, length) = match bytes[1] {
        0x82 => (4, usize::from(u16::from_be_bytes([bytes[2], bytes[3]]))),
        0x81 => (3, usize::from(bytes[2])),
        short => (2, usize::from(short)),
    };
    (
        &bytes[header_bytes..header_bytes + length],
        header_bytes + length,
    )
}

/// The TBSCertificate's fields in DER: version, serial, algorithm, issuer, validity, subject, key, extensions.
pub fn parts(certificate: &[u8]) -> Vec<Vec<u8>> {
    let (outer, _) = read_first_value(certificate);
    let (mut rest, _) = read_first_value(outer);
    let mut parts = Vec::new();
    while !rest.is_empty() {
        let (_, part_end) = read_first_value(rest);
        let (part, after) = rest.split_at(part_end);
        parts.push(part.to_vec());
        rest = after;
    }
    parts
}

/// Signs modified parts. `algorithm` is the one with which `key` signed the original certificate.
pub fn sign(parts: &[Vec<u8>], algorithm: &[u8], key: &KeyPair) -> Vec<u8> {
    let tbs_certificate = value(SEQUENCE, &parts.concat());
    // A bit string begins with its number of unused bits.
    let signature = [&[0], key.sign(&tbs_certificate).unwrap().as_slice()].concat();
    let signature = value(BIT_STRING, &signature);
    value(
        SEQUENCE,
        &[&tbs_certificate, algorithm, &signature].concat(),
    )
}

/// Reissues a certificate as version 1, without extensions, as a bare `openssl x509 -req` would.
pub fn version_1(certificate: &[u8], issuer: &KeyPair) -> Vec<u8> {
    let mut parts = parts(certificate);
    // The signature algorithm follows the version and the serial number.
    let algorithm = parts[2].clone();
    // The first byte of a field is its tag.
    parts.retain(|part| ![VERSION, EXTENSIONS].contains(&part[0]));
    sign(&parts, &algorithm, issuer)
}
