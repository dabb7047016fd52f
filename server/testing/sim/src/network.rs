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
    pub stalled_until: BTreeMap<(u64, u64), Time>,
    /// Lost messages per thousand.
    pub lost_permille: u32,
    /// Duplicated messages per thousand.
    pub duplicated_permille: u32,
    /// The maximum additional latency.
    pub max_extra_latency: Time,
}

/// Which of a member's messages a partition drops.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    Outgoing,
    Incoming,
    Both,
}

impl Direction {
    pub fn one_way(is_outgoing: bool) -> Self {
        if is_outgoing {
            Self::Outgoing
        } else {
            Self::Incoming
        }
    }
}

/// What happens to a message.
pub(crate) enum Delivery {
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
    pub fn decide_delivery(&self, rng: &mut StdRng, message: &Message, now: Time) -> Delivery {
        let link = (message.from(), message.to());
        if self.cut.contains(&link) || rng.random_range(0..1000) < self.lost_permille {
            return Delivery::Lost;
        }
        let delay = self.delay(rng, link, now);
        // A connection delivers a message once. Raft tolerates duplicates of all messages except proposals.
        let may_duplicate = message.r#type() != MessageType::MsgProp;
        let is_duplicated = may_duplicate && rng.random_range(0..1000) < self.duplicated_permille;
        let duplicate_delay = is_duplicated.then(|| delay + rng.random_range(0..50 * MILLI));
        Delivery::Arrives(delay, duplicate_delay)
    }

    fn delay(&self, rng: &mut StdRng, link: (u64, u64), now: Time) -> Time {
        let extra = match self.max_extra_latency {
            0 => 0,
            max => rng.random_range(0..max),
        };
        let stall = self
            .stalled_until
            .get(&link)
            .map_or(0, |end| end.saturating_sub(now));
        stall + extra + rng.random_range(100 * MICRO..2 * MILLI)
    }

    /// Partitions a member from the others, in one direction or both.
    pub fn isolate(&mut self, id: u64, others: &[u64], direction: Direction) {
        for other in others {
            if direction != Direction::Incoming {
                self.cut.insert((id, *other));
            }
            if direction != Direction::Outgoing {
                self.cut.insert((*other, id));
            }
        }
    }
}
