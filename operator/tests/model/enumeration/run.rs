//! Plays one case: from a step of an operation, through its events, to the end of the remedy.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    hash::{DefaultHasher, Hash, Hasher},
    sync::Arc,
};

use operator::reconcile::{Memories, PassOutcome};
use parking_lot::Mutex;
use planner::{Settings, names::RETIRED};

use crate::model::{
    CLUSTER_NAME,
    api::Permission,
    enumeration::{
        events::{Applied, Event, cluster_of},
        judge::{self, Finding, Law, MINUTE, Suspicions},
        remedy::{follow_remedy, plan_and_keep_remedies as plan},
    },
    operator_settings,
    simulation::Simulation,
    world::{NAMESPACE, World},
};

/// The real operator runs its passes back to back. With one in each tick, healthy work would miss the deadline.
const PASSES_PER_TICK: usize = 4;
/// After this many ticks without a change, the clock advances by the operator's idle interval.
const QUIET_TICKS: u64 = 4;
const IDLE_TICKS: u64 = MINUTE / 2;
/// This covers the default `repair.unreachableTimeout` and the replacement after it.
const DEADLINE: u64 = 15 * MINUTE;
/// A learner gets `repair.learnerTimeout` in addition.
const LEARNER_TIMEOUT: u64 = 15 * MINUTE;
/// One remedy may lead to another.
const MAX_REMEDIES: usize = 3;

/// The hashes of the states that runs have reached.
pub type States = Mutex<HashSet<u64>>;

/// A moment of an operation, from which runs continue.
#[derive(Clone)]
pub struct Step {
    pub world: World,
    memories: Memories,
    is_resting: bool,
}

impl Step {
    pub fn first(world: World) -> Self {
        Self {
            world,
            memories: Memories::default(),
            is_resting: true,
        }
    }
}

/// How a wait for the operator has ended.
#[derive(PartialEq, Eq)]
pub enum End {
    Converged,
    /// The status asks a user to act, because of this.
    Reported(String),
    /// This is left undone at the deadline.
    Overdue(String),
    /// Another run has gone on from here.
    Known,
}

pub struct Run<'a> {
    pub sim: Simulation,
    /// Each finding, with its report.
    pub findings: BTreeMap<Finding, String>,
    pub passes: u64,
    /// The events that are not undone.
    events: Vec<Applied>,
    /// A run without these goes to its end, and writes reports.
    states: Option<&'a States>,
    suspicions: Suspicions,
    steps: Option<Vec<Step>>,
    upgrade: Option<(&'static str, &'static str)>,
    quiet_ticks: u64,
    /// Whether no member has served since the creation or a hibernation.
    is_resting: bool,
    remedies: usize,
}

impl<'a> Run<'a> {
    pub fn new(step: &Step, states: Option<&'a States>) -> Self {
        let mut world = step.world.clone();
        world.kill_signal = Arc::default();
        world.violations.clear();
        let world = Arc::new(Mutex::new(world));
        let operator = Simulation::new_operator(&world, plan).with_memories(step.memories.clone());
        Self {
            sim: Simulation {
                world,
                operator,
                planner: plan,
            },
            findings: BTreeMap::new(),
            passes: 0,
            events: Vec::new(),
            states,
            suspicions: Suspicions::default(),
            steps: None,
            upgrade: None,
            quiet_ticks: 0,
            is_resting: step.is_resting,
            remedies: 0,
        }
    }

    pub fn step(&self) -> Step {
        Step {
            world: self.sim.world.lock().clone(),
            memories: self.sim.operator.clone_memories(),
            is_resting: self.is_resting,
        }
    }

    /// Plays an operation. Returns its start, and the moment after each pass that changed more than the status.
    pub async fn record(&mut self) -> Vec<Step> {
        self.steps = Some(vec![self.step()]);
        self.settle().await;
        self.steps.take().unwrap()
    }

