//! Plays scenarios: one operator process in one world, pass by pass.

use std::{rc::Rc, sync::Arc, time::Duration};

use crds::EtcdClusterStatus;
use jiff::Timestamp;
use kube::Client;
use operator::{
    lease::Fence,
    reconcile::{Context, Memories, PassOutcome, REST},
    telemetry::Telemetry,
};
use parking_lot::Mutex;
use planner::{
    Settings,
    observed::Observed,
    plan::{Plan, plan},
};

use crate::model::{
    CLUSTER_NAME,
    api::ModelApi,
    operator_settings,
    prefix_cache::play_cached,
    scenario::{Action, Expect, Scenario},
    world::{Fault, NAMESPACE, World, members::ModelEtcd},
};

/// Passes after which a step counts as stuck.
pub const MAX_PASSES: usize = 900;
/// The number of log lines in the report of a failure.
const REPORTED_LINES: usize = 60;

pub type Planner = fn(&Observed) -> Plan;

/// How far a scenario has been played, before a pass.
#[derive(Clone, Copy, Hash)]
pub struct Position {
    pub step: usize,
    /// The number of passes in this step so far.
    pub passes: usize,
    /// Until this time the cluster is reconciled only if its objects change.
    pub idle_until: Option<Timestamp>,
}

impl Position {
    fn start_of(step: usize) -> Self {
        Self {
            step,
            passes: 0,
            idle_until: None,
        }
    }
}

/// A saved state of a scenario, from which simulations can continue.
pub struct Checkpoint {
    pub position: Position,
    pub world: World,
    /// The operator's in-memory state.
    pub memories: Memories,
}

/// An operator process and the world that it manages.
pub struct Simulation {
    pub world: Arc<Mutex<World>>,
    pub context: Context<ModelEtcd>,
    pub planner: Planner,
}

impl Simulation {
    pub fn new(planner: Planner) -> Self {
        Self::in_world(World::new(), planner)
    }

    /// Continues from a checkpoint with a new operator process, which will hit `fault`.
    pub fn with_fault(checkpoint: &Checkpoint, fault: Fault) -> Self {
        let mut world = checkpoint.world.clone();
        world.fault = Some(fault);
        world.killed = Arc::default();
        Self::in_world(Arc::new(Mutex::new(world)), plan)
    }

    /// Continues from a checkpoint with the in-memory state that the operator had there.
    pub fn resume(checkpoint: &Checkpoint, planner: Planner) -> Self {
        let mut world = checkpoint.world.clone();
        world.killed = Arc::default();
        let mut sim = Self::in_world(Arc::new(Mutex::new(world)), planner);
        sim.context = sim.context.with_memories(checkpoint.memories.clone());
        sim
    }

    fn in_world(world: Arc<Mutex<World>>, planner: Planner) -> Self {
        let context = Self::new_operator(&world, planner);
        Self {
            world,
            context,
            planner,
        }
    }

    /// Creates a new operator process, without in-memory state.
    pub fn new_operator(world: &Arc<Mutex<World>>, planner: Planner) -> Context<ModelEtcd> {
        Self::new_operator_with_settings(world, planner, operator_settings())
    }

    pub fn new_operator_with_settings(
        world: &Arc<Mutex<World>>,
        planner: Planner,
        settings: Settings,
    ) -> Context<ModelEtcd> {
        let client = Client::new(ModelApi(world.clone()), NAMESPACE);
        Self::new_operator_with_client(client, world, planner, settings)
    }

    pub fn new_operator_with_client(
        client: Client,
        world: &Arc<Mutex<World>>,
        planner: Planner,
        settings: Settings,
    ) -> Context<ModelEtcd> {
        // The Lease never expires.
        let fence = Fence::open_for(Duration::from_secs(1 << 30));
        let etcd = ModelEtcd::new(world);
        let clock = world.clone();
        let certificates = world.lock().certificate_cache.clone();
        Context::new(client, etcd, settings, fence, Telemetry::new(), "model")
            .with_clock(Box::new(move || clock.lock().now()))
            .with_issue_fn(Box::new(move |request, now| {
                certificates.issue(request, now)
            }))
            .with_planner(planner)
    }

    /// The status of the EtcdCluster.
    pub fn status(&self) -> EtcdClusterStatus {
        let cluster = self.world.lock().cluster(CLUSTER_NAME).unwrap();
        cluster.status.unwrap()
    }

    /// Runs one pass, then one tick of the world. Returns `None` if the pass failed or the operator was killed.
    pub async fn reconcile(&mut self) -> Option<PassOutcome> {
        let killed = self.world.lock().killed.clone();
        let result = tokio::select! {
            result = self.context.run_pass(NAMESPACE, CLUSTER_NAME) => Some(result),
            () = killed.notified() => None,
        };
        if result.is_none() {
            self.context = Self::new_operator(&self.world, self.planner);
        }
        self.world.lock().tick();
        result?.ok()
    }

    pub fn apply(&self, action: &Action) {
        let mut world = self.world.lock();
        let line = format!("tick {}: action {action:?}", world.tick);
        world.log.push(line.chars().take(120).collect());
        action.apply_to(&mut world);
    }

    pub fn has_reached(&self, outcome: Option<PassOutcome>, expected: Expect) -> bool {
        expected.is_met(&self.world.lock(), outcome)
    }

    /// Fails with a report if an invariant has been violated.
    pub fn check_violations(&self) -> Result<(), String> {
        let violation = self.world.lock().violations.first().cloned();
        violation.map_or(Ok(()), |violation| Err(self.failure_report(&violation)))
    }

