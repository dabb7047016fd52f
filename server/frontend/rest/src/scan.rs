//! Finds the end of a JSON value, byte by byte. The rules and error texts are those of Go's encoding/json, which reads
//! request bodies in etcd.

/// Maximum nesting depth, as in Go.
const MAX_DEPTH: usize = 10_000;

/// The result of scanning a byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ScanResult {
    /// The value continues.
    More,
    /// The value ended with this byte.
    Last,
    /// The value ended before this byte.
    Behind,
}

/// What a container expects next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Expectation {
    Key,
    Value,
    Element,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Value,
    /// After `[`.
    FirstElement,
    Key,
    /// After `{`.
    FirstKey,
    /// After a value.
    Done,
    Text,
    Escape,
    /// In `\u`, with this many digits to come.
    Hex(u8),
    /// After a number's `-`.
    Minus,
    /// After a number's leading zero.
    Zero,
    Digits,
    Point,
    Fraction,
    Exponent,
    ExponentSign,
    ExponentDigits,
    /// In a literal, with this many of its letters seen.
    Word(&'static str, u8),
}

/// Scans one value, in constant time per byte.
#[derive(Debug)]
pub(crate) struct Scanner {
    state: State,
    within: Vec<Expectation>,
}

impl Scanner {
    pub fn new() -> Self {
        Self {
            state: State::Value,
            within: Vec::new(),
        }
    }

    /// Whether the value has begun: whether there was anything but white space.
    pub fn has_begun(&self) -> bool {
        self.state != State::Value || !self.within.is_empty()
    }

    /// Whether the value is complete if the input ends here.
    pub fn may_end(&self) -> bool {
        let number = matches!(
            self.state,
            State::Zero | State::Digits | State::Fraction | State::ExponentDigits | State::Done
        );
        number && self.within.is_empty()
    }

    /// Scans a byte.
    ///
    /// # Errors
    /// Go's error text, if the byte is not allowed here.
    pub fn feed(&mut self, byte: u8) -> Result<ScanResult, String> {
        let next = match self.state {
            State::Value | State::FirstElement | State::Key | State::FirstKey | State::Done
                if is_space(byte) =>
            {
                return if self.state == State::Done && self.within.is_empty() {
                    Ok(ScanResult::Behind)
                } else {
                    Ok(ScanResult::More)
                };
            }
            State::FirstElement if byte == b']' => return self.scan_after_value(byte),
            State::Value | State::FirstElement => self.begin(byte)?,
            State::FirstKey if byte == b'}' => {
                self.now(Expectation::Value);
                return self.scan_after_value(byte);
            }
            State::Key | State::FirstKey if byte == b'"' => State::Text,
            State::Key | State::FirstKey => {
                return Err(invalid_character(
                    byte,
                    "looking for beginning of object key string",
                ));
            }
            State::Done => return self.scan_after_value(byte),
            State::Text => match byte {
                b'"' => State::Done,
                b'\\' => State::Escape,
                0..0x20 => return Err(invalid_character(byte, "in string literal")),
                _ => State::Text,
            },
            State::Escape => match byte {
                b'b' | b'f' | b'n' | b'r' | b't' | b'\\' | b'/' | b'"' => State::Text,
                b'u' => State::Hex(4),
                _ => return Err(invalid_character(byte, "in string escape code")),
            },
            State::Hex(left) => match (byte.is_ascii_hexdigit(), left) {
                (false, _) => {
                    return Err(invalid_character(
                        byte,
                        "in \\u hexadecimal character escape",
                    ));
                }
                (true, 1) => State::Text,
                (true, left) => State::Hex(left - 1),
            },
            State::Minus => match byte {
                b'0' => State::Zero,
                b'1'..=b'9' => State::Digits,
                _ => return Err(invalid_character(byte, "in numeric literal")),
            },
            State::Digits if byte.is_ascii_digit() => State::Digits,
            State::Zero | State::Digits => match byte {
                b'.' => State::Point,
                b'e' | b'E' => State::Exponent,
                _ => return self.scan_after_value(byte),
            },
            State::Point if byte.is_ascii_digit() => State::Fraction,
            State::Point => {
                return Err(invalid_character(
                    byte,
                    "after decimal point in numeric literal",
                ));
            }
            State::Fraction => match byte {
                b'0'..=b'9' => State::Fraction,
                b'e' | b'E' => State::Exponent,
                _ => return self.scan_after_value(byte),
            },
            State::Exponent if matches!(byte, b'+' | b'-') => State::ExponentSign,
            State::Exponent | State::ExponentSign if byte.is_ascii_digit() => State::ExponentDigits,
            State::Exponent | State::ExponentSign => {
                return Err(invalid_character(byte, "in exponent of numeric literal"));
            }
            State::ExponentDigits if byte.is_ascii_digit() => State::ExponentDigits,
            State::ExponentDigits => return self.scan_after_value(byte),
            State::Word(word, seen) => {
                let expected = word.as_bytes()[usize::from(seen)];
                if byte != expected {
                    let expected = char::from(expected);
                    let place = format!("in literal {word} (expecting '{expected}')");
                    return Err(invalid_character(byte, &place));
                }
                if usize::from(seen) + 1 == word.len() {
                    State::Done
                } else {
                    State::Word(word, seen + 1)
                }
            }
        };
        self.state = next;
        Ok(ScanResult::More)
    }

