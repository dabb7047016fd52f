//! One object, again and again: look, plan, do one thing.
//!
//! A pass either writes the status, when it is to say something else, or does the plan's step. So
//! what stands in the status was written before its first effect, and each pass has one effect at
//! most. Passes follow each other until there is something to wait for.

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
use spans::{Work, attribute, part};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, Span, debug, error_span, field::Empty, info, warn};

use crate::{
    Error, Settings,
    act::{Hands, Outcome},
    desired::Made,
    doubled,
    etcd::{Alarm, Etcd, Hash},
    events::{Events, Kind, News},
    lease::Fence,
    names::Names,
    observe::{Failure, OUT_OF_MEMORY, Observed, PutOff, observe},
    pki::mint::{Mint, mint},
    plan::{Plan, Step, plan, recovered},
    telemetry::Telemetry,
};

/// Passes that one reconciliation makes at most before others get their turn.
const MAX_PASSES: usize = 40;
/// When something is under way that no watch tells of: etcd's members.
const SOON: Duration = Duration::from_secs(2);
/// Drift that no watch told of is found after this time.
pub const REST: Duration = Duration::from_secs(30);
/// Longest time between tries of what fails.
const MAX_BACKOFF: Duration = Duration::from_secs(60);
/// How long a step that nothing else rests on is put off when it has failed. It doubles with each time.
const PUT_OFF: Duration = Duration::from_secs(10);
/// Longest such time.
const MAX_PUT_OFF: Duration = Duration::from_secs(300);
/// How long an event may take: work waits meanwhile.
const EVENT: Duration = Duration::from_secs(3);

/// What reconciliations share.
pub struct Context<E> {
    client: Client,
    etcd: E,
    settings: Settings,
    fence: Fence,
    events: Events,
    telemetry: Telemetry,
    /// What went wrong last with each cluster. It is told, and says how long to wait: without it all is
    /// tried at once.
    memory: Mutex<BTreeMap<(String, String), Memory>>,
    planner: fn(&Observed) -> Plan,
    clock: Clock,
    mint: Mint,
    traces: Option<Work>,
    ending: CancellationToken,
}

/// What time it is.
pub type Clock = Box<dyn Fn() -> Timestamp + Send + Sync>;

#[derive(Clone, Debug, Default)]
struct Memory {
    failure: Option<Failure>,
    /// Steps that failed and that nothing else rests on, for this generation of the spec.
    put_off: BTreeMap<Cow<'static, str>, PutOff>,
    generation: Option<i64>,
    /// Sums of members' keys, as long as they are of interest.
    hashes: BTreeMap<i64, Hash>,
    /// The alarms that they are about.
    suspicions: Vec<Alarm>,
    /// The last entry of the log that a member had while there was a quorum.
    last_seen: Option<LogEntry>,
    /// Members that lack a pod: what it is to be made from, and since when.
    podless: BTreeMap<i64, (Made, Timestamp)>,
    /// The rule of the planner that decided last.
    rule: &'static str,
    errors: u32,
}

impl Memory {
    /// Takes in what was seen, and adds what was seen before.
    fn complete(&mut self, seen: &mut Observed) {
        if seen.list.is_some() {
            self.last_seen = seen.furthest();
        }
        seen.last_seen.clone_from(&self.last_seen);
        if self.generation != seen.generation {
            self.generation = seen.generation;
            // The new spec may be what was waited for.
            self.put_off.clear();
        }
        seen.put_off.clone_from(&self.put_off);
        // Known sums hold until the next ones are there: what follows from them takes more than a pass. Of a member
        // that was named since they say nothing.
        let same = seen
            .suspicions()
            .all(|alarm| self.suspicions.contains(&alarm));
        if seen.hashing && same && !self.hashes.is_empty() {
            (seen.hashes, seen.hashing) = (self.hashes.clone(), false);
        }
        self.suspicions = seen.suspicions().collect();
        self.hashes.clone_from(&seen.hashes);
        self.count_podless(seen);
    }

