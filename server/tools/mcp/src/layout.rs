//! Where things are in the store. Every key is built here, as the prefix, a fixed folder and a name. So no argument
//! reaches beyond the prefix, and a plain write cannot forge a claim or a record.

use bytes::Bytes;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{
    error::{Error, Result},
    limits::MAX_NAME_BYTES,
};

/// The folder of idempotency records. No tool can read it, because records have the leases of handles.
const RECORDS: &str = "requests/";

/// The folders that callers can read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Space {
    #[default]
    Keys,
    Claims,
    Services,
}

impl Space {
    pub fn name(self) -> &'static str {
        match self {
            Self::Keys => "keys",
            Self::Claims => "claims",
            Self::Services => "services",
        }
    }

    /// The key of a service instance has two names.
    fn max_key_bytes(self) -> usize {
        match self {
            Self::Keys | Self::Claims => MAX_NAME_BYTES,
            Self::Services => 2 * MAX_NAME_BYTES + 1,
        }
    }
}

/// One key, or all keys with a prefix.
#[derive(Clone, Debug)]
pub(crate) struct KeyRange {
    pub start: Bytes,
    /// Empty for one key.
    pub end: Bytes,
    /// The length of what precedes a caller's name in each key.
    pub folder_bytes: usize,
}

/// The keys below one prefix.
pub(crate) struct Layout {
    prefix: String,
}

impl Layout {
    pub fn new(prefix: String) -> Self {
        Self { prefix }
    }

    /// The key with this name. `argument` names it in errors.
    pub fn key(&self, space: Space, argument: &str, name: &str) -> Result<KeyRange> {
        check_text(argument, name, space.max_key_bytes())?;
        Ok(self.span(space, name))
    }

    /// All keys whose names begin with `prefix`.
    pub fn range(&self, space: Space, prefix: &str) -> Result<KeyRange> {
        if !prefix.is_empty() {
            check_text("prefix", prefix, space.max_key_bytes())?;
        }
        let mut span = self.span(space, prefix);
        span.end = proto::keys::range_end(&span.start).into();
        Ok(span)
    }

    pub fn record(&self, id: &str) -> Bytes {
        format!("{}{RECORDS}{id}", self.prefix).into()
    }

    pub fn is_record(&self, key: &[u8]) -> bool {
        let rest = key.strip_prefix(self.prefix.as_bytes());
        rest.is_some_and(|rest| rest.starts_with(RECORDS.as_bytes()))
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        key.starts_with(self.prefix.as_bytes())
    }

    fn span(&self, space: Space, name: &str) -> KeyRange {
        let key = format!("{}{}/{name}", self.prefix, space.name());
        KeyRange {
            folder_bytes: key.len() - name.len(),
            start: key.into(),
            end: Bytes::new(),
        }
    }
}

/// Checks a name, a holder or an address.
pub(crate) fn check_name(argument: &str, name: &str) -> Result<()> {
    check_text(argument, name, MAX_NAME_BYTES)
}

fn check_text(argument: &str, text: &str, max_bytes: usize) -> Result<()> {
    let problem = if text.is_empty() {
        "is empty".to_owned()
    } else if text.len() > max_bytes {
        format!("has {} bytes; the maximum is {max_bytes}", text.len())
    } else if text.contains(char::is_control) {
        "has a control character".to_owned()
    } else {
        return Ok(());
    };
    Err(Error::invalid(format!("{argument} {problem}")))
}
