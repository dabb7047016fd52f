//! Runs the operator against a real kube-apiserver, with injected faults.
//!
//! The model provides the rest: kubelets, the StatefulSet controller, garbage collection, users and etcd members. Their
//! changes are mirrored to the real objects. Each request of the operator goes to both servers. The operator gets the
//! real response, with the model's UIDs, versions and times.
//!
//! These runs show two things:
//!
//! - With a real server's defaulting, pruning and validation, the operator keeps its invariants and converges to the
//!   spec. It does so even if every fifth write fails, loses its response, or crashes the process.
//! - The model's server responds like the real one: the same code, reason, list items, and every field that the model
//!   knows. So the results of thousands of model runs apply to a real server too.

pub mod mirror;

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
use planner::plan::plan;
use serde_json::Value;
use tower::{BoxError, Service};

use self::mirror::{GENERATED_FIELDS, Mirror, RealApiServer};
use crate::model::{
    CLUSTER_NAME,
    api::{ApiResponse, Key, ModelApi, Permission, required_permission},
    faults::{FAULT_COVERAGE, FAULT_KINDS, FaultCoverage},
    operator_settings, rights,
    scenario::{
        Action, Expect, PASSES_TO_REACT, Scenario, annotate_to_adopt_pvcs,
        create_cluster_with_replicas, spec_with_replicas,
    },
    simulation::{MAX_PASSES, Simulation, paused_clock_runtime},
    world::{Fault, FaultKind, NAMESPACE, World},
};

/// Every n-th mutating call gets a fault.
const FAULT_INTERVAL: u64 = 5;

/// Finds the first difference between the model's response and the real one. Fields that the real server adds do not
/// count.
fn find_difference(model: &Value, real: &Value, path: &str) -> Option<String> {
    let mismatch = || {
        Some(format!(
            "{path}: {model} in the model, {real} at the real server"
        ))
    };
    match (model, real) {
        // An empty value equals a missing one.
        (Value::Array(model), Value::Null) if model.is_empty() => None,
        (Value::String(model), Value::Null) if model.is_empty() => None,
        (Value::Bool(false), Value::Null) => None,
        (Value::Object(model), _) => {
            // Only clients write these maps, so the real object may have no extra entries.
            let must_match_exactly = ["/annotations", "/labels", "/data"]
                .iter()
                .any(|suffix| path.ends_with(suffix));
            let real_fields = real.as_object().into_iter().flatten();
            // The real server labels a pod with the topology of its node.
            let mut extra_fields = real_fields
                .filter(|(name, _)| !name.starts_with("topology.kubernetes.io/"))
                .filter(|(name, _)| must_match_exactly && !model.contains_key(*name));
            if let Some((name, _)) = extra_fields.next() {
                return Some(format!("{path}: only the real server has {name}"));
            }
            model
                .iter()
                .filter(|(name, _)| !GENERATED_FIELDS.contains(&name.as_str()))
                .filter(|(_, value)| !value.is_null())
                .find_map(|(name, value)| {
                    find_difference(value, &real[name], &format!("{path}/{name}"))
                })
        }
        (Value::Array(model), Value::Array(real)) if model.len() == real.len() => model
            .iter()
            .zip(real)
            .enumerate()
            .find_map(|(index, (model, real))| {
                find_difference(model, real, &format!("{path}/{index}"))
            }),
        _ if model != real => mismatch(),
        _ => None,
    }
}

/// The comparisons of one run.
#[derive(Default)]
struct Comparisons {
    /// The number of responses that were compared.
    responses: usize,
    /// The kinds of requests that were compared, each identified by the permission that it needs.
    compared_permissions: BTreeSet<Permission>,
    /// The first difference for each kind of request.
    differences: BTreeMap<Permission, String>,
}

/// Sends each request to the model's API server and to a real one.
#[derive(Clone)]
struct DualApi {
    api: ModelApi,
    mirror: Arc<Mutex<Mirror>>,
    comparisons: Arc<Mutex<Comparisons>>,
}

