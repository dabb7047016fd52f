//! The parts of a token.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use serde_json::Value;

/// A token that is parsed and not yet trusted. See [`crate::VerifyingKey::has_signed`].
pub struct Token<'a> {
    /// The header and the claims, as they were signed.
    pub(crate) signing_input: &'a str,
    pub(crate) signature: &'a str,
    /// The decoded header, a JSON object.
    pub header: Value,
    /// The decoded claims, a JSON object.
    pub claims: Value,
}

/// Why a string is not a token.
#[derive(Debug, thiserror::Error)]
pub enum Malformed {
    /// It does not have exactly three parts, separated by dots.
    #[error("it is not a signed JWT, which has three parts")]
    Parts,
    /// A part cannot be decoded.
    #[error("its header or its claims are not a JSON object in base64url")]
    Encoding,
}

impl<'a> Token<'a> {
    /// Splits and decodes a token.
    ///
    /// # Errors
    /// The text does not have the form of a signed JWT.
    pub fn parse(text: &'a str) -> Result<Self, Malformed> {
        let (signing_input, signature) = text.rsplit_once('.').ok_or(Malformed::Parts)?;
        let (header, claims) = signing_input.split_once('.').ok_or(Malformed::Parts)?;
        if claims.contains('.') {
            return Err(Malformed::Parts);
        }

        Ok(Self {
            signing_input,
            signature,
            header: decode_object(header).ok_or(Malformed::Encoding)?,
            claims: decode_object(claims).ok_or(Malformed::Encoding)?,
        })
    }
}

fn decode_object(part: &str) -> Option<Value> {
    let json = URL_SAFE_NO_PAD.decode(part).ok()?;
    serde_json::from_slice(&json).ok().filter(Value::is_object)
}
