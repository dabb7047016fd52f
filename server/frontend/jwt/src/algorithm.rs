//! The signature algorithms of RFC 7518, and EdDSA.

use std::fmt;

use aws_lc_rs::{
    hmac,
    signature::{self, EcdsaSigningAlgorithm, RsaEncoding, RsaParameters, VerificationAlgorithm},
};

/// The type and curve of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyType {
    /// A shared secret.
    Secret,
    /// RSA with 2048 to 8192 bits.
    Rsa,
    /// NIST's curve P-256.
    P256,
    /// NIST's curve P-384.
    P384,
    /// NIST's curve P-521.
    P521,
    /// The curve of EdDSA.
    Ed25519,
}

/// A signature algorithm. It is displayed as its name in the header of a token.
#[derive(Clone, Copy)]
pub struct Algorithm {
    name: &'static str,
    key_type: KeyType,
    pub(crate) method: Method,
}

/// The aws-lc parameters of an algorithm: for RSA and ECDSA, first those to verify, then those to sign.
#[derive(Clone, Copy)]
pub(crate) enum Method {
    Hmac(hmac::Algorithm),
    Rsa(&'static RsaParameters, &'static dyn RsaEncoding),
    Ecdsa(
        &'static dyn VerificationAlgorithm,
        &'static EcdsaSigningAlgorithm,
    ),
    EdDsa,
}

impl Algorithm {
    /// The algorithm with this name, such as `RS256`. The unsigned algorithm `none` is not supported.
    pub fn from_name(name: &str) -> Option<Self> {
        use KeyType::{Ed25519, P256, P384, P521, Rsa, Secret};
        use signature as s;

        #[rustfmt::skip]
        let supported = [
            ("HS256", Secret, Method::Hmac(hmac::HMAC_SHA256)),
            ("HS384", Secret, Method::Hmac(hmac::HMAC_SHA384)),
            ("HS512", Secret, Method::Hmac(hmac::HMAC_SHA512)),
            ("RS256", Rsa, Method::Rsa(&s::RSA_PKCS1_2048_8192_SHA256, &s::RSA_PKCS1_SHA256)),
            ("RS384", Rsa, Method::Rsa(&s::RSA_PKCS1_2048_8192_SHA384, &s::RSA_PKCS1_SHA384)),
            ("RS512", Rsa, Method::Rsa(&s::RSA_PKCS1_2048_8192_SHA512, &s::RSA_PKCS1_SHA512)),
            ("PS256", Rsa, Method::Rsa(&s::RSA_PSS_2048_8192_SHA256, &s::RSA_PSS_SHA256)),
            ("PS384", Rsa, Method::Rsa(&s::RSA_PSS_2048_8192_SHA384, &s::RSA_PSS_SHA384)),
            ("PS512", Rsa, Method::Rsa(&s::RSA_PSS_2048_8192_SHA512, &s::RSA_PSS_SHA512)),
            ("ES256", P256, Method::Ecdsa(&s::ECDSA_P256_SHA256_FIXED, &s::ECDSA_P256_SHA256_FIXED_SIGNING)),
            ("ES384", P384, Method::Ecdsa(&s::ECDSA_P384_SHA384_FIXED, &s::ECDSA_P384_SHA384_FIXED_SIGNING)),
            ("ES512", P521, Method::Ecdsa(&s::ECDSA_P521_SHA512_FIXED, &s::ECDSA_P521_SHA512_FIXED_SIGNING)),
            ("EdDSA", Ed25519, Method::EdDsa),
        ];
        let (name, key_type, method) = supported.into_iter().find(|(known, ..)| *known == name)?;
        Some(Self {
            name,
            key_type,
            method,
        })
    }

    /// The type of its keys.
    pub fn key_type(self) -> KeyType {
        self.key_type
    }
}

impl PartialEq for Algorithm {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

impl fmt::Display for Algorithm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}