/// Predicts the fault that the model's server will inject into the next call, so that the real one gets the call only
/// if the model applies it.
fn next_fault_kind(world: &World, is_write: bool) -> FaultKind {
    world
        .fault
        .filter(|fault| {
            if fault.counts_only_writes {
                is_write && world.writes + 1 == fault.call_number
            } else {
                world.calls + 1 == fault.call_number
            }
        })
        .map_or(FaultKind::None, |fault| fault.kind)
}

/// The object that a request is about.
fn object_key(head: &Parts, body: &Value) -> Key {
    let parts: Vec<&str> = head.uri.path().split('/').collect();
    // The path is `/api/VERSION/…` or `/apis/GROUP/VERSION/…`, and its first part is empty.
    let rest = match parts[1] {
        "api" => &parts[3..],
        _ => &parts[4..],
    };
    let (namespace, rest) = match rest {
        ["namespaces", namespace, rest @ ..] => (*namespace, rest),
        rest => ("", rest),
    };
    let name = rest
        .get(1)
        .copied()
        .or(body["metadata"]["name"].as_str())
        .unwrap_or_default();
    (rest[0].to_owned(), namespace.to_owned(), name.to_owned())
}

/// Gives a real object the model's UID, version and times, because each server generates its own and the model has its
/// own clock. Also gives it the model's pod address, which the real server refuses as an invalid IP address.
fn with_model_metadata(model: &Value, mut real: Value) -> Value {
    for field in GENERATED_FIELDS {
        let metadata = real["metadata"].as_object_mut().unwrap();
        match &model["metadata"][field] {
            Value::Null => _ = metadata.remove(field),
            value => _ = metadata.insert(field.to_owned(), value.clone()),
        }
    }
    if model["status"]["podIP"].is_string() {
        real["status"]["podIP"] = model["status"]["podIP"].clone();
    }
    real
}

impl DualApi {
    /// Compares both responses, and returns the one for the operator.
    fn compare_and_merge(&self, head: &Parts, model: &ApiResponse, real: &ApiResponse) -> Value {
        let request = format!("{} {}", head.method, head.uri);
        let (model_code, model_body) = model;
        let (real_code, real_body) = real;
        assert_eq!(
            model_code, real_code,
            "{request}: {model:?} and not {real:?}"
        );
        let mut comparisons = self.comparisons.lock();
        comparisons.responses += 1;
        let permission = required_permission(&head.method, head.uri.path());
        comparisons.compared_permissions.insert(permission.clone());
        let real_in_model_names = self.mirror.lock().to_model(real_body);

        // Failures must have the same reason.
        if *model_code >= 300 {
            assert_eq!(
                model_body["reason"], real_in_model_names["reason"],
                "{request}: {real_in_model_names}"
            );
            return real_in_model_names;
        }

        // Lists must have the same items, in the same order.
        if let Some(items) = model_body["items"].as_array() {
            let name = |item: &Value| item["metadata"]["name"].to_string();
            let names = |items: &[Value]| items.iter().map(name).collect::<Vec<_>>();
            let real_items = real_in_model_names["items"].as_array().unwrap();
            assert_eq!(names(items), names(real_items), "{request}");
            let items: Vec<Value> = items
                .iter()
                .zip(real_items)
                .map(|(model, real)| with_model_metadata(model, real.clone()))
                .collect();
            let mut list = real_in_model_names.clone();
            list["items"] = items.into();
            return list;
        }

        if head.method == Method::DELETE {
            return model_body.clone();
        }
        // A single object must have all fields of the model's. The status is ignored, except that of an EtcdCluster.
        let mut expected = self.mirror.lock().to_real(model_body);
        if !head.uri.path().contains("/etcdclusters/") {
            expected["status"].take();
        }
        if let Some(difference) = find_difference(&expected, real_body, "") {
            let first_difference = comparisons.differences.entry(permission);
            first_difference.or_insert(format!("{request}{difference}"));
        }
        with_model_metadata(model_body, real_in_model_names)
    }

