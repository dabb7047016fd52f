//! Proposals that a follower forwards. A request that has failed must not take effect after a later one of its client.
//!
//! So a proposal counts only in the term in which it was made. That term travels in `log_term`, which etcd passes on and
//! ignores: `term` must be empty in a proposal. Any member but the leader of that term returns the proposal to its
//! sender. Only the sender knows whether a client still waits, and proposes it again then.
//!
//! The proposals of etcd have no term, and cannot be returned. Nor can membership changes.
//! They are treated as etcd treats them, except that a leader that hands over keeps them for its successor.

use std::collections::VecDeque;

use proto::raftpb;
use raft::{StateRole, eraftpb::Message};

use crate::{Driver, Error, codec, store::entry_bytes};

/// A follower keeps its proposals after this many missed heartbeats. They can then still go to the next leader.
const SILENT_HEARTBEATS: usize = 3;
/// See [`Driver::return_ticks`].
const MIN_RETURN_TICKS: usize = 2;
/// Maximum bytes of proposals that a leader keeps for its successor.
const MAX_HELD_BYTES: usize = 64 << 20;
/// Such proposals are dropped after this many election timeouts, long before their callers time out.
const HOLD_ELECTION_TIMEOUTS: usize = 2;

#[derive(Debug, Default)]
pub(crate) struct Forwarding {
    /// The last term that began with a leadership transfer.
    pub transferred_term: u64,
    /// This member's own entries that have come back.
    pub returned: Vec<raftpb::Entry>,
    ticks: usize,
    /// Proposals without a term that are in no log yet, with their ticks.
    held: VecDeque<(usize, Message)>,
    held_bytes: usize,
}

impl Forwarding {
    fn take_oldest(&mut self) -> Option<Message> {
        let (_, message) = self.held.pop_front()?;
        self.held_bytes -= message_bytes(&message);
        Some(message)
    }
}

fn message_bytes(message: &Message) -> usize {
    size_of::<Message>() + message.entries.iter().map(entry_bytes).sum::<usize>()
}

impl Driver {
    /// For how many ticks the previous leader may still return proposals. After a transfer it is alive, but may be slow.
    pub fn return_ticks(&self) -> usize {
        if self.has_term_of_transfer() {
            self.config.election_ticks
        } else {
            MIN_RETURN_TICKS
        }
    }

    /// The leader, unless that is this member or none is known.
    pub fn followed_leader(&self) -> Option<u64> {
        let raft = &self.node.raft;
        (raft.state == StateRole::Follower && !self.is_leaderless()).then_some(raft.leader_id)
    }

    fn has_term_of_transfer(&self) -> bool {
        self.forwarding.transferred_term == self.term()
    }

    /// Whether this member follows a leader that may have vanished.
    pub(crate) fn is_leader_silent(&self) -> bool {
        let raft = &self.node.raft;
        raft.state == StateRole::Follower
            && raft.election_elapsed > SILENT_HEARTBEATS * self.config.heartbeat_ticks
    }

    /// Whether this member leads, and its followers commit so much without its disk that its memory would fill up.
    pub(crate) fn is_leader_disk_behind(&self) -> bool {
        self.node.raft.state == StateRole::Leader
            && self.is_disk_behind(self.config.max_unpersisted_bytes.saturating_mul(2))
    }

    /// Whether this member leads or hands over, and can neither append a proposal now nor pass it on.
    fn is_paused(&self) -> bool {
        self.node.raft.lead_transferee.is_some()
            || self.is_leader_disk_behind()
            || (self.is_leaderless() && self.has_term_of_transfer())
    }

    pub(crate) fn step_proposal(&mut self, mut message: Message) -> Result<(), Error> {
        let raft = &self.node.raft;
        let is_leader_of_term = raft.state == StateRole::Leader && raft.term == message.log_term;
        if message.log_term == 0 {
            if self.is_paused() {
                return self.hold_proposal(message);
            }
        } else if message.from == raft.id {
            let entries = message.entries.into_iter().map(codec::entry_to_etcd);
            self.forwarding.returned.extend(entries);
            return Ok(());
        } else if !is_leader_of_term || self.is_paused() {
            message.to = message.from;
            self.node.raft.msgs.push(message);
            return Ok(());
        }
        self.node
            .step(message)
            .map_err(|_| self.dropped_proposal_error())
    }

    fn hold_proposal(&mut self, message: Message) -> Result<(), Error> {
        let forwarding = &mut self.forwarding;
        if forwarding.held_bytes > MAX_HELD_BYTES {
            return Err(Error::Overloaded);
        }
        forwarding.held_bytes += message_bytes(&message);
        forwarding.held.push_back((forwarding.ticks, message));
        Ok(())
    }

    pub(crate) fn expire_held_proposals(&mut self) {
        let max_age = HOLD_ELECTION_TIMEOUTS * self.config.election_ticks;
        let forwarding = &mut self.forwarding;
        forwarding.ticks += 1;
        while (forwarding.held.front()).is_some_and(|(tick, _)| tick + max_age < forwarding.ticks) {
            forwarding.take_oldest();
        }
    }

    pub(crate) fn release_held_proposals(&mut self) {
        while !self.forwarding.held.is_empty()
            && !self.is_paused()
            && let Some(message) = self.forwarding.take_oldest()
        {
            let is_deposed =
                self.node.raft.state != StateRole::Leader && !self.has_term_of_transfer();
            if !is_deposed && !self.removals.is_self_removed {
                // A proposal that raft drops counts as lost in transit.
                let _ = self.node.step(message);
            }
        }
    }
}
