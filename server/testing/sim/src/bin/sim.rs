//! Simulates many worlds on all cores: `make sim SEEDS=1000`. A failure prints the command that repeats it, such as
//! `make sim SEED=17`.

use std::{
    fs,
    panic::{AssertUnwindSafe, catch_unwind},
    process::ExitCode,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::{Instant, SystemTime, UNIX_EPOCH},
};

use sim::{Report, Settings, World};

const USAGE: &str =
    "usage: sim [--seed FIRST] [--seeds COUNT] [--seconds OF-EACH-WORLD] [--sites 1|2]";
/// A progress line is printed after this many worlds.
const REPORT_EVERY: u64 = 100;

/// The work queue and the results that all threads share. A world is one simulated cluster, determined by its seed.
struct Runs {
    first_seed: u64,
    seed_count: u64,
    settings: Settings,
    /// The offset from `first_seed` of the next seed that a thread takes.
    next_offset: AtomicU64,
    failed: AtomicBool,
    totals: Mutex<Totals>,
}

/// The sums over all finished worlds.
#[derive(Default)]
struct Totals {
    report: Report,
    cpu_nanos: u64,
}

fn main() -> ExitCode {
    let runs = match parse_arguments(std::env::args().skip(1)) {
        Ok(runs) => runs,
        Err(problem) => {
            eprintln!("{problem}\n{USAGE}");
            return ExitCode::from(2);
        }
    };

    let started = Instant::now();
    let threads = thread::available_parallelism().map_or(1, usize::from);
    println!(
        "{} worlds from seed {} on {threads} threads",
        runs.seed_count, runs.first_seed
    );
    thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| runs.run_seeds());
        }
    });

    let totals = runs.totals.lock().unwrap_or_else(PoisonError::into_inner);
    println!("{}", totals.report);
    let cpu_seconds = totals.cpu_nanos as f64 / 1e9;
    println!(
        "{:.0} s, {cpu_seconds:.0} s of CPU: {:.0} cluster-seconds for each",
        started.elapsed().as_secs_f64(),
        totals.report.seconds as f64 / cpu_seconds.max(0.001)
    );

    if runs.failed.load(Ordering::Relaxed) {
        ExitCode::FAILURE
    } else {
        ExitCode::SUCCESS
    }
}

fn parse_arguments(mut args: impl Iterator<Item = String>) -> Result<Runs, String> {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
    let mut runs = Runs {
        // The default depends on the time, so that each run tests other seeds. Each second has 2^20 seeds of its own.
        first_seed: since_epoch.map_or(0, |elapsed| elapsed.as_secs() << 20),
        seed_count: 1,
        settings: Settings::default(),
        next_offset: AtomicU64::new(0),
        failed: AtomicBool::new(false),
        totals: Mutex::default(),
    };
    while let Some(flag) = args.next() {
        let value = args.next().ok_or(format!("{flag} needs a number"))?;
        let number = value
            .parse()
            .map_err(|_| format!("{flag} needs a number, and {value:?} is none"))?;
        match flag.as_str() {
            "--seed" => runs.first_seed = number,
            "--seeds" => runs.seed_count = number,
            "--seconds" => runs.settings.seconds = number,
            "--sites" => runs.settings.changes_sites = number > 1,
            _ => return Err(format!("there is no flag {flag}")),
        }
    }
    Ok(runs)
}

impl Runs {
    /// Simulates one world after another, until all seeds are taken or a world fails on any thread.
    fn run_seeds(&self) {
        let mut last_cpu_time = cpu_time();
        while !self.failed.load(Ordering::Relaxed) {
            let offset = self.next_offset.fetch_add(1, Ordering::Relaxed);
            if offset >= self.seed_count {
                break;
            }
            let seed = self.first_seed + offset;
            // A violated invariant panics.
            let run_world = || World::new(seed, self.settings).run();
            let Ok(report) = catch_unwind(AssertUnwindSafe(run_world)) else {
                self.failed.store(true, Ordering::Relaxed);
                let sites = if self.settings.changes_sites {
                    " SITES=2"
                } else {
                    ""
                };
                println!("seed {seed} failed; to see it again: make sim SEED={seed}{sites}");
                break;
            };

            let current_cpu_time = cpu_time();
            let mut totals = self.totals.lock().unwrap_or_else(PoisonError::into_inner);
            totals.report.add(&report);
            totals.cpu_nanos += current_cpu_time - last_cpu_time;
            last_cpu_time = current_cpu_time;
            if (offset + 1).is_multiple_of(REPORT_EVERY) {
                println!("{} worlds, {} events", offset + 1, totals.report.events);
            }
        }
    }
}

/// The CPU time of this thread in nanoseconds; 0 if the system does not report it.
fn cpu_time() -> u64 {
    let stat = fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    let nanos_on_cpu = stat.split(' ').next().unwrap_or_default();
    nanos_on_cpu.parse().unwrap_or_default()
}
