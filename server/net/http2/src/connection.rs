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

pub use self::send::{Chunk, End};
use self::{pings::Pings, receive::PartialBlock, send::Queue, window::ReceiveWindow};
use crate::{
    ErrorCode, Head, Output, ProtocolError,
    frame::{
        CONNECTION_STREAM_ID, DEFAULT_MAX_PAYLOAD, DEFAULT_WINDOW, MAX_U31, flag, kind, setting,
    },
    head::MAX_HEADER_LIST_BYTES,
    hpack::{Decoder, Encoder},
};

/// The receive window of a stream. It is large enough for a request of the default maximum size.
const STREAM_WINDOW: u32 = 2 << 20;
/// The receive window of a connection.
const CONNECTION_WINDOW: u32 = 16 << 20;
/// The payloads of this server's pings.
const KEEPALIVE_PING: [u8; 8] = [0; 8];
const SHUTDOWN_PING: [u8; 8] = *b"shutdown";
/// The capacity, in streams, that the hash maps of an idle connection keep allocated.
pub(crate) const RETAINED_STREAM_CAPACITY: usize = 1024;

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
    /// The client began a request.
    Request(Head),
    /// The client sent a part of the body. Pass its length to [`Connection::reopen_windows`] when it is consumed.
    Data(&'a [u8]),
    /// The client ended the request. Request trailers are dropped.
    End,
    /// The stream was reset: by the client, or by the server because the client violated the protocol.
    Reset,
}

/// The server's side of a connection, after the client's preface.
///
/// Methods do nothing if they are given the ID of a closed stream.
pub struct Connection {
    settings: Settings,
    phase: Phase,
    /// The start of a frame whose end has not arrived.
    partial_frame: Vec<u8>,
    /// An incoming header block that waits for its CONTINUATION frames.
    partial_block: Option<PartialBlock>,
    has_client_settings: bool,
    decoder: Decoder,
    encoder: Encoder,
    /// The outgoing header block that is being encoded.
    header_block: Vec<u8>,
    /// The open streams by ID. The client chooses the IDs, so the map keeps the standard, DoS-resistant hasher.
    streams: HashMap<u32, Stream>,
    /// The highest stream ID that the client has used.
    last_stream_id: u32,
    /// The stream that this server reset last. Its late frames need no further reset.
    last_reset_id: u32,
    receive_window: ReceiveWindow,
    send_window: i64,
    /// The client's SETTINGS_INITIAL_WINDOW_SIZE.
    initial_send_window: u32,
    /// The client's SETTINGS_MAX_FRAME_SIZE.
    max_payload: usize,
    /// How many stream windows were adjusted because the client changed its initial window. Too many count as a flood.
    window_adjustments: usize,
    /// The round-robin queue of streams that have data to send and an open stream window.
    sendable_streams: VecDeque<u32>,
    /// Bytes of response chunks below 16 KiB that are queued in this connection. The memory budget counts only their sum.
    small_response_bytes: usize,
    /// The answer to the last report of those bytes.
    pressure: crate::Pressure,
    pings: Pings,
    output: Output,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Open,
    /// The first GOAWAY is sent. Requests that are on their way are still served.
    ShutdownAnnounced,
    /// The final GOAWAY is sent. Open streams may finish, and new ones are refused.
    Draining,
    Failed,
}

struct Stream {
    request_state: RequestState,
    receive_window: ReceiveWindow,
    /// The body bytes that the request's `content-length` still promises; `None` without that header.
    remaining_content_length: Option<u64>,
    /// Negative if the client has reduced its initial window.
    send_window: i64,
    queue: Queue,
    is_response_ended: bool,
}

/// The state of a request's body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RequestState {
    Open,
    /// The application no longer reads the body, so further DATA frames are dropped.
    Discarded,
    Ended,
}

