//! Fault injection: replays a scenario once for each call of the operator and each way in which that call can fail.

use std::{rc::Rc, sync::LazyLock};

use crate::model::{
    known_states::KnownStates,
    real,
    scenario::Scenario,
    simulation::{Checkpoint, Simulation, paused_clock_runtime, try_run_scenario},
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
pub struct FaultPoints {
    /// The index of the first step of the scenario that gets faults. Earlier steps are only setup.
    pub first_step: usize,
    /// Every n-th mutating call gets each of [`FAULT_KINDS`].
    pub every_nth_write: usize,
    /// Every n-th call, reads included, gets `KillOperatorBefore`, `Refuse(500)` and `Hang`.
    pub every_nth_call: usize,
}

impl FaultPoints {
    /// Skips this many steps of the scenario as setup. Then injects faults at every write, and at some other calls.
    pub fn every_write_after_steps(first_step: usize) -> Self {
        Self {
            first_step,
            every_nth_write: 1,
            every_nth_call: 23,
        }
    }

    /// Like [`Self::every_write_after_steps`], at fewer calls. For repetitive scenarios.
    pub fn sampled_after_steps(first_step: usize) -> Self {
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
    /// `none`: no faults, and tests that vary the time of an event try fewer delays.
    None,
    /// Unset: a sample of the faults, which `CAIRN_SEED` chooses.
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

/// Selects the delays, in passes, after which a test lets an event happen: all, or every fourth if faults are off.
pub fn sample_delays(delays: impl Iterator<Item = usize>) -> impl Iterator<Item = usize> {
    delays.step_by(match *FAULT_COVERAGE {
        FaultCoverage::None => 4,
        FaultCoverage::Sample | FaultCoverage::All => 1,
    })
}

/// Plays a scenario without faults, and then once for each fault. Mutating calls get every kind of fault. Calls of any
/// kind get an operator crash, an error and a timeout. Each run starts from the checkpoint before the pass that makes
/// the call, because everything before it is the same.
pub fn assert_survives_faults(name: &str, scenario: &Scenario, fault_points: FaultPoints) {
    let fault_points = match *FAULT_COVERAGE {
        FaultCoverage::All => FaultPoints {
            every_nth_write: 1,
            every_nth_call: 7,
            ..fault_points
        },
        _ => fault_points,
    };

    let checkpoints =
        try_run_scenario(scenario).unwrap_or_else(|report| panic!("{name}: {report}"));
    if *FAULT_COVERAGE == FaultCoverage::All {
        real::play_with_faults(name, scenario, fault_points.first_step);
    }

    let faults = list_faults(&checkpoints, fault_points);
    let stride = match *FAULT_COVERAGE {
        FaultCoverage::All => 1,
        FaultCoverage::None => return,
        FaultCoverage::Sample => (faults.len() / SAMPLE_SIZE).max(1),
    };
    // A stride that is a multiple of the number of fault kinds would always pick the same kind.
    let stride = stride + usize::from(stride.is_multiple_of(FAULT_KINDS.len()));
    println!(
        "{name}: injecting one in {stride} of {} faults",
        faults.len()
    );

    let mut known_states = KnownStates::new(&checkpoints);
    let first = e2e::setting("CAIRN_SEED", 0) as usize % stride;
    for (checkpoint, fault) in faults.iter().skip(first).step_by(stride) {
        let mut is_new_state = |sim: &Simulation, position| known_states.is_new(sim, position);
        let result = paused_clock_runtime().block_on(async {
            let mut sim = Simulation::with_fault(checkpoint, *fault);
            sim.play_from(scenario, checkpoint.position, &mut is_new_state)
                .await
        });
        result.unwrap_or_else(|report| panic!("{name} with {fault:?}: {report}"));
    }
    println!("{name}: {known_states}");
}

/// Lists every fault to inject, each with the checkpoint before the pass that hits it.
pub fn list_faults(
    checkpoints: &[Rc<Checkpoint>],
    fault_points: FaultPoints,
) -> Vec<(&Checkpoint, Fault)> {
    let mut faults = Vec::new();
    for pair in checkpoints.windows(2) {
        let checkpoint: &Checkpoint = &pair[0];
        if checkpoint.position.step < fault_points.first_step {
            continue;
        }

        let before = &checkpoint.world;
        let after = &pair[1].world;
        let any_call_kinds = [
            FaultKind::KillOperatorBefore,
            FaultKind::Refuse(500),
            FaultKind::Hang,
        ];
        let writes = before.writes + 1..=after.writes;
        let calls = before.calls + 1..=after.calls;
        // (call numbers of this pass, which n-th of them gets faults, whether only writes are numbered, fault kinds)
        for (numbers, every_nth, counts_only_writes, kinds) in [
            (writes, fault_points.every_nth_write, true, &FAULT_KINDS[..]),
            (
                calls,
                fault_points.every_nth_call,
                false,
                &any_call_kinds[..],
            ),
        ] {
            let every_nth = u64::try_from(every_nth).unwrap();
            for call_number in numbers.filter(|number| number.is_multiple_of(every_nth)) {
                for &kind in kinds {
                    let fault = Fault {
                        call_number,
                        counts_only_writes,
                        kind,
                    };
                    faults.push((checkpoint, fault));
                }
            }
        }
    }
    faults
}
