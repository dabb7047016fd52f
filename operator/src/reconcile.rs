//! The reconciliation loop of one cluster: observe, plan, execute one step.
//!
//! A pass either writes a changed status or executes the plan's step. So an operation is in the status before its first
//! effect, and each pass has at most one effect. Passes repeat until there is something to wait for.

mod announce;
mod memory;
mod unreadable;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use crds::EtcdCluster;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::ObjectReference;
use kube::{Client, ResourceExt, core::Resource, runtime::controller::Action};
use mtls::{
    connect::ConnectionSettings,
    issue::{IssueFn, issue_certificate},
};
use parking_lot::Mutex;
use planner::{
    Settings,
    event::EventType,
    names::Names,
    observed::Observed,
    plan::{Plan, plan},
    sites::migration::is_cutting_over,
    step::Step,
    time::backoff,
};
use spans::{WorkTracer, attribute, start_child};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, Span, debug, error_span, field::Empty, info, warn};

use self::memory::ClusterState;
use crate::{
    Error,
    act::{Executor, Outcome},
    etcd::Etcd,
    events::{EventContent, Events},
    lease::LeaseDeadline,
    observe::observe,
    telemetry::Telemetry,
    watched::Watched,
};

/// Maximum number of passes in one reconciliation, so that other clusters get their turn.
const MAX_PASSES: usize = 40;
/// Requeue interval while an operation waits for etcd's members, whose changes no watch reports.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The wait between passes while a cut-over pauses the writes of clients.
const CUTOVER_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Requeue interval of an idle cluster. It detects drift that no watch reported.
pub const IDLE_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum backoff after failed reconciliations.
const MAX_BACKOFF: Duration = Duration::from_secs(60);
/// Timeout for publishing an event. The reconciliation waits meanwhile.
const EVENT_TIMEOUT: Duration = Duration::from_secs(3);

/// The state that all reconciliations share.
pub struct Context<E> {
    pub(crate) client: Client,
    pub(crate) etcd: E,
    pub(crate) settings: Settings,
    pub(crate) lease_deadline: LeaseDeadline,
    events: Events,
    pub(crate) telemetry: Telemetry,
    /// In-memory state of each cluster by namespace and name, such as its last failure and its backoffs. If it is lost,
    /// every failed step is retried at once.
    cluster_states: Mutex<BTreeMap<(String, String), ClusterState>>,
    planner: fn(&Observed) -> Plan,
    pub(crate) clock: Clock,
    pub(crate) issue_certificate: IssueFn,
    tracer: Option<WorkTracer>,
    pub(crate) shutdown: CancellationToken,
}

/// Returns the current time.
pub type Clock = Box<dyn Fn() -> Timestamp + Send + Sync>;

/// An operator's in-memory state of clusters, by namespace and name. It is empty in a new process.
#[derive(Clone, Debug, Default)]
pub struct Memories(BTreeMap<(String, String), ClusterState>);

/// The result of a pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PassOutcome {
    /// The object is gone.
    Gone,
    /// Something changed. Run another pass.
    Again,
    /// An operation is in progress, so the cluster is polled soon.
    Waiting,
    /// Nothing to do until something changes.
    Idle,
}

impl<E: Etcd> Context<E> {
    /// Creates the context. `identity` names this process in events.
    pub fn new(
        client: Client,
        etcd: E,
        settings: Settings,
        lease_deadline: LeaseDeadline,
        telemetry: Telemetry,
        identity: &str,
    ) -> Self {
        Self {
            events: Events::new(client.clone(), identity),
            client,
            etcd,
            settings,
            lease_deadline,
            telemetry,
            cluster_states: Mutex::default(),
            planner: plan,
            clock: Box::new(Timestamp::now),
            issue_certificate: Box::new(issue_certificate),
            tracer: None,
            shutdown: CancellationToken::new(),
        }
    }

    /// Records a trace of each reconciliation.
    pub fn with_traces(mut self, tracer: Option<WorkTracer>) -> Self {
        self.tracer = tracer;
        self
    }

