//! Batches linearizable reads in rounds: one ReadIndex request serves all reads since the previous one.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use tokio::sync::oneshot;

/// A request without a response is retried after this time, because one of the two was lost.
pub(super) const RETRY_TIMEOUT: Duration = Duration::from_millis(500);

/// A read that waits for its index.
pub(crate) type Reader = oneshot::Sender<u64>;

/// The pending rounds, by request ID.
#[derive(Default)]
pub(super) struct Rounds(HashMap<u64, Round>);

struct Round {
    began: Instant,
    sent_at: Instant,
    /// The leader that got the request. 0 if there was none: the driver then holds the request for the next leader.
    leader: u64,
    readers: Vec<Reader>,
}

impl Rounds {
    /// Records a request that is being sent.
    pub fn begin(&mut self, number: u64, readers: Vec<Reader>, leader: u64, now: Instant) {
        let round = Round {
            began: now,
            sent_at: now,
            leader,
            readers,
        };
        self.0.insert(number, round);
    }

    /// The number of requests without a response.
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Removes an answered round. Returns its start time and its readers.
    pub fn take_round(&mut self, number: u64) -> Option<(Instant, Vec<Reader>)> {
        let round = self.0.remove(&number)?;
        Some((round.began, round.readers))
    }

    /// Returns the timed-out requests to retry, and the number of their readers. Drops rounds that have no readers
    /// left.
    pub fn take_overdue(&mut self, leader: u64, now: Instant) -> (Vec<u64>, usize) {
        let mut numbers = Vec::new();
        let mut readers = 0;
        self.0.retain(|number, round| {
            round.readers.retain(|reader| !reader.is_closed());
            if !round.readers.is_empty() && now.duration_since(round.sent_at) >= RETRY_TIMEOUT {
                readers += round.readers.len();
                round.sent_at = now;
                if round.leader != 0 || leader != 0 {
                    numbers.push(*number);
                }
                round.leader = leader;
            }
            !round.readers.is_empty()
        });
        (numbers, readers)
    }

    /// Returns the requests to retry at once after a leader change. The previous leader will not answer them.
    pub fn take_after_leader_change(&mut self, leader: u64, now: Instant) -> Vec<u64> {
        let mut numbers = Vec::new();
        for (number, round) in &mut self.0 {
            if round.leader != 0 {
                round.sent_at = now;
                numbers.push(*number);
            }
            round.leader = leader;
        }
        numbers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOMENT: Duration = Duration::from_millis(10);

    #[test]
    fn leader_change_retries_at_once() {
        let mut rounds = Rounds::default();
        let (reader, _receiver) = oneshot::channel();
        let mut now = Instant::now();
        // Round 1 is sent to the leader 7, which is then replaced by 8.
        rounds.begin(1, vec![reader], 7, now);
        now += MOMENT;
        assert_eq!(rounds.take_overdue(7, now), (vec![], 0));
        assert_eq!(rounds.take_after_leader_change(8, now), vec![1_u64]);
        // Only once: afterwards the usual timeout applies.
        now += RETRY_TIMEOUT - MOMENT;
        assert_eq!(rounds.take_overdue(8, now), (vec![], 0));
        now += MOMENT;
        assert_eq!(rounds.take_overdue(8, now), (vec![1], 1));
        assert!(rounds.take_round(1).is_some());
        assert!(rounds.take_after_leader_change(9, now).is_empty());
    }

    #[test]
    fn leaderless_round_is_not_sent_twice() {
        let mut rounds = Rounds::default();
        let [(early, _receiver), (late, _late_receiver)] = [oneshot::channel(), oneshot::channel()];
        let mut now = Instant::now();
        // Round 1 is sent to the leader 7. Round 2 begins without a leader.
        rounds.begin(1, vec![early], 7, now);
        rounds.begin(2, vec![late], 0, now);
        now += RETRY_TIMEOUT;
        // The first request went to a leader that is gone. The driver already holds the other.
        assert_eq!(rounds.take_overdue(0, now), (vec![1], 2));
        now += RETRY_TIMEOUT;
        assert_eq!(rounds.take_overdue(0, now), (vec![], 2));
        assert!(rounds.take_after_leader_change(8, now).is_empty());
        // After another leader change, both are retried.
        let mut retried = rounds.take_after_leader_change(9, now);
        retried.sort_unstable();
        assert_eq!(retried, vec![1_u64, 2]);
    }

    #[test]
    fn a_round_without_readers_is_not_retried() {
        let mut rounds = Rounds::default();
        let (reader, receiver) = oneshot::channel();
        let now = Instant::now();
        rounds.begin(1, vec![reader], 7, now);
        drop(receiver);
        assert_eq!(rounds.take_overdue(7, now + RETRY_TIMEOUT), (vec![], 0));
        assert!(rounds.take_round(1).is_none());
    }
}
