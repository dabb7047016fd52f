//! Replays on Cairn and on etcd what the API server of a large Kubernetes cluster sends, at the pace of that cluster.
//!
//! The turns of a line add up to one interval between two compactions. Its figures are totals over that time, and not
//! medians of turns, so that they include the compaction and all other background work.

mod kubeload;

use std::{fs, os::unix::fs::MetadataExt, path::Path, process::Command, time::Duration};

use e2e::Kind;
use rustix::fs::{major, minor};

use self::kubeload::{Replay, recording};
use crate::{
    Arguments,
    cluster::{Cluster, SINGLE_MEMBER, VALUE_BYTES},
    report::{Measurement, Report, median},
    workload,
};

/// The recorded time of the cluster. A replay repeats it.
const LAP: Duration = Duration::from_secs(60);
/// The time between two compactions of the API server.
const COMPACTION_INTERVAL: Duration = Duration::from_secs(300);
/// A sync on the network disks of clouds takes about this long.
const SLOW_SYNC: Duration = Duration::from_millis(5);
/// Name, members, and the delay of each sync.
const LINES: [(&str, usize, Duration); 4] = [
    ("one", 1, Duration::ZERO),
    ("three", 3, Duration::ZERO),
    ("one-slow-disk", 1, SLOW_SYNC),
    ("three-slow-disk", 3, SLOW_SYNC),
];

/// The goals, as multiples of etcd's figures.
const MAX_CPU_RATIO: f64 = 0.3;
const MAX_P99_RATIO: f64 = 0.5;
const MAX_MEMORY_RATIO: f64 = 1.0 / 3.0;
const MAX_WRITTEN_RATIO: f64 = 1.0;

/// The line that runs Cairn alone for an hour. It runs only if `--only` names it.
const HOUR: &str = "hour";
const HOUR_INTERVALS: usize = 12;
/// The last third of the hour may cost this multiple of the first third.
const MAX_GROWTH: f64 = 1.2;

/// The names that `--only` accepts.
pub fn names() -> Vec<String> {
    let names = LINES.iter().map(|(name, ..)| *name).chain([HOUR]);
    names.map(str::to_owned).collect()
}

/// Measures the lines that `--only` names, or all but the hour. Returns whether all goals are met.
pub async fn run(report: &mut Report, arguments: &Arguments) -> bool {
    let (rounds, round_duration) = (arguments.rounds(), arguments.round_duration());
    let recording = recording(arguments.nodes, LAP);
    let interval = round_duration * rounds as u32;
    report.print_baseline_version();
    report.print(&format!("{} nodes", arguments.nodes));

    for (name, members, sync_delay) in LINES {
        if !arguments.selects(name) {
            continue;
        }
        let start = async |kind| {
            let cluster = Cluster::start_with_sync_delay(kind, members, sync_delay).await;
            LoadedStore::fill(cluster, &recording, interval).await
        };
        let mut cairn = start(Kind::Cairn).await;
        let mut etcd = start(Kind::Etcd).await;
        // The CPU is counted through the other store's turns too, because background work goes on in them.
        let cpu_before = [&cairn, &etcd].map(|store| store.cluster.cpu_seconds());
        let [cairn_turns, etcd_turns] = workload::take_turns(
            rounds,
            async || cairn.run(round_duration),
            async || etcd.run(round_duration),
        )
        .await;
        let ours = cairn.total(cairn_turns, interval, cpu_before[0]);
        let theirs = etcd.total(etcd_turns, interval, cpu_before[1]);

        assert_eq!(ours.requests.work_units, theirs.requests.work_units);
        let is_delayed = ours.requests.p50_millis >= sync_delay.as_secs_f64() * 1e3;
        assert!(is_delayed, "strace has not delayed the syncs");
        compare(report, name, &ours, &theirs);
    }

    if arguments.names(HOUR) {
        run_for_an_hour(report, &recording).await;
    }
    report.conclude("the measured lines meet their goals")
}

