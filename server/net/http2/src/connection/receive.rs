//! Parses and handles the frames that a client sends.

use std::time::Instant;

use http::{HeaderMap, StatusCode};

use super::{
    Connection, Event, Phase, RequestState, SHUTDOWN_PING, STREAM_WINDOW, Stream, send::Queue,
    window::ReceiveWindow,
};
use crate::{
    ErrorCode, Head, Pressure, ProtocolError,
    frame::{
        CONNECTION_STREAM_ID, DEFAULT_MAX_PAYLOAD, FRAME_HEADER_BYTES, FrameHeader, MAX_PAYLOAD,
        MAX_U31, flag, kind, read_u31, setting,
    },
    head::{BlockKind, MAX_HEADER_LIST_BYTES},
};

/// Maximum size of a header block on the wire. Frame headers count too, so a flood of empty frames reaches the limit.
/// The limit is well above `MAX_HEADER_LIST_BYTES`, so that a slightly larger header list gets a 431 response.
const MAX_BLOCK_BYTES: usize = 4 * MAX_HEADER_LIST_BYTES;
/// A flood guard: each change of the initial window size adjusts every open stream. The connection fails after this
/// many adjustments, plus an allowance per new stream. Clients that adapt their window to the bandwidth need far fewer.
const MAX_WINDOW_ADJUSTMENTS: usize = 1 << 24;
const WINDOW_ADJUSTMENTS_PER_STREAM: usize = 64;
const PRIORITY_BYTES: usize = 5;
const SETTING_BYTES: usize = 6;

/// A header block that CONTINUATION frames must complete.
pub(super) struct PartialBlock {
    first_frame: HeaderBlockStart,
    bytes: Vec<u8>,
    /// The size of the block's frames so far, including their frame headers.
    wire_bytes: usize,
}

/// The fields of the HEADERS frame that begins a header block.
#[derive(Clone, Copy)]
struct HeaderBlockStart {
    stream: u32,
    ends_stream: bool,
    /// Whether the frame's priority fields name its own stream as the dependency, which is a protocol error.
    depends_on_itself: bool,
}

type FrameResult = Result<(), ProtocolError>;

