//! Each key is bound to one algorithm, so the header of a token never chooses how its signature is checked.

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

/// Why bytes cannot be used as a private key.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    /// The bytes are not a key, or a key of another type.
    #[error("it is no private key for this sign-method")]
    WrongType,
    /// The key is not secure.
    #[error("an RSA key needs 2048 bits")]
    TooShort,
}

/// A public key, before it is bound to an algorithm.
pub enum PublicKey {
    /// A key in DER, or the raw bytes of a point on an elliptic curve.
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
pub struct VerifyingKey(Verifier);

enum Verifier {
    Secret(Box<hmac::Key>),
    Public(ParsedPublicKey),
}

impl VerifyingKey {
    /// Binds a public key to an algorithm. `None` if they do not match. HMAC never matches, because a public key must
    /// not serve as a shared secret.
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
        parsed.map(|key| Self(Verifier::Public(key)))
    }

    /// Whether the token has a valid signature by this key.
    pub fn has_signed(&self, token: &Token<'_>) -> bool {
        let Ok(signature) = URL_SAFE_NO_PAD.decode(token.signature) else {
            return false;
        };
        let message = token.signing_input.as_bytes();
        match &self.0 {
            Verifier::Secret(key) => hmac::verify(key, message, &signature).is_ok(),
            Verifier::Public(key) => key.verify_sig(message, &signature).is_ok(),
        }
    }
}

/// A key that signs tokens with one algorithm.
pub struct SigningKey {
    algorithm: Algorithm,
    key: Signer,
}

enum Signer {
    Secret(Box<hmac::Key>),
    Rsa(RsaKeyPair, &'static dyn RsaEncoding),
    Ecdsa(EcdsaKeyPair),
    EdDsa(Ed25519KeyPair),
}

impl SigningKey {
    /// Creates a key from a shared secret for HMAC, or from a private key in DER for all other algorithms.
    ///
    /// # Errors
    /// The bytes are not a key for the algorithm, or the key is too short.
    pub fn new(algorithm: Algorithm, bytes: &[u8]) -> Result<Self, KeyError> {
        let key = match algorithm.method {
            Method::Hmac(digest) => Ok(Signer::Secret(Box::new(hmac::Key::new(digest, bytes)))),
            Method::Rsa(_, padding) => RsaKeyPair::from_der(bytes)
                .or_else(|_| RsaKeyPair::from_pkcs8(bytes))
                .map(|key| Signer::Rsa(key, padding)),
            Method::Ecdsa(_, curve) => EcdsaKeyPair::from_private_key_der(curve, bytes)
                .or_else(|_| EcdsaKeyPair::from_pkcs8(curve, bytes))
                .map(Signer::Ecdsa),
            // The "maybe unchecked" parser accepts PKCS#8 without a public key, which other programs write.
            Method::EdDsa => Ed25519KeyPair::from_pkcs8_maybe_unchecked(bytes).map(Signer::EdDsa),
        };

        match key {
            Err(_) => Err(KeyError::WrongType),
            Ok(Signer::Rsa(key, _)) if key.public_modulus_len() < MIN_RSA_BYTES => {
                Err(KeyError::TooShort)
            }
            Ok(key) => Ok(Self { algorithm, key }),
        }
    }

    /// The key that checks this key's signatures.
    pub fn verifying_key(&self) -> Option<VerifyingKey> {
        let public = match &self.key {
            Signer::Secret(key) => {
                return Some(VerifyingKey(Verifier::Secret(key.clone())));
            }
            Signer::Rsa(key, _) => key.public_key().as_ref(),
            Signer::Ecdsa(key) => key.public_key().as_ref(),
            Signer::EdDsa(key) => key.public_key().as_ref(),
        };
        VerifyingKey::new(self.algorithm, &PublicKey::Encoded(public.to_vec()))
    }

    /// Signs a token with these JSON claims and the header that etcd uses. Returns `None` if aws-lc fails.
    pub fn sign(&self, claims: impl AsRef<[u8]>) -> Option<String> {
        let header = format!(r#"{{"alg":"{}","typ":"JWT"}}"#, self.algorithm);
        let signing_input = format!(
            "{}.{}",
            URL_SAFE_NO_PAD.encode(header),
            URL_SAFE_NO_PAD.encode(claims)
        );

        let message = signing_input.as_bytes();
        let random = SystemRandom::new();
        let signature = match &self.key {
            Signer::Secret(key) => hmac::sign(key, message).as_ref().to_vec(),
            Signer::Rsa(key, padding) => {
                let mut signature = vec![0; key.public_modulus_len()];
                key.sign(*padding, &random, message, &mut signature).ok()?;
                signature
            }
            Signer::Ecdsa(key) => key.sign(&random, message).ok()?.as_ref().to_vec(),
            Signer::EdDsa(key) => key.sign(message).as_ref().to_vec(),
        };
        Some(format!(
            "{signing_input}.{}",
            URL_SAFE_NO_PAD.encode(signature)
        ))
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
            let expected = jsonwebtoken::crypto::sign(
                token.signing_input.as_bytes(),
                &secret,
                name.parse().unwrap(),
            );
            assert_eq!(token.signature, expected.unwrap(), "{name}");
        }
    }

    #[test]
    fn signature_holds_only_for_its_key_and_algorithm() {
        let signing_key = |name, secret: &str| {
            SigningKey::new(Algorithm::from_name(name).unwrap(), secret.as_bytes()).unwrap()
        };
        let text = signing_key("HS256", "one").sign("{}").unwrap();
        let token = Token::parse(&text).unwrap();
        let has_signed = |name, secret| {
            signing_key(name, secret)
                .verifying_key()
                .unwrap()
                .has_signed(&token)
        };

        assert!(has_signed("HS256", "one"));
        assert!(!has_signed("HS256", "another"));
        assert!(!has_signed("HS512", "one"));
    }
}
