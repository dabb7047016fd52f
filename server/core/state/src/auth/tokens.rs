//! Simple tokens: random letters that identify a user until they have been unused for a while. Log entries create them,
//! so every member knows them. They are kept only in memory, and each member expires them by its own clock.

use std::{collections::HashMap, time::Duration};

/// How long an unused token stays valid by default.
pub const TOKEN_TTL: Duration = Duration::from_secs(300);
/// Minimum interval between two removals of expired tokens.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// The valid tokens. `now` is the time since any fixed origin, always the same one.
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
        Self::new(false)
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

    /// Without authentication there are no tokens.
    pub(crate) fn set_enabled(&mut self, enabled: bool) {
        self.enabled = enabled;
        if !enabled {
            self.tokens.clear();
        }
    }

    pub(crate) fn assign(&mut self, token: &str, user: &str, now: Duration) {
        if !self.enabled {
            return;
        }
        if now >= self.last_sweep + SWEEP_INTERVAL {
            self.last_sweep = now;
            self.tokens.retain(|_, token| token.expires >= now);
        }
        self.tokens.insert(token.to_owned(), self.token(user, now));
    }

    fn token(&self, user: &str, now: Duration) -> Token {
        Token {
            user: user.to_owned(),
            expires: now + self.ttl,
        }
    }

    /// Returns the user of a token, and renews the token.
    pub fn user_of(&mut self, token: &str, now: Duration) -> Option<String> {
        let ttl = self.ttl;
        let token = match self.tokens.get_mut(token) {
            Some(token) => token,
            // Earlier releases of Cairn end a token with the index of its entry. They can be members of this cluster.
            None => {
                let (random_part, _) = token.split_once('.')?;
                let before = token_index(token)?.checked_sub(1)?;
                self.tokens.get_mut(&format!("{random_part}.{before}"))?
            }
        };
        if token.expires < now {
            return None;
        }
        token.expires = now + ttl;
        Some(token.user.clone())
    }

    /// Invalidates all tokens of a user.
    pub(crate) fn invalidate(&mut self, user: &str) {
        self.tokens.retain(|_, token| token.user != user);
    }

    /// The number of tokens, including expired ones that are not yet removed.
    pub fn len(&self) -> usize {
        self.tokens.len()
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.tokens.is_empty()
    }
}

/// The index in a simple token; `None` if it is not a simple token. The entry that created the token is the next one.
pub fn token_index(token: &str) -> Option<u64> {
    let (_, index) = token.split_once('.')?;
    let digits = !index.is_empty() && index.bytes().all(|byte| byte.is_ascii_digit());
    digits.then(|| index.parse().ok()).flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secs(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn unused_token_expires() {
        let mut tokens = Tokens::new(true);
        tokens.assign("x.7", "ann", secs(0));
        tokens.assign("y.8", "bob", secs(0));
        assert_eq!(tokens.user_of("x.7", secs(300)).as_deref(), Some("ann"));
        assert_eq!(tokens.user_of("x.7", secs(600)).as_deref(), Some("ann"));
        assert_eq!(tokens.user_of("y.8", secs(301)), None);
        assert_eq!(tokens.user_of("z.9", secs(0)), None);
        tokens.assign("z.9", "bob", secs(700));
        assert_eq!(tokens.len(), 2);
        tokens.set_ttl(secs(2));
        assert_eq!(tokens.user_of("z.9", secs(1000)).as_deref(), Some("bob"));
        assert_eq!(tokens.user_of("z.9", secs(1003)), None);
    }

    #[test]
    fn tokens_end_with_user_or_disabled_auth() {
        let mut tokens = Tokens::new(false);
        tokens.assign("x.7", "ann", secs(0));
        assert!(tokens.is_empty());
        tokens.set_enabled(true);
        tokens.assign("x.7", "ann", secs(0));
        tokens.assign("y.8", "bob", secs(0));
        tokens.invalidate("ann");
        assert_eq!(tokens.user_of("x.7", secs(1)), None);
        assert_eq!(tokens.user_of("y.8", secs(1)).as_deref(), Some("bob"));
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
            ("abc.18446744073709551616", None),
        ] {
            assert_eq!(token_index(token), index, "{token}");
        }
    }
}
