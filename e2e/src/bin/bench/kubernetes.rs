//! Replays on Cairn and on etcd what Kubernetes API servers send, as tenants of one store, at their recorded pace.

mod capacity;
mod kubeload;
mod store;

use std::{path::Path, process::Command, time::Duration};

use e2e::Kind;

use self::{
    kubeload::{large_objects, recording},
    store::{LoadedStore, Setup, Turn},
};
use crate::{
    Arguments,
    report::{Report, median},
    workload,
};

/// The recorded time of the cluster. A replay repeats it.
const LAP: Duration = Duration::from_secs(60);
/// The time between two compactions of the API server.
const COMPACTION_INTERVAL: Duration = Duration::from_secs(300);
/// A sync on the network disks of clouds takes about this long.
const SLOW_SYNC: Duration = Duration::from_millis(5);

/// What a line measures.
#[derive(Clone, Copy)]
enum Line {
    /// With this delay of each sync.
    Capacity(Duration),
    /// The CPU at 200 requests a second.
    Quiet,
    /// The CPU for values of a pod's size, with a compaction in each turn.
    LargeObjects,
    Flood,
    /// Cairn alone. It runs only if `--only` names it.
    Hour,
}

/// Name, members, and what is measured.
const LINES: [(&str, usize, Line); 9] = [
    ("one", 1, Line::Capacity(Duration::ZERO)),
    ("three", 3, Line::Capacity(Duration::ZERO)),
    ("one-slow-disk", 1, Line::Capacity(SLOW_SYNC)),
    ("three-slow-disk", 3, Line::Capacity(SLOW_SYNC)),
    ("one-quiet", 1, Line::Quiet),
    ("three-quiet", 3, Line::Quiet),
    ("large-objects", 1, Line::LargeObjects),
    ("flood", 1, Line::Flood),
    ("hour", 1, Line::Hour),
];

const QUIET_NODES: u32 = 1000;
/// The goals for the CPU, as multiples of etcd's.
const MAX_QUIET_CPU_RATIO: f64 = 0.45;
const MAX_LARGE_OBJECTS_CPU_RATIO: f64 = 0.35;

/// The tenants beside the one that floods, and the nodes of each.
const FLOODED_TENANTS: u32 = 99;
const FLOODED_TENANT_NODES: u32 = 50;
/// The flood must get near the rate that the manual allows a tenant.
const MIN_FLOOD_PUTS_PER_SECOND: f64 = 400.0;
const MAX_FLOOD_SLOWDOWN: f64 = 2.0;

const HOUR_NODES: u32 = 5000;
const HOUR_INTERVALS: usize = 12;
/// The last third of the hour may cost this multiple of the first third.
const MAX_GROWTH: f64 = 1.2;

/// The names that `--only` accepts.
pub fn names() -> Vec<String> {
    LINES.map(|(name, ..)| name.to_owned()).into()
}

