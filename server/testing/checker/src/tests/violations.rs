//! Injects each kind of violation into a valid history.

use super::correct_store::{Store, delete, get, key, operation, put, random_history};
use crate::{
    Base, Event, EventKind, History, KeyRange, KeyValue, Operation, Outcome, Refusal, Request,
    Response, ResponseKind, Violation, WatchRecord, WatchReport, WatchResponse, check,
};

/// Clients one after the other: operation n from time 100 n to 100 n + 50.
fn sequential_history(requests: &[Request]) -> History {
    let mut store = Store::new();
    let mut history = History::default();
    for (request, n) in requests.iter().zip(1..) {
        let response = store.apply(request);
        history.operations.push(operation(
            request.clone(),
            n * 100,
            Some(n * 100 + 50),
            Outcome::Done(response),
        ));
    }
    history.log = store.log;
    check(&history).unwrap();
    history
}

fn response(history: &mut History, index: usize) -> &mut Response {
    match &mut history.operations[index].outcome {
        Outcome::Done(response) => response,
        other => panic!("{other:?}"),
    }
}

fn three_puts() -> History {
    sequential_history(&[put("a", "1"), put("b", "2"), put("a", "3"), get("a")])
}

macro_rules! assert_violation {
    ($history:expr, $pattern:pat) => {
        let violation = check(&$history).unwrap_err();
        assert!(matches!(violation, $pattern), "{violation:?}");
    };
}

#[test]
fn lost_write_is_detected() {
    let mut history = three_puts();
    history.operations.pop();
    history.log.pop();
    assert_violation!(history, Violation::LostWrite { .. });

    // Another write has its revision.
    let mut history = three_puts();
    history.operations.pop();
    history.log[2].kv.value = key("other");
    assert_violation!(history, Violation::LostWrite { .. });
}

#[test]
fn stale_read_is_detected() {
    let mut history = three_puts();
    let old = history.log[0].kv.clone();
    *response(&mut history, 3) = Response {
        revision: 3,
        kind: ResponseKind::Range {
            kvs: vec![old],
            more: false,
            count: 1,
        },
    };
    assert_violation!(history, Violation::StaleRead { known: 4, .. });

    // The right revision with an older value.
    let mut history = three_puts();
    let old = history.log[0].kv.clone();
    let ResponseKind::Range { kvs, .. } = &mut response(&mut history, 3).kind else {
        panic!("a range")
    };
    kvs[0] = old;
    assert_violation!(history, Violation::WrongAnswer { .. });
}

#[test]
fn reordered_write_is_detected() {
    let mut history = sequential_history(&[put("a", "1"), put("b", "2")]);
    // The second write was acknowledged before the first was sent.
    (history.operations[1].start, history.operations[1].end) = (10, Some(20));
    assert_violation!(history, Violation::ReorderedWrite { known: 3, .. });
}

#[test]
fn write_visible_before_its_request_is_detected() {
    let mut history = three_puts();
    history.operations[3].start = 210;
    history.operations[3].end = Some(220);
    assert_violation!(history, Violation::VisibleEarly { .. });

    // A write without a response is seen before it is sent.
    history.operations[2].outcome = Outcome::Unknown;
    history.operations[2].end = None;
    assert_violation!(history, Violation::InventedWrite { revision: 4, .. });
}

#[test]
fn applied_refused_write_is_detected() {
    let mut history = three_puts();
    history.operations[1].outcome = Outcome::Refused(Refusal::Other);
    assert_violation!(history, Violation::RefusedWriteApplied { revision: 3, .. });
}

#[test]
fn invented_write_is_detected() {
    let mut history = three_puts();
    history.operations.remove(1);
    assert_violation!(history, Violation::InventedWrite { revision: 3, .. });
}

#[test]
fn unanswered_write_applied_twice_is_detected() {
    let mut history = sequential_history(&[put("a", "1"), put("a", "1")]);
    history.operations.pop();
    history.operations[0].outcome = Outcome::Unknown;
    assert_violation!(history, Violation::InventedWrite { revision: 3, .. });

    // A second client may have done it.
    history
        .operations
        .push(operation(put("a", "1"), 200, None, Outcome::Unknown));
    assert_eq!(check(&history).unwrap().unknown_done, 2);
}

