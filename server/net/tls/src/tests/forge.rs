//! Forges certificates that libraries no longer create, from ones that they do. The end-to-end tests use this file too.

use rcgen::{KeyPair, SigningKey};

/// Tags in DER.
const BIT_STRING: u8 = 0x03;
const SEQUENCE: u8 = 0x30;
const VERSION: u8 = 0xa0;
const EXTENSIONS: u8 = 0xa3;

/// A value in DER.
pub fn value(tag: u8, content: &[u8]) -> Vec<u8> {
    let length = u16::try_from(content.len()).unwrap().to_be_bytes();
    let header = match length {
        [0, short @ ..0x80] => vec![tag, short],
        [0, long] => vec![tag, 0x81, long],
        [high, low] => vec![tag, 0x82, high, low],
    };
    [&header, content].concat()
}

/// The content of the first value, and where it ends.
fn read_first_value(bytes: &[u8]) -> (&[u8], usize) {
    let (start, length) = match bytes[1] {
        0x82 => (4, usize::from(u16::from_be_bytes([bytes[2], bytes[3]]))),
        0x81 => (3, usize::from(bytes[2])),
        short => (2, usize::from(short)),
    };
    (&bytes[start..start + length], start + length)
}

/// The signed parts of a certificate: version, serial number, algorithm, issuer, validity, subject, key and extensions.
pub fn parts(certificate: &[u8]) -> Vec<Vec<u8>> {
    let (outer, _) = read_first_value(certificate);
    let (mut rest, _) = read_first_value(outer);
    let mut parts = Vec::new();
    while !rest.is_empty() {
        let (part, after) = rest.split_at(read_first_value(rest).1);
        parts.push(part.to_vec());
        rest = after;
    }
    parts
}

/// Signs modified parts. `algorithm` is the one with which `key` signed the original certificate.
pub fn sign(parts: &[Vec<u8>], algorithm: &[u8], key: &KeyPair) -> Vec<u8> {
    let inner = value(SEQUENCE, &parts.concat());
    let signature = [&[0], key.sign(&inner).unwrap().as_slice()].concat();
    let signature = value(BIT_STRING, &signature);
    value(SEQUENCE, &[&inner, algorithm, &signature].concat())
}

/// What a bare `openssl x509 -req` makes of a certificate's request: version 1, without extensions.
pub fn version_1(certificate: &[u8], issuer: &KeyPair) -> Vec<u8> {
    let mut parts = parts(certificate);
    let algorithm = parts[2].clone();
    parts.retain(|part| ![VERSION, EXTENSIONS].contains(&part[0]));
    sign(&parts, &algorithm, issuer)
}
