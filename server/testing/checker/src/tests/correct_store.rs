//! A simple, correct store with concurrent clients and watchers, and the history that they record.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::{
    Compare, Comparison, Event, EventKind, History, KeyRange, KeyValue, Operation, Outcome,
    Refusal, Request, Response, ResponseKind, Target, Txn, TxnOp, TxnResult, WatchRecord,
    WatchReport, WatchResponse, check, log_of,
};

/// splitmix64.
pub(crate) struct Rng(pub u64);

impl Rng {
    pub fn below(&mut self, limit: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (z ^ (z >> 31)) % limit
    }
}

pub(crate) fn key(name: &str) -> Bytes {
    Bytes::copy_from_slice(name.as_bytes())
}

pub(crate) fn put(name: &str, value: &str) -> Request {
    Request::Put {
        key: key(name),
        value: key(value),
        lease: 0,
        prev_kv: false,
    }
}

pub(crate) fn get(name: &str) -> Request {
    Request::Range {
        keys: KeyRange::one(key(name)),
        limit: 0,
        revision: 0,
        serializable: false,
        count_only: false,
    }
}

pub(crate) fn delete(name: &str) -> Request {
    Request::Delete {
        keys: KeyRange::one(key(name)),
        prev_kv: false,
    }
}

/// A store that keeps only its current state, written independently of the checker's model.
#[derive(Default)]
pub(crate) struct Store {
    pub revision: i64,
    pub keys: BTreeMap<Bytes, KeyValue>,
    pub log: Vec<Event>,
    past: BTreeMap<i64, BTreeMap<Bytes, KeyValue>>,
}

impl Store {
    pub fn new() -> Self {
        Self {
            revision: 1,
            past: BTreeMap::from([(1, BTreeMap::new())]),
            ..Self::default()
        }
    }

