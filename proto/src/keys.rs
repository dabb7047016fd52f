//! Converts a key prefix to the `range_end` of a request.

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_end_follows_last_key_of_prefix() {
        assert_eq!(range_end(b"n/"), b"n0");
        assert_eq!(range_end(b"n\xff\xff"), b"o");
        assert_eq!(range_end(b"\xff"), b"\0");
        assert_eq!(range_end(b""), b"\0");
    }
}
