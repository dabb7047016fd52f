//! Decodes JSON into protobuf bytes, with the rules and error texts of Go's protojson.
//!
//! The input is already one complete JSON value, so its structure needs no checks. The content of strings does.

use base64::{
    Engine,
    alphabet::{Alphabet, STANDARD, URL_SAFE},
    engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig},
};
use prost::encoding::{WireType, encode_key, encode_varint};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};

use crate::Error;

/// Maximum nesting depth of messages: the limit of the services' protobuf library.
const MAX_MESSAGE_DEPTH: usize = 100;
/// Maximum nesting depth of a skipped value, as in protojson.
const MAX_SKIPPED_DEPTH: usize = 10_000;
/// The number of digits of the largest 64-bit integer.
const MAX_DIGITS: i64 = 20;

/// Converts one JSON value into a message's bytes.
///
/// # Errors
/// The value is not a valid message of this type.
pub(crate) fn json_to_protobuf(json: &[u8], message: &MessageDescriptor) -> Result<Vec<u8>, Error> {
    let mut decoder = Decoder { json, offset: 0 };
    let mut out = Vec::with_capacity(json.len());
    decoder
        .decode_message(message, MAX_MESSAGE_DEPTH, &mut out)
        .map_err(Error::InvalidMessage)?;
    Ok(out)
}

struct Decoder<'a> {
    json: &'a [u8],
    offset: usize,
}

/// A JSON token. Only its position distinguishes a field name from a string value.
struct Token<'a> {
    offset: usize,
    raw: &'a [u8],
    kind: TokenKind,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum TokenKind {
    Null,
    Bool(bool),
    Number,
    String(String),
    /// `{` or `[`.
    Open(u8),
    Close,
    EndOfInput,
}

impl Token<'_> {
    fn source_text(&self) -> String {
        String::from_utf8_lossy(self.raw).into_owned()
    }
}

impl<'a> Decoder<'a> {
    /// Converts a JSON object to the fields of a protobuf message. Unknown fields are skipped.
    fn decode_message(
        &mut self,
        message: &MessageDescriptor,
        remaining_depth: usize,
        out: &mut Vec<u8>,
    ) -> Result<(), String> {
        let Some(remaining_depth) = remaining_depth.checked_sub(1) else {
            return Err("exceeded max recursion depth".to_owned());
        };
        let open = self.next_token()?;
        if open.kind != TokenKind::Open(b'{') {
            return Err(self.unexpected_token(&open));
        }

        let mut seen_fields: Vec<u32> = Vec::new();
        let mut seen_oneofs: Vec<String> = Vec::new();
        loop {
            let name_token = self.next_token()?;
            let field_name = match &name_token.kind {
                TokenKind::String(field_name) => field_name,
                TokenKind::Close => return Ok(()),
                _ => return Err(self.unexpected_token(&name_token)),
            };

            let field = message.get_field_by_json_name(field_name);
            let Some(field) = field.or_else(|| message.get_field_by_name(field_name)) else {
                self.skip_value()?;
                continue;
            };
            if seen_fields.contains(&field.number()) {
                return Err(self.error_at(
                    name_token.offset,
                    &format!("duplicate field {}", name_token.source_text()),
                ));
            }
            seen_fields.push(field.number());

            // A `null`, the only token that begins with `n`, leaves the field unset.
            if self.next_is(b'n') {
                self.next_token()?;
                continue;
            }
            if field.is_list() {
                self.decode_list(&field, remaining_depth, out)?;
                continue;
            }
            if let Some(oneof) = field.containing_oneof() {
                let full_name = oneof.full_name().to_owned();
                if seen_oneofs.contains(&full_name) {
                    let name_text = name_token.source_text();
                    let problem =
                        format!("error parsing {name_text}, oneof {full_name} is already set");
                    return Err(self.error_at(name_token.offset, &problem));
                }
                seen_oneofs.push(full_name);
            }
            self.decode_value(&field, remaining_depth, out)?;
        }
    }

