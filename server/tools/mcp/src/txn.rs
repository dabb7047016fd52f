//! Builders for the conditions and operations of etcd's transactions.

use bytes::Bytes;
use proto::{
    etcdserverpb::{
        Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, ResponseHeader,
        ResponseOp,
        compare::{CompareResult, CompareTarget, TargetUnion},
        request_op::Request,
        response_op::Response,
    },
    mvccpb::KeyValue,
};

/// The condition that the key has this mod revision. Revision 0 means that the key does not exist.
pub(crate) fn has_revision(key: &Bytes, revision: i64) -> Compare {
    Compare {
        key: key.clone(),
        target: CompareTarget::Mod.into(),
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..Compare::default()
    }
}

pub(crate) fn has_lease(key: &Bytes, lease: i64) -> Compare {
    Compare {
        key: key.clone(),
        target: CompareTarget::Lease.into(),
        target_union: Some(TargetUnion::Lease(lease)),
        ..Compare::default()
    }
}

pub(crate) fn lacks_lease(key: &Bytes, lease: i64) -> Compare {
    Compare {
        result: CompareResult::NotEqual.into(),
        ..has_lease(key, lease)
    }
}

pub(crate) fn get(key: &Bytes) -> RequestOp {
    operation(Request::RequestRange(RangeRequest {
        key: key.clone(),
        ..RangeRequest::default()
    }))
}

pub(crate) fn put(key: &Bytes, value: Bytes, lease: i64) -> RequestOp {
    operation(Request::RequestPut(PutRequest {
        key: key.clone(),
        value,
        lease,
        ..PutRequest::default()
    }))
}

pub(crate) fn delete(key: &Bytes) -> RequestOp {
    operation(Request::RequestDeleteRange(DeleteRangeRequest {
        key: key.clone(),
        ..DeleteRangeRequest::default()
    }))
}

fn operation(request: Request) -> RequestOp {
    RequestOp {
        request: Some(request),
    }
}

/// The key that a [`get`] found.
pub(crate) fn into_key_value(response: ResponseOp) -> Option<KeyValue> {
    match response.response? {
        Response::ResponseRange(range) => range.kvs.into_iter().next(),
        _ => None,
    }
}

pub(crate) fn revision_of(header: Option<&ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}
