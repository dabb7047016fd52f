//! The proposals that raft has taken and whose callers still wait. A change of leader may lose them.

use std::{
    sync::{Arc, Weak, atomic::Ordering},
    time::Instant,
};

use consensus::Status;
use prost::Message as _;
use proto::{etcdserverpb::InternalRaftRequest, raftpb::Entry};

use super::{Proposal, ProposalHandle};

struct Record {
    term: u64,
    deadline: Instant,
    handle: Weak<ProposalHandle>,
}

#[derive(Default)]
pub(super) struct Taken {
    records: Vec<Record>,
    /// The term of the last applied entry, and for how many ticks it has been that.
    term: u64,
    ticks_in_term: usize,
    /// The end of the log when the previous leader had had its time to pass on proposals.
    relayed_index: u64,
}

impl Taken {
    pub fn push(&mut self, proposal: &Proposal, term: u64) {
        proposal
            .handle
            .is_taken_by_raft
            .store(true, Ordering::Release);
        self.records.push(Record {
            term,
            deadline: proposal.deadline,
            handle: Arc::downgrade(&proposal.handle),
        });
    }

    /// Turns an entry that provably never left this member into a proposal again, if its caller still waits.
    pub fn restore(&mut self, entry: Entry) -> Option<Proposal> {
        let data = entry.data?;
        let id = InternalRaftRequest::decode(data.clone()).ok()?.header?.id;
        let has_id = |record: &Record| {
            record
                .handle
                .upgrade()
                .is_some_and(|handle| handle.id == id)
        };
        let record = self
            .records
            .swap_remove(self.records.iter().rposition(has_id)?);
        let handle = record.handle.upgrade()?;
        handle.is_taken_by_raft.store(false, Ordering::Release);
        Some(Proposal {
            data,
            deadline: record.deadline,
            handle,
        })
    }

    /// Returns the IDs of the requests of earlier terms that the new leader lacks. They may still be on their way to it,
    /// so their outcome is unknown, and they must not be sent again.
    pub fn tick(&mut self, applied_term: u64, status: &Status, relay_ticks: usize) -> Vec<u64> {
        self.records
            .retain(|record| record.handle.strong_count() > 0);
        if std::mem::replace(&mut self.term, applied_term) != applied_term {
            self.ticks_in_term = 0;
        }
        if self.ticks_in_term <= relay_ticks {
            self.ticks_in_term += 1;
            self.relayed_index = status.last_index;
        }
        if self.ticks_in_term <= relay_ticks || status.applied < self.relayed_index {
            return Vec::new();
        }
        let lost = self
            .records
            .extract_if(.., |record| record.term < applied_term);
        lost.filter_map(|record| Some(record.handle.upgrade()?.id))
            .collect()
    }
}
