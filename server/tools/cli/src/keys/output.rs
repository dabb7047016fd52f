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
pub(super) enum Format {
    Simple,
    Fields,
    Json,
    Protobuf,
}

/// Writes to standard output.
pub(super) struct Printer {
    pub format: Format,
    hex: bool,
    /// A terminal obeys control characters, and other clients choose the keys and values.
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

    pub fn print_range(&self, r: &RangeResponse, values_only: bool) -> Result<(), CommandError> {
        print(|out| match self.format {
            Format::Simple if values_only => {
                r.kvs.iter().try_for_each(|kv| self.line(out, &kv.value))
            }
            Format::Simple => r.kvs.iter().try_for_each(|kv| self.lines(out, kv)),
            Format::Fields => {
                self.header_fields(out, r.header.as_ref())?;
                r.kvs.iter().try_for_each(|kv| self.fields(out, "", kv))?;
                writeln!(out, "\"More\" : {}\n\"Count\" : {}", r.more, r.count)
            }
            Format::Json => {
                let object = json_object([
                    ("header", r.header.as_ref().map(header_json)),
                    ("kvs", json_list(&r.kvs, kv_json)),
                    ("more", unless_default(r.more)),
                    ("count", unless_default(r.count)),
                ]);
                writeln!(out, "{object}")
            }
            Format::Protobuf => out.write_all(&r.encode_to_vec()),
        })
    }

    pub fn print_put(&self, r: &PutResponse) -> Result<(), CommandError> {
        let mut previous = r.prev_kv.iter();
        print(|out| match self.format {
            Format::Simple => {
                writeln!(out, "OK")?;
                previous.try_for_each(|kv| self.lines(out, kv))
            }
            Format::Fields => {
                self.header_fields(out, r.header.as_ref())?;
                previous.try_for_each(|kv| self.fields(out, "Prev", kv))
            }
            Format::Json => {
                let object = json_object([
                    ("header", r.header.as_ref().map(header_json)),
                    ("prev_kv", r.prev_kv.as_ref().map(kv_json)),
                ]);
                writeln!(out, "{object}")
            }
            Format::Protobuf => out.write_all(&r.encode_to_vec()),
        })
    }

    pub fn print_delete(&self, r: &DeleteRangeResponse) -> Result<(), CommandError> {
        let mut previous = r.prev_kvs.iter();
        print(|out| match self.format {
            Format::Simple => {
                writeln!(out, "{}", r.deleted)?;
                previous.try_for_each(|kv| self.lines(out, kv))
            }
            Format::Fields => {
                self.header_fields(out, r.header.as_ref())?;
                writeln!(out, "\"Deleted\" : {}", r.deleted)?;
                previous.try_for_each(|kv| self.fields(out, "Prev", kv))
            }
            Format::Json => {
                let object = json_object([
                    ("header", r.header.as_ref().map(header_json)),
                    ("deleted", unless_default(r.deleted)),
                    ("prev_kvs", json_list(&r.prev_kvs, kv_json)),
                ]);
                writeln!(out, "{object}")
            }
            Format::Protobuf => out.write_all(&r.encode_to_vec()),
        })
    }

    pub fn print_watch(&self, r: &WatchResponse) -> Result<(), CommandError> {
        let header = r.header.unwrap_or_default();
        print(|out| {
            if r.events.is_empty() && !r.canceled {
                writeln!(out, "progress notify: {}", header.revision)?;
            }

            match self.format {
                Format::Simple => r.events.iter().try_for_each(|event| {
                    writeln!(out, "{}", event_type(event))?;
                    let mut kvs = event.prev_kv.iter().chain(&event.kv);
                    kvs.try_for_each(|kv| self.lines(out, kv))
                }),
                Format::Fields => {
                    self.header_fields(out, Some(&header))?;
                    r.events
                        .iter()
                        .try_for_each(|event| self.event_fields(out, event))
                }
                Format::Json => {
                    let events = json_list(&r.events, event_json);
                    let object = json_object([
                        ("Header", Some(header_json(&header))),
                        ("Events", events.or(Some("null".to_owned()))),
                        ("CompactRevision", Some(r.compact_revision.to_string())),
                        ("Canceled", Some(r.canceled.to_string())),
                        ("Created", Some(r.created.to_string())),
                        ("CancelReason", serde_json::to_string(&r.cancel_reason).ok()),
                    ]);
                    writeln!(out, "{object}")
                }
                Format::Protobuf => {
                    let shown = WatchResponse {
                        header: Some(header),
                        events: r.events.clone(),
                        compact_revision: r.compact_revision,
                        canceled: r.canceled,
                        ..WatchResponse::default()
                    };
                    out.write_all(&shown.encode_to_vec())
                }
            }
        })
    }

