//! The way of an input to raft, and which thread runs its round.
//!
//! The raft thread takes all queued inputs in one round, which is cheapest under load. For a lone client, each wake-up
//! of that thread is only a delay. So while the load is light, the thread that has an input runs the round itself. Such
//! a round does no I/O.
//!
//! Crossbeam's channels yield the core a few times before they sleep. On a busy machine, that lets a batch gather. With
//! those of the standard library, a get on three members costs nearly twice the CPU.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Instant,
};

use crossbeam_channel::{Receiver, Sender, unbounded};
use parking_lot::Mutex;
use state::Error;

use super::{Raft, RaftInput};

/// Maximum number of inputs in one round, so that ticks and outputs are not delayed.
const INPUTS_PER_ROUND: usize = 4096;
/// The load is light after a whole tick in which no round had more requests than this, new or unfinished. Above it,
/// rounds for single inputs cost up to twice the CPU of batches.
const LIGHT_LOAD: usize = 4;

/// The inputs of raft. Their senders bound them by their own budgets.
pub(crate) struct RaftQueue {
    sender: Sender<RaftInput>,
    /// The inputs that were sent and are not yet handled. The raft thread receives one before it has the lock.
    unhandled: AtomicUsize,
    is_light: AtomicBool,
    /// `None` before and after the raft thread runs.
    raft: Mutex<Option<Box<Raft>>>,
}

impl RaftQueue {
    /// The queue, and its end for [`run`].
    pub fn new() -> (Self, Receiver<RaftInput>) {
        let (sender, inputs) = unbounded();
        let queue = Self {
            sender,
            unhandled: AtomicUsize::new(0),
            is_light: AtomicBool::new(false),
            raft: Mutex::new(None),
        };
        (queue, inputs)
    }

    /// Queues an input for the raft thread.
    ///
    /// # Errors
    /// The raft thread has stopped.
    pub fn send(&self, input: RaftInput) -> Result<(), Error> {
        self.unhandled.fetch_add(1, Ordering::SeqCst);
        self.sender.send(input).map_err(|_| Error::Stopped)
    }

    /// Runs the round for an input in this thread while the load is light, and queues it otherwise. The caller must hold
    /// no lock that a round takes.
    ///
    /// # Errors
    /// The raft thread has stopped.
    pub fn run_or_send(&self, input: RaftInput) -> Result<(), Error> {
        if self.is_light.load(Ordering::Relaxed)
            && let Some(mut raft) = self.raft.try_lock()
            && let Some(raft) = raft.as_mut().filter(|raft| !raft.pending.stop)
            // The input must not overtake an earlier one.
            && self.unhandled.load(Ordering::SeqCst) == 0
        {
            raft.pending.may_block = false;
            self.run_round(raft, |raft| raft.take_inputs([input]));
            return Ok(());
        }
        self.send(input)
    }

    /// Runs a round that starts with `begin`. A panic is fatal, and no thread uses raft's state again.
    fn run_round(&self, raft: &mut Raft, begin: impl FnOnce(&mut Raft)) {
        let round = AssertUnwindSafe(|| {
            begin(raft);
            if raft.load() > LIGHT_LOAD {
                raft.pending.was_busy = true;
                self.is_light.store(false, Ordering::Relaxed);
            }
            raft.finish_round();
        });
        if catch_unwind(round).is_err() {
            raft.pending.stop = true;
            raft.shared.fail_node("the raft thread panicked");
        }
    }
}

/// Runs the raft thread until it is stopped, or a fatal error occurs.
pub(crate) fn run(raft: Raft, inputs: &Receiver<RaftInput>) {
    let shared = Arc::clone(&raft.shared);
    let queue = &shared.to_raft;
    let tick = shared.settings.tick;
    *queue.raft.lock() = Some(Box::new(raft));
    let mut last_tick = Instant::now();
    let mut batch = Vec::new();

    loop {
        batch.extend(inputs.recv_deadline(last_tick + tick));
        let mut locked = queue.raft.lock();
        if let Some(raft) = locked.as_mut().filter(|raft| !raft.pending.stop) {
            batch.extend(inputs.try_iter().take(INPUTS_PER_ROUND));
            queue.unhandled.fetch_sub(batch.len(), Ordering::SeqCst);
            raft.pending.may_block = true;
            queue.run_round(raft, |raft| {
                raft.take_inputs(batch.drain(..));
                if last_tick.elapsed() >= tick {
                    raft.record_late_heartbeat(last_tick.elapsed(), tick);
                    last_tick = Instant::now();
                    raft.tick(tick);
                    // A single member writes and applies small batches in this thread, which saves it more wake-ups.
                    let is_light =
                        !std::mem::take(&mut raft.pending.was_busy) && !raft.is_only_voter();
                    queue.is_light.store(is_light, Ordering::Relaxed);
                }
            });
        }

        // Dropping raft ends the log and fetch threads.
        if locked.take_if(|raft| raft.pending.stop).is_some() {
            return;
        }
    }
}