    /// Kubernetes says nowhere since when a StatefulSet has no pod. Should it be forgotten here it is waited
    /// for anew.
    fn count_podless(&mut self, seen: &mut Observed) {
        let before = std::mem::take(&mut self.podless);
        for (number, member) in &mut seen.members {
            let Some(made) = member.lacks().cloned() else {
                continue;
            };
            let same = before.get(number).filter(|(before, _)| *before == made);
            let since = same.map_or(seen.now, |(_, since)| *since);
            member.podless = Some(since);
            self.podless.insert(*number, (made, since));
        }
    }

    fn done(&mut self, step: &Step) {
        self.failure = None;
        self.put_off.remove(step.key().as_ref());
    }

    /// It was not to be had now, which is no failure.
    fn postponed(&mut self, step: &Step, now: Timestamp) {
        self.failure = None;
        if matches!(step, Step::MoveLeader { .. }) {
            self.put_off(step.key(), (String::new(), None), now);
        }
    }

    fn failed(&mut self, step: &Step, error: &Error, now: Timestamp) {
        if step.can_wait() {
            self.put_off(step.key(), (error.to_string(), error.refusal()), now);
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

    fn put_off(
        &mut self,
        step: Cow<'static, str>,
        (message, refused): (String, Option<&'static str>),
        now: Timestamp,
    ) {
        let before = self.put_off.get(&step).map_or(0, |before| before.attempts);
        let pause = doubled(PUT_OFF, before, MAX_PUT_OFF);
        let put_off = PutOff {
            attempts: before.saturating_add(1),
            until: now.checked_add(pause).unwrap_or(now),
            message,
            refused,
        };
        self.put_off.insert(step, put_off);
    }
}

/// What an operator remembers of clusters, by namespace and name. A new one remembers nothing.
#[derive(Clone, Debug, Default)]
pub struct Memories(BTreeMap<(String, String), Memory>);

/// What a pass came to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Passed {
    /// The object is gone.
    Gone,
    /// Something changed: look again.
    Again,
    /// Something is under way.
    Waiting,
    /// Nothing to do.
    Resting,
}

impl<E: Etcd> Context<E> {
    /// What reconciliations need. `identity` names this process in events.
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
            mint: Box::new(mint),
            traces: None,
            ending: CancellationToken::new(),
        }
    }

    /// Tells of each reconciliation in a trace.
    pub fn with_traces(mut self, traces: Option<Work>) -> Self {
        self.traces = traces;
        self
    }

    /// With another clock: tests wait for nothing.
    pub fn with_clock(mut self, clock: Clock) -> Self {
        self.clock = clock;
        self
    }

    /// With another way to make certificates: tests get the same ones again, which are random otherwise.
    pub fn with_mint(mut self, mint: Mint) -> Self {
        self.mint = mint;
        self
    }

    /// What another operator is to remember that goes on in the place of this one, as tests have it.
    pub fn memories(&self) -> Memories {
        Memories(self.memory.lock().clone())
    }

    /// With what another operator remembers.
    pub fn with_memories(mut self, memories: Memories) -> Self {
        self.memory = Mutex::new(memories.0);
        self
    }

    /// With another planner: tests show with a broken one that they would notice.
    pub fn with_planner(mut self, planner: fn(&Observed) -> Plan) -> Self {
        self.planner = planner;
        self
    }

