//! The node and its inputs. Its outputs are in `outputs.rs`.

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
    fetch::Purpose,
    inflight::Inflight,
    logger,
    membership::Removed,
    reads::Reads,
    snapshots::{Installs, SnapshotRequests},
    store::LogStore,
};

/// One member of a raft group.
///
/// Give it inputs (`tick`, `step`, `propose`, `persisted`, ...), then call [`Driver::poll`] until it returns `None`.
/// Nothing here blocks. All state that must survive a crash is in the outputs.
///
/// A panic means that a raft invariant is broken: the process must exit.
pub struct Driver {
    pub(crate) node: RawNode<LogStore>,
    pub(crate) removed: Removed,
    /// The newest durable term. A leader of a newer term holds back its messages.
    pub(crate) durable_term: u64,
    pub(crate) config: Config,
    pub(crate) clock: Clock,
    pub(crate) reads: Reads,
    pub(crate) inflight: Inflight,
    pub(crate) installs: Installs,
    pub(crate) snapshot_requests: SnapshotRequests,
    pub(crate) stalled: bool,
    /// What raft last reported, to notice a change.
    pub(crate) reported: (SoftState, HardState),
    pub(crate) has_reported: bool,
    /// A hard state in which only the commit index changed. It is written with the next append, or on a tick.
    pub(crate) unwritten_hard_state: Option<HardState>,
    /// A tick has passed since the last poll.
    pub(crate) has_ticked: bool,
    pub(crate) last_number: u64,
    pub(crate) handed_out: u64,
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
            // Counted and never reached, see `propose_entries`.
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

