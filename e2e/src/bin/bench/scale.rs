//! Measures how Cairn alone scales: the same workloads on a small store and on large ones, a restart, a compaction and
//! a defragmentation under write load, and a member that catches up from a snapshot while the leader serves. Then many
//! watch streams, and many leases.

use std::time::{Duration, Instant};

use crate::{
    Arguments,
    cluster::{Cluster, SINGLE_MEMBER, VALUE_BYTES, half_compressible_put},
    report::{Measurement, Report, median},
    workload::{self, Watchers, Workload},
};

/// Maximum CPU per request, as a multiple of that on the smallest store. A request reads the same number of keys, but
/// they are deeper in the storage engine's tree.
const MAX_CPU_RATIO: f64 = 2.0;
/// Maximum seconds from process start to the first response.
const MAX_START_SECONDS: f64 = 5.0;
/// Maximum CPU per request while the leader sends a snapshot, as a multiple of the normal value. The CPU time of the
/// transfer itself is included.
const MAX_SENDING_CPU_RATIO: f64 = 3.0;
/// Maximum put latency during a compaction or a defragmentation, as a multiple of the normal value. The latency is the
/// median of p99 over measurements of half a second, because a shared disk stalls occasionally.
const MAX_LATENCY_RATIO: f64 = 3.0;
/// Maximum latency of any single put during a compaction or a defragmentation. A stall delays only one put of each
/// client, so the p99 does not show it.
const MAX_STALL_MILLIS: f64 = 1000.0;
/// The number of keys that are overwritten before the compaction.
const OVERWRITTEN_KEYS: u64 = 200_000;
/// The number of baseline measurements before a long operation.
const BASELINE_ROUNDS: usize = 20;
/// Timeout for a learner to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(900);
/// The number of concurrent clients for the measurements of leases, long operations and snapshots.
const CLIENTS: usize = 64;
/// The ratio that is printed for a row that is not compared with another one.
const NO_COMPARISON: f64 = 1.0;

/// The number of watch streams and of leases. `--quick` divides both by 10.
const WATCH_STREAMS: usize = 10_000;
const LEASES: usize = 1_000_000;
/// The connections of those streams, and the clients that grant those leases.
const WATCH_CONNECTIONS: usize = 100;
const LEASE_CLIENTS: usize = 512;

/// A data set to measure.
struct DataSet {
    name: &'static str,
    keys: u64,
    value_bytes: usize,
}

const fn data_set(name: &'static str, keys: u64, value_bytes: usize) -> DataSet {
    DataSet {
        name,
        keys,
        value_bytes,
    }
}

/// The baselines for the large stores. They are small, but hold more than one page of a list.
/// The arguments are (name, number of keys, bytes per value).
const SMALL_DATA_SETS: [DataSet; 2] = [
    data_set("10k x 128 B", 10_000, 128),
    data_set("10k x 2 KiB", 10_000, 2048),
];
/// The data sets under test. The second is a database of 21 GB.
const LARGE_DATA_SETS: [DataSet; 2] = [
    data_set("10M x 128 B", 10_000_000, 128),
    data_set("10M x 2 KiB", 10_000_000, 2048),
];
/// Smaller replacements for the large stores, used with `--quick`.
const QUICK_LARGE_DATA_SETS: [DataSet; 2] = [
    data_set("3M x 128 B", 3_000_000, 128),
    data_set("50k x 2 KiB", 50_000, 2048),
];

/// The workloads that are measured on each store, as (name, workload, number of clients).
const CASES: [(&str, Workload, usize); 5] = [
    ("put-64", Workload::Put, 64),
    ("get-64", Workload::Get, 64),
    ("txn-64", Workload::Txn, 64),
    ("list-1000", Workload::ListPage, 8),
    ("count", Workload::Count, 8),
];

/// The names of the parts, for `--only`: the two large stores, then the streams and the leases.
pub const PARTS: [&str; 4] = ["short-values", "long-values", "streams", "leases"];

