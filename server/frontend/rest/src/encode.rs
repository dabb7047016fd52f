//! Encodes messages as JSON, as Go's protojson does with etcd's options: field names as in the .proto files, 64-bit
//! integers as strings, bytes in base64, and default values omitted.

use std::fmt::Write;

use base64::{Engine, prelude::BASE64_STANDARD};
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, ReflectMessage, Value};

/// Writes messages into a string.
pub(crate) struct Encoder {
    pub out: String,
    /// Whether HTML characters are escaped, as Go does in streams.
    pub escapes_html: bool,
}

impl Encoder {
    pub fn new(escapes_html: bool) -> Self {
        Self {
            out: String::new(),
            escapes_html,
        }
    }

    /// Writes a message as a JSON object. Fields come in the order of their numbers, as in the .proto files.
    pub fn write_message(&mut self, message: &DynamicMessage) {
        self.out.push('{');
        let mut is_first = true;
        for field in message.descriptor().fields() {
            if !message.has_field(&field) {
                continue;
            }
            if !std::mem::take(&mut is_first) {
                self.out.push(',');
            }
            self.write_name(field.name());
            match &*message.get_field(&field) {
                Value::List(values) => self.write_list(&field, values),
                value => self.write_value(&field, value),
            }
        }
        self.out.push('}');
    }

    fn write_list(&mut self, field: &FieldDescriptor, values: &[Value]) {
        self.out.push('[');
        for (index, value) in values.iter().enumerate() {
            if index > 0 {
                self.out.push(',');
            }
            self.write_value(field, value);
        }
        self.out.push(']');
    }

    fn write_value(&mut self, field: &FieldDescriptor, value: &Value) {
        // Writing into a string cannot fail.
        let _ = match value {
            Value::Bool(value) => write!(self.out, "{value}"),
            Value::I32(value) => write!(self.out, "{value}"),
            Value::U32(value) => write!(self.out, "{value}"),
            Value::I64(value) => write!(self.out, "\"{value}\""),
            Value::U64(value) => write!(self.out, "\"{value}\""),
            Value::Bytes(bytes) => {
                self.out.push('"');
                BASE64_STANDARD.encode_string(bytes, &mut self.out);
                self.out.push('"');
                Ok(())
            }
            Value::String(text) => {
                self.write_string(text);
                Ok(())
            }
            Value::EnumNumber(number) => {
                // An enum value is written by name, or as a number if it has no name.
                let known = match field.kind() {
                    Kind::Enum(values) => values.get_value(*number),
                    _ => None,
                };
                match known {
                    Some(known) => write!(self.out, "\"{}\"", known.name()),
                    None => write!(self.out, "{number}"),
                }
            }
            Value::Message(message) => {
                self.write_message(message);
                Ok(())
            }
            // No response has these types; a test checks that.
            Value::F32(_) | Value::F64(_) | Value::List(_) | Value::Map(_) => {
                write!(self.out, "null")
            }
        };
    }

    /// Writes a field name with its colon.
    pub fn write_name(&mut self, name: &str) {
        self.out.push('"');
        self.out.push_str(name);
        self.out.push_str("\":");
    }

