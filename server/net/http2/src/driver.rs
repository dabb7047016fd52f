//! Runs a connection on a stream, in one task. Each turn reads, polls the calls that are ready, and writes.

mod body;
mod calls;
mod signals;
mod spawn_policy;
#[cfg(test)]
mod tests;

use std::{
    future::poll_fn,
    io::{self, IoSlice},
    mem::MaybeUninit,
    pin::{Pin, pin},
    task::{Context, Poll, ready},
    time::Duration,
};

use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf},
    task::coop::unconstrained,
    time::{Instant, Sleep, sleep, timeout},
};

pub use self::body::{Aborted, RequestBody};
use self::calls::Calls;
use crate::{Connection, Output, ProtocolError, Service, Settings};

/// Bytes that one turn reads. The buffer is on the stack, so an idle connection has none.
const READ_BYTES: usize = 64 << 10;
/// Maximum number of slices in one write.
const WRITE_SLICES: usize = 80;
/// Turns before the task yields to other tasks.
const MAX_TURNS: usize = 4;
/// How long the last frames of a connection may take, and how much input is discarded meanwhile. Closing a socket with
/// unread input resets it, and the client may then lose those frames.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);
const MAX_DISCARDED_BYTES: u64 = 64 << 10;

/// Serves a connection whose [`crate::PREFACE`] was read, until the client closes it. When `stop` completes, the
/// connection shuts down gracefully: it ends after its open requests.
///
/// # Errors
/// The stream failed, the client violated the protocol or a limit, or it did not respond to a keepalive ping.
pub async fn serve<T, S>(
    stream: T,
    service: S,
    settings: Settings,
    stop: impl Future<Output = ()>,
) -> io::Result<()>
where
    T: AsyncRead + AsyncWrite + Unpin,
    S: Service,
{
    let mut driver = Driver {
        stream,
        connection: Connection::new(settings, Instant::now().into_std()),
        calls: Calls::new(service),
        timer: Box::pin(sleep(Duration::ZERO)),
        needs_flush: false,
        small_bytes: 0,
    };

    let mut stop = pin!(stop);
    let mut is_stopping = false;
    // The driver yields by itself. Tokio's budget would cut a batch of calls at an arbitrary point.
    let reason = unconstrained(poll_fn(|cx| {
        if !is_stopping && stop.as_mut().poll(cx).is_ready() {
            is_stopping = true;
            driver.connection.shut_down();
        }
        driver.poll(cx)
    }))
    .await?;

    let Driver {
        stream,
        mut connection,
        calls,
        ..
    } = driver;
    drop(calls);
    if reason != CloseReason::ClosedByClient {
        // The client may be gone already.
        let _ = timeout(CLOSE_TIMEOUT, close(stream, connection.output())).await;
    }
    match reason {
        CloseReason::ClosedByClient | CloseReason::Drained => Ok(()),
        CloseReason::Failed(error) => Err(io::Error::other(error)),
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CloseReason {
    ClosedByClient,
    Drained,
    Failed(ProtocolError),
}

struct Driver<T, S: Service> {
    stream: T,
    connection: Connection,
    calls: Calls<S>,
    /// Fires at or before the next deadline. It is not moved when a deadline disappears, which most do.
    timer: Pin<Box<Sleep>>,
    /// Whether the stream may still buffer written bytes, as TLS does.
    needs_flush: bool,
    /// The bytes of small responses that the service has counted.
    small_bytes: usize,
}

impl<T: AsyncRead + AsyncWrite + Unpin, S: Service> Driver<T, S> {
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<CloseReason>> {
        self.calls.signals().unpark();
        for _ in 0..MAX_TURNS {
            let now = Instant::now().into_std();
            let read = match self.read(cx, now)? {
                ReadOutcome::Closed(reason) => return Poll::Ready(Ok(reason)),
                read => read,
            };
            if self.timer.is_elapsed()
                && let Err(error) = self.connection.tick(now)
            {
                return Poll::Ready(Ok(CloseReason::Failed(error)));
            }

            self.calls.run(&mut self.connection, now);
            if let Err(error) = self.count_small_responses() {
                return Poll::Ready(Ok(CloseReason::Failed(error)));
            }
            self.write(cx)?;
            if self.connection.is_drained() && self.connection.output().is_empty() {
                return Poll::Ready(Ok(CloseReason::Drained));
            }

            let has_more = match read {
                ReadOutcome::Backlogged => !self.connection.output().is_backlogged(),
                read => read == ReadOutcome::BufferFull,
            };
            if !has_more
                && !self.connection.can_send_queued()
                && self.poll_timer(cx).is_pending()
                && self.calls.signals().park(cx.waker())
            {
                return Poll::Pending;
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    fn read(&mut self, cx: &mut Context<'_>, now: std::time::Instant) -> io::Result<ReadOutcome> {
        if self.connection.output().is_backlogged() {
            return Ok(ReadOutcome::Backlogged);
        }
        let mut bytes = [MaybeUninit::uninit(); READ_BYTES];
        let mut buffer = ReadBuf::uninit(&mut bytes);
        let read = loop {
            let before = buffer.filled().len();
            match Pin::new(&mut self.stream).poll_read(cx, &mut buffer)? {
                Poll::Pending => break ReadOutcome::Exhausted,
                Poll::Ready(()) if buffer.filled().len() == before => {
                    break ReadOutcome::Closed(CloseReason::ClosedByClient);
                }
                Poll::Ready(()) if buffer.remaining() == 0 => break ReadOutcome::BufferFull,
                Poll::Ready(()) => {}
            }
        };

        if buffer.filled().is_empty() {
            return Ok(read);
        }
        let calls = &mut self.calls;
        let received = self
            .connection
            .receive(buffer.filled(), now, |id, event| calls.handle(id, event));
        Ok(match (received, read) {
            (Err(error), _) => ReadOutcome::Closed(CloseReason::Failed(error)),
            // Requests that precede the end get their turn first. The next read reports the end again.
            (Ok(()), ReadOutcome::Closed(_)) => ReadOutcome::BufferFull,
            (Ok(()), read) => read,
        })
    }

    /// Shares the limit for small responses with other connections. It costs nothing while the client keeps up.
    fn count_small_responses(&mut self) -> Result<(), ProtocolError> {
        let bytes = self.connection.small_bytes();
        let before = std::mem::replace(&mut self.small_bytes, bytes);
        if bytes == 0 && before == 0 {
            return Ok(());
        }
        let total = self.calls.service().count_small_responses(bytes);
        self.connection
            .set_small_bytes_elsewhere(total.saturating_sub(bytes));
        if bytes > before {
            self.connection.check_small_responses()?;
        }
        Ok(())
    }

    fn write(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let output = self.connection.output();
        self.needs_flush |= !output.is_empty();
        if self.needs_flush && poll_write_all(&mut self.stream, output, cx)?.is_ready() {
            self.needs_flush = false;
        }
        Ok(())
    }

    /// Arms the timer for the next deadline. Ready if that has passed.
    fn poll_timer(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let deadlines = [self.connection.deadline(), self.calls.deadline()];
        let Some(deadline) = deadlines.into_iter().flatten().min().map(Instant::from_std) else {
            return Poll::Pending;
        };
        if deadline < self.timer.deadline() || self.timer.is_elapsed() {
            self.timer.as_mut().reset(deadline);
        }
        self.timer.as_mut().poll(cx)
    }
}

/// How a turn's read ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReadOutcome {
    /// The task is woken when there is more.
    Exhausted,
    /// There may be more.
    BufferFull,
    /// The client must read first.
    Backlogged,
    Closed(CloseReason),
}

/// Writes and flushes the output.
fn poll_write_all<T: AsyncWrite + Unpin>(
    stream: &mut T,
    output: &mut Output,
    cx: &mut Context<'_>,
) -> Poll<io::Result<()>> {
    while !output.is_empty() {
        let mut slices = [IoSlice::new(&[]); WRITE_SLICES];
        let mut count = 0;
        for (slot, slice) in slices.iter_mut().zip(output.slices()) {
            *slot = slice;
            count += 1;
        }
        let stream = Pin::new(&mut *stream);
        let written = match &slices[..count] {
            // `send` takes a shorter path through the kernel than `writev`.
            [only] => stream.poll_write(cx, only),
            slices => stream.poll_write_vectored(cx, slices),
        };
        match ready!(written)? {
            0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
            written => output.advance(written),
        }
    }
    Pin::new(stream).poll_flush(cx)
}

/// Sends the last frames, and waits until the client closes its side.
async fn close<T: AsyncRead + AsyncWrite + Unpin>(
    mut stream: T,
    output: &mut Output,
) -> io::Result<()> {
    poll_fn(|cx| poll_write_all(&mut stream, output, cx)).await?;
    stream.shutdown().await?;
    let mut rest = stream.take(MAX_DISCARDED_BYTES);
    tokio::io::copy(&mut rest, &mut tokio::io::sink()).await?;
    Ok(())
}
