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
const MAX_REJECTED_BYTES: usize = 512;
/// Most lines fit.
const LINE_BYTES: usize = 384;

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

/// One use of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    /// What it does.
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

/// The other facts of a call, by name.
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
    /// Whether it came through the JSON gateway.
    pub is_rest: bool,
    /// The gRPC service, without its package.
    pub service: &'a str,
    /// The gRPC method.
    pub method: &'a str,
    /// What it did with keys.
    pub operations: &'a [Operation],
    /// Its other facts.
    pub details: &'a [(&'static str, Value)],
    /// The name of its gRPC code.
    pub code: &'a str,
    /// The error that the client got.
    pub error: Option<&'a str>,
    /// Whether it certainly had no effect. Its record is then kept short.
    pub is_rejected: bool,
    /// The revision in the response, or 0.
    pub revision: i64,
    /// How long it took.
    pub took: Duration,
}

impl Record<'_> {
    pub(crate) fn to_line(self, settings: &Settings) -> Vec<u8> {
        to_line(&Line(self, settings))
    }
}

/// The line that stands for records that were dropped.
pub(crate) fn dropped_line(member: &str, dropped: u64) -> Vec<u8> {
    to_line(&serde_json::json!({"time": Now, "member": member, "dropped": dropped}))
}

fn to_line(value: &impl Serialize) -> Vec<u8> {
    let mut line = Vec::with_capacity(LINE_BYTES);
    // This cannot fail: all keys are strings, and the output is memory.
    let _ = serde_json::to_writer(&mut line, value);
    if !line.is_ascii() {
        line = escape_line_breaks(&String::from_utf8_lossy(&line)).into_bytes();
    }
    line.push(b'\n');
    line
}

/// JSON allows these three in strings, but Python, Java and editors end a line at them.
fn escape_line_breaks(json: &str) -> String {
    json.replace('\u{85}', r"\u0085")
        .replace('\u{2028}', r"\u2028")
        .replace('\u{2029}', r"\u2029")
}

struct Now;

impl Serialize for Now {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        // Formatting the parts one by one would escape each of them.
        serializer.serialize_str(&format!("{:.6}", Timestamp::now()))
    }
}

struct Line<'a>(Record<'a>, &'a Settings);

impl Serialize for Line<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self(record, settings) = self;
        let (max_operations, max_bytes) = if record.is_rejected {
            (MAX_REJECTED_OPERATIONS, MAX_REJECTED_BYTES)
        } else {
            (usize::MAX, usize::MAX)
        };

        // The caller.
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("time", &Now)?;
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
        let shown = &record.operations[..record.operations.len().min(max_operations)];
        if !shown.is_empty() {
            let listed = Operations {
                operations: shown,
                max_bytes,
                values: settings.values,
            };
            map.serialize_entry("operations", &listed)?;
        }
        if shown.len() < record.operations.len() {
            map.serialize_entry("moreOperations", &(record.operations.len() - shown.len()))?;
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

#[derive(Clone, Copy)]
struct Operations<'a> {
    operations: &'a [Operation],
    max_bytes: usize,
    values: bool,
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

struct OperationEntry<'a>(&'a Operation, Operations<'a>);

impl Serialize for OperationEntry<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self(operation, list) = self;
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("type", &operation.kind)?;
        write_bytes(&mut map, "key", &operation.key, list.max_bytes)?;
        if !operation.range_end.is_empty() {
            write_bytes(&mut map, "rangeEnd", &operation.range_end, list.max_bytes)?;
        }
        if operation.lease != 0 {
            map.serialize_entry("lease", &format_args!("{:x}", operation.lease))?;
        }
        if let Some(value) = &operation.value {
            map.serialize_entry("valueBytes", &value.len())?;
            if list.values {
                write_bytes(&mut map, "value", value, list.max_bytes)?;
            }
        }
        map.end()
    }
}

/// Writes bytes as text, or under `<name>Base64` if they are not UTF-8. `<name>Truncated` marks a cut.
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
