//! Makes background work give way to clients. The work alternates with pauses, and the latency of clients sets their
//! length.

use std::time::{Duration, Instant};

use super::shared::Shared;

/// How long the latency of clients is averaged.
const WINDOW: Duration = Duration::from_millis(50);
/// From this average latency on, the work gets its smallest share of the time.
const SLOW_LATENCY: Duration = Duration::from_millis(15);
/// The pause for each unit of work at that latency. Even this share compacts faster than clients can write. Below it,
/// the pause shrinks with the square of the latency, so that clients that hardly notice the work hardly slow it.
const MAX_FACTOR: f64 = 3.0;
/// Shorter pauses are collected, because each costs a wake-up.
const MIN_PAUSE: Duration = Duration::from_millis(2);
/// A step that waited for the disk has used no CPU meanwhile, so a pause has a limit.
const MAX_PAUSE: Duration = Duration::from_millis(50);

/// The pace of one piece of background work.
#[derive(Debug)]
pub(super) struct Pace {
    /// When the window began, and the number and total seconds of requests until then.
    window: (Instant, (u64, f64)),
    /// The pause for each unit of work.
    factor: f64,
    pending_pause: Duration,
    /// Since when the current step has worked.
    step_began: Instant,
    /// Whether the work writes to the engine.
    adds_merges: bool,
}

impl Pace {
    pub fn new(shared: &Shared) -> Self {
        Self::starting_at(Instant::now(), shared.counters.request_totals())
    }

    /// For work that writes to the engine. It also gives way to a backlog of merges, before the engine slows clients down.
    pub fn for_writes(shared: &Shared) -> Self {
        Self {
            adds_merges: true,
            ..Self::new(shared)
        }
    }

    /// Ends a step, and pauses this thread.
    pub fn rest(&mut self, shared: &Shared) {
        let is_behind = self.adds_merges && shared.engine.load().is_behind();
        let totals = || shared.counters.request_totals();
        let pause = self.pause(self.step_began.elapsed(), is_behind, Instant::now(), totals);
        std::thread::sleep(pause);
        self.step_began = Instant::now();
    }

    /// Runs `wait`, whose time does not count as work.
    pub fn wait<T>(&mut self, wait: impl FnOnce() -> T) -> T {
        let began = Instant::now();
        let result = wait();
        self.step_began += began.elapsed();
        result
    }

    fn starting_at(now: Instant, totals: (u64, f64)) -> Self {
        Self {
            window: (now, totals),
            factor: 0.0,
            pending_pause: Duration::ZERO,
            step_began: now,
            adds_merges: false,
        }
    }

    fn pause(
        &mut self,
        worked: Duration,
        is_behind: bool,
        now: Instant,
        totals: impl FnOnce() -> (u64, f64),
    ) -> Duration {
        let (began, (count_before, seconds_before)) = self.window;
        if now.duration_since(began) >= WINDOW {
            let (count, seconds) = totals();
            self.window = (now, (count, seconds));
            self.factor = match count - count_before {
                0 => 0.0,
                count => {
                    let average = (seconds - seconds_before) / count as f64;
                    MAX_FACTOR * (average / SLOW_LATENCY.as_secs_f64()).min(1.0).powi(2)
                }
            };
        }

        self.pending_pause += if is_behind {
            MAX_PAUSE
        } else {
            worked.mul_f64(self.factor)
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
        let mut pace = Pace::starting_at(now, (0, 0.0));
        assert_eq!(pace.pause(STEP, true, now, || (0, 0.0)), MAX_PAUSE);
        assert_eq!(pace.pause(STEP, false, now, || (0, 0.0)), Duration::ZERO);
    }

    #[test]
    fn pauses_follow_client_latency() {
        let mut now = Instant::now();
        // The number of requests so far, and their total seconds.
        let mut totals = (500, 9.0);
        let mut pace = Pace::starting_at(now, totals);
        // The pauses of ten steps after a window with these requests.
        let mut paused = |requests: u64, seconds_each: f64| -> Duration {
            now += WINDOW;
            totals = (
                totals.0 + requests,
                totals.1 + requests as f64 * seconds_each,
            );
            (0..10)
                .map(|_| pace.pause(STEP, false, now, || totals))
                .sum()
        };
        assert_eq!(paused(0, 0.0), Duration::ZERO);
        assert_eq!(paused(100, 0.020), 30 * STEP);
        assert_eq!(paused(100, 0.0075).as_micros(), 15_000);
        assert_eq!(paused(100, 0.003).as_micros(), 2160);
        assert_eq!(paused(0, 0.0), Duration::ZERO);
    }
}
