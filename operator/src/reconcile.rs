//! The reconciliation loop of one cluster: observe, plan, execute one step.
//!
//! A pass either writes a changed status or executes the plan's step. So an operation is in the status before its first
//! effect, and each pass has at most one effect. Passes repeat until there is something to wait for.

mod announce;
mod memory;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use crds::EtcdCluster;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::ObjectReference;
use kube::{
    Client, ResourceExt,
    core::{DeserializeGuard, Resource},
    runtime::controller::Action,
};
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
    plan::{Plan, Step, plan},
    time::backoff,
};
use spans::{Work, attribute, start_child};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, Span, debug, error_span, field::Empty, info, warn};

use crate::{
    Error,
    act::{Executor, Outcome},
    etcd::Etcd,
    events::{EventContent, Events},
    lease::Fence,
    observe::observe,
    telemetry::Telemetry,
};

use self::memory::Memory;

/// Maximum number of passes in one reconciliation, so that other clusters get their turn.
const MAX_PASSES: usize = 40;
/// Requeue interval while an operation waits for etcd's members, whose changes no watch reports.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Requeue interval of an idle cluster. It detects drift that no watch reported.
pub const REST: Duration = Duration::from_secs(30);
/// Maximum backoff after failed reconciliations.
const MAX_BACKOFF: Duration = Duration::from_secs(60);
/// Timeout for publishing an event. The reconciliation waits meanwhile.
const EVENT_TIMEOUT: Duration = Duration::from_secs(3);

/// The state that all reconciliations share.
pub struct Context<E> {
    pub(crate) client: Client,
    pub(crate) etcd: E,
    pub(crate) settings: Settings,
    pub(crate) fence: Fence,
    events: Events,
    pub(crate) telemetry: Telemetry,
    /// In-memory state for each cluster, such as the last failure. It is reported, and sets the backoff. If it is lost,
    /// everything is retried at once.
    memory: Mutex<BTreeMap<(String, String), Memory>>,
    planner: fn(&Observed) -> Plan,
    pub(crate) clock: Clock,
    pub(crate) issue_certificate: IssueFn,
    traces: Option<Work>,
    pub(crate) shutdown: CancellationToken,
}

/// Returns the current time.
pub type Clock = Box<dyn Fn() -> Timestamp + Send + Sync>;

/// An operator's in-memory state of clusters, by namespace and name. It is empty in a new process.
#[derive(Clone, Debug, Default)]
pub struct Memories(BTreeMap<(String, String), Memory>);

/// The result of a pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PassOutcome {
    /// The object is gone.
    Gone,
    /// Something changed. Run another pass.
    Again,
    /// An operation is in progress.
    Waiting,
    /// Nothing to do.
    Resting,
}

impl<E: Etcd> Context<E> {
    /// Creates the context. `identity` names this process in events.
    pub fn new(
        client: Client,
        etcd: E,
        settings: Settings,
        fence: Fence,
        telemetry: Telemetry,
        identity: &str,
    ) -> Self {
        Self {
            events: Events::new(client.clone(), identity),
            client,
            etcd,
            settings,
            fence,
            telemetry,
            memory: Mutex::default(),
            planner: plan,
            clock: Box::new(Timestamp::now),
            issue_certificate: Box::new(issue_certificate),
            traces: None,
            shutdown: CancellationToken::new(),
        }
    }

    /// Records a trace of each reconciliation.
    pub fn with_traces(mut self, traces: Option<Work>) -> Self {
        self.traces = traces;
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
        Memories(self.memory.lock().clone())
    }

