//! Scenarios of one test often share their first steps. A scenario skips the steps that it shares with an earlier one,
//! by resuming from a checkpoint of that one.

use std::{cell::RefCell, collections::VecDeque, rc::Rc};

use crate::model::{
    scenario::{Action, Scenario},
    simulation::{Checkpoint, Planner, Simulation, paused_clock_runtime},
};

/// How many scenarios are kept.
const CAPACITY: usize = 4;

thread_local! {
    /// The latest scenarios of this thread, which runs one test.
    static CACHE: RefCell<VecDeque<PlayedScenario>> = RefCell::default();
}

struct PlayedScenario {
    scenario: Scenario,
    planner: Planner,
    checkpoints: Vec<Rc<Checkpoint>>,
}

impl PlayedScenario {
    /// The number of its checkpoints that also occur in `scenario`.
    fn count_shared_checkpoints(&self, scenario: &Scenario, planner: Planner) -> usize {
        if !std::ptr::fn_addr_eq(self.planner, planner) {
            return 0;
        }
        // Steps do not implement `PartialEq`, so their debug output is compared.
        let shared_steps = self
            .scenario
            .iter()
            .zip(scenario)
            .take_while(|(one, other)| format!("{one:?}") == format!("{other:?}"))
            .count();
        // If the scenarios first differ in how many times they reconcile, they still share the smaller number.
        let shared_passes = match (self.scenario.get(shared_steps), scenario.get(shared_steps)) {
            (Some((Action::ReconcileTimes(one), _)), Some((Action::ReconcileTimes(other), _))) => {
                *one.min(other)
            }
            _ => 0,
        };
        self.checkpoints
            .iter()
            .take_while(|checkpoint| {
                let position = checkpoint.position;
                position.step < shared_steps
                    || (position.step == shared_steps && position.passes < shared_passes)
            })
            .count()
    }
}

/// Plays a scenario to its end with a new operator. Returns the final state, and a checkpoint from before each pass.
pub fn play_cached(
    scenario: &Scenario,
    planner: Planner,
) -> Result<(Simulation, Vec<Rc<Checkpoint>>), String> {
    // Find the longest sequence of checkpoints that a cached scenario shares with this one.
    let reusable_checkpoints = CACHE.with_borrow(|cache| {
        cache
            .iter()
            .map(|cached| {
                let shared =
                    &cached.checkpoints[..cached.count_shared_checkpoints(scenario, planner)];
                // Do not resume where the operator is idle. The cached run reconciled there only to end its step, and a
                // run with a longer step would just advance the clock.
                let last = shared
                    .iter()
                    .rposition(|checkpoint| checkpoint.position.idle_until.is_none());
                last.map_or(&[][..], |last| &shared[..=last])
            })
            .max_by_key(|reusable_checkpoints| reusable_checkpoints.len())
            .unwrap_or_default()
            .to_vec()
    });

    let (sim, checkpoints) = paused_clock_runtime().block_on(async {
        let Some((last, earlier)) = reusable_checkpoints.split_last() else {
            let mut sim = Simulation::with_planner(planner);
            let checkpoints = sim.try_run_steps(scenario).await?;
            return Ok::<_, String>((sim, checkpoints));
        };
        let mut sim = Simulation::resume(last, planner);
        let checkpoints = sim.try_run_steps_from(scenario, last.position).await?;
        Ok((sim, [earlier, &checkpoints].concat()))
    })?;

    CACHE.with_borrow_mut(|cache| {
        cache.truncate(CAPACITY - 1);
        cache.push_front(PlayedScenario {
            scenario: scenario.clone(),
            planner,
            checkpoints: checkpoints.clone(),
        });
    });
    Ok((sim, checkpoints))
}
