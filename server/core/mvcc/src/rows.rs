//! The bytes of the store's own rows: `cur`, `hist`, `leasekey` and the counters.

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;
use proto::mvccpb::KeyValue;

use crate::{error::Error, key_value::KeyValueRef, revision::Revision};

/// An encoded KeyValue of up to this many bytes is also stored in family `cur`, so that a list reads one family. A
/// longer one is stored there without its value, which is read from family `key`.
pub(crate) const MAX_INLINE_BYTES: usize = 1024;

/// What a row costs in etcd's database besides its key and value: the element header of a page.
pub(crate) const ROW_OVERHEAD: i64 = 16;

/// The row of the store's counters in family `meta`. etcd has no key with this prefix, so it cannot collide.
pub(crate) const COUNTERS_KEY: &[u8] = b"cairn_store";
/// The row of family `meta` with the revision up to which history is compacted, or is to be.
pub const SCHEDULED_COMPACT: &[u8] = b"scheduledCompactRev";
/// The row of family `meta` with the revision up to which compaction is finished.
pub(crate) const FINISHED_COMPACT_KEY: &[u8] = b"finishedCompactRev";

/// The length of a revision in families `cur` and `hist`.
const REVISION_BYTES: usize = 16;
/// In a row of family `cur`, a tag byte and the revision precede the KeyValue.
const CURRENT_HEAD_BYTES: usize = 1 + REVISION_BYTES;
/// The tags of a row of family `cur`: whether its KeyValue includes the value.
const WITH_VALUE: u8 = 1;
const WITHOUT_VALUE: u8 = 2;

/// The bytes of a row in etcd's database.
pub(crate) fn row_bytes(key_len: usize, value_len: usize) -> i64 {
    (key_len + value_len) as i64 + ROW_OVERHEAD
}

/// The newest version of a key.
#[derive(Clone, Debug)]
pub(crate) struct Current {
    pub revision: Revision,
    /// The KeyValue. Its value is missing if `inline_kv` is `None`.
    pub kv: KeyValue,
    /// The whole encoded KeyValue, if it is short enough to be stored inline in family `cur`.
    pub inline_kv: Option<Bytes>,
}

/// Writes the tag and the revision that precede a KeyValue of `length` bytes in its row of family `cur`.
pub(crate) fn write_current_head(out: &mut Vec<u8>, revision: Revision, length: usize) {
    let is_inline = length <= MAX_INLINE_BYTES;
    out.push(if is_inline { WITH_VALUE } else { WITHOUT_VALUE });
    out.extend_from_slice(&revision.to_packed_bytes());
}

/// Makes the row of family `cur` for a KeyValue and its encoding.
pub(crate) fn encode_current(revision: Revision, kv: &KeyValue, encoded: &[u8]) -> Vec<u8> {
    let mut row = Vec::with_capacity(CURRENT_HEAD_BYTES + encoded.len().min(MAX_INLINE_BYTES));
    write_current_head(&mut row, revision, encoded.len());
    if encoded.len() <= MAX_INLINE_BYTES {
        row.extend_from_slice(encoded);
    } else {
        KeyValueRef::of(kv).without_value().write(&mut row);
    }
    row
}

/// Splits a row of family `cur` into its revision and, if the value is inline, the encoded KeyValue.
pub(crate) fn split_current(row: &[u8]) -> Result<(Revision, Option<&[u8]>), Error> {
    let damaged = || Error::Damaged(format!("a row of family cur: {row:02x?}"));
    let revision = row
        .get(1..)
        .and_then(Revision::from_packed_bytes)
        .ok_or_else(damaged)?;
    match row[0] {
        WITH_VALUE => Ok((revision, Some(&row[CURRENT_HEAD_BYTES..]))),
        WITHOUT_VALUE => Ok((revision, None)),
        _ => Err(damaged()),
    }
}

/// The encoded KeyValue in a row of family `cur`. It lacks a long value.
pub(crate) fn key_value_of_current(row: &[u8]) -> &[u8] {
    row.get(CURRENT_HEAD_BYTES..).unwrap_or_default()
}

/// Reads a row of family `cur`.
pub(crate) fn decode_current(row: Bytes) -> Result<Current, Error> {
    let (revision, inline) = split_current(&row)?;
    let is_inline = inline.is_some();
    let encoded = row.slice(CURRENT_HEAD_BYTES..);
    let kv = KeyValue::decode(encoded.clone())
        .map_err(|_| Error::Damaged(format!("a row of family cur: {row:02x?}")))?;
    Ok(Current {
        revision,
        kv,
        inline_kv: is_inline.then_some(encoded),
    })
}

