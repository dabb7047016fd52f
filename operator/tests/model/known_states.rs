//! Runs that reach the same state continue identically. So of the runs with faults, only the first to reach a state is
//! played to its end.

use std::{
    collections::{HashMap, HashSet},
    fmt,
    hash::{DefaultHasher, Hash, Hasher},
    rc::Rc,
};

use operator::reconcile::Memories;

use crate::model::{
    certificates::tls_spec_with_replicas,
    faults::{FaultPoints, list_faults},
    scenario::{Action, Expect, Scenario, create_cluster_with_replicas},
    simulation::{Checkpoint, Position, Simulation, paused_clock_runtime, try_run_scenario},
    world::World,
};

/// The approximate number of runs that [`assert_same_continuation`] compares.
const COMPARED_RUNS: usize = 50;

/// The states that runs of one scenario have reached. A later run can stop at any of them: had the earlier run failed
/// from there, the test would already have ended.
pub struct KnownStates {
    state_hashes: HashSet<u64>,
    /// The number of runs that reached a known state.
    pruned_runs: usize,
}

impl KnownStates {
    /// Starts with the states of the run without faults.
    pub fn new(checkpoints: &[Rc<Checkpoint>]) -> Self {
        Self {
            state_hashes: checkpoints
                .iter()
                .map(|checkpoint| checkpoint.state_hash())
                .collect(),
            pruned_runs: 0,
        }
    }

    /// Records the state, and returns whether no earlier run has reached it. A run whose fault is still to come always
    /// counts as new, because the hash omits the fault.
    pub fn is_new(&mut self, sim: &Simulation, position: Position) -> bool {
        let is_new = !sim.world.lock().has_no_pending_fault()
            || self.state_hashes.insert(hash_simulation(sim, position));
        self.pruned_runs += usize::from(!is_new);
        is_new
    }
}

impl fmt::Display for KnownStates {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state_count = self.state_hashes.len();
        let pruned_runs = self.pruned_runs;
        write!(
            formatter,
            "{state_count} states; {pruned_runs} runs ended early in a known state"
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
    hash_state(position, &sim.world.lock(), &sim.operator.clone_memories())
}

impl Checkpoint {
    fn state_hash(&self) -> u64 {
        hash_state(self.position, &self.world, &self.memories)
    }
}

/// If this test fails, the state hash omits something that affects the rest of a run.
#[test]
fn equal_states_continue_identically() {
    assert_same_continuation(vec![
        create_cluster_with_replicas(1),
        Action::ScaleTo(3).then_wait_for(Expect::Ready),
    ]);
}

#[test]
fn equal_states_with_tls_continue_identically() {
    let create = Action::CreateCluster(tls_spec_with_replicas(1));
    assert_same_continuation(vec![
        create.then_wait_for(Expect::Ready),
        Action::ScaleTo(3).then_wait_for(Expect::Ready),
    ]);
}

/// Injects faults without ending any run early, and asserts that a state has the same next state in all runs.
fn assert_same_continuation(scenario: Scenario) {
    let checkpoints = try_run_scenario(&scenario).unwrap();
    // Maps the hash of each state to the hash of the next, or to `None` at the end of a run.
    let mut successors: HashMap<u64, Option<u64>> = checkpoints
        .windows(2)
        .map(|pair| (pair[0].state_hash(), Some(pair[1].state_hash())))
        .collect();

    let mut converged_runs = 0;
    let faults = list_faults(&checkpoints, FaultPoints::every_write_after_steps(0));
    for (checkpoint, fault) in faults.iter().step_by(faults.len() / COMPARED_RUNS) {
        let mut state_hashes = Vec::new();
        let mut record_state = |sim: &Simulation, position| {
            if sim.world.lock().has_no_pending_fault() {
                state_hashes.push(hash_simulation(sim, position));
            }
            // Never stop the run.
            true
        };
        paused_clock_runtime().block_on(async {
            let mut sim = Simulation::with_fault(checkpoint, *fault);
            sim.play_from(&scenario, checkpoint.position, &mut record_state)
                .await
                .unwrap();
        });

        converged_runs += usize::from(
            state_hashes
                .iter()
                .any(|state| successors.contains_key(state)),
        );
        for (index, state) in state_hashes.iter().enumerate() {
            let successor = state_hashes.get(index + 1).copied();
            // A state that was seen before must be followed by the same state as then.
            let known_successor = successors.insert(*state, successor);
            assert!(
                known_successor.is_none_or(|known_successor| known_successor == successor),
                "{fault:?}"
            );
        }
    }

    assert!(converged_runs > 0, "no two runs reached the same state");
}
