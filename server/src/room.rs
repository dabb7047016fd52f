//! The memory budget for responses that clients have not read yet.
//!
//! While a budget is full, new responses wait in order of arrival. A response counts until its last byte is sent or its
//! call ends. While responses wait, slow clients that read almost nothing are disconnected, so that they do not block
//! others.

use std::{
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicU8, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    task::AbortHandle,
    time::{Instant, sleep, sleep_until, timeout_at},
};
use tracing::info;

use crate::memory::Shares;

/// The budget for responses and chunks of [`LARGE_RESPONSE_BYTES`] bytes or more. Reads in progress use memory in addition
/// (`node/reads.rs`).
pub(crate) static LARGE_RESPONSES: Budget = Budget::new();
/// The budget for smaller responses. It is separate, so that unread full lists do not block paginated ones.
pub(crate) static RESPONSES: Budget = Budget::new();
/// See [`LARGE_RESPONSES`].
pub(crate) const LARGE_RESPONSE_BYTES: usize = 4 << 20;
/// Smaller responses are not counted.
const MIN_COUNTED_BYTES: usize = 16 << 10;
/// While others wait, a client is disconnected if it reads less than [`MIN_READ_BYTES`] in this time.
const SLOW_CLIENT_TIMEOUT: Duration = Duration::from_secs(10);
/// What a client on a slow network still reads in that time.
const MIN_READ_BYTES: usize = 256 << 10;

/// Sets the size of both budgets. Until then they are unlimited.
pub(crate) fn set_budgets(shares: &Shares) {
    LARGE_RESPONSES.bytes.store(shares.large_responses, Relaxed);
    RESPONSES.bytes.store(shares.responses, Relaxed);
}

/// The budget for a response of this size, if it is counted.
pub(crate) fn budget_for(bytes: usize) -> Option<&'static Budget> {
    match bytes {
        ..MIN_COUNTED_BYTES => None,
        MIN_COUNTED_BYTES..LARGE_RESPONSE_BYTES => Some(&RESPONSES),
        _ => Some(&LARGE_RESPONSES),
    }
}

/// A memory budget with a queue of waiters.
#[derive(Debug)]
pub(crate) struct Budget {
    bytes: AtomicUsize,
    held: AtomicUsize,
    /// Locked by the first waiter. It holds the current check for slow clients, which the next waiter continues.
    next: tokio::sync::Mutex<Option<SlowClientCheck>>,
    freed: Notify,
    trackers: Mutex<Vec<Weak<ConnectionTracker>>>,
}

impl Budget {
    const fn new() -> Self {
        Self {
            bytes: AtomicUsize::new(usize::MAX),
            held: AtomicUsize::new(0),
            next: tokio::sync::Mutex::const_new(None),
            freed: Notify::const_new(),
            trackers: Mutex::new(Vec::new()),
        }
    }

    /// Registers a connection for the slow client check.
    pub fn open(&self, tracker: &Arc<ConnectionTracker>) {
        let mut trackers = self.trackers.lock();
        if trackers.len() == trackers.capacity() {
            trackers.retain(|tracker| tracker.strong_count() > 0);
        }
        trackers.push(Arc::downgrade(tracker));
    }

    /// Whether a new response has to wait.
    pub fn is_full(&self) -> bool {
        self.held.load(Relaxed) >= self.bytes.load(Relaxed)
    }

    /// Waits in FIFO order until the budget is not full, then reserves `bytes`.
    pub async fn take(&'static self, bytes: usize) -> Reservation {
        let mut check = self.next.lock().await;
        while self.is_full() {
            let until = check.get_or_insert_with(|| self.begin_check()).until;
            // `Notify` stores a permit, so a release since the check above is not missed.
            if timeout_at(until, self.freed.notified()).await.is_err()
                && let Some(check) = check.take()
            {
                check.finish();
            }
        }
        self.hold(bytes)
    }

