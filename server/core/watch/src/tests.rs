//! Tests the hub against etcd's rules, and against a model: every watcher gets exactly its events, in order and once,
//! however slowly its stream is read. [`outline`] explains the short form of the expected responses.

mod large;

use std::{collections::HashMap, sync::Arc};

use bytes::Bytes;
use mvcc::{Committed, EventKind, MemEngine, MemSnapshot, RevisionEvents, Store, View};
use prost::Message;
use proto::{
    etcdserverpb::{
        DeleteRangeRequest, PutRequest, WatchCreateRequest, WatchResponse,
        watch_create_request::FilterType,
    },
    mvccpb::{self, event::EventType},
};
use rand::{Rng, SeedableRng, rngs::StdRng};

use crate::{Demand, Hub, PublishOutcome, StreamId};

/// The revision of an empty store.
const FIRST_REVISION: i64 = 1;
const FRAGMENT_BYTES: usize = 1 << 20;

/// A store with its hub.
struct World {
    store: Store<MemEngine>,
    hub: Hub,
    /// The result of publishing the last batch.
    outcome: PublishOutcome,
    /// All events so far, from which tests derive what a watcher must get.
    events: Vec<RevisionEvents>,
}

impl World {
    fn new() -> Self {
        Self {
            store: Store::open(Arc::new(MemEngine::default())).unwrap(),
            hub: Hub::new(FIRST_REVISION, FRAGMENT_BYTES),
            outcome: PublishOutcome::default(),
            events: Vec::new(),
        }
    }

    fn view(&self) -> View<MemSnapshot> {
        self.store.view()
    }

    /// Puts `keys` in one batch, each at its own revision, and publishes it. Returns the streams to wake.
    fn put(&mut self, keys: &[&str], value: &[u8]) -> Vec<StreamId> {
        let mut writer = self.store.begin();
        for key in keys {
            let request = PutRequest {
                key: Bytes::copy_from_slice(key.as_bytes()),
                value: Bytes::copy_from_slice(value),
                ..PutRequest::default()
            };
            writer.put(&request).unwrap();
        }
        let committed = writer.commit().unwrap();
        self.outcome = self.publish(&committed);
        self.outcome.wake.clone()
    }

    /// Publishes a batch with only the event data that the hub demands, as the server does.
    fn publish(
        &mut self,
        Committed { changes, view, .. }: &Committed<MemSnapshot>,
    ) -> PublishOutcome {
        let events_with_previous = changes.events(view).unwrap();
        self.events.extend(events_with_previous.clone());
        let events = match self.hub.demand(changes) {
            Demand::History => {
                self.hub.publish_in_history(changes, view.revision());
                return PublishOutcome::default();
            }
            Demand::Nothing => Vec::new(),
            Demand::Events => changes.events_without_previous(),
            Demand::EventsWithPrevious => events_with_previous,
        };
        self.hub.publish(&events, view.revision())
    }

    fn delete(&mut self, key: &str) {
        self.delete_range(key, "");
    }

    fn delete_range(&mut self, key: &str, end: &str) {
        let mut writer = self.store.begin();
        let request = DeleteRangeRequest {
            key: Bytes::copy_from_slice(key.as_bytes()),
            range_end: Bytes::copy_from_slice(end.as_bytes()),
            ..DeleteRangeRequest::default()
        };
        writer.delete_range(&request).unwrap();
        let committed = writer.commit().unwrap();
        self.publish(&committed);
    }

    fn compact(&mut self, revision: i64) {
        let mut writer = self.store.begin();
        writer.compact(revision).unwrap();
        writer.commit().unwrap();
        while self.store.compaction_pending() {
            self.store.compaction_step().unwrap();
        }
    }

    fn catch_up(&mut self) {
        let view = self.view();
        while self.hub.can_catch_up() {
            // Four small events at a time.
            self.hub.catch_up(&view, 450).unwrap();
        }
    }

