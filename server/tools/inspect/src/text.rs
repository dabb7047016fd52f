//! Keys, values and numbers as text that a terminal or a page shows without obeying it.

use std::fmt::Write;

use bytesize::ByteSize;

/// One line. Control characters, invisible characters and invalid UTF-8 become escapes such as `\n` and `\xff`.
pub fn escape(bytes: &[u8]) -> String {
    escape_except(bytes, &[])
}

/// Like [`escape`], but keeps line breaks and tabs.
pub fn escape_lines(bytes: &[u8]) -> String {
    escape_except(bytes, &['\n', '\t'])
}

fn escape_except(bytes: &[u8], kept: &[char]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                _ if kept.contains(&c) || !is_unsafe(c) => text.push(c),
                '\n' | '\r' | '\t' | '\u{80}'.. => text.extend(c.escape_default()),
                _ => _ = write!(text, "\\x{:02x}", u32::from(c)),
            }
        }
        for byte in chunk.invalid() {
            let _ = write!(text, "\\x{byte:02x}");
        }
    }
    text
}

/// Whether a character controls a terminal, is invisible, or changes the direction of the text around it.
fn is_unsafe(c: char) -> bool {
    c.is_control()
        || matches!(
            c,
            '\u{61c}' | '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{feff}'
        )
        || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{2069}')
}

/// Cuts a text after `max_chars` characters, and marks the cut.
pub fn shorten(text: &str, max_chars: usize) -> String {
    match text.char_indices().nth(max_chars) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

/// A size such as `1.5 MiB`.
pub fn size(bytes: u64) -> String {
    ByteSize(bytes).to_string()
}

/// A number with a comma between its thousands.
pub fn number(number: u64) -> String {
    match number {
        ..1000 => number.to_string(),
        _ => format!("{},{:03}", self::number(number / 1000), number % 1000),
    }
}

/// A number with its noun, such as `1 key` or `2,000 keys`.
pub fn count(count: u64, noun: &str) -> String {
    let plural = if count == 1 { "" } else { "s" };
    format!("{} {noun}{plural}", number(count))
}

/// A rate, with a decimal only if it is small.
pub fn rate(per_second: f64) -> String {
    if per_second == 0.0 || per_second >= 9.95 {
        number(per_second.round() as u64)
    } else {
        format!("{per_second:.1}")
    }
}

/// A name as one word of a command that the user may paste into a shell.
pub fn shell_word(name: &[u8]) -> String {
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"/_.:,+=@-".contains(byte);
    if !name.is_empty() && name.iter().all(is_plain) {
        return escape(name);
    }
    match str::from_utf8(name) {
        Ok(text) if text == escape(name) => format!("'{}'", text.replace('\'', r"'\''")),
        // Within $'…' a shell reads these escapes as bytes.
        _ => format!("$'{}'", name.escape_ascii()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escape_keeps_text_and_defuses_controls() {
        for (bytes, expected) in [
            ("/größe/हिन्दी \"a\"".as_bytes(), "/größe/हिन्दी \"a\""),
            (b"\x1b[2J\0\n\xff", r"\x1b[2J\x00\n\xff"),
            ("a\u{9b}\u{202e}b".as_bytes(), r"a\u{9b}\u{202e}b"),
        ] {
            assert_eq!(escape(bytes), expected);
        }
        assert_eq!(escape_lines(b"a\r\n\tb"), "a\\r\n\tb");
    }

    #[test]
    fn numbers_have_separators() {
        assert_eq!(count(1, "key"), "1 key");
        assert_eq!(count(1_002_003, "key"), "1,002,003 keys");
        assert_eq!([0.0, 0.5, 9.99].map(rate), ["0", "0.5", "10"]);
    }

    #[test]
    fn shell_word_is_quoted_when_needed() {
        for (name, expected) in [
            (&b"/app/config.v1"[..], "/app/config.v1"),
            (b"", "''"),
            (b"a b'$(c)", r"'a b'\''$(c)'"),
            (b"a'\n\x1b\xff", r"$'a\'\n\x1b\xff'"),
        ] {
            assert_eq!(shell_word(name), expected);
        }
    }
}
