//! Injects each kind of violation into a valid history.

use super::correct_store::{Store, bytes, delete, get, operation, put, random_history};
use crate::{
    Base, Event, EventKind, History, KeyRange, KeyValue, Operation, Outcome, Refusal, Request,
    Response, ResponseKind, Violation, WatchRecord, WatchReport, WatchResponse, check,
};

/// A valid history in which the requests do not overlap: the first runs from time 100 to 150, the second from 200 to
/// 250, and so on. The first write gets revision 2.
fn sequential_history(requests: &[Request]) -> History {
    let mut store = Store::new();
    let mut history = History::default();
    for (request, request_number) in requests.iter().zip(1..) {
        let response = store.apply(request);
        history.operations.push(operation(
            request.clone(),
            request_number * 100,
            Some(request_number * 100 + 50),
            Outcome::Done(response),
        ));
    }
    history.log = store.log;
    check(&history).unwrap();
    history
}

/// The response of the successful operation at `index`.
fn response_of(history: &mut History, index: usize) -> &mut Response {
    match &mut history.operations[index].outcome {
        Outcome::Done(response) => response,
        other => panic!("{other:?}"),
    }
}

/// The indexes of the operations in [`three_puts_then_get`]. A put has the same index in the log of events.
const FIRST_PUT: usize = 0;
const SECOND_PUT: usize = 1;
const THIRD_PUT: usize = 2;
const FINAL_GET: usize = 3;

/// Three puts at revisions 2, 3 and 4, and a get that returns the value of the third put.
fn three_puts_then_get() -> History {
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
    // Remove the get, and the event of the third put. That put is acknowledged, but the log ends before it.
    let mut history = three_puts_then_get();
    history.operations.pop();
    history.log.pop();
    assert_violation!(history, Violation::LostWrite { .. });

    // The log has a different write at the revision of the third put.
    let mut history = three_puts_then_get();
    history.operations.pop();
    history.log[THIRD_PUT].kv.value = bytes("other");
    assert_violation!(history, Violation::LostWrite { .. });
}

#[test]
fn stale_read_is_detected() {
    // The get returns the state at revision 3, although revision 4 was acknowledged before it began.
    let mut history = three_puts_then_get();
    let first_version = history.log[FIRST_PUT].kv.clone();
    *response_of(&mut history, FINAL_GET) = Response {
        revision: 3,
        kind: ResponseKind::Range {
            kvs: vec![first_version],
            more: false,
            count: 1,
        },
    };
    assert_violation!(history, Violation::StaleRead { known: 4, .. });

    // The get reports the current revision, but returns an older value.
    let mut history = three_puts_then_get();
    let first_version = history.log[FIRST_PUT].kv.clone();
    let ResponseKind::Range { kvs, .. } = &mut response_of(&mut history, FINAL_GET).kind else {
        panic!("a range")
    };
    kvs[0] = first_version;
    assert_violation!(history, Violation::WrongAnswer { .. });
}

#[test]
fn reordered_write_is_detected() {
    let mut history = sequential_history(&[put("a", "1"), put("b", "2")]);
    // Move the write of revision 3 to the times 10 to 20, before the write of revision 2 is sent at time 100.
    history.operations[1].start = 10;
    history.operations[1].end = Some(20);
    assert_violation!(history, Violation::ReorderedWrite { known: 3, .. });
}

#[test]
fn write_visible_before_its_request_is_detected() {
    // The get returns the third put at time 220, but that put is only sent at time 300.
    let mut history = three_puts_then_get();
    history.operations[FINAL_GET].start = 210;
    history.operations[FINAL_GET].end = Some(220);
    assert_violation!(history, Violation::VisibleEarly { .. });

    // Without a response, the third put still cannot have caused revision 4, which was seen before it was sent.
    history.operations[THIRD_PUT].outcome = Outcome::Unknown;
    history.operations[THIRD_PUT].end = None;
    assert_violation!(history, Violation::InventedWrite { revision: 4, .. });
}

