//! The cross-check: the same lines with etcd's own load generator. A different client, in a different language, should
//! give the same results.

use std::process::Command;

use e2e::tool;

use crate::{
    Line,
    report::Turn,
    side::{Side, VALUE},
    work::{WATCHERS_PER_STREAM, Work},
};

/// What precedes the name of a line that etcd's generator measures.
pub const PREFIX: &str = "foreign-";
/// The generator's watch lines put this many keys, at this rate per second.
const WATCHED_PUTS: usize = 200;
const WATCHED_RATE: usize = 100;

/// The generator's command for a line, and its units of work. A turn takes etcd about two seconds. `None` if the
/// generator has no such workload.
fn command_of(line: &Line) -> Option<(String, usize)> {
    let keys = format!("--key-space-size=100000 --val-size={VALUE}");
    let (command, total) = match line.work {
        Work::Put if line.clients == 1 => (format!("put {keys}"), 3000),
        Work::Put => (format!("put {keys}"), 40_000),
        Work::Txn => (format!("txn-put {keys}"), 40_000),
        Work::Get => ("range many/00000001".to_owned(), 60_000),
        Work::ListAll => ("range page/ page0".to_owned(), 2000),
        Work::KeepAlive => ("lease-keepalive".to_owned(), 100_000),
        Work::Watch => {
            let streams = line.clients / WATCHERS_PER_STREAM;
            let command = format!(
                "watch-latency --streams={streams} --watchers-per-stream={WATCHERS_PER_STREAM} \
                 --put-total={WATCHED_PUTS} --put-rate={WATCHED_RATE} --val-size={VALUE}"
            );
            return Some((command, WATCHED_PUTS * line.clients));
        }
        Work::ListSome | Work::Count | Work::Snapshot => return None,
    };
    let (clients, connections) = (line.clients, line.connections);
    let command = format!("{command} --clients={clients} --conns={connections} --total={total}");
    Some((command, total))
}

/// Whether the generator can measure a line.
pub fn has(line: &Line) -> bool {
    command_of(line).is_some()
}

/// Runs one turn of a line that the generator has.
pub fn turn(side: &Side, line: &Line) -> Turn {
    let (arguments, units) = command_of(line).unwrap();
    let mut command = Command::new(tool("benchmark"));
    command.args(arguments.split_whitespace());
    command.args(["--precise", "--endpoints", &side.endpoints()]);
    let before = side.cpu();
    let output = command.output().unwrap();
    let cpu = side.cpu() - before;
    let [text, failed] = [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
    // Failed requests are quick, and the generator only lists them.
    let is_clean = output.status.success() && !text.contains("Error distribution");
    assert!(is_clean, "{}: {text}{failed}", line.name);
    read(line.name, &text, units as f64, cpu)
}

/// Takes the figures from the generator's last summary.
fn read(name: &str, text: &str, units: f64, cpu_seconds: f64) -> Turn {
    let number = |before: &str, after: &str| -> f64 {
        let mut lines = text.lines().rev().map(str::trim);
        let line = lines.find_map(|line| line.strip_prefix(before));
        let line = line.unwrap_or_else(|| panic!("{name} says no {before}: {text}"));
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
    fn the_last_summary_counts() {
        let text = "Summary:\n  Slowest:\t1.5 secs.\n  Requests/sec:\t1.0\n  50% in 1 secs.\n  99% in 1 secs.\n\n\
                    Summary:\n  Requests/sec:\t4617.7018\n\nLatency distribution:\n  \
                    50% in 0.0021 secs.\n  99% in 0.0135 secs.\n  99.9% in 0.0222 secs.\n";
        let turn = read("x", text, 1000.0, 3.0);
        assert!((turn.per_second - 4617.7018).abs() < 1e-9);
        assert!((turn.p50_millis - 2.1).abs() < 1e-9 && (turn.p99_millis - 13.5).abs() < 1e-9);
    }
}
