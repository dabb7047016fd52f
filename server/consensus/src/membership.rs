//! Who is a member.

use std::collections::BTreeSet;

use proto::raftpb::{ConfChange, ConfChangeType, ConfState};
use raft::eraftpb::MessageType;

use crate::{Driver, Error, codec, logger};

/// Members that were removed since the start.
#[derive(Debug, Default)]
pub(crate) struct Removed {
    pub(crate) peers: BTreeSet<u64>,
    pub(crate) oneself: bool,
    /// Ticks for which this member has led since.
    pub(crate) led: usize,
}

impl Removed {
    /// Whether this member still takes such messages: all by which members elect a leader and learn what
    /// is committed, and no requests.
    pub(crate) fn takes(&self, kind: MessageType) -> bool {
        use MessageType as T;
        let asks = matches!(
            kind,
            T::MsgPropose
                | T::MsgReadIndex
                | T::MsgTransferLeader
                | T::MsgTimeoutNow
                | T::MsgSnapshot
        );
        !(self.oneself && asks)
    }
}

impl Driver {
    /// Carries out a committed membership change, at the point where it is applied; returns the
    /// membership from then on. A change that apply refused must not come here: see
    /// [`Driver::conf_state`]. raft does not hear of one that was handed out before a snapshot that
    /// it has taken meanwhile: there it is known.
    ///
    /// A member that is removed proposes, reads and applies nothing more. It goes on voting, writing its log
    /// and, if it leads, telling others what is committed, until the caller ends it: of two members, the one
    /// that stays needs that until it has applied the removal. Of more, one that leads does so for one election
    /// timeout: it sends nobody a snapshot, and would keep the others from electing somebody who does.
    ///
    /// # Errors
    /// [`Error::ConfChange`], fatal: the change is committed and yet impossible.
    pub fn apply_conf_change(&mut self, change: &ConfChange) -> Result<ConfState, Error> {
        let impossible = |problem: String| Error::ConfChange(problem);
        let translated = codec::change_in(change).map_err(|problem| impossible(problem.into()))?;
        let node_id = change.node_id.unwrap_or_default();
        let Some(translated) = translated.filter(|change| change.node_id != 0) else {
            return Ok(self.conf_state());
        };
        let removes = change.r#type == Some(ConfChangeType::ConfChangeRemoveNode as i32);
        if let Some(state) = self.installs.change(&translated) {
            if removes && self.node.raft.prs().get(node_id).is_none() {
                self.removed.peers.insert(node_id);
            }
            return Ok(state);
        }
        let was_member = self.node.raft.prs().get(self.node.raft.id).is_some();
        if removes && node_id == self.node.raft.id && was_member {
            // Raft goes on here with the members before. Every majority of those meets every majority of
            // the ones that stay, so what is committed by one count is by the other.
            self.removed.oneself = true;
            return Ok(self.conf_state());
        }
        if removes {
            self.removed.peers.insert(node_id)
        } else {
            self.removed.peers.remove(&node_id)
        };
        let applied = self.node.apply_conf_change(&translated);
        applied.map_err(|cause| impossible(cause.to_string()))?;
        logger::log_members(&self.conf_state());
        if removes && node_id == self.node.raft.leader_id {
            self.leave_leader();
        }
        Ok(self.conf_state())
    }

    /// The membership where the state machine is: the answer to a change that apply refused, which raft takes as applied
    /// with [`Driver::applied`].
    pub fn conf_state(&self) -> ConfState {
        if let Some(behind) = self.installs.behind() {
            return behind.clone();
        }
        let mut state = codec::conf_state_out(&self.node.raft.prs().conf().to_conf_state());
        if self.removed.oneself {
            let id = self.node.raft.id;
            state.voters.retain(|voter| *voter != id);
            state.learners.retain(|learner| *learner != id);
        }
        state
    }

    /// Whether this member was one of two when it was removed. Its log may be the longer one: then the other
    /// one is not elected before it has heard of the removal, from this one as a leader.
    pub(crate) fn is_one_of_two(&self) -> bool {
        self.node.raft.prs().conf().voters().ids().iter().count() == 2
    }

    /// The leader was removed, and goes. Nobody waits for it any longer: the first to notice stands for
    /// election soon, and others who have noticed vote for it.
    fn leave_leader(&mut self) {
        let term = self.node.raft.term;
        self.node.raft.become_follower(term, raft::INVALID_ID);
        self.advance_election_clock(self.config.election_ticks);
    }
}
