//! The bytes that wait for the socket. Small pieces are copied into one buffer. Large ones are written without a copy.

use std::{collections::VecDeque, io::IoSlice, sync::Arc};

use bytes::{Buf, Bytes};

use crate::{
    Reservation,
    frame::{FRAME_HEADER_BYTES, FrameHeader},
};

/// No more response data is added while this many bytes wait.
const MAX_OUTPUT_BYTES: usize = 512 << 10;
/// No more response data is added while this many copied bytes wait. Shared payloads count against the memory budget.
const MAX_COPIED_BYTES: usize = 128 << 10;
/// Headers and replies to control frames are always added. While this many copied bytes wait, the server stops reading
/// from the client.
const BACKLOG_BYTES: usize = 2 * MAX_COPIED_BYTES;
/// Payloads of at least this size are shared with their response instead of copied.
const MIN_SHARED_BYTES: usize = 4 << 10;
/// Capacity that an idle connection keeps.
const RETAINED_CAPACITY: usize = 4 << 10;
/// A connection that only renews a lease or waits for events never needs more.
const INITIAL_CAPACITY: usize = 512;

/// The output of a connection.
#[derive(Default)]
pub struct Output {
    /// Frame headers and small payloads.
    copy_buffer: Vec<u8>,
    /// The offset in `copy_buffer` of the first byte that is not written yet.
    write_offset: usize,
    /// Large payloads, in order. On the wire, each is inserted into `copy_buffer` at its `buffer_offset`.
    shared_payloads: VecDeque<SharedPayload>,
    shared_bytes: usize,
}

/// A payload that was not copied.
struct SharedPayload {
    /// The offset in `Output::copy_buffer` at which this payload is inserted.
    buffer_offset: usize,
    bytes: Bytes,
    /// Keeps the payload counted in the memory budget until it is written.
    _reservation: Option<Arc<dyn Reservation>>,
}

impl Output {
    /// The number of bytes that wait.
    pub fn len(&self) -> usize {
        self.copied_bytes() + self.shared_bytes
    }

    /// Whether nothing waits.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Whether input must pause until the client reads. Only copied bytes count, because `is_full` bounds the rest.
    pub fn is_backlogged(&self) -> bool {
        self.copied_bytes() >= BACKLOG_BYTES
    }

    /// The waiting bytes, in order. No slice is empty.
    pub fn slices(&self) -> impl Iterator<Item = IoSlice<'_>> {
        // Each shared payload is preceded by the copied bytes since the previous one.
        let mut start = self.write_offset;
        let interleaved = self.shared_payloads.iter().flat_map(move |payload| {
            let copied_before = start..payload.buffer_offset;
            start = payload.buffer_offset;
            [&self.copy_buffer[copied_before], &payload.bytes[..]]
        });
        let tail_start = self
            .shared_payloads
            .back()
            .map_or(self.write_offset, |last| last.buffer_offset);
        interleaved
            .chain([&self.copy_buffer[tail_start..]])
            .filter(|slice| !slice.is_empty())
            .map(IoSlice::new)
    }

    /// Removes the first `count` bytes, which the socket has accepted.
    pub fn advance(&mut self, mut count: usize) {
        // Consume each shared payload that the write has reached: first the copied bytes before it, then the payload.
        while let Some(payload) = self.shared_payloads.front_mut()
            && count > payload.buffer_offset - self.write_offset
        {
            count -= payload.buffer_offset - self.write_offset;
            self.write_offset = payload.buffer_offset;
            let taken = count.min(payload.bytes.len());
            payload.bytes.advance(taken);
            self.shared_bytes -= taken;
            count -= taken;
            if payload.bytes.is_empty() {
                self.shared_payloads.pop_front();
            }
        }
        self.write_offset += count;
        if self.is_empty() {
            self.write_offset = 0;
            self.copy_buffer.clear();
            if self.copy_buffer.capacity() > RETAINED_CAPACITY {
                self.copy_buffer = Vec::new();
            }
        } else if self.write_offset >= MAX_COPIED_BYTES {
            // A client that is always a little behind never empties the buffer, so drop its written part here.
            self.copy_buffer.drain(..self.write_offset);
            for payload in &mut self.shared_payloads {
                payload.buffer_offset -= self.write_offset;
            }
            self.write_offset = 0;
        }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.len() >= MAX_OUTPUT_BYTES || self.copied_bytes() >= MAX_COPIED_BYTES
    }

    /// Adds a frame, and copies its payload.
    pub(crate) fn push_frame(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        self.push_header(FrameHeader {
            length: payload.len(),
            kind,
            flags,
            stream,
        });
        self.copy_buffer.extend_from_slice(payload);
    }

    /// Adds a frame whose payload is the first `header.length` bytes of `data`, and advances `data` past them.
    pub(crate) fn push_data(
        &mut self,
        header: FrameHeader,
        data: &mut Bytes,
        reservation: Option<&Arc<dyn Reservation>>,
    ) {
        self.push_header(header);
        if header.length < MIN_SHARED_BYTES {
            // A copy does not keep the response's memory alive, so it needs no reservation.
            self.copy_buffer.extend_from_slice(&data[..header.length]);
            return data.advance(header.length);
        }
        self.shared_bytes += header.length;
        self.shared_payloads.push_back(SharedPayload {
            buffer_offset: self.copy_buffer.len(),
            bytes: data.split_to(header.length),
            _reservation: reservation.cloned(),
        });
    }

    fn push_header(&mut self, header: FrameHeader) {
        if self.copy_buffer.capacity() == 0 {
            self.copy_buffer.reserve(INITIAL_CAPACITY);
        }
        let bytes: [u8; FRAME_HEADER_BYTES] = header.encode();
        self.copy_buffer.extend_from_slice(&bytes);
    }

    fn copied_bytes(&self) -> usize {
        self.copy_buffer.len() - self.write_offset
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partial_writes_preserve_order() {
        // The socket accepts at most `write_size` bytes at a time. 4105 is a 4096-byte payload with its frame header.
        for write_size in [7, 4096, 4105, 50_000, 1 << 20] {
            let mut output = Output::default();
            let mut expected = Vec::new();
            let mut written = Vec::new();
            let mut write_once = |output: &mut Output| {
                let waiting = output.slices().flat_map(|slice| slice.to_vec());
                let taken: Vec<u8> = waiting.take(write_size).collect();
                output.advance(taken.len());
                written.extend(taken);
            };

            // Payloads below 4096 bytes are copied, and the others are shared.
            let lengths = [0, 3000, 4096, 16_384, 1, 4000, 3999].into_iter().cycle();
            for (n, length) in lengths.take(100).enumerate() {
                let header = FrameHeader {
                    length,
                    kind: crate::frame::kind::DATA,
                    flags: 0,
                    stream: n as u32,
                };
                // The data has one byte more than the frame takes. That byte must remain.
                let mut data = Bytes::from(vec![n as u8; length + 1]);
                expected.extend(header.encode());
                expected.extend(&data[..length]);
                output.push_data(header, &mut data, None);
                assert_eq!(data.len(), 1);
                write_once(&mut output);
            }

            while !output.is_empty() {
                write_once(&mut output);
            }
            assert!(written == expected, "{write_size}");
            assert!(
                output.copy_buffer.capacity() <= RETAINED_CAPACITY
                    && output.shared_payloads.is_empty()
            );
        }
    }
}
