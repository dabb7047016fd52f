//! Sorts rows by abbreviated keys: a few bytes of each key as one number. A comparison of whole keys is a function call,
//! and reads two places in memory.

/// The bytes of a key that an abbreviation holds. Its last byte is the length of the key, or 255 for a longer one.
const ABBREVIATED_BYTES: usize = 7;
/// The longest common prefix that one pass skips. Without a limit, each pass could compare long keys to their ends.
const MAX_SKIPPED_BYTES: usize = if cfg!(test) { 10 } else { 64 };

/// A number that sorts like `key`. Only keys of more than seven bytes can differ and have the same.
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
pub(crate) fn common_bytes(a: &[u8], b: &[u8]) -> usize {
    if b.starts_with(a) {
        return a.len();
    }
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

/// The last row of each key, in the order of keys.
pub(crate) fn last_by_key<'a, T: Copy>(rows: Vec<T>, key_of: impl Fn(&T) -> &'a [u8]) -> Vec<T> {
    // Revisions arrive in their order.
    if rows.is_sorted_by(|a, b| key_of(a) < key_of(b)) {
        return rows;
    }

    let mut order: Vec<(u64, usize)> = (0..rows.len()).map(|index| (0, index)).collect();
    let mut sorted = Vec::with_capacity(rows.len());
    // Parts of `order`, the lowest last, and the number of bytes that their keys share. A client chooses the keys, and with
    // them the depth that a recursion would have.
    let mut parts = vec![(&mut order[..], 0)];
    while let Some((part, shared)) = parts.pop() {
        let first = key_of(&rows[part[0].1]);
        // A key that ends within the shared bytes equals the others, because an abbreviation holds its length.
        if part.len() == 1 || (shared > 0 && first.len() <= shared) {
            sorted.extend(
                part.iter()
                    .map(|(_, index)| *index)
                    .max()
                    .map(|index| rows[index]),
            );
            continue;
        }

        // Skip the prefix that all keys of the part have, and sort by the bytes after it.
        let rest = |index: usize| &key_of(&rows[index])[shared..];
        let longest = &first[shared..first.len().min(shared + MAX_SKIPPED_BYTES)];
        let common = part.iter().fold(longest, |common, (_, index)| {
            &common[..common_bytes(common, rest(*index))]
        });
        for (abbreviation, index) in &mut *part {
            *abbreviation = abbreviate(&rest(*index)[common.len()..]);
        }
        part.sort_unstable_by_key(|(abbreviation, _)| *abbreviation);

        // Keys with equal abbreviations become parts of their own.
        let shared = shared + common.len() + ABBREVIATED_BYTES;
        let ties = part.chunk_by_mut(|a, b| a.0 == b.0);
        parts.extend(ties.rev().map(|ties| (ties, shared)));
    }
    sorted
}

#[cfg(test)]
pub(crate) mod tests {
    use std::collections::BTreeMap;

    use rand::{Rng, SeedableRng, rngs::StdRng, seq::IndexedRandom};

    use super::*;

    /// Keys that often repeat, begin with each other, and end in zeros or around the end of an abbreviation.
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
        for count in (0..6).cycle().take(5000).chain(6..500) {
            let keys = similar_keys(&mut rng, count);
            let rows: Vec<_> = keys.iter().map(Vec::as_slice).zip(0..).collect();
            let mut map = BTreeMap::new();
            map.extend(rows.clone());
            assert_eq!(last_by_key(rows, |row| row.0), Vec::from_iter(map));
        }
    }
}
