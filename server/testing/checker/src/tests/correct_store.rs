//! A simple, correct store with concurrent clients and watchers, and the history that they record.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::{
    Compare, Comparison, Event, EventKind, History, KeyRange, KeyValue, Operation, Outcome,
    Refusal, Request, Response, ResponseKind, Target, Txn, TxnOp, TxnResult, WatchRecord,
    WatchReport, WatchResponse, check, log_of,
};

/// The SplitMix64 random number generator, with its published constants. The field is the seed and the state.
pub(crate) struct Rng(pub u64);

impl Rng {
    /// Returns a random number in `0..limit`.
    pub fn below(&mut self, limit: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (z ^ (z >> 31)) % limit
    }
}

pub(crate) fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

pub(crate) fn put(name: &str, value: &str) -> Request {
    Request::Put {
        key: bytes(name),
        value: bytes(value),
        lease: 0,
        prev_kv: false,
    }
}

pub(crate) fn get(name: &str) -> Request {
    Request::Range {
        keys: KeyRange::one(bytes(name)),
        limit: 0,
        revision: 0,
        serializable: false,
        count_only: false,
    }
}

pub(crate) fn delete(name: &str) -> Request {
    Request::Delete {
        keys: KeyRange::one(bytes(name)),
        prev_kv: false,
    }
}

/// A correct store that keeps a full copy of its keys for each revision. It shares no code with the checker's model.
#[derive(Default)]
pub(crate) struct Store {
    pub revision: i64,
    pub keys: BTreeMap<Bytes, KeyValue>,
    pub log: Vec<Event>,
    keys_by_revision: BTreeMap<i64, BTreeMap<Bytes, KeyValue>>,
}

impl Store {
    pub fn new() -> Self {
        Self {
            revision: 1,
            keys_by_revision: BTreeMap::from([(1, BTreeMap::new())]),
            ..Self::default()
        }
    }

    /// Executes a request, appends its events to the log, and returns its response.
    pub fn apply(&mut self, request: &Request) -> Response {
        let next_revision = self.revision + 1;
        let events_before = self.log.len();
        let kind = match request {
            Request::Put { .. } | Request::Delete { .. } | Request::Range { .. } => {
                self.apply_single(request, next_revision)
            }
            Request::Txn(txn) => {
                // These tests only send transactions with a single comparison: mod revision equals target.
                let [compare] = &txn.compares[..] else {
                    panic!("one comparison")
                };
                let stored = self.keys.get(&compare.keys.key);
                let Target::ModRevision(target) = compare.target else {
                    panic!("of the mod revision")
                };
                let succeeded = stored.map_or(0, |kv| kv.mod_revision) == target;
                let ops = if succeeded { &txn.then } else { &txn.otherwise };
                let responses = ops
                    .iter()
                    .map(|op| self.apply_single(&as_request(op), next_revision));
                ResponseKind::Txn(TxnResult {
                    succeeded,
                    responses: responses.collect(),
                })
            }
            Request::LeaseRevoke { id } => {
                let keys: Vec<Bytes> = self
                    .keys
                    .values()
                    .filter(|kv| kv.lease == *id)
                    .map(|kv| kv.key.clone())
                    .collect();
                keys.iter().for_each(|key| self.remove(key, next_revision));
                ResponseKind::Nothing
            }
            Request::LeaseGrant { .. } | Request::Compact { .. } => ResponseKind::Nothing,
        };

        // Only a request that changed a key consumes a revision.
        if self.log.len() > events_before {
            self.revision = next_revision;
            self.keys_by_revision
                .insert(next_revision, self.keys.clone());
        }
        Response {
            revision: self.revision,
            kind,
        }
    }

    fn remove(&mut self, key: &Bytes, revision: i64) {
        let prev = self.keys.remove(key);
        self.log.push(Event {
            kind: EventKind::Delete,
            kv: KeyValue {
                key: key.clone(),
                mod_revision: revision,
                ..KeyValue::default()
            },
            prev,
        });
    }

    /// Executes a put, a delete or a range. Its changes get `next_revision`.
    fn apply_single(&mut self, request: &Request, next_revision: i64) -> ResponseKind {
        match request {
            Request::Put {
                key,
                value,
                lease,
                prev_kv,
            } => {
                let prev = self.keys.get(key).cloned();
                let kv = KeyValue {
                    key: key.clone(),
                    value: value.clone(),
                    create_revision: prev
                        .as_ref()
                        .map_or(next_revision, |prev| prev.create_revision),
                    mod_revision: next_revision,
                    version: prev.as_ref().map_or(0, |prev| prev.version) + 1,
                    lease: *lease,
                };
                self.keys.insert(key.clone(), kv.clone());
                self.log.push(Event {
                    kind: EventKind::Put,
                    kv,
                    prev: prev.clone(),
                });
                ResponseKind::Put {
                    prev: prev.filter(|_| *prev_kv),
                }
            }
            Request::Delete { keys, prev_kv } => {
                let matching: Vec<KeyValue> = self
                    .keys
                    .values()
                    .filter(|kv| keys.contains(&kv.key))
                    .cloned()
                    .collect();
                matching
                    .iter()
                    .for_each(|kv| self.remove(&kv.key, next_revision));
                ResponseKind::Delete {
                    deleted: matching.len() as i64,
                    prev_kvs: if *prev_kv { matching } else { Vec::new() },
                }
            }
            Request::Range {
                keys,
                limit,
                revision,
                count_only,
                ..
            } => {
                // Revision 0 has no stored copy, so it reads the current keys.
                let state = self.keys_by_revision.get(revision).unwrap_or(&self.keys);
                let mut kvs: Vec<KeyValue> = state
                    .values()
                    .filter(|kv| keys.contains(&kv.key))
                    .cloned()
                    .collect();
                let count = kvs.len() as i64;
                let more = *limit > 0 && count > *limit && !count_only;
                if *count_only {
                    kvs.clear();
                } else if *limit > 0 {
                    kvs.truncate(*limit as usize);
                }
                ResponseKind::Range { kvs, more, count }
            }
            _ => panic!("not one change: {request:?}"),
        }
    }
}

