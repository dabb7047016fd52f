//! Runs the operator against a real kube-apiserver, with injected faults.
//!
//! The model provides the rest: kubelets, the StatefulSet controller, garbage collection, users and etcd members. Their
//! changes are mirrored to the real objects. Each request of the operator goes to both servers. The operator gets the
//! real response, with the model's UIDs, versions and times.
//!
//! These runs show two things:
//!
//! - With a real server's defaulting, pruning and validation, the operator keeps its invariants and converges to the
//!   spec. It does so even if every few changes one fails, is lost, or crashes the process.
//! - The model's server responds like the real one: the same code, reason, list items, and every field that the model
//!   knows. So the results of thousands of model runs apply to a real server too.

mod mirror;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Weak,
        atomic::{AtomicUsize, Ordering},
    },
    task::{self, Poll},
    thread,
    time::{Duration, Instant},
};

use crds::cluster::LogLevel;
use futures::{FutureExt, future::BoxFuture};
use http::{Method, Request, Response, request::Parts};
use http_body_util::BodyExt;
use kube::{Client, client::Body};
use operator::reconcile::PassOutcome;
use parking_lot::Mutex;
use serde_json::Value;
use tower::{BoxError, Service};

pub use self::mirror::Mirror;
use self::mirror::{OWN, Real};
use crate::model::{
    ADOPT, Do, End, FATES, FAULT_COVERAGE, FaultCoverage, NAME, PASSES, Run, Scenario,
    api::{Api, ApiResponse, Key, Right, required_right},
    created, plan, replicas, rights, runtime, settings, sized,
    world::{Fate, Fault, NAMESPACE, World},
};

/// Every n-th mutating call gets a fault.
const EVERY: u64 = 5;

/// Finds the first difference between the model's response and the real one. Fields that the real server adds do not
/// count.
fn difference(model: &Value, real: &Value, at: &str) -> Option<String> {
    let differ = || Some(format!("{at}: {model} and not {real}"));
    match (model, real) {
        // An empty value equals a missing one.
        (Value::Array(model), Value::Null) if model.is_empty() => None,
        (Value::String(model), Value::Null) if model.is_empty() => None,
        (Value::Bool(false), Value::Null) => None,
        (Value::Object(model), _) => {
            // Only clients write these maps, so the real object may have no extra entries.
            let exact = ["/annotations", "/labels", "/data"]
                .iter()
                .any(|end| at.ends_with(end));
            let known = real.as_object().into_iter().flatten();
            // The real server labels a pod with the topology of its node.
            let known = known.filter(|(name, _)| !name.starts_with("topology.kubernetes.io/"));
            let mut unknown = known.filter(|(name, _)| exact && !model.contains_key(*name));
            if let Some((name, _)) = unknown.next() {
                return Some(format!("{at}: {name} is left"));
            }
            let fields = model
                .iter()
                .filter(|(name, _)| !OWN.contains(&name.as_str()));
            let mut fields = fields.filter(|(_, value)| !value.is_null());
            fields.find_map(|(name, value)| difference(value, &real[name], &format!("{at}/{name}")))
        }
        (Value::Array(model), Value::Array(real)) if model.len() == real.len() => {
            let mut items = model.iter().zip(real).enumerate();
            items.find_map(|(n, (model, real))| difference(model, real, &format!("{at}/{n}")))
        }
        _ if model != real => differ(),
        _ => None,
    }
}

/// The comparisons of one run.
#[derive(Default)]
struct Compared {
    answers: usize,
    kinds: BTreeSet<Right>,
    /// The first difference for each kind of request.
    differences: BTreeMap<Right, String>,
}

/// Sends each request to the model's API server and to a real one.
#[derive(Clone)]
struct TeeApi {
    api: Api,
    mirror: Arc<Mutex<Mirror>>,
    compared: Arc<Mutex<Compared>>,
}

/// Predicts the fault of the next call. The model's server decides the same when it gets the call.
fn next_fate(world: &World, changes: bool) -> Fate {
    let met = world.fault.filter(|fault| {
        if fault.changes {
            changes && world.changes + 1 == fault.at
        } else {
            world.calls + 1 == fault.at
        }
    });
    met.map_or(Fate::Normal, |fault| fault.fate)
}

