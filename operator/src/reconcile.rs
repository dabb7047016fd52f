//! The reconciliation loop of one cluster: observe, plan, execute one step.
//!
//! A pass either writes a changed status or executes the plan's step. So an operation is in the status before its first
//! effect, and each pass has at most one effect. Passes repeat until there is something to wait for.

use std::{borrow::Cow, collections::BTreeMap, sync::Arc, time::Duration};

use crds::{
    EtcdCluster, EtcdClusterStatus,
    status::{LogEntry, OperationType, TlsChange, condition},
};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::ObjectReference;
use kube::{
    Client, ResourceExt,
    core::{DeserializeGuard, Resource},
    runtime::controller::Action,
};
use parking_lot::Mutex;
use spans::{Work, attribute, start_child};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, Span, debug, error_span, field::Empty, info, warn};

use crate::{
    Error, Settings,
    act::{Executor, Outcome},
    backoff,
    desired::TemplateId,
    etcd::{Alarm, Etcd, Hash},
    events::{EventContent, Events, Kind},
    lease::Fence,
    names::Names,
    observe::{DeferredStep, Failure, OUT_OF_MEMORY, Observed, observe},
    pki::issue::{IssueFn, issue_certificate},
    plan::{Plan, Step, plan, recovery_message},
    telemetry::Telemetry,
};

/// Maximum number of passes in one reconciliation, so that other clusters get their turn.
const MAX_PASSES: usize = 40;
/// Requeue interval while an operation waits for etcd's members, whose changes no watch reports.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Requeue interval of an idle cluster. It detects drift that no watch reported.
pub const REST: Duration = Duration::from_secs(30);
/// Maximum backoff after failed reconciliations.
const MAX_BACKOFF: Duration = Duration::from_secs(60);
/// Initial backoff of a failed step that no other step depends on. It doubles with each failure.
const STEP_BACKOFF: Duration = Duration::from_secs(10);
/// Maximum backoff of such a step.
const MAX_STEP_BACKOFF: Duration = Duration::from_secs(300);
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
    pub(crate) mint: IssueFn,
    traces: Option<Work>,
    pub(crate) ending: CancellationToken,
}

/// Returns the current time.
pub type Clock = Box<dyn Fn() -> Timestamp + Send + Sync>;

#[derive(Clone, Debug, Default)]
struct Memory {
    failure: Option<Failure>,
    /// Failed steps that no other step depends on, for this generation of the spec.
    deferred: BTreeMap<Cow<'static, str>, DeferredStep>,
    generation: Option<i64>,
    /// Hashes of members' keys, while they are needed.
    hashes: BTreeMap<i64, Hash>,
    /// The CORRUPT alarms that these hashes were requested for.
    corrupt_alarms: Vec<Alarm>,
    /// The last log entry that a member had while there was a quorum.
    last_seen: Option<LogEntry>,
    /// Members with a missing pod: its template, and since when it is missing.
    pod_missing_since: BTreeMap<i64, (TemplateId, Timestamp)>,
    /// The rule of the planner that decided last.
    rule: &'static str,
    errors: u32,
}

impl Memory {
    /// Updates this state from an observation, and adds what earlier passes saw to the observation.
    fn merge_observation(&mut self, seen: &mut Observed) {
        if seen.list.is_some() {
            self.last_seen = seen.newest_entry();
        }
        seen.last_seen.clone_from(&self.last_seen);
        if self.generation != seen.generation {
            self.generation = seen.generation;
            // The new spec may fix the cause, so retry at once.
            self.deferred.clear();
        }
        seen.deferred.clone_from(&self.deferred);
        // Known hashes stay valid until new ones arrive, because acting on them takes several passes. They are not
        // valid for a newer alarm.
        let same = seen
            .corrupt_alarms()
            .all(|alarm| self.corrupt_alarms.contains(&alarm));
        if seen.hashing && same && !self.hashes.is_empty() {
            (seen.hashes, seen.hashing) = (self.hashes.clone(), false);
        }
        self.corrupt_alarms = seen.corrupt_alarms().collect();
        self.hashes.clone_from(&seen.hashes);
        self.track_missing_pods(seen);
    }

    /// Tracks since when each StatefulSet has had no pod, which Kubernetes does not record. If this state is lost, the
    /// wait starts again.
    fn track_missing_pods(&mut self, seen: &mut Observed) {
        let before = std::mem::take(&mut self.pod_missing_since);
        for (number, member) in &mut seen.members {
            let Some(made) = member.missing_pod_template().cloned() else {
                continue;
            };
            let same = before.get(number).filter(|(before, _)| *before == made);
            let since = same.map_or(seen.now, |(_, since)| *since);
            member.pod_missing_since = Some(since);
            self.pod_missing_since.insert(*number, (made, since));
        }
    }

