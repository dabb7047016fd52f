//! The steps of a store's history, from which the shapes are made.

use std::ops::Range;

use futures::StreamExt;
use proto::{
    etcdserverpb::{DeleteRangeRequest, PutRequest},
    keys::range_end,
};
use rand::{Rng, SeedableRng, rngs::StdRng, seq::SliceRandom};

use crate::cluster::{Cluster, VALUE_BYTES, half_compressible_put, put};

/// The prefix that the requests read.
pub const PREFIX: &str = "p/";
/// Concurrent requests of a step.
const CONCURRENCY: usize = 128;
/// The steps of a generated history between its first filling and its last ones.
const GENERATED_STEPS: usize = 4;

/// Something that happens to a store. Keys are numbered from 0, and are under [`PREFIX`] unless a step says otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Puts this many keys, a hundred in each revision.
    Fill(u64),
    /// The same under another prefix.
    FillElsewhere(u64),
    /// Creates this many keys, in turn below and above the prefix, each in a revision of its own.
    CreateAround(u64),
    /// Puts the first `keys` keys in turn, each in a revision of its own.
    Overwrite {
        keys: u64,
        puts: u64,
    },
    /// Puts this many keys in a random order, each in a revision of its own.
    Renew(u64),
    /// Puts this many keys with values of 2 to 20 KB.
    PutObjects(u64),
    /// The same under another prefix.
    PutObjectsElsewhere(u64),
    /// Deletes this many of the first keys one by one, as the readers of a queue do.
    DeleteHead(u64),
    /// Of the first `keys` keys, deletes all but one in `kept_one_in`.
    Thin {
        keys: u64,
        kept_one_in: u64,
    },
    DeleteAll,
    /// Creates and deletes this many random keys, as the holders of a lock do.
    TakeLocks(u64),
    Compact,
    Restart,
}

/// A random history: the steps before the revision at which the past is read, and those after it.
pub fn generate(seed: u64) -> (Vec<Step>, Vec<Step>) {
    let mut rng = StdRng::seed_from_u64(seed);
    let keys = log_uniform(&mut rng, 100..100_000);
    let mut before_past = vec![Step::Fill(keys)];
    for _ in 0..GENERATED_STEPS {
        before_past.push(random_write(&mut rng, keys));
        if rng.random_ratio(1, 3) {
            before_past.push(Step::Compact);
        }
    }

    let mut after_past = vec![random_write(&mut rng, keys)];
    if rng.random_ratio(1, 4) {
        after_past.push(Step::Restart);
    }
    (before_past, after_past)
}

fn random_write(rng: &mut StdRng, keys: u64) -> Step {
    let count = log_uniform(rng, 100..20_000);
    match rng.random_range(0..8) {
        0 => Step::Fill(keys),
        1 | 2 => Step::Overwrite {
            keys: log_uniform(rng, 1..keys),
            puts: count,
        },
        3 => Step::PutObjects(count / 4),
        4 => Step::PutObjectsElsewhere(count / 4),
        5 => Step::DeleteHead(count.min(keys)),
        6 => Step::Thin {
            keys: keys.min(count * 4),
            kept_one_in: log_uniform(rng, 2..1000),
        },
        _ => Step::TakeLocks(count),
    }
}

/// A number of which each order of magnitude is equally likely.
fn log_uniform(rng: &mut StdRng, range: Range<u64>) -> u64 {
    let exponents = (range.start as f64).ln()..(range.end as f64).ln();
    rng.random_range(exponents).exp().round() as u64
}

impl Step {
    pub async fn apply(self, cluster: &mut Cluster) {
        let key = |number| put(PREFIX, number, 0).key;
        let delete = |numbers: Range<u64>| DeleteRangeRequest {
            key: key(numbers.start),
            range_end: key(numbers.end),
            ..DeleteRangeRequest::default()
        };
        match self {
            Self::Fill(keys) => cluster.fill(PREFIX, keys).await,
            Self::FillElsewhere(keys) => cluster.fill("q/", keys).await,
            Self::CreateAround(keys) => {
                let puts =
                    (0..keys).map(|key| put(["o/", "q/"][key as usize % 2], key, VALUE_BYTES));
                put_each(cluster, puts).await;
            }
            Self::Overwrite { keys, puts } => {
                let puts = (0..puts).map(|number| put(PREFIX, number % keys, VALUE_BYTES));
                put_each(cluster, puts).await;
            }
            Self::Renew(keys) => {
                let mut order: Vec<u64> = (0..keys).collect();
                order.shuffle(&mut StdRng::seed_from_u64(keys));
                let puts = order.into_iter().map(|key| put(PREFIX, key, VALUE_BYTES));
                put_each(cluster, puts).await;
            }
            Self::PutObjects(keys) => {
                put_each(cluster, (0..keys).map(|key| object_put(PREFIX, key))).await;
            }
            Self::PutObjectsElsewhere(keys) => {
                put_each(cluster, (0..keys).map(|key| object_put("q/", key))).await;
            }
            Self::DeleteHead(keys) => {
                delete_each(cluster, (0..keys).map(|item| delete(item..item + 1))).await;
            }
            Self::Thin { keys, kept_one_in } => {
                let kept = (0..keys).step_by(kept_one_in as usize);
                delete_each(
                    cluster,
                    kept.map(|kept| delete(kept + 1..kept + kept_one_in)),
                )
                .await;
            }
            Self::DeleteAll => {
                let all = DeleteRangeRequest {
                    range_end: range_end(PREFIX.as_bytes()).into(),
                    ..delete(0..0)
                };
                cluster.kv(0).delete_range(all).await.unwrap();
            }
            Self::TakeLocks(holders) => {
                // A real holder also sorts the prefix, which would take minutes if earlier steps have filled it.
                let hold = async |holder: u64| {
                    let create = put(PREFIX, StdRng::seed_from_u64(holder).random(), 0);
                    let release = DeleteRangeRequest {
                        key: create.key.clone(),
                        ..DeleteRangeRequest::default()
                    };
                    cluster.kv(0).put(create).await.unwrap();
                    cluster.kv(0).delete_range(release).await.unwrap();
                };
                futures::stream::iter(0..holders)
                    .for_each_concurrent(CONCURRENCY, hold)
                    .await;
            }
            Self::Compact => {
                // The steps since an earlier compaction may have changed nothing, and then this one would be refused.
                cluster.kv(0).put(put("q/", 0, VALUE_BYTES)).await.unwrap();
                cluster.compact().await;
            }
            Self::Restart => drop(cluster.restart().await),
        }
    }
}

/// A put with a value of 2 to 20 KB, as Kubernetes' objects have.
pub fn object_put(prefix: &str, key: u64) -> PutRequest {
    // The size depends only on the key, so that both stores get the same.
    let value_bytes = StdRng::seed_from_u64(key).random_range(2000..20_000);
    half_compressible_put(prefix, key, value_bytes)
}

async fn put_each(cluster: &Cluster, puts: impl Iterator<Item = PutRequest>) {
    let send = |request| async move { drop(cluster.kv(0).put(request).await.unwrap()) };
    futures::stream::iter(puts)
        .for_each_concurrent(CONCURRENCY, send)
        .await;
}

async fn delete_each(cluster: &Cluster, deletes: impl Iterator<Item = DeleteRangeRequest>) {
    let send = |request| async move { drop(cluster.kv(0).delete_range(request).await.unwrap()) };
    futures::stream::iter(deletes)
        .for_each_concurrent(CONCURRENCY, send)
        .await;
}
