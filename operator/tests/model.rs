//! Runs the operator against a model of Kubernetes and etcd. Each scenario is repeated with one fault at each call.
//!
//! The operator's own code runs. Its requests go as HTTP to an in-memory API server, and its etcd calls to a model of
//! membership. Pods start by the same decision table that `cairn` uses. After each reconciliation (a "pass") the world
//! advances by one tick.
//!
//! The invariants are checked at each tick: no cluster is bootstrapped twice, no empty disk joins twice, the operator
//! loses no quorum, and the PodDisruptionBudget is correct. At the end the cluster must match its spec, or a condition
//! must say what to do.

mod access;
mod alike;
mod api;
mod backups;
mod beginnings;
mod certificates;
mod common;
mod cost;
mod defrag;
mod edited;
mod lead;
mod level;
mod nodes;
mod real;
mod recover;
mod repair;
mod reporting;
mod rights;
mod roll;
mod space;
mod still;
mod storage;
mod strangers;
mod together;
mod wal;
mod walk;
mod world;

use std::{
    rc::Rc,
    sync::{Arc, LazyLock},
    time::Duration,
};

use alike::KnownStates;
use contract::Action;
use crds::{
    EtcdCluster, EtcdClusterSpec,
    cluster::Services,
    manifests,
    status::{Phase, condition},
};
use jiff::Timestamp;
use kube::{Client, CustomResourceExt};
use operator::{
    Error, kind,
    lease::{Candidate, Fence, LENGTH},
    reconcile::{Context, Memories, PassOutcome, REST},
    telemetry::Telemetry,
};
use parking_lot::Mutex;
use planner::{
    Settings, names,
    observed::Observed,
    plan::{Plan, Step, plan},
    versions::Release,
};
use serde_json::json;
use world::{Fate, Fault, Members, NAMESPACE, World};

/// The fault matrix spends half of its time allocating and freeing objects.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

const NAME: &str = "db";
/// Passes after which a scenario counts as stuck.
const PASSES: usize = 900;

