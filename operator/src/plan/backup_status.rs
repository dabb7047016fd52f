//! The status of a cluster's backups: `status.backup` and the condition BackupHealthy.

use std::time::Duration;

use crds::backup::BackupStatus;
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use record::backup::Reason;

use super::{ConditionReason, Facts, backup::due_steps, operation::saturating_add};
use crate::{backup::Location, normalize_message, observe::trouble_of_backup};

/// Minimum time between two writes of the status for values that change all the time.
const UPDATE_EVERY: Duration = Duration::from_secs(20);
/// A shorter lag is reported as none: members send something only once a second.
const MIN_LAG_SECONDS: i64 = 3;

/// A time in milliseconds as Kubernetes stores it, which is in whole seconds.
pub(super) fn stored_time(millis: i64) -> Option<Time> {
    Timestamp::from_second(millis / 1000).ok().map(Time)
}

/// `status.backup`. Without a report the last values stay: they say what can be restored when the cluster is down.
pub fn status(facts: &Facts<'_>) -> Option<BackupStatus> {
    let (seen, before) = (facts.seen, facts.seen.status.backup.clone());
    let Some(spec) = &seen.spec.backup else {
        // It stays so that the next reconciliation knows that an archiver is left.
        return before.filter(|_| seen.backups.archiver.is_some());
    };
    let archive = Location::of_backup(&seen.names, spec).to_string();
    let before = before
        .filter(|before| before.archive == archive)
        .unwrap_or(BackupStatus {
            archive,
            ..BackupStatus::default()
        });
    let Some(report) = seen
        .backups
        .report
        .as_ref()
        .filter(|report| report.recoverable_from.is_some())
    else {
        return Some(BackupStatus {
            lag_seconds: None,
            ..before
        });
    };
    let steady = BackupStatus {
        history: Some(report.history.clone()),
        // Rounded up, so that this very time can be restored.
        recoverable_from: report
            .recoverable_from
            .and_then(|from| stored_time(from.saturating_add(999))),
        last_base: report.last_base.and_then(stored_time),
        last_verified: report.last_verified.and_then(stored_time),
        ..before.clone()
    };
    let is_recent = before
        .updated_at
        .as_ref()
        .is_some_and(|at| seen.now < saturating_add(at.0, UPDATE_EVERY));
    if is_recent && steady == before {
        return Some(before);
    }
    let lag = i64::try_from(report.lag_seconds).unwrap_or(i64::MAX);
    let mut status = BackupStatus {
        recoverable_to: report
            .recoverable_to
            .and_then(stored_time)
            .max(steady.recoverable_from.clone()),
        lag_seconds: Some(if lag < MIN_LAG_SECONDS { 0 } else { lag }),
        ..steady
    };
    if status != before {
        status.updated_at = stored_time(seen.now.as_millisecond());
    }
    Some(status)
}

/// The condition BackupHealthy; `None` without `spec.backup`.
pub fn condition(facts: &Facts<'_>) -> Option<(bool, ConditionReason)> {
    facts.seen.spec.backup.as_ref()?;
    Some(match find_problem(facts) {
        _ if facts.seen.spec.hibernated => (
            true,
            ConditionReason::new(
                "Hibernated",
                "the archiver is stopped, and the archive is kept",
            ),
        ),
        Some(problem) => (false, problem),
        None => (
            true,
            ConditionReason::new(
                "Archiving",
                "the archive is up to date; status.backup says which moments can be restored",
            ),
        ),
    })
}

fn find_problem(facts: &Facts<'_>) -> Option<ConditionReason> {
    let (seen, backups) = (facts.seen, &facts.seen.backups);
    if let Some(error) = &backups.unreadable {
        let message = format!("{error}. Install all CRDs and permissions of the operator's chart");
        return Some(ConditionReason::new("RequestRefused", message));
    }
    if let Some(missing) = &backups.missing_secret {
        return Some(ConditionReason::new("SecretMissing", missing));
    }
    if let Some(failed) = due_steps(facts).find_map(|step| seen.deferred.get(step.name())) {
        return Some(ConditionReason::new(
            failed.refused.unwrap_or("RequestFailed"),
            &failed.message,
        ));
    }
    let Some(report) = &backups.report else {
        let (pod, name) = (backups.archiver_pod.as_ref(), seen.names.archiver());
        return Some(
            match pod.and_then(|pod| pod.trouble.as_ref().or(pod.last_end.as_ref())) {
                Some(trouble) => ConditionReason::new(
                    "ArchiverFailing",
                    format!("the archiver does not run: {}", trouble_of_backup(trouble)),
                ),
                None if pod.is_some_and(|pod| pod.ready) => ConditionReason::new(
                    "ArchiverFailing",
                    "the archiver does not answer the operator: check the NetworkPolicies of its pod",
                ),
                None => ConditionReason::new(
                    "ArchiverStarting",
                    format!("waiting for the pod of the Deployment {name}"),
                ),
            },
        );
    };
    if let Some(problem) = report.problems.first() {
        let mut known = Reason::ALL.into_iter().map(Reason::name);
        let reason = known.find(|known| *known == problem.reason);
        return Some(ConditionReason::new(
            reason.unwrap_or("ArchiverFailing"),
            normalize_message(&problem.message),
        ));
    }
    (Some(&report.cluster_id) != facts.cluster_id.as_ref()).then(|| {
        ConditionReason::new(
            "AwaitingBase",
            "the archiver has not reached the restored cluster yet",
        )
    })
}