/// Measures the parts that `--only` names, or all of them.
pub async fn run(report: &mut Report, arguments: &Arguments) {
    let quick = arguments.quick;
    let [
        runs_short_values,
        runs_long_values,
        runs_streams,
        runs_leases,
    ] = PARTS.map(|part| arguments.selects(part));
    let large_stores = if quick {
        QUICK_LARGE_DATA_SETS
    } else {
        LARGE_DATA_SETS
    };
    let rounds = 3;
    let round_duration = Duration::from_secs(if quick { 1 } else { 2 });

    report.print(&format!(
        "{:<14} {:<10} {:>9} {:>9} {:>6} {:>8} {:>8}",
        "store", "line", "per s", "cpu us", "ratio", "p50", "p99"
    ));

    let store_pairs = SMALL_DATA_SETS.iter().zip(&large_stores);
    for ((small, large), is_selected) in store_pairs.zip([runs_short_values, runs_long_values]) {
        if !is_selected {
            continue;
        }
        // The small store runs first. Its CPU time for each workload is the baseline for the large store.
        let mut baseline_cpu: Vec<f64> = Vec::new();
        for data_set in [small, large] {
            let mut cluster =
                Cluster::start(e2e::Kind::Cairn, SINGLE_MEMBER, data_set.value_bytes).await;
            fill_store(report, &cluster, data_set).await;

            let mut cpu_per_case = Vec::new();
            for (case_index, (name, workload, clients)) in CASES.into_iter().enumerate() {
                let measurement =
                    measure_medians(&cluster, workload, clients, rounds, round_duration).await;
                cpu_per_case.push(measurement.cpu_micros_per_unit);
                let ratio = baseline_cpu
                    .get(case_index)
                    .map(|baseline| measurement.cpu_micros_per_unit / baseline);
                print_row(
                    report,
                    data_set.name,
                    name,
                    &measurement,
                    ratio.unwrap_or(NO_COMPARISON),
                );
                if let Some(ratio) = ratio {
                    let what = format!("CPU of {name}, {} to {}", data_set.name, small.name);
                    report.check_limit(&what, ratio, MAX_CPU_RATIO);
                }
            }

            let is_small_store = baseline_cpu.is_empty();
            if is_small_store {
                baseline_cpu = cpu_per_case;
            } else {
                measure_maintenance(report, &mut cluster, data_set, round_duration).await;
            }
        }
    }

    let divisor = if quick { 10 } else { 1 };
    if runs_streams {
        measure_watch_streams(report, WATCH_STREAMS / divisor, round_duration).await;
    }
    if runs_leases {
        measure_leases(report, LEASES / divisor, rounds, round_duration).await;
    }
}

/// Measures a restart, a compaction, a defragmentation and the addition of a learner, in this order.
async fn measure_maintenance(
    report: &mut Report,
    cluster: &mut Cluster,
    data_set: &DataSet,
    round_duration: Duration,
) {
    measure_restart(report, cluster, data_set.name).await;

    // Overwrite keys, so that the compaction has old versions to delete.
    cluster
        .fill("many/", OVERWRITTEN_KEYS.min(data_set.keys))
        .await;
    let compaction = cluster.compact();
    measure_puts_during(
        report,
        cluster,
        data_set,
        round_duration,
        "compaction",
        compaction,
    )
    .await;

    cluster.wait_until_idle().await;
    let defragmentation = cluster.defragment();
    measure_puts_during(
        report,
        cluster,
        data_set,
        round_duration,
        "defrag",
        defragmentation,
    )
    .await;

    measure_learner_catch_up(report, cluster, data_set, round_duration).await;
}

/// Measures streams with one watcher each, which all get every event.
async fn measure_watch_streams(report: &mut Report, count: usize, round_duration: Duration) {
    let name = format!("{}k streams", count / 1000);
    let mut cluster = Cluster::start(e2e::Kind::Cairn, SINGLE_MEMBER, VALUE_BYTES).await;
    cluster.connect(WATCH_CONNECTIONS).await;
    let watchers_per_stream = 1;
    let watchers = Watchers::open(&cluster, count, watchers_per_stream).await;
    let measurement = watchers.measure(&cluster, 2 * round_duration).await;
    print_row(report, &name, "events", &measurement, NO_COMPARISON);
    report.print(&format!("{name:<14} rss {:.0} MiB", cluster.rss_mib()));
}

