//! The network between members: partitions, latency and message loss.

use std::collections::{BTreeMap, BTreeSet};

use proto::raftpb::{Message, MessageType};
use rand::{Rng, rngs::StdRng};

use crate::world::{MICRO, MILLI, Time};

/// How links behave.
#[derive(Debug, Default)]
pub(crate) struct Network {
    /// Directions in which nothing arrives.
    pub cut: BTreeSet<(u64, u64)>,
    /// Directions in which messages are held until a time, and then all arrive at once.
    pub clogged: BTreeMap<(u64, u64), Time>,
    /// Lost messages per thousand.
    pub lost: u32,
    /// Duplicated messages per thousand.
    pub doubled: u32,
    /// The maximum additional latency.
    pub slow: Time,
}

/// What happens to a message.
pub(crate) enum Fate {
    Lost,
    /// It arrives after these delays, once or twice.
    Arrives(Time, Option<Time>),
}

impl Network {
    /// Removes all network faults.
    pub fn heal(&mut self) {
        *self = Self::default();
    }

    /// Decides what happens to a message that is sent now.
    pub fn decide_fate(&self, rng: &mut StdRng, message: &Message, now: Time) -> Fate {
        let link = (message.from(), message.to());
        if self.cut.contains(&link) || rng.random_range(0..1000) < self.lost {
            return Fate::Lost;
        }
        let delay = self.delay(rng, link, now);
        // A connection delivers a message once. Raft tolerates duplicates of all messages except proposals.
        let may_double = message.r#type() != MessageType::MsgProp;
        let twice = may_double && rng.random_range(0..1000) < self.doubled;
        let again = twice.then(|| delay + rng.random_range(0..50 * MILLI));
        Fate::Arrives(delay, again)
    }

    fn delay(&self, rng: &mut StdRng, link: (u64, u64), now: Time) -> Time {
        let slow = match self.slow {
            0 => 0,
            slow => rng.random_range(0..slow),
        };
        let clogged = self
            .clogged
            .get(&link)
            .map_or(0, |end| end.saturating_sub(now));
        clogged + slow + rng.random_range(100 * MICRO..2 * MILLI)
    }

    /// Partitions a member from the others, in one direction or both.
    pub fn isolate(&mut self, id: u64, others: &[u64], from: bool, to: bool) {
        for other in others {
            if from {
                self.cut.insert((id, *other));
            }
            if to {
                self.cut.insert((*other, id));
            }
        }
    }
}