    fn decode_list(
        &mut self,
        field: &FieldDescriptor,
        remaining_depth: usize,
        out: &mut Vec<u8>,
    ) -> Result<(), String> {
        let open = self.next_token()?;
        if open.kind != TokenKind::Open(b'[') {
            return Err(self.unexpected_token(&open));
        }
        while !self.next_is(b']') {
            self.decode_value(field, remaining_depth, out)?;
        }
        self.next_token().map(drop)
    }

    /// Converts the next JSON value to one value of a field, and appends it with its protobuf key.
    fn decode_value(
        &mut self,
        field: &FieldDescriptor,
        remaining_depth: usize,
        out: &mut Vec<u8>,
    ) -> Result<(), String> {
        let field_number = field.number();
        if let Kind::Message(message) = field.kind() {
            let mut nested = Vec::new();
            self.decode_message(&message, remaining_depth, &mut nested)?;
            encode_bytes(field_number, &nested, out);
            return Ok(());
        }

        let token = self.next_token()?;
        let write_varint_if_valid = |value: Option<u64>, out: &mut Vec<u8>| {
            let value = value?;
            encode_key(field_number, WireType::Varint, out);
            encode_varint(value, out);
            Some(())
        };

        // `type_name` is for the error message. `written` is `None` if the token is not a value of that type.
        let (type_name, written) = match field.kind() {
            Kind::Bool => match token.kind {
                TokenKind::Bool(value) => {
                    ("bool", write_varint_if_valid(Some(u64::from(value)), out))
                }
                _ => ("bool", None),
            },
            // Protobuf sign-extends a negative int32 to 64 bits.
            Kind::Int32 => {
                let value = parse_integer(&token).and_then(|n| i32::try_from(n).ok());
                (
                    "int32",
                    write_varint_if_valid(value.map(|n| i64::from(n) as u64), out),
                )
            }
            Kind::Int64 => {
                let value = parse_integer(&token).and_then(|n| i64::try_from(n).ok());
                ("int64", write_varint_if_valid(value.map(|n| n as u64), out))
            }
            Kind::Uint32 => {
                let value = parse_integer(&token).and_then(|n| u32::try_from(n).ok());
                ("uint32", write_varint_if_valid(value.map(u64::from), out))
            }
            Kind::Uint64 => {
                let value = parse_integer(&token).and_then(|n| u64::try_from(n).ok());
                ("uint64", write_varint_if_valid(value, out))
            }
            Kind::String => match &token.kind {
                TokenKind::String(text) => {
                    encode_bytes(field_number, text.as_bytes(), out);
                    ("string", Some(()))
                }
                _ => ("string", None),
            },
            Kind::Bytes => match &token.kind {
                TokenKind::String(text) => {
                    let written =
                        decode_base64(text).map(|bytes| encode_bytes(field_number, &bytes, out));
                    ("bytes", written)
                }
                _ => ("bytes", None),
            },
            Kind::Enum(values) => match &token.kind {
                TokenKind::String(name) => {
                    // An unknown enum name is skipped, like an unknown field.
                    let value = values
                        .get_value_by_name(name)
                        .map(|value| i64::from(value.number()) as u64);
                    write_varint_if_valid(value, out);
                    ("enum", Some(()))
                }
                TokenKind::Number => {
                    let value = parse_integer(&token).and_then(|n| i32::try_from(n).ok());
                    (
                        "enum",
                        write_varint_if_valid(value.map(|n| i64::from(n) as u64), out),
                    )
                }
                _ => ("enum", None),
            },
            // etcd's requests use no other types; a test checks that.
            other => {
                let name = field.json_name();
                return Err(format!("field {name}: no support for {other:?}"));
            }
        };

        written.ok_or_else(|| {
            let name = field.json_name();
            let text = token.source_text();
            let problem = format!("invalid value for {type_name} field {name}: {text}");
            self.error_at(token.offset, &problem)
        })
    }

    /// Skips one value.
    fn skip_value(&mut self) -> Result<(), String> {
        let mut depth = 0_usize;
        loop {
            match self.next_token()?.kind {
                TokenKind::Open(_) => {
                    depth += 1;
                    if depth > MAX_SKIPPED_DEPTH {
                        return Err("exceeded max recursion depth".to_owned());
                    }
                }
                TokenKind::Close => depth = depth.saturating_sub(1),
                TokenKind::EndOfInput => return Ok(()),
                _ => {}
            }
            if depth == 0 {
                return Ok(());
            }
        }
    }

