//! Compares Cairn with real etcd, or with an earlier Cairn. One client measures both in turns: throughput, latency,
//! memory, and server CPU per request, which is the most stable figure on a noisy machine. `make bench` runs it. The
//! last lines and the exit code report whether Cairn meets its limits.
//!
//! Start reading here, then `work.rs` (the workloads), `side.rs` (the servers) and `report.rs` (the table and the
//! limits). `foreign.rs` is the cross-check with etcd's own load generator: `bench --foreign`. `scale.rs` measures how
//! Cairn scales: `bench --scale`. `backups.rs` measures backups and restores: `bench --backups 1000`.
//! `timelines.rs` records latencies during a failover and a rolling restart: `bench --timelines FOLDER`.

#![allow(clippy::unwrap_used)]

mod backups;
mod foreign;
mod report;
mod scale;
mod side;
mod timelines;
mod work;

use std::{path::PathBuf, process::ExitCode, time::Duration};

use clap::Parser;
use e2e::Kind;

use report::{Figures, Other, Report, Rule, Turn};
use side::{Side, VALUE};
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
/// The number of restarts of the large store.
const RESTARTS: usize = 3;

/// Compares the performance of Cairn and real etcd.
#[derive(Debug, Parser)]
struct Arguments {
    /// Use short turns, and measure only one small member unless --only names other lines
    #[arg(long)]
    quick: bool,
    /// The lines to measure, separated by commas [default: all]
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
    /// Measure with etcd's own load generator instead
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
    /// The limit that applies in addition to the CPU limit.
    rule: Option<Rule>,
}

const fn line(
    name: &'static str,
    stage: Stage,
    work: Work,
    clients: usize,
    rule: Option<Rule>,
) -> Line {
    Line {
        name,
        stage,
        work,
        clients,
        rule,
    }
}

const LIST: Option<Rule> = Some(Rule::List);
const COUNT: Option<Rule> = Some(Rule::LargeCount);

const LINES: &[Line] = &[
    line("put-1", Stage::One, Work::Put, 1, None),
    line("put-256", Stage::One, Work::Put, 256, None),
    line("put-1000", Stage::One, Work::Put, 1000, None),
    line("get-256", Stage::One, Work::Get, 256, None),
    line("list-1000", Stage::One, Work::ListAll, 16, LIST),
    line("list-1000-of-100k", Stage::One, Work::ListSome, 16, LIST),
    line("count-100k", Stage::One, Work::Count, 16, None),
    line("txn-256", Stage::One, Work::Txn, 256, None),
    line("watch-1000", Stage::One, Work::Watch, 1000, None),
    line("keepalive-64", Stage::One, Work::KeepAlive, 64, None),
    line("three-put-256", Stage::Three, Work::Put, 256, None),
    line("three-get-256", Stage::Three, Work::Get, 256, None),
    line("count-1m", Stage::Million, Work::Count, 16, COUNT),
    line("list-1000-of-1m", Stage::Million, Work::ListSome, 16, LIST),
    line("snapshot-mb-1m", Stage::Million, Work::Snapshot, 1, None),
];

/// The line that measures memory and startup time of the large store. It has no turns.
const RESTART: &str = "restart-1m";

struct Bench {
    arguments: Arguments,
    report: Report,
}

impl Bench {
    fn wants(&self, name: &str, stage: Stage) -> bool {
        if self.arguments.only.is_empty() {
            stage == Stage::One || !self.arguments.quick
        } else {
            self.arguments.only.iter().any(|only| only == name)
        }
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
        let lines: Vec<&Line> = lines.filter(|line| self.wants(line.name, stage)).collect();
        let restarts = stage == Stage::Million && self.wants(RESTART, stage);
        if lines.is_empty() && !restarts {
            return;
        }
        let mut cairn = prepare(Kind::Cairn, stage).await;
        let mut other = prepare(self.arguments.other().kind(), stage).await;
        let (ours, theirs) = (cairn.rss_mib(), other.rss_mib());
        self.report.memory(stage.name(), "filled", ours, theirs);
        for line in lines {
            self.measure(line, &cairn, &other).await;
        }
        let (ours, theirs) = (cairn.rss_mib(), other.rss_mib());
        self.report.memory(stage.name(), "worked on", ours, theirs);
        if restarts {
            self.restart(&mut cairn, &mut other).await;
        }
    }

    async fn measure(&mut self, line: &Line, cairn: &Side, other: &Side) {
        for side in [cairn, other] {
            work::turn(side, line.work, line.clients, WARM_UP).await;
        }
        let mut figures = Figures::default();
        for round in 0..self.rounds() {
            // Alternate the order: the first server may find the machine in a different state than the second.
            let ours_first = round % 2 == 0;
            for ours in [ours_first, !ours_first] {
                let side = if ours { cairn } else { other };
                let turn = work::turn(side, line.work, line.clients, self.time()).await;
                if ours {
                    figures.ours.push(turn)
                } else {
                    figures.theirs.push(turn)
                }
            }
        }
        self.report.line(line.name, line.rule, &figures);
    }

    async fn restart(&mut self, cairn: &mut Side, other: &mut Side) {
        let (mut ours, mut theirs) = (Vec::new(), Vec::new());
        for _ in 0..RESTARTS {
            ours.push(cairn.restart().await);
            theirs.push(other.restart().await);
        }
        self.report.restart(RESTART, &ours, &theirs);
        let (ours, theirs) = (cairn.rss_mib(), other.rss_mib());
        let stage = Stage::Million.name();
        self.report.memory(stage, "started again", ours, theirs);
    }
}

impl Stage {
    fn name(self) -> &'static str {
        match self {
            Self::One => "one member",
            Self::Three => "three members",
            Self::Million => "1M keys",
        }
    }
}

async fn prepare(kind: Kind, stage: Stage) -> Side {
    let members = if stage == Stage::Three { 3 } else { 1 };
    let side = Side::start(kind, members, VALUE).await;
    match stage {
        Stage::One => {
            side.fill("page/", PAGE).await;
            side.fill("many/", MANY).await;
        }
        Stage::Three => side.fill("many/", MANY).await,
        Stage::Million => side.fill("many/", MILLION).await,
    }
    side
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() -> ExitCode {
    let arguments = Arguments::parse();
    if let Some(folder) = &arguments.timelines {
        timelines::record_all(folder).await;
        return ExitCode::SUCCESS;
    }
    let known = LINES.iter().map(|line| line.name).chain([RESTART]);
    let known: Vec<&str> = known.chain(foreign::names()).collect();
    if let Some(unknown) = arguments
        .only
        .iter()
        .find(|name| !known.contains(&&name[..]))
    {
        eprintln!("there is no line {unknown}; there are {}", known.join(", "));
        return ExitCode::from(2);
    }
    let keep = arguments.keep.clone();
    let report = Report::beside(arguments.other());
    let mut bench = Bench { arguments, report };
    bench.report.machine(bench.rounds(), bench.time());
    let (rounds, time) = (bench.rounds(), bench.time());
    let kept = if bench.arguments.foreign {
        foreign::run(&mut bench.report, &bench.arguments.only, rounds).await;
        true
    } else if bench.arguments.scale {
        scale::run(&mut bench.report, bench.arguments.quick).await;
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
