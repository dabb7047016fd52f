//! The [`Applier`] is the only writer of the state, and runs in the apply thread. Each batch of entries is one engine
//! write. The new state is then published, which makes it visible to reads. Watchers, callers and raft are notified.

use std::{
    sync::{
        Arc,
        atomic::Ordering,
        mpsc::{Receiver, RecvTimeoutError},
    },
    time::{Duration, Instant},
};

use anyhow::Context;
use config::Config;
use crossbeam_channel::Sender;
use datadir::{
    DataPaths,
    database::{Engines, Source},
    failure::Failure,
};
use engine::RocksEngine;
use mvcc::{CompactionHash, CompactionProgress, Engine};
use parking_lot::Mutex;
use prost::Message;
use proto::{
    entries::data_bytes,
    etcdserverpb::{AlarmType, InternalRaftRequest},
    raftpb::{ConfChange, Entry, SnapshotMetadata},
    text::Text,
};
use state::{Machine, Outcome};
use tokio::{runtime::Handle, sync::oneshot};
use tracing::{info, warn};

use super::{
    peers, prefetch,
    raft::{Applied, RaftInput},
    shared::{Shared, Snapshot, StopReason},
    sweeper::{DeletionStep, Job},
    tasks,
};

/// Approximate maximum bytes of entries in one batch.
const BATCH_BYTES: usize = 8 << 20;
/// After this many bytes of entries, raft is woken at once. It limits the committed entries that it hands out, so it
/// may have more waiting.
const BACKLOG_BYTES: usize = 256 << 10;
/// Maximum bytes of applied entries between two flushes. That bounds the replay after a restart. The engine also
/// flushes by itself when its memtables are full.
pub(crate) const FLUSH_AT_LOG_BYTES: usize = 32 << 20;

/// A small store is flushed earlier: when the unflushed entries reach the store's size divided by this number.
/// Memtables take about 2.5 times the size of their entries, so they stay below a sixth of the store's size.
const EARLY_FLUSH_DIVISOR: usize = 16;
/// Lower bounds for such early flushes, so that the engine can keep up with merging the files.
const MIN_FLUSH_LOG_BYTES: usize = 4 << 20;
const MIN_FLUSH_INTERVAL: Duration = Duration::from_millis(150);

/// After this time without input, the batches that the engine has queued in memory are written to RocksDB.
const IDLE_TIMEOUT: Duration = Duration::from_millis(250);

/// A message to the apply thread.
pub(crate) enum ApplyInput {
    /// Committed entries, in order.
    Entries(Vec<Entry>),
    /// Replace the state with a received snapshot.
    Install(SnapshotMetadata),
    /// Rows that a compaction deletes.
    DeletionStep(Box<DeletionStep>),
    /// The engine was defragmented. The sender is notified when the database size is updated.
    Defragmented(oneshot::Sender<()>),
    /// Make the engine durable. The sender is notified then.
    Flush(oneshot::Sender<()>),
    /// Stop the thread.
    Stop,
}

/// Applies entries to the state. The apply thread locks it for each input, and the raft thread for a short batch.
pub(crate) struct Applier {
    pub machine: Machine<RocksEngine>,
    pub shared: Arc<Shared>,
    /// Builds engines from snapshots.
    pub engines: Engines,
    /// The engine is flushed when `unflushed_bytes` reaches this value.
    pub flush_at_bytes: usize,
    /// Runs the work that must not hold up this thread.
    pub runtime: Handle,
    /// Entry bytes since the last flush.
    pub unflushed_bytes: usize,
    /// When the last flush was requested.
    pub flush_requested_at: Instant,
    /// Passes compactions to the sweeper thread, which finds the rows to delete.
    pub to_sweeper: Sender<Job>,
    /// The hash for the sweeper's next job.
    pub compaction_hash: Option<CompactionHash<Snapshot>>,
    /// When the sweeper's current job began. `None` while the sweeper is idle. Dropping it cancels the job.
    pub compaction_began: Option<Arc<Instant>>,
    /// Whether the published state reads from RocksDB alone, without batches from the engine's queue.
    pub is_engine_queue_empty: bool,
    /// Set before each piece of work and cleared after its success, so it stays set after an error or a panic. Neither
    /// thread may then use the state.
    pub is_poisoned: bool,
}

