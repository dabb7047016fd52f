//! Decides when hot calls get tasks of their own.
//!
//! Within the connection's task, a call that reads from the disk delays all others of its connection, and they use only
//! one core. A task for each call costs more than a call that finds its data in memory. So calls get their own tasks
//! only while they are slow.

use std::time::{Duration, Instant};

/// A batch of calls is slow if a poll takes longer than this on average.
const SLOW_POLL: Duration = Duration::from_micros(50);
/// How many of the last eight batches must be slow. A single one may just have been preempted.
const MIN_SLOW_BATCHES: u32 = 4;
/// How long calls get their own tasks before the connection tries again.
const SPAWN_DURATION: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct SpawnPolicy {
    /// One bit for each of the last batches.
    slow_batches: u8,
    until: Option<Instant>,
}

impl SpawnPolicy {
    pub fn is_on(&self, now: Instant) -> bool {
        self.until.is_some_and(|until| now < until)
    }

    /// Records a batch of `polls` polls of hot calls.
    pub fn record(&mut self, polls: u32, began: Instant, ended: Instant) {
        let is_slow = ended.saturating_duration_since(began) > polls * SLOW_POLL;
        self.slow_batches = self.slow_batches << 1 | u8::from(is_slow);
        if self.slow_batches.count_ones() >= MIN_SLOW_BATCHES {
            self.slow_batches = 0;
            self.until = Some(ended + SPAWN_DURATION);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_are_spawned_only_while_batches_are_slow() {
        let mut spawn_policy = SpawnPolicy::default();
        let now = Instant::now();
        let later = now + 5 * SLOW_POLL;
        for n in 0..100 {
            spawn_policy.record(if n % 3 == 0 { 2 } else { 10 }, now, later);
            assert!(!spawn_policy.is_on(later));
        }
        for _ in 0..MIN_SLOW_BATCHES {
            spawn_policy.record(2, now, later);
        }
        assert!(spawn_policy.is_on(later));
        assert!(!spawn_policy.is_on(later + SPAWN_DURATION));
    }
}
