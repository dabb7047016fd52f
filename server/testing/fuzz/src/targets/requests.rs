//! Client requests: static validation, the cost of a request, and its log text.

use api::checks;
use prost::Message;
use proto::{
    etcdserverpb::{
        Compare, DeleteRangeRequest, InternalRaftRequest, PutRequest, RangeRequest, RequestHeader,
        RequestOp, TxnRequest, WatchRequest, compare,
        range_request::{SortOrder, SortTarget},
        request_op::Request,
        watch_create_request::FilterType,
        watch_request,
    },
    text::Text,
};
use state::{cost, validate};

const MAX_OPS: usize = 128;

/// Decodes the input as each kind of request. Results are mostly ignored: the target looks for panics.
pub(super) fn check(input: &[u8]) {
    if let Ok(range) = RangeRequest::decode(input) {
        let _ = checks::validate_range(&range);
        let _ = Text(&range).to_string();
    }

    if let Ok(put) = PutRequest::decode(input) {
        let _ = checks::validate_put(&put);
        assert!(cost::put(&put) >= 0);
        let _ = Text(&put).to_string();
    }

    if let Ok(delete) = DeleteRangeRequest::decode(input) {
        let _ = checks::validate_delete_range(&delete);
        let _ = Text(&delete).to_string();
    }

    if let Ok(txn) = TxnRequest::decode(input) {
        assert!(cost::txn(&txn) >= 0);
        let _ = Text(&txn).to_string();
        if checks::validate_txn(&txn, MAX_OPS).is_ok() {
            let request = InternalRaftRequest {
                header: Some(RequestHeader {
                    id: 1,
                    ..RequestHeader::default()
                }),
                txn: Some(txn),
                ..InternalRaftRequest::default()
            };
            // Every member must be able to decode a request that passed validation.
            if validate::check_request(&request).is_ok() {
                let decoded = InternalRaftRequest::decode(&request.encode_to_vec()[..]);
                assert_eq!(decoded.as_ref(), Ok(&request));
            }
        }
    }

    let _ = WatchRequest::decode(input);
}

/// A seed transaction with a comparison, each kind of operation, and a nested transaction.
pub(super) fn transaction() -> TxnRequest {
    let put = RequestOp {
        request: Some(Request::RequestPut(PutRequest {
            key: "a".into(),
            value: "v".into(),
            ..PutRequest::default()
        })),
    };
    let range = RequestOp {
        request: Some(Request::RequestRange(RangeRequest {
            key: "a".into(),
            range_end: "c".into(),
            limit: 2,
            sort_order: SortOrder::Descend as i32,
            sort_target: SortTarget::Mod as i32,
            ..RangeRequest::default()
        })),
    };
    let delete = RequestOp {
        request: Some(Request::RequestDeleteRange(DeleteRangeRequest {
            key: "b".into(),
            range_end: "\0".into(),
            prev_kv: true,
        })),
    };
    let inner = RequestOp {
        request: Some(Request::RequestTxn(TxnRequest {
            success: vec![put.clone()],
            failure: vec![delete],
            ..TxnRequest::default()
        })),
    };

    TxnRequest {
        compare: vec![Compare {
            result: compare::CompareResult::Greater as i32,
            target: compare::CompareTarget::Value as i32,
            key: "a".into(),
            range_end: "b".into(),
            target_union: Some(compare::TargetUnion::Value("v".into())),
        }],
        success: vec![inner, range],
        failure: vec![put],
    }
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let range = RangeRequest {
        key: "a".into(),
        range_end: "b".into(),
        limit: 5,
        revision: 3,
        sort_order: SortOrder::Ascend as i32,
        sort_target: SortTarget::Value as i32,
        serializable: true,
        min_mod_revision: 2,
        ..RangeRequest::default()
    };
    let put = PutRequest {
        key: "a".into(),
        value: "value".into(),
        lease: 7,
        prev_kv: true,
        ..PutRequest::default()
    };
    let watch = WatchRequest {
        request_union: Some(watch_request::RequestUnion::CreateRequest(
            proto::etcdserverpb::WatchCreateRequest {
                key: "a".into(),
                range_end: "b".into(),
                start_revision: 2,
                filters: vec![FilterType::Noput as i32, FilterType::Nodelete as i32],
                ..Default::default()
            },
        )),
    };

    vec![
        range.encode_to_vec(),
        put.encode_to_vec(),
        transaction().encode_to_vec(),
        watch.encode_to_vec(),
    ]
}