/// The wide operation is first matched with the narrow one's revision, and must be reassigned.
#[test]
fn unanswered_writes_are_rematched() {
    let wide = Request::Delete {
        keys: KeyRange::all(),
        prev_kv: false,
    };
    let mut history = sequential_history(&[
        put("a", "1"),
        delete("a"),
        put("b", "1"),
        put("c", "1"),
        wide,
    ]);
    for index in [1, 4] {
        history.operations[index].outcome = Outcome::Unknown;
        history.operations[index].start = 1;
    }
    history.operations.swap(1, 4);
    assert_eq!(check(&history).unwrap().unknown_done, 2);
}

#[test]
fn shared_revision_is_detected() {
    let mut history = three_puts();
    let copy = history.operations[1].clone();
    history.operations.push(Operation { start: 201, ..copy });
    assert_violation!(history, Violation::SharedRevision { revision: 3, .. });
}

#[test]
fn response_with_unknown_revision_is_detected() {
    let mut history = three_puts();
    response(&mut history, 3).revision = 9;
    assert_violation!(
        history,
        Violation::UnknownRevision {
            revision: 9,
            last: 4,
            ..
        }
    );
}

#[test]
fn inconsistent_log_is_detected() {
    let mut history = three_puts();
    history.log.remove(1);
    assert_violation!(history, Violation::BrokenLog { revision: 4, .. });

    let mut history = three_puts();
    history.log[2].kv.version = 5;
    assert_violation!(history, Violation::BrokenLog { revision: 4, .. });
}

#[test]
fn member_going_back_in_time_is_detected() {
    let serializable = Request::Range {
        keys: KeyRange::one(key("a")),
        limit: 0,
        revision: 0,
        serializable: true,
        count_only: false,
    };

    let mut history = sequential_history(&[put("a", "1"), put("a", "2"), serializable]);
    let old = history.log[0].kv.clone();
    *response(&mut history, 2) = Response {
        revision: 2,
        kind: ResponseKind::Range {
            kvs: vec![old],
            more: false,
            count: 1,
        },
    };

    // Another member may lag.
    history.operations[2].member = 2;
    check(&history).unwrap();
    history.operations[2].member = 1;
    assert_violation!(
        history,
        Violation::BackInTime {
            member: 1,
            known: 3,
            ..
        }
    );
}

#[test]
fn false_refusal_is_detected() {
    let refused = |revision, refusal| {
        let request = Request::Range {
            keys: KeyRange::all(),
            limit: 0,
            revision,
            serializable: false,
            count_only: false,
        };
        operation(request, 1000, Some(1010), Outcome::Refused(refusal))
    };
    let mut history = three_puts();
    history.operations.push(refused(2, Refusal::Compacted));
    assert_violation!(history, Violation::FalseRefusal { .. });

    let compact = Request::Compact { revision: 3 };
    history
        .operations
        .push(operation(compact, 900, None, Outcome::Unknown));
    check(&history).unwrap();

    let mut history = three_puts();
    history.operations.push(refused(4, Refusal::FutureRevision));
    assert_violation!(history, Violation::FalseRefusal { .. });
    history.operations.pop();
    history.operations.push(refused(5, Refusal::FutureRevision));
    check(&history).unwrap();
}

#[test]
fn read_of_compacted_revision_is_detected() {
    let old = Request::Range {
        keys: KeyRange::all(),
        limit: 0,
        revision: 2,
        serializable: false,
        count_only: false,
    };
    let mut history = sequential_history(&[put("a", "1"), put("a", "2"), old]);
    let compact = Request::Compact { revision: 3 };
    let done = Outcome::Done(Response {
        revision: 3,
        kind: ResponseKind::Nothing,
    });
    history
        .operations
        .push(operation(compact, 260, Some(310), done));
    check(&history).unwrap();
    history.operations[3].end = Some(299);
    assert_violation!(history, Violation::ReadOfCompacted { compacted: 3, .. });
}

