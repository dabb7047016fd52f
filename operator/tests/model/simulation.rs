//! Plays scenarios: one operator process in a simulated cluster (`World`), one reconciliation ("pass") at a time.

use std::{rc::Rc, sync::Arc, time::Duration};

use crds::EtcdClusterStatus;
use jiff::Timestamp;
use kube::Client;
use operator::{
    lease::LeaseDeadline,
    reconcile::{Context, IDLE_INTERVAL as RESYNC_INTERVAL, Memories, PassOutcome},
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
    scenario::{Action, Expect, PASSES_TO_SYNC_STATUS, Scenario},
    world::{Fault, NAMESPACE, World, members::ModelEtcd},
};

/// A step that has not reached its expected state after this many passes counts as stuck.
pub const MAX_PASSES: usize = 900;
/// The number of log lines in the report of a failure.
const REPORTED_LINES: usize = 60;

/// The function that chooses the operator's next step: the real `plan`, or a deliberately broken one.
pub type Planner = fn(&Observed) -> Plan;

/// How far a scenario has been played, before a pass.
#[derive(Clone, Copy, Hash)]
pub struct Position {
    /// The index of the step in the scenario.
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
    pub operator: Context<ModelEtcd>,
    pub planner: Planner,
}

impl Simulation {
    /// An empty world, and an operator with the real planner.
    pub fn new() -> Self {
        Self::with_planner(plan)
    }

    pub fn with_planner(planner: Planner) -> Self {
        Self::in_world(World::new(), planner)
    }

    /// Continues from a checkpoint with a new operator process, which will hit `fault`.
    pub fn with_fault(checkpoint: &Checkpoint, fault: Fault) -> Self {
        let mut world = checkpoint.world.clone();
        world.fault = Some(fault);
        // A clone shares the original's notification, which must not carry a kill from one run to another.
        world.kill_signal = Arc::default();
        Self::in_world(Arc::new(Mutex::new(world)), plan)
    }

    /// Continues from a checkpoint with the in-memory state that the operator had there.
    pub fn resume(checkpoint: &Checkpoint, planner: Planner) -> Self {
        let mut world = checkpoint.world.clone();
        world.kill_signal = Arc::default();
        let mut sim = Self::in_world(Arc::new(Mutex::new(world)), planner);
        sim.operator = sim.operator.with_memories(checkpoint.memories.clone());
        sim
    }