/// Measures the lines that `--only` names, or all but the hour. Returns whether all goals are met.
pub async fn run(report: &mut Report, arguments: &Arguments) -> bool {
    let (nodes, rounds) = (arguments.nodes, arguments.rounds());
    let recorded = recording(nodes, LAP);
    report.print_baseline_version();
    report.print(&format!(
        "{nodes} nodes in each tenant; one core for all members of a store, and one for the load"
    ));

    for (name, members, line) in LINES {
        if !arguments.selects(name) || matches!(line, Line::Hour) && !arguments.names(name) {
            continue;
        }
        report.print(name);
        let setup = Setup {
            members,
            sync_delay: Duration::ZERO,
            limits: None,
            recording: &recorded,
            tenants: arguments.tenants,
            turn: arguments.round_duration(),
        };
        match line {
            Line::Capacity(sync_delay) => {
                capacity::compare(
                    report,
                    name,
                    Setup {
                        sync_delay,
                        ..setup
                    },
                    nodes,
                )
                .await
            }
            Line::Quiet => {
                let tenants = QUIET_NODES.div_ceil(nodes);
                let ratio =
                    compare_cpu(report, Setup { tenants, ..setup }, rounds, LoadedStore::run).await;
                report.check_limit(&format!("{name}, CPU"), ratio, MAX_QUIET_CPU_RATIO);
            }
            Line::LargeObjects => {
                let folder = tempfile::tempdir().unwrap();
                let setup = Setup {
                    recording: &large_objects(folder.path()),
                    tenants: 1,
                    ..setup
                };
                let ratio =
                    compare_cpu(report, setup, rounds, LoadedStore::run_over_compaction).await;
                report.check_limit(&format!("{name}, CPU"), ratio, MAX_LARGE_OBJECTS_CPU_RATIO);
            }
            Line::Flood => {
                let recording = &recording(FLOODED_TENANT_NODES, LAP);
                compare_floods(
                    report,
                    Setup {
                        recording,
                        tenants: FLOODED_TENANTS,
                        ..setup
                    },
                    rounds,
                )
                .await;
            }
            Line::Hour => {
                let tenants = HOUR_NODES.div_ceil(nodes);
                run_for_an_hour(
                    report,
                    Setup {
                        tenants,
                        turn: COMPACTION_INTERVAL,
                        ..setup
                    },
                )
                .await;
            }
        }
    }
    report.conclude("the measured lines meet their goals")
}

/// Returns Cairn's CPU per request as a multiple of etcd's, over all turns.
async fn compare_cpu(
    report: &mut Report,
    setup: Setup<'_>,
    rounds: u64,
    run: fn(&mut LoadedStore) -> Turn,
) -> f64 {
    let mut cairn = LoadedStore::fill(Kind::Cairn, setup).await;
    let mut etcd = LoadedStore::fill(Kind::Etcd, setup).await;
    // A turn also pays for the background work that it leaves.
    let run = async |store: &mut LoadedStore| {
        let before = store.cluster.cpu_seconds();
        let turn = run(store);
        assert!(
            !turn.is_overloaded,
            "one core of this machine cannot carry that load"
        );
        store.cluster.wait_until_idle().await;
        Turn {
            cpu_seconds: store.cluster.cpu_seconds() - before,
            ..turn
        }
    };
    let [ours, theirs] = workload::take_turns(
        rounds,
        async || run(&mut cairn).await,
        async || run(&mut etcd).await,
    )
    .await;

    let [ours, theirs] = [("Cairn", ours), ("Etcd", theirs)].map(|(name, turns)| {
        for turn in &turns {
            report.print(&format!("  {name:<5} {turn}"));
        }
        turns.iter().map(Turn::cpu_micros_per_request).sum::<f64>() / turns.len() as f64
    });
    report.print(&format!(
        "  CPU per request in us: cairn {ours:.0}, etcd {theirs:.0}, ratio {:.2}",
        ours / theirs
    ));
    ours / theirs
}

/// Measures what one tenant's flood does to the p99 of the others, with the manual's limits.
async fn compare_floods(report: &mut Report, setup: Setup<'_>, rounds: u64) {
    let manifest = e2e::pages::yaml("docs/kubernetes/control-planes.md", "kind: EtcdCluster");
    let (_, limits) = manifest.split_once("clientLimits:").unwrap();
    for (kind, limits) in [(Kind::Cairn, Some(limits)), (Kind::Etcd, None)] {
        let mut store = LoadedStore::fill(kind, Setup { limits, ..setup }).await;
        let (mut alone, mut flooded) = (Vec::new(), Vec::new());
        for _ in 0..rounds {
            alone.push(store.run());
            flooded.push(store.run_beside_flood());
            store.cluster.wait_until_idle().await;
        }

        let alone = median(alone.iter().map(Turn::p99_millis));
        let puts = median(flooded.iter().map(|(_, puts)| *puts));
        let flooded = median(flooded.iter().map(|(turn, _)| turn.p99_millis()));
        report.print(&format!(
            "  {kind:?}: p99 {alone:.1} ms alone, {flooded:.1} ms beside {puts:.0} puts per second"
        ));
        if kind == Kind::Cairn {
            assert!(
                alone.is_finite() && puts >= MIN_FLOOD_PUTS_PER_SECOND,
                "this machine is too slow for the flood"
            );
            report.check_limit(
                "flood, growth of the p99",
                flooded / alone,
                MAX_FLOOD_SLOWDOWN,
            );
        }
    }
}

