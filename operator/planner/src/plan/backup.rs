//! Backups: the archiver with its objects, EtcdBackups, and the bases before an upgrade and before deletion.

use std::time::Duration;

use contract::backup::{BaseInfo, MAX_REPORTED_BASES};
use crds::{
    EtcdBackup, quantity,
    requests::{BackupPhase, EtcdBackupStatus},
};
use kube::ResourceExt;
use serde_json::json;

use crate::{
    backup::{NO_BACKUP, Request, Step as BackupStep, represented_base},
    desired::hash,
    message::ConditionReason,
    metadata::ObjectVersion,
    names::FINAL_BACKUP,
    time::saturating_add,
};

use super::{
    Facts, Step, Verdict, backup_status::stored_time, deferred, grow::running_pod, origin, restore,
    version::is_upgrade,
};

/// How long the deletion of a cluster waits for its last base.
const FINAL_TIMEOUT: Duration = Duration::from_secs(900);
/// Maximum number of scheduled bases that are shown as EtcdBackups.
const MAX_REPRESENTED_BASES: usize = 100;
/// How far the clocks of the operator and the archiver may differ.
const CLOCK_SKEW: Duration = Duration::from_secs(60);

/// Takes the next step that has not just failed.
pub(super) fn maintain_backups(facts: &Facts<'_>) -> Option<Verdict> {
    deferred::first_not_deferred(facts, due_steps(facts).map(Step::from))
        .map(Verdict::without_reason)
}

/// All steps that are due, the most urgent first.
pub(super) fn due_steps(facts: &Facts<'_>) -> impl Iterator<Item = BackupStep> {
    let rules: &[fn(&Facts<'_>) -> Option<BackupStep>] = match facts.observed.backups.unreadable {
        Some(_) => &[set_finalizer],
        None => &[
            set_finalizer,
            maintain_policy,
            maintain_volume,
            maintain_archiver,
            request_upgrade_base,
            run_request,
            delete_unused_task,
            show_scheduled_base,
            update_finished,
        ],
    };
    rules.iter().filter_map(|rule| rule(facts))
}

fn needs_final_base(facts: &Facts<'_>) -> bool {
    facts
        .observed
        .spec
        .backup
        .as_ref()
        .is_some_and(|backup| backup.before_deletion)
}

fn has_finalizer(facts: &Facts<'_>) -> bool {
    facts
        .observed
        .backups
        .finalizers
        .iter()
        .any(|name| name == FINAL_BACKUP)
}

fn set_finalizer(facts: &Facts<'_>) -> Option<BackupStep> {
    let is_needed = needs_final_base(facts);
    (is_needed != has_finalizer(facts)).then_some(BackupStep::SetFinalizer(is_needed))
}

/// Takes a last base of a deleted cluster. It gives up as soon as that cannot succeed: in a terminating namespace the
/// members stop, and new pods are refused.
pub(super) fn back_up_before_deletion(facts: &Facts<'_>) -> Option<Verdict> {
    let observed = facts.observed;
    let deleted = observed.backups.deleted.filter(|_| has_finalizer(facts))?;
    let pod = observed.names.backup_pod("final");
    let task = observed.backups.tasks.get(&pod);
    let start = BackupStep::StartBackup(pod);
    let is_over = !needs_final_base(facts)
        || saturating_add(deleted, FINAL_TIMEOUT) < observed.now
        || observed
            .members
            .values()
            .all(|member| running_pod(member).is_none())
        || observed
            .deferred
            .get(start.name())
            .is_some_and(|failed| failed.refused.is_some())
        || task.is_some_and(|task| task.result::<BaseInfo>(observed.now).is_some());
    let step = match task {
        _ if is_over => BackupStep::SetFinalizer(false).into(),
        Some(_) => Step::Wait,
        None => start.into(),
    };
    let message = "taking a last base; set spec.backup.beforeDeletion to false to skip it";
    Some(Verdict::working(step, "Deleting", message))
}

fn maintain_policy(facts: &Facts<'_>) -> Option<BackupStep> {
    let spec = &facts.observed.spec;
    let is_needed =
        spec.network_policy.enabled && (spec.backup.is_some() || restore::awaits_bootstrap(facts));
    match &facts.observed.backups.policy {
        Some(policy) if !is_needed => Some(BackupStep::DeletePolicy(policy.preconditions.clone())),
        Some(policy) if policy.is_up_to_date => None,
        _ => is_needed.then_some(BackupStep::WritePolicy),
    }
}

fn maintain_volume(facts: &Facts<'_>) -> Option<BackupStep> {
    let size = facts
        .observed
        .spec
        .backup
        .as_ref()?
        .volume
        .as_ref()?
        .size
        .as_ref()?;
    let Some(volume) = &facts.observed.backups.volume else {
        return Some(BackupStep::CreateArchiveVolume);
    };
    (!volume.pending && volume.bytes() < quantity::bytes(size)?)
        .then(|| BackupStep::ExpandArchiveVolume(volume.preconditions.clone()))
}

/// Whether everything exists that a pod needs to write to the archive.
fn can_write(facts: &Facts<'_>) -> bool {
    let observed = facts.observed;
    observed.client_service.is_some()
        && observed.backups.missing_secret.is_none()
        && (observed.pki.archiver.is_some() || !observed.names.tls_mode().has_certificates())
        && maintain_volume(facts) != Some(BackupStep::CreateArchiveVolume)
}

fn maintain_archiver(facts: &Facts<'_>) -> Option<BackupStep> {
    let observed = facts.observed;
    match (&observed.spec.backup, &observed.backups.archiver) {
        (None, archiver) => Some(BackupStep::DeleteArchiver(archiver.clone()?.0)),
        (_, Some((_, true))) => None,
        // It stops after the members, so that it archives their last entries.
        _ if observed.spec.hibernated
            && observed.members.values().any(|member| member.pod.is_some()) =>
        {
            None
        }
        // Until then an archiver that runs keeps running.
        _ => can_write(facts).then_some(BackupStep::WriteArchiver),
    }
}

/// The name of the EtcdBackup that an upgrade needs, and that object if it exists.
fn upgrade_base<'a>(facts: &Facts<'a>) -> Option<(String, Option<&'a EtcdBackup>)> {
    let observed = facts.observed;
    observed
        .spec
        .backup
        .as_ref()
        .filter(|backup| backup.before_upgrade && is_upgrade(facts))?;
    let name = format!(
        "{}-before-upgrade-{}",
        observed.names.cluster,
        observed.generation.unwrap_or_default()
    );
    let request = observed
        .backups
        .requests
        .iter()
        .find(|request| request.name_any() == name);
    Some((name, request))
}