    fn begin(&mut self, byte: u8) -> Result<State, String> {
        Ok(match byte {
            b'{' => self.enter(byte, Expectation::Key, State::FirstKey)?,
            b'[' => self.enter(byte, Expectation::Element, State::FirstElement)?,
            b'"' => State::Text,
            b'-' => State::Minus,
            b'0' => State::Zero,
            b'1'..=b'9' => State::Digits,
            b't' => State::Word("true", 1),
            b'f' => State::Word("false", 1),
            b'n' => State::Word("null", 1),
            _ => return Err(invalid_character(byte, "looking for beginning of value")),
        })
    }

    fn enter(&mut self, byte: u8, within: Expectation, next: State) -> Result<State, String> {
        if self.within.len() == MAX_DEPTH {
            return Err(invalid_character(byte, "exceeded max depth"));
        }
        self.within.push(within);
        Ok(next)
    }

    /// Sets what the innermost container expects next.
    fn now(&mut self, within: Expectation) {
        if let Some(last) = self.within.last_mut() {
            *last = within;
        }
    }

    /// Scans a byte after a value.
    fn scan_after_value(&mut self, byte: u8) -> Result<ScanResult, String> {
        self.state = State::Done;
        if is_space(byte) && !self.within.is_empty() {
            return Ok(ScanResult::More);
        }
        match (self.within.last(), byte) {
            (None, _) => return Ok(ScanResult::Behind),
            (Some(Expectation::Key), b':') => {
                self.now(Expectation::Value);
                self.state = State::Value;
            }
            (Some(Expectation::Key), _) => return Err(invalid_character(byte, "after object key")),
            (Some(Expectation::Value), b',') => {
                self.now(Expectation::Key);
                self.state = State::Key;
            }
            (Some(Expectation::Element), b',') => self.state = State::Value,
            (Some(Expectation::Value), b'}') | (Some(Expectation::Element), b']') => {
                self.within.pop();
                if self.within.is_empty() {
                    return Ok(ScanResult::Last);
                }
            }
            (Some(Expectation::Value), _) => {
                return Err(invalid_character(byte, "after object key:value pair"));
            }
            (Some(Expectation::Element), _) => {
                return Err(invalid_character(byte, "after array element"));
            }
        }
        Ok(ScanResult::More)
    }
}

fn is_space(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\r' | b'\n')
}

fn invalid_character(byte: u8, place: &str) -> String {
    format!("invalid character '{}' {place}", quote_byte(byte))
}

