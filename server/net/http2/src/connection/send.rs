//! Responses. Headers are sent at once. Data waits for the client's windows and for space in the output, and streams
//! take turns.

use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;
use http::{HeaderMap, StatusCode};

use super::{Connection, Stream};
use crate::{
    Output, Receipt,
    frame::{DEFAULT_MAX_PAYLOAD, ErrorCode, Header, ProtocolError, flag, kind},
    hpack::Encoder,
};

/// Bytes that a stream sends in one turn.
const TURN_BYTES: usize = 64 << 10;
/// A shorter chunk is small: the application does not count it, so the connection does.
const SMALL_BYTES: usize = DEFAULT_MAX_PAYLOAD;
/// Beyond this many bytes of small responses that wait in all connections together, those that have a part in it get no
/// new streams.
pub const MAX_SMALL_BYTES: usize = 64 << 20;
/// Streams that were accepted before may still add responses. Beyond this, their connection is closed.
const MAX_SMALL_BYTES_OF_ACCEPTED: usize = 2 * MAX_SMALL_BYTES;
/// A connection with no more than this is served whatever the others hold.
const FEW_SMALL_BYTES: usize = 64 << 10;
/// Capacity that the buffer for header blocks keeps.
const IDLE_BLOCK_BYTES: usize = 256;

/// A part of a response's body.
pub struct Chunk {
    /// Its content.
    pub bytes: Bytes,
    /// What accounts for it.
    pub receipt: Option<Arc<dyn Receipt>>,
}

/// How a response ends.
#[derive(Debug)]
pub enum End {
    /// Without trailers.
    Plain,
    /// With the trailers of a successful gRPC call.
    GrpcOk,
    /// With these trailers.
    Trailers(Box<HeaderMap>),
}

/// What a stream has not sent yet.
#[derive(Default)]
pub(super) struct Queue {
    /// Each chunk with its share of [`Connection::small_bytes`].
    chunks: VecDeque<(Chunk, usize)>,
    /// Set only while there are chunks.
    end: Option<End>,
    /// Whether the stream is in [`Connection::sendable`].
    is_scheduled: bool,
}

impl Queue {
    pub fn small_bytes(&self) -> usize {
        self.chunks.iter().map(|(_, small)| small).sum()
    }
}