    /// Starts with the in-memory state of another context.
    pub fn with_memories(mut self, memories: Memories) -> Self {
        self.memory = Mutex::new(memories.0);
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
            .memory
            .lock()
            .get(&key)
            .and_then(|memory| memory.failure.clone());
        let observation = observe(
            &self.client,
            &self.etcd,
            &self.settings,
            (self.clock)(),
            (namespace, name),
            failure,
        );
        // Shutdown waits only for a change in progress, and cancels an observation. The next operator should take over
        // soon, and unresponsive members can delay each of many passes.
        let observation = tokio::select! {
            biased;
            () = self.shutdown.cancelled() => return Ok(PassOutcome::Waiting),
            observation = start_child("observe", || []).run(observation) => observation?,
        };
        let Some(mut observed) = observation else {
            self.forget_cluster(namespace, name);
            return Ok(PassOutcome::Gone);
        };

        self.memory
            .lock()
            .entry(key.clone())
            .or_default()
            .merge_observation(&mut observed);
        let operation = observed
            .status
            .operation
            .as_ref()
            .map_or("", |operation| operation.id.as_str());
        // Adds the operation's ID to each log line about it.
        Span::current().record("operation", operation);

        let plan = (self.planner)(&observed);
        self.telemetry.cluster(namespace, name, &plan.status);
        self.note_rule(key.clone(), plan.rule);

        let etcd = self
            .etcd
            .for_cluster(&ConnectionSettings::for_cluster(&observed));
        let executor = Executor {
            client: &self.client,
            etcd: &etcd,
            fence: &self.fence,
            issue_certificate: &self.issue_certificate,
        };
        if plan.status != observed.status {
            executor.update_status(&observed, &plan.status).await?;
            self.announce_status(&observed, &plan.status).await;
            return Ok(PassOutcome::Again);
        }
        match plan.step {
            Step::Wait => return Ok(PassOutcome::Waiting),
            Step::Rest => return Ok(self.clear_failure(key)),
            _ => {}
        }

        let step = plan.step.name();
        debug!(step, "doing");
        self.telemetry.step(step);
        let traced = start_child(step, || {
            [attribute("cairn.operation", operation.to_owned())]
        });
        match traced
            .clone()
            .run(executor.execute_step(&observed, &plan.step))
            .await
        {
            Ok(outcome) => {
                traced.add_attribute(|| attribute("cairn.outcome", format!("{outcome:?}")));
                info!(step, ?outcome, "done");
                {
                    let mut memories = self.memory.lock();
                    let memory = memories.entry(key).or_default();
                    if outcome == Outcome::NotYet {
                        memory.record_postponed(&plan.step, observed.now);
                        return Ok(PassOutcome::Waiting);
                    }
                    memory.record_success(&plan.step);
                }
                self.announce_step(&observed, &plan.step).await;
                Ok(PassOutcome::Again)
            }
            Err(error) => {
                traced.mark_failed(&error);
                if !error.is_conflict() {
                    let mut memories = self.memory.lock();
                    let memory = memories.entry(key).or_default();
                    memory.record_failure(&plan.step, &error, observed.now);
                }
                Err(error)
            }
        }
    }

    /// Logs the deciding rule only when it changes, because passes run constantly.
    fn note_rule(&self, key: (String, String), rule: &'static str) {
        self.telemetry.record_rule(rule);
        let mut memory = self.memory.lock();
        let last = &mut memory.entry(key).or_default().rule;
        if std::mem::replace(last, rule) != rule {
            info!(rule, "the deciding planner rule changed");
        }
    }

    /// Clears the last failure, because nothing is left to do. If there was one, another pass removes it from the
    /// status.
    fn clear_failure(&self, key: (String, String)) -> PassOutcome {
        let failed = self.memory.lock().entry(key).or_default().failure.take();
        failed.map_or(PassOutcome::Resting, |_| PassOutcome::Again)
    }

    /// The Lease's fence.
    pub fn fence(&self) -> Fence {
        self.fence.clone()
    }

    /// Begins the shutdown: no new step is started.
    pub fn begin_shutdown(&self) {
        self.shutdown.cancel();
    }

    /// Drops the in-memory state and the metrics of a deleted cluster.
    pub fn forget_cluster(&self, namespace: &str, name: &str) {
        let key = (namespace.to_owned(), name.to_owned());
        self.memory.lock().remove(&key);
        self.telemetry.forget_cluster(namespace, name);
    }