    /// Replaces the clock, so that tests need not wait.
    pub fn with_clock(mut self, clock: Clock) -> Self {
        self.clock = clock;
        self
    }

    /// Replaces the certificate generator, so that tests get reproducible certificates.
    pub fn with_issue_fn(mut self, issue: IssueFn) -> Self {
        self.issue_certificate = issue;
        self
    }

    /// Copies the in-memory state, so that a test can continue with it in another context.
    pub fn clone_memories(&self) -> Memories {
        Memories(self.cluster_states.lock().clone())
    }

    /// Starts with the in-memory state of another context.
    pub fn with_memories(mut self, states: Memories) -> Self {
        self.cluster_states = Mutex::new(states.0);
        self
    }

    /// Replaces the planner, so that tests can show that they detect a broken one.
    pub fn with_planner(mut self, planner: fn(&Observed) -> Plan) -> Self {
        self.planner = planner;
        self
    }

    /// Observes, plans and executes at most one step.
    ///
    /// # Errors
    /// A request failed or timed out. The next pass observes whether it took effect.
    pub async fn run_pass(&self, namespace: &str, name: &str) -> Result<PassOutcome, Error> {
        let key = (namespace.to_owned(), name.to_owned());
        let failure = self
            .cluster_states
            .lock()
            .get(&key)
            .and_then(|state| state.failure.clone());
        let observation = observe(
            &self.client,
            &self.etcd,
            &self.settings,
            (self.clock)(),
            (namespace, name),
            failure,
        );
        // Shutdown cancels an observation, and waits only for a change in progress. Unresponsive members could
        // otherwise delay each of many passes, and with them the takeover by the next operator.
        let observation = tokio::select! {
        biased;
        () = self.shutdown.cancelled() => return Ok(PassOutcome::Waiting),
        result = start_child("observe", || []).run(observation) => result, };
        if let Err(error) = &observation {
            Box::pin(self.report_unreadable(key.clone(), error)).await?;
        }
        let Some(mut observed) = observation? else {
            self.forget_cluster(namespace, name);
            return Ok(PassOutcome::Gone);
        };

        self.cluster_states
            .lock()
            .entry(key.clone())
            .or_default()
            .merge_observation(&mut observed);
        let operation_id = observed
            .status
            .operation
            .as_ref()
            .map_or("", |operation| operation.id.as_str());
        // Adds the operation's ID to each log line about it.
        Span::current().record("operation", operation_id);

        let plan = (self.planner)(&observed);
        self.telemetry.record_cluster(namespace, name, &plan.status);
        self.record_plan(key.clone(), &plan, observed.now);

        let etcd = self
            .etcd
            .for_cluster(&ConnectionSettings::for_cluster(&observed));
        let executor = Executor {
            client: &self.client,
            etcd: &etcd,
            lease_deadline: &self.lease_deadline,
            issue_certificate: &self.issue_certificate,
        };
        // A changed status is written first and ends the pass, so an operation is recorded before its first effect.
        if plan.status != observed.status {
            executor.update_status(&observed, &plan.status).await?;
            self.announce_status(&observed, &plan.status).await;
            return Ok(PassOutcome::Again);
        }
        match plan.step {
            Step::Wait(_) => return Ok(wait(&observed).await),
            Step::Rest => return Ok(self.clear_failure(key)),
            _ => {}
        }

        let step = plan.step.name();
        debug!(step, "doing");
        self.telemetry.record_step(step);
        let step_span = start_child(step, || {
            [attribute("cairn.operation", operation_id.to_owned())]
        });
        match step_span
            .clone()
            .run(executor.execute_step(&observed, &plan.step))
            .await
        {
            Ok(outcome) => {
                step_span.add_attribute(|| attribute("cairn.outcome", format!("{outcome:?}")));
                info!(step, ?outcome, "done");
                {
                    let mut states = self.cluster_states.lock();
                    let state = states.entry(key).or_default();
                    match outcome {
                        Outcome::NotYet => state.record_postponed(&plan.step, observed.now),
                        Outcome::Done => state.record_success(&plan),
                    }
                }
                if outcome == Outcome::NotYet {
                    return Ok(wait(&observed).await);
                }
                self.announce_step(&observed, &plan.step).await;
                Ok(PassOutcome::Again)
            }
            Err(error) => {
                step_span.mark_failed(&error);
                // A conflict is no failure: the object changed after it was observed, and the next pass sees that.
                if !error.is_conflict() {
                    let mut states = self.cluster_states.lock();
                    let state = states.entry(key).or_default();
                    state.record_failure(&plan.step, &error, observed.now);
                }
                Err(error)
            }
        }
    }