impl Stream {
    /// Gives the stream a turn if it has data and a window.
    pub(super) fn schedule(&mut self, id: u32, sendable: &mut VecDeque<u32>) {
        if !self.queue.is_scheduled && !self.queue.chunks.is_empty() && self.send_window > 0 {
            self.queue.is_scheduled = true;
            sendable.push_back(id);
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
        self.push_block(id, ends_stream, |encoder, block| {
            encoder.add_status(block, status);
            encoder.add_all(block, headers);
        });
        if ends_stream {
            self.record_response_ended(id);
        }
    }

    /// Begins the response to a gRPC call. With the headers of a `status`, it ends there.
    pub fn send_grpc_head(&mut self, id: u32, status: Option<&HeaderMap>) {
        if !self.streams.contains_key(&id) {
            return;
        }
        self.push_block(id, status.is_some(), |encoder, block| {
            encoder.add_status(block, StatusCode::OK);
            encoder.add(block, b"content-type", b"application/grpc");
            if let Some(status) = status {
                encoder.add_all(block, status);
            }
        });
        if status.is_some() {
            self.record_response_ended(id);
        }
    }

    /// Adds to a response's body. Returns whether the chunk is in the output. If not, [`Connection::send_queued`]
    /// reports when it is.
    pub fn send_data(&mut self, id: u32, mut chunk: Chunk) -> bool {
        let length = chunk.bytes.len();
        let Some(stream) = self.streams.get_mut(&id) else {
            return false;
        };
        let is_first = stream.queue.chunks.is_empty();
        if length == 0 {
            return is_first;
        }
        let is_small = length < SMALL_BYTES;
        let fits = length as i64 <= stream.send_window.min(self.send_window);
        if is_first && is_small && fits && !self.output.is_full() {
            stream.send_window -= length as i64;
            self.send_window -= length as i64;
            push_data(&mut self.output, id, &mut chunk, length);
            self.pings.record_response();
            return true;
        }
        let small_bytes = if is_small { length } else { 0 };
        self.small_bytes += small_bytes;
        stream.queue.chunks.push_back((chunk, small_bytes));
        stream.schedule(id, &mut self.sendable);
        false
    }

    /// Bytes of the small responses that wait for the client.
    pub fn small_bytes(&self) -> usize {
        self.small_bytes
    }

    /// Reports the bytes of small responses that wait in the server's other connections.
    pub fn set_small_bytes_elsewhere(&mut self, bytes: usize) {
        self.small_bytes_elsewhere = bytes;
    }

    /// Checks the memory of small responses, after those of this connection have grown.
    ///
    /// # Errors
    /// The connection must be closed.
    pub fn check_small_responses(&mut self) -> Result<(), ProtocolError> {
        if !self.has_small_responses_beyond(MAX_SMALL_BYTES_OF_ACCEPTED) {
            return Ok(());
        }
        let error = ErrorCode::EnhanceYourCalm.because("too many responses are not read");
        Err(self.fail(error))
    }

    pub(super) fn has_small_responses_beyond(&self, bytes: usize) -> bool {
        self.small_bytes > FEW_SMALL_BYTES && self.small_bytes + self.small_bytes_elsewhere > bytes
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
        match end {
            End::Plain => self
                .output
                .push_frame(kind::DATA, flag::END_STREAM, id, &[]),
            End::GrpcOk => self.push_block(id, true, |encoder, block| {
                encoder.add(block, b"grpc-status", b"0");
            }),
            End::Trailers(trailers) => {
                self.push_block(id, true, |encoder, block| encoder.add_all(block, &trailers));
            }
        }
        self.record_response_ended(id);
    }

    /// Whether [`Connection::send_queued`] has anything to do.
    pub fn can_send_queued(&self) -> bool {
        !self.sendable.is_empty() && self.send_window > 0 && !self.output.is_full()
    }

    /// Moves queued data to the output, as far as the windows and its size allow. `wants_more` gets each stream that has
    /// sent all its data and has not ended.
    pub fn send_queued(&mut self, mut wants_more: impl FnMut(u32)) {
        while self.can_send_queued()
            && let Some(id) = self.sendable.pop_front()
        {
            let Some(stream) = self.streams.get_mut(&id) else {
                continue;
            };
            stream.queue.is_scheduled = false;

            let window = stream.send_window.min(self.send_window);
            let mut allowed = usize::try_from(window).unwrap_or(0).min(TURN_BYTES);
            while allowed > 0
                && let Some((chunk, small_bytes)) = stream.queue.chunks.front_mut()
            {
                let length = chunk.bytes.len().min(allowed).min(self.max_payload);
                push_data(&mut self.output, id, chunk, length);
                self.pings.record_response();
                allowed -= length;
                stream.send_window -= length as i64;
                self.send_window -= length as i64;
                if chunk.bytes.is_empty() {
                    self.small_bytes -= *small_bytes;
                    stream.queue.chunks.pop_front();
                }
            }

            if !stream.queue.chunks.is_empty() {
                stream.schedule(id, &mut self.sendable);
            } else if let Some(end) = stream.queue.end.take() {
                self.send_end(id, end);
            } else {
                wants_more(id);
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
    fn push_block(
        &mut self,
        id: u32,
        ends_stream: bool,
        encode: impl FnOnce(&mut Encoder, &mut Vec<u8>),
    ) {
        self.encoder.begin(&mut self.block);
        encode(&mut self.encoder, &mut self.block);
        let mut rest = &self.block[..];
        let mut kind = kind::HEADERS;
        let mut flags = if ends_stream { flag::END_STREAM } else { 0 };
        while rest.len() > self.max_payload {
            let fragment;
            (fragment, rest) = rest.split_at(self.max_payload);
            self.output.push_frame(kind, flags, id, fragment);
            (kind, flags) = (kind::CONTINUATION, 0);
        }
        self.output
            .push_frame(kind, flags | flag::END_HEADERS, id, rest);
        self.block.clear();
        self.block.shrink_to(IDLE_BLOCK_BYTES);
        self.pings.record_response();
    }
}

/// Sends the first `length` bytes of a chunk as one frame.
fn push_data(output: &mut Output, stream: u32, chunk: &mut Chunk, length: usize) {
    let header = Header {
        length,
        kind: kind::DATA,
        flags: 0,
        stream,
    };
    output.push_data(header, &mut chunk.bytes, chunk.receipt.as_ref());
    if let Some(receipt) = &chunk.receipt {
        receipt.record_sent(length);
    }
}