    /// Lets the events with these names happen, `gap` ticks apart, and judges all that follows. Returns false if one
    /// of them cannot happen.
    pub async fn play(
        &mut self,
        names: &[String],
        gap: u64,
        requests: &BTreeSet<Permission>,
    ) -> bool {
        let had_archiver = judge::archiver_status(&self.sim.world.lock())["phase"] == "Running";
        for (index, name) in names.iter().enumerate() {
            for _ in 0..if index == 0 { 0 } else { gap } {
                self.reconcile().await;
                self.tick();
            }
            let mut world = self.sim.world.lock();
            let event = Event::list(&world, requests)
                .into_iter()
                .find(|event| event.to_string() == *name);
            let Some(applied) = event.and_then(|event| event.apply(&mut world)) else {
                return false;
            };
            self.events.push(applied);
        }

        let mut end = self.settle().await;
        if end == End::Known {
            return true;
        }
        if let End::Overdue(undone) = &end
            && !self.is_mute()
        {
            self.find((Law::Deadline, undone.clone()));
        }
        if had_archiver && self.has_upgrade_stopped_archiver() {
            self.find((Law::Deadline, "an upgrade has stopped the archiver".into()));
        }
        self.look_a_day_ahead().await;

        while self.remedies < MAX_REMEDIES
            && follow_remedy(&mut self.events, &mut self.sim.world.lock())
        {
            self.remedies += 1;
            let line = format!("tick {}: REMEDY", self.sim.world.lock().tick);
            self.sim.world.lock().log.push(line);
            end = self.settle().await;
            if matches!(end, End::Converged | End::Known) {
                break;
            }
        }
        match end {
            End::Converged | End::Known => {}
            // This wait is a finding already.
            End::Overdue(_) if self.remedies == 0 => {}
            End::Reported(undone) | End::Overdue(undone) => self.find((Law::Remedy, undone)),
        }
        true
    }

    fn has_upgrade_stopped_archiver(&self) -> bool {
        let status = judge::archiver_status(&self.sim.world.lock());
        self.upgrade.is_some()
            && status["containerStatuses"][0]["state"]["waiting"]["reason"] == "ImagePullBackOff"
    }

    /// An operator that cannot read the EtcdCluster or write its status can report nothing.
    fn is_mute(&self) -> bool {
        let world = self.sim.world.lock();
        world.refused_permissions.iter().any(|(_, resource, verb)| {
            resource == "etcdclusters/status" || (resource == "etcdclusters" && verb == "get")
        })
    }

    /// Shows what the end of a retention deletes, in a copy of the world.
    async fn look_a_day_ahead(&mut self) {
        let pvcs = self
            .sim
            .world
            .lock()
            .store
            .list_objects("persistentvolumeclaims");
        if pvcs
            .iter()
            .all(|pvc| pvc["metadata"]["annotations"][RETIRED].is_null())
        {
            return;
        }
        let mut later = Run::new(&self.step(), self.states);
        later.sim.world.lock().skip_days(1);
        for _ in 0..2 * MINUTE {
            later.tick();
            later.reconcile().await;
            if later.quiet_ticks >= 2 {
                break;
            }
        }
        self.passes += later.passes;
        later.findings.retain(|(law, _), _| *law == Law::LastCopy);
        self.findings.append(&mut later.findings);
    }

    /// Reconciles until the cluster has converged, the status asks for a user, or the deadline has passed.
    pub async fn settle(&mut self) -> End {
        self.quiet_ticks = 0;
        let start = self.sim.world.lock().tick;
        loop {
            let has_rested = self.reconcile().await;
            if self.quiet_ticks == 0 && !self.is_new_state() {
                return End::Known;
            }
            if let Some(end) = self.end(start, has_rested) {
                return end;
            }
            self.tick();
        }
    }

    fn end(&self, start: u64, has_rested: bool) -> Option<End> {
        let world = self.sim.world.lock();
        let has_learner = world.health().learners > 0;
        let is_late =
            world.tick >= start + DEADLINE + if has_learner { LEARNER_TIMEOUT } else { 0 };
        if !is_late && (self.quiet_ticks < 2 || self.suspicions.is_open(world.tick)) {
            return None;
        }

        let members = judge::unfinished(&world, &self.events, self.is_resting);
        let is_reported = judge::is_stalled(&world)
            || (members.is_none() && judge::reports_backup_trouble(&world));
        // A stall from before a remedy may need its time to end.
        let is_lasting =
            is_late || self.quiet_ticks >= MINUTE * if self.remedies == 0 { 1 } else { 5 };
        match members.or_else(|| judge::unfinished_backups(&world)) {
            None if has_rested => Some(End::Converged),
            None => is_late.then(|| {
                End::Overdue("the operator fails or never rests, under a good status".into())
            }),
            Some(undone) if is_reported => is_lasting.then_some(End::Reported(undone)),
            Some(undone) => is_late.then_some(End::Overdue(undone)),
        }
    }

