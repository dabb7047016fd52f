//! Decodes HPACK's Huffman code. The code is canonical, so its lengths define it: codes ascend with their length, and
//! within a length with their symbol.

/// The length of the code of each byte, and of the end-of-string symbol (RFC 7541, appendix B).
const LENGTHS: [u8; 257] = [
    13, 23, 28, 28, 28, 28, 28, 28, 28, 24, 30, 28, 28, 30, 28, 28, 28, 28, 28, 28, 28, 28, 30, 28,
    28, 28, 28, 28, 28, 28, 28, 28, 6, 10, 10, 12, 13, 6, 8, 11, 10, 10, 8, 11, 8, 6, 6, 6, 5, 5,
    5, 6, 6, 6, 6, 6, 6, 6, 7, 8, 15, 6, 12, 10, 13, 6, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7,
    7, 7, 7, 7, 7, 7, 7, 7, 8, 7, 8, 13, 19, 13, 14, 6, 15, 5, 6, 5, 6, 5, 6, 6, 6, 5, 7, 7, 6, 6,
    6, 5, 6, 7, 6, 5, 5, 6, 7, 7, 7, 7, 7, 15, 11, 14, 13, 28, 20, 22, 20, 20, 22, 22, 22, 23, 22,
    23, 23, 23, 23, 23, 24, 23, 24, 24, 22, 23, 24, 23, 23, 23, 23, 21, 22, 23, 22, 23, 23, 24, 22,
    21, 20, 22, 22, 23, 23, 21, 23, 22, 22, 24, 21, 22, 23, 23, 21, 21, 22, 21, 23, 22, 23, 23, 20,
    22, 22, 22, 23, 22, 22, 23, 26, 26, 20, 19, 22, 23, 22, 25, 26, 26, 26, 27, 27, 26, 24, 25, 19,
    21, 26, 27, 27, 26, 27, 24, 21, 21, 26, 26, 28, 27, 27, 27, 20, 24, 20, 21, 22, 21, 21, 23, 22,
    22, 25, 25, 24, 24, 26, 23, 26, 27, 26, 26, 27, 27, 27, 27, 27, 28, 27, 27, 27, 27, 27, 26, 30,
];
const MIN_LENGTH: usize = 5;
const MAX_LENGTH: usize = 30;

struct Table {
    /// The symbols, in the order of their codes.
    symbols: [u16; LENGTHS.len()],
    /// For each code length: (its first code, one past its last code, the position of its first symbol).
    ranges: [(u32, u32, usize); MAX_LENGTH + 1],
}

/// The decoding table, built at compile time by assigning consecutive codes to the symbols of each length.
static TABLE: Table = {
    let mut table = Table {
        symbols: [0; LENGTHS.len()],
        ranges: [(0, 0, 0); MAX_LENGTH + 1],
    };
    let mut length = MIN_LENGTH;
    let mut next_code = 0;
    let mut position = 0;
    while length <= MAX_LENGTH {
        let first_code = next_code;
        let first_position = position;
        let mut symbol = 0;
        while symbol < LENGTHS.len() {
            if LENGTHS[symbol] as usize == length {
                table.symbols[position] = symbol as u16;
                position += 1;
                next_code += 1;
            }
            symbol += 1;
        }
        table.ranges[length] = (first_code, next_code, first_position);
        next_code <<= 1;
        length += 1;
    }
    table
};

/// Appends the decoded string. `None` if it holds the end-of-string symbol, or its padding is invalid.
pub(super) fn decode(encoded: &[u8], decoded: &mut Vec<u8>) -> Option<()> {
    // The lowest `bit_count` bits are not decoded yet.
    let mut bits = 0_u64;
    let mut bit_count = 0;
    for &byte in encoded {
        bits = bits << 8 | u64::from(byte);
        bit_count += 8;
        while let Some((symbol, length)) = next_symbol(bits, bit_count) {
            // Only the end-of-string symbol, 256, does not fit into a byte.
            decoded.push(u8::try_from(symbol).ok()?);
            bit_count -= length;
            bits &= (1 << bit_count) - 1;
        }
    }
    // Padding is less than a byte, and all ones.
    (bit_count < 8 && bits == (1 << bit_count) - 1).then_some(())
}

/// The symbol that `bit_count` bits begin with, and the length of its code. `None` if the code is incomplete.
fn next_symbol(bits: u64, bit_count: usize) -> Option<(u16, usize)> {
    (MIN_LENGTH..=bit_count.min(MAX_LENGTH)).find_map(|length| {
        let code = (bits >> (bit_count - length)) as u32;
        let (first_code, end_code, first_position) = TABLE.ranges[length];
        if code >= end_code {
            return None;
        }
        let position = first_position + (code - first_code) as usize;
        Some((TABLE.symbols[position], length))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decoded(encoded: &[u8]) -> Option<Vec<u8>> {
        let mut text = Vec::new();
        decode(encoded, &mut text).map(|()| text)
    }

    #[test]
    fn rfc_examples_are_decoded() {
        let host = b"\xf1\xe3\xc2\xe5\xf2\x3a\x6b\xa0\xab\x90\xf4\xff";
        assert_eq!(decoded(host).unwrap(), b"www.example.com");
        assert_eq!(decoded(b"\xa8\xeb\x10\x64\x9c\xbf").unwrap(), b"no-cache");
        // The bytes 0 and 255 have codes of 13 and 26 bits.
        assert_eq!(decoded(b"\xff\xc7").unwrap(), [0]);
        assert_eq!(decoded(b"\xff\xff\xfb\xbf").unwrap(), [255]);
        assert_eq!(decoded(b"").unwrap(), b"");
    }

    #[test]
    fn invalid_padding_is_refused() {
        // "0" with padding of zeros, a whole byte of padding, and the end-of-string symbol.
        for invalid in [&b"\x00"[..], b"\x07\xff", b"\xff\xff\xff\xff"] {
            assert_eq!(decoded(invalid), None, "{invalid:02x?}");
        }
    }
}