    /// Looks, plans and does one thing.
    ///
    /// # Errors
    /// Something did not answer or was refused; what was done is seen in the next pass.
    pub async fn pass(&self, namespace: &str, name: &str) -> Result<Passed, Error> {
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
        // Only a change that is under way is waited for at the end: others want to go on soon, and members that
        // do not answer may be waited for in each of many passes.
        let looked = tokio::select! {
            biased;
            () = self.ending.cancelled() => return Ok(Passed::Waiting),
            looked = part("observe", || []).run(looked) => looked?,
        };
        let Some(mut seen) = looked else {
            self.forget(namespace, name);
            return Ok(Passed::Gone);
        };
        let known = key.clone();
        self.memory
            .lock()
            .entry(known)
            .or_default()
            .complete(&mut seen);
        let operation = seen.status.operation.as_ref();
        let operation = operation.map_or("", |operation| operation.id.as_str());
        // So that every line of the log about it has it.
        Span::current().record("operation", operation);
        let plan = (self.planner)(&seen);
        self.telemetry.cluster(namespace, name, &plan.status);
        self.note_rule(key.clone(), plan.rule);
        let etcd = self.etcd.reaching(&seen.reach());
        let hands = Hands {
            client: &self.client,
            etcd: &etcd,
            fence: &self.fence,
            mint: &self.mint,
        };
        if plan.status != seen.status {
            hands.tell(&seen, &plan.status).await?;
            self.announce_status(&seen, &plan.status).await;
            return Ok(Passed::Again);
        }
        match plan.step {
            Step::Wait => return Ok(Passed::Waiting),
            Step::Rest => return Ok(self.rest(key)),
            _ => {}
        }
        let step = plan.step.name();
        debug!(step, "doing");
        self.telemetry.step(step);
        let traced = part(step, || {
            [attribute("cairn.operation", operation.to_owned())]
        });
        match traced.clone().run(hands.act(&seen, &plan.step)).await {
            Ok(outcome) => {
                traced.note(|| attribute("cairn.outcome", format!("{outcome:?}")));
                info!(step, ?outcome, "done");
                {
                    let mut memory = self.memory.lock();
                    let memory = memory.entry(key).or_default();
                    if outcome == Outcome::NotYet {
                        memory.postponed(&plan.step, seen.now);
                        return Ok(Passed::Waiting);
                    }
                    memory.done(&plan.step);
                }
                self.announce_step(&seen, &plan.step).await;
                Ok(Passed::Again)
            }
            Err(error) => {
                traced.fail(&error);
                if !error.is_conflict() {
                    let mut memory = self.memory.lock();
                    let memory = memory.entry(key).or_default();
                    memory.failed(&plan.step, &error, seen.now);
                }
                Err(error)
            }
        }
    }

    /// Logs which rule decides when that changes: passes follow each other all the time.
    fn note_rule(&self, key: (String, String), rule: &'static str) {
        self.telemetry.rule(rule);
        let mut memory = self.memory.lock();
        let last = &mut memory.entry(key).or_default().rule;
        if std::mem::replace(last, rule) != rule {
            info!(rule, "another rule of the planner decides");
        }
    }

    /// Nothing is left to do, so what failed last is no longer wanted. Whoever was told of it is told that as
    /// well, by another pass.
    fn rest(&self, key: (String, String)) -> Passed {
        let failed = self.memory.lock().entry(key).or_default().failure.take();
        failed.map_or(Passed::Resting, |_| Passed::Again)
    }

    /// The lease's fence.
    pub fn fence(&self) -> Fence {
        self.fence.clone()
    }

    /// From now on nothing new is begun.
    pub fn end(&self) {
        self.ending.cancel();
    }

    /// Drops what is known and shown of a cluster that is gone.
    pub fn forget(&self, namespace: &str, name: &str) {
        let key = (namespace.to_owned(), name.to_owned());
        self.memory.lock().remove(&key);
        self.telemetry.forget(namespace, name);
    }

    /// Passes until there is something to wait for.
    ///
    /// # Errors
    /// The last pass failed.
    pub async fn reconcile(&self, namespace: &str, name: &str) -> Result<Passed, Error> {
        let traced = self.traces.as_ref().map(|traces| {
            let cluster = attribute("cairn.cluster", name.to_owned());
            let namespace = attribute("k8s.namespace.name", namespace.to_owned());
            traces.begin("reconcile", [cluster, namespace])
        });
        let traced = traced.unwrap_or_default();
        let result = traced.clone().run(self.passes(namespace, name)).await;
        if let Err(error) = &result {
            traced.fail(error);
        }
        result
    }