#[test]
fn applied_refused_write_is_detected() {
    let mut history = three_puts_then_get();
    // The second put is refused, but the log has its event at revision 3.
    history.operations[SECOND_PUT].outcome = Outcome::Refused(Refusal::Other);
    assert_violation!(history, Violation::RefusedWriteApplied { revision: 3, .. });
}

#[test]
fn invented_write_is_detected() {
    let mut history = three_puts_then_get();
    // Without the second put, no operation explains revision 3.
    history.operations.remove(SECOND_PUT);
    assert_violation!(history, Violation::InventedWrite { revision: 3, .. });
}

#[test]
fn unanswered_write_applied_twice_is_detected() {
    // The log has the same put at revisions 2 and 3, but only one unanswered request is recorded.
    let mut history = sequential_history(&[put("a", "1"), put("a", "1")]);
    history.operations.pop();
    history.operations[0].outcome = Outcome::Unknown;
    assert_violation!(history, Violation::InventedWrite { revision: 3, .. });

    // With a second unanswered request, each of the two revisions has a cause.
    history
        .operations
        .push(operation(put("a", "1"), 200, None, Outcome::Unknown));
    assert_eq!(check(&history).unwrap().applied_unanswered_writes, 2);
}

/// Both unanswered deletes could have caused the deletion of `a`, but only the delete of all keys explains the deletion
/// of `b` and `c`. The checker must find the assignment that explains both revisions.
#[test]
fn unanswered_writes_are_rematched() {
    let delete_all = Request::Delete {
        keys: KeyRange::all(),
        prev_kv: false,
    };
    let mut history = sequential_history(&[
        put("a", "1"),
        delete("a"),
        put("b", "1"),
        put("c", "1"),
        delete_all,
    ]);
    let (single_delete_index, delete_all_index) = (1, 4);
    for index in [single_delete_index, delete_all_index] {
        history.operations[index].outcome = Outcome::Unknown;
        history.operations[index].start = 1;
    }
    history
        .operations
        .swap(single_delete_index, delete_all_index);
    assert_eq!(check(&history).unwrap().applied_unanswered_writes, 2);
}

#[test]
fn shared_revision_is_detected() {
    let mut history = three_puts_then_get();
    // A second request, sent just after the second put, is acknowledged with the same revision 3.
    let copy = history.operations[SECOND_PUT].clone();
    history.operations.push(Operation { start: 201, ..copy });
    assert_violation!(history, Violation::SharedRevision { revision: 3, .. });
}

#[test]
fn response_with_unknown_revision_is_detected() {
    let mut history = three_puts_then_get();
    // The get reports revision 9, but the log ends at revision 4.
    response_of(&mut history, FINAL_GET).revision = 9;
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
    // The log jumps from revision 2 to revision 4.
    let mut history = three_puts_then_get();
    history.log.remove(SECOND_PUT);
    assert_violation!(history, Violation::BrokenLog { revision: 4, .. });

    // The third put is the second write of its key, so its version must be 2.
    let mut history = three_puts_then_get();
    history.log[THIRD_PUT].kv.version = 5;
    assert_violation!(history, Violation::BrokenLog { revision: 4, .. });
}

