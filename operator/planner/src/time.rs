//! Arithmetic on times and durations that never overflows.

use std::time::Duration;

use jiff::Timestamp;

/// Exponential backoff: `first`, doubled for each of the failures `before` the last one, up to `max`.
pub fn backoff(first: Duration, before: u32, max: Duration) -> Duration {
    // 16 doublings exceed every maximum.
    first.saturating_mul(1 << before.min(16)).min(max)
}

/// Adds a duration to a time, saturating.
pub(crate) fn saturating_add(time: Timestamp, length: Duration) -> Timestamp {
    time.checked_add(length).unwrap_or(Timestamp::MAX)
}
