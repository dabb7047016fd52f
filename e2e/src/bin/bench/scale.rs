//! Measures how Cairn alone scales: the same workloads on a small store and on large ones, a restart, a compaction and
//! a defragmentation under write load, and a member that catches up from a snapshot while the leader serves. Then many
//! watch streams, and many leases.

use std::time::{Duration, Instant};

use crate::{
    cluster::{Cluster, VALUE_BYTES, half_random_put},
    report::{Report, Turn, median},
    workload::{self, Watchers, Workload},
};

/// Maximum CPU per request, as a multiple of that on the smallest store. A request touches the same number of rows, but
/// they are deeper in the tree.
const MAX_CPU_RATIO: f64 = 2.0;
/// Maximum seconds from process start to the first response.
const MAX_START_SECONDS: f64 = 5.0;
/// Maximum CPU per request while the leader sends a snapshot, as a multiple of the normal figure. It includes the
/// sending.
const MAX_SENDING_CPU_RATIO: f64 = 3.0;
/// Maximum put latency during a compaction or a defragmentation, as a multiple of the normal figure. The latency is the
/// median of p99 over turns of half a second, because a shared disk stalls occasionally.
const MAX_LATENCY_RATIO: f64 = 3.0;
/// Maximum milliseconds of any put beside either. A stall holds up only one put of each client, which the p99 of a
/// turn does not show.
const MAX_STALL_MILLIS: f64 = 1000.0;
/// The number of keys that are overwritten before the compaction.
const OVERWRITTEN_KEYS: u64 = 200_000;
/// The number of baseline turns before a long operation.
const BASELINE_TURNS: usize = 20;
/// Timeout for a learner to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(900);

/// The number of watch streams and of leases. `--quick` has a tenth of each.
const WATCH_STREAMS: usize = 10_000;
const LEASES: usize = 1_000_000;
/// The connections of those streams, and the clients that grant those leases.
const WATCH_CONNECTIONS: usize = 100;
const LEASE_CLIENTS: usize = 512;

/// A data set to measure.
struct Store {
    name: &'static str,
    keys: u64,
    value: usize,
}

const fn store(name: &'static str, keys: u64, value: usize) -> Store {
    Store { name, keys, value }
}

/// The baselines for the large stores. They are small, but hold more than one page of a list.
const SMALL: [Store; 2] = [
    store("10k x 128 B", 10_000, 128),
    store("10k x 2 KiB", 10_000, 2048),
];
/// The second one is a database of 21 GB, more than any cloud offers.
const LARGE: [Store; 2] = [
    store("10M x 128 B", 10_000_000, 128),
    store("10M x 2 KiB", 10_000_000, 2048),
];
/// With `--quick`.
const QUICK: [Store; 2] = [
    store("3M x 128 B", 3_000_000, 128),
    store("50k x 2 KiB", 50_000, 2048),
];

/// Name, workload and number of clients.
const LINES: [(&str, Workload, usize); 5] = [
    ("put-64", Workload::Put, 64),
    ("get-64", Workload::Get, 64),
    ("txn-64", Workload::Txn, 64),
    ("list-1000", Workload::ListPage, 8),
    ("count", Workload::Count, 8),
];

/// The names of the parts, for `--only`: the two large stores, then the streams and the leases.
pub const PARTS: [&str; 4] = ["short-values", "long-values", "streams", "leases"];

/// Measures the parts in `only`, or all if that is empty.
pub async fn run(report: &mut Report, quick: bool, only: &[String]) {
    let [has_short_values, has_long_values, has_streams, has_leases] =
        PARTS.map(|part| only.is_empty() || only.iter().any(|name| name == part));
    let large = if quick { QUICK } else { LARGE };
    let (turns, time) = if quick {
        (3, Duration::from_secs(1))
    } else {
        (3, Duration::from_secs(2))
    };

    report.print(&format!(
        "{:<14} {:<10} {:>9} {:>9} {:>6} {:>8} {:>8}",
        "store", "line", "per s", "cpu us", "ratio", "p50", "p99"
    ));

    let stores = SMALL
        .iter()
        .zip(&large)
        .zip([has_short_values, has_long_values]);
    for ((small, large), _) in stores.filter(|(_, is_measured)| *is_measured) {
        let mut small_store_cpu = Vec::new();
        for store in [small, large] {
            let mut cluster = Cluster::start(e2e::Kind::Cairn, 1, store.value).await;
            fill(report, &cluster, store).await;

            let mut cpu_per_line = Vec::new();
            for (name, workload, clients) in LINES {
                let turn = measure(&cluster, workload, clients, turns, time).await;
                cpu_per_line.push(turn.cpu_micros);
                let ratio = small_store_cpu
                    .get(cpu_per_line.len() - 1)
                    .map(|small_store_cpu| turn.cpu_micros / small_store_cpu);
                print_row(report, store.name, name, &turn, ratio.unwrap_or(1.0));
                if let Some(ratio) = ratio {
                    let what = format!("CPU of {name}, {} to {}", store.name, small.name);
                    report.check_limit(&what, ratio, MAX_CPU_RATIO);
                }
            }

            if small_store_cpu.is_empty() {
                small_store_cpu = cpu_per_line;
                continue;
            }
            restart(report, &mut cluster, store.name).await;
            cluster
                .fill("many/", OVERWRITTEN_KEYS.min(store.keys))
                .await;
            measure_puts_during(
                report,
                &cluster,
                store,
                time,
                "compaction",
                cluster.compact(),
            )
            .await;
            cluster.wait_until_idle().await;
            measure_puts_during(
                report,
                &cluster,
                store,
                time,
                "defrag",
                cluster.defragment(),
            )
            .await;
            catch_up(report, &mut cluster, store, time).await;
        }
    }

    let divisor = if quick { 10 } else { 1 };
    if has_streams {
        measure_watch_streams(report, WATCH_STREAMS / divisor, time).await;
    }
    if has_leases {
        measure_leases(report, LEASES / divisor, turns, time).await;
    }
}

