//! Membership changes.

use std::collections::BTreeSet;

use proto::raftpb::{ConfChange, ConfChangeType, ConfState};
use raft::eraftpb::MessageType;

use crate::{Driver, Error, codec, logger};

/// Members that were removed since the start.
#[derive(Debug, Default)]
pub(crate) struct Removed {
    pub(crate) peers: BTreeSet<u64>,
    pub(crate) is_self: bool,
    /// Ticks for which this member has been the leader since its own removal.
    pub(crate) ticks_as_leader: usize,
}

impl Removed {
    /// Whether this member still accepts messages of this kind. After its removal it accepts those that elect a leader
    /// or report commits, but no requests.
    pub(crate) fn accepts_message(&self, kind: MessageType) -> bool {
        use MessageType as T;
        let is_request = matches!(
            kind,
            T::MsgPropose
                | T::MsgReadIndex
                | T::MsgTransferLeader
                | T::MsgTimeoutNow
                | T::MsgSnapshot
        );
        !(self.is_self && is_request)
    }
}

impl Driver {
    /// Passes a committed membership change to raft when it is applied, and returns the new membership. Do not call
    /// this for a change that apply rejected: see [`Driver::conf_state`]. A change that was handed out before raft
    /// accepted a snapshot is not passed on: the snapshot already includes it.
    ///
    /// A removed member no longer proposes, reads or applies. Until the caller stops it, it still votes, writes its log
    /// and, as leader, reports commits to the others. In a cluster of two, the remaining member needs that until it has
    /// applied the removal. In a larger cluster, a removed leader stays leader for only one election timeout: it sends
    /// no snapshots, and would keep the others from electing a leader that does.
    ///
    /// # Errors
    /// [`Error::ConfChange`], fatal: the change is committed but cannot be applied.
    pub fn apply_conf_change(&mut self, change: &ConfChange) -> Result<ConfState, Error> {
        let fatal = |problem: String| Error::ConfChange(problem);
        let translated = codec::change_in(change).map_err(|problem| fatal(problem.into()))?;
        let node_id = change.node_id.unwrap_or_default();
        let Some(translated) = translated.filter(|change| change.node_id != 0) else {
            return Ok(self.conf_state());
        };

        let is_removal = change.r#type == Some(ConfChangeType::ConfChangeRemoveNode as i32);
        if let Some(state) = self.installs.record_change(&translated) {
            if is_removal && self.node.raft.prs().get(node_id).is_none() {
                self.removed.peers.insert(node_id);
            }
            return Ok(state);
        }

        let was_member = self.node.raft.prs().get(self.node.raft.id).is_some();
        if is_removal && node_id == self.node.raft.id && was_member {
            // Raft keeps the old membership here. Every majority of the old members overlaps every majority of the
            // remaining ones, so both agree on what is committed.
            self.removed.is_self = true;
            return Ok(self.conf_state());
        }

        if is_removal {
            self.removed.peers.insert(node_id)
        } else {
            self.removed.peers.remove(&node_id)
        };
        self.node
            .apply_conf_change(&translated)
            .map_err(|cause| fatal(cause.to_string()))?;
        logger::log_members(&self.conf_state());
        if is_removal && node_id == self.node.raft.leader_id {
            self.forget_leader();
        }
        Ok(self.conf_state())
    }

    /// The membership at the applied index. This is also the result of a change that apply rejected, which
    /// [`Driver::report_applied`] marks as applied for raft.
    pub fn conf_state(&self) -> ConfState {
        if let Some(old) = self.installs.old_membership() {
            return old.clone();
        }
        let mut state = codec::conf_state_out(&self.node.raft.prs().conf().to_conf_state());
        if self.removed.is_self {
            let id = self.node.raft.id;
            state.voters.retain(|voter| *voter != id);
            state.learners.retain(|learner| *learner != id);
        }
        state
    }

    /// Whether this member was one of two when it was removed. If its log is longer, the other member cannot be elected
    /// until it learns of the removal, from this member as leader.
    pub(crate) fn is_one_of_two(&self) -> bool {
        self.node.raft.prs().conf().voters().ids().iter().count() == 2
    }

    /// Forgets a leader that was removed, without waiting for the election timeout. The first member to notice
    /// campaigns soon, and the others that have noticed vote for it.
    fn forget_leader(&mut self) {
        let term = self.node.raft.term;
        self.node.raft.become_follower(term, raft::INVALID_ID);
        self.advance_election_clock(self.config.election_ticks);
    }
}