    fn take(&mut self, stream: StreamId) -> Vec<WatchResponse> {
        let taken = self.hub.take(stream, usize::MAX).unwrap();
        // Encode and decode each response, so that the tests see what a client sees.
        taken
            .iter()
            .map(Message::encode_to_vec)
            .map(|response| WatchResponse::decode(&response[..]).unwrap())
            .collect()
    }

    /// Takes a stream's responses in the short form of [`outline`].
    fn take_outlines(&mut self, stream: StreamId) -> Vec<String> {
        self.take(stream).iter().map(outline).collect()
    }
}

/// A response as `ID@REVISION`, its flags, and its events. `+a5<2` is a put of key `a` at revision 5 with the previous
/// version of revision 2, and `-a6` a delete.
fn outline(response: &WatchResponse) -> String {
    let mut text = format!(
        "{}@{}",
        response.watch_id,
        response.header.as_ref().unwrap().revision
    );
    let flags = [
        (response.created, " created"),
        (response.canceled, " canceled"),
        (response.fragment, " fragment"),
    ];
    for (is_set, name) in flags {
        if is_set {
            text += name;
        }
    }

    if response.compact_revision != 0 {
        text += &format!(" compacted {}", response.compact_revision);
    }
    if !response.cancel_reason.is_empty() {
        text += &format!(" ({})", response.cancel_reason);
    }

    for event in &response.events {
        let kv = event.kv.as_ref().unwrap();
        let kind = if event.r#type == EventType::Put as i32 {
            '+'
        } else {
            '-'
        };
        let key = String::from_utf8_lossy(&kv.key);
        text += &format!(" {kind}{key}{}", kv.mod_revision);
        if let Some(prev) = &event.prev_kv {
            text += &format!("<{}", prev.mod_revision);
        }
    }
    text
}

fn watch(key: &str, end: &str) -> WatchCreateRequest {
    WatchCreateRequest {
        key: Bytes::copy_from_slice(key.as_bytes()),
        range_end: Bytes::copy_from_slice(end.as_bytes()),
        ..WatchCreateRequest::default()
    }
}

fn starting_at(start_revision: i64, request: WatchCreateRequest) -> WatchCreateRequest {
    WatchCreateRequest {
        start_revision,
        ..request
    }
}

#[test]
fn revoked_watcher_is_canceled_once() {
    let mut world = World::new();
    let stream = world.hub.open_stream();
    for key in ["a", "b"] {
        world.hub.create(stream, &watch(key, ""));
    }
    world.put(&["a", "b"], b"x");
    assert!(world.hub.has_watcher(stream, 0));
    world.hub.revoke(stream, 0, "denied");
    assert!(!world.hub.has_watcher(stream, 0));
    world.put(&["a", "b"], b"y");
    // Go's client also cancels a watcher that the server has canceled.
    world.hub.cancel(stream, 0);
    let taken = world.take_outlines(stream);
    // Each response is "ID@revision", with "+b3" for a put of "b" at revision 3. The queued event of watcher 0 is
    // dropped.
    assert_eq!(
        taken,
        [
            "0@1 created",
            "1@1 created",
            "1@3 +b3",
            "0@3 canceled (denied)",
            "1@5 +b5",
        ]
    );
    // The stream's other watchers still get progress responses.
    world.hub.request_progress(stream);
    assert_eq!(world.take_outlines(stream), ["-1@5"]);
    assert_eq!(world.hub.gauges().watchers, 1);
}

