//! The first half of a restore: it begins, and fills the new PVC while the old cluster serves.

use std::time::Duration;

use contract::backup::{BaseInfo, Restored};
use crds::{
    EtcdRestore,
    backup::Moment,
    requests::{BackupPhase, RestorePhase},
    status::condition,
};
use kube::ResourceExt;

use crate::{
    archive::{Location, Origin, bootstrap_source},
    backups::{
        copies::find_staleness,
        origin::{Source, earlier_moment_warning, pending_bootstrap_source},
        restore::{Restore, current_task_pod_name, find_obstacle, placement_pod_name, with_detail},
        undo::current_undo,
    },
    facts::{
        Facts,
        members::{is_available, is_quorum_starting, running_pod},
        pods::READY_TIMEOUT,
        updates::version_problem,
    },
    message::{Reason, remedy::Remedy, stall::Stall},
    names::Side,
    observed::{
        backups::{Progress, START_TIMEOUT, StagedMember, TaskError},
        pod::ObservedPod,
        requests::Request,
    },
    step::{
        Step, VolumeStep,
        backup::{BackupStep, retry_task},
        deferred::first_not_deferred,
        members::create_wal_volume,
        verdict::Verdict,
        wait::Awaited,
    },
    time::saturating_add,
};

/// A shorter time without a quorum may be an election.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(30);

const AWAITING_QUORUM: &str = "waiting to see whether the members regain a quorum";

