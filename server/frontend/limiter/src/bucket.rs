//! A token bucket that can go into debt. Waiting calls have taken their tokens already, so they start in order. A response
//! of any size passes, and later calls pay for it.

use std::time::Duration;

use tokio::time::Instant;

/// No wait is longer. It bounds the debt of a very low rate.
const MAX_DEBT: Duration = Duration::from_secs(3600);

#[derive(Clone, Copy, Debug)]
pub(crate) struct Bucket {
    per_second: f64,
    capacity: f64,
    tokens: f64,
    filled_at: Instant,
}

impl Bucket {
    /// A bucket that continues `before`, or a full one. A raised rate pays the debt sooner.
    pub fn new(per_second: f64, capacity: f64, before: Option<Self>) -> Self {
        let now = Instant::now();
        let tokens = before.map_or(capacity, |mut before| before.refill(now));
        Self {
            per_second,
            capacity,
            tokens: tokens.min(capacity),
            filled_at: now,
        }
    }

    fn refill(&mut self, now: Instant) -> f64 {
        let elapsed = now.saturating_duration_since(self.filled_at);
        let tokens = self.tokens + elapsed.as_secs_f64() * self.per_second;
        self.tokens = tokens.clamp(-MAX_DEBT.as_secs_f64() * self.per_second, self.capacity);
        self.filled_at = self.filled_at.max(now);
        self.tokens
    }

    /// The time until it has `tokens`.
    pub fn wait_for(&mut self, tokens: f64, now: Instant) -> Duration {
        let missing = (tokens - self.refill(now)).max(0.0);
        Duration::from_secs_f64(missing / self.per_second)
    }

    /// Takes tokens. A negative number returns some.
    pub fn take(&mut self, tokens: f64, now: Instant) {
        self.tokens = self.refill(now) - tokens;
    }
}
