//! The second half of a restore: from the old members to the restored one.

use std::time::Duration;

use contract::Action;
use crds::{duration, requests::RestorePhase, status::OperationType};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::{
    backups::{
        copies::list_completed_restores,
        restore::{Restore, with_detail},
    },
    facts::{
        Facts, hex,
        members::{is_access_applied, live_stateful_set},
        quorum,
    },
    message::Reason,
    observed::member::{ObservedMember, RETIRED_BY_RESTORE},
    step::{
        PodStep, RecordStep, SetStep, Step, VolumeStep,
        backup::BackupStep,
        change::StatusChange,
        deferred::first_not_deferred,
        members::{new_record, stop_member},
        verdict::Verdict,
        wait::Awaited,
    },
    time::saturating_add,
};

/// The default of `spec.maxDowntime` in an EtcdRestore.
const DEFAULT_MAX_DOWNTIME: Duration = Duration::from_secs(900);

/// How long clients wait for users and roles to be applied. Then they are served, although `Ready` stays false.
const USERS_AND_ROLES_TIMEOUT: Duration = Duration::from_secs(120);

/// The next step while a restore switches from the old members to the new one. No later rule runs meanwhile.
pub(crate) fn switch_to_restored_member(facts: &Facts<'_>) -> Option<Verdict> {
    let restore = Restore::in_progress(facts)?;
    // Any operation on the old members ends. If the restore fails, it is planned again from the observed state.
    let mut changes = vec![StatusChange::Operation(None)];
    let (step, message) = match restore.progress().phase {
        RestorePhase::Stopping => restore.stop_old_members(),
        RestorePhase::Starting => restore.start_new_member(),
        RestorePhase::CuttingOver => {
            // These fields of the status describe the old members, so they are reset.
            changes.extend([StatusChange::Abandoned(None), StatusChange::Reclaimed(None)]);
            if restore.progress().is_bootstrap {
                changes.push(StatusChange::CreatedFromBackupAt(Time(facts.observed.now)));
            }
            let earlier = restore.end_old_members();
            let earlier = earlier.or_else(|| restore.await_users_and_roles());
            earlier.unwrap_or_else(|| {
                let message = "routing clients to the restored member";
                (restore.cut_over(), message.to_owned())
            })
        }
        RestorePhase::Failed => (
            delete_member_objects(facts, restore.staged.member, restore.member()?)?,
            restore.progress().failure.clone(),
        ),
        _ => return None,
    };

    let report_step = restore.report_step(restore.progress().phase, &message);
    let reports = report_step
        .into_iter()
        .chain(list_completed_restores(facts).map(Step::from));
    let step = first_not_deferred(facts, reports).unwrap_or(step);
    Some(Verdict {
        changes,
        ..Verdict::working(step, Reason::Restoring, message)
    })
}

