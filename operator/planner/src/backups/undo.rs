//! An EtcdRestore with `spec.undo`: one pod runs `cairn undo` against the serving cluster. One runs at a time.
//!
//! A request gets only one plan, because a second could overwrite what clients have written since the first. The plan is
//! on a PVC, where a later pod finds it. Without that PVC the undo still runs, but its pod is never started twice.

use std::time::Duration;

use contract::backup::{TaskFailure, Undone};
use crds::{
    EtcdRestore,
    requests::{EtcdRestoreStatus, RestorePhase, Undo},
};
use kube::ResourceExt;
use serde_json::json;

use crate::{
    backups::{
        archiver::can_write_archive,
        copies::{find_staleness, is_overdue},
        restore::{find_obstacle, with_detail},
    },
    desired::hash,
    facts::Facts,
    observed::{
        backups::{PlanVolume, Task},
        requests::Request,
    },
    step::{backup::BackupStep, deferred::is_deferred},
    time::saturating_add,
};

/// How long an undo waits for the PVC of its plan to be bound.
const VOLUME_TIMEOUT: Duration = Duration::from_secs(180);

/// The request to carry out now, with the name of its pod. One that has begun comes first.
pub(crate) fn current_undo<'a>(facts: &Facts<'a>) -> Option<(&'a EtcdRestore, String)> {
    let requests = facts.observed.backups.restores.iter();
    let open = requests.filter(|request| request.is_open() && request.spec.undo.is_some());
    // `false` sorts first.
    let request = open.min_by_key(|request| request.is_pending())?;
    let purpose = format!("undo{}", &hash(&json!(request.uid()))[..6]);
    Some((request, facts.observed.names.backup_pod(&purpose)))
}

/// Starts the pod of the current request, or reports its progress.
pub(crate) fn run_undo(facts: &Facts<'_>) -> Option<BackupStep> {
    let (request, pod) = current_undo(facts)?;
    let run = Run {
        facts,
        request,
        undo: request.spec.undo.as_ref()?,
        pod,
    };
    match facts.observed.backups.tasks.get(&run.pod) {
        Some(task) => run.follow(task),
        None => run
            .start()
            .unwrap_or_else(|refusal| run.report_without_pod(RestorePhase::Failed, refusal)),
    }
}

struct Run<'a> {
    facts: &'a Facts<'a>,
    request: &'a EtcdRestore,
    undo: &'a Undo,
    /// Also the name of the PVC for a new plan.
    pod: String,
}

