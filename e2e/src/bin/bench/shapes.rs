//! Looks for requests that cost Cairn more than etcd. It runs each kind of read on stores with unfavorable histories,
//! called shapes, and a few workloads that write. The table begins with the worst ratio of CPU per request.

mod requests;

use std::time::Duration;

use e2e::Kind;
use futures::StreamExt;
use proto::etcdserverpb::{DeleteRangeRequest, PutRequest};
use rand::Rng;

use self::requests::{Request, Revisions};
use crate::{
    WARM_UP,
    cluster::{Cluster, SINGLE_MEMBER, VALUE_BYTES, half_compressible_put, put},
    report::{CaseMeasurements, Measurement, Report, median},
    workload,
};

/// The prefix that the requests read, and the end of its range.
const PREFIX: &str = "p/";
const PREFIX_END: &str = "p0";
/// Concurrent requests while a store is filled.
const FILL_CONCURRENCY: usize = 128;

/// The history of writes that a store has before it is measured. Some requests read at an earlier, "past" revision.
#[derive(Clone, Copy, Debug)]
enum Shape {
    /// 2,000 keys. After the past revision, another prefix got 4,200 values of 2 to 20 KB.
    LargeValuesElsewhere,
    /// 100 keys, one of them with 50,000 versions.
    HotKey,
    /// 5,000 keys with many versions, like Kubernetes' node leases. 4,000 of them change after the past revision.
    ManyVersions,
    /// A queue of 57,000 keys, of which the first 56,000 were deleted and compacted.
    Queue,
    /// 100,000 keys that were deleted and compacted.
    Emptied,
    /// 100,000 keys, of which 99 in every 100 were deleted and compacted.
    Thinned,
    /// 20,000 random keys that were created and deleted, as by the holders of a lock.
    ReleasedLocks,
    /// 100,000 keys, for the workloads that write.
    Plain,
}

const SHAPES: [(&str, Shape); 8] = [
    ("neighbours", Shape::LargeValuesElsewhere),
    ("hot-key", Shape::HotKey),
    ("renewed", Shape::ManyVersions),
    ("queue", Shape::Queue),
    ("emptied", Shape::Emptied),
    ("thinned", Shape::Thinned),
    ("locked", Shape::ReleasedLocks),
    ("plain", Shape::Plain),
];

/// The names that `--only` accepts.
pub fn names() -> Vec<String> {
    SHAPES.iter().map(|(name, _)| (*name).to_owned()).collect()
}

/// Measures the shapes that `only` names, or all of them. Returns whether no result is worse than the baseline's.
pub async fn run(
    report: &mut Report,
    baseline: Kind,
    only: &[String],
    rounds: u64,
    round_duration: Duration,
) -> bool {
    let mut results = Vec::new();
    for (shape_name, shape) in SHAPES {
        if !only.is_empty() && !only.iter().any(|name| name == shape_name) {
            continue;
        }
        eprintln!("measuring {shape_name}");
        let cairn_store = ShapedStore::start(Kind::Cairn, shape).await;
        let baseline_store = ShapedStore::start(baseline, shape).await;
        let requests = match shape {
            Shape::Plain => Request::ON_PLAIN_STORE,
            _ => Request::ON_EACH_SHAPE,
        };
        for &(request_name, request) in requests {
            let name = format!("{shape_name}/{request_name}");
            // A quick answer proves nothing if it is wrong.
            assert_eq!(
                cairn_store.send_once(request).await,
                baseline_store.send_once(request).await,
                "{name}"
            );
            cairn_store.measure(request, WARM_UP).await;
            baseline_store.measure(request, WARM_UP).await;

            let mut measurements = CaseMeasurements::default();
            for _ in 0..rounds {
                measurements
                    .cairn
                    .push(cairn_store.measure(request, round_duration).await);
                measurements
                    .baseline
                    .push(baseline_store.measure(request, round_duration).await);
            }
            results.push((name, measurements));
        }
    }

    let cpu = |measurements: &[Measurement]| {
        median(
            measurements
                .iter()
                .map(|measurement| measurement.cpu_micros_per_unit),
        )
    };
    let cpu_ratio =
        |measurements: &CaseMeasurements| cpu(&measurements.cairn) / cpu(&measurements.baseline);
    results.sort_by(|(_, a), (_, b)| cpu_ratio(b).total_cmp(&cpu_ratio(a)));
    report.print_header();
    for (name, measurements) in &results {
        report.check_case(name, None, measurements);
    }
    report.conclude("no line uses more CPU or is slower, beyond the spread")
}

/// One member with a store of some shape.
struct ShapedStore {
    cluster: Cluster,
    revisions: Revisions,
}

