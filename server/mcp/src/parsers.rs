//! The entry point of the fuzz target.

use crate::{
    handle::Handle,
    identity::{parse_basic, parse_bearer},
    page::Cursor,
};

/// Gives the input to each parser of text from callers: handles, cursors and credentials.
///
/// # Panics
/// If a parsed value does not survive formatting and parsing again.
pub fn check_parsers(input: &[u8]) {
    let _ = (parse_basic(input), parse_bearer(input));
    let text = String::from_utf8_lossy(input);
    if let Ok(handle) = text.parse::<Handle>() {
        assert_eq!(handle.to_string().parse().ok(), Some(handle));
    }
    if let Ok(cursor) = text.parse::<Cursor>() {
        assert_eq!(cursor.to_string().parse().ok(), Some(cursor));
    }
}