/// The standalone request that is equivalent to an operation of a transaction.
fn as_request(op: &TxnOp) -> Request {
    match op.clone() {
        TxnOp::Range {
            keys,
            limit,
            revision,
            count_only,
        } => Request::Range {
            keys,
            limit,
            revision,
            serializable: false,
            count_only,
        },
        TxnOp::Put {
            key,
            value,
            lease,
            prev_kv,
        } => Request::Put {
            key,
            value,
            lease,
            prev_kv,
        },
        TxnOp::Delete { keys, prev_kv } => Request::Delete { keys, prev_kv },
    }
}

/// The valid history of clients that send overlapping requests of all kinds, some without a response, and of six
/// watchers.
pub(crate) fn random_history(seed: u64, operation_count: u64) -> History {
    let mut rng = Rng(seed);
    let mut store = Store::new();
    let mut history = History::default();
    let mut compact_revision = 0;
    for request_number in 0..operation_count {
        // Requests take effect 100 ns apart. Each is sent up to 500 ns earlier and answered up to 500 ns later.
        let applied_at = 1000 + request_number * 100;
        let request = random_request(&mut rng, &store, request_number, &mut compact_revision);
        let start = applied_at - rng.below(500).min(applied_at);
        let end = Some(applied_at + 1 + rng.below(500));

        // One request in 20 is refused, one is lost, and one is applied but loses its response.
        let (end, outcome) = match rng.below(20) {
            0 => (end, Outcome::Refused(Refusal::Other)),
            1 => (end, Outcome::Unknown),
            2 => {
                store.apply(&request);
                (None, Outcome::Unknown)
            }
            _ => (end, Outcome::Done(store.apply(&request))),
        };
        history
            .operations
            .push(operation(request, start, end, outcome));
    }

    history.log = store.log;
    history.watches = (0..6)
        .map(|_| random_watch(&mut rng, &history, operation_count))
        .collect();
    history
}

/// An operation of client 1 on member 1. It is sent at time `start` and answered at time `end`.
pub(crate) fn operation(
    request: Request,
    start: u64,
    end: Option<u64>,
    outcome: Outcome,
) -> Operation {
    Operation {
        client: 1,
        member: 1,
        request,
        start,
        end,
        outcome,
    }
}

/// The only lease that clients use.
const LEASE: i64 = 7;

/// A random request. `request_number` makes its value unique. A compaction raises `compact_revision`.
fn random_request(
    rng: &mut Rng,
    store: &Store,
    request_number: u64,
    compact_revision: &mut i64,
) -> Request {
    let random_key = |rng: &mut Rng| bytes(&format!("k{}", rng.below(8)));
    let random_range = |rng: &mut Rng| match rng.below(3) {
        0 => KeyRange::all(),
        1 => KeyRange::one(random_key(rng)),
        _ => KeyRange {
            key: random_key(rng),
            end: bytes("k6"),
        },
    };
    let value = bytes(&format!("v{request_number}"));

    // The width of each arm is its weight. An arm whose guard fails falls through to a range request.
    match rng.below(12) {
        0..4 => Request::Put {
            key: random_key(rng),
            value,
            lease: if rng.below(4) == 0 { LEASE } else { 0 },
            prev_kv: rng.below(2) == 0,
        },
        4 => Request::Delete {
            keys: random_range(rng),
            prev_kv: rng.below(2) == 0,
        },
        5..7 => {
            // A compare-and-swap that writes two keys. One in three compares with a wrong revision, and fails.
            let key = random_key(rng);
            let mod_revision = store.keys.get(&key).map_or(0, |kv| kv.mod_revision);
            let must_fail = rng.below(3) == 0;
            Request::Txn(Txn {
                compares: vec![Compare {
                    keys: KeyRange::one(key.clone()),
                    comparison: Comparison::Equal,
                    target: Target::ModRevision(mod_revision - i64::from(must_fail)),
                }],
                then: vec![
                    TxnOp::Put {
                        key: key.clone(),
                        value: value.clone(),
                        lease: 0,
                        prev_kv: true,
                    },
                    TxnOp::Put {
                        key: bytes("other"),
                        value,
                        lease: 0,
                        prev_kv: false,
                    },
                    TxnOp::Range {
                        keys: KeyRange::all(),
                        limit: 3,
                        revision: 0,
                        count_only: false,
                    },
                ],
                otherwise: vec![TxnOp::Range {
                    keys: KeyRange::one(key),
                    limit: 0,
                    revision: 0,
                    count_only: false,
                }],
            })
        }
        7 if rng.below(10) == 0 => {
            // Compact half of the remaining history.
            *compact_revision += (store.revision - *compact_revision) / 2;
            Request::Compact {
                revision: *compact_revision,
            }
        }
        8 if rng.below(4) == 0 => Request::LeaseRevoke { id: LEASE },
        9 => Request::LeaseGrant { id: LEASE, ttl: 5 },
        _ => Request::Range {
            keys: random_range(rng),
            limit: rng.below(4) as i64,
            // One read in three names a past revision that is not compacted. The others read the current one.
            revision: match rng.below(3) {
                0 => (*compact_revision).max(1) + rng.below(1 + store.revision as u64 / 4) as i64,
                _ => 0,
            }
            .min(store.revision),
            serializable: false,
            count_only: rng.below(4) == 0,
        },
    }
}

