//! The thread that reads what a compaction deletes. The apply thread only queues each step in the engine, so clients
//! wait neither for the reads nor for RocksDB.

use std::sync::Arc;

use crossbeam_channel::{Receiver, Sender, bounded};
use mvcc::{Sweep, SweepStep};

use super::{
    apply::ApplyInput,
    pace::Pace,
    shared::{Shared, Snapshot},
};

/// A compaction, and the state that it reads.
pub(crate) struct Job {
    pub sweep: Sweep,
    pub rows: Snapshot,
    /// Distinguishes it from a job that a received snapshot has made obsolete.
    pub number: u64,
}

/// A step for the apply thread.
pub(crate) struct Swept {
    pub job: u64,
    pub step: SweepStep,
    /// Is notified when the step is written. Dropping it cancels the job.
    pub done: Sender<()>,
}

/// Runs until the applier is dropped.
pub(crate) fn run(shared: &Arc<Shared>, jobs: &Receiver<Job>) {
    for job in jobs {
        if let Err(error) = sweep(shared, job) {
            return shared.fail_node(error);
        }
    }
}

fn sweep(shared: &Shared, mut job: Job) -> Result<(), mvcc::Error> {
    let mut pace = Pace::for_writes(shared);
    loop {
        let step = job.sweep.read_step(&job.rows)?;
        let is_last = step.is_last();
        let (done, written) = bounded(1);
        let swept = Swept {
            job: job.number,
            step,
            done,
        };
        // After the apply thread has stopped, the step is dropped here or with its queue.
        let _ = shared.to_apply.send(ApplyInput::Swept(Box::new(swept)));
        if pace.wait(|| written.recv()).is_err() || is_last {
            return Ok(());
        }
        // Otherwise the steps could fill the engine's queue, and the writes of clients would wait for all of them.
        shared.engine.load_full().drain()?;
        pace.rest(shared);
    }
}