/// What a change superseded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Superseded {
    /// [`Revision::NONE`] when the key did not exist before.
    pub revision: Revision,
    /// The size of the superseded row of family `key`, as [`row_bytes`] counts it; 0 when there was none.
    pub row_bytes: u32,
}

/// A zero byte within a user key. It sorts above the terminator.
const ESCAPED_ZERO: [u8; 2] = [0, 0xff];
/// Follows a user key. It sorts below any bytes that a longer key has at that position.
const TERMINATOR: [u8; 2] = [0, 1];

/// Escapes the zero bytes of a user key and appends a terminator. The result sorts as the user key does, and is never a
/// prefix of another key's result.
pub(crate) fn history_prefix(key: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(key.len() + TERMINATOR.len());
    write_history_prefix(&mut bytes, key);
    bytes
}

fn write_history_prefix(out: &mut Vec<u8>, key: &[u8]) {
    for (index, part) in key.split(|byte| *byte == 0).enumerate() {
        if index > 0 {
            out.extend_from_slice(&ESCAPED_ZERO);
        }
        out.extend_from_slice(part);
    }
    out.extend_from_slice(&TERMINATOR);
}

/// The first row key after all rows of the user key.
pub(crate) fn history_end(key: &[u8]) -> Vec<u8> {
    let mut bytes = history_prefix(key);
    if let Some(last) = bytes.last_mut() {
        // The terminator [0, 1] becomes [0, 2], which still sorts below the rows of every longer key.
        *last += 1;
    }
    bytes
}

/// The row key of family `hist` for a change of the user key.
pub(crate) fn history_key(key: &[u8], superseding: Revision) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(key.len() + TERMINATOR.len() + REVISION_BYTES);
    write_history_key(&mut bytes, key, superseding);
    bytes
}

pub(crate) fn write_history_key(out: &mut Vec<u8>, key: &[u8], superseding: Revision) {
    write_history_prefix(out, key);
    out.extend_from_slice(&superseding.to_packed_bytes());
}

/// The superseding revision of a row key of family `hist`.
pub(crate) fn superseding_revision(row_key: &[u8]) -> Result<Revision, Error> {
    let packed = row_key.last_chunk::<REVISION_BYTES>();
    let superseding = packed.and_then(|packed| Revision::from_packed_bytes(packed));
    superseding.ok_or_else(|| Error::Damaged(format!("a row key of family hist: {row_key:02x?}")))
}

/// The user key and the superseding revision of a row key of family `hist`.
pub(crate) fn decode_history_key(row_key: &[u8]) -> Result<(Vec<u8>, Revision), Error> {
    let damaged = || Error::Damaged(format!("a row key of family hist: {row_key:02x?}"));
    let superseding = superseding_revision(row_key)?;
    let split = row_key.len() - REVISION_BYTES;
    let mut rest = &row_key[..split];
    let mut key = Vec::with_capacity(split);
    // Undo the escaping: [0, 1] is the terminator, and [0, 0xff] is a zero byte of the key.
    loop {
        match rest {
            [0, 1] => return Ok((key, superseding)),
            [0, 0xff, tail @ ..] => {
                key.push(0);
                rest = tail;
            }
            [byte, tail @ ..] if *byte != 0 => {
                key.push(*byte);
                rest = tail;
            }
            _ => return Err(damaged()),
        }
    }
}

/// Makes the value of a row of family `hist`: 16 bytes of revision, and 4 bytes of row size.
pub(crate) fn encode_superseded(superseded: Superseded) -> [u8; 20] {
    let mut bytes = [0; 20];
    bytes[..16].copy_from_slice(&superseded.revision.to_packed_bytes());
    bytes[16..].copy_from_slice(&superseded.row_bytes.to_be_bytes());
    bytes
}

/// Reads the value of a row of family `hist`: 16 bytes of revision, and 4 bytes of row size.
pub(crate) fn decode_superseded(row: &[u8]) -> Result<Superseded, Error> {
    let damaged = || Error::Damaged(format!("a row of family hist: {row:02x?}"));
    let bytes: [u8; 20] = row.try_into().map_err(|_| damaged())?;
    let revision = Revision::from_packed_bytes(&bytes).ok_or_else(damaged)?;
    let row_bytes = u32::from_be_bytes([bytes[16], bytes[17], bytes[18], bytes[19]]);
    Ok(Superseded {
        revision,
        row_bytes,
    })
}

