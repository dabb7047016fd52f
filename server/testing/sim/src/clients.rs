//! Simulated clients: their requests, and the recorded history.

use std::collections::BTreeMap;

use bytes::Bytes;
use checker::{
    Compare, Comparison, KeyRange, Operation, Outcome, Refusal, Request, Response, ResponseKind,
    Target, Txn, TxnOp, wire,
};
use rand::{Rng, rngs::StdRng};
use state::Error;

use crate::{node::Node, world::Time};

/// Keys that clients use.
const KEYS: u64 = 12;
/// Leases that they use.
pub(crate) const LEASES: i64 = 5;
/// How far back they read and compact, in revisions.
const MAX_LOOKBACK: i64 = 60;

/// All clients, and what they have learned from responses.
#[derive(Default)]
pub(crate) struct Clients {
    pub operations: Vec<Operation>,
    /// The newest revision in any response.
    pub newest: i64,
    /// The mod revision of each key when it was last read.
    read_revisions: BTreeMap<Bytes, i64>,
    /// The minimum lifetime of leases: see [`Request::LeaseGrant`].
    pub min_lease_lifetime: Time,
}

impl Clients {
    pub fn new(min_lease_lifetime: Time) -> Self {
        Self {
            min_lease_lifetime,
            ..Self::default()
        }
    }

    /// Chooses a client's next request.
    pub fn random_request(&self, rng: &mut StdRng) -> Request {
        let sequence = self.operations.len();
        // The widths of the ranges are percentages.
        match rng.random_range(0..100) {
            0..33 => put(rng, sequence),
            33..40 => Request::Delete {
                keys: KeyRange::one(key(rng)),
                prev_kv: rng.random_bool(0.5),
            },
            40..42 => Request::Delete {
                keys: random_key_range(rng),
                prev_kv: rng.random_bool(0.5),
            },
            42..52 => self.compare_and_swap(rng, sequence),
            52..56 => multi_key_txn(self.random_past_revision(rng, MAX_LOOKBACK), rng, sequence),
            56..59 => Request::LeaseGrant {
                id: rng.random_range(1..=LEASES),
                ttl: self.min_lease_lifetime,
            },
            59 => Request::LeaseRevoke {
                id: rng.random_range(1..=LEASES),
            },
            60..62 => Request::Compact {
                revision: self.random_past_revision(rng, 2 * MAX_LOOKBACK),
            },
            62..66 => reading_txn(self.random_past_revision(rng, MAX_LOOKBACK), rng),
            _ => self.range(rng),
        }
    }

    fn random_past_revision(&self, rng: &mut StdRng, lookback: i64) -> i64 {
        (self.newest - rng.random_range(0..lookback)).max(1)
    }

    fn range(&self, rng: &mut StdRng) -> Request {
        let keys = match rng.random_range(0..4) {
            0 => KeyRange::all(),
            1 => random_key_range(rng),
            _ => KeyRange::one(key(rng)),
        };
        Request::Range {
            keys,
            limit: if rng.random_bool(0.2) { 3 } else { 0 },
            revision: match rng.random_range(0..5) {
                0 => self.random_past_revision(rng, MAX_LOOKBACK),
                _ => 0,
            },
            serializable: rng.random_bool(0.25),
            count_only: rng.random_bool(0.1),
        }
    }

    /// A compare-and-swap against the last read of a key.
    fn compare_and_swap(&self, rng: &mut StdRng, sequence: usize) -> Request {
        let key = key(rng);
        let read_revisions = self.read_revisions.get(&key).copied().unwrap_or_default();
        Request::Txn(Txn {
            compares: vec![Compare {
                keys: KeyRange::one(key.clone()),
                comparison: Comparison::Equal,
                target: Target::ModRevision(read_revisions),
            }],
            then: vec![TxnOp::Put {
                key: key.clone(),
                value: value(sequence),
                lease: 0,
                prev_kv: rng.random_bool(0.5),
            }],
            otherwise: vec![TxnOp::Range {
                keys: KeyRange::one(key),
                limit: 0,
                revision: 0,
                count_only: false,
            }],
        })
    }

