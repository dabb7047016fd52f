//! Scenarios of one test often share their first steps. Each resumes from the point where it differs from an earlier
//! one.

use std::{cell::RefCell, collections::VecDeque, rc::Rc};

use crate::model::{
    scenario::{Action, Scenario},
    simulation::{Checkpoint, Planner, Simulation, runtime},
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
    /// The number of checkpoints that it shares with another scenario. If two steps only run passes, the shorter is a
    /// prefix of the longer.
    fn shared_checkpoints(&self, scenario: &Scenario, planner: Planner) -> usize {
        if !std::ptr::fn_addr_eq(self.planner, planner) {
            return 0;
        }
        let steps = self
            .scenario
            .iter()
            .zip(scenario)
            .take_while(|(one, other)| format!("{one:?}") == format!("{other:?}"))
            .count();
        let passes = match (self.scenario.get(steps), scenario.get(steps)) {
            (Some((Action::Reconcile(one), _)), Some((Action::Reconcile(other), _))) => {
                *one.min(other)
            }
            _ => 0,
        };
        self.checkpoints
            .iter()
            .take_while(|checkpoint| {
                checkpoint.position.step < steps
                    || (checkpoint.position.step == steps && checkpoint.position.passes < passes)
            })
            .count()
    }
}

/// Plays a scenario to its end with a new operator. Returns the final state, and a checkpoint from before each pass.
pub fn play_cached(
    scenario: &Scenario,
    planner: Planner,
) -> Result<(Simulation, Vec<Rc<Checkpoint>>), String> {
    let prefix = CACHE.with_borrow(|cache| {
        cache
            .iter()
            .map(|cached| {
                let shared = &cached.checkpoints[..cached.shared_checkpoints(scenario, planner)];
                // An idle step ends with an extra pass that a longer step does not have at that point.
                let last = shared
                    .iter()
                    .rposition(|checkpoint| checkpoint.position.idle_until.is_none());
                last.map_or(&[][..], |last| &shared[..=last])
            })
            .max_by_key(|prefix| prefix.len())
            .unwrap_or_default()
            .to_vec()
    });

    let (sim, checkpoints) = runtime().block_on(async {
        let Some((last, earlier)) = prefix.split_last() else {
            let mut sim = Simulation::new(planner);
            let checkpoints = sim.try_play(scenario).await?;
            return Ok::<_, String>((sim, checkpoints));
        };
        let mut sim = Simulation::resume(last, planner);
        let checkpoints = sim.record_from(scenario, last.position).await?;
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
