//! The rounds of raft, the only user of the driver. Each round takes its inputs, and sends the outputs to the WAL, the
//! peers and the apply thread. `queue.rs` says which thread runs it.

mod queue;
mod rounds;
mod stall;

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use budget::WriteReservation;
use bytes::Bytes;
use consensus::{Append, Driver, FetchRequest, Output, Status};
use crossbeam_channel::Sender;
use parking_lot::Mutex;
use proto::raftpb::{ConfChange, Entry, Message};
use state::Error;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tracing::{debug, info, warn};
use wal::{OsVfs, Wal};

use self::{
    rounds::{RETRY_TIMEOUT, Rounds},
    stall::StallDetector,
};
use super::{
    apply::{Applier, ApplyInput},
    log, membership,
    shared::Shared,
};

pub(crate) use self::{
    queue::{RaftQueue, run},
    rounds::Reader,
};

/// Maximum number of entries that this thread applies itself. Larger batches are applied while it writes the next ones.
const MAX_APPLIED_INLINE: usize = 4;
/// Maximum number of entries that this thread writes itself. Larger batches are worth two wake-ups: while the log thread
/// syncs one, this thread hands out the last and prepares the next.
const MAX_WRITTEN_INLINE: usize = 32;
/// A heartbeat is late after more than this many ticks, as in etcd.
const LATE_TICKS: u32 = 2;
/// A leader transfers leadership when its apply thread has been stalled for this many election timeouts.
const STALL_ELECTIONS: u32 = 5;

/// A request that waits to be proposed.
pub(crate) struct Proposal {
    pub data: Bytes,
    /// The caller's deadline.
    pub deadline: Instant,
    /// The caller holds a reference until it gets a reply or gives up.
    pub ticket: Arc<Ticket>,
}

/// What a proposal and its caller share.
pub(crate) struct Ticket {
    /// It is held until raft takes the proposal, even if the caller is gone.
    _reservation: WriteReservation,
    is_taken: AtomicBool,
}

impl Ticket {
    pub fn new(reservation: WriteReservation) -> Arc<Self> {
        Arc::new(Self {
            _reservation: reservation,
            is_taken: AtomicBool::new(false),
        })
    }

    /// Whether raft has taken the proposal.
    pub fn is_taken(&self) -> bool {
        self.is_taken.load(Ordering::Acquire)
    }
}

/// A report that entries are applied.
pub(crate) struct Applied {
    /// The last of them.
    pub index: u64,
    /// The membership changes among them that were not refused, in order.
    pub changes: Vec<ConfChange>,
}

impl Proposal {
    /// Whether the caller still waits. An abandoned proposal must not be committed later: its client may have written
    /// something else since, through another member.
    fn is_awaited(&self, now: Instant) -> bool {
        Arc::strong_count(&self.ticket) > 1 && self.deadline > now
    }
}

/// A request that the leader makes based on its own clock, such as a lease expiry.
pub(crate) struct Decision {
    pub id: u64,
    /// The term in which this member was the leader.
    pub term: u64,
    pub data: Bytes,
}

/// A message to the raft thread.
pub(crate) enum RaftInput {
    /// The inbox has something that must not wait for the next tick.
    Inbox,
    /// A request that raft takes now or never. Its caller gets an error if raft does not.
    Decide(Decision),
    /// A membership change.
    ConfChange {
        change: ConfChange,
        deadline: Instant,
    },
    /// A message from a peer. It holds its share of the budget until it is stepped.
    Step(Box<Message>, OwnedSemaphorePermit),
    /// A message to a member could not be sent.
    Unreachable(u64),
    /// Whether a member has received its snapshot.
    Snapshot(u64, bool),
    /// A received snapshot whose data is durable. The sender is notified when raft has persisted or ignored it.
    Received(Box<Message>, SnapshotAck),
    /// The WAL now begins at this entry.
    Compacted(u64),
    /// A WAL write is durable.
    Persisted(u64),
    /// The result of a fetch.
    Fetched(FetchRequest, Vec<Entry>),
    /// Transfer leadership to this member.
    Transfer(u64),
    /// Asks for raft's state.
    Status(oneshot::Sender<Status>),
    /// Stop the thread.
    Stop,
}

