//! Publishes the events about a changed status and about an executed step.

use crds::{
    EtcdClusterStatus,
    migration::MigrationPhase,
    status::{MemberPhase, OperationType, TlsChange, condition},
};
use planner::{
    event::EventType,
    observed::{Observed, pod::OUT_OF_MEMORY_ADVICE},
    recovery::report::recovery_message,
    sites::migration::helm_advice,
    status::no_effect::reported_settings,
    step::{EtcdStep, PodStep, SetStep, Step, VolumeStep, migration::MigrationStep},
};

use super::{Context, object_reference};
use crate::etcd::Etcd;

impl<E: Etcd> Context<E> {
    /// Publishes an event for each notable change from `observed.status` to the new `status`.
    pub(super) async fn announce_status(&self, observed: &Observed, status: &EtcdClusterStatus) {
        // The cluster has become stalled, or is stalled for another reason.
        let previous = observed.status.condition(condition::STALLED);
        if let Some(stalled) = status.condition(condition::STALLED)
            && stalled.status == "True"
            && previous.is_none_or(|previous| {
                previous.status != "True" || previous.reason != stalled.reason
            })
        {
            self.publish_event(
                observed,
                EventType::Warning,
                &stalled.reason,
                "Stall",
                &stalled.message,
            )
            .await;
        }

        let previous_operation_id = observed
            .status
            .operation
            .as_ref()
            .map(|operation| &operation.id);
        if let Some(operation) = &status.operation
            && operation.r#type == OperationType::Replace
            && previous_operation_id != Some(&operation.id)
        {
            let member = observed.names.member(operation.member);
            let cause = observed
                .status
                .members
                .iter()
                .find(|member_status| member_status.name == member)
                .and_then(|member_status| member_status.message.as_ref())
                .map(|cause| format!(": {cause}"))
                .unwrap_or_default();
            let note = format!("member {member} is replaced{cause}");
            let reason = "ReplacingMember";
            // A member that is ready is replaced for a new volume, or because a user has asked.
            let is_planned = status
                .members
                .iter()
                .chain(&observed.status.members)
                .any(|other| other.name == member && other.phase == MemberPhase::Ready);
            let kind = if is_planned && cause.is_empty() {
                EventType::Normal
            } else {
                EventType::Warning
            };
            self.publish_event(observed, kind, reason, "Repair", &note)
                .await;
        }

        let abandoned_count =
            |status: &EtcdClusterStatus| status.abandoned.as_ref().map(|abandoned| abandoned.count);
        if let Some(operation) = &status.operation
            && operation.r#type == OperationType::Abandon
            && abandoned_count(&observed.status) < abandoned_count(status)
        {
            let member = observed.names.member(operation.member);
            let note =
                format!("member {member} was not promoted to a voter in time and is discarded");
            let reason = "LearnerAbandoned";
            self.publish_event(observed, EventType::Warning, reason, "Grow", &note)
                .await;
        }

        if let Some(operation) = &status.operation
            && operation.r#type == OperationType::Recover
            && previous_operation_id != Some(&operation.id)
        {
            let note = recovery_message(status).unwrap_or_default();
            let reason = "RecoveringQuorum";
            self.publish_event(observed, EventType::Warning, reason, "Recover", &note)
                .await;
        }

        self.announce_unused_settings(observed, status).await;
        self.announce_out_of_memory(observed, status).await;
        self.announce_defragmentation(observed, status).await;
        self.announce_tls(observed, status).await;
        self.announce_backups(observed, status).await;
        self.announce_migration(observed, status).await;

        if observed.status.cluster_id.is_none()
            && let Some(id) = &status.cluster_id
        {
            let note = format!("the cluster has the ID {id}");
            self.publish_event(
                observed,
                EventType::Normal,
                "ClusterFounded",
                "Bootstrap",
                &note,
            )
            .await;
        }

        self.announce_readiness(observed, status).await;
    }

    /// Publishes an event when the list of annotations and fields without effect has changed.
    async fn announce_unused_settings(&self, observed: &Observed, status: &EtcdClusterStatus) {
        if let Some(note) = reported_settings(status)
            && reported_settings(&observed.status) != Some(note)
        {
            self.publish_event(observed, EventType::Warning, "NoEffect", "Observe", note)
                .await;
        }
    }

