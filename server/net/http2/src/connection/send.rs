//! Responses. Headers are sent at once. Data waits for the client's windows and for space in the output, and streams
//! take turns.

use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;
use http::{HeaderMap, StatusCode};

use super::{Connection, Stream};
use crate::{
    Output, Pressure, Reservation,
    frame::{DEFAULT_MAX_PAYLOAD, ErrorCode, FrameHeader, ProtocolError, flag, kind},
    hpack::Encoder,
};

/// Maximum number of bytes that a stream sends before the next stream gets its turn.
const ROUND_ROBIN_BYTES: usize = 64 << 10;
/// A chunk below this size is "small". The application's memory budget does not count it, so the connection does.
const SMALL_CHUNK_THRESHOLD: usize = DEFAULT_MAX_PAYLOAD;
/// A connection that queues at most this many bytes of small chunks is exempt from all [`Pressure`].
const EXEMPT_QUEUED_BYTES: usize = 64 << 10;
const RETAINED_BLOCK_CAPACITY: usize = 256;

/// A part of a response's body.
pub struct Chunk {
    /// The chunk's content.
    pub bytes: Bytes,
    /// Counts the chunk against the application's memory budget until it is dropped.
    pub reservation: Option<Arc<dyn Reservation>>,
}

/// How a response ends.
#[derive(Debug)]
pub enum End {
    /// Without trailers.
    NoTrailers,
    /// With the trailers of a successful gRPC call.
    GrpcOk,
    /// With these trailers.
    Trailers(Box<HeaderMap>),
}

/// What a stream has not sent yet.
#[derive(Default)]
pub(super) struct Queue {
    /// Each chunk with what it adds to [`Connection::small_response_bytes`]: its length if it is small, or else 0.
    chunks: VecDeque<(Chunk, usize)>,
    /// How the response ends after the queued chunks. Set only while there are chunks.
    end: Option<End>,
    /// Whether the stream is in [`Connection::sendable_streams`].
    is_scheduled: bool,
}

impl Queue {
    pub fn small_response_bytes(&self) -> usize {
        self.chunks.iter().map(|(_, small)| small).sum()
    }
}

impl Stream {
    /// Appends the stream to `sendable_streams` if it has queued data and an open window, and is not in there yet.
    pub(super) fn schedule(&mut self, id: u32, sendable_streams: &mut VecDeque<u32>) {
        if !self.queue.is_scheduled && !self.queue.chunks.is_empty() && self.send_window > 0 {
            self.queue.is_scheduled = true;
            sendable_streams.push_back(id);
        }
    }
}

impl Connection {
    /// Begins a response. With `ends_stream` it has no body.
    pub fn send_head(
        &mut self,
        id: u32,
        status: StatusCode,
        headers: &HeaderMap,
        ends_stream: bool,
    ) {
        if !self.streams.contains_key(&id) {
            return;
        }
        self.push_header_block(id, ends_stream, |encoder, header_block| {
            encoder.add_status(header_block, status);
            encoder.add_all(header_block, headers);
        });
        if ends_stream {
            self.record_response_ended(id);
        }
    }

    /// Begins the response to a gRPC call. If `status` holds the headers of a gRPC status, they end the response.
    pub fn send_grpc_head(&mut self, id: u32, status: Option<&HeaderMap>) {
        if !self.streams.contains_key(&id) {
            return;
        }
        let ends_stream = status.is_some();
        self.push_header_block(id, ends_stream, |encoder, header_block| {
            encoder.add_status(header_block, StatusCode::OK);
            encoder.add(header_block, b"content-type", b"application/grpc");
            if let Some(status) = status {
                encoder.add_all(header_block, status);
            }
        });
        if ends_stream {
            self.record_response_ended(id);
        }
    }

    /// Appends a chunk to a response's body. Returns true if it went straight to the output, and false if the stream is
    /// closed or the chunk was queued. [`Connection::send_queued`] reports when a queued chunk has been sent.
    pub fn send_data(&mut self, id: u32, mut chunk: Chunk) -> bool {
        let length = chunk.bytes.len();
        let Some(stream) = self.streams.get_mut(&id) else {
            return false;
        };
        let is_queue_empty = stream.queue.chunks.is_empty();
        if length == 0 {
            return is_queue_empty;
        }
        let is_small = length < SMALL_CHUNK_THRESHOLD;
        let fits_windows = length as i64 <= stream.send_window.min(self.send_window);
        // Fast path: a small chunk bypasses the queue if nothing holds it back.
        if is_queue_empty && is_small && fits_windows && !self.output.is_full() {
            stream.send_window -= length as i64;
            self.send_window -= length as i64;
            push_data(&mut self.output, id, &mut chunk, length);
            self.pings.record_response_frame_sent(length);
            return true;
        }
        // The application's memory budget counts only large chunks, so the connection counts the small ones.
        let small_response_bytes = if is_small { length } else { 0 };
        self.small_response_bytes += small_response_bytes;
        stream.queue.chunks.push_back((chunk, small_response_bytes));
        stream.schedule(id, &mut self.sendable_streams);
        false
    }

    /// Bytes of the small responses that wait for the client.
    pub fn small_response_bytes(&self) -> usize {
        self.small_response_bytes
    }

    /// Sets how short of memory the server is.
    pub fn set_pressure(&mut self, pressure: Pressure) {
        self.pressure = pressure;
    }

