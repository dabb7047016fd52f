//! Compares Cairn with real etcd, or with an earlier Cairn. One client measures both alternately: throughput, latency,
//! memory, and server CPU per request, which is the most stable metric on a noisy machine. `make bench` runs it. The
//! end of the output and the exit code report whether Cairn meets its performance targets.
//!
//! Start reading here, then `workload.rs`, `cluster.rs` (the servers) and `report.rs` (the table and the targets).
//!
//! - `foreign.rs` repeats the benchmark cases with etcd's own load generator.
//! - `threads.rs` splits the CPU by thread.
//! - `scale.rs` measures how Cairn scales: `bench --scale`.
//! - `kubernetes.rs` measures stalls and capacity under one large Kubernetes: `bench --kubernetes`.
//! - `shapes.rs` measures reads on unfavorable data, such as many deleted keys: `bench --shapes`.
//! - `backups.rs` measures backups and restores, here of 1000 MB: `bench --backups 1000`.
//! - `migration.rs` migrates an etcd, here of 2000 MB: `bench --migration 2000`.
//! - `standby.rs` measures a standby beside `etcdctl make-mirror`, here of 2000 MB: `bench --standby 2000`.
//! - `inspect.rs` measures `cairn du` and `top`, here on a million keys: `bench --inspect 1000000`.
//! - `availability.rs` measures what a client sees of slow disks and other lasting faults: `bench --availability`.
//! - `bystanders.rs` measures whether calls cost more beside more watchers, leases or users: `bench --bystanders`.
//! - `neighbours.rs` measures noisy neighbours, and the cost of client rate limits and of the audit log.

#![allow(clippy::unwrap_used)]

mod availability;
mod backups;
mod bystanders;
mod cluster;
mod foreign;
mod inspect;
mod kubernetes;
mod migration;
mod neighbours;
mod report;
mod scale;
mod shapes;
mod standby;
mod threads;
mod workload;

use std::{path::PathBuf, process::ExitCode, time::Duration};

use clap::Parser;
use e2e::Kind;

use cluster::{Cluster, VALUE_BYTES};
use report::{Baseline, CaseMeasurements, Measurement, Report, RequiredSpeedup};
use threads::ThreadUsage;
use workload::Workload;