/// Deletes the StatefulSet of a member, then its record.
fn delete_member_objects(
    facts: &Facts<'_>,
    member: i64,
    observed_member: &ObservedMember,
) -> Option<Step> {
    match &observed_member.stateful_set {
        Some(set) if set.deleting => Some(Step::Wait(Awaited::Removal(
            "statefulset",
            facts.observed.names.member(member),
        ))),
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

impl Restore<'_> {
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
        // The restore's pods are deleted first, because a sidecar in one would keep the new member's volume attached.
        let names = &facts.observed.names;
        let pods = [
            names.restore_pod(self.staged.member),
            names.placement_pod(self.staged.member),
        ];
        let delete_restore_pod = pods.into_iter().find_map(|pod| {
            let task = facts
                .observed
                .backups
                .tasks
                .get(&pod)
                .filter(|task| !task.pod.deleting)?;
            Some(BackupStep::DeleteTask(pod, task.pod.preconditions.clone()).into())
        });
        let stop = delete_restore_pod.or_else(|| self.stop_reachable_old_member());
        let possibly_running: Vec<i64> = self.possibly_running_old_members().collect();
        let old_voter_count = usize::try_from(facts.observed.status.replicas).unwrap_or_default();

        let mut message = "stopping the old members".to_owned();
        let step = match stop {
            Some(step) => step,
            // Pods on unreachable nodes may still run, but fewer than a quorum cannot accept a write. The start time of
            // this phase is kept, because the downtime counts from it.
            None if possibly_running.len() < quorum(old_voter_count) => self
                .advance(RestorePhase::Starting, |progress| {
                    progress.since = self.progress().since
                }),
            None => {
                let last_pod = names.pod(possibly_running.last().copied().unwrap_or_default());
                message += &format!(
                    ": {} may still run and accept writes. Switch their nodes off and taint them as out-of-service",
                    facts.names_of(possibly_running)
                );
                Step::Wait(Awaited::Removal("pod", last_pod))
            }
        };
        self.step_or_failure(step, message)
    }

    fn possibly_running_old_members(&self) -> impl Iterator<Item = i64> {
        let may_run = |member: &ObservedMember| {
            let set = member.stateful_set.as_ref();
            member.pod.is_some() || set.is_some_and(|set| !set.fully_stopped)
        };
        self.old_members()
            .filter_map(move |(number, member)| may_run(member).then_some(number))
    }

    /// Stops an old member, or waits for its pod to end. `None` if only pods on unreachable nodes are left.
    fn stop_reachable_old_member(&self) -> Option<Step> {
        let facts = self.facts;
        let mut members = self.old_members();
        let stop = members.find_map(|(number, member)| stop_member(number, member));
        stop.or_else(|| {
            let ending = self
                .possibly_running_old_members()
                .filter(|number| facts.stuck_terminating(*number, Duration::ZERO).is_none());
            let pod = facts.observed.names.pod(ending.last()?);
            Some(Step::Wait(Awaited::Removal("pod", pod)))
        })
    }

    /// Deletes the old StatefulSets before clients reach the restored member. One that is only scaled to zero can be scaled
    /// up by a user or a tool. Its member would accept writes beside the restored one, and those would end with its volume.
    fn end_old_members(&self) -> Option<(Step, String)> {
        let delete = self.old_members().find_map(|(member, observed_member)| {
            let set = live_stateful_set(observed_member)?.preconditions.clone();
            Some(Step::Set(SetStep::DeleteSet { member, set }))
        });
        let step = delete.or_else(|| self.stop_reachable_old_member())?;
        Some((step, "deleting the old members' StatefulSets".to_owned()))
    }

    /// The phase Starting: the next step, and the message for the status.
    fn start_new_member(&self) -> (Step, String) {
        if let Some(step) = self.stop_reachable_old_member() {
            let message = "stopping an old member that was started again";
            return self.step_or_failure(step, message.to_owned());
        }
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
            _ => self
                .create_member()
                .unwrap_or(Step::Wait(Awaited::Pod(member))),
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
        let Some(set) = &observed_member.stateful_set else {
            return self
                .facts
                .has_certificates(member)
                .then_some(Step::Set(SetStep::CreateSet(member)));
        };

        // A new cluster keeps trying, and another operator may have an image that can be pulled.
        let pod = observed_member.pod.as_ref();
        let pod = pod
            .filter(|pod| self.progress().is_bootstrap && pod.problem.is_some() && !pod.deleting)?;
        if set.template != self.facts.observed.template {
            return Some(Step::Set(SetStep::ReplaceSet {
                member,
                set: set.preconditions.clone(),
            }));
        }
        (pod.template != set.template).then(|| {
            Step::Pod(PodStep::DeletePod {
                member,
                pod: pod.preconditions.clone(),
            })
        })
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
        .then(|| (Step::Wait(Awaited::Access), message.to_owned()))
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
            delete_member_objects(self.facts, member, observed_member).or_else(|| {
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
