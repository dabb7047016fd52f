//! Key prefixes: their `range_end` in a request, and the folders that slashes divide a key into.

use bytes::Bytes;

/// The smallest key that is greater than `key`.
pub fn next_key(key: &[u8]) -> Bytes {
    [key, b"\0"].concat().into()
}

/// The first key after all keys with a prefix; `None` if there is none, because the prefix is empty or all `0xff`.
pub fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
    // Increment the last byte that can be incremented, and drop the `0xff` bytes after it.
    let last = prefix.iter().rposition(|byte| *byte < u8::MAX)?;
    Some([&prefix[..last], &[prefix[last] + 1]].concat())
}

/// The `range_end` of a request for all keys with a prefix. A zero byte means that the range has no end.
pub fn range_end(prefix: &[u8]) -> Vec<u8> {
    prefix_end(prefix).unwrap_or_else(|| vec![0])
}

/// The folders that contain a key, below its first `skip` bytes, the outermost first. Each is a prefix of the key that
/// ends with a slash. Slashes at the start of a name belong to it, so the first folder of `/a/b` is `/a/`.
pub fn folders(key: &[u8], skip: usize) -> impl Iterator<Item = &[u8]> {
    let mut end = skip;
    std::iter::from_fn(move || {
        let name = end + key.get(end..)?.iter().position(|byte| *byte != b'/')?;
        end = name + key[name..].iter().position(|byte| *byte == b'/')? + 1;
        Some(&key[..end])
    })
}

/// The innermost of a key's first `depth` [`folders`], or its first `skip` bytes if it has none.
pub fn folder_at_depth(key: &[u8], skip: usize, depth: usize) -> &[u8] {
    let innermost = folders(key, skip).take(depth).last();
    innermost.unwrap_or(&key[..skip.min(key.len())])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn folders_end_with_a_slash_after_a_name() {
        for (key, skip, expected) in [
            ("/a/b/c", 0, &["/a/", "/a/b/"][..]),
            ("/a/b/c", 2, &["/a/b/"]),
            ("a//b/", 0, &["a/", "a//b/"]),
            ("//", 0, &[]),
            ("a", 5, &[]),
        ] {
            let expected = expected.iter().map(|folder| folder.as_bytes());
            assert!(folders(key.as_bytes(), skip).eq(expected), "{key}");
        }
    }

    #[test]
    fn range_end_follows_last_key_of_prefix() {
        assert_eq!(range_end(b"n/"), b"n0");
        assert_eq!(range_end(b"n\xff\xff"), b"o");
        assert_eq!(range_end(b"\xff"), b"\0");
        assert_eq!(range_end(b""), b"\0");
    }
}
