//! One running member, and the pending work of its threads. Each method is one step of one of the server's threads. A
//! crash may happen between any two steps, and within most.

use std::{
    collections::{BTreeMap, VecDeque},
    path::Path,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use consensus::{Append, Boot, Config, Driver, FetchRequest, Output, ReadReady, Role};
use mvcc::{CompactionProgress, Engine, Family, KeyValueHash, MemEngine, RevisionEvents};
use prost::Message as _;
use proto::{
    etcdserverpb::{InternalRaftRequest, LeaseRevokeRequest, RequestHeader},
    membershippb::{Attributes, ClusterMemberAttrSetRequest, ClusterVersionSetRequest},
    raftpb::{ConfChange, Entry, Message, SnapshotMetadata},
};
use state::{Error, Lessor, Machine, MemberChange, Options, REVOKES_PER_SCAN, Reply, Version};
use wal::{MemVfs, SnapshotMark, Wal};
use watch::{Demand, Hub};

use crate::disk::{Buckets, Disk, LOG, engine_with, wal_options};

/// Entries that are kept for members that lag a little.
const CATCH_UP_ENTRIES: u64 = 10;
/// Bytes of entries that stay in memory, that go in one message, and that are applied at once.
const CACHE_BYTES: usize = 1 << 10;
/// The maximum number of unacknowledged messages to a follower.
const MAX_INFLIGHT: usize = 16;
/// The raft tick interval, as in etcd.
pub(crate) const TICK: Duration = Duration::from_millis(100);
/// Added to leases when the leader changes, as the server adds its election timeout.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);
/// A proposal is dropped if raft does not accept it within this time.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(3);
/// A read without a response is retried after this time.
const READ_RETRY: Duration = Duration::from_millis(500);
/// The event buffer of a stream, in bytes. It is small, so that watchers often fall back to reading history.
const STREAM_BYTES: usize = 600;
/// Watchers read a batch with more changes from history.
const BATCH_CHANGES: usize = 4;
/// Larger responses are fragmented for watchers that accept fragments.
const FRAGMENT_BYTES: usize = 200;
/// A longer gap between two lease scans counts as a pause.
const PAUSE_THRESHOLD: Duration = Duration::from_secs(2);
/// The interval between lease scans.
pub(crate) const LEASE_SCAN: Duration = Duration::from_millis(500);
/// The engines of members are compared at entries that are multiples of this.
pub(crate) const COMPARE_EVERY: u64 = 32;

/// Marks the IDs of requests that revoke an expired lease.
pub(crate) const EXPIRY_FLAG: u64 = 1 << 63;

/// Why a member dies.
#[derive(Debug)]
pub(crate) enum DeathCause {
    /// Its crash countdown, `crash_countdown`, reached zero.
    CrashCountdown,
    /// Its log could not be written.
    Disk(String),
}

/// The caller that waits for the result of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Waiter {
    /// An operation of a client.
    Client(usize),
    /// The member itself, which publishes its attributes.
    Publish,
    /// The simulated administrator, which changes the membership.
    Admin,
}

/// A caller that waits until the leader is confirmed and all committed entries are applied.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Reader {
    /// An operation of a client.
    Client(usize),
    /// A lease renewal, with its start time on the member's clock.
    LeaseRenewal(i64, Duration),
}

/// A lease that has expired by this leader's clock.
struct ExpiredLease {
    lease: i64,
    /// The term in which the leader found it expired.
    term: u64,
    /// The commit index at that time. An entry up to it may have granted a new lease with the same ID.
    committed: u64,
    request: Bytes,
}

/// A round of linearizable reads.
struct ReadRound {
    sent_at: Duration,
    readers: Vec<Reader>,
}

/// Work for the apply thread.
pub(crate) enum ToApply {
    Entries(Vec<Entry>),
    Install(SnapshotMetadata),
}

/// The result of applying a batch.
#[derive(Default)]
pub(crate) struct Applied {
    pub entries: Vec<Entry>,
    pub events: Vec<RevisionEvents>,
    pub replies: Vec<(Waiter, Result<Reply, Error>)>,
    pub members: Vec<MemberChange>,
    /// The hash of a compaction.
    pub hash: Option<KeyValueHash>,
    pub removed_self: bool,
}