impl Connection {
    /// Processes bytes from the client, which may end in the middle of a frame. `notify` gets each event with its
    /// stream ID.
    ///
    /// # Errors
    /// The client violated the protocol or a limit. Write the output and close the connection.
    pub fn receive(
        &mut self,
        input: &[u8],
        now: Instant,
        mut notify: impl FnMut(u32, Event<'_>),
    ) -> FrameResult {
        if self.phase == Phase::Failed {
            return Ok(());
        }
        // Any input restarts the keepalive interval.
        self.pings.record_input(now);
        self.receive_frames(input, &mut notify)
            .map_err(|error| self.fail(error))?;
        self.receive_window
            .send_update_if_due(CONNECTION_STREAM_ID, &mut self.output);
        Ok(())
    }

    /// Handles complete frames directly in `input`. Only a frame that is split across reads is copied.
    fn receive_frames(
        &mut self,
        mut input: &[u8],
        notify: &mut impl FnMut(u32, Event<'_>),
    ) -> FrameResult {
        // First complete the frame that the previous read left unfinished.
        while !self.partial_frame.is_empty() && !input.is_empty() {
            let mut partial = std::mem::take(&mut self.partial_frame);
            let missing = frame_length(&partial)? - partial.len();
            let (continuation, rest) = input.split_at(missing.min(input.len()));
            partial.extend_from_slice(continuation);
            input = rest;
            let is_incomplete = !self.receive_whole_frames(&partial, notify)?.is_empty();
            if is_incomplete {
                self.partial_frame = partial;
            }
        }
        let rest = self.receive_whole_frames(input, notify)?;
        self.partial_frame.extend_from_slice(rest);
        Ok(())
    }

    /// Handles all complete frames at the start of `input`, and returns the bytes of the incomplete frame after them.
    fn receive_whole_frames<'a>(
        &mut self,
        mut input: &'a [u8],
        notify: &mut impl FnMut(u32, Event<'_>),
    ) -> Result<&'a [u8], ProtocolError> {
        while let Some((frame, rest)) = input.split_at_checked(frame_length(input)?)
            && let Some((header, payload)) = frame.split_first_chunk()
        {
            self.receive_frame(FrameHeader::parse(header), payload, notify)?;
            input = rest;
        }
        Ok(input)
    }

    fn receive_frame(
        &mut self,
        header: FrameHeader,
        payload: &[u8],
        notify: &mut impl FnMut(u32, Event<'_>),
    ) -> FrameResult {
        let violation = |reason| Err(ErrorCode::Protocol.because(reason));
        if let Some(block) = self.partial_block.take() {
            return self.receive_continuation(block, header, payload, notify);
        }

        // The pattern `1..` matches any stream ID except that of the connection.
        match (header.kind, header.stream) {
            (kind::SETTINGS, CONNECTION_STREAM_ID) => self.receive_settings(header, payload),
            _ if !self.has_client_settings => violation("the first frame is not SETTINGS"),
            (kind::DATA, 1..) => self.receive_data(header, payload, notify),
            (kind::HEADERS, 1..) => self.receive_headers(header, payload, notify),
            (kind::PRIORITY, 1..) => {
                let priority = to_exact_array(payload)?;
                if depends_on_itself(header.stream, priority) {
                    return violation("a stream depends on itself");
                }
                Ok(())
            }
            (kind::RST_STREAM, 1..) => {
                // The payload is a four-byte error code, which the server ignores.
                to_exact_array::<4>(payload)?;
                self.check_stream_was_opened(header.stream)?;
                if self.remove_stream(header.stream) {
                    notify(header.stream, Event::Reset);
                }
                Ok(())
            }
            (kind::PING, CONNECTION_STREAM_ID) => {
                self.receive_ping(header, to_exact_array(payload)?)
            }
            // After its GOAWAY the client finishes its calls and closes the connection itself. So only check that the
            // payload has its eight mandatory bytes.
            (kind::GOAWAY, CONNECTION_STREAM_ID) => {
                to_exact_array::<8>(payload.get(..8).unwrap_or_default()).map(|_| ())
            }
            (kind::WINDOW_UPDATE, id) => {
                self.receive_window_update(id, read_u31(to_exact_array(payload)?), notify)
            }
            (kind::PUSH_PROMISE | kind::CONTINUATION, _) => violation("an unexpected frame"),
            // A known frame type that no arm above accepted with this stream ID.
            (..=kind::CONTINUATION, _) => violation("a frame on the wrong stream"),
            // RFC 9113 requires ignoring unknown frame types.
            _ => Ok(()),
        }
    }

    /// Fails if the client has never opened stream `id`. Even IDs belong to the server, which opens no streams.
    fn check_stream_was_opened(&self, id: u32) -> FrameResult {
        if id > self.last_stream_id || id.is_multiple_of(2) {
            return Err(ErrorCode::Protocol.because("a frame on an idle stream"));
        }
        Ok(())
    }

    /// Resets a stream because of the client's error, or answers a frame on a closed stream.
    fn reject(&mut self, id: u32, code: ErrorCode, notify: &mut impl FnMut(u32, Event<'_>)) {
        if self.remove_stream(id) {
            notify(id, Event::Reset);
        }
        // Frames that were in flight when the stream was reset get no second RST_STREAM.
        if self.last_reset_id != id {
            self.push_reset(id, code);
        }
    }

    fn receive_data(
        &mut self,
        header: FrameHeader,
        payload: &[u8],
        notify: &mut impl FnMut(u32, Event<'_>),
    ) -> FrameResult {
        let id = header.stream;
        self.check_stream_was_opened(id)?;
        let data = header.strip_padding(payload)?;
        if !self.receive_window.admit(payload.len()) {
            return Err(ErrorCode::FlowControl.because("data beyond the connection's window"));
        }

        let stream = self.streams.get_mut(&id);
        let admission = stream
            .ok_or(ErrorCode::StreamClosed)
            .and_then(|stream| stream.admit(data.len(), payload.len()));
        let accepted_data = match admission {
            Ok(RequestState::Open) => data,
            // The application has discarded the request (`admit` never returns `Ended`).
            Ok(RequestState::Discarded | RequestState::Ended) => &[],
            Err(code) => {
                self.receive_window.release(payload.len());
                self.reject(id, code, notify);
                return Ok(());
            }
        };

        // The application never sees padding and discarded data, so reopen the windows for them at once.
        if accepted_data.len() < payload.len() {
            self.reopen_windows(id, payload.len() - accepted_data.len());
        }
        if !accepted_data.is_empty() {
            notify(id, Event::Data(accepted_data));
        }
        if header.has(flag::END_STREAM) {
            self.end_request(id, notify);
        }
        Ok(())
    }

    fn end_request(&mut self, id: u32, notify: &mut impl FnMut(u32, Event<'_>)) {
        let Some(stream) = self.streams.get_mut(&id) else {
            return;
        };
        // A body that is shorter than its `content-length` is malformed.
        if stream
            .remaining_content_length
            .is_some_and(|remaining| remaining > 0)
        {
            return self.reject(id, ErrorCode::Protocol, notify);
        }
        let previous_state = std::mem::replace(&mut stream.request_state, RequestState::Ended);
        // The application gets no events for a request that it has discarded.
        if previous_state == RequestState::Open {
            notify(id, Event::End);
        }
        self.close_if_done(id);
    }

    fn receive_headers(
        &mut self,
        frame_header: FrameHeader,
        payload: &[u8],
        notify: &mut impl FnMut(u32, Event<'_>),
    ) -> FrameResult {
        let mut fragment = frame_header.strip_padding(payload)?;
        let mut first_frame = HeaderBlockStart {
            stream: frame_header.stream,
            ends_stream: frame_header.has(flag::END_STREAM),
            depends_on_itself: false,
        };
        if frame_header.has(flag::PRIORITY) {
            let priority = fragment.split_off(..PRIORITY_BYTES).unwrap_or_default();
            first_frame.depends_on_itself =
                depends_on_itself(frame_header.stream, to_exact_array(priority)?);
        }
        if frame_header.has(flag::END_HEADERS) {
            return self.receive_block(first_frame, fragment, notify);
        }
        self.partial_block = Some(PartialBlock {
            first_frame,
            bytes: fragment.to_vec(),
            wire_bytes: FRAME_HEADER_BYTES + payload.len(),
        });
        Ok(())
    }

    fn receive_continuation(
        &mut self,
        mut block: PartialBlock,
        frame_header: FrameHeader,
        payload: &[u8],
        notify: &mut impl FnMut(u32, Event<'_>),
    ) -> FrameResult {
        if frame_header.kind != kind::CONTINUATION
            || frame_header.stream != block.first_frame.stream
        {
            return Err(ErrorCode::Protocol.because("a frame within a header block"));
        }
        block.wire_bytes += FRAME_HEADER_BYTES + payload.len();
        if block.wire_bytes > MAX_BLOCK_BYTES {
            return Err(ErrorCode::EnhanceYourCalm.because("a header block is too large"));
        }
        block.bytes.extend_from_slice(payload);
        if frame_header.has(flag::END_HEADERS) {
            return self.receive_block(block.first_frame, &block.bytes, notify);
        }
        self.partial_block = Some(block);
        Ok(())
    }

    /// Handles a complete header block: either the headers of a new request, or the trailers of an open one.
    fn receive_block(
        &mut self,
        first_frame: HeaderBlockStart,
        block: &[u8],
        notify: &mut impl FnMut(u32, Event<'_>),
    ) -> FrameResult {
        // Decode the block even if the stream will be refused: later blocks refer to the HPACK entries that it adds.
        let mut head = Head::new();
        self.decoder
            .decode(block, |field| head.push(field))
            .ok_or(ErrorCode::Compression.because("an invalid header block"))?;
        let id = first_frame.stream;
        if id.is_multiple_of(2) {
            return Err(ErrorCode::Protocol.because("an even stream ID"));
        }
        if id > self.last_stream_id {
            self.last_stream_id = id;
            // Each new stream earns the client more changes of its initial window size before they count as a flood.
            self.window_adjustments = self
                .window_adjustments
                .saturating_sub(WINDOW_ADJUSTMENTS_PER_STREAM);
            self.open_stream(first_frame, head, notify);
            return Ok(());
        }

        // The stream ID is not new, so the block is valid only as trailers that end an open request.
        let is_trailers = head.block_kind() == BlockKind::Trailers;
        match self.streams.get(&id).map(|stream| stream.request_state) {
            None if !is_trailers => {
                return Err(ErrorCode::Protocol.because("a stream ID is used again"));
            }
            None | Some(RequestState::Ended) => self.reject(id, ErrorCode::StreamClosed, notify),
            Some(_) if is_trailers && first_frame.ends_stream => self.end_request(id, notify),
            Some(_) => self.reject(id, ErrorCode::Protocol, notify),
        }
        Ok(())
    }

    fn open_stream(
        &mut self,
        first_frame: HeaderBlockStart,
        head: Head,
        notify: &mut impl FnMut(u32, Event<'_>),
    ) {
        let id = first_frame.stream;
        let block_kind = head.block_kind();
        // A new stream must begin with valid request headers, and its priority must not refer to the stream itself.
        if first_frame.depends_on_itself
            || matches!(block_kind, BlockKind::Malformed | BlockKind::Trailers)
        {
            return self.push_reset(id, ErrorCode::Protocol);
        }
        // Refuse it during shutdown, beyond the stream limit, or while unread responses use too much memory.
        if self.phase == Phase::Draining
            || self.streams.len() >= self.settings.max_concurrent_streams as usize
            || self.is_under(Pressure::Full)
        {
            return self.push_reset(id, ErrorCode::RefusedStream);
        }

        // A request with oversized headers never reaches the application. It gets a 431 response below.
        let is_too_large = block_kind == BlockKind::TooLarge;
        let stream = Stream {
            request_state: if is_too_large {
                RequestState::Discarded
            } else {
                RequestState::Open
            },
            receive_window: ReceiveWindow::new(STREAM_WINDOW),
            remaining_content_length: head.content_length(),
            send_window: self.initial_send_window.into(),
            queue: Queue::default(),
            is_response_ended: false,
        };

        self.streams.insert(id, stream);
        if !is_too_large {
            notify(id, Event::Request(head));
        }
        if first_frame.ends_stream {
            self.end_request(id, notify);
        }
        if is_too_large {
            let status = StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE;
            let ends_stream = true;
            self.send_head(id, status, &HeaderMap::new(), ends_stream);
        }
    }

    fn receive_settings(&mut self, header: FrameHeader, payload: &[u8]) -> FrameResult {
        if header.has(flag::ACK) {
            return to_exact_array::<0>(payload).map(|_| ());
        }
        let (settings, trailing_bytes) = payload.as_chunks::<SETTING_BYTES>();
        to_exact_array::<0>(trailing_bytes)?;

        // Only the last window size in the frame is applied, because each change visits every stream.
        let mut window = self.initial_send_window;
        // Each setting has two bytes of identifier and four bytes of value.
        for [id_high, id_low, value @ ..] in settings {
            let value = u32::from_be_bytes(*value);
            match u16::from_be_bytes([*id_high, *id_low]) {
                setting::HEADER_TABLE_SIZE => self.encoder.limit_table(value as usize),
                setting::ENABLE_PUSH if value > 1 => {
                    return Err(ErrorCode::Protocol.because("an invalid ENABLE_PUSH"));
                }
                setting::INITIAL_WINDOW_SIZE if value > MAX_U31 => {
                    return Err(ErrorCode::FlowControl.because("an invalid INITIAL_WINDOW_SIZE"));
                }
                setting::INITIAL_WINDOW_SIZE => window = value,
                setting::MAX_FRAME_SIZE => {
                    self.max_payload = value as usize;
                    if !(DEFAULT_MAX_PAYLOAD..=MAX_PAYLOAD).contains(&self.max_payload) {
                        return Err(ErrorCode::Protocol.because("an invalid MAX_FRAME_SIZE"));
                    }
                }
                _ => {}
            }
        }

        self.set_initial_send_window(window)?;
        self.has_client_settings = true;
        self.output
            .push_frame(kind::SETTINGS, flag::ACK, CONNECTION_STREAM_ID, &[]);
        Ok(())
    }

    /// Applies the client's SETTINGS_INITIAL_WINDOW_SIZE, which shifts the send window of every open stream.
    fn set_initial_send_window(&mut self, window: u32) -> FrameResult {
        let previous_window = std::mem::replace(&mut self.initial_send_window, window);
        let delta = i64::from(window) - i64::from(previous_window);
        if delta == 0 {
            return Ok(());
        }
        // Bound the CPU time that a flood of SETTINGS frames can cost.
        self.window_adjustments += self.streams.len();
        if self.window_adjustments > MAX_WINDOW_ADJUSTMENTS {
            return Err(ErrorCode::EnhanceYourCalm.because("too many changes of the window size"));
        }
        for (id, stream) in &mut self.streams {
            stream.send_window += delta;
            if stream.send_window > MAX_U31.into() {
                return Err(ErrorCode::FlowControl.because("a stream's window overflows"));
            }
            stream.schedule(*id, &mut self.sendable_streams);
        }
        Ok(())
    }

    fn receive_window_update(
        &mut self,
        id: u32,
        increment: u32,
        notify: &mut impl FnMut(u32, Event<'_>),
    ) -> FrameResult {
        let grow_window = |window: &mut i64| {
            *window += i64::from(increment);
            match increment {
                0 => Err(ErrorCode::Protocol),
                _ if *window > MAX_U31.into() => Err(ErrorCode::FlowControl),
                _ => Ok(()),
            }
        };
        if id == CONNECTION_STREAM_ID {
            let grown = grow_window(&mut self.send_window);
            return grown.map_err(|code| code.because("an invalid window increment"));
        }
        self.check_stream_was_opened(id)?;
        if let Some(stream) = self.streams.get_mut(&id) {
            match grow_window(&mut stream.send_window) {
                Ok(()) => stream.schedule(id, &mut self.sendable_streams),
                Err(code) => self.reject(id, code, notify),
            }
        }
        Ok(())
    }

    fn receive_ping(&mut self, header: FrameHeader, payload: [u8; 8]) -> FrameResult {
        if !header.has(flag::ACK) {
            // Only one acknowledgement can be delayed, so send that of the previous ping now.
            self.acknowledge_ping();
            let min_interval = self.settings.min_ping_interval;
            let is_idle = self.streams.is_empty();
            return self.pings.record_ping(payload, min_interval, is_idle);
        }
        // The acknowledgement proves that the client has seen the first GOAWAY, so the final one can follow.
        if self.phase == Phase::ShutdownAnnounced && payload == SHUTDOWN_PING {
            self.phase = Phase::Draining;
            self.push_goaway(self.last_stream_id, ErrorCode::NoError.without_reason());
        }
        Ok(())
    }
}

impl Stream {
    /// Accounts for a DATA frame, and returns the state of the request. Padding counts only against the window.
    fn admit(&mut self, data_bytes: usize, frame_bytes: usize) -> Result<RequestState, ErrorCode> {
        if self.request_state == RequestState::Ended {
            return Err(ErrorCode::StreamClosed);
        }
        if let Some(remaining) = &mut self.remaining_content_length {
            let rest = remaining.checked_sub(data_bytes as u64);
            *remaining = rest.ok_or(ErrorCode::Protocol)?;
        }
        if !self.receive_window.admit(frame_bytes) {
            return Err(ErrorCode::FlowControl);
        }
        Ok(self.request_state)
    }
}

/// The length of the frame that `bytes` begin with. While its header is incomplete, the length of a frame header.
fn frame_length(bytes: &[u8]) -> Result<usize, ProtocolError> {
    match bytes.first_chunk().map(FrameHeader::parse) {
        None => Ok(FRAME_HEADER_BYTES),
        Some(header) if header.length <= DEFAULT_MAX_PAYLOAD => {
            Ok(FRAME_HEADER_BYTES + header.length)
        }
        Some(_) => Err(ErrorCode::FrameSize.because("a frame is too large")),
    }
}

/// Converts a payload to an array, or fails with FRAME_SIZE_ERROR if it does not have exactly `N` bytes.
fn to_exact_array<const N: usize>(payload: &[u8]) -> Result<[u8; N], ProtocolError> {
    let wrong_length = |_| ErrorCode::FrameSize.because("a frame has the wrong length");
    payload.try_into().map_err(wrong_length)
}

/// Whether the priority fields of a frame name the frame's own stream as its dependency.
fn depends_on_itself(stream: u32, [dependency @ .., _weight]: [u8; PRIORITY_BYTES]) -> bool {
    read_u31(dependency) == stream
}