/// jemalloc saves client CPU: glibc's allocator would return the response buffer to the system after each list.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// The number of keys in a complete list, and the limit of a paged list.
const PAGE_KEYS: u64 = 1000;
/// The number of keys under the prefix of paged lists.
const MANY_KEYS: u64 = 100_000;
/// Keys of the large store.
const MILLION_KEYS: u64 = 1_000_000;
/// Warm-up time of both servers before the first measurement of a benchmark case.
const WARM_UP: Duration = Duration::from_millis(300);
/// Maximum number of measurements with etcd's load generator, whose measurements are longer.
const ETCD_GENERATOR_ROUNDS: u64 = 3;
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
    /// The lines to measure, or the parts of --scale, --shapes, --kubernetes, --migration or --standby, separated by commas [default: all]
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Length of one turn, in seconds [default: 2, quick: 1, stalls of --kubernetes: 900]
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
    /// The first seed of the generated stores of --shapes
    #[arg(long, default_value_t = 1, requires = "shapes")]
    seed: u32,
    /// Measure the stalls and the capacity under the load of one large Kubernetes instead
    #[arg(long, conflicts_with_all = ["quick", "before", "foreign", "scale", "shapes", "backups", "rounds"])]
    kubernetes: bool,
    /// The nodes of that Kubernetes. The search for the capacity begins there
    #[arg(long, default_value_t = 5000, requires = "kubernetes", value_parser = clap::value_parser!(u32).range(10..=100_000))]
    nodes: u32,
    /// The members of its store
    #[arg(long, default_value_t = 1, requires = "kubernetes", value_parser = clap::value_parser!(u8).range(1..=7))]
    members: u8,
    /// Delay each of their syncs by 5 ms, as network disks do
    #[arg(long, requires = "kubernetes")]
    slow_syncs: bool,
    /// Measure restores and backups of that store instead, with the log of five minutes or of --seconds
    #[arg(long, requires = "kubernetes", conflicts_with_all = ["only", "members", "slow_syncs"])]
    restores: bool,
    /// Measure backups and restores instead, on a store of this many megabytes
    #[arg(long, value_name = "MB", conflicts_with_all = ["before", "foreign", "scale"], value_parser = clap::value_parser!(u64).range(1..=10_000))]
    backups: Option<u64>,
    /// Measure the migration of a running etcd instead, with a store of this many megabytes
    #[arg(long, value_name = "MB", conflicts_with_all = ["before", "foreign", "scale", "shapes", "kubernetes", "backups"], value_parser = clap::value_parser!(u64).range(1..=10_000))]
    migration: Option<u64>,
    /// Measure a standby at a distant site instead, with a store of this many megabytes
    #[arg(long, value_name = "MB", conflicts_with_all = ["before", "foreign", "scale", "shapes", "kubernetes", "backups", "migration", "inspect"], value_parser = clap::value_parser!(u64).range(1..=10_000))]
    standby: Option<u64>,
    /// Measure cairn du, ls and top instead, on a store with this many keys
    #[arg(long, value_name = "KEYS", conflicts_with_all = ["before", "foreign", "scale", "shapes", "kubernetes", "backups", "migration"], value_parser = clap::value_parser!(u64).range(1000..))]
    inspect: Option<u64>,
    /// Measure what a client sees of slow disks and other lasting faults instead (root)
    #[arg(long, conflicts_with_all = ["before", "foreign", "scale", "shapes", "kubernetes", "backups", "migration", "standby", "inspect"])]
    availability: bool,
    /// Measure what each kind of call costs beside 1,000 and 10,000 connections, watchers, leases or users instead
    #[arg(long, conflicts_with_all = ["before", "foreign", "scale", "shapes", "kubernetes", "backups", "migration", "standby", "inspect", "availability", "only"])]
    bystanders: bool,
    /// Save the report to this file
    #[arg(long)]
    keep: Option<PathBuf>,
}

impl Arguments {
    /// The names that `--only` accepts.
    fn line_names(&self) -> Vec<String> {
        if self.scale {
            return scale::PARTS.map(str::to_owned).into();
        } else if self.availability {
            return availability::names();
        } else if self.shapes {
            return shapes::names();
        } else if self.kubernetes {
            return kubernetes::names();
        } else if self.migration.is_some() || self.standby.is_some() {
            return migration::PARTS.map(|(name, _)| name.to_owned()).into();
        }
        let other_names = [RESTART_CASE, neighbours::FLOOD, neighbours::AUDIT];
        let names = CASES.iter().map(|case| case.name).chain(other_names);
        let etcd_generator_names = CASES
            .iter()
            .filter(|case| foreign::supports(case))
            .map(|case| format!("{}{}", foreign::PREFIX, case.name));
        names
            .map(str::to_owned)
            .chain(etcd_generator_names)
            .collect()
    }

    /// Whether `--only` names a line.
    fn names(&self, line: &str) -> bool {
        self.only.iter().any(|name| name == line)
    }

    /// Whether a line runs that is among the default ones.
    fn selects(&self, line: &str) -> bool {
        self.only.is_empty() || self.names(line)
    }

    /// Whether a member of a group runs. All do, unless `--only` names some of that group.
    fn selects_among(&self, group: &[String], member: &str) -> bool {
        self.names(member) || !group.iter().any(|name| self.names(name))
    }

    /// The number of turns and the seconds of each, unless flags set them.
    fn default_turns(&self) -> (u64, f64) {
        if self.kubernetes {
            (1, kubernetes::STALLS_LENGTH.as_secs_f64())
        } else if self.availability {
            (1, availability::SECONDS as f64)
        } else if self.quick {
            (3, 1.0)
        } else {
            (5, 2.0)
        }
    }

    fn rounds(&self) -> u64 {
        let (default, _) = self.default_turns();
        self.rounds.unwrap_or(default)
    }

    fn round_duration(&self) -> Duration {
        let (_, default) = self.default_turns();
        Duration::from_secs_f64(self.seconds.unwrap_or(default))
    }