/// The output of a member.
#[derive(Default)]
pub(crate) struct NodeOutput {
    pub send: Vec<Message>,
    /// Senders of snapshots, and whether each snapshot was accepted.
    pub snapshot_results: Vec<(u64, bool)>,
    /// Reads that can be answered.
    pub reads: Vec<Reader>,
}

/// A running member.
pub(crate) struct Node {
    pub id: u64,
    /// Identifies this run of the member. It is unique across all members.
    pub incarnation: u64,
    pub disk: Disk,
    pub driver: Driver,
    pub machine: Machine<MemEngine>,
    pub hub: Hub,
    pub wal: Wal<MemVfs>,
    /// Writes of the log that wait for the disk, and since when.
    pub appends: VecDeque<(Append, Duration)>,
    /// The last entry up to which the log is durable.
    pub synced: u64,
    pub fetches: VecDeque<FetchRequest>,
    pub to_apply: VecDeque<ToApply>,
    /// Applied entries that are not reported to the checks yet. They may survive an immediate crash, and then no other
    /// member may ever apply them one by one.
    pub unreported: Option<(Vec<Entry>, Vec<RevisionEvents>)>,
    /// Snapshots that this member sends, by their index.
    pub outgoing_snapshots: BTreeMap<u64, Arc<Buckets>>,
    /// Column families that the current defragmentation has yet to rewrite.
    pub fragmented: VecDeque<Family>,
    /// The number of installed snapshots.
    pub installed: usize,
    /// Whether it serves clients, which it does once it has published its attributes.
    pub serving: bool,
    /// Whether disk errors are expected.
    pub disk_may_fail: bool,
    /// Whether the disk only pretends to sync. This is the control case, which must fail.
    pub skips_sync: bool,
    /// The number of steps until it crashes.
    pub crash_countdown: Option<u32>,
    /// Pending requests, by their IDs.
    waiters: BTreeMap<u64, Waiter>,
    /// Proposals that raft has not accepted yet: ID, data and deadline.
    queued_proposals: VecDeque<(u64, Bytes, Duration)>,
    /// Leases that have expired by this member's clock. Their revocations are proposed a while later.
    expired_leases: Vec<ExpiredLease>,
    readers: Vec<Reader>,
    rounds: BTreeMap<u64, ReadRound>,
    ready: Vec<(ReadReady, Vec<Reader>)>,
    /// The sender of a snapshot that is not yet in the log, and the write that contains the snapshot.
    pub received: Option<(u64, Option<u64>)>,
    is_leader: bool,
    /// Whether it has won an election that the world has not handled yet.
    pub elected: bool,
    last_lease_scan: Duration,
    next_id: u64,
}

