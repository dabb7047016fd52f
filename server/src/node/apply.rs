//! The apply thread, the only writer of the state. Each batch of entries is one engine write. The thread then publishes
//! the new state and notifies watchers, callers and raft.

use std::{
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use anyhow::Context;
use crossbeam_channel::{Receiver, TryRecvError};
use engine::RocksEngine;
use mvcc::{CompactionProgress, Engine};
use prost::Message;
use proto::{
    etcdserverpb::InternalRaftRequest,
    raftpb::{Entry, SnapshotMetadata},
    text::Text,
};
use state::{Machine, Outcome};
use tokio::sync::{mpsc, oneshot};
use tracing::{info, warn};

use super::{
    peers,
    raft::RaftInput,
    shared::{Shared, Snapshot, StopReason},
};
use crate::{
    database::{Engines, Source},
    failure::Failure,
};

/// Approximate maximum bytes of entries in one batch.
const BATCH_BYTES: usize = 8 << 20;
/// The engine is flushed at this many unflushed bytes. That bounds the replay after a restart.
pub(crate) const FLUSH_AT_BYTES: u64 = 64 << 20;
/// Maximum bytes of applied entries between two flushes.
pub(crate) const FLUSH_AT_LOG_BYTES: usize = 32 << 20;

/// Bytes of entries between two checks of the engine's unflushed size.
const FLUSH_CHECK_BYTES: usize = 256 << 10;

/// A message to the apply thread.
pub(crate) enum ApplyInput {
    /// Committed entries, in order.
    Entries(Vec<Entry>),
    /// Replace the state with a received snapshot.
    Install(SnapshotMetadata),
    /// The engine was defragmented. The sender is notified when the database size is updated.
    Defragmented(oneshot::Sender<()>),
    /// Stop the thread.
    Stop,
}

/// Work that the apply thread delegates to a task.
pub(crate) enum Chore {
    /// Raise the NOSPACE alarm, then fail these requests.
    RaiseNoSpace(Vec<u64>),
    /// Compute the hash of a compaction.
    Hash(mvcc::CompactionHash<Snapshot>),
    /// Stop the node, because the member was removed.
    Removed,
    /// Notify waiters that the rows of a compaction are deleted.
    Compacted(i64),
}

pub(crate) struct ApplyThread {
    pub machine: Machine<RocksEngine>,
    pub shared: Arc<Shared>,
    /// Builds engines from snapshots.
    pub engines: Engines,
    /// Bytes of entries applied at which the engine is flushed.
    pub flush_at: usize,
    pub inputs: Receiver<ApplyInput>,
    pub chores: mpsc::UnboundedSender<Chore>,
    /// Entry bytes since the last flush.
    pub log_bytes: usize,
    /// The value of `log_bytes` at the last check of the engine's unflushed size.
    pub flush_checked_at: usize,
    /// When the current compaction began.
    pub compacting: Option<Instant>,
}

impl ApplyThread {
    /// Runs until it is stopped, or a fatal error occurs.
    pub fn run(mut self) {
        if let Err(error) = self.serve() {
            self.shared
                .stop_node(StopReason::Fatal(Failure::from(&error)));
        }
    }

    fn serve(&mut self) -> anyhow::Result<()> {
        loop {
            let input = match self.inputs.try_recv() {
                Ok(input) => input,
                Err(TryRecvError::Empty) if self.machine.compaction_pending() => {
                    self.compact()?;
                    continue;
                }
                Err(TryRecvError::Empty) => match self.inputs.recv() {
                    Ok(input) => input,
                    Err(_) => return Ok(()),
                },
                Err(TryRecvError::Disconnected) => return Ok(()),
            };
            match input {
                ApplyInput::Entries(entries) => {
                    let (entries, then) = self.gather_batch(entries);
                    self.apply(&entries)?;
                    // One compaction step for each batch, so that compaction progresses under load.
                    if self.machine.compaction_pending() {
                        self.compact()?;
                    }
                    match then {
                        Some(ApplyInput::Defragmented(done)) => {
                            self.finish_defragmentation(done)?
                        }
                        Some(ApplyInput::Install(snapshot)) => self.install(&snapshot)?,
                        Some(ApplyInput::Stop) => return Ok(()),
                        _ => {}
                    }
                }
                ApplyInput::Install(snapshot) => self.install(&snapshot)?,
                ApplyInput::Defragmented(done) => self.finish_defragmentation(done)?,
                ApplyInput::Stop => return Ok(()),
            }
        }
    }

    /// Adds queued entries to the batch, up to a limit. Also returns the next input if it is of another kind.
    fn gather_batch(&self, mut entries: Vec<Entry>) -> (Vec<Entry>, Option<ApplyInput>) {
        let size = |entries: &[Entry]| -> usize {
            let data = entries.iter().filter_map(|entry| entry.data.as_ref());
            data.map(bytes::Bytes::len).sum()
        };
        let mut bytes = size(&entries);
        while bytes < BATCH_BYTES {
            match self.inputs.try_recv() {
                Ok(ApplyInput::Entries(more)) => {
                    bytes += size(&more);
                    entries.extend(more);
                }
                Ok(other) => return (entries, Some(other)),
                Err(_) => break,
            }
        }
        (entries, None)
    }

    fn apply(&mut self, entries: &[Entry]) -> Result<(), state::Fatal> {
        let shared = Arc::clone(&self.shared);
        let awaited = |id| shared.is_awaited(id);
        let began = Instant::now();
        let version = self.machine.published().cluster_version;
        let written = self.machine.engine().write_time();
        let outcome = self.machine.apply(entries, shared.now(), &awaited)?;
        let (took, slow) = (began.elapsed(), shared.settings.slow.apply);
        shared.counters.record_commit(self.written_since(written));
        shared
            .counters
            .record_batch(&outcome.counts, took, took > slow);
        if took > slow {
            log_slow_apply(entries, took, slow);
        }
        let data = entries.iter().filter_map(|entry| entry.data.as_ref());
        self.log_bytes += data.map(bytes::Bytes::len).sum::<usize>();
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
        self.publish(outcome);
        failpoint::AFTER_WRITEBACK_BUF.hit();
        self.flush()
    }

    /// The engine's write time since the reading `before`. Only this thread writes to it.
    fn written_since(&self, before: Duration) -> Duration {
        let now = self.machine.engine().write_time();
        now.saturating_sub(before)
    }

    fn publish(&mut self, outcome: Outcome<Snapshot>) {
        let shared = &self.shared;
        let applied = outcome.published.applied;
        let revision = outcome.published.view.revision();
        shared.publish(Arc::clone(&outcome.published));
        shared.watches.publish(&outcome.events, revision);
        if outcome.term_began {
            // Check under the lessor's lock. If leadership is lost now, the raft thread takes the lock afterwards and
            // demotes.
            let mut lessor = super::lock_lessor(shared);
            if shared.is_leader() && applied.term == shared.raft.term.load(Ordering::Acquire) {
                // All entries of earlier terms are applied. From now on leases expire by this member's clock.
                lessor.promote(shared.now(), shared.settings.election);
            }
        }
        shared.send_replies(outcome.replies);
        shared.set_applied(applied.index);
        for change in &outcome.conf_changes {
            if let Some(member) = &change.member {
                peers::apply_member_change(shared, member);
            }
        }
        let changes = outcome.conf_changes.into_iter().map(|c| c.change).collect();
        let input = RaftInput::Applied {
            index: applied.index,
            changes,
        };
        // Fails only during shutdown.
        let _ = shared.to_raft.send(input);
        if !outcome.beyond_quota.is_empty() {
            warn!("the store is beyond its quota; raising the NOSPACE alarm");
            let _ = self.chores.send(Chore::RaiseNoSpace(outcome.beyond_quota));
        }
        if let Some(hash) = outcome.compaction_hash {
            let _ = self.chores.send(Chore::Hash(hash));
        }
        if outcome.removed_self {
            let _ = self.chores.send(Chore::Removed);
        }
    }

    fn compact(&mut self) -> Result<(), state::Fatal> {
        let began = Instant::now();
        let since = *self.compacting.get_or_insert(began);
        let written = self.machine.engine().write_time();
        let progress = self.machine.compaction_step()?;
        if progress != CompactionProgress::Idle {
            self.shared
                .counters
                .record_commit(self.written_since(written));
        }
        self.shared.publish(self.machine.published());
        let finished = matches!(progress, CompactionProgress::Finished(_));
        let total = finished.then(|| since.elapsed());
        let counters = &self.shared.counters;
        counters.record_compaction_step(began.elapsed(), total);
        let rows = self.machine.compacted_rows();
        counters.compacted_rows.store(rows, Ordering::Relaxed);
        if let CompactionProgress::Finished(revision) = progress {
            self.compacting = None;
            info!(
                "compact-revision" = revision,
                "finished scheduled compaction"
            );
            // Chores run in order, so this follows the compaction's hash, if it has one.
            let _ = self.chores.send(Chore::Compacted(revision));
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), state::Fatal> {
        if self.log_bytes >= self.flush_at || self.is_full() {
            self.log_bytes = 0;
            self.flush_checked_at = 0;
            self.flush_all(false)?;
        }
        Ok(())
    }

    /// Whether the engine has enough unflushed data to need a flush. The query sums over all column families, which is
    /// too expensive for every small batch.
    fn is_full(&mut self) -> bool {
        if self.log_bytes < self.flush_checked_at + FLUSH_CHECK_BYTES {
            return false;
        }
        self.flush_checked_at = self.log_bytes;
        self.machine.engine().unflushed_bytes() >= FLUSH_AT_BYTES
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
        self.log_bytes = 0;
        self.flush_checked_at = 0;
        self.compacting = None;
        shared.engine.store(engine);
        shared.publish(Arc::clone(&published));
        shared.watches.resync_after_snapshot(revision);
        shared.set_applied(index);
        for change in &replaced.members {
            peers::apply_member_change(&shared, change);
        }
        let _ = shared.to_raft.send(RaftInput::Applied {
            index,
            changes: Vec::new(),
        });
        let finished = published.view.compact_revision();
        if !self.machine.compaction_pending() {
            let _ = self.chores.send(Chore::Compacted(finished));
        }
        if replaced.removed_self {
            let _ = self.chores.send(Chore::Removed);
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
