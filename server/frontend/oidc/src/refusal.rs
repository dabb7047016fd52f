//! Why a token is refused, and the rate-limited log of that. Clients never see these reasons.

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
    /// It is not a JWT, or is too long.
    Malformed,
    /// No configured issuer has its `iss`.
    UnknownIssuer,
    /// It is unsigned, or its algorithm is not accepted.
    Algorithm,
    /// The issuer has no such key.
    UnknownKey,
    /// The key has not signed it.
    Signature,
    /// It is meant for another service.
    Audience,
    /// Its `exp` has passed.
    Expired,
    /// Its `nbf` has not come.
    NotYetValid,
    /// A claim is missing or has another value.
    Claims,
    /// It is valid, but its user may not log in with it. The caller of this crate decides that.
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

    /// Its name in logs and metrics.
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
    /// Its kind.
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

/// Counts and logs refusals. Each reason has its own limit, so that a flood of garbage hides no expired token.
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
    pub fn report(&self, token: &str, refusal: &Refusal) {
        let digest = digest(token);
        let suppressed = {
            let mut tally = self.0[refusal.reason as usize].lock();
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
        let total = |reason| (reason, self.0[reason as usize].lock().total);
        Reason::ALL.map(total).into()
    }
}

/// A text from outside, escaped and shortened for a message.
pub(crate) fn quote(text: &str) -> String {
    format!("{:?}", shorten(text))
}

/// The same for the value of a claim.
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
