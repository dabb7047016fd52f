//! One connection, without I/O: bytes and the time go in, events and bytes come out. `connection/receive.rs` takes the
//! client's frames, and `connection/send.rs` the responses.

mod pings;
mod receive;
mod send;
#[cfg(test)]
mod tests;
mod window;

use std::{
    collections::{HashMap, VecDeque},
    time::{Duration, Instant},
};

pub use self::send::{Chunk, End, MAX_SMALL_BYTES};
use self::{pings::Pings, receive::PartialBlock, send::Queue, window::ReceiveWindow};
use crate::{
    ErrorCode, Head, Output, ProtocolError,
    frame::{DEFAULT_MAX_PAYLOAD, DEFAULT_WINDOW, MAX_U31, flag, kind, setting},
    head::MAX_LIST_BYTES,
    hpack::{Decoder, Encoder},
};

/// The receive window of a stream. It is larger than the largest request by default.
const STREAM_WINDOW: u32 = 2 << 20;
/// The receive window of a connection.
const CONNECTION_WINDOW: u32 = 16 << 20;
/// The payloads of this server's pings.
const KEEPALIVE_PING: [u8; 8] = [0; 8];
const SHUTDOWN_PING: [u8; 8] = *b"shutdown";
/// The number of streams for which an idle connection keeps its tables.
pub(crate) const IDLE_STREAMS: usize = 1024;

/// The settings of a connection.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// Maximum number of open streams. Further ones are refused.
    pub max_concurrent_streams: u32,
    /// Time without input before the server sends a ping.
    pub keepalive_interval: Duration,
    /// Time without input after that ping before the connection is closed.
    pub keepalive_timeout: Duration,
    /// The minimum interval of a client's pings during a call, by the rules of Go's gRPC server. `None` is no limit.
    pub min_ping_interval: Option<Duration>,
}

/// What a client did.
#[derive(Debug)]
pub enum Event<'a> {
    /// It began a request.
    Request(Head),
    /// It sent a part of the body. Pass its length to [`Connection::release`] when it is consumed.
    Data(&'a [u8]),
    /// It ended the request. Its trailers are dropped.
    End,
    /// The stream was reset, by the client or because of its error.
    Reset,
}

/// The server's side of a connection, after the client's preface.
///
/// Calls that name a closed stream are ignored.
pub struct Connection {
    settings: Settings,
    phase: Phase,
    /// The start of a frame whose end has not arrived.
    partial_frame: Vec<u8>,
    partial_block: Option<PartialBlock>,
    has_client_settings: bool,
    decoder: Decoder,
    encoder: Encoder,
    /// The header block that is being encoded.
    block: Vec<u8>,
    /// With the standard hasher, because the client chooses the IDs.
    streams: HashMap<u32, Stream>,
    /// The highest ID that the client has used.
    last_stream: u32,
    /// The stream that this server reset last. Its late frames need no further reset.
    last_reset: u32,
    receive_window: ReceiveWindow,
    send_window: i64,
    /// The client's settings.
    initial_send_window: u32,
    max_payload: usize,
    /// The work that changes of the initial window have caused.
    window_visits: usize,
    /// The streams that have data and a window of their own, in the order of their turns.
    sendable: VecDeque<u32>,
    /// Bytes of small chunks that wait in all streams.
    small_bytes: usize,
    /// The same in the server's other connections, as last reported.
    small_bytes_elsewhere: usize,
    pings: Pings,
    output: Output,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Open,
    /// The first GOAWAY is sent. Requests that are on their way are still served.
    Announced,
    /// The last GOAWAY is sent.
    Draining,
    Failed,
}

struct Stream {
    request: Incoming,
    receive_window: ReceiveWindow,
    /// The rest of the `content-length`.
    expected_bytes: Option<u64>,
    /// Negative if the client has reduced its initial window.
    send_window: i64,
    queue: Queue,
    is_response_ended: bool,
}

/// The state of a request's body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Incoming {
    Open,
    /// The application does not want the rest.
    Discarded,
    Ended,
}

impl Connection {
    /// Begins a connection. Its output has the server's preface.
    pub fn new(settings: Settings, now: Instant) -> Self {
        let mut payload = Vec::new();
        for (id, value) in [
            (
                setting::MAX_CONCURRENT_STREAMS,
                settings.max_concurrent_streams,
            ),
            (setting::INITIAL_WINDOW_SIZE, STREAM_WINDOW),
            (setting::MAX_HEADER_LIST_SIZE, MAX_LIST_BYTES as u32),
        ] {
            payload.extend(id.to_be_bytes());
            payload.extend(value.to_be_bytes());
        }

        let mut output = Output::default();
        output.push_frame(kind::SETTINGS, 0, 0, &payload);
        let increment = CONNECTION_WINDOW - DEFAULT_WINDOW;
        output.push_frame(kind::WINDOW_UPDATE, 0, 0, &increment.to_be_bytes());

        Self {
            settings,
            phase: Phase::Open,
            partial_frame: Vec::new(),
            partial_block: None,
            has_client_settings: false,
            decoder: Decoder::default(),
            encoder: Encoder::default(),
            block: Vec::new(),
            streams: HashMap::new(),
            last_stream: 0,
            last_reset: 0,
            receive_window: ReceiveWindow::new(CONNECTION_WINDOW),
            send_window: DEFAULT_WINDOW.into(),
            initial_send_window: DEFAULT_WINDOW,
            max_payload: DEFAULT_MAX_PAYLOAD,
            window_visits: 0,
            sendable: VecDeque::new(),
            small_bytes: 0,
            small_bytes_elsewhere: 0,
            pings: Pings::new(now),
            output,
        }
    }

