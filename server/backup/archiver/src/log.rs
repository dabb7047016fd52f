//! `cairn backup log`: shows the changes of a key with user, time, old value and new value. Log entries are requests,
//! so they are replayed to find their effect. Refused requests are shown too.

use archive::{Archive, Cause, Coverage};
use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use inspect::value::{Secrets, Shown};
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
    scratch::ScratchDir,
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
    secrets: Secrets,
    scratch: &ScratchDir,
    json: bool,
) -> anyhow::Result<()> {
    let listings = archive.list_all().await?;
    let listing = newest::select_history(archive, &listings, history)?;
    for gap in Coverage::of(listing).gaps {
        // An untimed period has all its entries, so no change is missing from it.
        if gap.cause != Cause::Untimed {
            eprintln!("Warning: changes are not shown {gap}");
        }
    }

    let listing = listing.intact();
    let stretches = moment::restorable_stretches(&listing);
    for source in stretches.filter(|source| !source.objects.is_empty()) {
        let key = Bytes::copy_from_slice(key.as_bytes());
        let print_changes = move |replayed: &ReplayedEntry<'_>| -> anyhow::Result<()> {
            for change in find_changes(replayed, &key)? {
                let values = Values { key: &key, secrets };
                let line = if json {
                    change.to_json(values).to_string()
                } else {
                    change.to_text(values)
                };
                print_line(&line)?;
            }
            Ok(())
        };
        replay::replay(archive, &source, scratch, Some(Box::new(print_changes))).await?;
    }
    Ok(())
}

/// One change of a key, or one refused request.
struct Change {
    /// When the change was applied, in milliseconds since 1970; 0 if that is not known.
    time: i64,
    index: u64,
    /// The user that sent the request. Empty if authentication was off.
    user: String,
    kind: ChangeKind,
}

enum ChangeKind {
    Put {
        old_value: Option<Bytes>,
        new_value: Bytes,
        revision: i64,
    },
    Deleted {
        old_value: Option<Bytes>,
        revision: i64,
        /// Whether the key was deleted because its lease expired or was revoked.
        by_lease_revoke: bool,
    },
    Refused(String),
}

/// The changes that one replayed entry made to `key`, or its refusal if it tried to write the key and failed.
fn find_changes(replayed: &ReplayedEntry<'_>, key: &[u8]) -> anyhow::Result<Vec<Change>> {
    let request = InternalRaftRequest::decode(replayed.entry.data.clone().unwrap_or_default());
    // Only deeply nested transactions fail to decode here. Their changes are shown without the user.
    let request = request.unwrap_or_default();
    let decode_value = |kv: &Bytes| {
        KeyValue::decode(kv.clone())
            .map(|kv| kv.value)
            .unwrap_or_default()
    };

    let by_lease_revoke = request.lease_revoke.is_some();
    let view = &replayed.outcome.published.view;
    let revisions = replayed.outcome.changes.events_of(key, view)?;
    let events = revisions
        .iter()
        .flat_map(|batch| batch.events.iter().map(|event| (batch.revision, event)));
    let mut changes: Vec<ChangeKind> = events
        .map(|(revision, event)| {
            let old_value = event.prev.as_ref().map(decode_value);
            match event.kind {
                EventKind::Put { .. } => ChangeKind::Put {
                    old_value,
                    new_value: decode_value(&event.kv),
                    revision,
                },
                EventKind::Delete => ChangeKind::Deleted {
                    old_value,
                    revision,
                    by_lease_revoke,
                },
            }
        })
        .collect();

    // A refused request has no events, so only the request itself shows whether it concerned the key.
    let refusal = replayed
        .outcome
        .replies
        .iter()
        .find_map(|(_, reply)| reply.as_ref().err());
    if let Some(refusal) = refusal.filter(|_| changes.is_empty() && writes_key(&request, key)) {
        changes.push(ChangeKind::Refused(refusal.text().to_owned()));
    }

    let user = request.header.unwrap_or_default().username;
    let to_change = |kind| Change {
        time: replayed.time,
        index: replayed.entry.index.unwrap_or_default(),
        user: user.clone(),
        kind,
    };
    Ok(changes.into_iter().map(to_change).collect())
}

