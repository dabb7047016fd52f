//! The child spans of a gRPC call, with etcd's names and attributes.

use proto::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest,
    PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest, request_op::Request,
};
use spans::{Part, attribute, start_child, text};

pub(super) fn range(r: &RangeRequest) -> Part {
    start_child("range", || {
        [
            attribute("range_begin", text(&r.key)),
            attribute("range_end", text(&r.range_end)),
            attribute("rev", r.revision),
            attribute("limit", r.limit),
            attribute("count_only", r.count_only),
            attribute("keys_only", r.keys_only),
        ]
    })
}

pub(super) fn put(r: &PutRequest) -> Part {
    start_child("put", || [attribute("key", text(&r.key))])
}

pub(super) fn delete_range(r: &DeleteRangeRequest) -> Part {
    start_child("delete_range", || {
        [
            attribute("range_begin", text(&r.key)),
            attribute("range_end", text(&r.range_end)),
        ]
    })
}

pub(super) fn txn(r: &TxnRequest) -> Part {
    let length = |of: usize| i64::try_from(of).unwrap_or(i64::MAX);
    start_child("txn", || {
        let (kind, lease) = (first_kind(&r.success), first_lease(&r.success));
        [
            attribute("compare_first_key", first_compared(&r.compare)),
            attribute("success_first_key", first_key(&r.success)),
            attribute("success_first_type", kind),
            attribute("success_first_lease", lease),
            attribute("compare_len", length(r.compare.len())),
            attribute("success_len", length(r.success.len())),
            attribute("failure_len", length(r.failure.len())),
            attribute("read_only", mvcc::is_read_only(r)),
        ]
    })
}

pub(super) fn compact(r: &CompactionRequest) -> Part {
    start_child("compact", || {
        [
            attribute("is_physical", r.physical),
            attribute("rev", r.revision),
        ]
    })
}

pub(super) fn lease_grant(r: &LeaseGrantRequest) -> Part {
    start_child("lease_grant", || {
        [attribute("id", r.id), attribute("ttl", r.ttl)]
    })
}

pub(super) fn lease_revoke(r: &LeaseRevokeRequest) -> Part {
    start_child("lease_revoke", || [attribute("id", r.id)])
}

pub(super) fn lease_renew(id: i64) -> Part {
    start_child("lease_renew", || [attribute("id", id)])
}

/// Lasts from the watcher's creation until it is cancelled or its stream ends.
pub(super) fn watch(r: &WatchCreateRequest) -> Part {
    // As in etcd, an empty key becomes the smallest key, and a range end of one zero byte becomes empty.
    let key: &[u8] = if r.key.is_empty() { b"\0" } else { &r.key };
    let end: &[u8] = if r.range_end[..] == *b"\0" {
        b""
    } else {
        &r.range_end
    };
    start_child("watch", || {
        [
            attribute("key", text(key)),
            attribute("range_end", text(end)),
            attribute("start_rev", r.start_revision),
            attribute("progress_notify", r.progress_notify),
            attribute("prev_kv", r.prev_kv),
            attribute("fragment", r.fragment),
        ]
    })
}

/// The first key that is not empty.
fn first_compared(compares: &[Compare]) -> String {
    let key = compares.iter().find(|compare| !compare.key.is_empty());
    key.map(|compare| text(&compare.key)).unwrap_or_default()
}

/// The first non-empty key of the operations. Nested transactions are skipped.
fn first_key(operations: &[RequestOp]) -> String {
    let keys = operations.iter().filter_map(|op| match &op.request {
        Some(Request::RequestPut(r)) => Some(&r.key),
        Some(Request::RequestRange(r)) => Some(&r.key),
        Some(Request::RequestDeleteRange(r)) => Some(&r.key),
        Some(Request::RequestTxn(_)) | None => None,
    });
    let key = keys.into_iter().find(|key| !key.is_empty());
    key.map(|key| text(key)).unwrap_or_default()
}

fn first_kind(operations: &[RequestOp]) -> &'static str {
    let first = operations.iter().find_map(|op| op.request.as_ref());
    match first {
        Some(Request::RequestPut(_)) => "put",
        Some(Request::RequestRange(_)) => "range",
        Some(Request::RequestDeleteRange(_)) => "delete_range",
        Some(Request::RequestTxn(_)) => "txn",
        None => "",
    }
}

/// The lease of the first put; -1 when there is none.
fn first_lease(operations: &[RequestOp]) -> i64 {
    let lease = operations.iter().find_map(|op| match &op.request {
        Some(Request::RequestPut(r)) => Some(r.lease),
        _ => None,
    });
    lease.unwrap_or(-1)
}