impl Connection {
    /// Creates a connection whose output already holds the server's SETTINGS frame.
    pub fn new(settings: Settings, now: Instant) -> Self {
        let mut payload = Vec::new();
        for (setting_id, value) in [
            (
                setting::MAX_CONCURRENT_STREAMS,
                settings.max_concurrent_streams,
            ),
            (setting::INITIAL_WINDOW_SIZE, STREAM_WINDOW),
            (setting::MAX_HEADER_LIST_SIZE, MAX_HEADER_LIST_BYTES as u32),
        ] {
            payload.extend(setting_id.to_be_bytes());
            payload.extend(value.to_be_bytes());
        }

        let mut output = Output::default();
        output.push_frame(kind::SETTINGS, flag::NONE, CONNECTION_STREAM_ID, &payload);
        // SETTINGS cannot change the connection's window. Only a WINDOW_UPDATE can enlarge it.
        let increment = CONNECTION_WINDOW - DEFAULT_WINDOW;
        output.push_frame(
            kind::WINDOW_UPDATE,
            flag::NONE,
            CONNECTION_STREAM_ID,
            &increment.to_be_bytes(),
        );

        Self {
            settings,
            phase: Phase::Open,
            partial_frame: Vec::new(),
            partial_block: None,
            has_client_settings: false,
            decoder: Decoder::default(),
            encoder: Encoder::default(),
            header_block: Vec::new(),
            streams: HashMap::new(),
            last_stream_id: 0,
            last_reset_id: 0,
            receive_window: ReceiveWindow::new(CONNECTION_WINDOW),
            send_window: DEFAULT_WINDOW.into(),
            initial_send_window: DEFAULT_WINDOW,
            max_payload: DEFAULT_MAX_PAYLOAD,
            window_adjustments: 0,
            sendable_streams: VecDeque::new(),
            small_response_bytes: 0,
            pressure: crate::Pressure::None,
            pings: Pings::new(now),
            output,
        }
    }

    /// The bytes to write.
    pub fn output(&mut self) -> &mut Output {
        if !self.pings.may_delay_acknowledgement() {
            self.acknowledge_ping();
        }
        &mut self.output
    }

    /// The time at which [`Connection::tick`] must be called next; `None` if no timer is pending.
    pub fn deadline(&self) -> Option<Instant> {
        self.pings.deadline(&self.settings)
    }

    /// Sends the ping acknowledgement and the keepalive ping that are due by `now`.
    ///
    /// # Errors
    /// The client has not responded to a keepalive ping.
    pub fn tick(&mut self, now: Instant) -> Result<(), ProtocolError> {
        if self.pings.is_acknowledgement_due(now) {
            self.acknowledge_ping();
        }
        let should_ping = self
            .pings
            .check_keepalive(&self.settings, now)
            .map_err(|error| self.fail(error))?;
        if should_ping {
            self.output.push_frame(
                kind::PING,
                flag::NONE,
                CONNECTION_STREAM_ID,
                &KEEPALIVE_PING,
            );
        }
        Ok(())
    }

    /// Begins a graceful shutdown with a GOAWAY that still allows every stream ID, and a ping. The final GOAWAY follows
    /// the ping's acknowledgement, so that no request in flight is lost.
    pub fn shut_down(&mut self) {
        if self.phase == Phase::Open {
            self.phase = Phase::ShutdownAnnounced;
            // Allow every stream ID for now. The ping's acknowledgement will show that the client has seen this GOAWAY.
            self.push_goaway(MAX_U31, ErrorCode::NoError.without_reason());
            self.output
                .push_frame(kind::PING, flag::NONE, CONNECTION_STREAM_ID, &SHUTDOWN_PING);
        }
    }

    /// Whether a shutdown is complete, except for writing the output.
    pub fn is_drained(&self) -> bool {
        self.phase == Phase::Draining && self.streams.is_empty()
    }

