//! The network between members: partitions, latency and message loss.

use std::collections::{BTreeMap, BTreeSet};

use proto::raftpb::{Message, MessageType};
use rand::{Rng, rngs::StdRng};

use crate::world::{MICRO, MILLI, Time};

/// The current faults of the network. A link is a (sender, receiver) pair of member IDs, so it has one direction.
#[derive(Debug, Default)]
pub(crate) struct Network {
    /// Links on which all messages are lost.
    pub cut_links: BTreeSet<(u64, u64)>,
    /// Links that hold their messages until the given time, and then deliver them all at once.
    pub stalled_until: BTreeMap<(u64, u64), Time>,
    /// Members whose links add between half of this latency and all of it.
    pub slow_members: BTreeMap<u64, Time>,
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
    /// The message arrives after `delay`. If it is duplicated, the copy arrives after `duplicate_delay`.
    Arrives {
        delay: Time,
        duplicate_delay: Option<Time>,
    },
}

impl Network {
    /// Removes all network faults.
    pub fn heal(&mut self) {
        *self = Self::default();
    }

    /// Decides what happens to a message that is sent now.
    pub fn decide_delivery(&self, rng: &mut StdRng, message: &Message, now: Time) -> Delivery {
        let link = (message.from(), message.to());
        if self.cut_links.contains(&link) || rng.random_range(0..1000) < self.lost_permille {
            return Delivery::Lost;
        }
        let delay = self.delay(rng, link, now);
        // Raft tolerates duplicates of all messages except proposals, and a real connection never duplicates those.
        let may_duplicate = message.r#type() != MessageType::MsgProp;
        let is_duplicated = may_duplicate && rng.random_range(0..1000) < self.duplicated_permille;
        let duplicate_delay = is_duplicated.then(|| delay + rng.random_range(0..50 * MILLI));
        Delivery::Arrives {
            delay,
            duplicate_delay,
        }
    }

    /// A random latency for one message, including the effects of slow and stalled links.
    pub fn delay(&self, rng: &mut StdRng, link: (u64, u64), now: Time) -> Time {
        let extra_latency = match self.max_extra_latency {
            0 => 0,
            max => rng.random_range(0..max),
        };
        let remaining_stall = self
            .stalled_until
            .get(&link)
            .map_or(0, |end| end.saturating_sub(now));
        let base_latency: Time = rng.random_range(100 * MICRO..2 * MILLI);
        let slow_end = self
            .slow_members
            .get(&link.0)
            .or(self.slow_members.get(&link.1));
        let member_latency = slow_end.map_or(0, |max| rng.random_range(max / 2..*max));
        remaining_stall + member_latency + extra_latency + base_latency
    }

    /// Whether a request and its response can pass between two members.
    pub fn connects(&self, one: u64, other: u64) -> bool {
        !self.cut_links.contains(&(one, other)) && !self.cut_links.contains(&(other, one))
    }

    /// Partitions a member from the others, in one direction or both.
    pub fn isolate(&mut self, id: u64, others: &[u64], direction: Direction) {
        for other in others {
            if direction != Direction::Incoming {
                self.cut_links.insert((id, *other));
            }
            if direction != Direction::Outgoing {
                self.cut_links.insert((*other, id));
            }
        }
    }
}