/// Measures renewals and puts before and after many leases are granted, and a restart with them.
async fn measure_leases(
    report: &mut Report,
    count: usize,
    rounds: usize,
    round_duration: Duration,
) {
    let name = format!("{}k leases", count / 1000);
    let mut cluster = Cluster::start(e2e::Kind::Cairn, SINGLE_MEMBER, VALUE_BYTES).await;

    let cases = [("renew-64", Workload::KeepAlive), ("put-64", Workload::Put)];
    let mut cpu_without_leases = Vec::new();
    for (_, workload) in cases {
        let measurement =
            measure_medians(&cluster, workload, CLIENTS, rounds, round_duration).await;
        cpu_without_leases.push(measurement.cpu_micros_per_unit);
    }

    let grant_measurement = workload::grant_leases(&cluster, count, LEASE_CLIENTS).await;
    print_row(report, &name, "grant", &grant_measurement, NO_COMPARISON);
    for ((case_name, workload), baseline_cpu) in cases.into_iter().zip(cpu_without_leases) {
        let measurement =
            measure_medians(&cluster, workload, CLIENTS, rounds, round_duration).await;
        let ratio = measurement.cpu_micros_per_unit / baseline_cpu;
        print_row(report, &name, case_name, &measurement, ratio);
        report.check_limit(
            &format!("CPU of {case_name} with {name}"),
            ratio,
            MAX_CPU_RATIO,
        );
    }

    measure_restart(report, &mut cluster, &name).await;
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

fn print_row(
    report: &mut Report,
    data_set: &str,
    case_name: &str,
    measurement: &Measurement,
    ratio: f64,
) {
    report.print(&format!(
        "{data_set:<14} {case_name:<10} {:>9.0} {:>9.1} {ratio:>6.2} {:>8.2} {:>8.2}",
        measurement.per_second,
        measurement.cpu_micros_per_unit,
        measurement.p50_millis,
        measurement.p99_millis
    ));
}

/// Writes all keys of a store, waits until the server is idle, and prints the time, CPU and memory that this took.
async fn fill_store(report: &mut Report, cluster: &Cluster, data_set: &DataSet) {
    let began = Instant::now();
    let cpu_before = cluster.cpu_seconds();
    // Values that repeat a single byte would be compressed to almost nothing on the disk.
    cluster
        .fill_with("many/", data_set.keys, half_compressible_put)
        .await;
    let seconds = began.elapsed().as_secs_f64();
    cluster.wait_until_idle().await;
    report.print(&format!(
        "{:<14} filled in {seconds:.1} s, idle after {:.1} s, {:.1} us of CPU for a key, rss {:.0} MiB",
        data_set.name,
        began.elapsed().as_secs_f64(),
        (cluster.cpu_seconds() - cpu_before) * 1e6 / data_set.keys as f64,
        cluster.rss_mib()
    ));
}

/// Runs several measurements on an idle server, and returns their medians.
async fn measure_medians(
    cluster: &Cluster,
    workload: Workload,
    clients: usize,
    rounds: usize,
    round_duration: Duration,
) -> Measurement {
    cluster.wait_until_idle().await;
    // A short warm-up, whose result is discarded.
    workload::measure(cluster, workload, clients, round_duration / 4).await;
    let mut results = Vec::new();
    for _ in 0..rounds {
        results.push(workload::measure(cluster, workload, clients, round_duration).await);
    }
    let median_of = |metric: fn(&Measurement) -> f64| median(results.iter().map(metric));
    Measurement {
        work_units: median_of(|measurement| measurement.work_units),
        per_second: median_of(|measurement| measurement.per_second),
        cpu_micros_per_unit: median_of(|measurement| measurement.cpu_micros_per_unit),
        p50_millis: median_of(|measurement| measurement.p50_millis),
        p99_millis: median_of(|measurement| measurement.p99_millis),
        worst_millis: median_of(|measurement| measurement.worst_millis),
    }
}

/// Restarts the server three times, and checks the median time until its first response.
async fn measure_restart(report: &mut Report, cluster: &mut Cluster, name: &str) {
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

/// Measures the latency of puts before and during a long operation. Noise on the machine also makes some measurements
/// slow, so for comparison the report shows the worst one before the operation too.
async fn measure_puts_during(
    report: &mut Report,
    cluster: &Cluster,
    data_set: &DataSet,
    round_duration: Duration,
    operation_name: &str,
    operation: impl Future<Output = ()> + Send + 'static,
) {
    let run_puts = || workload::measure(cluster, Workload::Put, CLIENTS, round_duration / 4);
    let mut p99s_before = Vec::new();
    for _ in 0..BASELINE_ROUNDS {
        p99s_before.push(run_puts().await.p99_millis);
    }

    let began = Instant::now();
    let operation_task = tokio::spawn(async move {
        operation.await;
        began.elapsed()
    });
    let mut p99s_during = Vec::new();
    let mut slowest_put_millis = 0.0;
    while !operation_task.is_finished() {
        let measurement = run_puts().await;
        p99s_during.push(measurement.p99_millis);
        slowest_put_millis = measurement.worst_millis.max(slowest_put_millis);
    }
    let seconds = operation_task.await.unwrap().as_secs_f64();

    let summarize = |p99s: &[f64]| {
        let worst = p99s.iter().copied().fold(0.0, f64::max);
        format!(
            "{:.2} ms ({worst:.2} in the worst of {})",
            median(p99s.iter().copied()),
            p99s.len()
        )
    };
    report.print(&format!(
        "{:<14} {operation_name} {seconds:.1} s; p99 of puts {} before, {} beside it; slowest put {slowest_put_millis:.0} ms",
        data_set.name,
        summarize(&p99s_before),
        summarize(&p99s_during)
    ));

    let latency_ratio = median(p99s_during.into_iter()) / median(p99s_before.into_iter());
    let what = format!(
        "p99 of puts beside the {operation_name} of {}",
        data_set.name
    );
    report.check_limit(&what, latency_ratio, MAX_LATENCY_RATIO);
    let what = format!(
        "slowest put beside the {operation_name} of {}",
        data_set.name
    );
    report.check_limit(&what, slowest_put_millis, MAX_STALL_MILLIS);
}

/// Adds a learner that needs a full snapshot, and measures puts and gets on the leader before and during the transfer.
async fn measure_learner_catch_up(
    report: &mut Report,
    cluster: &mut Cluster,
    data_set: &DataSet,
    round_duration: Duration,
) {
    let workloads = [Workload::Put, Workload::Get];
    // Let the engine finish its background work first, which would otherwise inflate the baseline.
    cluster.wait_until_idle().await;
    let mut before_transfer = Vec::new();
    for workload in workloads {
        before_transfer.push(measure_leader(cluster, workload, round_duration).await);
    }

    cluster.add_learner().await;
    let began = Instant::now();
    let mut during_transfer: [Vec<Measurement>; 2] = Default::default();
    while !cluster.is_newest_member_ready() {
        assert!(
            began.elapsed() < CATCH_UP_TIMEOUT,
            "the learner does not catch up"
        );
        for (workload, measurements) in workloads.into_iter().zip(&mut during_transfer) {
            measurements.push(measure_leader(cluster, workload, round_duration / 3).await);
        }
    }

    let seconds = began.elapsed().as_secs_f64();
    for (index, (name, measurements)) in
        ["put", "get"].into_iter().zip(&during_transfer).enumerate()
    {
        let median_of = |metric: fn(&Measurement) -> f64| median(measurements.iter().map(metric));
        let cpu = median_of(|measurement| measurement.cpu_micros_per_unit);
        let p99 = median_of(|measurement| measurement.p99_millis);
        let cpu_ratio = cpu / before_transfer[index].cpu_micros_per_unit;
        report.print(&format!(
            "{:<14} snapshot to a learner in {seconds:.0} s; {name}: leader's CPU {cpu:.1} us \
             ({cpu_ratio:.2} times), p99 {p99:.2} ms ({:.2} before)",
            data_set.name, before_transfer[index].p99_millis
        ));
        let what = format!("CPU of {name} while {} is sent", data_set.name);
        report.check_limit(&what, cpu_ratio, MAX_SENDING_CPU_RATIO);
    }
}

/// Runs a measurement and counts only the CPU of the first member, which is the leader. The learner's CPU is left out.
async fn measure_leader(
    cluster: &Cluster,
    workload: Workload,
    round_duration: Duration,
) -> Measurement {
    let cpu_before = cluster.first_member_cpu();
    let measurement = workload::measure(cluster, workload, CLIENTS, round_duration).await;
    Measurement {
        cpu_micros_per_unit: (cluster.first_member_cpu() - cpu_before) * 1e6
            / measurement.work_units.max(1.0),
        ..measurement
    }
}
