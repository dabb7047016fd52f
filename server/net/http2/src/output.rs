//! The bytes that wait for the socket. Small pieces are copied together, and large ones are written where they lie.

use std::{collections::VecDeque, io::IoSlice, sync::Arc};

use bytes::{Buf, Bytes};

use crate::{
    Receipt,
    frame::{HEADER_BYTES, Header},
};

/// No more data is added while this many bytes wait.
const MAX_BYTES: usize = 512 << 10;
/// The same for the bytes that were copied. The memory of the others is counted by their receipts.
const MAX_COPIED_BYTES: usize = 128 << 10;
/// Replies to control frames and headers are always added. Beyond this, the client is not read until it reads.
const BACKLOG_BYTES: usize = 2 * MAX_COPIED_BYTES;
/// Shorter payloads are copied.
const MIN_SHARED_BYTES: usize = 4 << 10;
/// Capacity that an idle connection keeps.
const IDLE_BYTES: usize = 4 << 10;

/// The output of a connection.
#[derive(Default)]
pub struct Output {
    copied: Vec<u8>,
    /// How many bytes of `copied` are written.
    start: usize,
    shared: VecDeque<Shared>,
    shared_bytes: usize,
}

/// A payload that was not copied.
struct Shared {
    /// The position in `copied` that it follows.
    position: usize,
    bytes: Bytes,
    _receipt: Option<Arc<dyn Receipt>>,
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

    /// Whether the client must read before more of its input is taken.
    pub fn is_backlogged(&self) -> bool {
        self.copied_bytes() >= BACKLOG_BYTES
    }

    /// The waiting bytes, in order. No slice is empty.
    pub fn slices(&self) -> impl Iterator<Item = IoSlice<'_>> {
        let mut start = self.start;
        let pairs = self.shared.iter().flat_map(move |shared| {
            let before = std::mem::replace(&mut start, shared.position)..shared.position;
            [&self.copied[before], &shared.bytes[..]]
        });
        let last = self.shared.back().map_or(self.start, |last| last.position);
        pairs
            .chain([&self.copied[last..]])
            .filter(|slice| !slice.is_empty())
            .map(IoSlice::new)
    }

    /// Removes bytes that were written.
    pub fn advance(&mut self, mut count: usize) {
        while let Some(next) = self.shared.front_mut()
            && count > next.position - self.start
        {
            count -= next.position - self.start;
            self.start = next.position;
            let taken = count.min(next.bytes.len());
            next.bytes.advance(taken);
            self.shared_bytes -= taken;
            count -= taken;
            if next.bytes.is_empty() {
                self.shared.pop_front();
            }
        }
        self.start += count;
        if self.is_empty() {
            self.start = 0;
            self.copied.clear();
            if self.copied.capacity() > IDLE_BYTES {
                self.copied = Vec::new();
            }
        } else if self.start >= MAX_COPIED_BYTES {
            // A client that is always a little behind never empties the buffer.
            self.copied.drain(..self.start);
            for shared in &mut self.shared {
                shared.position -= self.start;
            }
            self.start = 0;
        }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.len() >= MAX_BYTES || self.copied_bytes() >= MAX_COPIED_BYTES
    }

    /// Adds a frame, and copies its payload.
    pub(crate) fn push_frame(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        self.push_header(Header {
            length: payload.len(),
            kind,
            flags,
            stream,
        });
        self.copied.extend_from_slice(payload);
    }

    /// Adds a frame whose payload is the start of `data`, and removes it from there.
    pub(crate) fn push_data(
        &mut self,
        header: Header,
        data: &mut Bytes,
        receipt: Option<&Arc<dyn Receipt>>,
    ) {
        self.push_header(header);
        if header.length < MIN_SHARED_BYTES {
            self.copied.extend_from_slice(&data[..header.length]);
            return data.advance(header.length);
        }
        self.shared_bytes += header.length;
        self.shared.push_back(Shared {
            position: self.copied.len(),
            bytes: data.split_to(header.length),
            _receipt: receipt.cloned(),
        });
    }

    fn push_header(&mut self, header: Header) {
        if self.copied.capacity() == 0 {
            self.copied.reserve(IDLE_BYTES);
        }
        let bytes: [u8; HEADER_BYTES] = header.encode();
        self.copied.extend_from_slice(&bytes);
    }

    fn copied_bytes(&self) -> usize {
        self.copied.len() - self.start
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partial_writes_preserve_order() {
        for write_size in [7, 4096, 4105, 50_000, 1 << 20] {
            let mut output = Output::default();
            let mut expected = Vec::new();
            let mut written = Vec::new();
            let mut write = |output: &mut Output| {
                let waiting = output.slices().flat_map(|slice| slice.to_vec());
                let taken: Vec<u8> = waiting.take(write_size).collect();
                output.advance(taken.len());
                written.extend(taken);
            };

            let lengths = [0, 3000, 4096, 16_384, 1, 4000, 3999].into_iter().cycle();
            for (n, length) in lengths.take(100).enumerate() {
                let header = Header {
                    length,
                    kind: 0,
                    flags: 0,
                    stream: n as u32,
                };
                let mut data = Bytes::from(vec![n as u8; length + 1]);
                expected.extend(header.encode());
                expected.extend(&data[..length]);
                output.push_data(header, &mut data, None);
                assert_eq!(data.len(), 1);
                write(&mut output);
            }

            while !output.is_empty() {
                write(&mut output);
            }
            assert!(written == expected, "{write_size}");
            assert!(output.copied.capacity() <= IDLE_BYTES && output.shared.is_empty());
        }
    }
}