impl Node {
    /// Starts on a disk, as the server does.
    ///
    /// # Errors
    /// The log is damaged.
    pub fn start(id: u64, incarnation: u64, mut disk: Disk, seed: u64) -> Result<Self, wal::Error> {
        let files = Arc::clone(&disk.files);
        let open = |at_most| Wal::open(Arc::clone(&files), Path::new(LOG), at_most, wal_options());
        let (mut wal, mut recovered) = open(u64::MAX)?;
        let applied = state::persisted(&*disk.engine)
            .unwrap()
            .map_or(0, |state| state.applied.index);
        let start = recovered.start.mark.index;
        // A crash between saving a received snapshot and installing it leaves the engine behind the log's start.
        if start > applied {
            match disk.received.get(&start) {
                Some(state) => disk.engine = engine_with(state),
                None => {
                    drop(wal);
                    (wal, recovered) = open(applied)?;
                }
            }
        }

        let options = Options {
            member_id: id,
            quota_bytes: -1,
            max_learners: 1,
            min_lease_ttl: 2,
        };
        let machine = Machine::open(Arc::clone(&disk.engine), options).unwrap();
        let applied = machine.published().applied.index;

        let first_index = wal.first_index();
        let last_index = wal.last_index();
        assert!(applied <= last_index, "the engine is ahead of the log");
        let reader = wal.reader();
        let first_known = first_index.saturating_sub(1).max(1);
        let terms = consensus::term_runs(first_known, last_index, |index| reader.term(index));
        let last_term = reader.term(last_index).unwrap_or_default();
        let mut hard_state = recovered.hard_state;
        if hard_state.term() < last_term {
            // As in the server: a power cut kept the entries of a write, but not its hard state.
            (hard_state.term, hard_state.vote) = (Some(last_term), Some(0));
        }
        let boot = Boot {
            hard_state,
            conf_state: machine.conf_state(),
            applied,
            entries: recovered.entries,
            first_index,
            last_index,
            last_term,
            terms: terms.unwrap(),
        };

        let config = Config {
            seed,
            // Small, so that entries are evicted and outputs are split within a minute.
            cache_bytes: CACHE_BYTES,
            max_size_per_msg: CACHE_BYTES as u64,
            max_committed_bytes_per_output: CACHE_BYTES as u64,
            max_inflight: MAX_INFLIGHT,
            ..Config::new(id)
        };

        let mut hub = Hub::new(machine.published().view.revision(), FRAGMENT_BYTES);
        hub.limit_streams(STREAM_BYTES);
        hub.limit_batches(BATCH_CHANGES);

        Ok(Self {
            id,
            incarnation,
            driver: Driver::new(config, boot).unwrap(),
            machine,
            hub,
            synced: wal.last_index(),
            wal,
            disk,
            appends: VecDeque::new(),
            fetches: VecDeque::new(),
            to_apply: VecDeque::new(),
            unreported: None,
            outgoing_snapshots: BTreeMap::new(),
            fragmented: VecDeque::new(),
            installed: 0,
            serving: false,
            disk_may_fail: false,
            skips_sync: false,
            crash_countdown: None,
            waiters: BTreeMap::new(),
            queued_proposals: VecDeque::new(),
            expired_leases: Vec::new(),
            readers: Vec::new(),
            rounds: BTreeMap::new(),
            ready: Vec::new(),
            received: None,
            is_leader: false,
            elected: false,
            last_lease_scan: Duration::ZERO,
            next_id: incarnation << 32,
        })
    }

    /// Cancels all pending crashes.
    pub fn cancel_crashes(&mut self) {
        self.crash_countdown = None;
        self.disk_may_fail = false;
        self.disk.files.fail_after(u64::MAX);
        self.disk.files.fill_after(u64::MAX);
    }

    /// A point at which a crash may happen.
    fn crash_point(&mut self) -> Result<(), DeathCause> {
        match &mut self.crash_countdown {
            Some(0) => Err(DeathCause::CrashCountdown),
            Some(remaining) => {
                *remaining -= 1;
                Ok(())
            }
            None => Ok(()),
        }
    }

    fn next_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    /// Proposes a write request.
    pub fn propose(&mut self, mut request: InternalRaftRequest, waiter: Waiter, now: Duration) {
        let id = self.next_id();
        request.header = Some(RequestHeader {
            id,
            ..RequestHeader::default()
        });
        self.waiters.insert(id, waiter);
        let data = request.encode_to_vec().into();
        self.queued_proposals
            .push_back((id, data, now + PROPOSAL_TIMEOUT));
    }

    /// Publishes this member's attributes. It serves once that entry is applied.
    pub fn publish(&mut self, now: Duration) {
        if self.serving
            || self
                .waiters
                .values()
                .any(|waiter| *waiter == Waiter::Publish)
        {
            return;
        }
        let request = InternalRaftRequest {
            cluster_member_attr_set: Some(ClusterMemberAttrSetRequest {
                member_id: self.id,
                member_attributes: Some(Attributes {
                    name: format!("m{}", self.id),
                    client_urls: vec![format!("http://m{}:2379", self.id)],
                }),
            }),
            ..InternalRaftRequest::default()
        };
        self.propose(request, Waiter::Publish, now);
    }

    /// Proposes a new cluster version.
    pub fn raise_version(&mut self, version: Version, now: Duration) {
        let request = InternalRaftRequest {
            cluster_version_set: Some(ClusterVersionSetRequest {
                ver: version.to_string(),
            }),
            ..InternalRaftRequest::default()
        };
        self.propose(request, Waiter::Admin, now);
    }