    /// The next token. Commas and colons are known to be in place, so they are skipped.
    fn next_token(&mut self) -> Result<Token<'a>, String> {
        self.skip_separators();
        let offset = self.offset;
        let rest = &self.json[offset..];
        // The JSON is known to be valid, so the first letter identifies `null`, `true` and `false` with their lengths.
        let (length, kind) = match rest.first() {
            None => (0, TokenKind::EndOfInput),
            Some(b'n') => (4, TokenKind::Null),
            Some(b't') => (4, TokenKind::Bool(true)),
            Some(b'f') => (5, TokenKind::Bool(false)),
            Some(&open @ (b'{' | b'[')) => (1, TokenKind::Open(open)),
            Some(b'}' | b']') => (1, TokenKind::Close),
            Some(b'"') => {
                let (text, length) = self.read_string(rest)?;
                (length, TokenKind::String(text))
            }
            Some(_) => (number_length(rest), TokenKind::Number),
        };
        let length = length.min(rest.len());
        self.offset += length;
        let raw = &rest[..length];
        Ok(Token { offset, raw, kind })
    }

    /// Whether the next token begins with `byte`.
    fn next_is(&mut self, byte: u8) -> bool {
        self.skip_separators();
        self.json.get(self.offset) == Some(&byte)
    }

    fn skip_separators(&mut self) {
        let rest = &self.json[self.offset..];
        let is_separator = |byte: &u8| matches!(byte, b' ' | b'\t' | b'\r' | b'\n' | b',' | b':');
        self.offset += rest.iter().take_while(|byte| is_separator(byte)).count();
    }

    /// The content of a string, and its length including the quotes.
    fn read_string(&self, raw: &[u8]) -> Result<(String, usize), String> {
        let mut text = Vec::new();
        let mut rest = &raw[1..];
        loop {
            // Copy everything up to the next quote or backslash, then handle that character.
            let unescaped = rest.iter().take_while(|byte| !matches!(byte, b'"' | b'\\'));
            let (unescaped, after) = rest.split_at(unescaped.count());
            text.extend_from_slice(unescaped);
            let escaped = match after {
                [b'"', ..] => {
                    let length = raw.len() - after.len() + 1;
                    let text = String::from_utf8(text)
                        .map_err(|_| self.syntax_error(self.offset, "invalid UTF-8 in string"))?;
                    return Ok((text, length));
                }
                [b'\\', b'u', ..] => {
                    let (character, length) = self.parse_unicode_escape(after)?;
                    text.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
                    rest = &after[length..];
                    continue;
                }
                [b'\\', escaped, ..] => *escaped,
                _ => return Err(eof_error()),
            };

            text.push(match escaped {
                b'b' => 0x08, // backspace
                b'f' => 0x0c, // form feed
                b'n' => b'\n',
                b'r' => b'\r',
                b't' => b'\t',
                other => other,
            });
            rest = &after[2..];
        }
    }

    /// The character of a `\uXXXX` escape or surrogate pair, and the length of the escape.
    fn parse_unicode_escape(&self, escape: &[u8]) -> Result<(char, usize), String> {
        /// The length of one `\uXXXX`.
        const ESCAPE_BYTES: usize = 6;
        let parse_code_unit = |escape: &[u8]| -> Option<u16> {
            let digits = std::str::from_utf8(escape.strip_prefix(b"\\u")?.get(..4)?).ok()?;
            u16::from_str_radix(digits, 16).ok()
        };
        let first = parse_code_unit(escape).ok_or_else(eof_error)?;
        let second = parse_code_unit(&escape[ESCAPE_BYTES..]);
        let units = std::iter::once(first).chain(second);
        match char::decode_utf16(units).next() {
            Some(Ok(character)) => Ok((character, character.len_utf16() * ESCAPE_BYTES)),
            _ => {
                // An unpaired surrogate. Like protojson, quote the next six bytes, even past the end of the string.
                let after = escape[ESCAPE_BYTES..]
                    .get(..ESCAPE_BYTES)
                    .ok_or_else(eof_error)?;
                let after = String::from_utf8_lossy(after);
                let problem = format!("invalid escape code {after:?} in string");
                Err(self.syntax_error(self.offset, &problem))
            }
        }
    }

    fn unexpected_token(&self, token: &Token<'_>) -> String {
        let text = token.source_text();
        self.syntax_error(token.offset, &format!("unexpected token {text}"))
    }

    fn syntax_error(&self, offset: usize, problem: &str) -> String {
        let (line, column) = self.position(offset);
        format!("syntax error (line {line}:{column}): {problem}")
    }

    fn error_at(&self, offset: usize, problem: &str) -> String {
        let (line, column) = self.position(offset);
        format!("(line {line}:{column}): {problem}")
    }

    /// The line and the column of a byte offset. Both start at 1, and columns count characters.
    fn position(&self, offset: usize) -> (usize, usize) {
        let before = &self.json[..offset];
        let line = before.iter().filter(|byte| **byte == b'\n').count();
        let line_start = before
            .iter()
            .rposition(|byte| *byte == b'\n')
            .map_or(0, |newline| newline + 1);
        let column = String::from_utf8_lossy(&before[line_start..])
            .chars()
            .count();
        (line + 1, column + 1)
    }
}

