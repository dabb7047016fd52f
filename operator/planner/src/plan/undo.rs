//! An EtcdRestore with `spec.undo`: one pod runs `cairn undo` against the serving cluster. One runs at a time.
//!
//! A pod is never started twice for a request that has begun. A second plan could overwrite what clients have written
//! since the first.

use contract::backup::Undone;
use crds::{
    EtcdRestore,
    requests::{EtcdRestoreStatus, RestorePhase},
};
use kube::ResourceExt;
use serde_json::json;

use crate::{
    backup::{Request, Step},
    desired::hash,
};

use super::{Facts, backup::can_write_archive, restore};

/// The request to carry out now, with the name of its pod. One that has begun comes first.
pub(super) fn current_undo<'a>(facts: &Facts<'a>) -> Option<(&'a EtcdRestore, String)> {
    let requests = facts.observed.backups.restores.iter();
    let open = requests.filter(|request| request.is_open() && request.spec.undo.is_some());
    // `false` sorts first.
    let request = open.min_by_key(|request| request.is_pending())?;
    let purpose = format!("undo{}", &hash(&json!(request.uid()))[..6]);
    Some((request, facts.observed.names.backup_pod(&purpose)))
}

/// Starts the pod of the current request, or reports its progress.
pub(super) fn run_undo(facts: &Facts<'_>) -> Option<Step> {
    let observed = facts.observed;
    let (request, pod) = current_undo(facts)?;
    let in_phase = |phase, message: String| EtcdRestoreStatus {
        phase,
        message,
        ..EtcdRestoreStatus::default()
    };

    let status = match observed.backups.tasks.get(&pod) {
        Some(task) => match task.result(observed.now) {
            None => {
                let message = format!("pod {pod} writes the earlier keys");
                in_phase(
                    RestorePhase::Restoring,
                    restore::with_detail(&message, task.pod.problem.as_deref()),
                )
            }
            Some(Ok(undone)) => final_status(&undone),
            Some(Err(error)) if error.contains("not a valid flag or command") => {
                let message =
                    "the server is too old for spec.undo: set spec.version to 0.2.2 or newer";
                in_phase(RestorePhase::Failed, message.to_owned())
            }
            Some(Err(error)) => in_phase(RestorePhase::Failed, error),
        },
        None if !request.is_pending() => {
            let message = "its pod was deleted, and may have written some keys: create an EtcdRestore with another name";
            in_phase(RestorePhase::Failed, message.to_owned())
        }
        None => {
            let start = Step::StartUndo(pod, Box::new(request.spec.undo.clone()?));
            let is_restoring = observed.backups.staged.is_some();
            let refusal = restore::find_staleness(facts, request)
                .or_else(|| restore::find_obstacle(facts))
                .or_else(|| {
                    is_restoring.then(|| "a restore of the whole cluster is in progress".to_owned())
                });
            match refusal {
                Some(refusal) => in_phase(RestorePhase::Failed, refusal),
                None if observed.has_quorum() && can_write_archive(facts) => return Some(start),
                None => {
                    let message =
                        "waiting for the cluster: see its conditions Available and BackupHealthy";
                    in_phase(RestorePhase::Pending, message.to_owned())
                }
            }
        }
    };
    let status = Some(status);
    (request.status != status).then(|| {
        Step::ReportRestore(Box::new(EtcdRestore {
            status,
            ..request.clone()
        }))
    })
}

/// An undo that has left out keys did not do what was requested, so it counts as failed.
fn final_status(undone: &Undone) -> EtcdRestoreStatus {
    let Undone {
        recreated,
        reverted,
        deleted,
        conflicts,
        skipped_leased,
        ..
    } = undone;
    let mut message =
        format!("recreated {recreated} keys, reverted {reverted} and deleted {deleted}");
    if *skipped_leased > 0 {
        message += &format!("; skipped {skipped_leased} with a lease");
    }
    if *conflicts > 0 {
        message += &format!(
            "; skipped {conflicts} that clients changed meanwhile. To overwrite those, create an EtcdRestore with another name"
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
