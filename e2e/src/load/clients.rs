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

/// Runs one client. It stays with its member until a request fails there.
pub(super) async fn client(shared: Arc<Shared>, client: u64) {
    let mut rng = shared.rng(client);
    let mut number = 0;
    let mut last_target = None;
    while !shared.is_stopping() {
        number += 1;
        let same_member = last_target
            .take()
            .and_then(|target| shared.targets.refresh(target));
        let target = same_member.unwrap_or_else(|| shared.targets.pick(&mut rng));
        let mut generator = RequestGenerator {
            shared: &shared,
            rng: &mut rng,
            name: format!("{client}/{number}"),
        };

        // Occasionally attach a key to a lease that is left to expire.
        let outcome = if generator.rng.random_ratio(1, 60) {
            let id = shared.next_lease.fetch_add(1, Ordering::Relaxed);
            let ttl = u64::try_from(SHORT_TTL.as_nanos()).expect("seconds");
            let put = Request::Put {
                // Use a unique key, or another client's put would detach it from the lease.
                key: format!("b-short-{id}").into(),
                value: generator.value(),
                lease: id,
                prev_kv: true,
            };
            let grant = Request::LeaseGrant { id, ttl };
            match shared.send(client, &target, grant).await {
                Outcome::Done(_) => shared.send(client, &target, put).await,
                failed => failed,
            }
        } else {
            let request = generator.request();
            match target.service {
                Some(_) => send_to_service(&shared, client, &target, request, &mut rng).await,
                None => shared.send(client, &target, request).await,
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
    client: u64,
    first: &Target,
    mut request: Request,
    rng: &mut StdRng,
) -> Outcome {
    if let Request::Range { serializable, .. } = &mut request {
        // Behind a Service it is unknown which member's state a serializable read would show.
        *serializable = false;
    }

    let began = Instant::now();
    let mut outcome = shared.send(client, first, request.clone()).await;
    while outcome == Outcome::Unknown && matches!(request, Request::Range { .. }) {
        if began.elapsed() > SERVICE_READ_TIMEOUT {
            let failure = format!("no answer to a read for {:?}", began.elapsed());
            shared.failures.lock().push(failure);
            break;
        }
        tokio::time::sleep(BACKOFF).await;
        let target = shared.targets.pick(rng);
        outcome = shared.send(client, &target, request.clone()).await;
    }
    outcome
}

/// Compacts the history that all witnesses have seen, except the newest [`RETAINED_REVISIONS`] revisions, and defragments members.
pub(super) async fn run_maintenance(shared: Arc<Shared>, client: u64) {
    let mut rng = shared.rng(client);
    let mut compacted = 0;
    while !shared.is_stopping() {
        pause_randomly(&mut rng, COMPACTION_INTERVAL * 2).await;
        let target = shared.targets.pick(&mut rng);

        let revision = shared.witnessed_revision() - RETAINED_REVISIONS;
        if revision > compacted {
            compacted = revision;
            let compact = Request::Compact { revision };
            shared.send(client, &target, compact).await;
        }

        if rng.random() {
            let mut client = MaintenanceClient::new(target.channel);
            // Later reads check the result.
            let defragment = client.defragment(DefragmentRequest {});
            let _ = tokio::time::timeout(CALL_TIMEOUT, defragment).await;
        }
    }
}

struct RequestGenerator<'a> {
    shared: &'a Shared,
    rng: &'a mut StdRng,
    /// Makes values unique.
    name: String,
}

impl RequestGenerator<'_> {
    fn key(&mut self) -> Bytes {
        let key = self.rng.random_range(0..self.shared.options.keys);
        // Each watcher watches the keys that begin with one letter.
        format!("{}{key:03}", ["a", "b", "c"][key % 3]).into()
    }

    fn value(&mut self) -> Bytes {
        let padding = self.rng.random_range(0..=self.shared.options.value_bytes);
        format!("{}{}", self.name, "-".repeat(padding)).into()
    }

    fn keys(&mut self) -> KeyRange {
        match self.rng.random_range(0..4) {
            0 => KeyRange::all(),
            1 => KeyRange {
                key: self.key(),
                end: Bytes::from_static(b"b999"),
            },
            _ => KeyRange::one(self.key()),
        }
    }

    /// A revision of the recent past, or 0.
    fn revision(&mut self) -> i64 {
        let newest = self.shared.witnessed_revision();
        if self.rng.random_ratio(1, 5) {
            (newest - self.rng.random_range(0..RETAINED_REVISIONS)).max(self.shared.base_revision)
        } else {
            0
        }
    }

    fn request(&mut self) -> Request {
        // The ranges are percentages.
        match self.rng.random_range(0..100) {
            0..35 => Request::Put {
                key: self.key(),
                value: self.value(),
                lease: 0,
                prev_kv: self.rng.random(),
            },
            35..42 => Request::Delete {
                keys: if self.rng.random_ratio(1, 8)
                    && !self.shared.pauses_range_deletes.load(Ordering::Relaxed)
                {
                    self.keys()
                } else {
                    KeyRange::one(self.key())
                },
                prev_kv: self.rng.random(),
            },
            42..60 => Request::Txn(self.txn()),
            60..85 => Request::Range {
                keys: self.keys(),
                limit: [0, 0, 3][self.rng.random_range(0..3)],
                revision: self.revision(),
                serializable: false,
                count_only: self.rng.random_ratio(1, 6),
            },
            _ => Request::Range {
                keys: self.keys(),
                limit: 0,
                revision: 0,
                serializable: true,
                count_only: false,
            },
        }
    }

    fn txn(&mut self) -> Txn {
        let keys = KeyRange::one(self.key());
        let target = match self.rng.random_range(0..3) {
            0 => checker::Target::Version(self.rng.random_range(0..4)),
            1 => checker::Target::ModRevision(self.shared.witnessed_revision()),
            _ => checker::Target::CreateRevision(0),
        };
        let comparison = [Comparison::Equal, Comparison::Greater, Comparison::NotEqual]
            [self.rng.random_range(0..3)];

        let put = TxnOp::Put {
            key: keys.key.clone(),
            value: self.value(),
            lease: 0,
            prev_kv: true,
        };
        let get = TxnOp::Range {
            keys: self.keys(),
            limit: 0,
            revision: 0,
            count_only: false,
        };
        let otherwise = if self.rng.random_ratio(1, 4) {
            vec![TxnOp::Delete {
                keys: KeyRange::one(keys.key.clone()),
                prev_kv: true,
            }]
        } else {
            vec![get.clone()]
        };

        Txn {
            compares: vec![Compare {
                keys,
                comparison,
                target,
            }],
            then: vec![get, put],
            otherwise,
        }
    }
}
