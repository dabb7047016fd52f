//! A connection that fails once its server is no longer trusted. The check is in the stream, so it covers every use:
//! a response without end, a long upload, and a connection in a pool.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll},
};

use hyper::rt::{Read, ReadBufCursor, Write};
use hyper_rustls::MaybeHttpsStream;
use hyper_util::{
    client::legacy::connect::{Connected, Connection},
    rt::TokioIo,
};
use tls::{CertificateDer, ServerName, ServerTrustWatch};
use tokio::sync::oneshot;

type Inner = MaybeHttpsStream<TokioIo<address::Stream>>;

/// A connection, with or without TLS. One task must do both its reads and its writes.
pub struct Stream {
    inner: Inner,
    /// Gets the reason when the trust ends. `None` if it cannot end, or has ended.
    withdrawal: Option<oneshot::Receiver<String>>,
    /// Why the server is no longer trusted.
    rejection: Option<String>,
}

impl Stream {
    pub(crate) fn new(inner: Inner) -> Self {
        Self {
            inner,
            withdrawal: None,
            rejection: None,
        }
    }

    pub(crate) fn end_with_trust(
        mut self,
        trust: ServerTrustWatch,
        host: ServerName<'static>,
    ) -> Self {
        self.withdrawal = Some(trust.spawn(host, self.certificates().to_vec()));
        self
    }

    /// The certificates that the server has presented, its own first. Empty without TLS.
    pub fn certificates(&self) -> &[CertificateDer<'static>] {
        match &self.inner {
            MaybeHttpsStream::Https(stream) => {
                let (_, session) = stream.inner().get_ref();
                session.peer_certificates().unwrap_or_default()
            }
            MaybeHttpsStream::Http(_) => &[],
        }
    }

    /// The connection, while its server is trusted. The end of the trust wakes the task, also on an idle connection.
    fn trusted(&mut self, context: &mut Context<'_>) -> io::Result<Pin<&mut Inner>> {
        if let Some(withdrawal) = &mut self.withdrawal
            && let Poll::Ready(reason) = Pin::new(withdrawal).poll(context)
        {
            self.withdrawal = None;
            self.rejection = reason.ok();
        }
        match &self.rejection {
            Some(reason) => Err(io::Error::new(
                io::ErrorKind::ConnectionAborted,
                reason.clone(),
            )),
            None => Ok(Pin::new(&mut self.inner)),
        }
    }
}

impl Connection for Stream {
    fn connected(&self) -> Connected {
        self.inner.connected()
    }
}

impl Read for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        self.trusted(context)?.poll_read(context, buffer)
    }
}

impl Write for Stream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.trusted(context)?.poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.trusted(context)?.poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.trusted(context)?.poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.trusted(context)?.poll_shutdown(context)
    }
}
