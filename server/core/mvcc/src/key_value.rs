//! Encodes a KeyValue from borrowed parts. The generated type owns its key and value, which costs each put four atomic
//! operations on memory that another thread wrote.

use prost::encoding::{decode_varint, encoded_len_varint};
use proto::mvccpb::KeyValue;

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
            .map(|(_, number, bytes)| 1 + encoded_len_varint(number) + bytes.len())
            .sum()
    }

    /// Appends the bytes that etcd stores.
    pub fn write(&self, out: &mut Vec<u8>) {
        for (tag, mut number, bytes) in self.fields() {
            out.push(tag);
            while number >= 0x80 {
                out.push(number as u8 | 0x80);
                number >>= 7;
            }
            out.push(number as u8);
            out.extend_from_slice(bytes);
        }
    }

    /// The tag of each field that is set, its number or length, and its bytes.
    fn fields(&self) -> impl Iterator<Item = (u8, u64, &'a [u8])> {
        let number = |field: u8, number: i64| (field << 3 | VARINT, number as u64, &[][..]);
        let bytes = |field: u8, bytes: &'a [u8]| (field << 3 | BYTES, bytes.len() as u64, bytes);
        let all = [
            bytes(1, self.key),
            number(2, self.create_revision),
            number(3, self.mod_revision),
            number(4, self.version),
            bytes(5, self.value),
            number(6, self.lease),
        ];
        all.into_iter().filter(|(_, number, _)| *number != 0)
    }
}

/// The key of an encoded KeyValue, without a look at its value. `None` unless the key is the first field, as in etcd.
pub(crate) fn leading_key(encoded: &[u8]) -> Option<&[u8]> {
    const KEY_TAG: u8 = 1 << 3 | BYTES;
    let mut rest = encoded.strip_prefix(&[KEY_TAG])?;
    let length = decode_varint(&mut rest).ok()?;
    rest.get(..usize::try_from(length).ok()?)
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
        }
    }
}
