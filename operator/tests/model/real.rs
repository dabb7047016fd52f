//! The operator at a real kube-apiserver, through lives in which calls fail.
//!
//! The model plays what is around: kubelets, the StatefulSet controller, garbage collection, users, and etcd's
//! members. What they do to its objects is done to the real ones. Each request of the operator's goes to both
//! servers, and what the operator is given is the real one's answer, with the model's UIDs, versions and times
//! in it. So these lives prove two things. With what a real server fills in, leaves out and refuses, the
//! operator keeps its promises and ends as the spec asks, also when every few changes one fails, is lost or
//! is the last of its process. And the model's server answers as the real one does: its code, its reason,
//! the objects of a list and every field that the model knows; what thousands of lives in it show is true there
//! as well.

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
use operator::reconcile::Passed;
use parking_lot::Mutex;
use serde_json::Value;
use tower::{BoxError, Service};

pub use self::mirror::Mirror;
use self::mirror::{OWN, Real};
use crate::model::{
    ADOPT, Do, End, FATES, NAME, PASSES, Run, Scenario, THOROUGH, Thorough,
    api::{Answer, Api, Key, Right, needed},
    created, plan, replicas, rights, runtime, settings, sized,
    world::{Fate, Fault, NAMESPACE, World},
};

/// One in so many changes meets a fault.
const EVERY: u64 = 5;
/// How long lives with faults may take in all, one after the other.
const BOUND: Duration = Duration::from_secs(90 * 60);

