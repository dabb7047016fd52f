//! A TLS stream that fails once its client is no longer trusted. The check is in the stream, because a WebSocket takes
//! that to a task of its own.

use std::{
    io::{self, IoSlice},
    net::SocketAddr,
    pin::Pin,
    task::{Context, Poll},
};

use tls::{TlsStream, TrustWatch};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::watch,
};
use tokio_util::task::AbortOnDropHandle;
use tracing::warn;

use super::{DRAIN_TIMEOUT, socket::RawSocket, wait_for_stop};

pub(super) struct SecureStream {
    pub tls: TlsStream<RawSocket>,
    /// The task that ends when the connection must be cut.
    watcher: Option<AbortOnDropHandle<()>>,
    is_cut: bool,
}

impl SecureStream {
    pub fn new(tls: TlsStream<RawSocket>) -> Self {
        Self {
            tls,
            watcher: None,
            is_cut: false,
        }
    }

    /// Replaces `stop` with a signal that also turns true when the client is no longer trusted. Open requests may then
    /// finish as at a shutdown, before the stream fails.
    pub fn end_with_trust(
        &mut self,
        trust: TrustWatch,
        stop: &mut watch::Receiver<bool>,
        remote: Option<SocketAddr>,
    ) {
        let Some(withdrawn) = trust.until_withdrawn(&self.tls) else {
            return;
        };
        let (stop_connection, own_stop) = watch::channel(false);
        let mut server_stop = std::mem::replace(stop, own_stop);
        self.watcher = Some(AbortOnDropHandle::new(tokio::spawn(async move {
            tokio::select! {
                () = wait_for_stop(&mut server_stop) => {}
                error = withdrawn => {
                    let remote = remote.map(|remote| remote.to_string());
                    warn!("remote-addr" = remote, error, "closing a connection whose certificate is no longer trusted");
                }
            }
            stop_connection.send_replace(true);
            tokio::time::sleep(DRAIN_TIMEOUT).await;
        })));
    }

    fn trusted(&mut self) -> io::Result<Pin<&mut TlsStream<RawSocket>>> {
        if self.is_cut
            || self
                .watcher
                .as_ref()
                .is_some_and(AbortOnDropHandle::is_finished)
        {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        Ok(Pin::new(&mut self.tls))
    }
}

impl AsyncRead for SecureStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // This wakes the reader of an idle connection.
        if self
            .watcher
            .take_if(|watcher| Pin::new(watcher).poll(context).is_ready())
            .is_some()
        {
            self.is_cut = true;
        }
        self.trusted()?.poll_read(context, buffer)
    }
}

impl AsyncWrite for SecureStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.trusted()?.poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.trusted()?.poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.tls.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.trusted()?.poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.trusted()?.poll_shutdown(context)
    }
}
