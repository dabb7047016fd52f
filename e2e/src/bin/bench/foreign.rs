//! A cross-check that runs the same benchmarks with etcd's own load generator. A different client, in a different
//! language, should give the same results. The generator cannot take snapshots, so etcdctl is used for those.

use std::{process::Command, time::Instant};

use e2e::tool;

use crate::{
    Case,
    cluster::{Cluster, VALUE_BYTES},
    report::Measurement,
    workload::{WATCHERS_PER_STREAM, Workload},
};

/// In the result table, this prefix marks the benchmark cases that were measured with etcd's generator.
pub const PREFIX: &str = "foreign-";
/// The generator's watch benchmark makes this many puts, at [`WATCH_PUTS_PER_SECOND`] puts per second.
const WATCH_TOTAL_PUTS: usize = 200;
const WATCH_PUTS_PER_SECOND: usize = 100;
/// Snapshots are saved in this in-memory folder if it has enough free space. Otherwise the disk limits the result.
const MEMORY_FOLDER: &str = "/dev/shm";
const MIN_FREE_BYTES: u64 = 1 << 30;

/// The arguments of etcd's generator for a benchmark case, and the number of requests or events that they cause. That
/// number is chosen so that etcd needs about two seconds. `None` if the generator has no such workload.
fn generator_command(case: &Case) -> Option<(String, usize)> {
    let key_flags = format!("--key-space-size=100000 --val-size={VALUE_BYTES}");
    let (command, total) = match case.workload {
        Workload::Put if case.clients == 1 => (format!("put {key_flags}"), 3000),
        Workload::Put => (format!("put {key_flags}"), 40_000),
        Workload::Txn => (format!("txn-put {key_flags}"), 40_000),
        Workload::Get => ("range many/00000001".to_owned(), 60_000),
        Workload::ListAll => ("range page/ page0".to_owned(), 2000),
        Workload::KeepAlive => ("lease-keepalive".to_owned(), 100_000),
        Workload::Watch => {
            let streams = case.clients / WATCHERS_PER_STREAM;
            let command = format!(
                "watch-latency --streams={streams} --watchers-per-stream={WATCHERS_PER_STREAM} \
                 --put-total={WATCH_TOTAL_PUTS} --put-rate={WATCH_PUTS_PER_SECOND} --val-size={VALUE_BYTES}"
            );
            return Some((command, WATCH_TOTAL_PUTS * case.clients));
        }
        Workload::ListPage | Workload::Count | Workload::Snapshot => return None,
    };
    let clients = case.clients;
    let connections = case.connections;
    let command = format!("{command} --clients={clients} --conns={connections} --total={total}");
    Some((command, total))
}

/// Whether etcd's tools can measure a benchmark case.
pub fn supports(case: &Case) -> bool {
    case.workload == Workload::Snapshot || generator_command(case).is_some()
}

/// Measures a benchmark case once with etcd's tools. [`supports`] must be true for the case.
pub fn measure(cluster: &Cluster, case: &Case) -> Measurement {
    if case.workload == Workload::Snapshot {
        return save_snapshot(cluster);
    }

    let (arguments, work_units) = generator_command(case).unwrap();
    let mut command = Command::new(tool("benchmark"));
    command.args(arguments.split_whitespace());
    command.args(["--precise", "--endpoints", &cluster.endpoints()]);

    let cpu_before = cluster.cpu_seconds();
    let output = command.output().unwrap();
    let cpu_seconds = cluster.cpu_seconds() - cpu_before;

    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    // The generator exits with success even if requests failed, and quick failures would inflate the throughput.
    let has_no_errors = output.status.success() && !stdout.contains("Error distribution");
    assert!(has_no_errors, "{}: {stdout}{stderr}", case.name);
    parse_summary(case.name, &stdout, work_units as f64, cpu_seconds)
}

/// Measures one `etcdctl snapshot save`. The unit of work is a megabyte of the snapshot.
fn save_snapshot(cluster: &Cluster) -> Measurement {
    let fits_in_memory = rustix::fs::statvfs(MEMORY_FOLDER)
        .is_ok_and(|stats| stats.f_bavail * stats.f_frsize >= MIN_FREE_BYTES);
    let folder = if fits_in_memory {
        tempfile::tempdir_in(MEMORY_FOLDER)
    } else {
        tempfile::tempdir()
    };
    let folder = folder.unwrap();
    let file = folder.path().join("snapshot.db");

    let mut command = Command::new(tool("etcdctl"));
    command.args(["--endpoints", cluster.url(), "snapshot", "save"]);

    let cpu_before = cluster.cpu_seconds();
    let began = Instant::now();
    let output = command.arg(&file).output().unwrap();
    let seconds = began.elapsed().as_secs_f64();
    let cpu_seconds = cluster.cpu_seconds() - cpu_before;
    assert!(output.status.success(), "{output:?}");

    let work_units = file.metadata().unwrap().len() as f64 / 1e6;
    Measurement {
        per_second: work_units / seconds,
        work_units,
        cpu_micros_per_unit: cpu_seconds * 1e6 / work_units,
        // There is only one request, so its duration is every percentile.
        p50_millis: seconds * 1e3,
        p99_millis: seconds * 1e3,
        worst_millis: seconds * 1e3,
    }
}

/// Parses the output of etcd's load generator for the benchmark case `name`. Of several summaries, the last one counts.
fn parse_summary(name: &str, text: &str, work_units: f64, cpu_seconds: f64) -> Measurement {
    let text_after = |label: &str| {
        let mut lines = text.lines().rev().map(str::trim);
        lines
            .find_map(|line| line.strip_prefix(label))
            .unwrap_or_else(|| panic!("{name} says no {label}: {text}"))
    };
    let parse_number = |label: &str| -> f64 {
        text_after(label)
            .trim_end_matches("secs.")
            .trim()
            .parse()
            .unwrap()
    };

    Measurement {
        per_second: parse_number("Requests/sec:"),
        work_units,
        cpu_micros_per_unit: cpu_seconds * 1e6 / work_units,
        p50_millis: parse_number("50% in") * 1e3,
        p99_millis: parse_number("99% in") * 1e3,
        worst_millis: parse_number("Slowest:") * 1e3,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_summary_is_parsed() {
        let text = "Summary:\n  Slowest:\t1.5 secs.\n  Requests/sec:\t1.0\n  50% in 1 secs.\n  99% in 1 secs.\n\n\
                    Summary:\n  Requests/sec:\t4617.7018\n\nLatency distribution:\n  \
                    50% in 0.0021 secs.\n  99% in 0.0135 secs.\n  99.9% in 0.0222 secs.\n";
        let (work_units, cpu_seconds) = (1000.0, 3.0);
        let measurement = parse_summary("x", text, work_units, cpu_seconds);
        // The figures come from the second summary, with latencies converted to milliseconds.
        assert!((measurement.per_second - 4617.7018).abs() < 1e-9);
        assert!(
            (measurement.p50_millis - 2.1).abs() < 1e-9
                && (measurement.p99_millis - 13.5).abs() < 1e-9
        );
    }
}
