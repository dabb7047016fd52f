//! Decodes the header blocks of a client.

use std::collections::VecDeque;

use super::{FIELD_OVERHEAD, STATIC_TABLE, TABLE_BYTES, huffman};

const RETAINED_LITERAL_CAPACITY: usize = 256;

/// A decoded field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Field<'a> {
    pub name: &'a [u8],
    pub value: &'a [u8],
    /// Whether HTTP allows every character of the name and value. The table caches this for repeated fields.
    pub is_valid: bool,
}

/// A field in the dynamic table.
#[derive(Debug)]
struct Entry {
    /// The name, then the value.
    bytes: Box<[u8]>,
    name_length: usize,
    is_valid: bool,
}

/// The decoding state of one connection.
#[derive(Debug)]
pub(crate) struct Decoder {
    /// The dynamic table, with the newest entry first.
    table: VecDeque<Entry>,
    /// The size of the dynamic table, as HPACK counts it.
    size: usize,
    max_size: usize,
    /// The name and value of the literal field that was decoded last.
    literal_buffer: Vec<u8>,
}

impl Default for Decoder {
    fn default() -> Self {
        Self {
            table: VecDeque::new(),
            size: 0,
            max_size: TABLE_BYTES,
            literal_buffer: Vec::new(),
        }
    }
}

impl Decoder {
    /// Passes each field of a block to `emit`. `None` if the block is invalid; the decoder is then unusable.
    pub fn decode(&mut self, mut block: &[u8], mut emit: impl FnMut(Field<'_>)) -> Option<()> {
        // Table size updates (bits 001, then a 5-bit prefix) are allowed only at the start of a block.
        while let Some(0x20..0x40) = block.first() {
            self.max_size = read_integer(&mut block, 5).filter(|size| *size <= TABLE_BYTES)?;
            // Shrink the table to its new maximum size.
            self.evict_for(0);
        }
        // The high bits of a field's first byte select its representation (RFC 7541, section 6).
        while let Some(first_byte) = block.first() {
            match first_byte {
                // An index into the static or the dynamic table.
                0x80.. => emit(lookup(&self.table, read_integer(&mut block, 7)?)?),
                // A literal that is also added to the dynamic table.
                0x40.. => {
                    let field = self.read_literal(&mut block, 6)?;
                    emit(field);
                    let name_length = field.name.len();
                    let is_valid = field.is_valid;
                    self.insert(Entry {
                        bytes: self.literal_buffer[..].into(),
                        name_length,
                        is_valid,
                    });
                }
                // A table size update, which is invalid after the first field.
                0x20.. => return None,
                // A literal that is not added to the table. Its name index has a 4-bit prefix.
                _ => emit(self.read_literal(&mut block, 4)?),
            }
        }
        self.literal_buffer.clear();
        self.literal_buffer.shrink_to(RETAINED_LITERAL_CAPACITY);
        Some(())
    }

    /// Reads a literal field. Its name is a table index, or follows as a string if that index is 0.
    fn read_literal(&mut self, block: &mut &[u8], prefix_bits: u32) -> Option<Field<'_>> {
        self.literal_buffer.clear();
        match read_integer(block, prefix_bits)? {
            0 => read_string(block, &mut self.literal_buffer)?,
            index => self
                .literal_buffer
                .extend_from_slice(lookup(&self.table, index)?.name),
        }
        let name_length = self.literal_buffer.len();
        read_string(block, &mut self.literal_buffer)?;
        let (name, value) = self.literal_buffer.split_at(name_length);
        Some(Field {
            name,
            value,
            is_valid: is_valid_name(name) && is_valid_value(value),
        })
    }

    /// Adds an entry to the dynamic table. An entry that is larger than the whole table only empties it.
    fn insert(&mut self, entry: Entry) {
        let size = entry.bytes.len() + FIELD_OVERHEAD;
        self.evict_for(size);
        if size <= self.max_size {
            self.size += size;
            self.table.push_front(entry);
        }
    }

    /// Evicts the oldest entries until `size` more bytes fit into the table.
    fn evict_for(&mut self, size: usize) {
        while self.size + size > self.max_size
            && let Some(oldest) = self.table.pop_back()
        {
            self.size -= oldest.bytes.len() + FIELD_OVERHEAD;
        }
    }
}

/// The field with an HPACK index. Indexes begin at 1 in the static table and continue in the dynamic `table`.
fn lookup(table: &VecDeque<Entry>, index: usize) -> Option<Field<'_>> {
    let position = index.checked_sub(1)?;
    if let Some((name, value)) = STATIC_TABLE.get(position) {
        return Some(Field {
            name: name.as_bytes(),
            value: value.as_bytes(),
            is_valid: true,
        });
    }
    let entry = table.get(position - STATIC_TABLE.len())?;
    let (name, value) = entry.bytes.split_at(entry.name_length);
    Some(Field {
        name,
        value,
        is_valid: entry.is_valid,
    })
}

