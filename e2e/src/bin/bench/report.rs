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

use crate::Figure;

/// Minimum speed of lists, as a multiple of etcd's.
const LIST_FACTOR: f64 = 3.0;
/// Minimum speed of counts on the large store, as a multiple of etcd's.
const LARGE_COUNT_FACTOR: f64 = 100.0;
/// The number of writes that measure the disk's sync rate.
const SYNCS: u32 = 200;
const SYNC_BYTES: usize = 4096;
/// The least spread of operations per second. Where the client limits both servers, their turns hardly differ.
const MIN_RATE_SPREAD: f64 = 0.05;
/// With at least this many turns, the spread ignores the highest and the lowest.
const TURNS_FOR_OUTLIERS: usize = 5;

/// One turn of one server.
#[derive(Clone, Copy, Debug, Default)]
pub struct Turn {
    /// Units of work: requests, events or megabytes.
    pub units: f64,
    /// Units of work in a second.
    pub per_second: f64,
    /// Microseconds of server CPU per unit of work.
    pub cpu_micros: f64,
    pub p50_millis: f64,
    pub p99_millis: f64,
    pub worst_millis: f64,
}

/// All turns of a line.
#[derive(Debug, Default)]
pub struct LineTurns {
    pub ours: Vec<Turn>,
    pub theirs: Vec<Turn>,
}

/// Cairn's figures relative to the baseline.
struct Ratios {
    rate_ratio: f64,
    cpu_ratio: f64,
    /// The spread of the CPU figures, as a fraction of their median.
    cpu_spread: f64,
    /// The same for the operations per second.
    rate_spread: f64,
}

