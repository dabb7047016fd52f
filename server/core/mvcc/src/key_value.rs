//! Encodes a KeyValue from borrowed parts. The generated type owns its key and value, so every put would clone and drop
//! two `Bytes`: four atomic operations on reference counts that another thread wrote.

use prost::encoding::{decode_varint, encoded_len_varint};
use proto::mvccpb::KeyValue;

use crate::error::Error;

/// The wire types of protobuf.
const VARINT: u8 = 0;
const BYTES: u8 = 2;

/// The fields of `mvccpb.KeyValue`.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct KeyValueRef<'a> {
    pub key: &'a [u8],
    pub create_revision: i64,
    pub mod_revision: i64,
    pub version: i64,
    pub value: &'a [u8],
    pub lease: i64,
}

impl<'a> KeyValueRef<'a> {
    pub fn of(kv: &'a KeyValue) -> Self {
        Self {
            key: &kv.key,
            create_revision: kv.create_revision,
            mod_revision: kv.mod_revision,
            version: kv.version,
            value: &kv.value,
            lease: kv.lease,
        }
    }

    pub fn without_value(self) -> Self {
        Self { value: &[], ..self }
    }

    pub fn encoded_len(&self) -> usize {
        let fields = self.fields();
        fields
            .map(|(tag, varint, bytes)| {
                size_of_val(&tag) + encoded_len_varint(varint) + bytes.len()
            })
            .sum()
    }

    /// Appends the bytes that etcd stores.
    pub fn write(&self, out: &mut Vec<u8>) {
        for (tag, mut varint, bytes) in self.fields() {
            out.push(tag);
            // A varint has seven bits in each byte. The high bit means that more bytes follow.
            while varint >= 0x80 {
                out.push(varint as u8 | 0x80);
                varint >>= 7;
            }
            out.push(varint as u8);
            out.extend_from_slice(bytes);
        }
    }

    /// For each field that is set: its tag, its varint (the number itself, or the length of the bytes), and its bytes.
    fn fields(&self) -> impl Iterator<Item = (u8, u64, &'a [u8])> {
        let integer_field = |field: u8, value: i64| (field << 3 | VARINT, value as u64, &[][..]);
        let bytes_field =
            |field: u8, value: &'a [u8]| (field << 3 | BYTES, value.len() as u64, value);
        let all = [
            bytes_field(1, self.key),
            integer_field(2, self.create_revision),
            integer_field(3, self.mod_revision),
            integer_field(4, self.version),
            bytes_field(5, self.value),
            integer_field(6, self.lease),
        ];
        all.into_iter().filter(|(_, varint, _)| *varint != 0)
    }
}

/// The key of an encoded KeyValue, without decoding the rest. Returns `None` unless the key is the first field, which
/// is where etcd writes it.
pub(crate) fn leading_key(encoded: &[u8]) -> Option<&[u8]> {
    const KEY_TAG: u8 = 1 << 3 | BYTES;
    let mut rest = encoded.strip_prefix(&[KEY_TAG])?;
    let length = decode_varint(&mut rest).ok()?;
    rest.get(..usize::try_from(length).ok()?)
}

/// The fields of an encoded KeyValue before its value, and those after it. Together they are the KeyValue without it.
pub(crate) fn around_value(encoded: &[u8]) -> Result<[&[u8]; 2], Error> {
    const VALUE_TAG: u8 = 5 << 3 | BYTES;
    let damaged = || Error::Damaged("a row is no KeyValue".to_owned());
    let mut rest = encoded;
    while let Some((&tag, mut after)) = rest.split_first() {
        let varint = decode_varint(&mut after).map_err(|_| damaged())?;
        if tag & 7 == BYTES {
            after = after.get(varint as usize..).ok_or_else(damaged)?;
        }
        if tag == VALUE_TAG {
            return Ok([&encoded[..encoded.len() - rest.len()], after]);
        }
        rest = after;
    }
    Ok([encoded, &[]])
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use rand::{Rng, SeedableRng, rngs::StdRng, seq::IndexedRandom};

    use super::*;

    #[test]
    fn encoding_matches_generated_type() {
        let mut rng = StdRng::seed_from_u64(1);
        for _ in 0..2000 {
            // The boundaries at which a varint grows, the extremes, and one random number.
            let edges = [0, 1, 127, 128, 16_384, -1, i64::MIN, i64::MAX, rng.random()];
            let mut number = || *edges.choose(&mut rng).unwrap();
            let kv = KeyValue {
                key: vec![1; number() as usize % 300].into(),
                create_revision: number(),
                mod_revision: number(),
                version: number(),
                value: vec![2; number() as usize % 20_000].into(),
                lease: number(),
            };
            let mut bytes = Vec::new();
            KeyValueRef::of(&kv).write(&mut bytes);
            assert_eq!(bytes, kv.encode_to_vec());
            assert_eq!(leading_key(&bytes).unwrap_or_default(), kv.key);
            assert_eq!(KeyValueRef::of(&kv).encoded_len(), bytes.len());
            let without_value = KeyValue {
                value: [].as_slice().into(),
                ..kv
            };
            let parts = around_value(&bytes).unwrap();
            assert_eq!(parts.concat(), without_value.encode_to_vec());
        }
    }
}