    /// Checks the memory of small responses, after those of this connection have grown.
    ///
    /// # Errors
    /// The connection must be closed.
    pub fn check_small_responses(&mut self) -> Result<(), ProtocolError> {
        if !self.is_under(Pressure::Overdrawn) {
            return Ok(());
        }
        let error = ErrorCode::EnhanceYourCalm.because("too many responses are not read");
        Err(self.fail(error))
    }

    /// Always false for a connection that queues little itself, so that a client that reads promptly does not suffer for
    /// the others.
    pub(super) fn is_under(&self, pressure: Pressure) -> bool {
        self.small_response_bytes > EXEMPT_QUEUED_BYTES && self.pressure >= pressure
    }

    /// Whether a stream has data that is not in the output yet.
    pub fn has_queued(&self, id: u32) -> bool {
        self.streams
            .get(&id)
            .is_some_and(|stream| !stream.queue.chunks.is_empty())
    }

    /// Ends a response after its data.
    pub fn send_end(&mut self, id: u32, end: End) {
        let Some(stream) = self.streams.get_mut(&id) else {
            return;
        };
        if !stream.queue.chunks.is_empty() {
            stream.queue.end = Some(end);
            return;
        }
        let ends_stream = true;
        match end {
            End::NoTrailers => self
                .output
                .push_frame(kind::DATA, flag::END_STREAM, id, &[]),
            End::GrpcOk => self.push_header_block(id, ends_stream, |encoder, header_block| {
                encoder.add(header_block, b"grpc-status", b"0");
            }),
            End::Trailers(trailers) => {
                self.push_header_block(id, ends_stream, |encoder, header_block| {
                    encoder.add_all(header_block, &trailers)
                });
            }
        }
        self.record_response_ended(id);
    }

    /// Whether [`Connection::send_queued`] has anything to do.
    pub fn can_send_queued(&self) -> bool {
        !self.sendable_streams.is_empty() && self.send_window > 0 && !self.output.is_full()
    }

    /// Moves queued data to the output, as far as the windows and its size allow. Calls `on_queue_drained` with the
    /// ID of each stream whose queue has become empty and whose response has not ended.
    pub fn send_queued(&mut self, mut on_queue_drained: impl FnMut(u32)) {
        while self.can_send_queued()
            && let Some(id) = self.sendable_streams.pop_front()
        {
            let Some(stream) = self.streams.get_mut(&id) else {
                continue;
            };
            stream.queue.is_scheduled = false;

            let window = stream.send_window.min(self.send_window);
            // A negative window allows nothing.
            let mut allowed_bytes = usize::try_from(window).unwrap_or(0).min(ROUND_ROBIN_BYTES);
            while allowed_bytes > 0
                && let Some((chunk, small_response_bytes)) = stream.queue.chunks.front_mut()
            {
                let length = chunk.bytes.len().min(allowed_bytes).min(self.max_payload);
                push_data(&mut self.output, id, chunk, length);
                self.pings.record_response_frame_sent(length);
                allowed_bytes -= length;
                stream.send_window -= length as i64;
                self.send_window -= length as i64;
                if chunk.bytes.is_empty() {
                    self.small_response_bytes -= *small_response_bytes;
                    stream.queue.chunks.pop_front();
                }
            }

            if !stream.queue.chunks.is_empty() {
                stream.schedule(id, &mut self.sendable_streams);
            } else if let Some(end) = stream.queue.end.take() {
                self.send_end(id, end);
            } else {
                on_queue_drained(id);
            }
        }
    }

    fn record_response_ended(&mut self, id: u32) {
        let Some(stream) = self.streams.get_mut(&id) else {
            return;
        };
        stream.is_response_ended = true;
        self.close_if_done(id);
    }

    /// Sends the header block that `encode` writes.
    fn push_header_block(
        &mut self,
        id: u32,
        ends_stream: bool,
        encode: impl FnOnce(&mut Encoder, &mut Vec<u8>),
    ) {
        self.encoder.begin(&mut self.header_block);
        encode(&mut self.encoder, &mut self.header_block);
        // A block that exceeds the maximum frame size continues in CONTINUATION frames.
        let mut rest = &self.header_block[..];
        let mut kind = kind::HEADERS;
        let mut flags = if ends_stream {
            flag::END_STREAM
        } else {
            flag::NONE
        };
        while rest.len() > self.max_payload {
            let fragment;
            (fragment, rest) = rest.split_at(self.max_payload);
            self.output.push_frame(kind, flags, id, fragment);
            (kind, flags) = (kind::CONTINUATION, flag::NONE);
        }
        self.output
            .push_frame(kind, flags | flag::END_HEADERS, id, rest);
        self.pings
            .record_response_frame_sent(self.header_block.len());
        self.header_block.clear();
        self.header_block.shrink_to(RETAINED_BLOCK_CAPACITY);
    }
}

/// Sends the first `length` bytes of a chunk as one frame.
fn push_data(output: &mut Output, stream: u32, chunk: &mut Chunk, length: usize) {
    let header = FrameHeader {
        length,
        kind: kind::DATA,
        flags: flag::NONE,
        stream,
    };
    // The output keeps the memory reserved while it refers to the chunk. The budget also tracks the client's progress.
    output.push_data(header, &mut chunk.bytes, chunk.reservation.as_ref());
    if let Some(reservation) = &chunk.reservation {
        reservation.record_sent(length);
    }
}