    /// Publishes an event when a migration reaches a phase. The condition `Stalled` reports a failed cut-over.
    async fn announce_migration(&self, observed: &Observed, status: &EtcdClusterStatus) {
        let phase =
            |status: &EtcdClusterStatus| status.migration.as_ref().map(|migration| migration.phase);
        let (reason, note) = match phase(status).filter(|new| Some(*new) != phase(&observed.status))
        {
            Some(MigrationPhase::Following) => (
                "Following",
                "the copy equals the source, and follows it".to_owned(),
            ),
            Some(MigrationPhase::CuttingOver) => {
                ("CuttingOver", "the source's writes are paused".to_owned())
            }
            Some(MigrationPhase::Completed) => (
                "Migrated",
                format!(
                    "the cluster has replaced the source. {}",
                    helm_advice(&observed.names)
                ),
            ),
            _ => return,
        };
        self.publish_event(observed, EventType::Normal, reason, "Migrate", &note)
            .await;
    }

    /// Publishes an event when the condition `Ready` becomes true, or ceases to be true.
    async fn announce_readiness(&self, observed: &Observed, status: &EtcdClusterStatus) {
        let was_ready = observed
            .status
            .condition(condition::READY)
            .is_some_and(|old| old.status == "True");
        if let Some(ready) = status.condition(condition::READY) {
            let is_ready = ready.status == "True";
            if is_ready && !was_ready {
                self.publish_event(
                    observed,
                    EventType::Normal,
                    "Ready",
                    "Observe",
                    &ready.message,
                )
                .await;
            } else if was_ready && !is_ready {
                // Planned work is no warning, and a stall has one of its own.
                let is_member_down = status
                    .members
                    .iter()
                    .any(|member| member.phase == MemberPhase::Unhealthy);
                if !is_member_down && observed.alarms.is_empty() {
                    return self
                        .publish_event(
                            observed,
                            EventType::Normal,
                            "NotReady",
                            "Observe",
                            &ready.message,
                        )
                        .await;
                }

                // Prefer the message of `AllMembersReady`, because it names the member and its problem.
                let members_condition = status
                    .condition(condition::ALL_MEMBERS_READY)
                    .filter(|all_ready| all_ready.status == "False");
                let note = &members_condition.unwrap_or(ready).message;
                self.publish_event(observed, EventType::Warning, "NotReady", "Observe", note)
                    .await;
            }
        }
    }

    /// Publishes an event for a server that ran out of memory, because the status shows that only until it is ready.
    async fn announce_out_of_memory(&self, observed: &Observed, status: &EtcdClusterStatus) {
        for member in status.members.iter().filter(|member| member.out_of_memory) {
            let mut previous_members = observed.status.members.iter();
            let was_reported = previous_members
                .any(|previous| previous.name == member.name && previous.out_of_memory);
            if !was_reported {
                let note = format!(
                    "member {}: its server ran {OUT_OF_MEMORY_ADVICE}",
                    member.name
                );
                self.publish_event(
                    observed,
                    EventType::Warning,
                    "OutOfMemory",
                    "Observe",
                    &note,
                )
                .await;
            }
        }
    }

    /// Publishes an event when the history of defragmentations has a new entry.
    async fn announce_defragmentation(&self, observed: &Observed, status: &EtcdClusterStatus) {
        let latest_run =
            |status: &EtcdClusterStatus| status.defrag.as_ref()?.history.first().cloned();
        let Some(run) = latest_run(status) else {
            return;
        };
        if latest_run(&observed.status).as_ref() == Some(&run) {
            return;
        }
        // A run has a message only if it did not complete.
        let (kind, reason, note) = match &run.message {
            Some(message) => (
                EventType::Warning,
                "DefragmentationIncomplete",
                message.clone(),
            ),
            None => {
                let size = |size: &Option<String>| size.clone().unwrap_or_default();
                let before = size(&run.size_before);
                let after = size(&run.size_after);
                let note = format!("the largest database shrank from {before} to {after}");
                (EventType::Normal, "Defragmented", note)
            }
        };
        self.publish_event(observed, kind, reason, "Defragment", &note)
            .await;
    }

    /// Publishes an event when switching TLS on or off enters its next stage.
    async fn announce_tls(&self, observed: &Observed, status: &EtcdClusterStatus) {
        let stage = |status: &EtcdClusterStatus| status.tls.as_ref().and_then(|tls| tls.change);
        if stage(&observed.status) == stage(status) {
            return;
        }
        let note = match stage(status) {
            Some(TlsChange::Preparing) => {
                "members are restarted to accept connections with and without TLS"
            }
            Some(TlsChange::ChangingOver) => {
                "members accept connections with and without TLS: change the clients to the endpoints in the status"
            }
            Some(TlsChange::Finishing) => "members are restarted to accept only what the spec sets",
            None => "all members accept only what the spec sets",
        };
        let reason = "TLSChange";
        self.publish_event(observed, EventType::Normal, reason, "Secure", note)
            .await;
    }