fn request_upgrade_base(facts: &Facts<'_>) -> Option<BackupStep> {
    let (name, request) = upgrade_base(facts)?;
    request
        .is_none()
        .then_some(BackupStep::CreateRequest(name, None))
}

/// Why an upgrade waits, while its base is missing.
pub(super) fn awaited_base(facts: &Facts<'_>) -> Option<ConditionReason> {
    let (name, request) = upgrade_base(facts)?;
    let advice = match request.map(EtcdBackup::phase) {
        Some(BackupPhase::Completed | BackupPhase::Expired) => return None,
        Some(BackupPhase::Failed) => {
            ", which failed. Delete it to retry, or set spec.backup.beforeUpgrade to false"
        }
        _ => "",
    };
    Some(ConditionReason::new(
        "AwaitingBackup",
        format!("the upgrade waits for the EtcdBackup {name}{advice}"),
    ))
}

/// The request that is carried out now, with the name of its pod. One runs at a time.
fn current_request<'a>(facts: &Facts<'a>) -> Option<(&'a EtcdBackup, String)> {
    let open = facts
        .observed
        .backups
        .requests
        .iter()
        .filter(|request| request.is_open() && represented_base(request).is_none());
    let request = open.min_by_key(|request| request.is_pending())?;
    Some((
        request,
        facts
            .observed
            .names
            .backup_pod(&hash(&json!(request.uid()))[..10]),
    ))
}

fn run_request(facts: &Facts<'_>) -> Option<BackupStep> {
    let observed = facts.observed;
    let (request, pod) = current_request(facts)?;
    if observed.spec.backup.is_none() {
        return Some(BackupStep::ReportBackup(request.with_failure(NO_BACKUP)));
    }
    let in_phase = |phase, message| EtcdBackupStatus {
        phase,
        message,
        ..EtcdBackupStatus::default()
    };
    let status = match observed.backups.tasks.get(&pod) {
        None if observed.member_list.is_some() && can_write(facts) => {
            return Some(BackupStep::StartBackup(pod));
        }
        None => {
            let message = "waiting for the cluster: see its conditions Available and BackupHealthy";
            in_phase(BackupPhase::Pending, Some(message.to_owned()))
        }
        Some(task) => match task.result(observed.now) {
            None => in_phase(BackupPhase::Running, task.pod.problem.clone()),
            Some(Err(error)) => in_phase(BackupPhase::Failed, Some(error)),
            Some(Ok(base)) => completed_status(facts, request, &base),
        },
    };
    report(request, status)
}

