//! Only progress is evidence. Raft takes a heartbeat for a sign of life, but a member with a hung disk still answers
//! heartbeats, because raft never waits for the disk here. So a follower whose write hangs falls silent, as an etcd does.
//! It then confirms no read, and check-quorum deposes a leader that depends on it.
//!
//! No leader steps down only because its entries wait. On a thin link, or in a stall of all disks, its successor would do
//! no better, and would restart the time of all leases.

use crate::Driver;

/// A write or a commit hangs after this many election timeouts.
pub(crate) const HUNG_AFTER: u32 = 2;
/// Without progress for this many ticks, a write or a commit may be about to hang.
const DOUBTFUL_AFTER_TICKS: usize = 2;

#[derive(Debug, Default)]
pub(crate) struct Stalls {
    /// The oldest unfinished write of the log.
    pub write: Stall,
    /// The commit index, while entries wait for their commit.
    commit: Stall,
    /// Whether the leader reports a disk that is as slow as this member's.
    pub is_leader_as_slow: bool,
    /// The voters that are etcd, or an early Cairn. Their probes ask only for a read.
    pub etcd_peers: Vec<u64>,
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
        self.stalls
            .commit
            .tick((log.committed < log.last_index()).then_some(log.committed));
        self.stalls
            .write
            .tick(self.inflight_writes.oldest_unfinished());
    }

    pub(crate) fn is_write_hung(&self) -> bool {
        self.is_hung(&self.stalls.write)
    }

    pub(crate) fn is_commit_hung(&self) -> bool {
        self.is_hung(&self.stalls.commit)
    }

    /// Whether a write or a commit is late, but does not count as hung yet.
    pub(crate) fn is_progress_in_doubt(&self) -> bool {
        [&self.stalls.write, &self.stalls.commit]
            .into_iter()
            .any(|stall| stall.ticks >= DOUBTFUL_AFTER_TICKS && !self.is_hung(stall))
    }

    /// A leader that hangs too needs no push: it hands over if a better member exists.
    pub(crate) fn ignores_heartbeats(&self) -> bool {
        self.is_write_hung() && !self.stalls.is_leader_as_slow
    }

    /// A leader whose disk holds up all commits confirms no read of an etcd, whose probes would succeed by that. An
    /// etcd asks again after half an election timeout, so a shorter stall is not worth it.
    pub(crate) fn ignores_reads_of(&self, peer: u64) -> bool {
        let stalls = &self.stalls;
        stalls.write.ticks.min(stalls.commit.ticks) >= self.config.election_ticks / 2
            && stalls.etcd_peers.contains(&peer)
    }

    fn is_hung(&self, stall: &Stall) -> bool {
        stall.ticks >= HUNG_AFTER as usize * self.config.election_ticks
    }
}