/// Reports whether raft accepted a snapshot, or why not.
pub(crate) type SnapshotAck = oneshot::Sender<Result<(), String>>;

/// Sends messages to other members; never blocks.
pub(crate) type Outbox = Arc<dyn Fn(Vec<Message>) + Send + Sync>;

/// The driver, and the ways to the other threads.
pub(crate) struct Raft {
    pub driver: Driver,
    pub wal: Arc<Mutex<Wal<OsVfs>>>,
    pub shared: Arc<Shared>,
    pub to_log: Sender<Append>,
    pub to_fetch: Sender<FetchRequest>,
    pub outbox: Outbox,
    pub applier: Arc<Mutex<Applier>>,
    pub pending: Pending,
}

/// Pending work of raft.
#[derive(Default)]
pub(crate) struct Pending {
    proposals: VecDeque<Proposal>,
    decisions: Vec<Decision>,
    changes: VecDeque<(ConfChange, Instant)>,
    readers: Vec<Reader>,
    rounds: Rounds,
    /// WAL writes in progress, with their start times.
    appends: VecDeque<(u64, Instant)>,
    /// Detects a stalled apply thread while entries wait for it.
    stall_detector: StallDetector,
    /// The waiter for a received snapshot, and the number of the WAL write that persists it. There is no number until
    /// raft produces that write.
    received: Option<(Option<u64>, SnapshotAck)>,
    /// When a stalled leader resumed ticking. Cleared once a quorum confirms its leadership.
    resumed_at: Option<Instant>,
    /// The entries in the messages of this round.
    received_entries: usize,
    /// Whether the load was not light in some round since the last tick.
    was_busy: bool,
    /// Whether this round runs in the raft thread. No other thread may wait for a disk.
    may_block: bool,
    stop: bool,
}

impl Raft {
    fn take_inputs(&mut self, inputs: impl IntoIterator<Item = RaftInput>) {
        self.pending.received_entries = 0;
        // In this order, an input is handled after every report of applied entries that was made before it.
        self.take_inbox();
        for input in inputs {
            self.handle_input(input);
        }
    }

    /// The requests of this round, and the WAL writes and ReadIndex rounds that earlier ones have left unfinished.
    fn load(&self) -> usize {
        let pending = &self.pending;
        let new = pending.proposals.len() + pending.readers.len() + pending.received_entries;
        new + pending.appends.len() + pending.rounds.count()
    }

    fn finish_round(&mut self) {
        self.propose_timed_requests();
        self.propose();
        self.request_read_index();
        self.poll();
    }

    fn take_inbox(&mut self) {
        let queued = self.shared.inbox.take();
        self.pending.proposals.extend(queued.proposals);
        self.pending.readers.extend(queued.readers);
        for Applied { index, changes } in queued.applied {
            for change in changes {
                let applied = self.driver.apply_conf_change(&change).map(|_| ());
                self.handle_result("change the members", applied);
                self.publish_reads_alone();
            }
            self.driver.report_applied(index);
        }
    }

    fn handle_input(&mut self, input: RaftInput) {
        match input {
            RaftInput::Inbox => {}
            RaftInput::Decide(decision) => self.pending.decisions.push(decision),
            RaftInput::ConfChange { change, deadline } => {
                self.pending.changes.push_back((change, deadline));
            }
            RaftInput::Step(message, permit) => {
                self.pending.received_entries += message.entries.len();
                let stepped = self.driver.step(*message);
                drop(permit);
                self.handle_result("take a message", stepped);
            }
            RaftInput::Unreachable(id) => self.driver.report_unreachable(id),
            RaftInput::Snapshot(id, ok) => self.driver.report_snapshot(id, ok),
            RaftInput::Received(message, ack) => {
                // This replaces an earlier snapshot that is still unacknowledged.
                self.pending.received = match self.driver.step(*message) {
                    Ok(()) => Some((None, ack)),
                    Err(error) => {
                        let _ = ack.send(Err(error.to_string()));
                        self.handle_result("take a snapshot", Err(error));
                        None
                    }
                };
            }
            RaftInput::Compacted(first) => self.driver.report_compacted(first),
            RaftInput::Persisted(number) => self.record_persisted(number),
            RaftInput::Fetched(request, entries) => {
                let fetched = self.driver.report_fetched(request, entries);
                self.handle_result("take entries from the log", fetched);
            }
            RaftInput::Transfer(to) => self.driver.transfer_leader(to),
            RaftInput::Status(sender) => {
                let _ = sender.send(self.driver.status());
            }
            RaftInput::Stop => self.pending.stop = true,
        }
    }

