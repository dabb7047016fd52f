//! Why a token is refused, and the rate-limited log of refusals. Clients never see these reasons.

use std::time::Instant;

use parking_lot::Mutex;
use serde_json::Value;
use tracing::warn;

use crate::{
    cache::{Digest, digest},
    limits::{LOG_WINDOW, MAX_LOGGED_REFUSALS, MAX_QUOTED_CHARS},
};

/// Bytes of a token's hash that identify it in the log, as in etcd.
const FINGERPRINT_BYTES: usize = 6;

/// The kind of a refusal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// The token is not a JWT, or is too long.
    Malformed,
    /// The token's `iss` matches no configured issuer.
    UnknownIssuer,
    /// The token is unsigned, or its algorithm is not accepted.
    Algorithm,
    /// The issuer has no key that fits the token.
    UnknownKey,
    /// The token's signature does not match the issuer's key.
    Signature,
    /// The token is meant for another service.
    Audience,
    /// The token's `exp` is in the past.
    Expired,
    /// The token's `nbf` is in the future.
    NotYetValid,
    /// A required claim is missing or has a wrong value.
    Claims,
    /// The token is valid, but its user may not log in with it. The caller of this crate decides that.
    User,
}

impl Reason {
    const ALL: [Self; 10] = [
        Self::Malformed,
        Self::UnknownIssuer,
        Self::Algorithm,
        Self::UnknownKey,
        Self::Signature,
        Self::Audience,
        Self::Expired,
        Self::NotYetValid,
        Self::Claims,
        Self::User,
    ];

    /// The reason's name in logs and metrics.
    pub fn label(self) -> &'static str {
        match self {
            Self::Malformed => "malformed",
            Self::UnknownIssuer => "unknown_issuer",
            Self::Algorithm => "algorithm",
            Self::UnknownKey => "unknown_key",
            Self::Signature => "signature",
            Self::Audience => "audience",
            Self::Expired => "expired",
            Self::NotYetValid => "not_yet_valid",
            Self::Claims => "claims",
            Self::User => "user",
        }
    }

    /// A refusal of this kind. `detail` must not contain the token.
    pub fn because(self, detail: impl Into<String>) -> Refusal {
        Refusal {
            reason: self,
            issuer: None,
            detail: detail.into(),
        }
    }
}

/// A refused token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The kind of refusal.
    pub reason: Reason,
    /// The name of the configured issuer that the token names, if it is known.
    pub issuer: Option<String>,
    /// What is wrong, for the administrator.
    pub detail: String,
}

impl Refusal {
    /// Whether the token names no configured issuer, so that it may be a token of another kind.
    pub fn is_of_no_issuer(&self) -> bool {
        matches!(self.reason, Reason::Malformed | Reason::UnknownIssuer)
    }
}

/// Counts and logs refusals. Each reason has its own log limit, so a flood of one kind does not silence the others.
#[derive(Default)]
pub(crate) struct Refusals([Mutex<Tally>; Reason::ALL.len()]);

#[derive(Default)]
struct Tally {
    total: u64,
    window_began: Option<Instant>,
    /// The tokens that were logged in this window.
    logged: Vec<Digest>,
    /// Refusals since the last logged one.
    suppressed: u64,
}

impl Refusals {
    /// Counts a refusal. Logs it unless this window already logged the token, or reached its limit for this reason.
    pub fn report(&self, token: &str, refusal: &Refusal) {
        let digest = digest(token);
        let suppressed = {
            let Self(tallies) = self;
            let mut tally = tallies[refusal.reason as usize].lock();
            tally.total += 1;
            if tally
                .window_began
                .is_none_or(|began| began.elapsed() >= LOG_WINDOW)
            {
                tally.window_began = Some(Instant::now());
                tally.logged.clear();
            }
            if tally.logged.len() >= MAX_LOGGED_REFUSALS || tally.logged.contains(&digest) {
                tally.suppressed += 1;
                return;
            }
            tally.logged.push(digest);
            std::mem::take(&mut tally.suppressed)
        };
        warn!(
            reason = refusal.reason.label(),
            issuer = refusal.issuer.as_deref(),
            error = refusal.detail,
            "token-fingerprint" = hex::encode(&digest[..FINGERPRINT_BYTES]),
            suppressed,
            "refused an OIDC token"
        );
    }

    pub fn totals(&self) -> Vec<(Reason, u64)> {
        let Self(tallies) = self;
        let total = |reason| (reason, tallies[reason as usize].lock().total);
        Reason::ALL.map(total).into()
    }
}

/// Quotes, escapes and shortens untrusted text for a message.
pub(crate) fn quote(text: &str) -> String {
    format!("{:?}", shorten(text))
}

/// Formats a claim's value as shortened JSON for a message.
pub(crate) fn quote_claim(value: &Value) -> String {
    match value {
        Value::Null => "missing".to_owned(),
        value => shorten(&value.to_string()),
    }
}

fn shorten(text: &str) -> String {
    match text.char_indices().nth(MAX_QUOTED_CHARS) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text.to_owned(),
    }
}