    /// Proposes a membership change with a request ID of this member. The change is not queued: it was validated for
    /// the current members, and after another change it could remove the last one.
    pub fn configure(&mut self, change: impl FnOnce(u64) -> ConfChange) {
        let id = self.next_id();
        self.waiters.insert(id, Waiter::Admin);
        let _ = self.driver.propose_conf_change(&change(id));
    }

    /// Queues a linearizable read.
    pub fn read(&mut self, reader: Reader) {
        self.readers.push(reader);
    }

    /// Renews a lease, if a quorum has recently confirmed this leader. Returns whether the lease was renewed.
    pub fn renew(&self, lease: i64, since: Duration, now: Duration) -> bool {
        now.saturating_sub(since) <= ELECTION_TIMEOUT
            && self.with_leases(|leases| {
                leases.is_primary() && matches!(leases.renew(lease, now), Ok(Some(_)))
            })
    }

    /// One iteration of the raft thread: passes pending input to raft, and handles its outputs.
    pub fn run_raft_round(&mut self, now: Duration) -> Result<NodeOutput, DeathCause> {
        self.submit_queued(now);
        let mut outputs = NodeOutput::default();
        while let Some(output) = self.driver.poll() {
            self.crash_point()?;
            self.handle_output(output, now, &mut outputs);
        }
        // If the snapshot is not queued for the log, raft has ignored it.
        if let Some((from, _)) = self.received.take_if(|(_, number)| number.is_none()) {
            outputs.snapshot_results.push((from, true));
        }
        outputs.reads = self.take_due_reads();
        Ok(outputs)
    }

    fn submit_queued(&mut self, now: Duration) {
        let waiters = &mut self.waiters;
        self.queued_proposals.retain(|(id, _, deadline)| {
            let is_pending = *deadline > now;
            if !is_pending {
                waiters.remove(id);
            }
            is_pending
        });

        if !self.queued_proposals.is_empty() {
            let entries = self
                .queued_proposals
                .iter()
                .map(|(_, data, _)| data.clone());
            if self.driver.propose(entries.collect()).is_ok() {
                self.queued_proposals.clear();
            }
        }

        if !self.readers.is_empty() {
            let readers = std::mem::take(&mut self.readers);
            let ctx = self.next_id();
            if self.driver.reads_alone() {
                let index = self.driver.commit();
                self.ready.push((ReadReady { ctx, index }, readers));
                return;
            }
            let _ = self.driver.read_index(ctx);
            self.rounds.insert(
                ctx,
                ReadRound {
                    sent_at: now,
                    readers,
                },
            );
        }
    }

    fn handle_output(&mut self, output: Output, now: Duration, outputs: &mut NodeOutput) {
        if let Some(soft) = output.soft {
            if self.is_leader {
                self.with_leases(Lessor::demote);
            }
            self.elected |= !self.is_leader && soft.role == Role::Leader;
            self.is_leader = soft.role == Role::Leader;
        }

        outputs.send.extend(output.send);
        if let Some(append) = output.append {
            if append.snapshot.is_some()
                && let Some((_, number)) = &mut self.received
            {
                *number = Some(append.number);
            }
            self.appends.push_back((append, now));
        }

        if let Some(snapshot) = output.install {
            self.to_apply.push_back(ToApply::Install(snapshot));
        }
        if !output.apply.is_empty() {
            self.to_apply.push_back(ToApply::Entries(output.apply));
        }

        for read in output.reads {
            if let Some(round) = self.rounds.remove(&read.ctx) {
                self.ready.push((read, round.readers));
            }
        }
        self.fetches.extend(output.fetch);
        for peer in output.needs_snapshot {
            self.offer_snapshot(peer);
        }
    }

    /// Reads whose index is applied.
    fn take_due_reads(&mut self) -> Vec<Reader> {
        let applied = self.machine.published().applied.index;
        let ready = self.ready.extract_if(.., |(read, _)| read.index <= applied);
        ready.flat_map(|(_, readers)| readers).collect()
    }