    /// Records what a client learns from a response.
    pub fn record_response(&mut self, response: &Response) {
        self.newest = self.newest.max(response.revision);
        if let ResponseKind::Range { kvs, .. } = &response.kind {
            for kv in kvs {
                self.read_revisions.insert(kv.key.clone(), kv.mod_revision);
            }
        }
    }
}

fn key(rng: &mut StdRng) -> Bytes {
    format!("k{:02}", rng.random_range(0..KEYS)).into()
}

fn value(sequence: usize) -> Bytes {
    format!("v{sequence}").into()
}

fn random_key_range(rng: &mut StdRng) -> KeyRange {
    let from = rng.random_range(0..KEYS);
    let to = rng.random_range(from + 1..=KEYS);
    KeyRange {
        key: format!("k{from:02}").into(),
        end: format!("k{to:02}").into(),
    }
}

fn put(rng: &mut StdRng, sequence: usize) -> Request {
    let lease = match rng.random_range(0..5) {
        0 => rng.random_range(1..=LEASES),
        _ => 0,
    };
    Request::Put {
        key: key(rng),
        value: value(sequence),
        lease,
        prev_kv: rng.random_bool(0.3),
    }
}

/// A transaction that changes several keys and reads them. Sometimes it also reads an old revision. If that is
/// compacted, nothing may change.
fn multi_key_txn(past: i64, rng: &mut StdRng, sequence: usize) -> Request {
    let past = if rng.random_bool(0.3) { past } else { 0 };
    let first = rng.random_range(0..KEYS - 3);
    let name = |offset: u64| Bytes::from(format!("k{:02}", first + offset));
    let put = |offset| TxnOp::Put {
        key: name(offset),
        value: value(sequence),
        lease: 0,
        prev_kv: false,
    };
    Request::Txn(Txn {
        compares: Vec::new(),
        then: vec![
            put(0),
            put(1),
            TxnOp::Delete {
                keys: KeyRange::one(name(2)),
                prev_kv: true,
            },
            TxnOp::Range {
                keys: KeyRange::all(),
                limit: 0,
                revision: past,
                count_only: false,
            },
        ],
        otherwise: Vec::new(),
    })
}

/// A transaction that reads the current and an old revision. It goes through the log if it has a write.
fn reading_txn(past: i64, rng: &mut StdRng) -> Request {
    let range = |revision| TxnOp::Range {
        keys: KeyRange::all(),
        limit: 0,
        revision,
        count_only: false,
    };
    let mut then = vec![range(0), range(past)];
    if rng.random_bool(0.5) {
        then.push(TxnOp::Delete {
            keys: KeyRange::one(key(rng)),
            prev_kv: false,
        });
    }
    Request::Txn(Txn {
        compares: Vec::new(),
        then,
        otherwise: Vec::new(),
    })
}

/// Whether a request is answered from a member's state, and does not go into the log.
pub(crate) fn is_read_only(request: &Request) -> bool {
    match request {
        Request::Range { .. } => true,
        Request::Txn(txn) => mvcc::is_read_only(&wire::to_txn(txn)),
        _ => false,
    }
}

/// Serves a read from a member's state.
pub(crate) fn read(node: &Node, request: &Request) -> Outcome {
    let published = node.machine.published();
    let view = &published.view;
    let result = match request {
        Request::Range {
            keys,
            limit,
            revision,
            count_only,
            ..
        } => view
            .range(&wire::to_range(keys, *limit, *revision, *count_only))
            .map(wire::from_range),
        Request::Txn(txn) => view.txn(&wire::to_txn(txn), usize::MAX).map(wire::from_txn),
        other => unreachable!("{other:?} is no read"),
    };
    match result {
        Ok(kind) => Outcome::Done(Response {
            revision: view.revision(),
            kind,
        }),
        Err(error) => error_outcome(Error::of_store(&error).unwrap()),
    }
}

/// The outcome that a client records for an error.
pub(crate) fn error_outcome(error: Error) -> Outcome {
    Outcome::Refused(match error {
        Error::Compacted => Refusal::Compacted,
        Error::FutureRev => Refusal::FutureRevision,
        _ => Refusal::Other,
    })
}
