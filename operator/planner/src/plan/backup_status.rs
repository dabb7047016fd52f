//! The status of a cluster's backups: `status.backup` and the condition BackupHealthy.

use std::time::Duration;

use contract::backup::{MAX_REPORTED_GAPS, Reason, Report};
use crds::{
    backup::{BackupStatus, Gap},
    duration,
};
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, Time};

use crate::{
    archive::Location,
    message::{ConditionReason, normalize_message},
    observed::pod::describe_backup_problem,
    time::saturating_add,
};

use super::{Facts, backup::due_steps};

/// Minimum time between two writes of the status for values that change all the time.
const UPDATE_EVERY: Duration = Duration::from_secs(20);
/// A shorter lag is reported as none: members send something only once a second.
const MIN_LAG_SECONDS: i64 = 3;
/// The archiver's default for `spec.backup.baseInterval`.
const DEFAULT_BASE_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// Maximum length of the cause of a gap, in characters.
const MAX_CAUSE_CHARS: usize = 200;

/// A time in milliseconds as Kubernetes stores it, which is in whole seconds.
pub(super) fn stored_time(millis: i64) -> Option<Time> {
    Timestamp::from_second(millis / 1000).ok().map(Time)
}

/// A time in milliseconds. The ends of a period are not rounded: a rounded one might not be restorable.
fn exact_time(millis: i64) -> Option<MicroTime> {
    Timestamp::from_millisecond(millis).ok().map(MicroTime)
}

/// `status.backup`. It has a window of restorable moments only while the archiver confirms it. What is known about the
/// past stays without a report: the history, its gaps and its last base.
pub fn backup_status(facts: &Facts<'_>) -> Option<BackupStatus> {
    let observed = facts.observed;
    let before = facts.observed.status.backup.clone();
    let Some(spec) = &observed.spec.backup else {
        // It stays so that the next reconciliation knows that an archiver is left.
        return before.filter(|_| observed.backups.archiver.is_some());
    };
    let archive = Location::of_backup(&observed.names, spec).to_string();
    let before = before
        .filter(|before| before.archive == archive)
        .unwrap_or(BackupStatus {
            archive,
            ..BackupStatus::default()
        });

    let mut status = BackupStatus {
        recoverable_from: None,
        recoverable_to: None,
        lag_seconds: None,
        ..before.clone()
    };
    // An archiver that has just started knows nothing yet.
    let report = observed.backups.report.as_ref();
    if let Some(report) =
        report.filter(|report| report.listed.or(report.recoverable_from).is_some())
    {
        copy_report(report, &mut status);
    }
    let interval = spec.base_interval.as_deref().and_then(duration::parse);
    let last = status
        .last_base
        .as_ref()
        .filter(|_| !observed.spec.hibernated);
    status.next_base = last.map(|last| {
        Time(saturating_add(
            last.0,
            interval.unwrap_or(DEFAULT_BASE_INTERVAL),
        ))
    });

    let steady = BackupStatus {
        recoverable_to: before.recoverable_to.clone(),
        lag_seconds: before.lag_seconds,
        gaps: before.gaps.clone(),
        ..status.clone()
    };
    let is_recent = before
        .updated_at
        .as_ref()
        .is_some_and(|time| observed.now < saturating_add(time.0, UPDATE_EVERY));
    if is_recent && steady == before && !has_window_shrunk(&before, &status) {
        return Some(before);
    }
    if status != before {
        status.updated_at = stored_time(observed.now.as_millisecond());
    }
    Some(status)
}

fn copy_report(report: &Report, status: &mut BackupStatus) {
    status.history = Some(report.history.clone());
    status.last_base = report.last_base.and_then(stored_time);
    status.last_verified = report.last_verified.and_then(stored_time);
    let gaps = report
        .gaps
        .iter()
        .take(MAX_REPORTED_GAPS)
        .filter_map(|gap| {
            Some(Gap {
                from: exact_time(gap.from)?,
                to: exact_time(gap.to)?,
                cause: gap.cause.chars().take(MAX_CAUSE_CHARS).collect(),
            })
        });
    status.gaps = gaps.collect();
    if let Some((from, to)) = report.recoverable_from.zip(report.recoverable_to) {
        let lag = i64::try_from(report.lag_seconds).unwrap_or(i64::MAX);
        status.lag_seconds = Some(if lag < MIN_LAG_SECONDS { 0 } else { lag });
        status.recoverable_from = exact_time(from);
        status.recoverable_to = exact_time(to);
    }
}

/// Whether `before` calls a moment restorable that `now` does not.
pub fn has_window_shrunk(before: &BackupStatus, now: &BackupStatus) -> bool {
    let window = |status: &BackupStatus| {
        Some((
            status.recoverable_from.as_ref()?.0,
            status.recoverable_to.as_ref()?.0,
        ))
    };
    window(before)
        .is_some_and(|(from, to)| window(now).is_none_or(|(start, end)| from < start || end < to))
}

/// The condition BackupHealthy; `None` without `spec.backup`.
pub fn backup_condition(facts: &Facts<'_>) -> Option<(bool, ConditionReason)> {
    facts.observed.spec.backup.as_ref()?;
    Some(match find_problem(facts) {
        _ if facts.observed.spec.hibernated => (
            true,
            ConditionReason::new(
                "Hibernated",
                "the archiver is stopped, and the archive is kept",
            ),
        ),
        Some(problem) => (false, problem),
        None => {
            let report = facts.observed.backups.report.as_ref();
            let has_gaps = report.is_some_and(|report| !report.gaps.is_empty());
            let gaps = if has_gaps { ", but has gaps" } else { "" };
            let message = format!(
                "the archive is up to date{gaps}; status.backup says which moments can be restored"
            );
            (true, ConditionReason::new("Archiving", message))
        }
    })
}

fn find_problem(facts: &Facts<'_>) -> Option<ConditionReason> {
    let observed = facts.observed;
    let backups = &facts.observed.backups;
    if let Some(error) = &backups.unreadable {
        let message = format!("{error}. Install all CRDs and permissions of the operator's chart");
        return Some(ConditionReason::new("RequestRefused", message));
    }
    if let Some(missing) = &backups.missing_secret {
        return Some(ConditionReason::new("SecretMissing", missing));
    }
    if let Some(failed) = due_steps(facts).find_map(|step| observed.deferred.get(step.name())) {
        return Some(ConditionReason::new(
            failed.refused.unwrap_or("RequestFailed"),
            &failed.message,
        ));
    }

    let Some(report) = &backups.report else {
        let pod = backups.archiver_pod.as_ref();
        let name = observed.names.archiver();
        return Some(
            match pod.and_then(|pod| pod.problem.as_ref().or(pod.last_termination.as_ref())) {
                Some(trouble) => ConditionReason::new(
                    "ArchiverFailing",
                    format!(
                        "the archiver does not run: {}",
                        describe_backup_problem(trouble)
                    ),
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
    if report.recoverable_from.is_none() {
        let message = "nothing can be restored until the next base is archived";
        return Some(ConditionReason::new("AwaitingBase", message));
    }
    (Some(&report.cluster_id) != facts.cluster_id.as_ref()).then(|| {
        ConditionReason::new(
            "AwaitingBase",
            "the archiver has not reached the restored cluster yet",
        )
    })
}
