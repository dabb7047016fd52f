//! The parts of the memory budget ("shares") for responses that clients have not read yet.
//!
//! While a share is full, new responses wait in order of arrival. Slow clients that read almost nothing meanwhile are
//! disconnected, so that they do not block others.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use tokio::{
    sync::{Mutex, Notify},
    time::timeout_at,
};

use crate::{
    Budget, LARGE_RESPONSE_BYTES, MIN_COUNTED_BYTES,
    clients::{Clients, SlowClientCheck},
};

/// One share, with its queue of waiters.
#[derive(Debug)]
pub(crate) struct ResponseShare {
    max_bytes: usize,
    bytes: AtomicUsize,
    /// The waiter at the head of the queue holds this lock. It stores the running check for slow clients, so that the
    /// next waiter continues that check.
    head_of_queue: Mutex<Option<SlowClientCheck>>,
    /// Notified when the share is no longer full.
    freed: Notify,
}

/// Bytes that count against a share for responses until this is dropped.
#[derive(Debug)]
pub struct Reservation {
    share: Arc<ResponseShare>,
    pub(crate) bytes: usize,
}

impl Budget {
    /// Whether a response of this size may be made without waiting.
    pub fn admits_response(&self, bytes: usize) -> bool {
        self.share_for(bytes).is_none_or(|share| !share.is_full())
    }

    /// Waits while the share for ordinary responses is full, then reserves `bytes` in it. Returns `None` at once if the
    /// share is not full or `bytes` is too small to count: the response is then counted only in its connection.
    pub async fn wait_for_response_memory(&self, bytes: usize) -> Option<Reservation> {
        let share = &self.shares.responses;
        if bytes < MIN_COUNTED_BYTES || !share.is_full() {
            return None;
        }
        Some(share.reserve(bytes, &self.shares.clients).await)
    }

    /// The share for a response of this size, if it is counted.
    pub(crate) fn share_for(&self, bytes: usize) -> Option<&Arc<ResponseShare>> {
        match bytes {
            ..MIN_COUNTED_BYTES => None,
            MIN_COUNTED_BYTES..LARGE_RESPONSE_BYTES => Some(&self.shares.responses),
            _ => Some(&self.shares.large_responses),
        }
    }
}

impl ResponseShare {
    pub fn new(max_bytes: usize) -> Arc<Self> {
        Arc::new(Self {
            max_bytes,
            bytes: AtomicUsize::new(0),
            head_of_queue: Mutex::new(None),
            freed: Notify::new(),
        })
    }

    pub fn is_full(&self) -> bool {
        self.bytes.load(Relaxed) >= self.max_bytes
    }

    /// Waits in order of arrival until the share is not full, then reserves `bytes`.
    pub async fn reserve(self: &Arc<Self>, bytes: usize, clients: &Clients) -> Reservation {
        let mut slow_client_check = self.head_of_queue.lock().await;
        while self.is_full() {
            let deadline = slow_client_check
                .get_or_insert_with(|| clients.begin_slow_client_check())
                .deadline;
            // `Notify` stores a permit, so a release after the call of `is_full` is not missed.
            if timeout_at(deadline, self.freed.notified()).await.is_err()
                && let Some(expired_check) = slow_client_check.take()
            {
                expired_check.disconnect_slow_clients();
            }
        }
        self.hold(bytes)
    }

    /// Counts `bytes`, even if the share is full. The memory is already allocated.
    pub fn hold(self: &Arc<Self>, bytes: usize) -> Reservation {
        self.bytes.fetch_add(bytes, Relaxed);
        Reservation {
            share: Arc::clone(self),
            bytes,
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let previous_bytes = self.share.bytes.fetch_sub(self.bytes, Relaxed);
        let was_full = previous_bytes >= self.share.max_bytes;
        if was_full && !self.share.is_full() {
            self.share.freed.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn waiters_get_the_share_in_order() {
        const SHARE: usize = 1 << 20;
        // Ordinary responses get a quarter of the budget.
        let budget = Budget::new(4 * SHARE as u64);
        assert!(budget.wait_for_response_memory(SHARE).await.is_none());
        // Fill that share. Small responses are not counted, and large ones have their own share.
        let initial_reservation = budget.shares.responses.hold(SHARE);
        assert!(!budget.admits_response(MIN_COUNTED_BYTES));
        assert!(budget.admits_response(MIN_COUNTED_BYTES - 1));
        assert!(budget.admits_response(LARGE_RESPONSE_BYTES));
        // Queue three waiters that each need the whole share.
        let (granted_sender, mut granted_receiver) = tokio::sync::mpsc::unbounded_channel();
        for waiter in 0..3 {
            let granted_sender = granted_sender.clone();
            let budget = budget.clone();
            tokio::spawn(async move {
                granted_sender.send((waiter, budget.wait_for_response_memory(SHARE).await))
            });
            tokio::task::yield_now().await;
        }
        assert!(granted_receiver.try_recv().is_err());
        // They get it one at a time, in order of arrival.
        drop(initial_reservation);
        for expected in 0..3 {
            let (waiter, reservation) = granted_receiver.recv().await.unwrap();
            assert_eq!(waiter, expected);
            // However long this waiter keeps the memory, the next one does not get it.
            tokio::time::sleep(Duration::from_secs(60)).await;
            assert!(
                granted_receiver.try_recv().is_err(),
                "{waiter} holds it all"
            );
            drop(reservation);
        }
        assert_eq!(budget.shares.responses.bytes.load(Relaxed), 0);
    }
}
