//! What one process remembers about a cluster between passes. Nothing of it is essential.

use std::{borrow::Cow, collections::BTreeMap, time::Duration};

use crds::status::LogEntry;
use jiff::Timestamp;
use planner::{
    desired::TemplateId,
    etcd::{Alarm, Hash},
    observed::{DeferredStep, Failure, Observed},
    plan::Step,
    time::backoff,
};

use crate::Error;

/// Initial backoff of a failed step that no other step depends on. It doubles with each failure.
const STEP_BACKOFF: Duration = Duration::from_secs(10);
/// Maximum backoff of such a step.
const MAX_STEP_BACKOFF: Duration = Duration::from_secs(300);

#[derive(Clone, Debug, Default)]
pub(super) struct Memory {
    pub failure: Option<Failure>,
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
    pub rule: &'static str,
    /// The number of consecutive failed reconciliations.
    pub errors: u32,
}

impl Memory {
    /// Updates this state from an observation, and adds what earlier passes saw to the observation.
    pub fn merge_observation(&mut self, observed: &mut Observed) {
        if observed.member_list.is_some() {
            self.last_seen = observed.newest_entry();
        }
        observed.last_seen.clone_from(&self.last_seen);

        if self.generation != observed.generation {
            self.generation = observed.generation;
            // The new spec may fix the cause, so retry at once.
            self.deferred.clear();
        }
        observed.deferred.clone_from(&self.deferred);

        // Known hashes stay valid until new ones arrive, because acting on them takes several passes. They are not
        // valid for a newer alarm.
        let are_same_alarms = observed
            .corrupt_alarms()
            .all(|alarm| self.corrupt_alarms.contains(&alarm));
        if observed.is_hashing && are_same_alarms && !self.hashes.is_empty() {
            observed.hashes = self.hashes.clone();
            observed.is_hashing = false;
        }
        self.corrupt_alarms = observed.corrupt_alarms().collect();
        self.hashes.clone_from(&observed.hashes);
        self.track_missing_pods(observed);
    }

    /// Tracks since when each StatefulSet has had no pod, which Kubernetes does not record. If this state is lost, the
    /// wait starts again.
    fn track_missing_pods(&mut self, observed: &mut Observed) {
        let before = std::mem::take(&mut self.pod_missing_since);
        for (number, member) in &mut observed.members {
            let Some(template) = member.missing_pod_template().cloned() else {
                continue;
            };
            let same = before.get(number).filter(|(before, _)| *before == template);
            let since = same.map_or(observed.now, |(_, since)| *since);
            member.pod_missing_since = Some(since);
            self.pod_missing_since.insert(*number, (template, since));
        }
    }

    pub fn record_success(&mut self, step: &Step) {
        self.failure = None;
        self.deferred.remove(step.key().as_ref());
    }

    /// Records a step that was not possible yet. That is not a failure.
    pub fn record_postponed(&mut self, step: &Step, now: Timestamp) {
        self.failure = None;
        if matches!(step, Step::MoveLeader { .. }) {
            self.defer(step.key(), (String::new(), None), now);
        }
    }

    pub fn record_failure(&mut self, step: &Step, error: &Error, now: Timestamp) {
        if step.can_wait() {
            self.defer(step.key(), (error.to_string(), error.refusal_reason()), now);
        }
        let before = self
            .failure
            .take()
            .filter(|failure| failure.step == step.name());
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