    fn record_success(&mut self, step: &Step) {
        self.failure = None;
        self.deferred.remove(step.key().as_ref());
    }

    /// Records a step that was not possible yet. That is not a failure.
    fn record_postponed(&mut self, step: &Step, now: Timestamp) {
        self.failure = None;
        if matches!(step, Step::MoveLeader { .. }) {
            self.defer(step.key(), (String::new(), None), now);
        }
    }

    fn record_failure(&mut self, step: &Step, error: &Error, now: Timestamp) {
        if step.can_wait() {
            self.defer(step.key(), (error.to_string(), error.refusal_reason()), now);
        }
        let before = self.failure.take();
        let before = before.filter(|failure| failure.step == step.name());
        self.failure = Some(Failure {
            step: step.name().to_owned(),
            reason: error.reason().to_owned(),
            message: error.to_string(),
            attempts: before.map_or(0, |before| before.attempts).saturating_add(1),
        });
    }

    fn defer(
        &mut self,
        step: Cow<'static, str>,
        (message, refused): (String, Option<&'static str>),
        now: Timestamp,
    ) {
        let before = self.deferred.get(&step).map_or(0, |before| before.attempts);
        let pause = backoff(STEP_BACKOFF, before, MAX_STEP_BACKOFF);
        let deferred = DeferredStep {
            attempts: before.saturating_add(1),
            until: now.checked_add(pause).unwrap_or(now),
            message,
            refused,
        };
        self.deferred.insert(step, deferred);
    }
}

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
            mint: Box::new(issue_certificate),
            traces: None,
            ending: CancellationToken::new(),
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
    pub fn with_mint(mut self, mint: IssueFn) -> Self {
        self.mint = mint;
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
        let looked = observe(
            &self.client,
            &self.etcd,
            &self.settings,
            (self.clock)(),
            (namespace, name),
            failure,
        );
        // Shutdown waits only for a change in progress, and cancels an observation. The next operator should take over
        // soon, and unresponsive members can delay each of many passes.
        let looked = tokio::select! {
            biased;
            () = self.ending.cancelled() => return Ok(PassOutcome::Waiting),
            looked = start_child("observe", || []).run(looked) => looked?,
        };
        let Some(mut seen) = looked else {
            self.forget_cluster(namespace, name);
            return Ok(PassOutcome::Gone);
        };
        let known = key.clone();
        self.memory
            .lock()
            .entry(known)
            .or_default()
            .merge_observation(&mut seen);
        let operation = seen.status.operation.as_ref();
        let operation = operation.map_or("", |operation| operation.id.as_str());
        // Adds the operation's ID to each log line about it.
        Span::current().record("operation", operation);
        let plan = (self.planner)(&seen);
        self.telemetry.cluster(namespace, name, &plan.status);
        self.note_rule(key.clone(), plan.rule);
        let etcd = self.etcd.for_cluster(&seen.connection_settings());
        let executor = Executor {
            client: &self.client,
            etcd: &etcd,
            fence: &self.fence,
            mint: &self.mint,
        };
        if plan.status != seen.status {
            executor.update_status(&seen, &plan.status).await?;
            self.announce_status(&seen, &plan.status).await;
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
            .run(executor.execute_step(&seen, &plan.step))
            .await
        {
            Ok(outcome) => {
                traced.add_attribute(|| attribute("cairn.outcome", format!("{outcome:?}")));
                info!(step, ?outcome, "done");
                {
                    let mut memory = self.memory.lock();
                    let memory = memory.entry(key).or_default();
                    if outcome == Outcome::NotYet {
                        memory.record_postponed(&plan.step, seen.now);
                        return Ok(PassOutcome::Waiting);
                    }
                    memory.record_success(&plan.step);
                }
                self.announce_step(&seen, &plan.step).await;
                Ok(PassOutcome::Again)
            }
            Err(error) => {
                traced.mark_failed(&error);
                if !error.is_conflict() {
                    let mut memory = self.memory.lock();
                    let memory = memory.entry(key).or_default();
                    memory.record_failure(&plan.step, &error, seen.now);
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
        self.ending.cancel();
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
        let traced = self.traces.as_ref().map(|traces| {
            let cluster = attribute("cairn.cluster", name.to_owned());
            let namespace = attribute("k8s.namespace.name", namespace.to_owned());
            traces.begin("reconcile", [cluster, namespace])
        });
        let traced = traced.unwrap_or_default();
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
        let word = match &result {
            Ok(_) => "success",
            Err(error) => error.reason(),
        };
        self.telemetry.record_reconciliation(word, began.elapsed());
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

    async fn announce_status(&self, seen: &Observed, status: &EtcdClusterStatus) {
        let before = seen.status.condition(condition::STALLED);
        if let Some(stalled) = status
            .condition(condition::STALLED)
            .filter(|now| now.status == "True")
            && before
                .is_none_or(|before| before.status != "True" || before.reason != stalled.reason)
        {
            self.event(
                seen,
                Kind::Warning,
                &stalled.reason,
                "Stall",
                &stalled.message,
            )
            .await;
        }
        if let Some(operation) = &status.operation
            && operation.r#type == OperationType::Replace
            && seen.status.operation.as_ref().map(|before| &before.id) != Some(&operation.id)
        {
            let member = seen.names.member(operation.member);
            let why = seen
                .status
                .members
                .iter()
                .find(|before| before.name == member)
                .and_then(|before| before.message.as_ref())
                .map(|why| format!(": {why}"))
                .unwrap_or_default();
            let note = format!("member {member} is replaced{why}");
            let reason = "ReplacingMember";
            self.event(seen, Kind::Warning, reason, "Repair", &note)
                .await;
        }
        let given_up =
            |status: &EtcdClusterStatus| status.abandoned.as_ref().map(|abandoned| abandoned.count);
        if let Some(operation) = &status.operation
            && operation.r#type == OperationType::Abandon
            && given_up(&seen.status) < given_up(status)
        {
            let member = seen.names.member(operation.member);
            let note =
                format!("member {member} was not promoted to a voter in time and is discarded");
            let reason = "LearnerAbandoned";
            self.event(seen, Kind::Warning, reason, "Grow", &note).await;
        }
        if let Some(operation) = &status.operation
            && operation.r#type == OperationType::Recover
            && seen.status.operation.as_ref().map(|before| &before.id) != Some(&operation.id)
        {
            let note = recovery_message(status).unwrap_or_default();
            let reason = "RecoveringQuorum";
            self.event(seen, Kind::Warning, reason, "Recover", &note)
                .await;
        }
        self.announce_memory(seen, status).await;
        self.announce_defragmentation(seen, status).await;
        self.announce_tls(seen, status).await;
        self.announce_backups(seen, status).await;
        if seen.status.cluster_id.is_none()
            && let Some(id) = &status.cluster_id
        {
            let note = format!("the cluster has the ID {id}");
            self.event(seen, Kind::Normal, "ClusterFounded", "Bootstrap", &note)
                .await;
        }
        let was_ready = seen
            .status
            .condition(condition::READY)
            .is_some_and(|old| old.status == "True");
        if let Some(ready) = status.condition(condition::READY) {
            let is_ready = ready.status == "True";
            if is_ready && !was_ready {
                self.event(seen, Kind::Normal, "Ready", "Observe", &ready.message)
                    .await;
            } else if was_ready && !is_ready {
                // This condition names the member and its problem.
                let members = status
                    .condition(condition::ALL_MEMBERS_READY)
                    .filter(|members| members.status == "False");
                let note = &members.unwrap_or(ready).message;
                self.event(seen, Kind::Warning, "NotReady", "Observe", note)
                    .await;
            }
        }
    }

    /// Publishes an event for a server that ran out of memory. It may be ready again before a user reads the status.
    async fn announce_memory(&self, seen: &Observed, status: &EtcdClusterStatus) {
        let before = &seen.status.members;
        for member in &status.members {
            let Some(message) = &member.message else {
                continue;
            };
            let known = before.iter().find(|known| known.name == member.name);
            let known = known.and_then(|known| known.message.as_ref());
            let is_known = known.is_some_and(|known| known.contains(OUT_OF_MEMORY));
            if message.contains(OUT_OF_MEMORY) && !is_known {
                let note = format!("member {}: {message}", member.name);
                self.event(seen, Kind::Warning, "OutOfMemory", "Observe", &note)
                    .await;
            }
        }
    }

    async fn announce_defragmentation(&self, seen: &Observed, status: &EtcdClusterStatus) {
        let last = |status: &EtcdClusterStatus| status.defrag.as_ref()?.history.first().cloned();
        let Some(run) = last(status).filter(|run| last(&seen.status).as_ref() != Some(run)) else {
            return;
        };
        let (kind, reason, note) = match &run.message {
            Some(message) => (Kind::Warning, "DefragmentationIncomplete", message.clone()),
            None => {
                let size = |size: &Option<String>| size.clone().unwrap_or_default();
                let (before, after) = (size(&run.size_before), size(&run.size_after));
                let note = format!("the largest database shrank from {before} to {after}");
                (Kind::Normal, "Defragmented", note)
            }
        };
        self.event(seen, kind, reason, "Defragment", &note).await;
    }

    async fn announce_tls(&self, seen: &Observed, status: &EtcdClusterStatus) {
        let stage = |status: &EtcdClusterStatus| status.tls.as_ref().and_then(|tls| tls.change);
        if stage(&seen.status) == stage(status) {
            return;
        }
        let note = match stage(status) {
            Some(TlsChange::Preparing) => {
                "members are restarted to accept connections with and without TLS"
            }
            Some(TlsChange::ChangingOver) => {
                "members accept connections with and without TLS: change the clients to the endpoints in the status"
            }
            Some(TlsChange::Finishing) => "members are restarted to accept only what the spec sets",
            None => "all members accept only what the spec sets",
        };
        let reason = "TLSChange";
        self.event(seen, Kind::Normal, reason, "Secure", note).await;
    }

    /// Publishes an event for each new problem of the backups, and for each new gap in the archive.
    async fn announce_backups(&self, seen: &Observed, status: &EtcdClusterStatus) {
        let before = seen.status.condition(condition::BACKUP_HEALTHY);
        if let Some(healthy) = status.condition(condition::BACKUP_HEALTHY)
            && healthy.status == "False"
            && !["ArchiverStarting", "AwaitingBase"].contains(&healthy.reason.as_str())
            && before.is_none_or(|before| before.reason != healthy.reason)
        {
            let note = format!("{}: {}", healthy.reason, healthy.message);
            self.event(seen, Kind::Warning, "BackupUnhealthy", "Backup", &note)
                .await;
        }
        let known = || seen.status.backup.iter().flat_map(|backup| &backup.gaps);
        let gaps = status.backup.iter().flat_map(|backup| &backup.gaps);
        let new: Vec<String> = gaps
            .filter(|gap| known().all(|known| known.from != gap.from))
            .map(|gap| format!("from {} to {} ({})", gap.from.0, gap.to.0, gap.cause))
            .collect();
        if !new.is_empty() {
            let note = format!("these moments cannot be restored: {}", new.join("; "));
            self.event(seen, Kind::Warning, "BackupGap", "Backup", &note)
                .await;
        }
    }

    async fn announce_step(&self, seen: &Observed, step: &Step) {
        if let Step::Certificates(step) = step {
            if let Some((is_bad, reason, note)) = step.event() {
                let kind = if is_bad { Kind::Warning } else { Kind::Normal };
                self.event(seen, kind, reason, "Certify", &note).await;
            }
            return;
        }
        if let Step::Backup(step) = step
            && let Some((kind, reason, note)) = step.event()
        {
            return self.event(seen, kind, reason, "Backup", &note).await;
        }
        let (reason, action, number, words) = match step {
            Step::CreateSet(number) => ("MemberCreated", "Create", *number, "creating its pod"),
            Step::AddLearner(number) => ("MemberAdded", "Grow", *number, "it joins as a learner"),
            Step::Promote { member, .. } => {
                ("MemberPromoted", "Grow", *member, "promoted to a voter")
            }
            Step::RemoveMember { member, .. } => (
                "MemberRemoved",
                "Remove",
                *member,
                "removed from etcd's member list",
            ),
            Step::EvictPod { member, .. } | Step::DeletePod { member, .. } => (
                "MemberRestarted",
                "Update",
                *member,
                "restarting it with the current spec",
            ),
            Step::DeleteVolume { member, .. } => (
                "DiskDeleted",
                "Remove",
                *member,
                "its volume is being deleted",
            ),
            _ => return,
        };
        let note = format!("member {}: {words}", seen.names.member(number));
        self.event(seen, Kind::Normal, reason, action, &note).await;
    }

    async fn event(&self, seen: &Observed, kind: Kind, reason: &str, action: &str, note: &str) {
        let about = object_reference(&seen.names);
        self.publish(&about, kind, (reason, action), note).await;
    }

    /// Publishes an event about an object.
    pub(crate) async fn publish(
        &self,
        about: &ObjectReference,
        kind: Kind,
        (reason, action): (&str, &str),
        note: &str,
    ) {
        let content = EventContent {
            kind,
            reason,
            action,
            note,
        };
        let Ok(left) = self.fence.remaining() else {
            return;
        };
        let limit = left.min(EVENT_TIMEOUT);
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
    let passed = async {
        let passed = context.reconcile(&namespace, &name).await;
        let errors = context.count_errors((namespace.clone(), name.clone()), passed.is_err());
        if let Err(error) = &passed {
            warn!(%error, errors, "reconciliation failed; retrying");
        }
        passed
    };
    Ok(match passed.instrument(span).await? {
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
