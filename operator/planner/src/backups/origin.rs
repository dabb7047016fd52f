//! How a new cluster starts: empty, from the backup or snapshot that `spec.bootstrap` names, or from its own archive.
//!
//! After the loss of a namespace, a GitOps tool applies the same manifest again. A cluster that started empty would
//! look healthy, and would become the newest backup in the archive. So a pod lists the archive before the first member
//! is created. The archive counts as empty only if the pod reports that it does not exist, not after any other error.

use contract::backup::TaskFailure;
use crds::backup::{ExistingBackupPolicy, Moment};
use serde_json::json;

use crate::{
    archive::{Location, Origin, bootstrap_snapshot, bootstrap_source},
    desired::compare::hash,
    facts::{
        Facts,
        ownership::{existing_backup_policy, is_new},
        updates::version_problem,
    },
    message::{Reason, remedy::Remedy, stall::Stall},
    observed::backups::TaskError,
    step::{
        Step,
        backup::{BackupStep, retry_task},
        deferred::first_not_deferred,
        verdict::Verdict,
        wait::Awaited,
    },
};

/// The backup that a new cluster starts from.
pub(crate) struct Source {
    pub from: Origin,
    /// Identifies the attempt to restore this backup. A change of the spec that affects the restore begins another one.
    pub attempt: String,
}

/// The archive that a new cluster will write to, if it must be checked for a backup. The check is skipped if the spec
/// restores from that same archive, or ignores its backups.
fn archive_to_check(facts: &Facts<'_>) -> Option<Location> {
    let observed = facts.observed;
    let archive = Location::of_backup(&observed.names, observed.spec.backup.as_ref()?);
    let is_restored_from = bootstrap_source(&observed.spec).is_some_and(|source| {
        Location::of_source(&observed.names, source).is_same_archive(&archive)
    });
    let is_ignored = existing_backup_policy(facts) == ExistingBackupPolicy::Ignore;
    (is_new(facts) && !is_restored_from && !is_ignored).then_some(archive)
}

/// The name of the pod that lists the archive, while its answer is needed. The name changes with the settings and
/// Secrets, so that a change causes a new check.
pub(crate) fn archive_check_pod_name(facts: &Facts<'_>) -> Option<String> {
    let observed = facts.observed;
    archive_to_check(facts)?;
    let inputs = json!([
        observed.spec.backup,
        observed.backups.secrets,
        observed.template.spec_hash
    ]);
    let purpose = format!("check-{}", &hash(&inputs)[..6]);
    Some(observed.names.backup_pod(&purpose))
}

/// Whether the archive has a backup, or why it cannot be listed; `None` until the pod has answered.
fn has_backup(facts: &Facts<'_>) -> Option<Result<bool, TaskError>> {
    let task = facts
        .observed
        .backups
        .tasks
        .get(&archive_check_pod_name(facts)?)?;
    Some(match task.outcome(facts.observed.now)? {
        Ok(_) => Ok(true),
        Err(error) if error.failure == Some(TaskFailure::NoArchive) => Ok(false),
        Err(error) => Err(error),
    })
}

/// Whether the restore of this source has begun.
fn has_begun(facts: &Facts<'_>, source: &Source) -> bool {
    facts
        .observed
        .backups
        .staged
        .as_ref()
        .is_some_and(|staged| staged.progress.request == source.attempt)
}

/// The backup from which a new cluster is to be restored; `None` once it has its data.
pub(crate) fn pending_bootstrap_source(facts: &Facts<'_>) -> Option<Source> {
    let observed = facts.observed;
    if !is_new(facts) {
        return None;
    }
    let resources = observed
        .spec
        .backup
        .as_ref()
        .map(|backup| &backup.resources);
    let mut attempt = hash(&json!([
        observed.spec.bootstrap,
        observed.spec.storage,
        observed.template.spec_hash,
        resources
    ]));

    if let Some(from) = archive_to_check(facts) {
        attempt = hash(&json!([attempt, observed.spec.backup]));
        let own_archive = Source {
            from: Origin::Archive(from, Moment::default()),
            attempt: format!("own-{attempt}"),
        };
        // Once the restore has begun, the archive is known to have a backup, even if the checking pod is gone.
        let is_found = has_begun(facts, &own_archive) || has_backup(facts) == Some(Ok(true));
        if is_found && existing_backup_policy(facts) == ExistingBackupPolicy::Restore {
            return Some(own_archive);
        }
    }

    let from = match bootstrap_source(&observed.spec) {
        Some(source) => Origin::Archive(
            Location::of_source(&observed.names, source),
            source.to.clone(),
        ),
        None => Origin::Upload(bootstrap_snapshot(&observed.spec)?.clone()),
    };
    Some(Source { from, attempt })
}

