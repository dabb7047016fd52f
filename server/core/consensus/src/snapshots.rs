//! Sending and receiving snapshots.
//!
//! A received snapshot goes through three steps:
//!
//! 1. Raft accepts it in `step`. From then on its log starts after the snapshot, and its membership is the snapshot's.
//! 2. The log writes it, with [`crate::Append`].
//! 3. Once that is durable, it is handed out as [`crate::Output::install`] to replace the state machine. That may take
//!    minutes.
//!
//! Until then this member follows and votes but does not campaign, as in etcd's raft: the entries before the snapshot
//! are gone, and those after it are not applied.

use std::collections::{BTreeMap, VecDeque, btree_map::Entry};

use proto::raftpb::{ConfState, Snapshot, SnapshotMetadata};
use raft::{ProgressState, SnapshotStatus, StateRole, eraftpb};

use crate::{Driver, Error, boundary, codec, logger};

/// Maximum number of snapshots that are handed out and not yet applied; further ones are rejected. Each is a whole
/// transfer, so more than two are already unusual.
const MAX_INSTALLS: usize = 4;

/// A snapshot that raft has accepted and that is not yet handed out.
#[derive(Debug)]
struct AcceptedSnapshot {
    metadata: SnapshotMetadata,
    /// The write that it is part of, once there is one.
    number: Option<u64>,
    durable: bool,
}

/// Received snapshots, until they are applied.
#[derive(Debug, Default)]
pub(crate) struct Installs {
    waiting: Option<AcceptedSnapshot>,
    handed_out: VecDeque<SnapshotMetadata>,
    /// The state machine's membership, while raft has that of a snapshot that is not yet installed. Changes that were
    /// handed out before the snapshot are applied here and not in raft, whose membership already includes them.
    applied_members: Option<ConfState>,
}

impl Installs {
    /// Records that raft accepted a snapshot, which replaces one that is waiting. `before` is the state machine's
    /// membership.
    fn record_accepted(&mut self, metadata: SnapshotMetadata, before: ConfState) {
        self.applied_members.get_or_insert(before);
        self.waiting = Some(AcceptedSnapshot {
            metadata,
            number: None,
            durable: false,
        });
    }

    /// The snapshot is part of this write.
    pub(crate) fn record_written(&mut self, number: u64) {
        if let Some(waiting) = &mut self.waiting {
            waiting.number = Some(number);
        }
    }

    /// raft knows that all writes up to `number` are durable.
    pub(crate) fn record_durable(&mut self, number: u64) {
        if let Some(waiting) = &mut self.waiting {
            waiting.durable |= waiting.number.is_some_and(|own| own <= number);
        }
    }

    /// The snapshot to be installed next.
    pub(crate) fn hand_out(&mut self) -> Option<SnapshotMetadata> {
        let ready = self.waiting.take_if(|waiting| waiting.durable)?.metadata;
        self.handed_out.push_back(ready.clone());
        Some(ready)
    }

    pub(crate) fn record_applied(&mut self, index: u64) {
        while let Some(install) = self.handed_out.front()
            && install.index.unwrap_or_default() <= index
        {
            self.applied_members = self
                .handed_out
                .pop_front()
                .and_then(|install| install.conf_state);
        }
        if !self.is_pending() {
            self.applied_members = None;
        }
    }

    /// Whether raft has accepted a snapshot that is not yet installed.
    pub(crate) fn is_pending(&self) -> bool {
        self.waiting.is_some() || !self.handed_out.is_empty()
    }

    pub(crate) fn old_membership(&self) -> Option<&ConfState> {
        self.applied_members.as_ref()
    }

    /// Records a change that was handed out before the snapshot. Returns `None` when there is no snapshot, and the
    /// change must go to raft.
    pub(crate) fn record_change(&mut self, change: &eraftpb::ConfChange) -> Option<ConfState> {
        let members = self.applied_members.as_mut()?;
        let id = change.node_id;
        let is_learner = members.learners.contains(&id);
        let kind = change.get_change_type();
        // As raft does it: a voter that is added as a learner becomes one.
        if !(is_learner && kind == eraftpb::ConfChangeType::AddLearnerNode) {
            members.voters.retain(|voter| *voter != id);
            members.learners.retain(|learner| *learner != id);
            match kind {
                eraftpb::ConfChangeType::AddNode => members.voters.push(id),
                eraftpb::ConfChangeType::AddLearnerNode => members.learners.push(id),
                eraftpb::ConfChangeType::RemoveNode => {}
            }
            members.voters.sort_unstable();
            members.learners.sort_unstable();
        }
        Some(members.clone())
    }

    fn newest(&self) -> Option<&SnapshotMetadata> {
        let waiting = self.waiting.as_ref().map(|waiting| &waiting.metadata);
        waiting.or(self.handed_out.back())
    }
}

/// Members that were listed in [`crate::Output::needs_snapshot`] and have no response yet, with the ticks since. Raft
/// asks for a snapshot with every heartbeat.
#[derive(Debug, Default)]
pub(crate) struct SnapshotRequests {
    ages: BTreeMap<u64, usize>,
}

impl SnapshotRequests {
    /// Returns the members in `peers` that are not already listed.
    pub(crate) fn register(&mut self, peers: Vec<u64>) -> Vec<u64> {
        let is_new = |peer: &u64| match self.ages.entry(*peer) {
            Entry::Vacant(slot) => {
                slot.insert(0);
                true
            }
            Entry::Occupied(_) => false,
        };
        peers.into_iter().filter(is_new).collect()
    }

    /// A member without a response for `limit` ticks may be listed again.
    pub(crate) fn tick(&mut self, limit: usize) {
        self.ages.retain(|_, age| {
            *age += 1;
            *age < limit
        });
    }

