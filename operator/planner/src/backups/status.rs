//! The status of a cluster's backups: `status.backup` and the condition BackupHealthy.

use std::time::Duration;

use contract::backup::{self, MAX_REPORTED_GAPS, Report};
use crds::{
    backup::{BackupStatus, Gap},
    duration,
};
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, Time};

use crate::{
    archive::Location,
    backups::{
        archiver::{due_steps, is_archive_terminating},
        origin::earlier_moment_warning,
    },
    facts::{Facts, sites::is_standby},
    message::{ConditionReason, Reason, normalize_message},
    observed::pod::describe_backup_problem,
    time::saturating_add,
};

/// Minimum time between two writes of the status for values that change all the time.
const UPDATE_EVERY: Duration = Duration::from_secs(20);

/// A lag below this is reported as 0. It is normal, because members send to the archiver only once a second.
const MIN_LAG_SECONDS: i64 = 3;

/// The archiver's default for `spec.backup.baseInterval`.
const DEFAULT_BASE_INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// Maximum length of the cause of a gap, in characters.
const MAX_CAUSE_CHARS: usize = 200;

/// Converts Unix milliseconds to a Kubernetes `Time`, which has only whole seconds.
pub(crate) fn time_from_millis(millis: i64) -> Option<Time> {
    Timestamp::from_second(millis / 1000).ok().map(Time)
}

/// A time in milliseconds, not rounded. It is used for the ends of a period: a rounded end might not be restorable.
fn micro_time_from_millis(millis: i64) -> Option<MicroTime> {
    Timestamp::from_millisecond(millis).ok().map(MicroTime)
}

/// Computes `status.backup`. The window of restorable moments is set only while the archiver's report confirms it. The
/// history, its gaps and its last base backup are kept even without a report.
pub(crate) fn backup_status(facts: &Facts<'_>) -> Option<BackupStatus> {
    let observed = facts.observed;
    let previous = facts.observed.status.backup.clone();
    let Some(spec) = &observed.spec.backup else {
        // Backups were disabled. The status is kept until the archiver is deleted, so that the next reconciliation
        // knows that an archiver is left.
        return previous.filter(|_| observed.backups.archiver.is_some());
    };
    let archive = Location::of_backup(&observed.names, spec).to_string();
    let previous = previous
        .filter(|previous| previous.archive == archive)
        .unwrap_or(BackupStatus {
            archive,
            ..BackupStatus::default()
        });

    let mut status = BackupStatus {
        recoverable_from: None,
        recoverable_to: None,
        lag_seconds: None,
        ..previous.clone()
    };
    // An archiver that has just started knows nothing yet.
    let report = observed.backups.report.as_ref();
    if let Some(report) =
        report.filter(|report| report.listed.or(report.recoverable_from).is_some())
    {
        copy_report(report, &mut status);
    }
    let interval = spec.base_interval.as_deref().and_then(duration::parse);
    let last_base = status
        .last_base
        .as_ref()
        .filter(|_| !observed.spec.hibernated);
    status.next_base = last_base.map(|last_base| {
        Time(saturating_add(
            last_base.0,
            interval.unwrap_or(DEFAULT_BASE_INTERVAL),
        ))
    });

    // `recoverable_to`, the lag and the gaps change all the time. If only they have changed, the status is written at
    // most once in `UPDATE_EVERY`, unless it would promise a point in time that can no longer be restored.
    let with_previous_progress = BackupStatus {
        recoverable_to: previous.recoverable_to.clone(),
        lag_seconds: previous.lag_seconds,
        gaps: previous.gaps.clone(),
        ..status.clone()
    };
    let is_recent = previous
        .updated_at
        .as_ref()
        .is_some_and(|time| observed.now < saturating_add(time.0, UPDATE_EVERY));
    if is_recent && with_previous_progress == previous && !has_window_shrunk(&previous, &status) {
        return Some(previous);
    }
    if status != previous {
        status.updated_at = time_from_millis(observed.now.as_millisecond());
    }
    Some(status)
}

fn copy_report(report: &Report, status: &mut BackupStatus) {
    status.history = Some(report.history.clone());
    status.last_base = report.last_base.and_then(time_from_millis);
    status.last_verified = report.last_verified.and_then(time_from_millis);
    let gaps = report
        .gaps
        .iter()
        .take(MAX_REPORTED_GAPS)
        .filter_map(|gap| {
            Some(Gap {
                from: micro_time_from_millis(gap.from)?,
                to: micro_time_from_millis(gap.to)?,
                cause: gap.cause.chars().take(MAX_CAUSE_CHARS).collect(),
            })
        });
    status.gaps = gaps.collect();
    if let Some((from, to)) = report.recoverable_from.zip(report.recoverable_to) {
        let lag = i64::try_from(report.lag_seconds).unwrap_or(i64::MAX);
        status.lag_seconds = Some(if lag < MIN_LAG_SECONDS { 0 } else { lag });
        status.recoverable_from = micro_time_from_millis(from);
        status.recoverable_to = micro_time_from_millis(to);
    }
}

