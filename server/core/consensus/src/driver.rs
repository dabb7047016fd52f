//! The [`Driver`] and its inputs. Its outputs are in `outputs.rs`.

use std::{cmp, collections::VecDeque};

use bytes::Bytes;
use proto::raftpb;
use raft::{
    Error as RaftError, RawNode, ReadOnlyOption, StateRole,
    eraftpb::{Entry, HardState, Message, MessageType},
};

use crate::{
    Boot, Config, Error, FetchRequest, PeerStatus, Role, SoftState, Status, boundary,
    clock::Clock,
    codec,
    failover::Failover,
    fetch::Purpose,
    forwarding::Forwarding,
    inflight::Inflight,
    logger,
    membership::Removals,
    reads::Reads,
    snapshots::{Installs, SnapshotRequests},
    stalls::Stalls,
    store::LogStore,
};

/// Maximum number of unfinished log writes. Responses wait as writes without bytes, so a hung disk would collect them.
const MAX_UNPERSISTED_WRITES: usize = 1 << 16;

/// One member of a raft group.
///
/// Give it inputs (`tick`, `step`, `propose`, `report_persisted`, ...), then call [`Driver::poll`] until it returns
/// `None`.
/// Nothing here blocks. All state that must survive a crash is in the outputs.
///
/// A panic means that a raft invariant is broken: the process must exit.
pub struct Driver {
    pub(crate) node: RawNode<LogStore>,
    pub(crate) removals: Removals,
    /// The newest durable term. While this member leads a newer term, it holds back its messages.
    pub(crate) durable_term: u64,
    pub(crate) config: Config,
    pub(crate) clock: Clock,
    pub(crate) reads: Reads,
    pub(crate) inflight_writes: Inflight,
    pub(crate) snapshot_installs: Installs,
    pub(crate) snapshot_requests: SnapshotRequests,
    pub(crate) failover: Failover,
    pub(crate) forwarding: Forwarding,
    pub(crate) stalls: Stalls,
    /// The soft state at the last poll, to detect a change.
    pub(crate) last_soft_state: SoftState,
    /// The hard state at the last poll, to detect a change.
    pub(crate) last_hard_state: HardState,
    /// False until the first output, which always includes the soft state.
    pub(crate) has_reported_soft_state: bool,
    /// A hard state in which only the commit index changed. It is written with the next append, or on a tick.
    pub(crate) unwritten_hard_state: Option<HardState>,
    /// A tick has passed since the last poll.
    pub(crate) has_ticked: bool,
    /// The number of raft's latest `Ready`.
    pub(crate) last_ready_number: u64,
    /// The index of the last entry or snapshot that was handed out for apply.
    pub(crate) handed_out_index: u64,
    /// The last index and the size in bytes of each batch that is handed out and not yet applied.
    pub(crate) unapplied: VecDeque<(u64, usize)>,
    pub(crate) unapplied_bytes: usize,
}