/// A watcher that receives all events after the run, a few revisions in each response, and is sometimes recreated.
fn random_watch(rng: &mut Rng, history: &History, operation_count: u64) -> WatchRecord {
    let keys = match rng.below(2) {
        0 => KeyRange::all(),
        _ => KeyRange::one(bytes("k3")),
    };
    let prev_kv = rng.below(2) == 0;
    let last_revision = history.log.last().map_or(1, |event| event.kv.mod_revision);
    // The first response arrives after the last operation has ended.
    let mut arrival_time = 2000 + operation_count * 100;
    let mut next_revision = 1 + rng.below(10) as i64;

    let mut responses = vec![WatchResponse {
        at: arrival_time,
        revision: last_revision,
        report: WatchReport::Created {
            from: next_revision,
        },
    }];
    let mut respond = |revision, report| {
        arrival_time += 10;
        responses.push(WatchResponse {
            at: arrival_time,
            revision,
            report,
        });
    };

    while next_revision <= last_revision {
        // Each response covers one to five revisions.
        let batch_end = (next_revision + rng.below(5) as i64).min(last_revision);
        let events: Vec<Event> = history
            .log
            .iter()
            .filter(|event| {
                (next_revision..=batch_end).contains(&event.kv.mod_revision)
                    && keys.contains(&event.kv.key)
            })
            .map(|event| Event {
                prev: event.prev.clone().filter(|_| prev_kv),
                ..event.clone()
            })
            .collect();
        if !events.is_empty() {
            respond(batch_end, WatchReport::Events(events));
        }

        next_revision = batch_end + 1;
        if rng.below(4) == 0 {
            respond(batch_end, WatchReport::Progress);
        }
        // Sometimes the stream is lost, and the client resumes at the next revision.
        if rng.below(6) == 0 {
            respond(batch_end, WatchReport::Ended);
            respond(
                last_revision,
                WatchReport::Created {
                    from: next_revision,
                },
            );
        }
    }
    WatchRecord {
        keys,
        prev_kv,
        responses,
        reached: last_revision,
    }
}

#[test]
fn histories_of_correct_store_pass() {
    for seed in 0..100 {
        let operation_count = 300;
        let history = random_history(seed, operation_count);
        let summary = check(&history).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        // The lower bounds guard against a history that passes only because it is trivial.
        assert!(summary.writes > 50 && summary.events > 100, "{summary:?}");
        assert!(
            summary.applied_unanswered_writes > 0 && summary.progress_notifications > 0,
            "{summary:?}"
        );
    }
}

#[test]
fn long_history_passes_quickly() {
    let (seed, operation_count) = (1, 20_000);
    let summary = check(&random_history(seed, operation_count)).unwrap();
    assert!(summary.answered > 15_000, "{summary:?}");
}

#[test]
fn watchers_of_all_keys_rebuild_the_log() {
    let (seed, operation_count) = (3, 200);
    let history = random_history(seed, operation_count);
    let watches_all_keys = |watch: &&WatchRecord| watch.keys == KeyRange::all();
    let log = log_of(&history.watches).unwrap();

    // The merged log must equal the store's log from the lowest start revision of those watchers on.
    let first_watched_revision = history
        .watches
        .iter()
        .filter(watches_all_keys)
        .map(|watch| {
            let WatchReport::Created { from } = watch.responses[0].report else {
                panic!("begins with its creation")
            };
            from
        })
        .min()
        .unwrap();
    let expected = history
        .log
        .iter()
        .filter(|event| event.kv.mod_revision >= first_watched_revision);
    assert!(log.len() > 50);
    assert!(
        log.iter()
            .zip(expected)
            .all(|(merged, logged)| merged.kv == logged.kv && merged.kind == logged.kind)
    );
}