impl ShapedStore {
    async fn start(kind: Kind, shape: Shape) -> Self {
        let cluster = Cluster::start(kind, SINGLE_MEMBER, VALUE_BYTES).await;
        let writes_since_past = shape.apply(&cluster).await;
        // A watch of the prefix is over when it gets this put.
        let last = cluster
            .kv(0)
            .put(put(PREFIX, u64::MAX, VALUE_BYTES))
            .await
            .unwrap();
        let last = last.into_inner().header.unwrap().revision;
        cluster.wait_until_idle().await;
        // Go back over the final put, and over the writes that must be newer than the past revision.
        let past = last - 1 - writes_since_past as i64;
        Self {
            cluster,
            revisions: Revisions { past, last },
        }
    }

    async fn send_once(&self, request: Request) -> Option<requests::Answer> {
        request.send(self.cluster.channel(0), self.revisions).await
    }

    async fn measure(&self, request: Request, round_duration: Duration) -> Measurement {
        let _watchers = request.open_watchers(&self.cluster).await;
        let revisions = self.revisions;
        let send = move |channel| request.send(channel, revisions);
        workload::repeat(&self.cluster, request.clients(), round_duration, send).await
    }
}

impl Shape {
    /// Fills the store. Returns how many of the writes come after `Revisions::past`, at which some requests read.
    async fn apply(self, cluster: &Cluster) -> u64 {
        let short_put = |key| put(PREFIX, key, VALUE_BYTES);
        match self {
            Self::LargeValuesElsewhere => {
                const LARGE_VALUE_COUNT: u64 = 4200;
                cluster.fill(PREFIX, 2000).await;
                put_each(
                    cluster,
                    (0..LARGE_VALUE_COUNT).map(|key| object_put("q/", key)),
                )
                .await;
                return LARGE_VALUE_COUNT;
            }
            Self::HotKey => {
                cluster.fill(PREFIX, 100).await;
                put_each(cluster, (0..50_000).map(|_| short_put(5))).await;
            }
            Self::ManyVersions => {
                const NEWER_VERSIONS: u64 = 4000;
                for _ in 0..9 {
                    cluster.fill(PREFIX, 5000).await;
                }
                put_each(cluster, (0..NEWER_VERSIONS).map(short_put)).await;
                return NEWER_VERSIONS;
            }
            Self::Queue => {
                cluster.fill(PREFIX, 57_000).await;
                delete_key_ranges(cluster, (0..56_000).map(|item| (item, item + 1))).await;
                cluster.compact().await;
            }
            Self::Emptied => {
                cluster.fill(PREFIX, 100_000).await;
                delete_key_ranges(cluster, [(0, 100_000)].into_iter()).await;
                cluster.compact().await;
            }
            Self::Thinned => {
                cluster.fill(PREFIX, 100_000).await;
                let all_but_every_hundredth = (0..100_000)
                    .step_by(100)
                    .map(|first| (first + 1, first + 100));
                delete_key_ranges(cluster, all_but_every_hundredth).await;
                cluster.compact().await;
            }
            Self::ReleasedLocks => {
                let holders =
                    (0..20_000).map(|holder| requests::lock_and_unlock(cluster.channel(holder)));
                futures::stream::iter(holders)
                    .buffer_unordered(FILL_CONCURRENCY)
                    .count()
                    .await;
            }
            Self::Plain => cluster.fill(PREFIX, requests::PLAIN_KEYS).await,
        }
        // With these shapes, no write is newer than the past revision.
        0
    }
}

/// A put with a value of 2 to 20 KB, as Kubernetes' objects have.
fn object_put(prefix: &str, key: u64) -> PutRequest {
    half_compressible_put(prefix, key, rand::rng().random_range(2000..20_000))
}

/// Sends each put as a request of its own, so that each is a revision.
async fn put_each(cluster: &Cluster, puts: impl Iterator<Item = PutRequest>) {
    let send = |request| async move { drop(cluster.kv(0).put(request).await.unwrap()) };
    futures::stream::iter(puts)
        .for_each_concurrent(FILL_CONCURRENCY, send)
        .await;
}

/// Deletes ranges of numbered keys, each given by its first key and its end.
async fn delete_key_ranges(cluster: &Cluster, ranges: impl Iterator<Item = (u64, u64)>) {
    let key = |number| put(PREFIX, number, 0).key;
    let deletes = ranges.map(|(first, end)| DeleteRangeRequest {
        key: key(first),
        range_end: key(end),
        ..DeleteRangeRequest::default()
    });
    let send = |request| async move { drop(cluster.kv(0).delete_range(request).await.unwrap()) };
    futures::stream::iter(deletes)
        .for_each_concurrent(FILL_CONCURRENCY, send)
        .await;
}
