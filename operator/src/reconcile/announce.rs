//! Publishes the events about a changed status and about an executed step.

use crds::{
    EtcdClusterStatus,
    status::{OperationType, TlsChange, condition},
};
use planner::{
    event::EventType,
    observed::{Observed, pod::OUT_OF_MEMORY},
    plan::{Step, recovery_message},
};

use crate::etcd::Etcd;

use super::{Context, object_reference};

impl<E: Etcd> Context<E> {
    pub(super) async fn announce_status(&self, observed: &Observed, status: &EtcdClusterStatus) {
        let before = observed.status.condition(condition::STALLED);
        if let Some(stalled) = status
            .condition(condition::STALLED)
            .filter(|now| now.status == "True")
            && before
                .is_none_or(|before| before.status != "True" || before.reason != stalled.reason)
        {
            self.event(
                observed,
                EventType::Warning,
                &stalled.reason,
                "Stall",
                &stalled.message,
            )
            .await;
        }

        if let Some(operation) = &status.operation
            && operation.r#type == OperationType::Replace
            && observed.status.operation.as_ref().map(|before| &before.id) != Some(&operation.id)
        {
            let member = observed.names.member(operation.member);
            let cause = observed
                .status
                .members
                .iter()
                .find(|before| before.name == member)
                .and_then(|before| before.message.as_ref())
                .map(|cause| format!(": {cause}"))
                .unwrap_or_default();
            let note = format!("member {member} is replaced{cause}");
            let reason = "ReplacingMember";
            self.event(observed, EventType::Warning, reason, "Repair", &note)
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
            self.event(observed, EventType::Warning, reason, "Grow", &note)
                .await;
        }

        if let Some(operation) = &status.operation
            && operation.r#type == OperationType::Recover
            && observed.status.operation.as_ref().map(|before| &before.id) != Some(&operation.id)
        {
            let note = recovery_message(status).unwrap_or_default();
            let reason = "RecoveringQuorum";
            self.event(observed, EventType::Warning, reason, "Recover", &note)
                .await;
        }

        self.announce_memory(observed, status).await;
        self.announce_defragmentation(observed, status).await;
        self.announce_tls(observed, status).await;
        self.announce_backups(observed, status).await;

        if observed.status.cluster_id.is_none()
            && let Some(id) = &status.cluster_id
        {
            let note = format!("the cluster has the ID {id}");
            self.event(
                observed,
                EventType::Normal,
                "ClusterFounded",
                "Bootstrap",
                &note,
            )
            .await;
        }

        let was_ready = observed
            .status
            .condition(condition::READY)
            .is_some_and(|old| old.status == "True");
        if let Some(ready) = status.condition(condition::READY) {
            let is_ready = ready.status == "True";
            if is_ready && !was_ready {
                self.event(
                    observed,
                    EventType::Normal,
                    "Ready",
                    "Observe",
                    &ready.message,
                )
                .await;
            } else if was_ready && !is_ready {
                // This condition names the member and its problem.
                let members = status
                    .condition(condition::ALL_MEMBERS_READY)
                    .filter(|members| members.status == "False");
                let note = &members.unwrap_or(ready).message;
                self.event(observed, EventType::Warning, "NotReady", "Observe", note)
                    .await;
            }
        }
    }

    /// Publishes an event for a server that ran out of memory. It may be ready again before a user reads the status.
    async fn announce_memory(&self, observed: &Observed, status: &EtcdClusterStatus) {
        let before = &observed.status.members;
        for member in &status.members {
            let Some(message) = &member.message else {
                continue;
            };
            let previous = before
                .iter()
                .find(|previous| previous.name == member.name)
                .and_then(|previous| previous.message.as_ref());
            let is_known = previous.is_some_and(|previous| previous.contains(OUT_OF_MEMORY));
            if message.contains(OUT_OF_MEMORY) && !is_known {
                let note = format!("member {}: {message}", member.name);
                self.event(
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

    async fn announce_defragmentation(&self, observed: &Observed, status: &EtcdClusterStatus) {
        let last = |status: &EtcdClusterStatus| status.defrag.as_ref()?.history.first().cloned();
        let Some(run) = last(status).filter(|run| last(&observed.status).as_ref() != Some(run))
        else {
            return;
        };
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
        self.event(observed, kind, reason, "Defragment", &note)
            .await;
    }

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
        self.event(observed, EventType::Normal, reason, "Secure", note)
            .await;
    }

    /// Publishes an event for each new problem of the backups, and for each new gap in the archive.
    async fn announce_backups(&self, observed: &Observed, status: &EtcdClusterStatus) {
        let before = observed.status.condition(condition::BACKUP_HEALTHY);
        if let Some(healthy) = status.condition(condition::BACKUP_HEALTHY)
            && healthy.status == "False"
            && !["ArchiverStarting", "AwaitingBase"].contains(&healthy.reason.as_str())
            && before.is_none_or(|before| before.reason != healthy.reason)
        {
            let note = format!("{}: {}", healthy.reason, healthy.message);
            self.event(
                observed,
                EventType::Warning,
                "BackupUnhealthy",
                "Backup",
                &note,
            )
            .await;
        }
        let known = || {
            observed
                .status
                .backup
                .iter()
                .flat_map(|backup| &backup.gaps)
        };
        let gaps = status.backup.iter().flat_map(|backup| &backup.gaps);
        let new: Vec<String> = gaps
            .filter(|gap| known().all(|known| known.from != gap.from))
            .map(|gap| format!("from {} to {} ({})", gap.from.0, gap.to.0, gap.cause))
            .collect();
        if !new.is_empty() {
            let note = format!("these moments cannot be restored: {}", new.join("; "));
            self.event(observed, EventType::Warning, "BackupGap", "Backup", &note)
                .await;
        }
    }

    pub(super) async fn announce_step(&self, observed: &Observed, step: &Step) {
        if let Step::Certificates(step) = step {
            if let Some((kind, reason, note)) = step.event() {
                self.event(observed, kind, reason, "Certify", &note).await;
            }
            return;
        }
        if let Step::Backup(step) = step
            && let Some((kind, reason, note)) = step.event()
        {
            return self.event(observed, kind, reason, "Backup", &note).await;
        }

        let (reason, action, number, description) = match step {
            Step::CreateSet(number) => ("MemberCreated", "Create", *number, "creating its pod"),
            Step::AddLearner(number) => ("MemberAdded", "Grow", *number, "it joins as a learner"),
            Step::Promote { member, .. } => {
                ("MemberPromoted", "Grow", *member, "promoted to a voter")
            }
            Step::RemoveMember { member, .. } => (
                "MemberRemoved",
                "Remove",
                *member,
                "removed from etcd's member list",
            ),
            Step::EvictPod { member, .. } | Step::DeletePod { member, .. } => (
                "MemberRestarted",
                "Update",
                *member,
                "restarting it with the current spec",
            ),
            Step::DeleteVolume { member, .. } => (
                "DiskDeleted",
                "Remove",
                *member,
                "its volume is being deleted",
            ),
            _ => return,
        };

        let note = format!("member {}: {description}", observed.names.member(number));
        self.event(observed, EventType::Normal, reason, action, &note)
            .await;
    }

    async fn event(
        &self,
        observed: &Observed,
        kind: EventType,
        reason: &str,
        action: &str,
        note: &str,
    ) {
        let about = object_reference(&observed.names);
        self.publish(&about, kind, (reason, action), note).await;
    }
}
