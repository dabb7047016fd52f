//! Reads a range in pages that all show the same revision.

use std::{fmt, str::FromStr};

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use proto::etcdserverpb::RangeRequest;

use crate::{
    call::Call,
    entry::{Entry, json_bytes},
    error::{Error, Result, check_range},
    layout::KeyRange,
    limits::{MAX_ANSWER_BYTES, PAGE_ENTRIES},
    txn,
};

/// The number of keys in one request. The store limits a response by count only, so this bounds the memory of a call.
const BATCH_KEYS: i64 = 32;

/// Where the next page begins.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Cursor {
    pub revision: i64,
    /// What follows the prefix of the range in the first key. So no cursor leads out of the range.
    pub rest: Vec<u8>,
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rest = BASE64_URL_SAFE_NO_PAD.encode(&self.rest);
        write!(f, "{}:{rest}", self.revision)
    }
}

impl FromStr for Cursor {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let parse = || {
            let (revision, rest) = text.split_once(':')?;
            Some(Self {
                revision: revision.parse().ok().filter(|revision| *revision > 0)?,
                rest: BASE64_URL_SAFE_NO_PAD.decode(rest).ok()?,
            })
        };
        parse().ok_or_else(|| {
            Error::invalid("the cursor is malformed: pass next_cursor exactly as it was returned")
        })
    }
}

/// One page, in key order.
pub(crate) struct Page {
    pub entries: Vec<Entry>,
    pub revision: i64,
    pub next_cursor: Option<String>,
}

/// Reads up to `limit` entries, within [`MAX_ANSWER_BYTES`].
pub(crate) async fn read(
    call: &Call,
    span: &KeyRange,
    cursor: Option<&str>,
    limit: i64,
) -> Result<Page> {
    let mut remaining = check_range("limit", limit, PAGE_ENTRIES)?;
    let mut cursor = match cursor {
        Some(text) => text.parse()?,
        None => Cursor {
            revision: 0,
            rest: Vec::new(),
        },
    };

    let mut entries = Vec::new();
    let mut bytes = 0;
    let mut batch_keys = BATCH_KEYS;
    let has_more = 'page: loop {
        let request = RangeRequest {
            key: [&span.start[..], &cursor.rest].concat().into(),
            range_end: span.end.clone(),
            limit: remaining.min(batch_keys),
            revision: cursor.revision,
            ..RangeRequest::default()
        };
        let response = match call.range(request).await {
            // Another client has written large values.
            Err(status)
                if batch_keys > 1 && status.message().contains("message length too large") =>
            {
                batch_keys = 1;
                continue;
            }
            response => response?,
        };

        if cursor.revision == 0 {
            cursor.revision = txn::revision_of(response.header.as_ref());
        }
        for kv in &response.kvs {
            let entry = Entry::new(kv, span.folder_bytes);
            bytes += json_bytes(&entry);
            if bytes > MAX_ANSWER_BYTES && !entries.is_empty() {
                break 'page true;
            }
            entries.push(entry);
            remaining -= 1;
            let rest = kv.key.get(span.start.len()..).unwrap_or_default();
            cursor.rest = [rest, &[0]].concat();
        }
        if !response.more || remaining <= 0 {
            break response.more;
        }
    };

    Ok(Page {
        entries,
        revision: cursor.revision,
        next_cursor: has_more.then(|| cursor.to_string()),
    })
}
