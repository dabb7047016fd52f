//! Runs a connection on a socket, in one task. Each turn of its loop reads, polls the calls that are ready, and writes.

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
const MAX_READ_BYTES: usize = 64 << 10;
/// Maximum number of slices in one write.
const MAX_WRITE_SLICES: usize = 80;
/// How many turns of reading, polling and writing the task runs before it yields to other tasks.
const MAX_TURNS: usize = 4;
/// It yields earlier after this time, because one turn can start hundreds of calls.
const TIME_SLICE: Duration = Duration::from_millis(1);
/// How long closing a connection may take: sending its last frames and discarding the client's remaining input. Closing
/// a socket with unread input resets it, and the client may then lose those frames.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of input bytes that are discarded while a connection closes.
const MAX_DISCARDED_BYTES: u64 = 64 << 10;

/// Serves a connection whose [`crate::PREFACE`] was read, until the client closes it. When `stop` completes, the
/// connection shuts down gracefully: it ends after its open requests.
///
/// # Errors
/// The socket failed, the client violated the protocol or a limit, or it did not respond to a keepalive ping.
pub async fn serve<T, S>(
    socket: T,
    service: S,
    settings: Settings,
    stop: impl Future<Output = ()>,
) -> io::Result<()>
where
    T: AsyncRead + AsyncWrite + Unpin,
    S: Service,
{
    let mut driver = Driver {
        socket,
        connection: Connection::new(settings, Instant::now().into_std()),
        calls: Calls::new(service),
        timer: Box::pin(sleep(Duration::ZERO)),
        needs_flush: false,
        reported_response_bytes: 0,
    };

    let mut stop = pin!(stop);
    let mut is_stopping = false;
    // Opt out of Tokio's cooperative budget: it would split a batch of calls that should share one write. The driver
    // yields by itself after `MAX_TURNS`.
    let reason = unconstrained(poll_fn(|cx| {
        if !is_stopping && stop.as_mut().poll(cx).is_ready() {
            is_stopping = true;
            driver.connection.shut_down();
        }
        driver.poll(cx)
    }))
    .await?;

    // Cancel the running calls before waiting for the socket to close.
    drop(driver.calls);
    if reason != CloseReason::ClosedByClient {
        // Errors are ignored, because the client may be gone already.
        let output = driver.connection.output();
        let _ = Box::pin(timeout(CLOSE_TIMEOUT, close(driver.socket, output))).await;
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
    socket: T,
    connection: Connection,
    calls: Calls<S>,
    /// Fires at or before the next deadline. It is not reset when a deadline disappears: firing early is harmless.
    timer: Pin<Box<Sleep>>,
    /// Whether the socket may still buffer written bytes, as TLS does.
    needs_flush: bool,
    /// The bytes of queued small responses, as last reported to the service.
    reported_response_bytes: usize,
}

impl<T: AsyncRead + AsyncWrite + Unpin, S: Service> Driver<T, S> {
    /// Runs turns of reading, polling calls and writing, until there is no more work or the connection must close.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<CloseReason>> {
        self.calls.signals().clear_waker();
        let mut began = None;
        for _ in 0..MAX_TURNS {
            let now = Instant::now().into_std();
            if now > *began.get_or_insert(now) + TIME_SLICE {
                break;
            }
            let read_outcome = match self.read(cx, now)? {
                ReadOutcome::Closed(reason) => return Poll::Ready(Ok(reason)),
                read_outcome => read_outcome,
            };
            if self.timer.is_elapsed()
                && let Err(error) = self.connection.tick(now)
            {
                return Poll::Ready(Ok(CloseReason::Failed(error)));
            }

            self.calls.run(&mut self.connection, now);
            if let Err(error) = self.enforce_small_response_limit() {
                return Poll::Ready(Ok(CloseReason::Failed(error)));
            }
            self.write(cx)?;
            if self.connection.is_drained() && self.connection.output().is_empty() {
                return Poll::Ready(Ok(CloseReason::Drained));
            }

            let may_have_input = match read_outcome {
                // Reading was paused, and can resume if the write above has cleared the backlog.
                ReadOutcome::Backlogged => !self.connection.output().is_backlogged(),
                outcome => outcome == ReadOutcome::MayHaveMore,
            };
            if !may_have_input
                && !self.connection.can_send_queued()
                && self.poll_timer(cx).is_pending()
                && self.calls.signals().register_waker_if_idle(cx.waker())
            {
                return Poll::Pending;
            }
        }
        // There is more work, but other tasks run first.
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Reads the input that has arrived, up to `MAX_READ_BYTES`, and passes it to the connection.
    fn read(&mut self, cx: &mut Context<'_>, now: std::time::Instant) -> io::Result<ReadOutcome> {
        if self.connection.output().is_backlogged() {
            return Ok(ReadOutcome::Backlogged);
        }
        let mut bytes = [MaybeUninit::uninit(); MAX_READ_BYTES];
        let mut buffer = ReadBuf::uninit(&mut bytes);
        let read_outcome = loop {
            let filled_before = buffer.filled().len();
            match Pin::new(&mut self.socket).poll_read(cx, &mut buffer)? {
                Poll::Pending => break ReadOutcome::WouldBlock,
                Poll::Ready(()) if buffer.filled().len() == filled_before => {
                    break ReadOutcome::Closed(CloseReason::ClosedByClient);
                }
                Poll::Ready(()) if buffer.remaining() == 0 => break ReadOutcome::MayHaveMore,
                Poll::Ready(()) => {}
            }
        };

        if buffer.filled().is_empty() {
            return Ok(read_outcome);
        }
        let calls = &mut self.calls;
        let receive_result = self
            .connection
            .receive(buffer.filled(), now, |id, event| calls.handle(id, event));
        Ok(match (receive_result, read_outcome) {
            (Err(error), _) => ReadOutcome::Closed(CloseReason::Failed(error)),
            // Serve the requests that arrived before the end of input first. The next read reports the end again.
            (Ok(()), ReadOutcome::Closed(_)) => ReadOutcome::MayHaveMore,
            (Ok(()), read_outcome) => read_outcome,
        })
    }

    /// Reports this connection's queued small responses to the service, and enforces the limit that all connections
    /// share. While the client keeps up, nothing is queued and the service is not called.
    fn enforce_small_response_limit(&mut self) -> Result<(), ProtocolError> {
        let bytes = self.connection.small_response_bytes();
        let previous_bytes = std::mem::replace(&mut self.reported_response_bytes, bytes);
        if bytes == 0 && previous_bytes == 0 {
            return Ok(());
        }
        let pressure = self.calls.service().report_small_response_bytes(bytes);
        self.connection.set_pressure(pressure);
        if bytes > previous_bytes {
            self.connection.check_small_responses()?;
        }
        Ok(())
    }

    fn write(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let output = self.connection.output();
        self.needs_flush |= !output.is_empty();
        if self.needs_flush && poll_write_all(&mut self.socket, output, cx)?.is_ready() {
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
        // For a later deadline, leave the timer alone: it fires early and is then armed again, which saves most resets.
        if deadline < self.timer.deadline() || self.timer.is_elapsed() {
            self.timer.as_mut().reset(deadline);
        }
        self.timer.as_mut().poll(cx)
    }
}

/// How one read from the socket ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReadOutcome {
    /// All available input was read. The task is woken when more arrives.
    WouldBlock,
    /// The socket must be read again: the buffer was filled, or the end of input is still to be reported.
    MayHaveMore,
    /// Nothing was read, because too much output waits for the client.
    Backlogged,
    Closed(CloseReason),
}

/// Writes and flushes the output.
fn poll_write_all<T: AsyncWrite + Unpin>(
    socket: &mut T,
    output: &mut Output,
    cx: &mut Context<'_>,
) -> Poll<io::Result<()>> {
    while !output.is_empty() {
        let mut slices = [IoSlice::new(&[]); MAX_WRITE_SLICES];
        let mut slice_count = 0;
        for (slot, slice) in slices.iter_mut().zip(output.slices()) {
            *slot = slice;
            slice_count += 1;
        }
        let socket = Pin::new(&mut *socket);
        let written = match &slices[..slice_count] {
            // A single slice needs no vectored write, which takes a longer path through the kernel.
            [only] => socket.poll_write(cx, only),
            slices => socket.poll_write_vectored(cx, slices),
        };
        match ready!(written)? {
            0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
            written => output.advance(written),
        }
    }
    Pin::new(socket).poll_flush(cx)
}

/// Sends the last frames, and discards input until the client closes its side. Unread input would cause a TCP reset.
async fn close<T: AsyncRead + AsyncWrite + Unpin>(
    mut socket: T,
    output: &mut Output,
) -> io::Result<()> {
    poll_fn(|cx| poll_write_all(&mut socket, output, cx)).await?;
    socket.shutdown().await?;
    let mut remaining_input = socket.take(MAX_DISCARDED_BYTES);
    tokio::io::copy(&mut remaining_input, &mut tokio::io::sink()).await?;
    Ok(())
}