impl Driver {
    /// Starts from the state on disk.
    ///
    /// # Errors
    /// [`Error::Boot`] when that is not a valid raft state, or the configuration is invalid.
    pub fn new(config: Config, boot: Boot) -> Result<Self, Error> {
        let applied = boot.applied;
        let raft_config = raft::Config {
            id: config.id,
            election_tick: config.election_ticks,
            heartbeat_tick: config.heartbeat_ticks,
            // This range holds one value, so raft draws no random timeout. `Clock` draws a seeded one instead.
            min_election_tick: Clock::configured_timeout(config.election_ticks),
            max_election_tick: Clock::configured_timeout(config.election_ticks) + 1,
            applied,
            max_size_per_msg: config.max_size_per_msg,
            max_inflight_msgs: config.max_inflight,
            check_quorum: true,
            pre_vote: config.pre_vote,
            read_only_option: ReadOnlyOption::Safe,
            skip_bcast_commit: false,
            batch_append: false,
            priority: 0,
            // raft must count the uncommitted bytes but never refuse a proposal: `propose_entries` enforces the limit.
            max_uncommitted_size: i64::MAX.unsigned_abs(),
            max_committed_size_per_ready: config.max_committed_bytes_per_output,
        };
        let boot_error = |cause: RaftError| Error::Boot(cause.to_string());
        raft_config.validate().map_err(boot_error)?;

        let store = LogStore::new(
            boot,
            config.cache_bytes,
            config.max_committed_bytes_per_output,
        )?;
        let durable_term = store.boot_state().term;
        let node = RawNode::new(&raft_config, store, &logger::logger()).map_err(boot_error)?;

        let last_soft_state = raft_soft_state(&node);
        let last_hard_state = node.raft.hard_state();
        logger::log_members(&codec::conf_state_to_etcd(
            &node.raft.prs().conf().to_conf_state(),
        ));
        Ok(Self {
            clock: Clock::new(config.election_ticks, config.seed ^ config.id),
            node,
            removals: Removals::default(),
            durable_term,
            config,
            reads: Reads::default(),
            inflight_writes: Inflight::default(),
            snapshot_installs: Installs::default(),
            snapshot_requests: SnapshotRequests::default(),
            failover: Failover::default(),
            forwarding: Forwarding::default(),
            stalls: Stalls::default(),
            last_soft_state,
            last_hard_state,
            has_reported_soft_state: false,
            unwritten_hard_state: None,
            has_ticked: false,
            last_ready_number: 0,
            handed_out_index: applied,
            unapplied: VecDeque::new(),
            unapplied_bytes: 0,
        })
    }

    /// Advances time by one tick of the caller's clock.
    ///
    /// At most half an election timeout of ticks counts between two calls of [`Driver::poll`].
    pub fn tick(&mut self) {
        if !self.clock.admit_tick() {
            return;
        }

        self.has_ticked = true;
        self.evict_unneeded_entries();
        self.tick_failover();
        self.expire_held_proposals();
        self.tick_stalls();
        // A removed member leaves leadership to the others, unless the only remaining voter may still depend on it.
        let must_leave_leadership = self.removals.is_self_removed && !self.is_one_of_two_voters();

        if self.node.raft.state == StateRole::Leader {
            // A removed leader gets one election timeout to report the removal's commit, and then steps down.
            self.removals.ticks_as_leader += usize::from(must_leave_leadership);
            if self.removals.ticks_as_leader > self.config.election_ticks {
                let term = self.node.raft.term;
                return self.node.raft.become_follower(term, raft::INVALID_ID);
            }
            self.snapshot_requests.tick(self.config.election_ticks);
            self.node.tick();
            return;
        }

        if must_leave_leadership {
            // A member refuses to vote until its election timer has expired, so advance the timer but never campaign.
            self.node.raft.election_elapsed += 1;
            return;
        }

        // A candidate's requests leave only after its vote is durable, so a slow disk must not use up its timeout.
        let is_writing = !self.inflight_writes.is_empty();
        if is_writing && self.node.raft.state == StateRole::Candidate {
            return;
        }

        let elapsed = self.node.raft.election_elapsed;
        let is_only_voter = self.is_only_voter();
        if self.node.raft.promotable() && self.clock.is_election_due(elapsed, is_only_voter) {
            if is_writing || !self.may_campaign() {
                // A member that has forgotten its leader votes for others, and holds its proposals.
                self.node.raft.leader_id = raft::INVALID_ID;
                return;
            }
            self.clock.draw_timeout();
            // raft is configured with the longest timeout. Advance its timer, so that the tick below starts an
            // election.
            self.node.raft.election_elapsed =
                Clock::configured_timeout(self.config.election_ticks) - 1;
        }
        self.node.tick();
    }

    /// Frees the cached entries that are applied, and on a leader also replicated to every member.
    fn evict_unneeded_entries(&mut self) {
        let raft = &self.node.raft;
        let is_leader = raft.state == StateRole::Leader;
        // Only a leader keeps entries for other members.
        let matched = raft
            .prs()
            .iter()
            .filter(|_| is_leader)
            .map(|(_, progress)| progress.matched);
        let last_unneeded_index = matched.fold(raft.raft_log.applied, u64::min);
        self.node.mut_store().evict_unneeded(last_unneeded_index);
    }

