//! The shares for responses that clients have not read yet.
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
pub(crate) struct Responses {
    max_bytes: usize,
    bytes: AtomicUsize,
    /// Locked by the first waiter. It holds the current check for slow clients, which the next waiter continues.
    first_waiter: Mutex<Option<SlowClientCheck>>,
    freed: Notify,
}

/// Bytes of a share for responses.
#[derive(Debug)]
pub struct Reservation {
    share: Arc<Responses>,
    pub(crate) bytes: usize,
}

impl Budget {
    /// Whether a response of this size may be made without waiting.
    pub fn admits_response(&self, bytes: usize) -> bool {
        self.share_for(bytes).is_none_or(|share| !share.is_full())
    }

    /// Reserves `bytes` for a part of a stream, or for a response that is not large. Waits while their share is full.
    /// `None` if it is not: the response is then counted only when it reaches its connection.
    pub async fn wait_for_responses(&self, bytes: usize) -> Option<Reservation> {
        let share = &self.0.responses;
        if bytes < MIN_COUNTED_BYTES || !share.is_full() {
            return None;
        }
        Some(share.reserve(bytes, &self.0.clients).await)
    }

    /// The share for a response of this size, if it is counted.
    pub(crate) fn share_for(&self, bytes: usize) -> Option<&Arc<Responses>> {
        match bytes {
            ..MIN_COUNTED_BYTES => None,
            MIN_COUNTED_BYTES..LARGE_RESPONSE_BYTES => Some(&self.0.responses),
            _ => Some(&self.0.large_responses),
        }
    }
}

impl Responses {
    pub fn new(max_bytes: usize) -> Arc<Self> {
        Arc::new(Self {
            max_bytes,
            bytes: AtomicUsize::new(0),
            first_waiter: Mutex::new(None),
            freed: Notify::new(),
        })
    }

    pub fn is_full(&self) -> bool {
        self.bytes.load(Relaxed) >= self.max_bytes
    }

    /// Waits in order of arrival until the share is not full, then reserves `bytes`.
    pub async fn reserve(self: &Arc<Self>, bytes: usize, clients: &Clients) -> Reservation {
        let mut check = self.first_waiter.lock().await;
        while self.is_full() {
            let deadline = check.get_or_insert_with(|| clients.begin_check()).deadline;
            // `Notify` stores a permit, so a release since the check above is not missed.
            if timeout_at(deadline, self.freed.notified()).await.is_err()
                && let Some(check) = check.take()
            {
                check.finish();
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
        let before = self.share.bytes.fetch_sub(self.bytes, Relaxed);
        if before >= self.share.max_bytes && !self.share.is_full() {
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
        let budget = Budget::new(4 * SHARE as u64);
        assert!(budget.wait_for_responses(SHARE).await.is_none());
        let first = budget.0.responses.hold(SHARE);
        assert!(!budget.admits_response(MIN_COUNTED_BYTES));
        assert!(budget.admits_response(MIN_COUNTED_BYTES - 1));
        assert!(budget.admits_response(LARGE_RESPONSE_BYTES));
        let (done, mut order) = tokio::sync::mpsc::unbounded_channel();
        for n in 0..3 {
            let done = done.clone();
            let budget = budget.clone();
            tokio::spawn(async move { done.send((n, budget.wait_for_responses(SHARE).await)) });
            tokio::task::yield_now().await;
        }
        assert!(order.try_recv().is_err());
        drop(first);
        for expected in 0..3 {
            let (n, held) = order.recv().await.unwrap();
            assert_eq!(n, expected);
            tokio::time::sleep(Duration::from_secs(60)).await;
            assert!(order.try_recv().is_err(), "{n} holds it all");
            drop(held);
        }
        assert_eq!(budget.0.responses.bytes.load(Relaxed), 0);
    }
}
