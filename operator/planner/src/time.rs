//! Arithmetic on times and durations that never overflows.

use std::time::Duration;

use jiff::Timestamp;

/// Exponential backoff: `first_delay`, doubled for each failure before the latest one, up to `max_delay`.
pub fn backoff(first_delay: Duration, earlier_failures: u32, max_delay: Duration) -> Duration {
    // Limit the shift so that it cannot overflow. 16 doublings exceed every maximum in use.
    first_delay
        .saturating_mul(1 << earlier_failures.min(16))
        .min(max_delay)
}

/// Adds a duration to a time, saturating.
pub(crate) fn saturating_add(time: Timestamp, length: Duration) -> Timestamp {
    time.checked_add(length).unwrap_or(Timestamp::MAX)
}