    /// Reopens the windows for bytes of a request that were consumed.
    pub fn reopen_windows(&mut self, id: u32, bytes: usize) {
        let Some(stream) = self.streams.get_mut(&id) else {
            return;
        };
        let released = stream.receive_window.release(bytes);
        if stream.request_state != RequestState::Ended {
            stream
                .receive_window
                .send_update_if_due(id, &mut self.output);
        }
        self.reopen_connection_window(released);
    }

    /// Discards the rest of a request. If the client still sends when the response has ended, its stream is reset.
    pub fn discard_request(&mut self, id: u32) {
        // Release all bytes of the request that the application still holds.
        self.reopen_windows(id, usize::MAX);
        if let Some(stream) = self.streams.get_mut(&id)
            && stream.request_state == RequestState::Open
        {
            stream.request_state = RequestState::Discarded;
            self.close_if_done(id);
        }
    }

    /// Ends a stream at once, and drops its unsent data.
    pub fn reset(&mut self, id: u32, code: ErrorCode) {
        if self.remove_stream(id) {
            self.push_reset(id, code);
        }
    }

    /// Closes a stream if its response has ended and its request has either ended or been discarded.
    fn close_if_done(&mut self, id: u32) {
        let answered_stream = self
            .streams
            .get(&id)
            .filter(|stream| stream.is_response_ended);
        match answered_stream.map(|stream| stream.request_state) {
            Some(RequestState::Ended) => _ = self.remove_stream(id),
            Some(RequestState::Discarded) => self.reset(id, ErrorCode::NoError),
            Some(RequestState::Open) | None => {}
        }
    }

    /// Removes a stream and returns its unread bytes to the connection's window. Returns whether the stream was open.
    fn remove_stream(&mut self, id: u32) -> bool {
        let Some(mut stream) = self.streams.remove(&id) else {
            return false;
        };
        self.small_response_bytes -= stream.queue.small_response_bytes();
        if self.streams.is_empty() {
            self.streams.shrink_to(RETAINED_STREAM_CAPACITY);
        }
        // `send_queued` drops closed streams from `sendable_streams`. It cannot while the connection's window is
        // closed, so purge them here once they far outnumber the open streams.
        if self.sendable_streams.len() > RETAINED_STREAM_CAPACITY + 2 * self.streams.len() {
            self.sendable_streams
                .retain(|id| self.streams.contains_key(id));
        }
        let unread_bytes = stream.receive_window.release(usize::MAX);
        self.reopen_connection_window(unread_bytes);
        true
    }

    fn reopen_connection_window(&mut self, bytes: usize) {
        self.receive_window.release(bytes);
        self.receive_window
            .send_update_if_due(CONNECTION_STREAM_ID, &mut self.output);
    }

    fn acknowledge_ping(&mut self) {
        if let Some(payload) = self.pings.take_unacknowledged() {
            self.output
                .push_frame(kind::PING, flag::ACK, CONNECTION_STREAM_ID, &payload);
        }
    }

    fn push_reset(&mut self, id: u32, code: ErrorCode) {
        self.last_reset_id = id;
        let code = (code as u32).to_be_bytes();
        self.output
            .push_frame(kind::RST_STREAM, flag::NONE, id, &code);
    }

    fn push_goaway(&mut self, last_stream_id: u32, error: ProtocolError) {
        // The connection may close after the GOAWAY, so send a delayed ping acknowledgement first.
        self.acknowledge_ping();
        let id_and_code = [last_stream_id, error.code as u32].map(u32::to_be_bytes);
        let payload = [id_and_code.as_flattened(), error.reason.as_bytes()].concat();
        self.output
            .push_frame(kind::GOAWAY, flag::NONE, CONNECTION_STREAM_ID, &payload);
    }

    /// Fails the connection: drops all streams and queues a GOAWAY. The caller only has to write the output.
    fn fail(&mut self, error: ProtocolError) -> ProtocolError {
        self.phase = Phase::Failed;
        self.streams.clear();
        self.push_goaway(self.last_stream_id, error);
        error
    }
}
