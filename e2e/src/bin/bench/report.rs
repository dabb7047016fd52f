//! The result table, and the limits that it must meet.

use std::{
    cmp::Ordering,
    fmt::Write as _,
    fs::{self, File},
    io::Write as _,
    path::Path,
    process::Command,
    time::Duration,
};

use e2e::{Kind, program};

use crate::Metric;

/// Minimum speed of lists, as a multiple of etcd's.
const LIST_FACTOR: f64 = 3.0;
/// Minimum speed of counts on the large store, as a multiple of etcd's.
const LARGE_COUNT_FACTOR: f64 = 100.0;
/// The number of writes that measure the disk's sync rate.
const SYNCS: u32 = 200;
const SYNC_BYTES: usize = 4096;
/// Cairn's throughput may be lower than the baseline's by the noise between measurements, and always by this fraction.
/// The noise alone is too strict a tolerance: it is almost zero when the client is the bottleneck.
const MIN_THROUGHPUT_TOLERANCE: f64 = 0.05;
/// With at least this many measurements, the spread ignores the highest and the lowest.
const MIN_SAMPLES_TO_DROP_OUTLIERS: usize = 5;

/// The result of one timed run of a workload against one server.
#[derive(Clone, Copy, Debug, Default)]
pub struct Measurement {
    /// Units of work: requests, events or megabytes.
    pub work_units: f64,
    /// Units of work in a second.
    pub per_second: f64,
    /// Microseconds of server CPU per unit of work.
    pub cpu_micros_per_unit: f64,
    pub p50_millis: f64,
    pub p99_millis: f64,
    pub worst_millis: f64,
}

impl Measurement {
    /// Summarizes the seconds of each request, and the seconds of CPU that the servers have used.
    pub fn of(
        mut latencies: Vec<f64>,
        work_units: f64,
        elapsed: Duration,
        cpu_seconds: f64,
    ) -> Self {
        latencies.sort_by(f64::total_cmp);
        let percentile_millis = |share: f64| {
            let index = (latencies.len() as f64 * share) as usize;
            let seconds = latencies.get(index).or(latencies.last());
            seconds.map_or(0.0, |seconds| seconds * 1e3)
        };
        Self {
            work_units,
            per_second: work_units / elapsed.as_secs_f64(),
            cpu_micros_per_unit: cpu_seconds * 1e6 / work_units.max(1.0),
            p50_millis: percentile_millis(0.5),
            p99_millis: percentile_millis(0.99),
            worst_millis: percentile_millis(1.0),
        }
    }
}

/// All measurements of one benchmark case, for each of the two servers.
#[derive(Debug, Default)]
pub struct CaseMeasurements {
    pub cairn: Vec<Measurement>,
    pub baseline: Vec<Measurement>,
}

impl CaseMeasurements {
    /// Cairn's median CPU time per request, as a multiple of the baseline's.
    pub fn cpu_ratio(&self) -> f64 {
        let cpu = |turns: &[Measurement]| median(turns.iter().map(|turn| turn.cpu_micros_per_unit));
        cpu(&self.cairn) / cpu(&self.baseline)
    }
}

/// Cairn's figures relative to the baseline.
struct Ratios {
    rate_ratio: f64,
    cpu_ratio: f64,
    /// How much the CPU time varies between measurements, as a fraction of its median. It serves as the tolerance for
    /// noise.
    cpu_spread: f64,
    /// How much the throughput varies between measurements, as a fraction of its median.
    rate_spread: f64,
}

/// A minimum speedup over etcd that some benchmark cases must reach. In addition, no case may use more CPU than the
/// baseline, or be slower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequiredSpeedup {
    List,
    LargeCount,
}

/// The server that Cairn is compared with.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Baseline {
    /// Real etcd.
    #[default]
    Etcd,
    /// Cairn of the commit that `e2e/previous` names.
    PreviousRelease,
}

/// The text of the report, and the limits that were exceeded.
#[derive(Debug, Default)]
pub struct Report {
    baseline: Baseline,
    text: String,
    /// The number of results that were checked against a limit.
    checked_results: usize,
    /// The number of checked cases, indexed by their [`RequiredSpeedup`].
    checked_cases_by_speedup: [usize; 2],
    violations: Vec<String>,
}

impl Report {
    /// Creates an empty report.
    pub fn new(baseline: Baseline) -> Self {
        Self {
            baseline,
            ..Self::default()
        }
    }

