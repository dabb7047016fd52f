//! One record, and its line of JSON.

use std::{net::SocketAddr, time::Duration};

use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use jiff::Timestamp;
use serde::{Serialize, Serializer, ser::SerializeMap};
use serde_json::Value;

use crate::Settings;

/// The record of a rejected call has at most this many operations, and this many bytes of each key or name. Otherwise a
/// client without credentials could push all other records out of the files with a few large requests.
const MAX_REJECTED_OPERATIONS: usize = 16;
const MAX_REJECTED_FIELD_BYTES: usize = 512;
/// The initial capacity of a line's buffer, enough for most lines.
const TYPICAL_LINE_BYTES: usize = 384;

/// What a call does with keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
#[expect(missing_docs, reason = "each is the request of its name")]
pub enum OperationKind {
    Get,
    Compare,
    Watch,
    Put,
    Delete,
}

/// One access to a key or a key range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    /// The kind of access.
    pub kind: OperationKind,
    /// The key, or the first key of a range.
    pub key: Bytes,
    /// The end of the range, as in etcd's requests.
    pub range_end: Bytes,
    /// The value that a put writes; `None` if it keeps the value.
    pub value: Option<Bytes>,
    /// The lease of a put, or 0.
    pub lease: i64,
}

impl Operation {
    /// Whether it changes keys.
    pub fn is_write(&self) -> bool {
        matches!(self.kind, OperationKind::Put | OperationKind::Delete)
    }
}

/// Named facts of a call besides its operations on keys, such as a role or a lease ID.
pub type Details = Vec<(&'static str, Value)>;

/// A call that has ended.
#[derive(Clone, Copy, Debug, Default)]
pub struct Record<'a> {
    /// The authenticated user.
    pub user: Option<&'a str>,
    /// The common name of the connection's certificate.
    pub certificate: Option<&'a str>,
    /// The user that the client says it acts for.
    pub on_behalf_of: Option<&'a str>,
    /// The client's address; `None` on a unix socket.
    pub address: Option<SocketAddr>,
    /// Whether the call came through the JSON gateway.
    pub is_rest: bool,
    /// The gRPC service, without its package.
    pub service: &'a str,
    /// The gRPC method.
    pub method: &'a str,
    /// The call's operations on keys.
    pub operations: &'a [Operation],
    /// Other named facts, such as a role or a lease ID.
    pub details: &'a [(&'static str, Value)],
    /// The name of the call's gRPC status code.
    pub code: &'a str,
    /// The error that the client got.
    pub error: Option<&'a str>,
    /// Whether the call certainly had no effect. Its record is then truncated, so that such calls cannot flood the log.
    pub is_rejected: bool,
    /// The revision in the response, or 0.
    pub revision: i64,
    /// How long the call took.
    pub took: Duration,
}

impl Record<'_> {
    pub(crate) fn to_line(self, settings: &Settings) -> Vec<u8> {
        to_line(&RecordJson(self, settings))
    }
}

/// The line that reports how many records were dropped.
pub(crate) fn dropped_line(member: &str, dropped: u64) -> Vec<u8> {
    to_line(&serde_json::json!({"time": CurrentTime, "member": member, "dropped": dropped}))
}

fn to_line(value: &impl Serialize) -> Vec<u8> {
    let mut line = Vec::with_capacity(TYPICAL_LINE_BYTES);
    // This cannot fail: all keys are strings, and the output is memory.
    let _ = serde_json::to_writer(&mut line, value);
    if !line.is_ascii() {
        line = escape_unicode_line_breaks(&String::from_utf8_lossy(&line)).into_bytes();
    }
    line.push(b'\n');
    line
}

/// Escapes Unicode's line separators. JSON allows them in strings, but Python, Java and editors end a line at them.
fn escape_unicode_line_breaks(json: &str) -> String {
    json.replace('\u{85}', r"\u0085")
        .replace('\u{2028}', r"\u2028")
        .replace('\u{2029}', r"\u2029")
}

/// Serializes as the current time, with microseconds.
struct CurrentTime;

impl Serialize for CurrentTime {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        // Format into a string first. With `collect_str`, serde would escape each formatted piece separately.
        serializer.serialize_str(&format!("{:.6}", Timestamp::now()))
    }
}

