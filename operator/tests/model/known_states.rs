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
    At, Checkpoint, Do, End, Run, Scenario, certificates::secure, created, faults_of, from, plan,
    play, replicas, runtime, world::World,
};

/// The number of runs that the tests of this property play.
const LIVES: usize = 50;

/// The states that runs of one scenario have reached. Each leads to success, or the scenario's test fails.
pub struct KnownStates {
    states: HashSet<u64>,
    /// The number of runs that reached a known state.
    joined: usize,
}

impl KnownStates {
    /// Starts with the states of the run without faults.
    pub fn of(moments: &[Rc<Checkpoint>]) -> Self {
        Self {
            states: moments.iter().map(|moment| moment.state()).collect(),
            joined: 0,
        }
    }

    /// Whether no earlier run has reached this state. A run whose fault is still to come always counts as new.
    pub fn is_new(&mut self, run: &Run, at: At) -> bool {
        let new = !run.world.lock().has_met_fault() || self.states.insert(state_of(run, at));
        self.joined += usize::from(!new);
        new
    }
}

impl fmt::Display for KnownStates {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (states, joined) = (self.states.len(), self.joined);
        write!(
            formatter,
            "{states} states; {joined} lives went on as others"
        )
    }
}

/// Hashes all that the rest of a run depends on: its position in the scenario, the world, and the operator's in-memory
/// state.
fn state(at: At, world: &World, memories: &Memories) -> u64 {
    let mut state = DefaultHasher::new();
    at.hash(&mut state);
    world.hash(&mut state);
    format!("{memories:?}").hash(&mut state);
    state.finish()
}

fn state_of(run: &Run, at: At) -> u64 {
    state(at, &run.world.lock(), &run.context.clone_memories())
}

impl Checkpoint {
    fn state(&self) -> u64 {
        state(self.at, &self.world, &self.memories)
    }
}

/// A failure means that the state hash omits something that matters.
#[test]
fn runs_that_reach_the_same_state_continue_identically() {
    assert_same_continuation(vec![created(1), (Do::Spec(replicas(3)), End::Ready)]);
}

#[test]
fn runs_with_tls_that_reach_the_same_state_continue_identically() {
    let secure = Do::Create(secure(1));
    assert_same_continuation(vec![
        (secure, End::Ready),
        (Do::Spec(replicas(3)), End::Ready),
    ]);
}

/// Plays all runs to their end, including those that reach a known state.
fn assert_same_continuation(scenario: Scenario) {
    let moments = play(&scenario, plan).unwrap();
    let pairs = moments.windows(2);
    let mut next: HashMap<u64, Option<u64>> = pairs
        .map(|pair| (pair[0].state(), Some(pair[1].state())))
        .collect();
    let mut met = 0;
    let faults = faults_of(&moments, from(0));
    for (moment, fault) in faults.iter().step_by(faults.len() / LIVES) {
        let mut states = Vec::new();
        let mut note = |run: &Run, at| {
            if run.world.lock().has_met_fault() {
                states.push(state_of(run, at));
            }
            true
        };
        runtime().block_on(async {
            let mut run = Run::from(moment, *fault);
            run.play_on(&scenario, moment.at, &mut note).await.unwrap();
        });
        met += usize::from(states.iter().any(|state| next.contains_key(state)));
        for (at, state) in states.iter().enumerate() {
            let then = states.get(at + 1).copied();
            let before = next.insert(*state, then);
            assert!(before.is_none_or(|before| before == then), "{fault:?}");
        }
    }
    assert!(met > 0, "no two came to the same one");
}
