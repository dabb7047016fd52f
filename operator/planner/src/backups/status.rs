//! The status of a cluster's backups: `status.backup` and the condition BackupHealthy.

use std::time::Duration;

use contract::backup::{self, MAX_REPORTED_GAPS, Report};
use crds::{
    backup::{BackupStatus, Gap},
    duration, quantity,
};
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, Time};

use crate::{
    archive::Location,
    backups::{
        archiver::{awaits_last_entries, due_steps},
        objects::base_schedule,
        origin::earlier_moment_warning,
    },
    facts::{
        Facts,
        members::{is_available, live_stateful_set},
        proof::{Finding, Proof},
        sites::is_standby,
    },
    message::{ConditionReason, Reason, normalize_message, remedy::Remedy, stall::Stall},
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
        restore_seconds: None,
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
    let schedule = base_schedule(spec).and_then(Result::ok);
    status.next_base = last_base.and_then(|Time(last)| match schedule {
        Some(schedule) => schedule.next_after(*last).map(Time),
        None => Some(Time(saturating_add(
            *last,
            interval.unwrap_or(DEFAULT_BASE_INTERVAL),
        ))),
    });

    // `recoverable_to`, the lag, the time of a restore and the gaps change all the time. If only they have changed, the
    // status is written at most once in `UPDATE_EVERY`, unless it would promise a moment that cannot be restored.
    let with_previous_progress = BackupStatus {
        recoverable_to: previous.recoverable_to.clone(),
        lag_seconds: previous.lag_seconds,
        restore_seconds: previous.restore_seconds,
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
    status.restore_seconds = report
        .restore_seconds
        .and_then(|seconds| seconds.try_into().ok());
    status.size =
        (report.archive_bytes > 0).then(|| quantity::format_rounded(report.archive_bytes));
    status.daily_growth = report.daily_bytes.map(quantity::format_rounded);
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

/// The condition BackupHealthy: the archive has what the store held moments ago. `None` without `spec.backup`.
pub(crate) fn backup_condition(facts: &Facts<'_>) -> Option<Finding> {
    let observed = facts.observed;
    // This is also reported after the spec has dropped the archive, because the archiver then stays.
    if let Some(held) = &observed.backups.held_archive {
        let cause = format!(
            "the PVC {} is being deleted, and all backups end with the pods that mount it",
            held.name
        );
        let retain = Remedy::elsewhere("set the reclaim policy of its PersistentVolume to Retain");
        let stall = Stall::choice(Reason::ArchiveTerminating, cause, "To keep them", retain)
            .in_case(
                "Then, to let it go",
                Remedy::Delete(format!("pod {}", held.pods.join(" "))),
            );
        return Some(stall.describe(observed).into());
    }
    observed.spec.backup.as_ref()?;
    if is_standby(facts) {
        let message = "a standby is backed up after its promotion";
        return Some(Finding::unknown(ConditionReason::new(
            Reason::Standby,
            message,
        )));
    }
    let is_stopping = observed
        .members
        .values()
        .filter_map(live_stateful_set)
        .any(|set| set.stopped);
    if observed.spec.hibernated && (is_stopping || !is_available(facts)) {
        return Some(hibernated_condition(facts));
    }
    if let Some(problem) = find_problem(facts) {
        return Some(problem);
    }

    let report = observed.backups.report.as_ref()?;
    let gaps_note = if report.gaps.is_empty() {
        ""
    } else {
        ", but has gaps"
    };
    let warning = earlier_moment_warning(facts)
        .map(|warning| format!(". Warning: {warning}"))
        .unwrap_or_default();
    let message = format!(
        "the archive is up to date{gaps_note}; status.backup says which moments can be restored{warning}"
    );
    Some(Finding::proved(
        facts,
        Proof::of_archive(facts, report),
        Reason::Archiving,
        message,
    ))
}

/// The archiver outlasts the members, until it has stored their last entries.
fn hibernated_condition(facts: &Facts<'_>) -> Finding {
    let observed = facts.observed;
    // It misses the members, and its archive grows no more.
    let expected = [
        backup::Reason::ClusterUnreachable,
        backup::Reason::ArchiveLagging,
        backup::Reason::ArchiveNearlyFull,
    ];
    let mut problems = observed
        .backups
        .report
        .iter()
        .flat_map(|report| &report.problems);
    let has_failed = problems.any(|problem| {
        expected
            .iter()
            .all(|reason| problem.reason != reason.name())
    });
    let archive = observed
        .spec
        .backup
        .as_ref()
        .map(|spec| Location::of_backup(&observed.names, spec).to_string());
    let is_kept = !observed.backups.is_archive_missing
        && observed
            .status
            .backup
            .as_ref()
            .map(|stored| &stored.archive)
            == archive.as_ref();

    if let Some(proof) = Proof::of_hibernated_archive(facts).filter(|_| is_kept && !has_failed) {
        return Finding::proved(
            facts,
            proof,
            Reason::Hibernated,
            "the archive has all writes, and is kept",
        );
    }
    if awaits_last_entries(facts) && is_kept && !has_failed {
        return Finding::unknown(ConditionReason::new(
            Reason::Hibernated,
            "waiting until the archiver has stored the last writes",
        ));
    }
    let cause = "the archive is not known to have all writes from before the hibernation, so only the members' volumes \
                 may have them";
    let stall = Stall::choice(
        Reason::Hibernated,
        cause,
        "To complete the archive",
        Remedy::set("spec.hibernated", false),
    );
    stall.describe(observed).into()
}

/// The first reason why backups are not healthy.
fn find_problem(facts: &Facts<'_>) -> Option<Finding> {
    let observed = facts.observed;
    let backups = &facts.observed.backups;
    if let Some(error) = &backups.unreadable {
        let message = format!("{error}. Install all CRDs and permissions of the operator's chart");
        return Some(Finding::refuted(Reason::RequestRefused, message));
    }
    if let Some(missing) = &backups.missing_secret {
        return Some(Finding::refuted(Reason::SecretMissing, missing));
    }
    if let Some(failed) = due_steps(facts).find_map(|step| observed.deferred.get(step.name())) {
        return Some(Finding::refuted(
            failed.refused.unwrap_or(Reason::RequestFailed),
            &failed.message,
        ));
    }

    let Some(report) = &backups.report else {
        let pod = backups.archiver_pod.as_ref();
        let name = observed.names.archiver();
        return Some(
            match pod.and_then(|pod| pod.problem.as_ref().or(pod.last_termination.as_ref())) {
                Some(problem) => Finding::refuted(
                    Reason::ArchiverFailing,
                    format!(
                        "the archiver does not run: {}",
                        describe_backup_problem(problem)
                    ),
                ),
                None if pod.is_some_and(|pod| pod.ready) => Finding::unknown(ConditionReason::new(
                    Reason::ArchiverFailing,
                    "the archiver does not answer the operator: check the NetworkPolicies of its pod",
                )),
                None => Finding::refuted(
                    Reason::ArchiverStarting,
                    format!("waiting for the pod of the Deployment {name}"),
                ),
            },
        );
    };

    if let Some(problem) = report.problems.first() {
        let mut known_reasons = backup::Reason::ALL.into_iter().map(Reason::Archiver);
        let reason = known_reasons.find(|reason| problem.reason == *reason);
        return Some(Finding::refuted(
            reason.unwrap_or(Reason::ArchiverFailing),
            normalize_message(&problem.message),
        ));
    }
    if report.recoverable_from.is_none() {
        let message = "nothing can be restored until the next base is archived";
        return Some(Finding::refuted(Reason::AwaitingBase, message));
    }
    if let Some(Err(error)) = observed.spec.backup.as_ref().and_then(base_schedule) {
        let message =
            format!("{error}. Correct spec.backup; until then a base is taken once a day");
        return Some(Finding::refuted(Reason::InvalidSchedule, message));
    }
    // After a restore, the archiver reports the old cluster ID until it has reconnected.
    (Some(&report.cluster_id) != facts.cluster_id.as_ref()).then(|| {
        Finding::refuted(
            Reason::AwaitingBase,
            "the archiver has not reached the restored cluster yet",
        )
    })
}
