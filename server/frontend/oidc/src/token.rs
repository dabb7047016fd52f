//! The parts of a JWT, and the checks of its claims.

use std::{sync::Arc, time::UNIX_EPOCH};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use serde_json::Value;

use crate::{
    key_set::{self, Algorithm, Kind},
    limits::{CLOCK_SKEW, MAX_TOKEN_BYTES, MAX_USER_BYTES},
    refusal::{Reason, Refusal, quote, quote_claim},
    settings::Issuer,
};

/// Whether a text has the three parts of a JWT. etcd's simple tokens have two.
pub fn is_jwt(text: &str) -> bool {
    let signed = text.rsplit_once('.');
    signed.is_some_and(|(signed, _)| signed.contains('.'))
}

/// Seconds since 1970, as claims count them.
pub(crate) fn now() -> f64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64()
}

/// A token that is parsed and not yet trusted.
pub(crate) struct Token<'a> {
    /// The header and the claims, as they were signed.
    pub signed: &'a str,
    pub signature: &'a str,
    header: Value,
    claims: Value,
}

/// What a valid token proves.
#[derive(Clone)]
pub(crate) struct Verified {
    pub user: Arc<str>,
    /// The time at which it becomes invalid, with the clock skew.
    pub until: f64,
}

impl<'a> Token<'a> {
    pub fn parse(text: &'a str) -> Result<Self, Refusal> {
        let malformed = |problem: &str| Reason::Malformed.because(problem);
        if text.len() > MAX_TOKEN_BYTES {
            return Err(malformed(&format!(
                "it has more than {MAX_TOKEN_BYTES} bytes"
            )));
        }
        let parts = text.rsplit_once('.').and_then(|(signed, signature)| {
            let (header, claims) = signed.split_once('.')?;
            (!claims.contains('.')).then_some((signed, header, claims, signature))
        });
        let (signed, header, claims, signature) =
            parts.ok_or_else(|| malformed("it is not a signed JWT, which has three parts"))?;
        let object = |part: &str| {
            let value: Value = serde_json::from_slice(&URL_SAFE_NO_PAD.decode(part).ok()?).ok()?;
            value.is_object().then_some(value)
        };
        let unreadable =
            || malformed("its header or its claims are not a JSON object in base64url");
        Ok(Self {
            signed,
            signature,
            header: object(header).ok_or_else(unreadable)?,
            claims: object(claims).ok_or_else(unreadable)?,
        })
    }

    pub fn issuer(&self) -> Option<&str> {
        self.claims["iss"].as_str()
    }

    /// Keys and URLs in the header (`jwk`, `jku`, `x5u`) are ignored: a token cannot bring its own key.
    pub fn key_id(&self) -> Option<&str> {
        self.header["kid"].as_str()
    }

    pub fn algorithm(&self) -> Result<(Algorithm, Kind), Refusal> {
        if self.header.get("crit").is_some() {
            let problem = "its header has crit, and no extension is supported";
            return Err(Reason::Algorithm.because(problem));
        }
        let name = self.header["alg"].as_str().unwrap_or_default();
        key_set::algorithm(name).ok_or_else(|| {
            Reason::Algorithm.because(format!(
                "its algorithm is {}; only RS*, PS*, ES256, ES384, ES512 and EdDSA are accepted",
                quote(name)
            ))
        })
    }

    /// Checks the claims of a token whose signature is valid.
    pub fn check_claims(&self, issuer: &Issuer, now: f64) -> Result<Verified, Refusal> {
        let subject = || quote_claim(&self.claims["sub"]);
        let with_subject = |refusal: Refusal| Refusal {
            detail: format!("{} (subject {})", refusal.detail, subject()),
            ..refusal
        };
        let checked = || {
            self.check_audience(issuer)?;
            let until = self.check_times(now)?;
            self.check_required(issuer)?;
            let user = self.user(issuer)?;
            Ok(Verified { user, until })
        };
        checked().map_err(with_subject)
    }

