//! The only writer of the state, and the apply thread that runs it. Each batch of entries is one engine write. The new
//! state is then published, and watchers, callers and raft are notified.

use std::{
    sync::{
        Arc,
        atomic::Ordering,
        mpsc::{Receiver, RecvTimeoutError},
    },
    time::{Duration, Instant},
};

use anyhow::Context;
use crossbeam_channel::Sender;
use datadir::{
    database::{Engines, Source},
    failure::Failure,
};
use engine::RocksEngine;
use mvcc::{CompactionProgress, Engine};
use parking_lot::Mutex;
use prost::Message;
use proto::{
    entries::data_bytes,
    etcdserverpb::InternalRaftRequest,
    raftpb::{ConfChange, Entry, SnapshotMetadata},
    text::Text,
};
use state::{Machine, Outcome};
use tokio::{
    runtime::Handle,
    sync::{mpsc, oneshot},
};
use tracing::{info, warn};

use super::{
    hasher::Compaction,
    peers,
    raft::{Applied, RaftInput},
    shared::{Shared, Snapshot, StopReason},
    sweeper::{Job, Swept},
    tasks,
};

/// Approximate maximum bytes of entries in one batch.
const BATCH_BYTES: usize = 8 << 20;
/// A batch of this size may be part of a backlog that raft holds back.
const BACKLOG_BYTES: usize = 256 << 10;
/// Maximum bytes of applied entries between two flushes. That bounds the replay after a restart. The engine also flushes
/// by itself when its memtables are full.
pub(crate) const FLUSH_AT_LOG_BYTES: usize = 32 << 20;

/// A small store is flushed earlier: after entries of its size divided by this, but not below a minimum, and not so often
/// that the engine cannot merge the files. Memtables take about 2.5 times the size of their entries.
const STORE_PER_FLUSH: usize = 16;
const MIN_FLUSH_LOG_BYTES: usize = 4 << 20;
const MIN_FLUSH_INTERVAL: Duration = Duration::from_millis(150);

/// After this time without input, the engine's queue is drained.
const IDLE_TIMEOUT: Duration = Duration::from_millis(250);

/// A message to the apply thread.
pub(crate) enum ApplyInput {
    /// Committed entries, in order.
    Entries(Vec<Entry>),
    /// Replace the state with a received snapshot.
    Install(SnapshotMetadata),
    /// Rows that a compaction deletes.
    Swept(Box<Swept>),
    /// The engine was defragmented. The sender is notified when the database size is updated.
    Defragmented(oneshot::Sender<()>),
    /// Stop the thread.
    Stop,
}

/// Applies entries. The apply thread locks it for each input, and the raft thread may for a short batch.
pub(crate) struct Applier {
    pub machine: Machine<RocksEngine>,
    pub shared: Arc<Shared>,
    /// Builds engines from snapshots.
    pub engines: Engines,
    /// Bytes of entries applied at which the engine is flushed.
    pub flush_at_bytes: usize,
    /// Runs the work that must not hold up this thread.
    pub runtime: Handle,
    pub to_hasher: mpsc::UnboundedSender<Compaction>,
    /// Entry bytes since the last flush.
    pub unflushed_bytes: usize,
    /// When the last flush was requested.
    pub flushed_at: Instant,
    pub to_sweeper: Sender<Job>,
    /// The number of the last job for the sweeper.
    pub sweep_number: u64,
    /// When that job began, if it still runs.
    pub sweep_began: Option<Instant>,
    /// Whether the published state holds no batches that the engine had queued.
    pub is_drained: bool,
    /// Set during each piece of work, so it stays set after an error or a panic. Neither thread may then use the state.
    pub is_failed: bool,
}

/// Runs the apply thread until it is stopped, or a fatal error occurs.
pub(crate) fn run(applier: &Mutex<Applier>, inputs: &Receiver<ApplyInput>) {
    if let Err(error) = apply_inputs(applier, inputs) {
        let failure = StopReason::Fatal(Failure::from(&error));
        applier.lock().shared.stop_node(failure);
    }
}

