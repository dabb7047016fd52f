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
const RSA_BYTES: std::ops::RangeInclusive<usize> = 2048 / 8..=8192 / 8;

/// The first byte of a point that has both coordinates.
const UNCOMPRESSED_POINT: u8 = 4;

/// The accepted algorithms. None has a shared secret: the public key could then serve as that secret.
pub(crate) fn algorithm(name: &str) -> Option<Algorithm> {
    // RFC 9864 adds a second name.
    let name = if name == "Ed25519" { "EdDSA" } else { name };
    Algorithm::from_name(name).filter(|algorithm| algorithm.key_type() != KeyType::Secret)
}

/// The signing keys of an issuer.
#[derive(Default)]
pub(crate) struct KeySet {
    keys: Vec<Key>,
    /// The document that they are from, to save it and to detect changes.
    document: Value,
    /// The number of its keys that cannot verify tokens.
    pub skipped: usize,
}

struct Key {
    id: Option<String>,
    key_type: KeyType,
    /// The only algorithm that it may be used with.
    algorithm: Option<Algorithm>,
    public: PublicKey,
}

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

    /// Keys for other purposes or of unknown types are skipped, as RFC 7517 asks.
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
        let fits = |key: &&Key| {
            key.key_type == algorithm.key_type()
                && key.algorithm.is_none_or(|only| only == algorithm)
                && (id.is_none() || key.id.is_none() || key.id.as_deref() == id)
        };
        let mut refusal = Reason::UnknownKey;
        for key in self.keys.iter().filter(fits).take(MAX_KEYS_TRIED) {
            let key = VerifyingKey::new(algorithm, &key.public);
            if key.is_some_and(|key| key.has_signed(&token.jwt)) {
                return Ok(());
            }
            refusal = Reason::Signature;
        }
        let id = id.map_or_else(|| "without an ID".to_owned(), quote);
        Err(refusal.because(match refusal {
            Reason::Signature => format!("its signature does not match the key {id}"),
            _ if self.keys.is_empty() => "this server has no keys of its issuer".to_owned(),
            _ => format!("its issuer has no {algorithm} key {id}; it may have been rotated"),
        }))
    }
}

impl Key {
    fn from_jwk(value: &Value) -> Option<Self> {
        let jwk = Jwk::deserialize(value).ok()?;
        let may_verify = |operations: &Vec<String>| operations.iter().any(|op| op == "verify");
        if jwk.purpose.as_ref().is_some_and(|purpose| purpose != "sig")
            || !jwk.key_ops.as_ref().is_none_or(may_verify)
        {
            return None;
        }

        let point = |length| {
            let (x, y) = (number(jwk.x.as_ref()?)?, number(jwk.y.as_ref()?)?);
            let mut point = vec![UNCOMPRESSED_POINT];
            for coordinate in [x, y] {
                point.resize(
                    point.len() + usize::checked_sub(length, coordinate.len())?,
                    0,
                );
                point.extend(coordinate);
            }
            Some(PublicKey::Encoded(point))
        };

        let (key_type, public) = match (jwk.kty.as_str(), jwk.crv.as_deref()) {
            ("RSA", _) => {
                let modulus = number(jwk.n.as_ref()?).filter(|n| RSA_BYTES.contains(&n.len()))?;
                let exponent = number(jwk.e.as_ref()?)?;
                (KeyType::Rsa, PublicKey::Rsa { modulus, exponent })
            }
            ("EC", Some("P-256")) => (KeyType::P256, point(32)?),
            ("EC", Some("P-384")) => (KeyType::P384, point(48)?),
            ("EC", Some("P-521")) => (KeyType::P521, point(66)?),
            ("OKP", Some("Ed25519")) => {
                let bytes = decode(jwk.x.as_ref()?).filter(|bytes| bytes.len() == 32)?;
                (KeyType::Ed25519, PublicKey::Encoded(bytes))
            }
            _ => return None,
        };

        let algorithm = match &jwk.alg {
            Some(name) => Some(algorithm(name).filter(|only| only.key_type() == key_type)?),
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

/// Some issuers pad their keys.
fn decode(text: &str) -> Option<Vec<u8>> {
    URL_SAFE_NO_PAD.decode(text.trim_end_matches('=')).ok()
}

/// A big-endian number without leading zeros. Some issuers add one, and some omit them.
fn number(text: &str) -> Option<Vec<u8>> {
    let bytes = decode(text)?.into_iter();
    Some(bytes.skip_while(|byte| *byte == 0).collect())
}
