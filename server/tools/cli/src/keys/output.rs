//! Prints responses in etcdctl's formats. Scripts parse them, so they are the same byte for byte.

use std::{
    fmt::Write as _,
    io::{self, BufWriter, IsTerminal, Write},
};

use base64::{Engine, prelude::BASE64_STANDARD};
use process::command::{BAD_FEATURE, CommandError, IO_FAILED, PIPE_CLOSED};
use prost::Message;
use proto::{
    etcdserverpb::{
        DeleteRangeResponse, PutResponse, RangeResponse, ResponseHeader, WatchResponse,
    },
    mvccpb::{Event, KeyValue, event::EventType},
};

/// A value of `--write-out`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    Simple,
    Fields,
    Json,
    Protobuf,
}

/// Writes to standard output.
pub(crate) struct Printer {
    pub format: Format,
    hex: bool,
    /// Whether control characters must be escaped: a terminal would obey those that other clients put into keys and
    /// values.
    is_terminal: bool,
}

impl Printer {
    /// # Errors
    /// The format is unknown.
    pub fn new(write_out: &str, hex: bool) -> Result<Self, CommandError> {
        let format = match write_out {
            "simple" => Format::Simple,
            "fields" => Format::Fields,
            "json" => Format::Json,
            "protobuf" => Format::Protobuf,
            other => {
                let problem = format!(
                    "unsupported output format {other:?}: give simple, fields, json or protobuf"
                );
                return Err(CommandError::new(BAD_FEATURE, problem));
            }
        };
        Ok(Self {
            format,
            hex,
            is_terminal: io::stdout().is_terminal(),
        })
    }

    pub fn print_range(
        &self,
        response: &RangeResponse,
        values_only: bool,
    ) -> Result<(), CommandError> {
        print(|out| match self.format {
            Format::Simple if values_only => response
                .kvs
                .iter()
                .try_for_each(|kv| self.write_line(out, &kv.value)),
            Format::Simple => response
                .kvs
                .iter()
                .try_for_each(|kv| self.write_key_and_value(out, kv)),
            Format::Fields => {
                self.write_header_fields(out, response.header.as_ref())?;
                response
                    .kvs
                    .iter()
                    .try_for_each(|kv| self.write_kv_fields(out, "", kv))?;
                writeln!(
                    out,
                    "\"More\" : {}\n\"Count\" : {}",
                    response.more, response.count
                )
            }
            Format::Json => {
                let object = json_object([
                    ("header", response.header.as_ref().map(header_json)),
                    ("kvs", json_list(&response.kvs, kv_json)),
                    ("more", json_unless_default(response.more)),
                    ("count", json_unless_default(response.count)),
                ]);
                writeln!(out, "{object}")
            }
            Format::Protobuf => out.write_all(&response.encode_to_vec()),
        })
    }

    pub fn print_put(&self, response: &PutResponse) -> Result<(), CommandError> {
        let mut previous_kvs = response.prev_kv.iter();
        print(|out| match self.format {
            Format::Simple => {
                writeln!(out, "OK")?;
                previous_kvs.try_for_each(|kv| self.write_key_and_value(out, kv))
            }
            Format::Fields => {
                self.write_header_fields(out, response.header.as_ref())?;
                previous_kvs.try_for_each(|kv| self.write_kv_fields(out, "Prev", kv))
            }
            Format::Json => {
                let object = json_object([
                    ("header", response.header.as_ref().map(header_json)),
                    ("prev_kv", response.prev_kv.as_ref().map(kv_json)),
                ]);
                writeln!(out, "{object}")
            }
            Format::Protobuf => out.write_all(&response.encode_to_vec()),
        })
    }

    pub fn print_delete(&self, response: &DeleteRangeResponse) -> Result<(), CommandError> {
        let mut previous_kvs = response.prev_kvs.iter();
        print(|out| match self.format {
            Format::Simple => {
                writeln!(out, "{}", response.deleted)?;
                previous_kvs.try_for_each(|kv| self.write_key_and_value(out, kv))
            }
            Format::Fields => {
                self.write_header_fields(out, response.header.as_ref())?;
                writeln!(out, "\"Deleted\" : {}", response.deleted)?;
                previous_kvs.try_for_each(|kv| self.write_kv_fields(out, "Prev", kv))
            }
            Format::Json => {
                let object = json_object([
                    ("header", response.header.as_ref().map(header_json)),
                    ("deleted", json_unless_default(response.deleted)),
                    ("prev_kvs", json_list(&response.prev_kvs, kv_json)),
                ]);
                writeln!(out, "{object}")
            }
            Format::Protobuf => out.write_all(&response.encode_to_vec()),
        })
    }

