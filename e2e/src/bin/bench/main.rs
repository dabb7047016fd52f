//! Compares Cairn with real etcd, or with an earlier Cairn. One client measures both in turns: throughput, latency,
//! memory, and server CPU per request, which is the most stable figure on a noisy machine. `make bench` runs it. The
//! last lines and the exit code report whether Cairn meets its limits.
//!
//! Start reading here, then `work.rs` (the workloads), `side.rs` (the servers) and `report.rs` (the table and the
//! limits). `foreign.rs` repeats the lines with etcd's own load generator, and `threads.rs` splits the CPU by
//! thread. `scale.rs` measures how
//! Cairn scales: `bench --scale`. `backups.rs` measures backups and restores: `bench --backups 1000`.
//! `timelines.rs` records latencies during a failover and a rolling restart: `bench --timelines FOLDER`.
//! `neighbours.rs` measures floods, and the cost of limits and of the audit stream.
//! `train.rs` is the training of profile-guided optimization: `bench --train`.

#![allow(clippy::unwrap_used)]

mod backups;
mod foreign;
mod neighbours;
mod report;
mod scale;
mod side;
mod threads;
mod timelines;
mod train;
mod work;

use std::{path::PathBuf, process::ExitCode, time::Duration};

use clap::Parser;
use e2e::Kind;

use report::{Figures, Other, Report, Rule, Turn};
use side::{Side, VALUE};
use threads::ThreadUsage;
use work::Work;

/// The client should use as little CPU as possible. glibc would return the buffer to the system after each list.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// The number of keys in a complete list, and the limit of a paged list.
const PAGE: u64 = 1000;
/// The number of keys under the prefix of paged lists.
const MANY: u64 = 100_000;
/// Keys of the large store.
const MILLION: u64 = 1_000_000;
/// Warm-up time of both servers before the first turn of a line.
const WARM_UP: Duration = Duration::from_millis(300);
/// Maximum number of turns with etcd's load generator, whose turns are longer.
const FOREIGN_ROUNDS: u64 = 3;
/// How long both servers are idle before their memory at rest is measured.
const REST: Duration = Duration::from_secs(15);
/// The number of restarts of the large store.
const RESTARTS: usize = 3;

/// Compares the performance of Cairn and real etcd.
#[derive(Debug, Parser)]
struct Arguments {
    /// Use short turns, and measure only one small member with our load generator unless --only names other lines
    #[arg(long)]
    quick: bool,
    /// The lines to measure, or the parts of --scale, separated by commas [default: all]
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Length of one turn, in seconds [default: 2, quick: 1]
    #[arg(long)]
    seconds: Option<f64>,
    /// Number of turns for each server and line, at least 1 [default: 5, quick: 3]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=100))]
    rounds: Option<u64>,
    /// Compare with the newest released Cairn (e2e/previous) instead of etcd, to find regressions
    #[arg(long, conflicts_with_all = ["foreign", "scale"])]
    before: bool,
    /// Measure only with etcd's own load generator
    #[arg(long)]
    foreign: bool,
    /// Measure how Cairn alone scales instead, up to ten million keys
    #[arg(long)]
    scale: bool,
    /// Measure backups and restores instead, on a store of this many megabytes
    #[arg(long, value_name = "MB", conflicts_with_all = ["before", "foreign", "scale"], value_parser = clap::value_parser!(u64).range(1..=10_000))]
    backups: Option<u64>,
    /// Record the latencies of one client during a failover and a rolling restart instead, into this folder
    #[arg(long, value_name = "FOLDER", exclusive = true)]
    timelines: Option<PathBuf>,
    /// Measure nothing, and run each workload once on Cairn, for profile-guided optimization
    #[arg(long, exclusive = true)]
    train: bool,
    /// Save the report to this file
    #[arg(long)]
    keep: Option<PathBuf>,
}

impl Arguments {
    fn other(&self) -> Other {
        if self.before {
            Other::Before
        } else {
            Other::Etcd
        }
    }
}

/// The cluster size and data set of a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// One member with [`PAGE`] and [`MANY`] keys.
    One,
    /// Three members.
    Three,
    /// One member with [`MILLION`] keys.
    Million,
}

/// One line of the table.
struct Line {
    name: &'static str,
    stage: Stage,
    work: Work,
    clients: usize,
    connections: usize,
    /// The limit that applies in addition to those of every line.
    rule: Option<Rule>,
}

const fn line(
    name: &'static str,
    stage: Stage,
    work: Work,
    clients: usize,
    connections: usize,
) -> Line {
    Line {
        name,
        stage,
        work,
        clients,
        connections,
        rule: match (work, stage) {
            (Work::ListAll | Work::ListSome, _) => Some(Rule::List),
            (Work::Count, Stage::Million) => Some(Rule::LargeCount),
            _ => None,
        },
    }
}

