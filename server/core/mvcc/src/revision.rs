//! Revisions, and their encoding as the keys of etcd's `key` bucket.

use bytes::Bytes;

/// The length of a row key without a tombstone mark: 8 bytes of `main`, an underscore, and 8 bytes of `sub`.
const ENCODED_BYTES: usize = 17;
/// The last byte of the row key of a tombstone.
const TOMBSTONE: u8 = b't';

/// One change: `main` counts the transactions, `sub` the changes within one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Revision {
    /// The transaction.
    pub main: i64,
    /// The change within it.
    pub sub: i64,
}

/// The key of a row of family `key`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RowKey {
    /// The change that wrote the row.
    pub revision: Revision,
    /// Whether that change deleted the key.
    pub tombstone: bool,
}

impl Revision {
    /// Stands for "the key did not exist". No change has this revision.
    pub const NONE: Self = Self { main: 0, sub: 0 };

    /// The first change of a transaction.
    pub const fn start(main: i64) -> Self {
        Self { main, sub: 0 }
    }

    /// Eight bytes of `main`, an underscore, eight bytes of `sub`, big-endian: they sort as
    /// revisions do.
    pub fn encode(self) -> Bytes {
        Bytes::copy_from_slice(&self.to_bytes())
    }

    /// Like [`Revision::encode`], but without an allocation.
    pub(crate) fn to_bytes(self) -> [u8; ENCODED_BYTES] {
        let mut bytes = [b'_'; ENCODED_BYTES];
        bytes[..8].copy_from_slice(&self.main.to_be_bytes());
        bytes[9..].copy_from_slice(&self.sub.to_be_bytes());
        bytes
    }

    /// Reads the first 16 bytes as `main` and `sub`. Families `cur` and `hist` omit etcd's underscore between them.
    pub(crate) fn from_packed_bytes(bytes: &[u8]) -> Option<Self> {
        Some(Self {
            main: i64::from_be_bytes(bytes.get(..8)?.try_into().ok()?),
            sub: i64::from_be_bytes(bytes.get(8..16)?.try_into().ok()?),
        })
    }

    /// Encodes `main` and `sub` as 16 bytes, the inverse of [`Revision::from_packed_bytes`].
    pub(crate) fn to_packed_bytes(self) -> [u8; 16] {
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&self.main.to_be_bytes());
        bytes[8..].copy_from_slice(&self.sub.to_be_bytes());
        bytes
    }
}

impl RowKey {
    /// The bytes of the revision, followed by `t` for a tombstone.
    pub fn encode(self) -> Bytes {
        let mut bytes = Vec::with_capacity(ENCODED_BYTES + 1);
        self.write(&mut bytes);
        bytes.into()
    }

    pub(crate) fn write(self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.revision.to_bytes());
        if self.tombstone {
            out.push(TOMBSTONE);
        }
    }

    /// `None` when the bytes are no row key.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let tombstone = match bytes.get(ENCODED_BYTES..)? {
            [] => false,
            [TOMBSTONE] => true,
            _ => return None,
        };
        let revision = Revision {
            main: i64::from_be_bytes(bytes.get(..8)?.try_into().ok()?),
            sub: i64::from_be_bytes(bytes.get(9..ENCODED_BYTES)?.try_into().ok()?),
        };
        (bytes[8] == b'_').then_some(Self {
            revision,
            tombstone,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_key_has_etcds_bytes() {
        let check = |main, sub, tombstone, expected: &[u8]| {
            let key = RowKey {
                revision: Revision { main, sub },
                tombstone,
            };
            assert_eq!(key.encode(), expected);
            assert_eq!(RowKey::decode(expected), Some(key));
        };
        // (main, sub, is a tombstone, expected bytes)
        check(2, 0, false, b"\0\0\0\0\0\0\0\x02_\0\0\0\0\0\0\0\0");
        check(258, 3, true, b"\0\0\0\0\0\0\x01\x02_\0\0\0\0\0\0\0\x03t");
    }

    #[test]
    fn malformed_row_keys_are_refused() {
        // Empty, too short, a wrong separator, a wrong tombstone mark, and two marks.
        for bytes in [
            &b""[..],
            b"\0\0\0\0\0\0\0\x02",
            b"\0\0\0\0\0\0\0\x02-\0\0\0\0\0\0\0\0",
            b"\0\0\0\0\0\0\0\x02_\0\0\0\0\0\0\0\0x",
            b"\0\0\0\0\0\0\0\x02_\0\0\0\0\0\0\0\0tt",
        ] {
            assert_eq!(RowKey::decode(bytes), None, "{bytes:?}");
        }
    }
}
