//! The body of a request, between the connection's task and its reader.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker},
};

use bytes::Bytes;
use http_body::{Body, Frame};
use parking_lot::Mutex;

use super::signals::Signals;

/// The error of a body whose stream or connection ended before it did.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the client canceled the request or closed the connection")]
pub struct Aborted;

/// The body of a request. Reading it reopens the client's windows.
#[derive(Debug)]
pub struct RequestBody {
    stream: u32,
    pipe: Arc<Mutex<Pipe>>,
    signals: Arc<Signals>,
}

/// The connection's end of a body. Dropping it early aborts the body.
#[derive(Debug)]
pub(super) struct BodySender(Arc<Mutex<Pipe>>);

#[derive(Debug, Default)]
struct Pipe {
    /// All unread frames in one buffer, so that tiny ones cost no more than their bytes.
    unread: Vec<u8>,
    end: Option<Result<(), Aborted>>,
    reader: Option<Waker>,
    is_reader_dropped: bool,
}

/// Creates a body that begins with `unread`.
pub(super) fn open(
    stream: u32,
    unread: Vec<u8>,
    signals: &Arc<Signals>,
) -> (BodySender, RequestBody) {
    let pipe = Arc::new(Mutex::new(Pipe {
        unread,
        ..Pipe::default()
    }));
    let body = RequestBody {
        stream,
        pipe: Arc::clone(&pipe),
        signals: Arc::clone(signals),
    };
    (BodySender(pipe), body)
}

impl BodySender {
    pub fn push(&self, data: &[u8]) {
        self.change(|pipe| pipe.unread.extend_from_slice(data));
    }

    pub fn finish(self) {
        self.change(|pipe| pipe.end = Some(Ok(())));
    }

    pub fn is_reader_dropped(&self) -> bool {
        self.0.lock().is_reader_dropped
    }

    fn change(&self, change: impl FnOnce(&mut Pipe)) {
        let mut pipe = self.0.lock();
        change(&mut pipe);
        let reader = pipe.reader.take();
        drop(pipe);
        if let Some(reader) = reader {
            reader.wake();
        }
    }
}

impl Drop for BodySender {
    fn drop(&mut self) {
        self.change(|pipe| {
            if pipe.end.is_none() {
                pipe.unread = Vec::new();
                pipe.end = Some(Err(Aborted));
            }
        });
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = Aborted;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Aborted>>> {
        let mut pipe = self.pipe.lock();
        if !pipe.unread.is_empty() {
            let data = std::mem::take(&mut pipe.unread);
            drop(pipe);
            self.signals.report_consumed(self.stream, data.len());
            return Poll::Ready(Some(Ok(Frame::data(data.into()))));
        }
        match pipe.end {
            Some(end) => Poll::Ready(end.err().map(Err)),
            None => {
                pipe.reader = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        let pipe = self.pipe.lock();
        pipe.unread.is_empty() && pipe.end == Some(Ok(()))
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        let mut pipe = self.pipe.lock();
        pipe.is_reader_dropped = true;
        let is_open = pipe.end.is_none();
        drop(pipe);
        if is_open {
            self.signals.report_ready(self.stream);
        }
    }
}