    pub fn print_watch(&self, response: &WatchResponse) -> Result<(), CommandError> {
        let header = response.header.unwrap_or_default();
        print(|out| {
            // A response without events is a progress notification. The line for it is printed in every format.
            if response.events.is_empty() && !response.canceled {
                writeln!(out, "progress notify: {}", header.revision)?;
            }

            match self.format {
                Format::Simple => response.events.iter().try_for_each(|event| {
                    writeln!(out, "{}", event_type(event))?;
                    let mut kvs = event.prev_kv.iter().chain(&event.kv);
                    kvs.try_for_each(|kv| self.write_key_and_value(out, kv))
                }),
                Format::Fields => {
                    self.write_header_fields(out, Some(&header))?;
                    response
                        .events
                        .iter()
                        .try_for_each(|event| self.write_event_fields(out, event))
                }
                Format::Json => {
                    let events = json_list(&response.events, event_json);
                    let object = json_object([
                        ("Header", Some(header_json(&header))),
                        ("Events", events.or(Some("null".to_owned()))),
                        (
                            "CompactRevision",
                            Some(response.compact_revision.to_string()),
                        ),
                        ("Canceled", Some(response.canceled.to_string())),
                        ("Created", Some(response.created.to_string())),
                        (
                            "CancelReason",
                            serde_json::to_string(&response.cancel_reason).ok(),
                        ),
                    ]);
                    writeln!(out, "{object}")
                }
                Format::Protobuf => {
                    // Print only the fields that etcdctl prints.
                    let printed = WatchResponse {
                        header: Some(header),
                        events: response.events.clone(),
                        compact_revision: response.compact_revision,
                        canceled: response.canceled,
                        ..WatchResponse::default()
                    };
                    out.write_all(&printed.encode_to_vec())
                }
            }
        })
    }

    fn write_key_and_value(&self, out: &mut dyn Write, kv: &KeyValue) -> io::Result<()> {
        self.write_line(out, &kv.key)?;
        self.write_line(out, &kv.value)
    }

    /// Writes a key or a value, followed by a newline. With `--hex` it is written in hexadecimal. Otherwise control
    /// characters are escaped if the output is a terminal.
    fn write_line(&self, out: &mut dyn Write, bytes: &[u8]) -> io::Result<()> {
        if self.hex {
            bytes
                .iter()
                .try_for_each(|byte| write!(out, "\\x{byte:02x}"))?;
        } else if self.is_terminal {
            let is_plain = |c: char| !c.is_control() || c == '\n' || c == '\t';
            out.write_all(escape(bytes, is_plain).as_bytes())?;
        } else {
            out.write_all(bytes)?;
        }
        writeln!(out)
    }

    pub fn write_header_fields(
        &self,
        out: &mut dyn Write,
        header: Option<&ResponseHeader>,
    ) -> io::Result<()> {
        let header = header.copied().unwrap_or_default();
        for (name, id) in [
            ("ClusterID", header.cluster_id),
            ("MemberID", header.member_id),
        ] {
            if self.hex {
                writeln!(out, "\"{name}\" : {id:x}")?;
            } else {
                writeln!(out, "\"{name}\" : {id}")?;
            }
        }
        if header.revision > 0 {
            writeln!(out, "\"Revision\" : {}", header.revision)?;
        }
        writeln!(out, "\"RaftTerm\" : {}", header.raft_term)
    }

    fn write_event_fields(&self, out: &mut dyn Write, event: &Event) -> io::Result<()> {
        writeln!(out, "\"Type\" : {}", event_type(event))?;
        if let Some(previous) = &event.prev_kv {
            self.write_kv_fields(out, "Prev", previous)?;
        }
        event
            .kv
            .iter()
            .try_for_each(|kv| self.write_kv_fields(out, "", kv))
    }

    /// Writes a key-value pair for `--write-out=fields`. `prefix` is "Prev" for a previous value, and otherwise empty.
    fn write_kv_fields(&self, out: &mut dyn Write, prefix: &str, kv: &KeyValue) -> io::Result<()> {
        let lease = if self.hex {
            format!("{:016x}", kv.lease)
        } else {
            kv.lease.to_string()
        };
        for (name, value) in [
            ("Key", quote(&kv.key)),
            ("CreateRevision", kv.create_revision.to_string()),
            ("ModRevision", kv.mod_revision.to_string()),
            ("Version", kv.version.to_string()),
            ("Value", quote(&kv.value)),
            ("Lease", lease),
        ] {
            writeln!(out, "\"{prefix}{name}\" : {value}")?;
        }
        Ok(())
    }
}

/// Writes to standard output. A command whose output is lost, as on a full disk, must not report success.
pub(crate) fn print(
    write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> Result<(), CommandError> {
    let mut out = BufWriter::new(io::stdout().lock());
    write(&mut out).and_then(|()| out.flush()).map_err(|error| {
        let code = match error.kind() {
            io::ErrorKind::BrokenPipe => PIPE_CLOSED,
            _ => IO_FAILED,
        };
        CommandError::new(code, format!("could not print the response: {error}"))
    })
}

pub(super) fn event_type(event: &Event) -> &'static str {
    match event.r#type() {
        EventType::Put => "PUT",
        EventType::Delete => "DELETE",
    }
}

/// Quotes and escapes bytes as Go's `%q` does.
pub(crate) fn quote(bytes: &[u8]) -> String {
    format!("\"{}\"", escape(bytes, is_plain_in_quotes))
}

