//! Compares Cairn with real etcd, or with an earlier Cairn. One client measures both in turns: throughput, latency,
//! memory, and server CPU per request, which is the most stable figure on a noisy machine. `make bench` runs it. The
//! last lines and the exit code report whether Cairn meets its limits.
//!
//! Start reading here, then `workload.rs`, `cluster.rs` (the servers) and `report.rs` (the table and the limits).
//!
//! - `foreign.rs` repeats the lines with etcd's own load generator.
//! - `threads.rs` splits the CPU by thread.
//! - `scale.rs` measures how Cairn scales: `bench --scale`.
//! - `shapes.rs` measures reads on awkward stores: `bench --shapes`.
//! - `backups.rs` measures backups and restores: `bench --backups 1000`.
//! - `timelines.rs` records latencies during a failover and a rolling restart: `bench --timelines FOLDER`.
//! - `neighbours.rs` measures floods, and the cost of limits and of the audit stream.
//! - `train.rs` is the training of profile-guided optimization: `bench --train`.

#![allow(clippy::unwrap_used)]

mod backups;
mod cluster;
mod foreign;
mod neighbours;
mod report;
mod scale;
mod shapes;
mod threads;
mod timelines;
mod train;
mod workload;

use std::{path::PathBuf, process::ExitCode, time::Duration};

use clap::Parser;
use e2e::Kind;

use cluster::{Cluster, VALUE_BYTES};
use report::{Baseline, LineTurns, Report, Rule, Turn};
use threads::ThreadUsage;
use workload::Workload;

/// The client should use as little CPU as possible. glibc would return the buffer to the system after each list.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// The number of keys in a complete list, and the limit of a paged list.
const PAGE_KEYS: u64 = 1000;
/// The number of keys under the prefix of paged lists.
const MANY_KEYS: u64 = 100_000;
/// Keys of the large store.
const MILLION_KEYS: u64 = 1_000_000;
/// Warm-up time of both servers before the first turn of a line.
const WARM_UP: Duration = Duration::from_millis(300);
/// Maximum number of turns with etcd's load generator, whose turns are longer.
const FOREIGN_ROUNDS: u64 = 3;
/// How long both servers are idle before their memory at rest is measured.
const IDLE_TIME: Duration = Duration::from_secs(15);
/// The number of restarts of the large store.
const RESTARTS: usize = 3;

/// Compares the performance of Cairn and real etcd.
#[derive(Debug, Parser)]
struct Arguments {
    /// Use short turns, and measure only one small member with our load generator unless --only names other lines
    #[arg(long)]
    quick: bool,
    /// The lines to measure, or the parts of --scale or --shapes, separated by commas [default: all]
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
    /// Measure each kind of read on stores of awkward shapes instead, and print the worst ratios first
    #[arg(long, conflicts_with_all = ["foreign", "scale", "backups"])]
    shapes: bool,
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
    fn baseline(&self) -> Baseline {
        if self.before {
            Baseline::PreviousRelease
        } else {
            Baseline::Etcd
        }
    }
}

/// The cluster size and data set of a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// One member with [`PAGE_KEYS`] and [`MANY_KEYS`] keys.
    OneMember,
    /// Three members.
    ThreeMembers,
    /// One member with [`MILLION_KEYS`] keys.
    MillionKeys,
}

/// One line of the table.
struct Line {
    name: &'static str,
    stage: Stage,
    workload: Workload,
    clients: usize,
    connections: usize,
    /// The limit that applies in addition to those of every line.
    rule: Option<Rule>,
}

const fn line(
    name: &'static str,
    stage: Stage,
    workload: Workload,
    clients: usize,
    connections: usize,
) -> Line {
    Line {
        name,
        stage,
        workload,
        clients,
        connections,
        rule: match (workload, stage) {
            (Workload::ListAll | Workload::ListPage, _) => Some(Rule::List),
            (Workload::Count, Stage::MillionKeys) => Some(Rule::LargeCount),
            _ => None,
        },
    }
}

const LINES: &[Line] = &[
    // Name, stage, workload, clients, connections.
    line("put-1", Stage::OneMember, Workload::Put, 1, 1),
    line("put-256", Stage::OneMember, Workload::Put, 256, 1),
    line("put-256-on-100", Stage::OneMember, Workload::Put, 256, 100),
    line("put-1000", Stage::OneMember, Workload::Put, 1000, 100),
    line("get-1000", Stage::OneMember, Workload::Get, 1000, 100),
    line("list-1000", Stage::OneMember, Workload::ListAll, 100, 10),
    line(
        "list-1000-of-100k",
        Stage::OneMember,
        Workload::ListPage,
        16,
        8,
    ),
    line("count-100k", Stage::OneMember, Workload::Count, 16, 8),
    line("txn-256", Stage::OneMember, Workload::Txn, 256, 10),
    line("watch-1000", Stage::OneMember, Workload::Watch, 1000, 10),
    line(
        "keepalive-100",
        Stage::OneMember,
        Workload::KeepAlive,
        100,
        10,
    ),
    line("three-put-1", Stage::ThreeMembers, Workload::Put, 1, 1),
    line(
        "three-put-1000",
        Stage::ThreeMembers,
        Workload::Put,
        1000,
        100,
    ),
    line(
        "three-get-1000",
        Stage::ThreeMembers,
        Workload::Get,
        1000,
        100,
    ),
    line("count-1m", Stage::MillionKeys, Workload::Count, 16, 8),
    line(
        "list-1000-of-1m",
        Stage::MillionKeys,
        Workload::ListPage,
        16,
        8,
    ),
    line(
        "snapshot-mb-1m",
        Stage::MillionKeys,
        Workload::Snapshot,
        1,
        2,
    ),
];

