//! Reads a range in pages that all show the same revision.

use std::{fmt, str::FromStr};

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use proto::etcdserverpb::RangeRequest;

use crate::{
    call::Call,
    entry::{Entry, json_bytes},
    error::{Error, Result, check_range},
    layout::KeyRange,
    limits::{MAX_ANSWER_BYTES, PAGE_SIZE_RANGE},
    txn,
};

/// The number of keys in one Range request. etcd limits a response by count only, so this bounds the memory of a call.
const KEYS_PER_REQUEST: i64 = 32;

/// Where the next page begins.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Cursor {
    /// The revision that all pages are read at. 0 before the first page, which is read at the current revision.
    pub revision: i64,
    /// The first key of the page. It omits the prefix of the range, so that a forged cursor cannot leave the range.
    pub key_suffix: Vec<u8>,
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key_suffix = BASE64_URL_SAFE_NO_PAD.encode(&self.key_suffix);
        write!(f, "{}:{key_suffix}", self.revision)
    }
}

impl FromStr for Cursor {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let parse = || {
            let (revision, key_suffix) = text.split_once(':')?;
            Some(Self {
                revision: revision.parse().ok().filter(|revision| *revision > 0)?,
                key_suffix: BASE64_URL_SAFE_NO_PAD.decode(key_suffix).ok()?,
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
    key_range: &KeyRange,
    cursor: Option<&str>,
    limit: i64,
) -> Result<Page> {
    let mut remaining_entries = check_range("limit", limit, PAGE_SIZE_RANGE)?;
    let mut cursor = match cursor {
        Some(text) => text.parse()?,
        None => Cursor {
            revision: 0,
            key_suffix: Vec::new(),
        },
    };

    let mut entries = Vec::new();
    let mut answer_bytes = 0;
    let mut keys_per_request = KEYS_PER_REQUEST;
    let has_more = 'page: loop {
        let request = RangeRequest {
            key: [&key_range.start[..], &cursor.key_suffix].concat().into(),
            range_end: key_range.end.clone(),
            limit: remaining_entries.min(keys_per_request),
            revision: cursor.revision,
            ..RangeRequest::default()
        };
        let response = match call.range(request).await {
            // The response exceeded the message limit because another client wrote large values. Read one key at a
            // time.
            Err(status)
                if keys_per_request > 1
                    && status.message().contains("message length too large") =>
            {
                keys_per_request = 1;
                continue;
            }
            response => response?,
        };

        // Pin all later reads to the revision of the first one.
        if cursor.revision == 0 {
            cursor.revision = txn::revision_of(response.header.as_ref());
        }
        for kv in &response.kvs {
            let entry = Entry::new(kv, key_range.hidden_prefix_len);
            answer_bytes += json_bytes(&entry);
            if answer_bytes > MAX_ANSWER_BYTES && !entries.is_empty() {
                break 'page true;
            }
            entries.push(entry);
            remaining_entries -= 1;
            let key_suffix = kv.key.get(key_range.start.len()..).unwrap_or_default();
            // A zero byte after the key gives the smallest key that follows it.
            cursor.key_suffix = [key_suffix, &[0]].concat();
        }
        if !response.more || remaining_entries <= 0 {
            break response.more;
        }
    };

    Ok(Page {
        entries,
        revision: cursor.revision,
        next_cursor: has_more.then(|| cursor.to_string()),
    })
}