/// Whether some point in time is restorable according to `before`, but not according to `after`.
pub(crate) fn has_window_shrunk(before: &BackupStatus, after: &BackupStatus) -> bool {
    let window = |status: &BackupStatus| {
        Some((
            status.recoverable_from.as_ref()?.0,
            status.recoverable_to.as_ref()?.0,
        ))
    };
    let Some((old_from, old_to)) = window(before) else {
        return false;
    };
    window(after).is_none_or(|(new_from, new_to)| old_from < new_from || new_to < old_to)
}

/// The condition BackupHealthy: whether it is true, and its reason. `None` without `spec.backup`.
pub(crate) fn backup_condition(facts: &Facts<'_>) -> Option<(bool, ConditionReason)> {
    facts.observed.spec.backup.as_ref()?;
    if is_archive_terminating(facts) {
        let message = format!(
            "the PVC {} is being deleted, and all backups end with the archiver's pod. To keep them, set the reclaim \
             policy of its PersistentVolume to Retain. Then delete that pod, and a new archive begins",
            facts.observed.names.archiver()
        );
        return Some((
            false,
            ConditionReason::new(Reason::ArchiveTerminating, message),
        ));
    }
    Some(match find_problem(facts) {
        _ if is_standby(facts) => (
            true,
            ConditionReason::new(
                Reason::Standby,
                "a standby is backed up after its promotion",
            ),
        ),
        _ if facts.observed.spec.hibernated => (
            true,
            ConditionReason::new(
                Reason::Hibernated,
                "the archiver is stopped, and the archive is kept",
            ),
        ),
        Some(problem) => (false, problem),
        None => {
            let report = facts.observed.backups.report.as_ref();
            let has_gaps = report.is_some_and(|report| !report.gaps.is_empty());
            let gaps_note = if has_gaps { ", but has gaps" } else { "" };
            let warning = earlier_moment_warning(facts)
                .map(|warning| format!(". Warning: {warning}"))
                .unwrap_or_default();
            let message = format!(
                "the archive is up to date{gaps_note}; status.backup says which moments can be restored{warning}"
            );
            (true, ConditionReason::new(Reason::Archiving, message))
        }
    })
}

/// The first reason why backups are not healthy.
fn find_problem(facts: &Facts<'_>) -> Option<ConditionReason> {
    let observed = facts.observed;
    let backups = &facts.observed.backups;
    if let Some(error) = &backups.unreadable {
        let message = format!("{error}. Install all CRDs and permissions of the operator's chart");
        return Some(ConditionReason::new(Reason::RequestRefused, message));
    }
    if let Some(missing) = &backups.missing_secret {
        return Some(ConditionReason::new(Reason::SecretMissing, missing));
    }
    if let Some(failed) = due_steps(facts).find_map(|step| observed.deferred.get(step.name())) {
        return Some(ConditionReason::new(
            failed.refused.unwrap_or(Reason::RequestFailed),
            &failed.message,
        ));
    }

    let Some(report) = &backups.report else {
        let pod = backups.archiver_pod.as_ref();
        let name = observed.names.archiver();
        return Some(
            match pod.and_then(|pod| pod.problem.as_ref().or(pod.last_termination.as_ref())) {
                Some(problem) => ConditionReason::new(
                    Reason::ArchiverFailing,
                    format!(
                        "the archiver does not run: {}",
                        describe_backup_problem(problem)
                    ),
                ),
                None if pod.is_some_and(|pod| pod.ready) => ConditionReason::new(
                    Reason::ArchiverFailing,
                    "the archiver does not answer the operator: check the NetworkPolicies of its pod",
                ),
                None => ConditionReason::new(
                    Reason::ArchiverStarting,
                    format!("waiting for the pod of the Deployment {name}"),
                ),
            },
        );
    };

    if let Some(problem) = report.problems.first() {
        let mut known_reasons = backup::Reason::ALL.into_iter().map(Reason::Archiver);
        let reason = known_reasons.find(|reason| problem.reason == *reason);
        return Some(ConditionReason::new(
            reason.unwrap_or(Reason::ArchiverFailing),
            normalize_message(&problem.message),
        ));
    }
    if report.recoverable_from.is_none() {
        let message = "nothing can be restored until the next base is archived";
        return Some(ConditionReason::new(Reason::AwaitingBase, message));
    }
    // After a restore, the archiver reports the old cluster ID until it has reconnected.
    (Some(&report.cluster_id) != facts.cluster_id.as_ref()).then(|| {
        ConditionReason::new(
            Reason::AwaitingBase,
            "the archiver has not reached the restored cluster yet",
        )
    })
}
