//! Fault injection: replays a scenario once for each call of the operator and each way in which that call can fail.

use std::{rc::Rc, sync::LazyLock};

use planner::plan::plan;

use crate::model::{
    known_states::KnownStates,
    real,
    scenario::Scenario,
    simulation::{Checkpoint, Simulation, runtime, try_play},
    world::{Fault, FaultKind},
};

pub const FAULT_KINDS: [FaultKind; 7] = [
    FaultKind::KillOperatorBefore,
    FaultKind::KillOperatorAfter,
    FaultKind::Refuse(409),
    FaultKind::Refuse(429),
    FaultKind::Refuse(500),
    FaultKind::Hang,
    FaultKind::LoseResponse,
];

/// The calls of a scenario at which faults are injected.
#[derive(Clone, Copy)]
pub struct Faults {
    pub first_step: usize,
    pub every_nth_write: usize,
    /// Counts reads and writes.
    pub every_nth_call: usize,
}

impl Faults {
    /// Faults from this step on, at every write and at some other calls.
    pub fn from_step(first_step: usize) -> Self {
        Self {
            first_step,
            every_nth_write: 1,
            every_nth_call: 23,
        }
    }

    /// Faults from this step on at fewer calls, for repetitive scenarios.
    pub fn sparse_from_step(first_step: usize) -> Self {
        Self {
            first_step,
            every_nth_write: 4,
            every_nth_call: 101,
        }
    }
}

/// The number of faults per scenario by default. `make operator-faults` injects them all.
const SAMPLE_SIZE: usize = 4;

/// How many faults are injected, as `CAIRN_FAULTS` selects.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum FaultCoverage {
    /// `none`: no faults, and fewer event timings.
    None,
    /// Unset: a sample of the faults.
    Sample,
    /// `all`, as in `make operator-faults`.
    All,
}

pub static FAULT_COVERAGE: LazyLock<FaultCoverage> =
    LazyLock::new(|| match std::env::var("CAIRN_FAULTS").as_deref() {
        Err(_) => FaultCoverage::Sample,
        Ok("none") => FaultCoverage::None,
        Ok("all") => FaultCoverage::All,
        Ok(other) => panic!("CAIRN_FAULTS={other}: none, all, or leave it unset"),
    });

/// The numbers of passes after which a test lets an event happen: all of these, or every fourth without faults.
pub fn sample_of(passes: impl Iterator<Item = usize>) -> impl Iterator<Item = usize> {
    passes.step_by(match *FAULT_COVERAGE {
        FaultCoverage::None => 4,
        FaultCoverage::Sample | FaultCoverage::All => 1,
    })
}

/// Plays a scenario without faults, and then once for each fault. Mutating calls get every kind of fault. Calls of any
/// kind get an operator crash, an error and a timeout. Each run starts from the checkpoint before the pass that makes
/// the call, because everything before it is the same.
pub fn play_with_faults(name: &str, scenario: &Scenario, faults: Faults) {
    let faults = match *FAULT_COVERAGE {
        FaultCoverage::All => Faults {
            every_nth_write: 1,
            every_nth_call: 7,
            ..faults
        },
        _ => faults,
    };

    let checkpoints = try_play(scenario, plan).unwrap_or_else(|report| panic!("{name}: {report}"));
    if *FAULT_COVERAGE == FaultCoverage::All {
        real::play_with_faults(name, scenario, faults.first_step);
    }

    let candidates = list_faults(&checkpoints, faults);
    let stride = match *FAULT_COVERAGE {
        FaultCoverage::All => 1,
        FaultCoverage::None => return,
        FaultCoverage::Sample => (candidates.len() / SAMPLE_SIZE).max(1),
    };
    // Otherwise the sample would always pick the same kind of fault.
    let stride = stride + usize::from(stride.is_multiple_of(FAULT_KINDS.len()));
    println!(
        "{name}: injecting one in {stride} of {} faults",
        candidates.len()
    );

    let mut known_states = KnownStates::new(&checkpoints);
    for (checkpoint, fault) in candidates.iter().step_by(stride) {
        let mut is_new_state = |sim: &Simulation, position| known_states.is_new(sim, position);
        let result = runtime().block_on(async {
            let mut sim = Simulation::with_fault(checkpoint, *fault);
            sim.play_from(scenario, checkpoint.position, &mut is_new_state)
                .await
        });
        result.unwrap_or_else(|report| panic!("{name} with {fault:?}: {report}"));
    }
    println!("{name}: {known_states}");
}

/// Lists every fault to inject, each with the checkpoint before the pass that hits it.
pub fn list_faults(checkpoints: &[Rc<Checkpoint>], faults: Faults) -> Vec<(&Checkpoint, Fault)> {
    let mut list = Vec::new();
    for pair in checkpoints.windows(2) {
        let checkpoint: &Checkpoint = &pair[0];
        if checkpoint.position.step < faults.first_step {
            continue;
        }

        let before = &checkpoint.world;
        let after = &pair[1].world;
        let read_faults = [
            FaultKind::KillOperatorBefore,
            FaultKind::Refuse(500),
            FaultKind::Hang,
        ];
        let writes = before.writes + 1..=after.writes;
        let calls = before.calls + 1..=after.calls;
        for (numbers, stride, counts_only_writes, kinds) in [
            (writes, faults.every_nth_write, true, &FAULT_KINDS[..]),
            (calls, faults.every_nth_call, false, &read_faults[..]),
        ] {
            let stride = u64::try_from(stride).unwrap();
            for call_number in numbers.filter(|number| number.is_multiple_of(stride)) {
                for &kind in kinds {
                    let fault = Fault {
                        call_number,
                        counts_only_writes,
                        kind,
                    };
                    list.push((checkpoint, fault));
                }
            }
        }
    }
    list
}
