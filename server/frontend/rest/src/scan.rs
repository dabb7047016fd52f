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
    EndedWithThisByte,
    /// The value ended before this byte.
    EndedBeforeThisByte,
}

/// What is being read in an open container: an object's key, an object's value, or an array's element.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ContainerItem {
    Key,
    Value,
    Element,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    BeforeValue,
    /// After `[`.
    FirstElement,
    Key,
    /// After `{`.
    FirstKey,
    /// After a complete value or key.
    AfterValue,
    InString,
    Escape,
    /// In `\u`, with this many digits to come.
    Hex(u8),
    /// After a number's `-`.
    Minus,
    /// After a number's leading zero.
    Zero,
    /// In the integer part of a number.
    Digits,
    /// After the decimal point.
    Point,
    Fraction,
    /// After `e` or `E`.
    Exponent,
    ExponentSign,
    ExponentDigits,
    /// In `true`, `false` or `null`, with this many of its letters matched.
    Literal(&'static str, u8),
}

/// Scans one value, in constant time per byte.
#[derive(Debug)]
pub(crate) struct Scanner {
    state: State,
    /// For each open object or array, outermost first, the kind of item that is being read.
    containers: Vec<ContainerItem>,
}

impl Scanner {
    pub fn new() -> Self {
        Self {
            state: State::BeforeValue,
            containers: Vec::new(),
        }
    }

    /// Whether the value has begun: whether there was anything but white space.
    pub fn has_begun(&self) -> bool {
        self.state != State::BeforeValue || !self.containers.is_empty()
    }

    /// Whether the value is complete if the input ends here.
    pub fn may_end(&self) -> bool {
        let is_complete = matches!(
            self.state,
            State::Zero
                | State::Digits
                | State::Fraction
                | State::ExponentDigits
                | State::AfterValue
        );
        is_complete && self.containers.is_empty()
    }

    /// Scans a byte.
    ///
    /// # Errors
    /// Go's error text, if the byte is not allowed here.
    pub fn feed(&mut self, byte: u8) -> Result<ScanResult, String> {
        let next_state = match self.state {
            // White space between tokens is skipped, but it ends a complete top-level value.
            State::BeforeValue
            | State::FirstElement
            | State::Key
            | State::FirstKey
            | State::AfterValue
                if is_space(byte) =>
            {
                return if self.state == State::AfterValue && self.containers.is_empty() {
                    Ok(ScanResult::EndedBeforeThisByte)
                } else {
                    Ok(ScanResult::More)
                };
            }
            State::FirstElement if byte == b']' => return self.scan_after_value(byte),
            State::BeforeValue | State::FirstElement => self.begin_value(byte)?,
            State::FirstKey if byte == b'}' => {
                // An empty object closes as if a value had just been read.
                self.set_current_item(ContainerItem::Value);
                return self.scan_after_value(byte);
            }
            State::Key | State::FirstKey if byte == b'"' => State::InString,
            State::Key | State::FirstKey => {
                return Err(invalid_character(
                    byte,
                    "looking for beginning of object key string",
                ));
            }
            State::AfterValue => return self.scan_after_value(byte),
            State::InString => match byte {
                b'"' => State::AfterValue,
                b'\\' => State::Escape,
                0..0x20 => return Err(invalid_character(byte, "in string literal")),
                _ => State::InString,
            },
            State::Escape => match byte {
                b'b' | b'f' | b'n' | b'r' | b't' | b'\\' | b'/' | b'"' => State::InString,
                b'u' => State::Hex(4),
                _ => return Err(invalid_character(byte, "in string escape code")),
            },
            State::Hex(_) if !byte.is_ascii_hexdigit() => {
                return Err(invalid_character(
                    byte,
                    "in \\u hexadecimal character escape",
                ));
            }
            State::Hex(1) => State::InString,
            State::Hex(remaining) => State::Hex(remaining - 1),
            // The states of a number. A byte that cannot continue a complete number belongs to what follows it.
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
            State::Literal(word, matched_letters) => {
                let expected = word.as_bytes()[usize::from(matched_letters)];
                if byte != expected {
                    let expected = char::from(expected);
                    let context = format!("in literal {word} (expecting '{expected}')");
                    return Err(invalid_character(byte, &context));
                }
                if usize::from(matched_letters) + 1 == word.len() {
                    State::AfterValue
                } else {
                    State::Literal(word, matched_letters + 1)
                }
            }
        };
        self.state = next_state;
        Ok(ScanResult::More)
    }