    /// Records the plan's wait, and counts its rule. The rule is logged only if it differs from the previous one.
    fn record_plan(&self, key: (String, String), plan: &Plan, now: Timestamp) {
        let rule = plan.rule;
        self.telemetry.record_rule(rule);
        let mut cluster_states = self.cluster_states.lock();
        let state = cluster_states.entry(key).or_default();
        state.record_wait(plan.wait.as_ref(), now);
        if std::mem::replace(&mut state.rule, rule) != rule {
            info!(rule, "the deciding planner rule changed");
        }
    }

    /// Clears the last failure, because nothing is left to do. If there was one, another pass removes it from the
    /// status.
    fn clear_failure(&self, key: (String, String)) -> PassOutcome {
        let failure = self
            .cluster_states
            .lock()
            .entry(key)
            .or_default()
            .failure
            .take();
        if failure.is_some() {
            PassOutcome::Again
        } else {
            PassOutcome::Idle
        }
    }

    /// The deadline until which this operator holds the Lease and may make changes.
    pub fn lease_deadline(&self) -> LeaseDeadline {
        self.lease_deadline.clone()
    }

    /// Begins the shutdown: no new step is started.
    pub fn begin_shutdown(&self) {
        self.shutdown.cancel();
    }

    /// Drops the in-memory state and the metrics of a deleted cluster.
    pub fn forget_cluster(&self, namespace: &str, name: &str) {
        let key = (namespace.to_owned(), name.to_owned());
        self.cluster_states.lock().remove(&key);
        self.telemetry.forget_cluster(namespace, name);
    }

    /// Runs passes until there is something to wait for.
    ///
    /// # Errors
    /// The last pass failed.
    pub async fn reconcile(&self, namespace: &str, name: &str) -> Result<PassOutcome, Error> {
        let span = self
            .tracer
            .as_ref()
            .map(|tracer| {
                let cluster = attribute("cairn.cluster", name.to_owned());
                let namespace = attribute("k8s.namespace.name", namespace.to_owned());
                tracer.begin("reconcile", [cluster, namespace])
            })
            .unwrap_or_default();
        let result = span.clone().run(self.run_passes(namespace, name)).await;
        if let Err(error) = &result {
            span.mark_failed(error);
        }
        result
    }

    async fn run_passes(&self, namespace: &str, name: &str) -> Result<PassOutcome, Error> {
        let started_at = Instant::now();
        let mut result = Ok(PassOutcome::Again);
        for _ in 0..MAX_PASSES {
            result = self.run_pass(namespace, name).await;
            match &result {
                Ok(PassOutcome::Again) => {}
                // The object changed since it was observed.
                Err(error) if error.is_conflict() => debug!(%error, "the object changed; retrying"),
                _ => break,
            }
        }
        let outcome = match &result {
            Ok(_) => "success",
            Err(error) => error.reason(),
        };
        self.telemetry
            .record_reconciliation(outcome, started_at.elapsed());
        result
    }

    /// Updates and returns the number of consecutive failed reconciliations of a cluster.
    fn update_consecutive_errors(&self, key: (String, String), has_failed: bool) -> u32 {
        let mut cluster_states = self.cluster_states.lock();
        if !has_failed {
            if let Some(state) = cluster_states.get_mut(&key) {
                state.errors = 0;
            }
            return 0;
        }
        let state = cluster_states.entry(key).or_default();
        state.errors = state.errors.saturating_add(1);
        state.errors
    }

