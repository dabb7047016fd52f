//! How calls, and the tasks that read their bodies, notify the connection's task.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Wake, Waker},
};

use parking_lot::Mutex;

/// Consumed bytes of requests that are worth a wake-up. Fewer wait for the connection's next turn.
const WAKE_BYTES: usize = 64 << 10;

/// The notifications of one connection.
#[derive(Debug, Default)]
pub(super) struct Signals(Mutex<Pending>);

#[derive(Debug, Default)]
struct Pending {
    /// The streams whose calls must be polled.
    ready: Vec<u32>,
    /// Streams, and how many bytes of their requests were consumed.
    consumed: Vec<(u32, usize)>,
    consumed_bytes: usize,
    /// Set only while the task sleeps, so a batch of notifications wakes it once.
    task: Option<Waker>,
}

impl Signals {
    /// Records that the task runs.
    pub fn unpark(&self) {
        self.0.lock().task = None;
    }

    /// Registers the task for a wake-up. Returns false if it has work instead.
    pub fn park(&self, task: &Waker) -> bool {
        let mut pending = self.0.lock();
        let is_idle = pending.ready.is_empty() && pending.consumed_bytes < WAKE_BYTES;
        if is_idle {
            pending.task = Some(task.clone());
        }
        is_idle
    }

    /// Moves the notifications into two empty lists.
    pub fn take(&self, ready: &mut Vec<u32>, consumed: &mut Vec<(u32, usize)>) {
        let mut pending = self.0.lock();
        std::mem::swap(&mut pending.ready, ready);
        std::mem::swap(&mut pending.consumed, consumed);
        pending.consumed_bytes = 0;
    }

    pub fn report_ready(&self, stream: u32) {
        let mut pending = self.0.lock();
        pending.ready.push(stream);
        let task = pending.task.take();
        drop(pending);
        if let Some(task) = task {
            task.wake();
        }
    }

    pub fn report_consumed(&self, stream: u32, bytes: usize) {
        let mut pending = self.0.lock();
        pending.consumed.push((stream, bytes));
        pending.consumed_bytes += bytes;
        let should_wake = pending.consumed_bytes >= WAKE_BYTES;
        let task = pending.task.take_if(|_| should_wake);
        drop(pending);
        if let Some(task) = task {
            task.wake();
        }
    }
}

/// The waker of one call.
#[derive(Debug)]
pub(super) struct CallWaker {
    stream: u32,
    /// Whether the stream is among the ready ones.
    is_reported: AtomicBool,
    signals: Arc<Signals>,
}

impl CallWaker {
    pub fn new(stream: u32, signals: &Arc<Signals>) -> Arc<Self> {
        Arc::new(Self {
            stream,
            is_reported: AtomicBool::new(false),
            signals: Arc::clone(signals),
        })
    }

    /// Call it before the call is polled. A wake-up that found the flag set is then visible to that poll.
    pub fn rearm(&self) {
        self.is_reported.swap(false, Ordering::AcqRel);
    }
}

impl Wake for CallWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.is_reported.swap(true, Ordering::AcqRel) {
            self.signals.report_ready(self.stream);
        }
    }
}
