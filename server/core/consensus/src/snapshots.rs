//! Sending and receiving snapshots.
//!
//! A received snapshot goes through three steps:
//!
//! 1. Raft accepts it in `step`. From then on its log starts after the snapshot, and its membership is the snapshot's.
//! 2. The caller stores it in the log, through [`crate::Append`].
//! 3. Once that is durable, it is handed out as [`crate::Output::install`] to replace the state machine. That may take
//!    minutes.
//!
//! Until the install is complete, this member follows and votes but does not campaign, as in etcd's raft: the entries
//! before the snapshot are gone, and those after it are not applied.

use std::collections::{BTreeMap, VecDeque, btree_map::Entry};

use proto::raftpb::{ConfState, Snapshot, SnapshotMetadata};
use raft::{ProgressState, SnapshotStatus, StateRole, eraftpb};

use crate::{Driver, Error, boundary, codec, logger};

/// Maximum number of snapshots that the caller may be installing; further ones are rejected. One or two are normal.
const MAX_INSTALLS: usize = 4;

/// A snapshot that raft has accepted and that is not yet handed out.
#[derive(Debug)]
struct AcceptedSnapshot {
    metadata: SnapshotMetadata,
    /// The number of the log write that stores the snapshot, once that write is handed out.
    number: Option<u64>,
    durable: bool,
}

/// Received snapshots, until they are applied.
#[derive(Debug, Default)]
pub(crate) struct Installs {
    waiting: Option<AcceptedSnapshot>,
    handed_out: VecDeque<SnapshotMetadata>,
    /// The state machine's membership, which lags behind raft's while a snapshot waits to be installed. Membership
    /// changes from before the snapshot are applied here and not in raft, which already has them.
    applied_membership: Option<ConfState>,
}

impl Installs {
    /// Records that raft accepted a snapshot, which replaces one that is waiting. `applied_membership` is the state
    /// machine's current membership.
    fn record_accepted(&mut self, metadata: SnapshotMetadata, applied_membership: ConfState) {
        self.applied_membership.get_or_insert(applied_membership);
        self.waiting = Some(AcceptedSnapshot {
            metadata,
            number: None,
            durable: false,
        });
    }

    /// Records that the log write `number` stores the waiting snapshot.
    pub(crate) fn record_write_number(&mut self, number: u64) {
        if let Some(waiting) = &mut self.waiting {
            waiting.number = Some(number);
        }
    }

    /// Records that all log writes up to `number` are durable, which may include the waiting snapshot.
    pub(crate) fn record_durable(&mut self, number: u64) {
        if let Some(waiting) = &mut self.waiting {
            waiting.durable |= waiting
                .number
                .is_some_and(|snapshot_write| snapshot_write <= number);
        }
    }

    /// Returns the waiting snapshot for installation, once it is durable.
    pub(crate) fn hand_out(&mut self) -> Option<SnapshotMetadata> {
        let ready = self.waiting.take_if(|waiting| waiting.durable)?.metadata;
        self.handed_out.push_back(ready.clone());
        Some(ready)
    }

    /// Forgets the snapshots that are installed, now that the state machine has reached `index`.
    pub(crate) fn record_applied(&mut self, index: u64) {
        while let Some(install) = self.handed_out.front()
            && install.index.unwrap_or_default() <= index
        {
            self.applied_membership = self
                .handed_out
                .pop_front()
                .and_then(|install| install.conf_state);
        }
        if !self.is_pending() {
            self.applied_membership = None;
        }
    }

    /// Whether raft has accepted a snapshot that is not yet installed.
    pub(crate) fn is_pending(&self) -> bool {
        self.waiting.is_some() || !self.handed_out.is_empty()
    }

    /// The state machine's membership while a snapshot is pending, and otherwise `None`.
    pub(crate) fn membership_before_snapshot(&self) -> Option<&ConfState> {
        self.applied_membership.as_ref()
    }

    /// Applies a membership change from before a pending snapshot, and returns the state machine's new membership.
    /// Returns `None` if no snapshot is pending; the caller must then pass the change to raft.
    pub(crate) fn record_change(&mut self, change: &eraftpb::ConfChange) -> Option<ConfState> {
        let members = self.applied_membership.as_mut()?;
        let id = change.node_id;
        let is_learner = members.learners.contains(&id);
        let kind = change.get_change_type();
        // This mirrors raft: adding a voter as a learner demotes it, and adding a learner again changes nothing.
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

    fn newest_snapshot(&self) -> Option<&SnapshotMetadata> {
        let waiting = self.waiting.as_ref().map(|waiting| &waiting.metadata);
        waiting.or(self.handed_out.back())
    }
}

/// Members that were listed in [`crate::Output::needs_snapshot`], and for which the caller has not yet responded. Raft
/// asks for a snapshot with every heartbeat, so this keeps a member from being listed each time.
#[derive(Debug, Default)]
pub(crate) struct SnapshotRequests {
    /// The ticks since each member was listed, by member ID.
    ages: BTreeMap<u64, usize>,
}

impl SnapshotRequests {
    /// Records a request for each of `peers`, and returns those that had none yet.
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