fn eof_error() -> String {
    "unexpected EOF".to_owned()
}

/// Appends a length-delimited protobuf field.
fn encode_bytes(field_number: u32, bytes: &[u8], out: &mut Vec<u8>) {
    encode_key(field_number, WireType::LengthDelimited, out);
    encode_varint(bytes.len() as u64, out);
    out.extend_from_slice(bytes);
}

/// Decodes base64 as protojson does: in the standard or URL alphabet, with or without padding, ignoring trailing bits.
fn decode_base64(text: &str) -> Option<Vec<u8>> {
    let alphabet: &Alphabet = if text.contains(['-', '_']) {
        &URL_SAFE
    } else {
        &STANDARD
    };
    let padding = match text.len() % 4 {
        0 => DecodePaddingMode::RequireCanonical,
        _ => DecodePaddingMode::RequireNone,
    };
    let config = GeneralPurposeConfig::new()
        .with_decode_allow_trailing_bits(true)
        .with_decode_padding_mode(padding);
    // Go's decoder skips line breaks.
    let has_line_breaks = text.contains(['\r', '\n']);
    let text = if has_line_breaks {
        &text.replace(['\r', '\n'], "")
    } else {
        text
    };
    GeneralPurpose::new(alphabet, config).decode(text).ok()
}

/// An integer, written as a number or in a string.
fn parse_integer(token: &Token<'_>) -> Option<i128> {
    match &token.kind {
        TokenKind::Number => parse_integral_number(token.raw),
        TokenKind::String(text) => {
            let raw = text.as_bytes();
            if text.trim() != text || !raw.first().is_some_and(begins_number) {
                return None;
            }
            let (number, after) = raw.split_at(number_length(raw));
            // As in protojson, text after the number is ignored, unless it begins with a letter, a digit or one of
            // `-+._`.
            let is_attached_to_number =
                |byte: &u8| byte.is_ascii_alphanumeric() || b"-+._".contains(byte);
            if !is_number(number) || after.first().is_some_and(is_attached_to_number) {
                return None;
            }
            parse_integral_number(number)
        }
        _ => None,
    }
}

fn begins_number(byte: &u8) -> bool {
    byte.is_ascii_digit() || *byte == b'-'
}

/// The number of leading bytes that can be part of a JSON number.
fn number_length(raw: &[u8]) -> usize {
    let is_number_part = |byte: &&u8| byte.is_ascii_digit() || b"-+.eE".contains(byte);
    raw.iter().take_while(is_number_part).count()
}

/// Whether these bytes are a number by JSON's grammar.
fn is_number(raw: &[u8]) -> bool {
    let count_digits = |raw: &[u8]| raw.iter().take_while(|byte| byte.is_ascii_digit()).count();
    let mut rest = raw.strip_prefix(b"-").unwrap_or(raw);
    rest = match rest.first() {
        Some(b'0') => &rest[1..],
        Some(b'1'..=b'9') => &rest[count_digits(rest)..],
        _ => return false,
    };
    if let Some(fraction) = rest.strip_prefix(b".") {
        match count_digits(fraction) {
            0 => return false,
            length => rest = &fraction[length..],
        }
    }
    if let [b'e' | b'E', exponent @ ..] = rest {
        let exponent = match exponent {
            [b'+' | b'-', digits @ ..] => digits,
            digits => digits,
        };
        match count_digits(exponent) {
            0 => return false,
            length => rest = &exponent[length..],
        }
    }
    rest.is_empty()
}