/// The object that a request is about.
fn key(head: &Parts, body: &Value) -> Key {
    let parts: Vec<&str> = head.uri.path().split('/').collect();
    let rest = match parts[1] {
        "api" => &parts[3..],
        _ => &parts[4..],
    };
    let (namespace, rest) = match rest {
        ["namespaces", namespace, rest @ ..] => (*namespace, rest),
        rest => ("", rest),
    };
    let name = rest.get(1).copied().or(body["metadata"]["name"].as_str());
    let name = name.unwrap_or_default();
    (rest[0].to_owned(), namespace.to_owned(), name.to_owned())
}

/// Converts a real object for the operator. It gets the model's UID, version and times, because each server generates
/// its own and the model has its own clock. It also gets the model's pod address, which a real server would refuse.
fn for_operator(model: &Value, mut real: Value) -> Value {
    for field in OWN {
        let metadata = real["metadata"].as_object_mut().unwrap();
        match &model["metadata"][field] {
            Value::Null => _ = metadata.remove(field),
            own => _ = metadata.insert(field.to_owned(), own.clone()),
        }
    }
    if model["status"]["podIP"].is_string() {
        real["status"]["podIP"] = model["status"]["podIP"].clone();
    }
    real
}

impl TeeApi {
    /// Compares both responses, and returns the one for the operator.
    fn compare(&self, head: &Parts, model: &ApiResponse, real: &ApiResponse) -> Value {
        let what = format!("{} {}", head.method, head.uri);
        assert_eq!(model.0, real.0, "{what}: {model:?} and not {real:?}");
        let mut compared = self.compared.lock();
        compared.answers += 1;
        let right = required_right(&head.method, head.uri.path());
        compared.kinds.insert(right.clone());
        let translated = self.mirror.lock().to_model(&real.1);
        if model.0 >= 300 {
            assert_eq!(
                model.1["reason"], translated["reason"],
                "{what}: {translated}"
            );
            return translated;
        }
        if let Some(items) = model.1["items"].as_array() {
            let name = |item: &Value| item["metadata"]["name"].to_string();
            let names = |items: &[Value]| items.iter().map(name).collect::<Vec<_>>();
            let found = translated["items"].as_array().unwrap();
            assert_eq!(names(items), names(found), "{what}");
            let pairs = items.iter().zip(found);
            let items: Vec<Value> = pairs
                .map(|(model, real)| for_operator(model, real.clone()))
                .collect();
            let mut list = translated.clone();
            list["items"] = items.into();
            return list;
        }
        if head.method == Method::DELETE {
            return model.1.clone();
        }
        let mut wanted = self.mirror.lock().real(&model.1);
        if !head.uri.path().contains("/etcdclusters/") {
            wanted["status"].take();
        }
        if let Some(found) = difference(&wanted, &real.1, "") {
            let first = compared.differences.entry(right);
            first.or_insert(format!("{what}{found}"));
        }
        for_operator(&model.1, translated)
    }

    /// Records that the model's object corresponds to this real one.
    fn learn(&self, key: &Key, real: &ApiResponse) {
        if let Some(object) = self.api.0.lock().store.objects.get(key)
            && real.0 < 300
            && real.1["metadata"]["uid"].is_string()
        {
            self.mirror.lock().learn(key, object, &real.1);
        }
    }
}

impl Service<Request<Body>> for TeeApi {
    type Response = Response<Body>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Response<Body>, BoxError>>;