impl Run<'_> {
    /// The next step towards a pod, or why the request fails.
    fn start(&self) -> Result<Option<BackupStep>, String> {
        let Self { facts, request, .. } = *self;
        let observed = facts.observed;
        if let Some(staleness) = find_staleness(facts, request).filter(|_| request.is_pending()) {
            return Err(staleness);
        }
        let mut volume = self.find_saved_plan()?;
        if let Some(obstacle) = find_obstacle(facts) {
            return Err(obstacle);
        }
        if observed.backups.staged.is_some() {
            return Err("a restore of the whole cluster is in progress".to_owned());
        }
        if !observed.has_quorum() || !can_write_archive(facts) {
            let message = "waiting for the cluster: see its conditions Available and BackupHealthy";
            return Ok(self.report_without_pod(request.phase(), message.to_owned()));
        }

        if volume.is_none() {
            let create = BackupStep::CreatePlanVolume(self.pod.clone(), Box::new(request.clone()));
            let failure = observed
                .deferred
                .get(create.name())
                .filter(|_| is_deferred(facts, create.name()));
            if self.volume(&self.pod).is_none()
                && failure.is_none_or(|failure| failure.refused.is_none())
            {
                return Ok(Some(create));
            }
            volume = Some(self.pod.clone()).filter(|name| self.is_usable(name));
        }
        Ok(Some(BackupStep::StartUndo(
            self.pod.clone(),
            Box::new(self.undo.clone()),
            volume,
        )))
    }

    /// The PVC of the plan that the request continues or reverts. `None` if it is to make one.
    fn find_saved_plan(&self) -> Result<Option<String>, String> {
        let volume_of = |request| {
            plan_volume(request)
                .filter(|name| self.is_usable(name))
                .map(Some)
        };
        if !self.request.is_pending() {
            // The pod may not have saved a plan, and a late one would undo later writes too.
            return volume_of(self.request)
                .filter(|_| !is_overdue(self.facts, self.request))
                .ok_or_else(|| "its pod was deleted, and may have written some keys".to_owned());
        }
        let Some(name) = self.undo.original() else {
            return Ok(None);
        };

        let mut requests = self.facts.observed.backups.restores.iter();
        let (original, undo) = requests
            .find(|request| request.name_any() == *name)
            .and_then(|request| Some((request, request.spec.undo.as_ref()?)))
            .ok_or_else(|| format!("this cluster has no EtcdRestore {name} with an undo"))?;
        if let Some(first) = undo.original() {
            return Err(format!(
                "the EtcdRestore {name} has no plan of its own: it uses that of {first}"
            ));
        }
        if undo.prefix != self.undo.prefix {
            return Err(format!("the EtcdRestore {name} has another prefix"));
        }
        volume_of(original).ok_or_else(|| {
            format!("the EtcdRestore {name} has no PVC with a plan: give undo.to instead")
        })
    }

    fn follow(&self, task: &Task) -> Option<BackupStep> {
        let (pod, volume) = (&self.pod, task.plan_volume.as_deref());
        let with_problem = |message: String| with_detail(&message, task.pod.problem.as_deref());
        // A pod cannot have run before its PVC is bound.
        if let Some(name) = volume
            && self
                .volume(name)
                .is_some_and(|volume| volume.pending_since.is_some())
        {
            if !self.is_usable(name) && !task.pod.deleting {
                return Some(BackupStep::DeleteTask(
                    pod.clone(),
                    task.pod.preconditions.clone(),
                ));
            }
            return self.report_without_pod(
                RestorePhase::Pending,
                with_problem(format!("waiting for the PVC {name}")),
            );
        }

        let will_restart = task.pod.deleting && volume.is_some();
        let status = match task.result(self.facts.observed.now) {
            Some(Ok(undone)) => final_status(&undone),
            Some(Err(error)) if error.failure == Some(TaskFailure::PlanReverted) => in_phase(
                RestorePhase::Failed,
                "that undo was reverted, and cannot be resumed: give undo.to for a new plan"
                    .to_owned(),
            ),
            Some(Err(error)) if !will_restart => {
                in_phase(RestorePhase::Failed, error.message + &self.advice(volume))
            }
            _ => in_phase(
                RestorePhase::Restoring,
                with_problem(format!("pod {pod} writes the earlier keys")),
            ),
        };
        let mut status = EtcdRestoreStatus {
            plan_volume: task.plan_volume.clone(),
            ..status
        };
        if volume.is_none() {
            status.message += ". Its plan has no PVC, so it cannot be resumed or reverted";
        }
        self.report(status)
    }

    /// How to go on after a pod has stopped.
    fn advice(&self, volume: Option<&str>) -> String {
        let again = ". To try again, create an EtcdRestore with another name";
        if self.undo.original().is_some() || !volume.is_some_and(|name| self.is_usable(name)) {
            return again.to_owned();
        }
        format!(
            "{again}. If this one has made a plan, keep it, and set undo.resume: {}",
            self.request.name_any()
        )
    }

    fn volume(&self, name: &str) -> Option<&PlanVolume> {
        self.facts.observed.backups.plan_volumes.get(name)
    }

    fn is_usable(&self, name: &str) -> bool {
        let may_be_bound = |since| self.facts.observed.now < saturating_add(since, VOLUME_TIMEOUT);
        self.volume(name)
            .is_some_and(|volume| !volume.deleting && volume.pending_since.is_none_or(may_be_bound))
    }

    fn report_without_pod(&self, phase: RestorePhase, mut message: String) -> Option<BackupStep> {
        let plan_volume = plan_volume(self.request);
        if phase == RestorePhase::Failed && !self.request.is_pending() {
            message += &self.advice(plan_volume.as_deref());
        }
        self.report(EtcdRestoreStatus {
            plan_volume,
            ..in_phase(phase, message)
        })
    }

    fn report(&self, status: EtcdRestoreStatus) -> Option<BackupStep> {
        let status = Some(status);
        (self.request.status != status).then(|| {
            BackupStep::ReportRestore(Box::new(EtcdRestore {
                status,
                ..self.request.clone()
            }))
        })
    }
}

fn plan_volume(request: &EtcdRestore) -> Option<String> {
    request.status.as_ref()?.plan_volume.clone()
}

fn in_phase(phase: RestorePhase, message: String) -> EtcdRestoreStatus {
    EtcdRestoreStatus {
        phase,
        message,
        ..EtcdRestoreStatus::default()
    }
}

/// An undo that has left out keys did not do what was requested, so it counts as failed.
fn final_status(undone: &Undone) -> EtcdRestoreStatus {
    let Undone {
        recreated,
        reverted,
        deleted,
        conflicts,
        skipped_leased,
        written_before,
        ..
    } = undone;
    let mut message =
        format!("recreated {recreated} keys, reverted {reverted} and deleted {deleted}");
    if *written_before > 0 {
        message += &format!("; an earlier pod wrote {written_before}");
    }
    if *skipped_leased > 0 {
        message += &format!("; skipped {skipped_leased} with a lease");
    }
    if *conflicts > 0 {
        message += &format!(
            "; skipped {conflicts} that clients changed meanwhile. 'kubectl cairn undo' shows a new plan before it writes"
        );
    }
    EtcdRestoreStatus {
        phase: if *conflicts == 0 {
            RestorePhase::Completed
        } else {
            RestorePhase::Failed
        },
        message,
        revision: Some(undone.to_revision),
        previous_revision: Some(undone.planned_at),
        ..EtcdRestoreStatus::default()
    }
}
