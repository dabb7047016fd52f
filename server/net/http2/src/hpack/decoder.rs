//! Decodes the header blocks of a client.

use std::collections::VecDeque;

use super::{FIELD_OVERHEAD, STATIC_TABLE, TABLE_BYTES, huffman};

/// Capacity that the buffer for literals keeps between blocks.
const IDLE_BYTES: usize = 256;

/// A decoded field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Field<'a> {
    pub name: &'a [u8],
    pub value: &'a [u8],
    /// Whether HTTP allows all its characters. The table remembers this, so a repeated field is checked once.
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
    /// The newest first.
    table: VecDeque<Entry>,
    size: usize,
    max_size: usize,
    literal: Vec<u8>,
}

impl Default for Decoder {
    fn default() -> Self {
        Self {
            table: VecDeque::new(),
            size: 0,
            max_size: TABLE_BYTES,
            literal: Vec::new(),
        }
    }
}

impl Decoder {
    /// Passes each field of a block to `emit`. `None` if the block is invalid; the decoder is then unusable.
    pub fn decode(&mut self, mut block: &[u8], mut emit: impl FnMut(Field<'_>)) -> Option<()> {
        // Size updates are allowed only at the start of a block.
        while let Some(0x20..0x40) = block.first() {
            self.max_size = read_integer(&mut block, 5).filter(|size| *size <= TABLE_BYTES)?;
            self.evict_for(0);
        }
        while let Some(first) = block.first() {
            match first {
                // RFC 7541, section 6: an indexed field, a literal that is added to the table, a size update, another literal.
                0x80.. => emit(lookup(&self.table, read_integer(&mut block, 7)?)?),
                0x40.. => {
                    let field = self.read_literal(&mut block, 6)?;
                    emit(field);
                    let name_length = field.name.len();
                    let is_valid = field.is_valid;
                    self.insert(Entry {
                        bytes: self.literal[..].into(),
                        name_length,
                        is_valid,
                    });
                }
                0x20.. => return None,
                _ => emit(self.read_literal(&mut block, 4)?),
            }
        }
        self.literal.clear();
        self.literal.shrink_to(IDLE_BYTES);
        Some(())
    }

    fn read_literal(&mut self, block: &mut &[u8], prefix_bits: u32) -> Option<Field<'_>> {
        self.literal.clear();
        match read_integer(block, prefix_bits)? {
            0 => read_string(block, &mut self.literal)?,
            index => self
                .literal
                .extend_from_slice(lookup(&self.table, index)?.name),
        }
        let name_length = self.literal.len();
        read_string(block, &mut self.literal)?;
        let (name, value) = self.literal.split_at(name_length);
        Some(Field {
            name,
            value,
            is_valid: is_valid_name(name) && is_valid_value(value),
        })
    }

    /// An entry that is larger than the table only empties it.
    fn insert(&mut self, entry: Entry) {
        let size = entry.bytes.len() + FIELD_OVERHEAD;
        self.evict_for(size);
        if size <= self.max_size {
            self.size += size;
            self.table.push_front(entry);
        }
    }

    fn evict_for(&mut self, size: usize) {
        while self.size + size > self.max_size
            && let Some(oldest) = self.table.pop_back()
        {
            self.size -= oldest.bytes.len() + FIELD_OVERHEAD;
        }
    }
}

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

/// Reads an integer. `None` if it is incomplete, or far larger than any block.
fn read_integer(block: &mut &[u8], prefix_bits: u32) -> Option<usize> {
    let max_prefix = (1 << prefix_bits) - 1;
    let mut value = usize::from(*block.split_off_first()?) & max_prefix;
    if value < max_prefix {
        return Some(value);
    }
    for shift in [0, 7, 14, 21] {
        let byte = *block.split_off_first()?;
        value += usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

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

/// A token in lower case, which a colon may precede.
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

    fn decode(decoder: &mut Decoder, block: &[u8]) -> Option<String> {
        let mut lines = Vec::new();
        decoder.decode(block, |field| {
            let [name, value] = [field.name, field.value].map(String::from_utf8_lossy);
            let mark = if field.is_valid { "" } else { "!" };
            lines.push(format!("{mark}{name}={value}"));
        })?;
        Some(lines.join(" "))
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
        assert_eq!(decoder.size, 110);
        // A smaller table keeps only the newest entry.
        let kept = decode(&mut decoder, b"\x3f\x20\xbe");
        assert_eq!(kept.unwrap(), "cache-control=no-cache");
        assert_eq!(decode(&mut decoder, b"\xbf"), None);
    }

    #[test]
    fn invalid_field_stays_invalid_in_table() {
        // A=b is added to the table and read from it. Then a value with a line feed, and an empty name.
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