    /// The bytes to write.
    pub fn output(&mut self) -> &mut Output {
        if !self.output.is_empty() {
            self.acknowledge_ping();
        }
        &mut self.output
    }

    /// When [`Connection::tick`] is due. `None` is never.
    pub fn deadline(&self) -> Option<Instant> {
        self.pings.deadline(&self.settings)
    }

    /// Does what is due by `now`.
    ///
    /// # Errors
    /// The client has not responded to a keepalive ping.
    pub fn tick(&mut self, now: Instant) -> Result<(), ProtocolError> {
        if self.pings.is_acknowledgement_due(now) {
            self.acknowledge_ping();
        }
        match self.pings.check_keepalive(&self.settings, now) {
            Ok(false) => {}
            Ok(true) => self.output.push_frame(kind::PING, 0, 0, &KEEPALIVE_PING),
            Err(error) => return Err(self.fail(error)),
        }
        Ok(())
    }

    /// Begins a graceful shutdown. The last accepted stream is named only after a round trip, so that no request on its
    /// way is lost.
    pub fn shut_down(&mut self) {
        if self.phase == Phase::Open {
            self.phase = Phase::Announced;
            self.push_goaway(MAX_U31, ErrorCode::NoError.because(""));
            self.output.push_frame(kind::PING, 0, 0, &SHUTDOWN_PING);
        }
    }

    /// Whether a shutdown is complete, except for writing the output.
    pub fn is_drained(&self) -> bool {
        self.phase == Phase::Draining && self.streams.is_empty()
    }

    /// Reopens the windows for bytes of a request that were consumed.
    pub fn release(&mut self, id: u32, bytes: usize) {
        let Some(stream) = self.streams.get_mut(&id) else {
            return;
        };
        let released = stream.receive_window.release(bytes);
        if stream.request != Incoming::Ended {
            stream.receive_window.announce(id, &mut self.output);
        }
        self.release_connection(released);
    }

    /// Discards the rest of a request. If the client still sends when the response has ended, its stream is reset.
    pub fn discard_request(&mut self, id: u32) {
        self.release(id, usize::MAX);
        if let Some(stream) = self.streams.get_mut(&id)
            && stream.request == Incoming::Open
        {
            stream.request = Incoming::Discarded;
            self.close_if_done(id);
        }
    }

    /// Ends a stream at once, and drops its unsent data.
    pub fn reset(&mut self, id: u32, code: ErrorCode) {
        if self.remove(id) {
            self.push_reset(id, code);
        }
    }

    fn close_if_done(&mut self, id: u32) {
        let ended = self
            .streams
            .get(&id)
            .filter(|stream| stream.is_response_ended);
        match ended.map(|stream| stream.request) {
            Some(Incoming::Ended) => _ = self.remove(id),
            Some(Incoming::Discarded) => self.reset(id, ErrorCode::NoError),
            Some(Incoming::Open) | None => {}
        }
    }

    /// Returns whether the stream was open.
    fn remove(&mut self, id: u32) -> bool {
        let Some(mut stream) = self.streams.remove(&id) else {
            return false;
        };
        self.small_bytes -= stream.queue.small_bytes();
        if self.streams.is_empty() {
            self.streams.shrink_to(IDLE_STREAMS);
        }
        // Closed streams are skipped when their turn comes. With a closed connection window, it never does.
        if self.sendable.len() > IDLE_STREAMS + 2 * self.streams.len() {
            self.sendable.retain(|id| self.streams.contains_key(id));
        }
        let unreleased = stream.receive_window.release(usize::MAX);
        self.release_connection(unreleased);
        true
    }

    fn release_connection(&mut self, bytes: usize) {
        self.receive_window.release(bytes);
        self.receive_window.announce(0, &mut self.output);
    }

    fn acknowledge_ping(&mut self) {
        if let Some(payload) = self.pings.take_unacknowledged() {
            self.output.push_frame(kind::PING, flag::ACK, 0, &payload);
        }
    }

    fn push_reset(&mut self, id: u32, code: ErrorCode) {
        self.last_reset = id;
        let code = (code as u32).to_be_bytes();
        self.output.push_frame(kind::RST_STREAM, 0, id, &code);
    }

    fn push_goaway(&mut self, last_stream: u32, error: ProtocolError) {
        self.acknowledge_ping();
        let numbers = [last_stream, error.code as u32].map(u32::to_be_bytes);
        let payload = [numbers.as_flattened(), error.reason.as_bytes()].concat();
        self.output.push_frame(kind::GOAWAY, 0, 0, &payload);
    }

    /// Ends the connection with an error. Only its output is still of use.
    fn fail(&mut self, error: ProtocolError) -> ProtocolError {
        self.phase = Phase::Failed;
        self.streams.clear();
        self.push_goaway(self.last_stream, error);
        error
    }
}