    /// Publishes an event about an object.
    pub(crate) async fn publish(
        &self,
        regarding: &ObjectReference,
        kind: EventType,
        (reason, action): (&str, &str),
        note: &str,
    ) {
        let content = EventContent {
            kind,
            reason,
            action,
            note,
        };
        // An operator that has lost the Lease publishes nothing.
        let Ok(remaining) = self.lease_deadline.remaining() else {
            return;
        };
        let timeout = remaining.min(EVENT_TIMEOUT);
        let published =
            tokio::time::timeout(timeout, self.events.publish(regarding, content)).await;
        // Events are informational, so a failure is ignored.
        if !matches!(published, Ok(Ok(()))) {
            debug!(reason, "failed to publish an event");
        }
    }
}

/// The outcome of a pass that has to wait.
async fn wait(observed: &Observed) -> PassOutcome {
    if !is_cutting_over(&observed.status, observed.now) {
        return PassOutcome::Waiting;
    }
    tokio::time::sleep(CUTOVER_POLL_INTERVAL).await;
    PassOutcome::Again
}

/// A reference to the EtcdCluster, for events about it.
pub(crate) fn object_reference(names: &Names) -> ObjectReference {
    ObjectReference {
        api_version: Some(format!("{}/{}", crds::GROUP, crds::VERSION)),
        kind: Some("EtcdCluster".to_owned()),
        name: Some(names.cluster.clone()),
        namespace: Some(names.namespace.clone()),
        uid: Some(names.uid.clone()),
        ..ObjectReference::default()
    }
}

/// Adds up to 20 % of jitter in either direction, so that many clusters are not requeued at once.
pub(crate) fn add_jitter(time: Duration) -> Duration {
    time.mul_f64(rand::random_range(0.8..1.2))
}

/// The controller's entry point: reconciles one cluster.
///
/// # Errors
/// See [`Error`].
pub async fn run<E: Etcd>(
    cluster: Arc<Watched<EtcdCluster>>,
    context: Arc<Context<E>>,
) -> Result<Action, Error> {
    let metadata = cluster.meta();
    let namespace = metadata.namespace.clone().unwrap_or_default();
    let name = metadata.name.clone().unwrap_or_default();
    if let Err(invalid) = &cluster.object {
        // The object was written under another schema. Its members keep running, and it is reconciled again when it
        // changes.
        warn!(
            namespace,
            cluster = name,
            error = invalid,
            "failed to parse this EtcdCluster; it is not reconciled"
        );
        context
            .telemetry
            .record_reconciliation("InvalidObject", Duration::ZERO);
        return Ok(Action::await_change());
    }

    // A span of the level `error` is always enabled, so each log line names its cluster.
    let span = error_span!("reconcile", namespace, cluster = name, operation = Empty);
    let reconciliation = async {
        let result = context.reconcile(&namespace, &name).await;
        let errors =
            context.update_consecutive_errors((namespace.clone(), name.clone()), result.is_err());
        if let Err(error) = &result {
            warn!(%error, errors, "reconciliation failed; retrying");
        }
        result
    };

    Ok(match reconciliation.instrument(span).await? {
        PassOutcome::Gone => Action::await_change(),
        // `MAX_PASSES` was reached. Continue almost at once, after other clusters have had their turn.
        PassOutcome::Again => Action::requeue(Duration::from_millis(10)),
        PassOutcome::Waiting => Action::requeue(add_jitter(POLL_INTERVAL)),
        PassOutcome::Idle => Action::requeue(add_jitter(IDLE_INTERVAL)),
    })
}

/// The controller's error policy: retries with an exponential backoff for each cluster.
pub fn on_error<E: Etcd>(
    cluster: Arc<Watched<EtcdCluster>>,
    _: &Error,
    context: Arc<Context<E>>,
) -> Action {
    let key = (cluster.namespace().unwrap_or_default(), cluster.name_any());
    let cluster_states = context.cluster_states.lock();
    let errors = cluster_states.get(&key).map_or(0, |state| state.errors);
    let delay = backoff(Duration::from_millis(500), errors, MAX_BACKOFF);
    Action::requeue(add_jitter(delay))
}
