//! One running member, and the pending work of its threads. Each method is one step of one of the server's threads. A
//! crash may happen between any two steps, and within most.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    path::Path,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use consensus::{
    Append, Boot, Config, Driver, FetchRequest, Output, ReadReady, Role, health::Monitor,
};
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

use crate::disk::{Buckets, Disk, WAL_DIR, engine_with, wal_options};

/// The number of log entries that a truncation keeps, so that a slightly lagging member needs no snapshot.
const CATCH_UP_ENTRIES: u64 = 10;
/// The byte limit of raft's entry cache, of one message, and of one batch of committed entries.
const CACHE_BYTES: usize = 1 << 10;
/// The maximum number of unacknowledged messages to a follower.
const MAX_INFLIGHT: usize = 16;
/// The raft tick interval, as in etcd.
pub(crate) const TICK: Duration = Duration::from_millis(100);
/// A new leader extends all leases by this time, as the server does with its election timeout.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);
/// A proposal is dropped if raft does not accept it within this time.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(3);
/// A read without a response is retried after this time.
const READ_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The event buffer of a stream, in bytes. It is small, so that watchers often fall back to reading history.
const MAX_STREAM_BYTES: usize = 600;
/// If a batch has more changes than this, watchers read its events from the history instead of receiving them directly.
const MAX_BATCH_CHANGES: usize = 4;
/// Larger responses are fragmented for watchers that accept fragments.
const FRAGMENT_BYTES: usize = 200;
/// A longer gap between two lease scans means that the process was paused. Leases are then extended by the pause.
const PAUSE_THRESHOLD: Duration = Duration::from_secs(2);
/// The interval between lease scans.
pub(crate) const LEASE_SCAN_INTERVAL: Duration = Duration::from_millis(500);
/// The states of all members are compared at each applied index that is a multiple of this number.
pub(crate) const STATE_COMPARISON_INTERVAL: u64 = 32;

/// This bit is set in the ID of a request that revokes an expired lease, to distinguish it from a client's revocation.
pub(crate) const EXPIRY_FLAG: u64 = 1 << 63;

/// Why a member dies.
#[derive(Debug)]
pub(crate) enum DeathCause {
    /// It has passed as many crash points as an injected fault allowed.
    CrashCountdown,
    /// Its log could not be written.
    Disk(String),
}

/// The caller that waits for the result of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Waiter {
    /// A client's operation, by its index in the recorded history.
    Client(usize),
    /// The member itself, which publishes its attributes.
    PublishAttributes,
    /// The simulated administrator, which changes the membership.
    Admin,
}

/// A caller that waits until the leader is confirmed and all committed entries are applied.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Reader {
    /// A client's operation, by its index in the recorded history.
    Client(usize),
    /// A lease renewal. `started_at` is a time on the member's clock.
    LeaseRenewal { lease: i64, started_at: Duration },
}

/// A lease that has expired by this leader's clock.
struct ExpiredLease {
    lease: i64,
    /// The term in which the leader found it expired.
    term: u64,
    /// The commit index at that time. The revocation waits until it is applied, because an entry up to it may have
    /// granted a new lease with the same ID.
    commit_index: u64,
    /// The encoded request that revokes the lease.
    request: Bytes,
}

/// A proposal that raft has not accepted yet.
struct QueuedProposal {
    request_id: u64,
    data: Bytes,
    deadline: Duration,
}

/// A received snapshot whose sender still waits for the result.
pub(crate) struct PendingSnapshot {
    pub sender: u64,
    /// The number of the log write that contains the snapshot, once raft has requested that write.
    append_number: Option<u64>,
}

/// The reply to the member that sent a snapshot.
pub(crate) enum SnapshotReply {
    Accepted { sender: u64 },
    Rejected { sender: u64 },
}

/// Linearizable reads that wait for the response to the same ReadIndex request.
struct ReadRound {
    sent_at: Duration,
    readers: Vec<Reader>,
}

/// Work for the apply thread.
pub(crate) enum ToApply {
    Entries(Vec<Entry>),
    InstallSnapshot(SnapshotMetadata),
}

/// The result of applying a batch.
#[derive(Default)]
pub(crate) struct Applied {
    pub entries: Vec<Entry>,
    pub events: Vec<RevisionEvents>,
    pub replies: Vec<(Waiter, Result<Reply, Error>)>,
    pub members: Vec<MemberChange>,
    /// The hash of the keys and values, if the batch contained a compaction.
    pub hash: Option<KeyValueHash>,
    pub removed_self: bool,
}

