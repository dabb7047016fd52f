//! The node and its inputs. What comes out of it is in `outputs.rs`.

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
    snapshots::{Installs, Requests},
    store::LogStore,
};

/// One member of a raft group.
///
/// Give it inputs (`tick`, `step`, `propose`, `persisted`, ...), then call [`Driver::poll`] until
/// it is empty. Nothing here waits; all state that must survive is in the outputs.
///
/// A panic from inside means that an invariant of raft is broken: the process must end.
pub struct Driver {
    pub(crate) node: RawNode<LogStore>,
    pub(crate) removed: Removed,
    /// The newest term that is durable. A leader of a newer one waits with its messages.
    pub(crate) durable_term: u64,
    pub(crate) config: Config,
    pub(crate) clock: Clock,
    pub(crate) reads: Reads,
    pub(crate) inflight: Inflight,
    pub(crate) installs: Installs,
    pub(crate) requests: Requests,
    pub(crate) stalled: bool,
    /// What raft last reported, to notice a change.
    pub(crate) reported: (SoftState, HardState),
    pub(crate) announced: bool,
    /// A state in which only the commit index changed; goes with the next write, or with a tick.
    pub(crate) unwritten: Option<HardState>,
    /// A tick has passed since the last poll.
    pub(crate) ticked: bool,
    pub(crate) last_number: u64,
    pub(crate) handed_out: u64,
    pub(crate) unapplied: VecDeque<(u64, usize)>,
    pub(crate) unapplied_bytes: usize,
}

