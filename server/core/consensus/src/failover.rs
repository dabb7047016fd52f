//! Shortens a change of leader: an election without the timeout, and no proposal dropped on the way.
//!
//! A follower that knows its leader's process to be gone only skips a wait. It still needs the pre-votes of a majority,
//! and a member that hears the leader gives none. So a wrong report disturbs no other member.

use std::collections::VecDeque;

use raft::{INVALID_ID, StateRole, eraftpb::Message};

use crate::{Driver, Error, store::entry_bytes};

/// A follower keeps its proposals after this many missed heartbeats. They can then still go to the next leader.
const SILENT_HEARTBEATS: usize = 3;
/// See [`Driver::relay_ticks`].
const MIN_RELAY_TICKS: usize = 2;
/// Maximum bytes of other members' proposals that wait for a leader.
const MAX_HELD_BYTES: usize = 64 << 20;
/// Such proposals are dropped after this many election timeouts, long before their callers time out.
const HOLD_ELECTION_TIMEOUTS: usize = 2;

#[derive(Debug, Default)]
pub(crate) struct Failover {
    /// An unhealthy member campaigns last.
    pub is_unhealthy: bool,
    /// The last term that began with a leadership transfer.
    pub transferred_term: u64,
    ticks: usize,
    turn: Option<Turn>,
    /// The last pre-vote that came while this member had a leader, with its tick. Its sender may have been the first to
    /// notice that the leader is down.
    early_pre_vote: Option<(usize, Message)>,
    /// Forwarded proposals that are in no log yet, with their ticks.
    held: VecDeque<(usize, Message)>,
    held_bytes: usize,
}

/// This member's turn to campaign. Voters go in the order of their IDs, so that they do not split the vote.
#[derive(Debug)]
struct Turn {
    term: u64,
    at_tick: usize,
    /// The voter before this one.
    after: Option<u64>,
}

impl Failover {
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
    /// Reports that the process of the member `id` is gone. Returns whether it was the leader, and an election begins
    /// early. Without pre-vote none does.
    pub fn report_down(&mut self, id: u64) -> bool {
        let raft = &mut self.node.raft;
        if !self.config.pre_vote || raft.state != StateRole::Follower || raft.leader_id != id {
            return false;
        }
        // The election timer keeps running, in case the other voters are etcd and wait for theirs.
        raft.leader_id = INVALID_ID;

        let voters = raft.prs().conf().voters().ids();
        let earlier: Vec<u64> = voters
            .iter()
            .filter(|voter| *voter != id && (*voter < raft.id || self.failover.is_unhealthy))
            .collect();
        let now = self.failover.ticks;
        self.failover.turn = Some(Turn {
            term: raft.term,
            // Members tick at different moments, so only two ticks keep their turns apart.
            at_tick: now + 2 * earlier.len(),
            after: earlier.iter().copied().max(),
        });

        if let Some((tick, pre_vote)) = self.failover.early_pre_vote.take()
            && now <= tick + 1
        {
            self.step_pre_vote(pre_vote);
        }
        if earlier.is_empty() {
            self.take_turn();
        }
        true
    }

    /// For how many ticks the previous leader may still pass on proposals. After a transfer it is alive, but may be slow.
    pub fn relay_ticks(&self) -> usize {
        if self.failover.transferred_term == self.term() {
            self.config.election_ticks
        } else {
            MIN_RELAY_TICKS
        }
    }

    pub(crate) fn tick_failover(&mut self) {
        let failover = &mut self.failover;
        failover.ticks += 1;
        let now = failover.ticks;
        let max_age = HOLD_ELECTION_TIMEOUTS * self.config.election_ticks;
        while failover
            .held
            .front()
            .is_some_and(|(tick, _)| tick + max_age < now)
        {
            failover.take_oldest();
        }
        if failover
            .turn
            .as_ref()
            .is_some_and(|turn| turn.at_tick <= now)
        {
            self.take_turn();
        }
    }

    fn take_turn(&mut self) {
        let raft = &self.node.raft;
        if self
            .failover
            .turn
            .take()
            .is_some_and(|turn| turn.term == raft.term)
            && self.is_leaderless()
            && raft.promotable()
            && !self.removals.is_self_removed
            && self.may_campaign()
        {
            // raft always returns Ok for this.
            let _ = self.node.campaign();
        }
    }

    pub(crate) fn step_pre_vote(&mut self, message: Message) {
        let raft = &self.node.raft;
        if raft.leader_id != INVALID_ID {
            self.failover.early_pre_vote = Some((self.failover.ticks, message.clone()));
        }
        let can_win = message.term > raft.term
            && raft.raft_log.is_up_to_date(message.index, message.log_term);
        let from = message.from;
        // raft always returns Ok for a vote request.
        let _ = self.node.step(message);

        if can_win {
            self.failover.turn = None;
        } else if self
            .failover
            .turn
            .as_ref()
            .is_some_and(|turn| turn.after == Some(from))
        {
            self.take_turn();
        }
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

    pub(crate) fn accepts_forwarded_proposals(&self) -> bool {
        !self.is_leaderless()
            && self.node.raft.lead_transferee.is_none()
            && !self.is_leader_disk_behind()
    }

    /// Keeps a forwarded proposal that raft would drop. Its sender cannot be notified, and must not send it again.
    pub(crate) fn hold_proposal(&mut self, message: Message) -> Result<(), Error> {
        let failover = &mut self.failover;
        if failover.held_bytes > MAX_HELD_BYTES {
            return Err(Error::Overloaded);
        }
        failover.held_bytes += message_bytes(&message);
        failover.held.push_back((failover.ticks, message));
        Ok(())
    }

    pub(crate) fn release_held_proposals(&mut self) {
        while !self.removals.is_self_removed
            && self.accepts_forwarded_proposals()
            && let Some(message) = self.failover.take_oldest()
        {
            // A proposal that raft drops counts as lost in transit.
            let _ = self.node.step(message);
        }
    }
}
