//! Which data a new cluster starts with: none, those that `spec.bootstrap.restore` names, or those in its own archive.
//!
//! After the loss of a namespace, a GitOps tool applies the same manifest again. A cluster that started empty would
//! look healthy, and would become the newest backup in the archive. So a pod lists the archive before the first member
//! is created. Only the answer that there is no archive counts as empty.

use contract::backup::NO_ARCHIVE;
use crds::{
    backup::{ExistingBackupPolicy, Moment},
    status::condition::STALLED,
};
use serde_json::json;

use crate::{
    archive::{Location, bootstrap_source},
    backup::{Step as BackupStep, retry_task},
    desired::hash,
    message::ConditionReason,
};

use super::{Facts, Step, Verdict, deferred, version::refuse_version};

const HAS_BACKUP: &str = "ArchiveHasBackup";
const UNREADABLE: &str = "ArchiveUnreadable";

/// The backup that a new cluster starts from.
pub(super) struct Source {
    pub from: Location,
    pub to: Moment,
    /// Identifies the attempt to restore it. A change of the spec that matters to the restore begins another one.
    pub attempt: String,
}

/// Whether nothing exists of any member, except one that a restore prepares.
fn is_new(facts: &Facts<'_>) -> bool {
    let observed = facts.observed;
    let mut members = observed.members.keys();
    facts.cluster_id.is_none()
        && observed.retired.is_empty()
        && members.all(|number| observed.backups.is_staged(*number) || !facts.has_objects(*number))
}

fn policy(facts: &Facts<'_>) -> ExistingBackupPolicy {
    facts
        .observed
        .spec
        .bootstrap
        .as_ref()
        .and_then(|bootstrap| bootstrap.on_existing_backup)
        .unwrap_or_default()
}

/// The archive that a new cluster will write to, unless the spec already says what a backup in it is for.
fn archive_to_check(facts: &Facts<'_>) -> Option<Location> {
    let observed = facts.observed;
    let archive = Location::of_backup(&observed.names, observed.spec.backup.as_ref()?);
    let is_source = bootstrap_source(&observed.spec).is_some_and(|source| {
        Location::of_source(&observed.names, source).is_same_archive(&archive)
    });
    let is_ignored = policy(facts) == ExistingBackupPolicy::Ignore;
    (is_new(facts) && !is_source && !is_ignored).then_some(archive)
}

/// The pod that lists the archive, while its answer is needed. Other settings or Secrets give another pod.
pub(super) fn check_pod(facts: &Facts<'_>) -> Option<String> {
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
fn has_backup(facts: &Facts<'_>) -> Option<Result<bool, String>> {
    let task = facts.observed.backups.tasks.get(&check_pod(facts)?)?;
    Some(match task.outcome(facts.observed.now)? {
        Ok(_) => Ok(true),
        Err(error) if error.contains(NO_ARCHIVE) => Ok(false),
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

/// The backup that a new cluster has yet to get its data from.
pub(super) fn bootstrap_from(facts: &Facts<'_>) -> Option<Source> {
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
        // A restore that has begun stands for the answer about this archive, so the pod may be lost.
        attempt = hash(&json!([attempt, observed.spec.backup]));
        let own = Source {
            from,
            to: Moment::default(),
            attempt: format!("own-{attempt}"),
        };
        let is_found = has_begun(facts, &own) || has_backup(facts) == Some(Ok(true));
        if is_found && policy(facts) == ExistingBackupPolicy::Restore {
            return Some(own);
        }
    }

    bootstrap_source(&observed.spec).map(|source| Source {
        from: Location::of_source(&observed.names, source),
        to: source.to.clone(),
        attempt,
    })
}

/// Keeps a new cluster from starting until its archive is known to be empty, or is restored.
pub(super) fn check_own_archive(facts: &Facts<'_>) -> Option<Verdict> {
    let observed = facts.observed;
    let archive = archive_to_check(facts)?;
    let pod = check_pod(facts)?;
    let is_restoring = bootstrap_from(facts).is_some_and(|source| has_begun(facts, &source));
    if is_restoring || observed.spec.hibernated {
        return None;
    }
    if let Some(refusal) = refuse_version(facts) {
        return Some(refusal);
    }

    let task = observed.backups.tasks.get(&pod);
    let due = match task {
        Some(task) => task
            .outcome(observed.now)
            .and(retry_task(task, &pod, observed.now)),
        None => Some(BackupStep::CheckArchive(pod)),
    };
    let due = due.map(Step::from);
    let refused = due.as_ref().and_then(|step| {
        let failed = observed.deferred.get(step.name())?;
        failed.refused.map(|_| &failed.message)
    });
    let step = deferred::first_not_deferred(facts, due.into_iter());

    let missing = observed.backups.missing_secret.as_ref();
    let stalled = match has_backup(facts) {
        Some(Ok(false)) => return None,
        Some(Ok(true)) if policy(facts) == ExistingBackupPolicy::Restore => return None,
        Some(Ok(true)) => Some(refuse_start(&archive)),
        Some(Err(error)) => Some(report_unreadable(&archive, missing.unwrap_or(&error))),
        None => refused
            .map(|error| report_unreadable(&archive, error))
            .or_else(|| last_refusal(facts)),
    };
    let problem = task.and_then(|task| task.pod.problem.as_ref());
    let detail = missing.or(problem).map(|detail| format!(": {detail}"));
    let message = format!(
        "checking whether the archive ({archive}) has a backup{}",
        detail.unwrap_or_default()
    );
    Some(Verdict {
        stalled,
        ..Verdict::working(step.unwrap_or(Step::Wait), "CheckingArchive", message)
    })
}

fn refuse_start(archive: &Location) -> ConditionReason {
    let message = format!(
        "the archive ({archive}) has the backup of an earlier cluster, so no member is created. To start from that \
         backup, set spec.bootstrap.onExistingBackup to Restore. To start without it, give spec.backup another \
         archive, or set onExistingBackup to Ignore"
    );
    ConditionReason::new(HAS_BACKUP, message)
}

fn report_unreadable(archive: &Location, error: &str) -> ConditionReason {
    let message = format!(
        "the archive ({archive}) cannot be read and may have a backup, so no member is created. Correct spec.backup or \
         the cause below; the check is retried. To start without the check, set spec.bootstrap.onExistingBackup to \
         Ignore. The cause: {error}"
    );
    ConditionReason::new(UNREADABLE, message)
}

/// The refusal after the last check. It stays while the check is repeated, or no alert for a stalled cluster would fire.
fn last_refusal(facts: &Facts<'_>) -> Option<ConditionReason> {
    let stalled = facts.observed.status.condition(STALLED)?;
    let mut reasons = [HAS_BACKUP, UNREADABLE].into_iter();
    let reason = reasons.find(|reason| *reason == stalled.reason)?;
    (stalled.observed_generation == facts.observed.generation)
        .then(|| ConditionReason::new(reason, &stalled.message))
}
