//! Keys, each bound to one algorithm. So the header of a token never chooses how its signature is checked.

use aws_lc_rs::{
    hmac,
    rand::SystemRandom,
    signature::{
        ED25519, EcdsaKeyPair, Ed25519KeyPair, KeyPair, ParsedPublicKey, RsaEncoding, RsaKeyPair,
        RsaPublicKeyComponents,
    },
};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};

use crate::{Algorithm, Token, algorithm::Method};

/// The shortest RSA key that is secure.
const MIN_RSA_BYTES: usize = 2048 / 8;

/// Why bytes are no private key.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    /// They are no key at all, or one of another type.
    #[error("it is no private key for this sign-method")]
    WrongType,
    /// The key is not secure.
    #[error("an RSA key needs 2048 bits")]
    TooShort,
}

/// A public key, before it is bound to an algorithm.
pub enum PublicKey {
    /// DER, or the bare point of a curve.
    Encoded(Vec<u8>),
    /// The numbers of an RSA key, big-endian and without leading zeros.
    Rsa {
        /// `n` in a JSON Web Key.
        modulus: Vec<u8>,
        /// `e` in a JSON Web Key.
        exponent: Vec<u8>,
    },
}

/// A key that checks the signatures of one algorithm.
pub struct VerifyingKey(Verifying);

enum Verifying {
    Secret(Box<hmac::Key>),
    Public(ParsedPublicKey),
}

impl VerifyingKey {
    /// `None` if the key does not suit the algorithm. A public key never serves as a shared secret.
    pub fn new(algorithm: Algorithm, key: &PublicKey) -> Option<Self> {
        let parsed = match (algorithm.method, key) {
            (Method::Rsa(parameters, _), PublicKey::Rsa { modulus, exponent }) => {
                RsaPublicKeyComponents {
                    n: modulus,
                    e: exponent,
                }
                .to_parsed_public_key(parameters)
                .ok()
            }
            (Method::Hmac(_), _) | (_, PublicKey::Rsa { .. }) => None,
            (Method::Rsa(parameters, _), PublicKey::Encoded(bytes)) => {
                ParsedPublicKey::new(parameters, bytes).ok()
            }
            (Method::Ecdsa(curve, _), PublicKey::Encoded(bytes)) => {
                ParsedPublicKey::new(curve, bytes).ok()
            }
            (Method::EdDsa, PublicKey::Encoded(bytes)) => {
                ParsedPublicKey::new(&ED25519, bytes).ok()
            }
        };
        parsed.map(|key| Self(Verifying::Public(key)))
    }

    /// Whether the signature of the token is this key's.
    pub fn has_signed(&self, token: &Token<'_>) -> bool {
        let Ok(signature) = URL_SAFE_NO_PAD.decode(token.signature) else {
            return false;
        };
        let message = token.signed.as_bytes();
        match &self.0 {
            Verifying::Secret(key) => hmac::verify(key, message, &signature).is_ok(),
            Verifying::Public(key) => key.verify_sig(message, &signature).is_ok(),
        }
    }
}

/// A key that signs tokens with one algorithm.
pub struct SigningKey {
    algorithm: Algorithm,
    key: Signing,
}