    fn poll_ready(&mut self, _: &mut task::Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let mut both = self.clone();
        async move {
            let (head, body) = request.into_parts();
            let bytes = body.collect().await?.to_bytes();
            let body: Value = serde_json::from_slice(&bytes).unwrap_or_default();
            let fate = next_fate(&both.api.0.lock(), head.method != Method::GET);
            let arrives = matches!(fate, Fate::Normal | Fate::LoseAnswer | Fate::KillAfter);
            // Evictions need the disruption controller, and the real server does not have the scenario's admission
            // rules.
            let path = head.uri.path();
            let refused = both.api.0.lock().is_refused(&head.method, path, &body);
            let real = (arrives && !refused && !path.ends_with("/eviction")).then(|| {
                let mut mirror = both.mirror.lock();
                mirror.follow(&both.api.0.lock().store);
                if head.method == Method::DELETE {
                    mirror.keep(&key(&head, &body));
                }
                let (code, said) = mirror.serve(&head, &body);
                let rule = both.api.0.lock().store.admission;
                let writes = code < 300 && !matches!(head.method, Method::GET | Method::DELETE);
                match rule.filter(|_| writes) {
                    Some(rule) => (code, mirror.amend(&key(&head, &body), rule, said)),
                    None => (code, said),
                }
            });
            let request = Request::from_parts(head.clone(), Body::from(bytes.to_vec()));
            // The model's server never waits, so a call that is not ready now will never complete.
            let answered = both.api.call(request).now_or_never();
            if let Some(real) = &real
                && !matches!(head.method, Method::GET | Method::DELETE)
            {
                both.learn(&key(&head, &body), real);
            }
            let Some(answered) = answered else {
                return futures::future::pending().await;
            };
            let (answered, body) = answered?.into_parts();
            let mut body = body.collect().await?.to_bytes().to_vec();
            if let Some(real) = real {
                let model = (answered.status.as_u16(), serde_json::from_slice(&body)?);
                body = both.compare(&head, &model, &real).to_string().into_bytes();
            }
            Ok(Response::from_parts(answered, Body::from(body)))
        }
        .boxed()
    }
}

/// A run whose operator gets the responses of the real server.
struct RealRun {
    run: Run,
    both: TeeApi,
    /// The first step of the scenario that gets faults.
    from: usize,
    /// The index in [`FATES`] of the first fault.
    first: usize,
    /// The number of faults so far.
    faults: usize,
}

impl RealRun {
    fn new(server: &Arc<Real>, from: usize) -> Self {
        static LIVES: AtomicUsize = AtomicUsize::new(0);
        let first = LIVES.fetch_add(1, Ordering::Relaxed);
        let space = format!("life-{first}");
        let run = Run::new(plan);
        let both = TeeApi {
            api: Api(run.world.clone()),
            mirror: Arc::new(Mutex::new(Mirror::new(server, &space))),
            compared: Arc::default(),
        };
        let mut life = Self {
            run,
            both,
            from,
            first,
            faults: 0,
        };
        life.start_operator();
        life
    }

    /// Starts a new operator process, without in-memory state.
    fn start_operator(&mut self) {
        let client = Client::new(self.both.clone(), NAMESPACE);
        self.run.context = Run::operator_at(client, &self.run.world, plan, settings());
    }

    /// Arms the next fault once the previous one has been injected.
    fn prepare_fault(&mut self) {
        let mut world = self.run.world.lock();
        if !world.has_met_fault() {
            return;
        }
        self.faults += usize::from(world.fault.is_some());
        world.fault = Some(Fault {
            at: world.changes + EVERY,
            changes: true,
            fate: FATES[(self.first + self.faults) % FATES.len()],
        });
    }

    async fn pass(&mut self) -> Option<PassOutcome> {
        let killed = self.run.world.lock().killed.clone();
        let passed = tokio::select! {
            passed = self.run.context.run_pass(NAMESPACE, NAME) => Some(passed),
            () = killed.notified() => None,
        };
        if passed.is_none() {
            self.start_operator();
        }
        self.run.world.lock().tick();
        passed?.ok()
    }

    async fn play(&mut self, scenario: &Scenario) -> Result<(), String> {
        for (step, (what, end)) in scenario.iter().enumerate() {
            self.run.act(what);
            let least = match what {
                Do::Passes(count) => *count,
                _ => 2,
            };
            for passes in 1.. {
                if step >= self.from {
                    self.prepare_fault();
                }
                let passed = self.pass().await;
                let broken = self.run.world.lock().broken.first().cloned();
                if let Some(broken) = broken {
                    return Err(self.run.story(&broken));
                }
                if passes >= least && self.run.has_ended(passed, *end) {
                    break;
                }
                if passes > PASSES {
                    let what = format!("{what:?} did not end as {end:?}");
                    return Err(self.run.story(&what));
                }
            }
        }
        Ok(())
    }
}