/// A byte as Go's strconv.Quote writes the character of that number.
fn quote_byte(byte: u8) -> String {
    match byte {
        b'\'' => "\\'".to_owned(),
        b'\\' => "\\\\".to_owned(),
        0x07 => "\\a".to_owned(),
        0x08 => "\\b".to_owned(),
        0x0c => "\\f".to_owned(),
        b'\n' => "\\n".to_owned(),
        b'\r' => "\\r".to_owned(),
        b'\t' => "\\t".to_owned(),
        0x0b => "\\v".to_owned(),
        0..0x20 | 0x7f => format!("\\x{byte:02x}"),
        // Not printable by Go's rules.
        0x80..=0xa0 | 0xad => format!("\\u{byte:04x}"),
        byte => char::from(byte).to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The input that remains after the first value, or the error.
    fn first(text: &[u8]) -> Result<&[u8], String> {
        let mut scanner = Scanner::new();
        for (at, &byte) in text.iter().enumerate() {
            match scanner.feed(byte)? {
                ScanResult::More => {}
                ScanResult::Last => return Ok(&text[at + 1..]),
                ScanResult::Behind => return Ok(&text[at..]),
            }
        }
        if scanner.may_end() {
            Ok(b"")
        } else {
            Err("unexpected EOF".to_owned())
        }
    }

    #[test]
    fn a_value_ends_where_it_ends() {
        for (text, left) in [
            ("{}{}", "{}"),
            (r#" {"a":[1,{"b":"]}\""}],"c":null} x"#, " x"),
            ("12 3", " 3"),
            ("-0.5e+3,", ","),
            ("\"a\"\"b\"", "\"b\""),
            ("true", ""),
            ("[] ", " "),
            ("[ 1 , 2 ]", ""),
            ("0", ""),
        ] {
            assert_eq!(first(text.as_bytes()), Ok(left.as_bytes()), "{text}");
        }
    }

    #[test]
    fn what_is_wrong_is_said_in_gos_words() {
        for (text, said) in [
            ("x", "invalid character 'x' looking for beginning of value"),
            (
                "{a",
                "invalid character 'a' looking for beginning of object key string",
            ),
            (
                "{\"a\":1,}",
                "invalid character '}' looking for beginning of object key string",
            ),
            ("{\"a\"1", "invalid character '1' after object key"),
            (
                "{\"a\":1 \"b\"",
                "invalid character '\"' after object key:value pair",
            ),
            ("[1 2]", "invalid character '2' after array element"),
            ("[1}", "invalid character '}' after array element"),
            ("\"\n\"", "invalid character '\\n' in string literal"),
            ("\"\\x\"", "invalid character 'x' in string escape code"),
            (
                "\"\\u12g",
                "invalid character 'g' in \\u hexadecimal character escape",
            ),
            ("-a", "invalid character 'a' in numeric literal"),
            (
                "1.x",
                "invalid character 'x' after decimal point in numeric literal",
            ),
            (
                "1ex",
                "invalid character 'x' in exponent of numeric literal",
            ),
            (
                "nul!",
                "invalid character '!' in literal null (expecting 'l')",
            ),
            ("tru", "unexpected EOF"),
            ("{", "unexpected EOF"),
            (
                "\u{7f}",
                "invalid character '\\x7f' looking for beginning of value",
            ),
            (
                "'",
                "invalid character '\\'' looking for beginning of value",
            ),
            ("é", "invalid character 'Ã' looking for beginning of value"),
        ] {
            assert_eq!(first(text.as_bytes()), Err(said.to_owned()), "{text}");
        }
    }

    #[test]
    fn depth_is_bounded() {
        let deep = vec![b'['; MAX_DEPTH + 1];
        assert_eq!(
            first(&deep),
            Err("invalid character '[' exceeded max depth".to_owned())
        );
    }

    proptest::proptest! {
        #[test]
        fn it_takes_what_a_json_library_takes(text in "[\\[\\]{}:,\" 0-9.eE+\\-a-z\\\\]{0,24}") {
            let whole = first(text.as_bytes()).is_ok_and(|left| {
                left.iter().all(|byte| is_space(*byte))
            });
            let taken = serde_json::from_str::<serde_json::Value>(&text);
            // serde_json alone refuses numbers that no f64 can hold, and lone surrogates.
            let out_of_range = taken.as_ref().is_err_and(|error| {
                let said = error.to_string();
                said.contains("out of range") || said.contains("surrogate")
                    || said.contains("unexpected end of hex escape")
            });
            proptest::prop_assert!(out_of_range || taken.is_ok() == whole, "{text}");
        }
    }
}