/// The line that measures memory and startup time of the large store. It has no turns.
const RESTART_LINE: &str = "restart-1m";

struct Bench {
    arguments: Arguments,
    report: Report,
}

impl Bench {
    /// Whether a line is measured, with etcd's load generator or with ours.
    fn is_selected(&self, name: &str, stage: Stage, is_foreign: bool) -> bool {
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
        has_generator && (stage == Stage::OneMember || !quick)
    }

    fn rounds(&self) -> u64 {
        let default = if self.arguments.quick { 3 } else { 5 };
        self.arguments.rounds.unwrap_or(default)
    }

    fn time(&self) -> Duration {
        let default = if self.arguments.quick { 1.0 } else { 2.0 };
        Duration::from_secs_f64(self.arguments.seconds.unwrap_or(default))
    }

    async fn run_stage(&mut self, stage: Stage) {
        let lines = LINES.iter().filter(|line| line.stage == stage);
        let foreign = lines.clone().filter(|line| foreign::supports(line));
        let all = lines
            .map(|line| (line, false))
            .chain(foreign.map(|line| (line, true)));
        let lines: Vec<_> = all
            .filter(|(line, is_foreign)| self.is_selected(line.name, stage, *is_foreign))
            .collect();
        let measures_restart =
            stage == Stage::MillionKeys && self.is_selected(RESTART_LINE, stage, false);
        if lines.is_empty() && !measures_restart {
            return;
        }

        let members = stage.members();
        let mut cairn = Cluster::start(Kind::Cairn, members, VALUE_BYTES).await;
        let mut baseline =
            Cluster::start(self.arguments.baseline().kind(), members, VALUE_BYTES).await;
        self.report_memory(stage, "empty", &cairn, &baseline);
        fill(&cairn, stage).await;
        fill(&baseline, stage).await;
        self.report_memory(stage, "filled", &cairn, &baseline);

        for (line, is_foreign) in lines {
            cairn.connect(line.connections).await;
            baseline.connect(line.connections).await;
            self.measure(line, is_foreign, &cairn, &baseline).await;
            if line.workload == Workload::Snapshot && !is_foreign {
                self.put_beside_snapshots(&cairn, &baseline).await;
            }
        }

        self.report_memory(stage, "worked on", &cairn, &baseline);
        if !self.arguments.quick {
            tokio::time::sleep(IDLE_TIME).await;
            self.report_memory(stage, "at rest", &cairn, &baseline);
        }
        if measures_restart {
            self.restart(&mut cairn, &mut baseline).await;
        }
    }

    fn report_memory(&mut self, stage: Stage, when: &str, cairn: &Cluster, baseline: &Cluster) {
        self.report
            .print_memory(stage.name(), when, cairn.rss_mib(), baseline.rss_mib());
    }

    async fn measure(
        &mut self,
        line: &Line,
        is_foreign: bool,
        cairn: &Cluster,
        baseline: &Cluster,
    ) {
        for cluster in [cairn, baseline] {
            workload::turn(cluster, line.workload, line.clients, WARM_UP).await;
        }

        let time = self.time();
        let turn = async |cluster| {
            if is_foreign {
                foreign::turn(cluster, line)
            } else {
                workload::turn(cluster, line.workload, line.clients, time).await
            }
        };
        let (prefix, rounds, rule) = if is_foreign {
            // Its client decodes whole lists, and limits their speed.
            (foreign::PREFIX, self.rounds().min(FOREIGN_ROUNDS), None)
        } else {
            ("", self.rounds(), line.rule)
        };

        let mut figures = LineTurns::default();
        let mut threads = ThreadUsage::default();
        for round in 0..rounds {
            // Alternate the order: the first server may find the machine in a different state than the second.
            let is_cairn_first = round % 2 == 0;
            for is_cairn in [is_cairn_first, !is_cairn_first] {
                if is_cairn {
                    let before = cairn.threads();
                    let turn = turn(cairn).await;
                    threads.add(&before, cairn.threads(), turn.units);
                    figures.ours.push(turn);
                } else {
                    figures.theirs.push(turn(baseline).await);
                }
            }
        }

        self.report
            .check_line(&format!("{prefix}{}", line.name), rule, &figures);
        if line.stage == Stage::OneMember && matches!(line.workload, Workload::Put | Workload::Txn)
        {
            self.report
                .print(&format!("  us by thread: {}", threads.to_text()));
        }
    }