#[test]
fn early_lease_expiry_is_detected() {
    let mut history = sequential_history(&[
        Request::LeaseGrant { id: 5, ttl: 1000 },
        Request::Put {
            key: key("a"),
            value: key("1"),
            lease: 5,
            prev_kv: false,
        },
        Request::LeaseRevoke { id: 5 },
        get("a"),
    ]);

    history.operations.remove(2);
    assert_violation!(history, Violation::EarlyExpiry { lease: 5, .. });

    (history.operations[2].start, history.operations[2].end) = (1200, Some(1300));
    assert_eq!(check(&history).unwrap().expired, 1);

    history.operations.remove(0);
    assert_violation!(history, Violation::InventedWrite { revision: 3, .. });

    // For a lease from before the base, neither its grant nor its expiry time is known.
    history.operations.remove(0);
    let before = history.log.remove(0).kv;
    history.base = Base {
        revision: 2,
        kvs: vec![before],
    };
    assert_eq!(check(&history).unwrap().expired, 1);
}

#[test]
fn revoking_empty_lease_claims_no_revision() {
    let grant = Request::LeaseGrant { id: 5, ttl: 1 };
    let revoke = Request::LeaseRevoke { id: 5 };
    let mut history = sequential_history(&[
        grant.clone(),
        Request::Put {
            key: key("a"),
            value: key("1"),
            lease: 5,
            prev_kv: false,
        },
        revoke.clone(),
        get("a"),
        grant,
        revoke,
    ]);
    // The first lease expires. The response to the second revocation has the revision of that expiry.
    history.operations.remove(2);
    assert_eq!(check(&history).unwrap().expired, 1);
}

/// A watcher of all keys from revision 2 on, with one response for each revision.
fn watched_history() -> History {
    let mut history = random_history(11, 60);
    let log = history.log.clone();
    let last = log.last().unwrap().kv.mod_revision;
    let mut responses = vec![WatchResponse {
        at: 0,
        revision: 1,
        report: WatchReport::Created { from: 2 },
    }];
    let by_revision = log.chunk_by(|one, other| one.kv.mod_revision == other.kv.mod_revision);
    responses.extend(by_revision.map(|events| WatchResponse {
        at: 1_000_000,
        revision: events[0].kv.mod_revision,
        report: WatchReport::Events(events.to_vec()),
    }));
    history.watches = vec![WatchRecord {
        keys: KeyRange::all(),
        prev_kv: true,
        responses,
        reached: last,
    }];
    // An event that may be compacted may lack its previous state.
    history
        .operations
        .retain(|operation| !matches!(operation.request, Request::Compact { .. }));
    check(&history).unwrap();
    history
}

fn responses(history: &mut History) -> &mut Vec<WatchResponse> {
    &mut history.watches[0].responses
}

fn events(response: &mut WatchResponse) -> &mut Vec<Event> {
    match &mut response.report {
        WatchReport::Events(events) => events,
        other => panic!("{other:?}"),
    }
}

/// The index of a response with several events.
fn find_multi_event_response(history: &mut History) -> usize {
    responses(history)
        .iter()
        .position(
            |response| matches!(&response.report, WatchReport::Events(events) if events.len() > 1),
        )
        .unwrap()
}

#[test]
fn duplicate_event_is_detected() {
    let mut history = watched_history();
    let duplicate = responses(&mut history)[4].clone();
    responses(&mut history).insert(6, duplicate);
    assert_violation!(history, Violation::WatchDuplicate { .. });
}

#[test]
fn missing_event_is_detected() {
    let mut history = watched_history();
    responses(&mut history).remove(4);
    assert_violation!(history, Violation::WatchGap { .. });

    // Also the last one.
    let mut history = watched_history();
    responses(&mut history).pop();
    assert_violation!(history, Violation::WatchGap { .. });

    // Also one within a revision.
    let mut history = watched_history();
    let index = find_multi_event_response(&mut history);
    events(&mut responses(&mut history)[index]).remove(0);
    assert_violation!(history, Violation::WatchGap { .. });
}

#[test]
fn events_out_of_order_are_detected() {
    let mut history = watched_history();
    responses(&mut history).swap(4, 5);
    assert_violation!(history, Violation::WatchDisorder { .. });
}

