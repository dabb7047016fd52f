//! Shows a value as readable text: JSON indented, a Kubernetes object as YAML, other bytes as a hex dump. The values of
//! Kubernetes Secrets are hidden unless the caller asks for them.

mod debug;
mod kubernetes;

use std::{fmt::Write, time::Duration};

use base64::{Engine, prelude::BASE64_STANDARD};
use serde::{Serialize, de::IgnoredAny};
use similar::TextDiff;

use crate::text::{escape, escape_lines, shorten, size};

/// A hex dump shows this many bytes.
const MAX_DUMPED_BYTES: usize = 16 << 10;
/// JSON is indented up to this depth. Deeper nesting could make the text a hundred times larger.
const MAX_INDENT: usize = 24;
/// After this time, a comparison of two texts settles for a longer difference.
const DIFF_TIMEOUT: Duration = Duration::from_millis(200);
const PREVIEW_CHARS: usize = 60;

/// Whether the values of Kubernetes Secrets are shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names say it")]
pub enum Secrets {
    Hidden,
    Shown,
}

impl Secrets {
    /// `Shown` if `is_shown`.
    pub fn shown_if(is_shown: bool) -> Self {
        if is_shown { Self::Shown } else { Self::Hidden }
    }
}

/// What kind of data a value is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Format {
    /// UTF-8, which includes YAML.
    Text,
    /// A JSON object or array.
    Json,
    /// A Kubernetes object in protobuf. Its text is YAML.
    Kubernetes,
    /// A value that a Kubernetes API server has encrypted.
    Encrypted,
    /// Anything else. Its text is a hex dump.
    Binary,
}

/// A value, ready to be shown.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Shown {
    /// What the value is.
    pub format: Format,
    /// The kind of a Kubernetes object.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
    /// Lines without control characters.
    pub text: String,
    /// Whether secret values are left out of `text`.
    pub is_hidden: bool,
    /// The length of the value.
    pub bytes: usize,
}

/// A value in JSON output: its text, and its exact bytes unless it is hidden.
#[derive(Serialize)]
pub struct Json {
    #[serde(flatten)]
    shown: Shown,
    #[serde(skip_serializing_if = "Option::is_none")]
    base64: Option<String>,
}

impl Json {
    /// Like [`Shown::new`].
    pub fn new(key: &[u8], value: &[u8], secrets: Secrets) -> Self {
        let shown = Shown::new(key, value, secrets);
        let base64 = (!shown.is_hidden).then(|| BASE64_STANDARD.encode(value));
        Self { shown, base64 }
    }
}

impl Shown {
    /// Chooses the format by the value. The key only helps to recognize a Secret that cannot be decoded.
    pub fn new(key: &[u8], value: &[u8], secrets: Secrets) -> Self {
        let shown = kubernetes::show(key, value, secrets).unwrap_or_else(|| {
            let (format, text) = match str::from_utf8(value) {
                Ok(text) if is_json(text) => (Format::Json, indent_json(text)),
                Ok(text) if !text.contains('\0') => (Format::Text, text.to_owned()),
                _ => (Format::Binary, hex_dump(value)),
            };
            Self::plain(format, text, value)
        });
        Self {
            text: escape_lines(shown.text.as_bytes()),
            ..shown
        }
    }

    fn plain(format: Format, text: String, value: &[u8]) -> Self {
        Self {
            format,
            kind: None,
            text,
            is_hidden: false,
            bytes: value.len(),
        }
    }
}

/// One short line about a value. It never has a secret, and decodes no object.
pub fn preview(key: &[u8], value: &[u8]) -> String {
    let described = |what: &str| format!("({what}, {})", size(value.len() as u64));
    if let Some(kind) = kubernetes::describe(key, value) {
        return described(&shorten(&escape(kind.as_bytes()), PREVIEW_CHARS));
    }
    match str::from_utf8(value) {
        Ok("") => "(empty)".to_owned(),
        Ok(text) if !text.contains('\0') => {
            let start = shorten(text, PREVIEW_CHARS);
            shorten(&escape(start.as_bytes()), PREVIEW_CHARS)
        }
        _ => described("binary"),
    }
}

/// The difference between two values of a key, as the lines of a unified diff. Each begins with `+`, `-`, a space or
/// `@@`. If the texts are equal, one line in parentheses says why.
pub fn patch(key: &[u8], values: [Option<&[u8]>; 2], secrets: Secrets) -> Vec<String> {
    let [before, after] = values.map(|value| {
        let text = value.map(|value| Shown::new(key, value, secrets).text + "\n");
        text.unwrap_or_default()
    });
    if before == after {
        let reason = if values[0] == values[1] {
            "(the value is the same)"
        } else {
            "(the values differ only in what is not shown)"
        };
        return vec![reason.to_owned()];
    }

    let diff = TextDiff::configure()
        .timeout(DIFF_TIMEOUT)
        .diff_lines(&before, &after);
    let mut lines = Vec::new();
    for (index, hunk) in diff.unified_diff().iter_hunks().enumerate() {
        // The first hunk needs no header: most values have only one.
        if index > 0 {
            lines.push(hunk.header().to_string());
        }
        let changes = hunk.iter_changes();
        lines.extend(
            changes.map(|line| format!("{}{}", line.tag(), line.value().trim_end_matches('\n'))),
        );
    }
    lines
}

