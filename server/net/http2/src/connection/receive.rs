//! The frames of the client.

use std::time::Instant;

use http::{HeaderMap, StatusCode};

use super::{
    Connection, Event, Incoming, MAX_SMALL_BYTES, Phase, SHUTDOWN_PING, STREAM_WINDOW, Stream,
    send::Queue, window::ReceiveWindow,
};
use crate::{
    ErrorCode, Head, ProtocolError,
    frame::{
        DEFAULT_MAX_PAYLOAD, HEADER_BYTES, Header, MAX_PAYLOAD, MAX_U31, flag, kind, read_u31,
        setting,
    },
    head::{MAX_LIST_BYTES, Verdict},
};

/// Maximum size of a header block with its frame headers, which empty frames count too. A list that is a little too
/// large still gets a response.
const MAX_BLOCK_BYTES: usize = 4 * MAX_LIST_BYTES;
/// A change of the initial window visits every open stream. A connection may cause this many visits, and each new stream
/// earns some more. Clients that adapt their window to the bandwidth stay far below that.
const MAX_WINDOW_VISITS: usize = 1 << 24;
const WINDOW_VISITS_PER_STREAM: usize = 64;
/// The length of the priority fields.
const PRIORITY_BYTES: usize = 5;
const SETTING_BYTES: usize = 6;

/// A header block that CONTINUATION frames must complete.
pub(super) struct PartialBlock {
    start: BlockStart,
    bytes: Vec<u8>,
    wire_bytes: usize,
}

/// What the HEADERS frame of a block says.
#[derive(Clone, Copy)]
struct BlockStart {
    stream: u32,
    ends_stream: bool,
    depends_on_itself: bool,
}

type Outcome = Result<(), ProtocolError>;

