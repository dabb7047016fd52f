//! JSON Web Tokens, for etcd's `--auth-token=jwt` and for OIDC. Both need ES512, which the `jsonwebtoken` crate lacks.
//! The cryptography is aws-lc's.
//!
//! Owns: the parts of a token, the algorithms of RFC 7518, and the verification of signatures.
//!
//! Must never know: what claims mean, or where keys come from.
//!
//! Start reading in `token.rs`, then `keys.rs`.

mod algorithm;
mod keys;
mod token;

pub use algorithm::{Algorithm, KeyType};
pub use keys::{KeyError, PublicKey, SigningKey, VerifyingKey};
pub use token::{Malformed, Token};