/// Runs the apply thread until it is stopped, or a fatal error occurs.
pub(crate) fn run(applier: &Mutex<Applier>, inputs: &Receiver<ApplyInput>) {
    if let Err(error) = apply_inputs(applier, inputs) {
        let failure = StopReason::Fatal(Failure::from(&error));
        applier.lock().shared.stop_node(failure);
    }
}

fn apply_inputs(applier: &Mutex<Applier>, inputs: &Receiver<ApplyInput>) -> anyhow::Result<()> {
    // An input that was received while the previous batch was gathered, but is no part of that batch.
    let mut deferred_input = None;
    applier.lock().begin_sweep();
    loop {
        let input = deferred_input
            .take()
            .map_or_else(|| inputs.recv_timeout(IDLE_TIMEOUT), Ok);
        let mut applier = applier.lock();
        // Set the flag until this input has succeeded. If it is already set, the raft thread, which applies small
        // batches itself in a cluster of one, has failed on one.
        if std::mem::replace(&mut applier.is_poisoned, true) {
            return Ok(());
        }
        match input {
            Ok(ApplyInput::Entries(mut entries)) => {
                deferred_input = gather_batch(&mut entries, inputs);
                applier.apply(&entries)?;
            }
            Ok(ApplyInput::Install(snapshot)) => applier.install(&snapshot)?,
            Ok(ApplyInput::DeletionStep(step)) => applier.apply_sweep(*step)?,
            Ok(ApplyInput::Defragmented(done)) => applier.finish_defragmentation(done)?,
            Ok(ApplyInput::Flush(done)) => {
                applier.flush_and_wait()?;
                let _ = done.send(());
            }
            Ok(ApplyInput::Stop) | Err(RecvTimeoutError::Disconnected) => return Ok(()),
            Err(RecvTimeoutError::Timeout) if applier.is_engine_queue_empty => {}
            Err(RecvTimeoutError::Timeout) => applier.drain()?,
        }
        applier.begin_sweep();
        applier.is_poisoned = false;
    }
}

/// Adds queued entries to a batch, up to a limit. Returns the next input if it is of another kind.
fn gather_batch(entries: &mut Vec<Entry>, inputs: &Receiver<ApplyInput>) -> Option<ApplyInput> {
    let mut bytes = data_bytes(entries);
    while bytes < BATCH_BYTES {
        match inputs.try_recv().ok()? {
            ApplyInput::Entries(more) => {
                bytes += data_bytes(&more);
                entries.extend(more);
            }
            other => return Some(other),
        }
    }
    None
}

impl Applier {
    pub fn new(
        config: &Config,
        shared: &Arc<Shared>,
        machine: Machine<RocksEngine>,
        to_sweeper: Sender<Job>,
    ) -> Self {
        Self {
            machine,
            shared: Arc::clone(shared),
            engines: DataPaths::of(config).engines(),
            flush_at_bytes: FLUSH_AT_LOG_BYTES.min(datadir::segment_bytes(config) as usize / 2),
            runtime: Handle::current(),
            unflushed_bytes: 0,
            flush_requested_at: Instant::now(),
            to_sweeper,
            compaction_hash: None,
            compaction_began: None,
            is_engine_queue_empty: true,
            is_poisoned: false,
        }
    }

    /// Applies entries if they follow the last applied one and all are quick to apply. Returns whether it took them.
    pub fn apply_if_short(&mut self, entries: &[Entry]) -> bool {
        let next_index = self.shared.applied.load(Ordering::Acquire) + 1;
        if self.is_poisoned
            || entries.first().and_then(|entry| entry.index) != Some(next_index)
            || !entries.iter().all(state::is_short)
        {
            return false;
        }
        // Set in advance, so that the flag stays set if applying panics.
        self.is_poisoned = true;
        match self.apply(entries) {
            Ok(()) => self.is_poisoned = false,
            Err(error) => self.shared.fail_node(error),
        }
        true
    }

    fn apply(&mut self, entries: &[Entry]) -> Result<(), state::Fatal> {
        let raft_may_have_more = data_bytes(entries) >= BACKLOG_BYTES;
        let mut rest = self.apply_batch(entries, raft_may_have_more)?;
        while !rest.is_empty() {
            rest = self.apply_batch(rest, raft_may_have_more)?;
        }
        Ok(())
    }