fn apply_inputs(applier: &Mutex<Applier>, inputs: &Receiver<ApplyInput>) -> anyhow::Result<()> {
    // An input that ended the last batch.
    let mut next = None;
    applier.lock().begin_sweep();
    loop {
        let input = next
            .take()
            .map_or_else(|| inputs.recv_timeout(IDLE_TIMEOUT), Ok);
        let mut applier = applier.lock();
        if std::mem::replace(&mut applier.is_failed, true) {
            return Ok(());
        }
        match input {
            Ok(ApplyInput::Entries(mut entries)) => {
                next = gather_batch(&mut entries, inputs);
                applier.apply(&entries)?;
            }
            Ok(ApplyInput::Install(snapshot)) => applier.install(&snapshot)?,
            Ok(ApplyInput::Swept(swept)) => applier.apply_sweep(*swept)?,
            Ok(ApplyInput::Defragmented(done)) => applier.finish_defragmentation(done)?,
            Ok(ApplyInput::Stop) | Err(RecvTimeoutError::Disconnected) => return Ok(()),
            Err(RecvTimeoutError::Timeout) if applier.is_drained => {}
            Err(RecvTimeoutError::Timeout) => applier.drain()?,
        }
        applier.begin_sweep();
        applier.is_failed = false;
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
    /// Applies entries if they follow the last applied one and all are short requests. Returns whether it took them.
    pub fn apply_if_short(&mut self, entries: &[Entry]) -> bool {
        let next = self.shared.applied.load(Ordering::Acquire) + 1;
        if self.is_failed
            || entries.first().and_then(|entry| entry.index) != Some(next)
            || !entries.iter().all(state::is_short)
        {
            return false;
        }
        self.is_failed = true;
        match self.apply(entries) {
            Ok(()) => self.is_failed = false,
            Err(error) => self.shared.fail_node(error),
        }
        true
    }

    fn apply(&mut self, entries: &[Entry]) -> Result<(), state::Fatal> {
        let is_backlog = data_bytes(entries) >= BACKLOG_BYTES;
        let mut rest = self.apply_batch(entries, is_backlog)?;
        while !rest.is_empty() {
            rest = self.apply_batch(rest, is_backlog)?;
        }
        Ok(())
    }

    /// Applies as many entries as fit in one batch, and returns the rest.
    fn apply_batch<'a>(
        &mut self,
        entries: &'a [Entry],
        is_backlog: bool,
    ) -> Result<&'a [Entry], state::Fatal> {
        let shared = Arc::clone(&self.shared);
        let is_awaited = |id| shared.is_awaited(id);
        let began = Instant::now();
        let version = self.machine.published().cluster_version;
        let write_time = self.machine.engine().write_time();
        let outcome = self.machine.apply(entries, shared.now(), &is_awaited)?;

        let rest = outcome.rest_of(entries);
        let entries = &entries[..entries.len() - rest.len()];
        let took = began.elapsed();
        let slow_threshold = shared.settings.slow.apply;
        shared
            .counters
            .record_commit(self.write_time_since(write_time));
        shared
            .counters
            .record_batch(&outcome.counts, took, took > slow_threshold);
        if took > slow_threshold {
            log_slow_apply(entries, took, slow_threshold);
        }

        self.unflushed_bytes += data_bytes(entries);
        self.is_drained = false;

        if !outcome.conf_changes.is_empty() {
            // Once a removal is acknowledged, the caller may destroy the removed member. So the commit must survive a
            // power cut. Raft writes its commit index without a sync, and a member that restarted without it would wait
            // for the removed member's vote.
            self.flush_all(true)?;
        }
        if outcome.published.cluster_version < version {
            // An older server may start on this data. Its state must be newer than the entry that set the higher
            // version, because it could not apply that entry.
            info!("cluster version downgrade detected, flushing the state");
            self.flush_all(true)?;
        }

        failpoint::BEFORE_WRITEBACK_BUF.hit();
        self.publish(outcome, is_backlog)?;
        failpoint::AFTER_WRITEBACK_BUF.hit();
        self.flush_if_due()?;
        Ok(rest)
    }

    /// The engine's write time since the reading `before`. Only this thread writes to it.
    fn write_time_since(&self, before: Duration) -> Duration {
        self.machine.engine().write_time().saturating_sub(before)
    }

    /// Publishes the outcome of a batch, which may be part of a backlog that raft holds back.
    fn publish(
        &mut self,
        outcome: Outcome<Snapshot>,
        is_backlog: bool,
    ) -> Result<(), state::Fatal> {
        let shared = &self.shared;
        let applied = outcome.published.applied;
        shared.publish(Arc::clone(&outcome.published));
        // After the state is published, so that a count that begins now has either the state or its changes.
        if let Some(limiter) = shared.limiter() {
            limiter.stored().record(outcome.changes.growth());
        }
        shared
            .watches
            .publish(&outcome.changes, &outcome.published.view)?;

        if outcome.term_began {
            // Check under the lessor's lock. If leadership is lost now, the raft thread takes the lock afterwards and
            // demotes.
            let mut lessor = shared.lock_lessor();
            if shared.is_leader() && applied.term == shared.raft.term.load(Ordering::Acquire) {
                // All entries of earlier terms are applied. From now on leases expire by this member's clock.
                lessor.promote(shared.now(), shared.settings.election_timeout);
            }
        }

        shared.send_replies(outcome.replies);
        shared.set_applied(applied.index);
        for change in &outcome.conf_changes {
            if let Some(member) = &change.member {
                peers::apply_member_change(shared, member);
            }
        }

        // Raft waits for a report only to change the membership, or to hand out more of a backlog.
        let is_urgent = !outcome.conf_changes.is_empty() || outcome.term_began || is_backlog;
        let changes = outcome
            .conf_changes
            .into_iter()
            .filter_map(|applied| applied.change);
        self.report_applied(applied.index, changes.collect(), is_urgent);

        if !outcome.beyond_quota.is_empty() {
            warn!("the store is beyond its quota; raising the NOSPACE alarm");
            let raise = tasks::raise_no_space(Arc::clone(shared), outcome.beyond_quota);
            self.runtime.spawn(raise);
        }
        if let Some(hash) = outcome.compaction_hash {
            // It reads the whole store once, which would evict what clients read from the block cache.
            let hash = hash.map_snapshot(Snapshot::without_cache_fill);
            let _ = self.to_hasher.send(Compaction::Scheduled(hash));
        }
        if outcome.removed_self {
            self.runtime.spawn(tasks::stop_removed(Arc::clone(shared)));
        }
        Ok(())
    }

    fn report_applied(&self, index: u64, changes: Vec<ConfChange>, is_urgent: bool) {
        self.shared.inbox.push_applied(Applied { index, changes });
        if is_urgent {
            // Fails only during shutdown.
            let _ = self.shared.to_raft.send(RaftInput::Inbox);
        }
    }

    /// Passes the scheduled compactions to the sweeper, unless that is busy.
    fn begin_sweep(&mut self) {
        if self.sweep_began.is_none()
            && let Some(sweep) = self.machine.begin_sweep()
        {
            self.sweep_number += 1;
            self.sweep_began = Some(Instant::now());
            let rows = self
                .machine
                .published()
                .view
                .snapshot()
                .without_cache_fill();
            // Fails only after the sweeper has stopped the node.
            let _ = self.to_sweeper.send(Job {
                sweep,
                rows,
                number: self.sweep_number,
            });
        }
    }

    fn apply_sweep(&mut self, swept: Swept) -> Result<(), state::Fatal> {
        let Some(since) = self.sweep_began.filter(|_| self.sweep_number == swept.job) else {
            return Ok(());
        };

        let began = Instant::now();
        let write_time = self.machine.engine().write_time();
        let progress = self.machine.apply_sweep(swept.step)?;
        let write_time = self.write_time_since(write_time);
        if !write_time.is_zero() {
            self.shared.counters.record_commit(write_time);
        }

        let is_finished = matches!(progress, CompactionProgress::Finished(_));
        if is_finished {
            // A defragmentation may follow at once. It cannot drop rows that the published state still holds.
            self.drain()?;
        } else {
            self.is_drained = false;
            self.shared.publish(self.machine.published());
        }

        let total = is_finished.then(|| since.elapsed());
        let counters = &self.shared.counters;
        counters.record_compaction_step(began.elapsed(), total);
        let rows = self.machine.compacted_rows();
        counters.compacted_rows.store(rows, Ordering::Relaxed);
        let _ = swept.done.send(());

        if let CompactionProgress::Finished(revision) = progress {
            self.sweep_began = None;
            info!(
                "compact-revision" = revision,
                "finished scheduled compaction"
            );
            let _ = self.to_hasher.send(Compaction::Swept(revision));
        }
        Ok(())
    }

    /// Publishes the same state from RocksDB alone. That frees the last batches, and reads need not search them.
    fn drain(&mut self) -> Result<(), state::Fatal> {
        self.machine.engine().drain()?;
        self.machine.renew_snapshot()?;
        self.shared.publish(self.machine.published());
        self.is_drained = true;
        Ok(())
    }

    fn flush_if_due(&mut self) -> Result<(), state::Fatal> {
        if self.unflushed_bytes >= self.flush_at_bytes || self.is_large_for_store() {
            self.flushed_at = Instant::now();
            self.unflushed_bytes = 0;
            self.flush_all(false)?;
        }
        Ok(())
    }

    /// Whether the memtables are large for the size of the store. Those of a small store can be small, because merging
    /// them with its files is cheap.
    fn is_large_for_store(&self) -> bool {
        let store_bytes = || self.machine.published().view.size_in_use() as usize;
        self.unflushed_bytes >= MIN_FLUSH_LOG_BYTES
            && self.unflushed_bytes >= store_bytes() / STORE_PER_FLUSH
            && self.flushed_at.elapsed() >= MIN_FLUSH_INTERVAL
    }

    fn flush_all(&self, wait: bool) -> Result<(), state::Fatal> {
        let began = Instant::now();
        self.machine.engine().flush_all(wait)?;
        if wait {
            // Without `wait` the flush continues in the background, so its duration is unknown.
            self.shared.counters.record_flush(began.elapsed());
        }
        Ok(())
    }

    /// Installs a snapshot. The WAL already records that it replaces all earlier entries. A crash leaves the old engine
    /// current, and the next start repeats the installation.
    fn install(&mut self, snapshot: &SnapshotMetadata) -> anyhow::Result<()> {
        let index = snapshot.index.unwrap_or_default();
        let before = self.machine.published();
        if index <= before.applied.index {
            return Ok(());
        }

        let shared = Arc::clone(&self.shared);
        let began = Instant::now();
        info!(index, "applying snapshot");
        let installing = &shared.counters.snapshots.installing;
        installing.store(1, Ordering::Relaxed);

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
        installing.store(0, Ordering::Relaxed);
        info!(index, revision, took = ?began.elapsed(), "applied snapshot");

        self.unflushed_bytes = 0;
        self.sweep_began = None;
        shared.engine.store(engine);
        shared.publish(Arc::clone(&published));
        shared.watches.resync_after_snapshot(revision);
        if let Some(limiter) = shared.limiter() {
            limiter.stored().reset();
        }
        shared.set_applied(index);

        for change in &replaced.members {
            peers::apply_member_change(&shared, change);
        }
        self.report_applied(index, Vec::new(), true);

        let compact_revision = published.view.compact_revision();
        if !self.machine.compaction_pending() {
            let _ = self.to_hasher.send(Compaction::Swept(compact_revision));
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
    warn!(
        ?took,
        "expected-duration" = ?expected,
        prefix = "",
        request = %Text(&request),
        entries = entries.len(),
        "apply request took too long"
    );
}
