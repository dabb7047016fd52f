//! Splits a body that arrives in arbitrary chunks into JSON values.

use bytes::{Buf, Bytes, BytesMut};

use crate::{
    Error,
    scan::{ScanResult, Scanner},
};

/// Reads values from chunks. At most `max_value_bytes` bytes of a value are buffered.
pub(crate) struct JsonSplitter {
    buffer: BytesMut,
    /// How much of the buffer the scanner has seen.
    scanned: usize,
    scanner: Scanner,
    max_value_bytes: usize,
}

impl JsonSplitter {
    pub fn new(max_value_bytes: usize) -> Self {
        Self {
            buffer: BytesMut::new(),
            scanned: 0,
            scanner: Scanner::new(),
            max_value_bytes,
        }
    }

    /// Adds a chunk of the body.
    pub fn push(&mut self, chunk: Bytes) {
        self.buffer.extend_from_slice(&chunk);
    }

    /// The next complete value, without surrounding white space.
    ///
    /// # Errors
    /// The input is not valid JSON, or the value is too large. Nothing can be read after that.
    pub fn next(&mut self) -> Result<Option<Bytes>, Error> {
        while let Some(&byte) = self.buffer.get(self.scanned) {
            if !self.scanner.has_begun() && byte.is_ascii_whitespace() {
                // Leading white space is not buffered. The scanner still sees it, to reject a form feed, which is
                // white space in ASCII but not in JSON.
                self.scanner.feed(byte).map_err(Error::Syntax)?;
                self.buffer.advance(1);
                continue;
            }
            let result = self.scanner.feed(byte).map_err(Error::Syntax)?;
            match result {
                ScanResult::More => self.scanned += 1,
                ScanResult::EndedWithThisByte => return Ok(Some(self.take(self.scanned + 1))),
                ScanResult::EndedBeforeThisByte => return Ok(Some(self.take(self.scanned))),
            }
        }
        if self.buffer.len() > self.max_value_bytes {
            Err(Error::TooLong(self.max_value_bytes))
        } else {
            Ok(None)
        }
    }

    /// The last value, at the end of the body.
    ///
    /// # Errors
    /// The value is incomplete.
    pub fn finish(&mut self) -> Result<Option<Bytes>, Error> {
        if !self.scanner.has_begun() {
            return Ok(None);
        }
        if self.scanner.may_end() {
            Ok(Some(self.take(self.scanned)))
        } else {
            Err(Error::Syntax("unexpected EOF".to_owned()))
        }
    }

    /// Removes a complete value of `length` bytes from the buffer, and resets the scanner.
    fn take(&mut self, length: usize) -> Bytes {
        self.scanned = 0;
        self.scanner = Scanner::new();
        self.buffer.split_to(length).freeze()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX_VALUE_BYTES: usize = 100;

    /// Feeds `text` in chunks of `chunk_size`, and returns all values.
    fn split_values(text: &str, chunk_size: usize) -> Vec<String> {
        let mut splitter = JsonSplitter::new(MAX_VALUE_BYTES);
        let mut found = Vec::new();
        for chunk in text.as_bytes().chunks(chunk_size) {
            splitter.push(Bytes::copy_from_slice(chunk));
            while let Some(value) = splitter.next().unwrap() {
                found.push(String::from_utf8(value.to_vec()).unwrap());
            }
        }
        let last = splitter.finish().unwrap();
        found.extend(last.map(|value| String::from_utf8(value.to_vec()).unwrap()));
        found
    }

    #[test]
    fn values_are_split_at_any_chunk_size() {
        for chunk_size in 1..20 {
            let found = split_values("  {\"a\":1}\n{}[1]12 true \"x\"7", chunk_size);
            let expected = ["{\"a\":1}", "{}", "[1]", "12", "true", "\"x\"", "7"];
            assert_eq!(found, expected, "{chunk_size}");
        }
        assert!(split_values(" \n", 1).is_empty());
    }

    #[test]
    fn size_limit_ignores_leading_whitespace() {
        let mut splitter = JsonSplitter::new(MAX_VALUE_BYTES);
        for _ in 0..1000 {
            splitter.push(Bytes::from_static(b"   "));
            assert!(splitter.next().unwrap().is_none());
        }
        assert!(splitter.buffer.is_empty());
        splitter.push(Bytes::from(vec![b'['; MAX_VALUE_BYTES + 1]));
        assert!(matches!(
            splitter.next(),
            Err(Error::TooLong(MAX_VALUE_BYTES))
        ));
    }
}