/// Whether a request would write a key.
fn writes_key(request: &InternalRaftRequest, key: &[u8]) -> bool {
    let is_put = request.put.as_ref().is_some_and(|put| put.key == key);
    let delete = request.delete_range.as_ref();
    let txn = request.txn.as_ref();
    is_put
        || delete.is_some_and(|delete| deletes_key(delete, key))
        || txn.is_some_and(|txn| txn_writes_key(txn, key))
}

fn deletes_key(delete: &DeleteRangeRequest, key: &[u8]) -> bool {
    match &delete.range_end[..] {
        [] => delete.key == key,
        // A range end of one zero byte means all keys from `key` on.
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

/// Prints the values of a key, and hides those that `cairn history` hides.
#[derive(Clone, Copy)]
struct Values<'a> {
    key: &'a [u8],
    secrets: Secrets,
}

impl Values<'_> {
    fn is_hidden(self, value: &[u8]) -> bool {
        Shown::new(self.key, value, self.secrets).is_hidden
    }

    /// Quotes and escapes a value, and truncates a long one.
    fn to_text(self, value: &[u8]) -> String {
        if self.is_hidden(value) {
            return format!("(hidden without --show-secrets, {} bytes)", value.len());
        }
        let text: String = String::from_utf8_lossy(value).escape_debug().collect();
        match text.char_indices().nth(MAX_SHOWN_CHARS) {
            Some((end, _)) => format!("\"{}\"… ({} bytes)", &text[..end], value.len()),
            None => format!("\"{text}\""),
        }
    }

    fn to_json(self, value: &[u8]) -> Value {
        if self.is_hidden(value) {
            return json!({ "isHidden": true, "bytes": value.len() });
        }
        BASE64_STANDARD.encode(value).into()
    }
}

impl Change {
    fn to_text(&self, values: Values<'_>) -> String {
        let time =
            units::format_millis(self.time).unwrap_or_else(|| "at an unknown time".to_owned());
        let user = match self.user.as_str() {
            "" => String::new(),
            user => format!(" by {user}"),
        };
        let describe_old = |value: &Option<Bytes>| match value {
            Some(value) => format!(", before {}", values.to_text(value)),
            None => String::new(),
        };

        match &self.kind {
            ChangeKind::Put {
                old_value,
                new_value,
                revision,
            } => format!(
                "{time} revision {revision}: put{user} {}{}",
                values.to_text(new_value),
                describe_old(old_value)
            ),
            ChangeKind::Deleted {
                old_value,
                revision,
                by_lease_revoke,
            } => {
                let cause = if *by_lease_revoke {
                    " with its lease"
                } else {
                    ""
                };
                format!(
                    "{time} revision {revision}: deleted{cause}{user}{}",
                    describe_old(old_value)
                )
            }
            ChangeKind::Refused(reason) => {
                format!("{time} index {}: refused{user}: {reason}", self.index)
            }
        }
    }

    fn to_json(&self, values: Values<'_>) -> Value {
        let encode = |value: &Option<Bytes>| value.as_ref().map(|value| values.to_json(value));
        let mut object = json!({ "time": units::format_millis(self.time), "index": self.index, "user": self.user });
        let details = match &self.kind {
            ChangeKind::Put {
                old_value,
                new_value,
                revision,
            } => json!({ "change": "put", "revision": revision, "before": encode(old_value),
                "after": values.to_json(new_value) }),
            ChangeKind::Deleted {
                old_value,
                revision,
                by_lease_revoke,
            } => json!({ "change": "delete", "revision": revision, "before": encode(old_value),
                "withLease": by_lease_revoke }),
            ChangeKind::Refused(reason) => json!({ "change": "refused", "reason": reason }),
        };
        if let (Value::Object(object), Value::Object(details)) = (&mut object, details) {
            object.extend(details);
        }
        object
    }
}