    fn in_world(world: Arc<Mutex<World>>, planner: Planner) -> Self {
        let operator = Self::new_operator(&world, planner);
        Self {
            world,
            operator,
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
        // The fence allows writes while the operator holds its Lease: here for 34 years, so it never closes in a test.
        let fence = LeaseDeadline::valid_for(Duration::from_secs(1 << 30));
        let etcd = ModelEtcd::new(world);
        let world_for_clock = world.clone();
        let certificates = world.lock().certificate_cache.clone();
        Context::new(client, etcd, settings, fence, Telemetry::new(), "model")
            .with_clock(Box::new(move || world_for_clock.lock().now()))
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
        let kill_signal = self.world.lock().kill_signal.clone();
        let result_unless_killed = tokio::select! {
        result = self.operator.run_pass(NAMESPACE, CLUSTER_NAME) => Some(result),
        () = kill_signal.notified() => None,
        };
        // Kubernetes restarts a killed operator, which loses its in-memory state.
        if result_unless_killed.is_none() {
            self.operator = Self::new_operator(&self.world, self.planner);
        }
        self.world.lock().tick();
        // A killed pass and a failed pass both yield `None`.
        result_unless_killed?.ok()
    }

    /// Logs and performs an action, without reconciling.
    pub fn apply(&self, action: &Action) {
        let mut world = self.world.lock();
        let line = format!("tick {}: action {action:?}", world.tick);
        // The line is truncated, because an action may contain a whole spec.
        world.log.push(line.chars().take(120).collect());
        action.apply_to(&mut world);
    }

    pub fn has_reached(&self, outcome: Option<PassOutcome>, expected: Expect) -> bool {
        expected.is_met(&self.world.lock(), outcome)
    }

    /// Asserts that the operator has disarmed all of etcd's alarms.
    pub fn assert_no_alarms(&self) {
        let alarms = self.world.lock().alarm_count();
        assert_eq!(
            alarms,
            0,
            "{}",
            self.failure_report("the alarm was not disarmed")
        );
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
    pub async fn run_steps(&mut self, scenario: &Scenario) {
        if let Err(report) = self.try_run_steps(scenario).await {
            panic!("{report}");
        }
    }

    /// Plays a scenario to its end, and returns a checkpoint from before each pass.
    pub async fn try_run_steps(
        &mut self,
        scenario: &Scenario,
    ) -> Result<Vec<Rc<Checkpoint>>, String> {
        let (first_action, _) = &scenario[0];
        self.apply(first_action);
        self.try_run_steps_from(scenario, Position::start_of(0))
            .await
    }

    /// Like [`Simulation::try_run_steps`], from the position `start`.
    pub async fn try_run_steps_from(
        &mut self,
        scenario: &Scenario,
        start: Position,
    ) -> Result<Vec<Rc<Checkpoint>>, String> {
        let mut checkpoints = Vec::new();
        let mut save_checkpoint = |sim: &Self, position| {
            checkpoints.push(Rc::new(Checkpoint {
                position,
                world: sim.world.lock().clone(),
                memories: sim.operator.clone_memories(),
            }));
            // Recording never ends a run early.
            true
        };
        self.play_from(scenario, start, &mut save_checkpoint)
            .await?;
        Ok(checkpoints)
    }

    /// Plays from `start` to the end. Calls `should_continue` before each pass, and stops if that returns false.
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
        let mut is_stopped = !self.play_step(scenario, start, should_continue).await?;
        for (step, (action, _)) in scenario.iter().enumerate().skip(start.step + 1) {
            if is_stopped {
                break;
            }
            self.apply(action);
            let position = Position::start_of(step);
            is_stopped = !self.play_step(scenario, position, should_continue).await?;
        }
        Ok(())
    }

    /// Plays on without further actions. The cluster must converge to its spec.
    pub async fn play_until_converged(&mut self) -> Result<(), String> {
        let scenario =
            vec![Action::ReconcileTimes(PASSES_TO_SYNC_STATUS).then_wait_for(Expect::Ready)];
        let mut never_stop = |_: &Self, _: Position| true;
        self.play_from(&scenario, Position::start_of(0), &mut never_stop)
            .await
    }

    /// Plays one step. Returns true at the end of the step, and false if `should_continue` stopped the run.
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
            let (api_revision, now) = {
                let world = self.world.lock();
                (world.store.revision(), world.now())
            };

            // An idle period ends when the cluster's objects change, or after the resync interval.
            let is_unchanged = reconciled_revision == Some(api_revision);
            position.idle_until = position
                .idle_until
                .filter(|until| is_unchanged && now < *until);
            // While the operator would sleep, only advance the clock. The last required pass always reconciles.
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
            position.idle_until =
                (outcome == Some(PassOutcome::Idle)).then(|| now + RESYNC_INTERVAL);
            reconciled_revision = Some(api_revision);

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
        let status = world
            .cluster(CLUSTER_NAME)
            .and_then(|cluster| cluster.status);
        let status = serde_json::to_string_pretty(&status).unwrap();

        // A stuck operator writes only the status, which would push earlier lines out of the report. A fault at such a
        // write is still shown, because only the line of a completed write ends with a space.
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
pub fn paused_clock_runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .start_paused(true)
        .build()
        .unwrap()
}

/// Plays a scenario in a new world. Returns a checkpoint from before each pass, or the report of a failure.
pub fn try_run_scenario(scenario: &Scenario) -> Result<Vec<Rc<Checkpoint>>, String> {
    try_run_with_planner(scenario, plan)
}

/// Like [`try_run_scenario`], with a deliberately broken planner.
pub fn try_run_with_planner(
    scenario: &Scenario,
    planner: Planner,
) -> Result<Vec<Rc<Checkpoint>>, String> {
    play_cached(scenario, planner).map(|(_, checkpoints)| checkpoints)
}

/// Plays a scenario that must succeed, and returns its final state.
pub fn run_scenario(scenario: &Scenario) -> Simulation {
    let (sim, _) = play_cached(scenario, plan).unwrap_or_else(|report| panic!("{report}"));
    sim
}

/// Plays a scenario that must succeed, and returns the names in etcd's member list.
pub fn member_names_after(scenario: &Scenario) -> Vec<String> {
    let sim = run_scenario(scenario);
    sim.world.lock().member_names()
}