/// Where an answer of the real server is another one than the model's. What it adds by itself is none.
fn difference(model: &Value, real: &Value, at: &str) -> Option<String> {
    let differ = || Some(format!("{at}: {model} and not {real}"));
    match (model, real) {
        // What is empty says nothing.
        (Value::Array(model), Value::Null) if model.is_empty() => None,
        (Value::String(model), Value::Null) if model.is_empty() => None,
        (Value::Bool(false), Value::Null) => None,
        (Value::Object(model), _) => {
            // Of what only writers say nothing may be left over.
            let exact = ["/annotations", "/labels", "/data"]
                .iter()
                .any(|end| at.ends_with(end));
            let known = real.as_object().into_iter().flatten();
            // The server itself notes at a pod where its node is.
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

/// What was compared in a life.
#[derive(Default)]
struct Compared {
    answers: usize,
    kinds: BTreeSet<Right>,
    /// By kind of request: the first difference, with its request.
    differences: BTreeMap<Right, String>,
}

/// The model's API server, with a real one that is asked the same.
#[derive(Clone)]
struct Both {
    api: Api,
    mirror: Arc<Mutex<Mirror>>,
    compared: Arc<Mutex<Compared>>,
}

/// What befalls the next call: the model's server does the same once it is asked.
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

/// An object of the real server's as the operator sees it. Of its own each server makes UID, version and times, and the
/// model's clock is another one; the addresses of the model's pods are none that a real server would take.
fn given(model: &Value, mut real: Value) -> Value {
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

impl Both {
    /// Compares what both said, and gives what the operator is told.
    fn compare(&self, head: &Parts, model: &Answer, real: &Answer) -> Value {
        let what = format!("{} {}", head.method, head.uri);
        assert_eq!(model.0, real.0, "{what}: {model:?} and not {real:?}");
        let mut compared = self.compared.lock();
        compared.answers += 1;
        let right = needed(&head.method, head.uri.path());
        compared.kinds.insert(right.clone());
        let told = self.mirror.lock().told(&real.1);
        if model.0 >= 300 {
            assert_eq!(model.1["reason"], told["reason"], "{what}: {told}");
            return told;
        }
        if let Some(items) = model.1["items"].as_array() {
            let name = |item: &Value| item["metadata"]["name"].to_string();
            let names = |items: &[Value]| items.iter().map(name).collect::<Vec<_>>();
            let found = told["items"].as_array().unwrap();
            assert_eq!(names(items), names(found), "{what}");
            let pairs = items.iter().zip(found);
            let items: Vec<Value> = pairs
                .map(|(model, real)| given(model, real.clone()))
                .collect();
            let mut list = told.clone();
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
        given(&model.1, told)
    }

    /// What the model has of an object is now this real one.
    fn learn(&self, key: &Key, real: &Answer) {
        if let Some(object) = self.api.0.lock().store.objects.get(key)
            && real.0 < 300
            && real.1["metadata"]["uid"].is_string()
        {
            self.mirror.lock().learn(key, object, &real.1);
        }
    }
}

impl Service<Request<Body>> for Both {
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
            // Budgets are counted by a controller, and the model's rules are not those of the real server.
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
            // The model's server waits for nobody: without an answer now there is none.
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

/// A life of a cluster whose operator has only the real server to ask.
struct Life {
    run: Run,
    both: Both,
    /// From which step of its scenario on changes fail.
    from: usize,
    /// Which of the fates is the first.
    first: usize,
    /// How many it has met.
    faults: usize,
}

impl Life {
    fn new(server: &Arc<Real>, from: usize) -> Self {
        static LIVES: AtomicUsize = AtomicUsize::new(0);
        let first = LIVES.fetch_add(1, Ordering::Relaxed);
        let space = format!("life-{first}");
        let run = Run::new(plan);
        let both = Both {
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

    /// A new process: it knows nothing.
    fn start_operator(&mut self) {
        let client = Client::new(self.both.clone(), NAMESPACE);
        self.run.context = Run::operator_at(client, &self.run.world, plan, settings());
    }

    /// After each fault that was met the next one is made ready.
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

    async fn pass(&mut self) -> Option<Passed> {
        let killed = self.run.world.lock().killed.clone();
        let passed = tokio::select! {
            passed = self.run.context.pass(NAMESPACE, NAME) => Some(passed),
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

/// The server of all lives that go on now: it ends with the last of them.
fn server() -> Arc<Real> {
    static SERVER: Mutex<Weak<Real>> = Mutex::new(Weak::new());
    let mut last = SERVER.lock();
    last.upgrade().unwrap_or_else(|| {
        let server = Real::start();
        *last = Arc::downgrade(&server);
        server
    })
}

/// Lives through a scenario in a namespace of its own, with faults from a step on.
fn live(name: &str, scenario: &Scenario, from: usize) -> Life {
    let server = server();
    let (life, played) = runtime().block_on(async {
        let mut life = Life::new(&server, from);
        let played = life.play(scenario).await;
        (life, played)
    });
    played.unwrap_or_else(|story| panic!("{name} at a real API server: {story}"));
    let differences = std::mem::take(&mut life.both.compared.lock().differences);
    assert!(differences.is_empty(), "{name}: {differences:#?}");
    life
}

/// What all lives with faults came to.
struct Total {
    lives: usize,
    faults: usize,
    answers: usize,
    /// How long they took, one after the other.
    took: Duration,
}

/// The same for a scenario of the matrix, which is left out once all lives together took long enough. Says how
/// many there were so far.
pub fn endure(name: &str, scenario: &Scenario, from: usize) {
    static TOTAL: Mutex<Total> = Mutex::new(Total {
        lives: 0,
        faults: 0,
        answers: 0,
        took: Duration::ZERO,
    });
    if TOTAL.lock().took > BOUND {
        println!("{name}: left out at the real API server, since the others took long");
        return;
    }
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

/// A part of the matrix, with most of what the operator does.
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
    let lives = match *THOROUGH {
        Thorough::Least => 0,
        Thorough::Sample => 1,
        // Each begins with another fate.
        Thorough::Most => FATES.len(),
    };
    thread::scope(|scope| {
        for (name, from, scenario) in sample() {
            scope.spawn(move || (0..lives).for_each(|_| endure(name, &scenario, from)));
        }
    });
}