enum Signing {
    Secret(Box<hmac::Key>),
    Rsa(RsaKeyPair, &'static dyn RsaEncoding),
    Ecdsa(EcdsaKeyPair),
    EdDsa(Ed25519KeyPair),
}

impl SigningKey {
    /// Takes a shared secret as it is, or a private key as DER.
    ///
    /// # Errors
    /// The bytes are no secure key for the algorithm.
    pub fn new(algorithm: Algorithm, bytes: &[u8]) -> Result<Self, KeyError> {
        let key = match algorithm.method {
            Method::Hmac(digest) => Ok(Signing::Secret(Box::new(hmac::Key::new(digest, bytes)))),
            Method::Rsa(_, padding) => RsaKeyPair::from_der(bytes)
                .or_else(|_| RsaKeyPair::from_pkcs8(bytes))
                .map(|key| Signing::Rsa(key, padding)),
            Method::Ecdsa(_, curve) => EcdsaKeyPair::from_private_key_der(curve, bytes)
                .or_else(|_| EcdsaKeyPair::from_pkcs8(curve, bytes))
                .map(Signing::Ecdsa),
            // Key files from other programs contain no public key.
            Method::EdDsa => Ed25519KeyPair::from_pkcs8_maybe_unchecked(bytes).map(Signing::EdDsa),
        };

        match key {
            Err(_) => Err(KeyError::WrongType),
            Ok(Signing::Rsa(key, _)) if key.public_modulus_len() < MIN_RSA_BYTES => {
                Err(KeyError::TooShort)
            }
            Ok(key) => Ok(Self { algorithm, key }),
        }
    }

    /// The key that checks this key's signatures.
    pub fn verifying_key(&self) -> Option<VerifyingKey> {
        let public = match &self.key {
            Signing::Secret(key) => return Some(VerifyingKey(Verifying::Secret(key.clone()))),
            Signing::Rsa(key, _) => key.public_key().as_ref(),
            Signing::Ecdsa(key) => key.public_key().as_ref(),
            Signing::EdDsa(key) => key.public_key().as_ref(),
        };
        VerifyingKey::new(self.algorithm, &PublicKey::Encoded(public.to_vec()))
    }

    /// A token with these claims, which are JSON, and etcd's header. `None` if aws-lc fails.
    pub fn sign(&self, claims: impl AsRef<[u8]>) -> Option<String> {
        let header = format!(r#"{{"alg":"{}","typ":"JWT"}}"#, self.algorithm);
        let signed = format!(
            "{}.{}",
            URL_SAFE_NO_PAD.encode(header),
            URL_SAFE_NO_PAD.encode(claims)
        );

        let message = signed.as_bytes();
        let random = SystemRandom::new();
        let signature = match &self.key {
            Signing::Secret(key) => hmac::sign(key, message).as_ref().to_vec(),
            Signing::Rsa(key, padding) => {
                let mut signature = vec![0; key.public_modulus_len()];
                key.sign(*padding, &random, message, &mut signature).ok()?;
                signature
            }
            Signing::Ecdsa(key) => key.sign(&random, message).ok()?.as_ref().to_vec(),
            Signing::EdDsa(key) => key.sign(message).as_ref().to_vec(),
        };
        Some(format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature)))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn public_key_is_refused_as_secret() {
        let algorithm = Algorithm::from_name("HS256").unwrap();
        assert!(VerifyingKey::new(algorithm, &PublicKey::Encoded(vec![7; 32])).is_none());
    }

    #[test]
    fn signatures_equal_those_of_another_library() {
        for name in ["HS256", "HS384", "HS512"] {
            let key = SigningKey::new(Algorithm::from_name(name).unwrap(), b"secret").unwrap();
            let text = key.sign(r#"{"sub":"ann"}"#).unwrap();
            let token = Token::parse(&text).unwrap();

            let secret = jsonwebtoken::EncodingKey::from_secret(b"secret").unwrap();
            let expected =
                jsonwebtoken::crypto::sign(token.signed.as_bytes(), &secret, name.parse().unwrap());
            assert_eq!(token.signature, expected.unwrap(), "{name}");
        }
    }

    #[test]
    fn signature_holds_only_for_its_key_and_algorithm() {
        let key = |name, secret: &str| {
            SigningKey::new(Algorithm::from_name(name).unwrap(), secret.as_bytes()).unwrap()
        };
        let text = key("HS256", "one").sign("{}").unwrap();
        let token = Token::parse(&text).unwrap();
        let has_signed = |name, secret| {
            key(name, secret)
                .verifying_key()
                .unwrap()
                .has_signed(&token)
        };

        assert!(has_signed("HS256", "one"));
        assert!(!has_signed("HS256", "another"));
        assert!(!has_signed("HS512", "one"));
    }
}
