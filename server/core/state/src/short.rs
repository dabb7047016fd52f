//! Recognizes short requests: those that are quick to execute, because they touch only a few rows however large the
//! store is. They can run on the caller's thread without blocking it for long.

use proto::{
    etcdserverpb::{RequestOp, TxnRequest, request_op::Request},
    raftpb::{Entry, EntryType},
};

use crate::request;

/// Maximum number of comparisons and operations of a short transaction.
const MAX_COMPARES_AND_OPS: usize = 8;
/// Maximum size of a short entry.
const MAX_BYTES: usize = 64 << 10;

/// Whether an entry is a put, a lease grant, a deletion of one key, or a short transaction.
pub fn is_short(entry: &Entry) -> bool {
    let is_normal = entry.r#type.unwrap_or_default() == EntryType::EntryNormal as i32;
    let data = entry
        .data
        .clone()
        .filter(|data| is_normal && data.len() <= MAX_BYTES);
    let Some(Ok(request)) = data.map(request::decode) else {
        return false;
    };
    request.put.is_some()
        || request.lease_grant.is_some()
        || request
            .delete_range
            .is_some_and(|delete| delete.range_end.is_empty())
        || request.txn.is_some_and(|txn| is_short_txn(&txn))
}

/// Whether a transaction names only a few single keys.
pub fn is_short_txn(txn: &TxnRequest) -> bool {
    let touches_single_key = |op: &RequestOp| match &op.request {
        Some(Request::RequestPut(_)) | None => true,
        Some(Request::RequestRange(r)) => r.range_end.is_empty(),
        Some(Request::RequestDeleteRange(r)) => r.range_end.is_empty(),
        Some(Request::RequestTxn(_)) => false,
    };
    txn.compare.len() + txn.success.len() + txn.failure.len() <= MAX_COMPARES_AND_OPS
        && txn
            .compare
            .iter()
            .all(|compare| compare.range_end.is_empty())
        && txn
            .success
            .iter()
            .chain(&txn.failure)
            .all(touches_single_key)
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use proto::etcdserverpb::{
        Compare, DeleteRangeRequest, InternalRaftRequest, LeaseRevokeRequest, PutRequest,
    };

    use super::*;

    fn is_short_request(fill_request: impl FnOnce(&mut InternalRaftRequest)) -> bool {
        let mut request = InternalRaftRequest::default();
        fill_request(&mut request);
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
        // An empty range end means a single key; "z" makes it a range. `txn` takes the compared and the deleted end.
        assert!(is_short_request(|r| r.put = Some(PutRequest::default())));
        assert!(is_short_request(|r| r.delete_range = Some(delete(""))));
        assert!(is_short_request(|r| r.txn = Some(txn("", ""))));
        assert!(!is_short_request(|r| r.delete_range = Some(delete("z"))));
        assert!(!is_short_request(|r| r.txn = Some(txn("z", ""))));
        assert!(!is_short_request(|r| r.txn = Some(txn("", "z"))));
        let revoke = Some(LeaseRevokeRequest::default());
        assert!(!is_short_request(|r| r.lease_revoke = revoke));
        // An empty request is of no known type.
        assert!(!is_short_request(|_| {}));
    }
}
