//! Restoring a backup: in place for an EtcdRestore, or into a new cluster for `spec.bootstrap` (`origin.rs`).
//!
//! Both fill the PVC of one new member, which becomes the whole cluster; others join it as after any creation.
//!
//! ```text
//! BackingUp -> Restoring -> Stopping -> Starting -> CuttingOver -> (an ordinary member)
//!     '------------'-----------'-----------'--> Failed -> (the PVC is deleted)
//! ```
//!
//! The first two phases change nothing in the old cluster, and detect a wrong bucket, key, time or size. The point of
//! no return is when the phase CuttingOver is recorded on the new PVC: before it no client reaches the new member, and
//! after it no old member starts again.

use std::time::Duration;

use contract::{
    Action,
    backup::{BaseInfo, Restored},
};
use crds::{
    EtcdClusterStatus, EtcdRestore,
    backup::Moment,
    duration,
    requests::{BackupPhase, EtcdRestoreStatus, RestorePhase},
    status::{OperationType, condition},
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt;

use crate::{
    access::restored::is_access_applied,
    archive::Location,
    backup::{NO_BACKUP_MESSAGE, Request, Step as BackupStep, retry_task},
    names::Side,
    observed::{
        backups::{Progress, START_TIMEOUT, StagedMember},
        member::ObservedMember,
    },
    time::saturating_add,
};

use super::{
    Facts, PodStep, RecordStep, SetStep, Step, Verdict, VolumeStep, copies, create::new_record,
    deferred, hex, origin::pending_bootstrap_source, quorum, stopped::stop_member,
    undo::current_undo, version::refuse_version, wal,
};

/// The retirement reason on the PVCs of old members, if a safety backup of their data was taken before the restore.
pub(super) const RETIRED_BY_RESTORE: &str = "Restore";
/// The default of `spec.maxDowntime` in an EtcdRestore.
const DEFAULT_MAX_DOWNTIME: Duration = Duration::from_secs(900);
/// An EtcdRestore that has not begun after this time fails. A forgotten one must not undo the writes of weeks.
const BEGIN_TIMEOUT: Duration = Duration::from_secs(3600);
/// An EtcdRestore that is created this soon after an adoption counts as one of the earlier cluster.
const ADOPTION_GRACE: Duration = Duration::from_secs(60);
/// The same for one from Git, after the cluster was created from a backup. A sync may wait for many other things.
const SYNC_GRACE: Duration = Duration::from_secs(24 * 3600);
/// The safety backup is skipped if the cluster has had no quorum for this long.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(30);
/// How long clients wait for users and roles to be applied. Then they are served, although `Ready` stays false.
const USERS_AND_ROLES_TIMEOUT: Duration = Duration::from_secs(120);

/// Whether a new cluster has yet to get its data from a backup.
pub(super) fn awaits_bootstrap(facts: &Facts<'_>) -> bool {
    pending_bootstrap_source(facts).is_some()
}

/// Whether a restore keeps the cluster from serving.
pub fn is_restoring(facts: &Facts<'_>) -> bool {
    let phase = facts
        .observed
        .backups
        .staged
        .as_ref()
        .map(|staged| staged.progress.phase);
    awaits_bootstrap(facts)
        || matches!(
            phase,
            Some(RestorePhase::Stopping | RestorePhase::Starting | RestorePhase::CuttingOver)
        )
}

/// The name of the pod that the restore in progress waits for.
pub(super) fn current_task_pod_name(facts: &Facts<'_>) -> Option<String> {
    let names = &facts.observed.names;
    let staged = facts.observed.backups.staged.as_ref()?;
    match staged.progress.phase {
        RestorePhase::BackingUp => Some(names.backup_pod(&format!("safety{}", staged.member))),
        RestorePhase::Restoring => Some(names.restore_pod(staged.member)),
        _ => None,
    }
}

/// The phases of a restore that run while the old cluster serves.
pub(super) fn prepare_restore(facts: &Facts<'_>) -> Option<Verdict> {
    let restore = Restore::in_progress(facts);
    if let Some(source) =
        pending_bootstrap_source(facts).filter(|_| !facts.observed.spec.hibernated)
    {
        return refuse_version(facts)
            .or_else(|| Some(bootstrap(facts, source.attempt, restore.as_ref())));
    }
    if facts.observed.backups.unreadable.is_some() {
        return None;
    }
    let next_step = restore.as_ref().and_then(Restore::prepare);
    // Each other open EtcdRestore is either begun or refused.
    let steps_for_other_requests = facts
        .observed
        .backups
        .restores
        .iter()
        .filter(|request| {
            request.is_open()
                && request.spec.undo.is_none()
                && restore
                    .as_ref()
                    .is_none_or(|restore| restore.request != Some(request))
        })
        .filter_map(|request| begin_or_refuse(facts, request, restore.as_ref()));
    deferred::first_not_deferred(facts, next_step.into_iter().chain(steps_for_other_requests))
        .map(Verdict::without_reason)
}

/// The next step while a restore switches from the old members to the new one. No later rule runs meanwhile.
pub(super) fn switch_to_restored_member(
    facts: &Facts<'_>,
    status: &mut EtcdClusterStatus,
) -> Option<Verdict> {
    let restore = Restore::in_progress(facts)?;
    let (step, message) = match restore.progress().phase {
        RestorePhase::Stopping => restore.stop_old_members(),
        RestorePhase::Starting => restore.start_new_member(),
        RestorePhase::CuttingOver => {
            // These fields of the status describe the old members, so they are reset.
            status.abandoned = None;
            status.reclaimed = None;
            status.halted = None;
            if restore.progress().is_bootstrap {
                let now = Time(facts.observed.now);
                status.created_from_backup_at.get_or_insert(now);
            }
            restore.await_users_and_roles().unwrap_or_else(|| {
                let message = "routing clients to the restored member";
                (restore.cut_over(), message.to_owned())
            })
        }
        RestorePhase::Failed => (
            delete_member_objects(restore.staged.member, restore.member()?)?,
            restore.progress().failure.clone(),
        ),
        _ => return None,
    };

    // Drop any operation on the old members. If the restore fails, it is planned again from the observed state.
    status.operation = None;
    let report_step = restore.report_step(restore.progress().phase, &message);
    Some(Verdict::working(
        deferred::first_not_deferred(
            facts,
            report_step
                .into_iter()
                .chain(copies::list_completed_restores(facts).map(Step::from)),
        )
        .unwrap_or(step),
        "Restoring",
        message,
    ))
}

/// The next step of restoring a new cluster from a backup. A failure stalls the cluster while the restore is retried.
fn bootstrap(facts: &Facts<'_>, attempt: String, restore: Option<&Restore<'_>>) -> Verdict {
    let observed = facts.observed;
    let step = match restore {
        Some(restore) => restore.prepare().unwrap_or(Step::Wait),
        None => begin_restore(facts, attempt, None),
    };
    let task = current_task_pod_name(facts).and_then(|pod| observed.backups.tasks.get(&pod));
    let task_error = task.and_then(|task| task.result::<Restored>(observed.now)?.err());
    let refused = observed
        .deferred
        .get(step.name())
        .filter(|failed| failed.refused.is_some());
    if let Some(error) = task_error
        .as_ref()
        .or(refused.map(|refused| &refused.message))
    {
        let message = format!(
            "{error}. Correct what the message names, or choose the archive and the moment in spec.bootstrap.restore; the restore is retried"
        );
        return Verdict {
            step,
            ..Verdict::stalled("RestoreFailed", message)
        };
    }
    let problem = task
        .filter(|task| task.ended.is_none())
        .and_then(|task| task.pod.problem.as_deref());
    Verdict::working(
        step,
        "Restoring",
        with_detail("restoring the first member from the backup", problem),
    )
}

pub(super) fn with_detail(message: &str, detail: Option<&str>) -> String {
    detail.map_or_else(
        || message.to_owned(),
        |detail| format!("{message}: {detail}"),
    )
}

/// The step that begins a restore into a new member's PVC. `request` is `None` for the bootstrap of a new cluster.
fn begin_restore(facts: &Facts<'_>, request_id: String, request: Option<&EtcdRestore>) -> Step {
    let member = facts.observed.status.next_member;
    let takes_safety_backup = request.is_some_and(|request| !request.spec.skip_safety_backup);
    let progress = Progress {
        request: request_id,
        is_bootstrap: request.is_none(),
        phase: if takes_safety_backup {
            RestorePhase::BackingUp
        } else {
            RestorePhase::Restoring
        },
        since: facts.observed.now,
        peer_url: facts.observed.names.peer_url(member),
        ..Progress::default()
    };
    BackupStep::BeginRestore(member, progress).into()
}

/// Begins an EtcdRestore, or refuses it. `None` while a finished restore is cleaned up.
fn begin_or_refuse(
    facts: &Facts<'_>,
    request: &EtcdRestore,
    running_restore: Option<&Restore<'_>>,
) -> Option<Step> {
    let refusal = if !request.is_pending() {
        // The request has begun, but its progress is lost, because that was stored on the PVC.
        "the PVC of the restored member was deleted".to_owned()
    } else if let Some(staleness) = find_staleness(facts, request) {
        staleness
    } else if let Some((undo, _)) = current_undo(facts).filter(|(undo, _)| !undo.is_pending()) {
        format!("the EtcdRestore {} is in progress", undo.name_any())
    } else if let Some(running_restore) = running_restore {
        let running_request = running_restore
            .request
            .filter(|request| request.is_open())?;
        format!(
            "the EtcdRestore {} is in progress",
            running_request.name_any()
        )
    } else if let Some(obstacle) =
        find_obstacle(facts).or_else(|| requested_moment(facts, request).err())
    {
        obstacle
    } else {
        return Some(begin_restore(
            facts,
            request.uid().unwrap_or_default(),
            Some(request),
        ));
    };
    Some(BackupStep::ReportRestore(request.with_failure(&refusal)).into())
}

/// Why a request that has not begun must not begin any more. GitOps can apply an old one to a new cluster.
pub(super) fn find_staleness(facts: &Facts<'_>, request: &EtcdRestore) -> Option<String> {
    let observed = facts.observed;
    let created = request
        .creation_timestamp()
        .map_or(observed.now, |time| time.0);
    // A request may have waited for the adoption, or may have been applied together with the cluster.
    let adopted_at = observed
        .status
        .condition(condition::CLUSTER_ID_CONSISTENT)
        .filter(|_| observed.names.is_adopted());
    // An archive does not have the list of completed restores.
    let follows_rebuild = |grace| {
        let rebuilt_at = observed.status.created_from_backup_at.as_ref();
        rebuilt_at.is_some_and(|rebuilt| created <= saturating_add(rebuilt.0, grace))
    };
    let reason = if copies::is_copy(request) || copies::was_completed(facts, request) {
        "this is a copy of an earlier EtcdRestore, and does not run again. To repeat that, create a new one with another name"
    } else if adopted_at.is_some_and(|adopted| {
        created <= saturating_add(adopted.last_transition_time.0, ADOPTION_GRACE)
    }) {
        "the cluster has just adopted its data, which may have been restored already. If not, create this again in a minute"
    } else if facts.cluster_id.is_none() || Some(created) <= observed.backups.created {
        "the cluster did not exist yet: use spec.bootstrap.restore to create a cluster from a backup"
    } else if follows_rebuild(SYNC_GRACE) && copies::is_from_git(request) {
        "the cluster was created from a backup, which may be later than this request from Git. To run it all the same, create it with kubectl"
    } else if follows_rebuild(ADOPTION_GRACE) {
        "the cluster has just been created from a backup, which may be later than this request. If not, create this again in a minute"
    } else if is_overdue(facts, request) {
        "the restore did not begin within an hour: create it again"
    } else {
        return None;
    };
    Some(reason.to_owned())
}

/// Whether it is too late for a request to begin.
pub(super) fn is_overdue(facts: &Facts<'_>, request: &EtcdRestore) -> bool {
    request
        .creation_timestamp()
        .is_some_and(|created| saturating_add(created.0, BEGIN_TIMEOUT) < facts.observed.now)
}

/// Why a cluster cannot be restored in place now.
pub(super) fn find_obstacle(facts: &Facts<'_>) -> Option<String> {
    let observed = facts.observed;
    let is_recovering = observed
        .status
        .operation
        .as_ref()
        .is_some_and(|operation| operation.r#type == OperationType::Recover);
    let obstacle = if observed.spec.backup.is_none() {
        NO_BACKUP_MESSAGE
    } else if observed.spec.hibernated {
        "the cluster is hibernated: set spec.hibernated to false first"
    } else if observed.original_namespace().is_some() {
        "the volumes are from another namespace: follow the condition Stalled first"
    } else if is_recovering {
        "a quorum recovery is in progress: wait for it, or remove its annotation"
    } else {
        return observed.backups.missing_secret.clone();
    };
    Some(obstacle.to_owned())
}

/// The point in time to restore: that of the EtcdBackup that the request names, or its `spec.to`.
fn requested_moment(facts: &Facts<'_>, request: &EtcdRestore) -> Result<Moment, String> {
    let Some(name) = &request.spec.backup else {
        return Ok(request.spec.to.clone().unwrap_or_default());
    };
    let mut backups = facts.observed.backups.requests.iter();
    let backup = backups
        .find(|backup| backup.name_any() == *name && backup.phase() == BackupPhase::Completed);
    let status = backup
        .and_then(|backup| backup.status.clone())
        .ok_or_else(|| format!("this cluster has no completed EtcdBackup {name}"))?;
    Ok(Moment {
        index: status.index,
        history: status.history,
        ..Moment::default()
    })
}

/// Deletes the StatefulSet of a member, then its record.
fn delete_member_objects(member: i64, observed_member: &ObservedMember) -> Option<Step> {
    match &observed_member.stateful_set {
        Some(set) if set.deleting => Some(Step::Wait),
        Some(set) => Some(Step::Set(SetStep::DeleteSet {
            member,
            set: set.preconditions.clone(),
        })),
        None => Some(Step::Record(RecordStep::DeleteRecord {
            member,
            record: observed_member.record.as_ref()?.preconditions.clone(),
        })),
    }
}

/// The restore in progress.
struct Restore<'a> {
    facts: &'a Facts<'a>,
    /// The new member, whose PVC holds the restored data and the progress of the restore.
    staged: &'a StagedMember,
    /// `None` for a new cluster, and when the EtcdRestore was deleted.
    request: Option<&'a EtcdRestore>,
}

impl<'a> Restore<'a> {
    fn in_progress(facts: &'a Facts<'a>) -> Option<Self> {
        let backups = &facts.observed.backups;
        let staged = backups.staged.as_ref()?;
        let is_over = staged.progress.phase == RestorePhase::Failed
            && staged.volume.deleting
            && !facts.has_objects(staged.member);
        let request = backups
            .restores
            .iter()
            .find(|request| request.metadata.uid.as_ref() == Some(&staged.progress.request));
        (!is_over).then_some(Self {
            facts,
            staged,
            request,
        })
    }

    fn progress(&self) -> &'a Progress {
        &self.staged.progress
    }

    /// The objects of the new member, once it has any.
    fn member(&self) -> Option<&'a ObservedMember> {
        self.facts.observed.members.get(&self.staged.member)
    }

    fn old_members(&self) -> impl Iterator<Item = (i64, &'a ObservedMember)> {
        let members = self
            .facts
            .observed
            .members
            .iter()
            .map(|(number, member)| (*number, member));
        members.filter(|(number, _)| *number != self.staged.member)
    }

    /// The step that moves the restore to `phase`. `change` updates other fields of its progress.
    fn advance(&self, phase: RestorePhase, change: impl FnOnce(&mut Progress)) -> Step {
        let mut progress = Progress {
            phase,
            since: self.facts.observed.now,
            ..self.progress().clone()
        };
        change(&mut progress);
        BackupStep::AdvanceRestore(
            self.staged.member,
            self.staged.volume.preconditions.clone(),
            Some(progress),
        )
        .into()
    }

    fn fail_restore(&self, cause: &str) -> Step {
        self.advance(RestorePhase::Failed, |progress| {
            progress.failure = format!("{cause}. The cluster keeps its data")
        })
    }

    /// The step that writes the status of the EtcdRestore; `None` if that status is unchanged or final.
    fn report_step(&self, phase: RestorePhase, message: &str) -> Option<Step> {
        let request = self.request.filter(|request| request.is_open())?;
        let progress = self.progress();
        let status = Some(EtcdRestoreStatus {
            plan_volume: None,
            phase,
            message: message.to_owned(),
            member: Some(self.facts.observed.names.member(self.staged.member)),
            revision: progress.restored.as_ref().map(|restored| restored.revision),
            previous_history: progress.saved_in.clone(),
            previous_revision: None,
        });
        (request.status != status).then(|| {
            BackupStep::ReportRestore(Box::new(EtcdRestore {
                status,
                ..request.clone()
            }))
            .into()
        })
    }

    /// Fails the restore if it is no longer requested or possible.
    fn fail_if_cancelled(&self) -> Option<Step> {
        let facts = self.facts;
        let progress = self.progress();
        let volume = &self.staged.volume;
        let cause = if volume.is_lost_or_deleting() {
            "a PVC of the restored member was deleted".to_owned()
        } else if progress.peer_url != facts.observed.names.peer_url(self.staged.member) {
            "spec.tls.enabled changed during the restore".to_owned()
        } else if progress.is_bootstrap {
            let is_wanted = !facts.observed.spec.hibernated
                && pending_bootstrap_source(facts)
                    .is_some_and(|source| source.attempt == progress.request);
            (!is_wanted).then(|| "the spec has changed".to_owned())?
        } else if self.request.is_none_or(|request| {
            !request.is_open() || request.metadata.deletion_timestamp.is_some()
        }) {
            "the restore was cancelled".to_owned()
        } else {
            find_obstacle(facts)?
        };
        Some(self.fail_restore(&cause))
    }

    /// The next step while the old members run.
    fn prepare(&self) -> Option<Step> {
        let StagedMember {
            member,
            volume,
            progress,
        } = self.staged;
        match progress.phase {
            // Report the failure before the PVC is deleted: without the PVC, a pending request would begin again.
            RestorePhase::Failed => {
                self.report_step(progress.phase, &progress.failure)
                    .or(Some(Step::Volume(VolumeStep::DeleteVolume {
                        member: *member,
                        volume: volume.preconditions.clone(),
                    })))
            }
            // A request to create the PVC can time out and succeed later, when another member has taken its name.
            _ if self.member().is_some() => {
                Some(self.fail_restore("another member got the same name"))
            }
            RestorePhase::BackingUp => self
                .fail_if_cancelled()
                .or_else(|| self.take_safety_backup()),
            _ => self.fail_if_cancelled().or_else(|| self.fill_volume()),
        }
    }

    /// The phase BackingUp: takes a backup of the current data, unless the cluster has no quorum.
    fn take_safety_backup(&self) -> Option<Step> {
        let observed = self.facts.observed;
        let available = observed.status.condition(condition::AVAILABLE);
        let is_unavailable_too_long = available.is_some_and(|available| {
            available.status != "True"
                && saturating_add(available.last_transition_time.0, QUORUM_TIMEOUT) <= observed.now
        });
        let pod = current_task_pod_name(self.facts)?;
        match self.task_result::<BaseInfo>(&pod) {
            Some(Ok(base)) => Some(self.advance(RestorePhase::Restoring, |progress| {
                progress.saved_in = Some(base.history)
            })),
            _ if is_unavailable_too_long => Some(self.advance(RestorePhase::Restoring, |_| {})),
            Some(Err(error)) => Some(self.fail_restore(&format!(
                "the safety backup failed: {error}. To restore without one, set skipSafetyBackup"
            ))),
            None => {
                let start = observed
                    .has_quorum()
                    .then(|| BackupStep::StartBackup(pod.clone()));
                self.start_or_report_task(&pod, start, "taking a base of the current data")
            }
        }
    }

    /// The phase Restoring: runs the pod that restores the backup to the new member's PVC.
    fn fill_volume(&self) -> Option<Step> {
        let observed = self.facts.observed;
        let member = self.staged.member;
        let pod = current_task_pod_name(self.facts)?;
        match (self.task_result::<Restored>(&pod), self.request) {
            (Some(Ok(_)), Some(_)) if !self.can_certify() => {
                let host = observed.names.host(member);
                Some(self.fail_restore(&format!(
                    "there is no certificate for {host}: see the condition TLSReady and spec.tls"
                )))
            }
            (Some(Ok(restored)), _) => Some(self.advance(RestorePhase::Stopping, |progress| {
                progress.restored = Some(restored)
            })),
            // A failure ends an EtcdRestore. The bootstrap of a new cluster, which has no request, is retried.
            (Some(Err(error)), Some(_)) => Some(self.fail_restore(&error)),
            (Some(Err(_)), None) => {
                let failed = observed.backups.tasks.get(&pod)?;
                retry_task(failed, &pod, observed.now).map(Step::from)
            }
            // The pod has no result yet, or has not been started.
            (None, request) => {
                let (from, to) = match request.map(|request| requested_moment(self.facts, request))
                {
                    Some(Ok(to)) => (
                        Location::of_backup(&observed.names, observed.spec.backup.as_ref()?),
                        to,
                    ),
                    Some(Err(error)) => return Some(self.fail_restore(&error)),
                    None => pending_bootstrap_source(self.facts)
                        .map(|source| (source.from, source.to))?,
                };

                let keep_users = request.is_some_and(|request| request.spec.keep_users);
                let message = format!("pod {pod} restores the data to a new volume");
                // Create a missing WAL PVC. `Wait` is not returned, because it would block later planner rules while
                // the old members still run.
                if self.staged.volume.lacks_wal() {
                    let step = wal::create_volume(member, &self.staged.volume);
                    return step.filter(|step| *step != Step::Wait);
                }
                self.start_or_report_task(
                    &pod,
                    Some(BackupStep::StartRestore {
                        member,
                        from,
                        to,
                        keep_users,
                    }),
                    &message,
                )
            }
        }
    }

    /// The result of the task in this pod; `None` until it has ended.
    fn task_result<T: serde::de::DeserializeOwned>(&self, pod: &str) -> Option<Result<T, String>> {
        self.facts
            .observed
            .backups
            .tasks
            .get(pod)?
            .result(self.facts.observed.now)
    }

    /// Starts the pod of this phase, and reports what blocks it.
    fn start_or_report_task(
        &self,
        pod: &str,
        start: Option<BackupStep>,
        message: &str,
    ) -> Option<Step> {
        let observed = self.facts.observed;
        let progress = self.progress();
        if let Some(task) = observed.backups.tasks.get(pod) {
            return self.report_step(
                progress.phase,
                &with_detail(message, task.pod.problem.as_deref()),
            );
        }
        let creation_error = start
            .as_ref()
            .and_then(|start| observed.deferred.get(start.name()))
            .map(|failed| &failed.message[..]);
        match creation_error {
            // Only an EtcdRestore times out. The bootstrap of a new cluster is retried.
            Some(error)
                if self.request.is_some()
                    && saturating_add(progress.since, START_TIMEOUT) < observed.now =>
            {
                Some(self.fail_restore(error))
            }
            _ => self
                .report_step(progress.phase, &with_detail(message, creation_error))
                .or(start.map(Step::from)),
        }
    }

    /// Whether the new member will get its certificates. This is checked while the old members still serve.
    fn can_certify(&self) -> bool {
        let observed = self.facts.observed;
        let member = self.staged.member;
        let mut external_certificates = observed
            .pki
            .external
            .values()
            .filter_map(|external| external.certificate());
        !observed.names.tls_mode().has_certificates()
            || (Side::ALL
                .iter()
                .all(|side| observed.pki.can_certify(*side, member))
                && external_certificates
                    .all(|certificate| certificate.is_for(&observed.names.host(member))))
    }

    /// Returns `step` with its message. If the restore is cancelled, or the cluster has been stopped for longer than
    /// `maxDowntime`, the step fails the restore instead.
    fn step_or_failure(&self, step: Step, message: String) -> (Step, String) {
        let overdue_failure = self.request.and_then(|request| {
            let limit = request
                .spec
                .max_downtime
                .as_deref()
                .and_then(duration::parse);
            let is_overdue =
                saturating_add(self.progress().since, limit.unwrap_or(DEFAULT_MAX_DOWNTIME))
                    < self.facts.observed.now;
            is_overdue.then(|| self.fail_restore(&format!("maxDowntime passed while {message}")))
        });
        (
            self.fail_if_cancelled().or(overdue_failure).unwrap_or(step),
            message,
        )
    }

    /// The phase Stopping: the next step, and the message for the status.
    fn stop_old_members(&self) -> (Step, String) {
        let facts = self.facts;
        // The restore pod is deleted first, because a sidecar in it would keep the new member's volume attached.
        let pod = facts.observed.names.restore_pod(self.staged.member);
        let task = facts
            .observed
            .backups
            .tasks
            .get(&pod)
            .filter(|task| !task.pod.deleting);
        let delete_restore_pod =
            task.map(|task| BackupStep::DeleteTask(pod, task.pod.preconditions.clone()).into());
        let stop = delete_restore_pod.or_else(|| {
            self.old_members()
                .find_map(|(number, member)| stop_member(number, member))
        });

        let possibly_running: Vec<i64> = self
            .old_members()
            .filter(|(_, member)| {
                member.pod.is_some()
                    || member
                        .stateful_set
                        .as_ref()
                        .is_some_and(|set| !set.fully_stopped)
            })
            .map(|(number, _)| number)
            .collect();
        // This is also true when no old member is left.
        let are_all_stuck = possibly_running
            .iter()
            .all(|number| facts.stuck_terminating(*number, Duration::ZERO).is_some());
        let old_voter_count = usize::try_from(facts.observed.status.replicas).unwrap_or_default();

        let mut message = "stopping the old members".to_owned();
        let step = match stop {
            Some(step) => step,
            // Pods on unreachable nodes may still run, but fewer than a quorum cannot accept a write. The start time of
            // this phase is kept, because the downtime counts from it.
            None if are_all_stuck && possibly_running.len() < quorum(old_voter_count) => self
                .advance(RestorePhase::Starting, |progress| {
                    progress.since = self.progress().since
                }),
            None if are_all_stuck => {
                message += &format!(
                    ": {} may still run and accept writes. Switch their nodes off and taint them as out-of-service",
                    facts.names_of(possibly_running)
                );
                Step::Wait
            }
            None => Step::Wait,
        };
        self.step_or_failure(step, message)
    }

    /// The phase Starting: the next step, and the message for the status.
    fn start_new_member(&self) -> (Step, String) {
        let facts = self.facts;
        let member = self.staged.member;
        let pod = self.member().and_then(|member| member.pod.as_ref());
        let message = with_detail(
            "starting the restored member",
            pod.and_then(|pod| pod.problem.as_deref()),
        );
        let restored_id = self
            .progress()
            .restored
            .as_ref()
            .map(|restored| &restored.cluster_id);
        let reported_id = facts
            .status_of(member)
            .map(|response| hex(response.cluster_id));
        let serves = facts.is_healthy(member)
            && pod.is_some_and(|pod| pod.ready)
            && reported_id.as_ref() == restored_id;
        let step = match pod.and_then(|pod| pod.start_refusal.as_ref()) {
            // Only an EtcdRestore fails here. The bootstrap of a new cluster keeps trying.
            Some(refused) if self.request.is_some() => self.fail_restore(&format!(
                "the restored member does not start: {}",
                refused.message
            )),
            _ if serves || self.is_superseded() => self.advance(RestorePhase::CuttingOver, |_| {}),
            _ => self.create_member().unwrap_or(Step::Wait),
        };
        self.step_or_failure(step, message)
    }

    /// Whether another site has replaced the backup of a new cluster. It will never serve, and the rules for sites say so.
    fn is_superseded(&self) -> bool {
        let site = self.facts.observed.sites.get(&self.staged.member);
        self.progress().is_bootstrap && site.is_some_and(|site| site.successor.is_some())
    }

    /// Creates the new member's bootstrap record, then its StatefulSet. The record says `run` from the start, so an
    /// empty volume never creates an empty cluster.
    fn create_member(&self) -> Option<Step> {
        let member = self.staged.member;
        let observed_member = self.member()?;
        if observed_member.record.is_none() {
            let record = new_record(self.facts, member, Action::Run, None);
            return Some(Step::Record(RecordStep::WriteRecord {
                member,
                record,
                volume_uid: None,
                replaces: None,
            }));
        }
        (observed_member.stateful_set.is_none() && self.facts.has_certificates(member))
            .then_some(Step::Set(SetStep::CreateSet(member)))
    }

    /// Keeps clients away until users and roles are applied, because the backup may contain since-deleted users and old
    /// passwords. The loop that reconciles users corrects them as soon as the status has the new cluster ID.
    fn await_users_and_roles(&self) -> Option<(Step, String)> {
        let observed = self.facts.observed;
        let is_late = saturating_add(self.progress().since, USERS_AND_ROLES_TIMEOUT) < observed.now;
        let message = "applying users and roles to the restored data";
        (!is_late
            && !self.is_superseded()
            && !is_access_applied(observed, self.facts.cluster_id.as_ref()))
        .then(|| (Step::Wait, message.to_owned()))
    }

    /// The phase CuttingOver: routes clients to the new member, retires the old members, and ends the restore.
    fn cut_over(&self) -> Step {
        let observed = self.facts.observed;
        let member = self.staged.member;
        // Only the pod is added to the client Service, to end the downtime. Other rules label the StatefulSet later.
        let pod = self
            .member()
            .and_then(|member| member.pod.as_ref())
            .filter(|pod| !pod.serving && !pod.deleting);
        let add_to_service = pod.map(|pod| {
            Step::Pod(PodStep::ServePod {
                member,
                pod: pod.preconditions.uid.clone(),
            })
        });

        // Without a safety backup the old volumes may hold writes that exist nowhere else. They are then retired as in
        // a quorum recovery, and are never deleted.
        let retirement_reason = match self.progress().saved_in {
            Some(_) => RETIRED_BY_RESTORE,
            None => OperationType::Recover.name(),
        };
        let retire = |(member, observed_member): (i64, &ObservedMember)| {
            delete_member_objects(member, observed_member).or_else(|| {
                Some(Step::Volume(VolumeStep::RetireVolume {
                    member,
                    volume: observed_member.volume.as_ref()?.preconditions.clone(),
                    by: retirement_reason,
                }))
            })
        };

        // Remove the old cluster ID from retired PVCs: a lost status is rebuilt from the IDs on all PVCs, which must
        // agree.
        let volume_with_old_id = observed
            .retired
            .iter()
            .find(|(_, volume)| volume.cluster_id.is_some());
        let forget_old_id = volume_with_old_id.map(|(number, volume)| {
            BackupStep::ForgetClusterId(*number, volume.preconditions.clone()).into()
        });

        add_to_service
            .or_else(|| self.old_members().find_map(retire))
            .or(forget_old_id)
            .or_else(|| {
                let warnings = self
                    .progress()
                    .warnings()
                    .map(|warnings| format!(". Warning: {warnings}"))
                    .unwrap_or_default();
                let message = format!("the cluster serves the restored data{warnings}");
                self.report_step(RestorePhase::Completed, &message)
            })
            .unwrap_or_else(|| {
                // Removing the progress from the PVC ends the restore.
                BackupStep::AdvanceRestore(member, self.staged.volume.preconditions.clone(), None)
                    .into()
            })
    }
}
