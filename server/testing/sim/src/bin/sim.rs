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

const USAGE: &str = "usage: sim [--seed FIRST] [--seeds COUNT] [--seconds OF-EACH-WORLD]";
/// Worlds between two lines of progress.
const REPORT_EVERY: u64 = 100;

/// What all threads share.
struct Runs {
    first: u64,
    count: u64,
    settings: Settings,
    next: AtomicU64,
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
    let runs = match parse(std::env::args().skip(1)) {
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
        runs.count, runs.first
    );
    thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| runs.run_seeds());
        }
    });

    let totals = runs.totals.lock().unwrap_or_else(PoisonError::into_inner);
    println!("{}", totals.report);
    let cpu = totals.cpu_nanos as f64 / 1e9;
    println!(
        "{:.0} s, {cpu:.0} s of CPU: {:.0} cluster-seconds for each",
        started.elapsed().as_secs_f64(),
        totals.report.seconds as f64 / cpu.max(0.001)
    );

    if runs.failed.load(Ordering::Relaxed) {
        ExitCode::FAILURE
    } else {
        ExitCode::SUCCESS
    }
}

fn parse(mut args: impl Iterator<Item = String>) -> Result<Runs, String> {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    let mut runs = Runs {
        // Different seeds in each run.
        first: since.map_or(0, |since| since.as_secs() << 20),
        count: 1,
        settings: Settings::default(),
        next: AtomicU64::new(0),
        failed: AtomicBool::new(false),
        totals: Mutex::default(),
    };
    while let Some(flag) = args.next() {
        let value = args.next().ok_or(format!("{flag} needs a number"))?;
        let number = value
            .parse()
            .map_err(|_| format!("{flag} needs a number, and {value:?} is none"))?;
        match flag.as_str() {
            "--seed" => runs.first = number,
            "--seeds" => runs.count = number,
            "--seconds" => runs.settings.seconds = number,
            _ => return Err(format!("there is no flag {flag}")),
        }
    }
    Ok(runs)
}

impl Runs {
    fn run_seeds(&self) {
        let mut last_cpu_time = cpu_time();
        while !self.failed.load(Ordering::Relaxed) {
            let nth = self.next.fetch_add(1, Ordering::Relaxed);
            if nth >= self.count {
                break;
            }
            let seed = self.first + nth;
            let world = || World::new(seed, self.settings).run();
            let Ok(report) = catch_unwind(AssertUnwindSafe(world)) else {
                self.failed.store(true, Ordering::Relaxed);
                println!("seed {seed} failed; to see it again: make sim SEED={seed}");
                break;
            };

            let now = cpu_time();
            let mut totals = self.totals.lock().unwrap_or_else(PoisonError::into_inner);
            totals.report.add(&report);
            totals.cpu_nanos += now - last_cpu_time;
            last_cpu_time = now;
            if (nth + 1).is_multiple_of(REPORT_EVERY) {
                println!("{} worlds, {} events", nth + 1, totals.report.events);
            }
        }
    }
}

/// The CPU time of this thread in nanoseconds; 0 if the system does not report it.
fn cpu_time() -> u64 {
    let stat = fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    let first = stat.split(' ').next().unwrap_or_default();
    first.parse().unwrap_or_default()
}
