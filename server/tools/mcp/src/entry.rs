//! Keys and values as answers show them.

use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use proto::mvccpb::KeyValue;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{
    error::{Error, Result, check_range},
    limits::MAX_VALUE_BYTES,
};

/// How a value is written in JSON.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Encoding {
    #[default]
    Text,
    Base64,
}

impl Encoding {
    /// Decodes the `value` argument of a write, and checks its size.
    pub fn decode(self, value: &str) -> Result<Bytes> {
        let bytes = match self {
            Self::Text => value.as_bytes().to_vec(),
            Self::Base64 => BASE64_STANDARD
                .decode(value)
                .map_err(|error| Error::invalid(format!("value is not base64: {error}")))?,
        };
        check_range("the size of value", bytes.len(), 0..=MAX_VALUE_BYTES)?;
        Ok(bytes.into())
    }
}

/// A key with its value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, JsonSchema)]
pub(crate) struct Entry {
    pub key: String,
    /// The revision of the key's last change. For a claim, its fencing token.
    pub revision: i64,
    /// For a claim, its holder.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// Set to base64 if the value is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub encoding: Option<Encoding>,
    /// Set to the size of the value if it is too large for this answer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub omitted_bytes: Option<usize>,
}

impl Entry {
    /// `hidden_prefix_len` is the length of the part of the key that callers do not see.
    pub fn new(kv: &KeyValue, hidden_prefix_len: usize) -> Self {
        let mut entry = Self::without_value(kv, hidden_prefix_len);
        if kv.value.len() > MAX_VALUE_BYTES {
            entry.omitted_bytes = Some(kv.value.len());
        } else if let Ok(text) = str::from_utf8(&kv.value) {
            entry.value = Some(text.to_owned());
        } else {
            entry.value = Some(BASE64_STANDARD.encode(&kv.value));
            entry.encoding = Some(Encoding::Base64);
        }
        entry
    }

    pub fn without_value(kv: &KeyValue, hidden_prefix_len: usize) -> Self {
        let name = kv.key.get(hidden_prefix_len..).unwrap_or_default();
        Self {
            key: String::from_utf8_lossy(name).into_owned(),
            revision: kv.mod_revision,
            ..Self::default()
        }
    }
}

/// The size of an element in a JSON array, including one byte for its comma.
pub(crate) fn json_bytes(element: &impl Serialize) -> usize {
    serde_json::to_vec(element).map_or(0, |json| json.len() + 1)
}