/// A warning if the spec restores a fixed moment of the archive that the cluster itself writes to. That is right for
/// one recovery, but after another loss it leaves out all that was written since.
pub(crate) fn earlier_moment_warning(facts: &Facts<'_>) -> Option<String> {
    let observed = facts.observed;
    let source =
        bootstrap_source(&observed.spec).filter(|source| source.to != Moment::default())?;
    let own_archive = Location::of_backup(&observed.names, observed.spec.backup.as_ref()?);
    Location::of_source(&observed.names, source).is_same_archive(&own_archive).then(|| {
        "spec.bootstrap.restore.to names a moment, so a new cluster from this manifest lacks all later writes in its \
         archive. Remove that field to get the newest data"
            .to_owned()
    })
}

/// Keeps a new cluster from starting until its archive is known to be empty, or is restored.
pub(crate) fn check_own_archive(facts: &Facts<'_>) -> Option<Verdict> {
    let observed = facts.observed;
    let archive = archive_to_check(facts)?;
    let pod_name = archive_check_pod_name(facts)?;
    let is_restoring =
        pending_bootstrap_source(facts).is_some_and(|source| has_begun(facts, &source));
    if is_restoring || observed.spec.hibernated {
        return None;
    }
    if let Some(refusal) = version_problem(facts) {
        return Some(refusal.into());
    }

    let task = observed.backups.tasks.get(&pod_name);
    // Start the pod that checks the archive, or retry after it has ended.
    let backup_step = match task {
        Some(task) => task
            .outcome(observed.now)
            .and(retry_task(task, &pod_name, observed.now)),
        None => Some(BackupStep::CheckArchive(pod_name.clone())),
    };
    let due_step = backup_step.map(Step::from);
    let refusal_message = due_step.as_ref().and_then(|step| {
        let failed = observed.deferred.get(step.name())?;
        failed.refused.map(|_| &failed.message)
    });
    let step = first_not_deferred(facts, due_step.into_iter());

    let missing_secret = observed.backups.missing_secret.as_ref();
    let stalled = match has_backup(facts) {
        Some(Ok(false)) => return None,
        Some(Ok(true)) if existing_backup_policy(facts) == ExistingBackupPolicy::Restore => {
            return None;
        }
        Some(Ok(true)) => Some(existing_backup_reason(&archive)),
        Some(Err(error)) => Some(unreadable_archive_reason(
            &archive,
            missing_secret.unwrap_or(&error.message),
        )),
        None => refusal_message
            .map(|error| unreadable_archive_reason(&archive, error))
            .or_else(|| Stall::stored(observed, Reason::ArchiveHasBackup))
            .or_else(|| Stall::stored(observed, Reason::ArchiveUnreadable)),
    };
    let problem = task.and_then(|task| task.pod.problem.as_ref());
    let detail = missing_secret
        .or(problem)
        .map(|detail| format!(": {detail}"));
    let message = format!(
        "checking whether the archive ({archive}) has a backup{}",
        detail.unwrap_or_default()
    );
    let step = step.unwrap_or(Step::Wait(Awaited::Task(pod_name)));
    Some(Verdict::working(step, Reason::CheckingArchive, message).stalled_by(stalled))
}

const ON_EXISTING_BACKUP: &str = "spec.bootstrap.onExistingBackup";

fn existing_backup_reason(archive: &Location) -> Stall {
    let cause = format!(
        "the archive ({archive}) has the backup of an earlier cluster, so no member is created"
    );
    Stall::choice(
        Reason::ArchiveHasBackup,
        cause,
        "To start from that backup",
        Remedy::set(ON_EXISTING_BACKUP, "Restore"),
    )
    .in_case(
        "To start without it",
        Remedy::elsewhere("give spec.backup another archive"),
    )
    .or(Remedy::set(ON_EXISTING_BACKUP, "Ignore"))
}

fn unreadable_archive_reason(archive: &Location, error: &str) -> Stall {
    let cause = format!(
        "the archive ({archive}) cannot be read and may have a backup, so no member is created: {error}"
    );
    Stall::new(
        Reason::ArchiveUnreadable,
        cause,
        Remedy::correct("spec.backup or that cause"),
    )
    .note("The check is retried")
    .in_case(
        "To start without the check",
        Remedy::set(ON_EXISTING_BACKUP, "Ignore"),
    )
}