impl Driver {
    /// Starts from what the disk holds.
    ///
    /// # Errors
    /// [`Error::Boot`] when that is no state of raft, or the configuration makes no sense.
    pub fn new(config: Config, boot: Boot) -> Result<Self, Error> {
        let applied = boot.applied;
        let raft_config = raft::Config {
            id: config.id,
            election_tick: config.election_ticks,
            heartbeat_tick: config.heartbeat_ticks,
            min_election_tick: Clock::pinned(config.election_ticks),
            max_election_tick: Clock::pinned(config.election_ticks) + 1,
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
        let refused = |cause: RaftError| Error::Boot(cause.to_string());
        raft_config.validate().map_err(refused)?;
        let store = LogStore::new(
            boot,
            config.cache_bytes,
            config.max_committed_bytes_per_output,
        )?;
        let durable_term = store.boot_state().term;
        let node = RawNode::new(&raft_config, store, &logger::logger()).map_err(refused)?;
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
            requests: Requests::default(),
            stalled: false,
            reported,
            announced: false,
            unwritten: None,
            ticked: false,
            last_number: 0,
            handed_out: applied,
            unapplied: VecDeque::new(),
            unapplied_bytes: 0,
        })
    }

    /// One tick of the caller's clock.
    ///
    /// `oldest_append_age_ticks` is how long the oldest [`crate::Append`] that is not reported as persisted
    /// has been waiting; 0 when there is none. From one election timeout on, this member neither
    /// ticks, sends, votes nor takes messages, until a tick with less or until all is persisted: a
    /// leader with a hung disk would otherwise lead for ever and commit nothing of its own.
    ///
    /// Of ticks without a [`Driver::poll`] between them, half an election timeout's worth counts.
    pub fn tick(&mut self, oldest_append_age_ticks: usize) {
        self.stalled = oldest_append_age_ticks >= self.config.election_ticks;
        if self.stalled || !self.clock.admits() {
            return;
        }
        self.ticked = true;
        let outstays = self.removed.oneself && !self.is_one_of_two();
        if self.node.raft.state == StateRole::Leader {
            self.removed.led += usize::from(outstays);
            if self.removed.led > self.config.election_ticks {
                let term = self.node.raft.term;
                return self.node.raft.become_follower(term, raft::INVALID_ID);
            }
            self.requests.tick(self.config.election_ticks);
            self.node.tick();
            return;
        }
        if outstays {
            // It votes as soon as a leader is lost, and does not stand itself.
            self.node.raft.election_elapsed += 1;
            return;
        }
        let elapsed = self.node.raft.election_elapsed;
        let alone = self.is_alone();
        if self.node.raft.promotable() && self.clock.runs_out(elapsed, alone) {
            if !self.may_campaign() {
                return;
            }
            self.clock.draw();
            // raft's own clock is pinned to a later end: set it to just before that.
            self.node.raft.election_elapsed = Clock::pinned(self.config.election_ticks) - 1;
        }
        self.node.tick();
    }

    /// Lets `ticks` of the wait for a leader pass at once, but no whole election timeout: for a
    /// restart, when the others are known to be there or a leader to be lost.
    pub fn advance_election_clock(&mut self, ticks: usize) {
        let elapsed = self.node.raft.election_elapsed.saturating_add(ticks);
        self.node.raft.election_elapsed = cmp::min(elapsed, self.config.election_ticks - 1);
    }

    /// Whether this member's vote alone is a majority.
    fn is_alone(&self) -> bool {
        self.node.raft.promotable() && self.node.raft.prs().is_singleton()
    }

    /// raft-rs stands for election only with no committed membership change unapplied; it would
    /// read all unapplied entries to find out, and panic when they are gone with a snapshot that is
    /// yet to be applied. A member that is alone wins on the spot, which raft-rs does only when all
    /// of its entries are durable.
    fn may_campaign(&self) -> bool {
        if self.installs.any() {
            return false;
        }
        let log = &self.node.raft.raft_log;
        let unstable = log.unstable_entries().iter();
        let mut in_memory = unstable.take_while(|entry| entry.index <= log.committed);
        let pending = log.store().may_change(log.applied, log.committed)
            || in_memory.any(|entry| entry.entry_type != raft::eraftpb::EntryType::EntryNormal);
        let durable = self.inflight.is_empty() && self.node.raft.msgs.is_empty();
        !pending && (!self.is_alone() || (durable && log.persisted == log.last_index()))
    }

    /// Whether the log has not been written for so long that this member takes no part.
    pub fn is_stalled(&self) -> bool {
        self.stalled
    }

    pub(crate) fn usable(&self) -> Result<(), Error> {
        if self.removed.oneself {
            return Err(Error::Removed);
        }
        if self.stalled {
            Err(Error::Stalled)
        } else {
            Ok(())
        }
    }

    /// Proposes entries in this order; without a leader here, they are forwarded to it. That they
    /// were taken does not say that they will be committed.
    ///
    /// # Errors
    /// Nothing was proposed. [`Error::Overloaded`] and [`Error::Transferring`] pass with time.
    pub fn propose(&mut self, entries: Vec<Bytes>) -> Result<(), Error> {
        self.usable()?;
        if entries.is_empty() {
            return Ok(());
        }
        if entries.iter().any(Bytes::is_empty) {
            return Err(self.own_fault("an empty proposal"));
        }
        let leads = self.node.raft.state == StateRole::Leader;
        let (mut message, mut bytes) = (Vec::new(), 0);
        for data in entries {
            // Answers to heartbeats go the same way, and must not wait long behind these. Raft takes
            // the next message as it took the first: nothing comes between them.
            if !leads && bytes > 0 && bytes + data.len() as u64 > self.config.max_size_per_msg {
                self.propose_entries(std::mem::take(&mut message))?;
                bytes = 0;
            }
            bytes += data.len() as u64;
            message.push(Entry {
                data,
                ..Entry::default()
            });
        }
        self.propose_entries(message)
    }

    /// Proposes what this member has decided by its own clock, as the leader of `term`. Such entries are
    /// taken at once or worth nothing: the next leader decides for itself, and may know better.
    ///
    /// # Errors
    /// As [`Driver::propose`]; [`Error::NoLeader`] when this member does not lead in that term.
    pub fn propose_as_leader(&mut self, term: u64, entries: Vec<Bytes>) -> Result<(), Error> {
        let raft = &self.node.raft;
        if raft.state == StateRole::Leader && raft.term == term {
            self.propose(entries)
        } else {
            Err(Error::NoLeader)
        }
    }

    /// Proposes a membership change, of etcd's first kind.
    ///
    /// # Errors
    /// As [`Driver::propose`]; and [`Error::ConfChangePending`] while this member leads and an
    /// earlier one is not applied. A leader elsewhere drops it silently then.
    pub fn propose_conf_change(&mut self, change: &raftpb::ConfChange) -> Result<(), Error> {
        self.usable()?;
        let entry = codec::change_entry(change).map_err(|problem| self.own_fault(problem))?;
        let raft = &self.node.raft;
        if raft.state == StateRole::Leader && raft.has_pending_conf() {
            return Err(Error::ConfChangePending);
        }
        self.propose_entries(vec![entry])
    }

    pub(crate) fn own_fault(&self, problem: &'static str) -> Error {
        let from = self.node.raft.id;
        Error::Malformed { from, problem }
    }

    fn propose_entries(&mut self, entries: Vec<Entry>) -> Result<(), Error> {
        let raft = &self.node.raft;
        if self.is_leaderless() {
            // raft would log each attempt, and the caller tries again with each tick.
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
        let result = self.node.raft.step(message);
        result.map_err(|_| self.dropped())
    }

    /// Whether raft drops whatever is for a leader.
    fn is_leaderless(&self) -> bool {
        let raft = &self.node.raft;
        match raft.state {
            StateRole::Leader => false,
            StateRole::Follower => raft.leader_id == raft::INVALID_ID,
            StateRole::Candidate | StateRole::PreCandidate => true,
        }
    }

    /// Why raft dropped a proposal.
    fn dropped(&self) -> Error {
        let raft = &self.node.raft;
        match raft.state {
            StateRole::Leader if raft.lead_transferee.is_some() => Error::Transferring,
            StateRole::Leader => Error::Overloaded,
            _ => Error::NoLeader,
        }
    }

    /// Asks for the index that a linearizable read must wait for. The answer is in
    /// [`crate::Output::reads`], under `ctx`, which must be unique in the cluster. It may never come, after
    /// a change of leader or a lost message; ask again then, under the same `ctx` or another. It
    /// comes as often as was asked, at most.
    ///
    /// # Errors
    /// [`Error::Removed`].
    pub fn read_index(&mut self, ctx: u64) -> Result<(), Error> {
        if self.removed.oneself {
            return Err(Error::Removed);
        }
        self.reads.own(ctx);
        Ok(())
    }

    /// Whether [`Driver::commit`] is such an index, and nobody has to be asked: this member leads by
    /// its vote alone, and has committed an entry of its term. Another one can lead only when this
    /// one has voted for it, and says so before its vote leaves it.
    pub fn reads_alone(&self) -> bool {
        let raft = &self.node.raft;
        raft.state == StateRole::Leader
            && !self.removed.oneself
            && self.is_alone()
            && raft.commit_to_current_term()
    }

    /// Takes a message from another member. It may hold what the state machine cannot decode: the
    /// entries of a `MsgProp` are to be admitted by the caller first.
    ///
    /// A `MsgSnap` comes when all that it stands for is there: it is handed out by its metadata
    /// only, in [`crate::Append::snapshot`] and then in [`crate::Output::install`]. See
    /// [`Driver::installing`] for whether it was needed.
    ///
    /// # Errors
    /// The message was dropped. Only with [`Error::is_fatal`] must anything be done about it.
    pub fn step(&mut self, message: raftpb::Message) -> Result<(), Error> {
        if self.stalled {
            return Err(Error::Stalled);
        }
        let from = message.from.unwrap_or_default();
        if self.removed.peers.contains(&from) {
            return Err(Error::RemovedPeer(from));
        }
        let message = boundary::check(&self.node, message)?;
        if !self.removed.takes(message.msg_type) {
            return Err(Error::Removed);
        }
        match message.msg_type {
            MessageType::MsgReadIndex => {
                self.reads.forwarded(message);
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
            MessageType::MsgHeartbeat => self.correct_leader(&message),
            // A vote that overtook the report of the write it answers to; it counts as lost, since
            // raft-rs becomes leader with all entries durable or not at all.
            MessageType::MsgRequestVoteResponse if !self.is_durable() => return Ok(()),
            _ => {}
        }
        self.node.step(message).map_err(|cause| match cause {
            RaftError::StepPeerNotFound => Error::UnknownPeer(from),
            _ => self.dropped(),
        })
    }

    /// A leader tells with a heartbeat how much of the log it knows this member to have. Where that is
    /// too little and no acknowledgement is on its way, one was lost, as when this member ended right
    /// after it had taken a snapshot. The leader would send it a second one, of all keys, and one that has
    /// no room for two would be behind for good.
    fn correct_leader(&mut self, heartbeat: &Message) {
        if heartbeat.commit >= self.commit() || !self.is_durable() {
            return;
        }
        // What raft answers to entries from before its commit index is this acknowledgement.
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

    /// All writes up to [`crate::Append::number`] `number` are durable.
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
            self.installs.durable(number);
        }
    }

    /// The state machine holds everything up to `index`, in memory at least. Membership changes up
    /// to there must have gone through [`Driver::apply_conf_change`], or have been refused. With an
    /// [`crate::Output::install`] this is called before changes behind it are applied.
    pub fn applied(&mut self, index: u64) {
        let index = cmp::min(index, self.handed_out);
        while let Some((last, bytes)) = self.unapplied.front()
            && *last <= index
        {
            self.unapplied_bytes -= bytes;
            self.unapplied.pop_front();
        }
        if index > self.node.raft.raft_log.applied {
            self.node.advance_apply_to(index);
            self.node.mut_store().applied(index);
        }
        self.installs.applied(index);
    }

    /// The answer to [`crate::Output::fetch`]: the entries from `lo` on. None when the log no longer holds
    /// them, which is an error only when they are yet to be applied.
    ///
    /// # Errors
    /// [`Error::LogChanged`], fatal: the log gave back other entries.
    pub fn fetched(
        &mut self,
        request: FetchRequest,
        entries: Vec<raftpb::Entry>,
    ) -> Result<(), Error> {
        let answered = self.node.store().fetches.borrow_mut().answered(request.id);
        let Some(purpose) = answered else {
            return Ok(());
        };
        let checked = self.check_fetched(request.lo, entries);
        match purpose {
            Purpose::Apply => {
                let entries = checked.filter(|entries| !entries.is_empty());
                let entries = entries.ok_or(Error::LogChanged(request.lo))?;
                self.node.store().fetches.borrow_mut().to_apply = entries;
            }
            Purpose::Send(contexts) => {
                // Entries that were replaced meanwhile are of no use to anybody.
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
        let fits =
            |(index, entry): (u64, &Entry)| entry.index == index && self.node.store().holds(entry);
        (lo..).zip(&entries).all(fits).then_some(entries)
    }

    /// The log no longer holds entries before `first_index`. Nothing that is yet to be applied may
    /// be dropped; a follower that needs what was is named in [`crate::Output::needs_snapshot`].
    pub fn compacted(&mut self, first_index: u64) {
        let kept = cmp::min(first_index, self.node.raft.raft_log.applied + 1);
        self.node.mut_store().compact(kept);
    }

    /// A leader hands over to the voter `to`, once that one has all entries; given up after an
    /// election timeout. Proposals are refused meanwhile. Others ask their leader to do so.
    pub fn transfer_leader(&mut self, to: u64) {
        if self.usable().is_ok() && to != self.node.raft.leader_id && !self.is_leaderless() {
            self.node.transfer_leader(to);
        }
    }

    /// A message to `id` could not be sent.
    pub fn report_unreachable(&mut self, id: u64) {
        if self.usable().is_ok() {
            self.node.report_unreachable(id);
        }
    }

    /// Whether entries were handed out that are not reported as applied.
    pub fn is_applying(&self) -> bool {
        !self.unapplied.is_empty()
    }

    /// The last entry that is known to be committed; this member may yet have to write or apply it.
    pub fn commit(&self) -> u64 {
        self.node.raft.raft_log.committed
    }

    /// The node at a glance.
    pub fn status(&self) -> Status {
        let raft = &self.node.raft;
        let soft = self.soft_state();
        let leads = soft.role == Role::Leader;
        let mut peers: Vec<_> = raft.prs().iter().collect();
        peers.sort_unstable_by_key(|(id, _)| **id);
        let peers = peers.into_iter().map(|(&id, progress)| PeerStatus {
            id,
            matched: if leads { progress.matched } else { 0 },
            is_learner: raft.prs().conf().learners().contains(&id),
            recent_active: leads && (id == raft.id || progress.recent_active),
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
            removed: self.removed.oneself,
            peers: peers.collect(),
        }
    }

    /// Who leads, as the caller is told. A removed member's clients are not led by it, nor by others.
    pub(crate) fn soft_state(&self) -> SoftState {
        let soft = soft_state(&self.node);
        if self.removed.oneself {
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