    fn baseline(&self) -> Baseline {
        if self.before {
            Baseline::PreviousRelease
        } else {
            Baseline::Etcd
        }
    }
}

/// The cluster size and data set of a benchmark case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Setup {
    /// One member with [`PAGE_KEYS`] and [`MANY_KEYS`] keys.
    OneMember,
    /// Three members.
    ThreeMembers,
    /// One member with [`MILLION_KEYS`] keys.
    MillionKeys,
}

/// A benchmark case, which is one line of the result table.
struct Case {
    name: &'static str,
    setup: Setup,
    workload: Workload,
    clients: usize,
    connections: usize,
    /// The speedup over etcd that this case must reach, if any.
    required_speedup: Option<RequiredSpeedup>,
}

const fn case(
    name: &'static str,
    setup: Setup,
    workload: Workload,
    clients: usize,
    connections: usize,
) -> Case {
    Case {
        name,
        setup,
        workload,
        clients,
        connections,
        required_speedup: match (workload, setup) {
            (Workload::ListAll | Workload::ListPage, _) => Some(RequiredSpeedup::List),
            (Workload::Count, Setup::MillionKeys) => Some(RequiredSpeedup::LargeCount),
            _ => None,
        },
    }
}

const CASES: &[Case] = &[
    // Name, setup, workload, clients, connections. A number in a name counts clients, or keys for lists and counts.
    case("put-1", Setup::OneMember, Workload::Put, 1, 1),
    case("put-256", Setup::OneMember, Workload::Put, 256, 1),
    case("put-256-on-100", Setup::OneMember, Workload::Put, 256, 100),
    case("put-1000", Setup::OneMember, Workload::Put, 1000, 100),
    case("get-1000", Setup::OneMember, Workload::Get, 1000, 100),
    case("list-1000", Setup::OneMember, Workload::ListAll, 100, 10),
    case(
        "list-1000-of-100k",
        Setup::OneMember,
        Workload::ListPage,
        16,
        8,
    ),
    case("count-100k", Setup::OneMember, Workload::Count, 16, 8),
    case("txn-256", Setup::OneMember, Workload::Txn, 256, 10),
    case("watch-1000", Setup::OneMember, Workload::Watch, 1000, 10),
    case(
        "keepalive-100",
        Setup::OneMember,
        Workload::KeepAlive,
        100,
        10,
    ),
    case("three-put-1", Setup::ThreeMembers, Workload::Put, 1, 1),
    case(
        "three-put-1000",
        Setup::ThreeMembers,
        Workload::Put,
        1000,
        100,
    ),
    case(
        "three-get-1000",
        Setup::ThreeMembers,
        Workload::Get,
        1000,
        100,
    ),
    // Name, setup, workload, clients, connections. "1m" stands for a million keys.
    case("count-1m", Setup::MillionKeys, Workload::Count, 16, 8),
    case(
        "list-1000-of-1m",
        Setup::MillionKeys,
        Workload::ListPage,
        16,
        8,
    ),
    case(
        "snapshot-mb-1m",
        Setup::MillionKeys,
        Workload::Snapshot,
        1,
        2,
    ),
];

/// The name of the case that measures memory and startup time of the large store. It runs no workload.
const RESTART_CASE: &str = "restart-1m";

struct Bench {
    arguments: Arguments,
    report: Report,
}

impl Bench {
    /// Whether the command line selects a benchmark case, with etcd's load generator or with ours.
    fn is_selected(&self, name: &str, setup: Setup, uses_etcd_generator: bool) -> bool {
        let Arguments {
            only,
            quick,
            foreign,
            before,
            ..
        } = &self.arguments;
        if !only.is_empty() {
            let prefix = if uses_etcd_generator {
                foreign::PREFIX
            } else {
                ""
            };
            return self.arguments.names(&format!("{prefix}{name}"));
        }

        // By default both generators run. A quick run, and a comparison with the previous release, use only ours.
        let is_generator_selected = if uses_etcd_generator {
            *foreign || !(*quick || *before)
        } else {
            !foreign
        };
        is_generator_selected && (setup == Setup::OneMember || !quick)
    }