    /// Advances the election timer by `ticks`, but to less than a whole election timeout. This shortens the wait for an
    /// election when the other members are known to be up after a restart, or the leader is known to be lost.
    pub fn advance_election_clock(&mut self, ticks: usize) {
        let elapsed = self.node.raft.election_elapsed.saturating_add(ticks);
        self.node.raft.election_elapsed = cmp::min(elapsed, self.config.election_ticks - 1);
    }

    /// Whether this member's vote alone is a majority.
    fn is_only_voter(&self) -> bool {
        self.node.raft.promotable() && self.node.raft.prs().is_singleton()
    }

    /// Whether raft-rs can campaign without a panic. No snapshot may be pending, and every committed membership change
    /// must be applied. A single voter wins at once, so all its entries must also be durable.
    pub(crate) fn may_campaign(&self) -> bool {
        if self.snapshot_installs.is_pending() {
            return false;
        }
        let log = &self.node.raft.raft_log;
        let mut committed_in_memory = log
            .unstable_entries()
            .iter()
            .take_while(|entry| entry.index <= log.committed);
        let has_pending_change = log
            .store()
            .may_change_membership(log.applied, log.committed)
            || committed_in_memory
                .any(|entry| entry.entry_type != raft::eraftpb::EntryType::EntryNormal);
        let is_idle = self.inflight_writes.is_empty() && self.node.raft.msgs.is_empty();
        !has_pending_change
            && (!self.is_only_voter() || (is_idle && log.persisted == log.last_index()))
    }

    pub(crate) fn check_not_removed(&self) -> Result<(), Error> {
        if self.removals.is_self_removed {
            return Err(Error::Removed);
        }
        Ok(())
    }

    /// Whether the log must take no more writes, because more than `max_bytes` or too many writes wait for the disk.
    pub(crate) fn is_disk_behind(&self, max_bytes: usize) -> bool {
        let unstable_bytes = self.node.raft.raft_log.unstable.entries_size;
        self.inflight_writes.bytes() + unstable_bytes > max_bytes
            || self.inflight_writes.len() >= MAX_UNPERSISTED_WRITES
    }

    /// Proposes entries in this order. A follower forwards them to the leader. Success does not mean that they will be
    /// committed.
    ///
    /// # Errors
    /// Nothing was proposed. [`Error::Overloaded`] and [`Error::Transferring`] are temporary.
    pub fn propose(&mut self, entries: Vec<Bytes>) -> Result<(), Error> {
        self.check_not_removed()?;
        if entries.is_empty() {
            return Ok(());
        }
        if entries.iter().any(Bytes::is_empty) {
            return Err(self.malformed_input("an empty proposal"));
        }

        let is_leader = self.node.raft.state == StateRole::Leader;
        let mut batch = Vec::with_capacity(entries.len());
        let mut batch_bytes = 0;
        for data in entries {
            // A follower forwards proposals in small messages, so that its heartbeat responses do not wait long behind
            // them on the same connection. raft accepts all of these messages or none, so no proposal is partial.
            if !is_leader
                && batch_bytes > 0
                && batch_bytes + data.len() as u64 > self.config.max_size_per_msg
            {
                self.propose_entries(std::mem::take(&mut batch))?;
                batch_bytes = 0;
            }
            batch_bytes += data.len() as u64;
            batch.push(Entry {
                data,
                ..Entry::default()
            });
        }
        self.propose_entries(batch)
    }

    /// Proposes entries only if this member is the leader of `term`, for decisions based on its own clock, such as a
    /// lease expiry. They are never forwarded: the next leader decides for itself, and may have newer information.
    ///
    /// # Errors
    /// As [`Driver::propose`]; [`Error::NoLeader`] when this member is not the leader in that term.
    pub fn propose_as_leader(&mut self, term: u64, entries: Vec<Bytes>) -> Result<(), Error> {
        let raft = &self.node.raft;
        if raft.state == StateRole::Leader && raft.term == term {
            self.propose(entries)
        } else {
            Err(Error::NoLeader)
        }
    }

