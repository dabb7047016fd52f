//! Looks for requests that cost Cairn more than etcd: each kind of read on each of several awkward stores, and a few
//! workloads that write. The table begins with the worst ratio of CPU per request.

mod requests;

use std::time::Duration;

use e2e::Kind;
use futures::StreamExt;
use proto::etcdserverpb::{DeleteRangeRequest, PutRequest};
use rand::Rng;

use self::requests::{Request, Revisions};
use crate::{
    WARM_UP,
    cluster::{Cluster, VALUE_BYTES, half_random_put, put},
    report::{LineTurns, Report, Turn, median},
    workload,
};

/// The prefix that the requests read, and the end of its range.
const PREFIX: &str = "p/";
const PREFIX_END: &str = "p0";
/// Concurrent requests while a store gets its shape.
const SHAPING_CLIENTS: usize = 128;

/// What has happened to a store before it is measured.
#[derive(Clone, Copy, Debug)]
enum Shape {
    /// 2,000 keys. After the past revision, another prefix got 4,200 values of 2 to 20 KB.
    Neighbours,
    /// 100 keys, one of them with 50,000 versions.
    HotKey,
    /// 5,000 keys with ten versions each, as the leases of Kubernetes' nodes. 4,000 are newer than the past revision.
    Renewed,
    /// 1,000 items behind 56,000 that were taken and compacted.
    Queue,
    /// 100,000 keys that were deleted and compacted.
    Emptied,
    /// The same, except for one key in a hundred.
    Thinned,
    /// 20,000 random keys that were created and deleted, as by the holders of a lock.
    Locked,
    /// 100,000 keys, for the workloads that write.
    Plain,
}

const SHAPES: [(&str, Shape); 8] = [
    ("neighbours", Shape::Neighbours),
    ("hot-key", Shape::HotKey),
    ("renewed", Shape::Renewed),
    ("queue", Shape::Queue),
    ("emptied", Shape::Emptied),
    ("thinned", Shape::Thinned),
    ("locked", Shape::Locked),
    ("plain", Shape::Plain),
];

/// The names that `--only` accepts.
pub fn names() -> Vec<String> {
    SHAPES.iter().map(|(name, _)| (*name).to_owned()).collect()
}

/// Measures the shapes that `only` names, or all of them. Returns whether no line is worse than the baseline.
pub async fn run(
    report: &mut Report,
    baseline: Kind,
    only: &[String],
    rounds: u64,
    time: Duration,
) -> bool {
    let mut lines = Vec::new();
    for (shape_name, shape) in SHAPES {
        if !only.is_empty() && !only.iter().any(|name| name == shape_name) {
            continue;
        }
        eprintln!("measuring {shape_name}");
        let ours = ShapedStore::start(Kind::Cairn, shape).await;
        let theirs = ShapedStore::start(baseline, shape).await;
        let requests = match shape {
            Shape::Plain => Request::ON_PLAIN_STORE,
            _ => Request::ON_EACH_SHAPE,
        };
        for &(request_name, request) in requests {
            let name = format!("{shape_name}/{request_name}");
            // A quick answer proves nothing if it is wrong.
            assert_eq!(
                ours.answer(request).await,
                theirs.answer(request).await,
                "{name}"
            );
            ours.turn(request, WARM_UP).await;
            theirs.turn(request, WARM_UP).await;

            let mut turns = LineTurns::default();
            for _ in 0..rounds {
                turns.ours.push(ours.turn(request, time).await);
                turns.theirs.push(theirs.turn(request, time).await);
            }
            lines.push((name, turns));
        }
    }

    let cpu = |turns: &[Turn]| median(turns.iter().map(|turn| turn.cpu_micros));
    let cpu_ratio = |turns: &LineTurns| cpu(&turns.ours) / cpu(&turns.theirs);
    lines.sort_by(|(_, a), (_, b)| cpu_ratio(b).total_cmp(&cpu_ratio(a)));
    report.print_header();
    for (name, turns) in &lines {
        report.check_line(name, None, turns);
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
        let cluster = Cluster::start(kind, 1, VALUE_BYTES).await;
        let writes_since_past = shape.apply(&cluster).await;
        // A watch of the prefix is over when it gets this put.
        let last = cluster
            .kv(0)
            .put(put(PREFIX, u64::MAX, VALUE_BYTES))
            .await
            .unwrap();
        let last = last.into_inner().header.unwrap().revision;
        cluster.wait_until_idle().await;
        let past = last - 1 - writes_since_past as i64;
        Self {
            cluster,
            revisions: Revisions { past, last },
        }
    }

    async fn answer(&self, request: Request) -> Option<requests::Answer> {
        request.send(self.cluster.channel(0), self.revisions).await
    }

    async fn turn(&self, request: Request, time: Duration) -> Turn {
        let _watchers = request.open_watchers(&self.cluster).await;
        let revisions = self.revisions;
        let send = move |channel| request.send(channel, revisions);
        workload::repeat(&self.cluster, request.clients(), time, send).await
    }
}

