//! Keeps the alert with which a server refuses a client's certificate.
//!
//! In TLS 1.3 that alert comes after the client has finished its handshake. hyper then reports whatever it notices first,
//! such as a broken pipe or a closed connection.

use std::{
    io::{self, ErrorKind, IoSlice},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use connector::Stream;
use hyper::rt::{Read, ReadBufCursor, Write};
use parking_lot::Mutex;

/// The alert that has refused the newest connection of a channel, if any.
pub(crate) type LastAlert = Arc<Mutex<Option<String>>>;

/// A connection that records its refusal.
pub(crate) struct AlertRecorder {
    stream: Stream,
    /// `None` once the server has accepted the connection.
    last_alert: Option<LastAlert>,
}

impl AlertRecorder {
    pub fn new(stream: Stream, last_alert: LastAlert) -> Self {
        let last_alert = (!stream.certificates().is_empty()).then_some(last_alert);
        Self { stream, last_alert }
    }

    /// Lets a write to a server that has closed the connection pass. The next read has the reason.
    fn defer_error<T>(&self, written: Poll<io::Result<T>>, success: T) -> Poll<io::Result<T>> {
        match written {
            Poll::Ready(Err(_)) if self.last_alert.is_some() => Poll::Ready(Ok(success)),
            written => written,
        }
    }
}

impl Read for AlertRecorder {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        let read = ready!(Pin::new(&mut self.stream).poll_read(cx, buffer));
        if let (Some(last_alert), Err(error)) = (self.last_alert.take(), &read)
            && error.kind() == ErrorKind::InvalidData
        {
            *last_alert.lock() = Some(error.to_string());
        }
        Poll::Ready(read)
    }
}

impl Write for AlertRecorder {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.defer_error(written, bytes.len())
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        self.defer_error(written, slices.iter().map(|slice| slice.len()).sum())
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(cx);
        self.defer_error(flushed, ())
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
