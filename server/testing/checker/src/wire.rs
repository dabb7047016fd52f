//! Conversions between etcd's messages and recorded histories, for real and simulated members.

use bytes::Bytes;
use proto::{
    etcdserverpb::{
        Compare, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest,
        RangeResponse, RequestOp, ResponseOp, TxnRequest, TxnResponse, compare, request_op,
        response_op,
    },
    mvccpb,
};

use crate::{
    Comparison, Event, EventKind, KeyRange, KeyValue, Request, ResponseKind, Target, Txn, TxnOp,
    TxnResult,
};

/// Builds etcd's request for a recorded range.
pub fn to_range(keys: &KeyRange, limit: i64, revision: i64, count_only: bool) -> RangeRequest {
    RangeRequest {
        key: keys.key.clone(),
        range_end: keys.end.clone(),
        limit,
        revision,
        count_only,
        ..RangeRequest::default()
    }
}

/// Builds etcd's request for a recorded put.
pub fn to_put(key: &Bytes, value: &Bytes, lease: i64, prev_kv: bool) -> PutRequest {
    PutRequest {
        key: key.clone(),
        value: value.clone(),
        lease,
        prev_kv,
        ..PutRequest::default()
    }
}

/// Builds etcd's request for a recorded delete.
pub fn to_delete(keys: &KeyRange, prev_kv: bool) -> DeleteRangeRequest {
    DeleteRangeRequest {
        key: keys.key.clone(),
        range_end: keys.end.clone(),
        prev_kv,
    }
}

/// Builds etcd's request for a recorded transaction.
pub fn to_txn(txn: &Txn) -> TxnRequest {
    TxnRequest {
        compare: txn.compares.iter().map(to_compare).collect(),
        success: txn.then.iter().map(to_op).collect(),
        failure: txn.otherwise.iter().map(to_op).collect(),
    }
}

fn to_op(op: &TxnOp) -> RequestOp {
    let request = match op {
        TxnOp::Range {
            keys,
            limit,
            revision,
            count_only,
        } => {
            let range = to_range(keys, *limit, *revision, *count_only);
            request_op::Request::RequestRange(range)
        }
        TxnOp::Put {
            key,
            value,
            lease,
            prev_kv,
        } => request_op::Request::RequestPut(to_put(key, value, *lease, *prev_kv)),
        TxnOp::Delete { keys, prev_kv } => {
            request_op::Request::RequestDeleteRange(to_delete(keys, *prev_kv))
        }
    };
    RequestOp {
        request: Some(request),
    }
}

fn to_compare(compare: &crate::Compare) -> Compare {
    use compare::{CompareResult, CompareTarget, TargetUnion};
    let result = match compare.comparison {
        Comparison::Equal => CompareResult::Equal,
        Comparison::NotEqual => CompareResult::NotEqual,
        Comparison::Greater => CompareResult::Greater,
        Comparison::Less => CompareResult::Less,
    };
    let (target, union) = match &compare.target {
        Target::Value(value) => (CompareTarget::Value, TargetUnion::Value(value.clone())),
        Target::Version(version) => (CompareTarget::Version, TargetUnion::Version(*version)),
        Target::CreateRevision(revision) => (
            CompareTarget::Create,
            TargetUnion::CreateRevision(*revision),
        ),
        Target::ModRevision(revision) => (CompareTarget::Mod, TargetUnion::ModRevision(*revision)),
        Target::Lease(lease) => (CompareTarget::Lease, TargetUnion::Lease(*lease)),
    };
    Compare {
        result: result as i32,
        target: target as i32,
        key: compare.keys.key.clone(),
        range_end: compare.keys.end.clone(),
        target_union: Some(union),
    }
}

fn key_range(key: &Bytes, end: &Bytes) -> KeyRange {
    KeyRange {
        key: key.clone(),
        end: end.clone(),
    }
}

/// Converts etcd's range request into its recorded form, for requests that were captured from another client.
///
/// # Panics
/// If it has an option that a history cannot hold.
pub fn from_range_request(request: &RangeRequest) -> Request {
    let keys = key_range(&request.key, &request.range_end);
    // Rebuild the request from the recorded fields alone. Any difference is an option that would be lost.
    let rebuilt = RangeRequest {
        serializable: request.serializable,
        ..to_range(&keys, request.limit, request.revision, request.count_only)
    };
    assert_eq!(*request, rebuilt, "a range that cannot be recorded");
    Request::Range {
        keys,
        limit: request.limit,
        revision: request.revision,
        serializable: request.serializable,
        count_only: request.count_only,
    }
}