#[test]
fn create_is_validated_as_in_etcd() {
    let mut world = World::new();
    let stream = world.hub.open_stream();
    let mut check = |request: WatchCreateRequest, expected: &str| {
        world.hub.create(stream, &request);
        assert_eq!(world.take_outlines(stream), [expected]);
    };

    // Each response is "ID@revision" and its flags. A rejected request gets the ID -1.
    check(watch("a", ""), "0@1 created");
    check(watch("", ""), "1@1 created");
    check(
        watch("b", "a"),
        "-1@1 created canceled (mvcc: watcher range is empty)",
    );
    check(
        starting_at(-1, watch("a", "")),
        "-1@1 created canceled (etcdserver: mvcc: required revision has been compacted)",
    );
    let with_id_7 = WatchCreateRequest {
        watch_id: 7,
        ..watch("a", "")
    };
    check(with_id_7.clone(), "7@1 created");
    check(
        with_id_7,
        "-1@1 created canceled (mvcc: duplicate watch ID provided on the WatchStream)",
    );
    check(watch("a", "\0"), "2@1 created");

    // Only the first cancel gets a response.
    world.hub.cancel(stream, 7);
    world.hub.cancel(stream, 7);
    assert_eq!(world.take_outlines(stream), ["7@1 canceled"]);
}

#[test]
fn falling_behind_over_budget_is_reported() {
    let mut world = World::new();
    world.hub.set_memory_budget(1000);
    let [unread_stream, drained_stream] = ["z", "a"].map(|key| {
        let stream = world.hub.open_stream();
        world.hub.create(stream, &watch(key, "zz"));
        world.take_outlines(stream);
        stream
    });
    // One event exceeds the budget, and stays queued in the stream that is not read.
    assert_eq!(
        world.put(&["z"], &[0; 2000]),
        [unread_stream, drained_stream]
    );
    assert!(world.hub.is_full());
    world.take_outlines(drained_stream);
    // Over budget, only single events are published directly, so the watcher must read these two from history. No
    // stream is woken, so the outcome must tell the caller to start the catch-up.
    assert!(world.put(&["a", "b"], b"v").is_empty());
    assert!(world.outcome.behind);
    world.catch_up();
    assert_eq!(world.take_outlines(drained_stream), ["0@4 +a3 +b4"]);
}

#[test]
fn events_reach_matching_watchers() {
    let mut world = World::new();
    let stream = world.hub.open_stream();
    let filtered = |kind: FilterType| WatchCreateRequest {
        filters: vec![kind as i32],
        ..watch("a", "")
    };
    // The watchers get the IDs 0 to 6.
    let requests = [
        watch("a", ""),
        watch("a", "c"),
        watch("b", "\0"),
        filtered(FilterType::Noput),
        filtered(FilterType::Nodelete),
        WatchCreateRequest {
            prev_kv: true,
            ..watch("a", "")
        },
        starting_at(4, watch("a", "")),
    ];

    for request in requests {
        world.hub.create(stream, &request);
    }
    world.take(stream);

    assert_eq!(world.put(&["a"], b"1"), [stream]);
    world.put(&["b", "c", "a"], b"2");
    world.delete("a");
    let mut taken = world.take_outlines(stream);
    taken.sort();
    // Each response is "ID@revision". "+a5<2" is a put of "a" at revision 5 whose `prev_kv` is from revision 2; "-" is
    // a delete.
    assert_eq!(
        taken,
        [
            "0@2 +a2",
            "0@5 +a5",
            "0@6 -a6",
            "1@2 +a2",
            "1@5 +b3 +a5",
            "1@6 -a6",
            "2@5 +b3 +c4",
            "3@6 -a6",
            "4@2 +a2",
            "4@5 +a5",
            "5@2 +a2",
            "5@5 +a5<2",
            "5@6 -a6<5",
            "6@5 +a5",
            "6@6 -a6",
        ]
    );
}

