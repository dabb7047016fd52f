//! Encodes the header blocks of responses. The dynamic table holds only the two fields that every successful gRPC call
//! has. All other fields are plain literals.

use http::{HeaderMap, StatusCode};

use super::{STATIC_TABLE, TABLE_BYTES};

/// The only fields that the encoder adds to the dynamic table.
const GRPC_FIELDS: [(&[u8], &[u8]); 2] = [
    (b"content-type", b"application/grpc"),
    (b"grpc-status", b"0"),
];
/// `:status: 200` in the static table.
const STATUS_200: u8 = 0x88;
// The first byte of each representation of a field, and of a table size update (RFC 7541, section 6).
const INDEXED: u8 = 0x80;
const LITERAL_WITH_INDEXING: u8 = 0x40;
const LITERAL: u8 = 0;
const RESIZE_TO_ZERO: u8 = 0x20;

/// The encoding state of one connection. Blocks must be sent in the order in which they are encoded.
#[derive(Debug, Default)]
pub(crate) struct Encoder {
    /// For each of [`GRPC_FIELDS`], how many entries are newer. `None` until it is in the table.
    dynamic_positions: [Option<u8>; GRPC_FIELDS.len()],
    table_state: TableState,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum TableState {
    #[default]
    InUse,
    /// The client allows less than HPACK's default table size. The next block must disable the dynamic table.
    ToDisable,
    Disabled,
}

impl Encoder {
    /// Applies the client's SETTINGS_HEADER_TABLE_SIZE.
    pub fn limit_table(&mut self, bytes: usize) {
        if bytes < TABLE_BYTES && self.table_state == TableState::InUse {
            self.table_state = TableState::ToDisable;
        }
    }

    /// Begins a block, with a table size update if one is due.
    pub fn begin(&mut self, block: &mut Vec<u8>) {
        if self.table_state == TableState::ToDisable {
            self.table_state = TableState::Disabled;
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

    /// Adds a field. One of [`GRPC_FIELDS`] is a literal the first time, and a one-byte table index from then on.
    pub fn add(&mut self, block: &mut Vec<u8>, name: &[u8], value: &[u8]) {
        let grpc_position = GRPC_FIELDS.iter().position(|field| *field == (name, value));
        let Some(position) = grpc_position.filter(|_| self.table_state == TableState::InUse) else {
            return add_literal(block, LITERAL, name, value);
        };
        if let Some(dynamic_position) = self.dynamic_positions[position] {
            // Dynamic indexes follow the static ones, with the newest entry first.
            return block.push(INDEXED | (STATIC_TABLE.len() as u8 + 1 + dynamic_position));
        }
        add_literal(block, LITERAL_WITH_INDEXING, name, value);
        for dynamic_position in self.dynamic_positions.iter_mut().flatten() {
            *dynamic_position += 1;
        }
        self.dynamic_positions[position] = Some(0);
    }
}

fn add_literal(block: &mut Vec<u8>, kind: u8, name: &[u8], value: &[u8]) {
    block.push(kind);
    for string in [name, value] {
        add_length(block, string.len());
        block.extend_from_slice(string);
    }
}

/// Adds a string's length as an HPACK integer: one byte below 0x7f, or else 0x7f and the rest in groups of seven bits.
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
    fn round_trip_length(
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
        // The two fields may enter the table in either order.
        for first_block in [GRPC_FIELDS, [GRPC_FIELDS[1], GRPC_FIELDS[0]]] {
            let mut encoder = Encoder::default();
            let mut decoder = Decoder::default();
            let literal_length = round_trip_length(&mut encoder, &mut decoder, &first_block);
            // A generous limit keeps the table, so each of the two fields takes one byte.
            encoder.limit_table(1 << 16);
            assert_eq!(
                round_trip_length(&mut encoder, &mut decoder, &GRPC_FIELDS),
                2
            );
            // A limit below the default of 4096 disables the table. The size update adds one byte to the next block.
            encoder.limit_table(100);
            assert_eq!(
                round_trip_length(&mut encoder, &mut decoder, &GRPC_FIELDS),
                1 + literal_length
            );
            assert_eq!(
                round_trip_length(&mut encoder, &mut decoder, &GRPC_FIELDS),
                literal_length
            );
        }
    }

    #[test]
    fn values_of_any_length_are_encoded() {
        let mut encoder = Encoder::default();
        let mut decoder = Decoder::default();
        // The length needs a second byte from 127 on, and a third from 255 on.
        for length in [0, 126, 127, 128, 254, 255, 20_000] {
            round_trip_length(&mut encoder, &mut decoder, &[(b"x", &vec![b'v'; length])]);
        }
    }
}