/// The server that all concurrent runs share. It stops with the last of them.
fn server() -> Arc<Real> {
    static SERVER: Mutex<Weak<Real>> = Mutex::new(Weak::new());
    let mut last = SERVER.lock();
    last.upgrade().unwrap_or_else(|| {
        let server = Real::start();
        *last = Arc::downgrade(&server);
        server
    })
}

/// Plays a scenario in its own namespace, with faults from the step `from` on.
fn live(name: &str, scenario: &Scenario, from: usize) -> RealRun {
    let server = server();
    let (life, played) = runtime().block_on(async {
        let mut life = RealRun::new(&server, from);
        let played = life.play(scenario).await;
        (life, played)
    });
    played.unwrap_or_else(|story| panic!("{name} at a real API server: {story}"));
    let differences = std::mem::take(&mut life.both.compared.lock().differences);
    assert!(differences.is_empty(), "{name}: {differences:#?}");
    life
}

/// The totals of all runs with faults.
struct Total {
    lives: usize,
    faults: usize,
    answers: usize,
    /// The sum of their durations.
    took: Duration,
}

/// Plays a scenario of the fault matrix on the real server. Prints the totals so far.
pub fn play_with_faults(name: &str, scenario: &Scenario, from: usize) {
    static TOTAL: Mutex<Total> = Mutex::new(Total {
        lives: 0,
        faults: 0,
        answers: 0,
        took: Duration::ZERO,
    });
    let began = Instant::now();
    let life = live(name, scenario, from);
    let mut total = TOTAL.lock();
    total.lives += 1;
    total.faults += life.faults;
    total.answers += life.both.compared.lock().answers;
    total.took += began.elapsed();
    println!(
        "{name}: at a real API server so far {} lives with {} faults, {} answers compared, {} s",
        total.lives,
        total.faults,
        total.answers,
        total.took.as_secs()
    );
}

#[test]
#[ignore = "needs a kube-apiserver for a minute: make full SHARD=model-api-server"]
fn the_model_answers_as_a_real_api_server() {
    for scenario in rights::lives() {
        let life = live("all requests", &scenario, scenario.len());
        let mut used = life.both.api.0.lock().used.clone();
        used.retain(|(_, resource, _)| resource != "pods/eviction");
        let compared = life.both.compared.lock();
        assert_eq!(compared.kinds, used);
        let answers = compared.answers;
        println!("{answers} answers to {} kinds of requests", used.len());
    }
}

/// A sample of the fault matrix that covers most of the operator's steps.
fn sample() -> Vec<(&'static str, usize, Scenario)> {
    let mut secure = sized(3);
    secure.tls.enabled = Some(true);
    vec![
        (
            "grow, lose all pods, shrink",
            0,
            vec![
                created(1),
                (Do::Spec(replicas(3)), End::Ready),
                (Do::DeleteAllPods, End::Ready),
                (Do::Spec(replicas(1)), End::Ready),
            ],
        ),
        (
            "TLS, a setting, a disk lost",
            0,
            vec![
                (Do::Create(secure), End::Ready),
                (
                    Do::Spec(|spec| spec.etcd.log_level = LogLevel::Debug),
                    End::Ready,
                ),
                (Do::DeleteClaim("db-1"), End::Any),
                (Do::DeletePod("db-1-0"), End::Any),
                (Do::Passes(20), End::Ready),
            ],
        ),
        (
            "status wiped, hibernated, taken over",
            1,
            vec![
                created(3),
                (Do::WipeStatus, End::Ready),
                (Do::Spec(|spec| spec.hibernated = true), End::Asleep),
                (Do::Spec(|spec| spec.hibernated = false), End::Ready),
                (Do::Delete, End::Gone),
                (Do::Create(sized(3)), End::Stalled("AdoptionRequired")),
                (Do::Hand(ADOPT), End::Ready),
            ],
        ),
    ]
}

#[test]
fn faults_do_no_harm_at_a_real_api_server() {
    let lives = match *FAULT_COVERAGE {
        FaultCoverage::Least => 0,
        FaultCoverage::Sample => 1,
        // Each run begins with a different kind of fault.
        FaultCoverage::Most => FATES.len(),
    };
    thread::scope(|scope| {
        for (name, from, scenario) in sample() {
            scope.spawn(move || (0..lives).for_each(|_| play_with_faults(name, &scenario, from)));
        }
    });
}