    /// Proposes a membership change (a `ConfChange`, never a `ConfChangeV2`).
    ///
    /// # Errors
    /// As [`Driver::propose`]; [`Error::ConfChangePending`] when this member is the leader and an earlier change is not
    /// yet applied. A follower gets no such error: its leader silently drops the forwarded change.
    pub fn propose_conf_change(&mut self, change: &raftpb::ConfChange) -> Result<(), Error> {
        self.check_not_removed()?;
        let entry =
            codec::conf_change_entry(change).map_err(|problem| self.malformed_input(problem))?;
        let raft = &self.node.raft;
        if raft.state == StateRole::Leader && raft.has_pending_conf() {
            return Err(Error::ConfChangePending);
        }
        self.propose_entries(vec![entry])
    }

    pub(crate) fn malformed_input(&self, problem: &'static str) -> Error {
        let from = self.node.raft.id;
        Error::Malformed { from, problem }
    }

    fn propose_entries(&mut self, entries: Vec<Entry>) -> Result<(), Error> {
        let raft = &self.node.raft;
        if self.is_leaderless() {
            // Refuse here: the caller retries on each tick, and raft would print a log line for every dropped attempt.
            return Err(Error::NoLeader);
        }
        if self.is_leader_silent() {
            return Err(Error::NoLeader);
        }
        if self.is_leader_disk_behind() {
            return Err(Error::Overloaded);
        }

        // While nothing is uncommitted, a proposal of any size is accepted.
        let uncommitted = raft.uncommitted_size() as u64;
        if raft.state == StateRole::Leader && uncommitted > 0 {
            let bytes: usize = entries.iter().map(|entry| entry.data.len()).sum();
            if uncommitted + bytes as u64 > self.config.max_uncommitted_bytes {
                return Err(Error::Overloaded);
            }
        }

        // See `forwarding.rs`.
        let is_returnable =
            |entry: &Entry| entry.entry_type == raft::eraftpb::EntryType::EntryNormal;
        let message = Message {
            msg_type: MessageType::MsgPropose,
            log_term: if entries.iter().all(is_returnable) {
                raft.term
            } else {
                0
            },
            from: self.node.raft.id,
            entries: entries.into(),
            ..Message::default()
        };
        // `RawNode::step` is meant for messages from other members, so call raft directly.
        self.node
            .raft
            .step(message)
            .map_err(|_| self.dropped_proposal_error())
    }

    /// Whether raft drops requests because there is no leader.
    pub(crate) fn is_leaderless(&self) -> bool {
        let raft = &self.node.raft;
        match raft.state {
            StateRole::Leader => false,
            StateRole::Follower => raft.leader_id == raft::INVALID_ID,
            StateRole::Candidate | StateRole::PreCandidate => true,
        }
    }

    /// Why raft dropped a proposal.
    pub(crate) fn dropped_proposal_error(&self) -> Error {
        let raft = &self.node.raft;
        match raft.state {
            StateRole::Leader if raft.lead_transferee.is_some() => Error::Transferring,
            StateRole::Leader => Error::Overloaded,
            _ => Error::NoLeader,
        }
    }

    /// Requests the index that a linearizable read must wait for. The result appears in [`crate::Output::reads`] under
    /// `ctx`, which must be unique in the cluster. After a leader change or a lost message it may never arrive: retry
    /// then, with the same `ctx` or a new one. There is at most one result for each request.
    ///
    /// # Errors
    /// [`Error::Removed`].
    pub fn read_index(&mut self, ctx: u64) -> Result<(), Error> {
        if self.removals.is_self_removed {
            return Err(Error::Removed);
        }
        self.reads.queue_own_read(ctx);
        Ok(())
    }

