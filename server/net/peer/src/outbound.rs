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

use crate::codec::Stream;

/// Bytes that may wait for one connection. Raft itself bounds what it sends ahead to a follower.
const MAX_QUEUED_BYTES: usize = 64 << 20;
/// The keepalive interval of an idle stream: etcd closes one that is silent for five seconds.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(1600);

/// The sending end of a stream.
pub(crate) struct Outbound {
    stream: Stream,
    attached: Mutex<Option<AttachedStream>>,
    sent_bytes: AtomicU64,
}

struct AttachedStream {
    frames: mpsc::UnboundedSender<Bytes>,
    queued_bytes: Arc<AtomicUsize>,
}

impl Outbound {
    pub fn new(stream: Stream) -> Self {
        Self {
            stream,
            attached: Mutex::new(None),
            sent_bytes: AtomicU64::new(0),
        }
    }

    /// Attaches a connection; an older one ends.
    pub fn attach(&self) -> Frames {
        let (frames, receiver) = mpsc::unbounded_channel();
        let queued_bytes = Arc::new(AtomicUsize::new(0));
        *self.attached.lock() = Some(AttachedStream {
            frames,
            queued_bytes: Arc::clone(&queued_bytes),
        });
        Frames {
            stream: self.stream,
            receiver,
            queued_bytes,
            heartbeat: None,
        }
    }

    /// Ends the connection, if there is one.
    pub fn detach(&self) {
        *self.attached.lock() = None;
    }

    /// Bytes of messages that were sent.
    pub fn sent_bytes(&self) -> u64 {
        self.sent_bytes.load(Ordering::Relaxed)
    }

    /// Sends a message, if a connection is there and keeps up.
    pub fn send(&self, message: &Message) -> bool {
        let mut attached = self.attached.lock();
        let Some(connection) = &*attached else {
            return false;
        };
        if connection.queued_bytes.load(Ordering::Relaxed) > MAX_QUEUED_BYTES {
            return false;
        }
        let frame = self.stream.encode(message);
        connection
            .queued_bytes
            .fetch_add(frame.len(), Ordering::Relaxed);
        let length = frame.len() as u64;
        let sent = connection.frames.send(frame).is_ok();
        if sent {
            self.sent_bytes.fetch_add(length, Ordering::Relaxed);
        } else {
            *attached = None;
        }
        sent
    }
}

/// The body of a stream's response: frames as they come, heartbeats in between.
pub(crate) struct Frames {
    stream: Stream,
    receiver: mpsc::UnboundedReceiver<Bytes>,
    queued_bytes: Arc<AtomicUsize>,
    /// Created by the first poll, on the runtime of the connection. That of the handler may shut down earlier, and its
    /// timers then panic.
    heartbeat: Option<Interval>,
}

impl Frames {
    fn heartbeat(&mut self) -> &mut Interval {
        self.heartbeat.get_or_insert_with(|| {
            let mut heartbeat = interval(HEARTBEAT_INTERVAL);
            heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
            heartbeat
        })
    }
}

impl tokio_stream::Stream for Frames {
    type Item = Result<Bytes, std::convert::Infallible>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        match self.receiver.poll_recv(cx) {
            Poll::Ready(Some(frame)) => {
                self.queued_bytes.fetch_sub(frame.len(), Ordering::Relaxed);
                self.heartbeat().reset();
                Poll::Ready(Some(Ok(frame)))
            }
            Poll::Ready(None) => Poll::Ready(None),
            Poll::Pending => match self.heartbeat().poll_tick(cx) {
                Poll::Ready(_) => Poll::Ready(Some(Ok(self.stream.heartbeat()))),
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
        let outbound = Outbound::new(Stream::Append);
        let mut frames = runtime().block_on(async { outbound.attach() });
        let first = runtime().block_on(frames.next());
        assert_eq!(first, Some(Ok(Stream::Append.heartbeat())));
    }
}