    async fn run_setup(&mut self, setup: Setup) {
        let mut cases = Vec::new();
        for uses_etcd_generator in [false, true] {
            cases.extend(
                CASES
                    .iter()
                    .filter(|case| {
                        case.setup == setup
                            && (!uses_etcd_generator || foreign::supports(case))
                            && self.is_selected(case.name, setup, uses_etcd_generator)
                    })
                    .map(|case| (case, uses_etcd_generator)),
            );
        }
        let measures_restart =
            setup == Setup::MillionKeys && self.is_selected(RESTART_CASE, setup, false);
        if cases.is_empty() && !measures_restart {
            return;
        }

        let members = setup.members();
        let mut cairn = Cluster::start(Kind::Cairn, members, VALUE_BYTES).await;
        let mut baseline =
            Cluster::start(self.arguments.baseline().kind(), members, VALUE_BYTES).await;
        self.report_memory(setup, "empty", &cairn, &baseline);
        fill(&cairn, setup).await;
        fill(&baseline, setup).await;
        self.report_memory(setup, "filled", &cairn, &baseline);

        for (case, uses_etcd_generator) in cases {
            cairn.connect(case.connections).await;
            baseline.connect(case.connections).await;
            self.measure(case, uses_etcd_generator, &cairn, &baseline)
                .await;
            if case.workload == Workload::Snapshot && !uses_etcd_generator {
                self.measure_puts_during_snapshots(&cairn, &baseline).await;
            }
        }

        self.report_memory(setup, "worked on", &cairn, &baseline);
        if !self.arguments.quick {
            tokio::time::sleep(IDLE_TIME).await;
            self.report_memory(setup, "at rest", &cairn, &baseline);
        }
        if measures_restart {
            self.measure_restarts(&mut cairn, &mut baseline).await;
        }
    }

    fn report_memory(&mut self, setup: Setup, when: &str, cairn: &Cluster, baseline: &Cluster) {
        self.report
            .print_memory(setup.name(), when, cairn.rss_mib(), baseline.rss_mib());
    }

    async fn measure(
        &mut self,
        case: &Case,
        uses_etcd_generator: bool,
        cairn: &Cluster,
        baseline: &Cluster,
    ) {
        for cluster in [cairn, baseline] {
            workload::measure(cluster, case.workload, case.clients, WARM_UP).await;
        }

        let round_duration = self.arguments.round_duration();
        let measure_once = async |cluster| {
            if uses_etcd_generator {
                foreign::measure(cluster, case)
            } else {
                workload::measure(cluster, case.workload, case.clients, round_duration).await
            }
        };
        let (prefix, rounds, required_speedup) = if uses_etcd_generator {
            // etcd's generator decodes whole lists and is then the bottleneck, so no speedup is required.
            (
                foreign::PREFIX,
                self.arguments.rounds().min(ETCD_GENERATOR_ROUNDS),
                None,
            )
        } else {
            ("", self.arguments.rounds(), case.required_speedup)
        };

        let mut threads = ThreadUsage::default();
        let cairn_turn = async || {
            let before = cairn.sample_thread_cpu();
            let measurement = measure_once(cairn).await;
            threads.add(&before, cairn.sample_thread_cpu(), measurement.work_units);
            measurement
        };
        let baseline_turn = async || measure_once(baseline).await;
        let [cairn, baseline] = workload::take_turns(rounds, cairn_turn, baseline_turn).await;
        let measurements = CaseMeasurements { cairn, baseline };

        self.report.check_case(
            &format!("{prefix}{}", case.name),
            required_speedup,
            &measurements,
        );
        if case.setup == Setup::OneMember && matches!(case.workload, Workload::Put | Workload::Txn)
        {
            self.report
                .print(&format!("  us by thread: {}", threads.to_text()));
        }
    }