    /// Applies as many entries as fit in one batch, and returns the rest.
    fn apply_batch<'a>(
        &mut self,
        entries: &'a [Entry],
        raft_may_have_more: bool,
    ) -> Result<&'a [Entry], state::Fatal> {
        let shared = Arc::clone(&self.shared);
        let response_limit = |id| shared.response_limit(id);
        let began = Instant::now();
        let previous_cluster_version = self.machine.published().cluster_version;
        let write_time_before = self.machine.engine().write_time();
        let outcome = self.machine.apply(entries, shared.now(), &response_limit)?;

        let rest = outcome.rest_of(entries);
        let entries = &entries[..entries.len() - rest.len()];
        let took = began.elapsed();
        let slow_threshold = shared.settings.slow.apply;
        shared
            .counters
            .record_commit(self.write_time_since(write_time_before));
        shared
            .counters
            .record_batch(&outcome.counts, took, took > slow_threshold);
        if took > slow_threshold {
            log_slow_apply(entries, took, slow_threshold);
        }

        self.unflushed_bytes += data_bytes(entries);
        self.is_engine_queue_empty = false;

        if !outcome.conf_changes.is_empty() {
            // Once a removal is acknowledged, the caller may destroy the removed member. So the commit must survive a
            // power cut. Raft writes its commit index without a sync, and a member that restarted without it would wait
            // for the removed member's vote.
            self.flush_and_wait()?;
        }
        if outcome.published.cluster_version < previous_cluster_version {
            // An older server may start on this data, and could not apply the entry that set the higher version. The
            // flush ensures that it never has to replay that entry.
            info!("cluster version downgrade detected, flushing the state");
            self.flush_and_wait()?;
        }

        failpoint::BEFORE_WRITEBACK_BUF.hit();
        self.publish(outcome, raft_may_have_more)?;
        failpoint::AFTER_WRITEBACK_BUF.hit();
        prefetch::start_announced(&shared, &self.runtime, entries);
        self.flush_if_due()?;
        Ok(rest)
    }

    /// The time spent in engine writes since the total was `before`. Only this thread writes to the engine.
    fn write_time_since(&self, before: Duration) -> Duration {
        self.machine.engine().write_time().saturating_sub(before)
    }

    /// Makes a batch visible to reads, and notifies watchers, callers and raft.
    fn publish(
        &mut self,
        outcome: Outcome<Snapshot>,
        raft_may_have_more: bool,
    ) -> Result<(), state::Fatal> {
        let shared = &self.shared;
        let applied = outcome.published.applied;
        shared.publish(Arc::clone(&outcome.published));
        // The limiter may begin to count the bytes under a prefix at any time. Recording the growth after publishing
        // the state ensures that the count sees this batch, either in the state or as growth.
        if let Some(limiter) = shared.limiter() {
            let (usage, changes) = (limiter.storage_usage(), &outcome.changes);
            usage.record(changes.growth());
            if !changes.are_listed() {
                usage.reset_if(|prefix| changes.may_have_unlisted_under(prefix));
            }
        }
        shared
            .watches
            .publish(&outcome.changes, &outcome.published.view)?;

        if outcome.term_began {
            // Check leadership under the lessor's lock. If leadership is lost now, the raft thread takes the lock
            // afterwards and demotes the lessor.
            let mut lessor = shared.lock_lessor();
            if shared.is_leader() && applied.term == shared.raft.term.load(Ordering::Acquire) {
                // All entries of earlier terms are applied. From now on leases expire by this member's clock.
                lessor.promote(shared.now(), shared.lease_extension());
            }
        }

        shared.send_replies(outcome.replies);
        shared.set_applied(applied.index);
        for change in &outcome.conf_changes {
            if let Some(member) = &change.member {
                peers::apply_member_change(shared, member);
            }
        }

        // Wake raft only if it needs the applied index: after a membership change, at the start of a term, or to hand
        // out more committed entries.
        let is_urgent =
            !outcome.conf_changes.is_empty() || outcome.term_began || raft_may_have_more;
        let changes = outcome
            .conf_changes
            .into_iter()
            .filter_map(|conf_change| conf_change.change);
        self.report_applied(applied.index, changes.collect(), is_urgent);

        if !outcome.over_quota_request_ids.is_empty() {
            warn!("the store is beyond its quota; raising the NOSPACE alarm");
            let raise = tasks::raise_no_space(Arc::clone(shared), outcome.over_quota_request_ids);
            self.runtime.spawn(raise);
        }
        if outcome.compaction_hash.is_some() {
            self.compaction_hash = outcome.compaction_hash;
        }
        if outcome.removed_self {
            self.runtime.spawn(tasks::stop_removed(Arc::clone(shared)));
        }
        Ok(())
    }

    /// Reports the applied index to raft. Only an urgent report wakes the raft thread.
    fn report_applied(&self, index: u64, changes: Vec<ConfChange>, is_urgent: bool) {
        if self.shared.site.is_standby {
            return;
        }
        self.shared.inbox.push_applied(Applied { index, changes });
        if is_urgent {
            // Fails only during shutdown.
            let _ = self.shared.to_raft.send(RaftInput::Inbox);
        }
    }

    /// Passes the scheduled compactions to the sweeper thread, unless it still runs a job.
    fn begin_sweep(&mut self) {
        if self.compaction_began.is_none()
            && let Some(sweep) = self.machine.begin_sweep()
        {
            let began = self.compaction_began.insert(Arc::new(Instant::now()));
            // Sending fails only if the sweeper has exited on an error, and then the node is already stopping.
            let _ = self.to_sweeper.send(Job {
                hash: self.compaction_hash.take(),
                sweep,
                began: Arc::downgrade(began),
            });
        }
    }

    /// Deletes the rows that the sweeper has found for one step of a compaction.
    fn apply_sweep(&mut self, deletion: DeletionStep) -> Result<(), state::Fatal> {
        let Some(compaction_began) = deletion.job_began.upgrade() else {
            // A snapshot has replaced the state since the job began.
            return Ok(());
        };

        let step_began = Instant::now();
        let write_time_before = self.machine.engine().write_time();
        let progress = self.machine.apply_sweep(deletion.step)?;
        let write_time = self.write_time_since(write_time_before);
        if !write_time.is_zero() {
            self.shared.counters.record_commit(write_time);
        }

        let is_finished = matches!(progress, CompactionProgress::Finished(_));
        if is_finished {
            // Write the queued deletions to RocksDB, and publish a state without the rows. A defragmentation may follow
            // at once, and cannot drop rows that the published state still holds.
            self.drain()?;
            self.merge_deleted_keys()?;
        } else {
            self.is_engine_queue_empty = false;
            self.shared.publish(self.machine.published());
        }

        let compaction_time = is_finished.then(|| compaction_began.elapsed());
        let counters = &self.shared.counters;
        counters.record_compaction_step(step_began.elapsed(), compaction_time);
        let rows = self.machine.compacted_rows();
        counters.compacted_rows.store(rows, Ordering::Relaxed);
        let _ = deletion.done.send(());

        if let CompactionProgress::Finished(revision) = progress {
            self.compaction_began = None;
            info!(
                "compact-revision" = revision,
                "finished scheduled compaction"
            );
            self.shared.compacted.send_replace(revision);
        }
        Ok(())
    }

    /// From a compaction on, etcd's reads no longer step over the keys that were deleted before it. So neither should
    /// Cairn's.
    fn merge_deleted_keys(&self) -> Result<(), state::Fatal> {
        let published = self.machine.published();
        // On a nearly full disk, the merge could be the write that fails.
        if !published.alarms.is_raised(AlarmType::Nospace) {
            let live_keys = published.view.key_count();
            self.machine
                .engine()
                .merge_deleted_keys_if_many(live_keys)?;
        }
        Ok(())
    }

    /// Writes the engine's queued batches to RocksDB and publishes the same state again. That frees the batches, and
    /// reads no longer search them.
    fn drain(&mut self) -> Result<(), state::Fatal> {
        self.is_engine_queue_empty = self.machine.engine().try_drain()?;
        self.machine.renew_snapshot()?;
        self.shared.publish(self.machine.published());
        Ok(())
    }

    fn flush_if_due(&mut self) -> Result<(), state::Fatal> {
        if self.unflushed_bytes >= self.flush_at_bytes || self.is_early_flush_due() {
            self.flush_requested_at = Instant::now();
            self.unflushed_bytes = 0;
            // The flush continues in the background, so its duration is unknown and not recorded.
            let wait = false;
            self.machine.engine().flush_all(wait)?;
        }
        Ok(())
    }

    /// Whether the memtables have grown large relative to the store. A small store can be flushed often, because
    /// RocksDB merges new files into it cheaply.
    fn is_early_flush_due(&self) -> bool {
        let store_bytes = || self.machine.published().view.size_in_use() as usize;
        self.unflushed_bytes >= MIN_FLUSH_LOG_BYTES
            && self.unflushed_bytes >= store_bytes() / EARLY_FLUSH_DIVISOR
            && self.flush_requested_at.elapsed() >= MIN_FLUSH_INTERVAL
    }

    /// Flushes the engine, and waits until the state is durable.
    fn flush_and_wait(&self) -> Result<(), state::Fatal> {
        let began = Instant::now();
        let wait = true;
        self.machine.engine().flush_all(wait)?;
        self.shared.counters.record_flush(began.elapsed());
        Ok(())
    }

    /// Installs a snapshot. The WAL already records that it replaces all earlier entries. A crash leaves the old engine
    /// current, and the next start repeats the installation.
    fn install(&mut self, snapshot: &SnapshotMetadata) -> anyhow::Result<()> {
        let index = snapshot.index.unwrap_or_default();
        let current_state = self.machine.published();
        if index <= current_state.applied.index {
            return Ok(());
        }

        let shared = Arc::clone(&self.shared);
        let began = Instant::now();
        info!(index, "applying snapshot");
        let installing_gauge = &shared.counters.snapshots.installing;
        installing_gauge.store(1, Ordering::Relaxed);

        let file = shared.snapshots.received_path(index);
        failpoint::APPLY_BEFORE_OPEN_SNAPSHOT.hit();
        let engine = Source::open(&file).and_then(|source| {
            source.check_index(index)?;
            self.engines.import(&source)
        });
        failpoint::APPLY_AFTER_OPEN_SNAPSHOT.hit();
        let engine = engine.context("the store failed")?;
        let engine = Arc::new(engine);

        let replaced = self.machine.replace(Arc::clone(&engine), shared.now())?;
        let published = replaced.published;
        let revision = published.view.revision();
        installing_gauge.store(0, Ordering::Relaxed);
        info!(index, revision, took = ?began.elapsed(), "applied snapshot");

        self.unflushed_bytes = 0;
        // A running compaction belongs to the replaced state, so abandon it.
        self.compaction_began = None;
        engine.wait_for_space(!shared.site.is_standby);
        shared.engine.store(engine);
        shared.publish(Arc::clone(&published));
        shared.watches.resync_after_snapshot(revision);
        if let Some(limiter) = shared.limiter() {
            limiter.storage_usage().reset();
        }
        shared.set_applied(index);

        for change in &replaced.members {
            peers::apply_member_change(&shared, change);
        }
        let is_urgent = true;
        self.report_applied(index, Vec::new(), is_urgent);

        let compact_revision = published.view.compact_revision();
        // Callers may wait for a physical compaction that the snapshot already contains.
        if !self.machine.compaction_pending() {
            shared.compacted.send_replace(compact_revision);
        }
        if replaced.removed_self {
            self.runtime.spawn(tasks::stop_removed(Arc::clone(&shared)));
        }

        if let Err(error) = shared.snapshots.delete_received(index) {
            warn!(%error, "could not remove snapshots that were installed");
        }
        Ok(())
    }

    fn finish_defragmentation(&mut self, done: oneshot::Sender<()>) -> Result<(), state::Fatal> {
        self.machine.record_defragmentation()?;
        self.shared.publish(self.machine.published());
        let _ = done.send(());
        Ok(())
    }
}

/// Logs etcd's warning for a slow apply. It names the largest entry of the batch, which is the most likely cause.
fn log_slow_apply(entries: &[Entry], took: Duration, expected: Duration) {
    let data = entries.iter().filter_map(|entry| entry.data.as_ref());
    let longest = data.max_by_key(|data| data.len()).cloned();
    let request = longest.and_then(|data| InternalRaftRequest::decode(data).ok());
    // Raft's own entries and membership changes have no request header.
    let Some(request) = request.filter(|request| request.header.is_some()) else {
        return;
    };
    // The fields are etcd's, including the empty prefix, and the request is in etcd's text format.
    warn!(
        ?took,
        "expected-duration" = ?expected,
        prefix = "",
        request = %Text(&request),
        entries = entries.len(),
        "apply request took too long"
    );
}
