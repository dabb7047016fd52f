//! Tests of `check_keys`, which searches for a linearizable order without a log of events.

use super::correct_store::{Rng, Store, bytes, delete, get, operation, put};
use crate::{
    Compare, Comparison, KeyRange, Operation, Outcome, Request, Response, ResponseKind, Target,
    Txn, TxnOp, TxnResult, Violation, check_keys,
};

const OPERATION_COUNT: usize = 200;

/// A linearizable history of overlapping operations on three keys. Some get no response.
fn random_operations(seed: u64) -> Vec<Operation> {
    let mut rng = Rng(seed);
    let mut store = Store::new();
    let mut operations = Vec::new();
    for request_number in 0..OPERATION_COUNT as u64 {
        // Requests take effect 100 ns apart. Each is sent up to 400 ns earlier and answered up to 400 ns later.
        let applied_at = 1000 + request_number * 100;
        let name = format!("k{}", rng.below(3));
        let request = match rng.below(4) {
            0 => put(&name, &format!("v{request_number}")),
            1 => delete(&name),
            _ => get(&name),
        };
        let start = applied_at - rng.below(400);
        let end = applied_at + 1 + rng.below(400);
        // One request in 30 is lost, and one is applied but loses its response.
        operations.push(match rng.below(30) {
            0 => operation(request, start, None, Outcome::Unknown),
            1 => {
                store.apply(&request);
                operation(request, start, None, Outcome::Unknown)
            }
            _ => {
                let outcome = Outcome::Done(store.apply(&request));
                operation(request, start, Some(end), outcome)
            }
        });
    }
    operations
}

/// The outcome of a read that finds key `a` with this value and version.
fn read_returning(value: &str, version: i64) -> Outcome {
    let kv = crate::KeyValue {
        key: bytes("a"),
        value: bytes(value),
        version,
        ..crate::KeyValue::default()
    };
    done(ResponseKind::Range {
        count: 1,
        kvs: vec![kv],
        more: false,
    })
}

/// A successful outcome. `check_keys` ignores the revision.
fn done(kind: ResponseKind) -> Outcome {
    Outcome::Done(Response { revision: 0, kind })
}

fn put_succeeded() -> Outcome {
    done(ResponseKind::Put { prev: None })
}

fn is_not_linearizable(operations: &[Operation]) -> bool {
    matches!(
        check_keys(operations),
        Err(Violation::NotLinearizable { .. })
    )
}

#[test]
fn correct_histories_are_linearizable() {
    for seed in 0..50 {
        assert_eq!(
            check_keys(&random_operations(seed)).unwrap(),
            OPERATION_COUNT,
            "seed {seed}"
        );
    }
}

#[test]
fn altered_read_is_not_linearizable() {
    let mut rejected = 0;
    for seed in 0..50 {
        let mut operations = random_operations(seed);
        // Make the last read that found a key return a value from the very start of the history.
        let last_read_kv = operations
            .iter_mut()
            .filter_map(|operation| match &mut operation.outcome {
                Outcome::Done(Response {
                    kind: ResponseKind::Range { kvs, .. },
                    ..
                }) => kvs.first_mut(),
                _ => None,
            })
            .last()
            .unwrap();
        last_read_kv.value = bytes("v0");
        rejected += usize::from(is_not_linearizable(&operations));
    }
    assert_eq!(rejected, 50);
}

#[test]
fn stale_read_is_not_linearizable() {
    // The read begins after the second put has ended, but returns the first value.
    let mut operations = vec![
        // (request, start time, end time, outcome)
        operation(put("a", "1"), 0, Some(10), put_succeeded()),
        operation(put("a", "2"), 20, Some(30), put_succeeded()),
        operation(get("a"), 40, Some(50), read_returning("1", 1)),
    ];
    assert!(is_not_linearizable(&operations));

    // A read that overlaps the second put may return the old value.
    operations[2].start = 25;
    check_keys(&operations).unwrap();

    // It must not do so once an earlier read has returned the new value.
    operations.push(operation(get("a"), 22, Some(23), read_returning("2", 2)));
    assert!(is_not_linearizable(&operations));
}

#[test]
fn unanswered_write_applies_once_after_its_start() {
    // The second put is sent at time 20 and gets no response. A read follows from time 40 to 50.
    let unanswered_put = operation(put("a", "2"), 20, None, Outcome::Unknown);
    let history_reading = |value: &str, version: i64| {
        vec![
            operation(put("a", "1"), 0, Some(10), put_succeeded()),
            unanswered_put.clone(),
            operation(get("a"), 40, Some(50), read_returning(value, version)),
        ]
    };

    // The put may be lost (version 1) or applied once (version 2), but not applied twice (version 3).
    check_keys(&history_reading("1", 1)).unwrap();
    check_keys(&history_reading("2", 2)).unwrap();
    assert!(is_not_linearizable(&history_reading("2", 3)));

    // The read cannot see the put if the put is sent after the read has ended.
    let mut read_before_put = history_reading("2", 2);
    read_before_put[1].start = 60;
    assert!(is_not_linearizable(&read_before_put));
}

#[test]
fn only_one_concurrent_create_succeeds() {
    // A transaction that writes key `a` only if it does not exist.
    let create = |value: &str| {
        Request::Txn(Txn {
            compares: vec![Compare {
                keys: KeyRange::one(bytes("a")),
                comparison: Comparison::Equal,
                target: Target::CreateRevision(0),
            }],
            then: vec![TxnOp::Put {
                key: bytes("a"),
                value: bytes(value),
                lease: 0,
                prev_kv: false,
            }],
            otherwise: Vec::new(),
        })
    };

    let txn_outcome = |succeeded: bool| {
        let responses = if succeeded {
            vec![ResponseKind::Put { prev: None }]
        } else {
            Vec::new()
        };
        done(ResponseKind::Txn(TxnResult {
            succeeded,
            responses,
        }))
    };

    // Both transactions run from time 0 to 100. One of them may succeed, but not both.
    let mut operations = vec![
        operation(create("1"), 0, Some(100), txn_outcome(false)),
        operation(create("2"), 0, Some(100), txn_outcome(true)),
    ];
    check_keys(&operations).unwrap();
    operations[0].outcome = txn_outcome(true);
    assert!(is_not_linearizable(&operations));
}

#[test]
fn range_delete_is_reported_as_unsupported() {
    let delete_all = Request::Delete {
        keys: KeyRange::all(),
        prev_kv: false,
    };
    let operations = [operation(delete_all, 0, None, Outcome::Unknown)];
    let violation = check_keys(&operations).unwrap_err();
    assert!(
        matches!(violation, Violation::Unsupported { .. }),
        "{violation:?}"
    );
}