/// An additional limit of a line, relative to etcd. No line may use more CPU than the baseline, or be slower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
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
    /// Lines that were measured.
    lines: usize,
    /// For each [`Rule`], the number of lines that it applies to.
    lines_by_rule: [usize; 2],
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
    pub fn print_machine(&mut self, rounds: u64, time: Duration) {
        let cores = std::thread::available_parallelism().map_or(0, usize::from);
        let folder = tempfile::tempdir().unwrap();
        let cpuinfo = fs::read_to_string("/proc/cpuinfo").unwrap();
        let model = cpuinfo
            .lines()
            .find_map(|line| line.strip_prefix("model name"))
            .map_or(std::env::consts::ARCH, |name| {
                name.trim_start_matches(['\t', ':', ' '])
            });

        let commit = first_line(Command::new("git").args(["describe", "--always", "--dirty"]));
        self.print(&format!("commit {commit}; {model}"));
        self.print(&format!(
            "{cores} cores shared with the client; {rounds} turns of {:.1}s each, medians; \
             fdatasync {:.0}/s",
            time.as_secs_f64(),
            sync_rate(folder.path())
        ));
    }

    /// Prints the header of the table.
    pub fn print_header(&mut self) {
        if self.baseline == Baseline::Etcd {
            self.print(&first_line(
                Command::new(program(Kind::Etcd)).arg("--version"),
            ));
        }
        let baseline = self.baseline.name();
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

    /// Prints one line of the table and checks its limits.
    pub fn check_line(&mut self, name: &str, rule: Option<Rule>, figures: &LineTurns) {
        let Ratios {
            rate_ratio,
            cpu_ratio,
            cpu_spread,
            rate_spread,
        } = self.print_line(name, figures);
        self.lines += 1;

        // NaN fails the check too.
        let order = cpu_ratio.partial_cmp(&(1.0 + cpu_spread));
        if !order.is_some_and(Ordering::is_le) {
            self.violations.push(format!(
                "{name} uses {cpu_ratio:.2} times the CPU of {}, beyond the spread of {:.0}%",
                self.baseline.name(),
                100.0 * cpu_spread
            ));
        }

        if rate_ratio < 1.0 - rate_spread.max(MIN_RATE_SPREAD) {
            self.violations.push(format!(
                "{name} does {rate_ratio:.2} times the operations of {}, beyond the spread of {:.0}%",
                self.baseline.name(),
                100.0 * rate_spread
            ));
        }

        let (Some(rule), Baseline::Etcd) = (rule, self.baseline) else {
            return;
        };
        let factor = rule.factor();
        self.lines_by_rule[rule as usize] += 1;
        let order = rate_ratio.partial_cmp(&factor);
        if !order.is_some_and(Ordering::is_ge) {
            self.violations.push(format!(
                "{name} is {rate_ratio:.2} times as fast as etcd, not {factor:.0}"
            ));
        }
    }

    /// Prints one line of the table without checking limits.
    fn print_line(&mut self, name: &str, figures: &LineTurns) -> Ratios {
        let ours = |figure: Figure| median(figures.ours.iter().map(figure));
        let theirs = |figure: Figure| median(figures.theirs.iter().map(figure));
        let rate: Figure = |turn| turn.per_second;
        let cpu: Figure = |turn| turn.cpu_micros;
        let [rate_spread, cpu_spread] = [rate, cpu].map(|figure| {
            spread(figures.ours.iter().map(figure)).max(spread(figures.theirs.iter().map(figure)))
        });

        let rate_ratio = ours(rate) / theirs(rate);
        let cpu_ratio = ours(cpu) / theirs(cpu);
        self.print(&format!(
            "{name:<23} {:>9.0} {:>9.0} {rate_ratio:>7.2} | {:>9.1} {:>9.1} {cpu_ratio:>6.2} {:>6.0}% | \
             {:>7.2} {:>7.2} | {:>7.2} {:>7.2}",
            ours(rate),
            theirs(rate),
            ours(cpu),
            theirs(cpu),
            100.0 * cpu_spread,
            ours(|turn| turn.p50_millis),
            theirs(|turn| turn.p50_millis),
            ours(|turn| turn.p99_millis),
            theirs(|turn| turn.p99_millis),
        ));

        Ratios {
            rate_ratio,
            cpu_ratio,
            cpu_spread,
            rate_spread,
        }
    }

    /// Checks a figure against its upper limit.
    pub fn check_limit(&mut self, what: &str, figure: f64, limit: f64) {
        self.lines += 1;
        // NaN fails the check too.
        let order = figure.partial_cmp(&limit);
        if !order.is_some_and(Ordering::is_le) {
            self.violations
                .push(format!("{what}: {figure:.2}, not {limit:.2}"));
        }
    }

    /// Prints the memory of both servers.
    pub fn print_memory(&mut self, stage: &str, when: &str, ours: f64, theirs: f64) {
        self.print(&format!(
            "rss, {stage}, {when}: cairn {ours:.0} MiB, {} {theirs:.0} MiB ({:.2})",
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

    /// Reports whether the table meets all limits.
    pub fn print_verdict(&mut self) -> bool {
        let mut success_text = format!(
            "no line of {} uses more CPU than {} or is slower, beyond the spread",
            self.lines,
            self.baseline.name()
        );
        if self.baseline == Baseline::Etcd {
            let _ = write!(
                success_text,
                "; {} lists at least {LIST_FACTOR}x; {} counts at 1M keys at least {LARGE_COUNT_FACTOR}x",
                self.lines_by_rule[Rule::List as usize],
                self.lines_by_rule[Rule::LargeCount as usize],
            );
        }
        self.conclude(&success_text)
    }

    /// Prints the limits that were exceeded, or `success_text` if there are none. Without any checked line it prints that
    /// instead.
    pub fn conclude(&mut self, success_text: &str) -> bool {
        let violations = std::mem::take(&mut self.violations);
        for problem in &violations {
            self.print(&format!("BROKEN: {problem}"));
        }

        let verdict = match (self.lines, violations.len()) {
            (0, _) => "nothing was measured under a rule".to_owned(),
            (_, 0) => format!("kept: {success_text}"),
            (_, violations) => format!("{violations} rules are broken"),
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
            Self::PreviousRelease => Kind::CairnBefore(e2e::previous::newest()),
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Etcd => "etcd",
            Self::PreviousRelease => "before",
        }
    }
}

impl Rule {
    fn factor(self) -> f64 {
        match self {
            Self::List => LIST_FACTOR,
            Self::LargeCount => LARGE_COUNT_FACTOR,
        }
    }
}

fn sorted(figures: impl Iterator<Item = f64>) -> Vec<f64> {
    let mut values: Vec<f64> = figures.collect();
    values.sort_by(f64::total_cmp);
    values
}

pub fn median(figures: impl Iterator<Item = f64>) -> f64 {
    let values = sorted(figures);
    values[values.len() / 2]
}

/// The spread of a figure over the turns, as a share of its median.
fn spread(figures: impl Iterator<Item = f64>) -> f64 {
    let values = sorted(figures);
    let outliers = usize::from(values.len() >= TURNS_FOR_OUTLIERS);
    let low = values[outliers];
    let high = values[values.len() - 1 - outliers];
    (high - low) / values[values.len() / 2]
}

/// The first line that a command prints; "unknown" if there is none.
fn first_line(command: &mut Command) -> String {
    let output = command.output().map(|output| output.stdout);
    let output = String::from_utf8(output.unwrap_or_default()).unwrap();
    output.lines().next().unwrap_or("unknown").to_owned()
}

/// Measures the syncs per second of the disk under `folder`.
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

    fn turns(rates: [f64; 5], cpu: [f64; 5]) -> Vec<Turn> {
        let turns = rates.into_iter().zip(cpu);
        turns
            .map(|(per_second, cpu_micros)| Turn {
                per_second,
                cpu_micros,
                ..Turn::default()
            })
            .collect()
    }

    fn meets_limits(rule: Option<Rule>, rate: f64, cpu: f64) -> bool {
        meets_limits_against(Baseline::Etcd, rule, rate, cpu)
    }

    fn meets_limits_against(baseline: Baseline, rule: Option<Rule>, rate: f64, cpu: f64) -> bool {
        let mut report = Report::new(baseline);
        let ones = [1.0; 5];
        let figures = LineTurns {
            ours: turns(
                ones.map(|unit| unit * rate),
                [0.1, 0.95, 1.0, 1.05, 9.0].map(|c| c * cpu),
            ),
            theirs: turns(ones, ones),
        };
        report.check_line("a line", rule, &figures);
        report.print_verdict()
    }

    #[test]
    fn verdict_follows_rate_and_cpu_limits() {
        assert!(meets_limits(None, 0.97, 1.0));
        assert!(!meets_limits(None, 0.9, 1.0));
        assert!(meets_limits(None, 1.0, 1.09));
        assert!(!meets_limits(None, 1.0, 1.2));
        assert!(!meets_limits(None, 1.0, f64::NAN));
        assert!(meets_limits(Some(Rule::List), 3.0, 1.0));
        assert!(!meets_limits(Some(Rule::List), 2.9, 1.0));
        assert!(meets_limits(Some(Rule::LargeCount), 100.0, 1.0));
        assert!(!meets_limits(Some(Rule::LargeCount), 99.0, 1.0));
        // The speed limits do not apply against an earlier Cairn.
        assert!(meets_limits_against(
            Baseline::PreviousRelease,
            Some(Rule::List),
            1.0,
            1.0
        ));
        assert!(!meets_limits_against(
            Baseline::PreviousRelease,
            Some(Rule::List),
            1.0,
            1.2
        ));
    }
}
