//! What etcd's quota charges for a request.

use proto::etcdserverpb::{PutRequest, RequestOp, TxnRequest, request_op::Request};

/// The bytes that a put is charged in addition to its key and value.
const KEY_OVERHEAD: i64 = 256;
/// The bytes that a lease grant is charged.
pub const LEASE: i64 = 64;
/// etcd's default quota, 2 GiB.
const DEFAULT_QUOTA: i64 = 2 << 30;

/// The quota in bytes for a configured value: 0 selects etcd's default, and a negative value disables the quota.
pub fn quota(setting: i64) -> Option<i64> {
    match setting {
        0 => Some(DEFAULT_QUOTA),
        setting => (setting > 0).then_some(setting),
    }
}

/// The cost of a put.
pub fn put(r: &PutRequest) -> i64 {
    KEY_OVERHEAD + (r.key.len() + r.value.len()) as i64
}

/// The cost of a transaction: that of its more expensive branch.
pub fn txn(r: &TxnRequest) -> i64 {
    let branch_cost = |ops: &[RequestOp]| -> i64 {
        let costs = ops.iter().map(|op| match &op.request {
            Some(Request::RequestPut(r)) => put(r),
            Some(Request::RequestTxn(r)) => txn(r),
            _ => 0,
        });
        costs.sum()
    };
    branch_cost(&r.success).max(branch_cost(&r.failure))
}