    /// Publishes an event for each new problem of the backups, and for each new gap in the archive.
    async fn announce_backups(&self, observed: &Observed, status: &EtcdClusterStatus) {
        let previous = observed.status.condition(condition::BACKUP_HEALTHY);
        // Some reasons are normal while backups start, or members restart. An outage has its own warning.
        if let Some(healthy) = status.condition(condition::BACKUP_HEALTHY)
            && healthy.status == "False"
            && !["ArchiverStarting", "AwaitingBase", "ClusterUnreachable"]
                .contains(&healthy.reason.as_str())
            && previous.is_none_or(|previous| previous.reason != healthy.reason)
        {
            let note = format!("{}: {}", healthy.reason, healthy.message);
            self.publish_event(
                observed,
                EventType::Warning,
                "BackupUnhealthy",
                "Backup",
                &note,
            )
            .await;
        }
        let previous_gaps = || {
            observed
                .status
                .backup
                .iter()
                .flat_map(|backup| &backup.gaps)
        };
        let gaps = status.backup.iter().flat_map(|backup| &backup.gaps);
        let new_gaps: Vec<String> = gaps
            .filter(|gap| previous_gaps().all(|previous| previous.from != gap.from))
            .map(|gap| format!("from {} to {} ({})", gap.from.0, gap.to.0, gap.cause))
            .collect();
        if !new_gaps.is_empty() {
            let note = format!("these moments cannot be restored: {}", new_gaps.join("; "));
            self.publish_event(observed, EventType::Warning, "BackupGap", "Backup", &note)
                .await;
        }
    }

    /// Publishes the event for an executed step, if the step has one.
    pub(super) async fn announce_step(&self, observed: &Observed, step: &Step) {
        if let Step::Certificates(step) = step {
            if let Some((kind, reason, note)) = step.event() {
                self.publish_event(observed, kind, reason, "Certify", &note)
                    .await;
            }
            return;
        }
        let migration = observed.status.migration.as_ref();
        if let Step::Migration(
            MigrationStep::MoveService(name) | MigrationStep::RecreateService(name),
        ) = step
            && migration.is_some_and(|migration| migration.phase == MigrationPhase::Completed)
        {
            let advice = helm_advice(&observed.names);
            let note = format!(
                "the Service {name} did not lead to this cluster, and does again. {advice}"
            );
            return self
                .publish_event(
                    observed,
                    EventType::Warning,
                    "ServiceReverted",
                    "Migrate",
                    &note,
                )
                .await;
        }
        if let Step::Backup(step) = step
            && let Some((kind, reason, note)) = step.event()
        {
            return self
                .publish_event(observed, kind, reason, "Backup", &note)
                .await;
        }
        if let Step::Etcd(EtcdStep::CompactEarly(revision)) = step {
            let note = format!(
                "compacted the history before revision {revision}, so that it does not fill the quota"
            );
            return self
                .publish_event(observed, EventType::Normal, "Compacted", "Compact", &note)
                .await;
        }

        let (reason, action, number, description) = match step {
            Step::Set(SetStep::CreateSet(number)) => {
                ("MemberCreated", "Create", *number, "creating its pod")
            }
            Step::Etcd(EtcdStep::AddLearner(number)) => {
                ("MemberAdded", "Grow", *number, "it joins as a learner")
            }
            Step::Etcd(EtcdStep::Promote { member, .. }) => {
                ("MemberPromoted", "Grow", *member, "promoted to a voter")
            }
            Step::Etcd(EtcdStep::RemoveMember { member, .. }) => (
                "MemberRemoved",
                "Remove",
                *member,
                "removed from etcd's member list",
            ),
            Step::Pod(PodStep::EvictPod { member, .. })
            | Step::Pod(PodStep::DeletePod { member, .. }) => (
                "MemberRestarted",
                "Update",
                *member,
                "restarting it with the current spec",
            ),
            Step::Volume(VolumeStep::DeleteVolume { member, .. }) => (
                "DiskDeleted",
                "Remove",
                *member,
                "its volume is being deleted",
            ),
            _ => return,
        };

        let note = format!("member {}: {description}", observed.names.member(number));
        self.publish_event(observed, EventType::Normal, reason, action, &note)
            .await;
    }

    /// Publishes an event about the cluster.
    async fn publish_event(
        &self,
        observed: &Observed,
        kind: EventType,
        reason: &str,
        action: &str,
        note: &str,
    ) {
        let regarding = object_reference(&observed.names);
        self.publish(&regarding, kind, (reason, action), note).await;
    }
}