#[test]
fn watchers_catch_up_unless_compacted() {
    let mut world = World::new();
    let stream = world.hub.open_stream();
    for value in [b"1", b"2", b"3", b"4"] {
        world.put(&["a"], value);
    }

    // Two watchers start in the past. A progress request is ignored until they have caught up, so only the second one
    // gets a response ("-1@5").
    world.hub.create(stream, &starting_at(3, watch("a", "")));
    world.hub.create(stream, &starting_at(1, watch("x", "")));
    world.hub.request_progress(stream);
    world.catch_up();
    world.hub.request_progress(stream);
    world.put(&["a"], b"5");
    let taken = world.take_outlines(stream);
    assert_eq!(taken[..2], ["0@5 created", "1@5 created"]);
    assert_eq!(taken[taken.len() - 2..], ["-1@5", "0@6 +a6"]);

    // A watcher may start at the compacted revision. A watcher with an earlier start is canceled.
    world.compact(5);
    world.hub.create(stream, &starting_at(5, watch("a", "")));
    world.hub.create(stream, &starting_at(4, watch("a", "")));
    world.catch_up();
    let mut taken = world.take_outlines(stream);
    taken.sort();
    assert_eq!(
        taken,
        [
            "2@6 +a5 +a6",
            "2@6 created",
            "3@0 canceled compacted 5",
            "3@6 created"
        ]
    );

    // The canceled watcher counts until its client cancels it too.
    assert_eq!(world.hub.gauges().watchers, 4);
    world.hub.close_stream(stream);
    assert_eq!(world.hub.gauges().watchers, 0);
}

#[test]
fn watchers_read_history_after_snapshot() {
    let mut world = World::new();
    let stream = world.hub.open_stream();
    world.put(&["a"], b"1");
    // Watchers 2 to 4 start at the snapshot's revision, far after it, and in the past.
    for request in [
        watch("a", ""),
        watch("b", ""),
        starting_at(6, watch("a", "")),
        starting_at(90, watch("a", "")),
        starting_at(2, watch("a", "")),
    ] {
        world.hub.create(stream, &request);
    }
    world.take_outlines(stream);
    // The store moves to revision 6 without this hub, as when a snapshot is installed.
    let other_hub = Hub::new(FIRST_REVISION, FRAGMENT_BYTES);
    let hub = std::mem::replace(&mut world.hub, other_hub);
    world.put(&["a", "x", "a", "a"], b"2");
    world.hub = hub;
    world.hub.resync_after_snapshot(6);
    assert!(world.hub.can_catch_up());
    world.hub.request_progress(stream);
    assert!(
        world.take_outlines(stream).is_empty(),
        "progress overtook events"
    );
    // The watchers read the missed events from history. A second resync to the same revision changes nothing.
    world.catch_up();
    world.hub.resync_after_snapshot(6);
    assert!(!world.hub.can_catch_up());
    world.put(&["a"], b"3");
    let mut taken = world.take_outlines(stream);
    taken.sort();
    assert_eq!(
        taken,
        [
            "0@6 +a3 +a5 +a6",
            "0@7 +a7",
            "2@6 +a6",
            "2@7 +a7",
            "4@6 +a2 +a3 +a5 +a6",
            "4@7 +a7"
        ]
    );

    // Another hub gets the revisions 8 to 10, and this time the missed events are compacted. Only watcher 3, which
    // starts at revision 90, is not canceled.
    let hub = std::mem::replace(&mut world.hub, Hub::new(FIRST_REVISION, FRAGMENT_BYTES));
    world.put(&["a", "a", "a"], b"4");
    world.compact(9);
    world.hub = hub;
    world.hub.resync_after_snapshot(10);
    world.catch_up();
    let mut taken = world.take_outlines(stream);
    taken.sort();
    let canceled = [0, 1, 2, 4].map(|id| format!("{id}@0 canceled compacted 9"));
    assert_eq!(taken, canceled);
}

#[test]
fn idle_watchers_get_requested_progress() {
    let mut world = World::new();
    let stream = world.hub.open_stream();
    world.hub.create(
        stream,
        &WatchCreateRequest {
            progress_notify: true,
            ..watch("a", "")
        },
    );
    world.hub.create(stream, &starting_at(9, watch("b", "")));
    world.take(stream);
    // An idle watcher gets a notification ("ID@revision" without events), except in a tick in which it got an event.
    world.hub.notify_progress(stream);
    assert_eq!(world.take_outlines(stream), ["0@1"]);
    world.put(&["a"], b"1");
    world.hub.notify_progress(stream);
    assert_eq!(world.take_outlines(stream), ["0@2 +a2"]);
    world.hub.notify_progress(stream);
    assert_eq!(world.take_outlines(stream), ["0@2"]);
    // A watcher of a future revision blocks the progress response of the whole stream.
    world.hub.request_progress(stream);
    assert!(world.take_outlines(stream).is_empty());
    world.hub.cancel(stream, 1);
    world.hub.request_progress(stream);
    assert_eq!(world.take_outlines(stream), ["1@2 canceled", "-1@2"]);
}