/// What a step of a member asks the simulated world to do.
#[derive(Default)]
pub(crate) struct NodeOutput {
    pub messages: Vec<Message>,
    pub snapshot_replies: Vec<SnapshotReply>,
    /// Reads that can be answered.
    pub reads: Vec<Reader>,
}

/// A running member.
pub(crate) struct Node {
    pub id: u64,
    /// Identifies the process of the member from one start to its crash. It is unique across all members.
    pub incarnation: u64,
    pub disk: Disk,
    pub driver: Driver,
    pub monitor: Monitor,
    /// The peers that were asked for their health, and have not answered yet.
    pub asked_peers: BTreeSet<u64>,
    pub machine: Machine<MemEngine>,
    pub watch_hub: Hub,
    pub wal: Wal<MemVfs>,
    /// Log writes that wait for the disk.
    pub appends: VecDeque<Append>,
    /// The last entry up to which the log is durable.
    pub synced_index: u64,
    /// Raft's requests to read entries from the log that it has evicted from its cache.
    pub fetches: VecDeque<FetchRequest>,
    pub to_apply: VecDeque<ToApply>,
    /// Applied entries and their events, kept for the invariant checks in case the member crashes within the batch. The
    /// entries may then survive in its engine, and other members may receive them only within a snapshot.
    pub unchecked_batch: Option<(Vec<Entry>, Vec<RevisionEvents>)>,
    /// Snapshots that this member sends, by their index.
    pub outgoing_snapshots: BTreeMap<u64, Arc<Buckets>>,
    /// Column families that the current defragmentation has yet to rewrite.
    pub families_to_defragment: VecDeque<Family>,
    pub installed_snapshots: usize,
    /// Whether the member serves clients, which it does once it has published its attributes.
    pub serving: bool,
    /// Whether disk errors are expected.
    pub disk_may_fail: bool,
    /// Whether the disk only pretends to sync. A test sets this to prove that the invariant checks notice lost writes.
    pub skips_sync: bool,
    /// The number of crash points that the member passes before it crashes; `None` if no crash is planned.
    pub crash_countdown: Option<u32>,
    /// Pending requests, by their IDs.
    waiters: BTreeMap<u64, Waiter>,
    queued_proposals: VecDeque<QueuedProposal>,
    /// Leases that have expired by this member's clock. Their revocations are proposed a while later.
    expired_leases: Vec<ExpiredLease>,
    /// Linearizable reads that wait for the next ReadIndex round.
    queued_readers: Vec<Reader>,
    /// ReadIndex rounds without a response, by their context ID.
    read_rounds: BTreeMap<u64, ReadRound>,
    /// Reads that have their read index, and wait until it is applied.
    confirmed_reads: Vec<(ReadReady, Vec<Reader>)>,
    pub pending_snapshot: Option<PendingSnapshot>,
    pub is_leader: bool,
    /// Set when the member becomes leader. The world clears it, and may then inject a fault.
    pub has_unhandled_election_win: bool,
    last_lease_scan: Duration,
    last_id: u64,
}

