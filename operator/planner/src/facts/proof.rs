//! Green needs a fresh proof: a true condition can only be built from evidence with a time.

use std::time::Duration;

use contract::backup::Report;
use crds::status::condition;
use jiff::Timestamp;

use crate::{
    facts::{Facts, members::missing_answers, sites::is_whole_standby},
    message::{ConditionReason, Reason},
    observed::Observed,
    time::saturating_add,
};

/// Older evidence proves nothing. An archiver reports that it lags after one minute.
const MAX_AGE: Duration = Duration::from_secs(90);

/// How long the archiver of a hibernated cluster may take to store the last entries.
const LAST_ENTRIES_TIMEOUT: Duration = Duration::from_mins(3);

/// The archiver's lag and the times of conditions are whole seconds, members report to the archiver once a second, and
/// the operator sees the end of a quorum one pass later.
const REPORT_PRECISION: Duration = Duration::from_secs(5);

/// When the cluster ceased to accept writes.
pub(crate) fn writes_ended_at(observed: &Observed) -> Option<Timestamp> {
    let available = observed.status.condition(condition::AVAILABLE)?;
    (available.status == "False").then_some(available.last_transition_time.0)
}

/// The index of the last committed entry, once only one member runs and can commit no further one.
fn final_index(facts: &Facts<'_>) -> Option<u64> {
    let members = facts.observed.members.iter();
    let mut running = members.filter(|(_, member)| member.pod.is_some());
    let (last, _) = running.next()?;
    let is_final = running.next().is_none() && !facts.observed.has_quorum();
    let status = facts.status_of(*last).filter(|_| is_final)?;
    Some(status.raft_index)
}

/// Whether the archive is not yet known to have all writes from before the hibernation, and the archiver still has time.
pub(crate) fn is_storing_last_entries(facts: &Facts<'_>) -> bool {
    let observed = facts.observed;
    let is_in_time = writes_ended_at(observed)
        .is_none_or(|ended_at| observed.now < saturating_add(ended_at, LAST_ENTRIES_TIMEOUT));
    observed.backups.report.is_some() && is_in_time && !is_archive_sealed(observed)
}

/// Whether the status has recorded that the archive has all writes from before the hibernation.
pub(crate) fn is_archive_sealed(observed: &Observed) -> bool {
    let stored = observed.status.condition(condition::BACKUP_HEALTHY);
    stored.is_some_and(|stored| stored.status == "True" && stored.reason == Reason::Hibernated)
}

/// When the evidence for a condition was seen. Only the observations in this file give one.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Proof(Timestamp);

impl Proof {
    /// For what the objects show that this pass has read from the API server.
    pub fn of_objects(facts: &Facts<'_>) -> Self {
        Self(facts.observed.now)
    }

    /// For what members have answered to this pass: as a quorum, or as all members of a standby.
    pub fn of_members(facts: &Facts<'_>) -> Option<Self> {
        (facts.observed.has_quorum() || is_whole_standby(facts)).then_some(Self(facts.observed.now))
    }

    /// For what any answer of a member shows, also that of a member which follows a source or has no copy yet.
    pub fn of_answers(facts: &Facts<'_>) -> Option<Self> {
        let observed = facts.observed;
        let has_answer = observed
            .members
            .keys()
            .any(|number| facts.is_responding(*number))
            || !observed.sites.is_empty()
            || observed.migration.follower.is_some();
        has_answer.then_some(Self(observed.now))
    }

    /// A member that the client Service selects has committed the write of this pass.
    pub fn of_write(facts: &Facts<'_>) -> Option<Self> {
        let mut members = facts.observed.members.values();
        let has_committed = members.any(|member| {
            member.write == Some(Ok(()))
                && member
                    .pod
                    .as_ref()
                    .is_some_and(|pod| pod.ready && pod.serving)
        });
        (has_committed && facts.observed.does_service_select_members)
            .then_some(Self(facts.observed.now))
    }

    /// The archive has all that the store held at this time.
    pub fn of_archive(facts: &Facts<'_>, report: &Report) -> Option<Self> {
        let lag = Duration::from_secs(report.lag_seconds);
        facts.observed.now.checked_sub(lag).ok().map(Self)
    }

    /// The store of a hibernated cluster does not change. So an archive that was complete after the last write stays so.
    pub fn of_hibernated_archive(facts: &Facts<'_>) -> Option<Self> {
        let observed = facts.observed;
        let is_complete = || {
            let report = observed.backups.report.as_ref()?;
            if observed.members.len() > 1 {
                return Some(report.archived_index >= final_index(facts)?);
            }
            // A single member commits until it stops, so no index is final. The archiver has read its journal to the end.
            let Self(complete_at) = Self::of_archive(facts, report)?;
            let ended_at = writes_ended_at(observed)?;
            let is_current = ended_at <= saturating_add(complete_at, REPORT_PRECISION);
            // A pod that began about then cannot know what its predecessor has missed.
            let began_at = observed.backups.archiver_pod.as_ref()?.created?;
            let was_reading = saturating_add(began_at, REPORT_PRECISION) < ended_at;
            Some(is_current && was_reading && !report.has_pending_entries)
        };
        (is_archive_sealed(observed) || is_complete()?).then_some(Self(observed.now))
    }
}

/// The status of a condition, and its reason.
#[derive(Clone, Debug)]
pub(crate) struct Finding {
    /// `None` is the status Unknown.
    truth: Option<bool>,
    pub cause: ConditionReason,
}

impl Finding {
    /// A true condition. Without a fresh proof it is Unknown, and says what is in the way.
    pub fn proved(
        facts: &Facts<'_>,
        proof: impl Into<Option<Proof>>,
        reason: Reason,
        message: impl Into<String>,
    ) -> Self {
        match proof.into() {
            Some(Proof(at)) if facts.observed.now <= saturating_add(at, MAX_AGE) => Self {
                truth: Some(true),
                cause: ConditionReason::new(reason, message),
            },
            Some(Proof(_)) => {
                Self::unknown(ConditionReason::new(reason, "the last evidence is too old"))
            }
            None => Self::unknown(missing_answers(facts)),
        }
    }

    pub fn refuted(reason: Reason, message: impl Into<String>) -> Self {
        ConditionReason::new(reason, message).into()
    }

    pub fn unknown(cause: ConditionReason) -> Self {
        Self { truth: None, cause }
    }

    pub fn truth(&self) -> Option<bool> {
        self.truth
    }
}

/// A false condition.
impl From<ConditionReason> for Finding {
    fn from(cause: ConditionReason) -> Self {
        Self {
            truth: Some(false),
            cause,
        }
    }
}