    /// Whether [`Driver::commit`] is a valid read index without a ReadIndex round: this member is the leader and the
    /// only voter, and has committed an entry in its term. Another member can become leader only with this member's
    /// vote, and this returns false before that vote is sent.
    pub fn reads_alone(&self) -> bool {
        let raft = &self.node.raft;
        raft.state == StateRole::Leader
            && !self.removals.is_self_removed
            && self.is_only_voter()
            && raft.commit_to_current_term()
    }

    /// Processes a message from another member. The caller must validate the entries of a `MsgProp` first: they may
    /// hold data that the state machine cannot decode.
    ///
    /// Pass a `MsgSnap` only after all its data has been received. Only its metadata is handed out, in
    /// [`crate::Append::snapshot`] and then in [`crate::Output::install`]. [`Driver::installing_index`] shows whether
    /// raft accepted the snapshot.
    ///
    /// # Errors
    /// The message was dropped. The caller must act only if [`Error::is_fatal`].
    pub fn step(&mut self, message: raftpb::Message) -> Result<(), Error> {
        let from = message.from.unwrap_or_default();
        if self.removals.peers.contains(&from) {
            return Err(Error::RemovedPeer(from));
        }

        let message = boundary::validate_and_convert(&self.node, message)?;
        if !self.removals.accepts_message(message.msg_type) {
            return Err(Error::Removed);
        }

        match message.msg_type {
            MessageType::MsgReadIndex if self.ignores_reads_of(message.from) => return Ok(()),
            MessageType::MsgReadIndex => {
                self.reads.queue_forwarded_read(message);
                return Ok(());
            }
            MessageType::MsgAppend
                if !message.entries.is_empty()
                    && self.is_disk_behind(self.config.max_unpersisted_bytes) =>
            {
                return Err(Error::DiskBehind);
            }
            MessageType::MsgAppend
            | MessageType::MsgRequestVote
            | MessageType::MsgRequestPreVote
                if self.is_disk_behind(usize::MAX) =>
            {
                return Err(Error::DiskBehind);
            }
            MessageType::MsgAppend if message.entries.is_empty() => {
                return self.step_empty_append(message);
            }
            MessageType::MsgSnapshot => return self.step_snapshot(message),
            MessageType::MsgPropose => return self.step_proposal(message),
            MessageType::MsgRequestPreVote => {
                self.step_pre_vote(message);
                return Ok(());
            }
            // A follower would forward the transfer request, and raft-rs panics if a forwarded message has a term.
            MessageType::MsgTransferLeader if self.node.raft.state != StateRole::Leader => {
                return Err(Error::NoLeader);
            }
            MessageType::MsgTimeoutNow if !self.may_campaign() => return Ok(()),
            MessageType::MsgTimeoutNow => self.forwarding.transferred_term = message.term + 1,
            MessageType::MsgRequestVote if message.context == raft::CAMPAIGN_TRANSFER => {
                self.forwarding.transferred_term = message.term
            }
            MessageType::MsgHeartbeat if self.ignores_heartbeats() => {
                return self.step_without_response(message, |_| true);
            }
            MessageType::MsgHeartbeat => self.repeat_lost_acknowledgement(&message),
            // This vote arrived before the write of its request was reported as persisted. Treat it as lost: raft-rs
            // can become leader only when all its entries are durable.
            MessageType::MsgRequestVoteResponse if !self.is_durable() => return Ok(()),
            _ => {}
        }

        self.node.step(message).map_err(|cause| match cause {
            RaftError::StepPeerNotFound => Error::UnknownPeer(from),
            _ => self.dropped_proposal_error(),
        })
    }

    /// An append that only announces a commit gets no response: that would repeat the acknowledgement of its entries. If
    /// that one was lost, the leader asks again after a heartbeat, with a commit index that is known here.
    fn step_empty_append(&mut self, append: Message) -> Result<(), Error> {
        let commit = self.commit();
        self.step_without_response(append, |driver| driver.commit() > commit)
    }