    /// Logs an error that only loses a message. Any other error is fatal.
    fn handle_result(&self, action: &str, result: Result<(), consensus::Error>) {
        match result {
            Ok(()) => {}
            Err(error) if error.is_fatal() => self.shared.fail_node(error),
            Err(error) => debug!(%error, "could not {action}"),
        }
    }

    /// Counts late heartbeats of a leader, and logs etcd's warning. They mean that the process or this thread did not
    /// run.
    fn record_late_heartbeat(&self, since: Duration, tick: Duration) {
        let expected = LATE_TICKS * tick;
        let followers = self.shared.published.load().members.len().saturating_sub(1);
        if since <= expected || followers == 0 || !self.shared.is_leader() {
            return;
        }
        let late = &self.shared.counters.late_heartbeats;
        late.fetch_add(followers as u64, Ordering::Relaxed);
        warn!(
            "heartbeat-interval" = ?tick,
            "expected-duration" = ?expected,
            "exceeded-duration" = ?(since - expected),
            "leader failed to send out heartbeat on time; took too long, leader is overloaded \
             likely from slow disk"
        );
    }

    fn tick(&mut self, tick: Duration) {
        let oldest = self
            .pending
            .appends
            .front()
            .map(|(_, began)| began.elapsed());
        let age = oldest.unwrap_or_default().as_nanos() / tick.as_nanos().max(1);
        self.driver.tick(usize::try_from(age).unwrap_or(usize::MAX));
        self.record_tick();
        self.transfer_if_disk_hangs();
        let leader = self.shared.leader();
        let (overdue, late) = self.pending.rounds.take_overdue(leader, Instant::now());
        self.retry_read_index(overdue);
        if late > 0 {
            warn!(reads = late, "retry-timeout" = ?RETRY_TIMEOUT,
                "waiting for ReadIndex response took too long, retrying");
        }
    }

    fn retry_read_index(&mut self, rounds: Vec<u64>) {
        for number in rounds {
            // This fails on a removed member. Its readers time out.
            let _ = self.driver.read_index(number);
        }
    }

    /// Transfers leadership if the data disk hangs. With a healthy WAL disk, the leader would keep committing but
    /// answer no request.
    fn transfer_if_disk_hangs(&mut self) {
        if !self.shared.is_leader() || !self.driver.is_applying() {
            return self.pending.stall_detector.reset();
        }

        let stalled_for = self.pending.stall_detector.sample() * self.shared.settings.tick;
        if stalled_for < STALL_ELECTIONS * self.shared.settings.election_timeout {
            return;
        }
        self.pending.stall_detector.reset();

        let status = self.driver.status();
        let active = status
            .peers
            .iter()
            .filter(|peer| peer.id != status.id && !peer.is_learner)
            .filter(|peer| peer.recent_active);
        if let Some(next) = active.max_by_key(|peer| peer.matched) {
            warn!(to = %format_args!("{:x}", next.id), still = ?stalled_for,
                "no entries are being applied: the data disk seems to hang; transferring leadership");
            self.driver.transfer_leader(next.id);
        }
    }

    /// Records a tick. A leader that was stalled may have been replaced, and the new leader's message may still wait in
    /// a socket. In that case the tick is recorded only after the leadership is confirmed.
    fn record_tick(&mut self) {
        if self.driver.is_stalled() {
            return;
        }
        let shared = &self.shared;
        if shared.is_leader() && !shared.is_active() && !self.driver.reads_alone() {
            self.pending.resumed_at.get_or_insert_with(Instant::now);
        }
        if self.pending.resumed_at.is_none() {
            shared.set_ticked();
        }
    }

    /// Treats the response to a ReadIndex request, sent at `requested_at`, as a confirmation of leadership.
    fn record_confirmed_leadership(&mut self, requested_at: Instant) {
        if self
            .pending
            .resumed_at
            .take_if(|since| *since <= requested_at)
            .is_some()
        {
            self.shared.set_ticked();
        }
    }

