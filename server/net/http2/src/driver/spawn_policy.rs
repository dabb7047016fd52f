//! Decides when small unary ("hot") calls get tasks of their own.
//!
//! In the connection's task, all calls of a connection share one core, and a call that reads from the disk delays the
//! others. But spawning a task costs more than serving a call from memory. So calls get their own tasks only while
//! they are slow.

use std::time::{Duration, Instant};

/// A batch of calls is slow if a poll takes longer than this on average.
const SLOW_POLL: Duration = Duration::from_micros(50);
/// How many of the last eight batches must be slow. A single one may just have been preempted.
const MIN_SLOW_BATCHES: u32 = 4;
/// How long calls get their own tasks before the connection tries to poll them itself again.
const SPAWNING_PERIOD: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct SpawnPolicy {
    /// One bit for each of the last eight batches, set if the batch was slow.
    slow_batches: u8,
    spawn_until: Option<Instant>,
}

impl SpawnPolicy {
    /// Whether new hot calls get tasks of their own.
    pub fn should_spawn(&self, now: Instant) -> bool {
        self.spawn_until
            .is_some_and(|spawn_until| now < spawn_until)
    }

    /// Records a batch of `polls` polls of hot calls.
    pub fn record(&mut self, polls: u32, began: Instant, ended: Instant) {
        let is_slow = ended.saturating_duration_since(began) > polls * SLOW_POLL;
        self.slow_batches = self.slow_batches << 1 | u8::from(is_slow);
        if self.slow_batches.count_ones() >= MIN_SLOW_BATCHES {
            self.slow_batches = 0;
            self.spawn_until = Some(ended + SPAWNING_PERIOD);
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
        // Each batch takes five times `SLOW_POLL`. With 2 polls the average exceeds `SLOW_POLL`; with 10 it does not.
        let later = now + 5 * SLOW_POLL;
        let (slow_batch_polls, fast_batch_polls) = (2, 10);
        // If every third batch is slow, fewer than `MIN_SLOW_BATCHES` of the last eight are.
        for batch in 0..100 {
            let polls = if batch % 3 == 0 {
                slow_batch_polls
            } else {
                fast_batch_polls
            };
            spawn_policy.record(polls, now, later);
            assert!(!spawn_policy.should_spawn(later));
        }
        for _ in 0..MIN_SLOW_BATCHES {
            spawn_policy.record(slow_batch_polls, now, later);
        }
        assert!(spawn_policy.should_spawn(later));
        assert!(!spawn_policy.should_spawn(later + SPAWNING_PERIOD));
    }
}