    /// Plays a scenario that must succeed.
    ///
    /// # Panics
    /// If it fails, with its log.
    pub async fn play(&mut self, scenario: &Scenario) {
        if let Err(report) = self.try_play(scenario).await {
            panic!("{report}");
        }
    }

    /// Plays a scenario to its end, and returns a checkpoint from before each pass.
    pub async fn try_play(&mut self, scenario: &Scenario) -> Result<Vec<Rc<Checkpoint>>, String> {
        self.apply(&scenario[0].0);
        self.record_from(scenario, Position::start_of(0)).await
    }

    /// Like [`Simulation::try_play`], from the position `start`.
    pub async fn record_from(
        &mut self,
        scenario: &Scenario,
        start: Position,
    ) -> Result<Vec<Rc<Checkpoint>>, String> {
        let mut checkpoints = Vec::new();
        let mut save_checkpoint = |sim: &Self, position| {
            checkpoints.push(Rc::new(Checkpoint {
                position,
                world: sim.world.lock().clone(),
                memories: sim.context.clone_memories(),
            }));
            true
        };
        self.play_from(scenario, start, &mut save_checkpoint)
            .await?;
        Ok(checkpoints)
    }

    /// Plays from `start` to the end, or until `should_continue` returns false. It is called before each pass.
    pub async fn play_from(
        &mut self,
        scenario: &Scenario,
        start: Position,
        should_continue: &mut dyn FnMut(&Self, Position) -> bool,
    ) -> Result<(), String> {
        // A new operator reconciles at once.
        let start = Position {
            idle_until: None,
            ..start
        };
        let mut is_step_done = self.play_step(scenario, start, should_continue).await?;
        for (step, (action, _)) in scenario.iter().enumerate().skip(start.step + 1) {
            if !is_step_done {
                break;
            }
            self.apply(action);
            let position = Position::start_of(step);
            is_step_done = self.play_step(scenario, position, should_continue).await?;
        }
        Ok(())
    }

    /// Plays on without further actions. The cluster must converge to its spec.
    pub async fn play_until_converged(&mut self) -> Result<(), String> {
        let scenario = vec![(Action::Reconcile(10), Expect::Ready)];
        self.play_from(&scenario, Position::start_of(0), &mut |_, _| true)
            .await
    }

    /// Plays one step. Returns whether it reached the end of the step.
    async fn play_step(
        &mut self,
        scenario: &Scenario,
        mut position: Position,
        should_continue: &mut dyn FnMut(&Self, Position) -> bool,
    ) -> Result<bool, String> {
        let (action, expected) = &scenario[position.step];
        let min_passes = action.min_passes();
        let mut reconciled_revision = None;
        loop {
            let (revision, now) = {
                let world = self.world.lock();
                (world.store.revision(), world.now())
            };

            // An idle cluster is reconciled when its objects change, or after the resync interval.
            position.idle_until = position
                .idle_until
                .filter(|until| reconciled_revision == Some(revision) && now < *until);
            if position.idle_until.is_some() && position.passes + 1 < min_passes {
                self.world.lock().tick();
                position.passes += 1;
                continue;
            }
            if !should_continue(self, position) {
                return Ok(false);
            }

            let outcome = self.reconcile().await;
            position.passes += 1;
            position.idle_until = (outcome == Some(PassOutcome::Resting)).then(|| now + REST);
            reconciled_revision = Some(revision);

            self.check_violations()?;
            if position.passes >= min_passes && self.has_reached(outcome, *expected) {
                return Ok(true);
            }
            if position.passes > MAX_PASSES {
                return Err(self.failure_report(&format!("{action:?} did not end as {expected:?}")));
            }
        }
    }

    /// The message, followed by the end of the log and the cluster's status.
    pub fn failure_report(&self, message: &str) -> String {
        let world = self.world.lock();
        let cluster = world
            .cluster(CLUSTER_NAME)
            .and_then(|cluster| cluster.status);
        let status = serde_json::to_string_pretty(&cluster).unwrap();

        // A stuck operator writes only the status, which would push earlier lines out of the report. A fault at such a
        // write is still shown.
        let is_shown = |line: &&String| !line.ends_with("etcdclusters/db/status ");
        let mut log: Vec<&str> = world
            .log
            .iter()
            .filter(is_shown)
            .map(String::as_str)
            .collect();
        log.drain(..log.len().saturating_sub(REPORTED_LINES));
        format!("{message}\n{}\n{status}", log.join("\n"))
    }
}

/// A runtime with a paused clock, so that a call that times out costs no real time.
pub fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .start_paused(true)
        .build()
        .unwrap()
}

/// Plays a scenario in a new world. Returns a checkpoint from before each pass, or the report of a failure.
pub fn try_play(scenario: &Scenario, planner: Planner) -> Result<Vec<Rc<Checkpoint>>, String> {
    play_cached(scenario, planner).map(|(_, checkpoints)| checkpoints)
}

/// Plays a scenario that must succeed, and returns its final state.
pub fn play_to_end(scenario: &Scenario) -> Simulation {
    let (sim, _) = play_cached(scenario, plan).unwrap_or_else(|report| panic!("{report}"));
    sim
}

/// Plays a scenario that must succeed, and returns the names in etcd's member list.
pub fn final_members(scenario: &Scenario) -> Vec<String> {
    let sim = play_to_end(scenario);
    sim.world.lock().member_names()
}