/// Checks that CPU, memory and disk space stay level.
async fn run_for_an_hour(report: &mut Report, setup: Setup<'_>) {
    let mut store = LoadedStore::fill(Kind::Cairn, setup).await;
    let mut intervals = Vec::new();
    for _ in 0..HOUR_INTERVALS {
        let turn = store.run_over_compaction();
        let disk = used_mib(store.cluster.folder());
        report.print(&format!("  {turn}, {disk:.0} MiB on disk"));
        assert!(!turn.is_overloaded);
        intervals.push([turn.cpu_micros_per_request(), turn.memory_mib, disk]);
    }

    let third = HOUR_INTERVALS / 3;
    for (index, what) in ["CPU", "memory", "disk space"].into_iter().enumerate() {
        let sum =
            |intervals: &[[f64; 3]]| intervals.iter().map(|figures| figures[index]).sum::<f64>();
        let growth = sum(&intervals[HOUR_INTERVALS - third..]) / sum(&intervals[..third]);
        report.check_limit(&format!("growth of {what} in an hour"), growth, MAX_GROWTH);
    }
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
    use std::{fs, thread};

    use super::*;

    fn pod_keys(store: &LoadedStore, tenant: u32) -> Vec<String> {
        let output = Command::new(e2e::tool("etcdctl"))
            .current_dir(store.pki.path())
            .args(["--cacert=ca.crt", "--cert=member.crt", "--key=member.key"])
            .args([
                "--endpoints",
                store.cluster.url(),
                "get",
                "--prefix",
                "--keys-only",
            ])
            .arg(format!("/tenant-{tenant}/registry/pods/"))
            .output();
        let keys = e2e::etcdctl::assert_success(output.unwrap().into());
        keys.split_whitespace().map(str::to_owned).collect()
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "runs kube-apiserver: make full SHARD=kubernetes-replay"]
    async fn tenants_replace_their_pods_and_see_a_stall() {
        let lap = Duration::from_secs(5);
        let recording = &recording(60, lap);
        let setup = Setup {
            members: 3,
            sync_delay: SLOW_SYNC,
            limits: None,
            recording,
            tenants: 2,
            turn: 2 * lap,
        };
        let mut pods_by_store = Vec::new();
        for kind in [Kind::Cairn, Kind::Etcd] {
            let mut store = LoadedStore::fill(kind, setup).await;
            let pods_before = pod_keys(&store, 0);
            let turn = store.run_over_compaction();
            let pods = pod_keys(&store, 0);

            // In two laps, each of the 60 nodes renews its lease about once, and two pods are replaced.
            assert!(turn.requests > 120 && turn.events > 3 * 100, "{turn}");
            assert!(turn.p99_millis().is_finite(), "{turn}");
            assert_eq!((pods_before.len(), pods.len()), (600, 600));
            assert_ne!(pods_before, pods);
            pods_by_store.push((pods, pod_keys(&store, 1)));

            // A store that stops for a while must not pass as a fast one.
            let pid = store.cluster.servers()[0].pid().to_string();
            store.cluster.servers()[0].signal("STOP");
            let resume = thread::spawn(move || {
                thread::sleep(lap);
                Command::new("kill").args(["-CONT", &pid]).status().unwrap()
            });
            assert!(store.run().p99_millis().is_infinite());
            resume.join().unwrap();
        }
        assert_eq!(pods_by_store[0], pods_by_store[1]);
        // The next run must test the recording too.
        fs::remove_file(recording).unwrap();
    }
}