    /// Runs passes until there is something to wait for.
    ///
    /// # Errors
    /// The last pass failed.
    pub async fn reconcile(&self, namespace: &str, name: &str) -> Result<PassOutcome, Error> {
        let traced = self
            .traces
            .as_ref()
            .map(|traces| {
                let cluster = attribute("cairn.cluster", name.to_owned());
                let namespace = attribute("k8s.namespace.name", namespace.to_owned());
                traces.begin("reconcile", [cluster, namespace])
            })
            .unwrap_or_default();
        let result = traced.clone().run(self.run_passes(namespace, name)).await;
        if let Err(error) = &result {
            traced.mark_failed(error);
        }
        result
    }

    async fn run_passes(&self, namespace: &str, name: &str) -> Result<PassOutcome, Error> {
        let began = Instant::now();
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
            .record_reconciliation(outcome, began.elapsed());
        result
    }

    /// Updates and returns the number of consecutive failed reconciliations of a cluster.
    fn count_errors(&self, key: (String, String), failed: bool) -> u32 {
        let mut memory = self.memory.lock();
        if !failed {
            if let Some(memory) = memory.get_mut(&key) {
                memory.errors = 0;
            }
            return 0;
        }
        let memory = memory.entry(key).or_default();
        memory.errors = memory.errors.saturating_add(1);
        memory.errors
    }

    /// Publishes an event about an object.
    pub(crate) async fn publish(
        &self,
        about: &ObjectReference,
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
        let Ok(remaining) = self.fence.remaining() else {
            return;
        };
        let limit = remaining.min(EVENT_TIMEOUT);
        let published = tokio::time::timeout(limit, self.events.publish(about, content)).await;
        // Events are informational, so a failure is ignored.
        if !matches!(published, Ok(Ok(()))) {
            debug!(reason, "failed to publish an event");
        }
    }
}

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

/// Adds jitter, so that many clusters are not requeued at once.
pub(crate) fn add_jitter(time: Duration) -> Duration {
    time.mul_f64(rand::random_range(0.8..1.2))
}

/// The controller's entry point: reconciles one cluster.
///
/// # Errors
/// See [`Error`].
pub async fn run<E: Etcd>(
    cluster: Arc<DeserializeGuard<EtcdCluster>>,
    context: Arc<Context<E>>,
) -> Result<Action, Error> {
    let metadata = cluster.meta();
    let namespace = metadata.namespace.clone().unwrap_or_default();
    let name = metadata.name.clone().unwrap_or_default();
    if let Err(invalid) = &cluster.0 {
        // The object was written under another schema. Its members keep running, and it is reconciled again when it
        // changes.
        warn!(
            namespace,
            cluster = name,
            error = invalid.error,
            "failed to parse this EtcdCluster; it is not reconciled"
        );
        context
            .telemetry
            .record_reconciliation("InvalidObject", Duration::ZERO);
        return Ok(Action::await_change());
    }

    // A span of the level `error` is always enabled, so each log line names its cluster.
    let span = error_span!("reconcile", namespace, cluster = name, operation = Empty);
    let result = async {
        let result = context.reconcile(&namespace, &name).await;
        let errors = context.count_errors((namespace.clone(), name.clone()), result.is_err());
        if let Err(error) = &result {
            warn!(%error, errors, "reconciliation failed; retrying");
        }
        result
    };

    Ok(match result.instrument(span).await? {
        PassOutcome::Gone => Action::await_change(),
        PassOutcome::Again => Action::requeue(Duration::from_millis(10)),
        PassOutcome::Waiting => Action::requeue(add_jitter(POLL_INTERVAL)),
        PassOutcome::Resting => Action::requeue(add_jitter(REST)),
    })
}

/// The controller's error policy: retries with an exponential backoff for each cluster.
pub fn on_error<E: Etcd>(
    cluster: Arc<DeserializeGuard<EtcdCluster>>,
    _: &Error,
    context: Arc<Context<E>>,
) -> Action {
    let key = (cluster.namespace().unwrap_or_default(), cluster.name_any());
    let memory = context.memory.lock();
    let errors = memory.get(&key).map_or(0, |memory| memory.errors);
    let delay = backoff(Duration::from_millis(500), errors, MAX_BACKOFF);
    Action::requeue(add_jitter(delay))
}
