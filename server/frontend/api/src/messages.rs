//! Finds gRPC messages in a body.

use budget::MIN_COUNTED_BYTES;

/// Length of a gRPC message's prefix: the compression flag and the length.
pub(crate) const PREFIX_BYTES: usize = 5;

/// Finds message boundaries in a body that arrives in arbitrary chunks.
#[derive(Debug, Default)]
pub(crate) struct Messages {
    prefix: [u8; PREFIX_BYTES],
    prefix_length: usize,
    /// Remaining bytes of the current message.
    remaining_bytes: usize,
    /// See [`Messages::take_may_be_large`].
    may_be_large: bool,
}

impl Messages {
    /// Whether a message has begun and not ended.
    pub fn is_within_message(&self) -> bool {
        self.remaining_bytes > 0 || self.prefix_length > 0
    }

    /// Whether a message has begun since the last call that is compressed, or large enough for the memory budget.
    pub fn take_may_be_large(&mut self) -> bool {
        std::mem::take(&mut self.may_be_large)
    }

    /// Returns the number and total length of the messages that begin in a chunk.
    pub fn feed(&mut self, mut chunk: &[u8]) -> (u64, u64) {
        let mut count = 0;
        let mut bytes = 0;
        while !chunk.is_empty() {
            if self.remaining_bytes > 0 {
                let consumed = self.remaining_bytes.min(chunk.len());
                self.remaining_bytes -= consumed;
                chunk = &chunk[consumed..];
                continue;
            }
            let consumed = (PREFIX_BYTES - self.prefix_length).min(chunk.len());
            self.prefix[self.prefix_length..self.prefix_length + consumed]
                .copy_from_slice(&chunk[..consumed]);
            self.prefix_length += consumed;
            chunk = &chunk[consumed..];
            if self.prefix_length == PREFIX_BYTES {
                let [flag, a, b, c, d] = self.prefix;
                let length = u32::from_be_bytes([a, b, c, d]);
                self.remaining_bytes = length as usize;
                // A compressed message may expand to many times its size.
                self.may_be_large |= flag != 0 || self.remaining_bytes >= MIN_COUNTED_BYTES;
                self.prefix_length = 0;
                count += 1;
                bytes += u64::from(length);
            }
        }
        (count, bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_counted_at_any_chunk_size() {
        let mut body = Vec::new();
        for length in [0_usize, 3, 300, 1] {
            body.push(0);
            body.extend((length as u32).to_be_bytes());
            body.extend(vec![7; length]);
        }
        for chunk_size in 1..body.len() {
            let mut messages = Messages::default();
            let counts = body.chunks(chunk_size).map(|chunk| messages.feed(chunk));
            let sum = counts.fold((0, 0), |sum, (n, bytes)| (sum.0 + n, sum.1 + bytes));
            assert_eq!(sum, (4, 304), "{chunk_size}");
        }
    }
}