#[test]
fn progress_waits_for_start_revision() {
    let mut world = World::new();
    let stream = world.hub.open_stream();
    let next = WatchCreateRequest {
        progress_notify: true,
        ..starting_at(2, watch("a", ""))
    };
    world.hub.create(stream, &next);
    world.take(stream);
    // The store is at revision 1, before the watcher's start, so there is no progress to report until the next put.
    world.hub.notify_progress(stream);
    world.hub.request_progress(stream);
    assert!(world.take_outlines(stream).is_empty());
    world.put(&["b"], b"");
    world.hub.notify_progress(stream);
    world.hub.request_progress(stream);
    assert_eq!(world.take_outlines(stream), ["0@2", "-1@2"]);
}

#[test]
fn compacted_watcher_stays_until_canceled() {
    let mut world = World::new();
    let stream = world.hub.open_stream();
    world.put(&["a", "a", "a"], b"");
    world.compact(3);
    let watcher_7 = |start| WatchCreateRequest {
        watch_id: 7,
        ..starting_at(start, watch("a", ""))
    };
    let created_and_canceled = ["7@4 created", "7@0 canceled compacted 3"];

    world.hub.create(stream, &watcher_7(2));
    world.catch_up();
    assert_eq!(world.take_outlines(stream), created_and_canceled);
    // By default the ID of a compacted watcher can be reused at once, as the simulator's clients do.
    world.hub.create(stream, &watcher_7(2));
    world.catch_up();
    assert_eq!(world.take_outlines(stream), created_and_canceled);

    // With `hold_compacted_ids`, the already compacted watcher keeps its ID and blocks progress responses.
    world.hub.hold_compacted_ids();
    world.hub.create(stream, &watcher_7(4));
    let duplicate = "-1@4 created canceled (mvcc: duplicate watch ID provided on the WatchStream)";
    assert_eq!(world.take_outlines(stream), [duplicate]);
    world.hub.request_progress(stream);
    assert!(world.take_outlines(stream).is_empty());
    assert_eq!(world.hub.gauges().watchers, 1);

    // The client's cancel frees the ID. A second cancel is ignored.
    world.hub.cancel(stream, 7);
    world.hub.cancel(stream, 7);
    assert_eq!(world.take_outlines(stream), ["7@4 canceled"]);
    assert_eq!(world.hub.gauges().watchers, 0);
    world.hub.create(stream, &watcher_7(5));
    assert_eq!(world.take_outlines(stream), ["7@4 created"]);
}

#[test]
fn large_responses_are_fragmented_on_request() {
    let mut world = World::new();
    // Two values of 1,000 bytes fit in a fragment of 3,000, and three do not.
    world.hub = Hub::new(FIRST_REVISION, 3000);
    let stream = world.hub.open_stream();
    world.hub.create(
        stream,
        &WatchCreateRequest {
            fragment: true,
            ..watch("", "\0")
        },
    );
    world.take(stream);
    world.put(&["a", "b", "c", "d", "e"], &[7; 1000]);
    let taken = world.take_outlines(stream);
    assert_eq!(
        taken,
        ["0@6 fragment +a2 +b3", "0@6 fragment +c4 +d5", "0@6 +e6"]
    );
}

