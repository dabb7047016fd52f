//! The public keys of an issuer (RFC 7517), and the check of a signature.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use jwt::{Algorithm, KeyType, PublicKey, VerifyingKey};
use serde::Deserialize;
use serde_json::Value;

use crate::{
    limits::{MAX_KEYS, MAX_KEYS_TRIED},
    refusal::{Reason, Refusal, quote},
    token::Token,
};

/// The sizes of RSA keys that are accepted, in bytes.
const RSA_BYTES_RANGE: std::ops::RangeInclusive<usize> = 2048 / 8..=8192 / 8;

/// The first byte of an elliptic curve point in the uncompressed encoding, which has both coordinates.
const UNCOMPRESSED_POINT: u8 = 4;

/// The accepted algorithm with this name. HMAC is refused, because a public key could be used as its shared secret.
pub(crate) fn accepted_algorithm(name: &str) -> Option<Algorithm> {
    // RFC 9864 adds "Ed25519" as a second name for EdDSA.
    let name = if name == "Ed25519" { "EdDSA" } else { name };
    Algorithm::from_name(name).filter(|algorithm| algorithm.key_type() != KeyType::Secret)
}

/// The signing keys of an issuer.
#[derive(Default)]
pub(crate) struct KeySet {
    keys: Vec<Key>,
    /// The JSON document that the keys came from, kept to save it and to detect changes.
    document: Value,
    /// The number of keys in the document that cannot verify tokens.
    pub skipped: usize,
}

struct Key {
    id: Option<String>,
    key_type: KeyType,
    /// The only algorithm that the key may be used with, if the issuer names one.
    algorithm: Option<Algorithm>,
    public: PublicKey,
}

// A JSON Web Key, with the field names of RFC 7517 and RFC 7518. `n` and `e` are the modulus and the exponent of an RSA
// key. `x` and `y` are the coordinates of a point on the curve `crv`.
#[derive(Deserialize)]
struct Jwk {
    kty: String,
    kid: Option<String>,
    alg: Option<String>,
    #[serde(rename = "use")]
    purpose: Option<String>,
    key_ops: Option<Vec<String>>,
    crv: Option<String>,
    n: Option<String>,
    e: Option<String>,
    x: Option<String>,
    y: Option<String>,
}

impl KeySet {
    pub fn parse(bytes: &[u8]) -> Result<Self, String> {
        let document = serde_json::from_slice(bytes);
        Self::from_document(document.map_err(|error| format!("the key set is not JSON: {error}"))?)
    }

    /// Reads the keys of a JWKS document. Keys for other purposes or of unknown types are skipped, as RFC 7517 asks.
    pub fn from_document(document: Value) -> Result<Self, String> {
        let listed = document.get("keys").and_then(Value::as_array);
        let listed = listed.ok_or("the document is not a key set: it has no array \"keys\"")?;
        let keys: Vec<Key> = listed.iter().filter_map(Key::from_jwk).collect();
        if keys.len() > MAX_KEYS {
            return Err(format!("the key set has more than {MAX_KEYS} signing keys"));
        }
        Ok(Self {
            skipped: listed.len() - keys.len(),
            keys,
            document,
        })
    }

    pub fn len(&self) -> usize {
        self.keys.len()
    }

    pub fn document(&self) -> &Value {
        &self.document
    }

    /// Checks that one of the keys has signed the token.
    pub fn check_signature(&self, token: &Token<'_>) -> Result<(), Refusal> {
        let algorithm = token.algorithm()?;
        let id = token.key_id();
        // A candidate key suits the token's algorithm, and has the token's key ID. A missing ID matches any ID.
        let is_candidate = |key: &&Key| {
            key.key_type == algorithm.key_type()
                && key
                    .algorithm
                    .is_none_or(|key_algorithm| key_algorithm == algorithm)
                && (id.is_none() || key.id.is_none() || key.id.as_deref() == id)
        };
        let mut reason = Reason::UnknownKey;
        for key in self.keys.iter().filter(is_candidate).take(MAX_KEYS_TRIED) {
            let key = VerifyingKey::new(algorithm, &key.public);
            if key.is_some_and(|key| key.has_signed(&token.jwt)) {
                return Ok(());
            }
            reason = Reason::Signature;
        }
        let id = id.map_or_else(|| "without an ID".to_owned(), quote);
        Err(reason.because(match reason {
            Reason::Signature => format!("its signature does not match the key {id}"),
            _ if self.keys.is_empty() => "this server has no keys of its issuer".to_owned(),
            _ => format!("its issuer has no {algorithm} key {id}; it may have been rotated"),
        }))
    }
}

impl Key {
    /// Parses a JSON Web Key. `None` if it is invalid, of an unsupported type, or not meant for verifying signatures.
    fn from_jwk(value: &Value) -> Option<Self> {
        let jwk = Jwk::deserialize(value).ok()?;
        let may_verify = |operations: &Vec<String>| operations.iter().any(|op| op == "verify");
        if jwk.purpose.as_ref().is_some_and(|purpose| purpose != "sig")
            || !jwk.key_ops.as_ref().is_none_or(may_verify)
        {
            return None;
        }

        // Encodes the key's point, with each coordinate padded with leading zeros to the curve's size in bytes.
        let encode_point = |coordinate_bytes: usize| {
            let x = decode_number(jwk.x.as_ref()?)?;
            let y = decode_number(jwk.y.as_ref()?)?;
            let mut point = vec![UNCOMPRESSED_POINT];
            for coordinate in [x, y] {
                let padding = coordinate_bytes.checked_sub(coordinate.len())?;
                point.resize(point.len() + padding, 0);
                point.extend(coordinate);
            }
            Some(PublicKey::Encoded(point))
        };

        let (key_type, public) = match (jwk.kty.as_str(), jwk.crv.as_deref()) {
            ("RSA", _) => {
                let modulus = decode_number(jwk.n.as_ref()?)
                    .filter(|n| RSA_BYTES_RANGE.contains(&n.len()))?;
                let exponent = decode_number(jwk.e.as_ref()?)?;
                (KeyType::Rsa, PublicKey::Rsa { modulus, exponent })
            }
            // The numbers are the bytes of one coordinate on each curve.
            ("EC", Some("P-256")) => (KeyType::P256, encode_point(32)?),
            ("EC", Some("P-384")) => (KeyType::P384, encode_point(48)?),
            ("EC", Some("P-521")) => (KeyType::P521, encode_point(66)?),
            ("OKP", Some("Ed25519")) => {
                let bytes = decode_base64url(jwk.x.as_ref()?).filter(|bytes| bytes.len() == 32)?;
                (KeyType::Ed25519, PublicKey::Encoded(bytes))
            }
            _ => return None,
        };

        let algorithm = match &jwk.alg {
            Some(name) => Some(
                accepted_algorithm(name)
                    .filter(|key_algorithm| key_algorithm.key_type() == key_type)?,
            ),
            None => None,
        };
        Some(Self {
            id: jwk.kid,
            key_type,
            algorithm,
            public,
        })
    }
}

/// Decodes base64url. It accepts padding, which some issuers add.
fn decode_base64url(text: &str) -> Option<Vec<u8>> {
    URL_SAFE_NO_PAD.decode(text.trim_end_matches('=')).ok()
}

/// Decodes a big-endian number and strips its leading zeros, because some issuers add them and others omit them.
fn decode_number(text: &str) -> Option<Vec<u8>> {
    let bytes = decode_base64url(text)?.into_iter();
    Some(bytes.skip_while(|byte| *byte == 0).collect())
}