    /// Prints the machine and the settings of the run.
    pub fn print_machine_and_settings(&mut self, rounds: u64, round_duration: Duration) {
        let cores = std::thread::available_parallelism().map_or(0, usize::from);
        let folder = tempfile::tempdir().unwrap();
        let cpuinfo = fs::read_to_string("/proc/cpuinfo").unwrap();
        let cpu_model = cpuinfo
            .lines()
            .find_map(|line| line.strip_prefix("model name"))
            .map_or(std::env::consts::ARCH, |name| {
                name.trim_start_matches(['\t', ':', ' '])
            });

        let commit = first_line(Command::new("git").args(["describe", "--always", "--dirty"]));
        self.print(&format!("commit {commit}; {cpu_model}"));
        self.print(&format!(
            "{cores} cores for servers and client; {rounds} turns of {:.1}s each, medians; \
             fdatasync {:.0}/s",
            round_duration.as_secs_f64(),
            sync_rate(folder.path())
        ));
    }

    /// Prints etcd's version, if that is the baseline.
    pub fn print_baseline_version(&mut self) {
        if self.baseline == Baseline::Etcd {
            self.print(&first_line(
                Command::new(program(Kind::Etcd)).arg("--version"),
            ));
        }
    }

    /// Prints the header of the table.
    pub fn print_header(&mut self) {
        self.print_baseline_version();
        let baseline = self.baseline.name();
        // The latency columns are narrow, so their headers have only the first letter of each server's name.
        let initial = &baseline[..1];
        self.print(&format!(
            "{:<23} {:>9} {:>9} {:>7} | {:>9} {:>9} {:>6} {:>7} | {:>7} {:>7} | {:>7} {:>7}",
            "line",
            "cairn/s",
            format!("{baseline}/s"),
            "ratio",
            "cairn us",
            format!("{baseline} us"),
            "ratio",
            "spread",
            "c p50",
            format!("{initial} p50"),
            "c p99",
            format!("{initial} p99"),
        ));
    }

    /// Prints the result of one benchmark case and checks its limits.
    pub fn check_case(
        &mut self,
        name: &str,
        speedup: Option<RequiredSpeedup>,
        measurements: &CaseMeasurements,
    ) {
        let Ratios {
            rate_ratio,
            cpu_ratio,
            cpu_spread,
            rate_spread,
        } = self.print_and_compare(name, measurements);
        self.checked_results += 1;

        // Cairn may use more CPU than the baseline only within the noise. A NaN fails the check too.
        let is_cpu_within_limit = cpu_ratio
            .partial_cmp(&(1.0 + cpu_spread))
            .is_some_and(Ordering::is_le);
        if !is_cpu_within_limit {
            self.violations.push(format!(
                "{name} uses {cpu_ratio:.2} times the CPU of {}, beyond the spread of {:.0}%",
                self.baseline.name(),
                100.0 * cpu_spread
            ));
        }

        // Likewise, Cairn may be slower only within the noise.
        if rate_ratio < 1.0 - rate_spread.max(MIN_THROUGHPUT_TOLERANCE) {
            self.violations.push(format!(
                "{name} does {rate_ratio:.2} times the operations of {}, beyond the spread of {:.0}%",
                self.baseline.name(),
                100.0 * rate_spread
            ));
        }

        // The required speedups apply against etcd, and not against an earlier Cairn.
        let (Some(speedup), Baseline::Etcd) = (speedup, self.baseline) else {
            return;
        };
        let factor = speedup.factor();
        self.checked_cases_by_speedup[speedup as usize] += 1;
        let is_fast_enough = rate_ratio.partial_cmp(&factor).is_some_and(Ordering::is_ge);
        if !is_fast_enough {
            self.violations.push(format!(
                "{name} is {rate_ratio:.2} times as fast as etcd, not {factor:.0}"
            ));
        }
    }

    /// Prints the result of one benchmark case, and returns Cairn's ratios to the baseline.
    fn print_and_compare(&mut self, name: &str, measurements: &CaseMeasurements) -> Ratios {
        let our_median = |metric: Metric| median(measurements.cairn.iter().map(metric));
        let their_median = |metric: Metric| median(measurements.baseline.iter().map(metric));
        let rate: Metric = |measurement| measurement.per_second;
        let cpu: Metric = |measurement| measurement.cpu_micros_per_unit;
        // The noise of a metric is the larger of the two servers' spreads.
        let larger_spread = |metric: Metric| {
            let our_spread = spread(measurements.cairn.iter().map(metric));
            let their_spread = spread(measurements.baseline.iter().map(metric));
            our_spread.max(their_spread)
        };
        let rate_spread = larger_spread(rate);
        let cpu_spread = larger_spread(cpu);

        let rate_ratio = our_median(rate) / their_median(rate);
        let cpu_ratio = measurements.cpu_ratio();
        self.print(&format!(
            "{name:<23} {:>9.0} {:>9.0} {rate_ratio:>7.2} | {:>9.1} {:>9.1} {cpu_ratio:>6.2} {:>6.0}% | \
             {:>7.2} {:>7.2} | {:>7.2} {:>7.2}",
            our_median(rate),
            their_median(rate),
            our_median(cpu),
            their_median(cpu),
            100.0 * cpu_spread,
            our_median(|measurement| measurement.p50_millis),
            their_median(|measurement| measurement.p50_millis),
            our_median(|measurement| measurement.p99_millis),
            their_median(|measurement| measurement.p99_millis),
        ));

        Ratios {
            rate_ratio,
            cpu_ratio,
            cpu_spread,
            rate_spread,
        }
    }