/// Serializes a record as the JSON object of its line.
struct RecordJson<'a>(Record<'a>, &'a Settings);

impl Serialize for RecordJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self(record, settings) = self;
        let (max_operations, max_bytes) = if record.is_rejected {
            (MAX_REJECTED_OPERATIONS, MAX_REJECTED_FIELD_BYTES)
        } else {
            (usize::MAX, usize::MAX)
        };

        // The time, the member and the caller.
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("time", &CurrentTime)?;
        map.serialize_entry("member", &settings.member)?;
        for (name, text) in [("user", record.user), ("certificate", record.certificate)] {
            if let Some(text) = text {
                map.serialize_entry(name, text)?;
            }
        }
        if let Some(name) = record.on_behalf_of {
            write_bytes(&mut map, "onBehalfOf", name.as_bytes(), max_bytes)?;
        }
        if let Some(address) = record.address {
            map.serialize_entry("address", &address)?;
        }

        // The request.
        map.serialize_entry("protocol", if record.is_rest { "rest" } else { "grpc" })?;
        map.serialize_entry("service", record.service)?;
        map.serialize_entry("method", record.method)?;
        let shown_operations = &record.operations[..record.operations.len().min(max_operations)];
        if !shown_operations.is_empty() {
            let listed = Operations {
                operations: shown_operations,
                max_bytes,
                include_values: settings.values,
            };
            map.serialize_entry("operations", &listed)?;
        }
        if shown_operations.len() < record.operations.len() {
            map.serialize_entry(
                "moreOperations",
                &(record.operations.len() - shown_operations.len()),
            )?;
        }
        for (name, value) in record.details {
            match value.as_str() {
                Some(text) => write_bytes(&mut map, name, text.as_bytes(), max_bytes)?,
                None => map.serialize_entry(name, value)?,
            }
        }

        // The outcome.
        map.serialize_entry("code", record.code)?;
        if let Some(error) = record.error {
            write_bytes(&mut map, "error", error.as_bytes(), max_bytes)?;
        }
        if record.revision != 0 {
            map.serialize_entry("revision", &record.revision)?;
        }
        map.serialize_entry("microseconds", &(record.took.as_micros() as u64))?;
        map.end()
    }
}

/// A list of operations, with the options for serializing each one. Keys and values are cut at `max_bytes`.
#[derive(Clone, Copy)]
struct Operations<'a> {
    operations: &'a [Operation],
    max_bytes: usize,
    include_values: bool,
}

impl Serialize for Operations<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(
            self.operations
                .iter()
                .map(|operation| OperationEntry(operation, *self)),
        )
    }
}

/// Serializes one operation with the options of its list.
struct OperationEntry<'a>(&'a Operation, Operations<'a>);

impl Serialize for OperationEntry<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self(operation, options) = self;
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("type", &operation.kind)?;
        write_bytes(&mut map, "key", &operation.key, options.max_bytes)?;
        if !operation.range_end.is_empty() {
            write_bytes(
                &mut map,
                "rangeEnd",
                &operation.range_end,
                options.max_bytes,
            )?;
        }
        if operation.lease != 0 {
            map.serialize_entry("lease", &format_args!("{:x}", operation.lease))?;
        }
        if let Some(value) = &operation.value {
            map.serialize_entry("valueBytes", &value.len())?;
            if options.include_values {
                write_bytes(&mut map, "value", value, options.max_bytes)?;
            }
        }
        map.end()
    }
}

/// Writes up to `max_bytes` as text, or as `<name>Base64` if they are not UTF-8. Adds `<name>Truncated` if cut.
fn write_bytes<M: SerializeMap>(
    map: &mut M,
    name: &str,
    bytes: &[u8],
    max_bytes: usize,
) -> Result<(), M::Error> {
    match str::from_utf8(bytes) {
        Ok(text) => map.serialize_entry(name, &text[..text.floor_char_boundary(max_bytes)])?,
        Err(_) => {
            let encoded = BASE64_STANDARD.encode(&bytes[..bytes.len().min(max_bytes)]);
            map.serialize_entry(&format!("{name}Base64"), &encoded)?;
        }
    }
    if bytes.len() > max_bytes {
        map.serialize_entry(&format!("{name}Truncated"), &true)?;
    }
    Ok(())
}