fn is_json(text: &str) -> bool {
    text.trim_start().starts_with(['{', '[']) && serde_json::from_str::<IgnoredAny>(text).is_ok()
}

/// Indents valid JSON. Parsing and printing it would sort the fields, and round large numbers.
fn indent_json(json: &str) -> String {
    let mut text = String::new();
    let mut depth = 0;
    let new_line = |text: &mut String, depth: usize| {
        text.push('\n');
        text.extend(std::iter::repeat_n("  ", depth.min(MAX_INDENT)));
    };

    let mut rest = json.trim_start();
    while let Some(c) = rest.chars().next() {
        let length = if c == '"' {
            debug::quoted_length(rest)
        } else {
            c.len_utf8()
        };
        let (token, after) = rest.split_at(length);
        rest = after.trim_start();
        if matches!(c, '}' | ']') {
            depth -= 1;
            if !text.ends_with(['{', '[']) {
                new_line(&mut text, depth);
            }
        }
        text.push_str(token);
        depth += usize::from(matches!(c, '{' | '['));
        match c {
            '{' | '[' | ',' if !rest.starts_with(['}', ']']) => new_line(&mut text, depth),
            ':' => text.push(' '),
            _ => {}
        }
    }
    text
}

fn hex_dump(value: &[u8]) -> String {
    let mut text = String::new();
    for (row, bytes) in value[..value.len().min(MAX_DUMPED_BYTES)]
        .chunks(16)
        .enumerate()
    {
        let hex: Vec<_> = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        let printable = |byte: &u8| match byte {
            b' '..=b'~' => char::from(*byte),
            _ => '.',
        };
        let ascii: String = bytes.iter().map(printable).collect();
        let _ = writeln!(text, "{:08x}  {:47}  {ascii}", row * 16, hex.join(" "));
    }
    if let Some(rest @ 1..) = value.len().checked_sub(MAX_DUMPED_BYTES) {
        let _ = write!(text, "… and {} more", size(rest as u64));
    }
    text.trim_end_matches('\n').to_owned()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn show(value: &[u8]) -> (Format, String) {
        let shown = Shown::new(b"key", value, Secrets::Hidden);
        (shown.format, shown.text)
    }

    #[test]
    fn json_keeps_its_order_and_its_numbers() {
        let json = br#" {"z":[ ],"a":[18446744073709551617, "x,\":{"]}"#;
        let expected =
            "{\n  \"z\": [],\n  \"a\": [\n    18446744073709551617,\n    \"x,\\\":{\"\n  ]\n}";
        assert_eq!(show(json), (Format::Json, expected.to_owned()));
        assert_eq!(show(b"{broken").0, Format::Text);
    }

    #[test]
    fn binary_is_a_hex_dump() {
        let (format, text) = show(b"a\0\xff");
        assert_eq!(format, Format::Binary);
        assert!(
            text.starts_with("00000000  61 00 ff ") && text.ends_with("  a.."),
            "{text}"
        );
    }

    #[test]
    fn what_does_not_show_its_kind_is_hidden() {
        for start in [&b"\0k8s\x01"[..], b"k8s\0\xff", b"\xd9\xd9\xf7"] {
            let value = [start, b"hunter2"].concat();
            let json = Json::new(b"/tenant/secrets/a", &value, Secrets::Hidden);
            assert_eq!((&json.shown.text[..], json.base64), ("(hidden)", None));
            assert!(
                Shown::new(b"key", &value, Secrets::Shown)
                    .text
                    .contains("hunter2")
            );
        }
    }

    #[test]
    fn patch_shows_changed_lines() {
        let patch = |before: &str, after: &str| {
            patch(
                b"key",
                [before, after].map(|text| Some(text.as_bytes())),
                Secrets::Hidden,
            )
        };
        assert_eq!(patch("a\nb", "a\nc"), [" a", "-b", "+c"]);
        assert_eq!(patch("a", "a"), ["(the value is the same)"]);
        assert_eq!(
            patch("{}", "{ }"),
            ["(the values differ only in what is not shown)"]
        );
    }

    proptest! {
        #[test]
        fn no_value_reaches_a_terminal_as_a_control(
            start in prop::sample::select(&["", "k8s\0", "k8s:enc:", "{\"a\":\""][..]),
            rest in prop::collection::vec(any::<u8>(), 0..40),
        ) {
            let value = [start.as_bytes(), &rest].concat();
            let text = show(&value).1.replace(['\n', '\t'], "") + &preview(b"key", &value);
            prop_assert!(!text.contains(char::is_control), "{text:?}");
        }
    }
}