    /// Handles a message from a peer. `state` accompanies a snapshot.
    pub fn step(
        &mut self,
        message: Message,
        state: Option<Arc<Buckets>>,
        outputs: &mut NodeOutput,
    ) {
        let from = message.from();
        let admitted = state::validate::admit_message(&message);
        assert!(admitted.is_ok(), "{admitted:?}");
        let is_snapshot = state.is_some();
        if let Some(state) = state {
            let index = message.snapshot.as_ref().unwrap().metadata.as_ref();
            self.disk.received.insert(index.unwrap().index(), state);
        }
        match self.driver.step(message) {
            Ok(()) if is_snapshot => {
                // This supersedes an earlier snapshot whose sender has no response yet.
                let overtaken = self.received.replace((from, None));
                outputs
                    .snapshot_results
                    .extend(overtaken.map(|(from, _)| (from, false)));
            }
            Ok(()) => {}
            Err(error) => {
                assert!(!error.is_fatal(), "member {}: {error}", self.id);
                if is_snapshot {
                    outputs.snapshot_results.push((from, false));
                }
            }
        }
    }

    /// One iteration of the log thread: performs up to `max_batch` pending writes with one sync.
    pub fn write(&mut self, max_batch: usize) -> Result<NodeOutput, DeathCause> {
        let count = self.appends.len().min(max_batch);
        let appends: Vec<Append> = self
            .appends
            .drain(..count)
            .map(|(append, _)| append)
            .collect();
        let sync = appends.iter().any(|append| append.must_sync) && !self.skips_sync;

        let mut outputs = NodeOutput::default();
        let mut written = None;
        for (position, append) in appends.into_iter().enumerate() {
            self.crash_point()?;
            self.write_one(&append, sync && position + 1 == count)
                .map_err(disk_failure)?;
            outputs.send.extend(append.then_send);
            written = Some(append.number);
        }

        if let Some(number) = written {
            self.driver.persisted(number);
        }
        self.crash_point()?;
        // Not earlier: if the member crashes above, `received` must still name the sender, which then sees its
        // connection close.
        let is_written =
            |(_, number): &mut (u64, Option<u64>)| number.is_some() && *number <= written;
        if let Some((from, _)) = self.received.take_if(is_written) {
            outputs.snapshot_results.push((from, true));
        }
        Ok(outputs)
    }

    fn write_one(&mut self, append: &Append, sync: bool) -> Result<(), wal::Error> {
        let state = append.hard_state.as_ref();
        if let Some(snapshot) = &append.snapshot {
            let mark = SnapshotMark {
                index: snapshot.index(),
                term: snapshot.term(),
            };
            let members = snapshot.conf_state.clone().unwrap();
            self.wal.restart_at(mark, members, state.unwrap())?;
            self.synced = mark.index;
        }
        let first = append
            .entries
            .first()
            .map_or(u64::MAX, |entry| entry.index());
        self.synced = self.synced.min(first.saturating_sub(1));
        self.wal.append(&append.entries, state, false)?;
        if sync {
            self.wal.append(&[], None, true)?;
            self.synced = self.wal.last_index();
        }
        Ok(())
    }

    /// Reads entries that were evicted from memory.
    pub fn fetch(&mut self) {
        while let Some(request) = self.fetches.pop_front() {
            let max_bytes = usize::try_from(request.max_bytes).unwrap();
            let entries = match self.wal.reader().read(request.lo, request.hi, max_bytes) {
                // The entries were overwritten meanwhile, as can happen in the server.
                Err(wal::Error::Unavailable { .. }) => Vec::new(),
                entries => entries.unwrap(),
            };
            let fetched = self.driver.report_fetched(request, entries);
            assert!(fetched.is_ok(), "{fetched:?}");
        }
    }

    /// Applies the oldest committed entries, up to `max_batch` outputs' at once, as the apply thread
    /// does.
    pub fn apply(&mut self, max_batch: usize, now: Duration) -> Result<Applied, DeathCause> {
        self.crash_point()?;
        match self.to_apply.pop_front() {
            None => Ok(Applied::default()),
            Some(ToApply::Install(snapshot)) => {
                let members = self.install(&snapshot, now);
                Ok(Applied {
                    removed_self: self.is_removed(),
                    members,
                    ..Applied::default()
                })
            }
            Some(ToApply::Entries(mut entries)) => {
                for _ in 1..max_batch {
                    match self.to_apply.pop_front() {
                        Some(ToApply::Entries(more)) => entries.extend(more),
                        Some(other) => {
                            self.to_apply.push_front(other);
                            break;
                        }
                        None => break,
                    }
                }

                // Batches end where members are compared.
                let stop = entries
                    .iter()
                    .position(|entry| entry.index() % COMPARE_EVERY == 0)
                    .map_or(entries.len(), |position| position + 1);
                let rest = entries.split_off(stop);
                if !rest.is_empty() {
                    self.to_apply.push_front(ToApply::Entries(rest));
                }
                self.apply_entries(entries, now)
            }
        }
    }