    /// Measures the slowest put of one client while snapshots are sent.
    async fn measure_puts_during_snapshots(&mut self, cairn: &Cluster, baseline: &Cluster) {
        let mut worst = [Vec::new(), Vec::new()];
        for _ in 0..self.arguments.rounds() {
            for (cluster, worst) in [cairn, baseline].into_iter().zip(&mut worst) {
                let clients = 1;
                let run = |workload| {
                    workload::measure(cluster, workload, clients, self.arguments.round_duration())
                };
                let (_, puts) = tokio::join!(run(Workload::Snapshot), run(Workload::Put));
                worst.push(puts.worst_millis);
            }
        }
        let [cairn_result, baseline_result] =
            worst.map(|worst| worst.into_iter().fold(0.0, f64::max));
        self.report
            .print_latency("worst put beside snapshots", cairn_result, baseline_result);
    }

    async fn measure_restarts(&mut self, cairn: &mut Cluster, baseline: &mut Cluster) {
        let mut cairn_result = Vec::new();
        let mut baseline_result = Vec::new();
        for _ in 0..RESTARTS {
            cairn_result.push(cairn.restart().await);
            baseline_result.push(baseline.restart().await);
        }
        self.report
            .print_restart(RESTART_CASE, &cairn_result, &baseline_result);
        self.report_memory(Setup::MillionKeys, "started again", cairn, baseline);
    }
}

impl Setup {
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

async fn fill(cluster: &Cluster, setup: Setup) {
    match setup {
        Setup::OneMember => {
            cluster.fill("page/", PAGE_KEYS).await;
            cluster.fill("many/", MANY_KEYS).await;
        }
        Setup::ThreeMembers => cluster.fill("many/", MANY_KEYS).await,
        Setup::MillionKeys => cluster.fill("many/", MILLION_KEYS).await,
    }
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let known = arguments.line_names();
    if let Some(unknown) = arguments.only.iter().find(|name| !known.contains(name)) {
        eprintln!("there is no line {unknown}; there are {}", known.join(", "));
        return ExitCode::from(2);
    }

    let report_file = arguments.keep.clone();
    let report = Report::new(arguments.baseline());
    let mut bench = Bench { arguments, report };
    bench
        .report
        .print_machine_and_settings(bench.arguments.rounds(), bench.arguments.round_duration());
    let rounds = bench.arguments.rounds();
    let round_duration = bench.arguments.round_duration();

    let meets_limits = if bench.arguments.scale {
        scale::run(&mut bench.report, &bench.arguments).await;
        scale::print_verdict(&mut bench.report)
    } else if bench.arguments.availability {
        availability::run(&mut bench.report, &bench.arguments)
    } else if bench.arguments.bystanders {
        bystanders::run(&mut bench.report, rounds).await
    } else if bench.arguments.shapes {
        shapes::run(&mut bench.report, &bench.arguments).await
    } else if bench.arguments.kubernetes {
        kubernetes::run(&mut bench.report, &bench.arguments).await
    } else if let Some(megabytes) = bench.arguments.migration {
        migration::run(&mut bench.report, &bench.arguments, megabytes).await
    } else if let Some(megabytes) = bench.arguments.standby {
        standby::run(&mut bench.report, &bench.arguments, megabytes).await
    } else if let Some(keys) = bench.arguments.inspect {
        inspect::run(&mut bench.report, keys, rounds, round_duration).await
    } else if let Some(megabytes) = bench.arguments.backups {
        backups::measure_leader(&mut bench.report, rounds, round_duration).await;
        backups::measure_commands(&mut bench.report, megabytes).await;
        backups::print_verdict(&mut bench.report)
    } else {
        bench.report.print_header();
        for setup in [Setup::OneMember, Setup::ThreeMembers, Setup::MillionKeys] {
            bench.run_setup(setup).await;
        }
        // A quick run leaves these two out. They are selected like the cases with a million keys, which it also skips.
        let is_selected =
            |name| !bench.arguments.before && bench.is_selected(name, Setup::MillionKeys, false);
        let measures_floods = is_selected(neighbours::FLOOD);
        let measures_audit = is_selected(neighbours::AUDIT);
        if measures_floods {
            neighbours::measure_floods(&mut bench.report, rounds, round_duration).await;
        }
        if measures_audit {
            neighbours::measure_costs(&mut bench.report, rounds, round_duration).await;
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

/// Extracts one metric, such as the throughput, from a measurement.
type Metric = fn(&Measurement) -> f64;