/// Measures streams with one watcher each, which all get every event.
async fn measure_watch_streams(report: &mut Report, count: usize, time: Duration) {
    let name = format!("{}k streams", count / 1000);
    let mut cluster = Cluster::start(e2e::Kind::Cairn, 1, VALUE_BYTES).await;
    cluster.connect(WATCH_CONNECTIONS).await;
    let watched = Watchers::open(&cluster, count, 1).await;
    print_row(
        report,
        &name,
        "events",
        &watched.turn(&cluster, 2 * time).await,
        1.0,
    );
    report.print(&format!("{name:<14} rss {:.0} MiB", cluster.rss_mib()));
}

/// Measures renewals and puts before and after many leases are granted, and a restart with them.
async fn measure_leases(report: &mut Report, count: usize, turns: usize, time: Duration) {
    let name = format!("{}k leases", count / 1000);
    let mut cluster = Cluster::start(e2e::Kind::Cairn, 1, VALUE_BYTES).await;

    let lines = [("renew-64", Workload::KeepAlive), ("put-64", Workload::Put)];
    let mut before = Vec::new();
    for (_, workload) in lines {
        before.push(
            measure(&cluster, workload, 64, turns, time)
                .await
                .cpu_micros,
        );
    }

    let granted = workload::grant_leases(&cluster, count, LEASE_CLIENTS).await;
    print_row(report, &name, "grant", &granted, 1.0);
    for ((line, workload), before) in lines.into_iter().zip(before) {
        let turn = measure(&cluster, workload, 64, turns, time).await;
        let ratio = turn.cpu_micros / before;
        print_row(report, &name, line, &turn, ratio);
        report.check_limit(&format!("CPU of {line} with {name}"), ratio, MAX_CPU_RATIO);
    }

    restart(report, &mut cluster, &name).await;
}

/// Reports whether all limits are met.
pub fn print_verdict(report: &mut Report) -> bool {
    report.conclude(&format!(
        "CPU per request at most {MAX_CPU_RATIO} times that of 10k keys, a start in {MAX_START_SECONDS} s, at most \
         {MAX_SENDING_CPU_RATIO} times the CPU while a snapshot is sent, puts answered at most \
         {MAX_LATENCY_RATIO} times later beside a compaction or a defrag, and none after {MAX_STALL_MILLIS} ms; \
         larger stores are not tested"
    ))
}

fn print_row(report: &mut Report, store: &str, line: &str, turn: &Turn, ratio: f64) {
    report.print(&format!(
        "{store:<14} {line:<10} {:>9.0} {:>9.1} {ratio:>6.2} {:>8.2} {:>8.2}",
        turn.per_second, turn.cpu_micros, turn.p50_millis, turn.p99_millis
    ));
}

async fn fill(report: &mut Report, cluster: &Cluster, store: &Store) {
    let began = Instant::now();
    let before = cluster.cpu();
    // Values of one byte would leave almost nothing on the disk.
    cluster
        .fill_with("many/", store.keys, half_random_put)
        .await;
    let seconds = began.elapsed().as_secs_f64();
    cluster.wait_until_idle().await;
    report.print(&format!(
        "{:<14} filled in {seconds:.1} s, idle after {:.1} s, {:.1} us of CPU for a key, rss {:.0} MiB",
        store.name,
        began.elapsed().as_secs_f64(),
        (cluster.cpu() - before) * 1e6 / store.keys as f64,
        cluster.rss_mib()
    ));
}

/// Runs several turns on an idle server, and returns their medians.
async fn measure(
    cluster: &Cluster,
    workload: Workload,
    clients: usize,
    turns: usize,
    time: Duration,
) -> Turn {
    cluster.wait_until_idle().await;
    workload::turn(cluster, workload, clients, time / 4).await;
    let mut all = Vec::new();
    for _ in 0..turns {
        all.push(workload::turn(cluster, workload, clients, time).await);
    }
    let median_of = |figure: fn(&Turn) -> f64| median(all.iter().map(figure));
    Turn {
        units: median_of(|turn| turn.units),
        per_second: median_of(|turn| turn.per_second),
        cpu_micros: median_of(|turn| turn.cpu_micros),
        p50_millis: median_of(|turn| turn.p50_millis),
        p99_millis: median_of(|turn| turn.p99_millis),
        worst_millis: median_of(|turn| turn.worst_millis),
    }
}