    /// Steps a message, and drops raft's response if `is_dropped` says so afterwards.
    fn step_without_response(
        &mut self,
        message: Message,
        is_dropped: impl FnOnce(&Self) -> bool,
    ) -> Result<(), Error> {
        let message_count = self.node.raft.msgs.len();
        self.node
            .step(message)
            .map_err(|_| self.dropped_proposal_error())?;
        if is_dropped(self) {
            self.node.raft.msgs.truncate(message_count);
        }
        Ok(())
    }

    /// Repeats a lost acknowledgement. The commit index of a heartbeat shows how much of the log the leader knows this
    /// member to have. If that is too low and no acknowledgement is pending, one was lost: for example, this member
    /// crashed right after it accepted a snapshot. The leader would send a second full snapshot, and a member without
    /// disk space for two would never catch up.
    fn repeat_lost_acknowledgement(&mut self, heartbeat: &Message) {
        if heartbeat.commit >= self.commit() || !self.is_durable() {
            return;
        }
        // Fake an empty append at index 0. raft responds to it by acknowledging its commit index.
        let _ = self.node.raft.step(Message {
            msg_type: MessageType::MsgAppend,
            from: heartbeat.from,
            to: heartbeat.to,
            term: heartbeat.term,
            ..Message::default()
        });
    }

    /// Whether all entries of this member's log are durable.
    fn is_durable(&self) -> bool {
        let log = &self.node.raft.raft_log;
        log.persisted == log.last_index()
    }

    /// Reports that all writes up to [`crate::Append::number`] `number` are durable.
    pub fn report_persisted(&mut self, number: u64) {
        let finished = self.inflight_writes.finish(number);
        self.durable_term = finished.term.unwrap_or(self.durable_term);
        if let Some(ready_number) = finished.number {
            self.node.on_persist_ready(ready_number);
            let persisted = self.node.raft.raft_log.persisted;
            self.node.mut_store().record_persisted(persisted);
            self.snapshot_installs.record_durable(ready_number);
        }
    }

    /// Reports that the state machine holds everything up to `index`, at least in memory. Membership changes up to
    /// there must have gone through [`Driver::apply_conf_change`], or have been rejected. After an
    /// [`crate::Output::install`], call this before applying later membership changes.
    pub fn report_applied(&mut self, index: u64) {
        let index = cmp::min(index, self.handed_out_index);
        while let Some((batch_last_index, bytes)) = self.unapplied.front()
            && *batch_last_index <= index
        {
            self.unapplied_bytes -= bytes;
            self.unapplied.pop_front();
        }
        if index > self.node.raft.raft_log.applied {
            self.node.advance_apply_to(index);
            self.node.mut_store().record_applied(index);
        }
        self.snapshot_installs.record_applied(index);
    }

    /// Responds to [`crate::Output::fetch`] with the entries from `lo` on. Pass an empty list when the log no longer
    /// has them, which is allowed only for entries that are already applied.
    ///
    /// # Errors
    /// [`Error::LogChanged`], fatal: the log returned different entries than were written.
    pub fn report_fetched(
        &mut self,
        request: FetchRequest,
        entries: Vec<raftpb::Entry>,
    ) -> Result<(), Error> {
        let pending = self
            .node
            .store()
            .fetches
            .borrow_mut()
            .take_request(request.id);
        let Some(purpose) = pending else {
            // The request is no longer pending, for example because a snapshot has replaced the log.
            return Ok(());
        };

        let checked = self.convert_fetched(request.lo, entries);
        match purpose {
            Purpose::Apply => {
                let entries = checked
                    .filter(|entries| !entries.is_empty())
                    .ok_or(Error::LogChanged(request.lo))?;
                self.node.store().fetches.borrow_mut().to_apply = entries;
            }
            Purpose::Send(contexts) => {
                // The entries may have been replaced or compacted since the request. Then there is nothing to send.
                let entries = checked.unwrap_or_default();
                if entries.is_empty() {
                    return Ok(());
                }
                // raft repeats each deferred read now, and the store serves it from `arrived`.
                self.node.store().fetches.borrow_mut().arrived = entries;
                for context in contexts {
                    self.node.on_entries_fetched(context);
                }
                self.node.store().fetches.borrow_mut().arrived = Vec::new();
            }
        }
        Ok(())
    }

