//! The child spans of a gRPC call, with etcd's names and attributes.

use proto::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest,
    PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest, request_op::Request,
};
use spans::{Span, attribute, start_child, text};

pub(super) fn range(request: &RangeRequest) -> Span {
    start_child("range", || {
        [
            attribute("range_begin", text(&request.key)),
            attribute("range_end", text(&request.range_end)),
            attribute("rev", request.revision),
            attribute("limit", request.limit),
            attribute("count_only", request.count_only),
            attribute("keys_only", request.keys_only),
        ]
    })
}

pub(super) fn put(request: &PutRequest) -> Span {
    start_child("put", || [attribute("key", text(&request.key))])
}

pub(super) fn delete_range(request: &DeleteRangeRequest) -> Span {
    start_child("delete_range", || {
        [
            attribute("range_begin", text(&request.key)),
            attribute("range_end", text(&request.range_end)),
        ]
    })
}

pub(super) fn txn(request: &TxnRequest) -> Span {
    let length = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
    start_child("txn", || {
        [
            attribute("compare_first_key", first_compared_key(&request.compare)),
            attribute("success_first_key", first_key(&request.success)),
            attribute("success_first_type", first_kind(&request.success)),
            attribute("success_first_lease", first_lease(&request.success)),
            attribute("compare_len", length(request.compare.len())),
            attribute("success_len", length(request.success.len())),
            attribute("failure_len", length(request.failure.len())),
            attribute("read_only", mvcc::is_read_only(request)),
        ]
    })
}

pub(super) fn compact(request: &CompactionRequest) -> Span {
    start_child("compact", || {
        [
            attribute("is_physical", request.physical),
            attribute("rev", request.revision),
        ]
    })
}

pub(super) fn lease_grant(request: &LeaseGrantRequest) -> Span {
    start_child("lease_grant", || {
        [attribute("id", request.id), attribute("ttl", request.ttl)]
    })
}

pub(super) fn lease_revoke(request: &LeaseRevokeRequest) -> Span {
    start_child("lease_revoke", || [attribute("id", request.id)])
}

pub(super) fn lease_renew(id: i64) -> Span {
    start_child("lease_renew", || [attribute("id", id)])
}

/// Starts the span of a watcher, which lasts until the watcher is cancelled or its stream ends.
pub(super) fn watch(request: &WatchCreateRequest) -> Span {
    // As in etcd, an empty key becomes the smallest key, and a range end of one zero byte becomes empty.
    let key: &[u8] = if request.key.is_empty() {
        b"\0"
    } else {
        &request.key
    };
    let end: &[u8] = if request.range_end[..] == *b"\0" {
        b""
    } else {
        &request.range_end
    };
    start_child("watch", || {
        [
            attribute("key", text(key)),
            attribute("range_end", text(end)),
            attribute("start_rev", request.start_revision),
            attribute("progress_notify", request.progress_notify),
            attribute("prev_kv", request.prev_kv),
            attribute("fragment", request.fragment),
        ]
    })
}

/// The first non-empty key of a transaction's comparisons.
fn first_compared_key(compares: &[Compare]) -> String {
    compares
        .iter()
        .find(|compare| !compare.key.is_empty())
        .map(|compare| text(&compare.key))
        .unwrap_or_default()
}

/// The first non-empty key of the operations. Nested transactions are skipped.
fn first_key(operations: &[RequestOp]) -> String {
    let mut keys = operations.iter().filter_map(|op| match &op.request {
        Some(Request::RequestPut(request)) => Some(&request.key),
        Some(Request::RequestRange(request)) => Some(&request.key),
        Some(Request::RequestDeleteRange(request)) => Some(&request.key),
        Some(Request::RequestTxn(_)) | None => None,
    });
    let key = keys.find(|key| !key.is_empty());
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

/// The lease of the first put. As in etcd, -1 if there is no put.
fn first_lease(operations: &[RequestOp]) -> i64 {
    let lease = operations.iter().find_map(|op| match &op.request {
        Some(Request::RequestPut(request)) => Some(request.lease),
        _ => None,
    });
    lease.unwrap_or(-1)
}
