//! `cairn backup log`: shows the changes of a key with user, time, old value and new value. Log entries are requests,
//! so they are replayed to find their effect. Refused requests are shown too.

use archive::{Archive, Cause, Coverage, plan};
use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use mvcc::EventKind;
use prost::Message;
use proto::{
    etcdserverpb::{
        DeleteRangeRequest, InternalRaftRequest, RequestOp, TxnRequest, request_op::Request,
    },
    mvccpb::KeyValue,
};
use serde_json::{Value, json};

use super::{
    moment, newest, print_line,
    replay::{self, ReplayedEntry},
    scratch::Scratch,
};

/// Maximum number of characters of a value in text output. JSON output has the whole value.
const MAX_SHOWN_CHARS: usize = 80;

/// Prints all archived changes of a key, oldest first.
///
/// # Errors
/// An object of the archive is missing or damaged.
pub(super) async fn log(
    archive: &Archive,
    key: &str,
    history: &str,
    scratch: &Scratch,
    json: bool,
) -> anyhow::Result<()> {
    let listings = archive.list_all().await?;
    let listing = newest::select(archive, &listings, history)?;
    for gap in Coverage::of(listing).gaps {
        if gap.cause != Cause::Untimed {
            eprintln!("Warning: changes are not shown {gap}");
        }
    }

    let listing = listing.intact();
    let stretches = moment::restorable_stretches(&listing);
    for source in stretches.filter(|source| !source.objects.is_empty()) {
        let key = Bytes::copy_from_slice(key.as_bytes());
        let show = move |replayed: &ReplayedEntry<'_>| -> anyhow::Result<()> {
            for change in find_changes(replayed, &key)? {
                let line = if json {
                    change.to_json().to_string()
                } else {
                    change.to_text()
                };
                print_line(&line)?;
            }
            Ok(())
        };
        replay::replay(archive, &source, scratch, Some(Box::new(show))).await?;
    }
    Ok(())
}

/// One change of a key, or one refused request.
struct Change {
    /// In milliseconds since 1970; 0 when it is not known.
    time: i64,
    index: u64,
    /// Empty when authentication was off.
    user: String,
    kind: ChangeKind,
}

enum ChangeKind {
    Put {
        before: Option<Bytes>,
        after: Bytes,
        revision: i64,
    },
    Deleted {
        before: Option<Bytes>,
        revision: i64,
        /// Whether the key was deleted because its lease expired or was revoked.
        with_lease: bool,
    },
    Refused(String),
}

fn find_changes(replayed: &ReplayedEntry<'_>, key: &[u8]) -> anyhow::Result<Vec<Change>> {
    let request = InternalRaftRequest::decode(replayed.entry.data.clone().unwrap_or_default());
    // Only deeply nested transactions fail to decode here. Their changes are shown without the user.
    let request = request.unwrap_or_default();
    let value = |kv: &Bytes| {
        KeyValue::decode(kv.clone())
            .map(|kv| kv.value)
            .unwrap_or_default()
    };

    let with_lease = request.lease_revoke.is_some();
    let view = &replayed.outcome.published.view;
    let revisions = replayed.outcome.changes.events_of(key, view)?;
    let events = revisions
        .iter()
        .flat_map(|batch| batch.events.iter().map(|event| (batch.revision, event)));
    let mut kinds: Vec<ChangeKind> = events
        .map(|(revision, event)| {
            let before = event.prev.as_ref().map(value);
            match event.kind {
                EventKind::Put { .. } => ChangeKind::Put {
                    before,
                    after: value(&event.kv),
                    revision,
                },
                EventKind::Delete => ChangeKind::Deleted {
                    before,
                    revision,
                    with_lease,
                },
            }
        })
        .collect();

    let refusal = replayed
        .outcome
        .replies
        .iter()
        .find_map(|(_, reply)| reply.as_ref().err());
    if let Some(refusal) = refusal.filter(|_| kinds.is_empty() && writes_key(&request, key)) {
        kinds.push(ChangeKind::Refused(refusal.text().to_owned()));
    }

    let user = request.header.unwrap_or_default().username;
    let change = |kind| Change {
        time: replayed.time,
        index: replayed.entry.index.unwrap_or_default(),
        user: user.clone(),
        kind,
    };
    Ok(kinds.into_iter().map(change).collect())
}

