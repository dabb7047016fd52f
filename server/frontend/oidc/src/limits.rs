//! The limits of tokens, files, fetches and the log. `docs/server/oidc.md` lists them.

use std::{ops::RangeInclusive, time::Duration};

/// Maximum size of a token.
pub const MAX_TOKEN_BYTES: usize = 16 << 10;
/// Maximum size of the claim that names the user.
pub const MAX_USER_BYTES: usize = 512;
/// How far the clocks of an issuer and this machine may differ, for `exp` and `nbf`.
pub const CLOCK_SKEW: Duration = Duration::from_secs(30);
/// Maximum number of cached verified tokens.
pub const MAX_CACHED_TOKENS: usize = 16_384;

/// Maximum number of issuers.
pub const MAX_ISSUERS: usize = 64;
/// Maximum size of the file of issuers, a discovery document or a key set.
pub const MAX_DOCUMENT_BYTES: usize = 1 << 20;
/// Maximum number of signing keys of an issuer.
pub const MAX_KEYS: usize = 256;
/// Maximum number of keys that one token is tried with. Several keys are candidates only if a key ID is missing.
pub const MAX_KEYS_TRIED: usize = 8;

/// Timeout for discovery and the fetch of the keys together.
pub const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a token that is signed with an unknown key waits for a fetch.
pub const FETCH_WAIT: Duration = Duration::from_secs(5);
/// Minimum interval between two fetches that tokens cause, for each issuer.
pub const MIN_ON_DEMAND_FETCH_INTERVAL: Duration = Duration::from_secs(10);
/// The allowed range of the interval between periodic fetches, in seconds.
pub const REFRESH_SECONDS_RANGE: RangeInclusive<u64> = 1..=86_400;
/// The interval of periodic fetches, unless the file sets it.
pub const DEFAULT_REFRESH_SECONDS: u64 = 300;
/// The first and the longest delay after a failed fetch. The delay doubles with each failure.
pub const BACKOFF_RANGE: RangeInclusive<Duration> =
    Duration::from_secs(1)..=Duration::from_secs(60);

/// Maximum number of logged refusals for each reason in a [`LOG_WINDOW`].
pub const MAX_LOGGED_REFUSALS: usize = 10;
/// The period in which logged refusals are counted.
pub const LOG_WINDOW: Duration = Duration::from_secs(60);
/// Maximum length of a value from a token or an issuer in a message.
pub const MAX_QUOTED_CHARS: usize = 200;