impl Node {
    /// Recovers a member from its disk, as the server does at startup.
    ///
    /// # Errors
    /// The log is damaged.
    pub fn start(id: u64, incarnation: u64, mut disk: Disk, seed: u64) -> Result<Self, wal::Error> {
        let files = Arc::clone(&disk.files);
        // Opens the log at the newest snapshot position recorded in it that is not above `max_index`.
        let open_wal = |max_index| {
            Wal::open(
                Arc::clone(&files),
                Path::new(WAL_DIR),
                max_index,
                wal_options(),
            )
        };
        let (mut wal, mut recovered) = open_wal(u64::MAX)?;
        let engine_index = state::persisted(&*disk.engine)
            .unwrap()
            .map_or(0, |state| state.applied.index);
        let snapshot_index = recovered.start.mark.index;
        // A crash between saving a received snapshot and installing it leaves the engine behind the log's start.
        if snapshot_index > engine_index {
            match disk.received_snapshots.get(&snapshot_index) {
                Some(state) => disk.engine = engine_with(state),
                None => {
                    drop(wal);
                    // The snapshot's database is not on the disk, so replay the log from an older mark.
                    (wal, recovered) = open_wal(engine_index)?;
                }
            }
        }

        let options = Options {
            member_id: id,
            // A negative quota means no quota.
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
        // Raft also needs the term of the entry before the first, to match appends against it.
        let first_index_with_term = first_index.saturating_sub(1).max(1);
        let terms = consensus::term_runs(first_index_with_term, last_index, |index| {
            reader.term(index)
        });
        let last_term = reader.term(last_index).unwrap_or_default();
        let mut hard_state = recovered.hard_state;
        if hard_state.term() < last_term {
            // A power cut kept the entries of a write but lost its hard state. Like the server, take the term from the
            // last entry, with no vote.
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
            // These limits are small, so that even a short simulation evicts entries and splits batches.
            cache_bytes: CACHE_BYTES,
            max_size_per_msg: CACHE_BYTES as u64,
            max_committed_bytes_per_output: CACHE_BYTES as u64,
            max_inflight: MAX_INFLIGHT,
            ..Config::new(id)
        };

        let hub = small_hub(machine.published().view.revision());
        let driver = Driver::new(config, boot).unwrap();
        let may_drain = true;
        Ok(Self {
            id,
            incarnation,
            monitor: Monitor::new(&driver, TICK, may_drain),
            asked_peers: BTreeSet::new(),
            driver,
            machine,
            watch_hub: hub,
            synced_index: wal.last_index(),
            wal,
            disk,
            appends: VecDeque::new(),
            fetches: VecDeque::new(),
            to_apply: VecDeque::new(),
            unchecked_batch: None,
            outgoing_snapshots: BTreeMap::new(),
            families_to_defragment: VecDeque::new(),
            installed_snapshots: 0,
            serving: false,
            disk_may_fail: false,
            skips_sync: false,
            crash_countdown: None,
            waiters: BTreeMap::new(),
            queued_proposals: VecDeque::new(),
            expired_leases: Vec::new(),
            queued_readers: Vec::new(),
            read_rounds: BTreeMap::new(),
            confirmed_reads: Vec::new(),
            pending_snapshot: None,
            is_leader: false,
            has_unhandled_election_win: false,
            last_lease_scan: Duration::ZERO,
            // The incarnation in the upper half makes request IDs unique across members and restarts.
            last_id: incarnation << 32,
        })
    }

    /// Cancels all pending crashes.
    pub fn cancel_crashes(&mut self) {
        self.crash_countdown = None;
        self.disk_may_fail = false;
        // `u64::MAX` lifts the limits on successful file system calls and on free space.
        self.disk.files.fail_after(u64::MAX);
        self.disk.files.set_free_bytes(u64::MAX);
    }

    /// Marks a place where the member may crash. Advances the crash countdown, and fails once it has run out.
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
        self.last_id += 1;
        self.last_id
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
        self.queued_proposals.push_back(QueuedProposal {
            request_id: id,
            data,
            deadline: now + PROPOSAL_TIMEOUT,
        });
    }