/// Whether Go's `%q` leaves a character as it is.
fn is_plain_in_quotes(c: char) -> bool {
    if c.is_ascii() {
        return !c.is_ascii_control() && c != '"' && c != '\\';
    }
    // Rust and Go consider the same characters printable, but Rust escapes a combining accent at the start of a text.
    // So test "a" followed by the character (up to 4 bytes): the result has 2 characters if nothing is escaped.
    let mut buffer = [b'a'; 5];
    let length = 1 + c.encode_utf8(&mut buffer[1..]).len();
    str::from_utf8(&buffer[..length]).is_ok_and(|text| text.escape_debug().count() == 2)
}

/// Replaces invalid UTF-8, and each character that is not plain, by Go's escape sequence.
fn escape(bytes: &[u8], is_plain: impl Fn(char) -> bool) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            // Writing to a string cannot fail.
            let _ = match c {
                c if is_plain(c) => text.write_char(c),
                '"' | '\\' => write!(text, "\\{c}"),
                // The bytes 7 to 13 have a letter: \a, \b, \t, \n, \v, \f and \r.
                '\x07'..='\r' => write!(text, "\\{}", char::from(b"abtnvfr"[c as usize - 7])),
                '\0'..='\x7f' => write!(text, "\\x{:02x}", c as u32),
                '\u{80}'..='\u{ffff}' => write!(text, "\\u{:04x}", c as u32),
                _ => write!(text, "\\U{:08x}", c as u32),
            };
        }
        for byte in chunk.invalid() {
            let _ = write!(text, "\\x{byte:02x}");
        }
    }
    text
}

/// A JSON object from names and encoded values, in their order. `None` omits the field, like Go's `omitempty`.
fn json_object<const N: usize>(fields: [(&str, Option<String>); N]) -> String {
    let fields: Vec<String> = fields
        .into_iter()
        .filter_map(|(name, value)| Some(format!("\"{name}\":{}", value?)))
        .collect();
    format!("{{{}}}", fields.join(","))
}

fn json_list<T>(items: &[T], to_json: fn(&T) -> String) -> Option<String> {
    let items: Vec<String> = items.iter().map(to_json).collect();
    (!items.is_empty()).then(|| format!("[{}]", items.join(",")))
}

fn json_bytes(bytes: &[u8]) -> Option<String> {
    (!bytes.is_empty()).then(|| format!("\"{}\"", BASE64_STANDARD.encode(bytes)))
}

/// The JSON text of a number or boolean, or `None` for zero and false, which etcdctl omits.
fn json_unless_default<T: Default + PartialEq + ToString>(value: T) -> Option<String> {
    (value != T::default()).then(|| value.to_string())
}

fn header_json(header: &ResponseHeader) -> String {
    json_object([
        ("cluster_id", json_unless_default(header.cluster_id)),
        ("member_id", json_unless_default(header.member_id)),
        ("revision", json_unless_default(header.revision)),
        ("raft_term", json_unless_default(header.raft_term)),
    ])
}

fn kv_json(kv: &KeyValue) -> String {
    json_object([
        ("key", json_bytes(&kv.key)),
        ("create_revision", json_unless_default(kv.create_revision)),
        ("mod_revision", json_unless_default(kv.mod_revision)),
        ("version", json_unless_default(kv.version)),
        ("value", json_bytes(&kv.value)),
        ("lease", json_unless_default(kv.lease)),
    ])
}

fn event_json(event: &Event) -> String {
    json_object([
        ("type", json_unless_default(event.r#type)),
        ("kv", event.kv.as_ref().map(kv_json)),
        ("prev_kv", event.prev_kv.as_ref().map(kv_json)),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quote_escapes_as_go_does() {
        for (text, expected) in [
            ("/a b-c'~", "\"/a b-c'~\""),
            ("\"\\\n\0\x7f", r#""\"\\\n\x00\x7f""#),
            // A letter, a combining accent and an emoji are printable.
            ("é\u{301}\u{1f600}", "\"é\u{301}\u{1f600}\""),
            // A zero-width space is not printable.
            ("\u{200b}", r#""\u200b""#),
        ] {
            assert_eq!(quote(text.as_bytes()), expected);
        }
    }

    #[test]
    fn terminal_output_has_no_control_characters() {
        let printer = Printer {
            format: Format::Simple,
            hex: false,
            is_terminal: true,
        };
        let mut out = Vec::new();
        // The input: "é" in quotes, a tab, the sequence that clears the screen, a carriage return, the control
        // character U+009B, an invalid byte and a newline. Only the quotes, the letter, the tab and the newline stay as
        // they are.
        let written = printer.write_line(&mut out, b"\"\xc3\xa9\"\t\x1b[2J\r\xc2\x9b\xff\n");
        assert!(written.is_ok());
        assert_eq!(out, "\"é\"\t\\x1b[2J\\r\\u009b\\xff\n\n".as_bytes());
    }
}