/// Converts etcd's transaction request into its recorded form, for requests that were captured from another client.
///
/// # Panics
/// If it has an option or a nested transaction, which a history cannot hold.
pub fn from_txn_request(request: &TxnRequest) -> Txn {
    use compare::{CompareResult, TargetUnion};
    let from_op = |op: &RequestOp| match op.request.as_ref()? {
        request_op::Request::RequestRange(range) => Some(TxnOp::Range {
            keys: key_range(&range.key, &range.range_end),
            limit: range.limit,
            revision: range.revision,
            count_only: range.count_only,
        }),
        request_op::Request::RequestPut(put) => Some(TxnOp::Put {
            key: put.key.clone(),
            value: put.value.clone(),
            lease: put.lease,
            prev_kv: put.prev_kv,
        }),
        request_op::Request::RequestDeleteRange(delete) => Some(TxnOp::Delete {
            keys: key_range(&delete.key, &delete.range_end),
            prev_kv: delete.prev_kv,
        }),
        // A history cannot hold a nested transaction. Dropping it makes the assertion below fail.
        request_op::Request::RequestTxn(_) => None,
    };

    let from_compare = |compare: &Compare| {
        Some(crate::Compare {
            keys: key_range(&compare.key, &compare.range_end),
            comparison: match compare.result() {
                CompareResult::Equal => Comparison::Equal,
                CompareResult::NotEqual => Comparison::NotEqual,
                CompareResult::Greater => Comparison::Greater,
                CompareResult::Less => Comparison::Less,
            },
            target: match compare.target_union.clone()? {
                TargetUnion::Value(value) => Target::Value(value),
                TargetUnion::Version(version) => Target::Version(version),
                TargetUnion::CreateRevision(revision) => Target::CreateRevision(revision),
                TargetUnion::ModRevision(revision) => Target::ModRevision(revision),
                TargetUnion::Lease(lease) => Target::Lease(lease),
            },
        })
    };

    let txn = Txn {
        compares: request.compare.iter().filter_map(from_compare).collect(),
        then: request.success.iter().filter_map(from_op).collect(),
        otherwise: request.failure.iter().filter_map(from_op).collect(),
    };
    // Convert back, to prove that no option or operation was lost.
    assert_eq!(
        *request,
        to_txn(&txn),
        "a transaction that cannot be recorded"
    );
    txn
}

/// Converts the response to a range.
pub fn from_range(response: RangeResponse) -> ResponseKind {
    ResponseKind::Range {
        kvs: response.kvs.into_iter().map(from_kv).collect(),
        more: response.more,
        count: response.count,
    }
}

/// Converts the response to a put.
pub fn from_put(response: PutResponse) -> ResponseKind {
    ResponseKind::Put {
        prev: response.prev_kv.map(from_kv),
    }
}

/// Converts the response to a delete.
pub fn from_delete(response: DeleteRangeResponse) -> ResponseKind {
    ResponseKind::Delete {
        deleted: response.deleted,
        prev_kvs: response.prev_kvs.into_iter().map(from_kv).collect(),
    }
}

/// Converts the response to a transaction.
///
/// # Panics
/// If it contains a response that a recorded transaction cannot hold.
pub fn from_txn(response: TxnResponse) -> ResponseKind {
    let from_op = |op: ResponseOp| match op.response {
        Some(response_op::Response::ResponseRange(range)) => from_range(range),
        Some(response_op::Response::ResponsePut(put)) => from_put(put),
        Some(response_op::Response::ResponseDeleteRange(delete)) => from_delete(delete),
        other => panic!("no client asked for {other:?}"),
    };
    ResponseKind::Txn(TxnResult {
        succeeded: response.succeeded,
        responses: response.responses.into_iter().map(from_op).collect(),
    })
}

/// Converts etcd's key-value pair into its recorded form.
pub fn from_kv(kv: mvccpb::KeyValue) -> KeyValue {
    KeyValue {
        key: kv.key,
        value: kv.value,
        create_revision: kv.create_revision,
        mod_revision: kv.mod_revision,
        version: kv.version,
        lease: kv.lease,
    }
}

/// Converts an event of a watch response.
///
/// # Panics
/// If the event has no key, which a valid event always has.
pub fn from_event(event: mvccpb::Event) -> Event {
    Event {
        kind: match event.r#type() {
            mvccpb::event::EventType::Put => EventKind::Put,
            mvccpb::event::EventType::Delete => EventKind::Delete,
        },
        kv: from_kv(event.kv.expect("an event has a key")),
        prev: event.prev_kv.map(from_kv),
    }
}