const LINES: &[Line] = &[
    line("put-1", Stage::One, Work::Put, 1, 1),
    line("put-256", Stage::One, Work::Put, 256, 1),
    line("put-256-on-100", Stage::One, Work::Put, 256, 100),
    line("put-1000", Stage::One, Work::Put, 1000, 100),
    line("get-1000", Stage::One, Work::Get, 1000, 100),
    line("list-1000", Stage::One, Work::ListAll, 100, 10),
    line("list-1000-of-100k", Stage::One, Work::ListSome, 16, 8),
    line("count-100k", Stage::One, Work::Count, 16, 8),
    line("txn-256", Stage::One, Work::Txn, 256, 10),
    line("watch-1000", Stage::One, Work::Watch, 1000, 10),
    line("keepalive-100", Stage::One, Work::KeepAlive, 100, 10),
    line("three-put-1", Stage::Three, Work::Put, 1, 1),
    line("three-put-1000", Stage::Three, Work::Put, 1000, 100),
    line("three-get-1000", Stage::Three, Work::Get, 1000, 100),
    line("count-1m", Stage::Million, Work::Count, 16, 8),
    line("list-1000-of-1m", Stage::Million, Work::ListSome, 16, 8),
    line("snapshot-mb-1m", Stage::Million, Work::Snapshot, 1, 2),
];

/// The line that measures memory and startup time of the large store. It has no turns.
const RESTART: &str = "restart-1m";

struct Bench {
    arguments: Arguments,
    report: Report,
}

impl Bench {
    /// Whether a line is measured, with etcd's load generator or with ours.
    fn wants(&self, name: &str, stage: Stage, is_foreign: bool) -> bool {
        let Arguments {
            only,
            quick,
            foreign,
            before,
            ..
        } = &self.arguments;
        if !only.is_empty() {
            let prefix = if is_foreign { foreign::PREFIX } else { "" };
            return only.contains(&format!("{prefix}{name}"));
        }
        let has_generator = if is_foreign {
            *foreign || !(*quick || *before)
        } else {
            !foreign
        };
        has_generator && (stage == Stage::One || !quick)
    }

    fn rounds(&self) -> u64 {
        let default = if self.arguments.quick { 3 } else { 5 };
        self.arguments.rounds.unwrap_or(default)
    }

    fn time(&self) -> Duration {
        let default = if self.arguments.quick { 1.0 } else { 2.0 };
        Duration::from_secs_f64(self.arguments.seconds.unwrap_or(default))
    }

    async fn stage(&mut self, stage: Stage) {
        let lines = LINES.iter().filter(|line| line.stage == stage);
        let foreign = lines.clone().filter(|line| foreign::has(line));
        let all = lines
            .map(|line| (line, false))
            .chain(foreign.map(|line| (line, true)));
        let lines: Vec<_> = all
            .filter(|(line, is_foreign)| self.wants(line.name, stage, *is_foreign))
            .collect();
        let restarts = stage == Stage::Million && self.wants(RESTART, stage, false);
        if lines.is_empty() && !restarts {
            return;
        }
        let members = stage.members();
        let mut cairn = Side::start(Kind::Cairn, members, VALUE).await;
        let mut other = Side::start(self.arguments.other().kind(), members, VALUE).await;
        self.memory(stage, "empty", &cairn, &other);
        fill(&cairn, stage).await;
        fill(&other, stage).await;
        self.memory(stage, "filled", &cairn, &other);
        for (line, is_foreign) in lines {
            cairn.connect(line.connections).await;
            other.connect(line.connections).await;
            self.measure(line, is_foreign, &cairn, &other).await;
            if line.work == Work::Snapshot && !is_foreign {
                self.put_beside_snapshots(&cairn, &other).await;
            }
        }
        self.memory(stage, "worked on", &cairn, &other);
        if !self.arguments.quick {
            tokio::time::sleep(REST).await;
            self.memory(stage, "at rest", &cairn, &other);
        }
        if restarts {
            self.restart(&mut cairn, &mut other).await;
        }
    }

    fn memory(&mut self, stage: Stage, when: &str, cairn: &Side, other: &Side) {
        self.report
            .memory(stage.name(), when, cairn.rss_mib(), other.rss_mib());
    }

    async fn measure(&mut self, line: &Line, is_foreign: bool, cairn: &Side, other: &Side) {
        for side in [cairn, other] {
            work::turn(side, line.work, line.clients, WARM_UP).await;
        }
        let time = self.time();
        let turn = async |side| {
            if is_foreign {
                foreign::turn(side, line)
            } else {
                work::turn(side, line.work, line.clients, time).await
            }
        };
        let (prefix, rounds, rule) = if is_foreign {
            // Its client decodes whole lists, and limits their speed.
            (foreign::PREFIX, self.rounds().min(FOREIGN_ROUNDS), None)
        } else {
            ("", self.rounds(), line.rule)
        };
        let (mut figures, mut threads) = (Figures::default(), ThreadUsage::default());
        for round in 0..rounds {
            // Alternate the order: the first server may find the machine in a different state than the second.
            let ours_first = round % 2 == 0;
            for ours in [ours_first, !ours_first] {
                if ours {
                    let before = cairn.threads();
                    let turn = turn(cairn).await;
                    threads.add(&before, cairn.threads(), turn.units);
                    figures.ours.push(turn);
                } else {
                    figures.theirs.push(turn(other).await);
                }
            }
        }
        self.report
            .line(&format!("{prefix}{}", line.name), rule, &figures);
        if line.stage == Stage::One && matches!(line.work, Work::Put | Work::Txn) {
            self.report
                .print(&format!("  us by thread: {}", threads.to_text()));
        }
    }