#[test]
fn member_going_back_in_time_is_detected() {
    let serializable_get = Request::Range {
        keys: KeyRange::one(bytes("a")),
        limit: 0,
        revision: 0,
        serializable: true,
        count_only: false,
    };

    // The puts get revisions 2 and 3. The serializable get that follows returns the state at revision 2.
    let mut history = sequential_history(&[put("a", "1"), put("a", "2"), serializable_get]);
    let first_version = history.log[0].kv.clone();
    let get_index = 2;
    *response_of(&mut history, get_index) = Response {
        revision: 2,
        kind: ResponseKind::Range {
            kvs: vec![first_version],
            more: false,
            count: 1,
        },
    };

    // That is valid on member 2, which may lag.
    history.operations[get_index].member = 2;
    check(&history).unwrap();

    // It is a violation on member 1, which has acknowledged revision 3.
    history.operations[get_index].member = 1;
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
    let refused_read_at = |revision, refusal| {
        let request = Request::Range {
            keys: KeyRange::all(),
            limit: 0,
            revision,
            serializable: false,
            count_only: false,
        };
        operation(request, 1000, Some(1010), Outcome::Refused(refusal))
    };

    // A read at revision 2 is refused as compacted, although no compaction was requested.
    let mut history = three_puts_then_get();
    history
        .operations
        .push(refused_read_at(2, Refusal::Compacted));
    assert_violation!(history, Violation::FalseRefusal { .. });

    // An earlier request to compact at revision 3 justifies the refusal, even without a response.
    let compact = Request::Compact { revision: 3 };
    history
        .operations
        .push(operation(compact, 900, None, Outcome::Unknown));
    check(&history).unwrap();

    // The store is at revision 4, so only revision 5 may be refused as a future revision.
    let mut history = three_puts_then_get();
    history
        .operations
        .push(refused_read_at(4, Refusal::FutureRevision));
    assert_violation!(history, Violation::FalseRefusal { .. });
    history.operations.pop();
    history
        .operations
        .push(refused_read_at(5, Refusal::FutureRevision));
    check(&history).unwrap();
}

#[test]
fn read_of_compacted_revision_is_detected() {
    let read_at_revision_2 = Request::Range {
        keys: KeyRange::all(),
        limit: 0,
        revision: 2,
        serializable: false,
        count_only: false,
    };
    let mut history = sequential_history(&[put("a", "1"), put("a", "2"), read_at_revision_2]);

    // The read begins at time 300. It may succeed while the compaction, from time 260 to 310, is in progress.
    let compact = Request::Compact { revision: 3 };
    let done = Outcome::Done(Response {
        revision: 3,
        kind: ResponseKind::Nothing,
    });
    history
        .operations
        .push(operation(compact, 260, Some(310), done));
    check(&history).unwrap();

    // The read must fail if the compaction was acknowledged before it began.
    history.operations.last_mut().unwrap().end = Some(299);
    assert_violation!(history, Violation::ReadOfCompacted { compacted: 3, .. });
}

#[test]
fn early_lease_expiry_is_detected() {
    let mut history = sequential_history(&[
        Request::LeaseGrant { id: 5, ttl: 1000 },
        Request::Put {
            key: bytes("a"),
            value: bytes("1"),
            lease: 5,
            prev_kv: false,
        },
        Request::LeaseRevoke { id: 5 },
        get("a"),
    ]);

    // Without the revocation, the deletion must be an expiry. But the get sees it at time 450, and the lease that was
    // granted at time 100 lives until 1100.
    history.operations.remove(2);
    assert_violation!(history, Violation::EarlyExpiry { lease: 5, .. });

    // The expiry is valid if the get runs after time 1100.
    let final_get = history.operations.last_mut().unwrap();
    final_get.start = 1200;
    final_get.end = Some(1300);
    assert_eq!(check(&history).unwrap().expired, 1);

    // Without the grant, nothing explains the deletion at revision 3.
    history.operations.remove(0);
    assert_violation!(history, Violation::InventedWrite { revision: 3, .. });

    // Move the put into the base. A lease from before the recording needs no grant, and may expire at any time.
    history.operations.remove(0);
    let leased_kv = history.log.remove(0).kv;
    history.base = Base {
        revision: 2,
        kvs: vec![leased_kv],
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
            key: bytes("a"),
            value: bytes("1"),
            lease: 5,
            prev_kv: false,
        },
        revoke.clone(),
        get("a"),
        grant,
        revoke,
    ]);
    // Without the first revocation, the key's deletion must be an expiry. The second revocation finds no keys and
    // returns the revision of that expiry, but must not count as its cause.
    history.operations.remove(2);
    assert_eq!(check(&history).unwrap().expired, 1);
}

/// When watch responses arrive in these tests: long after all operations have ended.
const RESPONSE_TIME: u64 = 1_000_000;
/// When these tests request a compaction: before the watcher receives any event.
const COMPACTION_TIME: u64 = 900_000;

