//! Batches linearizable reads in rounds: one ReadIndex request serves all reads since the previous one.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use tokio::sync::oneshot;

/// A request without a response is retried after this time, because the request or its response was lost.
pub(super) const RETRY_TIMEOUT: Duration = Duration::from_millis(500);

/// The channel on which a waiting read gets its read index.
pub(crate) type Reader = oneshot::Sender<u64>;

/// The pending rounds, by request ID.
#[derive(Default)]
pub(super) struct Rounds(HashMap<u64, Round>);

struct Round {
    /// When the ReadIndex request was first sent, and when it was last sent.
    began: Instant,
    sent_at: Instant,
    /// The leader that got the request. 0 if there was none: the driver then holds the request for the next leader.
    leader: u64,
    readers: Vec<Reader>,
}

impl Rounds {
    /// Records a request that is being sent.
    pub fn begin(&mut self, request_id: u64, readers: Vec<Reader>, leader: u64, now: Instant) {
        let round = Round {
            began: now,
            sent_at: now,
            leader,
            readers,
        };
        self.0.insert(request_id, round);
    }

    /// The number of requests without a response.
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Removes an answered round. Returns its start time and its readers.
    pub fn take_round(&mut self, request_id: u64) -> Option<(Instant, Vec<Reader>)> {
        let round = self.0.remove(&request_id)?;
        Some((round.began, round.readers))
    }

    /// Restarts the timeout of the timed-out ReadIndex requests. Returns the IDs to send again, and the number of
    /// delayed readers. Drops requests that have no readers left.
    pub fn retry_overdue(&mut self, leader: u64, now: Instant) -> (Vec<u64>, usize) {
        let mut rounds_to_retry = Vec::new();
        let mut delayed_readers = 0;
        self.0.retain(|request_id, round| {
            round.readers.retain(|reader| !reader.is_closed());
            if !round.readers.is_empty() && now.duration_since(round.sent_at) >= RETRY_TIMEOUT {
                delayed_readers += round.readers.len();
                round.sent_at = now;
                // Leader 0 means none. If there was none then and is none now, the driver still holds the request.
                if round.leader != 0 || leader != 0 {
                    rounds_to_retry.push(*request_id);
                }
                round.leader = leader;
            }
            !round.readers.is_empty()
        });
        (rounds_to_retry, delayed_readers)
    }

    /// Returns the requests to retry at once after a leader change. The previous leader will not answer them.
    pub fn retry_after_leader_change(&mut self, leader: u64, now: Instant) -> Vec<u64> {
        let mut rounds_to_retry = Vec::new();
        for (request_id, round) in &mut self.0 {
            // A request that was made without a leader needs no retry, because the driver sends it itself.
            if round.leader != 0 {
                round.sent_at = now;
                rounds_to_retry.push(*request_id);
            }
            round.leader = leader;
        }
        rounds_to_retry
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHORT_TIME: Duration = Duration::from_millis(10);
    const NO_LEADER: u64 = 0;

    #[test]
    fn leader_change_retries_at_once() {
        let mut rounds = Rounds::default();
        let (reader, _receiver) = oneshot::channel();
        let mut now = Instant::now();
        // Request 1 is sent to leader 7. `retry_overdue` returns (requests to retry, number of delayed readers).
        rounds.begin(1, vec![reader], 7, now);
        now += SHORT_TIME;
        assert_eq!(rounds.retry_overdue(7, now), (vec![], 0));
        // Member 8 becomes the leader, and the round is retried at once.
        assert_eq!(rounds.retry_after_leader_change(8, now), vec![1_u64]);
        // That retry restarts the timeout.
        now += RETRY_TIMEOUT - SHORT_TIME;
        assert_eq!(rounds.retry_overdue(8, now), (vec![], 0));
        now += SHORT_TIME;
        assert_eq!(rounds.retry_overdue(8, now), (vec![1], 1));
        // An answered round is not retried after the next leader change.
        assert!(rounds.take_round(1).is_some());
        assert!(rounds.retry_after_leader_change(9, now).is_empty());
    }

    #[test]
    fn leaderless_round_is_not_sent_twice() {
        let mut rounds = Rounds::default();
        let [(first_reader, _receiver), (second_reader, _late_receiver)] =
            [oneshot::channel(), oneshot::channel()];
        let mut now = Instant::now();
        // Round 1 is sent to the leader 7. Round 2 begins without a leader.
        rounds.begin(1, vec![first_reader], 7, now);
        rounds.begin(2, vec![second_reader], NO_LEADER, now);
        now += RETRY_TIMEOUT;
        // Both readers are overdue. Round 1 is retried, because its leader is gone. The driver has queued round 2.
        assert_eq!(rounds.retry_overdue(NO_LEADER, now), (vec![1], 2));
        now += RETRY_TIMEOUT;
        // The driver now holds both rounds, and sends them itself when member 8 is elected.
        assert_eq!(rounds.retry_overdue(NO_LEADER, now), (vec![], 2));
        assert!(rounds.retry_after_leader_change(8, now).is_empty());
        // After another leader change, both are retried.
        let mut retried = rounds.retry_after_leader_change(9, now);
        retried.sort_unstable();
        assert_eq!(retried, vec![1_u64, 2]);
    }

    #[test]
    fn a_round_without_readers_is_not_retried() {
        let mut rounds = Rounds::default();
        let (reader, receiver) = oneshot::channel();
        let now = Instant::now();
        let leader = 7;
        rounds.begin(1, vec![reader], leader, now);
        drop(receiver);
        assert_eq!(
            rounds.retry_overdue(leader, now + RETRY_TIMEOUT),
            (vec![], 0)
        );
        assert!(rounds.take_round(1).is_none());
    }
}
