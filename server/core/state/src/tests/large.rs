//! Short entries that touch much data.

use std::sync::Arc;

use mvcc::{Family, MemEngine, Read};
use proto::etcdserverpb::{
    DeleteRangeRequest, InternalRaftRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
    request_op::Request,
};

use super::{Log, NOW, open};
use crate::{Error, Reply};

const VALUE: usize = 1 << 20;

fn filled() -> Log {
    let mut log = Log::default();
    for key in ["a", "b", "c"] {
        log.put(key, &"v".repeat(VALUE), 0);
    }
    log
}

fn txn(ops: impl IntoIterator<Item = Request>) -> InternalRaftRequest {
    let ops = ops.into_iter().map(|op| RequestOp { request: Some(op) });
    InternalRaftRequest {
        txn: Some(TxnRequest {
            success: ops.collect(),
            ..TxnRequest::default()
        }),
        ..InternalRaftRequest::default()
    }
}

#[test]
fn response_limit_never_affects_changes() {
    let put = |key: &'static str| {
        Request::RequestPut(PutRequest {
            key: key.into(),
            prev_kv: true,
            ..PutRequest::default()
        })
    };
    let list = Request::RequestRange(RangeRequest {
        key: "a".into(),
        range_end: "z".into(),
        ..RangeRequest::default()
    });
    let delete = Request::RequestDeleteRange(DeleteRangeRequest {
        key: "b".into(),
        range_end: "z".into(),
        prev_kv: true,
    });

    for ops in [vec![list, put("0")], vec![delete], vec![put("a"), put("b")]] {
        let mut log = filled();
        let id = log.request(txn(ops));
        let apply = |is_wanted: bool, max_bytes: usize| {
            let engine = Arc::new(MemEngine::default());
            let mut machine = open(&engine);
            machine.limit_responses(max_bytes);
            let mut outcome = machine.apply(&log.entries, NOW, &|_| is_wanted).unwrap();
            let (replied, reply) = outcome.replies.pop().unwrap();
            assert_eq!(replied, id);
            let view = &outcome.published.view;
            let counters = view.snapshot().get(Family::Meta, b"cairn_store").unwrap();
            (reply, (view.hash_kv(0).unwrap(), counters.unwrap()))
        };

        let (reply, state) = apply(true, 4 * VALUE);
        assert!(matches!(reply, Ok(Reply::Txn(_))));
        let too_large = Err(Error::AppliedWithoutResponse);
        assert_eq!(apply(true, 3 * VALUE / 2), (too_large, state.clone()));
        assert_eq!(apply(false, 4 * VALUE), (Ok(Reply::Done), state));
    }
}

#[test]
fn batch_ends_early_after_copying_long_values() {
    let mut log = filled();
    for _ in 0..40 {
        log.request(txn([Request::RequestPut(PutRequest {
            key: "a".into(),
            ignore_value: true,
            ..PutRequest::default()
        })]));
    }

    let mut machine = open(&Arc::new(MemEngine::default()));
    let mut rest = &log.entries[..];
    let mut replies = Vec::new();
    while !rest.is_empty() {
        let outcome = machine.apply(rest, NOW, &|_| true).unwrap();
        assert!(outcome.changes.event_bytes(false) < 18 * VALUE);
        rest = outcome.rest_of(rest);
        replies.extend(outcome.replies.into_iter().map(|(id, _)| id));
    }
    assert_eq!(replies, (1..=43).collect::<Vec<u64>>());
    assert_eq!(machine.published().view.revision(), 44);
}

#[test]
fn batch_ends_early_after_many_puts() {
    let mut log = filled();
    let put = Request::RequestPut(PutRequest {
        key: "small".into(),
        ..PutRequest::default()
    });
    for _ in 0..crate::machine::MAX_BATCH_PUTS + 10 {
        log.request(txn([put.clone()]));
    }

    let mut machine = open(&Arc::new(MemEngine::default()));
    let first = machine.apply(&log.entries, NOW, &|_| false).unwrap();
    assert_eq!(first.changes.len(), crate::machine::MAX_BATCH_PUTS);
    let rest = first.rest_of(&log.entries);
    let second = machine.apply(rest, NOW, &|_| false).unwrap();
    assert!(second.rest_of(rest).is_empty());
}