    fn remove_request(&mut self, peer: u64) {
        self.ages.remove(&peer);
    }

    /// Forgets all requests: this member sends no more snapshots.
    pub(crate) fn clear(&mut self) {
        self.ages.clear();
    }
}

impl Driver {
    /// The index of the newest snapshot that [`Driver::step`] accepted and that is not yet applied. If this is not a
    /// snapshot's index after its step, the snapshot was not needed and can be discarded.
    pub fn installing_index(&self) -> Option<u64> {
        self.installs.newest()?.index
    }

    /// Responds to [`crate::Output::needs_snapshot`]: sends a snapshot to the member `to`. Its `data` is sent
    /// unchanged. Its metadata must be that of an applied entry, with the membership at that entry.
    ///
    /// The message is in the next output. Nothing else is sent to this member until it acknowledges the snapshot or
    /// [`Driver::report_snapshot`] reports the result. The caller must always report it.
    ///
    /// # Errors
    /// No message is produced and nothing needs to be reported. [`Error::SnapshotNotSent`] and others are temporary:
    /// the member is listed again if it still needs a snapshot. [`Error::Malformed`] is a bug in the caller.
    pub fn offer_snapshot(&mut self, to: u64, snapshot: Snapshot) -> Result<(), Error> {
        self.snapshot_requests.remove_request(to);
        self.check_usable()?;
        let metadata = snapshot.metadata.as_ref();
        boundary::check_metadata(metadata).map_err(|problem| self.malformed_input(problem))?;
        let snapshot =
            codec::snapshot_in(snapshot).map_err(|problem| self.malformed_input(problem))?;
        let index = snapshot.get_metadata().index;
        self.check_offer(to, snapshot.get_metadata())?;

        self.node.mut_store().offer = Some(snapshot);
        // A heartbeat response would also trigger the send, but would request another snapshot if the offer were gone
        // by then.
        if let Some(progress) = self.node.raft.mut_prs().get_mut(to) {
            progress.resume();
            self.node.raft.send_append(to);
        }
        self.node.mut_store().offer = None;

        let progress = self.node.raft.prs().get(to);
        if progress.is_some_and(|progress| progress.pending_snapshot == index) {
            Ok(())
        } else {
            Err(not_sent_error(
                to,
                "the log still has what the member needs",
            ))
        }
    }

    fn check_offer(&self, to: u64, metadata: &eraftpb::SnapshotMetadata) -> Result<(), Error> {
        let raft = &self.node.raft;
        let index = metadata.index;
        let log = &raft.raft_log;
        if index > log.committed {
            return Err(self.malformed_input("a snapshot of what is not committed"));
        }
        if raft.state != StateRole::Leader {
            return Err(not_sent_error(to, "this member does not lead"));
        }
        let Some(progress) = raft.prs().get(to).filter(|_| to != raft.id) else {
            return Err(Error::UnknownPeer(to));
        };

        if index + 1 < log.first_index() {
            return Err(not_sent_error(
                to,
                "the log no longer has the entries after it",
            ));
        }
        if !log.match_term(index, metadata.term) {
            return Err(self.malformed_input("a snapshot of a term that its entry does not have"));
        }
        if !boundary::is_member(metadata.get_conf_state(), to) {
            return Err(not_sent_error(to, "it is older than the member"));
        }

        if progress.state == ProgressState::Snapshot {
            return Err(not_sent_error(to, "another one is under way"));
        }
        if progress.recent_active {
            Ok(())
        } else {
            Err(not_sent_error(to, "the member is not active"))
        }
    }

    /// Reports the result of a snapshot for `id`. `ok` is false if it was not received or could not be created.
    pub fn report_snapshot(&mut self, id: u64, ok: bool) {
        if !ok {
            self.snapshot_requests.remove_request(id);
        }
        // Also while this member is stalled: the result is reported only once, and a leader that missed it would never
        // send that member anything again.
        let status = if ok {
            SnapshotStatus::Finish
        } else {
            SnapshotStatus::Failure
        };
        self.node.report_snapshot(id, status);
    }

    /// Steps a snapshot that passed [`boundary::check`].
    pub(crate) fn step_snapshot(&mut self, message: eraftpb::Message) -> Result<(), Error> {
        if self.installs.handed_out.len() >= MAX_INSTALLS {
            return Err(Error::Installing);
        }
        let pending_index =
            |node: &raft::RawNode<_>| node.snap().map(|snapshot| snapshot.get_metadata().index);
        let pending_before = pending_index(&self.node);
        let applied_members = self.conf_state();
        let metadata = codec::metadata_out(message.get_snapshot().get_metadata());
        let old_members = self.node.raft.prs().conf().to_conf_state();

        // raft always returns Ok for a snapshot, and ignores one that it does not need.
        let _ = self.node.step(message);
        if pending_index(&self.node) == pending_before {
            return Ok(());
        }

        // A former member that is not in the snapshot was removed in between.
        let tracker = self.node.raft.prs();
        let removed = old_members
            .voters
            .iter()
            .chain(&old_members.learners)
            .filter(|id| tracker.get(**id).is_none());
        self.removed.peers.extend(removed);
        self.removed.peers.retain(|id| tracker.get(*id).is_none());

        self.installs.record_accepted(metadata, applied_members);
        let members = self.node.raft.prs().conf().to_conf_state();
        logger::log_members(&codec::conf_state_out(&members));
        Ok(())
    }
}

fn not_sent_error(to: u64, problem: &'static str) -> Error {
    Error::SnapshotNotSent { to, problem }
}