    fn is_removed(&self) -> bool {
        self.machine.published().members.is_removed(self.id)
    }

    fn apply_entries(&mut self, entries: Vec<Entry>, now: Duration) -> Result<Applied, DeathCause> {
        let waiters = &self.waiters;
        let outcome = self
            .machine
            .apply(&entries, now, &|id| waiters.contains_key(&id))
            .unwrap();
        assert!(outcome.rest_of(&entries).is_empty(), "no batch is large");
        let events = outcome.changes.events(&outcome.published.view).unwrap();
        self.unreported = Some((entries.clone(), events.clone()));

        self.crash_point()?;
        if !outcome.conf_changes.is_empty() {
            self.disk.engine.flush_all(true).unwrap();
            self.crash_point()?;
        }
        self.unreported = None;

        let applied = outcome.published.applied;
        let revision = outcome.published.view.revision();
        let changes = &outcome.changes;
        match self.hub.demand(changes) {
            Demand::Nothing => _ = self.hub.publish(&[], revision),
            Demand::Events => {
                _ = self
                    .hub
                    .publish(&changes.events_without_previous(), revision)
            }
            Demand::EventsWithPrevious => _ = self.hub.publish(&events, revision),
            Demand::History => self.hub.publish_in_history(changes, revision),
        }

        if outcome.term_began && self.is_leader && applied.term == self.driver.status().term {
            self.with_leases(|leases| leases.promote(now, ELECTION_TIMEOUT));
        }
        let hash = outcome
            .compaction_hash
            .map(|hash| hash.compute(drop).unwrap());

        let mut members = Vec::new();
        for change in outcome.conf_changes {
            if let Some(change) = change.change {
                self.apply_conf_change(&change);
            }
            members.extend(change.member);
        }
        self.driver.report_applied(applied.index);

        let replies: Vec<_> = outcome
            .replies
            .into_iter()
            .filter_map(|(id, reply)| Some((self.waiters.remove(&id)?, reply)))
            .collect();
        if replies.iter().any(|(waiter, _)| *waiter == Waiter::Publish) {
            self.serving = true;
        }
        Ok(Applied {
            entries,
            events,
            replies,
            members,
            hash,
            removed_self: outcome.removed_self,
        })
    }

    /// Offers a snapshot of the current state to a member that is behind the log.
    fn offer_snapshot(&mut self, peer: u64) {
        let published = self.machine.published();
        let mut state = Buckets::default();
        state::export(published.view.snapshot(), &mut state).unwrap();
        let snapshot = state::raft_snapshot(&published);
        if self.driver.offer_snapshot(peer, snapshot).is_ok() {
            self.outgoing_snapshots
                .insert(published.applied.index, Arc::new(state));
        }
    }

    /// Replaces this member's state with a received snapshot.
    fn install(&mut self, snapshot: &SnapshotMetadata, now: Duration) -> Vec<MemberChange> {
        let index = snapshot.index();
        if index <= self.machine.published().applied.index {
            return Vec::new();
        }
        let engine = engine_with(&self.disk.received[&index]);
        self.disk.engine = Arc::clone(&engine);
        let replaced = self.machine.replace(engine, now).unwrap();
        assert_eq!(replaced.published.applied.index, index);
        self.hub
            .resync_after_snapshot(replaced.published.view.revision());
        self.driver.report_applied(index);
        self.disk
            .received
            .retain(|snapshot_index, _| *snapshot_index >= index);
        self.installed += 1;
        replaced.members
    }

