//! Batches and revisions that are too large to pass through the hub at once.

use std::collections::HashMap;

use proto::{
    etcdserverpb::{WatchCreateRequest, WatchResponse},
    mvccpb,
};
use rand::{Rng, SeedableRng, rngs::StdRng};

use super::{World, outline, starting_at, watch};
use crate::{StreamId, watcher::Keys};

const VALUE_BYTES: usize = 1000;

fn with_previous(request: WatchCreateRequest) -> WatchCreateRequest {
    WatchCreateRequest {
        prev_kv: true,
        ..request
    }
}

/// A store with the keys `k0` to `k9`, at the revisions 2 to 11. A batch of more than three changes counts as large.
fn filled_world() -> World {
    let mut world = World::new();
    world.hub.set_max_batch_changes(3);
    for key in 0..10 {
        world.put(&[&format!("k{key}")], &[0; VALUE_BYTES]);
    }
    world
}

/// A world with so little memory that its hub sends a revision of more than two values in fragments.
fn fragmenting_world() -> World {
    let mut world = filled_world();
    world.hub.set_max_stream_bytes(2 * VALUE_BYTES);
    world.hub.set_memory_budget(4 * VALUE_BYTES);
    world
}

#[test]
fn large_batch_unsyncs_only_affected_watchers() {
    let mut world = filled_world();
    let stream = world.hub.open_stream();
    for request in [
        watch("k", ""),
        watch("k7", ""),
        watch("k2", "k6"),
        starting_at(13, watch("k1", "")),
    ] {
        world.hub.create(stream, &with_previous(request));
    }
    world.take(stream);

    // The deletion is revision 12. It affects watchers 1 and 2: watcher 0's key does not exist, and watcher 3 starts
    // later.
    world.delete_range("k", "l");
    assert_eq!(world.hub.gauges().slow_watchers, 2);
    world.catch_up();
    let mut taken = world.take_outlines(stream);
    taken.sort();
    // "-k212<4" is the deletion of "k2" at revision 12, whose `prev_kv` is from revision 4.
    let range_response = "2@12 -k212<4 -k312<5 -k412<6 -k512<7";
    assert_eq!(taken, ["1@12 -k712<9", range_response]);
    assert_eq!(world.hub.gauges().slow_watchers, 0);
    assert_eq!(world.hub.held_bytes(), 0);
}

#[test]
fn fragments_of_a_revision_are_contiguous() {
    let mut world = fragmenting_world();
    let stream = world.hub.open_stream();
    world.hub.create(stream, &with_previous(watch("k", "l")));
    world.hub.create(stream, &watch("other", ""));
    world.take(stream);

    // While watcher 0 gets the deletion in fragments, an event and a create response arrive for the same stream.
    world.delete_range("k", "l");
    world.catch_up();
    world.put(&["other"], b"");
    world.hub.create(stream, &watch("new", ""));
    let mut taken = Vec::new();
    while world.hub.gauges().slow_watchers > 0 {
        assert!(world.hub.held_bytes() < 6 * VALUE_BYTES);
        taken.extend(world.take(stream));
        world.catch_up();
    }
    taken.extend(world.take(stream));

    // All ten deletions come first, with no other response between their fragments.
    let last_fragment = taken
        .iter()
        .position(|response| !response.fragment)
        .unwrap();
    let (deletion_responses, others) = taken.split_at(last_fragment + 1);
    assert!(
        last_fragment > 0
            && deletion_responses
                .iter()
                .all(|response| response.watch_id == 0)
    );
    assert_eq!(
        deletion_responses
            .iter()
            .map(|response| response.events.len())
            .sum::<usize>(),
        10
    );
    // The create response was only deferred. The event comes later, because its watcher had to read it from history.
    let others: Vec<_> = others.iter().map(outline).collect();
    assert_eq!(others, ["2@13 created", "1@13 +other13"]);
}

#[test]
fn cancel_between_fragments_frees_the_stream() {
    for is_compacted in [false, true] {
        let mut world = fragmenting_world();
        let stream = world.hub.open_stream();
        world.hub.create(stream, &with_previous(watch("k", "l")));
        world.delete_range("k", "l");
        world.catch_up();
        world.put(&["other"], b"");
        world.hub.create(stream, &watch("new", ""));
        assert!(world.take(stream).pop().unwrap().fragment);

        // The watcher ends between its fragments, at revision 13. Its cancel response must come first, and then the
        // deferred create response of watcher 1.
        let canceled = if is_compacted {
            world.compact(13);
            world.catch_up();
            "0@0 canceled compacted 13"
        } else {
            world.hub.cancel(stream, 0);
            "0@13 canceled"
        };
        assert_eq!(world.take_outlines(stream), [canceled, "1@13 created"]);
        assert_eq!(world.hub.held_bytes(), 0);
    }
}

