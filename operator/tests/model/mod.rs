//! The operator in a model of Kubernetes and etcd: every scenario, with one fault at every call.
//!
//! The operator's own code runs: its requests go as HTTP to an API server in memory, its calls of
//! etcd to a model of membership, and pods start by the decision table that `cairn` itself uses.
//! After each pass the world moves a little. The promises are checked at each tick: no second
//! cluster for one object, no empty disk that begins twice, no quorum lost by us, a budget that
//! fits; and in the end all is as the spec asks, or the condition says what to do.

mod alike;
mod api;
mod backups;
mod beginnings;
mod certificates;
mod cost;
mod defrag;
mod edited;
mod lead;
mod level;
mod nodes;
mod real;
mod recover;
mod repair;
mod rights;
mod roll;
mod space;
mod still;
mod storage;
mod strangers;
mod together;
mod told;
mod walk;
mod world;

use std::{
    rc::Rc,
    sync::{Arc, LazyLock},
    time::Duration,
};

use alike::Known;
use crds::{
    EtcdCluster, EtcdClusterSpec,
    cluster::Services,
    manifests,
    status::{Phase, condition},
};
use jiff::Timestamp;
use kube::{Client, CustomResourceExt};
use operator::{
    Error, Settings, kind,
    lease::{Candidate, Fence, LENGTH},
    names,
    observe::Observed,
    plan::{Plan, Step, plan},
    reconcile::{Context, Memories, Passed, REST},
    telemetry::Telemetry,
    versions::Release,
};
use parking_lot::Mutex;
use record::Action;
use serde_json::json;
use world::{Fate, Fault, Members, NAMESPACE, World};

/// Half of the matrix's time is objects that come and go.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

const NAME: &str = "db";
/// Passes after which a scenario counts as stuck.
const PASSES: usize = 900;

