//! What the revocation of a lease has deleted, for the audit stream. A lease can have millions of keys.

use bytes::Bytes;

/// Maximum number of keys that are listed.
const MAX_KEYS: usize = 100;
/// Maximum size of those keys together.
const MAX_BYTES: usize = 16 << 10;

/// The keys that a revocation has deleted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Revoked {
    /// The number of deleted keys, including those that are not listed.
    pub count: usize,
    /// The first deleted keys, in order, up to `MAX_KEYS` and `MAX_BYTES`.
    pub first_keys: Vec<Bytes>,
    /// The total length of all deleted keys.
    bytes: usize,
}

impl Revoked {
    pub(crate) fn add(&mut self, key: &[u8]) {
        self.count += 1;
        self.bytes += key.len();
        if self.count <= MAX_KEYS && self.bytes <= MAX_BYTES {
            self.first_keys.push(Bytes::copy_from_slice(key));
        }
    }
}
