//! Estimates how long a write takes to apply. Entries are applied in their order, so a client with expensive writes must
//! have few of them in the log: each of the others' writes waits for all of those.

use budget::WRITE_OVERHEAD_BYTES;
use proto::etcdserverpb::{
    Compare, InternalRaftRequest, RequestOp, TxnRequest, compare::CompareTarget,
    request_op::Request,
};

use crate::backend::NodeBackend;

/// An operation on one key counts as much as a write of its own.
const OPERATION_BYTES: usize = WRITE_OVERHEAD_BYTES;
/// One that reads a value counts more, because the size of the value is not known.
const READ_BYTES: usize = 4 * OPERATION_BYTES;
/// What counts for each key in a range.
const VISIT_BYTES: usize = 32;

impl NodeBackend {
    /// What a write counts for among the writes on their way through the log, in addition to its size.
    pub(super) fn estimate_work_bytes(&self, request: &InternalRaftRequest) -> usize {
        match (&request.txn, &request.delete_range) {
            (Some(txn), _) => self.txn_work_bytes(txn),
            (_, Some(delete)) => self.visit_bytes(&delete.key, &delete.range_end),
            _ => 0,
        }
    }

    fn txn_work_bytes(&self, txn: &TxnRequest) -> usize {
        let of_compare = |compare: &Compare| {
            let reads_value = compare.target() == CompareTarget::Value;
            let bytes = if reads_value {
                READ_BYTES
            } else {
                OPERATION_BYTES
            };
            bytes + self.visit_bytes(&compare.key, &compare.range_end)
        };
        let of_op = |op: &RequestOp| match &op.request {
            Some(Request::RequestRange(range)) => {
                READ_BYTES + self.visit_bytes(&range.key, &range.range_end)
            }
            Some(Request::RequestDeleteRange(delete)) => {
                OPERATION_BYTES + self.visit_bytes(&delete.key, &delete.range_end)
            }
            Some(Request::RequestTxn(nested)) => OPERATION_BYTES + self.txn_work_bytes(nested),
            Some(Request::RequestPut(_)) | None => OPERATION_BYTES,
        };
        let of_branch = |ops: &[RequestOp]| ops.iter().map(of_op).sum::<usize>();
        let compares: usize = txn.compare.iter().map(of_compare).sum();
        compares + of_branch(&txn.success).max(of_branch(&txn.failure))
    }

    fn visit_bytes(&self, key: &[u8], range_end: &[u8]) -> usize {
        if range_end.is_empty() {
            return 0;
        }
        self.max_keys_in_range(key, range_end) as usize * VISIT_BYTES
    }
}
