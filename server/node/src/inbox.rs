//! The queue of proposals, reads and reports of applied entries. Adding to it does not wake the raft thread.
//!
//! A wake-up costs more than a small request. So the requests that arrive together on a connection are all queued
//! before one of them wakes the thread. They then share one write of the log, or one ReadIndex round.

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
    /// Reports of applied entries, oldest first.
    pub applied: Vec<Applied>,
    /// Whether a [`RaftInput::Inbox`] is already on its way to the raft thread.
    is_wake_up_sent: bool,
}

impl Inbox {
    /// Queues a proposal. Call [`Inbox::wake_raft`] next.
    pub fn push_proposal(&self, proposal: Proposal) {
        self.0.lock().proposals.push(proposal);
    }

    /// Queues a read. Call [`Inbox::wake_raft`] next.
    pub fn push_reader(&self, reader: Reader) {
        self.0.lock().readers.push(reader);
    }

    /// Queues a report of applied entries. Raft gets it with its next tick at the latest.
    pub fn push_applied(&self, applied: Applied) {
        self.0.lock().applied.push(applied);
    }

    /// Makes raft process the inbox. It yields first, so that the other calls on the same connection can add their
    /// requests to the batch. Only the first of them wakes raft.
    ///
    /// # Errors
    /// The raft thread has stopped.
    pub async fn wake_raft(&self, to_raft: &RaftQueue) -> Result<(), Error> {
        // Yield once by hand. Tokio's `yield_now` would also wait for all other tasks of the thread, and for a poll of
        // the sockets.
        let mut has_yielded = false;
        poll_fn(|cx| {
            if std::mem::replace(&mut has_yielded, true) {
                return Poll::Ready(());
            }
            cx.waker().wake_by_ref();
            Poll::Pending
        })
        .await;
        let must_wake = {
            let mut queued = self.0.lock();
            let has_requests = !queued.proposals.is_empty() || !queued.readers.is_empty();
            has_requests && !std::mem::replace(&mut queued.is_wake_up_sent, true)
        };
        if must_wake && to_raft.handle_inline_or_send(RaftInput::Inbox).is_err() {
            // Raft has stopped. Emptying the inbox resets `is_wake_up_sent`, so that the next caller gets the error
            // too.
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
        // Queues a read. Returns the result of waking raft, and the number of queued reads afterwards.
        let read = async || {
            inbox.push_reader(oneshot::channel().0);
            let woken = inbox.wake_raft(&to_raft).await;
            (woken, inbox.0.lock().readers.len())
        };
        // Each read yields before it wakes raft, so all three are queued and one message is sent. The second pass shows
        // that emptying the inbox allows the next wake-up.
        for _ in 0..2 {
            assert_eq!(join_all([read(), read(), read()]).await, [(Ok(()), 3); 3]);
            assert_eq!(inputs.try_iter().count(), 1);
            assert_eq!(inbox.take().readers.len(), 3);
        }
        // After raft has stopped, every read fails and leaves the inbox empty.
        drop(inputs);
        for _ in 0..2 {
            assert_eq!(read().await, (Err(Error::Stopped), 0));
        }
    }
}