async fn restart(report: &mut Report, cluster: &mut Cluster, name: &str) {
    let mut durations = Vec::new();
    for _ in 0..3 {
        durations.push(cluster.restart().await);
    }
    let seconds = median(durations.into_iter());
    report.print(&format!(
        "{name:<14} start to first answer {seconds:.2} s, rss {:.0} MiB",
        cluster.rss_mib()
    ));
    report.check_limit(&format!("start of {name}"), seconds, MAX_START_SECONDS);
}

/// Measures a long operation under write load. One slow turn in a minute is caused by the machine as often as by the
/// operation, so the report also shows the turns before it.
async fn measure_puts_during(
    report: &mut Report,
    cluster: &Cluster,
    store: &Store,
    time: Duration,
    name: &str,
    operation: impl Future<Output = ()> + Send + 'static,
) {
    let puts = || workload::turn(cluster, Workload::Put, 64, time / 4);
    let mut before = Vec::new();
    for _ in 0..BASELINE_TURNS {
        before.push(puts().await.p99_millis);
    }

    let began = Instant::now();
    let running = tokio::spawn(async move {
        operation.await;
        began.elapsed()
    });
    let mut during = Vec::new();
    let mut slowest = 0.0;
    while !running.is_finished() {
        let turn = puts().await;
        during.push(turn.p99_millis);
        slowest = turn.worst_millis.max(slowest);
    }
    let seconds = running.await.unwrap().as_secs_f64();

    let summarize = |turns: &[f64]| {
        let worst = turns.iter().copied().fold(0.0, f64::max);
        format!(
            "{:.2} ms ({worst:.2} in the worst of {})",
            median(turns.iter().copied()),
            turns.len()
        )
    };
    report.print(&format!(
        "{:<14} {name} {seconds:.1} s; p99 of puts {} before, {} beside it; slowest put {slowest:.0} ms",
        store.name,
        summarize(&before),
        summarize(&during)
    ));

    let [before, during] = [before, during].map(|turns| median(turns.into_iter()));
    let what = format!("p99 of puts beside the {name} of {}", store.name);
    report.check_limit(&what, during / before, MAX_LATENCY_RATIO);
    let what = format!("slowest put beside the {name} of {}", store.name);
    report.check_limit(&what, slowest, MAX_STALL_MILLIS);
}

/// Adds a learner that needs a full snapshot, while clients continue.
async fn catch_up(report: &mut Report, cluster: &mut Cluster, store: &Store, time: Duration) {
    let workloads = [Workload::Put, Workload::Get];
    // The merges that follow the compaction would count for the baseline.
    cluster.wait_until_idle().await;
    let mut before = Vec::new();
    for workload in workloads {
        before.push(leader_turn(cluster, workload, time).await);
    }

    cluster.add_learner().await;
    let began = Instant::now();
    let mut during: [Vec<Turn>; 2] = Default::default();
    while !cluster.is_newest_member_ready() {
        assert!(
            began.elapsed() < CATCH_UP_TIMEOUT,
            "the learner does not catch up"
        );
        for (workload, turns) in workloads.into_iter().zip(&mut during) {
            turns.push(leader_turn(cluster, workload, time / 3).await);
        }
    }

    let seconds = began.elapsed().as_secs_f64();
    for (index, (name, turns)) in ["put", "get"].into_iter().zip(&during).enumerate() {
        let median_of = |figure: fn(&Turn) -> f64| median(turns.iter().map(figure));
        let cpu = median_of(|turn| turn.cpu_micros);
        let p99 = median_of(|turn| turn.p99_millis);
        let cpu_ratio = cpu / before[index].cpu_micros;
        report.print(&format!(
            "{:<14} snapshot to a learner in {seconds:.0} s; {name}: leader's CPU {cpu:.1} us \
             ({cpu_ratio:.2} times), p99 {p99:.2} ms ({:.2} before)",
            store.name, before[index].p99_millis
        ));
        let what = format!("CPU of {name} while {} is sent", store.name);
        report.check_limit(&what, cpu_ratio, MAX_SENDING_CPU_RATIO);
    }
}

/// Runs a turn and counts only the CPU of the first member.
async fn leader_turn(cluster: &Cluster, workload: Workload, time: Duration) -> Turn {
    let cpu = cluster.first_member_cpu();
    let turn = workload::turn(cluster, workload, 64, time).await;
    Turn {
        cpu_micros: (cluster.first_member_cpu() - cpu) * 1e6 / turn.units.max(1.0),
        ..turn
    }
}
