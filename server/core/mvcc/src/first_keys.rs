//! The first keys of a chunk of buckets, in one buffer. Each created key is searched among them. With an allocation for
//! each, every step of that search would miss the processor's caches.

use crate::sort::{abbreviate, common_bytes};

/// Keys in ascending order.
#[derive(Debug, Default)]
pub(crate) struct Firsts {
    bytes: Vec<u8>,
    /// Where each key ends.
    ends: Vec<usize>,
    /// The length of the prefix that all keys have.
    common: usize,
    /// The abbreviation of what follows it in each key. Most searches read only these.
    abbreviations: Vec<u64>,
}

impl Firsts {
    pub fn get(&self, at: usize) -> &[u8] {
        let start = at.checked_sub(1).map_or(0, |before| self.ends[before]);
        &self.bytes[start..self.ends[at]]
    }

    pub fn iter(&self) -> impl Iterator<Item = &[u8]> {
        (0..self.ends.len()).map(|at| self.get(at))
    }

    /// The number of keys up to and including `key`.
    pub fn count_until(&self, key: &[u8]) -> usize {
        let prefix = &self.bytes[..self.common];
        let Some(rest) = key.strip_prefix(prefix) else {
            return if key < prefix { 0 } else { self.ends.len() };
        };
        let abbreviation = abbreviate(rest);
        let (mut low, mut high) = (0, self.ends.len());
        while low < high {
            let at = low.midpoint(high);
            let order = self.abbreviations[at].cmp(&abbreviation);
            if order.then_with(|| self.get(at).cmp(key)).is_le() {
                low = at + 1;
            } else {
                high = at;
            }
        }
        low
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
        let mut all = Self::default();
        for key in keys {
            all.bytes.extend_from_slice(key.as_ref());
            all.ends.push(all.bytes.len());
        }
        all.bytes.shrink_to_fit();
        all.ends.shrink_to_fit();
        if let Some(last) = all.ends.len().checked_sub(1) {
            all.common = common_bytes(all.get(0), all.get(last));
        }
        let rests = all.iter().map(|key| &key[all.common..]);
        all.abbreviations = rests.map(abbreviate).collect();
        all
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::{SeedableRng, rngs::StdRng};

    use super::*;
    use crate::sort::tests::similar_keys;

    #[test]
    fn a_search_agrees_with_that_of_a_set() {
        let mut rng = StdRng::seed_from_u64(1);
        for count in (0..50).cycle().take(1000) {
            let set = BTreeSet::from_iter(similar_keys(&mut rng, count));
            let firsts: Firsts = set.iter().collect();
            for key in set.iter().cloned().chain(similar_keys(&mut rng, 50)) {
                assert_eq!(firsts.count_until(&key), set.range(..=key).count());
            }
        }
    }
}
