//! Shortens a change of leader: an election without the timeout.
//!
//! A follower that knows its leader's process to be gone only skips a wait. It still needs the pre-votes of a majority,
//! and a member that hears the leader gives none. So a wrong report disturbs no other member.

use raft::{INVALID_ID, StateRole, eraftpb::Message};

use crate::Driver;

#[derive(Debug, Default)]
pub(crate) struct Failover {
    /// Set on a member that would be a bad leader. It waits for the turns of all others, and then for its own.
    pub campaigns_last: bool,
    ticks: usize,
    turn: Option<Turn>,
    /// The last pre-vote that came while this member had a leader, with its tick. Its sender may have been the first to
    /// notice that the leader is down.
    early_pre_vote: Option<(usize, Message)>,
}

/// This member's turn to campaign. Voters go in the order of their IDs, so that they do not split the vote.
#[derive(Debug)]
struct Turn {
    term: u64,
    at_tick: usize,
    /// The voter before this one.
    after: Option<u64>,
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
        let survivors = || voters.iter().filter(|voter| *voter != id);
        let mut earlier: Vec<u64> = survivors().filter(|voter| *voter < raft.id).collect();
        if self.failover.campaigns_last {
            earlier.extend(survivors());
        }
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

    pub(crate) fn tick_failover(&mut self) {
        let failover = &mut self.failover;
        failover.ticks += 1;
        if (failover.turn.as_ref()).is_some_and(|turn| turn.at_tick <= failover.ticks) {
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
}
