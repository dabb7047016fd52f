//! The sweeper thread scans for the rows that a compaction deletes, in steps. The apply thread only queues each step's
//! deletions in the engine, so clients wait neither for the scan nor for RocksDB.

use std::sync::Arc;

use crossbeam_channel::{Receiver, Sender, bounded};
use mvcc::{Sweep, SweepStep};

use super::{
    apply::ApplyInput,
    pace::Pace,
    shared::{Shared, Snapshot},
};

/// A compaction, and the view of the engine that it scans.
pub(crate) struct Job {
    pub sweep: Sweep,
    pub rows: Snapshot,
    /// The job's sequence number. After installing a raft snapshot, the apply thread ignores the steps of older jobs.
    pub number: u64,
}

/// One step of a compaction, for the apply thread to write.
pub(crate) struct DeletionStep {
    /// The [`Job::number`] that the step belongs to.
    pub job: u64,
    pub step: SweepStep,
    /// Is notified when the step is written. Dropping it cancels the job.
    pub done: Sender<()>,
}

/// Runs until the applier is dropped.
pub(crate) fn run(shared: &Arc<Shared>, jobs: &Receiver<Job>) {
    for job in jobs {
        if let Err(error) = run_compaction(shared, job) {
            return shared.fail_node(error);
        }
    }
}

/// Runs one job: reads each step, waits until the apply thread has written it, and pauses.
fn run_compaction(shared: &Shared, mut job: Job) -> Result<(), mvcc::Error> {
    let mut pace = Pace::for_writes(shared);
    loop {
        let step = job.sweep.read_step(&job.rows)?;
        let is_last = step.is_last();
        let (done, written) = bounded(1);
        let deletion = DeletionStep {
            job: job.number,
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
        shared.engine.load_full().drain()?;
        pace.pause_after_step(shared);
    }
}