/// What somebody does.
#[derive(Clone, Debug)]
enum Do {
    Create(Box<EtcdClusterSpec>),
    Spec(fn(&mut EtcdClusterSpec)),
    Delete,
    /// Deletes and creates at once, before Kubernetes has removed anything.
    Replace(Box<EtcdClusterSpec>),
    WipeStatus,
    DeletePod(&'static str),
    DeleteAllPods,
    DeleteSet(&'static str),
    DeleteRecord(&'static str),
    DeleteClaim(&'static str),
    EmptyDisk(&'static str),
    /// By hand, past the operator.
    RemoveMember(&'static str),
    /// It never has what the others have.
    Slow(&'static str),
    Cordon(&'static str),
    /// Much is deleted: so many MiB of its database are free.
    Free(&'static str, u64),
    /// Whatever else happens to the world.
    Hand(fn(&mut World)),
    /// From now on servers need more memory than they had so far.
    Hunger,
    /// Sets an annotation of the EtcdCluster; `None` takes it away.
    Annotate(&'static str, Option<&'static str>),
    DeleteSecret(&'static str),
    /// Asks for new CAs.
    Rotate(&'static str),
    /// Lets this many passes go by.
    Passes(usize),
}

/// How it ends.
#[derive(Clone, Copy, Debug)]
enum End {
    Ready,
    Stalled(&'static str),
    /// It hibernates, and nothing runs.
    Asleep,
    /// It rests, and the condition MembersUpdated has this reason.
    Rests(&'static str),
    Gone,
    /// Ready, and after so many runs nothing is free in any database.
    Defragmented(usize),
    /// This holds.
    When(fn(&World) -> bool),
    /// Nothing is waited for.
    Any,
}

type Scenario = Vec<(Do, End)>;
type Planner = fn(&Observed) -> Plan;

/// Releases as there may be one day.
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
        everywhere: true,
    }
}

/// Without TLS, unless a scenario is about it: that takes many more calls and changes little else.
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

/// Where a run is in its scenario: before a pass.
#[derive(Clone, Copy, Hash)]
struct At {
    step: usize,
    /// Passes of this step.
    passes: usize,
    /// Until when the cluster is looked at only if its objects change.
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

/// A moment of a scenario.
struct Moment {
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

    /// At a moment, with a new operator that will meet a fault.
    fn from(moment: &Moment, fault: Fault) -> Self {
        let mut world = moment.world.clone();
        world.fault = Some(fault);
        world.killed = Arc::default();
        Self::on(Arc::new(Mutex::new(world)), plan)
    }

    /// Back at a moment, with the operator that there was.
    fn back_at(moment: &Moment, planner: Planner) -> Self {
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

    /// A new process: it knows nothing.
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
        let context = context.with_mint(Box::new(move |order, now| mints.mint(order, now)));
        context.with_planner(planner)
    }

    async fn pass(&mut self) -> Option<Passed> {
        let killed = self.world.lock().killed.clone();
        let passed = tokio::select! {
            passed = self.context.pass(NAMESPACE, NAME) => Some(passed),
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
        let line = format!("tick {}: somebody does {what:?}", world.tick);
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

    fn has_ended(&self, passed: Option<Passed>, end: End) -> bool {
        if let End::Defragmented(runs) = end {
            return self.has_ended(passed, End::Ready)
                && self.runs().len() == runs
                && self.world.lock().is_packed();
        }
        let world = self.world.lock();
        let Some(cluster) = world.cluster(NAME) else {
            return matches!(end, End::Gone)
                && passed == Some(Passed::Gone)
                && world.store.all("pods").is_empty();
        };
        let status = cluster.status.clone().unwrap_or_default();
        let told = |name: &str| {
            status
                .conditions
                .iter()
                .find(|told| told.type_ == name)
                .cloned()
        };
        let current = status.observed_generation == cluster.metadata.generation;
        let is_false = |name| told(name).is_some_and(|told| told.status == "False");
        match end {
            End::Ready => {
                let members = usize::try_from(cluster.spec.replicas).unwrap();
                passed == Some(Passed::Resting)
                    && current
                    && world.is_tidy(members)
                    && status.phase == Some(Phase::Running)
                    && status.replicas == cluster.spec.replicas
                    && status.operation.is_none()
                    && told(condition::READY).is_some_and(|told| told.status == "True")
                    && told(condition::MEMBERS_UPDATED).is_some_and(|told| told.status == "True")
                    && is_false(condition::RECONCILING)
                    && is_false(condition::STALLED)
            }
            End::Asleep => {
                passed == Some(Passed::Resting)
                    && current
                    && status.phase == Some(Phase::Hibernated)
                    && told(condition::READY).is_some_and(|told| told.status == "True")
                    && is_false(condition::AVAILABLE)
                    && is_false(condition::RECONCILING)
                    && is_false(condition::STALLED)
                    && world.store.all("pods").is_empty()
                    && world.store.all("poddisruptionbudgets").is_empty()
            }
            End::Rests(reason) => {
                passed == Some(Passed::Resting)
                    && current
                    && told(condition::MEMBERS_UPDATED).is_some_and(|told| told.reason == reason)
            }
            End::Stalled(reason) => {
                current
                    && told(condition::STALLED)
                        .is_some_and(|told| told.status == "True" && told.reason == reason)
            }
            End::Gone | End::Defragmented(_) => false,
            End::When(holds) => holds(&world),
            End::Any => true,
        }
    }

    /// Plays a scenario that is to end well.
    ///
    /// # Panics
    /// With the story of one that does not.
    async fn live(&mut self, scenario: &Scenario) {
        let played = self.play(scenario).await;
        played.unwrap_or_else(|story| panic!("{story}"));
    }

    /// Plays a scenario to its end, and keeps the moment before each pass.
    async fn play(&mut self, scenario: &Scenario) -> Result<Vec<Rc<Moment>>, String> {
        self.act(&scenario[0].0);
        self.play_keeping(scenario, At::beginning_of(0)).await
    }

    /// The same from a moment on.
    async fn play_keeping(
        &mut self,
        scenario: &Scenario,
        at: At,
    ) -> Result<Vec<Rc<Moment>>, String> {
        let mut moments = Vec::new();
        let mut keep = |run: &Self, at| {
            moments.push(Rc::new(Moment {
                at,
                world: run.world.lock().clone(),
                memories: run.context.memories(),
            }));
            true
        };
        self.play_on(scenario, at, &mut keep).await?;
        Ok(moments)
    }

    /// Plays on from a moment: to the end, or until `goes_on`, which is asked before each pass, says no.
    async fn play_on(
        &mut self,
        scenario: &Scenario,
        at: At,
        goes_on: &mut dyn FnMut(&Self, At) -> bool,
    ) -> Result<(), String> {
        // A new operator looks at once.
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

    /// Whether it came to the step's end.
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
            // A cluster at rest is looked at when its objects change, or after a while.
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
            at.rests = (passed == Some(Passed::Resting)).then(|| now + REST);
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
        // Where nothing moves any more only the status is written, and that hides what came before. A fault at
        // such a write is told.
        let told = |line: &&String| !line.ends_with("etcdclusters/db/status ");
        let mut log: Vec<&str> = world.log.iter().filter(told).map(String::as_str).collect();
        log.drain(..log.len().saturating_sub(60));
        format!("{what}\n{}\n{status}", log.join("\n"))
    }
}

/// Nobody does anything any more: the cluster has to become what its spec asks for.
async fn play_peace(run: &mut Run) -> Result<(), String> {
    let peace = vec![(Do::Passes(10), End::Ready)];
    run.play_step(&peace, At::beginning_of(0), &mut |_, _| true)
        .await
        .map(drop)
}

/// Time stands still but for waits: a call without an answer costs nothing.
fn runtime() -> tokio::runtime::Runtime {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_all().start_paused(true).build().unwrap()
}

fn play(scenario: &Scenario, planner: Planner) -> Result<Vec<Rc<Moment>>, String> {
    beginnings::play(scenario, planner).map(|(_, moments)| moments)
}

/// Plays a scenario that is to end well, and gives what there is then.
fn lived(scenario: &Scenario) -> Run {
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

/// Where faults are tried: from which step of the scenario on, and at each how many-th call that
/// changes something and of all calls.
#[derive(Clone, Copy)]
struct Faults {
    from: usize,
    changes: usize,
    calls: usize,
}

/// Faults that each scenario meets when nobody asks for more: `make operator-faults` tries them all.
const SAMPLE: usize = 4;

/// How thoroughly trouble is looked for: what `CAIRN_FAULTS` says.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Thorough {
    /// `none`: no fault at all, and fewer moments.
    Least,
    /// Unset: a sample of the faults.
    Sample,
    /// `all`, as in `make operator-faults`.
    Most,
}

static THOROUGH: LazyLock<Thorough> =
    LazyLock::new(|| match std::env::var("CAIRN_FAULTS").as_deref() {
        Err(_) => Thorough::Sample,
        Ok("none") => Thorough::Least,
        Ok("all") => Thorough::Most,
        Ok(other) => panic!("CAIRN_FAULTS={other}: none, all, or leave it unset"),
    });

/// The passes after which something else happens.
fn moments(end: usize, every: usize) -> impl Iterator<Item = usize> {
    let thinner = match *THOROUGH {
        Thorough::Least => 4,
        Thorough::Sample | Thorough::Most => 1,
    };
    (1..end).step_by(thinner * every)
}

/// Once without a fault; then with each fault at the calls that change something, and with the
/// operator's death, a failure and a call without an answer at calls of any kind. Each of these
/// goes on from the moment before the pass that makes the call: what led there was the same.
fn endure(name: &str, scenario: &Scenario, faults: Faults) {
    let faults = match *THOROUGH {
        Thorough::Most => Faults {
            changes: 1,
            calls: 7,
            ..faults
        },
        _ => faults,
    };
    let moments = play(scenario, plan).unwrap_or_else(|story| panic!("{name}: {story}"));
    if *THOROUGH == Thorough::Most {
        real::endure(name, scenario, faults.from);
    }
    let all = faults_of(&moments, faults);
    let every = match *THOROUGH {
        Thorough::Most => 1,
        Thorough::Least => return,
        Thorough::Sample => (all.len() / SAMPLE).max(1),
    };
    // Otherwise it would always be the same fate.
    let every = every + usize::from(every.is_multiple_of(FATES.len()));
    println!("{name}: {} faults, each {every}th is met", all.len());
    let mut known = Known::of(&moments);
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

/// Every fault that is tried, each with the moment before the pass that meets it.
fn faults_of(moments: &[Rc<Moment>], faults: Faults) -> Vec<(&Moment, Fault)> {
    let mut all = Vec::new();
    for pair in moments.windows(2) {
        let (moment, next): (&Moment, &Moment) = (&pair[0], &pair[1]);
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

/// Faults from this step on, at every call that changes something and some others.
fn from(from: usize) -> Faults {
    Faults {
        from,
        changes: 1,
        calls: 23,
    }
}

/// The same at fewer calls, for what repeats itself.
fn some(from: usize) -> Faults {
    Faults {
        from,
        changes: 4,
        calls: 101,
    }
}

#[test]
fn one_member_is_created() {
    endure(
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
    endure("create 3", &vec![created(3)], from(0));
}

#[test]
fn five_members_are_created() {
    endure("create 5", &vec![created(5)], some(0));
}

#[test]
fn a_cluster_grows_from_one_to_three_to_five() {
    let scenario = vec![
        created(1),
        (Do::Spec(|spec| spec.replicas = 3), End::Ready),
        (Do::Spec(|spec| spec.replicas = 5), End::Ready),
    ];
    endure("grow", &scenario, from(1));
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
    endure("shrink", &scenario, from(1));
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
        // The pass that promotes the second one follows the other promotion and what the first
        // one's clients need.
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
        // They were asked, and one second was waited for all answers together.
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
    endure("change of mind", &scenario, some(1));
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
    let run = lived(&scenario);
    assert_eq!(run.world.lock().names(), ["db-0", "db-1", "db-3"]);
    endure("one learner too many", &scenario, some(2));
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
    endure(
        "slow learner",
        &scenario,
        Faults {
            from: 2,
            changes: 3,
            calls: 401,
        },
    );
}

/// A new member that no node has room for is in nobody's way, and neither is the one that waits with it.
#[test]
fn one_that_waits_for_its_node_gives_up_nobody() {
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
    let run = lived(&scenario);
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
    let names = |scenario: &Scenario| lived(scenario).world.lock().names();
    assert_eq!(names(&scenario), ["db-0", "db-1", "db-2"]);
    scenario.push((Do::Passes(10), End::Ready));
    assert_eq!(names(&scenario), ["db-0", "db-1", "db-3"]);
}

#[test]
fn who_leaves_is_chosen_by_what_it_costs() {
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
    // Five members on nodes of zones 0, 1, 2, 0, 1: the youngest where two stand, twice.
    assert_eq!(left(Vec::new()), "012");
    // Whose node is being emptied goes first.
    assert_eq!(left(vec![Do::Cordon("db-2-0")]), "013");
}

#[test]
fn disks_of_those_who_left_stay_as_long_as_the_spec_says() {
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
fn who_was_removed_by_hand_is_cleared_away_and_another_one_takes_its_place() {
    for member in ["db-0", "db-2"] {
        let scenario = vec![
            created(3),
            (Do::RemoveMember(member), End::Any),
            (Do::Passes(20), End::Ready),
        ];
        endure("removed by hand", &scenario, some(1));
    }
}

#[test]
fn who_is_called_by_another_url_stays_and_is_called_by_its_own_again() {
    fn call(world: &mut World) {
        world.call_member("db-0", "http://10.0.0.7:2380");
        for member in ["db-1", "db-2"] {
            let url = format!("http://{member}-0.db-peer.prod.svc.cluster.local:2380");
            world.call_member(member, &url);
        }
    }
    // Nobody knows their IDs any more.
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
        let run = lived(&scenario);
        assert_eq!(run.world.lock().names(), names);
        let own = names.iter();
        let own = own.map(|name| format!("http://{name}-0.db-peer.prod.svc:2380"));
        assert_eq!(run.world.lock().peer_urls(), own.collect::<Vec<String>>());
        endure("called by another URL", &scenario, some(1));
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
    endure("pods deleted", &scenario, from(1));
}

#[test]
fn a_wiped_status_is_rebuilt_and_nothing_restarts() {
    let scenario = vec![created(3), (Do::WipeStatus, End::Ready)];
    endure("status wiped", &scenario, from(1));
    // With nobody up to ask: what the claims say suffices.
    let scenario = vec![
        created(3),
        (Do::DeleteAllPods, End::Any),
        (Do::WipeStatus, End::Ready),
    ];
    endure("status wiped with all pods gone", &scenario, from(1));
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
    endure("created anew", &scenario, some(1));
    let scenario = vec![
        created(3),
        (Do::Replace(sized(3)), End::Stalled("AdoptionRequired")),
    ];
    endure("replaced", &scenario, from(1));
}

/// Somebody names the object whose disks are there.
const ADOPT: fn(&mut World) = |world| {
    let own = world.store.get("etcdclusters", NAMESPACE, NAME).unwrap();
    let own = own["metadata"]["uid"].clone();
    let claims = world.store.all("persistentvolumeclaims").into_iter();
    let uids = claims.map(|claim| claim["metadata"]["labels"][names::CLUSTER_UID].clone());
    let old = uids.into_iter().find(|uid| *uid != own).unwrap();
    // A cluster with TLS has new CAs from then on.
    world.books.allowed += 1;
    world
        .store
        .change("etcdclusters", NAMESPACE, NAME, |object| {
            object["metadata"]["annotations"][names::ADOPT] = old;
        });
};

#[test]
fn an_earlier_cluster_is_taken_over_when_somebody_asks_for_it() {
    let mut secure = sized(3);
    secure.tls.enabled = Some(true);
    for spec in [sized(3), secure] {
        let again = vec![
            (Do::Create(spec.clone()), End::Ready),
            (Do::Delete, End::Gone),
            (Do::Create(spec.clone()), End::Stalled("AdoptionRequired")),
            (Do::Hand(ADOPT), End::Ready),
        ];
        endure("taken over", &again, some(2));
        runtime().block_on(async {
            let mut run = Run::new(plan);
            run.live(&again).await;
            assert_eq!(run.world.lock().names(), ["db-0", "db-1", "db-2"]);
            // Also by a second one, with members that came after the first.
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
fn claims_go_with_the_cluster_when_told_so() {
    let delete: fn(&mut EtcdClusterSpec) = |spec| {
        spec.storage.retain.on_delete = crds::cluster::RetainPolicy::Delete;
    };
    let scenario = vec![
        created(1),
        (Do::Spec(delete), End::Ready),
        (Do::Delete, End::Gone),
        created(1),
    ];
    endure("claims go", &scenario, from(1));
}

#[test]
fn an_only_disk_that_is_lost_is_told_and_never_filled_anew() {
    // The last chance to found a cluster twice.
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
        endure("the only disk emptied", &scenario, from(1));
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
fn what_somebody_deletes_by_hand_comes_back_without_harm() {
    let scenario = vec![
        created(3),
        (Do::DeleteSet("db-1"), End::Ready),
        (Do::DeleteRecord("db-2"), End::Ready),
        (Do::DeleteRecord("db-0"), End::Any),
        (Do::DeletePod("db-0-0"), End::Ready),
        // All that says how it is to run.
        (Do::DeleteSet("db-2"), End::Any),
        (Do::DeleteRecord("db-2"), End::Ready),
    ];
    endure("deleted by hand", &scenario, from(1));
}

#[test]
fn labels_of_the_clients_service_go_when_the_spec_has_them_no_more() {
    let mut spec = sized(1);
    let client = &mut spec.services.client;
    client.labels.insert("team".into(), "shop".into());
    client.annotations.insert("internal".into(), "true".into());
    let bare: fn(&mut EtcdClusterSpec) = |spec| spec.services = Services::default();
    let notes = |scenario: &Scenario| {
        let run = lived(scenario);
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
    endure("refused", &scenario, some(1));
}

#[test]
fn a_second_operator_takes_over_only_after_the_first_has_stopped() {
    runtime().block_on(async {
        let world = World::new();
        let candidate = |identity: &str| {
            let client = Client::new(api::Api(world.clone()), NAMESPACE);
            let fence = Fence::shut();
            (
                Candidate::new(client, NAMESPACE, "lease", identity, fence.clone()),
                fence,
            )
        };
        let (mut first, first_fence) = candidate("first");
        let (mut second, second_fence) = candidate("second");
        assert!(first_fence.remaining().is_err());
        first.acquire().await.unwrap();
        // While it is renewed nobody else gets it.
        tokio::select! {
            lost = first.keep() => panic!("{lost}"),
            got = second.acquire() => panic!("two hold it: {got:?}"),
            () = tokio::time::sleep(Duration::from_secs(120)) => {}
        }
        assert!(first_fence.remaining().is_ok() && second_fence.remaining().is_err());
        // The first hangs. When the second begins, the first may do nothing any more.
        second.acquire().await.unwrap();
        assert!(first_fence.remaining().is_err() && second_fence.remaining().is_ok());
        assert!(matches!(first.keep().await, Error::LeaseLost));
        // Given back, it is free at once.
        second.release().await;
        assert!(second_fence.remaining().is_err());
        let (mut third, _) = candidate("third");
        let began = tokio::time::Instant::now();
        third.acquire().await.unwrap();
        assert!(began.elapsed() < LENGTH);
    });
}

/// The CRD as a chart of this schema has it, served.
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
            let key = ("customresourcedefinitions", "", kind::CRD);
            if world.store.get(key.0, key.1, key.2).is_none() {
                world.store.create(key.0, key.1, crd);
            } else {
                world.store.change(key.0, key.1, key.2, |old| *old = crd);
            }
        };
        assert!(matches!(kind::wait(&client).await, Err(Error::NoKind)));
        // It comes while it is waited for, and is served some time later.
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
        // A newer one has all that we need.
        put(served(manifests::SCHEMA + 1));
        kind::check(&client).await.unwrap();
        tokio::select! {
            ended = kind::outdated(&client) => panic!("{ended}"),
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
                kind::outdated(&client).await,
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
            let result = run.context.pass(NAMESPACE, NAME).await;
            assert!(matches!(result, Err(Error::LeaseLost)), "{result:?}");
        }
        assert_eq!(run.world.lock().changes, changes);
    });
}

#[test]
fn who_is_told_to_end_begins_nothing_new() {
    runtime().block_on(async {
        let mut run = Run::new(plan);
        run.act(&Do::Create(sized(1)));
        run.pass().await;
        let asked = run.world.lock().log.len();
        assert!(asked > 0);
        run.context.end();
        let passed = run.context.reconcile(NAMESPACE, NAME).await;
        assert_eq!(passed.unwrap(), Passed::Waiting);
        assert_eq!(run.world.lock().log.len(), asked);
    });
}

/// The same scenario with a planner that forgets what claims and members know: the model must
/// notice, or it could not tell a good planner from a bad one.
#[test]
fn a_planner_that_founds_over_what_exists_is_caught() {
    let forgetful: Planner = |seen| {
        let mut seen = seen.clone();
        seen.status.cluster_id = None;
        seen.list = None;
        for member in seen.members.values_mut() {
            member.answer = None;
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