    pub fn apply(&mut self, request: &Request) -> Response {
        let next_revision = self.revision + 1;
        let events_before = self.log.len();
        let kind = match request {
            Request::Put { .. } | Request::Delete { .. } | Request::Range { .. } => {
                self.apply_single(request, next_revision)
            }
            Request::Txn(txn) => {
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

        if self.log.len() > events_before {
            self.revision = next_revision;
            self.past.insert(next_revision, self.keys.clone());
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
                    prevs: if *prev_kv { matching } else { Vec::new() },
                }
            }
            Request::Range {
                keys,
                limit,
                revision,
                count_only,
                ..
            } => {
                let state = self.past.get(revision).unwrap_or(&self.keys);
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

/// Clients send overlapping requests of all kinds. Some get no response.
pub(crate) fn random_history(seed: u64, operations: u64) -> History {
    let mut rng = Rng(seed);
    let mut store = Store::new();
    let mut history = History::default();
    let mut compacted = 0;
    for n in 0..operations {
        let now = 1000 + n * 100;
        let request = random_request(&mut rng, &store, n, &mut compacted);
        let start = now - rng.below(500).min(now);
        let end = Some(now + 1 + rng.below(500));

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
        .map(|_| random_watch(&mut rng, &history, operations))
        .collect();
    history
}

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

/// The `n`th request. A compaction raises `compacted`.
fn random_request(rng: &mut Rng, store: &Store, n: u64, compacted: &mut i64) -> Request {
    let name = |rng: &mut Rng| format!("k{}", rng.below(8));
    let range = |rng: &mut Rng| match rng.below(3) {
        0 => KeyRange::all(),
        1 => KeyRange::one(key(&name(rng))),
        _ => KeyRange {
            key: key(&name(rng)),
            end: key("k6"),
        },
    };
    let value = format!("v{n}");

    match rng.below(12) {
        0..4 => Request::Put {
            key: key(&name(rng)),
            value: key(&value),
            lease: if rng.below(4) == 0 { LEASE } else { 0 },
            prev_kv: rng.below(2) == 0,
        },
        4 => Request::Delete {
            keys: range(rng),
            prev_kv: rng.below(2) == 0,
        },
        5..7 => {
            let name = name(rng);
            let known = store.keys.get(&key(&name)).map_or(0, |kv| kv.mod_revision);
            Request::Txn(Txn {
                compares: vec![Compare {
                    keys: KeyRange::one(key(&name)),
                    comparison: Comparison::Equal,
                    target: Target::ModRevision(known - i64::from(rng.below(3) == 0)),
                }],
                then: vec![
                    TxnOp::Put {
                        key: key(&name),
                        value: key(&value),
                        lease: 0,
                        prev_kv: true,
                    },
                    TxnOp::Put {
                        key: key("other"),
                        value: key(&value),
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
                    keys: KeyRange::one(key(&name)),
                    limit: 0,
                    revision: 0,
                    count_only: false,
                }],
            })
        }
        7 if rng.below(10) == 0 => {
            *compacted = *compacted + (store.revision - *compacted) / 2;
            Request::Compact {
                revision: *compacted,
            }
        }
        8 if rng.below(4) == 0 => Request::LeaseRevoke { id: LEASE },
        9 => Request::LeaseGrant { id: LEASE, ttl: 5 },
        _ => Request::Range {
            keys: range(rng),
            limit: rng.below(4) as i64,
            revision: match rng.below(3) {
                0 => (*compacted).max(1) + rng.below(1 + store.revision as u64 / 4) as i64,
                _ => 0,
            }
            .min(store.revision),
            serializable: false,
            count_only: rng.below(4) == 0,
        },
    }
}

/// A watcher that receives all events after the run, a few revisions in each response, and is sometimes recreated.
fn random_watch(rng: &mut Rng, history: &History, operations: u64) -> WatchRecord {
    let keys = match rng.below(2) {
        0 => KeyRange::all(),
        _ => KeyRange::one(key("k3")),
    };
    let prev_kv = rng.below(2) == 0;
    let last = history.log.last().map_or(1, |event| event.kv.mod_revision);
    let mut at = 2000 + operations * 100;
    let mut next = 1 + rng.below(10) as i64;

    let mut responses = vec![WatchResponse {
        at,
        revision: last,
        report: WatchReport::Created { from: next },
    }];
    let mut push = |revision, report| {
        at += 10;
        responses.push(WatchResponse {
            at,
            revision,
            report,
        });
    };

    while next <= last {
        let until = (next + rng.below(5) as i64).min(last);
        let events: Vec<Event> = history
            .log
            .iter()
            .filter(|event| {
                (next..=until).contains(&event.kv.mod_revision) && keys.contains(&event.kv.key)
            })
            .map(|event| Event {
                prev: event.prev.clone().filter(|_| prev_kv),
                ..event.clone()
            })
            .collect();
        if !events.is_empty() {
            push(until, WatchReport::Events(events));
        }

        next = until + 1;
        if rng.below(4) == 0 {
            push(until, WatchReport::Progress);
        }
        if rng.below(6) == 0 {
            push(until, WatchReport::Ended);
            push(last, WatchReport::Created { from: next });
        }
    }
    WatchRecord {
        keys,
        prev_kv,
        responses,
        reached: last,
    }
}

#[test]
fn histories_of_correct_store_pass() {
    for seed in 0..100 {
        let history = random_history(seed, 300);
        let summary = check(&history).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        assert!(summary.writes > 50 && summary.events > 100, "{summary:?}");
        assert!(
            summary.unknown_done > 0 && summary.progress > 0,
            "{summary:?}"
        );
    }
}

#[test]
fn long_history_passes_quickly() {
    let summary = check(&random_history(1, 20_000)).unwrap();
    assert!(summary.answered > 15_000, "{summary:?}");
}

#[test]
fn watchers_of_all_keys_rebuild_the_log() {
    let history = random_history(3, 200);
    let watches_all_keys = |watch: &&WatchRecord| watch.keys == KeyRange::all();
    let log = log_of(&history.watches).unwrap();
    let first = history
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
        .filter(|event| event.kv.mod_revision >= first);
    assert!(log.len() > 50);
    assert!(
        log.iter()
            .zip(expected)
            .all(|(merged, logged)| merged.kv == logged.kv && merged.kind == logged.kind)
    );
}