/// A watcher with random filters, of a single key, an open range or a bounded one. It may start in the future.
fn random_watch(rng: &mut StdRng, watch_id: i64, revision: i64) -> WatchCreateRequest {
    let start = rng.random_range(0..revision + 5);
    let key = format!("k{}", rng.random_range(0..5));
    let end = ["", "\0", "k9"][rng.random_range(0..3)];
    WatchCreateRequest {
        watch_id,
        prev_kv: rng.random(),
        filters: [FilterType::Noput, FilterType::Nodelete]
            .iter()
            .filter(|_| rng.random_bool(0.2))
            .map(|filter| *filter as i32)
            .collect(),
        fragment: rng.random(),
        ..starting_at(start, watch(&key, end))
    }
}

/// The events of `history` that a watcher must get from revision `start` on.
fn expected_events(
    history: &[RevisionEvents],
    request: &WatchCreateRequest,
    start: i64,
) -> Vec<mvccpb::Event> {
    let keys = crate::watcher::Keys::of(request).unwrap();
    let decode = |kv: &Bytes| mvccpb::KeyValue::decode(&kv[..]).unwrap();
    let events = history
        .iter()
        .filter(|batch| batch.revision >= start)
        .flat_map(|batch| &batch.events)
        .filter(|event| keys.contains(&event.key));

    let mut expected = Vec::new();
    for event in events {
        let (kind, filter) = match event.kind {
            EventKind::Put { .. } => (EventType::Put, FilterType::Noput),
            EventKind::Delete => (EventType::Delete, FilterType::Nodelete),
        };
        if !request.filters.contains(&(filter as i32)) {
            expected.push(mvccpb::Event {
                r#type: kind as i32,
                kv: Some(decode(&event.kv)),
                prev_kv: event.prev.as_ref().filter(|_| request.prev_kv).map(decode),
            });
        }
    }
    expected
}

#[test]
fn watchers_get_events_once_and_in_order() {
    let mut fell_behind = 0;
    for seed in 0..30 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut world = World::new();
        let streams: Vec<StreamId> = (0..4).map(|_| world.hub.open_stream()).collect();
        // By stream and watch ID: each watcher's request with its first revision, and the events that it received.
        let mut watchers: HashMap<(StreamId, i64), (WatchCreateRequest, i64)> = HashMap::new();
        let mut received: HashMap<(StreamId, i64), Vec<mvccpb::Event>> = HashMap::new();
        let collect = |world: &mut World, stream: StreamId, received: &mut HashMap<_, Vec<_>>| {
            for response in world.take(stream) {
                let revision = response.header.as_ref().unwrap().revision;
                for event in response.events {
                    assert!(event.kv.as_ref().unwrap().mod_revision <= revision);
                    received
                        .entry((stream, response.watch_id))
                        .or_default()
                        .push(event);
                }
            }
        };

        for step in 0..300 {
            let stream = streams[rng.random_range(0..streams.len())];
            match rng.random_range(0..10) {
                0 if watchers.len() < 30 => {
                    let revision = world.view().revision();
                    let request = random_watch(&mut rng, step + 1, revision);
                    world.hub.create(stream, &request);
                    let start = match request.start_revision {
                        0 => revision + 1,
                        start => start,
                    };
                    watchers.insert((stream, request.watch_id), (request, start));
                }
                1 | 2 => collect(&mut world, stream, &mut received),
                3 => {
                    let view = world.view();
                    world.hub.catch_up(&view, 3000).unwrap();
                }
                4 => world.delete(&format!("k{}", rng.random_range(0..7))),
                _ => {
                    let keys: Vec<String> = (0..rng.random_range(1..4))
                        .map(|k| format!("k{}", (k * 3) % 7))
                        .collect();
                    let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
                    // Large enough that unread streams fill up.
                    let slow_watchers_before = world.hub.gauges().slow_watchers;
                    world.put(&keys, &vec![1; 150 << 10]);
                    fell_behind += world.hub.gauges().slow_watchers - slow_watchers_before;
                }
            }
        }

        // Let every watcher catch up.
        loop {
            for stream in &streams {
                collect(&mut world, *stream, &mut received);
            }
            if !world.hub.can_catch_up() {
                break;
            }
            let view = world.view();
            world.hub.catch_up(&view, 1 << 20).unwrap();
        }

        for (watcher, (request, start)) in watchers {
            let expected = expected_events(&world.events, &request, start);
            let received = received.remove(&watcher).unwrap_or_default();
            // `assert_eq!` would print the long values.
            assert!(
                received == expected,
                "seed {seed} watcher {watcher:?} {request:?}: {} events, not {}",
                received.len(),
                expected.len()
            );
        }
    }
    assert!(fell_behind > 0, "streams never filled up");
}