    /// Checks a metric against its upper limit.
    pub fn check_limit(&mut self, what: &str, value: f64, limit: f64) {
        self.checked_results += 1;
        // A NaN fails the check too.
        let is_within_limit = value.partial_cmp(&limit).is_some_and(Ordering::is_le);
        if !is_within_limit {
            self.violations
                .push(format!("{what}: {value:.2}, not {limit:.2}"));
        }
    }

    /// Prints the resident memory of Cairn (`ours`) and of the baseline (`theirs`), in MiB.
    pub fn print_memory(&mut self, setup: &str, when: &str, ours: f64, theirs: f64) {
        self.print(&format!(
            "rss, {setup}, {when}: cairn {ours:.0} MiB, {} {theirs:.0} MiB ({:.2})",
            self.baseline.name(),
            ours / theirs
        ));
    }

    /// Prints a latency of both servers, in milliseconds.
    pub fn print_latency(&mut self, what: &str, ours: f64, theirs: f64) {
        let baseline = self.baseline.name();
        self.print(&format!(
            "{what}: cairn {ours:.0} ms, {baseline} {theirs:.0} ms"
        ));
    }

    /// Prints the seconds from process start to the first response.
    pub fn print_restart(&mut self, name: &str, ours: &[f64], theirs: &[f64]) {
        let ours = median(ours.iter().copied());
        let theirs = median(theirs.iter().copied());
        self.print(&format!(
            "{name}, start to first answer: cairn {ours:.2} s, {} {theirs:.2} s ({:.2})",
            self.baseline.name(),
            ours / theirs
        ));
    }

    /// Prints the verdict of the comparison. Returns whether all limits are met.
    pub fn print_verdict(&mut self) -> bool {
        let mut success_text = format!(
            "no line of {} uses more CPU than {} or is slower, beyond the spread",
            self.checked_results,
            self.baseline.name()
        );
        if self.baseline == Baseline::Etcd {
            let _ = write!(
                success_text,
                "; {} lists at least {LIST_FACTOR}x; {} counts at 1M keys at least {LARGE_COUNT_FACTOR}x",
                self.checked_cases_by_speedup[RequiredSpeedup::List as usize],
                self.checked_cases_by_speedup[RequiredSpeedup::LargeCount as usize],
            );
        }
        self.conclude(&success_text)
    }

    /// Prints the exceeded limits and a verdict, which is `success_text` if results were checked and all passed.
    /// Returns whether no limit was exceeded.
    pub fn conclude(&mut self, success_text: &str) -> bool {
        let violations = std::mem::take(&mut self.violations);
        for violation in &violations {
            self.print(&format!("BROKEN: {violation}"));
        }

        let verdict = if self.checked_results == 0 {
            "nothing was measured under a rule".to_owned()
        } else if violations.is_empty() {
            format!("kept: {success_text}")
        } else {
            format!("{} rules are broken", violations.len())
        };
        self.print(&verdict);
        violations.is_empty()
    }

    /// Writes the report to a file.
    pub fn save(&self, path: &Path) {
        fs::write(path, &self.text).unwrap();
        println!("kept in {}", path.display());
    }

    /// Prints a line and adds it to the report.
    pub fn print(&mut self, line: &str) {
        println!("{line}");
        let _ = writeln!(self.text, "{line}");
    }
}

impl Baseline {
    /// The kind of server to run.
    pub fn kind(self) -> Kind {
        match self {
            Self::Etcd => Kind::Etcd,
            Self::PreviousRelease => Kind::CairnRelease(e2e::previous::newest()),
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Etcd => "etcd",
            Self::PreviousRelease => "before",
        }
    }
}

