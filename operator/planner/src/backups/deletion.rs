//! The last base before a cluster is deleted: `spec.backup.beforeDeletion`. Without that base the PVCs stay, because
//! they get their owner only afterwards (`facts/volumes.rs`).

use std::time::Duration;

use contract::backup::BaseInfo;

use crate::{
    backups::archiver::{maintain_network_policy, maintain_volume},
    facts::{
        Facts,
        members::{live_stateful_set, running_pod},
        volumes::lacks_final_base,
    },
    message::{Reason, remedy::Remedy, stall::Stall},
    names::FINAL_BACKUP_FINALIZER,
    step::{
        Step,
        backup::{BackupStep, retry_task},
        deferred::first_not_deferred,
        verdict::Verdict,
        wait::Awaited,
    },
    time::saturating_add,
};

/// How long the deletion of a cluster waits for its last base backup.
const FINAL_BACKUP_TIMEOUT: Duration = Duration::from_secs(900);

fn has_finalizer(facts: &Facts<'_>) -> bool {
    let mut finalizers = facts.observed.backups.finalizers.iter();
    finalizers.any(|name| name == FINAL_BACKUP_FINALIZER)
}

/// Adds or removes the finalizer that delays the cluster's deletion until its last base backup is taken.
pub(crate) fn set_finalizer(facts: &Facts<'_>) -> Option<BackupStep> {
    let is_needed = facts.observed.spec.needs_final_base();
    (is_needed != has_finalizer(facts)).then_some(BackupStep::SetFinalizer(is_needed))
}

/// Takes a last base backup of a cluster that is being deleted, and retries it until the timeout.
pub(crate) fn back_up_before_deletion(facts: &Facts<'_>) -> Option<Verdict> {
    let observed = facts.observed;
    let deleted_at = observed.backups.deleted.filter(|_| has_finalizer(facts))?;
    let working = |step| {
        let message = "taking a last base; set spec.backup.beforeDeletion to false to skip it";
        Verdict::working(step, Reason::Deleting, message)
    };
    if !lacks_final_base(facts) {
        return Some(working(BackupStep::SetFinalizer(false).into()));
    }

    // No member comes back in a terminating namespace, or after a deletion in the foreground.
    let are_members_gone = observed.members.values().all(|member| {
        running_pod(member).is_none() && live_stateful_set(member).is_none_or(|set| set.stopped)
    });
    let deadline = saturating_add(deleted_at, FINAL_BACKUP_TIMEOUT);
    if are_members_gone || deadline < observed.now {
        let cause = if are_members_gone {
            "no member runs"
        } else {
            "it did not succeed in time"
        };
        return Some(working(BackupStep::SkipFinalBase(cause).into()));
    }

    let pod_name = observed.names.final_backup_pod();
    let task = observed.backups.tasks.get(&pod_name);
    let start = BackupStep::StartBackup(pod_name.clone());
    let (error, step) = match task {
        Some(task) => {
            let error = task
                .result::<BaseInfo>(observed.now)
                .and_then(Result::err)
                .map(|error| error.message);
            let retry = error
                .as_ref()
                .and(retry_task(task, &pod_name, observed.now));
            (error, retry)
        }
        None => {
            let failed = observed.deferred.get(start.name());
            (failed.map(|failed| failed.message.clone()), Some(start))
        }
    };

    let stall = observed
        .backups
        .missing_secret
        .clone()
        .or(error)
        .map(|error| {
            let cause = format!("the last base failed, and is retried until {deadline}: {error}");
            Stall::new(
                Reason::FinalBaseFailed,
                cause,
                Remedy::correct("spec.backup"),
            )
            .in_case(
                "To skip it",
                Remedy::set("spec.backup.beforeDeletion", false),
            )
            .note("Without it the PVCs stay")
        });

    // A user may mend the failure with another archive.
    let steps = [maintain_network_policy(facts), maintain_volume(facts), step];
    let step = first_not_deferred(facts, steps.into_iter().flatten().map(Step::from));
    let verdict = working(step.unwrap_or(Step::Wait(Awaited::Task(pod_name))));
    Some(verdict.stalled_by(stall.or_else(|| Stall::stored(observed, Reason::FinalBaseFailed))))
}
