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
use crate::{CountedRequest, Service};

/// Why a body has ended early.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Aborted {
    /// Its stream or connection has ended.
    #[error("the client canceled the request or closed the connection")]
    Canceled,
    /// [`Service::count_request`] has refused its bytes.
    #[error("the server has no memory for the request")]
    Refused,
}

/// The body of a request. Reading it reopens the client's windows.
#[derive(Debug)]
pub struct RequestBody {
    stream_id: u32,
    pipe: Arc<Mutex<Pipe>>,
    signals: Arc<Signals>,
}

/// The connection's end of a body. Dropping it early aborts the body.
#[derive(Debug)]
pub(super) struct BodySender(Arc<Mutex<Pipe>>);

/// The state that a [`BodySender`] shares with its [`RequestBody`].
#[derive(Debug, Default)]
struct Pipe {
    /// All unread frames in one buffer, so that tiny ones cost no more than their bytes.
    unread: Vec<u8>,
    /// Counts them for their client. A busy server reads thousands of sockets before it runs their handlers.
    counted: Option<CountedRequest>,
    /// How the body ended; `None` while it is open.
    end: Option<Result<(), Aborted>>,
    reader_waker: Option<Waker>,
    is_reader_dropped: bool,
}

impl Pipe {
    fn count(&mut self, service: &impl Service) {
        self.counted = None;
        match service.count_request(self.unread.len()) {
            Ok(counted) => self.counted = counted,
            Err(refusal) => self.abort(refusal),
        }
    }

    /// An aborted request is not served, so its data is freed at once.
    fn abort(&mut self, reason: Aborted) {
        (self.unread, self.counted) = (Vec::new(), None);
        self.end = Some(Err(reason));
    }
}

/// Creates a body that begins with `unread`.
pub(super) fn open(
    stream_id: u32,
    unread: Vec<u8>,
    signals: &Arc<Signals>,
    service: &impl Service,
) -> (BodySender, RequestBody) {
    let mut pipe = Pipe {
        unread,
        ..Pipe::default()
    };
    pipe.count(service);
    let pipe = Arc::new(Mutex::new(pipe));
    let body = RequestBody {
        stream_id,
        pipe: Arc::clone(&pipe),
        signals: Arc::clone(signals),
    };
    (BodySender(pipe), body)
}

impl BodySender {
    pub fn push(&self, data: &[u8], service: &impl Service) {
        self.update_and_wake_reader(|pipe| {
            if pipe.end.is_none() {
                pipe.unread.extend_from_slice(data);
                pipe.count(service);
            }
        });
    }

    pub fn finish(self) {
        self.update_and_wake_reader(|pipe| _ = pipe.end.get_or_insert(Ok(())));
    }

    pub fn is_reader_dropped(&self) -> bool {
        self.0.lock().is_reader_dropped
    }

    fn update_and_wake_reader(&self, update: impl FnOnce(&mut Pipe)) {
        let mut pipe = self.0.lock();
        update(&mut pipe);
        let reader_waker = pipe.reader_waker.take();
        drop(pipe);
        if let Some(reader_waker) = reader_waker {
            reader_waker.wake();
        }
    }
}

impl Drop for BodySender {
    fn drop(&mut self) {
        self.update_and_wake_reader(|pipe| {
            if pipe.end.is_none() {
                pipe.abort(Aborted::Canceled);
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
            pipe.counted = None;
            drop(pipe);
            self.signals.report_consumed(self.stream_id, data.len());
            return Poll::Ready(Some(Ok(Frame::data(data.into()))));
        }
        match pipe.end {
            Some(Ok(())) => Poll::Ready(None),
            Some(Err(aborted)) => Poll::Ready(Some(Err(aborted))),
            None => {
                pipe.reader_waker = Some(cx.waker().clone());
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
        let is_open = matches!(pipe.end, None | Some(Err(Aborted::Refused)));
        drop(pipe);
        // Wake the connection's task, so that it discards the rest of the request.
        if is_open {
            self.signals.report_ready(self.stream_id);
        }
    }
}