    /// Measures the slowest put of one client while snapshots are sent.
    async fn put_beside_snapshots(&mut self, cairn: &Side, other: &Side) {
        let mut worst = [Vec::new(), Vec::new()];
        for _ in 0..self.rounds() {
            for (side, worst) in [cairn, other].into_iter().zip(&mut worst) {
                let turn = |work| work::turn(side, work, 1, self.time());
                let (_, puts) = tokio::join!(turn(Work::Snapshot), turn(Work::Put));
                worst.push(puts.worst_millis);
            }
        }
        let [ours, theirs] = worst.map(|worst| worst.into_iter().fold(0.0, f64::max));
        self.report
            .latency("worst put beside snapshots", ours, theirs);
    }

    async fn restart(&mut self, cairn: &mut Side, other: &mut Side) {
        let (mut ours, mut theirs) = (Vec::new(), Vec::new());
        for _ in 0..RESTARTS {
            ours.push(cairn.restart().await);
            theirs.push(other.restart().await);
        }
        self.report.restart(RESTART, &ours, &theirs);
        self.memory(Stage::Million, "started again", cairn, other);
    }
}

impl Stage {
    fn members(self) -> usize {
        if self == Self::Three { 3 } else { 1 }
    }

    fn name(self) -> &'static str {
        match self {
            Self::One => "one member",
            Self::Three => "three members",
            Self::Million => "1M keys",
        }
    }
}

async fn fill(side: &Side, stage: Stage) {
    match stage {
        Stage::One => {
            side.fill("page/", PAGE).await;
            side.fill("many/", MANY).await;
        }
        Stage::Three => side.fill("many/", MANY).await,
        Stage::Million => side.fill("many/", MILLION).await,
    }
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() -> ExitCode {
    let arguments = Arguments::parse();
    if let Some(folder) = &arguments.timelines {
        timelines::record_all(folder).await;
        return ExitCode::SUCCESS;
    }
    if arguments.train {
        train::run().await;
        return ExitCode::SUCCESS;
    }
    let own =
        LINES
            .iter()
            .map(|line| line.name)
            .chain([RESTART, neighbours::FLOOD, neighbours::AUDIT]);
    let foreign = LINES.iter().filter(|line| foreign::has(line));
    let foreign = foreign.map(|line| format!("{}{}", foreign::PREFIX, line.name));
    let known: Vec<String> = if arguments.scale {
        scale::PARTS.map(str::to_owned).into()
    } else {
        own.map(str::to_owned).chain(foreign).collect()
    };
    if let Some(unknown) = arguments.only.iter().find(|name| !known.contains(name)) {
        eprintln!("there is no line {unknown}; there are {}", known.join(", "));
        return ExitCode::from(2);
    }
    let keep = arguments.keep.clone();
    let report = Report::beside(arguments.other());
    let mut bench = Bench { arguments, report };
    bench.report.machine(bench.rounds(), bench.time());
    let (rounds, time) = (bench.rounds(), bench.time());
    let kept = if bench.arguments.scale {
        let Arguments { quick, only, .. } = &bench.arguments;
        scale::run(&mut bench.report, *quick, only).await;
        scale::verdict(&mut bench.report)
    } else if let Some(megabytes) = bench.arguments.backups {
        backups::measure_leader(&mut bench.report, rounds, time).await;
        backups::measure_commands(&mut bench.report, megabytes).await;
        backups::verdict(&mut bench.report)
    } else {
        bench.report.head();
        for stage in [Stage::One, Stage::Three, Stage::Million] {
            bench.stage(stage).await;
        }
        // Like the large store, these are left out of a quick run.
        let wants = |name| !bench.arguments.before && bench.wants(name, Stage::Million, false);
        let (floods, costs) = (wants(neighbours::FLOOD), wants(neighbours::AUDIT));
        if floods {
            neighbours::measure_floods(&mut bench.report, rounds, time).await;
        }
        if costs {
            neighbours::measure_costs(&mut bench.report, rounds, time).await;
        }
        bench.report.verdict()
    };
    if let Some(path) = keep {
        bench.report.keep(&path);
    }
    if kept {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// One number of a turn.
type Figure = fn(&Turn) -> f64;
