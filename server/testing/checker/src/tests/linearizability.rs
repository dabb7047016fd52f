//! The search without a log.

use super::correct_store::{Rng, Store, delete, get, key, operation, put};
use crate::{
    Compare, Comparison, KeyRange, Operation, Outcome, Request, Response, ResponseKind, Target,
    Txn, TxnOp, TxnResult, Violation, check_keys,
};

/// Overlapping operations on a few keys. Some get no response, whether or not they were applied.
fn random_operations(seed: u64) -> Vec<Operation> {
    let mut rng = Rng(seed);
    let mut store = Store::new();
    let mut operations = Vec::new();
    for n in 0..200 {
        let now = 1000 + n * 100;
        let name = format!("k{}", rng.below(3));
        let request = match rng.below(4) {
            0 => put(&name, &format!("v{n}")),
            1 => delete(&name),
            _ => get(&name),
        };
        let start = now - rng.below(400);
        let end = now + 1 + rng.below(400);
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

/// The outcome of a read that finds this value and version, or nothing.
fn read_returning(value: Option<(&str, i64)>) -> Outcome {
    let kvs = value.map(|(value, version)| crate::KeyValue {
        key: key("a"),
        value: key(value),
        version,
        ..crate::KeyValue::default()
    });
    done(ResponseKind::Range {
        count: i64::from(kvs.is_some()),
        kvs: kvs.into_iter().collect(),
        more: false,
    })
}

fn done(kind: ResponseKind) -> Outcome {
    Outcome::Done(Response { revision: 0, kind })
}

fn put_succeeded() -> Outcome {
    done(ResponseKind::Put { prev: None })
}

fn is_rejected(operations: &[Operation]) -> bool {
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
            200,
            "seed {seed}"
        );
    }
}

#[test]
fn altered_read_is_not_linearizable() {
    let mut rejected = 0;
    for seed in 0..50 {
        let mut operations = random_operations(seed);
        operations
            .iter_mut()
            .filter_map(|operation| match &mut operation.outcome {
                Outcome::Done(Response {
                    kind: ResponseKind::Range { kvs, .. },
                    ..
                }) => kvs.first_mut(),
                _ => None,
            })
            .last()
            .unwrap()
            .value = key("v0");
        rejected += usize::from(is_rejected(&operations));
    }
    assert_eq!(rejected, 50);
}

#[test]
fn stale_read_is_not_linearizable() {
    let mut operations = vec![
        operation(put("a", "1"), 0, Some(10), put_succeeded()),
        operation(put("a", "2"), 20, Some(30), put_succeeded()),
        operation(get("a"), 40, Some(50), read_returning(Some(("1", 1)))),
    ];
    assert!(is_rejected(&operations));

    // During the second write either value may be read, but not the old one after the new one.
    operations[2].start = 25;
    check_keys(&operations).unwrap();
    operations.push(operation(
        get("a"),
        22,
        Some(23),
        read_returning(Some(("2", 2))),
    ));
    assert!(is_rejected(&operations));
}

#[test]
fn unanswered_write_applies_once_after_its_start() {
    let unknown = operation(put("a", "2"), 20, None, Outcome::Unknown);
    let ending_with = |outcome| {
        vec![
            operation(put("a", "1"), 0, Some(10), put_succeeded()),
            unknown.clone(),
            operation(get("a"), 40, Some(50), outcome),
        ]
    };
    check_keys(&ending_with(read_returning(Some(("1", 1))))).unwrap();
    check_keys(&ending_with(read_returning(Some(("2", 2))))).unwrap();
    assert!(is_rejected(&ending_with(read_returning(Some(("2", 3))))));
    let mut early = ending_with(read_returning(Some(("2", 2))));
    early[1].start = 60;
    assert!(is_rejected(&early));
}

#[test]
fn only_one_concurrent_create_succeeds() {
    let create = |value: &str| {
        Request::Txn(Txn {
            compares: vec![Compare {
                keys: KeyRange::one(key("a")),
                comparison: Comparison::Equal,
                target: Target::CreateRevision(0),
            }],
            then: vec![TxnOp::Put {
                key: key("a"),
                value: key(value),
                lease: 0,
                prev_kv: false,
            }],
            otherwise: Vec::new(),
        })
    };

    let txn_outcome = |succeeded| {
        let put = ResponseKind::Put { prev: None };
        done(ResponseKind::Txn(TxnResult {
            succeeded,
            responses: succeeded.then_some(put).into_iter().collect(),
        }))
    };

    let mut operations = vec![
        operation(create("1"), 0, Some(100), txn_outcome(false)),
        operation(create("2"), 0, Some(100), txn_outcome(true)),
    ];
    check_keys(&operations).unwrap();
    operations[0].outcome = txn_outcome(true);
    assert!(is_rejected(&operations));
}

#[test]
fn range_delete_is_reported_as_unsupported() {
    let all = Request::Delete {
        keys: KeyRange::all(),
        prev_kv: false,
    };
    let operations = [operation(all, 0, None, Outcome::Unknown)];
    let violation = check_keys(&operations).unwrap_err();
    assert!(
        matches!(violation, Violation::Unsupported { .. }),
        "{violation:?}"
    );
}