    fn lines(&self, out: &mut dyn Write, kv: &KeyValue) -> io::Result<()> {
        self.line(out, &kv.key)?;
        self.line(out, &kv.value)
    }

    fn line(&self, out: &mut dyn Write, bytes: &[u8]) -> io::Result<()> {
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

    fn header_fields(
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

    fn event_fields(&self, out: &mut dyn Write, event: &Event) -> io::Result<()> {
        writeln!(out, "\"Type\" : {}", event_type(event))?;
        if let Some(previous) = &event.prev_kv {
            self.fields(out, "Prev", previous)?;
        }
        event.kv.iter().try_for_each(|kv| self.fields(out, "", kv))
    }

    fn fields(&self, out: &mut dyn Write, prefix: &str, kv: &KeyValue) -> io::Result<()> {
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
fn print(write: impl FnOnce(&mut dyn Write) -> io::Result<()>) -> Result<(), CommandError> {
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

/// Bytes in double quotes, as Go's `%q` has them.
pub(super) fn quote(bytes: &[u8]) -> String {
    // Rust and Go call the same characters printable. Rust also escapes a single quote, and an accent that begins a text.
    let is_plain = |c: char| c == '\'' || format!("a{c}").escape_debug().count() == 2;
    format!("\"{}\"", escape(bytes, is_plain))
}

/// Replaces invalid UTF-8, and each character that is not plain, by Go's escape sequence.
fn escape(bytes: &[u8], is_plain: impl Fn(char) -> bool) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            // Writing to a string cannot fail.
            let _ = match c {
                c if c.is_ascii_alphanumeric() || is_plain(c) => text.write_char(c),
                '"' | '\\' => write!(text, "\\{c}"),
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

/// An object with the fields that have a value, in their order.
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

fn unless_default<T: Default + PartialEq + ToString>(value: T) -> Option<String> {
    (value != T::default()).then(|| value.to_string())
}

fn header_json(header: &ResponseHeader) -> String {
    json_object([
        ("cluster_id", unless_default(header.cluster_id)),
        ("member_id", unless_default(header.member_id)),
        ("revision", unless_default(header.revision)),
        ("raft_term", unless_default(header.raft_term)),
    ])
}

fn kv_json(kv: &KeyValue) -> String {
    json_object([
        ("key", json_bytes(&kv.key)),
        ("create_revision", unless_default(kv.create_revision)),
        ("mod_revision", unless_default(kv.mod_revision)),
        ("version", unless_default(kv.version)),
        ("value", json_bytes(&kv.value)),
        ("lease", unless_default(kv.lease)),
    ])
}

fn event_json(event: &Event) -> String {
    json_object([
        ("type", unless_default(event.r#type)),
        ("kv", event.kv.as_ref().map(kv_json)),
        ("prev_kv", event.prev_kv.as_ref().map(kv_json)),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terminal_output_has_no_control_characters() {
        let printer = Printer {
            format: Format::Simple,
            hex: false,
            is_terminal: true,
        };
        let mut out = Vec::new();
        let written = printer.line(&mut out, b"\"\xc3\xa9\"\t\x1b[2J\r\xc2\x9b\xff\n");
        assert!(written.is_ok());
        assert_eq!(out, "\"é\"\t\\x1b[2J\\r\\u009b\\xff\n\n".as_bytes());
    }
}
