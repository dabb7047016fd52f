//! What waits for the raft thread without waking it: proposals, reads, and reports of applied entries.
//!
//! A wake-up costs more than a small request. So the requests that arrive together on a connection are all queued before
//! one of them wakes the thread. They then share one write of the log, or one ReadIndex round.

use std::{future::poll_fn, task::Poll};

use parking_lot::Mutex;
use state::Error;

use super::raft::{Applied, Proposal, RaftInput, RaftQueue, Reader};

/// The queue. The raft thread empties it in each round, whatever woke it.
#[derive(Default)]
pub(crate) struct Inbox(Mutex<Queued>);

/// The content of the inbox.
#[derive(Default)]
pub(crate) struct Queued {
    pub proposals: Vec<Proposal>,
    pub readers: Vec<Reader>,
    /// In order.
    pub applied: Vec<Applied>,
    /// Whether a message is on its way to the raft thread.
    is_announced: bool,
}

impl Inbox {
    /// Queues a proposal. Call [`Inbox::announce`] next.
    pub fn push_proposal(&self, proposal: Proposal) {
        self.0.lock().proposals.push(proposal);
    }

    /// Queues a read. Call [`Inbox::announce`] next.
    pub fn push_reader(&self, reader: Reader) {
        self.0.lock().readers.push(reader);
    }

    /// Queues a report. Raft gets it with its next tick at the latest.
    pub fn push_applied(&self, applied: Applied) {
        self.0.lock().applied.push(applied);
    }

    /// Lets the other calls of the caller's connection run, and then starts a round of raft unless one of them has.
    ///
    /// # Errors
    /// The raft thread has stopped.
    pub async fn announce(&self, to_raft: &RaftQueue) -> Result<(), Error> {
        // Tokio's `yield_now` would wait for all other tasks of the thread, and for a poll of the sockets.
        let mut has_yielded = false;
        poll_fn(|cx| {
            if std::mem::replace(&mut has_yielded, true) {
                return Poll::Ready(());
            }
            cx.waker().wake_by_ref();
            Poll::Pending
        })
        .await;
        let is_first = {
            let mut queued = self.0.lock();
            let has_requests = !queued.proposals.is_empty() || !queued.readers.is_empty();
            has_requests && !std::mem::replace(&mut queued.is_announced, true)
        };
        if is_first && to_raft.run_or_send(RaftInput::Inbox).is_err() {
            // Dropping the requests lets the next caller fail too.
            self.take();
            return Err(Error::Stopped);
        }
        Ok(())
    }

    /// Empties the inbox.
    pub fn take(&self) -> Queued {
        std::mem::take(&mut self.0.lock())
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn concurrent_requests_wake_raft_once() {
        let inbox = Inbox::default();
        let (to_raft, inputs) = RaftQueue::new();
        let read = async || {
            inbox.push_reader(oneshot::channel().0);
            let announced = inbox.announce(&to_raft).await;
            (announced, inbox.0.lock().readers.len())
        };
        for _ in 0..2 {
            assert_eq!(join_all([read(), read(), read()]).await, [(Ok(()), 3); 3]);
            assert_eq!(inputs.try_iter().count(), 1);
            assert_eq!(inbox.take().readers.len(), 3);
        }
        drop(inputs);
        for _ in 0..2 {
            assert_eq!(read().await, (Err(Error::Stopped), 0));
        }
    }
}
