//! Makes background work give way to clients. The work alternates with pauses, which grow with the latency of clients.

use std::time::{Duration, Instant};

use super::shared::Shared;

/// The time span over which the latency of clients is averaged.
const WINDOW: Duration = Duration::from_millis(50);
/// At this average client latency and above, the background work pauses longest.
const SLOW_LATENCY: Duration = Duration::from_millis(15);
/// The ratio of pause time to work time at [`SLOW_LATENCY`]. Even then, compaction is faster than clients can write.
/// Below that latency the ratio shrinks quadratically, so background work runs almost unhindered while clients are
/// fast.
const MAX_PAUSE_RATIO: f64 = 3.0;
/// Shorter pauses are added up until they reach this length, because each pause costs a wake-up.
const MIN_PAUSE: Duration = Duration::from_millis(2);
/// The longest pause. Without a limit, a step that only waited for the disk would be followed by a long pause.
const MAX_PAUSE: Duration = Duration::from_millis(50);

/// The pace of one piece of background work.
#[derive(Debug)]
pub(super) struct Pace {
    /// When the current averaging window began.
    window_began: Instant,
    /// The number of client requests and their total seconds, up to `window_began`.
    totals_at_window_start: (u64, f64),
    /// The current ratio of pause time to work time.
    pause_ratio: f64,
    /// Pause time that has accumulated and is still below [`MIN_PAUSE`].
    pending_pause: Duration,
    /// When the current step of work began.
    step_began: Instant,
    /// Whether the work writes to the engine, and so adds to its backlog of merges.
    writes_to_engine: bool,
}

impl Pace {
    pub fn new(shared: &Shared) -> Self {
        Self::starting_at(
            Instant::now(),
            shared.counters.key_request_count_and_seconds(),
        )
    }

    /// For work that writes to the engine. It also pauses while RocksDB's compactions are behind, so that RocksDB does
    /// not have to throttle the writes of clients.
    pub fn for_writes(shared: &Shared) -> Self {
        Self {
            writes_to_engine: true,
            ..Self::new(shared)
        }
    }

    /// Ends a step, and pauses this thread.
    pub fn pause_after_step(&mut self, shared: &Shared) {
        let is_rocksdb_behind = self.writes_to_engine && shared.engine.load().is_behind();
        let totals = || shared.counters.key_request_count_and_seconds();
        let pause = self.compute_pause(
            self.step_began.elapsed(),
            is_rocksdb_behind,
            Instant::now(),
            totals,
        );
        std::thread::sleep(pause);
        self.step_began = Instant::now();
    }

    /// Runs `wait`, whose time does not count as work.
    pub fn run_untimed<T>(&mut self, wait: impl FnOnce() -> T) -> T {
        let began = Instant::now();
        let result = wait();
        self.step_began += began.elapsed();
        result
    }

    fn starting_at(now: Instant, totals: (u64, f64)) -> Self {
        Self {
            window_began: now,
            totals_at_window_start: totals,
            pause_ratio: 0.0,
            pending_pause: Duration::ZERO,
            step_began: now,
            writes_to_engine: false,
        }
    }

    /// The pause after a step that took `work_time`. `totals` returns the number of client requests so far, and the sum
    /// of their latencies in seconds.
    fn compute_pause(
        &mut self,
        work_time: Duration,
        is_rocksdb_behind: bool,
        now: Instant,
        totals: impl FnOnce() -> (u64, f64),
    ) -> Duration {
        if now.duration_since(self.window_began) >= WINDOW {
            let (count_before, seconds_before) = self.totals_at_window_start;
            let (count, seconds) = totals();
            self.window_began = now;
            self.totals_at_window_start = (count, seconds);
            self.pause_ratio = match count - count_before {
                0 => 0.0,
                new_requests => {
                    let average_latency = (seconds - seconds_before) / new_requests as f64;
                    MAX_PAUSE_RATIO
                        * (average_latency / SLOW_LATENCY.as_secs_f64())
                            .min(1.0)
                            .powi(2)
                }
            };
        }

        self.pending_pause += if is_rocksdb_behind {
            MAX_PAUSE
        } else {
            work_time.mul_f64(self.pause_ratio)
        };
        if self.pending_pause < MIN_PAUSE {
            return Duration::ZERO;
        }
        std::mem::take(&mut self.pending_pause).min(MAX_PAUSE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: Duration = Duration::from_millis(2);

    #[test]
    fn merge_backlog_gives_longest_pause() {
        let now = Instant::now();
        let no_requests = || (0, 0.0);
        let mut pace = Pace::starting_at(now, no_requests());
        for (is_rocksdb_behind, expected_pause) in [(true, MAX_PAUSE), (false, Duration::ZERO)] {
            assert_eq!(
                pace.compute_pause(STEP, is_rocksdb_behind, now, no_requests),
                expected_pause
            );
        }
    }

    #[test]
    fn pauses_follow_client_latency() {
        let mut now = Instant::now();
        // The number of earlier requests, and the sum of their latencies in seconds. Only later increases matter.
        let mut totals = (500, 9.0);
        let mut pace = Pace::starting_at(now, totals);
        // The total pause of ten steps (20 ms of work), after a window with these requests.
        let mut total_pause = |requests: u64, seconds_each: f64| -> Duration {
            now += WINDOW;
            let (count, seconds) = totals;
            totals = (count + requests, seconds + requests as f64 * seconds_each);
            (0..10)
                .map(|_| pace.compute_pause(STEP, false, now, || totals))
                .sum()
        };
        assert_eq!(total_pause(0, 0.0), Duration::ZERO);
        // A latency of 20 ms is above `SLOW_LATENCY`: the pause is three times the work.
        assert_eq!(total_pause(100, 0.020), 30 * STEP);
        // The pause grows with the square of the latency, so half of `SLOW_LATENCY` gives a quarter of those 60 ms.
        assert_eq!(total_pause(100, 0.0075).as_micros(), 15_000);
        // A fifth gives 240 µs for each step. Nine steps reach `MIN_PAUSE` together, and the tenth stays pending.
        assert_eq!(total_pause(100, 0.003).as_micros(), 2160);
        assert_eq!(total_pause(0, 0.0), Duration::ZERO);
    }
}