    /// Records that the model's object corresponds to this real one.
    fn record_counterpart(&self, key: &Key, real: &ApiResponse) {
        let (real_code, real_object) = real;
        if let Some(object) = self.api.0.lock().store.objects.get(key)
            && *real_code < 300
            && real_object["metadata"]["uid"].is_string()
        {
            self.mirror
                .lock()
                .record_counterpart(key, object, real_object);
        }
    }
}

impl Service<Request<Body>> for DualApi {
    type Response = Response<Body>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Response<Body>, BoxError>>;

    fn poll_ready(&mut self, _: &mut task::Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let mut dual_api = self.clone();
        async move {
            let (head, body) = request.into_parts();
            let bytes = body.collect().await?.to_bytes();
            let body: Value = serde_json::from_slice(&bytes).unwrap_or_default();
            let is_write = head.method != Method::GET;
            let fault_kind = next_fault_kind(&dual_api.api.0.lock(), is_write);
            let reaches_server = matches!(
                fault_kind,
                FaultKind::None | FaultKind::LoseResponse | FaultKind::KillOperatorAfter
            );

            // Evictions, and requests that the scenario refuses, go only to the model: the real server has neither a
            // disruption controller nor the scenario's admission rules.
            let path = head.uri.path();
            let is_refused = dual_api.api.0.lock().is_refused(&head.method, path, &body);
            let is_forwarded = reaches_server && !is_refused && !path.ends_with("/eviction");
            let real = is_forwarded.then(|| {
                let mut mirror = dual_api.mirror.lock();
                mirror.sync_from(&dual_api.api.0.lock().store);
                if head.method == Method::DELETE {
                    mirror.keep_deleted_pod(&object_key(&head, &body));
                }
                let (code, response) = mirror.forward(&head, &body);
                let admission_rule = dual_api.api.0.lock().store.admission;
                let has_written =
                    code < 300 && !matches!(head.method, Method::GET | Method::DELETE);
                match admission_rule.filter(|_| has_written) {
                    Some(admission_rule) => (
                        code,
                        mirror.apply_admission(&object_key(&head, &body), admission_rule, response),
                    ),
                    None => (code, response),
                }
            });

            let request = Request::from_parts(head.clone(), Body::from(bytes.to_vec()));
            // The model's server never waits, so a call that is not ready now will never complete.
            let model_response = dual_api.api.call(request).now_or_never();
            if let Some(real) = &real
                && !matches!(head.method, Method::GET | Method::DELETE)
            {
                dual_api.record_counterpart(&object_key(&head, &body), real);
            }

            let Some(model_response) = model_response else {
                // The call hangs, or its operator was killed.
                return futures::future::pending().await;
            };
            let (model_response, body) = model_response?.into_parts();
            let mut body = body.collect().await?.to_bytes().to_vec();
            if let Some(real) = real {
                let model = (
                    model_response.status.as_u16(),
                    serde_json::from_slice(&body)?,
                );
                body = dual_api
                    .compare_and_merge(&head, &model, &real)
                    .to_string()
                    .into_bytes();
            }
            Ok(Response::from_parts(model_response, Body::from(body)))
        }
        .boxed()
    }
}

/// A run whose operator gets the responses of the real server.
struct SimulationOnApiServer {
    sim: Simulation,
    dual_api: DualApi,
    first_step_with_faults: usize,
    /// The index in [`FAULT_KINDS`] of the first fault.
    first_fault_kind_index: usize,
    /// The number of faults so far.
    faults: usize,
}