impl Connection {
    /// Takes input, which may end anywhere. `notify` gets each event with its stream.
    ///
    /// # Errors
    /// The client violated the protocol or a limit. Write the output and close the connection.
    pub fn receive(
        &mut self,
        input: &[u8],
        now: Instant,
        mut notify: impl FnMut(u32, Event<'_>),
    ) -> Outcome {
        if self.phase == Phase::Failed {
            return Ok(());
        }
        self.pings.record_input(now);
        self.receive_frames(input, &mut notify)
            .map_err(|error| self.fail(error))?;
        self.receive_window.announce(0, &mut self.output);
        Ok(())
    }

    /// Handles whole frames where they lie, and copies only a frame that is split.
    fn receive_frames(
        &mut self,
        mut input: &[u8],
        notify: &mut impl FnMut(u32, Event<'_>),
    ) -> Outcome {
        while !self.partial_frame.is_empty() && !input.is_empty() {
            let mut partial = std::mem::take(&mut self.partial_frame);
            let missing = frame_length(&partial)? - partial.len();
            let (more, rest) = input.split_at(missing.min(input.len()));
            partial.extend_from_slice(more);
            input = rest;
            if !self.receive_whole_frames(&partial, notify)?.is_empty() {
                self.partial_frame = partial;
            }
        }
        let rest = self.receive_whole_frames(input, notify)?;
        self.partial_frame.extend_from_slice(rest);
        Ok(())
    }

    /// Returns the incomplete rest.
    fn receive_whole_frames<'a>(
        &mut self,
        mut input: &'a [u8],
        notify: &mut impl FnMut(u32, Event<'_>),
    ) -> Result<&'a [u8], ProtocolError> {
        while let Some((frame, rest)) = input.split_at_checked(frame_length(input)?)
            && let Some((header, payload)) = frame.split_first_chunk()
        {
            self.receive_frame(Header::parse(header), payload, notify)?;
            input = rest;
        }
        Ok(input)
    }

    fn receive_frame(
        &mut self,
        header: Header,
        payload: &[u8],
        notify: &mut impl FnMut(u32, Event<'_>),
    ) -> Outcome {
        let violation = |reason| Err(ErrorCode::Protocol.because(reason));
        if let Some(block) = self.partial_block.take() {
            return self.receive_continuation(block, header, payload, notify);
        }

        match (header.kind, header.stream) {
            (kind::SETTINGS, 0) => self.receive_settings(header, payload),
            _ if !self.has_client_settings => violation("the first frame is not SETTINGS"),
            (kind::DATA, 1..) => self.receive_data(header, payload, notify),
            (kind::HEADERS, 1..) => self.receive_headers(header, payload, notify),
            (kind::PRIORITY, 1..) => {
                let fields = fixed_length(payload)?;
                if depends_on(header.stream, fields) {
                    return violation("a stream depends on itself");
                }
                Ok(())
            }
            (kind::RST_STREAM, 1..) => {
                fixed_length::<4>(payload)?;
                self.check_not_idle(header.stream)?;
                if self.remove(header.stream) {
                    notify(header.stream, Event::Reset);
                }
                Ok(())
            }
            (kind::PING, 0) => self.receive_ping(header, fixed_length(payload)?),
            // The client finishes its calls, and then closes the connection itself.
            (kind::GOAWAY, 0) => {
                fixed_length::<8>(payload.get(..8).unwrap_or_default()).map(|_| ())
            }
            (kind::WINDOW_UPDATE, id) => {
                self.receive_window_update(id, read_u31(fixed_length(payload)?), notify)
            }
            (kind::PUSH_PROMISE | kind::CONTINUATION, _) => violation("an unexpected frame"),
            (..=kind::CONTINUATION, _) => violation("a frame on the wrong stream"),
            _ => Ok(()),
        }
    }

    fn check_not_idle(&self, id: u32) -> Outcome {
        if id > self.last_stream || id.is_multiple_of(2) {
            return Err(ErrorCode::Protocol.because("a frame on an idle stream"));
        }
        Ok(())
    }

    /// Resets a stream because of the client's error, or answers a frame on a closed stream.
    fn reject(&mut self, id: u32, code: ErrorCode, notify: &mut impl FnMut(u32, Event<'_>)) {
        if self.remove(id) {
            notify(id, Event::Reset);
        }
        if self.last_reset != id {
            self.push_reset(id, code);
        }
    }

    fn receive_data(
        &mut self,
        header: Header,
        payload: &[u8],
        notify: &mut impl FnMut(u32, Event<'_>),
    ) -> Outcome {
        let id = header.stream;
        self.check_not_idle(id)?;
        let data = header.strip_padding(payload)?;
        if !self.receive_window.admit(payload.len()) {
            return Err(ErrorCode::FlowControl.because("data beyond the connection's window"));
        }

        let stream = self.streams.get_mut(&id);
        let admitted = stream
            .ok_or(ErrorCode::StreamClosed)
            .and_then(|stream| stream.admit(data.len(), payload.len()));
        let accepted = match admitted {
            Ok(Incoming::Open) => data,
            Ok(_) => &[],
            Err(code) => {
                self.receive_window.release(payload.len());
                self.reject(id, code, notify);
                return Ok(());
            }
        };

        if accepted.len() < payload.len() {
            self.release(id, payload.len() - accepted.len());
        }
        if !accepted.is_empty() {
            notify(id, Event::Data(accepted));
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
        if stream.expected_bytes.is_some_and(|rest| rest > 0) {
            return self.reject(id, ErrorCode::Protocol, notify);
        }
        if std::mem::replace(&mut stream.request, Incoming::Ended) == Incoming::Open {
            notify(id, Event::End);
        }
        self.close_if_done(id);
    }

    fn receive_headers(
        &mut self,
        header: Header,
        payload: &[u8],
        notify: &mut impl FnMut(u32, Event<'_>),
    ) -> Outcome {
        let mut fragment = header.strip_padding(payload)?;
        let mut start = BlockStart {
            stream: header.stream,
            ends_stream: header.has(flag::END_STREAM),
            depends_on_itself: false,
        };
        if header.has(flag::PRIORITY) {
            let fields = fragment.split_off(..PRIORITY_BYTES).unwrap_or_default();
            start.depends_on_itself = depends_on(header.stream, fixed_length(fields)?);
        }
        if header.has(flag::END_HEADERS) {
            return self.receive_block(start, fragment, notify);
        }
        self.partial_block = Some(PartialBlock {
            start,
            bytes: fragment.to_vec(),
            wire_bytes: HEADER_BYTES + payload.len(),
        });
        Ok(())
    }

    fn receive_continuation(
        &mut self,
        mut block: PartialBlock,
        header: Header,
        payload: &[u8],
        notify: &mut impl FnMut(u32, Event<'_>),
    ) -> Outcome {
        if (header.kind, header.stream) != (kind::CONTINUATION, block.start.stream) {
            return Err(ErrorCode::Protocol.because("a frame within a header block"));
        }
        block.wire_bytes += HEADER_BYTES + payload.len();
        if block.wire_bytes > MAX_BLOCK_BYTES {
            return Err(ErrorCode::EnhanceYourCalm.because("a header block is too large"));
        }
        block.bytes.extend_from_slice(payload);
        if header.has(flag::END_HEADERS) {
            return self.receive_block(block.start, &block.bytes, notify);
        }
        self.partial_block = Some(block);
        Ok(())
    }

    fn receive_block(
        &mut self,
        start: BlockStart,
        block: &[u8],
        notify: &mut impl FnMut(u32, Event<'_>),
    ) -> Outcome {
        // Also for a stream that is refused: later blocks refer to the table entries of this one.
        let mut head = Head::new();
        self.decoder
            .decode(block, |field| head.push(field))
            .ok_or(ErrorCode::Compression.because("an invalid header block"))?;
        let id = start.stream;
        if id.is_multiple_of(2) {
            return Err(ErrorCode::Protocol.because("an even stream ID"));
        }
        if id > self.last_stream {
            self.last_stream = id;
            self.window_visits = self.window_visits.saturating_sub(WINDOW_VISITS_PER_STREAM);
            self.open_stream(start, head, notify);
            return Ok(());
        }
        let is_trailers = head.verdict() == Verdict::Trailers;
        match self.streams.get(&id).map(|stream| stream.request) {
            None if !is_trailers => {
                return Err(ErrorCode::Protocol.because("a stream ID is used again"));
            }
            None | Some(Incoming::Ended) => self.reject(id, ErrorCode::StreamClosed, notify),
            Some(_) if is_trailers && start.ends_stream => self.end_request(id, notify),
            Some(_) => self.reject(id, ErrorCode::Protocol, notify),
        }
        Ok(())
    }

    fn open_stream(
        &mut self,
        start: BlockStart,
        head: Head,
        notify: &mut impl FnMut(u32, Event<'_>),
    ) {
        let id = start.stream;
        let verdict = head.verdict();
        if start.depends_on_itself || matches!(verdict, Verdict::Malformed | Verdict::Trailers) {
            return self.push_reset(id, ErrorCode::Protocol);
        }
        if self.phase == Phase::Draining
            || self.streams.len() >= self.settings.max_concurrent_streams as usize
            || self.has_small_responses_beyond(MAX_SMALL_BYTES)
        {
            return self.push_reset(id, ErrorCode::RefusedStream);
        }

        let is_too_large = verdict == Verdict::TooLarge;
        let stream = Stream {
            request: if is_too_large {
                Incoming::Discarded
            } else {
                Incoming::Open
            },
            receive_window: ReceiveWindow::new(STREAM_WINDOW),
            expected_bytes: head.content_length(),
            send_window: self.initial_send_window.into(),
            queue: Queue::default(),
            is_response_ended: false,
        };

        self.streams.insert(id, stream);
        if !is_too_large {
            notify(id, Event::Request(head));
        }
        if start.ends_stream {
            self.end_request(id, notify);
        }
        if is_too_large {
            let status = StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE;
            self.send_head(id, status, &HeaderMap::new(), true);
        }
    }

    fn receive_settings(&mut self, header: Header, payload: &[u8]) -> Outcome {
        if header.has(flag::ACK) {
            return fixed_length::<0>(payload).map(|_| ());
        }
        let (settings, rest) = payload.as_chunks::<SETTING_BYTES>();
        fixed_length::<0>(rest)?;

        // Applied once for the frame: a change visits every stream.
        let mut window = self.initial_send_window;
        // Each setting: two bytes of identifier, and four of value.
        for [a, b, value @ ..] in settings {
            let value = u32::from_be_bytes(*value);
            match u16::from_be_bytes([*a, *b]) {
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
        self.output.push_frame(kind::SETTINGS, flag::ACK, 0, &[]);
        Ok(())
    }

    fn set_initial_send_window(&mut self, window: u32) -> Outcome {
        let before = std::mem::replace(&mut self.initial_send_window, window);
        let delta = i64::from(window) - i64::from(before);
        if delta == 0 {
            return Ok(());
        }
        self.window_visits += self.streams.len();
        if self.window_visits > MAX_WINDOW_VISITS {
            return Err(ErrorCode::EnhanceYourCalm.because("too many changes of the window size"));
        }
        for (id, stream) in &mut self.streams {
            stream.send_window += delta;
            if stream.send_window > MAX_U31.into() {
                return Err(ErrorCode::FlowControl.because("a stream's window overflows"));
            }
            stream.schedule(*id, &mut self.sendable);
        }
        Ok(())
    }

    fn receive_window_update(
        &mut self,
        id: u32,
        increment: u32,
        notify: &mut impl FnMut(u32, Event<'_>),
    ) -> Outcome {
        let grow = |window: &mut i64| {
            *window += i64::from(increment);
            match increment {
                0 => Err(ErrorCode::Protocol),
                _ if *window > MAX_U31.into() => Err(ErrorCode::FlowControl),
                _ => Ok(()),
            }
        };
        if id == 0 {
            let grown = grow(&mut self.send_window);
            return grown.map_err(|code| code.because("an invalid window increment"));
        }
        self.check_not_idle(id)?;
        if let Some(stream) = self.streams.get_mut(&id) {
            match grow(&mut stream.send_window) {
                Ok(()) => stream.schedule(id, &mut self.sendable),
                Err(code) => self.reject(id, code, notify),
            }
        }
        Ok(())
    }

    fn receive_ping(&mut self, header: Header, payload: [u8; 8]) -> Outcome {
        if !header.has(flag::ACK) {
            self.acknowledge_ping();
            let limit = self.settings.min_ping_interval;
            let is_idle = self.streams.is_empty();
            return self.pings.record_ping(payload, limit, is_idle);
        }
        if self.phase == Phase::Announced && payload == SHUTDOWN_PING {
            self.phase = Phase::Draining;
            self.push_goaway(self.last_stream, ErrorCode::NoError.because(""));
        }
        Ok(())
    }
}

impl Stream {
    /// Accounts for a DATA frame, and returns the state of the request. Padding counts only against the window.
    fn admit(&mut self, data_bytes: usize, frame_bytes: usize) -> Result<Incoming, ErrorCode> {
        if self.request == Incoming::Ended {
            return Err(ErrorCode::StreamClosed);
        }
        if let Some(expected) = &mut self.expected_bytes {
            let rest = expected.checked_sub(data_bytes as u64);
            *expected = rest.ok_or(ErrorCode::Protocol)?;
        }
        if !self.receive_window.admit(frame_bytes) {
            return Err(ErrorCode::FlowControl);
        }
        Ok(self.request)
    }
}

/// The length of the frame that `bytes` begin with, or of a frame header if that is incomplete.
fn frame_length(bytes: &[u8]) -> Result<usize, ProtocolError> {
    match bytes.first_chunk().map(Header::parse) {
        None => Ok(HEADER_BYTES),
        Some(header) if header.length <= DEFAULT_MAX_PAYLOAD => Ok(HEADER_BYTES + header.length),
        Some(_) => Err(ErrorCode::FrameSize.because("a frame is too large")),
    }
}

/// A payload that must have a fixed length.
fn fixed_length<const N: usize>(payload: &[u8]) -> Result<[u8; N], ProtocolError> {
    let wrong_length = |_| ErrorCode::FrameSize.because("a frame has the wrong length");
    payload.try_into().map_err(wrong_length)
}

fn depends_on(stream: u32, [dependency @ .., _weight]: [u8; PRIORITY_BYTES]) -> bool {
    read_u31(dependency) == stream
}
