//! What the operator remembers about a cluster between passes. All of it may be lost at a restart without harm.

use std::{borrow::Cow, collections::BTreeMap, time::Duration};

use crds::status::LogEntry;
use jiff::{SignedDuration, Timestamp};
use planner::{
    desired::TemplateId,
    etcd::{Alarm, Hash},
    message::Reason,
    observed::{DeferredStep, Failure, Observed},
    plan::{Plan, deadline::Wait},
    step::{EtcdStep, Step},
    time::backoff,
};

use crate::Error;

/// Initial backoff of a failed step that no other step depends on. It doubles with each failure.
const STEP_BACKOFF: Duration = Duration::from_secs(10);
/// Maximum backoff of such a step.
const MAX_STEP_BACKOFF: Duration = Duration::from_secs(300);

/// A wait that no plan has had for this long is over. A shorter pause does not count, so that a member that keeps
/// crashing does not start its waits again and again.
const WAIT_MEMORY: SignedDuration = SignedDuration::from_mins(2);

#[derive(Clone, Debug, Default)]
pub(super) struct ClusterState {
    /// The failure of the last executed step, if it failed.
    pub failure: Option<Failure>,
    /// Failed steps that no other step depends on. They back off while other steps proceed.
    /// The key is `Step::key`.
    deferred: BTreeMap<Cow<'static, str>, DeferredStep>,
    /// The generation of the spec for which `deferred` is valid.
    generation: Option<i64>,
    /// Hashes of members' keys, while they are needed.
    hashes: BTreeMap<i64, Hash>,
    /// The CORRUPT alarms that these hashes were requested for.
    corrupt_alarms: Vec<Alarm>,
    /// The last log entry that a member had while there was a quorum.
    last_seen: Option<LogEntry>,
    /// For each member without a pod: the pod template, and since when the pod is missing.
    pod_missing_since: BTreeMap<i64, (TemplateId, Timestamp)>,
    /// For each recent wait, by its key: when it began, and when a plan last had it. `None` before the first plan.
    waits: Option<BTreeMap<String, (Timestamp, Timestamp)>>,
    /// Since when the cluster's objects cannot be read.
    pub unreadable_since: Option<Timestamp>,
    /// The rule of the planner that decided last.
    pub rule: &'static str,
    /// The number of consecutive failed reconciliations.
    pub errors: u32,
}

impl ClusterState {
    /// Updates this state from an observation, and adds what earlier passes saw to the observation.
    pub fn merge_observation(&mut self, observed: &mut Observed) {
        // The member list can be read only while there is a quorum.
        if observed.member_list.is_some() {
            self.last_seen = observed.newest_entry();
        }
        observed.last_seen.clone_from(&self.last_seen);

        if self.generation != observed.generation {
            self.generation = observed.generation;
            // The new spec may fix the cause, so retry at once.
            self.deferred.clear();
            self.waits.iter_mut().for_each(BTreeMap::clear);
        }
        self.unreadable_since = None;
        observed.waits = self.waits.as_ref().map(|waits| {
            waits
                .iter()
                .map(|(key, (since, _))| (key.clone(), *since))
                .collect()
        });
        observed.deferred.clone_from(&self.deferred);

        // While new hashes are being computed, use the previous ones, because acting on them takes several passes. They
        // are not valid if a new CORRUPT alarm was raised since.
        let has_no_new_alarm = observed
            .corrupt_alarms()
            .all(|alarm| self.corrupt_alarms.contains(&alarm));
        if observed.is_hashing && has_no_new_alarm && !self.hashes.is_empty() {
            observed.hashes = self.hashes.clone();
            // The planner need not wait for hashes, because it has the previous ones.
            observed.is_hashing = false;
        }
        self.corrupt_alarms = observed.corrupt_alarms().collect();
        self.hashes.clone_from(&observed.hashes);
        self.track_missing_pods(observed);
    }

    /// Tracks since when each StatefulSet has had no pod, which Kubernetes does not record. After a restart of the
    /// operator, that time counts from the first observation again.
    fn track_missing_pods(&mut self, observed: &mut Observed) {
        let previously_missing = std::mem::take(&mut self.pod_missing_since);
        for (number, member) in &mut observed.members {
            let Some(template) = member.missing_pod_template().cloned() else {
                continue;
            };
            // A changed template may let the pod be created, so the time counts from now again.
            let since = match previously_missing.get(number) {
                Some((previous_template, since)) if *previous_template == template => *since,
                _ => observed.now,
            };
            member.pod_missing_since = Some(since);
            self.pod_missing_since.insert(*number, (template, since));
        }
    }

    /// Records what a plan waits for. A plan that rests ends all waits.
    pub fn record_wait(&mut self, wait: Option<&Wait>, now: Timestamp) {
        let waits = self.waits.get_or_insert_default();
        waits.retain(|_, (_, last)| wait.is_some() && now.duration_since(*last) < WAIT_MEMORY);
        waits.extend(wait.map(|wait| (wait.key.clone(), (wait.since, now))));
    }

    pub fn record_success(&mut self, plan: &Plan) {
        self.failure = None;
        self.deferred.remove(plan.step.key().as_ref());
        if let Some((waits, wait)) = self.waits.as_mut().zip(plan.wait.as_ref()) {
            waits.remove(&wait.key);
        }
    }

    /// Records a step that was not possible yet. That is not a failure.
    pub fn record_postponed(&mut self, step: &Step, now: Timestamp) {
        self.failure = None;
        if matches!(step, Step::Etcd(EtcdStep::MoveLeader { .. })) {
            // Back off the leadership transfer, so that other steps can proceed. There is no error to report.
            let (message, refusal_reason) = (String::new(), None);
            self.defer(step.key(), message, refusal_reason, now);
        }
    }

    pub fn record_failure(&mut self, step: &Step, error: &Error, now: Timestamp) {
        if step.can_wait() {
            self.defer(step.key(), error.to_string(), error.refusal_reason(), now);
        }
        let previous_failure = self
            .failure
            .take()
            .filter(|failure| failure.step == step.name());
        self.failure = Some(Failure {
            step: step.name().to_owned(),
            reason: error.reason().to_owned(),
            message: error.to_string(),
            attempts: previous_failure
                .map_or(0, |previous_failure| previous_failure.attempts)
                .saturating_add(1),
        });
    }

    /// Backs off a step exponentially. `refusal_reason` is set if retries cannot succeed until a user acts.
    fn defer(
        &mut self,
        step_key: Cow<'static, str>,
        message: String,
        refusal_reason: Option<Reason>,
        now: Timestamp,
    ) {
        let previous_attempts = self
            .deferred
            .get(&step_key)
            .map_or(0, |deferred| deferred.attempts);
        let pause = backoff(STEP_BACKOFF, previous_attempts, MAX_STEP_BACKOFF);
        let deferred = DeferredStep {
            attempts: previous_attempts.saturating_add(1),
            until: now.checked_add(pause).unwrap_or(now),
            message,
            refused: refusal_reason,
        };
        self.deferred.insert(step_key, deferred);
    }
}
