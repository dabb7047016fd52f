//! Finds gRPC messages in a body.

use budget::MIN_COUNTED_BYTES;

/// Length of a gRPC message's prefix: the compression flag and the length.
pub(crate) const PREFIX_BYTES: usize = 5;

/// Finds message boundaries in a body that arrives in arbitrary chunks.
#[derive(Debug, Default)]
pub(crate) struct MessageScanner {
    prefix: [u8; PREFIX_BYTES],
    /// How many bytes of `prefix` have arrived.
    received_prefix_bytes: usize,
    /// Remaining bytes of the current message.
    remaining_bytes: usize,
    /// See [`MessageScanner::take_may_be_large`].
    may_be_large: bool,
}

impl MessageScanner {
    /// Whether a message has begun and not ended.
    pub fn is_within_message(&self) -> bool {
        self.remaining_bytes > 0 || self.received_prefix_bytes > 0
    }

    /// Whether a compressed message, or one of at least [`MIN_COUNTED_BYTES`], has begun since the last call.
    pub fn take_may_be_large(&mut self) -> bool {
        std::mem::take(&mut self.may_be_large)
    }

    /// Returns the number and total length of the messages that begin in a chunk.
    pub fn feed(&mut self, mut chunk: &[u8]) -> (u64, u64) {
        let mut count = 0;
        let mut bytes = 0;
        while !chunk.is_empty() {
            if self.remaining_bytes > 0 {
                // Skip the content of the current message.
                let consumed = self.remaining_bytes.min(chunk.len());
                self.remaining_bytes -= consumed;
                chunk = &chunk[consumed..];
                continue;
            }
            // Collect the next message's prefix, which may span several chunks.
            let consumed = (PREFIX_BYTES - self.received_prefix_bytes).min(chunk.len());
            self.prefix[self.received_prefix_bytes..self.received_prefix_bytes + consumed]
                .copy_from_slice(&chunk[..consumed]);
            self.received_prefix_bytes += consumed;
            chunk = &chunk[consumed..];
            if self.received_prefix_bytes == PREFIX_BYTES {
                let [compression_flag, length_bytes @ ..] = self.prefix;
                let length = u32::from_be_bytes(length_bytes);
                self.remaining_bytes = length as usize;
                // A compressed message may expand to many times its size.
                self.may_be_large |=
                    compression_flag != 0 || self.remaining_bytes >= MIN_COUNTED_BYTES;
                self.received_prefix_bytes = 0;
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
        // Four messages with 304 bytes in total, each after its compression flag and length.
        for length in [0_usize, 3, 300, 1] {
            body.push(0);
            body.extend((length as u32).to_be_bytes());
            body.extend(vec![7; length]);
        }
        for chunk_size in 1..body.len() {
            let mut messages = MessageScanner::default();
            let counts = body.chunks(chunk_size).map(|chunk| messages.feed(chunk));
            let totals = counts.fold((0, 0), |(total_count, total_bytes), (count, bytes)| {
                (total_count + count, total_bytes + bytes)
            });
            assert_eq!(totals, (4, 304), "{chunk_size}");
        }
    }
}