    /// Proposes this member's name and client URLs. The member serves clients once that entry is applied.
    pub fn publish_attributes(&mut self, now: Duration) {
        let is_publishing = self
            .waiters
            .values()
            .any(|waiter| *waiter == Waiter::PublishAttributes);
        if self.serving || is_publishing {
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
        self.propose(request, Waiter::PublishAttributes, now);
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

    /// Proposes the membership change that `change` builds from a request ID. A rejected change is not retried, because
    /// the members may have changed since its validation, and a retry could then remove the last voter.
    pub fn propose_member_change(&mut self, change: impl FnOnce(u64) -> ConfChange) {
        let id = self.next_id();
        self.waiters.insert(id, Waiter::Admin);
        let _ = self.driver.propose_conf_change(&change(id));
    }

    /// Queues a linearizable read.
    pub fn queue_read(&mut self, reader: Reader) {
        self.queued_readers.push(reader);
    }

    /// Renews a lease after a quorum has confirmed this leader, unless the renewal began more than an election timeout
    /// ago. Returns whether the lease was renewed.
    pub fn renew_lease(&self, lease: i64, started_at: Duration, now: Duration) -> bool {
        now.saturating_sub(started_at) <= ELECTION_TIMEOUT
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
        self.monitor.observe(&self.driver, now);
        // If raft has requested no log write for a received snapshot, it has ignored the snapshot. The transfer itself
        // succeeded, so the sender still gets a positive reply.
        if let Some(PendingSnapshot { sender, .. }) = self
            .pending_snapshot
            .take_if(|pending| pending.append_number.is_none())
        {
            outputs
                .snapshot_replies
                .push(SnapshotReply::Accepted { sender });
        }
        outputs.reads = self.take_due_reads();
        Ok(outputs)
    }

    /// Drops proposals that have timed out, and passes the other proposals and all queued reads to raft.
    fn submit_queued(&mut self, now: Duration) {
        let waiters = &mut self.waiters;
        self.queued_proposals.retain(|proposal| {
            let is_pending = proposal.deadline > now;
            if !is_pending {
                waiters.remove(&proposal.request_id);
            }
            is_pending
        });

        if !self.queued_proposals.is_empty() {
            let entries = self
                .queued_proposals
                .iter()
                .map(|proposal| proposal.data.clone());
            // If raft rejects the proposals, they stay queued for the next round.
            if self.driver.propose(entries.collect()).is_ok() {
                self.queued_proposals.clear();
            }
        }

        if !self.queued_readers.is_empty() {
            let readers = std::mem::take(&mut self.queued_readers);
            let ctx = self.next_id();
            // A leader that is the only voter needs no ReadIndex round.
            if self.driver.reads_alone() {
                let index = self.driver.commit();
                self.confirmed_reads
                    .push((ReadReady { ctx, index }, readers));
                return;
            }
            // If this request fails or is lost, `tick` retries it.
            let _ = self.driver.read_index(ctx);
            self.read_rounds.insert(
                ctx,
                ReadRound {
                    sent_at: now,
                    readers,
                },
            );
        }
    }

    /// Distributes one output of raft to the queues of the member's other threads.
    fn handle_output(&mut self, output: Output, now: Duration, outputs: &mut NodeOutput) {
        if let Some(soft) = output.soft {
            // The role or the leader has changed. A former leader must stop expiring leases.
            if self.is_leader {
                self.with_leases(Lessor::demote);
            }
            self.has_unhandled_election_win |= !self.is_leader && soft.role == Role::Leader;
            self.is_leader = soft.role == Role::Leader;
        }

        for data in output.returned.into_iter().flat_map(|entry| entry.data) {
            let header = InternalRaftRequest::decode(data.clone()).unwrap().header;
            let request_id = header.unwrap().id;
            if self.waiters.contains_key(&request_id) {
                self.queued_proposals.push_back(QueuedProposal {
                    request_id,
                    data,
                    deadline: now + PROPOSAL_TIMEOUT,
                });
            }
        }
        outputs.messages.extend(output.send);
        if let Some(append) = output.append {
            if append.snapshot.is_some()
                && let Some(pending) = &mut self.pending_snapshot
            {
                pending.append_number = Some(append.number);
            }
            self.appends.push_back(append);
        }

        if let Some(snapshot) = output.install {
            self.to_apply.push_back(ToApply::InstallSnapshot(snapshot));
        }
        if !output.apply.is_empty() {
            self.to_apply.push_back(ToApply::Entries(output.apply));
        }

        for read in output.reads {
            self.monitor.record_read(read, now);
            if let Some(round) = self.read_rounds.remove(&read.ctx) {
                self.confirmed_reads.push((read, round.readers));
            }
        }
        self.fetches.extend(output.fetch);
        for peer in output.needs_snapshot {
            self.offer_snapshot(peer);
        }
    }

    /// Removes and returns the reads whose read index is applied, and which can therefore be served.
    fn take_due_reads(&mut self) -> Vec<Reader> {
        let applied = self.machine.published().applied.index;
        let due = self
            .confirmed_reads
            .extract_if(.., |(read, _)| read.index <= applied);
        due.flat_map(|(_, readers)| readers).collect()
    }

    /// Passes a message from a peer to raft. `database` is the state that accompanies a snapshot message.
    pub fn receive_message(
        &mut self,
        message: Message,
        database: Option<Arc<Buckets>>,
        outputs: &mut NodeOutput,
    ) {
        let sender = message.from();
        let admitted = state::validate::admit_message(&message);
        assert!(admitted.is_ok(), "{admitted:?}");
        let is_snapshot = database.is_some();
        if let Some(database) = database {
            let metadata = message.snapshot.as_ref().unwrap().metadata.as_ref();
            self.disk
                .received_snapshots
                .insert(metadata.unwrap().index(), database);
        }
        match self.driver.step(message) {
            Ok(()) if is_snapshot => {
                // This snapshot supersedes an earlier one whose sender has no response yet.
                let pending = PendingSnapshot {
                    sender,
                    append_number: None,
                };
                if let Some(superseded) = self.pending_snapshot.replace(pending) {
                    outputs.snapshot_replies.push(SnapshotReply::Rejected {
                        sender: superseded.sender,
                    });
                }
            }
            Ok(()) => {}
            Err(error) => {
                assert!(!error.is_fatal(), "member {}: {error}", self.id);
                if is_snapshot {
                    outputs
                        .snapshot_replies
                        .push(SnapshotReply::Rejected { sender });
                }
            }
        }
    }

    /// One iteration of the log thread: performs up to `max_batch` pending writes with one sync.
    pub fn write_log(&mut self, max_batch: usize) -> Result<NodeOutput, DeathCause> {
        let count = self.appends.len().min(max_batch);
        let appends: Vec<Append> = self.appends.drain(..count).collect();
        let must_sync = appends.iter().any(|append| append.must_sync) && !self.skips_sync;

        let mut outputs = NodeOutput::default();
        let mut last_written_number = None;
        for (position, append) in appends.into_iter().enumerate() {
            self.crash_point()?;
            let is_last = position + 1 == count;
            self.write_one(&append, must_sync && is_last)
                .map_err(disk_failure)?;
            outputs.messages.extend(append.then_send);
            last_written_number = Some(append.number);
        }

        if let Some(number) = last_written_number {
            self.driver.report_persisted(number);
        }
        self.crash_point()?;
        // Reply to a snapshot's sender only after the last crash point. If the member crashes above, `pending_snapshot`
        // must still name the sender, so that the world can report the failure to it.
        let is_written = |pending: &mut PendingSnapshot| {
            pending.append_number.is_some() && pending.append_number <= last_written_number
        };
        if let Some(PendingSnapshot { sender, .. }) = self.pending_snapshot.take_if(is_written) {
            outputs
                .snapshot_replies
                .push(SnapshotReply::Accepted { sender });
        }
        Ok(outputs)
    }

    /// Writes one snapshot mark or list of entries to the log, and keeps `synced_index` accurate.
    fn write_one(&mut self, append: &Append, sync: bool) -> Result<(), wal::Error> {
        let hard_state = append.hard_state.as_ref();
        if let Some(snapshot) = &append.snapshot {
            let mark = SnapshotMark {
                index: snapshot.index(),
                term: snapshot.term(),
            };
            let members = snapshot.conf_state.clone().unwrap();
            self.wal.restart_at(mark, members, hard_state.unwrap())?;
            self.synced_index = mark.index;
        }
        // New entries may overwrite synced ones. From the first new index on, the log is no longer durable.
        let first_new_index = append
            .entries
            .first()
            .map_or(u64::MAX, |entry| entry.index());
        self.synced_index = self.synced_index.min(first_new_index.saturating_sub(1));
        // The last argument of `append` is whether to sync. The sync is a separate call without entries.
        self.wal.append(&append.entries, hard_state, false)?;
        if sync {
            self.wal.append(&[], None, true)?;
            self.synced_index = self.wal.last_index();
        }
        Ok(())
    }

    /// Reads the entries that raft has evicted from its cache and needs again.
    pub fn fetch_entries(&mut self) {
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

    /// One iteration of the apply thread: installs a snapshot, or applies up to `max_batch` queued lists of entries.
    pub fn apply(&mut self, max_batch: usize, now: Duration) -> Result<Applied, DeathCause> {
        self.crash_point()?;
        match self.to_apply.pop_front() {
            None => Ok(Applied::default()),
            Some(ToApply::InstallSnapshot(snapshot)) => {
                let members = self.install(&snapshot, now);
                Ok(Applied {
                    removed_self: self.is_removed(),
                    members,
                    ..Applied::default()
                })
            }
            Some(ToApply::Entries(mut entries)) => {
                // Merge the following lists of entries into this batch, up to the next snapshot.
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

                // End the batch at the next index at which the members' states are compared, and requeue the rest.
                let batch_length = entries
                    .iter()
                    .position(|entry| entry.index() % STATE_COMPARISON_INTERVAL == 0)
                    .map_or(entries.len(), |position| position + 1);
                let rest = entries.split_off(batch_length);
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

    /// Applies one batch to the state machine, then notifies watchers, the lessor, raft and the waiting callers.
    fn apply_entries(&mut self, entries: Vec<Entry>, now: Duration) -> Result<Applied, DeathCause> {
        let waiters = &self.waiters;
        let outcome = self
            .machine
            .apply(&entries, now, &|id| {
                waiters.contains_key(&id).then_some(usize::MAX)
            })
            .unwrap();
        assert!(outcome.rest_of(&entries).is_empty(), "no batch is large");
        let events = outcome.changes.events(&outcome.published.view).unwrap();
        self.unchecked_batch = Some((entries.clone(), events.clone()));

        self.crash_point()?;
        // A membership change is flushed before raft learns of it.
        if !outcome.conf_changes.is_empty() {
            self.disk.engine.flush_all(true).unwrap();
            self.crash_point()?;
        }
        self.unchecked_batch = None;

        let applied = outcome.published.applied;
        let revision = outcome.published.view.revision();
        let changes = &outcome.changes;
        // Give the watch hub only as much detail as its watchers need.
        match self.watch_hub.demand(changes) {
            Demand::Nothing => _ = self.watch_hub.publish(&[], revision),
            Demand::Events => {
                _ = self
                    .watch_hub
                    .publish(&changes.events_without_previous(), revision)
            }
            Demand::EventsWithPrevious => _ = self.watch_hub.publish(&events, revision),
            Demand::History => self.watch_hub.publish_in_history(changes, revision),
        }

        // A leader begins to expire leases once it has applied the first entry of its own term.
        if outcome.term_began && self.is_leader && applied.term == self.driver.status().term {
            self.with_leases(|leases| leases.promote(now, ELECTION_TIMEOUT));
        }
        let hash = outcome
            .compaction_hash
            .map(|hash| hash.compute(|_| Ok::<_, mvcc::Error>(())).unwrap());

        let mut member_changes = Vec::new();
        for change in outcome.conf_changes {
            if let Some(change) = change.change {
                self.apply_conf_change(&change);
            }
            member_changes.extend(change.member);
        }
        self.driver.report_applied(applied.index);

        let replies: Vec<_> = outcome
            .replies
            .into_iter()
            .filter_map(|(id, reply)| Some((self.waiters.remove(&id)?, reply)))
            .collect();
        if replies
            .iter()
            .any(|(waiter, _)| *waiter == Waiter::PublishAttributes)
        {
            self.serving = true;
        }
        Ok(Applied {
            entries,
            events,
            replies,
            members: member_changes,
            hash,
            removed_self: outcome.removed_self,
        })
    }

    /// Offers a snapshot of the current state to a peer that needs entries which the log no longer has.
    fn offer_snapshot(&mut self, peer: u64) {
        let published = self.machine.published();
        let mut buckets = Buckets::default();
        state::export(published.view.snapshot(), &mut buckets).unwrap();
        let snapshot = state::raft_snapshot(&published);
        if self.driver.offer_snapshot(peer, snapshot).is_ok() {
            self.outgoing_snapshots
                .insert(published.applied.index, Arc::new(buckets));
        }
    }

    /// Replaces this member's state with a received snapshot, unless it is outdated. Returns the membership changes.
    fn install(&mut self, snapshot: &SnapshotMetadata, now: Duration) -> Vec<MemberChange> {
        let index = snapshot.index();
        if index <= self.machine.published().applied.index {
            return Vec::new();
        }
        let engine = engine_with(&self.disk.received_snapshots[&index]);
        self.disk.engine = Arc::clone(&engine);
        let replaced = self.machine.replace(engine, now).unwrap();
        assert_eq!(replaced.published.applied.index, index);
        self.watch_hub
            .resync_after_snapshot(replaced.published.view.revision());
        self.driver.report_applied(index);
        self.disk
            .received_snapshots
            .retain(|snapshot_index, _| *snapshot_index >= index);
        self.installed_snapshots += 1;
        replaced.members
    }

    /// Deletes the log segments whose entries are durable in the engine, except for the last [`CATCH_UP_ENTRIES`].
    pub fn truncate_log(&mut self) -> Result<(), DeathCause> {
        let Some(persisted) = state::persisted(&*self.disk.engine).unwrap() else {
            return Ok(());
        };
        let applied = persisted.applied;
        let keep_from_index = applied
            .index
            .min(self.wal.last_index().saturating_sub(CATCH_UP_ENTRIES));
        let first_index = self.wal.first_index();
        if keep_from_index <= first_index
            || first_index > applied.index
            || !self.wal.is_releasable(keep_from_index)
        {
            return Ok(());
        }
        // Save the snapshot mark first, so that a restart has a place to begin after the old segments are gone.
        let mark = SnapshotMark {
            index: applied.index,
            term: applied.term,
        };
        self.wal
            .save_snapshot_mark(mark, persisted.conf_state)
            .map_err(disk_failure)?;
        self.crash_point()?;
        self.wal.release(keep_from_index).map_err(disk_failure)?;
        self.crash_point()?;
        self.driver.report_compacted(self.wal.first_index());
        Ok(())
    }

    /// Runs one batch of a compaction of the store's history. Returns whether a compaction was in progress.
    pub fn compact(&mut self) -> bool {
        let progress = self.machine.compaction_step().unwrap();
        progress != CompactionProgress::Idle
    }

    /// Starts a background defragmentation of the engine.
    pub fn begin_defragment(&mut self) {
        self.families_to_defragment = Family::ALL.into();
    }

    /// Rewrites the next column family. After the last one, records the finished defragmentation in the state machine.
    pub fn defragment_next_family(&mut self) {
        if let Some(family) = self.families_to_defragment.pop_front() {
            self.disk.engine.rewrite_family(family).unwrap();
            if self.families_to_defragment.is_empty() {
                self.machine.record_defragmentation().unwrap();
            }
        }
    }

    /// Finds expired leases and queues their revocations. Returns the request IDs.
    pub fn scan_leases(&mut self, now: Duration) -> Vec<u64> {
        let time_since_last_scan = now.saturating_sub(self.last_lease_scan);
        self.last_lease_scan = now;
        let expired = self.with_leases(|leases| {
            if !leases.is_primary() {
                return Vec::new();
            }
            // Clients could not renew their leases while the process was paused, so that time must not count.
            if time_since_last_scan > PAUSE_THRESHOLD {
                leases.extend_by_pause(time_since_last_scan - LEASE_SCAN_INTERVAL);
            }
            leases.take_expired(now, REVOKES_PER_SCAN)
        });

        let term = self.driver.status().term;
        let commit_index = self.driver.commit();
        let mut request_ids = Vec::new();
        for lease in expired {
            // The flag lets the invariant checks distinguish an expiry from a client's revocation.
            let request_id = self.next_id() | EXPIRY_FLAG;
            request_ids.push(request_id);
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
                commit_index,
                request: request.encode_to_vec().into(),
            });
        }
        request_ids
    }

    /// Runs a closure on the lessor.
    pub fn with_leases<T>(&self, action: impl FnOnce(&mut Lessor) -> T) -> T {
        action(&mut self.machine.lessor().lock().unwrap())
    }

    fn apply_conf_change(&mut self, change: &ConfChange) {
        self.driver.apply_conf_change(change).unwrap();
    }

    /// Proposes the revocations of expired leases, ticks the raft clock, and retries unanswered reads.
    pub fn tick(&mut self, now: Duration) {
        // A revocation waits until all entries that were committed at the time of the expiry are applied. One of them
        // may have granted a new lease with the same ID, which must not be revoked.
        let applied = self.machine.published().applied.index;
        let (due, not_due): (Vec<ExpiredLease>, _) = std::mem::take(&mut self.expired_leases)
            .into_iter()
            .partition(|expired| expired.commit_index <= applied);
        self.expired_leases = not_due;
        for expired in due {
            if self.with_leases(|leases| leases.has_ended(expired.lease)) {
                // A proposal that raft rejects is dropped.
                let _ = self
                    .driver
                    .propose_as_leader(expired.term, vec![expired.request]);
            }
        }

        self.driver.tick();
        let ctx = self.next_id();
        self.monitor.tick(&mut self.driver, ctx, now);

        for (ctx, round) in &mut self.read_rounds {
            if now.saturating_sub(round.sent_at) >= READ_RETRY_INTERVAL {
                round.sent_at = now;
                let _ = self.driver.read_index(*ctx);
            }
        }
    }
}

fn small_hub(revision: i64) -> Hub {
    let mut hub = Hub::new(revision, FRAGMENT_BYTES);
    hub.set_max_stream_bytes(MAX_STREAM_BYTES);
    hub.set_max_batch_changes(MAX_BATCH_CHANGES);
    hub
}

fn disk_failure(error: wal::Error) -> DeathCause {
    DeathCause::Disk(error.to_string())
}
