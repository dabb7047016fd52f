//! Only progress is evidence. Raft takes a heartbeat for a sign of life, but a member with a hung disk still sends and
//! answers heartbeats, because raft never waits for the disk here.
//!
//! - A follower whose write hangs stops answering heartbeats. It then confirms no read, and keeps no leader in office.
//! - A leader whose entries come no closer to their commit steps down.

use raft::{INVALID_ID, ProgressState, StateRole};

use crate::Driver;

/// A write hangs after this many election timeouts. Check-quorum needs one more, so syncs of up to three keep a leader.
pub(crate) const HUNG_AFTER: u32 = 2;
/// A leader steps down after this many election timeouts without progress.
const STEP_DOWN_AFTER: usize = HUNG_AFTER as usize + 1;

#[derive(Debug, Default)]
pub(crate) struct Stalls {
    /// The oldest unfinished write of the log.
    pub write: Stall,
    /// The commit index, while entries wait for their commit.
    commit: Stall,
    /// On a leader, the followers' way to that commit.
    replication: Stall,
}

/// A number that changes with each progress, while there is work.
#[derive(Debug, Default)]
pub(crate) struct Stall {
    position: Option<u64>,
    /// For how many ticks it has not changed.
    pub ticks: usize,
}

impl Stall {
    fn tick(&mut self, position: Option<u64>) {
        let is_same = std::mem::replace(&mut self.position, position) == position;
        self.ticks = if is_same && position.is_some() {
            self.ticks + 1
        } else {
            0
        };
    }
}

impl Driver {
    pub(crate) fn tick_stalls(&mut self) {
        let log = &self.node.raft.raft_log;
        let commit = (log.committed < log.last_index()).then_some(log.committed);
        let replication = commit.and(self.replication_position());
        self.stalls.commit.tick(commit);
        self.stalls.replication.tick(replication);
        self.stalls
            .write
            .tick(self.inflight_writes.oldest_unfinished());

        if self.stalls.replication.ticks > STEP_DOWN_AFTER * self.config.election_ticks {
            tracing::warn!("stepped down to follower, because no entry is committed");
            let term = self.term();
            self.node.raft.become_follower(term, INVALID_ID);
        }
    }

    pub(crate) fn is_write_hung(&self) -> bool {
        self.stalls.write.ticks >= HUNG_AFTER as usize * self.config.election_ticks
    }

    pub(crate) fn is_commit_hung(&self) -> bool {
        self.stalls.commit.ticks >= HUNG_AFTER as usize * self.config.election_ticks
    }

    /// Grows with each commit, and whenever a voter comes closer to the first uncommitted entry. `None` unless this
    /// member leads other voters.
    fn replication_position(&self) -> Option<u64> {
        let raft = &self.node.raft;
        let (log, members) = (&raft.raft_log, raft.prs());
        if raft.state != StateRole::Leader || members.is_singleton() {
            return None;
        }
        let mut position = log.committed;
        for (_, voter) in members
            .iter()
            .filter(|(id, _)| members.conf().voters().contains(**id))
        {
            // A snapshot shows no progress until its end, and an election would restart it.
            if voter.state == ProgressState::Snapshot {
                return None;
            }
            position = position.wrapping_add(voter.matched.min(log.committed + 1));
        }
        Some(position)
    }
}