/// A valid history with one watcher of all keys. Its response 0 is the creation, and its response n has the events of
/// revision n + 1.
fn watched_history() -> History {
    let (seed, operation_count) = (11, 60);
    let mut history = random_history(seed, operation_count);
    let log = history.log.clone();
    let last = log.last().unwrap().kv.mod_revision;
    let mut responses = vec![WatchResponse {
        at: 0,
        revision: 1,
        report: WatchReport::Created { from: 2 },
    }];
    let by_revision = log.chunk_by(|one, other| one.kv.mod_revision == other.kv.mod_revision);
    responses.extend(by_revision.map(|events| WatchResponse {
        at: RESPONSE_TIME,
        revision: events[0].kv.mod_revision,
        report: WatchReport::Events(events.to_vec()),
    }));
    history.watches = vec![WatchRecord {
        keys: KeyRange::all(),
        prev_kv: true,
        responses,
        reached: last,
    }];
    // Remove all compactions, because they would excuse an event that lacks its previous value.
    history
        .operations
        .retain(|operation| !matches!(operation.request, Request::Compact { .. }));
    check(&history).unwrap();
    history
}

/// The responses of the history's only watcher.
fn watch_responses(history: &mut History) -> &mut Vec<WatchResponse> {
    &mut history.watches[0].responses
}

fn events_of(response: &mut WatchResponse) -> &mut Vec<Event> {
    match &mut response.report {
        WatchReport::Events(events) => events,
        other => panic!("{other:?}"),
    }
}

/// The index of a response with several events.
fn find_multi_event_response(history: &mut History) -> usize {
    watch_responses(history)
        .iter()
        .position(
            |response| matches!(&response.report, WatchReport::Events(events) if events.len() > 1),
        )
        .unwrap()
}

#[test]
fn duplicate_event_is_detected() {
    let mut history = watched_history();
    // The watcher receives response 4 again, after response 5.
    let duplicate = watch_responses(&mut history)[4].clone();
    watch_responses(&mut history).insert(6, duplicate);
    assert_violation!(history, Violation::WatchDuplicate { .. });
}

#[test]
fn missing_event_is_detected() {
    // A response in the middle is missing.
    let mut history = watched_history();
    watch_responses(&mut history).remove(4);
    assert_violation!(history, Violation::WatchGap { .. });

    // The last response is missing.
    let mut history = watched_history();
    watch_responses(&mut history).pop();
    assert_violation!(history, Violation::WatchGap { .. });

    // One of several events of a revision is missing.
    let mut history = watched_history();
    let index = find_multi_event_response(&mut history);
    events_of(&mut watch_responses(&mut history)[index]).remove(0);
    assert_violation!(history, Violation::WatchGap { .. });
}

#[test]
fn events_out_of_order_are_detected() {
    let mut history = watched_history();
    // Two consecutive responses arrive in reverse order.
    watch_responses(&mut history).swap(4, 5);
    assert_violation!(history, Violation::WatchDisorder { .. });
}

#[test]
fn split_revision_is_detected() {
    let mut history = watched_history();
    // Deliver the first event of a revision in one response, and its other events in the next response.
    let index = find_multi_event_response(&mut history);
    let mut second_part = watch_responses(&mut history)[index].clone();
    events_of(&mut second_part).remove(0);
    events_of(&mut watch_responses(&mut history)[index]).truncate(1);
    watch_responses(&mut history).insert(index + 1, second_part);
    assert_violation!(history, Violation::WatchSplit { .. });
}

#[test]
fn early_progress_is_detected() {
    let mut history = watched_history();
    let progress_to = |revision| WatchResponse {
        at: RESPONSE_TIME,
        revision,
        report: WatchReport::Progress,
    };

    // Before response 4, the watcher has received the events up to revision 4. Progress to 5 is premature there.
    watch_responses(&mut history).insert(4, progress_to(4));
    check(&history).unwrap();
    watch_responses(&mut history)[4] = progress_to(5);
    assert_violation!(history, Violation::WatchEarlyProgress { revision: 5, .. });
}

