//! Which thread runs a round of raft.
//!
//! The raft thread waits for inputs and ticks. While it is idle, the peer thread and the log thread run the round for
//! their own input instead of waking it. That is safe because a member with peers does no I/O in a round. Under load
//! the raft thread is busy, and takes their inputs in batches.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, OnceLock, Weak},
    time::Instant,
};

use parking_lot::Mutex;

use super::{Raft, RaftInput};

/// Raft, for the threads that may run it. It is empty before and after the raft thread runs.
#[derive(Default)]
pub(crate) struct IdleRaft(OnceLock<Weak<Mutex<Raft>>>);

impl IdleRaft {
    /// Runs a round for `input` in this thread, or returns the input if the raft thread must take it.
    pub fn try_run(&self, input: RaftInput) -> Option<RaftInput> {
        let raft = self.0.get().and_then(Weak::upgrade);
        // Inputs leave the queue only under the lock, so this one overtakes none.
        let Some(mut raft) = raft
            .as_ref()
            .and_then(|raft| raft.try_lock())
            .filter(|raft| raft.shared.to_raft.is_empty() && !raft.is_only_voter())
        else {
            return Some(input);
        };
        run_round(&mut raft, |raft| raft.take_inputs([input]));
        None
    }
}

/// Runs the raft thread until it is stopped, or a fatal error occurs.
pub(crate) fn run(raft: Raft) {
    let shared = Arc::clone(&raft.shared);
    let raft = Arc::new(Mutex::new(raft));
    shared.idle_raft.0.get_or_init(|| Arc::downgrade(&raft));
    let tick = shared.settings.tick;
    let mut last_tick = Instant::now();
    let mut batch = Vec::new();
    loop {
        shared.to_raft.wait(last_tick + tick);
        let mut raft = raft.lock();
        run_round(&mut raft, |raft| {
            shared.to_raft.take(&mut batch);
            raft.take_inputs(batch.drain(..));
            if last_tick.elapsed() >= tick {
                raft.note_late(last_tick.elapsed(), tick);
                last_tick = Instant::now();
                raft.tick(tick);
            }
        });
        if raft.pending.stop {
            return shared.to_raft.close();
        }
    }
}

/// Runs a round that begins with `begin`, unless raft has stopped. A panic is fatal, and no thread uses the state again.
fn run_round(raft: &mut Raft, begin: impl FnOnce(&mut Raft)) {
    if raft.pending.stop {
        return;
    }
    let round = AssertUnwindSafe(|| {
        begin(raft);
        raft.finish_round();
    });
    if catch_unwind(round).is_err() {
        raft.pending.stop = true;
        raft.shared.fail_node("the raft thread panicked");
    }
}