impl Shape {
    /// Writes the shape. Returns how many of its writes are newer than the past revision, which some requests read.
    async fn apply(self, cluster: &Cluster) -> u64 {
        let short_put = |key| put(PREFIX, key, VALUE_BYTES);
        match self {
            Self::Neighbours => {
                const LONG_VALUES: u64 = 4200;
                cluster.fill(PREFIX, 2000).await;
                put_each(cluster, (0..LONG_VALUES).map(|key| object_put("q/", key))).await;
                return LONG_VALUES;
            }
            Self::HotKey => {
                cluster.fill(PREFIX, 100).await;
                put_each(cluster, (0..50_000).map(|_| short_put(5))).await;
            }
            Self::Renewed => {
                const NEWER_VERSIONS: u64 = 4000;
                for _ in 0..9 {
                    cluster.fill(PREFIX, 5000).await;
                }
                put_each(cluster, (0..NEWER_VERSIONS).map(short_put)).await;
                return NEWER_VERSIONS;
            }
            Self::Queue => {
                cluster.fill(PREFIX, 57_000).await;
                delete_each(cluster, (0..56_000).map(|item| (item, item + 1))).await;
                cluster.compact().await;
            }
            Self::Emptied => {
                cluster.fill(PREFIX, 100_000).await;
                delete_each(cluster, [(0, 100_000)].into_iter()).await;
                cluster.compact().await;
            }
            Self::Thinned => {
                cluster.fill(PREFIX, 100_000).await;
                let all_but_first = (0..100_000)
                    .step_by(100)
                    .map(|first| (first + 1, first + 100));
                delete_each(cluster, all_but_first).await;
                cluster.compact().await;
            }
            Self::Locked => {
                let holders =
                    (0..20_000).map(|holder| requests::lock_and_unlock(cluster.channel(holder)));
                futures::stream::iter(holders)
                    .buffer_unordered(SHAPING_CLIENTS)
                    .count()
                    .await;
            }
            Self::Plain => cluster.fill(PREFIX, requests::PLAIN_KEYS).await,
        }
        0
    }
}

/// A put with a value of 2 to 20 KB, as Kubernetes' objects have.
fn object_put(prefix: &str, key: u64) -> PutRequest {
    half_random_put(prefix, key, rand::rng().random_range(2000..20_000))
}

/// Sends each put as a request of its own, so that each is a revision.
async fn put_each(cluster: &Cluster, puts: impl Iterator<Item = PutRequest>) {
    let send = |request| async move { drop(cluster.kv(0).put(request).await.unwrap()) };
    futures::stream::iter(puts)
        .for_each_concurrent(SHAPING_CLIENTS, send)
        .await;
}

/// Deletes ranges of numbered keys, each given by its first key and its end.
async fn delete_each(cluster: &Cluster, ranges: impl Iterator<Item = (u64, u64)>) {
    let key = |number| put(PREFIX, number, 0).key;
    let deletes = ranges.map(|(first, end)| DeleteRangeRequest {
        key: key(first),
        range_end: key(end),
        ..DeleteRangeRequest::default()
    });
    let send = |request| async move { drop(cluster.kv(0).delete_range(request).await.unwrap()) };
    futures::stream::iter(deletes)
        .for_each_concurrent(SHAPING_CLIENTS, send)
        .await;
}
