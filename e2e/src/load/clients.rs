//! Clients that send random reads and writes.

use std::{
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use bytes::Bytes;
use checker::{Compare, Comparison, KeyRange, Outcome, Request, Txn, TxnOp};
use proto::etcdserverpb::{DefragmentRequest, maintenance_client::MaintenanceClient};
use rand::{Rng, rngs::StdRng};

use super::{CALL_TIMEOUT, RETAINED_REVISIONS, Shared, Target, pause_randomly};

/// The TTL of leases that are left to expire. It is the minimum that members grant with the default election timeout.
pub(super) const SHORT_TTL: Duration = Duration::from_secs(2);
/// The mean interval between compactions.
const COMPACTION_INTERVAL: Duration = Duration::from_millis(700);

/// Timeout for a read through a Service. It covers leader elections, and the time that Kubernetes needs to route
/// clients away from a failed node.
const SERVICE_READ_TIMEOUT: Duration = Duration::from_secs(60);

/// A client's backoff after a request without a known outcome.
const BACKOFF: Duration = Duration::from_millis(40);

/// Runs one client. It keeps its member until a request there has an unknown outcome, and then picks one at random.
pub(super) async fn run_client(shared: Arc<Shared>, client_id: u64) {
    let mut rng = shared.rng(client_id);
    let mut request_number = 0;
    let mut last_target = None;
    while !shared.is_stopping() {
        request_number += 1;
        let previous_target = last_target
            .take()
            .and_then(|target| shared.targets.find_current(target));
        let target = previous_target.unwrap_or_else(|| shared.targets.pick(&mut rng));
        let mut generator = RequestGenerator {
            shared: &shared,
            rng: &mut rng,
            unique_prefix: format!("{client_id}/{request_number}"),
        };

        // Occasionally attach a key to a lease that is left to expire.
        let outcome = if generator.rng.random_ratio(1, 60) {
            let id = shared.next_lease.fetch_add(1, Ordering::Relaxed);
            // The history records times in nanoseconds.
            let ttl = u64::try_from(SHORT_TTL.as_nanos()).expect("the TTL is short");
            let put = Request::Put {
                // Use a unique key, or another put would detach it from the lease. The "b" puts it in a watched range.
                key: format!("b-short-{id}").into(),
                value: generator.random_value(),
                lease: id,
                prev_kv: true,
            };
            let grant = Request::LeaseGrant { id, ttl };
            match shared.send(client_id, &target, grant).await {
                Outcome::Done(_) => shared.send(client_id, &target, put).await,
                failed => failed,
            }
        } else {
            let request = generator.random_request();
            match target.service {
                Some(_) => send_to_service(&shared, client_id, &target, request, &mut rng).await,
                None => shared.send(client_id, &target, request).await,
            }
        };

        match outcome {
            Outcome::Unknown => tokio::time::sleep(BACKOFF).await,
            _ => last_target = Some(target),
        }
        pause_randomly(&mut rng, shared.options.max_pause).await;
    }
}

/// Sends a request through a Service. Like real clients, it retries reads on new connections. A cluster must answer
/// them within [`SERVICE_READ_TIMEOUT`].
async fn send_to_service(
    shared: &Shared,
    client_id: u64,
    first_target: &Target,
    mut request: Request,
    rng: &mut StdRng,
) -> Outcome {
    if let Request::Range { serializable, .. } = &mut request {
        // Behind a Service it is unknown which member's state a serializable read would show.
        *serializable = false;
    }

    let began = Instant::now();
    let mut outcome = shared.send(client_id, first_target, request.clone()).await;
    while outcome == Outcome::Unknown && matches!(request, Request::Range { .. }) {
        if began.elapsed() > SERVICE_READ_TIMEOUT {
            let failure = format!("no answer to a read for {:?}", began.elapsed());
            shared.failures.lock().push(failure);
            break;
        }
        tokio::time::sleep(BACKOFF).await;
        let target = shared.targets.pick(rng);
        outcome = shared.send(client_id, &target, request.clone()).await;
    }
    outcome
}

/// Regularly compacts the history and defragments members. Compactions stay [`RETAINED_REVISIONS`] revisions behind the
/// slowest reference watcher, so that those miss no event.
pub(super) async fn run_maintenance(shared: Arc<Shared>, client_id: u64) {
    let mut rng = shared.rng(client_id);
    let mut compacted_revision = shared.initial_revision;
    while !shared.is_stopping() {
        // A random pause of up to twice the interval has the interval as its mean.
        pause_randomly(&mut rng, COMPACTION_INTERVAL * 2).await;
        let target = shared.targets.pick(&mut rng);

        let revision = shared.reference_watchers_revision() - RETAINED_REVISIONS;
        if revision > compacted_revision {
            compacted_revision = revision;
            let compact = Request::Compact { revision };
            shared.send(client_id, &target, compact).await;
        }

        let should_defragment: bool = rng.random();
        if should_defragment {
            let mut maintenance = MaintenanceClient::new(target.channel);
            // The response does not matter: later reads show whether the defragmentation kept the data.
            let defragment = maintenance.defragment(DefragmentRequest {});
            let _ = tokio::time::timeout(CALL_TIMEOUT, defragment).await;
        }
    }
}

/// Generates one random request of a client.
struct RequestGenerator<'a> {
    shared: &'a Shared,
    rng: &'a mut StdRng,
    /// The beginning of each value. It names the client and the request, so that all written values differ.
    unique_prefix: String,
}