    /// Measures the slowest put of one client while snapshots are sent.
    async fn put_beside_snapshots(&mut self, cairn: &Cluster, baseline: &Cluster) {
        let mut worst = [Vec::new(), Vec::new()];
        for _ in 0..self.rounds() {
            for (cluster, worst) in [cairn, baseline].into_iter().zip(&mut worst) {
                let turn = |workload| workload::turn(cluster, workload, 1, self.time());
                let (_, puts) = tokio::join!(turn(Workload::Snapshot), turn(Workload::Put));
                worst.push(puts.worst_millis);
            }
        }
        let [ours, theirs] = worst.map(|worst| worst.into_iter().fold(0.0, f64::max));
        self.report
            .print_latency("worst put beside snapshots", ours, theirs);
    }

    async fn restart(&mut self, cairn: &mut Cluster, baseline: &mut Cluster) {
        let mut ours = Vec::new();
        let mut theirs = Vec::new();
        for _ in 0..RESTARTS {
            ours.push(cairn.restart().await);
            theirs.push(baseline.restart().await);
        }
        self.report.print_restart(RESTART_LINE, &ours, &theirs);
        self.report_memory(Stage::MillionKeys, "started again", cairn, baseline);
    }
}

impl Stage {
    fn members(self) -> usize {
        if self == Self::ThreeMembers { 3 } else { 1 }
    }

    fn name(self) -> &'static str {
        match self {
            Self::OneMember => "one member",
            Self::ThreeMembers => "three members",
            Self::MillionKeys => "1M keys",
        }
    }
}

async fn fill(cluster: &Cluster, stage: Stage) {
    match stage {
        Stage::OneMember => {
            cluster.fill("page/", PAGE_KEYS).await;
            cluster.fill("many/", MANY_KEYS).await;
        }
        Stage::ThreeMembers => cluster.fill("many/", MANY_KEYS).await,
        Stage::MillionKeys => cluster.fill("many/", MILLION_KEYS).await,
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

    let own_names = LINES.iter().map(|line| line.name).chain([
        RESTART_LINE,
        neighbours::FLOOD,
        neighbours::AUDIT,
    ]);
    let foreign_names = LINES
        .iter()
        .filter(|line| foreign::supports(line))
        .map(|line| format!("{}{}", foreign::PREFIX, line.name));
    let known: Vec<String> = if arguments.scale {
        scale::PARTS.map(str::to_owned).into()
    } else if arguments.shapes {
        shapes::names()
    } else {
        own_names.map(str::to_owned).chain(foreign_names).collect()
    };
    if let Some(unknown) = arguments.only.iter().find(|name| !known.contains(name)) {
        eprintln!("there is no line {unknown}; there are {}", known.join(", "));
        return ExitCode::from(2);
    }

    let report_file = arguments.keep.clone();
    let report = Report::new(arguments.baseline());
    let mut bench = Bench { arguments, report };
    bench.report.print_machine(bench.rounds(), bench.time());
    let rounds = bench.rounds();
    let time = bench.time();

    let meets_limits = if bench.arguments.scale {
        let Arguments { quick, only, .. } = &bench.arguments;
        scale::run(&mut bench.report, *quick, only).await;
        scale::print_verdict(&mut bench.report)
    } else if bench.arguments.shapes {
        let baseline = bench.arguments.baseline().kind();
        shapes::run(
            &mut bench.report,
            baseline,
            &bench.arguments.only,
            rounds,
            time,
        )
        .await
    } else if let Some(megabytes) = bench.arguments.backups {
        backups::measure_leader(&mut bench.report, rounds, time).await;
        backups::measure_commands(&mut bench.report, megabytes).await;
        backups::print_verdict(&mut bench.report)
    } else {
        bench.report.print_header();
        for stage in [Stage::OneMember, Stage::ThreeMembers, Stage::MillionKeys] {
            bench.run_stage(stage).await;
        }
        // Like the large store, these are left out of a quick run.
        let is_selected =
            |name| !bench.arguments.before && bench.is_selected(name, Stage::MillionKeys, false);
        let measures_floods = is_selected(neighbours::FLOOD);
        let measures_costs = is_selected(neighbours::AUDIT);
        if measures_floods {
            neighbours::measure_floods(&mut bench.report, rounds, time).await;
        }
        if measures_costs {
            neighbours::measure_costs(&mut bench.report, rounds, time).await;
        }
        bench.report.print_verdict()
    };

    if let Some(path) = report_file {
        bench.report.save(&path);
    }
    if meets_limits {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// One number of a turn.
type Figure = fn(&Turn) -> f64;
