//! Makes background work give way to clients. The work alternates with pauses, and the latency of clients sets their
//! length.

use std::time::{Duration, Instant};

use super::shared::Shared;

/// How long the latency of clients is averaged.
const WINDOW: Duration = Duration::from_millis(50);
/// From this average latency on, the work gets its smallest share of the time. The p99 is then about 50 ms.
const SLOW_CLIENTS: Duration = Duration::from_millis(15);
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
    owed: Duration,
}

impl Pace {
    pub fn new(shared: &Shared) -> Self {
        Self::at(Instant::now(), shared.counters.request_totals())
    }

    /// Pauses this thread after a step that took `worked`.
    pub fn rest(&mut self, shared: &Shared, worked: Duration) {
        let pause = self.pause(worked, Instant::now(), || shared.counters.request_totals());
        std::thread::sleep(pause);
    }

    /// Pauses this thread as long as any step may. For work that adds to the engine's backlog of merges: it must give way
    /// before the engine slows clients down.
    pub fn rest_longest(&mut self) {
        self.owed = Duration::ZERO;
        std::thread::sleep(MAX_PAUSE);
    }

    fn at(now: Instant, totals: (u64, f64)) -> Self {
        Self {
            window: (now, totals),
            factor: 0.0,
            owed: Duration::ZERO,
        }
    }

    fn pause(
        &mut self,
        worked: Duration,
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
                    MAX_FACTOR * (average / SLOW_CLIENTS.as_secs_f64()).min(1.0).powi(2)
                }
            };
        }
        self.owed += worked.mul_f64(self.factor);
        if self.owed < MIN_PAUSE {
            return Duration::ZERO;
        }
        std::mem::take(&mut self.owed).min(MAX_PAUSE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pauses_follow_the_latency_of_clients() {
        const STEP: Duration = Duration::from_millis(2);
        let (mut now, mut totals) = (Instant::now(), (500, 9.0));
        let mut pace = Pace::at(now, totals);
        // The pauses of ten steps after a window with these requests.
        let mut paused = |requests: u64, seconds_each: f64| -> Duration {
            now += WINDOW;
            totals = (
                totals.0 + requests,
                totals.1 + requests as f64 * seconds_each,
            );
            (0..10).map(|_| pace.pause(STEP, now, || totals)).sum()
        };
        assert_eq!(paused(0, 0.0), Duration::ZERO);
        assert_eq!(paused(100, 0.020), 30 * STEP);
        assert_eq!(paused(100, 0.0075).as_micros(), 15_000);
        assert_eq!(paused(100, 0.003).as_micros(), 2160);
        assert_eq!(paused(0, 0.0), Duration::ZERO);
    }
}
