//! Plays a tired administrator on real processes, and looks for exceptions to the laws of migration and standby:
//!
//! 1. Data that may be the last copy is never deleted, overwritten or set aside, unless a person names it.
//! 2. Of sites that can reach each other or the archive, at most one accepts writes. No revision has two meanings.
//! 3. Green means that a promotion would work now, lose no more than the status says, and accept writes afterwards.
//! 4. Exit code 0 means that what was printed is true. A command that fails changes nothing, or can be run again.
//! 5. From each state, the advice leads to a serving cluster with the data.
//! 6. No command lifts a fence or a delay that it did not set.
//!
//! It uses only commands and the client API, so it can try any release. A seed fixes the plan, but not the timing.

mod clients;
mod commands;
mod laws;
mod plan;
mod steps;
mod world;

use std::{collections::BTreeMap, env, fs, thread};

use e2e::setting;
use parking_lot::Mutex;

use laws::Violation;
use plan::{
    Part::All,
    Place::{East, Etcd, West},
    Plan, Setting, Step, Stop, Task,
};
use world::World;

/// A run mostly waits, so several fit on a core.
const RUNS_PER_CORE: usize = 4;

struct Failure {
    violation: Violation,
    /// The plan up to the step that has failed.
    plan: Plan,
    /// The steps, with the output of their commands.
    story: String,
}

impl Failure {
    fn describe(&self) -> String {
        let Violation { kind, detail } = &self.violation;
        let plan = serde_json::to_string(&self.plan).unwrap();
        format!("{kind}: {detail}\nCAIRN_PLAN='{plan}'\n{}", self.story)
    }
}

fn find_failure(plan: &Plan) -> Option<Failure> {
    let kept_in = env::var_os("CAIRN_KEEP");
    let folder = kept_in
        .as_ref()
        .map_or_else(tempfile::tempdir, tempfile::tempdir_in)
        .unwrap();
    let mut taken = Vec::new();
    let run = || {
        let mut world = World::new(folder.path(), &plan.settings);
        world.set_up();
        world.check_laws()?;
        for &step in &plan.steps {
            taken.push(step);
            world.take(step)?;
            if world.sites[&Etcd].restored_at.is_some() {
                break;
            }
        }
        world.recover()
    };

    // The mounts of the world end with its thread.
    let violation = match thread::scope(|scope| scope.spawn(run).join()) {
        Ok(verdict) => verdict.err()?,
        Err(panic) => Violation {
            kind: "a server or the explorer has panicked".to_owned(),
            detail: panic.downcast_ref().cloned().unwrap_or_default(),
        },
    };
    let mut story = fs::read_to_string(folder.path().join("story")).unwrap_or_default();
    if kept_in.is_some() {
        story += &format!("Data and logs are in {}\n", folder.keep().display());
    }
    let plan = Plan {
        settings: plan.settings.clone(),
        steps: taken,
    };
    Some(Failure {
        violation,
        plan,
        story,
    })
}

fn in_parallel<T>(jobs: impl Iterator<Item = T> + Send, work: impl Fn(T) + Sync) {
    let jobs = Mutex::new(jobs);
    thread::scope(|scope| {
        for _ in 0..RUNS_PER_CORE * thread::available_parallelism().unwrap().get() {
            scope.spawn(|| std::iter::from_fn(|| jobs.lock().next()).for_each(&work));
        }
    });
}

#[test]
#[ignore = "ten minutes: make full SHARD=explorer"]
fn no_sequence_breaks_a_law() {
    let plans: Vec<(String, Plan)> = match env::var("CAIRN_PLAN") {
        Ok(text) => vec![(
            "the plan".to_owned(),
            serde_json::from_str(&text).expect("CAIRN_PLAN is what a failure has printed"),
        )],
        Err(_) => {
            let seeds = (setting("CAIRN_SEED", 1)..).take(setting("CAIRN_ROUNDS", 50) as usize);
            seeds
                .map(|seed| (format!("seed {seed}"), Plan::draw(seed)))
                .collect()
        }
    };
    assert!(!plans.is_empty(), "CAIRN_ROUNDS must be at least 1");

    let failed = Mutex::new(BTreeMap::<String, Vec<Plan>>::new());
    in_parallel(plans.iter(), |(name, plan)| match find_failure(plan) {
        None => println!("== {name}: clean"),
        Some(failure) => {
            println!("== {name}: {}", failure.describe());
            failed
                .lock()
                .entry(failure.violation.kind)
                .or_default()
                .push(failure.plan);
        }
    });

    let failed = failed.into_inner();
    if setting("CAIRN_SHRINK", 1) != 0 {
        in_parallel(failed.iter(), |(kind, plans)| {
            let shortest = plans
                .iter()
                .min_by_key(|plan| plan.steps.len())
                .unwrap()
                .clone();
            let shrunk = shortest.shrink(|plan| {
                find_failure(plan).is_some_and(|failure| failure.violation.kind == *kind)
            });
            println!(
                "== shrunk: {kind}\nCAIRN_PLAN='{}'",
                serde_json::to_string(&shrunk).unwrap()
            );
        });
    }
    let counts: BTreeMap<_, _> = failed
        .iter()
        .map(|(kind, plans)| (kind, plans.len()))
        .collect();
    assert!(
        counts.is_empty(),
        "of {} sequences: {counts:#?}",
        plans.len()
    );
}

#[test]
fn migration_and_switchover_by_the_manual_break_no_law() {
    let plan = Plan {
        settings: vec![Setting::Migration],
        steps: vec![
            Step::Run(Task::CutOver(Stop::Works), East, All),
            Step::Start(West),
            Step::Run(Task::Switchover, West, All),
        ],
    };
    if let Some(failure) = find_failure(&plan) {
        panic!("{}", failure.describe());
    }
}

#[test]
fn shrinking_keeps_only_what_a_failure_needs() {
    let needed = Plan {
        settings: vec![Setting::Delay],
        steps: vec![Step::Fill, Step::Lose(East)],
    };
    let mut plan = Plan::draw(1);
    plan.settings.insert(0, Setting::Delay);
    plan.steps.insert(1, Step::Fill);
    plan.steps.push(Step::Lose(East));
    let shrunk = plan.shrink(|plan| {
        let mut steps = plan.steps.iter();
        plan.settings.contains(&Setting::Delay)
            && needed
                .steps
                .iter()
                .all(|needed| steps.any(|step| step == needed))
    });
    assert_eq!(shrunk, needed);
}