    /// Proposes the leader's clock-based requests. They are never queued, or they could reach the next leader, which
    /// may have renewed a lease that this one considered expired.
    fn propose_timed_requests(&mut self) {
        let decisions = std::mem::take(&mut self.pending.decisions);
        for same_term in decisions.chunk_by(|decision, next| decision.term == next.term) {
            let entries = same_term
                .iter()
                .map(|decision| decision.data.clone())
                .collect();
            if let Err(error) = self.driver.propose_as_leader(same_term[0].term, entries) {
                debug!(%error, "dropped lease expiries or checkpoints that raft did not accept");
                let refused = same_term
                    .iter()
                    .map(|decision| (decision.id, Err(Error::NotLeader)));
                self.shared.send_replies(refused.collect());
            }
        }
    }

    /// Proposes all pending requests as one message. If raft refuses them, they stay queued.
    fn propose(&mut self) {
        let now = Instant::now();
        let pending = &mut self.pending;
        let shared = &self.shared;
        pending
            .proposals
            .retain(|proposal| proposal.is_awaited(now));
        pending.changes.retain(|(change, deadline)| {
            *deadline > now && shared.is_awaited(change.id.unwrap_or_default())
        });

        if !self.pending.proposals.is_empty() {
            let entries = self
                .pending
                .proposals
                .iter()
                .map(|proposal| proposal.data.clone());
            match self.driver.propose(entries.collect()) {
                Ok(()) => {
                    for proposal in self.pending.proposals.drain(..) {
                        proposal.ticket.is_taken.store(true, Ordering::Release);
                    }
                }
                Err(error) if error.is_fatal() => self.shared.fail_node(error),
                Err(error) => debug!(%error, "proposals wait"),
            }
        }

        while let Some((change, _)) = self.pending.changes.front() {
            if let Err(refusal) = membership::check_strict_reconfig(&self.shared, change) {
                let id = change.id.unwrap_or_default();
                self.shared.send_replies(vec![(id, Err(refusal))]);
                self.pending.changes.pop_front();
                continue;
            }
            match self.driver.propose_conf_change(change) {
                Ok(()) => self.pending.changes.pop_front(),
                Err(error) if error.is_fatal() => return self.shared.fail_node(error),
                Err(error) => {
                    debug!(%error, "a membership change waits");
                    break;
                }
            };
        }
    }

    /// Sends one ReadIndex request for all readers that arrived since the last one.
    fn request_read_index(&mut self) {
        if self.pending.readers.is_empty() {
            return;
        }
        let readers = std::mem::take(&mut self.pending.readers);
        let ctx = self.shared.next_id();
        if let Err(error) = self.driver.read_index(ctx) {
            debug!(%error, "reads go unanswered");
        }
        let leader = self.shared.leader();
        self.pending
            .rounds
            .begin(ctx, readers, leader, Instant::now());
    }

    fn poll(&mut self) {
        while let Some(output) = self.driver.poll() {
            self.handle_output(output);
            failpoint::RAFT_BEFORE_ADVANCE.hit();
        }
        // A snapshot without a WAL write was ignored by raft.
        self.acknowledge_snapshot(|durable_at| durable_at.is_none());
    }