    fn check_audience(&self, issuer: &Issuer) -> Result<(), Refusal> {
        let actual = &self.claims["aud"];
        let is_accepted = |value: &Value| issuer.audiences.iter().any(|audience| value == audience);
        if elements(actual).iter().any(is_accepted) {
            return Ok(());
        }
        Err(Reason::Audience.because(format!(
            "its audience is {}, and not one of {:?}",
            quote_claim(actual),
            issuer.audiences
        )))
    }

    fn check_times(&self, now: f64) -> Result<f64, Refusal> {
        let skew = CLOCK_SKEW.as_secs_f64();
        let time = |name: &str| {
            let missing =
                || Reason::Claims.because(format!("its claim {name} is missing or not a number"));
            self.claims[name].as_f64().ok_or_else(missing)
        };
        let expiry = time("exp")?;
        if now >= expiry + skew {
            return Err(Reason::Expired.because(format!("it expired {:.0} s ago", now - expiry)));
        }
        if self.claims.get("nbf").is_some() {
            let seconds_until_valid = time("nbf")? - now;
            if seconds_until_valid > skew {
                let problem =
                    format!("it becomes valid in {seconds_until_valid:.0} s; check the clocks");
                return Err(Reason::NotYetValid.because(problem));
            }
        }
        Ok(expiry + skew)
    }

    fn check_required(&self, issuer: &Issuer) -> Result<(), Refusal> {
        for (name, required) in &issuer.required_claims {
            let actual = self.claim(name);
            let contains = |text: &str| elements(actual).iter().any(|value| has_text(value, text));
            // Only scopes are lists with spaces (RFC 8693). The group "former admins" is not the group "admins".
            let is_scope = matches!(name.trim_start_matches('/'), "scope" | "scp");
            let is_met = if is_scope {
                let listed = actual.as_str().unwrap_or_default();
                let is_listed = |scope| listed.split(' ').any(|listed_scope| listed_scope == scope);
                required
                    .split(' ')
                    .all(|scope| contains(scope) || is_listed(scope))
            } else {
                contains(required)
            };
            if !is_met {
                return Err(Reason::Claims.because(format!(
                    "its claim {name} is {}, and requiredClaims needs {required:?}",
                    quote_claim(actual)
                )));
            }
        }
        Ok(())
    }

    fn user(&self, issuer: &Issuer) -> Result<Arc<str>, Refusal> {
        let name = issuer.user_claim.as_str();
        // Many issuers let an account enter any address.
        if matches!(name, "email" | "/email") && !self.is_email_verified() {
            let problem = "its email address is not verified: email_verified is not true; with Microsoft Entra ID, \
                           add the optional claim xms_edov to the application's tokens";
            return Err(Reason::Claims.because(problem));
        }
        let is_valid_name = |value: &&str| {
            (1..=MAX_USER_BYTES).contains(&value.len()) && !value.contains(char::is_control)
        };
        let value = self.claim(name).as_str().filter(is_valid_name).ok_or_else(|| {
            Reason::Claims.because(format!(
                "its claim {name} must be a string of 1 to {MAX_USER_BYTES} bytes without control characters"
            ))
        })?;
        Ok(format!("{}{value}", issuer.user_prefix).into())
    }

    /// Entra ID has a claim of its own, in some tokens as "1".
    fn is_email_verified(&self) -> bool {
        match &self.claims["email_verified"] {
            Value::Null => ["true", "1"]
                .iter()
                .any(|truthy| has_text(&self.claims["xms_edov"], truthy)),
            verified => has_text(verified, "true"),
        }
    }

    /// A name that begins with a slash is a JSON pointer. A missing claim is null.
    fn claim(&self, name: &str) -> &Value {
        if name.starts_with('/') {
            self.claims.pointer(name).unwrap_or(&Value::Null)
        } else {
            &self.claims[name]
        }
    }
}

/// The elements of an array, or the value itself.
fn elements(value: &Value) -> &[Value] {
    match value {
        Value::Array(elements) => elements,
        value => std::slice::from_ref(value),
    }
}

/// Booleans and numbers count by their JSON text.
fn has_text(value: &Value, text: &str) -> bool {
    match value {
        Value::String(actual) => actual == text,
        Value::Bool(actual) => text.parse() == Ok(*actual),
        Value::Number(actual) => actual.to_string() == text,
        _ => false,
    }
}
