//! How calls, and the tasks that read their bodies, notify the connection's task.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Wake, Waker},
};

use parking_lot::Mutex;

/// The connection's task is woken once handlers have consumed this many request bytes. Fewer are not worth a wake-up.
const WAKE_BYTES: usize = 64 << 10;

/// The notifications of one connection.
#[derive(Debug, Default)]
pub(super) struct Signals(Mutex<Pending>);

#[derive(Debug, Default)]
struct Pending {
    /// The streams whose calls must be polled.
    ready_streams: Vec<u32>,
    /// Streams, and how many bytes of their requests were consumed.
    consumed_by_stream: Vec<(u32, usize)>,
    consumed_bytes: usize,
    /// The waker of the connection's task. Set only while the task sleeps, so a batch of notifications wakes it once.
    task_waker: Option<Waker>,
}

impl Signals {
    /// Records that the connection's task is running, so that notifications need not wake it.
    pub fn clear_waker(&self) {
        self.0.lock().task_waker = None;
    }

    /// Registers the connection's task for a wake-up. Returns false, without registering, if work is already pending.
    pub fn register_waker_if_idle(&self, task_waker: &Waker) -> bool {
        let mut pending = self.0.lock();
        let is_idle = pending.ready_streams.is_empty() && pending.consumed_bytes < WAKE_BYTES;
        if is_idle {
            pending.task_waker = Some(task_waker.clone());
        }
        is_idle
    }

    /// Takes the ready stream IDs and the (stream ID, consumed bytes) pairs by swapping. Both arguments must be empty.
    pub fn take(&self, ready_streams: &mut Vec<u32>, consumed_by_stream: &mut Vec<(u32, usize)>) {
        let mut pending = self.0.lock();
        std::mem::swap(&mut pending.ready_streams, ready_streams);
        std::mem::swap(&mut pending.consumed_by_stream, consumed_by_stream);
        pending.consumed_bytes = 0;
    }

    /// Asks the connection's task to poll the call on `stream`.
    pub fn report_ready(&self, stream: u32) {
        let mut pending = self.0.lock();
        pending.ready_streams.push(stream);
        let task_waker = pending.task_waker.take();
        drop(pending);
        if let Some(task_waker) = task_waker {
            task_waker.wake();
        }
    }

    /// Reports that a handler has read `bytes` of a request's body, so that the client's windows can reopen.
    pub fn report_consumed(&self, stream: u32, bytes: usize) {
        let mut pending = self.0.lock();
        pending.consumed_by_stream.push((stream, bytes));
        pending.consumed_bytes += bytes;
        let should_wake = pending.consumed_bytes >= WAKE_BYTES;
        let task_waker = pending.task_waker.take_if(|_| should_wake);
        drop(pending);
        if let Some(task_waker) = task_waker {
            task_waker.wake();
        }
    }
}

/// The waker of one call.
#[derive(Debug)]
pub(super) struct CallWaker {
    stream: u32,
    /// Whether the stream has been reported as ready since the call was last polled.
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

    /// Lets the next wake-up notify the connection's task again. It must precede each poll. The swap synchronizes with
    /// wake-ups that found the flag already set, so the poll sees their effects.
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