#[test]
fn watchers_of_an_unread_stream_are_visited_only_once() {
    let mut world = World::new();
    let stream = world.hub.open_stream();
    for _ in 0..100 {
        world.hub.create(stream, &watch("a", ""));
    }
    for _ in 0..2 {
        world.put(&["a"], &vec![1; 1 << 20]);
    }
    assert!(!world.hub.can_catch_up());
    assert_eq!(world.hub.gauges().slow_watchers, 100);
    assert_eq!(world.hub.count_unparked(), 0);
    world.take(stream);
    assert_eq!(world.hub.count_unparked(), 100);
}

#[test]
fn unread_stream_memory_is_bounded() {
    let mut world = World::new();
    let stream = world.hub.open_stream();
    world.hub.create(stream, &watch("", "\0"));
    for _ in 0..100 {
        world.put(&["a"], &vec![1; 1 << 20]);
    }
    // The stream is full, so its watcher is unsynced. It can catch up only after the client has read.
    assert!(world.hub.gauges().pending_events < 10);
    assert_eq!(world.hub.gauges().slow_watchers, 1);
    assert!(!world.hub.can_catch_up());
    world.take(stream);
    assert!(world.hub.can_catch_up());
    // A client that causes responses, here rejections of a negative start revision, without reading them is
    // disconnected. `take` then returns `None`.
    for _ in 0..200_000 {
        world.hub.cancel(stream, 5);
        world.hub.create(stream, &starting_at(-1, watch("a", "")));
    }
    assert!(world.hub.take(stream, 1).is_none());
}

#[test]
fn memory_of_many_unread_streams_is_bounded() {
    const LIMIT: usize = 10 << 20;
    const VALUE_BYTES: usize = 1 << 20;
    let mut world = World::new();
    world.hub.set_memory_budget(LIMIT);
    let open_watching_stream = |world: &mut World, end: &str| {
        let stream = world.hub.open_stream();
        world.hub.create(stream, &watch("k", end));
        world.take_outlines(stream);
        stream
    };

    // Watchers of the same keys share the bytes. Each different range end needs a copy of its own.
    let sharing: Vec<StreamId> = (0..100)
        .map(|_| open_watching_stream(&mut world, ""))
        .collect();
    let separate: Vec<StreamId> = (0..5)
        .map(|n| open_watching_stream(&mut world, &format!("l{n}")))
        .collect();
    let drained_stream = open_watching_stream(&mut world, "");

    for revision in 2..20 {
        world.put(&["k"], &vec![0; VALUE_BYTES]);
        world.catch_up();
        // A client that reads misses nothing.
        let expected = format!("0@{revision} +k{revision}");
        assert_eq!(
            world.take_outlines(drained_stream),
            [expected],
            "{revision}"
        );
        let held = world.hub.held_bytes();
        // Beyond the budget, each of the six distinct interests may hold one more event.
        assert!(
            held < LIMIT + 6 * (VALUE_BYTES + 1000),
            "{held} at {revision}"
        );
    }

    // Responses without events are limited too: after many unread rejections, the stream is disconnected.
    for _ in 0..2000 {
        world
            .hub
            .create(separate[0], &starting_at(-1, watch("a", "")));
    }
    assert!(world.hub.take(separate[0], 1).is_none());

    for stream in sharing.into_iter().chain(separate) {
        world.hub.close_stream(stream);
    }
    assert_eq!(world.hub.held_bytes(), 0);
    // With the budget free again, a stream queues more than one response.
    world.put(&["k"], b"");
    world.put(&["k"], b"");
    assert_eq!(world.take_outlines(drained_stream).len(), 2);
}

