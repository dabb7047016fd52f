//! Encodes the header blocks of responses. The dynamic table holds only the two fields that every successful gRPC call
//! has. All other fields are plain literals.

use http::{HeaderMap, StatusCode};

use super::{STATIC_TABLE, TABLE_BYTES};

/// The fields that are worth an entry.
const COMMON: [(&[u8], &[u8]); 2] = [
    (b"content-type", b"application/grpc"),
    (b"grpc-status", b"0"),
];
/// `:status: 200` in the static table.
const STATUS_200: u8 = 0x88;
const INDEXED: u8 = 0x80;
const LITERAL_WITH_INDEXING: u8 = 0x40;
const LITERAL: u8 = 0;
const RESIZE_TO_ZERO: u8 = 0x20;

/// The encoding state of one connection. Blocks must be sent in the order in which they are encoded.
#[derive(Debug, Default)]
pub(crate) struct Encoder {
    /// For each of [`COMMON`], how many entries are newer. `None` until it is in the table.
    ages: [Option<u8>; COMMON.len()],
    table: Table,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Table {
    #[default]
    InUse,
    /// The client has limited the table. The next block must confirm that.
    ToDisable,
    Disabled,
}

impl Encoder {
    /// Applies the client's SETTINGS_HEADER_TABLE_SIZE.
    pub fn limit_table(&mut self, bytes: usize) {
        if bytes < TABLE_BYTES && self.table == Table::InUse {
            self.table = Table::ToDisable;
        }
    }

    /// Begins a block.
    pub fn begin(&mut self, block: &mut Vec<u8>) {
        if self.table == Table::ToDisable {
            self.table = Table::Disabled;
            block.push(RESIZE_TO_ZERO);
        }
    }

    pub fn add_status(&mut self, block: &mut Vec<u8>, status: StatusCode) {
        if status == StatusCode::OK {
            block.push(STATUS_200);
        } else {
            add_literal(block, LITERAL, b":status", status.as_str().as_bytes());
        }
    }

    /// Adds all fields that HTTP/2 allows.
    pub fn add_all(&mut self, block: &mut Vec<u8>, fields: &HeaderMap) {
        for (name, value) in fields {
            let name = name.as_str().as_bytes();
            if !crate::head::is_connection_specific(name) {
                self.add(block, name, value.as_bytes());
            }
        }
    }

    pub fn add(&mut self, block: &mut Vec<u8>, name: &[u8], value: &[u8]) {
        let common = COMMON.iter().position(|field| *field == (name, value));
        let Some(position) = common.filter(|_| self.table == Table::InUse) else {
            return add_literal(block, LITERAL, name, value);
        };
        if let Some(age) = self.ages[position] {
            return block.push(INDEXED | (STATIC_TABLE.len() as u8 + 1 + age));
        }
        add_literal(block, LITERAL_WITH_INDEXING, name, value);
        for age in self.ages.iter_mut().flatten() {
            *age += 1;
        }
        self.ages[position] = Some(0);
    }
}

fn add_literal(block: &mut Vec<u8>, kind: u8, name: &[u8], value: &[u8]) {
    block.push(kind);
    for string in [name, value] {
        add_length(block, string.len());
        block.extend_from_slice(string);
    }
}

/// Adds an integer with a prefix of seven bits.
fn add_length(block: &mut Vec<u8>, length: usize) {
    let Some(mut rest) = length.checked_sub(0x7f) else {
        return block.push(length as u8);
    };
    block.push(0x7f);
    while rest >= 0x80 {
        block.push(0x80 | rest as u8);
        rest >>= 7;
    }
    block.push(rest as u8);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hpack::Decoder;

    /// Encodes and decodes fields, and returns the length of their block.
    fn round_trip(
        encoder: &mut Encoder,
        decoder: &mut Decoder,
        fields: &[(&[u8], &[u8])],
    ) -> usize {
        let mut block = Vec::new();
        encoder.begin(&mut block);
        for (name, value) in fields {
            encoder.add(&mut block, name, value);
        }
        let mut expected = fields.iter();
        let decoded = decoder.decode(&block, |field| {
            assert_eq!(Some(&(field.name, field.value)), expected.next());
        });
        assert!(decoded.is_some() && expected.next().is_none());
        block.len()
    }

    #[test]
    fn common_fields_are_indexed_until_table_is_limited() {
        for first in [COMMON, [COMMON[1], COMMON[0]]] {
            let mut encoder = Encoder::default();
            let mut decoder = Decoder::default();
            let literal = round_trip(&mut encoder, &mut decoder, &first);
            encoder.limit_table(1 << 16);
            assert_eq!(round_trip(&mut encoder, &mut decoder, &COMMON), 2);
            encoder.limit_table(100);
            assert_eq!(round_trip(&mut encoder, &mut decoder, &COMMON), 1 + literal);
            assert_eq!(round_trip(&mut encoder, &mut decoder, &COMMON), literal);
        }
    }

    #[test]
    fn values_of_any_length_are_encoded() {
        let mut encoder = Encoder::default();
        let mut decoder = Decoder::default();
        for length in [0, 126, 127, 128, 254, 255, 20_000] {
            round_trip(&mut encoder, &mut decoder, &[(b"x", &vec![b'v'; length])]);
        }
    }
}