/// Reads an integer that begins in the low `prefix_bits` of a byte (RFC 7541, section 5.1). Returns `None` if it is
/// incomplete, or far larger than any block.
fn read_integer(block: &mut &[u8], prefix_bits: u32) -> Option<usize> {
    let max_prefix = (1 << prefix_bits) - 1;
    let mut value = usize::from(*block.split_off_first()?) & max_prefix;
    if value < max_prefix {
        return Some(value);
    }
    // Up to four more bytes follow, each with seven bits. The high bit marks that another byte follows.
    for shift in [0, 7, 14, 21] {
        let byte = *block.split_off_first()?;
        value += usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

/// Reads a string with its length prefix, and appends it to `string`. The first bit marks Huffman coding.
fn read_string(block: &mut &[u8], string: &mut Vec<u8>) -> Option<()> {
    let is_huffman = *block.first()? >= 0x80;
    let length = read_integer(block, 7)?;
    let bytes = block.split_off(..length)?;
    if is_huffman {
        return huffman::decode(bytes, string);
    }
    string.extend_from_slice(bytes);
    Some(())
}

/// Whether a field name is an HTTP token in lower case, with an optional leading colon.
fn is_valid_name(name: &[u8]) -> bool {
    let is_allowed = |byte: &u8| {
        byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-_.!#$%&'*+^`|~".contains(byte)
    };
    let token = name.strip_prefix(b":").unwrap_or(name);
    !token.is_empty() && token.iter().all(is_allowed)
}

fn is_valid_value(value: &[u8]) -> bool {
    let is_allowed = |byte: &u8| !byte.is_ascii_control() || *byte == b'\t';
    value.iter().all(is_allowed)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Decodes a block to `name=value` pairs. An invalid field is marked with a leading `!`.
    fn decode(decoder: &mut Decoder, block: &[u8]) -> Option<String> {
        let mut pairs = Vec::new();
        decoder.decode(block, |field| {
            let [name, value] = [field.name, field.value].map(String::from_utf8_lossy);
            let mark = if field.is_valid { "" } else { "!" };
            pairs.push(format!("{mark}{name}={value}"));
        })?;
        Some(pairs.join(" "))
    }

    /// RFC 7541, appendix C.4.
    #[test]
    fn requests_share_a_table() {
        let mut decoder = Decoder::default();
        let first = b"\x82\x86\x84\x41\x8c\xf1\xe3\xc2\xe5\xf2\x3a\x6b\xa0\xab\x90\xf4\xff";
        let common = ":method=GET :scheme=http :path=/ :authority=www.example.com";
        assert_eq!(decode(&mut decoder, first).unwrap(), common);
        let second = b"\x82\x86\x84\xbe\x58\x86\xa8\xeb\x10\x64\x9c\xbf";
        let expected = format!("{common} cache-control=no-cache");
        assert_eq!(decode(&mut decoder, second).unwrap(), expected);
        // The RFC gives this table size after the second request.
        assert_eq!(decoder.size, 110);
        // Shrinking the table to 63 bytes (0x3f 0x20) keeps the newest entry, which the byte 0xbe refers to, and evicts
        // the older one (0xbf).
        let kept = decode(&mut decoder, b"\x3f\x20\xbe");
        assert_eq!(kept.unwrap(), "cache-control=no-cache");
        assert_eq!(decode(&mut decoder, b"\xbf"), None);
    }

    #[test]
    fn invalid_field_stays_invalid_in_table() {
        // `A=b`, invalid for its upper case, is added to the table and read from it. Then a value with a line feed,
        // and an empty name. `decode` marks each invalid field with `!`.
        let block = b"\x40\x01A\x01b\xbe\x00\x01a\x01\n\x00\x00\x00";
        let fields = decode(&mut Decoder::default(), block);
        assert_eq!(fields.unwrap(), "!A=b !A=b !a=\n !=");
    }

    #[test]
    fn invalid_blocks_are_refused() {
        for (case, block) in [
            ("index 0", &b"\x80"[..]),
            ("an index beyond the table", b"\xbe"),
            ("a late size update", b"\x82\x20"),
            ("a table that is too large", b"\x3f\xe2\x1f"),
            ("a string that is cut off", b"\x00\x05ab"),
            (
                "an endless integer",
                b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01",
            ),
        ] {
            assert_eq!(decode(&mut Decoder::default(), block), None, "{case}");
        }
    }
}
