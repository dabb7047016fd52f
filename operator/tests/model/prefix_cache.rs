//! Scenarios of one test often share their first steps. Each resumes from the point where it differs from an earlier
//! one.

use std::{cell::RefCell, collections::VecDeque, rc::Rc};

use crate::model::{Checkpoint, Do, Planner, Run, Scenario, runtime};

/// How many scenarios are kept.
const KEPT: usize = 4;

thread_local! {
    /// The latest scenarios of this thread, which runs one test.
    static PLAYED: RefCell<VecDeque<Played>> = RefCell::default();
}

struct Played {
    scenario: Scenario,
    planner: Planner,
    moments: Vec<Rc<Checkpoint>>,
}

impl Played {
    /// The number of checkpoints that it shares with another scenario. If two steps only run passes, the shorter is a
    /// prefix of the longer.
    fn shared(&self, scenario: &Scenario, planner: Planner) -> usize {
        if !std::ptr::fn_addr_eq(self.planner, planner) {
            return 0;
        }
        let pairs = self.scenario.iter().zip(scenario);
        let steps = pairs.take_while(|(one, other)| format!("{one:?}") == format!("{other:?}"));
        let steps = steps.count();
        let passes = match (self.scenario.get(steps), scenario.get(steps)) {
            (Some((Do::Passes(one), _)), Some((Do::Passes(other), _))) => *one.min(other),
            _ => 0,
        };
        let shared = self.moments.iter().take_while(|moment| {
            moment.at.step < steps || (moment.at.step == steps && moment.at.passes < passes)
        });
        shared.count()
    }
}

/// Plays a scenario to its end with a new operator. Returns the final state, and a checkpoint from before each pass.
pub fn play(scenario: &Scenario, planner: Planner) -> Result<(Run, Vec<Rc<Checkpoint>>), String> {
    let known = PLAYED.with_borrow(|played| {
        let known = played.iter().map(|played| {
            let shared = &played.moments[..played.shared(scenario, planner)];
            // An idle step ends with an extra pass that a longer step does not have at that point.
            let last = shared.iter().rposition(|moment| moment.at.rests.is_none());
            last.map_or(&[][..], |last| &shared[..=last])
        });
        known
            .max_by_key(|known| known.len())
            .unwrap_or_default()
            .to_vec()
    });
    let (run, moments) = runtime().block_on(async {
        let Some((last, before)) = known.split_last() else {
            let mut run = Run::new(planner);
            let moments = run.play(scenario).await?;
            return Ok::<_, String>((run, moments));
        };
        let mut run = Run::back_at(last, planner);
        let moments = run.play_keeping(scenario, last.at).await?;
        Ok((run, [before, &moments].concat()))
    })?;
    PLAYED.with_borrow_mut(|played| {
        played.truncate(KEPT - 1);
        played.push_front(Played {
            scenario: scenario.clone(),
            planner,
            moments: moments.clone(),
        });
    });
    Ok((run, moments))
}
