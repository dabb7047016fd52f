//! The inputs that wait for raft.
//!
//! It is no channel, because the raft thread waits for an input without taking it: see `runner.rs`.

use std::{collections::VecDeque, time::Instant};

use parking_lot::{Condvar, Mutex};
use state::Error;

use super::RaftInput;

/// Maximum number of inputs in one round, so that ticks and outputs are not delayed.
const INPUTS_PER_ROUND: usize = 4096;

/// The queue. Its senders bound their inputs by their own budgets.
#[derive(Default)]
pub(crate) struct RaftQueue {
    waiting: Mutex<Waiting>,
    arrival: Condvar,
}

#[derive(Default)]
struct Waiting {
    inputs: VecDeque<RaftInput>,
    is_closed: bool,
}

impl RaftQueue {
    /// Queues an input, and wakes the raft thread.
    ///
    /// # Errors
    /// The raft thread has stopped.
    pub fn send(&self, input: RaftInput) -> Result<(), Error> {
        let mut waiting = self.waiting.lock();
        if waiting.is_closed {
            return Err(Error::Stopped);
        }
        waiting.inputs.push_back(input);
        drop(waiting);
        self.arrival.notify_one();
        Ok(())
    }

    pub fn is_empty(&self) -> bool {
        self.waiting.lock().inputs.is_empty()
    }

    /// Waits until there is an input, or until the deadline.
    pub fn wait(&self, deadline: Instant) {
        let is_empty = |waiting: &mut Waiting| waiting.inputs.is_empty();
        self.arrival
            .wait_while_until(&mut self.waiting.lock(), is_empty, deadline);
    }

    /// Moves the inputs of one round to `batch`.
    pub fn take(&self, batch: &mut Vec<RaftInput>) {
        let inputs = &mut self.waiting.lock().inputs;
        batch.extend(inputs.drain(..inputs.len().min(INPUTS_PER_ROUND)));
    }

    /// Refuses further inputs, and drops the queued ones. That ends the wait of their senders for a response.
    pub fn close(&self) {
        let mut waiting = self.waiting.lock();
        waiting.is_closed = true;
        waiting.inputs.clear();
    }
}

#[cfg(test)]
mod tests {
    use std::{thread, time::Duration};

    use tokio::sync::oneshot::{self, error::TryRecvError};

    use super::*;

    #[test]
    fn waiting_takes_nothing_and_a_round_takes_the_oldest_inputs() {
        let queue = RaftQueue::default();
        queue.wait(Instant::now());
        thread::scope(|scope| {
            scope.spawn(|| {
                for number in 0..=INPUTS_PER_ROUND as u64 {
                    assert_eq!(queue.send(RaftInput::Persisted(number)), Ok(()));
                }
            });
            queue.wait(Instant::now() + Duration::from_secs(3600));
            assert!(!queue.is_empty());
        });
        let mut batch = Vec::new();
        queue.take(&mut batch);
        assert_eq!(batch.len(), INPUTS_PER_ROUND);
        queue.take(&mut batch);
        assert!(queue.is_empty());
        for (input, number) in batch.iter().zip(0..) {
            assert!(matches!(input, RaftInput::Persisted(found) if *found == number));
        }
    }

    #[test]
    fn no_sender_waits_for_a_stopped_thread() {
        let (queue, (asker, mut status)) = (RaftQueue::default(), oneshot::channel());
        assert_eq!(queue.send(RaftInput::Status(asker)), Ok(()));
        queue.close();
        assert!(matches!(status.try_recv(), Err(TryRecvError::Closed)));
        assert_eq!(queue.send(RaftInput::Inbox), Err(Error::Stopped));
    }
}
