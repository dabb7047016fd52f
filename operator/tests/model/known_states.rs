//! Runs that reach the same state continue identically. So of the runs with faults, only the first to reach a state is
//! played to its end.

use std::{
    collections::{HashMap, HashSet},
    fmt,
    hash::{DefaultHasher, Hash, Hasher},
    rc::Rc,
};

use operator::reconcile::Memories;
use planner::plan::plan;

use crate::model::{
    certificates::default_tls_spec,
    faults::{Faults, list_faults},
    scenario::{Action, Expect, Scenario, create_cluster},
    simulation::{Checkpoint, Position, Simulation, runtime, try_play},
    world::World,
};

/// The number of runs that the tests of this property play.
const COMPARED_RUNS: usize = 50;

/// The states that runs of one scenario have reached. Each leads to success, or the scenario's test fails.
pub struct KnownStates {
    states: HashSet<u64>,
    /// The number of runs that reached a known state.
    pruned_runs: usize,
}

impl KnownStates {
    /// Starts with the states of the run without faults.
    pub fn new(checkpoints: &[Rc<Checkpoint>]) -> Self {
        Self {
            states: checkpoints
                .iter()
                .map(|checkpoint| checkpoint.state_hash())
                .collect(),
            pruned_runs: 0,
        }
    }

    /// Whether no earlier run has reached this state. A run whose fault is still to come always counts as new.
    pub fn is_new(&mut self, sim: &Simulation, position: Position) -> bool {
        let is_new = !sim.world.lock().has_injected_fault()
            || self.states.insert(hash_simulation(sim, position));
        self.pruned_runs += usize::from(!is_new);
        is_new
    }
}

impl fmt::Display for KnownStates {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let states = self.states.len();
        let pruned_runs = self.pruned_runs;
        write!(
            formatter,
            "{states} states; {pruned_runs} runs ended early in a known state"
        )
    }
}

/// Hashes all that the rest of a run depends on: its position in the scenario, the world, and the operator's in-memory
/// state.
fn hash_state(position: Position, world: &World, memories: &Memories) -> u64 {
    let mut hasher = DefaultHasher::new();
    position.hash(&mut hasher);
    world.hash(&mut hasher);
    format!("{memories:?}").hash(&mut hasher);
    hasher.finish()
}

fn hash_simulation(sim: &Simulation, position: Position) -> u64 {
    hash_state(position, &sim.world.lock(), &sim.context.clone_memories())
}

impl Checkpoint {
    fn state_hash(&self) -> u64 {
        hash_state(self.position, &self.world, &self.memories)
    }
}

/// A failure means that the state hash omits something that matters.
#[test]
fn equal_states_continue_identically() {
    assert_same_continuation(vec![create_cluster(1), (Action::ScaleTo(3), Expect::Ready)]);
}

#[test]
fn equal_states_with_tls_continue_identically() {
    let create = Action::CreateCluster(default_tls_spec(1));
    assert_same_continuation(vec![
        (create, Expect::Ready),
        (Action::ScaleTo(3), Expect::Ready),
    ]);
}

/// Plays all runs to their end, including those that reach a known state.
fn assert_same_continuation(scenario: Scenario) {
    let checkpoints = try_play(&scenario, plan).unwrap();
    let mut successors: HashMap<u64, Option<u64>> = checkpoints
        .windows(2)
        .map(|pair| (pair[0].state_hash(), Some(pair[1].state_hash())))
        .collect();

    let mut converged_runs = 0;
    let faults = list_faults(&checkpoints, Faults::from_step(0));
    for (checkpoint, fault) in faults.iter().step_by(faults.len() / COMPARED_RUNS) {
        let mut states = Vec::new();
        let mut record_state = |sim: &Simulation, position| {
            if sim.world.lock().has_injected_fault() {
                states.push(hash_simulation(sim, position));
            }
            true
        };
        runtime().block_on(async {
            let mut sim = Simulation::with_fault(checkpoint, *fault);
            sim.play_from(&scenario, checkpoint.position, &mut record_state)
                .await
                .unwrap();
        });

        converged_runs += usize::from(states.iter().any(|state| successors.contains_key(state)));
        for (index, state) in states.iter().enumerate() {
            let successor = states.get(index + 1).copied();
            let known = successors.insert(*state, successor);
            assert!(known.is_none_or(|known| known == successor), "{fault:?}");
        }
    }

    assert!(converged_runs > 0, "no two runs reached the same state");
}