    /// Runs one check for slow clients and disconnects them, even if no response waits.
    pub async fn disconnect_slow_clients(&self) {
        let check = self.begin_check();
        sleep_until(check.until).await;
        check.finish();
    }

    /// Starts a check: records the progress of all connections with unread responses.
    fn begin_check(&self) -> SlowClientCheck {
        let trackers = self.trackers.lock();
        let trackers = trackers.iter().filter_map(Weak::upgrade);
        let waiting = trackers.filter(|tracker| tracker.waiting.load(Relaxed) > 0);
        let seen = waiting.map(|tracker| Progress {
            taken: tracker.taken.load(Relaxed),
            emptied: tracker.emptied.load(Relaxed),
            tracker,
        });
        SlowClientCheck {
            until: Instant::now() + SLOW_CLIENT_TIMEOUT,
            seen: seen.collect(),
        }
    }

    /// Counts `bytes` until the guard is dropped, even if the budget is full. The memory is already allocated.
    pub fn hold(&'static self, bytes: usize) -> Reservation {
        self.held.fetch_add(bytes, Relaxed);
        Reservation {
            budget: self,
            bytes,
        }
    }
}

/// Bytes that count against a budget until this is dropped.
#[derive(Debug)]
pub(crate) struct Reservation {
    budget: &'static Budget,
    bytes: usize,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let before = self.budget.held.fetch_sub(self.bytes, Relaxed);
        if before >= self.budget.bytes.load(Relaxed) && !self.budget.is_full() {
            self.budget.freed.notify_one();
        }
    }
}

/// Tracks the calls and the unread responses of one connection.
#[derive(Debug, Default)]
pub(crate) struct ConnectionTracker {
    /// Bytes of responses that the client has not read yet.
    waiting: AtomicUsize,
    /// How often `waiting` dropped to zero.
    emptied: AtomicUsize,
    /// Bytes that the client has read.
    taken: AtomicUsize,
    calls: AtomicUsize,
    /// The input since the last call began: one of the three constants below.
    input: AtomicU8,
    task: OnceLock<AbortHandle>,
}

const NOTHING: u8 = 0;
const BEGINNING: u8 = 1;
/// The beginning of a request that was already there at the previous check.
const OLD_BEGINNING: u8 = 2;

impl ConnectionTracker {
    /// Counts a call until the guard is dropped.
    pub fn call(self: &Arc<Self>) -> Call {
        self.calls.fetch_add(1, Relaxed);
        self.input.store(NOTHING, Relaxed);
        Call(Arc::clone(self))
    }

    /// Records input from the client.
    pub fn record_input(&self) {
        if self.is_idle() && self.input.load(Relaxed) == NOTHING {
            self.input.store(BEGINNING, Relaxed);
        }
    }

    /// Returns when a partial request has not become a call within one to two times `patience`.
    pub async fn wait_stalled(&self, patience: Duration) {
        loop {
            sleep(patience).await;
            match self.input.load(Relaxed) {
                OLD_BEGINNING => return,
                BEGINNING => self.input.store(OLD_BEGINNING, Relaxed),
                _ => {}
            }
        }
    }

    /// Whether the connection has no active call.
    pub fn is_idle(&self) -> bool {
        self.calls.load(Relaxed) == 0
    }

    /// Sets the task that serves the connection. It is aborted if the client is too slow.
    pub fn set_task(&self, task: AbortHandle) {
        // Called only once.
        let _ = self.task.set(task);
    }
}

/// An active call.
#[derive(Debug)]
pub(crate) struct Call(Arc<ConnectionTracker>);