    fn is_new_state(&self) -> bool {
        let Some(states) = self.states else {
            return true;
        };
        let mut hasher = DefaultHasher::new();
        self.sim.world.lock().hash(&mut hasher);
        let rest = (
            self.sim.operator.clone_memories(),
            &self.events,
            self.remedies,
            self.is_resting,
        );
        format!("{rest:?}").hash(&mut hasher);
        states.lock().insert(hasher.finish())
    }

    /// Runs the passes of one tick, and judges them. Returns whether the last found nothing to do.
    async fn reconcile(&mut self) -> bool {
        self.follow_upgrade();
        let mut outcome = Some(PassOutcome::Again);
        for _ in 0..PASSES_PER_TICK {
            if outcome == Some(PassOutcome::Again) {
                outcome = self.pass().await;
            }
        }

        let world = self.sim.world.lock();
        let lasting = self.suspicions.update(judge::untruths(&world), world.tick);
        drop(world);
        if !self.is_mute() {
            lasting.into_iter().for_each(|finding| self.find(finding));
        }
        matches!(outcome, Some(PassOutcome::Idle | PassOutcome::Waiting))
    }

    async fn pass(&mut self) -> Option<PassOutcome> {
        let (before, log_length) = {
            let mut world = self.sim.world.lock();
            // What a tick finds may be the doing of an event.
            world
                .violations
                .retain(|violation| violation.contains("second cluster"));
            (world.copies(), world.log.len())
        };
        let outcome = self
            .sim
            .operator
            .run_pass(NAMESPACE, CLUSTER_NAME)
            .await
            .ok();
        self.passes += 1;

        let mut world = self.sim.world.lock();

        let has_changed = world.log[log_length..]
            .iter()
            .any(|line| !line.ends_with("/status "));
        let lost = has_changed
            .then(|| judge::lost_copy(&before, &world.copies()))
            .flatten();
        // A cut-over can begin and end within one tick.
        world.check_restores();
        let violations = std::mem::take(&mut world.violations);
        drop(world);
        let violations = violations
            .into_iter()
            .map(|text| (Law::Invariant, without_numbers(&text)));
        lost.into_iter()
            .chain(violations)
            .for_each(|finding| self.find(finding));

        if has_changed {
            self.quiet_ticks = 0;
            if let Some(mut steps) = self.steps.take() {
                steps.push(self.step());
                self.steps = Some(steps);
            }
        }
        outcome
    }

    fn tick(&mut self) {
        let mut world = self.sim.world.lock();
        let ticks = if self.quiet_ticks < QUIET_TICKS {
            1
        } else {
            IDLE_TICKS
        };
        let revision = world.store.revision();
        world.tick += ticks - 1;
        world.tick();
        self.quiet_ticks = if world.store.revision() == revision {
            self.quiet_ticks + ticks
        } else {
            0
        };
        let is_hibernated = cluster_of(&world)["spec"]["hibernated"] == true;
        self.is_resting = is_hibernated || (self.is_resting && !world.accepts_writes());
    }

    fn follow_upgrade(&mut self) {
        let upgrade = self.sim.world.lock().operator_upgrade;
        if std::mem::replace(&mut self.upgrade, upgrade) != upgrade {
            let settings = upgrade.map_or_else(operator_settings, |(image, version)| Settings {
                server_image: image.into(),
                version: version.into(),
                ..operator_settings()
            });
            self.sim.operator =
                Simulation::new_operator_with_settings(&self.sim.world, plan, settings);
        }
    }

    fn find(&mut self, finding: Finding) {
        if !self.findings.contains_key(&finding) {
            let tick = self.sim.world.lock().tick;
            let report = self.states.is_none().then(|| {
                self.sim
                    .failure_report(&format!("tick {tick}: {finding:?}"))
            });
            self.findings.insert(finding, report.unwrap_or_default());
        }
    }
}

/// The start of a message, alike for all members and counts.
pub fn without_numbers(message: &str) -> String {
    message
        .replace(|letter: char| letter.is_ascii_digit(), "N")
        .chars()
        .take(100)
        .collect()
}