    fn handle_output(&mut self, output: Output) {
        if let Some(soft) = output.soft {
            let was_leader = self.shared.is_leader();
            self.shared.set_soft(soft);
            self.pending.resumed_at = None;
            if soft.leader != 0 {
                let lost = self
                    .pending
                    .rounds
                    .take_after_leader_change(soft.leader, Instant::now());
                self.retry_read_index(lost);
            }
            info!(leader = %format_args!("{:x}", soft.leader), term = soft.term,
                role = ?soft.role, "raft state changed");
            if was_leader {
                // Only the leader's clock expires leases. In a new term, the lessor is promoted again once all entries
                // of earlier terms are applied.
                self.shared.lock_lessor().demote();
            }
        }

        // Store it before sending messages. A client that saw the commit on a peer and then reads here must wait for
        // it.
        let committed = &self.shared.raft.committed;
        committed.store(self.driver.commit(), Ordering::Release);
        self.publish_reads_alone();
        if !output.send.is_empty() {
            if self.shared.is_leader() {
                failpoint::RAFT_BEFORE_LEADER_SEND.hit();
            }
            (self.outbox)(output.send);
        }

        if let Some(append) = output.append {
            if append.snapshot.is_some()
                && let Some((durable_at, _)) = &mut self.pending.received
            {
                *durable_at = Some(append.number);
            }
            self.append(append);
        }

        if let Some(snapshot) = output.install {
            failpoint::RAFT_BEFORE_APPLY_SNAP.hit();
            self.send_to_apply(ApplyInput::Install(snapshot));
            failpoint::RAFT_AFTER_APPLY_SNAP.hit();
        }
        if !output.apply.is_empty() && !self.apply_inline(&output.apply) {
            self.send_to_apply(ApplyInput::Entries(output.apply));
        }

        for read in output.reads {
            if let Some((began, readers)) = self.pending.rounds.take_round(read.ctx) {
                self.record_confirmed_leadership(began);
                for reader in readers {
                    let _ = reader.send(read.index);
                }
            }
        }

        if let Some(request) = output.fetch
            && self.to_fetch.send(request).is_err()
        {
            self.pending.stop = true;
        }
        for peer in output.needs_snapshot {
            let published = self.shared.published.load_full();
            if let Some(snapshot) = self.shared.snapshots.offer_snapshot(peer, published) {
                let offered = self.driver.offer_snapshot(peer, snapshot);
                if offered.is_err() {
                    self.shared.snapshots.end_transfer(peer);
                }
                self.handle_result("offer a snapshot", offered);
            }
        }
    }

    fn publish_reads_alone(&self) {
        let alone = self.driver.reads_alone();
        self.shared.raft.reads_alone.store(alone, Ordering::Release);
    }

    /// Applies a few short requests of a single member in this thread, which saves a lone client a wake-up. Returns
    /// whether it did. With other members, a data disk that hangs must not stop the heartbeats.
    fn apply_inline(&self, entries: &[Entry]) -> bool {
        entries.len() <= MAX_APPLIED_INLINE
            && self.pending.may_block
            && self.is_only_voter()
            && self
                .applier
                .try_lock()
                .is_some_and(|mut applier| applier.apply_if_short(entries))
    }

    fn send_to_apply(&mut self, input: ApplyInput) {
        if self.shared.to_apply.send(input).is_err() {
            self.pending.stop = true;
        }
    }

    /// Writes to the WAL. A single member writes small batches in this thread. All else goes to the log thread.
    fn append(&mut self, append: Append) {
        let is_independent = append.then_send.is_empty() && self.pending.appends.is_empty();
        let is_small = append.entries.len() <= MAX_WRITTEN_INLINE;
        if is_independent && is_small && self.pending.may_block && self.is_only_voter() {
            let number = append.number;
            match log::write(&self.wal, &self.shared, &append) {
                Ok(()) => self.record_persisted(number),
                Err(error) => self.shared.fail_node(error),
            }
            return;
        }
        let entry = (append.number, Instant::now());
        self.pending.appends.push_back(entry);
        if self.to_log.send(append).is_err() {
            self.pending.stop = true;
        }
    }

    fn is_only_voter(&self) -> bool {
        let published = self.shared.published.load();
        let mut voters = published.members.voters();
        let first = voters.next().map(|member| member.id);
        first == Some(self.shared.settings.member_id)
            && voters.next().is_none()
            && published.members.len() == 1
    }

    fn record_persisted(&mut self, number: u64) {
        while self
            .pending
            .appends
            .front()
            .is_some_and(|(oldest, _)| *oldest <= number)
        {
            self.pending.appends.pop_front();
        }
        self.driver.persisted(number);
        self.acknowledge_snapshot(|durable_at| {
            durable_at.is_some_and(|write_number| write_number <= number)
        });
    }

    /// Acknowledges the received snapshot if `is_done` accepts the number of its WAL write.
    fn acknowledge_snapshot(&mut self, is_done: impl FnOnce(Option<u64>) -> bool) {
        let received = self
            .pending
            .received
            .take_if(|(write_number, _)| is_done(*write_number));
        if let Some((_, ack)) = received {
            let _ = ack.send(Ok(()));
        }
    }
}
