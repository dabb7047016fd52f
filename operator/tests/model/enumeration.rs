//! Lets each event happen at each step of each operation, and judges the operator against the truth.
//!
//! `operations.rs` and `events.rs` have what is enumerated, `judge.rs` the laws, and `remedy.rs` what a user then does.
//! `run.rs` plays one case. This file orders the cases, and groups their findings.

mod events;
mod fields;
mod judge;
mod named;
mod operations;
mod remedy;
mod run;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    hash::{DefaultHasher, Hash, Hasher},
    panic::{AssertUnwindSafe, catch_unwind},
    sync::atomic::{AtomicUsize, Ordering},
    thread,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use self::{
    events::Event,
    judge::{Finding, Law},
    operations::{Operation, Recording},
    run::{Run, States, without_numbers},
};
use crate::model::simulation::paused_clock_runtime;

/// A random pair of events follows this many single ones.
const SINGLES_PER_PAIR: usize = 5;
/// The most ticks between the events of a pair.
const MAX_GAP: u64 = 8;

/// Events at one step of an operation.
struct Case<'a> {
    recording: &'a Recording,
    step: usize,
    events: Vec<String>,
    /// The ticks between two events.
    gap: u64,
}

/// The value of `CAIRN_CASE`.
impl fmt::Display for Case<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let operation = self.recording.operation.id();
        write!(
            f,
            "{operation},{},{},{}",
            self.step,
            self.gap,
            self.events.join("+")
        )
    }
}

impl Case<'_> {
    /// Returns the findings with their reports, and the number of passes. `None` if an event cannot happen.
    fn play(&self, states: Option<&States>) -> Option<(BTreeMap<Finding, String>, u64)> {
        paused_clock_runtime().block_on(async {
            let mut run = Run::new(&self.recording.steps[self.step], states);
            let has_happened = run
                .play(&self.events, self.gap, &self.recording.requests)
                .await;
            has_happened.then_some((run.findings, run.passes))
        })
    }

    fn assert_lawful(&self) {
        let (findings, _) = self
            .play(None)
            .unwrap_or_else(|| panic!("an event of {self} cannot happen"));
        for report in findings.values() {
            println!("{report}\n");
        }
        assert!(
            findings.is_empty(),
            "CAIRN_CASE={self}: {:?}",
            findings.keys()
        );
    }

    fn kind(&self) -> &str {
        match &self.events[..] {
            [] => "none",
            [event] => event.split(':').next().unwrap(),
            _ => "pair",
        }
    }
}

fn random(seed: u64, key: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    (seed, key).hash(&mut hasher);
    hasher.finish()
}

/// Calls `work` with each number below `count`, on all cores. A core stops once its `work` returns false.
fn on_all_cores(count: usize, work: impl Fn(usize) -> bool + Sync) {
    let next = AtomicUsize::new(0);
    let numbers = || std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| numbers().take_while(|number| *number < count).all(&work));
        }
    });
}

/// All cases. Each event hits each operation once before any hits it at a second step. In each such round the kinds of
/// events take turns, so that the many fields of the spec do not fill a short run.
fn list_cases(recordings: &[Recording], seed: u64) -> Vec<Case<'_>> {
    let mut singles = Vec::new();
    for recording in recordings {
        let id = recording.operation.id();
        let mut steps_by_event: BTreeMap<(u64, String), Vec<usize>> = BTreeMap::new();
        for (index, step) in recording.steps.iter().enumerate() {
            for event in Event::list(&step.world, &recording.requests) {
                let name = event.to_string();
                steps_by_event
                    .entry((random(seed, (&id, &name)), name))
                    .or_default()
                    .push(index);
            }
        }

        let mut turns: BTreeMap<String, usize> = BTreeMap::new();
        for ((order, name), mut steps) in steps_by_event {
            let turn = turns
                .entry(name.split(':').next().unwrap().to_owned())
                .or_default();
            *turn += 1;
            steps.sort_by_cached_key(|step| random(order, step));
            for (round, step) in steps.into_iter().enumerate() {
                let case = Case {
                    recording,
                    step,
                    events: vec![name.clone()],
                    gap: 0,
                };
                singles.push(((round, *turn, order), case));
            }
        }
    }
    singles.sort_by_key(|(order, _)| *order);

    let undisturbed = |recording| Case {
        recording,
        step: 0,
        events: Vec::new(),
        gap: 0,
    };
    let mut cases: Vec<Case<'_>> = recordings.iter().map(undisturbed).collect();
    for (index, (_, case)) in singles.iter().enumerate() {
        let events = case.events.clone();
        cases.push(Case { events, ..*case });
        if index % SINGLES_PER_PAIR == 0 {
            // An early case gives each kind of event the same chance. Its event happens here too, or the pair is left out.
            let draw = random(seed, index);
            let (_, other) = &singles[draw as usize % (index + 1)];
            let events = [&case.events[..], &other.events].concat();
            cases.push(Case {
                events,
                gap: random(draw, "gap") % MAX_GAP,
                ..*case
            });
        }
    }
    cases
}