impl SimulationOnApiServer {
    fn new(server: &Arc<RealApiServer>, first_step_with_faults: usize) -> Self {
        static STARTED_RUNS: AtomicUsize = AtomicUsize::new(0);
        let first_fault_kind_index = STARTED_RUNS.fetch_add(1, Ordering::Relaxed);
        let namespace = format!("life-{first_fault_kind_index}");
        let sim = Simulation::new();
        let dual_api = DualApi {
            api: ModelApi(sim.world.clone()),
            mirror: Arc::new(Mutex::new(Mirror::new(server, &namespace))),
            comparisons: Arc::default(),
        };
        let mut run = Self {
            sim,
            dual_api,
            first_step_with_faults,
            first_fault_kind_index,
            faults: 0,
        };
        run.start_operator();
        run
    }

    /// Starts a new operator process, without in-memory state.
    fn start_operator(&mut self) {
        let client = Client::new(self.dual_api.clone(), NAMESPACE);
        self.sim.operator = Simulation::new_operator_with_client(
            client,
            &self.sim.world,
            plan,
            operator_settings(),
        );
    }

    /// Arms the next fault once the previous one has been injected.
    fn prepare_fault(&mut self) {
        let mut world = self.sim.world.lock();
        if !world.has_no_pending_fault() {
            return;
        }
        self.faults += usize::from(world.fault.is_some());
        world.fault = Some(Fault {
            call_number: world.writes + FAULT_INTERVAL,
            counts_only_writes: true,
            kind: FAULT_KINDS[(self.first_fault_kind_index + self.faults) % FAULT_KINDS.len()],
        });
    }

    /// Like [`Simulation::reconcile`], but a restarted operator also talks to the real server.
    async fn reconcile(&mut self) -> Option<PassOutcome> {
        let kill_signal = self.sim.world.lock().kill_signal.clone();
        let result_unless_killed = tokio::select! {
            result_unless_killed = self.sim.operator.run_pass(NAMESPACE, CLUSTER_NAME) => Some(result_unless_killed),
            () = kill_signal.notified() => None,
        };
        if result_unless_killed.is_none() {
            self.start_operator();
        }
        self.sim.world.lock().tick();
        result_unless_killed?.ok()
    }

    async fn try_run_steps(&mut self, scenario: &Scenario) -> Result<(), String> {
        for (step, (action, expected)) in scenario.iter().enumerate() {
            self.sim.apply(action);
            for passes in 1.. {
                if step >= self.first_step_with_faults {
                    self.prepare_fault();
                }
                let outcome = self.reconcile().await;
                self.sim.check_violations()?;
                if passes >= action.min_passes() && self.sim.has_reached(outcome, *expected) {
                    break;
                }
                if passes > MAX_PASSES {
                    let message = format!("{action:?} did not end as {expected:?}");
                    return Err(self.sim.failure_report(&message));
                }
            }
        }
        Ok(())
    }
}

/// The server that all concurrent runs share. It stops with the last of them.
fn shared_server() -> Arc<RealApiServer> {
    static SERVER: Mutex<Weak<RealApiServer>> = Mutex::new(Weak::new());
    let mut running_server = SERVER.lock();
    running_server.upgrade().unwrap_or_else(|| {
        let server = RealApiServer::start();
        *running_server = Arc::downgrade(&server);
        server
    })
}

/// Plays a scenario in its own namespace.
fn play_on_real_server(
    name: &str,
    scenario: &Scenario,
    first_step_with_faults: usize,
) -> SimulationOnApiServer {
    let server = shared_server();
    let (run, result) = paused_clock_runtime().block_on(async {
        let mut run = SimulationOnApiServer::new(&server, first_step_with_faults);
        let result = run.try_run_steps(scenario).await;
        (run, result)
    });
    result.unwrap_or_else(|report| panic!("{name} at a real API server: {report}"));
    let differences = std::mem::take(&mut run.dual_api.comparisons.lock().differences);
    assert!(differences.is_empty(), "{name}: {differences:#?}");
    run
}

/// The totals of all runs with faults.
struct Total {
    runs: usize,
    faults: usize,
    responses: usize,
    /// The sum of their durations.
    duration: Duration,
}