/// A cluster, and the replay that works on it. The replay is declared first, so that it ends first.
struct LoadedStore {
    replay: Replay,
    cluster: Cluster,
}

/// What was observed in one turn.
struct Turn {
    latencies: Vec<f64>,
    written_bytes: Option<u64>,
    memory_mib: f64,
}

/// The figures of all turns of one store.
struct Total {
    requests: Measurement,
    written_bytes_per_request: Option<f64>,
    memory_mib: f64,
    disk_mib: f64,
}

impl LoadedStore {
    async fn fill(cluster: Cluster, recording: &Path, compaction_interval: Duration) -> Self {
        let replay = Replay::start(&cluster, recording, compaction_interval);
        cluster.wait_until_idle().await;
        Self { replay, cluster }
    }

    fn run(&mut self, length: Duration) -> Turn {
        let written_before = written_bytes(self.cluster.folder());
        let latencies = self.replay.run(length);
        let written_after = written_bytes(self.cluster.folder());
        Turn {
            latencies,
            written_bytes: written_after
                .zip(written_before)
                .map(|(after, before)| after - before),
            memory_mib: self.cluster.rss_mib(),
        }
    }

    /// Adds up turns that took `length` together. The servers had used `cpu_before` seconds before the first.
    fn total(&self, turns: Vec<Turn>, length: Duration, cpu_before: f64) -> Total {
        let cpu_seconds = self.cluster.cpu_seconds() - cpu_before;
        let memory_mib = median(turns.iter().map(|turn| turn.memory_mib));
        let written_bytes: Option<u64> = turns.iter().map(|turn| turn.written_bytes).sum();
        let latencies: Vec<f64> = turns.into_iter().flat_map(|turn| turn.latencies).collect();
        let count = latencies.len() as f64;
        Total {
            requests: Measurement::of(latencies, count, length, cpu_seconds),
            written_bytes_per_request: written_bytes.map(|bytes| bytes as f64 / count),
            memory_mib,
            disk_mib: used_mib(self.cluster.folder()),
        }
    }
}

/// Prints the figures of a line, and checks those that have a goal.
fn compare(report: &mut Report, name: &str, ours: &Total, theirs: &Total) {
    report.print(&format!(
        "{name}: {:.0} requests per second",
        ours.requests.per_second
    ));
    let mut print_figure = |what: &str, figure: fn(&Total) -> Option<f64>, goal: Option<f64>| {
        let Some((ours, theirs)) = figure(ours).zip(figure(theirs)) else {
            return report.print(&format!(
                "  {what:<26} cannot be measured on this file system"
            ));
        };
        let ratio = ours / theirs;
        report.print(&format!(
            "  {what:<26} cairn {ours:>9.2}  etcd {theirs:>9.2}  ratio {ratio:.2}"
        ));
        if let Some(goal) = goal {
            report.check_limit(&format!("{name}, {what}"), ratio, goal);
        }
    };
    print_figure(
        "CPU per request, us",
        |total| Some(total.requests.cpu_micros_per_unit),
        Some(MAX_CPU_RATIO),
    );
    print_figure("p50, ms", |total| Some(total.requests.p50_millis), None);
    print_figure(
        "p99, ms",
        |total| Some(total.requests.p99_millis),
        Some(MAX_P99_RATIO),
    );
    print_figure(
        "slowest, ms",
        |total| Some(total.requests.worst_millis),
        None,
    );
    print_figure(
        "memory, MiB",
        |total| Some(total.memory_mib),
        Some(MAX_MEMORY_RATIO),
    );
    print_figure(
        "bytes written per request",
        |total| total.written_bytes_per_request,
        Some(MAX_WRITTEN_RATIO),
    );
    print_figure("disk in use, MiB", |total| Some(total.disk_mib), None);
}