/// A law, a reason, an operation and a kind of event.
type Group = (Finding, &'static str, String);

#[derive(Default)]
struct Tally {
    runs: usize,
    left_out: usize,
    passes: u64,
    /// The number of runs in each group, and the first of its cases.
    groups: BTreeMap<Group, (usize, String)>,
}

impl Tally {
    fn add(&mut self, case: &Case<'_>, findings: impl Iterator<Item = Finding>, passes: u64) {
        self.runs += 1;
        self.passes += passes;
        for finding in findings {
            let group = (
                finding,
                case.recording.operation.name,
                case.kind().to_owned(),
            );
            self.groups
                .entry(group)
                .or_insert_with(|| (0, case.to_string()))
                .0 += 1;
        }
    }
}

fn repeat(setting: &str) {
    let [operation, step, gap, events] = setting.split(',').collect::<Vec<_>>()[..] else {
        panic!("CAIRN_CASE={setting}: write OPERATION,STEP,GAP,EVENT+EVENT");
    };
    let case = Case {
        recording: &Operation::with_id(operation).record(),
        step: step.parse().unwrap(),
        events: events.split_terminator('+').map(str::to_owned).collect(),
        gap: gap.parse().unwrap(),
    };
    case.assert_lawful();
}

#[test]
#[ignore = "takes hours: make full SHARD=model-enumeration"]
fn each_event_at_each_step_keeps_the_laws() {
    if let Ok(setting) = std::env::var("CAIRN_CASE") {
        return repeat(&setting);
    }
    let started_at = Instant::now();
    let seed = e2e::setting("CAIRN_SEED", 0);
    let stride = e2e::setting("CAIRN_STRIDE", 1) as usize;
    let limit = Duration::from_secs(60 * e2e::setting("CAIRN_MINUTES", 10));

    let operations: Vec<Operation> = Operation::all().collect();
    let recordings = Mutex::new(BTreeMap::new());
    on_all_cores(operations.len(), |index| {
        let recording = operations[index].record();
        recordings.lock().insert(index, recording);
        true
    });
    let recordings: Vec<Recording> = recordings.into_inner().into_values().collect();
    let cases = list_cases(&recordings, seed);

    let (states, tally) = (States::default(), Mutex::new(Tally::default()));
    on_all_cores(cases.len() / stride, |index| {
        let case = &cases[index * stride + seed as usize % stride];
        match catch_unwind(AssertUnwindSafe(|| case.play(Some(&states)))) {
            Ok(Some((findings, passes))) => tally.lock().add(case, findings.into_keys(), passes),
            Ok(None) => tally.lock().left_out += 1,
            Err(panic) => {
                let message = panic.downcast_ref::<String>().map_or("", String::as_str);
                let finding = (
                    Law::Invariant,
                    format!("panic {}", without_numbers(message)),
                );
                tally.lock().add(case, [finding].into_iter(), 0);
            }
        }
        limit.is_zero() || started_at.elapsed() < limit
    });

    let Tally {
        runs,
        left_out,
        passes,
        groups,
    } = tally.into_inner();
    for (((law, reason), operation, kind), (count, case)) in &groups {
        println!("{law:?} | {reason} | {operation} | {kind} | {count} | CAIRN_CASE={case}");
    }
    let steps: usize = recordings
        .iter()
        .map(|recording| recording.steps.len())
        .sum();
    println!(
        "{} operations with {steps} steps, {} cases: {runs} runs, {passes} passes, {} states; {left_out} cases left \
         out, because an event is invalid or changes nothing",
        recordings.len(),
        cases.len(),
        states.lock().len(),
    );
    let reasons: BTreeSet<&Finding> = groups.keys().map(|(finding, ..)| finding).collect();
    assert!(
        groups.is_empty(),
        "{} groups of findings with {} reasons, with CAIRN_SEED={seed}",
        groups.len(),
        reasons.len()
    );
}
