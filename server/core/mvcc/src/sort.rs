//! Sorts rows by abbreviated keys: a few bytes of each key as one number. Comparing numbers is much faster than
//! comparing whole keys, which takes a function call and two reads from memory.

/// An abbreviation holds this many bytes of a key. Its eighth byte is the key's length, or 255 if the key is longer.
const ABBREVIATED_BYTES: usize = 7;
/// The longest common prefix that is skipped at once. Without a limit, long keys could be compared to their ends again
/// and again.
const MAX_SKIPPED_BYTES: usize = if cfg!(test) { 10 } else { 64 };

/// A number that sorts like `key`. Two different keys get the same number only if both have more than seven bytes.
pub(crate) fn abbreviate(key: &[u8]) -> u64 {
    match key.first_chunk() {
        Some(bytes) => u64::from_be_bytes(*bytes) | 0xff,
        None => {
            let mut bytes = [0; 8];
            bytes[..key.len()].copy_from_slice(key);
            u64::from_be_bytes(bytes) | key.len() as u64
        }
    }
}

/// The number of bytes that two keys begin with in common.
pub(crate) fn common_prefix_len(a: &[u8], b: &[u8]) -> usize {
    if b.starts_with(a) {
        return a.len();
    }
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

/// The last row of each key, in the order of keys.
pub(crate) fn sort_keeping_last<'a, T: Copy>(
    rows: Vec<T>,
    key_of: impl Fn(&T) -> &'a [u8],
) -> Vec<T> {
    // The rows of family `key` are written in revision order, so they need no sort.
    if rows.is_sorted_by(|a, b| key_of(a) < key_of(b)) {
        return rows;
    }

    // For each row: the abbreviation of its key, and its index in `rows`.
    let mut order: Vec<(u64, usize)> = (0..rows.len()).map(|index| (0, index)).collect();
    let mut sorted = Vec::with_capacity(rows.len());
    // A stack of the unsorted parts of `order`, the lowest on top, each with the number of bytes that its keys share.
    // Recursion is avoided, because a client's keys would decide its depth.
    let mut parts = vec![(&mut order[..], 0)];
    while let Some((part, shared_len)) = parts.pop() {
        let (_, first_index) = part[0];
        let first = key_of(&rows[first_index]);
        // All keys of a later part had equal abbreviations, and those include the length of a short key. So if one key
        // ended within that abbreviation, all keys of the part are equal.
        if part.len() == 1 || (shared_len > 0 && first.len() <= shared_len) {
            // All rows of the part have the same key, and the last one wins.
            let last_index = part.iter().map(|(_, index)| *index).max();
            sorted.extend(last_index.map(|index| rows[index]));
            continue;
        }

        // Skip the prefix that all keys of the part have, and sort by the bytes after it.
        let rest = |index: usize| &key_of(&rows[index])[shared_len..];
        let candidate_prefix = &first[shared_len..first.len().min(shared_len + MAX_SKIPPED_BYTES)];
        let common = part.iter().fold(candidate_prefix, |common, (_, index)| {
            &common[..common_prefix_len(common, rest(*index))]
        });
        for (abbreviation, index) in &mut *part {
            *abbreviation = abbreviate(&rest(*index)[common.len()..]);
        }
        part.sort_unstable_by_key(|(abbreviation, _)| *abbreviation);

        // Keys with equal abbreviations become parts of their own.
        let shared_len = shared_len + common.len() + ABBREVIATED_BYTES;
        let ties = part.chunk_by_mut(|a, b| a.0 == b.0);
        parts.extend(ties.rev().map(|ties| (ties, shared_len)));
    }
    sorted
}

#[cfg(test)]
pub(crate) mod tests {
    use std::collections::BTreeMap;

    use rand::{Rng, SeedableRng, rngs::StdRng, seq::IndexedRandom};

    use super::*;

    /// Keys that are often equal or prefixes of each other, end in zeros, or are about as long as an abbreviation.
    pub fn similar_keys(rng: &mut StdRng, count: usize) -> Vec<Vec<u8>> {
        let parts: [&[u8]; 6] = [b"\0", b"\xff", b"\x07", b"/pods/", &[0; 7], b"/registry"];
        let prefix = &b"/a/common/prefix"[..rng.random_range(0..3) * 8];
        let key = |_| {
            let parts = (0..rng.random_range(0..5)).flat_map(|_| *parts.choose(rng).unwrap());
            prefix.iter().chain(parts).copied().collect()
        };
        (0..count).map(key).collect()
    }

    #[test]
    fn result_matches_inserting_into_a_map() {
        let mut rng = StdRng::seed_from_u64(1);
        // Many tiny inputs, and then one of each size up to 500.
        for count in (0..6).cycle().take(5000).chain(6..500) {
            let keys = similar_keys(&mut rng, count);
            let rows: Vec<_> = keys.iter().map(Vec::as_slice).zip(0..).collect();
            let mut map = BTreeMap::new();
            map.extend(rows.clone());
            assert_eq!(sort_keeping_last(rows, |row| row.0), Vec::from_iter(map));
        }
    }
}
