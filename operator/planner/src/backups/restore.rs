//! Restoring a backup: in place for an EtcdRestore, or into a new cluster for `spec.bootstrap` (`origin.rs`).
//!
//! Both fill the PVC of one new member, which becomes the whole cluster; others join it as after any creation.
//!
//! ```text
//! BackingUp -> Restoring -> Stopping -> Starting -> CuttingOver -> (an ordinary member)
//!     '------------'-----------'-----------'--> Failed -> (the PVC is deleted)
//! ```
//!
//! The first two phases change nothing in the old cluster. They detect a wrong bucket, key, time or size, and a member
//! that no node or no quota would admit. The point of no return is when the phase CuttingOver is recorded on the new PVC:
//! before it no client reaches the new member, and after it the operator starts no old member again.

pub(crate) mod prepare;
pub(crate) mod switch;

use contract::backup;
use crds::{
    EtcdRestore,
    requests::{EtcdRestoreStatus, RestorePhase},
};

use crate::{
    backups::origin::pending_bootstrap_source,
    facts::{Facts, members::is_recovering},
    observed::{
        backups::{Progress, StagedMember},
        member::ObservedMember,
        requests::NO_BACKUP_MESSAGE,
    },
    step::{Step, backup::BackupStep},
};

/// Whether a new cluster has yet to get its data from a backup.
pub(crate) fn awaits_bootstrap(facts: &Facts<'_>) -> bool {
    pending_bootstrap_source(facts).is_some()
}

/// Whether a restore keeps the cluster from serving.
pub(crate) fn is_restoring(facts: &Facts<'_>) -> bool {
    awaits_bootstrap(facts) || facts.observed.backups.is_switching()
}

/// The name of the pod that the restore in progress waits for.
pub(crate) fn current_task_pod_name(facts: &Facts<'_>) -> Option<String> {
    let names = &facts.observed.names;
    let staged = facts.observed.backups.staged.as_ref()?;
    match staged.progress.phase {
        RestorePhase::BackingUp => Some(names.backup_pod(&format!("safety{}", staged.member))),
        RestorePhase::Restoring => Some(names.restore_pod(staged.member)),
        _ => None,
    }
}

/// The name of the pod that shows whether the restored member finds a node, while its answer is needed.
pub(crate) fn placement_pod_name(facts: &Facts<'_>) -> Option<String> {
    let staged = facts.observed.backups.staged.as_ref()?;
    (staged.progress.phase == RestorePhase::Restoring)
        .then(|| facts.observed.names.placement_pod(staged.member))
}

pub(crate) fn with_detail(message: &str, detail: Option<&str>) -> String {
    detail.map_or_else(
        || message.to_owned(),
        |detail| format!("{message}: {detail}"),
    )
}

/// Why a cluster cannot be restored in place now.
pub(crate) fn find_obstacle(facts: &Facts<'_>) -> Option<String> {
    let observed = facts.observed;

    let is_foreign = observed
        .backups
        .report
        .iter()
        .flat_map(|report| &report.problems)
        .any(|problem| problem.reason == backup::Reason::ArchiveNotOwned.name());
    let obstacle = if observed.spec.backup.is_none() {
        NO_BACKUP_MESSAGE
    } else if is_foreign {
        "the archive has the backups of another cluster: see the condition BackupHealthy. To copy that cluster's \
         data, create a cluster with spec.bootstrap.restore"
    } else if observed.spec.hibernated {
        "the cluster is hibernated: set spec.hibernated to false first"
    } else if observed.original_namespace().is_some() {
        "the volumes are from another namespace: follow the condition Stalled first"
    } else if is_recovering(&observed.status) {
        "a quorum recovery is in progress: wait for it, or remove its annotation"
    } else {
        return observed.backups.missing_secret.clone();
    };
    Some(obstacle.to_owned())
}

/// The restore in progress.
pub(crate) struct Restore<'a> {
    pub facts: &'a Facts<'a>,
    /// The new member, whose PVC holds the restored data and the progress of the restore.
    pub staged: &'a StagedMember,
    /// `None` for a new cluster, and when the EtcdRestore was deleted.
    pub request: Option<&'a EtcdRestore>,
}

impl<'a> Restore<'a> {
    pub fn in_progress(facts: &'a Facts<'a>) -> Option<Self> {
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

    pub fn progress(&self) -> &'a Progress {
        &self.staged.progress
    }

    /// The objects of the new member, once it has any.
    pub fn member(&self) -> Option<&'a ObservedMember> {
        self.facts.observed.members.get(&self.staged.member)
    }

    pub fn old_members(&self) -> impl Iterator<Item = (i64, &'a ObservedMember)> {
        let members = self
            .facts
            .observed
            .members
            .iter()
            .map(|(number, member)| (*number, member));
        members.filter(|(number, _)| *number != self.staged.member)
    }

    /// The step that moves the restore to `phase`. `change` updates other fields of its progress.
    pub fn advance(&self, phase: RestorePhase, change: impl FnOnce(&mut Progress)) -> Step {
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

    pub fn fail_restore(&self, cause: &str) -> Step {
        self.advance(RestorePhase::Failed, |progress| {
            progress.failure = format!("{cause}. The cluster keeps its data")
        })
    }

    /// The step that writes the status of the EtcdRestore; `None` if that status is unchanged or final.
    pub fn report_step(&self, phase: RestorePhase, message: &str) -> Option<Step> {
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
    pub fn fail_if_cancelled(&self) -> Option<Step> {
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
}