/// The phases of a restore that run while the old cluster serves.
pub(crate) fn prepare_restore(facts: &Facts<'_>) -> Option<Verdict> {
    let restore = Restore::in_progress(facts);
    if let Some(source) =
        pending_bootstrap_source(facts).filter(|_| !facts.observed.spec.hibernated)
    {
        return version_problem(facts)
            .map(Verdict::from)
            .or_else(|| Some(bootstrap(facts, source, restore.as_ref())));
    }
    if let Some(error) = &facts.observed.backups.unreadable {
        let cause = format!("the restore cannot go on: {error}");
        let stall = Stall::new(Reason::RequestRefused, cause, Remedy::Permit);
        return (facts.observed.backups.staged.is_some())
            .then(|| Verdict::pass().stalled_by(stall));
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
    first_not_deferred(facts, next_step.into_iter().chain(steps_for_other_requests))
        .map(Verdict::without_reason)
}

/// The next step of restoring a new cluster from a backup. A failure stalls the cluster while the restore is retried.
fn bootstrap(facts: &Facts<'_>, source: Source, restore: Option<&Restore<'_>>) -> Verdict {
    let observed = facts.observed;
    let (work, remedy) = match source.from {
        Origin::Archive(..) => (
            "restoring the first member from the backup",
            Remedy::correct("the archive and the moment in spec.bootstrap.restore"),
        ),
        Origin::Upload(_) => (
            "restoring the first member from the snapshot that 'kubectl cairn import' uploads",
            Remedy::elsewhere("run 'kubectl cairn import' again"),
        ),
    };
    let step = match restore {
        Some(restore) => restore.prepare().unwrap_or_else(|| {
            Step::Wait(Awaited::Task(
                observed.names.restore_pod(restore.staged.member),
            ))
        }),
        None => begin_restore(facts, source.attempt, None),
    };
    let task = current_task_pod_name(facts).and_then(|pod| observed.backups.tasks.get(&pod));
    let task_error =
        task.and_then(|task| Some(task.result::<Restored>(observed.now)?.err()?.message));
    let refused = observed
        .deferred
        .get(step.name())
        .filter(|failed| failed.refused.is_some());
    if let Some(error) = task_error
        .as_ref()
        .or(refused.map(|refused| &refused.message))
    {
        let stall = Stall::new(
            Reason::RestoreFailed,
            error,
            Remedy::elsewhere("correct what the message names"),
        );
        return Verdict::without_reason(step)
            .stalled_by(stall.or(remedy).note("The restore is retried"));
    }
    let problem = task
        .filter(|task| task.ended.is_none())
        .and_then(|task| task.pod.problem.as_deref());
    Verdict::working(step, Reason::Restoring, with_detail(work, problem))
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

impl Restore<'_> {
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
            phase => self.fail_if_cancelled().or_else(|| match phase {
                _ if self.awaits_quorum() => self.report_step(phase, AWAITING_QUORUM),
                RestorePhase::BackingUp => self.take_safety_backup(),
                _ => self.fill_volume(),
            }),
        }
    }

    /// Whether the cluster is unavailable, but may be about to serve again. A restore skips its safeguards for a cluster
    /// that is unavailable, so it must not take an election or a start of the members for a lost quorum.
    fn awaits_quorum(&self) -> bool {
        let (facts, progress) = (self.facts, self.progress());
        if progress.is_bootstrap || is_available(facts) {
            return false;
        }
        let has_lasted = |since, timeout| saturating_add(since, timeout) <= facts.observed.now;
        let available = facts.observed.status.condition(condition::AVAILABLE);
        let outlasts_election = available.is_some_and(|available| {
            available.status != "True"
                && has_lasted(available.last_transition_time.0, QUORUM_TIMEOUT)
        });
        !outlasts_election
            || (is_quorum_starting(facts) && !has_lasted(progress.since, READY_TIMEOUT))
    }

    /// The phase BackingUp: takes a backup of the current data, unless the cluster has no quorum.
    fn take_safety_backup(&self) -> Option<Step> {
        let observed = self.facts.observed;
        let pod = current_task_pod_name(self.facts)?;
        match self.task_result::<BaseInfo>(&pod) {
            Some(Ok(base)) => Some(self.advance(RestorePhase::Restoring, |progress| {
                progress.saved_in = Some(base.history)
            })),
            _ if !is_available(self.facts) => Some(self.advance(RestorePhase::Restoring, |_| {})),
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
            (Some(Ok(_)), Some(_))
                if is_available(self.facts) && self.pods_with_new_settings().next().is_none() =>
            {
                self.await_settings()
            }
            (Some(Ok(_)), Some(_)) if !self.has_place() => self.await_place(),
            (Some(Ok(mut restored)), _) => {
                restored.warnings.extend(
                    earlier_moment_warning(self.facts).filter(|_| self.progress().is_bootstrap),
                );
                let stop = self.advance(RestorePhase::Stopping, |progress| {
                    progress.restored = Some(restored)
                });
                // This step first asks the API server whether it admits the new member's objects.
                Some(match observed.deferred.get(stop.name()) {
                    Some(failed) if failed.refused.is_some() && self.request.is_some() => {
                        self.fail_restore(&format!("no member was stopped: {}", failed.message))
                    }
                    _ => stop,
                })
            }
            // A failure ends an EtcdRestore. The bootstrap of a new cluster, which has no request, is retried.
            (Some(Err(error)), Some(_)) => Some(self.fail_restore(&error.message)),
            (Some(Err(_)), None) => {
                let failed = observed.backups.tasks.get(&pod)?;
                retry_task(failed, &pod, observed.now).map(Step::from)
            }
            // The pod has no result yet, or has not been started.
            (None, request) => {
                let from = match request.map(|request| requested_moment(self.facts, request)) {
                    Some(Ok(to)) => Origin::Archive(
                        Location::of_backup(&observed.names, observed.spec.backup.as_ref()?),
                        to,
                    ),
                    Some(Err(error)) => return Some(self.fail_restore(&error)),
                    None => pending_bootstrap_source(self.facts)?.from,
                };

                let (keep_users, restore_users) = match request {
                    Some(request) => (request.spec.keep_users, request.spec.restore_users),
                    None => bootstrap_source(&observed.spec).map_or((false, false), |source| {
                        (source.keep_users, source.restore_users)
                    }),
                };
                let message = format!("pod {pod} restores the data to a new volume");
                // Create a missing WAL PVC. `Wait` is not returned, because it would block later planner rules while
                // the old members still run.
                if self.staged.volume.lacks_wal() {
                    let step = create_wal_volume(self.facts, member, &self.staged.volume);
                    return step.filter(|step| !matches!(step, Step::Wait(_)));
                }
                self.start_or_report_task(
                    &pod,
                    Some(BackupStep::StartRestore {
                        member,
                        from,
                        keep_users,
                        restore_users,
                    }),
                    &message,
                )
            }
        }
    }

    /// The ready pods of old members that have the settings of the new one. Only they show that those settings work.
    fn pods_with_new_settings(&self) -> impl Iterator<Item = &ObservedPod> {
        let observed = self.facts.observed;
        let spec_hash = observed
            .held_spec_hash
            .as_ref()
            .unwrap_or(&observed.template.spec_hash);
        let pods = self
            .old_members()
            .filter_map(|(_, member)| running_pod(member));
        pods.filter(move |pod| pod.ready && pod.template.spec_hash == *spec_hash)
    }

    /// Lets the rolling update try the settings. If it halts, the new member gets the earlier ones.
    fn await_settings(&self) -> Option<Step> {
        let progress = self.progress();
        if saturating_add(progress.since, START_TIMEOUT) < self.facts.observed.now {
            return Some(self.fail_restore(
                "no member runs with the settings that the restored one would get, so no member was stopped. Let the \
                 update reach a member or revert it, and restore again",
            ));
        }
        self.report_step(
            progress.phase,
            "waiting until a member runs with the new settings",
        )
    }

    /// Whether the old members may stop: a node is known to take the new one, or they serve no client anyway.
    fn has_place(&self) -> bool {
        let (facts, number) = (self.facts, self.staged.member);
        let names = &facts.observed.names;
        let node_of_task =
            |name: String| facts.observed.backups.tasks.get(&name)?.pod.node.as_ref();

        // An old member with the same settings leaves just the room that is needed.
        let volume_node = node_of_task(names.restore_pod(number));
        self.pods_with_new_settings()
            .any(|pod| pod.node.as_ref() == volume_node)
            || node_of_task(names.placement_pod(number)).is_some()
            || !is_available(facts)
    }

    /// Asks the scheduler for a node, with a pod that needs the same as the new member.
    fn await_place(&self) -> Option<Step> {
        let observed = self.facts.observed;
        let pod = placement_pod_name(self.facts)?;
        let outcome = observed
            .backups
            .tasks
            .get(&pod)
            .and_then(|task| task.outcome(observed.now));
        if let Some(Err(error)) = outcome {
            return Some(self.fail_restore(&format!(
                "no node takes the restored member, so no member was stopped: {error}"
            )));
        }
        let start = BackupStep::CheckPlacement(pod.clone(), self.staged.member);
        self.start_or_report_task(
            &pod,
            Some(start),
            "looking for a node for the restored member",
        )
    }

    /// The result of the task in this pod; `None` until it has ended.
    fn task_result<T: serde::de::DeserializeOwned>(
        &self,
        pod: &str,
    ) -> Option<Result<T, TaskError>> {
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
}
