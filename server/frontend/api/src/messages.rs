//! Finds gRPC messages in a body.

use budget::MIN_COUNTED_BYTES;

/// Length of a gRPC message's prefix: the compression flag and the length.
pub(crate) const PREFIX: usize = 5;

/// Finds message boundaries in a body that arrives in arbitrary chunks.
#[derive(Debug, Default)]
pub(crate) struct Messages {
    prefix: [u8; PREFIX],
    filled: usize,
    /// Remaining bytes of the current message.
    left: usize,
    /// See [`Messages::take_may_be_large`].
    may_be_large: bool,
}

impl Messages {
    /// Whether a message has begun and not ended.
    pub fn is_begun(&self) -> bool {
        self.left > 0 || self.filled > 0
    }

    /// Whether a message has begun since the last call that is compressed, or large enough for the memory budget.
    pub fn take_may_be_large(&mut self) -> bool {
        std::mem::take(&mut self.may_be_large)
    }

    /// Returns the number and total length of the messages that begin in a chunk.
    pub fn feed(&mut self, mut piece: &[u8]) -> (u64, u64) {
        let (mut count, mut bytes) = (0, 0);
        while !piece.is_empty() {
            if self.left > 0 {
                let taken = self.left.min(piece.len());
                self.left -= taken;
                piece = &piece[taken..];
                continue;
            }
            let taken = (PREFIX - self.filled).min(piece.len());
            self.prefix[self.filled..self.filled + taken].copy_from_slice(&piece[..taken]);
            self.filled += taken;
            piece = &piece[taken..];
            if self.filled == PREFIX {
                let [flag, a, b, c, d] = self.prefix;
                let length = u32::from_be_bytes([a, b, c, d]);
                self.left = length as usize;
                // A compressed message may expand to many times its size.
                self.may_be_large |= flag != 0 || self.left >= MIN_COUNTED_BYTES;
                self.filled = 0;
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
    fn messages_are_found_in_any_pieces() {
        let mut body = Vec::new();
        for length in [0_usize, 3, 300, 1] {
            body.push(0);
            body.extend((length as u32).to_be_bytes());
            body.extend(vec![7; length]);
        }
        for step in 1..body.len() {
            let mut messages = Messages::default();
            let fed = body.chunks(step).map(|piece| messages.feed(piece));
            let sum = fed.fold((0, 0), |sum, (n, bytes)| (sum.0 + n, sum.1 + bytes));
            assert_eq!(sum, (4, 304), "{step}");
        }
    }
}
