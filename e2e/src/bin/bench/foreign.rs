//! The cross-check: the same lines with etcd's own load generator. A different client, in a different language, should
//! give the same results. The generator takes no snapshots, so etcdctl does.

use std::{process::Command, time::Instant};

use e2e::tool;

use crate::{
    Line,
    cluster::{Cluster, VALUE_BYTES},
    report::Turn,
    workload::{WATCHERS_PER_STREAM, Workload},
};

/// What precedes the name of a line that etcd's generator measures.
pub const PREFIX: &str = "foreign-";
/// The generator's watch lines put this many keys, at this rate per second.
const WATCHED_PUTS: usize = 200;
const WATCHED_RATE: usize = 100;
/// Snapshots are saved in memory, if this folder has this much space. On a disk, the line would measure that disk.
const MEMORY_FOLDER: (&str, u64) = ("/dev/shm", 1 << 30);

/// The generator's command for a line, and its units of work. A turn takes etcd about two seconds. `None` if the
/// generator has no such workload.
fn generator_command(line: &Line) -> Option<(String, usize)> {
    let keys = format!("--key-space-size=100000 --val-size={VALUE_BYTES}");
    let (command, total) = match line.workload {
        Workload::Put if line.clients == 1 => (format!("put {keys}"), 3000),
        Workload::Put => (format!("put {keys}"), 40_000),
        Workload::Txn => (format!("txn-put {keys}"), 40_000),
        Workload::Get => ("range many/00000001".to_owned(), 60_000),
        Workload::ListAll => ("range page/ page0".to_owned(), 2000),
        Workload::KeepAlive => ("lease-keepalive".to_owned(), 100_000),
        Workload::Watch => {
            let streams = line.clients / WATCHERS_PER_STREAM;
            let command = format!(
                "watch-latency --streams={streams} --watchers-per-stream={WATCHERS_PER_STREAM} \
                 --put-total={WATCHED_PUTS} --put-rate={WATCHED_RATE} --val-size={VALUE_BYTES}"
            );
            return Some((command, WATCHED_PUTS * line.clients));
        }
        Workload::ListPage | Workload::Count | Workload::Snapshot => return None,
    };
    let clients = line.clients;
    let connections = line.connections;
    let command = format!("{command} --clients={clients} --conns={connections} --total={total}");
    Some((command, total))
}

/// Whether the generator can measure a line.
pub fn supports(line: &Line) -> bool {
    line.workload == Workload::Snapshot || generator_command(line).is_some()
}

/// Runs one turn of a line that the generator has.
pub fn turn(cluster: &Cluster, line: &Line) -> Turn {
    if line.workload == Workload::Snapshot {
        return save_snapshot(cluster);
    }

    let (arguments, units) = generator_command(line).unwrap();
    let mut command = Command::new(tool("benchmark"));
    command.args(arguments.split_whitespace());
    command.args(["--precise", "--endpoints", &cluster.endpoints()]);

    let before = cluster.cpu();
    let output = command.output().unwrap();
    let cpu = cluster.cpu() - before;

    let [text, errors] = [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
    // Failed requests are quick, and the generator only lists them.
    let is_clean = output.status.success() && !text.contains("Error distribution");
    assert!(is_clean, "{}: {text}{errors}", line.name);
    parse_summary(line.name, &text, units as f64, cpu)
}

/// Runs `etcdctl snapshot save`. The units are megabytes.
fn save_snapshot(cluster: &Cluster) -> Turn {
    let (memory, needed) = MEMORY_FOLDER;
    let folder = match rustix::fs::statvfs(memory) {
        Ok(disk) if disk.f_bavail * disk.f_frsize >= needed => tempfile::tempdir_in(memory),
        _ => tempfile::tempdir(),
    };
    let folder = folder.unwrap();
    let file = folder.path().join("snapshot.db");

    let mut command = Command::new(tool("etcdctl"));
    command.args(["--endpoints", cluster.url(), "snapshot", "save"]);

    let before = cluster.cpu();
    let began = Instant::now();
    let output = command.arg(&file).output().unwrap();
    let seconds = began.elapsed().as_secs_f64();
    let cpu = cluster.cpu() - before;
    assert!(output.status.success(), "{output:?}");

    let units = file.metadata().unwrap().len() as f64 / 1e6;
    Turn {
        per_second: units / seconds,
        units,
        cpu_micros: cpu * 1e6 / units,
        p50_millis: seconds * 1e3,
        p99_millis: seconds * 1e3,
        worst_millis: seconds * 1e3,
    }
}

/// Takes the figures from the generator's last summary.
fn parse_summary(name: &str, text: &str, units: f64, cpu_seconds: f64) -> Turn {
    let number = |before: &str, after: &str| -> f64 {
        let mut lines = text.lines().rev().map(str::trim);
        let line = lines
            .find_map(|line| line.strip_prefix(before))
            .unwrap_or_else(|| panic!("{name} says no {before}: {text}"));
        line.trim_end_matches(after).trim().parse().unwrap()
    };

    Turn {
        per_second: number("Requests/sec:", ""),
        units,
        cpu_micros: cpu_seconds * 1e6 / units,
        p50_millis: number("50% in", "secs.") * 1e3,
        p99_millis: number("99% in", "secs.") * 1e3,
        worst_millis: number("Slowest:", "secs.") * 1e3,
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
        let turn = parse_summary("x", text, 1000.0, 3.0);
        assert!((turn.per_second - 4617.7018).abs() < 1e-9);
        assert!((turn.p50_millis - 2.1).abs() < 1e-9 && (turn.p99_millis - 13.5).abs() < 1e-9);
    }
}
