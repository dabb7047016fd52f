//! The election timer.
//!
//! raft-rs draws its timeouts from the thread's random number generator. To make runs repeatable, raft-rs is configured
//! with the longest possible timeout, and this seeded clock starts the election earlier.

/// At most `election_ticks / BURST_DIVISOR` ticks count between two polls. After a pause of the process, the missed
/// ticks arrive in a burst, before the queued heartbeats, and must not start an election.
const BURST_DIVISOR: usize = 2;

#[derive(Debug)]
pub(crate) struct Clock {
    election_ticks: usize,
    /// The current randomized election timeout, in ticks.
    timeout: usize,
    random_state: u64,
    ticks_since_poll: usize,
}

impl Clock {
    pub(crate) fn new(election_ticks: usize, seed: u64) -> Self {
        let mut clock = Self {
            election_ticks,
            timeout: election_ticks,
            random_state: seed,
            ticks_since_poll: 0,
        };
        clock.draw_timeout();
        clock
    }

    /// The timeout that raft-rs is configured with: the longest in `election_ticks..2 * election_ticks`.
    pub(crate) fn configured_timeout(election_ticks: usize) -> usize {
        2 * election_ticks - 1
    }

    /// Records a tick. Returns false if it must be ignored, because too many have arrived since the last poll.
    pub(crate) fn admit_tick(&mut self) -> bool {
        self.ticks_since_poll += 1;
        self.ticks_since_poll <= (self.election_ticks / BURST_DIVISOR).max(1)
    }

    pub(crate) fn record_poll(&mut self) {
        self.ticks_since_poll = 0;
    }

    /// Whether a member that has waited for `elapsed` ticks campaigns on the next tick. The only voter of a cluster
    /// need not wait, because its own vote is a majority.
    pub(crate) fn is_election_due(&self, elapsed: usize, is_only_voter: bool) -> bool {
        is_only_voter || elapsed + 1 >= self.timeout
    }

    /// Draws the next randomized timeout from `election_ticks..2 * election_ticks`.
    pub(crate) fn draw_timeout(&mut self) {
        // The splitmix64 generator, which is random enough to give members different timeouts.
        self.random_state = self.random_state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.random_state;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        let spread = (z ^ (z >> 31)) % self.election_ticks as u64;
        self.timeout = self.election_ticks + spread as usize;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_spread_evenly_and_repeat_with_seed() {
        let draw_timeouts = |seed| {
            let mut clock = Clock::new(10, seed);
            let mut timeouts = Vec::new();
            for _ in 0..200 {
                clock.draw_timeout();
                timeouts.push(clock.timeout);
            }
            timeouts
        };
        assert_eq!(draw_timeouts(7), draw_timeouts(7));
        assert_ne!(draw_timeouts(7), draw_timeouts(8));
        let timeouts = draw_timeouts(7);
        // With 10 election ticks, every timeout from 10 to 19 occurs, and no other.
        assert!(timeouts.iter().all(|timeout| (10..20).contains(timeout)));
        assert!((10..20).all(|timeout| timeouts.contains(&timeout)));
        assert_eq!(Clock::configured_timeout(10), 19);
    }

    #[test]
    fn tick_burst_counts_as_half_an_election() {
        let mut clock = Clock::new(10, 1);
        let counted = (0..1000).filter(|_| clock.admit_tick()).count();
        assert_eq!(counted, 5);
        clock.record_poll();
        assert!(clock.admit_tick());
    }
}