fn report(request: &EtcdBackup, status: EtcdBackupStatus) -> Option<BackupStep> {
    let status = Some(status);
    (request.status != status).then(|| {
        BackupStep::ReportBackup(Box::new(EtcdBackup {
            status,
            ..request.clone()
        }))
    })
}

fn completed_status(facts: &Facts<'_>, request: &EtcdBackup, base: &BaseInfo) -> EtcdBackupStatus {
    let before = request
        .status
        .as_ref()
        .and_then(|status| status.completed_at.clone());
    EtcdBackupStatus {
        phase: BackupPhase::Completed,
        message: None,
        history: Some(base.history.clone()),
        base: Some(base.name.clone()),
        index: base.index.try_into().ok(),
        revision: Some(base.revision),
        size: Some(quantity::format_rounded(base.compressed_bytes)),
        taken_at: stored_time(base.taken),
        completed_at: before.or_else(|| stored_time(facts.observed.now.as_millisecond())),
        verified_at: base.verified.and_then(stored_time),
    }
}

/// Deletes the pod of a task whose result is recorded, or whose request is gone.
fn delete_unused_task(facts: &Facts<'_>) -> Option<BackupStep> {
    let used = [
        current_request(facts).map(|(_, pod)| pod),
        restore::current_pod(facts),
        origin::check_pod(facts),
    ];
    let mut tasks = facts.observed.backups.tasks.iter();
    let (name, task) = tasks.find(|(name, task)| {
        !task.pod.deleting && !used.iter().flatten().any(|pod| pod == *name)
    })?;
    Some(BackupStep::DeleteTask(
        name.clone(),
        task.pod.preconditions.clone(),
    ))
}

/// Keeps one EtcdBackup for each scheduled base in the archive.
fn show_scheduled_base(facts: &Facts<'_>) -> Option<BackupStep> {
    let observed = facts.observed;
    let bases: &[BaseInfo] = match observed.spec.backup {
        Some(_) => {
            &observed
                .backups
                .report
                .as_ref()
                .filter(|report| report.listed.is_some())?
                .bases
        }
        None => &[],
    };
    let scheduled = || {
        bases
            .iter()
            .filter(|base| base.scheduled)
            .take(MAX_REPRESENTED_BASES)
    };
    let represented = || {
        observed
            .backups
            .requests
            .iter()
            .filter_map(|request| Some((request, represented_base(request)?)))
    };

    if let Some((stale, _)) = represented().find(|(request, name)| {
        request.metadata.deletion_timestamp.is_none() && scheduled().all(|base| base.name != **name)
    }) {
        return Some(BackupStep::DeleteRequest(
            stale.name_any(),
            ObjectVersion::of(&stale.metadata),
        ));
    }

    scheduled().find_map(|base| {
        let taken = stored_time(base.taken)?.0.strftime("%Y%m%d-%H%M%S");
        let name = format!("{}-{taken}", observed.names.cluster);
        let is_missing = observed
            .backups
            .requests
            .iter()
            .all(|request| request.name_any() != name);
        is_missing.then(|| BackupStep::CreateRequest(name, Some(base.name.clone())))
    })
}

/// Reports what has become of a base: it was verified, or has expired.
fn update_finished(facts: &Facts<'_>) -> Option<BackupStep> {
    let archive = facts.observed.backups.report.as_ref()?;
    let listed = stored_time(archive.listed?)?.0;
    facts.observed.backups.requests.iter().find_map(|request| {
        let name = represented_base(request).or_else(|| request.status.as_ref()?.base.as_ref())?;
        if let Some(base) = archive.bases.iter().find(|base| base.name == *name) {
            return report(request, completed_status(facts, request, base));
        }
        let status = request.status.clone()?;
        let is_gone = archive.bases.len() < MAX_REPORTED_BASES
            && saturating_add(status.completed_at.as_ref()?.0, CLOCK_SKEW) < listed;
        report(
            request,
            EtcdBackupStatus {
                phase: BackupPhase::Expired,
                ..status
            },
        )
        .filter(|_| is_gone)
    })
}
