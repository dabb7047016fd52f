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
    Ended,
    /// The value ended before this byte.
    EndedBefore,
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
    InString,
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
    Literal(&'static str, u8),
}

/// Scans one value, in constant time per byte.
#[derive(Debug)]
pub(crate) struct Scanner {
    state: State,
    containers: Vec<Expectation>,
}

impl Scanner {
    pub fn new() -> Self {
        Self {
            state: State::Value,
            containers: Vec::new(),
        }
    }

    /// Whether the value has begun: whether there was anything but white space.
    pub fn has_begun(&self) -> bool {
        self.state != State::Value || !self.containers.is_empty()
    }

    /// Whether the value is complete if the input ends here.
    pub fn may_end(&self) -> bool {
        let is_complete = matches!(
            self.state,
            State::Zero | State::Digits | State::Fraction | State::ExponentDigits | State::Done
        );
        is_complete && self.containers.is_empty()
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
                return if self.state == State::Done && self.containers.is_empty() {
                    Ok(ScanResult::EndedBefore)
                } else {
                    Ok(ScanResult::More)
                };
            }
            State::FirstElement if byte == b']' => return self.scan_after_value(byte),
            State::Value | State::FirstElement => self.begin_value(byte)?,
            State::FirstKey if byte == b'}' => {
                self.expect_next(Expectation::Value);
                return self.scan_after_value(byte);
            }
            State::Key | State::FirstKey if byte == b'"' => State::InString,
            State::Key | State::FirstKey => {
                return Err(invalid_character(
                    byte,
                    "looking for beginning of object key string",
                ));
            }
            State::Done => return self.scan_after_value(byte),
            State::InString => match byte {
                b'"' => State::Done,
                b'\\' => State::Escape,
                0..0x20 => return Err(invalid_character(byte, "in string literal")),
                _ => State::InString,
            },
            State::Escape => match byte {
                b'b' | b'f' | b'n' | b'r' | b't' | b'\\' | b'/' | b'"' => State::InString,
                b'u' => State::Hex(4),
                _ => return Err(invalid_character(byte, "in string escape code")),
            },
            State::Hex(remaining) => match (byte.is_ascii_hexdigit(), remaining) {
                (false, _) => {
                    return Err(invalid_character(
                        byte,
                        "in \\u hexadecimal character escape",
                    ));
                }
                (true, 1) => State::InString,
                (true, remaining) => State::Hex(remaining - 1),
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
            State::Literal(word, seen) => {
                let expected = word.as_bytes()[usize::from(seen)];
                if byte != expected {
                    let expected = char::from(expected);
                    let context = format!("in literal {word} (expecting '{expected}')");
                    return Err(invalid_character(byte, &context));
                }
                if usize::from(seen) + 1 == word.len() {
                    State::Done
                } else {
                    State::Literal(word, seen + 1)
                }
            }
        };
        self.state = next;
        Ok(ScanResult::More)
    }

    fn begin_value(&mut self, byte: u8) -> Result<State, String> {
        Ok(match byte {
            b'{' => self.enter_container(byte, Expectation::Key, State::FirstKey)?,
            b'[' => self.enter_container(byte, Expectation::Element, State::FirstElement)?,
            b'"' => State::InString,
            b'-' => State::Minus,
            b'0' => State::Zero,
            b'1'..=b'9' => State::Digits,
            b't' => State::Literal("true", 1),
            b'f' => State::Literal("false", 1),
            b'n' => State::Literal("null", 1),
            _ => return Err(invalid_character(byte, "looking for beginning of value")),
        })
    }

    fn enter_container(
        &mut self,
        byte: u8,
        expectation: Expectation,
        next: State,
    ) -> Result<State, String> {
        if self.containers.len() == MAX_DEPTH {
            return Err(invalid_character(byte, "exceeded max depth"));
        }
        self.containers.push(expectation);
        Ok(next)
    }

    /// Sets what the innermost container expects next.
    fn expect_next(&mut self, expectation: Expectation) {
        if let Some(last) = self.containers.last_mut() {
            *last = expectation;
        }
    }

    /// Scans a byte after a value.
    fn scan_after_value(&mut self, byte: u8) -> Result<ScanResult, String> {
        self.state = State::Done;
        if is_space(byte) && !self.containers.is_empty() {
            return Ok(ScanResult::More);
        }
        match (self.containers.last(), byte) {
            (None, _) => return Ok(ScanResult::EndedBefore),
            (Some(Expectation::Key), b':') => {
                self.expect_next(Expectation::Value);
                self.state = State::Value;
            }
            (Some(Expectation::Key), _) => return Err(invalid_character(byte, "after object key")),
            (Some(Expectation::Value), b',') => {
                self.expect_next(Expectation::Key);
                self.state = State::Key;
            }
            (Some(Expectation::Element), b',') => self.state = State::Value,
            (Some(Expectation::Value), b'}') | (Some(Expectation::Element), b']') => {
                self.containers.pop();
                if self.containers.is_empty() {
                    return Ok(ScanResult::Ended);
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

fn invalid_character(byte: u8, context: &str) -> String {
    format!("invalid character '{}' {context}", quote_byte(byte))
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
    fn after_first_value(text: &[u8]) -> Result<&[u8], String> {
        let mut scanner = Scanner::new();
        for (index, &byte) in text.iter().enumerate() {
            match scanner.feed(byte)? {
                ScanResult::More => {}
                ScanResult::Ended => return Ok(&text[index + 1..]),
                ScanResult::EndedBefore => return Ok(&text[index..]),
            }
        }
        if scanner.may_end() {
            Ok(b"")
        } else {
            Err("unexpected EOF".to_owned())
        }
    }

    #[test]
    fn scanner_finds_end_of_first_value() {
        for (text, remaining) in [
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
            assert_eq!(
                after_first_value(text.as_bytes()),
                Ok(remaining.as_bytes()),
                "{text}"
            );
        }
    }

    #[test]
    fn syntax_errors_have_go_texts() {
        for (text, message) in [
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
            assert_eq!(
                after_first_value(text.as_bytes()),
                Err(message.to_owned()),
                "{text}"
            );
        }
    }

    #[test]
    fn depth_is_bounded() {
        let deep = vec![b'['; MAX_DEPTH + 1];
        assert_eq!(
            after_first_value(&deep),
            Err("invalid character '[' exceeded max depth".to_owned())
        );
    }

    proptest::proptest! {
        #[test]
        fn scanner_agrees_with_serde_json(text in "[\\[\\]{}:,\" 0-9.eE+\\-a-z\\\\]{0,24}") {
            let is_accepted = after_first_value(text.as_bytes()).is_ok_and(|remaining| {
                remaining.iter().all(|byte| is_space(*byte))
            });
            let parsed = serde_json::from_str::<serde_json::Value>(&text);
            // serde_json alone refuses numbers that no f64 can hold, and lone surrogates.
            let out_of_range = parsed.as_ref().is_err_and(|error| {
                let message = error.to_string();
                message.contains("out of range") || message.contains("surrogate")
                    || message.contains("unexpected end of hex escape")
            });
            proptest::prop_assert!(out_of_range || parsed.is_ok() == is_accepted, "{text}");
        }
    }
}
