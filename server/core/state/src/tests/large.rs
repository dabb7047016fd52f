//! Tests of small log entries that touch much data.

use std::sync::Arc;

use mvcc::{Family, MemEngine, Read};
use proto::etcdserverpb::{
    DeleteRangeRequest, InternalRaftRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
    request_op::Request,
};

use super::{Log, NO_LEASE, NOW, open_machine};
use crate::{Error, Reply};

const VALUE_BYTES: usize = 1 << 20;

fn log_with_three_large_values() -> Log {
    let mut log = Log::default();
    for key in ["a", "b", "c"] {
        log.put(key, &"v".repeat(VALUE_BYTES), NO_LEASE);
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
    let range = Request::RequestRange(RangeRequest {
        key: "a".into(),
        range_end: "z".into(),
        ..RangeRequest::default()
    });
    let delete = Request::RequestDeleteRange(DeleteRangeRequest {
        key: "b".into(),
        range_end: "z".into(),
        prev_kv: true,
    });

    // Each transaction returns two or three of the large values.
    for ops in [
        vec![range, put("0")],
        vec![delete],
        vec![put("a"), put("b")],
    ] {
        let mut log = log_with_three_large_values();
        let id = log.append_request(txn(ops));
        // Applies the log. Returns the reply to the transaction, and the store's hash and counters afterwards.
        let apply = |is_awaited: bool, max_bytes: usize| {
            let engine = Arc::new(MemEngine::default());
            let mut machine = open_machine(&engine);
            let mut outcome = machine
                .apply(&log.entries, NOW, &|_| is_awaited.then_some(max_bytes))
                .unwrap();
            let (reply_id, reply) = outcome.replies.pop().unwrap();
            assert_eq!(reply_id, id);
            let view = &outcome.published.view;
            let counters = view.snapshot().get(Family::Meta, b"cairn_store").unwrap();
            (reply, (view.hash_kv(0).unwrap(), counters.unwrap()))
        };

        let (awaited, not_awaited) = (true, false);
        let (ample_limit, tight_limit) = (4 * VALUE_BYTES, 3 * VALUE_BYTES / 2);
        let (reply, state) = apply(awaited, ample_limit);
        assert!(matches!(reply, Ok(Reply::Txn(_))));
        // The state is the same if the response is too large, or if no client waits for it.
        let too_large = Err(Error::AppliedWithoutResponse);
        assert_eq!(apply(awaited, tight_limit), (too_large, state.clone()));
        assert_eq!(apply(not_awaited, ample_limit), (Ok(Reply::Done), state));
    }
}

#[test]
fn batch_ends_early_after_copying_long_values() {
    let mut log = log_with_three_large_values();
    // With `ignore_value`, each of these short entries copies the existing value of 1 MiB.
    for _ in 0..40 {
        log.append_request(txn([Request::RequestPut(PutRequest {
            key: "a".into(),
            ignore_value: true,
            ..PutRequest::default()
        })]));
    }

    let mut machine = open_machine(&Arc::new(MemEngine::default()));
    let mut rest = &log.entries[..];
    let mut reply_ids = Vec::new();
    while !rest.is_empty() {
        let response_limit = |_: u64| Some(usize::MAX);
        let outcome = machine.apply(rest, NOW, &response_limit).unwrap();
        // A batch ends with the entry at which it reaches 8 MiB, so it stays below 10 values of 1 MiB.
        let with_previous_values = false;
        assert!(outcome.changes.event_bytes(with_previous_values) < 10 * VALUE_BYTES);
        rest = outcome.rest_of(rest);
        reply_ids.extend(outcome.replies.into_iter().map(|(id, _)| id));
    }
    // All 3 + 40 entries are answered in order, and each has added one to the initial revision 1.
    assert_eq!(reply_ids, (1..=43).collect::<Vec<u64>>());
    assert_eq!(machine.published().view.revision(), 44);
}

#[test]
fn batch_ends_early_after_many_puts() {
    let mut log = log_with_three_large_values();
    let put = Request::RequestPut(PutRequest {
        key: "small".into(),
        ..PutRequest::default()
    });
    for _ in 0..crate::machine::MAX_BATCH_PUTS + 10 {
        log.append_request(txn([put.clone()]));
    }

    let mut machine = open_machine(&Arc::new(MemEngine::default()));
    let response_limit = |_: u64| None;
    let first = machine.apply(&log.entries, NOW, &response_limit).unwrap();
    assert_eq!(first.changes.len(), crate::machine::MAX_BATCH_PUTS);
    let rest = first.rest_of(&log.entries);
    let second = machine.apply(rest, NOW, &response_limit).unwrap();
    assert!(second.rest_of(rest).is_empty());
}