    /// The state after the first byte of a value.
    fn begin_value(&mut self, byte: u8) -> Result<State, String> {
        Ok(match byte {
            b'{' => self.enter_container(byte, ContainerItem::Key, State::FirstKey)?,
            b'[' => self.enter_container(byte, ContainerItem::Element, State::FirstElement)?,
            b'"' => State::InString,
            b'-' => State::Minus,
            b'0' => State::Zero,
            b'1'..=b'9' => State::Digits,
            // The first letter of the literal is matched.
            b't' => State::Literal("true", 1),
            b'f' => State::Literal("false", 1),
            b'n' => State::Literal("null", 1),
            _ => return Err(invalid_character(byte, "looking for beginning of value")),
        })
    }

    fn enter_container(
        &mut self,
        byte: u8,
        item: ContainerItem,
        next: State,
    ) -> Result<State, String> {
        if self.containers.len() == MAX_DEPTH {
            return Err(invalid_character(byte, "exceeded max depth"));
        }
        self.containers.push(item);
        Ok(next)
    }

    /// Sets the kind of item that the innermost container reads.
    fn set_current_item(&mut self, item: ContainerItem) {
        if let Some(last) = self.containers.last_mut() {
            *last = item;
        }
    }

    /// Scans the byte after a value or key, which must separate or close the items of the innermost container.
    fn scan_after_value(&mut self, byte: u8) -> Result<ScanResult, String> {
        self.state = State::AfterValue;
        if is_space(byte) && !self.containers.is_empty() {
            return Ok(ScanResult::More);
        }
        match (self.containers.last(), byte) {
            (None, _) => return Ok(ScanResult::EndedBeforeThisByte),
            (Some(ContainerItem::Key), b':') => {
                self.set_current_item(ContainerItem::Value);
                self.state = State::BeforeValue;
            }
            (Some(ContainerItem::Key), _) => {
                return Err(invalid_character(byte, "after object key"));
            }
            (Some(ContainerItem::Value), b',') => {
                self.set_current_item(ContainerItem::Key);
                self.state = State::Key;
            }
            (Some(ContainerItem::Element), b',') => self.state = State::BeforeValue,
            (Some(ContainerItem::Value), b'}') | (Some(ContainerItem::Element), b']') => {
                self.containers.pop();
                if self.containers.is_empty() {
                    return Ok(ScanResult::EndedWithThisByte);
                }
            }
            (Some(ContainerItem::Value), _) => {
                return Err(invalid_character(byte, "after object key:value pair"));
            }
            (Some(ContainerItem::Element), _) => {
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

/// Escapes a byte as Go's strconv.Quote escapes the character with that code point.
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
                ScanResult::EndedWithThisByte => return Ok(&text[index + 1..]),
                ScanResult::EndedBeforeThisByte => return Ok(&text[index..]),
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
        // (input, the input that remains after its first value)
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
        // (input, expected error)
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
            // Like Go, the error shows the first byte of the character as a code point.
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
            // Unlike Go's scanner, serde_json refuses numbers that no f64 can hold, and lone surrogates.
            let is_serde_restriction = parsed.as_ref().is_err_and(|error| {
                let message = error.to_string();
                message.contains("out of range") || message.contains("surrogate")
                    || message.contains("unexpected end of hex escape")
            });
            proptest::prop_assert!(is_serde_restriction || parsed.is_ok() == is_accepted, "{text}");
        }
    }
}