#[test]
fn split_revision_is_detected() {
    let mut history = watched_history();
    let index = find_multi_event_response(&mut history);
    let mut second = responses(&mut history)[index].clone();
    events(&mut second).remove(0);
    events(&mut responses(&mut history)[index]).truncate(1);
    responses(&mut history).insert(index + 1, second);
    assert_violation!(history, Violation::WatchSplit { .. });
}

#[test]
fn early_progress_is_detected() {
    let mut history = watched_history();
    let progress = |revision| WatchResponse {
        at: 1_000_000,
        revision,
        report: WatchReport::Progress,
    };
    responses(&mut history).insert(4, progress(4));
    check(&history).unwrap();
    responses(&mut history)[4] = progress(5);
    assert_violation!(history, Violation::WatchEarlyProgress { revision: 5, .. });
}

#[test]
fn wrong_previous_value_is_detected() {
    let mut history = watched_history();
    let has_prev = |response: &WatchResponse| match &response.report {
        WatchReport::Events(events) => events[0].prev.is_some(),
        _ => false,
    };
    let index = responses(&mut history).iter().position(has_prev).unwrap();
    let event = &mut events(&mut responses(&mut history)[index])[0];
    event.prev.as_mut().unwrap().value = key("other");
    assert_violation!(history, Violation::WatchWrongPrevious { .. });

    events(&mut responses(&mut history)[index])[0].prev = None;
    assert_violation!(history, Violation::WatchWrongPrevious { .. });

    // Unless it is compacted.
    let revision = responses(&mut history)[index].revision;
    let compact = Request::Compact { revision };
    history
        .operations
        .push(operation(compact, 900_000, None, Outcome::Unknown));
    check(&history).unwrap();
}

#[test]
fn invented_or_unwatched_event_is_detected() {
    let mut history = watched_history();
    events(&mut responses(&mut history)[3])[0].kv.value = key("other");
    assert_violation!(history, Violation::WatchWrongEvent { .. });

    let mut history = watched_history();
    let invented = Event {
        kind: EventKind::Delete,
        kv: KeyValue {
            key: key("nosuch"),
            mod_revision: 5,
            ..KeyValue::default()
        },
        prev: None,
    };
    events(&mut responses(&mut history)[3]).push(invented);
    assert_violation!(history, Violation::WatchWrongEvent { .. });

    // A watcher receives events from before its start revision (etcd #20221).
    let mut history = watched_history();
    responses(&mut history)[0].report = WatchReport::Created { from: 4 };
    assert_violation!(history, Violation::WatchUnwanted { .. });
}

#[test]
fn header_older_than_events_is_detected() {
    let mut history = watched_history();
    responses(&mut history)[3].revision = 2;
    assert_violation!(history, Violation::WatchOldHeader { .. });
}

#[test]
fn resuming_at_wrong_revision_is_detected() {
    let mut history = watched_history();
    let ended = WatchResponse {
        at: 1_000_000,
        revision: 4,
        report: WatchReport::Ended,
    };
    let created = |from| WatchResponse {
        report: WatchReport::Created { from },
        ..ended.clone()
    };
    // The response at index n has revision n + 1.
    responses(&mut history).splice(4..4, [ended.clone(), created(5)]);
    check(&history).unwrap();
    responses(&mut history)[5] = created(4);
    assert_violation!(history, Violation::WatchGap { .. });
}

#[test]
fn false_watch_compaction_is_detected() {
    let mut history = watched_history();
    history.watches[0].reached = 0;
    let ended = WatchResponse {
        at: 1_000_000,
        revision: 10,
        report: WatchReport::Compacted {
            compact_revision: 8,
        },
    };
    responses(&mut history).truncate(4);
    responses(&mut history).push(ended);
    assert_violation!(
        history,
        Violation::WatchFalseCompacted {
            next: 5,
            compacted: 8,
            ..
        }
    );

    let compact = Request::Compact { revision: 8 };
    history
        .operations
        .push(operation(compact, 900_000, None, Outcome::Unknown));
    check(&history).unwrap();
}
