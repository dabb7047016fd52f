//! The public keys of an issuer (RFC 7517), and the check of a signature.

use std::fmt;

use aws_lc_rs::signature::{ECDSA_P521_SHA512_FIXED, UnparsedPublicKey};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use jsonwebtoken::{Algorithm as Common, DecodingKey};
use serde::Deserialize;
use serde_json::Value;

use crate::{
    limits::{MAX_KEYS, MAX_KEYS_TRIED},
    refusal::{Reason, Refusal, quote},
    token::Token,
};

/// The sizes of RSA keys that are accepted, in bytes.
const RSA_BYTES: std::ops::RangeInclusive<usize> = 2048 / 8..=8192 / 8;

/// The type and curve of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Rsa,
    P256,
    P384,
    P521,
    Ed25519,
}

/// A signature algorithm.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Algorithm {
    Common(Common),
    /// jsonwebtoken lacks it.
    Es512,
}

/// The accepted algorithms. None has a shared secret: the public key could then serve as that secret.
pub(crate) fn algorithm(name: &str) -> Option<(Algorithm, Kind)> {
    let (common, kind) = match name {
        "RS256" => (Common::RS256, Kind::Rsa),
        "RS384" => (Common::RS384, Kind::Rsa),
        "RS512" => (Common::RS512, Kind::Rsa),
        "PS256" => (Common::PS256, Kind::Rsa),
        "PS384" => (Common::PS384, Kind::Rsa),
        "PS512" => (Common::PS512, Kind::Rsa),
        "ES256" => (Common::ES256, Kind::P256),
        "ES384" => (Common::ES384, Kind::P384),
        "ES512" => return Some((Algorithm::Es512, Kind::P521)),
        // RFC 9864 adds the second name.
        "EdDSA" | "Ed25519" => (Common::EdDSA, Kind::Ed25519),
        _ => return None,
    };
    Some((Algorithm::Common(common), kind))
}

impl Algorithm {
    fn is_signed(self, token: &Token<'_>, key: &DecodingKey) -> bool {
        let signed = token.signed.as_bytes();
        match self {
            Self::Common(common) => {
                jsonwebtoken::crypto::verify(token.signature, signed, key, common).unwrap_or(false)
            }
            Self::Es512 => {
                let signature = URL_SAFE_NO_PAD.decode(token.signature).unwrap_or_default();
                let point = key.try_get_as_bytes().unwrap_or_default();
                let key = UnparsedPublicKey::new(&ECDSA_P521_SHA512_FIXED, point);
                key.verify(signed, &signature).is_ok()
            }
        }
    }
}

impl fmt::Display for Algorithm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Common(common) => write!(f, "{common:?}"),
            Self::Es512 => f.write_str("ES512"),
        }
    }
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
    kind: Kind,
    /// The only algorithm that it may be used with.
    algorithm: Option<Algorithm>,
    public: DecodingKey,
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
        Self::of(document.map_err(|error| format!("the key set is not JSON: {error}"))?)
    }

    /// Keys for other purposes or of unknown types are skipped, as RFC 7517 asks.
    pub fn of(document: Value) -> Result<Self, String> {
        let listed = document.get("keys").and_then(Value::as_array);
        let listed = listed.ok_or("the document is not a key set: it has no array \"keys\"")?;
        let keys: Vec<Key> = listed.iter().filter_map(Key::of).collect();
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
        let (algorithm, kind) = token.algorithm()?;
        let id = token.key_id();
        let fits = |key: &&Key| {
            key.kind == kind
                && key.algorithm.is_none_or(|only| only == algorithm)
                && (id.is_none() || key.id.is_none() || key.id.as_deref() == id)
        };
        let mut refusal = Reason::UnknownKey;
        for key in self.keys.iter().filter(fits).take(MAX_KEYS_TRIED) {
            if algorithm.is_signed(token, &key.public) {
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
    fn of(value: &Value) -> Option<Self> {
        let jwk = Jwk::deserialize(value).ok()?;
        let may_verify = |operations: &Vec<String>| operations.iter().any(|op| op == "verify");
        if jwk.purpose.as_ref().is_some_and(|purpose| purpose != "sig")
            || !jwk.key_ops.as_ref().is_none_or(may_verify)
        {
            return None;
        }
        let point = |length| {
            let (x, y) = (number(jwk.x.as_ref()?)?, number(jwk.y.as_ref()?)?);
            let mut point = vec![4];
            for coordinate in [x, y] {
                point.resize(
                    point.len() + usize::checked_sub(length, coordinate.len())?,
                    0,
                );
                point.extend(coordinate);
            }
            Some(DecodingKey::from_ec_der(&point))
        };
        let (kind, public) = match (jwk.kty.as_str(), jwk.crv.as_deref()) {
            ("RSA", _) => {
                let modulus = number(jwk.n.as_ref()?).filter(|n| RSA_BYTES.contains(&n.len()))?;
                let key = DecodingKey::from_rsa_raw_components(&modulus, &number(jwk.e.as_ref()?)?);
                (Kind::Rsa, key)
            }
            ("EC", Some("P-256")) => (Kind::P256, point(32)?),
            ("EC", Some("P-384")) => (Kind::P384, point(48)?),
            ("EC", Some("P-521")) => (Kind::P521, point(66)?),
            ("OKP", Some("Ed25519")) => {
                let bytes = decode(jwk.x.as_ref()?).filter(|bytes| bytes.len() == 32)?;
                (Kind::Ed25519, DecodingKey::from_ed_der(&bytes))
            }
            _ => return None,
        };
        let algorithm = match &jwk.alg {
            Some(name) => Some(algorithm(name).filter(|(_, of)| *of == kind)?.0),
            None => None,
        };
        Some(Self {
            id: jwk.kid,
            kind,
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