    /// Converts fetched entries. Returns `None` unless they start at `lo`, have no gap, and have the expected terms.
    fn convert_fetched(&self, lo: u64, entries: Vec<raftpb::Entry>) -> Option<Vec<Entry>> {
        let entries: Result<Vec<_>, _> = entries.into_iter().map(codec::entry_from_etcd).collect();
        let entries = entries.ok()?;
        let is_as_written = |(index, entry): (u64, &Entry)| {
            entry.index == index && self.node.store().has_entry(entry)
        };
        (lo..).zip(&entries).all(is_as_written).then_some(entries)
    }

    /// Reports that the log no longer has entries before `first_index`. The caller must not drop unapplied entries. A
    /// follower that needs dropped entries is listed in [`crate::Output::needs_snapshot`].
    pub fn report_compacted(&mut self, first_index: u64) {
        let first_kept_index = cmp::min(first_index, self.node.raft.raft_log.applied + 1);
        self.node.mut_store().compact(first_kept_index);
    }

    /// Transfers leadership to the voter `to`, once it has all entries. Proposals are rejected meanwhile, and the
    /// transfer is aborted after an election timeout. A follower forwards the request to its leader.
    pub fn transfer_leader(&mut self, to: u64) {
        if self.check_not_removed().is_ok()
            && to != self.node.raft.leader_id
            && !self.is_leaderless()
        {
            self.node.transfer_leader(to);
        }
    }

    /// Reports that a message to `id` could not be sent.
    pub fn report_unreachable(&mut self, id: u64) {
        if self.check_not_removed().is_ok() {
            self.node.report_unreachable(id);
        }
    }

    /// Whether the caller has received committed entries that it has not yet reported as applied.
    pub fn is_applying(&self) -> bool {
        !self.unapplied.is_empty()
    }

    /// The last entry known to be committed. This member may not have written or applied it yet.
    pub fn commit(&self) -> u64 {
        self.node.raft.raft_log.committed
    }

    /// The current term.
    pub fn term(&self) -> u64 {
        self.node.raft.term
    }

    /// A summary of the node's state.
    pub fn status(&self) -> Status {
        let raft = &self.node.raft;
        let soft = self.soft_state();
        let is_leader = soft.role == Role::Leader;
        let mut peers: Vec<_> = raft.prs().iter().collect();
        peers.sort_unstable_by_key(|(id, _)| **id);
        let peers = peers.into_iter().map(|(&id, progress)| PeerStatus {
            id,
            matched: if is_leader { progress.matched } else { 0 },
            is_learner: raft.prs().conf().learners().contains(&id),
            recent_active: is_leader && (id == raft.id || progress.recent_active),
        });
        Status {
            id: raft.id,
            leader: soft.leader,
            term: soft.term,
            role: soft.role,
            commit: raft.raft_log.committed,
            applied: raft.raft_log.applied,
            last_index: raft.raft_log.last_index(),
            persisted: raft.raft_log.persisted,
            transferee: raft.lead_transferee.unwrap_or_default(),
            removed: self.removals.is_self_removed,
            peers: peers.collect(),
        }
    }

    /// The leader and role that the caller sees. A removed member reports itself as a follower without a leader.
    pub(crate) fn soft_state(&self) -> SoftState {
        let soft = raft_soft_state(&self.node);
        if self.removals.is_self_removed {
            SoftState {
                leader: 0,
                role: Role::Follower,
                ..soft
            }
        } else {
            soft
        }
    }
}

fn raft_soft_state(node: &RawNode<LogStore>) -> SoftState {
    SoftState {
        leader: node.raft.leader_id,
        role: match node.raft.state {
            StateRole::Follower => Role::Follower,
            StateRole::PreCandidate => Role::PreCandidate,
            StateRole::Candidate => Role::Candidate,
            StateRole::Leader => Role::Leader,
        },
        term: node.raft.term,
    }
}