/// An action of a user, or a failure, in a scenario.
#[derive(Clone, Debug)]
enum Do {
    Create(Box<EtcdClusterSpec>),
    Spec(fn(&mut EtcdClusterSpec)),
    Delete,
    /// Deletes and recreates the EtcdCluster, before the garbage collector has removed anything.
    Replace(Box<EtcdClusterSpec>),
    WipeStatus,
    DeletePod(&'static str),
    DeleteAllPods,
    DeleteSet(&'static str),
    DeleteRecord(&'static str),
    DeleteClaim(&'static str),
    EmptyDisk(&'static str),
    /// Removes a member from etcd manually, bypassing the operator.
    RemoveMember(&'static str),
    /// The member never catches up.
    Slow(&'static str),
    Cordon(&'static str),
    /// Deletes data, so that this many MiB of the member's database are free.
    Free(&'static str, u64),
    /// Any other change of the world.
    Hand(fn(&mut World)),
    /// From now on servers run out of memory unless their limit is 4Gi.
    Hunger,
    /// Sets an annotation of the EtcdCluster. `None` removes it.
    Annotate(&'static str, Option<&'static str>),
    DeleteSecret(&'static str),
    /// Requests a CA rotation.
    Rotate(&'static str),
    /// Runs at least this many passes.
    Passes(usize),
}

/// The state that a step of a scenario must reach.
#[derive(Clone, Copy, Debug)]
enum End {
    Ready,
    Stalled(&'static str),
    /// The cluster is hibernated, and no pod runs.
    Asleep,
    /// The operator is idle, and the condition MembersUpdated has this reason.
    Rests(&'static str),
    Gone,
    /// Ready, after this many defragmentation runs, and no database has free space.
    Defragmented(usize),
    /// The predicate holds.
    When(fn(&World) -> bool),
    /// Any state.
    Any,
}

type Scenario = Vec<(Do, End)>;
type Planner = fn(&Observed) -> Plan;

/// Hypothetical future releases.
const RELEASES: &[Release] = &[
    Release {
        cairn: (0, 1),
        etcd: (3, 7),
    },
    Release {
        cairn: (0, 2),
        etcd: (3, 7),
    },
    Release {
        cairn: (0, 3),
        etcd: (3, 8),
    },
];

fn settings() -> Settings {
    Settings {
        server_image: "cairn".into(),
        version: "0.1.0".into(),
        releases: RELEASES,
        cluster_domain: "cluster.local".into(),
        namespace: "cairn-system".into(),
        watches_all_namespaces: true,
    }
}

/// A spec without TLS. TLS takes many more calls and changes little else, so only its own scenarios use it.
fn sized(replicas: i32) -> Box<EtcdClusterSpec> {
    let mut spec = EtcdClusterSpec {
        replicas,
        ..EtcdClusterSpec::default()
    };
    spec.tls.enabled = Some(false);
    Box::new(spec)
}

fn created(replicas: i32) -> (Do, End) {
    (Do::Create(sized(replicas)), End::Ready)
}

/// The position of a run in its scenario, before a pass.
#[derive(Clone, Copy, Hash)]
struct At {
    step: usize,
    /// The number of passes in this step so far.
    passes: usize,
    /// Until this time the cluster is reconciled only if its objects change.
    rests: Option<Timestamp>,
}

impl At {
    fn beginning_of(step: usize) -> Self {
        Self {
            step,
            passes: 0,
            rests: None,
        }
    }
}

/// A saved state of a scenario, from which runs can continue.
struct Checkpoint {
    at: At,
    world: World,
    memories: Memories,
}

struct Run {
    world: Arc<Mutex<World>>,
    context: Context<Members>,
    planner: Planner,
}

impl Run {
    fn new(planner: Planner) -> Self {
        Self::on(World::new(), planner)
    }

    /// Continues from a checkpoint with a new operator process, which will hit `fault`.
    fn from(moment: &Checkpoint, fault: Fault) -> Self {
        let mut world = moment.world.clone();
        world.fault = Some(fault);
        world.killed = Arc::default();
        Self::on(Arc::new(Mutex::new(world)), plan)
    }

    /// Continues from a checkpoint with the in-memory state that the operator had there.
    fn back_at(moment: &Checkpoint, planner: Planner) -> Self {
        let mut world = moment.world.clone();
        world.killed = Arc::default();
        let mut run = Self::on(Arc::new(Mutex::new(world)), planner);
        run.context = run.context.with_memories(moment.memories.clone());
        run
    }

    fn on(world: Arc<Mutex<World>>, planner: Planner) -> Self {
        let context = Self::operator(&world, planner);
        Self {
            world,
            context,
            planner,
        }
    }

    /// Creates a new operator process, without in-memory state.
    fn operator(world: &Arc<Mutex<World>>, planner: Planner) -> Context<Members> {
        Self::operator_with(world, planner, settings())
    }

    fn operator_with(
        world: &Arc<Mutex<World>>,
        planner: Planner,
        settings: Settings,
    ) -> Context<Members> {
        let client = Client::new(api::Api(world.clone()), NAMESPACE);
        Self::operator_at(client, world, planner, settings)
    }

    fn operator_at(
        client: Client,
        world: &Arc<Mutex<World>>,
        planner: Planner,
        settings: Settings,
    ) -> Context<Members> {
        let fence = Fence::open_for(Duration::from_secs(1 << 30));
        let members = Members::of(world);
        let clock = world.clone();
        let context = Context::new(client, members, settings, fence, Telemetry::new(), "model");
        let context = context.with_clock(Box::new(move || clock.lock().now()));
        let mints = world.lock().mints.clone();
        let context = context.with_issue_fn(Box::new(move |order, now| mints.mint(order, now)));
        context.with_planner(planner)
    }

    async fn pass(&mut self) -> Option<PassOutcome> {
        let killed = self.world.lock().killed.clone();
        let passed = tokio::select! {
            passed = self.context.run_pass(NAMESPACE, NAME) => Some(passed),
            () = killed.notified() => None,
        };
        let passed = match passed {
            Some(passed) => passed.ok(),
            None => {
                self.context = Self::operator(&self.world, self.planner);
                None
            }
        };
        self.world.lock().tick();
        passed
    }

    fn act(&self, what: &Do) {
        let mut world = self.world.lock();
        let line = format!("tick {}: action {what:?}", world.tick);
        world.log.push(line.chars().take(120).collect());
        let key =
            |plural: &str, name: &str| (plural.to_owned(), NAMESPACE.to_owned(), name.to_owned());
        match what {
            Do::Create(spec) | Do::Replace(spec) => {
                world.store.objects.remove(&key("etcdclusters", NAME));
                let object = EtcdCluster::new(NAME, spec.as_ref().clone());
                let object = serde_json::to_value(object).unwrap();
                world.store.create("etcdclusters", NAMESPACE, object);
            }
            Do::Spec(change) => {
                let mut spec = world.cluster(NAME).unwrap().spec;
                change(&mut spec);
                world
                    .store
                    .change("etcdclusters", NAMESPACE, NAME, |object| {
                        object["spec"] = serde_json::to_value(&spec).unwrap();
                    });
            }
            Do::Delete => {
                world.store.objects.remove(&key("etcdclusters", NAME));
            }
            Do::WipeStatus => world
                .store
                .change("etcdclusters", NAMESPACE, NAME, |object| {
                    object["status"] = json!({});
                }),
            Do::DeletePod(name) => world.delete_pod(name),
            Do::DeleteAllPods => world.delete_all_pods(),
            Do::DeleteSet(name) => {
                world.store.objects.remove(&key("statefulsets", name));
            }
            Do::DeleteRecord(name) => {
                world.store.objects.remove(&key("configmaps", name));
            }
            Do::DeleteClaim(name) => world.delete_claim(name),
            Do::EmptyDisk(name) => world.empty_disk(name),
            Do::RemoveMember(name) => world.remove_member(name),
            Do::Slow(name) => {
                world.slow.insert((*name).to_owned());
            }
            Do::Free(name, mebibytes) => {
                let (space, member) = world.space(name);
                space.set_free(member, *mebibytes);
            }
            Do::Annotate(key, value) => {
                world
                    .store
                    .change("etcdclusters", NAMESPACE, NAME, |object| {
                        let annotations = &mut object["metadata"]["annotations"];
                        match value {
                            Some(value) => annotations[*key] = json!(value),
                            None => _ = annotations.as_object_mut().unwrap().remove(*key),
                        }
                    });
            }
            Do::Cordon(pod) => {
                world.cordon_node_of(pod);
            }
            Do::Hand(change) => change(&mut world),
            Do::Hunger => world.hungry = true,
            Do::DeleteSecret(name) => {
                world.store.objects.remove(&key("secrets", name));
                world.books.allowed += usize::from(name.ends_with("-ca"));
            }
            Do::Rotate(when) => {
                world.books.allowed += 1;
                world
                    .store
                    .change("etcdclusters", NAMESPACE, NAME, |object| {
                        object["metadata"]["annotations"]["cairn.dev/rotate-ca"] = json!(when);
                    });
            }
            Do::Passes(_) => {}
        }
    }

    fn has_ended(&self, passed: Option<PassOutcome>, end: End) -> bool {
        if let End::Defragmented(runs) = end {
            return self.has_ended(passed, End::Ready)
                && self.runs().len() == runs
                && self.world.lock().is_packed();
        }
        let world = self.world.lock();
        let Some(cluster) = world.cluster(NAME) else {
            return matches!(end, End::Gone)
                && passed == Some(PassOutcome::Gone)
                && world.store.all("pods").is_empty();
        };
        let status = cluster.status.clone().unwrap_or_default();
        let find = |name: &str| {
            status
                .conditions
                .iter()
                .find(|found| found.type_ == name)
                .cloned()
        };
        let current = status.observed_generation == cluster.metadata.generation;
        let is_false = |name| find(name).is_some_and(|found| found.status == "False");
        match end {
            End::Ready => {
                let members = usize::try_from(cluster.spec.replicas).unwrap();
                passed == Some(PassOutcome::Resting)
                    && current
                    && world.is_tidy(members)
                    && status.phase == Some(Phase::Running)
                    && status.replicas == cluster.spec.replicas
                    && status.operation.is_none()
                    && find(condition::READY).is_some_and(|found| found.status == "True")
                    && find(condition::MEMBERS_UPDATED).is_some_and(|found| found.status == "True")
                    && is_false(condition::RECONCILING)
                    && is_false(condition::STALLED)
            }
            End::Asleep => {
                passed == Some(PassOutcome::Resting)
                    && current
                    && status.phase == Some(Phase::Hibernated)
                    && find(condition::READY).is_some_and(|found| found.status == "True")
                    && is_false(condition::AVAILABLE)
                    && is_false(condition::RECONCILING)
                    && is_false(condition::STALLED)
                    && world.store.all("pods").is_empty()
                    && world.store.all("poddisruptionbudgets").is_empty()
            }
            End::Rests(reason) => {
                passed == Some(PassOutcome::Resting)
                    && current
                    && find(condition::MEMBERS_UPDATED).is_some_and(|found| found.reason == reason)
            }
            End::Stalled(reason) => {
                current
                    && find(condition::STALLED)
                        .is_some_and(|found| found.status == "True" && found.reason == reason)
            }
            End::Gone | End::Defragmented(_) => false,
            End::When(holds) => holds(&world),
            End::Any => true,
        }
    }

    /// Plays a scenario that must succeed.
    ///
    /// # Panics
    /// If it fails, with its log.
    async fn live(&mut self, scenario: &Scenario) {
        let played = self.play(scenario).await;
        played.unwrap_or_else(|story| panic!("{story}"));
    }

    /// Plays a scenario to its end, and returns a checkpoint from before each pass.
    async fn play(&mut self, scenario: &Scenario) -> Result<Vec<Rc<Checkpoint>>, String> {
        self.act(&scenario[0].0);
        self.play_keeping(scenario, At::beginning_of(0)).await
    }

    /// Like [`Run::play`], starting at `at`.
    async fn play_keeping(
        &mut self,
        scenario: &Scenario,
        at: At,
    ) -> Result<Vec<Rc<Checkpoint>>, String> {
        let mut moments = Vec::new();
        let mut keep = |run: &Self, at| {
            moments.push(Rc::new(Checkpoint {
                at,
                world: run.world.lock().clone(),
                memories: run.context.clone_memories(),
            }));
            true
        };
        self.play_on(scenario, at, &mut keep).await?;
        Ok(moments)
    }

    /// Plays from `at` to the end, or until `goes_on` returns false. It is called before each pass.
    async fn play_on(
        &mut self,
        scenario: &Scenario,
        at: At,
        goes_on: &mut dyn FnMut(&Self, At) -> bool,
    ) -> Result<(), String> {
        // A new operator reconciles at once.
        let at = At { rests: None, ..at };
        let mut goes = self.play_step(scenario, at, goes_on).await?;
        for (step, (what, _)) in scenario.iter().enumerate().skip(at.step + 1) {
            if !goes {
                break;
            }
            self.act(what);
            let at = At::beginning_of(step);
            goes = self.play_step(scenario, at, goes_on).await?;
        }
        Ok(())
    }

    /// Plays one step. Returns whether it reached the end of the step.
    async fn play_step(
        &mut self,
        scenario: &Scenario,
        mut at: At,
        goes_on: &mut dyn FnMut(&Self, At) -> bool,
    ) -> Result<bool, String> {
        let (what, end) = &scenario[at.step];
        let least = match what {
            Do::Passes(count) => *count,
            _ => 2,
        };
        let mut seen = None;
        loop {
            let (objects, now) = {
                let world = self.world.lock();
                (world.store.seen(), world.now())
            };
            // An idle cluster is reconciled when its objects change, or after the resync interval.
            at.rests = at
                .rests
                .filter(|until| seen == Some(objects) && now < *until);
            if at.rests.is_some() && at.passes + 1 < least {
                self.world.lock().tick();
                at.passes += 1;
                continue;
            }
            if !goes_on(self, at) {
                return Ok(false);
            }
            let passed = self.pass().await;
            at.passes += 1;
            at.rests = (passed == Some(PassOutcome::Resting)).then(|| now + REST);
            seen = Some(objects);
            let broken = self.world.lock().broken.first().cloned();
            if let Some(broken) = broken {
                return Err(self.story(&broken));
            }
            if at.passes >= least && self.has_ended(passed, *end) {
                return Ok(true);
            }
            if at.passes > PASSES {
                return Err(self.story(&format!("{what:?} did not end as {end:?}")));
            }
        }
    }

    fn story(&self, what: &str) -> String {
        let world = self.world.lock();
        let cluster = world.cluster(NAME).and_then(|cluster| cluster.status);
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
        log.drain(..log.len().saturating_sub(60));
        format!("{what}\n{}\n{status}", log.join("\n"))
    }
}

/// Plays on without further events. The cluster must converge to its spec.
async fn play_until_converged(run: &mut Run) -> Result<(), String> {
    let peace = vec![(Do::Passes(10), End::Ready)];
    run.play_step(&peace, At::beginning_of(0), &mut |_, _| true)
        .await
        .map(drop)
}

/// A runtime with a paused clock, so that a call that times out costs no real time.
fn runtime() -> tokio::runtime::Runtime {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_all().start_paused(true).build().unwrap()
}

fn play(scenario: &Scenario, planner: Planner) -> Result<Vec<Rc<Checkpoint>>, String> {
    beginnings::play(scenario, planner).map(|(_, moments)| moments)
}

/// Plays a scenario that must succeed, and returns its final state.
fn play_to_end(scenario: &Scenario) -> Run {
    let played = beginnings::play(scenario, plan);
    played.unwrap_or_else(|story| panic!("{story}")).0
}

const FATES: [Fate; 7] = [
    Fate::KillBefore,
    Fate::KillAfter,
    Fate::Refuse(409),
    Fate::Refuse(429),
    Fate::Refuse(500),
    Fate::Hang,
    Fate::LoseAnswer,
];

/// Where faults are injected: from the step `from` on, at every n-th mutating call (`changes`) and at every n-th call
/// of any kind (`calls`).
#[derive(Clone, Copy)]
struct Faults {
    from: usize,
    changes: usize,
    calls: usize,
}

/// The number of faults per scenario by default. `make operator-faults` injects them all.
const SAMPLE: usize = 4;

/// How many faults are injected, as `CAIRN_FAULTS` selects.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FaultCoverage {
    /// `none`: no faults, and fewer event timings.
    Least,
    /// Unset: a sample of the faults.
    Sample,
    /// `all`, as in `make operator-faults`.
    Most,
}

static FAULT_COVERAGE: LazyLock<FaultCoverage> =
    LazyLock::new(|| match std::env::var("CAIRN_FAULTS").as_deref() {
        Err(_) => FaultCoverage::Sample,
        Ok("none") => FaultCoverage::Least,
        Ok("all") => FaultCoverage::Most,
        Ok(other) => panic!("CAIRN_FAULTS={other}: none, all, or leave it unset"),
    });

/// The numbers of passes after which a test injects its next event.
fn moments(end: usize, every: usize) -> impl Iterator<Item = usize> {
    let thinner = match *FAULT_COVERAGE {
        FaultCoverage::Least => 4,
        FaultCoverage::Sample | FaultCoverage::Most => 1,
    };
    (1..end).step_by(thinner * every)
}

/// Plays a scenario without faults, and then once for each fault. Mutating calls get every kind of fault. Calls of any
/// kind get an operator crash, an error and a timeout. Each run starts from the checkpoint before the pass that makes
/// the call, because everything before it is the same.
fn play_with_faults(name: &str, scenario: &Scenario, faults: Faults) {
    let faults = match *FAULT_COVERAGE {
        FaultCoverage::Most => Faults {
            changes: 1,
            calls: 7,
            ..faults
        },
        _ => faults,
    };
    let moments = play(scenario, plan).unwrap_or_else(|story| panic!("{name}: {story}"));
    if *FAULT_COVERAGE == FaultCoverage::Most {
        real::play_with_faults(name, scenario, faults.from);
    }
    let all = faults_of(&moments, faults);
    let every = match *FAULT_COVERAGE {
        FaultCoverage::Most => 1,
        FaultCoverage::Least => return,
        FaultCoverage::Sample => (all.len() / SAMPLE).max(1),
    };
    // Otherwise the sample would always pick the same kind of fault.
    let every = every + usize::from(every.is_multiple_of(FATES.len()));
    println!("{name}: {} faults, each {every}th is met", all.len());
    let mut known = KnownStates::of(&moments);
    for (moment, fault) in all.iter().step_by(every) {
        let mut goes_on = |run: &Run, at| known.is_new(run, at);
        let played = runtime().block_on(async {
            let mut run = Run::from(moment, *fault);
            run.play_on(scenario, moment.at, &mut goes_on).await
        });
        played.unwrap_or_else(|story| panic!("{name} with {fault:?}: {story}"));
    }
    println!("{name}: {known}");
}

/// Lists every fault to inject, each with the checkpoint before the pass that hits it.
fn faults_of(moments: &[Rc<Checkpoint>], faults: Faults) -> Vec<(&Checkpoint, Fault)> {
    let mut all = Vec::new();
    for pair in moments.windows(2) {
        let (moment, next): (&Checkpoint, &Checkpoint) = (&pair[0], &pair[1]);
        if moment.at.step < faults.from {
            continue;
        }
        let mut each = |from: u64, to: u64, every: usize, changes: bool, fates: &[Fate]| {
            for at in (from + 1..=to).filter(|at| at % u64::try_from(every).unwrap() == 0) {
                let met = fates.iter().map(|&fate| Fault { at, changes, fate });
                all.extend(met.map(|fault| (moment, fault)));
            }
        };
        let (before, after) = (&moment.world, &next.world);
        each(before.changes, after.changes, faults.changes, true, &FATES);
        let fates = [Fate::KillBefore, Fate::Refuse(500), Fate::Hang];
        each(before.calls, after.calls, faults.calls, false, &fates);
    }
    all
}

/// Faults from this step on, at every mutating call and at some others.
fn from(from: usize) -> Faults {
    Faults {
        from,
        changes: 1,
        calls: 23,
    }
}

/// Faults from this step on at fewer calls, for repetitive scenarios.
fn some(from: usize) -> Faults {
    Faults {
        from,
        changes: 4,
        calls: 101,
    }
}

#[test]
fn one_member_is_created() {
    play_with_faults(
        "create 1",
        &vec![created(1)],
        Faults {
            from: 0,
            changes: 1,
            calls: 3,
        },
    );
}

#[test]
fn three_members_are_created() {
    play_with_faults("create 3", &vec![created(3)], from(0));
}

#[test]
fn five_members_are_created() {
    play_with_faults("create 5", &vec![created(5)], some(0));
}

#[test]
fn a_cluster_grows_from_one_to_three_to_five() {
    let scenario = vec![
        created(1),
        (Do::Spec(|spec| spec.replicas = 3), End::Ready),
        (Do::Spec(|spec| spec.replicas = 5), End::Ready),
    ];
    play_with_faults("grow", &scenario, from(1));
}

fn replicas(count: i32) -> fn(&mut EtcdClusterSpec) {
    match count {
        1 => |spec| spec.replicas = 1,
        3 => |spec| spec.replicas = 3,
        5 => |spec| spec.replicas = 5,
        7 => |spec| spec.replicas = 7,
        9 => |spec| spec.replicas = 9,
        other => panic!("{other} members"),
    }
}

#[test]
fn a_cluster_shrinks_from_five_to_three_to_one() {
    let scenario = vec![
        created(5),
        (Do::Spec(replicas(3)), End::Ready),
        (Do::Spec(replicas(1)), End::Ready),
    ];
    play_with_faults("shrink", &scenario, from(1));
}

#[test]
fn every_size_is_reached_from_every_other() {
    for from in [1, 3, 5, 7, 9] {
        for to in [1, 3, 5, 7, 9] {
            let scenario = vec![
                created(from),
                (Do::Spec(replicas(to)), End::Ready),
                (Do::Spec(replicas(from)), End::Ready),
            ];
            play(&scenario, plan).unwrap_or_else(|story| panic!("{from} to {to}: {story}"));
        }
    }
}

#[test]
fn two_learners_join_at_once_and_the_number_of_voters_is_even_for_a_moment_only() {
    runtime().block_on(async {
        let mut run = Run::new(plan);
        run.play(&vec![created(3)]).await.unwrap();
        run.act(&Do::Spec(replicas(5)));
        let (mut together, mut even) = (false, 0);
        for _ in 0..200 {
            run.pass().await;
            let (voters, learners) = run.world.lock().counts();
            together |= learners == 2;
            even += usize::from(voters % 2 == 0);
        }
        assert!(together, "{}", run.story("one by one"));
        // The second promotion follows the first, and the steps that send clients to the first new voter.
        assert!(
            even <= 6,
            "{}",
            run.story(&format!("even for {even} passes"))
        );
        assert_eq!(run.world.lock().counts(), (5, 0));
    });
}

#[test]
fn members_that_do_not_serve_yet_hold_up_no_pass() {
    let mut spec = sized(1);
    spec.tls.enabled = Some(true);
    runtime().block_on(async {
        let mut run = Run::new(plan);
        let founded = vec![(Do::Create(spec), End::Ready)];
        run.play(&founded).await.unwrap();
        run.act(&Do::Spec(replicas(3)));
        let (mut passed, mut longest) = (None, Duration::ZERO);
        for _ in 0..PASSES {
            let began = tokio::time::Instant::now();
            passed = run.pass().await;
            longest = longest.max(began.elapsed());
            if run.has_ended(passed, End::Ready) {
                break;
            }
        }
        assert!(run.has_ended(passed, End::Ready), "{}", run.story("stuck"));
        // The new members were queried, with one timeout of a second for all of them.
        let second = Duration::from_secs(1)..Duration::from_millis(1100);
        assert!(second.contains(&longest), "a pass took {longest:?}");
    });
}

#[test]
fn a_change_of_mind_at_any_moment_ends_as_the_spec_says() {
    for (before, first, then) in [
        (3, 5, 3),
        (5, 3, 5),
        (1, 3, 1),
        (3, 1, 3),
        (3, 1, 5),
        (3, 7, 1),
    ] {
        for passes in moments(90, 5) {
            let scenario = vec![
                created(before),
                (Do::Spec(replicas(first)), End::Any),
                (Do::Passes(passes), End::Any),
                (Do::Spec(replicas(then)), End::Ready),
            ];
            play(&scenario, plan).unwrap_or_else(|story| {
                panic!("{before} to {first}, after {passes} passes to {then}: {story}")
            });
        }
    }
    let scenario = vec![
        created(3),
        (Do::Spec(replicas(5)), End::Any),
        (Do::Passes(24), End::Any),
        (Do::Spec(replicas(3)), End::Ready),
    ];
    play_with_faults("change of mind", &scenario, some(1));
}

#[test]
fn of_two_learners_one_stays_when_the_spec_asks_for_one() {
    let scenario = vec![
        created(3),
        (Do::Slow("db-4"), End::Any),
        (Do::Spec(replicas(5)), End::Any),
        (Do::Passes(30), End::Any),
        (Do::RemoveMember("db-2"), End::Any),
        (Do::Spec(replicas(3)), End::Ready),
    ];
    let run = play_to_end(&scenario);
    assert_eq!(run.world.lock().names(), ["db-0", "db-1", "db-3"]);
    play_with_faults("one learner too many", &scenario, some(2));
}

#[test]
fn a_learner_that_does_not_catch_up_is_given_up_and_another_one_tried() {
    let scenario = vec![
        created(1),
        (Do::Slow("db-2"), End::Any),
        (Do::Spec(replicas(3)), End::Ready),
    ];
    runtime().block_on(async {
        let mut run = Run::new(plan);
        run.play(&scenario).await.unwrap();
        let members = run
            .world
            .lock()
            .cluster(NAME)
            .unwrap()
            .status
            .unwrap()
            .members;
        let names: Vec<String> = members.into_iter().map(|member| member.name).collect();
        assert_eq!(names, ["db-0", "db-1", "db-3"]);
        let kept = run
            .world
            .lock()
            .store
            .get("persistentvolumeclaims", NAMESPACE, "db-2")
            .cloned();
        assert_eq!(kept, None);
    });
    play_with_faults(
        "slow learner",
        &scenario,
        Faults {
            from: 2,
            changes: 3,
            calls: 401,
        },
    );
}

/// A new member that is not scheduled blocks nothing, so neither it nor the member that joins with it is abandoned.
#[test]
fn an_unscheduled_new_member_is_not_abandoned() {
    let scenario = vec![
        created(1),
        (
            Do::Hand(|world| _ = world.frozen.insert("db-2".into())),
            End::Any,
        ),
        (Do::Spec(replicas(3)), End::Any),
        (Do::Passes(600), End::Any),
        (Do::Hand(|world| world.frozen.clear()), End::Any),
        (Do::Passes(30), End::Ready),
    ];
    let run = play_to_end(&scenario);
    assert_eq!(run.world.lock().names(), ["db-0", "db-1", "db-2"]);
}

#[test]
fn a_learner_has_as_long_as_the_spec_says() {
    let mut spec = sized(1);
    spec.repair.learner_timeout = "30m".into();
    let mut scenario = vec![
        (Do::Create(spec), End::Ready),
        (Do::Slow("db-2"), End::Any),
        (Do::Spec(replicas(3)), End::Any),
        (Do::Passes(300), End::Any),
    ];
    let names = |scenario: &Scenario| play_to_end(scenario).world.lock().names();
    assert_eq!(names(&scenario), ["db-0", "db-1", "db-2"]);
    scenario.push((Do::Passes(10), End::Ready));
    assert_eq!(names(&scenario), ["db-0", "db-1", "db-3"]);
}

#[test]
fn scale_in_chooses_members_by_zone_and_cordon() {
    let left = |acts: Vec<Do>| {
        runtime().block_on(async {
            let mut run = Run::new(plan);
            let mut scenario = vec![created(5)];
            scenario.extend(acts.into_iter().map(|act| (act, End::Any)));
            scenario.push((Do::Spec(replicas(3)), End::Ready));
            run.play(&scenario)
                .await
                .unwrap_or_else(|story| panic!("{story}"));
            let members = run
                .world
                .lock()
                .cluster(NAME)
                .unwrap()
                .status
                .unwrap()
                .members;
            let numbers = members
                .iter()
                .map(|member| member.name["db-".len()..].to_owned());
            numbers.collect::<Vec<String>>().join("")
        })
    };
    // The five members are in the zones 0, 1, 2, 0, 1. The newest member of each zone with two is removed.
    assert_eq!(left(Vec::new()), "012");
    // A member on a cordoned node is removed first.
    assert_eq!(left(vec![Do::Cordon("db-2-0")]), "013");
}

#[test]
fn pvcs_of_removed_members_are_retained_as_the_spec_says() {
    let claim = |run: &Run, name: &str| {
        let world = run.world.lock();
        world
            .store
            .get("persistentvolumeclaims", NAMESPACE, name)
            .is_some()
    };
    runtime().block_on(async {
        let mut run = Run::new(plan);
        let keep: fn(&mut EtcdClusterSpec) = |spec| {
            spec.storage.retain.on_scale_down = crds::cluster::RetainPolicy::Retain;
            spec.replicas = 1;
        };
        let delete: fn(&mut EtcdClusterSpec) =
            |spec| spec.storage.retain.on_scale_down = crds::cluster::RetainPolicy::Delete;
        run.play(&vec![created(3), (Do::Spec(keep), End::Ready)])
            .await
            .unwrap();
        assert!(claim(&run, "db-1") && claim(&run, "db-2"));
        run.play(&vec![(Do::Spec(delete), End::Ready)])
            .await
            .unwrap();
        assert!(!claim(&run, "db-1") && !claim(&run, "db-2"));
    });
    runtime().block_on(async {
        let mut run = Run::new(plan);
        let mut spec = sized(3);
        spec.storage.retain.on_replace = "10m".into();
        let scenario = vec![
            (Do::Create(spec), End::Ready),
            (Do::RemoveMember("db-1"), End::Any),
            (Do::Passes(20), End::Ready),
        ];
        run.play(&scenario)
            .await
            .unwrap_or_else(|story| panic!("{story}"));
        assert!(claim(&run, "db-1") && claim(&run, "db-3"));
        run.play(&vec![(Do::Passes(130), End::Ready)])
            .await
            .unwrap();
        assert!(!claim(&run, "db-1") && claim(&run, "db-3"));
    });
}

#[test]
fn a_manually_removed_member_is_cleaned_up_and_replaced() {
    for member in ["db-0", "db-2"] {
        let scenario = vec![
            created(3),
            (Do::RemoveMember(member), End::Any),
            (Do::Passes(20), End::Ready),
        ];
        play_with_faults("removed by hand", &scenario, some(1));
    }
}

#[test]
fn a_member_with_a_changed_peer_url_stays_and_gets_its_own_again() {
    fn call(world: &mut World) {
        world.set_peer_url("db-0", "http://10.0.0.7:2380");
        for member in ["db-1", "db-2"] {
            let url = format!("http://{member}-0.db-peer.prod.svc.cluster.local:2380");
            world.set_peer_url(member, &url);
        }
    }
    // The status with the member IDs is lost too.
    let forget: fn(&mut World) = |world| {
        call(world);
        let wipe = |object: &mut serde_json::Value| object["status"] = json!({});
        world.store.change("etcdclusters", NAMESPACE, NAME, wipe);
    };
    for (size, names) in [(1, &["db-0"][..]), (3, &["db-0", "db-1", "db-2"])] {
        let scenario = vec![
            created(size),
            (Do::Hand(call), End::Ready),
            (Do::Hand(forget), End::Ready),
        ];
        let run = play_to_end(&scenario);
        assert_eq!(run.world.lock().names(), names);
        let own = names.iter();
        let own = own.map(|name| format!("http://{name}-0.db-peer.prod.svc:2380"));
        assert_eq!(run.world.lock().peer_urls(), own.collect::<Vec<String>>());
        play_with_faults("called by another URL", &scenario, some(1));
    }
}

#[test]
fn deleted_pods_come_back() {
    let scenario = vec![
        created(3),
        (Do::DeletePod("db-0-0"), End::Ready),
        (Do::DeletePod("db-2-0"), End::Ready),
        (Do::DeleteAllPods, End::Ready),
    ];
    play_with_faults("pods deleted", &scenario, from(1));
}

#[test]
fn a_wiped_status_is_rebuilt_and_nothing_restarts() {
    let scenario = vec![created(3), (Do::WipeStatus, End::Ready)];
    play_with_faults("status wiped", &scenario, from(1));
    // No member runs, but the PVCs have enough information.
    let scenario = vec![
        created(3),
        (Do::DeleteAllPods, End::Any),
        (Do::WipeStatus, End::Ready),
    ];
    play_with_faults("status wiped with all pods gone", &scenario, from(1));
}

#[test]
fn a_status_wiped_at_any_moment_of_the_creation_founds_no_second_cluster() {
    for passes in moments(170, 2) {
        let scenario = vec![
            (Do::Create(sized(3)), End::Any),
            (Do::Passes(passes), End::Any),
            (Do::WipeStatus, End::Ready),
        ];
        play(&scenario, plan).unwrap_or_else(|story| panic!("after {passes} passes: {story}"));
    }
}

#[test]
fn a_pod_deleted_at_any_moment_of_the_creation_is_no_harm() {
    for pod in ["db-0-0", "db-1-0"] {
        for passes in moments(170, 3) {
            let scenario = vec![
                (Do::Create(sized(3)), End::Any),
                (Do::Passes(passes), End::Any),
                (Do::DeletePod(pod), End::Ready),
            ];
            play(&scenario, plan)
                .unwrap_or_else(|story| panic!("{pod} after {passes} passes: {story}"));
        }
    }
}

#[test]
fn a_new_object_of_the_same_name_takes_over_nothing() {
    let scenario = vec![
        created(3),
        (Do::Delete, End::Gone),
        (Do::Create(sized(3)), End::Stalled("AdoptionRequired")),
        (Do::DeleteClaim("db-0"), End::Any),
        (Do::DeleteClaim("db-1"), End::Any),
        (Do::DeleteClaim("db-2"), End::Ready),
    ];
    play_with_faults("recreated", &scenario, some(1));
    let scenario = vec![
        created(3),
        (Do::Replace(sized(3)), End::Stalled("AdoptionRequired")),
    ];
    play_with_faults("replaced", &scenario, from(1));
}

/// Sets the adoption annotation to the UID of the EtcdCluster that owned the PVCs.
const ADOPT: fn(&mut World) = |world| {
    let own = world.store.get("etcdclusters", NAMESPACE, NAME).unwrap();
    let own = own["metadata"]["uid"].clone();
    let claims = world.store.all("persistentvolumeclaims").into_iter();
    let uids = claims.map(|claim| claim["metadata"]["labels"][names::CLUSTER_UID].clone());
    let old = uids.into_iter().find(|uid| *uid != own).unwrap();
    // A cluster with TLS gets new CAs.
    world.books.allowed += 1;
    world
        .store
        .change("etcdclusters", NAMESPACE, NAME, |object| {
            object["metadata"]["annotations"][names::ADOPT] = old;
        });
};

#[test]
fn an_earlier_cluster_is_adopted_on_request() {
    let mut secure = sized(3);
    secure.tls.enabled = Some(true);
    for spec in [sized(3), secure] {
        let again = vec![
            (Do::Create(spec.clone()), End::Ready),
            (Do::Delete, End::Gone),
            (Do::Create(spec.clone()), End::Stalled("AdoptionRequired")),
            (Do::Hand(ADOPT), End::Ready),
        ];
        play_with_faults("taken over", &again, some(2));
        runtime().block_on(async {
            let mut run = Run::new(plan);
            run.live(&again).await;
            assert_eq!(run.world.lock().names(), ["db-0", "db-1", "db-2"]);
            // A second adoption works too, including members that joined after the first.
            let more = vec![
                (Do::Spec(replicas(5)), End::Ready),
                (Do::Replace(spec.clone()), End::Stalled("AdoptionRequired")),
                (Do::Hand(ADOPT), End::Ready),
            ];
            run.live(&more).await;
        });
    }
}

#[test]
fn pvcs_are_deleted_with_the_cluster_if_configured() {
    let delete: fn(&mut EtcdClusterSpec) = |spec| {
        spec.storage.retain.on_delete = crds::cluster::RetainPolicy::Delete;
    };
    let scenario = vec![
        created(1),
        (Do::Spec(delete), End::Ready),
        (Do::Delete, End::Gone),
        created(1),
    ];
    play_with_faults("claims go", &scenario, from(1));
}

#[test]
fn data_loss_of_the_only_member_is_reported_and_never_bootstraps_again() {
    // This is the case with the highest risk of a second bootstrap.
    for wiped in [false, true] {
        let mut scenario = vec![
            created(1),
            (Do::EmptyDisk("db-0"), End::Any),
            (Do::DeleteAllPods, End::Any),
        ];
        if wiped {
            scenario.push((Do::WipeStatus, End::Any));
        }
        scenario.push((Do::Passes(40), End::Stalled("DataLost")));
        play_with_faults("the only disk emptied", &scenario, from(1));
    }
}

#[test]
fn a_claim_lost_at_any_moment_of_the_creation_founds_no_second_cluster() {
    for passes in 1..60 {
        runtime().block_on(async {
            let mut run = Run::new(plan);
            run.act(&Do::Create(sized(1)));
            for _ in 0..passes {
                run.pass().await;
            }
            run.act(&Do::DeleteClaim("db-0"));
            run.act(&Do::DeleteAllPods);
            for _ in 0..60 {
                run.pass().await;
            }
            run.act(&Do::WipeStatus);
            for _ in 0..60 {
                run.pass().await;
            }
            let broken = run.world.lock().broken.first().cloned();
            assert!(broken.is_none(), "{}", run.story(&broken.unwrap()));
        });
    }
}

#[test]
fn manually_deleted_objects_are_recreated_without_harm() {
    let scenario = vec![
        created(3),
        (Do::DeleteSet("db-1"), End::Ready),
        (Do::DeleteRecord("db-2"), End::Ready),
        (Do::DeleteRecord("db-0"), End::Any),
        (Do::DeletePod("db-0-0"), End::Ready),
        // Delete all objects that say how the member must run.
        (Do::DeleteSet("db-2"), End::Any),
        (Do::DeleteRecord("db-2"), End::Ready),
    ];
    play_with_faults("deleted by hand", &scenario, from(1));
}

#[test]
fn labels_of_the_clients_service_go_when_the_spec_has_them_no_more() {
    let mut spec = sized(1);
    let client = &mut spec.services.client;
    client.labels.insert("team".into(), "shop".into());
    client.annotations.insert("internal".into(), "true".into());
    let bare: fn(&mut EtcdClusterSpec) = |spec| spec.services = Services::default();
    let notes = |scenario: &Scenario| {
        let run = play_to_end(scenario);
        let world = run.world.lock();
        let service = world.store.get("services", NAMESPACE, "db-client");
        let metadata = &service.unwrap()["metadata"];
        let (label, note) = (
            &metadata["labels"]["team"],
            &metadata["annotations"]["internal"],
        );
        (label.is_string(), note.is_string())
    };
    let mut scenario = vec![(Do::Create(spec), End::Ready)];
    assert_eq!(notes(&scenario), (true, true));
    scenario.push((Do::Spec(bare), End::Ready));
    assert_eq!(notes(&scenario), (false, false));
}

#[test]
fn what_is_not_possible_yet_is_refused_and_can_be_undone() {
    let version: fn(&mut EtcdClusterSpec) = |spec| spec.version = Some("0.3.0".into());
    let unset: fn(&mut EtcdClusterSpec) = |spec| spec.version = None;
    let scenario = vec![
        created(3),
        (Do::Spec(version), End::Stalled("VersionRefused")),
        (Do::Spec(unset), End::Ready),
    ];
    play_with_faults("refused", &scenario, some(1));
}

#[test]
fn a_second_operator_takes_over_only_after_the_first_has_stopped() {
    runtime().block_on(async {
        let world = World::new();
        let candidate = |identity: &str| {
            let client = Client::new(api::Api(world.clone()), NAMESPACE);
            let fence = Fence::closed();
            (
                Candidate::new(client, NAMESPACE, "lease", identity, fence.clone()),
                fence,
            )
        };
        let (mut first, first_fence) = candidate("first");
        let (mut second, second_fence) = candidate("second");
        assert!(first_fence.remaining().is_err());
        first.acquire().await.unwrap();
        // While the first candidate renews the Lease, the second cannot acquire it.
        tokio::select! {
            lost = first.keep_renewing() => panic!("{lost}"),
            got = second.acquire() => panic!("two hold it: {got:?}"),
            () = tokio::time::sleep(Duration::from_secs(120)) => {}
        }
        assert!(first_fence.remaining().is_ok() && second_fence.remaining().is_err());
        // The first hangs. When the second acquires the Lease, the first is fenced.
        second.acquire().await.unwrap();
        assert!(first_fence.remaining().is_err() && second_fence.remaining().is_ok());
        assert!(matches!(first.keep_renewing().await, Error::LeaseLost));
        // A released Lease can be acquired at once.
        second.release().await;
        assert!(second_fence.remaining().is_err());
        let (mut third, _) = candidate("third");
        let began = tokio::time::Instant::now();
        third.acquire().await.unwrap();
        assert!(began.elapsed() < LENGTH);
    });
}

/// An established CRD with this schema number, as a chart installs it.
fn served(schema: u32) -> serde_json::Value {
    let mut crd = serde_json::to_value(EtcdCluster::crd()).unwrap();
    crd["metadata"]["annotations"] = json!({ manifests::SCHEMA_ANNOTATION: schema.to_string() });
    crd["status"] = json!({ "conditions": [{
        "type": "Established", "status": "True", "lastTransitionTime": "2026-01-01T00:00:00Z",
        "reason": "", "message": "",
    }] });
    crd
}

#[test]
fn the_kind_is_waited_for_and_an_older_one_is_refused_at_any_time() {
    runtime().block_on(async {
        let world = World::new();
        let client = Client::new(api::Api(world.clone()), NAMESPACE);
        let put = |crd: serde_json::Value| {
            let mut world = world.lock();
            let key = ("customresourcedefinitions", "", planner::names::CRD);
            if world.store.get(key.0, key.1, key.2).is_none() {
                world.store.create(key.0, key.1, crd);
            } else {
                world.store.change(key.0, key.1, key.2, |old| *old = crd);
            }
        };
        assert!(matches!(kind::wait(&client).await, Err(Error::NoKind)));
        // The CRD is created during the wait, and becomes established later.
        let mut young = served(manifests::SCHEMA);
        young["status"] = json!({});
        let comes = async {
            tokio::time::sleep(Duration::from_secs(10)).await;
            put(young);
            tokio::time::sleep(Duration::from_secs(10)).await;
            put(served(manifests::SCHEMA));
        };
        let (waited, ()) = tokio::join!(kind::wait(&client), comes);
        waited.unwrap();
        kind::check(&client).await.unwrap();
        // A newer CRD has all the fields that the operator needs.
        put(served(manifests::SCHEMA + 1));
        kind::check(&client).await.unwrap();
        tokio::select! {
            ended = kind::wait_until_outdated(&client) => panic!("{ended}"),
            () = tokio::time::sleep(Duration::from_secs(600)) => {}
        }
        let mut unnamed = served(0);
        unnamed["metadata"]["annotations"] = json!({});
        for old in [served(0), unnamed] {
            put(served(manifests::SCHEMA));
            kind::check(&client).await.unwrap();
            put(old);
            for refused in [
                kind::wait(&client).await.unwrap_err(),
                kind::check(&client).await.unwrap_err(),
                kind::wait_until_outdated(&client).await,
            ] {
                assert!(matches!(refused, Error::OldKind { found: 0 }), "{refused}");
                assert!(refused.to_string().contains("Upgrade the CRD first"));
            }
        }
    });
}

#[test]
fn without_a_lease_nothing_is_changed() {
    runtime().block_on(async {
        let mut run = Run::new(plan);
        run.act(&Do::Create(sized(1)));
        let fence = Fence::open_for(Duration::from_secs(5));
        let client = Client::new(api::Api(run.world.clone()), NAMESPACE);
        let members = Members::of(&run.world);
        run.context = Context::new(
            client,
            members,
            settings(),
            fence,
            Telemetry::new(),
            "model",
        );
        for _ in 0..4 {
            run.pass().await;
        }
        let changes = run.world.lock().changes;
        assert!(changes > 0);
        tokio::time::sleep(Duration::from_secs(6)).await;
        for _ in 0..4 {
            let result = run.context.run_pass(NAMESPACE, NAME).await;
            assert!(matches!(result, Err(Error::LeaseLost)), "{result:?}");
        }
        assert_eq!(run.world.lock().changes, changes);
    });
}

#[test]
fn an_operator_that_shuts_down_begins_nothing_new() {
    runtime().block_on(async {
        let mut run = Run::new(plan);
        run.act(&Do::Create(sized(1)));
        run.pass().await;
        let asked = run.world.lock().log.len();
        assert!(asked > 0);
        run.context.begin_shutdown();
        let passed = run.context.reconcile(NAMESPACE, NAME).await;
        assert_eq!(passed.unwrap(), PassOutcome::Waiting);
        assert_eq!(run.world.lock().log.len(), asked);
    });
}

/// Uses a planner that ignores the cluster ID on PVCs and members. The model must detect that, or it could not
/// distinguish a good planner from a bad one.
#[test]
fn a_planner_that_founds_over_what_exists_is_caught() {
    let forgetful: Planner = |seen| {
        let mut seen = seen.clone();
        seen.status.cluster_id = None;
        seen.member_list = None;
        for member in seen.members.values_mut() {
            member.response = None;
            if let Some(volume) = &mut member.volume {
                volume.cluster_id = None;
            }
            if let Some(pod) = &mut member.pod {
                pod.refused = None;
            }
            if let Some(record) = member
                .record
                .as_mut()
                .and_then(|written| written.record.as_mut())
                && record.action == Action::Run
            {
                record.action = Action::Hold;
            }
        }
        plan(&seen)
    };
    let scenario = vec![
        created(1),
        (Do::EmptyDisk("db-0"), End::Any),
        (Do::DeleteAllPods, End::Any),
        (Do::WipeStatus, End::Any),
        (Do::Passes(60), End::Any),
    ];
    play(&scenario, plan).unwrap();
    runtime().block_on(async {
        let mut run = Run::new(plan);
        for (what, _) in &scenario {
            run.act(what);
            let passes = if matches!(what, Do::Create(_)) {
                120
            } else {
                2
            };
            for _ in 0..passes {
                run.pass().await;
            }
        }
        run.planner = forgetful;
        run.context = Run::operator(&run.world, forgetful);
        for _ in 0..80 {
            run.pass().await;
        }
        let broken = run.world.lock().broken.join("; ");
        assert!(
            broken.contains("a second cluster was founded"),
            "{}",
            run.story(&broken)
        );
    });
}

#[test]
fn a_planner_with_a_budget_too_small_is_caught() {
    let careless: Planner = |seen| {
        let mut seen = seen.clone();
        if let Some(budget) = &mut seen.budget {
            budget.min_available += 1;
        }
        let mut plan = plan(&seen);
        plan.step = match plan.step {
            Step::CreateBudget(least) => Step::CreateBudget(least - 1),
            Step::ApplyBudget(least) => Step::ApplyBudget(least - 1),
            other => other,
        };
        plan
    };
    let story = play(&vec![created(3)], careless).err().unwrap();
    assert!(story.contains("the budget keeps"), "{story}");
}
