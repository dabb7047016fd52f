//! The send queue for one member and one stream. It is bounded by bytes, and is attached to a connection whenever the
//! other side opens one.

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use proto::raftpb::Message;
use tokio::{
    sync::mpsc,
    time::{Interval, MissedTickBehavior, interval},
};

use crate::codec::StreamKind;

/// Maximum number of bytes queued for one connection. Raft also limits how much it sends ahead to a follower.
const MAX_QUEUED_BYTES: usize = 64 << 20;
/// How often an idle stream sends a link heartbeat (not raft's): three times in the 5 s after which etcd closes it.
const LINK_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(1600);

/// The sending end of a stream.
pub(crate) struct Outbound {
    stream_kind: StreamKind,
    attached: Mutex<Option<AttachedConnection>>,
    sent_bytes: AtomicU64,
}

/// The queue of the connection that currently carries the stream.
struct AttachedConnection {
    frame_sender: mpsc::UnboundedSender<Bytes>,
    queued_bytes: Arc<AtomicUsize>,
}

impl Outbound {
    pub fn new(stream_kind: StreamKind) -> Self {
        Self {
            stream_kind,
            attached: Mutex::new(None),
            sent_bytes: AtomicU64::new(0),
        }
    }

    /// Attaches a new connection and returns its response body. The previous connection, if any, ends.
    pub fn attach(&self) -> Frames {
        let (frame_sender, receiver) = mpsc::unbounded_channel();
        let queued_bytes = Arc::new(AtomicUsize::new(0));
        *self.attached.lock() = Some(AttachedConnection {
            frame_sender,
            queued_bytes: Arc::clone(&queued_bytes),
        });
        Frames {
            stream_kind: self.stream_kind,
            receiver,
            queued_bytes,
            heartbeat_timer: None,
        }
    }

    /// Ends the connection, if there is one.
    pub fn detach(&self) {
        *self.attached.lock() = None;
    }

    /// The total bytes of all messages that were ever queued for sending.
    pub fn sent_bytes(&self) -> u64 {
        self.sent_bytes.load(Ordering::Relaxed)
    }

    /// Queues a message. Returns false if no connection is attached, or its queue is full.
    pub fn send(&self, message: &Message) -> bool {
        let mut attached = self.attached.lock();
        let Some(connection) = &*attached else {
            return false;
        };
        if connection.queued_bytes.load(Ordering::Relaxed) > MAX_QUEUED_BYTES {
            return false;
        }
        let frame = self.stream_kind.encode(message);
        connection
            .queued_bytes
            .fetch_add(frame.len(), Ordering::Relaxed);
        let length = frame.len() as u64;
        let is_queued = connection.frame_sender.send(frame).is_ok();
        if is_queued {
            self.sent_bytes.fetch_add(length, Ordering::Relaxed);
        } else {
            // The connection has closed and dropped its end of the queue.
            *attached = None;
        }
        is_queued
    }
}

/// The body of a stream's response: frames as they come, heartbeats in between.
pub(crate) struct Frames {
    stream_kind: StreamKind,
    receiver: mpsc::UnboundedReceiver<Bytes>,
    queued_bytes: Arc<AtomicUsize>,
    /// The heartbeat timer. It is created by the first poll, so that it belongs to the connection's runtime. The
    /// handler's runtime may shut down earlier, and a timer of a stopped runtime panics.
    heartbeat_timer: Option<Interval>,
}

impl Frames {
    fn heartbeat_timer(&mut self) -> &mut Interval {
        self.heartbeat_timer.get_or_insert_with(|| {
            let mut heartbeat_timer = interval(LINK_HEARTBEAT_INTERVAL);
            heartbeat_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
            heartbeat_timer
        })
    }
}

impl tokio_stream::Stream for Frames {
    type Item = Result<Bytes, std::convert::Infallible>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        match self.receiver.poll_recv(cx) {
            Poll::Ready(Some(frame)) => {
                self.queued_bytes.fetch_sub(frame.len(), Ordering::Relaxed);
                self.heartbeat_timer().reset();
                Poll::Ready(Some(Ok(frame)))
            }
            Poll::Ready(None) => Poll::Ready(None),
            Poll::Pending => match self.heartbeat_timer().poll_tick(cx) {
                Poll::Ready(_) => Poll::Ready(Some(Ok(self.stream_kind.heartbeat()))),
                Poll::Pending => Poll::Pending,
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::runtime::Builder;
    use tokio_stream::StreamExt;

    use super::*;

    #[test]
    fn stream_outlives_handler_runtime() {
        let runtime = || Builder::new_current_thread().enable_time().build().unwrap();
        let outbound = Outbound::new(StreamKind::Append);
        // Attach on a runtime that is dropped at once, and poll on another one. The heartbeat timer must still work.
        let mut frames = runtime().block_on(async { outbound.attach() });
        let first = runtime().block_on(frames.next());
        assert_eq!(first, Some(Ok(StreamKind::Append.heartbeat())));
    }
}
