//! Coalesces the pending output of a connection into one write.
//!
//! HTTP/2 splits a response into frames of 16 KiB, because most clients accept no larger ones. h2 writes and flushes
//! each frame separately. Over loopback that costs three times the CPU of a single write, and twice the CPU in the
//! client. So frames are buffered while the connection is polled, and written when it has no more work.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::{pings::Pings, room::ConnectionTracker};

/// Maximum size of the buffer. A full buffer is written at once.
const GATHER_BYTES: usize = 128 << 10;
/// Initial size of the buffer. An idle connection keeps no larger one.
const IDLE_BYTES: usize = 4 << 10;

/// The buffering stream that the connection uses.
pub(crate) struct BufferedStream<S>(Arc<Mutex<Inner<S>>>);

/// Writes the buffer of a connection to the socket.
pub(crate) struct Writer<S>(Arc<Mutex<Inner<S>>>);

struct Inner<S> {
    stream: S,
    /// Bytes that were read before the HTTP connection began.
    opening: Bytes,
    tracker: Arc<ConnectionTracker>,
    /// Enforces the ping policy, if there is one.
    pings: Option<Pings>,
    gathered: Vec<u8>,
    /// How many bytes of the buffer are written already.
    written: usize,
    /// Whether a [`Writer`] writes the buffer after each poll. Otherwise a flush writes it, which an upgraded
    /// connection needs.
    deferred: bool,
}

/// Splits a stream into the half that the connection uses and its writer. `opening` was already read from the stream.
/// `tracker` is notified of all input. A client that violates the policy in `pings` gets a GOAWAY and is disconnected.
pub(crate) fn split_stream<S>(
    stream: S,
    opening: Bytes,
    tracker: Arc<ConnectionTracker>,
    pings: Option<Pings>,
) -> (BufferedStream<S>, Writer<S>) {
    let inner = Arc::new(Mutex::new(Inner {
        stream,
        opening,
        tracker,
        pings,
        gathered: Vec::new(),
        written: 0,
        deferred: true,
    }));
    (BufferedStream(Arc::clone(&inner)), Writer(inner))
}

impl<S: AsyncWrite + Unpin> Writer<S> {
    /// Polls a connection to completion and writes its buffer.
    ///
    /// # Errors
    /// The connection fails, or the peer accepts no more data.
    pub async fn serve<E: From<io::Error>>(
        self,
        connection: impl Future<Output = Result<(), E>>,
    ) -> Result<(), E> {
        let mut connection = std::pin::pin!(connection);
        let mut ended = false;
        let served = std::future::poll_fn(|cx| {
            // Not under the lock: the connection takes it to read and write.
            let polled = if ended {
                Poll::Ready(Ok(()))
            } else {
                connection.as_mut().poll(cx)
            };
            let mut inner = self.0.lock();
            ended = polled.is_ready() || inner.queue_goaway();
            inner.deferred = !ended;
            let written = inner.poll_write_out(cx);
            if let Poll::Ready(Err(error)) = polled {
                // The connection's error frames were written, if the socket accepted them without blocking.
                return Poll::Ready(Err(error));
            }
            // If the socket is full, this task is woken when it is writable again.
            ready!(written)?;
            if ended {
                Poll::Ready(Ok(()))
            } else {
                Poll::Pending
            }
        });
        served.await
    }
}

