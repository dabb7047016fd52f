//! The first keys of a chunk of buckets, in one buffer. Each created key is searched among them. With an allocation for
//! each, every step of that search would miss the processor's caches.

use std::ops::Range;

/// Keys in ascending order.
#[derive(Debug, Default)]
pub(crate) struct Firsts {
    bytes: Vec<u8>,
    places: Vec<Range<usize>>,
}

impl Firsts {
    pub fn get(&self, at: usize) -> &[u8] {
        &self.bytes[self.places[at].clone()]
    }

    pub fn iter(&self) -> impl Iterator<Item = &[u8]> {
        (0..self.places.len()).map(|at| self.get(at))
    }

    /// The number of keys up to and including `key`.
    pub fn count_until(&self, key: &[u8]) -> usize {
        self.places
            .partition_point(|place| &self.bytes[place.clone()] <= key)
    }

    /// A copy with `key` at position `at`.
    pub fn with(&self, at: usize, key: &[u8]) -> Self {
        let (before, after) = (self.iter().take(at), self.iter().skip(at));
        before.chain([key]).chain(after).collect()
    }

    /// A copy without the key at position `at`.
    pub fn without(&self, at: usize) -> Self {
        let (before, after) = (self.iter().take(at), self.iter().skip(at + 1));
        before.chain(after).collect()
    }
}

impl<K: AsRef<[u8]>> FromIterator<K> for Firsts {
    fn from_iter<I: IntoIterator<Item = K>>(keys: I) -> Self {
        let (mut bytes, mut places) = (Vec::new(), Vec::new());
        for key in keys {
            let start = bytes.len();
            bytes.extend_from_slice(key.as_ref());
            places.push(start..bytes.len());
        }
        bytes.shrink_to_fit();
        places.shrink_to_fit();
        Self { bytes, places }
    }
}