#[test]
fn wrong_previous_value_is_detected() {
    let mut history = watched_history();
    let has_prev = |response: &WatchResponse| match &response.report {
        WatchReport::Events(events) => events[0].prev.is_some(),
        _ => false,
    };
    let index = watch_responses(&mut history)
        .iter()
        .position(has_prev)
        .unwrap();

    // The previous value is wrong.
    let event = &mut events_of(&mut watch_responses(&mut history)[index])[0];
    event.prev.as_mut().unwrap().value = bytes("other");
    assert_violation!(history, Violation::WatchWrongPrevious { .. });

    // The previous value is missing.
    events_of(&mut watch_responses(&mut history)[index])[0].prev = None;
    assert_violation!(history, Violation::WatchWrongPrevious { .. });

    // A missing previous value is valid if a compaction may have removed it.
    let revision = watch_responses(&mut history)[index].revision;
    let compact = Request::Compact { revision };
    history
        .operations
        .push(operation(compact, COMPACTION_TIME, None, Outcome::Unknown));
    check(&history).unwrap();
}

#[test]
fn invented_or_unwatched_event_is_detected() {
    // An event has a different value than in the log.
    let mut history = watched_history();
    events_of(&mut watch_responses(&mut history)[3])[0].kv.value = bytes("other");
    assert_violation!(history, Violation::WatchWrongEvent { .. });

    // An event deletes a key that the log never mentions.
    let mut history = watched_history();
    let invented = Event {
        kind: EventKind::Delete,
        kv: KeyValue {
            key: bytes("nosuch"),
            mod_revision: 5,
            ..KeyValue::default()
        },
        prev: None,
    };
    events_of(&mut watch_responses(&mut history)[3]).push(invented);
    assert_violation!(history, Violation::WatchWrongEvent { .. });

    // A watcher receives events from before its start revision (etcd #20221).
    let mut history = watched_history();
    watch_responses(&mut history)[0].report = WatchReport::Created { from: 4 };
    assert_violation!(history, Violation::WatchUnwanted { .. });
}

#[test]
fn header_older_than_events_is_detected() {
    let mut history = watched_history();
    // Response 3 has the events of revision 4, so its header must not be at revision 2.
    watch_responses(&mut history)[3].revision = 2;
    assert_violation!(history, Violation::WatchOldHeader { .. });
}

#[test]
fn resuming_at_wrong_revision_is_detected() {
    let mut history = watched_history();
    let ended = WatchResponse {
        at: RESPONSE_TIME,
        revision: 4,
        report: WatchReport::Ended,
    };
    let resumed_from = |from| WatchResponse {
        report: WatchReport::Created { from },
        ..ended.clone()
    };

    // The stream ends after revision 4. The client resumes from revision 5, which the next response has.
    watch_responses(&mut history).splice(4..4, [ended.clone(), resumed_from(5)]);
    check(&history).unwrap();

    // If the client resumes from revision 4, the next response skips that revision.
    watch_responses(&mut history)[5] = resumed_from(4);
    assert_violation!(history, Violation::WatchGap { .. });
}

#[test]
fn false_watch_compaction_is_detected() {
    let mut history = watched_history();
    // The watcher is canceled early, so it need not reach the last revision.
    history.watches[0].reached = 0;

    // After revision 4 the watcher is canceled as compacted at 8, although no compaction was requested.
    let canceled = WatchResponse {
        at: RESPONSE_TIME,
        revision: 10,
        report: WatchReport::Compacted {
            compact_revision: 8,
        },
    };
    watch_responses(&mut history).truncate(4);
    watch_responses(&mut history).push(canceled);
    assert_violation!(
        history,
        Violation::WatchFalseCompacted {
            next: 5,
            compacted: 8,
            ..
        }
    );

    // An earlier request to compact at revision 8 justifies the cancellation, even without a response.
    let compact = Request::Compact { revision: 8 };
    history
        .operations
        .push(operation(compact, COMPACTION_TIME, None, Outcome::Unknown));
    check(&history).unwrap();
}
