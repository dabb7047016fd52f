//! Membership changes.

use std::collections::BTreeSet;

use proto::raftpb::{ConfChange, ConfChangeType, ConfState};
use raft::eraftpb::MessageType;

use crate::{Driver, Error, codec, logger};

/// The removals of members that this process has seen since it started.
#[derive(Debug, Default)]
pub(crate) struct Removals {
    pub(crate) peers: BTreeSet<u64>,
    pub(crate) is_self_removed: bool,
    /// Ticks for which this member has been the leader since its own removal.
    pub(crate) ticks_as_leader: usize,
}

impl Removals {
    /// Whether this member still accepts messages of this kind. After its removal it still votes and replicates, but
    /// refuses proposals, reads, snapshots and leadership transfers.
    pub(crate) fn accepts_message(&self, kind: MessageType) -> bool {
        let is_request = matches!(
            kind,
            MessageType::MsgPropose
                | MessageType::MsgReadIndex
                | MessageType::MsgTransferLeader
                | MessageType::MsgTimeoutNow
                | MessageType::MsgSnapshot
        );
        !(self.is_self_removed && is_request)
    }
}

impl Driver {
    /// Passes a committed membership change to raft when it is applied, and returns the new membership. Do not call
    /// this for a change that apply rejected: see [`Driver::conf_state`]. A change that was handed out before raft
    /// accepted a snapshot is not passed on: the snapshot already includes it.
    ///
    /// A removed member no longer proposes, reads or applies. Until the caller stops it, it still votes, writes its log
    /// and, as leader, reports commits to the others. In a cluster of two, the remaining member needs that until it has
    /// applied the removal. In a larger cluster, a removed leader steps down after one election timeout, because it
    /// sends no snapshots and a lagging member may need one.
    ///
    /// # Errors
    /// [`Error::ConfChange`], fatal: the change is committed but cannot be applied.
    pub fn apply_conf_change(&mut self, change: &ConfChange) -> Result<ConfState, Error> {
        let fatal = |problem: String| Error::ConfChange(problem);
        let translated =
            codec::change_from_etcd(change).map_err(|problem| fatal(problem.into()))?;
        let node_id = change.node_id.unwrap_or_default();
        let Some(translated) = translated.filter(|change| change.node_id != 0) else {
            // raft has nothing to do for an update of addresses, or for a change without a member ID.
            return Ok(self.conf_state());
        };

        let is_removal = change.r#type == Some(ConfChangeType::ConfChangeRemoveNode as i32);
        if let Some(state) = self.snapshot_installs.record_change(&translated) {
            // The change precedes a pending snapshot, whose membership raft already has.
            if is_removal && self.node.raft.prs().get(node_id).is_none() {
                self.removals.peers.insert(node_id);
            }
            return Ok(state);
        }

        let was_member = self.node.raft.prs().get(self.node.raft.id).is_some();
        if is_removal && node_id == self.node.raft.id && was_member {
            // Raft keeps the old membership, so that this member can still vote and replicate. That is safe: every
            // majority of the old members overlaps every majority of the remaining ones.
            self.removals.is_self_removed = true;
            return Ok(self.conf_state());
        }

        if is_removal {
            self.removals.peers.insert(node_id)
        } else {
            self.removals.peers.remove(&node_id)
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

    /// The membership at the applied index. If the state machine rejects a change, call this in place of
    /// [`Driver::apply_conf_change`].
    pub fn conf_state(&self) -> ConfState {
        if let Some(old) = self.snapshot_installs.membership_before_snapshot() {
            return old.clone();
        }
        let mut state = codec::conf_state_to_etcd(&self.node.raft.prs().conf().to_conf_state());
        if self.removals.is_self_removed {
            let id = self.node.raft.id;
            state.voters.retain(|voter| *voter != id);
            state.learners.retain(|learner| *learner != id);
        }
        state
    }

    /// Whether this member was one of two voters when it was removed; raft still has that membership. If its log is the
    /// longer one, the other voter cannot be elected until it learns of the removal. So this member must still lead.
    pub(crate) fn is_one_of_two_voters(&self) -> bool {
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