#[test]
fn memory_of_many_ranges_on_one_stream_is_bounded() {
    const LIMIT: usize = 1 << 20;
    const VALUE_BYTES: usize = 100_000;
    const WATCHERS: usize = 100;
    let mut world = World::new();
    world.hub.set_memory_budget(LIMIT);
    let stream = world.hub.open_stream();
    for number in 0..WATCHERS {
        world.hub.create(stream, &watch("k", &format!("l{number}")));
    }
    world.take(stream);

    world.put(&["k"], &vec![0; VALUE_BYTES]);
    let mut served = Vec::new();
    for _ in 0..WATCHERS {
        world.catch_up();
        assert!(world.hub.held_bytes() < LIMIT + 2 * VALUE_BYTES);
        served.extend(world.take(stream).iter().map(|response| response.watch_id));
    }
    served.sort_unstable();
    assert_eq!(served, (0..WATCHERS as i64).collect::<Vec<_>>());
}

#[test]
fn batch_for_many_overlapping_ranges_is_read_from_history() {
    const WATCHERS: usize = 1000;
    let mut world = World::new();
    let [greedy, quiet] = [(); 2].map(|()| world.hub.open_stream());
    for number in 0..WATCHERS {
        world.hub.create(greedy, &watch("k", &format!("l{number}")));
    }
    world.hub.create(quiet, &watch("other", ""));
    world.take(greedy);

    world.put(&["k"; 600], b"v");
    assert!(world.outcome.behind);
    assert_eq!(world.hub.gauges().slow_watchers, WATCHERS);
    let (view, mut events) = (world.view(), 0);
    while world.hub.gauges().slow_watchers > 0 {
        world.hub.catch_up(&view, 1 << 20).unwrap();
        let responses = world.hub.take(greedy, usize::MAX).unwrap();
        events += responses
            .iter()
            .map(|response| response.events.count())
            .sum::<usize>();
    }
    assert_eq!(events, 600 * WATCHERS);
}

#[test]
fn full_budget_does_not_end_a_stream_with_many_progress_notifications() {
    const WATCHERS: usize = 1200;
    let mut world = World::new();
    let stream = world.hub.open_stream();
    let request = WatchCreateRequest {
        progress_notify: true,
        ..watch("k", "")
    };
    for _ in 0..WATCHERS {
        world.hub.create(stream, &request);
    }
    world.take(stream);

    world.hub.set_memory_budget(0);
    world.hub.notify_progress(stream);
    assert_eq!(world.take(stream).len(), WATCHERS);
}

#[test]
fn watchers_at_old_revisions_hold_up_no_other() {
    let mut world = World::new();
    world.put(&["other"; 200], b"v");
    world.put(&["a"], b"v");
    let view = world.view();
    let [neighbour, halfway, recent] = [(); 3].map(|()| world.hub.open_stream());
    let from = |start_revision| WatchCreateRequest {
        key: "a".into(),
        start_revision,
        ..WatchCreateRequest::default()
    };

    // The neighbour begins again before each piece, at both ends of history.
    for (stream, start_revision, pieces) in [(recent, view.revision(), 2), (halfway, 100, 120)] {
        world.hub.create(stream, &from(start_revision)).unwrap();
        for _ in 0..pieces {
            for start_revision in [2, view.revision()] {
                world.hub.create(neighbour, &from(start_revision)).unwrap();
            }
            world.hub.catch_up(&view, 450).unwrap();
            world.take(neighbour);
        }
        assert!(
            world
                .take(stream)
                .iter()
                .any(|response| !response.events.is_empty())
        );
    }
}