impl RequestGenerator<'_> {
    fn random_key(&mut self) -> Bytes {
        let index = self.rng.random_range(0..self.shared.options.keys);
        // Spread the keys over three first letters: each watcher watches the keys that begin with one of them.
        format!("{}{index:03}", ["a", "b", "c"][index % 3]).into()
    }

    fn random_value(&mut self) -> Bytes {
        let padding = self.rng.random_range(0..=self.shared.options.value_bytes);
        format!("{}{}", self.unique_prefix, "-".repeat(padding)).into()
    }

    /// Picks all keys, or a range from a random key to "b999" (keys look like "a000", "b001"), or most often a single
    /// key.
    fn random_key_range(&mut self) -> KeyRange {
        match self.rng.random_range(0..4) {
            0 => KeyRange::all(),
            1 => KeyRange {
                key: self.random_key(),
                end: Bytes::from_static(b"b999"),
            },
            _ => KeyRange::one(self.random_key()),
        }
    }

    /// The revision for a read: a recent one in one of five cases, and otherwise 0, which means the newest.
    fn random_read_revision(&mut self) -> i64 {
        let newest = self.shared.reference_watchers_revision();
        if self.rng.random_ratio(1, 5) {
            let age = self.rng.random_range(0..RETAINED_REVISIONS);
            (newest - age).max(self.shared.initial_revision)
        } else {
            0
        }
    }

    fn random_request(&mut self) -> Request {
        // The width of each range is the percentage of that kind of request.
        match self.rng.random_range(0..100) {
            0..35 => Request::Put {
                key: self.random_key(),
                value: self.random_value(),
                lease: 0,
                prev_kv: self.rng.random(),
            },
            35..42 => {
                let deletes_range = self.rng.random_ratio(1, 8)
                    && !self.shared.pauses_range_deletes.load(Ordering::Relaxed);
                let keys = if deletes_range {
                    self.random_key_range()
                } else {
                    KeyRange::one(self.random_key())
                };
                Request::Delete {
                    keys,
                    prev_kv: self.rng.random(),
                }
            }
            42..60 => Request::Txn(self.random_txn()),
            60..85 => Request::Range {
                keys: self.random_key_range(),
                // Two of three reads have no limit, which is 0.
                limit: [0, 0, 3][self.rng.random_range(0..3)],
                revision: self.random_read_revision(),
                serializable: false,
                count_only: self.rng.random_ratio(1, 6),
            },
            _ => Request::Range {
                keys: self.random_key_range(),
                limit: 0,
                revision: 0,
                serializable: true,
                count_only: false,
            },
        }
    }

    /// A transaction with a random comparison on one key. If it holds, the transaction reads a range and writes that
    /// key. Otherwise it reads the range, or sometimes deletes the key.
    fn random_txn(&mut self) -> Txn {
        let compared_key = KeyRange::one(self.random_key());
        let target = match self.rng.random_range(0..3) {
            0 => checker::Target::Version(self.rng.random_range(0..4)),
            1 => checker::Target::ModRevision(self.shared.reference_watchers_revision()),
            _ => checker::Target::CreateRevision(0),
        };
        let comparison = [Comparison::Equal, Comparison::Greater, Comparison::NotEqual]
            [self.rng.random_range(0..3)];

        let put = TxnOp::Put {
            key: compared_key.key.clone(),
            value: self.random_value(),
            lease: 0,
            prev_kv: true,
        };
        let get = TxnOp::Range {
            keys: self.random_key_range(),
            limit: 0,
            revision: 0,
            count_only: false,
        };
        let otherwise = if self.rng.random_ratio(1, 4) {
            vec![TxnOp::Delete {
                keys: KeyRange::one(compared_key.key.clone()),
                prev_kv: true,
            }]
        } else {
            vec![get.clone()]
        };

        Txn {
            compares: vec![Compare {
                keys: compared_key,
                comparison,
                target,
            }],
            then: vec![get, put],
            otherwise,
        }
    }
}