    async fn passes(&self, namespace: &str, name: &str) -> Result<Passed, Error> {
        let began = Instant::now();
        let mut result = Ok(Passed::Again);
        for _ in 0..MAX_PASSES {
            result = self.pass(namespace, name).await;
            match &result {
                Ok(Passed::Again) => {}
                // Somebody wrote in between: look again.
                Err(error) if error.is_conflict() => debug!(%error, "looking again"),
                _ => break,
            }
        }
        let word = match &result {
            Ok(_) => "success",
            Err(error) => error.reason(),
        };
        self.telemetry.reconciled(word, began.elapsed());
        result
    }

    /// How many reconciliations of an object have failed in a row.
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
            let mut before = seen.status.members.iter();
            let told = before.find(|told| told.name == member);
            let why = told.and_then(|told| told.message.clone());
            let why = why.map(|why| format!(": {why}")).unwrap_or_default();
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
            let note = recovered(status).unwrap_or_default();
            let reason = "RecoveringQuorum";
            self.event(seen, Kind::Warning, reason, "Recover", &note)
                .await;
        }
        self.announce_memory(seen, status).await;
        self.announce_defragmentation(seen, status).await;
        self.announce_tls(seen, status).await;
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
                // Which member it is, and what is wrong with it.
                let members = status.condition(condition::ALL_MEMBERS_READY);
                let members = members.filter(|told| told.status == "False");
                let note = &members.unwrap_or(ready).message;
                self.event(seen, Kind::Warning, "NotReady", "Observe", note)
                    .await;
            }
        }
    }

    /// A server that takes too much memory may be back before anybody looks.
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

    async fn announce_step(&self, seen: &Observed, step: &Step) {
        if let Step::Certificates(step) = step {
            if let Some((is_bad, reason, note)) = step.news() {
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
            Step::Promote { member, .. } => ("MemberPromoted", "Grow", *member, "it votes now"),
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
        let news = News {
            kind,
            reason,
            action,
            note,
        };
        let Ok(left) = self.fence.remaining() else {
            return;
        };
        let reference = reference(&seen.names);
        let limit = left.min(EVENT);
        let published = tokio::time::timeout(limit, self.events.publish(&reference, news)).await;
        // An event is for people: nothing rests on it.
        if !matches!(published, Ok(Ok(()))) {
            debug!(reason, "failed to publish an event");
        }
    }
}

fn reference(names: &Names) -> ObjectReference {
    ObjectReference {
        api_version: Some(format!("{}/{}", crds::GROUP, crds::VERSION)),
        kind: Some("EtcdCluster".to_owned()),
        name: Some(names.cluster.clone()),
        namespace: Some(names.namespace.clone()),
        uid: Some(names.uid.clone()),
        ..ObjectReference::default()
    }
}

/// Some time around this one, so that many objects do not come at once.
fn around(time: Duration) -> Duration {
    time.mul_f64(rand::random_range(0.8..1.2))
}

/// The controller's entry: reconciles one object.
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
        // Written under another schema. Its members go on; it is looked at again when it changes.
        warn!(
            namespace,
            cluster = name,
            error = invalid.error,
            "failed to parse this EtcdCluster; it is not reconciled"
        );
        context
            .telemetry
            .reconciled("InvalidObject", Duration::ZERO);
        return Ok(Action::await_change());
    }
    // Of the highest level: whatever is logged, it is said of which cluster.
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
        Passed::Gone => Action::await_change(),
        Passed::Again => Action::requeue(Duration::from_millis(10)),
        Passed::Waiting => Action::requeue(around(SOON)),
        Passed::Resting => Action::requeue(around(REST)),
    })
}

/// What the controller does after an error: tries again, later each time, object by object.
pub fn on_error<E: Etcd>(
    cluster: Arc<DeserializeGuard<EtcdCluster>>,
    _: &Error,
    context: Arc<Context<E>>,
) -> Action {
    let key = (cluster.namespace().unwrap_or_default(), cluster.name_any());
    let memory = context.memory.lock();
    let errors = memory.get(&key).map_or(0, |memory| memory.errors);
    let backoff = doubled(Duration::from_millis(500), errors, MAX_BACKOFF);
    Action::requeue(around(backoff))
}
