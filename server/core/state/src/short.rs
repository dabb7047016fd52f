//! Recognizes requests that touch only a few rows, whatever the store holds. They need no thread of their own.

use proto::{
    etcdserverpb::{RequestOp, TxnRequest, request_op::Request},
    raftpb::{Entry, EntryType},
};

use crate::request;

/// Maximum number of comparisons and operations of a short transaction.
const MAX_PARTS: usize = 8;
/// Maximum size of a short entry.
const MAX_BYTES: usize = 64 << 10;

/// Whether an entry is a put, a lease grant, a deletion of one key, or a short transaction.
pub fn is_short(entry: &Entry) -> bool {
    let is_normal = entry.r#type.unwrap_or_default() == EntryType::EntryNormal as i32;
    let data = entry
        .data
        .clone()
        .filter(|data| is_normal && data.len() <= MAX_BYTES);
    data.and_then(|data| request::decode(data).ok())
        .is_some_and(|r| {
            r.put.is_some()
                || r.lease_grant.is_some()
                || r.delete_range.is_some_and(|r| r.range_end.is_empty())
                || r.txn.is_some_and(|r| is_short_txn(&r))
        })
}

/// Whether a transaction names only a few single keys.
pub fn is_short_txn(r: &TxnRequest) -> bool {
    let is_single = |op: &RequestOp| match &op.request {
        Some(Request::RequestPut(_)) | None => true,
        Some(Request::RequestRange(r)) => r.range_end.is_empty(),
        Some(Request::RequestDeleteRange(r)) => r.range_end.is_empty(),
        Some(Request::RequestTxn(_)) => false,
    };
    r.compare.len() + r.success.len() + r.failure.len() <= MAX_PARTS
        && r.compare.iter().all(|compare| compare.range_end.is_empty())
        && r.success.iter().chain(&r.failure).all(is_single)
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use proto::etcdserverpb::{
        Compare, DeleteRangeRequest, InternalRaftRequest, LeaseRevokeRequest, PutRequest,
    };

    use super::*;

    fn is_short_request(change: impl FnOnce(&mut InternalRaftRequest)) -> bool {
        let mut request = InternalRaftRequest::default();
        change(&mut request);
        is_short(&Entry {
            data: Some(request.encode_to_vec().into()),
            ..Entry::default()
        })
    }

    #[test]
    fn range_and_revoke_requests_are_not_short() {
        let delete = |range_end: &'static str| DeleteRangeRequest {
            range_end: range_end.into(),
            ..DeleteRangeRequest::default()
        };
        let txn = |compared_end: &'static str, deleted_end| TxnRequest {
            compare: vec![Compare {
                range_end: compared_end.into(),
                ..Compare::default()
            }],
            failure: vec![RequestOp {
                request: Some(Request::RequestDeleteRange(delete(deleted_end))),
            }],
            ..TxnRequest::default()
        };
        assert!(is_short_request(|r| r.put = Some(PutRequest::default())));
        assert!(is_short_request(|r| r.delete_range = Some(delete(""))));
        assert!(is_short_request(|r| r.txn = Some(txn("", ""))));
        assert!(!is_short_request(|r| r.delete_range = Some(delete("z"))));
        assert!(!is_short_request(|r| r.txn = Some(txn("z", ""))));
        assert!(!is_short_request(|r| r.txn = Some(txn("", "z"))));
        let revoke = Some(LeaseRevokeRequest::default());
        assert!(!is_short_request(|r| r.lease_revoke = revoke));
        assert!(!is_short_request(|_| {}));
    }
}