    /// Drops the requests that the caller has ignored for `limit` ticks, so that they are made again.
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
    /// The index of the newest snapshot that [`Driver::step`] accepted and that is not yet applied. Check it after
    /// stepping a snapshot: any other index means that raft ignored that snapshot, so its data can be discarded.
    pub fn installing_index(&self) -> Option<u64> {
        self.snapshot_installs.newest_snapshot()?.index
    }

    /// Responds to [`crate::Output::needs_snapshot`]: sends a snapshot to the member `to`. The snapshot's `data` is
    /// sent unchanged, and its metadata must be that of an applied entry, with the membership at that entry.
    ///
    /// The message is in the next output. Nothing else is sent to this member until it acknowledges the snapshot or
    /// [`Driver::report_snapshot`] reports the result. The caller must always report it.
    ///
    /// # Errors
    /// After an error no message is sent, and no result needs to be reported. [`Error::Malformed`] is a bug in the
    /// caller. Other errors are temporary: the driver asks again if the member still needs a snapshot.
    pub fn offer_snapshot(&mut self, to: u64, snapshot: Snapshot) -> Result<(), Error> {
        self.snapshot_requests.remove_request(to);
        self.check_not_removed()?;
        let metadata = snapshot.metadata.as_ref();
        boundary::check_metadata(metadata).map_err(|problem| self.malformed_input(problem))?;
        let snapshot =
            codec::snapshot_from_etcd(snapshot).map_err(|problem| self.malformed_input(problem))?;
        let index = snapshot.get_metadata().index;
        self.check_snapshot_can_be_sent(to, snapshot.get_metadata())?;

        self.node.mut_store().snapshot_to_send = Some(snapshot);
        // Make raft send now, while the store holds the offer. If the send waited for the next heartbeat response, the
        // offer would be gone and raft would request another snapshot.
        if let Some(progress) = self.node.raft.mut_prs().get_mut(to) {
            progress.resume();
            self.node.raft.send_append(to);
        }
        self.node.mut_store().snapshot_to_send = None;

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

    /// Checks that this member is the leader, that the snapshot matches its log, and that `to` can receive it now.
    fn check_snapshot_can_be_sent(
        &self,
        to: u64,
        metadata: &eraftpb::SnapshotMetadata,
    ) -> Result<(), Error> {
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
        let status = if ok {
            SnapshotStatus::Finish
        } else {
            SnapshotStatus::Failure
        };
        self.node.report_snapshot(id, status);
    }

    /// Steps a snapshot that passed [`boundary::validate_and_convert`].
    pub(crate) fn step_snapshot(&mut self, message: eraftpb::Message) -> Result<(), Error> {
        if self.snapshot_installs.handed_out.len() >= MAX_INSTALLS {
            return Err(Error::Installing);
        }
        let pending_index =
            |node: &raft::RawNode<_>| node.snap().map(|snapshot| snapshot.get_metadata().index);
        let pending_before = pending_index(&self.node);
        let applied_membership = self.conf_state();
        let metadata = codec::metadata_to_etcd(message.get_snapshot().get_metadata());
        let previous_raft_membership = self.node.raft.prs().conf().to_conf_state();

        // raft always returns Ok for a snapshot, and ignores one that it does not need.
        let _ = self.node.step(message);
        if pending_index(&self.node) == pending_before {
            return Ok(());
        }

        // Members that the snapshot lacks have been removed. Members that it lists no longer count as removed.
        let tracker = self.node.raft.prs();
        let removed = previous_raft_membership
            .voters
            .iter()
            .chain(&previous_raft_membership.learners)
            .filter(|id| tracker.get(**id).is_none());
        self.removals.peers.extend(removed);
        self.removals.peers.retain(|id| tracker.get(*id).is_none());

        self.snapshot_installs
            .record_accepted(metadata, applied_membership);
        let members = self.node.raft.prs().conf().to_conf_state();
        logger::log_members(&codec::conf_state_to_etcd(&members));
        Ok(())
    }
}

fn not_sent_error(to: u64, problem: &'static str) -> Error {
    Error::SnapshotNotSent { to, problem }
}
