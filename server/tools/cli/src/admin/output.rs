//! Prints any response in etcdctl's formats.

use std::{
    fmt::Display,
    io::{self, IsTerminal},
    sync::LazyLock,
};

use anyhow::Context;
use base64::{Engine, prelude::BASE64_STANDARD};
use inspect::text::escape_lines;
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, ReflectMessage, Value};
use proto::etcdserverpb::CompactionResponse;

use super::{Result, Session};
use crate::{
    keys::output::{self, Format},
    table,
};

static DESCRIPTORS: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(proto::DESCRIPTORS).expect("the build has written them")
});

/// Names come from other clients, so a terminal gets no control characters.
pub(super) fn print(text: &str) -> Result {
    let text = if io::stdout().is_terminal() {
        &escape_lines(text.as_bytes())
    } else {
        text
    };
    output::print(|out| out.write_all(text.as_bytes()))
}

/// One line of `--write-out=fields`.
pub(super) fn field(name: &str, value: impl Display) -> String {
    format!("\"{name}\" : {value}\n")
}

pub(super) fn quote(text: impl AsRef<[u8]>) -> String {
    output::quote(text.as_ref())
}

pub(super) fn lines(items: impl IntoIterator<Item = impl Display>) -> String {
    items
        .into_iter()
        .map(|item| item.to_string() + "\n")
        .collect()
}

/// A string as Go's `encoding/json` writes it.
pub(super) fn json_text(text: &str) -> String {
    let escape = |json: String, c: char| json.replace(c, &format!("\\u{:04x}", u32::from(c)));
    "<>&\u{2028}\u{2029}"
        .chars()
        .fold(serde_json::json!(text).to_string(), escape)
}

pub(super) fn json_list(items: impl IntoIterator<Item = String>) -> String {
    format!("[{}]", Vec::from_iter(items).join(","))
}

/// A value as Go's `encoding/json` writes the generated structs. That differs from the JSON of protobuf.
fn to_json(value: &Value, has_hex_ids: bool) -> String {
    match value {
        Value::Message(message) => {
            let fields = message
                .fields()
                .map(|(field, value)| match (field.name(), value) {
                    (name @ ("cluster_id" | "member_id" | "ID"), Value::U64(id)) if has_hex_ids => {
                        format!("\"{name}\":\"{id:x}\"")
                    }
                    (name, _) => format!("\"{name}\":{}", to_json(value, has_hex_ids)),
                });
            let object = format!("{{{}}}", Vec::from_iter(fields).join(","));
            match message.descriptor().name() {
                "ResponseOp" => format!("{{\"Response\":{object}}}"),
                _ => object,
            }
        }
        Value::List(items) => json_list(items.iter().map(|item| to_json(item, has_hex_ids))),
        Value::String(text) => json_text(text),
        Value::Bytes(bytes) => json_text(&BASE64_STANDARD.encode(bytes)),
        scalar => scalar.to_string(),
    }
}

impl Session<'_> {
    /// Prints a response. `fields` is what that format has after the header.
    pub(super) fn show(&self, response: &impl Message, simple: &str, fields: &str) -> Result {
        match self.printer.format {
            Format::Simple => print(simple),
            Format::Fields => print(&(self.header_fields(response)? + fields)),
            Format::Json => print(&(self.json(response)? + "\n")),
            Format::Protobuf => output::print(|out| out.write_all(&response.encode_to_vec())),
        }
    }

    pub(super) fn header_fields(&self, response: &impl Message) -> Result<String> {
        // Each response has its header as field 1, and this type has nothing else.
        let header = CompactionResponse::decode(&response.encode_to_vec()[..])?.header;
        let mut text = Vec::new();
        self.printer
            .write_header_fields(&mut text, header.as_ref())?;
        Ok(String::from_utf8(text)?)
    }

    pub(super) fn json<M: Message>(&self, message: &M) -> Result<String> {
        let name = std::any::type_name::<M>()
            .rsplit(':')
            .next()
            .unwrap_or_default();
        let descriptor = DESCRIPTORS
            .all_messages()
            .find(|found| found.name().eq_ignore_ascii_case(name));
        let message = DynamicMessage::decode(
            descriptor.context("the response has no schema")?,
            &message.encode_to_vec()[..],
        )?;
        Ok(to_json(
            &Value::Message(message),
            self.command.hex && self.command.group == "member",
        ))
    }

    /// Rows with commas, or as a table. `headings` are separated by commas.
    pub(super) fn rows(&self, headings: &str, rows: &[Vec<String>]) -> String {
        if self.command.write_out == "table" {
            return table::format_boxed(&Vec::from_iter(headings.split(',')), rows);
        }
        lines(rows.iter().map(|row| row.join(", ")))
    }

    pub(super) fn member_id(&self, id: u64) -> String {
        if self.command.hex {
            format!("{id:x}")
        } else {
            id.to_string()
        }
    }
}