/// Plays a scenario with faults against the real kube-apiserver. Prints the totals so far.
pub fn play_with_faults(name: &str, scenario: &Scenario, first_step_with_faults: usize) {
    static TOTAL: Mutex<Total> = Mutex::new(Total {
        runs: 0,
        faults: 0,
        responses: 0,
        duration: Duration::ZERO,
    });
    let started_at = Instant::now();
    let run = play_on_real_server(name, scenario, first_step_with_faults);
    let mut total = TOTAL.lock();
    total.runs += 1;
    total.faults += run.faults;
    total.responses += run.dual_api.comparisons.lock().responses;
    total.duration += started_at.elapsed();
    println!(
        "{name}: at a real API server so far {} runs with {} faults, {} responses compared, {} s",
        total.runs,
        total.faults,
        total.responses,
        total.duration.as_secs()
    );
}

#[test]
#[ignore = "needs a kube-apiserver for a minute: make full SHARD=model-api-server"]
fn model_api_matches_real_api_server() {
    for scenario in rights::scenarios_with_all_requests() {
        // No step has this index, so no fault is injected.
        let first_step_with_faults = scenario.len();
        let run = play_on_real_server("all requests", &scenario, first_step_with_faults);
        let mut used = run.dual_api.api.0.lock().used_permissions.clone();
        // Evictions go only to the model, so they are never compared.
        used.retain(|(_, resource, _)| resource != "pods/eviction");
        let comparisons = run.dual_api.comparisons.lock();
        assert_eq!(comparisons.compared_permissions, used);
        let responses = comparisons.responses;
        println!("{responses} responses to {} kinds of requests", used.len());
    }
}

/// Scenarios that together cover most of the operator's steps, as (name, first step with faults, scenario).
fn sample_scenarios() -> Vec<(&'static str, usize, Scenario)> {
    let mut tls_spec = spec_with_replicas(3);
    tls_spec.tls.enabled = Some(true);
    vec![
        (
            "grow, lose all pods, shrink",
            0,
            vec![
                create_cluster_with_replicas(1),
                Action::ScaleTo(3).then_wait_for(Expect::Ready),
                Action::DeleteAllPods.then_wait_for(Expect::Ready),
                Action::ScaleTo(1).then_wait_for(Expect::Ready),
            ],
        ),
        (
            "TLS, a setting, a disk lost",
            0,
            vec![
                Action::CreateCluster(tls_spec).then_wait_for(Expect::Ready),
                Action::EditSpec(|spec| spec.etcd.log_level = LogLevel::Debug)
                    .then_wait_for(Expect::Ready),
                Action::DeletePvc("db-1").then_continue(),
                Action::DeletePod("db-1-0").then_continue(),
                Action::ReconcileTimes(PASSES_TO_REACT).then_wait_for(Expect::Ready),
            ],
        ),
        (
            "status wiped, hibernated, adopted",
            1,
            vec![
                create_cluster_with_replicas(3),
                Action::WipeStatus.then_wait_for(Expect::Ready),
                Action::EditSpec(|spec| spec.hibernated = true).then_wait_for(Expect::Hibernated),
                Action::EditSpec(|spec| spec.hibernated = false).then_wait_for(Expect::Ready),
                Action::DeleteCluster.then_wait_for(Expect::NoCluster),
                Action::CreateCluster(spec_with_replicas(3))
                    .then_wait_for(Expect::Stalled("AdoptionRequired")),
                Action::ChangeWorld(annotate_to_adopt_pvcs).then_wait_for(Expect::Ready),
            ],
        ),
    ]
}

#[test]
fn faults_converge_on_real_api_server() {
    let runs = match *FAULT_COVERAGE {
        FaultCoverage::None => 0,
        FaultCoverage::Sample => 1,
        // A global counter makes each run begin with a different kind of fault.
        FaultCoverage::All => FAULT_KINDS.len(),
    };
    thread::scope(|scope| {
        for (name, first_step_with_faults, scenario) in sample_scenarios() {
            scope.spawn(move || {
                (0..runs).for_each(|_| play_with_faults(name, &scenario, first_step_with_faults))
            });
        }
    });
}