/// The row key of a lease in family `lease`, and the prefix of its rows in family `leasekey`.
pub(crate) fn lease_key(lease: i64) -> Bytes {
    Bytes::copy_from_slice(&lease.to_be_bytes())
}

/// The row key of family `leasekey`.
pub(crate) fn lease_attachment_key(lease: i64, key: &[u8]) -> Bytes {
    let mut bytes = BytesMut::with_capacity(8 + key.len());
    bytes.put_i64(lease);
    bytes.put_slice(key);
    bytes.freeze()
}

/// The counters that are written with every batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Counters {
    /// The revision of the last change.
    pub revision: i64,
    /// Bytes that etcd's database would use for the rows.
    pub used_bytes: i64,
    /// `used_bytes` plus the freed bytes that were neither reused nor reclaimed by a defragmentation.
    pub size: i64,
}

/// The size of an empty etcd database: two meta pages, the free list, the root and a leaf.
const EMPTY_BYTES: i64 = 5 * 4096;

impl Counters {
    const ENCODED_BYTES: usize = 3 * size_of::<i64>();
    /// The counters of a store without rows.
    pub const EMPTY: Self = Self {
        revision: 1,
        used_bytes: EMPTY_BYTES,
        size: EMPTY_BYTES,
    };

    /// Adds `bytes` to the used size; it is negative for deleted rows. Like etcd's file, the total size never shrinks.
    pub fn add_to_size(&mut self, bytes: i64) {
        self.used_bytes += bytes;
        self.size = self.size.max(self.used_bytes);
    }

    pub fn encode(self) -> Bytes {
        let mut bytes = BytesMut::with_capacity(Self::ENCODED_BYTES);
        bytes.put_i64(self.revision);
        bytes.put_i64(self.used_bytes);
        bytes.put_i64(self.size);
        bytes.freeze()
    }

    pub fn decode(row: &[u8]) -> Result<Self, Error> {
        let number = |offset: usize| -> Option<i64> {
            Some(i64::from_be_bytes(
                row.get(offset..offset + 8)?.try_into().ok()?,
            ))
        };
        match (row.len(), number(0), number(8), number(16)) {
            (Self::ENCODED_BYTES, Some(revision), Some(used_bytes), Some(size)) => Ok(Self {
                revision,
                used_bytes,
                size,
            }),
            _ => Err(Error::Damaged(format!("the store's counters: {row:02x?}"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_sorts_by_user_key_then_revision() {
        let keys: [&[u8]; 9] = [
            b"", b"\0", b"\0\0", b"\0\x01", b"\x01", b"a", b"a\0", b"a\0b", b"b",
        ];
        let mut rows = Vec::new();
        for key in keys {
            for (main, sub) in [(2, 0), (2, 1), (300, 0)] {
                let row = history_key(key, Revision { main, sub });
                let decoded = decode_history_key(&row).unwrap();
                assert_eq!(decoded, (key.to_vec(), Revision { main, sub }));
                assert!(row[..] >= history_prefix(key)[..] && row[..] < history_end(key)[..]);
                rows.push(row);
            }
        }
        assert!(rows.is_sorted());
    }

    #[test]
    fn long_value_is_left_out_of_current() {
        for length in [0, 1, MAX_INLINE_BYTES + 1] {
            let kv = KeyValue {
                key: "k".into(),
                create_revision: 2,
                mod_revision: 3,
                version: 2,
                value: vec![7; length].into(),
                lease: 9,
            };
            let encoded = kv.encode_to_vec();
            let revision = Revision { main: 3, sub: 1 };
            let current = decode_current(encode_current(revision, &kv, &encoded).into()).unwrap();
            assert_eq!(current.revision, revision);
            assert_eq!(current.kv.lease, 9);
            assert_eq!(current.inline_kv.is_some(), length <= MAX_INLINE_BYTES);
            // The value is empty in two cases: it has length 0, or it is too long to be inline.
            assert_eq!(current.kv.value.is_empty(), length != 1);
        }
    }

    #[test]
    fn damaged_rows_fail_to_decode() {
        assert!(decode_current(Bytes::new()).is_err());
        // The first byte is neither `WITH_VALUE` nor `WITHOUT_VALUE`.
        assert!(decode_current(Bytes::from_static(b"\x03aaaaaaaabbbbbbbb")).is_err());
        assert!(decode_history_key(b"abc").is_err());
        // The zero byte is neither escaped nor part of a terminator.
        assert!(decode_history_key(b"a\0aaaaaaaabbbbbbbb").is_err());
        assert!(decode_superseded(b"short").is_err());
        assert!(Counters::decode(b"").is_err());
    }
}
