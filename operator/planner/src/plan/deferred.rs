//! Deferred steps. Little depends on Services, NetworkPolicies, certificates, changes of PVCs and pod templates. When
//! such a step fails it is retried after a backoff, and repairs and restarts continue meanwhile.

use crate::message::ConditionReason;

use super::{
    Facts, Step, Verdict, WalStep, certificates,
    member_objects::missing_sets,
    retention::expired_volume_steps,
    shared_objects::shared_object_steps,
    storage::{retention_steps, volume_steps},
};

/// The first of these steps that is not deferred.
pub(super) fn first_not_deferred(
    facts: &Facts<'_>,
    mut steps: impl Iterator<Item = Step>,
) -> Option<Step> {
    steps.find(|step| !is_deferred(facts, &step.key()))
}

/// Whether the step with this key has failed and its backoff is not over.
pub(super) fn is_deferred(facts: &Facts<'_>, step: &str) -> bool {
    let deferred = facts.observed.deferred.get(step);
    deferred.is_some_and(|deferred| facts.observed.now < deferred.until)
}

/// How often in a row a step has failed.
pub(super) fn failure_count(facts: &Facts<'_>, step: &Step) -> usize {
    let deferred = facts.observed.deferred.get(step.key().as_ref());
    deferred.map_or(0, |deferred| {
        usize::try_from(deferred.attempts).unwrap_or(usize::MAX)
    })
}

/// Reports a step that is refused until a user acts. It stays reported during retries.
pub(super) fn report_refusal(facts: &Facts<'_>, step: &Step) -> Option<ConditionReason> {
    let deferred = facts.observed.deferred.get(step.key().as_ref())?;
    let remedy = match step {
        // The cluster is ready without backups. BackupHealthy reports it.
        Step::Backup(_) => return None,
        Step::CreateNetworkPolicy | Step::ApplyNetworkPolicy => "Correct spec.networkPolicy",
        Step::CreateClientService | Step::ApplyClientService => {
            "Correct spec.services.client, or revert manual changes to the Service"
        }
        Step::Relabel(_) => "Correct spec.commonLabels and spec.commonAnnotations",
        Step::ApplyPeerService => "Revert manual changes to the Service",
        Step::GrowVolume { .. } => {
            "Allow volume expansion in the StorageClass, or revert spec.storage.size"
        }
        Step::Wal(_, WalStep::Grow(_)) => {
            "Allow volume expansion in the StorageClass, or revert spec.storage.wal.size"
        }
        Step::CreateSet(_) | Step::ReplaceSet { .. } => {
            "Correct spec.pod, or grant the operator's service account this permission"
        }
        _ => "Grant the operator's service account this permission",
    };
    let message = format!(
        "{}. {remedy}. Everything else continues, and this is retried every few minutes",
        deferred.message
    );
    Some(ConditionReason::new(deferred.refused?, message))
}

/// Reports a refused step for certificates, whichever rule decided.
pub(super) fn certificate_refusal(facts: &Facts<'_>) -> Option<ConditionReason> {
    let mut due = certificates::due_steps(facts).map(Step::Certificates);
    due.find_map(|step| report_refusal(facts, &step))
}

/// Reports a refused step that would keep a PVC from being deleted with the cluster.
pub(super) fn retention_refusal(facts: &Facts<'_>) -> Option<ConditionReason> {
    retention_steps(facts).find_map(|step| report_refusal(facts, &step))
}

/// The verdict that reports a deferred step.
pub(super) fn report_deferred(facts: &Facts<'_>, step: &Step) -> Option<Verdict> {
    if !is_deferred(facts, &step.key()) {
        return None;
    }
    Some(match report_refusal(facts, step) {
        Some(cause) => Verdict::stalled(cause.reason, cause.message),
        None => {
            let message = &facts.observed.deferred.get(step.key().as_ref())?.message;
            let message = format!("{message}; retrying soon");
            Verdict::working(Step::Wait, "RequestFailed", message)
        }
    })
}

/// Reports deferred steps when nothing else is due.
pub(super) fn report_failed_requests(facts: &Facts<'_>) -> Option<Verdict> {
    // A missing StatefulSet may be why there is no quorum.
    let set = missing_sets(facts, None).find_map(|step| report_deferred(facts, &step));
    set.or_else(|| {
        facts.observed.member_list.as_ref()?;
        let unused = certificates::delete_unused(facts).map(Step::Certificates);
        let cleanup = expired_volume_steps(facts).chain(unused);
        let mut steps = shared_object_steps(facts)
            .chain(volume_steps(facts))
            .chain(cleanup);
        steps.find_map(|step| report_deferred(facts, &step))
    })
}
