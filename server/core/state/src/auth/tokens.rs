//! Simple tokens: random letters that identify a user until they have been unused for a while. Log entries create them,
//! so every member knows them. They are kept only in memory, and each member expires them by its own clock.

use std::{collections::HashMap, time::Duration};

/// How long an unused token stays valid by default.
pub const TOKEN_TTL: Duration = Duration::from_secs(300);
/// Minimum interval between two removals of expired tokens.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// The valid tokens. In all methods, `now` is the time since the same arbitrary origin.
pub struct Tokens {
    ttl: Duration,
    enabled: bool,
    tokens: HashMap<String, Token>,
    last_sweep: Duration,
}

struct Token {
    user: String,
    /// The last moment at which it is valid.
    expires: Duration,
}

impl Default for Tokens {
    fn default() -> Self {
        let is_auth_enabled = false;
        Self::new(is_auth_enabled)
    }
}

impl Tokens {
    pub(crate) fn new(enabled: bool) -> Self {
        Self {
            ttl: TOKEN_TTL,
            enabled,
            tokens: HashMap::new(),
            last_sweep: Duration::ZERO,
        }
    }

    /// Sets how long an unused token stays valid. Existing tokens keep their expiry.
    pub fn set_ttl(&mut self, ttl: Duration) {
        self.ttl = ttl;
    }

    /// Follows whether authentication is enabled. Disabling it invalidates all tokens.
    pub(crate) fn set_enabled(&mut self, enabled: bool) {
        self.enabled = enabled;
        if !enabled {
            self.tokens.clear();
        }
    }

    /// Stores a token for a user, and removes expired tokens at most once per `SWEEP_INTERVAL`.
    pub(crate) fn assign(&mut self, token: &str, user: &str, now: Duration) {
        if !self.enabled {
            return;
        }
        if now >= self.last_sweep + SWEEP_INTERVAL {
            self.last_sweep = now;
            self.tokens.retain(|_, token| token.expires >= now);
        }
        self.tokens
            .insert(token.to_owned(), self.new_token(user, now));
    }

    fn new_token(&self, user: &str, now: Duration) -> Token {
        Token {
            user: user.to_owned(),
            expires: now + self.ttl,
        }
    }

    /// Returns the user of a token, and renews the token.
    pub fn user_of(&mut self, token: &str, now: Duration) -> Option<String> {
        let ttl = self.ttl;
        let token = self.tokens.get_mut(token)?;
        if token.expires < now {
            return None;
        }
        token.expires = now + ttl;
        Some(token.user.clone())
    }

    /// Invalidates all tokens of a user.
    pub(crate) fn invalidate(&mut self, user: &str) {
        self.retain_users(|other| other != user);
    }

    /// Invalidates the tokens of all users but those that are kept.
    pub(crate) fn retain_users(&mut self, is_kept: impl Fn(&str) -> bool) {
        self.tokens.retain(|_, token| is_kept(&token.user));
    }

    /// The number of tokens, including expired ones that are not yet removed.
    pub fn len(&self) -> usize {
        self.tokens.len()
    }

    /// Whether no tokens are stored.
    pub fn is_empty(&self) -> bool {
        self.tokens.is_empty()
    }
}

/// The raft index at the end of a simple token (`<random>.<index>`); `None` for any other token. As in etcd, it is one
/// less than the index of the entry that created the token.
pub fn token_index(token: &str) -> Option<u64> {
    let (_, index) = token.split_once('.')?;
    let is_decimal = !index.is_empty() && index.bytes().all(|byte| byte.is_ascii_digit());
    if is_decimal { index.parse().ok() } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secs(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn unused_token_expires() {
        let is_auth_enabled = true;
        let mut tokens = Tokens::new(is_auth_enabled);
        tokens.assign("x.7", "ann", secs(0));
        tokens.assign("y.8", "bob", secs(0));
        // The TTL is 300 s, and each use renews it. Bob's token is never used, and "z.9" does not exist yet.
        assert_eq!(tokens.user_of("x.7", secs(300)).as_deref(), Some("ann"));
        assert_eq!(tokens.user_of("x.7", secs(600)).as_deref(), Some("ann"));
        assert_eq!(tokens.user_of("y.8", secs(301)), None);
        assert_eq!(tokens.user_of("z.9", secs(0)), None);

        // A new token sweeps out the expired "y.8".
        tokens.assign("z.9", "bob", secs(700));
        assert_eq!(tokens.len(), 2);

        // A new TTL takes effect at a token's next use.
        tokens.set_ttl(secs(2));
        assert_eq!(tokens.user_of("z.9", secs(1000)).as_deref(), Some("bob"));
        assert_eq!(tokens.user_of("z.9", secs(1003)), None);
    }

    #[test]
    fn tokens_end_with_user_or_disabled_auth() {
        // While authentication is disabled, no token is stored.
        let mut tokens = Tokens::default();
        tokens.assign("x.7", "ann", secs(0));
        assert!(tokens.is_empty());

        // Invalidating one user's tokens leaves those of others.
        tokens.set_enabled(true);
        tokens.assign("x.7", "ann", secs(0));
        tokens.assign("y.8", "bob", secs(0));
        tokens.invalidate("ann");
        assert_eq!(tokens.user_of("x.7", secs(1)), None);
        assert_eq!(tokens.user_of("y.8", secs(1)).as_deref(), Some("bob"));

        // No token survives disabling authentication.
        tokens.set_enabled(false);
        tokens.set_enabled(true);
        assert_eq!(tokens.user_of("y.8", secs(1)), None);
    }

    #[test]
    fn token_index_is_parsed() {
        for (token, index) in [
            ("abc.7", Some(7)),
            (".0", Some(0)),
            ("abc", None),
            ("abc.", None),
            ("abc.+7", None),
            ("abc.x", None),
            ("a.b.7", None),
            ("abc.18446744073709551616", None), // u64::MAX + 1
        ] {
            assert_eq!(token_index(token), index, "{token}");
        }
    }
}