        let reported = (soft_state(&node), node.raft.hard_state());
        logger::log_members(&codec::conf_state_out(
            &node.raft.prs().conf().to_conf_state(),
        ));
        Ok(Self {
            clock: Clock::new(config.election_ticks, config.seed ^ config.id),
            node,
            removed: Removed::default(),
            durable_term,
            config,
            reads: Reads::default(),
            inflight: Inflight::default(),
            installs: Installs::default(),
            snapshot_requests: SnapshotRequests::default(),
            stalled: false,
            reported,
            has_reported: false,
            unwritten_hard_state: None,
            has_ticked: false,
            last_number: 0,
            handed_out: applied,
            unapplied: VecDeque::new(),
            unapplied_bytes: 0,
        })
    }

    /// Advances time by one tick of the caller's clock.
    ///
    /// `oldest_append_age_ticks` is the age of the oldest [`crate::Append`] that is not yet reported as persisted, or 0
    /// if there is none. Once it reaches an election timeout, this member is stalled: it does not tick, send, vote or
    /// accept messages. That ends with a tick with a lower age, or when everything is persisted. Otherwise a leader
    /// with a hung disk would stay leader forever and commit nothing of its own.
    ///
    /// At most half an election timeout of ticks counts between two calls of [`Driver::poll`].
    pub fn tick(&mut self, oldest_append_age_ticks: usize) {
        self.stalled = oldest_append_age_ticks >= self.config.election_ticks;
        if self.stalled || !self.clock.admit_tick() {
            return;
        }

        self.has_ticked = true;
        self.release_entries();
        let must_step_aside = self.removed.is_self && !self.is_one_of_two();

        if self.node.raft.state == StateRole::Leader {
            self.removed.ticks_as_leader += usize::from(must_step_aside);
            if self.removed.ticks_as_leader > self.config.election_ticks {
                let term = self.node.raft.term;
                return self.node.raft.become_follower(term, raft::INVALID_ID);
            }
            self.snapshot_requests.tick(self.config.election_ticks);
            self.node.tick();
            return;
        }

        if must_step_aside {
            // It votes as soon as the leader is lost, but does not campaign.
            self.node.raft.election_elapsed += 1;
            return;
        }

        let elapsed = self.node.raft.election_elapsed;
        let is_only_voter = self.is_only_voter();
        if self.node.raft.promotable() && self.clock.is_election_due(elapsed, is_only_voter) {
            if !self.may_campaign() {
                return;
            }
            self.clock.draw_timeout();
            // raft's own timeout is pinned to a later time: advance its timer to just before that.
            self.node.raft.election_elapsed =
                Clock::configured_timeout(self.config.election_ticks) - 1;
        }
        self.node.tick();
    }

    /// Frees the cached entries that are applied, and on a leader also replicated to every member.
    fn release_entries(&mut self) {
        let raft = &self.node.raft;
        let is_leader = raft.state == StateRole::Leader;
        let matched = raft
            .prs()
            .iter()
            .filter(|_| is_leader)
            .map(|(_, progress)| progress.matched);
        let unneeded = matched.fold(raft.raft_log.applied, u64::min);
        self.node.mut_store().release(unneeded);
    }

    /// Advances the election timer by `ticks`, but to less than a whole election timeout. Use it after a restart, when
    /// the other members are known to be up or the leader is known to be lost.
    pub fn advance_election_clock(&mut self, ticks: usize) {
        let elapsed = self.node.raft.election_elapsed.saturating_add(ticks);
        self.node.raft.election_elapsed = cmp::min(elapsed, self.config.election_ticks - 1);
    }

    /// Whether this member's vote alone is a majority.
    fn is_only_voter(&self) -> bool {
        self.node.raft.promotable() && self.node.raft.prs().is_singleton()
    }

    /// Whether raft-rs can campaign without a panic. It campaigns only when every committed membership change is
    /// applied. To check that, it reads all unapplied entries, and panics if a pending snapshot has replaced them. A
    /// single voter wins at once, which raft-rs allows only when all its entries are durable.
    fn may_campaign(&self) -> bool {
        if self.installs.is_pending() {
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
        let is_idle = self.inflight.is_empty() && self.node.raft.msgs.is_empty();
        !has_pending_change
            && (!self.is_only_voter() || (is_idle && log.persisted == log.last_index()))
    }

    /// Whether a log write has been pending for so long that this member has stopped participating.
    pub fn is_stalled(&self) -> bool {
        self.stalled
    }

    pub(crate) fn check_usable(&self) -> Result<(), Error> {
        if self.removed.is_self {
            return Err(Error::Removed);
        }
        if self.stalled {
            Err(Error::Stalled)
        } else {
            Ok(())
        }
    }

    /// Proposes entries in this order. A follower forwards them to the leader. Success does not mean that they will be
    /// committed.
    ///
    /// # Errors
    /// Nothing was proposed. [`Error::Overloaded`] and [`Error::Transferring`] are temporary.
    pub fn propose(&mut self, entries: Vec<Bytes>) -> Result<(), Error> {
        self.check_usable()?;
        if entries.is_empty() {
            return Ok(());
        }
        if entries.iter().any(Bytes::is_empty) {
            return Err(self.malformed_input("an empty proposal"));
        }

        let is_leader = self.node.raft.state == StateRole::Leader;
        let mut batch = Vec::with_capacity(entries.len());
        let mut bytes = 0;
        for data in entries {
            // Heartbeat responses use the same connection, and must not wait long behind proposals. If raft accepts the
            // first message it accepts the next: nothing happens in between.
            if !is_leader && bytes > 0 && bytes + data.len() as u64 > self.config.max_size_per_msg {
                self.propose_entries(std::mem::take(&mut batch))?;
                bytes = 0;
            }
            bytes += data.len() as u64;
            batch.push(Entry {
                data,
                ..Entry::default()
            });
        }
        self.propose_entries(batch)
    }

    /// Proposes entries that this member decided on by its own clock, as the leader of `term`. They are never
    /// forwarded: the next leader decides for itself, and may have newer information.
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
    /// yet applied. If another member is the leader, it silently drops the change in that case.
    pub fn propose_conf_change(&mut self, change: &raftpb::ConfChange) -> Result<(), Error> {
        self.check_usable()?;
        let entry = codec::change_entry(change).map_err(|problem| self.malformed_input(problem))?;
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
            // raft would log each attempt, and the caller retries on each tick.
            return Err(Error::NoLeader);
        }

        let uncommitted = raft.uncommitted_size() as u64;
        if raft.state == StateRole::Leader && uncommitted > 0 {
            let bytes: usize = entries.iter().map(|entry| entry.data.len()).sum();
            if uncommitted + bytes as u64 > self.config.max_uncommitted_bytes {
                return Err(Error::Overloaded);
            }
        }

        let message = Message {
            msg_type: MessageType::MsgPropose,
            from: self.node.raft.id,
            entries: entries.into(),
            ..Message::default()
        };
        // Not through the node's own `step`: that one is for messages from others.
        self.node.raft.step(message).map_err(|_| self.drop_reason())
    }

    /// Whether raft drops requests because there is no leader.
    fn is_leaderless(&self) -> bool {
        let raft = &self.node.raft;
        match raft.state {
            StateRole::Leader => false,
            StateRole::Follower => raft.leader_id == raft::INVALID_ID,
            StateRole::Candidate | StateRole::PreCandidate => true,
        }
    }

    /// Why raft dropped a proposal.
    fn drop_reason(&self) -> Error {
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
        if self.removed.is_self {
            return Err(Error::Removed);
        }
        self.reads.hold_own(ctx);
        Ok(())
    }

    /// Whether [`Driver::commit`] is a valid read index without a ReadIndex round: this member is the leader and the
    /// only voter, and has committed an entry in its term. Another member can become leader only with this member's
    /// vote, and this returns false before that vote is sent.
    pub fn reads_alone(&self) -> bool {
        let raft = &self.node.raft;
        raft.state == StateRole::Leader
            && !self.removed.is_self
            && self.is_only_voter()
            && raft.commit_to_current_term()
    }

    /// Processes a message from another member. The caller must validate the entries of a `MsgProp` first: they may
    /// hold data that the state machine cannot decode.
    ///
    /// Pass a `MsgSnap` only after all its data has been received. Only its metadata is handed out, in
    /// [`crate::Append::snapshot`] and then in [`crate::Output::install`]. [`Driver::installing_index`] shows whether it was
    /// needed.
    ///
    /// # Errors
    /// The message was dropped. The caller must act only if [`Error::is_fatal`].
    pub fn step(&mut self, message: raftpb::Message) -> Result<(), Error> {
        if self.stalled {
            return Err(Error::Stalled);
        }
        let from = message.from.unwrap_or_default();
        if self.removed.peers.contains(&from) {
            return Err(Error::RemovedPeer(from));
        }

        let message = boundary::check(&self.node, message)?;
        if !self.removed.accepts_message(message.msg_type) {
            return Err(Error::Removed);
        }

        match message.msg_type {
            MessageType::MsgReadIndex => {
                self.reads.hold_forwarded(message);
                return Ok(());
            }
            MessageType::MsgAppend if !message.entries.is_empty() => {
                let unstable = self.node.raft.raft_log.unstable.entries_size;
                if self.inflight.bytes() + unstable > self.config.max_unpersisted_bytes {
                    return Err(Error::DiskBehind);
                }
            }
            MessageType::MsgSnapshot => return self.step_snapshot(message),
            MessageType::MsgPropose if self.is_leaderless() => return Err(Error::NoLeader),
            // raft-rs panics when it forwards one that carries a term, as those from outside do.
            MessageType::MsgTransferLeader if self.node.raft.state != StateRole::Leader => {
                return Err(Error::NoLeader);
            }
            MessageType::MsgTimeoutNow if !self.may_campaign() => return Ok(()),
            MessageType::MsgHeartbeat => self.repeat_lost_acknowledgement(&message),
            // This vote arrived before the write of its request was reported as persisted. Treat it as lost: raft-rs
            // can become leader only when all its entries are durable.
            MessageType::MsgRequestVoteResponse if !self.is_durable() => return Ok(()),
            _ => {}
        }

        self.node.step(message).map_err(|cause| match cause {
            RaftError::StepPeerNotFound => Error::UnknownPeer(from),
            _ => self.drop_reason(),
        })
    }

    /// Repeats a lost acknowledgement. The commit index of a heartbeat shows how much of the log the leader knows this
    /// member to have. If that is too low and no acknowledgement is pending, one was lost: for example, this member
    /// crashed right after it accepted a snapshot. The leader would send a second full snapshot, and a member without
    /// disk space for two would never catch up.
    fn repeat_lost_acknowledgement(&mut self, heartbeat: &Message) {
        if heartbeat.commit >= self.commit() || !self.is_durable() {
            return;
        }
        // raft responds to an append from before its commit index with exactly this acknowledgement.
        let _ = self.node.raft.step(Message {
            msg_type: MessageType::MsgAppend,
            from: heartbeat.from,
            to: heartbeat.to,
            term: heartbeat.term,
            ..Message::default()
        });
    }

    fn is_durable(&self) -> bool {
        let log = &self.node.raft.raft_log;
        log.persisted == log.last_index()
    }

    /// Reports that all writes up to [`crate::Append::number`] `number` are durable.
    pub fn persisted(&mut self, number: u64) {
        let finished = self.inflight.finish(number);
        self.durable_term = finished.term.unwrap_or(self.durable_term);
        if self.inflight.is_empty() {
            self.stalled = false;
        }
        if let Some(number) = finished.number {
            self.node.on_persist_ready(number);
            let persisted = self.node.raft.raft_log.persisted;
            self.node.mut_store().persisted(persisted);
            self.installs.record_durable(number);
        }
    }

    /// Reports that the state machine holds everything up to `index`, at least in memory. Membership changes up to
    /// there must have gone through [`Driver::apply_conf_change`], or have been rejected. After an
    /// [`crate::Output::install`], call this before applying later membership changes.
    pub fn report_applied(&mut self, index: u64) {
        let index = cmp::min(index, self.handed_out);
        while let Some((last, bytes)) = self.unapplied.front()
            && *last <= index
        {
            self.unapplied_bytes -= bytes;
            self.unapplied.pop_front();
        }
        if index > self.node.raft.raft_log.applied {
            self.node.advance_apply_to(index);
            self.node.mut_store().record_applied(index);
        }
        self.installs.record_applied(index);
    }

    /// Responds to [`crate::Output::fetch`] with the entries from `lo` on. Pass none when the log no longer has them.
    /// That is an error only if they are not yet applied.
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
            return Ok(());
        };

        let checked = self.check_fetched(request.lo, entries);
        match purpose {
            Purpose::Apply => {
                let entries = checked
                    .filter(|entries| !entries.is_empty())
                    .ok_or(Error::LogChanged(request.lo))?;
                self.node.store().fetches.borrow_mut().to_apply = entries;
            }
            Purpose::Send(contexts) => {
                // Entries that were replaced in the meantime are useless.
                let entries = checked.unwrap_or_default();
                if entries.is_empty() {
                    return Ok(());
                }
                self.node.store().fetches.borrow_mut().arrived = entries;
                for context in contexts {
                    self.node.on_entries_fetched(context);
                }
                self.node.store().fetches.borrow_mut().arrived = Vec::new();
            }
        }
        Ok(())
    }

    fn check_fetched(&self, lo: u64, entries: Vec<raftpb::Entry>) -> Option<Vec<Entry>> {
        let entries: Result<Vec<_>, _> = entries.into_iter().map(codec::entry_in).collect();
        let entries = entries.ok()?;
        let is_as_written = |(index, entry): (u64, &Entry)| {
            entry.index == index && self.node.store().has_entry(entry)
        };
        (lo..).zip(&entries).all(is_as_written).then_some(entries)
    }

    /// Reports that the log no longer has entries before `first_index`. Unapplied entries must not be dropped. A
    /// follower that needs dropped entries is listed in [`crate::Output::needs_snapshot`].
    pub fn report_compacted(&mut self, first_index: u64) {
        let kept = cmp::min(first_index, self.node.raft.raft_log.applied + 1);
        self.node.mut_store().compact(kept);
    }

    /// Transfers leadership to the voter `to`, once it has all entries. Proposals are rejected meanwhile, and the
    /// transfer is aborted after an election timeout. A follower forwards the request to its leader.
    pub fn transfer_leader(&mut self, to: u64) {
        if self.check_usable().is_ok() && to != self.node.raft.leader_id && !self.is_leaderless() {
            self.node.transfer_leader(to);
        }
    }

    /// Reports that a message to `id` could not be sent.
    pub fn report_unreachable(&mut self, id: u64) {
        if self.check_usable().is_ok() {
            self.node.report_unreachable(id);
        }
    }

    /// Whether entries were handed out that are not reported as applied.
    pub fn is_applying(&self) -> bool {
        !self.unapplied.is_empty()
    }

    /// The last entry known to be committed. This member may not have written or applied it yet.
    pub fn commit(&self) -> u64 {
        self.node.raft.raft_log.committed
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
            stalled: self.stalled,
            removed: self.removed.is_self,
            peers: peers.collect(),
        }
    }

    /// The leader and role that the caller sees. A removed member reports itself as a follower without a leader.
    pub(crate) fn soft_state(&self) -> SoftState {
        let soft = soft_state(&self.node);
        if self.removed.is_self {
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

fn soft_state(node: &RawNode<LogStore>) -> SoftState {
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