impl<S: AsyncRead + Unpin> Inner<S> {
    fn poll_read(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        if self.opening.is_empty() {
            ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
        } else {
            let length = self.opening.len().min(buf.remaining());
            buf.put_slice(&self.opening.split_to(length));
        }
        let received = &buf.filled()[before..];
        if !received.is_empty() {
            self.tracker.record_input();
        }
        if let Some(pings) = &mut self.pings {
            pings.receive(received);
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> Inner<S> {
    /// Queues a GOAWAY at the next frame boundary if the client violated the ping policy. Returns whether it did.
    fn queue_goaway(&mut self) -> bool {
        let goaway = self.pings.as_ref().and_then(Pings::goaway);
        if let Some(goaway) = &goaway {
            self.pings = None;
            self.gathered.extend_from_slice(goaway);
        }
        goaway.is_some()
    }

    /// Buffers as many bytes as fit. Waits if the buffer is full.
    fn poll_gather(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if self.gathered.len() >= GATHER_BYTES {
            ready!(self.poll_write_out(cx))?;
        }
        let taken = bytes.len().min(GATHER_BYTES - self.gathered.len());
        let needed = self.gathered.len() + taken;
        if needed > self.gathered.capacity() {
            // Reserve the full size at once: growing in steps would copy.
            let size = if needed > IDLE_BYTES {
                GATHER_BYTES
            } else {
                IDLE_BYTES
            };
            self.gathered.reserve_exact(size - self.gathered.len());
        }
        self.gathered.extend_from_slice(&bytes[..taken]);
        if let Some(pings) = &mut self.pings {
            pings.send(&bytes[..taken]);
        }
        Poll::Ready(Ok(taken))
    }

    /// Writes the buffer to the socket.
    fn poll_write_out(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.written < self.gathered.len() {
            let rest = &self.gathered[self.written..];
            match ready!(Pin::new(&mut self.stream).poll_write(cx, rest))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.written += written,
            }
        }
        self.written = 0;
        self.gathered.clear();
        self.gathered.shrink_to(IDLE_BYTES);
        Pin::new(&mut self.stream).poll_flush(cx)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for BufferedStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.0.lock().poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for BufferedStream<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.0.lock().poll_gather(cx, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut inner = self.0.lock();
        let mut taken = 0;
        for bytes in slices.iter().filter(|bytes| !bytes.is_empty()) {
            match inner.poll_gather(cx, bytes) {
                Poll::Ready(Ok(part)) => {
                    taken += part;
                    if part < bytes.len() {
                        break;
                    }
                }
                // Report the accepted bytes. The caller retries the rest.
                _ if taken > 0 => break,
                failed => return failed,
            }
        }
        Poll::Ready(Ok(taken))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut inner = self.0.lock();
        if inner.deferred {
            Poll::Ready(Ok(()))
        } else {
            inner.poll_write_out(cx)
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut inner = self.0.lock();
        ready!(inner.poll_write_out(cx))?;
        Pin::new(&mut inner.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    /// A connection that writes pieces and flushes after each, as h2 does.
    async fn pieces(
        mut stream: BufferedStream<impl AsyncWrite + Unpin>,
        sizes: &[usize],
    ) -> io::Result<()> {
        for (n, size) in sizes.iter().enumerate() {
            let piece = vec![n as u8; *size];
            let (head, tail) = piece.split_at(size / 3);
            let mut slices = &mut [IoSlice::new(head), IoSlice::new(&[]), IoSlice::new(tail)][..];
            while !slices.is_empty() {
                let written = stream.write_vectored(slices).await?;
                IoSlice::advance_slices(&mut slices, written);
                while slices.first().is_some_and(|slice| slice.is_empty()) {
                    slices = &mut slices[1..];
                }
            }
            stream.flush().await?;
        }
        Ok(())
    }

    fn expected(sizes: &[usize]) -> Vec<u8> {
        let pieces = sizes.iter().enumerate();
        pieces.flat_map(|(n, size)| vec![n as u8; *size]).collect()
    }

    #[tokio::test]
    async fn all_arrives_in_order_whatever_the_sizes() {
        let sizes = [1, 0, 4096, 9, 16 << 10, 300_000, 7, 128 << 10, 1, 128 << 10];
        // The peer accepts less at a time than the buffer holds.
        for capacity in [100, 20_000, 1 << 20] {
            let (ours, mut theirs) = duplex(capacity);
            let (gathered, writer) = split_stream(ours, Bytes::new(), Arc::default(), None);
            let served = tokio::spawn(writer.serve(async move { pieces(gathered, &sizes).await }));
            let mut read = Vec::new();
            theirs.read_to_end(&mut read).await.unwrap();
            assert!(read == expected(&sizes), "{capacity}");
            served.await.unwrap().unwrap();
        }
    }

    #[tokio::test]
    async fn what_is_flushed_leaves_while_the_connection_waits() {
        let (ours, mut theirs) = duplex(1 << 20);
        let (mut gathered, writer) = split_stream(ours, Bytes::new(), Arc::default(), None);
        let connection = async move {
            gathered.write_all(b"question").await?;
            gathered.flush().await?;
            let mut answer = [0; 6];
            gathered.read_exact(&mut answer).await?;
            assert_eq!(&answer, b"answer");
            io::Result::Ok(())
        };
        let served = tokio::spawn(writer.serve(connection));
        let mut question = [0; 8];
        theirs.read_exact(&mut question).await.unwrap();
        theirs.write_all(b"answer").await.unwrap();
        served.await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn an_upgraded_stream_writes_on_flush() {
        let (ours, mut theirs) = duplex(1 << 20);
        let (mut gathered, writer) = split_stream(ours, Bytes::new(), Arc::default(), None);
        writer.serve(async { io::Result::Ok(()) }).await.unwrap();
        gathered.write_all(b"upgraded").await.unwrap();
        gathered.flush().await.unwrap();
        let mut read = [0; 8];
        theirs.read_exact(&mut read).await.unwrap();
        assert_eq!(&read, b"upgraded");
    }

    #[tokio::test]
    async fn a_peer_that_is_gone_ends_the_connection() {
        let (ours, theirs) = duplex(16);
        drop(theirs);
        let (mut gathered, writer) = split_stream(ours, Bytes::new(), Arc::default(), None);
        let connection = async move {
            gathered.write_all(b"unread").await?;
            std::future::pending().await
        };
        let ended: io::Result<()> = writer.serve(connection).await;
        assert_eq!(ended.unwrap_err().kind(), io::ErrorKind::BrokenPipe);
    }
}