/// Checks that CPU, memory and disk space stay level.
async fn run_for_an_hour(report: &mut Report, recording: &Path) {
    let cluster = Cluster::start(Kind::Cairn, SINGLE_MEMBER, VALUE_BYTES).await;
    let mut store = LoadedStore::fill(cluster, recording, COMPACTION_INTERVAL).await;
    let mut intervals = Vec::new();
    for number in 1..=HOUR_INTERVALS {
        let cpu_before = store.cluster.cpu_seconds();
        let turn = store.run(COMPACTION_INTERVAL);
        let total = store.total(vec![turn], COMPACTION_INTERVAL, cpu_before);
        let figures = [
            total.requests.cpu_micros_per_unit,
            total.memory_mib,
            total.disk_mib,
        ];
        let [cpu, memory, disk] = figures;
        report.print(&format!(
            "{HOUR}, interval {number:>2}: {cpu:.0} us per request, {memory:.0} MiB of memory, {disk:.0} MiB on disk"
        ));
        intervals.push(figures);
    }

    let third = HOUR_INTERVALS / 3;
    for (index, what) in ["CPU", "memory", "disk space"].into_iter().enumerate() {
        let sum =
            |intervals: &[[f64; 3]]| intervals.iter().map(|figures| figures[index]).sum::<f64>();
        let growth = sum(&intervals[HOUR_INTERVALS - third..]) / sum(&intervals[..third]);
        report.check_limit(&format!("growth of {what} in an hour"), growth, MAX_GROWTH);
    }
}

/// The bytes that all programs have written to the device under a folder, with the file system's journal. `None` if the
/// file system is not on one block device. A process's own counter would count whole folios of the page cache.
fn written_bytes(folder: &Path) -> Option<u64> {
    const SECTORS_WRITTEN_FIELD: usize = 6;
    const SECTOR_BYTES: u64 = 512;
    let device = fs::metadata(folder).unwrap().dev();
    let path = format!("/sys/dev/block/{}:{}/stat", major(device), minor(device));
    let counters = fs::read_to_string(path).ok()?;
    let sectors: u64 = counters
        .split_whitespace()
        .nth(SECTORS_WRITTEN_FIELD)?
        .parse()
        .ok()?;
    Some(sectors * SECTOR_BYTES)
}

/// The disk space that a folder takes.
fn used_mib(folder: &Path) -> f64 {
    // `du` fails if a file is deleted while it runs, but still prints the sum.
    let output = Command::new("du").arg("-sm").arg(folder).output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    text.split_whitespace().next().unwrap().parse().unwrap()
}

#[cfg(test)]
mod tests {
    use proto::{etcdserverpb::RangeRequest, keys::range_end};

    use super::*;

    async fn pod_keys(cluster: &Cluster) -> Vec<bytes::Bytes> {
        let prefix = b"/registry/pods/";
        let request = RangeRequest {
            key: prefix.to_vec().into(),
            range_end: range_end(prefix).into(),
            ..RangeRequest::default()
        };
        let response = cluster.kv(0).range(request).await.unwrap().into_inner();
        response.kvs.into_iter().map(|kv| kv.key).collect()
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "runs kube-apiserver: make full SHARD=kubernetes-replay"]
    async fn laps_replace_the_same_pods_in_both_stores() {
        let lap = Duration::from_secs(5);
        let recording = recording(60, lap);
        let mut pods_by_store = Vec::new();
        for kind in [Kind::Cairn, Kind::Etcd] {
            let cluster = Cluster::start_with_sync_delay(kind, 3, SLOW_SYNC).await;
            let mut store = LoadedStore::fill(cluster, &recording, lap).await;
            let pods_before = pod_keys(&store.cluster).await;
            let turn = store.run(2 * lap);
            let pods = pod_keys(&store.cluster).await;

            // In two laps, each of the 60 nodes renews its lease about once, and two pods are replaced.
            assert!(turn.latencies.len() > 60);
            assert_eq!((pods_before.len(), pods.len()), (600, 600));
            assert_ne!(pods_before, pods);
            pods_by_store.push(pods);
        }
        assert_eq!(pods_by_store[0], pods_by_store[1]);
        // The next run must test the recording too.
        fs::remove_file(recording).unwrap();
    }
}
