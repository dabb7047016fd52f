//! The sweeper thread does the work of a compaction: it computes the hash, and then scans for the rows to delete, in
//! steps. The apply thread only queues each step's deletions in the engine, so clients wait neither for the scan nor for
//! RocksDB.
//!
//! No snapshot from before a deletion may outlive it for long. RocksDB merges new tombstones at once, and would have to
//! keep the rows for that snapshot, and merge all of them again later. So the hash comes first, and each step reads the
//! newest state.

use std::{
    sync::{Arc, Weak},
    time::Instant,
};

use crossbeam_channel::{Receiver, Sender, bounded};
use mvcc::{CompactionHash, Sweep, SweepStep};
use tracing::info;

use super::{
    apply::ApplyInput,
    pace::Pace,
    shared::{Shared, Snapshot},
};

/// Bytes that a hash reads between two pauses.
const HASH_STEP_BYTES: usize = 256 << 10;

/// The compactions that are scheduled.
pub(crate) struct Job {
    /// As in etcd, a compaction that overlaps another one has no hash.
    pub hash: Option<CompactionHash<Snapshot>>,
    pub sweep: Sweep,
    /// When the job began. The applier cancels the job by dropping this, when it stops or installs a raft snapshot.
    pub began: Weak<Instant>,
}

/// One step of a compaction, for the apply thread to write.
pub(crate) struct DeletionStep {
    /// The [`Job::began`] of the step's job.
    pub job_began: Weak<Instant>,
    pub step: SweepStep,
    /// Is notified when the step is written. Dropping it cancels the job.
    pub done: Sender<()>,
}

/// Why a hash has ended early.
enum Interruption {
    Cancelled,
    Failed(mvcc::Error),
}

impl From<mvcc::Error> for Interruption {
    fn from(error: mvcc::Error) -> Self {
        Self::Failed(error)
    }
}

/// Runs until the applier is dropped.
pub(crate) fn run(shared: &Arc<Shared>, jobs: &Receiver<Job>) {
    process::priority::lower_this_thread();
    for job in jobs {
        if let Err(Interruption::Failed(error)) = run_compaction(shared, job) {
            return shared.fail_node(error);
        }
    }
}

/// Runs one job: reads each step, waits until the apply thread has written it, and pauses.
fn run_compaction(shared: &Shared, mut job: Job) -> Result<(), Interruption> {
    if let Some(hash) = job.hash {
        store_hash(shared, hash, &job.began)?;
    }

    let mut pace = Pace::for_writes(shared);
    loop {
        let rows = shared.published.load().view.snapshot().without_cache_fill();
        let step = job.sweep.read_step(&rows)?;
        drop(rows);

        let is_last = step.is_last();
        let (done, written) = bounded(1);
        let deletion = DeletionStep {
            job_began: job.began.clone(),
            step,
            done,
        };
        // After the apply thread has stopped, the step is dropped here or with its queue.
        let _ = shared
            .to_apply
            .send(ApplyInput::DeletionStep(Box::new(deletion)));
        let is_cancelled = pace.run_untimed(|| written.recv()).is_err();
        if is_cancelled || is_last {
            return Ok(());
        }
        // Drain the engine's queue after each step. Otherwise the steps could fill it, and the writes of clients would
        // wait for all of them.
        let drained = shared.engine.load_full().drain();
        drained.map_err(mvcc::Error::from)?;
        pace.pause_after_step(shared);
    }
}

/// Computes and stores a compaction's hash. That reads all versions, which takes minutes in a large store.
fn store_hash(
    shared: &Shared,
    hash: CompactionHash<Snapshot>,
    job_began: &Weak<Instant>,
) -> Result<(), Interruption> {
    failpoint::COMPACT_BEFORE_HASH.hit();
    let revision = hash.revision();
    let mut pace = Pace::new(shared);
    let mut bytes_since_pause = 0;
    let on_row = |bytes| {
        bytes_since_pause += bytes;
        if bytes_since_pause < HASH_STEP_BYTES {
            return Ok(());
        }
        bytes_since_pause = 0;
        job_began.upgrade().ok_or(Interruption::Cancelled)?;
        // No space is freed before the hash ends. So stop pausing once a later compaction waits too.
        if shared.published.load().view.compact_revision() <= revision {
            pace.pause_after_step(shared);
        }
        Ok::<_, Interruption>(())
    };

    // The hash would evict the clients' data from the block cache.
    let hash = hash.map_snapshot(Snapshot::without_cache_fill);
    let hash = hash.compute(on_row)?;
    info!(
        hash = hash.hash,
        "compact-revision" = hash.compact_revision,
        revision = hash.revision,
        "storing new hash"
    );
    Ok(())
}