/// The value of a number if it is an integer, as `1e2` and `10.0` are.
fn parse_integral_number(raw: &[u8]) -> Option<i128> {
    let text = std::str::from_utf8(raw).ok()?;
    let (negative, text) = match text.strip_prefix('-') {
        Some(text) => (true, text),
        None => (false, text),
    };
    let (mantissa, exponent) = match text.split_once(['e', 'E']) {
        Some((mantissa, exponent)) => (mantissa, exponent.parse::<i32>().ok()?),
        None => (text, 0),
    };

    let (integer_part, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    // JSON allows a leading zero only as the whole integer part, as in `0.5`.
    let integer_part = integer_part.strip_prefix('0').unwrap_or(integer_part);
    let fraction = fraction.trim_end_matches('0');
    if integer_part.is_empty() && fraction.is_empty() {
        return Some(0);
    }

    let exponent = i64::from(exponent);
    let digits = if exponent >= 0 {
        // Move the decimal point to the right. The fraction must vanish completely.
        let zeros = exponent - fraction.len() as i64;
        if zeros < 0 || integer_part.len() as i64 + exponent > MAX_DIGITS {
            return None;
        }
        format!("{integer_part}{fraction}{}", "0".repeat(zeros as usize))
    } else {
        // Move the decimal point to the left. Only zeros may be dropped.
        let kept_digits = usize::try_from(integer_part.len() as i64 + exponent).ok()?;
        let dropped = &integer_part[kept_digits..];
        if !fraction.is_empty() || dropped.bytes().any(|digit| digit != b'0') {
            return None;
        }
        integer_part[..kept_digits].to_owned()
    };
    let value: i128 = digits.parse().ok()?;
    Some(if negative { -value } else { value })
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use prost_reflect::DescriptorPool;
    use proto::etcdserverpb::{
        Compare, PutRequest, RangeRequest, TxnRequest, WatchRequest, compare::TargetUnion,
        request_op::Request, watch_request::RequestUnion,
    };

    use super::*;

    fn descriptor(name: &str) -> MessageDescriptor {
        let pool = DescriptorPool::decode(proto::DESCRIPTORS).unwrap();
        let name = format!("etcdserverpb.{name}");
        pool.get_message_by_name(&name).unwrap()
    }

    fn decode_json<M: Message + Default>(name: &str, json: &str) -> Result<M, String> {
        let bytes =
            json_to_protobuf(json.as_bytes(), &descriptor(name)).map_err(|e| e.to_string())?;
        Ok(M::decode(&bytes[..]).unwrap())
    }

    fn decode_range(json: &str) -> Result<RangeRequest, String> {
        decode_json("RangeRequest", json)
    }

    #[test]
    fn fields_accept_proto_and_json_names() {
        // `range_endx` is an unknown field, which is skipped.
        let request = decode_range(
            r#"{"key":"Zm9v","rangeEnd":"_w==", "range_endx":[{"a":null}],"limit":"10"}"#,
        )
        .unwrap();
        assert_eq!(&request.key[..], b"foo");
        assert_eq!(&request.range_end[..], b"\xff");
        assert_eq!(request.limit, 10);
    }

    #[test]
    fn integers_accept_protojson_forms() {
        // (JSON value, expected integer)
        for (json, expected_limit) in [
            ("12", 12),
            ("\"12\"", 12),
            ("-3", -3),
            ("1e2", 100),
            ("10.0", 10),
            ("120e-1", 12),
            ("0.5e1", 5),
            ("-0", 0),
            ("0e99", 0),
            // As in protojson, text after a space is ignored.
            ("\"1 2\"", 1),
            ("9223372036854775807", i64::MAX),
            ("\"-9223372036854775808\"", i64::MIN),
            ("null", 0),
        ] {
            let request = decode_range(&format!("{{\"limit\":{json}}}"));
            assert_eq!(request.unwrap().limit, expected_limit, "{json}");
        }

        // These are not integers, or do not fit into 64 bits. For an object or array, the error quotes its first token.
        for json in [
            "1.5",
            "\"\"",
            "\" 1\"",
            "\"1a\"",
            "9223372036854775808",
            "1e20",
            "1e-1",
            "true",
            "{}",
            "\"0x1\"",
            "\"-\"",
            "\"1.\"",
            "[]",
            "1e400",
            "\"+1\"",
        ] {
            let error = decode_range(&format!("{{\"limit\":{json}}}")).unwrap_err();
            let expected = match json {
                "{}" => "proto: (line 1:10): invalid value for int64 field limit: {".to_owned(),
                "[]" => "proto: (line 1:10): invalid value for int64 field limit: [".to_owned(),
                json => format!("proto: (line 1:10): invalid value for int64 field limit: {json}"),
            };
            assert_eq!(error, expected, "{json}");
        }
    }

    #[test]
    fn base64_accepts_both_alphabets_and_optional_padding() {
        // (content of the JSON string, expected bytes)
        for (json, bytes) in [
            ("", &b""[..]),
            ("+/8=", b"\xfb\xff"),
            ("-_8=", b"\xfb\xff"),
            ("+/8", b"\xfb\xff"),
            ("-_8", b"\xfb\xff"),
            ("Zm9\\nv", b"foo"),
            ("Zm\\u0039v", b"foo"),
        ] {
            let request = decode_range(&format!("{{\"key\":\"{json}\"}}"));
            assert_eq!(&request.unwrap().key[..], bytes, "{json}");
        }
        // These are not valid base64.
        for json in ["!", "Z", "Zm9v=", "Zg=", "+_8=", "Zm9\u{e9}"] {
            let error = decode_range(&format!("{{\"key\":\"{json}\"}}")).unwrap_err();
            let expected =
                format!("proto: (line 1:8): invalid value for bytes field key: \"{json}\"");
            assert_eq!(error, expected);
        }
    }

    #[test]
    fn enums_accept_names_and_numbers() {
        let request = decode_range(r#"{"sort_order":"DESCEND","sort_target":2}"#).unwrap();
        // DESCEND has the number 2. An unknown name leaves the default of 0, but an unknown number is kept.
        assert_eq!((request.sort_order, request.sort_target), (2, 2));
        let request = decode_range(r#"{"sort_order":"SIDEWAYS","sort_target":77}"#).unwrap();
        assert_eq!((request.sort_order, request.sort_target), (0, 77));
        let error = decode_range(r#"{"sort_order":true}"#).unwrap_err();
        let expected = "proto: (line 1:15): invalid value for enum field sortOrder: true";
        assert_eq!(error, expected);
    }

    #[test]
    fn oneof_keeps_zero_value() {
        let json = r#"{"compare":[{"key":"Zm9v","target":"MOD","mod_revision":"0"}],
            "success":[{"requestPut":{"key":"Zm9v","value":"YmFy","lease":"7"}},{}]}"#;
        let txn: TxnRequest = decode_json("TxnRequest", json).unwrap();
        let expected = Compare {
            key: "foo".into(),
            target: 2, // MOD
            target_union: Some(TargetUnion::ModRevision(0)),
            ..Compare::default()
        };
        assert_eq!(txn.compare, [expected]);
        let put = PutRequest {
            key: "foo".into(),
            value: "bar".into(),
            lease: 7,
            ..PutRequest::default()
        };
        assert_eq!(txn.success[0].request, Some(Request::RequestPut(put)));
        assert_eq!(txn.success[1].request, None);
    }

    #[test]
    fn enum_list_skips_unknown_names() {
        let json = r#"{"create_request":{"filters":["NOPUT","NONE",1]}}"#;
        let request: WatchRequest = decode_json("WatchRequest", json).unwrap();
        let Some(RequestUnion::CreateRequest(create)) = request.request_union else {
            panic!("{request:?}");
        };
        // NOPUT is 0, and NONE is not a filter.
        assert_eq!(create.filters, [0, 1]);
    }

    #[test]
    fn invalid_messages_get_go_error_texts() {
        // (request body, expected error after "proto: ")
        for (json, error) in [
            ("[]", "syntax error (line 1:1): unexpected token ["),
            ("null", "syntax error (line 1:1): unexpected token null"),
            ("\"a\"", "syntax error (line 1:1): unexpected token \"a\""),
            (
                "{\"key\":\"\",\"key\":\"\"}",
                "(line 1:11): duplicate field \"key\"",
            ),
            (
                "{\n \"serializable\":1}",
                "(line 2:17): invalid value for bool field serializable: 1",
            ),
            (
                "{\"é\":1,\"limit\":[]}",
                "(line 1:16): invalid value for int64 field limit: [",
            ),
            ("{\"x\":\"\\ud800\"}", "unexpected EOF"),
            (
                "{\"x\":\"\\ud800\",\"limit\":1}",
                "syntax error (line 1:6): invalid escape code \"\\\",\\\"lim\" in string",
            ),
        ] {
            assert_eq!(
                decode_range(json).unwrap_err(),
                format!("proto: {error}"),
                "{json}"
            );
        }

        let two_oneof_fields = r#"{"create_request":{},"cancel_request":{}}"#;
        let error = decode_json::<WatchRequest>("WatchRequest", two_oneof_fields).unwrap_err();
        let expected = "proto: (line 1:22): error parsing \"cancel_request\", oneof \
                        etcdserverpb.WatchRequest.request_union is already set";
        assert_eq!(error, expected);

        let object_for_list = r#"{"compare":{}}"#;
        let error = decode_json::<TxnRequest>("TxnRequest", object_for_list).unwrap_err();
        assert_eq!(error, "proto: syntax error (line 1:12): unexpected token {");
    }

    #[test]
    fn invalid_utf8_is_refused() {
        let json = b"{\"key\":\"\xff\"}";
        let error = json_to_protobuf(json, &descriptor("RangeRequest")).unwrap_err();
        let expected = "proto: syntax error (line 1:8): invalid UTF-8 in string";
        assert_eq!(error.to_string(), expected);
    }

    #[test]
    fn depth_is_bounded() {
        // 200 transactions exceed `MAX_MESSAGE_DEPTH`. 9000 arrays in an unknown field are within `MAX_SKIPPED_DEPTH`.
        let open = "{\"success\":[{\"request_txn\":".repeat(200);
        let close = "}]}".repeat(200);
        let error = decode_json::<TxnRequest>("TxnRequest", &format!("{open}{{}}{close}"));
        assert_eq!(error.unwrap_err(), "proto: exceeded max recursion depth");
        let skipped = format!("{{\"x\":{}{}}}", "[".repeat(9000), "]".repeat(9000));
        assert!(decode_range(&skipped).is_ok());
    }

    #[test]
    fn requests_use_only_supported_field_types() {
        let pool = DescriptorPool::decode(proto::DESCRIPTORS).unwrap();
        for (path, method) in crate::paths::methods(&pool).unwrap() {
            // Visit every message type that this method's request can contain.
            let mut pending = vec![method.input];
            let mut visited = Vec::new();
            while let Some(message) = pending.pop() {
                if visited.contains(&message.full_name().to_owned()) {
                    continue;
                }
                visited.push(message.full_name().to_owned());
                for field in message.fields() {
                    assert!(!field.is_map(), "{path}: {field:?}");
                    match field.kind() {
                        Kind::Message(message) => pending.push(message),
                        Kind::Bool
                        | Kind::Int32
                        | Kind::Int64
                        | Kind::Uint32
                        | Kind::Uint64
                        | Kind::String
                        | Kind::Bytes
                        | Kind::Enum(_) => {}
                        other => panic!("{path}: {field:?} is {other:?}"),
                    }
                }
            }
        }
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_json_never_panics(json in "[\\[\\]{}:,\"a-zA-Z_0-9.\\- \\\\]{0,60}") {
            let mut values = crate::values::JsonSplitter::new(1000);
            values.push(bytes::Bytes::from(json));
            if let Ok(Some(value)) = values.next() {
                let _ = json_to_protobuf(&value, &descriptor("TxnRequest"));
            }
        }
    }
}