impl RequiredSpeedup {
    /// How many times faster than etcd Cairn must be.
    fn factor(self) -> f64 {
        match self {
            Self::List => LIST_FACTOR,
            Self::LargeCount => LARGE_COUNT_FACTOR,
        }
    }
}

fn sorted(samples: impl Iterator<Item = f64>) -> Vec<f64> {
    let mut values: Vec<f64> = samples.collect();
    values.sort_by(f64::total_cmp);
    values
}

pub fn median(samples: impl Iterator<Item = f64>) -> f64 {
    let values = sorted(samples);
    values[values.len() / 2]
}

/// The difference between the highest and the lowest figure, as a share of the median. With enough measurements, one
/// outlier at each end is ignored.
fn spread(samples: impl Iterator<Item = f64>) -> f64 {
    let values = sorted(samples);
    let ignored_per_end = usize::from(values.len() >= MIN_SAMPLES_TO_DROP_OUTLIERS);
    let low = values[ignored_per_end];
    let high = values[values.len() - 1 - ignored_per_end];
    (high - low) / values[values.len() / 2]
}

/// The first line that a command prints; "unknown" if there is none.
fn first_line(command: &mut Command) -> String {
    let output = command.output().map(|output| output.stdout);
    let output = String::from_utf8(output.unwrap_or_default()).unwrap();
    output.lines().next().unwrap_or("unknown").to_owned()
}

/// Measures how many small writes, each with an fdatasync, the disk under `folder` completes per second.
fn sync_rate(folder: &Path) -> f64 {
    let mut file = File::create(folder.join("sync")).unwrap();
    let began = std::time::Instant::now();
    for _ in 0..SYNCS {
        file.write_all(&[7; SYNC_BYTES]).unwrap();
        file.sync_data().unwrap();
    }
    f64::from(SYNCS) / began.elapsed().as_secs_f64()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Five measurements with these throughputs and CPU times.
    fn five_measurements(rates: [f64; 5], cpu: [f64; 5]) -> Vec<Measurement> {
        let measurements = rates.into_iter().zip(cpu);
        measurements
            .map(|(per_second, cpu_micros_per_unit)| Measurement {
                per_second,
                cpu_micros_per_unit,
                ..Measurement::default()
            })
            .collect()
    }

    fn meets_limits(speedup: Option<RequiredSpeedup>, rate: f64, cpu: f64) -> bool {
        meets_limits_against(Baseline::Etcd, speedup, rate, cpu)
    }

    /// The verdict for a case in which Cairn has `rate` times the baseline's throughput and `cpu` times its CPU time.
    fn meets_limits_against(
        baseline: Baseline,
        speedup: Option<RequiredSpeedup>,
        rate: f64,
        cpu: f64,
    ) -> bool {
        let mut report = Report::new(baseline);
        let ones = [1.0; 5];
        // Without the two outliers, the CPU time has a spread of 10 %.
        let cpu_noise = [0.1, 0.95, 1.0, 1.05, 9.0];
        let measurements = CaseMeasurements {
            cairn: five_measurements([rate; 5], cpu_noise.map(|noise| noise * cpu)),
            baseline: five_measurements(ones, ones),
        };
        report.check_case("a line", speedup, &measurements);
        report.print_verdict()
    }

    #[test]
    fn verdict_follows_rate_and_cpu_limits() {
        // The arguments are (rule, throughput ratio, CPU ratio). Throughput may be up to 5 % lower than etcd's.
        assert!(meets_limits(None, 0.97, 1.0));
        assert!(!meets_limits(None, 0.9, 1.0));
        // CPU time may be higher by up to its spread, which is 10 % in these measurements.
        assert!(meets_limits(None, 1.0, 1.09));
        assert!(!meets_limits(None, 1.0, 1.2));
        assert!(!meets_limits(None, 1.0, f64::NAN));
        // Lists must be 3 times as fast as etcd's, and counts on the large store 100 times.
        assert!(meets_limits(Some(RequiredSpeedup::List), 3.0, 1.0));
        assert!(!meets_limits(Some(RequiredSpeedup::List), 2.9, 1.0));
        assert!(meets_limits(Some(RequiredSpeedup::LargeCount), 100.0, 1.0));
        assert!(!meets_limits(Some(RequiredSpeedup::LargeCount), 99.0, 1.0));
        // Against an earlier Cairn no speedup is required, but the CPU limit still applies.
        assert!(meets_limits_against(
            Baseline::PreviousRelease,
            Some(RequiredSpeedup::List),
            1.0,
            1.0
        ));
        assert!(!meets_limits_against(
            Baseline::PreviousRelease,
            Some(RequiredSpeedup::List),
            1.0,
            1.2
        ));
    }
}