impl Call {
    /// Counts a response, or a chunk of one, until the client has read it.
    pub fn count_response(&self, budget: &'static Budget, bytes: usize) -> UnreadResponse {
        self.0.waiting.fetch_add(bytes, Relaxed);
        UnreadResponse {
            tracker: Arc::clone(&self.0),
            held: budget.hold(bytes),
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.0.calls.fetch_sub(1, Relaxed);
    }
}

/// A response that its client has not read yet.
#[derive(Debug)]
pub(crate) struct UnreadResponse {
    tracker: Arc<ConnectionTracker>,
    held: Reservation,
}

impl UnreadResponse {
    /// Records that the client has read `bytes` more.
    pub fn take(&self, bytes: usize) {
        self.tracker.taken.fetch_add(bytes, Relaxed);
    }
}

impl Drop for UnreadResponse {
    fn drop(&mut self) {
        let before = self.tracker.waiting.fetch_sub(self.held.bytes, Relaxed);
        if before == self.held.bytes {
            self.tracker.emptied.fetch_add(1, Relaxed);
        }
    }
}

/// A check for slow clients: their progress at its start, and its deadline.
#[derive(Debug)]
struct SlowClientCheck {
    until: Instant,
    seen: Vec<Progress>,
}

/// The progress of one connection at the start of a check.
#[derive(Debug)]
struct Progress {
    tracker: Arc<ConnectionTracker>,
    taken: usize,
    emptied: usize,
}

impl SlowClientCheck {
    /// Disconnects the clients that have read too little since the start of the check.
    fn finish(self) {
        for seen in self.seen {
            seen.disconnect_if_slow();
        }
    }
}

impl Progress {
    fn disconnect_if_slow(&self) {
        let taken = self.tracker.taken.load(Relaxed).wrapping_sub(self.taken);
        let waited = self.tracker.emptied.load(Relaxed) == self.emptied;
        if waited
            && taken < MIN_READ_BYTES
            && let Some(task) = self.tracker.task.get()
        {
            info!(
                "waiting-bytes" = self.tracker.waiting.load(Relaxed),
                "taken-bytes" = taken,
                "disconnected a slow client: it does not read its responses, and other clients wait for memory"
            );
            task.abort();
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn waiters_get_budget_in_order() {
        static BUDGET: Budget = Budget::new();
        BUDGET.bytes.store(100, Relaxed);
        let first = BUDGET.take(60).await;
        let second = BUDGET.take(60).await;
        assert!(BUDGET.is_full());
        let (done, mut order) = tokio::sync::mpsc::unbounded_channel();
        for n in 0..3 {
            let done = done.clone();
            tokio::spawn(async move { done.send((n, BUDGET.take(100).await)) });
            tokio::task::yield_now().await;
        }
        assert!(order.try_recv().is_err());
        drop((first, second));
        for expected in 0..3 {
            let (n, held) = order.recv().await.unwrap();
            assert_eq!(n, expected);
            tokio::time::sleep(SLOW_CLIENT_TIMEOUT * 3).await;
            assert!(order.try_recv().is_err(), "{n} holds it all");
            drop(held);
        }
        assert_eq!(BUDGET.held.load(Relaxed), 0);
    }

    /// A connection that reads `bytes` each second.
    fn connection(
        budget: &'static Budget,
        bytes: usize,
    ) -> (tokio::task::JoinHandle<()>, Arc<ConnectionTracker>) {
        let tracker = Arc::new(ConnectionTracker::default());
        budget.open(&tracker);
        let answer = tracker.call().count_response(budget, 100);
        let task = tokio::spawn(async move {
            loop {
                tokio::time::sleep(Duration::from_secs(1)).await;
                answer.take(bytes);
            }
        });
        tracker.set_task(task.abort_handle());
        (task, tracker)
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_client_is_disconnected_when_others_wait() {
        static BUDGET: Budget = Budget::new();
        BUDGET.bytes.store(150, Relaxed);
        let (reads, tracker) = connection(&BUDGET, MIN_READ_BYTES / 5);
        let (sleeps, _) = connection(&BUDGET, 1);
        tokio::time::sleep(SLOW_CLIENT_TIMEOUT * 10).await;
        assert!(!sleeps.is_finished(), "no response waits");
        drop(BUDGET.take(1).await);
        assert!(sleeps.await.unwrap_err().is_cancelled());
        assert!(!reads.is_finished());
        assert_eq!(tracker.waiting.load(Relaxed), 100);
        reads.abort();
    }
}