    /// Truncates the log, as the server does.
    pub fn truncate(&mut self) -> Result<(), DeathCause> {
        let Some(persisted) = state::persisted(&*self.disk.engine).unwrap() else {
            return Ok(());
        };
        let applied = persisted.applied;
        let keep = applied
            .index
            .min(self.wal.last_index().saturating_sub(CATCH_UP_ENTRIES));
        let first = self.wal.first_index();
        if keep <= first || first > applied.index || !self.wal.is_releasable(keep) {
            return Ok(());
        }
        let mark = SnapshotMark {
            index: applied.index,
            term: applied.term,
        };
        self.wal
            .save_snapshot_mark(mark, persisted.conf_state)
            .map_err(disk_failure)?;
        self.crash_point()?;
        self.wal.release(keep).map_err(disk_failure)?;
        self.crash_point()?;
        self.driver.report_compacted(self.wal.first_index());
        Ok(())
    }

    /// Runs one batch of a compaction. Returns whether there was one.
    pub fn compact(&mut self) -> bool {
        let progress = self.machine.compaction_step().unwrap();
        progress != CompactionProgress::Idle
    }

    /// Starts a background defragmentation of the engine.
    pub fn begin_defragment(&mut self) {
        self.fragmented = Family::ALL.into();
    }

    /// Defragments one family, and accounts for it after the last.
    pub fn defragment(&mut self) {
        if let Some(family) = self.fragmented.pop_front() {
            self.disk.engine.rewrite_family(family).unwrap();
            if self.fragmented.is_empty() {
                self.machine.record_defragmentation().unwrap();
            }
        }
    }

    /// Finds expired leases and queues their revocations. Returns the request IDs.
    pub fn scan_leases(&mut self, now: Duration) -> Vec<u64> {
        let pause = now.saturating_sub(self.last_lease_scan);
        self.last_lease_scan = now;
        let expired = self.with_leases(|leases| {
            if !leases.is_primary() {
                return Vec::new();
            }
            if pause > PAUSE_THRESHOLD {
                leases.extend_by_pause(pause - LEASE_SCAN);
            }
            leases.take_expired(now, REVOKES_PER_SCAN)
        });

        let term = self.driver.status().term;
        let committed = self.driver.commit();
        let mut requests = Vec::new();
        for lease in expired {
            let request_id = self.next_id() | EXPIRY_FLAG;
            requests.push(request_id);
            let request = InternalRaftRequest {
                header: Some(RequestHeader {
                    id: request_id,
                    ..RequestHeader::default()
                }),
                lease_revoke: Some(LeaseRevokeRequest { id: lease }),
                ..InternalRaftRequest::default()
            };
            self.expired_leases.push(ExpiredLease {
                lease,
                term,
                committed,
                request: request.encode_to_vec().into(),
            });
        }
        requests
    }

    /// Runs a closure on the lessor.
    pub fn with_leases<T>(&self, action: impl FnOnce(&mut Lessor) -> T) -> T {
        action(&mut self.machine.lessor().lock().unwrap())
    }

    fn apply_conf_change(&mut self, change: &ConfChange) {
        self.driver.apply_conf_change(change).unwrap();
    }

    /// Ticks the raft clock, and retries unanswered reads.
    pub fn tick(&mut self, now: Duration) {
        let applied = self.machine.published().applied.index;
        let (due, later): (Vec<ExpiredLease>, _) = std::mem::take(&mut self.expired_leases)
            .into_iter()
            .partition(|expired| expired.committed <= applied);
        self.expired_leases = later;
        for expired in due {
            if self.with_leases(|leases| leases.has_ended(expired.lease)) {
                // A proposal that raft rejects is dropped.
                let proposed = vec![expired.request];
                let _ = self.driver.propose_as_leader(expired.term, proposed);
            }
        }

        let age = self
            .appends
            .front()
            .map(|(_, since)| now.saturating_sub(*since))
            .unwrap_or_default()
            .as_nanos()
            / TICK.as_nanos();
        self.driver.tick(usize::try_from(age).unwrap());

        for (ctx, round) in &mut self.rounds {
            if now.saturating_sub(round.sent_at) >= READ_RETRY {
                round.sent_at = now;
                let _ = self.driver.read_index(*ctx);
            }
        }
    }
}

fn disk_failure(error: wal::Error) -> DeathCause {
    DeathCause::Disk(error.to_string())
}