/// Whether a request would write a key.
fn writes_key(request: &InternalRaftRequest, key: &[u8]) -> bool {
    let put = request.put.as_ref().is_some_and(|put| put.key == key);
    let delete = request.delete_range.as_ref();
    let txn = request.txn.as_ref();
    put || delete.is_some_and(|delete| deletes_key(delete, key))
        || txn.is_some_and(|txn| txn_writes_key(txn, key))
}

fn deletes_key(delete: &DeleteRangeRequest, key: &[u8]) -> bool {
    match &delete.range_end[..] {
        [] => delete.key == key,
        // The range has no end.
        [0] => delete.key <= key,
        end => delete.key <= key && key < end,
    }
}

fn txn_writes_key(txn: &TxnRequest, key: &[u8]) -> bool {
    let mut ops = txn.success.iter().chain(&txn.failure);
    ops.any(|RequestOp { request }| match request {
        Some(Request::RequestPut(put)) => put.key == key,
        Some(Request::RequestDeleteRange(delete)) => deletes_key(delete, key),
        Some(Request::RequestTxn(txn)) => txn_writes_key(txn, key),
        _ => false,
    })
}

fn format_time(millis: i64) -> Option<String> {
    (millis != 0).then(|| plan::format_time(millis))
}

/// Formats a value for text output.
fn format_value(value: &[u8]) -> String {
    let text: String = String::from_utf8_lossy(value).escape_debug().collect();
    match text.char_indices().nth(MAX_SHOWN_CHARS) {
        Some((end, _)) => format!("\"{}\"… ({} bytes)", &text[..end], value.len()),
        None => format!("\"{text}\""),
    }
}

impl Change {
    fn to_text(&self) -> String {
        let time = format_time(self.time).unwrap_or_else(|| "at an unknown time".to_owned());
        let user = match self.user.as_str() {
            "" => String::new(),
            user => format!(" by {user}"),
        };
        let before = |value: &Option<Bytes>| match value {
            Some(value) => format!(", before {}", format_value(value)),
            None => String::new(),
        };

        match &self.kind {
            ChangeKind::Put {
                before: old,
                after,
                revision,
            } => format!(
                "{time} revision {revision}: put{user} {}{}",
                format_value(after),
                before(old)
            ),
            ChangeKind::Deleted {
                before: old,
                revision,
                with_lease,
            } => {
                let cause = if *with_lease { " with its lease" } else { "" };
                format!(
                    "{time} revision {revision}: deleted{cause}{user}{}",
                    before(old)
                )
            }
            ChangeKind::Refused(reason) => {
                format!("{time} index {}: refused{user}: {reason}", self.index)
            }
        }
    }

    fn to_json(&self) -> Value {
        let encode =
            |value: &Option<Bytes>| value.as_ref().map(|value| BASE64_STANDARD.encode(value));
        let mut object =
            json!({ "time": format_time(self.time), "index": self.index, "user": self.user });
        let details = match &self.kind {
            ChangeKind::Put {
                before,
                after,
                revision,
            } => json!({ "change": "put", "revision": revision, "before": encode(before),
                "after": BASE64_STANDARD.encode(after) }),
            ChangeKind::Deleted {
                before,
                revision,
                with_lease,
            } => json!({ "change": "delete", "revision": revision, "before": encode(before),
                "withLease": with_lease }),
            ChangeKind::Refused(reason) => json!({ "change": "refused", "reason": reason }),
        };
        if let (Value::Object(object), Value::Object(details)) = (&mut object, details) {
            object.extend(details);
        }
        object
    }
}
