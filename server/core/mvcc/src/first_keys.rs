//! The first keys of a chunk of buckets, in one buffer. Creating a key searches them for its bucket. If each first key
//! had its own allocation, every step of that search would miss the processor's caches.

use crate::sort::{abbreviate, common_prefix_len};

/// Keys in ascending order.
#[derive(Debug, Default)]
pub(crate) struct FirstKeys {
    bytes: Vec<u8>,
    /// The offset in `bytes` at which each key ends.
    ends: Vec<usize>,
    /// The length of the prefix that all keys have.
    prefix_len: usize,
    /// For each key, the first bytes after that prefix, as a number with the same order. Most searches read only these.
    abbreviations: Vec<u64>,
}

impl FirstKeys {
    pub fn get(&self, index: usize) -> &[u8] {
        let start = index.checked_sub(1).map_or(0, |before| self.ends[before]);
        &self.bytes[start..self.ends[index]]
    }

    pub fn iter(&self) -> impl Iterator<Item = &[u8]> {
        (0..self.ends.len()).map(|index| self.get(index))
    }

    /// The number of keys up to and including `key`.
    pub fn count_at_or_before(&self, key: &[u8]) -> usize {
        let prefix = &self.bytes[..self.prefix_len];
        let Some(rest) = key.strip_prefix(prefix) else {
            // Without the common prefix, the key sorts before or after all keys.
            return if key < prefix { 0 } else { self.ends.len() };
        };
        let abbreviation = abbreviate(rest);
        // A binary search that compares the keys' leading bytes as numbers, and whole keys only if those are equal.
        let mut low = 0;
        let mut high = self.ends.len();
        while low < high {
            let index = low.midpoint(high);
            let order = self.abbreviations[index].cmp(&abbreviation);
            if order.then_with(|| self.get(index).cmp(key)).is_le() {
                low = index + 1;
            } else {
                high = index;
            }
        }
        low
    }

    /// A copy with `key` at position `index`.
    pub fn with_inserted(&self, index: usize, key: &[u8]) -> Self {
        let before = self.iter().take(index);
        let after = self.iter().skip(index);
        before.chain([key]).chain(after).collect()
    }

    /// A copy without the key at position `index`.
    pub fn without(&self, index: usize) -> Self {
        let before = self.iter().take(index);
        let after = self.iter().skip(index + 1);
        before.chain(after).collect()
    }
}

impl<K: AsRef<[u8]>> FromIterator<K> for FirstKeys {
    fn from_iter<I: IntoIterator<Item = K>>(keys: I) -> Self {
        let mut first_keys = Self::default();
        for key in keys {
            first_keys.bytes.extend_from_slice(key.as_ref());
            first_keys.ends.push(first_keys.bytes.len());
        }
        first_keys.bytes.shrink_to_fit();
        first_keys.ends.shrink_to_fit();
        // The keys are sorted, so all of them have the prefix that the first and the last share.
        if let Some(last) = first_keys.ends.len().checked_sub(1) {
            first_keys.prefix_len = common_prefix_len(first_keys.get(0), first_keys.get(last));
        }
        let suffixes = first_keys.iter().map(|key| &key[first_keys.prefix_len..]);
        first_keys.abbreviations = suffixes.map(abbreviate).collect();
        first_keys
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::{SeedableRng, rngs::StdRng};

    use super::*;
    use crate::sort::tests::similar_keys;

    #[test]
    fn search_matches_a_sorted_set() {
        let mut rng = StdRng::seed_from_u64(1);
        for count in (0..50).cycle().take(1000) {
            let set = BTreeSet::from_iter(similar_keys(&mut rng, count));
            let first_keys: FirstKeys = set.iter().collect();
            for key in set.iter().cloned().chain(similar_keys(&mut rng, 50)) {
                assert_eq!(
                    first_keys.count_at_or_before(&key),
                    set.range(..=key).count()
                );
            }
        }
    }
}
