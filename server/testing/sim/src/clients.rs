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

/// The number of keys that clients use: `k00`, `k01` and so on.
const KEY_COUNT: u64 = 12;
/// The number of leases that clients use. Their IDs start at 1.
pub(crate) const LEASE_COUNT: i64 = 5;
/// The maximum age, in revisions, of a historical read. A compaction goes back up to twice as far.
const MAX_LOOKBACK: i64 = 60;

/// All clients, and what they have learned from responses.
#[derive(Default)]
pub(crate) struct Clients {
    pub operations: Vec<Operation>,
    /// The newest revision in any response.
    pub newest_revision: i64,
    /// The mod revision of each key when it was last read.
    read_revisions: BTreeMap<Bytes, i64>,
    /// How long a lease must live after a grant or a renewal; 0 if clocks may jump, so that no minimum holds.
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
        // The width of each arm is the percentage of requests of that kind.
        match rng.random_range(0..100) {
            0..33 => random_put(rng, sequence),
            33..40 => Request::Delete {
                keys: KeyRange::one(random_key(rng)),
                prev_kv: rng.random_bool(0.5),
            },
            40..42 => Request::Delete {
                keys: random_key_range(rng),
                prev_kv: rng.random_bool(0.5),
            },
            42..52 => self.compare_and_swap(rng, sequence),
            52..56 => {
                random_multi_key_txn(self.random_past_revision(rng, MAX_LOOKBACK), rng, sequence)
            }
            56..59 => Request::LeaseGrant {
                id: rng.random_range(1..=LEASE_COUNT),
                ttl: self.min_lease_lifetime,
            },
            59 => Request::LeaseRevoke {
                id: rng.random_range(1..=LEASE_COUNT),
            },
            60..62 => Request::Compact {
                revision: self.random_past_revision(rng, 2 * MAX_LOOKBACK),
            },
            62..66 => random_reading_txn(self.random_past_revision(rng, MAX_LOOKBACK), rng),
            _ => self.random_range_request(rng),
        }
    }

    /// One of the last `lookback` revisions that clients have seen.
    fn random_past_revision(&self, rng: &mut StdRng, lookback: i64) -> i64 {
        (self.newest_revision - rng.random_range(0..lookback)).max(1)
    }

    fn random_range_request(&self, rng: &mut StdRng) -> Request {
        let keys = match rng.random_range(0..4) {
            0 => KeyRange::all(),
            1 => random_key_range(rng),
            _ => KeyRange::one(random_key(rng)),
        };
        Request::Range {
            keys,
            limit: if rng.random_bool(0.2) { 3 } else { 0 },
            // One read in five is historical. The others read the current revision.
            revision: match rng.random_range(0..5) {
                0 => self.random_past_revision(rng, MAX_LOOKBACK),
                _ => 0,
            },
            serializable: rng.random_bool(0.25),
            count_only: rng.random_bool(0.1),
        }
    }

    /// A transaction that writes a key if it is unchanged since any client last read it, and reads it otherwise.
    fn compare_and_swap(&self, rng: &mut StdRng, sequence: usize) -> Request {
        let key = random_key(rng);
        let last_read_revision = self.read_revisions.get(&key).copied().unwrap_or_default();
        Request::Txn(Txn {
            compares: vec![Compare {
                keys: KeyRange::one(key.clone()),
                comparison: Comparison::Equal,
                target: Target::ModRevision(last_read_revision),
            }],
            then: vec![TxnOp::Put {
                key: key.clone(),
                value: unique_value(sequence),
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
        self.newest_revision = self.newest_revision.max(response.revision);
        if let ResponseKind::Range { kvs, .. } = &response.kind {
            for kv in kvs {
                self.read_revisions.insert(kv.key.clone(), kv.mod_revision);
            }
        }
    }
}

fn random_key(rng: &mut StdRng) -> Bytes {
    format!("k{:02}", rng.random_range(0..KEY_COUNT)).into()
}

/// A value that identifies the operation with this sequence number.
fn unique_value(sequence: usize) -> Bytes {
    format!("v{sequence}").into()
}

fn random_key_range(rng: &mut StdRng) -> KeyRange {
    let from = rng.random_range(0..KEY_COUNT);
    let to = rng.random_range(from + 1..=KEY_COUNT);
    KeyRange {
        key: format!("k{from:02}").into(),
        end: format!("k{to:02}").into(),
    }
}

/// A put of a random key. One put in five attaches the key to a lease.
fn random_put(rng: &mut StdRng, sequence: usize) -> Request {
    let lease = match rng.random_range(0..5) {
        0 => rng.random_range(1..=LEASE_COUNT),
        _ => 0,
    };
    Request::Put {
        key: random_key(rng),
        value: unique_value(sequence),
        lease,
        prev_kv: rng.random_bool(0.3),
    }
}

/// A transaction that puts two adjacent keys, deletes a third, and then reads all keys. Sometimes that read is at
/// `past_revision`. If this revision is compacted, the whole transaction must fail and change nothing.
fn random_multi_key_txn(past_revision: i64, rng: &mut StdRng, sequence: usize) -> Request {
    let read_revision = if rng.random_bool(0.3) {
        past_revision
    } else {
        0
    };
    let first_key = rng.random_range(0..KEY_COUNT - 3);
    let key_at = |offset: u64| Bytes::from(format!("k{:02}", first_key + offset));
    let put_key_at = |offset| TxnOp::Put {
        key: key_at(offset),
        value: unique_value(sequence),
        lease: 0,
        prev_kv: false,
    };
    Request::Txn(Txn {
        compares: Vec::new(),
        then: vec![
            put_key_at(0),
            put_key_at(1),
            TxnOp::Delete {
                keys: KeyRange::one(key_at(2)),
                prev_kv: true,
            },
            TxnOp::Range {
                keys: KeyRange::all(),
                limit: 0,
                revision: read_revision,
                count_only: false,
            },
        ],
        otherwise: Vec::new(),
    })
}

/// A transaction that reads all keys at the current revision (0) and at `past_revision`. Half of these transactions
/// also delete a key, which makes them go through the raft log.
fn random_reading_txn(past_revision: i64, rng: &mut StdRng) -> Request {
    let read_all_at = |revision| TxnOp::Range {
        keys: KeyRange::all(),
        limit: 0,
        revision,
        count_only: false,
    };
    let mut then = vec![read_all_at(0), read_all_at(past_revision)];
    if rng.random_bool(0.5) {
        then.push(TxnOp::Delete {
            keys: KeyRange::one(random_key(rng)),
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
        Request::Txn(txn) => view
            .txn(&wire::to_txn(txn), mvcc::ReadBudget::default())
            .map(wire::from_txn),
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