/// Reads a stream as Go's client does: it joins fragments, and no other response may come between them.
#[derive(Default)]
struct Client {
    partial: Option<WatchResponse>,
    events: HashMap<i64, Vec<mvccpb::Event>>,
    fragments: usize,
}

impl Client {
    fn receive(&mut self, mut response: WatchResponse) {
        if let Some(mut partial) = self.partial.take() {
            assert_eq!(partial.watch_id, response.watch_id);
            assert!(!response.events.is_empty());
            partial.events.append(&mut response.events);
            response.events = partial.events;
        }
        if response.fragment {
            self.fragments += 1;
            self.partial = Some(response);
            return;
        }
        let received = self.events.entry(response.watch_id).or_default();
        let revision = |event: &mvccpb::Event| event.kv.as_ref().unwrap().mod_revision;
        if let (Some(last), Some(first)) = (received.last(), response.events.first()) {
            assert!(revision(last) < revision(first), "a revision is split");
        }
        received.extend(response.events);
    }
}

#[test]
fn revisions_stay_complete_with_any_budget() {
    let mut fragments = 0;
    for seed in 0..200 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut world = filled_world();
        world
            .hub
            .set_max_stream_bytes(rng.random_range(1..5 * VALUE_BYTES));
        world
            .hub
            .set_memory_budget(rng.random_range(1..40 * VALUE_BYTES));
        let mut clients: Vec<(StreamId, Client)> = Vec::new();
        clients.resize_with(2, || (world.hub.open_stream(), Client::default()));
        let mut watchers = Vec::new();
        let key = |rng: &mut StdRng| format!("k{}", rng.random_range(0..10));

        for step in 0.. {
            let client_index = rng.random_range(0..clients.len());
            let (stream, client) = &mut clients[client_index];
            // After 200 steps, only the arms from 6 on are chosen: clients read, and watchers catch up.
            match rng.random_range(if step < 200 { 0..12 } else { 6..12 }) {
                0 => {
                    let end = ["", "l"][rng.random_range(0..2)];
                    let start = rng.random_range(1..world.view().revision() + 3);
                    let request = WatchCreateRequest {
                        prev_kv: rng.random(),
                        ..starting_at(start, watch(&key(&mut rng), end))
                    };
                    let id = world.hub.create(*stream, &request).unwrap();
                    watchers.push((client_index, id, request));
                }
                1 => world.delete_range(&key(&mut rng), "l"),
                2 => world.hub.request_progress(*stream),
                3..6 => {
                    let keys: Vec<_> = (0..rng.random_range(1..6)).map(|_| key(&mut rng)).collect();
                    let keys: Vec<_> = keys.iter().map(String::as_str).collect();
                    world.put(&keys, &[1; VALUE_BYTES]);
                }
                6..8 => world
                    .take(*stream)
                    .into_iter()
                    .for_each(|response| client.receive(response)),
                _ => {
                    let view = world.view();
                    let max_bytes = rng.random_range(1..4 * VALUE_BYTES);
                    world.hub.catch_up(&view, max_bytes).unwrap();
                }
            }
            assert!(step < 100_000, "seed {seed}: a watcher is stuck");
            if step >= 200 && world.hub.gauges().slow_watchers == 0 {
                break;
            }
        }

        for (stream, client) in &mut clients {
            world
                .take(*stream)
                .into_iter()
                .for_each(|response| client.receive(response));
            assert_eq!(client.partial, None, "seed {seed}");
            fragments += client.fragments;
        }
        assert_eq!(world.hub.held_bytes(), 0, "seed {seed}");
        // Each watcher must have received exactly the events of its keys from its start revision on.
        for (client_index, id, request) in watchers {
            let keys = Keys::of(&request).unwrap();
            let since = world
                .events
                .iter()
                .filter(|batch| batch.revision >= request.start_revision);
            let expected = since
                .flat_map(|batch| &batch.events)
                .filter(|event| keys.contains(&event.key));
            let decode = |kv: &bytes::Bytes| prost::Message::decode(&kv[..]).unwrap();
            let expected = expected.map(|event| {
                let previous = event.prev.as_ref().filter(|_| request.prev_kv);
                (Some(decode(&event.kv)), previous.map(decode))
            });
            let (_, client) = &mut clients[client_index];
            let received = client
                .events
                .remove(&id)
                .unwrap()
                .into_iter()
                .map(|event| (event.kv, event.prev_kv));
            assert!(received.eq(expected), "seed {seed}: {request:?}");
        }
    }
    assert!(fragments > 100, "{fragments}");
}
