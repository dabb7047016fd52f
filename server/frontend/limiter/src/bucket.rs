//! A token bucket that can go into debt. Waiting calls have already taken their tokens, so they start in order. A
//! response of any size is sent at once, and later calls wait until its debt is repaid.

use std::time::Duration;

use tokio::time::Instant;

/// The debt is capped at what the bucket refills in this time, so that no wait is longer, however low the rate is.
const MAX_DEBT: Duration = Duration::from_secs(3600);

#[derive(Clone, Copy, Debug)]
pub(crate) struct Bucket {
    per_second: f64,
    capacity: f64,
    tokens: f64,
    refilled_at: Instant,
}

impl Bucket {
    /// Creates a bucket with the tokens or the debt of `previous`, or a full one if there is none.
    pub fn new(per_second: f64, capacity: f64, previous: Option<Self>) -> Self {
        let now = Instant::now();
        let tokens = previous.map_or(capacity, |mut previous| previous.refilled_tokens(now));
        Self {
            per_second,
            capacity,
            tokens: tokens.min(capacity),
            refilled_at: now,
        }
    }

    /// Adds the tokens that accrued since the last refill, and returns the new balance.
    fn refilled_tokens(&mut self, now: Instant) -> f64 {
        let elapsed = now.saturating_duration_since(self.refilled_at);
        let tokens = self.tokens + elapsed.as_secs_f64() * self.per_second;
        self.tokens = tokens.clamp(-MAX_DEBT.as_secs_f64() * self.per_second, self.capacity);
        self.refilled_at = self.refilled_at.max(now);
        self.tokens
    }

    /// The time until the bucket has `tokens`; zero if it has them already.
    pub fn time_until_available(&mut self, tokens: f64, now: Instant) -> Duration {
        let missing = (tokens - self.refilled_tokens(now)).max(0.0);
        Duration::from_secs_f64(missing / self.per_second)
    }

    /// Takes tokens, even into debt. A negative number refunds tokens.
    pub fn take(&mut self, tokens: f64, now: Instant) {
        self.tokens = self.refilled_tokens(now) - tokens;
    }
}
