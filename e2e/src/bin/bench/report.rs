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
pub struct Figures {
    pub ours: Vec<Turn>,
    pub theirs: Vec<Turn>,
}

/// Cairn's figures relative to the baseline.
struct Measured {
    faster: f64,
    cpu_ratio: f64,
    /// The spread of the CPU figures, as a fraction of their median.
    spread: f64,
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
pub enum Other {
    /// Real etcd.
    #[default]
    Etcd,
    /// Cairn of the commit that `e2e/previous` names.
    Before,
}

/// The text of the report, and the limits that were exceeded.
#[derive(Debug, Default)]
pub struct Report {
    other: Other,
    text: String,
    /// Lines that were measured.
    lines: usize,
    /// For each [`Rule`], the number of lines that it applies to.
    ruled: [usize; 2],
    broken: Vec<String>,
}

impl Report {
    /// Creates an empty report.
    pub fn beside(other: Other) -> Self {
        Self {
            other,
            ..Self::default()
        }
    }

    /// Prints the machine and the settings of the run.
    pub fn machine(&mut self, rounds: u64, time: Duration) {
        let cores = std::thread::available_parallelism().map_or(0, usize::from);
        let folder = tempfile::tempdir().unwrap();
        let cpuinfo = fs::read_to_string("/proc/cpuinfo").unwrap();
        let model = cpuinfo
            .lines()
            .find_map(|line| line.strip_prefix("model name"));
        let model = model.map_or(std::env::consts::ARCH, |of| {
            of.trim_start_matches(['\t', ':', ' '])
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
    pub fn head(&mut self) {
        if self.other == Other::Etcd {
            self.print(&first_line(
                Command::new(program(Kind::Etcd)).arg("--version"),
            ));
        }
        let other = self.other.name();
        let first = &other[..1];
        self.print(&format!(
            "{:<23} {:>9} {:>9} {:>7} | {:>9} {:>9} {:>6} {:>7} | {:>7} {:>7} | {:>7} {:>7}",
            "line",
            "cairn/s",
            format!("{other}/s"),
            "ratio",
            "cairn us",
            format!("{other} us"),
            "ratio",
            "spread",
            "c p50",
            format!("{first} p50"),
            "c p99",
            format!("{first} p99"),
        ));
    }

    /// Prints one line of the table and checks its limits.
    pub fn line(&mut self, name: &str, rule: Option<Rule>, figures: &Figures) {
        let measured = self.figures(name, figures);
        let Measured {
            faster,
            cpu_ratio,
            spread,
            rate_spread,
        } = measured;
        self.lines += 1;
        // NaN fails the check too.
        let order = cpu_ratio.partial_cmp(&(1.0 + spread));
        if !order.is_some_and(Ordering::is_le) {
            self.broken.push(format!(
                "{name} uses {cpu_ratio:.2} times the CPU of {}, beyond the spread of {:.0}%",
                self.other.name(),
                100.0 * spread
            ));
        }
        if faster < 1.0 - rate_spread.max(MIN_RATE_SPREAD) {
            self.broken.push(format!(
                "{name} does {faster:.2} times the operations of {}, beyond the spread of {:.0}%",
                self.other.name(),
                100.0 * rate_spread
            ));
        }
        let (Some(rule), Other::Etcd) = (rule, self.other) else {
            return;
        };
        let factor = rule.factor();
        self.ruled[rule as usize] += 1;
        let fast = faster.partial_cmp(&factor);
        if !fast.is_some_and(Ordering::is_ge) {
            self.broken.push(format!(
                "{name} is {faster:.2} times as fast as etcd, not {factor:.0}"
            ));
        }
    }

    /// Prints one line of the table without checking limits.
    fn figures(&mut self, name: &str, figures: &Figures) -> Measured {
        let ours = |figure: Figure| median(figures.ours.iter().map(figure));
        let theirs = |figure: Figure| median(figures.theirs.iter().map(figure));
        let rate: Figure = |turn| turn.per_second;
        let cpu: Figure = |turn| turn.cpu_micros;
        let [rate_spread, spread] = [rate, cpu].map(|figure| {
            spread(figures.ours.iter().map(figure)).max(spread(figures.theirs.iter().map(figure)))
        });
        let faster = ours(rate) / theirs(rate);
        let cpu_ratio = ours(cpu) / theirs(cpu);
        self.print(&format!(
            "{name:<23} {:>9.0} {:>9.0} {faster:>7.2} | {:>9.1} {:>9.1} {cpu_ratio:>6.2} {:>6.0}% | \
             {:>7.2} {:>7.2} | {:>7.2} {:>7.2}",
            ours(rate),
            theirs(rate),
            ours(cpu),
            theirs(cpu),
            100.0 * spread,
            ours(|turn| turn.p50_millis),
            theirs(|turn| turn.p50_millis),
            ours(|turn| turn.p99_millis),
            theirs(|turn| turn.p99_millis),
        ));
        Measured {
            faster,
            cpu_ratio,
            spread,
            rate_spread,
        }
    }

    /// Checks a figure against its upper limit.
    pub fn check_limit(&mut self, what: &str, figure: f64, most: f64) {
        self.lines += 1;
        // NaN fails the check too.
        let within = figure.partial_cmp(&most);
        if !within.is_some_and(Ordering::is_le) {
            self.broken
                .push(format!("{what}: {figure:.2}, not {most:.2}"));
        }
    }

    /// Prints the memory of both servers.
    pub fn memory(&mut self, stage: &str, when: &str, ours: f64, theirs: f64) {
        self.print(&format!(
            "rss, {stage}, {when}: cairn {ours:.0} MiB, {} {theirs:.0} MiB ({:.2})",
            self.other.name(),
            ours / theirs
        ));
    }

    /// Prints a latency of both servers, in milliseconds.
    pub fn latency(&mut self, what: &str, ours: f64, theirs: f64) {
        let other = self.other.name();
        self.print(&format!(
            "{what}: cairn {ours:.0} ms, {other} {theirs:.0} ms"
        ));
    }

    /// Prints the seconds from process start to the first response.
    pub fn restart(&mut self, name: &str, ours: &[f64], theirs: &[f64]) {
        let ours = median(ours.iter().copied());
        let theirs = median(theirs.iter().copied());
        self.print(&format!(
            "{name}, start to first answer: cairn {ours:.2} s, {} {theirs:.2} s ({:.2})",
            self.other.name(),
            ours / theirs
        ));
    }

    /// Reports whether the table meets all limits.
    pub fn verdict(&mut self) -> bool {
        let mut kept = format!(
            "no line of {} uses more CPU than {} or is slower, beyond the spread",
            self.lines,
            self.other.name()
        );
        if self.other == Other::Etcd {
            let _ = write!(
                kept,
                "; {} lists at least {LIST_FACTOR}x; {} counts at 1M keys at least {LARGE_COUNT_FACTOR}x",
                self.ruled[Rule::List as usize],
                self.ruled[Rule::LargeCount as usize],
            );
        }
        self.conclude(&kept)
    }

    /// Prints the limits that were exceeded, or `kept` if there are none. Without any checked line it prints that
    /// instead.
    pub fn conclude(&mut self, kept: &str) -> bool {
        let broken = std::mem::take(&mut self.broken);
        for problem in &broken {
            self.print(&format!("BROKEN: {problem}"));
        }
        let verdict = match (self.lines, broken.len()) {
            (0, _) => "nothing was measured under a rule".to_owned(),
            (_, 0) => format!("kept: {kept}"),
            (_, broken) => format!("{broken} rules are broken"),
        };
        self.print(&verdict);
        broken.is_empty()
    }

    /// Writes the report to a file.
    pub fn keep(&self, path: &Path) {
        fs::write(path, &self.text).unwrap();
        println!("kept in {}", path.display());
    }

    /// Prints a line and adds it to the report.
    pub fn print(&mut self, line: &str) {
        println!("{line}");
        let _ = writeln!(self.text, "{line}");
    }
}

impl Other {
    /// The kind of server to run.
    pub fn kind(self) -> Kind {
        match self {
            Self::Etcd => Kind::Etcd,
            Self::Before => Kind::CairnBefore(e2e::previous::newest()),
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Etcd => "etcd",
            Self::Before => "before",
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

fn sorted(of: impl Iterator<Item = f64>) -> Vec<f64> {
    let mut values: Vec<f64> = of.collect();
    values.sort_by(f64::total_cmp);
    values
}

pub fn median(of: impl Iterator<Item = f64>) -> f64 {
    let values = sorted(of);
    values[values.len() / 2]
}

/// The spread of a figure over the turns, as a share of its median.
fn spread(of: impl Iterator<Item = f64>) -> f64 {
    let values = sorted(of);
    let outliers = usize::from(values.len() >= TURNS_FOR_OUTLIERS);
    let (low, high) = (values[outliers], values[values.len() - 1 - outliers]);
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

    fn kept(rule: Option<Rule>, rate: f64, cpu: f64) -> bool {
        kept_beside(Other::Etcd, rule, rate, cpu)
    }

    fn kept_beside(other: Other, rule: Option<Rule>, rate: f64, cpu: f64) -> bool {
        let mut report = Report::beside(other);
        let even = [1.0; 5];
        let figures = Figures {
            ours: turns(
                even.map(|one| one * rate),
                [0.1, 0.95, 1.0, 1.05, 9.0].map(|c| c * cpu),
            ),
            theirs: turns(even, even),
        };
        report.line("a line", rule, &figures);
        report.verdict()
    }

    #[test]
    fn rules_are_kept_or_broken() {
        assert!(kept(None, 0.97, 1.0));
        assert!(!kept(None, 0.9, 1.0));
        assert!(kept(None, 1.0, 1.09));
        assert!(!kept(None, 1.0, 1.2));
        assert!(!kept(None, 1.0, f64::NAN));
        assert!(kept(Some(Rule::List), 3.0, 1.0));
        assert!(!kept(Some(Rule::List), 2.9, 1.0));
        assert!(kept(Some(Rule::LargeCount), 100.0, 1.0));
        assert!(!kept(Some(Rule::LargeCount), 99.0, 1.0));
        // The speed limits do not apply against an earlier Cairn.
        assert!(kept_beside(Other::Before, Some(Rule::List), 1.0, 1.0));
        assert!(!kept_beside(Other::Before, Some(Rule::List), 1.0, 1.2));
    }
}