    /// Writes a JSON string, with Go's escapes.
    pub fn write_string(&mut self, text: &str) {
        self.out.push('"');
        for character in text.chars() {
            // Writing into a string cannot fail.
            let _ = match character {
                '"' => write!(self.out, "\\\""),
                '\\' => write!(self.out, "\\\\"),
                '\u{8}' => write!(self.out, "\\b"),
                '\u{c}' => write!(self.out, "\\f"),
                '\n' => write!(self.out, "\\n"),
                '\r' => write!(self.out, "\\r"),
                '\t' => write!(self.out, "\\t"),
                '\0'..' ' => write!(self.out, "\\u{:04x}", u32::from(character)),
                '<' | '>' | '&' | '\u{2028}' | '\u{2029}' if self.escapes_html => {
                    write!(self.out, "\\u{:04x}", u32::from(character))
                }
                character => {
                    self.out.push(character);
                    Ok(())
                }
            };
        }
        self.out.push('"');
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use prost::Message;
    use prost_reflect::DescriptorPool;
    use proto::{
        etcdserverpb::{AlarmMember, AlarmResponse, RangeResponse, ResponseHeader, WatchResponse},
        mvccpb::{Event, KeyValue, event::EventType},
    };

    use super::*;

    const ESCAPE_HTML: bool = true;
    const NO_HTML_ESCAPES: bool = false;

    /// Encodes a message of the type `etcdserverpb.<name>`.
    fn to_json<M: Message>(name: &str, message: &M, escapes_html: bool) -> String {
        let pool = DescriptorPool::decode(proto::DESCRIPTORS).unwrap();
        let descriptor = pool.get_message_by_name(&format!("etcdserverpb.{name}"));
        let bytes = Bytes::from(message.encode_to_vec());
        let message = DynamicMessage::decode(descriptor.unwrap(), bytes).unwrap();
        let mut encoder = Encoder::new(escapes_html);
        encoder.write_message(&message);
        encoder.out
    }

    #[test]
    fn range_response_matches_etcd() {
        let response = RangeResponse {
            header: Some(ResponseHeader {
                cluster_id: u64::MAX,
                revision: 2,
                ..ResponseHeader::default()
            }),
            kvs: vec![
                KeyValue {
                    key: "foo".into(),
                    value: Bytes::from_static(b"\xfb\xff"),
                    lease: -1,
                    ..KeyValue::default()
                },
                KeyValue::default(),
            ],
            more: true,
            count: 3,
        };
        let expected = concat!(
            r#"{"header":{"cluster_id":"18446744073709551615","revision":"2"},"#,
            r#""kvs":[{"key":"Zm9v","value":"+/8=","lease":"-1"},{}],"more":true,"count":"3"}"#
        );
        assert_eq!(
            to_json("RangeResponse", &response, NO_HTML_ESCAPES),
            expected
        );
    }

    #[test]
    fn enums_are_named_and_defaults_omitted() {
        let event = |kind| Event {
            r#type: kind,
            kv: Some(KeyValue::default()),
            prev_kv: None,
        };
        let response = WatchResponse {
            cancel_reason: "a<b\u{2028}\"\u{1}\n".to_owned(),
            events: vec![
                event(EventType::Put as i32),
                event(EventType::Delete as i32),
                event(9), // No event type has this number.
            ],
            ..WatchResponse::default()
        };

        let events = r#""events":[{"kv":{}},{"type":"DELETE","kv":{}},{"type":9,"kv":{}}]}"#;
        assert_eq!(
            to_json("WatchResponse", &response, ESCAPE_HTML),
            format!("{{\"cancel_reason\":\"a\\u003cb\\u2028\\\"\\u0001\\n\",{events}")
        );
        assert_eq!(
            to_json("WatchResponse", &response, NO_HTML_ESCAPES),
            format!("{{\"cancel_reason\":\"a<b\u{2028}\\\"\\u0001\\n\",{events}")
        );

        let alarms = AlarmResponse {
            header: None,
            alarms: vec![AlarmMember {
                member_id: 5,
                alarm: 1,
            }],
        };
        let expected = r#"{"alarms":[{"memberID":"5","alarm":"NOSPACE"}]}"#;
        assert_eq!(to_json("AlarmResponse", &alarms, NO_HTML_ESCAPES), expected);
    }

    #[test]
    // The encoder writes fields in the order of their numbers, and supports neither maps nor floats.
    fn responses_use_only_ordered_supported_fields() {
        let pool = DescriptorPool::decode(proto::DESCRIPTORS).unwrap();
        for (path, method) in crate::paths::methods(&pool).unwrap() {
            // Visit every message type that this method's response can contain.
            let mut pending = vec![method.output];
            let mut visited = Vec::new();
            while let Some(message) = pending.pop() {
                if visited.contains(&message.full_name().to_owned()) {
                    continue;
                }
                visited.push(message.full_name().to_owned());
                let fields = &message.descriptor_proto().field;
                let numbers: Vec<i32> = fields.iter().map(|field| field.number()).collect();
                assert!(numbers.is_sorted(), "{path}: {message:?}");
                for field in message.fields() {
                    assert!(!field.is_map(), "{path}: {field:?}");
                    match field.kind() {
                        Kind::Message(message) => pending.push(message),
                        Kind::Float | Kind::Double => panic!("{path}: {field:?}"),
                        _ => {}
                    }
                }
            }
        }
    }
}
